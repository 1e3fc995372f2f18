//! Checks the DNS provider's API token if the provider is used only for ACME `dns-01` challenges, that is, if
//! `[lb.dns]` lists no DNS names. Otherwise the DNS failover calls the API anyway, which reveals a bad token.
//!
//! The check runs at startup, after a reload and once a day. It detects a read-only token, or a wrong key of `rfc2136`,
//! only while an application has a wildcard in one of the zones. A program (`exec:`) is not checked.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::name::{DomainPattern, Hostname, NodeName};
use scrimp_pools::pool::Pools;
use scrimp_provider::dns::{Dns, DnsProvider, DnsSettings};
use scrimp_provider::{ErrorKind, ProviderError};
use scrimp_report::problem::{Alerting, Kind};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::problems;
use crate::Settings;
use crate::core::budget::Budget;

/// The DNS provider does not respond, or rejects the token.
const TOKEN_FAILS: Kind = Kind::new("dns-01-provider", Alerting::Shared("provider"));

/// Interval between checks of the DNS provider's API token while they succeed.
const INTERVAL: Duration = Duration::from_hours(24);

/// The backoff after a check of the DNS provider's API token has failed, or has found no zone in which to test a write.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(1));

/// Maximum number of domains whose DNS zone is looked up in one check of the API token. A limit is needed because
/// backends choose the domains.
const DOMAINS_MAX: usize = 4;

/// The domain whose zone is requested from the DNS provider while no application has a wildcard domain. The request
/// finds nothing, but still tests the API token, because the provider authenticates it first.
const PLACEHOLDER: &str = "example.com";

/// Number of API calls for which the [`Budget`] is charged after one check of the API token.
const CALLS_PER_CHECK: usize = 8;

/// The limits for checks at one provider. They survive a reload, which ends only the backoff.
struct Limits {
    budget: Budget,
    /// The end of the provider's last `Retry-After`.
    limited_until: Instant,
}

impl Limits {
    fn new(now: Instant) -> Self {
        let mut budget = Budget::new(now);
        budget.share(CALLS_PER_CHECK);
        Self { budget, limited_until: now }
    }

    /// Returns the earliest time of the check that a reload at `now` starts.
    fn earliest_check(&self, now: Instant) -> Instant {
        self.budget.earliest_round(now, true).max(self.limited_until)
    }
}

/// Checks the DNS provider's API token at startup, after each reload, and once a day. Returns when the sender of
/// `settings` is dropped.
pub async fn run(mut settings: watch::Receiver<Settings>, pools: watch::Receiver<Arc<Pools>>, node: NodeName) {
    let mut last = None;
    let mut limits = Limits::new(Instant::now());

    loop {
        let provider = settings.get_and_update().dns.filter(|dns| dns.names.is_empty()).map(|dns| dns.provider);

        // Skip an `exec:` provider, which has no token to check.
        let provider = provider.filter(|settings| !matches!(settings.provider, DnsProvider::Program(_)));
        if provider != last {
            TOKEN_FAILS.clear();
            limits = Limits::new(Instant::now());
        }

        let follow = async {
            let Some(provider) = &provider else { return pending().await };
            Box::pin(follow(provider, pools.clone(), &node, &mut limits)).await;
        };
        tokio::select! {
            () = follow => {}
            changed = settings.changed() => if changed.is_err() { return },
        }

        last = provider;
    }
}

/// Checks the API token of one DNS provider periodically, and reports a failure as a problem in the status. Never
/// returns.
async fn follow(settings: &DnsSettings, mut pools: watch::Receiver<Arc<Pools>>, node: &NodeName, limits: &mut Limits) {
    let dns = Dns::new(settings.clone());
    let mut retries = 0_u32;
    sleep_until(Some(limits.earliest_check(Instant::now()))).await;

    loop {
        let domains = wildcards(&pools.get_and_update());
        limits.budget.spend(Instant::now());
        let outcome = check(&dns, &domains, node).await;
        if outcome.is_ok() {
            TOKEN_FAILS.clear();
        }

        let backoff = RETRY.delay(retries);
        retries = if outcome == Ok(true) { 0 } else { retries.saturating_add(1) };

        match outcome {
            Ok(true) => sleep(INTERVAL).await,
            // The provider has no zone for any wildcard domain, so the API token's write permission could not be
            // tested. Try again when these domains change, or after a day.
            Ok(false) => {
                sleep(backoff).await;
                let changed = async { pools.wait_for(|pools| wildcards(pools) != domains).await.is_ok() };
                let _ = timeout(INTERVAL, changed).await;
            }
            Err(error) => {
                let now = Instant::now();
                if let ErrorKind::RateLimited(Some(wait)) = error.kind {
                    limits.limited_until = now + wait.min(INTERVAL);
                }
                let retry_at = Some(limits.limited_until.max(now + backoff));

                let impact = "[lb.dns] cannot get wildcard certificates";
                TOKEN_FAILS.set([problems::failure(impact, settings.describe(), &error, retry_at)]);
                sleep_until(retry_at).await;
            }
        }
    }
}

/// Returns the base domains of the applications' wildcard routes: the first [`DOMAINS_MAX`] in sorted order.
fn wildcards(pools: &Pools) -> Vec<Hostname> {
    let domains = pools.routes.iter().filter_map(|route| match &route.domain {
        Some(DomainPattern::Wildcard(domain)) => Some(domain),
        _ => None,
    });

    domains.collect::<BTreeSet<_>>().into_iter().take(DOMAINS_MAX).cloned().collect()
}

/// Tests the API token's write permission with a harmless write to the DNS zone of the first of `domains` that it can
/// access. Returns whether there is such a zone.
async fn check(dns: &Dns, domains: &[Hostname], node: &NodeName) -> Result<bool, ProviderError> {
    for domain in domains {
        if dns.zone(domain).await?.is_some() {
            return dns.check_write(domain, node.as_str()).await.map(|()| true);
        }
    }

    if domains.is_empty()
        && let Ok(placeholder) = Hostname::from_ascii(PLACEHOLDER)
    {
        dns.zone(&placeholder).await?;
    }

    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reload_waits_only_for_retry_after_and_the_budget() {
        let now = Instant::now();
        let mut limits = Limits::new(now);
        limits.budget.spend(now);
        assert_eq!(limits.earliest_check(now), now);

        (0..100).for_each(|_| limits.budget.spend(now));
        assert_eq!(limits.earliest_check(now), now + Duration::from_secs(32));

        limits.limited_until = now + Duration::from_mins(10);
        assert_eq!(limits.earliest_check(now), limits.limited_until);
    }
}
