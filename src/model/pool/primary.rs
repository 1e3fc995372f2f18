//! Chooses the one machine of each database: its primary. This module does no I/O.
//!
//! Each balancer has a vote, which follows from the offers that it sees. The primary changes only if all running
//! balancers have the same vote. Each change begins a new term, and a balancer adopts any later term that it hears of.
//! There is no quorum: balancers that cannot reach each other can choose differently. When they meet, the later term
//! wins. With equal terms, neither does.
//!
//! The state travels with the known routes, as one line for each database: its name, and the fields of `Election`.
//!
//! ```text
//! primary db 3 db-2 db-1 db-2 false db-1,db-3
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use crate::app::{App, AppState, Promotion};
use crate::backend::BackendHealth;
use crate::member::{NodeId, Roster};
use crate::name::{AppName, NodeName};

/// Maximum number of databases for which the state is remembered even while no node offers them.
const DATABASES_MAX: usize = 1024;

/// Maximum number of stale machines that are remembered for one database. If the list is full, every machine except the
/// former primary counts as stale.
const STALE_MAX: usize = 16;

/// The offer of an internal application by one node.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub(super) node: NodeId,
    pub(super) name: NodeName,
    pub(super) ip: IpAddr,
    pub(super) app: App,
    pub(super) state: AppState,
    /// The health of the node that makes the offer.
    pub(super) health: BackendHealth,
}

impl Candidate {
    fn is_down(&self) -> bool {
        self.health == BackendHealth::Down
    }

    /// Whether the user has drained this offer, and it no longer gets new connections.
    fn is_drained(&self) -> bool {
        self.app.settings.stays_drained && matches!(self.state, AppState::Draining | AppState::Closing)
    }

    /// Whether the offer has a health check that reports if its machine is the primary.
    fn has_check(&self) -> bool {
        self.app.settings.has_health_port
    }

    /// Whether the offer competes to be the primary. A drained offer does not, nor does a standby that fails its health
    /// check.
    fn competes(&self) -> bool {
        let passes_check = self.state == AppState::Ready && !self.is_down();
        !self.app.settings.stays_drained && (!self.has_check() || passes_check)
    }
}

/// One balancer's state in the election of one database's primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Election {
    /// Counts the changes of the primary. When balancers disagree, the later term wins.
    term: u64,
    primary: Option<NodeName>,
    /// The previous primary. If it stays drained after the database has moved, that is expected, so the status does not
    /// report it as waiting for connections.
    former: Option<NodeName>,
    /// The machine that this balancer wants as the primary.
    vote: Option<NodeName>,
    /// Whether the primary's offer has a health check that reports if its machine is the primary.
    has_check: bool,
    /// The machines whose copy of the database may be outdated, because another machine offered it at the same time.
    /// Such a machine becomes the primary only through `scrimp undrain NAME`.
    stale: BTreeSet<NodeName>,
}

impl Election {
    /// Starts the next term with `primary`, or with no primary. A machine that is replaced becomes stale.
    fn begin_term(&mut self, primary: Option<NodeName>) {
        self.term = self.term.saturating_add(1);
        self.former = self.primary.take().or_else(|| self.former.take());
        self.vote.clone_from(&primary);

        if let Some(primary) = &primary {
            self.stale.remove(primary);
            self.mark_stale(self.former.clone().filter(|former| former != primary));
        }
        self.primary = primary;
    }

    fn mark_stale(&mut self, names: impl IntoIterator<Item = NodeName>) {
        for name in names {
            if self.stale.len() < STALE_MAX {
                self.stale.insert(name);
            }
        }
    }

