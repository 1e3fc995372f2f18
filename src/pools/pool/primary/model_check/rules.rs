//! Connects the model to the real rules.
//!
//! Millions of states share a few thousand inputs of a balancer. So each result is computed once, and a state refers to
//! a balancer's [`Elections`] by a number. That keeps the check fast enough without optimization.

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashMap;
use parking_lot::Mutex;
use scrimp_model::app::AppState;
use scrimp_model::member::NodeId;
use scrimp_model::name::NodeName;
use scrimp_model::standby::{PrimaryChoice, next_primary_term};

use super::cluster::{MACHINES, Offer};
use crate::backend::BackendHealth;
use crate::pool::primary::{Candidate, Elections, Votes, tests};

/// The number of an [`Elections`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct StateId(usize);

/// A balancer's knowledge of the other one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Peer {
    /// This balancer has just started, and has not met any member yet.
    #[default]
    Unknown,
    Down,
    /// The peer is a member, but its state has not arrived.
    Unheard,
    Heard(StateId),
}

/// All that a balancer's decision depends on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Inputs {
    pub(super) state: StateId,
    pub(super) offers: [Option<Offer>; MACHINES],
    pub(super) peer: Peer,
}

/// The result of one step of a balancer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) state: StateId,
    /// The state as the balancer saves and sends it.
    pub(super) saved: StateId,
    pub(super) term: u64,
    pub(super) claimed_term: u64,
    pub(super) primary: Option<usize>,
    /// Whether the balancer has made the choice in this step, and not learned it.
    pub(super) is_new_choice: bool,
    pub(super) has_met_peer: bool,
    /// The machine that gets new connections.
    pub(super) used: Option<usize>,
    pub(super) choices: [Option<PrimaryChoice>; MACHINES],
}

/// The signature of [`next_primary_term`].
type NextPrimaryTerm = fn(Option<u64>, &[PrimaryChoice], Option<u64>) -> Option<u64>;

pub(super) struct Rules {
    pub(super) next_standby: fn(Option<u64>, &[PrimaryChoice], bool) -> Option<u64>,
    pub(super) next_primary_term: NextPrimaryTerm,
    memo: Mutex<Memo>,
}

#[derive(Default)]
struct Memo {
    states: Vec<Elections>,
    ids: HashMap<Elections, StateId>,
    decisions: HashMap<(Inputs, u64), Decision>,
}

impl Rules {
    pub(super) fn new(next_standby: fn(Option<u64>, &[PrimaryChoice], bool) -> Option<u64>) -> Self {
        // The default `StateId` stands for a balancer without state.
        let mut memo = Memo::default();
        memo.intern(Elections::default());

        Self { next_standby, next_primary_term, memo: Mutex::new(memo) }
    }

    /// Runs one step of a balancer whose clock shows `unix_time`.
    pub(super) fn decide(&self, inputs: &Inputs, unix_time: u64) -> Decision {
        let mut memo = self.memo.lock();
        if let Some(decision) = memo.decisions.get(&(*inputs, unix_time)) {
            return *decision;
        }

        let decision = memo.compute(inputs, unix_time);
        memo.decisions.insert((*inputs, unix_time), decision);
        decision
    }
}

impl Memo {
    fn intern(&mut self, state: Elections) -> StateId {
        *self.ids.entry(state).or_insert_with_key(|state| {
            self.states.push(state.clone());
            StateId(self.states.len() - 1)
        })
    }

    fn compute(&mut self, inputs: &Inputs, unix_time: u64) -> Decision {
        let votes = match inputs.peer {
            Peer::Unknown => Votes { is_incomplete: true, ..Votes::default() },
            Peer::Down => Votes::default(),
            Peer::Unheard => Votes { is_incomplete: true, has_unheard_peer: true, ..Votes::default() },
            Peer::Heard(state) => Votes { peers: vec![self.states[state.0].clone()], ..Votes::default() },
        };
        let votes = Votes { unix_time, ..votes };
        let candidates = (0..).zip(inputs.offers).filter_map(|(number, offer)| Some(candidate(number, offer?)));
        let offers = BTreeMap::from([("db".parse().unwrap(), candidates.collect())]);

        let last = &self.states[inputs.state.0];
        let known = votes.peers.iter().chain([last]).flat_map(|state| state.0.values()).max_by_key(|db| db.term);
        let known = known.cloned().unwrap_or_default();
        let (next, databases) = last.next(&offers, &votes, &BTreeSet::new());

        let election = next.0.values().next().cloned().unwrap_or_default();
        let database = databases.into_values().next().unwrap_or_default();
        let machine = |name: &NodeName| name.as_str().trim_start_matches("db-").parse().unwrap();

        // A balancer chooses nothing by continuing with the term that its primary has saved.
        let has_chosen = election.primary != known.primary || election.has_applied_command;
        Decision {
            saved: self.intern(Elections::read(&next.to_string())),
            state: self.intern(next),
            term: election.term,
            claimed_term: election.claimed_term,
            primary: election.primary.as_ref().map(machine),
            is_new_choice: election.term > known.term && has_chosen,
            has_met_peer: election.is_shared,
            used: database.primary.as_ref().filter(|name| database.uses(name)).map(machine),
            choices: std::array::from_fn(|at| database.choices.get(&NodeId(at as u64)).copied()),
        }
    }
}

fn candidate(number: u8, offer: Offer) -> Candidate {
    let mut candidate = tests::offer(number);
    if offer.is_down {
        candidate.health = BackendHealth::Down;
    }
    if offer.is_drained {
        candidate.state = AppState::Draining;
    } else if offer.passes_check == Some(false) {
        candidate.state = AppState::Starting;
    }

    candidate.app.settings_mut().has_health_port = offer.passes_check.is_some();

    let status = &mut candidate.app.status;
    status.stays_drained = offer.is_drained;
    status.standby_term = offer.standby_term;
    status.primary_term = offer.primary_term;
    status.promotion = offer.promotion;
    candidate
}
