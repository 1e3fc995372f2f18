//! The settings on which all balancers must agree, in the form in which they are sent between machines. The `config`
//! crate lists them. These types never contain the value of a secret.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::document::{DocumentDigest, digest_of};

/// Maximum length of a [`SharedValue::Toml`]. That is enough for about 300 domains in `lb.allow`.
const TOML_BYTES_MAX: usize = 8000;

/// Maximum length of a [`SharedValue::Toml`] in the result of [`SharedSetting::brief`], and in messages.
const BRIEF_BYTES_MAX: usize = 300;

/// The name and value of a setting on which all balancers must agree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSetting {
    /// The setting's full name, such as `lb.acme.authority`.
    pub key: String,
    /// The value in use.
    pub value: SharedValue,
}

impl SharedSetting {
    /// Returns this setting in a short form that is enough to compare it between balancers: a long value is replaced by
    /// its digest.
    #[must_use]
    pub fn brief(&self) -> Self {
        let value = match &self.value {
            SharedValue::Toml(toml) if toml.len() > BRIEF_BYTES_MAX => SharedValue::Long(digest_of(toml.as_bytes())),
            other => other.clone(),
        };
        Self { key: self.key.clone(), value }
    }
}

/// The value of a shared setting. Values with the same meaning are equal, however the files spell them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SharedValue {
    /// The setting is not set, and has no default.
    Unset,
    /// The value as one line of TOML.
    Toml(String),
    /// The digest of a value that is not a secret, but too long to send.
    Long(DocumentDigest),
    /// The setting is set, and its value is a secret.
    Secret,
}

impl SharedValue {
    /// Creates a value that is not a secret from one line of TOML.
    #[must_use]
    pub fn public(toml: String) -> Self {
        if toml.len() > TOML_BYTES_MAX { Self::Long(digest_of(toml.as_bytes())) } else { Self::Toml(toml) }
    }

    /// Creates the value of a secret setting.
    #[must_use]
    pub fn secret(is_set: bool) -> Self {
        if is_set { Self::Secret } else { Self::Unset }
    }
}

/// Describes the value for a message. The value may come from the network, so it is truncated and its control
/// characters are replaced.
impl fmt::Display for SharedValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unset => f.write_str("not set"),
            Self::Toml(toml) => write!(f, "{:.BRIEF_BYTES_MAX$}", toml.replace(char::is_control, " ")),
            Self::Long([a, b, c, d, ..]) => {
                write!(f, "a long value (digest {:08x})", u32::from_be_bytes([*a, *b, *c, *d]))
            }
            Self::Secret => f.write_str("set"),
        }
    }
}
