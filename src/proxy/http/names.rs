//! Classifies headers by name: hop-by-hop, forwarding and framing headers, and lookalikes that could smuggle a request.
//!
//! This module does no I/O.

use memchr::memchr;
use scrimp_model::app::is_identity_header;

/// How a proxy treats a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldKind {
    Authorization,
    /// Lists the proxies that have forwarded a request (`CDN-Loop`, RFC 8586).
    CdnLoop,
    Connection,
    ContentLength,
    ContentType,
    Date,
    Expect,
    Host,
    Te,
    TransferEncoding,
    Upgrade,
    XForwardedFor,
    XForwardedHost,
    XForwardedProto,
    /// The id of a request. The proxy adds it if it is missing.
    XRequestId,
    /// Concerns a single connection and is never forwarded, even if `Connection` does not list it (RFC 9110, 7.6.1).
    HopByHop,
    /// A header from which some backends read the original client's address or identity, such as `Forwarded` or
    /// `X-Real-IP`. A client could forge it.
    Forwarded,
    /// A name that some backends mistake for a header that the proxy sets or removes. For example, CGI does not
    /// distinguish `Content_Length` from `Content-Length`.
    Lookalike,
    /// Is forwarded even if `Connection` lists it, because a client must not be able to make the proxy remove it.
    Protected,
    Other,
}

impl FieldKind {
    /// Whether the proxy never changes or removes such a header.
    fn is_always_forwarded(self) -> bool {
        matches!(self, Self::Authorization | Self::ContentType | Self::Protected)
    }
}

/// The name of a header that needs special treatment.
struct Name {
    key: (u64, u64),
    name: &'static [u8],
    kind: FieldKind,
}

impl Name {
    const fn new(name: &'static [u8], kind: FieldKind) -> Self {
        Self { key: key(name), name, kind }
    }
}

/// Returns the first and the last 8 bytes of a name, with the ASCII case bit set in each byte. Comparing these keys is
/// faster than comparing names byte by byte.
///
/// Two names of the same length with at most [`KEY_BYTES`] bytes are equal if their keys are. The exceptions do not
/// occur in [`NAMES`]: names of three bytes, and names with `^` or `~`, which differ only in the case bit.
const fn key(name: &[u8]) -> (u64, u64) {
    const CASE: u64 = 0x2020_2020_2020_2020;

    let (first, last) = if let (Some(first), Some(last)) = (name.first_chunk::<8>(), name.last_chunk::<8>()) {
        (u64::from_le_bytes(*first), u64::from_le_bytes(*last))
    } else if let (Some(first), Some(last)) = (name.first_chunk::<4>(), name.last_chunk::<4>()) {
        (u32::from_le_bytes(*first) as u64, u32::from_le_bytes(*last) as u64)
    } else if let [first, .., last] = name {
        (*first as u64, *last as u64)
    } else {
        (0, 0)
    };

    (first | CASE, last | CASE)
}

/// Header names up to this length are fully covered by their first and last 8 bytes, so comparing those is enough.
const KEY_BYTES: usize = 16;

/// The HTTP header names that the proxy treats specially, grouped by length: `NAMES[n]` has the names of `n` bytes.
static NAMES: [&[Name]; 20] = [
    &[],
    &[],
    &[Name::new(b"te", FieldKind::Te)],
    &[],
    &[Name::new(b"host", FieldKind::Host), Name::new(b"date", FieldKind::Date)],
    // `Proxy` is removed because CGI programs receive it as `HTTP_PROXY`, and would send their own requests to the
    // proxy that a client has chosen.
    &[Name::new(b"proxy", FieldKind::HopByHop)],
    &[Name::new(b"expect", FieldKind::Expect), Name::new(b"cookie", FieldKind::Protected)],
    &[Name::new(b"upgrade", FieldKind::Upgrade)],
    &[Name::new(b"cdn-loop", FieldKind::CdnLoop)],
    &[
        Name::new(b"forwarded", FieldKind::Forwarded),
        Name::new(b"x-real-ip", FieldKind::Forwarded),
        Name::new(b"path_info", FieldKind::HopByHop),
    ],
    &[
        Name::new(b"connection", FieldKind::Connection),
        Name::new(b"keep-alive", FieldKind::HopByHop),
        Name::new(b"set-cookie", FieldKind::Protected),
    ],
    // gunicorn strips the value of a `script_name` header from the path, so a client could use it to bypass a path
    // rule. gunicorn also trusts a `path_info` header. The proxy removes both, as if they were hop-by-hop.
    &[Name::new(b"script_name", FieldKind::HopByHop)],
    &[Name::new(b"content-type", FieldKind::ContentType), Name::new(b"x-request-id", FieldKind::XRequestId)],
    &[Name::new(b"authorization", FieldKind::Authorization)],
    &[Name::new(b"content-length", FieldKind::ContentLength)],
    &[Name::new(b"x-forwarded-for", FieldKind::XForwardedFor)],
    &[Name::new(b"x-forwarded-host", FieldKind::XForwardedHost), Name::new(b"proxy-connection", FieldKind::HopByHop)],
    &[
        Name::new(b"x-forwarded-proto", FieldKind::XForwardedProto),
        Name::new(b"transfer-encoding", FieldKind::TransferEncoding),
    ],
    &[Name::new(b"proxy-authenticate", FieldKind::HopByHop)],
    &[Name::new(b"proxy-authorization", FieldKind::HopByHop)],
];

