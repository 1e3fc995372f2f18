//! Reads the programs that a backend runs, from `[program]` and `[[program]]`. Gives each its applications.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use scrimp_model::name::{ProgramName, Release, SiteName};
use serde::{Deserialize, Serialize};

use super::app::Positioned;
use super::error::{ErrorCollector, SourcePosition};
use super::section::{Section, unknown};
use super::site::Site;
use super::tree::{Node, Value, quote};
use super::{AppConfig, Sources, value};

/// Maximum number of programs of a backend.
pub const PROGRAMS_MAX: usize = 16;
/// Default and maximum of `stop-timeout`.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT_MAX: Duration = Duration::from_hours(1);

/// The settings of a program. An upgrade passes them to the next version as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramConfig {
    /// The name, which no other program of this machine has.
    pub name: ProgramName,
    /// How it is written.
    pub form: Form,
    /// How it is started.
    pub process: ProcessConfig,
    /// The time from SIGTERM to SIGKILL.
    pub stop_timeout: Duration,
    /// Its site. `None` in the main file.
    pub site: Option<SiteName>,
    /// The release of its site, if that was deployed. Otherwise its directory names the release.
    pub release: Option<Release>,
}

/// How a program is written in the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Form {
    /// `[program]` or `-- COMMAND`, named after its first application.
    Unnamed,
    /// `[program]` with `name`.
    Named,
    /// `[[program]]`, in the main file or in a site.
    List,
}

/// The settings that decide what a program may do. The launcher compares them with the files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessConfig {
    /// The program and its arguments. Never empty.
    pub command: Vec<OsString>,
    /// The working directory. Links in it are followed at the first start and at each deploy.
    pub directory: Option<PathBuf>,
    /// The file with the program's variables.
    pub environment_file: Option<PathBuf>,
    /// Without that file, the first of these that exists: see [`VariableFiles`](crate::VariableFiles).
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
}

/// A program as the launcher finds it in the configuration.
#[derive(Debug)]
pub struct WrittenProcess {
    /// Its name, if that is written.
    pub name: Option<ProgramName>,
    /// How it is started.
    pub process: ProcessConfig,
    /// The file that has it. `None` for `-- COMMAND` without a file.
    pub file: Option<PathBuf>,
}

/// The programs as they are written, also those with errors.
pub(super) struct Written {
    tables: Vec<Table>,
    /// Whether no application and no program has an error. Otherwise the first application may be missing.
    is_complete: bool,
}

struct Table {
    position: SourcePosition,
    form: Form,
    /// `None` if it is missing or wrong.
    name: Option<ProgramName>,
    /// Its command is empty if that is missing or wrong.
    process: ProcessConfig,
    has_user: bool,
    /// Whether its name and `process` are all that is written for them, without an error.
    is_exact: bool,
    stop_timeout: Duration,
    /// Whether only `-- COMMAND` names it.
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
) -> Written {
    let (mut tables, mut listed) = (Vec::new(), Vec::new());
    if root.has_list("program") {
        listed = root.sections("program");
    } else {
        let (has_section, section) = (root.has("program"), root.section("program"));
        if has_section || !sources.command.is_empty() {
            let form = if section.has("name") { Form::Named } else { Form::Unnamed };
            let mut table = read_table(section, form, !sources.has_program && sources.command.is_empty());
            if !sources.command.is_empty() {
                table.process.command = sources.command.to_vec();
            }
            tables.push(Table { is_only_flag: !has_section, ..table });
        }
    }
    tables.extend(listed.into_iter().map(|section| read_table(section, Form::List, true)));
    for site in sites {
        let sections = site.root.sections("program");
        tables.extend(sections.into_iter().map(|section| read_table(section, Form::List, true).in_site(site)));
    }
    if let Some(first) = tables.iter().find(|table| table.form == Form::List && !sources.command.is_empty()) {
        let message = "a list of programs cannot be combined with a command after --: move that command to the list";
        config_errors.add(first.position.clone(), message);
    }
    Written { tables, is_complete: config_errors.is_empty() }
}

