//! Decides when an alert begins and ends, which balancer sends, and when. This module does no I/O.
//!
//! - Any balancer raises an alert when a subject has had a problem for the duration of the setting `after`. Any
//!   balancer ends the alert when no balancer has had that problem for `after`. Both steps are recorded in the shared
//!   [`Ledger`], so they survive a crash of the sender.
//! - A recovery also needs [`Evidence`]: the thing that the alert waits for ([`Awaited`]) must be there. While it is missing,
//!   the alert stays open and the status shows it. Only the user can end such an alert, and no message is sent for that.
//! - If a problem returns within `after`, the durations of its occurrences add up.
//! - A balancer that has lost all other balancers, and reaches no backend on another machine, may itself be cut off
//!   from the network. Until it has reached the webhook, it counts only the problems of its own parts.
//! - The sender is the balancer with the lowest name that is not silent. It posts the due messages, and records them in
//!   the ledger afterwards. So a sender that dies in between causes a duplicate message, but never a lost one.
//! - If two balancers cannot reach each other, a third one that reaches both becomes the sender and ends the alerts.

#[cfg(test)]
mod simulation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use scrimp_model::alert::{
    ALERTS_MAX, Alert, AlertId, AlertState, Awaited, Ledger, MESSAGES_PER_HOUR, News, Subject, SubjectSet,
};
use scrimp_model::backoff::Backoff;
use scrimp_model::member::NodeId;
use scrimp_model::name::NodeName;
use scrimp_model::share::{KeyOwner, Owner, keep_fairly};
use scrimp_report::problem::Finding;

use crate::evidence::Evidence;
use crate::message::Message;

/// Timeout of one request to the webhook.
pub(crate) const POST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that a new process needs to rediscover its problems and the other balancers. During this time it neither ends
/// nor sends alerts from before its start, because the process that it has replaced may still be posting them.
const SETTLE: Duration = POST_TIMEOUT.saturating_add(Duration::from_secs(1));

/// Delay before an alert message is posted to the webhook. It lets the other balancers learn of the alert first, and
/// lets alerts with a common cause share one message.
const GATHER: Duration = Duration::from_secs(1);

/// Maximum wait for a balancer that responds to the gossip, but whose alert state does not arrive or does not change.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time between two updates. A longer gap means that this process was suspended, so its observations are stale.
const UPDATE_GAP_MAX: Duration = Duration::from_secs(10);

/// Minimum time for which a site must have had a problem for the loss of its route to count as a continuing outage. The
/// route of a dead site expires only 60 s after its last backend has left, so a route that disappears sooner was
/// removed or renamed on purpose.
const ROUTE_LOST_AFTER: Duration = Duration::from_secs(50);

/// Time for which a thing must stay [`Evidence::Retired`] before its alert ends. A machine that starts lists its workers
/// only once they run, so they look deleted for a moment.
const RETIRED_AFTER: Duration = Duration::from_secs(5);

/// Backoff between the retries of a failed post.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(5));

/// Number of failed posts to the webhook after which another balancer takes over sending the alerts. With backoff, 5
/// attempts take 15 s.
const FAILURES_PER_TURN: u32 = 5;

/// Once the ledger (the alert list that all balancers share) has this many alerts, further problems are combined into
/// one overflow alert. The remaining space is reserved for alerts that other balancers raise.
const RAISED_MAX: usize = ALERTS_MAX * 3 / 4;

/// Once the ledger (the alert list that all balancers share) has this many alerts, even further outages are combined
/// into one overflow alert. It is higher than [`RAISED_MAX`], so that lesser problems cannot crowd out an outage.
const OUTAGES_MAX: usize = ALERTS_MAX - 1;

/// Maximum number of subjects that are remembered after their problems have gone, in case the problems return. Also
/// the maximum number of missing sites and workers that wait for an alert.
const REMEMBERED_MAX: usize = 4096;

/// The current time, by two clocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Now {
    /// The time since the start of this process, by a monotonic clock.
    pub(crate) uptime: Duration,
    /// The wall-clock time since 1970. It is used only for the hourly limit of messages.
    pub(crate) clock: Duration,
}

/// Another balancer that still responds to the gossip.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) name: NodeName,
    pub(crate) id: NodeId,
    pub(crate) is_ready: bool,
    /// The alert state that the peer shares. `None` until it has arrived.
    pub(crate) state: Option<AlertState>,
}

