//! Probes the ready path at the public addresses of the other balancers, twice a second.
//!
//! [`Probes`] has the addresses of all balancers that have not left, also of silent ones, and the suspects. It never has a
//! forbidden address. It lacks IPv6 addresses on a machine without IPv6, and IPv4 addresses on one without IPv4.
//!
//! **If the floating address replaces its holder's own address** (AWS), it is always probed too, by the holder as well. The
//! holder's `public_addresses` are then empty, or have an address that no longer answers. So look for the answer of a
//! balancer at its own addresses and at the floating one, and compare [`Answer::node`] with its name. The former holder
//! publishes its new address some seconds after it has got it.

pub(crate) mod results;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::Request;
use http::header::{CONNECTION, HOST, USER_AGENT};
use results::Results;
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_model::ready_path::{BODY_BYTES_MAX, Identity, PATH, PORT};
use scrimp_report::balancers::{Balancers, OtherBalancer};
use scrimp_report::failover::Reachability;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::address::is_link_local;
use scrimp_sys::http_client::{self, ExchangeError};
use scrimp_sys::local_address::source_for;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::Settings;

/// Time from the start of one probe of an address to the start of the next. They never overlap.
const INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a probe.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The PROXY protocol header for a connection of the sender itself.
const PROXY_HEADER: &[u8] = b"PROXY UNKNOWN\r\n";

/// The probes of another balancer's address have failed for 10 s, although that balancer is present.
const UNREACHED: Kind = Kind::new("unreached-balancer", Alerting::Shared("port 80 of balancer"));

/// The newest result for each probed address. An address is missing until its first probe has ended.
pub type Probes = BTreeMap<IpAddr, Probe>;

/// The result of the newest probe of one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The answer.
    pub answer: Answer,
    /// The time since which all probes have had this answer.
    pub since: Instant,
}

/// The answer of port 80 to a request for the ready path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// This balancer of our cluster is ready.
    Ready(NodeName),
    /// This balancer of our cluster is not ready.
    NotReady(NodeName),
    /// Another HTTP server, or a balancer of another cluster, has answered.
    Stranger,
    /// No response came within 1 s, or the connection was refused.
    Missing,
}

impl Answer {
    /// Returns the balancer of our cluster that has answered, ready or not.
    #[must_use]
    pub fn node(&self) -> Option<&NodeName> {
        match self {
            Self::Ready(node) | Self::NotReady(node) => Some(node),
            Self::Stranger | Self::Missing => None,
        }
    }
}

/// The inputs and the output of the probes.
#[derive(Debug)]
pub struct Prober {
    /// The name of our cluster.
    pub cluster: ClusterName,
    /// Has the addresses of the others, and gets the results.
    pub balancers: Balancers,
    /// The settings. Nothing is probed while the failover is off.
    pub settings: watch::Receiver<Settings>,
    /// Further addresses to probe.
    pub suspects: watch::Receiver<BTreeSet<IpAddr>>,
    /// The addresses at which clients reach this balancer, also the floating one while that replaces its own.
    pub own: watch::Receiver<Vec<IpAddr>>,
    /// Gets the newest answers.
    pub probes: watch::Sender<Arc<Probes>>,
}

/// The state of one probed address.
#[derive(Debug)]
struct Target {
    /// The start of the next probe. `None` while one runs.
    due: Option<Instant>,
    /// Whether the last probe was answered after a PROXY protocol header.
    needs_header: bool,
}

impl Prober {
    /// Probes, and publishes answers and results. Never returns.
    pub async fn run(mut self) {
        let (mut targets, mut running) = (BTreeMap::<IpAddr, Target>::new(), FuturesUnordered::new());
        let (mut probes, mut results, mut published) = (Probes::new(), Results::default(), None);
        loop {
            let (settings, own, now) = (self.settings.get_and_update(), self.own.get(), Instant::now());
            let others = if settings.is_on() { self.balancers.others().get() } else { Arc::default() };
            let suspects = if settings.is_on() { self.suspects.get() } else { BTreeSet::new() };
            let floating = settings.floating.as_ref().filter(|one| one.replaces_own_address()).map(|one| one.address);
            let mut wanted = results::targets(&others, &suspects, floating);
            wanted.retain(|address| has_family(*address, &own));
            targets.retain(|address, target| wanted.contains(address) || target.due.is_none());
            probes.retain(|address, _| wanted.contains(address));
            for address in wanted {
                let target = targets.entry(address).or_insert(Target { due: Some(now), needs_header: false });
                if target.due.take_if(|due| *due <= now).is_some() {
                    let outcome = probe(SocketAddr::new(address, PORT.get()), &self.cluster, target.needs_header);
                    running.push(async move { (address, now, outcome.await) });
                }
            }
            if *self.probes.get() != probes {
                self.probes.send_replace(Arc::new(probes.clone()));
            }
            let next = results.update(&probes, &others, &own, floating, now);
            if published.as_ref() != Some(&next) {
                self.balancers.publish(|state| state.failover.probes.clone_from(&next));
                UNREACHED.set(problems(&next, &others));
                published = Some(next);
            }
            // New balancers and suspects are noticed within one interval.
            let due = targets.values().filter_map(|target| target.due).chain([now + INTERVAL]).min();
            tokio::select! {
                Some((address, began, (answer, needs_header))) = running.next() => {
                    targets.insert(address, Target { due: Some(began + INTERVAL), needs_header });
                    if probes.get(&address).is_none_or(|last| last.answer != answer) {
                        probes.insert(address, Probe { answer, since: Instant::now() });
                    }
                }
                Ok(()) = self.settings.changed() => {}
                () = sleep_until(due.filter(|_| settings.is_on())) => {}
            }
        }
    }
}

