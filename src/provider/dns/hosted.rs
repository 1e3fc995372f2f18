//! The steps that all DNS providers with a token share: find the zone, list a set, and add or remove one record.
//!
//! Each provider has a file that describes its requests as a [`Service`]. A write never replaces a whole set, because
//! that could undo the change of another balancer or of a person. Each write follows a read, so a caller that retries
//! after a lost response does not create a record twice.

mod cloudflare;
mod digitalocean;
mod hetzner;
mod ionos;
mod linode;
mod netlify;
mod service;
mod vultr;

use std::time::Duration;

use http::{Method, StatusCode};
use serde_json::Value as Json;
use tokio::time::{Instant, sleep};

pub use self::service::Service;
use self::service::{Confirmation, List, Listed, NewRecord, Write, Zones};
use super::{Listing, REJECTION_FIX, RecordSet, Value, Values, Zone, cname_error, conflict, possible_zones};
use crate::api::{Api, Endpoint};
use crate::json_api::{JsonApi, Reply};
use crate::{ErrorKind, ProviderError, TokenFile};

/// Maximum number of pages to fetch when listing zones or records. A longer listing is an error.
const PAGES_MAX: u64 = 40;

/// Time for which a write is retried while another action locks the zone. The actions at Hetzner that the DNS tool
/// lexicon has recorded took up to 17 s.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval of the retries while the zone is locked.
const LOCK_INTERVAL: Duration = Duration::from_secs(2);

/// A client for the API of one DNS hosting [`Service`].
pub(super) struct Hosted {
    service: &'static Service,
    json: JsonApi,
}

impl Hosted {
    pub(super) fn new(service: &'static Service, token: TokenFile) -> Self {
        let api = Api::new(service.name, Endpoint(service.endpoint.to_owned()), REJECTION_FIX);
        Self { service, json: JsonApi::new(api, token, &service.dialect) }
    }

    /// Returns the zone with the longest name that contains `name`, or `None` if the token has access to no such zone.
    pub(super) async fn zone(&self, name: &str) -> Result<Option<Zone>, ProviderError> {
        let candidates = possible_zones(name);
        match &self.service.zones {
            Zones::Probed(list) => self.probe_zones(list, &candidates).await,
            Zones::Listed { list, name_key } => self.search_zones(list, name_key, &candidates).await,
        }
    }

    pub(super) async fn list(&self, zone: &Zone, set: &RecordSet) -> Result<Listing, ProviderError> {
        let records = self.records(zone, set).await?;
        let ttl = records.iter().filter_map(|record| record.ttl).max();
        Ok(Listing { values: values_of(&records), ttl })
    }

    pub(super) async fn add(&self, zone: &Zone, set: &RecordSet, value: &Value, ttl: u32) -> Result<(), ProviderError> {
        let name = self.name_in_api(zone, set);
        let value = value.to_string();
        let deadline = Instant::now() + LOCK_TIMEOUT;

        loop {
            let values = self.list(zone, set).await?.values;
            if values.contains(&value) {
                return Ok(());
            }

            let is_first = values.is_empty();
            let record = NewRecord { name: &name, record_type: set.record_type(), value: &value, ttl, is_first };
            match self.write(zone, set, (self.service.writes.add)(&record)).await {
                Err(error) if may_retry(&error, deadline) => sleep(LOCK_INTERVAL).await,
                result => return result,
            }
        }
    }

    pub(super) async fn remove(&self, zone: &Zone, set: &RecordSet, value: &Value) -> Result<(), ProviderError> {
        let value = value.to_string();
        let deadline = Instant::now() + LOCK_TIMEOUT;
        let mut records = self.records(zone, set).await?;
        let first_values = values_of(&records);

        loop {
            match self.remove_listed(zone, set, &records, &value).await {
                Err(error) if may_retry(&error, deadline) => sleep(LOCK_INTERVAL).await,
                result => return result,
            }

            // The action that locked the zone may have removed another address, so that this one is now the last. Let
            // the caller decide again.
            records = self.records(zone, set).await?;
            let values = values_of(&records);
            let has_lost_others = first_values.iter().any(|first| *first != value && !values.contains(first));
            if set.has_addresses() && has_lost_others {
                return Err(conflict(set));
            }
        }
    }