/// Returns how the header with this name must be treated. The name must be a valid token.
#[inline(always)]
pub(crate) fn field_kind(name: &str) -> FieldKind {
    let name = name.as_bytes();
    let key = key(name);

    for other in NAMES.get(name.len()).copied().unwrap_or_default() {
        if other.key == key && (name.len() <= KEY_BYTES || name.eq_ignore_ascii_case(other.name)) {
            return other.kind;
        }
    }

    match name.first().map_or(0, u8::to_ascii_lowercase) {
        // A name whose first and third letters are `r` and `m` may be an identity header such as `Remote-User`.
        b'r' if name.get(2).is_some_and(|third| third.eq_ignore_ascii_case(&b'm')) => kind_by_likeness(name),
        // Fast path: a name with one of these first letters cannot be a respelling, such as `X_Real_IP`, of a header
        // that the proxy sets or removes.
        b'a' | b'b' | b'd'..=b'j' | b'l'..=b'o' | b'q'..=b's' | b'u'..=b'w' | b'y' | b'z' => FieldKind::Other,
        _ => kind_by_likeness(name),
    }
}

/// Classifies a name that is not in [`NAMES`], but may resemble one that is. Not inlined, because that would slow down
/// [`field_kind`] for all names.
#[inline(never)]
fn kind_by_likeness(name: &[u8]) -> FieldKind {
    if is_forwarded(name) || is_identity_header(name) {
        FieldKind::Forwarded
    } else if is_respelled(name) || (name.len() > 12 && is_lookalike(name)) {
        FieldKind::Lookalike
    } else {
        FieldKind::Other
    }
}

/// Whether a name begins with `X-Forwarded-`, with any punctuation.
fn is_forwarded(name: &[u8]) -> bool {
    begins_like(name, b"x-forwarded-")
}

/// Whether a name differs only in its punctuation from a header that the proxy sets or removes.
fn is_respelled(name: &[u8]) -> bool {
    let others = NAMES.get(name.len()).copied().unwrap_or_default();
    others.iter().any(|other| begins_like(name, other.name) && !other.kind.is_always_forwarded())
}

/// Whether `name` begins with `wanted`, ignoring case and letting any punctuation match a `-`. CGI, WSGI and PHP cannot
/// tell such names apart, because they turn `-`, `.` and other punctuation into `_`.
fn begins_like(name: &[u8], wanted: &[u8]) -> bool {
    let is_same = |(byte, wanted): (&u8, &u8)| match wanted {
        b'-' => !byte.is_ascii_alphanumeric(),
        _ => byte.to_ascii_lowercase() == *wanted,
    };
    name.len() >= wanted.len() && name.iter().zip(wanted).all(is_same)
}

/// Whether some backends could take a name for `Content-Length` or `Transfer-Encoding`. Examples are `Content_Length`,
/// `Transfer--Encoding`, `TransferXEncoding`, `-Content-Length` and `Content-Lengt#`: a careless parser may ignore
/// everything except letters and digits, or the byte between the two words, or accept a symbol in place of a letter.
fn is_lookalike(name: &[u8]) -> bool {
    let leading_symbols = name.iter().take_while(|byte| !byte.is_ascii_alphanumeric()).count();
    let name = name.get(leading_symbols..).unwrap_or_default();

    match name.first() {
        Some(b'c' | b'C') => is_like(name, b"content", b"length"),
        Some(b't' | b'T') => is_like(name, b"transfer", b"encoding"),
        _ => false,
    }
}

/// Whether a careless parser could mistake `name`, which begins with a letter, for the header `first-second`.
fn is_like(name: &[u8], first: &[u8], second: &[u8]) -> bool {
    // Match a name that differs only in bytes other than letters and digits.
    let letters = name.iter().filter(|byte| byte.is_ascii_alphanumeric()).map(u8::to_ascii_lowercase);
    if letters.eq(first.iter().chain(second).copied()) {
        return true;
    }

    // Also match if any byte replaces the hyphen, as in `TransferXEncoding`, or if the end of the name is cut off or
    // replaced by symbols, as in `Content-Lengt#`.
    let mut rest = skip_common(name, first);
    let has_first_word = rest.len() + first.len() == name.len();
    if has_first_word {
        let separator_bytes = 1 + rest.iter().skip(1).take_while(|byte| !byte.is_ascii_alphanumeric()).count();
        rest = skip_common(rest.get(separator_bytes..).unwrap_or_default(), second);
    }

    !rest.iter().any(u8::is_ascii_alphanumeric)
}

