//! Reads and changes DNS records.
//!
//! The zone of a name is its longest suffix that the provider has as a zone.

mod hosted;
mod rfc2136;
mod route53;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use parking_lot::Mutex;
use scrimp_model::name::Hostname;
use tokio::time::{Instant, sleep};

use self::hosted::Hosted;
pub use self::hosted::Service;
pub use self::rfc2136::{NameServer, TsigKey};
use self::route53::Route53;
use crate::api::quote;
use crate::pace::Pace;
use crate::{Endpoint, ErrorKind, Program, ProviderError, TokenFile};

/// The suggested fix that the user gets when a DNS provider's API rejects a request.
const REJECTION_FIX: &str = "check [lb.dns], and the records of the name at the provider";

/// Maximum number of names whose zone is cached.
const ZONES_MAX: usize = 256;

/// Maximum age of a cached zone while one of its A or AAAA records has a longer TTL than configured. The record may
/// inherit the zone's default TTL, which is cached with the zone, so the cache must expire to show when the user lowers
/// that default.
const LONG_TTL_KEPT: Duration = Duration::from_mins(10);

/// Time within which the provider's API must show the test write that checks the token's permissions. The propagation
/// delay of the provider's name servers is added to it.
const READ_BACK_TIME: Duration = Duration::from_secs(4);

/// Interval at which the records are polled after a test write, until the provider's API shows the change.
const READ_BACK_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum length of one string in a TXT record.
const TXT_BYTES_MAX: usize = 255;

/// The provider and its credentials, from `[lb.dns]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsSettings {
    /// The provider that hosts the zones.
    pub provider: DnsProvider,
    /// The time to live of the records that scrimp writes, in whole seconds.
    pub ttl: Duration,
}

/// A DNS provider, with the credentials for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsProvider {
    /// A name server that accepts dynamic updates.
    Rfc2136(NameServer),
    /// A user-supplied program that scrimp runs to read and change the records (`exec:PROGRAM`).
    Program(Program),
    /// Amazon Route 53, accessed with the machine's IAM role. An endpoint, if given, replaces Amazon's URL.
    Route53(Option<Endpoint>),
    /// An HTTP API that needs only a token.
    Hosted(&'static Service, TokenFile),
}

impl DnsSettings {
    /// Returns the provider as the user configured it, with the endpoint if there is one. The result contains no
    /// secret.
    #[must_use]
    pub fn describe(&self) -> String {
        match &self.provider {
            DnsProvider::Rfc2136(server) => format!("rfc2136 at {}", server.endpoint),
            DnsProvider::Program(program) => format!("exec:{}", program.0.display()),
            DnsProvider::Route53(None) => "route53".to_owned(),
            DnsProvider::Route53(Some(endpoint)) => format!("route53 at {}", endpoint.0),
            DnsProvider::Hosted(service, _) => service.name.to_owned(),
        }
    }

    /// Returns the provider's name in the configuration, such as `rfc2136`. For `exec:PROGRAM` it is just `exec`.
    #[must_use]
    pub fn provider_name(&self) -> &'static str {
        match &self.provider {
            DnsProvider::Rfc2136(_) => "rfc2136",
            DnsProvider::Program(_) => "exec",
            DnsProvider::Route53(_) => "route53",
            DnsProvider::Hosted(service, _) => service.name,
        }
    }

    /// Returns the file of the token, or `None` if the provider needs none.
    #[must_use]
    pub fn token(&self) -> Option<&TokenFile> {
        match &self.provider {
            DnsProvider::Rfc2136(NameServer { token, .. }) | DnsProvider::Hosted(_, token) => Some(token),
            DnsProvider::Program(_) | DnsProvider::Route53(_) => None,
        }
    }

    /// Returns whether `lb.dns.endpoint` is set.
    #[must_use]
    pub fn has_endpoint(&self) -> bool {
        matches!(self.provider, DnsProvider::Rfc2136(_) | DnsProvider::Route53(Some(_)))
    }

    /// Returns how long clients may still get an address after the provider has stopped listing it: the TTL, and the
    /// time in which a change reaches all of the provider's name servers, if that is known.
    #[must_use]
    pub fn cache_time(&self) -> Duration {
        self.ttl + self.propagation()
    }

    /// Returns the time until a change reaches all of the provider's name servers, or zero if no delay is known.
    #[must_use]
    pub fn propagation(&self) -> Duration {
        match &self.provider {
            DnsProvider::Route53(_) => route53::PROPAGATION,
            DnsProvider::Hosted(service, _) => service.propagation,
            DnsProvider::Rfc2136(_) | DnsProvider::Program(_) => Duration::ZERO,
        }
    }
}

