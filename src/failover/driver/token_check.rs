//! Checks the DNS provider's API token if the provider is used only for ACME `dns-01` challenges, that is, if
//! `[lb.dns]` lists no DNS names. Otherwise the DNS failover calls the API anyway, which reveals a bad token.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::backoff::Backoff;
use scrimp_model::name::{DomainPattern, Hostname, NodeName};
use scrimp_model::pool::Pools;
use scrimp_provider::dns::{Dns, DnsProvider, DnsSettings};
use scrimp_provider::{ErrorKind, ProviderError};
use scrimp_report::problem::{Alerting, Kind};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::problems;
use crate::Settings;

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

/// Checks the DNS provider's API token at startup, after each reload, and once a day. Returns when the sender of
/// `settings` is dropped.
pub async fn run(mut settings: watch::Receiver<Settings>, pools: watch::Receiver<Arc<Pools>>, node: NodeName) {
    let mut last = None;

    loop {
        let provider = settings.get_and_update().dns.filter(|dns| dns.names.is_empty()).map(|dns| dns.provider);

        // Skip an `exec:` provider, which has no token to check.
        let provider = provider.filter(|settings| !matches!(settings.provider, DnsProvider::Program(_)));
        if provider != last {
            TOKEN_FAILS.clear();
        }

        let follow = async {
            let Some(provider) = &provider else { return pending().await };
            Box::pin(follow(provider, pools.clone(), &node)).await;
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
async fn follow(settings: &DnsSettings, mut pools: watch::Receiver<Arc<Pools>>, node: &NodeName) {
    let dns = Dns::new(settings.clone());
    let mut retries = 0_u32;

    loop {
        let domains = wildcards(&pools.get_and_update());
        let outcome = check(&dns, &domains, node).await;

        let problem =
            |error| problems::failure("[lb.dns] cannot get wildcard certificates", settings.describe(), error);
        TOKEN_FAILS.set(outcome.as_ref().err().map(problem));

        let backoff = RETRY.delay(retries);
        retries = if outcome == Ok(true) { 0 } else { retries.saturating_add(1) };

        match outcome.map_err(|error| error.kind) {
            Ok(true) => sleep(INTERVAL).await,
            // The provider has no zone for any wildcard domain, so the API token's write permission could not be
            // tested. Try again when these domains change, or after a day.
            Ok(false) => {
                sleep(backoff).await;
                let changed = async { pools.wait_for(|pools| wildcards(pools) != domains).await.is_ok() };
                let _ = timeout(INTERVAL, changed).await;
            }
            Err(ErrorKind::RateLimited(Some(wait))) => sleep(wait.clamp(backoff, INTERVAL)).await,
            Err(_) => sleep(backoff).await,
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
