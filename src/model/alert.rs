//! The record of alerts that balancers share, so that the cluster sends each message once.
//!
//! Each balancer has a [`Ledger`], and merges the ledgers of the other balancers into it. The order and repetition of
//! merges do not matter, and no clock decides between two ledgers. The crate `scrimp-alert` decides when an alert
//! begins and ends.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::document::digest_of;
use crate::member::NodeId;
use crate::name::{AppName, NodeName, ProgramName};
use crate::section::Section;
use crate::smoke::Page;

/// Maximum number of alerts in a ledger. With the other limits, an [`AlertState`] has about 30 KiB of JSON.
pub const ALERTS_MAX: usize = 24;

/// Maximum number of messages in an hour, apart from the first one about each outage. ntfy.sh allows 250 a day.
pub const MESSAGES_PER_HOUR: usize = 10;

/// Maximum number of episodes (records that a balancer has raised the alert) in one alert. There can be several,
/// because balancers that raise the same alert at the same time add one each.
const EPISODES_MAX: usize = 5;

/// Number of tombstones of finished alert episodes that a balancer keeps. If another balancer is so outdated that it
/// still has an older episode, that episode's recovery message may be sent again.
const CLOSED_MAX: usize = 256;

/// Maximum number of known balancers that an alert stores while it waits for a balancer. The alert uses that list to
/// recognize a replacement: a balancer that joins later.
const KNOWN_MAX: usize = 12;

/// Maximum number of subjects in a [`SubjectSet`]. That is about as many short names as fit into a [`Text`].
const SUBJECTS_MAX: usize = 128;

/// How far in the future the timestamp of a message may be and still count against [`MESSAGES_PER_HOUR`]. Another
/// balancer's clock may be ahead.
const CLOCK_SKEW: Duration = Duration::from_mins(1);

/// One line of at most `BYTES` bytes that is safe to post in any chat.
///
/// `@` and `<` are replaced with similar characters, so that the line cannot mention anyone in Slack or Discord. No
/// character needs an escape in JSON.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String")]
pub struct Line<const BYTES: usize>(String);

impl<const BYTES: usize> From<String> for Line<BYTES> {
    fn from(text: String) -> Self {
        let safe = |sign: char| match sign {
            '@' => '＠',
            '<' => '‹',
            '"' => '\'',
            '\\' => '/',
            _ if sign.is_control() => ' ',
            _ => sign,
        };
        Self(shorten(text.chars().map(safe).collect(), BYTES))
    }
}

impl<const BYTES: usize> fmt::Display for Line<BYTES> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Truncates `text` to at most `bytes_max` bytes, which must be 3 or more. A truncated string ends with `…`.
#[must_use]
pub fn shorten(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max.saturating_sub('…'.len_utf8())));
        text.push('…');
    }
    text
}

/// The description of a problem in an alert.
pub type Text = Line<400>;

/// The thing that an alert is about. All problems of one subject are one alert, whichever balancer finds them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// A site that fails its visitors. Each kind of [`Harm`] has its own alert, so that a minor problem does not hide
    /// an outage.
    Site(SiteName, Harm),
    /// A balancer that has stopped responding.
    Balancer(NodeName),
    /// A component of one balancer, such as its listen ports (`ports`). Holds the names of the component and the
    /// balancer.
    Part(Line<30>, NodeName),
    /// Any other thing that concerns all balancers and not just one, such as `certificate example.com`.
    Shared(Line<100>),
}

/// The name of a site in alerts, such as `example.com/blog`: see `Route::site_name` in `scrimp-pools`.
/// For an internal application, it is `application NAME`.
pub type SiteName = Line<100>;

/// The ways in which a site can fail its visitors, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Harm {
    /// No backend responds.
    Down,
    /// All requests to the site fail, or its smoke test (a request for a page that must work) does.
    Errors,
    /// Requests for some of the site's pages fail.
    Pages,
    /// The site gets more requests than it can handle.
    Overload,
}

