//! Reports the warnings of the failover logic as problems in `scrimp status`.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime};

use scrimp_provider::dns::RecordSet;
use scrimp_provider::floating::FloatingSettings;
use scrimp_provider::{ErrorKind, ProviderError};
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::time::Time;

use crate::Settings;
use crate::core::{Target, Warning};

/// A provider does not respond, or rejects the token. The subject of the problem is the provider.
const PROVIDER: Kind = Kind::new("failover-provider", Alerting::Shared("provider"));

/// The problem that a DNS record points to an address that serves no clients, and that scrimp may not remove the
/// record.
const DEAD_RECORD: Kind = Kind::new("dead-record", Alerting::Shared("DNS record"));

/// The problem that the floating IP is assigned to a machine outside of the cluster.
const FOREIGN_SERVER: Kind = Kind::new("floating-ip-stranger", Alerting::Shared("floating IP"));

/// The problem that another balancer does not respond to this one, but still changes DNS records or floating IPs, which
/// suggests a network partition. It sends no alert, because the unresponsive balancer already causes one.
const PARTITION: Kind = Kind::new("failover-partition", Alerting::Never);

/// Records have a longer TTL than `lb.dns.ttl`: they were made by hand, or before that setting was lowered.
const LONG_TTL: Kind = Kind::new("long-ttl", Alerting::Never);

/// The problem that a DNS record or floating IP points to a machine that claims to be a ready balancer but is not a
/// member. It may be an impostor that has taken over a released IP address.
const UNVERIFIED: Kind = Kind::new("unclaimed-address", Alerting::Shared("public address"));

const KINDS: [Kind; 5] = [PROVIDER, DEAD_RECORD, FOREIGN_SERVER, PARTITION, UNVERIFIED];

/// Reports `warnings` as problems in the status, in place of the failover's previous ones.
pub(super) fn set(warnings: &[Warning], settings: &Settings) {
    let problems: Vec<_> = warnings.iter().map(|warning| describe(warning, warnings, settings)).collect();

    for kind in KINDS {
        let of_kind = problems.iter().filter(|(problem_kind, _)| *problem_kind == kind);
        kind.set(of_kind.map(|(_, problem)| problem.clone()));
    }
}

/// Returns the problem that reports a warning, and its kind. `all` are the current warnings.
fn describe(warning: &Warning, all: &[Warning], settings: &Settings) -> (Kind, Problem) {
    match warning {
        Warning::Failed { target, error, .. } => {
            (PROVIDER, failure(impact(target), provider_name(target, settings), error, first_retry(error, all)))
        }

        Warning::Slow { target } => {
            let name = provider_name(target, settings);
            let problem = Problem::new(&name, format!("{}: the provider {name} does not respond", impact(target)));
            (PROVIDER, problem.with_fix("check the provider's state and this machine's network"))
        }

        Warning::ForeignRecord { name, address } => {
            let message = format!("{name} has a record for {address}, where no web server responds");
            let fix = "remove it by hand, because scrimp changes only its own records";
            (DEAD_RECORD, Problem::new(format!("{address} of {name}"), message).with_fix(fix))
        }

        Warning::LastRecord { name, address } => {
            let message = format!("the last A record of {name} leads to {address}, where no balancer is ready");
            let fix = "add an IPv4 address to lb.public-addresses of a balancer, or remove the record by hand";
            (DEAD_RECORD, Problem::new(format!("{address} of {name}"), message).with_fix(fix))
        }

        Warning::Unverified { target, address, name } => {
            let message =
                format!("{target} leads to {address}, which responds as the ready balancer {name} but is not a member");
            let fix = "repair the gossip between the balancers, or remove the record or move the floating IP by hand";
            (UNVERIFIED, Problem::new(format!("{address} of {target}"), message).with_fix(fix))
        }

        Warning::ForeignServer { address, holder } => {
            let at = holder.address.map_or_default(|own| format!(" at {own}"));
            let message = format!(
                "the floating IP {address} stays with machine {}{at}, which is not a balancer of this cluster but \
                 serves HTTP",
                holder.machine.0
            );
            let fix = "stop its web server or assign the address to a balancer, or correct lb.floating-ip.address";
            (FOREIGN_SERVER, Problem::new(address, message).with_fix(fix))
        }

        Warning::Partition { target, other, pause } => {
            let message = format!(
                "balancer {other} is silent here but still changes {target}, so it is not replaced for {} s",
                pause.as_secs()
            );
            let problem = Problem::new(format!("{other} and {target}"), message);
            (PARTITION, problem.with_fix("repair the network between the two balancers"))
        }
    }
}

