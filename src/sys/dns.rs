//! Queries DNS servers for the SRV or TXT records of a name. Nothing is cached, and each query rereads
//! `/etc/resolv.conf`.

mod delegation;
mod zone;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

pub use delegation::Delegation;
use hickory_resolver::Resolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::system_conf::parse_resolv_conf;
use tokio::fs;
use tokio::net::lookup_host;
use tokio::time::timeout;
pub use zone::Zone;

const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The port of DNS servers.
pub const DNS_PORT: u16 = 53;

/// Maximum number of attempts for one query, each at the next server. The C library also uses at most 3 servers.
const ATTEMPTS_MAX: usize = 3;

/// Maximum timeout of one attempt. It keeps all 3 attempts within the 5 s that service discovery allows for a read.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_millis(1500);

/// Minimum timeout of one attempt, as in the C library.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Maximum number of authoritative servers to query for a TXT record that the resolver does not know.
const ZONE_SERVERS_MAX: usize = 2;

/// The SRV records of a name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Services {
    /// The targets of the records.
    pub targets: Vec<Target>,
    /// Whether the records declare the service unavailable: their only target is the root `.` (RFC 2782).
    pub is_unavailable: bool,
    /// The lowest TTL of the records. `None` if there are no records.
    pub ttl: Option<Duration>,
}

/// A target of an SRV record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Targets with a lower priority are used first.
    pub priority: u16,
    /// The target's share of the traffic among the targets with the same priority.
    pub weight: u16,
    /// The port of the service.
    pub port: u16,
    /// The name of the machine.
    pub host: String,
    /// The addresses of `host`, if the server has included them in the additional section.
    pub ips: Vec<IpAddr>,
}

/// Queries `server` for the SRV records of `name`. With `None`, it uses the servers in `/etc/resolv.conf`, and applies
/// `search` and `options ndots` unless the name ends with a dot.
///
/// # Errors
/// If every attempt times out or fails. A name without records is no error.
pub async fn srv_records(name: &str, server: Option<SocketAddr>) -> Result<Services, String> {
    Ok(services(&Settings::new(server).await.lookup(name, RecordType::SRV).await?))
}

/// Queries this machine's resolvers for the TXT records of `name`. If they return none, queries the zone's
/// authoritative servers too, because a resolver may cache a negative answer for hours.
///
/// # Errors
/// If every attempt at the resolvers times out or fails. A name without records is no error.
pub async fn txt_records(name: &str) -> Result<Vec<String>, String> {
    newest_texts(name, None, DNS_PORT).await
}

async fn newest_texts(name: &str, server: Option<SocketAddr>, zone_port: u16) -> Result<Vec<String>, String> {
    let name = format!("{}.", name.trim_end_matches('.'));
    let settings = Settings::new(server).await;
    let found = texts(&settings.lookup(&name, RecordType::TXT).await?);
    if !found.is_empty() {
        return Ok(found);
    }

    let (_, hosts) = zone::closest_zone(&settings, &name).await.unwrap_or_default();
    for host in hosts.iter().take(ZONE_SERVERS_MAX) {
        let Some(ip) = lookup_host((host.as_str(), zone_port)).await.ok().and_then(|mut addresses| addresses.next())
        else {
            continue;
        };
        if let Ok(records) = Settings::of_server(ip).lookup(&name, RecordType::TXT).await {
            return Ok(texts(&records));
        }
    }
    Ok(found)
}

/// The answer section and the additional section of a DNS response. Both are empty if the name has no such records.
#[derive(Debug, Default)]
struct Records {
    answers: Vec<Record>,
    additionals: Vec<Record>,
}

/// The resolver configuration: the servers to query, the search domains and the options.
struct Settings {
    servers: Vec<SocketAddr>,
    search: Vec<Name>,
    options: ResolverOpts,
}

impl Settings {
    /// Returns the settings for `server`, or those of this machine.
    async fn new(server: Option<SocketAddr>) -> Self {
        match server {
            Some(server) => Self::of_server(server),
            None => Self::parse(&fs::read(RESOLV_CONF).await.unwrap_or_default()),
        }
    }

    fn of_server(server: SocketAddr) -> Self {
        Self { servers: vec![server], search: Vec::new(), options: ResolverOpts::default() }
    }

