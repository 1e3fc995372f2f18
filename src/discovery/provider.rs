//! The interface of all kinds of sources.

use std::pin::Pin;
use std::time::Duration;

use scrimp_model::Failure;

/// A step of a provider. Errors are for people to read.
pub(super) type Work<'a, T> = Pin<Box<dyn Future<Output = Result<T, Failure>> + Send + 'a>>;

/// Time between two reads of a source that does not say when its list changes.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum size of a list. Providers read no more than this into memory.
pub(super) const BYTES_MAX: usize = 1024 * 1024;

/// Reads one source. Each kind of source has its own file with one `Provider`.
///
/// A provider only reads and watches. [`follow`](super::follow) calls it, and has the rules for timeouts, retries, wrong
/// lists and empty ones.
pub(super) trait Provider: Send {
    /// Reads the whole list. The caller cancels this after 5 s.
    fn read(&mut self) -> Work<'_, Listing>;

    /// Watches the source until its list may have changed since the last call of `read`. A wrong alarm does no harm, and a
    /// missed change is found after [`Provider::interval`], at which the caller cancels this.
    ///
    /// On an error the source is read again after 2 s, or later if reading fails too. Sources that cannot be watched wait here
    /// forever, as this default does.
    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Returns the longest time until the next read.
    fn interval(&self) -> Duration {
        READ_INTERVAL
    }
}

/// The list of a source.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Listing {
    /// One backend in each line, as [`Line`](super::Line) reads it.
    pub(super) text: String,
    /// Whether an empty list removes all backends at once, because the source knows that they are gone. Otherwise those that
    /// answer stay in use, because a registry may have lost its content.
    pub(super) is_authoritative: bool,
    /// Whether the source has redirected the reader to another machine.
    pub(super) is_from_elsewhere: bool,
}

impl From<String> for Listing {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}
