//! Shares a worker's CPU time fairly between keys, sites and clients.
//!
//! tokio runs ready tasks in the order in which they became ready, however long each takes. So a site with 32 expensive
//! responses would delay each step of another site's request 32 times. Two rules prevent that:
//!
//! 1. **A turn is short.** A turn is one poll of a task. Each loop whose length a peer controls calls [`poll_continue`]
//!    after a piece of work, and so yields after [`TURN`], whether the time went into compression, TLS or copying.
//! 2. **A busy worker chooses the next task.** While the worker keeps up, a task runs as soon as tokio polls it.
//!    Otherwise it waits in a [`FairQueue`], which wakes one task at a time and charges the turn to its [`Payer`].
//!
//! The worker's time is divided into rounds. A round ends when tokio has looked for I/O events and has polled the tasks
//! that were ready. [`run_rounds`] notices that, because it yields and is polled after them.
//!
//! Each worker thread has its own scheduler. Turns are measured with the wall clock, because reading a thread's CPU
//! time takes a system call.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use tokio::task::yield_now;

use crate::limit::fair_queue::{FairQueue, Payer, Ticket, Work};

/// The time after which a task yields. gzip takes about this long for one piece of 16 KiB. A request with a new TLS
/// connection has about ten steps, and each may wait for one turn of each busy key.
const TURN: Duration = Duration::from_micros(500);

/// The time in one round after which tasks no longer run at once, but wait in the queue. That is enough for several
/// hundred ordinary requests, so they rarely pay for the queue.
const ROUND_MAX: Duration = Duration::from_millis(4);

/// The highest cost that is charged for one turn. A longer turn usually means that the kernel has paused the thread,
/// which is not the fault of the site.
const COST_MAX: Duration = Duration::from_millis(4);

/// A site is overloading its worker once it has used this much time while it always had a task in the queue. A browser
/// that loads all files of a page at once stays below that.
const OVERLOAD_AFTER: Duration = Duration::from_millis(100);

thread_local! {
    static SCHEDULER: Scheduler = Scheduler::new();
}

struct Scheduler {
    queue: RefCell<FairQueue<Waker>>,
    /// The payer of the task that runs now, which [`assign`] can change for its later turns.
    payer: Cell<Payer>,
    /// When the running task must yield. `None` between turns.
    turn_end: Cell<Option<Instant>>,
    /// The time that tasks have used in this round.
    used: Cell<Duration>,
    /// Wakes [`run_rounds`]. `None` while that task is awake.
    rounds: Cell<Option<Waker>>,
}

impl Scheduler {
    fn new() -> Self {
        Self {
            queue: RefCell::new(FairQueue::new(TURN)),
            payer: Cell::default(),
            turn_end: Cell::default(),
            used: Cell::default(),
            rounds: Cell::default(),
        }
    }

    /// Ready when a task may run. Until then, the task is in the queue.
    fn poll_admit(&self, cx: &Context<'_>, task: &mut Turns) -> Poll<()> {
        let mut queue = self.queue.borrow_mut();
        if let Some(ticket) = task.ticket {
            return if queue.is_serving(ticket) { Poll::Ready(()) } else { Poll::Pending };
        }

        let keeps_up = queue.is_empty() && self.used.get() < ROUND_MAX;
        if keeps_up && !task.has_used_whole_turn {
            return Poll::Ready(());
        }

        task.ticket = Some(queue.join(task.payer, cx.waker().clone()));
        self.wake_rounds();
        Poll::Pending
    }

    /// Charges a turn that took `elapsed`, and passes the turn on unless the round is used up.
    fn end_turn(&self, task: &mut Turns, elapsed: Duration) {
        self.turn_end.set(None);
        self.used.set(self.used.get() + elapsed);
        task.has_used_whole_turn = elapsed >= TURN;

        let ticket = task.ticket.take();
        if let Some(ticket) = ticket {
            self.queue.borrow_mut().leave(task.payer, ticket, elapsed.min(COST_MAX));
        }
        task.payer = self.payer.get();

        if self.used.get() >= TURN {
            self.wake_rounds();
        } else if ticket.is_some() {
            self.wake_next();
        }
    }

