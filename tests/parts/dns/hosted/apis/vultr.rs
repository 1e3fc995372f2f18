//! Vultr. The specification is `api/openapi.yaml` in github.com/vultr/vultr-csharp. The recordings are of 2021.

use serde_json::{Value, json};

use super::{Account, Api, DATE, Page, Record, Refusal, Reply, Request, ZONE, full_name, segments, unquote, uuid};

pub(super) const API: Api = Api {
    provider: "vultr",
    host: "api.vultr.com",
    token_header: "authorization: Bearer ",
    respond,
    refuse,
    error,
    rate_headers,
};

/// The start of a cursor. Real ones are Base64, so they can have characters that a URL must encode.
const CURSOR: &str = "bmV4dA+/==";

fn respond(account: &mut Account, request: &Request) -> Option<Reply> {
    let path = request.path("/v2")?;

    match (request.method, &segments(&path)[..]) {
        ("GET", ["domains"]) => list("domains", account.zones().map(|(_, name)| show_zone(&name)), request),
        ("GET", ["domains", ZONE]) => Some((200, json!({ "domain": show_zone(ZONE) }))),
        // No query parameter filters the records [spec: list-dns-domain-records].
        ("GET", ["domains", ZONE, "records"]) => list("records", account.records.iter().map(show), request),
        ("POST", ["domains", ZONE, "records"]) => create(account, request),
        // The response is empty [spec: delete-dns-domain-record].
        ("DELETE", ["domains", ZONE, "records", id]) => {
            account.remove(id, uuid)?;
            Some((204, Value::Null))
        }
        _ => None,
    }
}

fn create(account: &mut Account, request: &Request) -> Option<Reply> {
    // The name is relative, and empty for the apex [recorded: create_record_for_A].
    let name = full_name(request.text("name")?, "");
    let record_type = request.text("type")?;

    // A TXT value is sent in quotes [recorded: create_record_for_TXT]. One without them is [assumed] to fail.
    let Some(value) = unquote(record_type, request.text("data")?) else {
        return Some(error(400, "Invalid TXT data"));
    };

    let record = account.add(&name, record_type, value, request.body["ttl"].as_u64());
    Some((201, json!({ "record": show(&record) })))
}

/// Returns a zone [recorded: authenticate].
fn show_zone(name: &str) -> Value {
    json!({ "domain": name, "date_created": DATE })
}

/// Returns a record. A TXT value is listed in quotes [recorded: create_record_for_TXT].
fn show(record: &Record) -> Value {
    json!({
        "id": uuid(record.id), "type": record.record_type, "name": record.relative_name(""),
        "data": record.quoted_value(), "priority": -1, "ttl": record.ttl.unwrap_or(300)
    })
}

/// Returns a page of 100 items, or of at most 500, with the cursor of the next [spec: Meta and Pagination]. `None` if
/// the request has an unknown cursor.
fn list(key: &str, all: impl Iterator<Item = Value>, request: &Request) -> Option<Reply> {
    let number = match request.parameter("cursor").filter(|cursor| !cursor.is_empty()) {
        Some(cursor) => cursor.strip_prefix(CURSOR)?.parse().ok(),
        None => None,
    };
    let page = Page::of(all, number, request.number("per_page").unwrap_or(100).min(500));

    let next = page.next().map_or_default(|next| format!("{CURSOR}{next}"));
    Some((200, json!({ key: page.items, "meta": { "total": page.total, "links": { "next": next, "prev": "" } } })))
}

/// Returns an error [github.com/vultr/vultr-csi/issues/97].
fn error(status: u16, text: &str) -> Reply {
    (status, json!({ "error": text, "status": status }))
}

/// The statuses are in [spec: Response Codes]. The texts are [assumed].
fn refuse(refusal: Refusal) -> Reply {
    match refusal {
        Refusal::WrongToken => error(401, "Invalid API token."),
        Refusal::ReadOnlyToken => error(403, "Forbidden"),
        Refusal::NotFound => error(404, "Not found"),
        Refusal::RateLimit => error(429, "Rate limit exceeded"),
    }
}

/// The limit is 30 requests a second, with `Retry-After` [`openapi.json` in github.com/vultr/vultr-mcp].
fn rate_headers(is_limited: bool) -> String {
    if is_limited { "retry-after: 1\r\n".to_owned() } else { String::new() }
}
