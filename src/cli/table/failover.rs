//! Formats the lines of `scrimp status` about the floating address and the DNS names.

use std::time::SystemTime;

use scrimp_report::failover::{Destination, FailoverReport};

use super::ago;

/// Describes where a floating address or a DNS name leads: `example.com has 203.0.113.5 (lb-1), read from hetzner 2 s
/// ago`.
pub(super) fn line(report: &FailoverReport, now: SystemTime) -> String {
    let FailoverReport { target, provider, destinations, .. } = report;
    let name = if report.is_floating { format!("floating IP {target}") } else { target.clone() };
    let Some(read_at) = report.read_at else { return format!("{name} has not been read from {provider} yet") };

    let state = match (report.is_floating, destinations.first()) {
        (true, None) => "is not assigned".to_owned(),
        (true, Some(first)) => format!("is held by {}", holder(first)),
        (false, None) => "has no address".to_owned(),
        (false, Some(_)) => format!("has {}", destinations.iter().filter_map(record).collect::<Vec<_>>().join(", ")),
    };

    format!("{name} {state}, read from {provider} {}", ago(read_at, now))
}

fn holder(holder: &Destination) -> String {
    match (&holder.balancer, &holder.machine) {
        (Some(balancer), _) => balancer.clone(),
        (None, Some(machine)) => format!("machine {machine} (no known balancer)"),
        (None, None) => "an unknown machine".to_owned(),
    }
}

fn record(record: &Destination) -> Option<String> {
    let other = if record.is_managed { "no known balancer" } else { "not managed" };
    Some(format!("{} ({})", record.address?, record.balancer.as_deref().unwrap_or(other)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn line_names_the_holder_or_each_record() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let at = |host: u8, balancer: Option<&str>, is_managed| Destination {
            address: Some([203, 0, 113, host].into()),
            machine: Some(host.to_string().into()),
            balancer: balancer.map(str::to_owned),
            is_managed,
        };
        let report = |is_floating, destinations| FailoverReport {
            target: if is_floating { "203.0.113.100" } else { "example.com" }.to_owned(),
            is_floating,
            provider: "hetzner".to_owned(),
            ok: true,
            read_at: Some((now - Duration::from_secs(2)).into()),
            points_here: false,
            destinations,
        };

        let reports = [
            report(true, vec![at(5, Some("lb-1"), true)]),
            report(true, vec![at(6, None, true)]),
            report(true, Vec::new()),
            report(false, vec![at(5, Some("lb-1"), true), at(6, None, true), at(7, None, false)]),
            report(false, Vec::new()),
            FailoverReport { read_at: None, ..report(false, Vec::new()) },
        ];

        insta::assert_snapshot!(reports.map(|report| line(&report, now)).join("\n"), @"
        floating IP 203.0.113.100 is held by lb-1, read from hetzner 2 s ago
        floating IP 203.0.113.100 is held by machine 6 (no known balancer), read from hetzner 2 s ago
        floating IP 203.0.113.100 is not assigned, read from hetzner 2 s ago
        example.com has 203.0.113.5 (lb-1), 203.0.113.6 (no known balancer), 203.0.113.7 (not managed), read from hetzner 2 s ago
        example.com has no address, read from hetzner 2 s ago
        example.com has not been read from hetzner yet
        ");
    }
}