    /// Gives the next task in the queue its turn, unless one has it already.
    fn wake_next(&self) {
        let next = self.queue.borrow_mut().serve_next();
        if let Some(waker) = next {
            waker.wake();
        }
    }

    fn wake_rounds(&self) {
        if let Some(waker) = self.rounds.take() {
            waker.wake();
        }
    }

    /// Ready when a new round must begin.
    fn poll_round_over(&self, cx: &Context<'_>) -> Poll<()> {
        if self.used.get() >= TURN || !self.queue.borrow().is_empty() {
            return Poll::Ready(());
        }

        self.rounds.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}

/// Begins each round. A thread must run this task for as long as it has tasks with [`Turns`].
pub(crate) async fn run_rounds() {
    loop {
        poll_fn(|cx| SCHEDULER.with(|scheduler| scheduler.poll_round_over(cx))).await;

        // tokio polls a task that has yielded only after it has looked for I/O events. The tasks that those wake join
        // the queue first, and so compete for the next turn.
        yield_now().await;

        SCHEDULER.with(|scheduler| {
            scheduler.used.set(Duration::ZERO);
            scheduler.wake_next();
        });
    }
}

/// The state of one task in the scheduler. Dropping it takes the task out of the queue.
pub(crate) struct Turns {
    payer: Payer,
    /// The task's entry in the queue, while it waits or runs from there.
    ticket: Option<Ticket>,
    /// Whether the last turn lasted [`TURN`]. Such a task always waits in the queue, even on an idle worker. Otherwise
    /// it would run on for [`ROUND_MAX`] before the worker notices a new request.
    has_used_whole_turn: bool,
}

impl Turns {
    pub(crate) fn new(payer: Payer) -> Self {
        Self { payer, ticket: None, has_used_whole_turn: false }
    }

    /// Calls `work` if it is this task's turn. Otherwise returns `Pending`, and wakes the task when its turn has come.
    #[inline]
    pub(crate) fn poll<T>(&mut self, cx: &mut Context<'_>, work: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        let began = ready!(self.poll_begin(cx));
        let polled = work(cx);
        SCHEDULER.with(|scheduler| scheduler.end_turn(self, began.elapsed()));
        polled
    }

