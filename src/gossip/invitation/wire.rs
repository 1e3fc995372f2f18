//! The request of a machine with an invitation, and the balancer's response.
//!
//! ```text
//!  request    0x52; ticket; first Noise message, with a Claim; for a renewal, the proof of the old key
//!  response   second Noise message, with a Welcome or a Refusal
//! ```
//!
//! The ticket is the prologue of the handshake. The proof is derived from the Noise message, which has the sender's
//! ephemeral key. So another holder of a reusable invitation cannot use a proof that it has recorded. This module does
//! no I/O.

use std::fmt;
use std::net::IpAddr;

use scrimp_model::document::digest_of;
use scrimp_model::key::{ClusterKey, derive};
use scrimp_model::member::Role;
use scrimp_model::name::{ClusterName, NodeName, Release};
use scrimp_model::pass::{BackendKey, Credentials, Pass};
use scrimp_model::shared_settings::SharedSetting;
use scrimp_model::version::{self, NEWER};
use scrimp_model::wire;
use serde::{Deserialize, Serialize};

use super::{Anchor, Invitation, Ticket, VERSION, decode, encode};
use crate::{KEYS_MAX, noise};

/// Maximum number of seeds in a [`Welcome`].
pub(super) const SEEDS_MAX: usize = 64;

/// What a machine wants to become.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Applicant {
    /// A balancer, preferably with this name.
    Balancer(NodeName),
    /// A backend, preferably with this name.
    Backend(NodeName),
    /// A backend that has these credentials, and wants a new key for the same name.
    Renewal(Credentials),
}

/// The role and name that a joining machine asks for, as sent to the balancer: an [`Applicant`] without its secret
/// keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Claim {
    Balancer(NodeName),
    Backend(NodeName),
    Renewal(Pass),
}

/// The encrypted part of a request.
#[derive(Serialize, Deserialize)]
pub(super) struct Payload {
    pub(super) claim: Claim,
    /// The machine's version of scrimp. Version 0.10 sends none.
    #[serde(with = "wire::added")]
    pub(super) version: Option<Release>,
}

/// The request of a machine to join with an invitation. On the wire, it follows the version byte.
#[derive(Serialize, Deserialize)]
pub(crate) struct Request {
    pub(super) ticket: Ticket,
    message: Vec<u8>,
    proof: Option<[u8; 32]>,
}

impl Request {
    /// Creates the request with which `applicant` redeems `invitation`. Returns the handshake state that decrypts the
    /// response, and the encoded request.
    pub(crate) fn create(invitation: &Invitation, applicant: &Applicant) -> (Pending, Vec<u8>) {
        let (claim, old_key) = match applicant {
            Applicant::Balancer(name) => (Claim::Balancer(name.clone()), None),
            Applicant::Backend(name) => (Claim::Backend(name.clone()), None),
            Applicant::Renewal(old) => (Claim::Renewal(Pass::clone(&old.pass)), Some(&old.key)),
        };

        let ticket = invitation.ticket();
        let payload = Payload { claim, version: version::VERSION.parse().ok() };
        let (initiator, message) =
            noise::Handshake::new(&pre_shared_key(invitation.secret), &encode(&ticket)).request(&encode(&payload));
        let proof = old_key.map(|key| proof(key, &message));
        (Pending(initiator), encode(&(VERSION, Self { ticket, message, proof })))
    }

    /// Decodes a request. Returns `None` if it is malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        decode(bytes.strip_prefix(&[VERSION])?)
    }

    /// Decrypts the request with the `secret` of an invitation. Returns `None` if the request was not made with this
    /// secret.
    pub(super) fn open(&self, secret: [u8; 16]) -> Option<(noise::Responder, Payload)> {
        let (responder, payload) =
            noise::Handshake::new(&pre_shared_key(secret), &encode(&self.ticket)).accept(&self.message)?;
        let payload: Payload = wire::decode(&payload)?;

        // A request to renew a backend key must include a proof of the old key. Any other request must not include one.
        let is_renewal = matches!(payload.claim, Claim::Renewal(_));
        (is_renewal == self.proof.is_some()).then_some((responder, payload))
    }

    /// Returns whether the request proves that its sender has the backend key for the credential `pass`. That key may
    /// be derived from any of the cluster `keys`.
    pub(super) fn proves(&self, pass: &Pass, keys: &[ClusterKey]) -> bool {
        let is_equal = |a: [u8; 32], b: [u8; 32]| aws_lc_rs::constant_time::verify_slices_are_equal(&a, &b).is_ok();
        let mut expected = keys.iter().map(|key| proof(&BackendKey::of(pass.digest(), key), &self.message));
        self.proof.is_some_and(|given| expected.any(|expected| is_equal(given, expected)))
    }

    /// Returns an id that is unique to this request and its replays. It is a digest, so the sender cannot choose it.
    pub(super) fn id(&self) -> [u8; 16] {
        digest_of(&self.message)
    }
}

