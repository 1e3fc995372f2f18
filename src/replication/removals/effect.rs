//! Checks whether this balancer has stopped sending requests to the backends that were removed from the cluster. The
//! balancer confirms a removal only after that.

use std::sync::{Arc, OnceLock};

use scrimp_model::pass::{Pass, Removals};
use scrimp_pools::pool::Pools;
use scrimp_report::{CountOldWorkers, GenerateReport, Remark};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;

/// The parts of a balancer that send requests to backends.
pub struct Senders {
    /// The pools, whose endpoints get the requests.
    pub pools: watch::Receiver<Arc<Pools>>,
    /// The state of the generated file, and a function that counts the old workers of nginx or HAProxy. `None` in proxy
    /// mode.
    pub generate: Option<(watch::Receiver<Arc<GenerateReport>>, CountOldWorkers)>,
}

/// A handle that tells whether this balancer has stopped sending requests to removed backends. Its [`Senders`] are set
/// later, because they start after the tasks that use this handle.
#[derive(Clone, Default)]
pub struct Effect(Arc<OnceLock<Senders>>);

impl Effect {
    /// Provides the pools and the state of nginx or HAProxy, which this handle inspects to see whether removed backends
    /// can still get requests. Later calls are ignored.
    pub fn set_senders(&self, senders: Senders) {
        let _ = self.0.set(senders);
    }

    /// Returns why a removed backend in `removals` may still get requests from this balancer, or `None` if none can.
    pub(super) fn obstacle(&self, removals: &Removals) -> Option<Remark> {
        if removals.is_empty() {
            return None;
        }
        let Some(Senders { pools, generate }) = self.0.get() else {
            return Some("it is starting".to_owned().into());
        };

        let is_pooled = pools
            .get()
            .endpoints
            .values()
            .filter_map(|endpoint| endpoint.load.pass())
            .any(|pass| removals.revokes(&pass));
        if is_pooled {
            return Some("it has not applied the removal yet".to_owned().into());
        }

        // In generate mode, nginx or HAProxy may still send requests directly to the backend.
        let (report, count_old_workers) = generate.as_ref()?;
        let report = report.get();
        let has_removed = |passes: &[Arc<Pass>]| passes.iter().any(|pass| removals.revokes(pass));
        let reason = if report.direct.in_file.as_deref().is_none_or(has_removed) {
            let cause = report.error.clone().unwrap_or_else(|| "the new file is not in use yet".into());
            format!("its generated file may still list the backend: {cause}")
        } else if has_removed(&report.direct.in_old_workers) && count_old_workers() > 0 {
            "old workers of nginx or HAProxy still know the backend. Wait, or restart that program".to_owned()
        } else {
            return None;
        };
        Some(reason.into())
    }
}
