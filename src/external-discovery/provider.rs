//! The trait that each service discovery source, such as Docker or DNS SRV records, implements to provide a list of
//! backends.

use std::pin::Pin;
use std::time::Duration;

use scrimp_model::Failure;

/// The future that a method of a [`Provider`] returns. Its error is a message for the user.
pub(super) type Work<'a, T> = Pin<Box<dyn Future<Output = Result<T, Failure>> + Send + 'a>>;

/// Interval at which a service discovery source is read again, even if it signals no change.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum size of a list of backends from service discovery. Providers read no more than this into memory.
pub(super) const BYTES_MAX: usize = 1024 * 1024;

/// Reads one source of backends. Each kind of source has its own module with one `Provider`.
///
/// A provider only reads and watches. Its caller, [`follow`](super::follow), handles timeouts, retries, and invalid or
/// empty lists.
pub(super) trait Provider: Send {
    /// Reads the whole list. The caller cancels this after 5 s.
    fn read(&mut self) -> Work<'_, Listing>;

    /// Waits until the list may have changed since the last call of `read`. A false alarm does no harm. A missed change
    /// is found after [`Provider::interval`], when the caller cancels this future and reads anyway.
    ///
    /// After an error, the source is read again in 2 s, or later if reading fails too. The default implementation waits
    /// forever, which suits sources that cannot be watched.
    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Returns the time after which the list of backends is read again, even if the source signals no change.
    fn interval(&self) -> Duration {
        READ_INTERVAL
    }
}

/// The unparsed list of backends from one read of a service discovery source.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Listing {
    /// The list of backends, one per line, in the format of [`Line`](super::Line).
    pub(super) text: String,
    /// Whether an empty list removes all backends at once, because the source knows that they are gone. Otherwise the
    /// backends that still respond stay in use, because a registry may merely have lost its data.
    pub(super) is_authoritative: bool,
    /// Whether the list of backends came from another machine, for example after an HTTP redirect. The stricter address
    /// checks for remote lists (against SSRF) then apply, even if the configured source is local.
    pub(super) is_from_elsewhere: bool,
}

impl From<String> for Listing {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}
