//! Tells a deploy whether nginx or HAProxy serves its applications, and in a dry run whether it would.

use std::collections::BTreeSet;
use std::ptr;
use std::time::Instant;

use scrimp_model::Failure;
use scrimp_model::pool::{AutoHttps, Pools, Route};
use scrimp_report::{OfferProblem, UnservedRoute, Verdict};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, oneshot};

use crate::{Renderer, Run, omitted};

/// Maximum number of dry runs that wait for the generator.
const WAITING_MAX: usize = 16;

/// After a dry run, the next one waits this many times as long as that one took. So backends cannot keep the generator
/// busy with dry runs.
const PAUSE_FACTOR: u32 = 4;

/// A request to the generator: would nginx or HAProxy serve these routes? It writes no file, and reloads nothing.
#[derive(Debug)]
pub struct DryRun {
    /// The routes as they would be after the deploy.
    pub routes: Vec<Route>,
    /// Gets the verdict. It is dropped without one if the generator stops.
    pub reply: oneshot::Sender<Verdict>,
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
    /// Replies to a dry run, and delays the next one.
    pub(crate) async fn dry_run(&mut self, DryRun { routes, reply }: DryRun) {
        let began = Instant::now();
        let _ = reply.send(self.judge(routes).await);

        self.generator.dry_runs.next_at = Instant::now() + began.elapsed() * PAUSE_FACTOR;
    }

    async fn judge(&self, mut routes: Vec<Route>) -> Verdict {
        let renderer = &self.generator.renderer;
        let report = self.report.get();

        // A deploy does not depend on this balancer for the routes that it does not serve anyway.
        let is_unserved =
            |route: &Route| report.unserved.iter().any(|old| old.app == route.pool.app && old.nodes == route.nodes);
        routes.retain(|route| renderer.template.declaration.serves(route.transport) && !is_unserved(route));

        if let Some(closed) = routes.iter().find_map(|route| renderer.closed(route)) {
            return refuses(&closed);
        }

        // A mistake in another file of nginx or HAProxy would keep it from loading any new file. Skip that check while
        // the generated file is from an earlier scrimp process, because it may refer to certificates that are gone.
        let needs_check =
            !routes.is_empty() && self.has_written && !report.is_down && !self.generator.apply.has_stopped();
        if needs_check && let Err(error) = self.generator.apply.check_current_file().await {
            return cannot_load(&error.failure());
        }

        Verdict::Passed
    }
}