impl Subject {
    /// Whether a whole site does not work.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Site(_, Harm::Down | Harm::Errors))
    }

    /// Returns the id by which the user ends the alerts about this subject.
    #[must_use]
    pub fn id(&self) -> AlertId {
        AlertId(short_hash(&self.to_string()))
    }

    /// Returns what an alert about this subject waits for, unless its problem specifies something else. `None` for a
    /// [`Subject::Shared`].
    #[must_use]
    pub fn awaited(&self) -> Option<Awaited> {
        match self {
            Self::Site(name, _) => Some(Awaited::Site(name.clone())),
            Self::Balancer(name) => Some(Awaited::Balancer(name.clone())),
            Self::Part(_, name) => Some(Awaited::Observer(name.clone())),
            Self::Shared(_) => None,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Site(name, _) => name.fmt(f),
            Self::Balancer(name) => write!(f, "balancer {name}"),
            Self::Part(part, balancer) => write!(f, "{part} of balancer {balancer}"),
            Self::Shared(name) => name.fmt(f),
        }
    }
}

/// The id of a [`Subject`] on the command line: 8 hexadecimal digits. The subject itself is not safe to paste into a shell,
/// because a backend chooses parts of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AlertId(u32);

impl fmt::Display for AlertId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for AlertId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u32::from_str_radix(text, 16).map(Self)
    }
}

/// The thing that a balancer must see before it may report a recovery.
///
/// The absence of a problem proves nothing by itself. A problem also disappears when its machine dies, when a timeout
/// expires, or when the balancer that found it restarts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Awaited {
    /// The site has a backend.
    Site(SiteName),
    /// A backend of the site has responded to a request since the problem was last seen.
    Response(SiteName),
    /// A request for this page of the alert's site has succeeded.
    Page(PageName),
    /// The worker runs on this machine, or on its replacement.
    Worker(ProgramName, NodeName),
    /// The machine runs, and its offer has arrived.
    Backend(NodeName),
    /// Automatic HTTPS has a certificate for these names.
    Certificate(Line<100>),
    /// The balancer is ready, or a new one is.
    Balancer(NodeName),
    /// A balancer runs that would find the problem: this one, which has found it, or another that has, or a new one.
    Observer(NodeName),
    /// The application on this machine has sent a response below 400, or the machine no longer offers it.
    Served(AppName, NodeName),
    /// A balancer that has seen problems without room in the ledger sees no more of them. Holds the subjects that the
    /// alert has reported.
    Overflow(SubjectSet),
    /// Like [`Awaited::Served`], but a request in this section must have succeeded too.
    Section(AppName, NodeName, Section),
}

/// A set of at most 128 subjects, each stored as a hash. The hash has 64 bits, because a backend chooses the names of its
/// subjects, and must not find one that matches the subject of another key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SubjectSet(BTreeSet<u64>);

impl SubjectSet {
    /// Returns the set of the first 128 `subjects`.
    #[must_use]
    pub fn of(subjects: &[&Subject]) -> Self {
        Self(subjects.iter().take(SUBJECTS_MAX).map(|subject| Self::hash(subject)).collect())
    }

    /// Whether the set has `subject`, or another subject with the same name.
    #[must_use]
    pub fn contains(&self, subject: &Subject) -> bool {
        self.0.contains(&Self::hash(subject))
    }

    fn hash(subject: &Subject) -> u64 {
        (u128::from_be_bytes(digest_of(subject.to_string().as_bytes())) >> 64) as u64
    }
}

/// The method, host and path of a page, such as `POST shop.example/cart`.
pub type PageName = Line<130>;

impl PageName {
    /// Returns the name of a visitor's `page`. `None` for a smoke test, and if a line cannot hold the name unchanged.
    #[must_use]
    pub fn of(method: &str, page: &Page) -> Option<Self> {
        let text = format!("{method} {}{}", page.host.as_ref()?, page.path);
        let name = Self::from(text.clone());
        (name.0 == text && text.is_ascii()).then_some(name)
    }

