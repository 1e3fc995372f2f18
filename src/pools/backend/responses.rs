//! Response metrics of a backend: counts by status class, and a histogram of response times.
//!
//! A *response time* is the time to the first byte as the balancer sees it. It begins when the balancer has the whole
//! request, and ends when the head of the final response arrives. It includes the queue, connecting and retries.

use std::ops::AddAssign;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use histogram::{AtomicHistogram32, Bucket, Config, SparseHistogram32};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Upper bounds of the buckets for Prometheus, in microseconds. One more bucket holds longer times. They are much wider
/// than the buckets of [`ResponseTimes`], because each one costs a time series for each application.
pub const BOUNDS_MICROS: [u64; 28] = [
    1_000, 1_500, 2_000, 3_000, 5_000, 7_000, 10_000, 15_000, 20_000, 30_000, 50_000, 70_000, 100_000, 150_000,
    200_000, 300_000, 500_000, 700_000, 1_000_000, 1_500_000, 2_000_000, 3_000_000, 5_000_000, 7_000_000, 10_000_000,
    15_000_000, 20_000_000, 30_000_000,
];

/// Number of buckets for Prometheus: one for each bound, and one for longer times.
const TIMES: usize = BOUNDS_MICROS.len() + 1;

/// Number of status classes, 1xx to 5xx. Higher codes, which have no meaning, count as 5xx.
const CLASSES: usize = 5;

/// The unit of the histogram's values, in microseconds.
const UNIT_MICROS: u64 = 16;

/// The histogram holds values below 2^`VALUE_BITS` units, which is about 9 minutes. Longer times are clamped to this
/// maximum.
const VALUE_BITS: u8 = 25;

/// The histogram has 16 buckets for each factor of 2, and takes 1.4 kB. From 0.25 ms on, the middle of a bucket is
/// within 3.2 % of each time in it.
const BUCKETS: Config = match Config::new(4, VALUE_BITS) {
    Ok(config) => config,
    Err(_) => unreachable!(),
};

/// The responses of one backend.
#[derive(Debug, Default)]
pub struct Responses {
    classes: [AtomicU64; CLASSES],
    /// The sum of all response times in microseconds.
    micros: AtomicU64,
    /// The response times since the last [`Responses::take_times`]. Allocated at the first response.
    new_times: OnceLock<AtomicHistogram32>,
    /// The response times that [`Responses::take_times`] has already taken, in the buckets of [`BOUNDS_MICROS`].
    /// Requests never take this lock.
    taken_times: Mutex<[u64; TIMES]>,
}

impl Responses {
    /// Counts a response with this status.
    pub(super) fn record(&self, status: u16) {
        let class = usize::from(status / 100).saturating_sub(1).min(CLASSES - 1);
        if let Some(count) = self.classes.get(class) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a response time.
    pub fn record_time(&self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let histogram = self.new_times.get_or_init(|| AtomicHistogram32::with_config(&BUCKETS));

        // Ignore the result: the value is clamped to the histogram's range, so this cannot fail.
        let _ = histogram.increment((micros / UNIT_MICROS).min((1 << VALUE_BITS) - 1));
        self.micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the number of responses of each class, from 1xx to 5xx. Unlike [`Responses::get`], this is cheap.
    #[must_use]
    pub fn by_class(&self) -> [u64; CLASSES] {
        self.classes.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    /// Returns the response times since the last call, and resets them. There must be only one caller, because each
    /// time is returned once. [`Responses::get`] still counts the returned times.
    #[must_use]
    pub fn take_times(&self) -> ResponseTimes {
        let Some(new) = self.new_times.get() else { return ResponseTimes::default() };

        let mut taken = self.taken_times.lock();
        let times = SparseHistogram32::from(&new.drain());
        add_to_wide_buckets(&mut taken, times.iter());
        ResponseTimes(times)
    }

    /// Returns the counts since the start.
    #[must_use]
    pub fn get(&self) -> ResponseCounts {
        let taken = self.taken_times.lock();
        let mut times = *taken;
        if let Some(new) = self.new_times.get() {
            add_to_wide_buckets(&mut times, SparseHistogram32::from(&new.load()).iter());
        }

        ResponseCounts { classes: self.by_class(), times, micros: self.micros.load(Ordering::Relaxed) }
    }
}

/// Returns the time in the middle of a bucket, in microseconds.
fn middle_micros(bucket: &Bucket) -> u64 {
    (bucket.start() + bucket.end() + 1) * UNIT_MICROS / 2
}

/// Adds each bucket of the histogram to that bucket of [`BOUNDS_MICROS`] which holds its middle.
fn add_to_wide_buckets(wide: &mut [u64; TIMES], buckets: impl Iterator<Item = Bucket>) {
    for bucket in buckets {
        let middle = middle_micros(&bucket);
        if let Some(count) = wide.get_mut(BOUNDS_MICROS.partition_point(|bound| *bound < middle)) {
            *count += bucket.count();
        }
    }
}

/// A histogram of response times. It takes 8 bytes for each bucket that is not empty, and at most 2.8 kB. In JSON it is
/// a list of the numbers of these buckets, and a list of their counts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "(Vec<u32>, Vec<u32>)", into = "(Vec<u32>, Vec<u32>)")]
pub struct ResponseTimes(SparseHistogram32);

impl ResponseTimes {
    /// Returns the time within which this share of the responses began, such as 0.99 for p99. From 0.25 ms to 9 minutes
    /// it is within 3.2 % of the exact value. `None` if there was no response.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let (_, bucket) = self.0.quantile(share).ok()??.into_entries().pop_first()?;
        Some(Duration::from_micros(middle_micros(&bucket)))
    }

    /// Adds the times of `other`, unless a bucket would then count more than 4 billion.
    pub fn add(&mut self, other: &Self) {
        if let Ok(mut sum) = self.0.checked_add(&other.0) {
            sum.shrink_to_fit();
            self.0 = sum;
        }
    }
}

impl Default for ResponseTimes {
    fn default() -> Self {
        Self(SparseHistogram32::with_config(&BUCKETS))
    }
}

impl TryFrom<(Vec<u32>, Vec<u32>)> for ResponseTimes {
    type Error = histogram::Error;

    fn try_from((buckets, counts): (Vec<u32>, Vec<u32>)) -> Result<Self, Self::Error> {
        SparseHistogram32::from_parts(BUCKETS, buckets, counts).map(Self)
    }
}

impl From<ResponseTimes> for (Vec<u32>, Vec<u32>) {
    fn from(times: ResponseTimes) -> Self {
        let (_, buckets, counts) = times.0.into_parts();
        (buckets, counts)
    }
}

/// A snapshot of the response metrics of one backend, or the sum for several.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ResponseCounts {
    classes: [u64; CLASSES],
    times: [u64; TIMES],
    micros: u64,
}

impl ResponseCounts {
    /// Returns the number of responses of each class, from 1xx to 5xx.
    #[must_use]
    pub fn by_class(&self) -> [u64; CLASSES] {
        self.classes
    }

