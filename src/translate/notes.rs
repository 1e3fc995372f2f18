//! The report of a translation: the lines that could not be translated, and settings that scrimp does not need.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use scrimp_model::redact;

/// The message for a setting that the translators do not recognize.
pub(super) const UNKNOWN: &str = "`scrimp translate` does not know this: see whether your site needs it";

/// The message for a backend that speaks FastCGI, uwsgi or the like.
pub(super) const ONLY_HTTP: &str =
    "scrimp passes on only HTTP and gRPC. For PHP, run `scrimp php DIRECTORY` as the program: see guides/php.md";

/// The message for a custom error page.
pub(super) const ERROR_PAGES: &str =
    "scrimp has two custom error pages: 404.html in the directory of `files`, and lb.error-page for 502 to 504";

/// Maximum number of characters of the input that a message quotes.
const SHOWN_CHARS_MAX: usize = 100;

/// A file and line of the input. Prints as `FILE:LINE`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceLine {
    /// The name of the file.
    pub file: Arc<str>,
    /// The line, counted from 1.
    pub line: usize,
}

impl fmt::Display for SourceLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", shown(&self.file), self.line)
    }
}

/// An nginx directive or a Caddy handler in the configuration that is being translated, with its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) position: SourceLine,
    /// The setting as it is written.
    pub(super) setting: String,
}

/// A group of settings that were not translated exactly, and the message that they share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// How scrimp differs, and what the user can do about it.
    pub message: String,
    /// The settings as written, each with its file and line.
    pub settings: Vec<(SourceLine, String)>,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, setting) in &self.settings {
            writeln!(f, "{position}: {setting}")?;
        }
        write!(f, "    {}", self.message)
    }
}

/// The report of `scrimp translate`: what the user must know about the translated configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Notes {
    /// The settings for which scrimp may respond differently, grouped by message, in the order in which they were
    /// found.
    pub findings: Vec<Finding>,
    /// The settings that need attention although no response changes, grouped by message.
    pub advice: Vec<Finding>,
    /// The settings that scrimp does not need, grouped by reason.
    pub unneeded: BTreeMap<&'static str, BTreeSet<String>>,
    /// A message that lists where scrimp's defaults differ from those of the old server. `None` when translating the
    /// load balancer `scrimplb`.
    pub defaults: Option<&'static str>,
    /// The summary of each site: whether it works, and which limits, checks and response headers it loses in the
    /// translation.
    pub(super) verdicts: Vec<String>,
    /// The lines of the current site's old configuration that set a limit, check or response header which the
    /// translation loses. `weaken` collects them.
    pub(super) weaker: Vec<Line>,
}

impl Notes {
    /// Returns the first paragraph of the messages: whether each site works, and what has become weaker.
    #[must_use]
    pub fn summary(&self) -> String {
        if self.verdicts.is_empty() { String::new() } else { self.verdicts.join("\n") + "\n\n" }
    }

    /// Reports a limit, check or response header that is lost in the translation. Unlike with `list`, the setting also
    /// appears in the summary of its site.
    pub(super) fn weaken(&mut self, position: &SourceLine, setting: &str, message: impl Into<String>) {
        self.list(position, setting, message);

        let line = Line { position: position.clone(), setting: setting.to_owned() };
        if !self.weaker.contains(&line) {
            self.weaker.push(line);
        }
    }

    /// Reports a setting that could not be translated, or not exactly.
    pub(super) fn list(&mut self, position: &SourceLine, setting: &str, message: impl Into<String>) {
        add(&mut self.findings, position, setting, message.into());
    }

    /// Reports a setting that needs attention, although no response changes.
    pub(super) fn advise(&mut self, position: &SourceLine, setting: &str, message: impl Into<String>) {
        add(&mut self.advice, position, setting, message.into());
    }

    /// Reports a setting that scrimp does not need.
    pub(super) fn skip(&mut self, setting: &str, reason: &'static str) {
        self.unneeded.entry(reason).or_default().insert(shown(setting));
    }
}

/// Adds a setting to the finding with this message, or starts a new finding. Ignores duplicates.
fn add(findings: &mut Vec<Finding>, position: &SourceLine, setting: &str, message: String) {
    let entry = (position.clone(), shown(setting));

    match findings.iter_mut().find(|finding| finding.message == message) {
        Some(finding) if finding.settings.contains(&entry) => {}
        Some(finding) => finding.settings.push(entry),
        None => findings.push(Finding { message, settings: vec![entry] }),
    }
}

/// Makes a piece of the input safe to quote in a message. Redacts the secrets of URLs, truncates to 100 characters, and
/// replaces control characters, which could disturb a terminal.
pub(super) fn shown(text: &str) -> String {
    // Treat `user:password@host` as a URL too, because the address of a backend has no scheme.
    let is_url = |word: &str| word.contains("://") || word.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'));
    let hidden = |word: &str| if is_url(word) { redact::url(word) } else { word.to_owned() };
    let text = text.split(char::is_whitespace).map(hidden).collect::<Vec<_>>().join(" ");

    let plain = |char: char| if char.is_control() { ' ' } else { char };
    let mut short: String = text.chars().take(SHOWN_CHARS_MAX).map(plain).collect();
    if text.chars().nth(SHOWN_CHARS_MAX).is_some() {
        short.push('…');
    }
    short
}
