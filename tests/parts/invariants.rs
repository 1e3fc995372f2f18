//! Checks the invariants of `src/ARCHITECTURE.md` that the compiler cannot check.

use std::fs;
use std::path::{Path, PathBuf};

/// The sentence with which the documentation of a module promises to do no I/O.
const NO_IO: &str = "This module does no I/O.";

/// Names that do not appear in code without I/O.
const IO_NAMES: &[&str] = &[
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

/// Returns the path below `src` and the code of each file of the program, without its tests.
pub(crate) fn sources() -> Vec<(String, String)> {
    fn walk(directory: &Path, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                walk(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    let root = support::repository("src");
    let mut found = Vec::new();
    walk(&root, &mut found);
    let mut files: Vec<_> = found.iter().map(|path| path.strip_prefix(&root).unwrap().to_str().unwrap()).collect();
    let is_outside_program = |part: &str| matches!(part, "tests" | "testing" | "simulation" | "build");
    files.retain(|file| !file.split(['/', '.']).any(is_outside_program));
    files.sort_unstable();
    assert!(files.len() > 200, "only {} files are in {}", files.len(), root.display());
    let read = |file: &str| {
        let text = fs::read_to_string(root.join(file)).unwrap();
        let end = ["#[cfg(test)]\nmod tests {", "#[cfg(test)]\npub(crate) mod tests {"]
            .iter()
            .find_map(|start| text.find(start));
        (file.to_owned(), text[..end.unwrap_or(text.len())].to_owned())
    };
    files.into_iter().map(read).collect()
}

/// Fails if the code of one of these files has one of `names` outside of comments.
fn assert_absent(sources: &[(String, String)], names: &[&str]) {
    let mut found = Vec::new();
    for (file, code) in sources {
        for (index, line) in code.lines().enumerate() {
            let line = line.split("//").next().unwrap_or_default();
            // These names of fields and methods only begin like the keyword `.await`.
            let line = line.replace(".awaited", "").replace(".awaits", "");
            let here = names.iter().filter(|name| line.contains(**name));
            found.extend(here.map(|name| format!("src/{file}:{} uses {name}", index + 1)));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Returns the table `[dependencies]` of a crate in `src`.
fn dependencies(name: &str) -> toml::Table {
    let manifest = fs::read_to_string(support::repository(&format!("src/{name}/Cargo.toml"))).unwrap();
    manifest.parse::<toml::Table>().unwrap()["dependencies"].as_table().unwrap().clone()
}

/// Cargo rejects only cycles. This test also rejects a dependency on a crate of the same or a higher layer.
#[test]
fn crates_use_only_lower_layers_of_the_map() {
    let map = fs::read_to_string(support::repository("src/ARCHITECTURE.md")).unwrap();
    let layer = |name: &str| -> u8 {
        let row = map.lines().find(|row| row.contains(&format!("| [{name}]({name}) |")));
        let row = row.unwrap_or_else(|| panic!("add the crate {name} to src/ARCHITECTURE.md"));
        row.split('|').nth(1).unwrap().trim().parse().unwrap()
    };
    let mut checked = 0;
    for (file, _) in sources() {
        let Some(name) = file.strip_suffix("/lib.rs") else { continue };
        for (dependency, settings) in &dependencies(name) {
            // Skip optional dependencies, which only the feature `testing` enables.
            let Some(used) = dependency.strip_prefix("scrimp-").filter(|_| settings.get("optional").is_none()) else {
                continue;
            };
            assert!(layer(used) < layer(name), "{name} uses {used}, which is not in a lower layer");
            checked += 1;
        }
    }
    assert!(checked > 50, "only {checked} dependencies were recognised");
}

/// These dependencies between crates are forbidden although the layers would allow them.
#[test]
fn crates_avoid_the_forbidden_imports() {
    let forbidden = [
        ("offer", "admin"),
        ("offer", "generate"),
        ("supervisor", "admin"),
        ("supervisor", "generate"),
        ("config", "proxy"),
        ("config", "pools"),
        ("gossip", "pools"),
        ("acme", "proxy"),
        ("acme", "generate"),
        // `acme` imports `replication`, so the restrictions of `acme` apply to `replication` too.
        ("replication", "proxy"),
        ("replication", "generate"),
    ];
    // The simulation of the gossip builds pools, with the feature `testing`.
    let is_found = |&(name, used): &(&str, &str)| {
        let is_for_simulation = |settings: &toml::Value| name == "gossip" && settings.get("optional").is_some();
        dependencies(name).get(&format!("scrimp-{used}")).is_some_and(|settings| !is_for_simulation(settings))
    };
    let found: Vec<_> = forbidden.into_iter().filter(is_found).collect();
    assert!(found.is_empty(), "move the common types down to model or report: {found:?}");
}

#[test]
fn modules_without_io_keep_their_promise() {
    let mut sources = sources();
    let crates = ["model/", "pools/", "translate/"];
    sources.retain(|(file, code)| crates.iter().any(|name| file.starts_with(name)) || code.contains(NO_IO));
    assert!(sources.len() > 100, "only {} files promise to do no I/O", sources.len());
    assert_absent(&sources, IO_NAMES);
}

/// Returns the last of the generic arguments with which `text` begins, after their `<`.
fn last_generic_argument(text: &str) -> &str {
    let mut depth = 0;
    let mut start = 0;
    for (at, character) in text.char_indices() {
        match character {
            '>' if text[..at].ends_with('-') => {}
            '>' if depth == 0 => return text[start..at].trim().trim_end_matches(','),
            '<' | '(' | '[' => depth += 1,
            '>' | ')' | ']' => depth -= 1,
            // Skip the trailing comma of a list that has several lines.
            ',' if depth == 0 && !text[at + 1..].trim_start().starts_with('>') => start = at + 1,
            _ => {}
        }
    }
    ""
}

/// Returns the numbers of the lines in which `code` has a `Result` whose error is a `String`.
fn lines_with_string_errors(code: &str) -> Vec<usize> {
    let starts = ["Result<", "Result::<", "Ok::<", "Err::<"].into_iter().flat_map(|start| code.match_indices(start));

    // `io::Result<String>` has only one argument, which is no error.
    let has_string_error =
        |arguments: &str| last_generic_argument(arguments) == "String" && !arguments.starts_with("String>");
    let found = starts.filter(|(at, start)| has_string_error(&code[at + start.len()..]));
    found.map(|(at, _)| code[..at].matches('\n').count() + 1).collect()
}

#[test]
fn crates_of_the_deploy_have_typed_errors() {
    let sample =
        "io::Result<String>\nResult<(u8, String), Failure>\nSender<Result<Vec<u8>, String>>\nResult<\nu8,\nString,\n>";
    assert_eq!(lines_with_string_errors(sample), [3, 4]);

    let crates = ["cli/", "deploy/", "node/", "offer/", "supervisor/"];
    let mut found = Vec::new();
    for (file, code) in sources().into_iter().filter(|(file, _)| crates.iter().any(|start| file.starts_with(start))) {
        found.extend(lines_with_string_errors(&code).into_iter().map(|line| format!("src/{file}:{line}")));
    }
    assert!(found.is_empty(), "return an enum, or a `Failure` if only a user reads the error: {found:#?}");
}

/// Another user may be able to redirect a path, so files must be opened through `scrimp_sys::paths`. Only the listed
/// source files may open paths directly.
#[test]
fn paths_are_opened_in_one_place() {
    let allowed = [
        "sys/paths.rs",
        // Fixed paths of the system: /proc, /sys, /etc/hosts, /etc/resolv.conf and the journal.
        "sys/procfs.rs",
        "sys/dns.rs",
        "spot/watch.rs",
        "external-discovery/admission.rs",
        "supervisor/process/family.rs",
        "supervisor/process/output.rs",
        // The node's own directories: for its state, for its admin socket, and that of the generated file.
        "sys/state_file.rs",
        "depot/disk.rs",
        "depot/parcels.rs",
        "admin/bind.rs",
        "generate/target.rs",
        "generate/nginx.rs",
        // The files of nginx and HAProxy, whose master processes read them as root.
        "generate/haproxy.rs",
        "generate/workers.rs",
        // This module reads with the permissions of the program's user.
        "supervisor/process/environment.rs",
        // Whoever can replace the socket of a container engine can start any container anyway.
        "sys/http_client.rs",
        // Whoever can replace this file can run any command as the node anyway, with `credential_process`.
        "seed/s3/credentials_file.rs",
        // Commands run with the permissions of the user who gives them the path.
        "cli/",
        // The applier opens only what no other user than root can change, and the admin socket, which it does not trust.
        "applier/",
        // `scrimp php` has only the permissions of the site.
        "php/",
    ];
    let mut sources = sources();
    sources.retain(|(file, _)| !allowed.iter().any(|start| file.starts_with(start)));
    let files = ["File::open(", "File::create(", "File::options(", "OpenOptions::", "fs::open(", "openat("];
    let whole = ["fs::read(", "fs::read_to_string(", "fs::write(", "fs::copy(", "from_pem_file("];
    assert_absent(&sources, &[&files[..], &whole, &["UnixStream::connect(", ".unix_socket("]].concat());
}
