//! The visitor cookie of the setting `challenge`. It proves that a client stores cookies and has kept its IP address.
//! This module does no I/O.
//!
//! The value is `EXPIRY.MAC`, with the expiry in seconds since 1970. The MAC covers the expiry, the host and the
//! client's network. So all balancers accept the cookie without any state, and it identifies no person.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use scrimp_model::network::network;
use scrimp_pools::balance::CookieKey;

const NAME: &str = "scrimp_visitor";
const LIFETIME: Duration = Duration::from_hours(24);

/// How far the clocks of two balancers may differ.
const CLOCK_SKEW_MAX: Duration = Duration::from_mins(5);

/// The inputs for creating or verifying a visitor's challenge cookie: the key, the host, the client's address and the
/// time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Visitor<'a> {
    /// The key of the cluster's cookies.
    pub(super) key: &'a CookieKey,
    /// The request's host, in lower case.
    pub(super) host: &'a str,
    /// The client's address. For IPv6, only its /64 network matters.
    pub(super) client: IpAddr,
    /// The current time.
    pub(super) now: SystemTime,
}

impl Visitor<'_> {
    /// Returns the value of a `Set-Cookie` header with a new cookie.
    #[must_use]
    pub(super) fn set_cookie(&self, is_https: bool) -> String {
        let value = self.value(self.seconds_after(LIFETIME));
        let secure = if is_https { "; Secure" } else { "" };
        format!("{NAME}={value}; Path=/; Max-Age={}; HttpOnly; SameSite=Lax{secure}", LIFETIME.as_secs())
    }

    /// Whether the values of a request's `Cookie` headers have this cookie exactly once, and it is valid.
    #[must_use]
    pub(super) fn has_cookie<'h>(&self, headers: impl Iterator<Item = &'h [u8]>) -> bool {
        let pairs = headers.flat_map(|header| header.split(|byte| *byte == b';'));
        let mut values = pairs.filter_map(|pair| pair.trim_ascii().strip_prefix(NAME.as_bytes())?.strip_prefix(b"="));
        let (Some(value), None) = (values.next(), values.next()) else { return false };

        let expiry = str::from_utf8(value).ok().and_then(|text| text.split('.').next()?.parse().ok());
        let Some(expiry) = expiry else { return false };

        let valid_expiries = self.seconds_after(Duration::ZERO)..=self.seconds_after(LIFETIME + CLOCK_SKEW_MAX);
        valid_expiries.contains(&expiry) && verify_slices_are_equal(self.value(expiry).as_bytes(), value).is_ok()
    }

    /// Returns the Unix time that is `time` after now, in seconds.
    fn seconds_after(&self, time: Duration) -> u64 {
        (self.now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default() + time).as_secs()
    }

    fn value(&self, expiry: u64) -> String {
        format!("{expiry}.{:016x}", self.key.visitor(&format!("{expiry} {} {}", network(self.client), self.host)))
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::key::ClusterKey;

    use super::*;

    #[test]
    fn cookie_holds_only_for_its_host_network_time_and_cluster() {
        let key = CookieKey::default();
        let other_key = CookieKey::of(&ClusterKey([1; 32]));
        let now = SystemTime::now();
        let address = |text: &str| text.parse().unwrap();
        let visitor = Visitor { key: &key, host: "a.example", client: address("2001:db8::1"), now };

        let line = visitor.set_cookie(true);
        let (cookie, attributes) = line.split_once("; ").unwrap();
        assert_eq!(attributes, "Path=/; Max-Age=86400; HttpOnly; SameSite=Lax; Secure");

        let passes = |one: Visitor<'_>, header: &str| one.has_cookie(header.split('\n').map(str::as_bytes));
        for (one, is_valid) in [
            (Visitor { client: address("2001:db8::2"), now: now + Duration::from_hours(23), ..visitor }, true),
            (Visitor { now: now - Duration::from_mins(4), ..visitor }, true),
            (Visitor { now: now - Duration::from_mins(6), ..visitor }, false),
            (Visitor { now: now + Duration::from_hours(25), ..visitor }, false),
            (Visitor { client: address("2001:db8:0:1::1"), ..visitor }, false),
            (Visitor { host: "b.example", ..visitor }, false),
            (Visitor { key: &other_key, ..visitor }, false),
        ] {
            assert_eq!(passes(one, &format!("a=b; {cookie}")), is_valid, "{one:?}");
        }

        let twice = format!("{cookie}\n{cookie}");
        let cut = &cookie[..cookie.len() - 1];
        for wrong in
            [&twice, cut, &cookie.replace('=', "=+"), "scrimp_visitor=", "scrimp_visitor=99999999999999999999.0", ""]
        {
            assert!(!passes(visitor, wrong), "{wrong}");
        }
    }

    #[test]
    fn format_of_the_visitor_cookie() {
        use scrimp_model::testing::{Growth, check_format};
        let key = CookieKey::of(&ClusterKey([1; 32]));
        let visitor =
            Visitor { key: &key, host: "a.example", client: [10, 0, 0, 1].into(), now: SystemTime::UNIX_EPOCH };

        assert!(check_format("cookie-visitor", Growth::Never, visitor.set_cookie(true), |line| Some(
            visitor.has_cookie([line].into_iter())
        )));
    }
}
