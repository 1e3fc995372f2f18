//! A simulated provider of DNS records and of a floating address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use fastrand::Rng;
use scrimp_provider::dns::{RecordSet, Values};
use scrimp_provider::floating::{Holder, MachineId};
use scrimp_provider::{ErrorKind, ProviderError};

use crate::core::{Reply, Request};

/// Milliseconds after which a provider call times out.
pub(super) const TIMEOUT: u64 = 10_000;

/// How the API of the simulated DNS or floating IP provider behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    /// Each API call succeeds within 200 ms.
    Good,
    /// Each call takes up to 4 s.
    Slow,
    /// A move of the floating address takes 8 s, and other moves are rejected meanwhile.
    SlowMoves,
    /// Calls fail, lose their responses, or take effect after their timeout.
    Flaky,
    /// Half of all API calls hit the provider's rate limit.
    Limited,
    /// The API token has no write permission.
    ReadOnly,
    /// Each API call fails immediately.
    Down,
    /// Each API call times out without a response.
    Silent,
    /// The provider reports success for writes, but does not apply them.
    Deaf,
    /// No write gets a response.
    LosesWrites,
    /// The harmless writes that test the API token's permissions time out without a response.
    LosesChecks,
}

/// The outcome of one simulated call. Times are in milliseconds from its start.
pub(super) struct Fate {
    /// When the call takes effect at the provider. `None` if it never does.
    pub(super) applied: Option<u64>,
    /// When the caller gets the result.
    pub(super) responded: u64,
    /// An injected result that the caller gets instead of the simulated provider's real one.
    pub(super) faked_result: Option<Result<Reply, ProviderError>>,
}

impl Health {
    pub(super) fn fate(self, request: &Request, rng: &mut Rng) -> Fate {
        let latency_max = if self == Self::Slow { 2000 } else { 100 };
        let there = rng.u64(1..=latency_max);
        let back = there + rng.u64(1..=latency_max);

        let error = |applied, responded, kind| Fate {
            applied,
            responded,
            faked_result: Some(Err(ProviderError::new(kind, ""))),
        };
        let is_write = !matches!(request, Request::List(_) | Request::Holder | Request::OwnMachine);

        match (self, rng.u8(..10)) {
            (Self::Down, _) | (Self::Flaky, 0) => error(None, back, ErrorKind::Unavailable),
            (Self::Silent, _) => error(None, TIMEOUT, ErrorKind::Unavailable),
            (Self::LosesWrites, _) if is_write => error(None, TIMEOUT, ErrorKind::Unavailable),
            (Self::LosesChecks, _) if request.is_check() => error(None, TIMEOUT, ErrorKind::Unavailable),
            (Self::Flaky, 1) => error(Some(there), back, ErrorKind::Unavailable),
            (Self::Flaky, 2..5) if is_write => error(Some(rng.u64(1..2 * TIMEOUT)), TIMEOUT, ErrorKind::Unavailable),
            (Self::Limited, 0) => error(None, back, ErrorKind::RateLimited(None)),
            (Self::Limited, 1..5) => {
                error(None, back, ErrorKind::RateLimited(Some(Duration::from_secs(rng.u64(..20)))))
            }
            (Self::ReadOnly, _) if is_write => error(None, back, ErrorKind::Refused),
            (Self::Deaf, _) if is_write => Fate { applied: None, responded: back, faked_result: Some(Ok(Reply::Done)) },
            _ => Fate { applied: Some(there), responded: back, faked_result: None },
        }
    }
}

/// The machine that calls the simulated provider's API.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) machine: MachineId,
    /// The machine's own IP address, if the provider uses it to report which machine has the floating IP.
    pub(super) address: Option<IpAddr>,
}

/// The state of the simulated provider: its DNS records, and which machine has the floating IP.
#[derive(Debug, Default)]
pub(super) struct Provider {
    pub(super) sets: BTreeMap<RecordSet, Values>,
    /// Each DNS record value that a balancer has ever added, with its record set.
    pub(super) added: BTreeSet<(RecordSet, String)>,
    pub(super) holder: Option<Holder>,
    /// The time of each move of the floating IP, and of each change of an A or AAAA record set.
    pub(super) changes: Vec<u64>,
    /// The time at which the latest slow move of the floating IP finishes. Until then, other moves are rejected.
    pub(super) busy_until: u64,
}

impl Provider {
    pub(super) fn values(&self, set: &RecordSet) -> Values {
        self.sets.get(set).cloned().unwrap_or_default()
    }

    pub(super) fn begin_slow_move(&mut self, now: u64) -> Fate {
        if now < self.busy_until {
            return Fate {
                applied: None,
                responded: 100,
                faked_result: Some(Err(ProviderError::new(ErrorKind::Conflict, ""))),
            };
        }

        self.busy_until = now + 8000;
        Fate { applied: Some(8000), responded: 8100, faked_result: None }
    }

    /// Executes a call, and returns its real result.
    pub(super) fn apply(&mut self, request: &Request, caller: &Caller, now: u64) -> Result<Reply, ProviderError> {
        let is_records = |set: &RecordSet| !matches!(set, RecordSet::Marks(_));
        let has_changed = match request {
            Request::List(set) => return Ok(Reply::Values(self.values(set))),
            Request::OwnMachine => return Ok(Reply::Machine(caller.machine.clone())),
            Request::Holder => return Ok(Reply::Holder(self.holder.clone())),
            Request::Remove(set, _, Some(expected)) if *expected != self.values(set) => {
                return Err(ProviderError::new(ErrorKind::Conflict, ""));
            }
            Request::Add(set, value) => {
                self.added.insert((set.clone(), value.clone()));
                self.sets.entry(set.clone()).or_default().insert(value.clone()) && is_records(set)
            }
            Request::Remove(set, value, _) => {
                self.sets.entry(set.clone()).or_default().remove(value) && is_records(set)
            }
            Request::Take(machine) => {
                let last = self.holder.replace(Holder { machine: machine.clone(), address: caller.address });
                last.is_none_or(|last| last.machine != *machine)
            }
            Request::CheckDns(..) | Request::CheckFloating(_) => false,
        };

        if has_changed {
            self.changes.push(now);
        }

        Ok(Reply::Done)
    }
}
