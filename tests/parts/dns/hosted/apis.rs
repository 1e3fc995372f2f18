//! The APIs of the hosted DNS providers, written from their specifications and from recordings, not from our clients.
//!
//! Each habit has its source in brackets:
//!
//! - `[spec: ID]` is an operation or a chapter of the provider's specification, which the top of its file gives.
//! - `[recorded: NAME]` is a recording of the real API in github.com/dns-lexicon/dns-lexicon, at
//!   `tests/fixtures/cassettes/PROVIDER/IntegrationTests/*NAME*.yaml`.
//! - `[lego]` and `[dnscontrol]` are the provider's clients in github.com/go-acme/lego and StackExchange/dnscontrol.
//! - `[assumed]` has no source. The fake then takes the choice that is harder for a client.

mod cloudflare;
mod digitalocean;
mod hetzner;
mod ionos;
mod linode;
mod netlify;
mod vultr;

use std::time::SystemTime;

use serde_json::Value;

pub(super) const ZONE: &str = "example.com";
const ZONE_ID: usize = 53_000;
const DATE: &str = "2026-01-05T09:30:00Z";

pub(super) const ALL: [&Api; 7] =
    [&cloudflare::API, &digitalocean::API, &hetzner::API, &ionos::API, &linode::API, &netlify::API, &vultr::API];

/// The behaviour of one provider.
pub(super) struct Api {
    pub(super) provider: &'static str,
    pub(super) host: &'static str,
    /// The start of the header line that has the token.
    pub(super) token_header: &'static str,
    /// Handles a permitted request. Returns `None` if its path leads to nothing.
    pub(super) respond: fn(&mut Account, &Request) -> Option<Reply>,
    /// Returns the error for a common cause, with the provider's usual text.
    pub(super) refuse: fn(Refusal) -> Reply,
    /// Returns an error with this status and text.
    pub(super) error: fn(u16, &str) -> Reply,
    /// Returns the header lines about the rate limit. The argument says whether the client is above that limit.
    pub(super) rate_headers: fn(bool) -> String,
}

#[derive(Clone, Copy)]
pub(super) enum Refusal {
    WrongToken,
    ReadOnlyToken,
    NotFound,
    RateLimit,
}

/// The status and the body of a response. `null` stands for an empty body.
pub(super) type Reply = (u16, Value);

pub(super) struct Request<'a> {
    pub(super) method: &'a str,
    /// The path and the query.
    pub(super) target: &'a str,
    pub(super) body: Value,
}

/// A user's account, with the zone [`ZONE`].
#[derive(Default)]
pub(super) struct Account {
    pub(super) records: Vec<Record>,
    /// The number of other zones, which are listed before [`ZONE`].
    pub(super) other_zones: usize,
    /// A default TTL that the user has given the zone.
    pub(super) zone_ttl: Option<u64>,
    /// Only Hetzner changes records asynchronously.
    pub(super) actions: hetzner::Actions,
    last_id: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    id: usize,
    /// The fully qualified name.
    pub(super) name: String,
    pub(super) record_type: String,
    /// The value. A TXT value has no quotes, unless the client has sent quotes to an API that keeps them.
    pub(super) value: String,
    /// `None` stands for the default TTL.
    pub(super) ttl: Option<u64>,
    pub(super) is_proxied: bool,
}

/// The part of a list that a request selects.
struct Page {
    items: Vec<Value>,
    /// The number of this page, from 1.
    number: usize,
    size: usize,
    /// The number of the last page.
    last: usize,
    /// The number of items on all pages.
    total: usize,
}

impl Request<'_> {
    /// Returns the decoded path after `base`, or `None` if the path does not start with `base`.
    fn path(&self, base: &str) -> Option<String> {
        self.target.split('?').next()?.strip_prefix(base).map(decode)
    }

    fn parameter(&self, name: &str) -> Option<String> {
        let (_, query) = self.target.split_once('?')?;
        let value = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
        Some(decode(&value.replace('+', " ")))
    }

    fn number(&self, name: &str) -> Option<usize> {
        self.parameter(name).map(|text| text.parse().unwrap())
    }

    /// Returns whether `value` passes the filter in the query parameter `name`. Without that parameter, all values do.
    fn selects(&self, name: &str, value: &str) -> bool {
        self.parameter(name).is_none_or(|wanted| wanted == value)
    }

    /// Returns a string field of the body.
    fn text(&self, field: &str) -> Option<&str> {
        self.body[field].as_str()
    }
}

