//! DNS UPDATE (RFC 2136) over TCP. Each request is signed with TSIG (RFC 8945), and each response is verified.
//!
//! Records are read from the primary server that gets the updates, so that no cache or secondary server returns stale
//! data.

use std::io;
use std::str::FromStr;
use std::time::SystemTime;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::{TsigAlgorithm, TsigError};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType, TSigner};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{Listing, RecordSet, Value, Values, cname_error, conflict};
use crate::pace::{TIMEOUT, hedged};
use crate::{ErrorKind, ProviderError, TokenFile};

/// Maximum difference between the clocks of this machine and the name server, in seconds (RFC 8945, 10).
const FUDGE: u16 = 300;

/// The syntax of a [`TsigKey`], as error messages show it.
const KEY_FORM: &str = "hmac-sha256:KEYNAME:BASE64";

/// A key in the form `hmac-sha256:KEYNAME:BASE64`, as `nsupdate -y` takes it. `hmac-sha384` and `hmac-sha512` work too.
pub struct TsigKey(TSigner);

impl FromStr for TsigKey {
    /// A description of the fault, worded to follow "the token in FILE". It quotes no part of the key.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || format!("is not a TSIG key of the form {KEY_FORM}");
        let [algorithm, name, secret] = text.split(':').collect::<Vec<_>>()[..] else { return Err(malformed()) };

        let algorithm = match algorithm.to_ascii_lowercase().as_str() {
            "hmac-sha256" => TsigAlgorithm::HmacSha256,
            "hmac-sha384" => TsigAlgorithm::HmacSha384,
            "hmac-sha512" => TsigAlgorithm::HmacSha512,
            _ => return Err(format!("{}: its algorithm must be hmac-sha256, hmac-sha384 or hmac-sha512", malformed())),
        };

        if name.is_empty() {
            return Err(malformed());
        }
        let name = Name::from_ascii(name).map_err(|_| malformed())?;
        let secret = BASE64_STANDARD.decode(secret).ok().filter(|secret| !secret.is_empty()).ok_or_else(malformed)?;
        TSigner::new(secret, algorithm, name, FUDGE).map(Self).map_err(|_| malformed())
    }
}

/// The primary name server of the zones, and the TSIG key that it accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameServer {
    /// The address of the server, as `HOST:PORT`.
    pub endpoint: String,
    /// The file with a [`TsigKey`].
    pub token: TokenFile,
}

impl NameServer {
    /// Returns the zone whose SOA record the server sends for `name`, or `None` if it is not authoritative for the
    /// name.
    pub(super) async fn zone(&self, name: &str) -> Result<Option<String>, ProviderError> {
        let mut name = parse_name(name)?;
        while !name.is_root() {
            let answer = self.query(&name, RecordType::SOA).await?;
            let Some(answer) = answer else { break };

            // For a CNAME, the server returns the SOA record of the target, which may be in another zone. Query the
            // parent name instead: a CNAME is never a zone's apex, so its parent is in the same zone.
            if has_cname(&answer, &name) {
                name = name.base_name();
                continue;
            }

            let mut records = answer.answers.iter().chain(&answer.authorities);
            let soa = records.find(|record| record.record_type() == RecordType::SOA && record.name.zone_of(&name));
            return Ok(soa.map(|soa| soa.name.to_lowercase().to_ascii().trim_end_matches('.').to_owned()));
        }

        Ok(None)
    }

    pub(super) async fn list(&self, zone: &str, set: &RecordSet) -> Result<Listing, ProviderError> {
        let records = self.read(zone, set).await?;
        let values = records.iter().filter_map(|record| text_of(&record.data)).collect();
        Ok(Listing { values, ttl: records.iter().map(|record| record.ttl).max() })
    }

    pub(super) async fn add(&self, zone: &str, set: &RecordSet, value: &Value, ttl: u32) -> Result<(), ProviderError> {
        let name = parse_name(&set.name())?;

        // Require that the name has no CNAME. Otherwise a server reports success, but silently drops the new record.
        let prerequisites = vec![without_cname(&name)];
        let addition = Record::from_rdata(name, ttl, data_of(value)?);
        self.update(zone, set, prerequisites, vec![addition]).await
    }

    pub(super) async fn remove(
        &self,
        zone: &str,
        set: &RecordSet,
        value: &Value,
        expected: Option<&Values>,
    ) -> Result<(), ProviderError> {
        let name = parse_name(&set.name())?;

        let expected_data: Vec<RData> = match expected {
            None => Vec::new(),
            Some(expected) if set.has_addresses() => {
                expected.iter().map(|text| data_of(&set.value(text)?)).collect::<Result<_, _>>()?
            }
            // The update's prerequisite must repeat the existing records exactly, but `expected` does not show how each
            // TXT value is split into strings. So read the records, compare them with `expected` here, and use them as
            // the prerequisite.
            Some(expected) => {
                let current: Vec<RData> = self.read(zone, set).await?.into_iter().map(|record| record.data).collect();
                if current.iter().filter_map(text_of).collect::<Values>() != *expected {
                    return Err(conflict(set));
                }
                current
            }
        };

        if expected.is_some() && expected_data.is_empty() {
            return Ok(());
        }

        let prerequisites = expected_data.into_iter().map(|data| Record::from_rdata(name.clone(), 0, data)).collect();
        let mut removal = Record::from_rdata(name, 0, data_of(value)?);
        removal.dns_class = DNSClass::NONE;
        self.update(zone, set, prerequisites, vec![removal]).await
    }

