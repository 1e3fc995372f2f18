//! DigitalOcean. The specification is in github.com/digitalocean/openapi. The recordings are of 2020.

use serde_json::{Value, json};

use super::{Account, Api, Page, Record, Refusal, Reply, Request, ZONE, full_name, segments, unix_time_in};

pub(super) const API: Api = Api {
    provider: "digitalocean",
    host: "api.digitalocean.com",
    token_header: "authorization: Bearer ",
    respond,
    refuse,
    error: |status, text| error(status, "server_error", text),
    rate_headers,
};

/// The default TTL of a zone [recorded: authenticate].
const ZONE_TTL: u64 = 1800;

fn respond(account: &mut Account, request: &Request) -> Option<Reply> {
    let path = request.path("/v2")?;

    match (request.method, &segments(&path)[..]) {
        ("GET", ["domains"]) => Some(list("domains", account.zones().map(|(_, name)| show_zone(&name)), request)),
        ("GET", ["domains", ZONE]) => Some((200, json!({ "domain": show_zone(ZONE) }))),
        // The filter takes the full name, although the records have relative ones [spec: domains_list_records].
        ("GET", ["domains", ZONE, "records"]) => {
            let found = account.records.iter().filter(|record| request.selects("name", &record.name));
            let found = found.filter(|record| request.selects("type", &record.record_type));
            Some(list("domain_records", found.map(show), request))
        }
        ("POST", ["domains", ZONE, "records"]) => create(account, request),
        // The response is empty [spec: domains_delete_record].
        ("DELETE", ["domains", ZONE, "records", id]) => {
            account.remove(id, |id| id.to_string())?;
            Some((204, Value::Null))
        }
        _ => None,
    }
}

fn create(account: &mut Account, request: &Request) -> Option<Reply> {
    // The name is relative, with `@` for the apex [recorded: create_record_for_A], or has a final dot [lego].
    let name = request.text("name")?;
    let name = name.strip_suffix('.').map_or_else(|| full_name(name, "@"), str::to_owned);

    // The specification has no minimum TTL. lego and certbot send 30 s, and a lower one is [assumed] to fail.
    let ttl = request.body["ttl"].as_u64();
    if ttl.is_some_and(|ttl| ttl < 30) {
        return Some(error(422, "unprocessable_entity", "The TTL is too low."));
    }

    // A TXT value is sent and listed without quotes [recorded: delete_record_by_filter].
    let record = account.add(&name, request.text("type")?, request.text("data")?, ttl);
    Some((201, json!({ "domain_record": show(&record) })))
}

/// Returns a zone [recorded: authenticate].
fn show_zone(name: &str) -> Value {
    json!({ "name": name, "ttl": ZONE_TTL, "zone_file": format!("$ORIGIN {name}.\n") })
}

/// Returns a record [recorded: delete_record_by_filter].
fn show(record: &Record) -> Value {
    json!({
        "id": record.id, "type": record.record_type, "name": record.relative_name("@"), "data": record.value,
        "priority": null, "port": null, "ttl": record.ttl.unwrap_or(ZONE_TTL), "weight": null, "flags": null,
        "tag": null
    })
}

/// Returns a page of 20 items, or of at most 200 [spec: Links & Pagination].
fn list(key: &str, all: impl Iterator<Item = Value>, request: &Request) -> Reply {
    let page = Page::of(all, request.number("page"), request.number("per_page").unwrap_or(20).min(200));

    let (path, query) = request.target.split_once('?').unwrap_or((request.target, ""));
    let kept: String =
        query.split('&').filter(|pair| !pair.starts_with("page=")).flat_map(|pair| ["&", pair]).collect();
    let url = |number: usize| format!("https://{}{path}?page={number}{kept}", API.host);

    let mut links = json!({});
    if page.number > 1 {
        links["pages"] = json!({ "first": url(1), "prev": url(page.number - 1) });
    }
    if let Some(next) = page.next() {
        links["pages"]["next"] = json!(url(next));
        links["pages"]["last"] = json!(url(page.last));
    }

    (200, json!({ key: page.items, "links": links, "meta": { "total": page.total } }))
}

fn error(status: u16, id: &str, text: &str) -> Reply {
    (status, json!({ "id": id, "message": text }))
}

/// 401 and 429 are in [spec: components/responses], and 404 in [recorded: unmanaged_domain]. 403 is [assumed].
fn refuse(refusal: Refusal) -> Reply {
    match refusal {
        Refusal::WrongToken => error(401, "unauthorized", "Unable to authenticate you."),
        Refusal::ReadOnlyToken => error(403, "forbidden", "You are not authorized to perform this operation"),
        Refusal::NotFound => error(404, "not_found", "The resource you were accessing could not be found."),
        Refusal::RateLimit => error(429, "too_many_requests", "API rate limit exceeded."),
    }
}

/// The hourly limit has no `Retry-After`, only the time at which the oldest request expires [spec: Rate Limit].
fn rate_headers(is_limited: bool) -> String {
    let remaining = if is_limited { 0 } else { 4000 };
    format!("ratelimit-limit: 5000\r\nratelimit-remaining: {remaining}\r\nratelimit-reset: {}\r\n", unix_time_in(50))
}
