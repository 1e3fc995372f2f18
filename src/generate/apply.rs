//! Applies a new generated configuration: writes the file, has nginx or HAProxy check it, and reloads that program.
//!
//! If any step fails, the old file is restored, byte for byte. There is one exception: if the new file passes its check
//! but the program is not running, the new file stays, and the program loads it when it starts.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::Failure;
use scrimp_model::name::Port;
use scrimp_report::GenerateCounters;
use scrimp_sys::procfs;

use super::nginx::{self, Block};
use super::program::{self, ProgramError, shorten};
use super::reload_guard::Marker;
use super::target::Target;
use super::workers::{Program, Workers};
use super::{Config, Error, TemplateSource, haproxy, include};

/// Placeholder in `lb.generate.check` for the path of the new file before it replaces the old one.
const CANDIDATE: &str = "{candidate}";

/// How long HAProxy's old process still accepts clients after a reload: the `grace` of the built-in template, and a
/// margin.
const HAPROXY_GRACE: Duration = Duration::from_millis(1100);

/// The result of applying a configuration successfully.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing was written or reloaded, because the same configuration is already in use.
    Unchanged,
    /// The new configuration is in use.
    Applied,
}

/// Applies configurations to one file, with the commands that check it and reload the program that uses it.
#[derive(Debug)]
pub struct Apply {
    target: Target,
    check: Vec<String>,
    /// The command that reloads the configuration. Without one, HAProxy gets a signal.
    reload: Option<Vec<String>>,
    template: TemplateSource,
    program: Program,
    counters: Arc<GenerateCounters>,
    /// Whether the file on disk is known to be the configuration that is running.
    in_use: bool,
    /// Whether an earlier check has confirmed that nginx's configuration includes the generated file.
    is_loaded: bool,
    /// Whether this process has run the check command with the generated file at its final path. That check also finds
    /// the `server` blocks that nginx ignores because of a duplicate name.
    is_checked: bool,
    /// Warnings about the active configuration, such as servers that nginx ignores.
    warnings: Vec<Failure>,
    /// How long the last check took.
    check_time: Duration,
    /// The worker processes of nginx or HAProxy when the generated file was last applied or checked. `None` if this
    /// process could see none.
    workers: Option<Workers>,
    /// Ports that were already in use before the generated file listened on them, possibly by the user's own nginx
    /// configuration. On these ports a duplicate server name fails the configuration check, so that the generated file
    /// cannot take over one of the user's sites.
    pub(crate) foreign_ports: BTreeSet<Port>,
}

impl Apply {
    /// Chooses the check and reload commands, and validates the target's path. Changes no file.
    ///
    /// # Errors
    /// If `lb.generate.target` cannot be used.
    pub fn new(config: &Config, counters: Arc<GenerateCounters>) -> Result<Self, Error> {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<String>>();
        let (check, reload) = match config.template {
            TemplateSource::Nginx | TemplateSource::NginxStream => {
                (words(&["nginx", "-t"]), Some(words(&["nginx", "-s", "reload"])))
            }
            TemplateSource::Haproxy => (words(&["haproxy", "-c", "-f", haproxy::MAIN_FILE, "-f", CANDIDATE]), None),
            TemplateSource::File(_) => (Vec::new(), Some(Vec::new())),
        };

        if config.template == TemplateSource::Haproxy && config.target == Path::new(haproxy::MAIN_FILE) {
            return Err(Error::Target(Failure::new(
                format!(
                    "lb.generate.target {} is your own file, with the settings for the whole program",
                    haproxy::MAIN_FILE
                ),
                "use /etc/haproxy/scrimp.cfg, which HAProxy loads alongside it",
            )));
        }

        Ok(Self {
            target: Target::new(&config.target)?,
            check: config.check.clone().unwrap_or(check),
            reload: config.reload.clone().or(reload),
            template: config.template.clone(),
            program: Program::of(config),
            counters,
            in_use: true,
            is_loaded: false,
            is_checked: false,
            warnings: Vec::new(),
            check_time: Duration::ZERO,
            workers: None,
            foreign_ports: BTreeSet::new(),
        })
    }

