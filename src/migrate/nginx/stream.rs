//! Translates nginx's `stream` block: TCP and UDP proxying.

use scrimp_model::app::{Clients, Protocol, ProxyProtocol};

use super::listen::{Addresses, Listen};
use super::parse::Directive;
use super::upstream::{upstream, upstreams};
use super::{directives, keys, scope};
use crate::keys::Keys;
use crate::layout::Draft;
use crate::plan::{Plan, Setting};
use crate::site::Site;

/// Directives that this file translates.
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

pub(super) fn read(block: &[Directive], addresses: &Addresses, plan: &mut Plan) {
    let upstreams = upstreams(block);
    notes(block, false, plan);
    let inherited = plan.notes.weaker.len();
    for server in block.iter().filter(|directive| directive.name == "server") {
        plan.notes.weaker.truncate(inherited);
        let inner = server.inner();
        notes(inner, true, plan);
        let clients = match clients(inner, block) {
            Ok(clients) => clients,
            Err(line) => {
                let message = "this may refuse clients, so its server is left out: add an [[app]] that names them in \
                               `clients`, or remove this line and run this again";
                plan.notes.list(&line.position, &line.text(), message);
                continue;
            }
        };
        let ports = addresses.ports(inner, plan);
        let Some(pass) = inner.iter().find(|directive| directive.name == "proxy_pass") else {
            plan.notes.list(&server.position, "server", "this server passes nothing on: it is left out");
            continue;
        };
        // Settings of `stream` count for servers without their own.
        let is_on = |name: &str| {
            inner.iter().chain(block).find(|one| one.name == name).is_some_and(|directive| directive.arg(0) == "on")
        };
        for port in ports {
            if port.is_tls {
                let message =
                    "scrimp ends TLS only for HTTP, so this port is left out: let the application speak TLS itself";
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
            let Some(mut upstream) = upstream(&upstreams, pass, pass.arg(0), protocol, plan) else {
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
}

/// Returns the clients that a server in the block `stream` accepts. The error is a line that may refuse clients in a way
/// that `clients` cannot: all but a list of `allow` that ends with `deny all`.
fn clients<'d>(server: &'d [Directive], stream: &'d [Directive]) -> Result<Clients, &'d Directive> {
    let is_rule = |one: &&Directive| matches!(&*one.name, "allow" | "deny");
    let all = || server.iter().chain(stream);
    if let Some(line) = all().find(|one| !is_rule(one) && one.name != "proxy_pass" && !directives::is_harmless(one)) {
        return Err(line);
    }
    // A server with a rule inherits none.
    let rules = if server.iter().any(|one| is_rule(&one)) { server } else { stream };
    let clients = keys::clients(rules)?;
    if let Some(line) = rules.iter().find(|one| one.name == "deny" && clients == Clients::none()) {
        return Err(line);
    }
    // With `set_real_ip_from`, the rules are for the address in a PROXY header.
    all().find(|one| one.name == "set_real_ip_from" && !clients.is_any()).map_or(Ok(clients), Err)
}

/// Translates the directives of one level that do not belong to one application.
fn notes(block: &[Directive], is_local: bool, plan: &mut Plan) {
    for directive in block {
        let (position, text) = (&directive.position, directive.text());
        match directive.name.as_str() {
            "proxy_timeout" => {
                plan.set_time(position, &text, "tcp-idle", scope::duration(directive.arg(0)), is_local);
                plan.set_time(position, &text, "udp-idle", scope::duration(directive.arg(0)), is_local);
            }
            "proxy_responses" if directive.arg(0) != "0" => {
                plan.notes.skip(&text, "scrimp ends UDP flows after a pause");
            }
            name if OWN.contains(&name) || scope::global(directive, is_local, plan) => {}
            _ => directives::known(directive, plan),
        }
    }
}
