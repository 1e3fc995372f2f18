//! Fetches parcels from the balancers, and gives them back.

use std::io::{self, ErrorKind, SeekFrom, Write as _};
use std::sync::Arc;
use std::time::Duration;

use scrimp_depot::parcels::{Incoming, Label, PIECE_BYTES, ParcelError, Parcels, Stored};
use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::name::{NodeName, SiteName};
use scrimp_release::digest::Digest;
use scrimp_release::signed::Refusal;
use scrimp_release::wire::{Hello, Reply};
use scrimp_sys::watch::Watched as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::job::Context;
use crate::link::{self, Node};
use crate::state::State;
use crate::{blocking, disk_failure};

/// Time for which a fetch goes on without getting further. It outlasts a restart of the node or of a balancer.
const PATIENCE: Duration = Duration::from_secs(45);

/// Timeout for the next bytes from a balancer.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for giving a parcel back.
const GIVE_TIMEOUT: Duration = Duration::from_hours(1);

/// The delays after all balancers have failed.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Why one attempt to fetch a parcel has failed.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    /// Another attempt may succeed.
    #[error(transparent)]
    Balancer(#[from] io::Error),
    #[error(transparent)]
    Parcel(#[from] ParcelError),
}

/// The download of one parcel.
pub(crate) struct Fetch<'a> {
    pub(crate) context: &'a Context,
    pub(crate) site: &'a SiteName,
    pub(crate) parcel: Digest,
    /// The balancer to ask first.
    pub(crate) balancer: Option<&'a NodeName>,
}

impl Fetch<'_> {
    /// Stores the parcel once it is verified. After a cut, continues with the missing bytes at any balancer.
    pub(crate) async fn run(&self) -> Result<(), Failure> {
        let parcels = self.context.state.parcels(self.site);
        let mut reason = "no balancer is reachable".to_owned();
        let mut deadline = Instant::now() + PATIENCE;
        let (mut furthest, mut retries) = (0, 0);

        while Instant::now() < deadline {
            for (node, balancer) in self.sources() {
                let mut reached = 0;
                match self.attempt(&parcels, &node, &balancer, &mut reached).await {
                    Ok(()) => return Ok(()),
                    Err(
                        error @ (FetchError::Balancer(_) | FetchError::Parcel(ParcelError::Refused(Refusal::Changed))),
                    ) => {
                        reason = format!("balancer {balancer}: {error}");
                    }
                    Err(FetchError::Parcel(error)) => return Err(explain(&error, &parcels)),
                }
                if reached > furthest {
                    (furthest, retries, deadline) = (reached, 0, Instant::now() + PATIENCE);
                }
            }
            sleep(RETRY.delay(retries)).await;
            retries += 1;
        }

        let fix = "check with `scrimp status` that this machine reaches a balancer, and deploy again";
        Err(Failure::new(format!("cannot fetch the release: {reason}"), fix))
    }

    fn sources(&self) -> Vec<(Arc<Node>, NodeName)> {
        let Some(node) = self.context.link.get() else { return Vec::new() };
        let mut names: Vec<_> = node.membership.balancers.keys().cloned().collect();
        names.sort_by_key(|name| Some(name) != self.balancer);
        names.into_iter().map(|name| (Arc::clone(&node), name)).collect()
    }

    /// Fetches the missing bytes from one balancer. Sets `reached` to the number of bytes on the disk.
    async fn attempt(
        &self,
        parcels: &Parcels,
        node: &Node,
        balancer: &NodeName,
        reached: &mut u64,
    ) -> Result<(), FetchError> {
        let parcel = self.parcel;
        let offset = parcels.received(parcel);
        let mut stream = node.open(balancer, &Hello::Fetch { parcel, offset }).await?;
        let (size, signature) =
            match timeout(READ_TIMEOUT, link::receive(&mut stream)).await.map_err(io::Error::from)?? {
                Reply::Parcel { size, signature } => (size, signature),
                other => return Err(refusal(&other).into()),
            };

        let mut incoming = parcels.receive(parcel, size)?;
        (incoming.offset() == offset).ok_or_else(|| io::Error::other("its copy has another size"))?;
        let copied = copy(&mut stream, &mut incoming, size).await;
        *reached = incoming.offset();
        copied?;

        // The site comes from the job, so a parcel that is signed for another one is refused.
        let label = Label { site: self.site.clone(), signature };
        let chain = self.context.deployers.chain().map_err(io::Error::other)?;
        Ok(blocking(move || incoming.finish(parcel, &label, &chain)).await.map(drop)?)
    }
}

