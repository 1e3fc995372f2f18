//! `scrimp deploy`, `add` and `delete`: change one site of this machine, all or nothing.
//!
//! The commands differ only in where the site's text comes from. The backend's steps are in `node/backend/deploy.rs`.

mod files;
mod release;

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use files::SiteFiles;
use scrimp_config::{Config, ETC, ProgramConfig, Purpose, SiteFile, args};
use scrimp_model::member::Role;
use scrimp_model::name::SiteName;
use scrimp_offer::DRAIN_TIMEOUT;
use scrimp_report::log;
use scrimp_report::requests::{DeployStep, UNCHANGED};
use scrimp_supervisor::process;
use scrimp_sys::users::PROGRAM_USER;

use super::client::{Client, ClientError};
use super::drain::{self, Signals};
use super::service::Unit;
use super::setup::{self, Setup, ports, program, services};
use super::{End, ask, run, write_out};

/// Timeout for one step of the backend. Each of its waits has a shorter limit.
const STEP_TIMEOUT: Duration = Duration::from_hours(48);

/// A new version of a site.
struct Change<'a> {
    site: SiteFile,
    /// The directory of its release, if it has one.
    release: Option<&'a Path>,
    /// The new variables. With `None`, the old ones stay.
    variables: Option<String>,
    /// The command that runs before the programs restart. May be empty.
    migration: &'a [OsString],
    watch: Option<Duration>,
    deadline: Duration,
}

impl Change<'_> {
    fn new(site: SiteFile) -> Self {
        Self { site, release: None, variables: None, migration: &[], watch: None, deadline: DRAIN_TIMEOUT }
    }
}

pub(super) async fn deploy(args: &args::Deploy) -> Result<(), End> {
    let name = begin(&args.name)?;
    let (directory, mut site) = release::read(&name, &args.directory).map_err(invalid)?;
    let given = args.variables.as_deref().map(release::read_variables).transpose().map_err(invalid)?;
    let files = SiteFiles::lock(&name)?;
    let variables = given.filter(|new| files.variables().as_ref() != Some(new));
    let id = match variables {
        Some(_) => Some(format!("{:016x}", rand::random::<u64>())),
        None => files.installed().and_then(|old| old.variables_id()),
    };
    site.set_release(&directory, id.as_deref());
    let change = Change {
        site,
        release: Some(Path::new(&directory)),
        variables,
        migration: &args.command,
        watch: args.watch,
        deadline: args.deadline,
    };
    change.make(files, &format!("deployed {directory}")).await
}

pub(super) async fn add(args: &args::Add) -> Result<(), End> {
    let name = begin(&args.name)?;
    let files = SiteFiles::lock(&name)?;
    let old = setup::load(&args::Common::default(), None, Purpose::Inspect)?;
    let site =
        program::site(Some(&name), &args.site, old.role.unwrap_or(Role::Backend))?.context("the site is empty")?;
    if files.installed().is_some_and(|installed| installed.text != site.text) {
        return Err(End::Invalid(format!(
            "the site {name} exists with other settings: choose another name, or edit {} and run `scrimp reload`",
            site.path.display()
        )));
    }
    let done = format!("wrote {}. `scrimp delete {name}` removes it", site.path.display());
    Change::new(site).make(files, &done).await
}

pub(super) async fn delete(args: &args::Delete) -> Result<(), End> {
    let name = begin(&args.name)?;
    let files = SiteFiles::lock(&name)?;
    if !files.exists() {
        log::complain(format_args!("This machine has no site {name}: `ls /etc/scrimp/sites.d` lists its sites."));
    }
    let site = SiteFile { path: SiteFile::installed_path(&name), name, text: String::new() };
    Change::new(site).make(files, "deleted").await
}

/// Checks the name of a site, and that this user may change the sites of this machine.
fn begin(name: &str) -> Result<SiteName, End> {
    let name = name.parse().map_err(invalid)?;
    setup::main_file().context("this machine is in no cluster yet: use `scrimp init` or `scrimp join`")?;
    setup::check_writable(Path::new(ETC))?;
    Ok(name)
}

pub(super) fn invalid(error: impl std::fmt::Display) -> End {
    End::Invalid(format!("{error:#}"))
}

