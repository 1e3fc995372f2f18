//! Entry points for the fuzzer in `tests/fuzz`: the decoders, the encryption, and a running node. Also an attacker
//! for tests with real nodes.

mod forger;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

use bytes::BytesMut;
use foca::{Codec as _, Header, Member, State};
pub use forger::Forger;
use scrimp_model::app::{App, AppState, Offer, Protocol};
use scrimp_model::member::{NodeId, Role, Roster};
use scrimp_model::name::Port;
use scrimp_model::pass::{Credentials, Pass, Removals};
use scrimp_report::{OfferFeedback, OfferProblem};

use super::codec::Codec;
use super::core::{Core, DATAGRAM_BYTES_MAX, Effect, Input, MEMBERS_MAX, Settings};
use super::identity::{Identity, RunSecret};
use super::invitation::Invitation;
use super::invitation::issuer::{Facts, Issuer};
use super::invitation::wire::{self, Applicant};
use super::keyring::{Keyring, MeshKey, Seal, Sender, samples};
use super::message::{self, Hop, Message, Refusal, Stamp, Tag};
use super::record::{Apps, Holder, Presence, Record, decode_apps, digest_of, encode_apps};
use super::request::Request;
use super::seal::{Cipher, OVERHEAD_BYTES};
use super::stream::{RESPONSE_BYTES_MAX, read_frame};
use scrimp_model::key::ClusterKey;

// ---- fuzzing the decoders of gossip messages

/// Feeds `bytes` to the decoder of everything that other nodes send: a message with its content, a record, applications
/// and a frame of a stream. A value that can be decoded must survive a round trip through its encoder.
///
/// # Panics
/// If a round trip changes a value.
pub fn decode(bytes: &[u8]) {
    if let Some((stamp, message)) = message::decode(bytes) {
        let again = message::encode(&stamp, message);
        assert_eq!(message::decode(&again), Some((stamp, message)), "encoding changed a message");
        match message {
            Message::Swim(packet) => decode_packet(packet),
            Message::Record(record) => decode_record(record),
            _ => {}
        }
    }

    if let Some((hop, inner)) = message::split_hop(bytes) {
        assert_eq!(message::wrap(hop, inner), bytes, "a hop has two encodings");
    }

    decode_packet(bytes);
    decode_record(bytes);

    if let Ok(apps) = decode_apps(bytes, &digest_of(bytes)) {
        let again = encode_apps(&apps);
        assert_eq!(decode_apps(&again, &digest_of(&again)).as_ref(), Ok(&apps), "encoding changed applications");
    }
    assert!(decode_apps(bytes, &[0; 16]).is_err(), "applications with another digest were accepted");

    decode_frame(bytes);
    if let Some(pass) = Pass::decode(bytes) {
        assert_eq!(pass.encode(), bytes, "a pass has two encodings");
    }
}

fn decode_packet(mut packet: &[u8]) {
    let mut again = BytesMut::with_capacity(256);
    let Ok(header) = Codec.decode_header(&mut packet) else { return };
    Codec.encode_header(&header, &mut again).expect("the buffer is large enough");
    assert_eq!(Codec.decode_header(&again[..]).ok(), Some(header));

    while let Ok(member) = Codec.decode_member(&mut packet) {
        again.clear();
        again.reserve(256);
        Codec.encode_member(&member, &mut again).expect("the buffer is large enough");
        assert_eq!(Codec.decode_member(&again[..]).ok(), Some(member));
    }
}

fn decode_record(bytes: &[u8]) {
    if let Some(record) = Record::decode(bytes) {
        let again = record.encode();
        assert!(again.len() + message::STAMP_BYTES_MAX + OVERHEAD_BYTES <= DATAGRAM_BYTES_MAX);
        let Some(read) = Record::decode(&again) else { panic!("a valid record cannot be sent") };
        assert!(matches!(read.apps, Apps::Digest(_)) || read == record, "encoding changed a record");
    }
}

