//! Decides when a drain closes a connection that would otherwise stay open indefinitely.
//!
//! The same rules hold when the backend drains, when it is removed, and when this balancer stops:
//!
//! | use of the backend | closed |
//! |---|---|
//! | a request, an upload, a download | never: the drain waits for it |
//! | an upgrade (status 101), an event stream, a stream of gRPC, gRPC-Web or Connect | after the application's `drain-grace` |
//! | a TCP connection | when it is idle for `drain-grace`, or at the deadline of the backend's drain |
//! | a TCP connection that may be waiting for a response | at that deadline; like any other if `drain-grace` is set |
//!
//! The last backend of a route keeps its connections while it still serves, because their clients would only reconnect
//! to it. Meanwhile [`Load::lasting`] counts those that the drain has to wait for. This module does no I/O.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use scrimp_model::app::AppState;

use super::{Backend, BackendHealth, Drain, Load};

/// During a drain, a request that is younger than this is expected to finish soon. A stream also stays open at least
/// this long, because it may be a unary gRPC call whose final status is still to come.
const YOUNG: Duration = Duration::from_secs(1);

/// Time within which all open connections notice that a drain has begun. A connection that notices the drain later than
/// this must have been opened during it.
const NOTICE_DELAY: Duration = Duration::from_millis(250);

/// Time that a connection gets to finish its current message once the deadline of a drain has passed.
const LAST_MESSAGE: Duration = Duration::from_millis(250);

/// Time that a TCP connection may wait for a response if its backend was removed or this balancer stops, where no drain
/// sets a deadline. It is below the 30 s after which a stopping balancer resets its connections.
const PENDING_MAX: Duration = Duration::from_secs(25);

/// What a client's connection to a backend is used for. It determines whether and when a drain closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// A request that finishes by itself.
    Request,
    /// A stream that stays open indefinitely, such as a WebSocket.
    Stream,
    /// A raw TCP connection. The balancer cannot tell whether it carries short requests or an endless stream.
    Unknown {
        /// Since when the connection has been idle. `None` while it is busy.
        idle_since: Option<Instant>,
    },
    /// A raw TCP connection whose client may be waiting for a slow response, so that silence does not prove it idle.
    Pending {
        /// The start of the current silence. `None` while bytes move.
        idle_since: Option<Instant>,
    },
}

/// The action that a drain demands of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Demand {
    /// Close the connection after the current message.
    End,
    /// Close the connection immediately: the time for finishing the current message is over.
    EndNow,
}

/// The drain state of one request or connection to a backend.
#[derive(Default)]
pub struct Draining {
    /// The timestamps of this connection during the current drain. `None` if no drain is in progress.
    times: Option<Times>,
    lasting: Option<Lasting>,
}

impl Draining {
    /// Returns what the drain demands of the connection (`None` while it may stay open), and when to call this again. A
    /// demand is never withdrawn. `is_stopping` is whether this balancer is shutting down.
    pub fn decide(
        &mut self,
        backend: &Backend,
        is_stopping: bool,
        usage: Usage,
        now: Instant,
    ) -> (Option<Demand>, Option<Instant>) {
        let load = &backend.load;

        // Do not close the connections to a backend that was removed because its node is down. The node has not asked
        // to leave, and may only be cut off from the gossip.
        let is_leaving = is_stopping || (load.is_removed() && load.health() != BackendHealth::Down);
        let drain = load.drain().map(|drain| Drain { is_last: drain.is_last && !is_leaving, ..drain });

        let is_closing = self.times.as_ref().is_some_and(|times| times.ending_since.is_some());
        if drain.is_none() && !is_leaving && !is_closing {
            *self = Self::default();
            return (None, None);
        }

        // An application that sets `drain-grace` has declared how long a silence may last.
        let usage = match usage {
            Usage::Pending { idle_since } if backend.settings.drain_grace_ms.is_some() => Usage::Unknown { idle_since },
            usage => usage,
        };

        let times = self.times.get_or_insert_with(|| Times::new(now));
        let plan = times.plan(drain, usage, backend.settings.drain_grace(), now);
        if !plan.is_lasting {
            self.lasting = None;
        } else if self.lasting.is_none() {
            self.lasting = Some(Lasting::new(load));
        }

        (plan.demand, plan.changes_at)
    }

    /// Whether the last call of [`Self::decide`] found a drain in progress.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.times.is_some()
    }
}

/// A guard that counts one connection in [`Load::lasting`], the number of connections that a drain has to wait for.
struct Lasting(Arc<Load>);

impl Lasting {
    fn new(load: &Arc<Load>) -> Self {
        load.lasting.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(load))
    }
}

impl Drop for Lasting {
    fn drop(&mut self) {
        self.0.lasting.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The history of one connection during a drain.
struct Times {
    /// When the connection noticed the drain. For a connection that began during the drain, this is its start.
    noticed_at: Instant,
    /// When the connection was first seen as a stream during the drain.
    stream_since: Option<Instant>,
    /// When the drain first demanded that the connection be closed.
    ending_since: Option<Instant>,
}

/// The decision whether a drain closes one connection, waits for it, or ignores it.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    demand: Option<Demand>,
    /// Whether the drain has to wait for this connection, which is then counted in [`Load::lasting`].
    is_lasting: bool,
    /// When this decision may change, and so must be made again.
    changes_at: Option<Instant>,
}

impl Times {
    fn new(noticed_at: Instant) -> Self {
        Self { noticed_at, stream_since: None, ending_since: None }
    }

