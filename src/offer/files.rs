//! Runs a file server for each application with `files`.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use futures_util::future::join_all;
use scrimp_config::{AppConfig, FilesConfig};
use scrimp_files::{Server, Site};
use scrimp_model::Failure;
use scrimp_model::app::{App, Rule};
use scrimp_model::name::{PathPrefix, Port};
use scrimp_sys::inherited::PassedSocket;

/// The file servers of one configuration. Consecutive configurations share the server at an address, and it stops when
/// the last of them is dropped.
#[derive(Debug, Default)]
pub struct FileServers {
    servers: HashMap<SocketAddr, (Arc<Server>, Arc<Site>)>,
}

impl FileServers {
    /// Returns the servers for `apps`, whose `auto` ports must already be chosen. Starts the servers at new addresses.
    /// Existing servers change only in [`Self::replace`], so dropping the result undoes everything.
    ///
    /// # Errors
    /// If a port cannot be opened. The message reports the application, and suggests a fix.
    pub fn next(&self, apps: &[AppConfig]) -> Result<Self, Failure> {
        let mut servers = HashMap::new();
        for config in apps {
            let (Some(files), Some(address)) = (&config.files, address(config)) else { continue };
            let site = Arc::new(site(&config.app, files));

            // If two applications have the same address, only the first reuses the server, and the second fails to
            // bind.
            let server = match self.servers.get(&address) {
                Some((server, _)) if !servers.contains_key(&address) => Arc::clone(server),
                _ => Arc::new(Server::start(address, Arc::clone(&site)).map_err(|error| {
                    let name = &config.app.name;
                    format!("application {name} cannot listen at {address} for its files: {error}: use another port, or auto")
                })?),
            };
            servers.insert(address, (server, site));
        }
        Ok(Self { servers })
    }

    /// Prepares for a deploy: until [`Self::replace`], the file servers of the `running` applications fall back to the
    /// directories in `next` for files that they lack. Skips an application if only the new settings would protect the
    /// new files.
    pub fn announce(&self, running: &[AppConfig], next: &[AppConfig]) {
        for old in running {
            let Some((server, current)) = address(old).and_then(|address| self.servers.get(&address)) else { continue };

            let mut changed = next.iter().map(|new| &new.app).filter(|new| !is_among(new, running));
            let is_safe = !changed.any(|new| withdraws_files(&old.app, new));

            let successor = next.iter().find(|new| is_safe && new.app.name == old.app.name);
            let next = successor.and_then(|new| Some(Arc::new(site(&new.app, new.files.as_ref()?))));
            server.set_site(Arc::new(Site { next, ..Site::clone(current) }));
        }
    }

    /// Switches to the file servers that [`Self::next`] has prepared, and stops the current ones that are not among
    /// them.
    pub fn replace(&mut self, next: Self) {
        for (server, site) in next.servers.values() {
            server.set_site(Arc::clone(site));
        }
        *self = next;
    }

    /// Starts servers for `apps` at new addresses, alongside the running ones.
    ///
    /// # Errors
    /// If a port cannot be opened. No server starts in that case.
    pub fn add(&mut self, apps: &[AppConfig]) -> Result<(), Failure> {
        self.servers.extend(Self::default().next(apps)?.servers);
        Ok(())
    }

    /// Takes out the servers of `apps`. They stop when the result is dropped.
    #[must_use]
    pub fn remove(&mut self, apps: &[AppConfig]) -> Self {
        let servers = apps.iter().filter_map(address).filter_map(|address| self.servers.remove_entry(&address));
        Self { servers: servers.collect() }
    }

    /// Duplicates the listening sockets, to pass them to the new process in an upgrade.
    ///
    /// # Errors
    /// If all file descriptors are in use.
    pub fn sockets(&self) -> std::io::Result<Vec<PassedSocket>> {
        self.servers.values().map(|(server, _)| server.socket()).collect()
    }

    /// Stops the servers, and waits until they have finished their requests.
    pub async fn finish(self) {
        let finished: Vec<_> = self.servers.into_values().map(|(server, _)| server.finished()).collect();
        join_all(finished).await;
    }
}

/// Fails if an application would serve PHP scripts as static files. Refuse only a new directory for that, and
/// otherwise warn: a script in a directory that is already served may be a visitor's upload.
///
/// # Errors
/// The message reports the application and the script, and suggests a fix.
pub fn check_php<'a>(apps: impl IntoIterator<Item = &'a AppConfig>) -> Result<(), Failure> {
    for AppConfig { app, files, .. } in apps {
        let Some(files) = files else { continue };
        scrimp_health::check_php(&files.directory, app)
            .map_err(|error| format!("application {}: files: {error}", app.name))?;
    }
    Ok(())
}

