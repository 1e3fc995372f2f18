//! The table of the DNS providers that need only a token. The crate `dns-update` adds their records.
//!
//! A provider is listed only if `tests/parts/dns/hosted/apis.rs` has its responses. Providers are left out where
//! `dns-update`
//! - writes the whole set back, which can undo the change of another balancer or a person: deSEC, Gandi, Gcore,
//!   Hostinger, NS1
//! - cannot list: Duck DNS, freemyip, DDNSS, Hurricane Electric
//! - may miss records of a set: ArvanCloud, DreamHost, Dynu, Scaleway, and Infomaniak at the apex
//! - does not recognize the records that the API lists, and so removes none: Bunny
//! - sends the token in the URL or the body, or needs a second credential.

use std::fmt;
use std::time::Duration;

use dns_update::DnsUpdater;
use serde_json::Value as Json;
use url::form_urlencoded::byte_serialize;

/// A DNS provider whose HTTP API needs only a token for authentication.
pub struct Service {
    /// The provider's name in `lb.dns.provider`.
    pub name: &'static str,
    /// The shortest TTL that scrimp writes at this provider. For Cloudflare, DigitalOcean and Hetzner it is the
    /// documented minimum. For the other providers it is a value that ACME clients use with them.
    pub ttl_min: Duration,
    /// The time until a change that the API shows reaches all name servers, or zero if no delay is known. At Hetzner,
    /// the DNS tool lexicon has recorded delays of up to 17 s. Linode announces up to 60 s.
    pub(super) propagation: Duration,
    /// The base URL of the API. It equals the one that `dns-update` uses.
    pub(super) api: &'static str,
    /// The name of the header that carries the token, and the prefix of its value, such as `Bearer `.
    pub(super) authorization: (&'static str, &'static str),
    pub(super) zones: Zones,
    pub(super) layout: Layout,
    /// Creates this provider's client of the `dns-update` crate from an API token and a timeout.
    pub(super) updater: fn(String, Option<Duration>) -> dns_update::Result<DnsUpdater>,
}

