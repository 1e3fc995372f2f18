//! Finds this machine's addresses, and chooses the one that a node advertises to others.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use aws_config::imds;
use aws_config::provider_config::ProviderConfig;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{Provider, TlsContext, TrustStore};

use crate::http_client;
use crate::local_address::{DISCARD_PORT, source_for};

/// How a node chooses the address at which others reach it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Advertise {
    /// Chooses automatically: the address from which this machine reaches the other members.
    #[default]
    Auto,
    /// This address, with the port that the gossip is bound to.
    Ip(IpAddr),
    /// This address and port, for a port that a router forwards (NAT).
    Addr(SocketAddr),
    /// The address of a network interface.
    Interface(String),
    /// The machine's public IPv6 address.
    Ipv6,
    /// The address from the EC2 instance metadata service (IMDS).
    Ec2,
}

/// One address of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalAddress {
    /// The network interface that has this address.
    pub interface: String,
    /// The IP address, without a prefix length.
    pub ip: IpAddr,
}

/// How to reach the EC2 instance metadata service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ec2Metadata {
    /// The value of `AWS_EC2_METADATA_SERVICE_ENDPOINT`, which replaces Amazon's address.
    pub endpoint: Option<String>,
    /// Whether `AWS_EC2_METADATA_DISABLED=true` disables the service.
    pub is_disabled: bool,
}

impl Ec2Metadata {
    /// Reads both settings from the environment.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "Amazon's own tools read these variables too")]
    pub fn from_env() -> Self {
        let disabled = std::env::var("AWS_EC2_METADATA_DISABLED").unwrap_or_default();
        let endpoint = std::env::var("AWS_EC2_METADATA_SERVICE_ENDPOINT").ok().filter(|endpoint| !endpoint.is_empty());
        Self { endpoint, is_disabled: disabled.eq_ignore_ascii_case("true") }
    }

    /// Returns the id of this instance, such as `i-0abc`. Returns `None` if the metadata service is disabled, or
    /// returns no valid id within 4 s.
    pub async fn instance_id(&self) -> Option<String> {
        if self.is_disabled {
            return None;
        }

        let response = metadata_client(self).ok()?.get("/latest/meta-data/instance-id").await.ok()?;
        let id = response.as_ref().trim();

        let is_id =
            |rest: &str| (1..=32).contains(&rest.len()) && rest.bytes().all(|byte| byte.is_ascii_alphanumeric());
        id.strip_prefix("i-").is_some_and(is_id).then(|| id.to_owned())
    }
}

/// No address can be advertised. The message says why, and what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AddressError(String);

/// Returns the address to advertise, and a phrase that explains the choice. `bind` is the address that the gossip is
/// bound to. A `floating` address is never chosen from an interface, because it can move to another machine.
///
/// # Errors
/// If no address is found, or if other nodes could not use the configured one.
pub async fn resolve(
    advertise: &Advertise,
    bind: SocketAddr,
    floating: &[IpAddr],
) -> Result<(SocketAddr, String), AddressError> {
    resolve_with(advertise, bind, floating, &Ec2Metadata::from_env()).await
}

/// Like [`resolve`], but with explicit settings for the EC2 instance metadata service.
///
/// # Errors
/// Like [`resolve`].
pub async fn resolve_with(
    advertise: &Advertise,
    bind: SocketAddr,
    floating: &[IpAddr],
    metadata: &Ec2Metadata,
) -> Result<(SocketAddr, String), AddressError> {
    let own = || {
        let mut addresses = local_addresses()?;
        addresses.retain(|local| !floating.contains(&local.ip));
        Ok::<_, AddressError>(addresses)
    };

    let (ip, why) = match advertise {
        Advertise::Auto => automatic(bind, floating)?,
        Advertise::Ip(ip) => (*ip, "it is configured".to_owned()),
        Advertise::Addr(address) => (address.ip(), "it is configured".to_owned()),
        Advertise::Interface(name) => of_interface(name, bind, &own()?)?,
        Advertise::Ipv6 => public_ipv6(bind, &own()?)?,
        Advertise::Ec2 => from_metadata(bind, metadata).await?,
    };

    let port = if let Advertise::Addr(address) = advertise { address.port() } else { bind.port() };
    check(ip).map_err(AddressError)?;
    Ok((SocketAddr::new(ip, port), why))
}