    /// Returns the nginx block (`http` or `stream`) in which the generated file must be included. `None` unless a
    /// built-in nginx template is in use.
    fn block(&self) -> Option<Block> {
        match self.template {
            TemplateSource::Nginx => Some(Block::Http),
            TemplateSource::NginxStream => Some(Block::Stream),
            TemplateSource::Haproxy | TemplateSource::File(_) => None,
        }
    }

    /// Returns the program, such as nginx or HAProxy, that loads the generated file.
    pub(crate) fn program(&self) -> &Program {
        &self.program
    }

    /// Returns warnings about the active configuration, such as servers that nginx ignores.
    #[must_use]
    pub fn warnings(&self) -> &[Failure] {
        &self.warnings
    }

    /// Returns whether an earlier scrimp process has left a generated file that is not empty.
    #[must_use]
    pub fn has_file(&self) -> bool {
        matches!(self.target.read(), Ok(Some(bytes)) if !bytes.is_empty())
    }

    /// Makes the next call of [`Apply::apply`] reload even if the file does not change. Use this when the running
    /// configuration may differ from the file.
    pub fn force_reload(&mut self) {
        self.in_use = false;
    }

    /// Whether the next call of [`Apply::apply`] reloads even if the file does not change.
    pub(crate) fn must_reload(&self) -> bool {
        !self.in_use
    }

    /// Sets whether the configurations that follow contain secrets. If so, other users cannot read the file.
    pub fn set_private(&mut self, is_private: bool) {
        self.target.is_private = is_private;
    }

    /// Restores the old file if an earlier run crashed while it replaced the file, and removes that run's temporary
    /// files. [`Apply::apply`] does this too.
    ///
    /// # Errors
    /// If the old file cannot be restored.
    pub async fn recover(&mut self) -> Result<(), Error> {
        let _lock = self.lock().await?;
        self.recover_locked().await
    }

    /// Locks the directory of the generated file, because during an upgrade the old and the new process both write that
    /// file.
    async fn lock(&self) -> Result<File, Error> {
        self.on_target(Target::lock).await
    }

