//! The client for each [`Service`]. `dns-update`, which has an HTTP client of its own, adds the records, and at Hetzner
//! also removes them.
//!
//! scrimp's own HTTP client makes all other requests, and reads before each write. This reveals what `dns-update`
//! hides: TTLs, proxied records, a rate limit with its `Retry-After`, and missing CA certificates, which would make
//! that crate panic. Records are deleted by their id, because `dns-update` skips a record whose value the API spells
//! differently.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use dns_update::{DnsRecord, DnsRecordType, DnsUpdater, Error};
use http::header::ACCEPT;
use http::{Method, Request};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use tokio::sync::Mutex;

use super::services::{Layout, Records, Service, Zones};
use super::{Listing, REJECTION_HINT, RecordSet, Value, Zone, cname_error, possible_zones};
use crate::api::{Api, Endpoint, quote};
use crate::pace::TIMEOUT;
use crate::{ErrorKind, ProviderError, TokenFile};

/// Maximum number of pages to fetch when listing DNS records at a provider's API. A longer listing is an error.
const PAGES_MAX: u64 = 40;

/// A record as the provider lists it.
struct Listed {
    /// The provider's id of the record. `None` if there is no id that is safe to put into a URL.
    id: Option<String>,
    /// The record's value, normalized like an element of [`super::Values`]: an IP address, or a TXT value without
    /// quotes.
    value: String,
    /// The TTL in seconds, if it is known.
    ttl: Option<u32>,
}

/// A client for the API of one DNS hosting [`Service`].
pub(super) struct Hosted {
    service: &'static Service,
    token: TokenFile,
    api: Api,
    /// The cached `dns-update` client, and the token with which it was created.
    updater: Mutex<Option<(String, Arc<DnsUpdater>)>>,
}

/// A change of a DNS record that is made through the crate `dns-update`.
enum Operation {
    /// Adds a record with this TTL in seconds.
    Add(DnsRecord, u32),
    Remove(DnsRecord),
}

#[derive(Deserialize)]
struct HetznerSets {
    rrsets: Vec<HetznerSet>,
}

#[derive(Deserialize)]
struct HetznerSet {
    #[serde(rename = "type")]
    record_type: String,
    records: Vec<HetznerRecord>,
    /// The TTL in seconds. `None` means that the default of the zone applies.
    ttl: Option<u32>,
}

#[derive(Deserialize)]
struct HetznerRecord {
    value: String,
}

impl Hosted {
    pub(super) fn new(service: &'static Service, token: TokenFile) -> Self {
        let api = Api::new(service.name, Endpoint(service.api.to_owned()), REJECTION_HINT);
        Self { service, token, api, updater: Mutex::default() }
    }

    /// Returns the zone with the longest name that contains `name`, or `None` if the token has access to no such zone.
    pub(super) async fn zone(&self, name: &str) -> Result<Option<Zone>, ProviderError> {
        for zone in possible_zones(name) {
            let (Zones::Status(path) | Zones::Listed { path, .. }) = self.service.zones;
            let body = self.get::<Json>(&path.replace("{zone}", zone)).await?;

            // With `Zones::Status`, the provider returns no list of zones to search: any successful response means that
            // the zone exists.
            let Zones::Listed { list, key, .. } = self.service.zones else {
                if body.is_some() {
                    return Ok(Some(Zone::named(zone)));
                }
                continue;
            };

            let zones = body.as_ref().and_then(|body| body.pointer(list)?.as_array());
            let zones = zones.ok_or_else(|| self.api.malformed())?;
            if let Some(found) = zones.iter().find(|found| found[key] == zone) {
                let id = id_of(found).unwrap_or_else(|| zone.to_owned());
                return Ok(Some(Zone { name: zone.to_owned(), id, ttl: ttl_of(found) }));
            }
        }

        Ok(None)
    }

    pub(super) async fn list(&self, zone: &Zone, set: &RecordSet) -> Result<Listing, ProviderError> {
        let records = self.records(zone, set).await?;
        let ttl = records.iter().filter_map(|record| record.ttl).max();
        Ok(Listing { values: records.into_iter().map(|record| record.value).collect(), ttl })
    }

