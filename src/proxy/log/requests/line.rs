//! Formats the lines of the request log, as JSON or in the combined format. Text from clients is truncated, and escaped
//! against log injection. This module does no I/O.

use std::cell::RefCell;
use std::fmt;
use std::io::Write as _;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use scrimp_model::name::{AppName, PathPrefix};
use scrimp_model::redact;
use scrimp_pools::backend::Backend;
use scrimp_report::{CacheResult, RuleStep};
use scrimp_sys::time::Time;

use crate::io::decimal::{put_decimal, put_three_digits};
use crate::settings::{RequestLog, RequestLogFormat};

/// Maximum length in bytes of a value that the client has sent, before it is escaped. Longer values are truncated.
const TEXT_BYTES_MAX: usize = 1024;

/// Facts about a request that are known when it arrives.
pub(crate) struct Facts<'a> {
    /// The client's address. Behind a trusted proxy, this is the address that the proxy has reported.
    pub(crate) client: &'a [u8],
    pub(crate) method: &'a str,
    pub(crate) host: &'a str,
    /// The path with its query.
    pub(crate) target: &'a str,
    /// The protocol version, such as `HTTP/1.1`.
    pub(crate) protocol: &'a str,
    pub(crate) user_agent: &'a [u8],
    pub(crate) referer: &'a [u8],
    pub(crate) id: &'a str,
}

/// The rule of an application that has rejected or redirected a request.
pub(crate) struct RuleOutcome {
    pub(crate) step: RuleStep,
    /// The application that the rule belongs to. `None` if the request no longer matches any route.
    pub(crate) app: Option<AppName>,
    /// The path of the longest rule that covers the request, or the path of the route if no rule does.
    pub(crate) rule: PathPrefix,
}

/// The outcome of a request.
pub(super) struct Outcome<'a> {
    pub(super) status: u16,
    /// Length of the response's body.
    pub(super) bytes: u64,
    pub(super) duration: Duration,
    /// Time until the response began.
    pub(super) first_byte: Option<Duration>,
    /// The last backend that was tried.
    pub(super) backend: Option<&'a Backend>,
    pub(super) attempts: u32,
    pub(super) rule: Option<&'a RuleOutcome>,
    pub(super) cache: Option<&'a (AppName, CacheResult)>,
    pub(super) is_incomplete: bool,
}

/// Formats the log line of a request that arrived at `now`, without its outcome, such as the status. Also returns the
/// offset at which the outcome must be inserted later.
pub(super) fn begin(config: &RequestLog, facts: &Facts<'_>, now: SystemTime) -> (Vec<u8>, usize) {
    let path = if config.query { facts.target } else { facts.target.split('?').next().unwrap_or_default() };
    let mut out = Vec::with_capacity(512);

    match config.format {
        RequestLogFormat::Json => {
            out.extend_from_slice(b"{\"time\":\"");
            put_time(&mut out, config.format, now);
            let millis = now.duration_since(UNIX_EPOCH).unwrap_or_default().subsec_millis();
            out.push(b'.');
            put_three_digits(&mut out, millis);
            out.extend_from_slice(b"Z\"");

            for (name, text) in [
                ("request_id", facts.id.as_bytes()),
                ("client", facts.client),
                ("protocol", facts.protocol.as_bytes()),
                ("method", facts.method.as_bytes()),
                ("host", facts.host.as_bytes()),
                ("path", path.as_bytes()),
                ("user_agent", facts.user_agent),
            ] {
                put_text(&mut out, name, text);
            }

            let outcome_at = out.len();
            out.extend_from_slice(b"}\n");
            (out, outcome_at)
        }
        RequestLogFormat::Combined => {
            put_escaped(&mut out, facts.client);
            out.extend_from_slice(b" - - [");
            put_time(&mut out, config.format, now);

            out.extend_from_slice(b"] \"");
            put_escaped(&mut out, facts.method.as_bytes());
            out.push(b' ');
            put_escaped(&mut out, path.as_bytes());
            out.push(b' ');
            out.extend_from_slice(facts.protocol.as_bytes());
            out.extend_from_slice(b"\" ");

            let outcome_at = out.len();
            for text in [&referer(facts.referer, config.query), facts.user_agent] {
                out.extend_from_slice(b" \"");
                put_escaped(&mut out, if text.is_empty() { b"-" } else { text });
                out.push(b'"');
            }

            out.push(b'\n');
            (out, outcome_at)
        }
    }
}

