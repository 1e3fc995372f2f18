//! Finds the HTTP applications that get more requests than they can answer.
//!
//! With `connections`, the balancer turns requests away. Without it, they pile up at a machine, and most responses are slow.
//! If the responses are quick or none comes, the other requests hang, and smoke tests judge that.
//!
//! A slow release or machine causes an overload too. So a machine counts as *flooded*, which excuses its timeouts, only if it
//! also gets twice its usual requests.
//!
//! A crawler with a fixed number of connections waits for each response, so its queue is long but does not grow. Long polls
//! look the same. So such a queue counts only with twice the usual requests, and while over 90 % of the responses are slow.
//!
//! The first clients of a flood may give up after 2 s, before a step has ended. So each update also looks for a [`Surge`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::app::Transport;
use crate::backend::{AppLoad, Load};
use crate::name::{AppName, NodeName};
use crate::pool::{Endpoint, Pools};

/// The time for which requests are counted together.
const STEP: Duration = Duration::from_secs(5);
/// An application is full in a step in which it turns away more than this share of its requests.
const TURNED_AWAY_PERCENT: u64 = 10;
/// The steps in a row after which a full application is named, and one whose requests pile up.
const FULL_STEPS: u32 = 6;
const PILING_STEPS: u32 = 4;
/// A machine with fewer requests in a step is not judged.
const REQUESTS_MIN: u64 = 5;
/// The smallest [`Surge`]: ten requests a second. On a quiet site, a few visitors already double the requests.
const SURGE_REQUESTS_MIN: u64 = 50;
/// Requests pile up at a machine that answers less than this share of them.
const ANSWERED_PERCENT: u64 = 50;
/// A flood has at least this multiple of the usual requests.
const FLOOD_FACTOR: f64 = 2.0;
/// The usual requests are a moving average over about this many steps without an overload.
const USUAL_STEPS: f64 = 12.0;

/// The evidence that an application is overloaded. The shares are those of the last 5 s.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Overload {
    /// Its backends are at their limit of `connections`.
    Full {
        /// The share of requests that found no room.
        percent: u64,
        /// Whether a backend has `challenge`.
        has_challenge: bool,
    },
    /// A machine answers fewer than half of its requests.
    PilingUp {
        /// The machine.
        node: NodeName,
        /// The share of requests that were answered.
        percent: u64,
    },
}

/// The trends of all applications. The number is the address of the [`AppLoad`], which the trend keeps allocated.
#[derive(Debug, Default)]
pub(super) struct Overloads {
    stepped: Option<Instant>,
    apps: BTreeMap<(AppName, usize), Trend>,
}

#[derive(Debug, Default)]
struct Trend {
    load: Arc<AppLoad>,
    turned_away: u64,
    /// The counts of each backend at the last update, by the address of its load.
    counts: BTreeMap<usize, (Arc<Load>, Flow)>,
    full_steps: u32,
    /// By machine, so that a deploy does not interrupt it.
    machines: BTreeMap<NodeName, Machine>,
    finding: Option<Overload>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Flow {
    came: u64,
    answered: u64,
    slow: u64,
    /// The requests that are still open at the end.
    open: u64,
}

/// Detects the start of a flood in a sliding window of one [`STEP`]. The window still has quick responses from before the flood,
/// so only the newest responses must be slow.
#[derive(Debug, Default)]
struct Surge {
    /// The flow of each update that had requests or responses, the oldest first.
    window: VecDeque<(Instant, Flow)>,
    is_active: bool,
}

#[derive(Debug, Default)]
struct Machine {
    /// The requests since the last step.
    flow: Flow,
    surge: Surge,
    /// The requests of a step without an overload. `None` before the first such step. It rises at once to a number that the
    /// machine has answered quickly.
    usual: Option<f64>,
    /// The share of requests that were answered in the last step.
    percent: u64,
    piling_steps: u32,
    /// Whether most responses were slow in one of these steps. Later, clients may give up before each response.
    was_slow: bool,
    is_flooded: bool,
}

impl Overloads {
    /// Takes a step if one is due. Returns the applications that are overloaded.
    pub(super) fn update(&mut self, pools: &Pools, now: Instant) -> BTreeMap<AppName, Overload> {
        let mut apps: BTreeMap<(AppName, usize), Vec<&Endpoint>> = BTreeMap::new();
        for ((app, _), endpoint) in
            pools.endpoints.iter().filter(|(_, one)| one.protocol.transport() == Transport::Http)
        {
            apps.entry((app.clone(), Arc::as_ptr(endpoint.load.app()).addr())).or_default().push(endpoint);
        }
        self.apps.retain(|key, _| apps.contains_key(key));
        let is_due = self.stepped.is_none_or(|stepped| now >= stepped + STEP);
        self.stepped = if is_due { Some(now) } else { self.stepped };
        for (key, endpoints) in apps {
            let trend = self.apps.entry(key).or_default();
            trend.sample(&endpoints, now);
            if is_due {
                trend.step(&endpoints);
            }
            // A new program must not wait for the next step.
            for Endpoint { load, node_name, .. } in endpoints {
                let is_flooded = trend.machines.get(node_name).is_some_and(|one| one.is_flooded || one.surge.is_active);
                load.is_flooded.store(is_flooded, Ordering::Relaxed);
            }
        }
        self.apps.iter().filter_map(|((app, _), trend)| Some((app.clone(), trend.finding.clone()?))).collect()
    }
}

impl Flow {
    fn quick(self) -> u64 {
        self.answered.saturating_sub(self.slow)
    }

