//! Stops tokio's clock while a test uses real sockets and files.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use support::PATIENCE;
use tokio::task::spawn_blocking;

/// Runs `future` while no timer of this runtime fires, unless the future calls `tokio::time::advance`. Fails after
/// [`PATIENCE`] of real time.
///
/// So a future that completes has not relied on any timeout, and a busy machine cannot trigger one.
pub(crate) async fn frozen<T>(future: impl Future<Output = T>) -> T {
    tokio::time::pause();
    // A paused clock jumps to the next timer when the runtime is idle. Keep a blocking task running to prevent that.
    let (_running, ended) = mpsc::channel::<()>();
    let deadline = spawn_blocking(move || ended.recv_timeout(PATIENCE));
    let value = tokio::select! {
        value = future => value,
        _ = deadline => panic!("not done within {PATIENCE:?} while the clock stands still"),
    };
    tokio::time::resume();
    value
}

/// Sleeps in real time, also inside [`frozen`].
pub(crate) async fn real_sleep(duration: Duration) {
    spawn_blocking(move || thread::sleep(duration)).await.unwrap();
}
