//! Reads and changes DNS records.

mod hosted;
mod rfc2136;
mod route53;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use parking_lot::Mutex;
use scrimp_model::name::Hostname;
use tokio::time::{Instant, sleep};

use self::hosted::Hosted;
pub use self::rfc2136::{NameServer, TsigKey};
use self::route53::Route53;
pub use self::services::Service;
use crate::pace::Pace;
use crate::{Endpoint, ErrorKind, Program, ProviderError, TokenFile};

/// The hint that the user gets when a DNS provider's API rejects a request.
const REJECTION_HINT: &str = "check [lb.dns], and the records of the name at the provider";

/// Maximum number of names whose zone is cached.
const ZONES_MAX: usize = 256;
/// Time for which the default TTL of a zone is remembered while it is too long.
const LONG_TTL_KEPT: Duration = Duration::from_mins(10);
/// Time in which a provider must list the result of a write check, in addition to the delay of its name servers.
const READ_BACK_TIME: Duration = Duration::from_secs(4);
/// Interval of the reads in that time.
const READ_BACK_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum length of one string in a TXT record.
const TXT_BYTES_MAX: usize = 255;

/// The provider and its credentials, from `[lb.dns]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsSettings {
    /// Who has the zones.
    pub provider: DnsProvider,
    /// The time to live of the records that scrimp writes, in whole seconds.
    pub ttl: Duration,
}

/// A DNS provider, with the credentials for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsProvider {
    /// A name server that takes updates.
    Rfc2136(NameServer),
    /// A program of the user.
    Program(Program),
    /// Amazon Route 53, with the machine's role. The URL replaces Amazon's.
    Route53(Option<Endpoint>),
    /// An HTTP API that needs only a token.
    Hosted(&'static Service, TokenFile),
}

impl DnsSettings {
    /// Returns the provider as the user wrote it, with the endpoint if there is one. It has no secret.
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

    /// Returns the value of `provider`, without the path of a program: `rfc2136`, `exec`.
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

    /// Whether `endpoint` is set.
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

    fn propagation(&self) -> Duration {
        match &self.provider {
            DnsProvider::Route53(_) => route53::PROPAGATION,
            DnsProvider::Hosted(service, _) => service.propagation,
            DnsProvider::Rfc2136(_) | DnsProvider::Program(_) => Duration::ZERO,
        }
    }
}

/// The records of one name and type that scrimp uses.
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
    /// Returns the set to which `address` belongs.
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

    /// Returns the name to which the set belongs, without a label such as `_scrimp`.
    #[must_use]
    pub fn host(&self) -> &Hostname {
        let (Self::A(name) | Self::Aaaa(name) | Self::Marks(name) | Self::Challenges(name)) = self;
        name
    }

    fn has_addresses(&self) -> bool {
        matches!(self, Self::A(_) | Self::Aaaa(_))
    }

    /// Parses a value that is to be written. A text must be one that no provider has to escape or split.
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

    /// Converts a value as a provider writes it to the form of [`Values`].
    ///
    /// # Errors
    /// If it is no address of this set's type. To skip it would turn an error message into an empty set.
    fn normalize(&self, text: &str) -> Result<String, ProviderError> {
        if !self.has_addresses() {
            return Ok(unquote(text));
        }
        self.value(text).map(|value| value.to_string()).map_err(|_| {
            // The text may be anything, even a token.
            ProviderError::new(
                ErrorKind::Unavailable,
                format!("the provider lists something other than an address among the {self}"),
            )
            .with_remedy("make sure that the name is not a CNAME, and that each value is one address")
        })
    }
}

impl fmt::Display for RecordSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} records of {}", self.record_type(), self.name())
    }
}

/// The values of a [`RecordSet`]: addresses as [`IpAddr`] prints them, and texts without quotes.
pub type Values = BTreeSet<String>;

/// A [`RecordSet`] as the provider has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// Its values, which may be none.
    pub values: Values,
    /// The longest TTL of its records, in seconds. `None` if there are none, or if the provider does not tell.
    pub ttl: Option<u32>,
}

/// A value that is to be written. It prints in the form of [`Values`].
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
    /// Its name, without a final dot.
    name: String,
    /// The word that stands for it in the URLs of the provider's API.
    id: String,
    /// The TTL in seconds of records without one, if the provider tells it.
    ttl: Option<u32>,
}

impl Zone {
    fn named(name: &str) -> Self {
        Self { name: name.to_owned(), id: name.to_owned(), ttl: None }
    }
}

/// A client of a DNS provider.
///
/// The zone of a name is the longest ending of the name that the provider has as a zone. It is looked up once, and again
/// after each failed call. While a set has too long a TTL that may be the default of its zone, it is looked up every 10 min.
pub struct Dns {
    settings: DnsSettings,
    client: Client,
    /// The speed of a name server. The client of an API has its own.
    pace: Pace,
    /// The zones that were found, each with the time, by the name that was looked up.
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
    /// Creates a client. It makes no call.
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

