//! Buffers the response of a login (forward authentication) server in memory. The forwarding code writes to this buffer
//! as it would to a client connection.

use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};

use tokio::time::Instant;

use crate::forward::attempt::AttemptError;
use crate::forward::downstream::Downstream;
use crate::http::chunked::Output;
use crate::http::head::{Length, ResponseHead};
use crate::http::own_response::OwnResponse;
use crate::http::write::put_response_fields;
use crate::limit::memory::{Account, Charge};

/// Maximum length of a login server's body that is passed on to the client. The rest is not read.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// Bytes of memory that a header uses, in addition to its name and value.
const FIELD_BYTES: usize = 64;

/// The response of a login server.
pub(super) struct Reply {
    /// The response's status. It is 0 until the head has arrived.
    pub(super) status: u16,
    /// The names and values of the headers, without hop-by-hop headers.
    fields: Vec<(Box<str>, Box<[u8]>)>,
    /// The response's body. It stays empty for a 2xx status, because the client does not get that response.
    body: Vec<u8>,
    /// How many bytes of the body were read, including discarded ones.
    received: usize,
    head_bytes: usize,
    charge: Charge,
}

impl Reply {
    pub(super) fn new(account: &Rc<Account>) -> Self {
        Self { status: 0, fields: Vec::new(), body: Vec::new(), received: 0, head_bytes: 0, charge: account.charge(0) }
    }

    /// Whether the body has reached [`BODY_BYTES_MAX`], so that no more of it is accepted.
    pub(super) fn is_full(&self) -> bool {
        self.received == BODY_BYTES_MAX
    }

    /// Returns the names and values of the headers.
    pub(super) fn fields(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.fields.iter().map(|(name, value)| (&**name, &**value))
    }

    /// Returns the values of the headers with this name.
    pub(super) fn values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.fields.iter().filter(move |(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| &**value)
    }

    /// Converts the login server's response into the response for the client.
    pub(super) fn into_own_response(self) -> Box<OwnResponse> {
        let mut response = OwnResponse::new(self.status, "", self.body);
        response.headers.remove("content-type");

        // Skip `Date`, because the proxy's HTTP server adds its own.
        for (name, value) in self.fields.into_iter().filter(|(name, _)| !name.eq_ignore_ascii_case("date")) {
            response.headers.add_bytes(name.into_string(), value.into_vec());
        }
        response
    }
}

impl Downstream for Reply {
    fn poll_body(&mut self, _: &mut Context<'_>) -> Poll<Result<&[u8], AttemptError>> {
        Poll::Ready(Ok(&[]))
    }

    fn consume_body(&mut self, _: usize) {}

    fn is_body_done(&self) -> bool {
        true
    }

    fn trailers(&self) -> &[u8] {
        &[]
    }

    fn awaits_continue(&self) -> bool {
        false
    }

    fn poll_client_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }

    fn poll_client_reset(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }

    fn send_interim(&mut self, _: &ResponseHead<'_, '_>) {}

    fn begin_response(&mut self, head: &ResponseHead<'_, '_>, _: Length) -> Output {
        self.status = head.status;
        put_response_fields(&ResponseHead { request_id: None, added: &[], ..*head }, |field| {
            self.head_bytes += FIELD_BYTES + field.name.len() + field.value.len();
            self.fields.push((field.name.into(), field.value.into()));
        });

        self.charge.set(self.head_bytes);
        Output::Plain
    }

    fn send_upgrade(&mut self, _: &ResponseHead<'_, '_>) {}

    fn poll_send(&mut self, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_full() {
            return Poll::Ready(Err(io::ErrorKind::StorageFull.into()));
        }

        let taken = bytes.get(..BODY_BYTES_MAX - self.received).unwrap_or(bytes);
        self.received += taken.len();

        if self.status >= 300 {
            self.body.extend_from_slice(taken);
            self.charge.set(self.head_bytes + self.body.capacity());
        }
        Poll::Ready(Ok(taken.len()))
    }

    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_finish(&mut self, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Never times out, because the caller has one timeout for the whole request to the login server.
    fn poll_deadline(&mut self, _: &mut Context<'_>, _: Instant) -> Poll<()> {
        Poll::Pending
    }
}
