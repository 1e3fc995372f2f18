//! Finds the boundaries between the messages of a streaming response, so that a drain can close the stream without
//! truncating a message.
//!
//! Nothing is validated or buffered. Malformed input only changes the point at which the stream is closed.
//! This module does no I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use memchr::memchr2;

/// A WebSocket close frame with status 1012, "service restart": the client may connect again (RFC 6455, 5.5.1).
const WEBSOCKET_CLOSE: &[u8] = b"\x88\x02\x03\xf4";

/// The trailers of a gRPC call with status 14, UNAVAILABLE: the client may retry the call.
pub(crate) const GRPC_UNAVAILABLE: &[u8] = b"grpc-status: 14\r\ngrpc-message: the server is draining\r\n";

/// The final frame of a gRPC-Web response with status UNAVAILABLE.
const GRPC_WEB_UNAVAILABLE: &[u8] = b"\x80\0\0\0\x11grpc-status: 14\r\n";

/// [`GRPC_WEB_UNAVAILABLE`] in base64.
const GRPC_WEB_TEXT_UNAVAILABLE: &[u8] = b"gAAAABFncnBjLXN0YXR1czogMTQNCg==";

/// The final frame of a Connect response with status UNAVAILABLE.
const CONNECT_UNAVAILABLE: &[u8] = b"\x02\0\0\0\x20{\"error\":{\"code\":\"unavailable\"}}";

/// The flags that mark the final frame of a response, which carries its status: 0x80 in gRPC-Web, 0x02 in Connect.
const LAST_FRAME: u8 = 0x82;

/// The opcode of a WebSocket close frame. All lower opcodes belong to data frames (RFC 6455, 5.2).
const OPCODE_CLOSE: u8 = 8;

/// An RPC protocol. All variants frame their messages as gRPC does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rpc {
    Grpc,
    GrpcWeb,
    /// gRPC-Web in base64.
    GrpcWebText,
    Connect,
}

/// Tracks the message boundaries in a backend's streaming response, so that a drain can close the stream between two
/// messages.
#[derive(Debug, Clone)]
pub(crate) struct Boundaries {
    format: Format,
    /// Whether the stream stops at the next boundary, so that no later bytes are forwarded.
    is_ending: bool,
}

#[derive(Debug, Clone)]
enum Format {
    Events(Events),
    Call(Call),
    WebSocket {
        frames: Frames,
        is_in_message: bool,
        is_closed: bool,
    },
    /// The boundaries cannot be detected, for example because the stream is compressed.
    Opaque,
}

impl Boundaries {
    /// Creates a tracker for Server-Sent Events.
    pub(crate) fn events() -> Self {
        Self::new(Format::Events(Events::default()))
    }

    /// Creates a tracker for the messages in the response to an RPC.
    pub(crate) fn call(rpc: Rpc) -> Self {
        Self::new(Format::Call(Call {
            rpc,
            frames: Frames::default(),
            group: [0; 4],
            group_bytes: 0,
            has_status: false,
        }))
    }

    /// Creates a tracker for WebSocket messages.
    pub(crate) fn websocket() -> Self {
        Self::new(Format::WebSocket { frames: Frames::default(), is_in_message: false, is_closed: false })
    }

    /// Creates a tracker for a stream without visible messages, which may be closed after any byte.
    pub(crate) fn opaque() -> Self {
        Self::new(Format::Opaque)
    }

    fn new(format: Format) -> Self {
        Self { format, is_ending: false }
    }

    /// Makes the stream stop at the next message boundary. Returns whether it is at a boundary already.
    pub(crate) fn end(&mut self) -> bool {
        self.is_ending = true;
        self.is_at_boundary()
    }

    /// Whether this is an RPC response without a complete message so far. It may then belong to a unary call, not to a
    /// streaming one.
    pub(crate) fn may_be_unary(&self) -> bool {
        matches!(&self.format, Format::Call(call) if !call.frames.has_completed_frame)
    }

