//! Encodes the formats that can grow, so that two versions of scrimp share a cluster.
//!
//! A binary message is encoded with postcard, which has no names for fields. It can grow in three ways:
//!
//! - New fields follow the last one. [`decode`] ignores them. The version that adds one must accept that it is missing.
//! - A [`Part`] has its own length. So it can grow in the same way, and a reader can skip one that it does not understand.
//! - An enum without fields gets new variants at its end. A [`Variant`] reads them as unknown.
//!
//! JSON has names, and readers skip new fields. There, a [`Part`] keeps a new variant from spoiling the whole document.

use serde::de::DeserializeOwned;
use serde::de::value::U32Deserializer;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::version::NEWER;

/// Encodes a value. That cannot fail for lists, texts and numbers.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).unwrap_or_default()
}

/// Decodes a value, and ignores the bytes behind it. Returns `None` if it is malformed.
#[must_use]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}

/// Decodes a stored JSON object. Its field `version` changes only if older readers must refuse it.
///
/// # Errors
/// Says whether it is damaged or newer, like "it is damaged". The text quotes nothing from the object.
pub fn decode_stored<T: DeserializeOwned>(json: &[u8], version: u64) -> Result<T, String> {
    #[derive(Deserialize)]
    struct Header {
        version: u64,
    }
    let damaged = |_| DAMAGED.to_owned();
    match serde_json::from_slice::<Header>(json).map_err(damaged)?.version {
        same if same == version => serde_json::from_slice(json).map_err(damaged),
        other if other > version => Err(format!("it has format {other}, which is {NEWER}")),
        other => Err(format!("it has format {other}, which no release has written")),
    }
}

/// The reason why a truncated or malformed document cannot be read.
pub const DAMAGED: &str = "it is damaged";

/// A value that a reader can skip. It is `None` if this version does not understand it.
#[derive(Debug)]
pub struct Part<T>(pub Option<T>);

impl<T: Serialize> Serialize for Part<T> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let value = self.0.as_ref().ok_or_else(|| S::Error::custom("an unknown part"))?;
        if output.is_human_readable() { value.serialize(output) } else { output.serialize_bytes(&encode(value)) }
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Part<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Ok(Self(match input.is_human_readable() {
            true => T::deserialize(Value::deserialize(input)?).ok(),
            false => decode(<&[u8]>::deserialize(input)?),
        }))
    }
}

/// A value of an enum without fields, with the same bytes. It is `None` if this version does not know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Variant<T>(pub Option<T>);

impl<T: Serialize> Serialize for Variant<T> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Some(known) => known.serialize(output),
            None => output.serialize_u32(i8::MAX as u32),
        }
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Variant<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Ok(Self(match input.is_human_readable() {
            true => Part::deserialize(input)?.0,
            false => T::deserialize(U32Deserializer::<D::Error>::new(u32::deserialize(input)?)).ok(),
        }))
    }
}

/// For `#[serde(with)]`: a [`Part`] that has its default if it is unknown.
#[expect(missing_docs, clippy::missing_errors_doc, reason = "only serde calls these")]
pub mod part {
    use super::{Deserialize as _, DeserializeOwned, Deserializer, Part, Serialize, Serializer};

    pub fn serialize<S: Serializer>(value: &impl Serialize, output: S) -> Result<S::Ok, S::Error> {
        Part(Some(value)).serialize(output)
    }

    pub fn deserialize<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(input: D) -> Result<T, D::Error> {
        Ok(Part::deserialize(input)?.0.unwrap_or_default())
    }
}

/// For `#[serde(with)]`: a list or a set of [`Part`]s, without the unknown ones.
#[expect(missing_docs, clippy::missing_errors_doc, reason = "only serde calls these")]
pub mod parts {
    use super::{Deserialize as _, DeserializeOwned, Deserializer, Part, Serialize, Serializer};

    pub fn serialize<S: Serializer>(all: impl IntoIterator<Item: Serialize>, output: S) -> Result<S::Ok, S::Error> {
        output.collect_seq(all.into_iter().map(|value| Part(Some(value))))
    }

    pub fn deserialize<'de, D: Deserializer<'de>, C>(input: D) -> Result<C, D::Error>
    where
        C: IntoIterator<Item: DeserializeOwned> + FromIterator<C::Item>,
    {
        Ok(Vec::<Part<C::Item>>::deserialize(input)?.into_iter().filter_map(|part| part.0).collect())
    }
}
