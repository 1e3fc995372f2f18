//! Reads `[[app.rule]]`, and the keys that both an application and its rules can have.
//!
//! The types of the model check each value, and `App::check` checks how the values fit together.

use std::fs;
use std::num::{NonZeroU32, NonZeroU64};
use std::path::{Path, PathBuf};
use std::time::Duration;

use scrimp_model::app::{
    App, ClientRange, Clients, Rate, ResponseHeader, ResponseHeaders, Rule, RuleError, Switch, Users,
};
use scrimp_model::name::PathPrefix;

use crate::section::Section;
use crate::tree::{Node, Value};
use crate::{source, value};

/// Reads the rules of one application, and remembers where they came from.
#[derive(Default)]
pub(super) struct RuleReader<'n> {
    /// The table of each rule that [`RuleReader::rules`] has returned.
    sections: Vec<Section<'n>>,
    /// The files in `users`.
    users_files: Vec<PathBuf>,
}

impl<'n> RuleReader<'n> {
    /// Reads the application's rules. Errors are recorded, and a rule without a valid path is left out.
    pub(super) fn rules(&mut self, app: &mut Section<'n>) -> Vec<Rule> {
        let mut rules = Vec::new();
        for mut section in app.sections("rule") {
            let path = section.require("path", "for example path = \"/admin\"", value::word::<PathPrefix>);
            let redirect = section.take("redirect", value::word);
            let values = self.values(&mut section);
            section.finish_keys();
            if let Some(path) = path {
                rules.push(Rule { path, redirect, ..values });
                self.sections.push(section);
            }
        }
        rules
    }

    /// Reads the keys that both an application and a rule can have, as a rule for `/`. A wrong value is recorded, and
    /// counts as not set.
    pub(super) fn values(&mut self, section: &mut Section<'_>) -> Rule {
        let rate = section.take("rate", rate);
        let burst = section.take("burst", |node| value::integer(node, 1..=Rate::COUNT_MAX.into()));
        let range = Duration::from_millis(1)..=Duration::from_hours(24);
        let timeout = section.take("response-timeout", |node| value::duration(node, range));
        Rule {
            max_body: section.take("max-body", max_body),
            response_timeout_ms: timeout.and_then(|timeout| NonZeroU32::new(timeout.as_millis().try_into().ok()?)),
            headers: headers(section),
            rate,
            // Beside a wrong rate, it would cause a second error.
            burst: burst
                .filter(|_| !section.is_wrong("rate"))
                .and_then(|burst| NonZeroU32::new(burst.try_into().ok()?)),
            clients: clients(section),
            users: section.take("users", |node| self.users(node)),
            ..Rule::default()
        }
    }

    fn users(&mut self, node: &Node) -> Result<Switch<Users>, String> {
        if is_off(node) {
            return Ok(Switch::Off);
        }
        value::text(node, "the path of a file with lines from `scrimp password NAME`, or \"off\"")?;
        let file = value::path(node)?;
        let users = read_users(&file)?;
        self.users_files.push(file);
        Ok(Switch::On(users))
    }

    /// Records the keys of the normalized `app` that do not fit together. Returns the files in `users`.
    pub(super) fn finish(self, app: &App, own: &Section<'_>) -> Vec<PathBuf> {
        for RuleError { rule, key, message } in app.check() {
            let section = rule.and_then(|at| self.sections.get(at)).unwrap_or(own);
            section.note(section.position(key), message);
        }
        self.users_files
    }
}

pub(super) fn is_off(node: &Node) -> bool {
    matches!(&node.value, Value::Text(text) | Value::Word(text) if text == "off")
}

fn rate(node: &Node) -> Result<Switch<Rate>, String> {
    value::text(node, "requests with a unit, like \"20/s\", \"5/m\" or \"100/h\", or \"off\"")?.parse()
}

fn max_body(node: &Node) -> Result<Switch<NonZeroU64>, String> {
    if is_off(node) {
        return Ok(Switch::Off);
    }
    let bytes = value::bytes(node, 0..=1 << 50, "a size like \"25MB\", or \"off\"")?;
    let zero = || "0 would refuse every body: write \"off\" for no limit, or a size like \"25MB\"".to_owned();
    NonZeroU64::new(bytes).map(Switch::On).ok_or_else(zero)
}

/// Reads `clients`: one entry, or a list.
fn clients(section: &mut Section<'_>) -> Option<Clients> {
    let ranges = section.take_list("clients", value::word::<ClientRange>).filter(|_| !section.is_wrong("clients"))?;
    let ranges: Vec<ClientRange> = ranges.into_iter().map(|(_, range)| range).collect();
    Clients::try_from(ranges).map_err(|message| section.note(section.position("clients"), message)).ok()
}

fn headers(section: &mut Section<'_>) -> ResponseHeaders {
    let header = |name: &str, node: &Node| {
        ResponseHeader::new(name, value::text(node, "a text in quotes, or \"\" to remove the header")?)
    };
    let headers = ResponseHeaders::try_from(section.section("headers").take_all(header));
    headers.map_err(|message| section.note(section.position("headers"), message)).unwrap_or_default()
}

/// Reads a file of users. An error never quotes its content.
fn read_users(file: &Path) -> Result<Users, String> {
    let shown = file.display();
    // Opening a named pipe would block.
    if fs::metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(format!("{shown} is not a regular file: name a file with lines from `scrimp password NAME`"));
    }
    let text =
        source::read_text(file).map_err(|error| format!("cannot read {shown}: {error}{}", source::remedy(file)))?;
    text.parse().map_err(|error| format!("{shown}: {error}"))
}
