//! Future events in the order of their time. Events for the same time happen in the order in which they were scheduled.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::Failure;

/// A future event.
#[derive(Debug)]
pub(super) enum Event {
    /// A datagram arrives at a host.
    Datagram { from: SocketAddr, to: u32, bytes: Vec<u8> },
    /// The timer of the gossip node on a simulated host fires. The host ignores the event if it has scheduled another
    /// wake-up since.
    Wake { host: u32 },
    /// A simulated host that was paused or throttled may continue. `run` identifies the node process, because the host
    /// may restart before the event.
    Turn { host: u32, run: u32 },
    /// An asynchronous operation finishes. `run` identifies the node that started it, because the host may have
    /// restarted since.
    Completion { host: u32, run: u32, completion: Completion },
    /// A simulated host reads the seed store. `run` identifies the node process, because the host may restart before
    /// the event.
    Read { host: u32, run: u32 },
    /// A simulated host writes its address to the seed store. `run` identifies the node process, because the host may
    /// restart before the event.
    Write { host: u32, run: u32 },
}

/// The result of an asynchronous operation.
#[derive(Debug)]
pub(super) enum Completion {
    /// The encoded offer (list of applications) of another simulated host arrives over TCP.
    Apps(Arc<[u8]>),
    /// A node has contacted the seed at `addr` over TCP, to find out why that seed does not respond over UDP.
    Contacted { addr: SocketAddr, outcome: Failure },
    /// A read of the seed store has returned these addresses.
    Found(Vec<SocketAddr>),
}

#[derive(Debug)]
struct Entry {
    due: Instant,
    sequence: u64,
    event: Event,
}

/// The queue of all events.
#[derive(Debug, Default)]
pub(super) struct Queue {
    heap: BinaryHeap<Entry>,
    pushed: u64,
}

impl Queue {
    pub(super) fn push(&mut self, due: Instant, event: Event) {
        self.pushed += 1;
        self.heap.push(Entry { due, sequence: self.pushed, event });
    }

    /// Takes the next event if it is due by `until`.
    pub(super) fn pop(&mut self, until: Instant) -> Option<(Instant, Event)> {
        if self.heap.peek()?.due > until {
            return None;
        }
        self.heap.pop().map(|entry| (entry.due, entry.event))
    }
}

// `BinaryHeap` returns the greatest entry first, so reverse the order to get the earliest event first.
impl Ord for Entry {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.due, other.sequence).cmp(&(self.due, self.sequence))
    }
}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Entry {}
