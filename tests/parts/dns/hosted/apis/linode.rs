//! Linode. The specification is `openapi.yaml` in github.com/linode/linode-api-docs. The recordings are of 2018.

use serde_json::{Value, json};

use super::{
    Account, Api, Page, Record, Refusal, Reply, Request, ZONE_ID, full_name, is_in_zone, segments, unix_time_in,
};

pub(super) const API: Api = Api {
    provider: "linode",
    host: "api.linode.com",
    token_header: "authorization: Bearer ",
    respond,
    refuse,
    error,
    rate_headers,
};

/// The only TTLs that a record can have [spec: post-domain-record].
const TTLS: [u64; 12] =
    [300, 3600, 7200, 14_400, 28_800, 57_600, 86_400, 172_800, 345_600, 604_800, 1_209_600, 2_419_200];

fn respond(account: &mut Account, request: &Request) -> Option<Reply> {
    let path = request.path("/v4")?;
    let is_own = |zone: &str| zone == ZONE_ID.to_string();

    match (request.method, &segments(&path)[..]) {
        ("GET", ["domains"]) => Some(list(account.zones().map(|(id, name)| show_zone(account, id, &name)), request)),
        // No query parameter filters the records [spec: get-domain-records].
        ("GET", ["domains", zone, "records"]) if is_own(zone) => Some(list(account.records.iter().map(show), request)),
        ("POST", ["domains", zone, "records"]) if is_own(zone) => create(account, request),
        // The response is an empty object [recorded: delete_record_by_filter].
        ("DELETE", ["domains", zone, "records", id]) if is_own(zone) => {
            account.remove(id, |id| id.to_string())?;
            Some((200, json!({})))
        }
        _ => None,
    }
}

fn create(account: &mut Account, request: &Request) -> Option<Reply> {
    // The name is relative or full [spec: post-domain-record]. It is empty for the apex [dnscontrol].
    let name = request.text("name").unwrap_or_default();
    let name = if is_in_zone(name) { name.to_owned() } else { full_name(name, "") };

    // Another TTL is rounded up, and 0 means the zone's default [spec: Domain.ttl_sec].
    let sent_ttl = request.body["ttl_sec"].as_u64().filter(|ttl| *ttl != 0);
    let ttl = sent_ttl.and_then(|sent| TTLS.into_iter().find(|ttl| *ttl >= sent));

    // A TXT value has no quotes, and the response is the bare record with 200 [recorded: create_record_for_TXT].
    Some((200, show(&account.add(&name, request.text("type")?, request.text("target")?, ttl))))
}

/// Returns a zone [recorded: authenticate].
fn show_zone(account: &Account, id: usize, name: &str) -> Value {
    json!({ "id": id, "domain": name, "type": "master", "status": "active", "ttl_sec": account.zone_ttl.unwrap_or(0) })
}

/// Returns a record, whose name is always relative [recorded: create_record_for_A].
fn show(record: &Record) -> Value {
    json!({
        "id": record.id, "type": record.record_type, "name": record.relative_name(""), "target": record.value,
        "ttl_sec": record.ttl.unwrap_or(0), "priority": 0, "weight": 0, "port": 0, "service": null, "protocol": null,
        "tag": null
    })
}

/// Returns a page of 100 items, or of 25 to 500 [spec: get-domain-records].
fn list(all: impl Iterator<Item = Value>, request: &Request) -> Reply {
    let page = Page::of(all, request.number("page"), request.number("page_size").unwrap_or(100).clamp(25, 500));
    (200, json!({ "data": page.items, "page": page.number, "pages": page.last, "results": page.total }))
}

/// Returns an error [spec: Errors].
fn error(status: u16, text: &str) -> Reply {
    (status, json!({ "errors": [{ "reason": text }] }))
}

/// The statuses are in [spec: Responses]. The texts are [assumed].
fn refuse(refusal: Refusal) -> Reply {
    match refusal {
        Refusal::WrongToken => error(401, "Invalid Token"),
        Refusal::ReadOnlyToken => error(403, "Unauthorized"),
        Refusal::NotFound => error(404, "Not found"),
        Refusal::RateLimit => error(429, "Too many requests"),
    }
}

/// Even a response with the status 200 has `Retry-After` [recorded: authenticate].
fn rate_headers(is_limited: bool) -> String {
    let remaining = if is_limited { 0 } else { 399 };
    let reset = unix_time_in(98);
    format!(
        "x-ratelimit-limit: 400\r\nx-ratelimit-remaining: {remaining}\r\nx-ratelimit-reset: {reset}\r\n\
         retry-after: 98\r\n"
    )
}
