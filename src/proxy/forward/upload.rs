//! Buffers the body of a request before a backend gets the request.
//!
//! Many applications serve one request at a time in each process. A slow client would occupy such a process for the
//! whole upload. Some applications also ignore a chunked body. So the proxy first receives the body, as nginx does, and
//! sends it with its length and without trailers. It responds to `Expect: 100-continue` itself. The body of an upgrade
//! request is buffered too, and the new protocol begins after it.
//!
//! Two kinds of bodies are streams, which the proxy passes on as they arrive: gRPC calls to `h2c` and `h2` backends,
//! and all bodies of an application with `buffer-requests = false`. Size, speed and load never decide. If a body cannot
//! be buffered, the client gets an error.

use std::future::poll_fn;
use std::ops::ControlFlow::{self, Break, Continue};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use scrimp_pools::backend::Backend;
use scrimp_pools::pool::Pool;
use tokio::time::Instant;

use crate::forward::attempt::{AttemptError, OtherRequests};
use crate::forward::bandwidth::Bandwidth;
use crate::forward::client::Client;
use crate::forward::downstream::Downstream;
use crate::forward::filter::Filtered;
use crate::forward::route::{self, Route};
use crate::forward::{Outcome, body_failure, stream};
use crate::http::body_timeout::BodyTimeout;
use crate::http::head::Length;
use crate::http::page::Page;
use crate::http::request::Request;
use crate::limit::scheduler;
use crate::limit::temporary_file::{FileError, Purpose, TemporaryFile};
use crate::rules;
use crate::rules::max_body::BodyLimit;

/// Maximum length of a body that stays in memory. A longer one goes to a temporary file, in pieces of this length.
const MEMORY_BYTES_MAX: usize = 64 << 10;

/// Maximum length of a request body that is buffered in memory while memory is short, in place of [`MEMORY_BYTES_MAX`].
/// It still fits a form or a small JSON document without a temporary file.
const MEMORY_BYTES_MIN: usize = 4 << 10;

/// Whether the body of `request` is streamed rather than buffered. That requires all backends of `pool` to accept a
/// stream.
pub(super) fn is_stream(pool: &Pool, request: &Request) -> bool {
    pool.settings.streams_requests()
        || (pool.all_backends().all(|backend| backend.protocol.is_http2()) && is_grpc(request))
}

/// Whether `backend` accepts the body of `request` as a stream.
pub(super) fn takes_stream(backend: &Backend, request: &Request) -> bool {
    backend.settings.streams_requests() || (backend.protocol.is_http2() && is_grpc(request))
}

/// Whether a request is a gRPC call. An upgrade is not, because it reaches the backend over HTTP/1.1. Nor is gRPC-Web,
/// which has no client streams.
fn is_grpc(request: &Request) -> bool {
    request.method() == Some(b"POST")
        && !request.is_upgrade()
        && request.header_values("content-type").any(stream::is_grpc)
}

/// Why a body was not buffered.
enum Failure {
    Client(AttemptError),
    File(FileError),
}

impl From<AttemptError> for Failure {
    fn from(error: AttemptError) -> Self {
        Self::Client(error)
    }
}

impl From<FileError> for Failure {
    fn from(error: FileError) -> Self {
        Self::File(error)
    }
}

/// Applies the application's rules, and buffers the rest of the body in `request`. Without `route`, it routes the
/// request first.
///
/// Breaks with the result of the request if no backend may get it: it has no route, a rule has responded, the body is
/// malformed or cannot be buffered, or the client has stopped sending.
pub(super) async fn receive<F: Downstream>(
    client: &Client,
    others: Option<OtherRequests<'_>>,
    downstream: &mut F,
    request: &mut Request,
    route: Option<Route>,
) -> ControlFlow<Result<Outcome, Page>> {
    let pool = match route.map_or_else(|| route::find_again(client, request), Ok) {
        Ok(route) => route.pool,
        Err(page) => return Break(Err(page)),
    };

    // Apply the application's rules, such as access checks, before buffering the body, so that a rejected client cannot
    // fill a temporary file.
    if rules::are_needed(request, &pool)
        && let Break(response) = Box::pin(rules::on_route(client, others, request, &pool)).await
    {
        return Break(Ok(Outcome::OwnResponse(response)));
    }

    // The proxy throttles an HTTP/2 client while too many of its request heads have not been sent to a backend, which
    // would stall this upload. So mark this head as sent, although it must stay in memory until the body is buffered.
    // Refuse the request if there is not enough memory to keep it.
    if !downstream.record_head_sent() {
        client.worker.shared.counters.requests_refused.inc();
        return Break(Ok(Outcome::Refused));
    }

    let (mut throttled, mut bounded);
    let mut downstream: &mut dyn Downstream = downstream;
    if let Some(limit) = BodyLimit::of(request) {
        bounded = Filtered::new(downstream, limit);
        downstream = &mut bounded;
    }
    if let Some(backend) = pool.all_backends().next().filter(|backend| backend.limits.has_bandwidth()) {
        throttled = Filtered::new(downstream, Bandwidth::new(client.throttles(request.client, backend)));
        downstream = &mut throttled;
    }

    let received = Upload::new(client, request, downstream).receive().await;
    match received {
        Ok(()) => Continue(()),
        Err(Failure::Client(error)) => Break(body_failure(error)),
        Err(Failure::File(error)) => Break(Err(refuse(client, &pool, request, &error))),
    }
}

