//! The TCP side of the gossip. It transfers documents and offers that do not fit into a datagram, and
//! finds out why a seed does not answer over UDP.
//!
//! A connection carries one request and one response. Each is a frame: a length of 4 bytes in big-endian order, then an
//! envelope. A request begins with 16 random bytes, which the response repeats, so that a recorded response cannot be
//! replayed. If a request cannot be opened, or was seen before, the server closes the connection without a response.
//!
//! New machines with an invitation use the same frames, but have their own kind of messages (`invitation`).

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use scrimp_model::app::{App, OFFER_BYTES_MAX};
use scrimp_model::document::{DOCUMENT_BYTES_MAX, DocumentDigest, Documents, Topic};
use scrimp_model::key::KeyId;
use scrimp_report::GossipCounters;
use scrimp_sys::watch::Watched as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tracing::{debug, info, trace};

use super::invitation::{self, Invitation, Invitations, Welcome};
use super::record::{AppsDigest, decode_apps, digest_of};
use super::seal::{Channel, KeySet, Keyring, OVERHEAD_BYTES, Opener, Sealer};

const CHALLENGE_BYTES: usize = 16;
const REQUEST_BYTES_MAX: usize = 256;
pub(super) const RESPONSE_BYTES_MAX: usize = OFFER_BYTES_MAX + CHALLENGE_BYTES + 1 + OVERHEAD_BYTES;
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a new machine to connect. It tries only once, so it waits for a lost packet to be retransmitted.
const JOIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for a client to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of open connections, in total and per client address.
const CONNECTIONS_MAX: usize = 64;
const CONNECTIONS_OF_ADDRESS_MAX: usize = 8;

const HELLO: u8 = 1;
const PULL: u8 = 2;
const DOCUMENT: u8 = 3;
const FOUND: u8 = 0;
const NOT_FOUND: u8 = 1;

/// This node's applications and documents, as sent to other nodes.
#[derive(Debug, Clone, Default)]
pub(super) struct Served {
    pub(super) digest: AppsDigest,
    pub(super) apps: Arc<[u8]>,
    pub(super) documents: BTreeMap<Topic, Arc<Documents>>,
}

impl Served {
    /// Returns the document that a request names by a topic and a digest. A topic alone names its index.
    fn document(&self, about: &[u8]) -> Option<&Arc<[u8]>> {
        let (topic, digest) = about.split_first()?;
        self.documents.get(&Topic::from_byte(*topic)?)?.get(digest)
    }
}

/// The keys in use. A change replaces both fields.
#[derive(Clone)]
pub(super) struct Keys {
    pub(super) keyring: Arc<Keyring>,
    pub(super) sealer: Arc<Sealer>,
}

/// Locks the opener of requests or the invitations. A panic cannot leave them in an invalid state, so poisoning is ignored.
pub(super) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The open connections, oldest first.
#[derive(Default)]
struct Connections(VecDeque<Connection>);

struct Connection {
    ip: IpAddr,
    task: AbortHandle,
    /// Whether the client has sent a valid request, which only a member can do.
    is_member: Arc<AtomicBool>,
}

impl Connections {
    /// Returns whether one more connection from `ip` can be accepted. At a limit, this evicts the oldest connection
    /// without a valid request: one from the same address if that address is at its limit.
    fn make_room(&mut self, ip: IpAddr, counters: &GossipCounters) -> bool {
        self.0.retain(|connection| !connection.task.is_finished());
        let is_at_limit = self.0.iter().filter(|connection| connection.ip == ip).count() >= CONNECTIONS_OF_ADDRESS_MAX;
        if !is_at_limit && self.0.len() < CONNECTIONS_MAX {
            return true;
        }
        let can_close = |connection: &Connection| {
            !connection.is_member.load(Ordering::Relaxed) && (connection.ip == ip || !is_at_limit)
        };
        let silent = self.0.iter().position(can_close).and_then(|at| self.0.remove(at));
        silent.is_some_and(|connection| {
            connection.task.abort();
            counters.questions_refused.inc();
            true
        })
    }
}

