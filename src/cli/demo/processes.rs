//! Starts and stops the demo's processes, which share a temporary directory.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};
use scrimp_admin::AdminAddr;
use scrimp_config::SITES_D;
use scrimp_sys::procfs;
use scrimp_sys::state_file::write_atomic;
use tokio::process::{Child, Command};

use super::app::{HEALTH_PATH, Release};
use super::load::poll;
use super::nginx::{self, Nginx};
use super::output::Memory;
use crate::client::Client;

/// How long to wait for a process to exit after SIGTERM, before it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of lines of each log that are shown if a process does not start.
const LOG_LINES: usize = 15;

/// The processes of `scrimp demo` (a balancer, backends and optionally nginx), and the temporary directory that they
/// share.
pub(super) struct Processes {
    directory: PathBuf,
    /// The path of the running `scrimp` binary.
    program: PathBuf,
    /// The address at which the balancer serves the application.
    listen: SocketAddr,
    /// Keeps another demo from choosing the same listen port: see [`reserve`].
    _reservation: UdpSocket,
    nginx: Option<Nginx>,
    nginx_master: Option<Child>,
    balancer: Option<Child>,
    /// The running backends by their names.
    backends: BTreeMap<String, Child>,
}

impl Processes {
    /// Creates the directory with the configuration. Starts no process yet.
    pub(super) fn prepare(nginx: Option<Nginx>) -> anyhow::Result<Self> {
        // Give up the capability to change the user. Otherwise backends that run as root would start the application as
        // the packages' user, which cannot enter the demo's directory. Ignore a failure: without root, this is not
        // needed.
        let _ = remove_capability_from_bounding_set(CapabilitySet::SETUID);

        let program = std::env::current_exe().context("cannot find the path of the running program")?;
        let directory =
            std::env::temp_dir().join(format!("scrimp-demo-{}-{:08x}", std::process::id(), rand::random::<u32>()));
        fs::DirBuilder::new()
            .mode(0o700)
            .create(&directory)
            .with_context(|| format!("cannot create the directory {}", directory.display()))?;

        let (listen, reservation) = reserve(8080).or_else(|_| reserve(0))?;
        let processes = Self {
            listen,
            _reservation: reservation,
            directory,
            program,
            nginx,
            nginx_master: None,
            balancer: None,
            backends: BTreeMap::new(),
        };

        fs::create_dir(processes.directory.join("seeds")).context("cannot create the seed store")?;
        processes.write("key", &scrimp_config::keygen())?;
        let generate = processes.nginx.as_ref().map(|nginx| nginx.balancer_settings(&processes.directory));
        processes.write("lb.toml", &format!("[lb]\n{}", generate.as_deref().unwrap_or("bind = [\"127.0.0.1\"]")))?;

        Ok(processes)
    }

    fn write(&self, name: &str, content: &str) -> anyhow::Result<()> {
        use std::io::Write as _;

        let path = self.directory.join(name);
        let file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&path);
        file.and_then(|mut file| writeln!(file, "{content}"))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the address to which the demo's clients send their requests.
    pub(super) fn target(&self) -> SocketAddr {
        self.listen
    }

    pub(super) fn seed_url(&self) -> String {
        format!("file://{}", self.directory.join("seeds").display())
    }

    pub(super) fn status_command(&self) -> String {
        format!("{} status --admin unix:{}", self.program.display(), self.socket("lb").display())
    }

    fn socket(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.sock"))
    }

    /// Returns a client for the admin socket of the node `name`.
    pub(super) fn node(&self, name: &str) -> Client {
        Client::new(AdminAddr::Unix(self.socket(name)), None)
    }

    pub(super) fn balancer(&self) -> Client {
        self.node("lb")
    }

    /// Returns the names of the running backends.
    pub(super) fn backend_names(&self) -> Vec<String> {
        self.backends.keys().cloned().collect()
    }

