//! The vocabulary that all crates share: names, applications, members, settings, and what machines tell each other.
//!
//! - [`app`]: an application and its settings, and the offer in which a node announces its applications.
//! - [`site_keys`]: the table of the keys of a site's file.
//! - [`member`]: the members of the cluster (the roster).
//! - [`deploy`]: the reports that a backend sends to the cluster about `scrimp restart`.
//! - [`standby`]: a balancer's choice of a database's primary, and what a machine makes of it.
//! - [`routing`] and [`fate`]: which route gets an HTTP request, and what happens to it there.
//! - [`smoke`]: the requests of a smoke test.
//! - [`name`] and [`mod@path`]: validated names, and the normalization of request paths.
//! - [`certificate`] and [`document`]: TLS certificates, and the documents in which balancers exchange them.
//! - [`alert`]: the record of alerts that balancers share.
//! - [`pool_settings`] and [`proxy_settings`]: the settings of a balancer and of its built-in proxy.
//! - [`network`]: classifies and groups IP addresses.
//! - [`ready_path`]: the HTTP response with which a balancer reports whether it is ready.
//! - [`share`] and [`fair_table`]: share a limit between the keys and sites of backends, or between clients.
//! - [`wire`] and [`version`]: extensible wire formats, and the error messages for a mismatch of versions.
//! - [`redact`]: hides the secrets in a URL before it is logged or displayed.
//!
//! This crate does no I/O. The current time is an argument.

/// Implements the conversions that `#[serde(try_from = "String", into = "String")]` needs, with the type's `FromStr`
/// and `Display`. `FromStr` must be in scope.
macro_rules! string_conversions {
    ($name:ident) => {
        impl TryFrom<String> for $name {
            type Error = <Self as FromStr>::Err;
            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    };
}

pub mod alert;
pub mod app;
pub mod backoff;
pub mod certificate;
pub mod closed_id;
pub mod deploy;
pub mod distance;
pub mod document;
mod failure;
pub mod fair_table;
pub mod fate;
pub mod invitation;
pub mod key;
pub mod member;
pub mod name;
pub mod network;
pub mod pass;
pub mod path;
pub mod pool_settings;
pub mod proxy_settings;
pub mod ready_path;
pub mod redact;
pub mod rollout;
pub mod routing;
pub mod section;
pub mod share;
pub mod shared_settings;
pub mod site_keys;
pub mod smoke;
pub mod standby;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod timeouts;
pub mod tunnel;
pub mod version;
pub mod wire;
pub mod worker;

pub use failure::Failure;
