//! The releases of a site, and which of them is current. This module does no I/O.
//!
//! The JSON of these types only grows: a new field needs a default.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use scrimp_model::name::SiteName;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::selector::Selector;
use crate::signed::StoredMachines;

/// Number of releases that a site keeps.
const KEPT_MAX: usize = 5;

/// Maximum number of changed variables that a release lists.
const CHANGED_MAX: usize = 32;

/// Maximum length of a text that a release has only for display.
const LABEL_BYTES_MAX: usize = 64;

/// The random id of a rollout. A release has the id of its deploy: unlike its number, no failed deploy has had that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Id(pub u64);

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A parcel of code, with the parts of its header that a rollout needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code {
    /// The address of the parcel.
    pub digest: Digest,
    /// The machines that run the site.
    pub machines: Selector,
    /// Whether the code has a migration.
    pub migrates: bool,
    /// The commit, for display.
    pub commit: String,
    /// The proof of `machines`, without which no machine removes the site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_machines: Option<Box<StoredMachines>>,
    /// The value by which a deploy of the same code is recognized.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<Digest>,
    /// The setting `deadline`, for which a balancer must allow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Duration>,
}

/// A numbered pair of code and variables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The name by which machines know the release.
    pub id: Id,
    /// The name by which users know it.
    pub number: u64,
    /// The number of the release that it has replaced, to which a rollback returns by default.
    pub previous: Option<u64>,
    /// The code.
    pub code: Code,
    /// The parcel with the variables.
    pub variables: Option<Digest>,
    /// The time of the deploy in seconds since 1970, for display.
    pub time: u64,
    /// The deployer, for display.
    pub deployer: String,
    /// The first names of the variables that differ from the previous release, for display.
    #[serde(default)]
    pub changed_variables: Vec<String>,
    /// The fingerprint of each parcel's signer. So a balancer needs no parcel to know whether it is still valid.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub signers: BTreeMap<Digest, String>,
    /// The fields of later versions, which this one passes on.
    #[serde(flatten)]
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

impl Release {
    /// Returns the parcels that a machine needs to run the release.
    pub fn parcels(&self) -> impl Iterator<Item = Digest> + use<> {
        [self.code.digest].into_iter().chain(self.variables)
    }

    /// Limits the texts for display, so that five releases fit into a record.
    pub(super) fn shorten(&mut self) {
        self.changed_variables.truncate(CHANGED_MAX);
        for label in self.changed_variables.iter_mut().chain([&mut self.deployer, &mut self.code.commit]) {
            label.retain(|character| !character.is_control() && !matches!(character, '"' | '\\'));
            label.truncate(label.floor_char_boundary(LABEL_BYTES_MAX));
        }
    }
}

/// What the cluster has decided about a site. It has either a current release or a deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The site.
    pub site: SiteName,
    /// The rank among the records of the site. It can skip values.
    pub generation: u64,
    /// The rollout that has written the record.
    pub rollout: Id,
    /// The number of the latest release. It outlasts a deletion.
    pub last_number: u64,
    /// The number of the current release.
    pub current: Option<u64>,
    /// The parcel with the signed deletion.
    pub deletion: Option<Digest>,
    /// The kept releases, the oldest first.
    pub kept: Vec<Release>,
    /// The last deploy, if it has made no release because it changed nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redeploy: Option<Id>,
}

impl Record {
    /// Returns the state of a site before its first deploy.
    pub(super) fn empty(site: SiteName) -> Self {
        Self {
            site,
            generation: 0,
            rollout: Id(0),
            last_number: 0,
            current: None,
            deletion: None,
            kept: Vec::new(),
            redeploy: None,
        }
    }

    /// Returns the id of the last deploy. A rollback does not change it.
    pub(super) fn last_deploy(&self) -> Option<Id> {
        self.redeploy.or_else(|| Some(self.kept.last()?.id))
    }

    /// Returns the current release, unless the site is deleted.
    #[must_use]
    pub fn current(&self) -> Option<&Release> {
        self.release(self.current?)
    }

    /// Returns the kept release with this number.
    #[must_use]
    pub fn release(&self, number: u64) -> Option<&Release> {
        self.kept.iter().find(|release| release.number == number)
    }

    /// Returns all parcels to which the record refers.
    pub fn parcels(&self) -> impl Iterator<Item = Digest> {
        self.kept.iter().flat_map(Release::parcels).chain(self.deletion)
    }

    /// Returns the parcels that a machine must accept to follow the record.
    pub fn current_parcels(&self) -> impl Iterator<Item = Digest> {
        let machines = self.current().and_then(|release| release.code.signed_machines.as_deref());
        let release = self.current().into_iter().flat_map(Release::parcels);
        release.chain(machines.map(StoredMachines::digest)).chain(self.deletion)
    }

    /// Returns the number for a new release. It wraps, because a stolen key may have written any number.
    pub(super) fn next_number(&self) -> u64 {
        let mut number = self.last_number.wrapping_add(1);
        while self.release(number).is_some() {
            number = number.wrapping_add(1);
        }
        number
    }

    /// Makes `release` current, and adds it if it is new.
    pub(super) fn set_current(&mut self, release: &Release) {
        self.current = Some(release.number);
        self.deletion = None;
        if self.release(release.number).is_none() {
            self.last_number = release.number;
            self.kept.push(release.clone());
            self.redeploy = None;
        }

        while self.kept.len() > KEPT_MAX && self.forget_oldest(release.previous) {}
    }

    /// Deletes the site with its releases, so that no secret stays.
    pub(super) fn delete(&mut self, deletion: Digest) {
        self.current = None;
        self.deletion = Some(deletion);
        self.kept.clear();
        self.redeploy = None;
    }

    /// Forgets the oldest release that is neither current nor `spared`. Returns whether there was one.
    pub(super) fn forget_oldest(&mut self, spared: Option<u64>) -> bool {
        let oldest = self.kept.iter().position(|release| ![self.current, spared].contains(&Some(release.number)));
        oldest.map(|index| self.kept.remove(index)).is_some()
    }
}
