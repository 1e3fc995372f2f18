//! Parses HTTP/2 frame headers as they pass (RFC 9113, 4.1), and finds errors in header blocks that `h2` hides.
//!
//! This module does no I/O.

use h2::Reason;

use crate::http2::hpack::{has_pseudo_field, may_add_pseudo_field};
use crate::http2::pinned::PinnedBuffers;

/// The client connection preface (RFC 9113, 3.4).
pub(crate) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Maximum length of a frame's payload: the initial `SETTINGS_MAX_FRAME_SIZE` (RFC 9113, 6.5.2).
pub(crate) const FRAME_BYTES_MAX: u32 = 16 * 1024;

/// Largest piece of a body that is forwarded at once: one frame.
pub(crate) const PIECE_BYTES: usize = FRAME_BYTES_MAX as usize;

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const PRIORITY: u8 = 2;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PUSH_PROMISE: u8 = 5;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

/// Length of a frame's header.
const HEAD_BYTES: usize = 9;

/// Length of the priority fields in a HEADERS frame with the flag [`PRIORITIZED`] (RFC 9113, 6.2).
const PRIORITY_BYTES: usize = 5;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITIZED: u8 = 0x20;

/// Maximum length of HPACK-compressed trailers. It is higher than the limit for decoded trailers.
const TRAILER_BYTES_MAX: usize = 16 * 1024;

/// The 9-byte header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHead {
    pub(crate) length: u32,
    pub(crate) kind: u8,
    flags: u8,
    stream: u32,
}

impl FrameHead {
    fn read(bytes: &[u8; HEAD_BYTES]) -> Self {
        let length = u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]);
        let stream = u32::from_be_bytes([bytes[5] & 0x7f, bytes[6], bytes[7], bytes[8]]);
        Self { length, kind: bytes[3], flags: bytes[4], stream }
    }

    /// Whether the frame has the flag END_STREAM, so that its sender has no more data for the stream.
    pub(crate) fn is_end(&self) -> bool {
        matches!(self.kind, DATA | HEADERS) && self.flags & END_STREAM != 0
    }

    /// Whether the frame concerns the whole connection.
    pub(crate) fn is_of_connection(&self) -> bool {
        self.stream == 0
    }

    /// Whether the frame belongs to a header block that continues in the next frame.
    fn leaves_block_open(&self) -> bool {
        matches!(self.kind, HEADERS | PUSH_PROMISE | CONTINUATION) && self.flags & END_HEADERS == 0
    }

    /// Checks that the declared payload length is valid for the frame's type. Fails with FRAME_SIZE_ERROR otherwise.
    fn check(&self) -> Result<(), Reason> {
        let is_valid = match self.kind {
            _ if self.length > FRAME_BYTES_MAX => false,
            SETTINGS if self.flags & ACK != 0 => self.length == 0,
            SETTINGS => self.length.is_multiple_of(6),
            PING => self.length == 8,
            RST_STREAM | WINDOW_UPDATE => self.length == 4,
            PRIORITY => self.length == 5,
            GOAWAY => self.length >= 8,
            _ => true,
        };

        if is_valid { Ok(()) } else { Err(Reason::FRAME_SIZE_ERROR) }
    }

    /// Returns the part of this frame's payload that belongs to the header block, without padding and priority fields.
    /// Empty if the padding is malformed.
    fn block_part<'p>(&self, payload: &'p [u8]) -> &'p [u8] {
        if self.kind != HEADERS {
            return payload;
        }

        let has_flag = |flag| self.flags & flag != 0;
        let (start, padding) = match payload.first() {
            Some(padding) if has_flag(PADDED) => (1, usize::from(*padding)),
            _ => (0, 0),
        };
        let start = if has_flag(PRIORITIZED) { start + PRIORITY_BYTES } else { start };
        payload.get(start..payload.len().saturating_sub(padding)).unwrap_or_default()
    }
}

/// Reads the frames that one peer sends.
#[derive(Debug)]
pub(crate) struct FrameReader {
    /// How many bytes to skip before the next head: the rest of a payload or of the preface.
    skip: usize,
    head: [u8; HEAD_BYTES],
    /// How many bytes of `head` have arrived.
    head_bytes: usize,
    has_settings: bool,
    /// Whether the last frame of a header block had no END_HEADERS, so that a CONTINUATION frame must follow.
    is_block_open: bool,
    /// Whether the current frame belongs to a header block.
    is_block_frame: bool,
    /// The id of the last stream that the client has opened. `None` for a backend, which opens no streams.
    last_stream: Option<u32>,
    /// The current frame, if its payload must be inspected because it begins a request or holds trailers. Includes the
    /// part of the payload that has arrived so far.
    inspected: Option<(FrameHead, Vec<u8>)>,
    /// The header block of trailers, while it is incomplete.
    trailers: Option<Vec<u8>>,
    pinned: PinnedBuffers,
}

