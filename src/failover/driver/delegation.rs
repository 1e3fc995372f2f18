//! Checks that clients see the failover's DNS records. A provider also accepts changes to a zone that is not delegated
//! to it, so its API cannot tell. The check writes nothing: it queries the name servers of the public delegation for
//! the TXT marks of the records, and for addresses of balancers that the provider no longer lists.

use std::collections::BTreeMap;
use std::iter::zip;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use scrimp_model::name::{ClusterName, Hostname};
use scrimp_provider::dns::RecordSet;
use scrimp_report::balancers::Balancers;
use scrimp_report::failover::FailoverReport;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::dns::{Delegation, txt_records};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::time::sleep;

use super::Handle;
use crate::assignment::{CACHE_MARGIN, PublicDns};
use crate::core::mark;

/// The public name servers of a name do not have the records that its provider lists.
const NOT_DELEGATED: Kind = Kind::new("dns-delegation", Alerting::Shared("DNS delegation"));

/// Interval between checks.
const INTERVAL: Duration = Duration::from_secs(30);

/// Interval between checks while a mismatch may still be the normal delay of the name servers.
const LAG_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum time between two checks, however often the records change or the user reloads.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Minimum time for which name servers may lag behind the provider before that is a problem.
const LAG_MIN: Duration = Duration::from_secs(20);

/// Maximum for that time while no name server has a mark, so that a zone that is not delegated is a problem within a
/// minute, even at a provider with a longer known delay.
const DELEGATION_LAG_MAX: Duration = Duration::from_secs(50);

/// The state of a name at the provider, as far as its name servers must reflect it.
#[derive(Debug, PartialEq, Eq)]
struct Expected {
    name: Hostname,
    /// The TXT marks of the managed records.
    marks: Vec<String>,
    /// The addresses of all records.
    listed: Vec<IpAddr>,
    /// The addresses of this balancer.
    own: Vec<IpAddr>,
}

/// How the public name servers of a name differ from the provider.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Mismatch {
    /// No server of this delegation has any of the marks.
    NoMarks(Delegation),
    /// A server has an address of a balancer that the provider does not list.
    OldAddress { server: SocketAddr, address: IpAddr },
}

impl Mismatch {
    /// Returns how long this mismatch may last before it is a problem. `delay` is the time that the provider is known
    /// to need for a change to reach its name servers.
    fn allowed_lag(&self, delay: Duration) -> Duration {
        match self {
            Self::NoMarks(_) => delay.clamp(LAG_MIN, DELEGATION_LAG_MAX),
            Self::OldAddress { .. } => delay.max(LAG_MIN),
        }
    }
}

/// The result of checking one name.
#[derive(Debug)]
enum Outcome {
    /// No server that responds differs from the provider.
    Match {
        /// The servers that do not respond.
        silent: Vec<SocketAddr>,
    },
    Mismatch(Mismatch),
    /// The resolver or the name servers do not respond, which proves nothing.
    Unknown,
}

/// A mismatch that no later check has refuted.
#[derive(Debug)]
struct Finding {
    mismatch: Mismatch,
    since: Instant,
    /// The end of the time for which the name servers may lag.
    lag_ends: Instant,
    /// Whether a check has confirmed the mismatch after `lag_ends`.
    is_lasting: bool,
}

/// The current mismatches, by name.
#[derive(Debug, Default)]
struct Findings(BTreeMap<Hostname, Finding>);

impl Findings {
    /// Records the result of a check. `delay` is the known delay of the provider. Only a check that follows a reload
    /// ends a mismatch without evidence, so that a lost packet neither resolves an alert nor completes a drain.
    fn note(&mut self, name: &Hostname, outcome: Outcome, follows_reload: bool, delay: Duration, now: Instant) {
        let previous = self.0.get(name);
        let is_refuted = match outcome {
            Outcome::Mismatch(mismatch) => {
                let since = previous.map_or(now, |finding| finding.since);
                let lag_ends = since + mismatch.allowed_lag(delay);
                self.0.insert(name.clone(), Finding { mismatch, since, lag_ends, is_lasting: now >= lag_ends });
                return;
            }
            Outcome::Match { silent } => match previous.map(|finding| &finding.mismatch) {
                Some(Mismatch::OldAddress { server, .. }) => !silent.contains(server),
                _ => true,
            },
            Outcome::Unknown => false,
        };

        if is_refuted || follows_reload {
            self.0.remove(name);
        }
    }

    /// Returns when to check again.
    fn next_check(&self, now: Instant) -> Instant {
        let may_be_lag = |finding: &Finding| !finding.is_lasting && now < finding.lag_ends + INTERVAL;
        now + if self.0.values().any(may_be_lag) { LAG_INTERVAL } else { INTERVAL }
    }

