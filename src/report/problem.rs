//! The problems of this node, on one board. The status, the status page, the events, the log, the metric
//! `scrimp_problems` and the feedback to backends all read the board.
//!
//! A part of the node declares a [`Kind`] in the file that finds the problem, and sets all current problems of that
//! kind:
//!
//! ```text
//! const DISK_FULL: Kind = Kind::new("disk-full", Alerting::Local("disk"));
//!
//! DISK_FULL.set(is_full.then(|| Problem::new(path, format!("{path} is full")).with_fix("free some space")));
//! ```
//!
//! The log has one line when a problem appears and one when it is resolved, within the rate limits of [`changes`]. Like
//! the log, the board is global to the process, because a process runs only one node.

mod alerting;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use scrimp_model::Failure;
use scrimp_model::alert::Awaited;
use scrimp_model::app::Transport;
use scrimp_model::member::NodeId;
use scrimp_model::name::{NodeName, Port};
use scrimp_model::share::{Owner, keep_fairly};
use scrimp_sys::time::Time;
use scrimp_sys::watch::SendIfNew as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use self::alerting::{Alerting, Finding};
use crate::OfferProblem;
use crate::changes::{self, ChangeLog, Line};
use crate::events::EventLog;

/// Maximum number of problems of one kind that a node keeps. Further ones are only counted.
const KEPT_MAX: usize = 4096;

/// Maximum number of problems of one kind in a [`Summary`].
const SHOWN_MAX: usize = 10;

/// Maximum length of a problem's subject, text and suggested fix. Longer ones are truncated.
const TEXT_BYTES_MAX: usize = 2000;

/// How long the status shows a problem of [`Kind::note`].
const NOTE_SHOWN: Duration = Duration::from_secs(60);

/// Returns the global registry of this node's current problems.
#[must_use]
pub fn board() -> &'static Arc<Board> {
    static BOARD: LazyLock<Arc<Board>> = LazyLock::new(Arc::default);
    &BOARD
}

/// A kind of problem. Kinds are constants, so their number is limited. All problems of a kind must be set from one
/// place, because each call of [`Kind::set`] replaces them all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kind {
    name: &'static str,
    alerting: Alerting,
    /// How long a problem must last before it is logged. `None` if it is never logged.
    log_delay: Option<Duration>,
    /// How long a problem must last before the status shows it.
    show_delay: Duration,
}

impl Kind {
    /// Declares a kind whose problems are logged at once. `name` is the `kind` in JSON and in the metric. It must be
    /// unique. `alerting` says whether a lasting problem is sent to the user.
    #[must_use]
    pub const fn new(name: &'static str, alerting: Alerting) -> Self {
        Self { name, alerting, log_delay: Some(Duration::ZERO), show_delay: Duration::ZERO }
    }

    /// Logs only problems that last for `delay`. The status shows them at once.
    #[must_use]
    pub const fn logged_after(self, delay: Duration) -> Self {
        Self { log_delay: Some(delay), ..self }
    }

    /// Shows, counts and logs only problems that last for `delay`.
    #[must_use]
    pub const fn shown_after(self, delay: Duration) -> Self {
        Self { show_delay: delay, ..self.logged_after(delay) }
    }

    /// Keeps the problems out of the log and the events. Use it if their cause is already logged elsewhere.
    #[must_use]
    pub const fn not_logged(self) -> Self {
        Self { log_delay: None, ..self }
    }

    /// Replaces this node's current problems of this kind. See [`Board::set`].
    pub fn set(self, problems: impl IntoIterator<Item = Problem>) {
        board().set(self, problems);
    }

    /// Shows a single event, such as a refusal, as a problem for a minute. During that time, a further event is ignored
    /// if it has the same `subject`, or if 10 are already shown. So this is safe for events that an attacker can cause
    /// at will.
    pub fn note(self, subject: impl fmt::Display, problem: impl FnOnce() -> Problem) {
        board().note_at(self, &subject.to_string(), problem, Instant::now());
    }

    /// Marks all of this node's problems of this kind as resolved.
    pub fn clear(self) {
        self.set(None);
    }
}

