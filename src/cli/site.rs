//! `scrimp deploy`, `add` and `delete`: change one site of this machine, all or nothing.
//!
//! The commands differ only in where the site's text comes from. This file checks the change, and [`driver`]
//! executes it. [`managed`] makes the same changes for the cluster's releases.

mod access;
mod driver;
mod files;
mod fingerprint;
pub(super) mod managed;
mod opened;
mod release;
mod unreadable;
mod variables;

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use driver::{Driver, Success};
use files::SiteFiles;
use fingerprint::Fingerprint;
use scrimp_config::{Config, ConfigErrors, EDIT_ID_PREFIX, ETC, Purpose, SiteFile, args, check_default_user};
use scrimp_generate::Generator;
use scrimp_model::member::Role;
use scrimp_model::name::SiteName;
use scrimp_offer::DRAIN_TIMEOUT;
use scrimp_report::log;
use scrimp_supervisor::process;
use variables::GivenVariables;

use super::client::Client;
use super::drain::Signals;
use super::service::Unit;
use super::setup::{self, Setup, ports, program, services};
use super::{ExitReason, ask, write_out};

/// A new version of a site.
struct Change<'a> {
    site: SiteFile,
    /// The directory of the site's release, if it has one.
    release: Option<&'a Path>,
    /// The site's new environment variables. With `None`, the old ones stay.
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

pub(super) async fn deploy(args: &args::Deploy) -> Result<(), ExitReason> {
    let name = begin(&args.name)?;
    if args.check_directory {
        managed::refuse_by_hand(&name)?;
        return release::check_directory(&args.directory).map_err(invalid);
    }

    let given = args.set_environment.as_deref().map(GivenVariables::read).transpose().map_err(invalid)?;

    // Read the release only with the lock, because it may change while this command waits for another deploy.
    let files = SiteFiles::lock(&name)?;
    managed::refuse_by_hand(&name)?;
    let (directory, mut site) = release::read(&name, &args.directory, "scrimp.toml").map_err(invalid)?;

    let variables =
        given.map_or(Ok(None), |given| given.replacement_for(files.variables().as_deref())).map_err(invalid)?;
    let is_edited = describe_release(&mut site, &directory, files.installed().as_ref(), variables.is_some(), None)?;
    let shown = log::escape(&directory);
    if is_edited {
        log::print_error(format_args!(
            "warning: files in {shown} have changed since its last deploy, so its programs restart. scrimp cannot \
             roll back to the old files. What to do: give each release a new directory"
        ));
    }

    let change = Change {
        site,
        release: Some(Path::new(&directory)),
        variables,
        migration: &args.command,
        watch: args.watch,
        deadline: args.deadline,
    };
    change.make(files, &format!("deployed {shown}")).await.map_err(|reason| match reason {
        ExitReason::Failed(error) if is_edited => {
            anyhow!("{error:#}\nThe edited files are still in {shown}, and the next start of {name} uses them.").into()
        }
        other => other,
    })?;

    access::close_earlier_releases(Path::new(&directory), &name);
    Ok(())
}

/// Appends the release's directory, its id and its fingerprint to `site`. Returns whether the saved site `old` has the
/// same directory, and the files there have changed since.
fn describe_release(
    site: &mut SiteFile,
    directory: &str,
    old: Option<&SiteFile>,
    has_new_variables: bool,
    cluster_release: Option<u64>,
) -> anyhow::Result<bool> {
    let path = Path::new(directory);
    let fingerprint =
        Fingerprint::of(path).with_context(|| format!("cannot read all of {}", log::escape(directory)))?;
    let is_edited =
        old.is_some_and(|old| old.release_directory().as_deref() == Some(path) && fingerprint.differs_from(old));

    // The id is in the name of the file with the site's variables. A new one restarts the programs, so keep the old one
    // unless the variables or the files have changed.
    let id = if is_edited || has_new_variables {
        let prefix = if is_edited { EDIT_ID_PREFIX } else { "" };
        Some(format!("{prefix}{:016x}", rand::random::<u64>()))
    } else {
        old.and_then(SiteFile::variables_id)
    };
    site.set_release(directory, id.as_deref());
    if let Some(id) = cluster_release {
        site.set_cluster_release(id);
    }

    // A site that was saved without a fingerprint gets none until it changes. Otherwise its migration would run again.
    let equals_saved = old.is_some_and(|old| old.text == site.text);
    if !equals_saved {
        site.set_fingerprint(&fingerprint.to_hex());
    }

    Ok(is_edited)
}

