//! Chooses the one machine of each database: its primary. This module does no I/O.
//!
//! 1. The first primary is the only machine that offers the database. After that, only `scrimp undrain NAME` or the
//!    health checks move it. A machine never wins just because the others are absent.
//! 2. Each balancer has a vote, which follows from the offers that it sees. If all running balancers vote for another
//!    machine, a new *term* begins.
//! 3. A balancer adopts any later term that it hears of. If two balancers have different primaries in the same term,
//!    both are dropped.
//! 4. A balancer uses the primary only after all running balancers have adopted its term, and so left the old one.
//! 5. It then sends its [`PrimaryChoice`] to the machines. The others become *standbys*, and save that with the term. No
//!    balancer uses a standby, even one that has missed the move. A later term ends a standby: see
//!    [`next_standby`](scrimp_model::standby::next_standby).
//! 6. The primary saves its term too. A balancer that is not using its own primary, and sees a later term in another
//!    machine's offer, has missed a move. It uses neither machine until it learns that term, or until a command. A third
//!    machine needs `--force`, unless the machine with that term has drained.
//! 7. A command raises the term to the Unix time, as in a hybrid logical clock. So the last command wins, even if its
//!    balancer has missed earlier moves or lost its state.
//!
//! There is no quorum, so balancers that cannot reach each other can choose differently. `primary/model_check.rs`
//! explores these rules, and `deploy/docs/guides/database.md` lists the histories that are unsafe.
//!
//! The state travels with the known routes, as one [`line`](mod@line) for each database.

pub(super) mod line;
#[cfg(test)]
mod model_check;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use scrimp_model::app::{App, AppState, Promotion};
use scrimp_model::member::NodeId;
use scrimp_model::name::{AppName, NodeName};
use scrimp_model::standby::PrimaryChoice;

use crate::backend::BackendHealth;

/// Maximum number of databases for which the state is remembered even while no node offers them.
const DATABASES_MAX: usize = 1024;

/// The highest plausible term in 1970. The limit grows by one each second: see [`Elections::read_at`].
const TERM_MAX_AT_EPOCH: u64 = 1 << 32;

/// How many seconds a term in a machine's offer may be ahead of this balancer's clock, and still raise its term.
const CLOCK_SKEW_MAX: u64 = 60;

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
        self.app.status.stays_drained && matches!(self.state, AppState::Draining | AppState::Closing)
    }

    fn is_standby(&self) -> bool {
        self.app.status.standby_term.is_some()
    }

    /// Whether `scrimp undrain NAME` runs on the machine, and asks to make it the primary.
    fn has_command(&self) -> bool {
        self.app.status.promotion != Promotion::None
    }

    /// Whether the machine is a standby, and no command asks to change that.
    fn stays_standby(&self) -> bool {
        self.is_standby() && !self.has_command()
    }

    /// Whether the offer has a health check that reports if its machine is the primary.
    fn has_check(&self) -> bool {
        self.app.settings.has_health_port
    }

    /// Whether the offer gets no connections on purpose: the user has drained it, or its health check says that its
    /// machine is not the primary.
    fn is_idle_on_purpose(&self) -> bool {
        let passes_check = self.state == AppState::Ready && !self.is_down();
        self.app.status.stays_drained || (self.has_check() && !passes_check)
    }

    /// Whether the offer competes to be the primary.
    fn competes(&self) -> bool {
        !self.is_idle_on_purpose() && !self.stays_standby()
    }
}

/// One balancer's state in the election of one database's primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Election {
    /// Orders the choices of a primary. When balancers disagree, the later term wins.
    term: u64,
    /// The latest term in which another machine claims to have been the primary. While this is later than `term`, no
    /// machine gets connections.
    claimed_term: u64,
    primary: Option<NodeName>,
    /// The machine that this balancer wants as the primary.
    vote: Option<NodeName>,
    /// Whether the primary's offer has a health check that reports if its machine is the primary.
    has_check: bool,
    /// Whether the primary has given the database up: it is drained, removed or a standby. Another machine can then
    /// take over without `--force`.
    is_released: bool,
    /// Whether there is no primary, and several machines may have the newest data. Only the user knows which one.
    is_contested: bool,
    /// Whether the cluster has had a second balancer, which may move the database while this one is stopped.
    is_shared: bool,
    /// Whether this process has seen all running balancers in this term. This is neither saved nor sent.
    is_confirmed: bool,
    /// Whether this process has raised the term for the command that now runs on the primary. This is neither saved nor
    /// sent.
    has_applied_command: bool,
}

