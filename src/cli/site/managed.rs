//! The sites that the cluster's releases manage: starts the applier, and makes the changes that it asks for.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use rustix::process::{Signal, set_parent_process_death_signal};
use scrimp_admin::AdminAddr;
use scrimp_applier::task::{self, EXIT_FIXED_PORT, Task, Unpacked};
use scrimp_applier::{ByHand, Hooks, Machine};
use scrimp_config::{ETC, Purpose, SITES_D, SiteFile, VariableFiles, admin_socket};
use scrimp_model::Failure;
use scrimp_model::member::Role;
use scrimp_model::name::SiteName;
use scrimp_offer::DRAIN_TIMEOUT;
use scrimp_release::selector::Identity;
use scrimp_report::log::{self, LogFormat};
use scrimp_supervisor::process::{VARIABLES_BYTES_MAX, parse_variables};
use scrimp_sys::text;

use super::files::SiteFiles;
use super::variables::GivenVariables;
use super::{Change, access, begin, describe_release, invalid, release, saved_site};
use crate::{ExitReason, deployers, setup};

/// Runs `scrimp applier`.
pub(crate) async fn serve() -> Result<(), ExitReason> {
    log::init(LogFormat::Auto, "info").map_err(invalid)?;
    Ok(scrimp_applier::run(Hooks { sockets, machine, values }).await.map_err(anyhow::Error::new)?)
}

/// Fails if the applier would undo a change of the site that a user makes on this machine.
pub(super) fn refuse_by_hand(name: &SiteName) -> Result<(), ExitReason> {
    if !scrimp_applier::manages(name) {
        return Ok(());
    }
    Err(invalid(format_args!(
        "{name} runs the cluster's releases, which would undo a change on this machine. What to do: run `sh deploy DIR` \
         on your computer, or `scrimp rollback {name}` on a balancer. To deploy by hand again, first remove the site \
         with `sh deploy DIR --delete SITE`"
    )))
}

fn sockets() -> Vec<PathBuf> {
    let configured = setup::load_for_site(None, Purpose::Inspect).ok().filter(|(config, _)| !config.admin.is_default);
    let configured = configured.into_iter().flat_map(|(config, _)| config.admin.listen);

    let addresses = [admin_socket(Role::Backend)].into_iter().chain(configured).chain([admin_socket(Role::Balancer)]);
    let paths = addresses.filter(|address| !address.is_read_only()).filter_map(|address| match address {
        AdminAddr::Unix(path) => Some(path),
        AdminAddr::Tcp(_) => None,
    });
    paths.collect()
}

fn machine() -> Result<Machine, Failure> {
    let (config, errors) = setup::load_for_site(None, Purpose::Inspect).map_err(|errors| errors.to_string())?;
    let credentials = deployers::credentials(&config).map_err(|error| format!("{error:#}"))?;

    // An error in the files can hide the section [lb].
    let is_backend = credentials.cluster_keys.is_empty() || (config.role == Some(Role::Backend) && errors.is_none());
    Ok(Machine { identity: Identity::of(&credentials.pass), is_balancer: !is_backend })
}

fn values(name: &SiteName, new: &[u8]) -> Vec<String> {
    let installed = VariableFiles::new(&Path::new(ETC).join(SITES_D), name, None).installed;
    let installed = text::read_file(&installed, VARIABLES_BYTES_MAX).ok();
    let stored = installed.into_iter().chain(ByHand::load(name).map(|by_hand| by_hand.variables));

    let mut values = parse(name, new).map_or_default(GivenVariables::into_values);
    values.extend(stored.flat_map(|text| parse_variables(&text).unwrap_or_default()).map(|(_, value)| value));
    values
}

fn parse(name: &SiteName, file: &[u8]) -> anyhow::Result<GivenVariables> {
    let origin = format!("{name}.env");
    let given = text::read(file, u64::MAX).with_context(|| format!("cannot read {origin}"))?;
    GivenVariables::parse(origin, &given)
}