    /// Returns the method, the host and the path. `None` if the name is malformed.
    #[must_use]
    pub fn parts(&self) -> Option<(&str, &str, &str)> {
        let (method, url) = self.0.split_once(' ')?;
        let (host, path) = url.split_at(url.find('/')?);
        Some((method, host, path))
    }
}

impl Awaited {
    /// Returns [`Awaited::Site`] for the site with this [name](SiteName).
    #[must_use]
    pub fn site(name: impl Into<String>) -> Self {
        Self::Site(name.into().into())
    }
}

/// A random, cluster-wide id for one episode: one balancer's record that it has raised an alert.
pub type EpisodeId = u32;

/// One balancer's record that a subject has a lasting problem. Its flags only ever change to `true`, so two copies
/// merge with a logical OR.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Episode {
    /// Whether the webhook has accepted a message about the problem.
    is_announced: bool,
    /// Whether the problem has ended.
    is_over: bool,
}

/// Whether an alert message reports a problem or a recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum News {
    /// The message reports a lasting problem.
    Problem,
    /// The message reports that the problem has ended.
    Resolved,
}

/// An alert about a lasting problem of one subject, such as a site or a balancer. It exists until its recovery message
/// is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// What the alert is about.
    pub subject: Subject,
    /// The subject's problems at the time when the alert was raised.
    pub text: Text,
    /// The thing that the alert waits for, unless the subject implies it: see [`Alert::awaited`].
    #[serde(default, skip_serializing_if = "Option::is_none", with = "crate::wire::part")]
    awaited: Option<Awaited>,
    /// Only in an alert that waits for a balancer: the [`short_hash`] of each balancer that was known when the alert was
    /// raised.
    known: BTreeSet<u32>,
    episodes: BTreeMap<EpisodeId, Episode>,
    /// Whether the problem has returned before its recovery message was sent. The last message that the user got, which
    /// reported the problem, is then still accurate.
    #[serde(default)]
    pub is_relapse: bool,
}

/// Returns a hash of a name that is the same on each balancer.
fn short_hash(name: &str) -> u32 {
    let [a, b, c, d, ..] = digest_of(name.as_bytes());
    u32::from_be_bytes([a, b, c, d])
}

impl Alert {
    /// Returns what must be seen before this alert is resolved. `None` if only a newer version understands it.
    #[must_use]
    pub fn awaited(&self) -> Option<Awaited> {
        self.awaited.clone().or_else(|| self.subject.awaited())
    }

    /// Whether `balancer` was known when this alert, which waits for another balancer, was raised. A balancer that
    /// has joined only later is taken for a replacement.
    #[must_use]
    pub fn was_known(&self, balancer: &NodeName) -> bool {
        self.known.contains(&short_hash(balancer.as_str()))
    }

    /// Whether the problem has ended.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.episodes.values().all(|episode| episode.is_over)
    }

    /// Returns the next message to send, or `None` if the user is up to date. A problem that ended before it was
    /// announced still gets both messages, first the problem and then the recovery.
    #[must_use]
    pub fn due(&self) -> Option<News> {
        let is_over = self.is_over();
        let is_announced = self.episodes.values().any(|episode| episode.is_announced && episode.is_over == is_over);
        if is_announced { is_over.then_some(News::Resolved) } else { Some(News::Problem) }
    }
}

/// The alerts of a cluster, as one balancer knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    #[serde(with = "crate::wire::parts")]
    alerts: Vec<Alert>,
    /// Tombstones: the episodes that need no further message, each with its position in the order of closing. They keep
    /// a merge with an outdated ledger from reviving an episode.
    closed: BTreeMap<EpisodeId, u32>,
    /// The Unix times at which the latest messages were sent.
    messages: BTreeSet<Duration>,
}

