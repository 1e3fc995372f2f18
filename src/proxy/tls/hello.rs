//! Parses the SNI (server name indication) from a TLS `ClientHello` (RFC 8446, 4.1.2; RFC 6066, 3).
//!
//! Nothing is decrypted. The rest of the message is not validated: that is left to the backend that receives it.
//!
//! This module does no I/O.

use NoMessage::{Incomplete, Invalid};
use scrimp_model::name::Hostname;

/// Maximum number of bytes that are searched for the SNI. For comparison, browsers send 2 KiB with post-quantum keys.
pub(super) const HELLO_BYTES_MAX: usize = 16 * 1024;

/// The type of records that hold handshake messages.
const HANDSHAKE: u8 = 22;

/// Length of a record's header: type, version and length.
const RECORD_HEADER_BYTES: usize = 5;

/// Maximum length of a record (RFC 8446, 5.1).
const RECORD_BYTES_MAX: usize = 1 << 14;

/// The handshake type of a `ClientHello`.
const CLIENT_HELLO: u8 = 1;

/// The type of the SNI extension.
const SERVER_NAME: u16 = 0;

/// The type of a host name within the SNI extension.
const HOST_NAME: u8 = 0;

/// Result of [`read`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Hello {
    /// More bytes are needed.
    Incomplete,
    /// A TLS client, and its SNI, if any.
    Tls(Option<Hostname>),
    /// Another protocol, or a malformed message.
    Other,
}

/// Looks for a `ClientHello` and its SNI in the first bytes of a connection.
pub(super) fn read(bytes: &[u8]) -> Hello {
    match message(bytes) {
        Ok(message) => server_name(&message).map_or(Hello::Other, Hello::Tls),
        Err(Incomplete) if bytes.len() < HELLO_BYTES_MAX => Hello::Incomplete,
        Err(_) => Hello::Other,
    }
}

/// Why no TLS handshake message could be extracted from the received bytes.
enum NoMessage {
    Incomplete,
    Invalid,
}

/// Returns the first handshake message without its header. It may be spread over several records.
fn message(mut bytes: &[u8]) -> Result<Vec<u8>, NoMessage> {
    let mut message = Vec::new();
    loop {
        // Reject non-TLS bytes without waiting for a whole record header: the client may be waiting for a reply before
        // it sends more.
        if bytes.first().is_some_and(|kind| *kind != HANDSHAKE) || bytes.get(1).is_some_and(|major| *major != 3) {
            return Err(Invalid);
        }

        let (header, rest) = bytes.split_at_checked(RECORD_HEADER_BYTES).ok_or(Incomplete)?;
        let length = header.iter().skip(3).fold(0, |high, low| high << 8 | usize::from(*low));
        if length == 0 || length > RECORD_BYTES_MAX {
            return Err(Invalid);
        }

        message.extend_from_slice(rest.get(..length).unwrap_or(rest));
        if message.first().is_some_and(|kind| *kind != CLIENT_HELLO) {
            return Err(Invalid);
        }

        if let Some((&[_, high, middle, low], body)) = message.split_first_chunk::<4>() {
            let wanted = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
            if wanted > HELLO_BYTES_MAX {
                return Err(Invalid);
            }
            if let Some(body) = body.get(..wanted) {
                return Ok(body.to_vec());
            }
        }

        bytes = rest.get(length..).ok_or(Incomplete)?;
    }
}

