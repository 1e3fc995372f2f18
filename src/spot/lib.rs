//! Termination notices: warnings that this machine will soon be stopped, moved or paused, for example by a spot
//! interruption or host maintenance.
//!
//! AWS, Google Cloud and Azure announce these events in their instance metadata services. Elsewhere, a file can
//! announce them.
//!
//! ```text
//!  metadata service or file ──watch──► Heard ──Notice──► Planner ──Reaction──► the node
//! ```
//!
//! `watch.rs` polls the source, through the HTTP client in `endpoint.rs`. `responses.rs` parses the responses.
//! [`Planner`] (`planner.rs`) decides whether the node drains or reduces its weight. [`PublicAddress`] queries the same
//! services for the public address of the machine.

mod endpoint;
mod planner;
mod public_address;
mod responses;
mod watch;

use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

pub use endpoint::Endpoint;
pub use planner::{Planner, can_hand_over};
pub use public_address::{PublicAddress, droplet_anchor};
pub use watch::{PollResults, watch};

/// The setting `node.notices`, which says where to watch for termination notices, combined with the environment
/// variables that affect it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Setting {
    /// Watch nothing.
    Off,
    /// Detect the cloud from this machine's firmware (DMI), and watch its metadata service.
    Auto {
        /// Whether the EC2 metadata service may be used. `AWS_EC2_METADATA_DISABLED` forbids it.
        may_ask_aws: bool,
    },
    /// Watch this source.
    From(Source),
}

/// Where termination notices for this machine come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A cloud's metadata service.
    Cloud(Cloud, Endpoint),
    /// A metadata service whose cloud is detected by probing it.
    AnyCloud(Endpoint),
    /// A file whose existence acts as a termination notice.
    File(PathBuf),
}

/// A cloud whose termination notices scrimp understands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cloud {
    /// Amazon EC2.
    Aws,
    /// Google Compute Engine.
    Gcp,
    /// Microsoft Azure.
    Azure,
}

impl Setting {
    /// Returns the source to watch, or `None` if there is none. May read `/sys/class/dmi/id`, but does no network I/O.
    #[must_use]
    pub fn source(&self) -> Option<Source> {
        match self {
            Self::Off => None,
            Self::From(source) => Some(source.clone()),
            Self::Auto { may_ask_aws } => {
                let cloud = responses::cloud_of_machine(watch::read_firmware)?;
                let is_forbidden = cloud == Cloud::Aws && !may_ask_aws;
                if is_forbidden { None } else { Some(Source::Cloud(cloud, Endpoint::default())) }
            }
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cloud(cloud, endpoint) => write!(f, "{} at {endpoint}", cloud.name()),
            Self::AnyCloud(endpoint) => write!(f, "the metadata service at {endpoint}"),
            Self::File(path) => path.display().fmt(f),
        }
    }
}

impl Cloud {
    /// Returns the cloud's name for messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Aws => "AWS",
            Self::Gcp => "Google Cloud",
            Self::Azure => "Azure",
        }
    }
}

/// A warning that this machine will be stopped, moved or paused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The announced event.
    pub event: Event,
    /// A description of the event, such as `AWS stops this machine`. [`Notice::sentence`] appends time and reason.
    pub text: String,
    /// When the event happens. `None` means soon: the source gives no time.
    pub at: Option<SystemTime>,
    /// The human-readable reason, such as `spot instance`. May be empty.
    pub reason: String,
}

/// What a termination notice says will happen to this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The machine stops, restarts or moves. All its processes are terminated.
    Stop,
    /// The machine will be paused for some seconds, or the cloud warns of an elevated risk that it will be stopped.
    Disturbance,
}

impl Notice {
    /// Describes the notice in a sentence without a final period: `AWS stops this machine at 12:03:10 UTC (spot
    /// instance)`.
    #[must_use]
    pub fn sentence(&self, now: SystemTime) -> String {
        let at = self.at.map_or_else(String::new, |at| format!(" at {}", format_time(at, now)));
        let reason = if self.reason.is_empty() { String::new() } else { format!(" ({})", self.reason) };
        format!("{}{at}{reason}", self.text)
    }
}

/// Formats a time in UTC. The date is included only if the time is at least 12 hours away from `now`.
fn format_time(at: SystemTime, now: SystemTime) -> String {
    const HALF_A_DAY: Duration = Duration::from_hours(12);
    let distance = at.duration_since(now).unwrap_or_else(|error| error.duration());

    // Split the date from the time of day. `Time` prints RFC 3339: 2026-12-18T12:03:10Z.
    let text = scrimp_sys::time::Time::from(at).to_string();
    match text.trim_end_matches('Z').split_once('T') {
        Some((_, time)) if distance < HALF_A_DAY => format!("{time} UTC"),
        Some((date, time)) => format!("{time} UTC on {date}"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn sentence_has_time_and_reason() {
        let at = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let text = "AWS stops this machine".to_owned();
        let notice = Notice { event: Event::Stop, text, at: Some(at), reason: "spot instance".to_owned() };

        let soon = notice.sentence(at - Duration::from_secs(120));
        assert_eq!(soon, "AWS stops this machine at 08:00:00 UTC (spot instance)");

        let later = notice.sentence(at - Duration::from_hours(48));
        assert_eq!(later, "AWS stops this machine at 08:00:00 UTC on 2027-01-15 (spot instance)");

        let vague = Notice { at: None, reason: String::new(), ..notice };
        assert_eq!(vague.sentence(at), "AWS stops this machine");
    }
}
