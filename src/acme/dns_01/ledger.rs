//! Decides which TXT values at `_acme-challenge.DOMAIN` are removed, and when.
//!
//! The value of a challenge does not show who wrote it. So a *mark* is written before it and removed after it, as
//! another value of the same record set: `scrimp:CLUSTER:WRITER:NONCE:VALUE`. CAs ignore values that they do not
//! expect. A value without a mark of this cluster is never removed.
//!
//! A *sweep* reads the record set and removes what is stale. A balancer's own marks are stale when its order has
//! finished. The mark of another balancer is stale once this one has seen it for longer than an order can take, so
//! clocks need not agree.
//!
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::name::{ClusterName, Hostname};
use scrimp_provider::dns::Values;

use crate::order::ORDER_TIMEOUT;

/// Time after which an ownership TXT record (mark) that another balancer wrote for an ACME challenge is stale, because
/// that balancer's ACME order must have timed out.
const MARK_LIFETIME: Duration = ORDER_TIMEOUT.saturating_add(Duration::from_secs(60));

/// Time from the end of an ACME order to a second cleanup of its TXT records. That cleanup is needed because a DNS
/// write that was cancelled or has timed out may take effect late.
const SETTLE_TIME: Duration = Duration::from_secs(60);

/// Backoff between failed attempts to remove stale ACME challenge TXT records.
const SWEEP_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(3600));

/// Number of consecutive failures after which the cleanup of a domain's TXT records is given up: about 30 days.
const FAILURES_MAX: u32 = 730;

/// Maximum number of domains whose ACME challenge TXT records are tracked for cleanup. For comparison, the quota for
/// certificate orders allows 270 new names in 3 hours.
const DOMAINS_MAX: usize = 1024;

/// Tracks the domains that may still have ACME challenge TXT records of this cluster, so that they can be cleaned up.
/// `P` is a handle to a DNS provider.
#[derive(Debug)]
pub(super) struct Ledger<P> {
    /// The prefix of the TXT values that mark an ACME challenge as written by this cluster: `scrimp:CLUSTER:`.
    prefix: String,
    /// The ID that identifies this balancer in its ownership TXT records (marks).
    writer: u64,
    domains: BTreeMap<Hostname, Domain<P>>,
}

#[derive(Debug)]
struct Domain<P> {
    /// The DNS provider at which the domain's challenge TXT records were written, if that is known.
    provider: Option<P>,
    /// When the next cleanup of stale TXT records is due. `None` while an ACME order uses the records.
    sweep_at: Option<Instant>,
    /// Whether TXT records of this balancer's last ACME order may be left, because no cleanup has succeeded since.
    is_dirty: bool,
    /// When all DNS writes of this balancer's last ACME order have certainly taken effect.
    settles_at: Instant,
    /// Number of consecutive failed attempts to clean up the domain's TXT records.
    failures: u32,
    /// The ownership TXT records (marks) that other balancers have written, and when each becomes stale.
    others: BTreeMap<String, Instant>,
}

impl<P> Domain<P> {
    fn new(now: Instant) -> Self {
        Self {
            provider: None,
            sweep_at: Some(now),
            is_dirty: true,
            settles_at: now,
            failures: 0,
            others: BTreeMap::new(),
        }
    }
}

/// Parses an ownership TXT value (mark) into the ID of the balancer that wrote it and the ACME challenge value that it
/// covers, which may be empty. Returns `None` if `text` is not a mark with this `prefix`.
fn parse_mark<'t>(prefix: &str, text: &'t str) -> Option<(u64, &'t str)> {
    let (writer, rest) = text.strip_prefix(prefix)?.split_once(':')?;
    let (_nonce, value) = rest.split_once(':')?;
    Some((u64::from_str_radix(writer, 16).ok()?, value))
}

/// Parses a line of the state file ([`Ledger::text`]) into the ID of the balancer that wrote TXT records, and their
/// domain. Ignores further words, which a later version may add.
pub(super) fn parse_line(line: &str) -> Option<(u64, Hostname)> {
    let mut words = line.split(' ');
    Some((u64::from_str_radix(words.next()?, 16).ok()?, words.next()?.parse().ok()?))
}