/// Identifies a DNS record set (all records of one name and type) that scrimp reads or writes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordSet {
    /// The A records of the name.
    A(Hostname),
    /// The AAAA records of the name.
    Aaaa(Hostname),
    /// The TXT records at `_scrimp.NAME`, which mark the addresses that scrimp manages.
    Marks(Hostname),
    /// The TXT records at `_acme-challenge.NAME`.
    Challenges(Hostname),
}

impl RecordSet {
    /// Returns the A or the AAAA set of `name`, depending on the family of `address`.
    #[must_use]
    pub fn of(name: Hostname, address: IpAddr) -> Self {
        if address.is_ipv4() { Self::A(name) } else { Self::Aaaa(name) }
    }

    /// Returns the full name of the records, without a final dot.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::A(name) | Self::Aaaa(name) => name.to_string(),
            Self::Marks(name) => format!("_scrimp.{name}"),
            Self::Challenges(name) => format!("_acme-challenge.{name}"),
        }
    }

    /// Returns the type of the records, as in a zone file.
    #[must_use]
    pub fn record_type(&self) -> &'static str {
        match self {
            Self::A(_) => "A",
            Self::Aaaa(_) => "AAAA",
            Self::Marks(_) | Self::Challenges(_) => "TXT",
        }
    }

    /// Returns the host name that this record set is for, without the prefix `_scrimp.` or `_acme-challenge.`.
    #[must_use]
    pub fn host(&self) -> &Hostname {
        let (Self::A(name) | Self::Aaaa(name) | Self::Marks(name) | Self::Challenges(name)) = self;
        name
    }

    fn has_addresses(&self) -> bool {
        matches!(self, Self::A(_) | Self::Aaaa(_))
    }

    /// Parses a value that is to be written to this set. A TXT value must be 1 to 255 printable ASCII characters
    /// without quotes or backslashes, so that no provider has to escape or split it.
    fn value(&self, text: &str) -> Result<Value, ProviderError> {
        let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) && !b"\"\\".contains(&byte);
        let value = match self {
            Self::A(_) => text.parse().ok().map(Value::V4),
            Self::Aaaa(_) => text.parse().ok().map(Value::V6),
            Self::Marks(_) | Self::Challenges(_) => {
                let is_valid = (1..=TXT_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_plain);
                is_valid.then(|| Value::Text(text.to_owned()))
            }
        };

        value.ok_or_else(|| ProviderError::new(ErrorKind::Refused, format!("{text:?} is no value for the {self}")))
    }

    /// Converts a value from the provider's notation to the form of [`Values`].
    ///
    /// # Errors
    /// If this is an A or AAAA set and `text` is not an address of that type. Skipping such values instead would make a
    /// provider's error message look like an empty set.
    fn normalize(&self, text: &str) -> Result<String, ProviderError> {
        if !self.has_addresses() {
            return Ok(unquote(text));
        }

        self.value(text).map(|value| value.to_string()).map_err(|_| {
            let message =
                format!("the provider lists {} among the {self}, which is not an address", quote(text.as_bytes(), &[]));
            ProviderError::new(ErrorKind::Unavailable, message)
                .with_fix("make sure that the name is not a CNAME, and that each value is one address")
        })
    }
}

impl fmt::Display for RecordSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} records of {}", self.record_type(), self.name())
    }
}

/// The values of a [`RecordSet`]: addresses as [`IpAddr`] prints them, and TXT values without quotes.
pub type Values = BTreeSet<String>;

/// The current contents of a [`RecordSet`] at the provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// The values of the records. Empty if the set does not exist.
    pub values: Values,
    /// The longest TTL of the records, in seconds. `None` if there are no records, or if the provider reports no TTL.
    pub ttl: Option<u32>,
}

