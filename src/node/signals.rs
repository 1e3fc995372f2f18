//! Turns Unix signals into events of the main loop.

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::NodeEvent;

/// The Unix signals that a node handles.
pub(super) struct Signals {
    stop: Option<(Signal, Signal)>,
    reload: Option<Signal>,
    reopen: Option<Signal>,
    upgrade: Option<Signal>,
}

impl Signals {
    pub(super) fn new() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self {
            stop: Some((listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?)),
            reload: Some(listen(SignalKind::hangup())?),
            reopen: Some(listen(SignalKind::user_defined1())?),
            upgrade: Some(listen(SignalKind::user_defined2())?),
        })
    }

    /// Returns a `Signals` that never receives a signal. It is a placeholder for the real one after that has been moved
    /// into the shutdown task.
    pub(super) fn none() -> Self {
        Self { stop: None, reload: None, reopen: None, upgrade: None }
    }

    /// Waits for the next signal to stop.
    pub(super) async fn stop(&mut self) {
        match &mut self.stop {
            Some((terminate, interrupt)) => {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
            }
            None => std::future::pending().await,
        }
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) -> NodeEvent {
        let (Some((terminate, interrupt)), Some(reload), Some(reopen), Some(upgrade)) =
            (&mut self.stop, &mut self.reload, &mut self.reopen, &mut self.upgrade)
        else {
            return std::future::pending().await;
        };

        loop {
            tokio::select! {
                _ = terminate.recv() => return NodeEvent::Stop,
                _ = interrupt.recv() => return NodeEvent::Stop,
                _ = reload.recv() => return NodeEvent::Reload(None),
                _ = upgrade.recv() => return NodeEvent::Upgrade,
                // Tools like logrotate send USR1 so that a program reopens its log file. scrimp has none, but without a
                // handler the signal would kill the process.
                _ = reopen.recv() => {}
            }
        }
    }
}
