//! Wire format of the SWIM headers and members of the `foca` crate: compact, with a fixed order of fields, and without
//! allocation. This module does no I/O.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bytes::{Buf, BufMut};
use foca::{Codec as _, Header, Member, Message, State};
use scrimp_model::member::NodeId;
use scrimp_model::network::plain;
use scrimp_model::pass::PassDigest;

use super::identity::Identity;

/// Why a header or member cannot be decoded, or does not fit into a packet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    #[error("the data ends too early")]
    Short,
    #[error("unknown tag {0}")]
    Tag(u8),
    #[error("not an address that a node can have")]
    Address,
    #[error("the packet is full")]
    Full,
}

impl From<bytes::TryGetError> for CodecError {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Short
    }
}

/// The length of the longest encoded node identity: address family, IPv6 address, port, epoch (start time), node id,
/// role, and the digest of the pass (credential).
const IDENTITY_BYTES_MAX: usize = 1 + 16 + 2 + 8 + 8 + 1 + 16;

/// The codec that foca uses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Codec;

impl foca::Codec<Identity> for Codec {
    type Error = CodecError;

    fn encode_header(&mut self, header: &Header<Identity>, mut buf: impl BufMut) -> Result<(), CodecError> {
        // Reserve room for the longest header, which has three identities. In practice this never fails, because foca
        // encodes the header first, into an empty packet.
        if buf.remaining_mut() < 3 * IDENTITY_BYTES_MAX + 4 {
            return Err(CodecError::Full);
        }

        put_identity(&mut buf, &header.src);
        buf.put_u16(header.src_incarnation);
        put_identity(&mut buf, &header.dst);
        put_message(&mut buf, &header.message);
        Ok(())
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<Header<Identity>, CodecError> {
        Ok(Header {
            src: get_identity(&mut buf)?,
            src_incarnation: buf.try_get_u16()?,
            dst: get_identity(&mut buf)?,
            message: get_message(&mut buf)?,
        })
    }

    fn encode_member(&mut self, member: &Member<Identity>, mut buf: impl BufMut) -> Result<(), CodecError> {
        if buf.remaining_mut() < IDENTITY_BYTES_MAX + 3 {
            return Err(CodecError::Full);
        }

        put_identity(&mut buf, member.id());
        buf.put_u16(member.incarnation());
        buf.put_u8(match member.state() {
            State::Alive => 0,
            State::Suspect => 1,
            State::Down => 2,
        });
        Ok(())
    }

    fn decode_member(&mut self, mut buf: impl Buf) -> Result<Member<Identity>, CodecError> {
        let identity = get_identity(&mut buf)?;
        let incarnation = buf.try_get_u16()?;
        let state = match buf.try_get_u8()? {
            0 => State::Alive,
            1 => State::Suspect,
            2 => State::Down,
            other => return Err(CodecError::Tag(other)),
        };
        Ok(Member::new(identity, incarnation, state))
    }
}

/// Removes from a packet's header what its receiver knows anyway: the sender's address and id, and the receiver's own
/// identity except for its epoch (start time). That saves a quarter of an idle node's traffic. Returns `None` for
/// foca's `Announce` message, whose sender may not know the receiver.
pub(crate) fn shorten(mut packet: &[u8]) -> Option<Vec<u8>> {
    let mut short = Vec::with_capacity(packet.len());
    let header = Codec.decode_header(&mut packet).ok().filter(|header| header.message != Message::Announce)?;

    short.put_u64(header.src.epoch);
    put_pass(&mut short, header.src.pass);
    short.put_u16(header.src_incarnation);
    short.put_u64(header.dst.epoch);
    put_message(&mut short, &header.message);
    short.put_slice(packet);
    Some(short)
}

/// Restores a packet that [`shorten`] has made. `sender` has the address and the id of its sender.
pub(crate) fn expand(mut short: &[u8], sender: (SocketAddr, NodeId), me: Identity) -> Result<Vec<u8>, CodecError> {
    let mut packet = Vec::with_capacity(short.len() + 2 * IDENTITY_BYTES_MAX);
    let header = Header {
        src: Identity { addr: sender.0, node: sender.1, epoch: short.try_get_u64()?, pass: get_pass(&mut short)? },
        src_incarnation: short.try_get_u16()?,
        dst: Identity { epoch: short.try_get_u64()?, ..me },
        message: get_message(&mut short)?,
    };

    Codec.encode_header(&header, &mut packet)?;
    packet.put_slice(short);
    Ok(packet)
}

fn put_identity(buf: &mut impl BufMut, identity: &Identity) {
    put_address(buf, identity.addr);
    buf.put_u64(identity.epoch);
    buf.put_u64(identity.node.0);
    put_pass(buf, identity.pass);
}

fn put_pass(buf: &mut impl BufMut, pass: Option<PassDigest>) {
    buf.put_u8(pass.is_some().into());
    if let Some(pass) = pass {
        buf.put_slice(&pass.0);
    }
}

fn get_pass(buf: &mut impl Buf) -> Result<Option<PassDigest>, CodecError> {
    match buf.try_get_u8()? {
        0 => Ok(None),
        1 => Ok(Some(PassDigest(buf.try_get_u128()?.to_be_bytes()))),
        other => Err(CodecError::Tag(other)),
    }
}

fn get_identity(buf: &mut impl Buf) -> Result<Identity, CodecError> {
    let addr = get_address(buf)?;
    let epoch = buf.try_get_u64()?;
    let node = NodeId(buf.try_get_u64()?);
    Ok(Identity { addr, epoch, node, pass: get_pass(buf)? })
}

/// Writes the address family (4 or 6), the IP address and the port.
pub(crate) fn put_address(buf: &mut impl BufMut, addr: SocketAddr) {
    match plain(addr).ip() {
        IpAddr::V4(ip) => {
            buf.put_u8(4);
            buf.put_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            buf.put_u8(6);
            buf.put_slice(&ip.octets());
        }
    }
    buf.put_u16(addr.port());
}

/// Reads an address that [`put_address`] wrote. Rejects an address that no node can have, so nothing is ever sent
/// there.
pub(crate) fn get_address(buf: &mut impl Buf) -> Result<SocketAddr, CodecError> {
    let ip = match buf.try_get_u8()? {
        4 => IpAddr::from(buf.try_get_u32()?.to_be_bytes()),
        6 => IpAddr::from(buf.try_get_u128()?.to_be_bytes()),
        other => return Err(CodecError::Tag(other)),
    };
    let addr = plain(SocketAddr::new(ip, buf.try_get_u16()?));
    if can_be_node(addr) { Ok(addr) } else { Err(CodecError::Address) }
}

/// Returns whether a node can have this address: it is a unicast address with a port.
pub(crate) fn can_be_node(addr: SocketAddr) -> bool {
    let ip = addr.ip();
    let is_unusable = ip.is_unspecified() || ip.is_multicast() || ip == IpAddr::V4(Ipv4Addr::BROADCAST);
    !is_unusable && addr.port() != 0
}

fn put_message(buf: &mut impl BufMut, message: &Message<Identity>) {
    let (tag, number, subject) = match message {
        Message::Ping(number) => (0, Some(*number), None),
        Message::Ack(number) => (1, Some(*number), None),
        Message::PingReq { target, probe_number } => (2, Some(*probe_number), Some(target)),
        Message::IndirectPing { origin, probe_number } => (3, Some(*probe_number), Some(origin)),
        Message::IndirectAck { target, probe_number } => (4, Some(*probe_number), Some(target)),
        Message::ForwardedAck { origin, probe_number } => (5, Some(*probe_number), Some(origin)),
        Message::Announce => (6, None, None),
        Message::Feed => (7, None, None),
        Message::Gossip => (8, None, None),
        Message::Broadcast => (9, None, None),
        Message::TurnUndead => (10, None, None),
    };

    buf.put_u8(tag);
    if let Some(number) = number {
        buf.put_u8(number);
    }
    if let Some(identity) = subject {
        put_identity(buf, identity);
    }
}

fn get_message(buf: &mut impl Buf) -> Result<Message<Identity>, CodecError> {
    Ok(match buf.try_get_u8()? {
        0 => Message::Ping(buf.try_get_u8()?),
        1 => Message::Ack(buf.try_get_u8()?),
        2 => Message::PingReq { probe_number: buf.try_get_u8()?, target: get_identity(buf)? },
        3 => Message::IndirectPing { probe_number: buf.try_get_u8()?, origin: get_identity(buf)? },
        4 => Message::IndirectAck { probe_number: buf.try_get_u8()?, target: get_identity(buf)? },
        5 => Message::ForwardedAck { probe_number: buf.try_get_u8()?, origin: get_identity(buf)? },
        6 => Message::Announce,
        7 => Message::Feed,
        8 => Message::Gossip,
        9 => Message::Broadcast,
        10 => Message::TurnUndead,
        other => return Err(CodecError::Tag(other)),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    fn identity() -> impl Strategy<Value = Identity> {
        let ip = any::<IpAddr>().prop_filter("usable by a node", |ip| {
            let ip = ip.to_canonical();
            !ip.is_unspecified() && !ip.is_multicast() && ip != IpAddr::V4(Ipv4Addr::BROADCAST)
        });
        (ip, 1..=u16::MAX, any::<u64>(), any::<u64>(), any::<Option<[u8; 16]>>()).prop_map(
            |(ip, port, epoch, node, pass)| Identity {
                pass: pass.map(PassDigest),
                ..Identity::new(SocketAddr::new(ip, port), epoch, NodeId(node))
            },
        )
    }

    fn message() -> impl Strategy<Value = Message<Identity>> {
        let subject = || (identity(), any::<u8>());
        prop_oneof![
            any::<u8>().prop_map(Message::Ping),
            any::<u8>().prop_map(Message::Ack),
            subject().prop_map(|(target, probe_number)| Message::PingReq { target, probe_number }),
            subject().prop_map(|(origin, probe_number)| Message::IndirectPing { origin, probe_number }),
            subject().prop_map(|(target, probe_number)| Message::IndirectAck { target, probe_number }),
            subject().prop_map(|(origin, probe_number)| Message::ForwardedAck { origin, probe_number }),
            Just(Message::Announce),
            Just(Message::Feed),
            Just(Message::Gossip),
            Just(Message::Broadcast),
            Just(Message::TurnUndead),
        ]
    }

    proptest! {
        #[test]
        fn header_survives_encoding_and_truncated_one_is_refused(
            src in identity(), dst in identity(), src_incarnation in any::<u16>(), message in message()
        ) {
            let header = Header { src, src_incarnation, dst, message };
            let mut bytes = bytes::BytesMut::with_capacity(200);
            Codec.encode_header(&header, &mut bytes).unwrap();
            prop_assert_eq!(Codec.decode_header(&bytes[..]).unwrap(), header);

            if let Some(short) = shorten(&bytes) {
                prop_assert_eq!(expand(&short, (src.addr, src.node), Identity { epoch: 0, ..dst }).unwrap(), &bytes[..]);
            }

            for length in 0..bytes.len() {
                prop_assert!(Codec.decode_header(&bytes[..length]).is_err());
            }
        }

        #[test]
        fn member_survives_encoding(id in identity(), incarnation in any::<u16>(), state in 0..3_u8) {
            let state = [State::Alive, State::Suspect, State::Down][usize::from(state)];
            let member = Member::new(id, incarnation, state);
            let mut bytes = bytes::BytesMut::with_capacity(64);
            Codec.encode_member(&member, &mut bytes).unwrap();
            prop_assert_eq!(Codec.decode_member(&bytes[..]).unwrap(), member);
        }

        #[test]
        fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let _ = Codec.decode_header(&bytes[..]);
            let _ = Codec.decode_member(&bytes[..]);
        }
    }

    #[test]
    fn unusable_address_is_refused() {
        for addr in ["0.0.0.0:1", "255.255.255.255:1", "224.0.0.1:1", "[::]:1", "[ff02::1]:1", "10.0.0.1:0"] {
            let mut bytes = bytes::BytesMut::new();
            put_address(&mut bytes, addr.parse().unwrap());
            assert_matches!(get_address(&mut bytes), Err(CodecError::Address), "{addr}");
        }
    }

    #[test]
    fn full_packet_refuses_member() {
        let member = Member::alive(Identity::unknown_at(([1, 2, 3, 4], 5).into()));
        let mut room = [0_u8; 10];
        assert_matches!(Codec.encode_member(&member, &mut room[..]), Err(CodecError::Full));
    }
}