/// Reports a body that cannot be buffered, and returns the page for its client.
fn refuse(client: &Client, pool: &Pool, request: &Request, error: &FileError) -> Page {
    let page = if matches!(error, FileError::TooLarge) { Page::BodyTooLarge } else { Page::NoRoomForBody };
    client.worker.shared.temporary_files.record_failure(&client.config.temporary_files, error);
    client.log_failure(
        request,
        pool.owner,
        &pool.app,
        format_args!("{}: the body is not buffered: {error}", page.status()),
    );
    if page == Page::NoRoomForBody {
        client.list_unserved(request, pool, page.status());
    }
    page
}

/// A body that is being buffered. Its newest bytes are in the memory of `request`, and the earlier ones in `file`.
struct Upload<'a> {
    client: &'a Client,
    request: &'a mut Request,
    downstream: &'a mut dyn Downstream,
    file: Option<TemporaryFile>,
    timeout: BodyTimeout,
    /// When the current wait for the client began. `None` if bytes have arrived since the last wait.
    since: Option<Instant>,
}

impl<'a> Upload<'a> {
    fn new(client: &'a Client, request: &'a mut Request, downstream: &'a mut dyn Downstream) -> Self {
        let timeout = BodyTimeout::new(request.is_upload(), client.config.timeouts.body_progress);
        Self { client, request, downstream, file: None, timeout, since: None }
    }

    async fn receive(mut self) -> Result<(), Failure> {
        if let Length::Known(length) = self.request.length
            && length > MEMORY_BYTES_MAX as u64
        {
            self.check_length(length)?;
        }

        if self.downstream.awaits_continue() {
            self.downstream.send_continue();
        }

        // Fill the memory, and move it to the file each time it is full.
        poll_fn(|cx| self.poll_fill(cx)).await?;
        while !self.downstream.is_body_done() {
            self.store().await?;
            poll_fn(|cx| self.poll_fill(cx)).await?;
        }

        if self.file.is_some() {
            self.store().await?.pin()?;
            self.request.file = self.file.map(Box::new);
        }
        Ok(())
    }

    /// Returns `TooLarge` if a body of `length` bytes exceeds the configured size of the temporary files.
    fn check_length(&self, length: u64) -> Result<(), FileError> {
        if length > self.client.config.temporary_files.size_max { Err(FileError::TooLarge) } else { Ok(()) }
    }

    /// Reads the body into memory. Ready when the body is complete, or when more bytes are available but the memory is
    /// full.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        // Flush first: the client may be waiting for a buffered `100 Continue`.
        if let Poll::Ready(Err(_)) = self.downstream.poll_flush(cx) {
            return Poll::Ready(Err(AttemptError::ClientGone.into()));
        }

        while !self.downstream.is_body_done() {
            let Poll::Ready(bytes) = self.downstream.poll_body(cx)? else {
                return self.poll_failure(cx).map(Err);
            };

            let memory_max = if self.client.account.is_short() { MEMORY_BYTES_MIN } else { MEMORY_BYTES_MAX };
            let count = bytes.len().min(memory_max.saturating_sub(self.request.body().len()));
            if count == 0 && !bytes.is_empty() {
                break;
            }

            self.request.push_upload(bytes.get(..count).unwrap_or_default());
            self.downstream.consume_body(count);

            if let Some(since) = self.since.take() {
                self.timeout.begin_wait(since.elapsed(), false);
            }
            self.timeout.add_bytes(count);
            ready!(scheduler::poll_continue(cx));
        }
        Poll::Ready(Ok(()))
    }

    /// Ready when the client has sent nothing for too long, or when the upload's temporary file was evicted.
    fn poll_failure(&mut self, cx: &mut Context<'_>) -> Poll<Failure> {
        if self.file.as_ref().is_some_and(|file| file.poll_evicted(cx).is_ready()) {
            return Poll::Ready(FileError::Evicted.into());
        }

        let since = *self.since.get_or_insert_with(|| {
            self.timeout.begin_wait(Duration::ZERO, true);
            Instant::now()
        });
        self.downstream.poll_deadline(cx, since + self.timeout.remaining()).map(|()| AttemptError::ClientTimeout.into())
    }

    /// Moves the bytes in memory to the file, and returns the file.
    async fn store(&mut self) -> Result<&TemporaryFile, FileError> {
        self.check_length(self.file.as_ref().map_or(0, TemporaryFile::length) + self.request.body().len() as u64)?;
        let file = match self.file.take() {
            Some(file) => file,
            None => self.client.temporary_file(self.request, Purpose::Request)?,
        };

        // Count the bytes against the memory budget a second time, because the thread that writes the file gets a copy
        // of them.
        let _copy = self.client.account.charge(self.request.body().len());
        let file = self.file.insert(file);
        let mut rest = self.request.body();
        while !rest.is_empty() {
            let count = poll_fn(|cx| file.poll_append(cx, rest)).await?;
            rest = rest.get(count..).unwrap_or_default();
        }

        self.request.clear_body();
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_grpc_has_a_grpc_content_type() {
        for value in ["application/grpc", "application/grpc+proto", "Application/GRPC ; charset=utf-8"] {
            assert!(stream::is_grpc(value.as_bytes()), "{value}");
        }

        for value in ["", "application/grpc-web", "application/grpc-web+proto", "text/plain; application/grpc"] {
            assert!(!stream::is_grpc(value.as_bytes()), "{value}");
        }
    }
}