    /// Whether most responses were slow.
    fn is_slow(self) -> bool {
        self.slow > self.quick()
    }

    fn followed_by(self, later: Self) -> Self {
        Self {
            came: self.came + later.came,
            answered: self.answered + later.answered,
            slow: self.slow + later.slow,
            open: later.open,
        }
    }
}

impl Surge {
    /// Takes the flow since the last update. `usual` is [`Machine::usual`].
    fn update(&mut self, newest: Flow, usual: Option<f64>, now: Instant) {
        self.window.retain(|(time, _)| now < *time + STEP);
        if newest.came > 0 || newest.answered > 0 {
            self.window.push_back((now, newest));
        }
        let sum = self.window.iter().fold(Flow::default(), |sum, (_, flow)| sum.followed_by(*flow));
        let has_risen = usual.is_none_or(|usual| sum.came as f64 >= FLOOD_FACTOR * usual);
        let is_piling = sum.came >= SURGE_REQUESTS_MIN && sum.answered * 100 < sum.came * ANSWERED_PERCENT;
        // Later, clients may give up before each response.
        let is_slow = if newest.answered == 0 { self.is_active } else { newest.is_slow() };
        self.is_active = has_risen && is_piling && is_slow;
    }
}

impl Machine {
    /// Ends a step. `away` are the requests that a full application has turned away.
    fn step(&mut self, away: u64) {
        let flow = std::mem::take(&mut self.flow);
        let (demand, quick) = ((flow.came + away) as f64, flow.quick());
        let has_risen = self.usual.map(|usual| demand >= FLOOD_FACTOR * usual);
        let queued = if has_risen == Some(true) && quick * 10 < flow.answered { flow.answered + flow.open } else { 0 };
        self.percent = flow.answered * 100 / flow.came.max(queued).max(1);
        let is_piling = flow.came >= REQUESTS_MIN && self.percent < ANSWERED_PERCENT;
        self.piling_steps = if is_piling { self.piling_steps.saturating_add(1) } else { 0 };
        self.was_slow = is_piling && (flow.is_slow() || self.was_slow || self.surge.is_active && quick == 0);
        self.is_flooded = (self.was_slow || flow.is_slow() && away > 0) && has_risen.unwrap_or(true);
        if !is_piling && away == 0 {
            let average = self.usual.map_or(demand, |usual| usual + (demand - usual) / USUAL_STEPS);
            self.usual = Some(average.max(quick as f64));
        }
    }
}

impl Trend {
    fn sample(&mut self, endpoints: &[&Endpoint], now: Instant) {
        for (node, flow) in self.take_flows(endpoints) {
            let machine = self.machines.entry(node).or_default();
            machine.flow = machine.flow.followed_by(flow);
            machine.surge.update(flow, machine.usual, now);
        }
    }

    fn step(&mut self, endpoints: &[&Endpoint]) {
        let present: BTreeSet<&NodeName> = endpoints.iter().map(|endpoint| &endpoint.node_name).collect();
        self.machines.retain(|node, _| present.contains(node));
        let before = std::mem::replace(&mut self.turned_away, self.load.turned_away());
        let away = self.turned_away.saturating_sub(before);
        let percent = away * 100 / (away + self.machines.values().map(|machine| machine.flow.came).sum::<u64>()).max(1);
        let is_full = percent > TURNED_AWAY_PERCENT;
        self.full_steps = if is_full { self.full_steps.saturating_add(1) } else { 0 };
        for machine in self.machines.values_mut() {
            machine.step(if is_full { away.div_ceil(present.len() as u64) } else { 0 });
        }

        let has_challenge = endpoints.iter().any(|endpoint| endpoint.settings.has_challenge());
        let piling = self.machines.iter().find(|(_, machine)| machine.was_slow && machine.piling_steps >= PILING_STEPS);
        self.finding = match self.full_steps >= FULL_STEPS {
            true => Some(Overload::Full { percent, has_challenge }),
            false => piling.map(|(node, machine)| Overload::PilingUp { node: node.clone(), percent: machine.percent }),
        };
    }

    /// Returns the requests of each machine since the last update.
    fn take_flows(&mut self, endpoints: &[&Endpoint]) -> BTreeMap<NodeName, Flow> {
        let (last, mut machines) = (std::mem::take(&mut self.counts), BTreeMap::<NodeName, Flow>::new());
        for Endpoint { load, node_name, .. } in endpoints {
            self.load = Arc::clone(load.app());
            let key = Arc::as_ptr(load).addr();
            let now = Flow {
                came: load.requests.load(Ordering::Relaxed),
                answered: load.responses.by_class().iter().sum(),
                slow: load.slow_responses.load(Ordering::Relaxed),
                open: load.active.load(Ordering::Relaxed).into(),
            };
            let before = last.get(&key).map(|(_, flow)| *flow).unwrap_or_default();
            let machine = machines.entry(node_name.clone()).or_default();
            machine.came += now.came.saturating_sub(before.came);
            machine.answered += now.answered.saturating_sub(before.answered);
            machine.slow += now.slow.saturating_sub(before.slow);
            machine.open += now.open;
            self.counts.insert(key, (Arc::clone(load), now));
        }
        machines
    }
}