/// The cluster as this balancer sees it now.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) now: Now,
    /// The setting `lb.alerts.after`: how long a problem must last, or be gone, before a message is due.
    pub(crate) after: Duration,
    /// Whether this balancer has a webhook and is not stopping.
    pub(crate) can_send: bool,
    /// Whether this balancer has a webhook, or knows another balancer with a webhook.
    pub(crate) has_sender: bool,
    /// The uptime at which a probe last reached the webhook.
    pub(crate) webhook_reached: Option<Duration>,
    /// Whether a backend on another machine responds to this balancer.
    pub(crate) reaches_remote_backend: bool,
    pub(crate) is_ready: bool,
    /// The problems that this balancer currently reports in its status, limited to the kinds that can cause an alert.
    pub(crate) findings: Vec<Finding>,
    /// The evidence about each site, backend, worker and automatic certificate that this balancer knows.
    pub(crate) evidence: BTreeMap<Awaited, Evidence>,
    pub(crate) peers: Vec<Peer>,
}

/// The problems that this balancer currently sees with one alert subject, such as a site or a balancer.
#[derive(Debug)]
struct Ongoing {
    /// The process uptime since which the alert subject (such as a site) has had problems without interruption.
    since: Duration,
    /// How long the subject has had problems, including the time before short breaks. An alert is raised when this
    /// reaches the setting `after`.
    lasted: Duration,
    /// The descriptions of the problems, for the text of the alert. Omits problems that are so new that they may still
    /// be transient.
    sentences: Vec<String>,
    /// The thing that the first of the problems waits for.
    awaited: Awaited,
    /// The owner of the first of the problems.
    owner: Owner,
}

/// A subject whose problems have ended recently. If they return within the setting `after`, their durations add up.
#[derive(Debug)]
struct Break {
    /// The uptime at which the subject last had a problem.
    since: Duration,
    /// How long the problems had lasted in total when they last disappeared: see [`Ongoing::lasted`].
    lasted: Duration,
    owner: Owner,
}

/// An alert that is about to be raised.
#[derive(Debug)]
struct NewAlert {
    subject: Subject,
    text: String,
    awaited: Awaited,
    /// The key whose share of the ledger the alert takes.
    key: KeyOwner,
}

/// The uptimes of the latest observations about an open alert. They decide when the alert ends.
#[derive(Debug, Clone, Copy)]
struct LastSeen {
    /// The last time at which any balancer saw the problem that the alert is about.
    present: Duration,
    /// The last time at which the thing that the alert waits for was not [`Evidence::Seen`].
    missing: Duration,
    /// The last time at which that thing was not [`Evidence::Retired`].
    wanted: Duration,
    /// Whether this process has seen the problem itself, so that it can tell when the problem is over.
    is_witness: bool,
    /// Whether the site has responded since `present`: see [`Awaited::Response`].
    has_responded: bool,
    /// Whether the alert is open only for lack of evidence: no balancer sees its problem any more.
    is_unresolved: bool,
    /// Whether `is_unresolved` has been set at any time since the alert was raised.
    was_unresolved: bool,
}

/// The messages that are due but not sent yet.
#[derive(Debug, Default)]
struct Waiting {
    due: Vec<(Subject, News)>,
    /// The uptime at which the first of these messages became due. Posting waits briefly from then on, to batch
    /// messages.
    since: Duration,
    /// The process uptime at which the list of unsent alert messages last changed.
    changed: Duration,
}

/// The alerts of one balancer.
#[derive(Debug)]
pub(crate) struct Core {
    name: NodeName,
    id: NodeId,
    random: fastrand::Rng,
    state: AlertState,
    ongoing: BTreeMap<Subject, Ongoing>,
    breaks: BTreeMap<Subject, Break>,
    /// The key that has caused each alert of the ledger, if this process has seen its problem.
    keys: BTreeMap<Subject, KeyOwner>,
    /// The subjects without an alert of their own that the overflow alert has reported.
    overflowed: BTreeSet<Subject>,
    open: BTreeMap<Subject, LastSeen>,
    waiting: Waiting,
    /// The subjects of the alerts that already existed when this process started, or resumed after being suspended.
    /// These alerts are neither sent nor resolved until `settled_at`, when the set is cleared.
    restored: BTreeSet<Subject>,
    settled_at: Duration,
    updated_at: Duration,
    /// The process uptime since which this balancer has reached neither another balancer nor a backend on another
    /// machine. Set only while some balancer is reported as unresponsive, so it stays `None` in a cluster of one
    /// machine.
    alone_since: Option<Duration>,
    is_cut_off: bool,
    /// Whether this balancer currently sees problems that do not fit into the ledger.
    has_overflow: bool,
    is_posting: bool,
    last_news: Option<News>,
    /// Number of posts that have failed in a row.
    failures: u32,
    retry_at: Duration,
}