fn decode_frame(mut bytes: &[u8]) {
    let frame = {
        // Poll once: reading from memory never waits, so no runtime is needed.
        let read = pin!(read_frame(&mut bytes, RESPONSE_BYTES_MAX));
        match read.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(frame)) => frame,
            Poll::Ready(Err(_)) => return,
            Poll::Pending => panic!("reading from memory waits"),
        }
    };

    assert!(frame.len() <= RESPONSE_BYTES_MAX);
    if let Some(request) = Request::decode(&frame) {
        assert!(frame.starts_with(&request.encode()), "a request has two encodings");
    }
}

fn keyring(credentials: Arc<Credentials>) -> Arc<Keyring> {
    Arc::new(Keyring::new("fuzz".parse().expect("a valid name"), credentials))
}

fn holder(keys: &[u8]) -> Arc<Keyring> {
    keyring(samples::holder("node-0", &samples::keys(keys)))
}

// ---- fuzzing the protocol by which an invited machine joins

/// Feeds `bytes` to everything that handles input from machines without a key: the parser of an invitation, a request
/// to a balancer, its response, and the content of a response.
///
/// # Panics
/// If an invitation or a response does not survive a round trip, or if a forged, modified or replayed message is
/// accepted.
pub fn invite(bytes: &[u8]) {
    if let Some(invitation) = str::from_utf8(bytes).ok().and_then(|text| text.parse::<Invitation>().ok()) {
        assert_eq!(invitation.to_string().as_bytes(), bytes);
    }

    if let Some(response) = wire::decode_response(bytes) {
        assert_eq!(wire::decode_response(&wire::encode_response(response.clone())), Some(response));
    }
    let _ = super::invitation::decode::<wire::Claim>(bytes);

    let roster = Roster { cluster: "fuzz".parse().expect("a valid name"), me: NodeId(1), members: Vec::new() };
    let now = Instant::now();
    let wall = SystemTime::UNIX_EPOCH;
    let removals = Removals::default();
    let facts =
        Facts { now, wall, roster: &roster, removals: Some(&removals), addresses: &[], seeds: &[], settings: &[] };

    // Use fresh secrets in each run, because the fuzzer remembers the values that are compared. With a fixed secret, it
    // would learn to send the valid request of an earlier run.
    let mut secret = [0; 16];
    let mut key = [0; 32];
    aws_lc_rs::rand::fill(&mut secret)
        .and_then(|()| aws_lc_rs::rand::fill(&mut key))
        .expect("the system has random bytes");

    let mut issuer = Issuer::new(now);
    issuer.set_keys(&[ClusterKey(key)], now);
    let terms = scrimp_model::invitation::Terms::Backend(Duration::from_secs(3600), None);
    let invitation = issuer.create(terms, secret, &facts).expect("no other invitation is open");

    let mut respond =
        |request: &[u8]| Some(issuer.respond(&wire::Request::decode(request)?, address(1).ip(), &facts)?.response);
    assert_eq!(respond(bytes), None, "a request without a secret got a response");

    let (pending, request) =
        wire::Request::create(&invitation, &Applicant::Backend("web".parse().expect("a valid name")));
    let changed = mutate(&request, bytes);
    if changed != request {
        assert_eq!(respond(&changed), None, "a changed request was accepted");
    }

    let response = respond(&request).expect("the first valid request gets a response");
    let changed = mutate(&response, bytes);
    assert_eq!(pending.open(&changed).is_some(), changed == response, "a changed response was accepted");
    assert_eq!(respond(&request), None, "a repeated request got a response");
}

/// Returns a modified copy of `message`. The first of `bytes` is the length to truncate it to. The remaining bytes are
/// XORed onto the copy, and extend it if it is shorter.
fn mutate(message: &[u8], bytes: &[u8]) -> Vec<u8> {
    let Some((kept, rest)) = bytes.split_first() else { return message.to_vec() };
    let mut changed = message[..message.len().min(usize::from(*kept))].to_vec();

    for (at, byte) in rest.iter().enumerate() {
        match changed.get_mut(at) {
            Some(known) => *known ^= byte,
            None => changed.push(*byte),
        }
    }

    changed
}

