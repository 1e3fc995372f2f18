//! The direction of imports. Within a crate the compiler does not check it: this does. `name` to `report`, `pool` and
//! `proxy` are a crate of their own, `dataplane`, for how it is built; to this they are rooms like the others.
//!
//! ```text
//!  5 edge     main demo tools
//!  4 wiring   node
//!  3 meaning  config
//!  2 rooms    seed list gossip proxy generate health notice https command admin migrate     never name each other
//!  1 pure     pool, and below it balance
//!  0 leaves   name path app member backend certificate report account address document dns heartbeat http_client inherited local_address log cli time unverified watched
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const LAYERS: &[(&str, u8)] = &[
    ("name", 0),
    ("path", 0),
    ("app", 0),
    ("member", 0),
    ("backend", 0),
    ("certificate", 0),
    ("report", 0),
    ("account", 0),
    ("address", 0),
    ("document", 0),
    ("dns", 0),
    ("http_client", 0),
    ("heartbeat", 0),
    ("inherited", 0),
    ("local_address", 0),
    ("log", 0),
    ("time", 0),
    ("unverified", 0),
    ("watched", 0),
    ("pool", 1),
    ("balance", 1),
    ("seed", 2),
    ("list", 2),
    ("gossip", 2),
    ("proxy", 2),
    ("generate", 2),
    ("health", 2),
    ("notice", 2),
    ("https", 2),
    ("command", 2),
    ("admin", 2),
    ("migrate", 2),
    ("cli", 0),
    ("config", 3),
    ("node", 4),
    ("tools", 5),
    ("demo", 5),
    ("main", 5),
    ("lib", 5),
];

/// The files and folders in `dataplane/proxy`, from the bottom up. Each may import only those above it in this list:
/// from the levels before its own, and from the left of its own level.
const PROXY_LEVELS: &[(&str, &[&str])] = &[
    (
        "helpers",
        &[
            "settings",
            "decimal",
            "lru",
            "hosts",
            "holder",
            "notify",
            "visited",
            "idle",
            "attempts",
            "proxy_protocol",
            "failures",
            "request_log",
        ],
    ),
    ("sockets", &["body_memory", "discard", "stream", "alarm", "throttle", "buffer", "tls"]),
    ("shared state", &["clients", "admission", "temporary_file", "shared", "dial", "removal", "listen"]),
    ("messages", &["http", "http2/hpack", "http2/frames", "http2/meter", "http2/receive_window"]),
    (
        "connections to backends",
        &["upstream", "http2/wire", "http2/connections", "udp/socket", "udp/flows", "udp/flow"],
    ),
    ("a worker's state", &["worker"]),
    ("copying bytes", &["tcp/splice", "tcp/relay", "tcp/tunnel"]),
    (
        "requests to backends",
        &[
            "attempt",
            "compress",
            "limited",
            "upload",
            "hold",
            "http1/backlog",
            "http1/exchange",
            "http2/incoming_body",
            "http2/exchange",
            "forward",
        ],
    ),
    ("serving clients", &["tcp", "udp", "http2", "http1"]),
    ("threads", &["manager", "memory", "serve"]),
];

