//! Decides when each name is checked, ordered and renewed, and by which balancer.
//!
//! ```text
//!             points here            certificate
//!  checking ──────────────► ordering ────────────► held
//!     ▲  ▲                     │                     │
//!     │  └──── failed ◄────────┘                     │
//!     └──────────── time to renew ───────────────────┘
//! ```
//!
//! A name without a valid certificate gets domain checks with exponential backoff, from 100 ms to 60 s. An order starts
//! only after a check has found that the name points to this cluster, or can use a zone of `[lb.dns]`. A renewal also
//! needs the time from the CA: if the local clock is wrong, each new certificate could seem due for renewal.
//!
//! This module does no I/O.

mod name;
mod retry;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use name::{Dates, Failure, Name, Task, hash, jitter_of};
use retry::Retry;
use scrimp_model::backoff::Backoff;
use scrimp_model::certificate::CertificateName;
use scrimp_model::member::{MemberState, NodeId, Role, Roster};
use scrimp_report::CertificateReport;

use super::chains::Fit;
use super::clock::Now;
use super::exchange::{Entry, Index, Others};
use super::finding::{DomainCheck, History};
use super::names::Names;
use super::order::{ManualStep, OrderError, Window};
use super::quota::{self, Claimant, Quota};
use crate::dns_record::Record;
use crate::reason::Reason;

/// Maximum number of concurrent domain checks.
const DOMAIN_CHECKS_MAX: usize = 16;

/// Maximum number of orders at the same time.
const ORDERS_MAX: usize = 8;

/// Maximum number of other balancers' ACME challenges that this balancer confirms it can respond to. Their orders wait
/// for that confirmation.
const CONFIRMED_MAX: usize = 32 * ORDERS_MAX;

/// CAs backdate a certificate's `notBefore` by at most this much.
const BACKDATE_MAX: Duration = minutes(60);

/// Initial backoff between the checks whether a domain points to this cluster. It doubles after each check.
const BACKOFF_INITIAL: Duration = Duration::from_millis(100);

/// Maximum backoff between the checks whether a domain points to this cluster.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Maximum backoff between domain checks while the name has a certificate from the current key and CA, and all its
/// addresses are reachable.
const BACKOFF_MAX_WITH_CERTIFICATE: Duration = minutes(10);

/// How long the order for a new name waits if one of its addresses is unreachable. That address may belong to a
/// balancer that is about to open port 80.
const PORT_WAIT: Duration = Duration::from_millis(1500);

/// Backoff after the first, second, third and any later failed order.
const RETRIES: [Duration; 4] = [minutes(1), minutes(10), minutes(100), minutes(24 * 60)];

/// Maximum backoff between failed certificate orders while one of the domain's addresses is unreachable, because a
/// retry may reach another address. The same limit applies when the current certificate is about to expire.
const RETRY_OFTEN: Duration = minutes(60);

/// Time after a certificate's expiry in which failed orders are still retried every [`RETRY_OFTEN`]. Let's Encrypt
/// blocks names that fail for months.
const RETRY_AFTER_EXPIRY: Duration = minutes(30 * 24 * 60);

/// Backoff of the orders for all names while the CA does not respond.
const OUTAGE_BACKOFF: Backoff = Backoff::new(minutes(1), minutes(60));

/// Backoff between the certificate orders for one name while calls to the DNS provider fail.
const PROVIDER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), minutes(5));

/// Time after a failed order from which a change of the name's addresses allows a retry, even if the backoff is longer.
const RETRY_AFTER_CHANGE: Duration = minutes(20);

/// Delay from a new certificate to the first request for its ACME renewal information (ARI).
const ARI_FIRST_DELAY: Duration = Duration::from_secs(5);

/// Poll interval for ACME renewal information (ARI, RFC 9773).
const ARI_INTERVAL: Duration = minutes(12 * 60);

/// Minimum average time between two certificates for the same name, if they live longer than 17 days. One extra
/// certificate is allowed as a burst. Let's Encrypt allows five a week.
const ISSUE_INTERVAL: Duration = minutes(42 * 60);

