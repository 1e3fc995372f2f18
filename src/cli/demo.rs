//! `scrimp demo`: runs a cluster on this machine. A balancer and some backends run as processes on loopback, with
//! encrypted gossip and a temporary directory as seed store. While requests run, the demo kills a backend and starts
//! it again. Then it deploys a good version and two bad ones. scrimp rolls back the first, and refuses the second.
//!
//! Each backend has a site file, and each release a directory. A deploy here writes that file itself, and then takes
//! the step `restart` of `scrimp deploy`. The other steps need root: they accept only a release that root owns, and
//! write to `/run` and `/etc/scrimp`.

pub mod app;
mod load;
mod nginx;
mod output;
mod processes;

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use app::{Fault, Release};
use load::Load;
use nginx::Nginx;
use output::{Outcome, OutputClosed, Printer, Start};
use processes::Processes;
use scrimp_admin::view::{ErrorsView, StatusView};
use scrimp_config::args;
use scrimp_model::deploy::DeployOutcome;
use scrimp_report::events::EventsView;
use tokio_util::task::AbortOnDropHandle;

use crate::client::{Client, ClientError};
use crate::drain::{Signals, post_restart};
use crate::ui::forwarder::Forwarder;
use crate::write_out;

/// Timeout for each thing that the demo waits for. It is only reached if something is broken.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Delay before each step, so that the user can follow. With `--for`, it is at most a tenth of that time.
const STEP_DELAY: Duration = Duration::from_secs(2);

/// How long the demo's deploy of the working version is monitored for a rollback (`--watch`). It is short, because the
/// deploy waits that long on each backend.
const GOOD_WATCH: Duration = Duration::from_secs(1);

/// How long the demo's deploy of the faulty version is monitored for a rollback (`--watch`). It can be long, because
/// the rollback cuts it short.
const BAD_WATCH: Duration = Duration::from_secs(30);

/// Interval at which the request counts are printed after the last step, if `--for` is not given.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The backend that the demo kills, and to which it deploys the faulty versions of its application.
const VICTIM: &str = "web-1";

const FIRST: Release = Release { version: 1, fault: None };
const GOOD: Release = Release { version: 2, fault: None };
const BAD_VERSION: u8 = 3;
const BROKEN: Release = Release { version: 4, fault: Some(Fault::Home) };

/// Runs the demo. Returns `true` if no request failed, not counting the errors of the bad version that nginx passes on.
///
/// # Errors
/// If a signal arrives before the last step has finished, if a node does not start, or if a step fails. In the last two
/// cases, the error contains the last lines of all logs.
pub async fn run(args: &args::Demo) -> anyhow::Result<bool> {
    let mut signals = Signals::new().context("cannot wait for signals")?;
    let mut processes = Processes::prepare(args.nginx.then(Nginx::find).transpose()?)?;

    let outcome = show(args, &mut processes, &mut signals).await;
    let outcome =
        outcome.map_err(|error| if error.is::<Interrupted>() { error } else { error.context(processes.logs()) });
    processes.stop().await;

    let outcome = match outcome {
        // It is not a failure if the reader has closed the pipe, as in `scrimp demo | head -3`.
        Err(error) if error.is::<OutputClosed>() => return Ok(true),
        outcome => outcome?,
    };

    let text = if args.json { outcome.to_json() } else { outcome.to_text() };
    write_out(&text).context("cannot write the result to standard output")?;
    Ok(outcome.is_good())
}

/// A signal has stopped the demo early.
#[derive(Debug, thiserror::Error)]
#[error("interrupted before the end of the demo")]
struct Interrupted;

