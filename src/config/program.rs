//! Reads the programs that a backend runs, from `[[program]]` or `-- COMMAND`. Assigns the applications to them.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser as _;
use scrimp_model::name::{ProgramName, Release, SiteName};
use scrimp_model::redact;
use scrimp_model::version::VERSION;
use scrimp_model::worker::ProgramKind;
use serde::{Deserialize, Serialize};

use super::app::PositionedApp;
use super::args::Cli;
use super::error::{ErrorCollector, SourcePosition};
use super::section::{Section, unknown};
use super::site::Site;
use super::source::from_flag_or_env;
use super::tree::{Node, Value, quote};
use super::{AppConfig, Sources, value};

/// Maximum number of programs of a backend.
pub const PROGRAMS_MAX: usize = 64;

/// The default of `stop-timeout`.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum of `stop-timeout`.
const STOP_TIMEOUT_MAX: Duration = Duration::from_hours(1);

/// The settings of a program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramConfig {
    /// The name, which no other program of this machine has.
    pub name: ProgramName,
    /// Whether the program is the command after `--`. It is then the node's only program, and is named after its first
    /// application.
    pub is_from_command_line: bool,
    /// When the program is started again. Only a command after `--` can have another policy than `Always`.
    pub restart: RestartPolicy,
    /// How the program is started.
    pub process: ProcessConfig,
    /// The time from SIGTERM to SIGKILL.
    pub stop_timeout: Duration,
    /// The site whose file in `sites.d` defines this program. `None` if the main configuration file defines it.
    pub site: Option<SiteName>,
    /// The name of the deployed release of the program's site. `None` if the site was not deployed: the name of the
    /// program's directory then serves as the release name.
    pub release: Option<Release>,
    /// Identifies the last edit of the site's release in place, so that a deploy restarts the program for it. `None` if
    /// there was none.
    pub edit_id: Option<String>,
}

impl ProgramConfig {
    /// Returns the kind of this program among `apps`. It is not a field, because a reload can add or remove the
    /// applications of a running program without changing its settings.
    #[must_use]
    pub fn kind(&self, apps: &[AppConfig]) -> ProgramKind {
        let has_app = apps.iter().any(|app| app.program.as_ref() == Some(&self.name));
        if has_app { ProgramKind::Server } else { ProgramKind::Worker }
    }
}

/// When a program that has exited is started again. The words of `--restart` are those of systemd's `Restart=`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartPolicy {
    /// scrimp exits when the program exits.
    Never,
    /// scrimp restarts a program that has failed. If the program exits with status 0, scrimp exits too.
    OnFailure,
    /// scrimp restarts a program that has exited, with any status.
    Always,
}

impl RestartPolicy {
    /// Whether a program that has exited with `status` is started again.
    #[must_use]
    pub fn restarts_after(self, status: u8) -> bool {
        match self {
            Self::Never => false,
            Self::OnFailure => status != 0,
            Self::Always => true,
        }
    }
}

/// The security-relevant settings of a program: its command, directory, environment and user. The launcher (the
/// privileged process that starts programs) accepts them only if they match the configuration files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessConfig {
    /// The program and its arguments. Never empty.
    pub command: Vec<OsString>,
    /// The working directory. Symbolic links in it are resolved at the first start and at each deploy.
    pub directory: Option<PathBuf>,
    /// The file with the program's environment variables.
    pub environment_file: Option<PathBuf>,
    /// The paths at which the site's file of environment variables may be, used if `environment_file` is `None`. The
    /// first one that exists is read: see [`VariableFiles`](crate::VariableFiles).
    pub site_variables: Vec<PathBuf>,
    /// The name of the user that runs the program.
    pub user: Option<String>,
}

impl ProcessConfig {
    /// Returns the first word of the command.
    #[must_use]
    pub fn executable(&self) -> &Path {
        self.command.first().map_or_else(|| Path::new(""), Path::new)
    }

