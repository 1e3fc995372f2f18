//! Samples the traffic into the history. Saves the history and the events in a state file, for the next process of this
//! node.
//!
//! The same file is used for upgrades, restarts and reboots. A node writes it before another process replaces it, when
//! it stops, and once a minute if something has happened. It reads the file once, before its admin API starts serving.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use scrimp_model::share::KeyOwner;
use scrimp_model::wire;
use scrimp_report::CacheResult;
use scrimp_report::events::{EventView, EventsView};
use scrimp_report::failed_requests::{FailedRequest, FailedRequests};
use scrimp_sys::state_file::{StateDirectory, StateFile};
use scrimp_sys::watch::Watched as _;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::history::{OwnResponses, Record, STEP};
use super::{NodeInfo, Sources};

/// Minimum time between two regular writes of the state file with the traffic history and the events. A crash loses at
/// most this much of them.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The format version of the state file with the traffic history and the events.
const FORMAT: u64 = 1;

/// The content of the JSON state file that keeps a node's traffic history and events across restarts.
#[derive(Serialize, Deserialize)]
struct Saved {
    version: u64,
    /// Identifies the node that has written this state file, by its [`StateDirectory::prefix`].
    owner: String,
    events: EventsView,
    history: Record,
    #[serde(with = "wire::parts")]
    failed_requests: Vec<FailedRequest>,
    #[serde(default, with = "wire::parts")]
    saved_requests: Vec<FailedRequest>,
    #[serde(default, with = "wire::parts")]
    slow_requests: Vec<FailedRequest>,
    #[serde(default, with = "wire::parts")]
    rejected_requests: Vec<FailedRequest>,
}

impl Saved {
    /// Whether the parser has skipped no event and no request of `json`.
    fn has_all_of(&self, json: &str) -> bool {
        #[derive(Deserialize)]
        struct Lists {
            events: Events,
            failed_requests: Vec<IgnoredAny>,
            #[serde(default)]
            saved_requests: Vec<IgnoredAny>,
            #[serde(default)]
            slow_requests: Vec<IgnoredAny>,
            #[serde(default)]
            rejected_requests: Vec<IgnoredAny>,
        }
        #[derive(Deserialize)]
        struct Events {
            events: Vec<IgnoredAny>,
        }

        let Ok(lists) = serde_json::from_str::<Lists>(json) else { return false };
        lists.events.events.len() == self.events.events.len()
            && lists.failed_requests.len() == self.failed_requests.len()
            && lists.saved_requests.len() == self.saved_requests.len()
            && lists.slow_requests.len() == self.slow_requests.len()
            && lists.rejected_requests.len() == self.rejected_requests.len()
    }
}

/// Records the traffic and the events of a node.
#[derive(Debug)]
pub struct Recorder {
    sources: Sources,
    file: StateFile,
    owner: String,
    has_unsaved_traffic: AtomicBool,
}

impl Recorder {
    /// Restores the history and the events of this node's last process. Starts empty if the file is missing, is damaged
    /// or belongs to another node.
    #[must_use]
    pub fn restore(sources: Sources, state: &StateDirectory) -> Self {
        let recorder = Self {
            sources,
            file: state.file("history"),
            owner: state.prefix.clone(),
            has_unsaved_traffic: AtomicBool::new(false),
        };

        if let Some(saved) = recorder.read() {
            if let Some(counters) = &recorder.sources.proxy_counters {
                restore_requests(&counters.failed_requests, saved.failed_requests);
                restore_requests(&counters.saved_requests, saved.saved_requests);
                restore_requests(&counters.slow_requests, saved.slow_requests);
                restore_requests(&counters.rejected_requests, saved.rejected_requests);
            }

            recorder.sources.history.lock().restore(saved.history, SystemTime::now());
            let mut events = saved.events;
            events.events.push(start_event(&recorder.sources.node));
            recorder.sources.problems.events().restore(events, recorder.sources.node.is_upgrade);
        }

        recorder.sample();
        recorder
    }

    /// Adds the traffic counters to the history at the start of each time step, and saves the state file regularly.
    /// Never returns.
    pub async fn run(&self) {
        let mut checked_at = Instant::now();
        let mut saved_event = None;

        loop {
            let has_proxy = self.sources.proxy_counters.is_some();
            sleep(if has_proxy { until_next_step(SystemTime::now()) } else { SAVE_INTERVAL }).await;
            self.sample();

            if checked_at.elapsed() >= SAVE_INTERVAL {
                let last_event = self.events().events.last().map(|event| event.number);
                if self.has_unsaved_traffic.swap(false, Ordering::Relaxed) || last_event != saved_event {
                    self.write();
                }
                checked_at = Instant::now();
                saved_event = last_event;
            }
        }
    }

