//! Reads `[node]`: the name and the gossip addresses of the node, and the source of termination notices.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use scrimp_model::name::NodeName;
use scrimp_spot::{Cloud, Endpoint, Setting, Source};
use scrimp_sys::address::{AddressError, Advertise};

use super::section::Section;
use super::source::{Environment, from_flag_or_env};
use super::tree::{Node, quote};
use super::{Sources, value};

/// The default port of the gossip.
pub const GOSSIP_PORT: u16 = 7377;

/// Maximum length of a node's name.
const NAME_CHARS_MAX: usize = 64;

/// The settings of `[node]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The node's name. The default is the host name. A backend that joined by invitation takes the name from its
    /// credential.
    pub name: NodeName,
    /// The configured name, if it is ignored because this backend joined by invitation and its credential has another
    /// name.
    pub ignored_name: Option<NodeName>,
    /// The address to bind for the gossip, for both UDP and TCP. With port 0 the system chooses a port.
    pub bind: SocketAddr,
    /// Whether `bind` is the default.
    pub is_default_bind: bool,
    /// How the node finds the address at which others reach it.
    pub advertise: Advertise,
    /// The source of termination notices, which announce that this machine stops.
    pub notices: Setting,
}

impl NodeConfig {
    /// Replaces the name with the one that was `issued` in the node's credential. Remembers a configured name that
    /// differs.
    pub(super) fn take_name(&mut self, issued: &NodeName) {
        let configured = std::mem::replace(&mut self.name, issued.clone());
        let is_ignored = configured != *issued && configured != host_name();
        self.ignored_name = is_ignored.then_some(configured);
    }

    /// Returns whether the node finds its address by itself and may change it while it runs.
    #[must_use]
    pub fn finds_address(&self) -> bool {
        self.advertise == Advertise::Auto && self.bind.ip().is_unspecified()
    }

    /// Returns the address that the node advertises, or `None` if it is only known at run time.
    pub(super) fn fixed_address(&self) -> Option<IpAddr> {
        let address = match &self.advertise {
            Advertise::Ip(ip) => *ip,
            Advertise::Addr(address) => address.ip(),
            Advertise::Auto if !self.finds_address() => self.bind.ip(),
            _ => return None,
        };
        Some(address.to_canonical())
    }
}

/// Reads `[node]`. Also returns whether `bind` and `advertise` are valid. If not, the result has their defaults.
pub(super) fn read(mut section: Section<'_>, sources: &Sources<'_>) -> (NodeConfig, bool) {
    let flags = sources.flags;
    let env = sources.env;

    let name = from_flag_or_env(flags.name.as_deref(), "--name", "SCRIMP_NAME", env);
    let bind = from_flag_or_env(flags.bind.as_deref(), "--bind", "SCRIMP_BIND", env);
    let advertise = from_flag_or_env(flags.advertise.as_deref(), "--advertise", "SCRIMP_ADVERTISE", env);
    let bind = section.take_or_override("bind", bind.as_ref(), bind_address);
    let advertise = section.take_or_override("advertise", advertise.as_ref(), parse_advertise);
    let has_valid_addresses = !section.is_invalid("bind") && !section.is_invalid("advertise");

    let config = NodeConfig {
        name: section.take_or_override("name", name.as_ref(), value::parse).unwrap_or_else(host_name),
        ignored_name: None,
        is_default_bind: !section.was_given("bind"),
        bind: bind.unwrap_or_else(|| SocketAddr::from((Ipv6Addr::UNSPECIFIED, GOSSIP_PORT))),
        advertise: advertise.unwrap_or(Advertise::Auto),
        notices: read_notices(&mut section, env),
    };
    section.finish();
    (config, has_valid_addresses)
}

/// The value of `node.notices`: where to look for termination notices, which warn that this machine will stop soon.
enum Notices {
    Off,
    Auto,
    Cloud(Cloud),
    File(PathBuf),
}