/// Returns the addresses of this machine's network interfaces, sorted by interface.
///
/// # Errors
/// If the kernel reports an error.
pub fn local_addresses() -> Result<Vec<LocalAddress>, AddressError> {
    let interfaces = if_addrs::get_if_addrs()
        .map_err(|error| AddressError(format!("this machine's addresses cannot be read: {error}")))?;

    let mut addresses: Vec<LocalAddress> = interfaces
        .into_iter()
        .map(|interface| LocalAddress { ip: interface.ip(), interface: interface.name })
        .collect();
    addresses.sort_by(|one, other| (&one.interface, one.ip).cmp(&(&other.interface, other.ip)));
    Ok(addresses)
}

impl FromStr for Advertise {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let refuse = |problem: String| Err(AddressError(format!("advertise {:?}: {problem}", shortened(text))));

        match text {
            "auto" => return Ok(Self::Auto),
            "ipv6" => return Ok(Self::Ipv6),
            "ec2" => return Ok(Self::Ec2),
            _ => {}
        }

        if let Some(name) = text.strip_prefix("interface:") {
            // Linux allows interface names of at most 15 bytes, without slashes or white space.
            let is_name = (1..=15).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_graphic() && b != b'/');
            let fix = "write interface:NAME with a name that `ip link` shows, like interface:eth0";
            return if is_name { Ok(Self::Interface(name.to_owned())) } else { refuse(fix.to_owned()) };
        }

        let (ip, advertise) = if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
            (ip, Self::Ip(ip))
        } else if let Ok(address) = text.parse::<SocketAddr>() {
            (address.ip(), Self::Addr(address))
        } else {
            return refuse("write auto, an IP address, IP:PORT, interface:NAME, ipv6 or ec2".to_owned());
        };

        match check(ip) {
            Err(problem) => refuse(problem),
            Ok(()) if matches!(advertise, Self::Addr(address) if address.port() == 0) => {
                refuse("port 0 cannot be reached; write the port, or the IP address alone".to_owned())
            }
            Ok(()) => Ok(advertise),
        }
    }
}

impl fmt::Display for Advertise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Ip(ip) => ip.fmt(f),
            Self::Addr(address) => address.fmt(f),
            Self::Interface(name) => write!(f, "interface:{name}"),
            Self::Ipv6 => f.write_str("ipv6"),
            Self::Ec2 => f.write_str("ec2"),
        }
    }
}

/// Prepares a value for an error message: removes credentials, and keeps at most 80 characters.
fn shortened(text: &str) -> String {
    scrimp_model::redact::url(text).chars().take(80).collect()
}

/// Returns an error if the address cannot belong to a single machine.
fn check(ip: IpAddr) -> Result<(), String> {
    let kind = match ip {
        ip if ip.is_unspecified() => "stands for every address of a machine",
        ip if ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST) => "is an address of many machines",
        _ => return Ok(()),
    };
    Err(format!("{ip} {kind} and cannot be advertised; write one address of this machine, or auto"))
}

/// Returns whether a socket that is bound to `bind` receives packets for `ip`. `[::]` receives IPv4 and IPv6.
fn receives(bind: SocketAddr, ip: IpAddr) -> bool {
    let has_family = if bind.is_ipv4() { ip.is_ipv4() } else { bind.ip().is_unspecified() || ip.is_ipv6() };
    has_family && (bind.ip().is_unspecified() || bind.ip() == ip)
}

/// An IPv4 and an IPv6 address that are reserved for documentation. No real network has them, so a route lookup for
/// them finds the default routes.
const UNUSED_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// Returns the initial address for `advertise = "auto"`, and why it was chosen. The gossip may replace it later, if
/// other members see this node at a different address.
fn automatic(bind: SocketAddr, floating: &[IpAddr]) -> Result<(IpAddr, String), AddressError> {
    if !bind.ip().is_unspecified() {
        return Ok((bind.ip(), "the gossip is bound to it".to_owned()));
    }

    if let Some(ip) = reachable_addresses(bind, floating)?.first() {
        return Ok((*ip, "this machine uses it to reach others".to_owned()));
    }

    let loopback = if bind.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    Ok((loopback, "this machine has no other address yet".to_owned()))
}

