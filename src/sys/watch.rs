//! Helpers for tokio's `watch` channels: reading without holding the lock, which prevents deadlocks, and sending only
//! changed values.

use tokio::sync::watch::{Receiver, Sender};

/// A `watch` channel whose newest value can be copied, like that of a `Cell`.
///
/// tokio's own `borrow` holds a lock, usually until the end of the statement. If one thread takes this lock twice, and
/// another one sends a value in between, both wait forever. So `.clippy.toml` forbids `borrow` in all other files.
pub trait Watched<T> {
    /// Returns the newest value.
    fn get(&self) -> T;

    /// Returns the newest value. A receiver also marks it as seen, so that `changed` waits for the next one.
    fn get_and_update(&mut self) -> T {
        self.get()
    }
}

#[allow(clippy::disallowed_methods)]
impl<T: Clone> Watched<T> for Receiver<T> {
    fn get(&self) -> T {
        self.borrow().clone()
    }

    fn get_and_update(&mut self) -> T {
        self.borrow_and_update().clone()
    }
}

#[allow(clippy::disallowed_methods)]
impl<T: Clone> Watched<T> for Sender<T> {
    fn get(&self) -> T {
        self.borrow().clone()
    }
}

/// A `watch` sender that wakes its receivers only if the value has changed.
pub trait SendIfNew<T> {
    /// Sends `value`, unless it equals the last one.
    fn send_if_new(&self, value: T);
}

impl<T: PartialEq> SendIfNew<T> for Sender<T> {
    fn send_if_new(&self, value: T) {
        self.send_if_modified(|last| {
            let is_new = *last != value;
            if is_new {
                *last = value;
            }
            is_new
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use tokio::sync::watch;

    use super::*;

    #[test]
    fn equal_value_wakes_no_receiver() {
        let (sender, receiver) = watch::channel(1);
        sender.send_if_new(1);
        assert!(!receiver.has_changed().unwrap());

        sender.send_if_new(2);
        assert_eq!((receiver.has_changed().unwrap(), receiver.get()), (true, 2));
    }

    #[test]
    fn thread_may_read_twice_in_one_statement_while_another_sends() {
        let (sender, receiver) = watch::channel(0_u32);
        let (done, is_done) = mpsc::channel();

        thread::spawn(move || (1..=300_000).for_each(|next| _ = sender.send_replace(next)));
        thread::spawn(move || {
            while receiver.has_changed().is_ok() {
                assert!(receiver.get() <= receiver.get());
            }
            done.send(())
        });

        is_done.recv_timeout(Duration::from_secs(30)).expect("the two threads wait for each other");
    }
}
