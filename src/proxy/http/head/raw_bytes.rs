//! Targets with bytes that are not UTF-8, as old clients send them in Latin-1 or Shift JIS.
//!
//! HTTP/1 backends get the query unchanged. Logs, redirects and HTTP/2 need valid UTF-8, so they get these bytes
//! percent-encoded. A path is always encoded: some servers strip a raw 0x85 or 0xA0 as white space, and would then
//! serve a different path from the one that was routed. This module does no I/O.

use std::borrow::Cow;

use memchr::memchr;

/// Returns `bytes` as text. Bytes that are not UTF-8 are percent-encoded.
pub(crate) fn escape(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Cow::Borrowed(text);
    }

    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("%{byte:02X}")));
    }
    Cow::Owned(text)
}

/// Returns a copy of a complete or partial request head in which the target is percent-encoded. Also returns the
/// original query with its `?`, or an empty slice if there is no query. Returns `None` if the target is valid UTF-8 or
/// incomplete.
pub(super) fn escape_target(head: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (method, rest) = head.split_at(memchr(b' ', head)? + 1);
    let (target, rest) = rest.split_at(memchr(b' ', rest)?);

    let Cow::Owned(escaped) = escape(target) else { return None };
    let query = target.get(memchr(b'?', target).unwrap_or(target.len())..)?;
    Some(([method, escaped.as_bytes(), rest].concat(), query))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_target_is_encoded() {
        let (head, query) = escape_target(b"GET /\xa0\xc3\xa4?q=\xe4?\xc3 HTTP/1.1\r\nA: \xe4\r\n").unwrap();
        assert_eq!(head, b"GET /%A0\xc3\xa4?q=%E4?%C3 HTTP/1.1\r\nA: \xe4\r\n");
        assert_eq!(query, b"?q=\xe4?\xc3");

        assert_eq!(escape_target(b"G\xe4T /\xc3\xa4 HTTP/1.1\r\nA: \xe4\r\n"), None);
    }
}