impl Core {
    /// Creates the alerting state at uptime 0, with the list of alerts that was `saved` before the restart. `seed` must
    /// be random.
    pub(crate) fn new(name: NodeName, id: NodeId, saved: &Ledger, clock: Duration, seed: u64) -> Self {
        let mut core = Self {
            name,
            id,
            random: fastrand::Rng::with_seed(seed),
            state: AlertState::default(),
            ongoing: BTreeMap::new(),
            breaks: BTreeMap::new(),
            keys: BTreeMap::new(),
            overflowed: BTreeSet::new(),
            open: BTreeMap::new(),
            waiting: Waiting::default(),
            restored: BTreeSet::new(),
            settled_at: Duration::ZERO,
            updated_at: Duration::ZERO,
            alone_since: None,
            is_cut_off: false,
            has_overflow: false,
            is_posting: false,
            last_news: None,
            failures: 0,
            retry_at: Duration::ZERO,
        };

        core.merge(saved, clock);
        core.settle(Duration::ZERO);
        core
    }

    /// Returns the alert state to share with the other balancers. The caller must save the state's ledger (its list of
    /// alerts) whenever the ledger changes.
    pub(crate) fn state(&self) -> &AlertState {
        &self.state
    }

    /// Merges the alerts that another process has saved into this balancer's ledger (its list of alerts).
    pub(crate) fn merge(&mut self, saved: &Ledger, clock: Duration) {
        self.state.ledger.merge(saved, clock);
    }

    /// Whether the alerts from before this process started are still on hold: neither sent nor resolved. Meanwhile the
    /// process that this one replaces may still save alerts, so the caller should keep merging the saved file.
    pub(crate) fn is_settling(&self) -> bool {
        !self.restored.is_empty()
    }

    /// Whether there is neither a problem nor an alert.
    pub(crate) fn is_idle(&self) -> bool {
        self.ongoing.is_empty() && self.state.ledger.alerts().is_empty()
    }

