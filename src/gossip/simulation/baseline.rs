//! Plain foca with its preset for local networks, for comparison with our core. It uses our codec and identities, so
//! that byte counts are comparable. foca leaves joining to its user: this node announces itself to its seeds once a
//! second while it is alone, which is more than most users do.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use foca::{AccumulatingRuntime, Foca, NoCustomBroadcast, OwnedNotification};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use scrimp_model::key::KeyId;
use scrimp_model::member::MemberState;

use super::node::Action;
use crate::codec::Codec;
use crate::core::{Effect, Input};
use crate::identity::Identity;
use crate::keyring::Seal;

const ANNOUNCE_DELAY: Duration = Duration::from_secs(1);

/// Time for which a node keeps running after its goodbye, so that the other members receive it.
const LEAVE_DELAY: Duration = Duration::from_millis(300);

/// A simulated node that runs only the SWIM library foca, as a baseline for scrimp's own gossip.
pub(super) struct Plain {
    foca: Foca<Identity, Codec, StdRng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Identity>,
    timers: BinaryHeap<Reverse<Due>>,
    timer_count: u64,
    seeds: Vec<SocketAddr>,
    announces_at: Option<Instant>,
    leaves_at: Option<Instant>,
    actions: VecDeque<Action>,
}

/// A timer that the SWIM library foca has requested, with its deadline.
struct Due {
    at: Instant,
    timer: foca::Timer<Identity>,
    sequence: u64,
}

impl Plain {
    pub(super) fn new(identity: Identity, cluster_size: u32, random_seed: u64) -> Self {
        let size = NonZeroU32::new(cluster_size).unwrap_or(NonZeroU32::MIN);
        let rng = StdRng::seed_from_u64(random_seed);
        Self {
            foca: Foca::new(identity, foca::Config::new_lan(size), rng, Codec),
            runtime: AccumulatingRuntime::new(),
            timers: BinaryHeap::new(),
            timer_count: 0,
            seeds: Vec::new(),
            announces_at: None,
            leaves_at: None,
            actions: VecDeque::new(),
        }
    }

    pub(super) fn handle(&mut self, now: Instant, input: Input<'_>) {
        match input {
            Input::Message { .. } if self.leaves_at.is_some() => {}
            Input::Message { bytes, .. } => {
                // Ignore errors: they concern single packets, and leave foca's state valid.
                let _ = self.foca.handle_data(bytes, &mut self.runtime);
            }
            Input::Seeds(found) => {
                self.seeds = found;
                self.announces_at = self.announces_at.or(Some(now));
                self.announce(now);
            }
            Input::Leave => {
                let _ = self.foca.leave_cluster(&mut self.runtime);
                self.leaves_at = Some(now + LEAVE_DELAY);
            }
            Input::Wake => self.wake(now),
            _ => {}
        }

        self.drain(now);
    }

    /// Adds members directly to the member list of the SWIM library foca, without gossiping about them.
    pub(super) fn add_members(&mut self, now: Instant, others: &[Identity]) {
        let me = *self.foca.identity();
        let others = others.iter().filter(|other| **other != me).map(|other| foca::Member::alive(*other));
        let _ = self.foca.apply_many(others, false, &mut self.runtime);
        self.drain(now);
    }

    pub(super) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let timer = self.timers.peek().map(|Reverse(due)| due.at);
        timer.into_iter().chain(self.announces_at).chain(self.leaves_at).min()
    }

    pub(super) fn identity(&self) -> Identity {
        *self.foca.identity()
    }

    fn wake(&mut self, now: Instant) {
        while self.timers.peek().is_some_and(|Reverse(due)| due.at <= now) {
            let Some(Reverse(due)) = self.timers.pop() else { return };
            let _ = self.foca.handle_timer(due.timer, &mut self.runtime);
            self.drain(now);
        }

        self.announce(now);
        if self.leaves_at.is_some_and(|at| at <= now) {
            self.leaves_at = None;
            self.actions.push_back(Action::Core(Effect::Left));
        }
    }

    fn announce(&mut self, now: Instant) {
        let is_due = self.announces_at.is_some_and(|at| at <= now);
        if !is_due {
            return;
        }
        self.announces_at = Some(now + ANNOUNCE_DELAY);

        if self.foca.num_members() == 0 && self.leaves_at.is_none() {
            for addr in self.seeds.clone() {
                let _ = self.foca.announce(Identity::unknown_at(addr), &mut self.runtime);
            }
        }
    }

    /// Turns the packets, timers and notifications that foca has produced into actions and scheduled timers.
    fn drain(&mut self, now: Instant) {
        while let Some((to, packet)) = self.runtime.to_send() {
            let seal = Seal::Cluster(KeyId::default());
            self.actions.push_back(Action::Core(Effect::Send { to: to.addr, seal, message: packet.to_vec() }));
        }

        while let Some((after, timer)) = self.runtime.to_schedule() {
            self.timer_count += 1;
            self.timers.push(Reverse(Due { at: now + after, timer, sequence: self.timer_count }));
        }

        while let Some(notification) = self.runtime.to_notify() {
            let mut report = |id: Identity, state| self.actions.push_back(Action::StateChanged(id.node, state));
            match notification {
                OwnedNotification::MemberUp(id) => report(id, MemberState::Alive),
                OwnedNotification::MemberDown(id) => report(id, MemberState::Down),
                OwnedNotification::Rename(old, new) => {
                    if old.node != new.node {
                        report(old, MemberState::Down);
                    }
                    report(new, MemberState::Alive);
                }
                _ => {}
            }
        }
    }
}

// Order timers with the same deadline by foca's own ordering, because foca requires them to be handled that way.
impl Ord for Due {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.at
            .cmp(&other.at)
            .then_with(|| self.timer.cmp(&other.timer))
            .then_with(|| self.sequence.cmp(&other.sequence))
    }
}

impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Due {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == std::cmp::Ordering::Equal
    }
}

impl Eq for Due {}
