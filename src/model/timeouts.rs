//! The timeouts of a balancer, which the proxy and generate mode both apply.

use std::time::Duration;

/// Timeouts (`[lb.timeouts]`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timeouts {
    /// Timeout for a backend to accept a connection. Default: 2 s.
    pub connect: Duration,
    /// Timeout for a client to send its first byte after it was accepted. Default: 10 s.
    pub first_byte: Duration,
    /// Timeout for a client to send all headers of a request. Default: 10 s.
    pub header: Duration,
    /// Timeout for a client to send the next piece of a request's body, and for either side to accept the next piece of
    /// a body. An upload with a `Content-Length` must also average 128 bytes per second, and may lag behind that rate
    /// by at most this time. Default: 30 s.
    pub body_progress: Duration,
    /// Keep-alive timeout: for a client to send its next request. Default: 75 s.
    pub idle: Duration,
    /// Timeout for a backend to send the response headers after it has received the whole request. Default: 60 s.
    pub response: Duration,
    /// Timeout for a backend to send the next piece of a response's body. Default: 1 h, because Server-Sent Events may
    /// be idle for a long time.
    pub response_pause: Duration,
    /// Idle timeout of a TCP connection. Default: 1 h.
    pub tcp_idle: Duration,
    /// Idle timeout of a UDP flow. Default: 30 s.
    pub udp_idle: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(2),
            first_byte: Duration::from_secs(10),
            header: Duration::from_secs(10),
            body_progress: Duration::from_secs(30),
            idle: Duration::from_secs(75),
            response: Duration::from_secs(60),
            response_pause: Duration::from_secs(3600),
            tcp_idle: Duration::from_secs(3600),
            udp_idle: Duration::from_secs(30),
        }
    }
}