/// The request that finds out whether the token has access to a zone. `{zone}` in a path stands for the zone's name.
pub(super) enum Zones {
    /// A request for this path succeeds if the zone exists, and gets status 404 if it does not.
    Status(&'static str),
    /// The response to `path` has an array of zones at the JSON pointer `list`, each with its name under `key`. If the
    /// path has no `{zone}` to filter by, only the first page of 500 zones is read.
    Listed { path: &'static str, list: &'static str, key: &'static str },
}

/// The way in which an API represents DNS records.
pub(super) enum Layout {
    /// The API represents each DNS record as a JSON object with its own id.
    Records(Records),
    /// The API represents all records of one name and type as one JSON object, as Hetzner's does.
    Sets,
}

/// The requests that list and delete records. In a path, `{id}` stands for the zone's id, and `{name}` for a full name.
pub(super) struct Records {
    /// The path that lists the records of a name. The response may also have records of other names.
    pub(super) list: &'static str,
    /// The path to which `/` and a record's id are appended to delete that record.
    pub(super) delete: &'static str,
    /// The JSON pointer to the array of records.
    pub(super) array: &'static str,
    /// The JSON key of a record's name.
    pub(super) name_key: &'static str,
    /// The JSON key of a record's value.
    pub(super) value_key: &'static str,
    /// How the API writes the zone apex, if its record names are relative to the zone. `None` if they are full names.
    pub(super) apex: Option<&'static str>,
    /// The TTL in seconds that applies if neither a record nor its zone has one.
    pub(super) default_ttl: Option<u32>,
    pub(super) pages: Pages,
}

/// How an API signals that a listing has another page. Each variant holds the JSON pointer to that signal.
pub(super) enum Pages {
    /// The API does not paginate: one response has all records.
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

const BEARER: (&str, &str) = ("authorization", "Bearer ");

impl Service {
    /// All supported providers, sorted by name.
    pub const ALL: &[Self] = &[
        Self {
            name: "cloudflare",
            ttl_min: Duration::from_secs(60),
            propagation: Duration::ZERO,
            api: "https://api.cloudflare.com/client/v4",
            authorization: BEARER,
            zones: Zones::Listed { path: "/zones?name={zone}", list: "/result", key: "name" },
            layout: Layout::Records(Records {
                list: "/zones/{id}/dns_records?name={name}&per_page=1000",
                delete: "/zones/{id}/dns_records",
                array: "/result",
                name_key: "name",
                value_key: "content",
                apex: None,
                default_ttl: Some(300),
                pages: Pages::Count("/result_info/total_pages"),
            }),
            updater: DnsUpdater::new_cloudflare,
        },
        Self {
            name: "digitalocean",
            ttl_min: Duration::from_secs(30),
            propagation: Duration::ZERO,
            api: "https://api.digitalocean.com/v2",
            authorization: BEARER,
            zones: Zones::Status("/domains/{zone}/records?per_page=1"),
            layout: Layout::Records(Records {
                list: "/domains/{id}/records?name={name}&per_page=200",
                delete: "/domains/{id}/records",
                array: "/domain_records",
                name_key: "name",
                value_key: "data",
                apex: Some("@"),
                default_ttl: None,
                pages: Pages::Link("/links/pages/next"),
            }),
            updater: DnsUpdater::new_digitalocean,
        },
        Self {
            name: "hetzner",
            ttl_min: Duration::from_secs(60),
            propagation: Duration::from_secs(30),
            api: "https://api.hetzner.cloud/v1",
            authorization: BEARER,
            zones: Zones::Listed { path: "/zones?name={zone}", list: "/zones", key: "name" },
            layout: Layout::Sets,
            updater: DnsUpdater::new_hetzner,
        },
        Self {
            name: "ionos",
            ttl_min: Duration::from_secs(300),
            propagation: Duration::ZERO,
            api: "https://api.hosting.ionos.com/dns/v1",
            authorization: ("x-api-key", ""),
            zones: Zones::Listed { path: "/zones", list: "", key: "name" },
            layout: Layout::Records(Records {
                list: "/zones/{id}",
                delete: "/zones/{id}/records",
                array: "/records",
                name_key: "name",
                value_key: "content",
                apex: None,
                default_ttl: None,
                pages: Pages::One,
            }),
            updater: DnsUpdater::new_ionos,
        },
        Self {
            name: "linode",
            ttl_min: Duration::from_secs(300),
            propagation: Duration::from_secs(60),
            api: "https://api.linode.com/v4",
            authorization: BEARER,
            zones: Zones::Listed { path: "/domains?page_size=500", list: "/data", key: "domain" },
            layout: Layout::Records(Records {
                list: "/domains/{id}/records?page_size=500",
                delete: "/domains/{id}/records",
                array: "/data",
                name_key: "name",
                value_key: "target",
                apex: Some(""),
                default_ttl: Some(86_400),
                pages: Pages::Count("/pages"),
            }),
            updater: DnsUpdater::new_linode,
        },
        Self {
            name: "netlify",
            ttl_min: Duration::from_secs(300),
            propagation: Duration::ZERO,
            api: "https://api.netlify.com/api/v1",
            authorization: BEARER,
            zones: Zones::Listed { path: "/dns_zones", list: "", key: "name" },
            layout: Layout::Records(Records {
                list: "/dns_zones/{id}/dns_records",
                delete: "/dns_zones/{id}/dns_records",
                array: "",
                name_key: "hostname",
                value_key: "value",
                apex: None,
                default_ttl: None,
                pages: Pages::One,
            }),
            updater: DnsUpdater::new_netlify,
        },
        Self {
            name: "vultr",
            ttl_min: Duration::from_secs(120),
            propagation: Duration::ZERO,
            api: "https://api.vultr.com/v2",
            authorization: BEARER,
            zones: Zones::Listed { path: "/domains?per_page=500", list: "/domains", key: "domain" },
            layout: Layout::Records(Records {
                list: "/domains/{id}/records?per_page=500",
                delete: "/domains/{id}/records",
                array: "/records",
                name_key: "name",
                value_key: "data",
                apex: Some(""),
                default_ttl: None,
                pages: Pages::Cursor("/meta/links/next"),
            }),
            updater: DnsUpdater::new_vultr,
        },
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
