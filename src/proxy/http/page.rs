//! The errors that the proxy reports to clients. Each has one line of text, which reveals nothing about the backends.
//!
//! This module does no I/O.

use scrimp_report::RuleStep;

/// An error page. `OwnResponse::page` turns it into a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Page {
    /// The request is malformed or ambiguous, for this reason.
    BadRequest(&'static str),
    /// The application's setting `clients` does not admit the client.
    Forbidden,
    NoRoute,
    /// No backend that could be tried has the requested static file, or the setting `dotfiles` hides it.
    FileNotFound,
    /// The TLS connection was opened for another host, whose certificate is not valid for the requested one.
    Misdirected,
    MethodNotAllowed,
    RequestTimeout,
    /// The request body is too large for the temporary files in which the proxy buffers uploads.
    BodyTooLarge,
    /// The body is larger than the application's `max-body`.
    OverMaxBody,
    /// The body cannot be buffered at the moment.
    NoRoomForBody,
    TargetTooLong,
    HeaderTooLarge,
    /// The method is too long to be a real one.
    NotImplemented,
    VersionNotSupported,
    ExpectationFailed,
    BadGateway,
    NoBackend,
    /// The login server of `auth` does not respond.
    NoLogin,
    /// All backends are drained until `scrimp undrain`.
    Maintenance,
    /// The application has reached its limit of requests in progress.
    Busy,
    GatewayTimeout,
    /// Too many balancers have forwarded the request, probably in a loop.
    Loop,
}

impl Page {
    pub(crate) fn status(self) -> u16 {
        match self {
            Self::BadRequest(_) => 400,
            Self::Forbidden => 403,
            Self::NoRoute | Self::FileNotFound => 404,
            Self::Misdirected => 421,
            Self::MethodNotAllowed => 405,
            Self::RequestTimeout => 408,
            Self::BodyTooLarge | Self::OverMaxBody => 413,
            Self::TargetTooLong => 414,
            Self::ExpectationFailed => 417,
            Self::HeaderTooLarge => 431,
            Self::NotImplemented => 501,
            Self::BadGateway => 502,
            Self::NoBackend | Self::NoLogin | Self::Maintenance | Self::Busy | Self::NoRoomForBody => 503,
            Self::GatewayTimeout => 504,
            Self::VersionNotSupported => 505,
            Self::Loop => 508,
        }
    }

    /// Returns the explanation for users.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::BadRequest(reason) => reason,
            Self::Forbidden => "this application does not serve your address",
            Self::NoRoute => "no application is served for this host and path",
            Self::FileNotFound => "this file does not exist",
            Self::Misdirected => "this connection was opened for another host; open a new one for this host",
            Self::MethodNotAllowed => "this method is not allowed here",
            Self::RequestTimeout => "the request body stopped arriving",
            Self::BodyTooLarge | Self::OverMaxBody => "the request body is too large",
            Self::NoRoomForBody => "there is no room for the request body at the moment",
            Self::TargetTooLong => "the request target is too long",
            Self::HeaderTooLarge => "the request headers are too large or too many",
            Self::NotImplemented => "this method is not supported",
            Self::VersionNotSupported => "this HTTP version is not supported",
            Self::ExpectationFailed => "the only supported expectation is 100-continue",
            Self::BadGateway => "The application behind this site could not respond.",
            Self::NoBackend => "The application behind this site is not available at the moment.",
            Self::NoLogin => "The login for this site is not available at the moment.",
            Self::Maintenance => "This site is down for maintenance.",
            Self::Busy => "The application behind this site has too many requests at the moment.",
            Self::GatewayTimeout => "The application behind this site took too long to respond.",
            Self::Loop => "the request runs in a loop: a backend of this application leads back to its balancer",
        }
    }

    /// Whether the error is the application's fault rather than the client's.
    pub(crate) fn is_application_failure(self) -> bool {
        matches!(self, Self::BadGateway | Self::NoBackend | Self::Maintenance | Self::Busy | Self::GatewayTimeout)
    }

    /// Returns the application's rule that has rejected the request, or `None` if the error has another cause.
    pub(crate) fn step(self) -> Option<RuleStep> {
        match self {
            Self::Forbidden => Some(RuleStep::Clients),
            Self::NoLogin => Some(RuleStep::Auth),
            Self::OverMaxBody => Some(RuleStep::MaxBody),
            _ => None,
        }
    }

    /// Returns an additional header, if the page has one.
    pub(crate) fn field(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::MethodNotAllowed => Some(("allow", "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS")),
            Self::NoBackend | Self::NoLogin | Self::Busy | Self::NoRoomForBody => Some(("retry-after", "1")),
            Self::Maintenance => Some(("retry-after", "60")),
            _ => None,
        }
    }

    /// Whether an HTTP/1 connection must be closed after this page, because it is unclear where the next request would
    /// begin.
    pub(crate) fn closes_connection(self) -> bool {
        matches!(self, Self::BadRequest(_) | Self::RequestTimeout)
    }
}
