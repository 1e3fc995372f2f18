//! Reads the programs that a backend runs, from `[program]` and `[[program]]`. Assigns the applications to them.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser as _;
use scrimp_model::name::{ProgramName, Release, SiteName};
use scrimp_model::redact;
use scrimp_model::version::VERSION;
use serde::{Deserialize, Serialize};

use super::app::PositionedApp;
use super::args::Cli;
use super::error::{ErrorCollector, SourcePosition};
use super::section::{Section, unknown};
use super::site::Site;
use super::tree::{Node, Value, quote};
use super::{AppConfig, Sources, value};

/// Maximum number of programs of a backend.
pub const PROGRAMS_MAX: usize = 16;

/// The default of `stop-timeout`.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum of `stop-timeout`.
const STOP_TIMEOUT_MAX: Duration = Duration::from_hours(1);

/// The settings of a program. An upgrade passes them to the next version as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramConfig {
    /// The name, which no other program of this machine has.
    pub name: ProgramName,
    /// How the program is written in the configuration.
    pub form: ProgramSyntax,
    /// How the program is started.
    pub process: ProcessConfig,
    /// The time from SIGTERM to SIGKILL.
    pub stop_timeout: Duration,
    /// The site whose file in `sites.d` defines this program. `None` if the main configuration file defines it.
    pub site: Option<SiteName>,
    /// The name of the deployed release of the program's site. `None` if the site was not deployed: the name of the
    /// program's directory then serves as the release name.
    pub release: Option<Release>,
}

/// How a program is written in the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramSyntax {
    /// `[program]` or `-- COMMAND`, named after its first application.
    Unnamed,
    /// `[program]` with `name`.
    Named,
    /// `[[program]]`, in the main file or in a site.
    List,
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
    /// The program's name, if the configuration has an explicit one.
    pub name: Option<ProgramName>,
    /// How the program is started.
    pub process: ProcessConfig,
    /// The file that defines the program. `None` for `-- COMMAND` without a file.
    pub file: Option<PathBuf>,
}

/// The programs as they are written in the configuration, including those with errors.
pub(super) struct ProgramTables {
    tables: Vec<Table>,
    /// Whether the applications and programs were read without an error. If not, an invalid application may have been
    /// dropped, so it is not reported as a further error that a program has no application.
    is_complete: bool,
}

/// One `[program]` or `[[program]]`.
struct Table {
    position: SourcePosition,
    form: ProgramSyntax,
    /// `None` if the name is missing or invalid.
    name: Option<ProgramName>,
    /// How the program is started. The command is empty if it is missing or invalid.
    process: ProcessConfig,
    has_user: bool,
    /// Whether all settings that make up the fields `name` and `process` were valid. If not, defaults have replaced the
    /// user's values, so the program must not be started.
    is_process_valid: bool,
    stop_timeout: Duration,
    /// Whether the program comes only from `-- COMMAND`, without a `[program]` table.
    is_only_flag: bool,
    site: Option<SiteName>,
    release: Option<Release>,
}

