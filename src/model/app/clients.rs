//! The setting `clients`: the IP allowlist of an application.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

/// Maximum number of entries in one application's list.
const ENTRIES_MAX: usize = 256;

/// The private networks of RFC 1918 and RFC 4193, and the loopback networks.
pub const PRIVATE_NETWORKS: [IpNet; 6] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::LOCALHOST), 128),
];

/// One entry of [`Clients`]. Gossip and JSON carry it as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum ClientRange {
    /// `any`: all addresses.
    Any,
    /// `none`: no address.
    None,
    /// `private`: the [`PRIVATE_NETWORKS`].
    Private,
    /// `members`: the one address that each member of the cluster advertises.
    Members,
    /// A network, or a single address.
    Network(IpNet),
}

impl FromStr for ClientRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const EXPECTED: &str =
            "an address, a network like \"10.0.0.0/8\", \"private\", \"members\", \"any\" or \"none\"";

        match text {
            "any" => Ok(Self::Any),
            "none" => Ok(Self::None),
            "private" => Ok(Self::Private),
            "members" => Ok(Self::Members),
            _ => match text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse::<IpNet>()) {
                Ok(network) => Ok(Self::Network(canonical(network.trunc()))),
                Err(_) => Err(format!("expected {EXPECTED}, found {:?}", &text[..text.floor_char_boundary(80)])),
            },
        }
    }
}

/// Returns the IPv4 network for a network of IPv4-mapped addresses, such as `::ffff:10.0.0.0/104`.
fn canonical(network: IpNet) -> IpNet {
    match (network, network.addr().to_canonical()) {
        (IpNet::V6(v6), IpAddr::V4(ip)) => {
            Ipv4Net::new(ip, v6.prefix_len().saturating_sub(96)).map_or(network, IpNet::V4)
        }
        _ => network,
    }
}

impl fmt::Display for ClientRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::None => f.write_str("none"),
            Self::Private => f.write_str("private"),
            Self::Members => f.write_str("members"),
            Self::Network(network) => network.fmt(f),
        }
    }
}

string_conversions!(ClientRange);

/// The clients that may use an application: sorted entries, at least one. `any` and `none` cannot be combined with
/// other entries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<ClientRange>")]
pub struct Clients(Vec<ClientRange>);

impl TryFrom<Vec<ClientRange>> for Clients {
    type Error = String;

    fn try_from(mut ranges: Vec<ClientRange>) -> Result<Self, String> {
        ranges.sort_unstable();
        ranges.dedup();
        match ranges.as_slice() {
            [] => Err("the list is empty: write \"none\" to refuse all clients, or \"any\" to serve all".to_owned()),
            [word @ (ClientRange::Any | ClientRange::None), _, ..] => {
                Err(format!("\"{word}\" cannot be combined with other entries: remove it, or the others"))
            }
            entries if entries.len() > ENTRIES_MAX => {
                Err(format!("the list has {} entries, more than {ENTRIES_MAX}: use larger networks", entries.len()))
            }
            _ => Ok(Self(ranges)),
        }
    }
}

/// How much of the internet a client allowlist admits.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Width {
    /// The allowlist admits at most as many public addresses as a /8 of IPv4 or a /16 of IPv6.
    Narrow,
    /// More public addresses than a /8 of IPv4 or a /16 of IPv6.
    Wide,
    /// The allowlist is `any`, which admits all clients.
    Any,
}

impl Clients {
    /// Returns the allowlist `any`, which admits all clients.
    #[must_use]
    pub fn any() -> Self {
        Self(vec![ClientRange::Any])
    }

    /// Returns the allowlist `none`, which admits no client.
    #[must_use]
    pub fn none() -> Self {
        Self(vec![ClientRange::None])
    }

    /// Returns the allowlist that admits only private networks and the members of the cluster.
    #[must_use]
    pub fn internal() -> Self {
        Self(vec![ClientRange::Private, ClientRange::Members])
    }

    /// Returns the address ranges of this allowlist, sorted.
    #[must_use]
    pub fn ranges(&self) -> &[ClientRange] {
        &self.0
    }

