//! Verifies a parcel that arrives in pieces, with a constant amount of memory. This module does no I/O.

use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{Context, SHA256, SHA512};
use scrimp_model::name::SiteName;

use super::chain::Chain;
use super::deployers::Deployer;
use super::header::{HEADER_BYTES_MAX, Header, InvalidHeader, end_of_header};
use super::parcel::{Content, PARCEL_FORMAT, Payload, SMALL_PARCEL_BYTES_MAX, TEXT_BYTES_MAX};
use super::signature::Signature;
use crate::digest::Digest;

/// Maximum size of a parcel: an archive of 1 GiB, and its header.
pub const PARCEL_BYTES_MAX: u64 = (1 << 30) + HEADER_BYTES_MAX as u64;

/// The last second of the year 9999. A later time could not be displayed.
const TIME_MAX: u64 = 253_402_300_799;

/// Why a parcel is not trusted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The parcel is larger than [`PARCEL_BYTES_MAX`].
    #[error("the release has more than 1 GiB: leave out large files")]
    TooLarge,
    /// The variables or keys are too large.
    #[error("the file of variables or keys has more than {} KiB: shorten it", TEXT_BYTES_MAX / 1024)]
    TextTooLarge,
    /// The signature is not that of these bytes.
    #[error("the signature does not match, so the data has changed since it was signed: deploy again")]
    Changed,
    /// No list has the key with this fingerprint.
    #[error("the key {0} is not a deployer's: set `key` in deploy.conf, or let a deployer add it with --deployers")]
    UnknownKey(String),
    /// Only an earlier list has the key with this fingerprint.
    #[error("the key {0} is no longer a deployer's: deploy with another key")]
    RemovedKey(String),
    /// The parcel is signed for the cluster with this id.
    #[error("the data is signed for another cluster, whose id is {0}: deploy to this one")]
    OtherCluster(Digest),
    /// The parcel is signed for this other site.
    #[error("the data is signed for another site, {0}")]
    OtherSite(SiteName),
    /// The parcel is not of this expected kind.
    #[error("the data is not signed as {0}")]
    OtherKind(&'static str),
    /// The header is signed, but not valid.
    #[error(transparent)]
    Header(#[from] InvalidHeader),
}

/// Takes the bytes of a parcel, and shows none of them before [`Verifier::finish`] has verified all.
pub struct Verifier {
    signature: Signature,
    length: u64,
    /// The first bytes: the header of any parcel, and the payload of a small one.
    start: Vec<u8>,
    sha256: Context,
    sha512: Option<Context>,
    /// The hash of the payload, once the header has ended.
    payload: Option<Context>,
}

/// A parcel that a deployer has signed for this cluster, this site, and the kind `C`.
#[derive(Debug, Clone)]
pub struct Verified<C> {
    content: C,
    site: SiteName,
    time: SystemTime,
    digest: Digest,
    length: u64,
    signer: Deployer,
    signature: Signature,
}

impl Verifier {
    /// Begins to verify the parcel that has this signature.
    #[must_use]
    pub fn new(signature: Signature) -> Self {
        let sha512 = signature.uses_sha512().then(|| Context::new(&SHA512));
        Self { signature, length: 0, start: Vec::new(), sha256: Context::new(&SHA256), sha512, payload: None }
    }

    /// Takes the next bytes. After an error, [`Verifier::finish`] fails too.
    pub fn update(&mut self, bytes: &[u8]) -> Result<(), Refusal> {
        self.length = self.length.saturating_add(bytes.len() as u64);
        (self.length <= PARCEL_BYTES_MAX).ok_or(Refusal::TooLarge)?;

        self.sha256.update(bytes);
        if let Some(sha512) = &mut self.sha512 {
            sha512.update(bytes);
        }

        let before = self.start.len();
        self.start.extend(&bytes[..bytes.len().min(SMALL_PARCEL_BYTES_MAX - before)]);

        // The previous bytes can have ended with the first of the two line feeds.
        let searched = before.saturating_sub(1);
        if let Some(payload) = &mut self.payload {
            payload.update(bytes);
        } else if let Some(end) = end_of_header(&self.start[searched..]) {
            self.payload.insert(Context::new(&SHA256)).update(&bytes[searched + end - before..]);
        }
        Ok(())
    }

    /// Verifies the signature, the signer, the kind, the cluster and the site. A caller that has asked for a certain
    /// parcel must also compare [`Verified::digest`].
    pub fn finish<C: Content>(self, chain: &Chain, site: &SiteName) -> Result<Verified<C>, Refusal> {
        let digest = self.check_signature()?;
        let signer = chain.signer_of(&self.signature, digest)?.clone();

        let (mut header, rest) = open(&self.start, C::KIND)?;
        check_cluster(&mut header, chain)?;
        let signed_site: SiteName = header.required("site")?;
        if signed_site != *site {
            return Err(Refusal::OtherSite(signed_site));
        }

        let time = read_time(&mut header)?;
        let offset = self.start.len() - rest.len();
        let payload = Payload {
            parcel: &self.start,
            offset,
            length: self.length - offset as u64,
            digest: digest_of(self.payload.ok_or(InvalidHeader::Unterminated)?),
        };
        let content = C::read(&mut header, &payload)?;
        header.finish()?;

        Ok(Verified {
            content,
            site: signed_site,
            time,
            digest,
            length: self.length,
            signer,
            signature: self.signature,
        })
    }

    /// Checks that the key in the signature has signed all bytes, and returns their digest. That key could be
    /// anybody's.
    pub(super) fn check_signature(&self) -> Result<Digest, Refusal> {
        (self.length <= PARCEL_BYTES_MAX).ok_or(Refusal::TooLarge)?;

        let hash = self.sha512.as_ref().unwrap_or(&self.sha256).clone().finish();
        self.signature.covers(hash.as_ref()).ok_or(Refusal::Changed)?;
        Ok(digest_of(self.sha256.clone()))
    }
}

fn digest_of(sha256: Context) -> Digest {
    let mut digest = Digest([0; _]);
    digest.0.copy_from_slice(sha256.finish().as_ref());
    digest
}

/// Parses the header of a parcel that must be of this kind, and returns it with the bytes after it.
pub(super) fn open<'a>(parcel: &'a [u8], kind: &'static str) -> Result<(Header<'a>, &'a [u8]), Refusal> {
    let (mut header, rest) = Header::parse(parcel, PARCEL_FORMAT)?;
    (header.required::<String>("kind")? == kind).ok_or(Refusal::OtherKind(kind))?;
    Ok((header, rest))
}

