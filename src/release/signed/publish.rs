//! The protocol between the deploy script and `scrimp publish`. This module does no I/O.
//!
//! The caller owns the streams from which a request is read, and to which its code is written.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::Duration;

use scrimp_model::name::SiteName;

use super::chain::{Chain, ChainError, KEEPS_MAX};
use super::header::{HEADER_BYTES_MAX, Header, InvalidHeader};
use super::parcel::{
    Code, Content, Deletion, SMALL_PARCEL_BYTES_MAX, Secret, StoredMachines, TEXT_BYTES_MAX, Variables, read_deadline,
};
use super::signature::{InvalidSignature, SIGNATURE_BYTES_MAX, Signature};
use super::verifier::{PARCEL_BYTES_MAX, Refusal, Verified, Verifier};
use crate::digest::Digest;
use crate::selector::Selector;

/// The first line of a request.
const REQUEST_FORMAT: &str = "scrimp-publish 1";

/// Maximum size of the line before a part.
const PART_LINE_BYTES_MAX: u64 = 64;

/// Maximum size of the part `machines`, which goes into a record.
const MACHINES_BYTES_MAX: u64 = 8 * 1024;

/// The size of the pieces in which code is copied.
const PIECE_BYTES: usize = 64 * 1024;

/// A complete request. A deployer of the newest list has signed each parcel in it.
#[derive(Debug)]
pub enum Request {
    /// The first call, which wants a [`reply`]. Nothing in it is signed.
    Ask {
        /// The site. It is absent before a change of the deployers, and only then the reply needs digests to keep.
        site: Option<SiteName>,
        /// The machines of the deploy that follows, so that it can be refused before its build.
        machines: Option<Selector>,
    },
    /// New code. Its parcel has been written to the caller's stream.
    Deploy {
        /// The code.
        code: Box<Verified<Code>>,
        /// Its `machines`, signed on their own.
        machines: Box<StoredMachines>,
        /// What came of the file `SITE.env`.
        variables: DeployVariables,
        /// The value of `--watch`.
        watch: Option<Duration>,
    },
    /// New variables for the code that is running.
    Env {
        /// The variables.
        variables: Box<Verified<Variables>>,
        /// The value of `--watch`.
        watch: Option<Duration>,
    },
    /// The removal of a site.
    Delete {
        /// The deletion.
        deletion: Box<Verified<Deletion>>,
        /// Its parcel.
        parcel: Vec<u8>,
    },
    /// A new list of deployers. This is the caller's chain with that list appended.
    Deployers(Box<Chain>),
}

/// The variables that come with code.
#[derive(Debug)]
pub enum DeployVariables {
    /// The deployer has no `SITE.env`. The cluster's variables stay.
    Absent,
    /// The cluster's variables stay. This unsigned file serves only to tell the user in which names it differs.
    Local(Secret),
    /// The reply said that the site has no release. If it has one by now, these must not replace its variables.
    First(Box<Verified<Variables>>),
    /// The deployer has asked for these with `--env`.
    Replace(Box<Verified<Variables>>),
}

/// What a new list of deployers must keep valid: the current releases and the deletions.
#[derive(Debug, Default)]
pub struct Keeps {
    /// Their parcels.
    pub parcels: BTreeSet<Digest>,
    /// A line about each, for the user.
    pub lines: Vec<String>,
}

