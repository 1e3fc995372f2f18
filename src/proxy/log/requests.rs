//! The request log (access log): one line for each request, written when its response has ended.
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

pub(crate) use line::{Facts, RuleAnswer};
use scrimp_model::backend::Backend;
use scrimp_model::name::AppName;
use scrimp_report::{CacheResult, Counter, ProxyCounters};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};
pub(crate) use writer::run as write_all;

use crate::settings::RequestLog;

/// Time for which lines are collected before they are written together.
const DELAY: Duration = Duration::from_millis(200);
/// Length of the collected lines at which they are written earlier.
const BATCH_BYTES: usize = 128 * 1024;
/// Number of batches that wait to be written.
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
    /// `None` if there are no lines.
    batch: RefCell<Option<Batch>>,
    /// Length of the last batch. The next one needs about the same memory.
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

    /// Sends the collected lines to the writer from time to time. Never returns.
    pub(crate) async fn run(self: Rc<Self>) -> Infallible {
        loop {
            self.has_begun.notified().await;
            sleep(DELAY).await;
            self.flush();
        }
    }

    /// Appends the line that `write` writes.
    fn add(&self, config: &Arc<RequestLog>, write: impl FnOnce(&mut Vec<u8>)) {
        // The last line may have caused a panic.
        let Ok(mut batch) = self.batch.try_borrow_mut() else { return self.lost().inc() };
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

    /// Passes lines to the writer, or drops them if too many wait.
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

/// The line of a request that is being answered. It is written when this is dropped.
pub(crate) struct Entry {
    lines: Rc<Lines>,
    config: Arc<RequestLog>,
    began: Instant,
    /// The line without the outcome.
    text: Vec<u8>,
    /// Where the outcome belongs in `text`.
    outcome_at: usize,
    backend: Option<Arc<Backend>>,
    attempts: u32,
    rule: Option<Box<RuleAnswer>>,
    cache: Option<Box<(AppName, CacheResult)>>,
    /// 0 until the response begins.
    status: u16,
    /// When the response began.
    first_byte: Option<Duration>,
    bytes: u64,
    /// When the response was complete.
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

    /// Records what the client has got, whatever a backend has sent.
    pub(crate) fn set_response(&mut self, status: u16, bytes: usize) {
        self.status = status;
        self.bytes = bytes as u64;
    }

    /// Records the part of the cache in the response.
    pub(crate) fn set_cache(&mut self, app: AppName, result: CacheResult) {
        self.cache = Some(Box::new((app, result)));
    }

    /// Records that a key of the application has refused or redirected the request.
    pub(crate) fn set_rule(&mut self, rule: RuleAnswer) {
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
            // After a protocol upgrade, the connection ends when either side wants that.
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