impl<P: Clone> Ledger<P> {
    /// Restores the list of domains to clean up from the [state file](Ledger::text) of the previous process, along with
    /// the ID in this balancer's ownership TXT records. If the file lists no domain, the random number `writer` becomes
    /// that ID.
    pub(super) fn new(cluster: &ClusterName, saved: &str, writer: u64, now: Instant) -> Self {
        let mut ledger = Self { prefix: format!("scrimp:{cluster}:"), writer, domains: BTreeMap::new() };
        for (writer, domain) in saved.lines().filter_map(parse_line).take(DOMAINS_MAX) {
            ledger.writer = writer;
            ledger.domains.insert(domain, Domain::new(now));
        }

        ledger
    }

    /// Returns the text of the state file that lets the cleanup of TXT records continue after a restart. Each domain
    /// has a line `WRITER DOMAIN`, where `WRITER` is this balancer's ID.
    pub(super) fn text(&self) -> String {
        self.domains.keys().map(|domain| format!("{:x} {domain}\n", self.writer)).collect()
    }

    /// Returns the ownership TXT value, which shows that this balancer wrote the ACME challenge `value`. Each order
    /// needs a new `nonce`, so that other balancers do not mistake the result for a stale value of an earlier order.
    pub(super) fn mark(&self, nonce: u32, value: &str) -> String {
        format!("{}{:x}:{nonce:x}:{value}", self.prefix, self.writer)
    }

    /// Records that an ACME order begins to write TXT records for `domain` at `provider`. If too many domains are
    /// tracked, evicts the one whose cleanup has failed most often.
    pub(super) fn claim(&mut self, domain: &Hostname, provider: P, now: Instant) {
        let state = self.domains.entry(domain.clone()).or_insert_with(|| Domain::new(now));
        state.provider = Some(provider);
        state.sweep_at = None;
        state.is_dirty = true;

        if self.domains.len() > DOMAINS_MAX {
            let idle = self.domains.iter().filter(|(_, state)| state.sweep_at.is_some());
            let worst = idle.max_by_key(|(_, state)| state.failures).map(|(domain, _)| domain.clone());
            if let Some(worst) = worst {
                self.domains.remove(&worst);
            }
        }
    }

    /// Records that the ACME order for `domain` no longer needs its TXT values, so that their cleanup is due.
    pub(super) fn release(&mut self, domain: &Hostname, now: Instant) {
        if let Some(state) = self.domains.get_mut(domain) {
            state.sweep_at = Some(now);
            state.settles_at = now + SETTLE_TIME;
        }
    }

    /// Schedules an immediate retry of each cleanup of TXT records that has failed.
    pub(super) fn recheck_now(&mut self, now: Instant) {
        for state in self.domains.values_mut().filter(|state| state.failures > 0) {
            state.sweep_at = state.sweep_at.map(|_| now);
        }
    }

    /// Returns the time and domain of the next cleanup of TXT records, and the DNS provider at which they were written.
    pub(super) fn next_sweep(&self) -> Option<(Instant, Hostname, Option<P>)> {
        let idle = self.domains.iter().filter_map(|(domain, state)| Some((state.sweep_at?, domain, state)));
        let (at, domain, state) = idle.min_by_key(|(at, ..)| *at)?;
        Some((at, domain.clone(), state.provider.clone()))
    }

    /// Returns the domains that may still have TXT records from this balancer, each with the DNS provider at which they
    /// were written.
    pub(super) fn dirty(&self) -> Vec<(Hostname, Option<P>)> {
        let dirty = self.domains.iter().filter(|(_, state)| state.is_dirty);
        dirty.map(|(domain, state)| (domain.clone(), state.provider.clone())).collect()
    }

