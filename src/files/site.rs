//! Finds the file for a request's path, and opens it.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::Request;
use percent_encoding::percent_decode_str;
use rustix::io::Errno;
use scrimp_model::app::{AppSettings, PHP_EXTENSIONS};
use scrimp_sys::paths::{Purpose, Resolved, is_refusal};

use crate::OnceLog;
use crate::htaccess::Candidate;

/// The only name with a leading dot that is served (RFC 8615).
const WELL_KNOWN: &str = ".well-known";

/// A directory, and how it is served.
#[derive(Debug, Clone, Default)]
pub struct Site {
    /// The path of the directory. Each request resolves it again, so a changed symbolic link takes effect at once.
    pub directory: PathBuf,
    /// The file for paths that match no file, such as `/index.html`.
    pub fallback: Option<String>,
    /// The prefixes that balancers remove from paths, such as `/static`. Empty without `strip-path`.
    pub stripped: Vec<String>,
    /// The settings of the application. Its rules say which files only some clients or users may get.
    pub settings: Arc<AppSettings>,
    /// During a deploy, the directory of the new release. Files that the current release lacks are looked up there,
    /// because pages from the newly started program already link to them.
    pub next: Option<Arc<Self>>,
    /// The log for the effects of `.htaccess` files.
    pub log: Arc<OnceLog>,
}

/// The parts of a request that choose a file.
#[derive(Debug, Clone, Copy)]
pub struct FileRequest<'a> {
    /// The percent-encoded path, without the query.
    pub path: &'a str,
    /// The value of `X-Forwarded-Prefix`.
    pub prefix: Option<&'a str>,
    /// Whether `Accept` lists `text/html`.
    pub accepts_html: bool,
    /// The whole request, for the conditions of a `.htaccess`.
    pub head: &'a Request<()>,
}

/// An open regular file.
#[derive(Debug)]
pub struct OpenedFile {
    /// The file's path relative to the served directory, without a leading slash.
    pub name: String,
    /// The file, open for reading.
    pub file: File,
    /// The metadata of `file`.
    pub metadata: Metadata,
}

/// Why no file is served.
#[derive(Debug)]
pub enum LookupError {
    /// No file has this name. The fallback file may be served instead.
    Absent,
    /// The path is a directory with an index, but lacks the trailing slash. Holds the redirect target: the client's
    /// path with that slash.
    Directory(String),
    /// The requested path must not be served: it is malformed, or leads to a dotfile, a PHP script, a directory that
    /// protects itself, or anything but a readable regular file.
    Refused,
    /// The file must not be published: other users have no permission to read it, or a link leads out of the directory.
    /// The error says how to fix that.
    Private(io::Error),
    /// A local failure, for example because no file descriptor is free.
    Failed(io::Error),
}

impl From<io::Error> for LookupError {
    fn from(error: io::Error) -> Self {
        match (error.kind(), Errno::from_io_error(&error)) {
            (ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename, _) => Self::Absent,
            (ErrorKind::PermissionDenied | ErrorKind::InvalidInput, _) | (_, Some(Errno::LOOP)) => Self::Refused,
            _ if is_refusal(&error) => Self::Private(error),
            _ => Self::Failed(error),
        }
    }
}

impl Site {
    /// Opens the first of `PATH`, `PATH/index.html`, `PATH.html` and the fallback that exists. Uses blocking disk I/O.
    ///
    /// # Errors
    /// If there is no such file, or if it must not be served.
    pub fn find(&self, request: FileRequest<'_>) -> Result<OpenedFile, LookupError> {
        let path = decode_path(request.path).ok_or(LookupError::Refused)?;
        let may_be_file = !request.path.ends_with('/');
        let url = format!("{}{path}{}", self.prefix(request), if may_be_file { "" } else { "/" });

        // A missing asset such as `/app.js` gets no fallback, unless the client accepts HTML.
        let is_asset = may_be_file && has_extension(&path);
        let fallback = if is_asset && !request.accepts_html { None } else { self.fallback.as_deref() };

        let candidates = [
            may_be_file.then_some((path.as_str(), "")),
            Some((path.as_str(), "/index.html")),
            may_be_file.then_some((path.as_str(), ".html")),
            fallback.map(|fallback| (fallback, "")),
        ];

        match (self.open_first(candidates.into_iter().flatten(), &url, request), &self.next) {
            (Err(LookupError::Absent), Some(next)) => next.find(request),
            (found, _) => found,
        }
    }

    /// Returns whether `found` is the fallback in place of a missing asset. Only a client that accepts HTML gets that.
    pub(crate) fn replaces_asset(&self, request: FileRequest<'_>, found: &OpenedFile) -> bool {
        let is_found = |path: &str| path.trim_start_matches('/') == found.name;
        let sites = std::iter::successors(Some(self), |site| site.next.as_deref());
        let is_fallback = sites.filter_map(|site| site.fallback.as_deref()).any(is_found);

        is_fallback && decode_path(request.path).is_some_and(|path| has_extension(&path) && !is_found(&path))
    }

