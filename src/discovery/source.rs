//! The interface of all kinds of places.

use std::pin::Pin;
use std::time::Duration;

/// A step of a source. Errors are for people to read.
pub(super) type Work<'a, T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send + 'a>>;

/// Time between two reads of a place that does not say when its list changes.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum size of a list. Sources read no more than this into memory.
pub(super) const BYTES_MAX: usize = 1024 * 1024;

/// Reads one place. Each kind of place has its own file with one `Source`.
///
/// A source only reads and watches. [`follow`](super::follow) calls it, and has the rules for timeouts, retries, wrong
/// lists and empty ones.
pub(super) trait Source: Send {
    /// Reads the whole list. The caller cancels this after 5 s.
    fn read(&mut self) -> Work<'_, Listing>;

    /// Watches the place until its list may have changed since the last call of `read`. A wrong alarm does no harm, and a
    /// missed change is found after [`Source::interval`], at which the caller cancels this.
    ///
    /// On an error the place is read again after 2 s, or later if reading fails too. Places that cannot be watched wait here
    /// forever, as this default does.
    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Returns the longest time until the next read.
    fn interval(&self) -> Duration {
        READ_INTERVAL
    }
}

/// The list of a place.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Listing {
    /// One backend in each line, as [`Line`](super::Line) reads it.
    pub(super) text: String,
    /// Whether an empty list removes all backends at once, because the place knows that they are gone. Otherwise those that
    /// answer stay in use, because a directory may have lost its content.
    pub(super) is_authoritative: bool,
}

impl From<String> for Listing {
    fn from(text: String) -> Self {
        Self { text, is_authoritative: false }
    }
}