/// Reads all programs. The words after `--` replace the command of `[program]`.
pub(super) fn read(
    root: &mut Section<'_>,
    sites: &mut [Site<'_>],
    sources: &Sources<'_>,
    config_errors: &ErrorCollector,
) -> ProgramTables {
    let has_command_flag = !sources.command.is_empty();
    let mut tables = Vec::new();

    if root.has_list("program") {
        tables
            .extend(root.sections("program").into_iter().map(|section| read_table(section, ProgramSyntax::List, true)));
    } else {
        tables.extend(read_single(root, sources));
    }

    for site in sites {
        let sections = site.root.sections("program");
        tables.extend(sections.into_iter().map(|section| read_table(section, ProgramSyntax::List, true).in_site(site)));
    }

    if has_command_flag && let Some(first) = tables.iter().find(|table| table.form == ProgramSyntax::List) {
        let message = "a list of programs cannot be combined with a command after --: move that command to the list";
        config_errors.add(first.position.clone(), message);
    }

    ProgramTables { tables, is_complete: config_errors.is_empty() }
}

/// Reads the program of `[program]` and `-- COMMAND`. Returns `None` if neither is given.
fn read_single(root: &mut Section<'_>, sources: &Sources<'_>) -> Option<Table> {
    let has_command_flag = !sources.command.is_empty();
    let has_section = root.has("program");
    let section = root.section("program");
    if !has_section && !has_command_flag {
        return None;
    }

    let form = if section.has("name") { ProgramSyntax::Named } else { ProgramSyntax::Unnamed };
    let needs_command = !sources.has_program && !has_command_flag;
    let mut table = read_table(section, form, needs_command);
    if has_command_flag {
        table.process.command = sources.command.to_vec();
    }

    Some(Table { is_only_flag: !has_section, ..table })
}

fn read_table(mut section: Section<'_>, form: ProgramSyntax, needs_command: bool) -> Table {
    let name = match form {
        ProgramSyntax::List => section.require("name", "for example name = \"shop\"", value::parse),
        ProgramSyntax::Unnamed | ProgramSyntax::Named => section.take("name", value::parse),
    };
    let command = if needs_command {
        section.require("command", "write a list, like command = [\"node\", \"server.js\"]", command)
    } else {
        section.take("command", command)
    };

    let process = ProcessConfig {
        command: command.unwrap_or_default(),
        directory: section.take("directory", value::path),
        environment_file: section.take("environment-file", value::path),
        site_variables: Vec::new(),
        user: section.take("user", user),
    };
    let stop_timeout =
        section.take("stop-timeout", |node| value::duration(node, Duration::from_secs(1)..=STOP_TIMEOUT_MAX));
    let stop_timeout = stop_timeout.unwrap_or(STOP_TIMEOUT);

    let keys = [
        ("name", name.is_some()),
        ("command", !process.command.is_empty()),
        ("directory", process.directory.is_some()),
        ("environment-file", process.environment_file.is_some()),
        ("user", process.user.is_some()),
    ];
    let is_process_valid = keys.iter().all(|(key, is_read)| *is_read || !section.was_given(key));
    let has_user = section.was_given("user");
    let position = section.own_position().clone();
    section.finish();

    Table {
        position,
        form,
        name,
        process,
        has_user,
        is_process_valid,
        stop_timeout,
        is_only_flag: false,
        site: None,
        release: None,
    }
}

impl Table {
    /// Marks the program as part of `site`, and fills in the site's defaults for the directory and the variables.
    fn in_site(mut self, site: &Site<'_>) -> Self {
        self.process.directory = self.process.directory.or_else(|| site.release.clone());
        if self.process.environment_file.is_none() {
            self.process.site_variables.clone_from(&site.variables);
        }
        Self { site: Some(site.name.clone()), release: site.release_name(), ..self }
    }
}

impl ProgramTables {
    pub(super) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Whether some program has an explicit `name`. Such a program can run without an application.
    pub(super) fn has_named(&self) -> bool {
        self.tables.iter().any(|table| table.form != ProgramSyntax::Unnamed)
    }

    pub(super) fn has_list(&self) -> bool {
        self.tables.iter().any(|table| table.form == ProgramSyntax::List)
    }

    /// Records an error for each program without `user`. This is for the machine of a balancer, where programs must not
    /// run as the user that can read the cluster key.
    pub(super) fn require_users(&self, config_errors: &ErrorCollector) {
        let message = "this machine is a balancer and has the cluster key, so the program needs a user of its own: write \
                       user = \"scrimp-program\" into its table, or specify another one";
        for table in self.tables.iter().filter(|table| !table.has_user && !table.process.command.is_empty()) {
            config_errors.add(table.position.key("user"), message);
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

    /// Assigns each application to its program, names an unnamed `[program]` after its first application, and returns
    /// the valid programs. An application and its program must be in the same site, so that the deploy of one site
    /// changes no other site.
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
        self.name_unnamed_program(apps, &default_owners, config_errors);
        self.check(config_errors);

        for ((position, app), default_owner) in apps.iter_mut().zip(default_owners) {
            let site = site_at(sites, position);
            app.site = site.map(|site| site.name.clone());
            if let Some(files) = &mut app.files {
                files.release = site.and_then(Site::release_name);
            }

            match &app.program {
                Some(name) => self.check_reference(name, site.map(|site| &site.name), position, config_errors),
                None => app.program = default_owner.and_then(|at| self.tables.get(at)?.name.clone()),
            }
        }
        check_ports(apps, config_errors);

        let with_command = self.tables.into_iter().filter(|table| !table.process.command.is_empty());
        let config = |Table { name, form, process, stop_timeout, site, release, .. }| {
            Some(ProgramConfig { name: name?, form, process, stop_timeout, site, release })
        };
        with_command.filter_map(config).collect()
    }

    /// Names a `[program]` without `name` after its first application. `default_owners` has the result of
    /// [`Self::default_owner`] for each of the `apps`.
    fn name_unnamed_program(
        &mut self,
        apps: &[PositionedApp],
        default_owners: &[Option<usize>],
        config_errors: &ErrorCollector,
    ) {
        // A `[program]` without a name is always the first entry of `tables`.
        let Some(table) = self.tables.first_mut().filter(|table| table.form == ProgramSyntax::Unnamed) else { return };
        let first_app = apps.iter().zip(default_owners).find(|(_, owner)| **owner == Some(0));
        table.name = first_app.map(|((_, app), _)| app.app.name.clone().into());
        if table.name.is_some() {
            return;
        }

        if table.is_only_flag {
            table.name = "program".parse().ok();
        } else if !table.process.command.is_empty() && self.is_complete {
            let message = "name is missing: this file has no application of the program. Write for example name = \
                           \"shop\", and program = \"shop\" in its applications";
            config_errors.add(table.position.clone(), message);
        }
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
        if self.tables.iter().any(|table| table.name.is_none()) {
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

        // A `[program]` serves all applications of its file. A `[[program]]` serves the application with its own name,
        // and those with the port `auto` if it is the only program of the file.
        let in_site: Vec<(usize, &Table)> =
            self.tables.iter().enumerate().filter(|(_, table)| table.site.as_ref() == site).collect();
        let name = Some(app.app.name.clone().into());
        let is_owner = |table: &Table| {
            table.form != ProgramSyntax::List || table.name == name || (*has_auto_port && in_site.len() == 1)
        };
        let owner = in_site.iter().find(|(_, table)| is_owner(table)).map(|(at, _)| *at);

        // An application with `port = "auto"` needs a program that listens at that port. Allow an exception in the main
        // file if no program is configured at all, because the program may be given later on the command line, after
        // `--`.
        let may_get_program_later = site.is_none() && self.tables.is_empty();
        if owner.is_none() && *has_auto_port && !may_get_program_later {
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
            let message = format!("{} programs are more than {PROGRAMS_MAX}: remove some", self.tables.len());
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
