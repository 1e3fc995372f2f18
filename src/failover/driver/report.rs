//! Turns the state of the failover (floating IPs and DNS records) into status reports, and its events into log lines.

use std::collections::BTreeMap;
use std::time::SystemTime;

use scrimp_model::name::NodeName;
use scrimp_provider::dns::RecordSet;
use scrimp_report::changes::Line;
use scrimp_report::failover::FailoverReport;
use scrimp_sys::time::Time;

use super::problems;
use crate::Settings;
use crate::core::{Call, Event, Observation, Request, Target, Warning};

/// When each floating IP or DNS name was last read from its provider.
#[derive(Default)]
pub(super) struct Reads(BTreeMap<Target, Time>);

impl Reads {
    /// Records that a DNS name or floating IP was just read from its provider, if the successful API `call` is the last
    /// step of such a read: listing the name's A records, or asking which machine has the IP.
    pub(super) fn note(&mut self, call: &Call) {
        if matches!(call.request, Request::List(RecordSet::A(_)) | Request::Holder) {
            self.0.insert(call.target.clone(), SystemTime::now().into());
        }
    }

    /// Forgets the floating IPs and DNS names that are no longer in `settings` after a configuration reload.
    pub(super) fn retain(&mut self, settings: &Settings) {
        self.0.retain(|known, _| configured(settings).any(|target| target == *known));
    }
}

fn configured(settings: &Settings) -> impl Iterator<Item = Target> {
    let floating = settings.floating.iter().map(|floating| Target::Floating(floating.address));
    floating.chain(settings.dns.iter().flat_map(|dns| &dns.names).cloned().map(Target::Name))
}

/// Returns the status report for each configured floating address and DNS name.
pub(super) fn targets(
    settings: &Settings,
    observations: &[Observation],
    warnings: &[Warning],
    reads: &Reads,
) -> Vec<FailoverReport> {
    let report = |target: Target| {
        let observation = observations.iter().find(|observation| observation.target == target);
        let is_provider_warning = |warning: &Warning| match warning {
            Warning::Failed { target: affected, .. } | Warning::Slow { target: affected } => *affected == target,
            _ => false,
        };

        FailoverReport {
            target: target.to_string(),
            is_floating: matches!(target, Target::Floating(_)),
            provider: problems::provider_name(&target, settings),
            ok: !warnings.iter().any(is_provider_warning),
            read_at: observation.and_then(|_| reads.0.get(&target)).copied(),
            points_here: observation.is_some_and(|observation| observation.is_own),
            destinations: observation.map_or_default(|observation| observation.entries.clone()),
        }
    };

    configured(settings).map(report).collect()
}

/// Formats a failover event, such as a moved floating IP, as a line for the log and the event list. `node` is this
/// balancer.
pub(super) fn line(event: &Event, node: &NodeName) -> Line {
    let line = match event {
        Event::Added { name, address } => Line::good(format!("added {address} to {name}, because {node} is ready")),
        Event::Removed { name, address, reason } => {
            Line::good(format!("removed {address} from {name}, because {reason}"))
        }
        Event::Took { address, reason } => {
            Line::good(format!("moved the floating IP {address} to {node}, because {reason}"))
        }
        Event::Lost { target: Target::Floating(address) } => {
            Line::bad(format!("the floating IP {address} was taken from {node}, which was not leaving"))
        }
        Event::Lost { target: Target::Name(name) } => {
            Line::bad(format!("the record of {node} was removed from {name}, although {node} was not leaving"))
        }
    };

    line.about(node)
}