/// How long to wait for a new balancer's certificate index (its list of names and certificates). If none arrives, the
/// other balancers order the names that it would be responsible for.
const INDEX_TIMEOUT: Duration = Duration::from_secs(3);

/// How long one balancer may try to get a certificate that is missing or about to expire, before the next balancer
/// takes over.
const TURN: Duration = minutes(60);

/// How often the wall clock is read while nothing else happens, so that a jump of the clock is noticed.
const CLOCK_INTERVAL: Duration = minutes(60);

/// Backoff between requests for the CA's current time while the CA does not respond.
const DATE_BACKOFF: Backoff = Backoff::new(minutes(1), CLOCK_INTERVAL);

const fn minutes(count: u64) -> Duration {
    Duration::from_secs(60 * count)
}

/// A task that the certificate scheduler tells its caller to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Check whether the name points to this cluster, so that its certificate can be ordered.
    CheckDomain(CertificateName),
    /// Order a certificate.
    Order(CertificateName),
    /// Fetch the certificate's renewal information (ARI), and with it the CA's time.
    FetchRenewalInfo(CertificateName),
}

/// The backoff while the CA is unavailable. It applies to all names.
#[derive(Debug, Clone, Copy)]
struct Outage {
    /// The last backoff, from which the next one grows.
    delay: Duration,
    retry: Retry,
}

/// Returns the entries of all other balancers' certificate indexes: one for each balancer and name that it knows.
fn entries(others: &Others) -> impl Iterator<Item = &Entry> {
    others.values().flat_map(|(_, index)| &index.entries)
}

/// The state of the certificate scheduler, which decides when the certificate for each name is ordered, and by which
/// balancer.
#[derive(Debug, Default)]
pub(super) struct Core {
    names: BTreeMap<CertificateName, Name>,
    me: NodeId,
    /// The active balancers, and when this node first saw each.
    balancers: BTreeMap<NodeId, Instant>,
    /// When this node first saw another member.
    joined_at: Option<Instant>,
    /// The balancers that can order certificates, sorted. Each name is assigned to one of them.
    owners: Vec<NodeId>,
    others: Arc<Others>,
    /// Whether an application occupies port 443, so that this balancer cannot serve HTTPS.
    no_https: bool,
    /// Whether orders may start: the certificate stores were read, and no application occupies port 443.
    may_order: bool,
    /// The recent orders of all balancers that count against the CA's rate limit.
    quota: Quota,
    outage: Option<Outage>,
    /// When the CA's time is requested again, and the backoff that ends then.
    date_retry: Option<(Instant, Duration)>,
    /// How often this balancer was reloaded.
    reloads: u64,
}

impl Core {
    /// Sets whether orders may begin.
    pub(super) fn set_may_order(&mut self, may_order: bool) {
        self.may_order = may_order;
    }

    /// Checks again, for each name without a certificate, whether it points to this cluster.
    pub(super) fn restart_domain_checks(&mut self, now: Now) {
        for state in self.names.values_mut().filter(|state| state.held.is_none()) {
            state.is_ready = false;
            state.restart_checks(now);
        }
    }

    /// Resets the backoff of all domain checks, so that failed ones are repeated at once. Called when a check may now
    /// succeed: another balancer has switched to the current key, or the DNS has a new address.
    pub(super) fn restart_all_domain_checks(&mut self, now: Now) {
        for state in self.names.values_mut() {
            state.restart_checks(now);
        }
    }

    /// Counts a reload of this balancer. The other balancers see the count in its index, and end their backoffs too,
    /// because one of them may order the name that the user wants to retry.
    pub(super) fn announce_reload(&mut self) {
        self.reloads += 1;
    }

    /// Whether `others` shows a reload of another balancer since the last call of [`Core::set_balancers`].
    pub(super) fn has_peer_reloaded(&self, others: &Others) -> bool {
        others.iter().any(|(node, (_, new))| self.others.get(node).is_some_and(|(_, old)| old.reloads < new.reloads))
    }

