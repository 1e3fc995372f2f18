//! Copies a parcel between the disk and a store, one chunk at a time.
//!
//! Chunk 0 has the [`Head`], and the others have the parcel's bytes. The head is written last, so a download begins only
//! after an upload has ended.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use scrimp_model::Failure;
use scrimp_model::key::ClusterKey;
use scrimp_release::digest::Digest;
use scrimp_release::signed::Chain;
use scrimp_seed::{CHUNK_BYTES_MAX, Chunk, ChunkName, SeedStore};
use serde::{Deserialize, Serialize};

use super::Stores;
use super::cipher::{Cipher, FileId, TAG_BYTES, file_id};
use crate::parcels::{Label, PIECE_BYTES, Parcel, ParcelError, Stored};

/// The number of a parcel's bytes in each chunk but the last.
pub(super) const PLAIN_BYTES: u64 = 2 * 1024 * 1024;

const _: () = assert!(PLAIN_BYTES as usize + TAG_BYTES <= CHUNK_BYTES_MAX);

/// What must be known of a parcel to download it.
#[derive(Serialize, Deserialize)]
struct Head {
    size: u64,
    #[serde(flatten)]
    label: Label,
}

/// One parcel in one store, under one cluster key.
pub(super) struct Transfer<'a> {
    stores: &'a Stores,
    store: &'a SeedStore,
    parcel: Digest,
    cipher: Cipher,
    pub(super) file: FileId,
}

/// The part of a parcel that one chunk has.
#[derive(Clone, Copy)]
struct Span {
    index: u32,
    offset: u64,
    length: usize,
}

/// Returns the chunks of a parcel with `size` bytes, without the head.
fn spans(size: u64) -> impl Iterator<Item = Span> {
    let offsets = (1..u32::MAX).map(|index| (index, u64::from(index - 1) * PLAIN_BYTES));
    let offsets = offsets.take_while(move |(_, offset)| *offset < size);
    offsets.map(move |(index, offset)| Span { index, offset, length: (size - offset).min(PLAIN_BYTES) as usize })
}

impl<'a> Transfer<'a> {
    pub(super) fn new(stores: &'a Stores, store: &'a SeedStore, key: &ClusterKey, parcel: Digest) -> Self {
        let cipher = Cipher::of_parcel(key, stores.cluster(), parcel);
        Self { stores, store, parcel, cipher, file: file_id(key, stores.cluster(), parcel) }
    }

    /// Returns the parcel's chunks in the store.
    pub(super) async fn list(&self) -> Result<Vec<Chunk>, Failure> {
        self.store.list_chunks(&self.file).await.map_err(|error| error.failure)
    }

    /// Writes each chunk that is not among `present` with the right size.
    pub(super) async fn upload(&self, present: &[Chunk]) -> Result<(), Failure> {
        let (parcels, parcel) = (self.stores.0.parcels.clone(), self.parcel);
        let Stored { file, size, label } = on_disk(move || Ok(parcels.open(parcel)?)).await?;
        let file = Arc::new(file);

        let is_missing = |span: &Span| size_of(present, span.index) != Some((span.length + TAG_BYTES) as u64);
        let missing: Vec<Span> = spans(size).filter(is_missing).collect();
        if !missing.is_empty() {
            self.check(Arc::clone(&file)).await?;
        }

        for Span { index, offset, length } in missing {
            let _permit = self.stores.0.memory.acquire().await;
            let (file, cipher) = (Arc::clone(&file), self.cipher.clone());
            // Allocate here: the allocator would keep a chunk's memory for each blocking thread.
            let mut bytes = Vec::with_capacity(length + TAG_BYTES);
            let sealed = on_disk(move || {
                bytes.resize(length, 0);
                file.read_exact_at(&mut bytes, offset)?;
                Ok(cipher.seal(index, bytes))
            });
            self.write(index, sealed.await?).await?;
        }

        let head = serde_json::to_vec(&Head { size, label }).map_err(|error| error.to_string())?;
        if size_of(present, 0) != Some((head.len() + TAG_BYTES) as u64) {
            self.write(0, self.cipher.seal(0, head)).await?;
        }
        Ok(())
    }

