//! Keeps a reload from losing a request on a kept connection.
//!
//! The old process of a reload closes its idle connections at once, although a client may just be sending a request. The
//! built-in templates have *guards* against that: `grace` for HAProxy, and `keepalive_min_timeout` for nginx 1.27.4 or
//! later. An older nginx has no such setting. So its file ends each connection with the next response while a
//! [`Marker`] exists, and scrimp creates the marker a second before it reloads. That misses a client which is silent
//! for longer, and one that asks an `h2` or `h2c` application over HTTP/1.1 only for paths with `%` or `//`.
//!
//! A guard works only once it is loaded. So a running file that lacks nothing but its guards stays, until a reload is
//! needed for another reason.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use scrimp_pools::pool::Pools;
use scrimp_sys::procfs;
use tracing::warn;

use crate::managed::AcmeCertificates;
use crate::variables::Environment;
use crate::worker_user::runs_in_container;
use crate::{Config, Run, TemplateSource, apply, include, target};

/// How long clients have to leave their kept connections before a reload.
const NOTICE: Duration = Duration::from_secs(1);

/// The permission bit that lets all users look up a name in a directory.
const WORLD_SEARCHABLE: u32 = 0o001;

/// The runtime directory of the service, which all users can enter.
const RUNTIME_DIRECTORY: &str = "/run/scrimp-lb";

/// Returns the path of the marker. It is next to the generated file if all users can look for it there. Otherwise
/// nginx's workers would miss it, and log an error for each request.
pub(crate) fn marker_path(config: &Config) -> PathBuf {
    let is_searchable = |directory: &Path| {
        fs::metadata(directory).is_ok_and(|found| found.permissions().mode() & WORLD_SEARCHABLE != 0)
    };

    // A container has its own directories above the one that is mounted.
    let depth = if runs_in_container(config) { 1 } else { usize::MAX };
    let [beside, in_runtime_directory] = marker_paths(&config.target);
    if beside.ancestors().skip(1).take(depth).all(is_searchable) { beside } else { in_runtime_directory }
}

/// Returns both places at which the marker of the generated file `target` can be.
pub(crate) fn marker_paths(target: &Path) -> [PathBuf; 2] {
    let beside = target::absolute_sibling(target, "reloading");
    let in_runtime_directory = Path::new(RUNTIME_DIRECTORY).join(beside.file_name().unwrap_or_default());
    [beside, in_runtime_directory]
}

/// Logs a warning if nginx runs in a container that cannot see the marker.
pub(crate) fn warn_if_marker_is_hidden(config: &Config) {
    let is_nginx_in_container = config.template == TemplateSource::Nginx && runs_in_container(config);
    if is_nginx_in_container && marker_path(config).starts_with(RUNTIME_DIRECTORY) {
        warn!(
            "nginx's workers cannot enter the directory of {}, so a reload can cut kept connections. What to do: run \
             `chmod o+x` on that directory, or use nginx 1.27.4 or later",
            config.target.display()
        );
    }
}

/// The file that tells nginx to keep no connection. It is removed when this value is dropped.
#[derive(Debug)]
pub(crate) struct Marker {
    path: PathBuf,
    /// Whether nginx had clients when the file was created.
    has_clients: bool,
}

impl Marker {
    /// Creates the marker of `target`, and gives nginx's clients time to leave. Does nothing unless the configuration
    /// `text` looks for the marker.
    pub(crate) async fn announce_reload(target: &Path, text: &str) -> Option<Self> {
        let is_used = |path: &PathBuf| path.to_str().is_some_and(|path| text.contains(path));
        let path = marker_paths(target).into_iter().find(is_used)?;

        let ports = include::listen_ports(text);
        let create = move || {
            if let Err(error) = create_marker(&path) {
                warn!("cannot create {}, so this reload can cut kept connections: {error}", path.display());
                return Ok(None);
            }
            Ok(Some(Self { path, has_clients: procfs::has_tcp_client(&ports) }))
        };
        let marker = apply::blocking(create).await.ok()??;

        if marker.has_clients {
            tokio::time::sleep(NOTICE).await;
        }
        Some(marker)
    }

    /// Keeps the marker for as long as a reload usually takes. Use it if nginx's workers cannot be watched, because a
    /// reload command returns before they stop.
    pub(crate) async fn outlast_reload(self) {
        if self.has_clients {
            tokio::time::sleep(NOTICE).await;
        }
    }
}

/// Creates the file. Without a service manager, the runtime directory must be created first.
fn create_marker(path: &Path) -> io::Result<()> {
    if path.starts_with(RUNTIME_DIRECTORY) && fs::create_dir(RUNTIME_DIRECTORY).is_ok() {
        fs::set_permissions(RUNTIME_DIRECTORY, Permissions::from_mode(0o755))?;
    }
    File::create_new(path).map(drop)
}

impl Drop for Marker {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Run {
    /// Returns the running file if it is the one for `pools` without its guards, and need not be reloaded anyway.
    pub(crate) async fn unguarded_file(&mut self, pools: &Arc<Pools>, acme: &AcmeCertificates) -> Option<String> {
        if !std::mem::take(&mut self.may_lack_guards) || self.generator.apply.must_reload() {
            return None;
        }

        let running = self.generator.apply.current_text().await?;
        let renderer = Arc::clone(&self.generator.renderer);
        let (pools, acme, left_out) = (Arc::clone(pools), acme.clone(), self.rejected.groups());
        let render = move || {
            let environment = Environment { omits_reload_guards: true, ..renderer.environment.clone() };
            renderer.render_in(environment, &pools, &acme, &left_out)
        };

        self.may_lack_guards = apply::blocking(render).await.is_ok_and(|unguarded| unguarded.text == running);
        self.may_lack_guards.then_some(running)
    }
}