/// Why a request is refused.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The input has failed.
    #[error("cannot read the request: {0}")]
    Read(io::Error),
    /// The stream for the code has failed, as on a full disk.
    #[error("cannot store the release: {0}")]
    Write(io::Error),
    /// The input ends early.
    #[error("the request is incomplete: run the deploy script, which sends one to this command")]
    Incomplete,
    /// The input has something else in place of this part.
    #[error("the request lacks `{0}`: use the deploy script of this version of scrimp")]
    Expected(&'static str),
    /// The request's own header is not valid.
    #[error(transparent)]
    Header(#[from] InvalidHeader),
    /// A signature is malformed.
    #[error(transparent)]
    Signature(#[from] InvalidSignature),
    /// A parcel is not trusted.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The new list of deployers is not trusted.
    #[error(transparent)]
    Chain(#[from] ChainError),
}

/// Returns the reply to [`Request::Ask`].
pub fn reply(chain: &Chain, is_released: bool, has_variables: bool, keeps: &Keeps) -> Result<String, ChainError> {
    (keeps.parcels.len() <= KEEPS_MAX).ok_or(ChainError::TooManyKeeps)?;

    let (cluster, number, newest) = (chain.cluster(), chain.number(), chain.anchor());
    let [released, variables] = [is_released, has_variables].map(|is_true| if is_true { "yes" } else { "no" });
    let about = keeps.lines.iter().map(|line| format!("about {}\n", line.replace(char::is_control, " ")));
    let keeps: String = keeps.parcels.iter().map(|digest| format!("keep {digest}\n")).chain(about).collect();
    Ok(format!(
        "scrimp-reply 1\ncluster {cluster}\nreleased {released}\nvariables {variables}\nnumber {number}\n\
         newest {newest}\n{keeps}end\n"
    ))
}

/// Reads a request, and verifies it against `chain`.
///
/// The parcel of code is copied to `code` while it arrives. After an error, the caller must discard those bytes.
pub fn read_request(input: impl Read, chain: &Chain, code: impl Write) -> Result<Request, RequestError> {
    let mut reader = Reader { input: BufReader::with_capacity(PIECE_BYTES, input), chain };
    let text = reader.header()?;
    let (mut header, _) = Header::parse(&text, REQUEST_FORMAT)?;

    let request = match header.required::<String>("action")?.as_str() {
        "ask" => {
            read_watch(&mut header)?;
            read_deadline(&mut header)?;
            Request::Ask { site: header.optional("site")?, machines: header.optional("machines")? }
        }
        "deploy" => reader.deploy(&header.required("site")?, read_watch(&mut header)?, code)?,
        "env" => {
            let (site, watch) = (header.required("site")?, read_watch(&mut header)?);
            let part = reader.part()?.named("variables")?;
            Request::Env { variables: reader.verified(&part, &site)?.0, watch }
        }
        "delete" => {
            let part = reader.part()?.named("deletion")?;
            let (deletion, parcel) = reader.verified(&part, &header.required("site")?)?;
            Request::Delete { deletion, parcel }
        }
        "deployers" => reader.deployers()?,
        _ => return Err(InvalidHeader::value("action", "it is unknown, so upgrade scrimp on this machine").into()),
    };

    header.finish()?;
    (reader.line(PART_LINE_BYTES_MAX)? == b"end\n").ok_or(RequestError::Expected("end"))?;
    Ok(request)
}

/// Takes the key `watch`, with the limits of `scrimp deploy --watch`.
fn read_watch(header: &mut Header<'_>) -> Result<Option<Duration>, InvalidHeader> {
    let Some(text) = header.optional::<String>("watch")? else { return Ok(None) };
    match humantime::parse_duration(&text) {
        Ok(watch) if (Duration::from_millis(1)..=Duration::from_hours(24)).contains(&watch) => Ok(Some(watch)),
        _ => Err(InvalidHeader::value("watch", "write a duration from 1ms to 24h, as in --watch 30s")),
    }
}

/// The line before a part. A malformed line gives the default, whose name no caller expects.
#[derive(Default)]
struct Part {
    name: String,
    signature_bytes: u64,
    bytes: u64,
}

impl Part {
    fn parse(line: &[u8]) -> Option<Self> {
        let words: Vec<&str> = str::from_utf8(line).ok()?.strip_suffix('\n')?.split(' ').collect();
        let [name, signature_bytes, bytes] = words[..] else { return None };
        Some(Self { name: name.to_owned(), signature_bytes: signature_bytes.parse().ok()?, bytes: bytes.parse().ok()? })
    }

    fn named(self, name: &'static str) -> Result<Self, RequestError> {
        if self.name == name { Ok(self) } else { Err(RequestError::Expected(name)) }
    }
}

struct Reader<'a, R> {
    input: BufReader<R>,
    chain: &'a Chain,
}

impl<R: Read> Reader<'_, R> {
    fn deploy(&mut self, site: &SiteName, watch: Option<Duration>, code: impl Write) -> Result<Request, RequestError> {
        let part = self.part()?;
        let variables = match part.name.as_str() {
            "variables" => DeployVariables::Replace(self.verified(&part, site)?.0),
            "first-variables" => DeployVariables::First(self.verified(&part, site)?.0),
            "local-variables" if part.signature_bytes == 0 => {
                DeployVariables::Local(Secret(self.text(part.bytes, TEXT_BYTES_MAX)?))
            }
            _ => DeployVariables::Absent,
        };

        let part = if matches!(variables, DeployVariables::Absent) { part } else { self.part()? };
        let machines = Box::new(self.machines(&part.named("machines")?)?);
        let selector = machines.verify(self.chain, site)?;

        let part = self.part()?.named("code")?;
        let code = Box::new(self.code(&part, site, code)?);
        (selector == code.content().machines).ok_or_else(|| InvalidHeader::value("machines", "the code has others"))?;
        Ok(Request::Deploy { code, machines, variables, watch })
    }

    fn machines(&mut self, part: &Part) -> Result<StoredMachines, RequestError> {
        let signature = self.signature(part)?;
        (part.bytes <= MACHINES_BYTES_MAX).ok_or_else(|| InvalidHeader::value("machines", "it is too long"))?;
        let parcel = String::from_utf8(self.bytes(part.bytes)?).map_err(|_| Refusal::Changed)?;
        Ok(StoredMachines { parcel, signature })
    }

    fn code(&mut self, part: &Part, site: &SiteName, mut copy: impl Write) -> Result<Verified<Code>, RequestError> {
        (part.bytes <= PARCEL_BYTES_MAX).ok_or(Refusal::TooLarge)?;
        let mut verifier = Verifier::new(self.signature(part)?);

        let mut left = part.bytes;
        while left > 0 {
            let piece = self.bytes(left.min(PIECE_BYTES as u64))?;
            verifier.update(&piece)?;
            copy.write_all(&piece).map_err(RequestError::Write)?;
            left -= piece.len() as u64;
        }

        copy.flush().map_err(RequestError::Write)?;
        Ok(verifier.finish(self.chain, site)?)
    }

    fn deployers(&mut self) -> Result<Request, RequestError> {
        let part = self.part()?.named("deployers")?;
        let signature = self.signature(&part)?;

        let mut chain = self.chain.clone();
        chain.append(&self.text(part.bytes, SMALL_PARCEL_BYTES_MAX)?, signature)?;
        Ok(Request::Deployers(Box::new(chain)))
    }

    /// Reads and verifies a small parcel. Also returns its bytes.
    fn verified<C: Content>(
        &mut self,
        part: &Part,
        site: &SiteName,
    ) -> Result<(Box<Verified<C>>, Vec<u8>), RequestError> {
        let signature = self.signature(part)?;
        let parcel = self.text(part.bytes, SMALL_PARCEL_BYTES_MAX)?;
        Ok((Box::new(Verified::from_parcel(&parcel, signature, self.chain, site)?), parcel))
    }

    /// Reads a signature, and refuses a stranger's before the upload.
    fn signature(&mut self, part: &Part) -> Result<Signature, RequestError> {
        (part.signature_bytes <= SIGNATURE_BYTES_MAX as u64).ok_or(InvalidSignature)?;
        let text = String::from_utf8(self.bytes(part.signature_bytes)?).map_err(|_| InvalidSignature)?;

        let signature = text.try_into()?;
        self.chain.current_signer(&signature)?;
        Ok(signature)
    }

    fn header(&mut self) -> Result<Vec<u8>, RequestError> {
        let mut text = self.line(PART_LINE_BYTES_MAX)?;
        (text.trim_ascii_end() == REQUEST_FORMAT.as_bytes()).ok_or(InvalidHeader::Format(REQUEST_FORMAT))?;

        while !text.ends_with(b"\n\n") && text.len() < HEADER_BYTES_MAX {
            text.extend(self.line((HEADER_BYTES_MAX - text.len()) as u64)?);
        }
        Ok(text)
    }

    fn part(&mut self) -> Result<Part, RequestError> {
        Ok(Part::parse(&self.line(PART_LINE_BYTES_MAX)?).unwrap_or_default())
    }

    /// Reads a line with its line feed, or the first `limit` bytes of it.
    fn line(&mut self, limit: u64) -> Result<Vec<u8>, RequestError> {
        let mut line = Vec::new();
        self.input.by_ref().take(limit).read_until(b'\n', &mut line).map_err(RequestError::Read)?;
        if line.ends_with(b"\n") || line.len() as u64 == limit { Ok(line) } else { Err(RequestError::Incomplete) }
    }

    fn text(&mut self, length: u64, limit: usize) -> Result<Vec<u8>, RequestError> {
        (length <= limit as u64).ok_or(Refusal::TextTooLarge)?;
        self.bytes(length)
    }

    /// Reads exactly `length` bytes. The caller has limited that number.
    fn bytes(&mut self, length: u64) -> Result<Vec<u8>, RequestError> {
        let mut bytes = vec![0; length as usize];
        match self.input.read_exact(&mut bytes) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(RequestError::Incomplete),
            Err(error) => Err(RequestError::Read(error)),
        }
    }
}
