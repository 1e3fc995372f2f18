//! Wires service discovery for applications whose backends run no scrimp: reads their lists, runs health checks on the
//! backends, and passes both to the pools.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use scrimp_config::AppConfig;
use scrimp_external_discovery::saved_lists::{self, SavedLists};
use scrimp_external_discovery::{Source, SourceState, SourceStates};
use scrimp_health::Target;
use scrimp_model::Failure;
use scrimp_model::app::{App, AppState, Offer};
use scrimp_model::member::{Member, NodeId, Reach, Role};
use scrimp_model::name::{AppName, Port};
use scrimp_pools::pool::{ListedApp, ListedBackend};
use scrimp_report::{ListReport, LocalAppReport};
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::offering::{self, HealthChecks};

/// Timeout for the first read of the backend lists. Clients wait during that time if the ports are already open.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Follows the backend lists of `apps` until `closed`. Publishes the backends with their health in `backends`, and the
/// state of each list in `reports`. Keeps the last good lists in `saved` for the next start.
pub async fn run(
    apps: watch::Receiver<Arc<Vec<AppConfig>>>,
    saved: SavedLists,
    backends: watch::Sender<Arc<Vec<ListedApp>>>,
    reports: watch::Sender<Arc<Vec<ListReport>>>,
    closed: CancellationToken,
) {
    let (targets, targets_rx) = watch::channel(Arc::default());
    let (checks, checks_rx) = watch::channel(Arc::default());
    let health = HealthChecks { targets, reports: checks_rx };

    tokio::join!(
        scrimp_health::run(targets_rx, || None, checks, closed.clone()),
        follow(apps, saved, health, backends, reports, closed),
    );
}

/// Fails if a list comes from standard input, and this process replaces an older one in an upgrade (`is_successor`).
/// The new process does not inherit the standard input of the old one.
pub fn check_input(apps: &[AppConfig], is_successor: bool) -> anyhow::Result<()> {
    let reads_input = apps.iter().any(|app| app.backends.contains(&Source::Input));
    anyhow::ensure!(
        !(is_successor && reads_input),
        Failure::new(
            "the list of backends comes from standard input (`backends = \"-\"`), which a new process cannot take over",
            "restart scrimp instead"
        )
    );
    Ok(())
}

/// Waits for at most 1 s until each service discovery source has returned its backend list or an error. `sources` is
/// the number of sources.
pub async fn wait_until_read(mut reports: watch::Receiver<Arc<Vec<ListReport>>>, sources: usize) {
    let is_read = |list: &ListReport| list.read_at.is_some() || list.problem.is_some();
    let are_read = |lists: &Arc<Vec<ListReport>>| lists.len() == sources && lists.iter().all(is_read);
    let _ = timeout(FIRST_READ_TIMEOUT, reports.wait_for(are_read)).await;
}

/// Reads the service discovery sources of `apps` until `closed`. On each change, publishes the discovered backends in
/// `backends`, updates the targets of `health`, and publishes the state of each source in `reports`.
async fn follow(
    mut apps: watch::Receiver<Arc<Vec<AppConfig>>>,
    mut saved: SavedLists,
    mut health: HealthChecks,
    backends: watch::Sender<Arc<Vec<ListedApp>>>,
    reports: watch::Sender<Arc<Vec<ListReport>>>,
    closed: CancellationToken,
) {
    let (states, mut read) = watch::channel(SourceStates::default());
    let mut readers: BTreeMap<Source, DropGuard> = BTreeMap::new();
    let mut saved_lines = saved.read();

    loop {
        // Stop reading the sources that the configuration no longer has.
        let current = apps.get_and_update();
        let sources: BTreeSet<&Source> = current.iter().flat_map(|app| &app.backends).collect();
        readers.retain(|source, _| sources.contains(source));
        states.send_modify(|states| states.retain(|source, _| sources.contains(source)));

        for source in sources {
            if readers.contains_key(source) {
                continue;
            }

            // Until this discovery source responds, use the backend list that was saved for it before scrimp restarted.
            if let Some(lines) = saved_lines.remove(&saved_lists::key(source)) {
                let source_state = Arc::new(SourceState { lines, ..SourceState::default() });
                states.send_modify(|states| {
                    states.insert(source.clone(), source_state);
                });
            }

            let stop = CancellationToken::new();
            tokio::spawn(scrimp_external_discovery::follow(source.clone(), states.clone(), stop.clone()));
            readers.insert(source.clone(), stop.drop_guard());
        }

        let lists = Lists { states: read.get_and_update(), checks: health.reports.get_and_update() };
        saved.save(&lists.states);

        let (listed, targets): (Vec<ListedApp>, Vec<Vec<Target>>) = current.iter().map(|app| lists.app(app)).unzip();
        health.targets.send_if_new(Arc::new(targets.into_iter().flatten().collect()));
        backends.send_if_new(Arc::new(listed));
        reports.send_if_new(Arc::new(lists.reports(&current)));

        tokio::select! {
            changed = apps.changed() => if changed.is_err() { return },
            changed = health.reports.changed() => if changed.is_err() { return },
            _ = read.changed() => {}
            () = closed.cancelled() => return,
        }
    }
}

