//! Asks DNS servers for the SRV or TXT records of a name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, ResourceRecord, TYPE};
use tokio::fs;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::timeout;

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The port of DNS servers.
pub const DNS_PORT: u16 = 53;
/// Maximum number of servers that are asked, as in the C library.
const SERVERS_MAX: usize = 3;
/// How often a question is sent, to one server after another.
const ATTEMPTS: usize = 3;
/// Timeout of an attempt. All together take less than the 5 s of a read.
const ATTEMPT_LIMIT: Duration = Duration::from_millis(1500);
/// Maximum size of an answer over UDP. Larger packets are divided on the way, and often lost.
const UDP_BYTES_MAX: u16 = 1232;

/// Maximum number of a zone's own servers that are asked.
const ZONE_SERVERS_MAX: usize = 2;

/// The SRV records of a name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Services {
    /// The targets of the records.
    pub targets: Vec<Target>,
    /// Whether the name says that the service is not available: its only target is the root (RFC 2782).
    pub is_unavailable: bool,
    /// How long the answer is valid. `None` if it has no records.
    pub ttl: Option<Duration>,
}

/// A target of an SRV record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Targets with a lower priority are used first.
    pub priority: u16,
    /// The share of the target among those with its priority.
    pub weight: u16,
    /// The port of the service.
    pub port: u16,
    /// The name of the machine.
    pub host: String,
    /// The addresses of `host`, if the server sent them too.
    pub ips: Vec<IpAddr>,
}

/// Asks `server`, or the servers of this machine, for the SRV records of `name`.
///
/// # Errors
/// No server has answered, or the last one could not say whether the records exist.
pub async fn srv_records(name: &str, server: Option<SocketAddr>) -> Result<Services, String> {
    ask_all(&Wanted { name, kind: TYPE::SRV }, server, services).await
}

/// Asks the servers of this machine for the TXT records of `name`. If they know none, asks the servers of the name's zone
/// too, because a server may remember for hours that there was no record.
///
/// # Errors
/// No server has answered, or the last one could not say whether the records exist.
pub async fn txt_records(name: &str) -> Result<Vec<String>, String> {
    newest_texts(name, None, DNS_PORT).await
}

async fn newest_texts(name: &str, server: Option<SocketAddr>, zone_port: u16) -> Result<Vec<String>, String> {
    let wanted = Wanted { name, kind: TYPE::TXT };
    let found = ask_all(&wanted, server, texts).await?;
    if !found.is_empty() {
        return Ok(found);
    }
    let parents = std::iter::successors(name.split_once('.'), |(_, parent)| parent.split_once('.'));
    for (_, zone) in parents {
        let hosts = ask_all(&Wanted { name: zone, kind: TYPE::NS }, server, name_servers).await.unwrap_or_default();
        for host in hosts.iter().take(ZONE_SERVERS_MAX) {
            let Some(ip) = lookup_host((host.as_str(), zone_port)).await.ok().and_then(|mut all| all.next()) else {
                continue;
            };
            if let Ok(found) = ask_all(&wanted, Some(ip), texts).await {
                return Ok(found);
            }
        }
        if !hosts.is_empty() {
            break;
        }
    }
    Ok(found)
}

/// A question.
#[derive(Debug, Clone, Copy)]
struct Wanted<'a> {
    name: &'a str,
    kind: TYPE,
}

/// Asks `server`, or the servers of this machine. `read` takes what is needed out of the answer.
async fn ask_all<T>(wanted: &Wanted<'_>, server: Option<SocketAddr>, read: fn(&Packet<'_>) -> T) -> Result<T, String> {
    let servers = match server {
        Some(server) => vec![server],
        None => servers(&fs::read_to_string(RESOLV_CONF).await.unwrap_or_default()),
    };
    let mut problem = String::new();
    for server in servers.iter().cycle().take(ATTEMPTS) {
        let outcome = timeout(ATTEMPT_LIMIT, ask(*server, wanted, read)).await;
        match outcome.unwrap_or_else(|_| Err(format!("no answer within {ATTEMPT_LIMIT:?}"))) {
            Ok(answer) => return Ok(answer),
            Err(error) => problem = format!("DNS server {server}: {error}"),
        }
    }
    Err(problem)
}

