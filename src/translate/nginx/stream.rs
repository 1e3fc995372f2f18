//! Translates nginx's `stream` block: TCP and UDP proxying.

use scrimp_model::app::{Clients, Protocol, ProxyProtocol};

use super::listen::{Addresses, Listen};
use super::parse::Directive;
use super::upstream::{Upstreams, upstream, upstreams};
use super::{directives, keys, scope};
use crate::keys::Keys;
use crate::layout::Draft;
use crate::plan::{Plan, Setting};
use crate::site::Site;

/// The nginx directives in a `stream` block that this module translates, and that are therefore not reported as
/// unsupported.
const OWN: [&str; 11] = [
    "server",
    "listen",
    "proxy_pass",
    "proxy_protocol",
    "proxy_ssl",
    "proxy_ssl_verify",
    "proxy_timeout",
    "ssl_preread",
    "upstream",
    "allow",
    "deny",
];

/// Adds an application for each port of each server in `block`, the content of `stream`.
pub(super) fn read(block: &[Directive], addresses: &Addresses, plan: &mut Plan) {
    let upstreams = upstreams(block);
    settings(block, false, plan);

    // `notes.weaker` lists the limits and checks that the translation loses. Reset it for each server, so that it keeps
    // those of the `stream` block, but not those of the previous server.
    let inherited = plan.notes.weaker.len();
    for server in block.iter().filter(|directive| directive.name == "server") {
        plan.notes.weaker.truncate(inherited);
        read_server(server, block, &upstreams, addresses, plan);
    }
}

fn read_server(
    server: &Directive,
    stream: &[Directive],
    upstreams: &Upstreams<'_>,
    addresses: &Addresses,
    plan: &mut Plan,
) {
    let block = server.inner();
    settings(block, true, plan);

    let clients = match clients(block, stream) {
        Ok(clients) => clients,
        Err(line) => {
            let message = "this may refuse clients, so its server is left out: add an [[app]] that lists them in \
                           `clients`, or remove this line and run this again";
            return plan.notes.list(&line.position, &line.text(), message);
        }
    };

    let ports = addresses.ports(block, plan);
    let Some(pass) = server.find("proxy_pass") else {
        return plan.notes.list(&server.position, "server", "this server passes nothing on: it is left out");
    };

    // An on/off directive in the `server` block overrides the same directive in the `stream` block.
    let is_on = |name: &str| {
        block
            .iter()
            .chain(stream)
            .find(|directive| directive.name == name)
            .is_some_and(|directive| directive.arg(0) == "on")
    };

    for port in ports {
        if port.is_tls {
            let message =
                "scrimp terminates TLS only for HTTP, so this port is left out: let the application speak TLS itself";
            plan.notes.list(&pass.position, &pass.text(), message);
            continue;
        }

        let protocol = match port {
            Listen { is_udp: true, .. } => Protocol::Udp,
            _ if is_on("proxy_ssl") => Protocol::Tls,
            _ => Protocol::Tcp,
        };
        if protocol == Protocol::Tls {
            let verify = Setting::Text(if is_on("proxy_ssl_verify") { "on" } else { "off" }.to_owned());
            plan.set(&pass.position, &pass.text(), "lb.backend-tls", "verify", verify);
        }

        let Some(mut upstream) = upstream(upstreams, pass, pass.arg(0), protocol, plan) else {
            continue;
        };
        if is_on("proxy_protocol") && protocol == Protocol::Tcp {
            upstream.proxy_protocol = Some(ProxyProtocol::V1);
        }
        if upstream.name.is_empty() {
            upstream.name = format!("{protocol}-{}", port.port);
        }

        if clients.is_any() {
            let message = "nginx let all clients use this port, so it gets clients = \"any\": remove that if only \
                           private networks and members need it";
            plan.notes.advise(&pass.position, &pass.text(), message);
        }

        let mut keys = Keys::default();
        keys.clients = Some(clients.clone());
        let drafts = vec![Draft::plain(pass.line(), upstream, &keys)];
        plan.add_site(Site { drafts, ..Site::new(port.port, false, Vec::new()) });
    }
}

/// Returns the clients that a server in `stream` accepts. The error is a line that may refuse clients in a way that the
/// key `clients` cannot express. That key can only express a list of `allow` that ends with `deny all`.
fn clients<'d>(server: &'d [Directive], stream: &'d [Directive]) -> Result<Clients, &'d Directive> {
    let is_rule = |directive: &Directive| matches!(&*directive.name, "allow" | "deny");
    let all = || server.iter().chain(stream);
    if let Some(line) = all().find(|line| !is_rule(line) && line.name != "proxy_pass" && !directives::is_harmless(line))
    {
        return Err(line);
    }

    // A server with its own `allow` or `deny` inherits none from `stream`.
    let rules = if server.iter().any(is_rule) { server } else { stream };
    let clients = keys::clients(rules)?;
    if clients == Clients::none()
        && let Some(line) = rules.iter().find(|line| line.name == "deny")
    {
        return Err(line);
    }

    // With `set_real_ip_from`, nginx applies `allow` and `deny` to the address in a PROXY protocol header. The
    // translation cannot express that, so return the line as the error.
    if !clients.is_any()
        && let Some(line) = all().find(|line| line.name == "set_real_ip_from")
    {
        return Err(line);
    }
    Ok(clients)
}

/// Translates the directives of an nginx block that become balancer-wide settings, and reports the unsupported ones.
/// `is_local` is true for a `server` block, and false for the `stream` block itself.
fn settings(block: &[Directive], is_local: bool, plan: &mut Plan) {
    for directive in block {
        let position = &directive.position;
        let text = directive.text();

        match directive.name.as_str() {
            "proxy_timeout" => {
                plan.set_time(position, &text, "tcp-idle", scope::duration(directive.arg(0)), is_local);
                plan.set_time(position, &text, "udp-idle", scope::duration(directive.arg(0)), is_local);
            }
            "proxy_responses" if directive.arg(0) != "0" => {
                plan.notes.skip(&text, "scrimp closes UDP flows after an idle timeout");
            }
            name if OWN.contains(&name) || scope::global(directive, is_local, plan) => {}
            _ => directives::report_untranslated(directive, plan),
        }
    }
}
