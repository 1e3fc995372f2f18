//! Serves the connections of appliers and other balancers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::pass::{Origin, Pass};
use scrimp_release::digest::Digest;
use scrimp_release::rollout::{Machine, Orders, Presence};
use scrimp_release::wire::{self, Hello, Holdings, Reply, ToApplier, ToBalancer};
use scrimp_sys::descriptors;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::{ReleaseClient, ReleaseStream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::facts::machine_of;
use crate::parcels::Label;
use crate::slots::{Slot, Slots};
use crate::state::Session;
use crate::transfer::{STALL_MAX, TransferError, receive, receive_json, receive_length, send};
use crate::{Depot, blocking};

/// Maximum number of connections of invited nodes. They also get at most an eighth of the file descriptors.
const CONNECTIONS_MAX: u64 = 4096;

/// Maximum number of requests for parcels that wait for one session.
const WANTED_MAX: usize = 16;

/// The pause after each message of a session. So no machine can keep the depot busy.
const PAUSE: Duration = Duration::from_millis(5);

/// The further pause for each byte of a message.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(1);

/// Serves each connection in a task of its own, until its node is removed from the cluster.
pub(crate) async fn serve(depot: &Arc<Depot>) {
    let Some(mut clients) = depot.gossip.take_release_clients() else { return };
    let slots = Slots::default();
    let mut tasks = JoinSet::new();

    loop {
        let mut client = tokio::select! {
            Some(client) = clients.recv() => client,
            Some(_) = tasks.join_next() => continue,
            else => return,
        };
        let total = (descriptors::limit() / 8).min(CONNECTIONS_MAX) as usize;
        let Some(slot) = slots.take(&client.pass, total).filter(|_| client.move_here().is_ok()) else {
            debug!("refused a connection of {} for releases: it has too many", client.pass.node.name);
            continue;
        };

        let (depot, name) = (Arc::clone(depot), client.pass.node.name.clone());
        let revoked = client.revoked(Arc::clone(&depot.gossip.tunnels));
        tasks.spawn(async move {
            tokio::select! {
                biased;
                () = revoked => {}
                result = Box::pin(serve_one(&depot, client, slot)) => if let Err(error) = result {
                    debug!("a connection of {name} for releases has ended: {error}");
                },
            }
        });
    }
}

async fn serve_one(depot: &Depot, client: ReleaseClient, slot: Slot) -> Result<(), TransferError> {
    let ReleaseClient { mut stream, pass, .. } = client;
    let has_key = pass.origin == Origin::ClusterKey;
    let hello = timeout(STALL_MAX, receive(&mut stream, wire::HELLO_BYTES_MAX)).await??;
    if !has_key {
        // The node may have been removed while this balancer was stopped. The yield lets the caller check that.
        timeout(STALL_MAX, depot.gossip.tunnels.wait_until_removals_known()).await?;
        tokio::task::yield_now().await;
    }
    if depot.saved.get().chain.is_none() {
        depot.read_deployers().await;
        depot.save(|_| ()).await?;
    }

    let result = match hello {
        Hello::Session => return Ok(session(depot, stream, pass, slot, Presence::Ready).await?),
        Hello::NoDeployers => return Ok(session(depot, stream, pass, slot, Presence::NoDeployers).await?),
        Hello::NoBackend => return Ok(session(depot, stream, pass, slot, Presence::NoBackend).await?),
        Hello::Fetch { parcel, offset } => fetch(depot, &mut stream, &pass, parcel, offset).await,
        Hello::Give { parcel, site, size, signature } => {
            give(depot, &mut stream, has_key, (parcel, size), Label { site, signature }).await
        }
        Hello::Chain => match depot.saved.get().chain.as_ref().map(|chain| chain.stored()) {
            Some(chain) => Ok(send(&mut stream, &Reply::Chain { chain }).await?),
            None => Err(Failure::from("it knows no deployers").into()),
        },
        Hello::Exchange if has_key => exchange(depot, &mut stream).await,
        Hello::Exchange | Hello::Unknown => Err(Failure::from("it takes no such request").into()),
    };

    if let Err(TransferError::Refused(failure)) = &result {
        send(&mut stream, &Reply::Refused { reason: failure.to_string().into() }).await?;
    }
    stream.shutdown().await?;
    result
}

async fn fetch(
    depot: &Depot,
    stream: &mut ReleaseStream,
    pass: &Pass,
    parcel: Digest,
    offset: u64,
) -> Result<(), TransferError> {
    // The reason does not tell whether the parcel exists.
    let may_fetch = || depot.state.lock().may_fetch(pass, parcel, &depot.gossip.roster.get());
    (pass.origin == Origin::ClusterKey || may_fetch())
        .ok_or_else(|| Failure::from("it has no such release for this machine"))?;

    let sent = async {
        let stored = depot.open_parcel(parcel).await?;
        send(stream, &Reply::Parcel { size: stored.size, signature: stored.label.signature.clone() }).await?;
        depot.send_parcel(stream, stored, offset).await.map_err(TransferError::Broken)
    };
    let result = sent.await;

    // The receiver does not say what it has found. Checking only now delays no intact parcel.
    depot.check_parcel(parcel).await;
    result
}

/// Takes any signed parcel from a node that `has_key`, and from others only one that this balancer misses.
async fn give(
    depot: &Depot,
    stream: &mut ReleaseStream,
    has_key: bool,
    (parcel, size): (Digest, u64),
    label: Label,
) -> Result<(), TransferError> {
    let is_needed = depot.state.lock().balancer.parcels().contains(&parcel);
    (has_key || is_needed).ok_or_else(|| Failure::from("it needs no such release"))?;

    let (parcels, counts) = (depot.parcels.clone(), depot.state.lock().contents.contains_key(&parcel));
    if !(counts && blocking(move || parcels.touch(parcel)).await) {
        let incoming = depot.expect_parcel(parcel, size).await?;
        send(stream, &Reply::Continue { offset: incoming.offset() }).await?;
        depot.receive_parcel(stream, incoming, (parcel, size), label).await?;
    }
    Ok(send(stream, &Reply::Done).await?)
}

async fn exchange(depot: &Depot, stream: &mut ReleaseStream) -> Result<(), TransferError> {
    let theirs: Holdings = timeout(STALL_MAX, receive(stream, wire::BYTES_MAX)).await??;
    depot.merge(&theirs).await?;
    send(stream, &Reply::Done).await?;
    Ok(send(stream, &depot.saved.get().holdings()).await?)
}

/// Ends a session when its task ends or is dropped.
struct Open<'a> {
    depot: &'a Depot,
    machine: Machine,
    id: u64,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.depot.update(|state| state.close(&self.machine, self.id));
    }
}