    /// Whether this is the allowlist `any`, which admits all clients.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.0 == [ClientRange::Any]
    }

    /// Whether the list admits a client. `members` are the canonical addresses of the cluster's members.
    #[must_use]
    pub fn admits(&self, client: IpAddr, members: &BTreeSet<IpAddr>) -> bool {
        let client = client.to_canonical();
        self.0.iter().any(|range| match range {
            ClientRange::Any => true,
            ClientRange::None => false,
            ClientRange::Private => PRIVATE_NETWORKS.iter().any(|network| network.contains(&client)),
            ClientRange::Members => members.contains(&client),
            ClientRange::Network(network) => network.contains(&client),
        })
    }

    /// Returns the addresses that [`Clients::admits`] accepts, as the fewest networks, sorted.
    #[must_use]
    pub fn networks(&self, members: &BTreeSet<IpAddr>) -> Vec<IpNet> {
        let networks = |range: &ClientRange| match range {
            ClientRange::Any => vec![IpNet::V4(Ipv4Net::default()), IpNet::V6(ipnet::Ipv6Net::default())],
            ClientRange::None => Vec::new(),
            ClientRange::Private => PRIVATE_NETWORKS.to_vec(),
            ClientRange::Members => members.iter().copied().map(IpNet::from).collect(),
            ClientRange::Network(network) => vec![*network],
        };
        IpNet::aggregate(&self.0.iter().flat_map(networks).collect())
    }

    /// Merges the client allowlists of the backends of one route. Returns `None` if the route is open to all clients.
    ///
    /// If one backend has an allowlist, it applies to the whole route. If several have one, a client needs to be in
    /// only one of them, so that old and new clients work during a change. But a wide list, such as `0.0.0.0/0`, never
    /// extends a narrow one: a single backend cannot open what the others protect. The union is truncated to 256
    /// entries.
    pub fn merge<'a>(lists: impl Iterator<Item = &'a Self>) -> Option<Self> {
        let lists: BTreeSet<&Self> = lists.collect();
        let narrowest = lists.iter().map(|list| list.width()).min().filter(|width| *width != Width::Any)?;
        let ranges = lists.iter().filter(|list| list.width() == narrowest).flat_map(|list| &list.0);
        let mut ranges: BTreeSet<ClientRange> = ranges.copied().collect();

        if ranges.len() > 1 {
            ranges.remove(&ClientRange::None);
        }
        Some(Self(ranges.into_iter().take(ENTRIES_MAX).collect()))
    }

    fn width(&self) -> Width {
        // Measure each public network in units of an IPv4 /8 or an IPv6 /16, and add up both families. A list is narrow
        // up to a total of 1.
        let size = |range: &ClientRange| match range {
            ClientRange::Network(network) if !PRIVATE_NETWORKS.iter().any(|private| private.contains(network)) => {
                let widest = if network.addr().is_ipv4() { 8 } else { 16 };
                2_f64.powi(widest - i32::from(network.prefix_len()))
            }
            _ => 0.0,
        };

        match self.0.iter().map(size).sum::<f64>() {
            _ if self.is_any() => Width::Any,
            ..=1.0 => Width::Narrow,
            _ => Width::Wide,
        }
    }
}

/// Lists the entries with commas: `private, members`.
impl fmt::Display for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Result<Clients, String> {
        text.split_whitespace().map(str::parse).collect::<Result<Vec<ClientRange>, _>>()?.try_into()
    }

    #[test]
    fn list_admits_exactly_its_addresses() {
        let members = BTreeSet::from(["203.0.113.7", "2001:db8::7"].map(|ip| ip.parse().unwrap()));
        for (text, admitted, refused) in [
            ("private", "10.1.2.3 172.31.0.1 192.168.0.1 127.0.0.2 ::1 fd00::1 ::ffff:10.0.0.1", "203.0.113.7"),
            ("private", "", "172.32.0.1 100.64.0.1 fe80::1 ::10.0.0.1 64:ff9b::10.0.0.1 2002:a00:1:: ::ffff:8.8.8.8"),
            ("members", "203.0.113.7 ::ffff:203.0.113.7 2001:db8::7", "203.0.113.8 2001:db8::8 10.0.0.1"),
            ("198.51.100.9/24 2001:db8::1", "198.51.100.1 2001:db8::1", "198.51.101.1 2001:db8::2 127.0.0.1"),
            ("::ffff:198.51.100.0/120", "198.51.100.1 ::ffff:198.51.100.1", "198.51.101.1"),
            ("::/0", "2001:db8::1", "8.8.8.8 ::ffff:8.8.8.8"),
            ("255.255.255.255 ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "", "8.8.8.8 ::1"),
            ("any", "8.8.8.8 2001:db8::1", ""),
            ("none", "", "127.0.0.1 203.0.113.7"),
        ] {
            let clients = list(text).unwrap();
            for (addresses, expected) in [(admitted, true), (refused, false)] {
                for ip in addresses.split_whitespace().map(|ip| ip.parse::<IpAddr>().unwrap()) {
                    let is_listed = clients.networks(&members).iter().any(|net| net.contains(&ip.to_canonical()));
                    assert_eq!((clients.admits(ip, &members), is_listed), (expected, expected), "{text}: {ip}");
                }
            }
        }
    }

    #[test]
    fn unclear_lists_are_refused() {
        let long: Vec<String> = (0..=ENTRIES_MAX).map(|n| format!("2001:db8::{n:x}")).collect();
        for text in ["", "all", "10.0.0.0/33", "example.com", "10.0.0.1:80", "any private", "::1 none", &long.join(" ")]
        {
            assert!(list(text).is_err(), "{text}");
        }
    }

    #[test]
    fn one_backend_cannot_open_a_protected_route() {
        for (lists, expected) in [
            (&[][..], ""),
            (&["any"], ""),
            (&["any", "private members"], "private, members"),
            (&["192.0.2.1", "private", "any"], "private, 192.0.2.1/32"),
            (&["none", "any"], "none"),
            (&["none", "private"], "private"),
            (&["0.0.0.0/0", "private"], "private"),
            (&["0.0.0.0/1 128.0.0.0/1", "private"], "private"),
            (&["1.0.0.0/8 2.0.0.0/8", "2000::/3", "fc00::/7"], "fc00::/7"),
            (&["0.0.0.0/0", "any"], "0.0.0.0/0"),
        ] {
            let lists: Vec<Clients> = lists.iter().map(|text| list(text).unwrap()).collect();
            let merged = Clients::merge(lists.iter());
            assert_eq!(merged, Clients::merge(lists.iter().rev()));
            assert_eq!(merged.map_or_default(|list| list.to_string()), expected);
        }
    }
}