    /// Ends each backoff after a reload, because the user may have fixed the cause of a failure. The orders still wait
    /// for a `Retry-After`, and for the CA's limit on failed orders.
    pub(super) fn end_backoffs(&mut self, now: Now) {
        if let Some(outage) = &mut self.outage {
            outage.retry.end_backoff();
        }
        if let Some((at, _)) = &mut self.date_retry {
            *at = now.instant;
        }

        for (name, state) in &mut self.names {
            state.end_backoffs(now);

            // The reload may have changed `[lb.dns]`, so a new domain check must choose the challenge again.
            if name.wildcard_parent().is_some() || state.uses_dns_01() {
                state.is_ready = false;
            }
        }
    }

    /// Sets whether this balancer cannot serve HTTPS, and so orders no certificates. Call [`Core::set_balancers`]
    /// afterwards, to decide again which balancer orders each name.
    pub(super) fn set_no_https(&mut self, no_https: bool) {
        self.no_https = no_https;
    }

    /// Whether the balancer `node` has reported that it cannot serve HTTPS.
    fn no_https(&self, node: NodeId) -> bool {
        if node == self.me { self.no_https } else { self.others.get(&node).is_some_and(|(_, index)| index.no_https) }
    }

    /// Sets the active balancers and their certificate indexes, and decides again which balancer orders each name. A
    /// balancer gets no names if it sends no index within `INDEX_TIMEOUT` or cannot serve HTTPS. One that the gossip
    /// suspects keeps only the orders that it has started: it is probably dead, but failure detection needs two more
    /// seconds to confirm that.
    pub(super) fn set_balancers(&mut self, roster: &Roster, others: Arc<Others>, now: Now) {
        let active = roster.members.iter().filter(|member| member.state.is_active());
        if active.clone().any(|member| member.id != roster.me) {
            self.joined_at.get_or_insert(now.instant);
        }

        // A member's role is unknown until its gossip record has arrived. A balancer that has just joined takes such a
        // member for a balancer, which may have the certificates. Later it must not, or a backend could stop all orders
        // by inventing members. A balancer that joins later waits for this one instead.
        let is_new = self.joined_at.is_none_or(|at| now.instant < at + INDEX_TIMEOUT);
        let is_balancer = |role: Option<Role>| role.map_or(is_new, |role| role == Role::Balancer);
        let active = active.filter(|member| is_balancer(member.role)).map(|member| member.id);
        let suspects = roster.members.iter().filter(|member| member.state == MemberState::Suspect);
        let suspects: BTreeSet<NodeId> = suspects.map(|member| member.id).collect();

        let since = |node: NodeId| self.balancers.get(&node).copied().unwrap_or(now.instant);
        let balancers: BTreeMap<NodeId, Instant> = active.map(|node| (node, since(node))).collect();
        let is_unchanged = self.me == roster.me && *self.others == *others;
        self.me = roster.me;
        self.balancers = balancers;
        self.others = others;

        let is_owner = |balancer: &(&NodeId, &Instant)| {
            let node = balancer.0;
            self.index_deadline(*balancer).is_none_or(|end| now.instant < end)
                && !suspects.contains(node)
                && !self.no_https(*node)
        };
        let owners: Vec<NodeId> = self.balancers.iter().filter(is_owner).map(|(node, _)| *node).collect();
        if !is_unchanged || self.owners != owners {
            self.owners = owners;
            self.share_names(|_| true, now);
        }
    }

    /// Decides again, for each name that `is_affected` selects, whether this balancer orders it. A name that another
    /// balancer is already ordering stays with that balancer.
    fn share_names(&mut self, is_affected: impl Fn(&Name) -> bool, now: Now) {
        let entries = entries(&self.others);
        let claimed: BTreeSet<&CertificateName> =
            entries.filter(|entry| entry.is_ordering).map(|entry| &entry.name).collect();

        for (name, state) in self.names.iter_mut().filter(|(_, state)| is_affected(state)) {
            state.turn = state.turn(now);
            let owner = owner(name, &self.owners, state.turn);
            state.is_mine = owner.is_none_or(|owner| owner == self.me) && !claimed.contains(name);
        }
    }