    /// Whether [`Dns::remove`] obeys its condition.
    #[must_use]
    pub fn has_conditional_writes(&self) -> bool {
        matches!(self.client, Client::Rfc2136(_) | Client::Route53(_))
    }

    /// Returns the zone of a name, or `None` if the token has no such zone. With `exec:`, each name is its own zone.
    ///
    /// # Errors
    /// If the provider does not tell.
    pub async fn zone(&self, name: &Hostname) -> Result<Option<Hostname>, ProviderError> {
        let zone = self.find_zone(name.as_str()).await?;
        Ok(zone.and_then(|zone| Hostname::from_ascii(&zone.name).ok()))
    }

    /// Returns all values of a set, which may be none.
    ///
    /// # Errors
    /// If the whole set cannot be read, or if its zone is unknown.
    pub async fn list(&self, set: &RecordSet) -> Result<Values, ProviderError> {
        Ok(self.read(set).await?.values)
    }

    /// Like [`Dns::list`], with the TTL.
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

        // A long TTL may be the default of the cached zone. Let the zone expire, to notice when the user lowers it.
        let has_long_ttl = listed.ttl.is_some_and(|ttl| u64::from(ttl) > self.settings.ttl.as_secs());
        if has_long_ttl && set.has_addresses() && matches!(self.client, Client::Hosted(_)) {
            let key = self.zone_key(set);
            self.zones.lock().retain(|name, (_, found_at)| *name != key || found_at.elapsed() < LONG_TTL_KEPT);
        }
        Ok(listed)
    }

    /// Adds a value, and leaves all others as they are. It is no error if the value exists. Where a set has one TTL, it
    /// gets that of the settings. For a challenge, Route 53 waits until its name servers have the value.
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

    /// Removes a value, and leaves all others as they are. It is no error if the value is missing. With `expected`, a
    /// provider with conditional writes changes the set only if it has exactly these values. Clients may get the value
    /// for [`DnsSettings::cache_time`] more.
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

    /// Makes a write to the marks of `name` that leaves them as they were, so that a read-only token shows before it is
    /// needed. `mark` is a mark of this balancer, which need not exist.
    ///
    /// # Errors
    /// If the token cannot write to the zone of `name`, or if a read does not show a write.
    pub async fn check_write(&self, name: &Hostname, mark: &str) -> Result<(), ProviderError> {
        let set = RecordSet::Marks(name.clone());
        let trial = format!("write check by {mark}");
        let (value, must_stay) = match self.client {
            // A server checks the key before it finds that nothing changes.
            Client::Rfc2136(_) => return self.remove(&set, &trial, None).await,
            // A program sees no other texts than marks and challenges.
            Client::Program(_) => (mark, self.list(&set).await?.contains(mark)),
            // These clients write only what changes a set.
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
                return Err(error.with_remedy("check these records at the provider, or choose another lb.dns.provider"));
            }
            sleep(READ_BACK_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs a write to a name server, with the timeout of a write.
    async fn update(
        &self,
        server: &NameServer,
        write: impl Future<Output = Result<(), ProviderError>>,
    ) -> Result<(), ProviderError> {
        let outcome = self.pace.write(1, Box::pin(write)).await;
        outcome.map_err(|limit| server.unavailable(&format!("does not respond within {} s", limit.as_secs())))?
    }

    async fn zone_of(&self, set: &RecordSet) -> Result<Zone, ProviderError> {
        self.find_zone(&self.zone_key(set)).await?.ok_or_else(|| {
            let hint = match self.client {
                Client::Rfc2136(_) => "check the name, and set lb.dns.endpoint to the primary name server of its zone",
                _ => "check the name, and that the credentials give access to its zone",
            };
            let message = format!("{} has no zone for {}", self.settings.describe(), set.host());
            ProviderError::new(ErrorKind::Refused, message).with_remedy(hint)
        })
    }

    /// Returns the name by which the zone of a set is looked up. At a name server, `_acme-challenge.NAME` may be a zone.
    fn zone_key(&self, set: &RecordSet) -> String {
        if matches!(self.client, Client::Rfc2136(_)) { set.name() } else { set.host().to_string() }
    }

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

/// Returns a name and each of its endings that has two labels or more, the longest first.
fn possible_zones(name: &str) -> Vec<&str> {
    let suffixes = std::iter::successors(Some(name), |name| name.split_once('.').map(|(_, parent)| parent));
    suffixes.filter(|suffix| suffix.contains('.')).collect()
}

/// Joins the strings of a text as a zone file has it: `"a b" "c"` is `a bc`. A text without quotes stays as it is.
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
    let hint = if set.has_addresses() {
        "remove the CNAME record, or list its target in lb.dns.names"
    } else {
        "remove the CNAME record"
    };
    let message = format!("{} is a CNAME, so it can have no {} records", set.name(), set.record_type());
    ProviderError::new(ErrorKind::Refused, message).with_remedy(hint)
}
