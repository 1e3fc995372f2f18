//! The request log (access log): one line for each request, written when its response has finished.
//!
//! ```text
//!  Entry ──line──► Lines of the worker ──0.2 s or 128 KiB──► queue ──► Writer ──► file or standard output
//! ```
//!
//! A request only appends to a buffer of its own thread. If the writer cannot keep up, lines are dropped and counted.

mod line;
mod writer;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub(crate) use line::{Facts, RuleOutcome};
use scrimp_model::name::AppName;
use scrimp_pools::backend::Backend;
use scrimp_report::{CacheResult, Counter, ProxyCounters};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};
pub(crate) use writer::run as write_all;

use crate::settings::RequestLog;

/// Time for which lines are collected before they are written together.
const DELAY: Duration = Duration::from_millis(200);

/// Size at which a batch of lines is sent to the writer without waiting for [`DELAY`].
const BATCH_BYTES: usize = 128 * 1024;

/// Maximum number of batches that wait for the writer. Further batches are dropped.
const BATCHES_MAX: usize = 16;

/// Lines that are written together.
pub(crate) struct Batch {
    config: Arc<RequestLog>,
    text: Vec<u8>,
    lines: u64,
}

/// Creates the queue between the workers and the writer.
pub(crate) fn queue() -> (mpsc::Sender<Batch>, mpsc::Receiver<Batch>) {
    mpsc::channel(BATCHES_MAX)
}

/// Collects the lines of one worker.
pub(crate) struct Lines {
    /// The log lines that were not sent to the writer yet, or `None` if there are none.
    batch: RefCell<Option<Batch>>,
    /// Size of the previous batch in bytes, used to preallocate the next one.
    last_bytes: Cell<usize>,
    /// Notified when a batch has its first line.
    has_begun: Notify,
    queue: mpsc::Sender<Batch>,
    counters: Arc<ProxyCounters>,
}

impl Lines {
    pub(crate) fn new(queue: mpsc::Sender<Batch>, counters: Arc<ProxyCounters>) -> Rc<Self> {
        Rc::new(Self {
            batch: RefCell::default(),
            last_bytes: Cell::default(),
            has_begun: Notify::new(),
            queue,
            counters,
        })
    }

    /// Sends each batch to the writer [`DELAY`] after its first line. Never returns.
    pub(crate) async fn run(self: Rc<Self>) -> Infallible {
        loop {
            self.has_begun.notified().await;
            sleep(DELAY).await;
            self.flush();
        }
    }

    /// Appends the line that `write` writes.
    fn add(&self, config: &Arc<RequestLog>, write: impl FnOnce(&mut Vec<u8>)) {
        // Entries are also logged while a panic unwinds. If writing the previous line has panicked, the batch may still
        // be borrowed: count this line as lost rather than panic again.
        let Ok(mut batch) = self.batch.try_borrow_mut() else { return self.lost().inc() };

        // A batch has one configuration, so start a new batch after a reload.
        if let Some(old) = batch.take_if(|batch| !Arc::ptr_eq(&batch.config, config)) {
            self.send(old);
        }

        let collected = batch.get_or_insert_with(|| {
            self.has_begun.notify_one();
            let text = Vec::with_capacity(self.last_bytes.get() * 9 / 8);
            Batch { config: Arc::clone(config), text, lines: 0 }
        });
        write(&mut collected.text);
        collected.lines += 1;

        if let Some(full) = batch.take_if(|batch| batch.text.len() >= BATCH_BYTES) {
            self.send(full);
        }
    }

    /// Passes a batch to the writer. If the queue is full, drops it and counts its lines as lost.
    fn send(&self, batch: Batch) {
        let lines = batch.lines;
        self.last_bytes.set(batch.text.len());
        if self.queue.try_send(batch).is_err() {
            self.lost().add(lines);
        }
    }

    fn flush(&self) {
        if let Some(batch) = self.batch.take() {
            self.send(batch);
        }
    }

    fn lost(&self) -> &Counter {
        &self.counters.request_log_lost
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        self.flush();
    }
}