impl Election {
    /// Advances the election by one step. `peers` are the states of the other running balancers, which this one has
    /// already learned. `removed` are the machines that the user has just removed.
    fn advance(&mut self, offers: &[Candidate], peers: &[Self], votes: &Votes, removed: &BTreeSet<NodeName>) {
        self.is_shared |= !peers.is_empty();
        self.is_released |= self.primary.as_ref().is_some_and(|primary| removed.contains(primary));
        self.notice_missed_move(offers, votes);
        self.observe(offers);

        self.vote = self.next_vote(offers, peers);
        if self.vote != self.primary && self.is_unanimous(peers, votes) {
            self.begin_term();
            self.observe(offers);
        }

        // A balancer that has just started may have missed a move, so it waits for a second balancer if there was one.
        let may_meet_peer = self.is_shared && peers.is_empty() && votes.is_incomplete;
        let has_heard_all = votes.is_upgrade || !(votes.has_unheard_peer || may_meet_peer);
        if has_heard_all && self.vote == self.primary {
            self.raise_term(offers, votes.unix_time);
        }

        // A term stays confirmed when another balancer starts, because that one does the waiting.
        self.is_confirmed |= has_heard_all && peers.iter().all(|peer| peer.term == self.term);
    }

    /// Records a later term in which another machine claims to have been the primary.
    ///
    /// The claim may be forged. So it only suspends the primary, and gives the other machine no right to take over. It
    /// is ignored while the primary is in use, so that no second machine can stop a running database.
    fn notice_missed_move(&mut self, offers: &[Candidate], votes: &Votes) {
        let is_starting = votes.is_incomplete && !votes.is_upgrade;
        let serves = |offer: &Candidate| !offer.is_down() && !offer.is_standby() && !offer.is_drained();
        let is_in_use = self.is_confirmed && self.offers_of_primary(offers).into_iter().any(serves) && !is_starting;
        if self.primary.is_none() || is_in_use || self.has_applied_command {
            return;
        }

        let rivals = offers.iter().filter(|offer| !self.is_primary(offer) && !offer.is_down());
        let claims = rivals.filter_map(|offer| offer.app.status.primary_term);
        let Some(claim) = claims.filter(|claim| *claim > self.term).max() else { return };

        // The next term will be as late as the claim. Limit it, so that a forged one cannot push the terms ahead of the
        // clock.
        let claim_max = votes.unix_time.max(self.term.saturating_add(1));
        self.claimed_term = self.claimed_term.max(claim.min(claim_max));
    }

    /// Whether another machine claims a term that this balancer has not learned.
    fn has_missed_move(&self) -> bool {
        self.claimed_term > self.term
    }

