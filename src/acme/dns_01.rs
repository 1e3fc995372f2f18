//! The challenge `dns-01` (RFC 8555, 8.4), in the zones of `[lb.dns]`: for wildcards, and for names that port 80 cannot
//! validate.
//!
//! An order takes a [`Claim`] on the TXT records at `_acme-challenge.DOMAIN` before it contacts the CA, and publishes
//! its value through the claim. Whether the order succeeds or not, the claim is dropped, and [`Dns01::sweep`] removes
//! the value. `ledger.rs` decides what may be removed, even after a balancer has died.
//!
//! A wildcard in one of these zones uses `dns-01` even before it points to the balancers. With an `exec:` provider,
//! every wildcard does. If the provider fails and only port 443 is open, the CA validates any other name on that port.
//! A failed zone lookup is only logged.

mod ledger;
mod pace;
mod propagation;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ledger::Ledger;
use pace::{CALL_INTERVAL, Pace};
use parking_lot::Mutex;
use scrimp_model::name::{ClusterName, Hostname};
use scrimp_provider::dns::{Dns, DnsProvider, DnsSettings, RecordSet};
use scrimp_provider::{ErrorKind, ProviderError};
use scrimp_sys::state_file::StateFile;
use scrimp_sys::time::sleep_until;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::order::OrderError;

/// Number of DNS provider API calls for one order: 3 additions, 3 removals and 2 reads.
const ORDER_CALLS: u32 = 8;

/// How long the result of a zone lookup is cached: whether the provider's API token covers a domain.
const ZONE_LIFETIME: Duration = Duration::from_secs(600);

/// Minimum time for which [`Dns01::is_known_zone`] makes no lookup after the provider has failed.
const ZONE_BACKOFF: Duration = Duration::from_secs(60);

/// Timeout for removing this balancer's DNS-01 challenge values from the TXT records at shutdown. Any that remain are
/// removed after the next start.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A client for the DNS provider. A reload that changes `[lb.dns]` replaces it.
#[derive(Debug)]
pub(super) struct Provider {
    settings: DnsSettings,
    dns: Dns,
    /// The cache of zone lookups: whether the API token covers each domain, and when that entry expires. The rate limit
    /// of [`Pace`] bounds the number of entries.
    zones: Mutex<BTreeMap<Hostname, (bool, Instant)>>,
    pause: Mutex<Option<Pause>>,
    /// Cancelled when a reload has changed the settings.
    replaced: CancellationToken,
}

/// The time in which [`Dns01::is_known_zone`] makes no lookup, because the provider has failed.
#[derive(Debug, Clone, Copy)]
struct Pause {
    until: Instant,
    /// When the provider's `Retry-After` ends. A reload shortens the pause to this.
    retry_after_end: Instant,
}

impl Provider {
    /// Runs `work`, and converts its error. Cancels it and fails if a reload changes the settings first.
    async fn run<T>(&self, work: impl Future<Output = Result<T, ProviderError>>) -> Result<T, OrderError> {
        match self.replaced.run_until_cancelled(work).await {
            Some(Ok(result)) => Ok(result),
            Some(Err(error)) => {
                let failed =
                    OrderError::of_provider(format!("dns-01 with [lb.dns] fails: {error}"), retry_after(&error));
                Err(match error.fix {
                    Some(fix) => failed.with_fix(fix),
                    None => failed,
                })
            }
            None => Err(OrderError::of_provider("[lb.dns] has changed, so the order begins again".to_owned(), None)),
        }
    }
}

fn retry_after(error: &ProviderError) -> Option<Duration> {
    let ErrorKind::RateLimited(wait) = error.kind else { return None };
    wait
}

/// The state of `dns-01` that the orders of a balancer share.
#[derive(Debug)]
pub(super) struct Dns01 {
    provider: Mutex<Option<Arc<Provider>>>,
    pace: Mutex<Pace>,
    ledger: Mutex<Ledger<Arc<Provider>>>,
    /// The state file that tells the next process which domains still have TXT values to clean up.
    file: StateFile,
    /// Held while stale TXT values are being removed, so that no order starts using a domain meanwhile. The cleanup
    /// would mistake the order's new values for stale ones.
    sweeping: tokio::sync::Mutex<()>,
    /// Wakes [`Dns01::sweep`] when a sweep may be due.
    wake: Notify,
}