/// The value of a DNS record that is to be written. It displays like an element of [`Values`]: TXT values have no
/// quotes.
enum Value {
    V4(Ipv4Addr),
    V6(Ipv6Addr),
    Text(String),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V4(address) => write!(f, "{address}"),
            Self::V6(address) => write!(f, "{address}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

/// A zone at the provider.
#[derive(Clone)]
struct Zone {
    /// The name of the zone, without a trailing dot.
    name: String,
    /// The identifier of the zone in the URLs of the provider's API.
    id: String,
    /// The default TTL of the zone's records in seconds, if the provider reports it.
    ttl: Option<u32>,
}

impl Zone {
    fn named(name: &str) -> Self {
        Self { name: name.to_owned(), id: name.to_owned(), ttl: None }
    }
}

/// A client of a DNS provider.
///
/// The zone of a name is the longest suffix of the name that the provider hosts as a zone. It is cached, and looked up
/// again after a failed call. While a record set has a longer TTL than configured, its zone is also looked up every 10
/// min: that TTL may be the zone's default, which the user may lower.
pub struct Dns {
    settings: DnsSettings,
    client: Client,
    /// The adaptive write timeout for an RFC 2136 name server. Unused with other providers: the clients of HTTP APIs
    /// keep their own [`Pace`].
    pace: Pace,
    /// The cached zones with the time of their lookup, keyed by the name that was looked up.
    zones: Mutex<BTreeMap<String, (Zone, Instant)>>,
}

enum Client {
    Rfc2136(NameServer),
    Program(Program),
    Route53(Box<Route53>),
    Hosted(Box<Hosted>),
}

impl fmt::Debug for Dns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Dns").field(&self.settings).finish()
    }
}

impl Dns {
    /// Creates a client, without contacting the provider.
    #[must_use]
    pub fn new(settings: DnsSettings) -> Self {
        let client = match settings.provider.clone() {
            DnsProvider::Rfc2136(server) => Client::Rfc2136(server),
            DnsProvider::Program(program) => Client::Program(program),
            DnsProvider::Route53(endpoint) => Client::Route53(Box::new(Route53::new(endpoint))),
            DnsProvider::Hosted(service, token) => Client::Hosted(Box::new(Hosted::new(service, token))),
        };
        Self { settings, client, pace: Pace::default(), zones: Mutex::default() }
    }

    /// Returns whether the provider enforces the `expected` values that are passed to [`Dns::remove`].
    #[must_use]
    pub fn has_conditional_writes(&self) -> bool {
        matches!(self.client, Client::Rfc2136(_) | Client::Route53(_))
    }

    /// Returns the zone of a name, or `None` if the credentials give access to no such zone. With the provider `exec:`,
    /// each name is its own zone.
    ///
    /// # Errors
    /// If the lookup at the provider fails.
    pub async fn zone(&self, name: &Hostname) -> Result<Option<Hostname>, ProviderError> {
        let zone = self.find_zone(name.as_str()).await?;
        Ok(zone.and_then(|zone| Hostname::from_ascii(&zone.name).ok()))
    }

    /// Returns all values of a set. The result is empty if the set does not exist.
    ///
    /// # Errors
    /// If the whole set cannot be read, or if its zone is unknown.
    pub async fn list(&self, set: &RecordSet) -> Result<Values, ProviderError> {
        Ok(self.read(set).await?.values)
    }

    /// Like [`Dns::list`], but also returns the TTL.
    ///
    /// # Errors
    /// If the whole set cannot be read, or if its zone is unknown.
    pub async fn read(&self, set: &RecordSet) -> Result<Listing, ProviderError> {
        let zone = self.zone_of(set).await?;
        let listed = match &self.client {
            Client::Rfc2136(server) => self.pace.read(Box::pin(server.list(&zone.name, set))).await,
            Client::Program(program) => printed_values(program, set).await,
            Client::Route53(route53) => route53.list(&zone, set).await,
            Client::Hosted(hosted) => hosted.list(&zone, set).await,
        };
        let listed = listed.inspect_err(|error| self.forget_zone(set, error))?;

        // A TTL above the configured one may be the zone's default TTL, which is cached with the zone. Evict the zone
        // once it is old, to notice when the user lowers that default.
        let has_long_ttl = listed.ttl.is_some_and(|ttl| u64::from(ttl) > self.settings.ttl.as_secs());
        if has_long_ttl && set.has_addresses() && matches!(self.client, Client::Hosted(_)) {
            let key = self.zone_key(set);
            self.zones.lock().retain(|name, (_, found_at)| *name != key || found_at.elapsed() < LONG_TTL_KEPT);
        }

        Ok(listed)
    }

