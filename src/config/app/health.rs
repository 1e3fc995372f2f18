//! Reads `health`: `"tcp"`, `"dns"`, `"none"`, `"/path"`, or a table with `path`, `interval`, `port` and `status`.

use std::time::Duration;

use scrimp_health::{Check, CheckOptions, StatusRange};
use scrimp_model::app::Protocol;

use crate::section::Section;
use crate::tree::{Node, Value, quote};
use crate::value;

/// Default time between two health checks.
const INTERVAL: Duration = Duration::from_secs(2);

/// Returns the check, its options and its interval, or `None` after an error, which is recorded.
pub(super) fn read(section: &mut Section<'_>, protocol: Option<Protocol>) -> Option<(Check, CheckOptions, Duration)> {
    let is_udp = protocol == Some(Protocol::Udp);
    let default = if is_udp { Check::Udp } else { Check::Tcp };
    let (check, options, interval) = if section.has_table("health") {
        read_table(section.section("health"), default)?
    } else {
        (section.take_or("health", default, check)?, CheckOptions::default(), INTERVAL)
    };
    let wrong = match &check {
        Check::Tcp | Check::Http { .. } if is_udp && options.port.is_none() => {
            "a udp application can only have \"dns\" or \"none\": remove health"
        }
        Check::Udp | Check::Dns | Check::None if !is_udp => "only udp applications can have it: remove health",
        Check::Dns | Check::None if options.port.is_some() => {
            "another port is checked with TCP or HTTP: write \"tcp\" or a path, or remove that port"
        }
        _ => return Some((check, options, interval)),
    };
    section.note(section.position("health"), wrong);
    None
}

fn read_table(mut table: Section<'_>, default: Check) -> Option<(Check, CheckOptions, Duration)> {
    let default = if table.has("port") { Check::Tcp } else { default };
    let check = table.take_or("path", default, check);
    let range = Duration::from_millis(100)..=Duration::from_secs(3600);
    let interval = table.take_or("interval", INTERVAL, |node| value::duration(node, range));
    let port = table.take_or("port", None, |node| value::port(node).map(Some));
    let statuses = table.take_filled_list("status", status).unwrap_or_default();
    if table.was_given("status") && !matches!(check, None | Some(Check::Http { .. })) {
        table.note(table.position("status"), "only a request has a status: give the health check a path like \"/up\"");
    }
    table.finish();
    Some((check?, CheckOptions { port: port?, statuses }, interval?))
}

fn check(node: &Node) -> Result<Check, String> {
    const EXPECTED: &str = "a path like \"/up\", or \"tcp\"";
    const BYTES_MAX: usize = 256;
    let given = value::text(node, EXPECTED)?;
    let is_target = given.len() <= BYTES_MAX && given.bytes().all(|b| b.is_ascii_graphic() && b != b'#');
    match given {
        "tcp" => Ok(Check::Tcp),
        "dns" => Ok(Check::Dns),
        "none" => Ok(Check::None),
        path if path.starts_with('/') && is_target => Ok(Check::Http { path: path.to_owned() }),
        _ => Err(format!("expected {EXPECTED} (at most {BYTES_MAX} visible ASCII characters), found {}", quote(given))),
    }
}

fn status(node: &Node) -> Result<StatusRange, String> {
    let parsed = match &node.value {
        Value::Integer(number) => number.to_string().parse::<StatusRange>(),
        _ => value::text(node, "a status")?.parse(),
    };
    parsed.map_err(|expected| format!("expected {expected}, found {}", node.value.describe()))
}
