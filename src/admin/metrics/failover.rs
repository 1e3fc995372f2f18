//! The metrics of the failover. They are omitted on a balancer that has neither a floating IP address nor DNS names.

use scrimp_report::failover::FailoverReport;
use scrimp_sys::watch::Watched as _;

use super::{Family, Sources, counters, flag, gauges};

pub(super) fn families(sources: &Sources) -> Option<[Family; 4]> {
    let reports = sources.failover.as_ref()?.get();
    if reports.is_empty() {
        return None;
    }

    let of = sources.failover_counters.as_ref()?;
    let each = |is: fn(&FailoverReport) -> bool| {
        reports.iter().map(move |report| (vec![("target", report.target.clone())], flag(is(report))))
    };
    let calls = [("succeeded", &of.calls_succeeded), ("failed", &of.calls_failed)];
    let changes = [("move", &of.moves), ("add", &of.records_added), ("remove", &of.records_removed)];

    Some([
        gauges(
            "scrimp_failover_active",
            "1 if the floating address or a record of the name leads to this balancer",
            each(|report| report.points_here),
        ),
        gauges(
            "scrimp_failover_provider_up",
            "1 if the provider of the floating address or the name responds, and accepts the token",
            each(|report| report.ok && report.read_at.is_some()),
        ),
        counters("scrimp_failover_provider_calls", "Reads and writes at the providers", "result", calls),
        counters(
            "scrimp_failover_changes",
            "Moves of the floating address to this balancer, and records that it has added or removed",
            "change",
            changes,
        ),
    ])
}