/// Returns the referer `url` without user and password. Its query and fragment are kept only if `with_query` is set.
fn referer(url: &[u8], with_query: bool) -> Vec<u8> {
    let query_at = url.iter().position(|byte| b"?#".contains(byte)).unwrap_or(url.len());
    let (location, query) = url.split_at(query_at);

    let mut shown =
        str::from_utf8(location).map_or_else(|_| b"-".to_vec(), |location| redact::url(location).into_bytes());
    if with_query {
        shown.extend_from_slice(query);
    }
    shown
}

/// Appends the outcome of a request.
pub(super) fn put_outcome(format: RequestLogFormat, outcome: &Outcome<'_>, out: &mut Vec<u8>) {
    let Outcome { status, bytes, attempts, .. } = *outcome;
    if format == RequestLogFormat::Combined {
        put_decimal(out, status.into());
        out.push(b' ');
        return put_decimal(out, bytes);
    }

    if let Some(backend) = outcome.backend {
        put_text(out, "app", backend.app.as_str().as_bytes());
        put_text(out, "backend", backend.node_name.as_str().as_bytes());
    } else if let Some(app) =
        outcome.rule.and_then(|rule| rule.app.as_ref()).or_else(|| outcome.cache.map(|(app, _)| app))
    {
        put_text(out, "app", app.as_str().as_bytes());
    }

    if let Some((_, result)) = outcome.cache {
        put_text(out, "cache", result.as_str().as_bytes());
    }
    if let Some(RuleOutcome { step, rule, .. }) = outcome.rule {
        put_text(out, "rule", rule.as_str().as_bytes());
        put_text(out, "step", step.key().as_bytes());
    }

    for (name, number) in [("status", status.into()), ("bytes", bytes), ("attempts", attempts.into())] {
        put_name(out, name);
        put_decimal(out, number);
    }
    for (name, time) in [("duration_ms", Some(outcome.duration)), ("first_byte_ms", outcome.first_byte)] {
        if let Some(time) = time {
            put_name(out, name);
            put_decimal(out, time.as_secs() * 1000 + u64::from(time.subsec_millis()));
            out.push(b'.');
            put_three_digits(out, time.subsec_micros() % 1000);
        }
    }

    if outcome.is_incomplete {
        out.extend_from_slice(b",\"incomplete\":true");
    }
}

/// Appends `,"name":`, the start of another member of a JSON object.
fn put_name(out: &mut Vec<u8>, name: &str) {
    for piece in [",\"", name, "\":"] {
        out.extend_from_slice(piece.as_bytes());
    }
}

fn put(out: &mut Vec<u8>, text: fmt::Arguments<'_>) {
    // Writing to memory cannot fail.
    let _ = out.write_fmt(text);
}

/// Whether `text` needs no escaping. Checks all bytes without an early exit, so that the loop can be vectorized.
fn is_plain(text: &[u8]) -> bool {
    let must_escape = |byte: u8| !(b' '..=b'~').contains(&byte) | (byte == b'"') | (byte == b'\\');
    !text.iter().fold(false, |found, byte| found | must_escape(*byte))
}

/// Appends a string member to a JSON object, truncated and escaped. Appends nothing if `text` is empty.
fn put_text(out: &mut Vec<u8>, name: &str, text: &[u8]) {
    if text.is_empty() {
        return;
    }

    put_name(out, name);
    out.push(b'"');

    let text = text.get(..TEXT_BYTES_MAX).unwrap_or(text);
    if is_plain(text) {
        out.extend_from_slice(text);
    } else {
        for c in String::from_utf8_lossy(text).chars() {
            match c {
                '"' | '\\' => put(out, format_args!("\\{c}")),
                _ if scrimp_report::log::controls_terminal(c) => put(out, format_args!("\\u{:04x}", u32::from(c))),
                _ => put(out, format_args!("{c}")),
            }
        }
    }

    out.push(b'"');
}

