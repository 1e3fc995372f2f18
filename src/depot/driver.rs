//! Takes a step after each change, saves its result, and then executes its actions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_release::rollout::{BalancerAction, Id, Text};
use scrimp_report::releases::ReleasesReport;
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::disk::{Disk, Saved};
use crate::state::{Step, Trouble, keys_of};
use crate::{Depot, blocking, copies};

/// Time between two steps while a command runs, and after a failure of the disk.
const TICK: Duration = Duration::from_secs(1);

/// Drives the depot. An idle one has no timer.
pub(crate) async fn run(depot: &Arc<Depot>, mut disk: Disk, report: watch::Sender<Arc<ReleasesReport>>) {
    let mut roster = depot.gossip.roster.clone();
    let mut credentials = depot.gossip.credentials.subscribe();
    credentials.mark_changed();
    let mut shares = JoinSet::new();

    loop {
        let mut step = depot.state.lock().step(Instant::now(), &roster.get_and_update(), &depot.uses.get());
        let saved;
        (disk, saved) = save(depot, disk, std::mem::take(&mut step.to_save)).await;
        for waiter in step.waiters.drain(..) {
            let _ = waiter.send(saved.clone());
        }

        if let Err(failure) = saved {
            depot.state.lock().restart(&credentials.get(), &depot.saved.get());
            depot.update(|state| state.set_trouble(Trouble::Disk, Some(failure.clone())));
            report.send_modify(|report| Arc::make_mut(report).failures = vec![failure]);
            shares.abort_all();
            sleep(TICK).await;
        } else {
            report.send_if_new(Arc::new(std::mem::take(&mut step.report)));
            execute(depot, step, &mut shares);
        }

        let needs_ticks = depot.state.lock().balancer.needs_ticks();
        tokio::select! {
            () = depot.changed.notified() => {}
            () = sleep(TICK), if needs_ticks => {}
            Ok(()) = roster.changed() => {}
            Ok(()) = credentials.changed() => depot.state.lock().balancer.set_keys(keys_of(&credentials.get())),
            Some(Ok((id, result))) = shares.join_next() => depot.state.lock().balancer.shared(id, result),
        }
    }
}

/// Makes `new` durable, and then lets the other tasks see it. The disk and its lock move to the writing thread, so that
/// the next process also waits for a write that outlasts this future.
async fn save(depot: &Depot, mut disk: Disk, new: Saved) -> (Disk, Result<(), Failure>) {
    let saved = depot.saved.get();
    if *saved == new {
        return (disk, Ok(()));
    }

    let (disk, saved, result) = blocking(move || {
        let mut saved = Saved::clone(&saved);
        let result = disk.save(&mut saved, &new);
        (disk, saved, result)
    })
    .await;

    depot.saved.send_if_new(Arc::new(saved));
    depot.publish();
    if result.is_ok() {
        depot.update(|state| state.set_trouble(Trouble::Disk, None));
    }
    (disk, result)
}

fn execute(depot: &Arc<Depot>, step: Step, shares: &mut JoinSet<(Id, Result<(), Text>)>) {
    depot.missing.send_if_new(step.missing);
    for (session, orders) in step.orders {
        session.send_replace(orders);
    }

    let mut state = depot.state.lock();
    for action in step.actions {
        match action {
            BalancerAction::Share(id, parcels) => {
                let depot = Arc::clone(depot);
                shares.spawn(async move {
                    (id, copies::share(&depot, &parcels).await.map_err(|failure| failure.to_string().into()))
                });
            }
            BalancerAction::Progress(id, progress) => {
                let _ = state.commands.get(&id).map(|command| command.progress.try_send(progress));
            }
            BalancerAction::Finish(id, outcome) => {
                let _ = state.commands.remove(&id).map(|command| command.outcome.send(outcome));
            }
            BalancerAction::Persist(_) | BalancerAction::Send(..) => {}
        }
    }
}
