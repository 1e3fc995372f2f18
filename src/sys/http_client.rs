//! Sends an HTTP request on a connection of its own.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

/// Maximum size of a response's head.
const HEAD_BYTES_MAX: usize = 16 * 1024;

/// The body of a response, which may still be arriving. Dropping it closes the connection.
#[derive(Debug)]
pub struct Body {
    incoming: Incoming,
    _connection: AbortOnDropHandle<()>,
}

/// The exchange failed. The message is for people.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// The connection ended early, or the response is not HTTP.
    #[error("{}", root_cause(.0))]
    Connection(#[from] hyper::Error),
    /// The body is longer than allowed.
    #[error("the response has more than {0} bytes")]
    TooLong(usize),
}

/// Sends a request over `stream` and returns the response as soon as its head has arrived. The request needs a `Host`
/// header. There is no timeout.
///
/// # Errors
/// If the connection ends before the head has arrived, or if the response is not HTTP.
pub async fn send<S>(stream: S, request: Request<Full<Bytes>>) -> Result<Response<Body>, ExchangeError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (mut sender, connection) =
        http1::Builder::new().max_buf_size(HEAD_BYTES_MAX).handshake(TokioIo::new(stream)).await?;
    let connection = AbortOnDropHandle::new(tokio::spawn(async {
        // The request or the body reports the error.
        let _ = connection.await;
    }));
    let response = sender.send_request(request).await?;
    Ok(response.map(|incoming| Body { incoming, _connection: connection }))
}

impl Body {
    /// Returns the next part of the body, or `None` at its end. For bodies that never end.
    ///
    /// # Errors
    /// If the connection ends before the body.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, ExchangeError> {
        while let Some(frame) = self.incoming.frame().await.transpose()? {
            // Other frames are trailers.
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// If the connection ends before the body, or if the body is longer than `bytes_max`.
    pub async fn read(mut self, bytes_max: usize) -> Result<Bytes, ExchangeError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = self.chunk().await? {
            if bytes.len() + chunk.len() > bytes_max {
                return Err(ExchangeError::TooLong(bytes_max));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    }
}

/// Returns the message of the innermost error, which is the most exact one: "connection reset by peer" instead of
/// "error reading a body from connection".
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
