//! Responds to one request. `tower-http` builds the response for the file that [`Site::find`] has opened.

use std::future::{Ready, ready};
use std::io::{self, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::header::{
    ACCEPT, ALLOW, CACHE_CONTROL, ETAG, IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE,
    LAST_MODIFIED, LOCATION, RANGE, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use scrimp_model::Failure;
use scrimp_model::app::HTML_FILE_HEADER;
use scrimp_report::problem::{Alerting, Kind, Problem};
use tokio::io::{AsyncRead, AsyncSeek, ReadBuf};
use tower::ServiceExt as _;
use tower_http::services::ServeDir;
use tower_http::services::fs::{Backend, File, Metadata, ServeFileSystemResponseBody as Body};

use crate::etag::EtagCache;
use crate::site::{FileRequest, LookupError, OpenedFile, Site};

/// Maximum size of one read from a file.
const CHUNK_BYTES_MAX: u64 = 64 * 1024;

/// The modification times, counted from 1970, that are sent as `Last-Modified`. The times 0 and 1 are excluded because
/// reproducible builds, such as those of Nix, set them on all files. HTTP dates end with the year 9999.
const DATES: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(253_402_300_800);

/// The problem that a visitor has requested a file that must not be published.
const REFUSED: Kind = Kind::new("refused-file", Alerting::Never);

/// Returns the response to a request.
///
/// # Errors
/// If a local failure prevents opening the file, although it may exist.
pub(crate) async fn respond(site: &Site, etags: &Arc<EtagCache>, request: Request<()>) -> io::Result<Response<Body>> {
    if let Some(rejection) = reject_method(&request) {
        return Ok(rejection);
    }

    let mut response = select(site, etags, request).await?;
    if site.stripped.len() > 1 {
        response.headers_mut().append(VARY, HeaderValue::from_static("X-Forwarded-Prefix"));
    }
    Ok(response)
}

/// Returns the `Location` header that redirects a request to `path`, and keeps the query of its `target`.
///
/// # Errors
/// If `path` has a control character.
pub fn location(path: &str, target: &Uri) -> io::Result<HeaderValue> {
    let query = target.query().map_or_default(|query| format!("?{query}"));
    // Convert bytes, because a `HeaderValue` from a string must be ASCII, and a target may have raw UTF-8.
    HeaderValue::from_bytes(format!("{path}{query}").as_bytes()).map_err(io::Error::other)
}

/// Returns the file, the redirect or the 404 for a GET or HEAD.
async fn select(site: &Site, etags: &Arc<EtagCache>, request: Request<()>) -> io::Result<Response<Body>> {
    let found = match site.find(file_request(&request)) {
        Ok(found) => found,
        Err(LookupError::Absent | LookupError::Refused) => return Ok(not_found(site, &request).await),
        Err(LookupError::Directory(path)) => {
            let mut response = empty(StatusCode::MOVED_PERMANENTLY);
            response.headers_mut().insert(LOCATION, location(&path, request.uri())?);
            return Ok(response);
        }
        Err(LookupError::Private(error)) => {
            report_private_file(site, &error);
            return Ok(not_found(site, &request).await);
        }
        Err(LookupError::Failed(error)) => return Err(error),
    };

    let is_html = found.name.rsplit_once('.').is_some_and(|(_, extension)| extension.eq_ignore_ascii_case("html"));
    let depends_on_accept = site.replaces_asset(file_request(&request), &found);
    let mut response = send(found, etags, request).await?;
    if depends_on_accept {
        vary_by_accept(&mut response);
    }

    let has_extension_rules = || site.settings.rules.iter().any(|rule| !rule.extensions.is_empty());
    if is_html && has_extension_rules() {
        // An HTML file can be served at a URL without `.html`. Mark the response, so that the balancer still applies
        // the application's rules for that extension.
        response.headers_mut().insert(HeaderName::from_static(HTML_FILE_HEADER), HeaderValue::from_static("1"));
    }

    Ok(response)
}

/// Reports that a request got 404 because its file must not be published. `error` has the cause and the fix.
fn report_private_file(site: &Site, error: &io::Error) {
    let directory = site.directory.display();

    // The cause contains the file's name, so replace any control characters before it is shown.
    let message = || {
        Failure::of(error)
            .reword(|cause| format!("a file of {directory} gets 404: {}", cause.replace(char::is_control, "?")))
    };
    REFUSED.note(&directory, || Problem::new(&directory, message()));
}

/// Returns a 405 response unless the method is GET or HEAD.
fn reject_method(request: &Request<()>) -> Option<Response<Body>> {
    if matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }

    let mut response = empty(StatusCode::METHOD_NOT_ALLOWED);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    Some(response)
}

/// Responds to a request with a file. Sets its media type and `ETag`, and handles conditional and range requests.
/// Methods other than GET and HEAD get 405.
///
/// # Errors
/// If the file's extension is too long for a URL.
pub async fn send(found: OpenedFile, etags: &Arc<EtagCache>, mut request: Request<()>) -> io::Result<Response<Body>> {
    if let Some(rejection) = reject_method(&request) {
        return Ok(rejection);
    }

    let found = Arc::new(found);

    // `tower-http` derives the media type from the request's path, so replace that by a path with the file's extension.
    let extension = found.name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let extension = if extension.contains('/') { "" } else { extension };
    let path = format!("/file.{}", utf8_percent_encode(extension, NON_ALPHANUMERIC));
    *request.uri_mut() = Uri::try_from(path).map_err(io::Error::other)?;

    let tag = etags.get(&found).await;
    let mut response = match evaluate_conditions(&mut request, &found, tag.as_ref()).await {
        Some(status) => empty(status),
        None => serve(&found, request).await,
    };

    // Replace the tag of `tower-http`, which is made of the modification time and the size, by the hash of the content.
    let is_about_file = response.status().is_success() || response.status() == StatusCode::NOT_MODIFIED;
    let headers = response.headers_mut();
    headers.remove(ETAG);
    if is_about_file && let Some(tag) = tag {
        headers.append(ETAG, tag);
    }

    if extension.eq_ignore_ascii_case("html") || extension.eq_ignore_ascii_case("htm") {
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    }

    Ok(response)
}

/// Returns a 404 response. For a browser, its body is the directory's `404.html`. Other clients get no body, so that a
/// balancer that retries at the next backend can reuse its connection.
async fn not_found(site: &Site, request: &Request<()>) -> Response<Body> {
    let mut response = match site.page_for_404(file_request(request)) {
        Some(page) => send_page_for_404(page, request).await,
        None => empty(StatusCode::NOT_FOUND),
    };

    vary_by_accept(&mut response);
    response
}

/// Tells caches that a client with another `Accept` may get another response.
fn vary_by_accept(response: &mut Response<Body>) {
    response.headers_mut().append(VARY, HeaderValue::from_static("Accept"));
}

async fn send_page_for_404(page: OpenedFile, request: &Request<()>) -> Response<Body> {
    // Serve the page for a new request, so that the client's conditional and range headers do not apply to it.
    let mut plain = Request::new(());
    *plain.method_mut() = request.method().clone();
    *plain.uri_mut() = Uri::from_static("/file.html");
    let mut response = serve(&Arc::new(page), plain).await;

    *response.status_mut() = StatusCode::NOT_FOUND;
    for name in [ETAG, LAST_MODIFIED, http::header::ACCEPT_RANGES] {
        response.headers_mut().remove(name);
    }
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));

    response
}

