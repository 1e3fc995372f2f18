//! Reports which backends nginx or HAProxy may reach directly, without scrimp's tunnel. `scrimp revoke` waits until the
//! removed backend is no longer among them.

use std::sync::Arc;

use scrimp_model::pass::Pass;
use scrimp_pools::pool::Pools;
use scrimp_report::{DirectBackends, GenerateReport};
use tokio::sync::watch;

use crate::workers::Program;

type Report = watch::Sender<Arc<GenerateReport>>;

/// Reports that nginx or HAProxy is about to load a file for `pools`, so that its backends count as in use in addition
/// to those of the current file. Returns the credentials of the backends that the new file reaches without the tunnel.
pub(crate) fn note_loading(report: &Report, pools: &Pools) -> Vec<Arc<Pass>> {
    let direct = pools.endpoints.values().filter(|endpoint| endpoint.tunnel.is_none());
    let mut passes = Vec::new();
    add(&mut passes, direct.filter_map(|endpoint| endpoint.load.pass()));

    change(report, |backends| {
        if let Some(in_file) = &mut backends.in_file {
            add(in_file, passes.iter().cloned());
        }
    });
    passes
}

/// Reports that nginx or HAProxy has loaded a new file, which connects directly to the backends with the credentials
/// `passes`. The backends of earlier files count as in use until the old worker processes have exited.
pub(crate) fn note_loaded(report: &Report, passes: Vec<Arc<Pass>>, program: &Program) {
    change(report, |DirectBackends { in_file, in_old_workers }| {
        add(in_old_workers, in_file.take().unwrap_or_default());
        in_old_workers.retain(|pass| !passes.contains(pass));
        if !in_old_workers.is_empty() && program.count_old_workers() == 0 {
            in_old_workers.clear();
        }

        *in_file = Some(passes);
    });
}

/// Edits the report's list of backends that nginx or HAProxy reaches without the tunnel. Does not wake the report's
/// subscribers, because none of them waits for this list.
pub(crate) fn change(report: &Report, edit: impl FnOnce(&mut DirectBackends)) {
    report.send_if_modified(|report| {
        edit(Arc::make_mut(&mut Arc::make_mut(report).direct));
        false
    });
}

/// Appends the credentials in `more` to `passes`, without duplicates.
fn add(passes: &mut Vec<Arc<Pass>>, more: impl IntoIterator<Item = Arc<Pass>>) {
    for pass in more {
        if !passes.contains(&pass) {
            passes.push(pass);
        }
    }
}