/// Returns `name` without the prefix that it shares with `word`, ignoring case.
fn skip_common<'a>(name: &'a [u8], word: &[u8]) -> &'a [u8] {
    let same = name.iter().zip(word).take_while(|(byte, wanted)| byte.eq_ignore_ascii_case(wanted)).count();
    name.get(same..).unwrap_or_default()
}

/// Whether a byte may appear in a token, such as a method or the name of a header (RFC 9110, 5.6.2).
pub(crate) fn is_token_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

/// Whether a byte may appear in the value of a header (RFC 9110, 5.5).
pub(crate) fn is_value_byte(byte: u8) -> bool {
    byte == b'\t' || (byte >= b' ' && byte != 0x7f)
}

/// Whether a byte is a space or a tab, the only white space within a line.
pub(crate) fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// Removes spaces and tabs at both ends.
pub(crate) fn trim_blanks(text: &[u8]) -> &[u8] {
    let text = &text[text.iter().take_while(|byte| is_blank(**byte)).count()..];
    &text[..text.len() - text.iter().rev().take_while(|byte| is_blank(**byte)).count()]
}

/// Iterates over the members of a comma-separated list. Skips empty ones.
pub(crate) fn tokens(mut list: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        while !list.is_empty() {
            let (member, rest) = list.split_at(memchr(b',', list).unwrap_or(list.len()));
            list = rest.get(1..).unwrap_or_default();
            if !member.trim_ascii().is_empty() {
                return Some(member.trim_ascii());
            }
        }
        None
    })
}

/// Whether a value of `Authorization` or `WWW-Authenticate` uses a scheme that authenticates the connection instead of
/// the request, such as NTLM.
pub(crate) fn has_connection_scheme(value: &[u8]) -> bool {
    const SCHEMES: [&[u8]; 4] = [b"ntlm", b"negotiate", b"nego2", b"kerberos"];
    tokens(value).any(|entry| SCHEMES.iter().any(|scheme| begins_like(entry, scheme)))
}

/// Whether a content type is that of a remote procedure call whose response may be a stream: gRPC, gRPC-Web or Connect.
pub(crate) fn is_streaming_call(content_type: &[u8]) -> bool {
    begins_like(content_type, b"application/grpc") || begins_like(content_type, b"application/connect+")
}

/// Whether a header may appear in trailers. Headers that frame, route or authorize a message may not, nor those that a
/// receiver needs before it reads the body (RFC 9110, 6.5.1).
pub(crate) fn may_trail(name: &str) -> bool {
    const NEVER: [&str; 28] = [
        "age",
        "allow",
        "cache-control",
        "content-encoding",
        "content-location",
        "content-range",
        "content-type",
        "expires",
        "if-match",
        "if-modified-since",
        "if-none-match",
        "if-range",
        "if-unmodified-since",
        "location",
        "max-forwards",
        "pragma",
        "proxy-authentication-info",
        "range",
        "referer",
        "retry-after",
        "trailer",
        "vary",
        "via",
        "warning",
        "www-authenticate",
        "authentication-info",
        "alt-svc",
        "content-disposition",
    ];

    field_kind(name) == FieldKind::Other && !NEVER.iter().any(|never| name.eq_ignore_ascii_case(never))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn each_name_is_found_by_its_length_and_key() {
        for (length, names) in NAMES.iter().enumerate() {
            for Name { name, kind, .. } in *names {
                let name = std::str::from_utf8(name).unwrap();
                if name.contains('-') && !kind.is_always_forwarded() {
                    for mark in "!#$%&'*+.^_`|~".chars() {
                        let other = name.replacen('-', &mark.to_string(), 1);
                        assert_matches!(field_kind(&other), FieldKind::Lookalike | FieldKind::Forwarded, "{other}");
                    }
                }

                assert_eq!((name.len(), field_kind(&name.to_uppercase())), (length, *kind), "{name}");
                for at in 0..length {
                    let other = format!("{}j{}", &name[..at], &name[at + 1..]);
                    assert_ne!(field_kind(&other), *kind, "{other}");
                }
            }
        }
    }

    #[test]
    fn empty_list_members_are_skipped() {
        let read = |list: &'static str| {
            tokens(list.as_bytes()).map(|token| str::from_utf8(token).unwrap()).collect::<Vec<_>>()
        };

        assert_eq!(read(" a ,, b\t,c,"), ["a", "b", "c"]);
        assert!(read(" , ,").is_empty() && read("").is_empty());
    }
}
