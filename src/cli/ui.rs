//! `scrimp ui`: opens the status page of a node in the browser, through an SSH tunnel if the node is on another
//! machine.

pub(crate) mod forwarder;

use std::ffi::OsString;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use scrimp_admin::AdminAddr;
use scrimp_config::args;
use scrimp_model::member::Role;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::{ExitReason, ask, environment, print};
use crate::client::Client;
use crate::ui::forwarder::Forwarder;

/// Interval between checks whether ssh has opened the tunnel. That can take long if ssh prompts for a password.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn run(args: &args::Ui) -> Result<(), ExitReason> {
    // Catch these signals, so that the private directories are still removed after Ctrl-C or a closed terminal.
    let mut signals = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()].map(signal);
    let [Ok(interrupt), Ok(terminate), Ok(hangup)] = &mut signals else {
        return Err(anyhow!("cannot wait for signals").into());
    };

    tokio::select! {
        ended = open(args) => ended,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
    }
}

async fn open(args: &args::Ui) -> Result<(), ExitReason> {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY", "BROWSER"].iter().any(|name| environment(name).is_some());

    if let Some(host) = &args.host {
        let mut tunnel = Tunnel::open(host, args.client.role)?;
        let node = tunnel.node().await?;
        return tokio::select! {
            served = serve(args, node, has_display) => served,
            _ = tunnel.ssh.wait() => Err(anyhow!("the connection to {host} has closed").into()),
        };
    }

    let node = ask::client(&args.client).await?;
    let node = node.address().read_only().map_or(node, |socket| Client::new(socket, None));
    match node.address() {
        AdminAddr::Unix(socket) if !has_display && args.listen.is_none() => {
            let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
            print(&format!(
                "This machine has no display. Run this on yours, and open http://localhost:9377/:\n  \
                 ssh -L 9377:{} root@{machine}",
                socket.display()
            ))
        }
        _ => serve(args, node, has_display).await,
    }
}

/// Serves the page until Ctrl-C.
async fn serve(args: &args::Ui, node: Client, has_display: bool) -> Result<(), ExitReason> {
    let address = args.listen.unwrap_or_else(|| SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    if !address.ip().is_loopback() {
        return Err(anyhow!("--listen {address}: only a loopback address is allowed, such as 127.0.0.1").into());
    }

    let forwarder = Forwarder::bind(address).await.with_context(|| format!("cannot listen at {address}"))?;
    let url = forwarder.url();
    print(&format!("{url}\nPress Ctrl-C to stop."))?;

    // Keep the directory with the browser's start file while the page is served. Ignore a failure to start the browser,
    // because the user can still open the printed URL.
    let _directory = if has_display && args.listen.is_none() { open_browser(&url).ok() } else { None };

    forwarder.serve(node).await.map_err(|error| anyhow::Error::new(error).into())
}

/// Opens a URL that contains a secret in the browser. All users of this machine can see the browser's arguments, so it
/// only gets the path of a private file that redirects to the URL. Returns the directory of that file.
fn open_browser(url: &str) -> std::io::Result<PrivateDirectory> {
    // Prefer the home directory, because browsers from a snap cannot read /tmp.
    let home = environment("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
    let directory = home
        .and_then(|home| PrivateDirectory::new(&home).ok())
        .map_or_else(|| PrivateDirectory::new(&std::env::temp_dir()), Ok)?;

    let file = directory.0.join("open.html");
    let mut opened = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file)?;
    write!(opened, "<!doctype html><title>scrimp</title><meta http-equiv=refresh content=\"0; url={url}\">")?;

    let browser = environment("BROWSER").unwrap_or_else(|| "xdg-open".to_owned());
    let mut browser = Command::new(browser);
    browser.arg(file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    Ok(directory)
}

/// An SSH tunnel from two sockets in a private directory to the read-only admin sockets on another machine.
struct Tunnel {
    ssh: Child,
    host: String,
    nodes: Vec<Client>,
    /// The directory with the local sockets, which is removed when the tunnel is dropped.
    _directory: PrivateDirectory,
}

/// A directory that only this user can enter. Removed on drop.
struct PrivateDirectory(PathBuf);

impl Drop for PrivateDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl PrivateDirectory {
    fn new(parent: &Path) -> std::io::Result<Self> {
        let path = parent.join(format!("scrimp-ui-{:016x}", fastrand::u64(..)));
        // Creating fails if the path exists, so a directory that another user has prepared is never used.
        std::fs::DirBuilder::new().mode(0o700).create(&path).map(|()| Self(path))
    }
}

impl Tunnel {
    fn open(host: &str, role: Option<Role>) -> anyhow::Result<Self> {
        if host.starts_with('-') {
            return Err(anyhow!("{host} is not the name of a machine"));
        }

        let directory =
            PrivateDirectory::new(&std::env::temp_dir()).context("cannot create a directory for the connection")?;
        let roles = role.map_or_else(|| vec![Role::Balancer, Role::Backend], |role| vec![role]);
        let mut ssh = Command::new("ssh");
        ssh.args(["-N", "-T", "-o", "ExitOnForwardFailure=yes"]);

        let mut nodes = Vec::new();
        for role in roles {
            let Some(AdminAddr::Unix(remote)) = scrimp_config::admin_socket(role).read_only() else { continue };
            let local = directory.0.join(role.as_str());

            let mut route = OsString::from(&local);
            route.push(":");
            route.push(remote);
            ssh.arg("-L").arg(route);
            nodes.push(Client::new(AdminAddr::Unix(local), None));
        }

        // Silence ssh's messages about a missing remote socket. They are expected: both the balancer's and the
        // backend's admin socket are forwarded, but a machine usually runs only one of the two.
        let ssh = ssh.args(["-o", "LogLevel=ERROR"]).arg(host).stdin(Stdio::null()).kill_on_drop(true).spawn();
        let ssh = ssh.context("cannot run ssh")?;

        Ok(Self { ssh, host: host.to_owned(), nodes, _directory: directory })
    }

    /// Waits until the tunnel is open, and returns a node that responds, preferably the balancer.
    async fn node(&mut self) -> anyhow::Result<Client> {
        loop {
            if let Some(status) = self.ssh.try_wait()? {
                return Err(anyhow!("ssh to {} failed ({status})", self.host));
            }

            let is_open =
                self.nodes.iter().all(|node| matches!(node.address(), AdminAddr::Unix(path) if path.exists()));
            if is_open {
                for node in &self.nodes {
                    if node.fetch("/healthz").await.is_ok() {
                        return Ok(node.clone());
                    }
                }
                return Err(anyhow!(
                    "no node responds on {}: does scrimp run there, and may this user use its socket?",
                    self.host
                ));
            }

            sleep(POLL_INTERVAL).await;
        }
    }
}
