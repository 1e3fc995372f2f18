//! A balancer's passive health check: runs the [`Judge`], and sends the requests of its page checks.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Instant;

use scrimp_judge::{INTERVAL, Judge, PageRequest, WatchReports};
use scrimp_model::smoke::{PageResult, Scheme};
use scrimp_pools::outlier::Findings;
use scrimp_pools::pool::{Endpoint, Pools};
use scrimp_report::balancers::Balancers;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use scrimp_tunnel::Tunnels;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::smoke::{self, Destination};

/// Runs outlier detection on the backends of `pools` until `closed` is cancelled. Publishes its results in `findings`,
/// and the traffic statistics of recent deploys in `reports`. Reads the open alerts from `balancers`.
pub async fn run(
    pools: watch::Receiver<Arc<Pools>>,
    balancers: Balancers,
    findings: watch::Sender<Arc<Findings>>,
    reports: watch::Sender<WatchReports>,
    tunnels: Arc<Tunnels>,
    closed: CancellationToken,
) {
    // Seed the judge from `RandomState`, whose keys come from the OS. Clients could predict the process's ordinary
    // random numbers, because they see some of them in request ids.
    let mut judge = Judge::new(RandomState::new().hash_one(0));
    let mut in_flight = JoinSet::new();

    loop {
        tokio::select! {
            Some(Ok((request, result))) = in_flight.join_next() => judge.record_result(&request, result, Instant::now()),
            () = tokio::time::sleep(INTERVAL) => {}
            () = closed.cancelled() => return,
        }

        if let Some(state) = &balancers.own().get().alerts {
            judge.set_alerts(state.ledger.alerts());
        }

        let pools = pools.get();
        let decisions = judge.update(&pools, Instant::now());
        for request in decisions.requests {
            in_flight.spawn(send_request(
                pools.endpoints.get(&request.target).cloned(),
                scheme_of(&request, &pools),
                request,
                Arc::clone(&tunnels),
            ));
        }

        findings.send_if_new(Arc::new(decisions.findings));
        reports.send_if_new(decisions.reports);
    }
}

/// Returns the scheme with which visitors request the page of `request`.
fn scheme_of(request: &PageRequest, pools: &Pools) -> Scheme {
    let Some(Endpoint { smoke_test: Some(test), listen, .. }) = pools.endpoints.get(&request.target) else {
        return Scheme::Https;
    };

    // An application without domains is served by the certificate of the balancer's address, whatever the host.
    let main_host = test.host.as_deref();
    let host = main_host.map(|main_host| request.page.host.as_deref().unwrap_or(main_host));
    let host = host.and_then(|host| host.split(':').next()?.parse().ok());
    pools.scheme(*listen, host.as_ref())
}

/// Sends one request of a page check to `target`, and returns it together with its result.
async fn send_request(
    target: Option<Endpoint>,
    scheme: Scheme,
    request: PageRequest,
    tunnels: Arc<Tunnels>,
) -> (PageRequest, PageResult) {
    let Some(endpoint @ Endpoint { smoke_test: Some(test), .. }) = &target else {
        return (request, PageResult::NotSent("page checks are off".to_owned()));
    };

    let destination = Destination::Backend(request.target.1, endpoint, &tunnels);
    let result = smoke::request_page(test, &request.page, scheme, destination, request.timeout).await;
    (request, result)
}
