//! The changes that the campaign deploys.
//!
//! A change is TOML with `; ` between its lines. It is merged into the plain release of `release.rs`: `app`, `program`,
//! `worker` and `use` into the site file, and `code` into the program. The value `'unset'` removes a key.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use support::repository;
use support::site::Mode;

use super::plan::{Kind, Setup};

/// The class of a change, which says whether scrimp may refuse it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Quality {
    /// Each page works, so scrimp must accept it.
    Good,
    /// The code has a defect. scrimp may accept it only if the defect is outside the smoke test.
    Broken,
    /// The site file has a valid value that its owner may regret. scrimp may accept or refuse it.
    Wrong,
}

/// The clusters in which a change makes sense.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Needs {
    Nothing,
    /// A site with a program, which may be `scrimp php`.
    Program,
    /// A site that runs the program of `shop.rs`.
    OwnProgram,
    Kind(Kind),
    /// Two balancers with the built-in proxy, because nginx and HAProxy lack a key.
    Proxies,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) text: &'static str,
    pub(super) quality: Quality,
    needs: Needs,
}

impl Change {
    /// A release that differs from the plain one only in its number.
    pub(super) const NONE: Self = Self { text: "", quality: Quality::Good, needs: Needs::Nothing };

    /// Returns all changes of one quality.
    pub(super) fn all(quality: Quality) -> impl Iterator<Item = Self> {
        let groups = match quality {
            Quality::Good => GOOD,
            Quality::Broken => BROKEN,
            Quality::Wrong => WRONG,
        };
        groups.iter().flat_map(move |&(needs, texts)| texts.iter().map(move |text| Self { text, quality, needs }))
    }

    /// Returns the first change of a quality that has exactly this text.
    pub(super) fn find(quality: Quality, text: &str) -> Self {
        Self::all(quality).find(|change| change.text == text).unwrap_or_else(|| panic!("no change is {text}"))
    }

    pub(super) fn fits(self, setup: Setup) -> bool {
        match self.needs {
            Needs::Nothing => true,
            Needs::Program => setup.kind != Kind::Files,
            Needs::OwnProgram => matches!(setup.kind, Kind::AutoPort | Kind::FixedPort),
            Needs::Kind(kind) => setup.kind == kind,
            Needs::Proxies => setup.balancers == [Mode::Proxy; 2],
        }
    }

    pub(super) fn parse(self) -> Value {
        toml::from_str(&self.text.replace("; ", "\n")).unwrap_or_else(|error| panic!("{}: {error}", self.text))
    }
}

pub(super) const ERROR_ON_EACH_PAGE: &str = "code.routes = ['* * 500']";
pub(super) const MISSING_CART: &str = "code.routes = ['* /cart 404']";
pub(super) const REDIRECT_TO_ITSELF: &str = "code.routes = ['* * 302 SELF']";
pub(super) const HTTPS_ONLY: &str = "code.routes = ['* * https']";
pub(super) const MISSING_INDEX: &str = "code.remove = ['public/index.html']";
pub(super) const MISTYPED_AUTH: &str = "app.auth = 'atuh.example'";
pub(super) const OTHER_PORT: &str = "app.port = 8001";
pub(super) const UNKNOWN_CANONICAL: &str =
    "app.domains = ['shop.example', 'www.shop.example', 'new.example']; app.canonical = 'new.example'";

