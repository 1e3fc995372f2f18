//! Translates nginx's `stream` block: TCP and UDP proxying.

use scrimp_model::app::{Protocol, ProxyProtocol};
use scrimp_model::name::PathPrefix;

use super::parse::Directive;
use super::upstream::{Listen, upstream, upstreams};
use super::{Addresses, scope};
use crate::plan::{Plan, Route, Setting, Site};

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
    notes(block, plan);
    for server in block.iter().filter(|directive| directive.name == "server") {
        let inner = server.inner();
        notes(inner, plan);
        if let Some(deny) = inner.iter().chain(block).find(|directive| directive.name == "deny") {
            let message = "scrimp lets all clients in, so this server is left out: protect its port with a firewall, remove this \
                           line and run this again";
            plan.notes.list(&deny.place, &deny.text(), message);
            continue;
        }
        let ports = addresses.ports(inner, plan);
        let Some(pass) = inner.iter().find(|directive| directive.name == "proxy_pass") else {
            plan.notes.list(&server.place, "server", "this server passes nothing on: it is left out");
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
                plan.notes.list(&pass.place, &pass.text(), message);
                continue;
            }
            let protocol = match port {
                Listen { is_udp: true, .. } => Protocol::Udp,
                _ if is_on("proxy_ssl") => Protocol::Tls,
                _ => Protocol::Tcp,
            };
            if protocol == Protocol::Tls {
                let verify = Setting::Text(if is_on("proxy_ssl_verify") { "on" } else { "off" }.to_owned());
                plan.set(&pass.place, &pass.text(), "lb.backend-tls", "verify", verify);
            }
            let Some(mut upstream) = upstream(&upstreams, pass, pass.arg(0), protocol, plan) else { continue };
            if is_on("proxy_protocol") && protocol == Protocol::Tcp {
                upstream.proxy_protocol = Some(ProxyProtocol::V1);
            }
            if upstream.name.is_empty() {
                upstream.name = format!("{protocol}-{}", port.port);
            }
            let (place, setting) = (pass.place.clone(), pass.text());
            let route =
                Route { place, setting, path: PathPrefix::root(), upstream, compress: false, streams_requests: false };
            plan.add_site(Site { ports: vec![(port.port, false)], routes: vec![route], ..Site::default() });
        }
    }
}

/// Translates the directives of one level that do not belong to one application.
fn notes(block: &[Directive], plan: &mut Plan) {
    for directive in block {
        let (place, text) = (&directive.place, directive.text());
        match directive.name.as_str() {
            "proxy_timeout" => {
                plan.set_time(place, &text, "tcp-idle", scope::duration(directive.arg(0)));
                plan.set_time(place, &text, "udp-idle", scope::duration(directive.arg(0)));
            }
            "proxy_responses" if directive.arg(0) != "0" => {
                plan.notes.skip(&text, "scrimp ends UDP flows after a pause");
            }
            name if OWN.contains(&name) || scope::global(directive, plan) => {}
            _ => scope::known(directive, plan),
        }
    }
}