    pub(super) async fn add(&self, zone: &Zone, set: &RecordSet, value: &Value, ttl: u32) -> Result<(), ProviderError> {
        if !self.list(zone, set).await?.values.contains(&value.to_string()) {
            self.call(zone, set, Operation::Add(record_of(value), ttl)).await?;
        }
        Ok(())
    }

    pub(super) async fn remove(&self, zone: &Zone, set: &RecordSet, value: &Value) -> Result<(), ProviderError> {
        let mut records = self.records(zone, set).await?;
        let text = value.to_string();
        records.retain(|record| record.value == text);

        for record in records {
            // Hetzner's records have no ids, so `dns-update` removes them by value.
            let Layout::Records(layout) = &self.service.layout else {
                return self.call(zone, set, Operation::Remove(record_of(value))).await;
            };

            let id = record.id.ok_or_else(|| self.api.malformed())?;
            self.send(Method::DELETE, &format!("{}/{id}", layout.delete.replace("{id}", &zone.id))).await?;
        }
        Ok(())
    }

    /// Reads all records of a set, from all pages.
    async fn records(&self, zone: &Zone, set: &RecordSet) -> Result<Vec<Listed>, ProviderError> {
        let Layout::Records(layout) = &self.service.layout else { return self.list_at_hetzner(zone, set).await };

        let path = layout.list.replace("{id}", &zone.id).replace("{name}", &set.name());
        let mut records = Vec::new();
        let mut query = String::new();

        for number in 1..=PAGES_MAX {
            let page: Json = self.get(&format!("{path}{query}")).await?.ok_or_else(|| self.zone_gone(zone))?;
            records.extend(self.parse(layout, &page, zone, set)?);

            let Some(next) = layout.pages.next(&page, number) else { return Ok(records) };
            query = next;
        }

        Err(self.api.error(ErrorKind::Refused, &format!("has a list of more than {PAGES_MAX} pages")))
    }

    /// Returns the records of `set` that are on one page of a listing. Fails if the name has a CNAME or a proxied
    /// record of any type, because one proxied record makes Cloudflare proxy the whole name.
    fn parse(&self, layout: &Records, page: &Json, zone: &Zone, set: &RecordSet) -> Result<Vec<Listed>, ProviderError> {
        if page["success"] == false {
            return Err(self.api.malformed());
        }
        let page_records = page.pointer(layout.array).and_then(Json::as_array).ok_or_else(|| self.api.malformed())?;

        let name = layout.apex.map_or_else(|| set.name(), |apex| relative_name(zone, set, apex));

        let mut records = Vec::new();
        for record in page_records {
            let text = |key: &str| record[key].as_str().ok_or_else(|| self.api.malformed());

            // Skip the records of other names, and disabled ones, which IONOS lists but does not serve.
            if !text(layout.name_key)?.eq_ignore_ascii_case(&name) || record["disabled"] == true {
                continue;
            }

            if text("type")? == "CNAME" {
                return Err(cname_error(set));
            }
            if record["proxied"] == true {
                return Err(proxied_error(set));
            }

            if text("type")? == set.record_type() {
                let ttl = ttl_of(record).or(zone.ttl).or(layout.default_ttl);
                records.push(Listed { id: id_of(record), value: set.normalize(text(layout.value_key)?)?, ttl });
            }
        }

        Ok(records)
    }

    /// Reads the records of `set` from Hetzner. It requests the sets of all types for the name, to detect a CNAME. One
    /// page is enough, because there are fewer than 50 types.
    async fn list_at_hetzner(&self, zone: &Zone, set: &RecordSet) -> Result<Vec<Listed>, ProviderError> {
        let path = format!("/zones/{}/rrsets?name={}&per_page=50", zone.name, relative_name(zone, set, "%40"));
        let page: HetznerSets = self.get(&path).await?.ok_or_else(|| self.zone_gone(zone))?;

        if page.rrsets.iter().any(|listed| listed.record_type == "CNAME") {
            return Err(cname_error(set));
        }

        let mut records = Vec::new();
        for listed in page.rrsets.iter().filter(|listed| listed.record_type == set.record_type()) {
            for record in &listed.records {
                records.push(Listed { id: None, value: set.normalize(&record.value)?, ttl: listed.ttl.or(zone.ttl) });
            }
        }

        Ok(records)
    }