/// Evaluates the conditional headers that need the file's tag (RFC 9110, 13.2.2), and removes them from the request.
/// Returns 304 or 412 if they decide the response. With `None`, `tower-http` goes on to evaluate the dates and the
/// range.
async fn evaluate_conditions(
    request: &mut Request<()>,
    found: &Arc<OpenedFile>,
    tag: Option<&HeaderValue>,
) -> Option<StatusCode> {
    let uri = request.uri().clone();
    let headers = request.headers_mut();

    // A condition on the tag takes precedence over the corresponding condition on the date.
    if let Some(is_match) = take_condition(headers, &IF_MATCH, tag, Comparison::Strong) {
        if !is_match {
            return Some(StatusCode::PRECONDITION_FAILED);
        }
        headers.remove(IF_UNMODIFIED_SINCE);
    }
    if let Some(is_match) = take_condition(headers, &IF_NONE_MATCH, tag, Comparison::Weak) {
        if is_match {
            return Some(StatusCode::NOT_MODIFIED);
        }
        headers.remove(IF_MODIFIED_SINCE);
    }

    // `tower-http` ignores `If-Range`, so a client that resumes a download could join parts of two versions. Send the
    // whole file unless the validator is its current tag or date.
    if let Some(validator) = headers.remove(IF_RANGE)
        && Some(&validator) != tag
    {
        let mut head = Request::new(());
        *head.method_mut() = Method::HEAD;
        *head.uri_mut() = uri;
        if serve(found, head).await.headers().get(LAST_MODIFIED) != Some(&validator) {
            headers.remove(RANGE);
        }
    }

    limit_suffix_range(headers, found.metadata.len());
    None
}

/// Rewrites a suffix range (`bytes=-N`) that is longer than the file. It stands for the whole file (RFC 9110, 14.1.2),
/// but `tower-http` would reject it.
fn limit_suffix_range(headers: &mut HeaderMap, file_bytes: u64) {
    let suffix = headers.get(RANGE).and_then(|range| range.to_str().ok()?.strip_prefix("bytes=-")?.parse::<u64>().ok());
    if suffix.is_none_or(|suffix| suffix <= file_bytes) {
        return;
    }

    if file_bytes == 0 {
        headers.remove(RANGE);
    } else {
        headers.insert(RANGE, HeaderValue::from_static("bytes=0-"));
    }
}

