//! Fuzzes request paths against access rules. If the proxy lets a path pass unprotected, no backend server may
//! interpret it as a protected path, however that server normalizes paths.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use scrimp_model::app::{Clients, Rule};
use scrimp_model::name::Port;
use scrimp_model::path::RequestPath;
use scrimp_model::path::merge_first_slashes;
use scrimp_pools::pool::{HttpRoutes, PoolInputs, Pools, PortRoutes};

use crate::proxy::roster;
use crate::{Node, http_app};

/// Input bytes from 128 on expand to these parts of a path, so that a short input already makes a tricky path.
const PARTS: [&str; 31] = [
    "/",
    "/",
    "/",
    "/admin",
    "/admin",
    "/app",
    "/pub",
    "/a",
    "/b",
    "admin",
    "ADMIN",
    "%61dmin",
    "%2561dmin",
    "/..",
    "/.",
    "%2e",
    "%2f",
    "%252f",
    "%5c",
    "\\",
    ";",
    "%3b",
    "%3f",
    "?",
    "/one",
    "/hook",
    "/api",
    ".sql",
    "%2eSQL",
    ".css",
    "?_method=x",
];

/// The path prefixes that access rules deny to all clients. Those below `/app` belong to an application with
/// `strip-path`, whose backend gets the path without `/app`.
const PROTECTED: [&str; 4] = ["/admin", "/a/b", "/app/admin", "/app/app"];

/// A path that an access rule allows for all clients, although its parent `/admin` is denied.
const OPEN: &str = "/admin/pub";

/// A path that an exact-match access rule allows, although its parent `/admin` is denied. Other spellings of it stay
/// denied.
const HOOK: &str = "/admin/hook";

/// A path that an exact-match access rule denies. The paths below it stay allowed.
const ONE: &str = "/one";

/// A path prefix that an access rule denies for all methods except OPTIONS.
const API: &str = "/api";

static ROUTES: LazyLock<Arc<HttpRoutes>> = LazyLock::new(|| {
    let port = Port::new(8000).unwrap();
    let app = |name, at, path| http_app(name, port, SocketAddr::from(([127, 0, 0, 1], at)), &[], path);
    let mut site = app("site", 8001, "/");
    let mut stripped = app("stripped", 8002, "/app");

    let rule = |path: &str, clients| Rule { clients: Some(clients), ..Rule::new(path.parse().unwrap()) };
    for path in PROTECTED {
        let app = if path.starts_with("/app/") { &mut stripped } else { &mut site };
        app.settings_mut().rules.push(rule(path, Clients::none()));
    }

    site.settings_mut().rules.push(rule(OPEN, Clients::any()));
    let [sql, css] = ["sql", "css"].map(|name| [name.parse().unwrap()].into());
    site.settings_mut().rules.extend([
        Rule { exact: true, ..rule(HOOK, Clients::any()) },
        Rule { exact: true, ..rule(ONE, Clients::none()) },
        Rule { extensions: sql, ..rule("/", Clients::none()) },
        Rule { extensions: css, max_body: "1".parse().ok(), ..Rule::new("/admin".parse().unwrap()) },
        rule(API, Clients::none()),
        Rule { methods: ["OPTIONS".parse().unwrap()].into(), ..rule(API, Clients::any()) },
    ]);
    assert_eq!(site.check(), []);

    stripped.settings_mut().strip_path = true;

    let roster = roster(&[Node::new(1, vec![site, stripped])]);
    match Pools::default().next(&roster, &PoolInputs::default(), Instant::now()).tcp_port_routes(port) {
        Some(PortRoutes::Http(routes)) => Arc::clone(routes),
        other => panic!("no routes: {other:?}"),
    }
});

pub(super) fn check(bytes: &[u8]) {
    passes(bytes);
}

