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
use super::{FileSource, Input, TranslateError};

/// The message about the defaults that differ, with nginx's in parentheses. nginx's values are from its manual.
const DEFAULTS: &str = "unless set, scrimp waits 2 s for a connection to a backend (nginx: 60 s), 10 s for a request's header \
    (60 s), 30 s for a client that pauses (60 s), 1 h for a response that pauses (60 s), and 1 h or 30 s on an idle TCP or UDP \
    connection (10 min), and it buffers 1GiB of uploads: see [lb.timeouts] and [lb.temporary-files] in settings.md";

/// Adds the sites and settings of nginx's configuration to `plan`. Fails if the input is malformed or not nginx's.
pub(super) fn read(inputs: &[Input], file_source: &dyn FileSource, plan: &mut Plan) -> Result<(), TranslateError> {
    let top_level = include::expand(inputs, file_source, &mut plan.notes)?;
    let is_nginx =
        |directive: &Directive| matches!(&*directive.name, "http" | "stream" | "server" | "upstream" | "include");
    if !top_level.iter().any(is_nginx) {
        return Err(TranslateError::Unknown(
            "this is not a configuration of nginx (use `nginx -T`), Caddy (use `caddy adapt`) or scrimplb",
        ));
    }
    plan.notes.defaults = Some(DEFAULTS);

    // The file of a single site has no enclosing `http` block, so treat all other top-level directives as a part of
    // `http`.
    let content_of =
        |name: &'static str| top_level.iter().filter(move |block| block.name == name).flat_map(Directive::inner);
    let fragment = top_level.iter().filter(|directive| !["http", "stream", "events"].contains(&&*directive.name));
    let mut http: Vec<Directive> = content_of("http").chain(fragment).cloned().collect();
    let stream: Vec<Directive> = content_of("stream").cloned().collect();

    for server in http.iter_mut().filter(|directive| directive.name == "server") {
        simplify::server(server, &mut plan.notes);
    }
    for directive in content_of("events") {
        directives::report_untranslated(directive, plan);
    }

    let addresses = Addresses::of(http.iter().chain(&stream).filter(|directive| directive.name == "server"));
    addresses.bind(plan);

    read_http(&http, &addresses, file_source, plan);
    stream::read(&stream, &addresses, plan);
    Ok(())
}

fn read_http(block: &[Directive], addresses: &Addresses, file_source: &dyn FileSource, plan: &mut Plan) {
    let definitions = Definitions::of(block, file_source);
    let upstreams = upstreams(block);
    let is_own = |name: &str| matches!(name, "server" | "upstream" | "ssl_certificate" | "ssl_certificate_key");
    let scope = Scope::new(&definitions).enter(block, "", plan, is_own);
    certificates(block, plan);

    // `notes.weaker` collects the limits, checks and headers that the translation loses. Each server inherits those
    // lost in the `http` block, but not those of the previous server.
    let servers: Vec<&Directive> = block.iter().filter(|directive| directive.name == "server").collect();
    let defaults = Defaults::of(&servers);
    let inherited = plan.notes.weaker.len();
    for (index, server) in servers.into_iter().enumerate() {
        Server { upstreams: &upstreams, addresses, defaults: &defaults, index, plan }.read(server, &scope);
        plan.notes.weaker.truncate(inherited);
    }
    plan.notes.weaker.clear();
}