    /// Returns a problem for each lasting mismatch. `provider` is the configured name of the DNS provider.
    fn problems(&self, provider: &str) -> Vec<Problem> {
        let lasting = self.0.iter().filter(|(_, finding)| finding.is_lasting);
        lasting.map(|(name, finding)| describe(name, &finding.mismatch, provider)).collect()
    }
}

/// Checks the names of `[lb.dns]` every 30 s, after each change of their records, and after each reload. Never returns.
pub async fn run(cluster: ClusterName, balancers: Balancers, handle: Handle) {
    let mut settings = handle.settings.subscribe();
    let mut reports = handle.reports.subscribe();
    let own = balancers.own();
    let mut findings = Findings::default();
    let mut follows_reload = false;

    loop {
        let dns = settings.get_and_update().dns;
        let names = dns.as_ref().map_or_default(|dns| dns.names.clone());
        let provider = dns.as_ref().map_or_default(|dns| dns.provider.describe());
        let delay = dns.as_ref().map_or_default(|dns| dns.provider.propagation());
        let ttl = dns.as_ref().map_or_default(|dns| dns.provider.ttl);
        let expect = |reports: &[FailoverReport]| -> Vec<Expected> {
            let addresses = own.get().failover.public_addresses.clone();
            names.iter().filter_map(|name| expectation(name, &cluster, reports, &addresses)).collect()
        };

        let expected = expect(&reports.get_and_update());
        let outcomes = join_all(expected.iter().map(|expected| check(expected, &cluster))).await;

        let now = Instant::now();
        findings.0.retain(|name, _| names.contains(name));
        for (Expected { name, .. }, outcome) in expected.iter().zip(outcomes) {
            findings.note(name, outcome, follows_reload, delay, now);
        }
        NOT_DELEGATED.set(findings.problems(&provider));

        let public_dns = match (handle.public_dns.get(), findings.0.is_empty()) {
            (_, false) => PublicDns::Differs,
            (PublicDns::Differs, true) => PublicDns::Agrees { cached_until: Some(now + ttl + CACHE_MARGIN) },
            (agrees, true) => agrees,
        };
        handle.public_dns.send_if_new(public_dns);

        sleep(INTERVAL_MIN).await;
        let due = (!names.is_empty()).then(|| findings.next_check(now));
        let records_change = async { reports.wait_for(|reports| expect(reports) != expected).await.is_ok() };
        follows_reload = tokio::select! {
            biased;
            Ok(()) = settings.changed() => true,
            true = records_change => false,
            () = sleep_until(due) => false,
        };
    }
}

/// Returns what the name servers must have for `name`. `own` are this balancer's addresses. Returns `None` if the
/// provider has not been read yet or fails, because its records are then unknown.
fn expectation(name: &Hostname, cluster: &ClusterName, reports: &[FailoverReport], own: &[IpAddr]) -> Option<Expected> {
    let report = reports.iter().find(|report| report.target == name.as_str())?;
    if !report.ok || report.read_at.is_none() {
        return None;
    }

    let records = &report.destinations;
    let managed = records.iter().filter(|record| record.is_managed).filter_map(|record| record.address);

    Some(Expected {
        name: name.clone(),
        marks: managed.map(|address| mark(cluster, address)).collect(),
        listed: records.iter().filter_map(|record| record.address).collect(),
        own: own.to_vec(),
    })
}

/// Compares the public name servers of a name with the provider.
async fn check(expected: &Expected, cluster: &ClusterName) -> Outcome {
    let no_mismatch = Outcome::Match { silent: Vec::new() };

    // Without a managed record, scrimp has changed nothing that the name servers could lack.
    if expected.marks.is_empty() {
        return no_mismatch;
    }

    let name = expected.name.as_str();
    let Some(delegation) = Delegation::find(name).await else { return Outcome::Unknown };

    // A name like `corp.internal` cannot be delegated, because its top-level domain does not exist.
    if delegation.zone.is_empty() {
        return no_mismatch;
    }

    let marks_name = RecordSet::Marks(expected.name.clone()).name();
    let queries = delegation.servers.iter().map(|server| Delegation::texts_at(*server, &marks_name));
    let texts = join_all(queries).await;
    let are_all_silent = !texts.is_empty() && texts.iter().all(Option::is_none);
    if are_all_silent && !delegation.is_lame {
        return Outcome::Unknown;
    }

    // One mark at one server proves the delegation. Other servers, and newer marks, may lag.
    let has_mark = |texts: &Vec<String>| texts.iter().any(|text| expected.marks.contains(text));
    if texts.iter().flatten().any(has_mark) {
        return check_addresses(expected, cluster, &delegation.servers, texts).await;
    }

    // A zone for an internal network has no public delegation. Its clients use a resolver that knows it, and so does
    // this machine.
    let is_internal = txt_records(&marks_name).await.is_ok_and(|texts| has_mark(&texts));
    if is_internal { no_mismatch } else { Outcome::Mismatch(Mismatch::NoMarks(delegation)) }
}

