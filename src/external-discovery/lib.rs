//! Service discovery for backends that run no scrimp. Their list comes from a source: the configuration, a file, the
//! DNS, a service registry such as etcd, an HTTP URL, standard input or a command.
//!
//! [`follow`] reads one [`Source`] until it is cancelled, and publishes its newest list as a [`SourceState`]. The same
//! rules hold for all sources:
//!
//! - If a source cannot be read, its last list stays in use. It is retried with a backoff from 0.1 s to 30 s.
//! - Invalid lines are left out and reported. A list that has only invalid lines counts as a failed read.
//! - The whole list is read each time: when the source signals a possible change, and every 30 s anyway. Two reads are
//!   at least 0.1 s apart.
//! - A read takes at most 5 s. A list has at most 1 MiB and 1,024 lines.
//! - Host names in a list are resolved on each read, and such a list is read every 5 s. A name that cannot be resolved
//!   keeps its last addresses.
//! - Only a source on this machine may list this machine as a backend. No source may list a link-local address or a
//!   cloud's metadata service.
//!
//! Each kind of source has its own module, which implements the trait `Provider`.

mod admission;
mod connection;
mod consul;
mod dns_hosts;
mod dns_srv;
mod docker;
mod etcd;
mod file;
mod fixed;
mod kubernetes;
mod line;
mod provider;
mod redis;
mod registry;
mod registry_client;
mod responses;
pub mod saved_lists;
mod source;
mod stream;
mod web;
mod zookeeper;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use admission::Admission;
use dns_hosts::NameCache;
use docker::Docker;
pub use docker::{Container, Containers, Engine};
pub use line::Line;
use line::List;
use provider::{Listing, Provider};
use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
pub use web::HttpUrl;

pub use crate::registry::Registry;
pub use crate::source::{Source, SourceError};

/// Shortest time between two reads.
const READ_GAP_MIN: Duration = Duration::from_millis(100);

/// Timeout of a read.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Backoff after a failed read.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// Minimum delay before a failed read is retried early because the source has signalled a change.
const RETRY_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// Delay before the next read if watching a source for changes has failed.
const WATCH_FAILURE_DELAY: Duration = Duration::from_secs(2);

const TOO_LONG: &str = "the list has more than 1 MiB";
const EMPTY: &str = "the list is empty";
const RESPONDING_STAY: &str = "the earlier backends stay in use while they respond";
const LIST_STAYS: &str = "the last good list stays in use";

/// The current state of a source: its last good list of backends, and its problem, if any.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SourceState {
    /// The backends of the last good list. An empty list replaces them only if the source is authoritative, like
    /// Kubernetes.
    pub lines: Vec<Line>,
    /// Whether the source's newest list of backends is empty. Any backends that `lines` still has from an earlier list
    /// then stay in use only while they respond.
    pub is_empty: bool,
    /// Why the last read of the backend list failed, or what is wrong with the newest list.
    pub problem: Option<Failure>,
    /// When a valid list of backends was last read. `None` before the first one.
    pub read_at: Option<SystemTime>,
}

/// The newest list of backends from each source of service discovery.
pub type SourceStates = BTreeMap<Source, Arc<SourceState>>;

/// Reads `source` until `stop` is cancelled, and publishes the result of each read in `states`. If `states` already
/// has a list for the source, that list stays in use until the first successful read.
pub async fn follow(source: Source, states: watch::Sender<SourceStates>, stop: CancellationToken) {
    let mut state = states.get().get(&source).map_or_default(|state| SourceState::clone(state));
    let mut reader = Reader::new(source.open());
    let mut names = NameCache::default();

    let follow = async {
        loop {
            let read = reader.next().await;
            match read.and_then(|listing| Ok((List::read(&listing.text)?, listing))) {
                Ok((list, listing)) => {
                    let admission = Admission::new(&source, &listing).await;
                    state.update(names.resolve(list, &admission).await, listing.is_authoritative);
                }
                Err(problem) => state.fail(problem),
            }

            // Read more often if the list has host names, because nothing signals a change of their addresses.
            reader.interval = if names.is_empty() { Duration::MAX } else { dns_hosts::INTERVAL };
            states.send_modify(|states| {
                states.insert(source.clone(), Arc::new(state.clone()));
            });
        }
    };
    stop.run_until_cancelled(follow).await;
}

/// Reads the containers of an engine until `stop` is cancelled, and publishes the result of each read.
pub async fn follow_containers(engine: Engine, containers: watch::Sender<Containers>, stop: CancellationToken) {
    let mut reader = Reader::new(Box::new(Docker::new(engine)));
    while let Some(read) = stop.run_until_cancelled(reader.next()).await {
        match read.and_then(|listing| Container::read_all(&listing.text).map_err(Failure::from)) {
            Ok(all) => {
                containers.send_replace(Containers { all, problem: None, read_at: Some(SystemTime::now()) });
            }
            Err(problem) => containers.send_modify(|last| last.problem = Some(problem)),
        }
    }
}

