//! Decodes the chunked transfer coding (RFC 9112, 7.1) strictly, and rewrites its framing in place.
//!
//! The output is never longer than the input: extensions, leading zeros of sizes and forbidden trailers are removed. So
//! no second buffer is needed. This module does no I/O.

use memchr::{memchr, memchr2};

use crate::http::names::{is_blank, is_token_byte, is_value_byte, may_trail, trim_blanks};

/// Maximum length of a chunk's size line with its extensions, which clients hardly ever send.
const SIZE_LINE_MAX: usize = 256;

/// Maximum number of digits of a chunk's size. The size itself has at most 63 bits, as in many other servers.
const SIZE_DIGITS_MAX: usize = 16;

/// Maximum length of all trailers together.
const TRAILER_BYTES_MAX: usize = 8 * 1024;

/// Maximum number of trailers of a request.
const TRAILERS_MAX: usize = 64;

/// The form in which a decoded body is forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Output {
    /// Chunks with their sizes and trailers, as HTTP/1.1 sends them.
    Framed,
    /// Only the content. Trailers are available from [`Decoder::trailers`].
    Plain,
}

/// Result of [`Decoder::step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Step {
    /// Number of input bytes that were processed.
    pub(crate) consumed: usize,
    /// Number of output bytes, which are at the start of the buffer.
    pub(crate) produced: usize,
}

/// Appends `bytes` as a chunk. Appends nothing if `bytes` is empty, because an empty chunk would end the body.
pub(crate) fn put_chunk(out: &mut Vec<u8>, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }

    let digits = (usize::BITS - bytes.len().leading_zeros()).div_ceil(4);
    let digit = |at: u32| b"0123456789abcdef"[bytes.len() >> (4 * at) & 15];
    out.extend((0..digits).rev().map(digit));

    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Appends the last chunk, which ends the body. `trailers` must be valid header lines, each with its CR LF.
pub(crate) fn put_end(out: &mut Vec<u8>, trailers: &[u8]) {
    out.extend_from_slice(b"0\r\n");
    out.extend_from_slice(trailers);
    out.extend_from_slice(b"\r\n");
}

/// Decodes one chunked body.
#[derive(Debug)]
pub(crate) struct Decoder {
    state: State,
    output: Output,
    /// Whether this is the body of a response, which is decoded leniently: extra white space is removed instead of
    /// rejected, and the number of trailers has no limit.
    is_response: bool,
    trailer_bytes: usize,
    trailer_count: usize,
    trailers: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Size,
    /// Inside a chunk, of which this many bytes are left.
    Data(u64),
    /// Before the line end that follows a chunk's data.
    DataEnd,
    Trailers,
    Done,
}

impl Decoder {
    /// Creates a decoder for the body of a request.
    pub(crate) fn new(output: Output) -> Self {
        Self {
            state: State::Size,
            output,
            is_response: false,
            trailer_bytes: 0,
            trailer_count: 0,
            trailers: Vec::new(),
        }
    }

    /// Creates a decoder for the body of a response. It accepts white space around a size and before a trailer's colon.
    pub(crate) fn for_response(output: Output) -> Self {
        Self { is_response: true, ..Self::new(output) }
    }

    /// Whether the body has ended.
    pub(crate) fn is_done(&self) -> bool {
        self.state == State::Done
    }

    /// Returns the trailers that may be forwarded, as lines. Empty for [`Output::Framed`], whose output contains them.
    pub(crate) fn trailers(&self) -> &[u8] {
        &self.trailers
    }

