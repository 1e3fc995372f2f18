//! Finds the authoritative name servers of a name, and queries each of them directly.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_resolver::proto::rr::RecordType;
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{DNS_PORT, Settings, host_name, name_servers, texts};

/// Timeout for each of the at most 4 lookup steps of [`Zone::find`].
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of NS records that are used. Large providers have 4 to 6.
const HOSTS_MAX: usize = 8;

/// Maximum number of addresses that are used for one name server.
const ADDRESSES_MAX: usize = 4;

/// A zone and its name servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone {
    /// The name of the zone, with a final dot.
    name: String,
    /// The addresses of the name servers. Empty if none was found.
    pub servers: BTreeSet<SocketAddr>,
}

impl Zone {
    /// Finds the zone of `name` and its name servers, within 12 s. `primary` is `HOST:PORT` of a known server of the
    /// zone. It counts as a name server, and is queried for the NS records before this machine's resolver.
    pub async fn find(name: &str, primary: Option<&str>) -> Self {
        let name = format!("{}.", name.trim_end_matches('.'));
        let mut servers = BTreeSet::new();
        if let Some(primary) = primary
            && let Ok(Ok(addresses)) = timeout(STEP_TIMEOUT, lookup_host(primary)).await
        {
            servers.extend(addresses.take(ADDRESSES_MAX));
        }

        // Query the primary if there is one, and then this machine's resolver (`None`).
        let primary = servers.first().copied();
        for source in primary.map(Some).into_iter().chain([None]) {
            let settings = Settings::new(source).await;
            let Ok(Some((zone, hosts))) = timeout(STEP_TIMEOUT, closest_zone(&settings, &name)).await else { continue };

            let mut lookups = JoinSet::new();
            for host in hosts.into_iter().take(HOSTS_MAX) {
                lookups.spawn(timeout(STEP_TIMEOUT, addresses(host, source)));
            }
            servers.extend(lookups.join_all().await.into_iter().flatten().flatten());
            return Self { name: zone, servers };
        }

        Self { name, servers }
    }

    /// Returns whether `server` has a TXT record of `name` with `text`. Returns `None` if it does not respond within 3
    /// s, or does not serve this zone.
    pub async fn has_text(&self, server: SocketAddr, name: &str, text: &str) -> Option<bool> {
        let mut settings = Settings::of_server(server);
        // Disable recursion. If the server is a recursive resolver, it would otherwise cache that the record is
        // missing.
        settings.options.recursion_desired = false;

        let records = settings.lookup(name, RecordType::TXT).await.ok()?;
        if texts(&records).iter().any(|found| found == text) {
            return Some(true);
        }

        // Report the TXT record as missing only if the server is authoritative, that is, if it returns the zone's SOA
        // record.
        let soa = settings.lookup(&self.name, RecordType::SOA).await.ok()?;
        soa.answers.iter().any(|record| record.record_type() == RecordType::SOA).then_some(false)
    }
}

/// Returns the innermost zone that contains `name`, with the host names of its servers. Returns `None` if there is none
/// below the top-level domain. Both `name` and the returned zone end with a dot.
pub(super) async fn closest_zone(settings: &Settings, name: &str) -> Option<(String, Vec<String>)> {
    let mut zone = name;
    while let Some((_, parent)) = zone.split_once('.').filter(|(_, parent)| !parent.is_empty()) {
        let mut records = settings.lookup(zone, RecordType::NS).await.unwrap_or_default();
        // Ignore NS records of other names: if `zone` is a CNAME, the answer has the servers of its target.
        records.answers.retain(|record| host_name(&record.name).eq_ignore_ascii_case(zone.trim_end_matches('.')));

        let hosts = name_servers(&records);
        if !hosts.is_empty() {
            return Some((zone.to_owned(), hosts));
        }
        zone = parent;
    }
    None
}

/// Returns the addresses of the name server `host`. Queries the server `source` first, and falls back to this machine's
/// resolver.
async fn addresses(host: String, source: Option<SocketAddr>) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    if let Some(source) = source {
        for kind in [RecordType::A, RecordType::AAAA] {
            let records = Settings::of_server(source).lookup(&host, kind).await.unwrap_or_default();
            let ips = records.answers.iter().filter_map(|record| record.data.ip_addr());
            found.extend(ips.map(|ip| SocketAddr::new(ip, DNS_PORT)));
        }
    }

    if found.is_empty() {
        found.extend(lookup_host((host.as_str(), DNS_PORT)).await.into_iter().flatten());
    }
    found.truncate(ADDRESSES_MAX);
    found
}
