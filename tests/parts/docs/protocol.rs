//! Compares the page on the protocol with the source. The crates that have the formats check its test vectors.

use std::collections::BTreeSet;
use std::fs;

use support::repository;

use super::{Page, assert_none};
use crate::invariants::sources;

fn page() -> Page {
    Page::read(repository("src/gossip/PROTOCOL.md"))
}

/// Returns each call of a function or closure: the code before it, and the code from its first argument on.
fn calls<'c>(code: &'c str, name: &str) -> Vec<(&'c str, &'c str)> {
    let start = format!("{name}(");
    let all = code.match_indices(&start).map(|(at, _)| (&code[..at], &code[at + start.len()..]));
    let is_other =
        |before: &str| before.ends_with(|c: char| c.is_alphanumeric() || c == '_') || before.ends_with("fn ");
    all.filter(|(before, _)| !is_other(before)).collect()
}

fn literal(argument: &str) -> Option<&str> {
    argument.trim_start().strip_prefix('"')?.split('"').next()
}

/// Returns the labels that a file gives to `derive`, directly or through a wrapper whose first parameter is `purpose`.
fn labels<'c>(file: &str, code: &'c str) -> Vec<&'c str> {
    let mut found = Vec::new();
    for (before, arguments) in calls(code, "derive").into_iter().filter(|(before, _)| !before.ends_with(['[', '.'])) {
        let label = arguments.split_once(',').map_or("", |(_, rest)| rest);
        if let Some(label) = literal(label) {
            found.push(label);
            continue;
        }
        let ends = ["(&self, purpose: &str", "(purpose: &str", " = |purpose|"].map(|text| before.rfind(text));
        let wrapper = ends.into_iter().max().flatten().and_then(|end| before[..end].rsplit(' ').next());
        let given = wrapper.map_or_default(|name| calls(code, name));
        let given: Option<Vec<_>> = given.into_iter().map(|(_, arguments)| literal(arguments)).collect();
        let given = given.filter(|given| !given.is_empty() && label.trim_start().starts_with("purpose,"));
        found.extend(given.unwrap_or_else(|| panic!("src/{file}: give `derive` its label as a literal")));
    }
    found
}

#[test]
fn page_has_exactly_the_labels() {
    let (sources, page) = (sources(), page());
    let real: BTreeSet<_> = sources.iter().flat_map(|(file, code)| labels(file, code)).collect();
    let table = page.text.split_once("\n| label |").unwrap().1.split("\n\n").next().unwrap();
    let documented: BTreeSet<_> = table.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
    let missing = real.difference(&documented).map(|label| format!("add the label `{label}` to PROTOCOL.md"));
    assert_none(missing.chain(documented.difference(&real).map(|label| format!("remove `{label}` from PROTOCOL.md"))));
}

#[test]
fn each_vector_has_a_test() {
    let tests = ["gossip/seal/tests.rs", "gossip/invitation/tests.rs", "tunnel/tls/keys.rs", "depot/stores/tests.rs"];
    let tests = tests.map(|file| fs::read_to_string(repository("src").join(file)).unwrap()).concat();
    let page = page();
    let vectors = page.lines().filter(|(language, _)| *language == Some("vectors"));
    let names: Vec<_> = vectors.filter_map(|(_, line)| Some(line.split_once(" = ")?.0.trim())).collect();
    assert!(names.len() >= 20, "{names:?}");
    let unchecked = names.iter().filter(|name| !tests.contains(&format!("(\"{name}\"")));
    assert_none(unchecked.map(|name| format!("no test checks the vector {name} of PROTOCOL.md")));
}
