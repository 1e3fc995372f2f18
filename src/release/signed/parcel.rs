//! What the parcels of a site contain. This module does no I/O.

use std::fmt;
use std::time::Duration;

use scrimp_model::name::SiteName;
use serde::{Deserialize, Serialize};

use super::chain::Chain;
use super::header::{HEADER_BYTES_MAX, Header, InvalidHeader};
use super::signature::Signature;
use super::verifier::{Refusal, Verified};
use crate::digest::Digest;
use crate::selector::Selector;

/// The first line of a parcel.
pub(super) const PARCEL_FORMAT: &str = "scrimp-parcel 1";

/// Maximum size of a file with variables or keys. Variables may take 128 KiB, and UTF-16 doubles that.
pub(super) const TEXT_BYTES_MAX: usize = 256 * 1024;

/// Maximum size of a parcel that is not code.
pub(super) const SMALL_PARCEL_BYTES_MAX: usize = HEADER_BYTES_MAX + TEXT_BYTES_MAX;

/// Maximum length of the site file's path.
const PATH_BYTES_MAX: usize = 255;

/// The longest `deadline`. A deploy can wait for it twice, and must still end within the time limit of a job.
pub const DEADLINE_MAX: Duration = Duration::from_mins(15);

/// A kind of parcel that belongs to a site: [`Code`], [`Machines`], [`Variables`] or [`Deletion`].
pub trait Content: Sized {
    /// The value of the key `kind`.
    const KIND: &'static str;

    /// Takes the keys of this kind. No other module can name the arguments, so none can call or implement this.
    #[doc(hidden)]
    fn read(header: &mut Header<'_>, payload: &Payload<'_>) -> Result<Self, Refusal>;
}

/// What a verifier knows of a payload.
pub struct Payload<'a> {
    /// The whole parcel, or its start if it is large.
    pub(super) parcel: &'a [u8],
    pub(super) offset: usize,
    pub(super) length: u64,
    pub(super) digest: Digest,
}

/// A site's files, and where and how they run.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Code {
    /// The commit's id, with 12 to 64 hexadecimal digits.
    pub commit: String,
    /// The machines that run the site.
    pub machines: Selector,
    /// The migration, for `sh -ec`.
    pub migrate: Option<String>,
    /// How long a new program may take to respond, and then the open requests to finish, if not as long as by default.
    pub deadline: Option<Duration>,
    /// Whether the code must not run without variables.
    pub needs_variables: bool,
    /// The site file's path in the archive. It is relative and has no `..`, but the archive can have a link there.
    pub site_file: String,
    /// The position in the parcel at which the tar.gz begins. It ends with the parcel.
    pub archive_offset: u64,
    /// The digest of the files and of their settings in `deploy.conf`. It is the same for a deploy that changes nothing.
    pub identity: Digest,
}

/// The machines that run a site. Any other may remove it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Machines(pub Selector);

/// A parcel of [`Machines`] in a record. Nothing in it is verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMachines {
    pub(super) parcel: String,
    pub(super) signature: Signature,
}

/// A site's variables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Variables {
    parcel: Secret,
    offset: usize,
}

/// The order to remove a site from all machines.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deletion;

/// Bytes with the values of variables, which `Debug` hides.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl Payload<'_> {
    /// Returns a payload that must be small enough to stay in memory.
    pub(super) fn text(&self) -> Result<&[u8], Refusal> {
        (self.length <= TEXT_BYTES_MAX as u64).ok_or(Refusal::TextTooLarge)?;
        Ok(&self.parcel[self.offset..])
    }
}

/// Takes the key `deadline`.
pub(super) fn read_deadline(header: &mut Header<'_>) -> Result<Option<Duration>, InvalidHeader> {
    let Some(text) = header.optional::<String>("deadline")? else { return Ok(None) };
    match humantime::parse_duration(&text) {
        Ok(deadline) if (Duration::from_secs(1)..=DEADLINE_MAX).contains(&deadline) => Ok(Some(deadline)),
        _ => Err(InvalidHeader::value("deadline", "write a duration from 1s to 15m in deploy.conf, such as 2m")),
    }
}

impl Content for Code {
    const KIND: &'static str = "code";

    fn read(header: &mut Header<'_>, payload: &Payload<'_>) -> Result<Self, Refusal> {
        let commit: String = header.required("commit")?;
        let is_commit = (12..=64).contains(&commit.len()) && commit.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_commit.ok_or_else(|| InvalidHeader::value("commit", "expected 12 to 64 hexadecimal digits"))?;

        let site_file: String = header.required("site-file")?;
        let is_inside =
            site_file.len() <= PATH_BYTES_MAX && site_file.split('/').all(|name| !matches!(name, "" | ".."));
        is_inside.ok_or_else(|| InvalidHeader::value("site-file", "write a short path inside the site's directory"))?;

        let machines: Selector = header.required("machines")?;
        let migrate: Option<String> = header.optional("migrate")?;
        let deadline = read_deadline(header)?;
        let needs_variables = header.optional("needs-variables")?.unwrap_or_default();

        let files = header.optional::<String>("tree")?.unwrap_or_else(|| payload.digest.to_string());
        let (command, millis) = (migrate.as_deref().unwrap_or(""), deadline.unwrap_or_default().as_millis());
        let all = format!("{commit}\n{machines}\n{site_file}\n{command}\n{millis}\n{files}");

        let (archive_offset, identity) = (payload.offset as u64, Digest::of(all.as_bytes()));
        Ok(Self { commit, machines, migrate, deadline, needs_variables, site_file, archive_offset, identity })
    }
}

impl Content for Machines {
    const KIND: &'static str = "machines";

    fn read(header: &mut Header<'_>, payload: &Payload<'_>) -> Result<Self, Refusal> {
        (payload.length == 0).ok_or_else(|| InvalidHeader::value("kind", "the machines have no payload"))?;
        Ok(Self(header.required("machines")?))
    }
}

impl StoredMachines {
    /// Returns the address of the parcel.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of(self.parcel.as_bytes())
    }

    /// Returns the machines, if a deployer has signed them for `site`.
    pub fn verify(&self, chain: &Chain, site: &SiteName) -> Result<Selector, Refusal> {
        let verified = Verified::<Machines>::from_parcel(self.parcel.as_bytes(), self.signature.clone(), chain, site)?;
        Ok(verified.content().0.clone())
    }
}

impl Variables {
    /// Returns the file `SITE.env` as the deployer had it. Nothing has decoded or parsed it yet.
    #[must_use]
    pub fn file(&self) -> &[u8] {
        &self.parcel.0[self.offset..]
    }

    /// Returns the whole parcel, to store or send it.
    #[must_use]
    pub fn parcel(&self) -> &[u8] {
        &self.parcel.0
    }
}

impl Content for Variables {
    const KIND: &'static str = "variables";

    fn read(header: &mut Header<'_>, payload: &Payload<'_>) -> Result<Self, Refusal> {
        header.required::<Digest>("nonce")?;
        payload.text()?;
        Ok(Self { parcel: Secret(payload.parcel.to_vec()), offset: payload.offset })
    }
}

impl Content for Deletion {
    const KIND: &'static str = "deletion";

    fn read(_: &mut Header<'_>, payload: &Payload<'_>) -> Result<Self, Refusal> {
        if payload.length == 0 {
            Ok(Self)
        } else {
            Err(InvalidHeader::value("kind", "a deletion has no payload").into())
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
