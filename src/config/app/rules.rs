//! Reads `[[app.rule]]`, and the keys that both an application and its rules can have.
//!
//! The types of the model check each value, and `App::check` checks how the values fit together.

use std::fs;
use std::num::{NonZeroU32, NonZeroU64};
use std::path::{Path, PathBuf};
use std::time::Duration;

use scrimp_model::app::{
    App, CACHE_TIME_MAX, ClientRange, Clients, FixedHeader, FixedHeaders, FixedResponse, Rate, Rule, RuleError, Switch,
    Users,
};
use scrimp_model::name::{Hostname, PathPrefix};

use crate::section::Section;
use crate::texts::TextReader;
use crate::tree::{Node, Value, quote};
use crate::{source, value};

/// Reads the rules of one application. Keeps their tables, so that later errors get the right source position.
pub(super) struct RuleReader<'n> {
    /// Reads the files that the key `users` refers to.
    reader: &'n TextReader,
    /// The table of each rule that [`RuleReader::rules`] has returned.
    sections: Vec<Section<'n>>,
    /// The files that the key `users` refers to.
    users_files: Vec<PathBuf>,
}

impl<'n> RuleReader<'n> {
    pub(super) fn new(reader: &'n TextReader) -> Self {
        Self { reader, sections: Vec::new(), users_files: Vec::new() }
    }

    /// Reads the application's rules. Errors are recorded, and a rule without a valid path is left out.
    pub(super) fn rules(&mut self, app: &mut Section<'n>) -> Vec<Rule> {
        let mut rules = Vec::new();
        for mut section in app.sections("rule") {
            let path = section.require("path", "for example path = \"/admin\"", value::parse::<PathPrefix>);
            let redirect = section.take("redirect", value::parse);
            let exact = section.take("exact", value::boolean).unwrap_or_default();
            let extensions = section.take_non_empty_list("extensions", value::parse).into_iter().flatten().collect();
            let methods = section.take_non_empty_list("methods", value::parse).into_iter().flatten().collect();
            let respond = respond(&mut section);
            let values = self.values(&mut section);
            section.finish_keys();

            // Leave out a rule with an invalid condition. It would match more than intended, and cause follow-up
            // errors.
            let has_invalid_condition = ["exact", "extensions", "methods"].iter().any(|key| section.is_invalid(key));
            if let Some(path) = path
                && !has_invalid_condition
            {
                rules.push(Rule { path, exact, extensions, methods, respond, redirect, ..values });
                self.sections.push(section);
            }
        }
        rules
    }

    /// Reads the settings that are valid both for an application and for a rule, and returns them as a rule for the
    /// path `/`. An invalid value is recorded as an error, and treated as unset.
    pub(super) fn values(&mut self, section: &mut Section<'_>) -> Rule {
        let rate = section.take("rate", rate);
        let burst = section.take("burst", |node| value::integer(node, 1..=Rate::COUNT_MAX.into()));
        // Ignore `burst` if `rate` is invalid. Otherwise the user would get a second error, about a `burst` without a
        // `rate`.
        let burst = if section.is_invalid("rate") { None } else { burst };

        let range = Duration::from_millis(1)..=Duration::from_hours(24);
        let timeout = section.take("response-timeout", |node| value::duration(node, range));

        Rule {
            max_body: section.take("max-body", max_body),
            response_timeout_ms: timeout.and_then(|timeout| NonZeroU32::new(timeout.as_millis().try_into().ok()?)),
            headers: headers(section, "headers"),
            request_headers: headers(section, "request-headers"),
            rate,
            burst: burst.and_then(|burst| NonZeroU32::new(burst.try_into().ok()?)),
            clients: clients(section),
            users: section.take("users", |node| self.users(node)),
            auth: section.take("auth", auth),
            challenge: section.take("challenge", value::boolean),
            cache_ms: section.take("cache", cache),
            ..Rule::default()
        }
    }

    fn users(&mut self, node: &Node) -> Result<Switch<Users>, String> {
        if is_off(node) {
            return Ok(Switch::Off);
        }

        // Check the type first, for a more helpful error than that of `value::path`.
        value::text(node, "the path of a file with lines from `scrimp password NAME`, or \"off\"")?;
        let file = value::path(node)?;
        let text = self.reader.read(node.position.path(), &file, read_users)?;
        let users = text.parse().map_err(|error| format!("{}: {error}", file.display()))?;
        self.users_files.push(file);
        Ok(Switch::On(users))
    }

