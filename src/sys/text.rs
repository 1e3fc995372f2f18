//! Reads the text that a user has written: a file, a secret or standard input.
//!
//! The text is UTF-8, or UTF-16 with a byte order mark, as Windows PowerShell writes it. A line ends with LF, CRLF or
//! a lone CR. Callers see only LF, and no mark. No error shows the text, because it may be a secret.

use std::borrow::Cow;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use crate::paths;

/// The error for bytes that are not valid in their encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8 text: save it with the encoding UTF-8")]
pub struct InvalidText {
    /// The first line with such bytes, counted from 1.
    pub line: usize,
}

impl From<InvalidText> for io::Error {
    fn from(error: InvalidText) -> Self {
        Self::new(ErrorKind::InvalidData, error)
    }
}

/// Turns each line ending into LF.
fn with_line_feeds(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// Like [`decode`], but keeps the line endings.
fn decode_verbatim(bytes: &[u8]) -> Result<Cow<'_, str>, InvalidText> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if !has_errors {
        return Ok(text);
    }

    let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
    Err(InvalidText { line: with_line_feeds(valid).split('\n').count() })
}

/// Decodes text.
///
/// # Errors
/// If it has invalid bytes, as a text in Latin-1 does.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidText> {
    Ok(with_line_feeds(&decode_verbatim(bytes)?))
}

/// Like [`decode`], but replaces invalid bytes by U+FFFD. Use it where they can only be in a comment, or make their own
/// line invalid.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> String {
    with_line_feeds(&encoding_rs::UTF_8.decode(bytes).0)
}

/// Reads and decodes all of `reader`.
///
/// # Errors
/// If reading fails, if there are more than `bytes_max` bytes, or as for [`decode`].
pub fn read(reader: impl Read, bytes_max: u64) -> io::Result<String> {
    Ok(decode(&paths::read_limited(reader, bytes_max)?)?)
}

/// Like [`read`], but keeps the line endings. This is only for files of variables, in which version 0.10.0 takes a lone
/// CR as text. An upgrade must not change their values, so [`hidden_line_ending`] finds it for a report instead.
///
/// # Errors
/// As for [`read`].
pub fn read_verbatim(reader: impl Read, bytes_max: u64) -> io::Result<String> {
    Ok(decode_verbatim(&paths::read_limited(reader, bytes_max)?)?.into_owned())
}

/// Returns the number of the first line of a [verbatim](read_verbatim) text that [`read`] would split into several
/// lines with content.
#[must_use]
pub fn hidden_line_ending(verbatim: &str) -> Option<usize> {
    verbatim.lines().position(|line| line.trim().contains('\r')).map(|index| index + 1)
}

/// Reads and decodes the file at a configured path.
///
/// # Errors
/// As for [`paths::open`] and [`read`].
pub fn read_file(path: &Path, bytes_max: u64) -> io::Result<String> {
    read(paths::open(path)?, bytes_max)
}

/// Returns the secret in a file that holds one: the first line that is not blank, without the white space around it.
#[must_use]
pub fn first_line(text: &str) -> &str {
    text.trim_start().lines().next().unwrap_or_default().trim_end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_and_line_endings_change_nothing() {
        let windows = "\u{feff}a = \u{fc}\r\nb\r\n";
        let little_endian: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<u8> = windows.encode_utf16().flat_map(u16::to_be_bytes).collect();

        for bytes in [windows.as_bytes(), &little_endian, &big_endian] {
            assert_eq!(read(bytes, 100).unwrap(), "a = \u{fc}\nb\n");
        }
        assert_eq!(first_line("\n secret \n# note"), "secret");
    }

    #[test]
    fn lone_carriage_return_ends_a_line() {
        let mixed = b"a\r\n# b\rc\r\rd\n";
        assert_eq!(decode(mixed).unwrap(), "a\n# b\nc\n\nd\n");
        assert_eq!(decode_lossy(mixed), "a\n# b\nc\n\nd\n");
        assert_eq!(decode(b"a\rb\r\xff"), Err(InvalidText { line: 3 }));

        assert_eq!(hidden_line_ending(&read_verbatim(&mixed[..], 100).unwrap()), Some(2));
        assert_eq!(hidden_line_ending("\ra\r\r\nb\r"), None);
    }

    #[test]
    fn invalid_or_long_text_is_refused() {
        assert_eq!(decode(b"a\r\n\r\ncaf\xe9\n\xff"), Err(InvalidText { line: 3 }));
        assert_eq!(decode_lossy(b"caf\xe9"), "caf\u{fffd}");
        assert_eq!(read(&b"abc"[..], 2).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
