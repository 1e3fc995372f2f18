//! Reads `[lb.floating-ip]`. No error quotes a token.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;

use scrimp_provider::floating::{FloatingProvider, FloatingSettings};
use scrimp_provider::{Endpoint, Program, TokenFile};

use super::section::{Section, unknown};
use super::tree::{Node, Value};
use super::{key, source, value};

const PROVIDERS: [&str; 4] = ["hetzner", "digitalocean", "aws", "exec:PROGRAM"];

/// The provider of the floating IP address, as selected by the setting `provider`.
enum Choice {
    Hetzner,
    DigitalOcean,
    Aws,
    Exec(Program),
}

/// Reads `[lb.floating-ip]`, and returns the settings of each address. If `needs_files`, the token file or the program
/// must exist. Returns `None` after an error, which is recorded.
pub(super) fn read(mut section: Section<'_>, needs_files: bool) -> Option<Vec<FloatingSettings>> {
    let fix = format!("write one of {}", PROVIDERS.join(", "));
    let choice = section.require("provider", &fix, |node| choice(node, needs_files));

    let supports_ipv6 = !matches!(choice, Some(Choice::DigitalOcean | Choice::Aws));
    let fix = "write the floating IP address that the provider has given you";
    let addresses = section.require("address", fix, |node| addresses(node, supports_ipv6));

    let file = |node: &Node| token_file(node, needs_files);
    let token = match choice {
        Some(Choice::Hetzner | Choice::DigitalOcean) => {
            section.require("token", "write the path of a file with an API token that may write", file)
        }
        Some(Choice::Aws) => section.take("token", |_| Err("aws uses the machine's IAM role: remove this".to_owned())),
        Some(Choice::Exec(_)) => section.take("token", |_| Err("the program gets no token: remove this".to_owned())),
        None => section.take("token", file),
    };

    let endpoint = section.take("endpoint", |node| match choice {
        Some(Choice::Exec(_)) => Err("the program gets no endpoint: remove this".to_owned()),
        _ => value::parse::<Endpoint>(node),
    });
    section.finish();

    let provider = match choice? {
        Choice::Hetzner => FloatingProvider::Hetzner(token?),
        Choice::DigitalOcean => FloatingProvider::DigitalOcean(token?),
        Choice::Aws => FloatingProvider::Aws,
        Choice::Exec(program) => FloatingProvider::Exec(program),
    };
    let settings = |address| FloatingSettings { address, provider: provider.clone(), endpoint: endpoint.clone() };
    Some(addresses?.into_iter().map(settings).collect())
}

fn choice(node: &Node, needs_files: bool) -> Result<Choice, String> {
    match value::text(node, &format!("one of {}", PROVIDERS.join(", ")))? {
        "hetzner" => Ok(Choice::Hetzner),
        "digitalocean" => Ok(Choice::DigitalOcean),
        "aws" => Ok(Choice::Aws),
        given => match given.strip_prefix("exec:") {
            Some(path) => program(node, path, needs_files).map(Choice::Exec),
            None => Err(unknown(given, &PROVIDERS)),
        },
    }
}

/// Reads one address, or a list with an IPv4 and an IPv6 address. Returns IPv4 first.
fn addresses(node: &Node, supports_ipv6: bool) -> Result<Vec<IpAddr>, String> {
    let nodes = if let Value::List(list) = &node.value { list } else { std::slice::from_ref(node) };
    let mut addresses = nodes.iter().map(|node| address(node, supports_ipv6)).collect::<Result<Vec<_>, _>>()?;
    addresses.sort();

    match addresses[..] {
        [_] | [IpAddr::V4(_), IpAddr::V6(_)] => Ok(addresses),
        _ => Err("expected one address, or a list with one IPv4 and one IPv6 address".to_owned()),
    }
}

fn address(node: &Node, supports_ipv6: bool) -> Result<IpAddr, String> {
    if value::text(node, "an IP address in quotes")?.contains('/') {
        return Err("expected one address, found a network: write the address in it that clients use".to_owned());
    }

    let address = value::ip(node)?.to_canonical();
    if address.is_unspecified() || address.is_multicast() {
        return Err(format!("clients cannot connect to {address}: write the address that the provider has given you"));
    }
    if address.is_ipv6() && !supports_ipv6 {
        return Err("scrimp moves only IPv4 addresses at this provider: write one, or use exec:PROGRAM".to_owned());
    }
    Ok(address)
}

/// Reads the path of a file with a token. If `needs_files`, the file must exist and be inaccessible to other users.
pub(super) fn token_file(node: &Node, needs_files: bool) -> Result<TokenFile, String> {
    let file = key::path_of_secret("token", node)?;
    if needs_files {
        key::open_secret(&file).map_err(|error| format!("{error}{}", source::unreadable_fix(&file)))?;
    }
    Ok(TokenFile(file))
}

/// Reads the `path` that follows `exec:`. If `needs_files`, it must be an executable file.
pub(super) fn program(node: &Node, path: &str, needs_files: bool) -> Result<Program, String> {
    if path.is_empty() {
        return Err("the program is missing: write exec:/PATH/OF/PROGRAM".to_owned());
    }

    let path = node.position.directory().join(path);
    let is_executable = path.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0);
    if needs_files && !is_executable {
        return Err(format!("{} is not an executable file: check the path, and run chmod +x on it", path.display()));
    }
    Ok(Program(path))
}
