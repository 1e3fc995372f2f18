//! Aborts the connections to a backend that was removed, if `lb.on-removal` is `kill` or its node was expelled from the
//! cluster.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use scrimp_pools::backend::{Lease, Load};
use tokio_util::sync::{WaitForCancellationFuture, WaitForCancellationFutureOwned};

use crate::settings::OnRemoval;
use crate::shared::Shared;

/// Whether the backend was removed and its connections must be aborted.
pub(crate) fn must_abort(shared: &Shared, load: &Load) -> bool {
    load.is_removed() && (shared.config.load().on_removal == OnRemoval::Kill || load.revoked.is_cancelled())
}

/// Runs `work` to completion. Returns `None` if the backend of `lease` is removed first and its connections must be
/// aborted.
pub(crate) async fn run_until_removed<T>(
    shared: &Shared,
    lease: &Lease,
    mut work: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    let load = &lease.backend().load;
    let cancelled = pin!(load.removed.cancelled());
    let mut removal = RemovalWatch::new(shared, load, cancelled);

    poll_fn(|cx| match removal.poll(cx) {
        Poll::Ready(()) => Poll::Ready(None),
        Poll::Pending => work.as_mut().poll(cx).map(Some),
    })
    .await
}

/// Waits until a backend is removed and its connections must be aborted. It is cheap to poll repeatedly from a task
/// that also waits for other events: only the first poll takes the locks of the cancellation token, which all workers
/// share.
pub(crate) struct RemovalWatch<'a, 'l> {
    shared: &'l Shared,
    load: &'l Load,
    cancelled: Pin<&'a mut WaitForCancellationFuture<'l>>,
    /// The waker that is registered with `cancelled`.
    waker: Option<Waker>,
    /// Completes when the backend's node is expelled from the cluster. It is set if the backend was removed gracefully:
    /// its connections may then finish, but a later expulsion must still abort them.
    revoked: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl<'a, 'l> RemovalWatch<'a, 'l> {
    /// Starts to watch for the removal of the backend whose live state is `load`. `cancelled` must be the future of the
    /// cancellation token `load.removed`. An earlier removal is not missed, because the token stays cancelled.
    pub(crate) fn new(
        shared: &'l Shared,
        load: &'l Load,
        cancelled: Pin<&'a mut WaitForCancellationFuture<'l>>,
    ) -> Self {
        Self { shared, load, cancelled, waker: None, revoked: None }
    }

    /// Returns `Ready` once the backend was removed and its connections must be aborted.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(revoked) = &mut self.revoked {
            return revoked.as_mut().poll(cx);
        }

        ready!(self.poll_removed(cx));
        if must_abort(self.shared, self.load) {
            return Poll::Ready(());
        }

        let revoked = Box::pin(self.load.revoked.clone().cancelled_owned());
        self.revoked.insert(revoked).as_mut().poll(cx)
    }

    fn poll_removed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.load.is_removed() {
            return Poll::Ready(());
        }

        if self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            return Poll::Pending;
        }

        self.waker = Some(cx.waker().clone());
        self.cancelled.as_mut().poll(cx)
    }
}