/// Returns the earliest retry among the `warnings` with this `error`, or `None` if one is in progress. Several names
/// with the same error thus get the same message, and count as one problem.
fn first_retry(error: &ProviderError, warnings: &[Warning]) -> Option<Instant> {
    let retries = warnings.iter().filter_map(|warning| match warning {
        Warning::Failed { error: other, retry_at, .. } if other == error => Some(*retry_at),
        _ => None,
    });
    retries.min().flatten()
}

/// Reports the record sets whose TTL exceeds `lb.dns.ttl`. Clients cache those for longer than a leaving balancer
/// waits. `ttls` are in seconds.
pub(super) fn set_long_ttls(ttls: &BTreeMap<RecordSet, u32>, settings: &Settings) {
    let wanted = settings.dns.as_ref().map_or(u64::MAX, |dns| dns.provider.ttl.as_secs());
    let too_long = ttls.iter().filter(|(_, ttl)| u64::from(**ttl) > wanted);

    LONG_TTL.set(too_long.map(|(set, ttl)| {
        let message = format!("the {set} have a TTL of {ttl} s, which delays a failover by that long");
        Problem::new(set, message).with_fix(format!("set their TTL at the provider to {wanted} s, as in lb.dns.ttl"))
    }));
}

/// Clears all problems of the failover.
pub(super) fn clear() {
    KINDS.into_iter().for_each(Kind::clear);
    LONG_TTL.clear();
}

/// Describes a failed API call to a DNS or cloud `provider` for the status. The message begins with `impact`, which
/// says what the failure prevents. `retry_at` is the time of the next attempt, or `None` while one is in progress.
pub(super) fn failure(impact: &str, provider: String, error: &ProviderError, retry_at: Option<Instant>) -> Problem {
    let attempt = match retry_at {
        Some(at) => {
            let time = Time::from(SystemTime::now() + at.saturating_duration_since(Instant::now()));
            format!("the next attempt is at {time}")
        }
        None => "an attempt is in progress".to_owned(),
    };
    let retry = if matches!(error.kind, ErrorKind::RateLimited(Some(_))) {
        format!("wait, as the provider demands ({attempt})")
    } else {
        format!("run `scrimp reload` to retry now ({attempt})")
    };
    let fix = match &error.fix {
        Some(fix) => format!("{fix}; then {retry}"),
        None => retry,
    };

    // Log each new error, but not each new time of the next attempt.
    Problem::new(provider, format!("{impact}: {error}")).with_fix(fix).logged_again_with(&error.message)
}

/// Says what scrimp cannot do while the API of the DNS or cloud provider for `target` fails. The message omits the DNS
/// name, so that a failure that affects all names is reported as one problem.
fn impact(target: &Target) -> &'static str {
    match target {
        Target::Floating(_) => "[lb.floating-ip] cannot move the address",
        Target::Name(_) => "[lb.dns] cannot update the records",
    }
}

/// Returns the configured name of the provider that manages `target`, a floating IP or DNS name.
pub(super) fn provider_name(target: &Target, settings: &Settings) -> String {
    let name = match target {
        Target::Floating(_) => settings.floating.first().map(FloatingSettings::describe),
        Target::Name(_) => settings.dns.as_ref().map(|dns| dns.provider.describe()),
    };
    name.unwrap_or_default()
}
