//! Notifies the waiting tasks of one worker, like `tokio::sync::Notify` but without a lock: only one thread uses it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Waker};

/// How many empty slots remain after the last listener leaves, so that a client with one request at a time causes no
/// allocations.
const SLOTS_KEPT: usize = 64;

/// Wakes all tasks that listen. Lives on one thread.
#[derive(Default)]
pub(crate) struct LocalNotify {
    notifications: Cell<u64>,
    slots: RefCell<Slots>,
}

#[derive(Default)]
struct Slots {
    wakers: Vec<Option<Waker>>,
    /// Indices of the empty slots.
    free: Vec<usize>,
}

impl LocalNotify {
    /// Wakes all tasks that listen now.
    pub(crate) fn notify_waiters(&self) {
        self.notifications.set(self.notifications.get() + 1);
        self.slots.borrow().wakers.iter().flatten().for_each(Waker::wake_by_ref);
    }

    /// Returns how often [`Self::notify_waiters`] was called. Compare two results to detect a notification between
    /// them.
    pub(crate) fn notifications(&self) -> u64 {
        self.notifications.get()
    }
}

/// One listening task. It stops listening when this is dropped.
pub(crate) struct Notified {
    notify: Rc<LocalNotify>,
    slot: Option<usize>,
}

impl Notified {
    pub(crate) fn new(notify: &Rc<LocalNotify>) -> Self {
        Self { notify: Rc::clone(notify), slot: None }
    }

    /// Registers the task of `cx` to be woken. It replaces the task of an earlier call.
    pub(crate) fn register(&mut self, cx: &Context<'_>) {
        let mut slots = self.notify.slots.borrow_mut();
        let Slots { wakers, free } = &mut *slots;

        match self.slot.and_then(|slot| wakers.get_mut(slot)) {
            Some(Some(waker)) if waker.will_wake(cx.waker()) => {}
            Some(slot) => *slot = Some(cx.waker().clone()),
            None => {
                let slot = free.pop().unwrap_or(wakers.len());
                match wakers.get_mut(slot) {
                    Some(empty) => *empty = Some(cx.waker().clone()),
                    None => wakers.push(Some(cx.waker().clone())),
                }
                self.slot = Some(slot);
            }
        }
    }
}

impl Drop for Notified {
    fn drop(&mut self) {
        let Some(slot) = self.slot else { return };
        let mut slots = self.notify.slots.borrow_mut();
        let waker = slots.wakers.get_mut(slot).and_then(Option::take);
        slots.free.push(slot);

        if slots.free.len() == slots.wakers.len() && slots.wakers.len() > SLOTS_KEPT {
            // The last listener has left, so free the slots that a burst of listeners has allocated.
            *slots = Slots::default();
        }

        // Release the borrow before dropping the waker. The waker may own the last reference to another listening task,
        // whose `Notified` would then borrow the slots again.
        drop(slots);
        drop(waker);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;

    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn all_listening_tasks_are_woken() {
        let notify = Rc::new(LocalNotify::default());
        let counts = [0, 1, 2].map(|_| Arc::new(Count(AtomicUsize::new(0))));
        let wakers = counts.clone().map(Waker::from);
        let mut listeners = [0, 1, 2].map(|_| Notified::new(&notify));

        for (listener, waker) in listeners.iter_mut().zip(&wakers) {
            listener.register(&Context::from_waker(waker));
            listener.register(&Context::from_waker(waker));
        }

        notify.notify_waiters();
        let [first, second, third] = listeners;
        drop((second, third));

        let mut late = Notified::new(&notify);
        late.register(&Context::from_waker(&wakers[2]));
        notify.notify_waiters();
        assert_eq!(notify.slots.borrow().wakers.len(), 3);

        drop((first, late));
        assert_eq!(notify.slots.borrow().wakers.len(), 3, "a few slots stay");

        let mut many: Vec<Notified> = (0..=SLOTS_KEPT).map(|_| Notified::new(&notify)).collect();
        many.iter_mut().for_each(|listener| listener.register(&Context::from_waker(Waker::noop())));
        drop(many);
        notify.notify_waiters();

        assert_eq!(counts.map(|count| count.0.load(Ordering::SeqCst)), [2, 1, 2]);
        let slots = notify.slots.borrow();
        assert_eq!((notify.notifications(), slots.wakers.capacity(), slots.free.capacity()), (3, 0, 0));
    }
}