    /// Parses a `resolv.conf`. If it is invalid or lists no server, queries go to localhost.
    fn parse(resolv_conf: &[u8]) -> Self {
        let Ok((config, options)) = parse_resolv_conf(resolv_conf) else {
            return Self::of_server((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        };

        let (domain, search, servers) = config.into_parts();
        Self {
            servers: servers.iter().map(|server| SocketAddr::new(server.ip, DNS_PORT)).collect(),
            search: if search.is_empty() { domain.into_iter().collect() } else { search },
            options,
        }
    }

    /// Tries each of [`Settings::full_names`], and returns the first records that it finds. If it finds none and a
    /// query has failed, returns the first failure. hickory's own search would report "no records" in that case.
    async fn lookup(&self, name: &str, kind: RecordType) -> Result<Records, String> {
        let name = Name::from_ascii(name).map_err(|error| format!("the name is not valid: {error}"))?;

        let mut failure = None;
        for name in self.full_names(name) {
            match self.query_servers(&name, kind).await {
                Ok(records) if records.answers.is_empty() => {}
                Ok(records) => return Ok(records),
                Err(error) => failure = failure.or(Some(error)),
            }
        }

        failure.map_or_else(|| Ok(Records::default()), Err)
    }

    /// Returns the names to try, in the order of resolv.conf(5). A name with at least `ndots` dots is tried as it is
    /// first, and then with each search domain. Any other name is tried as it is last.
    fn full_names(&self, mut name: Name) -> Vec<Name> {
        let search = if name.is_fqdn() { &[] } else { self.search.as_slice() };
        let mut names: Vec<Name> = search.iter().filter_map(|domain| name.clone().append_domain(domain).ok()).collect();

        let position = if name.iter().count() > self.options.ndots { 0 } else { names.len() };
        name.set_fqdn(true);
        names.insert(position, name);
        names
    }

    /// Queries one server after another, each with its own timeout. hickory has one timeout for all its servers, so it
    /// would never reach the second server if the first does not respond.
    async fn query_servers(&self, name: &Name, kind: RecordType) -> Result<Records, String> {
        let attempts = self.options.attempts.saturating_mul(self.servers.len()).clamp(1, ATTEMPTS_MAX);
        let limit = self.options.timeout.clamp(ATTEMPT_TIMEOUT_MIN, ATTEMPT_TIMEOUT_MAX);

        let mut problem = String::new();
        for server in self.servers.iter().cycle().take(attempts) {
            problem = match timeout(limit, self.query(*server, name.clone(), kind)).await {
                Ok(Ok(records)) => return Ok(records),
                Ok(Err(error)) => format!("DNS server {server}: {error}"),
                Err(_) => format!("DNS server {server}: no answer within {limit:?}"),
            };
        }
        Err(problem)
    }

    /// Queries one server. Uses a new resolver, so that no answer comes from a cache.
    async fn query(&self, server: SocketAddr, name: Name, kind: RecordType) -> Result<Records, NetError> {
        let mut name_server = NameServerConfig::udp_and_tcp(server.ip());
        for connection in &mut name_server.connections {
            connection.port = server.port();
        }
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![name_server]);

        let mut options = ResolverOpts::default();
        options.attempts = 0;
        options.cache_size = 0;
        options.recursion_desired = self.options.recursion_desired;
        options.use_hosts_file = ResolveHosts::Never;
        // Let the kernel choose the source port. A port that hickory picks could be needed by a UDP application.
        options.os_port_selection = true;

        let resolver = Resolver::builder_with_config(config, TokioRuntimeProvider::default());
        match resolver.with_options(options).build()?.lookup(name, kind).await {
            Ok(found) => Ok(Records { answers: found.answers().to_vec(), additionals: found.additionals().to_vec() }),
            Err(NetError::Dns(DnsError::NoRecordsFound(_))) => Ok(Records::default()),
            Err(error) => Err(error),
        }
    }
}

/// Returns a name without its final dot.
fn host_name(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_owned()
}

/// Returns the TXT records. The strings of a record are joined.
fn texts(records: &Records) -> Vec<String> {
    let text = |record: &Record| match &record.data {
        RData::TXT(text) => String::from_utf8(text.txt_data.concat()).ok(),
        _ => None,
    };
    records.answers.iter().filter_map(text).collect()
}

/// Returns the host names in the NS records.
fn name_servers(records: &Records) -> Vec<String> {
    let host = |record: &Record| match &record.data {
        RData::NS(server) => Some(host_name(&server.0)),
        _ => None,
    };
    records.answers.iter().filter_map(host).collect()
}

fn services(records: &Records) -> Services {
    let ips = |host: &Name| -> Vec<IpAddr> {
        let of_host = records.additionals.iter().filter(|record| record.name == *host);
        of_host.filter_map(|record| record.data.ip_addr()).collect()
    };

    let mut answer = Services::default();
    let mut ttl = None;
    for record in &records.answers {
        let RData::SRV(srv) = &record.data else { continue };
        ttl = Some(ttl.map_or(record.ttl, |least: u32| least.min(record.ttl)));
        if srv.target.is_root() {
            answer.is_unavailable = true;
            continue;
        }
        answer.targets.push(Target {
            priority: srv.priority,
            weight: srv.weight,
            port: srv.port,
            host: host_name(&srv.target),
            ips: ips(&srv.target),
        });
    }

    answer.is_unavailable &= answer.targets.is_empty();
    answer.ttl = ttl.map(|seconds| Duration::from_secs(seconds.into()));
    answer
}

#[cfg(test)]
mod tests {
    use simple_dns::rdata::{NS, RData, SOA, SRV, TXT};
    use simple_dns::{CLASS, Name, Packet, ResourceRecord};
    use tokio::net::UdpSocket;

    use super::*;

