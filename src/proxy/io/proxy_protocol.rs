//! Reads and writes headers of the PROXY protocol, versions 1 and 2 (haproxy.org, `proxy-protocol.txt`, 2020). With
//! such a header, a proxy passes on the client's address at the start of a connection.
//!
//! The parser is strict: it accepts only one spelling of each value, and no header above the maximum length. It does
//! not guess whether there is a header: callers must know. This module does no I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use scrimp_model::app::ProxyProtocol;

/// Maximum length of a header of version 1, with its line end.
const V1_BYTES_MAX: usize = 107;

/// Maximum length of a header of version 2: enough for addresses and some kilobytes of TLVs.
pub(crate) const V2_BYTES_MAX: usize = 4096;

/// The first bytes of a PROXY protocol header of version 2.
const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";

/// Length of the fixed part of version 2: signature, version and command, address family, length of the rest.
const V2_FIXED_BYTES: usize = 16;

/// The protocol version, in the upper four bits of the byte after the signature.
const VERSION_2: u8 = 2;

/// The version 2 command for a connection that the proxy opened for itself, for example a health check.
const COMMAND_LOCAL: u8 = 0;

/// The command in a PROXY protocol version 2 header for a connection that is relayed on behalf of a client.
const COMMAND_PROXY: u8 = 1;

/// The version 2 address family and transport for TCP over IPv4.
const FAMILY_TCP4: u8 = 0x11;

/// The version 2 address family and transport for TCP over IPv6.
const FAMILY_TCP6: u8 = 0x21;

/// The result of reading a PROXY protocol header with [`parse`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parsed {
    /// A complete PROXY protocol header.
    Whole {
        /// The length of the header in bytes.
        length: usize,
        /// The original client's address. `None` if the proxy that sent the header does not know it, or opened the
        /// connection for itself, for example for a health check.
        source: Option<SocketAddr>,
    },
    /// The beginning of a PROXY protocol header: more bytes are needed.
    Partial,
    /// Not a valid PROXY protocol header.
    Invalid,
}

/// Parses a header at the start of `bytes`, the first bytes of a connection.
pub(crate) fn parse(bytes: &[u8]) -> Parsed {
    match bytes.first() {
        None => Parsed::Partial,
        Some(b'P') => parse_v1(bytes),
        Some(_) => parse_v2(bytes),
    }
}

fn parse_v1(bytes: &[u8]) -> Parsed {
    const START: &[u8] = b"PROXY ";

    let known = bytes.len().min(START.len());
    if bytes[..known] != START[..known] {
        return Parsed::Invalid;
    }

    let within = &bytes[..bytes.len().min(V1_BYTES_MAX)];
    let Some(end) = within.windows(2).position(|pair| pair == b"\r\n") else {
        return if bytes.len() < V1_BYTES_MAX { Parsed::Partial } else { Parsed::Invalid };
    };
    let Some(text) = within.get(START.len()..end).and_then(|text| std::str::from_utf8(text).ok()) else {
        return Parsed::Invalid;
    };

    let length = end + 2;
    let mut words = text.split(' ');
    let source = match words.next() {
        // The specification says to ignore the rest of the line after `UNKNOWN`.
        Some("UNKNOWN") => return Parsed::Whole { length, source: None },
        Some("TCP4") => v1_addresses::<Ipv4Addr>(words),
        Some("TCP6") => v1_addresses::<Ipv6Addr>(words),
        _ => None,
    };

    source.map_or(Parsed::Invalid, |source| Parsed::Whole { length, source: Some(source) })
}

/// Parses the source address, destination address, source port and destination port, and returns the source. `None`
/// unless `words` are exactly these four and all are valid.
fn v1_addresses<'a, A: std::str::FromStr + Into<IpAddr>>(words: impl Iterator<Item = &'a str>) -> Option<SocketAddr> {
    let words: Vec<&str> = words.take(5).collect();
    let [source, destination, source_port, destination_port] = words.as_slice() else {
        return None;
    };

    // The destination is validated, but not used.
    let source = source.parse::<A>().ok()?;
    destination.parse::<A>().ok()?;
    let port = v1_port(source_port)?;
    v1_port(destination_port)?;

    Some(SocketAddr::new(source.into(), port))
}

