//! Connects the ACME client with the other parts of the balancer.

use std::sync::Arc;

use scrimp_acme::{Https, Mode, store};
use scrimp_config::Config;
use scrimp_generate::TemplateSource;
use scrimp_pools::pool::Pools;
use scrimp_report::CertificateReport;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tracing::warn;

use super::failover::Handle;
use crate::Node;

/// Prepares the ACME client. Returns `None` if automatic HTTPS is off, or if there is no cluster key, from which the
/// balancers derive the keys that they share.
pub(super) fn prepare(config: &Config) -> Option<Https> {
    let settings = config.lb.acme.as_ref()?;

    let template = match &config.lb.generate {
        Some(generate) if config.lb.mode == scrimp_config::Mode::Generate => Some(&generate.template),
        _ => None,
    };
    let serves_https = matches!(template, None | Some(TemplateSource::Nginx | TemplateSource::Haproxy));
    let is_local_only = config.node.bind.ip().is_loopback();
    if settings.mode == Mode::Auto && (is_local_only || !serves_https) {
        return None;
    }

    if config.cluster.keys.is_empty() {
        if settings.mode == Mode::On {
            warn!("lb.acme is off, because it needs a cluster key: create one with `scrimp keygen`");
        }
        return None;
    }

    Some(Https::new(settings, &config.cluster.keys, &config.cluster.name, &config.state))
}

/// Starts the tasks that order certificates, store them and exchange them with the other balancers. `files` describes
/// the configured certificate files.
pub(super) fn start(
    https: Https,
    node: &mut Node,
    sources: &mut scrimp_admin::Sources,
    pools: watch::Receiver<Arc<Pools>>,
    files: watch::Receiver<Arc<Vec<CertificateReport>>>,
    failover: &Handle,
) -> anyhow::Result<()> {
    sources.https = Some(https.report());
    sources.https_counters = Some(https.counters());

    let inbox = https.inbox();
    let documents = https.documents();
    if let Some(certificates) = node.old.as_ref().and_then(|(_, old)| old.certificates.as_ref()) {
        inbox
            .restore(certificates.as_bytes())
            .map_err(|reason| anyhow::anyhow!("it cannot read the list of certificates: {reason}"))?;
    }

    node.spawn_until_closed(scrimp_replication::exchange(Arc::clone(&node.gossip), documents, inbox.clone()));
    node.spawn_until_closed(store::run(node.locations(), inbox));

    // The ACME client needs the DNS provider and the public addresses, which are failover settings. Forward each on a
    // channel of its own, and update it after a reload.
    let mut settings = failover.settings.subscribe();
    let (provider, dns) = watch::channel(settings.get().dns.map(|dns| dns.provider));
    let (public, addresses) = watch::channel(settings.get().public_addresses.unwrap_or_default());
    node.spawn_until_closed(async move {
        while settings.changed().await.is_ok() {
            provider.send_replace(settings.get().dns.map(|dns| dns.provider));
            public.send_replace(settings.get().public_addresses.unwrap_or_default());
        }
    });

    let roster = node.gossip.roster.clone();
    let records_added = failover.records_added.subscribe();
    let inputs = scrimp_acme::Sources { pools, files, roster, addresses, dns, records_added };
    node.spawn(https.run(inputs, node.closed.clone()));
    Ok(())
}
