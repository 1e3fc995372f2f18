//! A split is an A/B test with real requests: a secret coin toss sends each request either to the suspected backend or
//! to a reference backend.
//!
//! No request runs twice. No client can predict the coin, so the errors that a client provokes hit both sides equally
//! often. The score is a sequential probability ratio test (Wald, 1945): if both programs are equally good, a score of
//! `n` is reached with a probability of 1.84<sup>−n</sup>.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use scrimp_model::section::Section;

/// In the A/B test of two backends, a failed request adds 1 to the failure score of the backend that failed, and
/// subtracts this amount from the score of the other.
const EXCUSE: i32 = 3;

/// The A/B test stops when the reference backend (the control) reaches this failure score, so that a broken reference
/// harms few visitors.
const REFERENCE_SCORE_MAX: i32 = 4;

/// Maximum number of clients with sticky sessions that take part in the A/B test of one backend.
const STICKY_CLIENTS_MAX: usize = 64;

/// An A/B test that compares a backend suspected of failing with a reference backend. Outlier detection chooses which
/// sections (method and first path segment) to test, and each request in them goes to one of the two at random.
#[derive(Debug)]
pub struct Split(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    secret: u64,
    tosses: u64,
    /// The failure score of the suspected backend for each section (method and first path segment) under test.
    scores: BTreeMap<Section, i32>,
    reference_score: i32,
    /// The clients that have had an error. With sticky sessions, only these take part in the A/B test.
    failed_clients: BTreeSet<IpAddr>,
}

/// Compares by identity: each A/B test is equal only to itself.
impl PartialEq for Split {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Split {}

impl Split {
    /// Creates an A/B test that covers no requests yet. `secret` seeds the random choice of a backend, so clients must
    /// not be able to guess it.
    #[must_use]
    pub fn new(secret: u64) -> Self {
        Self(Mutex::new(State { secret, ..State::default() }))
    }

    /// Extends the A/B test to a section (method and first path segment) in which a request of `client` has failed. If
    /// the section is new, the suspected backend's failure score for it begins at `score`.
    pub fn open(&self, section: &Section, score: i32, client: Option<IpAddr>) {
        let mut state = self.0.lock();
        let section = section.or_rest(&state.scores);
        state.scores.entry(section).or_insert(score);

        if state.failed_clients.len() < STICKY_CLIENTS_MAX {
            state.failed_clients.extend(client);
        }
    }

    /// Returns the failure score of the suspected backend for each section (method and first path segment) under test.
    #[must_use]
    pub fn scores(&self) -> BTreeMap<Section, i32> {
        self.0.lock().scores.clone()
    }

    /// Assigns a request at random to the suspected backend or the reference backend. Returns `None` if the request
    /// does not take part in the A/B test. A client with a sticky session takes part only after it has had an error.
    pub(crate) fn toss(self: &Arc<Self>, section: &Section, sticky_client: Option<IpAddr>) -> Option<SplitRequest> {
        let mut state = self.0.lock();
        let must_stay = sticky_client.is_some_and(|client| !state.failed_clients.contains(&client));
        if must_stay || state.reference_score >= REFERENCE_SCORE_MAX {
            return None;
        }

        state.tosses += 1;
        let mut coin = DefaultHasher::new();
        (state.secret, state.tosses).hash(&mut coin);
        let is_at_reference = coin.finish() & 1 == 1;

        let section = section.or_rest(&state.scores);
        let score = state.scores.get_mut(&section)?;

        // Score a request to the reference backend as failed until it finishes. Otherwise a reference that takes longer
        // to fail would look better than the suspected backend.
        if is_at_reference {
            *score = score.saturating_sub(EXCUSE);
        }
        Some(SplitRequest { split: Arc::clone(self), section, is_at_reference, is_late: Cell::new(false) })
    }
}

/// A request that takes part in a [`Split`]. After a timeout or if the client has disconnected, drop it without calling
/// [`Self::finish`].
#[derive(Debug)]
pub struct SplitRequest {
    split: Arc<Split>,
    section: Section,
    pub(crate) is_at_reference: bool,
    is_late: Cell<bool>,
}

impl SplitRequest {
    /// Records that the response is late. If the request went to the reference backend of the A/B test, it is scored as
    /// a failure until the response arrives. Lateness is never held against the suspected backend.
    pub fn record_late(&self) {
        if self.is_at_reference && !self.is_late.replace(true) {
            self.add(0, 1);
        }
    }

    /// Records a complete response, or a failure that the backend has caused.
    pub fn finish(self, has_failed: bool) {
        // In this A/B test, a failure raises the failure score of its backend, and lowers that of the other one. A
        // request to the reference backend was scored as a failure in advance, in case it never completes: `toss`
        // lowered the suspected backend's score, and `record_late`, if called, raised the reference's. So undo these
        // changes on success, and on failure only add what `record_late` has not.
        let counted_as_late = i32::from(self.is_late.get());
        match (self.is_at_reference, has_failed) {
            (true, true) => self.add(0, 1 - counted_as_late),
            (true, false) => self.add(EXCUSE, -counted_as_late),
            (false, true) => self.add(1, -EXCUSE),
            (false, false) => {}
        }
    }

    fn add(&self, to_suspect: i32, to_reference: i32) {
        let mut state = self.split.0.lock();
        if let Some(score) = state.scores.get_mut(&self.section) {
            *score = score.saturating_add(to_suspect);
        }
        state.reference_score = state.reference_score.saturating_add(to_reference);
    }
}