/// The latest backend list from each discovery source, and the health check results of the backends in these lists.
struct Lists {
    states: SourceStates,
    checks: Arc<Vec<LocalAppReport>>,
}

impl Lists {
    /// Returns the application of `config` with the backends that its discovery sources currently list, and a health
    /// check target for each listed backend.
    fn app(&self, config: &AppConfig) -> (ListedApp, Vec<Target>) {
        let checks: HashMap<(&AppName, Port, Option<IpAddr>), &LocalAppReport> =
            self.checks.iter().map(|check| ((&check.app.name, check.app.port, check.address), check)).collect();

        let mut targets = Vec::new();
        let mut backends = Vec::new();
        let mut seen = BTreeSet::new();
        for source_state in config.backends.iter().filter_map(|source| self.states.get(source)) {
            for line in &source_state.lines {
                let port = line.port.unwrap_or(config.app.port);
                if !seen.insert((line.host, port)) {
                    continue;
                }

                let app = App { port, weight: line.weight.unwrap_or(config.app.weight), ..config.app.clone() };
                let check = checks.get(&(&app.name, port, Some(line.host))).copied();

                // While a discovery source returns an empty list, `lines` keeps the backends of its previous list.
                // Route only to the healthy ones among them, but keep health-checking all.
                let is_healthy = check.is_some_and(|check| matches!(check.state, AppState::Ready | AppState::Busy));
                if is_healthy || !source_state.is_empty {
                    backends.push(ListedBackend { member: member(&app, line.host, check), priority: line.priority });
                }
                targets.push(Target { app, address: Some(line.host), ..offering::target(config) });
            }
        }

        (ListedApp { app: config.app.clone(), backends }, targets)
    }

    fn reports(&self, apps: &[AppConfig]) -> Vec<ListReport> {
        let report = |app: &AppConfig, source: &Source| {
            let source_state = self.states.get(source).map_or_default(|state| SourceState::clone(state));
            ListReport {
                app: Some(app.app.name.clone()),
                source: source.to_string(),
                backends: source_state.lines.len(),
                read_at: source_state.read_at.map(Into::into),
                problem: source_state.problem,
            }
        };

        apps.iter().flat_map(|app| app.backends.iter().map(move |source| report(app, source))).collect()
    }
}

/// Represents a listed backend as a cluster member that offers one application. The health `check` takes the place of
/// the gossip in deciding whether the member is reachable.
fn member(app: &App, ip: IpAddr, check: Option<&LocalAppReport>) -> Member {
    let mut hasher = DefaultHasher::new();
    (app.name.as_str(), ip, app.port).hash(&mut hasher);

    let (reach, state) = match check {
        Some(check) if matches!(check.state, AppState::Ready | AppState::Busy) => (Reach::Responds, check.state),
        Some(check) if check.reason.is_some() => (Reach::Silent, AppState::Ready),
        // The backend's first health check has not finished yet, so its reachability is unknown.
        _ => (Reach::Unknown, AppState::Ready),
    };

    Member {
        name: ip.to_string().replace(':', "-").parse().ok(),
        role: Some(Role::Backend),
        reach,
        offer: Some(Arc::new(Offer::new(vec![(app.clone(), state)]))),
        ..Member::new(NodeId(hasher.finish()), SocketAddr::new(ip, 0))
    }
}
