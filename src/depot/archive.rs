//! Limits the memory that the crate `tar` needs for an archive. It reads long names and pax headers whole.

use std::cell::Cell;
use std::io::{self, Read};

use tar::Entry;

/// Maximum size of the headers of one entry.
const HEADERS_BYTES_MAX: u64 = 1 << 20;

/// The number of bytes that the next part of an archive may have.
#[derive(Debug)]
pub struct Allowance(Cell<u64>);

/// Fails a read that exceeds an [`Allowance`].
#[derive(Debug)]
pub struct Metered<'a, R> {
    inner: R,
    allowance: &'a Allowance,
}

impl Default for Allowance {
    fn default() -> Self {
        Self(Cell::new(HEADERS_BYTES_MAX))
    }
}

impl Allowance {
    /// Wraps an archive after its decompression.
    pub fn meter<R: Read>(&self, inner: R) -> Metered<'_, R> {
        Metered { inner, allowance: self }
    }

    /// Allows the content of `entry`, whether it is read or skipped, and the headers of the next one.
    pub fn admit(&self, entry: &Entry<'_, impl Read>) {
        // A sparse file can claim any size, which would then be left for the headers.
        let content = if entry.header().entry_type().is_gnu_sparse() { 0 } else { entry.size() };
        self.0.set(content.saturating_add(HEADERS_BYTES_MAX));
    }
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        let rest = self.allowance.0.get().checked_sub(length as u64);
        self.allowance.0.set(rest.ok_or_else(|| io::Error::other("a name in the archive is too long"))?);
        Ok(length)
    }
}
