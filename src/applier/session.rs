//! Keeps a session with one balancer open.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::backoff::Backoff;
use scrimp_model::name::NodeName;
use scrimp_release::rollout::{Orders, Report};
use scrimp_release::signed::StoredChain;
use scrimp_release::wire::{self, Hello, TO_BALANCER_BYTES_MAX, ToApplier, ToBalancer};
use scrimp_sys::watch::Watched as _;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{debug, warn};

use crate::job::Context;
use crate::link::{self, Node};
use crate::transfer;

/// The delays between two attempts. A balancer of an older version closes each.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// Maximum number of parcels that go back to one balancer at a time. It asks for the others again.
const GIFTS_MAX: usize = 16;

/// What has happened in a session.
pub(crate) enum Event {
    /// A connection has begun. It sends each report that arrives in this channel.
    Opened(watch::Sender<Option<Report>>),
    Orders(Orders),
    Closed,
}

/// The sessions with one run of a balancer.
pub(crate) struct Session {
    pub(crate) context: Arc<Context>,
    pub(crate) balancer: NodeName,
    /// Tells the events of this task from those of an earlier one.
    pub(crate) serial: u64,
    pub(crate) events: mpsc::Sender<(u64, Event)>,
}

impl Session {
    /// Connects again whenever the connection ends. Never returns.
    pub(crate) async fn run(self) {
        let mut retries = 0;
        loop {
            let began = Instant::now();
            let Err(error) = self.converse().await;
            debug!("no session with the balancer {}: {error}", self.balancer);
            self.report(Event::Closed).await;

            retries = if began.elapsed() > RETRY.max { 0 } else { u32::saturating_add(retries, 1) };
            tokio::time::sleep(RETRY.delay(retries)).await;
        }
    }

    async fn converse(&self) -> io::Result<Infallible> {
        let node = self.context.link.get().ok_or(io::ErrorKind::NotConnected)?;
        let (reader, writer) = tokio::io::split(node.open(&self.balancer, &Hello::Session).await?);
        let (report_sender, reports) = watch::channel(None);
        let (chain_sender, chains) = watch::channel(None);
        self.report(Event::Opened(report_sender)).await;

        tokio::select! {
            ended = self.listen(&node, reader, chain_sender) => ended,
            ended = speak(writer, reports, chains) => ended,
        }
    }

    async fn listen(
        &self,
        node: &Arc<Node>,
        mut reader: impl AsyncRead + Unpin,
        chains: watch::Sender<Option<StoredChain>>,
    ) -> io::Result<Infallible> {
        let mut gifts = JoinSet::new();
        loop {
            match link::receive(&mut reader).await? {
                ToApplier::Orders { orders } => self.report(Event::Orders(orders)).await,
                ToApplier::Chain { chain } => match self.context.deployers.update(&chain) {
                    Ok(newer) => drop(chains.send_replace(newer)),
                    Err(error) => warn!("the deployers of the balancer {} are ignored: {error}", self.balancer),
                },
                ToApplier::Wanted { parcel } => {
                    while gifts.try_join_next().is_some() {}
                    if gifts.len() < GIFTS_MAX {
                        let state = self.context.state.clone();
                        gifts.spawn(transfer::give(state, Arc::clone(node), self.balancer.clone(), parcel));
                    }
                }
                ToApplier::Unknown => {}
            }
        }
    }

    async fn report(&self, event: Event) {
        let _ = self.events.send((self.serial, event)).await;
    }
}

/// Sends the newest report whenever it changes, and the lists of deployers if the balancer lacks one.
async fn speak(
    mut writer: impl AsyncWrite + Unpin,
    mut reports: watch::Receiver<Option<Report>>,
    mut chains: watch::Receiver<Option<StoredChain>>,
) -> io::Result<Infallible> {
    loop {
        tokio::select! {
            biased;
            Ok(()) = chains.changed() => {
                let Some(chain) = chains.get_and_update() else { continue };
                if let Ok(frame) = wire::encode(&ToBalancer::Chain { chain }, TO_BALANCER_BYTES_MAX) {
                    writer.write_all(&frame).await?;
                }
            }
            changed = reports.changed() => {
                changed.map_err(|_| io::Error::other("this machine has too many sessions"))?;
                let Some(report) = reports.get_and_update() else { continue };
                link::send(&mut writer, &ToBalancer::Report { report }, TO_BALANCER_BYTES_MAX).await?;
            }
        }
    }
}
