//! Replies to the [queries](scrimp_model::rollout) of deploys: would this balancer serve the new applications, and does
//! it serve them now?
//!
//! ```text
//!  dry run:  compute pools that are never published ──► ask the generator ──► verdict
//!  rollout:  wait for a probe of each endpoint ──► wait until the proxy or nginx uses the pools ──► verdict
//! ```
//!
//! A baseline takes the steps of a rollout, but only records the faults that it finds. A dry run also reports the
//! [`surroundings`] of its applications.

mod rivals;
mod rollout;
mod surroundings;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rollout::{KnownFaults, Rollout};
use scrimp_generate::dry_run::{DryRun, Proposal};
use scrimp_model::Failure;
use scrimp_model::app::{App, AppState, Offer};
use scrimp_model::member::{Member, NodeId, Roster};
use scrimp_model::rollout::{Query, Question};
use scrimp_offer::feedback::missing_login_servers;
use scrimp_pools::pool::{PoolInputs, Pools, Refused, Route, check_overlap};
use scrimp_proxy::PortProbe;
use scrimp_report::{GenerateReport, ListenReport, OfferFeedback, OfferProblem, ProxyCounters, Verdict};
use scrimp_sys::time::cpu_time;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::Tunnels;
use surroundings::{Plan, Search};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot, watch};

/// The channels that show what the proxy, or nginx or HAProxy, has made of the pools.
#[derive(Clone, Default)]
pub(crate) enum Serving {
    /// The balancer is starting, and has no proxy or generator yet.
    #[default]
    NotYet,
    Proxy {
        counters: Arc<ProxyCounters>,
        listeners: watch::Receiver<Arc<Vec<ListenReport>>>,
        ports: PortProbe,
    },
    Generate {
        report: watch::Receiver<Arc<GenerateReport>>,
        dry_runs: mpsc::Sender<DryRun>,
    },
}

/// Tracks the current query of each backend.
pub(crate) struct Verdicts {
    serving: watch::Receiver<Serving>,
    /// The number of each backend's query, and how far this balancer has got with it.
    progress: HashMap<NodeId, (u32, Stage)>,
    /// The faults that each backend's applications had before their last deploy.
    baselines: HashMap<NodeId, KnownFaults>,
    /// The search for the surroundings of each backend's dry run.
    searches: HashMap<NodeId, Search>,
}

enum Stage {
    /// A dry run waits for the generator.
    Checking(oneshot::Receiver<Verdict>),
    /// A dry run or a baseline has this result.
    Done(Verdict),
    /// A rollout has waited since this time for the probes of its endpoints.
    Connecting(Instant),
    /// A rollout waits until the proxy or the generator has applied this revision of the pools, or a later one.
    Loading(u64),
}

impl Verdicts {
    pub(crate) fn new(serving: watch::Receiver<Serving>) -> Self {
        Self { serving, progress: HashMap::new(), baselines: HashMap::new(), searches: HashMap::new() }
    }

    /// Begins the queries that are new in `roster`, and forgets those that are gone. `pools` were computed from
    /// `roster` and `inputs`. Returns the CPU time that the dry runs took.
    pub(super) async fn begin(
        &mut self,
        roster: &Arc<Roster>,
        pools: &Arc<Pools>,
        inputs: &PoolInputs,
        tunnels: &Arc<Tunnels>,
    ) -> Duration {
        let mut known = std::mem::take(&mut self.progress);
        let mut cost = Duration::ZERO;
        self.baselines.retain(|node, _| roster.members.iter().any(|member| member.id == *node));

        // Dropping a search cancels its requests, so each backend has at most one running.
        let is_unchanged = |(member, query): &(&Member, &Query)| {
            known.get(&member.id).is_some_and(|(number, _)| *number == query.number)
        };
        let unchanged: HashSet<NodeId> = queries(roster).filter(is_unchanged).map(|(member, _)| member.id).collect();
        self.searches.retain(|node, _| unchanged.contains(node));

        for (member, query) in queries(roster) {
            let stage = match (known.remove(&member.id), &query.question) {
                (Some((number, stage)), _) if number == query.number => stage,
                (_, Question::Rollout(_) | Question::Baseline(_)) => Stage::Connecting(Instant::now()),
                (_, Question::DryRun(apps)) => {
                    let preview = Preview { node: member.id, apps: apps.clone(), inputs: inputs.clone() };
                    let (stage, took) = self.dry_run(preview, Arc::clone(roster), Arc::clone(pools), tunnels).await;
                    cost += took;
                    stage
                }
            };
            self.progress.insert(member.id, (query.number, stage));
        }

        cost
    }