impl Ledger {
    /// Returns the alerts.
    #[must_use]
    pub fn alerts(&self) -> &[Alert] {
        &self.alerts
    }

    /// Returns the alert of a subject, or `None` if it has none.
    #[must_use]
    pub fn get(&self, subject: &Subject) -> Option<&Alert> {
        self.alerts.iter().find(|alert| alert.subject == *subject)
    }

    /// Returns whether this ledger already has every episode (raised occurrence) of `alert`, either open or as a
    /// tombstone. `alert` comes from another balancer's ledger.
    #[must_use]
    pub fn knows(&self, alert: &Alert) -> bool {
        let own = self.get(&alert.subject);
        let knows = |id| self.closed.contains_key(id) || own.is_some_and(|own| own.episodes.contains_key(id));
        alert.episodes.keys().all(knows)
    }

    /// Whether merging `other` into this ledger would leave its alerts unchanged.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        let mut merged = self.clone();
        merged.merge(other, Duration::ZERO);
        merged.alerts == self.alerts
    }

    /// Returns how many messages the cluster has sent in the hour before `clock`, which is a Unix time.
    #[must_use]
    pub fn messages_in_last_hour(&self, clock: Duration) -> usize {
        self.messages.range(clock.saturating_sub(Duration::from_hours(1))..).count()
    }

    /// Raises an alert about `subject`. It replaces any earlier alert about that subject, whose pending recovery
    /// message would now be wrong. `known` lists the balancers that run or are silent now. An alert that waits for a
    /// balancer stores them, to recognize a replacement later.
    pub fn raise(&mut self, subject: Subject, text: Text, awaited: Awaited, known: &[&NodeName], id: EpisodeId) {
        let known = match awaited {
            Awaited::Balancer(_) | Awaited::Observer(_) => known.iter().map(|name| short_hash(name.as_str())).collect(),
            _ => BTreeSet::new(),
        };
        let is_implied = subject.awaited().as_ref() == Some(&awaited);
        let awaited = if is_implied { None } else { Some(awaited) };

        let was_announced = |last: &Alert| last.is_relapse || last.episodes.values().any(|one| one.is_announced);
        let is_relapse = self.get(&subject).is_some_and(was_announced);

        self.forget(&subject);
        let episodes = BTreeMap::from([(id, Episode { is_announced: false, is_over: false })]);
        self.add(&Alert { subject, text, awaited, known, episodes, is_relapse });
    }

    /// Records that the problem of a subject has ended.
    pub fn end(&mut self, subject: &Subject) {
        let alerts = self.alerts.iter_mut().filter(|alert| alert.subject == *subject);
        for episode in alerts.flat_map(|alert| alert.episodes.values_mut()) {
            episode.is_over = true;
        }
    }

    /// Removes the alert about `subject` silently: no further message is sent for it.
    pub fn forget(&mut self, subject: &Subject) {
        if let Some(alert) = self.get(subject).cloned() {
            self.close(&alert);
        }
    }

    /// Records that the webhook has accepted a message about `alerts` at the Unix time `clock`. `alerts` must be the
    /// copies from which the message was written, because the ledger may have changed since.
    pub fn delivered(&mut self, news: News, alerts: &[Alert], clock: Duration, mut new_id: impl FnMut() -> EpisodeId) {
        for alert in alerts {
            let is_over = alert.is_over() || self.get(&alert.subject).is_some_and(Alert::is_over);
            self.close(alert);

            // After a problem was announced, keep its alert under a new episode id (the id by which balancers merge
            // alerts). During a network partition, another balancer may have closed the old ids. A merge would then
            // delete the alert, and the user would get no recovery message.
            if news == News::Problem {
                let episodes = BTreeMap::from([(new_id(), Episode { is_announced: true, is_over })]);
                self.add(&Alert { episodes, ..alert.clone() });
            }
        }

        self.messages.insert(clock);
        self.trim_messages(clock);
    }

    /// Merges another balancer's ledger into this one. `clock` is the current Unix time.
    pub fn merge(&mut self, other: &Self, clock: Duration) {
        for (id, order) in &other.closed {
            let own = self.closed.entry(*id).or_default();
            *own = (*own).max(*order);
        }
        self.remove_closed();

        for alert in &other.alerts {
            self.add(alert);
        }

        self.messages.extend(&other.messages);
        self.trim_messages(clock);
    }

    /// Merges `alert` into this ledger, except for its episodes (raised occurrences) that are already closed here. An
    /// alert about a new subject is dropped if the ledger is full.
    fn add(&mut self, alert: &Alert) {
        let episodes: Vec<_> = alert.episodes.iter().filter(|(id, _)| !self.closed.contains_key(*id)).collect();
        let known = self.alerts.iter().position(|own| own.subject == alert.subject);
        let has_room = known.is_some() || self.alerts.len() < ALERTS_MAX;
        if episodes.is_empty() || !has_room {
            return;
        }

        let index = known.unwrap_or(self.alerts.len());
        if known.is_none() {
            let known = alert.known.iter().take(KNOWN_MAX).copied().collect();
            self.alerts.push(Alert { known, episodes: BTreeMap::new(), ..alert.clone() });
        }

        let own = &mut self.alerts[index].episodes;
        for (id, episode) in episodes {
            let own_episode = own.get(id).unwrap_or(episode);
            let merged = Episode {
                is_announced: episode.is_announced || own_episode.is_announced,
                is_over: episode.is_over || own_episode.is_over,
            };
            own.insert(*id, merged);
        }

        // Limit the number of episodes in a deterministic way, so that all balancers keep the same ones. Prefer to keep
        // those that the user was told about, then those with low ids.
        while own.len() > EPISODES_MAX {
            let last = own.iter().map(|(id, episode)| (!episode.is_announced, *id)).max();
            own.retain(|id, _| Some(*id) != last.map(|(_, id)| id));
        }
    }

    fn close(&mut self, alert: &Alert) {
        let order = self.closed.values().max().map_or(0, |last| last.saturating_add(1));
        self.closed.extend(alert.episodes.keys().map(|id| (*id, order)));
        self.remove_closed();
    }

    /// Removes the closed episodes from all alerts, and forgets the oldest tombstones beyond [`CLOSED_MAX`].
    fn remove_closed(&mut self) {
        for alert in &mut self.alerts {
            alert.episodes.retain(|id, _| !self.closed.contains_key(id));
        }
        self.alerts.retain(|alert| !alert.episodes.is_empty());

        if self.closed.len() > CLOSED_MAX {
            let by_order: BTreeSet<_> = self.closed.iter().map(|(id, order)| (*order, *id)).collect();
            self.closed = by_order.into_iter().rev().take(CLOSED_MAX).map(|(order, id)| (id, order)).collect();
        }
    }

    fn trim_messages(&mut self, clock: Duration) {
        let past = self.messages.range(..=clock + CLOCK_SKEW);
        self.messages = past.rev().take(MESSAGES_PER_HOUR).copied().collect();
    }
}