/// Builds a request target from `bytes`, and returns whether the proxy lets all clients request it. Panics if it does
/// although some server would interpret the forwarded path as a protected one.
pub fn passes(bytes: &[u8]) -> bool {
    let target = target_of(bytes);
    let target = merge_first_slashes(&target);
    let method = ["GET", "OPTIONS", "options"][bytes.len() % 3];

    let Ok(Some(pool)) = ROUTES.route("a.example", &RequestPath::read(target)) else { return false };
    let table = pool.rules.as_ref().unwrap();
    if table.find(method, &RequestPath::read(target), false).guard.clients.is_some() {
        return false;
    }

    let (prefix, sent) = if table.strip_path {
        let Ok(path) = scrimp_model::fate::without_prefix(&RequestPath::read(target), &table.prefix) else {
            return false;
        };
        (table.prefix.as_str(), path)
    } else {
        ("", target.split('?').next().unwrap().to_owned())
    };
    assert!(sent.starts_with('/') && !sent.starts_with("//"), "{target} is sent as {sent}");

    let overrides_method = target.split_once('?').is_some_and(|(_, query)| query.starts_with("_method="));
    let is_preflight = method == "OPTIONS" && !overrides_method;

    // Try every combination of the path normalization steps that a backend server might apply. Each bit of `server`
    // enables one step.
    for server in 0..1 << STEPS.len() {
        let steps = STEPS.iter().enumerate().filter(|(at, _)| server >> at & 1 == 1);
        let path = steps.fold(sent.clone(), |path, (_, step)| step(&path));
        let path = merge_slashes(&format!("{prefix}{path}/")).to_ascii_lowercase();

        assert!(
            !is_protected(&path, prefix, is_preflight) || path.starts_with(OPEN) || sent == HOOK,
            "{method} {target} passes, but server {server:#b} reads {path}"
        );
    }

    true
}

/// Expands the fuzzer's input to a request target that begins with a slash.
fn target_of(bytes: &[u8]) -> String {
    let mut target = String::new();
    for byte in bytes {
        match byte {
            128.. => target.push_str(PARTS[usize::from(byte - 128) % PARTS.len()]),
            b'!'..=b'~' if *byte != b'#' => target.push(char::from(*byte)),
            // Skip `#`, spaces and control bytes: the proxy rejects a request with one of them in its target.
            _ => {}
        }
    }

    if target.starts_with('/') { target } else { format!("/{target}") }
}

/// Returns whether an access rule denies `path`, which is normalized and ends with a slash. Only the rules of the
/// application that got the request apply. `prefix` is that application's path, which the proxy has stripped, or empty
/// for the application at `/`.
fn is_protected(path: &str, prefix: &str, is_preflight: bool) -> bool {
    let is_stripped = !prefix.is_empty();
    let mut own_rules = PROTECTED.iter().filter(|rule| rule.starts_with("/app/") == is_stripped);
    if own_rules.any(|rule| path.starts_with(&format!("{rule}/"))) {
        return true;
    }

    // The remaining access rules (by method, exact path or file extension) exist only in the application at `/`, which
    // strips no prefix.
    if is_stripped {
        return false;
    }
    match path.strip_prefix(API) {
        Some(rest) if rest.starts_with('/') => !is_preflight,
        _ => path.strip_suffix('/') == Some(ONE) || path.ends_with(".sql/"),
    }
}

/// The steps that a server may take to normalize a path, in order. Each subset of them simulates one kind of server.
const STEPS: [fn(&str) -> String; 7] =
    [cut_parameters, decode, decode, |path| path.replace('\\', "/"), cut_parameters, merge_slashes, resolve_dots];

fn cut_parameters(path: &str) -> String {
    path.split('/').map(|segment| segment.split(';').next().unwrap()).collect::<Vec<_>>().join("/")
}

fn decode(path: &str) -> String {
    let mut pieces = path.split('%');
    let mut decoded = pieces.next().unwrap().to_owned();
    for piece in pieces {
        let digits = piece.get(..2).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
        decoded.push(digits.map_or('%', |digits| char::from(u8::from_str_radix(digits, 16).unwrap())));
        decoded.push_str(&piece[digits.map_or(0, str::len)..]);
    }
    decoded
}

fn merge_slashes(path: &str) -> String {
    let mut characters: Vec<char> = path.chars().collect();
    characters.dedup_by(|a, b| *a == '/' && *b == '/');
    characters.into_iter().collect()
}

fn resolve_dots(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}
