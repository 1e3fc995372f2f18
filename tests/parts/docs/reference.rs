//! Compares the reference with the program: keys, variables, commands, flags and metrics. The reference must list all
//! of them, and no page may mention one that the program lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use clap::CommandFactory as _;
use scrimp_config::args::{Cli, Common};
use scrimp_config::{Purpose, Sources};
use support::repository;

use super::{Page, assert_none, user_pages};
use crate::invariants::sources;

/// A key that resembles no real one. The parser's error for it lists all keys of its table.
const UNKNOWN: &str = "qqqqqqqqqqqq";

fn page(name: &str) -> Page {
    Page::read(repository("deploy/docs").join(name))
}

/// Returns the pages of the reference. A guide does not count.
fn reference() -> Vec<Page> {
    let mut pages = user_pages();
    pages.retain(|page| page.path.parent() == Some(repository("deploy/docs").as_path()));
    pages
}

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the code spans in the first column of all tables.
fn first_column(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.strip_prefix("| ")?.split('|').next()).flat_map(code_spans)
}

/// Returns the words that begin with `prefix` and continue with letters, digits and underscores.
fn identifiers<'t>(text: &'t str, prefix: &'t str) -> impl Iterator<Item = &'t str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(move |word| word.starts_with(prefix) && !word.ends_with('_'))
}

/// Returns the keys that the parser's error suggests in place of [`UNKNOWN`]. The list is empty if the parser expects
/// no keys at that position.
fn offered_keys(file: &str, apps: &[String]) -> Vec<String> {
    let etc = tempfile::tempdir().unwrap();
    fs::write(etc.path().join("config.toml"), file).unwrap();
    let (flags, env) = (Common::default(), |_: &str| None::<String>);
    let sources = Sources { apps, etc: etc.path(), ..Sources::new(&flags, &env) };
    let errors = scrimp_config::load(&sources, Purpose::Inspect).err().map_or_default(|errors| errors.0);
    let start = format!("\"{UNKNOWN}\" is not known here: use ");
    let list = errors.iter().find_map(|error| error.message.strip_prefix(&start)).unwrap_or_default();
    list.split([',', ' ']).filter(|word| !["", "or"].contains(word)).map(str::to_owned).collect()
}

pub(super) fn app_flag_keys() -> Vec<String> {
    offered_keys("", &[format!("web:80,{UNKNOWN}=1")])
}

/// Returns the path of each key and table that the parser knows, such as `lb.timeouts` and `lb.timeouts.idle`.
pub(super) fn parser_keys() -> BTreeSet<String> {
    fn walk(headers: &str, prefix: &str, found: &mut BTreeSet<String>) {
        for key in offered_keys(&format!("{headers}{UNKNOWN} = 1\n"), &[]) {
            let path = format!("{prefix}{key}");
            for header in [format!("[{path}]"), format!("[[{path}]]")] {
                walk(&format!("{headers}{header}\n"), &format!("{path}."), found);
            }
            found.insert(path);
        }
    }
    let mut found = BTreeSet::new();
    walk("", "", &mut found);
    assert!(found.len() > 100, "only {} keys were found", found.len());
    found
}

/// Returns the paths of the keys and tables in the TOML examples of a page, also of those that are commented out.
fn example_keys(page: &Page) -> Vec<String> {
    fn walk(path: &str, value: &toml::Value, found: &mut Vec<String>) {
        found.push(path.to_owned());
        match value {
            toml::Value::Array(list) => list.iter().for_each(|value| walk(path, value, found)),
            toml::Value::Table(table) => {
                for (key, value) in table {
                    walk(&format!("{path}.{key}"), value, found);
                }
            }
            _ => {}
        }
    }
    let (mut found, mut prefix) = (Vec::new(), String::new());
    for (language, line) in page.lines() {
        let line = line.trim_start().trim_start_matches("# ");
        if language != Some("toml") {
            prefix.clear();
        } else if let Ok(table) = line.parse::<toml::Table>() {
            if line.starts_with('[') {
                let path = line.trim_start_matches('[').split(']').next().unwrap();
                prefix = format!("{path}.");
                found.push(path.to_owned());
            } else {
                for (key, value) in &table {
                    walk(&format!("{prefix}{key}"), value, &mut found);
                }
            }
        }
    }
    found
}

/// Returns the key paths that the prose of a page mentions, such as `lb.hold` and `[lb.dns]`.
fn named_keys(page: &Page, keys: &BTreeSet<String>) -> Vec<String> {
    let prose = page.prose();
    let words = code_spans(&prose).filter_map(|span| span.split(' ').next()).map(|word| word.trim_matches(['[', ']']));
    let is_path = |word: &&str| {
        let is_file_or_host = [".toml", ".js", ".py", ".com"].iter().any(|ending| word.ends_with(ending));
        !is_file_or_host && word.split_once('.').is_some_and(|(table, _)| keys.contains(table))
    };
    words.filter(is_path).map(str::to_owned).collect()
}

