//! The connections to a balancer's depot, from an applier or from another balancer. This module does no I/O.
//!
//! The side that connects sends a [`Hello`]. A message is a length of four bytes, big-endian, and JSON that only grows.
//!
//! | hello | then |
//! |---|---|
//! | [`Hello::Session`] | [`ToApplier`] and [`ToBalancer`], at any time. An idle session has no messages |
//! | [`Hello::NoDeployers`], [`Hello::NoBackend`] | a session in which the applier sends nothing, and ignores what arrives |
//! | [`Hello::Fetch`] | [`Reply::Parcel`], and the parcel's bytes from the offset to its end |
//! | [`Hello::Give`] | [`Reply::Continue`]; the sender writes the bytes from that offset; [`Reply::Done`]. A balancer that has the parcel replies `Done` at once |
//! | [`Hello::Chain`] | [`Reply::Chain`] |
//! | [`Hello::Exchange`] | only between balancers: [`Holdings`] from the side that connects; [`Reply::Done`] once they are durable; those of the other side |
//!
//! [`Reply::Refused`] can replace any reply. A balancer closes a session that it refuses. TCP keepalive finds a dead
//! connection within a minute. Nothing that arrives is trusted: the receiver verifies each parcel and each chain.

use scrimp_model::name::SiteName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::rollout::message::{self, InvalidMessage};
use crate::rollout::{Orders, Report, Sealed, Text};
use crate::signed::{Signature, StoredChain};

/// Maximum length of a [`Hello`].
pub const HELLO_BYTES_MAX: usize = 64 * 1024;

/// Maximum length of a [`ToBalancer`].
pub const TO_BALANCER_BYTES_MAX: usize = message::BYTES_MAX;

/// Maximum length of any other message. It allows for the longest chain, and for the records of all sites.
pub const BYTES_MAX: usize = 64 * 1024 * 1024;

/// The first message of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Hello {
    /// Begins an applier's session, which replaces its earlier one.
    Session,
    /// Takes the place of a session while the applier's machine has no deployers, so that a deploy can say so.
    NoDeployers,
    /// The same for a balancer's machine, while root has not let it run releases.
    NoBackend,
    /// Asks for a parcel.
    Fetch {
        /// Its address.
        parcel: Digest,
        /// The number of bytes that the sender has already.
        offset: u64,
    },
    /// Offers a parcel, as after [`ToApplier::Wanted`].
    Give {
        /// Its address.
        parcel: Digest,
        /// The site for which it is signed.
        site: SiteName,
        /// Its whole size in bytes.
        size: u64,
        /// Its signature.
        signature: Signature,
    },
    /// Asks for the lists of deployers.
    Chain,
    /// Begins an exchange of [`Holdings`].
    Exchange,
    /// A request of a later version.
    #[serde(other)]
    Unknown,
}

/// A balancer's reply to a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Reply {
    /// The bytes of the parcel follow. There are none if the offset is not below `size`.
    Parcel {
        /// Its whole size in bytes.
        size: u64,
        /// Its signature.
        signature: Signature,
    },
    /// The balancer waits for the offered parcel.
    Continue {
        /// The number of bytes that it has already.
        offset: u64,
    },
    /// The balancer has verified what was offered, and has it on its disk.
    Done,
    /// The lists of deployers.
    Chain {
        /// All lists that the balancer knows.
        chain: StoredChain,
    },
    /// The balancer does not do that. Another one may, or this one later.
    Refused {
        /// The reason, for people.
        reason: Text,
    },
    /// A reply of a later version, which counts as a refusal.
    #[serde(other)]
    Unknown,
}

/// A balancer's message in a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ToApplier {
    /// The lists of deployers. They come first, and again when they change, before any orders that depend on them.
    Chain {
        /// All lists that the balancer knows.
        chain: StoredChain,
    },
    /// The input of [`Applier::receive`](crate::rollout::Applier::receive).
    Orders {
        /// The orders.
        orders: Orders,
    },
    /// Asks for a [`Hello::Give`] on another connection. The balancer asks again if that does not come, or fails.
    Wanted {
        /// A parcel that the applier has reported.
        parcel: Digest,
    },
    /// A message of a later version, which the applier ignores.
    #[serde(other)]
    Unknown,
}

/// An applier's message in a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ToBalancer {
    /// The input of [`Balancer::receive`](crate::rollout::Balancer::receive).
    Report {
        /// The report.
        report: Report,
    },
    /// The response to a [`ToApplier::Chain`] with fewer lists, as from a balancer that was restored from a backup. The
    /// applier omits it if it exceeds [`TO_BALANCER_BYTES_MAX`].
    Chain {
        /// All lists that the applier knows.
        chain: StoredChain,
    },
    /// A message of a later version, which the balancer ignores.
    #[serde(other)]
    Unknown,
}

/// What a balancer has on its disk, apart from parcels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Holdings {
    /// The lists of deployers.
    pub chain: Option<StoredChain>,
    /// The record of each site.
    pub records: Vec<Sealed>,
}

/// Returns the frame of a message, unless its JSON is longer than `bytes_max`.
pub fn encode(message: &impl Serialize, bytes_max: usize) -> Result<Vec<u8>, InvalidMessage> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).ok().filter(|_| json.len() <= bytes_max).ok_or(InvalidMessage::TooLarge)?;
    Ok([&length.to_be_bytes()[..], &json].concat())
}

/// Returns the length of the JSON that follows the first four bytes of a frame, unless it is above `bytes_max`.
pub fn length(prefix: [u8; 4], bytes_max: usize) -> Result<usize, InvalidMessage> {
    let length = usize::try_from(u32::from_be_bytes(prefix)).ok();
    length.filter(|length| *length <= bytes_max).ok_or(InvalidMessage::TooLarge)
}

/// Reads the JSON of a frame.
pub fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T, InvalidMessage> {
    Ok(serde_json::from_slice(json)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_has_its_length_and_a_limit() {
        let hello = Hello::Fetch { parcel: Digest([1; 32]), offset: 7 };
        let frame = encode(&hello, HELLO_BYTES_MAX).unwrap();
        let (prefix, json) = frame.split_first_chunk().unwrap();

        assert_eq!(json, format!(r#"{{"kind":"fetch","parcel":"{}","offset":7}}"#, "01".repeat(32)).as_bytes());
        assert_eq!(length(*prefix, json.len()).unwrap(), json.len());
        assert_eq!(decode::<Hello>(json).unwrap(), hello);
        assert!(length(*prefix, json.len() - 1).is_err() && encode(&hello, json.len() - 1).is_err());
    }

    #[test]
    fn later_kinds_and_fields_are_tolerated() {
        let later = br#"{"kind":"later","more":1}"#;
        assert_eq!(decode::<Hello>(later).unwrap(), Hello::Unknown);
        assert_eq!(decode::<Reply>(later).unwrap(), Reply::Unknown);
        assert_eq!(decode::<ToApplier>(later).unwrap(), ToApplier::Unknown);
        assert_eq!(decode::<ToBalancer>(later).unwrap(), ToBalancer::Unknown);
        assert_eq!(decode::<Hello>(br#"{"kind":"session","more":1}"#).unwrap(), Hello::Session);
    }
}