    /// Returns the trailers that notify the client that a drain has closed the stream. Empty except for gRPC.
    pub(crate) fn trailers(&self) -> &'static [u8] {
        if matches!(self.format, Format::Call(Call { rpc: Rpc::Grpc, .. })) { GRPC_UNAVAILABLE } else { &[] }
    }

    /// Returns the frame that notifies the client that a drain has closed the stream. Empty if the protocol has no such
    /// frame, the backend has sent its own, or a frame is incomplete.
    pub(crate) fn closing_frame(&self) -> &'static [u8] {
        match &self.format {
            Format::Call(call) => call.closing_frame(),
            Format::WebSocket { frames, is_closed: false, .. } if frames.is_between() => WEBSOCKET_CLOSE,
            Format::WebSocket { .. } | Format::Events(_) | Format::Opaque => &[],
        }
    }

    /// Returns the prefix of `bytes` that may be forwarded. Unlike [`Self::pass`], does not advance the position.
    pub(crate) fn passable<'b>(&self, bytes: &'b [u8]) -> &'b [u8] {
        if self.is_ending { bytes.get(..self.clone().pass(bytes)).unwrap_or(bytes) } else { bytes }
    }

    /// Advances over the next bytes of the stream. Returns how many of them may be forwarded: all, unless [`Self::end`]
    /// was called and they cross a message boundary.
    pub(crate) fn pass(&mut self, bytes: &[u8]) -> usize {
        let mut passed = 0;
        while let Some(rest @ [_, ..]) = bytes.get(passed..)
            && !(self.is_ending && self.is_at_boundary())
        {
            passed += self.step(rest);
        }
        passed
    }

    fn is_at_boundary(&self) -> bool {
        match &self.format {
            Format::Events(events) => !(events.is_in_event || events.is_in_line || events.is_after_return),
            Format::Call(call) => call.is_between(),
            Format::WebSocket { frames, is_in_message, .. } => frames.is_between() && !is_in_message,
            Format::Opaque => true,
        }
    }

    /// Advances over at least one of `bytes`, but not past a message boundary. Returns the number of bytes consumed.
    fn step(&mut self, bytes: &[u8]) -> usize {
        match &mut self.format {
            Format::Events(events) => events.step(bytes),
            Format::Call(call) => call.step(bytes),
            Format::WebSocket { frames, is_in_message, is_closed } => {
                if frames.is_between()
                    && let Some(first) = bytes.first()
                {
                    match first & 0x0f {
                        // A data frame. Its highest bit marks the last fragment of a message.
                        0..OPCODE_CLOSE => *is_in_message = first & 0x80 == 0,
                        opcode => *is_closed |= opcode == OPCODE_CLOSE,
                    }
                }

                frames.step(bytes, websocket_length)
            }
            Format::Opaque => bytes.len(),
        }
    }
}

/// The position in Server-Sent Events. An empty line ends an event, and a line that begins with `:` is a comment.
#[derive(Debug, Clone, Default)]
struct Events {
    is_in_event: bool,
    is_in_line: bool,
    /// Whether the last byte was a carriage return. A line feed that follows it belongs to the same line ending.
    is_after_return: bool,
}

impl Events {
    /// Advances over one byte of a line ending, or over the rest of a line. Returns the number of bytes consumed.
    fn step(&mut self, bytes: &[u8]) -> usize {
        let Some(&first) = bytes.first() else { return 0 };
        let was_after_return = std::mem::replace(&mut self.is_after_return, first == b'\r');

        match first {
            b'\n' if was_after_return => {}
            b'\r' | b'\n' => self.is_in_event &= std::mem::take(&mut self.is_in_line),
            _ => {
                self.is_in_event |= !self.is_in_line && first != b':';
                self.is_in_line = true;
                return memchr2(b'\r', b'\n', bytes).unwrap_or(bytes.len());
            }
        }

        1
    }
}

