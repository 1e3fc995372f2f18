//! Connects the part that gets certificates with the other balancers through the gossip.

use std::collections::{BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use scrimp_acme::{Https, Inbox, Mode, Secret, port_443};
use scrimp_config::Config;
use scrimp_generate::TemplateSource;
use scrimp_gossip::Gossip;
use scrimp_model::document::{DocumentDigest, Documents};
use scrimp_model::member::NodeId;
use scrimp_model::pool::Pools;
use scrimp_proxy::Visited;
use scrimp_report::CertificateReport;
use scrimp_sys::local_address::is_local;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::remembered::Remembered;
use crate::{Node, certificate_store};

/// Pause after a balancer's certificates could not be fetched.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Prepares to get certificates from an authority. Returns `None` if that is off or the cluster has no key: the
/// balancers derive their common keys from it.
pub(crate) fn prepare(config: &Config) -> Option<Https> {
    let settings = config.lb.https.as_ref()?;
    let generate = config.lb.generate.as_ref().filter(|_| config.lb.mode == scrimp_config::Mode::Generate);
    let is_for_streams = generate.is_some_and(|generate| generate.template == TemplateSource::NginxStream);
    if settings.mode == Mode::Auto && (config.node.bind.ip().is_loopback() || is_for_streams) {
        return None;
    }
    let secrets = secrets(config);
    if secrets.is_empty() {
        if settings.mode == Mode::On {
            warn!("lb.https is off, because it needs a cluster key: create one with `scrimp keygen`");
        }
        return None;
    }
    Some(Https::new(settings, &secrets, &config.cluster.name))
}

/// Returns the secrets for the keys of the certificates, the one in use first.
pub(crate) fn secrets(config: &Config) -> Vec<Secret> {
    let own = config.lb.https.as_ref().map(|https| https.keys.clone()).unwrap_or_default();
    if own.is_empty() { config.cluster.keys.iter().map(|key| Secret(key.0)).collect() } else { own }
}

/// Starts to get certificates, to keep them and to exchange them with the other balancers. `files` are those in files,
/// `visited` is what the proxy tells about clients, and `generate` has the settings of generate mode.
pub(crate) fn start(
    https: Https,
    node: &mut Node,
    sources: &mut scrimp_admin::Sources,
    pools: watch::Receiver<Arc<Pools>>,
    files: watch::Receiver<Arc<Vec<CertificateReport>>>,
    mut visited: Option<watch::Receiver<Arc<BTreeSet<SocketAddr>>>>,
    generate: watch::Receiver<Option<scrimp_generate::Config>>,
) {
    sources.https = Some(https.report());
    sources.https_counters = Some(https.counters());
    let (inbox, documents, closed) = (https.inbox(), https.documents(), node.closed.clone());
    node.spawn(exchange(Arc::clone(&node.gossip), documents.clone(), inbox.clone(), closed.clone()));
    let (places, me) = (certificate_store::places(&node.config), node.config.node.name.clone());
    node.spawn(certificate_store::run(places, me, inbox, documents, closed.clone()));
    let is_open = node.config.lb.https.as_ref().is_some_and(|https| https.mode == Mode::On);
    let (roster, mut listeners) = (node.gossip.roster.clone(), sources.listeners.clone());
    // nginx may have other sites on port 443. With `mode = "on"`, the user vouches that they do no harm.
    let asks_first = node.config.lb.mode == scrimp_config::Mode::Generate && !is_open;
    if asks_first {
        let (ports, answer) = watch::channel(Arc::default());
        node.spawn_until_closed(port_443::watch(https.needs_port(), generate, ports));
        let clients = Visited::default();
        (listeners, visited) = (Some(answer), Some(clients.watch()));
        node.spawn_until_closed(port_443::watch_clients(clients));
    }
    let visited = visited.map(|visited| remember_visits(visited, node));
    let inputs = scrimp_acme::Sources { pools, files, roster, listeners, asks_first, visited, is_open };
    node.spawn(https.run(inputs, closed));
}

/// Adds the addresses of earlier runs to those at which clients have arrived. Otherwise port 80 would not redirect after a
/// restart until the first client has used HTTPS.
fn remember_visits(
    mut visited: watch::Receiver<Arc<BTreeSet<SocketAddr>>>,
    node: &mut Node,
) -> watch::Receiver<Arc<BTreeSet<SocketAddr>>> {
    let folder = node.config.lb.https.as_ref().and_then(|https| https.folder.as_ref());
    let beside_socket = || Remembered::beside(&node.config.admin.listen, "visited");
    let file = folder.map_or_else(beside_socket, |folder| Remembered::at(folder.join("visited")));
    // The machine may have got other addresses since.
    let own = file.read().into_iter().filter(|at| is_local(at.ip()));
    let (all, receiver) = watch::channel(Arc::new(own.collect::<BTreeSet<_>>()));
    node.spawn_until_closed(async move {
        while visited.changed().await.is_ok() {
            let new = visited.get_and_update();
            all.send_modify(|all| Arc::make_mut(all).extend(new.iter().copied()));
            file.write(all.get().iter());
        }
    });
    receiver
}

/// Offers the certificates of this balancer to the others, and fetches theirs, until `closed`.
async fn exchange(
    gossip: Arc<Gossip>,
    mut documents: watch::Receiver<Arc<Documents>>,
    inbox: Inbox,
    closed: CancellationToken,
) {
    let mut indexes = gossip.indexes.clone();
    documents.mark_changed();
    let mut fetches = JoinSet::new();
    let mut busy = HashSet::new();
    loop {
        if documents.has_changed().unwrap_or(false) {
            let offered = documents.get_and_update();
            gossip.offer_documents(offered).await;
        }
        for (node, digest) in inbox.outdated(&indexes.get_and_update()) {
            if busy.insert(node) {
                let (gossip, inbox) = (Arc::clone(&gossip), inbox.clone());
                fetches.spawn(async move {
                    if let Err(error) = fetch(&gossip, &inbox, node, digest).await {
                        debug!("cannot fetch the certificates of {node}: {error}");
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    node
                });
            }
        }
        tokio::select! {
            Some(Ok(node)) = fetches.join_next() => {
                busy.remove(&node);
            }
            changed = documents.changed() => if changed.is_err() { return } else { documents.mark_changed() },
            changed = indexes.changed() => if changed.is_err() { return },
            () = closed.cancelled() => return,
        }
    }
}

/// Fetches the index of another balancer, and the certificates that are missing here. The index changes several times a
/// second during orders, so the newest one is fetched, and noted as the one with the digest that the gossip has named.
async fn fetch(gossip: &Gossip, inbox: &Inbox, node: NodeId, digest: DocumentDigest) -> Result<(), String> {
    let (index, wanted) = inbox.read(&gossip.fetch(node, None).await?)?;
    for wanted in wanted {
        if let Err(error) = inbox.add(&gossip.fetch(node, Some(wanted)).await?) {
            warn!("cannot use a certificate of another balancer: {error}");
        }
    }
    inbox.note(node, digest, index);
    Ok(())
}