// ---- fuzzing the encryption of gossip messages

/// The state for fuzzing the encryption. Three nodes seal envelopes: one with the cluster's keys, one invited backend,
/// and one with foreign keys. A fourth node opens the envelopes and changes its keys.
pub struct Envelopes {
    ours: Cipher,
    invited: Cipher,
    outsider: Cipher,
    opener: Cipher,
    keys: &'static [u8],
    opened: VecDeque<Vec<u8>>,
}

/// The sets of cluster keys that the receiver may have. The legitimate sender has the keys 1 and 2.
const RINGS: [&[u8]; 5] = [&[1], &[2], &[1, 2], &[2, 1], &[1, 2, 4]];

/// The number of successfully decrypted messages (envelopes) that the fuzzer keeps in order to replay them.
const OPENED_MAX: usize = 16;

impl Default for Envelopes {
    fn default() -> Self {
        let keys = RINGS[0];
        Self {
            ours: Cipher::new(holder(&[1, 2])),
            invited: Cipher::new(keyring(samples::invited("web", 1))),
            outsider: Cipher::new(holder(&[3])),
            opener: Cipher::new(holder(keys)),
            keys,
            opened: VecDeque::new(),
        }
    }
}

impl Envelopes {
    /// First tries to open `bytes` as an envelope. Then uses their first part as instructions and the rest as a
    /// message: seals the message, damages the envelope, changes the keys and opens the result.
    ///
    /// # Panics
    /// If an envelope opens that is forged, damaged, foreign or replayed, or if a valid one does not open.
    pub fn open(&mut self, bytes: &[u8]) {
        assert!(self.opener.open(&mut bytes.to_vec()).is_err(), "an envelope was forged");

        let mut script = Script(bytes);
        let flags = script.byte();
        if flags & 1 == 1 {
            self.keys = RINGS[usize::from(script.byte()) % RINGS.len()];
            self.opener.rekey(holder(self.keys));
        }

        let is_ours = flags & 2 == 0;
        let key = if !is_ours { 3 } else { 1 + (flags >> 2 & 1) };
        let changes: Vec<(usize, u8)> = (0..flags >> 5).map(|_| (usize::from(script.short()), script.byte())).collect();
        let cut = if flags & 16 == 0 { usize::MAX } else { usize::from(script.short()) };

        let (sealer, seal) = match key {
            1 if flags & 8 != 0 => (&mut self.invited, Seal::ToBalancer),
            1 | 2 => (&mut self.ours, Seal::Cluster(ClusterKey([key; 32]).id())),
            _ => (&mut self.outsider, Seal::Cluster(ClusterKey([key; 32]).id())),
        };
        let mut envelope = sealer.seal(seal, script.0).expect("the node has the key");
        assert!(envelope.len() <= script.0.len() + OVERHEAD_BYTES);

        // Track the damage separately, and never compare the damaged envelope with the original: the fuzzer observes
        // comparisons, and would learn to forge envelopes.
        let mut damage = vec![0; envelope.len()];
        for (at, bits) in changes {
            let at = at % envelope.len();
            envelope[at] ^= bits;
            damage[at] ^= bits;
        }
        let is_whole = damage.iter().all(|bits| *bits == 0) && cut >= envelope.len();
        envelope.truncate(cut);

        let should_open = is_whole && self.keys.contains(&key);
        match self.opener.open(&mut envelope.clone()) {
            Ok(opened) => assert!(should_open && *opened.message == *script.0, "an invalid envelope was opened"),
            Err(refusal) => assert!(!should_open, "{refusal:?}"),
        }

        if should_open {
            if self.opened.len() == OPENED_MAX {
                self.opened.pop_front();
            }
            self.opened.push_back(envelope);
        }

        for again in &self.opened {
            assert!(self.opener.open(&mut again.clone()).is_err(), "a replayed envelope was opened");
        }
    }
}