/// Returns this machine's addresses at which other machines may reach a socket that is bound to `bind`. The source
/// addresses of the default routes come first.
///
/// Omits `floating` addresses, and the addresses of bridges to this machine's containers: many machines have the same
/// bridge addresses, and other machines cannot reach them.
///
/// # Errors
/// If the kernel reports an error.
pub fn reachable_addresses(bind: SocketAddr, floating: &[IpAddr]) -> Result<Vec<IpAddr>, AddressError> {
    let local = local_addresses()?;

    // The route lookup needs a port, but sends nothing. Use that of the discard service to be safe.
    let default_sources =
        UNUSED_ADDRESSES.into_iter().filter_map(|ip| source_for(SocketAddr::new(ip, DISCARD_PORT)).ok());
    let others = local.iter().filter(|address| !is_bridge(&address.interface)).map(|address| address.ip);

    let mut found: Vec<IpAddr> = Vec::new();
    for ip in default_sources.chain(others) {
        let is_reachable = receives(bind, ip) && check(ip).is_ok() && !ip.is_loopback() && !is_link_local(ip);
        if is_reachable && !floating.contains(&ip) && !found.contains(&ip) {
            found.push(ip);
        }
    }
    Ok(found)
}

/// Returns the addresses of this machine's interfaces that are neither private, temporary nor `floating`, in the order
/// of [`reachable_addresses`].
///
/// # Errors
/// If the kernel reports an error.
pub fn public_addresses(floating: &[IpAddr]) -> Result<Vec<IpAddr>, AddressError> {
    let unstable = crate::procfs::unstable_ipv6_addresses();
    let mut addresses = reachable_addresses((Ipv6Addr::UNSPECIFIED, 0).into(), floating)?;
    addresses.retain(|ip| !is_private(*ip) && !unstable.iter().any(|unstable| ip == unstable));
    Ok(addresses)
}

fn is_bridge(interface: &str) -> bool {
    Path::new("/sys/class/net").join(interface).join("bridge").exists()
}

/// Returns the address for `advertise = "interface:NAME"`, and why it was chosen. Prefers IPv4.
fn of_interface(name: &str, bind: SocketAddr, local: &[LocalAddress]) -> Result<(IpAddr, String), AddressError> {
    let own: Vec<IpAddr> = local.iter().filter(|address| address.interface == name).map(|address| address.ip).collect();

    if own.is_empty() {
        let mut names: Vec<&str> = local.iter().map(|address| address.interface.as_str()).collect();
        names.dedup();
        return Err(AddressError(format!(
            "advertise: this machine has no interface {name:?} with an address; it has {}",
            names.join(", ")
        )));
    }

    let best = own.iter().copied().filter(|ip| receives(bind, *ip) && !is_link_local(*ip)).min();
    best.map(|ip| (ip, format!("interface {name} has it"))).ok_or_else(|| {
        let all: Vec<String> = own.iter().map(ToString::to_string).collect();
        AddressError(format!(
            "advertise: interface {name:?} has {}, but the gossip is bound to {bind} and receives none of them; \
             bind to \"[::]:{}\" to receive IPv4 and IPv6",
            all.join(", "),
            bind.port()
        ))
    })
}

/// Returns the address for `advertise = "ipv6"`, and why it was chosen. Falls back to a private address.
fn public_ipv6(bind: SocketAddr, local: &[LocalAddress]) -> Result<(IpAddr, String), AddressError> {
    let reachable = local.iter().filter(|address| {
        matches!(address.ip, IpAddr::V6(ip) if !ip.is_loopback() && !ip.is_multicast()) && !is_link_local(address.ip)
    });
    let is_private = |address: &LocalAddress| matches!(address.ip, IpAddr::V6(ip) if ip.is_unique_local());

    let Some(best) = reachable.min_by_key(|address| (is_private(address), address.ip)) else {
        return Err(AddressError(
            "advertise \"ipv6\": this machine has no IPv6 address that others could reach; give it one, or write auto"
                .to_owned(),
        ));
    };

    if !receives(bind, best.ip) {
        return Err(AddressError(format!(
            "advertise \"ipv6\": the gossip is bound to {bind} and cannot be reached at {}; bind to \"[::]:{}\"",
            best.ip,
            bind.port()
        )));
    }
    Ok((best.ip, format!("interface {} has it", best.interface)))
}

/// Returns whether the address is link-local: only machines on the same link can reach it.
#[must_use]
pub fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Returns whether the address belongs to a private network (RFC 1918, RFC 4193), or to the range for carrier-grade
/// NAT, which overlay networks use too (RFC 6598).
#[must_use]
pub fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private() || (ip.octets()[0] == 100 && ip.octets()[1] & 0xc0 == 64),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

