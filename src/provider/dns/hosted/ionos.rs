//! IONOS: <https://developer.hosting.ionos.com/docs/dns>. "IONOS Cloud DNS" is another API.

use std::time::Duration;

use serde_json::json;

use super::service::{Confirmation, List, Listed, NewRecord, Pages, Records, Service, Write, Writes, Zones};
use crate::json_api::Dialect;

const RECORDS: &str = "/zones/{zone_id}/records";

pub(super) const SERVICE: Service = Service {
    name: "ionos",
    ttl_min: Duration::from_secs(300),
    propagation: Duration::ZERO,
    endpoint: "https://api.hosting.ionos.com/dns/v1",
    dialect: Dialect { authorization: ("x-api-key", ""), ..Dialect::USUAL },
    zones: Zones::Listed { list: List { path: "/zones", array: "", pages: Pages::One }, name_key: "name" },
    records: Records {
        list: List { path: "/zones/{zone_id}?recordName={full_name}", array: "/records", pages: Pages::One },
        name_key: "name",
        value_key: "content",
        set_key: None,
        apex: None,
        default_ttl: None,
        obstacle: |_, _| None,
    },
    writes: Writes { add, remove, confirmation: Confirmation::Id("/0/id") },
};

fn add(record: &NewRecord<'_>) -> Write {
    let entry = json!({ "type": record.record_type, "name": record.name, "content": record.value, "ttl": record.ttl });
    Write::post(RECORDS, json!([entry]))
}

fn remove(record: &Listed) -> Option<Write> {
    Write::delete(RECORDS, record)
}