/// Schedules the reads of a provider: after each change, at an interval, and with a backoff after failures.
struct Reader {
    provider: Box<dyn Provider>,
    /// Whether the last read succeeded. `None` before the first read.
    has_succeeded: Option<bool>,
    /// The backoff before the next retry, without jitter.
    retry: Duration,
    /// The longest time until the next read. The provider's own interval applies if it is shorter.
    interval: Duration,
}

impl Reader {
    fn new(provider: Box<dyn Provider>) -> Self {
        Self { provider, has_succeeded: None, retry: BACKOFF.initial, interval: Duration::MAX }
    }

    /// Waits until the list may have changed, and reads it. The first call does not wait.
    async fn next(&mut self) -> Result<Listing, Failure> {
        match self.has_succeeded {
            None => {}
            Some(true) => self.wait_for_change().await,
            Some(false) => self.wait_for_retry().await,
        }

        let read = timeout(READ_TIMEOUT, self.provider.read()).await;
        let read = read.unwrap_or_else(|_| Err(format!("no response within {READ_TIMEOUT:?}").into()));
        self.has_succeeded = Some(read.is_ok());
        read
    }

    /// Waits after a successful read until the source signals a change, or the interval has passed.
    async fn wait_for_change(&mut self) {
        self.retry = BACKOFF.initial;
        let until = Instant::now() + self.provider.interval().min(self.interval);

        sleep(READ_GAP_MIN).await;
        if let Ok(Err(_)) = timeout_at(until, self.provider.changed()).await {
            sleep(WATCH_FAILURE_DELAY).await;
        }
    }

    /// Waits until the next retry. If the source changes, the wait ends early.
    async fn wait_for_retry(&mut self) {
        let retry = self.retry.mul_f64(0.5 + fastrand::f64() / 2.0);
        self.retry = BACKOFF.after(self.retry);

        let until = Instant::now() + retry;
        sleep(retry.min(RETRY_AFTER_CHANGE)).await;
        if let Ok(Err(_)) = timeout_at(until, self.provider.changed()).await {
            sleep_until(until).await;
        }
    }
}

impl SourceState {
    /// Stores a new list of backends. An empty list does not remove the earlier backends, unless the source is
    /// authoritative (trusted to report that there are none), like Kubernetes.
    fn update(&mut self, list: List, is_authoritative: bool) {
        self.is_empty = list.lines.is_empty();
        if !self.is_empty || is_authoritative {
            self.lines = list.lines;
        }

        self.problem = match list.problem {
            Some(problem) => Some(problem),
            None if !self.is_empty => None,
            None if self.lines.is_empty() => Some(EMPTY.into()),
            None => Some(format!("{EMPTY}: {RESPONDING_STAY}").into()),
        };
        self.read_at = Some(SystemTime::now());
    }

    /// Records why a read has failed. The last good list stays in use.
    fn fail(&mut self, problem: Failure) {
        self.problem = Some(if self.lines.is_empty() { problem } else { problem.context(LIST_STAYS) });
    }
}

/// The entry point for the fuzzer.
#[cfg(feature = "testing")]
pub mod testing {
    use scrimp_model::app::Transport;
    use scrimp_model::name::Port;

    use super::line::List;
    use super::{Container, connection, responses, web, zookeeper};

    /// Parses `bytes` as a response of the registry that `kind` selects, and then parses the list in that response.
    pub fn read_response(kind: u8, bytes: &[u8]) {
        let json = || connection::parse_json(bytes);
        let list = match kind % 6 {
            0 => json().and_then(|response| responses::of_etcd(&response)).map(|(list, _)| list),
            1 => json().and_then(|response| responses::of_consul(&response)),
            2 => json().and_then(|response| responses::of_kubernetes(&response)).map(|(list, _)| list),
            3 => read_containers(&String::from_utf8_lossy(bytes)),
            4 => web::lines(&String::from_utf8_lossy(bytes)),
            _ => read_frames(bytes),
        };
        let _ = list.and_then(|list| List::read(&list));
    }

    fn read_containers(response: &str) -> Result<String, String> {
        for container in Container::read_all(response)? {
            let port = const { Port::new(8080).unwrap() };
            let _ = container.published_port(port, Transport::Http);
        }
        Ok(String::new())
    }

    fn read_frames(mut bytes: &[u8]) -> Result<String, String> {
        let mut list = Vec::new();
        while let Some((frame, length)) = zookeeper::parse_frame(bytes)? {
            assert_eq!(length, frame.len() + 4);
            bytes = &bytes[length..];

            let _ = zookeeper::parse_header(&frame);
            list.extend(zookeeper::parse_children(&frame).unwrap_or_default());
            list.extend(zookeeper::parse_data(&frame));
        }
        Ok(list.join("\n"))
    }
}
