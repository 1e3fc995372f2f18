//! Thread heartbeats, with which the watchdog detects a thread that hangs. The registered threads also report their
//! numbers of async tasks.

use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeMetrics};
use tokio::time::sleep;

/// Interval between heartbeats.
const INTERVAL: Duration = Duration::from_secs(5);

/// The threads that have a heartbeat.
static THREADS: Mutex<Vec<Thread>> = Mutex::new(Vec::new());

struct Thread {
    id: ThreadId,
    name: String,
    last_beat: Instant,
    runtime: RuntimeMetrics,
}

/// Unregisters a thread when it exits.
struct Guard(ThreadId);

impl Drop for Guard {
    fn drop(&mut self) {
        THREADS.lock().retain(|thread| thread.id != self.0);
    }
}

/// Gives the calling thread a heartbeat. Spawn this on a single-threaded runtime: the heartbeat then stops if that
/// runtime no longer runs its tasks.
pub async fn beat() {
    let id = thread::current().id();
    let name = thread::current().name().unwrap_or_default().to_owned();
    THREADS.lock().push(Thread { id, name, last_beat: Instant::now(), runtime: Handle::current().metrics() });
    let _guard = Guard(id);

    loop {
        sleep(INTERVAL).await;
        if let Some(thread) = THREADS.lock().iter_mut().find(|thread| thread.id == id) {
            thread.last_beat = Instant::now();
        }
    }
}

/// Returns the name of a thread whose last heartbeat is older than `limit`, or `None` if all are alive.
#[must_use]
pub fn hanging_thread(limit: Duration) -> Option<String> {
    THREADS.lock().iter().find(|thread| thread.last_beat.elapsed() > limit).map(|thread| thread.name.clone())
}

/// Returns the number of async tasks on the calling thread and on all threads that have a heartbeat.
#[must_use]
pub fn task_count() -> usize {
    let own = Handle::try_current().map_or(0, |runtime| runtime.metrics().num_alive_tasks());

    let own_id = thread::current().id();
    let threads = THREADS.lock();
    let others = threads.iter().filter(|thread| thread.id != own_id);
    own + others.map(|thread| thread.runtime.num_alive_tasks()).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn hanging_thread_is_found_until_it_ends() {
        let (hang, hangs) = mpsc::channel::<()>();
        let body = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                tokio::spawn(beat());
                tokio::task::yield_now().await;
                let _ = hangs.recv();
            });
        };
        let thread = thread::Builder::new().name("stuck".to_owned()).spawn(body).unwrap();

        let is_found = || hanging_thread(Duration::from_millis(50)).as_deref() == Some("stuck");
        let began = Instant::now();
        while !is_found() {
            assert!(began.elapsed() < Duration::from_secs(30), "the thread is not found");
            thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(hanging_thread(Duration::from_secs(3600)), None);

        drop(hang);
        thread.join().unwrap();
        assert!(!is_found());
    }
}
