//! The version of scrimp, and the error messages for a mismatch of versions.

use std::fmt::Display;

use crate::Failure;

/// The version of this program, such as `1.2.3`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Completes a message such as "it is ..." about an invitation, a key or a document whose format this version does not
/// know.
pub const NEWER: &str = concat!("from a newer version of scrimp than ", env!("CARGO_PKG_VERSION"));

/// The first release that runs more than 16 programs, and whose balancers read more than 32 workers of a node and
/// [large permissions](crate::invitation::Permissions::is_large).
pub const HIGHER_LIMITS_SINCE: (u64, u64) = (0, 11);

/// Returns whether `version` is from before the release `MAJOR.MINOR`. A malformed one is assumed to be newer.
pub fn is_before(version: impl Display, release: (u64, u64)) -> bool {
    semver::Version::parse(&version.to_string()).is_ok_and(|version| (version.major, version.minor) < release)
}

/// Returns an error that reports the `version` of the machine `peer` and this machine's version, and says which of them
/// to upgrade. A missing or malformed `version` is assumed to be newer.
pub fn mismatch(peer: impl Display, version: Option<impl Display>) -> Failure {
    let theirs = version.and_then(|version| semver::Version::parse(&version.to_string()).ok());
    let is_older = theirs.as_ref().zip(semver::Version::parse(VERSION).ok()).is_some_and(|(theirs, own)| *theirs < own);

    let theirs = match theirs.map(|theirs| theirs.to_string()) {
        Some(same) if same == VERSION => format!("another build of version {same}"),
        Some(other) => format!("version {other}"),
        None => "a newer version".to_owned(),
    };

    let machine = if is_older { peer.to_string() } else { "this machine".to_owned() };
    Failure::new(
        format!("{peer} runs {theirs} of scrimp, and this machine runs {VERSION}"),
        format!("upgrade {machine}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatch_names_both_versions_and_the_older_machine() {
        for (version, fix) in [("0.1.0-rc.1", "upgrade web-1"), ("100.0.0", "upgrade this machine")] {
            let failure = mismatch("web-1", Some(version));
            assert!(failure.description().contains(version) && failure.description().ends_with(VERSION));
            assert_eq!(failure.fix(), Some(fix));
        }
    }
}