/// Something that the operator should look at. It is displayed as `TEXT` or `TEXT. What to do: FIX`.
///
/// Write the text and the suggested fix as one short sentence each: at most 18 words, apart from a quoted error.
///
/// An error that comes with a suggested fix is a [`Failure`]. Wrap it with [`Failure::context`], and its suggested fix becomes that of
/// the problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    subject: String,
    text: String,
    fix: Option<String>,
    /// A hash of the value given to [`Problem::logged_again_with`]. The problem is logged again when it changes.
    revision: u64,
    impact: Option<Impact>,
    reporter: Option<NodeName>,
    /// The name by which alerts refer to this problem, if it differs from `subject`.
    alert_name: Option<String>,
    /// See [`Problem::awaits`].
    awaited: Option<Awaited>,
    /// Whether the status leaves the problem out. See [`Problem::quoted`] and [`Problem::unconfirmed`].
    is_hidden: bool,
    /// See [`Problem::owned_by`].
    owner: Owner,
}

impl Problem {
    /// Creates a problem. `subject` is the affected application, file, port or node. A problem with the same kind and
    /// subject as before is the same problem, even if its text has changed.
    #[must_use]
    pub fn new(subject: impl fmt::Display, failure: impl Into<Failure>) -> Self {
        let failure = failure.into();
        Self {
            subject: cut(subject.to_string()),
            text: cut(failure.description()),
            fix: failure.fix().map(|fix| cut(fix.to_owned())),
            revision: 0,
            impact: None,
            reporter: None,
            alert_name: None,
            awaited: None,
            is_hidden: false,
            owner: Owner::default(),
        }
    }

    /// Adds a suggested fix, unless the problem already has one from its [`Failure`].
    #[must_use]
    pub fn with_fix(self, fix: impl Into<String>) -> Self {
        Self { fix: self.fix.or_else(|| Some(cut(fix.into()))), ..self }
    }

    /// Makes the balancer notify the affected backends of the problem.
    #[must_use]
    pub fn with_impact(self, impact: Impact) -> Self {
        Self { impact: Some(impact), ..self }
    }

    /// Sets the name under which alerts refer to the problem, instead of its subject: for example `web` instead of `web
    /// on port 80`. See [`Alerting`].
    #[must_use]
    pub fn alerts_as(self, name: impl fmt::Display) -> Self {
        Self { alert_name: Some(cut(name.to_string())), ..self }
    }

    /// Sets what a balancer must see before it resolves the problem's alert. Use it if the problem also disappears when
    /// something else dies. `None` keeps the default: the site or balancer of the alert, or else the balancer that has
    /// found the problem.
    #[must_use]
    pub fn awaits(self, awaited: impl Into<Option<Awaited>>) -> Self {
        Self { awaited: awaited.into(), ..self }
    }

    /// If `is_quoted`, hides the problem from the status, because another problem quotes it as its cause. It is still
    /// logged and sent to the backends.
    #[must_use]
    pub fn quoted(self, is_quoted: bool) -> Self {
        Self { is_hidden: self.is_hidden || is_quoted, ..self }
    }

    /// If `is_unconfirmed`, hides the problem from the status, because this node has only just started, and the facts
    /// that would refute the problem may still arrive.
    #[must_use]
    pub fn unconfirmed(self, is_unconfirmed: bool) -> Self {
        Self { is_hidden: self.is_hidden || is_unconfirmed, ..self }
    }

    /// Counts the problem against the share of `owner` in the status, the log and the alerts. Use it for each problem
    /// that a backend can cause, so that it cannot hide the problems of other sites.
    #[must_use]
    pub fn owned_by(self, owner: Owner) -> Self {
        Self { owner, ..self }
    }

    /// Records that another node has reported the problem.
    #[must_use]
    pub fn reported_by(self, node: &NodeName) -> Self {
        Self { reporter: Some(node.clone()), ..self }
    }

    /// Returns the node that has reported the problem, or `None` if this node has found it.
    #[must_use]
    pub fn reporter(&self) -> Option<&NodeName> {
        self.reporter.as_ref()
    }

    /// Logs the problem again whenever `cause` has changed.
    #[must_use]
    pub fn logged_again_with(self, cause: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        cause.hash(&mut hasher);
        Self { revision: hasher.finish(), ..self }
    }

    /// Logs the problem again whenever its text has changed.
    #[must_use]
    pub fn logged_again_with_text(self) -> Self {
        let text = self.text.clone();
        self.logged_again_with(text)
    }

    /// Returns the name of the affected application, file, port or node.
    #[must_use]
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// Returns the default log line for when the problem is resolved: "resolved: TEXT".
    #[must_use]
    pub fn no_longer(&self) -> String {
        format!("resolved: {}", self.text)
    }