pub(super) fn pre_shared_key(secret: [u8; 16]) -> [u8; 32] {
    derive(&secret, "invitation handshake", &[])
}

fn proof(old_key: &BackendKey, message: &[u8]) -> [u8; 32] {
    derive(&old_key.0, "renewal", &[message])
}

/// A request that waits for its response.
pub(crate) struct Pending(noise::Initiator);

impl Pending {
    /// Opens the response. Returns `None` if it is not a balancer's response to this request.
    pub(crate) fn open(self, response: &[u8]) -> Option<Result<Welcome, Refusal>> {
        Some(decode_response(&self.0.open(response)?).unwrap_or(Err(Refusal::Newer)))
    }
}

/// The data that a balancer sends to an invited machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Welcome {
    /// The name of the cluster.
    pub cluster: ClusterName,
    /// The machine's name and keys.
    pub grant: Grant,
    /// The addresses of seeds. They are not validated yet.
    pub seeds: Vec<String>,
    /// The balancer's time in Unix seconds.
    pub time: u64,
    /// The anchor that the balancer reports. Use [`Invitation::anchor_after`], which knows whether to trust it.
    pub anchor: Option<Anchor>,
}

/// The part of a [`Welcome`] that depends on the role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Grant {
    /// The machine is a balancer.
    Balancer {
        /// The new balancer's name.
        name: NodeName,
        /// The cluster keys, the one in use first.
        keys: Vec<ClusterKey>,
        /// The settings in which balancers must agree. They are not validated yet.
        settings: Vec<SharedSetting>,
    },
    /// The machine joins as a backend, with these credentials.
    Backend(Credentials),
}

/// Why a balancer refuses a request that has the secret of an invitation. A refusal does not use the invitation up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The machine wants to become a balancer, but the invitation is for a backend.
    OnlyBackend,
    /// The reusable invitation with this name was removed.
    Removed(NodeName),
    /// A backend wants to renew its key and keep this name, but has not proven that it is the member with that name.
    NameTaken(NodeName),
    /// The balancer has just started and does not know the members or the list of removed backends yet, or it has hit
    /// its rate limit for admitting machines.
    TryLater,
    /// The invitation can only renew the key of the backend with this name, and the sender has not proven that it has
    /// that backend's current key.
    OnlyRenewalOf(NodeName),
    /// The balancer cannot tell which domains a renewed backend key should allow: the sender has not proven that it has
    /// the old key, and the invitation lists no domains.
    UnknownDomains,
    /// The machine at this address has used the invitation, and has got this role and name.
    Used(IpAddr, Role, NodeName),
    /// The invitation expired this many minutes ago.
    Expired(u64),
    /// The invitation was revoked.
    Revoked,
    /// The response is authentic, but this version of scrimp cannot read it.
    Newer,
    /// The balancer with this name runs scrimp 0.10, and would ignore a backend with large permissions. Either that
    /// balancer or such a backend is the machine that wants to join.
    OldBalancer(NodeName),
}

