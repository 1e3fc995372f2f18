//! Decides how a rotation of the cluster key affects ACME orders and the certificates whose private keys are derived
//! from the old key.
//!
//! 1. Orders wait until all balancers have the same preferred cluster key. Otherwise one would respond to a challenge
//!    with the wrong key.
//! 2. The module `schedule` replaces each certificate.
//! 3. An old certificate is revoked when all balancers have its successor. Every balancer sends the revocation, so that
//!    it does not depend on any single one staying up.
//!
//! Only running balancers are waited for. One that is down fetches the new certificates when it returns.
//! This module does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::certificate::ManagedCertificate;
use scrimp_model::document::DocumentDigest;
use scrimp_model::member::{NodeId, Roster};
use scrimp_report::CertificateReport;

use crate::chains::Chains;
use crate::clock::Now;
use crate::exchange::{Index, Others, seconds};
use crate::reason::Reason;

/// The suggested fix for the user while a certificate still needs the old cluster key.
pub(super) const KEEP_OLD_KEY: &str = "leave the old key in the key file until this message is gone";

/// Longest time that ACME orders are delayed while another balancer prefers a different cluster key. Without a limit, a
/// balancer that was never reloaded would let the certificates expire.
const ORDER_DELAY_MAX: Duration = Duration::from_secs(3600);

/// Delay from the moment when all balancers have a new certificate to the revocation of the old one. It gives nginx and
/// HAProxy time to reload.
const REVOKE_DELAY: Duration = Duration::from_secs(5);

/// Backoff after a failed revocation.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(3600));

/// The progress of a rotation of the cluster key. It is empty while no rotation is under way.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    /// A balancer whose preferred cluster key differs from this balancer's, and the time since which the balancers have
    /// disagreed about that key.
    other_key: Option<(NodeId, Instant)>,
    revocations: BTreeMap<DocumentDigest, Revocation>,
    /// Whether a revocation request is in progress. Only one runs at a time.
    is_busy: bool,
}

/// A certificate that must be revoked.
#[derive(Debug)]
struct Revocation {
    certificate: Arc<ManagedCertificate>,
    /// When the next revocation request is due. `None` while a balancer may still serve the certificate.
    at: Option<Instant>,
    failures: u32,
    /// Why the last request to revoke the certificate has failed.
    error: Option<String>,
}

impl Rotation {
    /// Updates the rotation from this balancer's certificates and the certificate lists (indexes) of the other
    /// balancers. `has_all_indexes` says that every balancer's list has arrived. Returns `true` when the last balancer
    /// with a different cluster key has just switched to this balancer's key.
    pub(super) fn update(&mut self, chains: &Chains, others: &Others, has_all_indexes: bool, now: Now) -> bool {
        let own = chains.keys().map(|keys| keys.tag());
        let differs = others.iter().find(|(_, (_, index))| index.key.is_some() && index.key != own);
        let last = self.other_key.take();
        self.other_key = differs.map(|(node, _)| (*node, last.map_or(now.instant, |(_, since)| since)));

        let mut known = std::mem::take(&mut self.revocations);
        for (digest, old) in chains.to_revoke().filter(|(_, old)| now.clock <= old.not_after) {
            let new = || Revocation { certificate: Arc::clone(old), at: None, failures: 0, error: None };
            let mut revocation = known.remove(&digest).unwrap_or_else(new);

            let is_served = others.values().any(|(_, index)| may_serve(index, digest, old));
            let is_unused = has_all_indexes && differs.is_none() && !is_served;
            revocation.at = is_unused.then(|| revocation.at.unwrap_or(now.instant + REVOKE_DELAY));
            self.revocations.insert(digest, revocation);
        }

        last.is_some() && self.other_key.is_none()
    }

    /// Whether ACME orders must wait until another balancer has switched to this balancer's cluster key.
    pub(super) fn delays_orders(&self, now: Instant) -> bool {
        self.other_key.is_some_and(|(_, since)| now < since + ORDER_DELAY_MAX)
    }

    /// Returns the certificate to revoke now, if any. The caller must report the result with [`Rotation::finish`].
    pub(super) fn next_revocation(&mut self, now: Instant) -> Option<(DocumentDigest, Arc<ManagedCertificate>)> {
        if self.is_busy {
            return None;
        }

        let (digest, revocation) =
            self.revocations.iter().find(|(_, revocation)| revocation.at.is_some_and(|at| at <= now))?;
        self.is_busy = true;
        Some((*digest, Arc::clone(&revocation.certificate)))
    }

    /// Records the result of a revocation request, and schedules a retry in case the certificate is still to be
    /// revoked.
    pub(super) fn finish(&mut self, digest: DocumentDigest, error: Option<String>, now: Instant) {
        self.is_busy = false;
        if let Some(revocation) = self.revocations.get_mut(&digest) {
            revocation.at = Some(now + RETRY.delay(revocation.failures));
            revocation.failures = revocation.failures.saturating_add(1);
            revocation.error = error;
        }
    }

    /// Makes each revocation that has failed due at once.
    pub(super) fn retry_now(&mut self, now: Instant) {
        for revocation in self.revocations.values_mut().filter(|revocation| revocation.error.is_some()) {
            revocation.at = revocation.at.map(|_| now);
        }
    }

    /// Returns the earlier of two times: when the next certificate revocation is due, and when ACME orders stop waiting
    /// for a balancer with a different cluster key.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        let orders = self.other_key.map(|(_, since)| since + ORDER_DELAY_MAX).filter(|end| now < *end);
        let next_revocation =
            if self.is_busy { None } else { self.revocations.values().filter_map(|revocation| revocation.at).min() };
        next_revocation.into_iter().chain(orders).min()
    }

    /// Adds an explanation for the user to each report whose certificate is waiting for the rotation of the cluster
    /// key.
    pub(super) fn explain(&self, reports: &mut [CertificateReport], roster: &Roster, now: Instant) {
        let other_key = self.other_key.map(|(node, _)| {
            let name = roster.members.iter().find(|member| member.id == node).and_then(|member| member.name.as_ref());
            let name = name.map_or_else(|| node.to_string(), ToString::to_string);
            Reason::new(format!("balancer {name} has another cluster key first"))
                .with_fix("reload all balancers with the same key file, or delete the old key if that balancer is lost")
        });

        let revocations: BTreeMap<String, &Revocation> =
            self.revocations.values().map(|revocation| (revocation.certificate.name.to_string(), revocation)).collect();

        for report in reports {
            let name = report.names.join(", ");
            if let Some(revocation) = revocations.get(&name) {
                let text = format!("the old certificate of {name} is not revoked yet");
                match other_key.clone().or_else(|| revocation.error.as_ref().map(Reason::new)) {
                    Some(reason) => reason.set_cause_of(&text, report),
                    None => report.set_problem(text, Some(KEEP_OLD_KEY.to_owned())),
                }
                report.needs_old_key = true;
            } else if let Some(reason) = &other_key
                && self.delays_orders(now)
                && (report.needs_old_key || report.state.why_missing().is_some())
            {
                reason.set_cause_of(&format!("{name} gets no new certificate yet"), report);
            }
        }
    }
}

/// Whether another balancer, judged by its certificate list `index`, may still serve the certificate `old` or an
/// earlier one for the same name. `digest` is the digest of `old`.
fn may_serve(index: &Index, digest: DocumentDigest, old: &ManagedCertificate) -> bool {
    let mut held = index.entries.iter().filter(|entry| entry.name == old.name).filter_map(|entry| entry.certificate);
    held.any(|(not_before, held)| held == digest || not_before < seconds(old.not_before))
}
