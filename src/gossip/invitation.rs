//! Invitations: one-time tokens with which a new machine gets the cluster key from a balancer.
//!
//! `scrimp invite` prints an invitation, and `scrimp join` on the new machine uses it. It has the balancer's address
//! and 128 random bits, from which both sides derive the pre-shared key of a Noise handshake (`noise`). So the new
//! machine knows that the answer is from that balancer, and no eavesdropper can read it. Each changed character gives
//! another secret.
//!
//! ```text
//!  request    version, 0x52; id of the invitation (16 bytes); request of the handshake
//!  response   response of the handshake, with a Welcome
//! ```
//!
//! A balancer keeps invitations only in memory, so a restart revokes them. So does adding or removing a cluster key.
//! It forgets an invitation before it answers the first valid request for it. It closes the connection without an
//! answer if the request is invalid, whatever the reason. This module does no I/O.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use scrimp_model::name::ClusterName;
use scrimp_model::shared_settings::SharedSetting;
use scrimp_report::InvitationReport;
use serde::{Deserialize, Serialize};

use super::cluster_key::{KEYS_MAX, expand};
use super::noise;
use scrimp_model::key::ClusterKey;

/// The first byte of a request. Requests of members begin with another one.
pub(super) const VERSION: u8 = 0x52;
/// The text of an invitation begins with this, so that secret scanners can find it.
const PREFIX: &str = "scrimp1-";
/// Maximum length of the text. The longest invitation has 75 characters.
const TEXT_BYTES_MAX: usize = 128;
const CHECKSUM_BYTES: usize = 4;
const ID_BYTES: usize = 16;
/// Maximum number of unused invitations.
const OPEN_MAX: usize = 64;
/// Maximum number of seeds in a [`Welcome`], and of bytes in each. The largest welcome must fit into one Noise
/// message of 65,535 bytes.
const SEEDS_MAX: usize = 64;
const SEED_BYTES_MAX: usize = 500;
/// Maximum size of the encoded settings in a [`Welcome`].
const SETTINGS_BYTES_MAX: usize = 32_000;

/// A one-time token for joining a cluster. Its text form is `scrimp1-` followed by base64url, and is a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    address: SocketAddr,
    /// The expiry in Unix seconds by the balancer's clock. Only for error messages: the balancer enforces it.
    until: u64,
    secret: [u8; 16],
}

impl Invitation {
    /// Creates an invitation to the balancer at `address`.
    pub(super) fn new(address: SocketAddr, until: SystemTime, secret: [u8; 16]) -> Self {
        Self { address, until: until.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(), secret }
    }

    /// Returns the address of the balancer.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the 8 hex digits that name the invitation in the log and in commands. They reveal nothing of its secret.
    #[must_use]
    pub fn id(&self) -> String {
        id_of(&self.keys().prologue)
    }

    /// Returns how long ago the invitation expired, or `None` if it is still valid at `now`.
    #[must_use]
    pub fn expired_for(&self, now: SystemTime) -> Option<Duration> {
        now.duration_since(UNIX_EPOCH.checked_add(Duration::from_secs(self.until))?).ok()
    }

    fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("an invitation can be encoded")
    }

    fn keys(&self) -> Keys {
        let extracted = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"scrimp invitation"), &self.encode());
        let derive = hmac::Key::new(hmac::HMAC_SHA256, extracted.as_ref());
        let [id, secret] = [&b"id"[..], b"secret"].map(|info| expand(&derive, &[info]));
        let mut prologue = [VERSION; 1 + ID_BYTES];
        prologue[1..].copy_from_slice(&id[..ID_BYTES]);
        Keys { prologue, secret }
    }

    /// Creates the request to the balancer.
    pub(super) fn request(&self) -> (noise::Initiator, Vec<u8>) {
        let Keys { prologue, secret } = self.keys();
        let (initiator, message) = noise::Handshake::new(&secret, &prologue).request();
        (initiator, [&prologue[..], &message].concat())
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Invitation({}, MASKED)", self.address)
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = self.encode();
        bytes.extend(checksum(&bytes));
        write!(f, "{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(&bytes))
    }
}

impl FromStr for Invitation {
    type Err = &'static str;

    /// Reads an invitation. The error says what to do.
    fn from_str(text: &str) -> Result<Self, &'static str> {
        const DAMAGED: &str = "the invitation is damaged: copy the whole line that `scrimp invite` has printed";
        let encoded = text.strip_prefix(PREFIX).ok_or(
            "this is not an invitation, which begins with scrimp1-: run `scrimp invite` on a balancer and copy its line",
        )?;
        let bytes = Some(encoded).filter(|encoded| encoded.len() <= TEXT_BYTES_MAX).ok_or(DAMAGED)?;
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(bytes).map_err(|_| DAMAGED)?;
        let (content, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(DAMAGED)?;
        if *sum != checksum(content) {
            return Err(DAMAGED);
        }
        let (invitation, rest) = postcard::take_from_bytes::<Self>(content).map_err(|_| DAMAGED)?;
        // Accept only the canonical encoding.
        (rest.is_empty() && invitation.to_string() == text).then_some(invitation).ok_or(DAMAGED)
    }
}