    /// Starts nginx, and returns the path of the file that the balancer writes for it. Returns `None` if the demo runs
    /// without nginx.
    pub(super) async fn start_nginx(&mut self) -> anyhow::Result<Option<String>> {
        let words = self.nginx.as_ref().map_or_default(|nginx| nginx.command(&self.directory, &[]));
        let Some((program, arguments)) = words.split_first() else { return Ok(None) };

        fs::create_dir(self.directory.join(nginx::INCLUDED_DIRECTORY)).context("cannot create nginx's directory")?;
        self.write(nginx::MAIN_FILE, &nginx::main_file())?;

        let master = self.command(program.as_ref(), "nginx")?.args(arguments).spawn();
        let master = self.nginx_master.insert(master.with_context(|| format!("cannot start {program}"))?);

        let pid_file = self.directory.join(nginx::PID_FILE);
        let has_pid = || std::future::ready(fs::metadata(&pid_file).is_ok_and(|file| file.len() > 0));
        tokio::select! {
            started = poll(has_pid) => started.context("nginx does not start")?,
            _ = master.wait() => anyhow::bail!("nginx has exited during startup"),
        }

        Ok(Some(nginx::target(&self.directory).display().to_string()))
    }

    pub(super) fn start_balancer(&mut self) -> anyhow::Result<()> {
        let config = self.directory.join("lb.toml");
        let mut command = self.scrimp("lb", "lb")?;
        command.arg("--config").arg(config);
        self.balancer = Some(command.spawn().context("cannot start the balancer")?);
        Ok(())
    }

    /// Starts a backend with this release of the application.
    pub(super) fn start_backend(&mut self, name: &str, release: Release) -> anyhow::Result<()> {
        self.install(name, release)?;

        // An empty main file makes the backend read the sites next to it, and not those of this machine in /etc/scrimp.
        let main_file = format!("{name}/config.toml");
        self.write(&main_file, "")?;

        let mut command = self.scrimp("backend", name)?;
        command.arg("--config").arg(self.directory.join(main_file));
        self.backends.insert(name.to_owned(), command.spawn().context("cannot start a backend")?);
        Ok(())
    }

    /// Returns the path of the site file of `backend`.
    pub(super) fn site_file(&self, backend: &str) -> PathBuf {
        self.directory.join(backend).join(SITES_D).join("web.toml")
    }

    /// Puts `release` into a directory of its own, and writes the site file that makes `backend` run it from its program's
    /// next restart on.
    pub(super) fn install(&self, backend: &str, release: Release) -> anyhow::Result<()> {
        let release_directory = format!("{backend}/v{}", release.version);
        self.create_directory(&release_directory)?;
        self.write(&format!("{release_directory}/release.json"), &serde_json::to_string(&release)?)?;

        // A JSON string is also a TOML string.
        let program = serde_json::to_string(&self.program)?;
        let directory = serde_json::to_string(&self.directory.join(release_directory))?;
        let listen = self.listen.port();
        let site = format!(
            r#"[[program]]
name = "web"
command = [{program}, "demo-app", "--name", "{backend}", "--release", "release.json"]
directory = {directory}

[[app]]
name = "web"
port = "auto"
listen = {listen}
health = "{HEALTH_PATH}"
"#
        );

        self.create_directory(&format!("{backend}/{SITES_D}"))?;
        let path = self.site_file(backend);
        write_atomic(&path, site.as_bytes(), 0o600).with_context(|| format!("cannot write {}", path.display()))
    }