impl FrameReader {
    /// Creates a reader. `has_preface` is true for a client, whose frames follow the connection preface, and false for
    /// a backend.
    pub(crate) fn new(has_preface: bool) -> Self {
        let skip = if has_preface { PREFACE.len() } else { 0 };
        Self {
            skip,
            head: [0; HEAD_BYTES],
            head_bytes: 0,
            has_settings: false,
            is_block_open: false,
            is_block_frame: false,
            last_stream: has_preface.then_some(0),
            inspected: None,
            trailers: None,
            pinned: PinnedBuffers::default(),
        }
    }

    /// Whether the peer has sent its SETTINGS frame, which must come first.
    pub(crate) fn has_settings(&self) -> bool {
        self.has_settings
    }

    /// Returns an estimate in bytes of the read buffers that `h2` cannot free, because entries of the client's HPACK
    /// table point into them.
    pub(crate) fn pinned_bytes(&self) -> usize {
        self.pinned.memory()
    }

    /// Whether a header block is incomplete: either another frame must follow, or the payload of its last frame has not
    /// fully arrived.
    pub(crate) fn is_in_block(&self) -> bool {
        self.is_block_open || (self.is_block_frame && self.skip > 0)
    }

    /// Reads the frames in `bytes`, and calls `check` with the head of each. If `check` or the reader rejects a frame,
    /// returns the number of bytes before that frame, and the reason.
    pub(crate) fn read(
        &mut self,
        bytes: &[u8],
        mut check: impl FnMut(&FrameHead) -> Result<(), Reason>,
    ) -> Result<(), (usize, Reason)> {
        let mut at = 0;
        let mut frame_start = 0;

        while let Some(rest) = bytes.get(at..)
            && !rest.is_empty()
        {
            // Pass over the current payload, and keep a copy only if it must be inspected.
            if self.skip > 0 {
                let payload = &rest[..self.skip.min(rest.len())];
                self.skip -= payload.len();
                at += payload.len();

                if self.skip == 0 {
                    self.end_frame(payload).map_err(|reason| (frame_start, reason))?;
                } else if let Some((_, earlier)) = &mut self.inspected {
                    earlier.extend_from_slice(payload);
                }
                continue;
            }

            // Collect the next head, which may be split across reads.
            let count = (HEAD_BYTES - self.head_bytes).min(rest.len());
            self.head[self.head_bytes..self.head_bytes + count].copy_from_slice(&rest[..count]);
            self.head_bytes += count;
            if self.head_bytes < HEAD_BYTES {
                break;
            }

            frame_start = (at + count).saturating_sub(HEAD_BYTES);
            at += count;
            self.head_bytes = 0;

            let head = FrameHead::read(&self.head);
            self.begin_frame(&head).and_then(|()| check(&head)).map_err(|reason| (frame_start, reason))?;
            self.skip = head.length as usize;
            if self.skip == 0 {
                self.end_frame(&[]).map_err(|reason| (frame_start, reason))?;
            }
        }

        Ok(())
    }

    /// Handles the end of a frame. `payload` is the part of its payload that arrived last.
    ///
    /// Rejects trailers with pseudo-headers. These make a message malformed (RFC 9113, 8.1), but `h2` would silently
    /// drop them.
    fn end_frame(&mut self, payload: &[u8]) -> Result<(), Reason> {
        let Some((head, mut earlier)) = self.inspected.take() else {
            return Ok(());
        };
        let payload = if earlier.is_empty() {
            payload
        } else {
            earlier.extend_from_slice(payload);
            &earlier
        };

        let payload = head.block_part(payload);
        if head.kind == HEADERS && may_add_pseudo_field(payload) {
            self.pinned.add_entry();
        }

        let Some(block) = &mut self.trailers else {
            return Ok(());
        };
        block.extend_from_slice(payload);
        if block.len() > TRAILER_BYTES_MAX {
            return Err(Reason::ENHANCE_YOUR_CALM);
        }

        if head.leaves_block_open() {
            return Ok(());
        }
        let block = self.trailers.take().unwrap_or_default();
        if has_pseudo_field(&block) { Err(Reason::PROTOCOL_ERROR) } else { Ok(()) }
    }

