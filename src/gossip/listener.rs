//! The TCP listener at which a balancer accepts connections from other nodes. It has its own thread, so that handshakes
//! never delay the gossip.
//!
//! A connection takes a slot until it has got its response, or has become an idle tunnel connection. Connections from
//! the addresses of members and from unknown addresses have separate slots, so a flood from any number of addresses
//! takes none from a member. If the slots of one kind are full, the address with the most connections loses its oldest
//! one. TLS handshakes with unknown addresses are also rate-limited, which limits the CPU time that an attacker can
//! cause.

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
/// minimum MTU of 1,280 bytes. That avoids path MTU discovery, which fails where a router drops larger packets and
/// sends no ICMP. The headers use 1 % more of the bandwidth than at an MTU of 1,500, and 6 % more than at 9,000. Each
/// packet costs CPU time too, especially if the network card has no segmentation offload: there are about 20 % more
/// packets than at an MTU of 1,500, and 7 times as many as at 9,000.
pub(super) const SEGMENT_BYTES_MAX: u32 = 1200;

/// The limit on connections from the addresses of members.
const MEMBER_SLOTS: SlotLimit = SlotLimit { max: 1024, descriptor_divisor: 8 };

/// The limit on connections from unknown addresses.
const UNKNOWN_SLOTS: SlotLimit = SlotLimit { max: 128, descriptor_divisor: 32 };

/// Delay between two TLS handshakes with unknown addresses. One takes about 0.4 ms of CPU time.
const UNKNOWN_HANDSHAKE_INTERVAL: Duration = Duration::from_millis(2);

/// Timeout for a client to send its first byte. It allows for three retransmissions.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for everything after a client's first byte: the handshake, the request and the response.
const SERVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after `accept` has failed, probably because no file descriptor is free.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A limit on the number of open connections of one kind.
#[derive(Clone, Copy)]
struct SlotLimit {
    max: u64,
    /// The connections may take at most the file descriptor limit divided by this number.
    descriptor_divisor: u64,
}

impl SlotLimit {
    /// Returns how many connections this limit allows. Reads the file descriptor limit each time, because the proxy
    /// raises it when it starts.
    fn count(self) -> usize {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        (descriptors / self.descriptor_divisor).clamp(1, self.max) as usize
    }
}

/// Starts the listener's thread. It accepts connections while `is_open` is true, and exits when the sender of `is_open`
/// is dropped. The returned future completes when the thread has exited.
pub(super) fn start(
    socket: std::net::TcpListener,
    server: Server,
    roster: watch::Receiver<Arc<Roster>>,
    is_open: watch::Receiver<bool>,
) -> io::Result<impl Future<Output = ()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let socket = {
        let _context = runtime.enter();
        TcpListener::from_std(socket)?
    };

    let listener = Listener {
        server,
        known: KnownAddresses { roster, proven: HashMap::new(), networks: HashSet::new() },
        member_slots: FairTable::default(),
        unknown_slots: FairTable::default(),
        handshake_queue: Arc::default(),
        tasks: JoinSet::new(),
    };

    // The thread holds `running`, so that `stopped` completes when it exits or panics.
    let (running, stopped) = oneshot::channel::<()>();
    std::thread::Builder::new().name("listener".to_owned()).spawn(move || {
        let _running = running;
        runtime.spawn(heartbeat::beat());
        runtime.block_on(listener.run(socket, is_open));
    })?;

    Ok(async move {
        let _ = stopped.await;
    })
}

/// The addresses from which members connect, as networks.
struct KnownAddresses {
    roster: watch::Receiver<Arc<Roster>>,
    /// Where the last valid handshake of each member came from. A NAT may use another address for TCP than for UDP.
    proven: HashMap<NodeName, IpAddr>,
    /// The networks of all members: those from which they have completed a valid handshake, and those of their
    /// addresses in the roster.
    networks: HashSet<IpAddr>,
}

impl KnownAddresses {
    fn contains(&mut self, network: IpAddr) -> bool {
        if self.roster.has_changed().unwrap_or_default() {
            self.update();
        }
        self.networks.contains(&network)
    }