/// Returns the servers that a `resolv.conf` names, or the one on this machine.
fn servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let (keyword, rest) = line.trim().split_once(char::is_whitespace)?;
        let ip = rest.split_whitespace().next().filter(|_| keyword == "nameserver")?;
        Some(SocketAddr::new(ip.parse().ok()?, DNS_PORT))
    };
    let found: Vec<SocketAddr> = resolv_conf.lines().filter_map(server).take(SERVERS_MAX).collect();
    if found.is_empty() { vec![SocketAddr::from((Ipv4Addr::LOCALHOST, DNS_PORT))] } else { found }
}

async fn ask<T>(server: SocketAddr, wanted: &Wanted<'_>, read: fn(&Packet<'_>) -> T) -> Result<T, String> {
    let question = question(rand::random(), wanted).ok_or("the name is not valid")?;
    let answer = match ask_over_udp(server, &question).await.map_err(|error| error.to_string())? {
        Some(answer) => answer,
        // The answer is too long for UDP.
        None => ask_over_tcp(server, &question).await.map_err(|error| format!("over TCP: {error}"))?,
    };
    let packet = parse(&question, &answer).ok_or("the answer is not valid")??;
    Ok(read(&packet))
}

fn question(id: u16, wanted: &Wanted<'_>) -> Option<Vec<u8>> {
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(Name::new(wanted.name).ok()?, wanted.kind.into(), CLASS::IN.into(), false));
    *packet.opt_mut() = Some(OPT { opt_codes: Vec::new(), udp_packet_size: UDP_BYTES_MAX, version: 0 });
    packet.build_bytes_vec().ok()
}

/// Returns `None` if the server has cut off its answer.
async fn ask_over_udp(server: SocketAddr, question: &[u8]) -> std::io::Result<Option<Vec<u8>>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // The kernel chooses a random port.
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut bytes = vec![0; usize::from(UDP_BYTES_MAX)];
    loop {
        let length = socket.recv(&mut bytes).await?;
        let answer = bytes.get(..length).unwrap_or_default();
        // Anything else may be forged, or late.
        if let Some(is_cut) = is_answer(question, answer) {
            return Ok((!is_cut).then(|| answer.to_vec()));
        }
    }
}

async fn ask_over_tcp(server: SocketAddr, question: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).unwrap_or(u16::MAX);
    stream.write_all(&[&length.to_be_bytes(), question].concat()).await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

/// Returns whether an answer to this question is cut off, or `None` if the bytes are no answer to it.
fn is_answer(question: &[u8], bytes: &[u8]) -> Option<bool> {
    // An answer that is cut off may be no valid packet, so only its header and its question are read.
    let (header, rest) = bytes.split_at_checked(12)?;
    let is_response = header[2] & 0x80 != 0;
    let is_cut = header[2] & 0x02 != 0;
    // The question is the name with a final 0, its type and its class.
    let asked = question.get(12..question.iter().skip(12).position(|byte| *byte == 0)? + 17)?;
    let is_ours = header[..2] == question[..2] && rest.get(..asked.len())?.eq_ignore_ascii_case(asked);
    (is_response && is_ours).then_some(is_cut)
}

/// Parses an answer. Returns `None` if it is not valid, and an error if the server does not know whether there are records.
fn parse<'a>(question: &[u8], bytes: &'a [u8]) -> Option<Result<Packet<'a>, String>> {
    is_answer(question, bytes)?;
    let packet = Packet::parse(bytes).ok()?;
    Some(match packet.rcode() {
        RCODE::NoError | RCODE::NameError => Ok(packet),
        code => Err(format!("it answers {code:?}")),
    })
}

/// Returns the TXT records. The strings of a record are joined.
fn texts(packet: &Packet<'_>) -> Vec<String> {
    let text = |record: &ResourceRecord<'_>| match &record.rdata {
        RData::TXT(text) => String::try_from(text.clone()).ok(),
        _ => None,
    };
    packet.answers.iter().filter_map(text).collect()
}

/// Returns the names of a zone's servers.
fn name_servers(packet: &Packet<'_>) -> Vec<String> {
    let host = |record: &ResourceRecord<'_>| match &record.rdata {
        RData::NS(server) => Some(server.to_string()),
        _ => None,
    };
    packet.answers.iter().filter_map(host).collect()
}