/// The position in the response to an RPC.
#[derive(Debug, Clone)]
struct Call {
    rpc: Rpc,
    frames: Frames,
    /// The base64 characters of an incomplete group of four. Groups are decoded one by one, because any of them may
    /// have padding.
    group: [u8; 4],
    /// Number of characters in `group`.
    group_bytes: usize,
    /// Whether the backend has begun to send its own final frame, which carries the status of the call.
    has_status: bool,
}

impl Call {
    fn is_between(&self) -> bool {
        self.frames.is_between() && self.group_bytes == 0
    }

    fn closing_frame(&self) -> &'static [u8] {
        match self.rpc {
            _ if self.has_status || !self.is_between() => &[],
            Rpc::Grpc => &[],
            Rpc::GrpcWeb => GRPC_WEB_UNAVAILABLE,
            Rpc::GrpcWebText => GRPC_WEB_TEXT_UNAVAILABLE,
            Rpc::Connect => CONNECT_UNAVAILABLE,
        }
    }

    fn step(&mut self, bytes: &[u8]) -> usize {
        if self.rpc != Rpc::GrpcWebText {
            return self.step_decoded(bytes);
        }

        // Collect the base64 characters one at a time, and decode each complete group.
        if let (Some(slot), Some(byte)) = (self.group.get_mut(self.group_bytes), bytes.first()) {
            *slot = *byte;
        }
        self.group_bytes = (self.group_bytes + 1) % self.group.len();

        if self.group_bytes == 0 {
            let mut decoded = [0; 3];
            let count = STANDARD.decode_slice(self.group, &mut decoded).unwrap_or(0);
            for byte in decoded.chunks(1).take(count) {
                self.step_decoded(byte);
            }
        }

        1
    }

    fn step_decoded(&mut self, bytes: &[u8]) -> usize {
        self.has_status |= self.frames.is_between() && bytes.first().is_some_and(|flags| flags & LAST_FRAME != 0);
        self.frames.step(bytes, grpc_length)
    }
}

/// The position in a sequence of length-prefixed frames: each has a header with a length, followed by that many bytes.
#[derive(Debug, Clone, Default)]
struct Frames {
    /// The part of the current frame's header that has arrived. Its length is `header_bytes`.
    header: [u8; 10],
    header_bytes: usize,
    /// Number of payload bytes of the current frame that have not arrived yet.
    payload_remaining: u64,
    has_completed_frame: bool,
}

impl Frames {
    fn is_between(&self) -> bool {
        self.header_bytes == 0 && self.payload_remaining == 0
    }

    /// Advances over one byte of a header, or over the available payload. Returns the number of bytes consumed.
    ///
    /// `parse_length` gets at most 10 bytes of a header. It returns the length of the payload, or `None` while the
    /// header is incomplete.
    fn step(&mut self, bytes: &[u8], parse_length: fn(&[u8]) -> Option<u64>) -> usize {
        let mut count = 1;
        if self.payload_remaining > 0 {
            count = usize::try_from(self.payload_remaining).unwrap_or(usize::MAX).min(bytes.len());
            self.payload_remaining -= count as u64;
        } else if let (Some(slot), Some(byte)) = (self.header.get_mut(self.header_bytes), bytes.first()) {
            *slot = *byte;
            self.header_bytes += 1;
            if let Some(length) = self.header.get(..self.header_bytes).and_then(parse_length) {
                self.header_bytes = 0;
                self.payload_remaining = length;
            }
        }

        self.has_completed_frame |= self.is_between();
        count
    }
}

/// Returns the length in the header of a gRPC message, which has a flag byte and a 32-bit length. `None` if the header
/// is incomplete.
fn grpc_length(header: &[u8]) -> Option<u64> {
    Some(u32::from_be_bytes(header.get(1..)?.try_into().ok()?).into())
}