    /// Sends `GET` for `path`, and parses the JSON body. Returns `None` for status 404.
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, ProviderError> {
        let body = self.send(Method::GET, path).await?;
        body.map(|body| serde_json::from_slice(&body).map_err(|_| self.api.malformed())).transpose()
    }

    /// Sends `GET` or `DELETE` with scrimp's own client, and returns the body of the response, or `None` for status
    /// 404.
    async fn send(&self, method: Method, path: &str) -> Result<Option<Bytes>, ProviderError> {
        let token = self.token.read().await?;
        let (header, scheme) = self.service.authorization;
        let is_read = method == Method::GET;

        let request = Request::builder().method(method).uri(format!("{}{path}", self.service.api));
        let request = request.header(header, format!("{scheme}{token}")).header(ACCEPT, "application/json");
        let request = request.body(Bytes::new());
        let request = request.map_err(|_| self.api.error(ErrorKind::Refused, "has an invalid URL"))?;

        // Even `DELETE` is safe to repeat: it addresses a record by its id, so a second one changes nothing.
        let response = self.api.send(&request, true).await?;

        let detail = || quote(&String::from_utf8_lossy(response.body()), &[&token]);
        match (response.status().as_u16(), is_read) {
            (200..=299, _) => Ok(Some(response.body().clone())),
            (404, _) => Ok(None),
            (401, _) => Err(self.wrong_token()),
            // Cloudflare rejects a token of the wrong length with status 400, so treat that like 403 for a read.
            (400, true) | (403, _) => {
                Err(self.token.refusal(&format!("is wrong or lacks a permission: {} says {}", self.api, detail())))
            }
            _ => Err(self.api.failure(&response, &detail())),
        }
    }

    /// Performs a write through `dns-update`, with the adaptive timeout for writes.
    async fn call(&self, zone: &Zone, set: &RecordSet, operation: Operation) -> Result<(), ProviderError> {
        let token = self.token.read().await?;
        let updater = self.updater(&token).await?;

        // Adding a record takes several requests, so it gets twice the time. The timeout is needed because `dns-update`
        // would wait for up to 3 min after status 429 or 503.
        let requests = if matches!(operation, Operation::Add(..)) { 2 } else { 1 };
        match self.api.pace.write(requests, perform(&updater, &zone.name, set, operation)).await {
            Ok(result) => result.map_err(|error| self.explain(&error, zone, &token)),
            Err(limit) => {
                let fault = format!("is silent, overloaded or limits the calls: no result within {limit:.0?}");
                Err(self.api.error(ErrorKind::Unavailable, &fault))
            }
        }
    }

    /// Returns the cached `dns-update` client, or creates a new one if there is none for this `token`.
    async fn updater(&self, token: &str) -> Result<Arc<DnsUpdater>, ProviderError> {
        let mut cached = self.updater.lock().await;
        if let Some((cached_token, updater)) = cached.as_ref()
            && cached_token == token
        {
            return Ok(Arc::clone(updater));
        }

        // Create the client in a blocking task, because `dns-update` reads the CA certificates from files. The task
        // also catches its panic if these files have been removed since the zone was looked up.
        let create = self.service.updater;
        let owned_token = token.to_owned();

        let created = tokio::task::spawn_blocking(move || create(owned_token, Some(TIMEOUT))).await;
        let updater = created.ok().and_then(Result::ok).map(Arc::new).ok_or_else(|| {
            let error = self.api.error(ErrorKind::Refused, "cannot be called without CA certificates");
            error.with_remedy("install the package ca-certificates")
        })?;

        *cached = Some((token.to_owned(), Arc::clone(&updater)));
        Ok(updater)
    }

