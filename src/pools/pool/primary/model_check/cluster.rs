//! The cluster of the model check: its nodes, its network, and all that can happen to them.

use std::hash::{Hash, Hasher};

use scrimp_model::app::Promotion;

use super::audit::Audit;
use super::rules::{Decision, Inputs, Peer, Rules, StateId};

pub(super) const BALANCERS: usize = 2;
pub(super) const MACHINES: usize = 3;

/// A machine's offer of the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Offer {
    /// Whether the balancer that holds this offer has declared its machine down.
    pub(super) is_down: bool,
    pub(super) is_drained: bool,
    /// The result of the check at the health port. `None` if there is no such port.
    pub(super) passes_check: Option<bool>,
    pub(super) standby_term: Option<u64>,
    pub(super) primary_term: Option<u64>,
    pub(super) promotion: Promotion,
    /// For the audit only: whether the machine has heard that another one has replaced it.
    pub(super) knows_move: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Power {
    Running,
    /// The machine has left the cluster, so the balancers drop its offer.
    #[default]
    Stopped,
    /// The balancers keep the machine's last offer.
    Crashed,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Machine {
    power: Power,
    pub(super) offer: Offer,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Balancer {
    pub(super) is_running: bool,
    pub(super) inputs: Inputs,
    pub(super) decision: Decision,
}

impl Hash for Balancer {
    /// Leaves out the decision, which follows from the inputs.
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.is_running, self.inputs).hash(hasher);
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Network {
    #[default]
    Whole,
    /// The balancers do not reach each other, but both reach all machines.
    BalancersApart,
    /// Balancer 1 and machine 0 reach only each other.
    Split,
    /// Balancer 1 does not reach machine 0.
    OneLinkDown,
    /// Balancer 1 reaches only the other balancer.
    NoMachines,
}

impl Network {
    pub(super) fn links_balancers(self) -> bool {
        !matches!(self, Self::BalancersApart | Self::Split)
    }

    fn links(self, balancer: usize, machine: usize) -> bool {
        match self {
            Self::Whole | Self::BalancersApart => true,
            Self::Split => (balancer == 1) == (machine == 0),
            Self::OneLinkDown => balancer == 0 || machine != 0,
            Self::NoMachines => balancer == 0,
        }
    }
}

/// One step of a history. The number is that of a machine, or of a balancer if the name says so.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    // Events.
    Drain(usize),
    /// `scrimp undrain`: without a name, with the name of the database, or also with `--force`.
    Undrain(usize, Promotion),
    FlipHealthCheck(usize),
    Stop(usize),
    Crash(usize),
    /// The machine stops, and loses its state directory but not its data.
    LoseState(usize),
    /// A balancer saves each change at once, so this also stands for its crash.
    StopBalancer(usize),
    BalancerLosesState(usize),
    /// The balancer stops, and gets the state from the start of the history, as from a backup or a seed store.
    BalancerGetsOldState(usize),
    Partition(Network),

    // Recoveries.
    Start(usize),
    StartBalancer(usize),
    Heal,

    // Messages.
    BalancerSeesMachine(usize, usize),
    BalancerHearsPeer(usize),
    MachineHearsChoices(usize),
    /// Each `scrimp undrain` exits. Its timeout is long, so no message is pending then.
    CommandsExit,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Cluster {
    pub(super) balancers: [Balancer; BALANCERS],
    pub(super) machines: [Machine; MACHINES],
    pub(super) network: Network,
    /// The state of the balancers at the start of the history.
    backup: StateId,
    /// The number of events so far.
    pub(super) events: u8,
    /// The clock of both balancers, in seconds. It advances only with a command, because only those need an order.
    unix_time: u64,
    pub(super) audit: Audit,
}

impl Cluster {
    /// Returns a cluster in which no node has run yet.
    pub(super) fn stopped(_: &Rules) -> Self {
        Self::default()
    }

    /// Returns a cluster in which machine 0 is the primary, machine 1 is a standby, and machine 2 has not run yet.
    pub(super) fn with_standby(rules: &Rules) -> Self {
        Self::default().with_two_machines(rules)
    }

    /// Like [`Cluster::with_standby`], but all machines have a health port. Only machine 0 passes its check.
    pub(super) fn with_health_checks(rules: &Rules) -> Self {
        let mut cluster = Self::default();
        for (at, machine) in cluster.machines.iter_mut().enumerate() {
            machine.offer.passes_check = Some(at == 0);
        }
        cluster.with_two_machines(rules)
    }

    fn with_two_machines(mut self, rules: &Rules) -> Self {
        for action in [Action::StartBalancer(0), Action::StartBalancer(1), Action::Start(0), Action::Start(1)] {
            self.apply(action, rules);
            self.settle(rules);
        }
        assert_eq!(self.balancers.map(|balancer| balancer.decision.used), [Some(0); BALANCERS]);

        self.backup = self.balancers[0].decision.saved;
        self
    }

    pub(super) fn is_running(&self, machine: usize) -> bool {
        self.machines[machine].power == Power::Running
    }

    /// Whether both nodes run, and the network connects them.
    pub(super) fn are_connected(&self, balancer: usize, machine: usize) -> bool {
        self.balancers[balancer].is_running && self.is_running(machine) && self.network.links(balancer, machine)
    }

    pub(super) fn possible_events(&self) -> Vec<Action> {
        let mut events = Vec::new();
        for at in (0..MACHINES).filter(|at| self.is_running(*at)) {
            let offer = self.machines[at].offer;
            events.push(if offer.is_drained { Action::Undrain(at, Promotion::None) } else { Action::Drain(at) });
            if offer.passes_check.is_some() {
                events.push(Action::FlipHealthCheck(at));
            } else {
                events.extend([Action::Undrain(at, Promotion::Asked), Action::Undrain(at, Promotion::Forced)]);
                events.push(Action::LoseState(at));
            }
            events.extend([Action::Stop(at), Action::Crash(at)]);
        }

        for at in (0..BALANCERS).filter(|at| self.balancers[*at].is_running) {
            events.extend([Action::StopBalancer(at), Action::BalancerLosesState(at), Action::BalancerGetsOldState(at)]);
        }

        if self.network == Network::Whole {
            let partitions = [Network::BalancersApart, Network::Split, Network::OneLinkDown, Network::NoMachines];
            events.extend(partitions.map(Action::Partition));
        }
        events
    }

    pub(super) fn possible_recoveries(&self) -> Vec<Action> {
        let mut recoveries: Vec<_> = (0..MACHINES).filter(|at| !self.is_running(*at)).map(Action::Start).collect();
        recoveries.extend((0..BALANCERS).filter(|at| !self.balancers[*at].is_running).map(Action::StartBalancer));
        if self.network != Network::Whole {
            recoveries.push(Action::Heal);
        }
        recoveries
    }

    /// Returns the messages that would tell a node something new.
    pub(super) fn pending_messages(&self, rules: &Rules) -> Vec<Action> {
        let mut messages = Vec::new();
        for at in (0..BALANCERS).filter(|at| self.balancers[*at].is_running) {
            let inputs = &self.balancers[at].inputs;
            if inputs.peer != self.peer_seen_by(at) || self.audit.ends_separation(at, self.network) {
                messages.push(Action::BalancerHearsPeer(at));
            }

            let changed = (0..MACHINES).filter(|machine| inputs.offers[*machine] != self.offer_seen_by(at, *machine));
            messages.extend(changed.map(|machine| Action::BalancerSeesMachine(at, machine)));
        }

        let changed = (0..MACHINES).filter(|at| self.machines[*at].offer != self.offer_after_choices(*at, rules));
        messages.extend(changed.map(Action::MachineHearsChoices));

        let is_promoting = self.machines.iter().any(|machine| machine.offer.promotion != Promotion::None);
        if messages.is_empty() && (is_promoting || self.audit.has_command != self.unfinished_commands()) {
            messages.push(Action::CommandsExit);
        }
        messages
    }

    /// Delivers messages until none is pending.
    pub(super) fn settle(&mut self, rules: &Rules) {
        for _ in 0..100 {
            let messages = self.pending_messages(rules);
            if messages.is_empty() {
                return;
            }
            for message in messages {
                self.apply(message, rules);
            }
        }
        panic!("the nodes never come to rest: {self:?}");
    }

    /// Whether the record of a move can be missing after `action`. Otherwise the old machine is drained or a standby, and
    /// remembers that.
    fn can_hide_move(&self, action: Action) -> bool {
        match action {
            Action::Undrain(at, promotion) => self.machines[at].offer.is_drained || promotion == Promotion::Forced,
            Action::LoseState(_) | Action::BalancerLosesState(_) | Action::BalancerGetsOldState(_) => true,
            _ => false,
        }
    }

    pub(super) fn apply(&mut self, action: Action, rules: &Rules) {
        self.audit.may_hide_move |= self.can_hide_move(action);

        match action {
            Action::Drain(at) => self.machines[at].offer.is_drained = true,
            Action::Undrain(at, promotion) => {
                self.machines[at].offer.is_drained = false;
                self.machines[at].offer.promotion = promotion;
                self.audit.has_command[at] |= promotion != Promotion::None;
                if promotion != Promotion::None {
                    self.unix_time += 100;
                }
            }
            Action::FlipHealthCheck(at) => {
                let offer = &mut self.machines[at].offer;
                offer.passes_check = offer.passes_check.map(|passes| !passes);
            }
            Action::Stop(at) => self.stop_machine(at, Power::Stopped),
            Action::Crash(at) => self.stop_machine(at, Power::Crashed),
            Action::LoseState(at) => self.machines[at] = Machine::default(),
            Action::StopBalancer(at) => self.stop_balancer(at, self.balancers[at].decision.saved, rules),
            Action::BalancerLosesState(at) => self.stop_balancer(at, StateId::default(), rules),
            Action::BalancerGetsOldState(at) => self.stop_balancer(at, self.backup, rules),
            Action::Partition(network) => self.network = network,

            Action::Start(at) => self.machines[at].power = Power::Running,
            Action::StartBalancer(at) => {
                self.balancers[at].is_running = true;
                self.audit_start(at);
            }
            Action::Heal => self.network = Network::Whole,

            Action::BalancerSeesMachine(at, machine) => {
                self.balancers[at].inputs.offers[machine] = self.offer_seen_by(at, machine);
                self.audit_offers(at);
                self.step(at, rules);
            }
            Action::BalancerHearsPeer(at) => self.hear_peer(at, rules),
            Action::MachineHearsChoices(at) => self.machines[at].offer = self.offer_after_choices(at, rules),
            Action::CommandsExit => {
                for machine in &mut self.machines {
                    machine.offer.promotion = Promotion::None;
                }
                self.audit.has_command = self.unfinished_commands();
            }
        }

        self.events += u8::from(action.is_event());
        self.audit_connections();
    }

    fn stop_machine(&mut self, at: usize, power: Power) {
        self.machines[at].power = power;
        self.machines[at].offer.promotion = Promotion::None;
    }

    /// Stops a balancer, which keeps only the state `saved`.
    fn stop_balancer(&mut self, at: usize, saved: StateId, rules: &Rules) {
        self.balancers[at] = Balancer::default();
        self.balancers[at].inputs.state = saved;
        self.audit.has_newest_told[at] = false;
        self.step(at, rules);
    }

    fn hear_peer(&mut self, at: usize, rules: &Rules) {
        let peer = self.peer_seen_by(at);
        self.balancers[at].inputs.peer = peer;
        self.audit.is_apart[at] &= !self.network.links_balancers();
        self.step(at, rules);

        // A balancer fetches the other's state only after they have met, so both know that the other one runs.
        let other = 1 - at;
        if peer != Peer::Down && matches!(self.balancers[other].inputs.peer, Peer::Unknown | Peer::Down) {
            self.balancers[other].inputs.peer = Peer::Unheard;
            self.step(other, rules);
        }
    }

    /// Lets a balancer decide until that changes nothing more.
    fn step(&mut self, at: usize, rules: &Rules) {
        loop {
            let decision = rules.decide(&self.balancers[at].inputs, self.unix_time);
            if decision.is_new_choice {
                self.audit_choice(at, &decision);
            }

            let balancer = &mut self.balancers[at];
            balancer.decision = decision;
            if balancer.inputs.state == decision.state {
                return;
            }
            balancer.inputs.state = decision.state;
        }
    }

    fn peer_seen_by(&self, balancer: usize) -> Peer {
        let other = &self.balancers[1 - balancer];
        if other.is_running && self.network.links_balancers() { Peer::Heard(other.decision.saved) } else { Peer::Down }
    }

    fn offer_seen_by(&self, balancer: usize, machine: usize) -> Option<Offer> {
        let last = self.balancers[balancer].inputs.offers[machine];
        match (self.machines[machine].power, self.network.links(balancer, machine)) {
            (Power::Running, true) => Some(self.machines[machine].offer),
            (Power::Stopped, true) => None,
            (Power::Crashed, _) | (_, false) => last.map(|offer| Offer { is_down: true, ..offer }),
        }
    }

    /// Returns the offer of a machine after it has heard the choices of the balancers that it reaches.
    fn offer_after_choices(&self, machine: usize, rules: &Rules) -> Offer {
        let mut offer = self.machines[machine].offer;
        if offer.passes_check.is_some() {
            return offer;
        }

        let mut choices = Vec::new();
        for at in 0..BALANCERS {
            if let Some(choice) = self.balancers[at].decision.choices[machine]
                && self.are_connected(at, machine)
            {
                choices.push(choice);
                offer.knows_move |= !choice.is_primary && self.knows_last_choice(at);
            }
        }

        let is_promoting = offer.promotion != Promotion::None;
        offer.standby_term = (rules.next_standby)(offer.standby_term, &choices, is_promoting);
        offer.primary_term = (rules.next_primary_term)(offer.primary_term, &choices, offer.standby_term);
        offer.knows_move &= !is_promoting;
        offer
    }
}

impl Action {
    fn is_event(self) -> bool {
        !matches!(
            self,
            Self::Start(_)
                | Self::StartBalancer(_)
                | Self::Heal
                | Self::BalancerSeesMachine(..)
                | Self::BalancerHearsPeer(_)
                | Self::MachineHearsChoices(_)
                | Self::CommandsExit
        )
    }
}