/// Writes bytes from `stream` until the parcel has `size`. A write blocks briefly, which no visitor waits for.
async fn copy(stream: &mut (impl AsyncRead + Unpin), incoming: &mut Incoming, size: u64) -> Result<(), FetchError> {
    let mut rest = stream.take(size.saturating_sub(incoming.offset()));
    let mut piece = vec![0; PIECE_BYTES];
    while rest.limit() > 0 {
        let length = timeout(READ_TIMEOUT, rest.read(&mut piece)).await.map_err(io::Error::from)??;
        (length > 0).ok_or_else(|| io::Error::from(ErrorKind::UnexpectedEof))?;
        incoming.write_all(&piece[..length]).map_err(ParcelError::from)?;
    }
    Ok(())
}

/// Returns the failure for a parcel that this machine cannot store or does not trust.
pub(crate) fn explain(error: &ParcelError, parcels: &Parcels) -> Failure {
    match error {
        ParcelError::Disk(error) => disk_failure(error, "keep the release in", parcels.directory()),
        other => other.to_string().into(),
    }
}

fn refusal(reply: &Reply) -> io::Error {
    io::Error::other(if let Reply::Refused { reason } = reply { reason.as_str() } else { "its reply is not known" })
}

/// Gives a parcel to a balancer that lacks it.
pub(crate) async fn give(state: State, node: Arc<Node>, balancer: NodeName, parcel: Digest) {
    let sites = state.sites().unwrap_or_default();
    let Some(stored) = sites.iter().find_map(|site| state.parcels(site).open(parcel).ok()) else { return };
    let site = stored.label.site.clone();

    match timeout(GIVE_TIMEOUT, send(&node, &balancer, parcel, stored)).await.unwrap_or_else(|late| Err(late.into())) {
        Ok(()) => info!("{site}: the balancer {balancer} has got a part of a release back"),
        Err(error) => warn!("{site}: cannot give a release back to the balancer {balancer}: {error}"),
    }
}

async fn send(node: &Node, balancer: &NodeName, parcel: Digest, stored: Stored) -> io::Result<()> {
    let Stored { file, size, label: Label { site, signature } } = stored;
    let mut stream = node.open(balancer, &Hello::Give { parcel, site, size, signature }).await?;

    let mut reply = link::receive(&mut stream).await?;
    if let Reply::Continue { offset } = reply {
        let mut file = tokio::fs::File::from_std(file);
        file.seek(SeekFrom::Start(offset)).await?;
        tokio::io::copy_buf(&mut BufReader::with_capacity(PIECE_BYTES, file), &mut stream).await?;
        stream.flush().await?;
        reply = link::receive(&mut stream).await?;
    }
    (reply == Reply::Done).ok_or_else(|| refusal(&reply))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cut_transfer_resumes_and_takes_no_byte_beyond_the_size() {
        let directory = tempfile::tempdir().unwrap();
        let parcels = Parcels::new(directory.path().join("parcels"));
        let parcel = Digest::of(b"0123456789");

        let cut = copy(&mut &b"0123"[..], &mut parcels.receive(parcel, 10).unwrap(), 10).await;
        assert!(matches!(cut, Err(FetchError::Balancer(_))));
        assert_eq!(parcels.received(parcel), 4);

        copy(&mut &b"456789 and more"[..], &mut parcels.receive(parcel, 10).unwrap(), 10).await.unwrap();
        assert_eq!(parcels.received(parcel), 10);
        assert!(!parcels.has(parcel), "nothing has verified it");
    }
}
