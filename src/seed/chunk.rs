//! The pieces in which a store keeps large files, as `clusters/CLUSTER/parcels/FILE-INDEX`.
//!
//! Each piece is an ordinary object. So a transfer needs little memory and can resume, and a bucket needs no permission
//! for multipart uploads.

use std::fmt;
use std::time::{Duration, SystemTime};

use scrimp_model::Failure;

use super::{Kind, SeedError, SeedErrorKind, SeedStore, within};

/// Maximum size of a chunk: 2 MiB, and room for its encryption.
pub const CHUNK_BYTES_MAX: usize = 2 * 1024 * 1024 + 64;

/// The directory of the chunks, beside those of the collections.
pub(super) const DIRECTORY: &str = "parcels";

/// Maximum number of chunks in a listing. Full ones have 125 GiB.
pub(super) const CHUNKS_MAX: usize = 64_000;

/// Timeout for an access to a directory. It is long enough for a chunk on a slow shared disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(120);

/// The name of a chunk. Its text is the file's id in 40 hexadecimal digits, a hyphen, and the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkName {
    /// The id of the file.
    pub file: [u8; 20],
    /// The position in the file, from 0.
    pub index: u32,
}

/// A chunk in a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chunk {
    /// Its name.
    pub name: ChunkName,
    /// Its size.
    pub bytes: u64,
    /// When it was written, by the store's clock.
    pub stored_at: SystemTime,
}

impl ChunkName {
    /// Parses the name of an object. Returns `None` unless it is exactly the text of a name.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (digits, index) = text.split_once('-')?;
        let mut name = Self { file: [0; 20], index: index.parse().ok()? };
        for (at, byte) in name.file.iter_mut().enumerate() {
            *byte = u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok()?;
        }
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for ChunkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", hex(&self.file), self.index)
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl SeedStore {
    /// Lists the chunks of all files whose id begins with `prefix`, in no order.
    ///
    /// # Errors
    /// If the store cannot be read, or has too many chunks.
    pub async fn list_chunks(&self, prefix: &[u8]) -> Result<Vec<Chunk>, SeedError> {
        let chunks = match &self.0 {
            Kind::S3(store) => Box::pin(store.list_chunks(&hex(prefix))).await?,
            Kind::File(store) => within(DISK_TIMEOUT, store.list_chunks(hex(prefix))).await?,
            Kind::Fixed(_) => Some(Vec::new()),
        };

        chunks.ok_or_else(|| {
            let text = format!("the store has more than {CHUNKS_MAX} objects in the directory {DIRECTORY}");
            let fix = "delete that directory while a balancer runs, and restart the balancer, which fills it again";
            SeedError::new(SeedErrorKind::Failing, Failure::new(text, fix))
        })
    }

    /// Reads a chunk. Returns `None` if it does not exist, and only the start of one that is too large.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub async fn read_chunk(&self, name: ChunkName) -> Result<Option<Vec<u8>>, SeedError> {
        match &self.0 {
            Kind::S3(store) => Box::pin(store.read_chunk(name)).await,
            Kind::File(store) => within(DISK_TIMEOUT, store.read_chunk(name)).await,
            Kind::Fixed(_) => Ok(None),
        }
    }

    /// Writes a chunk atomically. All users of the store can read it, so it must be encrypted.
    ///
    /// # Errors
    /// If the store did not confirm the write.
    pub async fn write_chunk(&self, name: ChunkName, bytes: Vec<u8>) -> Result<(), SeedError> {
        match &self.0 {
            Kind::S3(store) => Box::pin(store.write_chunk(name, bytes)).await,
            Kind::File(store) => within(DISK_TIMEOUT, store.write_chunk(name, bytes)).await,
            Kind::Fixed(_) => Ok(()),
        }
    }

    /// Removes a chunk. Succeeds if it does not exist.
    ///
    /// # Errors
    /// If the chunk may still be in the store.
    pub async fn remove_chunk(&self, name: ChunkName) -> Result<(), SeedError> {
        match &self.0 {
            Kind::S3(store) => Box::pin(store.remove_chunk(name)).await,
            Kind::File(store) => within(DISK_TIMEOUT, store.remove_chunk(name)).await,
            Kind::Fixed(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_text_of_a_name_is_a_chunk() {
        let name = ChunkName { file: [0xab; 20], index: 17 };
        let text = name.to_string();
        assert_eq!(ChunkName::parse(&text), Some(name));

        let changed = [text.to_uppercase(), text.replace('-', "-0"), text.replace('-', "ab-"), text.replace("ab", "€")];
        for other in changed.into_iter().chain([text[2..].to_owned(), format!(".{text}.tmp")]) {
            assert_eq!(ChunkName::parse(&other), None, "{other}");
        }
    }
}
