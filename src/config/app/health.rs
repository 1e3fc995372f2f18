//! Reads `health`: `"tcp"`, `"dns"`, `"none"`, `"/path"`, or a table with `path`, `interval`, `port` and `status`.

use std::time::Duration;

use scrimp_health::{Check, CheckOptions, StatusRange};
use scrimp_model::app::Protocol;

use crate::section::Section;
use crate::tree::{Node, Value, quote};
use crate::value;

/// Default time between two health checks.
const INTERVAL: Duration = Duration::from_secs(2);

/// The value of `health`.
pub(super) struct Health {
    pub(super) check: Check,
    pub(super) options: CheckOptions,
    pub(super) interval: Duration,
}

/// Reads `health`, and checks that it fits the `protocol`. Returns `None` after an error, which is recorded.
pub(super) fn read(section: &mut Section<'_>, protocol: Option<Protocol>) -> Option<Health> {
    let is_udp = protocol == Some(Protocol::Udp);
    let default = if is_udp { Check::Udp } else { Check::Tcp };
    let health = if section.has_table("health") {
        read_table(section.section("health"), default)?
    } else {
        let check = section.take_or("health", default, check)?;
        Health { check, options: CheckOptions::default(), interval: INTERVAL }
    };

    let has_own_port = health.options.port.is_some();
    let message = match &health.check {
        Check::Tcp | Check::Http { .. } if is_udp && !has_own_port => {
            "a udp application can only have \"dns\" or \"none\": remove health"
        }
        Check::Udp | Check::Dns | Check::None if !is_udp => "only udp applications can have it: remove health",
        Check::Dns | Check::None if has_own_port => {
            "another port is checked with TCP or HTTP: write \"tcp\" or a path, or remove that port"
        }
        _ => return Some(health),
    };
    section.add_error(section.position("health"), message);
    None
}

fn read_table(mut table: Section<'_>, default: Check) -> Option<Health> {
    // A health check with its own `port` uses TCP by default, even for a UDP application.
    let default = if table.has("port") { Check::Tcp } else { default };
    let check = table.take_or("path", default, check);
    let range = Duration::from_millis(100)..=Duration::from_hours(1);
    let interval = table.take_or("interval", INTERVAL, |node| value::duration(node, range));
    let port = table.take_or("port", None, |node| value::port(node).map(Some));
    let statuses = table.take_non_empty_list("status", status).unwrap_or_default();

    if table.was_given("status") && !matches!(check, None | Some(Check::Http { .. })) {
        table.add_error(
            table.position("status"),
            "only a request has a status: give the health check a path like \"/up\"",
        );
    }
    table.finish();

    Some(Health { check: check?, options: CheckOptions { port: port?, statuses }, interval: interval? })
}

fn check(node: &Node) -> Result<Check, String> {
    const EXPECTED: &str = "a path like \"/up\", or \"tcp\"";
    const BYTES_MAX: usize = 256;
    let given = value::text(node, EXPECTED)?;

    let is_request_target = given.len() <= BYTES_MAX && given.bytes().all(|b| b.is_ascii_graphic() && b != b'#');
    match given {
        "tcp" => Ok(Check::Tcp),
        "dns" => Ok(Check::Dns),
        "none" => Ok(Check::None),
        path if path.starts_with('/') && is_request_target => Ok(Check::Http { path: path.to_owned() }),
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