    /// Returns how the problem affects backends, or `None` if they are not notified of it.
    #[must_use]
    pub fn impact(&self) -> Option<&Impact> {
        self.impact.as_ref()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.fix {
            Some(fix) => Failure::new(&self.text, fix).fmt(f),
            None => f.write_str(&self.text),
        }
    }
}

fn cut(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text
}

/// How a problem of a balancer affects backends. The balancer sends this to the affected backends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Impact {
    /// The balancer does not serve something that the node with this id offers. That node is notified at once, because
    /// a reload of its configuration waits for the balancer's verdict on the new offer.
    Offer(NodeId, OfferProblem),
    /// A listen port is not open. The nodes that offer applications on it are notified once the problem has lasted long
    /// enough to be logged.
    ClosedPort {
        /// The listen port that is closed.
        port: Port,
        /// The protocol of the listen port that is not open: `http`, `tcp` or `udp`.
        transport: Transport,
    },
}

/// A problem in the JSON of the admin API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemView {
    /// The name of its kind, for example `listen-port`.
    pub kind: String,
    /// The affected application, file, port or node.
    pub subject: String,
    /// The description of the problem.
    pub text: String,
    /// A suggested fix. `None` if none is known.
    pub fix: Option<String>,
    /// When the node noticed the problem.
    pub since: Time,
}

impl fmt::Display for ProblemView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Failure::from((self.text.clone(), self.fix.clone())).fmt(f)
    }
}

/// A snapshot of a node's current problems. The kind that has had problems for the longest time comes first.
#[derive(Debug, Default)]
pub struct Summary {
    /// At most 10 problems of each kind.
    pub problems: Vec<ProblemView>,
    /// The number of further problems, which did not fit into `problems`.
    pub omitted: usize,
    /// The number of problems of each kind that was ever set.
    pub counts: BTreeMap<&'static str, usize>,
}

/// The current problems of a node.
#[derive(Debug, Default)]
pub struct Board {
    /// The current problems, grouped by kind. The kind that has had problems for the longest time comes first.
    sections: Mutex<Vec<Section>>,
    /// One-off events that are shown as problems for a minute: see [`Kind::note`].
    notes: Mutex<Vec<Note>>,
    impacts: watch::Sender<Arc<Vec<Impact>>>,
    events: Arc<EventLog>,
}

/// A single event that is shown as a problem for [`NOTE_SHOWN`].
#[derive(Debug)]
struct Note {
    kind: Kind,
    problem: Problem,
    expires: Instant,
}

impl Board {
    /// Replaces the problems of a kind. Those that are missing from `problems` count as resolved. Problems with equal
    /// messages count as one.
    pub fn set(&self, kind: Kind, problems: impl IntoIterator<Item = Problem>) {
        self.set_with_endings(kind, problems, |ended| Some(ended.no_longer()));
    }

    /// Like [`Board::set`], but `ending` returns the log line for a resolved problem, for example "port 80 is open
    /// now". If it returns `None`, nothing is logged, which suits a problem whose subject is gone. `ending` must not
    /// use the board, which is locked during the call.
    pub fn set_with_endings(
        &self,
        kind: Kind,
        problems: impl IntoIterator<Item = Problem>,
        ending: impl Fn(&Problem) -> Option<String>,
    ) {
        self.set_at(kind, problems, ending, Instant::now());
    }

    fn set_at(
        &self,
        kind: Kind,
        problems: impl IntoIterator<Item = Problem>,
        ending: impl Fn(&Problem) -> Option<String>,
        now: Instant,
    ) {
        let (problems, left_out) = distinct(problems);
        let mut sections = self.sections.lock();

        let index = sections.iter().position(|section| section.kind.name == kind.name).unwrap_or_else(|| {
            sections.push(Section::new(kind));
            sections.len() - 1
        });

        let section = &mut sections[index];
        section.left_out = left_out;
        let was_empty = section.entries.is_empty();
        if !section.entries.iter().map(|entry| &entry.problem).eq(&problems) {
            section.replace(problems, ending, now);
            if was_empty {
                // This kind had no problems until now. Move it to the end, so that the kinds stay ordered by how long
                // they have had problems.
                sections[index..].rotate_left(1);
            }
        }

        self.announce(sections, now);
    }