    fn create_directory(&self, name: &str) -> anyhow::Result<()> {
        let path = self.directory.join(name);
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&path);
        created.with_context(|| format!("cannot create the directory {}", path.display()))
    }

    /// Prepares a `scrimp` command for a node of the demo's cluster.
    #[expect(clippy::disallowed_methods, reason = "it filters the environment of other programs")]
    fn scrimp(&self, role: &str, name: &str) -> anyhow::Result<Command> {
        let mut command = self.command(self.program.as_os_str(), name)?;
        for (variable, _) in std::env::vars_os().filter(|(variable, _)| is_scrimp_setting(variable)) {
            command.env_remove(variable);
        }

        command
            .env("SCRIMP_NOTICES", "off")
            .env("STATE_DIRECTORY", &self.directory)
            .arg(role)
            .args(["--name", name, "--cluster", "demo", "--bind", "127.0.0.1:0", "--log", "info"])
            .args(["--seed", &self.seed_url()])
            .arg("--key")
            .arg(self.directory.join("key"))
            .arg("--admin")
            .arg(format!("unix:{}", self.socket(name).display()));

        Ok(command)
    }

    /// Prepares a command whose output goes to `NAME.log` in the directory. It gets a process group of its own: Ctrl-C
    /// must reach only the demo, which stops its requests before it stops the cluster.
    fn command(&self, program: &OsStr, name: &str) -> anyhow::Result<Command> {
        let log = fs::OpenOptions::new().append(true).create(true).open(self.directory.join(format!("{name}.log")));
        let log = log.context("cannot create a log file")?;

        let mut command = Command::new(program);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0).kill_on_drop(true);
        Ok(command)
    }

    /// Kills a backend without warning, like a power failure.
    pub(super) async fn kill_backend(&mut self, name: &str) -> anyhow::Result<()> {
        let mut child = self.backends.remove(name).with_context(|| format!("{name} does not run"))?;
        child.kill().await.with_context(|| format!("cannot kill {name}"))
    }

    /// Returns the resident memory of the balancer, and of the largest backend.
    pub(super) fn memory(&self) -> Memory {
        let resident =
            |child: &Child| child.id().and_then(|id| procfs::Process::with_id(id)?.resident_bytes()).unwrap_or(0);
        Memory {
            balancer: self.balancer.as_ref().map_or(0, resident),
            backend: self.backends.values().map(resident).max().unwrap_or(0),
        }
    }

    /// Returns the last lines of all logs.
    pub(super) fn logs(&self) -> String {
        let mut names: Vec<PathBuf> = fs::read_dir(&self.directory)
            .map_or_default(|entries| entries.filter_map(|entry| Some(entry.ok()?.path())).collect());
        names.retain(|path| path.extension() == Some(OsStr::new("log")));
        names.sort();

        names.iter().map(|path| tail(path)).collect()
    }

    /// Stops all processes and removes the directory.
    pub(super) async fn stop(&mut self) {
        let children = std::mem::take(&mut self.backends)
            .into_values()
            .chain(self.balancer.take())
            .chain(self.nginx_master.take());
        let mut children: Vec<Child> = children.collect();

        for child in &children {
            if let Some(pid) = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
                let _ = kill_process(pid, Signal::TERM);
            }
        }

        for child in &mut children {
            if tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await.is_err() {
                let _ = child.kill().await;
            }
        }

        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Returns whether an environment variable could change the settings of the demo's nodes.
fn is_scrimp_setting(variable: &OsStr) -> bool {
    variable.to_string_lossy().starts_with("SCRIMP_")
}

/// Chooses a free TCP port of 127.0.0.1 for the balancer.
///
/// The balancer opens the port only after a backend has offered an application for it. Until then, the UDP port of the
/// same number is the reservation: every demo binds it first, so that no two demos choose the same port.
fn reserve(port: u16) -> anyhow::Result<(SocketAddr, UdpSocket)> {
    let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).context("no port is free on 127.0.0.1")?;
    let address = reservation.local_addr()?;
    TcpListener::bind(address).with_context(|| format!("{address} is already in use"))?;
    Ok((address, reservation))
}

/// Returns the last lines of a log file, with a heading.
fn tail(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let end = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n  ");
    let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    format!("\nlast lines of the log of {name}:\n  {end}")
}
