//! The responses of the DNS providers, for one zone. Their shapes follow what lego and lexicon have recorded, and the
//! providers' references. Each API spells names, ids and the default TTL in its own way.

use serde_json::{Value, json};

pub(super) const ZONE: &str = "example.com";
/// The default TTL of the zone at Hetzner.
pub(super) const ZONE_TTL: u32 = 7200;
/// The number of records on a page at Linode and Vultr, which list the whole zone.
pub(super) const PAGE_SIZE: usize = 500;
const DATE: &str = "2026-01-05T09:30:00Z";

#[derive(Default)]
pub(super) struct Api {
    provider: &'static str,
    pub(super) records: Vec<Record>,
    last_id: usize,
    /// A default TTL that the user has given the zone.
    pub(super) zone_ttl: Option<u32>,
}

#[derive(Clone)]
pub(super) struct Record {
    id: usize,
    /// The fully qualified name.
    pub(super) name: String,
    pub(super) record_type: String,
    pub(super) value: String,
    /// `None` stands for the default TTL.
    pub(super) ttl: Option<u64>,
    pub(super) is_proxied: bool,
}

impl Api {
    pub(super) fn new(provider: &'static str) -> Self {
        Self { provider, ..Self::default() }
    }

    pub(super) fn add(&mut self, name: &str, record_type: &str, value: &str, ttl: Option<u64>) -> Record {
        assert!(!self.records.iter().any(|record| record.name == name && record.value == value), "{value} exists");
        let [name, record_type, value] = [name, record_type, value].map(str::to_owned);
        self.last_id += 1;
        let record = Record { id: self.last_id, name, record_type, value, ttl, is_proxied: false };
        self.records.push(record.clone());
        record
    }