/// Appends `text`, truncated and escaped as nginx does: quotes, backslashes and everything except printable ASCII
/// become `\xHH`.
fn put_escaped(out: &mut Vec<u8>, text: &[u8]) {
    let text = text.get(..TEXT_BYTES_MAX).unwrap_or(text);
    if is_plain(text) {
        return out.extend_from_slice(text);
    }

    for byte in text {
        match byte {
            b'"' | b'\\' | ..b' ' | 0x7f.. => put(out, format_args!("\\x{byte:02X}")),
            _ => out.push(*byte),
        }
    }
}

/// Appends a time without fractions of a second. Each thread caches the result, so it is formatted only once per
/// second.
fn put_time(out: &mut Vec<u8>, format: RequestLogFormat, time: SystemTime) {
    thread_local! {
        static LAST: RefCell<Option<(RequestLogFormat, Time, String)>> = const { RefCell::new(None) };
    }

    let time = Time::from(time);
    LAST.with_borrow_mut(|last| {
        last.take_if(|last| (last.0, last.1) != (format, time));
        let (_, _, text) = last.get_or_insert_with(|| (format, time, format_time(format, time)));
        out.extend_from_slice(text.as_bytes());
    });
}

/// Formats a time like `2026-12-18T12:03:10` or `18/Dec/2026:12:03:10 +0000`.
fn format_time(format: RequestLogFormat, time: Time) -> String {
    const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

    // Cut the fields out of the RFC 3339 form, such as `2026-12-18T12:03:10Z`.
    let text = time.to_string();
    let part = |range: Range<usize>| text.get(range).unwrap_or_default();

    if format == RequestLogFormat::Json {
        return part(0..19).to_owned();
    }

    let month = part(5..7).parse::<usize>().ok().and_then(|month| MONTHS.get(month.checked_sub(1)?));
    format!("{}/{}/{}:{} +0000", part(8..10), month.unwrap_or(&""), part(0..4), part(11..19))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(format: RequestLogFormat, query: bool, facts: &Facts<'_>) -> String {
        let config = RequestLog { file: None, format, sample: 1.0, query, size_max: 0 };
        let now = UNIX_EPOCH + Duration::from_millis(1_800_000_000_123);
        let (text, at) = begin(&config, facts, now);
        let (before, after) = text.split_at(at);
        let mut out = before.to_vec();

        let outcome = Outcome {
            status: 200,
            bytes: 12,
            duration: Duration::from_micros(1500),
            first_byte: Some(Duration::from_millis(1)),
            backend: None,
            attempts: 1,
            rule: None,
            cache: None,
            is_incomplete: false,
        };

        put_outcome(format, &outcome, &mut out);
        out.extend_from_slice(after);
        String::from_utf8(out).unwrap()
    }

    const FACTS: Facts<'_> = Facts {
        client: b"10.0.0.1",
        method: "GET",
        host: "a.example",
        target: "/x?secret",
        protocol: "HTTP/1.1",
        user_agent: b"curl \"8\"\n\xff",
        referer: b"",
        id: "1f",
    };

    #[test]
    fn json_line_has_all_facts() {
        assert_eq!(
            line(RequestLogFormat::Json, false, &FACTS),
            "{\"time\":\"2027-01-15T08:00:00.123Z\",\"request_id\":\"1f\",\"client\":\"10.0.0.1\",\
             \"protocol\":\"HTTP/1.1\",\"method\":\"GET\",\"host\":\"a.example\",\"path\":\"/x\",\
             \"user_agent\":\"curl \\\"8\\\"\\u000a\u{fffd}\",\"status\":200,\"bytes\":12,\"attempts\":1,\
             \"duration_ms\":1.500,\"first_byte_ms\":1.000}\n"
        );
    }

    #[test]
    fn combined_line_is_that_of_nginx() {
        assert_eq!(
            line(RequestLogFormat::Combined, true, &FACTS),
            "10.0.0.1 - - [15/Jan/2027:08:00:00 +0000] \"GET /x?secret HTTP/1.1\" 200 12 \"-\" \
             \"curl \\x228\\x22\\x0A\\xFF\"\n"
        );
    }

    #[test]
    fn long_texts_are_shortened() {
        let long = "/ü".repeat(5000);
        for format in [RequestLogFormat::Json, RequestLogFormat::Combined] {
            let line = line(format, false, &Facts { target: &long, ..FACTS });
            assert!(line.len() < 4500 && line.lines().count() == 1, "{}", line.len());
        }
    }
}
