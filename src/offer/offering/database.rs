//! This machine's part in the election of a database's primary, which the balancers decide.
//!
//! While another machine is the primary, this one is a *standby*. It saves that, and says it in its offer. So it gets no
//! connections even from a balancer that has missed the move or lost its state. [`next_standby`] has the rule.
//! The primary saves and offers its term too, so that such a balancer can notice the move.

use std::collections::BTreeMap;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::app::{App, AppState, Promotion};
use scrimp_model::name::{AppName, NodeName};
use scrimp_model::standby::{PrimaryChoice, next_primary_term, next_standby};
use scrimp_report::OfferProblem;
use scrimp_sys::state_file::{StateFile, Stored};
use scrimp_sys::watch::Watched;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::drain::{CONFIRM_TIMEOUT, POLL_INTERVAL};
use super::overrides::is_last_line;
use super::{Apps, Offering};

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

/// This machine's knowledge of the elections of one database. At most one of the terms is set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Terms {
    /// If this machine is a standby: the latest term in which another machine was the primary.
    pub(super) standby: Option<u64>,
    /// The latest term in which this machine was the primary.
    pub(super) primary: Option<u64>,
}

impl Terms {
    fn of_standby(term: u64) -> Self {
        Self { standby: Some(term), primary: None }
    }

    fn of_primary(term: u64) -> Self {
        Self { standby: None, primary: Some(term) }
    }
}

impl Apps {
    pub(super) fn terms_of(&self, database: &AppName) -> Terms {
        self.terms.get(database).copied().unwrap_or_default()
    }
}

