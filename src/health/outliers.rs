//! A balancer's passive health check: runs outlier detection ([`scrimp_model::outlier`]) over the responses of backends.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::outlier::{Detector, Findings, INTERVAL};
use scrimp_model::pool::Pools;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Judges the backends of `pools` until `closed`, and publishes each change of the result in `findings`.
pub async fn run(
    pools: watch::Receiver<Arc<Pools>>,
    findings: watch::Sender<Arc<Findings>>,
    closed: CancellationToken,
) {
    // The keys of `RandomState` come from the system. Clients see other random numbers of this process, in request ids.
    let mut detector = Detector::new(RandomState::new().hash_one(0));
    while closed.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let next = Arc::new(detector.update(&pools.get(), Instant::now()));
        findings.send_if_new(next);
    }
}
