//! The TCP port of a balancer. It has its own thread, so that handshakes never delay the gossip.
//!
//! A connection takes a slot until it is answered, or has become a spare of the tunnel. Connections from the addresses
//! of members and those of strangers have separate slots, so a flood from any number of addresses takes none from a
//! member. Within each kind, the address with the most connections loses its oldest one. Strangers also take turns for
//! their TLS handshakes, which limits the processor time that they can cause.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use scrimp_model::fair_table::{FairTable, Key};
use scrimp_model::member::Roster;
use scrimp_model::name::NodeName;
use scrimp_model::network::network;
use scrimp_sys::heartbeat;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::tls;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tracing::{debug, trace};

use super::stream::Server;

/// Length of the listen backlog. It holds the bursts of four backends, which dial up to 256 connections at once.
pub(super) const BACKLOG: i32 = 1024;
/// Maximum segment size (MSS) of all connections, in both directions. With its headers, a packet stays below IPv6's
/// minimum MTU of 1,280 bytes. Path MTU discovery fails where a router drops larger packets and sends no ICMP.
pub(super) const SEGMENT_BYTES_MAX: u32 = 1200;
/// Maximum number of slots for members, and the part of the file descriptor limit that they may take.
const MEMBER_SLOTS: (u64, u64) = (1024, 8);
/// Maximum number of slots for strangers, and the part of the file descriptor limit that they may take.
const STRANGER_SLOTS: (u64, u64) = (128, 32);
/// Pause between two TLS handshakes with strangers. One takes about 0.4 ms of processor time.
const STRANGER_PAUSE: Duration = Duration::from_millis(2);
/// Timeout for a client to send its first byte. It allows for three retransmissions.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the rest: the handshake, the request and the response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after `accept` has failed, probably because no file descriptor is free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Starts the thread. It accepts connections while `is_open` is true, and ends when that loses its sender. The returned
/// future completes when the thread has ended.
pub(super) fn start(
    socket: std::net::TcpListener,
    server: Server,
    roster: watch::Receiver<Arc<Roster>>,
    is_open: watch::Receiver<bool>,
) -> io::Result<impl Future<Output = ()>> {
    let (running, ended) = oneshot::channel::<()>();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let socket = {
        let _context = runtime.enter();
        TcpListener::from_std(socket)?
    };
    let listener = Listener {
        server,
        known: KnownAddresses { roster, proven: HashMap::new(), all: HashSet::new() },
        members: FairTable::default(),
        strangers: FairTable::default(),
        turn: Arc::default(),
        tasks: JoinSet::new(),
    };
    std::thread::Builder::new().name("listener".to_owned()).spawn(move || {
        let _running = running;
        runtime.spawn(heartbeat::beat());
        runtime.block_on(listener.run(socket, is_open));
    })?;
    Ok(async move { drop(ended.await) })
}

/// The addresses from which members connect, as networks.
struct KnownAddresses {
    roster: watch::Receiver<Arc<Roster>>,
    /// Where the last valid handshake of each member came from. A NAT may use another address for TCP than for UDP.
    proven: HashMap<NodeName, IpAddr>,
    /// The proven addresses and those in the roster.
    all: HashSet<IpAddr>,
}

impl KnownAddresses {
    fn contains(&mut self, network: IpAddr) -> bool {
        if self.roster.has_changed().unwrap_or_default() {
            self.update();
        }
        self.all.contains(&network)
    }

    fn prove(&mut self, node: NodeName, network: IpAddr) {
        if self.proven.insert(node, network) != Some(network) {
            self.update();
        }
    }

    fn update(&mut self) {
        let roster = self.roster.get_and_update();
        let active = || roster.members.iter().filter(|member| member.state.is_active());
        let names: HashSet<&NodeName> = active().filter_map(|member| member.name.as_ref()).collect();
        self.proven.retain(|name, _| names.contains(name));
        self.all = active().map(|member| network(member.address.ip())).chain(self.proven.values().copied()).collect();
    }
}