    /// Builds this balancer's certificate index, which tells the other balancers the state of each name here.
    pub(super) fn index(&self, now: Now) -> Index {
        let entry = |(name, state): (&CertificateName, &Name)| {
            let is_responsible = state.is_mine && state.backend.is_some();
            Entry {
                name: name.clone(),
                certificate: None,
                challenge: None,
                is_ordering: state.task == Some(Task::Order),
                is_public: state.is_public(),
                problem: if is_responsible { state.reason(name, self.outage_retry(), now) } else { None },
                attempts: state.attempts(),
            }
        };

        let answered = self.challenges_of_others().map(|(_, digest)| digest).take(CONFIRMED_MAX).collect();
        let entries = self.names.iter().map(entry).collect();
        Index { entries, no_https: self.no_https, key: None, answered, reloads: Some(self.reloads) }
    }

    /// Sets the names that need a certificate because a backend offers them. Certificates of other names stay in use
    /// until they expire.
    pub(super) fn set_names(&mut self, mut offered: Names, now: Now) {
        for (name, state) in &mut self.names {
            state.backend = offered.remove(name);
            state.failed_orders.expire(now);
        }
        self.names.retain(|_, state| state.is_needed(now));

        // The names that remain in `offered` are new.
        for (name, backend) in offered {
            let is_mine = owner(&name, &self.owners, 0).is_none_or(|owner| owner == self.me);
            self.names.insert(name, Name::new(Some(backend), is_mine, now.instant));
        }

        for entry in entries(&self.others) {
            if let Some(state) = self.names.get_mut(&entry.name) {
                state.merge(entry, now);
            }
        }
    }

    /// Sets all certificates that this balancer has. Each item is the name, `notBefore`, `notAfter`, and whether the
    /// certificate was issued by the configured CA for a key derived from the current cluster key.
    pub(super) fn set_certificates<'a>(
        &mut self,
        certificates: impl Iterator<Item = (&'a CertificateName, SystemTime, SystemTime, Fit)>,
        now: Now,
    ) {
        let mut removed: BTreeSet<CertificateName> =
            self.names.iter().filter(|(_, state)| state.held.is_some()).map(|(name, _)| name.clone()).collect();

        for (name, not_before, not_after, fit) in certificates {
            removed.remove(name);
            let dates = Dates::new(name, not_before, not_after, fit);
            let is_mine = owner(name, &self.owners, 0).is_none_or(|owner| owner == self.me);
            let state = self.names.entry(name.clone()).or_insert_with(|| Name::new(None, is_mine, now.instant));
            if state.held == Some(dates) {
                continue;
            }

            // Count a recently issued certificate against the quota that protects the CA's rate limit. Another balancer
            // may have ordered it, and the limit applies to all balancers together.
            if state.is_limited() && now.clock < not_before + BACKDATE_MAX + quota::PERIOD {
                self.quota.add(name, state.backend.unwrap_or(Claimant(0)), now.instant);
            }
            state.set_certificate(dates, now);
        }

        self.names.retain(|name, state| {
            if removed.contains(name) {
                state.held = None;
            }
            state.is_needed(now)
        });
    }

    /// Returns the tasks to start now.
    pub(super) fn start(&mut self, now: Now) -> Vec<Action> {
        if self.names.values().any(|state| state.turn(now) != state.turn) {
            self.share_names(|state| state.turn(now) != state.turn, now);
        }

        let mut actions = Vec::new();

        while let Some(name) = self.next_domain_check(now) {
            actions.push(Action::CheckDomain(name));
        }
        actions.extend(self.next_ari_request(now).map(Action::FetchRenewalInfo));

        self.quota.expire(now.instant);
        while self.may_order
            && self.has_all_indexes(now)
            && let Some(name) = self.next_order(now)
        {
            actions.push(Action::Order(name));
        }
        actions
    }

    /// Picks the next name to check for whether it points to this cluster. Among the backends with waiting names, takes
    /// the one with the fewest checks in progress, and its name that has waited longest.
    fn next_domain_check(&mut self, now: Now) -> Option<CertificateName> {
        let checking: Vec<Claimant> = self.in_progress(Task::CheckDomain).collect();
        if checking.len() >= DOMAIN_CHECKS_MAX {
            return None;
        }

        let candidates =
            self.names.iter().filter(|(_, state)| state.check_due(now).is_some_and(|at| at <= now.instant));
        let rank =
            |state: &Name| (checking.iter().filter(|node| state.backend == Some(**node)).count(), state.check_at);
        let (name, _) = candidates.min_by_key(|(_, state)| rank(state))?;

        let name = name.clone();
        self.names.get_mut(&name)?.task = Some(Task::CheckDomain);
        Some(name)
    }

