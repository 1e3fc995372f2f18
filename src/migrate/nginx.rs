//! Translates nginx's configuration: the top level, and the `server` blocks of `http`. The files in `nginx/` handle the
//! syntax and the other blocks.

mod answer;
mod directives;
mod guards;
mod include;
mod keys;
mod listen;
mod location;
mod parse;
mod pattern;
mod scope;
mod simplify;
mod stream;
mod upstream;

use answer::is_permanent;
use guards::Restrictions;
use keys::Definitions;
use listen::{Addresses, Defaults, Listen, listens};
use location::{Locations, Matcher, https_redirect, matcher, same_path_redirect};
use parse::Directive;
use scope::Scope;
use scrimp_model::name::{DomainPattern, PathPrefix, Port};
use upstream::{Upstreams, upstreams};

use super::notes::SourceLine;
use super::plan::{Plan, Setting};
use super::site::Site;
use super::{Disk, Input, MigrateError};

/// Directives of a `server` that this file translates.
const OWN: [&str; 9] =
    ["listen", "server_name", "ssl", "ssl_certificate", "ssl_certificate_key", "location", "return", "if", "rewrite"];

/// The defaults that differ, with those of nginx in parentheses. The manual of nginx has their values.
const DEFAULTS: &str = "unless set, scrimp waits 2 s for a connection to a backend (nginx: 60 s), 10 s for a request's header \
    (60 s), 30 s for a client that pauses (60 s), 1 h for a response that pauses (60 s), and 1 h or 30 s on an idle TCP or UDP \
    connection (10 min): see [lb.timeouts] in settings.md";

pub(super) fn read(inputs: &[Input], disk: &dyn Disk, plan: &mut Plan) -> Result<(), MigrateError> {
    let all = include::expand(inputs, disk, &mut plan.notes)?;
    let is_known = |directive: &Directive| matches!(&*directive.name, "http" | "stream" | "server" | "upstream");
    if !all.iter().any(|one| is_known(one) || one.name == "include") {
        return Err(MigrateError::Unknown(
            "this is no configuration of nginx (use `nginx -T`), Caddy (use `caddy adapt`) or scrimplb",
        ));
    }
    let blocks =
        |name: &str| all.iter().filter(|one| one.name == name).map(|one| one.inner().to_vec()).collect::<Vec<_>>();
    // A site's own file has no enclosing `http` block.
    let fragment = all.iter().filter(|one| !["http", "stream", "events"].contains(&&*one.name)).cloned();
    let mut http: Vec<Directive> = blocks("http").into_iter().flatten().chain(fragment).collect();
    http.iter_mut().filter(|one| one.name == "server").for_each(|server| simplify::server(server, &mut plan.notes));
    plan.notes.defaults = Some(DEFAULTS);
    let stream: Vec<Directive> = blocks("stream").into_iter().flatten().collect();
    blocks("events").iter().flatten().for_each(|directive| directives::known(directive, plan));
    let servers = || http.iter().chain(&stream).filter(|one| one.name == "server");
    let addresses = Addresses::of(servers());
    addresses.bind(plan);
    read_http(&http, &addresses, disk, plan);
    stream::read(&stream, &addresses, plan);
    Ok(())
}

fn read_http(block: &[Directive], addresses: &Addresses, disk: &dyn Disk, plan: &mut Plan) {
    let definitions = Definitions::of(block, disk);
    let upstreams = upstreams(block);
    let is_own = |name: &str| matches!(name, "server" | "upstream" | "ssl_certificate" | "ssl_certificate_key");
    let scope = Scope::new(&definitions).enter(block, plan, is_own);
    certificates(block, plan);
    let servers: Vec<&Directive> = block.iter().filter(|directive| directive.name == "server").collect();
    let (defaults, restrictions) = (Defaults::of(&servers), Restrictions::default().enter(block, &[]));
    for (index, server) in servers.into_iter().enumerate() {
        Server { upstreams: &upstreams, addresses, defaults: &defaults, index, plan }.read(
            server,
            &scope,
            &restrictions,
        );
    }
}

/// Adds the certificates of a block.
fn certificates(block: &[Directive], plan: &mut Plan) {
    let all = |name: &'static str| block.iter().filter(move |directive| directive.name == name);
    for (chain, key) in all("ssl_certificate").zip(all("ssl_certificate_key")) {
        plan.add_certificate(&chain.position, chain.arg(0), key.arg(0));
    }
}