/// Prints a line. A closed output stops nothing.
fn say(text: &str) {
    let _ = write_out(text);
}

impl Change<'_> {
    /// Checks, applies and saves the change. `done` describes its success.
    async fn make(&self, mut files: SiteFiles, done: &str) -> Result<(), End> {
        let (name, mut signals) = (&self.site.name, Signals::without_hangup()?);
        files.write_candidate(&self.site, self.variables.as_deref())?;
        let (new, roles) = self.check()?;
        let (balancer, backend) = self.nodes(&new, &roles).await?;
        let old = SiteFile { text: files.installed_text(), ..self.site.clone() };
        let mut migration = "The command after -- has not run.";
        let applied = tokio::select! {
            applied = self.apply(backend.as_ref(), &new, &files, &mut migration) => applied,
            _ = signals.next() => {
                files.release_candidate();
                Err(anyhow!("interrupted").into())
            }
        };
        let migration = if self.migration.is_empty() { String::new() } else { format!(" {migration}") };
        let saved = match applied {
            Ok(false) => Ok(UNCHANGED),
            Ok(true) => self.save(&files).map(|()| done).context("the step `save` has failed"),
            Err(End::Failed(error)) => Err(error),
            Err(refusal) => return Err(refusal),
        };
        let finished = self.step(backend.as_ref(), DeployStep::Finish).await;
        let incomplete = || format!("{name} is saved, but may not be in use: run this command again");
        let result = saved.map_err(|error| match &finished {
            _ if files.installed_text() != old.text => anyhow!("{error:#}\n{}.{migration}", incomplete()),
            Ok(_) => anyhow!("{error:#}\n{name} is as it was before.{migration}"),
            Err(rollback) => anyhow!(
                "{error:#}\nThe rollback has failed too: {rollback}\nThe next start of the backend runs the old {name}.{migration}"
            ),
        })?;
        finished.with_context(incomplete)?.lines().filter(|_| backend.is_some()).for_each(log::complain);
        if let Some(balancer) = balancer {
            match balancer.post("/v1/reload").await {
                reloaded if backend.is_some() || result == UNCHANGED => drop(reloaded.with_context(incomplete)?),
                Ok(report) => say(&report),
                // A balancer reads no candidate, so this was the first try.
                Err(error) => {
                    files.save(&old, None)?;
                    let _ = balancer.post("/v1/reload").await;
                    return Err(anyhow!("{error}\n{name} is as it was before.").into());
                }
            }
        }
        say(&format!("{name}: {result}"));
        Ok(())
    }

    fn save(&self, files: &SiteFiles) -> anyhow::Result<()> {
        self.release.map(release::flush).transpose()?;
        files.save(&self.site, self.variables.as_deref())
    }

    /// Checks all that needs no running node. Returns the new configuration, and the nodes that it needs.
    fn check(&self) -> Result<(Config, Setup), End> {
        let (flags, site) = (args::Common::default(), &self.site);
        let load = |purpose| setup::load(&flags, Some(site), purpose);
        let role = load(Purpose::Inspect)?.role.unwrap_or(Role::Backend);
        let new = load(Purpose::Check(Some(role)))?;
        let mut nodes = Setup::new(role, &new);
        // Only a backend can try a release before it is saved.
        nodes.roles.extend(self.release.map(|_| Role::Backend));
        nodes.roles.dedup();
        for role in &nodes.roles {
            let mut config = load(Purpose::Check(Some(*role)))?;
            // The nodes read a copy of that file.
            config.files.retain(|file| *file != site.path);
            Unit::of(*role)
                .and_then(|unit| unit.inaccessible_files(&config, *role))
                .map(End::Invalid)
                .map_or(Ok(()), Err)?;
        }
        let is_release = |directory: &Path| {
            directory.canonicalize().is_ok_and(|real| self.release.is_some_and(|release| release.starts_with(real)))
        };
        if let Some(app) =
            new.apps.iter().find(|app| app.files.as_ref().is_some_and(|files| is_release(&files.directory)))
        {
            return Err(invalid(format_args!(
                "application {}: visitors would get scrimp.toml: move the pages into a directory, as in files = \"public\"",
                app.app.name
            )));
        }
        let mut programs = new.programs.iter().filter(|program| program.site.as_ref() == Some(&site.name)).peekable();
        if programs.peek().is_none() && !self.migration.is_empty() {
            return Err(invalid(
                "the command after -- runs like the site's first program, but the site has no [[program]]",
            ));
        }
        for program in programs {
            let has_default_user =
                |one: &ProgramConfig| one.process.user.as_deref().is_none_or(|user| user == PROGRAM_USER);
            let sharing = new.programs.iter().find(|other| other.site != program.site && has_default_user(other));
            if let Some(other) = sharing.filter(|_| has_default_user(program)) {
                return Err(invalid(format_args!(
                    "{} has the default user already, and programs of one user can read each other's variables: run \
                     `useradd --system --user-group --create-home {1}`, and add --user {1}, or user = \"{1}\"",
                    other.name, site.name
                )));
            }
            let checked = process::check(&program.process, services::program_variables());
            checked.map_err(|error| invalid(format_args!("program {}: {error}", program.name)))?;
        }
        Ok((new, nodes))
    }

    /// Returns the balancer and the backend of this machine, if they run. Starts a backend that the site needs.
    async fn nodes(&self, new: &Config, setup: &Setup) -> Result<(Option<Client>, Option<Client>), End> {
        let mut nodes = [None, None];
        for (role, found) in [Role::Balancer, Role::Backend].into_iter().zip(&mut nodes) {
            let node = match new.admin.is_default || new.role != Some(role) {
                true => setup::client(role),
                false => ask::client(&args::Client::default()).await?,
            };
            let is_needed = role == Role::Backend && setup.roles.contains(&role) && !self.site.text.is_empty();
            if is_needed && !node.is_running().await {
                services::start_backend(&node).await?;
                log::complain(format!("Started the service scrimp-backend. {}", ports::to_open(setup)).trim_end());
            }
            *found = node.is_running().await.then_some(node);
        }
        Ok(nodes.into())
    }

    /// Makes the backend run the candidate. Returns whether anything was to do. Keeps a sentence about the `migration`.
    async fn apply(
        &self,
        backend: Option<&Client>,
        new: &Config,
        files: &SiteFiles,
        migration: &mut &'static str,
    ) -> Result<bool, End> {
        let prepared = self.step(backend, DeployStep::Prepare).await.map_err(|error| match error {
            ClientError::Refused { message, status: http::StatusCode::UNPROCESSABLE_ENTITY } => {
                End::Invalid(format!("{message}\nNothing has changed."))
            }
            error => anyhow!("the step `check` has failed: {error}").into(),
        })?;
        let is_saved =
            if self.site.text.is_empty() { !files.exists() } else { files.installed_text() == self.site.text };
        if is_saved && prepared == UNCHANGED {
            if !self.migration.is_empty() {
                log::complain("This release runs already, so the migration is skipped. `scrimp run` can run it.");
            }
            return Ok(false);
        }
        let first = new.programs.iter().find(|program| program.site.as_ref() == Some(&self.site.name));
        if let Some(program) = first.filter(|_| !self.migration.is_empty()) {
            log::complain(format_args!(
                "running {} with the user and variables of {}",
                self.migration[0].display(),
                program.name
            ));
            *migration = "The migration has not finished, and its changes are not undone.";
            run::migrate(&self.site.name, &program.name, self.migration, &files.lock)
                .await
                .context("the step `migrate` has failed")?;
            *migration = "The migration ran, and is not undone.";
        }
        let report = self.step(backend, DeployStep::Apply).await.context("the step `restart` has failed")?;
        backend.inspect(|_| say(&report));
        Ok(true)
    }

    /// Lets the backend take a step, and prints its progress. Without a backend, there is nothing to do.
    async fn step(&self, backend: Option<&Client>, step: DeployStep) -> Result<String, ClientError> {
        let Some(node) = backend else { return Ok(UNCHANGED.to_owned()) };
        let (site, deadline) = (&self.site.name, self.deadline.as_millis());
        let watch = self.watch.map(|watch| format!("&watch={}ms", watch.as_millis())).unwrap_or_default();
        let path = format!("/v1/deploy?site={site}&step={}&deadline={deadline}ms{watch}", step.as_str());
        tokio::select! {
            answer = node.post_within(&path, STEP_TIMEOUT) => answer,
            never = drain::show_progress(node, None) => match never {},
        }
    }
}