/// Returns the SNI, `Some(None)` if there is none, or `None` if the message is malformed.
fn server_name(message: &[u8]) -> Option<Option<Hostname>> {
    let mut fields = Fields(message);
    // Skip the version, the random and the session ID.
    fields.take(2 + 32)?;
    fields.prefixed(1)?;
    let suites = fields.prefixed(2)?;
    let compressions = fields.prefixed(1)?;
    if suites.is_empty() || compressions.is_empty() {
        return None;
    }

    // Before TLS 1.2, a `ClientHello` may end without any extensions, and then has no SNI.
    if fields.0.is_empty() {
        return Some(None);
    }
    let mut extensions = Fields(fields.prefixed(2)?);
    if !fields.0.is_empty() {
        return None;
    }

    let mut found = None;
    while !extensions.0.is_empty() {
        let kind = extensions.number(2)?;
        let content = extensions.prefixed(2)?;
        if kind == usize::from(SERVER_NAME) {
            // Reject a second SNI extension: the backend might use a different name than the proxy used for routing.
            if found.replace(host_name(content)?).is_some() {
                return None;
            }
        }
    }

    Some(found)
}

fn host_name(extension: &[u8]) -> Option<Hostname> {
    let mut fields = Fields(extension);
    let mut list = Fields(fields.prefixed(2)?);
    let kind = list.number(1)?;
    let name = list.prefixed(2)?;

    // Require exactly one host name: no other type of name is defined, and each type may occur only once.
    if kind != usize::from(HOST_NAME) || !list.0.is_empty() || !fields.0.is_empty() {
        return None;
    }
    Hostname::from_ascii(std::str::from_utf8(name).ok()?).ok()
}

/// A cursor that reads TLS fields from the front of a byte slice.
struct Fields<'b>(&'b [u8]);

impl<'b> Fields<'b> {
    fn take(&mut self, count: usize) -> Option<&'b [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    /// Reads a big-endian number of 1 or 2 bytes.
    fn number(&mut self, bytes: usize) -> Option<usize> {
        Some(self.take(bytes)?.iter().fold(0, |high, low| high << 8 | usize::from(*low)))
    }

    /// Reads a length-prefixed field, whose length takes `bytes` bytes.
    fn prefixed(&mut self, bytes: usize) -> Option<&'b [u8]> {
        let count = self.number(bytes)?;
        self.take(count)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a `ClientHello` with the SNI `host`.
    pub(crate) fn hello(host: &str) -> Vec<u8> {
        let name = [&[HOST_NAME], &length(host.len())[..], host.as_bytes()].concat();
        let list = [&length(name.len())[..], &name].concat();
        let extensions = [extension(43, &[2, 3, 4]), extension(SERVER_NAME, &list), extension(16, &[])].concat();
        records(&client_hello(&extensions), usize::MAX)
    }

    fn length(count: usize) -> [u8; 2] {
        u16::try_from(count).unwrap().to_be_bytes()
    }

    fn extension(kind: u16, content: &[u8]) -> Vec<u8> {
        [&kind.to_be_bytes()[..], &length(content.len()), content].concat()
    }

    fn client_hello(extensions: &[u8]) -> Vec<u8> {
        let body =
            [&[3, 3], &[7; 32][..], &[1, 9], &length(2), &[0x13, 1], &[1, 0], &length(extensions.len()), extensions]
                .concat();
        [&[CLIENT_HELLO, 0], &length(body.len())[..], &body].concat()
    }

    /// Splits a message into records with at most `bytes` bytes of payload each.
    fn records(message: &[u8], bytes: usize) -> Vec<u8> {
        let record = |piece: &[u8]| [&[HANDSHAKE, 3, 1], &length(piece.len())[..], piece].concat();
        message.chunks(bytes.min(RECORD_BYTES_MAX)).flat_map(record).collect()
    }

    fn host(name: &str) -> Hello {
        Hello::Tls(Some(name.parse().unwrap()))
    }

    #[test]
    fn name_is_found_when_the_message_is_complete() {
        let bytes = hello("Shop.Example.com");
        for length in 0..bytes.len() {
            assert_eq!(read(&bytes[..length]), Hello::Incomplete, "{length} of {}", bytes.len());
        }

        assert_eq!(read(&bytes), host("shop.example.com"));
        assert_eq!(read(&[&bytes[..], b"more"].concat()), host("shop.example.com"));
    }