/// Reads a port: only digits, without leading zeros.
fn v1_port(word: &str) -> Option<u16> {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_digit()) && (word.len() == 1 || !word.starts_with('0'));
    if is_plain { word.parse().ok() } else { None }
}

fn parse_v2(bytes: &[u8]) -> Parsed {
    let known = bytes.len().min(SIGNATURE.len());
    if bytes[..known] != SIGNATURE[..known] {
        return Parsed::Invalid;
    }

    let Some(&[version_and_command, family, high, low]) = bytes.get(SIGNATURE.len()..V2_FIXED_BYTES) else {
        return Parsed::Partial;
    };
    let version = version_and_command >> 4;
    let command = version_and_command & 0xf;
    let length = V2_FIXED_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if version != VERSION_2 || command > COMMAND_PROXY || length > V2_BYTES_MAX {
        return Parsed::Invalid;
    }

    let Some(payload) = bytes.get(V2_FIXED_BYTES..length) else {
        return Parsed::Partial;
    };
    if command == COMMAND_LOCAL {
        return Parsed::Whole { length, source: None };
    }

    let source = match family {
        // Unspecified, datagrams, or UNIX sockets: valid headers without the address of a TCP client.
        0x00 | 0x12 | 0x22 | 0x31 | 0x32 => Some(None),
        FAMILY_TCP4 => v2_addresses::<4>(payload).map(|(ip, port)| Some(SocketAddr::from((ip, port)))),
        FAMILY_TCP6 => v2_addresses::<16>(payload).map(|(ip, port)| Some(SocketAddr::from((ip, port)))),
        _ => None,
    };
    source.map_or(Parsed::Invalid, |source| Parsed::Whole { length, source })
}

/// Returns the source address and port from a version 2 payload whose addresses have `N` bytes each. `None` if the
/// addresses are incomplete, or if malformed TLVs (type, length, value) follow them.
fn v2_addresses<const N: usize>(payload: &[u8]) -> Option<([u8; N], u16)> {
    let (source, rest) = payload.split_first_chunk::<N>()?;
    let (_, rest) = rest.split_first_chunk::<N>()?;
    let ([high, low, _, _], mut fields) = rest.split_first_chunk::<4>()?;

    // Skip the TLVs. They must fill the rest of the payload exactly.
    while let Some((&[_, long, short], rest)) = fields.split_first_chunk::<3>() {
        fields = rest.get(usize::from(u16::from_be_bytes([long, short]))..)?;
    }
    fields.is_empty().then_some((*source, u16::from_be_bytes([*high, *low])))
}

/// Writes the header for a connection from `source` to `destination`.
pub(crate) fn header(version: ProxyProtocol, source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let source_port = source.port();
    let destination_port = destination.port();
    let source = source.ip().to_canonical();
    let destination = destination.ip().to_canonical();
    let (source, destination, is_v4) = match (source, destination) {
        (IpAddr::V4(_), IpAddr::V4(_)) => (source, destination, true),
        // Both addresses of a header must have the same family, so map an IPv4 address to IPv6.
        _ => (IpAddr::V6(as_v6(source)), IpAddr::V6(as_v6(destination)), false),
    };

    if version == ProxyProtocol::V1 {
        let family = if is_v4 { "TCP4" } else { "TCP6" };
        let line = format!("PROXY {family} {source} {destination} {source_port} {destination_port}\r\n");
        return line.into_bytes();
    }

    let (family, length): (u8, u16) = if is_v4 { (FAMILY_TCP4, 12) } else { (FAMILY_TCP6, 36) };
    let version_and_command = (VERSION_2 << 4) | COMMAND_PROXY;
    let mut bytes = [&SIGNATURE[..], &[version_and_command, family], &length.to_be_bytes()].concat();

    for ip in [source, destination] {
        match ip {
            IpAddr::V4(ip) => bytes.extend_from_slice(&ip.octets()),
            IpAddr::V6(ip) => bytes.extend_from_slice(&ip.octets()),
        }
    }
    bytes.extend_from_slice(&source_port.to_be_bytes());
    bytes.extend_from_slice(&destination_port.to_be_bytes());

    bytes
}

