//! Invitations: the tokens with which a new machine gets its key from a balancer.
//!
//! `scrimp invite` prints an invitation, and `scrimp join` on the new machine uses it. It has 128 secret bits, from
//! which both sides derive the pre-shared key of a Noise handshake (`noise`). So the new machine knows that the
//! response is from a balancer, and no eavesdropper can read it. `wire` has the messages, and `issuer` the balancer's
//! decisions.
//!
//! The secret of a one-time invitation is random, and only one balancer knows it. The secret of a reusable invitation
//! is derived from the cluster key, the name with its generation, and the permissions. So each balancer can check it
//! without any state, and a machine cannot change the terms.
//!
//! A machine also learns its [`Anchor`]. A reusable invitation has it in its text, so that a balancer which is stolen
//! later cannot choose it. For a one-time invitation, the balancer sends it. This module does no I/O.

pub(crate) mod issuer;
pub(crate) mod wire;

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use scrimp_model::document::digest_of;
use scrimp_model::invitation::Permissions;
use scrimp_model::key::{ClusterKey, derive};
use scrimp_model::member::Role;
use scrimp_model::name::ClusterName;
use scrimp_model::pass::IssuedName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The first byte of a request to redeem an invitation. It identifies the version of the protocol.
pub(super) const VERSION: u8 = 0x52;

/// Maximum length of a request to redeem an invitation. Such a request has up to two lists of permissions, and about
/// 400 other bytes.
pub(super) const REQUEST_BYTES_MAX: usize = 3072;

/// The text of an invitation begins with this, so that secret scanners can find it.
const PREFIX: &str = "scrimp1-";

/// Maximum length of an invitation's text after `scrimp1-`. It must fit into the line buffer of a terminal, which has
/// 4,096 bytes.
const TEXT_BYTES_MAX: usize = 3800;

const CHECKSUM_BYTES: usize = 4;

/// The digest of the list of deployers that a new machine trusts.
pub type Anchor = [u8; 32];

/// A token for joining a cluster. Its text form is `scrimp1-` followed by base64url, and is a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    kind: InvitationKind,
    secret: [u8; 16],
    /// Only a reusable invitation has one. It follows the secret, without a tag.
    #[serde(skip)]
    anchor: Option<Anchor>,
}

/// The public part of an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InvitationKind {
    /// An invitation that one machine can use, at one balancer. The fields only inform the joining machine: the
    /// balancer enforces its own copy of them.
    Once {
        /// The addresses of the balancer, at most one of each IP version.
        addresses: Vec<SocketAddr>,
        /// The role that the invitation allows.
        role: Role,
        /// The expiry in Unix seconds, by the balancer's clock.
        until: u64,
        /// The permissions that the invitation gives. `None` if it specifies none.
        permissions: Option<Permissions>,
    },
    /// An invitation that any number of backends can use, at any balancer.
    Reusable {
        /// The name of the cluster.
        cluster: ClusterName,
        /// The seed URLs at which the machine finds the balancers. They are not validated yet.
        seeds: Vec<String>,
        /// The name of the invitation, for `scrimp revoke`.
        name: IssuedName,
        /// The permissions of the machines that use the invitation.
        permissions: Permissions,
    },
}

/// Identifies the invitation that a request is for. It is sent in clear text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Ticket {
    /// A digest of the secret.
    Once([u8; 16]),
    Reusable(IssuedName, Permissions),
    /// A reusable invitation of a cluster that has deployers.
    Anchored(IssuedName, Permissions, Anchor),
}

impl Ticket {
    fn reusable(name: &IssuedName, permissions: &Permissions, anchor: Option<Anchor>) -> Self {
        match anchor {
            Some(anchor) => Self::Anchored(name.clone(), permissions.clone(), anchor),
            None => Self::Reusable(name.clone(), permissions.clone()),
        }
    }

    /// Derives the secret of a reusable invitation.
    fn secret(&self, cluster: &ClusterName, key: &ClusterKey) -> [u8; 16] {
        digest_of(&derive(&key.0, "reusable invitation", &[&encode(&(cluster, self))]))
    }
}

impl Invitation {
    /// Creates a one-time invitation to the balancer with these addresses.
    pub(super) fn once(
        addresses: Vec<SocketAddr>,
        role: Role,
        until: SystemTime,
        permissions: Option<Permissions>,
        secret: [u8; 16],
    ) -> Self {
        let until = until.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        Self { kind: InvitationKind::Once { addresses, role, until, permissions }, secret, anchor: None }
    }

    /// Creates a reusable invitation. It is valid while the balancers accept `key`, until its name is removed.
    ///
    /// # Errors
    /// If the seeds are too long for an invitation.
    pub fn reusable(
        key: &ClusterKey,
        cluster: ClusterName,
        seeds: Vec<String>,
        name: IssuedName,
        permissions: Permissions,
    ) -> Result<Self, String> {
        Self::reusable_with(None, key, cluster, seeds, name, permissions)
    }