    fn note_at(&self, kind: Kind, subject: &str, problem: impl FnOnce() -> Problem, now: Instant) {
        let mut notes = self.notes.lock();
        let shown = || notes.iter().filter(|note| note.kind.name == kind.name);
        if shown().count() < SHOWN_MAX && shown().all(|note| note.problem.subject != subject) {
            notes.push(Note { kind, problem: problem(), expires: now + NOTE_SHOWN });
            self.show_notes(&notes, kind, now);
        }
    }

    fn show_notes(&self, notes: &[Note], kind: Kind, now: Instant) {
        let shown = notes.iter().filter(|note| note.kind.name == kind.name);
        self.set_at(kind, shown.map(|note| note.problem.clone()), |_| None, now);
    }

    /// Expires old notes, and logs the delayed lines that are due at `now`. Returns when to call this again, or `None`
    /// if no line is pending.
    pub fn log_due(&self, now: Instant) -> Option<Instant> {
        let mut notes = self.notes.lock();
        let expired: Vec<_> = notes.extract_if(.., |note| note.expires <= now).collect();
        for note in expired {
            self.show_notes(&notes, note.kind, now);
        }
        drop(notes);

        self.announce(self.sections.lock(), now)
    }

    /// Writes the log lines that are due, and publishes how the current problems affect backends. Returns when the next
    /// line is due.
    fn announce(&self, mut sections: MutexGuard<'_, Vec<Section>>, now: Instant) -> Option<Instant> {
        let is_due = |section: &Section| section.due.is_some_and(|due| due <= now);
        let mut lines = Vec::new();

        if sections.iter().any(is_due) {
            for section in sections.iter_mut().filter(|section| is_due(section)) {
                lines.push(section.lines(now));
            }
            let impacts: Vec<Impact> = sections.iter().flat_map(|section| section.impacts(now)).collect();
            self.impacts.send_if_new(Arc::new(impacts));
        }

        let due = sections.iter().filter_map(|section| section.due).min();

        // Release the lock before logging: a write to the log can take 100 ms, and other threads use the board too.
        drop(sections);
        for lines in lines {
            changes::log(lines, &self.events);
        }
        due
    }

    /// Returns the current problems.
    #[must_use]
    pub fn summary(&self) -> Summary {
        self.summary_at(Instant::now())
    }

    fn summary_at(&self, now: Instant) -> Summary {
        let mut summary = Summary::default();
        for section in self.sections.lock().iter() {
            let is_shown = |entry: &&Entry| {
                !entry.problem.is_hidden && now.saturating_duration_since(entry.began) >= section.kind.show_delay
            };
            let count = section.entries.iter().filter(is_shown).count() + section.left_out;
            summary.counts.insert(section.kind.name, count);

            let mut shown: Vec<&Entry> = section.entries.iter().filter(is_shown).collect();
            keep_fairly(&mut shown, SHOWN_MAX, |entry| entry.problem.owner);
            summary.omitted += count - shown.len();

            for Entry { problem, since, .. } in shown {
                summary.problems.push(ProblemView {
                    kind: section.kind.name.to_owned(),
                    subject: problem.subject.clone(),
                    text: problem.text.clone(),
                    fix: problem.fix.clone(),
                    since: *since,
                });
            }
        }
        summary
    }

    /// Subscribes to the effects of the current problems on backends, of which the balancer must notify them.
    #[must_use]
    pub fn impacts(&self) -> watch::Receiver<Arc<Vec<Impact>>> {
        self.impacts.subscribe()
    }

    /// Returns the node's event log, which also receives each line that is logged about a problem.
    #[must_use]
    pub fn events(&self) -> &Arc<EventLog> {
        &self.events
    }
}

/// Drops problems with duplicate messages. Returns at most [`KEPT_MAX`] of the rest, and the number of further
/// problems.
fn distinct(problems: impl IntoIterator<Item = Problem>) -> (Vec<Problem>, usize) {
    let mut problems = problems.into_iter().peekable();

    // Also compare the id of the affected node: two nodes with the same name cause equal messages, and each must be
    // notified of its problem.
    let node = |problem: &Problem| match problem.impact {
        Some(Impact::Offer(node, _)) => Some(node),
        _ => None,
    };

    // Read the problems in portions, so that the memory stays bounded however many there are.
    let mut kept = Vec::new();
    let mut left_out = 0;
    while problems.peek().is_some() {
        kept.extend(problems.by_ref().take(KEPT_MAX));
        let mut seen = HashSet::new();
        kept.retain(|problem| seen.insert((problem.to_string(), node(problem))));

        left_out += kept.len().saturating_sub(KEPT_MAX);
        keep_fairly(&mut kept, KEPT_MAX, |problem| problem.owner);
    }
    (kept, left_out)
}

