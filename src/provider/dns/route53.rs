//! Amazon Route 53: <https://docs.aws.amazon.com/Route53/latest/APIReference/>.
//!
//! The API changes only whole sets. So each change is one batch that deletes the set as it was read and creates the new
//! one. The batch fails if the set has changed meanwhile.
//!
//! The role needs `route53:ListHostedZonesByName`, `ListResourceRecordSets`, `ChangeResourceRecordSets` and
//! `GetChange`.

use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Request, Response, StatusCode};
use quick_xml::escape::partial_escape;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

use super::{Listing, REJECTION_FIX, RecordSet, Value, Values, Zone, cname_error, conflict, possible_zones};
use crate::api::{Api, Endpoint, retry_after, status_and};
use crate::aws::{self, Signer};
use crate::{ErrorKind, ProviderError};

/// The time until a change reaches all name servers of Route 53, according to AWS's documentation of
/// `ChangeResourceRecordSets`.
pub(super) const PROPAGATION: Duration = Duration::from_secs(60);

const ENDPOINT: &str = "https://route53.amazonaws.com";
const VERSION: &str = "2013-04-01";

/// The region with which requests are signed. It is fixed, because Route 53 is a global service.
const REGION: &str = "us-east-1";

/// Interval at which the status of a change is polled. Route 53 limits an account to 5 calls a second.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of attempts for an unconditional change of a DNS record set. An attempt fails if another writer
/// changes the set at the same time.
const ATTEMPTS_MAX: u32 = 3;

