//! Netlify: <https://open-api.netlify.com/#tag/dnsZone>.

use std::time::Duration;

use serde_json::{Value as Json, json};

use super::service::{Confirmation, List, Listed, NewRecord, Pages, Records, Service, Write, Writes, Zones};
use crate::dns::RecordSet;
use crate::json_api::Dialect;
use crate::{ErrorKind, ProviderError};

const RECORDS: &str = "/dns_zones/{zone_id}/dns_records";

pub(super) const SERVICE: Service = Service {
    name: "netlify",
    ttl_min: Duration::from_secs(300),
    propagation: Duration::ZERO,
    endpoint: "https://api.netlify.com/api/v1",
    dialect: Dialect::USUAL,
    zones: Zones::Listed { list: List { path: "/dns_zones", array: "", pages: Pages::One }, name_key: "name" },
    records: Records {
        list: List { path: RECORDS, array: "", pages: Pages::One },
        name_key: "hostname",
        value_key: "value",
        set_key: None,
        apex: None,
        default_ttl: None,
        obstacle,
    },
    writes: Writes { add, remove, confirmation: Confirmation::Id("/id") },
};

fn add(record: &NewRecord<'_>) -> Write {
    let body = json!({ "type": record.record_type, "hostname": record.name, "value": record.value, "ttl": record.ttl });
    Write::post(RECORDS, body)
}

fn remove(record: &Listed) -> Option<Write> {
    Write::delete(RECORDS, record)
}

/// Refuses the records that link a name to a Netlify site. Netlify creates no A or AAAA record alongside them.
fn obstacle(record: &Json, set: &RecordSet) -> Option<ProviderError> {
    let record_type = record["type"].as_str()?;
    let is_link = matches!(record_type, "NETLIFY" | "NETLIFYv6");
    if !is_link || !set.has_addresses() {
        return None;
    }

    let message = format!("{} has a {record_type} record, so it can have no {} records", set.name(), set.record_type());
    let fix = "remove its NETLIFY and NETLIFYv6 records, which disconnects the name from its Netlify site";
    Some(ProviderError::new(ErrorKind::Refused, message).with_fix(fix))
}
