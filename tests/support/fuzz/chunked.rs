//! Fuzzes the decoder for chunked bodies, feeding it the input in pieces of any size. Compares the result with a simple
//! reference parser in this file, and with `httparse`.

use scrimp_proxy::testing::{Dechunked, dechunk};

// Beyond these sizes, the input may exceed a limit of the decoder, so the reference parser accepts any result.
const SIZE_LINE_BYTES_MAX: usize = 200;
const SIZE_DIGITS_MAX: usize = 15;
const TRAILERS_MAX: usize = 60;
const TRAILER_OFFSET_MAX: usize = 2000;

pub(super) fn check(bytes: &[u8]) {
    // The first byte is the size of the pieces into which the rest of the input is split.
    let Some((size, body)) = bytes.split_first() else { return };
    let step = usize::from(*size).max(1);
    let pieces: Vec<&[u8]> = body.chunks(step).collect();

    // The result must not depend on how the input is split, whether the output is plain or chunked again.
    let plain = dechunk(&[body], false);
    let framed = dechunk(&[body], true);
    assert_eq!(dechunk(&pieces, false), plain, "pieces of {step}");
    assert_eq!(dechunk(&pieces, true), framed, "pieces of {step}");

    match (&plain, &framed) {
        (Ok(plain), Ok(framed)) => check_accepted(body, plain, framed),
        (Err(plain), Err(framed)) => assert_eq!(plain, framed),
        other => panic!("only one of the two outputs is refused: {other:?}"),
    }

    compare(body, &plain);
}

/// Checks that the re-chunked output `framed` decodes to the same body as the input, and that re-chunking it once more
/// changes nothing.
fn check_accepted(body: &[u8], plain: &Dechunked, framed: &Dechunked) {
    assert_eq!((plain.consumed, plain.is_done), (framed.consumed, framed.is_done));
    assert!(framed.bytes.len() <= body.len());
    if !plain.is_done {
        return;
    }

    let again = dechunk(&[&framed.bytes], false).expect("the decoder accepts its own output");
    assert_eq!((&again.bytes, &again.trailers), (&plain.bytes, &plain.trailers));
    assert_eq!((again.consumed, again.is_done), (framed.bytes.len(), true));
    assert_eq!(dechunk(&[&framed.bytes], true).unwrap().bytes, framed.bytes, "a second pass changed the body");
}

/// The result of the reference parser, which the proxy's decoder must match.
enum Expected {
    Complete {
        bytes: Vec<u8>,
        consumed: usize,
    },
    /// More input is needed. Holds the body so far.
    Partial(Vec<u8>),
    Invalid,
    /// The input may exceed one of the decoder's limits, so any result is right.
    Any,
}

fn compare(body: &[u8], result: &Result<Dechunked, &str>) {
    match (parse(body), result) {
        (Expected::Complete { bytes, consumed }, Ok(decoded)) => {
            assert_eq!((&bytes, consumed, true), (&decoded.bytes, decoded.consumed, decoded.is_done));
        }
        (Expected::Partial(bytes), Ok(decoded)) => assert_eq!((&bytes, false), (&decoded.bytes, decoded.is_done)),
        (Expected::Invalid, Err(_)) | (Expected::Any, _) => {}
        (Expected::Invalid, Ok(decoded)) => panic!("an invalid body is accepted: {decoded:?}"),
        (_, Err(error)) => panic!("a valid body is refused: {error}"),
    }
}