/// Returns the address of an application's file server, or `None` without `files`. The default is loopback, so that
/// clients cannot bypass the balancers' rules.
pub(crate) fn address(config: &AppConfig) -> Option<SocketAddr> {
    let ip = config.address.unwrap_or_else(|| Ipv4Addr::LOCALHOST.into());
    config.files.is_some().then(|| SocketAddr::new(ip, config.app.port.get()))
}

/// Checks that this process can enter the directory of each application that serves a release of static files.
/// Otherwise a deploy would replace working pages with errors.
///
/// # Errors
/// The message reports the first application whose directory is inaccessible, and suggests a fix.
pub fn check_directories<'a>(apps: impl IntoIterator<Item = &'a AppConfig>) -> Result<(), Failure> {
    for AppConfig { app, files, .. } in apps {
        let Some(FilesConfig { directory, release: Some(_), .. }) = files else { continue };
        directory.join(".").metadata().map_err(|error| {
            let name = &app.name;
            let directory = directory.display();
            format!("application {name}: cannot enter {directory}: {error}. Create it, and let the user scrimp-backend read it")
        })?;
    }
    Ok(())
}

/// Starts a temporary file server for an application at a free loopback port, so that its new settings can be
/// health-checked before they are applied. Returns the server, which runs until it is dropped, and a copy of `config`
/// with that port. Returns `None` if the application has no `files` setting.
pub(crate) fn start_trial_server(config: &AppConfig) -> std::io::Result<Option<(Server, AppConfig)>> {
    let Some(files) = &config.files else { return Ok(None) };

    let server = Server::start((Ipv4Addr::LOCALHOST, 0).into(), Arc::new(site(&config.app, files)))?;
    let address = server.socket()?.socket.local_addr()?.as_socket();
    let Some(port) = address.and_then(|address| Port::new(address.port())) else { return Ok(None) };

    let app = App { port, ..config.app.clone() };
    Ok(Some((server, AppConfig { app, address: None, ..config.clone() })))
}

/// Whether one of `apps` equals `app` in all but its port.
fn is_among(app: &App, apps: &[AppConfig]) -> bool {
    apps.iter().any(|other| App { port: other.app.port, ..app.clone() } == other.app)
}

/// Whether the new or changed application `new` may keep a client from a URL that the file server `old` has now.
fn withdraws_files(old: &App, new: &App) -> bool {
    if new.name != old.name {
        let takes_route = new.paths.iter().any(|path| old.paths.iter().any(|own| own.covers(path.as_str())));
        return takes_route && !is_public(new);
    }

    let keeps_domains = old.domains.iter().all(|domain| new.domains.contains(domain));
    let keeps_hosts = keeps_domains && new.domains.is_empty() == old.domains.is_empty();
    let keeps_route = keeps_hosts && new.listen == old.listen && new.paths == old.paths;
    !keeps_route || !is_public(new)
}

/// Whether any client may get each file of the application.
fn is_public(app: &App) -> bool {
    let hides = |rule: &Rule| rule.protects() || rule.respond.is_some() || rule.redirect.is_some();
    !app.is_internal() && !app.settings.all_rules().any(hides)
}

fn site(app: &App, files: &FilesConfig) -> Site {
    let prefix = |path: &PathPrefix| path.as_str().trim_end_matches('/').to_owned();
    let stripped_paths = if app.settings.strip_path { &app.paths[..] } else { &[] };

    Site {
        directory: files.directory.clone(),
        fallback: files.fallback.clone(),
        stripped: stripped_paths.iter().map(prefix).collect(),
        settings: Arc::clone(&app.settings),
        next: None,
        log: Arc::default(),
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::{Clients, Protocol};
    use scrimp_model::name::HTTP_PORT;

    use super::*;

    fn app(name: &str, path: &str, domains: &[&str]) -> App {
        let mut app = App::new(name.parse().unwrap(), Protocol::Http, HTTP_PORT, HTTP_PORT);
        app.paths = vec![path.parse().unwrap()];
        app.domains = domains.iter().map(|domain| domain.parse().unwrap()).collect();
        app
    }

    fn protected(mut app: App) -> App {
        app.settings_mut().root.clients = Some(Clients::none());
        app
    }

    #[test]
    fn new_files_are_never_served_early_at_a_url_that_the_deploy_closes() {
        let old = app("assets", "/static", &["a.test"]);
        for (new, expected) in [
            (app("assets", "/static", &["a.test", "b.test"]), false),
            (protected(app("shop", "/", &["a.test"])), false),
            (protected(old.clone()), true),
            (app("assets", "/static", &["b.test"]), true),
            (app("assets", "/static/public", &["a.test"]), true),
            (App { listen: Port::new(8080).unwrap(), ..old.clone() }, true),
            (protected(app("reports", "/static/reports", &["a.test"])), true),
        ] {
            assert_eq!(withdraws_files(&old, &new), expected, "{new:?}");
        }
    }
}