    /// Adds a value to a set, and keeps its other values. It is no error if the value exists. With RFC 2136 and at
    /// Route 53, the whole set gets the configured TTL. At Hetzner, an existing set keeps its TTL. At Route 53, adding
    /// an ACME challenge waits until all name servers have the value.
    ///
    /// # Errors
    /// If the provider does not confirm the change.
    pub async fn add(&self, set: &RecordSet, value: &str) -> Result<(), ProviderError> {
        let value = set.value(value)?;
        let zone = self.zone_of(set).await?;
        let ttl = u32::try_from(self.settings.ttl.as_secs()).unwrap_or(u32::MAX);

        let added = match &self.client {
            Client::Rfc2136(server) => self.update(server, server.add(&zone.name, set, &value, ttl)).await,
            Client::Program(program) => program
                .run(&["add", &set.name(), set.record_type(), &value.to_string(), &ttl.to_string()])
                .await
                .map(drop),
            Client::Route53(route53) => route53.add(&zone, set, &value, ttl).await,
            Client::Hosted(hosted) => hosted.add(&zone, set, &value, ttl).await,
        };
        added.inspect_err(|error| self.forget_zone(set, error))
    }

    /// Removes a value from a set, and keeps its other values. It is no error if the value is missing. With `expected`,
    /// a provider with conditional writes changes the set only if it has exactly these values. Clients may still
    /// resolve the removed value for [`DnsSettings::cache_time`].
    ///
    /// # Errors
    /// If the provider does not confirm the change.
    pub async fn remove(&self, set: &RecordSet, value: &str, expected: Option<&Values>) -> Result<(), ProviderError> {
        let value = set.value(value)?;
        let zone = self.zone_of(set).await?;

        let removed = match &self.client {
            Client::Rfc2136(server) => self.update(server, server.remove(&zone.name, set, &value, expected)).await,
            Client::Program(program) => {
                program.run(&["remove", &set.name(), set.record_type(), &value.to_string()]).await.map(drop)
            }
            Client::Route53(route53) => route53.remove(&zone, set, &value, expected).await,
            Client::Hosted(hosted) => hosted.remove(&zone, set, &value).await,
        };
        removed.inspect_err(|error| self.forget_zone(set, error))
    }

    /// Makes a test write to the TXT records at `_scrimp.NAME`, and leaves them as they were. This detects a read-only
    /// token before a failover needs it. `mark` is the value of an ownership TXT record of this balancer, which need
    /// not exist yet.
    ///
    /// # Errors
    /// If the token cannot write to the zone of `name`, or if a read does not show a write.
    pub async fn check_write(&self, name: &Hostname, mark: &str) -> Result<(), ProviderError> {
        let set = RecordSet::Marks(name.clone());
        let trial = format!("write check by {mark}");

        let (value, must_stay) = match self.client {
            // An RFC 2136 server checks the TSIG key even if an update changes nothing, so it is enough to remove a
            // value that does not exist.
            Client::Rfc2136(_) => return self.remove(&set, &trial, None).await,
            // The only TXT values that the user's `exec:` program expects are ownership records and ACME challenges, so
            // test with the real ownership record `mark`. If that exists already, it must not be removed afterwards.
            Client::Program(_) => (mark, self.list(&set).await?.contains(mark)),
            // The clients of HTTP APIs skip a write that would change nothing, so a test value must really be added and
            // removed.
            Client::Route53(_) | Client::Hosted(_) => (trial.as_str(), false),
        };

        self.add(&set, value).await?;
        self.read_back(&set, value, true).await?;
        if must_stay {
            return Ok(());
        }

        self.remove(&set, value, None).await?;
        self.read_back(&set, value, false).await
    }

