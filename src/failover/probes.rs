//! Sends HTTP readiness checks to the public addresses of the other balancers, twice a second. Also tests port 443 of
//! those that serve HTTPS, and probes each floating IP that is on no interface of this machine.
//!
//! [`Probes`] has the addresses of all balancers that have not left, even unresponsive ones, and the *suspects*: the
//! addresses to which DNS records and floating IPs lead. It never has an address that cannot belong to a server, such
//! as a multicast address. It lacks IPv6 addresses on a machine without IPv6, and IPv4 addresses on one without IPv4.
//!
//! **If the floating IP replaces the public address of the balancer that holds it** (AWS), it is always probed too,
//! even by that balancer. That balancer's `public_addresses` are then empty, or have an address that no longer
//! responds. So look for a balancer's response at its own addresses and at the floating IP, and compare
//! [`ProbeResponse::node`] with its name. A balancer that loses the floating IP publishes its new address some seconds
//! after it has got it.

pub(crate) mod results;
pub mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::Request;
use http::header::{CONNECTION, HOST, USER_AGENT};
use results::Results;
use scrimp_model::alert::Awaited;
use scrimp_model::name::{ClusterName, HTTPS_PORT, NodeName};
use scrimp_model::ready_path::{BODY_BYTES_MAX, Identity, PATH, PORT, sockets};
use scrimp_report::balancers::{Balancers, OtherBalancer};
use scrimp_report::failover::Reachability;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::address::is_link_local;
use scrimp_sys::http_client::{self, ExchangeError};
use scrimp_sys::local_address::{is_local, source_for};
use scrimp_sys::probe::test_connect;
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::core::FloatingSetup;
use crate::{HeldBy, Holders, Settings};

/// Time from the start of one probe of an address to the start of the next. Probes of the same port never overlap.
const INTERVAL: Duration = Duration::from_millis(500);

/// Timeout for a probe.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The PROXY protocol header for a connection that the sender opens for itself, rather than for a client.
const PROXY_HEADER: &[u8] = b"PROXY UNKNOWN\r\n";

/// The probes of another balancer's address have failed for 10 s, although the gossip still hears that balancer.
const UNREACHED: Kind = Kind::new("unreached-balancer", Alerting::Shared("public address of balancer"));

/// The probes of a floating address have failed for 10 s, although another balancer holds it.
const FLOATING_UNREACHED: Kind = Kind::new("unreached-floating-ip", Alerting::Shared("floating IP"));

/// The newest result for each probed address. An address has no entry until its first probe has finished.
pub type Probes = BTreeMap<IpAddr, Probe>;

/// The result of the newest probe of one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The response to the HTTP readiness check at port 80.
    pub response: ProbeResponse,
    /// The time since which all probes have had the same response.
    pub since: Instant,
    /// The time since which port 443 accepts connections. `None` if it does not, or is not tested.
    pub https_since: Option<Instant>,
}

impl Probe {
    pub(crate) fn new(response: ProbeResponse, since: Instant) -> Self {
        Self { response, since, https_since: None }
    }

    /// Returns the name of the balancer that responds at `port` (80 or 443) of the probed address, and since when it
    /// has responded. `None` if no balancer responds there.
    fn at_port(&self, port: u16) -> Option<(&NodeName, Instant)> {
        Some((self.response.node()?, if port == PORT.get() { self.since } else { self.https_since? }))
    }
}

/// Returns the sockets at which the newest probes have reached a balancer other than `own`. Each comes with that
/// balancer's name, and the time since which it responds.
#[must_use]
pub fn reached_balancers(probes: &Probes, own: &NodeName) -> BTreeMap<SocketAddr, (NodeName, Instant)> {
    let mut reached = BTreeMap::new();
    for (address, probe) in probes {
        for socket in sockets(*address, true) {
            if let Some((node, since)) = probe.at_port(socket.port())
                && node != own
            {
                reached.insert(socket, (node.clone(), since));
            }
        }
    }

    reached
}

/// The result of one probe.
enum Outcome {
    /// The response of port 80, and whether the next probe should begin with a PROXY protocol header.
    Http { response: ProbeResponse, needs_header: bool },
    /// Whether port 443 has accepted a connection.
    Https(bool),
}

