//! Explores the histories of two balancers and three machines that offer a database, with the model checker
//! `stateright`.
//!
//! The balancers run [`Elections::next`](super::Elections::next), and the machines [`next_standby`]. [`cluster`] has
//! the network, the faults and the user's commands around them. [`audit`] decides whether a history is safe.
//!
//! A history has a limited number of *events*, which are commands and faults. Starts of nodes and the end of a partition
//! do not count.

mod audit;
mod cluster;
mod rules;

use scrimp_model::app::Promotion;
use scrimp_model::standby::{PrimaryChoice, next_standby};
use scrimp_model::testing::short_or_full;
use stateright::{Checker as _, HasDiscoveries, Model, Path, Property};

use self::audit::Outcome;
use self::cluster::{Action, Cluster};
use self::rules::Rules;

const ONE_MACHINE: &str = "two machines never get connections at once";
const NO_OLD_DATA: &str = "old data gets no connections without a command";
const IS_SERVED: &str = "the newest data gets connections once the move is known";

/// When messages arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Messages {
    /// All messages arrive before the next event. That leaves room for long histories.
    Prompt,
    /// Messages arrive in any order, and events can happen in between.
    Late,
}

/// One set of histories to explore.
struct Exploration {
    first: Cluster,
    events_max: u8,
    messages: Messages,
    /// Selects the events that can happen.
    allows: fn(Action) -> bool,
    rules: Rules,
}

impl Exploration {
    fn new(start: fn(&Rules) -> Cluster, events_max: u8, messages: Messages) -> Self {
        let rules = Rules::new(next_standby);
        Self { first: start(&rules), events_max, messages, allows: |_| true, rules }
    }

    /// Explores all histories, and prints the number of states. Panics with the shortest history that violates a
    /// property.
    fn assert_safe(self) {
        let title = format!("{} events, {:?} messages", self.events_max, self.messages);
        let checker = self.checker().spawn_bfs().join();
        println!("{title}: explored {} states", checker.unique_state_count());

        let violations: Vec<_> =
            checker.discoveries().into_iter().map(|(property, path)| (property, path.into_actions())).collect();
        assert!(violations.is_empty(), "{title}: {violations:?}");
    }

    /// Returns the shortest history that violates `property`.
    fn find_violation(self, property: &'static str) -> Option<Vec<Action>> {
        let checker = self.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        checker.discovery(property).map(Path::into_actions)
    }
}

impl Model for Exploration {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        vec![self.first]
    }

    fn actions(&self, cluster: &Cluster, actions: &mut Vec<Action>) {
        // Once old data has got connections, no machine has all the data, so the properties have no meaning.
        if cluster.audit.outcome != Outcome::Safe {
            return;
        }

        if cluster.events < self.events_max {
            actions.extend(cluster.possible_events().into_iter().filter(|event| (self.allows)(*event)));
        }
        actions.extend(cluster.possible_recoveries());
        if self.messages == Messages::Late {
            actions.extend(cluster.pending_messages(&self.rules));
        }
    }

    fn next_state(&self, cluster: &Cluster, action: Action) -> Option<Cluster> {
        let mut next = *cluster;
        next.apply(action, &self.rules);
        if self.messages == Messages::Prompt {
            next.settle(&self.rules);
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_MACHINE, |_, cluster: &Cluster| cluster.audit.outcome != Outcome::TwoMachines),
            Property::always(NO_OLD_DATA, |_, cluster: &Cluster| cluster.audit.outcome != Outcome::OldData),
            Property::always(IS_SERVED, |model: &Self, cluster: &Cluster| {
                !cluster.withholds_newest_data() || !cluster.pending_messages(&model.rules).is_empty()
            }),
        ]
    }
}

/// Selects the events of a move by the guide, and orderly stops.
fn is_move_or_stop(action: Action) -> bool {
    matches!(
        action,
        Action::Drain(0) | Action::Undrain(1, Promotion::Asked) | Action::Stop(_) | Action::StopBalancer(_)
    )
}

#[test]
fn long_histories_are_safe() {
    Exploration::new(Cluster::with_standby, short_or_full(4, 6), Messages::Prompt).assert_safe();
}

#[test]
fn late_messages_are_safe() {
    Exploration::new(Cluster::with_standby, short_or_full(1, 2), Messages::Late).assert_safe();
}

#[test]
fn first_choice_is_safe() {
    Exploration::new(Cluster::stopped, short_or_full(2, 5), Messages::Prompt).assert_safe();
    Exploration::new(Cluster::stopped, short_or_full(0, 1), Messages::Late).assert_safe();
}

#[test]
fn failover_by_health_checks_is_safe() {
    Exploration::new(Cluster::with_health_checks, short_or_full(2, 3), Messages::Late).assert_safe();
}

#[test]
fn missed_move_is_safe() {
    Exploration { allows: is_move_or_stop, ..Exploration::new(Cluster::with_standby, 5, Messages::Prompt) }
        .assert_safe();
}

/// A balancer and the old machine have both missed the move, and meet before they hear from the other balancer.
#[test]
fn return_after_a_forced_move_is_safe() {
    let allows =
        |action| matches!(action, Action::StopBalancer(1) | Action::Crash(0) | Action::Undrain(1, Promotion::Forced));
    Exploration { allows, ..Exploration::new(Cluster::with_standby, short_or_full(1, 3), Messages::Late) }
        .assert_safe();
}

/// One balancer misses two moves, and the user then moves the database while only that balancer runs.
#[test]
fn last_command_wins() {
    let allows = |action| {
        matches!(action, Action::StopBalancer(_) | Action::Drain(0 | 1) | Action::Undrain(_, Promotion::Asked))
    };
    Exploration { allows, ..Exploration::new(Cluster::with_standby, 7, Messages::Prompt) }.assert_safe();
}

/// Proves that the exploration can fail. With these rules, the primary offers no term, and a balancer that has missed
/// a move makes it a standby for good.
#[test]
fn standby_that_only_a_command_ends_is_found() {
    let until_undrain = |term: Option<u64>, choices: &[PrimaryChoice], is_promoting: bool| {
        let next = next_standby(term, choices, is_promoting);
        if is_promoting { next } else { next.or(term) }
    };

    let mut exploration = Exploration::new(Cluster::with_standby, 5, Messages::Prompt);
    exploration.allows = is_move_or_stop;
    exploration.rules.next_standby = until_undrain;
    exploration.rules.next_primary_term = |_, _, _| None;

    let history = exploration.find_violation(IS_SERVED).expect("a violation");
    println!("{history:?}");
}