    /// Waits until the provider lists a value that was added, or no longer lists one that was removed.
    async fn read_back(&self, set: &RecordSet, value: &str, is_added: bool) -> Result<(), ProviderError> {
        let deadline = Instant::now() + READ_BACK_TIME + self.settings.propagation();
        while self.list(set).await?.contains(value) != is_added {
            if Instant::now() >= deadline {
                let fault = if is_added { "does not list an added value" } else { "still lists a removed value" };
                let message = format!("{} {fault} among the {set}", self.settings.describe());
                let error = ProviderError::new(ErrorKind::Refused, message);
                return Err(error.with_fix("check these records at the provider, or choose another lb.dns.provider"));
            }

            sleep(READ_BACK_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs a write to an RFC 2136 name server, and fails if it exceeds the adaptive timeout for writes.
    async fn update(
        &self,
        server: &NameServer,
        write: impl Future<Output = Result<(), ProviderError>>,
    ) -> Result<(), ProviderError> {
        let outcome = self.pace.write(Box::pin(write)).await;
        outcome.map_err(|limit| server.unavailable(&format!("does not respond within {} s", limit.as_secs())))?
    }

    /// Returns the zone that contains `set`, or an error with a suggested fix if the provider has none.
    async fn zone_of(&self, set: &RecordSet) -> Result<Zone, ProviderError> {
        self.find_zone(&self.zone_key(set)).await?.ok_or_else(|| {
            let fix = match self.client {
                Client::Rfc2136(_) => "check the name, and set lb.dns.endpoint to the primary name server of its zone",
                _ => "check the name, and that the credentials give access to its zone",
            };
            let message = format!("{} has no zone for {}", self.settings.describe(), set.host());
            ProviderError::new(ErrorKind::Refused, message).with_fix(fix)
        })
    }

    /// Returns the name by which the zone of a set is looked up and cached. With RFC 2136 this is the full name of the
    /// set, because `_acme-challenge.NAME` may be a zone of its own.
    fn zone_key(&self, set: &RecordSet) -> String {
        if matches!(self.client, Client::Rfc2136(_)) { set.name() } else { set.host().to_string() }
    }

    /// Returns the zone of `name` from the cache, or else from the provider. `None` if the provider has no such zone.
    async fn find_zone(&self, name: &str) -> Result<Option<Zone>, ProviderError> {
        let cached = self.zones.lock().get(name).map(|(zone, _)| zone.clone());
        if cached.is_some() {
            return Ok(cached);
        }

        let found = match &self.client {
            Client::Rfc2136(server) => server.zone(name).await?.as_deref().map(Zone::named),
            Client::Program(_) => Some(Zone::named(name)),
            Client::Route53(route53) => route53.zone(name).await?,
            Client::Hosted(hosted) => hosted.zone(name).await?,
        };

        let mut zones = self.zones.lock();
        if zones.len() >= ZONES_MAX {
            zones.pop_first();
        }
        if let Some(zone) = &found {
            zones.insert(name.to_owned(), (zone.clone(), Instant::now()));
        }
        Ok(found)
    }

    /// Evicts the cached zone of `set` after a failed call, in case the zone has changed. A conflict keeps it cached.
    fn forget_zone(&self, set: &RecordSet, error: &ProviderError) {
        if error.kind != ErrorKind::Conflict {
            self.zones.lock().remove(&self.zone_key(set));
        }
    }
}

/// Runs `PROGRAM list NAME TYPE`, and parses its output.
async fn printed_values(program: &Program, set: &RecordSet) -> Result<Listing, ProviderError> {
    let name = set.name();
    let arguments = ["list", name.as_str(), set.record_type()];
    let output = program.run(&arguments).await?;

    let lines = output.lines().map(str::trim).filter(|line| !line.is_empty());
    let values = lines.map(|line| set.normalize(line)).collect::<Result<Values, _>>();
    let values =
        values.map_err(|_| program.failure(&arguments, "has printed a line that is not an address of this type"))?;

    Ok(Listing { values, ttl: None })
}

/// Returns `name` and each of its parent domains, the longest first. Names with a single label are left out.
fn possible_zones(name: &str) -> Vec<&str> {
    let suffixes = std::iter::successors(Some(name), |name| name.split_once('.').map(|(_, parent)| parent));
    suffixes.filter(|suffix| suffix.contains('.')).collect()
}

/// Joins the quoted strings of a TXT value in zone file syntax: `"a b" "c"` becomes `a bc`. A value that does not begin
/// with a quote is returned unchanged.
fn unquote(text: &str) -> String {
    if !text.starts_with('"') {
        return text.to_owned();
    }

    let mut joined = String::new();
    let mut is_in_quotes = false;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => is_in_quotes = !is_in_quotes,
            '\\' => joined.extend(characters.next()),
            _ if is_in_quotes => joined.push(character),
            _ => {}
        }
    }
    joined
}

fn conflict(set: &RecordSet) -> ProviderError {
    ProviderError::new(ErrorKind::Conflict, format!("the {set} have changed since they were read"))
}

fn cname_error(set: &RecordSet) -> ProviderError {
    let fix = if set.has_addresses() {
        "remove the CNAME record, or list its target in lb.dns.names"
    } else {
        "remove the CNAME record"
    };
    let message = format!("{} is a CNAME, so it can have no {} records", set.name(), set.record_type());
    ProviderError::new(ErrorKind::Refused, message).with_fix(fix)
}