/// The response to an HTTP readiness check at port 80 of a probed address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeResponse {
    /// A balancer of this cluster has responded that it is ready. Holds the node name from its response.
    Ready(NodeName),
    /// A balancer of this cluster has responded with this name, and is not ready.
    NotReady(NodeName),
    /// Another HTTP server, or a balancer of another cluster, has responded.
    ForeignServer,
    /// No response came within 1 s, or the connection was refused.
    Missing,
}

impl ProbeResponse {
    /// Returns the name of the balancer that has responded, ready or not. `None` if no balancer of this cluster has.
    #[must_use]
    pub fn node(&self) -> Option<&NodeName> {
        match self {
            Self::Ready(node) | Self::NotReady(node) => Some(node),
            Self::ForeignServer | Self::Missing => None,
        }
    }
}

/// The task that probes the other balancers and the floating IPs for the failover, with its input and output channels.
#[derive(Debug)]
pub struct Prober {
    /// The name of our cluster.
    pub cluster: ClusterName,
    /// Provides the addresses of the other balancers, and shares the probe results with them.
    pub balancers: Balancers,
    /// The settings. Nothing is probed while the failover is off.
    pub settings: watch::Receiver<Settings>,
    /// Additional addresses to probe: those to which the DNS records and the floating IPs currently lead.
    pub suspects: watch::Receiver<BTreeSet<IpAddr>>,
    /// The addresses at which clients reach this balancer. They include the floating address while it replaces the
    /// balancer's own.
    pub own: watch::Receiver<Vec<IpAddr>>,
    /// Which machine currently has each floating IP.
    pub holders: watch::Receiver<Holders>,
    /// Receives the newest result for each probed address.
    pub probes: watch::Sender<Arc<Probes>>,
}

/// The state of one probed port.
#[derive(Debug)]
struct Target {
    /// The start of the next probe. `None` while one runs.
    due: Option<Instant>,
    /// Whether the port needed a PROXY protocol header at the last probe.
    needs_header: bool,
}

/// The conclusions from the recent probes. They are published only when they change.
#[derive(PartialEq, Eq)]
struct Summary {
    reachability: BTreeMap<SocketAddr, Reachability>,
    /// A port of a floating IP that does not respond to probes, although another balancer holds that IP.
    unreached_floating: Option<SocketAddr>,
}

impl Prober {
    /// Probes the other balancers and the floating addresses, and publishes the results. Never returns.
    pub async fn run(mut self) {
        let mut targets = BTreeMap::<SocketAddr, Target>::new();
        let mut running = FuturesUnordered::new();
        let mut probes = Probes::new();
        let mut results = Results::default();
        let mut published = None;

        loop {
            let settings = self.settings.get_and_update();
            let own = self.own.get();
            let now = Instant::now();
            let others = if settings.is_on() { self.balancers.others().get() } else { Arc::default() };
            let suspects = if settings.is_on() { self.suspects.get() } else { BTreeSet::new() };
            let holders = self.holders.get();
            results.note_holders(holders.clone());

            // Choose the ports to probe. Keep a port whose probe is still running, so that no second one starts.
            let floating = probed_floating(&settings, &holders);
            let mut wanted = results::targets(&others, &suspects, &floating);
            wanted.retain(|socket| has_family(socket.ip(), &own));
            targets.retain(|socket, target| wanted.contains(socket) || target.due.is_none());
            forget_unwanted(&mut probes, &wanted);

            for socket in wanted {
                let target = targets.entry(socket).or_insert(Target { due: Some(now), needs_header: false });
                if target.due.take_if(|due| *due <= now).is_some() {
                    let outcome = probe(socket, &self.cluster, target.needs_header);
                    running.push(async move { (socket, now, outcome.await) });
                }
            }

            if *self.probes.get() != probes {
                self.probes.send_replace(Arc::new(probes.clone()));
            }

            let is_held_by_other = |socket: &SocketAddr| holders.get(&socket.ip()) == Some(&HeldBy::Other);
            let summary = Summary {
                reachability: results.update(&probes, &others, &own, &floating, now),
                unreached_floating: results.unreached_floating(now).filter(is_held_by_other),
            };
            if published.as_ref() != Some(&summary) {
                self.publish(&summary, &others);
                published = Some(summary);
            }

            // While the failover is on, wake up at least once per interval to notice new addresses to probe.
            let next_probe = targets.values().filter_map(|target| target.due).chain([now + INTERVAL]).min();
            let wake_at = if settings.is_on() { next_probe } else { None };

            tokio::select! {
                Some((socket, began, outcome)) = running.next() => {
                    let needs_header = matches!(outcome, Outcome::Http { needs_header: true, .. });
                    targets.insert(socket, Target { due: Some(began + INTERVAL), needs_header });
                    record(&mut probes, socket.ip(), outcome, Instant::now());
                }
                Ok(()) = self.settings.changed() => {}
                () = sleep_until(wake_at) => {}
            }
        }
    }