    /// Picks the certificate for the next request for ACME renewal information (ARI). Only one request runs at a time.
    fn next_ari_request(&mut self, now: Now) -> Option<CertificateName> {
        let is_fetching = self.in_progress(Task::FetchRenewalInfo).next().is_some();
        if is_fetching {
            return None;
        }

        let date_at = self.date_due(now);
        let is_due = |state: &Name| state.ari_due(date_at, now).is_some_and(|at| at <= now.instant);
        let (name, state) = self.names.iter_mut().find(|(_, state)| is_due(state))?;
        state.task = Some(Task::FetchRenewalInfo);
        Some(name.clone())
    }

    /// Returns when to ask the CA again for its current time, which is needed before a renewal. `None` if that time is
    /// known, or was never requested: the first request for renewal information (ARI) will fetch it soon.
    fn date_due(&self, now: Now) -> Option<Instant> {
        if now.is_from_ca {
            return None;
        }
        self.date_retry.map(|(at, _)| at)
    }

    /// Records the result of an ARI request. The renewal moves into the suggested window, but at the latest to the
    /// start of the last tenth of the lifetime.
    pub(super) fn record_renewal_info(&mut self, name: &CertificateName, window: Option<Window>, now: Now) {
        // An ARI request also fetches the CA's current time. If that time is still unknown, increase the backoff until
        // the next attempt to fetch it.
        let date_delay = match self.date_retry {
            Some((_, last_delay)) if !now.is_from_ca => DATE_BACKOFF.after(last_delay),
            _ => DATE_BACKOFF.initial,
        };
        self.date_retry = Some((now.instant + date_delay, date_delay));

        let Some(state) = self.names.get_mut(name) else { return };
        state.task = None;
        state.ari_at = now.instant + ARI_INTERVAL;

        if let (Some((start, end)), Some(held)) = (window, state.held) {
            let length = end.duration_since(start).unwrap_or_default();
            let latest = held.not_after - held.lifetime / 10;
            state.suggested = Some((start + length.mul_f64(jitter_of(name))).min(latest));
        }
    }

    /// Chooses the name whose certificate is ordered next. Renewals go first, then the new names of the backend with
    /// the fewest recent orders.
    fn next_order(&mut self, now: Now) -> Option<CertificateName> {
        if self.in_progress(Task::Order).count() >= ORDERS_MAX {
            return None;
        }

        // `example.com` and `*.example.com` share their TXT records, so only one of them can be ordered with `dns-01`
        // at a time.
        let writing = self.names.iter().filter(|(_, state)| state.task == Some(Task::Order) && state.uses_dns_01());
        let claimed: Vec<_> = writing.map(|(name, _)| name.domain()).collect();

        // A regular renewal is exempt from the CA's rate limit, so it counts against no backend's quota (`None`).
        // `None` sorts first, so renewals go before new names.
        let charged_backend = |state: &Name| if state.is_limited() { state.backend } else { None };
        let candidates = self.names.iter().filter(|(_, state)| state.is_waiting());
        let (name, _) = candidates
            .filter(|(name, state)| !state.uses_dns_01() || !claimed.contains(&name.domain()))
            .filter(|(_, state)| charged_backend(state).is_none_or(|backend| self.quota.allows(backend)))
            .min_by_key(|(_, state)| charged_backend(state).map(|backend| self.quota.count(backend)))?;

        let name = name.clone();
        let state = self.names.get_mut(&name)?;
        state.task = Some(Task::Order);
        state.is_ready = false;
        if let Some(backend) = charged_backend(state) {
            self.quota.add(&name, backend, now.instant);
        }
        Some(name)
    }

    /// Returns whether every balancer's list of certificates (its index) has arrived or timed out. Until then, a
    /// balancer that has just started might order certificates that the others already have.
    pub(super) fn has_all_indexes(&self, now: Now) -> bool {
        self.balancers.iter().filter_map(|balancer| self.index_deadline(balancer)).all(|end| now.instant >= end)
    }