/// The log line of a request in progress. It is written when the entry is dropped.
pub(crate) struct Entry {
    lines: Rc<Lines>,
    config: Arc<RequestLog>,
    began: Instant,
    /// The log line without the fields that are known only at the end of the request, such as the status.
    text: Vec<u8>,
    /// The position in `text` at which the status and the other final fields are inserted.
    outcome_at: usize,
    backend: Option<Arc<Backend>>,
    attempts: u32,
    rule: Option<Box<RuleOutcome>>,
    cache: Option<Box<(AppName, CacheResult)>>,
    /// The response's status code, or 0 until the response begins.
    status: u16,
    /// Time from the start of the request until the response began.
    first_byte: Option<Duration>,
    bytes: u64,
    /// Time from the start of the request until the response was complete. `None` while it is incomplete.
    duration: Option<Duration>,
    /// Whether a backend aborted the response.
    is_broken: bool,
}

impl Entry {
    pub(crate) fn new(lines: &Rc<Lines>, config: &Arc<RequestLog>, facts: &Facts<'_>) -> Box<Self> {
        let (text, outcome_at) = line::begin(config, facts, SystemTime::now());
        Box::new(Self {
            lines: Rc::clone(lines),
            config: Arc::clone(config),
            began: Instant::now(),
            text,
            outcome_at,
            backend: None,
            attempts: 0,
            rule: None,
            cache: None,
            status: 0,
            first_byte: None,
            bytes: 0,
            duration: None,
            is_broken: false,
        })
    }

    /// Returns the memory of the entry in bytes.
    pub(crate) fn memory(&self) -> usize {
        size_of::<Self>() + self.text.capacity()
    }

    /// Records that the request is sent to a backend.
    pub(crate) fn attempt(&mut self, backend: &Arc<Backend>) {
        self.backend = Some(Arc::clone(backend));
        self.attempts += 1;
    }

    /// Records that a response has begun at `now`.
    pub(crate) fn begin_response(&mut self, status: u16, now: Instant) {
        self.status = status;
        self.first_byte = Some(now - self.began);
    }

    /// Records bytes of the response's body.
    pub(crate) fn add_bytes(&mut self, count: usize) {
        self.bytes += count as u64;
    }

    /// Records that the client gets a response that the proxy generates itself.
    pub(crate) fn set_page(&mut self, status: u16, bytes: usize) {
        self.set_response(status, bytes);
        self.complete();
    }

    /// Records the status and body size that the client has received, replacing what was recorded from a backend.
    pub(crate) fn set_response(&mut self, status: u16, bytes: usize) {
        self.status = status;
        self.bytes = bytes as u64;
    }

    /// Records how the cache of `app` was involved in the response, for example as a hit or a miss.
    pub(crate) fn set_cache(&mut self, app: AppName, result: CacheResult) {
        self.cache = Some(Box::new((app, result)));
    }

    /// Records that a rule of the application has rejected or redirected the request.
    pub(crate) fn set_rule(&mut self, rule: RuleOutcome) {
        self.rule = Some(Box::new(rule));
    }

    /// Records that the client has the whole response.
    pub(crate) fn complete(&mut self) {
        self.duration = Some(self.began.elapsed());
    }

    /// Records that a backend aborted the response.
    pub(crate) fn set_broken(&mut self) {
        self.is_broken = true;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        /// The status that nginx logs for clients that did not wait for a response.
        const CLIENT_GONE: u16 = 499;

        let status = if self.status == 0 { CLIENT_GONE } else { self.status };

        // Log every failed request, but only the configured random fraction of the others.
        let has_failed = status >= 500 || self.is_broken;
        if !has_failed && fastrand::f64() >= self.config.sample {
            return;
        }

        let outcome = line::Outcome {
            status,
            bytes: self.bytes,
            duration: self.duration.unwrap_or_else(|| self.began.elapsed()),
            first_byte: self.first_byte,
            backend: self.backend.as_deref(),
            attempts: self.attempts,
            rule: self.rule.as_deref(),
            cache: self.cache.as_deref(),
            // After a protocol upgrade (101), either side may close at any time, so the response never counts as
            // incomplete.
            is_incomplete: self.duration.is_none() && status != 101,
        };

        let (before, after) = self.text.split_at(self.outcome_at);
        self.lines.add(&self.config, |out| {
            out.extend_from_slice(before);
            line::put_outcome(self.config.format, &outcome, out);
            out.extend_from_slice(after);
        });
    }
}
