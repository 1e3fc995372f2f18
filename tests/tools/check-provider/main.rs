//! Tries scrimp's client of a cloud or DNS provider with real credentials. `README.md` in this directory has the steps.
//!
//! A balancer never removes the last record of a name, so it could not clean up. This script calls the clients directly.
#![allow(clippy::print_stdout)]

mod check;

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let file = std::env::args_os().nth(1).context("name a file with [lb.dns] or [lb.floating-ip]")?;
    // The signal handlers are installed when `stop` is first polled, at the first change. Until then, a signal kills
    // the process.
    let stop = async {
        let kinds = [SignalKind::interrupt(), SignalKind::terminate()];
        let [mut interrupt, mut terminate] = kinds.map(|kind| signal(kind).expect("the runtime handles signals"));
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    check::run(file.as_ref(), std::io::stdin().lock(), stop).await?;
    println!("Passed. All changes are undone.");
    Ok(())
}