    /// Returns until when to wait for the first certificate index of the balancer `node`, or `None` if it has arrived.
    fn index_deadline(&self, (node, since): (&NodeId, &Instant)) -> Option<Instant> {
        let has_index = *node == self.me || self.others.contains_key(node);
        (!has_index).then(|| *since + INDEX_TIMEOUT)
    }

    /// Returns one item for each name for which `task` is running: the backend that offers the name.
    fn in_progress(&self, task: Task) -> impl Iterator<Item = Claimant> {
        self.names
            .values()
            .filter(move |state| state.task == Some(task))
            .map(|state| state.backend.unwrap_or(Claimant(0)))
    }

    /// Whether there are orders in progress or about to begin.
    pub(super) fn is_ordering(&self) -> bool {
        self.names.values().any(|state| state.is_mine && state.is_ready || state.task == Some(Task::Order))
    }

    /// Returns when [`Core::start`] must be called again at the latest.
    pub(super) fn due(&self, now: Now) -> Option<Instant> {
        // While all slots for domain checks are taken, an overdue check needs no timer: it starts when a task finishes.
        let is_full = self.in_progress(Task::CheckDomain).count() >= DOMAIN_CHECKS_MAX;
        let checks =
            self.names.values().filter_map(|state| state.check_due(now)).filter(|at| !is_full || *at > now.instant);

        // An order may be waiting for the quota that protects the CA's rate limit. That quota frees up as time passes,
        // so wake up regularly.
        let has_waiting = self.may_order && self.names.values().any(Name::is_waiting);
        let quota = has_waiting.then(|| now.instant + BACKOFF_MAX);

        let index_deadlines = self.balancers.iter().filter_map(|balancer| self.index_deadline(balancer));
        let index_deadlines = index_deadlines.filter(|deadline| *deadline > now.instant);

        let is_fetching = self.in_progress(Task::FetchRenewalInfo).next().is_some();
        let date_at = self.date_due(now);
        let ari_request =
            if is_fetching { None } else { self.names.values().filter_map(|state| state.ari_due(date_at, now)).min() };

        let turn = (!self.names.is_empty()).then(|| now.instant + TURN);
        checks.chain(quota).chain(index_deadlines).chain(ari_request).chain(turn).min()
    }

    /// Whether the order for a name must use TLS-ALPN-01.
    pub(super) fn needs_tls(&self, name: &CertificateName) -> bool {
        self.names.get(name).and_then(|state| state.finding.as_ref()).is_some_and(DomainCheck::needs_tls)
    }

    /// Whether the order for a name must use `dns-01`.
    pub(super) fn uses_dns_01(&self, name: &CertificateName) -> bool {
        self.names.get(name).is_some_and(Name::uses_dns_01)
    }

    /// Returns the results of earlier attempts to get a certificate for `name`. They decide whether the next attempt
    /// may use the `dns-01` challenge.
    pub(super) fn history(&self, name: &CertificateName, now: Now) -> History {
        self.names.get(name).map_or_default(|state| state.history(now))
    }

    /// Returns the URL of an unfinished ACME order for `name`, if an earlier attempt has left one that may still yield
    /// a certificate.
    pub(super) fn unfinished(&self, name: &CertificateName) -> Option<String> {
        let state = self.names.get(name)?;
        let newest = state.provider_failure.as_ref().and_then(|failure| failure.unfinished.clone());
        newest.or_else(|| state.failure.as_ref()?.unfinished.clone())
    }

    /// Returns the TXT record that the user must add to the DNS before `name` can be ordered again, if a failed order
    /// has shown that one is missing.
    pub(super) fn missing_record(&self, name: &CertificateName) -> Option<Record> {
        match self.names.get(name)?.failure.as_ref()?.manual_step.as_ref()? {
            ManualStep::AddRecord(record) => Some(record.as_ref().clone()),
            ManualStep::SetProvider => None,
        }
    }

    /// Returns the name and digest of each pending ACME challenge of the other balancers.
    pub(super) fn challenges_of_others(&self) -> impl Iterator<Item = (&CertificateName, [u8; 32])> {
        entries(&self.others).filter_map(|entry| Some((&entry.name, entry.challenge?)))
    }