    /// Runs a file operation on a blocking thread.
    async fn on_target<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Target) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let target = self.target.clone();
        blocking(move || work(&target)).await
    }

    async fn recover_locked(&mut self) -> Result<(), Error> {
        let was_interrupted = self.on_target(Target::recover).await?;
        if was_interrupted {
            // After a crash it is unknown whether the old or the new file is loaded, so force a reload.
            self.in_use = false;
            tracing::warn!(
                file = %self.target.path.display(),
                "an earlier replacement of the file was interrupted: the last good file is restored"
            );
        }
        Ok(())
    }

    /// Checks a new configuration together with nginx's current one, without applying it.
    ///
    /// # Errors
    /// If nginx would refuse it, or would not load the file. The error says what to do.
    pub async fn check(&self, text: &str) -> Result<(), Error> {
        self.check_alone(text).await?;

        if self.template == TemplateSource::Haproxy {
            haproxy::check_is_loaded(&self.target.path).map_err(Error::Check)?;
        }

        if let Some(dump) = self.dump().await {
            include::check_include(&dump, &self.target.path, self.block()).map_err(Error::Check)?;
            if let Some(file) = include::conflicting_default_server(&dump, &self.target.path, text) {
                return Err(Error::Check(Failure::new(
                    format!("{file} already is the default server of a port that scrimp needs"),
                    "remove that file, or remove default_server from its listen lines",
                )));
            }
        }

        if !self.checks_candidate() {
            return self.run_check(&self.target.path).await.map(|_| ());
        }

        let _lock = self.lock().await?;
        self.stage(text).await?;
        let outcome = self.run_check(&self.target.candidate).await;
        self.on_target(Target::discard).await?;
        outcome.map(|_| ())
    }

    /// Returns the text of the generated file on disk, or `None` if it is missing or unreadable.
    pub(crate) async fn current_text(&self) -> Option<String> {
        let bytes = self.on_target(Target::read).await.ok()??;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns those of the TCP `ports` that are in use although the generated file on disk does not listen on them.
    /// While nginx or HAProxy `is_down`, that file is ignored, because it cannot be the reason why a port is in use.
    pub(crate) async fn ports_in_use(&self, mut ports: BTreeSet<Port>, is_down: bool) -> BTreeSet<Port> {
        if ports.is_empty() {
            return ports;
        }

        let current = if is_down { String::new() } else { self.current_text().await.unwrap_or_default() };
        let is_ours =
            |port: Port| haproxy::opens(&current, port.get()) || include::has_server_on(&port.to_string(), &current);
        ports.retain(|port| !is_ours(*port) && is_in_use(*port));
        ports
    }

    /// Returns one of the TCP `ports` that is in use, and that the generated file cannot share. Only an nginx that has
    /// a port at all addresses can share it. Returns `None` if the program may run elsewhere, as in a container.
    pub(crate) async fn taken_port(&self, ports: BTreeSet<Port>) -> Option<Port> {
        let in_use = self.ports_in_use(ports, false).await;
        let first = *in_use.first()?;

        if self.template == TemplateSource::Haproxy {
            return program_of(&self.check).filter(|program| has_name(program, "haproxy")).map(|_| first);
        }

        let dump = self.dump().await?;
        in_use.into_iter().find(|port| !include::has_wildcard_server_on(&port.to_string(), &dump))
    }

    /// Runs the configuration checks on the generated file on disk, if there is one.
    ///
    /// # Errors
    /// If nginx or HAProxy would refuse it.
    pub(crate) async fn check_current_file(&self) -> Result<(), Error> {
        let _lock = self.lock().await?;
        let Some(text) = self.current_text().await else { return Ok(()) };
        self.check_alone(&text).await?;
        self.run_check(&self.target.path).await.map(|_| ())
    }

    /// Writes, checks and loads a new configuration. Does not reload if the same text is already active.
    ///
    /// # Errors
    /// If the write, the check or the reload fails. The old file is then restored, except after [`Error::NotRunning`].
    pub async fn apply(&mut self, text: &str) -> Result<Outcome, Error> {
        let _lock = self.lock().await?;
        // The previous call may have failed to roll back to the old configuration file, so complete that rollback
        // first.
        self.recover_locked().await?;

        let old = self.on_target(Target::read).await?;
        if old.as_deref() == Some(text.as_bytes()) {
            // The file is unchanged, but nginx or HAProxy may have failed to start at boot. If none of its workers is
            // visible and the file was not checked yet, reload anyway, because only a reload reveals whether it runs.
            let is_state_known = self.is_checked || self.current_workers().is_some() || !self.has_known_program();
            if self.in_use && is_state_known {
                return self.check_again().await.map(|()| Outcome::Unchanged);
            }

            self.in_use = false;
            self.check_in_place().await?;
            self.reload(text).await?;
            self.commit().await?;
        } else if let Err(error) = self.replace(text, old.is_some()).await {
            // The previous configuration, which is back on disk now, may have the same error, so it must be checked
            // again.
            self.is_checked = false;
            return Err(error);
        }

        self.in_use = true;
        // If nginx or HAProxy has no visible worker processes, it has stopped since its reload. Keep the earlier list
        // of workers in that case, so that `check_again` notices their absence and reports it.
        self.workers = self.current_workers().or_else(|| self.workers.take());
        Ok(Outcome::Applied)
    }

    /// Whether nginx or HAProxy has stopped since scrimp last saw its workers.
    pub(crate) fn has_stopped(&self) -> bool {
        self.workers.is_some() && self.current_workers().is_none()
    }

    /// Checks that the program still runs. Also checks the configuration in use if it is unchecked or has warnings, or
    /// if someone else has reloaded the program.
    async fn check_again(&mut self) -> Result<(), Error> {
        let workers = self.current_workers();
        if workers.is_none() && self.workers.is_some() {
            return Err(self.not_running());
        }

        let is_reloaded = workers != self.workers;
        if self.is_checked && self.warnings.is_empty() && !is_reloaded {
            return Ok(());
        }

        self.is_checked = true;
        self.is_loaded &= !is_reloaded;
        match self.run_check(&self.target.path).await {
            Ok(output) => self.check_is_loaded(&output).await?,
            Err(error) => {
                self.warnings =
                    vec![format!("{} runs, but would not start again: {error}", self.program.name()).into()];
            }
        }

        self.workers = workers;
        Ok(())
    }

    /// Runs the checks of [`Apply::apply`] on `text`, and restores the old file. Loads nothing.
    ///
    /// # Errors
    /// If the write or a check fails.
    pub(crate) async fn try_out(&mut self, text: &str) -> Result<(), Error> {
        let _lock = self.lock().await?;
        self.recover_locked().await?;
        self.check_alone(text).await?;

        self.stage(text).await?;
        if let Err(error) = self.check_candidate().await {
            self.on_target(Target::discard).await?;
            return Err(error);
        }

        let swap_in = |target: &Target| {
            let existed = target.read()?.is_some();
            target.swap_in()?;
            Ok(existed)
        };
        let existed = self.on_target(swap_in).await?;

        let checked = self.check_in_place().await;
        self.on_target(move |target| target.restore(existed)).await?;
        checked
    }

    /// Checks `text`, replaces the generated file with it, and reloads nginx or HAProxy: steps 4 to 6 in the crate's
    /// documentation. `existed` says whether there is an old file.
    async fn replace(&mut self, text: &str, existed: bool) -> Result<(), Error> {
        // Step 4: check the new file while the old one is still in place.
        self.stage(text).await?;
        let checked = match self.check_alone(text).await {
            Ok(()) => self.check_candidate().await,
            error => error,
        };
        if let Err(error) = checked {
            return Err(self.reject(text, error).await);
        }

        // Step 5: swap the files, and check the new one as part of the whole configuration.
        self.on_target(Target::swap_in).await?;
        self.counters.writes.inc();
        if let Err(error) = self.check_in_place().await {
            return Err(self.undo(text, existed, error).await);
        }

        // Step 6: reload. If the program is not running, keep the new file for its next start.
        match self.reload(text).await {
            Ok(()) => self.commit().await,
            Err(error @ Error::NotRunning(_)) => self.commit().await.and(Err(error)),
            Err(error) => Err(self.undo(text, existed, error).await),
        }
    }

    /// Rolls back to the old file after `error`. Returns the error to report.
    async fn undo(&self, text: &str, existed: bool, error: Error) -> Error {
        match self.on_target(move |target| target.restore(existed)).await {
            Ok(()) => self.reject(text, error).await,
            Err(second) => Error::Target(format!("{error}; restoring the old file failed as well: {second}").into()),
        }
    }

    /// Saves the rejected configuration for inspection, and returns `error`.
    async fn reject(&self, text: &str, error: Error) -> Error {
        let text = text.to_owned();
        let save = move |target: &Target| {
            target.reject(&text);
            Ok(())
        };

        // Ignore a failure to save: `error` is the one to report.
        let _ = self.on_target(save).await;
        error
    }

    async fn stage(&self, text: &str) -> Result<(), Error> {
        let text = text.to_owned();
        self.on_target(move |target| target.stage(&text)).await
    }

    async fn commit(&self) -> Result<(), Error> {
        self.on_target(Target::commit).await
    }

    /// Runs the checks that need no file on disk. With a built-in nginx template and nginx itself as the check command,
    /// nginx checks `text` without the rest of its configuration. With HAProxy, its other files must not use the same
    /// ports as `text`. In all other cases this does nothing.
    pub(crate) async fn check_alone(&self, text: &str) -> Result<(), Error> {
        if self.template == TemplateSource::Haproxy
            && let Some((place, port)) = haproxy::conflicting_port(&self.check, &self.target.path, text)
        {
            return Err(Error::Check(Failure::new(
                format!(
                    "{place} opens port {port}, which scrimp needs, and HAProxy would divide the connections between both"
                ),
                "remove that line, or let lb.allow refuse the port",
            )));
        }

        match (self.block(), self.check.first()) {
            (Some(block), Some(program)) if is_nginx(program) => {
                nginx::check_alone(program, block, text, &self.target.path)
                    .await
                    .map_err(|error| Error::Check(self.explain(&error)))
            }
            _ => Ok(()),
        }
    }

    /// Whether the check command has the placeholder `{candidate}`, so that it can check a file that is not in place
    /// yet.
    fn checks_candidate(&self) -> bool {
        self.check.iter().any(|word| word.contains(CANDIDATE))
    }

    /// Runs the check command on the new configuration file before it replaces the old one. Does nothing unless the
    /// command has the placeholder `{candidate}` for that file's path.
    async fn check_candidate(&self) -> Result<(), Error> {
        if self.checks_candidate() {
            return self.run_check(&self.target.candidate).await.map(|_| ());
        }
        Ok(())
    }

    /// Runs the check command after the new file has replaced the old one, and checks that nginx loads the file at all.
    async fn check_in_place(&mut self) -> Result<(), Error> {
        self.is_checked = true;
        let began = Instant::now();
        let output = self.run_check(&self.target.path).await?;
        self.check_time = began.elapsed();

        self.check_is_loaded(&output).await
    }

    /// Checks that nginx's configuration includes the file, unless that is already confirmed. Also searches `output`,
    /// from the check command, for servers that nginx ignores because of a duplicate name. These become warnings, or an
    /// error on one of the `foreign_ports`.
    async fn check_is_loaded(&mut self, output: &str) -> Result<(), Error> {
        for port in self.foreign_ports.iter().filter(|port| nginx::ignores_name_on(output, **port)) {
            if include::has_server_on(&port.to_string(), &self.current_text().await.unwrap_or_default()) {
                return Err(Error::Check(
                    format!("your own configuration serves one of the domains on port {port}").into(),
                ));
            }
        }

        let ignored = nginx::ignored_names(output);
        self.warnings.clear();
        let needs_dump = !self.is_loaded || !ignored.is_empty();
        if needs_dump && let Some(dump) = self.dump().await {
            include::check_is_loaded(&dump, &self.target.path, self.block()).map_err(Error::Check)?;
            self.warnings = ignored.iter().map(|name| include::conflicting_servers(&dump, name)).collect();
        }

        self.is_loaded = true;
        Ok(())
    }

    /// Returns nginx's whole configuration, as `nginx -T` prints it.
    ///
    /// Returns `None` if the check command is not `nginx -t`, optionally with `sudo`. An nginx in a container, for
    /// example, has other paths than this machine, so its configuration would be misleading.
    async fn dump(&self) -> Option<String> {
        let is_test = |word: &String| word == "-t";
        let program = program_of(&self.check)?;
        if !is_nginx(program) || !self.check.iter().any(is_test) {
            return None;
        }

        let dump_option = |word: &String| if is_test(word) { "-T".to_owned() } else { word.clone() };
        let words: Vec<String> = self.check.iter().map(dump_option).collect();
        program::output(&words).await.ok().filter(|dump| dump.len() < program::KEPT_BYTES_MAX)
    }

    /// Runs the check command. Returns its output, which can have warnings.
    async fn run_check(&self, candidate: &Path) -> Result<String, Error> {
        let candidate = candidate.to_string_lossy();
        let words: Vec<String> = self.check.iter().map(|word| word.replace(CANDIDATE, &candidate)).collect();
        program::run(&words).await.map_err(|error| Error::Check(self.explain(&error)))
    }

    /// Makes nginx or HAProxy load the file, whose content is `text`. If this process can see its worker processes, waits
    /// until new ones have taken over from them.
    async fn reload(&mut self, text: &str) -> Result<(), Error> {
        // Until the reload has succeeded, it is unknown which configuration is running. `apply` sets `in_use` on
        // success.
        self.in_use = false;

        let marker = Marker::announce_reload(&self.target.path, text).await;
        let mut workers = self.current_workers();
        match &self.reload {
            Some(words) => program::run(words).await.map(|_| ()).map_err(|error| self.reload_error(&error))?,
            None => haproxy::reload(&self.target.path)?,
        }

        if let Some(workers) = &mut workers {
            workers.wait_for_new(self.check_time).await.map_err(Error::Reload)?;
        }
        self.counters.reloads.inc();
        if let Some(workers) = workers {
            workers.wait_until_old().await;
            if self.template == TemplateSource::Haproxy {
                tokio::time::sleep(HAPROXY_GRACE).await;
                workers.check_are_replaced().map_err(Error::Reload)?;
            }
        } else if let Some(marker) = marker {
            marker.outlast_reload().await;
        }
        Ok(())
    }

    /// Returns the current worker processes of nginx or HAProxy, if they are visible here.
    ///
    /// `nginx -s reload` succeeds as soon as the signal is sent. Only new worker processes prove that the new
    /// configuration was loaded.
    fn current_workers(&self) -> Option<Workers> {
        if self.has_known_program() { Workers::running(&self.program) } else { None }
    }

    /// Whether the program that loads the file is known, so that its workers can be recognized.
    fn has_known_program(&self) -> bool {
        match self.template {
            TemplateSource::Nginx | TemplateSource::NginxStream => {
                self.reload.iter().flatten().any(|word| is_nginx(word))
            }
            TemplateSource::Haproxy => true,
            TemplateSource::File(_) => false,
        }
    }

    fn reload_error(&self, error: &ProgramError) -> Error {
        match error {
            ProgramError::Failed { output, .. } if nginx::is_not_running(output) => self.not_running(),
            other => Error::Reload(self.explain(other)),
        }
    }

    fn not_running(&self) -> Error {
        let name = self.program.name();
        let fix = format!("start it (systemctl start {}), and it will load the newest file", name.to_lowercase());
        Error::NotRunning(Failure::new(format!("{name} is not running"), fix))
    }

    /// Converts the error of a command into a message, with a suggested fix if one is known.
    fn explain(&self, error: &ProgramError) -> Failure {
        let is_haproxy = matches!(self.program, Program::Haproxy(_));
        let (message, fix) = match error {
            ProgramError::Failed { command, status, output } => {
                let output = if is_haproxy { haproxy::shorten(output) } else { nginx::shorten(output) };
                let fix = if is_haproxy { haproxy::fix(&output) } else { nginx::fix(&output, &self.target.path) };
                (ProgramError::Failed { command: command.clone(), status: *status, output }.to_string(), fix)
            }
            ProgramError::Missing(program) => (error.to_string(), Some(install_fix(program))),
            _ => (error.to_string(), None),
        };

        match fix {
            Some(fix) => Failure::new(shorten(&message), fix),
            None => shorten(&message).into(),
        }
    }
}

