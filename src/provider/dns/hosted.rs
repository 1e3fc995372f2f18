//! The client for each [`Service`]. It wraps `dns-update`, which has an HTTP client of its own.
//!
//! Zones are looked up with scrimp's client, and again after each failure. That request also shows what `dns-update`
//! hides: a rate limit with its `Retry-After`, and a machine without CA certificates, on which that crate would panic.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dns_update::{DnsRecord, DnsRecordType, DnsUpdater, Error};
use http::header::ACCEPT;
use http::{Request, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use tokio::sync::Mutex;

use super::services::{Reader, Service, Zones};
use super::{Listing, REMEDY, RecordSet, Value, Zone, cname_error, possible_zones};
use crate::api::{Api, Endpoint, quote};
use crate::{ErrorKind, ProviderError, TokenFile};

/// Timeout for one call of `dns-update`, which may make several requests. After status 429 or 503 it would wait for up to
/// 3 min, and a problem must show within 10 s.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The TTL "Auto" of a record that Cloudflare does not proxy, in seconds.
const CLOUDFLARE_AUTO_TTL: u32 = 300;

/// A value as the provider writes it, and its TTL in seconds if that is known.
type Listed = (String, Option<u32>);

pub(super) struct Hosted {
    service: &'static Service,
    token: TokenFile,
    api: Api,
    /// The client of `dns-update`, and the token that it has.
    updater: Mutex<Option<(String, Arc<DnsUpdater>)>>,
}

enum Operation {
    List,
    /// A record and its TTL in seconds.
    Add(DnsRecord, u32),
    Remove(DnsRecord),
}

#[derive(Deserialize)]
struct CloudflareRecords {
    success: bool,
    result: Vec<CloudflareRecord>,
    #[serde(default)]
    result_info: Json,
}

#[derive(Deserialize)]
struct CloudflareRecord {
    #[serde(rename = "type")]
    record_type: String,
    #[serde(default)]
    content: String,
    proxied: Option<bool>,
    /// In seconds. 1 stands for [`CLOUDFLARE_AUTO_TTL`].
    ttl: Option<u32>,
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
    /// In seconds. `None` stands for the default of the zone.
    ttl: Option<u32>,
}

#[derive(Deserialize)]
struct HetznerRecord {
    value: String,
}

impl Hosted {
    pub(super) fn new(service: &'static Service, token: TokenFile) -> Self {
        let api = Api::new(service.name, Endpoint(service.api.to_owned()), REMEDY);
        Self { service, token, api, updater: Mutex::default() }
    }

    pub(super) async fn zone(&self, name: &str) -> Result<Option<Zone>, ProviderError> {
        for zone in possible_zones(name) {
            let (Zones::Status(path) | Zones::Listed { path, .. }) = self.service.zones;
            let body = self.get::<Json>(&path.replace("{zone}", zone)).await?;
            let Zones::Listed { list, key, .. } = self.service.zones else {
                if body.is_some() {
                    return Ok(Some(Zone::named(zone)));
                }
                continue;
            };
            let zones = body.as_ref().and_then(|body| body.pointer(list)?.as_array());
            let zones = zones.ok_or_else(|| self.api.malformed())?;
            if let Some(found) = zones.iter().find(|found| found[key] == zone) {
                let id = found["id"].as_str().filter(|id| id.bytes().all(|byte| byte.is_ascii_alphanumeric()));
                return Ok(Some(Zone { name: zone.to_owned(), id: id.unwrap_or(zone).to_owned() }));
            }
        }
        Ok(None)
    }

    pub(super) async fn list(&self, zone: &Zone, set: &RecordSet) -> Result<Listing, ProviderError> {
        let records = match self.service.reader {
            Reader::Cloudflare => self.list_at_cloudflare(zone, set).await?,
            Reader::Hetzner => self.list_at_hetzner(zone, set).await?,
            Reader::Library => {
                let records = self.call(zone, set, Operation::List).await?;
                records.into_iter().filter_map(text_of).map(|value| (value, None)).collect()
            }
        };
        let values = records.iter().map(|(value, _)| set.normalize(value)).collect::<Result<_, _>>()?;
        Ok(Listing { values, ttl: records.iter().filter_map(|(_, ttl)| *ttl).max() })
    }

    pub(super) async fn add(&self, zone: &Zone, set: &RecordSet, value: &Value, ttl: u32) -> Result<(), ProviderError> {
        if self.holds(zone, set, value).await? != Some(true) {
            self.call(zone, set, Operation::Add(record_of(value), ttl)).await?;
        }
        Ok(())
    }

    pub(super) async fn remove(&self, zone: &Zone, set: &RecordSet, value: &Value) -> Result<(), ProviderError> {
        if self.holds(zone, set, value).await? != Some(false) {
            self.call(zone, set, Operation::Remove(record_of(value))).await?;
        }
        Ok(())
    }

    /// Returns whether a set has a value, or `None` if the read of `dns-update` before its write is enough.
    async fn holds(&self, zone: &Zone, set: &RecordSet, value: &Value) -> Result<Option<bool>, ProviderError> {
        if self.service.reader == Reader::Library {
            return Ok(None);
        }
        Ok(Some(self.list(zone, set).await?.values.contains(&value.to_string())))
    }

    /// Reads the records of all types, because one proxied record makes Cloudflare proxy the whole name.
    async fn list_at_cloudflare(&self, zone: &Zone, set: &RecordSet) -> Result<Vec<Listed>, ProviderError> {
        let path = format!("/zones/{}/dns_records?name={}&per_page=1000", zone.id, set.name());
        let page: CloudflareRecords = self.get(&path).await?.ok_or_else(|| self.lost(zone))?;
        if !page.success || page.result_info["total_pages"].as_u64().is_some_and(|pages| pages > 1) {
            return Err(self.api.malformed());
        }
        if page.result.iter().any(|record| record.record_type == "CNAME") {
            return Err(cname_error(set));
        }
        if page.result.iter().any(|record| record.proxied == Some(true)) {
            let message =
                format!("the records of {} are proxied by Cloudflare, so scrimp leaves them alone", set.name());
            return Err(ProviderError::new(ErrorKind::Refused, message).with_remedy(
                "remove the name from lb.dns.names, because Cloudflare fails over by itself, or set them to \"DNS \
                 only\"",
            ));
        }
        let records = page.result.into_iter().filter(|record| record.record_type == set.record_type());
        let seconds = |ttl: u32| if ttl == 1 { CLOUDFLARE_AUTO_TTL } else { ttl };
        Ok(records.map(|record| (record.content, record.ttl.map(seconds))).collect())
    }

    /// Reads all sets of the name. They fit into one page, because there are fewer than 50 types.
    async fn list_at_hetzner(&self, zone: &Zone, set: &RecordSet) -> Result<Vec<Listed>, ProviderError> {
        let name = set.name();
        let relative = name.strip_suffix(&format!(".{}", zone.name)).unwrap_or("%40");
        let path = format!("/zones/{}/rrsets?name={relative}&per_page=50", zone.name);
        let page: HetznerSets = self.get(&path).await?.ok_or_else(|| self.lost(zone))?;
        if page.rrsets.iter().any(|listed| listed.record_type == "CNAME") {
            return Err(cname_error(set));
        }
        let sets = page.rrsets.into_iter().filter(|listed| listed.record_type == set.record_type());
        Ok(sets
            .flat_map(|HetznerSet { records, ttl, .. }| records.into_iter().map(move |one| (one.value, ttl)))
            .collect())
    }

    /// Sends a request with scrimp's own client. Returns `None` for status 404.
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, ProviderError> {
        let (token, (header, scheme)) = (self.token.read().await?, self.service.authorization);
        let request = Request::get(format!("{}{path}", self.service.api)).header(header, format!("{scheme}{token}"));
        let request = request.header(ACCEPT, "application/json").body(Bytes::new());
        let request = request.map_err(|_| self.api.error(ErrorKind::Refused, "has an invalid URL"))?;
        let response = self.api.send(&request, true).await?;
        let detail = || quote(&String::from_utf8_lossy(response.body()), &[&token]);
        match response.status() {
            StatusCode::OK => serde_json::from_slice(response.body()).map(Some).map_err(|_| self.api.malformed()),
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::UNAUTHORIZED => Err(self.wrong_token()),
            // Cloudflare answers a token of the wrong length with 400.
            StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN => {
                Err(self.token.refusal(&format!("is wrong or lacks a permission: {} says {}", self.api, detail())))
            }
            _ => Err(self.api.failure(&response, &detail())),
        }
    }

    async fn call(&self, zone: &Zone, set: &RecordSet, operation: Operation) -> Result<Vec<DnsRecord>, ProviderError> {
        let token = self.token.read().await?;
        let updater = self.updater(&token).await?;
        match tokio::time::timeout(TIMEOUT, perform(&updater, &zone.name, set, operation)).await {
            Ok(result) => result.map_err(|error| self.explain(&error, zone, &token)),
            Err(_) => {
                let fault = format!("is silent, overloaded or limits the calls: no result within {TIMEOUT:?}");
                Err(self.api.error(ErrorKind::Unavailable, &fault))
            }
        }
    }

    async fn updater(&self, token: &str) -> Result<Arc<DnsUpdater>, ProviderError> {
        let mut known = self.updater.lock().await;
        if let Some((_, updater)) = known.as_ref().filter(|(old, _)| old == token) {
            return Ok(Arc::clone(updater));
        }
        // It reads the CA certificates from files, and panics if they have gone since the zone was found.
        let (create, copy) = (self.service.updater, token.to_owned());
        let created = tokio::task::spawn_blocking(move || create(copy, Some(TIMEOUT))).await;
        let updater = created.ok().and_then(Result::ok).map(Arc::new).ok_or_else(|| {
            let error = self.api.error(ErrorKind::Refused, "cannot be called without CA certificates");
            error.with_remedy("install the package ca-certificates")
        })?;
        *known = Some((token.to_owned(), Arc::clone(&updater)));
        Ok(updater)
    }

    /// Converts an error of `dns-update`, which has the status of most responses only in its text.
    fn explain(&self, error: &Error, zone: &Zone, token: &str) -> ProviderError {
        let text = if let Error::Api(text) = error { text.clone() } else { error.to_string() };
        let said = quote(&text, &[token]);
        match error {
            Error::Unauthorized => self.wrong_token(),
            Error::NotFound => {
                self.api.error(ErrorKind::Unavailable, &format!("does not find the zone {} or a record", zone.name))
            }
            _ if text.starts_with("HTTP 403") => {
                self.token.refusal(&format!("is read-only or lacks a permission: {} says {said}", self.api))
            }
            _ if text.starts_with("HTTP 429") => self.api.rate_limited(None),
            _ if text.starts_with("HTTP 422") || text.starts_with("BadRequest") => {
                let error = self.api.error(ErrorKind::Refused, &format!("refuses a request ({said})"));
                error.with_remedy("check lb.dns.ttl, and that the name is not a CNAME")
            }
            _ => self.api.error(ErrorKind::Unavailable, &format!("fails ({said})")),
        }
    }

    fn wrong_token(&self) -> ProviderError {
        self.token.refusal(&format!("is wrong, read-only or has expired: {} refuses it", self.api))
    }

    fn lost(&self, zone: &Zone) -> ProviderError {
        self.api.error(ErrorKind::Unavailable, &format!("no longer finds the zone {}", zone.name))
    }
}

/// Calls `dns-update`. The box keeps its large generic futures out of all other types and crates.
fn perform<'a>(
    updater: &'a DnsUpdater,
    zone: &'a str,
    set: &'a RecordSet,
    operation: Operation,
) -> Pin<Box<dyn Future<Output = dns_update::Result<Vec<DnsRecord>>> + Send + 'a>> {
    let record_type = match set {
        RecordSet::A(_) => DnsRecordType::A,
        RecordSet::Aaaa(_) => DnsRecordType::AAAA,
        RecordSet::Marks(_) | RecordSet::Challenges(_) => DnsRecordType::TXT,
    };
    let (name, zone) = (set.name(), zone.to_owned());
    Box::pin(async move {
        match operation {
            Operation::List => return updater.list_rrset(name, record_type, zone).await,
            Operation::Add(record, ttl) => updater.add_to_rrset(name, record_type, ttl, vec![record], zone).await?,
            Operation::Remove(record) => updater.remove_from_rrset(name, record_type, vec![record], zone).await?,
        }
        Ok(Vec::new())
    })
}

fn record_of(value: &Value) -> DnsRecord {
    match value {
        Value::V4(address) => DnsRecord::A(*address),
        Value::V6(address) => DnsRecord::AAAA(*address),
        Value::Text(text) => DnsRecord::TXT(text.clone()),
    }
}

fn text_of(record: DnsRecord) -> Option<String> {
    match record {
        DnsRecord::A(address) => Some(address.to_string()),
        DnsRecord::AAAA(address) => Some(address.to_string()),
        DnsRecord::TXT(text) => Some(text),
        _ => None,
    }
}
