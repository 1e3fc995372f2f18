//! Answers one request. `tower-http` writes the response for the file that [`Site::find`] has opened.

use std::future::{Ready, ready};
use std::io::{self, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::header::{ACCEPT, ALLOW, CACHE_CONTROL, ETAG, IF_RANGE, LAST_MODIFIED, RANGE};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use scrimp_report::problem::{Alerting, Kind, Problem};
use tokio::io::{AsyncRead, AsyncSeek, ReadBuf};
use tower::ServiceExt as _;
use tower_http::services::ServeDir;
use tower_http::services::fs::{Backend, File, Metadata, ServeFileSystemResponseBody as Body};

use crate::site::{Found, Miss, Site, Wanted};

/// Maximum size of one read from a file.
const CHUNK_BYTES_MAX: u64 = 64 * 1024;
/// The time from 1970 to the year 10000, at which HTTP dates end.
const DATES_END: Duration = Duration::from_secs(253_402_300_800);

/// A visitor has asked for a file that is not for visitors.
const REFUSED: Kind = Kind::new("refused-file", Alerting::Never);

/// Returns the response to a request. Errors have no body, so a balancer that retries a 404 can keep its connection.
///
/// # Errors
/// If the machine cannot open the file, although it may exist.
pub(crate) async fn respond(site: &Site, mut request: Request<()>) -> io::Result<Response<Body>> {
    if request.method() != Method::GET && request.method() != Method::HEAD {
        let mut response = empty(StatusCode::METHOD_NOT_ALLOWED);
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return Ok(response);
    }
    let found = match site.find(wanted(&request)) {
        Ok(found) => Arc::new(found),
        Err(Miss::Absent | Miss::Refused) => return Ok(empty(StatusCode::NOT_FOUND)),
        Err(Miss::Private(error)) => {
            let directory = site.directory.display();
            // The name of the file may have control characters.
            let text =
                || format!("a file of {directory} gets 404: {}", error.to_string().replace(char::is_control, "?"));
            REFUSED.note(&directory, || Problem::new(&directory, text()));
            return Ok(empty(StatusCode::NOT_FOUND));
        }
        Err(Miss::Failed(error)) => return Err(error),
    };
    // The library takes the media type from the path.
    let extension = found.name.rsplit_once('.').map_or("", |(_, extension)| extension);
    let extension = if extension.contains('/') { "" } else { extension };
    let path = format!("/file.{}", utf8_percent_encode(extension, NON_ALPHANUMERIC));
    *request.uri_mut() = Uri::try_from(path).map_err(io::Error::other)?;

    // The library ignores `If-Range`. A client that resumes a download would join parts of two versions.
    if let Some(validator) = request.headers().get(IF_RANGE) {
        let mut head = Request::new(());
        (*head.method_mut(), *head.uri_mut()) = (Method::HEAD, request.uri().clone());
        let current = serve(&found, head).await;
        if ![ETAG, LAST_MODIFIED].iter().any(|name| current.headers().get(name) == Some(validator)) {
            request.headers_mut().remove(RANGE);
        }
    }
    let mut response = serve(&found, request).await;
    if extension.eq_ignore_ascii_case("html") || extension.eq_ignore_ascii_case("htm") {
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    }
    Ok(response)
}

/// Returns a response without a body.
pub(crate) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::default());
    *response.status_mut() = status;
    response
}

fn wanted(request: &Request<()>) -> Wanted<'_> {
    let headers = request.headers();
    let names_html =
        |value: &HeaderValue| value.as_bytes().windows(9).any(|part| part.eq_ignore_ascii_case(b"text/html"));
    Wanted {
        path: request.uri().path(),
        prefix: headers.get_all("x-forwarded-prefix").iter().next_back().and_then(|value| value.to_str().ok()),
        accepts_html: headers.get_all(ACCEPT).iter().any(names_html),
    }
}

async fn serve(found: &Arc<Found>, request: Request<()>) -> Response<Body> {
    let chunk_bytes = usize::try_from(found.metadata.len().clamp(1, CHUNK_BYTES_MAX)).unwrap_or(1);
    let service = ServeDir::with_backend("", OpenFile { found: Arc::clone(found), position: 0 });
    let Ok(response) =
        service.with_buf_chunk_size(chunk_bytes).ignore_multi_range_requests(true).oneshot(request).await;
    response
}

/// The library's view of the file system: each path leads to the one file that is open already.
#[derive(Clone)]
struct OpenFile {
    found: Arc<Found>,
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
        // The library panics at a time that is not an HTTP date.
        let is_date = |time: &SystemTime| time.duration_since(UNIX_EPOCH).is_ok_and(|since| since < DATES_END);
        self.found.metadata.modified().ok().filter(is_date).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn len(&self) -> u64 {
        self.found.metadata.len()
    }
}

impl AsyncRead for OpenFile {
    /// Blocks while the disk works, as a worker of nginx does. Each directory has a thread of its own.
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let left = usize::try_from(self.found.metadata.len().saturating_sub(self.position)).unwrap_or(usize::MAX);
        if left > 0 {
            let room = buffer.initialize_unfilled_to(left.min(buffer.remaining()));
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
