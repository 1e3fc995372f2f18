//! Detects whether nginx or HAProxy has loaded a new configuration, by its worker processes.
//!
//! A reload returns before the configuration is loaded. If loading fails, for example because another program uses a
//! listen port, the old configuration stays in use, and the reason is only in an error log. If it succeeds, there are
//! new workers. They are recognized in `/proc`. If no worker is visible there, the reload counts as successful.
//!
//! Only children of the reloaded master process count, because another nginx or HAProxy may run on this machine, and
//! any user can start a process that looks like a worker.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_sys::{procfs, users};

use super::{Config, TemplateSource, haproxy, include};

/// Timeout for new workers to start after a reload, and for old ones to stop accepting clients.
const WORKERS_TIMEOUT: Duration = Duration::from_secs(5);

/// A warning appears once the old workers of more than this many reloads are still running. One deploy causes up to
/// three reloads.
const OLD_RELOADS_MAX: usize = 6;

/// Poll interval for the process list.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// nginx's configuration and pid file in the packages of most distributions.
const NGINX_MAIN_FILE: &str = "/etc/nginx/nginx.conf";
const NGINX_PID_FILE: &str = "/run/nginx.pid";

/// The reload commands that reach an nginx of this machine, outside of containers.
const LOCAL_COMMANDS: [&str; 4] = ["nginx", "systemctl", "service", "rc-service"];

/// The process ids of a worker and its master.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Worker {
    pub(crate) master: u32,
    pub(crate) id: u32,
}

/// Distinguishes workers by the configuration with which they were started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Generation {
    /// Workers that accept new clients.
    Current,
    /// Workers of an earlier configuration, which only finish their open connections.
    Old,
}

/// The program that serves clients with the generated file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Program {
    /// The nginx that the reload command is for.
    Nginx(Nginx),
    /// The HAProxy that loads this file.
    Haproxy(PathBuf),
}

impl Program {
    /// Returns the program that loads the file of `config`. A custom template counts as HAProxy's if its reload command
    /// contains `haproxy`, and otherwise as nginx's.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let reload = config.reload.as_deref().unwrap_or_default();
        if config.template == TemplateSource::Haproxy || reload.iter().any(|word| word.contains("haproxy")) {
            return Self::Haproxy(std::path::absolute(&config.target).unwrap_or_else(|_| config.target.clone()));
        }

        Self::Nginx(Nginx::of(reload))
    }

    /// Returns `nginx` or `HAProxy`, for use in messages.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Nginx(_) => "nginx",
            Self::Haproxy(_) => "HAProxy",
        }
    }

    /// Returns how many workers still finish requests with an earlier configuration.
    #[must_use]
    pub fn count_old_workers(&self) -> u32 {
        u32::try_from(self.workers(Generation::Old).len()).unwrap_or(u32::MAX)
    }

    /// Returns a warning if the old workers of many reloads are still shutting down, because each holds at least 1 MB
    /// of memory.
    pub(crate) fn old_workers_warning(&self) -> Option<Failure> {
        let old = self.workers(Generation::Old).len();
        let has_too_many = old > OLD_RELOADS_MAX && old > OLD_RELOADS_MAX * self.workers(Generation::Current).len();
        if !has_too_many {
            return None;
        }

        Some(Failure::new(
            format!(
                "{} has old workers of more than {OLD_RELOADS_MAX} reloads, which wait for long connections",
                self.name()
            ),
            "look in the log for a backend that flaps, and set worker_shutdown_timeout or hard-stop-after",
        ))
    }

    /// Returns the workers that accept new clients.
    pub(crate) fn current_processes(&self) -> Vec<procfs::Process> {
        self.workers(Generation::Current).iter().filter_map(|worker| procfs::Process::with_id(worker.id)).collect()
    }

    /// Returns the program's worker processes of one generation.
    fn workers(&self, generation: Generation) -> BTreeSet<Worker> {
        match self {
            Self::Nginx(nginx) => nginx.workers(generation),
            Self::Haproxy(target) => haproxy::workers(target, generation),
        }
    }
}