/// The end of a connection's task.
struct Outcome {
    network: IpAddr,
    /// Whether the connection has a slot for members.
    is_member: bool,
    slot: Key<IpAddr>,
    /// The node that has proven its pass, if any.
    node: Option<NodeName>,
}

struct Listener {
    server: Server,
    known: KnownAddresses,
    members: FairTable<IpAddr, AbortHandle>,
    strangers: FairTable<IpAddr, AbortHandle>,
    /// The queue in which strangers wait for their handshakes.
    turn: Arc<Mutex<()>>,
    tasks: JoinSet<Outcome>,
}

impl Listener {
    async fn run(mut self, socket: TcpListener, mut is_open: watch::Receiver<bool>) {
        trace!("started: answers over TCP");
        loop {
            let accepts = is_open.get_and_update();
            tokio::select! {
                biased;
                changed = is_open.changed() => if changed.is_err() { return },
                Some(ended) = self.tasks.join_next() => ended.into_iter().for_each(|outcome| self.finish(outcome)),
                accepted = socket.accept(), if accepts => match accepted {
                    Ok((stream, from)) => {
                        self.admit(stream, from.ip().to_canonical());
                        // An evicted connection is closed only when its task runs.
                        tokio::task::yield_now().await;
                    }
                    Err(error) => {
                        debug!("gossip: accept: {error}");
                        sleep(ACCEPT_PAUSE).await;
                    }
                },
            }
        }
    }

    /// Starts the task of a new connection, and evicts another one if there is no free slot.
    fn admit(&mut self, stream: TcpStream, from: IpAddr) {
        let (network, server) = (network(from), self.server.clone());
        let is_member = self.known.contains(network);
        let (slots, limit, turn) = if is_member {
            (&mut self.members, MEMBER_SLOTS, None)
        } else {
            (&mut self.strangers, STRANGER_SLOTS, Some(Arc::clone(&self.turn)))
        };
        let task = |slot| async move {
            let node = answer(&server, stream, from, turn).await.unwrap_or_else(|error| {
                debug!("gossip: refused a connection from {from}: {error}");
                server.counters.connections_refused.inc();
                None
            });
            Outcome { network, is_member, slot, node }
        };
        slots.insert_with(network, |slot| self.tasks.spawn(task(slot)));
        if let Some(evicted) = slots.evict_above(slot_count(limit)) {
            evicted.abort();
            self.server.counters.connections_refused.inc();
        }
    }

    fn finish(&mut self, Outcome { network, is_member, slot, node }: Outcome) {
        let slots = if is_member { &mut self.members } else { &mut self.strangers };
        slots.remove(slot);
        node.into_iter().for_each(|node| self.known.prove(node, network));
    }
}

/// Returns the number of slots under the present file descriptor limit, which the proxy raises when it starts.
fn slot_count((most, part): (u64, u64)) -> usize {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (descriptors / part).clamp(1, most) as usize
}

/// Handles one connection. Returns the name in the client's pass, or `None` for a machine with an invitation.
async fn answer(
    server: &Server,
    stream: TcpStream,
    from: IpAddr,
    turn: Option<Arc<Mutex<()>>>,
) -> io::Result<Option<NodeName>> {
    let mut first = [0];
    timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut first)).await??;
    // The frame of an invitation begins with its length, whose first byte is 0.
    if first != [tls::FIRST_BYTE] {
        return timeout(ANSWER_TIMEOUT, server.answer_invitation(stream, from)).await?.map(|()| None);
    }
    if let Some(turn) = turn {
        let _turn = turn.lock().await;
        sleep(STRANGER_PAUSE).await;
    }
    // The state of a handshake is large, and a silent client must not cause it.
    timeout(ANSWER_TIMEOUT, Box::pin(server.answer_member(stream, from))).await?.map(Some)
}