impl Dns01 {
    /// Creates the state, and loads from `file` the domains that the previous process has not cleaned up.
    pub(super) fn new(cluster: &ClusterName, file: StateFile) -> Self {
        let saved = file.load_lines(|line| ledger::parse_line(line).is_some());
        Self {
            provider: Mutex::default(),
            pace: Mutex::new(Pace::new(Instant::now())),
            ledger: Mutex::new(Ledger::new(cluster, &saved, fastrand::u64(..), Instant::now())),
            file,
            sweeping: tokio::sync::Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Replaces the provider if `settings` differ from the last ones.
    pub(super) fn set_settings(&self, settings: Option<DnsSettings>) {
        let old = self.provider();
        if old.as_ref().map(|old| &old.settings) == settings.as_ref() {
            return;
        }

        *self.provider.lock() = settings.map(|settings| {
            Arc::new(Provider {
                dns: Dns::new(settings.clone()),
                settings,
                zones: Mutex::default(),
                pause: Mutex::default(),
                replaced: CancellationToken::new(),
            })
        });
        if let Some(old) = old {
            old.replaced.cancel();
        }
    }

    /// Ends the backoff of the zone lookups and the cleanups after a reload. A `Retry-After` still applies.
    pub(super) fn end_backoffs(&self) {
        if let Some(provider) = self.provider() {
            // The token file may have a new API token even if the settings are equal, so forget the cached lookups.
            provider.zones.lock().clear();

            if let Some(pause) = provider.pause.lock().as_mut() {
                pause.until = pause.retry_after_end;
            }
        }

        self.ledger.lock().recheck_now(Instant::now());
        self.wake.notify_one();
    }

    /// Returns the provider, or `None` without `[lb.dns]`.
    pub(super) fn provider(&self) -> Option<Arc<Provider>> {
        self.provider.lock().clone()
    }

    /// Returns whether the API token of `[lb.dns]` covers the zone of `domain`. An error means that the provider has
    /// failed.
    pub(super) async fn has_zone(&self, domain: &Hostname) -> Result<bool, OrderError> {
        let Some(provider) = self.provider() else { return Ok(false) };

        provider.zones.lock().retain(|_, (_, until)| Instant::now() < *until);
        let known = provider.zones.lock().get(domain).copied();
        if let Some((has_zone, _)) = known {
            return Ok(has_zone);
        }

        let lookup = async {
            self.wait_for_turn(1).await;
            provider.dns.zone(domain).await
        };
        let has_zone = provider.run(lookup).await?.is_some();

        provider.zones.lock().insert(domain.clone(), (has_zone, Instant::now() + ZONE_LIFETIME));
        Ok(has_zone)
    }

    /// Like [`Dns01::has_zone`], but returns `false` while the provider fails. Each outage is logged once.
    pub(super) async fn is_known_zone(&self, domain: &Hostname) -> bool {
        let Some(provider) = self.provider() else { return false };
        if provider.pause.lock().is_some_and(|pause| Instant::now() < pause.until) {
            return false;
        }

        self.has_zone(domain).await.unwrap_or_else(|error| {
            let now = Instant::now();
            let retry_after_end = now + error.retry_after.unwrap_or_default();
            let until = retry_after_end.max(now + ZONE_BACKOFF);
            let last = provider.pause.lock().replace(Pause { until, retry_after_end });

            let is_new_outage = last.is_none_or(|last| last.until + ZONE_LIFETIME < now);
            if is_new_outage {
                warn!("cannot find the DNS zone of {domain}: {}", error.reason);
            }
            false
        })
    }

    /// Waits until the rate limit allows this number of API calls.
    async fn wait_for_turn(&self, calls: u32) {
        let wait = self.pace.lock().reserve(calls, Instant::now());
        sleep(wait).await;
    }

    /// Reserves the TXT records of `domain` for a certificate order. Writes an ownership TXT value without a challenge
    /// at once, so that a read-only API token is detected before the order counts against the CA's rate limit.
    pub(super) async fn claim(
        self: Arc<Self>,
        provider: Arc<Provider>,
        domain: &Hostname,
    ) -> Result<Claim, OrderError> {
        let claim = async {
            self.wait_for_turn(ORDER_CALLS).await;

            let sweeping = self.sweeping.lock().await;
            self.ledger.lock().claim(domain, Arc::clone(&provider), Instant::now());
            let claim = Claim {
                shared: Arc::clone(&self),
                provider: Arc::clone(&provider),
                domain: domain.clone(),
                nonce: fastrand::u32(..),
                published: None,
            };
            self.save();
            drop(sweeping);

            claim.add_mark("").await?;
            Ok(claim)
        };

        provider.run(claim).await
    }

    fn save(&self) {
        let text = self.ledger.lock().text();
        self.file.write(&text);
    }

    /// Removes stale TXT values from each domain whenever its cleanup is due. Never returns.
    pub(super) async fn sweep(&self) -> Infallible {
        loop {
            let sweeping = self.sweeping.lock().await;
            let next = self.ledger.lock().next_sweep();
            let now = Instant::now();
            let due = next.as_ref().map(|(at, ..)| *at);

            let Some((_, domain, provider)) = next.filter(|(at, ..)| *at <= now) else {
                drop(sweeping);
                tokio::select! {
                    () = self.wake.notified() => {}
                    () = sleep_until(due) => {}
                }
                continue;
            };

            let Err(error) = self.remove_stale(&domain, provider).await else {
                self.ledger.lock().swept(&domain, now);
                self.save();
                continue;
            };

            // If the provider rejects the old API token, retry with the current settings: a reload may have replaced
            // it.
            let successor = if error.kind == ErrorKind::Refused { self.provider() } else { None };
            let failures = self.ledger.lock().failed(&domain, successor, Instant::now());
            if failures == 1 {
                warn!("cannot clean up the {}, and will retry: {error}", RecordSet::Challenges(domain));
            }
            self.save();
            drop(sweeping);

            sleep(retry_after(&error).unwrap_or_default().max(CALL_INTERVAL)).await;
        }
    }

    /// Removes this balancer's TXT values before the process stops. Call it only after all orders and [`Dns01::sweep`]
    /// have stopped. It does not write the state file, which belongs to the new process after an upgrade.
    pub(super) async fn stop(&self) {
        let dirty = self.ledger.lock().dirty();

        let remove = async {
            for (domain, provider) in dirty {
                let _ = self.remove_stale(&domain, provider).await;
            }
        };
        let _ = timeout(STOP_TIMEOUT, remove).await;
    }

    /// Removes the stale TXT values of one domain, through `provider`, or through the current provider if that is
    /// `None`.
    async fn remove_stale(&self, domain: &Hostname, provider: Option<Arc<Provider>>) -> Result<(), ProviderError> {
        let provider = provider.or_else(|| self.provider());
        let provider = provider.ok_or_else(|| ProviderError::new(ErrorKind::Refused, "[lb.dns] is not set"))?;

        let set = RecordSet::Challenges(domain.clone());
        let values = provider.dns.list(&set).await?;
        let stale = self.ledger.lock().stale(domain, &values, Instant::now());
        for value in stale {
            provider.dns.remove(&set, &value, None).await?;
        }
        Ok(())
    }
}

/// A certificate order's reservation of the TXT records of a domain. The TXT values that the order has written are
/// removed after this is dropped.
#[derive(Debug)]
pub(super) struct Claim {
    shared: Arc<Dns01>,
    provider: Arc<Provider>,
    domain: Hostname,
    nonce: u32,
    /// The challenge value that has already reached the name servers, so that a retry does not publish it again.
    published: Option<String>,
}

impl Claim {
    /// Adds the value of a challenge, and waits until the zone's name servers have it, including distant ones.
    pub(super) async fn publish(&mut self, value: String) -> Result<(), OrderError> {
        if self.published.as_ref() == Some(&value) {
            return Ok(());
        }

        let set = RecordSet::Challenges(self.domain.clone());
        let publish = async {
            self.add_mark(&value).await?;
            self.provider.dns.add(&set, &value).await?;
            let written_at = Instant::now();

            let primary = match &self.provider.settings.provider {
                DnsProvider::Rfc2136(server) => Some(server.endpoint.as_str()),
                _ => None,
            };
            let name = set.name();
            propagation::wait(&name, &value, primary).await.map_err(|server| {
                let message = format!("the name server {server} does not get the new TXT record of {name}");
                ProviderError::new(ErrorKind::Unavailable, message)
                    .with_fix("check that this provider serves the zone, and that the name has no CNAME record")
            })?;

            sleep(propagation::distant_delay(&self.provider.settings, written_at.elapsed())).await;
            Ok(())
        };

        self.provider.run(publish).await?;
        self.published = Some(value);
        Ok(())
    }

    async fn add_mark(&self, value: &str) -> Result<(), ProviderError> {
        let mark = self.shared.ledger.lock().mark(self.nonce, value);
        self.provider.dns.add(&RecordSet::Challenges(self.domain.clone()), &mark).await
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.shared.ledger.lock().release(&self.domain, Instant::now());
        self.shared.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use scrimp_provider::TokenFile;
    use scrimp_provider::dns::Service;
    use scrimp_sys::state_file::StateDirectory;

    use super::*;
    use crate::choose_validation;
    use crate::finding::{DomainCheck, History, ProbeResult};

    #[tokio::test]
    async fn failing_provider_leaves_the_finding_of_a_domain() {
        let state = StateDirectory { path: "/nonexistent".into(), prefix: "test".to_owned() };
        let dns_01 = Dns01::new(&"test".parse().unwrap(), state.file("challenges"));
        let provider = DnsProvider::Hosted(&Service::ALL[0], TokenFile("/nonexistent/token".into()));
        dns_01.set_settings(Some(DnsSettings { provider, ttl: ZONE_BACKOFF }));

        let probes = vec![([203, 0, 113, 1].into(), ProbeResult::Other(404))];
        let finding = DomainCheck { probes, ..DomainCheck::default() };
        let history = History { is_failure_lasting: true, is_provider_usable: true };

        for (name, expected) in [("shop.de", Some(&finding)), ("*.shop.de", None)] {
            let chosen = choose_validation(&name.parse().unwrap(), &dns_01, ready(finding.clone()), history).await;
            assert_eq!(chosen.as_ref().ok(), expected, "{name}");
        }
    }
}
