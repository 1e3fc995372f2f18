//! Checks whether nginx or HAProxy may use port 443 for automatic HTTPS. The user's own sites or another program may
//! already use it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::name::Port;
use scrimp_proxy::{Visited, port_443_problem};
use scrimp_report::ListenReport;
use scrimp_sys::local_address::is_local;
use scrimp_sys::sock_diag;
use scrimp_sys::state_file::StateDirectory;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{interval, timeout};
use tracing::debug;

const HTTP: u16 = 80;
const HTTPS: Port = const { Port::new(443).unwrap() };
/// Poll interval for the client connections of nginx or HAProxy. Connections of browsers stay open for a minute.
const CLIENTS_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of further checks while something else uses port 443.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of addresses that are taken from earlier runs.
const VISITED_MAX: usize = 16;

/// The addresses of this machine at which clients have arrived.
type VisitedAddresses = watch::Receiver<Arc<BTreeSet<SocketAddr>>>;

/// Checks for other users of port 443 as soon as a name needs it, after each reload, and while there is one. Publishes
/// the result as a `ListenReport`. Runs until a sender is dropped.
pub async fn watch(
    mut needs_port: watch::Receiver<bool>,
    mut settings: watch::Receiver<Option<scrimp_generate::Config>>,
    ports: watch::Sender<Arc<Vec<ListenReport>>>,
) {
    while needs_port.wait_for(|needs_port| *needs_port).await.is_ok() {
        let config = settings.get_and_update();
        let error = match &config {
            Some(config) => problem(config).await,
            None => return,
        };
        let addresses = if error.is_none() { vec![SocketAddr::from(([0; 4], HTTPS.get()))] } else { Vec::new() };
        let again = if error.is_some() { RECHECK_INTERVAL } else { Duration::MAX };
        let report = ListenReport { port: HTTPS, transport: "http".to_owned(), addresses, error, optional: true };
        ports.send_replace(Arc::new(vec![report]));
        if let Ok(Err(_)) = timeout(again, settings.changed()).await {
            return;
        }
    }
}

/// Returns why port 443 cannot be used, or `None` if it can.
async fn problem(config: &scrimp_generate::Config) -> Option<String> {
    match scrimp_generate::check_port_443(config).await {
        Ok(true) => None,
        Ok(false) => port_443_problem(),
        Err(reason) => Some(reason),
    }
}

/// Records in `visited` the local addresses at which clients reach ports 80 and 443. Asks the kernel every 5 s, because
/// nginx and HAProxy do not report them. Never returns.
pub async fn watch_clients(visited: Visited) {
    let mut times = interval(CLIENTS_INTERVAL);
    loop {
        times.tick().await;
        for port in [HTTP, HTTPS.get()] {
            if let Err(error) = sock_diag::clients(port, |client, own| visited.note(client, own)) {
                debug!("the kernel does not tell which clients use port {port}: {error}");
            }
        }
    }
}

/// Adds the addresses of earlier runs to those at which clients have arrived. Otherwise port 80 would not redirect after a
/// restart until the first client has used HTTPS. Returns all addresses, and the task that updates and saves them.
pub fn remember_visits(
    mut visited: VisitedAddresses,
    state: &StateDirectory,
) -> (VisitedAddresses, impl Future<Output = ()> + use<>) {
    let file = state.file("visited");
    // The machine may have got other addresses since.
    let own = file.read_lines::<SocketAddr>(VISITED_MAX).into_iter().filter(|at| is_local(at.ip()));
    let (all, receiver) = watch::channel(Arc::new(own.collect::<BTreeSet<_>>()));
    let save = async move {
        while visited.changed().await.is_ok() {
            let new = visited.get_and_update();
            all.send_modify(|all| Arc::make_mut(all).extend(new.iter().copied()));
            file.write_lines(all.get().iter());
        }
    };
    (receiver, save)
}