/// Starts the demo cluster, runs the demo's steps (killing a backend, deploying new versions), and waits for the end of
/// the demo.
async fn show(args: &args::Demo, processes: &mut Processes, signals: &mut Signals) -> anyhow::Result<Outcome> {
    let printer = Printer::new(args.json);
    let began = Instant::now();

    let page = Forwarder::bind((Ipv4Addr::LOCALHOST, 0).into()).await.context("cannot listen for the status page")?;
    let page_url = page.url();
    let _page = AbortOnDropHandle::new(tokio::spawn(page.serve(processes.balancer())));
    let addresses = format!(
        "open while it runs:\n  the site:         http://{}/\n  its site file:    {}\n  the status page:  {page_url}\n  \
         in a terminal:    {}",
        processes.target(),
        processes.site_file(VICTIM).display(),
        processes.status_command()
    );

    let work = async {
        let start = start(args, processes, &printer).await?;
        printer.print(&addresses)?;

        let load = Load::start(processes.target(), !args.nginx);
        let delay = args.duration.map_or(STEP_DELAY, |duration| STEP_DELAY.min(duration / 10));
        let deployed = Tour { processes, printer: &printer, load: &load, delay }.run(args.nginx).await?;

        if let Some(duration) = args.duration {
            tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;
        }
        anyhow::Ok((start, load, deployed))
    };

    let (start, load, deployed) = tokio::select! {
        done = work => done?,
        _ = signals.next() => return Err(Interrupted.into()),
    };

    if args.duration.is_none() {
        printer.print(&format!("the status page shows all of this: {page_url}\npress Ctrl-C to stop"))?;
        while tokio::time::timeout(REPORT_INTERVAL, signals.next()).await.is_err() {
            printer.print(&load.counts().to_text())?;
        }
    }

    Ok(Outcome { backends: args.backends, start, deployed, counts: load.stop().await })
}

/// Starts the cluster, and waits until each backend has responded to a request.
async fn start(args: &args::Demo, processes: &mut Processes, printer: &Printer) -> anyhow::Result<Start> {
    let began = Instant::now();
    let backends = args.backends;
    let target = processes.target();

    if let Some(file) = processes.start_nginx().await? {
        printer.print(&format!(
            "started nginx; it serves only this machine, and the balancer writes its file\n  {file}"
        ))?;
    }

    processes.start_balancer()?;
    for number in 1..=backends {
        processes.start_backend(&format!("web-{number}"), FIRST)?;
    }
    let seeds = processes.seed_url();
    printer
        .print(&format!("started a balancer and {backends} backends; they share only this directory:\n  {seeds}"))?;

    load::wait_for_backends(target, 1).await.context("the balancer does not route to any backend")?;
    let first_request = began.elapsed();
    printer.print(&format!("first request served after {} ms", first_request.as_millis()))?;

    load::wait_for_backends(target, backends.into()).await.context("not every backend serves")?;
    let all_backends = began.elapsed();
    printer.print(&format!("all {backends} backends serve, found by gossip, after {} ms", all_backends.as_millis()))?;

    Ok(Start { first_request, all_backends, memory: processes.memory() })
}

/// The steps that the demo takes while requests run.
struct Tour<'a> {
    processes: &'a mut Processes,
    printer: &'a Printer,
    load: &'a Load,
    delay: Duration,
}