impl Refusal {
    /// Returns the reason for the refusal and advice on what to do. The joining machine prints both, and the balancer
    /// shows them in its status.
    pub(crate) fn explain(&self) -> (String, String) {
        const INVITE_AGAIN: &str = "run `scrimp invite` on a balancer for a new invitation";
        const WITH_DOMAINS: &str =
            "renew with an invitation from `scrimp invite --domain DOMAIN`, which lists all its domains";

        match self {
            Self::OnlyBackend => (
                "this invitation is for a backend, and was not used".into(),
                "run `scrimp invite --lb` to invite a balancer".into(),
            ),
            Self::Removed(name) => (
                format!("the reusable invitation {name} was revoked by `scrimp revoke {name}`"),
                "make a new one with `scrimp invite --reusable` on a running balancer, or with another name".into(),
            ),
            Self::NameTaken(name) => (
                format!("a member has the name {name}, and the machine's key does not prove that it is this member"),
                format!("if the machine is {name}, run `scrimp revoke {name}` on a balancer, and try again"),
            ),
            Self::TryLater => (
                "the balancer has just started and waits for its seeds, or admits too many machines".into(),
                "see `scrimp status` there".into(),
            ),
            Self::OnlyRenewalOf(name) => (
                format!("this invitation works only with the old key of {name}, and was not used"),
                format!(
                    "run `scrimp join --renew` on {name}, or if the balancer has lost the old cluster key, \
                     {WITH_DOMAINS}"
                ),
            ),
            Self::UnknownDomains => (
                "the balancer cannot check the machine's old key, and so does not know its domains".into(),
                format!("if it is your backend, {WITH_DOMAINS}"),
            ),

            Self::Used(by, role, name) => {
                let undo = match role {
                    Role::Balancer => "replace the cluster key, as `scrimp keygen --help` says".to_owned(),
                    Role::Backend => format!("run `scrimp revoke {name}` on a balancer"),
                };
                (
                    format!("it was used before, by {by}, which got the key of the {} {name}", role.as_str()),
                    format!("if that was not you, the invitation has leaked, so {undo}, then {INVITE_AGAIN}"),
                )
            }

            Self::Expired(minutes) => (format!("it has expired {minutes} min ago"), INVITE_AGAIN.into()),
            Self::Newer => (format!("its response is {NEWER}"), format!("upgrade this machine, and {INVITE_AGAIN}")),
            Self::OldBalancer(name) => (
                format!(
                    "balancer {name} runs scrimp 0.10, which ignores a backend whose domains and applications have \
                     more than 480 characters"
                ),
                format!("upgrade scrimp on {name}. If that machine is gone, try again an hour after it has stopped"),
            ),
            Self::Revoked => (
                "it was revoked by `scrimp invite --revoke`, by `scrimp revoke`, or by a change of the cluster keys"
                    .into(),
                INVITE_AGAIN.into(),
            ),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (reason, hint) = self.explain();
        write!(f, "{reason}: {hint}")
    }
}

/// A [`Grant`] on the wire. Keys have no `Serialize`, so that they cannot get into a report by mistake.
#[derive(Serialize, Deserialize)]
enum EncodedGrant {
    Balancer(NodeName, Vec<[u8; 32]>, #[serde(with = "wire::parts")] Vec<SharedSetting>),
    Backend(Vec<u8>, [u8; 32]),
}

/// The payload of a response on the wire: the fields of a [`Welcome`], or a refusal. An anchor can follow.
type EncodedResponse = Result<(ClusterName, EncodedGrant, Vec<String>, u64), Refusal>;

/// The end of the response of a balancer whose cluster has deployers.
#[derive(Serialize, Deserialize)]
struct AddedAnchor(#[serde(with = "wire::added")] Option<Anchor>);

/// Encodes the payload of a response.
pub(crate) fn encode_response(result: Result<Welcome, Refusal>) -> Vec<u8> {
    let anchor = result.as_ref().ok().and_then(|welcome| welcome.anchor);
    let encoded: EncodedResponse = result.map(|Welcome { cluster, grant, seeds, time, .. }| {
        let grant = match grant {
            Grant::Balancer { name, keys, settings } => {
                EncodedGrant::Balancer(name, keys.into_iter().map(|key| key.0).collect(), settings)
            }
            Grant::Backend(credentials) => EncodedGrant::Backend(credentials.pass.encode(), credentials.key.0),
        };
        (cluster, grant, seeds, time)
    });

    let mut bytes = encode(&encoded);
    if anchor.is_some() {
        bytes.extend(encode(&AddedAnchor(anchor)));
    }
    bytes
}

/// Decodes the payload of a response. Returns `None` if it is malformed or has too many parts.
pub(crate) fn decode_response(bytes: &[u8]) -> Option<Result<Welcome, Refusal>> {
    let (response, AddedAnchor(anchor)): (EncodedResponse, _) = wire::decode(bytes)?;
    let (cluster, grant, seeds, time) = match response {
        Ok(welcome) => welcome,
        Err(refusal) => return Some(Err(refusal)),
    };

    let grant = match grant {
        EncodedGrant::Balancer(_, keys, _) if !(1..=KEYS_MAX).contains(&keys.len()) => return None,
        EncodedGrant::Balancer(name, keys, settings) => {
            Grant::Balancer { name, keys: keys.into_iter().map(ClusterKey).collect(), settings }
        }
        EncodedGrant::Backend(pass, key) => {
            let pass = Pass::decode(&pass)?.into();
            Grant::Backend(Credentials { pass, key: BackendKey(key), cluster_keys: Vec::new() })
        }
    };

    (seeds.len() <= SEEDS_MAX).then_some(Ok(Welcome { cluster, grant, seeds, time, anchor }))
}
