//! A compromised backend that reports members which do not exist. This module does no I/O.

use std::net::SocketAddr;
use std::sync::Arc;

use foca::{Codec as _, Header, Member};
use scrimp_model::member::NodeId;
use scrimp_model::name::ClusterName;
use scrimp_model::pass::Credentials;

use crate::codec::{self, Codec};
use crate::identity::{Identity, RunSecret};
use crate::keyring::{Keyring, Seal};
use crate::message::{self, Message, Stamp, Tag};
use crate::seal::Cipher;

/// Makes the datagrams with which an invited backend joins one balancer, and lies to it.
pub struct Forger {
    cipher: Cipher,
    me: Identity,
    /// The body of the [`Message::Pass`] that proves who this backend is.
    proof: Vec<u8>,
    /// As much of the balancer's identity as its replies have revealed.
    balancer: Identity,
    /// The epoch of the last invented members.
    epoch: u64,
}

impl Forger {
    /// Creates a backend at `address`, for the balancer at `balancer`.
    #[must_use]
    pub fn new(cluster: ClusterName, credentials: Credentials, address: SocketAddr, balancer: SocketAddr) -> Self {
        let secret = RunSecret(rand::random());
        Self {
            me: Identity { pass: Some(credentials.pass.digest()), ..Identity::new(address, 1, secret.node()) },
            proof: [&secret.0[..], &credentials.pass.encode()].concat(),
            cipher: Cipher::new(Arc::new(Keyring::new(cluster, Arc::new(credentials)))),
            balancer: Identity::unknown_at(balancer),
            epoch: 0,
        }
    }

    /// Returns the datagrams that ask to join. Send new ones, and pass the replies to [`Self::receive`], until
    /// [`Self::has_joined`].
    pub fn greet(&mut self) -> [Vec<u8>; 2] {
        let proof = self.proof.clone();
        [self.seal(Message::Pass(&proof)), self.seal_packet(foca::Message::Announce, &[])]
    }

    /// Learns the balancer's identity from one of its datagrams. Ignores a datagram that it cannot read.
    pub fn receive(&mut self, datagram: &mut [u8]) {
        let Ok(opened) = self.cipher.open(datagram) else { return };
        let Some((stamp, message)) = message::decode(opened.message) else { return };
        self.balancer.node = stamp.node;

        let packet = match message {
            Message::Swim(packet) => packet.to_vec(),
            Message::ShortSwim(short) => codec::expand(short, (stamp.addr, stamp.node), self.me).unwrap_or_default(),
            _ => return,
        };
        if let Ok(header) = Codec.decode_header(&packet[..]) {
            self.balancer = header.src;
        }
    }

    /// Whether the balancer has treated this backend as a member.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        self.balancer.epoch > 0
    }

    /// Returns a datagram which claims that a balancer has just started at each of `addresses`. Each replaces the one
    /// that an earlier call has invented at its address. About 30 addresses fit into a datagram.
    pub fn invent(&mut self, addresses: &[SocketAddr]) -> Vec<u8> {
        self.epoch += 1;
        let invent = |address: &SocketAddr| Identity::new(*address, self.epoch, NodeId(rand::random()));
        let members: Vec<Identity> = addresses.iter().map(invent).collect();
        self.seal_packet(foca::Message::Gossip, &members)
    }

    /// Returns a datagram with a packet of foca, which lists `members` as alive.
    fn seal_packet(&mut self, message: foca::Message<Identity>, members: &[Identity]) -> Vec<u8> {
        let header = Header { src: self.me, src_incarnation: 0, dst: self.balancer, message };
        let mut packet = Vec::new();
        Codec.encode_header(&header, &mut packet).expect("a vector has room");

        packet.extend(u16::try_from(members.len()).expect("the members fit into a datagram").to_be_bytes());
        for member in members {
            Codec.encode_member(&Member::alive(*member), &mut packet).expect("a vector has room");
        }

        self.seal(Message::Swim(&packet))
    }

    fn seal(&mut self, message: Message<'_>) -> Vec<u8> {
        let stamp = Stamp { node: self.me.node, to: Tag::of(self.balancer.node), addr: self.me.addr, version: 1 };
        self.cipher.seal(Seal::ToBalancer, &message::encode(&stamp, message)).expect("each node has this key")
    }
}
