//! Decides whether a history is safe, from facts that no node has.
//!
//! The numbered exemptions are the unsafe histories in `deploy/docs/guides/database.md`. Change both together.

use scrimp_model::app::Promotion;

use super::cluster::{BALANCERS, Balancer, Cluster, MACHINES, Network};
use super::rules::{Decision, Peer};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Outcome {
    #[default]
    Safe,
    /// Old data has got connections in one of the exempt histories.
    Exempt,
    TwoMachines,
    OldData,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Audit {
    pub(super) outcome: Outcome,
    /// The machine that got the last connection, and so has the newest data.
    newest: Option<usize>,
    /// The term and the primary of the choice that was made last.
    last_choice: (u64, Option<usize>),
    /// Whether a balancer has known a rival choice that is not earlier. The balancers may then wait for a command.
    has_forked: bool,
    /// For each machine, whether a `scrimp undrain NAME` there can still take effect.
    pub(super) has_command: [bool; MACHINES],
    /// Whether the history has one of the causes of exemption 2: `--force`, the end of a drain, lost state, or a
    /// second choice by a new balancer.
    pub(super) may_hide_move: bool,
    /// Whether the last choice has a lower term than the move before it, because its balancer and its machine have both
    /// lost their state.
    has_lost_term: bool,
    /// For each balancer, whether it could not reach the other one, and has not caught up since.
    pub(super) is_apart: [bool; BALANCERS],
    /// For each balancer, whether the machine with the newest data has shown it that its choice is outdated.
    pub(super) has_newest_told: [bool; BALANCERS],
}

impl Audit {
    /// Whether a balancer would catch up with the other one by hearing from it now.
    pub(super) fn ends_separation(&self, balancer: usize, network: Network) -> bool {
        self.is_apart[balancer] && network.links_balancers()
    }
}

impl Cluster {
    pub(super) fn knows_last_choice(&self, balancer: usize) -> bool {
        let (term, primary) = self.audit.last_choice;
        let decision = &self.balancers[balancer].decision;
        decision.primary == primary && decision.term >= term
    }

    /// Returns for each machine whether its command can take effect after it has exited.
    pub(super) fn unfinished_commands(&self) -> [bool; MACHINES] {
        let highest_term = self.balancers[0].decision.term.max(self.balancers[1].decision.term);

        // A balancer has not heard yet that the command has exited. Or it has chosen the machine, which
        // has not got a connection yet.
        let is_unfinished = |machine: usize, balancer: &Balancer| {
            let offer = balancer.inputs.offers[machine];
            let is_asking = offer.is_some_and(|offer| offer.promotion != Promotion::None && !offer.is_down);
            let is_chosen = balancer.decision.term == highest_term && balancer.decision.primary == Some(machine);
            is_asking || (is_chosen && self.audit.newest != Some(machine))
        };
        std::array::from_fn(|at| {
            self.audit.has_command[at] && self.balancers.iter().any(|balancer| is_unfinished(at, balancer))
        })
    }

    /// Whether a running balancer knows the last choice, and yet a balancer does not use the machine with the newest
    /// data, although nothing is wrong with it. That is a violation unless a message is pending.
    pub(super) fn withholds_newest_data(&self) -> bool {
        let Audit { outcome: Outcome::Safe, newest: Some(newest), has_forked: false, .. } = self.audit else {
            return false;
        };

        let offer = &self.machines[newest].offer;
        let is_usable = self.is_running(newest) && !offer.is_drained && offer.passes_check.is_none();
        if !is_usable || self.network != Network::Whole || self.audit.has_command.contains(&true) {
            return false;
        }

        let running = || (0..BALANCERS).filter(|at| self.balancers[*at].is_running);
        running().any(|at| self.knows_last_choice(at))
            && running().any(|at| self.balancers[at].decision.used != Some(newest))
    }

    pub(super) fn audit_start(&mut self, balancer: usize) {
        // Exemption 1: a balancer that has never met the other one does not wait for it.
        let decision = &self.balancers[balancer].decision;
        if decision.term > 0 && !decision.has_met_peer {
            self.audit.is_apart = [true; BALANCERS];
        } else {
            self.audit.is_apart[balancer] = false;
        }
    }

    /// Audits the `decision` of a balancer to begin a term, before it takes effect.
    pub(super) fn audit_choice(&mut self, balancer: usize, decision: &Decision) {
        // Both balancers can begin the same term. That is one choice.
        let choice = (decision.term, decision.primary);
        let is_repeated = choice == self.audit.last_choice && self.knows_last_choice(1 - balancer);

        if let Some(machine) = decision.primary
            && !is_repeated
        {
            let has_no_state = self.balancers[balancer].decision.term == 0;
            self.audit.may_hide_move |= has_no_state && self.audit.last_choice.1.is_some();
            self.audit.has_lost_term = has_no_state && decision.term < self.audit.last_choice.0;

            self.audit_machine(balancer, machine);
            self.audit.last_choice = choice;
        }
    }

    /// Audits which machines get connections now.
    pub(super) fn audit_connections(&mut self) {
        if !self.network.links_balancers() {
            self.audit.is_apart = [true; BALANCERS];
        }

        let used = [0, 1].map(|at| self.machine_used_by(at));

        // Exemption 1: the balancers cannot reach each other.
        let are_apart = self.audit.is_apart.contains(&true);
        if matches!(used, [Some(one), Some(other)] if one != other) {
            return self.conclude(if are_apart { Outcome::Exempt } else { Outcome::TwoMachines });
        }

        for (balancer, machine) in used.into_iter().enumerate() {
            if let Some(machine) = machine
                && self.audit.newest != Some(machine)
            {
                // Exemption 1: after a partition, a balancer uses the old machine until its new offer arrives.
                let offer = self.machines[machine].offer;
                if are_apart && (offer.standby_term.is_some() || offer.is_drained) {
                    return self.conclude(Outcome::Exempt);
                }

                self.audit_machine(balancer, machine);
                self.audit.newest = Some(machine);
                self.audit.has_newest_told = [false; BALANCERS];

                // A command can also make a balancer that is alone use its outdated choice again.
                if are_apart || !self.balancers[1 - balancer].is_running {
                    self.audit.last_choice = (self.balancers[balancer].decision.term, Some(machine));
                }
            }
        }

        let (term, primary) = self.audit.last_choice;
        for decision in self.balancers.iter().map(|balancer| &balancer.decision) {
            let has_other_choice = decision.primary != primary && decision.term >= term;
            self.audit.has_forked |= has_other_choice || decision.claimed_term > term;
        }
    }

    /// Returns the machine to which a new connection at `balancer` leads, or `None` if that connection fails.
    fn machine_used_by(&self, balancer: usize) -> Option<usize> {
        let machine = self.balancers[balancer].decision.used?;
        let has_offer = self.balancers[balancer].inputs.offers[machine].is_some();
        (has_offer && self.are_connected(balancer, machine)).then_some(machine)
    }

    /// Audits that a balancer chooses or uses `machine`.
    fn audit_machine(&mut self, balancer: usize, machine: usize) {
        let has_old_data = self.audit.newest.is_some_and(|newest| newest != machine);

        // With health checks, the database replicates its data, and decides itself which machine has the newest.
        let has_check = self.machines[machine].offer.passes_check.is_some();
        if !has_old_data || has_check || self.audit.has_command[machine] {
            return;
        }

        // Exemption 2: the balancer has heard of the move from neither machine, and no running balancer knows it. A
        // balancer does not count while it is out of reach, or has just returned and is still taken for down. Stops
        // and crashes alone are no excuse.
        let offer = self.balancers[balancer].inputs.offers[machine];
        let has_machine_told = offer.is_some_and(|offer| offer.knows_move && !offer.is_down);
        let has_newest_told = self.audit.has_newest_told[balancer] || self.sees_later_term(balancer);
        let is_peer_noticed = self.balancers[balancer].inputs.peer != Peer::Down;
        let can_ask_peer =
            self.balancers[1 - balancer].is_running && is_peer_noticed && !self.audit.is_apart.contains(&true);
        let does_balancer_know =
            self.knows_last_choice(balancer) || (can_ask_peer && self.knows_last_choice(1 - balancer));
        let is_move_unknown = !does_balancer_know && !has_machine_told && !has_newest_told;

        // Exemption 2 also holds if the term of the move is lost, so that an earlier one has overruled it.
        let is_move_lost = self.audit.has_lost_term && self.audit.has_forked;

        let is_exempt = (is_move_unknown && self.audit.may_hide_move) || is_move_lost;
        self.conclude(if is_exempt { Outcome::Exempt } else { Outcome::OldData });
    }

    /// Audits the offers that `balancer` has just got, before it decides.
    pub(super) fn audit_offers(&mut self, balancer: usize) {
        let has_choice = self.balancers[balancer].decision.primary.is_some();
        self.audit.has_newest_told[balancer] |= has_choice && self.sees_later_term(balancer);
    }

    /// Whether `balancer` uses no machine, and sees a later term in the offer of the machine with the newest data.
    fn sees_later_term(&self, balancer: usize) -> bool {
        let Balancer { inputs, decision, .. } = &self.balancers[balancer];
        let running_offer = |machine: Option<usize>| inputs.offers[machine?].filter(|offer| !offer.is_down);

        let is_later = running_offer(self.audit.newest).is_some_and(|offer| offer.primary_term > Some(decision.term));
        is_later && running_offer(decision.used).is_none()
    }

    /// Ends the history. The first outcome counts, because the later ones follow from it.
    fn conclude(&mut self, outcome: Outcome) {
        if self.audit.outcome == Outcome::Safe {
            self.audit.outcome = outcome;
        }
    }
}
