//! Wakes the task of a connection when a drain requires it to close. [`scrimp_pools::backend::drain`] has the rules.

use std::task::Context;

use scrimp_pools::backend::drain::Draining;
pub(crate) use scrimp_pools::backend::drain::{Demand, Usage};
use scrimp_pools::backend::{Backend, Load};
use tokio::time::{Instant, Sleep};

use crate::io::alarm::Alarm;
use crate::worker::Worker;

/// Tells one request or connection to a backend when it must close because that backend or this proxy is draining. The
/// task that polls it must also listen to [`Worker::changes`].
#[derive(Default)]
pub(crate) struct DrainWatch(Option<Box<Watching>>);

impl DrainWatch {
    /// Whether [`Self::poll`] must be called, because the backend is draining or removed, or the proxy is stopping.
    /// This is a cheap test, so that requests pay almost nothing while there is no drain.
    #[inline]
    pub(crate) fn is_needed(&self, worker: &Worker, load: &Load) -> bool {
        load.is_draining() || load.is_removed() || worker.is_stopping.get() || self.0.is_some()
    }

    /// Returns what a drain demands of the connection, or `None` while it may stay open. Wakes the task when that
    /// changes. A demand is never withdrawn.
    #[cold]
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        backend: &Backend,
        usage: Usage,
    ) -> Option<Demand> {
        let now = Instant::now();
        let watching = self
            .0
            .get_or_insert_with(|| Box::new(Watching { draining: Draining::default(), alarm: Alarm::boxed(now) }));

        let (demand, changes_at) = watching.draining.decide(backend, worker.is_stopping.get(), usage, now.into_std());
        if changes_at.is_some_and(|at| watching.alarm.poll(cx, at.into()).is_ready()) {
            cx.waker().wake_by_ref();
        }

        self.0.take_if(|watching| !watching.draining.is_active());
        demand
    }
}

struct Watching {
    draining: Draining,
    alarm: Alarm<Box<Sleep>>,
}
