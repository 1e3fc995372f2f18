//! The error response for clients that send plain HTTP to an HTTPS port. This module does no I/O.

use scrimp_model::name::{Hostname, Port};

/// Whether `bytes` may be the start of a plain HTTP request. Methods begin with a capital letter, and TLS records do
/// not.
pub(super) fn is_http(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(u8::is_ascii_uppercase)
}

/// Returns the complete 400 response for a plain HTTP request that begins with the bytes in `request`.
pub(super) fn page(request: &[u8], port: Port, has_certificates: bool) -> Vec<u8> {
    let url = match (host(request), port.get()) {
        (None, _) => "https://".to_owned(),
        (Some(host), 443) => format!("https://{host}/"),
        (Some(host), port) => format!("https://{host}:{port}/"),
    };

    let text = if has_certificates {
        format!("400: this port speaks HTTPS, and the request came without TLS: use {url}\n")
    } else {
        "400: this port is for HTTPS, and the balancer has no certificate yet: scrimp status says what to do\n"
            .to_owned()
    };

    format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{text}",
        text.len()
    )
    .into_bytes()
}

/// Returns the host in the request's `Host` header, if it is a valid host name.
fn host(request: &[u8]) -> Option<Hostname> {
    let mut fields = request.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let value = fields.find_map(|field| {
        let (name, value) = field.split_at_checked("host:".len())?;
        name.eq_ignore_ascii_case(b"host:").then_some(value)
    })?;

    let value = std::str::from_utf8(value.trim_ascii()).ok()?;
    value.split(':').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(request: &str, port: u16) -> String {
        String::from_utf8(page(request.as_bytes(), Port::new(port).unwrap(), true)).unwrap()
    }

    #[test]
    fn fix_names_only_valid_hosts() {
        let ends = |request, port, end: &str| {
            let text = response(request, port);
            assert!(text.ends_with(&format!("use {end}\n")), "{text}");
        };

        ends("GET / HTTP/1.1\r\nHost: Shop.example\r\n\r\n", 443, "https://shop.example/");
        ends("GET / HTTP/1.1\r\nA: b\r\nhOST:shop.example:8443\r\n", 8443, "https://shop.example:8443/");
        ends("GET / HTTP/1.1\r\nHost: <script>\r\n\r\n", 443, "https://");
        ends("GET / HTTP/1.1\r\nHost: a\x1b[2J\r\n\r\n", 443, "https://");
        ends("GET", 443, "https://");
    }

    #[test]
    fn content_length_is_correct() {
        let text = response("GET / HTTP/1.1\r\n\r\n", 443);
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("content-length: {}\r\n", body.len())), "{head}");
    }
}
