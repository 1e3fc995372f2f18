//! Drives the [`Applier`]: passes it the messages and the results of jobs, and executes its actions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::Failure;
use scrimp_model::name::{NodeName, SiteName};
use scrimp_release::rollout::{Applier, ApplierAction, Fault, Job, JobResult, Report, SiteState};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use crate::deployers::Deployers;
use crate::executable::Executable;
use crate::job::{self, Context, Worker};
use crate::link::{self, Link};
use crate::session::{Event, Session};
use crate::state::State;
use crate::{Hooks, TICK, blocking, disk_failure, machine};

/// Maximum number of balancers with a session.
const SESSIONS_MAX: usize = 64;

/// Maximum number of lines of a job that wait for the next report.
const LINES_MAX: usize = 256;

/// A running task that keeps a session open.
struct Peer {
    /// The run of the balancer.
    run: u64,
    serial: u64,
    /// Takes the reports while a connection is open.
    reports: Option<watch::Sender<Option<Report>>>,
    _task: AbortOnDropHandle<()>,
}

struct Service {
    core: Applier,
    context: Arc<Context>,
    stopping: CancellationToken,
    /// Whether root's consent was there at the start.
    had_consent: bool,
    peers: BTreeMap<NodeName, Peer>,
    last_serial: u64,
    events: mpsc::Sender<(u64, Event)>,
    jobs: JoinSet<(SiteName, Result<JobResult, Failure>)>,
    /// The lines of each running job.
    output: BTreeMap<SiteName, mpsc::Receiver<String>>,
    /// The last pruning of each site, for which its next job waits.
    prunings: BTreeMap<SiteName, JoinHandle<()>>,
    /// The states that could not be written, each with the reason.
    unsaved: BTreeMap<SiteName, (SiteState, Failure)>,
}

/// Applies releases until the service stops, or must begin again because its binary, its deployers or the machine's
/// name have changed. It begins again only while no site has a job or a lease.
pub(crate) async fn run(
    hooks: Hooks,
    state: State,
    deployers: Deployers,
    executable: &Executable,
    stopping: &CancellationToken,
) -> Result<(), Failure> {
    let had_consent = machine::has_consent();
    let (link_sender, mut link): (_, Link) = watch::channel(None);
    let _following = AbortOnDropHandle::new(tokio::spawn(link::follow(hooks.sockets, link_sender)));
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    // The balancers know this machine by the name of its node. Each job checks that against root's files.
    let identity = loop {
        if stopping.is_cancelled() || executable.is_replaced() || deployers.is_outdated() {
            return Ok(());
        }
        if let Some(node) = link.get_and_update() {
            break node.membership.identity.clone();
        }
        tokio::select! {
            Ok(()) = link.changed() => {}
            _ = ticks.tick() => {}
        }
    };

    let (events, mut session_events) = mpsc::channel(1);
    let mut service = Service {
        core: Applier::new(identity.clone(), state.load()?),
        context: Arc::new(Context { hooks, state, deployers, link: link.clone(), identity }),
        stopping: stopping.clone(),
        had_consent,
        peers: BTreeMap::new(),
        last_serial: 0,
        events,
        jobs: JoinSet::new(),
        output: BTreeMap::new(),
        prunings: BTreeMap::new(),
        unsaved: BTreeMap::new(),
    };
    service.follow_balancers();

    let outcome = loop {
        if let Err(failure) = service.step() {
            break Err(failure);
        }
        if !service.core.is_busy() && (executable.is_replaced() || service.is_outdated()) {
            break Ok(());
        }

        tokio::select! {
            biased;
            () = stopping.cancelled() => break Ok(()),
            Some(ended) = service.jobs.join_next() => if let Err(failure) = service.finish(ended) {
                break Err(failure);
            },
            Ok(()) = link.changed() => service.follow_balancers(),
            _ = ticks.tick() => service.tick(),
            Some((serial, event)) = session_events.recv() => service.receive(serial, event),
        }
    };

    if outcome.is_err() {
        stopping.cancel();
    }
    service.end().await;
    outcome
}

impl Service {
    fn is_outdated(&self) -> bool {
        let Context { deployers, link, identity, .. } = &*self.context;
        deployers.is_outdated()
            || self.had_consent != machine::has_consent()
            || link.get().is_some_and(|node| node.membership.identity != *identity)
    }

    /// Keeps one session with each running balancer.
    fn follow_balancers(&mut self) {
        let node = self.context.link.get().filter(|node| node.membership.identity == self.context.identity);
        let run_of = |balancer: &NodeName| node.as_ref()?.membership.balancers.get(balancer).copied();
        for (balancer, _) in self.peers.extract_if(.., |balancer, peer| run_of(balancer) != Some(peer.run)) {
            self.core.closed(&balancer);
        }

        let Some(node) = node else { return };
        for (balancer, run) in &node.membership.balancers {
            if self.peers.contains_key(balancer) || self.peers.len() >= SESSIONS_MAX {
                continue;
            }

            self.last_serial += 1;
            let session = Session {
                context: Arc::clone(&self.context),
                balancer: balancer.clone(),
                serial: self.last_serial,
                events: self.events.clone(),
            };
            let task = AbortOnDropHandle::new(tokio::spawn(session.run()));
            self.peers
                .insert(balancer.clone(), Peer { run: *run, serial: self.last_serial, reports: None, _task: task });
        }
    }