/// Adds the certificates of an nginx block (`ssl_certificate` and `ssl_certificate_key`) to `plan`.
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
    /// The position of this `server` block within the `http` block. `defaults` uses it to identify the default server
    /// of each port.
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

        for &(port, is_tls) in &ports {
            for group in steps::host_groups(server, &domains) {
                // An `if` that depends on the host splits the server's hosts into several groups. Name the applications
                // of all groups after the server's first host.
                let name_prefix = Site::new(port, is_tls, domains.clone()).name;
                let site = locations.sample(Site { name: name_prefix, ..Site::new(port, is_tls, group) }, self.plan);

                let is_default = listens(block).iter().any(|listen| self.defaults.is_default(self.index, listen));
                if is_default && site.has_targets() && !domains.is_empty() {
                    let message = "nginx also serves unknown hosts here, and scrimp returns 404: add the hosts that are \
                                   missing to `domains` of the application";
                    self.plan.notes.advise(&server.position, &name(block), message);
                }
                self.plan.add_site(site);
            }
        }

        // scrimp does not support some host patterns and listen addresses. Add them as sites that are marked as
        // unserved, so that the applications of other servers do not expose requests that this server protects there.
        for listen in listens(block).iter().filter(|listen| !listen.ip.is_some_and(|ip| ip.is_loopback())) {
            let is_left_out = listen.ip.is_some() && !ports.iter().any(|(port, _)| *port == listen.port);

            // If a server listens at a specific IP address, nginx ignores all wildcard listeners for connections to it.
            // So a default server that serves nothing at that address blocks the hosts of all other servers there.
            let may_hide_hosts = is_left_out && (listen.is_default || domains.is_empty());
            if has_patterns {
                self.add_unserved(&locations, listen, Vec::new(), may_hide_hosts);
            }
            if is_left_out {
                self.add_unserved(&locations, listen, domains.clone(), may_hide_hosts);
            }
        }
    }

    /// Adds an nginx site that scrimp will not serve to the plan, only to check that other sites do not expose the
    /// requests that it protected. If `may_hide_hosts` is set and the site has no backends or files, assume that nginx
    /// also let it intercept the requests for all other hosts at its port.
    fn add_unserved(
        &mut self,
        locations: &Locations<'_>,
        listen: &Listen,
        hosts: Vec<DomainPattern>,
        may_hide_hosts: bool,
    ) {
        let site = locations.sample(Site::new(listen.port, listen.is_tls, hosts), self.plan);
        let hides_all_hosts = may_hide_hosts && !site.has_targets();
        self.plan.add_site(Site { is_unserved: true, hides_all_hosts, ..site });
    }

    /// Returns the ports that scrimp opens for the server, each with whether clients speak TLS there.
    fn ports(&mut self, server: &Directive, domains: &[DomainPattern]) -> Vec<(Port, bool)> {
        let block = server.inner();
        let is_tls = block.iter().any(|directive| directive.name == "ssl" && directive.arg(0) == "on");
        let mut listens = self.addresses.ports(block, self.plan);

        // If this server has no hosts, drop the ports at which it is not the default server. It would become an
        // application without domains, and so get all requests for unknown hosts, which nginx gave only to the default
        // server.
        let is_hidden = |listen: &&Listen| domains.is_empty() && !self.defaults.is_default(self.index, listen);
        let hidden: Vec<Port> = listens.iter().filter(is_hidden).map(|listen| listen.port).collect();
        if !hidden.is_empty() {
            let message = "another server gets the unknown hosts of this port, so this is left out: it would serve all \
                           of them. List its hosts in `server_name` and run this again";
            self.plan.notes.list(&server.position, &name(block), message);
            listens.retain(|listen| !hidden.contains(&listen.port));
        }

        let mut ports: Vec<(Port, bool)> =
            listens.iter().map(|listen| (listen.port, listen.is_tls || is_tls)).collect();
        ports.sort_unstable();
        ports.dedup_by_key(|(port, _)| *port);

        for listen in listens.iter().filter(|listen| listen.has_proxy_protocol) {
            self.expect_proxy_protocol(server, listen.port);
        }
        ports
    }

    /// Translates nginx's `listen ... proxy_protocol` by adding `port` to the setting `lb.proxy-protocol`. If
    /// `lb.trusted-proxies` is not set, it adds a note for the user instead.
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

    /// Returns the hosts of `server_name`, and whether it also has patterns that scrimp does not support. An empty list
    /// means any host.
    fn domains(&mut self, block: &[Directive]) -> (Vec<DomainPattern>, bool) {
        let mut domains = Vec::new();
        let mut has_patterns = false;

        for directive in block.iter().filter(|directive| directive.name == "server_name") {
            for name in directive.args.iter().filter(|name| !matches!(name.as_str(), "" | "_")) {
                // In nginx, `.example.com` stands for both `example.com` and `*.example.com`.
                let names = match name.strip_prefix('.') {
                    Some(parent) => vec![parent.to_owned(), format!("*.{parent}")],
                    None => vec![name.clone()],
                };

                for name in &names {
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