    /// Shares the reachability of each port with the other balancers, and reports unreachable ports as problems.
    fn publish(&self, summary: &Summary, others: &[OtherBalancer]) {
        self.balancers.publish(|state| state.failover.probes.clone_from(&summary.reachability));
        UNREACHED.set(problems(&summary.reachability, others));
        FLOATING_UNREACHED.set(summary.unreached_floating.map(floating_problem));
    }
}

/// Drops the results for ports that are no longer probed.
fn forget_unwanted(probes: &mut Probes, wanted: &BTreeSet<SocketAddr>) {
    probes.retain(|address, probe| {
        if !wanted.contains(&(*address, HTTPS_PORT.get()).into()) {
            probe.https_since = None;
        }

        wanted.contains(&(*address, PORT.get()).into())
    });
}

/// Stores the outcome of a probe. An outcome for port 443 is ignored until the address has one for port 80.
fn record(probes: &mut Probes, address: IpAddr, outcome: Outcome, now: Instant) {
    match (outcome, probes.get_mut(&address)) {
        (Outcome::Http { response, .. }, None) => {
            probes.insert(address, Probe::new(response, now));
        }
        (Outcome::Http { response, .. }, Some(last)) if last.response != response => {
            last.response = response;
            last.since = now;
        }
        (Outcome::Https(is_open), Some(last)) => last.https_since = is_open.then(|| last.https_since.unwrap_or(now)),
        _ => {}
    }
}

/// Returns the floating IPs that this balancer probes: those that another balancer holds, and those that replace the
/// public address of the machine that holds them (as on AWS). Skips one of the former if it is also configured on a
/// local interface, because the probe would not leave this machine.
fn probed_floating(settings: &Settings, holders: &Holders) -> Vec<FloatingSetup> {
    let is_remote = |address| !is_local(address) && source_for(SocketAddr::new(address, PORT.get())).is_ok();
    let is_probed = |floating: &FloatingSetup| {
        let is_held_by_other = holders.get(&floating.address) == Some(&HeldBy::Other);
        floating.replaces_own_address || (is_held_by_other && is_remote(floating.address))
    };

    settings.floating.iter().map(FloatingSetup::from).filter(is_probed).collect()
}

/// Returns whether this machine can use the family of an address, IPv4 or IPv6. If it cannot, a failed probe says
/// nothing about the peer.
fn has_family(address: IpAddr, own: &[IpAddr]) -> bool {
    own.iter().any(|own| own.is_ipv4() == address.is_ipv4())
        || source_for(SocketAddr::new(address, PORT.get())).is_ok_and(|source| !is_link_local(source))
}

/// Returns a problem for each unreachable public address of a live balancer.
fn problems(results: &BTreeMap<SocketAddr, Reachability>, others: &[OtherBalancer]) -> Vec<Problem> {
    let is_unreached = |socket: &SocketAddr| results.get(socket) == Some(&Reachability::Unreached);
    let mut problems = Vec::new();

    for other @ OtherBalancer { name, .. } in others.iter().filter(|other| other.is_present()) {
        let addresses = other.state.iter().flat_map(|state| &state.failover.public_addresses);
        for socket in addresses.filter_map(|address| sockets(*address, true).find(is_unreached)) {
            let address = socket.ip();
            let port = socket.port();

            let what = if port == PORT.get() { format!("to {PATH}") } else { "on port 443".to_owned() };
            let message = format!("balancer {name} does not respond {what} at its public address {address}");
            let fix = format!("open TCP port {port} of {address}, or correct lb.public-addresses of {name}");
            let problem = Problem::new(address, message).with_fix(fix);
            problems.push(problem.alerts_as(name).awaits(Awaited::Balancer(name.clone())));
        }
    }

    problems
}