    /// Returns the offer of the machine that claims the latest term of a missed move. It has the newest data, unless
    /// the claim is forged. Returns `None` if no move was missed, or if that machine is gone.
    fn claimant<'a>(&self, offers: &'a [Candidate]) -> Option<&'a Candidate> {
        if !self.has_missed_move() {
            return None;
        }

        let claim = |offer: &&Candidate| offer.app.status.primary_term;
        let rivals = offers.iter().filter(|offer| !self.is_primary(offer));
        rivals.filter(|offer| claim(offer) >= Some(self.claimed_term)).max_by_key(claim)
    }

    /// Raises the term of the current primary, so that no earlier choice can overrule it. `now` is the Unix time in
    /// seconds.
    fn raise_term(&mut self, offers: &[Candidate], now: u64) {
        let offer = self.offers_of_primary(offers).into_iter().find(|offer| !offer.is_down());
        let mut term = self.term;

        // A balancer that has lost its state continues with the term that the primary has saved.
        let saved = offer.and_then(|offer| offer.app.status.primary_term);
        if let Some(saved) = saved
            && saved <= now.saturating_add(CLOCK_SKEW_MAX)
        {
            term = term.max(saved);
        }

        let has_command = offer.is_some_and(Candidate::has_command);
        if has_command && !self.has_applied_command {
            term = term.max(now).max(self.claimed_term);
        }
        self.has_applied_command = has_command;

        if term > self.term {
            self.term = term;
            self.is_confirmed = false;
        }
    }

    /// Whether all running balancers have the term and the vote of this one.
    fn is_unanimous(&self, peers: &[Self], votes: &Votes) -> bool {
        !votes.is_incomplete && peers.iter().all(|peer| peer.term == self.term && peer.vote == self.vote)
    }

    /// Starts the next term, in which the machine of this balancer's vote is the primary.
    fn begin_term(&mut self) {
        *self = Self {
            term: self.term.saturating_add(1).max(self.claimed_term),
            primary: self.vote.clone(),
            vote: self.vote.clone(),
            is_shared: self.is_shared,
            ..Self::default()
        };
    }

    /// Records the facts that later votes need, when the machines and their offers may be gone.
    fn observe(&mut self, offers: &[Candidate]) {
        let primary_offers = self.offers_of_primary(offers);
        if let Some(first) = primary_offers.first() {
            self.has_check = first.has_check();

            // A drain with busy connections returns to `Finishing` for a while. That does not take the release back.
            let is_draining = |offer: &Candidate| self.is_released && offer.app.status.stays_drained;
            self.is_released =
                primary_offers.iter().all(|offer| offer.is_drained() || is_draining(offer) || offer.stays_standby());
        }

        if self.is_balanced(offers) {
            self.is_contested = false;
        } else if self.primary.is_none() {
            // A machine that was the primary may have the newest data, even if it is drained.
            let is_rival = |offer: &&Candidate| offer.competes() || offer.app.status.primary_term.is_some();
            let rivals: BTreeSet<_> = offers.iter().filter(is_rival).map(|offer| &offer.name).collect();
            self.is_contested |= rivals.len() > 1;
        }
    }

    /// Merges the state of another balancer, of a seed store, or of this balancer's previous process.
    fn learn(&mut self, other: &Self) {
        let is_shared = self.is_shared || other.is_shared;
        let claimed_term = self.claimed_term.max(other.claimed_term);

        if other.term > self.term {
            let has_applied_command = self.has_applied_command && other.primary == self.primary;
            *self = Self { vote: other.primary.clone(), is_confirmed: false, has_applied_command, ..other.clone() };
        } else if other.term == self.term && other.primary != self.primary {
            // Two balancers have chosen without each other, so both machines may have new data.
            *self = Self { term: self.term, is_contested: true, ..Self::default() };
        } else if other.term == self.term {
            self.is_contested |= other.is_contested;
        }

        self.is_shared = is_shared;
        self.claimed_term = claimed_term;
    }

    fn offers_of_primary<'a>(&self, offers: &'a [Candidate]) -> Vec<&'a Candidate> {
        offers.iter().filter(|offer| self.is_primary(offer)).collect()
    }

    fn is_primary(&self, offer: &Candidate) -> bool {
        self.primary.as_ref() == Some(&offer.name)
    }

    /// Whether the application is load balanced and so needs no primary: none of its offers is a database. While the
    /// primary is just absent, the result is `false`, because that machine has not agreed to share the connections.
    fn is_balanced(&self, offers: &[Candidate]) -> bool {
        let has_consent =
            self.primary.is_none() || self.is_released || offers.iter().any(|offer| self.is_primary(offer));
        !offers.is_empty() && offers.iter().all(|offer| !offer.app.is_database()) && has_consent
    }

    /// Returns this balancer's vote for the primary. `peers` are the states of the other running balancers.
    fn next_vote(&self, offers: &[Candidate], peers: &[Self]) -> Option<NodeName> {
        // Changing the primary needs a unanimous vote. So a balancer that reaches none of the database's machines
        // copies a peer's vote for a change instead of blocking it.
        let proposal = peers.iter().find(|peer| peer.term == self.term && peer.vote != peer.primary);
        if let Some(peer) = proposal
            && offers.iter().all(Candidate::is_down)
        {
            return peer.vote.clone();
        }

        if self.is_balanced(offers) {
            return None;
        }

        let successors: BTreeSet<&NodeName> =
            offers.iter().filter(|offer| self.may_take_over(offer, offers)).map(|offer| &offer.name).collect();
        if successors.len() == 1 { successors.into_iter().next().cloned() } else { self.primary.clone() }
    }

    /// Whether the machine of `offer` may become the primary.
    fn may_take_over(&self, offer: &Candidate, offers: &[Candidate]) -> bool {
        if offer.is_down() || !offer.competes() || self.is_primary(offer) {
            return false;
        }

        if self.primary.is_none() {
            return !self.is_contested || offer.has_command() || offer.has_check();
        }

        let primary_offers = self.offers_of_primary(offers);
        let is_down = primary_offers.iter().all(|offer| offer.is_down());
        let is_promoted = match offer.app.status.promotion {
            Promotion::None => false,
            Promotion::Asked if self.has_missed_move() => {
                let has_consent = |claimant: &Candidate| claimant.name == offer.name || claimant.is_drained();
                (self.is_released || is_down) && self.claimant(offers).is_some_and(has_consent)
            }
            Promotion::Asked => self.is_released,
            Promotion::Forced => self.is_released || is_down,
        };

        let has_failed = primary_offers.iter().all(|offer| offer.is_down() || offer.state == AppState::Starting);
        let checks_show_failover = self.has_check && offer.has_check() && (self.is_released || has_failed);
        is_promoted || checks_show_failover
    }

    /// Whether the state has anything that the offers cannot tell again.
    fn is_worth_keeping(&self) -> bool {
        self.term > 0 || self.vote.is_some() || self.is_contested
    }
}

