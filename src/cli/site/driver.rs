//! Executes a change of a site that has passed its checks, and tells the user its outcome.
//! [`scrimp_deploy::command`] decides the order.

use std::time::Duration;

use anyhow::anyhow;
use http::StatusCode;
use scrimp_config::{Config, SiteFile};
use scrimp_deploy::command::{Action, Facts, Fault, Machine, Migration, Outcome};
use scrimp_report::log;
use scrimp_report::requests::{DeployStep, StepReply};

use super::files::SiteFiles;
use super::{Change, RunningNodes, release, say};
use crate::client::ClientError;
use crate::drain::{self, Signals};
use crate::{ExitReason, run};

/// Timeout for one deploy step on the backend. It is only a safety net: each wait within a step has a shorter timeout.
const STEP_TIMEOUT: Duration = Duration::from_hours(48);

/// How long `CheckSignals` waits. The runtime notices a pending signal only while this task waits.
const SIGNAL_WAIT: Duration = Duration::from_millis(1);

type Event = scrimp_deploy::command::Event<anyhow::Error>;

/// How a change has succeeded.
pub(super) enum Success {
    Changed,
    Unchanged,
}

/// A change in progress.
pub(super) struct Driver<'a> {
    change: &'a Change<'a>,
    /// The configuration on disk, with the site's new version.
    new: &'a Config,
    /// The saved site before the change.
    old: SiteFile,
    nodes: &'a RunningNodes,
    files: &'a mut SiteFiles,
    /// What the backend has rolled back.
    rollback: StepReply,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        change: &'a Change<'a>,
        new: &'a Config,
        old: SiteFile,
        nodes: &'a RunningNodes,
        files: &'a mut SiteFiles,
    ) -> Self {
        Self { change, new, old, nodes, files, rollback: StepReply::Output(String::new()) }
    }

    /// Applies and saves the change, or rolls it back. One of the `signals` counts as a failure until the site is saved.
    pub(super) async fn run(mut self, signals: &mut Signals) -> Result<Success, ExitReason> {
        let mut machine = Machine::new(self.facts());
        while let Some(action) = machine.next_action() {
            let result = tokio::select! {
                biased;
                _ = signals.next(), if action.is_interruptible() => {
                    self.files.release_candidate();
                    Err(anyhow!("interrupted"))
                }
                result = self.execute(action) => result.map_err(|error| in_step(action, error)),
            };
            machine.handle(result.unwrap_or_else(|error| self.failure(error)));
        }

        let migration = machine.migration();
        self.explain(machine.outcome(), migration)
    }

    fn facts(&self) -> Facts {
        let text = &self.change.site.text;
        Facts {
            has_backend: self.nodes.backend.is_some(),
            has_balancer: self.nodes.balancer.is_some(),
            has_migration: !self.change.migration.is_empty(),
            is_saved: if text.is_empty() { !self.files.exists() } else { self.old.text == *text },
        }
    }

    fn failure(&self, error: anyhow::Error) -> Event {
        Event::Failed { error, is_file_replaced: self.files.installed_text() != self.old.text }
    }

    async fn execute(&mut self, action: Action) -> anyhow::Result<Event> {
        match action {
            Action::CheckSignals => tokio::time::sleep(SIGNAL_WAIT).await,
            Action::Prepare => return self.prepare().await,
            Action::DryRun => drop(self.step(DeployStep::DryRun).await?),
            Action::Migrate => self.migrate().await?,
            Action::SkipMigration => {
                log::print_error("This release runs already, so the migration is skipped. `scrimp run` can run it.");
            }
            Action::Apply => say(&self.step(DeployStep::Apply).await?.to_string()),
            Action::Save => self.save()?,
            Action::Finish => self.step(DeployStep::Finish).await?.to_string().lines().for_each(log::print_error),
            Action::UpdateBalancer | Action::RestoreBalancer => drop(self.update_balancer().await?),
            Action::TryBalancer => match self.update_balancer().await {
                Err(error @ ClientError::Refused { .. }) => return Ok(Event::Refused(error.into())),
                updated => say(&updated?),
            },
            Action::RollBack => self.rollback = self.step(DeployStep::RollBack).await?,
            Action::FinishAnyway => drop(self.step(DeployStep::Finish).await?),
            Action::RestoreFile => self.files.save(&self.old, None)?,
        }
        Ok(Event::Done)
    }

    async fn prepare(&self) -> anyhow::Result<Event> {
        match self.step(DeployStep::Prepare).await {
            Ok(StepReply::Unchanged) => Ok(Event::Unchanged),
            Ok(StepReply::Output(_)) => Ok(Event::Done),
            Err(error @ ClientError::Refused { status: StatusCode::UNPROCESSABLE_ENTITY, .. }) => {
                Ok(Event::Refused(error.into()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Runs the user's migration like the site's first program.
    async fn migrate(&self) -> anyhow::Result<()> {
        let Change { site, migration, .. } = self.change;
        let first = self.new.programs.iter().find(|program| program.site.as_ref() == Some(&site.name));
        let (Some(program), Some(command)) = (first, migration.first()) else { return Ok(()) };

        log::print_error(format_args!("running {} with the user and variables of {}", command.display(), program.name));
        run::migrate(&site.name, &program.name, migration, &self.files.lock).await
    }

    fn save(&self) -> anyhow::Result<()> {
        if let Some(directory) = self.change.release {
            release::flush(directory)?;
        }

        self.files.save(&self.change.site, self.change.variables.as_deref())
    }

    /// Makes the backend take a step of the deploy, and prints its progress.
    async fn step(&self, step: DeployStep) -> Result<StepReply, ClientError> {
        let Some(node) = &self.nodes.backend else { return Ok(StepReply::Unchanged) };

        let site = &self.change.site.name;
        let deadline = self.change.deadline.as_millis();
        let watch = self.change.watch.map_or_default(|watch| format!("&watch={}ms", watch.as_millis()));
        let path = format!("/v1/deploy?site={site}&step={}&deadline={deadline}ms{watch}", step.as_str());

        tokio::select! {
            response = node.post_within(&path, STEP_TIMEOUT) => response.map(StepReply::from),
            never = drain::show_progress(node, None) => match never {},
        }
    }

    /// Makes the balancer apply the saved file of the site. Returns its message.
    async fn update_balancer(&self) -> Result<String, ClientError> {
        let Some(balancer) = &self.nodes.balancer else { return Ok(String::new()) };

        let path = format!("/v1/deploy?site={}&step={}", self.change.site.name, DeployStep::Finish.as_str());
        balancer.post(&path).await
    }

    /// Turns a failure into a message that says which version the machine runs.
    fn explain(&self, outcome: Outcome<anyhow::Error>, migration: Option<Migration>) -> Result<Success, ExitReason> {
        let name = &self.change.site.name;
        let incomplete = format!("{name} is saved, but may not be in use: run this command again");
        let migration = migration.map_or_default(|migration| format!(" {}", describe(migration)));
        let rollback = self.rollback.to_string();

        let error = match outcome {
            Outcome::Changed => return Ok(Success::Changed),
            Outcome::Unchanged => return Ok(Success::Unchanged),
            Outcome::Rejected(error) => return Err(ExitReason::Invalid(format!("{error}\nNothing has changed."))),

            Outcome::Undone(Fault { action, error }) if action == Action::TryBalancer || rollback.is_empty() => {
                anyhow!("{error:#}\n{name} is as it was before.{migration}")
            }
            Outcome::Undone(Fault { error, .. }) => {
                anyhow!("{error:#}\n{rollback}\n{name} is as it was before.{migration}")
            }

            Outcome::UndoFailed(Fault { action: Action::TryBalancer, error }, of_undo) => {
                anyhow!("{error:#}\nThe rollback has failed too: {of_undo:#}\nThe balancer may run the new {name}.")
            }
            Outcome::UndoFailed(Fault { error, .. }, of_undo) => anyhow!(
                "{error:#}\nThe rollback has failed too: {of_undo}\nThe next start of the backend runs the old {name}.{migration}"
            ),

            Outcome::Incomplete(Fault { action: Action::Finish | Action::UpdateBalancer, error }) => {
                error.context(incomplete)
            }
            Outcome::Incomplete(Fault { error, .. }) => anyhow!("{error:#}\n{incomplete}.{migration}"),
        };
        Err(error.into())
    }
}

/// Adds the name that the manual has for the step of `action`, if it has one.
fn in_step(action: Action, error: anyhow::Error) -> anyhow::Error {
    let step = match action {
        Action::Prepare | Action::DryRun => "check",
        Action::Migrate => "migrate",
        Action::Apply => "restart",
        Action::Save => "save",
        _ => return error,
    };
    error.context(format!("the step `{step}` has failed"))
}

fn describe(migration: Migration) -> &'static str {
    match migration {
        Migration::NotRun => "The command after -- has not run.",
        Migration::Unfinished => "The migration has not finished, and its changes are not undone.",
        Migration::Finished => "The migration ran, and is not undone.",
    }
}