fn floating_problem(socket: SocketAddr) -> Problem {
    let address = socket.ip();
    let port = socket.port();

    Problem::new(address, format!("no balancer responds on port {port} of the floating IP {address}"))
        .with_fix("check where the provider routes it, and lb.bind and the firewall of that machine")
}

/// Probes port 80 or 443.
///
/// Whether a port in `lb.proxy-protocol` expects a PROXY protocol header depends on the server and on the source
/// address of the probe. All servers close the connection if the header is missing, so the probe retries with a header
/// in that case. With `needs_header`, it tries the header first.
async fn probe(address: SocketAddr, cluster: &ClusterName, needs_header: bool) -> Outcome {
    if address.port() == HTTPS_PORT.get() {
        return Outcome::Https(matches!(timeout(TIMEOUT, test_connect(address)).await, Ok(Ok(()))));
    }

    let attempts = async {
        if needs_header
            && let Some(response) = request_ready_path(address, cluster, true).await
            && response.node().is_some()
        {
            return Outcome::Http { response, needs_header: true };
        }

        if let Some(response) = request_ready_path(address, cluster, false).await {
            return Outcome::Http { response, needs_header: false };
        }

        let response = request_ready_path(address, cluster, true).await.unwrap_or(ProbeResponse::Missing);
        let is_balancer = response.node().is_some();
        Outcome::Http { response, needs_header: is_balancer }
    };

    timeout(TIMEOUT, attempts).await.unwrap_or(Outcome::Http { response: ProbeResponse::Missing, needs_header })
}

/// Requests the ready path on a new connection, after a PROXY protocol header if `with_header` is set. Returns `None`
/// if the server accepts the connection, but closes it without a response.
async fn request_ready_path(address: SocketAddr, cluster: &ClusterName, with_header: bool) -> Option<ProbeResponse> {
    let Ok(mut stream) = TcpStream::connect(address).await else { return Some(ProbeResponse::Missing) };
    if with_header {
        // Disable Nagle's algorithm, which would delay the request until the PROXY protocol header is acknowledged.
        stream.set_nodelay(true).ok()?;
        stream.write_all(PROXY_HEADER).await.ok()?;
    }

    let request = Request::get(PATH).header(HOST, address.to_string()).header(USER_AGENT, "scrimp");
    let request = request.header(CONNECTION, "close").body(Default::default()).ok()?;
    let response = http_client::send(stream, request).await.ok()?;

    let status = response.status().as_u16();
    let body = match response.into_body().read(BODY_BYTES_MAX).await {
        Ok(body) => body,
        Err(ExchangeError::TooLong(_)) => return Some(ProbeResponse::ForeignServer),
        Err(_) => return Some(ProbeResponse::Missing),
    };

    Some(match Identity::from_response(status, &body).filter(|(identity, _)| identity.cluster == *cluster) {
        Some((identity, true)) => ProbeResponse::Ready(identity.node),
        Some((identity, false)) => ProbeResponse::NotReady(identity.node),
        None => ProbeResponse::ForeignServer,
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Probes a server that sends `response`, and then keeps the connection open.
    async fn probe_with_response(response: String) -> Option<ProbeResponse> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();

        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
            stream.write_all(response.as_bytes()).await.unwrap();
            std::future::pending::<()>().await;
        });

        request_ready_path(address, &"shop".parse().unwrap(), false).await
    }

    #[tokio::test]
    async fn other_clusters_and_endless_bodies_are_strangers() {
        let response =
            |status, body: &str| format!("HTTP/1.1 {status} x\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let name: NodeName = "b".parse().unwrap();

        assert_eq!(probe_with_response(response(200, "ready shop b")).await, Some(ProbeResponse::Ready(name.clone())));
        assert_eq!(probe_with_response(response(503, "not-ready shop b")).await, Some(ProbeResponse::NotReady(name)));
        assert_eq!(probe_with_response(response(200, "ready blog b")).await, Some(ProbeResponse::ForeignServer));

        let endless = format!("HTTP/1.1 200 OK\r\n\r\nready shop b{}", " ".repeat(BODY_BYTES_MAX));
        assert_eq!(probe_with_response(endless).await, Some(ProbeResponse::ForeignServer));
    }
}