/// Whether `app` is a database that becomes a standby while another machine is the primary. One with a health port does
/// not, because its health check decides which machine is the primary.
pub(super) fn can_be_standby(app: &App) -> bool {
    app.is_database() && !app.settings.has_health_port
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

    /// Restores the terms of the databases from `file`, and saves later changes there. Call it before the first offer.
    #[must_use]
    pub fn with_saved_terms(mut self, file: StateFile) -> Self {
        let is_known = |line: &str| is_last_line(line) || parse_line(line).is_some();
        let saved = match file.load_parts(from_text, |text, _| text.lines().all(is_known)) {
            Stored::Missing => BTreeMap::new(),
            Stored::Read(saved) => saved,
            // Any database may be a standby. The term 0 ends as soon as a balancer says that this is its primary.
            Stored::Unreadable(_) => {
                let databases = self.known_apps().into_iter().filter(can_be_standby);
                let assumed = databases.map(|app| (app.name, Terms::of_standby(0))).collect();
                file.write(&to_text(&assumed));
                assumed
            }
        };

        self.apps.send_modify(|own| own.terms = saved);
        self.terms_file = Some(file);
        self
    }

    /// Sets the terms of the database `name`, and saves the change so that it survives a power failure. Returns whether
    /// anything has changed.
    pub(super) fn set_terms(&self, name: &AppName, terms: Terms) -> bool {
        let mut all = self.apps.get().terms;
        let previous = all.insert(name.clone(), terms).unwrap_or_default();
        if previous == terms {
            return false;
        }

        if previous.standby.is_none() && terms.standby.is_some() {
            warn!("another machine has the database {name}, so this one is a standby and gets no connections");
        } else if previous.standby.is_some() && terms.standby.is_none() {
            info!("this machine is no longer a standby of the database {name}");
        }

        if let Some(file) = &self.terms_file
            && let Err(error) = file.write_durably(&to_text(&all))
        {
            warn!("this change of {name} will not survive a restart: cannot write {}: {error}", file.path().display());
        }
        self.apps.send_modify(|own| own.terms = all);
        true
    }

    /// Applies the balancers' latest choices to the terms, and publishes the offer if that changes it.
    async fn apply_choices(&self) {
        let report = self.gossip.join.get();
        let own = self.own_feedback.as_ref().and_then(Watched::get).map(|(_, feedback)| feedback);

        let mut choices: BTreeMap<&AppName, Vec<PrimaryChoice>> = BTreeMap::new();
        for (name, choice) in report.feedback.values().chain(&own).flat_map(|feedback| &feedback.choices) {
            choices.entry(name).or_default().push(*choice);
        }
        if choices.is_empty() {
            return;
        }

        let apps = self.apps.get();
        let mut has_changed = false;
        for (name, choices) in choices {
            if apps.all().any(|config| config.app.name == *name && can_be_standby(&config.app)) {
                let before = apps.terms_of(name);
                let standby = next_standby(before.standby, &choices, apps.promotions.contains_key(name));
                let primary = next_primary_term(before.primary, &choices, standby);
                has_changed |= self.set_terms(name, Terms { standby, primary });
            }
        }

        if has_changed {
            self.publish().await;
        }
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

    /// Begins and ends the standbys as the balancers choose. Never returns.
    pub async fn follow_elections(self) {
        let mut join = self.gossip.join.clone();
        let mut own = self.own_feedback.clone();
        // `scrimp undrain` can end a standby without any new feedback.
        let mut apps = self.apps.subscribe();

        loop {
            self.apply_choices().await;

            tokio::select! {
                Ok(()) = join.changed() => {}
                Some(()) = async { own.as_mut()?.changed().await.ok() } => {}
                Ok(()) = apps.changed() => {}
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
        undrain: impl Future<Output = Result<String, Failure>>,
    ) -> Result<String, Failure> {
        let is_named = |name: &AppName| names.is_empty() || names.contains(name);
        let has_internal_app = self.apps.get().all().any(|app| app.app.is_internal() && is_named(&app.app.name));
        if !has_internal_app {
            return undrain.await;
        }

        let _guard = self.promotion_lock.lock().await;
        let drains_before = self.drains.persistent.get();
        self.apps.send_modify(|own| own.promotions = names.iter().map(|name| (name.clone(), promotion)).collect());
        let mut outcome = undrain.await;

        // Wait until each database has a primary, whether on this machine or another. With `--force`, wait for this
        // machine: the balancers need some seconds to declare a primary down that has just failed.
        let is_forced = promotion == Promotion::Forced && !names.is_empty();
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let is_undecided =
            |database: &WaitingDatabase| is_named(&database.name) && (is_forced || database.primary.is_none());
        while self.confirmed_waiting_databases().await.is_none_or(|waiting| waiting.iter().any(is_undecided)) {
            if Instant::now() >= deadline {
                outcome =
                    Err("the balancers have not chosen this machine: `scrimp status` on one of them says why".into());
                break;
            }
            sleep(POLL_INTERVAL).await;
        }

        // Refuse each database for which the balancers have elected another machine, and restore its drain.
        let waiting = self.waiting_databases().into_iter().filter(|database| is_named(&database.name));
        let lost: BTreeMap<_, _> = waiting.filter_map(|database| Some((database.name, database.primary?))).collect();
        for (name, primary) in lost {
            let has_standby =
                self.apps.get().all().any(|config| config.app.name == name && can_be_standby(&config.app));
            if has_standby && drains_before.of(&name).is_some() {
                self.restore_drain(&name).await;
            }

            let if_lost = if is_forced {
                format!("The balancers have not declared {primary} down within 10 s. If it has just failed, try again")
            } else {
                format!("If {primary} is lost for good, run `scrimp undrain {name} --force` here")
            };
            let refusal = format!(
                "{primary} has the database {name}, so it gets no connections here. Run `scrimp drain {name}` there first. \
                 {if_lost}"
            );
            outcome =
                if names.is_empty() { outcome.map(|text| format!("{text}\n{refusal}")) } else { Err(refusal.into()) };
        }

        self.apps.send_modify(|own| own.promotions.clear());
        self.publish().await;
        outcome
    }

    /// Drains the database `name` until `scrimp undrain`, without waiting: it has no connections.
    async fn restore_drain(&self, name: &AppName) {
        let names = std::slice::from_ref(name);
        if let Err(error) = self.set_persistent_drain(names, Some(AppState::Draining)) {
            warn!("the drain of {name} will not survive a restart: {error}");
        }
        self.override_state(names, Some(AppState::Draining)).await;
    }
}

/// Formats the state file, with lines like `standby db 3` and `primary redis 1`. A later version may append words and
/// add lines.
fn to_text(databases: &BTreeMap<AppName, Terms>) -> String {
    let lines = databases.iter().filter_map(|(name, terms)| match terms.standby {
        Some(term) => Some(format!("standby {name} {term}\n")),
        None => terms.primary.map(|term| format!("primary {name} {term}\n")),
    });
    lines.chain(["end\n".to_owned()]).collect()
}

/// Parses the result of [`to_text`]. Fails if the line `end` is missing, which means that the file is truncated.
fn from_text(text: &str) -> Result<BTreeMap<AppName, Terms>, Failure> {
    if !text.lines().any(is_last_line) {
        return Err(scrimp_model::wire::DAMAGED.into());
    }
    Ok(text.lines().filter_map(parse_line).collect())
}

fn parse_line(line: &str) -> Option<(AppName, Terms)> {
    let [role, name, term, ..] = Vec::from_iter(line.split(' '))[..] else { return None };
    let terms = match role {
        "standby" => Terms::of_standby(term.parse().ok()?),
        "primary" => Terms::of_primary(term.parse().ok()?),
        _ => return None,
    };
    Some((name.parse().ok()?, terms))
}

#[cfg(test)]
mod tests {
    use scrimp_model::testing::{Growth, check_text};

    use super::*;

    #[test]
    fn format_of_the_terms() {
        let terms = BTreeMap::from([
            ("db".parse().unwrap(), Terms::of_standby(3)),
            ("redis".parse().unwrap(), Terms::of_primary(1)),
        ]);
        let read = check_text("state-databases", Growth::Lines, &to_text(&terms), |text| from_text(text).ok());
        assert_eq!(read, terms);
    }
}