/// The reference parser: parses a chunked body in the simplest way (RFC 9112, 7.1).
fn parse(body: &[u8]) -> Expected {
    let mut at = 0;
    let mut out = Vec::new();

    loop {
        let line = match line(&body[at..]) {
            Line::Complete(line) if line.len() > SIZE_LINE_BYTES_MAX => return Expected::Any,
            Line::Complete(line) => line,
            Line::Partial if body.len() - at > SIZE_LINE_BYTES_MAX => return Expected::Any,
            Line::Partial => return Expected::Partial(out),
            Line::Invalid => return Expected::Invalid,
        };

        let Ok(text) = std::str::from_utf8(line) else { return Expected::Any };
        let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_hexdigit()).len();
        if digits > SIZE_DIGITS_MAX {
            return Expected::Any;
        }
        let Ok(size) = u64::from_str_radix(&text[..digits], 16) else { return Expected::Invalid };
        if !are_extensions(&text[digits..]) {
            return Expected::Invalid;
        }

        // If `httparse` also accepts this chunk size line, it must parse the same size as the reference parser.
        if let Ok(httparse::Status::Complete((_, other))) = httparse::parse_chunk_size(&body[at..]) {
            assert_eq!(other, size);
        }

        at += line.len() + 2;
        if size == 0 {
            return trailers(body, at, out);
        }

        let size = usize::try_from(size).unwrap_or(usize::MAX);
        let rest = &body[at..];
        out.extend_from_slice(&rest[..size.min(rest.len())]);
        if rest.len() < size {
            return Expected::Partial(out);
        }

        match &rest[size..] {
            [b'\r', b'\n', ..] => at += size + 2,
            [] | [b'\r'] => return Expected::Partial(out),
            _ => return Expected::Invalid,
        }
    }
}

/// Parses the trailers that begin at offset `at` of `body`. `out` is the decoded body before them.
fn trailers(body: &[u8], mut at: usize, out: Vec<u8>) -> Expected {
    for count in 0.. {
        if count > TRAILERS_MAX || at > TRAILER_OFFSET_MAX {
            return Expected::Any;
        }
        match line(&body[at..]) {
            Line::Complete(b"") => return Expected::Complete { bytes: out, consumed: at + 2 },
            Line::Complete(line) => {
                let colon = line.iter().position(|byte| *byte == b':').unwrap_or_default();
                let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
                let is_value = |byte: &u8| !matches!(byte, 0..=8 | 10..=31 | 127);
                if colon == 0 || !line[..colon].iter().all(is_name) || !line[colon..].iter().all(is_value) {
                    return Expected::Invalid;
                }
                at += line.len() + 2;
            }
            Line::Partial => return Expected::Partial(out),
            Line::Invalid => return Expected::Invalid,
        }
    }
    Expected::Any
}

enum Line<'b> {
    Complete(&'b [u8]),
    Partial,
    Invalid,
}

fn line(bytes: &[u8]) -> Line<'_> {
    match bytes.iter().position(|byte| matches!(byte, b'\r' | b'\n')) {
        None => Line::Partial,
        Some(end) => match &bytes[end..] {
            [b'\r', b'\n', ..] => Line::Complete(&bytes[..end]),
            [b'\r'] => Line::Partial,
            // A CR or LF alone is invalid.
            _ => Line::Invalid,
        },
    }
}

/// Checks chunk extensions: `*( BWS ";" BWS name [ BWS "=" BWS ( token / quoted-string ) ] )`.
fn are_extensions(text: &str) -> bool {
    let blank = [' ', '\t'];
    let is_token = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    let token_length = |text: &str| text.len() - text.trim_start_matches(is_token).len();

    let mut rest = text;
    while !rest.is_empty() {
        let Some(extension) = rest.trim_start_matches(blank).strip_prefix(';') else { return false };
        let extension = extension.trim_start_matches(blank);
        let name_length = token_length(extension);
        if name_length == 0 {
            return false;
        }
        rest = &extension[name_length..];

        if let Some(value) = rest.trim_start_matches(blank).strip_prefix('=') {
            let value = value.trim_start_matches(blank);
            let length = match value.strip_prefix('"') {
                Some(quoted) => quoted_string(quoted).map_or(0, |length| length + 1),
                None => token_length(value),
            };
            if length == 0 {
                return false;
            }
            rest = &value[length..];
        }
    }
    true
}

/// Returns the length of a quoted string whose opening quote is already removed, including the closing quote. `None` if
/// it is invalid.
fn quoted_string(text: &str) -> Option<usize> {
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return Some(at + 1),
            '\\' => {
                let (_, escaped) = chars.next()?;
                if escaped != '\t' && (escaped < ' ' || escaped == '\x7f') {
                    return None;
                }
            }
            '\t' => {}
            c if c < ' ' || c == '\x7f' => return None,
            _ => {}
        }
    }
    None
}
