//! Connects the part that gets certificates with the other parts of the balancer.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use scrimp_acme::store;
use scrimp_acme::{Https, Mode, port_443};
use scrimp_config::Config;
use scrimp_generate::TemplateSource;
use scrimp_model::pool::Pools;
use scrimp_proxy::Visited;
use scrimp_report::CertificateReport;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tracing::warn;

use super::failover::Handle;
use crate::Node;

/// Prepares the ACME client. Returns `None` if automatic HTTPS is off or the cluster has no key: the balancers derive
/// their common keys from it.
pub(crate) fn prepare(config: &Config) -> Option<Https> {
    let settings = config.lb.https.as_ref()?;
    let generate = config.lb.generate.as_ref().filter(|_| config.lb.mode == scrimp_config::Mode::Generate);
    let is_for_streams = generate.is_some_and(|generate| generate.template == TemplateSource::NginxStream);
    if settings.mode == Mode::Auto && (config.node.bind.ip().is_loopback() || is_for_streams) {
        return None;
    }
    if config.cluster.keys.is_empty() {
        if settings.mode == Mode::On {
            warn!("lb.https is off, because it needs a cluster key: create one with `scrimp keygen`");
        }
        return None;
    }
    Some(Https::new(settings, &config.cluster.keys, &config.cluster.name, &config.state))
}

/// Starts the tasks that order certificates, store them and exchange them with the other balancers. `files` are the
/// certificates from files, `visited` is what the proxy tells about clients, and `generate` has the settings of
/// generate mode.
#[expect(clippy::too_many_arguments)]
pub(crate) fn start(
    https: Https,
    node: &mut Node,
    sources: &mut scrimp_admin::Sources,
    pools: watch::Receiver<Arc<Pools>>,
    files: watch::Receiver<Arc<Vec<CertificateReport>>>,
    mut visited: Option<watch::Receiver<Arc<BTreeSet<SocketAddr>>>>,
    generate: watch::Receiver<Option<scrimp_generate::Config>>,
    failover: &Handle,
) {
    sources.https = Some(https.report());
    sources.https_counters = Some(https.counters());
    let (inbox, documents, closed) = (https.inbox(), https.documents(), node.closed.clone());
    node.spawn_until_closed(scrimp_shared::exchange(Arc::clone(&node.gossip), documents, inbox.clone()));
    node.spawn_until_closed(store::run(node.locations(), inbox));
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
    let visited = visited.map(|visited| {
        let (all, save) = port_443::remember_visits(visited, &node.config.state);
        node.spawn_until_closed(save);
        all
    });
    let mut settings = failover.settings.subscribe();
    let (provider, dns) = watch::channel(settings.get().dns.map(|dns| dns.provider));
    node.spawn_until_closed(async move {
        while settings.changed().await.is_ok() {
            provider.send_replace(settings.get().dns.map(|dns| dns.provider));
        }
    });
    let records_added = failover.records_added.subscribe();
    let inputs =
        scrimp_acme::Sources { pools, files, roster, listeners, asks_first, visited, is_open, dns, records_added };
    node.spawn(https.run(inputs, closed));
}