    /// Returns the number of responses in each bucket of [`BOUNDS_MICROS`] (not cumulative). The last number counts
    /// those that took longer than the last bound. A time within 3.2 % of a bound may be counted in the neighbouring
    /// bucket.
    #[must_use]
    pub fn by_time(&self) -> [u64; TIMES] {
        self.times
    }

    /// Returns the sum of the response times.
    #[must_use]
    pub fn total_time(&self) -> Duration {
        Duration::from_micros(self.micros)
    }
}

impl AddAssign for ResponseCounts {
    fn add_assign(&mut self, other: Self) {
        let counts = self.classes.iter_mut().chain(&mut self.times);
        for (count, more) in counts.zip(other.classes.iter().chain(&other.times)) {
            *count += more;
        }
        self.micros += other.micros;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_counted_by_class_and_time() {
        let responses = Responses::default();
        for (status, micros) in [(101, 0), (204, 950), (301, 1050), (404, 29_000_000), (500, 900_000_000), (999, 4000)]
        {
            responses.record(status);
            responses.record_time(Duration::from_micros(micros));
        }

        let mut counts = responses.get();
        assert_eq!(counts.by_class(), [1, 1, 1, 1, 2]);
        assert_eq!((&counts.by_time()[..5], &counts.by_time()[26..]), (&[2, 1, 0, 0, 1][..], &[0, 1, 1][..]));
        assert_eq!(counts.total_time(), Duration::from_micros(929_006_000));

        counts += responses.get();
        assert_eq!((counts.by_class(), counts.by_time()[28]), ([2, 2, 2, 2, 4], 2));
    }

    #[test]
    fn taking_the_times_changes_no_count() {
        let responses = Responses::default();
        responses.record_time(Duration::from_millis(322));
        let before = responses.get();
        assert!(responses.take_times().quantile(0.5).is_some());
        assert_eq!((responses.take_times().quantile(0.5), responses.get()), (None, before));
    }

    #[test]
    fn quantiles_are_within_3_2_percent() {
        let responses = Responses::default();
        let all = std::iter::successors(Some(256.0), |micros| Some(micros * 1.003)).take_while(|micros| *micros < 5e8);
        for micros in all {
            let time = Duration::from_micros(micros as u64);

            // Record 100 samples, of which `time` is the median and `time * 2` is the 99th percentile.
            for (time, count) in [(time / 3, 49), (time, 49), (time * 2, 1), (time * 9, 1)] {
                (0..count).for_each(|_| responses.record_time(time));
            }

            let times = responses.take_times();
            for (share, exact) in [(0.5, time), (0.99, time * 2)].into_iter().filter(|(_, exact)| exact.as_secs() < 500)
            {
                let shown = times.quantile(share).unwrap();
                assert!(shown.abs_diff(exact) <= exact.mul_f64(0.032), "{exact:?} became {shown:?}");
            }
        }
    }
}
