//! Gossip datagrams that an attacker without the cluster key can send: recorded ones (unchanged, changed or cut),
//! random bytes, and datagrams of other clusters.

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::{PATIENCE, short_or_full};

/// Offset of the counter in an encrypted gossip datagram. `src/gossip/seal.rs` defines the format.
const COUNTER_AT: usize = 18;

/// Offset of the ciphertext in an encrypted gossip datagram.
const SEALED_AT: usize = 22;

/// The first byte of a gossip datagram that is encrypted with a cluster key.
const CLUSTER_KEY_BYTE: u8 = 0x58;

/// Maximum number of datagrams that a [`Relay`] records.
const RECORDED_MAX: usize = 200;

/// An eavesdropper between two nodes: forwards datagrams and records the first 200.
pub struct Relay {
    pub address: SocketAddr,
    seen: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl Relay {
    /// Starts a relay that runs until the test's process exits. Without `to` it only records, and forwards nothing.
    pub fn start(to: Option<SocketAddr>) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let seen = Arc::new(Mutex::new(Vec::new()));

        let record = Arc::clone(&seen);
        std::thread::spawn(move || {
            let mut buffer = [0; 2000];
            while let Ok((length, _)) = socket.recv_from(&mut buffer) {
                if let Some(to) = to {
                    let _ = socket.send_to(&buffer[..length], to);
                }

                let mut record = record.lock().unwrap();
                if record.len() < RECORDED_MAX {
                    record.push(buffer[..length].to_vec());
                }
            }
        });

        Self { address, seen }
    }

    /// Waits until at least `count` datagrams are recorded, and returns all recorded ones.
    pub fn recorded(&self, count: usize) -> Vec<Vec<u8>> {
        let began = Instant::now();
        loop {
            let seen = self.seen.lock().unwrap().clone();
            if seen.len() >= count {
                return seen;
            }
            assert!(began.elapsed() < Duration::from_secs(30), "only {} of {count} were recorded", seen.len());
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// How the datagrams of a flood are made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A recorded datagram, unchanged.
    Replayed,
    /// The header of a recorded gossip datagram with an unused message counter, followed by random bytes in place of
    /// the ciphertext. In half of these datagrams, the header's session id is random too.
    Forged,
    /// A valid datagram that was encrypted with another key, or for another cluster.
    Foreign,
    /// A recorded datagram with one bit flipped.
    Flipped,
    /// A recorded datagram, cut short.
    Cut,
    /// Random bytes of random length. Half of these datagrams have a valid first byte.
    Noise,
}

/// Sends invalid datagrams to a node.
pub struct Flood<'a> {
    pub to: SocketAddr,
    /// Recorded datagrams of the node's cluster.
    pub ours: &'a [Vec<u8>],
    /// Recorded datagrams that were encrypted with another key, or for another cluster.
    pub foreign: &'a [Vec<u8>],
    /// The number of datagrams that are sent at once. They must fit into the receiver's socket buffer.
    pub batch: u64,
    /// Reads the node's counter of dropped datagrams.
    pub dropped: &'a dyn Fn() -> u64,
    pub random: fastrand::Rng,
}

impl Flood<'_> {
    /// Sends `count` datagrams and waits until the node has dropped all of them. Fails if the node replies to one.
    pub fn send(&mut self, kind: Kind, count: u64) {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let before = (self.dropped)();

        let mut sent = 0;
        while sent < count {
            let batch = self.batch.min(count - sent);
            for _ in 0..batch {
                let datagram = self.make(kind);
                while socket.send_to(&datagram, self.to).is_err() {}
            }
            sent += batch;

            let began = Instant::now();
            loop {
                let dropped = (self.dropped)() - before;
                if dropped >= sent {
                    break;
                }
                assert!(began.elapsed() < PATIENCE, "{kind:?}: {dropped} of {sent} were dropped");
                std::thread::sleep(Duration::from_micros(short_or_full(2000, 50)));
            }
        }

        assert_eq!((self.dropped)() - before, count, "{kind:?}: dropped datagrams, compared with sent ones");

        socket.set_nonblocking(true).unwrap();
        let reply = socket.recv_from(&mut [0; 2000]).map_err(|error| error.kind());
        assert_eq!(reply, Err(std::io::ErrorKind::WouldBlock), "{kind:?}: the node sent a reply");
    }

    fn make(&mut self, kind: Kind) -> Vec<u8> {
        let random = &mut self.random;
        let from = if kind == Kind::Foreign { self.foreign } else { self.ours };
        let mut bytes = from[random.usize(..from.len())].clone();

        match kind {
            Kind::Replayed | Kind::Foreign => {}
            Kind::Forged => {
                if random.bool() {
                    random.fill(&mut bytes[2..COUNTER_AT]);
                }
                let counter = random.u32(1 << 24..);
                bytes[COUNTER_AT..SEALED_AT].copy_from_slice(&counter.to_be_bytes());
                random.fill(&mut bytes[SEALED_AT..]);
            }
            Kind::Flipped => {
                let bit = random.usize(..bytes.len() * 8);
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
            Kind::Cut => bytes.truncate(random.usize(..bytes.len())),
            Kind::Noise => {
                bytes = vec![0; random.usize(..1400)];
                random.fill(&mut bytes);
                let has_valid_first_byte = random.bool();
                if has_valid_first_byte && let Some(first) = bytes.first_mut() {
                    *first = CLUSTER_KEY_BYTE;
                }
            }
        }

        bytes
    }
}