    /// Records which machines may have an outdated copy of the database, and whether the primary has a health check.
    /// Later votes need these facts, when the machines and their offers may be gone.
    fn observe(&mut self, offers: &[Candidate]) {
        self.has_check = self.offers_of_primary(offers).first().map_or(self.has_check, |offer| offer.has_check());

        let rivals: BTreeSet<NodeName> =
            offers.iter().filter(|offer| offer.competes()).map(|offer| offer.name.clone()).collect();
        let last = self.primary.clone().or_else(|| self.former.clone());

        if self.is_balanced(offers) {
            self.stale.clear();
        } else if self.primary.is_some() || rivals.len() > 1 {
            self.mark_stale(rivals.into_iter().filter(|name| last.as_ref() != Some(name)));
        }
    }

    /// Whether an offer may become the primary.
    fn is_eligible(&self, offer: &Candidate, offers: &[Candidate]) -> bool {
        let has_given_up = |name: &NodeName| offers.iter().any(|other| other.name == *name && other.is_drained());
        let is_uncontested =
            self.former.is_none() && self.stale.iter().all(|name| *name == offer.name || has_given_up(name));

        // If the list of machines with outdated data is full, some may be missing from it. Then only the former primary
        // is known to have current data.
        let is_current = if self.stale.len() < STALE_MAX {
            is_uncontested || !self.stale.contains(&offer.name)
        } else {
            self.former.as_ref() == Some(&offer.name)
        };

        is_current || offer.app.settings.promotion != Promotion::None || offer.has_check()
    }

    /// Adopts another balancer's election state if it has a later term. If both have the same term but different
    /// primaries, marks both machines as possibly having outdated data, and begins a term without a primary.
    fn learn(&mut self, other: &Self) {
        if other.term > self.term {
            *self = Self { vote: other.primary.clone(), ..other.clone() };
        } else if other.term == self.term && other.primary != self.primary {
            let both = [self.primary.take(), other.primary.clone()];
            self.mark_stale(both.into_iter().flatten());
            self.former = None;
            self.begin_term(None);
        }
    }

    fn offers_of_primary<'a>(&self, offers: &'a [Candidate]) -> Vec<&'a Candidate> {
        offers.iter().filter(|offer| self.primary.as_ref() == Some(&offer.name)).collect()
    }

    /// Whether the application is load balanced and so needs no primary: none of its offers is a database. While the
    /// current primary has no offer, the result is `false`, because that machine has not agreed to share the
    /// connections.
    fn is_balanced(&self, offers: &[Candidate]) -> bool {
        !offers.is_empty()
            && offers.iter().all(|offer| !offer.app.is_database())
            && (self.primary.is_none() || !self.offers_of_primary(offers).is_empty())
    }

    /// Returns the machine that should be the primary, or `None` if there should be none. `is_given_up` says that the
    /// current primary will not return.
    fn choose(&self, offers: &[Candidate], roster: &Roster, is_given_up: bool) -> Option<NodeName> {
        if self.is_balanced(offers) {
            return None;
        }

        let successor = self.sole_contender(offers);
        let Some(primary) = &self.primary else { return successor.map(|offer| offer.name.clone()) };

        let primary_offers = self.offers_of_primary(offers);
        let is_released =
            if primary_offers.is_empty() { is_given_up } else { primary_offers.iter().all(|offer| offer.is_drained()) };
        if is_released {
            return None;
        }

        let Some(successor) = successor else { return Some(primary.clone()) };
        let primary_is_up =
            roster.members.iter().any(|member| member.state.is_active() && member.name.as_ref() == Some(primary));
        let has_failed = |offer: &&Candidate| offer.is_down() || offer.state == AppState::Starting;
        let checks_show_failover = self.has_check && successor.has_check() && primary_offers.iter().all(has_failed);
        let is_promoted = match successor.app.settings.promotion {
            Promotion::None => false,
            Promotion::Asked => primary_offers.is_empty() && primary_is_up,
            Promotion::Forced => primary_offers.iter().all(|offer| offer.is_down()),
        };

        let chosen = if checks_show_failover || is_promoted { &successor.name } else { primary };
        Some(chosen.clone())
    }

    /// Returns the offer of the only eligible machine that competes to be the primary. Returns `None` if there are
    /// several, or if none is up. A machine that is down still counts as a rival, unless the user forces a promotion.
    fn sole_contender<'a>(&self, offers: &'a [Candidate]) -> Option<&'a Candidate> {
        let is_forced =
            offers.iter().any(|offer| offer.competes() && offer.app.settings.promotion == Promotion::Forced);
        let contenders: Vec<&Candidate> = offers
            .iter()
            .filter(|offer| offer.competes() && !(is_forced && offer.is_down()))
            .filter(|offer| self.is_eligible(offer, offers))
            .collect();

        let first = *contenders.iter().find(|offer| !offer.is_down())?;
        contenders.iter().all(|other| other.name == first.name).then_some(first)
    }

    /// Returns this balancer's vote for the primary. `peers` are the states of the other running balancers, and
    /// `removed` the machines that the user has just removed.
    fn next_vote(
        &self,
        offers: &[Candidate],
        roster: &Roster,
        peers: &[Self],
        removed: &BTreeSet<NodeName>,
    ) -> Option<NodeName> {
        // Changing the primary needs a unanimous vote. So a balancer that reaches none of the database's machines
        // copies a peer's vote for a change instead of blocking it.
        let proposal = peers.iter().find(|peer| peer.term == self.term && peer.vote != peer.primary);
        if let Some(peer) = proposal
            && offers.iter().all(Candidate::is_down)
        {
            return peer.vote.clone();
        }

        // Give up the current primary if it was removed, or if any balancer has voted for having no primary in this
        // term. That vote is trusted because its reason may no longer be visible: a removal is reported only once, and
        // a drained machine may leave before all balancers have voted.
        let is_removed = self.primary.as_ref().is_some_and(|primary| removed.contains(primary));
        let has_empty_vote = peers.iter().chain([self]).any(|state| state.term == self.term && state.vote.is_none());
        self.choose(offers, roster, is_removed || has_empty_vote)
    }
}