    #[test]
    fn message_may_span_many_records() {
        let whole = hello("a.example");
        let message = &whole[RECORD_HEADER_BYTES..];
        for bytes in [1, 2, 3, 4, 5, 50] {
            assert_eq!(read(&records(message, bytes)), host("a.example"), "{bytes}");
        }
    }

    #[test]
    fn client_may_ask_for_no_host() {
        let without = |extensions: &[u8]| read(&records(&client_hello(extensions), usize::MAX));
        assert_eq!(without(&[]), Hello::Tls(None));
        assert_eq!(without(&extension(43, &[2, 3, 4])), Hello::Tls(None));

        // Clients of TLS 1.0 and 1.1 may send no extensions.
        let old = [&[3, 1], &[7; 32][..], &[0], &length(2), &[0, 47], &[1, 0]].concat();
        let old = [&[CLIENT_HELLO, 0], &length(old.len())[..], &old].concat();
        assert_eq!(read(&records(&old, usize::MAX)), Hello::Tls(None));
    }

    #[test]
    fn other_protocols_are_recognized_at_once() {
        for bytes in [&b"G"[..], b"\0", b"\x15\x03", b"\x16\x02", b"\x16\x03\x01\0\0", b"\x16\x03\x01\x40\x01"] {
            assert_eq!(read(bytes), Hello::Other, "{bytes:?}");
        }

        // Another type of handshake message, and a message that is too long.
        assert_eq!(read(&records(&[2], 1)), Hello::Other);
        assert_eq!(read(&records(&[CLIENT_HELLO, 1, 0, 0], 4)), Hello::Other);
    }

    #[test]
    fn invalid_names_are_refused() {
        for name in ["", "a b", "a..b", "-a", "ü", "10.0.0.1/", "a\0b", &"a".repeat(254)] {
            assert_eq!(read(&hello(name)), Hello::Other, "{name:?}");
        }

        let name = |kind: u8, name: &[u8]| [&[kind], &length(name.len())[..], name].concat();
        let list = |names: &[Vec<u8>]| {
            let names = names.concat();
            extension(SERVER_NAME, &[&length(names.len())[..], &names].concat())
        };
        let read = |extensions: &[Vec<u8>]| read(&records(&client_hello(&extensions.concat()), usize::MAX));

        assert_eq!(read(&[list(&[name(0, b"a.b")])]), host("a.b"));
        assert_eq!(read(&[list(&[name(1, b"a.b")])]), Hello::Other);
        assert_eq!(read(&[list(&[name(0, b"a.b"), name(0, b"c.d")])]), Hello::Other);
        assert_eq!(read(&[list(&[name(0, b"a.b")]), list(&[name(0, b"c.d")])]), Hello::Other);
        assert_eq!(read(&[list(&[])]), Hello::Other);
        assert_eq!(read(&[extension(SERVER_NAME, &[])]), Hello::Other);
    }

    #[test]
    fn search_is_limited() {
        // Put each byte of the `ClientHello` in a TLS record of its own. The record headers then make the input exceed
        // `HELLO_BYTES_MAX` before the message is complete.
        let endless = records(&[&[CLIENT_HELLO, 0, 0x3f, 0xff], &[0; 8000][..]].concat(), 1);
        assert_eq!(read(&endless[..HELLO_BYTES_MAX - 1]), Hello::Incomplete);
        assert_eq!(read(&endless[..HELLO_BYTES_MAX]), Hello::Other);
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(
            noise in proptest::collection::vec(any::<u8>(), 0..200),
            at in 0..200_usize,
            byte: u8,
        ) {
            let _ = read(&noise);
            let _ = read(&[&[HANDSHAKE, 3, 1, 0, 200, CLIENT_HELLO, 0, 0, 190], &noise[..]].concat());
            let mut bent = hello("shop.example.com");
            if let Some(bent) = bent.get_mut(at) {
                *bent = byte;
            }
            let _ = read(&bent);
            let _ = crate::tls::testing::name_in_hello(&bent);
        }
    }
}
