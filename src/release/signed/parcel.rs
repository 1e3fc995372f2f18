//! What the parcels of a site contain. This module does no I/O.

use std::fmt;

use super::header::{HEADER_BYTES_MAX, Header, InvalidHeader};
use super::verifier::Refusal;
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

/// A kind of parcel that belongs to a site: [`Code`], [`Variables`] or [`Deletion`].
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
    /// The site file's path in the archive. It is relative and has no `..`, but the archive can have a link there.
    pub site_file: String,
    /// The position in the parcel at which the tar.gz begins. It ends with the parcel.
    pub archive_offset: u64,
    /// The digest of the archive and the settings above. It is the same for a deploy that changes nothing.
    pub identity: Digest,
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
        let all =
            format!("{commit}\n{machines}\n{site_file}\n{}\n{}", migrate.as_deref().unwrap_or(""), payload.digest);

        let (archive_offset, identity) = (payload.offset as u64, Digest::of(all.as_bytes()));
        Ok(Self { commit, machines, migrate, site_file, archive_offset, identity })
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
