//! Reads `[lb.alerts]`: the webhook and the heartbeat. Their URLs are secrets, so no error quotes them.

use std::time::Duration;

use scrimp_alert::{Format, SecretUrl, Settings, Webhook};
use scrimp_sys::text::first_line;

use super::section::Section;
use super::tree::Node;
use super::{key, source, value};

const FORMATS: [(&str, Option<Format>); 5] = [
    ("auto", None),
    ("ntfy", Some(Format::Ntfy)),
    ("slack", Some(Format::Slack)),
    ("discord", Some(Format::Discord)),
    ("json", Some(Format::Json)),
];

/// Takes the table `alerts` from `[lb]`. If the value is not a table, it may be the secret URL. So this records its own
/// error in place of the usual one, which would quote the value.
pub(super) fn section<'n>(lb: &mut Section<'n>) -> Section<'n> {
    if lb.has("alerts") && !lb.has_table("alerts") {
        lb.take::<()>("alerts", |_| Err("expected a table: write [lb.alerts], and webhook = \"URL\" below it".into()));
    }
    lb.section("alerts")
}

/// Reads `[lb.alerts]`. Without `needs_files`, no file is read, and a URL that is kept in a file counts as missing.
pub(super) fn read(mut section: Section<'_>, needs_files: bool) -> Settings {
    let default = Settings::default();
    let duration = |node: &Node| value::duration(node, Duration::from_millis(100)..=Duration::from_hours(24));

    let url = section.take("webhook", |node| secret_url(node, needs_files)).flatten();
    let format = section.take("format", |node| value::choice(node, &FORMATS)).flatten();
    let after = section.take("after", duration);
    let heartbeat = section.take("heartbeat", |node| secret_url(node, needs_files)).flatten();
    let every = section.take("heartbeat-every", duration);

    for (key, needed) in [("format", "webhook"), ("heartbeat-every", "heartbeat")] {
        if section.was_given(key) && !section.was_given(needed) {
            let message = format!("this has no effect without {needed}: add that, or remove this");
            section.add_error(section.position(key), message);
        }
    }
    section.finish();

    Settings {
        webhook: url.map(|url| Webhook { format: format.unwrap_or_else(|| Format::of(&url)), url }),
        after: after.unwrap_or(default.after),
        heartbeat,
        heartbeat_every: every.unwrap_or(default.heartbeat_every),
    }
}

/// Reads a URL, or the path of a file whose first line is the URL. If the value is a path and `needs_files` is false,
/// the file is not read, and the result is `None`.
fn secret_url(node: &Node, needs_files: bool) -> Result<Option<SecretUrl>, String> {
    const EXPECTED: &str = "a URL that begins with https://, or the path of a file with the URL";
    let given = value::text(node, EXPECTED)?;
    if given.contains("://") {
        return given.parse().map(Some);
    }
    if !needs_files {
        return Ok(None);
    }

    let looks_like_path = given.starts_with(['/', '.']);
    let Some(file) = value::path(node).ok().filter(|file| looks_like_path || file.exists()) else {
        return Err(format!("expected {EXPECTED}. The value is not shown, because it may be a secret"));
    };

    let text = key::read_secret(&file).map_err(|error| format!("{error}{}", source::unreadable_fix(&file)))?;
    let url = first_line(&text).parse();
    url.map(Some).map_err(|error| format!("{}: {error}", file.display()))
}