    /// Opens `404.html`. Returns `None` if the client does not accept HTML, if the file cannot be opened, or if a rule
    /// protects it from this request.
    pub(crate) fn page_for_404(&self, request: FileRequest<'_>) -> Option<OpenedFile> {
        if !request.accepts_html {
            return None;
        }

        let path = decode_path(request.path)?;
        self.open_first([("/404", ".html")], &format!("{}{path}", self.prefix(request)), request).ok()
    }

    /// Opens the first of the `candidates` that exists, for a request of `url`. A candidate is a path and a suffix to
    /// append to it.
    fn open_first<'a>(
        &self,
        candidates: impl IntoIterator<Item = (&'a str, &'a str)>,
        url: &str,
        request: FileRequest<'_>,
    ) -> Result<OpenedFile, LookupError> {
        let directory = Resolved::new(&self.directory, Purpose::Publish)?;
        let root = directory.path();

        for (stem, suffix) in candidates {
            let name = format!("{stem}{suffix}").trim_start_matches('/').to_owned();
            let found = match directory.below(name.as_ref()).map_err(LookupError::from) {
                Ok(found) if !found.metadata().is_dir() => found,
                Ok(_) | Err(LookupError::Absent) => continue,
                Err(error) => return Err(error),
            };

            let real = found.path();
            let is_bypass = self.settings.rules.iter().any(|rule| rule.protects() || rule.respond.is_some())
                && real.strip_prefix(&root).map_or(true, |real| self.bypasses_rule(url, &name, real));
            let candidate = Candidate { root: &root, named: &root.join(&name), real: &real, purpose: Purpose::Publish };
            if is_bypass || candidate.is_protected(Some(request.head), &self.log) || is_script(&real) {
                return Err(LookupError::Refused);
            }

            if !request.path.ends_with('/') && suffix == "/index.html" {
                return Err(LookupError::Directory(format!("{}{}", self.prefix(request), with_slash(request.path))));
            }

            return Ok(OpenedFile { name, file: found.open_regular()?, metadata: found.metadata().clone() });
        }

        Err(LookupError::Absent)
    }

    /// Returns the prefix that the balancer has removed from the request's path.
    fn prefix(&self, request: FileRequest<'_>) -> &str {
        match self.stripped.as_slice() {
            [only] => only,
            several => several.iter().find(|prefix| Some(prefix.as_str()) == request.prefix).map_or("", String::as_str),
        }
    }

    /// Returns whether serving the file `name` at `url` would bypass an access rule for another URL of the same file.
    /// `real` is `name` with symbolic links resolved. Balancers check only the requested URL, but a file has several:
    /// with and without `.html` or `index.html`, below each prefix that balancers strip, and through links.
    fn bypasses_rule(&self, url: &str, name: &str, real: &Path) -> bool {
        let paths = [format!("/{name}"), format!("/{}", real.display())];
        let mut paths = paths.iter().flat_map(|path| {
            let directory = path.strip_suffix("index.html").filter(|directory| directory.ends_with('/'));
            [Some(path.as_str()), path.strip_suffix(".html"), directory].into_iter().flatten()
        });

        paths.any(|path| match self.stripped.as_slice() {
            [] => self.settings.bypasses(url, path),
            prefixes => prefixes.iter().any(|prefix| self.settings.bypasses(url, &format!("{prefix}{path}"))),
        })
    }
}

/// Returns whether `file` is a PHP script or an editor's backup of one. Its source code often contains passwords.
fn is_script(file: &Path) -> bool {
    const BACKUP_SUFFIXES: [&str; 6] = ["~", ".bak", ".old", ".orig", ".save", ".swp"];

    let name = file.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let original = BACKUP_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(&name);
    original.rsplit_once('.').is_some_and(|(_, extension)| PHP_EXTENSIONS.contains(&extension))
}

fn has_extension(path: &str) -> bool {
    path.rsplit('/').next().is_some_and(|last| last.contains('.'))
}

/// Decodes a path once, and drops its empty segments: `/a//b%20c/` becomes `/a/b c`, and `/` the empty string. Returns
/// `None` if a name is hidden, is not UTF-8, or contains a slash or a zero byte.
fn decode_path(path: &str) -> Option<String> {
    let mut decoded = String::with_capacity(path.len());
    for segment in path.strip_prefix('/')?.split('/').filter(|segment| !segment.is_empty()) {
        let name = percent_decode_str(segment).decode_utf8().ok()?;
        if is_hidden(&name) || name.contains(['/', '\0']) {
            return None;
        }

        decoded.push('/');
        decoded.push_str(&name);
    }

    Some(decoded)
}

/// Returns whether a file or directory with this name is hidden from visitors: it starts with a dot, and is not
/// `.well-known`.
#[must_use]
pub fn is_hidden(name: &str) -> bool {
    name.starts_with('.') && name != WELL_KNOWN
}

/// Returns the `Location` that adds the trailing slash to a path. Collapses leading slashes and escapes backslashes,
/// because browsers would read `//a` and `/\a` as a redirect to the host `a`.
#[must_use]
pub fn with_slash(path: &str) -> String {
    format!("/{}/", path.trim_start_matches('/').replace('\\', "%5C"))
}