impl Account {
    /// Adds a record, even if an equal one exists. That is also what an API does if no source tells otherwise.
    pub(super) fn add(&mut self, name: &str, record_type: &str, value: &str, ttl: Option<u64>) -> Record {
        self.last_id += 1;
        let [name, record_type, value] = [name, record_type, value].map(str::to_owned);
        let record = Record { id: self.last_id, name, record_type, value, ttl, is_proxied: false };
        self.records.push(record.clone());
        record
    }

    /// Removes a record by its `id` in the API's form, which `id_of` returns. `None` if it does not exist.
    fn remove(&mut self, id: &str, id_of: fn(usize) -> String) -> Option<Record> {
        let index = self.records.iter().position(|record| id_of(record.id) == id)?;
        Some(self.records.remove(index))
    }

    fn set(&self, name: &str, record_type: &str) -> Vec<&Record> {
        self.records.iter().filter(|record| record.is_in(name, record_type)).collect()
    }

    /// Returns the id and the name of each zone. [`ZONE`] is the last, and has the id [`ZONE_ID`].
    fn zones(&self) -> impl Iterator<Item = (usize, String)> {
        let others = (1..=self.other_zones).map(|index| (ZONE_ID + index, format!("a{index}.example")));
        others.chain([(ZONE_ID, ZONE.to_owned())])
    }
}

impl Record {
    pub(super) fn is_in(&self, name: &str, record_type: &str) -> bool {
        self.name == name && self.record_type == record_type
    }

    /// Returns the name without the zone, or `apex` for the zone's own name.
    fn relative_name<'a>(&'a self, apex: &'a str) -> &'a str {
        self.name.strip_suffix(".example.com").unwrap_or(apex)
    }

    /// Returns the value as in a zone file, where a TXT value has quotes.
    fn quoted_value(&self) -> String {
        if self.record_type == "TXT" { format!("\"{}\"", self.value) } else { self.value.clone() }
    }
}

impl Page {
    fn of(all: impl Iterator<Item = Value>, number: Option<usize>, size: usize) -> Self {
        let all = Vec::from_iter(all);
        let number = number.unwrap_or(1);
        let items = all.chunks(size).nth(number - 1).unwrap_or_default().to_vec();
        Self { items, number, size, last: all.len().div_ceil(size).max(1), total: all.len() }
    }

    fn next(&self) -> Option<usize> {
        (self.number < self.last).then_some(self.number + 1)
    }
}

/// Appends the zone to a relative name. `apex` is the API's spelling of the zone's own name.
fn full_name(relative: &str, apex: &str) -> String {
    if relative == apex { ZONE.to_owned() } else { format!("{relative}.{ZONE}") }
}

fn is_in_zone(name: &str) -> bool {
    name == ZONE || name.ends_with(".example.com")
}

/// Returns a value without the quotes of a TXT record. `None` if it is a TXT value that has none.
fn unquote<'a>(record_type: &str, value: &'a str) -> Option<&'a str> {
    if record_type == "TXT" { value.strip_prefix('"')?.strip_suffix('"') } else { Some(value) }
}

fn segments(path: &str) -> Vec<&str> {
    path.split('/').skip(1).collect()
}

fn uuid(id: usize) -> String {
    format!("22af3414-abbe-4e11-8df5-{id:012x}")
}

/// Returns the Unix time that is `seconds` ahead.
fn unix_time_in(seconds: u64) -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + seconds
}

/// Reverses the percent-encoding of ASCII characters.
fn decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut decoded = parts.next().unwrap().to_owned();
    for part in parts {
        let (digits, rest) = part.split_at(2);
        decoded.push(u8::from_str_radix(digits, 16).unwrap().into());
        decoded.push_str(rest);
    }
    decoded
}