/// Returns the id of the invitation that a request is for.
pub(super) fn id_of(request: &[u8]) -> String {
    request.iter().skip(1).take(4).map(|byte| format!("{byte:02x}")).collect()
}

/// Computes the checksum that detects lost or mistyped characters.
fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let [a, b, c, d, ..] = scrimp_model::document::digest_of(bytes);
    [a, b, c, d]
}

/// The values that both sides derive from an invitation.
struct Keys {
    /// The version and the id, which precede the request.
    prologue: [u8; 1 + ID_BYTES],
    /// The pre-shared key of the handshake.
    secret: [u8; 32],
}

/// The data that a balancer sends to an invited machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Welcome {
    /// The name of the cluster.
    pub cluster: ClusterName,
    /// The cluster keys, the one in use first.
    pub keys: Vec<ClusterKey>,
    /// The addresses of seeds. They are not validated yet.
    pub seeds: Vec<String>,
    /// The settings in which balancers must agree. They are not validated yet.
    pub settings: Vec<SharedSetting>,
    /// The balancer's time in Unix seconds.
    pub time: u64,
}

type EncodedWelcome = (ClusterName, Vec<[u8; 32]>, Vec<String>, Vec<SharedSetting>, u64);

impl Welcome {
    pub(super) fn encode(self) -> Vec<u8> {
        let keys = self.keys.into_iter().map(|key| key.0).collect();
        let welcome: EncodedWelcome = (self.cluster, keys, self.seeds, self.settings, self.time);
        postcard::to_allocvec(&welcome).expect("a welcome can be encoded")
    }

    /// Reads the payload of a response. Returns `None` if it is malformed or has too many parts.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let ((cluster, keys, seeds, settings, time), rest) = postcard::take_from_bytes::<EncodedWelcome>(bytes).ok()?;
        let is_valid = rest.is_empty() && (1..=KEYS_MAX).contains(&keys.len()) && seeds.len() <= SEEDS_MAX;
        is_valid.then(|| Self { cluster, keys: keys.into_iter().map(ClusterKey).collect(), seeds, settings, time })
    }
}

/// The invitations of a balancer that were not used yet.
#[derive(Default)]
pub(super) struct Invitations(Vec<Open>);

struct Open {
    keys: Keys,
    until: Instant,
    seeds: Vec<String>,
    settings: Vec<SharedSetting>,
    report: InvitationReport,
}

impl Invitations {
    /// Adds an invitation. Returns an error if too many are open, or if the settings are too long.
    pub(super) fn add(
        &mut self,
        invitation: &Invitation,
        seeds: Vec<String>,
        settings: Vec<SharedSetting>,
        now: Instant,
        until: Instant,
    ) -> Result<(), String> {
        self.0.retain(|open| open.until > now);
        if self.0.len() >= OPEN_MAX {
            return Err(format!(
                "{OPEN_MAX} invitations were not used yet: use one of them, or run `scrimp invite --revoke all`"
            ));
        }
        if !postcard::to_allocvec(&settings).is_ok_and(|bytes| bytes.len() <= SETTINGS_BYTES_MAX) {
            return Err("the settings of [lb] are too long for an invitation: copy the files by hand".to_owned());
        }
        let seeds = seeds.into_iter().filter(|seed| seed.len() <= SEED_BYTES_MAX).take(SEEDS_MAX).collect();
        let expires = (UNIX_EPOCH + Duration::from_secs(invitation.until)).into();
        let report = InvitationReport { id: invitation.id(), expires };
        self.0.push(Open { keys: invitation.keys(), until, seeds, settings, report });
        Ok(())
    }

    /// Returns the invitations that can still be used, the oldest first.
    pub(super) fn list(&self, now: Instant) -> Vec<InvitationReport> {
        self.0.iter().filter(|open| open.until > now).map(|open| open.report.clone()).collect()
    }

    /// Revokes the invitation with this id, or all for `None`. Returns the ids of those that could still be used.
    pub(super) fn revoke(&mut self, id: Option<&str>, now: Instant) -> Vec<String> {
        let revoked = self.0.extract_if(.., |open| id.is_none_or(|id| open.report.id == id));
        revoked.filter(|open| open.until > now).map(|open| open.report.id).collect()
    }