// ---- fuzzing a running node

/// Reads instructions from bytes. After the last byte it returns zeros.
struct Script<'a>(&'a [u8]);

impl Script<'_> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn short(&mut self) -> u16 {
        u16::from_be_bytes([self.byte(), self.byte()])
    }

    /// Returns mostly a small number, and sometimes one near the limits of its type.
    fn number(&mut self) -> u64 {
        match self.byte() {
            255 => u64::MAX,
            254 => u64::MAX - 1,
            253 => 1 << 46,
            252 => u64::from(u32::MAX),
            251 => u64::from(self.short()) << 32,
            small => u64::from(small),
        }
    }

    fn bytes(&mut self) -> Vec<u8> {
        let length = usize::from(self.byte()).min(self.0.len());
        let (bytes, rest) = self.0.split_at(length);
        self.0 = rest;
        bytes.to_vec()
    }
}

/// The ids and passes (credentials) of the 8 nodes that send most of the generated messages. The id of node `n` is
/// derived from a `RunSecret` of 16 bytes with the value `n`.
static FEW: LazyLock<Vec<(NodeId, Arc<Pass>)>> = LazyLock::new(|| {
    let pass = |number| Arc::clone(&samples::invited(node_name(number).as_str(), 1).pass);
    (0..8).map(|number| (RunSecret([number; 16]).node(), pass(number))).collect()
});

/// The maximum number of instructions that one fuzzer input applies to the node under test.
const STEPS_MAX: usize = 256;

/// The gossip node that the fuzzer tests, with a virtual clock.
pub struct Live {
    core: Core,
    now: Instant,
    me: Identity,
    others: usize,
    has_left: bool,
    keyring: Arc<Keyring>,
}

/// Runs a node with the instructions in `bytes`: it receives valid and invalid messages, time passes, and it gets local
/// inputs such as a new offer.
///
/// # Panics
/// If the node panics or breaks a rule: it must not send too many or too long datagrams, accept too many members or
/// be missing from its own roster.
pub fn live(bytes: &[u8]) {
    let mut script = Script(bytes);
    let mut live = Live::new(script.byte());

    for _ in 0..STEPS_MAX {
        if script.0.is_empty() {
            break;
        }
        live.step(&mut script);
    }

    // Check that the node becomes idle after any input: `wake` asserts that no timer is due again at once.
    for _ in 0..64 {
        live.wake(Duration::ZERO);
    }
}

impl Live {
    fn new(kind: u8) -> Self {
        let now = Instant::now();
        let keyring = if kind % 4 == 3 { keyring(samples::invited("node-0", 1)) } else { holder(&[1]) };
        let pass = (!kind.is_multiple_of(2)).then_some(keyring.pass);
        let me = Identity { pass, ..Identity::new(address(0), 1000, NodeId(7)) };
        let role = if kind.is_multiple_of(2) { Role::Balancer } else { Role::Backend };

        let settings = Settings {
            cluster: "fuzz".parse().expect("a valid name"),
            identity: me,
            is_auto: kind < 128,
            secret: RunSecret([0; 16]),
            role,
        };
        let wall = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let core = Core::new(settings, Arc::clone(&keyring), now, wall, u64::from(kind));

        let mut live = Self { core, now, me, others: 0, has_left: false, keyring };
        live.act(64);
        live
    }

