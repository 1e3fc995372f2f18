//! Cloudflare: <https://developers.cloudflare.com/api/resources/dns/subresources/records/>.

use std::time::Duration;

use serde_json::{Value as Json, json};

use super::service::{Confirmation, List, Listed, NewRecord, Pages, Records, Service, Write, Writes, Zones};
use crate::dns::RecordSet;
use crate::json_api::{Dialect, Reply};
use crate::{ErrorKind, ProviderError};

const RECORDS: &str = "/zones/{zone_id}/dns_records";

pub(super) const SERVICE: Service = Service {
    name: "cloudflare",
    ttl_min: Duration::from_secs(60),
    propagation: Duration::ZERO,
    endpoint: "https://api.cloudflare.com/client/v4",
    dialect: Dialect { special_error, ..Dialect::USUAL },
    zones: Zones::Listed {
        list: List { path: "/zones?name={zone}", array: "/result", pages: Pages::One },
        name_key: "name",
    },
    records: Records {
        list: List {
            path: "/zones/{zone_id}/dns_records?name={full_name}&per_page=1000",
            array: "/result",
            pages: Pages::Count("/result_info/total_pages"),
        },
        name_key: "name",
        value_key: "content",
        set_key: None,
        apex: None,
        default_ttl: Some(300),
        obstacle,
    },
    writes: Writes { add, remove, confirmation: Confirmation::Id("/result/id") },
};

fn add(record: &NewRecord<'_>) -> Write {
    let body = json!({ "type": record.record_type, "name": record.name, "content": record.value, "ttl": record.ttl });
    Write::post(RECORDS, body)
}

fn remove(record: &Listed) -> Option<Write> {
    Write::delete(RECORDS, record)
}

/// Refuses a proxied record of any type, because one such record makes Cloudflare proxy the whole name.
fn obstacle(record: &Json, set: &RecordSet) -> Option<ProviderError> {
    if record["proxied"] != true {
        return None;
    }

    let message = format!("the records of {} are proxied by Cloudflare, so scrimp leaves them alone", set.name());
    let fix = "remove the name from lb.dns.names, because Cloudflare fails over by itself, or set them to \"DNS only\"";
    Some(ProviderError::new(ErrorKind::Refused, message).with_fix(fix))
}

/// Recognizes a token of the wrong form, which Cloudflare reports as "Invalid request headers" with status 400.
fn special_error(reply: &Reply<'_>) -> Option<ProviderError> {
    let has_invalid_headers = reply.field("/errors/0/code") == 6003;
    has_invalid_headers.then(|| reply.bad_token("is wrong"))
}
