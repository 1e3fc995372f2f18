//! The lines `KEY VALUE` with which a parcel or a request begins. This module does no I/O.

use std::fmt::Display;
use std::str::FromStr;

/// Maximum size of a header. Most of it is for the digests that a list of deployers keeps.
pub(super) const HEADER_BYTES_MAX: usize = 160 * 1024;

/// Maximum size of a value.
const VALUE_BYTES_MAX: usize = 8 * 1024;

/// Maximum size of a key.
const KEY_BYTES_MAX: usize = 32;

/// The start of the keys that a reader may skip.
const OPTIONAL_PREFIX: &str = "x-";

/// Why a header is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHeader {
    /// The first line is not this one.
    #[error("the data does not begin with `{0}`: use the deploy script of this version of scrimp")]
    Format(&'static str),
    /// No empty line comes in time.
    #[error("the header does not end within {HEADER_BYTES_MAX} bytes")]
    Unterminated,
    /// The line with this number is malformed.
    #[error("line {0} of the header is not a key and a value of at most {VALUE_BYTES_MAX} bytes of printable UTF-8")]
    Line(usize),
    /// A required key is absent.
    #[error("the header has no {0}")]
    Missing(&'static str),
    /// A key has several lines.
    #[error("the header has {0} twice")]
    Repeated(&'static str),
    /// A key is unknown, and must not be skipped.
    #[error("the header has the unknown key {0}: upgrade scrimp on this machine")]
    Unknown(String),
    /// A key has a bad value.
    #[error("{key} is not valid: {reason}")]
    Value {
        /// The key.
        key: &'static str,
        /// What is wrong with its value.
        reason: String,
    },
}

/// The lines of a header that no reader has taken yet.
pub struct Header<'a>(Vec<(&'a str, &'a str)>);

/// Returns the position after the first empty line.
pub(super) fn end_of_header(bytes: &[u8]) -> Option<usize> {
    bytes.array_windows().position(|pair| pair == b"\n\n").map(|start| start + 2)
}

impl<'a> Header<'a> {
    /// Parses the header with which `bytes` begin, and returns it with the rest. Its first line must be `format`.
    pub(super) fn parse(bytes: &'a [u8], format: &'static str) -> Result<(Self, &'a [u8]), InvalidHeader> {
        if !bytes.strip_prefix(format.as_bytes()).is_some_and(|rest| rest.starts_with(b"\n")) {
            return Err(InvalidHeader::Format(format));
        }
        let end = end_of_header(bytes).filter(|end| *end <= HEADER_BYTES_MAX).ok_or(InvalidHeader::Unterminated)?;

        let lines = bytes[..end - 2].split(|byte| *byte == b'\n').zip(1..).skip(1);
        let fields = lines.map(|(line, number)| parse_line(line).ok_or(InvalidHeader::Line(number)));
        Ok((Self(fields.collect::<Result<_, _>>()?), &bytes[end..]))
    }

    /// Takes all values of `key`.
    pub(super) fn all<T: FromStr<Err: Display>>(&mut self, key: &'static str) -> Result<Vec<T>, InvalidHeader> {
        let values = self.0.extract_if(.., |(name, _)| *name == key).map(|(_, value)| value.parse::<T>());
        values.collect::<Result<_, _>>().map_err(|error| InvalidHeader::value(key, error))
    }

    /// Takes the value of a key that may be absent.
    pub(super) fn optional<T: FromStr<Err: Display>>(&mut self, key: &'static str) -> Result<Option<T>, InvalidHeader> {
        let mut values = self.all(key)?;
        if values.len() > 1 { Err(InvalidHeader::Repeated(key)) } else { Ok(values.pop()) }
    }

    /// Takes the value of a key that must be present.
    pub(super) fn required<T: FromStr<Err: Display>>(&mut self, key: &'static str) -> Result<T, InvalidHeader> {
        self.optional(key)?.ok_or(InvalidHeader::Missing(key))
    }

    /// Refuses the keys that are left, unless a reader may skip them.
    pub(super) fn finish(self) -> Result<(), InvalidHeader> {
        match self.0.iter().find(|(key, _)| !key.starts_with(OPTIONAL_PREFIX)) {
            Some((key, _)) => Err(InvalidHeader::Unknown((*key).to_owned())),
            None => Ok(()),
        }
    }
}

impl InvalidHeader {
    pub(super) fn value(key: &'static str, reason: impl Display) -> Self {
        Self::Value { key, reason: reason.to_string() }
    }
}

fn parse_line(line: &[u8]) -> Option<(&str, &str)> {
    let (key, value) = str::from_utf8(line).ok()?.split_once(' ')?;

    let is_key = (1..=KEY_BYTES_MAX).contains(&key.len())
        && key.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    let is_value = (1..=VALUE_BYTES_MAX).contains(&value.len()) && value.chars().all(|c| c == '\t' || !c.is_control());
    (is_key && is_value).then_some((key, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a header whose only known key is `number`.
    fn read(text: &[u8]) -> Result<(u8, &[u8]), InvalidHeader> {
        let (mut header, rest) = Header::parse(text, "test 1")?;
        let number = header.required("number")?;
        header.finish().map(|()| (number, rest))
    }

    #[test]
    fn only_unknown_keys_with_the_prefix_are_skipped() {
        assert_eq!(read(b"test 1\nx-note a b\nnumber 7\n\n\nnumber 8"), Ok((7, &b"\nnumber 8"[..])));
        assert_eq!(read(b"test 1\nexpires 5\nnumber 7\n\n"), Err(InvalidHeader::Unknown("expires".to_owned())));
        assert_eq!(read(b"test 10\nnumber 7\n\n"), Err(InvalidHeader::Format("test 1")));
    }

    #[test]
    fn malformed_header_is_refused() {
        assert_eq!(read(b"test 1\n\n"), Err(InvalidHeader::Missing("number")));
        assert_eq!(read(b"test 1\nnumber 7\nnumber 7\n\n"), Err(InvalidHeader::Repeated("number")));
        assert_eq!(read(b"test 1\nnumber 7\n"), Err(InvalidHeader::Unterminated));

        let long = format!("x-a {}", "a".repeat(VALUE_BYTES_MAX + 1));
        for line in [&b"number 7\r"[..], b"number", b"number ", b" 7", b"Number 7", b"x-a \xff", long.as_bytes()] {
            assert_eq!(read(&[b"test 1\n", line, b"\n\n"].concat()), Err(InvalidHeader::Line(2)));
        }

        let many = format!("test 1\nnumber 7\n{}\n", "x-a b\n".repeat(HEADER_BYTES_MAX / 6));
        assert_eq!(read(many.as_bytes()), Err(InvalidHeader::Unterminated));
    }
}
