//! Translates scrimplb's JSON configuration: that of a balancer or a backend, and the files with single applications.

use scrimp_model::app::Protocol;
use scrimp_model::name::{DomainPattern, HTTP_PORT, Port};

use super::TranslateError;
use super::backend::{Backend, Host};
use super::caddy::list;
use super::json::Json;
use super::keys::Keys;
use super::layout::Draft;
use super::notes::{UNKNOWN, shown};
use super::plan::{Origin, Plan, Setting};
use super::site::{Site, Upstream};

/// The port of scrimplb's gossip.
const GOSSIP_PORT: &str = "9999";

/// The default port of scrimp's gossip.
const SCRIMP_GOSSIP_PORT: &str = "7377";

/// The `Strict-Transport-Security` header that scrimplb's nginx adds to responses.
const HSTS: &str = "max-age=31536000; includeSubDomains; preload";

/// Whether a document is a configuration of scrimplb, or one of its applications.
pub(super) fn is_known(json: &Json) -> bool {
    ["lb", "provider", "backend-config", "load-balancer-config", "application-port"]
        .iter()
        .any(|key| json.get(key).is_some())
}

/// Translates the scrimplb JSON files of one machine, and adds the result to `plan`. Fails if they configure more than
/// one node.
pub(super) fn read(documents: &[Json], plan: &mut Plan) -> Result<(), TranslateError> {
    let is_app = |json: &&Json| json.get("application-port").is_some();
    let nodes: Vec<&Json> = documents.iter().filter(|json| !is_app(json)).collect();
    if nodes.len() > 1 {
        let message = "these files are for several machines: run `scrimp translate` once for each of them";
        return Err(TranslateError::Unknown(message));
    }

    let is_balancer = nodes.first().is_some_and(|node| node.text_of("lb") == Some("true"));
    plan.origin = if is_balancer { Origin::ScrimplbBalancer } else { Origin::ScrimplbBackend };
    for node in &nodes {
        self::node(node, documents.len() > 1, plan);
    }

    if !is_balancer {
        let inline = nodes.iter().filter_map(|node| node.get("backend-config")?.get("applications"));
        for app in inline.flat_map(Json::elements).chain(documents.iter().filter(is_app)) {
            application(app, plan);
        }
    }
    Ok(())
}

/// Translates the scrimplb configuration of a node. `has_apps` says whether the user has also passed files that each
/// define one application.
fn node(node: &Json, has_apps: bool, plan: &mut Plan) {
    let is_balancer = plan.origin == Origin::ScrimplbBalancer;
    for (key, value) in node.entries() {
        match key.as_str() {
            // Skip the keys that are translated elsewhere: `lb` in `read()`, the address and port in `bind()`, and the
            // provider in `seeds()`.
            "lb" | "bind-address" | "port" | "provider" | "provider-config" => {}
            "resolver" => resolver(value, plan),
            "load-balancer-config" if is_balancer => balancer(value, plan),
            "backend-config" if !is_balancer => {
                if !has_apps
                    && let Some(directory) = value.get("application-config-dir")
                    && !directory.is_unset()
                {
                    list(plan, directory, "specify the files in this directory too: scrimp translate FILE FOLDER/*");
                }
                value.note_unknown_keys(&["applications", "application-config-dir"], &mut plan.notes);
            }
            "load-balancer-config" | "backend-config" => plan.notes.skip(key, "it belongs to the other role"),
            _ => list(plan, value, UNKNOWN),
        }
    }

    if is_balancer && node.get("load-balancer-config").is_none() {
        certificate(node, plan);
    }
    bind(node, plan);
    seeds(node, plan);
}

/// Translates the gossip address. scrimplb's default port becomes scrimp's default port, which differs so that both
/// programs can run at the same time. A custom port is kept.
fn bind(node: &Json, plan: &mut Plan) {
    let port = node.text_of("port").filter(|port| *port != GOSSIP_PORT);
    let address = node.text_of("bind-address").filter(|address| *address != "0.0.0.0");
    if port.is_none() && address.is_none() {
        return;
    }

    let port = port.unwrap_or(SCRIMP_GOSSIP_PORT);
    let ip = address.unwrap_or("::").trim_matches(['[', ']']);
    match (ip.parse(), port.parse::<Port>()) {
        (Ok(ip), Ok(port)) => {
            let address = std::net::SocketAddr::new(ip, port.get()).to_string();
            plan.set(&node.position, "bind-address", "node", "bind", Setting::Text(address));
        }
        _ => plan.notes.list(&node.position, &format!("{ip} {port}"), "set node.bind to the address for the gossip"),
    }
}

