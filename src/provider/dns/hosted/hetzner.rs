//! Hetzner: <https://docs.hetzner.cloud/reference/cloud#zone-rrset-actions>.

use std::time::Duration;

use serde_json::json;

use super::service::{Confirmation, List, Listed, NewRecord, Pages, Records, Service, Write, Writes, Zones};
use crate::hetzner::{DIALECT, ENDPOINT};

const ACTIONS: &str = "/zones/{zone}/rrsets/{name}/{type}/actions";

pub(super) const SERVICE: Service = Service {
    name: "hetzner",
    ttl_min: Duration::from_secs(60),
    // A change is asynchronous. The DNS tool lexicon has recorded delays of up to 17 s.
    propagation: Duration::from_secs(30),
    endpoint: ENDPOINT,
    dialect: DIALECT,
    zones: Zones::Listed {
        list: List { path: "/zones?name={zone}", array: "/zones", pages: Pages::One },
        name_key: "name",
    },
    records: Records {
        // One page is enough, because a name has one set for each type, and there are fewer than 50 types.
        list: List { path: "/zones/{zone}/rrsets?name={name}&per_page=50", array: "/rrsets", pages: Pages::One },
        name_key: "name",
        value_key: "value",
        set_key: Some("records"),
        apex: Some("@"),
        default_ttl: None,
        obstacle: |_, _| None,
    },
    writes: Writes { add, remove, confirmation: Confirmation::Action("/zones/actions") },
};

fn add(record: &NewRecord<'_>) -> Write {
    let mut body = json!({ "records": [{ "value": record.zone_file_value() }] });

    // Without `ttl`, a new set gets the default of its zone, which can be a day. For an existing set, Hetzner refuses
    // any other TTL than the one that the set has.
    if record.is_first {
        body["ttl"] = json!(record.ttl);
    }

    Write::post(&format!("{ACTIONS}/add_records"), body)
}

fn remove(record: &Listed) -> Option<Write> {
    let body = json!({ "records": [{ "value": record.spelling }] });
    Some(Write::post(&format!("{ACTIONS}/remove_records"), body))
}
