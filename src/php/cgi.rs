//! Translates between HTTP and the variables and headers of CGI (RFC 3875). This module does no I/O.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use http::header::{CONNECTION, CONTENT_TYPE, COOKIE, HOST, TRANSFER_ENCODING};
use http::uri::{Authority, PathAndQuery};
use http::{HeaderName, HeaderValue, Response, StatusCode, request};

use crate::root::Script;

/// Maximum size of a script's response head.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// The CGI variables of a request, as names and values.
type Variables = Vec<(String, Vec<u8>)>;

/// Returns the CGI variables for a request whose body has `length` bytes.
///
/// `X-Real-IP` and `X-Forwarded-Proto` count only from 127.0.0.1, which is where the requests of balancers come from.
/// The client of an internal application comes from 127.0.0.2, and writes all headers itself.
pub(crate) fn variables(request: &request::Parts, length: u64, root: &Path, script: &Script) -> Variables {
    let header = |name: &str| request.headers.get_all(name).iter().next_back()?.to_str().ok();
    let peer = request.extensions.get::<SocketAddr>().map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), SocketAddr::ip);
    let is_from_balancer = peer == Ipv4Addr::LOCALHOST;
    let of_balancer = |name: &str| if is_from_balancer { header(name) } else { None };

    let client = of_balancer("x-real-ip").and_then(|ip| ip.parse().ok()).unwrap_or(peer);
    let is_https = of_balancer("x-forwarded-proto").is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
    let scheme = if is_https { "https" } else { "http" };
    let default_port = if is_https { 443 } else { 80 };
    let host = header(HOST.as_str()).and_then(|host| host.parse::<Authority>().ok());

    let mut variables = Vec::new();
    let mut set = |name: &str, value: &dyn AsRef<[u8]>| variables.push((name.to_owned(), value.as_ref().to_vec()));

    set("GATEWAY_INTERFACE", &"CGI/1.1");
    // Mention nginx: WordPress puts `/index.php` into its permalinks unless it recognizes a server that sends unknown
    // paths to that script.
    set("SERVER_SOFTWARE", &"scrimp (like nginx)");
    set("SERVER_PROTOCOL", &"HTTP/1.1");
    set("SERVER_ADDR", &"127.0.0.1");
    set("SERVER_NAME", &host.as_ref().map_or("localhost", Authority::host));
    set("SERVER_PORT", &host.as_ref().and_then(Authority::port_u16).unwrap_or(default_port).to_string());

    set("REMOTE_ADDR", &client.to_string());
    set("REQUEST_SCHEME", &scheme);
    set("REQUEST_METHOD", &request.method.as_str());
    set("REQUEST_URI", &request.uri.path_and_query().map_or("/", PathAndQuery::as_str));
    set("QUERY_STRING", &request.uri.query().unwrap_or_default());
    set("CONTENT_LENGTH", &length.to_string());

    set("DOCUMENT_ROOT", &root.as_os_str().as_bytes());
    set("SCRIPT_FILENAME", &script.file.as_os_str().as_bytes());
    set("SCRIPT_NAME", &script.name);

    if is_https {
        set("HTTPS", &"on");
    }
    if !script.path_info.is_empty() {
        set("PATH_INFO", &script.path_info);
    }
    if let Some(media_type) = request.headers.get(CONTENT_TYPE) {
        set("CONTENT_TYPE", media_type);
    }

    for name in request.headers.keys().filter(|name| is_passed(name.as_str())) {
        let values: Vec<&[u8]> = request.headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        let separator = if name == COOKIE { "; " } else { ", " };
        let variable = format!("HTTP_{}", name.as_str().to_ascii_uppercase().replace('-', "_"));
        set(&variable, &values.join(separator.as_bytes()));
    }

    variables
}

/// Returns whether a request header is passed to the script. `Proxy` is not, because libraries would use `HTTP_PROXY`
/// as their proxy (httpoxy). Nor is a name like `X_Real.IP`, which could spoof the variable of `X-Real-IP`.
fn is_passed(name: &str) -> bool {
    name != "proxy" && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Parses the beginning of a script's output. Returns the response and the length of its head, or `None` if the head is
/// still incomplete.
pub(crate) fn parse_head(output: &[u8]) -> Result<Option<(Response<()>, usize)>, &'static str> {
    const MALFORMED: &str = "the head of its response is malformed";

    let allowed = &output[..output.len().min(HEAD_BYTES_MAX)];

    // PHP ends each line with CRLF. If a script has removed all headers, the head is a single empty line.
    let end = if allowed.starts_with(b"\r\n") {
        Some(2)
    } else {
        allowed.windows(4).position(|bytes| bytes == b"\r\n\r\n").map(|at| at + 4)
    };
    let Some(length) = end else {
        return if output.len() < HEAD_BYTES_MAX { Ok(None) } else { Err("the head of its response exceeds 64 KiB") };
    };

    let mut response = Response::new(());
    // Skip malformed header lines. PHP passes on any line, so rejecting them would let one careless plugin break every
    // page.
    for (name, value) in output[..length].split(|byte| *byte == b'\n').filter_map(parse_header) {
        if name != CONNECTION && name != TRANSFER_ENCODING {
            response.headers_mut().try_append(name, value).map_err(|_| MALFORMED)?;
        }
    }

    *response.status_mut() = match response.headers_mut().remove("status") {
        Some(value) => parse_status(&value).ok_or(MALFORMED)?,
        None => StatusCode::OK,
    };

    Ok(Some((response, length)))
}

/// Parses the value of a `Status` header, such as `404 Not Found`. Returns `None` if it is malformed or a 1xx status.
fn parse_status(value: &HeaderValue) -> Option<StatusCode> {
    let code = value.as_bytes().split(|byte| *byte == b' ').next()?;
    StatusCode::from_bytes(code).ok().filter(|status| !status.is_informational())
}

fn parse_header(line: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let (name, rest) = line.split_at(line.iter().position(|byte| *byte == b':')?);
    Some((name.try_into().ok()?, rest[1..].trim_ascii().try_into().ok()?))
}
