//! Applies the findings of outlier detection to a pool: ejects outliers, and assigns requests to splits.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::Pool;
use super::claims::ReadyBackend;
use crate::app::PolicyName;
use crate::backend::{Backend, Lease, Section};
use crate::balance::Cookie;
use crate::outlier::{Findings, Split, SplitRequest};

/// The effect of outlier detection on one pool.
#[derive(Debug, Default, PartialEq)]
pub struct Ejection {
    /// The outliers that get no requests. They are at most half of the healthy backends with the smallest priority
    /// number, so the last one stays unless a backup can take its place.
    pub ejected: Vec<Arc<Backend>>,
    /// The running splits, each with the address of its suspect. A split sends some of a suspect's requests to a
    /// reference backend, to compare their errors.
    splits: Vec<(SocketAddr, Arc<Split>)>,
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
    /// The side that the request takes in a split, or `None` if it takes part in no split.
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

        // Outliers with a better priority than the last serving one are all replaced by backups. Of the other backends, at
        // most half may be ejected.
        let last_priority = ready.iter().map(|ready| ready.backend.priority).max();
        let replaced = ready.iter().filter(|ready| Some(ready.backend.priority) < last_priority).count();
        let ejected_max = replaced + (ready.len() - replaced) / 2;

        outliers.sort_by_key(|(outlier, backend)| (backend.priority, *outlier));
        let ejected: Vec<_> = outliers.into_iter().take(ejected_max).map(|(_, backend)| backend).collect();
        ready.retain(|ready| !ejected.iter().any(|backend| Arc::ptr_eq(backend, &ready.backend)));
        Self { ejected, splits, is_sticky: policy.is_sticky() }
    }

    /// Whether the pool has a running split. The caller must then pass the request's section to
    /// [`Pool::pick_for_request`].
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
    /// Like [`Pool::pick`], but prefers the backend that `cookie` identifies. With a `section`, the request can take
    /// part in the split of the chosen backend.
    ///
    /// The normal choice comes first. So a split never gives a suspect more than its share, and moves no client
    /// permanently.
    pub fn pick_for_request(
        &self,
        client: IpAddr,
        cookie: Option<Cookie>,
        section: Option<&Section>,
        tried: &[SocketAddr],
    ) -> Option<Choice> {
        let sticky = cookie.and_then(|cookie| self.backends.get(self.balancer.find_cookie(cookie)?));
        let usual =
            sticky.filter(|backend| !tried.contains(&backend.address)).or_else(|| self.choose(client, tried))?;

        if let Some(choice) = section.and_then(|section| self.pick_in_split(usual, client, section)) {
            return Some(choice);
        }

        let lease = Lease::within_limit(usual).or_else(|| self.pick_with_room(client, tried, usual.address))?;
        let sets_cookie = lease.backend().cookie.is_some_and(|own| Some(own) != cookie);
        Some(Choice { lease, sets_cookie, split: None })
    }

    /// Sends a request to `suspect` or to a reference backend, at random. Returns `None` if the request takes part in
    /// no split. Both backends must be below their connection limits, so that load does not bias the comparison.
    fn pick_in_split(&self, suspect: &Arc<Backend>, client: IpAddr, section: &Section) -> Option<Choice> {
        let split = self.ejection.split_of(suspect)?;
        if !suspect.has_room() {
            return None;
        }

        // Compare with the other program of a watched restart. Otherwise prefer a peer that is neither a suspect nor far.
        let peers = self.backends.iter().filter(|peer| peer.address != suspect.address);
        let peer = || peers.min_by_key(|peer| (self.ejection.split_of(peer).is_some(), peer.is_far, fastrand::u32(..)));
        let reference =
            suspect.load.other_program().or_else(|| peer().cloned()).filter(|reference| reference.has_room())?;

        let request = split.toss(section, self.ejection.is_sticky.then_some(client))?;
        let lease = Lease::within_limit(if request.is_at_reference { &reference } else { suspect })?;
        Some(Choice { lease, sets_cookie: false, split: Some(request) })
    }
}