/// Returns the suggested fix for a check or reload command whose `program` does not exist.
fn install_fix(program: &str) -> &'static str {
    if is_nginx(program) {
        "nginx is not installed: apt-get install nginx (and libnginx-mod-stream for TCP and UDP applications)"
    } else if program == "haproxy" {
        "HAProxy is not installed: apt-get install haproxy"
    } else {
        "install it, or correct lb.generate.check and lb.generate.reload"
    }
}

/// Whether any program listens on the TCP port, on IPv4 or IPv6.
fn is_in_use(port: Port) -> bool {
    let is_in_use = |ip| match TcpListener::bind((ip, port.get())).map_err(|error| error.kind()) {
        Err(ErrorKind::AddrInUse) => true,
        // This process may not be permitted to bind ports below 1024, so look for a listener in `/proc` instead.
        Err(ErrorKind::PermissionDenied) => procfs::tcp_listeners(port.get()).is_ok_and(|found| !found.is_empty()),
        Ok(_) | Err(_) => false,
    };
    is_in_use(IpAddr::from(Ipv4Addr::UNSPECIFIED)) || is_in_use(Ipv6Addr::UNSPECIFIED.into())
}

/// Returns the nginx of this machine that checks the file of `config`. Returns `None` if another program does, such as
/// `docker`.
pub(super) fn nginx_program(config: &Config) -> Option<&str> {
    let Some(check) = &config.check else { return (config.template == TemplateSource::Nginx).then_some("nginx") };
    program_of(check).filter(|program| is_nginx(program))
}

/// Returns the words that run the nginx of the check command, such as `docker exec web nginx`.
pub(super) fn nginx_command(config: &Config) -> Option<Vec<String>> {
    if let Some(program) = nginx_program(config) {
        return Some(vec![program.to_owned()]);
    }

    let check = config.check.as_deref()?;
    let end = check.iter().rposition(|word| is_nginx(word))?;
    let (command, options) = check.split_at(end + 1);
    options.iter().any(|word| word == "-t").then(|| command.to_vec())
}

/// Returns the program that a command runs, with or without `sudo`.
fn program_of(command: &[String]) -> Option<&str> {
    command.iter().map(String::as_str).find(|word| *word != "sudo" && *word != "-n")
}

fn is_nginx(program: &str) -> bool {
    has_name(program, "nginx")
}

fn has_name(program: &str, name: &str) -> bool {
    Path::new(program).file_name().is_some_and(|own| own == name)
}

/// Runs blocking I/O or CPU-heavy work on a separate thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(Error::Target(error.to_string().into())))
}