fn services(packet: &Packet<'_>) -> Services {
    let ips = |host: &Name<'_>| -> Vec<IpAddr> {
        let records = packet.additional_records.iter().filter(|record| record.name == *host);
        let ip = records.filter_map(|record| match &record.rdata {
            RData::A(a) => Some(Ipv4Addr::from(a.address).into()),
            RData::AAAA(aaaa) => Some(Ipv6Addr::from(aaaa.address).into()),
            _ => None,
        });
        ip.collect()
    };
    let mut answer = Services::default();
    let mut ttl = None;
    for record in &packet.answers {
        let RData::SRV(srv) = &record.rdata else { continue };
        ttl = Some(ttl.map_or(record.ttl, |least: u32| least.min(record.ttl)));
        if srv.target.get_labels().is_empty() {
            answer.is_unavailable = true;
            continue;
        }
        answer.targets.push(Target {
            priority: srv.priority,
            weight: srv.weight,
            port: srv.port,
            host: srv.target.to_string(),
            ips: ips(&srv.target),
        });
    }
    answer.is_unavailable &= answer.targets.is_empty();
    answer.ttl = ttl.map(|seconds| Duration::from_secs(seconds.into()));
    answer
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use simple_dns::rdata::{A, NS, SRV, TXT};

    use super::*;

    const NAME: &str = "_web._tcp.x.test";
    const WANTED: Wanted<'_> = Wanted { name: NAME, kind: TYPE::SRV };

    fn read(id: u16, wanted: &Wanted<'_>, bytes: &[u8]) -> Option<Result<Services, String>> {
        parse(&question(id, wanted).unwrap(), bytes).map(|packet| packet.map(|packet| services(&packet)))
    }

    fn reply() -> Packet<'static> {
        let mut packet = Packet::new_reply(7);
        packet.questions = vec![Question::new(Name::new(NAME).unwrap(), TYPE::SRV.into(), CLASS::IN.into(), false)];
        packet
    }

    #[test]
    fn servers_come_from_resolv_conf() {
        let found = servers("# x\nsearch a\nnameserver 10.0.0.1\n nameserver fd00::1 # y\nnameserver x\n");
        assert_eq!(found, ["10.0.0.1:53".parse().unwrap(), "[fd00::1]:53".parse().unwrap()]);
        assert_eq!(servers(""), ["127.0.0.1:53".parse().unwrap()]);
    }

    #[test]
    fn only_the_answer_to_the_question_counts() {
        let bytes = reply().build_bytes_vec().unwrap();
        assert_eq!(read(7, &WANTED, &bytes), Some(Ok(Services::default())));
        assert_eq!(read(8, &WANTED, &bytes), None);
        assert_eq!(read(7, &Wanted { name: "_other._tcp.x.test", ..WANTED }, &bytes), None);
        assert_eq!(read(7, &Wanted { kind: TYPE::TXT, ..WANTED }, &bytes), None);
        assert_eq!(read(7, &WANTED, &question(7, &WANTED).unwrap()), None);
        let mut refusal = reply();
        *refusal.rcode_mut() = RCODE::Refused;
        assert!(read(7, &WANTED, &refusal.build_bytes_vec().unwrap()).unwrap().is_err());
    }

    /// Starts a DNS server that has these records and no others. It runs until the test ends.
    async fn server(records: &[(&'static str, RData<'static>)]) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (address, records) = (socket.local_addr().unwrap(), records.to_vec());
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            loop {
                let (length, client) = socket.recv_from(&mut bytes).await.unwrap();
                let mut packet = Packet::parse(&bytes[..length]).unwrap().into_reply();
                let question = packet.questions[0].clone();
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

    proptest! {
        #[test]
        fn no_bytes_cause_a_panic(at in 0_usize..200, bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let mut packet = reply();
            let host = || Name::new("b1.x.test").unwrap();
            let srv = SRV { priority: 1, weight: 2, port: 80, target: host() };
            packet.answers.push(ResourceRecord::new(Name::new(NAME).unwrap(), CLASS::IN, 9, RData::SRV(srv)));
            packet.additional_records.push(ResourceRecord::new(host(), CLASS::IN, 9, RData::A(A { address: 0x0a00_0001 })));
            let mut answer = packet.build_bytes_vec_compressed().unwrap();
            let target = &read(7, &WANTED, &answer).unwrap().unwrap().targets[0];
            prop_assert_eq!((target.port, &*target.ips), (80, &[IpAddr::from([10, 0, 0, 1])][..]));
            let at = at.min(answer.len());
            let end = (at + bytes.len()).min(answer.len());
            drop(answer.splice(at..end, bytes));
            let _ = read(7, &WANTED, &answer);
        }
    }
}
