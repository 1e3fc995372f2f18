//! The messages of a session between an applier and a balancer. This module does no I/O.
//!
//! Each message has the whole state of its sender, and replaces the one before. Its frame is a length of four bytes,
//! big-endian, and JSON. That JSON only grows: unknown fields are ignored, and unknown variants become `Unknown`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use scrimp_model::name::SiteName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::record::{Id, Release};
use super::sealed::Sealed;
use crate::digest::Digest;

/// Maximum length of a message's JSON.
pub const BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of sites on one machine.
pub(super) const SITES_MAX: usize = 256;

/// Maximum number of parcels in a report.
pub(super) const PARCELS_MAX: usize = SITES_MAX * 12;

/// Time for which a machine keeps a lease after the last orders of its balancer.
pub(super) const LEASE: Duration = Duration::from_secs(45);

/// Maximum length of a [`Text`].
const TEXT_BYTES_MAX: usize = 4096;

/// Maximum number of lines in an [`Output`].
const OUTPUT_LINES_MAX: usize = 40;

/// Why a message cannot be sent or read. The session must end.
#[derive(Debug, thiserror::Error)]
pub enum InvalidMessage {
    /// The message exceeds [`BYTES_MAX`].
    #[error("a message about releases is too large")]
    TooLarge,
    /// The bytes are no message.
    #[error("a message about releases is damaged")]
    Damaged(#[from] serde_json::Error),
}

/// Returns the frame of a message.
///
/// # Errors
/// If the message is too large.
pub fn encode(message: &impl Serialize) -> Result<Vec<u8>, InvalidMessage> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).ok().filter(|_| json.len() <= BYTES_MAX).ok_or(InvalidMessage::TooLarge)?;
    Ok([&length.to_be_bytes()[..], &json].concat())
}

/// Reads the first message in `bytes`, with the length of its frame. Returns `None` if bytes are missing.
///
/// # Errors
/// If the message is damaged, or announces too many bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<Option<(T, usize)>, InvalidMessage> {
    let Some((prefix, rest)) = bytes.split_first_chunk::<4>() else { return Ok(None) };
    let length = usize::try_from(u32::from_be_bytes(*prefix)).ok().filter(|length| *length <= BYTES_MAX);

    let Some(json) = rest.get(..length.ok_or(InvalidMessage::TooLarge)?) else { return Ok(None) };
    Ok(Some((serde_json::from_slice(json)?, prefix.len() + json.len())))
}

/// What an applier tells each balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub(super) sites: BTreeMap<SiteName, SiteReport>,
    /// The parcels that the machine can give back.
    pub(super) parcels: BTreeSet<Digest>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SiteReport {
    pub record: Option<Sealed>,
    pub installed: Installed,
    /// The generation of the last rollout that the machine took part in, which may have committed unseen.
    pub promised: u64,
    pub lease: Option<Lease>,
    /// Why the machine cannot follow its record.
    pub fault: Option<Fault>,
    /// Whether a job is running.
    pub is_working: bool,
    /// Whether the machine has had its first release.
    pub is_admitted: bool,
    /// Whether a user has deleted the site on this machine since the last deploy.
    pub is_stopped: bool,
    /// Whether the installed release is out of rotation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_withdrawn: bool,
}

/// What a machine runs under the name of a site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Installed {
    /// The machine does not have the site.
    #[default]
    Nothing,
    /// A user has deployed the site with `scrimp deploy`.
    ByHand {
        /// Whether the site has variables.
        has_variables: bool,
    },
    /// The applier has activated a release.
    Release {
        /// The id of the release.
        id: Id,
    },
    /// A state of a later version.
    #[serde(other)]
    Unknown,
}

impl Installed {
    /// Returns the id of the release, if it is one.
    #[must_use]
    pub fn release(self) -> Option<Id> {
        if let Self::Release { id } = self { Some(id) } else { None }
    }
}

/// The grant of a site to a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lease {
    pub rollout: Id,
    pub ticket: u64,
    pub reached: Reached,
    #[serde(default)]
    pub output: Output,
}

/// The last lines that the jobs of a lease have printed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Output {
    /// The number of all lines so far.
    pub count: u64,
    lines: VecDeque<Text>,
}

impl Output {
    pub(super) fn push(&mut self, line: Text) {
        self.count += 1;
        self.lines.push_back(line);
        if self.lines.len() > OUTPUT_LINES_MAX {
            self.lines.pop_front();
        }
    }

    /// Returns the lines that follow the first `seen`, as far as they are kept.
    pub(super) fn after(&self, seen: u64) -> Vec<Text> {
        let new = usize::try_from(self.count.saturating_sub(seen)).unwrap_or(usize::MAX).min(OUTPUT_LINES_MAX);
        self.lines.iter().skip(self.lines.len().saturating_sub(new)).cloned().collect()
    }
}

/// How far a machine has come in a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub(super) enum Reached {
    Locked,
    Held,
    Staged {
        is_seamless: bool,
    },
    Active,
    Failed {
        fault: Fault,
    },
    #[serde(other)]
    Unknown,
}

/// Why a machine cannot run a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Fault {
    /// A job has failed. Neither text may have the value of a variable.
    Job {
        /// What went wrong.
        message: Text,
        /// What the user can do.
        fix: Option<Text>,
    },
    /// The site was deployed by hand with variables, and the release has none.
    WouldLoseVariables,
    /// A user has run `scrimp delete` on the machine during the rollout.
    Stopped,
    /// The order cannot be executed by this version, or was executed before.
    InvalidOrder,
    /// A fault of a later version.
    #[serde(other)]
    Unknown,
}

/// A text from a machine. It has a limited length, and no control characters but line breaks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String")]
pub struct Text(String);

impl Text {
    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<String> for Text {
    fn from(text: String) -> Self {
        let start = &text[..text.floor_char_boundary(TEXT_BYTES_MAX)];
        Self(start.replace(|character: char| character.is_control() && character != '\n', " "))
    }
}

/// What a balancer tells one applier.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Orders {
    pub(super) sites: BTreeMap<SiteName, SiteOrder>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SiteOrder {
    /// The digest of the machine's record, as the balancer knows it. `record` and `withdraw` apply only while that is
    /// true. So a balancer replaces no record that it has not compared with its own, and a machine need not rank any.
    pub seen: Option<Digest>,
    pub record: Option<Sealed>,
    /// Whether the machine must stop serving an outdated release, because others serve the current one.
    pub withdraw: bool,
    pub claim: Option<Claim>,
}

/// A rollout's request for a lease, and its order under that lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    pub rollout: Id,
    /// Tells this claim from one that the rollout has given up while it waited.
    pub ticket: u64,
    /// A value that changes in time to renew the lease.
    pub beat: u64,
    pub step: Step,
    /// The generation that the rollout will write, once it is chosen.
    pub generation: Option<u64>,
    pub release: Option<Release>,
    /// For a site with a fixed port, the number of machines that were told to activate the release before this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub(super) enum Step {
    /// Asks for the lease. No other step gets one, so a rollout cannot continue on a machine that has left it.
    Lock,
    /// Keeps the lease, while the machine follows its record.
    Hold,
    Stage,
    Activate {
        migrate: bool,
        watch: Option<Duration>,
    },
    #[serde(other)]
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_returns_each_kept_line_once() {
        let mut output = Output::default();
        (1..=50).for_each(|number| output.push(number.to_string().into()));

        assert_eq!(output.after(48), ["49", "50"].map(|line| Text::from(line.to_owned())));
        assert_eq!([0, 50, u64::MAX].map(|seen| output.after(seen).len()), [OUTPUT_LINES_MAX, 0, 0]);
    }
}