    /// Reads one instruction from the script, and applies it to the node.
    fn step(&mut self, script: &mut Script<'_>) {
        self.now += Duration::from_millis(u64::from(script.byte() % 64));
        let effects_max = 64 + 8 * self.others;

        let input = match script.byte() % 16 {
            0 => {
                let bytes = script.bytes();
                decode(&bytes);
                return self.receive(&bytes);
            }
            7 => {
                let node = self.node(script.byte());
                let hop = if script.byte().is_multiple_of(2) { Hop::To(node) } else { Hop::Through(node) };
                let bytes = message::wrap(hop, &self.message(script));
                return self.receive(&bytes);
            }
            1..=6 => {
                let bytes = self.message(script);
                return self.receive(&bytes);
            }
            8 => {
                let mut bytes = self.message(script);
                let at = usize::from(script.short()) % bytes.len();
                bytes[at] ^= script.byte();
                bytes.truncate(bytes.len().saturating_sub(usize::from(script.byte() / 16)));
                return self.receive(&bytes);
            }
            9 => return self.wake(Duration::from_millis(u64::from(script.short()))),
            10 => {
                for _ in 0..script.byte() % 8 {
                    self.wake(Duration::ZERO);
                }
                return;
            }
            11 => Input::Seeds((0..script.byte() % 24).map(|_| address(script.byte())).collect()),
            12 => Input::Offer(Offer::new(apps(script).into_iter().map(|app| (app, state(script.byte()))).collect())),
            13 => {
                let _ = self.core.handle(self.now, Input::Apps(&encode_apps(&apps(script).into())));
                return self.act(effects_max);
            }
            14 if script.byte() % 4 == 3 => {
                Input::ProbedOverTcp(address(script.byte()).ip(), "asker".parse().expect("a valid name"), None)
            }
            14 => Input::SeedDiagnosed { addr: address(script.byte()), outcome: "fuzzed".into(), version: None },
            _ => match script.byte() % 32 {
                0 => Input::Leave,
                1 => Input::Removals(Arc::new(samples::removal(node_name(script.byte()).as_str()))),
                2 => Input::Undecryptable(address(script.byte())),
                3 if !self.keyring.is_invited() => Input::Credentials(samples::holder(
                    "node-0",
                    &samples::keys(RINGS[usize::from(script.byte()) % RINGS.len()]),
                )),
                _ => Input::LocalAddresses((0..script.byte() % 4).map(|_| address(script.byte() % 8).ip()).collect()),
            },
        };

        let _ = self.core.handle(self.now, input);
        self.act(effects_max);
    }

    fn receive(&mut self, bytes: &[u8]) {
        let from = address(bytes.last().copied().unwrap_or_default());
        let _ = self.core.handle(self.now, Input::Message { from, sender: self.sender(bytes), bytes });
        self.act(64 + 8 * self.others);
    }

    /// Returns the authenticated sender of the message `bytes`, as decryption would have reported it: the fuzzer skips
    /// encryption. Every second node of [`FEW`] is treated as a backend that joined by invitation.
    fn sender(&self, bytes: &[u8]) -> Sender {
        let inner = message::split_hop(bytes).map_or(bytes, |(_, inner)| inner);
        let node = message::decode(inner).map(|(stamp, _)| stamp.node);
        let invited = FEW.iter().skip(1).step_by(2).find(|(id, _)| Some(*id) == node);

        let is_balancer = self.me.pass.is_none();
        match (invited, self.keyring.ids().next()) {
            (Some((_, pass)), Some(key)) if is_balancer => Sender::Invited(pass.digest(), key),
            (Some(_), _) => Sender::Mesh,
            (None, Some(key)) => Sender::Holder(key),
            (None, None) => Sender::Balancer,
        }
    }

    /// Advances the clock by `after`, or to the node's next deadline if that is later, and wakes the node.
    fn wake(&mut self, after: Duration) {
        self.now += after;
        if let Some(deadline) = self.core.next_deadline() {
            self.now = self.now.max(deadline);
            let _ = self.core.handle(self.now, Input::Wake);
            assert!(self.core.next_deadline().is_none_or(|next| next > self.now), "a timer is due again at once");
            self.act(256 + 16 * self.others);
        }
    }