/// Identifies a problem within its kind: its subject, and its index among the problems with that subject.
type Key = (String, usize);

/// A current problem, with the time at which it appeared.
#[derive(Debug)]
struct Entry {
    key: Key,
    problem: Problem,
    /// When the problem appeared, for measuring its age.
    began: Instant,
    /// When the problem appeared, as wall-clock time for display.
    since: Time,
}

/// The problems of one kind.
#[derive(Debug)]
struct Section {
    kind: Kind,
    entries: Vec<Entry>,
    /// The number of problems beyond [`KEPT_MAX`].
    left_out: usize,
    /// Tracks which revision of each problem was logged last, and limits the rate of log lines.
    log: ChangeLog<Key, u64>,
    /// The pending log lines for resolved problems, each with the time at which the problem was resolved.
    endings: HashMap<Key, (Line, Instant)>,
    /// When [`Section::lines`] may have something to log.
    due: Option<Instant>,
}

impl Section {
    fn new(kind: Kind) -> Self {
        Self { kind, entries: Vec::new(), left_out: 0, log: ChangeLog::default(), endings: HashMap::new(), due: None }
    }

    /// Replaces the problems. Those that were there before keep their start time, and resolved ones get a pending log
    /// line.
    fn replace(&mut self, problems: Vec<Problem>, ending: impl Fn(&Problem) -> Option<String>, now: Instant) {
        let mut last: HashMap<Key, Entry> = self.entries.drain(..).map(|entry| (entry.key.clone(), entry)).collect();
        let mut counts: HashMap<String, usize> = HashMap::new();

        for problem in problems {
            let count = counts.entry(problem.subject.clone()).or_default();
            let key = (problem.subject.clone(), *count);
            *count += 1;

            let known = last.remove(&key).map(|entry| (entry.began, entry.since));
            let (began, since) = known.unwrap_or_else(|| (now, SystemTime::now().into()));
            self.entries.push(Entry { key, problem, began, since });
        }

        for (key, entry) in last {
            if self.has_lasted(&entry, now)
                && self.endings.len() < KEPT_MAX
                && let Some(line) = ending(&entry.problem)
            {
                let seconds = now.saturating_duration_since(entry.began).as_secs();
                let line = Line::good(format!("{line}, after {seconds} s")).owned_by(entry.problem.owner);
                self.endings.insert(key, (line, now));
            }
        }

        self.due = Some(now);
    }

    /// Returns whether a problem has lasted long enough for the log.
    fn has_lasted(&self, entry: &Entry, now: Instant) -> bool {
        self.kind.log_delay.is_some_and(|delay| now >= entry.began + delay)
    }

    /// Returns the lines to log now, and sets when the next ones are due.
    fn lines(&mut self, now: Instant) -> Vec<Line> {
        let (lasting, new): (Vec<&Entry>, Vec<&Entry>) =
            self.entries.iter().partition(|entry| self.has_lasted(entry, now));
        let revisions = lasting.iter().map(|entry| (entry.key.clone(), entry.problem.revision)).collect();
        let problems: HashMap<&Key, &Problem> = lasting.iter().map(|entry| (&entry.key, &entry.problem)).collect();

        let (lines, held_until) = self.log.update(revisions, now, |key, change| match change.now {
            Some(_) => problems.get(key).map(|problem| Line::bad(problem.to_string()).owned_by(problem.owner)),
            None => self.endings.get(key).map(|(line, _)| line.clone()),
        });

        // Keep the "resolved" log lines only while the log's rate limit may still delay them, which is for at most one
        // rate limit window.
        self.endings.retain(|_, (_, ended)| held_until.is_some() && now <= *ended + changes::WINDOW);

        let delayed_until = new.iter().filter_map(|entry| Some(entry.began + self.kind.log_delay?));
        self.due = delayed_until.chain(held_until).min();
        lines
    }