    /// Records the result of a domain check, and schedules the next one.
    pub(super) fn record_domain_check(&mut self, name: &CertificateName, finding: DomainCheck, now: Now) {
        let outage = self.outage.filter(|outage| now.instant < outage.retry.at());
        let Some(state) = self.names.get_mut(name) else { return };

        let backoff_max =
            if state.is_limited() || finding.has_unreachable() { BACKOFF_MAX } else { BACKOFF_MAX_WITH_CERTIFICATE };
        state.check_at = match outage {
            // The name points to this cluster, but the CA is unavailable, so no order can follow. Delay the next check
            // until the CA is tried again.
            Some(outage) if finding.is_ready() => outage.retry.at(),
            _ => now.instant + Backoff::new(BACKOFF_INITIAL, backoff_max).delay(state.checks),
        };
        state.checks += 1;
        state.task = None;

        // If the last order failed because the user had to act, such as by adding a TXT record, forget that failure:
        // `dns-01` needs no action from the user.
        if finding.uses_dns_01 {
            state.failure.take_if(|failure| failure.manual_step.is_some());
        }

        // Check again when the wait for the next order ends, so that the order starts at the time in the status.
        let retry_at = state.retry_at(&finding, now);
        let may_retry = retry_at <= now.instant;
        if !may_retry && outage.is_none() {
            state.check_at = state.check_at.min(retry_at);
        }

        let is_early = finding.has_unreachable() && now.instant < state.since + PORT_WAIT;
        let is_wanted = !is_early && state.until_renewal(now).is_none_or(|wait| wait.is_zero());
        state.is_ready = is_wanted && finding.is_ready() && may_retry && outage.is_none() && state.backend.is_some();

        if !finding.uses_dns_01 {
            let since = state.failing_since.unwrap_or(now.instant);
            state.failing_since = (is_wanted && !finding.is_ready()).then_some(since);
        }

        // Forget the DNS provider's last failure unless a certificate order is about to start. Only an order shows
        // whether the provider works again, so without one the failure would never be cleared.
        if !state.is_ready {
            state.provider_failure = None;
        }

        state.was_public |= finding.is_public();
        state.finding = Some(finding);
    }

    /// Records that an order has led to a certificate.
    pub(super) fn ordered(&mut self, name: &CertificateName, now: Now) {
        self.outage = None;

        if let Some(state) = self.names.get_mut(name) {
            let interval = state.held.map_or(ISSUE_INTERVAL, |held| ISSUE_INTERVAL.min(held.lifetime / 10));
            state.free_at = Some(state.free_at.map_or(now.instant, |last| (last + interval).max(now.instant)));

            state.task = None;
            state.failure = None;
            state.provider_failure = None;
            state.checks = 0;
        }
    }

    /// Records a failed order or a failure of the DNS provider, and sets the backoff until the retry.
    pub(super) fn failed(&mut self, name: &CertificateName, error: OrderError, now: Now) {
        if !error.is_of_provider {
            self.note_outage(&error, now);
        }

        let Some(state) = self.names.get_mut(name) else { return };
        if error.is_of_provider {
            return state.provider_failed(error, now);
        }

        // If other balancers have already tried this name and failed, start with a longer backoff: the CA's limit
        // counts the failures of all balancers together.
        let failed_turns = usize::try_from(state.turn).unwrap_or(usize::MAX).min(2);
        let mut count = state.failure.as_ref().map_or(failed_turns, |last| last.count);

        // Two kinds of failure do not increase the name's backoff. An outage of the CA is not the name's fault. And
        // after a missing TXT record, the next order waits anyway until that record appears in the DNS.
        let lacks_record = matches!(error.manual_step, Some(ManualStep::AddRecord(_)));
        let mut backoff = Duration::ZERO;
        if !error.is_outage && !lacks_record {
            backoff = RETRIES[count.min(RETRIES.len() - 1)].min(state.backoff_max(now));
            count += 1;
            state.failed_orders.add(now);
        }

        state.task = None;
        state.provider_failure = None;
        state.failure = Some(Failure {
            count,
            retry: Retry::new(backoff, error.retry_after, now),
            addresses: state.finding.as_ref().map_or_default(DomainCheck::addresses),
            reason: error.reason,
            unfinished: error.unfinished,
            manual_step: error.manual_step,
        });
    }