    /// Takes and checks the outputs (effects) that the node has queued, such as datagrams to send. Panics if there are
    /// more than `limit`.
    fn act(&mut self, limit: usize) {
        let mut count = 0;
        while let Some(effect) = self.core.next_effect() {
            count += 1;
            assert!(count <= limit, "more than {limit} effects at once, with {} other members", self.others);
            match effect {
                Effect::Send { message, .. } => {
                    assert!(message.len() + OVERHEAD_BYTES <= DATAGRAM_BYTES_MAX, "{} bytes", message.len());
                    let message = message::split_hop(&message).map_or(&message[..], |(_, message)| message);
                    assert!(
                        message::decode_stamp(message).is_some(),
                        "the node sends a message that cannot be decoded"
                    );
                }
                Effect::Roster(roster) => {
                    self.check_roster(&roster);
                    let feedback = roster.members.iter().map(|member| (member.id, refusals(member))).collect();
                    let _ = self.core.handle(self.now, Input::OfferFeedback { roster, feedback });
                }
                Effect::Left => self.has_left = true,
                _ => {}
            }
        }
    }

    fn check_roster(&mut self, roster: &Roster) {
        assert!(roster.members.len() <= MEMBERS_MAX + 1, "{} members", roster.members.len());
        self.me = self.core.identity();
        assert_eq!(roster.me, self.me.node);
        let own_entries = roster.members.iter().filter(|member| member.id == self.me.node).count();
        assert_eq!(own_entries, 1, "the roster must contain the node itself once");
        self.others = roster.members.len();
    }

    /// Generates a well-formed message, usually from one of the [`FEW`] nodes and addressed to the node under test.
    fn message(&self, script: &mut Script<'_>) -> Vec<u8> {
        let from = self.identity(script);
        let to = match script.byte() {
            0 => Tag::ANY,
            1 => Tag::of(NodeId(script.number())),
            2 => Tag::of(self.node(script.byte())),
            _ => Tag::of(self.me.node),
        };
        let stamp = Stamp { node: from.node, to, addr: from.addr, version: script.number() as u32 };

        let number = script.number();
        let body = match script.byte() % 16 {
            0..=7 => {
                let packet = self.packet(from, script);
                let shortened = super::codec::shorten(&packet);
                let short = if number.is_multiple_of(2) { shortened } else { None };
                return message::encode(&stamp, short.as_deref().map_or(Message::Swim(&packet), Message::ShortSwim));
            }
            8 | 9 => {
                let record = self.record(from, number, script);
                let bytes = if number % 8 == 5 { record.encode_outline() } else { record.encode() };
                return message::encode(&stamp, Message::Record(&bytes));
            }
            10 if number % 8 == 2 => {
                let at = FEW.iter().position(|(node, _)| *node == from.node).unwrap_or_default();
                let proof = [&[at as u8; 16][..], &FEW[at].1.encode(), &script.bytes()].concat();
                return message::encode(&stamp, Message::Pass(&proof));
            }
            10 if number % 8 == 4 => {
                let key = MeshKey([script.byte(); 32]);
                let news = scrimp_model::wire::encode(&(
                    script.byte(),
                    key,
                    script.number(),
                    vec![(self.node(script.byte()), from.addr)],
                ));
                return message::encode(&stamp, Message::Mesh(&[news, script.bytes()].concat()));
            }
            10 if number % 8 == 6 => [Message::PassRequest, Message::Refused(Refusal::Removed), Message::MeshAck(1)]
                [usize::from(script.byte() % 3)],
            10 if number % 2 == 1 => Message::AppsRequest,
            10 => Message::RecordRequest,
            11 => Message::RecordAck(number as u32),
            12 if number % 8 == 7 => Message::SpareRequest(script.short()),
            12 => Message::EchoRequest(number as u32),
            13 => Message::EchoReply(number as u32),
            14 if number % 4 == 1 => Message::AddressRequest(self.node(script.byte())),
            14 if number % 4 == 2 => Message::OtherAddress(self.node(script.byte()), address(253)),
            14 => Message::JoinReply,
            _ if script.byte() % 4 == 1 => {
                let bytes = script.bytes();
                return message::encode(&stamp, Message::Feedback(&bytes));
            }
            _ if number % 4 == 3 => Message::Time(number),
            _ => Message::NewerEpoch(number),
        };

        message::encode(&stamp, body)
    }