    /// Records that a member has completed a valid handshake from this network.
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

        self.networks =
            active().map(|member| network(member.address.ip())).chain(self.proven.values().copied()).collect();
    }
}

/// The result of a connection's task.
struct Outcome {
    network: IpAddr,
    /// Whether the connection counts against the limit for members' addresses, rather than the one for unknown
    /// addresses.
    is_member: bool,
    slot: Key<IpAddr>,
    /// The node that has authenticated itself on the connection, if any.
    node: Option<NodeName>,
}

struct Listener {
    server: Server,
    known: KnownAddresses,
    member_slots: FairTable<IpAddr, AbortHandle>,
    unknown_slots: FairTable<IpAddr, AbortHandle>,
    /// Connections from unknown addresses take this lock in turn before their TLS handshakes, which limits their rate.
    handshake_queue: Arc<Mutex<()>>,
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
                Some(finished) = self.tasks.join_next() => {
                    // An evicted connection's task was aborted and returns no outcome. It needs no cleanup, because the
                    // eviction has already freed its connection slot.
                    if let Ok(outcome) = finished {
                        self.finish(outcome);
                    }
                }
                accepted = socket.accept(), if accepts => match accepted {
                    Ok((stream, from)) => {
                        self.admit(stream, from.ip().to_canonical());
                        // Yield before the next accept, because an evicted connection is closed only when its task
                        // runs.
                        tokio::task::yield_now().await;
                    }
                    Err(error) => {
                        debug!("gossip: accept: {error}");
                        sleep(ACCEPT_BACKOFF).await;
                    }
                },
            }
        }
    }

    /// Starts the task of a new connection, and evicts another one if there is no free slot.
    fn admit(&mut self, stream: TcpStream, from: IpAddr) {
        let network = network(from);
        let is_member = self.known.contains(network);
        let (slots, limit, queue) = if is_member {
            (&mut self.member_slots, MEMBER_SLOTS, None)
        } else {
            (&mut self.unknown_slots, UNKNOWN_SLOTS, Some(Arc::clone(&self.handshake_queue)))
        };

        let server = self.server.clone();
        let task = |slot| async move {
            let node = serve(&server, stream, from, queue).await.unwrap_or_else(|error| {
                debug!("gossip: refused a connection from {from}: {error}");
                server.counters.connections_refused.inc();
                None
            });
            Outcome { network, is_member, slot, node }
        };
        slots.insert_with(network, |slot| self.tasks.spawn(task(slot)));

        if let Some(evicted) = slots.evict_above(limit.count()) {
            evicted.abort();
            self.server.counters.connections_refused.inc();
        }
    }

    fn finish(&mut self, Outcome { network, is_member, slot, node }: Outcome) {
        let slots = if is_member { &mut self.member_slots } else { &mut self.unknown_slots };
        slots.remove(slot);

        if let Some(node) = node {
            self.known.prove(node, network);
        }
    }
}

/// Handles one connection. Returns the node name in the client's credential, or `None` for a new machine that joins
/// with an invitation. With a `handshake_queue`, waits for its turn before the TLS handshake.
async fn serve(
    server: &Server,
    stream: TcpStream,
    from: IpAddr,
    handshake_queue: Option<Arc<Mutex<()>>>,
) -> io::Result<Option<NodeName>> {
    let mut first = [0];
    timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut first)).await??;

    // The first byte tells the two protocols apart: an invitation's frame begins with its length, whose first byte is
    // 0.
    if first != [tls::FIRST_BYTE] {
        return timeout(SERVE_TIMEOUT, server.serve_invitation(stream, from)).await?.map(|()| None);
    }

    if let Some(queue) = handshake_queue {
        let _turn = queue.lock().await;
        sleep(UNKNOWN_HANDSHAKE_INTERVAL).await;
    }

    // Box the future, so that the large state of a TLS handshake is not allocated for clients that send nothing.
    timeout(SERVE_TIMEOUT, Box::pin(server.serve_member(stream, from))).await?.map(Some)
}
