//! Lets backends test whether a floating IP really reaches the balancer that holds it. A balancer that has the IP on an
//! interface cannot test that itself, because its probe would never leave the machine.
//!
//! The test is needed because a cloud provider may report that it has moved the IP without doing so. A failed probe
//! counts as a failure only if the balancer responds at its own address, because the backend may have no route to the
//! internet. A failure is reported as a problem in the status, but does not move the IP, because a backend may lie.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::member::Roster;
use scrimp_model::name::ClusterName;
use scrimp_model::network::forbidden;
use scrimp_model::ready_path::PORT;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_report::{JoinReport, list_names};
use scrimp_sys::local_address::is_local;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Outcome, ProbeResponse, probe};
use crate::{HeldBy, Holders};

/// Maximum number of backends that a balancer requests to probe its floating addresses.
pub const WITNESSES_MAX: usize = 8;
/// Interval at which a backend probes the balancers' floating IPs.
const INTERVAL: Duration = Duration::from_secs(4);

/// Number of consecutive failed probes after which a backend reports a floating IP as unreachable. Fewer are normal
/// while the IP moves to another balancer, which takes some seconds.
const FAILURES_MIN: u32 = 3;

const MISSED: Kind = Kind::new("missed-floating-ip", Alerting::Shared("floating IP"));

/// Returns the floating addresses that backends should probe for this balancer, each paired with one of the balancer's
/// `own` addresses. Also reports a problem if backends in `roster` cannot reach a floating address.
pub fn update(holders: &Holders, own: &[IpAddr], roster: &Roster) -> Vec<(IpAddr, IpAddr)> {
    let held = holders.iter().filter(|(address, holder)| **holder == HeldBy::This && is_local(**address));
    let pair = |address: IpAddr| Some((address, *own.iter().find(|own| own.is_ipv4() == address.is_ipv4())?));
    let pairs: Vec<_> = held.filter_map(|(address, _)| pair(*address)).take(2).collect();

    let witnesses = roster.members.iter().filter(|member| member.state.is_active() && member.deploys.misses_floating);
    let names = list_names(witnesses.filter_map(|member| member.name.as_ref()));
    let problem = match pairs.first() {
        Some((first, _)) if !names.is_empty() => {
            let addresses = Vec::from_iter(pairs.iter().map(|(address, _)| address.to_string())).join(" or ");
            let message =
                format!("the floating IP {addresses} does not respond to {names}, although this balancer holds it");
            let fix = "assign it again at the provider, and check the firewall for that address";
            Some(Problem::new(first, message).with_fix(fix))
        }
        _ => None,
    };
    MISSED.set(problem);

    pairs
}

/// Probes floating addresses from a backend, on behalf of the balancers that hold them.
#[derive(Debug)]
pub struct Witness {
    cluster: ClusterName,
    join: watch::Receiver<Arc<JoinReport>>,
    failures: u32,
}

impl Witness {
    /// Creates the prober with which a backend checks floating IPs. The balancers request the addresses to probe by
    /// gossip, and their requests arrive in `join`.
    #[must_use]
    pub fn new(cluster: ClusterName, join: watch::Receiver<Arc<JoinReport>>) -> Self {
        Self { cluster, join, failures: 0 }
    }

    /// Waits for one interval, and then probes the balancers' floating IPs. Returns whether this backend has repeatedly
    /// failed to reach one of them.
    pub async fn next(&mut self) -> bool {
        sleep(INTERVAL).await;

        let pairs: Vec<_> = self.join.get().feedback.values().flat_map(|feedback| feedback.floating.clone()).collect();
        let mut has_failed = false;
        for (floating, own) in pairs {
            has_failed |= !is_local(floating) && !self.is_ready(floating).await && self.is_ready(own).await;
        }

        self.failures = if has_failed { self.failures.saturating_add(1) } else { 0 };
        self.failures >= FAILURES_MIN
    }

    async fn is_ready(&self, address: IpAddr) -> bool {
        if forbidden(address).is_some() {
            return false;
        }

        let outcome = probe((address, PORT.get()).into(), &self.cluster, false).await;
        matches!(outcome, Outcome::Http { response: ProbeResponse::Ready(_), .. })
    }
}