    /// Validates the head of a frame, and decides whether its payload must be inspected.
    fn begin_frame(&mut self, head: &FrameHead) -> Result<(), Reason> {
        let is_own_settings = head.kind == SETTINGS && head.flags & ACK == 0;
        if !self.has_settings && !is_own_settings {
            return Err(Reason::PROTOCOL_ERROR);
        }
        head.check()?;
        self.has_settings = true;

        self.pinned.add_bytes(HEAD_BYTES + head.length as usize);
        if head.kind == CONTINUATION {
            // A CONTINUATION frame may begin in the middle of a header, so it cannot be parsed alone. For the memory
            // estimate, assume the worst: that it adds a pseudo-header to the HPACK table, which keeps a read buffer
            // alive.
            self.pinned.add_entry();
        }

        let is_inspected = match (&mut self.last_stream, head.kind) {
            // HEADERS on a new stream begin a request.
            (Some(last_stream), HEADERS) if head.stream > *last_stream => {
                *last_stream = head.stream;
                self.trailers = None;
                true
            }
            // HEADERS on a stream that the client has opened earlier are trailers.
            (Some(_), HEADERS) => {
                self.trailers = Some(Vec::new());
                true
            }
            (_, CONTINUATION) => self.trailers.is_some(),
            _ => {
                self.trailers = None;
                false
            }
        };
        self.inspected = is_inspected.then(|| (*head, Vec::new()));

        self.is_block_frame = matches!(head.kind, HEADERS | PUSH_PROMISE | CONTINUATION);
        if self.is_block_frame {
            self.is_block_open = head.leaves_block_open();
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(length: usize, kind: u8, flags: u8) -> Vec<u8> {
        let mut bytes = (length as u32).to_be_bytes()[1..].to_vec();
        bytes.extend_from_slice(&[kind, flags, 0, 0, 0, 1]);
        bytes.resize(HEAD_BYTES + length, 0xaa);
        bytes
    }

    #[test]
    fn frames_are_found_in_any_pieces() {
        let bytes = [
            &PREFACE[..],
            &frame(0, SETTINGS, 0),
            &frame(100, HEADERS, 0),
            &frame(5, CONTINUATION, END_HEADERS),
            &frame(0, DATA, END_STREAM),
            &frame(300, 0xee, 0xff),
        ]
        .concat();

        for step in [1, 2, 3, 7, 9, 100, bytes.len()] {
            let mut seen = Vec::new();
            let mut reader = FrameReader::new(true);
            for piece in bytes.chunks(step) {
                let look = |head: &FrameHead| {
                    seen.push((head.kind, head.length, head.is_end()));
                    Ok(())
                };
                reader.read(piece, look).unwrap();
            }

            let expected = [
                (SETTINGS, 0, false),
                (HEADERS, 100, false),
                (CONTINUATION, 5, false),
                (DATA, 0, true),
                (0xee, 300, false),
            ];
            assert_eq!(seen, expected, "in steps of {step}");
            assert!(reader.has_settings() && !reader.is_in_block());
        }
    }

    #[test]
    fn header_block_ends_with_its_last_byte() {
        let bytes = [frame(0, SETTINGS, 0), frame(100, HEADERS, END_HEADERS), frame(10, DATA, 0)].concat();
        let mut reader = FrameReader::new(false);
        for (at, byte) in bytes.chunks(1).enumerate() {
            reader.read(byte, |_| Ok(())).unwrap();
            assert_eq!(reader.is_in_block(), (17..117).contains(&at), "at {at}");
        }
    }

    #[test]
    fn refused_frame_is_held_back_whole() {
        let bytes = [frame(0, SETTINGS, 0), frame(6, DATA, 0), frame(3, PING, 0)].concat();
        for cut in 0..bytes.len() {
            let mut reader = FrameReader::new(false);
            let first = reader.read(&bytes[..cut], |_| Ok(()));
            let (start, result) =
                if first.is_err() { (0, first) } else { (cut, reader.read(&bytes[cut..], |_| Ok(()))) };

            let (before, reason) = result.unwrap_err();
            assert_eq!(reason, Reason::FRAME_SIZE_ERROR);
            // The rejected frame starts at byte 24. No part of it may pass, except the start of its head if that was
            // split between the two reads.
            assert!(
                start + before == 24 || (start > 24 && start < 33 && before == 0),
                "cut at {cut}: {start} {before}"
            );
        }
    }

    #[test]
    fn trailers_with_pseudo_fields_are_refused() {
        let text = |text: &[u8]| [&[text.len() as u8][..], text].concat();
        let plain = [&[0x10][..], &text(b"x-sum"), &text(&[b'y'; 200][..100])].concat();
        let long = [&[0x40][..], &text(b"x"), &[0x7f, 0x80, 0x01], &[b'z'; 255]].concat();
        for (what, field, is_pseudo) in [
            ("nothing", vec![], false),
            ("letters", [&[0x10][..], &text(b":path"), &text(b"/")].concat(), true),
            ("packed letters", vec![0x40, 0x82, 0xb9, 0x58, 0x00], true),
            ("a place in the table", vec![0x82], true),
            ("a name's place in the table", [&[0x44][..], &text(b"/")].concat(), true),
            ("a name's place, never indexed", [&[0x14][..], &text(b"/")].concat(), true),
            ("another place", vec![0x8f, 0xbe, 0xff, 0x01], false),
            ("another name's place", [&[0x0f, 0x03][..], &text(b"a")].concat(), false),
            ("a table's size", vec![0x2e], false),
        ] {
            for before in [&plain[..], &long, &[]] {
                assert_eq!(has_pseudo_field(&[before, &field].concat()), is_pseudo, "{what}");
            }
        }

        let block = [&plain[..], &[0x82]].concat();
        let headers = |flags: u8, payload: &[u8]| {
            let mut bytes = frame(payload.len(), HEADERS, flags);
            bytes[9..].copy_from_slice(payload);
            bytes
        };
        let rest = |payload: &[u8]| {
            let mut bytes = frame(payload.len(), CONTINUATION, END_HEADERS);
            bytes[9..].copy_from_slice(payload);
            bytes
        };
        let padded = [&[2, 0, 0, 0, 0, 16][..], &block, &[0, 0]].concat();
        let start = [PREFACE.to_vec(), frame(0, SETTINGS, 0), headers(END_HEADERS, &[0x82])].concat();

        for trailers in [
            headers(END_HEADERS | END_STREAM, &block),
            headers(END_HEADERS | END_STREAM | PADDED | PRIORITIZED, &padded),
            [headers(END_STREAM, &block[..3]), rest(&block[3..])].concat(),
            [headers(END_STREAM, &[]), rest(&block)].concat(),
        ] {
            for step in [1, 5, 1000] {
                let mut reader = FrameReader::new(true);
                let bytes = [&start[..], &trailers].concat();
                let judged = bytes.chunks(step).try_for_each(|piece| reader.read(piece, |_| Ok(())));
                assert_eq!(judged.map_err(|(_, reason)| reason), Err(Reason::PROTOCOL_ERROR), "in steps of {step}");
            }

            let mut reader = FrameReader::new(false);
            let bytes = [&start[PREFACE.len()..], &trailers].concat();
            assert_eq!(reader.read(&bytes, |_| Ok(())), Ok(()), "of a backend");
        }
    }

    #[test]
    fn wrong_length_or_first_frame_is_refused() {
        let judge = |frames: &[Vec<u8>]| {
            FrameReader::new(false).read(&frames.concat(), |_| Ok(())).map_err(|(_, reason)| reason)
        };

        for kind in [DATA, HEADERS, PRIORITY, RST_STREAM, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION, 0xee] {
            assert_eq!(judge(&[frame(8, kind, 0)]), Err(Reason::PROTOCOL_ERROR), "{kind} first");
        }
        assert_eq!(judge(&[frame(0, SETTINGS, ACK)]), Err(Reason::PROTOCOL_ERROR));

        for (length, kind, flags, is_right) in [
            (6, SETTINGS, ACK, false),
            (7, SETTINGS, 0, false),
            (12, SETTINGS, 0, true),
            (8, PING, ACK, true),
            (9, PING, 0, false),
            (4, RST_STREAM, 0, true),
            (5, RST_STREAM, 0, false),
            (3, WINDOW_UPDATE, 0, false),
            (5, PRIORITY, 0, true),
            (4, PRIORITY, 0, false),
            (7, GOAWAY, 0, false),
            (20, GOAWAY, 0, true),
            (16384, DATA, 0, true),
            (16385, DATA, 0, false),
            (16385, 0xee, 0, false),
        ] {
            let judged = judge(&[frame(0, SETTINGS, 0), frame(length, kind, flags)]);
            assert_eq!(judged, if is_right { Ok(()) } else { Err(Reason::FRAME_SIZE_ERROR) }, "{kind} of {length}");
        }
    }
}
