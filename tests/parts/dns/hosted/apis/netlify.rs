//! Netlify. The specification is the npm package `@netlify/open-api`. There is no recording.

use serde_json::{Value, json};

use super::{
    Account, Api, Record, Refusal, Reply, Request, ZONE, ZONE_ID, full_name, is_in_zone, segments, unix_time_in,
};

pub(super) const API: Api = Api {
    provider: "netlify",
    host: "api.netlify.com",
    token_header: "authorization: Bearer ",
    respond,
    refuse,
    error,
    rate_headers,
};

/// The types of the records that lead to a Netlify site [dnscontrol].
const LINK_TYPES: [&str; 2] = ["NETLIFY", "NETLIFYv6"];

fn respond(account: &mut Account, request: &Request) -> Option<Reply> {
    let path = request.path("/api/v1")?;
    // The name of a zone, with underscores, also serves as its id [lego].
    let is_own = |zone: &str| zone == id(ZONE_ID) || zone == "example_com";

    // The lists are bare arrays, without filters for names and without pages [spec: getDnsZones, getDnsRecords].
    match (request.method, &segments(&path)[..]) {
        ("GET", ["dns_zones"]) => Some((200, account.zones().map(|(zone, name)| show_zone(zone, &name)).collect())),
        ("GET", ["dns_zones", zone]) if is_own(zone) => Some((200, show_zone(ZONE_ID, ZONE))),
        ("GET", ["dns_zones", zone, "dns_records"]) if is_own(zone) => {
            Some((200, account.records.iter().map(show).collect()))
        }
        ("POST", ["dns_zones", zone, "dns_records"]) if is_own(zone) => create(account, request),
        // The response is empty [spec: deleteDnsRecord].
        ("DELETE", ["dns_zones", zone, "dns_records", record]) if is_own(zone) => {
            account.remove(record, id)?;
            Some((204, Value::Null))
        }
        _ => None,
    }
}

fn create(account: &mut Account, request: &Request) -> Option<Reply> {
    // The name is full, and a TXT value has no quotes [lego]. Any other name gets the zone [assumed].
    let name = request.text("hostname")?;
    let name = if is_in_zone(name) { name.to_owned() } else { full_name(name, "@") };
    let record_type = request.text("type")?;

    // A name of a Netlify site can have no address [answers.netlify.com/t/17430]. The status is [assumed].
    let is_linked = LINK_TYPES.iter().any(|link| !account.set(&name, link).is_empty());
    if is_linked && record_type != "TXT" {
        return Some(error(422, "400 - link exists, all config must be empty"));
    }

    let record = account.add(&name, record_type, request.text("value")?, request.body["ttl"].as_u64());
    Some((201, show(&record)))
}

fn id(number: usize) -> String {
    format!("5e8c21aa{number:016x}")
}

/// Returns a zone [spec: dnsZone].
fn show_zone(zone: usize, name: &str) -> Value {
    json!({ "id": id(zone), "name": name, "errors": [], "site_id": null, "dns_servers": ["a.ns.example.net"] })
}

/// Returns a record [spec: dnsRecord].
fn show(record: &Record) -> Value {
    json!({
        "hostname": record.name, "type": record.record_type, "ttl": record.ttl.unwrap_or(3600), "priority": null,
        "weight": null, "port": null, "flag": null, "tag": null, "id": id(record.id), "site_id": null,
        "dns_zone_id": id(ZONE_ID), "errors": [], "managed": LINK_TYPES.contains(&record.record_type.as_str()),
        "value": record.value
    })
}

/// Returns an error [spec: error]. A real 500 had another form [github.com/netlify/js-client/issues/107].
fn error(status: u16, text: &str) -> Reply {
    (status, if status == 500 { json!({ "error": text }) } else { json!({ "code": status, "message": text }) })
}

/// All statuses and texts are [assumed].
fn refuse(refusal: Refusal) -> Reply {
    match refusal {
        Refusal::WrongToken => error(401, "Access Denied"),
        Refusal::ReadOnlyToken => error(403, "Forbidden"),
        Refusal::NotFound => error(404, "Not Found"),
        Refusal::RateLimit => error(429, "Too Many Requests"),
    }
}

/// The limit is 500 requests a minute, and there is no `Retry-After` [docs.netlify.com, "Get started with the API"].
fn rate_headers(is_limited: bool) -> String {
    let remaining = if is_limited { 0 } else { 499 };
    let reset = unix_time_in(50);
    format!("x-ratelimit-limit: 500\r\nx-ratelimit-remaining: {remaining}\r\nx-ratelimit-reset: {reset}\r\n")
}