/// How two entity tags are compared (RFC 9110, 8.8.3.2).
#[derive(Clone, Copy)]
enum Comparison {
    /// A tag with the prefix `W/` never matches.
    Strong,
    /// The prefix `W/` is ignored.
    Weak,
}

/// Removes a header with a list of tags, and returns whether it has `tag` or `*`. Returns `None` without such a header.
fn take_condition(
    headers: &mut HeaderMap,
    name: &HeaderName,
    tag: Option<&HeaderValue>,
    comparison: Comparison,
) -> Option<bool> {
    let candidates = headers.get_all(name).iter().flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let has_tag = candidates.map(<[u8]>::trim_ascii).any(|candidate| {
        let candidate = match comparison {
            Comparison::Strong => candidate,
            Comparison::Weak => candidate.strip_prefix(b"W/").unwrap_or(candidate),
        };
        candidate == b"*" || tag.is_some_and(|tag| tag == candidate)
    });

    headers.remove(name).map(|_| has_tag)
}

/// Returns a response without a body.
pub(crate) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::default());
    *response.status_mut() = status;
    response
}

fn file_request(request: &Request<()>) -> FileRequest<'_> {
    const HTML: &[u8] = b"text/html";

    let headers = request.headers();
    let lists_html =
        |value: &HeaderValue| value.as_bytes().windows(HTML.len()).any(|part| part.eq_ignore_ascii_case(HTML));

    FileRequest {
        path: request.uri().path(),
        prefix: headers.get_all("x-forwarded-prefix").iter().next_back().and_then(|value| value.to_str().ok()),
        accepts_html: headers.get_all(ACCEPT).iter().any(lists_html),
        head: request,
    }
}

/// Lets `tower-http` build the response for an open file.
async fn serve(found: &Arc<OpenedFile>, request: Request<()>) -> Response<Body> {
    let chunk_bytes = usize::try_from(found.metadata.len().clamp(1, CHUNK_BYTES_MAX)).unwrap_or(1);
    let service = ServeDir::with_backend("", OpenFile { found: Arc::clone(found), position: 0 });

    let Ok(response) =
        service.with_buf_chunk_size(chunk_bytes).ignore_multi_range_requests(true).oneshot(request).await;
    response
}

/// The file system that `tower-http` sees: every path leads to the one file that is already open.
#[derive(Clone)]
struct OpenFile {
    found: Arc<OpenedFile>,
    position: u64,
}

impl Backend for OpenFile {
    type File = Self;
    type Metadata = Self;
    type OpenFuture = Ready<io::Result<Self>>;
    type MetadataFuture = Ready<io::Result<Self>>;

    fn open(&self, _: PathBuf) -> Self::OpenFuture {
        ready(Ok(self.clone()))
    }

    fn metadata(&self, _: PathBuf) -> Self::MetadataFuture {
        ready(Ok(self.clone()))
    }
}

impl File for OpenFile {
    type Metadata = Self;
    type MetadataFuture<'a> = Ready<io::Result<Self>>;

    fn metadata(&self) -> Self::MetadataFuture<'_> {
        ready(Ok(self.clone()))
    }
}

impl Metadata for OpenFile {
    fn is_dir(&self) -> bool {
        false
    }

    fn modified(&self) -> io::Result<SystemTime> {
        // Return an error for a time outside of `DATES`, because `tower-http` panics if it is not a valid HTTP date.
        let is_date = |time: &SystemTime| time.duration_since(UNIX_EPOCH).is_ok_and(|since| DATES.contains(&since));
        self.found.metadata.modified().ok().filter(is_date).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn len(&self) -> u64 {
        self.found.metadata.len()
    }
}

impl AsyncRead for OpenFile {
    /// Reads with blocking I/O, as a worker of nginx does. A slow disk delays only this directory, which has its own
    /// thread.
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let remaining = usize::try_from(self.found.metadata.len().saturating_sub(self.position)).unwrap_or(usize::MAX);
        if remaining > 0 {
            let room = buffer.initialize_unfilled_to(remaining.min(buffer.remaining()));
            let count = self.found.file.read_at(room, self.position)?;
            buffer.advance(count);
            self.position += count as u64;
        }

        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for OpenFile {
    fn start_seek(mut self: Pin<&mut Self>, position: SeekFrom) -> io::Result<()> {
        let SeekFrom::Start(position) = position else { return Err(io::ErrorKind::Unsupported.into()) };
        self.position = position;
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}