    /// Generates a gossiped member record, usually that of the node `from`. `number` selects the record's version, and
    /// whether it has a second address.
    fn record(&self, from: Identity, number: u64, script: &mut Script<'_>) -> Record {
        let apps = apps(script);
        let states = apps.iter().map(|_| state(script.byte())).collect();
        let digest = digest_of(&encode_apps(&apps.clone().into()));
        let apps = if script.byte() == 1 { Apps::Digest(digest) } else { Apps::Inline(apps.into()) };

        Record {
            node: if script.byte() == 1 { self.node(script.byte()) } else { from.node },
            version: number as u32,
            name: node_name(script.byte()),
            role: if script.byte().is_multiple_of(2) { Role::Backend } else { Role::Balancer },
            presence: if script.byte() == 1 { Presence::Leaving } else { Presence::Staying },
            other_address: number.is_multiple_of(3).then(|| address(253)),
            holder: Holder::of(&self.keyring),
            scrimp_version: None,
            deploys: Default::default(),
            states,
            apps,
        }
    }

    /// Generates a well-formed SWIM packet with up to 31 member updates.
    fn packet(&self, from: Identity, script: &mut Script<'_>) -> Vec<u8> {
        let probe_number = script.byte();
        let kind = script.byte() % 16;
        let about = if kind >= 8 { self.identity(script) } else { from };
        let message = match kind {
            0 => foca::Message::Announce,
            1 => foca::Message::Feed,
            2 | 3 => foca::Message::Gossip,
            4 => foca::Message::Broadcast,
            5 => foca::Message::TurnUndead,
            6 => foca::Message::Ping(probe_number),
            7 => foca::Message::Ack(probe_number),
            8 => foca::Message::PingReq { target: about, probe_number },
            9 => foca::Message::IndirectPing { origin: about, probe_number },
            10 => foca::Message::IndirectAck { target: about, probe_number },
            11 => foca::Message::ForwardedAck { origin: about, probe_number },
            _ => foca::Message::Gossip,
        };

        let dst = match script.byte() {
            0 => self.identity(script),
            1 => Identity::unknown_at(self.me.addr),
            _ => self.me,
        };

        let header = Header { src: from, src_incarnation: script.number() as u16, dst, message };
        let mut packet = BytesMut::with_capacity(2048);
        Codec.encode_header(&header, &mut packet).expect("the buffer is large enough");

        let count = script.byte() % 32;
        packet.extend(u16::from(count).to_be_bytes());
        for _ in 0..count {
            let state = [State::Alive, State::Suspect, State::Down][usize::from(script.byte() % 3)];
            let member = Member::new(self.identity(script), script.number() as u16, state);
            Codec.encode_member(&member, &mut packet).expect("the buffer is large enough");
        }
        packet.to_vec()
    }

    /// Generates an identity. It is usually one of a few nodes at a few addresses, so that generated messages refer to
    /// the same members. Rarely it is one of 65,536 other nodes.
    fn identity(&self, script: &mut Script<'_>) -> Identity {
        let node = script.byte();
        if node == 255 {
            let many = script.short();
            let address = SocketAddr::from(([10, 1, (many >> 8) as u8, many as u8], 7377));
            return Identity::new(address, script.number(), NodeId(1000 + u64::from(many)));
        }

        let address = if script.byte() == 1 { address(script.byte()) } else { address(node % 8 + 1) };
        let pass = (node % 2 == 1).then(|| FEW[usize::from(node % 8)].1.digest());
        Identity { pass, ..Identity::new(address, script.number(), self.node(node)) }
    }

    fn node(&self, number: u8) -> NodeId {
        match number {
            254 => self.me.node,
            253 => NodeId(0),
            few => FEW[usize::from(few % 8)].0,
        }
    }
}

