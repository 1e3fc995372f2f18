//! No name of a release is gone, and each format has a fixture: see `tests/fixtures/formats/README.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use scrimp_admin::view::{AppsView, ErrorsView, MembersView, StatusView};
use scrimp_model::testing::check_json;
use scrimp_report::events::EventsView;
use support::repository;

use super::{assert_none, reference};
use crate::invariants::sources;

/// The files whose serialized types users see, as JSON or in templates.
const VIEWS: [&str; 10] = [
    "admin/view.rs",
    "admin/explain",
    "report/lib.rs",
    "report/events.rs",
    "report/fail",
    "report/internal.rs",
    "report/problem.rs",
    "model/app",
    "generate/",
    "cli/ask.rs",
];
/// The files that write the names of JSON fields as literals.
const WRITERS: [&str; 2] = ["proxy/log/requests/line.rs", "alert/message.rs"];
/// The calls that read a format.
const READS: [&str; 7] = [
    "wire::decode",
    "postcard::from",
    "postcard::take",
    "serde_json::from_",
    "fn decode",
    ".load_lines(",
    "state.file(",
];

fn is_name(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
}

/// Returns `Type.field` for each field that serde writes. No sample has all of them, so they come from the source.
fn serialized_fields(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    for item in code.split("\n#[derive(").skip(1).filter(|item| item.lines().next().unwrap().contains("Serialize")) {
        let Some((head, body)) =
            item.split("\n}").next().unwrap().split_once(" {\n").filter(|(head, _)| !head.contains(';'))
        else {
            continue;
        };
        let name = head.lines().last().unwrap().split('<').next().unwrap().rsplit(' ').next().unwrap();
        let mut attributes = String::new();
        for line in body.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
            let Some(field) =
                line.split_once(": ").and_then(|(field, _)| field.rsplit(' ').next()).filter(|field| is_name(field))
            else {
                attributes += line;
                continue;
            };
            let field = attributes.split("rename = \"").nth(1).map_or(field, |rest| rest.split('"').next().unwrap());
            found.extend((!attributes.contains("skip)")).then(|| format!("{name}.{field}")));
            attributes.clear();
        }
    }
    found
}

fn names() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut add = |kind: &str, names: Vec<String>| all.extend(names.iter().map(|name| format!("{kind} {name}")));
    add("setting", Vec::from_iter(reference::parser_keys()));
    add("app-flag", reference::app_flag_keys());
    add("variable", Vec::from_iter(reference::variables()));
    add("command", Vec::from_iter(reference::commands(|name| name == "scrimp man-pages")));
    add("metric", Vec::from_iter(reference::metrics()));
    for (file, code) in sources() {
        let literals = || code.split('"').map(|text| text.trim_end_matches('\\'));
        if VIEWS.iter().any(|start| file.starts_with(start)) {
            add(if file.starts_with("generate/") { "template" } else { "json" }, serialized_fields(&code));
        } else if WRITERS.contains(&&*file) {
            add(
                &format!("json {}", file.split('/').next().unwrap()),
                literals().filter(|word| is_name(word)).map(str::to_owned).collect(),
            );
        } else if file == "admin/routes.rs" {
            add("path", literals().filter(|text| text.starts_with("/v1/")).map(str::to_owned).collect());
        }
    }
    all
}

#[test]
fn no_name_of_a_release_is_gone() {
    let (path, present) = (repository("tests/fixtures/names.txt"), names());
    let released: BTreeSet<String> = fs::read_to_string(&path).unwrap().lines().map(str::to_owned).collect();
    if std::env::var_os("SCRIMP_TEST_NEW_FIXTURES").is_some() {
        fs::write(path, released.union(&present).map(|name| format!("{name}\n")).collect::<String>()).unwrap();
    }
    assert_none(released.difference(&present).map(|name| format!("users rely on this name, so bring it back: {name}")));
}

#[test]
fn each_format_has_a_fixture_that_a_test_reads() {
    let list = fs::read_to_string(repository("tests/fixtures/readers.txt")).unwrap();
    let rows = list.lines().filter(|line| !line.starts_with('#')).map(|line| Vec::from_iter(line.split_whitespace()));
    let rows: BTreeMap<&str, Vec<&str>> = rows.map(|words| (words[0], words)).collect();
    let mut findings = Vec::new();
    for (file, code) in sources() {
        let reads: usize = READS.iter().map(|call| code.matches(call).count()).sum();
        if reads != rows.get(&*file).map_or(0, |row| row[1].parse().unwrap()) {
            findings.push(format!(
                "{file} {reads} - write this into tests/fixtures/readers.txt, with a fixture for each new format"
            ));
        }
    }
    let named = rows.values().flat_map(|row| row[2..].iter().take_while(|word| !word.starts_with('(')));
    let named: BTreeSet<String> = named.map(ToString::to_string).collect();
    let files = fs::read_dir(repository("tests/fixtures/formats")).unwrap();
    let files = files.map(|file| file.unwrap().file_name().into_string().unwrap()).filter(|name| name != "README.md");
    findings.extend(
        named.symmetric_difference(&files.collect()).map(|name| format!("{name} needs both a fixture and a reader")),
    );
    let mut search = Command::new("grep");
    search.args(["-rlE", "--include=*.rs", "check_(format|json|text)"]).args(["src", "tests/parts"].map(repository));
    let tests: String = String::from_utf8(search.output().unwrap().stdout)
        .unwrap()
        .lines()
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();
    let unread =
        named.iter().filter(|name| !tests.contains(&format!("\"{name}\"")) && !tests.contains(&format!("\"{name}/")));
    assert_none(findings.into_iter().chain(unread.map(|name| format!("no test reads the fixture {name}"))));
}

#[test]
fn format_of_the_admin_api() {
    check_json::<StatusView>("status-balancer.json");
    check_json::<StatusView>("status-backend.json");
    check_json::<MembersView>("members.json");
    check_json::<AppsView>("apps.json");
    check_json::<EventsView>("events.json");
    check_json::<ErrorsView>("errors.json");
}