    /// Answers a request, and forgets its invitation. `welcome` gets the invitation's seeds and settings. Returns `None`
    /// if the request is invalid.
    pub(super) fn answer(
        &mut self,
        request: &[u8],
        now: Instant,
        welcome: impl FnOnce(Vec<String>, Vec<SharedSetting>) -> Welcome,
    ) -> Option<Vec<u8>> {
        self.0.retain(|open| open.until > now);
        let (prologue, message) = request.split_first_chunk::<{ 1 + ID_BYTES }>()?;
        let at = self.0.iter().position(|open| open.keys.prologue == *prologue)?;
        let Open { keys, seeds, settings, .. } = &self.0[at];
        let payload = || welcome(seeds.clone(), settings.clone()).encode();
        let response = noise::Handshake::new(&keys.secret, prologue).respond(message, payload)?;
        self.0.remove(at);
        Some(response)
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::shared_settings::SharedValue;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn invitation(secret: u8) -> Invitation {
        Invitation::new("10.0.0.1:7377".parse().unwrap(), UNIX_EPOCH + 500_000 * HOUR, [secret; 16])
    }

    fn welcome(seeds: Vec<String>, settings: Vec<SharedSetting>) -> Welcome {
        Welcome { cluster: "shop".parse().unwrap(), keys: vec![ClusterKey([7; 32])], seeds, settings, time: 5 }
    }

    fn open(now: Instant) -> Invitations {
        let mut open = Invitations::default();
        open.add(&invitation(1), vec!["10.0.0.1:7377".to_owned()], Vec::new(), now, now + HOUR).unwrap();
        open
    }

    #[test]
    fn first_valid_request_gets_the_key_and_the_second_gets_nothing() {
        let now = Instant::now();
        let mut open = open(now);
        let (initiator, request) = invitation(1).request();
        let (second, another) = invitation(1).request();
        let response = open.answer(&request, now, welcome).unwrap();
        assert_eq!(open.answer(&request, now, welcome), None, "the same request again");
        assert_eq!(open.answer(&another, now, welcome), None, "a new request for a used invitation");
        assert_eq!(second.open(&response), None, "another holder of the invitation cannot read the response");
        let payload = initiator.open(&response).unwrap();
        assert_eq!(Welcome::decode(&payload), Some(welcome(vec!["10.0.0.1:7377".to_owned()], Vec::new())));
    }

    #[test]
    fn expired_invitation_gets_nothing() {
        let now = Instant::now();
        let (mut open, (_, request)) = (open(now), invitation(1).request());
        assert_eq!(open.answer(&request, now + HOUR, welcome), None);
        assert_eq!(open.answer(&request, now, welcome), None, "it is forgotten");
    }

    #[test]
    fn changed_request_gets_nothing_and_uses_nothing_up() {
        let now = Instant::now();
        let (mut open, (_, request)) = (open(now), invitation(1).request());
        for at in 0..request.len() {
            let mut changed = request.clone();
            changed[at] ^= 1;
            assert_eq!(open.answer(&changed, now, welcome), None, "byte {at}");
            assert_eq!(open.answer(&request[..at], now, welcome), None, "the first {at} bytes");
        }
        assert_eq!(open.answer(&invitation(2).request().1, now, welcome), None);
        assert!(open.answer(&request, now, welcome).is_some());
    }

    #[test]
    fn text_with_one_wrong_character_is_refused() {
        let text = invitation(9).to_string();
        assert_eq!(text.parse(), Ok(invitation(9)));
        let ipv6 = Invitation::new("[2001:db8::1]:65535".parse().unwrap(), UNIX_EPOCH + 500_000 * HOUR, [255; 16]);
        assert_eq!(ipv6.to_string().parse(), Ok(ipv6));
        for at in 0..text.len() {
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            let changed = format!("{}{other}{}", &text[..at], &text[at + 1..]);
            assert!(changed.parse::<Invitation>().is_err(), "{changed}");
            assert!(text[..at].parse::<Invitation>().is_err(), "the first {at} characters");
        }
    }

    #[test]
    fn number_of_open_invitations_is_limited() {
        let now = Instant::now();
        let mut open = Invitations::default();
        for _ in 0..OPEN_MAX {
            open.add(&invitation(1), Vec::new(), Vec::new(), now, now + HOUR).unwrap();
        }
        assert!(open.add(&invitation(1), Vec::new(), Vec::new(), now, now + HOUR).is_err());
        assert!(open.add(&invitation(1), Vec::new(), Vec::new(), now + HOUR, now + 2 * HOUR).is_ok());
    }

    #[test]
    fn largest_welcome_fits_into_a_response() {
        let (now, mut open) = (Instant::now(), Invitations::default());
        let settings = |bytes| vec![SharedSetting { key: "k".repeat(bytes), value: SharedValue::Unset }];
        assert!(open.add(&invitation(1), Vec::new(), settings(SETTINGS_BYTES_MAX), now, now + HOUR).is_err());
        let seeds = vec!["s".repeat(SEED_BYTES_MAX); SEEDS_MAX + 1];
        open.add(&invitation(1), seeds, settings(SETTINGS_BYTES_MAX - 5), now, now + HOUR).unwrap();
        let keys = vec![ClusterKey([7; 32]); KEYS_MAX];
        let largest = |seeds, settings| Welcome { keys, time: u64::MAX, ..welcome(seeds, settings) };
        let (initiator, request) = invitation(1).request();
        let payload = initiator.open(&open.answer(&request, now, largest).unwrap()).unwrap();
        assert_eq!(Welcome::decode(&payload).unwrap().seeds.len(), SEEDS_MAX);
    }

    #[test]
    fn changed_response_is_refused() {
        let now = Instant::now();
        for length in [0, 31, 47, 48, 49, 70_000] {
            let (initiator, request) = invitation(1).request();
            let mut response = open(now).answer(&request, now, welcome).unwrap();
            response.resize(length, 0);
            assert_eq!(initiator.open(&response), None, "{length} bytes");
        }
    }
}
