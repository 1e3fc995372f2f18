//! Applies the findings of outlier detection to a pool: ejects outliers, assigns requests to splits (A/B tests that
//! compare a suspected outlier with another backend), and diverts GETs from a suspected new program to the old one.
//!
//! Backups take no part in a split, and do not count for the limit of half of the backends. They can be the reference
//! of a page check. Clients with sticky sessions take part in a split only after they have seen an error.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use scrimp_model::app::PolicyName;
use scrimp_model::section::Section;

use super::claims::ReadyBackend;
use super::{Pool, ProgramPair};
use crate::backend::{Backend, Lease};
use crate::balance::Cookie;
use crate::outlier::{Findings, Split, SplitRequest};

/// The effect of outlier detection on one pool.
#[derive(Debug, Default, PartialEq)]
pub struct Ejection {
    /// The outliers that get no requests. At most half of the serving backends are ejected, unless backups take their
    /// place. So a pool never loses its last backend.
    pub ejected: Vec<Arc<Backend>>,
    /// The running splits (A/B tests), each with the address of the suspected outlier that it tests. A split diverts
    /// some of that backend's requests to another backend, to compare their errors.
    splits: Vec<(SocketAddr, Arc<Split>)>,
    /// The address of each new program whose GETs are diverted during a page check, with the old program that takes
    /// them.
    diversions: Vec<(SocketAddr, Arc<Backend>)>,
    /// Whether the pool's policy gives clients sticky sessions. Always `false` if the pool has neither outliers nor
    /// splits.
    is_sticky: bool,
}

/// The backend for an HTTP request.
#[derive(Debug)]
pub struct Choice {
    /// The chosen backend. The request counts as open there while the lease exists.
    pub lease: Lease,
    /// Whether the response must set the backend's cookie, so that the client stays there.
    pub sets_cookie: bool,
    /// The request's part in a split (an A/B test of a suspected outlier against another backend), or `None` if it
    /// takes part in none.
    pub split: Option<SplitRequest>,
}

impl Ejection {
    /// Takes the outliers out of `ready`. If there are too many, the worst are ejected.
    pub(super) fn apply(findings: &Findings, policy: PolicyName, ready: &mut Vec<ReadyBackend>) -> Self {
        let mut outliers = Vec::new();
        let mut splits = Vec::new();
        for ReadyBackend { backend, .. } in ready.iter() {
            outliers.extend(findings.outliers.get(&backend.key()).map(|outlier| (outlier, Arc::clone(backend))));
            splits.extend(findings.splits.get(&backend.key()).map(|split| (backend.address, Arc::clone(split))));
        }
        if outliers.is_empty() && splits.is_empty() {
            return Self::default();
        }

        // Limit the number of ejected backends. Of those with the lowest priority, at most half may be ejected.
        // Outliers with a higher priority may all be ejected, because the backups of lower priority replace them.
        let last_priority = ready.iter().map(|ready| ready.backend.priority).max();
        let replaced = ready.iter().filter(|ready| Some(ready.backend.priority) < last_priority).count();
        let ejected_max = replaced + (ready.len() - replaced) / 2;

        outliers.sort_by_key(|(outlier, backend)| (backend.priority, *outlier));
        let ejected: Vec<_> = outliers.into_iter().take(ejected_max).map(|(_, backend)| backend).collect();
        ready.retain(|ready| !ejected.iter().any(|backend| Arc::ptr_eq(backend, &ready.backend)));
        Self { ejected, splits, diversions: Vec::new(), is_sticky: policy.is_sticky() }
    }

    /// Records which of the `serving` backends are new programs in `watched` whose GETs must go to the old program.
    pub(super) fn divert(&mut self, watched: &[ProgramPair], serving: &[ReadyBackend]) {
        for ProgramPair { takeover, old, new } in watched {
            let is_serving = || serving.iter().any(|ready| Arc::ptr_eq(&ready.backend.load, &new.load));
            if takeover.diverts_gets && is_serving() {
                self.diversions.push((new.address, Arc::clone(old)));
            }
        }
    }