/// Reads `node.notices` and `node.notices-endpoint`. Also honours the environment variables with which other programs
/// find the metadata services of AWS and Google.
fn read_notices(section: &mut Section<'_>, env: Environment<'_>) -> Setting {
    const AWS_ENDPOINT: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
    const AWS_DISABLED: &str = "AWS_EC2_METADATA_DISABLED";
    const GCP_HOST: &str = "GCE_METADATA_HOST";

    let notices = from_flag_or_env(None, "", "SCRIMP_NOTICES", env);
    let notices = section.take_or_override("notices", notices.as_ref(), parse_notices);
    let configured: Option<Endpoint> = section.take("notices-endpoint", value::parse);

    let may_ask_aws = !env(AWS_DISABLED).is_some_and(|text| text.eq_ignore_ascii_case("true"));
    let endpoint_from_env = |name: &'static str| {
        let node = from_flag_or_env(None, "", name, env)?;
        value::parse::<Endpoint>(&node).map_err(|message| section.add_error(node.position.clone(), message)).ok()
    };

    match notices.unwrap_or(Notices::Auto) {
        Notices::Off => Setting::Off,
        Notices::File(path) => Setting::From(Source::File(path)),
        Notices::Auto => {
            if let Some(endpoint) = configured {
                Setting::From(Source::AnyCloud(endpoint))
            } else if may_ask_aws && let Some(endpoint) = endpoint_from_env(AWS_ENDPOINT) {
                Setting::From(Source::Cloud(Cloud::Aws, endpoint))
            } else if let Some(endpoint) = endpoint_from_env(GCP_HOST) {
                Setting::From(Source::Cloud(Cloud::Gcp, endpoint))
            } else {
                Setting::Auto { may_ask_aws }
            }
        }
        Notices::Cloud(Cloud::Aws) if !may_ask_aws => {
            let message = format!("{AWS_DISABLED}=true forbids to ask AWS: unset it, or set node.notices to off");
            section.add_error(section.position("notices"), message);
            Setting::Off
        }
        Notices::Cloud(cloud) => {
            let endpoint = configured.or_else(|| match cloud {
                Cloud::Aws => endpoint_from_env(AWS_ENDPOINT),
                Cloud::Gcp => endpoint_from_env(GCP_HOST),
                Cloud::Azure => None,
            });
            Setting::From(Source::Cloud(cloud, endpoint.unwrap_or_default()))
        }
    }
}

fn parse_notices(node: &Node) -> Result<Notices, String> {
    const EXPECTED: &str = "auto, off, aws, gcp, azure or file:/PATH";
    let given = value::text(node, EXPECTED)?;

    Ok(match given {
        "auto" => Notices::Auto,
        "off" => Notices::Off,
        "aws" => Notices::Cloud(Cloud::Aws),
        "gcp" => Notices::Cloud(Cloud::Gcp),
        "azure" => Notices::Cloud(Cloud::Azure),
        _ => match given.strip_prefix("file:").map(PathBuf::from).filter(|path| path.is_absolute()) {
            Some(path) => Notices::File(path),
            None => return Err(format!("expected {EXPECTED}, found {}", quote(given))),
        },
    })
}

/// Returns the host's name as a node name. Invalid characters are replaced.
#[must_use]
pub fn host_name() -> NodeName {
    to_node_name(&rustix::system::uname().nodename().to_string_lossy())
}

fn to_node_name(host: &str) -> NodeName {
    let is_allowed = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let name: String = host
        .trim_start_matches(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .chars()
        .take(NAME_CHARS_MAX)
        .map(|c| if is_allowed(&c) { c } else { '-' })
        .collect();

    // Parsing can only fail for an empty name, which gets a fixed replacement.
    name.parse().or_else(|_| "node".parse()).expect("\"node\" is a node name")
}

fn bind_address(node: &Node) -> Result<SocketAddr, String> {
    const EXPECTED: &str = "an IP address, with or without port, like [::]:7377";
    let given = value::text(node, EXPECTED)?;

    let without_port = || given.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, GOSSIP_PORT));
    given.parse().ok().or_else(without_port).ok_or_else(|| format!("expected {EXPECTED}, found {}", quote(given)))
}

fn parse_advertise(node: &Node) -> Result<Advertise, String> {
    value::text(node, "auto, IP, IP:PORT, interface:NAME, ipv6 or ec2")?
        .parse()
        .map_err(|error: AddressError| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_host_name_becomes_a_node_name() {
        assert_eq!(to_node_name("web-1.example.com").as_str(), "web-1.example.com");
        assert_eq!(to_node_name("..büro pc").as_str(), "b-ro-pc");
        assert_eq!(to_node_name("").as_str(), "node");
        assert_eq!(to_node_name("-Eowned").as_str(), "Eowned");
        assert_eq!(to_node_name(&"aü".repeat(300)).as_str().len(), 64);
    }
}