    /// Returns which of the TXT `values` of `domain` must be removed, in the order of removal: ACME challenge values
    /// first, and then the ownership values (marks) that show who wrote them.
    pub(super) fn stale(&mut self, domain: &Hostname, values: &Values, now: Instant) -> Vec<String> {
        let Some(state) = self.domains.get_mut(domain) else { return Vec::new() };
        let marks: Vec<(&String, (u64, &str))> =
            values.iter().filter_map(|text| Some((text, parse_mark(&self.prefix, text)?))).collect();
        state.others.retain(|mark, _| values.contains(mark));

        let mut stale = Vec::new();
        let mut needed = BTreeSet::new();
        for (mark, (writer, value)) in marks {
            let is_stale =
                writer == self.writer || *state.others.entry(mark.clone()).or_insert(now + MARK_LIFETIME) <= now;
            if is_stale {
                stale.push((mark, value));
            } else if !value.is_empty() {
                needed.insert(value);
            }
        }

        // The balancers share an ACME account, so a CA may give two of them the same challenge value. Keep the
        // ownership TXT records of both while either needs the value. Otherwise each might remove only its own
        // ownership record, and a challenge value without one is never removed.
        stale.retain(|(_, value)| !needed.contains(value));

        let marked: BTreeSet<&str> = stale.iter().map(|(_, value)| *value).collect();
        let stale_values = values.iter().filter(|value| marked.contains(value.as_str()));
        stale_values.chain(stale.iter().map(|(mark, _)| *mark)).cloned().collect()
    }

    /// Records a successful cleanup of the TXT records of `domain`, which were read at `read_at`.
    pub(super) fn swept(&mut self, domain: &Hostname, read_at: Instant) {
        let Some(state) = self.domains.get_mut(domain) else { return };

        // Clean up again when another balancer's ownership TXT record becomes stale, or when delayed DNS writes have
        // taken effect.
        let next = state.others.values().copied().chain([state.settles_at]).filter(|at| *at > read_at).min();
        state.sweep_at = next;
        state.is_dirty = false;
        state.failures = 0;

        if next.is_none() {
            self.domains.remove(domain);
        }
    }