fn read_table(mut section: Section<'_>, form: Form, needs_command: bool) -> Table {
    let name = match form {
        Form::List => section.require("name", "for example name = \"shop\"", value::word),
        Form::Unnamed | Form::Named => section.take("name", value::word),
    };
    let command = match needs_command {
        true => section.require("command", "write a list, like command = [\"node\", \"server.js\"]", command),
        false => section.take("command", command),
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
    let (position, has_user) = (section.own_position().clone(), section.was_given("user"));
    let keys = [
        ("name", name.is_some()),
        ("command", !process.command.is_empty()),
        ("directory", process.directory.is_some()),
        ("environment-file", process.environment_file.is_some()),
        ("user", process.user.is_some()),
    ];
    let is_exact = keys.iter().all(|(key, is_read)| *is_read || !section.was_given(key));
    section.finish();
    let stop_timeout = stop_timeout.unwrap_or(STOP_TIMEOUT);
    Table {
        position,
        form,
        name,
        process,
        has_user,
        is_exact,
        stop_timeout,
        is_only_flag: false,
        site: None,
        release: None,
    }
}

impl Table {
    /// Adds the defaults of a site.
    fn in_site(mut self, site: &Site<'_>) -> Self {
        self.process.directory = self.process.directory.or_else(|| site.release.clone());
        if self.process.environment_file.is_none() {
            self.process.site_variables.clone_from(&site.variables);
        }
        Self { site: Some(site.name.clone()), release: site.release_name(), ..self }
    }
}

impl Written {
    pub(super) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Whether a program has `name`, so that it needs no application.
    pub(super) fn has_named(&self) -> bool {
        self.tables.iter().any(|table| table.form != Form::Unnamed)
    }

    pub(super) fn has_list(&self) -> bool {
        self.tables.iter().any(|table| table.form == Form::List)
    }

    /// Records an error for each program without `user`, on the machine of a balancer.
    pub(super) fn require_users(&self, config_errors: &ErrorCollector) {
        let message = "this machine is a balancer and has the cluster key, so the program needs a user of its own: write \
                       user = \"scrimp-program\" into its table, or name another one";
        for table in self.tables.iter().filter(|table| !table.has_user && !table.process.command.is_empty()) {
            config_errors.add(table.position.key("user"), message);
        }
    }

    pub(super) fn into_processes(self) -> Vec<WrittenProcess> {
        let written = |Table { name, process, position, .. }| WrittenProcess {
            name,
            process,
            file: position.path().map(Path::to_owned),
        };
        self.tables.into_iter().filter(|table| table.is_exact).map(written).collect()
    }

    /// Gives each application its program, and names a `[program]` after its first one.
    /// Both must be in the same site, so that a deploy changes no other one.
    pub(super) fn assign(
        mut self,
        apps: &mut [Positioned],
        sites: &[Site<'_>],
        config_errors: &ErrorCollector,
    ) -> Vec<ProgramConfig> {
        let site_of = |position: &SourcePosition| {
            sites.iter().find(|site| position.path() == Some(&site.path)).map(|site| &site.name)
        };
        let owners: Vec<Option<usize>> =
            apps.iter().map(|app| self.default_owner(app, site_of(&app.0), config_errors)).collect();
        if let Some(table) = self.tables.first_mut().filter(|table| table.form == Form::Unnamed) {
            let first = apps.iter().zip(&owners).find(|(_, owner)| **owner == Some(0));
            table.name = first.map(|((_, app), _)| app.app.name.clone().into());
            if table.is_only_flag {
                table.name = table.name.take().or_else(|| "program".parse().ok());
            } else if table.name.is_none() && !table.process.command.is_empty() && self.is_complete {
                let message = "name is missing: this file has no application of the program. Write for example name = \
                               \"shop\", and program = \"shop\" in its applications";
                config_errors.add(table.position.clone(), message);
            }
        }
        self.check(config_errors);
        let are_named = self.tables.iter().all(|table| table.name.is_some());
        for ((position, app), owner) in apps.iter_mut().zip(owners) {
            if let Some(files) = &mut app.files {
                files.release =
                    sites.iter().find(|site| Some(&site.name) == site_of(position)).and_then(Site::release_name);
            }
            let beside = self.tables.iter().filter(|table| table.site.as_ref() == site_of(position));
            let names: Vec<&str> = beside.filter_map(|table| Some(table.name.as_ref()?.as_str())).collect();
            match &app.program {
                Some(name) if are_named && names.is_empty() => {
                    config_errors.add(
                        position.key("program"),
                        format!("this file has no program {name}: add it under [[program]]"),
                    );
                }
                Some(name) if are_named && !names.contains(&name.as_str()) => {
                    config_errors.add(position.key("program"), unknown(name.as_str(), &names));
                }
                Some(_) => {}
                None => app.program = owner.and_then(|at| self.tables.get(at)?.name.clone()),
            }
        }
        check_ports(apps, config_errors);
        let complete = self.tables.into_iter().filter(|table| !table.process.command.is_empty());
        let config = |Table { name, form, process, stop_timeout, site, release, .. }| {
            Some(ProgramConfig { name: name?, form, process, stop_timeout, site, release })
        };
        complete.filter_map(config).collect()
    }

    /// Returns the index of the program for an application that names none.
    fn default_owner(
        &self,
        (position, app): &Positioned,
        site: Option<&SiteName>,
        config_errors: &ErrorCollector,
    ) -> Option<usize> {
        let AppConfig { program, files, backends, has_auto_port, .. } = app;
        if program.is_some() || files.is_some() || !backends.is_empty() {
            return None;
        }
        let beside: Vec<(usize, &Table)> =
            self.tables.iter().enumerate().filter(|(_, table)| table.site.as_ref() == site).collect();
        let name = Some(app.app.name.clone().into());
        let is_owner =
            |table: &Table| table.form != Form::List || table.name == name || *has_auto_port && beside.len() == 1;
        let owner = beside.iter().find(|(_, table)| is_owner(table)).map(|(at, _)| *at);
        // Outside of a site, a backend may get its program after `--`.
        if owner.is_none() && *has_auto_port && (site.is_some() || !self.tables.is_empty()) {
            let message = match beside.is_empty() {
                true => "port auto needs a program in the same file: add [[program]], or write the port",
                false => "program is missing: this file has several programs, so name the program that gets the port",
            };
            config_errors.add(position.clone(), message);
        }
        owner
    }

    /// Checks the rules that concern all programs together.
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
            let is_stranger = |other: &&Table| table.site.is_none() || other.site != table.site;
            if let Some(other) = earlier.iter().filter(is_stranger).find(|other| !other.has_user && !table.has_user) {
                let message = format!(
                    "user is missing, as in another program ({}). Programs of one user can read each other's variables: \
                     name a user for one of them",
                    other.position
                );
                config_errors.add(table.position.clone(), message);
            }
        }
    }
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

/// Records each fixed port that two programs would need. One of them would get the other's visitors.
fn check_ports(apps: &[Positioned], config_errors: &ErrorCollector) {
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
