//! Returns memory to the kernel after a burst of clients, or after a long upload.
//!
//! The C library keeps freed memory for later. After some thousand connections, that is tens of megabytes, on machines
//! that have 512 MB for everything.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::shared::Shared;

/// How often the number of connections is checked. Workers free unused buffers in the same interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Smallest burst that counts. Fewer connections leave too little memory behind to search the heap for it.
const BURST_MIN: usize = 500;

/// Watches the number of connections until the proxy stops.
pub(crate) async fn run(shared: Arc<Shared>) {
    let mut burst = Burst::default();
    while shared.stop.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
        let has_freed_upload = shared.body_memory.has_freed_upload.swap(false, Ordering::Relaxed);
        if burst.has_ended(shared.admission.take_peak(), shared.admission.open()) || has_freed_upload {
            // Takes some milliseconds for every 10 MB, so it must not block a runtime.
            let _ = tokio::task::spawn_blocking(trim_heap).await;
        }
    }
}

/// Detects that many connections were open and most of them have closed.
#[derive(Default)]
struct Burst {
    /// Most open connections since the last burst ended.
    peak: usize,
    /// How many more checks report the end: workers free the last buffers of a burst a little later.
    repeats: u8,
}

impl Burst {
    /// Whether a burst has ended and memory should be returned: at least half of its connections have closed. `most` is
    /// the highest number of open connections since the last call, `open` the present one.
    fn has_ended(&mut self, most: usize, open: usize) -> bool {
        self.peak = self.peak.max(most).max(open);
        if self.peak >= BURST_MIN && open <= self.peak / 2 {
            (self.peak, self.repeats) = (open, 3);
        }
        let has_ended = self.repeats > 0;
        self.repeats = self.repeats.saturating_sub(1);
        has_ended
    }
}

/// Returns free memory to the kernel, wherever it is in the heap.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no safe wrapper exists, and the call has no preconditions")]
fn trim_heap() {
    // SAFETY: malloc_trim(3) may be called at any time by any thread.
    unsafe { nix::libc::malloc_trim(0) };
}

#[cfg(not(target_env = "gnu"))]
fn trim_heap() {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_returned_when_half_of_a_burst_has_closed() {
        let mut burst = Burst::default();
        let mut check = |all: &[usize]| all.iter().map(|open| burst.has_ended(*open, *open)).collect::<Vec<_>>();
        assert_eq!(check(&[0, BURST_MIN - 1, 0, 0]), [false; 4], "too few for a burst");
        assert_eq!(check(&[9000, 8000, 4501]), [false; 3]);
        assert_eq!(check(&[4500, 4400, 4300, 4200]), [true, true, true, false]);
        assert_eq!(check(&[2000, 500, 0, 0, 0, 0]), [true, true, true, true, true, false]);
        assert_eq!(check(&[100, 0]), [false; 2]);
        assert!(burst.has_ended(9000, 0), "a burst between two checks counts");
    }
}
