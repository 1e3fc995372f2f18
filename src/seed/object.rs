//! The object that a balancer keeps in a seed store, so that other nodes find it.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use scrimp_model::name::NodeName;
use serde::{Deserialize, Serialize};

/// Maximum size of an object that is read. Objects that scrimp writes have a few hundred bytes.
pub const OBJECT_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of gossip addresses in a balancer's object in the seed store. Further ones are ignored.
pub const ADDRESSES_MAX: usize = 16;

/// The seed object of one balancer. Its JSON form:
/// `{"version":1,"node":"lb-1","addresses":["10.0.0.1:7377"],"epoch":1,"written_at":"2026-01-31T12:00:00Z"}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Wire", into = "Wire")]
pub struct SeedObject {
    /// The balancer's name. The file name is `NODE.json`.
    pub node: NodeName,
    /// The balancer's gossip addresses (IP and port): at least one, at most [`ADDRESSES_MAX`].
    pub addresses: Vec<SocketAddr>,
    /// Identifies the process of the balancer that wrote the object. It grows each time that balancer starts.
    pub epoch: u64,
    /// When the object was written, by the balancer's clock, in whole seconds.
    pub written_at: SystemTime,
}

impl SeedObject {
    /// Parses the object stored under the name of `node`. The content is untrusted.
    ///
    /// # Errors
    /// If the bytes are not a valid object of this node. The error says why.
    pub fn read(node: &NodeName, bytes: &[u8]) -> Result<Self, String> {
        if bytes.len() > OBJECT_BYTES_MAX {
            return Err(format!("larger than {} KiB", OBJECT_BYTES_MAX / 1024));
        }

        scrimp_model::wire::decode_stored::<serde::de::IgnoredAny>(bytes, 1)?;
        let object: Self = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;

        if object.node != *node {
            return Err(format!("the object is for another node, {}", object.node));
        }
        Ok(object)
    }

    /// Returns the JSON form.
    #[must_use]
    pub fn to_json(&self) -> Vec<u8> {
        // Serializing strings, numbers and a list cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns how long ago the object was written, or zero if the writer's clock is ahead of `now`.
    #[must_use]
    pub fn age(&self, now: SystemTime) -> Duration {
        now.duration_since(self.written_at).unwrap_or_default()
    }
}

/// The JSON form of a [`SeedObject`], before validation.
#[derive(Serialize, Deserialize)]
struct Wire {
    version: u32,
    node: NodeName,
    addresses: Vec<SocketAddr>,
    epoch: u64,
    written_at: String,
}

impl TryFrom<Wire> for SeedObject {
    type Error = String;

    fn try_from(wire: Wire) -> Result<Self, String> {
        if wire.version != 1 {
            return Err(format!("unknown format version {}; this scrimp reads version 1", wire.version));
        }

        let mut addresses = wire.addresses;
        addresses.retain(|address| {
            let ip = address.ip();
            address.port() != 0 && !ip.is_unspecified() && !ip.is_multicast()
        });
        addresses.truncate(ADDRESSES_MAX);
        if addresses.is_empty() {
            return Err("the object has no usable address".to_owned());
        }

        let written_at = humantime::parse_rfc3339(&wire.written_at)
            .map_err(|_| "written_at is not a time like 2026-01-31T12:00:00Z".to_owned())?;
        Ok(Self { node: wire.node, addresses, epoch: wire.epoch, written_at })
    }
}

impl From<SeedObject> for Wire {
    fn from(object: SeedObject) -> Self {
        Self {
            version: 1,
            node: object.node,
            addresses: object.addresses,
            epoch: object.epoch,
            written_at: humantime::format_rfc3339_seconds(object.written_at).to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> NodeName {
        "lb-1".parse().unwrap()
    }

    #[test]
    fn json_form_matches_the_documented_one() {
        let object = SeedObject {
            node: node(),
            addresses: vec!["10.0.0.1:7377".parse().unwrap(), "[2001:db8::1]:7377".parse().unwrap()],
            epoch: 7,
            written_at: humantime::parse_rfc3339("2026-01-31T12:00:00Z").unwrap(),
        };
        let json = r#"{"version":1,"node":"lb-1","addresses":["10.0.0.1:7377","[2001:db8::1]:7377"],"epoch":7,"written_at":"2026-01-31T12:00:00Z"}"#;

        assert_eq!(String::from_utf8(object.to_json()).unwrap(), json);
        assert_eq!(SeedObject::read(&node(), json.as_bytes()).unwrap(), object);

        let more = json.replace("\"epoch\"", "\"later\":{\"x\":[1]},\"epoch\"");
        assert_eq!(SeedObject::read(&node(), more.as_bytes()).unwrap(), object, "unknown fields are ignored");
    }

    #[test]
    fn invalid_objects_are_refused() {
        let good = r#"{"version":1,"node":"lb-1","addresses":["10.0.0.1:7377"],"epoch":7,"written_at":"2026-01-31T12:00:00Z"}"#;
        SeedObject::read(&node(), good.as_bytes()).unwrap();

        for (from, to) in [
            ("\"version\":1", "\"version\":2"),
            ("lb-1", "lb-2"),
            ("lb-1", "../lb-1"),
            ("10.0.0.1:7377", "10.0.0.1"),
            ("10.0.0.1:7377", "10.0.0.1:0"),
            ("10.0.0.1:7377", "0.0.0.0:7377"),
            ("10.0.0.1:7377", "224.0.0.1:7377"),
            ("\"10.0.0.1:7377\"", ""),
            ("2026-01-31T12:00:00Z", "yesterday"),
            ("\"epoch\":7", "\"epoch\":7,\"epoch\":8"),
            ("\"epoch\":7", "\"epoch\":-1"),
            ("}", ""),
            ("{", "\u{feff}{"),
            (good, "<html>not found</html>"),
            (good, ""),
        ] {
            let bad = good.replace(from, to);
            assert!(SeedObject::read(&node(), bad.as_bytes()).is_err(), "{bad}");
        }

        let huge = format!("{good}{}", " ".repeat(OBJECT_BYTES_MAX));
        assert!(SeedObject::read(&node(), huge.as_bytes()).unwrap_err().contains("64 KiB"));
    }

    #[test]
    fn addresses_beyond_the_limit_are_ignored() {
        let list: Vec<String> = (1..=40).map(|last| format!("\"10.0.0.{last}:7377\"")).collect();
        let json = format!(
            r#"{{"version":1,"node":"lb-1","addresses":[{}],"epoch":7,"written_at":"2026-01-31T12:00:00Z"}}"#,
            list.join(",")
        );
        assert_eq!(SeedObject::read(&node(), json.as_bytes()).unwrap().addresses.len(), ADDRESSES_MAX);
    }

    #[test]
    fn format_of_a_seed() {
        use scrimp_model::testing::{Growth, check_format};
        let object = SeedObject {
            node: "lb".parse().unwrap(),
            addresses: vec![([10, 0, 0, 1], 7377).into()],
            epoch: 5,
            written_at: SystemTime::UNIX_EPOCH,
        };
        check_format("seed.json", Growth::Json, object.to_json(), |json| SeedObject::read(&object.node, json).ok());
    }
}
