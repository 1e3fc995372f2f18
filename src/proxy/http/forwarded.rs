//! Reads what trusted proxies say about the original client: its address, and whether it has used HTTPS.
//!
//! This module does no I/O.

use std::net::{IpAddr, SocketAddr};

use crate::http::head::Field;
use crate::http::names::{FieldKind, field_kind, tokens};

/// Maximum length of a forwarded `X-Forwarded-For`: enough for about 30 proxies in a row.
const FORWARDED_FOR_BYTES_MAX: usize = 1024;

/// Returns the original client of a request from `peer`. Appends `peer` to the addresses in all lines of
/// `X-Forwarded-For`, and takes the rightmost address that is not a trusted proxy.
///
/// Each proxy appends the address that it sees, so a client can forge only entries to the left of its own. The search
/// also stops at an entry that is not an address, such as `unknown`, and at the beginning of the list. The result is
/// then the last trusted proxy that was visited. An IPv4-mapped IPv6 address is returned as IPv4.
pub(crate) fn client_address(peer: IpAddr, fields: &[Field<'_>], is_trusted: impl Fn(IpAddr) -> bool) -> IpAddr {
    let mut entries = entries_from_the_right(fields).map(parse_address);
    let mut client = peer.to_canonical();

    while is_trusted(client)
        && let Some(Some(previous_hop)) = entries.next()
    {
        client = previous_hop;
    }

    client
}

/// Joins all lines of `X-Forwarded-For` into one. A list that is too long is truncated on the left, where the entries
/// are that a client can forge.
pub(super) fn addresses(fields: &[Field<'_>]) -> Vec<u8> {
    let mut bytes = 0;
    let fits = |entry: &&[u8]| {
        bytes += entry.len() + ", ".len();
        bytes <= FORWARDED_FOR_BYTES_MAX
    };

    let mut entries: Vec<&[u8]> = entries_from_the_right(fields).take_while(fits).collect();
    entries.reverse();
    entries.join(&b", "[..])
}

fn entries_from_the_right<'b>(fields: &[Field<'b>]) -> impl Iterator<Item = &'b [u8]> {
    let lines = fields.iter().rev().filter(|field| field_kind(field.name) == FieldKind::XForwardedFor);
    let entries = lines.flat_map(|field| field.value.rsplit(|byte| *byte == b','));
    entries.map(<[u8]>::trim_ascii).filter(|entry| !entry.is_empty())
}

/// Parses an address with or without a port, such as `192.0.2.1:4711`, `2001:db8::1` or `[2001:db8::1]`.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?;
    let bare = text.strip_circumfix('[', ']').unwrap_or(text);
    let address = bare.parse().or_else(|_| text.parse().map(|address: SocketAddr| address.ip()));
    Some(address.ok()?.to_canonical())
}

/// Returns whether the original client has used TLS, or `None` if no header says so either way.
///
/// `X-Forwarded-Proto` takes precedence, followed by `proto` in `Forwarded` (RFC 7239), and then `X-Forwarded-Ssl`. Of
/// a list, the first entry is used, because the proxy closest to the client has written it.
pub(crate) fn has_used_tls(fields: &[Field<'_>]) -> Option<bool> {
    let first = |name: &str| {
        fields.iter().filter(|field| field.name.eq_ignore_ascii_case(name)).find_map(|field| tokens(field.value).next())
    };
    let forwarded_proto = || first("forwarded")?.split(|byte| *byte == b';').find_map(proto_parameter);
    let value = first("x-forwarded-proto").or_else(forwarded_proto).or_else(|| first("x-forwarded-ssl"))?;

    let is_one_of = |words: [&str; 3]| words.iter().any(|word| value.eq_ignore_ascii_case(word.as_bytes()));
    if is_one_of(["https", "wss", "on"]) {
        Some(true)
    } else if is_one_of(["http", "ws", "off"]) {
        Some(false)
    } else {
        None
    }
}

/// Returns the value of a parameter of `Forwarded` without quotes, if its name is `proto`.
fn proto_parameter(parameter: &[u8]) -> Option<&[u8]> {
    let (name, value) = parameter.trim_ascii().split_at_checked("proto=".len())?;
    let unquoted = value.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
    name.eq_ignore_ascii_case(b"proto=").then_some(unquoted.unwrap_or(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields<'b>(name: &'b str, lines: &'b str) -> Vec<Field<'b>> {
        lines.split('|').map(|line| Field { name, value: line.as_bytes() }).collect()
    }

    #[test]
    fn client_is_the_last_untrusted_address() {
        let client = |peer: &str, lines: &str| {
            let is_trusted = |address: IpAddr| address.to_string().starts_with("10.");
            client_address(peer.parse().unwrap(), &fields("X-Forwarded-For", lines), is_trusted).to_string()
        };

        for (lines, expected) in [
            ("", "10.0.0.6"),
            ("198.51.100.1, 203.0.113.7, 10.0.0.5", "203.0.113.7"),
            ("198.51.100.1|203.0.113.7,,\t10.0.0.4||10.0.0.5", "203.0.113.7"),
            ("10.0.0.4, 10.0.0.5", "10.0.0.4"),
            ("203.0.113.7:4711, 10.0.0.5:80", "203.0.113.7"),
            ("2001:DB8:0::1", "2001:db8::1"),
            ("[2001:db8::1]", "2001:db8::1"),
            ("[2001:db8::1]:4711", "2001:db8::1"),
            ("::ffff:203.0.113.7, [::ffff:10.0.0.5]:80", "203.0.113.7"),
            ("<b>, 203.0.113.7", "203.0.113.7"),
            ("198.51.100.1, unknown, 10.0.0.5", "10.0.0.5"),
            ("198.51.100.1, 203.0.113.7 x", "10.0.0.6"),
        ] {
            assert_eq!(client("::ffff:10.0.0.6", lines), expected, "{lines}");
            assert_eq!(client("192.0.2.1", lines), "192.0.2.1", "{lines}");
        }
    }

    #[test]
    fn long_list_keeps_its_end() {
        let lines = format!("{}203.0.113.7|10.0.0.5", "1.1.1.1,".repeat(200));
        let list = String::from_utf8(addresses(&fields("x-forwarded-for", &lines))).unwrap();
        assert!(list.starts_with("1.1.1.1, ") && list.ends_with("1.1.1.1, 203.0.113.7, 10.0.0.5"), "{list}");
        assert!(list.len() <= FORWARDED_FOR_BYTES_MAX);
    }

    #[test]
    fn each_way_to_say_https_counts() {
        for (name, lines, expected) in [
            ("X-Forwarded-Proto", "https", Some(true)),
            ("X-Forwarded-Proto", "WSS", Some(true)),
            ("X-Forwarded-Proto", "https,http", Some(true)),
            ("X-Forwarded-Proto", "|https|http", Some(true)),
            ("X-Forwarded-Proto", "ws, https", Some(false)),
            ("X-Forwarded-Proto", "gopher", None),
            ("Forwarded", "for=192.0.2.1; Proto=\"https\", proto=http", Some(true)),
            ("Forwarded", "for=192.0.2.1, proto=https", None),
            ("X-Forwarded-Ssl", "on", Some(true)),
            ("X_Forwarded_Proto", "https", None),
        ] {
            assert_eq!(has_used_tls(&fields(name, lines)), expected, "{name}: {lines}");
        }

        let both = [fields("Forwarded", "proto=https"), fields("X-Forwarded-Proto", "http")].concat();
        assert_eq!(has_used_tls(&both), Some(false));
    }
}
