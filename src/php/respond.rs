//! Responds to one request, with a static file or the output of a script.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{CONTENT_LENGTH, LOCATION};
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use parking_lot::Mutex;
use scrimp_files::EtagCache;
use scrimp_report::log::{self, Limiter};

use crate::fastcgi::{self, Client, Output};
use crate::root::{DocumentRoot, Script, Target};
use crate::{cgi, print_fix};

/// Minimum time between two log lines about failed requests.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

type Body = UnsyncBoxBody<Bytes, io::Error>;

pub(crate) struct Site {
    root: DocumentRoot,
    fpm: Client,
    etags: Arc<EtagCache>,
    warnings: Mutex<Limiter>,
}

impl Site {
    pub(crate) fn new(root: DocumentRoot, fpm: Client) -> Self {
        Self { root, fpm, etags: Arc::default(), warnings: Mutex::new(Limiter::new(LOG_INTERVAL)) }
    }

    pub(crate) async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        // Respond to `OPTIONS *`, the default health check, without occupying a PHP worker.
        if request.method() == Method::OPTIONS && request.uri() == "*" {
            return empty(StatusCode::OK);
        }

        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, ());
        let response = match self.root.find(&request) {
            Ok(Target::Script(script)) => Ok(self
                .run(&script, request.map(|()| body))
                .await
                .unwrap_or_else(|error| self.fail(StatusCode::BAD_GATEWAY, format_args!("{}: {error}", script.name)))),
            Ok(Target::File(found)) => {
                scrimp_files::send(found, &self.etags, request).await.map(|sent| sent.map(BodyExt::boxed_unsync))
            }
            Ok(Target::AddSlash) => add_slash(&request),
            Ok(Target::Nothing | Target::BehindUntrustedLink) => Ok(empty(StatusCode::NOT_FOUND)),
            Err(error) => Err(error),
        };

        response.unwrap_or_else(|error| self.fail(StatusCode::INTERNAL_SERVER_ERROR, format_args!("{error}")))
    }

    async fn run(self: &Arc<Self>, script: &Script, request: Request<Incoming>) -> io::Result<Response<Body>> {
        let (request, body) = request.into_parts();
        // Require a `Content-Length`, because FPM would treat a chunked body as empty.
        let Some(length) = body.size_hint().exact() else { return Ok(empty(StatusCode::LENGTH_REQUIRED)) };
        let Some(head) = fastcgi::encode_head(&cgi::variables(&request, length, &self.root.directory, script)) else {
            return Ok(empty(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
        };

        let output = self.fpm.send(&head, body).await?;

        // Wait in a task that survives the visitor's departure, because the script keeps its worker. Otherwise more
        // requests would pass to FPM's backlog, and run long after their visitors have left.
        let started = tokio::spawn(until(output.give_up_at, read_head(output))).await??;

        let site = Arc::clone(self);
        let name = script.name.clone();
        let on_abort = move |error: &io::Error| site.warn(format_args!("a response is cut short: {name}: {error}"));
        Ok(with_body(started, &request.method, on_abort))
    }

    /// Logs `cause`, and returns an empty response with `status`.
    fn fail(&self, status: StatusCode, cause: fmt::Arguments<'_>) -> Response<Body> {
        self.warn(format_args!("a request gets {}: {cause}", status.as_u16()));
        empty(status)
    }

    /// Logs `line`, unless another one was logged within [`LOG_INTERVAL`].
    fn warn(&self, line: fmt::Arguments<'_>) {
        if self.warnings.lock().pass("request", Instant::now()).is_some() {
            print_fix(&log::escape(&line.to_string()));
        }
    }
}

/// A script that has sent the head of its response.
struct Started {
    head: Response<()>,
    /// The beginning of the body, which has arrived with the head.
    first: Bytes,
    output: Output,
}

/// Runs `work` for a script, and fails if it has not finished at `give_up_at`.
async fn until<T>(give_up_at: tokio::time::Instant, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout_at(give_up_at, work).await.unwrap_or_else(|_| Err(fastcgi::timed_out()))
}

/// Reads a script's output until the head of its response is complete.
async fn read_head(mut output: Output) -> io::Result<Started> {
    let mut received = BytesMut::new();
    loop {
        let bytes = output.next().await?.ok_or_else(|| io::Error::other("it has sent no response"))?;
        received.extend_from_slice(&bytes);

        if let Some((head, head_length)) = cgi::parse_head(&received).map_err(io::Error::other)? {
            return Ok(Started { head, first: received.split_off(head_length).freeze(), output });
        }
    }
}

/// Returns a response whose body streams the script's output. If the worker dies or the script has a fatal error, it
/// calls `on_abort` and aborts the body, so that the client does not take it for complete.
fn with_body(started: Started, method: &Method, on_abort: impl FnOnce(&io::Error) + Send + 'static) -> Response<Body> {
    let Started { head, first, mut output } = started;
    let status = head.status();

    // A response without a body, or with a `Content-Length`, can be complete while its script still runs. In that case
    // keep reading the script's output after the body is dropped, because closing the FastCGI connection would abort
    // the script.
    let may_complete_early = method == Method::HEAD
        || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
        || head.headers().contains_key(CONTENT_LENGTH);

    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let give_up_at = output.give_up_at;
    tokio::spawn(async move {
        let relay = async {
            while let Some(bytes) = output.next().await? {
                if sender.send(Ok(bytes)).await.is_err() && !may_complete_early {
                    return Ok(());
                }
            }

            let hides_crash = output.has_crashed && !status.is_server_error();
            if hides_crash { Err(io::Error::other("a fatal error")) } else { Ok(()) }
        };
        let relayed = until(give_up_at, relay).await;

        // Free the worker's permit first, because the client may never read the error.
        drop(output);
        if let Err(error) = relayed {
            on_abort(&error);
            let _ = sender.send(Err(error)).await;
        }
    });

    let rest = stream::poll_fn(move |context| receiver.poll_recv(context));
    head.map(|()| StreamBody::new(stream::iter([Ok(first)]).chain(rest).map_ok(Frame::data)).boxed_unsync())
}

/// Returns a redirect to the request's path with a trailing slash.
fn add_slash(request: &Request<()>) -> io::Result<Response<Body>> {
    let is_reading = matches!(*request.method(), Method::GET | Method::HEAD);
    let mut response = empty(if is_reading { StatusCode::MOVED_PERMANENTLY } else { StatusCode::PERMANENT_REDIRECT });

    let path = scrimp_files::with_slash(request.uri().path());
    response.headers_mut().insert(LOCATION, scrimp_files::location(&path, request.uri())?);
    Ok(response)
}

fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::default();
    *response.status_mut() = status;
    response
}