/// Files that decide and touch nothing.
const PURE: &[&str] = &[
    "dataplane/name.rs",
    "dataplane/path.rs",
    "dataplane/app.rs",
    "dataplane/app/limits.rs",
    "dataplane/member.rs",
    "dataplane/backend.rs",
    "dataplane/backend/bandwidth.rs",
    "dataplane/backend/condition.rs",
    "dataplane/backend/refusals.rs",
    "dataplane/backend/responses.rs",
    "dataplane/certificate.rs",
    "dataplane/certificate/managed.rs",
    "dataplane/certificate/self_signed.rs",
    "dataplane/report.rs",
    "dataplane/pool.rs",
    "dataplane/pool/allow.rs",
    "dataplane/pool/claims.rs",
    "dataplane/pool/destination.rs",
    "dataplane/pool/endpoint.rs",
    "dataplane/pool/https.rs",
    "dataplane/pool/local_ports.rs",
    "dataplane/pool/offers.rs",
    "dataplane/pool/routes.rs",
    "dataplane/balance.rs",
    "dataplane/balance/hash.rs",
    "dataplane/balance/least_connections.rs",
    "dataplane/balance/random.rs",
    "dataplane/balance/round_robin.rs",
    "dataplane/balance/tried.rs",
    "dataplane/balance/two_choices.rs",
    "admin/events.rs",
    "admin/history.rs",
    "gossip/cluster_key.rs",
    "gossip/codec.rs",
    "gossip/core.rs",
    "gossip/core/extension.rs",
    "gossip/core/address.rs",
    "gossip/core/echo.rs",
    "gossip/core/clock.rs",
    "gossip/core/feedback.rs",
    "gossip/core/firewall.rs",
    "gossip/core/guard.rs",
    "gossip/core/join.rs",
    "gossip/core/leave.rs",
    "gossip/core/records.rs",
    "gossip/core/publish.rs",
    "gossip/identity.rs",
    "gossip/invitation.rs",
    "gossip/message.rs",
    "gossip/noise.rs",
    "gossip/peer_keys.rs",
    "gossip/record.rs",
    "gossip/replay.rs",
    "gossip/seal.rs",
    "https/chains.rs",
    "https/clock.rs",
    "https/core.rs",
    "https/core/name.rs",
    "https/finding.rs",
    "https/keys.rs",
    "https/names.rs",
    "https/redirects.rs",
    "https/quota.rs",
    "generate/model.rs",
    "generate/model/secure.rs",
    "generate/paths.rs",
    "migrate.rs",
    "migrate/caddy.rs",
    "migrate/caddy/proxy.rs",
    "migrate/caddy/tls.rs",
    "migrate/json.rs",
    "migrate/nginx.rs",
    "migrate/nginx/location.rs",
    "migrate/nginx/parse.rs",
    "migrate/nginx/scope.rs",
    "migrate/nginx/stream.rs",
    "migrate/nginx/upstream.rs",
    "migrate/notes.rs",
    "migrate/plan.rs",
    "migrate/print.rs",
    "migrate/scrimplb.rs",
    "notice/answers.rs",
    "list/answers.rs",
    "list/line.rs",
    "list/place.rs",
    "notice/planner.rs",
    "dataplane/proxy/hosts.rs",
    "dataplane/proxy/tls/challenge.rs",
    "dataplane/proxy/tls/hello.rs",
    "dataplane/proxy/tls/names.rs",
    "dataplane/proxy/tls/refusal.rs",
    "dataplane/proxy/http/body.rs",
    "dataplane/proxy/http/chunked.rs",
    "dataplane/proxy/http/names.rs",
    "dataplane/proxy/http/write.rs",
    "dataplane/proxy/http/head.rs",
    "dataplane/proxy/http/head/fields.rs",
    "dataplane/proxy/http/head/host.rs",
    "dataplane/proxy/http/head/request.rs",
    "dataplane/proxy/http/head/response.rs",
    "dataplane/proxy/http/head/rules.rs",
    "dataplane/proxy/http2/frames.rs",
    "dataplane/proxy/http2/hpack.rs",
    "dataplane/proxy/http2/validate.rs",
    "dataplane/proxy/http2/meter.rs",
    "dataplane/proxy/http/page.rs",
    "dataplane/proxy/proxy_protocol.rs",
    "dataplane/proxy/request_log/line.rs",
    "dataplane/proxy/udp/flows.rs",
];

/// Names that do not appear in files without input and output.
const WORLD: &[&str] = &[
    "tokio::net",
    "tokio::time",
    "tokio::fs",
    "tokio::spawn",
    "std::fs",
    "std::net::TcpListener",
    "UdpSocket",
    "Instant::now",
    "SystemTime::now",
    "std::env",
    "sleep(",
    ".await",
];

