//! Exchanges the [`BalancerState`] with the other balancers. Each balancer publishes its state as a single document,
//! which the others fetch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use scrimp_gossip::Gossip;
use scrimp_model::document::{DOCUMENT_BYTES_MAX, DocumentDigest, Documents, Indexes, Topic, digest_of};
use scrimp_model::member::{NodeId, Reach, Roster};
use scrimp_report::balancers::{BalancerState, Balancers, OtherBalancer};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

use crate::{Reader, exchange};

/// The problem that another balancer responds over UDP but its state cannot be fetched over TCP, or that this
/// balancer's state is too large to share.
const STATE_EXCHANGE: Kind =
    Kind::new("balancer-state", Alerting::Local("gossip")).logged_after(Duration::from_secs(5));

/// Number of consecutive failures to fetch another balancer's state after which the status shows a problem. A dead
/// balancer does not cause this problem: before the third failure, it is found not to respond to pings, which resets
/// the count.
const FAILURES_MIN: u32 = 3;

/// The results of fetching the state of one balancer.
#[derive(Debug, Clone, Default)]
struct Fetched {
    /// The last good state, and its digest.
    state: Option<(DocumentDigest, Arc<BalancerState>)>,
    /// The number of failed fetches since the last good one, while the balancer responded to pings.
    failures: u32,
    /// The error of the last fetch that failed.
    error: String,
}

/// The copies of the other balancers' states.
#[derive(Debug, Clone, Default)]
struct Copies(watch::Sender<BTreeMap<NodeId, Fetched>>);

impl Reader for Copies {
    const TOPIC: Topic = Topic::State;

    fn outdated(&self, announced: &Indexes) -> Vec<(NodeId, DocumentDigest)> {
        let copies = self.0.get();
        let known_digest = |node: &NodeId| Some(copies.get(node)?.state.as_ref()?.0);
        announced
            .iter()
            .map(|(node, digest)| (*node, *digest))
            .filter(|(node, new)| known_digest(node) != Some(*new))
            .collect()
    }

    async fn accept(&self, _: &Gossip, node: NodeId, index: &[u8]) -> Result<(), String> {
        let state = Some((digest_of(index), Arc::new(BalancerState::from_json(index)?)));
        self.0.send_modify(|copies| {
            copies.insert(node, Fetched { state, ..Fetched::default() });
        });
        Ok(())
    }

    fn note_failure(&self, node: NodeId, error: String) {
        self.0.send_modify(|copies| {
            let fetched = copies.entry(node).or_default();
            fetched.failures = fetched.failures.saturating_add(1);
            fetched.error = error;
        });
    }
}

impl Copies {
    /// Forgets the nodes that are not in the roster, and the failed fetches from balancers that are down.
    fn prune(&self, roster: &Roster) {
        self.0.send_if_modified(|copies| {
            copies.retain(|node, fetched| {
                let member = roster.members.iter().find(|member| member.id == *node);
                let is_responding =
                    member.is_some_and(|member| member.state.is_active() && member.reach == Reach::Responds);
                if !is_responding {
                    fetched.failures = 0;
                }
                member.is_some()
            });
            false
        });
    }
}

/// Offers the state of this balancer to the others, and keeps [`Balancers::others`] up to date. Returns when the gossip
/// has stopped.
pub async fn exchange_states(gossip: Arc<Gossip>, balancers: Balancers) {
    let copies = Copies::default();
    let documents = watch::Sender::default();
    let offered = documents.subscribe();

    tokio::select! {
        // Poll `follow` first: it must encode this balancer's initial state before `exchange` offers that state to the
        // other balancers.
        biased;
        () = follow(gossip.roster.clone(), &balancers, &copies, &documents) => {}
        () = exchange(Arc::clone(&gossip), offered, copies.clone()) => {}
    }
}

/// Publishes each new state of this balancer in `documents`. Combines the fetched states of the other balancers with
/// the roster, and stores them in `balancers`.
async fn follow(
    mut roster: watch::Receiver<Arc<Roster>>,
    balancers: &Balancers,
    copies: &Copies,
    documents: &watch::Sender<Arc<Documents>>,
) {
    let mut own = balancers.own();
    let mut fetched = copies.0.subscribe();
    let mut too_long = offer(&own.get_and_update(), documents);

    loop {
        let members = roster.get_and_update();
        copies.prune(&members);
        let results = fetched.get_and_update();

        let state = |node: NodeId| Some(Arc::clone(&results.get(&node)?.state.as_ref()?.1));
        let others = members.members.iter().filter(|member| member.id != members.me);
        let others: Vec<_> = others.filter_map(|member| OtherBalancer::new(member, state(member.id))).collect();

        let failing = others.iter().filter_map(|other| fetch_problem(other, results.get(&other.id)?));
        STATE_EXCHANGE.set(failing.chain(too_long.clone()));
        balancers.set_others(others);

        tokio::select! {
            changed = roster.changed() => if changed.is_err() { return },
            Ok(()) = fetched.changed() => {}
            Ok(()) = own.changed() => too_long = offer(&own.get_and_update(), documents),
        }
    }
}

/// Publishes a state for the other balancers. Returns a problem if it is too large; they then keep the previous state.
fn offer(state: &BalancerState, documents: &watch::Sender<Arc<Documents>>) -> Option<Problem> {
    let json = state.to_json();
    if json.len() > DOCUMENT_BYTES_MAX {
        let text = format!("this balancer cannot share its state, which exceeds {DOCUMENT_BYTES_MAX} bytes");
        return Some(Problem::new("this balancer", text).with_fix("please report this bug in scrimp"));
    }

    let mut next = Documents::default();
    next.set_index(json.into_bytes());
    documents.send_replace(Arc::new(next));
    None
}

fn fetch_problem(OtherBalancer { name, address, .. }: &OtherBalancer, fetched: &Fetched) -> Option<Problem> {
    if fetched.failures < FAILURES_MIN {
        return None;
    }

    let text = format!("cannot fetch the state of balancer {name} at {address}: {}", fetched.error);
    let fix = format!("allow TCP port {} between the balancers", address.port());
    Some(Problem::new(name, text).with_fix(fix))
}
