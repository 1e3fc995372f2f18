//! Translates nginx's configuration: the top level, and the `server` blocks of `http`. The files in `nginx/` handle the
//! syntax and the other blocks.

mod directives;
mod include;
mod keys;
mod listen;
mod location;
mod parse;
mod scope;
mod simplify;
mod steps;
mod stream;
mod upstream;

use keys::Definitions;
use listen::{Addresses, Defaults, Listen, listens};
use location::Locations;
use parse::Directive;
use scope::Scope;
use scrimp_model::name::{DomainPattern, Port};
use upstream::{Upstreams, upstreams};

use super::plan::{Plan, Setting};
use super::site::Site;
use super::{Disk, Input, MigrateError};

/// The defaults that differ, with those of nginx in parentheses. The manual of nginx has their values.
const DEFAULTS: &str = "unless set, scrimp waits 2 s for a connection to a backend (nginx: 60 s), 10 s for a request's header \
    (60 s), 30 s for a client that pauses (60 s), 1 h for a response that pauses (60 s), and 1 h or 30 s on an idle TCP or UDP \
    connection (10 min), and it buffers 1GiB of uploads: see [lb.timeouts] and [lb.temporary-files] in settings.md";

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
    let scope = Scope::new(&definitions).enter(block, "", plan, is_own);
    certificates(block, plan);
    let servers: Vec<&Directive> = block.iter().filter(|directive| directive.name == "server").collect();
    let defaults = Defaults::of(&servers);
    let inherited = plan.notes.weaker.len();
    for (index, server) in servers.into_iter().enumerate() {
        Server { upstreams: &upstreams, addresses, defaults: &defaults, index, plan }.read(server, &scope);
        plan.notes.weaker.truncate(inherited);
    }
    plan.notes.weaker.clear();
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
    fn read(mut self, server: &Directive, outer: &Scope<'_>) {
        let block = server.inner();
        let locations = Locations::new(server, outer, self.upstreams, self.plan);
        certificates(block, self.plan);
        let (domains, has_patterns) = self.domains(block);
        let ports = self.ports(server, &domains);
        for (port, is_tls) in &ports {
            for group in steps::host_groups(server, &domains) {
                let site =
                    Site { name: Site::new(*port, *is_tls, domains.clone()).name, ..Site::new(*port, *is_tls, group) };
                let site = locations.sample(site, self.plan);
                if site.has_targets()
                    && !domains.is_empty()
                    && listens(block).iter().any(|one| self.defaults.is_default(self.index, one))
                {
                    let message = "nginx also answers unknown hosts here, and scrimp answers 404: add the hosts that are \
                                   missing to `domains` of the application";
                    self.plan.notes.advise(&server.position, &name(block), message);
                }
                self.plan.add_site(site);
            }
        }
        // Its protections also hold for the hosts and addresses of this server that scrimp does not serve.
        for listen in listens(block).iter().filter(|listen| !listen.ip.is_some_and(|ip| ip.is_loopback())) {
            let is_elsewhere = listen.ip.is_some() && !ports.iter().any(|(port, _)| *port == listen.port);
            for hosts in has_patterns.then(Vec::new).into_iter().chain(is_elsewhere.then(|| domains.clone())) {
                let site = locations.sample(Site::new(listen.port, listen.is_tls, hosts), self.plan);
                // At its address, nginx uses no server that listens at the wildcard address.
                let hides_all_hosts = is_elsewhere && !site.has_targets() && (listen.is_default || domains.is_empty());
                self.plan.add_site(Site { is_unserved: true, hides_all_hosts, ..site });
            }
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
}

/// Returns the names of a server, for messages.
fn name(block: &[Directive]) -> String {
    let names = block.iter().find(|directive| directive.name == "server_name").map(Directive::text);
    format!("server {{ {} }}", names.unwrap_or_default())
}