    /// Returns the status and the body of the response, or `None` for status 404. `null` stands for an empty body.
    pub(super) fn answer(&mut self, method: &str, target: &str, body: &Value) -> Option<(u16, Value)> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (zones, records) = match self.provider {
            "cloudflare" => ("/client/v4/zones", "/9a7806/dns_records"),
            "digitalocean" | "vultr" => ("/v2/domains", "/example.com/records"),
            "hetzner" => ("/v1/zones", "/example.com/rrsets"),
            "ionos" => ("/dns/v1/zones", "/11af-34eb/records"),
            "linode" => ("/v4/domains", "/7001/records"),
            "netlify" => ("/api/v1/dns_zones", "/5e8c21/dns_records"),
            other => panic!("{other} has no responses"),
        };
        // Netlify also finds a zone by its name. IONOS lists the records as a part of their zone.
        let path = path.strip_prefix(zones)?.replace("example_com", "5e8c21");
        let path = if path == "/11af-34eb" { records } else { path.as_str() };
        if path.is_empty() {
            return Some((200, self.zones(parameter(query, "name").is_none_or(|name| name == ZONE))));
        }
        let parts: Vec<&str> = path.strip_prefix(records)?.split('/').skip(1).collect();
        match (method, &parts[..]) {
            ("GET", []) => Some((200, self.page(query))),
            ("POST", []) => Some(self.create(body)),
            ("POST", [name, record_type, "actions", action]) => Some((201, self.act(name, record_type, action, body))),
            ("DELETE", [id]) => {
                let index = self.records.iter().position(|record| record.id.to_string() == id.replace("e3-", ""))?;
                self.records.remove(index);
                Some(match self.provider {
                    "cloudflare" => (200, cloudflare(&json!({ "id": id }))),
                    "ionos" => (200, Value::Null),
                    "linode" => (200, json!({})),
                    _ => (204, Value::Null),
                })
            }
            _ => None,
        }
    }

    fn zones(&self, is_found: bool) -> Value {
        let ttl = self.zone_ttl.unwrap_or(if self.provider == "hetzner" { ZONE_TTL } else { 0 });
        let found = |zone: Value| if is_found { json!([zone]) } else { json!([]) };
        match self.provider {
            "cloudflare" => cloudflare(&found(json!({ "id": "9a7806", "name": ZONE, "status": "active" }))),
            "hetzner" => json!({
                "zones": found(json!({ "id": 42, "name": ZONE, "mode": "primary", "ttl": ttl, "status": "ok" })),
                "meta": { "pagination": { "page": 1, "per_page": 25, "next_page": null, "last_page": 1 } }
            }),
            "ionos" => json!([{ "id": "11af-34eb", "name": ZONE, "type": "NATIVE" }]),
            "linode" => json!({
                "data": [{ "id": 7001, "domain": ZONE, "type": "master", "status": "active", "ttl_sec": ttl }],
                "page": 1, "pages": 1, "results": 1
            }),
            "netlify" => json!([{ "id": "5e8c21", "name": ZONE, "site_id": null, "errors": [] }]),
            _ => json!({
                "domains": [{ "domain": ZONE, "date_created": DATE }],
                "meta": { "total": 1, "links": { "next": "", "prev": "" } }
            }),
        }
    }

    fn show(&self, record: &Record) -> Value {
        let Record { id, name, record_type, value, ttl, is_proxied } = record;
        let relative = |apex: &str| name.strip_suffix(".example.com").unwrap_or(apex).to_owned();
        let text_id = format!("e3-{id}");
        match self.provider {
            "cloudflare" => json!({
                "id": id.to_string(), "name": name, "type": record_type, "content": value, "ttl": ttl.unwrap_or(1),
                "proxiable": true, "proxied": is_proxied, "settings": {}, "comment": null, "tags": []
            }),
            "digitalocean" => json!({
                "id": id, "type": record_type, "name": relative("@"), "data": value, "ttl": ttl.unwrap_or(1800),
                "priority": null, "port": null, "weight": null, "flags": null, "tag": null
            }),
            "hetzner" => json!({
                "id": format!("{}/{record_type}", relative("@")), "name": relative("@"), "type": record_type,
                "ttl": ttl, "labels": {}, "protection": { "change": false }, "zone": 42, "records": []
            }),
            "ionos" => json!({
                "id": text_id, "name": name, "rootName": ZONE, "type": record_type, "content": value,
                "ttl": ttl.unwrap_or(3600), "changeDate": DATE, "disabled": false
            }),
            "linode" => json!({
                "id": id, "type": record_type, "name": relative(""), "target": value, "ttl_sec": ttl.unwrap_or(0),
                "priority": 0, "weight": 0, "port": 0, "service": null, "protocol": null, "tag": null
            }),
            "netlify" => json!({
                "id": id.to_string(), "hostname": name, "type": record_type, "value": value, "ttl": ttl.unwrap_or(3600),
                "priority": null, "weight": null, "port": null, "flag": null, "tag": null, "site_id": null,
                "dns_zone_id": "5e8c21", "errors": [], "managed": false
            }),
            _ => json!({
                "id": text_id, "type": record_type, "name": relative(""), "data": value, "priority": -1,
                "ttl": ttl.unwrap_or(300)
            }),
        }
    }

    fn page(&self, query: &str) -> Value {
        let (name, record_type) = (parameter(query, "name").map(full), parameter(query, "type"));
        let mut found = self.records.clone();
        found.retain(|record| name.as_ref().is_none_or(|name| record.name == *name));
        found.retain(|record| record_type.is_none_or(|wanted| record.record_type == wanted));
        let all: Vec<Value> = found.iter().map(|record| self.show(record)).collect();
        let is_second = parameter(query, "page") == Some("2") || parameter(query, "cursor") == Some("bmV4dA%3D%3D");
        let (total, index) = (all.len(), usize::from(is_second));
        let (part, pages) = (all.chunks(PAGE_SIZE).nth(index).unwrap_or_default(), total.div_ceil(PAGE_SIZE));
        match self.provider {
            "cloudflare" => {
                let mut page = cloudflare(&json!(all));
                page["result_info"] = json!({ "page": 1, "count": total, "total_count": total, "total_pages": pages });
                page
            }
            "digitalocean" => json!({ "domain_records": all, "links": {}, "meta": { "total": total } }),
            "hetzner" => {
                let set_of = |record_type: &str| {
                    let records: Vec<_> = found.iter().filter(|record| record.record_type == record_type).collect();
                    let mut set = self.show(records.first()?);
                    let values = records.iter().map(|record| json!({ "value": record.value, "comment": "" }));
                    set["records"] = values.collect();
                    Some(set)
                };
                let sets: Vec<Value> = ["A", "AAAA", "CNAME", "TXT"].into_iter().filter_map(set_of).collect();
                json!({ "rrsets": sets, "meta": { "pagination": { "page": 1, "next_page": null } } })
            }
            "ionos" => json!({ "id": "11af-34eb", "name": ZONE, "type": "NATIVE", "records": all }),
            "linode" => json!({ "data": part, "page": index + 1, "pages": pages.max(1), "results": total }),
            "netlify" => json!(all),
            _ => {
                let next = if index + 1 < pages { "bmV4dA==" } else { "" };
                json!({ "records": part, "meta": { "total": total, "links": { "next": next, "prev": "" } } })
            }
        }
    }

    fn create(&mut self, body: &Value) -> (u16, Value) {
        let (body, [name, value, ttl]) = match self.provider {
            "cloudflare" => (body, ["name", "content", "ttl"]),
            "ionos" => (&body[0], ["name", "content", "ttl"]),
            "linode" => (body, ["name", "target", "ttl_sec"]),
            "netlify" => (body, ["hostname", "value", "ttl"]),
            _ => (body, ["name", "data", "ttl"]),
        };
        let text = |key: &str| body[key].as_str().unwrap();
        let record = self.add(&full(text(name)), text("type"), text(value), body[ttl].as_u64());
        let shown = self.show(&record);
        match self.provider {
            "cloudflare" => (200, cloudflare(&shown)),
            "digitalocean" => (201, json!({ "domain_record": shown })),
            "ionos" => (201, json!([shown])),
            "linode" => (200, shown),
            "netlify" => (201, shown),
            _ => (201, json!({ "record": shown })),
        }
    }

    /// Applies an action of Hetzner's API to a record set.
    fn act(&mut self, name: &str, record_type: &str, action: &str, body: &Value) -> Value {
        let (name, value) = (full(name), body["records"][0]["value"].as_str().unwrap_or_default());
        let is_in_set = |record: &Record| record.name == name && record.record_type == record_type;
        match action {
            "add_records" => drop(self.add(&name, record_type, value, None)),
            "remove_records" => self.records.retain(|record| !is_in_set(record) || record.value != value),
            _ => {
                assert_eq!(action, "change_ttl");
                for record in self.records.iter_mut().filter(|record| is_in_set(record)) {
                    record.ttl = body["ttl"].as_u64();
                }
            }
        }
        json!({ "action": {
            "id": 613, "status": "running", "progress": 0, "started": DATE, "finished": null,
            "resources": [{ "id": 42, "type": "zone" }], "error": null
        } })
    }
}

fn cloudflare(result: &Value) -> Value {
    json!({ "success": true, "errors": [], "messages": [], "result": result })
}

fn parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Returns the full form of a name that may be relative to the zone.
fn full(name: &str) -> String {
    match name {
        "" | "@" | "%40" => ZONE.to_owned(),
        _ if name.ends_with(ZONE) => name.to_owned(),
        _ => format!("{name}.{ZONE}"),
    }
}