/// Takes the key `cluster`, which must have the id of `chain`.
pub(super) fn check_cluster(header: &mut Header<'_>, chain: &Chain) -> Result<(), Refusal> {
    let cluster = header.required("cluster")?;
    (cluster == chain.cluster()).ok_or(Refusal::OtherCluster(cluster))
}

/// Takes the key `time`.
pub(super) fn read_time(header: &mut Header<'_>) -> Result<SystemTime, InvalidHeader> {
    let seconds: u64 = header.required("time")?;
    (seconds <= TIME_MAX).ok_or_else(|| InvalidHeader::value("time", "it is after the year 9999"))?;
    Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
}

impl<C: Content> Verified<C> {
    /// Verifies a parcel that is in memory, as [`Verifier::finish`] does.
    pub fn from_parcel(parcel: &[u8], signature: Signature, chain: &Chain, site: &SiteName) -> Result<Self, Refusal> {
        let mut verifier = Verifier::new(signature);
        verifier.update(parcel)?;
        verifier.finish(chain, site)
    }

    /// Checks that the parcel is still valid after its cluster's `chain` has grown.
    pub fn check(&self, chain: &Chain) -> Result<(), Refusal> {
        chain.signer_of(&self.signature, self.digest).map(drop)
    }

    /// Returns what the parcel says.
    pub fn content(&self) -> &C {
        &self.content
    }

    /// Returns the site for which it is signed.
    pub fn site(&self) -> &SiteName {
        &self.site
    }

    /// Returns when it was signed, by the deployer's clock. That is for display, and decides nothing.
    pub fn time(&self) -> SystemTime {
        self.time
    }

    /// Returns its address.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns its size in bytes, with the header.
    pub fn size(&self) -> u64 {
        self.length
    }

    /// Returns who has signed it.
    pub fn signer(&self) -> &Deployer {
        &self.signer
    }

    /// Returns the signature, which must be stored and sent with it.
    pub fn signature(&self) -> &Signature {
        &self.signature
    }
}
