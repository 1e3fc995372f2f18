//! Translates nginx's configuration: the top level, and the `server` blocks of `http`. The files in `nginx/` handle the
//! syntax and the other blocks.

mod location;
mod parse;
mod scope;
mod stream;
mod upstream;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use location::{Locations, Matcher, https_redirect, matcher};
use parse::Directive;
use scope::Scope;
use scrimp_model::name::{DomainPattern, PathPrefix, Port};
use upstream::{Listen, Upstreams, listen, upstreams};

use super::notes::SourceLine;
use super::plan::{HTTP, OTHER_HOST, Plan, Setting, Site};
use super::{Input, MigrateError};

/// Directives of a `server` that this file translates.
const OWN: [&str; 9] =
    ["listen", "server_name", "ssl", "ssl_certificate", "ssl_certificate_key", "location", "return", "if", "rewrite"];

pub(super) fn read(inputs: &[Input], plan: &mut Plan) -> Result<(), MigrateError> {
    let all = parse::parse(inputs)?;
    let is_known = |directive: &Directive| matches!(&*directive.name, "http" | "stream" | "server" | "upstream");
    if !all.iter().any(is_known) {
        return Err(MigrateError::Unknown(
            "this is no configuration of nginx (use `nginx -T`), Caddy (use `caddy adapt`) or scrimplb",
        ));
    }
    let blocks =
        |name: &str| all.iter().filter(|one| one.name == name).map(|one| one.inner().to_vec()).collect::<Vec<_>>();
    // A site's own file has no enclosing `http` block.
    let (fragment, main): (Vec<Directive>, Vec<Directive>) =
        all.iter().cloned().partition(|directive| matches!(&*directive.name, "server" | "upstream" | "map"));
    let http: Vec<Directive> = blocks("http").into_iter().flatten().chain(fragment).collect();
    let stream: Vec<Directive> = blocks("stream").into_iter().flatten().collect();
    for directive in main.iter().filter(|one| !["http", "stream", "events"].contains(&&*one.name)) {
        scope::known(directive, plan);
    }
    blocks("events").iter().flatten().for_each(|directive| scope::known(directive, plan));
    let servers = || http.iter().chain(&stream).filter(|one| one.name == "server");
    let addresses = Addresses::of(servers());
    addresses.bind(plan);
    read_http(&http, &addresses, plan);
    stream::read(&stream, &addresses, plan);
    Ok(())
}

fn read_http(block: &[Directive], addresses: &Addresses, plan: &mut Plan) {
    let upstreams = upstreams(block);
    let is_own = |name: &str| matches!(name, "server" | "upstream" | "ssl_certificate" | "ssl_certificate_key");
    let scope = Scope::default().enter(block, plan, is_own);
    certificates(block, plan);
    let servers: Vec<&Directive> = block.iter().filter(|directive| directive.name == "server").collect();
    let defaults = defaults(&servers);
    for (at, server) in servers.into_iter().enumerate() {
        let is_default = defaults.values().any(|default| default.0 == at);
        Server { upstreams: &upstreams, addresses, is_default, plan }.read(server, &scope);
    }
}

/// Returns each port's default server, which gets requests for unknown hosts: its index, and whether it has
/// `default_server`.
fn defaults(servers: &[&Directive]) -> HashMap<Port, (usize, bool)> {
    let mut defaults: HashMap<Port, (usize, bool)> = HashMap::new();
    for (at, server) in servers.iter().enumerate() {
        for listen in server.inner().iter().filter(|one| one.name == "listen").filter_map(listen) {
            let default = defaults.entry(listen.port).or_insert((at, listen.is_default));
            if listen.is_default && !default.1 {
                *default = (at, true);
            }
        }
    }
    defaults
}

/// The addresses at which servers listen. scrimp opens all ports at the same ones.
struct Addresses {
    /// The addresses of all servers, if they have the same.
    common: Option<BTreeSet<IpAddr>>,
}