    /// Whether a split or a diversion can move a request away from the backend that the policy chooses. The caller must
    /// then use [`Pool::pick_for_request`].
    #[inline]
    #[must_use]
    pub fn moves_requests(&self) -> bool {
        self.has_splits() || !self.diversions.is_empty()
    }

    /// Returns the old programs that currently take the GETs of a new program.
    pub fn old_programs(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.diversions.iter().map(|(_, old)| old)
    }

    fn old_program_for(&self, new: &Backend) -> Option<&Arc<Backend>> {
        self.diversions.iter().find(|(address, _)| *address == new.address).map(|(_, old)| old)
    }

    /// Whether the pool has a running split (an A/B test of a suspected outlier). The caller must then pass the
    /// request's `Section` (method and first path segment) to [`Pool::pick_for_request`].
    #[inline]
    #[must_use]
    pub fn has_splits(&self) -> bool {
        !self.splits.is_empty()
    }

    fn split_of(&self, suspect: &Backend) -> Option<&Arc<Split>> {
        self.splits.iter().find(|(address, _)| *address == suspect.address).map(|(_, split)| split)
    }
}

impl Pool {
    /// Like [`Pool::pick`], but prefers the backend that `cookie` identifies. If that choice is a suspected outlier
    /// under an A/B test, and `section` (the request's method and first path segment) is given, the request may be
    /// sent to another backend for comparison.
    ///
    /// The normal choice is made first. So the test never gives the suspected backend more than its share of requests,
    /// and moves no client permanently.
    ///
    /// With `may_divert`, a request for a new program whose GETs are diverted goes to the old program, if that is
    /// below its connection limit.
    pub fn pick_for_request(
        &self,
        client: IpAddr,
        cookie: Option<Cookie>,
        section: Option<&Section>,
        may_divert: bool,
        tried: &[SocketAddr],
    ) -> Option<Choice> {
        let sticky = cookie.and_then(|cookie| self.backends.get(self.balancer.find_cookie(cookie)?));
        let usual =
            sticky.filter(|backend| !tried.contains(&backend.address)).or_else(|| self.choose(client, tried))?;

        if may_divert && let Some(lease) = self.ejection.old_program_for(usual).and_then(Lease::within_limit) {
            return Some(Choice { lease, sets_cookie: false, split: None });
        }
        if let Some(choice) = section.and_then(|section| self.pick_in_split(usual, client, section)) {
            return Some(choice);
        }

        let lease = Lease::within_limit(usual).or_else(|| self.pick_with_room(client, tried, usual.address))?;
        let sets_cookie = lease.backend().cookie.is_some_and(|own| Some(own) != cookie);
        Some(Choice { lease, sets_cookie, split: None })
    }

    /// Assigns a request to one side of an A/B test, at random: the suspected outlier `suspect`, or another backend for
    /// comparison. Returns `None` if the request takes part in no test. Both backends must be below their connection
    /// limits, so that load does not bias the comparison.
    fn pick_in_split(&self, suspect: &Arc<Backend>, client: IpAddr, section: &Section) -> Option<Choice> {
        let split = self.ejection.split_of(suspect)?;
        if !suspect.has_room() {
            return None;
        }

        // Prefer a backend that is neither under suspicion itself nor far away.
        let peers = self.backends.iter().filter(|peer| peer.address != suspect.address);
        let reference =
            peers.min_by_key(|peer| (self.ejection.split_of(peer).is_some(), peer.is_far, fastrand::u32(..)))?;
        if !reference.has_room() {
            return None;
        }

        let request = split.toss(section, self.ejection.is_sticky.then_some(client))?;
        let lease = Lease::within_limit(if request.is_at_reference { reference } else { suspect })?;
        Some(Choice { lease, sets_cookie: false, split: Some(request) })
    }
}
