//! An index of the headers in a written request head, so that they can be read without parsing the text again.
//!
//! The index precedes the head in the same buffer, and so needs no allocation. Each entry holds the lengths of one name
//! and its value. The lines follow each other as `name: value` and CR LF, so the lengths give all positions.

/// Size of one header's entry in the index: the lengths of its name and value, as little-endian `u32`. Unused entries
/// are zero.
const ENTRY_BYTES: usize = 8;

/// Records the lengths of each header's name and value in an index, while a request head is being written.
pub(crate) struct IndexWriter {
    /// The offset in the output buffer at which the next header's index entry is written.
    at: usize,
}

impl IndexWriter {
    /// Makes room for at most `headers` entries in an empty buffer.
    pub(crate) fn new(out: &mut Vec<u8>, headers: usize) -> Self {
        out.resize(headers * ENTRY_BYTES, 0);
        Self { at: 0 }
    }

    /// Adds an entry for the next header line. The size limit of heads keeps both lengths far below 4 GiB, so each fits
    /// into 32 bits.
    #[inline]
    pub(crate) fn add(&mut self, out: &mut [u8], name: &str, value_bytes: usize) {
        let entry = name.len() as u64 | (value_bytes as u64) << 32;
        out[self.at..self.at + ENTRY_BYTES].copy_from_slice(&entry.to_le_bytes());
        self.at += ENTRY_BYTES;
    }
}

/// Returns the name and value of each header in `index`. `lines` is the text of these headers.
pub(crate) fn headers<'b>(index: &'b [u8], mut lines: &'b [u8]) -> impl Iterator<Item = (&'b [u8], &'b [u8])> {
    let (entries, _) = index.as_chunks::<ENTRY_BYTES>();

    entries.iter().map_while(move |entry| {
        let entry = u64::from_le_bytes(*entry);
        let is_unused = entry == 0;
        if is_unused {
            return None;
        }

        let name_bytes = entry as u32 as usize;
        let value_bytes = (entry >> 32) as usize;
        let (name, rest) = lines.split_at_checked(name_bytes)?;
        let (value, rest) = rest.strip_prefix(b": ")?.split_at_checked(value_bytes)?;
        lines = rest.strip_prefix(b"\r\n")?;
        Some((name, value))
    })
}