    /// Decodes all complete lines and data in `bytes`, and writes the output in place to the start of `bytes`. The
    /// input of the next call must begin with the bytes that were not consumed.
    pub(crate) fn step(&mut self, bytes: &mut [u8]) -> Result<Step, &'static str> {
        let mut at = Step { consumed: 0, produced: 0 };
        loop {
            let rest = bytes.get(at.consumed..).unwrap_or_default();
            match self.state {
                State::Done => return Ok(at),
                State::Data(remaining) => {
                    let count = usize::try_from(remaining).unwrap_or(usize::MAX).min(rest.len());
                    if count == 0 {
                        return Ok(at);
                    }

                    at.pass(bytes, count);
                    let remaining = remaining - count as u64;
                    self.state = if remaining == 0 { State::DataEnd } else { State::Data(remaining) };
                }
                State::DataEnd => {
                    match rest {
                        [b'\r', b'\n', ..] => {}
                        [] | [b'\r'] => return Ok(at),
                        _ => return Err("a chunk is not followed by a line end"),
                    }

                    self.put(bytes, &mut at, 2, 2);
                    self.state = State::Size;
                }
                State::Size => {
                    let Some(line) = whole_line(rest, SIZE_LINE_MAX, "a chunk's size line is too long")? else {
                        return Ok(at);
                    };
                    let line_length = line.len();
                    self.read_size_line(bytes, &mut at, line_length)?;
                }
                State::Trailers => {
                    let Some(line) = whole_line(rest, TRAILER_BYTES_MAX, "trailers are too long")? else {
                        return Ok(at);
                    };
                    let line_length = line.len();
                    self.read_trailer_line(bytes, &mut at, line_length)?;
                }
            }
        }
    }

    /// Decodes a chunk's size line, which starts at `at.consumed` and has `line_length` bytes before its CR LF.
    #[inline]
    fn read_size_line(&mut self, bytes: &mut [u8], at: &mut Step, line_length: usize) -> Result<(), &'static str> {
        let line = &bytes[at.consumed..at.consumed + line_length];
        let blanks = if self.is_response { line.len() - skip_blanks(line).len() } else { 0 };
        let line_bytes = line.len() - blanks + 2;
        let line = if self.is_response { trim_blanks(line) } else { line };
        let (size, digits) = parse_size(line)?;

        // Skip leading blanks and zeros, but keep the last digit of a size of 0.
        let zeros = line.iter().take(digits - 1).take_while(|byte| **byte == b'0').count();
        at.consumed += blanks + zeros;

        // Cut off the extensions by writing a line ending directly after the digits.
        let line_end = at.consumed + digits - zeros;
        bytes[line_end..line_end + 2].copy_from_slice(b"\r\n");
        self.put(bytes, at, digits - zeros + 2, line_bytes - zeros);

        self.state = if size == 0 { State::Trailers } else { State::Data(size) };
        Ok(())
    }

    /// Decodes a trailer, or the empty line that ends the body. The line starts at `at.consumed` and has `line_length`
    /// bytes before its CR LF.
    #[inline]
    fn read_trailer_line(&mut self, bytes: &mut [u8], at: &mut Step, line_length: usize) -> Result<(), &'static str> {
        let line = &bytes[at.consumed..at.consumed + line_length];
        let line_bytes = line.len() + 2;
        self.trailer_bytes += line_bytes;
        if line.is_empty() {
            self.put(bytes, at, 2, 2);
            self.state = State::Done;
            return Ok(());
        }

        self.trailer_count += 1;
        let has_too_many = self.trailer_count > TRAILERS_MAX && !self.is_response;
        if self.trailer_bytes > TRAILER_BYTES_MAX || has_too_many {
            return Err("trailers are too long");
        }

        let (name, value) = line.split_at(memchr(b':', line).ok_or("a trailer without a colon")?);
        let is_tolerated_blank = |byte: &&u8| self.is_response && is_blank(**byte);
        let blanks = name.iter().rev().take_while(is_tolerated_blank).count();
        let name_bytes = name.len() - blanks;
        let is_kept = check_trailer(&name[..name_bytes], value)?;

        // Remove the blanks before the colon by shifting the name to the right.
        bytes.copy_within(at.consumed..at.consumed + name_bytes, at.consumed + blanks);
        at.consumed += blanks;
        let line_bytes = line_bytes - blanks;

        match self.output {
            _ if !is_kept => at.consumed += line_bytes,
            Output::Framed => at.pass(bytes, line_bytes),
            Output::Plain => {
                self.trailers.extend_from_slice(&bytes[at.consumed..at.consumed + line_bytes]);
                at.consumed += line_bytes;
            }
        }
        Ok(())
    }

    /// Consumes `consumed` bytes of chunk framing, such as a size line. If the output keeps the chunked framing,
    /// forwards the first `count` of these bytes.
    fn put(&self, bytes: &mut [u8], at: &mut Step, count: usize, consumed: usize) {
        if self.output == Output::Framed {
            at.pass(bytes, count);
            at.consumed += consumed - count;
        } else {
            at.consumed += consumed;
        }
    }
}