/// One balancer's election state for all databases. `Display` writes the lines that [`Elections::read`] parses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Elections(BTreeMap<AppName, Election>);

/// What this balancer has heard about the elections of database primaries, from other balancers and from the seed
/// stores.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Votes {
    /// The election states that have arrived since the pools were last built: from other balancers, from seed stores,
    /// and from this balancer's previous process.
    pub learned: Vec<Elections>,
    /// The latest election state of each other running balancer.
    pub peers: Vec<Elections>,
    /// Whether a running balancer or a seed store has not been heard from yet. It may know a later term, so no primary
    /// may change.
    pub is_incomplete: bool,
}

/// Which of the machines that offer a database gets its connections, and which ones wait.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Database {
    /// The machine that the balancers have chosen. The connections to all other machines are closed.
    pub primary: Option<NodeName>,
    /// Whether the primary gets new connections.
    pub is_open: bool,
    /// The offers of this database that get no connections, except for those that are down or idle on purpose.
    pub waiting: Vec<WaitingOffer>,
}

/// A machine that offers a database, but to which the balancer sends no connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitingOffer {
    /// The node that makes the offer.
    pub node: NodeId,
    /// The node's name.
    pub name: NodeName,
    /// The primary that gets the connections instead. `None` while the balancers do not agree on one.
    pub behind: Option<NodeName>,
}

impl Elections {
    /// Parses the election states in `text`, which comes from [`Pools::known_routes`](super::Pools::known_routes). Each
    /// is a line that starts with `primary`. Skips all other lines.
    #[must_use]
    pub fn read(text: &str) -> Self {
        let read_line = |line: &str| {
            let words: Vec<&str> = line.strip_suffix('\n')?.split(' ').collect();
            let ["primary", app, term, primary, former, vote, has_check, stale, ..] = words[..] else { return None };

            let [primary, former, vote] = [primary, former, vote].map(|name| name.parse().ok());
            let stale = stale.split(',').filter_map(|name| name.parse().ok()).take(STALE_MAX).collect();
            let term = term.parse().ok()?;
            let has_check = has_check.parse().ok()?;
            Some((app.parse().ok()?, Election { term, primary, former, vote, has_check, stale }))
        };

        Self(text.split_inclusive('\n').filter_map(read_line).collect())
    }

