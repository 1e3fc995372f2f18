//! Decides for which names port 80 redirects clients to HTTPS.
//!
//! A firewall may leave port 443 closed, and a CDN may speak plain HTTP to the balancers. A redirect would then lock
//! out all clients. So each address of a name must first serve the name's certificate on port 443.
//!
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::certificate::CertificateName;
use scrimp_report::CertificateReport;

use crate::reason::Reason;

/// Maximum number of domain names whose HTTPS port is checked at the same time. It is low, because the work for new
/// certificates has priority.
const CHECKS_MAX: usize = 2;

/// Backoff between the HTTPS checks of a domain name, until one succeeds.
const CHECK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));

/// Time between two checks after a success. The checks continue because the name may later point to a CDN that uses
/// plain HTTP, whose requests would be redirected in a loop.
const RECHECK: Duration = Duration::from_secs(45);

/// Limits the rate of HTTPS checks to 120 a minute: the interval between two checks of a domain name is at least this
/// value times the number of names.
const RECHECK_PER_NAME: Duration = Duration::from_millis(500);

/// Minimum delay before a failed HTTPS check is repeated, while port 80 still redirects that name to HTTPS.
const CONFIRM_DELAY: Duration = Duration::from_secs(5);

/// Number of failed HTTPS checks in a row after which port 80 stops redirecting a name to HTTPS. One is not enough,
/// because a renewed certificate needs a moment to reach all balancers.
const FAILURES_MIN: u32 = 3;

/// The result of a check of all addresses of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TlsCheck {
    /// Each address serves the certificate.
    Secure,
    /// No address has responded, so the earlier result stays in effect.
    Unreachable,
    /// The check cannot tell whether HTTPS works for clients, for example because the address serves a CDN's
    /// certificate. Holds the reason.
    Uncertain(String),
    /// Clients reach port 80 but not port 443.
    Closed(Reason),
}

/// Decides which domain names port 80 redirects to HTTPS. It tracks a check of port 443 for each name whose certificate
/// every balancer has.
#[derive(Debug, Default)]
pub(super) struct Redirects {
    names: BTreeMap<CertificateName, Check>,
}

#[derive(Debug)]
struct Check {
    /// The last confirmed result. Port 80 redirects the name to HTTPS only while this is `Secure`.
    result: TlsCheck,
    /// Number of HTTPS checks of this domain name since the last successful one.
    failures: u32,
    next_at: Instant,
    is_running: bool,
}

impl Redirects {
    /// Starts checking HTTPS for the domain names in `everywhere`: those whose certificate every balancer has. Checks
    /// of a name continue as long as this balancer has its certificate, because names briefly drop out of `everywhere`
    /// whenever another balancer starts without their certificates.
    pub(super) fn set_names(
        &mut self,
        everywhere: Vec<CertificateName>,
        has_certificate: impl Fn(&CertificateName) -> bool,
        now: Instant,
    ) {
        self.names.retain(|name, _| has_certificate(name));

        // Do not redirect IP addresses: their certificates are short-lived, and once one expires, a redirect would send
        // browsers to an error page.
        for name in everywhere.into_iter().filter(|name| name.address().is_none()) {
            let check = || Check { result: TlsCheck::Unreachable, failures: 0, next_at: now, is_running: false };
            self.names.entry(name).or_insert_with(check);
        }
    }

    /// Marks the names to check now as running, and returns them. The longest waiting names come first. Otherwise, if a
    /// dead address makes each check slow, the names that sort first would starve the rest.
    pub(super) fn start(&mut self, now: Instant) -> Vec<CertificateName> {
        let free = CHECKS_MAX.saturating_sub(self.names.values().filter(|check| check.is_running).count());
        let due = self.names.iter_mut().filter(|(_, check)| !check.is_running && check.next_at <= now);
        let mut due: Vec<_> = due.collect();
        due.sort_by_key(|(_, check)| check.next_at);

        let start = |(name, check): (&CertificateName, &mut Check)| {
            check.is_running = true;
            name.clone()
        };
        due.into_iter().take(free).map(start).collect()
    }

    /// Returns when the next HTTPS check is due, so that the caller runs [`Redirects::start`] by then. `None` if no
    /// check can start.
    pub(super) fn due(&self) -> Option<Instant> {
        let is_full = self.names.values().filter(|check| check.is_running).count() >= CHECKS_MAX;
        self.names.values().filter(|check| !check.is_running && !is_full).map(|check| check.next_at).min()
    }

