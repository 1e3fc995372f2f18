//! The requests that a balancer sends to the other balancers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::member::{NodeId, Role, Roster};
use scrimp_model::name::{NodeName, SiteName};
use scrimp_release::digest::Digest;
use scrimp_release::signed::StoredChain;
use scrimp_release::wire::{self, Hello, Holdings, Reply};
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::ReleaseStream;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::Depot;
use crate::disk::Saved;
use crate::parcels::Label;
use crate::state::is_too_old;
use crate::transfer::{STALL_MAX, TransferError, receive, send};

/// The delays between exchanges with a balancer that fail.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// Number of attempts to bring something to a balancer. Together they outlast its upgrade, and the detection of its death.
const ATTEMPTS: u32 = 7;

/// Longest time for a balancer to verify and read a parcel of 1 GiB.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the other running balancers that have a depot, each with the id of its process.
pub(crate) fn of(roster: &Roster) -> BTreeMap<NodeName, NodeId> {
    let own = roster.this_node().and_then(|me| me.name.as_ref());
    let balancers = roster.last_runs().filter(|member| member.role == Some(Role::Balancer) && member.is_running());
    let others = balancers.filter(|member| member.name.as_ref() != own && !is_too_old(member));
    others.filter_map(|member| Some((member.name.clone()?, member.id))).collect()
}

/// Exchanges the records and the lists with each balancer that appears, and with all after each change.
pub(crate) async fn follow(depot: &Depot) {
    let (mut roster, mut saved) = (depot.gossip.roster.clone(), depot.saved.subscribe());
    let mut informed: BTreeMap<NodeId, Arc<Saved>> = BTreeMap::new();
    let mut failures = 0;

    loop {
        let (mut peers, own) = (of(&roster.get_and_update()), saved.get_and_update());
        informed.retain(|id, theirs| Arc::ptr_eq(theirs, &own) && peers.values().any(|peer| peer == id));
        // A balancer that has nothing need not ask: the others see its new process.
        peers.retain(|_, id| !informed.contains_key(id) && *own != Saved::default());

        let results = join_all(peers.keys().map(|peer| exchange(depot, peer, own.holdings()))).await;
        failures = if results.iter().all(Result::is_ok) { 0 } else { failures + 1 };
        for ((peer, id), result) in peers.into_iter().zip(results) {
            match result {
                Ok(()) => drop(informed.insert(id, Arc::clone(&own))),
                Err(error) => debug!("cannot exchange the releases with {peer}: {error}"),
            }
        }

        tokio::select! {
            Ok(()) = saved.changed() => {}
            Ok(()) = roster.changed(), if failures == 0 => {}
            () = sleep(BACKOFF.delay(failures)), if failures > 0 => {}
        }
    }
}

async fn connect(depot: &Depot, peer: &NodeName, hello: &Hello) -> Result<ReleaseStream, TransferError> {
    let mut stream = depot.gossip.open_releases(peer).await?;
    send(&mut stream, hello).await?;
    Ok(stream)
}

async fn reply(stream: &mut ReleaseStream, limit: Duration) -> Result<Reply, TransferError> {
    Ok(timeout(limit, receive(stream, wire::BYTES_MAX)).await??)
}

/// Gives `holdings` to a balancer, and takes what it has after that. Both are durable then.
pub(crate) async fn exchange(depot: &Depot, peer: &NodeName, holdings: Holdings) -> Result<(), TransferError> {
    let mut stream = connect(depot, peer, &Hello::Exchange).await?;
    send(&mut stream, &holdings).await?;
    match reply(&mut stream, STALL_MAX).await? {
        Reply::Done => {}
        other => return Err(other.into()),
    }

    let theirs = timeout(STALL_MAX, receive(&mut stream, wire::BYTES_MAX)).await??;
    Ok(depot.merge(&theirs).await?)
}

/// Returns a balancer's lists of deployers, if it has any.
pub(crate) async fn chain(depot: &Depot, peer: &NodeName) -> Result<Option<StoredChain>, TransferError> {
    let mut stream = connect(depot, peer, &Hello::Chain).await?;
    Ok(if let Reply::Chain { chain } = reply(&mut stream, STALL_MAX).await? { Some(chain) } else { None })
}

/// Brings all that is saved, and these parcels, to a balancer. One that goes down meanwhile is no error.
pub(crate) async fn share(depot: &Depot, peer: &NodeName, parcels: &[Digest]) -> Result<(), Failure> {
    let mut roster = depot.gossip.roster.clone();
    let is_gone = async { drop(roster.wait_for(|roster| !of(roster).contains_key(peer)).await) };

    let attempts = async {
        let mut attempt = 0;
        loop {
            attempt += 1;
            match share_once(depot, peer, parcels).await {
                Ok(()) => return Ok(()),
                Err(TransferError::Broken(_)) if attempt < ATTEMPTS => sleep(BACKOFF.delay(attempt - 1)).await,
                Err(TransferError::Broken(error)) => {
                    return Err(Failure::of(&error).with_fix("allow its gossip port for TCP, or stop it"));
                }
                Err(TransferError::Refused(failure)) => return Err(failure),
            }
        }
    };
    tokio::select! {
        () = is_gone => Ok(()),
        result = attempts => result.map_err(|failure| failure.context(format!("the balancer {peer} keeps no copy"))),
    }
}

async fn share_once(depot: &Depot, peer: &NodeName, parcels: &[Digest]) -> Result<(), TransferError> {
    // The lists go first, because the balancer verifies the parcels with them.
    exchange(depot, peer, depot.saved.get().holdings()).await?;
    for parcel in parcels {
        if let Err(error) = give(depot, peer, *parcel).await {
            depot.check_parcel(*parcel).await;
            return Err(error);
        }
    }
    Ok(())
}

async fn give(depot: &Depot, peer: &NodeName, parcel: Digest) -> Result<(), TransferError> {
    let stored = depot.open_parcel(parcel).await?;
    let Label { site, signature } = stored.label.clone();
    let mut stream = connect(depot, peer, &Hello::Give { parcel, site, size: stored.size, signature }).await?;

    let mut last = reply(&mut stream, STALL_MAX).await?;
    if let Reply::Continue { offset } = last {
        depot.send_parcel(&mut stream, stored, offset).await?;
        last = reply(&mut stream, VERIFY_TIMEOUT).await?;
    }
    (last == Reply::Done).ok_or_else(|| last.into())
}

/// Gets a parcel of `site` from a balancer.
pub(crate) async fn fetch(
    depot: &Depot,
    peer: &NodeName,
    parcel: Digest,
    site: &SiteName,
) -> Result<(), TransferError> {
    let offset = depot.parcels.received(parcel);
    let mut stream = connect(depot, peer, &Hello::Fetch { parcel, offset }).await?;
    let (size, signature) = match reply(&mut stream, STALL_MAX).await? {
        Reply::Parcel { size, signature } => (size, signature),
        other => return Err(other.into()),
    };

    let incoming = depot.expect_parcel(parcel, size).await?;
    (incoming.offset() == offset).ok_or_else(|| std::io::Error::other("another transfer has come between"))?;
    depot.receive_parcel(&mut stream, incoming, (parcel, size), Label { site: site.clone(), signature }).await
}
