//! The schedule of one name: when its certificate is renewed, and when its next domain check, retry or request for ACME
//! renewal information (ARI) is due.
//!
//! This module does no I/O.

use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
use scrimp_model::certificate::CertificateName;
use scrimp_report::{CertificateReport, CertificateState};

use super::retry::{FailedOrders, Retry, advice};
use super::{
    ARI_FIRST_DELAY, CLOCK_INTERVAL, PROVIDER_BACKOFF, RETRY_AFTER_CHANGE, RETRY_AFTER_EXPIRY, RETRY_OFTEN, TURN,
    minutes,
};
use crate::chains::Fit;
use crate::clock::Now;
use crate::exchange::{Attempts, Entry};
use crate::finding::{DomainCheck, History};
use crate::order::{ManualStep, OrderError};
use crate::quota::Claimant;
use crate::reason::Reason;
use crate::rotation::KEEP_OLD_KEY;

/// Number of pre-checks (probes of a domain before ordering its certificate) after which a wrong response is reported,
/// or the order falls back to the `dns-01` challenge. These checks take at least 3.1 s. Before that, the response may
/// come from a balancer that has not learned the domain or the new cluster key yet.
const CHECKS_BEFORE_REPORT: u32 = 6;

/// How long the probes of whether a domain leads to this cluster must fail before its valid certificate is renewed with
/// the `dns-01` challenge instead. The wait is long because the probes also fail while the balancers restart, and
/// because the challenge's TXT record can stop a DNS wildcard from matching the domain.
const RENEWAL_WAIT: Duration = minutes(60);

/// How long the probes of a domain must fail before the `dns-01` challenge is used to replace an outdated certificate:
/// one from another CA, or whose key derives from an old cluster key. It is shorter than [`RENEWAL_WAIT`], but longer
/// than a restart of the balancers, during which the probes also fail.
const REPLACEMENT_WAIT: Duration = minutes(2);

/// The operation that is in progress for a domain's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    CheckDomain,
    Order,
    FetchRenewalInfo,
}

/// The state from which the certificate orders and renewals for one domain name are scheduled.
#[derive(Debug)]
pub(super) struct Name {
    /// A backend that offers an application for this domain name, or `None` if none does any more.
    pub(super) backend: Option<Claimant>,
    /// Whether this balancer orders the certificate.
    pub(super) is_mine: bool,
    /// How many balancers have already tried to get the certificate, without success. It determines which balancer
    /// tries next.
    pub(super) turn: u64,
    /// When the first balancer learned that this domain name needs a certificate.
    pub(super) since: Instant,
    pub(super) task: Option<Task>,
    /// The dates of the name's current certificate. `None` if it has none.
    pub(super) held: Option<Dates>,
    /// The renewal time chosen from the CA's ARI window.
    pub(super) suggested: Option<SystemTime>,
    /// When the next request for ACME renewal information (ARI) is due.
    pub(super) ari_at: Instant,
    /// The earliest time at which another certificate may be ordered for this domain without exceeding the CA's rate
    /// limit. `None` if this balancer has not ordered one yet.
    pub(super) free_at: Option<Instant>,
    /// The result of the last domain check.
    pub(super) finding: Option<DomainCheck>,
    /// Whether any balancer has seen the domain resolve to a public IP address. This stays true if that balancer stops,
    /// because the remaining ones must keep responding to the CA, which may be validating the domain.
    pub(super) was_public: bool,
    /// How often the domain was probed since it was added or last got a certificate. It is the exponent of the backoff
    /// between probes.
    pub(super) checks: u32,
    pub(super) check_at: Instant,
    /// Since when the probes of the domain have failed while a certificate order was due. Falling back to the `dns-01`
    /// challenge does not reset it.
    pub(super) failing_since: Option<Instant>,
    /// Whether the name has passed its domain check and waits to be ordered.
    pub(super) is_ready: bool,
    pub(super) failure: Option<Failure>,
    pub(super) failed_orders: FailedOrders,
    /// The DNS provider's failure in the last domain check or order.
    pub(super) provider_failure: Option<ProviderFailure>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Dates {
    pub(super) not_after: SystemTime,
    pub(super) renew_at: SystemTime,
    pub(super) lifetime: Duration,
    pub(super) fit: Fit,
}

/// The last failed order of a name.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) count: usize,
    pub(super) retry: Retry,
    /// The IP addresses to which the domain resolved when its certificate order failed.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) reason: Reason,
    /// The URL of the order, if it may still lead to a certificate.
    pub(super) unfinished: Option<String>,
    /// The manual step that the user must take before the next order.
    pub(super) manual_step: Option<ManualStep>,
}

