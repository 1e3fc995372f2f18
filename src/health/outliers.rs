//! A balancer's passive health check: runs outlier detection ([`scrimp_model::outlier`]) over the responses of backends,
//! and sends the smoke tests that it asks for.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::outlier::{Detector, Findings, INTERVAL};
use scrimp_model::pool::{EndpointKey, Pools};
use scrimp_model::smoke::SmokeFailure;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use scrimp_tunnel::Tunnels;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::smoke::{self, Destination};

/// Judges the backends of `pools` until `closed`, and publishes each change of the result in `findings`.
pub async fn run(
    pools: watch::Receiver<Arc<Pools>>,
    findings: watch::Sender<Arc<Findings>>,
    tunnels: Arc<Tunnels>,
    closed: CancellationToken,
) {
    // The keys of `RandomState` come from the system. Clients see other random numbers of this process, in request ids.
    let mut detector = Detector::new(RandomState::new().hash_one(0));
    let mut tests: BTreeMap<EndpointKey, AbortOnDropHandle<Vec<SmokeFailure>>> = BTreeMap::new();
    while closed.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let (pools, now) = (pools.get(), Instant::now());
        for (key, test) in tests.extract_if(.., |_, test| test.is_finished()).collect::<Vec<_>>() {
            detector.smoke_tests.record(&key, test.await.unwrap_or_default(), now);
        }
        for key in detector.smoke_tests.start_due(&pools, now) {
            let Some(endpoint) = pools.endpoints.get(&key).cloned() else { continue };
            let (Some(test), tunnels, address) = (endpoint.smoke_test.clone(), Arc::clone(&tunnels), key.1) else {
                continue;
            };
            let work = async move { smoke::run(&test, Destination::Backend(address, &endpoint, &tunnels)).await };
            tests.insert(key, AbortOnDropHandle::new(tokio::spawn(work)));
        }
        tests.retain(|key, _| detector.smoke_tests.awaits(key));
        findings.send_if_new(Arc::new(detector.update(&pools, now)));
    }
}