    /// Checks a command of scrimp, such as `scrimp php`. This finds a downgrade to a version without one of its flags,
    /// which would otherwise fail only at the program's next start.
    ///
    /// A node that starts must not call this: only that program fails then, and the other sites of the machine run.
    ///
    /// # Errors
    /// If this version cannot parse the command. The message has the fix.
    pub fn check_scrimp_command(&self) -> Result<(), String> {
        let is_scrimp = self.executable().file_name().is_some_and(|name| name == "scrimp");
        if !is_scrimp || self.command.len() == 1 {
            return Ok(());
        }

        // clap also returns an error for `--help` and `--version`, which it would print to standard output.
        let error = match Cli::try_parse_from(&self.command) {
            Err(error) if error.use_stderr() => error.render().to_string(),
            _ => return Ok(()),
        };

        // Keep only the first paragraph of clap's message. The others have tips and the usage.
        let lines: Vec<&str> = error.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
        let reason = redact::urls_in(lines.join(" ").trim_start_matches("error: "));
        let fix = "correct the command, or install a version that has it";
        Err(format!("scrimp {VERSION} cannot run this ({reason}): {fix}"))
    }
}

/// A program's settings as written in the configuration files. The launcher (the parent process of all programs) checks
/// a program against them before it starts it.
#[derive(Debug)]
pub struct WrittenProcess {
    /// The program's name. `None` for `-- COMMAND`, which the node names.
    pub name: Option<ProgramName>,
    /// How the program is started.
    pub process: ProcessConfig,
    /// The file that defines the program. `None` for `-- COMMAND` without a file.
    pub file: Option<PathBuf>,
}

/// The programs as they are written in the configuration, including those with errors.
pub(super) struct ProgramTables {
    tables: Vec<Table>,
    /// Whether a file has `[program]`, which is refused. It counts as a program, so that the settings which need one
    /// cause no further errors.
    has_refused_table: bool,
}

/// One `[[program]]`, or the command after `--`.
struct Table {
    position: SourcePosition,
    is_from_command_line: bool,
    restart: RestartPolicy,
    /// `None` if the name is missing or invalid. The command after `--` gets its name in [`ProgramTables::assign`].
    name: Option<ProgramName>,
    /// How the program is started. The command is empty if it is missing or invalid.
    process: ProcessConfig,
    has_user: bool,
    /// Whether all settings that make up the fields `name` and `process` were valid. If not, defaults have replaced the
    /// user's values, so the program must not be started.
    is_process_valid: bool,
    stop_timeout: Duration,
    site: Option<SiteName>,
    release: Option<Release>,
    edit_id: Option<String>,
}