    /// Removes each of the `records` that has this value. A provider can list one value several times, in different
    /// spellings.
    async fn remove_listed(
        &self,
        zone: &Zone,
        set: &RecordSet,
        records: &[Listed],
        value: &str,
    ) -> Result<(), ProviderError> {
        for record in records {
            if record.value != value {
                continue;
            }

            let Some(write) = (self.service.writes.remove)(record) else {
                let fault = format!("lists {value} among the {set} without a valid id");
                return Err(self.json.api.error(ErrorKind::Unavailable, &fault));
            };
            self.write(zone, set, write).await?;
        }
        Ok(())
    }

    /// Sends a write, and waits until the provider confirms it.
    async fn write(&self, zone: &Zone, set: &RecordSet, write: Write) -> Result<(), ProviderError> {
        let is_deletion = write.method == Method::DELETE;
        let path = self.fill(&write.path, zone, set);
        let reply = self.json.call(write.method, &path, write.body).await?;

        if reply.status() == StatusCode::NOT_FOUND {
            // The record may be gone because the deletion was sent twice, or because another balancer was faster.
            return if is_deletion { Ok(()) } else { Err(not_found(&reply)) };
        }

        match self.service.writes.confirmation {
            Confirmation::Id(_) if !reply.has_body() => reply.check(),
            Confirmation::Id(pointer) => {
                let body = successful_body(&reply)?;
                let is_confirmed = is_deletion || body.pointer(pointer).is_some();
                if is_confirmed { Ok(()) } else { Err(reply.malformed()) }
            }
            Confirmation::Action(actions) => {
                if self.json.await_action(reply, actions, "changed the records").await? {
                    return Ok(());
                }
                Err(self.json.api.error(ErrorKind::Unavailable, "does not know the action that changes the records"))
            }
        }
    }

    /// Returns the first of the `candidates` for which `list` exists.
    async fn probe_zones(&self, list: &List, candidates: &[&str]) -> Result<Option<Zone>, ProviderError> {
        for zone in candidates {
            let reply = self.json.get(&list.path.replace("{zone}", zone)).await?;
            if reply.status() != StatusCode::NOT_FOUND {
                let is_list = successful_body(&reply)?.pointer(list.array).is_some();
                return if is_list { Ok(Some(Zone::named(zone))) } else { Err(reply.malformed()) };
            }
        }
        Ok(None)
    }

    /// Returns the longest of the `candidates` that `list` has.
    async fn search_zones(
        &self,
        list: &List,
        name_key: &str,
        candidates: &[&str],
    ) -> Result<Option<Zone>, ProviderError> {
        // If the API has no filter for the name, all candidates have the same path, which is read only once.
        let mut paths: Vec<String> = candidates.iter().map(|zone| list.path.replace("{zone}", zone)).collect();
        paths.dedup();

        for path in paths {
            let mut found = Vec::new();
            let keep_candidate = |reply: &Reply<'_>, item: &Json| {
                let name = item[name_key].as_str().ok_or_else(|| reply.malformed_item(item))?.to_ascii_lowercase();
                if candidates.contains(&name.as_str()) {
                    let id = id_of(item).unwrap_or_else(|| name.clone());
                    found.push(Zone { name, id, ttl: ttl_of(item) });
                }
                Ok(())
            };
            self.visit_items(list, &path, keep_candidate).await?;

            if let Some(zone) = found.into_iter().max_by_key(|zone| zone.name.len()) {
                return Ok(Some(zone));
            }
        }