    /// Like [`Invitation::reusable`], for a cluster that may have deployers. The secret depends on `anchor`.
    ///
    /// # Errors
    /// If the seeds are too long for an invitation.
    pub fn reusable_with(
        anchor: Option<Anchor>,
        key: &ClusterKey,
        cluster: ClusterName,
        seeds: Vec<String>,
        name: IssuedName,
        permissions: Permissions,
    ) -> Result<Self, String> {
        let secret = Ticket::reusable(&name, &permissions, anchor).secret(&cluster, key);
        let invitation = Self { kind: InvitationKind::Reusable { cluster, seeds, name, permissions }, secret, anchor };

        if invitation.to_string().len() > TEXT_BYTES_MAX {
            return Err("the seeds are too long for an invitation: list fewer with --seed".to_owned());
        }
        Ok(invitation)
    }

    /// Returns the public part.
    #[must_use]
    pub fn kind(&self) -> &InvitationKind {
        &self.kind
    }

    /// Returns the anchor in the text of a reusable invitation.
    #[must_use]
    pub fn anchor(&self) -> Option<Anchor> {
        self.anchor
    }

    /// Returns the anchor of a machine that has got `welcome` for this invitation. The balancer has a say only if the
    /// invitation works once.
    #[must_use]
    pub fn anchor_after(&self, welcome: &wire::Welcome) -> Option<Anchor> {
        match self.kind {
            InvitationKind::Once { .. } => welcome.anchor,
            InvitationKind::Reusable { .. } => self.anchor,
        }
    }

    /// Returns the permissions that the invitation gives. Returns `None` if it specifies none: an existing backend that
    /// uses it to renew its credential then keeps its current permissions.
    #[must_use]
    pub fn permissions(&self) -> Option<&Permissions> {
        match &self.kind {
            InvitationKind::Once { permissions, .. } => permissions.as_ref(),
            InvitationKind::Reusable { permissions, .. } => Some(permissions),
        }
    }

    /// Returns the id of the invitation for the log and for commands: 8 hex digits, or the name of a reusable one. It
    /// reveals nothing of the secret.
    #[must_use]
    pub fn id(&self) -> String {
        match self.ticket() {
            Ticket::Once(digest) => digest.iter().take(4).map(|byte| format!("{byte:02x}")).collect(),
            Ticket::Reusable(name, _) | Ticket::Anchored(name, ..) => name.name.to_string(),
        }
    }

    /// Returns how long ago the invitation expired, or `None` if it is still valid at `now`.
    #[must_use]
    pub fn expired_for(&self, now: SystemTime) -> Option<Duration> {
        let InvitationKind::Once { until, .. } = self.kind else { return None };
        now.duration_since(UNIX_EPOCH.checked_add(Duration::from_secs(until))?).ok()
    }

    fn ticket(&self) -> Ticket {
        match &self.kind {
            InvitationKind::Once { .. } => Ticket::Once(digest_of(&derive(&self.secret, "invitation id", &[]))),
            InvitationKind::Reusable { name, permissions, .. } => Ticket::reusable(name, permissions, self.anchor),
        }
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Invitation({}, MASKED)", self.id())
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = encode(self);
        bytes.extend(self.anchor.iter().flatten());
        bytes.extend(checksum(&bytes));
        write!(f, "{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(&bytes))
    }
}

impl FromStr for Invitation {
    type Err = &'static str;

    /// Reads an invitation. The error says what to do.
    fn from_str(text: &str) -> Result<Self, &'static str> {
        const DAMAGED: &str = "the invitation is damaged: copy all that `scrimp invite` has printed";
        const NEWER: &str = concat!(
            "this invitation is from a newer version of scrimp than ",
            env!("CARGO_PKG_VERSION"),
            ": upgrade this machine"
        );

        let format = text.strip_prefix("scrimp").and_then(|rest| rest.split_once('-')?.0.parse::<u32>().ok());
        if format > Some(1) {
            return Err(NEWER);
        }

        let encoded = text.strip_prefix(PREFIX).ok_or(
            "this is not an invitation, which begins with scrimp1-: run `scrimp invite` on a balancer and copy its \
             output",
        )?;
        if encoded.len() > TEXT_BYTES_MAX {
            return Err(DAMAGED);
        }

        let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded).map_err(|_| DAMAGED)?;
        let (content, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(DAMAGED)?;
        if *sum != checksum(content) {
            return Err(DAMAGED);
        }

        // Content with a valid checksum is intact. If it cannot be decoded, a newer version has written it.
        decode(content).or_else(|| decode_anchored(content)).ok_or(NEWER)
    }
}

/// Decodes a reusable invitation that ends with an anchor.
fn decode_anchored(bytes: &[u8]) -> Option<Invitation> {
    let (start, anchor) = bytes.split_last_chunk()?;
    let invitation = Invitation { anchor: Some(*anchor), ..decode(start)? };
    matches!(invitation.kind, InvitationKind::Reusable { .. }).then_some(invitation)
}

/// Computes the checksum that detects lost or mistyped characters.
fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let [a, b, c, d, ..] = digest_of(bytes);
    [a, b, c, d]
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("the messages have only lists, texts and numbers")
}

/// Decodes a value. Returns `None` unless the bytes are its canonical encoding.
pub(super) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok().filter(|value| encode(value) == bytes)
}

#[cfg(test)]
mod tests;