/// The alert state that a balancer shares with the others. It does not contain the webhook's URL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertState {
    /// The cluster's alerts, as this balancer knows them.
    pub ledger: Ledger,
    /// The subjects of the alerts in `ledger` for which this balancer itself currently sees a problem.
    #[serde(with = "crate::wire::parts")]
    pub present: BTreeSet<Subject>,
    /// The balancer's rank in the election of the sender of alerts. The lowest rank wins, and names break ties. The
    /// rank grows while its posts to the webhook fail. `None` if it cannot send: it has no webhook, or it is stopping.
    pub rank: Option<u32>,
    /// Whether the balancer currently sends the cluster's alerts. A successor waits until this is `false`.
    pub is_sender: bool,
    /// The other balancers with which this balancer is in contact. A peer that reads this list and cannot reach one of
    /// them knows that its own view of the cluster is incomplete.
    pub hears: BTreeSet<NodeId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLOCK: Duration = Duration::from_hours(100);

    fn subject(number: u32) -> Subject {
        Subject::Shared(number.to_string().into())
    }

    fn raised(id: EpisodeId) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.raise(subject(0), String::new().into(), Awaited::site("a"), &[], id);
        ledger
    }

    fn deliver(ledger: &mut Ledger, id: EpisodeId) -> News {
        let alerts = ledger.alerts.clone();
        let news = alerts[0].due().unwrap();
        ledger.delivered(news, &alerts, CLOCK, || id);
        news
    }

    #[test]
    fn line_cannot_mention_anyone() {
        let line = Text::from("@everyone <!channel> <@U1>\n\"a\\b\"".to_owned());
        assert_eq!(line.to_string(), "＠everyone ‹!channel> ‹＠U1> 'a/b'");
        assert_eq!(Line::<8>::from("äääää".to_owned()).to_string(), "ää…");
    }

    #[test]
    fn old_ledger_revives_nothing() {
        let old = raised(1);
        let mut ledger = raised(1);
        assert_eq!(deliver(&mut ledger, 2), News::Problem);
        ledger.end(&subject(0));
        assert_eq!(deliver(&mut ledger, 3), News::Resolved);

        ledger.merge(&old, CLOCK);
        assert_eq!(ledger.alerts(), []);
    }

    #[test]
    fn late_message_in_a_partition_gets_its_recovery() {
        let mut early = raised(1);
        let mut late = raised(1);

        deliver(&mut early, 2);
        early.end(&subject(0));
        deliver(&mut early, 3);
        deliver(&mut late, 4);

        early.merge(&late, CLOCK);
        early.end(&subject(0));
        assert_eq!(early.alerts()[0].due(), Some(News::Resolved));
    }

    #[test]
    fn ledger_is_bounded() {
        let mut ledger = Ledger::default();
        let mut hostile = Ledger::default();
        for number in 0..1000 {
            ledger.merge(&raised(number), CLOCK);
            let episodes = raised(1000 + number).alerts.remove(0).episodes;
            hostile.alerts.push(Alert { subject: subject(number), episodes, ..ledger.alerts[0].clone() });
            hostile.closed.insert(2000 + number, u32::MAX);
            hostile.messages.insert(Duration::from_hours(number.into()));
        }

        ledger.merge(&hostile, CLOCK);
        let sizes = [ledger.alerts.len(), ledger.alerts[0].episodes.len(), ledger.closed.len(), ledger.messages.len()];
        assert_eq!(sizes, [ALERTS_MAX, EPISODES_MAX, CLOSED_MAX, MESSAGES_PER_HOUR]);
        assert_eq!(ledger.messages_in_last_hour(CLOCK), 2, "messages from the future do not count");
    }

    #[test]
    fn format_of_the_alerts() {
        use crate::testing::{Growth, check_text};
        let mut ledger = Ledger::default();
        let lb = "lb".parse::<NodeName>().unwrap();
        let subjects = [
            Subject::Site(String::from("a.example").into(), Harm::Pages),
            Subject::Balancer(lb.clone()),
            Subject::Part(String::from("ports").into(), lb.clone()),
            Subject::Shared(String::from("worker jobs").into()),
        ];
        for (subject, id) in subjects.into_iter().zip(1..) {
            let awaited = subject.awaited().unwrap_or_else(|| Awaited::Backend(lb.clone()));
            ledger.raise(subject, String::from("it fails").into(), awaited, &[&lb], id);
        }

        let json = serde_json::to_string(&ledger).unwrap();
        let read = |text: &str| serde_json::from_str::<Ledger>(text).ok();
        check_text("state-alerts.json", Growth::Json, &json, read);
        for variant in ["Pages", "Site", "Shared"] {
            assert_eq!(read(&json.replace(variant, "Newer")).unwrap().alerts.len(), 3);
        }
    }
}