    /// Starts, extends or ends the backoff for all names while the CA is unavailable.
    fn note_outage(&mut self, error: &OrderError, now: Now) {
        if !error.is_outage {
            self.outage = None;
        } else if self.outage.is_none_or(|outage| now.instant >= outage.retry.at()) {
            let delay = self.outage.map_or(OUTAGE_BACKOFF.initial, |outage| OUTAGE_BACKOFF.after(outage.delay));
            self.outage = Some(Outage { delay, retry: Retry::new(delay, error.retry_after, now) });

            for state in self.names.values_mut() {
                state.is_ready = false;
            }
        }
    }

    /// Returns the wait for all names after the CA was unavailable, or `None` if it has responded since.
    fn outage_retry(&self) -> Option<Retry> {
        self.outage.map(|outage| outage.retry)
    }

    /// Returns the names that a backend offers and that have no certificate yet. Names without a public address are
    /// left out.
    pub(super) fn pending(&self) -> Vec<CertificateName> {
        let is_pending = |(_, state): &(&CertificateName, &Name)| {
            state.was_public && state.backend.is_some() && state.held.is_none()
        };
        self.names.iter().filter(is_pending).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the names for which every active balancer has a certificate. Leaves out a name if this balancer's own
    /// certificate for it has expired.
    pub(super) fn everywhere(&self, now: Now) -> Vec<CertificateName> {
        let mut counts: BTreeMap<&CertificateName, usize> = BTreeMap::new();
        for (node, (_, index)) in self.others.iter().filter(|(node, _)| self.balancers.contains_key(node)) {
            debug_assert_ne!(*node, self.me);
            for entry in index.entries.iter().filter(|entry| entry.certificate.is_some()) {
                *counts.entry(&entry.name).or_default() += 1;
            }
        }

        let others = self.balancers.keys().filter(|node| **node != self.me).count();
        let is_everywhere = |(name, state): &(&CertificateName, &Name)| {
            state.held.is_some_and(|held| held.not_after > now.clock)
                && counts.get(name).copied().unwrap_or(0) == others
        };
        self.names.iter().filter(is_everywhere).map(|(name, _)| name.clone()).collect()
    }

    /// Describes the certificate of each name. `why_unwanted` says why a name that is not offered is not renewed.
    pub(super) fn report(
        &self,
        now: Now,
        why_unwanted: impl Fn(&CertificateName) -> &'static str,
    ) -> Vec<CertificateReport> {
        let peer_problems: BTreeMap<&CertificateName, &Reason> =
            entries(&self.others).filter_map(|entry| Some((&entry.name, entry.problem.as_ref()?))).collect();

        // Leave out the IP addresses of other balancers, and expired certificates of names that are no longer offered.
        let is_known = |(name, state): &(&CertificateName, &Name)| {
            let is_valid = state.held.is_some_and(|held| now.clock <= held.not_after);
            state.backend.is_some() || is_valid && name.address().is_none()
        };

        let report = |(name, state): (&CertificateName, &Name)| {
            state.report(name, peer_problems.get(name).copied(), self.outage_retry(), &why_unwanted, now)
        };
        self.names.iter().filter(is_known).map(report).collect()
    }
}

/// Returns the balancer that orders a name, by rendezvous hashing. Each `turn` moves on to the next balancer in the
/// ranking. All balancers with the same roster agree on it. IP addresses have no owner: each balancer orders a
/// certificate for its own one.
fn owner(name: &CertificateName, balancers: &[NodeId], turn: u64) -> Option<NodeId> {
    if name.address().is_some() {
        return None;
    }

    let mut balancers = balancers.to_vec();
    balancers.sort_by_cached_key(|balancer| Reverse(hash(name, balancer.0)));
    let count = balancers.len() as u64;
    balancers.into_iter().nth(usize::try_from(turn.checked_rem(count)?).ok()?)
}

#[cfg(test)]
mod tests;
