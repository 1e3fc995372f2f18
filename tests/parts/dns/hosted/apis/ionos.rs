//! IONOS. The specification is `api/openapi.yaml` in github.com/ionos-developer/dns-sdk-go. The recordings are of 2024.

use serde_json::{Value, json};

use super::{Account, Api, DATE, Record, Refusal, Reply, Request, ZONE, ZONE_ID, is_in_zone, segments, uuid};

pub(super) const API: Api = Api {
    provider: "ionos",
    host: "api.hosting.ionos.com",
    token_header: "x-api-key: ",
    respond,
    refuse,
    error: |status, text| error(status, "INTERNAL_SERVER_ERROR", text),
    // No source describes a rate limit.
    rate_headers: |_| String::new(),
};

fn respond(account: &mut Account, request: &Request) -> Option<Reply> {
    let path = request.path("/dns/v1")?;
    let is_own = |zone: &str| zone == uuid(ZONE_ID);

    match (request.method, &segments(&path)[..]) {
        // The list has no filter and no pages [spec: getZones].
        ("GET", ["zones"]) => Some((200, account.zones().map(|(id, name)| show_zone(id, &name)).collect())),
        // The records are a part of their zone. The filters take a full name and a list of types [spec: getZone].
        ("GET", ["zones", zone]) if is_own(zone) => {
            let types = request.parameter("recordType");
            let has_type = |record: &Record| {
                types.as_ref().is_none_or(|types| types.split(',').any(|wanted| wanted == record.record_type))
            };
            let found = account.records.iter().filter(|record| request.selects("recordName", &record.name));

            let mut zone = show_zone(ZONE_ID, ZONE);
            zone["records"] = found.filter(|record| has_type(record)).map(show).collect();
            Some((200, zone))
        }
        // The request and the response are arrays [spec: createRecords].
        ("POST", ["zones", zone, "records"]) if is_own(zone) => {
            let created: Option<Value> = request.body.as_array()?.iter().map(|sent| create(account, sent)).collect();
            Some(created.map_or_else(|| error(400, "INVALID_RECORD", "Record is invalid."), |records| (201, records)))
        }
        // The response is empty, with the status 200 [recorded: delete_record_by_filter].
        ("DELETE", ["zones", zone, "records", id]) if is_own(zone) => {
            account.remove(id, uuid)?;
            Some((200, Value::Null))
        }
        _ => None,
    }
}

/// Creates a record and returns it, or `None` if it is invalid.
fn create(account: &mut Account, sent: &Value) -> Option<Value> {
    // The name is full, and a TXT value is sent without quotes [recorded: create_record_for_TXT].
    let name = sent["name"].as_str().filter(|name| is_in_zone(name))?;
    let record_type = sent["type"].as_str()?;
    let value = sent["content"].as_str()?;

    // A duplicate replaces the old record, and has a new id [recorded: duplicate].
    account.records.retain(|record| !record.is_in(name, record_type) || record.value != value);
    Some(show(&account.add(name, record_type, value, sent["ttl"].as_u64())))
}

fn show_zone(id: usize, name: &str) -> Value {
    json!({ "name": name, "id": uuid(id), "type": "NATIVE" })
}

/// Returns a record. The API adds quotes to a TXT value [recorded: create_record_for_TXT].
fn show(record: &Record) -> Value {
    json!({
        "name": record.name, "rootName": ZONE, "type": record.record_type, "content": record.quoted_value(),
        "changeDate": DATE, "ttl": record.ttl.unwrap_or(3600), "disabled": false, "id": uuid(record.id)
    })
}

/// Returns an error, which is an array [spec: createRecords].
fn error(status: u16, code: &str, text: &str) -> Reply {
    (status, json!([{ "code": code, "message": text }]))
}

/// 401 and 404 are in [spec: deleteRecord]. 403 and 429 are [assumed].
fn refuse(refusal: Refusal) -> Reply {
    match refusal {
        Refusal::WrongToken => error(401, "UNAUTHORIZED", "The customer is not authorized to do this operation."),
        Refusal::ReadOnlyToken => error(403, "FORBIDDEN", "Access is denied."),
        Refusal::NotFound => error(404, "RECORD_NOT_FOUND", "Record does not exist."),
        Refusal::RateLimit => error(429, "TOO_MANY_REQUESTS", "Too many requests."),
    }
}
