//! Tells a deploy whether nginx or HAProxy serves its applications, and in a dry run whether it would.

use std::collections::BTreeSet;
use std::ptr;
use std::sync::Arc;
use std::time::Instant;

use scrimp_model::Failure;
use scrimp_model::name::AppName;
use scrimp_model::tunnel::is_alias;
use scrimp_pools::pool::{AutoHttps, Pools, Route};
use scrimp_report::{OfferProblem, UnservedRoute, Verdict};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, oneshot};

use crate::oversize::{self, Nodes};
use crate::{Error, Generator, Managed, Rendered, Renderer, Run, apply, omitted, rejected};

/// Maximum number of dry runs that wait for the generator.
const WAITING_MAX: usize = 16;

/// After a dry run, the next one waits this many times as long as that one took. So backends cannot keep the generator
/// busy with dry runs.
const PAUSE_FACTOR: u32 = 4;

/// A request to the generator: would nginx or HAProxy serve these routes? It neither changes the generated file, nor reloads.
#[derive(Debug)]
pub struct DryRun {
    /// What the deploy would change.
    pub proposal: Proposal,
    /// Gets the verdict. It is dropped without one if the generator stops.
    pub reply: oneshot::Sender<Verdict>,
}

/// The state of a balancer after a deploy that has not begun yet.
#[derive(Debug, Default)]
pub struct Proposal {
    /// The routes of the deployed applications.
    pub routes: Vec<Route>,
    /// The pools of all applications.
    pub pools: Arc<Pools>,
}

/// The dry runs that wait for a generator.
#[derive(Debug)]
pub(crate) struct DryRuns {
    pub(crate) sender: mpsc::Sender<DryRun>,
    receiver: mpsc::Receiver<DryRun>,
    /// The earliest start of the next dry run.
    next_at: Instant,
}

impl DryRuns {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        Self { sender, receiver, next_at: Instant::now() }
    }

    /// Waits until the next dry run is due. This is cancellation safe.
    pub(crate) async fn next(&mut self) -> Option<DryRun> {
        tokio::time::sleep_until(self.next_at.into()).await;
        self.receiver.recv().await
    }
}

/// Returns the verdict of a balancer whose nginx or HAProxy fails with `error` when it gets a new configuration.
#[must_use]
pub fn cannot_load(error: &Failure) -> Verdict {
    Verdict::CannotLoad(error.context("cannot load a new configuration").into())
}

/// Returns the verdict of a balancer that does not serve `route`.
#[must_use]
pub fn refuses(route: &UnservedRoute) -> Verdict {
    let problem = OfferProblem::Refused(route.app.clone(), route.cause.clone().into());
    Verdict::Refuses(problem.failure().into())
}

impl Renderer {
    /// Returns the routes of `pools` at which a file with the routes `rendered` does not serve the application. Ignores
    /// the copies for automatic HTTPS, because a site is still served over HTTP while port 443 is not available.
    pub(crate) fn unserved(&self, pools: &Pools, rendered: &[&Route]) -> Vec<UnservedRoute> {
        let rendered: BTreeSet<*const Route> = rendered.iter().copied().map(ptr::from_ref).collect();
        let is_expected =
            |route: &&Route| self.template.declaration.serves(route.transport) && route.https != AutoHttps::Copy;

        let check = |route: &Route| {
            if rendered.contains(&ptr::from_ref(route)) {
                return self.closed(route);
            }
            let cause = Failure::new("the generated file leaves it out", "see `scrimp status` on that machine");
            Some(unserved(route, cause))
        };
        pools.routes.iter().filter(is_expected).filter_map(check).collect()
    }

    /// Returns why the template renders `route` without backends, or `None` if it serves the route.
    fn closed(&self, route: &Route) -> Option<UnservedRoute> {
        let missing = self.template.declaration.missing_keys(route);
        let cause = omitted::missing_required_keys(&self.source, &missing)?;
        Some(unserved(route, cause))
    }
}

fn unserved(route: &Route, cause: Failure) -> UnservedRoute {
    UnservedRoute { app: route.pool.app.clone(), nodes: route.nodes.clone(), cause }
}

