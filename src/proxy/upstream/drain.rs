//! Decides when a drain ends a connection that has no end of its own.
//!
//! The same rules hold when the backend drains, when it is removed, and when this balancer stops:
//!
//! | use of the backend | ends |
//! |---|---|
//! | a request, an upload, a download | never: the drain waits for it |
//! | an upgrade (status 101), an event stream, a stream of gRPC, gRPC-Web or Connect | after the application's `drain-grace` |
//! | a TCP connection | when it is idle for `drain-grace`, or at the deadline of the backend's drain |
//!
//! The last backend of a route keeps its connections while it still serves, because their clients would only connect to it
//! again. Meanwhile [`Load::lasting`] counts those that the drain has to wait for.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::Duration;

use scrimp_model::app::AppState;
use scrimp_model::backend::{Backend, BackendHealth, Drain, Load};
use tokio::time::{Instant, Sleep};

use crate::io::alarm::Alarm;
use crate::worker::Worker;

/// A request that is younger is expected to end soon. A stream gets at least this time too: the status of a unary gRPC
/// call follows its message.
const YOUNG: Duration = Duration::from_secs(1);
/// Time within which the connections that were open before a drain are told of it.
const NOTICE_DELAY: Duration = Duration::from_millis(250);
/// Time for the rest of a message at the deadline of a drain.
const LAST_MESSAGE: Duration = Duration::from_millis(250);

/// The kind of a client's use of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    /// A request with an end of its own.
    Request,
    /// A stream without an end of its own.
    Stream,
    /// A connection that may be either. `idle_since` is `None` while it is busy.
    Unknown { idle_since: Option<Instant> },
}

/// The action that a drain demands of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Demand {
    /// End after the current message.
    End,
    /// End at once: the current message has had another grace period.
    EndNow,
}

/// Follows drains for one use of a backend. Its task must listen to [`Worker::changes`].
#[derive(Default)]
pub(crate) struct DrainWatch(Option<Box<Watching>>);

impl DrainWatch {
    /// Whether [`Self::poll`] has anything to do. This is all that a request pays without a drain.
    #[inline]
    pub(crate) fn is_needed(&self, worker: &Worker, load: &Load) -> bool {
        load.is_draining() || load.is_removed() || worker.is_stopping.get() || self.0.is_some()
    }

    /// Returns the demand of the drain, or `None` while the connection may stay. Wakes the task when that changes. A demand
    /// is never withdrawn.
    #[cold]
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        backend: &Backend,
        usage: Usage,
    ) -> Option<Demand> {
        let (load, now) = (&backend.load, Instant::now());
        // A node that is down has not asked for anything. It may only be cut off from the gossip.
        let is_leaving = worker.is_stopping.get() || load.is_removed() && load.health() != BackendHealth::Down;
        let drain = load.drain().map(|drain| Drain { is_last: drain.is_last && !is_leaving, ..drain });
        if drain.is_none()
            && !is_leaving
            && self.0.as_ref().is_none_or(|watching| watching.times.ending_since.is_none())
        {
            self.0 = None;
            return None;
        }
        let watching = self.0.get_or_insert_with(|| Box::new(Watching::new(now)));
        let plan = watching.times.plan(drain, usage, backend.settings.drain_grace(), now);
        watching.lasting = plan.is_lasting.then(|| watching.lasting.take().unwrap_or_else(|| Lasting::new(load)));
        if plan.changes_at.is_some_and(|at| watching.alarm.poll(cx, at).is_ready()) {
            cx.waker().wake_by_ref();
        }
        plan.demand
    }
}

struct Watching {
    times: Times,
    alarm: Alarm<Box<Sleep>>,
    lasting: Option<Lasting>,
}

impl Watching {
    fn new(now: Instant) -> Self {
        Self { times: Times::new(now), alarm: Alarm::boxed(now), lasting: None }
    }
}

/// Counts in [`Load::lasting`] until it is dropped.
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
    /// When it learned of the drain. For a connection that began later, this is its start.
    noticed_at: Instant,
    stream_since: Option<Instant>,
    ending_since: Option<Instant>,
}

/// The decision for one connection.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    demand: Option<Demand>,
    is_lasting: bool,
    /// When to decide again.
    changes_at: Option<Instant>,
}

impl Times {
    fn new(noticed_at: Instant) -> Self {
        Self { noticed_at, stream_since: None, ending_since: None }
    }

    /// Decides for the time `now`. Without `drain`, the backend was removed or this balancer stops.
    fn plan(&mut self, drain: Option<Drain>, usage: Usage, grace: Duration, now: Instant) -> Plan {
        let began = drain.map_or(self.noticed_at, |drain| drain.since.into());
        let is_deadline = drain.is_some_and(|drain| drain.state == AppState::Closing);
        let ends_at = match usage {
            Usage::Request => None,
            _ if is_deadline => Some(now),
            Usage::Stream => Some((began + grace).max(*self.stream_since.get_or_insert(now) + YOUNG)),
            Usage::Unknown { idle_since } => idle_since.map(|since| since.max(began) + grace),
        };
        let is_due = ends_at.is_some_and(|at| at <= now);
        if self.ending_since.is_none() && drain.is_some_and(|drain| drain.is_last) {
            let is_new = self.noticed_at > began + NOTICE_DELAY && now < self.noticed_at + YOUNG;
            let changes_at = if is_new { Some(self.noticed_at + YOUNG) } else { ends_at.filter(|_| !is_due) };
            return Plan { demand: None, is_lasting: !is_new && !is_due, changes_at };
        }
        let Some(since) = self.ending_since.or_else(|| is_due.then_some(now)) else {
            return Plan { changes_at: ends_at, ..Plan::default() };
        };
        self.ending_since = Some(since);
        match since + if is_deadline { LAST_MESSAGE } else { grace.max(YOUNG) } {
            limit if now < limit => Plan { demand: Some(Demand::End), is_lasting: false, changes_at: Some(limit) },
            _ => Plan { demand: Some(Demand::EndNow), ..Plan::default() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a letter for each of 8 s after a drain began, for a connection that exists from second `first`: `.` if
    /// nothing happens, `l` if it is lasting, `e` for `End`, `n` for `EndNow`. The grace is 3 s.
    fn course(state: AppState, is_last: bool, first: u64, usage: impl Fn(Instant) -> Usage) -> String {
        let began = Instant::now();
        let drain = Some(Drain { state, since: began.into(), is_last });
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
        let (request, stream, busy) = (|_| Usage::Request, |_| Usage::Stream, |_| Usage::Unknown { idle_since: None });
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
    fn last_backend_keeps_its_connections_and_counts_the_lasting_ones() {
        assert_eq!(course(AppState::Finishing, true, 0, |_| Usage::Request), "llllllll");
        assert_eq!(course(AppState::Finishing, true, 4, |_| Usage::Request), ".lll");
        assert_eq!(course(AppState::Finishing, true, 0, |_| Usage::Stream), "lll.....");
        assert_eq!(course(AppState::Finishing, true, 4, |_| Usage::Stream), "....");
    }
}