    /// Records that a cleanup of the TXT records of `domain` has failed, and returns the number of failures in a row.
    /// If `successor` is given, the retry uses that DNS provider instead of the previous one.
    pub(super) fn failed(&mut self, domain: &Hostname, successor: Option<P>, now: Instant) -> u32 {
        let Some(state) = self.domains.get_mut(domain) else { return 0 };
        state.provider = successor.or_else(|| state.provider.take());
        state.sweep_at = Some(now + SWEEP_BACKOFF.delay(state.failures));
        state.failures += 1;

        let failures = state.failures;
        if failures >= FAILURES_MAX {
            self.domains.remove(domain);
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOREIGN: [&str; 3] = ["of-certbot", "of-another-cluster", "scrimp:other:1:1:of-another-cluster"];

    fn domain() -> Hostname {
        "example.com".parse().unwrap()
    }

    fn ledger(saved: &str, writer: u64, now: Instant) -> Ledger<()> {
        Ledger::new(&"test".parse().unwrap(), saved, writer, now)
    }

    fn foreign() -> Values {
        FOREIGN.map(str::to_owned).into()
    }

    /// Simulates the start of an ACME order: adds the challenge `value` and its ownership TXT values to `set`.
    fn order(ledger: &mut Ledger<()>, set: &mut Values, value: &str, now: Instant) {
        ledger.claim(&domain(), (), now);
        set.extend([ledger.mark(1, ""), ledger.mark(1, value), value.to_owned()]);
    }

    /// Simulates all cleanups of the TXT values in `set` that become due up to `end`.
    fn sweep(ledger: &mut Ledger<()>, set: &mut Values, end: Instant) {
        while let Some((at, domain, _)) = ledger.next_sweep().filter(|(at, ..)| *at <= end) {
            for value in ledger.stale(&domain, set, at) {
                let named = parse_mark(&ledger.prefix, &value).map(|(_, named)| named);
                assert!(named.is_none_or(|named| !set.contains(named)), "{value} goes before its value");
                set.remove(&value);
            }
            ledger.swept(&domain, at);
        }
    }

    #[test]
    fn own_values_go_after_the_order_and_foreign_ones_stay() {
        let now = Instant::now();
        let mut set = foreign();
        let mut one = ledger("", 1, now);
        order(&mut one, &mut set, "a", now);
        assert_eq!(one.next_sweep(), None, "the order needs its value");

        one.release(&domain(), now);
        sweep(&mut one, &mut set, now);
        assert_eq!((&set, one.dirty()), (&foreign(), Vec::new()));

        // Simulate a DNS write that takes effect only after the first cleanup of the TXT records.
        set.insert(one.mark(1, "a"));
        sweep(&mut one, &mut set, now + SETTLE_TIME);
        assert_eq!((set, one.text()), (foreign(), String::new()));
    }

    #[test]
    fn next_process_removes_the_values_at_once() {
        let now = Instant::now();
        let mut set = foreign();
        let mut killed = ledger("", 1, now);
        order(&mut killed, &mut set, "a", now);

        sweep(&mut ledger(&format!("damaged line\n{}", killed.text()), 2, now), &mut set, now);
        assert_eq!(set, foreign());
    }

    #[test]
    fn values_of_another_balancer_stay_as_long_as_its_order_can_take() {
        for value in ["a", "b"] {
            let now = Instant::now();
            let mut set = foreign();
            let mut dead = ledger("", 1, now);
            let mut other = ledger("", 2, now);
            order(&mut dead, &mut set, "a", now);
            let before = set.clone();

            order(&mut other, &mut set, value, now);
            other.release(&domain(), now);
            sweep(&mut other, &mut set, now + ORDER_TIMEOUT);
            assert!(set.is_superset(&before) && !set.contains("b"), "{set:?}");

            sweep(&mut other, &mut set, now + MARK_LIFETIME);
            assert_eq!((set, other.next_sweep()), (foreign(), None));
        }
    }

    #[test]
    fn shared_value_keeps_a_mark_if_two_balancers_sweep_at_once() {
        let now = Instant::now();
        let mut set = foreign();
        let mut both = [1, 2].map(|writer| ledger("", writer, now));
        both.iter_mut().for_each(|one| order(one, &mut set, "a", now));

        let read = set.clone();
        for one in &mut both {
            one.release(&domain(), now);
            one.stale(&domain(), &read, now).iter().for_each(|value| _ = set.remove(value));
            one.swept(&domain(), now);
        }

        sweep(&mut both[0], &mut set, now + MARK_LIFETIME);
        assert_eq!(set, foreign());
    }

    #[test]
    fn failing_sweeps_and_domains_are_bounded() {
        let now = Instant::now();
        let mut one = ledger("", 1, now);
        for number in 0..DOMAINS_MAX + 5 {
            let domain = format!("a{number}.de").parse().unwrap();
            one.claim(&domain, (), now);
            one.release(&domain, now);
        }

        assert_eq!(one.dirty().len(), DOMAINS_MAX);

        let mut one = ledger("1 example.com", 1, now);
        let mut last = now;
        while let Some((at, domain, _)) = one.next_sweep() {
            one.failed(&domain, None, at);
            last = at;
        }
        assert_eq!((last - now).as_secs() / 86_400, 29);
    }

    #[test]
    fn format_of_challenges() {
        use scrimp_model::testing::{Growth, check_text};
        let read = |text: &str| Ledger::<()>::new(&"shop".parse().unwrap(), text, 1, Instant::now());
        let ledger = read("ab a.example\n");
        check_text("state-challenges", Growth::Lines, &ledger.text(), |text| {
            Some(read(text).text()).filter(|text| !text.is_empty())
        });
        check_text("dns-challenge-mark", Growth::Never, &ledger.mark(7, "value"), |text| {
            parse_mark(&ledger.prefix, text).map(|(writer, value)| (writer, value.to_owned()))
        });
    }
}
