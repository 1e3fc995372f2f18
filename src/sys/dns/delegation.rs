//! Follows the delegation of a name from its top-level domain, and queries the name servers to which it leads.
//!
//! This machine's resolver only supplies the starting point and the addresses of name servers. So a resolver with an
//! internal copy of a zone (split-horizon DNS) does not hide the servers that the public uses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hickory_resolver::proto::op::{Edns, Message, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{ATTEMPT_TIMEOUT_MAX, DNS_PORT, Records, Settings, host_name, texts};

/// Maximum number of zones on the way to a name, such as `com`, `example.com` and `eu.example.com`.
const ZONES_MAX: usize = 5;

/// Maximum number of name servers that are used for one zone. Each is queried at one IPv4 and one IPv6 address.
const HOSTS_MAX: usize = 4;

/// Maximum size of a response, which EDNS announces to the server. This size needs no fragmentation.
const RESPONSE_BYTES_MAX: u16 = 1232;

/// The zone that is responsible for a name, and the name servers to which it is delegated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Delegation {
    /// The name of the zone, without a final dot. For a domain that is not registered, it is the zone of the registry,
    /// such as `com`. It is empty if not even the top-level domain exists.
    pub zone: String,
    /// The sorted host names of at most 4 name servers.
    pub hosts: Vec<String>,
    /// The addresses of `hosts`.
    pub servers: Vec<SocketAddr>,
    /// Whether each server that responds refuses queries for the zone (a lame delegation, RFC 9499, section 7).
    pub is_lame: bool,
}

/// The response of a zone's name servers to a query for a name.
enum Step {
    /// The zone is responsible for the name.
    Authoritative,
    /// This zone below is responsible, and has these NS and glue records.
    Referral(Name, Records),
    /// At least one server refuses the query, and none answers it.
    Refused,
}

impl Delegation {
    /// Follows the referrals for `name`. Returns `None` if the resolver or all servers of a zone on the way fail.
    pub async fn find(name: &str) -> Option<Self> {
        let name = absolute(name)?;
        let (mut zone, mut records) = outermost_zone(&name).await?;
        if zone.is_root() {
            return Some(Self::default());
        }

        for depth in 0..ZONES_MAX {
            let delegation = Self::from_records(&zone, &records).await;
            match delegation.ask_in_turn(&zone, &name).await? {
                Step::Authoritative => return Some(delegation),
                Step::Referral(child, referral) => (zone, records) = (child, referral),
                // A top-level domain does not refuse its own zone. A firewall that intercepts DNS queries does.
                Step::Refused if depth == 0 => return None,
                Step::Refused => return Some(Self { is_lame: true, ..delegation }),
            }
        }

        None
    }

    /// Returns the TXT values of `name` at `server`. Returns `None` without an authoritative answer within 1.5 s.
    pub async fn texts_at(server: SocketAddr, name: &str) -> Option<Vec<String>> {
        let answers = authoritative_answers(server, name, RecordType::TXT).await?;
        Some(texts(&Records { answers, additionals: Vec::new() }))
    }

    /// Returns the IPv4 and IPv6 addresses of `name` at `server`. Returns `None` unless both queries get an
    /// authoritative answer within 1.5 s.
    pub async fn addresses_at(server: SocketAddr, name: &str) -> Option<Vec<IpAddr>> {
        let ipv4 = authoritative_answers(server, name, RecordType::A).await?;
        let ipv6 = authoritative_answers(server, name, RecordType::AAAA).await?;
        Some(ipv4.iter().chain(&ipv6).filter_map(|record| record.data.ip_addr()).collect())
    }

    /// Takes the name servers of `zone` from its NS `records`, and finds their addresses.
    async fn from_records(zone: &Name, records: &Records) -> Self {
        let mut hosts = servers_of(zone, &records.answers);
        hosts.sort();
        hosts.truncate(HOSTS_MAX);

        let mut lookups = JoinSet::new();
        for host in &hosts {
            for kind in [RecordType::A, RecordType::AAAA] {
                let is_glue = |record: &&Record| record.name == *host && record.record_type() == kind;
                let glue = records.additionals.iter().filter(is_glue).find_map(|record| record.data.ip_addr());
                lookups.spawn(address_of(host.clone(), kind, glue));
            }
        }

        let ips = lookups.join_all().await.into_iter().flatten();
        let mut servers: Vec<_> = ips.map(|ip| SocketAddr::new(ip, DNS_PORT)).collect();
        servers.sort();

        Self { zone: host_name(zone), hosts: hosts.iter().map(host_name).collect(), servers, is_lame: false }
    }

