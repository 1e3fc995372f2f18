//! Keeps the second machine of a database drained, so that it never takes over by itself. The balancers choose the first.

use std::time::Duration;

use scrimp_model::app::{AppState, Promotion};
use scrimp_model::name::{AppName, NodeName};
use scrimp_report::OfferProblem;
use scrimp_sys::watch::Watched as _;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::Offering;
use super::drain::{CONFIRM_TIMEOUT, POLL_INTERVAL};

/// Timeout for the balancers to agree on a machine. They may first have to find that one of them is dead.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

impl Offering {
    /// Returns the databases that get no connections here although they are not drained, each with the machine that does.
    fn waiting(&self) -> Vec<(AppName, Option<NodeName>)> {
        let (report, lasting) = (self.gossip.join.get(), self.lasting.get());
        let own = self.own_feedback().unwrap_or_default();
        let problems = report.offer_problems().map(|(_, problem)| problem).chain(&own.problems);
        let waiting = problems.filter_map(|problem| match problem {
            OfferProblem::Waits(app, primary) if lasting.of(app).is_none() => Some((app.clone(), primary.clone())),
            _ => None,
        });
        waiting.collect()
    }

    /// Like [`Self::waiting`], for the newest offer. Returns `None` if a balancer has not answered that.
    async fn confirmed_waiting(&self) -> Option<Vec<(AppName, Option<NodeName>)>> {
        self.publish().await;
        self.gossip.wait_for_feedback(CONFIRM_TIMEOUT).await?;
        self.own_feedback().map(|_| self.waiting())
    }

    /// Whether the health check of a database says which machine is its primary.
    fn has_health_port(&self, name: &AppName) -> bool {
        self.apps.get().all().any(|app| app.app.name == *name && app.app.settings.has_health_port)
    }

    /// Drains a database until `scrimp undrain`, because the machine `primary` has it.
    async fn stand_back(&self, name: &AppName, primary: &NodeName) {
        let names = std::slice::from_ref(name);
        warn!("{primary} has the database {name}, so it is drained here until `scrimp undrain {name}`");
        if let Err(error) = self.set_lasting(names, Some(AppState::Draining)) {
            warn!("the next start forgets that {name} is drained: {error}");
        }
        self.set(names, Some(AppState::Draining)).await;
    }

    /// Tells the balancers that the next drain of the databases among `names` is final, so that another machine can have them.
    /// Returns the function that takes this back. A restart does that too.
    pub fn give_up_databases(&self, names: &[AppName]) -> impl FnOnce() + use<> {
        let lasting = self.lasting.clone();
        let databases = self.apps().into_iter().filter(|app| app.app.is_database()).map(|app| app.app.name);
        let in_use: Vec<AppName> =
            databases.filter(|name| names.contains(name) && lasting.get().of(name).is_none()).collect();
        // An empty list would mean all applications.
        let set = move |state| in_use.chunks(1).for_each(|name| lasting.send_modify(|all| all.change(name, |_| state)));
        set(Some(AppState::Draining));
        move || set(None)
    }

    /// Drains each database that the balancers have on another machine. Never returns.
    pub async fn follow_elections(self) {
        let (mut join, mut own) = (self.gossip.join.clone(), self.own_feedback.clone());
        let is_second =
            |(name, primary): &(AppName, Option<NodeName>)| primary.is_some() && !self.has_health_port(name);
        loop {
            while self.waiting().iter().any(is_second) {
                let turn = self.election_turn.lock().await;
                let waiting = self.confirmed_waiting().await.unwrap_or_default();
                if let Some((name, Some(primary))) = waiting.into_iter().find(is_second) {
                    self.stand_back(&name, &primary).await;
                }
                drop(turn);
                sleep(POLL_INTERVAL).await;
            }
            tokio::select! {
                Ok(()) = join.changed() => {}
                Some(()) = async { own.as_mut()?.changed().await.ok() } => {}
                else => std::future::pending().await,
            }
        }
    }

    /// Runs `undrain`, and waits until the balancers use this machine for the databases among `names`. Without names, a
    /// database that another machine has only gets a remark.
    pub(super) async fn promote(
        &self,
        names: &[AppName],
        promotion: Promotion,
        undrain: impl Future<Output = Result<String, String>>,
    ) -> Result<String, String> {
        let is_named = |name: &AppName| names.is_empty() || names.contains(name);
        if !self.apps.get().all().any(|app| app.app.is_internal() && is_named(&app.app.name)) {
            return undrain.await;
        }
        let _turn = self.election_turn.lock().await;
        self.apps.send_modify(|all| all.promotions = names.iter().map(|name| (name.clone(), promotion)).collect());
        let mut outcome = undrain.await;
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let is_undecided = |(name, primary): &(AppName, Option<NodeName>)| is_named(name) && primary.is_none();
        while self.confirmed_waiting().await.is_none_or(|waiting| waiting.iter().any(is_undecided)) {
            if Instant::now() >= deadline {
                outcome =
                    Err("the balancers have not chosen this machine: `scrimp status` on one of them says why".into());
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        let waiting = self.waiting().into_iter().filter(|(name, _)| is_named(name));
        let lost: std::collections::BTreeMap<_, _> =
            waiting.filter_map(|(name, primary)| Some((name, primary?))).collect();
        for (name, primary) in lost {
            if !self.has_health_port(&name) {
                self.stand_back(&name, &primary).await;
            }
            let refusal = format!(
                "{primary} has the database {name}, so it gets no connections here. Run `scrimp drain {name}` there first. \
                 If {primary} is lost for good, run `scrimp undrain {name} --force` here"
            );
            outcome = if names.is_empty() { outcome.map(|text| format!("{text}\n{refusal}")) } else { Err(refusal) };
        }
        self.apps.send_modify(|all| all.promotions.clear());
        self.publish().await;
        outcome
    }
}