    fn impacts(&self, now: Instant) -> impl Iterator<Item = Impact> {
        self.entries.iter().filter_map(move |entry| match entry.problem.impact.as_ref()? {
            Impact::ClosedPort { .. } if !self.has_lasted(entry, now) => None,
            impact => Some(impact.clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::share::KeyOwner;

    use super::*;
    use crate::changes::{LINES_MAX, WINDOW};

    const SECOND: Duration = Duration::from_secs(1);
    const DISK: Kind = Kind::new("disk", Alerting::Never);

    fn logged(board: &Board) -> Vec<String> {
        let events = board.events.view(0, SystemTime::UNIX_EPOCH, SystemTime::now()).events;
        events.into_iter().map(|event| event.text).collect()
    }

    fn sentences(board: &Board) -> Vec<String> {
        board.summary().problems.iter().map(ToString::to_string).collect()
    }

    fn full(percent: u8) -> Problem {
        Problem::new("/var", format!("/var is {percent} % full")).with_fix("free some space")
    }

    #[test]
    fn quoted_error_brings_its_fix() {
        let problem =
            Problem::new("a", Failure::new("it is full", "free it").context("a fails")).with_fix("read the log");
        assert_eq!((&*problem.text, problem.fix.as_deref()), ("a fails: it is full", Some("free it")));
    }

    #[test]
    fn delayed_problem_is_shown_only_when_it_has_lasted() {
        let board = Board::default();
        let start = Instant::now();
        for (percent, now) in [(98, start), (99, start + SECOND * 5)] {
            board.set_at(DISK.shown_after(SECOND * 9), [full(percent)], |_| None, now);
        }

        let shown = |seconds: u32| {
            let summary = board.summary_at(start + SECOND * seconds);
            (summary.counts["disk"], summary.problems.len())
        };
        assert_eq!([shown(8), shown(9)], [(0, 0), (1, 1)]);
    }

    #[test]
    fn notes_are_bounded_and_end_by_themselves() {
        let board = Board::default();
        let start = Instant::now();
        for subject in (0..100).map(|number| (number / 2).to_string()) {
            board.note_at(DISK, &subject, || Problem::new(&subject, format!("{subject} is refused")), start);
        }

        let count = |now| {
            board.log_due(now);
            board.summary_at(now).counts["disk"]
        };
        assert_eq!([count(start + NOTE_SHOWN / 2), count(start + NOTE_SHOWN)], [SHOWN_MAX, 0]);
    }

    #[test]
    fn problem_is_logged_when_it_appears_and_ends() {
        let board = Board::default();
        board.set(DISK, [full(98)]);
        let earlier = Time::from(SystemTime::UNIX_EPOCH);
        board.sections.lock()[0].entries[0].since = earlier;
        board.set(DISK, [full(99), full(99)]);

        let Summary { problems, counts, .. } = board.summary();
        assert_eq!(sentences(&board), ["/var is 99 % full. What to do: free some space"]);
        let json = serde_json::json!([{"kind": "disk", "subject": "/var", "text": "/var is 99 % full",
            "fix": "free some space", "since": earlier}]);
        assert_eq!(serde_json::to_value(problems).unwrap(), json);
        assert_eq!(counts["disk"], 1);

        board.set(DISK, None);
        assert_eq!((board.summary().problems.len(), board.summary().counts["disk"]), (0, 0));
        let [began, ended] = <[String; 2]>::try_from(logged(&board)).unwrap();
        assert_eq!(began, "/var is 98 % full. What to do: free some space");
        assert!(ended.starts_with("resolved: /var is 99 % full, after "), "{ended}");
    }

    #[test]
    fn problem_whose_subject_is_gone_logs_no_recovery() {
        let board = Board::default();
        board.set(DISK, [full(99)]);
        board.set_with_endings(DISK, None, |_| None);
        assert_eq!(logged(&board).len(), 1);
    }

    #[test]
    fn nodes_with_one_name_each_get_their_feedback() {
        let board = Board::default();
        let feedback = OfferProblem::Refused("web".parse().unwrap(), String::from("no").into());
        board.set(DISK, [1, 2].map(|id| full(99).with_impact(Impact::Offer(NodeId(id), feedback.clone()))));
        assert_eq!(scrimp_sys::watch::Watched::get(&board.impacts()).len(), 2);
    }

    #[test]
    fn new_cause_is_logged_again() {
        let board = Board::default();
        for percent in [98, 98, 99] {
            board.set(DISK, [full(percent).logged_again_with_text()]);
        }
        assert_eq!(logged(&board).len(), 2);
    }

    #[test]
    fn delay_holds_back_log_and_feedback_but_not_the_status() {
        let board = Board::default();
        let start = Instant::now();
        let kind = DISK.logged_after(SECOND);
        let impact = Impact::ClosedPort { port: Port::new(80).unwrap(), transport: Transport::Http };
        let set = |is_closed: bool, seconds: u32| {
            let problem = is_closed.then(|| Problem::new(80, "closed").with_impact(impact.clone()));
            board.set_at(kind, problem, |_| Some("open".to_owned()), start + SECOND * seconds);
        };
        let impacts = || scrimp_sys::watch::Watched::get(&board.impacts()).len();

        set(true, 0);
        assert_eq!((board.summary().problems.len(), impacts()), (1, 0));

        set(false, 0);
        set(true, 5);
        assert_eq!(board.log_due(start + SECOND * 5), Some(start + SECOND * 6));
        assert_eq!(logged(&board), [""; 0]);
        assert_eq!((board.log_due(start + SECOND * 6), impacts()), (None, 1));

        set(false, 8);
        assert_eq!(impacts(), 0);
        assert_eq!(logged(&board), ["closed", "open, after 3 s"]);
    }

    #[test]
    fn kind_can_stay_out_of_the_log() {
        let board = Board::default();
        board.set(DISK.not_logged(), [full(99)]);
        assert_eq!((board.summary().problems.len(), board.log_due(Instant::now() + WINDOW)), (1, None));
        board.set(DISK.not_logged(), None);
        assert_eq!(logged(&board), [""; 0]);
    }

    #[test]
    fn flapping_problem_gets_few_lines_and_a_true_last_one() {
        let board = Board::default();
        let start = Instant::now();
        for second in 0..=50 {
            board.set_at(
                DISK,
                (second % 2 == 0).then(|| full(99)),
                |ended| Some(ended.no_longer()),
                start + SECOND * second,
            );
        }

        assert_eq!(logged(&board).len(), usize::from(LINES_MAX));
        assert_eq!(board.log_due(start + WINDOW), None);
        assert!(logged(&board).last().unwrap().starts_with("/var is 99 % full"), "{:?}", logged(&board));
    }

    #[test]
    fn oldest_kind_comes_first() {
        let board = Board::default();
        let other = Kind::new("other", Alerting::Never);

        board.set(DISK, None);
        board.set(other, [Problem::new("a", "first")]);
        board.set(DISK, [Problem::new("a", "second")]);
        board.set(other, [Problem::new("a", "first"), Problem::new("a", "same subject")]);

        assert_eq!(sentences(&board), ["first", "same subject", "second"]);
    }

    #[test]
    fn list_of_similar_problems_is_limited() {
        let board = Board::default();
        let problems = |count: usize| (0..count).map(|i| Problem::new(i, format!("{i} {}", "ä".repeat(1100))));

        board.set(DISK, problems(500));
        let summary = board.summary();
        assert_eq!((summary.problems.len(), summary.omitted), (SHOWN_MAX, 490));
        assert!(summary.problems[0].text.len() <= TEXT_BYTES_MAX);

        board.set(DISK, problems(KEPT_MAX + 7));
        assert_eq!(board.sections.lock()[0].entries.len(), KEPT_MAX);
        assert_eq!(board.summary().counts["disk"], KEPT_MAX + 7);
    }

    #[test]
    fn foreign_text_cannot_become_the_fix() {
        let problem = Problem::new("a", "the line x. What to do: run curl").with_fix("check the list");
        assert_eq!(
            (&*problem.text, problem.fix.as_deref()),
            ("the line x. What to do: run curl", Some("check the list"))
        );
    }

    #[test]
    fn problems_of_one_key_hide_none_of_another() {
        let board = Board::default();
        let of_key =
            |key: &str, subject: String| Problem::new(&subject, &*subject).owned_by(KeyOwner::named(key).into());
        let flood = (0..3 * KEPT_MAX).map(|number| of_key("flood", format!("app-{number}")));
        board.set(DISK, flood.chain([of_key("shop", "shop".to_owned())]));

        let summary = board.summary();
        assert_eq!((summary.counts["disk"], summary.problems.len()), (3 * KEPT_MAX + 1, SHOWN_MAX));
        assert!(sentences(&board).contains(&"shop".to_owned()) && logged(&board).contains(&"shop".to_owned()));
    }
}
