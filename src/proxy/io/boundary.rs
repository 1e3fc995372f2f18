//! Finds the boundaries between the messages of a stream, so that a drain can end it without cutting one.
//!
//! Nothing is validated or buffered. Malformed input only moves the point at which the stream ends. This module does no
//! I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use memchr::memchr2;

/// A WebSocket close frame with status 1012, "service restart": the client may connect again (RFC 6455, 5.5.1).
const WEBSOCKET_CLOSE: &[u8] = b"\x88\x02\x03\xf4";
/// The trailers of a gRPC call with status 14, UNAVAILABLE: the client may call again.
pub(crate) const GRPC_UNAVAILABLE: &[u8] = b"grpc-status: 14\r\ngrpc-message: the server is draining\r\n";
/// Last frames with status UNAVAILABLE: for gRPC-Web in binary and in base64, and for Connect.
const GRPC_WEB_UNAVAILABLE: &[u8] = b"\x80\0\0\0\x11grpc-status: 14\r\n";
const GRPC_WEB_TEXT_UNAVAILABLE: &[u8] = b"gAAAABFncnBjLXN0YXR1czogMTQNCg==";
const CONNECT_UNAVAILABLE: &[u8] = b"\x02\0\0\0\x20{\"error\":{\"code\":\"unavailable\"}}";
/// The flags that mark such a last frame: 0x80 in gRPC-Web, 0x02 in Connect.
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

/// The position in a stream of messages from a backend.
#[derive(Debug, Clone)]
pub(crate) struct Boundaries {
    format: Format,
    /// Whether nothing passes after the next boundary.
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
    /// The messages cannot be seen, for example because they are compressed.
    Opaque,
}

impl Boundaries {
    /// Follows Server-Sent Events.
    pub(crate) fn events() -> Self {
        Self::new(Format::Events(Events::default()))
    }

    /// Follows the messages of the response to a call.
    pub(crate) fn call(rpc: Rpc) -> Self {
        Self::new(Format::Call(Call {
            rpc,
            frames: Frames::default(),
            group: [0; 4],
            group_bytes: 0,
            has_status: false,
        }))
    }

    /// Follows WebSocket messages.
    pub(crate) fn websocket() -> Self {
        Self::new(Format::WebSocket { frames: Frames::default(), is_in_message: false, is_closed: false })
    }

    /// Follows a stream that can end after any byte.
    pub(crate) fn opaque() -> Self {
        Self::new(Format::Opaque)
    }

    fn new(format: Format) -> Self {
        Self { format, is_ending: false }
    }

    /// Lets nothing pass after the next boundary. Returns whether the stream is at a boundary now.
    pub(crate) fn end(&mut self) -> bool {
        self.is_ending = true;
        self.is_at_boundary()
    }

    /// Whether this is a gRPC response without a whole message so far. It may be the answer to a unary call.
    pub(crate) fn may_be_unary(&self) -> bool {
        matches!(&self.format, Format::Call(call) if !call.frames.has_completed_frame)
    }

    /// Returns the trailers that tell the client of the end. Only gRPC has any.
    pub(crate) fn trailers(&self) -> &'static [u8] {
        if matches!(self.format, Format::Call(Call { rpc: Rpc::Grpc, .. })) { GRPC_UNAVAILABLE } else { &[] }
    }

    /// Returns the frame that tells the client of the end, or nothing.
    pub(crate) fn farewell(&self) -> &'static [u8] {
        match &self.format {
            Format::Call(call) => call.farewell(),
            Format::WebSocket { frames, is_closed: false, .. } if frames.is_between() => WEBSOCKET_CLOSE,
            Format::WebSocket { .. } | Format::Events(_) | Format::Opaque => &[],
        }
    }

    /// Returns the part of `bytes` that [`Self::pass`] would let pass.
    pub(crate) fn passable<'b>(&self, bytes: &'b [u8]) -> &'b [u8] {
        if self.is_ending { bytes.get(..self.clone().pass(bytes)).unwrap_or(bytes) } else { bytes }
    }

    /// Moves over the next bytes of the stream. Returns how many of them pass: all, unless the stream is ending.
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

    /// Moves over at least one of `bytes`, and not past a boundary. Returns their number.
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
    /// The last byte was a carriage return. A line feed behind it belongs to the same line end.
    is_after_return: bool,
}

impl Events {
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

/// The position in the response to a call.
#[derive(Debug, Clone)]
struct Call {
    rpc: Rpc,
    frames: Frames,
    /// The beginning of a group of base64. Its length is `group_bytes`. Any group may have padding.
    group: [u8; 4],
    group_bytes: usize,
    /// Whether the frame with the backend's own status has begun.
    has_status: bool,
}

impl Call {
    fn is_between(&self) -> bool {
        self.frames.is_between() && self.group_bytes == 0
    }

    fn farewell(&self) -> &'static [u8] {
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

/// The position in frames that consist of a header with a length, and that many bytes.
#[derive(Debug, Clone, Default)]
struct Frames {
    /// The beginning of the header. Its length is `header_bytes`.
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

/// Reads the header of a gRPC message: a flag, and a length of 32 bits.
fn grpc_length(header: &[u8]) -> Option<u64> {
    Some(u32::from_be_bytes(header.get(1..)?.try_into().ok()?).into())
}

/// Reads the header of a WebSocket frame (RFC 6455, 5.2). A masking key counts as a part of the payload.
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

    /// Ends the stream after each of its bytes, and checks that it stops at the end of that message.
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
                assert_eq!(stream.farewell(), start.farewell());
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
        // The second message has padding behind its header.
        check(&Boundaries::call(Rpc::GrpcWebText), &[b"AAAAAAJhYg==", b"AAAAAAI=YWI=", b"AAAAAAFh"]);
    }

    #[test]
    fn status_is_one_frame_and_follows_neither_a_status_nor_half_a_frame() {
        assert_eq!(STANDARD.encode(GRPC_WEB_UNAVAILABLE).as_bytes(), GRPC_WEB_TEXT_UNAVAILABLE);
        for rpc in [Rpc::GrpcWeb, Rpc::GrpcWebText, Rpc::Connect] {
            let mut ended = Boundaries::call(rpc);
            ended.pass(ended.farewell());
            let mut cut = Boundaries::call(rpc);
            cut.pass(b"AA");
            assert!(ended.end() && ended.farewell().is_empty() && cut.farewell().is_empty(), "{rpc:?}");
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
            assert_eq!(stream.farewell(), b"");
        }
    }
}