    /// Computes the pools of a dry run, passes their routes to the generator, and starts the search for their
    /// surroundings. Also returns the CPU time.
    async fn dry_run(
        &mut self,
        preview: Preview,
        roster: Arc<Roster>,
        pools: Arc<Pools>,
        tunnels: &Arc<Tunnels>,
    ) -> (Stage, Duration) {
        let node = preview.node;
        let probe = if let Serving::Proxy { ports, .. } = self.serving.get() { Some(ports) } else { None };

        // Compute on a blocking thread, so that a large offer does not delay the probes and the admin API.
        let compute = move || {
            let began = cpu_time();
            let routes = preview.routes(&roster, &pools).and_then(|routes| {
                probe.map_or(Ok(()), |probe| preview.check_ports(&roster, &probe))?;
                Ok(routes)
            });
            (routes, cpu_time().saturating_sub(began))
        };
        let Ok((routes, cost)) = tokio::task::spawn_blocking(compute).await else {
            return (Stage::Done(Verdict::Pending), Duration::ZERO);
        };

        let proposal = routes.map(|(proposal, plan)| {
            self.searches.insert(node, plan.start(tunnels));
            proposal
        });
        let stage = match (proposal, self.serving.get()) {
            (Err(problem), _) => Stage::Done(Verdict::Refuses(problem.failure().into())),
            (Ok(_), Serving::NotYet | Serving::Proxy { .. }) => Stage::Done(Verdict::Passed),
            (Ok(proposal), Serving::Generate { dry_runs, .. }) => {
                let (reply, verdict) = oneshot::channel();
                let _ = dry_runs.try_send(DryRun { proposal, reply });
                Stage::Checking(verdict)
            }
        };
        (stage, cost)
    }

    /// Adds the verdicts to the feedback for the backends, which must already have their problems. Returns whether a
    /// verdict is pending, so that this must be called again soon.
    pub(super) fn add_to(
        &mut self,
        by_node: &mut HashMap<NodeId, OfferFeedback>,
        roster: &Roster,
        pools: &Pools,
    ) -> bool {
        let serving = self.serving.get();
        let mut is_pending = false;

        for (member, query) in queries(roster) {
            let Some((_, stage)) = self.progress.get_mut(&member.id) else { continue };
            let feedback = by_node.entry(member.id).or_default();

            let rollout =
                Rollout { member, question: &query.question, problems: &feedback.problems, pools, serving: &serving };
            let mut verdict = stage.advance(&rollout, self.baselines.entry(member.id).or_default());

            // The backend withdraws its query once it has the verdict, so that must wait for the surroundings.
            if verdict == Verdict::Passed
                && let Some(search) = self.searches.get_mut(&member.id)
            {
                feedback.surroundings = search.result();
                if feedback.surroundings.is_none() {
                    verdict = Verdict::Pending;
                }
            }

            is_pending |= verdict == Verdict::Pending;
            feedback.verdict = Some(verdict);
        }

        is_pending
    }
}

/// Returns the running members whose offer has a query.
fn queries(roster: &Roster) -> impl Iterator<Item = (&Member, &Query)> {
    let running = roster.members.iter().filter(|member| member.state.is_active());
    running.filter_map(|member| Some((member, member.offer.as_ref()?.query.as_ref()?)))
}

impl Stage {
    /// Moves on as far as possible, and returns the verdict so far.
    fn advance(&mut self, rollout: &Rollout<'_>, baseline: &mut KnownFaults) -> Verdict {
        loop {
            *self = match self {
                Self::Done(verdict) => return verdict.clone(),
                Self::Checking(reply) => match reply.try_recv() {
                    Ok(verdict) => Self::Done(verdict),
                    Err(TryRecvError::Empty) => return Verdict::Pending,
                    // The generator was too busy, or a reload has replaced it. Its checks only fail a deploy early: the
                    // query after the switch finds the same faults.
                    Err(TryRecvError::Closed) => Self::Done(Verdict::Passed),
                },
                Self::Connecting(since) if rollout.is_probed(since.elapsed()) => Self::Loading(rollout.pools.revision),
                Self::Loading(revision) if rollout.is_loaded(*revision) => {
                    if !matches!(rollout.question, Question::Baseline(_)) {
                        return rollout.judge(baseline);
                    }
                    rollout.record(baseline);
                    Self::Done(Verdict::Passed)
                }
                Self::Connecting(_) | Self::Loading(_) => return Verdict::Pending,
            };
        }
    }
}