pub(super) async fn add(args: &args::Add) -> Result<(), ExitReason> {
    let name = begin(&args.name)?;
    let files = SiteFiles::lock(&name)?;
    managed::refuse_by_hand(&name)?;

    let (old, _) = setup::load_for_site(None, Purpose::Inspect)?;
    let site =
        program::site(Some(&name), &args.site, old.role.unwrap_or(Role::Backend))?.context("the site is empty")?;
    if files.installed().is_some_and(|installed| installed.text != site.text) {
        return Err(ExitReason::Invalid(format!(
            "the site {name} exists with other settings: choose another name, or edit {} and run `scrimp reload`",
            site.path.display()
        )));
    }

    let done = format!("wrote {}. `scrimp delete {name}` removes it", site.path.display());
    Change::new(site).make(files, &done).await
}

pub(super) async fn delete(args: &args::Delete) -> Result<(), ExitReason> {
    let name = begin(&args.name)?;
    let files = SiteFiles::lock(&name)?;
    if !files.exists() {
        log::print_error(format_args!("This machine has no site {name}: `ls /etc/scrimp/sites.d` lists its sites."));
    }

    let is_managed = files.exists() && scrimp_applier::manages(&name);
    let done = if is_managed { "stopped on this machine, until the site's next deploy" } else { "deleted" };
    Change::new(saved_site(name, String::new())).make(files, done).await
}

/// Returns the site `name` with this text, at the path of its saved file.
fn saved_site(name: SiteName, text: String) -> SiteFile {
    SiteFile { path: SiteFile::installed_path(&name), name, text }
}

/// Checks the name of a site, and that this user may change the sites of this machine.
fn begin(name: &str) -> Result<SiteName, ExitReason> {
    let name = name.parse().map_err(invalid)?;
    setup::main_file().context("this machine is in no cluster yet: use `scrimp init` or `scrimp join`")?;
    setup::check_writable(Path::new(ETC))?;
    Ok(name)
}

pub(super) fn invalid(error: impl std::fmt::Display) -> ExitReason {
    ExitReason::Invalid(format!("{error:#}"))
}

/// Prints a line. Ignores errors, so that a closed output cannot abort a deploy.
fn say(text: &str) {
    let _ = write_out(text);
}

/// A change that has passed the checks of the files on disk.
struct Checked {
    /// The configuration on disk, with the site's new version.
    new: Config,
    /// The nodes (balancer, backend) that this machine must run for the site.
    setup: Setup,
    /// The errors that the other files have without the site.
    other_errors: Option<ConfigErrors>,
}

/// The nodes that run on this machine.
struct RunningNodes {
    balancer: Option<Client>,
    backend: Option<Client>,
}