/// Returns feedback that rejects every application of a member.
fn refusals(member: &scrimp_model::member::Member) -> OfferFeedback {
    let apps = member.offer.iter().flat_map(|offer| &offer.apps);
    let refused = |app: &App| OfferProblem::Refused(app.name.clone(), app.paths_text().into());
    OfferFeedback { problems: apps.map(|(app, _)| refused(app)).collect(), ..OfferFeedback::default() }
}

/// Maps a byte to a gossip address. 0 is the address of the node under test, and 252 to 255 are unusual addresses.
fn address(number: u8) -> SocketAddr {
    match number {
        255 => ([0, 0, 0, 0], 0).into(),
        254 => ([224, 0, 0, 1], 7377).into(),
        253 => "[2001:db8::1]:7377".parse().expect("a valid address"),
        252 => "[::ffff:10.0.0.1]:7377".parse().expect("a valid address"),
        few => ([10, 0, 0, few], 7377).into(),
    }
}

fn node_name(number: u8) -> scrimp_model::name::NodeName {
    format!("node-{}", number % 8).parse().expect("a valid name")
}

fn state(number: u8) -> AppState {
    [AppState::Starting, AppState::Ready, AppState::Draining][usize::from(number % 3)]
}

/// Generates a sorted list of applications for an offer. Some lists are too long for a gossiped member record, which
/// then contains only their digest.
fn apps(script: &mut Script<'_>) -> Vec<App> {
    let count = match script.byte() {
        255 => 256,
        // Generate lists around the size that just fits into a datagram, and larger ones.
        some @ 200.. => usize::from(some - 190),
        few => usize::from(few % 5),
    };

    let domains = usize::from(script.byte() % 4);
    let mut apps: Vec<App> = (0..count)
        .map(|nth| {
            let mut app = App {
                domains: (0..domains)
                    .map(|i| format!("a{nth}-{i}.example.com").parse().expect("a valid domain"))
                    .collect(),
                ..App::new(
                    format!("app-{nth:03}").parse().expect("a valid name"),
                    Protocol::Http,
                    Port::new(8080).expect("a valid port"),
                    Port::new(80).expect("a valid port"),
                )
            };
            app.normalize();
            app
        })
        .collect();

    apps.sort();
    apps
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards the fuzzer's corpus: after a change of a format, it could consist of inputs that every decoder rejects.
    #[test]
    fn first_inputs_of_the_fuzzer_are_valid() {
        let check = |target: &str, prefix: &str, is_valid: fn(&[u8]) -> bool| {
            let directory = format!("{}/../../tests/fuzz/corpus/{target}", env!("CARGO_MANIFEST_DIR"));
            let files = std::fs::read_dir(directory).unwrap().map(Result::unwrap);
            let files: Vec<_> = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix)).collect();
            assert!(!files.is_empty(), "{target} has no input {prefix}");
            for file in files {
                let bytes = std::fs::read(file.path()).unwrap();
                assert!(is_valid(&bytes), "{file:?} is malformed");
                if target == "gossip" { decode(&bytes[1..]) } else { invite(&bytes) }
            }
        };

        check("invitation", "line-", |bytes| str::from_utf8(bytes).unwrap().parse::<Invitation>().is_ok());
        check("invitation", "request-", |bytes| wire::Request::decode(bytes).is_some());
        check("invitation", "claim-", |bytes| crate::invitation::decode::<wire::Claim>(bytes).is_some());
        check("invitation", "answer-", |bytes| wire::decode_response(bytes).is_some());
        check("gossip", "decode-pass", |bytes| Pass::decode(&bytes[1..]).is_some());
        check("gossip", "decode-stamp", |bytes| message::decode(&bytes[1..]).is_some());
        check("gossip", "decode-hop", |bytes| {
            message::split_hop(&bytes[1..]).is_some_and(|(_, inner)| message::decode(inner).is_some())
        });
    }
}
