//! Lets one password check run at a time, and shares that time fairly between keys, sites and clients.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::limit::fair_queue::{FairQueue, Payer, Ticket};

/// The time after which another key, site or client gets the verifier. That is about one check with a bcrypt cost of
/// 10. After a check of 1 s, the others get 1 s each.
const QUANTUM: Duration = Duration::from_millis(50);

/// The queue of the password checks of all workers.
#[derive(Debug)]
pub(super) struct Verifier(Mutex<State>);

#[derive(Debug)]
struct State {
    queue: FairQueue<oneshot::Sender<()>>,
    /// When the current check got its turn. It pays from then on, even if its task is slow to start it.
    turn_began: Instant,
}

impl State {
    /// Lets the next check run, unless one is running.
    fn wake_next(&mut self) {
        if let Some(sender) = self.queue.serve_next() {
            self.turn_began = Instant::now();
            // If the request has just been dropped, its permit passes the turn on.
            let _ = sender.send(());
        }
    }
}

impl Default for Verifier {
    fn default() -> Self {
        Self(Mutex::new(State { queue: FairQueue::new(QUANTUM), turn_began: Instant::now() }))
    }
}

impl Verifier {
    /// Waits until a check of `payer` may run. Dropping the future takes the check out of the queue.
    pub(super) async fn acquire(self: &Arc<Self>, payer: Payer) -> Permit {
        let (sender, receiver) = oneshot::channel();
        let ticket = self.0.lock().queue.join(payer, sender);
        let permit = Permit { verifier: Arc::clone(self), payer, ticket };

        self.0.lock().wake_next();
        // The queue keeps the sender until it is this check's turn, so the channel cannot fail.
        let _ = receiver.await;
        permit
    }
}

/// A check's place in the queue. Dropping it charges the time of the check, and lets the next one run.
pub(super) struct Permit {
    verifier: Arc<Verifier>,
    payer: Payer,
    ticket: Ticket,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.verifier.0.lock();
        let cost = if state.queue.is_serving(self.ticket) { state.turn_began.elapsed() } else { Duration::ZERO };
        state.queue.leave(self.payer, self.ticket, cost);
        state.wake_next();
    }
}