/// Looks for a name server that leads clients to a balancer although the provider does not. `marks` has the TXT values
/// of each of the `servers`, or `None` for a server that did not respond.
async fn check_addresses(
    expected: &Expected,
    cluster: &ClusterName,
    servers: &[SocketAddr],
    marks: Vec<Option<Vec<String>>>,
) -> Outcome {
    let queries = servers.iter().map(|server| Delegation::addresses_at(*server, expected.name.as_str()));
    let addresses = join_all(queries).await;

    let mut silent = Vec::new();
    for (server, answers) in zip(servers.iter().copied(), zip(marks, addresses)) {
        let (Some(marks), Some(addresses)) = answers else {
            silent.push(server);
            continue;
        };

        // Ignore other addresses: a provider with a CDN responds with its own.
        let is_balancer = |address| expected.own.contains(&address) || marks.contains(&mark(cluster, address));
        let is_old = |address: &IpAddr| is_balancer(*address) && !expected.listed.contains(address);
        if let Some(address) = addresses.into_iter().find(is_old) {
            return Outcome::Mismatch(Mismatch::OldAddress { server, address });
        }
    }

    Outcome::Match { silent }
}

fn describe(name: &Hostname, mismatch: &Mismatch, provider: &str) -> Problem {
    let (cause, fix) = match mismatch {
        Mismatch::NoMarks(Delegation { zone, .. }) if !zone.contains('.') => {
            ("its domain is not registered".to_owned(), "register the domain with the provider's name servers")
        }
        Mismatch::NoMarks(Delegation { zone, hosts, .. }) => (
            format!("{zone} is delegated to {}, where they are missing", hosts.join(", ")),
            "enter the provider's name servers at the registrar, or correct lb.dns.provider",
        ),
        Mismatch::OldAddress { server, address } => (
            format!("the name server {} still has {address}", server.ip()),
            "repair that server's zone transfer, or enter the provider's name servers at the registrar",
        ),
    };

    let message = format!("clients do not see the records of {name} at {provider}: {cause}");
    Problem::new(name, message).with_fix(format!("{fix}, then run `scrimp reload`")).logged_again_with(fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_confirmed_mismatch_is_a_problem() {
        let name: Hostname = "example.com".parse().unwrap();
        let start = Instant::now();
        let mismatch = || Outcome::Mismatch(Mismatch::NoMarks(Delegation::default()));

        let mut findings = Findings::default();
        let mut problems_after = |seconds, outcome, follows_reload| {
            findings.note(&name, outcome, follows_reload, LAG_MIN, start + Duration::from_secs(seconds));
            findings.problems("rfc2136").len()
        };

        // Name servers that lag for less than 20 s, or do not respond, cause no problem.
        assert_eq!(problems_after(0, mismatch(), false), 0);
        assert_eq!(problems_after(19, Outcome::Match { silent: Vec::new() }, false), 0);
        assert_eq!(problems_after(30, mismatch(), false), 0);
        assert_eq!(problems_after(60, Outcome::Unknown, false), 0);

        // Silence ends a problem only after a reload.
        assert_eq!(problems_after(62, mismatch(), false), 1);
        assert_eq!(problems_after(92, Outcome::Unknown, false), 1);
        assert_eq!(problems_after(93, mismatch(), true), 1);
        assert_eq!(problems_after(94, Outcome::Unknown, true), 0);
    }

    #[test]
    fn old_address_lasts_for_the_known_delay_and_until_its_server_refutes_it() {
        let name: Hostname = "example.com".parse().unwrap();
        let server: SocketAddr = "192.0.2.53:53".parse().unwrap();
        let start = Instant::now();
        let old = || Outcome::Mismatch(Mismatch::OldAddress { server, address: [192, 0, 2, 1].into() });

        let mut findings = Findings::default();
        let mut problems_after = |seconds, outcome| {
            findings.note(&name, outcome, false, Duration::from_secs(120), start + Duration::from_secs(seconds));
            findings.problems("linode").len()
        };

        assert_eq!([0, 119, 120].map(|seconds| problems_after(seconds, old())), [0, 0, 1]);
        assert_eq!(problems_after(150, Outcome::Match { silent: vec![server] }), 1);
        assert_eq!(problems_after(180, Outcome::Match { silent: Vec::new() }), 0);
    }
}