    /// Records an error for each key of the normalized `app` that conflicts with another. `app_section` is the
    /// application's own table. Returns the files that the key `users` refers to.
    pub(super) fn finish(self, app: &App, app_section: &Section<'_>) -> Vec<PathBuf> {
        for RuleError { rule, key, message } in app.check() {
            let section = rule.and_then(|at| self.sections.get(at)).unwrap_or(app_section);
            section.add_error(section.position(key), message);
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

/// Reads `cache`: how long responses are cached, in milliseconds, or `"off"`.
fn cache(node: &Node) -> Result<Switch<u32>, String> {
    match value::text(node, "a time like \"10s\", or \"off\"")? {
        "off" => Ok(Switch::Off),
        "0" => Err("0 has no unit: write \"off\", or \"0s\" to serve cached responses only in an outage".to_owned()),
        _ => value::duration(node, Duration::ZERO..=CACHE_TIME_MAX).map(|time| Switch::On(time.as_millis() as u32)),
    }
}

fn auth(node: &Node) -> Result<Switch<Hostname>, String> {
    const EXPECTED: &str = "the domain of a login server, like \"auth.example.com\", or \"off\"";
    let given = value::text(node, EXPECTED)?;
    given.parse().map_err(|_| {
        format!("expected {EXPECTED}, found {}: its path is the auth-path of that application", quote(given))
    })
}

/// Reads `respond`: a table with `status` and `body`, a status alone, or `"off"`.
fn respond(section: &mut Section<'_>) -> Option<Switch<FixedResponse>> {
    let status = |node: &Node| value::integer(node, 200..=599).map(|status| u16::try_from(status).unwrap_or_default());
    if !section.has_table("respond") {
        let response = |node: &Node| FixedResponse::try_from((status(node)?, String::new())).map(Switch::On);
        return section.take("respond", |node| if is_off(node) { Ok(Switch::Off) } else { response(node) });
    }

    let mut table = section.section("respond");
    let status = table.require("status", "for example status = 200", status);
    let body = table.take("body", |node| value::text(node, "a string in quotes").map(str::to_owned));
    table.finish_keys();

    let response = FixedResponse::try_from((status?, body.unwrap_or_default()));
    response.map(Switch::On).map_err(|message| table.add_error(table.position("body"), message)).ok()
}

fn max_body(node: &Node) -> Result<Switch<NonZeroU64>, String> {
    const BYTES_MAX: u64 = 1 << 50;
    if is_off(node) {
        return Ok(Switch::Off);
    }

    let bytes = value::bytes(node, 0..=BYTES_MAX, "a size like \"25MB\", or \"off\"")?;
    let zero = || "0 would refuse every body: write \"off\" for no limit, or a size like \"25MB\"".to_owned();
    NonZeroU64::new(bytes).map(Switch::On).ok_or_else(zero)
}

/// Reads `clients`: one entry, or a list.
fn clients(section: &mut Section<'_>) -> Option<Clients> {
    let ranges = section.take_list("clients", value::parse::<ClientRange>)?;
    if section.is_invalid("clients") {
        return None;
    }

    Clients::try_from(ranges).map_err(|message| section.add_error(section.position("clients"), message)).ok()
}

fn headers(section: &mut Section<'_>, key: &'static str) -> FixedHeaders {
    let header = |name: &str, node: &Node| {
        FixedHeader::new(name, value::text(node, "a string in quotes, or \"\" to remove the header")?)
    };
    let headers = FixedHeaders::try_from(section.section(key).take_all(header));
    headers.map_err(|message| section.add_error(section.position(key), message)).unwrap_or_default()
}

/// Reads a file of users and their password hashes. An error never quotes its content.
fn read_users(file: &Path) -> Result<String, String> {
    let shown = file.display();
    // Accept only a regular file, because opening a named pipe would block.
    if fs::metadata(file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(format!("{shown} is not a regular file: specify a file with lines from `scrimp password NAME`"));
    }

    source::read_text(file).map_err(|error| format!("cannot read {shown}: {error}{}", source::unreadable_fix(file)))
}