    /// Advances the election of each database's primary by one step. Returns the next state, and a [`Database`] for
    /// each offered application that needs a primary instead of load balancing.
    pub(super) fn next(
        &self,
        offers: &BTreeMap<AppName, Vec<Candidate>>,
        roster: &Roster,
        votes: &Votes,
        removed: &BTreeSet<NodeName>,
    ) -> (Self, BTreeMap<AppName, Database>) {
        let mut elections = self.0.clone();
        for (app, other) in votes.learned.iter().chain(&votes.peers).flat_map(|other| &other.0) {
            elections.entry(app.clone()).or_default().learn(other);
        }
        for app in offers.keys() {
            elections.entry(app.clone()).or_default();
        }

        let mut databases = BTreeMap::new();
        for (app, election) in &mut elections {
            let offers = offers.get(app).map(Vec::as_slice).unwrap_or_default();
            let peers: Vec<Election> =
                votes.peers.iter().map(|peer| peer.0.get(app).cloned().unwrap_or_default()).collect();
            let agree = |own: &Election| {
                !votes.is_incomplete && peers.iter().all(|peer| (peer.term, &peer.vote) == (own.term, &own.vote))
            };

            // Vote twice, so that a balancer without peers can give up the old primary and elect the new one in a
            // single call.
            for _ in 0..2 {
                election.vote = election.next_vote(offers, roster, &peers, removed);
                if election.vote != election.primary && agree(election) {
                    election.begin_term(election.vote.clone());
                }
            }

            election.observe(offers);
            if !offers.is_empty() && !election.is_balanced(offers) {
                let is_settled = election.vote == election.primary && agree(election);
                databases.insert(app.clone(), Database::new(election, offers, is_settled));
            }
        }

        let has_room = elections.len() <= DATABASES_MAX;
        elections.retain(|app, election| *election != Election::default() && (has_room || offers.contains_key(app)));
        (Self(elections), databases)
    }
}

impl Database {
    /// Decides from the election whether the primary gets connections, and which other machines wait. `is_settled` says
    /// that all balancers vote for the current primary.
    fn new(election: &Election, offers: &[Candidate], is_settled: bool) -> Self {
        // A machine started from a copy of the primary's disk has the same name and key. If the primary is healthy at
        // two addresses, neither gets new connections.
        let primary_offers = election.offers_of_primary(offers);
        let healthy =
            primary_offers.iter().filter(|offer| offer.health == BackendHealth::Healthy && !offer.is_drained());
        let is_cloned = healthy.map(|offer| offer.ip).collect::<BTreeSet<_>>().len() > 1;

        let is_other = |offer: &Candidate| election.primary.as_ref() != Some(&offer.name);
        let has_rival = offers.iter().any(|offer| is_other(offer) && offer.competes() && !offer.is_down());
        let is_open = !is_cloned && (is_settled || !has_rival);

        let behind = if is_settled && is_open { election.primary.clone() } else { None };
        let waits = |offer: &&Candidate| {
            if offer.competes() {
                return is_other(offer) || !is_open;
            }

            // Do not report a machine as waiting for connections if it is idle on purpose: a standby with a health
            // check, or a drained former primary.
            let is_idle_on_purpose = offer.has_check() || election.former.as_ref() == Some(&offer.name);
            is_other(offer) && behind.is_some() && !is_idle_on_purpose
        };

        let waiting = offers.iter().filter(|offer| !offer.is_down()).filter(waits).map(|offer| WaitingOffer {
            node: offer.node,
            name: offer.name.clone(),
            behind: behind.clone(),
        });
        Self { primary: election.primary.clone(), is_open, waiting: waiting.collect() }
    }

    /// Whether the machine `node` gets new connections.
    pub(super) fn uses(&self, node: &NodeName) -> bool {
        self.is_open && self.primary.as_ref() == Some(node)
    }
}