    /// Whether the last post has failed, and a message still waits.
    pub(crate) fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Whether this balancer has lost all other machines, and has not reached the webhook since. The caller should
    /// probe the webhook as soon as this becomes true.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_cut_off
    }

    /// Returns the open alerts whose problem has disappeared without a recovery. The status must show them.
    pub(crate) fn unresolved(&self) -> impl Iterator<Item = &Alert> {
        let is_unresolved = |alert: &&Alert| self.open.get(&alert.subject).is_some_and(|last| last.is_unresolved);
        self.state.ledger.alerts().iter().filter(is_unresolved)
    }

    /// Ends the [unresolved](Core::unresolved) alerts with this `id` without a message, and returns their subject. Returns
    /// `None` if there are none.
    pub(crate) fn forget(&mut self, id: AlertId) -> Option<Subject> {
        let subjects = self.unresolved().map(|alert| alert.subject.clone());
        let mut subjects: Vec<_> = subjects.filter(|subject| subject.id() == id).collect();

        for subject in &subjects {
            self.state.ledger.forget(subject);
        }
        subjects.pop()
    }

    /// Forgets the failed posts, so that the next one is made at once.
    pub(crate) fn reset_backoff(&mut self) {
        self.failures = 0;
        self.retry_at = Duration::ZERO;
    }

    /// Raises and ends alerts according to the current view. Call this at least once a second. Returns a message to
    /// post, whose outcome must be passed to [`Core::posted`].
    pub(crate) fn update(&mut self, view: &View) -> Option<Message> {
        let uptime = view.now.uptime;
        let previous_update = std::mem::replace(&mut self.updated_at, uptime);
        let was_suspended = uptime.saturating_sub(previous_update) > UPDATE_GAP_MAX;
        if was_suspended {
            self.settle(uptime);
        } else if uptime >= self.settled_at {
            self.restored.clear();
        }

        for state in view.peer_states() {
            self.state.ledger.merge(&state.ledger, view.now.clock);
        }

        self.track_isolation(view);
        self.track_problems(view, previous_update);
        self.raise_alerts(view);
        self.state.present = self.subjects_with_problems();
        self.state.hears = view.peers.iter().map(|peer| peer.id).collect();
        self.end_alerts(view);
        if !view.has_sender {
            self.drop_unsent();
        }
        self.track_waiting(uptime);

        // The balancer with the lowest rank sends the alerts. Raise this one's rank after repeated failed posts, or if
        // it cannot reach all balancers, so that another one takes over.
        let rank = self.failures / FAILURES_PER_TURN + u32::from(self.misses_a_balancer(view));
        self.state.rank = view.can_send.then_some(rank);
        let is_chosen = self.is_chosen(view);
        self.state.is_sender = is_chosen || self.is_posting;
        if !is_chosen || !self.may_post(view) {
            return None;
        }

        let message = self.next_message(view.now)?;
        self.is_posting = true;
        Some(message)
    }

    /// Records the outcome of a post: an accepted message goes into the ledger, and a failed one is retried with
    /// backoff.
    pub(crate) fn posted(&mut self, message: &Message, is_accepted: bool, now: Now) {
        self.is_posting = false;

        if is_accepted {
            self.state.ledger.delivered(message.news, &message.alerts, now.clock, || self.random.u32(..));
            self.last_news = Some(message.news);
            self.reset_backoff();
        } else {
            self.retry_at = now.uptime + RETRY.delay(self.failures);
            self.failures = self.failures.saturating_add(1);
        }
    }

    /// Forgets which problems this process has observed, and neither sends nor resolves the existing alerts for
    /// [`SETTLE`] from `uptime` on. Called at the start, and after the process was suspended.
    fn settle(&mut self, uptime: Duration) {
        self.ongoing.clear();
        self.breaks.clear();
        self.open.clear();
        self.waiting = Waiting::default();

        self.restored = self.state.ledger.alerts().iter().map(|alert| alert.subject.clone()).collect();
        self.settled_at = uptime + SETTLE;
    }

    /// Returns the subjects of the alerts whose problem this balancer currently sees. Includes the alerts that were
    /// just restored after a restart, because their problems may not have been rediscovered yet.
    fn subjects_with_problems(&self) -> BTreeSet<Subject> {
        let has_problem = |alert: &&Alert| self.sees_problem(alert) || self.restored.contains(&alert.subject);
        self.state.ledger.alerts().iter().filter(has_problem).map(|alert| alert.subject.clone()).collect()
    }

    /// Whether this balancer currently sees the problem that `alert` is about.
    fn sees_problem(&self, alert: &Alert) -> bool {
        match alert.awaited() {
            Some(Awaited::Overflow(_)) => self.has_overflow,
            _ => self.ongoing.contains_key(&alert.subject),
        }
    }

    /// Whether a peer is in contact with a balancer that this balancer cannot reach. If so, this balancer's view is
    /// incomplete: the unreachable one may still see an alert's problem, or be the one that sends the alerts.
    fn misses_a_balancer(&self, view: &View) -> bool {
        let mut heard_by_peers = view.peer_states().flat_map(|state| &state.hears);
        heard_by_peers.any(|id| *id != self.id && !self.state.hears.contains(id))
    }

    /// Updates whether this balancer may be cut off from the network.
    fn track_isolation(&mut self, view: &View) {
        let is_silent_balancer = |finding: &Finding| matches!(finding.subject, Subject::Balancer(_));
        let is_alone =
            view.peers.is_empty() && !view.reaches_remote_backend && view.findings.iter().any(is_silent_balancer);

        self.alone_since = is_alone.then_some(self.alone_since.unwrap_or(view.now.uptime));
        self.is_cut_off = view.can_send && self.alone_since.is_some_and(|since| view.webhook_reached < Some(since));
    }

    /// Records the current problems, and how long each has lasted. `previous_update` is the uptime of the last update.
    fn track_problems(&mut self, view: &View, previous_update: Duration) {
        let uptime = view.now.uptime;
        self.breaks.retain(|_, gap| uptime < gap.since + view.after);

        // A problem that continues, or returns after a short break, keeps the time that it has already lasted.
        let mut earlier = std::mem::take(&mut self.ongoing);
        for Finding { subject, awaited, owner, sentence, is_tentative } in &view.findings {
            let (since, lasted) = match earlier.remove(subject) {
                Some(ongoing) => (ongoing.since, ongoing.lasted),
                None => (uptime, self.breaks.remove(subject).map_or(Duration::ZERO, |gap| gap.lasted)),
            };

            let first = Ongoing { since, lasted, sentences: Vec::new(), awaited: awaited.clone(), owner: *owner };
            let ongoing = self.ongoing.entry(subject.clone()).or_insert(first);
            if !is_tentative {
                ongoing.sentences.push(sentence.clone());
            }
        }

        // The problems that remain in `earlier` have disappeared since the last update. If that is only because a
        // site's route or the problem of a lost worker has expired, keep the problem until it has caused an alert.
        let mut missing = Vec::new();
        let mut breaks = Vec::from_iter(std::mem::take(&mut self.breaks));
        for (subject, ongoing) in earlier {
            let is_still_missing = matches!(ongoing.awaited, Awaited::Site(_) | Awaited::Worker(..))
                && view.evidence_of(&ongoing.awaited) == Evidence::Missing
                && uptime >= ongoing.since + ROUTE_LOST_AFTER
                && self.open_alert(&subject).is_none();
            if is_still_missing {
                missing.push((subject, ongoing));
            } else {
                breaks.push((subject, Break { since: previous_update, lasted: ongoing.lasted, owner: ongoing.owner }));
            }
        }

        // A backend can invent any number of sites, so limit how many are remembered.
        keep_fairly(&mut missing, REMEMBERED_MAX, |(_, ongoing)| ongoing.owner);
        keep_fairly(&mut breaks, REMEMBERED_MAX, |(_, gap)| gap.owner);
        self.ongoing.extend(missing);
        self.breaks.extend(breaks);

        // A balancer that is cut off from the network cannot tell whether other machines have failed. So only its local
        // problems accumulate time towards an alert.
        for (subject, ongoing) in &mut self.ongoing {
            if !self.is_cut_off || matches!(subject, Subject::Part(..)) {
                ongoing.lasted += uptime.saturating_sub(previous_update.max(ongoing.since));
            }
        }
    }

    fn open_alert(&self, subject: &Subject) -> Option<&Alert> {
        self.state.ledger.get(subject).filter(|alert| !alert.is_over())
    }

    /// Whether the open alert of `subject` has outlasted its problem, and `ongoing` is about something else, such as
    /// another page of the site. Such an alert can stay open for weeks, so it must not suppress the new message.
    fn is_another_problem(&self, subject: &Subject, ongoing: &Ongoing) -> bool {
        let was_unresolved = self.open.get(subject).is_some_and(|last| last.was_unresolved);

        // Two observers are only two balancers that find the same problem.
        match self.state.ledger.get(subject).and_then(Alert::awaited) {
            Some(Awaited::Observer(_)) if matches!(ongoing.awaited, Awaited::Observer(_)) => false,
            awaited => was_unresolved && awaited.as_ref() != Some(&ongoing.awaited),
        }
    }

    /// Returns the alert that `subject` needs now. Returns `None` if its problems have not lasted for the setting
    /// `after`, or if an open alert already covers them.
    fn new_alert(&self, subject: &Subject, ongoing: &Ongoing, view: &View) -> Option<NewAlert> {
        let open = self.open_alert(subject);
        let is_lasting = ongoing.lasted >= view.after && !ongoing.sentences.is_empty();
        let is_news = open.is_none() || self.is_another_problem(subject, ongoing);
        if !is_lasting || !is_news {
            return None;
        }

        // An alert that replaces an open one still waits for the recovery that has not been seen.
        let awaited = open.and_then(Alert::awaited).unwrap_or_else(|| ongoing.awaited.clone());
        Some(NewAlert { subject: subject.clone(), text: ongoing.sentences.join("; "), awaited, key: ongoing.owner.key })
    }

    /// Raises an alert for each subject that needs one. The subjects that do not fit into the ledger share the overflow
    /// alert.
    fn raise_alerts(&mut self, view: &View) {
        self.track_keys();
        let new: Vec<_> =
            self.ongoing.iter().filter_map(|(subject, ongoing)| self.new_alert(subject, ongoing, view)).collect();

        let mut left_out = BTreeMap::new();
        for NewAlert { subject, text, awaited, key } in new {
            if self.has_room(&subject, key) {
                self.keys.insert(subject.clone(), key);
                self.open.remove(&subject);
                self.raise(subject, &text, awaited, view);
            } else {
                left_out.insert(subject, key);
            }
        }

        self.has_overflow = !left_out.is_empty();
        self.raise_overflow(&left_out, view);
    }

    /// Raises the overflow alert for the subjects that were `left_out` of the ledger, and again for each later one.
    /// Otherwise a backend that keeps this alert open would hide all problems that follow.
    fn raise_overflow(&mut self, left_out: &BTreeMap<Subject, KeyOwner>, view: &View) {
        self.overflowed.retain(|subject| left_out.contains_key(subject));
        let open = self.open_alert(&overflow());
        let is_new = |subject: &&Subject| open.is_none() || !self.overflowed.contains(*subject);

        // The text has room for only a few subjects, so it begins with one of each key.
        let mut keys = BTreeSet::new();
        let new = left_out.keys().filter(is_new);
        let (first, rest): (Vec<&Subject>, Vec<&Subject>) = new.partition(|subject| keys.insert(left_out[*subject]));

        // Do not replace a text that the user has not got yet.
        let is_unsent = open.is_some_and(|alert| alert.due().is_some());
        if first.is_empty() || is_unsent {
            return;
        }

        // Another balancer, or the previous process, may have reported the same subjects.
        let is_reported = match open.and_then(Alert::awaited) {
            Some(Awaited::Overflow(reported)) => first.iter().all(|subject| reported.contains(subject)),
            _ => false,
        };
        if !is_reported {
            let subjects = [first, rest].concat();
            let names: Vec<String> = subjects.iter().map(ToString::to_string).collect();
            self.raise(overflow(), &names.join(", "), Awaited::Overflow(SubjectSet::of(&subjects)), view);
        }
        self.overflowed = left_out.keys().cloned().collect();
    }

    /// Updates which key has caused each alert of the ledger, including the alerts that other balancers have raised.
    fn track_keys(&mut self) {
        let key_of = |alert: &Alert| {
            let current = self.ongoing.get(&alert.subject).map(|ongoing| ongoing.owner.key);
            let key = self.keys.get(&alert.subject).copied().or(current)?;
            Some((alert.subject.clone(), key))
        };
        self.keys = self.state.ledger.alerts().iter().filter_map(key_of).collect();
    }

    /// Whether the ledger has room for an alert about `subject` that `key` has caused.
    ///
    /// An open alert cannot be evicted for another key, because its recovery must be reported. So a key gets an alert
    /// only while it has fewer than there are free entries: at most half of the room that the others leave. Its outages
    /// are counted apart from its lesser problems.
    fn has_room(&self, subject: &Subject, key: KeyOwner) -> bool {
        if self.state.ledger.get(subject).is_some() {
            return true;
        }

        let limit = if subject.is_outage() { OUTAGES_MAX } else { RAISED_MAX };
        let free = limit.saturating_sub(self.state.ledger.alerts().len());
        let of_key = self.keys.iter().filter(|(_, other)| **other == key);
        let own = of_key.filter(|(other, _)| other.is_outage() == subject.is_outage()).count();
        own < free
    }

    fn raise(&mut self, subject: Subject, text: &str, awaited: Awaited, view: &View) {
        let known = self.known_balancers(view);
        let text = format!("{text} (seen by {})", self.name).into();
        self.state.ledger.raise(subject, text, awaited, &Vec::from_iter(&known), self.random.u32(..));
    }

    /// Returns the balancers that run or are silent. None of them replaces another one by becoming ready.
    fn known_balancers(&self, view: &View) -> BTreeSet<NodeName> {
        let subjects = self.ongoing.keys().chain(self.state.ledger.alerts().iter().map(|alert| &alert.subject));
        let silent = subjects.filter_map(|subject| match subject {
            Subject::Balancer(name) => Some(name),
            _ => None,
        });

        let running = view.peers.iter().map(|peer| &peer.name).chain([&self.name]);
        running.chain(silent).cloned().collect()
    }

    /// Returns what this balancer knows about the thing that `alert` waits for.
    fn evidence(&self, alert: &Alert, last: &LastSeen, view: &View) -> Evidence {
        let is_running = |name: &NodeName| *name == self.name || view.peers.iter().any(|peer| peer.name == *name);
        let ready = view.ready(&self.name);
        let is_replaced = ready.iter().any(|name| !alert.was_known(name));

        // Only a balancer itself can see that one of its parts has recovered. Its replacement has other parts.
        if matches!(&alert.subject, Subject::Part(_, name) if !is_running(name)) {
            return if is_replaced { Evidence::Retired } else { Evidence::Missing };
        }

        let seen_if = |is_seen| if is_seen { Evidence::Seen } else { Evidence::Missing };
        match alert.awaited() {
            Some(Awaited::Overflow(_)) => seen_if(last.is_witness),
            Some(Awaited::Balancer(name)) => seen_if(ready.contains(&&name) || is_replaced),
            Some(Awaited::Observer(name)) => seen_if(last.is_witness || is_running(&name) || is_replaced),
            Some(Awaited::Response(site)) => match view.evidence_of(&Awaited::Site(site)) {
                Evidence::Seen => seen_if(last.has_responded),
                other => other,
            },
            Some(page @ Awaited::Page(_)) => match alert.subject.awaited().map(|site| view.evidence_of(&site)) {
                Some(Evidence::Retired) => Evidence::Retired,
                _ => view.evidence_of(&page),
            },
            // A certificate is needed as long as a route has its name. Without an outage, a route ends only if the user
            // changes its site.
            Some(certificate @ Awaited::Certificate(_)) if !view.evidence.contains_key(&certificate) => {
                let has_outage = self.state.ledger.alerts().iter().any(|other| other.subject.is_outage());
                if has_outage { Evidence::Missing } else { Evidence::Retired }
            }
            Some(other) => view.evidence_of(&other),
            None => Evidence::Missing,
        }
    }

    /// Whether `alert` waits for a site that has an outage now. The site's lesser problems may disappear during the
    /// outage, and their alerts must not be resolved because of that.
    fn is_hidden_by_outage(&self, alert: &Alert) -> bool {
        let site = alert.subject.awaited().or_else(|| alert.awaited());
        let Some(Awaited::Site(name)) = site else { return false };

        let mut outages = self.ongoing.keys().filter(|other| other.is_outage());
        outages.any(|other| matches!(other, Subject::Site(site, _) if *site == name))
    }

    /// Updates the observations about an open alert.
    fn observe(&self, alert: &Alert, last: &mut LastSeen, view: &View) {
        let uptime = view.now.uptime;
        let subject = &alert.subject;

        let is_found_here = self.sees_problem(alert);
        let is_found = is_found_here
            || self.is_hidden_by_outage(alert)
            || view.peer_states().any(|state| state.present.contains(subject));
        last.is_witness |= is_found_here;
        if is_found || self.state.present.contains(subject) || self.misses_a_balancer(view) {
            last.present = uptime;
            last.has_responded = false;
        }
        if let Some(response @ Awaited::Response(_)) = alert.awaited() {
            last.has_responded |= view.evidence_of(&response) == Evidence::Seen;
        }

        let evidence = self.evidence(alert, last, view);
        last.is_unresolved = evidence == Evidence::Missing && !is_found;
        last.was_unresolved |= last.is_unresolved;
        if evidence != Evidence::Seen {
            last.missing = uptime;
        }
        if evidence != Evidence::Retired {
            last.wanted = uptime;
        }
    }

    /// Ends the alerts whose subjects have recovered, and forgets those whose subjects the user has retired.
    fn end_alerts(&mut self, view: &View) {
        let uptime = view.now.uptime;
        let mut last_seen = std::mem::take(&mut self.open);
        let open: Vec<Alert> = self.state.ledger.alerts().iter().filter(|alert| !alert.is_over()).cloned().collect();

        for alert in open {
            let subject = &alert.subject;
            let mut last = last_seen.remove(subject).unwrap_or_else(|| LastSeen::new(uptime));
            self.observe(&alert, &mut last, view);

            // A peer reports that it sees an alert's problem only after it has learned of the alert. So conclude that
            // no peer sees the problem only once all peers know the alert, or after a timeout.
            let is_overdue = uptime >= last.present + view.after + PEER_TIMEOUT;
            let is_gone = is_overdue || view.peers.iter().all(|peer| peer.knows(&alert));

            let has_recovered = is_gone && uptime >= last.present.max(last.missing) + view.after;
            let is_retired = is_gone && uptime >= last.present.max(last.wanted) + RETIRED_AFTER;
            if has_recovered {
                self.state.ledger.end(subject);
            } else if is_retired {
                self.state.ledger.forget(subject);
            } else {
                self.open.insert(alert.subject, last);
            }
        }
    }

    /// Drops the alerts that have ended before they were announced. Without a webhook they would fill the ledger.
    fn drop_unsent(&mut self) {
        let unsent = self.due().filter(|(alert, news)| alert.is_over() && *news == News::Problem);
        let subjects: Vec<Subject> = unsent.map(|(alert, _)| alert.subject.clone()).collect();

        for subject in &subjects {
            self.state.ledger.forget(subject);
        }
    }

    fn due(&self) -> impl Iterator<Item = (&Alert, News)> {
        self.state.ledger.alerts().iter().filter_map(|alert| Some((alert, alert.due()?)))
    }

    /// Updates the list of due messages, and the times since which they have waited.
    fn track_waiting(&mut self, uptime: Duration) {
        let due: Vec<_> = self.due().map(|(alert, news)| (alert.subject.clone(), news)).collect();
        if due.is_empty() {
            self.reset_backoff();
        }

        if due != self.waiting.due {
            let has_older_message = due.iter().any(|message| self.waiting.due.contains(message));
            let since = if has_older_message { self.waiting.since } else { uptime };
            self.waiting = Waiting { due, since, changed: uptime };
        }
    }

    /// Whether the list of unsent alert messages is not empty and has not changed for [`PEER_TIMEOUT`]. If so, this
    /// balancer stops waiting for another balancer to send them.
    fn is_stuck(&self, view: &View) -> bool {
        !self.waiting.due.is_empty() && view.now.uptime >= self.waiting.changed + PEER_TIMEOUT
    }

    /// Whether this balancer is elected to send the alerts: it has the lowest election rank, with ties broken by name.
    /// Once messages are overdue, peers that have not learned of those alerts are left out of the election, because
    /// they cannot send them.
    fn is_chosen(&self, view: &View) -> bool {
        let Some(rank) = self.state.rank else { return false };

        let comes_first = |peer: &&Peer| {
            let other = peer.state.as_ref().and_then(|state| state.rank);
            other.is_some_and(|other| (other, &peer.name, peer.id) < (rank, &self.name, self.id))
        };
        let is_unaware = |peer: &Peer| self.is_stuck(view) && !self.due().all(|(alert, _)| peer.knows(alert));

        view.peers.iter().filter(comes_first).all(is_unaware)
    }

    /// Whether this balancer may post to the webhook now. To avoid duplicates, it waits for each peer that may still be
    /// posting, unless the messages have already waited for too long.
    fn may_post(&self, view: &View) -> bool {
        let may_be_posting = |peer: &Peer| peer.state.as_ref().is_none_or(|state| state.is_sender);

        !self.is_posting
            && !self.is_settling()
            && view.now.uptime >= self.retry_at.max(self.waiting.since + GATHER)
            && (self.is_stuck(view) || !view.peers.iter().any(may_be_posting))
    }

    /// Returns the next message, or `None` if none is due or the hourly limit is reached. Messages about problems and
    /// about recoveries alternate. The first message about an outage ignores both the limit and the alternation.
    fn next_message(&self, now: Now) -> Option<Message> {
        let sent = self.state.ledger.messages_in_last_hour(now.clock);
        let is_new_outage =
            |(alert, news): (&Alert, News)| news == News::Problem && alert.subject.is_outage() && !alert.is_relapse;

        let news = if self.due().any(is_new_outage) {
            News::Problem
        } else if sent >= MESSAGES_PER_HOUR {
            return None;
        } else {
            self.due().map(|(_, news)| news).min_by_key(|news| (Some(*news) == self.last_news, *news as u8))?
        };

        let alerts = self.due().filter(|(_, due)| *due == news).map(|(alert, _)| alert.clone()).collect();
        Some(Message { news, alerts, reaches_limit: sent + 1 >= MESSAGES_PER_HOUR })
    }
}