/// Translates scrimplb's `provider` into `cluster.seeds`.
fn seeds(node: &Json, plan: &mut Plan) {
    let Some(provider) = node.get("provider") else { return };
    let config = |key: &str| node.get("provider-config")?.text_of(key);
    let is_plain = |text: &str| !text.contains(|c: char| c.is_whitespace() || c.is_control() || "?#&".contains(c));

    let seed = match provider.text().to_ascii_lowercase().as_str() {
        "s3" => {
            let key = config("key").unwrap_or("scrimplb");
            match (config("bucket"), config("region")) {
                (Some(bucket), Some(region)) if is_plain(bucket) && is_plain(region) && is_plain(key) => {
                    Some(format!("s3://{bucket}/{key}?region={region}"))
                }
                _ => None,
            }
        }
        "manual" => {
            let port = config("port").filter(|port| *port != GOSSIP_PORT).unwrap_or(SCRIMP_GOSSIP_PORT);
            config("ip").filter(|ip| is_plain(ip) && is_plain(port)).map(|ip| format!("{ip}:{port}"))
        }
        "dummy" | "" => return plan.notes.skip("provider dummy", "it finds no other nodes"),
        _ => None,
    };

    match seed {
        Some(seed) => plan.set(&provider.position, &provider.path, "cluster", "seeds", Setting::Texts(vec![seed])),
        None => list(plan, provider, "set cluster.seeds, see seed-stores.md"),
    }

    if let Some(config) = node.get("provider-config") {
        config.note_unknown_keys(&["bucket", "region", "key", "ip", "port"], &mut plan.notes);
    }
}

fn resolver(resolver: &Json, plan: &mut Plan) {
    match resolver.text().to_ascii_lowercase().as_str() {
        kind @ ("ec2" | "ipv6") => {
            plan.set(&resolver.position, &resolver.path, "node", "advertise", Setting::Text(kind.to_owned()));
        }
        "dummy" | "" => plan.notes.skip("resolver dummy", "scrimp finds its own address"),
        _ => list(plan, resolver, "scrimp finds its own address: set node.advertise if it is the wrong one"),
    }
}

fn balancer(config: &Json, plan: &mut Plan) {
    for (key, value) in config.entries() {
        match key.as_str() {
            "push-period" | "jitter" | "push-jitter" => {
                plan.notes.skip(key, "scrimp leaves its address in the seed store when it starts, and keeps it fresh");
            }
            "generator" | "generator-target" | "generator-stdout" => {
                plan.notes.skip(
                    key,
                    "scrimp passes requests on itself; with lb.mode = \"generate\", nginx does, see nginx.md",
                );
            }
            "tls-chain-location" | "tls-key-location" => {}
            _ => list(plan, value, UNKNOWN),
        }
    }

    certificate(config, plan);
}

/// Translates the TLS settings of a scrimplb balancer: the one certificate for all applications, and what the nginx
/// configuration that scrimplb generates always sets, such as HSTS.
fn certificate(config: &Json, plan: &mut Plan) {
    let file = |key: &str, default: &str| config.text_of(key).unwrap_or(default).to_owned();
    let chain = file("tls-chain-location", "/etc/ssl/chain.pem");
    plan.add_certificate(&config.position, &chain, &file("tls-key-location", "/etc/ssl/key.pem"));

    plan.set(&config.position, &config.path, "lb", "hsts", Setting::Text(HSTS.to_owned()));
    // scrimplb's nginx does not verify the certificates of backends, so scrimp must not either.
    plan.set(&config.position, &config.path, "lb.backend-tls", "verify", Setting::Text("off".to_owned()));

    let message = "scrimplb's nginx also adds X-Frame-Options, X-Content-Type-Options, X-XSS-Protection and Referrer-Policy to \
                   all responses: let the applications send those that they need";
    plan.notes.list(&config.position, "load-balancer-config", message);
}

fn application(app: &Json, plan: &mut Plan) {
    app.note_unknown_keys(&["name", "listen-port", "application-port", "protocol", "domains"], &mut plan.notes);

    let port = |key: &str| app.text_of(key).and_then(|text| text.parse::<Port>().ok());
    let (Some(listen), Some(port)) = (port("listen-port"), port("application-port")) else {
        return list(plan, app, "this application is left out: it needs listen-port and application-port");
    };

    let protocol = match app.text_of("protocol").unwrap_or("http") {
        "http" => Protocol::Http,
        "https" => Protocol::Https,
        other => {
            let message =
                format!("this application is left out: scrimplb knows http and https, and not {}", shown(other));
            return list(plan, app, message);
        }
    };

    let mut domains = Vec::new();
    for domain in app.get("domains").map_or_default(Json::elements) {
        match domain.text().parse::<DomainPattern>() {
            Ok(domain) => domains.push(domain),
            Err(_) => list(plan, domain, "scrimp knows hosts like www.example.com and *.example.com"),
        }
    }

    if domains.is_empty() {
        return list(plan, app, "this application is left out: it has no domain");
    }

    if listen == HTTP_PORT {
        let message = "this application is left out: scrimplb refuses port 80, and scrimp would serve it without TLS. Set \
                       listen-port to 443 and run this again";
        return list(plan, app, message);
    }

    let backend = Backend { host: Host::LOOPBACK, port, weight: 1 };
    let upstream = Upstream {
        name: app.text_of("name").unwrap_or("app").to_owned(),
        backends: vec![backend],
        ..Upstream::new(protocol)
    };

    let mut keys = Keys::default();
    keys.compress = true;
    plan.add_site(Site { drafts: vec![Draft::plain(app.line(), upstream, &keys)], ..Site::new(listen, true, domains) });
}