impl Change<'_> {
    /// Checks, applies and saves the change, or rolls it back. `done` is the message for success.
    async fn make(&self, mut files: SiteFiles, done: &str) -> Result<(), ExitReason> {
        let name = &self.site.name;
        let mut signals = Signals::without_hangup()?;

        files.write_candidate(&self.site, self.variables.as_deref())?;
        let checked = self.check()?;
        let nodes = self.nodes(&checked).await?;
        let old = SiteFile { text: files.installed_text(), ..self.site.clone() };
        let opened = opened::lines(&old, &checked.new);

        let result = match Driver::new(self, &checked.new, old, &nodes, &mut files).run(&mut signals).await? {
            Success::Changed => done,
            Success::Unchanged => "unchanged",
        };

        self.print_template_warnings(&checked.new, nodes.backend.is_some());
        opened.iter().for_each(|line| say(line));
        say(&format!("{name}: {result}"));
        Ok(())
    }

    /// Prints how the template of this machine's balancer falls short for the applications that no backend offers. For
    /// the others, the backend has collected the warnings of all balancers.
    fn print_template_warnings(&self, new: &Config, has_backend: bool) {
        let of_site = new.apps.iter().filter(|config| config.site.as_ref() == Some(&self.site.name));
        let mut apps = of_site.filter(|config| !has_backend || !config.backends.is_empty()).peekable();
        let (Some(generate), Some(_)) = (&new.lb.generate, apps.peek()) else { return };

        // Ignore a template that cannot be loaded: the reload of the balancer has reported it.
        let Ok(generator) = Generator::new(generate.clone(), Arc::default()) else { return };
        for config in apps.filter(|config| !config.app.is_internal()) {
            for warning in generator.warnings(&config.app) {
                log::print_error(format_args!("warning: {warning}"));
            }
        }
    }

    /// Runs all checks that need no running node. They use the files on disk, so that the saved site cannot make the
    /// next start fail. The nodes then check the site against the configuration that they run.
    fn check(&self) -> Result<Checked, ExitReason> {
        let site = &self.site;
        let load = |purpose| setup::load_for_site(Some(site), purpose);
        let (inspected, _) = load(Purpose::Inspect)?;
        let role = inspected.role.unwrap_or(Role::Backend);
        let (new, other_errors) = load(Purpose::Check(Some(role)))?;

        // Close the release first, so that all further checks see the permissions with which it will run.
        if let Some(release) = self.release {
            access::close_release(release, &site.name, &new);
            unreadable::warn(release, &site.name, &new);
        }

        let alone = setup::load_site_alone(site);
        let mut nodes = Setup::new(role, &alone);

        // Deploying a release directory always needs a backend node on this machine, because only a backend can test
        // the release before the change is saved.
        if self.release.is_some() && !nodes.roles.contains(&Role::Backend) {
            nodes.roles.push(Role::Backend);
        }

        for role in &nodes.roles {
            let (mut config, _) = load(Purpose::Check(Some(*role)))?;

            // Check that this role's systemd service can read the main file and the files that the site refers to. Skip
            // the site's own configuration file, because the nodes read a copy of it.
            let referred_to = alone.files.iter().filter(|file| **file != site.path).cloned();
            config.files = setup::main_file().into_iter().chain(referred_to).collect();
            if let Some(message) = Unit::of(*role).and_then(|unit| unit.inaccessible_files(&config, *role)) {
                return Err(ExitReason::Invalid(message));
            }
        }

        self.check_served_files(&new)?;
        self.check_programs(&new)?;
        Ok(Checked { new, setup: nodes, other_errors })
    }

    /// Fails if an application serves the directory of the release or one above it, which would publish `scrimp.toml`.
    fn check_served_files(&self, new: &Config) -> Result<(), ExitReason> {
        let Some(release) = self.release else { return Ok(()) };
        let contains_release = |directory: &Path| directory.canonicalize().is_ok_and(|real| release.starts_with(real));

        for app in &new.apps {
            if app.files.as_ref().is_some_and(|files| contains_release(&files.directory)) {
                return Err(invalid(format_args!(
                    "application {}: visitors would get scrimp.toml: move the pages into a directory, as in files = \"public\"",
                    app.app.name
                )));
            }
        }

        Ok(())
    }

    /// Checks that the site's programs can start, and do not share the default user with other programs. A migration
    /// needs at least one program.
    fn check_programs(&self, new: &Config) -> Result<(), ExitReason> {
        let site = &self.site;
        let mut programs = new.programs.iter().filter(|program| program.site.as_ref() == Some(&site.name)).peekable();
        if programs.peek().is_none() && !self.migration.is_empty() {
            return Err(invalid(
                "the command after -- runs like the site's first program, but the site has no [[program]]",
            ));
        }

        check_default_user(&site.name, new).map_err(invalid)?;
        for program in programs {
            let checked = process::check(&program.process, services::program_variables());
            checked.map_err(|error| invalid(format_args!("program {}: {error}", program.name)))?;
        }

        Ok(())
    }

    /// Returns the nodes that run on this machine. Starts the backend first if the site needs it.
    async fn nodes(&self, Checked { new, setup, other_errors }: &Checked) -> Result<RunningNodes, ExitReason> {
        let balancer = node_client(new, Role::Balancer).await?;
        let balancer = balancer.is_running().await.then_some(balancer);

        let backend = node_client(new, Role::Backend).await?;
        let has_backend = backend.is_running().await;
        let must_start_backend = !has_backend && setup.roles.contains(&Role::Backend) && !self.site.text.is_empty();

        // Errors in other files do not concern a running node. But no node can start with them, and they may hide the
        // admin address of one that runs.
        if let Some(errors) = other_errors {
            let has_found_node = has_backend || balancer.is_some();
            if must_start_backend || !has_found_node {
                return Err(errors.clone().into());
            }
            log::print_error(format_args!(
                "warning: scrimp cannot start again until you correct other files:\n{errors}"
            ));
        }

        if must_start_backend {
            services::start_backend(&backend).await?;
            log::print_error(format!("Started the service scrimp-backend. {}", ports::to_open(setup)).trim_end());
        }
        let backend = backend.is_running().await.then_some(backend);

        Ok(RunningNodes { balancer, backend })
    }
}

/// Returns the client for this machine's node with `role`. A configured admin address belongs only to the node with the
/// role of `config`.
async fn node_client(config: &Config, role: Role) -> Result<Client, ExitReason> {
    if !config.admin.is_default && config.role == Some(role) {
        ask::client(&args::Client::default()).await
    } else {
        Ok(setup::client(role))
    }
}
