//! Reports the members whose messages this version of scrimp cannot read. This module does no I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::name::Release;
use scrimp_model::version::{HIGHER_LIMITS_SINCE, VERSION, is_before, mismatch};
use scrimp_report::problem::Problem;

use super::{Core, Peer};
use crate::record::{Head, Record};

/// Time after which the sender of an unreadable datagram is forgotten. A node that keeps trying to join sends more
/// often.
const FORGET_AFTER: Duration = Duration::from_secs(20);

/// Maximum number of remembered senders of unreadable datagrams.
const SENDERS_MAX: usize = 64;

/// The senders of datagrams whose first byte is unknown, as it would be in a newer wire format, and when each sent the
/// last one.
///
/// An attacker can send such a datagram too. So it is not reported by itself, and only explains the silence of a known
/// node.
#[derive(Debug, Default)]
pub(super) struct NewerEnvelopes(BTreeMap<IpAddr, Instant>);

/// Which of a member's last messages could not be decoded.
#[derive(Debug, Default)]
pub(super) struct Unreadable {
    pub(super) record: bool,
    pub(super) feedback: bool,
    /// The first fields of the last member record received. They give the member's name and scrimp version, even if the
    /// rest is unreadable.
    pub(super) head: Option<Head>,
}

impl Core {
    pub(super) fn note_newer_envelope(&mut self, now: Instant, from: SocketAddr) {
        let senders = &mut self.newer_envelopes.0;
        let ip = from.ip().to_canonical();

        let has_room = senders.len() < SENDERS_MAX || senders.contains_key(&ip);
        if has_room && senders.insert(ip, now).is_none() {
            self.schedule_publish(now);
        }
    }

    pub(super) fn forget_newer_envelopes(&mut self, now: Instant) {
        if self.newer_envelopes.0.extract_if(.., |_, last| now - *last >= FORGET_AFTER).count() > 0 {
            self.schedule_publish(now);
        }
    }

    /// Returns a problem for each balancer that is too old for the permissions of a backend. Invitations prevent that,
    /// but cannot stop a downgrade, or a balancer with a copy of the cluster key.
    pub(super) fn old_balancer_problems(&self) -> Vec<Problem> {
        let active = || self.peers.values().filter(|peer| peer.state.is_active());
        let passes = active().flat_map(|peer| &peer.trust.pass);
        let ignored = passes.filter(|pass| pass.permissions.is_large()).map(|pass| &pass.node.name);

        let mut problems = Vec::new();
        for balancer in active().filter(|peer| peer.is_balancer()) {
            let Some(Record { name, scrimp_version: Some(version), .. }) = &balancer.record else { continue };
            if is_before(version, HIGHER_LIMITS_SINCE)
                && let Some(backend) = ignored.clone().min()
            {
                let effect = format!("balancer {name} ignores {backend}, whose key has too many domains for it");
                problems.push(Problem::new(name, mismatch(name, Some(version)).context(effect)));
            }
        }
        problems
    }

    /// Explains why a seed node does not respond. Returns a version mismatch if it sends datagrams that this version
    /// cannot read, or else the given failure `outcome`.
    pub(super) fn explain_seed(&self, seed: SocketAddr, outcome: Failure) -> Failure {
        self.explain_silence("that seed", seed.ip(), self.joining.version_of(seed), outcome)
    }

    /// Explains why no valid message arrives from the node `name` at `ip`. Returns a version mismatch if it sends
    /// datagrams that this version cannot read, or else the given failure, which blames a firewall.
    pub(super) fn explain_silence(
        &self,
        name: &str,
        ip: IpAddr,
        version: Option<&Release>,
        firewall: Failure,
    ) -> Failure {
        if self.newer_envelopes.0.contains_key(&ip.to_canonical()) {
            mismatch(name, version).context(format!("cannot read the datagrams of {name}"))
        } else {
            or_mismatch(firewall, name, version)
        }
    }
}

/// Takes a failure that blames a firewall, and adds a version mismatch as a second possible cause if the node `name`
/// runs another version of scrimp.
fn or_mismatch(firewall: Failure, name: &str, version: Option<&Release>) -> Failure {
    if version.is_none_or(|version| version.as_str() == VERSION) {
        return firewall;
    }

    let other = mismatch(name, version);

    let first = firewall.fix().unwrap_or_default();
    let second = other.fix().unwrap_or_default();
    Failure::new(format!("{} ({})", firewall.description(), other.description()), format!("{first}, or else {second}"))
}

impl Peer {
    /// Returns a version mismatch to show in the status, if this peer is active and this node cannot decode its member
    /// record, or its feedback (a balancer's verdict on a backend's offer).
    pub(super) fn version_problem(&self) -> Option<Problem> {
        let Unreadable { record, feedback, head } = &self.unreadable;
        if !self.state.is_active() || !(*record || *feedback) {
            return None;
        }

        let proved_name = self.trust.pass.as_ref().map(|pass| &pass.node.name);
        let name = proved_name.or_else(|| head.as_ref().map(|head| &head.name));
        let name = name.map_or_else(|| self.addr.to_string(), ToString::to_string);

        let version = head.as_ref().and_then(|head| head.scrimp_version.as_ref());
        let version = version.or_else(|| self.record.as_ref()?.scrimp_version.as_ref());

        let message = if *record { "offer" } else { "feedback" };
        Some(Problem::new(self.addr, mismatch(&name, version).context(format!("cannot read the {message} of {name}"))))
    }
}