impl Addresses {
    fn of<'d>(servers: impl Iterator<Item = &'d Directive>) -> Self {
        let of_server = |server: &Directive| -> BTreeSet<Option<IpAddr>> {
            server
                .inner()
                .iter()
                .filter(|one| one.name == "listen")
                .filter_map(listen)
                .map(|listen| listen.ip)
                .collect()
        };
        let mut all: Vec<BTreeSet<Option<IpAddr>>> = servers.map(of_server).collect();
        all.dedup();
        let common = if let [only] = all.as_slice() { only.iter().copied().collect::<Option<_>>() } else { None };
        Self { common: common.filter(|set: &BTreeSet<IpAddr>| !set.is_empty()) }
    }

    fn bind(&self, plan: &mut Plan) {
        if let Some(common) = &self.common {
            let bind = Setting::Texts(common.iter().map(ToString::to_string).collect());
            plan.settings.entry("lb").or_default().insert("bind", bind);
        }
    }

    /// Returns the ports of a server that scrimp can open.
    fn ports(&self, block: &[Directive], plan: &mut Plan) -> Vec<Listen> {
        let mut ports = Vec::new();
        for directive in block.iter().filter(|directive| directive.name == "listen") {
            let (place, text) = (&directive.place, directive.text());
            let Some(listen) = listen(directive) else {
                plan.notes.list(place, &text, "scrimp listens only on ports: this is left out");
                continue;
            };
            if let (Some(ip), None) = (listen.ip, &self.common) {
                if ip.is_loopback() {
                    let message = "scrimp opens all ports at the same addresses, so this is left out: it would be open to \
                                   other machines. Let its clients ask the application itself";
                    plan.notes.list(place, &text, message);
                    continue;
                }
                plan.notes.list(place, &text, "scrimp opens all ports at the same addresses: see lb.bind");
            }
            if directive.args.iter().any(|argument| argument == "quic") {
                plan.notes.list(place, &text, "scrimp has no HTTP/3: clients use HTTP/2");
            }
            ports.push(listen);
        }
        ports
    }
}

/// Adds the certificates of a block.
fn certificates(block: &[Directive], plan: &mut Plan) {
    let all = |name: &'static str| block.iter().filter(move |directive| directive.name == name);
    for (chain, key) in all("ssl_certificate").zip(all("ssl_certificate_key")) {
        plan.add_certificate(&chain.place, chain.arg(0), key.arg(0));
    }
}

/// Translates one `server`.
struct Server<'a, 'd> {
    upstreams: &'a Upstreams<'d>,
    addresses: &'a Addresses,
    /// Whether it gets requests for unknown hosts.
    is_default: bool,
    plan: &'a mut Plan,
}

impl Server<'_, '_> {
    fn read(mut self, server: &Directive, outer: &Scope) {
        let block = server.inner();
        let mut scope = outer.enter(block, self.plan, |name| OWN.contains(&name));
        certificates(block, self.plan);
        let mut site = Site { ports: self.ports(server), domains: self.domains(block), ..Site::default() };
        if self.answers_itself(block, &mut scope, &mut site) {
            return self.plan.add_site(site);
        }
        let named = block.iter().filter(|one| one.name == "location" && one.arg(0).starts_with('@')).collect();
        let (own, redirects) = (own_location(block), self.plan.redirects.len());
        let mut locations = Locations { upstreams: self.upstreams, named, open_ends: Vec::new(), plan: self.plan };
        for location in block.iter().filter(|directive| directive.name == "location").chain(&own) {
            locations.add(location, &scope, &mut site);
        }
        let open_ends = locations.open_ends;
        for (place, text, path) in open_ends {
            check_open_end(&place, &text, &path, &site, self.plan);
        }
        let is_unused = site.routes.is_empty() && site.guards.is_empty();
        if is_unused && self.plan.redirects.len() == redirects {
            let message = "no location of this server passes requests to an application, so scrimp does not serve it";
            self.plan.notes.list(&server.place, &name(block), message);
        } else if self.is_default && !is_unused && !site.domains.is_empty() {
            let message = "nginx also answers unknown hosts here, and scrimp answers 404: add the hosts that are missing to \
                           `domains` of the application";
            self.plan.notes.list(&server.place, &name(block), message);
        }
        if let Some((place, setting)) = scope.guard().filter(|_| site.routes.is_empty()) {
            // The server has only static files, but its restricted clients must not reach the application of a
            // wildcard.
            Matcher::Prefix("/").protect(place, setting, &mut site);
        }
        self.plan.add_site(site);
    }

    fn ports(&mut self, server: &Directive) -> Vec<(Port, bool)> {
        let block = server.inner();
        let is_tls = block.iter().any(|one| one.name == "ssl" && one.arg(0) == "on");
        let listens = self.addresses.ports(block, self.plan);
        let mut ports: Vec<(Port, bool)> = listens.iter().map(|one| (one.port, one.is_tls || is_tls)).collect();
        if !block.iter().any(|directive| directive.name == "listen") {
            ports.push((HTTP, is_tls));
        }
        ports.sort_unstable();
        ports.dedup_by_key(|(port, _)| *port);
        for listen in listens.iter().filter(|listen| listen.has_proxy_protocol) {
            self.expect_proxy_protocol(server, listen.port);
        }
        ports
    }

