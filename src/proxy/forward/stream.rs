//! Endless responses, such as server-sent events and gRPC streams: recognizes them, and closes them during a drain.

use std::future::poll_fn;
use std::task::{Context, ready};

use tokio::time::{Instant, timeout};

use crate::forward::Outcome;
use crate::forward::attempt::{Attempt, AttemptError, AttemptResult};
use crate::forward::client::Client;
use crate::forward::downstream::Downstream;
use crate::http::head::ResponseHead;
use crate::io::boundary::{Boundaries, GRPC_UNAVAILABLE, Rpc};
use crate::upstream::drain::{Demand, Usage};

/// The last bytes and trailers of a stream that a drain closes, which notify the client. Both may be empty.
pub(crate) struct FinalMessage {
    /// The last bytes of the body.
    frame: &'static [u8],
    trailers: &'static [u8],
}

/// Recognizes a stream by the content type of a response without a length. Returns `None` for other responses.
pub(crate) fn recognize(head: &ResponseHead<'_, '_>) -> Option<Box<Boundaries>> {
    let value = |name| head.fields.iter().find(|field| field.name.eq_ignore_ascii_case(name)).map(|field| field.value);
    let content_type = value("content-type")?;
    let is_encoded = || value("content-encoding").is_some();

    let boundaries = if is_type(content_type, b"text/event-stream") {
        if is_encoded() { Boundaries::opaque() } else { Boundaries::events() }
    } else if is_type(content_type, b"multipart/x-mixed-replace") {
        Boundaries::opaque()
    } else {
        let protocol = rpc(content_type)?;
        // A `Content-Encoding` hides the message boundaries. Without them, a streaming RPC cannot be told from a unary
        // one, so treat it as an ordinary response.
        if protocol != Rpc::Grpc && is_encoded() {
            return None;
        }
        Boundaries::call(protocol)
    };
    Some(Box::new(boundaries))
}

/// Returns the RPC protocol that a `Content-Type` value stands for, if any.
fn rpc(content_type: &[u8]) -> Option<Rpc> {
    const TYPES: [(&[u8], Rpc); 4] = [
        (b"application/grpc", Rpc::Grpc),
        (b"application/grpc-web", Rpc::GrpcWeb),
        (b"application/grpc-web-text", Rpc::GrpcWebText),
        (b"application/connect", Rpc::Connect),
    ];
    TYPES.into_iter().find(|(name, _)| is_type(content_type, name)).map(|(_, rpc)| rpc)
}

/// Whether this value of `Content-Type` stands for gRPC.
pub(crate) fn is_grpc(content_type: &[u8]) -> bool {
    is_type(content_type, b"application/grpc")
}

/// Whether a `Content-Type` value has the media type `wanted`, with any suffix and parameters.
pub(super) fn is_type(value: &[u8], wanted: &[u8]) -> bool {
    value.split_at_checked(wanted.len()).is_some_and(|(name, rest)| {
        matches!(rest, [] | [b';' | b'+' | b' ' | b'\t', ..]) && name.eq_ignore_ascii_case(wanted)
    })
}

impl Attempt<'_> {
    /// Whether a drain may affect this request, so that [`Self::poll_drain`] must be called. This check is cheap.
    #[inline]
    pub(crate) fn is_drain_near(&self) -> bool {
        self.drain.is_needed(&self.client.worker, &self.lease.backend().load)
    }

    /// Tells a drain whether this is an ordinary request, an endless stream, or not known yet. A gRPC call counts as a
    /// stream once its response continues after a complete message. `quiet_since` is the time of the last progress, if
    /// the client is still sending its request.
    pub(crate) fn usage(&self, is_grpc: bool, quiet_since: Option<Instant>) -> Usage {
        match &self.stream {
            Some(stream) if !stream.may_be_unary() => Usage::Stream,
            None if !is_grpc => Usage::Request,
            _ => Usage::Unknown { idle_since: quiet_since.map(Into::into) },
        }
    }

    /// Checks whether a drain requires closing this streaming response now. If so, returns the result with the final
    /// message for the client. Returns `None` if forwarding continues.
    pub(crate) fn poll_drain(&mut self, cx: &mut Context<'_>, usage: Usage) -> Option<AttemptResult> {
        let demand = self.drain.poll(cx, &self.client.worker, self.lease.backend(), usage)?;

        let message = match &mut self.stream {
            _ if usage == Usage::Request => return None,
            Some(stream) => {
                let is_at_boundary = stream.end();
                if !is_at_boundary && demand != Demand::EndNow {
                    return None;
                }
                FinalMessage { frame: stream.closing_frame(), trailers: stream.trailers() }
            }
            None => FinalMessage { frame: &[], trailers: GRPC_UNAVAILABLE },
        };
        Some(AttemptResult::Drained(Box::new(message)))
    }

    /// Returns the part of `bytes` that may be sent to the client. It is empty once a drain has stopped the stream at a
    /// message boundary.
    #[inline]
    pub(crate) fn sendable<'b>(&self, bytes: &'b [u8]) -> &'b [u8] {
        self.stream.as_ref().map_or(bytes, |stream| stream.passable(bytes))
    }

    /// Records that the client has accepted the first `count` of `bytes`.
    #[inline]
    pub(crate) fn record_sent(&mut self, bytes: &[u8], count: usize) {
        self.request.log(|entry| entry.add_bytes(count));
        if let Some(stream) = &mut self.stream {
            stream.pass(bytes.get(..count).unwrap_or(bytes));
        }
    }
}

/// Sends the final message of a stream whose backend was drained, and finishes the response.
pub(super) async fn finish<F: Downstream>(client: &Client, downstream: &mut F, message: &FinalMessage) -> Outcome {
    let mut rest = message.frame;

    let finished = poll_fn(|cx| {
        while !rest.is_empty() {
            let count = ready!(downstream.poll_send(cx, rest))?;
            rest = rest.get(count..).unwrap_or_default();
        }
        downstream.poll_finish(cx, message.trailers)
    });

    match timeout(client.config.timeouts.body_progress, finished).await {
        Ok(Ok(())) => Outcome::Complete,
        Ok(Err(_)) => Outcome::Interrupted(AttemptError::ClientGone),
        Err(_) => Outcome::Interrupted(AttemptError::ClientTimeout),
    }
}