    /// Records the result of a check.
    pub(super) fn checked(&mut self, name: &CertificateName, result: TlsCheck, now: Instant) {
        let count = u32::try_from(self.names.len()).unwrap_or(u32::MAX);
        let Some(check) = self.names.get_mut(name) else { return };
        check.is_running = false;

        if result == TlsCheck::Secure {
            check.result = result;
            check.failures = 0;
            check.next_at = now + RECHECK.max(RECHECK_PER_NAME * count);
            return;
        }

        let is_redirecting = check.result == TlsCheck::Secure;
        let min_delay = if is_redirecting { CONFIRM_DELAY } else { Duration::ZERO };
        check.next_at = now + CHECK_BACKOFF.delay(check.failures).max(min_delay);
        check.failures += 1;

        let is_confirmed = !is_redirecting || check.failures >= FAILURES_MIN;
        if is_confirmed && result != TlsCheck::Unreachable {
            check.result = result;
        }
    }

    /// Schedules an immediate check of every name that is not `Secure`.
    pub(super) fn recheck_now(&mut self, now: Instant) {
        for check in self.names.values_mut().filter(|check| check.result != TlsCheck::Secure) {
            check.next_at = now;
        }
    }

    /// Returns the names that port 80 may redirect to HTTPS: those whose certificate every balancer has (`everywhere`),
    /// and whose HTTPS check has passed.
    pub(super) fn filter(&self, everywhere: Vec<CertificateName>) -> Vec<CertificateName> {
        let secure = self.names.iter().filter(|(_, check)| check.result == TlsCheck::Secure);
        let secure: BTreeSet<&CertificateName> = secure.map(|(name, _)| name).collect();
        everywhere.into_iter().filter(|name| secure.contains(name)).collect()
    }

    /// Adds to the report of a certificate why port 80 does not redirect.
    pub(super) fn explain(&self, report: &mut CertificateReport) {
        let name = report.names.first().and_then(|name| name.parse::<CertificateName>().ok());
        match name.and_then(|name| self.names.get(&name)).map(|check| &check.result) {
            Some(TlsCheck::Uncertain(reason)) => report.no_redirect = Some(reason.clone()),
            Some(TlsCheck::Closed(reason)) => {
                report.no_redirect = Some(reason.to_string());
                if report.problem.is_none() {
                    reason.set_cause_of("port 80 does not redirect to HTTPS", report);
                }
            }
            Some(TlsCheck::Secure | TlsCheck::Unreachable) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name() -> CertificateName {
        "shop.de".parse().unwrap()
    }

    #[test]
    fn redirect_ends_within_a_minute_after_the_dns_leads_to_a_cdn() {
        let mut redirects = Redirects::default();
        let start = Instant::now();
        redirects.set_names(vec![name()], |_| true, start);
        redirects.checked(&name(), TlsCheck::Secure, start);

        let first = redirects.due().unwrap();
        let mut now = start;
        while !redirects.filter(vec![name()]).is_empty() {
            now = redirects.due().unwrap();
            redirects.checked(&name(), TlsCheck::Uncertain("a CDN".to_owned()), now);
        }

        assert!(now - start <= Duration::from_secs(60), "{:?}", now - start);
        assert!(now - first >= Duration::from_secs(10), "a renewed certificate has time to reach all balancers");
    }

    #[test]
    fn slow_checks_reach_every_name() {
        let mut redirects = Redirects::default();
        let mut now = Instant::now();
        let names: Vec<CertificateName> = (0..40).map(|number| format!("a{number}.de").parse().unwrap()).collect();
        redirects.set_names(names.clone(), |_| true, now);

        for _ in 0..names.len() / CHECKS_MAX {
            let started = redirects.start(now);
            now += Duration::from_secs(10);
            started.iter().for_each(|name| redirects.checked(name, TlsCheck::Secure, now));
        }

        assert_eq!(redirects.filter(names.clone()), names);
    }

    #[test]
    fn port_80_redirects_only_after_port_443_has_answered() {
        let mut redirects = Redirects::default();
        let mut now = Instant::now();
        let redirected = |redirects: &Redirects| redirects.filter(vec![name()]).len();
        redirects.set_names(vec![name()], |_| true, now);
        let mut check = |redirects: &mut Redirects, result| {
            now = now.max(redirects.due().unwrap());
            assert_eq!(redirects.start(now), [name()]);
            assert_eq!((redirects.start(now).len(), redirects.due()), (0, None), "one check at a time");
            redirects.checked(&name(), result, now);
            redirected(redirects)
        };
        let closed = || TlsCheck::Closed(Reason::new("port 443 is closed").with_fix("open it"));

        assert_eq!(redirected(&redirects), 0);
        assert_eq!(check(&mut redirects, closed()), 0);
        let mut report = CertificateReport { names: vec![name().to_string()], ..CertificateReport::default() };
        redirects.explain(&mut report);
        assert!(report.problem.unwrap().ends_with("port 443 is closed"));
        assert_eq!(report.fix.as_deref(), Some("open it"));

        assert_eq!(check(&mut redirects, TlsCheck::Secure), 1);
        assert_eq!(check(&mut redirects, closed()), 1, "one failure changes nothing");
        assert_eq!(check(&mut redirects, TlsCheck::Unreachable), 1);
        assert_eq!(check(&mut redirects, TlsCheck::Uncertain("a CDN".to_owned())), 0);
    }
}