#[derive(Debug)]
pub(super) struct ProviderFailure {
    /// Number of earlier failures in a row.
    pub(super) retries: u32,
    pub(super) retry: Retry,
    pub(super) reason: Reason,
    /// The URL of the order, if it may still lead to a certificate.
    pub(super) unfinished: Option<String>,
}

impl ProviderFailure {
    /// Returns the reason of the failure, with the time of the next attempt.
    fn explain(&self, now: Now) -> Reason {
        self.reason.clone().with_next_step(advice(&[self.retry], None, "the DNS provider", now))
    }
}

pub(super) fn hash(name: &CertificateName, salt: u64) -> u64 {
    let digest = digest(&SHA256, &[&salt.to_be_bytes(), name.to_string().as_bytes()].concat());
    digest.as_ref().iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Returns a stable jitter between 0 and 1 for a name.
pub(super) fn jitter_of(name: &CertificateName) -> f64 {
    (hash(name, 0) % 1000) as f64 / 1000.0
}

impl Dates {
    /// Chooses the renewal time: after 2/3 of the lifetime, or after half of a lifetime under 10 days. A jitter of ±1 %
    /// of the lifetime keeps the names from being renewed all at once.
    pub(super) fn new(name: &CertificateName, not_before: SystemTime, not_after: SystemTime, fit: Fit) -> Self {
        const SHORT: Duration = minutes(10 * 24 * 60);

        let lifetime = not_after.duration_since(not_before).unwrap_or_default();
        let share = if lifetime < SHORT { 0.5 } else { 2.0 / 3.0 };
        let spread = jitter_of(name) * 0.02 - 0.01;

        // A certificate is due for renewal at once if its key derives from an old cluster key, or if it is from another
        // CA than the configured one.
        let used = if fit == Fit::Current { lifetime.mul_f64(share + spread) } else { Duration::ZERO };
        Self { not_after, renew_at: not_before + used, lifetime, fit }
    }
}

impl Name {
    pub(super) fn new(backend: Option<Claimant>, is_mine: bool, now: Instant) -> Self {
        Self {
            backend,
            is_mine,
            turn: 0,
            since: now,
            task: None,
            held: None,
            suggested: None,
            ari_at: now + ARI_FIRST_DELAY,
            free_at: None,
            finding: None,
            was_public: false,
            checks: 0,
            check_at: now,
            failing_since: None,
            is_ready: false,
            failure: None,
            failed_orders: FailedOrders::default(),
            provider_failure: None,
        }
    }

    /// Whether this domain's state must be kept: a backend offers the domain, it has a running task or a certificate,
    /// or a retry backoff is running. Keeping the backoff stops a flapping backend from causing a certificate order
    /// each time it returns.
    pub(super) fn is_needed(&self, now: Now) -> bool {
        let must_wait = self.failure.as_ref().is_some_and(|failure| now.instant < failure.retry.at())
            || !self.failed_orders.is_empty()
            || self.provider_failure.is_some() && now.instant < self.check_at;
        self.backend.is_some() || self.task.is_some() || self.held.is_some() || must_wait
    }

    /// Resets the backoff of the domain checks, so that the next one is due at once.
    pub(super) fn restart_checks(&mut self, now: Now) {
        self.checks = 0;
        self.check_now(now);
    }

    /// Makes the next domain check due at once, or when the DNS provider's `Retry-After` ends.
    fn check_now(&mut self, now: Now) {
        let earliest = self.provider_failure.as_ref().map_or(now.instant, |failure| failure.retry.earliest());
        self.check_at = earliest.max(now.instant);
    }

    /// Ends the backoff of the domain checks, of a failed order and of the DNS provider.
    pub(super) fn end_backoffs(&mut self, now: Now) {
        if let Some(failure) = &mut self.failure {
            failure.retry.end_backoff();
        }
        if let Some(failure) = &mut self.provider_failure {
            failure.retries = 0;
            failure.retry.end_backoff();
        }
        self.check_now(now);
    }

    /// Returns the attempts that the other balancers must know, or `None` if there were none.
    pub(super) fn attempts(&self) -> Option<Attempts> {
        let turn = if self.held.is_none() { self.turn } else { 0 };
        let attempts = Attempts { failed_orders: self.failed_orders.times(), turn };
        (attempts != Attempts::default()).then_some(attempts)
    }

    /// Takes over what another balancer has published about this name.
    pub(super) fn merge(&mut self, entry: &Entry, now: Now) {
        self.was_public |= entry.is_public;
        let Some(attempts) = &entry.attempts else { return };

        self.failed_orders.merge(&attempts.failed_orders, now);
        if self.failed_orders.blocked_until(now).is_some() {
            self.is_ready = false;
        }

        // A balancer that has started later catches up with the turn of the others. Otherwise each could wait for
        // another one to order the name, and a reload would cause no attempt.
        let is_behind = self.held.is_none() && self.turn(now) < attempts.turn;
        if is_behind {
            let elapsed = Duration::from_secs(TURN.as_secs().saturating_mul(attempts.turn));
            self.since = now.instant.checked_sub(elapsed).unwrap_or(self.since);
        }
    }

    /// Returns from when the earlier failures allow another order. `finding` is the latest domain check: new addresses
    /// shorten the backoff.
    pub(super) fn retry_at(&self, finding: &DomainCheck, now: Now) -> Instant {
        let blocked_until = self.failed_orders.blocked_until(now).unwrap_or(now.clock);
        let allowed_at = now.instant + blocked_until.duration_since(now.clock).unwrap_or_default();
        let Some(Failure { retry, addresses, .. }) = &self.failure else { return allowed_at };

        let mut due = retry.at();
        if *addresses != finding.addresses() {
            due = due.min(retry.failed_at.instant + RETRY_AFTER_CHANGE);
        }
        due.max(retry.earliest()).max(allowed_at)
    }

    /// Records a new certificate, and forgets the checks and failures that came before it.
    pub(super) fn set_certificate(&mut self, dates: Dates, now: Now) {
        self.held = Some(dates);
        self.suggested = None;
        self.ari_at = now.instant + ARI_FIRST_DELAY;

        self.checks = 0;
        self.is_ready = false;
        self.failure = None;
        self.provider_failure = None;
        self.failing_since = None;
    }

    /// Records a failure of the DNS provider, and delays the next domain check. The separate backoff of failed orders
    /// is left unchanged, because it protects the CA's rate limits.
    pub(super) fn provider_failed(&mut self, error: OrderError, now: Now) {
        let last = self.provider_failure.take();
        let retries = last.as_ref().map_or(0, |last| last.retries.saturating_add(1));
        let retry = Retry::new(PROVIDER_BACKOFF.delay(retries), error.retry_after, now);
        let unfinished = error.unfinished.or_else(|| last?.unfinished);

        self.provider_failure = Some(ProviderFailure { retries, retry, reason: error.reason, unfinished });
        self.task = None;
        self.check_at = retry.at();
    }

    /// Returns how many balancers have had their turn to order this domain's certificate. Balancers take turns because
    /// one of them may be unable to reach the CA, or have a wrong clock. For a first certificate, a turn lasts an hour.
    /// For a renewal it lasts a tenth of the certificate's lifetime, and an hour once the last tenth has begun.
    pub(super) fn turn(&self, now: Now) -> u64 {
        let Some(held) = self.held else {
            return now.instant.saturating_duration_since(self.since).as_secs() / TURN.as_secs();
        };

        let tenth = held.lifetime / 10;
        match now.clock.duration_since(held.not_after - tenth) {
            Ok(passed) => 10 + passed.as_secs() / TURN.as_secs(),
            Err(_) => now.clock.duration_since(held.renew_at).unwrap_or_default().as_secs() / tenth.as_secs().max(1),
        }
    }

    /// Whether this balancer is ready to order the domain's certificate, and has not started yet.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_mine && self.is_ready && self.task.is_none()
    }

    /// Whether an order for the name counts against the CA's rate limit. Regular renewals are exempt.
    pub(super) fn is_limited(&self) -> bool {
        self.held.is_none_or(|held| held.fit != Fit::Current)
    }

    /// Returns when the certificate should be renewed.
    pub(super) fn renew_at(&self) -> Option<SystemTime> {
        let held = self.held?;
        match self.suggested {
            Some(suggested) if held.fit == Fit::Current => Some(suggested),
            // Ignore the renewal time that the CA suggests if the cluster key or the configured CA has changed. The
            // certificate must then be replaced at once, which its CA cannot know.
            _ => Some(held.renew_at),
        }
    }

    /// Returns the time until the certificate is renewed, or `None` if the name has no certificate.
    pub(super) fn until_renewal(&self, now: Now) -> Option<Duration> {
        let wait = self.renew_at()?.duration_since(now.clock).unwrap_or_default();
        let fit = self.held?.fit;

        // Do not wait for the rate limit if the certificate's key derives from an old cluster key, which may be stolen.
        let until_free = match self.free_at {
            Some(free_at) if fit != Fit::OldKey => free_at.saturating_duration_since(now.instant),
            _ => Duration::ZERO,
        };

        Some(match fit {
            // A certificate from another CA than the configured one is replaced regardless of its dates. So, unlike a
            // normal renewal, this need not wait to learn the current time from the CA.
            Fit::OtherCa => until_free,
            _ if now.is_from_ca => wait.max(until_free),
            _ => wait.max(CLOCK_INTERVAL),
        })
    }

    /// Returns the maximum backoff after a failed order. It shrinks as the certificate's expiry comes closer.
    pub(super) fn backoff_max(&self, now: Now) -> Duration {
        let has_unreachable = self.finding.as_ref().is_some_and(DomainCheck::has_unreachable);
        match self.held.map(|held| held.not_after.duration_since(now.clock)) {
            _ if has_unreachable => RETRY_OFTEN,
            Some(Ok(remaining)) => (remaining / 4).max(RETRY_OFTEN),
            Some(Err(expired)) if expired.duration() < RETRY_AFTER_EXPIRY => RETRY_OFTEN,
            Some(Err(_)) | None => Duration::MAX,
        }
    }

    /// Returns when the next request for ACME renewal information (ARI) is due. `None` if there is no certificate, or
    /// if this balancer needs no such request. The response's `Date` header also gives the CA's clock, so the request
    /// is due no later than `date_at`, the next attempt to read that clock.
    pub(super) fn ari_due(&self, date_at: Option<Instant>, now: Now) -> Option<Instant> {
        let can_request = self.backend.is_some() && self.task.is_none() && self.held.is_some() && !self.is_ready;
        // A balancer that is not responsible for this certificate still needs the CA's time from the response's `Date`
        // header, to know when it is its turn to try the renewal.
        let is_needed = self.is_mine || !now.is_from_ca;

        (can_request && is_needed).then(|| date_at.map_or(self.ari_at, |at| at.min(self.ari_at)))
    }

    /// Returns when to probe next whether the domain leads to this cluster. `None` if another balancer is responsible
    /// for its certificate, no backend offers it, a task is running, or it is ready for its certificate order.
    pub(super) fn check_due(&self, now: Now) -> Option<Instant> {
        if !self.is_mine || self.backend.is_none() || self.task.is_some() || self.is_ready {
            return None;
        }

        match self.until_renewal(now) {
            // If an IP address of the domain is unreachable, that also harms clients. So keep probing until it is
            // fixed, even if no renewal is due.
            Some(wait) if !wait.is_zero() && self.finding.as_ref().is_some_and(DomainCheck::has_unreachable) => {
                Some(self.check_at.min(now.instant + wait))
            }
            Some(wait) if !wait.is_zero() => Some(now.instant + wait.min(CLOCK_INTERVAL)),
            _ => Some(self.check_at),
        }
    }

    /// Whether the last domain check has chosen `dns-01`.
    pub(super) fn uses_dns_01(&self) -> bool {
        self.finding.as_ref().is_some_and(|finding| finding.uses_dns_01)
    }

    /// Summarises the earlier failures that decide whether the next certificate order may use the `dns-01` challenge.
    pub(super) fn history(&self, now: Now) -> History {
        let is_due = self.until_renewal(now).is_none_or(|wait| wait.is_zero());
        let is_urgent = self.held.is_none_or(|held| held.not_after < now.clock);
        let wait = if self.held.is_some_and(|held| held.fit == Fit::Current) { RENEWAL_WAIT } else { REPLACEMENT_WAIT };
        let has_waited = self.failing_since.is_some_and(|since| now.instant >= since + wait);

        History {
            is_failure_lasting: is_due && self.checks >= CHECKS_BEFORE_REPORT - 1 && (is_urgent || has_waited),
            is_provider_usable: is_due && self.provider_failure.is_none(),
        }
    }

    /// Whether the domain resolved to a public IP address when this balancer last probed it.
    pub(super) fn is_public(&self) -> bool {
        self.finding.as_ref().is_some_and(DomainCheck::is_public)
    }

    /// Returns the reason why the certificate is missing or could not be renewed, with the time of the next attempt.
    /// `outage` is the wait for all names after the CA was unavailable.
    pub(super) fn reason(&self, name: &CertificateName, outage: Option<Retry>, now: Now) -> Option<Reason> {
        if let Some(failure) = &self.provider_failure {
            return Some(failure.explain(now));
        }

        let blocked_until = self.failed_orders.blocked_until(now);
        match &self.failure {
            Some(failure) if failure.manual_step.is_some() => return Some(failure.reason.clone()),
            Some(failure) => {
                let retries: Vec<Retry> = outage.into_iter().chain([failure.retry]).collect();
                return Some(failure.reason.clone().with_next_step(advice(&retries, blocked_until, "the CA", now)));
            }
            None if blocked_until.is_some() => {
                let reason = Reason::new("five orders have failed within an hour");
                return Some(reason.with_next_step(advice(&[], blocked_until, "the CA", now)));
            }
            None => {}
        }

        let finding = self.finding.as_ref()?;
        let is_too_early = finding.has_other() && self.checks < CHECKS_BEFORE_REPORT;
        if is_too_early { None } else { finding.problem(name) }
    }

    /// Describes the certificate of `name`. `peer_problem` is the problem that another balancer has with ordering it.
    /// `outage` is the wait for all names after the CA was unavailable.
    pub(super) fn report(
        &self,
        name: &CertificateName,
        peer_problem: Option<&Reason>,
        outage: Option<Retry>,
        why_unwanted: impl Fn(&CertificateName) -> &'static str,
        now: Now,
    ) -> CertificateReport {
        let reason = match peer_problem {
            Some(reason) if !self.is_mine => Some(reason.clone()),
            _ => self.reason(name, outage, now),
        };
        let expires = self.held.map(|held| held.not_after.into());
        let mut report = CertificateReport { names: vec![name.to_string()], expires, ..CertificateReport::default() };

        match self.held {
            None => {
                let text = reason.as_ref().map_or_else(|| "it is being ordered".to_owned(), Reason::to_string);
                report.state = CertificateState::Waiting { reason: text };

                // Prefer the reason of the balancer that orders the name now: it has the time of the next attempt.
                if self.has_failed()
                    && self.reason(name, outage, now).is_some()
                    && let Some(reason) = reason
                {
                    reason.set_cause_of(&format!("{name} has no certificate"), &mut report);
                }
            }
            // No backend offers the name any more, so its certificate may expire.
            Some(_) if self.backend.is_none() => {
                report.state = CertificateState::NotRenewed { reason: why_unwanted(name).to_owned() };
            }
            Some(held) => self.report_renewal(name, held, reason, &mut report, now),
        }

        report
    }

    /// Whether the lack of a certificate should appear as a problem in the status. It should not if the domain points
    /// only to other servers, where another proxy may serve it, or if a wildcard certificate waits for a manual step by
    /// the user.
    fn has_failed(&self) -> bool {
        let is_partly_here = || self.finding.as_ref().is_some_and(DomainCheck::reaches_us);
        let has_order_failed =
            self.failure.as_ref().map_or_else(is_partly_here, |failure| failure.manual_step.is_none());
        let has_provider_failed = self.is_mine && self.provider_failure.is_some();
        has_order_failed || has_provider_failed
    }

    /// Adds the renewal time, and any problem with the renewal, to a report. `reason` says why the renewal has failed
    /// so far.
    fn report_renewal(
        &self,
        name: &CertificateName,
        held: Dates,
        reason: Option<Reason>,
        report: &mut CertificateReport,
        now: Now,
    ) {
        let renew_at = self.renew_at().unwrap_or(held.renew_at);
        report.state = CertificateState::Issued { renews: renew_at.into() };
        report.needs_old_key = held.fit == Fit::OldKey;

        let subject = format!("the certificate of {name}");
        let is_valid = now.clock <= held.not_after;
        let is_overdue = now.clock > renew_at + held.lifetime / 10;

        if held.fit == Fit::OldKey && is_valid {
            let text = format!("{subject} needs the old key");
            match reason {
                Some(reason) => {
                    reason.set_cause_of(&format!("{text} in the key file, and is not replaced yet"), report);
                }
                None => report.set_problem(text, Some(KEEP_OLD_KEY.to_owned())),
            }
        } else if held.fit == Fit::OtherCa && is_valid {
            let text = format!("{subject} is from another CA than lb.acme.authority, and is not replaced yet");
            match reason {
                Some(reason) => reason.set_cause_of(&text, report),
                None => report.set_problem(text, None),
            }
        } else if is_overdue {
            let verb = if is_valid { "expires" } else { "expired" };
            let end = humantime::format_rfc3339_seconds(held.not_after);
            let text = format!("{subject} {verb} on {end} and could not be renewed");
            match reason {
                Some(reason) => reason.set_cause_of(&text, report),
                None => report.set_problem(text, None),
            }
        } else if self.is_mine {
            // Report the last probe of the domain only if this balancer is responsible for its certificate. Other
            // balancers have stopped probing it, so their result is outdated.
            let finding = self.finding.as_ref().filter(|last| last.has_unreachable());
            if let Some(failure) = &self.provider_failure {
                failure.explain(now).set_cause_of(&format!("{subject} cannot be renewed"), report);
            } else if let Some(reason) = finding.and_then(|last| last.problem(name)) {
                reason.set_problem(report);
            }
        }
    }
}
