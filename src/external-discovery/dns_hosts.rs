//! Resolves the host names in a list of backends from service discovery, using the system's resolver.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::name::{Host, Hostname};
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::admission::Admission;
use super::line::{Line, List};

/// Time between two reads of a list of backends, if it has host names to resolve.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for resolving all host names in a list of backends.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of names that are looked up at the same time. The system's resolver blocks a thread for each.
const LOOKUPS_MAX: usize = 16;

/// The host names in one list of backends, with their last known IP addresses.
#[derive(Debug, Default)]
pub(super) struct NameCache {
    known: BTreeMap<Hostname, Vec<IpAddr>>,
}

impl NameCache {
    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Replaces each host name in a list of backends by its addresses. A name that cannot be resolved keeps its last
    /// addresses. Also leaves out the addresses that `admission` refuses, sorts the lines, and removes duplicates.
    pub(super) async fn resolve(&mut self, list: List<Host>, admission: &Admission) -> List {
        let name = |line: &Line<Host>| match &line.host {
            Host::Name(name) => Some(name.clone()),
            Host::Ip(_) => None,
        };
        let names: BTreeSet<Hostname> = list.lines.iter().filter_map(name).collect();
        let failures = self.look_up(&names).await;
        let mut fix = (!failures.is_empty()).then(|| "check the spelling and the DNS".to_owned());

        let mut lines = Vec::new();
        let mut refused = Vec::new();
        for Line { host, port, priority, weight } in list.lines {
            let (ips, name) = match host {
                Host::Ip(ip) => (vec![ip], None),
                Host::Name(name) => (self.known.get(&name).cloned().unwrap_or_default(), Some(name)),
            };

            for line in ips.into_iter().map(|host| Line { host, port, priority, weight }) {
                let Some(refusal) = admission.refusal(line.host, name.as_ref()) else {
                    lines.push(line);
                    continue;
                };

                let (reason, own_fix) = refusal.into_parts();
                fix = own_fix.or(fix);
                let address = Line { priority: 0, weight: None, ..line };
                refused.push(match &name {
                    None => format!("left out: {address} {reason}"),
                    Some(name) => format!("left out: {name} at {address} {reason}"),
                });
            }
        }

        lines.sort_unstable();
        lines.dedup_by_key(|line| (line.host, line.port));

        let summaries = [summary(&failures, "names fail"), summary(&refused, "addresses are refused")];
        let problems: Vec<String> =
            list.problem.iter().map(Failure::description).chain(summaries.into_iter().flatten()).collect();
        List { lines, problem: (!problems.is_empty()).then(|| (problems.join("; "), fix).into()) }
    }

    /// Resolves all `names` concurrently, and stores their addresses. Returns a message for each name that has failed.
    async fn look_up(&mut self, names: &BTreeSet<Hostname>) -> Vec<String> {
        self.known.retain(|name, _| names.contains(name));

        let mut lookups = JoinSet::new();
        for name in names {
            self.known.entry(name.clone()).or_default();
            lookups.spawn(look_up(name.clone()));
        }

        // Each name counts as timed out until its lookup completes.
        let timed_out = |name: &Hostname| (name.clone(), format!("no answer within {RESOLVE_TIMEOUT:?}"));
        let mut failed: BTreeMap<Hostname, String> = names.iter().map(timed_out).collect();
        let collect_results = async {
            while let Some(done) = lookups.join_next().await {
                match done {
                    Ok((name, Ok(ips))) => {
                        failed.remove(&name);
                        self.known.insert(name, ips);
                    }
                    Ok((name, Err(error))) => {
                        failed.insert(name, error);
                    }
                    Err(_) => {}
                }
            }
        };
        let _ = timeout(RESOLVE_TIMEOUT, collect_results).await;

        failed.into_iter().map(|(name, error)| format!("cannot resolve {name}: {error}")).collect()
    }
}

/// Summarizes problems in one message. Several are written as "COUNT `things`, for example: FIRST". Returns `None` if
/// there are none.
fn summary(problems: &[String], things: &str) -> Option<String> {
    match problems {
        [] => None,
        [only] => Some(only.clone()),
        [first, ..] => Some(format!("{} {things}, for example: {first}", problems.len())),
    }
}

async fn look_up(name: Hostname) -> (Hostname, Result<Vec<IpAddr>, String>) {
    static LOOKUPS: Semaphore = Semaphore::const_new(LOOKUPS_MAX);
    let permit = LOOKUPS.acquire().await;

    let host = name.clone();
    let lookup = spawn_blocking(move || {
        // Move the permit into the thread, because the lookup keeps running even if the caller has timed out.
        let _permit = permit;
        let addresses = (host.as_str(), 0).to_socket_addrs()?;
        Ok(addresses.map(|address| address.ip().to_canonical()).collect::<Vec<IpAddr>>())
    });
    (name, lookup.await.map_err(std::io::Error::other).flatten().map_err(|error| error.to_string()))
}
