//! DigitalOcean: <https://docs.digitalocean.com/reference/api/digitalocean/#tag/Domain-Records>.

use std::time::Duration;

use serde_json::json;

use super::service::{Confirmation, List, Listed, NewRecord, Pages, Records, Service, Write, Writes, Zones};
use crate::json_api::Dialect;

const RECORDS: &str = "/domains/{zone}/records";

pub(super) const SERVICE: Service = Service {
    name: "digitalocean",
    ttl_min: Duration::from_secs(30),
    propagation: Duration::ZERO,
    endpoint: "https://api.digitalocean.com/v2",
    dialect: Dialect::USUAL,
    zones: Zones::Probed(List {
        path: "/domains/{zone}/records?per_page=1",
        array: "/domain_records",
        pages: Pages::One,
    }),
    records: Records {
        // The filter takes the full name, although the records have relative ones.
        list: List {
            path: "/domains/{zone}/records?name={full_name}&per_page=200",
            array: "/domain_records",
            pages: Pages::Link("/links/pages/next"),
        },
        name_key: "name",
        value_key: "data",
        set_key: None,
        apex: Some("@"),
        default_ttl: None,
        obstacle: |_, _| None,
    },
    writes: Writes { add, remove, confirmation: Confirmation::Id("/domain_record/id") },
};

fn add(record: &NewRecord<'_>) -> Write {
    let body = json!({ "type": record.record_type, "name": record.name, "data": record.value, "ttl": record.ttl });
    Write::post(RECORDS, body)
}

fn remove(record: &Listed) -> Option<Write> {
    Write::delete(RECORDS, record)
}