    /// Returns the records of `set`, without those that the server synthesizes from a wildcard. Fails if the name is a
    /// CNAME.
    async fn read(&self, zone: &str, set: &RecordSet) -> Result<Vec<Record>, ProviderError> {
        let name = parse_name(&set.name())?;
        let record_type = match set {
            RecordSet::A(_) => RecordType::A,
            RecordSet::Aaaa(_) => RecordType::AAAA,
            RecordSet::Marks(_) | RecordSet::Challenges(_) => RecordType::TXT,
        };

        let answer = self.query(&name, record_type).await?.ok_or_else(|| self.not_primary(zone))?;
        if has_cname(&answer, &name) {
            // The CNAME may be synthesized from a wildcard, in which case the name itself has no records. To find out,
            // send an empty DNS update with the prerequisite "no CNAME". Prerequisites ignore wildcards, so it fails
            // only for a real CNAME.
            self.update(zone, set, vec![without_cname(&name)], Vec::new()).await?;
            return Ok(Vec::new());
        }

        let mut records = answer.answers;
        records.retain(|record| record.name == name && record.record_type() == record_type);

        let may_be_synthesized = set.has_addresses() && !records.is_empty() && set.name() != zone;
        if may_be_synthesized && self.is_synthesized(zone, set, name, record_type).await? {
            records.clear();
        }

        Ok(records)
    }

    /// Returns whether the answer for `name` is synthesized from a wildcard (RFC 4592). Only a DNS update with a
    /// prerequisite can reveal that, but servers log each update. So one is sent only if a query for `*.PARENT` finds
    /// records.
    async fn is_synthesized(
        &self,
        zone: &str,
        set: &RecordSet,
        name: Name,
        record_type: RecordType,
    ) -> Result<bool, ProviderError> {
        let wildcard = self.query(&name.clone().into_wildcard(), record_type).await?;
        if wildcard.is_none_or(|answer| answer.answers.is_empty()) {
            return Ok(false);
        }

        // Send an empty update with the prerequisite that the set exists (RFC 2136, 2.4.1). A wildcard does not satisfy
        // it.
        let mut exists: Record = Record::update0(name, 0, record_type);
        exists.dns_class = DNSClass::ANY;
        match self.update(zone, set, vec![exists], Vec::new()).await {
            Err(error) if error.kind == ErrorKind::Conflict => Ok(true),
            result => result.map(|()| false),
        }
    }

    /// Returns the answer to a query, or `None` if the server is not authoritative for the name.
    async fn query(&self, name: &Name, record_type: RecordType) -> Result<Option<Message>, ProviderError> {
        let (answer, is_signed) = self.exchange(message(OpCode::Query, name.clone(), record_type)).await?;
        match answer.response_code {
            // Accept a refusal even if it is unsigned: a server has no key to sign with for a zone that it does not
            // know.
            ResponseCode::Refused | ResponseCode::NotAuth => Ok(None),
            ResponseCode::NoError | ResponseCode::NXDomain if !is_signed => Err(self.unsigned()),
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(answer.authoritative.then_some(answer)),
            code => Err(self.unavailable(&format!("answers the query for {name} with \"{code}\""))),
        }
    }

    /// Sends an update that applies `changes` to `zone` if all `prerequisites` hold. `set` is only used for error
    /// messages.
    async fn update(
        &self,
        zone: &str,
        set: &RecordSet,
        prerequisites: Vec<Record>,
        changes: Vec<Record>,
    ) -> Result<(), ProviderError> {
        // An update reuses the sections of a query: the question has the zone, the answers have the prerequisites, and
        // the authorities have the changes (RFC 2136, 2).
        let mut request = message(OpCode::Update, parse_name(zone)?, RecordType::SOA);
        request.answers = prerequisites;
        request.authorities = changes;

        let (answer, is_signed) = self.exchange(request).await?;
        match answer.response_code {
            ResponseCode::Refused => Err(self.read_only()),
            ResponseCode::NotAuth | ResponseCode::NotZone => Err(self.not_primary(zone)),
            ResponseCode::NoError | ResponseCode::NXRRSet | ResponseCode::YXRRSet if !is_signed => Err(self.unsigned()),
            ResponseCode::NoError => Ok(()),
            ResponseCode::NXRRSet => Err(conflict(set)),
            ResponseCode::YXRRSet => Err(cname_error(set)),
            code => Err(self.unavailable(&format!("responds to the update of the {set} with \"{code}\""))),
        }
    }