/// One balancer's election state for all databases. `Display` writes the lines that [`Elections::read`] parses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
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
    /// Whether a running balancer is missing from `peers`, because its state has not arrived yet.
    pub has_unheard_peer: bool,
    /// Whether a balancer or a seed store may not have been heard from yet. It may know a later term, so no primary may
    /// change.
    pub is_incomplete: bool,
    /// Whether this process is taking over from a running one, which cannot have missed a move.
    pub is_upgrade: bool,
    /// The time of this balancer's clock, in seconds since 1970.
    pub unix_time: u64,
}

/// Which of the machines that offer a database gets its connections, and which ones wait.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Database {
    /// The machine that the balancers have chosen, unless it has given the database up or may have been replaced. The
    /// connections to all other machines are closed.
    pub primary: Option<NodeName>,
    /// Whether the primary gets new connections.
    pub is_open: bool,
    /// The machine that was the primary after a move that this balancer has missed, unless it is drained.
    pub claimant: Option<NodeName>,
    /// The offers of this database that get no connections, except for those that are down or idle on purpose.
    pub waiting: Vec<WaitingOffer>,
    /// The message for each node that offers the database. Empty until all running balancers have adopted the choice.
    pub choices: BTreeMap<NodeId, PrimaryChoice>,
}

/// A machine that offers a database, but to which the balancer sends no connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitingOffer {
    /// The node that makes the offer.
    pub node: NodeId,
    /// The node's name.
    pub name: NodeName,
    /// The machine that has the database instead. `None` while the balancers do not agree on one.
    pub behind: Option<NodeName>,
}

impl Elections {
    /// Parses the election states in `text`, which comes from [`Pools::known_routes`](super::Pools::known_routes). Each
    /// is a line that starts with `primary`. Skips all other lines.
    #[must_use]
    pub fn read(text: &str) -> Self {
        Self(text.split_inclusive('\n').filter_map(|line| line::read(line.strip_suffix('\n')?)).collect())
    }

    /// Like [`Elections::read`], but skips the terms that are impossibly high at the time `now`.
    ///
    /// A compromised balancer could otherwise send the highest term, after which no machine could ever be chosen again,
    /// even with a new cluster key. A fixed limit would only be a new highest term, so this one grows with the clock.
    #[must_use]
    pub fn read_at(text: &str, now: SystemTime) -> Self {
        let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let term_max = TERM_MAX_AT_EPOCH.saturating_add(seconds);

        let mut elections = Self::read(text);
        elections.0.retain(|_, election| election.term.max(election.claimed_term) <= term_max);
        elections
    }