pub(super) struct Route53 {
    endpoint: Option<Endpoint>,
    signer: Signer,
    api: OnceCell<Api>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ZonePage {
    hosted_zones: List<HostedZone>,
}

#[derive(Deserialize)]
struct List<T> {
    #[serde(default = "Vec::new", rename = "HostedZone", alias = "ResourceRecordSet", alias = "ResourceRecord")]
    items: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostedZone {
    id: String,
    name: String,
    #[serde(default)]
    config: ZoneConfig,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ZoneConfig {
    private_zone: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SetPage {
    resource_record_sets: List<ListedSet>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedSet {
    name: String,
    r#type: String,
    #[serde(rename = "TTL")]
    ttl: Option<u32>,
    resource_records: Option<List<ListedRecord>>,
    set_identifier: Option<String>,
    alias_target: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedRecord {
    value: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ChangePage {
    change_info: Change,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Change {
    id: String,
    status: String,
}

/// A record set, with its values in Route 53's notation. A set that does not exist has no values.
#[derive(Clone, Default, PartialEq, Eq)]
struct Stored {
    ttl: u32,
    values: Vec<String>,
}

impl Stored {
    fn normalized(&self, set: &RecordSet) -> Result<Values, ProviderError> {
        self.values.iter().map(|value| set.normalize(value)).collect()
    }

    /// Returns the XML element that applies `action` to this set in a batch, or an empty string if the set has no
    /// values.
    fn change(&self, action: &str, set: &RecordSet) -> String {
        if self.values.is_empty() {
            return String::new();
        }

        let record = |value: &String| {
            format!("<ResourceRecord><Value>{}</Value></ResourceRecord>", partial_escape(value.as_str()))
        };
        format!(
            "<Change><Action>{action}</Action><ResourceRecordSet><Name>{}.</Name><Type>{}</Type><TTL>{}</TTL>\
             <ResourceRecords>{}</ResourceRecords></ResourceRecordSet></Change>",
            set.name(),
            set.record_type(),
            self.ttl,
            self.values.iter().map(record).collect::<String>(),
        )
    }
}

impl Route53 {
    pub(super) fn new(endpoint: Option<Endpoint>) -> Self {
        Self { endpoint, signer: Signer::default(), api: OnceCell::new() }
    }

    /// Finds the public hosted zone of a name.
    pub(super) async fn zone(&self, name: &str) -> Result<Option<Zone>, ProviderError> {
        for zone in possible_zones(name) {
            let page: ZonePage = self.call(&format!("/hostedzonesbyname?dnsname={zone}."), None).await?;
            let mut found = page.hosted_zones.items;
            found.retain(|listed| {
                let is_private = listed.config.private_zone.eq_ignore_ascii_case("true");
                is_same_name(&listed.name, zone) && !is_private
            });
            let Some(first) = found.first() else { continue };

            if found.len() > 1 {
                let error = self.api().await.error(ErrorKind::Refused, &format!("has several public zones {zone}"));
                return Err(error.with_fix("delete the hosted zones to which the domain is not delegated"));
            }

            return Ok(Some(Zone { name: zone.to_owned(), id: bare_id(&first.id), ttl: None }));
        }
        Ok(None)
    }

    pub(super) async fn list(&self, zone: &Zone, set: &RecordSet) -> Result<Listing, ProviderError> {
        let stored = self.read(zone, set).await?;
        Ok(Listing { values: stored.normalized(set)?, ttl: (!stored.values.is_empty()).then_some(stored.ttl) })
    }

    pub(super) async fn add(&self, zone: &Zone, set: &RecordSet, value: &Value, ttl: u32) -> Result<(), ProviderError> {
        let edit = |old: &Stored| -> Result<Stored, ProviderError> {
            let mut values = old.values.clone();
            if !old.normalized(set)?.contains(&value.to_string()) {
                values.push(if set.has_addresses() { value.to_string() } else { format!("\"{value}\"") });
            }
            Ok(Stored { ttl, values })
        };

        match self.change(zone, set, ATTEMPTS_MAX, edit).await? {
            // Wait for propagation only for ACME challenges. For A, AAAA and ownership TXT records, waiting would block
            // the caller for a minute, and delay its next correction of the records.
            Some(change) if matches!(set, RecordSet::Challenges(_)) => self.await_sync(change).await,
            _ => Ok(()),
        }
    }

    pub(super) async fn remove(
        &self,
        zone: &Zone,
        set: &RecordSet,
        value: &Value,
        expected: Option<&Values>,
    ) -> Result<(), ProviderError> {
        let edit = |old: &Stored| -> Result<Stored, ProviderError> {
            let values = old.normalized(set)?;
            if expected.is_some_and(|expected| *expected != values) {
                return Err(conflict(set));
            }

            let mut new = old.clone();
            new.values.retain(|listed| set.normalize(listed) != Ok(value.to_string()));
            Ok(new)
        };

        let attempts = if expected.is_some() { 1 } else { ATTEMPTS_MAX };
        self.change(zone, set, attempts, edit).await.map(drop)
    }

    /// Reads a DNS record set and replaces it with the result of `edit`. If another writer has changed the set
    /// meanwhile, starts over, for at most `attempts` attempts in total. Returns `None` if `edit` changes nothing.
    async fn change(
        &self,
        zone: &Zone,
        set: &RecordSet,
        mut attempts: u32,
        edit: impl Fn(&Stored) -> Result<Stored, ProviderError>,
    ) -> Result<Option<Change>, ProviderError> {
        loop {
            let old = self.read(zone, set).await?;
            let new = edit(&old)?;
            if new == old {
                return Ok(None);
            }

            let body = format!(
                "<ChangeResourceRecordSetsRequest xmlns=\"{ENDPOINT}/doc/{VERSION}/\"><ChangeBatch><Changes>{}{}</Changes>\
                 </ChangeBatch></ChangeResourceRecordSetsRequest>",
                old.change("DELETE", set),
                new.change("CREATE", set),
            );

            attempts -= 1;
            match self.call::<ChangePage>(&format!("/hostedzone/{}/rrset/", zone.id), Some(body)).await {
                Err(error) if error.kind == ErrorKind::Conflict && attempts > 0 => {}
                result => return result.map(|page| Some(page.change_info)),
            }
        }
    }

    /// Waits until all name servers have a change.
    async fn await_sync(&self, mut change: Change) -> Result<(), ProviderError> {
        let path = format!("/change/{}", bare_id(&change.id));
        let deadline = Instant::now() + 2 * PROPAGATION;

        while change.status != "INSYNC" {
            if Instant::now() >= deadline {
                let fault = format!("has not propagated a change within {} s", 2 * PROPAGATION.as_secs());
                return Err(self.api().await.error(ErrorKind::Unavailable, &fault));
            }

            sleep(SYNC_INTERVAL).await;
            match self.call::<ChangePage>(&path, None).await {
                Ok(page) => change = page.change_info,
                Err(error) if error.kind == ErrorKind::Refused => return Err(error),
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Reads one DNS record set. The API lists the zone's sets starting at the given name. A name has one set per
    /// record type, and there are fewer than 20 types, so one page is enough.
    async fn read(&self, zone: &Zone, set: &RecordSet) -> Result<Stored, ProviderError> {
        let name = set.name();
        let page: SetPage =
            self.call(&format!("/hostedzone/{}/rrset?maxitems=100&name={name}.", zone.id), None).await?;

        let mut stored = Stored::default();
        let mut sets = page.resource_record_sets.items;
        sets.retain(|listed| is_same_name(&listed.name, &name));
        for listed in sets {
            if listed.r#type == "CNAME" {
                return Err(cname_error(set));
            }

            // Reject a Route 53 routing policy even on another record type. A policy can have so many record sets that
            // they fill the one page that is read, and the wanted set would then seem to be missing.
            let is_wanted = listed.r#type == set.record_type();
            let has_routing_policy = listed.set_identifier.is_some();
            if has_routing_policy || (is_wanted && listed.alias_target.is_some()) {
                let message = format!("{name} has an alias or a routing policy at Route 53, so scrimp leaves it alone");
                let error = ProviderError::new(ErrorKind::Refused, message);
                return Err(error.with_fix("replace them by simple records, or remove the name from lb.dns.names"));
            }

            if is_wanted {
                let (Some(ttl), Some(records)) = (listed.ttl, listed.resource_records) else {
                    let fault = format!("lists the {set} without a TTL or without values");
                    return Err(self.api().await.error(ErrorKind::Unavailable, &fault));
                };
                stored = Stored { ttl, values: records.items.into_iter().map(|record| record.value).collect() };
            }
        }

        Ok(stored)
    }

    /// Sends a signed request, and parses the XML response. The method is `POST` if there is a `body`, and else `GET`.
    async fn call<T: DeserializeOwned>(&self, path: &str, body: Option<String>) -> Result<T, ProviderError> {
        let api = self.api().await;
        let is_read = body.is_none();

        let url = format!("{}/{VERSION}{path}", api.endpoint.0);
        let request = match body {
            Some(body) => Request::post(url).header(CONTENT_TYPE, "application/xml").body(Bytes::from(body)),
            None => Request::get(url).body(Bytes::new()),
        };
        let mut request = request.map_err(|_| api.error(ErrorKind::Refused, "has an invalid URL"))?;

        let credentials = self.signer.sign(&mut request, "route53", REGION).await?;
        let response = api.send(&request, is_read).await?;
        let text = String::from_utf8_lossy(response.body());
        let quoted = || aws::quote_response(response.body(), &credentials);

        if response.status().is_success() {
            return quick_xml::de::from_str(&text).map_err(|_| api.malformed(&quoted()));
        }
        Err(explain(api, &response, &text, &quoted()))
    }

    /// Returns the API client. The first call creates it, with the endpoint from the settings, from the AWS
    /// configuration, or else Amazon's default.
    async fn api(&self) -> &Api {
        let create = || async {
            let endpoint = match &self.endpoint {
                Some(endpoint) => Some(endpoint.clone()),
                None => aws::region_and_endpoint().await.1.and_then(|url| url.parse().ok()),
            };
            Api::new("Route 53", endpoint.unwrap_or_else(|| Endpoint(ENDPOINT.to_owned())), REJECTION_FIX)
        };
        self.api.get_or_init(create).await
    }
}

/// Converts a response with an error status to an error. The XML `body` has a `Code` and a `Message`, or only a
/// `Message` if a batch of changes was rejected. `quoted` is the body as the error shows it.
fn explain(api: &Api, response: &Response<Bytes>, body: &str, quoted: &str) -> ProviderError {
    let element = |name: &str| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        rest.split('<').next()
    };
    let code = element("Code").unwrap_or_default();
    let message = element("Message").unwrap_or_default();
    let detail = status_and(response, quoted);

    let has_changed = body.contains("InvalidChangeBatch")
        && ["but it was not found", "do not match the current values", "but it already exists"]
            .iter()
            .any(|phrase| message.contains(phrase));

    match code {
        "Throttling" | "ThrottlingException" => api.rate_limited(retry_after(response), &detail),
        _ if has_changed || code == "PriorRequestNotComplete" => {
            api.error(ErrorKind::Conflict, &format!("has made another change first ({detail})"))
        }
        _ if response.status() == StatusCode::FORBIDDEN => {
            api.error(ErrorKind::Refused, &format!("refuses this machine's credentials ({detail})")).with_fix(
                "allow its role route53:ListHostedZonesByName, ListResourceRecordSets, ChangeResourceRecordSets and GetChange",
            )
        }
        _ => api.failure(response, quoted),
    }
}

fn is_same_name(listed: &str, name: &str) -> bool {
    listed.trim_end_matches('.').eq_ignore_ascii_case(name)
}

/// Returns the `ID` of `/hostedzone/ID` or `/change/ID`. Keeps only letters and digits, so that it is safe in a URL.
fn bare_id(id: &str) -> String {
    id.rsplit('/').next().unwrap_or_default().chars().filter(char::is_ascii_alphanumeric).collect()
}