    /// Signs and sends a request. Returns the response, and whether it has a valid signature. Callers may use an
    /// unsigned response only to explain a failure.
    async fn exchange(&self, mut request: Message) -> Result<(Message, bool), ProviderError> {
        let key: TsigKey = self.token.read().await?.parse().map_err(|fault: String| self.token.refusal(&fault))?;

        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let encoded = request.finalize(&key.0, now).and_then(|verifier| Ok((verifier, request.to_vec()?)));
        let (verifier, bytes) = encoded.map_err(|error| self.unavailable(&format!("cannot be queried: {error}")))?;

        let is_read = request.op_code == OpCode::Query;
        let sent = tokio::time::timeout(TIMEOUT, hedged(|| is_read, || send(&self.endpoint, &bytes))).await;
        let sent = sent.map_err(|_| self.unavailable(&format!("does not respond within {} s", TIMEOUT.as_secs())))?;
        let bytes = sent.map_err(|error| self.unavailable(&format!("does not respond: {error}")))?;

        let answer = Message::from_vec(&bytes).ok();
        let answer = answer.filter(|answer| {
            answer.id == request.id && answer.message_type == MessageType::Response && !answer.truncation
        });
        let answer = answer.ok_or_else(|| self.unavailable("sends a malformed answer"))?;

        match answer.signature().and_then(|signature| signature.data.error) {
            None => Ok((answer, verifier.is_some_and(|mut verifier| verifier.verify(&bytes).is_ok()))),
            Some(TsigError::BadTime) => {
                let message = format!("the clocks of this machine and of {} differ by over {FUDGE} s", self.endpoint);
                Err(ProviderError::new(ErrorKind::Refused, message).with_fix("set both clocks, for example by NTP"))
            }
            // Knot DNS responds with BADKEY even to a valid key if none of its access rules allows the update. So tell
            // the user that the key lacks write access.
            Some(TsigError::BadKey) if request.op_code == OpCode::Update => Err(self.read_only()),
            Some(_) => Err(self.token.refusal(&format!("is refused by the name server {}", self.endpoint))),
        }
    }

    pub(super) fn unavailable(&self, fault: &str) -> ProviderError {
        ProviderError::new(ErrorKind::Unavailable, format!("the name server {} {fault}", self.endpoint))
            .with_fix("check lb.dns.endpoint, the server's log, and that its TCP port is open to this machine")
    }

    fn unsigned(&self) -> ProviderError {
        self.unavailable("sends an answer without a valid signature")
    }

    fn read_only(&self) -> ProviderError {
        let error = self.token.refusal(&format!("has no write access at the name server {}", self.endpoint));
        error.with_fix("allow updates with this key in the server's configuration")
    }

    fn not_primary(&self, zone: &str) -> ProviderError {
        ProviderError::new(
            ErrorKind::Refused,
            format!("the name server {} does not serve the zone {zone}", self.endpoint),
        )
        .with_fix("set lb.dns.endpoint to the primary name server of the zone")
    }
}

/// Sends one DNS message on a new TCP connection, and returns the first message that the server sends back.
async fn send(endpoint: &str, message: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(endpoint).await?;
    stream.write_all(&[&length.to_be_bytes()[..], message].concat()).await?;

    let mut answer = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

/// Returns a request with a random id.
fn message(op_code: OpCode, name: Name, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.op_code = op_code;
    message.metadata.recursion_desired = false;
    message.add_query(Query::query(name, record_type));
    message
}

fn parse_name(name: &str) -> Result<Name, ProviderError> {
    Name::from_ascii(format!("{name}."))
        .map_err(|error| ProviderError::new(ErrorKind::Refused, format!("{name} is not a valid DNS name: {error}")))
}

fn has_cname(answer: &Message, name: &Name) -> bool {
    answer.answers.iter().any(|record| record.name == *name && record.record_type() == RecordType::CNAME)
}

/// Returns the prerequisite that `name` has no CNAME record (RFC 2136, 2.4.3).
fn without_cname(name: &Name) -> Record {
    let mut record: Record = Record::update0(name.clone(), 0, RecordType::CNAME);
    record.dns_class = DNSClass::NONE;
    record
}

fn data_of(value: &Value) -> Result<RData, ProviderError> {
    match value {
        Value::V4(address) => Ok(RData::A((*address).into())),
        Value::V6(address) => Ok(RData::AAAA((*address).into())),
        Value::Text(text) => TXT::try_new(std::iter::once(text.as_bytes()))
            .map(RData::TXT)
            .map_err(|error| ProviderError::new(ErrorKind::Refused, format!("{text:?} is not a valid text: {error}"))),
    }
}

fn text_of(data: &RData) -> Option<String> {
    match data {
        RData::A(address) => Some(address.0.to_string()),
        RData::AAAA(address) => Some(address.0.to_string()),
        RData::TXT(text) => Some(String::from_utf8_lossy(&text.txt_data.concat()).into_owned()),
        _ => None,
    }
}