    /// Returns each database with its primary, unless that machine has given it up.
    pub fn primaries(&self) -> impl Iterator<Item = (&AppName, &NodeName)> {
        let held = self.0.iter().filter(|(_, election)| !election.is_released);
        held.filter_map(|(app, election)| Some((app, election.primary.as_ref()?)))
    }

    /// Advances the election of each database's primary by one step. Returns the next state, and a [`Database`] for
    /// each offered application that needs a primary instead of load balancing.
    pub(super) fn next(
        &self,
        offers: &BTreeMap<AppName, Vec<Candidate>>,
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
            let offers = offers.get(app).map_or_default(Vec::as_slice);
            let peers: Vec<Election> =
                votes.peers.iter().map(|peer| peer.0.get(app).cloned().unwrap_or_default()).collect();
            election.advance(offers, &peers, votes, removed);

            if !offers.is_empty() && !election.is_balanced(offers) {
                let is_settled = election.vote == election.primary && election.is_unanimous(&peers, votes);
                databases.insert(app.clone(), Database::new(election, offers, is_settled));
            }
        }

        let has_room = elections.len() <= DATABASES_MAX;
        elections.retain(|app, election| election.is_worth_keeping() && (has_room || offers.contains_key(app)));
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

        // A standby gets no connections until it has saved that it is the primary. Otherwise a crash could leave the
        // newest data on a machine that refuses to serve.
        let is_standby = primary_offers.iter().any(|offer| offer.is_standby());
        let is_certain = election.is_confirmed && !election.has_missed_move();
        let is_open = is_certain && !is_cloned && !is_standby;
        let primary = if election.is_released || election.has_missed_move() { None } else { election.primary.clone() };

        // After a missed move, a command on the old primary or with `--force` can still win, so those wait for no machine.
        let claimant = election.claimant(offers).filter(|offer| !offer.is_drained()).map(|offer| offer.name.clone());
        let behind = |offer: &Candidate| match &claimant {
            Some(name) if *name == offer.name || election.is_primary(offer) => None,
            Some(_) if election.may_take_over(offer, offers) => None,
            Some(name) => Some(name.clone()),
            None if is_settled && is_open => primary.clone(),
            None => None,
        };
        let is_used = |offer: &Candidate| is_open && primary.as_ref() == Some(&offer.name);
        let waiting = offers
            .iter()
            .filter(|offer| !offer.is_down() && !offer.is_idle_on_purpose() && !is_used(offer))
            .map(|offer| WaitingOffer { node: offer.node, name: offer.name.clone(), behind: behind(offer) })
            .collect();

        let mut choices = BTreeMap::new();
        if is_certain && election.primary.is_some() {
            let choice_for = |offer| PrimaryChoice { term: election.term, is_primary: election.is_primary(offer) };
            choices.extend(offers.iter().map(|offer| (offer.node, choice_for(offer))));
        }

        Self { primary, is_open, claimant, waiting, choices }
    }

    /// Whether the machine `node` gets new connections.
    pub(super) fn uses(&self, node: &NodeName) -> bool {
        self.is_open && self.primary.as_ref() == Some(node)
    }
}