impl LastSeen {
    fn new(uptime: Duration) -> Self {
        Self {
            present: uptime,
            missing: uptime,
            wanted: uptime,
            is_witness: false,
            has_responded: false,
            is_unresolved: false,
            was_unresolved: false,
        }
    }
}

impl View {
    fn evidence_of(&self, awaited: &Awaited) -> Evidence {
        self.evidence.get(awaited).copied().unwrap_or(Evidence::Missing)
    }

    /// Returns the alert states that have arrived from the peers.
    fn peer_states(&self) -> impl Iterator<Item = &AlertState> {
        self.peers.iter().filter_map(|peer| peer.state.as_ref())
    }

    /// Returns the names of the ready balancers, including this balancer, whose name is `own`.
    fn ready<'a>(&'a self, own: &'a NodeName) -> Vec<&'a NodeName> {
        let others = self.peers.iter().filter(|peer| peer.is_ready).map(|peer| &peer.name);
        others.chain(self.is_ready.then_some(own)).collect()
    }
}

impl Peer {
    fn knows(&self, alert: &Alert) -> bool {
        self.state.as_ref().is_some_and(|state| state.ledger.knows(alert))
    }
}

/// Returns the subject of the overflow alert: the single alert that stands for all further problems once the list of
/// alerts is full.
fn overflow() -> Subject {
    Subject::Shared("further problems".to_owned().into())
}