impl Run {
    /// Replies to a dry run, and delays the next one. `pools` and `managed` are those of the current file.
    pub(crate) async fn dry_run(&mut self, DryRun { proposal, reply }: DryRun, pools: &Pools, managed: Arc<Managed>) {
        let began = Instant::now();
        let verdict = self.find_obstacle(proposal, pools, managed).await.unwrap_or(Verdict::Passed);
        let _ = reply.send(verdict);

        self.generator.dry_runs.next_at = Instant::now() + began.elapsed() * PAUSE_FACTOR;
    }

    /// Returns the verdict that stops the deploy, or `None` if nginx or HAProxy would serve it.
    async fn find_obstacle(&self, proposal: Proposal, pools: &Pools, managed: Arc<Managed>) -> Option<Verdict> {
        let Proposal { mut routes, pools: next } = proposal;
        let Generator { renderer, apply, .. } = &self.generator;
        let report = self.report.get();

        // A deploy does not depend on this balancer for the routes that it does not serve anyway.
        let is_unserved =
            |app: &AppName, nodes: &Nodes| report.unserved.iter().any(|old| old.app == *app && *old.nodes == *nodes);
        routes.retain(|route| {
            renderer.template.declaration.serves(route.transport) && !is_unserved(&route.pool.app, &route.nodes)
        });
        let first = routes.first()?;

        if let Some(closed) = routes.iter().find_map(|route| renderer.closed(route)) {
            return Some(refuses(&closed));
        }

        if let Some(refused) = self.find_refused_workers(&routes, &next) {
            return Some(refuses(&refused));
        }

        let rendered = match self.preview(next, managed).await {
            Ok(rendered) => rendered,
            Err(error) => return Some(cannot_load(&error.failure())),
        };
        let is_newly_left_out =
            |nodes: &&Nodes| !report.unserved.iter().any(|old| !old.nodes.is_disjoint(nodes) || *old.nodes == **nodes);
        if let Some(nodes) = rendered.oversized.iter().find(is_newly_left_out) {
            return Some(refuses(&unserved(first, oversize::refusal(nodes))));
        }

        // Skip the checks while the generated file is from an earlier scrimp process, because it may refer to
        // certificates that are gone.
        if !self.has_written || report.is_down || apply.has_stopped() {
            return None;
        }

        // A mistake in another file of nginx or HAProxy would keep it from loading any new file.
        if let Err(error) = apply.check_current_file().await {
            return Some(cannot_load(&error.failure()));
        }
        if let Err(error) = apply.check_alone(&rendered.text).await {
            return Some(cannot_load(&error.failure()));
        }

        self.find_taken_port(&routes, pools).await.as_ref().map(refuses)
    }

    /// Returns one of `routes` that takes the tunnel in `pools`, if the tunnel would refuse the running workers.
    fn find_refused_workers(&self, routes: &[Route], pools: &Pools) -> Option<UnservedRoute> {
        let is_tunnelled =
            |route: &&Route| pools.endpoints.keys().any(|(app, address)| *app == route.pool.app && is_alias(*address));
        let route = routes.iter().find(is_tunnelled)?;

        let cause = self.generator.worker_user.refusal()?;
        Some(unserved(route, cause))
    }

    /// Renders the file for `pools` on a blocking thread.
    async fn preview(&self, pools: Arc<Pools>, managed: Arc<Managed>) -> Result<Rendered, Error> {
        let renderer = Arc::clone(&self.generator.renderer);
        let directory = self.generator.directory.clone();
        let left_out = self.rejected.groups();
        apply::blocking(move || renderer.render(&pools, &directory.write(&managed)?, &left_out)).await
    }

    /// Returns one of `routes` whose port is new to `pools`, and which is taken. The checks of nginx and HAProxy
    /// pass such a port. Then their reload fails, or the port's other owner gets the visitors.
    async fn find_taken_port(&self, routes: &[Route], pools: &Pools) -> Option<UnservedRoute> {
        let known = rejected::tcp_ports(pools);
        let new_port = |route: &Route| {
            rejected::tcp_port(route).filter(|port| route.https != AutoHttps::Copy && !known.contains(port))
        };

        let port = self.generator.apply.taken_port(routes.iter().filter_map(new_port).collect()).await?;
        let cause = Failure::new(
            format!("port {port} is taken on the balancer's machine"),
            format!("choose another listen port, or stop the program that `ss -ltnp sport = {port}` shows there"),
        );
        routes.iter().find(|route| new_port(route) == Some(port)).map(|route| unserved(route, cause))
    }
}