/// Requests the instance's private IPv4 address from the EC2 metadata service. Falls back to its IPv6 address if it has
/// no IPv4 address that `bind` receives. Uses IMDSv2, which requires a token.
async fn from_metadata(bind: SocketAddr, metadata: &Ec2Metadata) -> Result<(IpAddr, String), AddressError> {
    let refuse = |problem: String| AddressError(format!("advertise \"ec2\": {problem}; or write auto"));
    if metadata.is_disabled {
        return Err(refuse(
            "AWS_EC2_METADATA_DISABLED=true turns the instance metadata service off; unset it".to_owned(),
        ));
    }
    let client = metadata_client(metadata).map_err(refuse)?;

    let mut known = Vec::new();
    for path in ["/latest/meta-data/local-ipv4", "/latest/meta-data/ipv6"] {
        let response = match client.get(path).await {
            Ok(response) => response,
            // Status 404 means that the instance has no address of this family, so try the next family.
            Err(imds::client::error::ImdsError::ErrorResponse(error)) if error.response().status().as_u16() == 404 => {
                continue;
            }
            Err(error) => return Err(refuse(no_metadata(&error))),
        };

        let text = response.as_ref().trim();
        let ip: IpAddr = text.parse().map_err(|_| {
            refuse(format!(
                "the instance metadata service returned {:?} for {path}, which is not an address",
                shortened(text)
            ))
        })?;

        if receives(bind, ip) {
            return Ok((ip, "the instance metadata service returned it".to_owned()));
        }
        known.push(ip.to_string());
    }

    let known = if known.is_empty() { "no address".to_owned() } else { known.join(", ") };
    Err(refuse(format!(
        "the instance has {known}, and the gossip is bound to {bind}; bind to \"[::]:{}\"",
        bind.port()
    )))
}

fn no_metadata(error: &imds::client::error::ImdsError) -> String {
    let cause = http_client::root_cause(error);
    format!(
        "the instance metadata service did not respond ({cause}); is this an EC2 instance, and is the service on (for \
         containers with a hop limit of 2)?"
    )
}

