//! Request ids (`X-Request-Id`), which correlate the logs of the balancer and of the application.
//!
//! The proxy never changes an existing header, because the client or the application may have signed it. It adds the
//! header only to messages that have none. The exception is a request that fills the cache.

/// The header that carries the id to the backend and to the client.
pub(crate) const REQUEST_ID: &str = "x-request-id";

/// Maximum length of an id that the proxy adopts.
const BYTES_MAX: usize = 64;

/// The id of a request in the log and in error pages.
#[derive(Debug, Clone)]
pub(crate) enum RequestId {
    /// A random number in hexadecimal digits.
    New([u8; 16]),
    /// The id that the client has sent.
    Given(Box<str>),
}

impl RequestId {
    pub(crate) fn random() -> Self {
        Self::New(hexadecimal(fastrand::u64(..)))
    }

    /// Replaces this id with the client's, if that has at most 64 letters, digits, `-`, `_` and `.`. Other characters
    /// could inject text into a log line or an error page.
    pub(crate) fn adopt(&mut self, given: &[u8]) {
        let is_word_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
        if (1..=BYTES_MAX).contains(&given.len()) && given.iter().all(is_word_byte) {
            *self = Self::Given(String::from_utf8_lossy(given).into());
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
    fn only_short_words_are_adopted() {
        let id = |value: &str| {
            let mut id = RequestId::random();
            id.adopt(value.as_bytes());
            id.as_str().to_owned()
        };

        assert_eq!(id("f47ac10b-58cc.4372_a567"), "f47ac10b-58cc.4372_a567");
        for value in ["", "a b", "<b>", &"a".repeat(65)] {
            let new = id(value);
            assert!(new.len() == 16 && new.bytes().all(|byte| byte.is_ascii_hexdigit()), "{value}: {new}");
        }

        assert_ne!(id(""), id(""));
    }

    #[test]
    fn number_has_16_digits() {
        for number in [0, 0x0123_4567_89ab_cdef, u64::MAX] {
            assert_eq!(hexadecimal(number), *format!("{number:016x}").as_bytes());
        }
    }
}
