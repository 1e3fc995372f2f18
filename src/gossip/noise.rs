//! The handshake `Noise_NNpsk0_25519_ChaChaPoly_SHA256` of the Noise Protocol Framework (revision 34): one request and
//! one response between two machines that share a secret key.
//!
//! Only a holder of the secret can make a valid request, read the response, or make one. Both sides add an ephemeral
//! X25519 key. That gives forward secrecy: a recorded response cannot be decrypted even if the secret leaks later. A
//! replayed request gets a response that its sender cannot read.
//!
//! ```text
//!  request    ephemeral public key (32 bytes), encrypted payload, tag (16)
//!  response   ephemeral public key (32 bytes), encrypted payload, tag (16)
//! ```
//!
//! This module does no I/O.

use snow::{Builder, HandshakeState};

const PROTOCOL: &str = "Noise_NNpsk0_25519_ChaChaPoly_SHA256";

/// The bytes that a message has in addition to its payload: the ephemeral public key and the tag.
const OVERHEAD_BYTES: usize = 32 + 16;

/// One side of a handshake, before its first message.
pub(super) struct Handshake<'a>(Builder<'a>);

impl<'a> Handshake<'a> {
    /// Prepares a handshake. Both sides must know the same `secret` and `prologue`.
    pub(super) fn new(secret: &'a [u8; 32], prologue: &'a [u8]) -> Self {
        let builder = Builder::new(PROTOCOL.parse().expect("snow knows this protocol"));
        Self(builder.psk(0, secret).and_then(|builder| builder.prologue(prologue)).expect("each is set once"))
    }

    /// Creates a request with a short payload. The payload has no forward secrecy: any holder of the secret can decrypt
    /// it, even later.
    pub(super) fn request(self, payload: &[u8]) -> (Initiator, Vec<u8>) {
        let mut state = self.0.build_initiator().expect("snow is built with these algorithms");
        let request = write(&mut state, payload).expect("the system has random bytes");
        (Initiator(state), request)
    }

    /// Opens a request and returns its payload. Returns `None` if the request is not from a holder of the secret.
    pub(super) fn accept(self, request: &[u8]) -> Option<(Responder, Vec<u8>)> {
        let mut state = self.0.build_responder().expect("snow is built with these algorithms");
        let payload = read(&mut state, request)?;
        Some((Responder(state), payload))
    }
}

/// The side of a Noise handshake that has received a valid request, and can now respond.
pub(super) struct Responder(HandshakeState);

impl Responder {
    /// Creates the response. Returns `None` if it would exceed the 65,535 bytes that Noise allows for a message.
    pub(super) fn respond(mut self, payload: &[u8]) -> Option<Vec<u8>> {
        write(&mut self.0, payload)
    }
}

/// The side of a Noise handshake that has sent the request, and waits for the response.
pub(super) struct Initiator(HandshakeState);

impl Initiator {
    /// Opens the response and returns its payload. Returns `None` if the response is not for this request, or not from
    /// a holder of the secret.
    pub(super) fn open(mut self, response: &[u8]) -> Option<Vec<u8>> {
        read(&mut self.0, response)
    }
}

/// Returns the next message, with this payload.
fn write(state: &mut HandshakeState, payload: &[u8]) -> Option<Vec<u8>> {
    let mut message = vec![0; OVERHEAD_BYTES + payload.len()];
    let length = state.write_message(payload, &mut message).ok()?;
    message.truncate(length);
    Some(message)
}

/// Returns the payload of the next message, or `None` if the message is invalid.
fn read(state: &mut HandshakeState, message: &[u8]) -> Option<Vec<u8>> {
    let mut payload = vec![0; message.len().checked_sub(OVERHEAD_BYTES)?];
    let length = state.read_message(message, &mut payload).ok()?;
    payload.truncate(length);
    Some(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        hex.as_bytes().chunks(2).map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
    }

    /// The expected messages were made by another implementation, the Python package `noiseprotocol` 0.3.1.
    #[test]
    fn handshake_agrees_with_another_implementation() {
        let secret: [u8; 32] =
            bytes("8f62f7aa40615eb4fa33c89b6ae158224cc67974e74427c19c4135f706492a7e").try_into().unwrap();
        let ours = bytes("6baa9994be2d00af1462dfd51c05459e44817de9455170604c9edcf1f3fb1065");
        let theirs = bytes("1127b76e8f06360bbba719c2a7ebaeff4302cf01109c2f0882b14693e3f25cab");

        let with_key =
            |key| Handshake(Handshake::new(&secret, b"scrimp test").0.fixed_ephemeral_key_for_testing_only(key));

        let (initiator, request) = with_key(&ours).request(&[]);
        assert_eq!(
            request,
            bytes("d07daf86ea923e6aadba77d16e03505bc5ee1d369f9dc7f3b8b3744661c2f412ee2440265b66d001e992ac13804deabb")
        );

        let response = with_key(&theirs).accept(&request).unwrap().0.respond(b"response").unwrap();
        assert_eq!(
            response,
            bytes(
                "55d45087bc40678e2515c721c1857ebe54ca7ce16406369432a15f149a0a450a742dd2a2f24bf17bddb62f1c8d737b793e1cf6037f247d62"
            )
        );
        assert_eq!(initiator.open(&response).unwrap(), b"response");
    }
}
