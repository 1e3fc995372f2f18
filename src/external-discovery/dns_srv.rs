//! Reads a list of backends from the SRV records of a DNS name (RFC 2782).

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use scrimp_sys::dns;
use scrimp_sys::dns::Target;

use super::provider::{Listing, Provider, Work};

/// Lower and upper limit for the time until the next DNS query, which otherwise follows the TTL of the records.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(300);

/// Time until the next DNS query if there are no records.
const INTERVAL_EMPTY: Duration = Duration::from_secs(5);

/// Largest weight of a backend.
const WEIGHT_MAX: u32 = 1000;

pub(super) struct Srv {
    name: String,
    server: Option<SocketAddr>,
    interval: Duration,
}

impl Srv {
    pub(super) fn new(name: String, server: Option<SocketAddr>) -> Self {
        Self { name, server, interval: INTERVAL_EMPTY }
    }
}

impl Provider for Srv {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async {
            let answer = dns::srv_records(&self.name, self.server).await?;
            self.interval = answer.ttl.map_or(INTERVAL_EMPTY, |ttl| ttl.clamp(INTERVAL_MIN, INTERVAL_MAX));
            Ok(Listing { is_authoritative: answer.is_unavailable, ..lines(&answer.targets).into() })
        })
    }

    fn interval(&self) -> Duration {
        self.interval
    }
}

/// Formats SRV targets as a list of backends, with one line for each IP address of a target. A target for which the DNS
/// server sent no address is listed by its host name.
fn lines(targets: &[Target]) -> String {
    let mut text = String::new();
    for target in targets {
        let Target { priority, port, host, ips, .. } = target;
        let weight = weight(target, targets);
        let addresses = ips.iter().map(|ip| SocketAddr::new(*ip, *port).to_string());
        let addresses = if ips.is_empty() { vec![format!("{host}:{port}")] } else { addresses.collect() };
        for address in addresses {
            let _ = writeln!(text, "{address},priority={priority},weight={weight}");
        }
    }
    text
}

/// Converts the SRV weight of `target` to a weight from 1 to 1000.
///
/// Weights are compared only within a priority, so all weights of one priority are scaled together if one of them is
/// too large or is 0. A weight of 0 means "almost never" compared with other weights. If all are 0, the targets get
/// equal shares.
fn weight(target: &Target, targets: &[Target]) -> u32 {
    let weights =
        || targets.iter().filter(|other| other.priority == target.priority).map(|other| u32::from(other.weight));
    let smallest = weights().min().unwrap_or(0);
    let largest = weights().max().unwrap_or(0);

    match (smallest, largest) {
        (_, 0) => 1,
        (1.., ..=WEIGHT_MAX) => target.weight.into(),
        _ => (u32::from(target.weight) * WEIGHT_MAX / largest).max(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weights(of: &[(u16, u16)]) -> Vec<u32> {
        let target = |&(priority, weight): &(u16, u16)| Target {
            priority,
            weight,
            port: 80,
            host: "b.test".to_owned(),
            ips: Vec::new(),
        };
        let targets: Vec<Target> = of.iter().map(target).collect();
        targets.iter().map(|target| weight(target, &targets)).collect()
    }

    #[test]
    fn weights_are_scaled_within_their_priority() {
        assert_eq!(weights(&[(1, 30), (1, 20), (10, 0)]), [30, 20, 1]);
        assert_eq!(weights(&[(1, 0), (1, 0)]), [1, 1]);
        assert_eq!(weights(&[(1, 0), (1, 1)]), [1, 1000]);
        assert_eq!(weights(&[(1, 65_535), (1, 6_553), (2, 5)]), [1000, 99, 5]);
    }
}
