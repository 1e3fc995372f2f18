//! The queue of the probes and clients that wait for a tunnel connection of one node.
//!
//! A node dials at most [`DIALS_MAX`](crate::DIALS_MAX) connections at once, for all its applications. The
//! applications take turns, so a flood at one delays a client of another by one connection.

use std::collections::VecDeque;

use scrimp_model::name::AppName;
use tokio::sync::oneshot;

use super::spare::Spare;

/// The channel on which a client or a probe gets its tunnel connection. It is closed if the receiver has given up.
pub(super) type Waiter = oneshot::Sender<Spare>;

/// The part of the queue in which to wait.
#[derive(Debug, Clone, Copy)]
pub(super) enum Lane<'a> {
    /// Before all clients, because a probe that times out in the queue would report an outage of a healthy application.
    /// Probes cannot starve the clients: the balancer sends them at its own pace.
    Probe,
    /// Behind the earlier clients of this application.
    Client(&'a AppName),
}

/// The probes and the clients that wait for a tunnel connection of one node.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    /// The probes, oldest first.
    probes: VecDeque<Waiter>,
    /// The applications in the order of their turns, each with its clients, oldest first. Each has at least one client.
    apps: VecDeque<(AppName, VecDeque<Waiter>)>,
}

impl Waiters {
    pub(super) fn len(&self) -> usize {
        let clients: usize = self.apps.iter().map(|(_, clients)| clients.len()).sum();
        self.probes.len() + clients
    }

    pub(super) fn is_empty(&self) -> bool {
        self.probes.is_empty() && self.apps.is_empty()
    }

    pub(super) fn push(&mut self, lane: Lane<'_>, waiter: Waiter) {
        let Lane::Client(app) = lane else { return self.probes.push_back(waiter) };

        match self.apps.iter_mut().find(|(name, _)| name == app) {
            Some((_, clients)) => clients.push_back(waiter),
            None => self.apps.push_back((app.clone(), VecDeque::from([waiter]))),
        }
    }

    /// Removes and returns the oldest probe, or else the oldest client of the application whose turn it is.
    pub(super) fn pop(&mut self) -> Option<Waiter> {
        if let Some(probe) = self.probes.pop_front() {
            return Some(probe);
        }

        let (app, mut clients) = self.apps.pop_front()?;
        let client = clients.pop_front();
        if !clients.is_empty() {
            self.apps.push_back((app, clients));
        }
        client
    }

    /// Removes the probes and the clients that have given up.
    pub(super) fn remove_closed(&mut self) {
        self.probes.retain(|probe| !probe.is_closed());
        self.apps.retain_mut(|(_, clients)| {
            clients.retain(|client| !client.is_closed());
            !clients.is_empty()
        });
    }
}