fn as_v6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

/// For the fuzzer: checks that a complete header parses the same without the bytes that follow it, and that each
/// shorter prefix of it is `Parsed::Partial`.
#[cfg(feature = "testing")]
pub fn check(bytes: &[u8]) {
    if let whole @ Parsed::Whole { length, .. } = parse(bytes) {
        assert!(length <= bytes.len() && length <= V2_BYTES_MAX);
        assert_eq!(parse(&bytes[..length]), whole);
        for part in 0..length {
            assert_eq!(parse(&bytes[..part]), Parsed::Partial);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(length: usize, source: &str) -> Parsed {
        Parsed::Whole { length, source: source.parse().ok() }
    }

    fn v2(command: u8, family: u8, payload: &[u8]) -> Vec<u8> {
        let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
        [&SIGNATURE[..], &[command, family], &length, payload].concat()
    }

    const V4: [u8; 12] = [192, 0, 2, 1, 192, 0, 2, 2, 0x12, 0x34, 0, 80];

    #[test]
    fn version_1_headers_are_parsed() {
        for (line, source) in [
            ("PROXY TCP4 192.0.2.1 192.0.2.2 4660 80\r\n", "192.0.2.1:4660"),
            ("PROXY TCP4 255.255.255.255 255.255.255.255 65535 65535\r\n", "255.255.255.255:65535"),
            ("PROXY TCP6 2001:db8::1 ::1 0 80\r\n", "[2001:db8::1]:0"),
            ("PROXY UNKNOWN\r\n", ""),
            ("PROXY UNKNOWN ffff::1 whatever\r\n", ""),
        ] {
            assert_eq!(parse(line.as_bytes()), whole(line.len(), source), "{line}");
            assert_eq!(parse(format!("{line}GET / HTTP/1.1\r\n").as_bytes()), whole(line.len(), source), "{line}");
            for part in 0..line.len() {
                assert_eq!(parse(&line.as_bytes()[..part]), Parsed::Partial, "{part} bytes of {line}");
            }
        }

        let longest = format!("PROXY UNKNOWN {}\r\n", "x".repeat(V1_BYTES_MAX - 16));
        assert_eq!(parse(longest.as_bytes()), whole(V1_BYTES_MAX, ""));
    }

    #[test]
    fn invalid_version_1_headers_are_refused() {
        for line in [
            "GET / HTTP/1.1\r\n",
            "PROXy TCP4 192.0.2.1 192.0.2.2 1 2\r\n",
            "PROXY  TCP4 192.0.2.1 192.0.2.2 1 2\r\n",
            "PROXY TCP5 192.0.2.1 192.0.2.2 1 2\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1 2 3\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1 2 \r\n",
            "PROXY TCP4 192.0.2.1  192.0.2.2 1 2\r\n",
            "PROXY TCP4 192.0.2.01 192.0.2.2 1 2\r\n",
            "PROXY TCP4 ::1 ::1 1 2\r\n",
            "PROXY TCP6 192.0.2.1 192.0.2.2 1 2\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 65536 2\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 +1 2\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 01 2\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 1 99999999999\r\n",
            "PROXY TCP4\t192.0.2.1 192.0.2.2 1 2\r\n",
            "PROXY \r\n",
            "PROXY UNKNOWN\u{fc}\r\n",
        ] {
            assert_eq!(parse(line.as_bytes()), Parsed::Invalid, "{line:?}");
        }

        assert_eq!(parse(b"PROXY \xff\r\n"), Parsed::Invalid);
        assert_eq!(parse("PROXY UNKNOWN ".repeat(8).as_bytes()), Parsed::Invalid, "too long without an end");
        let too_long = format!("PROXY UNKNOWN {}\r\n", "x".repeat(V1_BYTES_MAX - 15));
        assert_eq!(parse(too_long.as_bytes()), Parsed::Invalid);
    }

    #[test]
    fn written_headers_can_be_parsed() {
        for (source, destination, read) in [
            ("192.0.2.1:4660", "192.0.2.2:80", "192.0.2.1:4660"),
            ("[2001:db8::1]:65535", "[::1]:1", "[2001:db8::1]:65535"),
            ("[::ffff:192.0.2.1]:9", "192.0.2.2:80", "192.0.2.1:9"),
            ("192.0.2.1:9", "[2001:db8::2]:80", "[::ffff:192.0.2.1]:9"),
        ] {
            for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
                let bytes = header(version, source.parse().unwrap(), destination.parse().unwrap());
                assert_eq!(parse(&bytes), whole(bytes.len(), read), "{version:?} {source}");
            }
        }

        let golden = header(ProxyProtocol::V2, "192.0.2.1:4660".parse().unwrap(), "192.0.2.2:80".parse().unwrap());
        assert_eq!(golden, v2(0x21, 0x11, &V4));
    }

    #[test]
    fn version_2_headers_are_parsed() {
        let v6 = [&[0x20, 1, 0xd, 0xb8], &[0; 11][..], &[1], &[0; 16], &[0, 7, 0, 80]].concat();
        let with_fields = [&V4[..], &[0x04, 0, 3, 1, 2, 3, 0x20, 0, 0]].concat();

        for (bytes, source) in [
            (v2(0x21, 0x11, &V4), "192.0.2.1:4660"),
            (v2(0x21, 0x11, &with_fields), "192.0.2.1:4660"),
            (v2(0x21, 0x21, &v6), "[2001:db8::1]:7"),
            // With the command LOCAL (0x20) or a family other than TCP, the rest of the header is ignored.
            (v2(0x20, 0x00, &[]), ""),
            (v2(0x20, 0x11, &V4), ""),
            (v2(0x20, 0xff, &[1, 2, 3]), ""),
            (v2(0x21, 0x00, &[]), ""),
            (v2(0x21, 0x12, &V4), ""),
            (v2(0x21, 0x31, &[0; 216]), ""),
            (v2(0x20, 0x00, &[0; V2_BYTES_MAX - 16]), ""),
        ] {
            assert_eq!(parse(&bytes), whole(bytes.len(), source), "{bytes:x?}");
            assert_eq!(parse(&[&bytes[..], b"more"].concat()), whole(bytes.len(), source), "{bytes:x?}");
            for part in 0..bytes.len() {
                assert_eq!(parse(&bytes[..part]), Parsed::Partial, "{part} bytes of {bytes:x?}");
            }
        }
    }

    #[test]
    fn invalid_version_2_headers_are_refused() {
        for bytes in [
            b"\r\n\r\n\0\r\nQUIT\r".to_vec(),
            b"\r\nGET".to_vec(),
            v2(0x11, 0x11, &V4),
            v2(0x22, 0x11, &V4),
            v2(0x21, 0x13, &V4),
            v2(0x21, 0x41, &V4),
            v2(0x21, 0x11, &V4[..11]),
            v2(0x21, 0x21, &V4),
            // TLVs with a wrong length.
            v2(0x21, 0x11, &[&V4[..], &[4]].concat()),
            v2(0x21, 0x11, &[&V4[..], &[4, 0, 2, 1]].concat()),
            v2(0x20, 0x00, &[0; V2_BYTES_MAX - 15]),
        ] {
            assert_eq!(parse(&bytes), Parsed::Invalid, "{bytes:x?}");
        }

        // A header that is too long is rejected as soon as its length is known.
        assert_eq!(parse(&v2(0x20, 0x00, &[0; V2_BYTES_MAX])[..16]), Parsed::Invalid);
    }
}