/// The other tests learn the keys from the parser's error messages. They would miss a key that the parser reads only
/// under some condition, so this test compares with the source.
#[test]
fn parser_lists_every_key_that_it_reads() {
    let keys = parser_keys();
    let names: BTreeSet<_> = keys.iter().filter_map(|path| path.rsplit('.').next()).collect();
    let mut hidden = Vec::new();
    // Skip `site.rs`: it reads the table `[release]` of a site, which only scrimp writes.
    for (file, code) in sources().iter().filter(|(file, _)| file.starts_with("config/") && file != "config/site.rs") {
        for call in [".take", ".require", ".section"].iter().flat_map(|start| code.split(start).skip(1)) {
            let Some((method, arguments)) = call.split_once('(') else { continue };
            let key = arguments.trim_start().strip_prefix('"').and_then(|rest| rest.split('"').next());
            let is_reader = method.chars().all(|c| c.is_ascii_lowercase() || c == '_');
            let key = key.filter(|key| is_reader && !names.contains(key));
            hidden.extend(key.map(|key| format!("src/{file} reads {key}, but the error for an unknown key omits it")));
        }
    }
    assert_none(hidden);
}

#[test]
fn reference_has_every_key() {
    let keys = parser_keys();
    let pages = reference();
    let mut documented: BTreeSet<_> = pages.iter().flat_map(example_keys).collect();
    documented.extend(pages.iter().flat_map(|page| named_keys(page, &keys)));
    // The tables about applications list their keys without a path.
    for key in first_column(&page("settings.md").text) {
        documented.extend(["app", "app.rule"].map(|table| format!("{table}.{key}")));
    }
    let is_table = |path: &str| keys.iter().any(|key| key.starts_with(&format!("{path}.")));
    let missing = keys.difference(&documented).filter(|path| !is_table(path));
    assert_none(missing.map(|path| format!("add the key {path} to deploy/docs/settings.md")));
}

#[test]
fn reference_has_every_key_of_the_app_flag() {
    let (file_keys, keys) = (parser_keys(), app_flag_keys());
    assert!(keys.len() > 20, "only {} keys were found", keys.len());
    let text = page("settings.md").text;
    let needs_mention = |key: &&String| !file_keys.contains(&format!("app.{key}"));
    let missing = keys.iter().filter(needs_mention).filter(|key| !text.contains(&format!("`{key}=")));
    assert_none(missing.map(|key| format!("add `{key}=` of --app to deploy/docs/settings.md")));
}

#[test]
fn pages_name_only_keys_that_exist() {
    let keys = parser_keys();
    // An example may leave out the header of its table, and the user chooses the keys in `headers`.
    let exists = |path: &str| {
        let path = path.find("headers.").map_or(path, |at| &path[..at + "headers".len()]);
        keys.iter().any(|key| key == path || key.ends_with(&format!(".{path}")))
    };
    assert_none(user_pages().iter().flat_map(|page| {
        let unknown = example_keys(page).into_iter().chain(named_keys(page, &keys)).filter(|path| !exists(path));
        unknown.map(|path| format!("{} names the key {path}, which does not exist", page.path.display()))
    }));
}

pub(super) fn variables() -> BTreeSet<String> {
    /// Variables that systemd, the login or scrimp itself sets. They are not settings.
    const INTERNAL: [&str; 8] =
        ["HOME", "JOURNAL_STREAM", "LISTEN_", "NOTIFY_SOCKET", "PATH", "SCRIMP_COMMIT", "SCRIMP_REPLACES", "WATCHDOG_"];
    let sources = sources();
    let mut variables = BTreeSet::new();
    for (_, code) in &sources {
        let calls = [" env(\"", "var(\"", "var_os(\"", "environment(\""].iter();
        variables.extend(calls.flat_map(|call| code.split(call).skip(1)).filter_map(|rest| rest.split('"').next()));
        let literals = code.match_indices("\"SCRIMP_").filter_map(|(at, _)| code[at + 1..].split('"').next());
        variables.extend(literals.filter(|name| identifiers(name, "").eq([*name])));
    }
    variables.retain(|name| !name.starts_with("SCRIMP_TEST_") && !INTERNAL.iter().any(|start| name.starts_with(start)));
    assert!(variables.len() > 15, "only {} variables were found", variables.len());
    variables.into_iter().map(str::to_owned).collect()
}