/// A snapshot of a program's worker processes.
#[derive(Debug, PartialEq, Eq)]
pub struct Workers {
    program: Program,
    pids: BTreeSet<Worker>,
}

impl Workers {
    /// Returns the program's worker processes that accept new clients, or `None` if there are none.
    #[must_use]
    pub fn running(program: &Program) -> Option<Self> {
        let pids = program.workers(Generation::Current);
        (!pids.is_empty()).then(|| Self { program: program.clone(), pids })
    }

    /// Waits until the program has a worker that is not in this snapshot, which shows that a reload has succeeded. Then
    /// keeps in the snapshot only the workers whose master process has started a new one. `check` is how long the
    /// configuration check took; loading the configuration takes about as long.
    ///
    /// # Errors
    /// If no new worker appears within 5 s plus three times `check`. The message is for the administrator.
    pub async fn wait_for_new(&mut self, check: Duration) -> Result<(), Failure> {
        let limit = WORKERS_TIMEOUT + 3 * check;
        let deadline = tokio::time::Instant::now() + limit;

        while tokio::time::Instant::now() < deadline {
            let new = &self.program.workers(Generation::Current) - &self.pids;
            if !new.is_empty() {
                self.pids.retain(|old| new.iter().any(|new| new.master == old.master));
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Err(self.kept_configuration(&format!("no new worker process within {limit:.0?}")))
    }

    /// Checks that these workers are still replaced. A new worker of HAProxy can fail even after it has bound its
    /// ports, for example if its `chroot` directory is missing.
    ///
    /// # Errors
    /// If one of them accepts new clients. The message is for the administrator.
    pub fn check_are_replaced(&self) -> Result<(), Failure> {
        if self.are_replaced() { Ok(()) } else { Err(self.kept_configuration("its new worker process has exited")) }
    }

    fn are_replaced(&self) -> bool {
        self.program.workers(Generation::Current).is_disjoint(&self.pids)
    }

    /// Returns the error for a failed reload. `evidence` says what the process list has shown.
    fn kept_configuration(&self, evidence: &str) -> Failure {
        Failure::new(
            format!("{} received the reload signal but kept its old configuration ({evidence})", self.program.name()),
            "see its error log for the reason",
        )
    }

    /// Waits at most 5 s until these workers have stopped accepting clients. nginx signals its old workers 0.1 s after
    /// it has started the new ones, and HAProxy as soon as the ports are bound.
    pub async fn wait_until_old(&self) {
        let deadline = tokio::time::Instant::now() + WORKERS_TIMEOUT;
        while !self.are_replaced() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether a process belongs to root or to scrimp's user. The name and arguments of a process prove nothing, because
/// any user can choose them.
pub(crate) fn has_trusted_user(process: &procfs::Process) -> bool {
    process.user().is_some_and(users::is_root_or_own)
}

/// The nginx that a reload command is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nginx {
    /// The configuration file that the reload command passes with `-c`.
    configuration: Option<String>,
    /// The directives that the reload command passes with `-g`.
    directives: String,
    /// Whether the reload command is nginx itself or a service manager. Any other command may reload an nginx in a
    /// container.
    is_local: bool,
}

impl Nginx {
    pub(crate) fn of(reload: &[String]) -> Self {
        // A shell has an option -c too.
        let program = reload.iter().find(|word| *word != "sudo" && *word != "-n");
        let words = if program.is_some_and(|program| program.ends_with("sh")) { &[] } else { reload };
        let option = |name: &str| words.iter().skip_while(|word| *word != name).nth(1).cloned();
        let is_local =
            program.is_none_or(|program| LOCAL_COMMANDS.iter().any(|name| Path::new(program).ends_with(name)));
        Self { configuration: option("-c"), directives: option("-g").unwrap_or_default(), is_local }
    }

    /// Reads the id of the master from the pid file, as `nginx -s reload` does. `None` if that file is not found.
    fn master(&self) -> Option<u32> {
        fs::read_to_string(self.setting("pid").as_deref().unwrap_or(NGINX_PID_FILE)).ok()?.trim().parse().ok()
    }

    /// Returns the name of the workers' user, or nginx's documented default `nobody`. Returns `None` if this nginx may
    /// run in a container.
    pub(crate) fn user(&self) -> Option<String> {
        self.is_local.then(|| self.setting("user").unwrap_or_else(|| "nobody".to_owned()))
    }

    /// Returns the first value of a top-level directive, from `-g` or else from the main configuration file.
    fn setting(&self, name: &str) -> Option<String> {
        let text = fs::read_to_string(self.configuration.as_deref().unwrap_or(NGINX_MAIN_FILE)).unwrap_or_default();
        [&self.directives, &text].into_iter().find_map(|text| include::main_setting(text, name)).map(str::to_owned)
    }

    /// Returns the worker processes of one generation whose master process is the one in the pid file. If the pid file
    /// leads to no master, for example because nginx was built with other paths, accepts every master that runs as root
    /// or as scrimp's user.
    fn workers(&self, generation: Generation) -> BTreeSet<Worker> {
        let in_pid_file = if self.is_local { self.master() } else { None };
        let wants_old = generation == Generation::Old;
        let mut masters = BTreeSet::new();
        let mut workers = BTreeSet::new();

        for process in procfs::processes() {
            let title = process.command_line().join(" ");
            if let Some(command) = title.strip_prefix("nginx: master process") {
                let has_our_file = self.configuration.as_ref().is_none_or(|file| command.contains(file));
                let may_be_ours = || has_trusted_user(&process) && !(self.is_local && process.is_in_container());
                if has_our_file && (in_pid_file == Some(process.id()) || may_be_ours()) {
                    masters.insert(process.id());
                }
            } else if title.starts_with("nginx: worker process")
                && title.contains("shutting down") == wants_old
                && let Some(stat) = process.stat()
            {
                workers.insert(Worker { master: stat.parent, id: process.id() });
            }
        }

        if let Some(master) = in_pid_file
            && masters.contains(&master)
        {
            masters = BTreeSet::from([master]);
        }
        workers.retain(|worker| masters.contains(&worker.master));
        workers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nginx(reload: &[&str]) -> Nginx {
        Nginx::of(&reload.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn reload_command_leads_to_the_pid_file_and_the_user() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            fs::write(directory.path().join(name), text).unwrap();
            directory.path().join(name).display().to_string()
        };
        let main = write("nginx.conf", &format!("# pid /old;\npid \"{}\";\nevents {{}}", write("a.pid", "12\n")));

        assert_eq!(nginx(&["nginx", "-s", "reload", "-c", &main]).master(), Some(12));
        assert_eq!(nginx(&["nginx", "-g", &format!("pid {};", write("b.pid", "34"))]).master(), Some(34));
        assert_eq!(nginx(&["nginx", "-c", &main]).user().unwrap(), "nobody");
        assert_eq!(nginx(&["nginx", "-c", &write("b.conf", "user www-data adm;")]).user().unwrap(), "www-data");

        let haproxy = "userlist a\n user eve\nglobal\n\t# user old\n\tuser haproxy # workers\n";
        assert_eq!([haproxy, "global\nuserlist a\n user eve"].map(haproxy::user), [Some("haproxy"), None]);

        for local in [&[][..], &["sudo", "-n", "/usr/sbin/nginx", "-s", "reload"], &["systemctl", "reload", "nginx"]] {
            assert!(nginx(local).is_local, "{local:?}");
        }
        assert!(!nginx(&["docker", "exec", "web", "nginx", "-s", "reload"]).is_local);
    }
}