async fn session(
    depot: &Depot,
    stream: ReleaseStream,
    pass: Arc<Pass>,
    slot: Slot,
    presence: Presence,
) -> io::Result<()> {
    let open = Open { depot, machine: machine_of(&pass), id: rand::random() };
    let (orders, orders_rx) = watch::channel(Orders::default());
    let (wanted, wanted_rx) = mpsc::channel(WANTED_MAX);
    let has_room = depot.update(|state| state.open(Session { id: open.id, pass, presence, orders, wanted }));
    has_room.ok_or_else(|| io::Error::other("there are too many sessions"))?;

    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        result = read_reports(&open, reader, slot) => result,
        result = write_orders(depot, writer, orders_rx, wanted_rx) => result,
    }
}

async fn read_reports(open: &Open<'_>, mut stream: impl AsyncRead + Unpin, mut slot: Slot) -> io::Result<()> {
    // The last report stays in memory while another message arrives.
    let mut report_bytes = 0;
    loop {
        let length = receive_length(&mut stream, wire::TO_BALANCER_BYTES_MAX).await?;
        slot.charge(length.max(report_bytes)).ok_or_else(|| io::Error::other("the messages are too large"))?;

        match receive_json(&mut stream, length).await? {
            ToBalancer::Report { report } => open.depot.update(|state| {
                report_bytes = length;
                if state.is_open(&open.machine, open.id) {
                    state.balancer.receive(&open.machine, report);
                }
            }),
            ToBalancer::Chain { chain } => {
                if let Err(error) = open.depot.update(|state| state.update_chain(&chain, false)) {
                    debug!("ignored the deployers of {}: {error}", open.machine.name);
                }
            }
            ToBalancer::Unknown => {}
        }
        sleep(PAUSE + PAUSE_PER_BYTE * length as u32).await;
    }
}

/// Sends the newest lists and orders whenever they change. Returns when the session is replaced.
async fn write_orders(
    depot: &Depot,
    mut stream: impl AsyncWrite + Unpin,
    mut orders: watch::Receiver<Orders>,
    mut wanted: mpsc::Receiver<Digest>,
) -> io::Result<()> {
    let mut saved = depot.saved.subscribe();
    let (mut sent_chain, mut message) = (None, None);

    loop {
        let chain = saved.get_and_update().chain.clone();
        if let Some(new) = chain.as_ref().filter(|_| chain != sent_chain) {
            send(&mut stream, &ToApplier::Chain { chain: new.stored() }).await?;
        }
        sent_chain = chain;
        if let Some(message) = &message {
            send(&mut stream, message).await?;
        }

        message = tokio::select! {
            Ok(()) = saved.changed() => None,
            Some(parcel) = wanted.recv() => Some(ToApplier::Wanted { parcel }),
            changed = orders.changed() => match changed {
                Ok(()) => Some(ToApplier::Orders { orders: orders.get_and_update() }),
                Err(_) => return Ok(()),
            },
        };
    }
}