type Groups = &'static [(Needs, &'static [&'static str])];

const GOOD: Groups = &[
    (
        Needs::Nothing,
        &[
            "",
            "app.canonical = 'shop.example'",
            "app.canonical = 'www.shop.example'",
            "app.domains = ['www.shop.example', 'shop.example']",
            "app.domains = ['shop.example', 'www.shop.example', 'new.example']; app.canonical = 'new.example'; \
             code.hosts = ['shop.example', 'www.shop.example', 'new.example']",
            "app.smoke-test = 'unset'",
            "app.health = 'unset'",
            // The visitor has this address, and knows this password.
            "app.clients = ['10.77.0.4']",
            "app.users = 'visitor.users'",
            "app.rule = [{ path = '/cart', users = 'visitor.users' }]",
            "app.rule = [{ path = '/cart', redirect = '/about/team' }]",
            "app.rule = [{ path = '/cart', redirect = '/about/team' }]; code.routes = ['* /cart 404']; \
             code.remove = ['public/cart.html']",
            "app.headers = { X-Frame-Options = 'DENY' }; app.compress = true; app.max-body = '25MB'",
            "app.cache = '1m'",
        ],
    ),
    (
        Needs::Program,
        &[
            "code.routes = ['* /cart 302 /about/team']",
            "code.routes = ['shop.example * 301 http://www.shop.example/SELF']",
            "code.routes = ['* /cart slow']",
            "worker.command = ['sleep', '1000']",
        ],
    ),
    (Needs::OwnProgram, &["code.start = 'slow'", "code.start = 'loopback'"]),
    (Needs::Kind(Kind::Files), &["app.fallback = '/index.html'; code.remove = ['public/cart.html']"]),
    (Needs::Proxies, &["app.dotfiles = 'deny'", "app.rule = [{ path = '/robots.txt', exact = true, respond = 200 }]"]),
];

/// Each defect shows from the program's start. One that appears under traffic fails requests in any deploy.
const BROKEN: Groups = &[
    (
        Needs::Program,
        &[
            ERROR_ON_EACH_PAGE,
            MISSING_CART,
            REDIRECT_TO_ITSELF,
            HTTPS_ONLY,
            "code.routes = ['* /cart https']",
            "code.routes = ['* /cart 302 https://www.shop.example/about/team']",
            "code.routes = ['* /cart 500']",
            "code.routes = ['* / 503']",
            "code.routes = ['* / 403']",
            "code.routes = ['* /cart hang']",
            "code.routes = ['* /about/ 500']",
            "code.routes = ['* /cart 302 /missing']",
            "code.routes = ['* /about/ 302 /about']",
            "code.routes = ['* * 301 https://shop.example/SELF']",
            "code.routes = ['shop.example * 302 http://www.shop.example/SELF', '* * 302 http://shop.example/SELF']",
            "code.routes = ['shop.example * 302 http://www.shop.example/SELF', '* /cart 500']",
            "code.hosts = ['www.shop.example']",
            "code.hosts = ['shop.example']",
            "worker.command = ['false']",
        ],
    ),
    (
        Needs::OwnProgram,
        &[
            "code.start = 'exit'",
            "code.start = 'never'",
            "code.start = 'other port'",
            "code.routes = ['* /cart close']",
            "code.routes = ['* / truncate']",
        ],
    ),
    (Needs::Kind(Kind::Php), &["code.remove = ['public/index.php']", "code.remove = ['routes']"]),
    (
        Needs::Kind(Kind::Files),
        &[
            MISSING_INDEX,
            "code.remove = ['public/cart.html']",
            "code.remove = ['public/about/index.html']",
            "code.remove = ['public/up']",
            "code.remove = ['public']",
            "code.hide = ['public/index.html']",
        ],
    ),
];

const WRONG: Groups = &[
    (
        Needs::Nothing,
        &[
            "app.name = 'store'",
            "app.protocol = 'https'",
            "app.protocol = 'h2c'; app.health = 'unset'",
            OTHER_PORT,
            "app.address = '127.0.0.2'",
            "app.address = '10.77.0.99'",
            "app.listen = 8080",
            "app.listen = 22",
            "app.domains = ['shop.example']",
            "app.domains = ['new.example']",
            "app.domains = ['*.shop.example']",
            "app.domains = ['new.example', 'shop.example', 'www.shop.example']",
            "app.domains = ['shop.example', 'www.shop.example', 'blog.example']",
            "app.domains = 'unset'",
            "app.path = '/cart'; app.smoke-test = 'unset'",
            "app.path = '/about'; app.strip-path = true; app.smoke-test = '/about/team'",
            "app.path = '/about'; app.strip-path = true; app.rewrite-location = false; app.smoke-test = '/about'",
            "app.internal = true; app.domains = 'unset'",
            "app.health = '/missing'",
            "app.health = { path = '/up', status = 204 }",
            "app.health = { path = '/up', interval = '1h' }",
            "app.smoke-test = ['/', '/missing']",
            "app.smoke-test = 'off'",
            "app.weight = 1",
            "app.policy = 'cookie'",
            "app.priority = 9",
            "app.compress = true; app.headers = { Content-Type = 'image/png' }",
            "app.buffer-requests = false",
            "app.drain-grace = '1day'",
            // The visitor has up to two requests open at a balancer, and nginx rejects those above the limit.
            "app.connections = 3",
            "app.connections = 3; app.challenge = true",
            "app.connection-bandwidth = 10000",
            "app.bandwidth = 10000",
            UNKNOWN_CANONICAL,
            "app.dotfiles = 'deny'",
            "app.cache = '24h'; app.cache-ignore = 'session'",
            "app.clients = ['192.0.2.0/24']",
            "app.clients = 'none'",
            "app.rate = '1/h'; app.burst = 1",
            // The visitor needs the right password here too, because wrong ones would lock it out for a minute.
            "app.users = 'visitor.users'",
            MISTYPED_AUTH,
            "app.max-body = 1",
            "app.request-headers = { X-Tenant = 'unknown' }",
            "app.headers = { Location = '/about' }",
            "app.rule = [{ path = '/', respond = { status = 503, body = 'maintenance' } }]",
            "app.rule = [{ path = '/cart', exact = true, respond = 404 }]",
            "app.rule = [{ path = '/', methods = 'GET', respond = 405 }]",
            "app.rule = [{ path = '/', extensions = 'html', respond = 404 }]",
            "app.rule = [{ path = '/cart', respond = 302, headers = { Location = '/cart' } }]",
            "app.rule = [{ path = '/cart', redirect = '/missing' }]",
            "app.rule = [{ path = '/cart', redirect = 'http://www.shop.example/cart' }]",
            "app.rule = [{ path = '/cart', redirect = 'https://shop.example/about/team' }]",
            "app.rule = [{ path = '/about/', redirect = '/about' }]",
            "app.rule = [{ path = '/', redirect = 'https://other.example/*' }]",
            "app.rule = [{ path = '/cart', clients = 'none' }]",
            "app.rule = [{ path = '/cart', rate = '1/h', burst = 1 }]",
            "app.rule = [{ path = '/up', users = 'visitor.users' }]",
            "app.rule = [{ path = '/cart', auth = 'atuh.example' }]",
            "app.rule = [{ path = '/cart', max-body = 1, cache = '24h' }]",
            "app.rule = [{ path = '/cart', request-headers = { X-Tenant = 'unknown' } }]",
            "app.connections = 3; app.rule = [{ path = '/cart', challenge = true }]",
            "use.app = 'missing'; use.port = 5432",
            "use.app = 'missing'; use.socket = '/run/missing.sock'",
        ],
    ),
    (
        Needs::Program,
        &[
            "app.port = 'unset'; app.socket = '/run/shop.sock'",
            "app.protocol = 'tcp'; app.proxy-protocol = 'v2'; app.listen = 8080; app.domains = 'unset'; \
             app.health = 'unset'; app.smoke-test = 'unset'",
            "app.canonical = 'shop.example'; code.routes = ['shop.example * 301 http://www.shop.example/SELF']",
            "app.response-timeout = '50ms'; code.routes = ['* /cart slow']",
            "app.rule = [{ path = '/cart', response-timeout = '50ms' }]; code.routes = ['* /cart slow']",
            "app.domains = ['shop.example']; app.auth-path = '/cart'",
            "app.program = 'jobs'; worker.command = ['sleep', '1000']",
            "program.name = 'store'",
            "program.command = ['sleep', '1000']",
            "program.directory = 'public'",
            "program.environment-file = 'staging.env'",
            "program.user = 'other'",
            "program.stop-timeout = '1s'",
        ],
    ),
    (
        Needs::Kind(Kind::FixedPort),
        &["app.port = 'auto'", "app.health = { path = '/up', port = 9000 }", "use.app = 'missing'; use.port = 8000"],
    ),
    (
        Needs::Kind(Kind::Files),
        &[
            "app.files = 'public/about'; app.health = 'unset'",
            "app.fallback = '/missing.html'; code.remove = ['public/cart.html']",
            "app.files = 'unset'; app.port = 'unset'; app.backends = 'docker:'; app.name = 'unset'; \
             app.domains = 'unset'; app.health = 'unset'; app.smoke-test = 'unset'",
        ],
    ),
];

/// The keys of a site file that no change has, each with the reason.
const KEYS_NOT_VARIED: [(&str, &str); 3] = [
    ("release.directory", "`scrimp deploy` writes it, and each deploy has another value"),
    ("release.variables", "`scrimp deploy` writes it, and refuses a file that has it"),
    ("release.outdated", "the applier writes it, and `scrimp deploy` refuses a file that has it"),
];

/// Adds the keys below a node of the JSON Schema `root` to `keys`, as in `app.rule.path`.
fn add_schema_keys(root: &Value, node: &Value, prefix: &str, keys: &mut BTreeSet<String>) {
    let referenced = node["$ref"].as_str().and_then(|reference| root.pointer(&reference[1..]));
    let alternatives = node["anyOf"].as_array().into_iter().flatten();
    for same_key in referenced.into_iter().chain(node.get("items")).chain(alternatives) {
        add_schema_keys(root, same_key, prefix, keys);
    }

    for (name, child) in node["properties"].as_object().into_iter().flatten() {
        keys.insert(format!("{prefix}{name}"));
        add_schema_keys(root, child, &format!("{prefix}{name}."), keys);
    }
}

/// Adds the keys to which a parsed change gives a value to `keys`.
fn add_changed_keys(value: &Value, prefix: &str, keys: &mut BTreeSet<String>) {
    for entry in value.as_array().into_iter().flatten() {
        add_changed_keys(entry, prefix, keys);
    }

    for (name, child) in value.as_object().into_iter().flatten().filter(|(_, child)| *child != "unset") {
        keys.insert(format!("{prefix}{name}"));
        add_changed_keys(child, &format!("{prefix}{name}."), keys);
    }
}

#[test]
fn each_key_of_a_site_file_gets_a_wrong_value() {
    let schema = fs::read_to_string(repository("deploy/schema/site.json")).unwrap();
    let schema: Value = serde_json::from_str(&schema).unwrap();
    let mut known = BTreeSet::new();
    add_schema_keys(&schema, &schema, "", &mut known);

    let mut varied: BTreeSet<String> = KEYS_NOT_VARIED.iter().map(|(key, _)| (*key).to_owned()).collect();
    for change in Change::all(Quality::Wrong) {
        add_changed_keys(&change.parse(), "", &mut varied);
    }

    // Skip the tables themselves, such as `app`.
    let missing: Vec<_> = known.difference(&varied).filter(|key| key.contains('.')).collect();
    assert!(missing.is_empty(), "add a value to WRONG, or a reason to KEYS_NOT_VARIED, for {missing:?}");

    // scrimp refuses a file with an unknown key, so a change with a mistyped key would prove nothing.
    let is_in_schema = |key: &&String| !["code", "worker", "headers."].iter().any(|part| key.contains(part));
    let unknown: Vec<_> = varied.difference(&known).filter(is_in_schema).collect();
    assert!(unknown.is_empty(), "a site file has no keys {unknown:?}");
}