impl Step {
    /// Forwards the next `count` bytes unchanged.
    fn pass(&mut self, bytes: &mut [u8], count: usize) {
        if self.produced != self.consumed {
            bytes.copy_within(self.consumed..self.consumed + count, self.produced);
        }
        self.consumed += count;
        self.produced += count;
    }
}

/// Returns the first line of `bytes` without its line end, or `None` if the line is not complete.
fn whole_line<'b>(bytes: &'b [u8], max: usize, too_long: &'static str) -> Result<Option<&'b [u8]>, &'static str> {
    let seen = &bytes[..bytes.len().min(max)];
    let Some(end) = memchr2(b'\r', b'\n', seen) else {
        return if seen.len() == max { Err(too_long) } else { Ok(None) };
    };

    match &bytes[end..] {
        [b'\r', b'\n', ..] => Ok(Some(&bytes[..end])),
        // Wait for more input: the next byte may be the line feed.
        [b'\r'] => Ok(None),
        [b'\r', ..] => Err("a carriage return within a line"),
        _ => Err("a line ends without a carriage return"),
    }
}

/// Reads a chunk's size line (RFC 9112, 7.1). Returns the size and its number of digits.
fn parse_size(line: &[u8]) -> Result<(u64, usize), &'static str> {
    let digits = line.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
    let (number, extensions) = line.split_at(digits);
    if !(1..=SIZE_DIGITS_MAX).contains(&digits) {
        return Err("a chunk's size is not a number");
    }
    check_extensions(extensions)?;

    let value = |byte: &u8| u64::from((*byte as char).to_digit(16).unwrap_or_default());
    let size = number.iter().fold(0, |size, byte| size << 4 | value(byte));
    if i64::try_from(size).is_err() {
        return Err("a chunk's size is too large");
    }

    Ok((size, digits))
}

/// Checks the extensions of a chunk: any number of `;name`, `;name=value` and `;name="value"` (RFC 9112, 7.1.1).
fn check_extensions(mut rest: &[u8]) -> Result<(), &'static str> {
    const BAD: &str = "a chunk's extension is malformed";
    while !rest.is_empty() {
        rest = skip_blanks(skip_blanks(rest).strip_prefix(b";").ok_or(BAD)?);
        let name_bytes = token_bytes(rest).ok_or(BAD)?;
        rest = &rest[name_bytes..];

        let Some(value) = skip_blanks(rest).strip_prefix(b"=") else {
            continue;
        };
        let value = skip_blanks(value);
        let value_bytes = match value.strip_prefix(b"\"") {
            Some(quoted) => 1 + quoted_bytes(quoted).ok_or(BAD)?,
            None => token_bytes(value).ok_or(BAD)?,
        };
        rest = &value[value_bytes..];
    }

    Ok(())
}

/// Returns the length of the token at the start of `text`, or `None` if there is none.
fn token_bytes(text: &[u8]) -> Option<usize> {
    let count = text.iter().take_while(|byte| is_token_byte(**byte)).count();
    (count > 0).then_some(count)
}

/// Removes leading spaces and tabs. Lines contain no other white space.
fn skip_blanks(text: &[u8]) -> &[u8] {
    &text[text.iter().take_while(|byte| is_blank(**byte)).count()..]
}

/// Returns the length of a quoted string up to and including its closing quote. `text` starts after the opening quote.
/// `None` if the closing quote is missing, or a byte is not allowed.
fn quoted_bytes(text: &[u8]) -> Option<usize> {
    let mut is_escaped = false;
    for (at, byte) in text.iter().enumerate() {
        match byte {
            _ if !is_value_byte(*byte) => return None,
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => return Some(at + 1),
            _ => {}
        }
    }
    None
}