    /// Fails if the disk has changed the parcel. A wrong chunk of the right size would stay in the store for good.
    async fn check(&self, file: Arc<File>) -> Result<(), Failure> {
        if on_disk(move || Ok(digest_of(&file)?)).await? == self.parcel {
            return Ok(());
        }
        self.stores.0.damaged.send_replace(Some(self.parcel));
        Err(Failure::new("this balancer's copy of a release is damaged", "check its disk, and try again"))
    }

    /// Downloads the parcel, verifies it, and keeps it. Returns `None` if the store does not have it.
    pub(super) async fn download(&self, chain: &Chain) -> Result<Option<Parcel>, Failure> {
        let Some(head) = self.read(0).await? else { return Ok(None) };
        let head = self.cipher.open(0, head).and_then(|json| serde_json::from_slice(&json).ok());
        let Head { size, label } = head.ok_or_else(|| self.damaged(0))?;

        let (parcels, parcel) = (self.stores.0.parcels.clone(), self.parcel);
        let mut incoming = on_disk(move || parcels.receive(parcel, size)).await?;
        for Span { index, offset, length } in spans(size) {
            let known = incoming.offset().saturating_sub(offset) as usize;
            if known >= length {
                continue;
            }

            let _permit = self.stores.0.memory.acquire().await;
            let sealed = self.read(index).await?.ok_or_else(|| self.damaged(index))?;
            let cipher = self.cipher.clone();
            let written = on_disk(move || {
                let Some(bytes) = cipher.open(index, sealed).filter(|bytes| bytes.len() == length) else {
                    return Ok(None);
                };
                incoming.write_all(&bytes[known..])?;
                Ok(Some(incoming))
            });
            incoming = written.await?.ok_or_else(|| self.damaged(index))?;
        }

        let chain = chain.clone();
        on_disk(move || incoming.finish(parcel, &label, &chain)).await.map(Some)
    }

    async fn read(&self, index: u32) -> Result<Option<Vec<u8>>, Failure> {
        self.store.read_chunk(ChunkName { file: self.file, index }).await.map_err(|error| error.failure)
    }

    async fn write(&self, index: u32, sealed: Vec<u8>) -> Result<(), Failure> {
        self.store.write_chunk(ChunkName { file: self.file, index }, sealed).await.map_err(|error| error.failure)
    }

    fn damaged(&self, index: u32) -> Failure {
        let name = ChunkName { file: self.file, index };
        let text = format!("clusters/{}/parcels/{name} is missing or damaged", self.stores.cluster());
        Failure::new(text, "delete that object. If no machine has the release any more, deploy the site again")
    }
}

fn digest_of(file: &File) -> io::Result<Digest> {
    let (mut hash, mut piece) = (Context::new(&SHA256), Vec::with_capacity(PIECE_BYTES));
    while file.take(PIECE_BYTES as u64).read_to_end(&mut piece)? > 0 {
        hash.update(&piece);
        piece.clear();
    }

    let mut digest = Digest([0; _]);
    digest.0.copy_from_slice(hash.finish().as_ref());
    Ok(digest)
}

fn size_of(chunks: &[Chunk], index: u32) -> Option<u64> {
    chunks.iter().find(|chunk| chunk.name.index == index).map(|chunk| chunk.bytes)
}

/// Runs `work` with the parcel directory on a blocking thread.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ParcelError> + Send + 'static,
) -> Result<T, Failure> {
    let result = tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?;
    result.map_err(|error| match error {
        ParcelError::Disk(error) => {
            Failure::of(&error).context("this balancer's disk has failed").or_fix("check its state directory")
        }
        other => other.to_string().into(),
    })
}