#[test]
fn reference_has_exactly_the_variables() {
    let all = variables();
    let mut variables: BTreeSet<&str> = all.iter().map(String::as_str).collect();
    let settings = page("settings.md").text;
    let documented: BTreeSet<_> = identifiers(&settings, "").collect();
    let mut findings: Vec<_> =
        variables.difference(&documented).map(|name| format!("add the variable {name} to settings.md")).collect();
    let installer = fs::read_to_string(repository("deploy/install.sh")).unwrap();
    variables.extend(identifiers(&installer, "SCRIMP_"));
    for page in user_pages() {
        let is_unknown = |name: &&str| !variables.contains(*name) && !name.starts_with("SCRIMP_TEST_");
        let unknown = identifiers(&page.text, "SCRIMP_").filter(is_unknown);
        findings.extend(unknown.map(|name| format!("{} names {name}, which does not exist", page.path.display())));
    }
    assert_none(findings);
}

pub(super) fn commands(is_documented: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let mut real = BTreeSet::new();
    for command in Cli::command().get_subcommands() {
        let name = format!("scrimp {}", command.get_name());
        // A hidden command may be documented, but need not be.
        if !command.is_hide_set() || is_documented(&name) {
            let flags = command.get_arguments().filter(|flag| !flag.is_hide_set()).filter_map(clap::Arg::get_long);
            real.extend(flags.map(|flag| format!("{name} --{flag}")));
            real.insert(name);
        }
    }
    real
}

/// Each command has a section in commands.md. Its flags are in its table, or in a shared table that it links to. A single
/// flag begins a line instead.
#[test]
fn reference_has_exactly_the_commands_and_flags() {
    let flags_in = |text: &str| -> Vec<String> {
        let single = text.lines().filter_map(|line| line.strip_prefix('`')?.split('`').next());
        let words = first_column(text).chain(single).filter_map(|span| span.split(' ').next());
        words.filter(|word| word.starts_with("--")).map(str::to_owned).collect()
    };
    let (text, settings) = (page("commands.md").prose(), page("settings.md").prose());
    let sections: BTreeMap<_, _> =
        text.split("\n#").filter_map(|text| text.trim_start_matches(['#', ' ']).split_once('\n')).collect();
    // A blank line ends the table.
    let node_options = settings.split_once("# Node options\n\n").unwrap().1.split("\n\n").next().unwrap();
    let shared = [
        ("(settings.md#node-options)", node_options),
        ("(#client-options)", sections["Client options"]),
        ("(#site-options)", sections["Site options"]),
    ];
    let mut documented = BTreeSet::new();
    for (heading, text) in sections.iter().filter(|(heading, _)| heading.starts_with("scrimp ")) {
        let linked = shared.iter().filter(|(link, _)| text.contains(link)).flat_map(|(_, table)| flags_in(table));
        documented.extend(flags_in(text).into_iter().chain(linked).map(|flag| format!("{heading} {flag}")));
        documented.insert((*heading).to_owned());
    }
    let real = commands(|name| documented.contains(name));
    let missing = real.difference(&documented).map(|usage| format!("add `{usage}` to deploy/docs/commands.md"));
    let stale = documented.difference(&real).map(|usage| format!("remove `{usage}` from deploy/docs/commands.md"));
    assert_none(missing.chain(stale));
}

/// Returns the names of all metrics. They come from the source, because no single node exports all of them.
pub(super) fn metrics() -> BTreeSet<String> {
    let mut real = BTreeSet::new();
    for (_, code) in sources().iter().filter(|(file, _)| file.starts_with("admin/")) {
        for (at, _) in code.match_indices("\"scrimp_") {
            let (before, (name, _)) = (code[..at].trim_end(), code[at + 1..].split_once('"').unwrap());
            let is_counter = ["counter(", "counters(", "counter_family("].iter().any(|call| before.ends_with(call));
            real.insert(format!("{name}{}", if is_counter { "_total" } else { "" }));
        }
    }
    assert!(real.len() > 80, "only {} metrics were found", real.len());
    real
}

#[test]
fn reference_has_exactly_the_metrics() {
    let real = metrics();
    let documented: BTreeSet<_> = first_column(&page("metrics.md").text).map(str::to_owned).collect();
    let mut findings: Vec<_> =
        real.difference(&documented).map(|name| format!("add {name} to deploy/docs/metrics.md")).collect();
    for page in user_pages() {
        let names = identifiers(&page.text, "scrimp_").map(|name| name.trim_end_matches("_bucket"));
        // Not every name with the prefix is a metric: `challenge` has a cookie, and the generated configurations have
        // variables.
        let names = names.filter(|name| *name != "scrimp_visitor");
        let unknown = names.filter(|name| !real.contains(*name) && !page.text.contains(&format!("${name}")));
        findings.extend(unknown.map(|name| format!("{} names {name}, which is no metric", page.path.display())));
    }
    assert_none(findings);
}