/// Answers requests. All connections share these parts.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) keys: watch::Receiver<Keys>,
    pub(super) requests: Arc<Mutex<Opener>>,
    pub(super) served: watch::Receiver<Served>,
    pub(super) invitations: Arc<Mutex<Invitations>>,
    pub(super) counters: Arc<GossipCounters>,
    /// Takes the address of each node that asks over TCP, because it gets no answer over UDP.
    pub(super) asked_over_tcp: mpsc::Sender<IpAddr>,
}

impl Server {
    /// Accepts connections and answers their requests. Never returns.
    pub(super) async fn run(self, listener: TcpListener) {
        trace!("started: answers over TCP");
        let mut connections = Connections::default();
        loop {
            let (stream, ip) = match listener.accept().await {
                Ok((stream, from)) => (stream, from.ip().to_canonical()),
                Err(error) => {
                    // Probably no file descriptor is free. Wait until others are closed.
                    debug!("gossip: accept: {error}");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            if !connections.make_room(ip, &self.counters) {
                self.counters.questions_refused.inc();
                continue;
            }
            let is_member = Arc::new(AtomicBool::new(false));
            let task = tokio::spawn(self.clone().answer(stream, ip, Arc::clone(&is_member))).abort_handle();
            connections.0.push_back(Connection { ip, task, is_member });
        }
    }

    /// Handles one connection. Sets `is_member` after a valid request.
    async fn answer(self, mut stream: TcpStream, from: IpAddr, is_member: Arc<AtomicBool>) {
        let request = timeout(REQUEST_TIMEOUT, read_frame(&mut stream, REQUEST_BYTES_MAX)).await;
        let response = match request {
            Ok(Ok(frame)) if frame.first() == Some(&invitation::VERSION) => self.welcome(&frame, from),
            Ok(Ok(frame)) => self.respond(frame, from),
            _ => None,
        };
        let Some(response) = response else {
            self.counters.questions_refused.inc();
            return;
        };
        is_member.store(true, Ordering::Relaxed);
        let _ = timeout(EXCHANGE_TIMEOUT, write_frame(&mut stream, &response)).await;
    }

    /// Returns the sealed response to a member.
    fn respond(&self, frame: Vec<u8>, from: IpAddr) -> Option<Vec<u8>> {
        let served = self.served.get();
        let (key, kind, response) = respond(frame, &self.requests, &served)?;
        if kind == HELLO {
            let _ = self.asked_over_tcp.try_send(from);
        }
        Some(self.keys.get().sealer.seal(Channel::Stream, key, &response))
    }

    /// Returns the response to a new machine with a valid invitation.
    fn welcome(&self, request: &[u8], from: IpAddr) -> Option<Vec<u8>> {
        let keyring = self.keys.get().keyring;
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let keys = keyring.secrets().cloned().collect();
        let welcome = |seeds, settings| Welcome { cluster: keyring.cluster().clone(), keys, seeds, settings, time };
        let response = lock(&self.invitations).answer(request, Instant::now(), welcome)?;
        info!("{from} has used invitation {} and has the cluster key now", invitation::id_of(request));
        Some(response)
    }
}

/// Returns the response to a request, the kind of the request, and the key to seal the response with, which is that of
/// the request. Returns `None` if the request is invalid.
fn respond(mut frame: Vec<u8>, requests: &Mutex<Opener>, served: &Served) -> Option<(KeyId, u8, Vec<u8>)> {
    let request = lock(requests).open(&mut frame).ok()?;
    let (challenge, [kind, about @ ..]) = request.message.split_first_chunk::<CHALLENGE_BYTES>()? else {
        return None;
    };
    let (outcome, body): (u8, &[u8]) = match *kind {
        HELLO => (FOUND, &[]),
        PULL if about == served.digest => (FOUND, &served.apps),
        DOCUMENT if let Some(document) = served.document(about) => (FOUND, document),
        _ => (NOT_FOUND, &[]),
    };
    Some((request.key, *kind, [challenge, &[outcome][..], body].concat()))
}

/// Fetches the applications with this digest from the node that offers them. `accepted` are the keys that it accepts,
/// if known.
pub(super) async fn pull(
    from: SocketAddr,
    digest: AppsDigest,
    keys: &Keys,
    accepted: Option<&KeySet>,
) -> Result<Vec<App>, String> {
    match request(from, PULL, &digest, keys, accepted).await {
        Response::Unreachable(error) => {
            Err(format!("{error}: allow TCP port {} from the balancers to the backends", from.port()))
        }
        Response::Timeout => Err(format!("no response within {EXCHANGE_TIMEOUT:?}")),
        Response::Closed(error) => Err(error.to_string()),
        Response::Foreign => Err("the response is not from a node of this cluster".to_owned()),
        Response::Valid(FOUND, bytes) => decode_apps(&bytes, &digest),
        Response::Valid(..) => Err("the offer has changed meanwhile".to_owned()),
    }
}

/// Fetches a document from another balancer. Without a digest, fetches its newest index.
pub(super) async fn fetch(
    from: SocketAddr,
    topic: Topic,
    digest: Option<DocumentDigest>,
    keys: &Keys,
    accepted: Option<&KeySet>,
) -> Result<Vec<u8>, String> {
    let is_wanted = |bytes: &[u8]| digest.is_none_or(|digest| digest_of(bytes) == digest);
    let about: Vec<u8> = std::iter::once(topic as u8).chain(digest.into_iter().flatten()).collect();
    match request(from, DOCUMENT, &about, keys, accepted).await {
        Response::Valid(FOUND, bytes) if bytes.len() <= DOCUMENT_BYTES_MAX && is_wanted(&bytes) => Ok(bytes),
        Response::Valid(FOUND, _) => Err("the document does not match its digest".to_owned()),
        Response::Valid(..) => Err("the document has changed meanwhile".to_owned()),
        Response::Unreachable(error) | Response::Closed(error) => Err(error.to_string()),
        Response::Timeout => Err(format!("no response within {EXCHANGE_TIMEOUT:?}")),
        Response::Foreign => Err("the response is not from a node of this cluster".to_owned()),
    }
}

/// The default gossip port.
const USUAL_PORT: u16 = 7377;

/// Finds out why a seed does not answer over UDP. Returns a text for the administrator.
pub(super) async fn diagnose_seed(addr: SocketAddr, keys: &Keys) -> String {
    let port = addr.port();
    match request(addr, HELLO, &[], keys, None).await {
        Response::Unreachable(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            "it refuses connections: no scrimp runs there, or a firewall rejects them".to_owned()
        }
        Response::Unreachable(error) => {
            format!("it does not answer ({error}): if it is up, allow UDP and TCP port {port} between the machines")
        }
        Response::Valid(..) => format!(
            "it answers over TCP but not over UDP: allow UDP port {port} in both directions between the machines, and check \
             that the address that this node advertises (node.advertise) leads to it"
        ),
        Response::Foreign => "it answers, but not like a scrimp node of this cluster".to_owned(),
        Response::Closed(_) => {
            let other = if port == USUAL_PORT {
                String::new()
            } else {
                format!(". Or port {port} belongs to another program: the gossip of scrimp usually has {USUAL_PORT}")
            };
            format!(
                "it closes the connection, so it has another cluster key or cluster name: give both nodes the same \
                 cluster.key file and the same cluster.name{other}"
            )
        }
        Response::Timeout => "it accepts connections but does not respond: is it a scrimp node?".to_owned(),
    }
}

/// Redeems an invitation: connects to the balancer over TCP, and returns the cluster's name, keys, seeds and settings.
///
/// # Errors
/// If the balancer cannot be reached or refuses the invitation. The error says what to do.
pub async fn accept(invitation: &Invitation) -> Result<Welcome, String> {
    let address = invitation.address();
    let port = address.port();
    let silent = || {
        format!(
            "{address} does not answer: if the balancer there is up, allow TCP and UDP port {port} between the two machines"
        )
    };
    let mut stream = match timeout(JOIN_CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Err(_) => return Err(silent()),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            return Err(format!("{address} refuses connections: no balancer runs there, or a firewall rejects them"));
        }
        Ok(Err(error)) => return Err(format!("{} ({error})", silent())),
        Ok(Ok(stream)) => stream,
    };
    let (initiator, request) = invitation.request();
    let exchange = async {
        write_frame(&mut stream, &request).await?;
        read_frame(&mut stream, RESPONSE_BYTES_MAX).await
    };
    match timeout(EXCHANGE_TIMEOUT, exchange).await {
        Err(_) => Err(format!("{address} accepts connections but does not respond: is it a balancer?")),
        Ok(Err(_)) => Err(refusal(invitation, SystemTime::now())),
        Ok(Ok(response)) => {
            initiator.open(&response).as_deref().and_then(Welcome::decode).ok_or_else(|| {
                format!("the answer from {address} is not from the balancer that has made this invitation")
            })
        }
    }
}

/// Explains why a balancer may have refused an invitation. The balancer itself gives no reason.
fn refusal(invitation: &Invitation, now: SystemTime) -> String {
    let reason = match invitation.expired_for(now) {
        Some(ago) => format!("it has expired {} min ago by the clock of this machine", ago.as_secs().div_ceil(60)),
        None => {
            "it was used before, or the balancer was restarted since, or it was revoked by a command or by a change of \
                 the cluster keys"
                .to_owned()
        }
    };
    format!("{} refuses this invitation: {reason}. Run `scrimp invite` there for a new one", invitation.address())
}

/// The result of a request.
enum Response {
    /// The connection could not be opened.
    Unreachable(std::io::Error),
    /// The response did not arrive in time.
    Timeout,
    /// The connection ended without a response.
    Closed(std::io::Error),
    /// The response is not authentic, or does not belong to this request.
    Foreign,
    /// The valid response: its outcome and its body.
    Valid(u8, Vec<u8>),
}

/// Sends a request and returns the response. Tries one key after the other until a request is answered.
async fn request(addr: SocketAddr, kind: u8, about: &[u8], keys: &Keys, accepted: Option<&KeySet>) -> Response {
    let mut last = Response::Timeout;
    for key in keys.sealer.keys_for(accepted).as_slice() {
        let connecting = timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await;
        let too_long = |_| Err(std::io::Error::new(std::io::ErrorKind::TimedOut, "connecting took too long"));
        let stream = match connecting.unwrap_or_else(too_long) {
            Ok(stream) => stream,
            Err(error) => return Response::Unreachable(error),
        };
        last = match timeout(EXCHANGE_TIMEOUT, exchange(stream, kind, about, keys, *key)).await {
            Ok(Ok(response)) => return response,
            Ok(Err(error)) => Response::Closed(error),
            Err(_) => return Response::Timeout,
        };
    }
    last
}

async fn exchange(mut stream: TcpStream, kind: u8, about: &[u8], keys: &Keys, key: KeyId) -> std::io::Result<Response> {
    let challenge: [u8; CHALLENGE_BYTES] = rand::random();
    let request = [&challenge[..], &[kind], about].concat();
    write_frame(&mut stream, &keys.sealer.seal(Channel::Stream, key, &request)).await?;
    let mut frame = read_frame(&mut stream, RESPONSE_BYTES_MAX).await?;
    let Ok(response) = keys.keyring.open_frame(&mut frame) else {
        return Ok(Response::Foreign);
    };
    Ok(match response.message.split_first_chunk::<CHALLENGE_BYTES>() {
        Some((repeated, [outcome, body @ ..])) if *repeated == challenge => Response::Valid(*outcome, body.to_vec()),
        _ => Response::Foreign,
    })
}

pub(super) async fn read_frame(stream: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> std::io::Result<Vec<u8>> {
    let length = stream.read_u32().await? as usize;
    if length > bytes_max {
        return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, "a frame longer than allowed"));
    }
    let mut frame = vec![0; length];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

async fn write_frame(stream: &mut TcpStream, envelope: &[u8]) -> std::io::Result<()> {
    let length = u32::try_from(envelope.len()).unwrap_or(u32::MAX);
    stream.write_all(&[&length.to_be_bytes()[..], envelope].concat()).await?;
    stream.flush().await
}
