//! Container discovery: offers the applications that containers declare in the label `scrimp.app`, in the format of
//! `--app`.

use std::sync::Arc;

use scrimp_config::AppConfig;
use scrimp_external_discovery::{Container, Containers, Engine};
use scrimp_model::Failure;
use scrimp_model::app::Transport;
use scrimp_report::ListReport;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::offering::Offering;

/// Offers the applications in the containers of `engine` until `stopping`, and publishes the state of the discovery in
/// `reports`. Starts over when a reload changes the engine. `None` turns the discovery off.
pub async fn run(
    mut engine: watch::Receiver<Option<Engine>>,
    offering: Offering,
    reports: watch::Sender<Arc<Vec<ListReport>>>,
    stopping: CancellationToken,
) {
    loop {
        let current = engine.get_and_update();
        let followed = async {
            if let Some(engine) = current {
                return follow(engine, offering.clone(), reports.clone(), stopping.clone()).await;
            }

            let _ = offering.set_containers(Vec::new());
            reports.send_replace(Arc::default());
            stopping.cancelled().await;
        };

        tokio::select! {
            () = followed => return,
            Ok(()) = engine.changed() => {}
        }
    }
}

/// Updates the offer and `reports` whenever the containers of `engine` change, until `stopping`.
async fn follow(
    engine: Engine,
    offering: Offering,
    reports: watch::Sender<Arc<Vec<ListReport>>>,
    stopping: CancellationToken,
) {
    let source = engine.to_string();
    let (containers, mut read) = watch::channel(Containers::default());

    let offer = async {
        loop {
            let Containers { all: containers, problem, read_at } = read.get_and_update();
            let (apps, mut problems) = apps_of(&containers);
            let backends = apps.len();
            if let Err(error) = offering.set_containers(apps) {
                problems.push(Failure::from(error));
            }

            let problem = problem.or_else(|| scrimp_report::list_errors(&problems));
            let report =
                ListReport { app: None, source: source.clone(), backends, read_at: read_at.map(Into::into), problem };
            reports.send_replace(Arc::new(vec![report]));

            if read.changed().await.is_err() {
                return;
            }
        }
    };

    tokio::join!(scrimp_external_discovery::follow_containers(engine, containers, stopping), offer);
}

/// Returns the applications of the healthy containers with their published ports, and an error for each invalid label.
fn apps_of(containers: &[Container]) -> (Vec<AppConfig>, Vec<Failure>) {
    let mut apps = Vec::new();
    let mut problems = Vec::new();
    for container in containers.iter().filter(|container| container.is_healthy) {
        let results = match container.apps() {
            Ok(specs) => specs.map(|spec| parse_app(container, spec)).collect(),
            Err(problem) => vec![Err(problem)],
        };

        for result in results {
            match result {
                Ok(app) => apps.push(app),
                Err(problem) => problems.push(problem.context(format!("container {}", container.name))),
            }
        }
    }

    // The engine reorders its containers when one starts. Sort, so that this alone does not change the offer.
    apps.sort_by(|one, other| one.app.cmp(&other.app));
    (apps, problems)
}

/// Parses one application `spec` from a container's `scrimp.app` label, and replaces the container's ports with those
/// published on the host.
fn parse_app(container: &Container, spec: &str) -> Result<AppConfig, Failure> {
    let mut config = scrimp_config::container_app(spec)?;

    let (address, port) = container.published_port(config.app.port, config.app.protocol.transport())?;
    config.address = config.address.or(address);
    config.app.port = port;

    if let Some(port) = &mut config.health_options.port {
        *port = container.published_port(*port, Transport::Tcp)?.1;
    }
    Ok(config)
}