        Ok(None)
    }

    /// Reads all records of a set. Fails if another record of the name, such as a CNAME, prevents changes of the set.
    async fn records(&self, zone: &Zone, set: &RecordSet) -> Result<Vec<Listed>, ProviderError> {
        let layout = &self.service.records;
        let name = self.name_in_api(zone, set);

        let mut records = Vec::new();
        let keep_records = |reply: &Reply<'_>, item: &Json| {
            let text = |key: &str| item[key].as_str().ok_or_else(|| reply.malformed_item(item));

            // Skip the records of other names, and disabled ones, which IONOS lists but does not serve.
            if !text(layout.name_key)?.eq_ignore_ascii_case(&name) || item["disabled"] == true {
                return Ok(());
            }

            if text("type")? == "CNAME" {
                return Err(cname_error(set));
            }
            if let Some(error) = (layout.obstacle)(item, set) {
                return Err(error);
            }

            if text("type")? == set.record_type() {
                records.extend(self.records_in(item, zone, set).ok_or_else(|| reply.malformed_item(item))?);
            }
            Ok(())
        };
        self.visit_items(&layout.list, &self.fill(layout.list.path, zone, set), keep_records).await?;

        Ok(records)
    }

    /// Returns the records in one item of a listing of `set`, or `None` if the item is malformed.
    fn records_in(&self, item: &Json, zone: &Zone, set: &RecordSet) -> Option<Vec<Listed>> {
        let layout = &self.service.records;
        let ttl = ttl_of(item).or(zone.ttl).or(layout.default_ttl);
        let records = match layout.set_key {
            Some(key) => item[key].as_array()?.as_slice(),
            None => std::slice::from_ref(item),
        };

        let parse = |record: &Json| {
            let spelling = record[layout.value_key].as_str()?;
            let value = set.normalize(spelling).ok()?;
            Some(Listed { id: id_of(record), spelling: spelling.to_owned(), value, ttl })
        };
        records.iter().map(parse).collect()
    }

    /// Reads all pages of `list` from `path`, and calls `visit` for each item.
    async fn visit_items(
        &self,
        list: &List,
        path: &str,
        mut visit: impl FnMut(&Reply<'_>, &Json) -> Result<(), ProviderError>,
    ) -> Result<(), ProviderError> {
        let mut query = String::new();
        for number in 1..=PAGES_MAX {
            let reply = self.json.get(&format!("{path}{query}")).await?;
            if reply.status() == StatusCode::NOT_FOUND {
                return Err(not_found(&reply));
            }

            let page = successful_body(&reply)?;
            let items = page.pointer(list.array).and_then(Json::as_array).ok_or_else(|| reply.malformed())?;
            items.iter().try_for_each(|item| visit(&reply, item))?;

            let Some(next) = list.pages.next(&page, number) else { return Ok(()) };
            query = next;
        }

        Err(self.json.api.error(ErrorKind::Refused, &format!("has a list of more than {PAGES_MAX} pages")))
    }

    /// Replaces the placeholders in a path, which [`List`] describes.
    fn fill(&self, path: &str, zone: &Zone, set: &RecordSet) -> String {
        path.replace("{zone}", &zone.name)
            .replace("{zone_id}", &zone.id)
            .replace("{full_name}", &set.name())
            .replace("{name}", &self.name_in_api(zone, set))
            .replace("{type}", set.record_type())
    }

    /// Returns the name of a set as the API writes it: in full, or relative to its zone.
    fn name_in_api(&self, zone: &Zone, set: &RecordSet) -> String {
        let name = set.name();
        let Some(apex) = self.service.records.apex else { return name };
        name.strip_suffix(&format!(".{}", zone.name)).unwrap_or(apex).to_owned()
    }
}

/// Returns whether a write has changed nothing because the zone was locked, and time is left for another attempt.
fn may_retry(error: &ProviderError, deadline: Instant) -> bool {
    error.kind == ErrorKind::Conflict && Instant::now() < deadline
}

/// Parses the body of a response. Fails for an error status, and if Cloudflare's field `success` is false.
fn successful_body(reply: &Reply<'_>) -> Result<Json, ProviderError> {
    let body: Json = reply.parse()?;
    if body["success"] == false { Err(reply.malformed()) } else { Ok(body) }
}

fn not_found(reply: &Reply<'_>) -> ProviderError {
    reply.error(ErrorKind::Unavailable, "does not find the zone or a record")
}

fn values_of(records: &[Listed]) -> Values {
    records.iter().map(|record| record.value.clone()).collect()
}

/// Returns the id of a zone or a record. `None` if it is missing, or has characters that are not safe in a URL.
fn id_of(object: &Json) -> Option<String> {
    let id = match &object["id"] {
        Json::Null => return None,
        Json::String(id) => id.clone(),
        other => other.to_string(),
    };

    let is_url_safe = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    (!id.is_empty() && is_url_safe).then_some(id)
}

/// Returns the TTL of a zone or a record in seconds. `None` if it is missing or stands for the default, which Linode
/// writes as 0 and Cloudflare as 1.
fn ttl_of(object: &Json) -> Option<u32> {
    let seconds = object["ttl"].as_u64().or_else(|| object["ttl_sec"].as_u64())?;
    u32::try_from(seconds).ok().filter(|seconds| *seconds > 1)
}
