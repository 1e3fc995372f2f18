//! Detects that a part of the node has stopped.
//!
//! After a panic in one part, the other parts would keep running: the node would look healthy without doing its work.
//! So if any of the tasks or threads here stops, the process exits with an error, and systemd starts it again. Single
//! requests, connections and probes run in other tasks, where a panic affects only that task.

use std::any::type_name;
use std::collections::HashMap;
use std::{io, iter, thread};

use scrimp_sys::heartbeat;
use tokio::runtime::{Builder, Handle};
use tokio::task::{Id, JoinSet};

/// The long-running tasks of a node. If one of them stops, the node exits with an error.
#[derive(Default)]
pub(super) struct Tasks {
    tasks: JoinSet<()>,
    names: HashMap<Id, &'static str>,
}

impl Tasks {
    /// Starts a task, and names it after the `async fn` that created it.
    pub(super) fn spawn<T: Future<Output = ()> + Send + 'static>(&mut self, task: T) {
        self.spawn_named(name_of(&task), task);
    }

    /// Starts a task with this name.
    pub(super) fn spawn_named(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&Handle::current(), name, task);
    }

    /// Like [`Tasks::spawn_named`], on another thread.
    pub(super) fn spawn_on(
        &mut self,
        thread: &Handle,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let started = async move {
            tracing::trace!("started: {name}");
            task.await;
        };
        self.names.insert(self.tasks.spawn_on(started, thread).id(), name);
    }

    /// Waits until a task has exited. The error lists it, with all others that have exited too. This is cancellation
    /// safe.
    pub(super) async fn failure(&mut self) -> anyhow::Error {
        let Some(first) = self.tasks.join_next_with_id().await else { return std::future::pending().await };

        let ended = iter::once(first).chain(iter::from_fn(|| self.tasks.try_join_next_with_id()));
        let ids = ended.map(|task| task.map_or_else(|error| error.id(), |(id, ())| id));
        let names: Vec<&str> = ids.filter_map(|id| self.names.get(&id).copied()).collect();

        anyhow::anyhow!(
            "a part of this node has stopped ({}); the log says why. The node exits now: start it again",
            names.join(", ")
        )
    }

    /// Waits until all tasks have exited, at the end of a shutdown.
    pub(super) async fn join(mut self) {
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Starts a thread with a runtime of its own, and returns the handle for spawning tasks on it. The thread runs until
/// the process exits.
pub(super) fn start_thread(name: &str) -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new().name(name.to_owned()).spawn(move || runtime.block_on(heartbeat::beat()))?;
    Ok(handle)
}

/// Returns the path of the function that created a future, such as `offer::offering::Offering::follow`.
pub(super) fn name_of<T>(_task: &T) -> &'static str {
    type_name::<T>().trim_end_matches("::{{closure}}").trim_start_matches("scrimp_")
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    async fn keeps_running() {
        pending::<()>().await;
    }

    async fn panics() {
        panic!("requested by the test");
    }

    async fn returns() {}

    #[tokio::test]
    async fn error_names_the_ended_tasks() {
        let mut parts = Tasks::default();
        parts.spawn(keeps_running());
        parts.spawn(panics());
        parts.spawn(returns());
        parts.spawn_named("gossip", async {});

        let error = parts.failure().await.to_string();
        for name in ["tasks::tests::panics", "tasks::tests::returns", "gossip"] {
            assert!(error.contains(name), "{name}: {error}");
        }
        assert!(!error.contains("keeps_running"), "{error}");
    }
}