    /// Ready when the task's turn begins. Returns that time.
    fn poll_begin(&mut self, cx: &Context<'_>) -> Poll<Instant> {
        SCHEDULER.with(|scheduler| {
            ready!(scheduler.poll_admit(cx, self));

            let began = Instant::now();
            scheduler.payer.set(self.payer);
            scheduler.turn_end.set(Some(began + TURN));
            Poll::Ready(began)
        })
    }
}

impl Drop for Turns {
    fn drop(&mut self) {
        // If the task had the turn, the next round passes it on: rounds continue while the queue is not empty.
        if let Some(ticket) = self.ticket {
            SCHEDULER.with(|scheduler| scheduler.queue.borrow_mut().leave(self.payer, ticket, Duration::ZERO));
        }
    }
}

/// Returns a future that polls `task` only in its turns. Spawn each task that a client or a backend can keep busy with
/// this, or with [`Turns`].
pub(crate) fn in_turns<T>(payer: Payer, task: impl Future<Output = T>) -> impl Future<Output = T> {
    let mut turns = Turns::new(payer);
    let mut task = Box::pin(task);
    poll_fn(move |cx| turns.poll(cx, |cx| task.as_mut().poll(cx)))
}

/// Returns the payer of the running task, for the tasks that it spawns.
pub(crate) fn payer() -> Payer {
    SCHEDULER.with(|scheduler| scheduler.payer.get())
}

/// Charges the later turns of the running task to `work`.
///
/// Returns whether the task should yield before it does something expensive, because it has got this turn from another
/// share while tasks are waiting.
#[inline]
pub(crate) fn assign(work: Work) -> bool {
    SCHEDULER.with(|scheduler| {
        let before = scheduler.payer.get();
        scheduler.payer.set(Payer { work, ..before });
        before.work != work && !scheduler.queue.borrow().is_empty()
    })
}

/// Whether the running task has used up its turn. Always `false` outside of a turn.
pub(crate) fn is_turn_over() -> bool {
    let turn_end = SCHEDULER.with(|scheduler| scheduler.turn_end.get());
    turn_end.is_some_and(|end| Instant::now() >= end)
}

/// Ready if the running task may go on. After its turn, returns `Pending` and wakes the task for its next turn.
///
/// Call this only after a piece of work. On a slow machine, a task that called it first could yield forever.
pub(crate) fn poll_continue(cx: &Context<'_>) -> Poll<()> {
    if !is_turn_over() {
        return Poll::Ready(());
    }

    cx.waker().wake_by_ref();
    Poll::Pending
}

/// Whether the site of the running task wants more time than the worker can give it, so that it should skip optional
/// work.
pub(crate) fn is_site_overloading() -> bool {
    SCHEDULER.with(|scheduler| scheduler.queue.borrow().spent_by_site(scheduler.payer.get()) >= OVERLOAD_AFTER)
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use scrimp_model::share::KeyOwner;
    use tokio::task::{JoinHandle, LocalSet, spawn_local};
    use tokio::time::timeout;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(20);

    fn payer_of(key: &str) -> Payer {
        Payer { work: Work::Site(KeyOwner::named(key).into()), ..Payer::default() }
    }

    /// Spawns tasks that use each of their turns in full, and count them.
    fn flood(count: usize, turns: &Rc<Cell<usize>>) -> Vec<JoinHandle<()>> {
        let spawn = |_| {
            let turns = Rc::clone(turns);
            let work = poll_fn(move |cx| {
                turns.set(turns.get() + 1);
                while poll_continue(cx).is_ready() {}
                Poll::Pending
            });
            spawn_local(in_turns(payer_of("evil"), work))
        };
        (0..count).map(spawn).collect()
    }

    #[tokio::test]
    async fn step_of_another_key_waits_for_few_turns() {
        let test = async {
            spawn_local(run_rounds());
            let turns = Rc::default();
            let _flood = flood(200, &turns);

            let visit = async {
                for _ in 0..10 {
                    yield_now().await;
                }
                assert!(!is_site_overloading());
            };
            in_turns(payer_of("good"), visit).await;

            // Without the queue, each of the 10 steps would wait for 200 turns.
            assert!(turns.get() < 100, "{} turns", turns.get());
        };
        LocalSet::new().run_until(test).await;
    }

    #[test]
    fn task_that_used_a_whole_turn_waits_on_an_idle_worker() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut turns = Turns::new(payer_of("evil"));
        let whole_turn = |cx: &mut Context<'_>| {
            while poll_continue(cx).is_ready() {}
            Poll::Ready(())
        };

        assert!(turns.poll(&mut cx, whole_turn).is_ready());
        assert!(turns.poll(&mut cx, whole_turn).is_pending());
    }

    #[tokio::test]
    async fn aborted_tasks_do_not_block_the_queue() {
        let test = async {
            spawn_local(run_rounds());
            let turns = Rc::default();
            let flood = flood(20, &turns);

            let overload = async {
                while !is_site_overloading() {
                    yield_now().await;
                }
            };
            in_turns(payer_of("evil"), overload).await;

            flood.iter().for_each(JoinHandle::abort);
            in_turns(payer_of("evil"), yield_now()).await;
            assert!(SCHEDULER.with(|scheduler| scheduler.queue.borrow().is_empty()));
        };
        timeout(PATIENCE, LocalSet::new().run_until(test))
            .await
            .expect("a task never got its turn, or no overload was seen");
    }
}
