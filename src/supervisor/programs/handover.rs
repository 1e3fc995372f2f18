//! The state of the programs, which an upgrade passes to the new scrimp process as JSON.
//!
//! Other versions read these types, so never rename or remove a field or a variant. They are copies of internal types,
//! which are therefore free to change.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use scrimp_config::{AppConfig, Config, ProcessConfig, ProgramConfig, RestartPolicy, check_moves};
use scrimp_model::name::{AppName, Port, ProgramName, Release, SiteName};
use scrimp_model::{Failure, wire};
use scrimp_offer::offering::Run;
use scrimp_report::{ProgramReport, ProgramState};
use scrimp_sys::time::Time;
use serde::{Deserialize, Serialize};

use crate::program::choose_ports;

/// The running programs, and the ports of the applications.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Handover {
    programs: Vec<(Settings, Status)>,
    apps: BTreeMap<AppName, Served>,
    runs: BTreeMap<Port, Listener>,
}

impl Handover {
    pub(super) fn new(
        programs: impl Iterator<Item = (ProgramConfig, ProgramReport)>,
        apps: Vec<AppConfig>,
        runs: BTreeMap<Port, Run>,
    ) -> Self {
        Self {
            programs: programs.map(|(config, report)| (config.into(), report.into())).collect(),
            apps: apps.into_iter().map(|app| (app.app.name.clone(), app.into())).collect(),
            runs: runs.into_iter().map(|(port, run)| (port, run.into())).collect(),
        }
    }

    /// Returns the release, user and exit state of the program that serves each port.
    #[must_use]
    pub fn runs(&self) -> BTreeMap<Port, Run> {
        self.runs.iter().map(|(port, listener)| (*port, listener.clone().into())).collect()
    }

    pub(super) fn into_programs(self) -> impl Iterator<Item = (ProgramConfig, ProgramReport)> {
        self.programs.into_iter().map(|(settings, status)| (settings.into(), status.into()))
    }

    /// Matches the running programs with the configuration `new`, and returns its applications. Those that are already
    /// served keep their `auto` ports, and the others get free ones.
    ///
    /// # Errors
    /// If `new` moves an application to another running program, or no port is free.
    pub fn continue_in(&self, new: &mut Config) -> Result<Vec<AppConfig>, Failure> {
        let running: Vec<ProgramConfig> = self.programs.iter().map(|(settings, _)| settings.clone().into()).collect();
        new.keep_program_name(&running);
        check_moves(&running, |app| self.apps.get(app)?.program.clone(), new)?;

        choose_ports(new.apps.clone(), |app| self.port_to_keep(app))
    }

    /// Returns the current port of `app` if the same program or file server still serves it. Another one could not
    /// bind the port, because it is still in use.
    fn port_to_keep(&self, app: &AppConfig) -> Option<Port> {
        let Served { program, has_files, port } = self.apps.get(&app.app.name)?;
        (*program == app.program && *has_files == app.files.is_some()).then_some(*port)
    }
}

/// The port of an application, and whether a program or a file server listens there.
#[derive(Serialize, Deserialize)]
struct Served {
    program: Option<ProgramName>,
    has_files: bool,
    port: Port,
}

impl From<AppConfig> for Served {
    fn from(AppConfig { app, program, files, .. }: AppConfig) -> Self {
        Self { program, has_files: files.is_some(), port: app.port }
    }
}

/// A [`Run`].
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Listener {
    release: Option<Release>,
    user: Option<u32>,
    has_exited: bool,
}

impl From<Run> for Listener {
    fn from(Run { release, user, has_exited }: Run) -> Self {
        Self { release, user, has_exited }
    }
}

impl From<Listener> for Run {
    fn from(Listener { release, user, has_exited }: Listener) -> Self {
        Self { release, user, has_exited }
    }
}

/// A [`ProgramConfig`].
#[derive(Clone, Serialize, Deserialize)]
struct Settings {
    name: ProgramName,
    is_from_command_line: bool,
    restart: Policy,
    process: Process,
    stop_timeout: Duration,
    site: Option<SiteName>,
    release: Option<Release>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    edit_id: Option<String>,
}

impl From<ProgramConfig> for Settings {
    fn from(config: ProgramConfig) -> Self {
        Self {
            name: config.name,
            is_from_command_line: config.is_from_command_line,
            restart: config.restart.into(),
            process: config.process.into(),
            stop_timeout: config.stop_timeout,
            site: config.site,
            release: config.release,
            edit_id: config.edit_id,
        }
    }
}

impl From<Settings> for ProgramConfig {
    fn from(settings: Settings) -> Self {
        Self {
            name: settings.name,
            is_from_command_line: settings.is_from_command_line,
            restart: settings.restart.into(),
            process: settings.process.into(),
            stop_timeout: settings.stop_timeout,
            site: settings.site,
            release: settings.release,
            edit_id: settings.edit_id,
        }
    }
}