impl fmt::Display for Elections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (app, Election { term, primary, former, vote, has_check, stale }) in &self.0 {
            let stale = stale.iter().map(NodeName::as_str).collect::<Vec<_>>().join(",");
            let [primary, former, vote] =
                [primary, former, vote].map(|name| name.as_ref().map_or("-", NodeName::as_str));
            writeln!(f, "primary {app} {term} {primary} {former} {vote} {has_check} {stale}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::app::Protocol;
    use crate::tunnel::INTERNAL_LISTEN;

    /// Runs one election step for a balancer that sees `machines` offer a database. Returns the machine to which it
    /// would send the database's connections.
    fn step(own: &mut Elections, peer: &Elections, machines: &[u8]) -> Option<NodeName> {
        let app = App::new("db".parse().unwrap(), Protocol::Tcp, "5432".parse().unwrap(), INTERNAL_LISTEN);
        let offer = |number: &u8| Candidate {
            node: NodeId((*number).into()),
            name: format!("db-{number}").parse().unwrap(),
            ip: [10, 0, 0, *number].into(),
            app: app.clone(),
            state: AppState::Ready,
            health: BackendHealth::Healthy,
        };
        let offers = BTreeMap::from([(app.name.clone(), machines.iter().map(offer).collect())]);
        let votes = Votes { peers: vec![Elections::read(&peer.to_string())], ..Votes::default() };
        let roster = Roster { cluster: "test".parse().unwrap(), me: NodeId(0), members: Vec::new() };

        let (next, databases) = own.next(&offers, &roster, &votes, &BTreeSet::new());
        *own = next;
        databases.into_values().next().filter(|database| database.is_open)?.primary
    }

    #[test]
    fn choices_of_a_partition_are_both_unused() {
        let [mut own, peer] =
            ["primary db 1 db-1 - db-1 false \n", "primary db 1 db-2 - db-2 false \n"].map(Elections::read);

        assert_eq!(step(&mut own.clone(), &own, &[1, 2]), "db-1".parse().ok());
        assert_eq!(step(&mut own, &peer, &[1, 2]), None);
    }

    #[test]
    fn machine_that_had_a_rival_does_not_win_by_its_absence() {
        let alone = |own: &mut Elections, machines: &[u8]| (0..3).find_map(|_| step(own, &own.clone(), machines));

        let mut own = Elections::default();
        assert_eq!(alone(&mut own.clone(), &[2]), "db-2".parse().ok());
        assert_eq!([alone(&mut own, &[1, 2]), alone(&mut own, &[2])], [None, None]);
        assert_eq!([alone(&mut own, &Vec::from_iter(10..40)), alone(&mut own, &[39])], [None, None]);

        // The state after db-2 has replaced db-1 as the primary and was then drained. db-1 has outdated data, so only
        // db-2 may become the primary again.
        let mut own = Elections::read("primary db 3 - db-2 - false db-1\n");
        assert_eq!([alone(&mut own, &[1]), alone(&mut own, &[1, 2])], [None, "db-2".parse().ok()]);
    }

    proptest! {
        /// Two balancers never send a database's connections to different machines, however late they get information.
        /// In each step, one of them may learn of a new offer, and of the other balancer's state.
        #[test]
        fn late_news_never_split_a_database(steps in prop::collection::vec((0..2_usize, 0..8_u8, any::<bool>()), 0..40)) {
            let mut states: [Elections; 2] = Default::default();
            let mut heard: [Elections; 2] = Default::default();
            let mut seen = [Vec::new(), Vec::new()];
            let mut used = BTreeSet::new();

            for (at, machine, has_news) in steps {
                if machine < 2 {
                    seen[at].push(machine);
                }
                if has_news {
                    heard[at] = states[1 - at].clone();
                }
                used.extend(step(&mut states[at], &heard[at], &seen[at]));
                prop_assert!(used.len() <= 1, "{used:?}");
            }
        }
    }
}
