//! Finds, starts and stops PHP-FPM.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::{Access, access};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getrlimit, kill_process, set_parent_process_death_signal, setrlimit,
};
use tempfile::TempDir;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

const NAME: &str = "php-fpm";
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_INTERVAL: Duration = Duration::from_millis(10);
/// The time for scripts that go on after their response. It is less than the default `stop-timeout` of a program.
const STOP_SECONDS: u64 = 20;

/// Returns the `given` program, or else `php-fpm`, or else the highest version like `php-fpm8.2`.
pub(crate) fn find(given: Option<&Path>, path: &str) -> Result<PathBuf, String> {
    let directories: Vec<PathBuf> =
        std::env::split_paths(path).filter(|directory| directory.is_absolute()).chain(["/usr/sbin".into()]).collect();

    if let Some(given) = given {
        return find_executable(given, &directories)
            .ok_or_else(|| format!("--fpm: cannot run {}: correct the path, or install PHP-FPM", given.display()));
    }

    find_executable(NAME.as_ref(), &directories)
        .or_else(|| find_highest_version(&directories))
        .ok_or_else(|| "PHP-FPM is missing: run `apt-get install php-fpm`, or specify its binary with --fpm".to_owned())
}

/// Looks up a bare name in `directories`, and takes any other path as it is. Returns `None` if it is not executable.
fn find_executable(name: &Path, directories: &[PathBuf]) -> Option<PathBuf> {
    if name.components().count() == 1 {
        directories.iter().map(|directory| directory.join(name)).find(|file| is_executable(file))
    } else {
        is_executable(name).then(|| name.to_owned())
    }
}

/// Returns the executable like `php-fpm8.2` that has the highest version. The earlier directory wins a tie.
fn find_highest_version(directories: &[PathBuf]) -> Option<PathBuf> {
    let version = |file: &PathBuf| -> Option<Vec<u32>> {
        file.file_name()?.to_str()?.strip_prefix(NAME)?.split('.').map(|number| number.parse().ok()).collect()
    };

    let entries = directories.iter().filter_map(|directory| fs::read_dir(directory).ok()).flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|file| version(file).is_some() && is_executable(file))
        .min_by_key(|file| std::cmp::Reverse(version(file)))
}

fn is_executable(file: &Path) -> bool {
    file.is_file() && access(file, Access::EXEC_OK).is_ok()
}

/// Replaces this process by FPM, which gets SIGTERM when its parent exits. `directory` contains its configuration.
/// Returns only on an error.
#[must_use]
pub fn become_fpm(program: &Path, directory: &Path) -> io::Error {
    if let Err(error) = set_parent_process_death_signal(Some(Signal::TERM)) {
        return error.into();
    }
    // A node finds the processes of a program by this limit. Its SIGTERM would end the running scripts at once.
    let limit = getrlimit(Resource::Locks);
    let _ = setrlimit(Resource::Locks, Rlimit { current: limit.maximum, ..limit });
    let mut command = std::process::Command::new(program);
    command.args(["--nodaemonize", "--force-stderr", "--prefix"]).arg(directory);
    command.arg("--fpm-config").arg(directory.join("fpm.conf")).exec()
}

/// A running FPM with one pool. It ends with this process.
pub(crate) struct Fpm {
    child: Child,
    /// Has the configuration and the socket. Each user that reaches the socket can run any code.
    directory: TempDir,
    /// Keeps systemd-tmpfiles from deleting the directory when it is old.
    _lock: File,
}

impl Fpm {
    /// Starts FPM, and waits until it accepts connections.
    pub(crate) async fn start(program: &Path, workers: u16) -> io::Result<Self> {
        let directory =
            tempfile::Builder::new().prefix("scrimp-php-").permissions(Permissions::from_mode(0o700)).tempdir()?;
        let lock = File::open(directory.path())?;
        lock.lock()?;
        fs::write(directory.path().join("fpm.conf"), configuration(workers))?;
        // Safe Rust cannot run code between fork and exec, so another run of this program does: see `become_fpm`.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("scrimp").arg("fpm").arg(program).arg(directory.path()).stdin(Stdio::null());
        let mut fpm = Self { child: command.spawn()?, directory, _lock: lock };
        let socket = fpm.socket();
        let accepts = async {
            while UnixStream::connect(&socket).await.is_err() {
                sleep(START_INTERVAL).await;
            }
        };
        tokio::select! {
            exit = fpm.exit() => return Err(exit),
            waited = timeout(START_TIMEOUT, accepts) => waited.map_err(|_| io::Error::other("PHP-FPM does not open its socket"))?,
        }
        Ok(fpm)
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.directory.path().join("fpm.sock")
    }

    /// Waits until FPM exits, and describes that.
    pub(crate) async fn exit(&mut self) -> io::Error {
        let group = self.process();
        let status = self.child.wait().await;

        // If FPM was killed, its workers keep running. Kill them through the process group that FPM leads.
        if let Some(group) = group {
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }

        match status {
            Ok(status) => io::Error::other(format!("PHP-FPM has exited ({status})")),
            Err(error) => error,
        }
    }

    /// Lets the running scripts finish, and waits for the end of FPM.
    pub(crate) async fn stop(mut self) {
        if let Some(process) = self.process() {
            let _ = kill_process(process, Signal::QUIT);
        }

        let _ = timeout(Duration::from_secs(STOP_SECONDS + 3), self.child.wait()).await;
    }

    fn process(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.cast_signed())
    }
}

/// PHP's own settings stay in `php.ini` and `.user.ini`. The log goes to standard error.
fn configuration(workers: u16) -> String {
    format!(
        "[global]
error_log = /dev/null
log_level = warning
log_limit = 8192
process_control_timeout = {STOP_SECONDS}
[site]
listen = fpm.sock
listen.backlog = 511
pm = ondemand
pm.max_children = {workers}
clear_env = no
catch_workers_output = yes
decorate_workers_output = no
security.limit_extensions = .php
"
    )
}
