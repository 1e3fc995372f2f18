//! The frames that carry datagrams through a tunnel connection. This module does no I/O.
//!
//! ```text
//! offset  length
//!  0       6      the flow: IPv4 address and port of the socket on the balancer that has begun it
//!  6       2      length of the datagram, big-endian
//!  8       …      the datagram
//! ```

use std::net::{Ipv4Addr, SocketAddrV4};

/// Identifies a flow by the address of its client socket on the balancer. The backend treats it as an opaque ID, and
/// never sends to this address.
pub(crate) type Flow = SocketAddrV4;

/// A reserved flow ID. With a frame for it, the backend reports that the application has refused a datagram.
pub(crate) const REFUSED: Flow = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);

const HEADER_BYTES: usize = 8;

/// Appends a frame to `out`. Skips a datagram that is longer than UDP allows.
pub(crate) fn encode(flow: Flow, datagram: &[u8], out: &mut Vec<u8>) {
    let Ok(length) = u16::try_from(datagram.len()) else { return };
    out.extend(flow.ip().octets());
    out.extend(flow.port().to_be_bytes());
    out.extend(length.to_be_bytes());
    out.extend(datagram);
}

/// Takes the first frame from `bytes`. Returns `None` if it is not complete yet.
pub(crate) fn decode<'a>(bytes: &mut &'a [u8]) -> Option<(Flow, &'a [u8])> {
    let (&[a, b, c, d, port @ .., high, low], rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let (datagram, rest) = rest.split_at_checked(u16::from_be_bytes([high, low]).into())?;
    *bytes = rest;
    Some((Flow::new([a, b, c, d].into(), u16::from_be_bytes(port)), datagram))
}

/// Decodes any bytes as frames, for the fuzzer.
///
/// # Panics
/// If the decoded frames encode to different bytes than they were read from.
#[cfg(any(test, feature = "testing"))]
pub fn check_frames(bytes: &[u8]) {
    let mut rest = bytes;
    let mut encoded = Vec::new();
    while let Some((flow, datagram)) = decode(&mut rest) {
        encode(flow, datagram, &mut encoded);
    }
    assert_eq!([&encoded, rest].concat(), bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_is_decoded_only_when_it_is_complete() {
        let flow = Flow::new(Ipv4Addr::LOCALHOST, 40_000);
        for datagram in [&[][..], b"ping", &[7; 65_535]] {
            let mut bytes = Vec::new();
            encode(flow, datagram, &mut bytes);

            assert!((0..bytes.len()).all(|length| decode(&mut &bytes[..length]).is_none()));
            assert_eq!(decode(&mut &bytes[..]), Some((flow, datagram)));
            check_frames(&bytes);
        }
    }

    #[test]
    fn format_of_a_frame() {
        use scrimp_model::testing::{Growth, check_format};

        let mut frame = Vec::new();
        encode(Flow::new(Ipv4Addr::LOCALHOST, 40_000), b"ping", &mut frame);

        check_format("tunnel-udp", Growth::Never, frame, |mut bytes| {
            decode(&mut bytes).map(|(flow, data)| (flow, data.to_vec()))
        });
    }
}