/// Runs `scrimp applier-task`.
pub(crate) async fn run_task() -> Result<(), ExitReason> {
    // If the service is killed, roll back as after Ctrl-C.
    set_parent_process_death_signal(Some(Signal::TERM)).context("cannot follow the applier")?;

    // The parser's error could quote a variable.
    let task: Task = serde_json::from_reader(io::stdin().lock()).map_err(|_| invalid("only the applier runs this"))?;
    let name = begin(task.site.as_str())?;
    let mut files = SiteFiles::lock(&name)?;

    match task.change {
        task::Change::Check(unpacked) => {
            let release = Release::read(&name, unpacked, &files)?;
            let change = release.change();
            files.write_candidate(&change.site, change.variables.as_deref())?;

            let new = change.check()?.new;
            let mut of_programs =
                new.apps.iter().filter(|app| app.site.as_ref() == Some(&name) && app.program.is_some());
            of_programs.all(|app| app.has_auto_port).ok_or(ExitReason::Status(EXIT_FIXED_PORT))
        }
        task::Change::Activate { release, watch } => {
            let release = Release::read(&name, release, &files)?;
            if let Some(old) = files.installed().filter(|old| old.cluster_release().is_none()) {
                let variables = files.variables().unwrap_or_default();
                let by_hand = ByHand { text: old.text, variables, deadline: Some(release.deadline) };
                by_hand.save(&name).map_err(anyhow::Error::new)?;
            }

            let done = format!("deployed {}", log::escape(&release.directory));
            Change { watch, ..release.change() }.make(files, &done).await?;
            access::close_earlier_releases(Path::new(&release.directory), &name);
            Ok(())
        }
        task::Change::Remove => Change::new(saved_site(name, String::new())).make(files, "deleted").await,
        task::Change::Withdraw => {
            let installed = files.installed().filter(|site| site.cluster_release().is_some());
            let mut site = installed.context("the site runs no release")?;
            site.set_outdated();
            Change::new(site).make(files, "out of rotation, until this machine runs the current release").await
        }
        task::Change::Restore => {
            let missing = || anyhow!("the site that was deployed by hand is lost: deploy a release that works");
            let ByHand { text, variables, deadline } = ByHand::load(&name).ok_or_else(missing)?;
            let deadline = deadline.unwrap_or(DRAIN_TIMEOUT);
            let change = Change { variables: Some(variables), deadline, ..Change::new(saved_site(name, text)) };
            change.make(files, "runs again as it was deployed by hand").await
        }
    }
}

/// A release of the cluster, as a deploy on this machine needs it.
struct Release {
    directory: String,
    site: SiteFile,
    /// The variables, unless the site has them already.
    variables: Option<String>,
    migration: Vec<OsString>,
    deadline: Duration,
}

impl Release {
    fn read(name: &SiteName, unpacked: Unpacked, files: &SiteFiles) -> Result<Self, ExitReason> {
        let (directory, mut site) = release::read(name, &unpacked.directory, &unpacked.site_file).map_err(invalid)?;
        let old = files.installed();

        // Between two releases the variables are never a surprise, and a rollback must get the earlier ones.
        let mut given = parse(name, &unpacked.variables).map_err(invalid)?;
        if old.as_ref().is_some_and(|old| old.cluster_release().is_some()) {
            given.allow_all_changes();
        }
        let variables = given.replacement_for(files.variables().as_deref()).map_err(invalid)?;
        describe_release(&mut site, &directory, old.as_ref(), variables.is_some(), Some(unpacked.id))?;

        let migration = unpacked.migrate.map_or_default(|command| vec!["sh".into(), "-ec".into(), command.into()]);
        Ok(Self { directory, site, variables, migration, deadline: unpacked.deadline.unwrap_or(DRAIN_TIMEOUT) })
    }

    fn change(&self) -> Change<'_> {
        Change {
            release: Some(Path::new(&self.directory)),
            variables: self.variables.clone(),
            migration: &self.migration,
            deadline: self.deadline,
            ..Change::new(self.site.clone())
        }
    }
}