/// A [`RestartPolicy`].
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Policy {
    Never,
    OnFailure,
    Always,
}

impl From<RestartPolicy> for Policy {
    fn from(policy: RestartPolicy) -> Self {
        match policy {
            RestartPolicy::Never => Self::Never,
            RestartPolicy::OnFailure => Self::OnFailure,
            RestartPolicy::Always => Self::Always,
        }
    }
}

impl From<Policy> for RestartPolicy {
    fn from(policy: Policy) -> Self {
        match policy {
            Policy::Never => Self::Never,
            Policy::OnFailure => Self::OnFailure,
            Policy::Always => Self::Always,
        }
    }
}

/// A [`ProcessConfig`].
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Process {
    command: Vec<OsString>,
    directory: Option<PathBuf>,
    environment_file: Option<PathBuf>,
    site_variables: Vec<PathBuf>,
    user: Option<String>,
}

impl From<ProcessConfig> for Process {
    fn from(ProcessConfig { command, directory, environment_file, site_variables, user }: ProcessConfig) -> Self {
        Self { command, directory, environment_file, site_variables, user }
    }
}

impl From<Process> for ProcessConfig {
    fn from(Process { command, directory, environment_file, site_variables, user }: Process) -> Self {
        Self { command, directory, environment_file, site_variables, user }
    }
}

/// A [`ProgramReport`].
#[derive(Serialize, Deserialize)]
struct Status {
    name: String,
    #[serde(default)]
    command: String,
    #[serde(default, with = "wire::part")]
    state: State,
    last_exit_status: Option<u8>,
    pid: Option<u32>,
    failure: Option<Failure>,
    restarts: u32,
    #[serde(default)]
    total_restarts: u32,
    next_start: Option<Time>,
    progress: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    release: Option<Release>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_failed_trial: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    runs_old_scrimp: bool,
}

impl From<ProgramReport> for Status {
    fn from(report: ProgramReport) -> Self {
        Self {
            name: report.name,
            command: report.command,
            state: report.state.into(),
            last_exit_status: report.last_exit_status,
            pid: report.pid,
            failure: report.failure,
            restarts: report.restarts,
            total_restarts: report.total_restarts,
            next_start: report.next_start,
            progress: report.progress,
            release: report.release,
            has_failed_trial: report.has_failed_trial,
            runs_old_scrimp: report.runs_old_scrimp,
        }
    }
}

impl From<Status> for ProgramReport {
    fn from(status: Status) -> Self {
        Self {
            name: status.name,
            command: status.command,
            state: status.state.into(),
            last_exit_status: status.last_exit_status,
            pid: status.pid,
            failure: status.failure,
            restarts: status.restarts,
            total_restarts: status.total_restarts,
            next_start: status.next_start,
            progress: status.progress,
            release: status.release,
            has_failed_trial: status.has_failed_trial,
            runs_old_scrimp: status.runs_old_scrimp,
        }
    }
}

/// A [`ProgramState`].
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum State {
    #[default]
    Waiting,
    Running,
    Stopping,
}

impl From<ProgramState> for State {
    fn from(state: ProgramState) -> Self {
        match state {
            ProgramState::Waiting => Self::Waiting,
            ProgramState::Running => Self::Running,
            ProgramState::Stopping => Self::Stopping,
        }
    }
}

impl From<State> for ProgramState {
    fn from(state: State) -> Self {
        match state {
            State::Waiting => Self::Waiting,
            State::Running => Self::Running,
            State::Stopping => Self::Stopping,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fixture `handover-backend.json` lacks the optional fields.
    #[test]
    fn program_with_all_fields_keeps_its_bytes() {
        let json = concat!(
            r#"{"programs":[[{"name":"shop","is_from_command_line":true,"restart":"OnFailure","process":{"#,
            r#""command":[{"Unix":[115,104]}],"directory":"/srv/v1","environment_file":"/srv/env","#,
            r#""site_variables":["/etc/shop.env"],"user":"shop"},"stop_timeout":{"secs":30,"nanos":0},"site":"shop","#,
            r#""release":"v1","edit_id":"edit-1"},{"name":"shop","command":"sh","state":"stopping","#,
            r#""last_exit_status":3,"pid":57,"failure":"it exited","restarts":1,"total_restarts":2,"#,
            r#""next_start":"2027-01-15T08:00:00Z","progress":"waiting","release":"v1","has_failed_trial":true,"#,
            r#""runs_old_scrimp":true}]],"apps":{},"runs":{"8080":{"release":"v1","user":1000,"has_exited":true}}}"#
        );

        let read: Handover = serde_json::from_str(json).unwrap();
        let runs = read.runs();
        let written = Handover::new(read.into_programs(), Vec::new(), runs);
        assert_eq!(serde_json::to_string(&written).unwrap(), json);
    }
}