impl Tour<'_> {
    /// Runs all steps of the demo. Returns the names of the backends to which the working new version was deployed.
    async fn run(mut self, has_nginx: bool) -> anyhow::Result<Vec<String>> {
        self.begin("1. Failover: a machine dies, and comes back").await?;
        self.kill_and_restart(VICTIM).await?;

        self.begin("2. Zero-downtime deploy: version 2 goes to one backend after the other").await?;
        let deployed = self.deploy().await?;

        // In generate mode the balancer sees no responses, so the bad version must fail its health check to be
        // detected.
        let fault = if has_nginx { Fault::PagesThenHealth } else { Fault::Pages };
        let how = match has_nginx {
            true => "returns 500, and then fails its health check",
            false => "fails one page, so version 2 serves it",
        };
        self.begin(&format!("3. Automatic rollback: version {BAD_VERSION} {how}")).await?;
        if has_nginx {
            self.load.expect_bad_version();
        }
        self.deploy_bad(VICTIM, fault).await?;

        self.begin("4. Smoke test: version 4 passes its health check, but its home page returns 500").await?;
        self.deploy_broken(VICTIM).await?;

        self.begin("5. The balancer's own report").await?;
        self.report(has_nginx).await?;

        Ok(deployed)
    }

    async fn begin(&self, title: &str) -> anyhow::Result<()> {
        tokio::time::sleep(self.delay).await;
        self.printer.heading(title)
    }

    fn print_counts(&self) -> anyhow::Result<()> {
        self.printer.print(&format!("so far {}", self.load.counts().to_text()))
    }

    /// Kills a backend without warning. Starts it again when the balancer has noticed, and waits until it serves.
    async fn kill_and_restart(&mut self, name: &str) -> anyhow::Result<()> {
        self.load.served_by(name, FIRST.version).await?;
        self.processes.kill_backend(name).await?;
        self.printer.print(&format!("killed {name} without warning (kill -9), requests continue"))?;

        let is_reported = |status: &StatusView| status.problems.iter().any(|problem| problem.subject == name);
        self.wait_for_status(is_reported)
            .await
            .with_context(|| format!("the balancer reports no problem with {name}"))?;
        self.printer.print("the balancer reports the problem")?;

        self.processes.start_backend(name, FIRST)?;
        let began = Instant::now();
        self.load.served_by(name, FIRST.version).await?;
        self.printer.print(&format!("started {name} again; it serves after {} ms", began.elapsed().as_millis()))?;
        self.print_counts()
    }

    /// Deploys the working new version of the demo application to all backends, and returns their names.
    async fn deploy(&self) -> anyhow::Result<Vec<String>> {
        let backends = self.processes.backend_names();
        for name in &backends {
            self.processes.install(name, GOOD)?;
            let restart = post_restart(&self.processes.node(name), None, Some(GOOD_WATCH), TIMEOUT).await;
            restart.with_context(|| format!("the deploy to {name} has failed"))?;
            self.load.served_by(name, GOOD.version).await?;
            self.printer.print(&format!("{name}: version 2 serves, after a watch of {GOOD_WATCH:?}"))?;
        }

        self.print_counts()?;
        Ok(backends)
    }

    /// Deploys a faulty version to one backend, and waits until scrimp has rolled it back.
    async fn deploy_bad(&self, name: &str, fault: Fault) -> anyhow::Result<()> {
        self.processes.install(name, Release { version: BAD_VERSION, fault: Some(fault) })?;
        self.printer.print(&format!("{name}: deploying, with a watch of {BAD_WATCH:?}"))?;

        let node = self.processes.node(name);
        let reason = match post_restart(&node, None, Some(BAD_WATCH), TIMEOUT).await {
            Ok(text) => anyhow::bail!("{name} has kept the bad version: {text}"),
            Err(ClientError::Refused { message, .. }) if has_rolled_back(&node).await => message,
            Err(error) => return Err(error).context(format!("the bad version got no request on {name}")),
        };

        self.processes.install(name, GOOD)?;
        self.load.served_by(name, GOOD.version).await?;
        self.load.wait_for_end_of_bad_version().await?;

        let reason = reason.lines().next().unwrap_or_default();
        self.printer
            .print(&format!("{name}: rolled back to version 2; no other backend got the bad one\n  {reason}"))?;
        self.print_counts()
    }

    /// Deploys a version that fails its smoke test, so that no client reaches it.
    async fn deploy_broken(&self, name: &str) -> anyhow::Result<()> {
        self.processes.install(name, BROKEN)?;
        let reason = match post_restart(&self.processes.node(name), None, None, TIMEOUT).await {
            Ok(text) => anyhow::bail!("{name} has kept the broken version: {text}"),
            Err(ClientError::Refused { message, .. }) => message,
            Err(error) => return Err(error).context(format!("the deploy to {name} has failed")),
        };

        self.processes.install(name, GOOD)?;
        self.printer
            .print(&format!("{name}: the deploy is refused\n  {}", reason.lines().next().unwrap_or_default()))?;
        self.print_counts()
    }

    /// Waits until the balancer's status lists no problems. Then, unless nginx is the proxy, prints how many requests
    /// failed, and how many were rescued by a retry or by the old version.
    async fn report(&self, has_nginx: bool) -> anyhow::Result<()> {
        self.wait_for_status(|status| status.problems.is_empty()).await.context("the balancer still has a problem")?;
        self.printer.print("scrimp status: no problems")?;

        if has_nginx {
            return Ok(());
        }

        let ErrorsView { errors, saved, .. } = self.processes.balancer().get("/v1/errors").await?;
        self.printer.print(&format!(
            "scrimp errors: {} failed requests; it also lists the last {} that a retry or the old version saved",
            errors.len(),
            saved.len()
        ))
    }

    async fn wait_for_status(&self, condition: impl Fn(&StatusView) -> bool) -> anyhow::Result<()> {
        let balancer = self.processes.balancer();
        load::poll(|| async { balancer.status().await.is_ok_and(|status| condition(&status)) }).await
    }
}

/// Returns whether the last deploy of the backend `node` was rolled back.
async fn has_rolled_back(node: &Client) -> bool {
    let Ok(EventsView { events, .. }) = node.get("/v1/events").await else { return false };
    let last = events.into_iter().rev().find_map(|event| event.deploy);
    last.is_some_and(|deploy| deploy.outcome == DeployOutcome::RolledBack)
}