    /// Converts an error of `dns-update`. This has to match on the error's message, because for most responses that
    /// crate reports the HTTP status nowhere else.
    fn explain(&self, error: &Error, zone: &Zone, token: &str) -> ProviderError {
        let text = if let Error::Api(text) = error { text.clone() } else { error.to_string() };
        let detail = quote(&text, &[token]);

        match error {
            Error::Unauthorized => self.wrong_token(),
            Error::NotFound => {
                self.api.error(ErrorKind::Unavailable, &format!("does not find the zone {} or a record", zone.name))
            }
            _ if text.starts_with("HTTP 403") => {
                self.token.refusal(&format!("is read-only or lacks a permission: {} says {detail}", self.api))
            }
            _ if text.starts_with("HTTP 429") => self.api.rate_limited(None),
            _ if text.starts_with("HTTP 422") || text.starts_with("BadRequest") => {
                let error = self.api.error(ErrorKind::Refused, &format!("refuses a request ({detail})"));
                error.with_remedy("check lb.dns.ttl, and that the name is not a CNAME")
            }
            _ => self.api.error(ErrorKind::Unavailable, &format!("fails ({detail})")),
        }
    }

    fn wrong_token(&self) -> ProviderError {
        self.token.refusal(&format!("is wrong, read-only or has expired: {} refuses it", self.api))
    }

    fn zone_gone(&self, zone: &Zone) -> ProviderError {
        self.api.error(ErrorKind::Unavailable, &format!("no longer finds the zone {}", zone.name))
    }
}

/// Calls `dns-update`. The box keeps its large generic futures out of all other types and crates.
fn perform<'a>(
    updater: &'a DnsUpdater,
    zone: &'a str,
    set: &'a RecordSet,
    operation: Operation,
) -> Pin<Box<dyn Future<Output = dns_update::Result<()>> + Send + 'a>> {
    let record_type = match set {
        RecordSet::A(_) => DnsRecordType::A,
        RecordSet::Aaaa(_) => DnsRecordType::AAAA,
        RecordSet::Marks(_) | RecordSet::Challenges(_) => DnsRecordType::TXT,
    };

    let name = set.name();
    let zone = zone.to_owned();
    Box::pin(async move {
        match operation {
            Operation::Add(record, ttl) => updater.add_to_rrset(name, record_type, ttl, vec![record], zone).await,
            Operation::Remove(record) => updater.remove_from_rrset(name, record_type, vec![record], zone).await,
        }
    })
}

fn record_of(value: &Value) -> DnsRecord {
    match value {
        Value::V4(address) => DnsRecord::A(*address),
        Value::V6(address) => DnsRecord::AAAA(*address),
        Value::Text(text) => DnsRecord::TXT(text.clone()),
    }
}

/// Returns the name of a set relative to its zone, or `apex` if it is the name of the zone itself.
fn relative_name(zone: &Zone, set: &RecordSet, apex: &str) -> String {
    set.name().strip_suffix(&format!(".{}", zone.name)).unwrap_or(apex).to_owned()
}

/// Returns the id of a zone or a record. `None` if it is missing, or has characters that are not safe in a URL.
fn id_of(object: &Json) -> Option<String> {
    let id = match &object["id"] {
        Json::Null => return None,
        Json::String(id) => id.clone(),
        other => other.to_string(),
    };

    let is_url_safe = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    (!id.is_empty() && is_url_safe).then_some(id)
}

/// Returns the TTL of a zone or a record in seconds. `None` if it is missing or stands for the default, which Linode
/// writes as 0 and Cloudflare as 1.
fn ttl_of(object: &Json) -> Option<u32> {
    let seconds = object["ttl"].as_u64().or_else(|| object["ttl_sec"].as_u64())?;
    u32::try_from(seconds).ok().filter(|seconds| *seconds > 1)
}

fn proxied_error(set: &RecordSet) -> ProviderError {
    let message = format!("the records of {} are proxied by Cloudflare, so scrimp leaves them alone", set.name());
    ProviderError::new(ErrorKind::Refused, message).with_remedy(
        "remove the name from lb.dns.names, because Cloudflare fails over by itself, or set them to \"DNS only\"",
    )
}