    /// Queries the servers of `zone` for `name`, until one is authoritative or refers to a zone below. Returns `None`
    /// if no server does either, and none refuses the query.
    async fn ask_in_turn(&self, zone: &Name, name: &Name) -> Option<Step> {
        let is_referral = |record: &&Record| {
            let is_below = record.name.num_labels() > zone.num_labels() && record.name.zone_of(name);
            record.record_type() == RecordType::NS && is_below
        };

        let mut is_refused = false;
        for server in &self.servers {
            let Some(response) = ask(*server, name.clone(), RecordType::SOA).await else { continue };
            is_refused |= response.response_code == ResponseCode::Refused;
            if !has_succeeded(&response) {
                continue;
            }

            if response.authoritative {
                return Some(Step::Authoritative);
            }

            if let Some(referral) = response.authorities.iter().find(is_referral) {
                let child = referral.name.clone();
                let records = Records { answers: response.authorities, additionals: response.additionals };
                return Some(Step::Referral(child, records));
            }
        }

        is_refused.then_some(Step::Refused)
    }
}

/// Returns the shortest suffix of `name` for which this machine's resolver has NS records, and those records. That is
/// the top-level domain, except in a closed network. Returns the root if the resolver says that no suffix has any, and
/// `None` if it fails to say so.
async fn outermost_zone(name: &Name) -> Option<(Name, Records)> {
    let settings = Settings::new(None).await;
    let mut has_failed = false;

    for labels in 1..=name.iter().count() {
        let zone = name.trim_to(labels);
        match settings.query_servers(&zone, RecordType::NS).await {
            Ok(records) if servers_of(&zone, &records.answers).is_empty() => {}
            Ok(records) => return Some((zone, records)),
            Err(_) => has_failed = true,
        }
    }

    (!has_failed).then(|| (Name::root(), Records::default()))
}

/// Returns the host names in the NS records of `zone`.
fn servers_of(zone: &Name, records: &[Record]) -> Vec<Name> {
    let host = |record: &Record| match &record.data {
        RData::NS(server) if record.name == *zone => Some(server.0.clone()),
        _ => None,
    };
    records.iter().filter_map(host).collect()
}

/// Returns an address of the name server `host`: the `glue` that came with its NS record, or else the one that this
/// machine's resolver finds.
async fn address_of(host: Name, kind: RecordType, glue: Option<IpAddr>) -> Option<IpAddr> {
    if glue.is_some() {
        return glue;
    }

    let records = Settings::new(None).await.query_servers(&host, kind).await.ok()?;
    records.answers.iter().filter_map(|record| record.data.ip_addr()).min()
}

/// Returns the answer section of the response of `server`, or `None` if there is no authoritative response.
async fn authoritative_answers(server: SocketAddr, name: &str, kind: RecordType) -> Option<Vec<Record>> {
    let response = ask(server, absolute(name)?, kind).await?;
    (has_succeeded(&response) && response.authoritative).then_some(response.answers)
}

fn has_succeeded(response: &Message) -> bool {
    matches!(response.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
}

/// Sends one query without recursion. Returns `None` after a timeout, a network error or a truncated response.
///
/// hickory's resolver is not used, because it hides whether a response is authoritative, and follows a CNAME to names
/// that the server does not know.
async fn ask(server: SocketAddr, name: Name, kind: RecordType) -> Option<Message> {
    let mut edns = Edns::new();
    edns.set_max_payload(RESPONSE_BYTES_MAX);

    let mut query = Message::query();
    query.metadata.recursion_desired = false;
    query.add_query(Query::query(name, kind));
    query.set_edns(edns);

    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    socket.connect(server).await.ok()?;
    socket.send(&query.to_vec().ok()?).await.ok()?;

    let mut bytes = vec![0; RESPONSE_BYTES_MAX.into()];
    let length = timeout(ATTEMPT_TIMEOUT_MAX, socket.recv(&mut bytes)).await.ok()?.ok()?;
    let response = Message::from_vec(bytes.get(..length)?).ok()?;

    let is_for_query = response.id == query.id && response.queries == query.queries;
    (is_for_query && !response.truncation).then_some(response)
}

/// Parses a name that has no final dot. Returns `None` if it is not valid.
fn absolute(name: &str) -> Option<Name> {
    Name::from_ascii(format!("{name}.")).ok()
}
