//! Reads the provider of `[lb.dns]`. No error quotes a token.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use scrimp_model::name::{Hostname, Port};
use scrimp_provider::dns::{DnsProvider, DnsSettings, NameServer, Service, TsigKey};
use scrimp_provider::{Endpoint, Program, TokenFile};
use scrimp_sys::dns::DNS_PORT;
use scrimp_sys::text::first_line;

use super::floating::{program, token_file};
use super::section::{Section, unknown};
use super::tree::{Node, quote};
use super::{key, value};

/// The default of `ttl`, unless the provider's minimum is higher.
const TTL: Duration = Duration::from_secs(60);

/// The maximum of `ttl`. It is the longest TTL that Cloudflare allows.
const TTL_MAX: Duration = Duration::from_hours(24);

/// The DNS provider that the setting `provider` selects.
enum Choice {
    Rfc2136,
    Route53,
    Hosted(&'static Service),
    Exec(Program),
}

/// Reads the settings `provider`, `token`, `endpoint` and `ttl`. If `needs_files`, the token file or the provider's
/// executable must exist. On an error, records it in `section` and returns `None`.
pub(super) fn read(section: &mut Section<'_>, needs_files: bool) -> Option<DnsSettings> {
    let fix = format!("write one of {}", providers().join(", "));
    let choice = section.require("provider", &fix, |node| choice(node, needs_files));

    let service = if let Some(Choice::Hosted(service)) = choice { Some(service) } else { None };
    let default_ttl = service.map_or(TTL, |service| service.ttl_min.max(TTL));
    let ttl = section.take_or("ttl", default_ttl, |node| ttl(node, service));

    let provider = match choice {
        Some(Choice::Rfc2136) => {
            let fix = "write the path of a file with a TSIG key in the form hmac-sha256:KEYNAME:BASE64";
            let token = section.require("token", fix, |node| tsig_file(node, needs_files));
            let fix = "write the primary name server of the zone, like \"ns1.example.com:53\"";
            let endpoint = section.require("endpoint", fix, name_server);
            DnsProvider::Rfc2136(NameServer { endpoint: endpoint?, token: token? })
        }
        Some(Choice::Route53) => {
            reject_key(section, "token", "route53 uses the machine's IAM role");
            DnsProvider::Route53(section.take("endpoint", value::parse::<Endpoint>))
        }
        Some(Choice::Hosted(service)) => {
            reject_key(section, "endpoint", "only rfc2136 and route53 have an endpoint");
            let fix = "write the path of a file with an API token that may change the zone";
            DnsProvider::Hosted(service, section.require("token", fix, |node| token_file(node, needs_files))?)
        }
        Some(Choice::Exec(program)) => {
            reject_key(section, "token", "the program gets no token");
            reject_key(section, "endpoint", "the program gets no endpoint");
            DnsProvider::Program(program)
        }
        None => {
            // Without a valid provider, `token` and `endpoint` cannot be checked. Take them anyway, so that they are
            // not reported as unknown keys.
            section.take("token", |_| Ok(()));
            section.take("endpoint", |_| Ok(()));
            return None;
        }
    };

    Some(DnsSettings { provider, ttl: ttl? })
}

fn providers() -> Vec<&'static str> {
    Service::ALL.iter().map(|service| service.name).chain(["route53", "rfc2136", "exec:PROGRAM"]).collect()
}

fn choice(node: &Node, needs_files: bool) -> Result<Choice, String> {
    match value::text(node, &format!("one of {}", providers().join(", ")))? {
        "rfc2136" => Ok(Choice::Rfc2136),
        "route53" => Ok(Choice::Route53),
        given => match given.strip_prefix("exec:") {
            Some(path) => program(node, path, needs_files).map(Choice::Exec),
            None => Service::named(given).map(Choice::Hosted).ok_or_else(|| unknown(given, &providers())),
        },
    }
}

/// Records an error with `reason` if the key is given.
fn reject_key(section: &mut Section<'_>, key: &'static str, reason: &str) {
    section.take::<()>(key, |_| Err(format!("{reason}: remove this")));
}

fn ttl(node: &Node, service: Option<&Service>) -> Result<Duration, String> {
    let ttl = value::duration(node, Duration::from_secs(1)..=TTL_MAX)?;

    if let Some(service) = service.filter(|service| ttl < service.ttl_min) {
        let min = service.ttl_min.as_secs();
        return Err(format!("the shortest TTL for {} is {min} s: write \"{min}s\" or more", service.name));
    }
    if ttl.subsec_nanos() != 0 {
        return Err(format!("a TTL has whole seconds: write \"{}s\"", ttl.as_secs()));
    }
    Ok(ttl)
}

/// Reads the path of a file with a TSIG key. If `needs_files`, the first line of the file must be a valid key.
fn tsig_file(node: &Node, needs_files: bool) -> Result<TokenFile, String> {
    let given = value::text(node, "a path in quotes")?;
    if given.starts_with("hmac-") && given.contains(':') {
        return Err("expected the path of a file, found a key: write the key to a file, and give its path".to_owned());
    }

    let file = token_file(node, needs_files)?;
    if needs_files {
        let text = key::read_secret(&file.0)?;
        first_line(&text).parse::<TsigKey>().map_err(|error| format!("the token in {} {error}", file.0.display()))?;
    }
    Ok(file)
}

/// Reads the address of a name server, and returns it as `HOST:PORT`. The default port is 53.
fn name_server(node: &Node) -> Result<String, String> {
    const EXPECTED: &str = "a name server as HOST:PORT, like \"ns1.example.com:53\"";
    let given = value::text(node, EXPECTED)?;
    if let Ok(ip) = given.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, DNS_PORT).to_string());
    }

    let (host, port) = match given.rsplit_once(':') {
        Some((host, port)) => (host, port.parse().ok()),
        None => (given, Some(DNS_PORT)),
    };
    let host = match given.parse::<SocketAddr>() {
        Ok(_) => Some(host.to_owned()),
        Err(_) => host.parse::<Hostname>().ok().map(String::from),
    };

    match (host, port.and_then(Port::new)) {
        (Some(host), Some(port)) => Ok(format!("{host}:{port}")),
        _ => Err(format!("expected {EXPECTED}, found {}", quote(given))),
    }
}
