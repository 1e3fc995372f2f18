//! Rate limits for each client, by the generic cell rate algorithm (GCRA): one timestamp stands for a token bucket.
//!
//! This module does no I/O.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use scrimp_model::app::RateLimit;
use scrimp_model::share::Owner;
use scrimp_pools::pool::Scope;

use crate::limit::allowances::{Allowance, Allowances};
use crate::limit::hosts::network;

/// The token buckets of all clients and rates.
pub(crate) type Rates = Allowances<Bucket>;

/// The token bucket of one client at one rate.
#[derive(Debug, Default)]
pub(crate) struct Bucket {
    /// When the bucket is full again, as time since the table was created.
    full_at: Duration,
    /// The time in which an empty bucket fills.
    capacity: Duration,
}

impl Allowance for Bucket {
    /// The size of the table of token buckets, which takes 3.1 MiB. A client occupies an entry only until its bucket is
    /// full again.
    const ENTRIES: usize = 65_536;

    fn used(&self, now: Duration) -> f64 {
        if self.full_at <= now { 0.0 } else { self.full_at.saturating_sub(now).div_duration_f64(self.capacity) }
    }
}

impl Rates {
    /// Takes a token for a request from the client's bucket. A rejected request takes none.
    ///
    /// # Errors
    /// The time until the client may send its next request.
    pub(crate) fn take(
        &self,
        owner: Owner,
        app: Scope<'_>,
        limit: &RateLimit,
        client: IpAddr,
        now: Instant,
    ) -> Result<(), Duration> {
        let interval = limit.rate.interval();
        let capacity = interval.saturating_mul(limit.burst.get());

        // The limit is part of the key, so a changed limit gets new buckets. Otherwise the debt from a slow rate would
        // keep blocking clients for hours.
        self.update(owner, (app, limit, network(client)), now, |bucket, now| {
            let full_at = bucket.full_at.max(now) + interval;
            let wait = full_at.saturating_sub(now + capacity);
            if !wait.is_zero() {
                return Err(wait);
            }

            *bucket = Bucket { full_at, capacity };
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use scrimp_model::share::KeyOwner;

    use super::*;

    fn limit(rate: &str, burst: u32, rule: &str) -> RateLimit {
        RateLimit {
            rate: rate.parse().unwrap(),
            burst: NonZeroU32::new(burst).unwrap(),
            rule: rule.parse().unwrap(),
            conditions: String::new(),
        }
    }

    #[test]
    fn client_gets_its_burst_and_then_its_rate() {
        let start = Instant::now();
        let app = "web".parse().unwrap();
        let limit = limit("100/s", 30, "/");
        let rates = Rates::new(start);
        let take = |ms: u64| {
            rates.take(Owner::default(), (&app, None), &limit, [10, 0, 0, 1].into(), start + Duration::from_millis(ms))
        };

        assert_eq!((0..100).filter(|_| take(0).is_ok()).count(), 30);
        assert_eq!(take(3), Err(Duration::from_millis(7)));
        assert_eq!((1..=10_000).filter(|ms| take(*ms).is_ok()).count(), 1000);
        assert_eq!((0..100).filter(|_| take(3_600_000).is_ok()).count(), 30, "a pause saves one burst at most");
    }

    #[test]
    fn each_network_application_and_rule_has_its_own_bucket() {
        let now = Instant::now();
        let rates = Rates::new(now);

        for (app, rule, client, is_admitted) in [
            ("a", "/", "10.0.0.1", true),
            ("a", "/", "::ffff:10.0.0.1", false),
            ("a", "/", "10.0.0.2", true),
            ("b", "/", "10.0.0.1", true),
            ("a", "/login", "10.0.0.1", true),
            ("a", "/", "2001:db8:0:1::1", true),
            ("a", "/", "2001:db8:0:1:ffff::2", false),
            ("a", "/", "2001:db8:0:2::1", true),
        ] {
            let taken = rates.take(
                Owner::default(),
                (&app.parse().unwrap(), None),
                &limit("1/h", 1, rule),
                client.parse().unwrap(),
                now,
            );
            assert_eq!(taken.is_ok(), is_admitted, "{app} {rule} {client}");
        }
    }

    #[test]
    fn million_addresses_take_bounded_memory_and_free_no_limited_client() {
        let now = Instant::now();
        let app = "web".parse().unwrap();
        let rates = Rates::new(now);
        let fast = limit("100/s", 100, "/");
        let slow = limit("5/h", 5, "/login");
        assert_eq!(rates.memory(), 0);

        let heavy = || rates.take(Owner::default(), (&app, None), &fast, [1, 1, 1, 1].into(), now).is_ok();
        assert_eq!((0..200).filter(|_| heavy()).count(), 100);

        for number in 0..1_000_000_u32 {
            assert_eq!(
                rates.take(Owner::default(), (&app, None), &slow, (10 << 24 | number).to_be_bytes().into(), now),
                Ok(())
            );
        }

        assert!(!heavy(), "the empty bucket was forgotten");
        assert!(rates.memory() < 3_300_000, "{} bytes", rates.memory());
    }

    #[test]
    fn flood_at_other_sites_resets_no_limit() {
        let now = Instant::now();
        let rates = Rates::new(now);
        let take = |key: &str, app: &str, limit: &RateLimit, client: u32| {
            let app = app.parse().unwrap();
            rates.take(KeyOwner::named(key).site(&app), (&app, None), limit, client.to_be_bytes().into(), now).is_ok()
        };

        // The shop's clients use half of their burst, and the clients of the flood all of theirs.
        let login = limit("1/h", 2, "/login");
        assert!((0..50).all(|client| take("one", "shop", &login, client)));

        let single = limit("1/h", 1, "/");
        for client in 0..200_000 {
            take("two", &format!("app-{}", client % 500), &single, client);
        }

        let remaining = |client| (0..2).filter(|_| take("one", "shop", &login, client)).count();
        assert!((0..50).all(|client| remaining(client) == 1));
    }
}
