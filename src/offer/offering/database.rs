//! Keeps a database drained on this machine while another machine is its primary, so that a standby never takes over by
//! itself. The balancers elect the primary.

use std::collections::BTreeMap;
use std::time::Duration;

use scrimp_model::app::{AppState, Promotion};
use scrimp_model::name::{AppName, NodeName};
use scrimp_report::OfferProblem;
use scrimp_sys::watch::Watched as _;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::Offering;
use super::drain::{CONFIRM_TIMEOUT, POLL_INTERVAL};

/// Timeout for the balancers to elect a database's primary. It is long because they may first have to detect that a
/// balancer is down.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// A database that this machine offers and has not drained, but that gets no connections here because this machine is
/// not its elected primary.
struct WaitingDatabase {
    name: AppName,
    /// The machine that gets the connections. `None` while the balancers have not elected one.
    primary: Option<NodeName>,
}

impl Offering {
    /// Returns the databases that this machine offers but is not the primary of, according to the balancers' latest
    /// feedback. A database appears once for each balancer that reports it.
    fn waiting_databases(&self) -> Vec<WaitingDatabase> {
        let report = self.gossip.join.get();
        let persistent = self.drains.persistent.get();
        let own = self.own_feedback().unwrap_or_default();

        let problems = report.offer_problems().map(|(_, problem)| problem).chain(&own.problems);
        let waiting = problems.filter_map(|problem| match problem {
            OfferProblem::Waits(name, primary) if persistent.of(name).is_none() => {
                Some(WaitingDatabase { name: name.clone(), primary: primary.clone() })
            }
            _ => None,
        });
        waiting.collect()
    }

    /// Like [`Self::waiting_databases`], but up to date: first publishes this node's offer, and waits until the
    /// balancers have evaluated it. Returns `None` if a balancer has not responded in time.
    async fn confirmed_waiting_databases(&self) -> Option<Vec<WaitingDatabase>> {
        self.publish().await;
        self.gossip.wait_for_feedback(CONFIRM_TIMEOUT).await?;
        self.own_feedback()?;
        Some(self.waiting_databases())
    }

    /// Returns whether the database `name` has a separate health port. Its health check then decides which machine is
    /// the primary, so a standby needs no drain.
    fn has_health_port(&self, name: &AppName) -> bool {
        self.apps.get().all().any(|app| app.app.name == *name && app.app.settings.has_health_port)
    }

    /// Drains the database `name` until `scrimp undrain`, because the machine `primary` serves it.
    async fn drain_standby(&self, name: &AppName, primary: &NodeName) {
        let names = std::slice::from_ref(name);
        warn!("{primary} has the database {name}, so it is drained here until `scrimp undrain {name}`");

        if let Err(error) = self.set_persistent_drain(names, Some(AppState::Draining)) {
            warn!("the drain of {name} will not survive a restart: {error}");
        }
        self.override_state(names, Some(AppState::Draining)).await;
    }

    /// Makes the next drain of the databases in `names` last until `scrimp undrain`, so that the balancers can elect
    /// another machine as their primary. Returns a function that undoes this. The change is not saved to disk, so a
    /// restart undoes it too.
    pub fn give_up_databases(&self, names: &[AppName]) -> impl FnOnce() + use<> {
        let persistent = self.drains.persistent.clone();
        let databases = self.apps().into_iter().filter(|app| app.app.is_database()).map(|app| app.app.name);
        let in_use: Vec<AppName> =
            databases.filter(|name| names.contains(name) && persistent.get().of(name).is_none()).collect();

        // Call `change` once for each name instead of passing the whole list. `in_use` may be empty, which `change`
        // would take as "all applications".
        let set = move |state| {
            for name in &in_use {
                persistent.send_modify(|drains| drains.change(std::slice::from_ref(name), |_| state));
            }
        };
        set(Some(AppState::Draining));
        move || set(None)
    }

    /// Drains each database for which the balancers have elected another machine as the primary. Never returns.
    pub async fn follow_elections(self) {
        let mut join = self.gossip.join.clone();
        let mut own = self.own_feedback.clone();
        let needs_drain =
            |database: &WaitingDatabase| database.primary.is_some() && !self.has_health_port(&database.name);

        loop {
            while self.waiting_databases().iter().any(needs_drain) {
                // The election result that the balancers have reported may be based on an older offer of this node, so
                // have them confirm it before draining the database.
                let guard = self.election_lock.lock().await;
                let waiting = self.confirmed_waiting_databases().await.unwrap_or_default();
                if let Some(WaitingDatabase { name, primary: Some(primary) }) = waiting.into_iter().find(needs_drain) {
                    self.drain_standby(&name, &primary).await;
                }
                drop(guard);

                sleep(POLL_INTERVAL).await;
            }

            tokio::select! {
                Ok(()) = join.changed() => {}
                Some(()) = async { own.as_mut()?.changed().await.ok() } => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Runs `undrain`, and waits until the balancers have elected this machine for the databases in `names`. Fails if
    /// they elect another machine. An empty `names` means all applications: a lost election then only adds a note to
    /// the returned message.
    pub(super) async fn promote(
        &self,
        names: &[AppName],
        promotion: Promotion,
        undrain: impl Future<Output = Result<String, String>>,
    ) -> Result<String, String> {
        let is_named = |name: &AppName| names.is_empty() || names.contains(name);
        let has_internal_app = self.apps.get().all().any(|app| app.app.is_internal() && is_named(&app.app.name));
        if !has_internal_app {
            return undrain.await;
        }

        let _guard = self.election_lock.lock().await;
        self.apps.send_modify(|own| own.promotions = names.iter().map(|name| (name.clone(), promotion)).collect());
        let mut outcome = undrain.await;

        // Wait until each database has a primary, whether on this machine or another.
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let is_undecided = |database: &WaitingDatabase| is_named(&database.name) && database.primary.is_none();
        while self.confirmed_waiting_databases().await.is_none_or(|waiting| waiting.iter().any(is_undecided)) {
            if Instant::now() >= deadline {
                outcome =
                    Err("the balancers have not chosen this machine: `scrimp status` on one of them says why".into());
                break;
            }
            sleep(POLL_INTERVAL).await;
        }

        // Drain again each database for which the balancers have elected another machine as the primary.
        let waiting = self.waiting_databases().into_iter().filter(|database| is_named(&database.name));
        let lost: BTreeMap<_, _> = waiting.filter_map(|database| Some((database.name, database.primary?))).collect();
        for (name, primary) in lost {
            if !self.has_health_port(&name) {
                self.drain_standby(&name, &primary).await;
            }

            let refusal = format!(
                "{primary} has the database {name}, so it gets no connections here. Run `scrimp drain {name}` there first. \
                 If {primary} is lost for good, run `scrimp undrain {name} --force` here"
            );
            outcome = if names.is_empty() { outcome.map(|text| format!("{text}\n{refusal}")) } else { Err(refusal) };
        }

        self.apps.send_modify(|own| own.promotions.clear());
        self.publish().await;
        outcome
    }
}
