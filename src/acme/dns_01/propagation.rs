//! Waits until the name servers of a zone have a TXT value. The CA may query any of them, and it rate-limits failed
//! validations.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use scrimp_model::backoff::Backoff;
use scrimp_provider::dns::{DnsProvider, DnsSettings};
use scrimp_sys::dns::Zone;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Maximum wait for a name server that still answers without the TXT value. Route 53 needs about 60 s.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(150);

/// Maximum wait for DNS servers that do not answer, once all that do answer return the TXT record of the ACME
/// challenge.
const WAIT_FOR_SOME: Duration = Duration::from_secs(3);

/// Time after which the TXT value is assumed to be published, if no name server is found or none answers.
const WAIT_FOR_ALL: Duration = Duration::from_secs(10);

/// Minimum wait for a provider's distant name servers, after the near ones have the value. certbot waits as long at
/// Cloudflare.
const WAIT_FOR_DISTANT: Duration = Duration::from_secs(10);

/// Backoff between the queries to one name server.
const QUERY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Waits until all name servers of `name` return the TXT record `value`, apart from those that never answer. `primary`
/// is a known server of the zone: see [`Zone::find`]. Fails with the address of a server that still lacks the record
/// after [`PROPAGATION_TIMEOUT`].
pub(super) async fn wait(name: &str, value: &str, primary: Option<&str>) -> Result<(), SocketAddr> {
    let start = Instant::now();
    let zone = Zone::find(name, primary).await;
    let mut unconfirmed = zone.servers.clone();
    let mut lagging = BTreeSet::new();
    let mut delay = QUERY_BACKOFF.initial;

    loop {
        let mut queries = JoinSet::new();
        for server in unconfirmed.iter().copied() {
            let zone = zone.clone();
            let name = name.to_owned();
            let value = value.to_owned();
            queries.spawn(async move { (server, zone.has_text(server, &name, &value).await) });
        }

        for (server, has_value) in queries.join_all().await {
            if has_value == Some(true) {
                unconfirmed.remove(&server);
                lagging.remove(&server);
            } else if has_value == Some(false) {
                lagging.insert(server);
            }
        }

        let some_confirmed = unconfirmed.len() < zone.servers.len();
        let all_confirmed = some_confirmed && unconfirmed.is_empty();
        let wait_max = if some_confirmed { WAIT_FOR_SOME } else { WAIT_FOR_ALL };
        match lagging.first() {
            Some(server) if start.elapsed() >= PROPAGATION_TIMEOUT => return Err(*server),
            None if all_confirmed || start.elapsed() >= wait_max => return Ok(()),
            _ => sleep(delay).await,
        }
        delay = QUERY_BACKOFF.after(delay);
    }
}

/// Returns how long to wait after [`wait`] has succeeded. Hosted DNS uses anycast, so this machine sees only the
/// nearest copy of each name server, while the CA asks from several regions. `elapsed` is the time since the write.
pub(super) fn distant_delay(settings: &DnsSettings, elapsed: Duration) -> Duration {
    match settings.provider {
        DnsProvider::Hosted(..) | DnsProvider::Program(_) => {
            // Limit the provider's known delay, so that the validation still fits into the timeout of the order.
            let known = settings.propagation().min(PROPAGATION_TIMEOUT);
            known.saturating_sub(elapsed).max(WAIT_FOR_DISTANT)
        }
        // The write to Route 53 has already waited until its API reported all servers in sync. With RFC 2136, users run
        // their own servers, and each of them was asked.
        DnsProvider::Route53(_) | DnsProvider::Rfc2136(_) => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use scrimp_provider::TokenFile;
    use scrimp_provider::dns::Service;

    use super::*;

    #[test]
    fn hosted_provider_gets_10_s_or_its_known_delay() {
        let settings = |name: &str| {
            let service = Service::ALL.iter().find(|service| service.name == name).unwrap();
            DnsSettings { provider: DnsProvider::Hosted(service, TokenFile("/token".into())), ttl: Duration::ZERO }
        };
        let elapsed = Duration::from_secs(5);
        let linode = settings("linode");

        assert_eq!(distant_delay(&settings("cloudflare"), elapsed), WAIT_FOR_DISTANT);
        assert_eq!(elapsed + distant_delay(&linode, elapsed), linode.propagation());
        assert_eq!(distant_delay(&linode, linode.propagation()), WAIT_FOR_DISTANT);
    }
}