    fn receive(&mut self, serial: u64, event: Event) {
        let Some((balancer, peer)) = self.peers.iter_mut().find(|(_, peer)| peer.serial == serial) else { return };
        match event {
            Event::Opened(reports) => peer.reports = self.core.opened(balancer.clone()).then_some(reports),
            Event::Orders(orders) => self.core.receive(balancer, orders, Instant::now()),
            Event::Closed => {
                peer.reports = None;
                self.core.closed(balancer);
            }
        }
    }

    /// Takes the new output of the jobs, and writes again what a full disk has refused.
    fn tick(&mut self) {
        for (site, lines) in &mut self.output {
            std::iter::from_fn(|| lines.try_recv().ok()).for_each(|line| self.core.printed(site, line.into()));
        }

        self.unsaved.retain(|site, (state, _)| self.context.state.persist(site, state).is_err());
        let _ = self.context.deployers.save();
    }

    fn finish(&mut self, ended: Result<(SiteName, Result<JobResult, Failure>), JoinError>) -> Result<(), Failure> {
        let (site, result) = ended.map_err(|error| format!("a job has crashed: {error}"))?;

        // A failure has the last lines in its own text.
        if let Some(mut lines) = self.output.remove(&site).filter(|_| result.is_ok()) {
            std::iter::from_fn(|| lines.try_recv().ok()).for_each(|line| self.core.printed(&site, line.into()));
        }

        let result = result.unwrap_or_else(|failure| {
            warn!("{site}: {failure}");
            let (message, fix) = failure.into_parts();
            JobResult::Failed(Fault::Job { message: message.into(), fix: fix.map(Into::into) })
        });
        self.core.finished(&site, result, Instant::now());
        Ok(())
    }

    fn step(&mut self) -> Result<(), Failure> {
        let context = Arc::clone(&self.context);
        let state = &context.state;
        let local =
            state.local().map_err(|error| disk_failure(&error, "list the sites in /etc/scrimp and", &state.0))?;

        for action in self.core.step(Instant::now(), &local) {
            match action {
                ApplierAction::Persist(site, new) => self.persist(site, new),
                ApplierAction::Start(site, job) => self.start(site, job),
                ApplierAction::Prune { site, releases, parcels, by_hand } => {
                    let earlier = self.prunings.remove(&site);
                    let (state, name) = (state.clone(), site.clone());
                    let pruning = tokio::spawn(async move {
                        wait_for(earlier).await;
                        blocking(move || job::prune(&state, &name, &releases, &parcels, by_hand)).await;
                    });
                    self.prunings.insert(site, pruning);
                }
                ApplierAction::Forget(site) => {
                    self.unsaved.remove(&site);
                    state.forget(&site);
                }
                ApplierAction::Send(balancer, report) => {
                    if let Some(reports) = self.peers.get(&balancer).and_then(|peer| peer.reports.as_ref()) {
                        reports.send_replace(Some(report));
                    }
                }
            }
        }

        self.prunings.retain(|_, pruning| !pruning.is_finished());
        for site in state.sites().unwrap_or_default() {
            state.set_managed(&site, self.core.manages(&site));
        }
        Ok(())
    }

    fn persist(&mut self, site: SiteName, state: SiteState) {
        let earlier = self.unsaved.remove(&site);
        if let Err(failure) = self.context.state.persist(&site, &state) {
            if earlier.is_none() {
                warn!("{site}: {failure}");
            }
            self.unsaved.insert(site, (state, failure));
        }
    }

    fn start(&mut self, site: SiteName, job: Job) {
        // After a power cut, the machine would not know that it has begun this job. Only a withdrawal needs no state.
        if let Some((_, failure)) = self.unsaved.get(&site).filter(|_| job != Job::Withdraw) {
            self.jobs.spawn(std::future::ready((site, Err(failure.clone()))));
            return;
        }

        match &job {
            Job::Stage { release, .. } => info!("{site}: preparing release {}", release.number),
            Job::Activate { release, .. } => info!("{site}: deploying release {}", release.number),
            Job::Remove(_) => info!("{site}: removing the site"),
            Job::Withdraw => info!("{site}: taking the outdated release out of rotation"),
            Job::Restore => info!("{site}: returning to the site that was deployed by hand"),
        }

        let (output, lines) = mpsc::channel(LINES_MAX);
        self.output.insert(site.clone(), lines);
        let pruning = self.prunings.remove(&site);
        let worker =
            Worker { context: Arc::clone(&self.context), site, output, cancelled: self.stopping.child_token() };
        self.jobs.spawn(async move {
            wait_for(pruning).await;
            let result = worker.run(job).await;
            (worker.site, result)
        });
    }

    /// Closes the sessions, and waits until no job or pruning is left.
    async fn end(mut self) {
        self.peers.clear();
        while self.jobs.join_next().await.is_some() {}
        for pruning in self.prunings.into_values() {
            let _ = pruning.await;
        }
    }
}

async fn wait_for(pruning: Option<JoinHandle<()>>) {
    if let Some(pruning) = pruning {
        let _ = pruning.await;
    }
}