    /// Decides what happens to the connection at `now`. `drain` is `None` if the backend was removed or this balancer
    /// is shutting down.
    fn plan(&mut self, drain: Option<Drain>, usage: Usage, grace: Duration, now: Instant) -> Plan {
        let began = drain.map_or(self.noticed_at, |drain| drain.since);
        let is_deadline = drain.is_some_and(|drain| drain.state == AppState::Closing);
        let ends_at = match usage {
            Usage::Request => None,
            _ if is_deadline => Some(now),
            Usage::Stream => Some((began + grace).max(*self.stream_since.get_or_insert(now) + YOUNG)),
            Usage::Unknown { idle_since } => idle_since.map(|since| since.max(began) + grace),
            Usage::Pending { .. } => drain.is_none().then_some(began + PENDING_MAX),
        };
        let is_due = ends_at.is_some_and(|at| at <= now);

        // The last backend of a route keeps its connections, because their clients have nowhere else to go. So never
        // close this connection here, and only decide whether the drain has to wait for it.
        if self.ending_since.is_none() && drain.is_some_and(|drain| drain.is_last) {
            let is_new = self.noticed_at > began + NOTICE_DELAY && now < self.noticed_at + YOUNG;
            return if is_new {
                Plan { changes_at: Some(self.noticed_at + YOUNG), ..Plan::default() }
            } else if is_due {
                Plan::default()
            } else {
                Plan { demand: None, is_lasting: true, changes_at: ends_at }
            };
        }

        if self.ending_since.is_none() && !is_due {
            return Plan { changes_at: ends_at, ..Plan::default() };
        }

        // Let the current message finish, but not for longer than `message_time`.
        let message_time = if is_deadline { LAST_MESSAGE } else { grace.max(YOUNG) };
        let cut_at = *self.ending_since.get_or_insert(now) + message_time;
        if now < cut_at {
            Plan { demand: Some(Demand::End), is_lasting: false, changes_at: Some(cut_at) }
        } else {
            Plan { demand: Some(Demand::EndNow), ..Plan::default() }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates the first 8 s of a drain with a grace period of 3 s, for a connection that is opened at second
    /// `first`. Returns a letter for each second: `l` if the drain waits for the connection, `e` for `Demand::End`, `n`
    /// for `Demand::EndNow`, and otherwise `.`.
    fn course(state: AppState, is_last: bool, first: u64, usage: impl Fn(Instant) -> Usage) -> String {
        let began = Instant::now();
        let drain = Some(Drain { state, since: began, is_last });
        let mut times = Times::new(began + Duration::from_secs(first));

        let letter = |second| {
            let plan = times.plan(drain, usage(began), Duration::from_secs(3), began + Duration::from_secs(second));
            match plan.demand {
                Some(Demand::End) => 'e',
                Some(Demand::EndNow) => 'n',
                None if plan.is_lasting => 'l',
                None => '.',
            }
        };
        (first..8).map(letter).collect()
    }

    #[test]
    fn only_streams_and_idle_connections_end_before_the_deadline() {
        let request = |_| Usage::Request;
        let stream = |_| Usage::Stream;
        let busy = |_| Usage::Unknown { idle_since: None };
        let idle = |began| Usage::Unknown { idle_since: Some(began + Duration::from_secs(1)) };

        assert_eq!(course(AppState::Draining, false, 0, request), "........");
        assert_eq!(course(AppState::Draining, false, 0, stream), "...eeenn");
        assert_eq!(course(AppState::Draining, false, 5, stream), ".ee");
        assert_eq!(course(AppState::Draining, false, 0, idle), "....eeen");
        assert_eq!(course(AppState::Draining, false, 0, busy), "........");
        assert_eq!(course(AppState::Closing, false, 0, busy), "ennnnnnn");
        assert_eq!(course(AppState::Closing, false, 0, request), "........");
    }

    #[test]
    fn pending_response_is_awaited_until_the_deadline() {
        let pending = |began| Usage::Pending { idle_since: Some(began) };
        assert_eq!(course(AppState::Draining, false, 0, pending), "........");
        assert_eq!(course(AppState::Finishing, true, 0, pending), "llllllll");
        assert_eq!(course(AppState::Closing, false, 0, pending), "ennnnnnn");

        let began = Instant::now();
        let without_drain = |now| Times::new(began).plan(None, pending(began), Duration::ZERO, now).demand;
        assert_eq!([without_drain(began), without_drain(began + PENDING_MAX)], [None, Some(Demand::End)]);
    }

    #[test]
    fn last_backend_keeps_its_connections_and_counts_the_lasting_ones() {
        assert_eq!(course(AppState::Finishing, true, 0, |_| Usage::Request), "llllllll");
        assert_eq!(course(AppState::Finishing, true, 4, |_| Usage::Request), ".lll");
        assert_eq!(course(AppState::Finishing, true, 0, |_| Usage::Stream), "lll.....");
        assert_eq!(course(AppState::Finishing, true, 4, |_| Usage::Stream), "....");
    }
}
