//! Reads and changes DNS records.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use scrimp_model::name::Hostname;

use crate::ProviderError;

/// The provider and its credentials, from `[lb.dns]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsSettings {
    /// The time to live of the records that scrimp writes.
    pub ttl: Duration,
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
}

impl fmt::Display for RecordSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} records of {}", self.record_type(), self.name())
    }
}

/// The values of a [`RecordSet`]: addresses as [`IpAddr`] prints them, and texts without quotes.
pub type Values = BTreeSet<String>;

/// A client of a DNS provider. It finds the zone of a name by itself.
#[derive(Debug)]
pub struct Dns {}

impl Dns {
    /// Creates a client. It makes no call.
    #[must_use]
    pub fn new(settings: DnsSettings) -> Self {
        todo!("{settings:?}")
    }

    /// Whether [`Dns::remove`] obeys its condition.
    #[must_use]
    pub fn has_conditional_writes(&self) -> bool {
        todo!()
    }

    /// Returns the zone of a name, or `None` if the token has no such zone. `exec:` counts as having all zones.
    ///
    /// # Errors
    /// If the provider does not tell.
    pub async fn zone(&self, name: &Hostname) -> Result<Option<Hostname>, ProviderError> {
        todo!("{name}")
    }

    /// Returns all values of a set, which may be none.
    ///
    /// # Errors
    /// If the whole set cannot be read, or if its zone is unknown.
    pub async fn list(&self, set: &RecordSet) -> Result<Values, ProviderError> {
        todo!("{set}")
    }

    /// Adds a value, and leaves all others as they are. It is no error if the value exists. Returns when the provider's
    /// name servers have the change, if the provider tells that.
    ///
    /// # Errors
    /// If the provider does not confirm the change.
    pub async fn add(&self, set: &RecordSet, value: &str) -> Result<(), ProviderError> {
        todo!("{set} {value}")
    }

    /// Removes a value, and leaves all others as they are. It is no error if the value is missing. With `expected`, a
    /// provider with conditional writes changes the set only if it has exactly these values. Returns like [`Dns::add`].
    ///
    /// # Errors
    /// If the provider does not confirm the change.
    pub async fn remove(&self, set: &RecordSet, value: &str, expected: Option<&Values>) -> Result<(), ProviderError> {
        todo!("{set} {value} {expected:?}")
    }

    /// Makes a write that changes no address, so that a read-only token shows before it is needed.
    ///
    /// # Errors
    /// If the token cannot write to the zone of `name`.
    pub async fn check_write(&self, name: &Hostname, value: &str) -> Result<(), ProviderError> {
        todo!("{name} {value}")
    }
}
