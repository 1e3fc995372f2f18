//! Request ids (`X-Request-Id`), which correlate the logs of the balancer and of the application.

use crate::http::head::Field;
use crate::http::names::{FieldKind, field_kind};

/// The header that carries the id to the backend and to the client.
pub(crate) const REQUEST_ID: &str = "x-request-id";
/// Maximum length of the id of another proxy.
const BYTES_MAX: usize = 64;

/// The id of a request.
#[derive(Debug, Clone)]
pub(crate) enum RequestId {
    /// A random number in hexadecimal digits.
    New([u8; 16]),
    /// The id that a trusted proxy has chosen.
    Given(Box<str>),
}

impl RequestId {
    /// Returns the `X-Request-Id` of a trusted proxy if that is a short word. Other clients could use the id of another
    /// request, or inject text into the log, so their requests get a new one.
    pub(crate) fn of(fields: &[Field<'_>], is_trusted: bool) -> Self {
        let is_word_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
        let is_word = |id: &&[u8]| (1..=BYTES_MAX).contains(&id.len()) && id.iter().all(is_word_byte);
        let given = || fields.iter().find(|field| field_kind(field.name) == FieldKind::XRequestId);
        let given = if is_trusted { given().map(|field| field.value).filter(is_word) } else { None };
        match given.and_then(|id| std::str::from_utf8(id).ok()) {
            Some(id) => Self::Given(id.into()),
            None => Self::New(hexadecimal(fastrand::u64(..))),
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        std::str::from_utf8(self.as_bytes()).unwrap_or_default()
    }

    /// Returns the id without the check for UTF-8 that [`Self::as_str`] needs.
    pub(crate) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::New(digits) => digits,
            Self::Given(id) => id.as_bytes(),
        }
    }
}

fn hexadecimal(number: u64) -> [u8; 16] {
    let mut digits = [0; 16];
    for (at, digit) in digits.iter_mut().enumerate() {
        *digit = b"0123456789abcdef"[(number >> (60 - 4 * at) & 15) as usize];
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_words_of_trusted_proxies_are_kept() {
        let id = |value: &str, is_trusted| {
            let fields = [Field { name: "X-Request-ID", value: value.as_bytes() }];
            RequestId::of(&fields, is_trusted).as_str().to_owned()
        };
        assert_eq!(id("f47ac10b-58cc.4372_a567", true), "f47ac10b-58cc.4372_a567");
        for (value, is_trusted) in [("abc", false), ("", true), ("a b", true), ("<b>", true), (&"a".repeat(65), true)] {
            let new = id(value, is_trusted);
            assert!(new.len() == 16 && new.bytes().all(|byte| byte.is_ascii_hexdigit()), "{value}: {new}");
        }
        assert_ne!(id("", true), id("", true));
    }

    #[test]
    fn number_has_16_digits() {
        for number in [0, 0x0123_4567_89ab_cdef, u64::MAX] {
            assert_eq!(hexadecimal(number), *format!("{number:016x}").as_bytes());
        }
    }
}