/// The input of a dry run: `node` would offer `apps` in place of its applications with the same names.
struct Preview {
    node: NodeId,
    apps: Vec<App>,
    inputs: PoolInputs,
}

impl Preview {
    /// Checks that the proxy can open the listen ports to which the proposed applications are new. A port that fails
    /// already must not block the deploy.
    fn check_ports(&self, roster: &Roster, probe: &PortProbe) -> Result<(), OfferProblem> {
        let port_of = |app: &App| (app.listen, app.protocol.transport().ip_protocol());
        let offer = roster.members.iter().find(|member| member.id == self.node).and_then(|own| own.offer.as_ref());
        let offered = || offer.iter().flat_map(|offer| &offer.apps).map(|(app, _)| app);
        let is_new = |app: &&App| !offered().any(|old| old.name == app.name && port_of(old) == port_of(app));

        let mut checked = HashSet::new();
        for app in self.apps.iter().filter(|app| !app.is_internal()).filter(is_new) {
            let (port, protocol) = port_of(app);
            if checked.insert((port, protocol)) {
                probe.check(port, protocol).map_err(|reason| OfferProblem::Refused(app.name.clone(), reason.into()))?;
            }
        }
        Ok(())
    }

    /// Computes the pools that would follow `pools`. Returns them with the routes of the proposed applications, and
    /// the plan for finding their surroundings.
    ///
    /// # Errors
    /// With the first problem that the proposed applications would cause, and that does not exist already.
    fn routes(&self, roster: &Roster, pools: &Pools) -> Result<(Proposal, Plan), OfferProblem> {
        let is_proposed = |name: &_| self.apps.iter().any(|app| app.name == *name);
        let mut next_roster = roster.clone();
        let Some(at) = roster.members.iter().position(|member| member.id == self.node) else {
            return Ok((Proposal::default(), Plan::default()));
        };

        let mut offer = roster.members[at].offer.as_deref().cloned().unwrap_or_default();
        offer.apps.retain(|(app, _)| !is_proposed(&app.name));
        offer.apps.extend(self.apps.iter().map(|app| (app.clone(), AppState::Ready)));
        offer.apps.sort();
        next_roster.members[at].offer = Some(Arc::new(Offer { query: None, ..offer }));
        let next = pools.next(&next_roster, &self.inputs, Instant::now());

        let is_new = |refused: &&Refused| {
            refused.node == self.node && is_proposed(&refused.app) && !pools.refused.contains(refused)
        };
        if let Some(Refused { app, reason, fix, .. }) = next.refused.iter().find(is_new) {
            return Err(OfferProblem::Refused(app.clone(), Failure::new(reason, *fix).into()));
        }

        rivals::check(roster, &roster.members[at], &self.apps)?;

        let offered = roster.members[at].offer.iter().flat_map(|offer| &offer.apps);
        let offered: Vec<&App> = offered.map(|(app, _)| app).collect();
        if let Err(refused) = check_overlap(&self.inputs.settings, self.node, &offered, &self.apps) {
            return Err(OfferProblem::Refused(refused.app, Failure::new(refused.reason, refused.fix).into()));
        }

        let missing_now = missing_login_servers(&roster.members[at], pools);
        let missing_then = missing_login_servers(&next_roster.members[at], &next);
        if let Some(problem) = missing_then.difference(&missing_now).next() {
            return Err(problem.clone());
        }

        let name = roster.members[at].name.as_ref();
        let is_own =
            |route: &Route| is_proposed(&route.pool.app) && name.is_some_and(|name| route.nodes.contains(name));
        let (granted, others): (Vec<Route>, Vec<Route>) = next.routes.iter().cloned().partition(is_own);

        // A backend learns only about the hosts that it may serve. So the list would be incomplete after a refusal.
        let is_refused = next.refused.iter().any(|refused| refused.node == self.node && is_proposed(&refused.app));
        let knows_all_routes = !is_refused && !pools.is_provisional;
        let member = &roster.members[at];
        let plan = Plan {
            routes: if knows_all_routes { surroundings::remote_routes(member, &granted, &others) } else { None },
            new_apps: if knows_all_routes { surroundings::new_apps(&granted, pools) } else { Vec::new() },
            plain_hosts: if pools.is_provisional {
                Vec::new()
            } else {
                surroundings::plain_hosts(member, &granted, &others, pools)
            },
            requests: surroundings::page_requests(member, &self.apps, &granted, pools),
        };
        Ok((Proposal { routes: granted, pools: Arc::new(next) }, plan))
    }
}
