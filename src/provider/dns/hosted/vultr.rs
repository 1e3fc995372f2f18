//! Vultr: <https://www.vultr.com/api/#tag/dns>.

use std::time::Duration;

use serde_json::json;

use super::service::{Confirmation, List, Listed, NewRecord, Pages, Records, Service, Write, Writes, Zones};
use crate::json_api::{Dialect, Reply};
use crate::{ErrorKind, ProviderError};

const RECORDS: &str = "/domains/{zone}/records";

pub(super) const SERVICE: Service = Service {
    name: "vultr",
    ttl_min: Duration::from_secs(120),
    propagation: Duration::ZERO,
    endpoint: "https://api.vultr.com/v2",
    dialect: Dialect { special_error, ..Dialect::USUAL },
    zones: Zones::Listed {
        list: List { path: "/domains?per_page=500", array: "/domains", pages: Pages::Cursor("/meta/links/next") },
        name_key: "domain",
    },
    records: Records {
        list: List {
            path: "/domains/{zone}/records?per_page=500",
            array: "/records",
            pages: Pages::Cursor("/meta/links/next"),
        },
        name_key: "name",
        value_key: "data",
        set_key: None,
        apex: Some(""),
        default_ttl: None,
        obstacle: |_, _| None,
    },
    writes: Writes { add, remove, confirmation: Confirmation::Id("/record/id") },
};

fn add(record: &NewRecord<'_>) -> Write {
    let value = record.zone_file_value();
    let body = json!({ "type": record.record_type, "name": record.name, "data": value, "ttl": record.ttl });
    Write::post(RECORDS, body)
}

fn remove(record: &Listed) -> Option<Write> {
    Write::delete(RECORDS, record)
}

/// Recognizes a request from an address that is not on the token's list. Its status is 401, as for a wrong token, but a
/// new token would change nothing.
fn special_error(reply: &Reply<'_>) -> Option<ProviderError> {
    let is_unlisted = reply.field("/error").as_str()?.starts_with("Unauthorized IP address");
    if !is_unlisted {
        return None;
    }

    let fix = "add the IPv4 and IPv6 addresses of each balancer to \"Access Control\" in Vultr's API settings";
    Some(reply.error(ErrorKind::Refused, "refuses this machine's address").with_fix(fix))
}
