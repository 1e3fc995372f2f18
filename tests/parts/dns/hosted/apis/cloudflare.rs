//! Cloudflare. The specification is `openapi.json` in github.com/cloudflare/api-schemas. The recordings are of 2025.

use serde_json::{Value, json};

use super::{Account, Api, DATE, Page, Record, Refusal, Reply, Request, ZONE_ID, full_name, is_in_zone, segments};

pub(super) const API: Api = Api {
    provider: "cloudflare",
    host: "api.cloudflare.com",
    token_header: "authorization: Bearer ",
    respond,
    refuse,
    error: |status, text| error(status, 1000, text),
    rate_headers,
};

/// The TTL that means "automatic" [spec: dns-records_ttl].
const AUTOMATIC: u64 = 1;

fn respond(account: &mut Account, request: &Request) -> Option<Reply> {
    let path = request.path("/client/v4")?;
    let is_own = |zone: &str| zone == id(ZONE_ID);

    match (request.method, &segments(&path)[..]) {
        // A page has 20 zones, and at most 50 [spec: zones-get].
        ("GET", ["zones"]) => {
            let found = account.zones().filter(|(_, name)| request.selects("name", name));
            let zones = found.map(|(zone, name)| show_zone(zone, &name));
            Some(list(zones, request, request.number("per_page").unwrap_or(20).min(50)))
        }
        // The filter takes the full name, and a page has 100 records [spec: dns-records-for-a-zone-list-dns-records].
        ("GET", ["zones", zone, "dns_records"]) if is_own(zone) => {
            let found = account.records.iter().filter(|record| request.selects("name", &record.name));
            let found = found.filter(|record| request.selects("type", &record.record_type));
            Some(list(found.map(show), request, request.number("per_page").unwrap_or(100)))
        }
        ("POST", ["zones", zone, "dns_records"]) if is_own(zone) => create(account, request),
        // The result has only the id [recorded: delete_record_by_filter].
        ("DELETE", ["zones", zone, "dns_records", record]) if is_own(zone) => {
            account.remove(record, id)?;
            Some(success(&json!({ "id": record })))
        }
        _ => None,
    }
}

fn create(account: &mut Account, request: &Request) -> Option<Reply> {
    // The name is full, or `@` [spec: dns-records-for-a-zone-create-dns-record]. Any other gets the zone [assumed].
    let name = request.text("name")?;
    let name = if is_in_zone(name) { name.to_owned() } else { full_name(name, "@") };
    let record_type = request.text("type")?;
    // A TXT value is listed as it was sent [recorded: create_record_for_TXT].
    let value = request.text("content")?;

    // The TTL is 60 to 86,400 s [spec: dns-records_ttl]. The error's code and text are [assumed].
    let ttl = request.body["ttl"].as_u64().filter(|ttl| *ttl != AUTOMATIC);
    if ttl.is_some_and(|ttl| !(60..=86_400).contains(&ttl)) {
        return Some(error(400, 9021, "Invalid TTL."));
    }

    // A duplicate is refused [recorded: duplicate].
    if account.set(&name, record_type).iter().any(|record| record.value == value) {
        return Some(error(400, 81_058, "An identical record already exists."));
    }

    // So is an address alongside a CNAME [github.com/favonia/cloudflare-ddns/issues/990].
    if record_type != "TXT" && !account.set(&name, "CNAME").is_empty() {
        return Some(error(400, 81_054, "A CNAME record with that host already exists."));
    }

    // The status is 200, not 201 [recorded: create_record_for_A].
    Some(success(&show(&account.add(&name, record_type, value, ttl))))
}

/// Returns an id of 32 hex digits [recorded: create_record_for_A].
fn id(number: usize) -> String {
    format!("9a7806061c88ada1{number:016x}")
}

/// Returns a zone [recorded: authenticate].
fn show_zone(zone: usize, name: &str) -> Value {
    json!({
        "id": id(zone), "name": name, "status": "active", "paused": false, "type": "full",
        "name_servers": ["a.ns.example.net", "b.ns.example.net"], "original_name_servers": null
    })
}

/// Returns a record [recorded: create_record_for_A].
fn show(record: &Record) -> Value {
    json!({
        "id": id(record.id), "name": record.name, "type": record.record_type, "content": record.value,
        "proxiable": record.record_type != "TXT", "proxied": record.is_proxied, "ttl": record.ttl.unwrap_or(AUTOMATIC),
        "settings": {}, "meta": {}, "comment": null, "tags": [], "created_on": DATE, "modified_on": DATE
    })
}

/// Returns a page of a list [recorded: duplicate].
fn list(all: impl Iterator<Item = Value>, request: &Request, size: usize) -> Reply {
    let page = Page::of(all, request.number("page"), size);
    let (status, mut body) = success(&json!(page.items));
    body["result_info"] = json!({
        "page": page.number, "per_page": page.size, "count": page.items.len(), "total_count": page.total,
        "total_pages": page.last
    });
    (status, body)
}

fn success(result: &Value) -> Reply {
    (200, json!({ "result": result, "success": true, "errors": [], "messages": [] }))
}

/// Returns an error [recorded: duplicate].
fn error(status: u16, code: u32, text: &str) -> Reply {
    (status, json!({ "result": null, "success": false, "errors": [{ "code": code, "message": text }], "messages": [] }))
}

/// The code 9109 means bad credentials [certbot's plugin]. The other codes, 403, 404 and the texts are [assumed].
fn refuse(refusal: Refusal) -> Reply {
    match refusal {
        Refusal::WrongToken => error(403, 9109, "Invalid access token"),
        Refusal::ReadOnlyToken => error(403, 10_000, "Authentication error"),
        Refusal::NotFound => error(404, 81_044, "Record does not exist."),
        Refusal::RateLimit => error(429, 971, "Please wait and consider throttling your request speed"),
    }
}

/// Above the limit, all calls fail for 5 minutes [developers.cloudflare.com/fundamentals/api/reference/limits].
fn rate_headers(is_limited: bool) -> String {
    if is_limited { "retry-after: 300\r\n".to_owned() } else { String::new() }
}