    /// Adds the latest traffic counters to the history, and writes the state file. Ignores errors, and does not wait
    /// for the disk.
    pub fn save(&self) {
        self.sample();
        self.write();
    }

    /// Adds the proxy's counters to the history. Does nothing unless this node forwards requests itself.
    fn sample(&self) {
        let Some(pools) = &self.sources.pools else { return };
        let Some(counters) = &self.sources.proxy_counters else { return };

        let own = OwnResponses {
            unanswered: counters.unanswered.get(),
            hits: counters.cache[CacheResult::Hit as usize].get(),
        };
        let has_traffic = self.sources.history.lock().sample(&pools.get(), own, SystemTime::now());
        self.has_unsaved_traffic.fetch_or(has_traffic, Ordering::Relaxed);
    }

    fn read(&self) -> Option<Saved> {
        // Treat an empty file as missing rather than damaged: a power failure can leave one behind.
        let parse = |text: &str| (!text.is_empty()).then(|| wire::decode_stored(text.as_bytes(), FORMAT)).transpose();
        let is_whole = |text: &str, saved: &Option<Saved>| saved.as_ref().is_none_or(|saved| saved.has_all_of(text));
        self.file.load_parts(parse, is_whole).content()?.filter(|saved| saved.owner == self.owner)
    }

    fn write(&self) {
        let counters = self.sources.proxy_counters.as_deref();
        let history = self.sources.history.lock().record();
        let saved = Saved {
            version: FORMAT,
            owner: self.owner.clone(),
            events: self.events(),
            history,
            failed_requests: counters.map_or_default(|counters| counters.failed_requests.list()),
            saved_requests: counters.map_or_default(|counters| counters.saved_requests.list()),
            slow_requests: counters.map_or_default(|counters| counters.slow_requests.list()),
            rejected_requests: counters.map_or_default(|counters| counters.rejected_requests.list()),
        };

        if let Ok(text) = serde_json::to_string(&saved) {
            self.file.write(&text);
        }
    }

    fn events(&self) -> EventsView {
        self.sources.problems.events().view(0, self.sources.node.started, SystemTime::now())
    }
}

/// Adds the `requests` of the state file to `list`.
fn restore_requests<const KEPT: usize>(list: &FailedRequests<KEPT>, requests: Vec<FailedRequest>) {
    // The state file does not store the client addresses and keys of requests. Use a placeholder for the address, and
    // the backend's name for the key.
    for request in requests {
        let key = request.backend.as_ref().map_or_default(|node| KeyOwner::named(node.as_str()));
        list.add(key.site(&request.app), Ipv4Addr::UNSPECIFIED.into(), request);
    }
}

/// Returns the event "upgraded" or "started again", which separates the restored events from the new ones. The event
/// log assigns its number.
fn start_event(node: &NodeInfo) -> EventView {
    let change = if node.is_upgrade { "was upgraded to" } else { "has started again with" };
    let text = format!("{} {change} scrimp {}", node.name, env!("CARGO_PKG_VERSION"));
    EventView { number: 0, at: node.started.into(), bad: false, node: Some(node.name.to_string()), text, deploy: None }
}

/// Returns the time from `now` until the next sampling interval of the traffic history begins.
fn until_next_step(now: SystemTime) -> Duration {
    let passed = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() % STEP.as_nanos();
    STEP - Duration::from_nanos(passed as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_of_the_history() {
        use scrimp_model::testing::check_json;
        assert_eq!(check_json::<Saved>("state-history.json").version, FORMAT);
    }

    #[test]
    fn format_of_the_history_1() {
        scrimp_model::testing::check_json::<Saved>("format-1/state-history.json");
    }

    #[test]
    fn unreadable_event_is_noticed() {
        let text = String::from_utf8(scrimp_model::testing::fixture("state-history.json")).unwrap();
        let has_all = |text: &str| serde_json::from_str::<Saved>(text).unwrap().has_all_of(text);
        assert!(has_all(&text));
        assert!(!has_all(&text.replacen("\"number\":1,", "", 1)));
    }
}
