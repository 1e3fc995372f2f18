//! The events of the last day: members that come and go, applications, ports and certificates. This module does no I/O.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use scrimp_model::deploy::DeployOutcome;
use scrimp_model::name::AppName;
use scrimp_sys::time::Time;
use serde::{Deserialize, Serialize};

/// `GET /v1/events`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsView {
    /// The beginning of the period whose events are complete.
    pub since: Time,
    /// The events, the oldest first.
    pub events: Vec<EventView>,
}

/// A change in the cluster or of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventView {
    /// Counts the events of this run of the node.
    pub number: u64,
    /// When it was noticed.
    pub at: Time,
    /// Whether it is a change for the worse.
    pub bad: bool,
    /// The name of the member that it is about.
    pub node: Option<String>,
    /// A sentence, as in the log.
    pub text: String,
    /// The deploy whose end it reports. `None` for all other events.
    #[serde(default)]
    pub deploy: Option<DeployView>,
}

/// The end of a deploy of one application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployView {
    /// The application.
    pub app: AppName,
    /// How the deploy has ended.
    pub outcome: DeployOutcome,
}

/// How long events are kept.
const KEPT: Duration = Duration::from_secs(24 * 3600);
/// Maximum size of all events. Older ones are dropped.
const BYTES_MAX: usize = 32 * 1024;
/// Maximum length of a text.
const TEXT_BYTES_MAX: usize = 400;

/// The events of the last day. The parts of the node add to it, and the admin API shows it.
#[derive(Debug, Default)]
pub struct EventLog(Mutex<Events>);

#[derive(Debug, Default)]
struct Events {
    kept: VecDeque<Event>,
    /// The number of the last event.
    count: u64,
    bytes: usize,
    /// The time of the newest event that was dropped for want of room.
    dropped: Option<SystemTime>,
}

#[derive(Debug)]
struct Event {
    number: u64,
    at: SystemTime,
    is_bad: bool,
    node: Option<Box<str>>,
    text: Box<str>,
    deploy: Option<Box<DeployView>>,
}

impl Event {
    fn bytes(&self) -> usize {
        let deploy = self.deploy.as_ref().map_or(0, |deploy| size_of::<DeployView>() + deploy.app.as_str().len());
        size_of::<Self>() + self.text.len() + self.node.as_ref().map_or(0, |node| node.len()) + deploy
    }
}

impl EventLog {
    /// Adds an event. `node` is the name of the member that it is about.
    pub fn add(&self, at: SystemTime, is_bad: bool, node: Option<&str>, text: &str) {
        self.push(at, is_bad, node, text, None);
    }

    /// Adds the event for the end of a deploy on the member `node`.
    pub fn add_deploy(&self, at: SystemTime, node: &str, text: &str, deploy: DeployView) {
        self.push(at, deploy.outcome != DeployOutcome::Succeeded, Some(node), text, Some(Box::new(deploy)));
    }

    fn push(&self, at: SystemTime, is_bad: bool, node: Option<&str>, text: &str, deploy: Option<Box<DeployView>>) {
        let text = text.get(..text.floor_char_boundary(TEXT_BYTES_MAX)).unwrap_or(text);
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.count += 1;
        let event = Event { number: events.count, at, is_bad, node: node.map(Into::into), text: text.into(), deploy };
        events.bytes += event.bytes();
        events.kept.push_back(event);
        events.drop_old(at);
    }

    /// Returns the events after the one with the number `after`, the oldest first. `started` is the start of the node.
    pub fn view(&self, after: u64, started: SystemTime, now: SystemTime) -> EventsView {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.drop_old(now);
        // A higher number comes from an older process of this node, whose events had their own numbers.
        let after = if after > events.count { 0 } else { after };
        let since = [now.checked_sub(KEPT), events.dropped].into_iter().flatten().fold(started, SystemTime::max);
        let view = |event: &Event| EventView {
            number: event.number,
            at: event.at.into(),
            bad: event.is_bad,
            node: event.node.as_deref().map(str::to_owned),
            text: event.text.to_string(),
            deploy: event.deploy.as_deref().cloned(),
        };
        let wanted = events.kept.iter().filter(|event| event.number > after);
        EventsView { since: since.into(), events: wanted.map(view).collect() }
    }
}

impl Events {
    fn drop_old(&mut self, now: SystemTime) {
        while let Some(first) = self.kept.front() {
            let is_full = self.bytes > BYTES_MAX;
            if !is_full && now.duration_since(first.at).unwrap_or_default() < KEPT {
                return;
            }
            if is_full {
                self.dropped = Some(first.at);
            }
            self.bytes -= first.bytes();
            self.kept.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn events_stay_for_a_day() {
        let (log, start) = (EventLog::default(), SystemTime::UNIX_EPOCH + 1000 * HOUR);
        for hour in 0..30 {
            log.add(start + hour * HOUR, hour == 7, Some("web-1"), &format!("event {hour}"));
        }
        let view = log.view(0, start, start + 30 * HOUR);
        assert_eq!((view.events.len(), view.events[0].text.as_str()), (23, "event 7"));
        assert!(view.events[0].bad && !view.events[1].bad);
        assert_eq!(view.since, (start + 6 * HOUR).into());
        let last = view.events[22].number;
        assert_eq!(log.view(last - 1, start, start + 30 * HOUR).events.len(), 1);
        assert_eq!(log.view(last, start, start + 30 * HOUR).events, []);
        assert_eq!(
            log.view(last + 1, start, start + 30 * HOUR).events.len(),
            23,
            "the number is from an older process"
        );
    }

    #[test]
    fn size_of_all_events_is_limited() {
        let (log, start) = (EventLog::default(), SystemTime::UNIX_EPOCH + 1000 * HOUR);
        for second in 0..10_000 {
            log.add(start + Duration::from_secs(second), false, None, &"ä".repeat(1000));
        }
        let view = log.view(0, start, start + 3 * HOUR);
        let bytes: usize = view.events.iter().map(|event| event.text.len()).sum();
        assert!((BYTES_MAX / 2..BYTES_MAX).contains(&bytes), "{bytes}");
        assert!(view.since > (start + HOUR).into(), "the first line must tell which period is complete");
    }
}