/// Whether this machine can use the family of an address, IPv4 or IPv6. If it cannot, a failed probe says nothing.
fn has_family(address: IpAddr, own: &[IpAddr]) -> bool {
    own.iter().any(|own| own.is_ipv4() == address.is_ipv4())
        || source_for(SocketAddr::new(address, PORT.get())).is_ok_and(|source| !is_link_local(source))
}

fn problems(results: &BTreeMap<IpAddr, Reachability>, others: &[OtherBalancer]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for other @ OtherBalancer { name, .. } in others.iter().filter(|other| other.is_present()) {
        let addresses = other.state.iter().flat_map(|state| &state.failover.public_addresses);
        for address in addresses.filter(|address| results.get(address) == Some(&Reachability::Unreached)) {
            let text = format!("balancer {name} does not answer {PATH} at its public address {address}");
            let remedy = format!("open TCP port {PORT} of {address}, or correct lb.public-addresses of {name}");
            problems.push(Problem::new(address, text).with_remedy(remedy).alerts_as(name));
        }
    }
    problems
}

/// Probes an address. Also returns whether the next probe must begin with a PROXY protocol header.
///
/// Whether a port in `lb.proxy-protocol` wants the header depends on the program and on the source of the probe. All
/// programs close the connection if they miss it, so only then it is sent.
async fn probe(address: SocketAddr, cluster: &ClusterName, needs_header: bool) -> (Answer, bool) {
    let attempts = async {
        if needs_header && let Some(answer) = ask(address, cluster, true).await.filter(|one| one.node().is_some()) {
            return (answer, true);
        }
        if let Some(answer) = ask(address, cluster, false).await {
            return (answer, false);
        }
        let answer = ask(address, cluster, true).await.unwrap_or(Answer::Missing);
        let is_ours = answer.node().is_some();
        (answer, is_ours)
    };
    timeout(TIMEOUT, attempts).await.unwrap_or((Answer::Missing, needs_header))
}

/// Sends one request on a new connection. Returns `None` if the connection is accepted, and ends without a response.
async fn ask(address: SocketAddr, cluster: &ClusterName, with_header: bool) -> Option<Answer> {
    let Ok(mut stream) = TcpStream::connect(address).await else { return Some(Answer::Missing) };
    if with_header {
        // Otherwise the request would wait for the acknowledgement of the header.
        stream.set_nodelay(true).ok()?;
        stream.write_all(PROXY_HEADER).await.ok()?;
    }
    let request = Request::get(PATH).header(HOST, address.to_string()).header(USER_AGENT, "scrimp");
    let request = request.header(CONNECTION, "close").body(Default::default()).ok()?;
    let response = http_client::send(stream, request).await.ok()?;
    let status = response.status().as_u16();
    let body = match response.into_body().read(BODY_BYTES_MAX).await {
        Ok(body) => body,
        Err(ExchangeError::TooLong(_)) => return Some(Answer::Stranger),
        Err(_) => return Some(Answer::Missing),
    };
    Some(match Identity::from_response(status, &body).filter(|(identity, _)| identity.cluster == *cluster) {
        Some((identity, true)) => Answer::Ready(identity.node),
        Some((identity, false)) => Answer::NotReady(identity.node),
        None => Answer::Stranger,
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the answer of a server that sends this response, and then keeps the connection open.
    async fn answer_to(response: String) -> Option<Answer> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
            stream.write_all(response.as_bytes()).await.unwrap();
            std::future::pending::<()>().await;
        });
        ask(address, &"shop".parse().unwrap(), false).await
    }

    #[tokio::test]
    async fn other_clusters_and_endless_bodies_are_strangers() {
        let response =
            |status, body: &str| format!("HTTP/1.1 {status} x\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let name: NodeName = "b".parse().unwrap();
        assert_eq!(answer_to(response(200, "ready shop b")).await, Some(Answer::Ready(name.clone())));
        assert_eq!(answer_to(response(503, "not-ready shop b")).await, Some(Answer::NotReady(name)));
        assert_eq!(answer_to(response(200, "ready blog b")).await, Some(Answer::Stranger));
        let endless = format!("HTTP/1.1 200 OK\r\n\r\nready shop b{}", " ".repeat(BODY_BYTES_MAX));
        assert_eq!(answer_to(endless).await, Some(Answer::Stranger));
    }
}
