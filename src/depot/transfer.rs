//! Sends and receives messages and parcels on a connection.

use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_release::digest::Digest;
use scrimp_release::wire::{self, Reply};
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::ReleaseStream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::disk::write_failure;
use crate::parcels::{Incoming, Label, PIECE_BYTES, ParcelError, Stored};
use crate::{Depot, blocking};

/// Longest time for a reply, and for one piece of a parcel.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(30);

/// Why a request between two nodes has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    /// Another attempt may succeed.
    #[error(transparent)]
    Broken(#[from] io::Error),
    /// One side cannot or will not do it.
    #[error("{0}")]
    Refused(Failure),
}

impl From<Failure> for TransferError {
    fn from(failure: Failure) -> Self {
        Self::Refused(failure)
    }
}

impl From<tokio::time::error::Elapsed> for TransferError {
    fn from(elapsed: tokio::time::error::Elapsed) -> Self {
        Self::Broken(elapsed.into())
    }
}

impl From<Reply> for TransferError {
    /// Converts a reply that is not the expected one.
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Refused { reason } => Self::Refused(reason.as_str().into()),
            _ => Self::Refused(Failure::new("its reply is unknown", "run the same version of scrimp on all balancers")),
        }
    }
}

pub(crate) async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let frame = wire::encode(message, wire::BYTES_MAX).map_err(io::Error::other)?;
    stream.write_all(&frame).await?;
    stream.flush().await
}

/// Receives a message of at most `bytes_max` bytes. Has no timeout.
pub(crate) async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    bytes_max: usize,
) -> io::Result<T> {
    let length = receive_length(stream, bytes_max).await?;
    receive_json(stream, length).await
}

pub(crate) async fn receive_length(stream: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<usize> {
    wire::length(stream.read_u32().await?.to_be_bytes(), bytes_max).map_err(io::Error::other)
}

/// Receives the rest of a message. Its memory grows only as its bytes arrive.
pub(crate) async fn receive_json<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    length: usize,
) -> io::Result<T> {
    let mut json = Vec::new();
    (stream.take(length as u64).read_to_end(&mut json).await? == length).ok_or(io::ErrorKind::UnexpectedEof)?;
    wire::decode(&json).map_err(io::Error::other)
}

impl Depot {
    pub(crate) async fn open_parcel(&self, parcel: Digest) -> Result<Stored, Failure> {
        let parcels = self.parcels.clone();
        let opened = blocking(move || parcels.open(parcel)).await;
        opened.map_err(|error| Failure::of(&error).context("cannot read the release"))
    }

    /// Sends the bytes of a parcel from `offset` on.
    pub(crate) async fn send_parcel(&self, stream: &mut ReleaseStream, parcel: Stored, offset: u64) -> io::Result<()> {
        let Stored { mut file, size, .. } = parcel;
        file.seek(SeekFrom::Start(offset.min(size)))?;

        let mut piece = Vec::with_capacity(PIECE_BYTES);
        loop {
            piece.clear();
            let read = move || (&mut file).take(PIECE_BYTES as u64).read_to_end(&mut piece).map(|_| (file, piece));
            (file, piece) = blocking(read).await?;
            if piece.is_empty() {
                return stream.flush().await;
            }
            stream.write_all(&piece).await?;
        }
    }

    /// Begins or resumes the arrival of a parcel.
    pub(crate) async fn expect_parcel(&self, parcel: Digest, size: u64) -> Result<Incoming, TransferError> {
        let parcels = self.parcels.clone();
        blocking(move || parcels.receive(parcel, size)).await.map_err(|error| self.explain(error))
    }

    /// Receives the rest of a parcel with `size` bytes, verifies it, and makes it count.
    pub(crate) async fn receive_parcel(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        mut incoming: Incoming,
        (parcel, size): (Digest, u64),
        label: Label,
    ) -> Result<(), TransferError> {
        let chain = self.saved.get().chain.clone().ok_or_else(|| Failure::from("it knows no deployers"))?;

        let mut piece = Vec::new();
        while incoming.offset() < size {
            piece.resize((size - incoming.offset()).min(PIECE_BYTES as u64) as usize, 0);
            timeout(STALL_MAX, stream.read_exact(&mut piece)).await??;
            let written = blocking(move || incoming.write_all(&piece).map(|()| (incoming, piece))).await;
            (incoming, piece) = written.map_err(|error| self.explain(error.into()))?;
        }

        let verified = blocking(move || incoming.finish(parcel, &label, &chain)).await;
        if let Err(failure) = self.admit(parcel, Some(verified.map_err(|error| self.explain(error))?)).await {
            tracing::warn!("this balancer keeps a release that it cannot read: {failure}");
        }
        Ok(())
    }

    /// Explains why a parcel cannot be stored.
    pub(crate) fn failure(&self, error: ParcelError) -> Failure {
        match error {
            ParcelError::Disk(error) => write_failure(self.parcels.directory(), &error),
            other => other.to_string().into(),
        }
    }

    fn explain(&self, error: ParcelError) -> TransferError {
        if matches!(error, ParcelError::Busy) { io::Error::other(error).into() } else { self.failure(error).into() }
    }
}
