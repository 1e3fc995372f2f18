//! Receives the body of a request before a backend gets the request.
//!
//! Many applications serve one request at a time in each process. Such a process would be busy for as long as a slow client
//! sends. Some applications also ignore a chunked body. So the proxy first receives the body, as nginx does, and sends it
//! with its length. Up to 8 MiB stay in memory. Longer bodies, and all while memory is short, go to a temporary file.
//!
//! The proxy passes on other bodies as they arrive: long ones of fast clients, and chunked ones that have more than 8 MiB or
//! are not complete after 5 s, because they may be streams.

use std::future::poll_fn;
use std::task::{Poll, ready};
use std::time::Duration;

use scrimp_model::app::Protocol;
use scrimp_model::pool::Pool;
use tokio::time::Instant;

use crate::forward::attempt::AttemptError;
use crate::forward::bandwidth::Bandwidth;
use crate::forward::client::Client;
use crate::forward::downstream::Downstream;
use crate::forward::filter::Filtered;
use crate::http::body_timeout::BodyTimeout;
use crate::http::head::{Length, ResponseHead};
use crate::http::request::Request;
use crate::limit::temporary_file::{TemporaryFile, is_slow};

/// Maximum length of a body that stays in memory.
const BODY_BYTES_MAX: usize = 8 << 20;
/// How much of a longer body is received to see whether the client is slow.
const SAMPLE_BYTES: usize = 1 << 20;
/// Maximum length for backends that speak HTTP/2. They serve many requests at a time, so the body is received only to be able
/// to send it again.
const H2C_BODY_BYTES_MAX: u64 = 64 << 10;
/// How long a body of unknown length is awaited.
const STREAM_WAIT: Duration = Duration::from_secs(5);

/// Tells the client to send the body.
const CONTINUE: ResponseHead<'static, 'static> = ResponseHead {
    status: 100,
    reason: b"Continue",
    text: &[],
    fields: &[],
    has_connection_options: false,
    length: Length::None,
    may_trail: false,
    keeps_alive: true,
    upgrade: None,
    request_id: None,
    added: &[],
};

/// Receives the rest of the body into `request`, as far as that is useful for the backends of `pool`.
///
/// # Errors
/// The client has sent a malformed body, has stopped sending or is gone.
pub(crate) async fn receive<F: Downstream>(
    client: &Client,
    pool: &Pool,
    request: &mut Request,
    downstream: &mut F,
) -> Result<(), AttemptError> {
    let backend = pool.all_backends().next();
    let is_h2c = backend.is_some_and(|backend| backend.protocol == Protocol::H2c);
    let mut file = None;
    if let Length::Known(length) = request.length {
        // The backend may refuse the body before the client sends it.
        if downstream.awaits_continue() || is_h2c && length > H2C_BODY_BYTES_MAX {
            return Ok(());
        }
        if length > BODY_BYTES_MAX as u64 {
            file = client.temporary_file(length);
            if file.is_none() {
                return Ok(());
            }
        }
    } else if is_h2c {
        // In a gRPC call, both sides may send at the same time.
        return Ok(());
    } else if downstream.awaits_continue() {
        request.remove_expectation();
        downstream.send_interim(&CONTINUE);
    }
    // An HTTP/2 client may not send more while too many heads wait for a backend, so this one must not count as waiting.
    if !downstream.head_sent() {
        return Ok(());
    }
    match backend.filter(|backend| backend.limits.has_bandwidth()) {
        Some(backend) => {
            let mut limited = Filtered::new(downstream, Bandwidth::new(client.throttles(request, backend)));
            receive_body(client, request, &mut limited, file, !is_h2c).await
        }
        None => receive_body(client, request, downstream, file, !is_h2c).await,
    }
}

/// Receives the body into memory. If that cannot take it and the client is slow, it goes to `file`, or to a new one if
/// `may_store`.
async fn receive_body<F: Downstream>(
    client: &Client,
    request: &mut Request,
    downstream: &mut F,
    file: Option<TemporaryFile>,
    may_store: bool,
) -> Result<(), AttemptError> {
    let began = Instant::now();
    let memory_max = if file.is_some() { SAMPLE_BYTES } else { BODY_BYTES_MAX };
    fill(client, request, downstream, &mut Target::Memory(memory_max)).await?;
    if downstream.is_body_done() {
        request.finish_body();
        return Ok(());
    }
    let received = request.body().len();
    // If memory is short, the sample may be too small to tell.
    let is_slow = received < SAMPLE_BYTES || is_slow(received as u64, began.elapsed());
    let Length::Known(length) = request.length else { return Ok(()) };
    let Some(mut file) = file.or_else(|| client.temporary_file(length)).filter(|_| is_slow && may_store) else {
        return Ok(());
    };
    let mut stored = 0;
    while let Some(rest @ [_, ..]) = request.body().get(stored..) {
        match poll_fn(|cx| file.poll_append(cx, rest)).await {
            Ok(count @ 1..) => stored += count,
            Ok(0) | Err(_) => return Ok(()),
        }
    }
    request.clear_body();
    fill(client, request, downstream, &mut Target::File(&mut file)).await?;
    request.set_file(file, downstream.is_body_done());
    Ok(())
}

/// Where a body is received.
enum Target<'a> {
    /// The memory of the request, up to this length.
    Memory(usize),
    File(&'a mut TemporaryFile),
}

/// Receives the rest of the body, or as much as `target` can take.
async fn fill<F: Downstream>(
    client: &Client,
    request: &mut Request,
    downstream: &mut F,
    target: &mut Target<'_>,
) -> Result<(), AttemptError> {
    let mut timeout = BodyTimeout::new(request.is_upload(), client.config.timeouts.body_progress);
    timeout.begin_wait(Duration::ZERO, true);
    let (began, mut since, mut has_moved, mut length) = (Instant::now(), Instant::now(), false, 0);
    poll_fn(|cx| {
        // The client may wait for `100 Continue`.
        if let Poll::Ready(Err(_)) = downstream.poll_flush(cx) {
            return Poll::Ready(Err(AttemptError::ClientGone));
        }
        while !downstream.is_body_done() {
            if matches!(target, Target::Memory(most) if length >= *most || client.account.is_short()) {
                return Poll::Ready(Ok(()));
            }
            let Poll::Ready(bytes) = downstream.poll_body(cx)? else {
                if std::mem::take(&mut has_moved) {
                    let now = Instant::now();
                    timeout.begin_wait(now - since, true);
                    since = now;
                }
                let (deadline, end) = match request.is_upload() {
                    true => (since + timeout.left(), Err(AttemptError::ClientTimeout)),
                    false => (began + STREAM_WAIT, Ok(())),
                };
                return downstream.poll_deadline(cx, deadline).map(|()| end);
            };
            let count = match target {
                Target::Memory(_) => {
                    length = request.push_upload(bytes);
                    bytes.len()
                }
                Target::File(file) => match ready!(file.poll_append(cx, bytes)) {
                    Ok(0) if !bytes.is_empty() => return Poll::Ready(Ok(())),
                    Ok(count) => count,
                    Err(_) => return Poll::Ready(Ok(())),
                },
            };
            downstream.consume_body(count);
            timeout.add_bytes(count);
            has_moved = true;
        }
        Poll::Ready(Ok(()))
    })
    .await
}
