//! Publishes which hosts have certificates, so that the pools serve them on port 443.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use scrimp_model::certificate::{CertificateName, Managed};
use scrimp_pools::pool::SecureHosts;
use scrimp_report::CertificateReport;
use scrimp_report::events::EventLog;
use scrimp_sys::time::Time;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Publishes the hosts that have a certificate on `published`, and logs each certificate renewal in `events`, until
/// `closed` is cancelled. `managed` has the certificates from ACME, and `files` those loaded from files.
pub async fn watch(
    mut managed: watch::Receiver<Arc<Managed>>,
    mut files: watch::Receiver<Arc<Vec<CertificateReport>>>,
    published: watch::Sender<SecureHosts>,
    events: Arc<EventLog>,
    closed: CancellationToken,
) {
    let mut known = expiries(&managed.get(), &files.get());
    loop {
        let (hosts, current) = {
            let managed = managed.get_and_update();
            let files = files.get_and_update();
            (secure_hosts(&managed, &files), expiries(&managed, &files))
        };

        // Only a renewal is an event. The first certificate of a name is not: at each start, one arrives from a store
        // or from another balancer.
        for (name, expiry) in &current {
            let is_renewed = known.get(name).is_some_and(|known| known != expiry);
            if is_renewed {
                let text = format!("{name} has a new certificate, valid until {:.10}", expiry.to_string());
                events.add(SystemTime::now(), false, None, &text);
            }
        }
        known = current;

        published.send_if_new(hosts);
        tokio::select! {
            // If a channel has lost its sender, its branch is disabled and the loop keeps following the other one.
            Ok(()) = managed.changed() => {}
            Ok(()) = files.changed() => {}
            () = closed.cancelled() => return,
        }
    }
}

fn secure_hosts(managed: &Managed, files: &[CertificateReport]) -> SecureHosts {
    let mut hosts = SecureHosts::default();
    for name in managed.certificates.iter().map(|certificate| &certificate.name).chain(&managed.pending) {
        match name {
            CertificateName::Host(name) => {
                hosts.names.insert(name.to_string());
            }
            CertificateName::Address(_) => hosts.has_address = true,
        }
    }

    hosts.issued.extend(managed.certificates.iter().map(|certificate| certificate.name.clone()));
    hosts.in_files.extend(files.iter().flat_map(|file| file.names.iter().cloned()));
    hosts.names.extend(hosts.in_files.iter().cloned());
    hosts.everywhere.extend(managed.everywhere.iter().map(ToString::to_string));
    hosts
}

/// Returns the expiry of each certificate, by its first name.
fn expiries(managed: &Managed, files: &[CertificateReport]) -> BTreeMap<String, Time> {
    let managed =
        managed.certificates.iter().map(|certificate| (certificate.name.to_string(), certificate.not_after.into()));
    let files = files.iter().filter_map(|file| Some((file.names.first()?.clone(), file.expires?)));
    managed.chain(files).collect()
}