fn sources() -> Vec<(String, String)> {
    fn walk(folder: &Path, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                walk(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut found = Vec::new();
    walk(&root, &mut found);
    // These files are no part of the program.
    let is_for_tests =
        |path: &Path| path.ends_with("testing.rs") || path.to_string_lossy().contains("/gossip/simulation");
    found.retain(|path| !is_for_tests(path) && !path.ends_with("build.rs"));
    found.sort();
    assert!(found.len() > 20, "the sources are not where they are looked for");
    found
        .into_iter()
        .map(|path| {
            let text = fs::read_to_string(&path).unwrap();
            // Tests at the bottom of a file may use what they like.
            let code = text.split("#[cfg(test)]\nmod tests").next().unwrap().to_owned();
            (path.strip_prefix(&root).unwrap().to_str().unwrap().to_owned(), code)
        })
        .collect()
}

fn room(file: &str) -> &str {
    let file = file.strip_prefix("dataplane/").unwrap_or(file);
    file.split(['/', '.']).next().unwrap()
}

/// The rooms that a file names: `crate::ROOM` and `scrimp::ROOM`.
fn named_rooms(file: &str, code: &str) -> Vec<(usize, String)> {
    let mut named = Vec::new();
    // Only the program outside the library says `scrimp::`; inside, those are words in texts.
    let prefix = if file == "main.rs" { "scrimp::" } else { "crate::" };
    for (number, line) in code.lines().enumerate() {
        let line = line.split("//").next().unwrap_or_default();
        for (at, _) in line.match_indices(prefix) {
            let rest = &line[at + prefix.len()..];
            let word = |text: &str| {
                text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>()
            };
            match rest.strip_prefix('{') {
                Some(list) => named.extend(list.split(',').map(|item| (number + 1, word(item)))),
                None => named.push((number + 1, word(rest))),
            }
        }
    }
    named
}

#[test]
fn rooms_name_only_what_is_below_them() {
    let layers: BTreeMap<&str, u8> = LAYERS.iter().copied().collect();
    let (mut wrong, mut checked) = (Vec::new(), 0);
    for (file, code) in sources() {
        let mine = room(&file);
        let is_root = file == "lib.rs";
        assert!(
            is_root || !code.contains("scrimp_dataplane"),
            "src/{file} names its crate: its rooms are `crate::` too"
        );
        let my_layer = *layers.get(mine).unwrap_or_else(|| panic!("{file}: its room has no layer: add it to LAYERS"));
        for (line, named) in named_rooms(&file, &code) {
            let Some(layer) = layers.get(named.as_str()) else { continue };
            checked += 1;
            // A pool holds the policy that chooses in it; the policy knows nothing of pools. The edge knows itself.
            let is_allowed =
                named == mine || *layer < my_layer || my_layer == 5 || (mine, named.as_str()) == ("pool", "balance");
            // Leaves are nouns; those of one layer may name each other.
            if !is_allowed && (my_layer, *layer) != (0, 0) {
                wrong.push(format!("src/{file}:{line} names {named}"));
            }
        }
    }
    assert!(checked > 50, "only {checked} imports were recognised");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns the paths in `crate::proxy` that a file names, with their lines. `crate::proxy::http::{body, page::Page}`
/// names `http/body` and `http/page/Page`.
fn proxy_paths(code: &str) -> Vec<(usize, String)> {
    let code: Vec<&str> = code.lines().map(|line| line.split("//").next().unwrap_or_default()).collect();
    let code = code.join("\n");
    let mut paths = Vec::new();
    for (at, prefix) in code.match_indices("crate::proxy::") {
        let rest = &code[at + prefix.len()..];
        let end = rest.find(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | ':')).unwrap_or(rest.len());
        let (path, rest) = rest.split_at(end);
        let items = match rest.strip_prefix('{') {
            Some(list) => list.split('}').next().unwrap_or_default().split(',').map(str::trim).collect(),
            None => vec![""],
        };
        let line = code[..at].matches('\n').count() + 1;
        paths.extend(items.into_iter().map(|item| (line, format!("{path}{item}").replace("::", "/"))));
    }
    paths
}

#[test]
fn proxy_files_import_only_lower_levels() {
    let order: Vec<&str> = PROXY_LEVELS.iter().flat_map(|(_, entries)| entries.iter().copied()).collect();
    // The longest entry counts, so that `http2/frames` can be on another level than the rest of `http2`.
    let position = |path: &str| {
        let contains =
            |entry: &str| path.strip_prefix(entry).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        (0..order.len()).filter(|at| contains(order[*at])).max_by_key(|at| order[*at].len())
    };
    let (mut wrong, mut checked) = (Vec::new(), 0);
    for (file, code) in sources() {
        let Some(path) = file.strip_prefix("dataplane/proxy/").and_then(|path| path.strip_suffix(".rs")) else {
            continue;
        };
        let mine = position(path).unwrap_or_else(|| panic!("src/{file} has no level: add it to PROXY_LEVELS"));
        assert!(!code.contains("\nuse super::"), "src/{file} imports from `super`: write `crate::proxy`");
        for (line, named) in proxy_paths(&code) {
            checked += 1;
            if position(&named).is_none_or(|level| level > mine) {
                wrong.push(format!("src/{file}:{line} imports {named}, which is not below {}", order[mine]));
            }
        }
    }
    assert!(checked > 100, "only {checked} imports were recognised");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn pure_files_touch_nothing() {
    let sources: BTreeMap<String, String> = sources().into_iter().collect();
    let mut wrong = Vec::new();
    for file in PURE {
        let code = sources.get(*file).unwrap_or_else(|| panic!("{file} is gone: mend PURE"));
        for (number, line) in code.lines().enumerate() {
            let line = line.split("//").next().unwrap_or_default();
            for word in WORLD.iter().filter(|word| line.contains(**word)) {
                wrong.push(format!("src/{file}:{} names {word}", number + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn only_the_edge_reads_the_environment() {
    // Settings of scrimp's are the edge's. What Amazon's own tools read (`AWS_…`) is read where they are used.
    let allowed = ["config", "demo", "tools", "log", "address"];
    let is_amazons = |file: &str| file == "seed/s3.rs";
    // Here an older process or systemd has set the variables.
    let is_service = |file: &str| ["node/takeover.rs", "node/upgrade.rs", "node/watchdog.rs"].contains(&file);
    for (file, code) in sources() {
        if !allowed.contains(&room(&file)) && !is_amazons(&file) && !is_service(&file) {
            for (number, line) in code.lines().enumerate() {
                assert!(!line.contains("env::var"), "src/{file}:{} reads the environment", number + 1);
            }
        }
    }
}

#[test]
fn one_file_alone_may_do_what_the_compiler_cannot_check() {
    // `unsafe` is denied for all; who wants it has to say so in the code, and here.
    let sources = sources();
    let names = sources.iter().filter(|(_, code)| code.contains("unsafe_code")).map(|(file, _)| file.as_str());
    assert_eq!(names.collect::<Vec<_>>(), ["dataplane/proxy/memory.rs"]);
    let blocks = |code: &str| code.matches("unsafe {").count();
    assert_eq!(sources.iter().map(|(_, code)| blocks(code)).sum::<usize>(), 1);
}

#[test]
fn nothing_prints_with_a_macro_that_panics() {
    // They do when the disk is full or the reader has gone. `log::complain` and `tools::write_out` do not.
    for (file, code) in sources().into_iter().filter(|(file, _)| !file.ends_with("tests.rs")) {
        for (number, line) in code.lines().enumerate() {
            let prints = ["println!(", "print!(", "dbg!("].iter().any(|word| line.contains(word));
            assert!(!prints, "src/{file}:{} prints with a macro that panics", number + 1);
        }
    }
}