/// Reads all programs: the command after `--` first, then each `[[program]]` of the main file and of the sites.
pub(super) fn read(
    root: &mut Section<'_>,
    sites: &mut [Site<'_>],
    sources: &Sources<'_>,
    config_errors: &ErrorCollector,
) -> ProgramTables {
    let has_refused_table = root.has_table("program") || sites.iter().any(|site| site.root.has_table("program"));

    let mut tables = read_tables(root);
    for site in sites {
        let of_site = read_tables(&mut site.root);
        tables.extend(of_site.into_iter().map(|table| table.in_site(site)));
    }

    // A caller such as `scrimp check` does not know the backend's command line, which may have a command.
    let has_command = !sources.command.is_empty();
    let may_have_command = has_command || (sources.has_program && tables.is_empty());
    let restart = read_restart(sources, may_have_command, config_errors);

    if has_command {
        if let Some(first) = tables.first() {
            let message =
                "[[program]] cannot be combined with a command after --: write that command as [[program]] too";
            config_errors.add(first.position.clone(), message);
        }
        tables.insert(0, Table::from_command_line(sources.command, restart, root.position("program")));
    }

    ProgramTables { tables, has_refused_table }
}

/// Reads `--restart` or `SCRIMP_RESTART`, which apply only to the command after `--`.
fn read_restart(sources: &Sources<'_>, may_have_command: bool, config_errors: &ErrorCollector) -> RestartPolicy {
    use RestartPolicy::{Always, Never, OnFailure};

    let Some(node) = from_flag_or_env(sources.restart, "--restart", "SCRIMP_RESTART", sources.env) else {
        return Never;
    };
    if !may_have_command {
        let message = "this is only for a command after --, and a [[program]] is always restarted: remove it";
        config_errors.add(node.position, message);
        return Never;
    }

    let policy = value::choice(&node, &[("never", Never), ("on-failure", OnFailure), ("always", Always)]);
    policy.unwrap_or_else(|message| {
        config_errors.add(node.position, message);
        Never
    })
}

/// Reads each `[[program]]` of one file.
fn read_tables(root: &mut Section<'_>) -> Vec<Table> {
    if root.has_table("program") {
        root.refuse("program", "write [[program]] with a name, for example name = \"shop\"");
    }
    root.sections("program").into_iter().map(read_table).collect()
}

fn read_table(mut section: Section<'_>) -> Table {
    let name = section.require("name", "for example name = \"shop\"", value::parse);
    let command = section.require("command", "write a list, like command = [\"node\", \"server.js\"]", command);
    let has_required_keys = name.is_some() && command.is_some();

    let process = ProcessConfig {
        command: command.unwrap_or_default(),
        directory: section.take("directory", value::path),
        environment_file: section.take("environment-file", value::path),
        site_variables: Vec::new(),
        user: section.take("user", user),
    };
    let stop_timeout =
        section.take("stop-timeout", |node| value::duration(node, Duration::from_secs(1)..=STOP_TIMEOUT_MAX));

    let has_invalid_key = ["directory", "environment-file", "user"].iter().any(|key| section.is_invalid(key));
    let has_user = section.was_given("user");
    let position = section.own_position().clone();
    section.finish();

    Table {
        position,
        is_from_command_line: false,
        restart: RestartPolicy::Always,
        name,
        process,
        has_user,
        is_process_valid: has_required_keys && !has_invalid_key,
        stop_timeout: stop_timeout.unwrap_or(STOP_TIMEOUT),
        site: None,
        release: None,
        edit_id: None,
    }
}

impl Table {
    /// Returns the program of the words after `--`. All its other settings have their defaults.
    fn from_command_line(command: &[OsString], restart: RestartPolicy, position: SourcePosition) -> Self {
        Self {
            position,
            is_from_command_line: true,
            restart,
            name: None,
            process: ProcessConfig { command: command.to_vec(), ..ProcessConfig::default() },
            has_user: false,
            is_process_valid: true,
            stop_timeout: STOP_TIMEOUT,
            site: None,
            release: None,
            edit_id: None,
        }
    }

    /// Marks the program as part of `site`, and fills in the site's defaults for the directory and the variables.
    fn in_site(mut self, site: &Site<'_>) -> Self {
        self.process.directory = self.process.directory.or_else(|| site.release.clone());
        if self.process.environment_file.is_none() {
            self.process.site_variables.clone_from(&site.variables);
        }
        Self { site: Some(site.name.clone()), release: site.release_name(), edit_id: site.edit_id.clone(), ..self }
    }
}

impl ProgramTables {
    pub(super) fn is_empty(&self) -> bool {
        self.tables.is_empty() && !self.has_refused_table
    }

    /// Whether a file has a program. Unlike the command after `--`, such a program can run without an application.
    pub(super) fn has_program_in_file(&self) -> bool {
        self.has_refused_table || self.tables.iter().any(|table| !table.is_from_command_line)
    }

    /// Records an error for each program without `user`. This is for the machine of a balancer, where programs must not
    /// run as the user that can read the cluster key.
    pub(super) fn require_users(&self, config_errors: &ErrorCollector) {
        let reason = "this machine is a balancer and has the cluster key, so the program needs a user of its own";
        for table in self.tables.iter().filter(|table| !table.has_user && !table.process.command.is_empty()) {
            let fix = if table.is_from_command_line {
                "replace the command after -- with a [[program]] that has user = \"scrimp-program\""
            } else {
                "write user = \"scrimp-program\" into its table, or specify another one"
            };
            config_errors.add(table.position.key("user"), format!("{reason}: {fix}"));
        }
    }

    /// Records an error for each program that fails [`ProcessConfig::check_scrimp_command`].
    pub(super) fn check_scrimp_commands(&self, config_errors: &ErrorCollector) {
        for table in &self.tables {
            if let Err(message) = table.process.check_scrimp_command() {
                config_errors.add(table.position.key("command"), message);
            }
        }
    }

    /// Returns the settings with which each program may be started. Leaves out a program if its name or one of these
    /// settings is invalid.
    pub(super) fn into_processes(self) -> Vec<WrittenProcess> {
        let written = |Table { name, process, position, .. }| WrittenProcess {
            name,
            process,
            file: position.path().map(Path::to_owned),
        };
        self.tables.into_iter().filter(|table| table.is_process_valid).map(written).collect()
    }

    /// Assigns each application to its program, and returns the valid programs. An application and its program must be
    /// in the same site, so that the deploy of one site changes no other site.
    pub(super) fn assign(
        mut self,
        apps: &mut [PositionedApp],
        sites: &[Site<'_>],
        config_errors: &ErrorCollector,
    ) -> Vec<ProgramConfig> {
        let default_owners: Vec<Option<usize>> = apps
            .iter()
            .map(|app| self.default_owner(app, site_at(sites, &app.0).map(|site| &site.name), config_errors))
            .collect();

        // The command after `--` needs no comparison with other programs, because `read` has refused those.
        match self.tables.first_mut() {
            Some(table) if table.is_from_command_line => table.name = name_of_command(apps, &default_owners),
            _ => self.check(config_errors),
        }

        for ((position, app), default_owner) in apps.iter_mut().zip(default_owners) {
            let site = site_at(sites, position);
            app.site = site.map(|site| site.name.clone());
            if let Some(files) = &mut app.files {
                files.release = site.and_then(Site::release_name);
            }
            // An election decides which machine serves a database.
            if site.is_some_and(|site| site.is_outdated) && !app.app.is_database() {
                app.app.settings_mut().priority = u16::MAX;
            }

            match &app.program {
                Some(name) => self.check_reference(name, site.map(|site| &site.name), position, config_errors),
                None => app.program = default_owner.and_then(|at| self.tables.get(at)?.name.clone()),
            }
        }
        check_ports(apps, config_errors);

        let with_command = self.tables.into_iter().filter(|table| !table.process.command.is_empty());
        let config = |table: Table| {
            let Table { name, is_from_command_line, restart, process, stop_timeout, site, release, edit_id, .. } =
                table;
            Some(ProgramConfig {
                name: name?,
                is_from_command_line,
                restart,
                process,
                stop_timeout,
                site,
                release,
                edit_id,
            })
        };
        with_command.filter_map(config).collect()
    }

    /// Records an error if the application at `position` refers to a program `name` that its `site` does not have.
    fn check_reference(
        &self,
        name: &ProgramName,
        site: Option<&SiteName>,
        position: &SourcePosition,
        config_errors: &ErrorCollector,
    ) {
        // If a program's own name is missing or invalid, the application may be referring to that program. That error
        // is already reported, so do not add another.
        if self.has_refused_table || self.tables.iter().any(|table| table.name.is_none()) {
            return;
        }

        let in_site = self.tables.iter().filter(|table| table.site.as_ref() == site);
        let names: Vec<&str> = in_site.filter_map(|table| Some(table.name.as_ref()?.as_str())).collect();
        if names.is_empty() {
            let message = format!("this file has no program {name}: add it under [[program]]");
            config_errors.add(position.key("program"), message);
        } else if !names.contains(&name.as_str()) {
            config_errors.add(position.key("program"), unknown(name.as_str(), &names));
        }
    }

    /// Returns the index of the program that serves an application whose `program` setting is missing, or `None` if no
    /// program does. Records an error if the application has `port = "auto"`, but clearly no program will be told to
    /// listen at that port.
    fn default_owner(
        &self,
        (position, app): &PositionedApp,
        site: Option<&SiteName>,
        config_errors: &ErrorCollector,
    ) -> Option<usize> {
        let AppConfig { program, files, backends, has_auto_port, .. } = app;
        if program.is_some() || files.is_some() || !backends.is_empty() {
            return None;
        }

        // The command after `--` serves all applications outside of sites. A `[[program]]` serves the application with
        // its own name, and those with the port `auto` if it is the only program of the file.
        let in_site: Vec<(usize, &Table)> =
            self.tables.iter().enumerate().filter(|(_, table)| table.site.as_ref() == site).collect();
        let name = Some(app.app.name.clone().into());
        let is_owner =
            |table: &Table| table.is_from_command_line || table.name == name || (*has_auto_port && in_site.len() == 1);
        let owner = in_site.iter().find(|(_, table)| is_owner(table)).map(|(at, _)| *at);

        // An application with `port = "auto"` needs a program that listens at that port. Allow an exception in the main
        // file if no program is configured at all, because the program may be given later on the command line, after
        // `--`.
        let may_get_program_later = site.is_none() && self.tables.is_empty();
        if owner.is_none() && *has_auto_port && !may_get_program_later && !self.has_refused_table {
            let message = if in_site.is_empty() {
                "port auto needs a program in the same file: add [[program]], or write the port"
            } else {
                "program is missing: this file has several programs, so specify the program that gets the port"
            };
            config_errors.add(position.clone(), message);
        }
        owner
    }

    /// Checks the rules that concern all programs together: their number, unique names, and separate users.
    fn check(&self, config_errors: &ErrorCollector) {
        if let Some(table) = self.tables.get(PROGRAMS_MAX) {
            let message =
                format!("{} programs are more than {PROGRAMS_MAX}: move a site to another backend", self.tables.len());
            return config_errors.add(table.position.clone(), message);
        }

        for (at, table) in self.tables.iter().enumerate() {
            let earlier = &self.tables[..at];
            if let Some(name) = &table.name
                && let Some(other) = earlier.iter().find(|other| other.name == table.name)
            {
                let message = format!("the name {name} is taken by another program ({})", other.position);
                config_errors.add(table.position.key("name"), message);
            }

            // Programs that run as the same user can read each other's environment variables. So two programs may both
            // omit `user` only if they belong to the same site.
            let is_in_same_site = |other: &Table| table.site.is_some() && other.site == table.site;
            if !table.has_user
                && let Some(other) = earlier.iter().find(|other| !other.has_user && !is_in_same_site(other))
            {
                let message = format!(
                    "user is missing, as in another program ({}). Programs of one user can read each other's variables: \
                     specify a user for one of them",
                    other.position
                );
                config_errors.add(table.position.clone(), message);
            }
        }
    }
}

/// Returns the name for the command after `--`: that of its first application, or else `program`. `default_owners` has
/// the result of [`ProgramTables::default_owner`] for each of the `apps`, in which the command has the index 0.
fn name_of_command(apps: &[PositionedApp], default_owners: &[Option<usize>]) -> Option<ProgramName> {
    let first_app = apps.iter().zip(default_owners).find(|(_, owner)| **owner == Some(0));
    match first_app {
        Some(((_, app), _)) => Some(app.app.name.clone().into()),
        None => "program".parse().ok(),
    }
}

/// Returns the site whose file contains `position`, or `None` if it is in the main file or comes from a flag.
fn site_at<'s, 'n>(sites: &'s [Site<'n>], position: &SourcePosition) -> Option<&'s Site<'n>> {
    sites.iter().find(|site| position.path() == Some(&site.path))
}

fn command(node: &Node) -> Result<Vec<OsString>, String> {
    const EXPECTED: &str = "a list with the program and each of its arguments, like [\"node\", \"server.js\"]";
    let Value::List(list) = &node.value else {
        return Err(format!("expected {EXPECTED}, found {}", node.value.describe()));
    };

    let words = list.iter().map(|word| value::text(word, "each word in quotes")).collect::<Result<Vec<_>, _>>()?;
    if words.first().is_none_or(|name| name.is_empty()) || words.iter().any(|word| word.contains('\0')) {
        return Err(format!("expected {EXPECTED}"));
    }
    Ok(words.into_iter().map(OsString::from).collect())
}

fn user(node: &Node) -> Result<String, String> {
    let name = value::text(node, "the name of a user in quotes")?;
    if name.is_empty() || name.contains(|c: char| c.is_control() || c.is_whitespace() || c == ':') {
        return Err(format!("expected the name of a user, found {}", quote(name)));
    }
    Ok(name.to_owned())
}

/// Records an error for each fixed port or socket that two programs share. Only one of them could listen there, and it
/// would get the other one's requests.
fn check_ports(apps: &[PositionedApp], config_errors: &ErrorCollector) {
    let mut owners = HashMap::new();
    for (position, AppConfig { app, program, socket, .. }) in apps.iter().filter(|(_, app)| !app.has_auto_port) {
        let Some(program) = program else { continue };
        let owner = *owners.entry((app.port, socket, app.protocol.transport().ip_protocol())).or_insert(program);

        if owner != program {
            let key = if socket.is_some() { "socket" } else { "port" };
            config_errors.add(
                position.key(key),
                format!("the program {owner} has this {key} already: choose another, or the port auto"),
            );
        }
    }
}
