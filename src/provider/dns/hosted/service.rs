//! The description of a DNS provider whose HTTP API needs only a token. Each provider's file fills in one [`Service`].

use std::fmt;
use std::time::Duration;

use http::Method;
use serde_json::Value as Json;
use url::form_urlencoded::byte_serialize;

use super::{cloudflare, digitalocean, hetzner, ionos, linode, netlify, vultr};
use crate::ProviderError;
use crate::dns::RecordSet;
use crate::json_api::Dialect;

/// A DNS provider whose HTTP API needs only a token for authentication.
pub struct Service {
    /// The provider's name in `lb.dns.provider`.
    pub name: &'static str,
    /// The shortest TTL that scrimp writes at this provider. For Cloudflare, Hetzner and Linode it is the specified
    /// minimum. For the other providers it is a value that ACME clients use with them.
    pub ttl_min: Duration,
    /// The time until a change that the API shows reaches all name servers, or zero if no delay is known.
    pub(in crate::dns) propagation: Duration,
    /// The base URL of the API.
    pub(super) endpoint: &'static str,
    pub(super) dialect: Dialect,
    pub(super) zones: Zones,
    pub(super) records: Records,
    pub(super) writes: Writes,
}

/// The request that finds out whether the token has access to a zone. `{zone}` in a path stands for the zone's name.
pub(super) enum Zones {
    /// A request for this list succeeds if the zone exists, and gets status 404 if it does not.
    Probed(List),
    /// The list has the zones, each with its name under `name_key`.
    Listed { list: List, name_key: &'static str },
}

/// The way in which an API lists records.
pub(super) struct Records {
    /// The list of the records of a name. It may also have records of other names.
    pub(super) list: List,
    /// The JSON key of a record's name.
    pub(super) name_key: &'static str,
    /// The JSON key of a record's value.
    pub(super) value_key: &'static str,
    /// The JSON key of the array of records, if each item of the list is a whole set. `None` if it is one record.
    pub(super) set_key: Option<&'static str>,
    /// How the API writes the zone apex, if its record names are relative to the zone. `None` if they are full names.
    pub(super) apex: Option<&'static str>,
    /// The TTL in seconds that applies if neither a record nor its zone has one.
    pub(super) default_ttl: Option<u32>,
    /// Returns an error if this item of the same name prevents changes of the set, as a CNAME does at all providers.
    pub(super) obstacle: fn(&Json, &RecordSet) -> Option<ProviderError>,
}

/// The requests that change records.
pub(super) struct Writes {
    pub(super) add: fn(&NewRecord<'_>) -> Write,
    /// Returns the request that removes a record, or `None` if it needs an id that the record lacks.
    pub(super) remove: fn(&Listed) -> Option<Write>,
    pub(super) confirmation: Confirmation,
}

/// The part of a response that confirms a write.
pub(super) enum Confirmation {
    /// The write is done. The response to `POST` has the id of the new record at this JSON pointer.
    Id(&'static str),
    /// The response has an asynchronous action, which is polled below this path.
    Action(&'static str),
}

/// A request for a list.
///
/// The paths for records have placeholders: `{zone}` and `{zone_id}` for the zone, `{full_name}` and `{type}` for the
/// set, and `{name}` for the name as the API writes it.
pub(super) struct List {
    pub(super) path: &'static str,
    /// The JSON pointer to the array of items.
    pub(super) array: &'static str,
    pub(super) pages: Pages,
}

/// How an API signals that a listing has another page. Each variant holds the JSON pointer to that signal.
pub(super) enum Pages {
    /// One response has all items.
    One,
    /// The response has the total number of pages.
    Count(&'static str),
    /// The response has the URL of the next page, if there is one. That page is requested by number and not by this
    /// URL, so that the API token cannot be sent to another server.
    Link(&'static str),
    /// The response has a cursor for the next page, which is empty on the last page.
    Cursor(&'static str),
}

impl Pages {
    /// Returns the query parameter that requests the page after `page`, whose own number is `number`. Returns `None` if
    /// `page` is the last one.
    pub(super) fn next(&self, page: &Json, number: u64) -> Option<String> {
        let numbered = || format!("&page={}", number + 1);
        match self {
            Self::One => None,
            Self::Count(pointer) => (page.pointer(pointer)?.as_u64()? > number).then(numbered),
            Self::Link(pointer) => page.pointer(pointer)?.is_string().then(numbered),
            Self::Cursor(pointer) => {
                let cursor: String = byte_serialize(page.pointer(pointer)?.as_str()?.as_bytes()).collect();
                (!cursor.is_empty()).then(|| format!("&cursor={cursor}"))
            }
        }
    }
}

/// A record that is to be added.
pub(super) struct NewRecord<'a> {
    /// The name as the API writes it: see [`Records::apex`].
    pub(super) name: &'a str,
    pub(super) record_type: &'static str,
    /// An IP address, or a TXT value without quotes.
    pub(super) value: &'a str,
    /// The TTL in seconds.
    pub(super) ttl: u32,
    /// Whether the set has no records yet.
    pub(super) is_first: bool,
}

impl NewRecord<'_> {
    /// Returns the value as in a zone file, where a TXT value has quotes. scrimp writes no value that needs escapes.
    pub(super) fn zone_file_value(&self) -> String {
        if self.record_type == "TXT" { format!("\"{}\"", self.value) } else { self.value.to_owned() }
    }
}

/// A record as the provider lists it.
pub(super) struct Listed {
    /// The provider's id of the record. `None` if there is no id that is safe to put into a URL.
    pub(super) id: Option<String>,
    /// The value as the provider spells it.
    pub(super) spelling: String,
    /// The value as an element of [`crate::dns::Values`].
    pub(super) value: String,
    /// The TTL in seconds, if it is known.
    pub(super) ttl: Option<u32>,
}

/// A request that changes a record. Its path has the placeholders of a [`List`].
pub(super) struct Write {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) body: Option<Json>,
}

impl Write {
    pub(super) fn post(path: &str, body: Json) -> Self {
        Self { method: Method::POST, path: path.to_owned(), body: Some(body) }
    }

    /// Returns the request that deletes `record` by its id below `path`, or `None` if it has no id.
    pub(super) fn delete(path: &str, record: &Listed) -> Option<Self> {
        let id = record.id.as_ref()?;
        Some(Self { method: Method::DELETE, path: format!("{path}/{id}"), body: None })
    }
}

impl Service {
    /// All supported providers, sorted by name.
    pub const ALL: &[Self] = &[
        cloudflare::SERVICE,
        digitalocean::SERVICE,
        hetzner::SERVICE,
        ionos::SERVICE,
        linode::SERVICE,
        netlify::SERVICE,
        vultr::SERVICE,
    ];

    /// Returns the provider with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        Self::ALL.iter().find(|service| service.name == name)
    }
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Service {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Service {}