impl fmt::Display for Elections {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(app, election)| line::write(f, app, election))
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::Protocol;
    use scrimp_model::tunnel::INTERNAL_LISTEN;

    use super::*;

    /// Returns the offer of the database `db` by the healthy machine `db-NUMBER`.
    pub(super) fn offer(number: u8) -> Candidate {
        Candidate {
            node: NodeId(number.into()),
            name: format!("db-{number}").parse().unwrap(),
            ip: [10, 0, 0, number].into(),
            app: App::new("db".parse().unwrap(), Protocol::Tcp, "5432".parse().unwrap(), INTERNAL_LISTEN),
            state: AppState::Ready,
            health: BackendHealth::Healthy,
        }
    }

    /// Runs one election step for a balancer that sees `machines` offer a database. Returns the machine to which it
    /// would send the database's connections.
    fn step(own: &mut Elections, votes: &Votes, machines: &[u8]) -> Option<NodeName> {
        let offers = BTreeMap::from([("db".parse().unwrap(), machines.iter().copied().map(offer).collect())]);
        let (next, databases) = own.next(&offers, votes, &BTreeSet::new());

        *own = next;
        databases.into_values().next().filter(|database| database.is_open)?.primary
    }

    #[test]
    fn choices_of_a_partition_are_both_unused() {
        let mut own = Elections::read("primary db 1 db-1 db-1 \n");
        assert_eq!(step(&mut own, &Votes::default(), &[1, 2]), "db-1".parse().ok());

        let votes = Votes { peers: vec![Elections::read("primary db 1 db-2 db-2 \n")], ..Votes::default() };
        assert_eq!(step(&mut own, &votes, &[1, 2]), None);
    }

    #[test]
    fn machine_that_had_a_rival_does_not_win_by_its_absence() {
        let alone = Votes::default();
        assert_eq!(step(&mut Elections::default(), &alone, &[2]), "db-2".parse().ok());

        let mut own = Elections::default();
        assert_eq!(step(&mut own, &alone, &[1, 2]), None);
        assert_eq!(step(&mut own, &alone, &[2]), None);
    }

    #[test]
    fn only_a_restart_with_a_second_balancer_delays_connections() {
        let starting = Votes { is_incomplete: true, ..Votes::default() };
        let upgrading = Votes { is_upgrade: true, has_unheard_peer: true, ..starting.clone() };
        let is_served = |line, votes| step(&mut Elections::read(line), votes, &[1]).is_some();

        assert!(is_served("primary db 1 db-1 db-1 \n", &starting));
        assert!(!is_served("primary db 1 db-1 db-1 shared\n", &starting));
        assert!(is_served("primary db 1 db-1 db-1 shared\n", &upgrading));
    }

    #[test]
    fn forged_claim_takes_no_database_from_a_starting_balancer() {
        let now = 1_800_000_000;
        let run = |own: &mut Elections, is_incomplete, offers: [Candidate; 2]| {
            let offers = BTreeMap::from([("db".parse().unwrap(), offers.into())]);
            let votes = Votes { is_incomplete, unix_time: now, ..Votes::default() };
            let (next, databases) = own.next(&offers, &votes, &BTreeSet::new());

            *own = next;
            databases.into_values().next().filter(|database| database.is_open)?.primary
        };

        let mut forged = offer(2);
        forged.app.status.primary_term = Some(u64::MAX);
        forged.app.status.promotion = Promotion::Forced;

        let mut own = Elections::read("primary db 1 db-1 db-1 \n");
        for is_starting in [true, false, false] {
            assert_eq!(run(&mut own, is_starting, [offer(1), forged.clone()]), None);
        }

        // A command ends the suspension, and the claim leaves no trace in the term.
        let mut asking = offer(1);
        asking.app.status.promotion = Promotion::Asked;
        assert_eq!(run(&mut own, false, [asking, forged.clone()]), "db-1".parse().ok());
        assert_eq!(run(&mut own, false, [offer(1), forged]), "db-1".parse().ok());
        assert_eq!(own.to_string(), format!("primary db {now} db-1 db-1 \n"));
    }

    #[test]
    fn each_accepted_term_can_be_followed_by_another() {
        let is_accepted = |term: u64, seconds| {
            let now = UNIX_EPOCH + std::time::Duration::from_secs(seconds);
            !Elections::read_at(&format!("primary db {term} - - contested\n"), now).0.is_empty()
        };

        assert!(!is_accepted(u64::MAX, 1_800_000_000));
        assert!(is_accepted(TERM_MAX_AT_EPOCH, 0) && !is_accepted(TERM_MAX_AT_EPOCH + 1, 0));
        assert!(is_accepted(TERM_MAX_AT_EPOCH + 1, 1));
    }

    #[test]
    fn former_primary_of_format_1_gets_no_vote() {
        let old = Elections::read("primary db 3 db-2 db-1 db-2 false db-1\n");
        let votes = Votes { peers: vec![old.clone()], learned: vec![old], ..Votes::default() };

        let mut own = Elections::default();
        assert_eq!(step(&mut own, &votes, &[]), None);
        assert_eq!(own.to_string(), "primary db 3 db-2 db-2 shared\n");
        assert_eq!(step(&mut own, &votes, &[1, 2]), "db-2".parse().ok());
    }
}