    #[test]
    fn servers_come_from_resolv_conf() {
        let servers = |text: &str| Settings::parse(text.as_bytes()).servers;
        let found = servers("# x\nsearch a\nnameserver 10.0.0.1\n nameserver fd00::1 # y\nnameserver x\n");
        assert_eq!(found, ["10.0.0.1:53".parse().unwrap(), "[fd00::1]:53".parse().unwrap()]);
        assert_eq!(servers(""), ["127.0.0.1:53".parse().unwrap()]);
    }

    #[tokio::test]
    async fn search_and_ndots_apply_and_a_silent_server_is_skipped() {
        let srv = |port| RData::SRV(SRV { priority: 1, weight: 1, port, target: Name::new("b.test").unwrap() });
        let server = server(&[("_web._tcp", srv(1)), ("_web._tcp.x.test", srv(2))]).await;
        let port = async |options: &str, name, servers: &[SocketAddr]| {
            let text = format!("nameserver 10.0.0.1\nsearch x.test\noptions timeout:1 {options}\n");
            let settings = Settings { servers: servers.to_vec(), ..Settings::parse(text.as_bytes()) };
            services(&settings.lookup(name, RecordType::SRV).await.unwrap()).targets[0].port
        };

        assert_eq!(port("", "_web._tcp", &[server]).await, 1);
        assert_eq!(port("ndots:5", "_web._tcp", &[server]).await, 2);

        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        assert_eq!(port("ndots:5", "_web._tcp.", &[silent.local_addr().unwrap(), server]).await, 1);
    }

    #[tokio::test]
    async fn server_failure_is_no_empty_answer() {
        let settings = Settings::parse(b"nameserver 127.0.0.1\nsearch x.test\n");
        let settings = Settings { servers: vec![server(&[]).await], ..settings };
        assert!(settings.lookup("_web._tcp.test", RecordType::SRV).await.unwrap().answers.is_empty());
        assert!(settings.lookup(FAILING, RecordType::SRV).await.is_err());
    }

    /// The name for which [`server`] answers SERVFAIL.
    const FAILING: &str = "failing.test";

    /// Starts a DNS server that has these records and no others. It runs until the test ends.
    async fn server(records: &[(&'static str, RData<'static>)]) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let records = records.to_vec();

        tokio::spawn(async move {
            let mut bytes = [0; 512];
            loop {
                let (length, client) = socket.recv_from(&mut bytes).await.unwrap();
                let mut packet = Packet::parse(&bytes[..length]).unwrap().into_reply();
                let question = packet.questions[0].clone();
                if question.qname == Name::new(FAILING).unwrap() {
                    *packet.rcode_mut() = simple_dns::RCODE::ServerFailure;
                }

                for (name, data) in &records {
                    if question.qname == Name::new(name).unwrap() && question.qtype == data.type_code().into() {
                        let name = Name::new(name).unwrap();
                        packet.answers.push(ResourceRecord::new(name, CLASS::IN, 9, data.clone()));
                    }
                }

                socket.send_to(&packet.build_bytes_vec().unwrap(), client).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn only_a_server_of_the_zone_can_lack_a_text() {
        let name = |text| Name::new(text).unwrap();
        let mname = name("ns.zone.test");
        let rname = name("admin.zone.test");
        let start = SOA { mname, rname, serial: 1, refresh: 1, retry: 1, expire: 1, minimum: 1 };
        let primary = server(&[
            ("zone.test", RData::SOA(start)),
            ("zone.test", RData::NS(NS(name("ns.zone.test")))),
            ("ns.zone.test", RData::A(Ipv4Addr::new(127, 0, 0, 9).into())),
            ("_x.a.zone.test", RData::TXT(TXT::new().with_string("new").unwrap())),
        ])
        .await;

        let zone = Zone::find("_x.a.zone.test", Some(&primary.to_string())).await;
        assert_eq!(zone.servers, [primary, "127.0.0.9:53".parse().unwrap()].into());
        assert_eq!(zone.has_text(primary, "_x.a.zone.test", "new").await, Some(true));
        assert_eq!(zone.has_text(primary, "_x.a.zone.test", "newer").await, Some(false));
        assert_eq!(zone.has_text(server(&[]).await, "_x.a.zone.test", "new").await, None);
    }

    #[tokio::test]
    async fn new_text_is_found_although_the_resolver_remembers_that_there_was_none() {
        let text = |text: &'static str| RData::TXT(TXT::new().with_string(text).unwrap());
        let zone = server(&[("_x.a.zone.test", text("new"))]).await;
        let host = RData::NS(NS(Name::new("localhost").unwrap()));
        let resolver = server(&[("zone.test", host), ("_y.zone.test", text("known"))]).await;
        let texts = |name: &'static str| newest_texts(name, Some(resolver), zone.port());

        assert_eq!(texts("_y.zone.test").await.unwrap(), ["known"]);
        assert_eq!(texts("_x.a.zone.test").await.unwrap(), ["new"]);
        assert!(texts("_z.zone.test").await.unwrap().is_empty() && texts("_x.other.test").await.unwrap().is_empty());
    }
}
