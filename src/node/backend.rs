//! Runs a backend: offers its applications while they are healthy, and drains them before it exits.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use scrimp_admin::{read_regular, same_except_program};
use scrimp_config::{AppConfig, Config, check_invited};
use scrimp_model::app::AppState;
use scrimp_model::member::Role;
use scrimp_offer::files::FileServers;
use scrimp_offer::offering::Offering;
use scrimp_offer::process::Starter;
use scrimp_offer::program::{ProgramSupervisor, choose_ports};
use scrimp_offer::{DRAIN_TIMEOUT, containers, feedback, offering};
use scrimp_report::{ConfigReport, changes};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use super::reload::{Refusal, read_again};
use super::{Node, NodeEvent, ReadConfig};

/// Timeout for telling all members that the program has exited.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a backend until a stop signal, or until its program exits. Returns the exit status of the program, or 0 without
/// one.
///
/// # Errors
/// If it cannot start, or if a part of it has stopped.
pub async fn run(config: Config, starter: Option<Starter>, read_config: ReadConfig) -> anyhow::Result<u8> {
    let mut node = Node::start(config, Role::Backend).await?;
    let has_program = starter.is_some();
    if starter.as_ref().is_some_and(|starter| !starter.has_own_user()) && node.config.cluster.has_key() {
        tracing::info!("the program has scrimp's user, so it can read this node's key: set program.user");
    }
    let apps = choose_ports(std::mem::take(&mut node.config.apps), |_| None)?;
    let mut file_servers = FileServers::default().next(&apps).map_err(anyhow::Error::msg)?;
    let offering = node.start_offering(apps, None);
    let offering = offering.with_saved_drains(node.config.state.file("drained"));
    let events = Arc::clone(&node.events);
    let keeper = ProgramSupervisor::start(starter, node.config.node.restart, offering.clone(), events)?;
    node.spawn(offering.clone().follow(node.stopping.clone()));
    let applications = offering.offered();
    node.spawn(changes::apps::run(applications, has_program, Arc::clone(&node.events), node.stopping.clone()));
    let mut sources = node.sources(Role::Backend);
    sources.local_apps = Some(offering.offered());
    sources.program = keeper.report();
    if let Some(engine) = node.config.engine.clone() {
        let (lists, list_reports) = watch::channel(Arc::default());
        node.spawn(containers::run(engine, offering.clone(), lists, node.stopping.clone()));
        sources.lists = Some(list_reports);
    }
    let (backend, requests) = mpsc::channel(offering::REQUESTS_MAX);
    let (restarts, restart_requests) = mpsc::channel(offering::REQUESTS_MAX);
    sources.backend = Some(backend);
    node.spawn(offering.clone().serve(requests, has_program.then_some(restarts), node.stopping.clone()));
    node.serve_admin(sources);
    node.ready();
    let end = CancellationToken::new();
    let mut program_config = keeper.config();
    let mut program = pin!(keeper.run(restart_requests, node.stopping.clone(), end.clone()));
    let (status, failure) = loop {
        tokio::select! {
            event = node.next_event() => match event {
                NodeEvent::Stop => break (None, None),
                // The program still works, so drain and stop it as usual.
                NodeEvent::PartFailed(error) => {
                    error!("{error}");
                    break (None, Some(error));
                }
                NodeEvent::Reload(answer) => {
                    let outcome = reload(&mut node, &read_config, &offering, &mut file_servers).await;
                    node.finish_reload(answer, outcome);
                }
                NodeEvent::Upgrade => warn!("USR2 replaces only balancers: restart this backend, which drains it first"),
            },
            Ok(()) = program_config.changed() => {
                node.config.program = program_config.get();
                accept_program_changes(&node);
            }
            status = &mut program => break (Some(status), None),
        }
    };
    node.begin_shutdown();
    let status = match status {
        // Nothing answers any more, so there is nothing to wait for.
        Some(status) => {
            offering.set(&[], Some(AppState::Starting)).await;
            let told = node.gossip.wait_for_delivery(ANNOUNCE_TIMEOUT);
            node.abort.run_until_cancelled(told).await.map(|_| status)
        }
        None => node.abort.run_until_cancelled(drain_and_stop(&offering, program, end)).await,
    };
    // If the shutdown is aborted, dropping the program kills it.
    let Some(status) = status else { return Ok(1) };
    node.finish_shutdown().await;
    failure.map_or(Ok(status), Err)
}

/// Counts the files as read in which only `[program]` has changed, after a restart has applied that.
fn accept_program_changes(node: &Node) {
    node.files.send_modify(|report| {
        for (file, content) in &mut Arc::make_mut(report).files {
            if let Some(new) = read_regular(file).filter(|new| same_except_program(content, new)) {
                *content = new;
            }
        }
    });
}

/// Waits until no balancer uses this backend, then ends its program. Returns the exit status of the program, or 0 without
/// one.
async fn drain_and_stop(offering: &Offering, program: impl Future<Output = u8>, end: CancellationToken) -> u8 {
    let drained = async {
        if let Err(error) = offering.drain(&[], AppState::Draining, DRAIN_TIMEOUT).await {
            warn!("{error}");
        }
        end.cancel();
    };
    tokio::join!(drained, program).1
}

async fn reload(
    node: &mut Node,
    read_config: &ReadConfig,
    offering: &Offering,
    file_servers: &mut FileServers,
) -> Result<(String, ConfigReport), Refusal> {
    let (mut new, note, report) = read_again(&node.config, Role::Backend, read_config)?;
    let running = offering.apps();
    check_invited(&running, &new).map_err(Refusal::only_of_reload)?;
    // The program and a file server cannot take over each other's port.
    let is_same = |a: &AppConfig, b: &AppConfig| a.app.name == b.app.name && a.files.is_some() == b.files.is_some();
    let port = |app: &AppConfig| Some(running.iter().find(|other| is_same(other, app))?.app.port);
    let apps = choose_ports(std::mem::take(&mut new.apps), port).map_err(|error| error.to_string())?;
    offering.check_apps(&apps)?;
    let next_servers = file_servers.next(&apps)?;
    let keys = node.apply_keys(&new).await?;
    let word = if running == apps { "the same" } else { "now" };
    let count = apps.len();
    offering.replace_apps(apps).await;
    let refused = feedback::refusals(&node.gossip).await;
    // Only now do the balancers have the rules that protect a new directory.
    file_servers.replace(next_servers);
    let plural = if count == 1 { "" } else { "s" };
    let is_changed = new.program.as_ref().zip(node.config.program.as_ref()).is_some_and(|(new, old)| new != old);
    let program = if is_changed { "; `scrimp restart` applies the changes in [program]" } else { "" };
    Ok((format!("{word} {count} application{plural} offered{keys}{note}{program}{refused}"), report))
}