/// Returns the payload length in the header of a WebSocket frame (RFC 6455, 5.2), or `None` if the header is
/// incomplete. A masking key counts as part of the payload.
fn websocket_length(header: &[u8]) -> Option<u64> {
    let [_, second, extended @ ..] = header else { return None };
    let length = match second & 0x7f {
        126 => u16::from_be_bytes(extended.try_into().ok()?).into(),
        127 => u64::from_be_bytes(extended.try_into().ok()?),
        short => short.into(),
    };

    let masking_key_bytes = if second & 0x80 == 0 { 0 } else { 4 };
    Some(length.saturating_add(masking_key_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `end` after each byte of `messages` in turn, and checks that the stream stops at the end of the current
    /// message.
    fn check(start: &Boundaries, messages: &[&[u8]]) {
        let all = messages.concat();
        let mut boundary = 0;

        for message in messages {
            let first = boundary + 1;
            boundary += message.len();

            for at in first..=boundary {
                let mut stream = start.clone();
                assert_eq!(stream.pass(&all[..at]), at);
                assert_eq!(stream.end(), at == boundary, "after {at} bytes");
                assert_eq!(stream.passable(&all[at..]).len(), boundary - at);
                assert_eq!(stream.pass(&all[at..]), boundary - at);
                assert_eq!(stream.closing_frame(), start.closing_frame());
            }
        }
    }

    #[test]
    fn event_stream_ends_between_events() {
        check(&Boundaries::events(), &[b"data: a\n\n", b": ping\n", b"\n", b"id: 1\r\n: b\r\ndata: c:\r\n\r\n"]);
    }

    #[test]
    fn grpc_ends_between_messages() {
        check(
            &Boundaries::call(Rpc::Grpc),
            &[b"\0\0\0\0\x02ab", b"\0\0\0\0\0", &[b"\x01\0\0\x01\0", &[0; 256][..]].concat()],
        );

        let mut call = Boundaries::call(Rpc::Grpc);
        call.pass(b"\0\0\0\0\x02a");
        assert!(call.may_be_unary());
        call.pass(b"b\0");
        assert!(!call.may_be_unary());
    }

    #[test]
    fn base64_ends_between_messages() {
        // The second message has base64 padding in its middle, right after its header.
        check(&Boundaries::call(Rpc::GrpcWebText), &[b"AAAAAAJhYg==", b"AAAAAAI=YWI=", b"AAAAAAFh"]);
    }

    #[test]
    fn status_is_one_frame_and_follows_neither_a_status_nor_half_a_frame() {
        assert_eq!(STANDARD.encode(GRPC_WEB_UNAVAILABLE).as_bytes(), GRPC_WEB_TEXT_UNAVAILABLE);

        for rpc in [Rpc::GrpcWeb, Rpc::GrpcWebText, Rpc::Connect] {
            let mut ended = Boundaries::call(rpc);
            ended.pass(ended.closing_frame());
            let mut cut = Boundaries::call(rpc);
            cut.pass(b"AA");

            assert!(ended.end() && ended.closing_frame().is_empty() && cut.closing_frame().is_empty(), "{rpc:?}");
        }
    }

    #[test]
    fn websocket_ends_between_messages() {
        let medium = [b"\x82\x7e\x01\x00", &[0x88; 256][..]].concat();
        let long = b"\x82\x7f\0\0\0\0\0\0\0\x03abc";
        let masked = b"\x81\x81maskx";
        let fragments_with_ping = b"\x01\x01a\x89\x00\x80\x01b";

        check(&Boundaries::websocket(), &[b"\x81\x02hi", b"\x89\x00", &medium, long, masked, fragments_with_ping]);
    }

    #[test]
    fn close_frame_follows_neither_a_close_nor_half_a_frame() {
        for sent in [&b"\x88\x00"[..], b"\x81\x02h", b"\x81\xff\xff\xff\xff\xff\xff\xff\xff\xff"] {
            let mut stream = Boundaries::websocket();
            stream.pass(sent);
            assert_eq!(stream.closing_frame(), b"");
        }
    }
}