/// Whether a trailer may be forwarded. Returns an error if it is not a valid header.
fn check_trailer(name: &[u8], value: &[u8]) -> Result<bool, &'static str> {
    if name.is_empty() || !name.iter().copied().all(is_token_byte) || !value.iter().copied().all(is_value_byte) {
        return Err("a trailer is malformed");
    }
    Ok(std::str::from_utf8(name).is_ok_and(may_trail))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes a body that arrives in these pieces. Returns the output, the trailers, whether the body has ended, and
    /// how many bytes are left over.
    fn run(pieces: &[&[u8]], output: Output) -> Result<(String, String, bool, usize), &'static str> {
        let mut decoder = Decoder::new(output);
        let mut waiting = Vec::new();
        let mut out = Vec::new();
        let mut left_over = 0;

        for piece in pieces {
            waiting.extend_from_slice(piece);
            let step = decoder.step(&mut waiting)?;
            assert!(step.produced <= step.consumed);
            out.extend_from_slice(&waiting[..step.produced]);
            waiting.drain(..step.consumed);
            left_over = waiting.len();
        }

        let trailers = String::from_utf8_lossy(decoder.trailers()).into_owned();
        Ok((String::from_utf8_lossy(&out).into_owned(), trailers, decoder.is_done(), left_over))
    }

    /// Decodes `text` whole, in every pair of pieces, and byte by byte. All must give the same result.
    fn decode(text: &str, output: Output) -> Result<(String, String, bool, usize), &'static str> {
        let bytes = text.as_bytes();
        let whole = run(&[bytes], output);
        for cut in 0..bytes.len() {
            let (front, back) = bytes.split_at(cut);
            assert_eq!(run(&[front, back], output), whole, "{text:?} cut at {cut}");
        }
        assert_eq!(run(&bytes.chunks(1).collect::<Vec<_>>(), output), whole, "{text:?} byte by byte");

        whole
    }

    #[test]
    fn body_is_forwarded_framed_or_plain() {
        let text = "3\r\nabc\r\n000a;x=\"\\\"; y\" ; z = 1;w\r\n0123456789\r\n1F\r\n0123456789012345678901234567890\r\n\
                    0000\r\nX-Sum: 7\r\nContent-Length: 3\r\nhost: x\r\ngrpc-status: 0\r\n\r\nGET /";
        let framed = "3\r\nabc\r\na\r\n0123456789\r\n1F\r\n0123456789012345678901234567890\r\n\
                      0\r\nX-Sum: 7\r\ngrpc-status: 0\r\n\r\n";
        assert_eq!(decode(text, Output::Framed), Ok((framed.to_owned(), String::new(), true, 5)));

        let plain = "abc01234567890123456789012345678901234567890";
        let trailers = "X-Sum: 7\r\ngrpc-status: 0\r\n";
        assert_eq!(decode(text, Output::Plain), Ok((plain.to_owned(), trailers.to_owned(), true, 5)));
    }

    #[test]
    fn written_chunks_can_be_decoded() {
        for size in [1, 15, 16, 255, 256, 4096, 70_000] {
            let body = vec![b'x'; size];
            let mut out = Vec::new();
            put_chunk(&mut out, &body);
            put_chunk(&mut out, b"");
            put_end(&mut out, b"x-sum: 7\r\ngrpc-status: 0\r\n");

            assert!(out.starts_with(format!("{size:x}\r\n").as_bytes()));
            let (plain, trailers, is_done, left_over) = run(&[&out], Output::Plain).unwrap();
            assert_eq!((plain.len(), is_done, left_over), (size, true, 0));
            assert_eq!(trailers, "x-sum: 7\r\ngrpc-status: 0\r\n");
        }
    }

    #[test]
    fn malformed_chunks_are_refused() {
        for text in [
            "3\r\nabcd\r\n",
            "3\r\nabc\n",
            "3\r\nabc\rx",
            "3\nabc\r\n",
            "3\rabc\r\n",
            "x\r\n",
            "\r\n",
            " 3\r\nabc\r\n",
            "3 \r\nabc\r\n",
            "-1\r\n",
            "+3\r\nabc\r\n",
            "0x3\r\nabc\r\n",
            "3;\r\nabc\r\n",
            "3;=x\r\nabc\r\n",
            "3;x=\r\nabc\r\n",
            "3;x=\"y\r\nabc\r\n",
            "3;x=\"y\"z\r\nabc\r\n",
            "3;x y\r\nabc\r\n",
            "3;x\x01\r\nabc\r\n",
            "3;x\ry\r\nabc\r\n",
            "3;\rx\r\nabc\r\n",
            "3\r;x\r\nabc\r\n",
            "3;x\ny\r\nabc\r\n",
            "3;x=\"\0\"\r\nabc\r\n",
            "10000000000000000\r\n",
            "8000000000000000\r\n",
            "0\r\n\rX",
            "3\rX",
            "00000000000000003\r\nabc\r\n",
            "0\r\nno colon\r\n\r\n",
            "0\r\n folded\r\n\r\n",
            "0\r\na : b\r\n\r\n",
            "0\r\n: b\r\n\r\n",
            "0\r\na: b\0\r\n\r\n",
            "0\r\na: b\n\r\n",
            "0\r\na: b\rc\r\n\r\n",
            "0\r\n\n",
            &format!("3;{}\r\n", "x".repeat(300)),
            &format!("0\r\na: {}\r\n\r\n", "x".repeat(9000)),
            &format!("0\r\n{}\r\n", "a: b\r\n".repeat(65)),
        ] {
            assert!(run(&[text.as_bytes()], Output::Framed).is_err(), "{text:?}");
            assert!(run(&text.as_bytes().chunks(1).collect::<Vec<_>>(), Output::Plain).is_err(), "{text:?}");
        }
    }

    #[test]
    fn spare_white_space_of_a_response_is_removed() {
        for (output, expected) in [(Output::Framed, "2\r\nok\r\n0\r\nA: b\r\n\r\n"), (Output::Plain, "okA: b\r\n")] {
            let mut bytes = b" 02 \t\r\nok\r\n0 ;a=b \r\nA \t: b\r\nHost : c\r\n\r\n".to_vec();
            let mut decoder = Decoder::for_response(output);
            let step = decoder.step(&mut bytes).unwrap();
            assert!(decoder.is_done() && step.consumed == bytes.len());
            assert_eq!([&bytes[..step.produced], decoder.trailers()].concat(), expected.as_bytes());
        }

        for text in [" \r\n", "1 2\r\n", "2\r\nok \r\n", "0\r\n A: b\r\n", "0\r\n : b\r\n"] {
            assert!(Decoder::for_response(Output::Plain).step(&mut text.as_bytes().to_vec()).is_err(), "{text:?}");
        }
    }

    #[test]
    fn truncated_body_is_not_done() {
        let text = "3;x\r\nabc\r\n0\r\na: b\r\n\r\n";
        for cut in 0..text.len() {
            let (_, _, is_done, _) = decode(&text[..cut], Output::Framed).unwrap();
            assert!(!is_done, "cut at {cut}");
        }

        assert!(decode(text, Output::Framed).unwrap().2);
    }

    proptest::proptest! {
        #[test]
        fn pieces_do_not_change_the_result(
            bytes in proptest::collection::vec(proptest::sample::select(b"\r\n\r\n01a;=\" x:\0".to_vec()), 0..80),
            cuts in proptest::collection::vec(0_usize..80, 0..5),
        ) {
            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(bytes.len())).chain([0, bytes.len()]).collect();
            cuts.sort_unstable();
            let pieces: Vec<&[u8]> = cuts.windows(2).map(|pair| &bytes[pair[0]..pair[1]]).collect();

            for output in [Output::Framed, Output::Plain] {
                let once = run(&[&bytes], output);
                proptest::prop_assert_eq!(&run(&pieces, output), &once);
            }
        }

        #[test]
        fn framed_output_has_the_same_content(
            chunks in proptest::collection::vec(proptest::collection::vec(proptest::num::u8::ANY, 1..50), 0..5),
            zeros in 0_usize..3,
        ) {
            let mut text = Vec::new();
            for chunk in &chunks {
                text.extend_from_slice(format!("{}{:x};a=b\r\n", "0".repeat(zeros), chunk.len()).as_bytes());
                text.extend_from_slice(chunk);
                text.extend_from_slice(b"\r\n");
            }
            text.extend_from_slice(b"0\r\n\r\n");

            let step = |text: &[u8], output| {
                let mut bytes = text.to_vec();
                let mut decoder = Decoder::new(output);
                let step = decoder.step(&mut bytes).unwrap();
                assert!(decoder.is_done() && step.consumed == bytes.len());
                bytes.truncate(step.produced);
                bytes
            };

            let framed = step(&text, Output::Framed);
            proptest::prop_assert_eq!(&step(&framed, Output::Framed), &framed);
            proptest::prop_assert_eq!(step(&framed, Output::Plain), chunks.concat());
        }
    }
}
