//! Parses and validates the host of a request (`Host` or `:authority`). This module does no I/O.

use std::borrow::Cow;
use std::net::Ipv6Addr;

use memchr::memchr;

use crate::http::head::fields::parse_decimal;

/// Maximum length of a host name. Names have at most 253 bytes, IPv6 addresses in brackets fewer.
const HOST_BYTES_MAX: usize = 255;

/// The host of a request: `name`, `name:port`, or an IPv6 address in brackets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Host<'b> {
    field: &'b [u8],
    name_bytes: usize,
}

impl<'b> Host<'b> {
    /// The host of a request without a `Host` header, which HTTP/1.0 allows. Only applications without domains serve
    /// it.
    pub(super) const UNNAMED: Self = Self { field: b"127.0.0.1", name_bytes: 9 };

    /// Parses a host with an optional port. Returns `None` if it is invalid.
    pub(crate) fn read(field: &'b [u8]) -> Option<Self> {
        let is_address = field.first() == Some(&b'[');
        let name_bytes = if is_address {
            memchr(b']', field)? + 1
        } else {
            // A simple loop is faster than `memchr` here, since names are short.
            field.iter().position(|byte| *byte == b':').unwrap_or(field.len())
        };
        let (name, port) = field.split_at_checked(name_bytes)?;

        let is_port = match port {
            [] | [b':'] => true,
            [b':', digits @ ..] => parse_decimal(digits).is_some_and(|port| port <= u64::from(u16::MAX)),
            _ => false,
        };

        let name = name.strip_suffix(b".").unwrap_or(name);
        let is_name = if is_address { is_address_in_brackets(name) } else { is_host_name(name) };
        let is_valid = is_port && is_name && name.len() <= HOST_BYTES_MAX;
        is_valid.then_some(Self { field, name_bytes: name.len() })
    }

    /// Returns the host as the client has sent it, including the port.
    pub(crate) fn field(&self) -> &'b [u8] {
        self.field
    }

    /// Returns the name in lower case.
    pub(crate) fn name(&self) -> Cow<'b, str> {
        lower_case(&self.field[..self.name_bytes]).unwrap_or_default()
    }

    /// Returns the length of the host name at the start of [`Self::field`], without the port and a final dot.
    pub(crate) fn name_bytes(&self) -> usize {
        self.name_bytes
    }
}

/// Returns a host name in lower case. Copies it only if it has capital letters. Returns `None` if it is not UTF-8.
pub(crate) fn lower_case(name: &[u8]) -> Option<Cow<'_, str>> {
    let name = std::str::from_utf8(name).ok()?;
    let is_lower = !name.bytes().any(|byte| byte.is_ascii_uppercase());
    Some(if is_lower { name.into() } else { name.to_ascii_lowercase().into() })
}

/// Whether a name consists of non-empty labels with letters, digits, `-` and `_`.
fn is_host_name(name: &[u8]) -> bool {
    let mut last = b'.';
    let has_valid_bytes = name.iter().all(|&byte| {
        let previous = std::mem::replace(&mut last, byte);
        byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_') || (byte == b'.' && previous != b'.')
    });

    has_valid_bytes && last != b'.'
}

fn is_address_in_brackets(name: &[u8]) -> bool {
    let address = name.strip_prefix(b"[").and_then(|rest| rest.strip_suffix(b"]"));
    let address = address.and_then(|address| std::str::from_utf8(address).ok());
    address.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
}