fn metadata_client(metadata: &Ec2Metadata) -> Result<imds::Client, String> {
    // Use an empty trust store instead of loading the system's certificates: the metadata service does not use TLS.
    let trust =
        TlsContext::builder().with_trust_store(TrustStore::empty()).build().map_err(|error| error.to_string())?;
    let http = aws_smithy_http_client::Builder::new()
        .tls_provider(Provider::Rustls(CryptoMode::AwsLc))
        .tls_context(trust)
        .build_https();

    let builder = imds::Client::builder()
        .configure(&ProviderConfig::without_region().with_http_client(http))
        .max_attempts(2)
        .connect_timeout(Duration::from_secs(1))
        .read_timeout(Duration::from_secs(1))
        .operation_timeout(Duration::from_secs(4));

    let Some(endpoint) = &metadata.endpoint else {
        return Ok(builder.build());
    };
    match builder.endpoint(endpoint) {
        Ok(builder) if endpoint.starts_with("http://") => Ok(builder.build()),
        _ => Err(format!(
            "AWS_EC2_METADATA_SERVICE_ENDPOINT={:?} is not an address like http://HOST:PORT",
            shortened(endpoint)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY_V4: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 7377);
    const ANY_V6: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 7377);

    fn local(all: &[(&str, &str)]) -> Vec<LocalAddress> {
        all.iter().map(|(name, ip)| LocalAddress { interface: (*name).to_owned(), ip: ip.parse().unwrap() }).collect()
    }

    #[test]
    fn settings_are_printed_as_written() {
        for text in
            ["auto", "ipv6", "ec2", "interface:eth0", "10.0.0.1", "10.0.0.1:7377", "2001:db8::1", "[2001:db8::1]:1"]
        {
            assert_eq!(text.parse::<Advertise>().unwrap().to_string(), text);
        }
        assert_eq!("[2001:db8::1]".parse::<Advertise>().unwrap().to_string(), "2001:db8::1");
        assert_eq!(Advertise::default(), Advertise::Auto);
    }

    #[test]
    fn unreachable_addresses_are_refused_with_a_fix() {
        for (text, word) in [
            ("", "auto"),
            ("eth0", "interface:NAME"),
            ("interface:", "ip link"),
            ("interface:a b", "ip link"),
            ("interface:much-too-long-for-linux", "ip link"),
            ("0.0.0.0", "every address"),
            ("[::]:7377", "every address"),
            ("224.0.0.1", "many machines"),
            ("255.255.255.255:1", "many machines"),
            ("ff02::1", "many machines"),
            ("10.0.0.1:0", "port 0"),
            ("example.com", "IP address"),
        ] {
            let error = text.parse::<Advertise>().unwrap_err().to_string();
            assert!(error.contains(word), "{text:?}: {word} is not in: {error}");
        }
    }

    #[tokio::test]
    async fn auto_chooses_the_bound_address() {
        let auto = async |bind: &str| resolve(&Advertise::Auto, bind.parse().unwrap(), &[]).await.unwrap();
        let (address, why) = auto("127.0.0.9:5").await;
        assert_eq!((address.to_string().as_str(), why.as_str()), ("127.0.0.9:5", "the gossip is bound to it"));

        let (address, why) = auto("0.0.0.0:5").await;
        assert!(address.is_ipv4() && !address.ip().is_unspecified() && address.port() == 5, "{address} {why}");
    }

    #[test]
    fn reachable_addresses_exclude_loopback() {
        for bind in [ANY_V4, ANY_V6] {
            let all = reachable_addresses(bind, &[]).unwrap();
            assert!(all.iter().all(|ip| !ip.is_loopback() && !is_link_local(*ip) && receives(bind, *ip)), "{all:?}");
        }
    }

    #[test]
    fn private_networks_are_recognized() {
        for (ip, expected) in [
            ("10.0.0.1", true),
            ("172.17.0.2", true),
            ("100.64.0.1", true),
            ("fd00::1", true),
            ("100.128.0.1", false),
            ("203.0.113.1", false),
            ("2a01::1", false),
        ] {
            assert_eq!(is_private(ip.parse().unwrap()), expected, "{ip}");
        }
    }

    #[tokio::test]
    async fn configured_address_gets_the_bound_port() {
        for (text, expected) in [("10.0.0.1", "10.0.0.1:7377"), ("10.0.0.1:99", "10.0.0.1:99")] {
            let (address, _) = resolve(&text.parse().unwrap(), ANY_V4, &[]).await.unwrap();
            assert_eq!(address.to_string(), expected);
        }

        let everywhere = Advertise::Ip(Ipv4Addr::UNSPECIFIED.into());
        assert!(resolve(&everywhere, ANY_V4, &[]).await.is_err());
    }

    #[test]
    fn an_interface_gives_an_address_that_the_socket_receives() {
        let local = local(&[("eth0", "fe80::1"), ("eth0", "2001:db8::2"), ("eth0", "10.0.0.2"), ("wg0", "fd00::3")]);
        let pick = |name: &str, bind| of_interface(name, bind, &local).map(|(ip, _)| ip.to_string());

        assert_eq!(pick("eth0", ANY_V4).unwrap(), "10.0.0.2");
        assert_eq!(pick("eth0", ANY_V6).unwrap(), "10.0.0.2");
        assert_eq!(pick("eth0", "[2001:db8::2]:1".parse().unwrap()).unwrap(), "2001:db8::2");
        assert_eq!(pick("wg0", ANY_V6).unwrap(), "fd00::3");
        assert!(pick("wg0", ANY_V4).unwrap_err().to_string().contains("[::]:7377"));
        assert!(pick("eth1", ANY_V4).unwrap_err().to_string().contains("it has eth0, wg0"));
    }

    #[test]
    fn ipv6_prefers_a_public_address() {
        let pick = |all: &[(&str, &str)], bind| public_ipv6(bind, &local(all)).map(|(ip, _)| ip.to_string());
        let many = [("lo", "::1"), ("eth0", "10.0.0.2"), ("eth0", "fe80::1"), ("eth0", "fd00::3"), ("eth0", "2a01::4")];

        assert_eq!(pick(&many, ANY_V6).unwrap(), "2a01::4");
        assert_eq!(pick(&many[..4], ANY_V6).unwrap(), "fd00::3");
        assert!(pick(&many[..3], ANY_V6).unwrap_err().to_string().contains("no IPv6 address"));
        assert!(pick(&many, ANY_V4).unwrap_err().to_string().contains("[::]:7377"));
    }

    #[test]
    fn loopback_address_is_listed() {
        let all = local_addresses().unwrap();
        assert!(all.iter().any(|address| address.ip == IpAddr::V4(Ipv4Addr::LOCALHOST)), "{all:?}");
    }
}
