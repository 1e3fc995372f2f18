//! Checks the wording of the messages and pages that users read.

use super::{assert_none, user_pages};
use crate::invariants::sources;

/// Words that only the authors understand, each with the term to use.
const PRIVATE_WORDS: &[(&str, &str)] = &[
    ("seat", "entry"),
    ("hearsay", "unverified update"),
    ("occupant", "owner"),
    ("assignment", "floating IP or DNS record"),
    ("spare", "backup, or idle connection"),
    ("roster", "members"),
    ("expel", "remove"),
    ("its place", "its floating IP or DNS record"),
    ("reusable line", "reusable invitation"),
    ("line from `scrimp invite", "invitation from"),
    ("paste the line", "paste the invitation"),
];

/// Returns the string literals of Rust code, each on one line. Quotes inside of a raw string divide it.
fn literals(code: &str) -> Vec<String> {
    let code = code.replace("'\"'", "").replace("'\\\"'", "");
    let mut found = Vec::new();
    let mut characters = code.chars().peekable();
    while let Some(character) = characters.next() {
        if character == '/' && characters.peek() == Some(&'/') {
            characters.find(|next| *next == '\n');
        } else if character == '"' {
            let mut text = String::new();
            while let Some(next) = characters.next().filter(|next| *next != '"') {
                text.extend(if next == '\\' { characters.next() } else { Some(next) });
            }
            found.push(on_one_line(&text));
        }
    }
    found
}

fn on_one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns whether `text` has `word` or its plural.
fn has_word(text: &str, word: &str) -> bool {
    text.match_indices(word).any(|(at, _)| {
        let rest = &text[at + word.len()..];
        let is_in_word = |character: char| character.is_alphabetic() || "{_".contains(character);
        !text[..at].ends_with(is_in_word) && !rest.strip_prefix('s').unwrap_or(rest).starts_with(is_in_word)
    })
}

/// Returns the literals of Rust code without the aliases of flags, which no help shows.
fn shown(code: &str) -> String {
    literals(&code.replace("alias = \"", "alias = \"_")).join("\n")
}

#[test]
fn no_message_or_page_has_a_private_word() {
    let messages = sources().into_iter().map(|(file, code)| (format!("src/{file}"), shown(&code)));
    let pages = user_pages().into_iter().map(|page| (page.path.display().to_string(), on_one_line(&page.text)));
    let mut found = Vec::new();
    for (file, text) in messages.chain(pages) {
        let text = text.to_lowercase();
        let used = PRIVATE_WORDS.iter().filter(|(word, _)| has_word(&text, word));
        found.extend(used.map(|(word, better)| format!("{file}: write {better:?}, not {word:?}")));
    }
    assert_none(found);
}