/// Translates one `server`.
struct Server<'a, 'd> {
    upstreams: &'a Upstreams<'d>,
    addresses: &'a Addresses,
    defaults: &'a Defaults,
    /// Its position among the servers.
    index: usize,
    plan: &'a mut Plan,
}

impl Server<'_, '_> {
    fn read<'d>(mut self, server: &'d Directive, outer: &Scope<'_>, restrictions: &Restrictions<'d>) {
        let block = server.inner();
        let scope = outer.enter(block, self.plan, |name| OWN.contains(&name));
        certificates(block, self.plan);
        let (mut domains, has_patterns) = self.domains(block);
        let (ports, guards) = (self.ports(server, &domains), restrictions.guards(block, &domains));
        for (condition, from, to) in block.iter().filter_map(host_redirect) {
            if domains.contains(&from) && domains.len() > 1 {
                domains.retain(|domain| *domain != from);
                let alias = Site { ports: ports.clone(), domains: vec![from], ..Site::default() };
                self.plan.add_alias(&condition.position, &condition.text(), &alias, to, is_permanent(condition));
            } else {
                directives::known(condition, self.plan);
            }
        }
        let mut site = Site { ports: ports.clone(), domains, guards, ..Site::default() };
        if !self.answers_itself(block, &mut site) {
            self.locations(server, &scope, &mut site);
        }
        // The guards also hold for the hosts and addresses of this server that scrimp does not serve.
        for listen in listens(block).iter().filter(|listen| !listen.ip.is_some_and(|ip| ip.is_loopback())) {
            let guards =
                Site { ports: vec![(listen.port, listen.is_tls)], guards: site.guards.clone(), ..Site::default() };
            if has_patterns {
                self.plan.add_site(guards.clone());
            }
            if listen.ip.is_some() && !ports.iter().any(|(port, _)| *port == listen.port) {
                // At its address, nginx uses no server that listens at the wildcard address.
                let hides_all_hosts = !site.has_backends() && (listen.is_default || site.domains.is_empty());
                self.plan.add_site(Site { domains: site.domains.clone(), hides_all_hosts, ..guards });
            }
        }
        self.plan.add_site(site);
    }

    /// Adds the routes of the server's locations to `site`.
    fn locations(&mut self, server: &Directive, scope: &Scope<'_>, site: &mut Site) {
        let block = server.inner();
        let named = block.iter().filter(|one| one.name == "location" && one.arg(0).starts_with('@')).collect();
        let (own, redirects) = (own_location(block), self.plan.redirects.len());
        let mut locations = Locations::new(self.upstreams, named, scope, self.plan);
        for location in block.iter().filter(|directive| directive.name == "location").chain(&own) {
            locations.add(location, scope, "/", site);
        }
        for (position, text, path) in locations.finish(site) {
            check_open_end(&position, &text, &path, site, self.plan);
        }
        let is_default = listens(block).iter().any(|listen| self.defaults.is_default(self.index, listen));
        if site.routes.is_empty() && self.plan.redirects.len() == redirects {
            let message = "no location of this server passes requests to an application, so scrimp does not serve it";
            self.plan.notes.list(&server.position, &name(block), message);
        } else if is_default && !site.routes.is_empty() && !site.domains.is_empty() {
            let message = "nginx also answers unknown hosts here, and scrimp answers 404: add the hosts that are missing to \
                           `domains` of the application";
            self.plan.notes.list(&server.position, &name(block), message);
        }
    }

    /// Returns the ports that scrimp opens for the server, each with whether clients speak TLS there.
    fn ports(&mut self, server: &Directive, domains: &[DomainPattern]) -> Vec<(Port, bool)> {
        let block = server.inner();
        let is_tls = block.iter().any(|one| one.name == "ssl" && one.arg(0) == "on");
        let mut listens = self.addresses.ports(block, self.plan);
        // An application without domains gets all unknown hosts, as only the default server did.
        let is_hidden = |listen: &&Listen| domains.is_empty() && !self.defaults.is_default(self.index, listen);
        let hidden: Vec<Port> = listens.iter().filter(is_hidden).map(|listen| listen.port).collect();
        if !hidden.is_empty() {
            let message = "another server gets the unknown hosts of this port, so this is left out: it would answer for all \
                           of them. Name its hosts in `server_name` and run this again";
            self.plan.notes.list(&server.position, &name(block), message);
            listens.retain(|listen| !hidden.contains(&listen.port));
        }
        let mut ports: Vec<(Port, bool)> = listens.iter().map(|one| (one.port, one.is_tls || is_tls)).collect();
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
            return self.plan.notes.list(&server.position, &format!("listen {port} proxy_protocol"), message);
        }
        let ports = table.entry("proxy-protocol").or_insert_with(|| Setting::Texts(Vec::new()));
        if let Setting::Texts(ports) = ports {
            ports.push(port.to_string());
            ports.dedup();
        }
    }

    /// Returns the hosts, and whether there are more in patterns that scrimp does not know. Empty means any host.
    fn domains(&mut self, block: &[Directive]) -> (Vec<DomainPattern>, bool) {
        let (mut domains, mut has_patterns) = (Vec::new(), false);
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
                            self.plan.notes.list(&directive.position, name, message);
                            has_patterns = true;
                        }
                    }
                }
            }
        }
        (domains, has_patterns)
    }

    /// Handles servers that answer all requests themselves. Returns whether this is one.
    fn answers_itself(&mut self, block: &[Directive], site: &mut Site) -> bool {
        let had_ports = !site.ports.is_empty();
        for directive in block.iter().filter(|directive| host_redirect(directive).is_none()) {
            match (directive.name.as_str(), https_redirect(directive, &site.domains)) {
                (name, Some(hosts)) => {
                    self.plan.add_redirect(
                        &directive.position,
                        &directive.text(),
                        site,
                        hosts,
                        is_permanent(directive),
                    );
                    if name != "if" {
                        return true;
                    }
                    // With `$scheme`, the same server answers HTTPS.
                    site.ports.retain(|(_, is_tls)| *is_tls);
                }
                ("if" | "rewrite", None) => directives::known(directive, self.plan),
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
    fn answer(&mut self, answer: &Directive, site: &Site) {
        let (position, text) = (&answer.position, answer.text());
        if answer.arg(0).starts_with('4') {
            self.plan.notes.skip(&text, "scrimp answers 404 for hosts that it does not know");
        } else if let Some((_, host)) = same_path_redirect(answer) {
            self.plan.add_alias(position, &text, site, host, is_permanent(answer));
        } else {
            let message = "scrimp gives no answers of its own: let an application answer for this host";
            self.plan.notes.list(position, &text, message);
        }
    }
}

/// Returns an `if ($host = FROM)` that redirects to the same path at another host, with both hosts.
fn host_redirect(directive: &Directive) -> Option<(&Directive, DomainPattern, &str)> {
    let ([answer], "if") = (directive.inner(), directive.name.as_str()) else { return None };
    let ["$host" | "$http_host", "=", from] = guards::condition(directive)[..] else { return None };
    let from = from.trim_matches(['"', '\'']);
    let (_, to) = same_path_redirect(answer).filter(|(_, to)| !to.contains('$') && *to != from)?;
    Some((directive, from.parse().ok()?, to))
}

/// Builds an implicit `location /` from the server's own `root` and `try_files`. Returns `None` if it has neither, or
/// has an explicit `location /`.
fn own_location(block: &[Directive]) -> Option<Directive> {
    let is_root = |one: &Directive| one.name == "location" && matches!(matcher(one), Matcher::Prefix("/"));
    let is_own = |one: &&Directive| matches!(&*one.name, "root" | "try_files");
    let inner: Vec<Directive> = block.iter().filter(is_own).cloned().collect();
    let position = inner.first().filter(|_| !block.iter().any(is_root))?.position.clone();
    Some(Directive { position, name: "location".to_owned(), args: vec!["/".to_owned()], block: Some(inner) })
}

/// Returns the names of a server, for messages.
fn name(block: &[Directive]) -> String {
    let names = block.iter().find(|directive| directive.name == "server_name").map(Directive::text);
    format!("server {{ {} }}", names.unwrap_or_default())
}

/// nginx uses `location /api` for `/apix` too. Reports that if `/apix` now goes to another application.
fn check_open_end(position: &SourceLine, text: &str, path: &PathPrefix, site: &Site, plan: &mut Plan) {
    let mine = site.routes.iter().find(|route| route.path == *path).map(|route| &route.upstream);
    let outer = site.routes.iter().filter(|route| route.path != *path && route.path.covers(path.as_str()));
    let next = outer.max_by_key(|route| route.path.as_str().len()).map(|route| &route.upstream);
    if mine != next {
        let message =
            format!("this was also for paths like {path}x, and scrimp uses it only for {path} and {path}/...");
        plan.notes.list(position, text, message);
    }
}