    fn expect_proxy_protocol(&mut self, server: &Directive, port: Port) {
        let table = self.plan.settings.entry("lb").or_default();
        if !table.contains_key("trusted-proxies") {
            let message = "add the proxies in front to lb.trusted-proxies, and this port to lb.proxy-protocol";
            return self.plan.notes.list(&server.place, &format!("listen {port} proxy_protocol"), message);
        }
        let ports = table.entry("proxy-protocol").or_insert_with(|| Setting::Texts(Vec::new()));
        if let Setting::Texts(ports) = ports {
            ports.push(port.to_string());
            ports.dedup();
        }
    }

    /// Returns the hosts. Empty means any host.
    fn domains(&mut self, block: &[Directive]) -> Vec<DomainPattern> {
        let mut domains = Vec::new();
        for directive in block.iter().filter(|directive| directive.name == "server_name") {
            for name in directive.args.iter().filter(|name| !matches!(name.as_str(), "" | "_")) {
                let both = name.strip_prefix('.').map(|name| [name.to_owned(), format!("*.{name}")]);
                let all = both.as_ref().map_or_else(|| std::slice::from_ref(name), <[_; 2]>::as_slice);
                for name in all {
                    match name.parse::<DomainPattern>() {
                        Ok(domain) => domains.push(domain),
                        Err(_) => {
                            let message = "scrimp knows hosts like www.example.com and *.example.com: add those that you \
                                           need to `domains`";
                            self.plan.notes.list(&directive.place, name, message);
                        }
                    }
                }
            }
        }
        domains
    }

    /// Handles servers that answer all requests themselves. Returns whether this is one.
    fn answers_itself(&mut self, block: &[Directive], scope: &mut Scope, site: &mut Site) -> bool {
        let had_ports = !site.ports.is_empty();
        for directive in block {
            match (directive.name.as_str(), https_redirect(directive, &site.domains)) {
                (name, Some(hosts)) => {
                    self.plan.add_redirect(&directive.place, &directive.text(), site, hosts);
                    if name != "if" {
                        return true;
                    }
                    // With `$scheme`, the same server answers HTTPS.
                    site.ports.retain(|(_, is_tls)| *is_tls);
                }
                ("if", None) => scope.condition(directive, self.plan),
                ("rewrite", None) => scope::known(directive, self.plan),
                ("return", None) => {
                    self.answer(directive, site);
                    return true;
                }
                _ => {}
            }
        }
        had_ports && site.ports.is_empty()
    }

    /// Handles a `return` that applies to all requests of a server.
    fn answer(&mut self, answer: &Directive, site: &mut Site) {
        let (place, text) = (&answer.place, answer.text());
        if answer.arg(0).starts_with('4') {
            self.plan.notes.skip(&text, "scrimp answers 404 for hosts that it does not know");
            if !site.domains.is_empty() {
                Matcher::Prefix("/").protect(place, &text, site);
            }
        } else if answer.args.iter().any(|argument| argument.starts_with("http")) {
            self.plan.notes.list(place, &text, OTHER_HOST);
        } else {
            let message = "scrimp gives no answers of its own: let an application answer for this host";
            self.plan.notes.list(place, &text, message);
        }
    }
}

/// Builds an implicit `location /` from the server's own `root` and `try_files`. Returns `None` if it has neither, or
/// has an explicit `location /`.
fn own_location(block: &[Directive]) -> Option<Directive> {
    let is_root = |one: &Directive| one.name == "location" && matches!(matcher(one), Matcher::Prefix("/"));
    let is_own = |one: &&Directive| matches!(&*one.name, "root" | "try_files");
    let inner: Vec<Directive> = block.iter().filter(is_own).cloned().collect();
    let place = inner.first().filter(|_| !block.iter().any(is_root))?.place.clone();
    Some(Directive { place, name: "location".to_owned(), args: vec!["/".to_owned()], block: Some(inner) })
}

/// Returns the names of a server, for messages.
fn name(block: &[Directive]) -> String {
    let names = block.iter().find(|directive| directive.name == "server_name").map(Directive::text);
    format!("server {{ {} }}", names.unwrap_or_default())
}

/// nginx uses `location /api` for `/apix` too. Reports that if `/apix` now goes to another application.
fn check_open_end(place: &SourceLine, text: &str, path: &PathPrefix, site: &Site, plan: &mut Plan) {
    let mine = site.routes.iter().find(|route| route.path == *path).map(|route| &route.upstream);
    let outer = site.routes.iter().filter(|route| route.path != *path && route.path.covers(path.as_str()));
    let next = outer.max_by_key(|route| route.path.as_str().len()).map(|route| &route.upstream);
    if mine != next {
        let message =
            format!("this was also for paths like {path}x, and scrimp uses it only for {path} and {path}/...");
        plan.notes.list(place, text, message);
    }
}
