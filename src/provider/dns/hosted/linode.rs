//! Linode: <https://techdocs.akamai.com/linode-api/reference/post-domain-record>.

use std::time::Duration;

use serde_json::json;

use super::service::{Confirmation, List, Listed, NewRecord, Pages, Records, Service, Write, Writes, Zones};
use crate::json_api::Dialect;

const RECORDS: &str = "/domains/{zone_id}/records";

pub(super) const SERVICE: Service = Service {
    name: "linode",
    ttl_min: Duration::from_secs(300),
    // certbot's plugin for Linode waits 120 s.
    propagation: Duration::from_secs(120),
    endpoint: "https://api.linode.com/v4",
    dialect: Dialect::USUAL,
    zones: Zones::Listed {
        list: List { path: "/domains?page_size=500", array: "/data", pages: Pages::Count("/pages") },
        name_key: "domain",
    },
    records: Records {
        list: List { path: "/domains/{zone_id}/records?page_size=500", array: "/data", pages: Pages::Count("/pages") },
        name_key: "name",
        value_key: "target",
        set_key: None,
        apex: Some(""),
        default_ttl: Some(86_400),
        obstacle: |_, _| None,
    },
    writes: Writes { add, remove, confirmation: Confirmation::Id("/id") },
};

fn add(record: &NewRecord<'_>) -> Write {
    let body =
        json!({ "type": record.record_type, "name": record.name, "target": record.value, "ttl_sec": record.ttl });
    Write::post(RECORDS, body)
}

fn remove(record: &Listed) -> Option<Write> {
    Write::delete(RECORDS, record)
}
