//! What the conditions of a `.htaccess` can ask about a request: Apache's variables, and whether a file exists.

use std::cell::Cell;
use std::io::ErrorKind;
use std::path::Path;

use http::Request;
use scrimp_sys::paths::{Purpose, Resolved};

use super::truth::Truth;

/// The address of every client. It is reserved, so no list has it: what only some addresses may read is closed to all.
const ADDRESS: &str = "240.0.0.1";

/// Maximum length of a text with its variables replaced. A longer one counts as unknown.
const EXPANDED_BYTES_MAX: usize = 1 << 16;

/// A request, with one of the paths by which it is checked.
pub(super) struct Subject<'a> {
    pub(super) request: &'a Request<()>,
    /// The decoded path, with a leading slash.
    pub(super) url: &'a str,
    /// The same path from the directory of the `.htaccess`, without a leading slash. A `RewriteRule` matches this.
    pub(super) relative: &'a str,
    /// The file that the path names. It may be missing.
    pub(super) file: &'a Path,
    /// Whether the path leads to the file that the response has, or that runs.
    pub(super) is_served: bool,
    /// Whether Apache would have come to this path by rewriting another one.
    pub(super) is_rewritten: bool,
    pub(super) root: &'a Path,
    pub(super) purpose: Purpose,
    /// Set when a condition asks for the client's address.
    pub(super) has_read_address: &'a Cell<bool>,
}

impl Subject<'_> {
    /// Replaces the variables `%{NAME}` in `text`, and `$1` and `%1` by the groups of the `rule` and the `condition` that
    /// have matched last. Returns `None` if a value is unknown.
    pub(super) fn expand(&self, text: &str, rule: Option<&[String]>, condition: Option<&[String]>) -> Option<String> {
        let mut expanded = String::new();
        let mut rest = text;

        while let Some(first) = rest.chars().next() {
            let length = match rest.as_bytes() {
                _ if expanded.len() > EXPANDED_BYTES_MAX => return None,
                [b'$', b'{', ..] => return None,
                [b'%', b'{', ..] => {
                    let end = rest.find('}')?;
                    expanded.push_str(&self.variable(&rest[2..end])?);
                    end + 1
                }
                [b'$' | b'%', digit @ b'0'..=b'9', ..] => {
                    let groups = if first == '$' { rule? } else { condition? };
                    expanded.push_str(groups.get(usize::from(digit - b'0')).map_or("", String::as_str));
                    2
                }
                [b'\\', escaped, ..] if escaped.is_ascii() => {
                    expanded.push(char::from(*escaped));
                    2
                }
                _ => {
                    expanded.push(first);
                    first.len_utf8()
                }
            };
            rest = &rest[length..];
        }
        Some(expanded)
    }

    /// Returns the value of one of Apache's variables, or `None` if it is unknown.
    pub(super) fn variable(&self, name: &str) -> Option<String> {
        let request = self.request;
        let by_scheme = |https: &str, http: &str| {
            let is_https = self.header("x-forwarded-proto").eq_ignore_ascii_case("https");
            if is_https { https } else { http }.to_owned()
        };

        Some(match name.to_ascii_uppercase().as_str() {
            "REQUEST_URI" | "DOCUMENT_URI" => self.url.to_owned(),
            "REQUEST_FILENAME" | "SCRIPT_FILENAME" => self.file.to_string_lossy().into_owned(),
            "DOCUMENT_ROOT" | "CONTEXT_DOCUMENT_ROOT" => self.root.to_string_lossy().into_owned(),
            "QUERY_STRING" => request.uri().query().unwrap_or_default().to_owned(),
            "REQUEST_METHOD" => request.method().to_string(),
            "THE_REQUEST" => format!("{} {} HTTP/1.1", request.method(), request.uri().path_and_query()?),
            "SERVER_PROTOCOL" => "HTTP/1.1".to_owned(),
            "HTTPS" => by_scheme("on", "off"),
            "REQUEST_SCHEME" => by_scheme("https", "http"),
            "SERVER_PORT" => self.host().1.unwrap_or_else(|| by_scheme("443", "80")),
            "SERVER_NAME" => self.host().0,
            "ENV:REDIRECT_STATUS" => if self.is_rewritten { "200" } else { "" }.to_owned(),
            "IS_SUBREQ" => "false".to_owned(),
            "REMOTE_ADDR" | "REMOTE_HOST" | "CONN_REMOTE_ADDR" => {
                self.has_read_address.set(true);
                ADDRESS.to_owned()
            }
            other => match other.strip_prefix("HTTP_") {
                Some(header) => self.header(&header.replace('_', "-")),
                None => self.header(other.strip_prefix("HTTP:").or_else(|| other.strip_prefix("REQ:"))?),
            },
        })
    }

    /// Returns all values of a header, or the empty string.
    pub(super) fn header(&self, name: &str) -> String {
        let values = self.request.headers().get_all(name).iter();
        Vec::from_iter(values.map(|value| String::from_utf8_lossy(value.as_bytes()))).join(", ")
    }

    /// Returns the name and the port in the header `Host`.
    fn host(&self) -> (String, Option<String>) {
        let host = self.header("host").to_ascii_lowercase();
        match host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
            Some((name, port)) => (name.to_owned(), Some(port.to_owned())),
            None => (host, None),
        }
    }

    /// Returns the result of a test such as `-f` for `path`. Blocks on disk I/O. It is unknown for a path outside the
    /// served directory, so that a site learns nothing about the other files of the machine.
    pub(super) fn test_file(&self, test: &str, path: &str) -> Truth {
        let Ok(relative) = Path::new(path).strip_prefix(self.root) else { return Truth::Maybe };
        let found = match Resolved::new(self.root, self.purpose).and_then(|root| root.below(relative)) {
            Ok(found) => found,
            Err(error) => {
                let is_missing =
                    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename);
                return if is_missing { Truth::No } else { Truth::Maybe };
            }
        };

        let metadata = found.metadata();
        match test {
            "-e" => Truth::Yes,
            "-d" => metadata.is_dir().into(),
            "-f" | "-F" => metadata.is_file().into(),
            "-s" => (metadata.is_file() && metadata.len() > 0).into(),
            "-l" | "-L" | "-h" => Path::new(path).is_symlink().into(),
            _ => Truth::Maybe,
        }
    }
}
