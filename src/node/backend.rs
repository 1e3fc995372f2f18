//! Runs a backend: offers its applications while they are healthy, and drains them before it exits.

mod deploy;
mod ports;
mod takeover;
mod warnings;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use deploy::{DeployError, Deployment};
use scrimp_admin::{ReloadReply, same_except_programs};
use scrimp_config::{AppConfig, Config, Engine, Reread, check_permissions};
use scrimp_failover::probes::witness::Witness;
use scrimp_model::Failure;
use scrimp_model::app::AppState;
use scrimp_model::member::Role;
use scrimp_model::name::ProgramName;
use scrimp_offer::files::FileServers;
use scrimp_offer::offering::Offering;
use scrimp_offer::{DRAIN_TIMEOUT, containers, feedback, offering};
use scrimp_report::requests::DeployRequest;
use scrimp_report::{ConfigReport, ListReport, changes};
use scrimp_supervisor::process::{CommandError, Launcher};
use scrimp_supervisor::program::{ReadProgram, Shared};
use scrimp_supervisor::programs::{ProgramEvent, Programs};
use scrimp_sys::inherited;
use scrimp_sys::watch::SendIfNew as _;
use scrimp_sys::watch::Watched as _;
use scrimp_tunnel::{InternalClient, UseListeners, connected_balancers};
use sd_notify::NotifyState;
use takeover::offer_like_old_process;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tracing::{error, info, warn};

use super::reload::{Refusal, comparable_texts, read_again};
use super::upgrade::check::{CHECK_TIMEOUT, Offered};
use super::upgrade::{self, Executable, FINISH_TIMEOUT, OldNode, Successor, has_service_manager};
use super::{Node, NodeEvent, ReadConfig, notify_systemd, skipped};

/// How long a backend that shuts down because its only program has exited waits for the other members to learn that its
/// applications are unavailable.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time that a shutdown requests from systemd in addition to the drain and the `stop-timeout` of the programs.
const STOP_MARGIN: Duration = Duration::from_secs(25);

/// How long the new process of an upgrade waits for its first list of containers.
const CONTAINERS_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts the launcher if it is needed now, and drops the capabilities of this process. See
/// [`Launcher::separate_privileges`].
///
/// # Errors
/// If the launcher cannot start, or if the command after `--` would not be able to start.
pub fn prepare(config: &Config) -> Result<Option<Arc<Launcher>>, CommandError> {
    let launcher = Launcher::separate_privileges()?;

    match &config.programs[..] {
        [only] if only.is_from_command_line && !upgrade::takeover::is_successor() => {
            let launcher = launcher.map_or_else(Launcher::start, Ok)?;
            launcher.check_settings(only).map(|_| Some(launcher))
        }
        _ => Ok(launcher),
    }
}

/// Runs a backend until a stop signal, until a new process replaces it, or until its only program exits and is not
/// restarted. Returns the exit status of that program, or else 0.
///
/// # Errors
/// If it cannot start, or if one of its background tasks has failed.
pub async fn run(config: Config, launcher: Option<Arc<Launcher>>, read: ReadConfig) -> anyhow::Result<u8> {
    let executable = Executable::current();
    let (deploys, mut deploy_requests) = mpsc::channel(offering::REQUESTS_MAX);
    let (key_reloads, mut key_requests) = mpsc::channel(offering::REQUESTS_MAX);
    let mut backend = Backend::start(config, launcher, read, deploys, key_reloads).await?;
    ports::share(&backend.use_changes.get_and_update(), backend.programs.launcher());

    let (status, failure) = loop {
        let event = tokio::select! {
            biased;
            event = backend.next_event() => event,
            Some(request) = deploy_requests.recv() => {
                backend.deploy(request).await;
                continue;
            }
            Some(reply) = key_requests.recv() => {
                let _ = reply.send(backend.reload_key().await);
                continue;
            }
        };

        let event = match event {
            Event::Node(event) => event,
            Event::Exit(status) => break (Some(status), None),
            Event::Abandoned => {
                backend.finish_abandoned().await;
                continue;
            }
        };

        let upgrade_reply = match event {
            NodeEvent::Stop => break (None, None),
            // One of the node's own tasks has failed. The programs still work, so drain and stop them as in a normal
            // shutdown.
            NodeEvent::PartFailed(error) => {
                error!("{error}");
                break (None, Some(error));
            }
            NodeEvent::Upgrade | NodeEvent::Reload(_) if backend.deployment.is_some() => {
                deploy::refuse(event);
                continue;
            }
            NodeEvent::Upgrade => None,
            // A reload also upgrades a service whose binary has been replaced on disk.
            NodeEvent::Reload(reply)
                if executable.is_replaced()
                    && has_service_manager()
                    && !backend.adds_or_removes_program()
                    && !backend.has_new_key() =>
            {
                reply
            }
            NodeEvent::Reload(reply) => {
                let outcome = backend.reload().await.map(|(message, report)| (message + &executable.note(), report));
                backend.node.finish_reload(reply, outcome);
                continue;
            }
        };

        if let Some(successor) = backend.upgrade(&executable, upgrade_reply).await {
            drop(deploy_requests);
            tokio::spawn(successor.follow_losses());
            backend.finish_replaced().await;
            return Ok(0);
        }
    };

    // Close the channel, so that a waiting `scrimp deploy` fails now and not after the shutdown.
    drop(deploy_requests);
    let Some(status) = backend.shut_down(status).await else { return Ok(1) };
    failure.map_or(Ok(status), Err)
}

/// Something that the backend's main loop must act on.
enum Event {
    Node(NodeEvent),
    /// The backend runs a single program, which has exited with this status and is not restarted. See
    /// [`ProgramEvent::Exit`].
    Exit(u8),
    /// The `scrimp deploy` command has exited before the last step of its deploy.
    Abandoned,
}

/// A new configuration that has passed the checks. Dropping it closes the ports that it has opened.
struct Change {
    new: Config,
    listeners: UseListeners,
    /// The applications of the new configuration. Those with `port = "auto"` have been assigned a port.
    apps: Vec<AppConfig>,
    /// The applications of removed programs. They stay in the offer until their programs have stopped.
    retired: Vec<AppConfig>,
    servers: FileServers,
}

/// A running backend.
struct Backend {
    node: Node,
    read_config: ReadConfig,
    offering: Offering,
    programs: Programs,
    file_servers: FileServers,
    /// The listeners at the local ports through which programs reach internal applications (`[[use]]` in the
    /// configuration). They open before the first program starts, and close after the last one exits.
    uses: watch::Sender<UseListeners>,
    use_changes: watch::Receiver<UseListeners>,
    /// Relays the connections that programs open to the local `[[use]]` ports to the internal applications, through a
    /// balancer.
    internal_client: InternalClient,
    /// The container engine whose containers this node offers, if any.
    engine: watch::Sender<Option<Engine>>,
    /// A copy of the node's configuration for the supervisors, which read it when they restart a program.
    config_in_use: watch::Sender<Arc<Config>>,
    deployment: Option<Deployment>,
    /// An event, such as a stop signal, that has interrupted a step of a deploy. The main loop handles it next.
    postponed: Option<Event>,
}

impl Backend {
    /// Starts a backend. In an upgrade, it takes over the running programs from the old process instead of starting
    /// them.
    async fn start(
        config: Config,
        launcher: Option<Arc<Launcher>>,
        read_config: ReadConfig,
        deploys: mpsc::Sender<DeployRequest>,
        key_reloads: mpsc::Sender<ReloadReply>,
    ) -> anyhow::Result<Self> {
        // 1. Join the cluster, and inherit what a previous scrimp process has left: its sockets, its running programs,
        //    and the launcher (their parent process).
        ports::take_stored().context("cannot take the sockets that systemd has kept (LISTEN_FDS)")?;
        let mut node = Node::start(config, Role::Backend).await?;
        let mut old = node.old.take();
        let takeover_deadline = Instant::now() + CHECK_TIMEOUT;
        let handover = old.as_mut().map_or_default(|(_, old)| std::mem::take(&mut old.programs));
        let launcher = Launcher::inherit().context("cannot use the launcher of the old process")?.or(launcher);

        // 2. Choose the ports of the applications, and start their file servers and health checks.
        let apps = handover.continue_in(&mut node.config)?;
        let file_servers = FileServers::default().next(&apps)?;
        if let Err(warning) = scrimp_offer::files::check_php(&apps) {
            warn!("{warning}");
        }
        let offering = node.start_offering(apps, None);
        offering.note_users(&node.config.programs);
        offering.continue_runs(handover.runs());

        // 3. Open the local ports that lead to internal applications (`[[use]]`) before any program tries to connect to
        //    them, and prepare the supervisors of the programs.
        let uses = watch::Sender::new(UseListeners::default().next(&node.config.uses));
        let listeners = uses.subscribe();
        let config_in_use = watch::Sender::new(Arc::new(node.config.clone()));
        let shared = Shared {
            // No program may start while a local port for an internal application (`[[use]]`) is not bound. Another
            // user could bind it and receive the program's connections.
            obstacle: Arc::new(move || listeners.get().error(&[])),
            offering: offering.clone(),
            events: Arc::clone(&node.events),
            read: program_reader(Arc::clone(&read_config), config_in_use.subscribe()),
            stopping: node.stopping.clone(),
            restart_lock: Arc::default(),
            state: node.config.state.clone(),
        };
        let (restarts, restart_requests) = mpsc::channel(offering::REQUESTS_MAX);
        let mut programs = Programs::new(shared, launcher, restart_requests);

        let engine = watch::Sender::new(node.config.engine.clone());
        let (container_lists_tx, mut container_lists) = watch::channel(Arc::default());
        node.spawn(containers::run(engine.subscribe(), offering.clone(), container_lists_tx, node.stopping.clone()));

        let mut sources = node.sources(Role::Backend);
        sources.lists = Some(container_lists.clone());
        sources.deploys = Some(deploys);
        sources.key_reload = Some(key_reloads);

        // 4. Start the programs. In an upgrade, take the running ones over from the old process instead, once the
        //    balancers have accepted this process.
        match old {
            None => {
                inherited::close_unused();
                ports::share(&uses.get(), programs.launcher());
                programs.start(&node.config)?;
            }
            Some((mut takeover, old)) => {
                if node.config.engine.is_some() {
                    wait_for_containers(&mut container_lists).await;
                }
                offer_like_old_process(&node, &offering, &old, takeover_deadline).await?;

                inherited::close_unused();
                takeover.finish().await?;
                programs.take_over(handover, &node.config);
                tokio::spawn(takeover.report_losses());
            }
        }

        // 5. Relay the programs' connections to internal applications (`[[use]]`), and keep this backend's offer up to
        //    date.
        let internal_client = InternalClient::new(node.gossip.credentials.subscribe(), node.relays.clone());
        node.spawn_until_closed(internal_client.clone().run(uses.clone(), node.gossip.roster.clone()));
        follow_offer(&mut node, &offering);

        // 6. Serve the admin API, including its commands to drain applications and restart programs.
        let (commands, requests) = mpsc::channel(offering::REQUESTS_MAX);
        node.spawn(offering.clone().serve(requests, Some(restarts), node.stopping.clone()));
        sources.backend = Some(commands);
        sources.local_apps = Some(offering.offered());
        sources.programs = Some(programs.report());
        node.serve_admin(sources);
        node.ready();

        Ok(Self {
            node,
            read_config,
            offering,
            programs,
            file_servers,
            use_changes: uses.subscribe(),
            uses,
            internal_client,
            engine,
            config_in_use,
            deployment: None,
            postponed: None,
        })
    }

    /// Supervises the programs until something happens that the main loop must handle, and returns that event. This is
    /// cancellation safe.
    async fn next_event(&mut self) -> Event {
        if let Some(event) = self.postponed.take() {
            return event;
        }

        loop {
            tokio::select! {
                Ok(()) = self.use_changes.changed() => ports::share(&self.use_changes.get_and_update(), self.programs.launcher()),
                event = self.node.next_event() => return Event::Node(event),
                () = deploy::wait_until_abandoned(self.deployment.as_ref()) => return Event::Abandoned,
                event = self.programs.next() => match event {
                    // A restart of a program normally updates the offer and the status of the configuration. Skip that
                    // during a deploy, whose last step does it for all its programs.
                    ProgramEvent::Restarted if self.deployment.is_some() => {}
                    ProgramEvent::Restarted => {
                        self.accept_program_changes();
                        self.offering.note_users(&self.programs.configs());
                        self.offering.publish().await;
                    }
                    ProgramEvent::Exit(status) => return Event::Exit(status),
                },
            }
        }
    }

    /// Records the settings with which `scrimp restart` has started programs as the ones in use. If a file has no other
    /// edits, its text counts as applied too, and the status stops asking for a reload.
    fn accept_program_changes(&mut self) {
        let running = self.programs.configs();
        let mut config = self.node.config.clone();
        let sites: BTreeSet<_> = config.programs.iter().map(|program| program.site.clone()).collect();

        for site in sites.iter().map(Option::as_ref) {
            let Ok(mut saved) = (self.read_config)(Reread::File { running: &config, site }) else { continue };
            saved.keep_program_name(&running);

            for program in &mut config.programs {
                let as_saved = saved.programs.iter().find(|saved| saved.name == program.name);
                if let Some(restarted) = as_saved.filter(|saved| running.contains(saved)) {
                    program.clone_from(restarted);
                }
            }

            if let (Some(old), Some(new)) = (config.texts.of(site), saved.texts.of(site))
                && config.programs == saved.programs
                && same_except_programs(old.as_bytes(), new.as_bytes())
            {
                config.texts.replace(site, new);
            }
        }

        self.adopt_sites(&config);
        self.node.files.send_modify(|report| Arc::make_mut(report).files = comparable_texts(&config));
    }

    /// Records the applications and programs of `new` as those in use. A rollback returns to them, and the deploy of
    /// another site keeps them.
    fn adopt_sites(&mut self, new: &Config) {
        self.node.config.adopt_sites(new);
        skipped::update(&self.node.config, &self.offering);
        self.config_in_use.send_replace(Arc::new(self.node.config.clone()));
    }

    /// Returns whether the configuration files add or remove a program. A binary upgrade cannot apply such a change,
    /// because only a reload validates an added program and drains a removed one.
    fn adds_or_removes_program(&self) -> bool {
        (self.read_config)(Reread::All).is_ok_and(|mut new| {
            new.keep_program_name(&self.programs.configs());
            !self.programs.has_names_of(&new)
        })
    }

    /// Returns whether the key file has another backend key than the one in use. Only a reload keeps the connections
    /// open then: balancers would take a new process with that key for another member.
    fn has_new_key(&self) -> bool {
        (self.read_config)(Reread::All).is_ok_and(|new| new.cluster.invited != self.node.config.cluster.invited)
    }

    /// Reads the configuration again and applies it. Returns the message for the user, and the new state of the files.
    async fn reload(&mut self) -> Result<(String, ConfigReport), Refusal> {
        let (mut new, note, report) = read_again(&self.node.config, Role::Backend, &self.read_config)?;
        new.keep_program_name(&self.programs.configs());

        let done = self.apply(new.clone()).await?;
        self.adopt_sites(&new);
        self.offering.publish().await;

        // An application that a reload removes is not announced as deleted, because its file may be lost by accident.
        self.offering.announce_deletions(&[], &new.apps).await;
        upgrade::FAILED.clear();
        Ok((done + &note, report))
    }

    /// Applies a renewed key, and leaves the edits of all other files for a reload. Returns the message for the user.
    async fn reload_key(&mut self) -> Result<String, Failure> {
        if self.deployment.is_some() {
            return Err(DeployError::InProgress.into());
        }

        let saved = (self.read_config)(Reread::All).map_err(|errors| errors.to_string())?;
        let mut new = self.node.config.clone();
        new.cluster.keys = saved.cluster.keys;
        new.cluster.invited = saved.cluster.invited;

        let message = self.apply(new).await.map_err(Refusal::into_reason)?;
        info!("key read again: {message}");

        let is_unedited = self.node.read_unedited(&self.read_config).is_some();
        self.node.report_site_change(Role::Backend, || is_unedited);
        Ok(if is_unedited { message } else { message + "; `scrimp reload` applies your edits of the configuration" })
    }

    /// Checks that `new` can be applied, and opens its new ports. Nothing else changes.
    fn check_change(&mut self, mut new: Config) -> Result<Change, Refusal> {
        self.check_releases(&new).map_err(Refusal::only_of_reload)?;
        let Self { node, offering, programs, file_servers, uses, .. } = self;

        let used = uses.get().uses();
        check_permissions(&offering.apps(), &used, &new).map_err(Refusal::only_of_reload)?;
        let listeners = uses.get().next(&new.uses);
        if let Some(error) = listeners.error(&used) {
            return Err(Refusal::only_of_reload(error));
        }

        let apps = programs.state().continue_in(&mut new).map_err(Refusal::only_of_reload)?;
        let retired = programs.check(&new, &apps).map_err(Refusal::only_of_reload)?;
        offering.check_apps(&apps, &retired).map_err(Failure::from)?;
        offering.check_workers(&new).map_err(Refusal::only_of_reload)?;

        // Check only new directories, so that an uploaded PHP script blocks no reload and no rollback.
        let directory = |app: &AppConfig| app.files.as_ref().map(|files| files.directory.clone());
        let is_new = |app: &&AppConfig| {
            let was_skipped = node.config.skipped.apps.iter().any(|saved| saved.app.name == app.app.name);
            !was_skipped && node.config.apps.iter().all(|old| directory(old) != directory(app))
        };
        scrimp_offer::files::check_php(apps.iter().filter(is_new)).map_err(Refusal::only_of_reload)?;

        let servers = file_servers.next(&apps)?;
        Ok(Change { new, listeners, apps, retired, servers })
    }

    fn set_uses(&self, listeners: UseListeners) {
        if self.uses.get().uses() != listeners.uses() {
            ports::share(&listeners, self.programs.launcher());
            self.uses.send_replace(listeners);
        }
    }

    /// Checks and applies a configuration, and returns the message for the user. Running programs keep their old
    /// settings until they restart.
    async fn apply(&mut self, new: Config) -> Result<String, Refusal> {
        let Change { new, listeners, apps, retired, servers } = self.check_change(new)?;
        let old_apps = self.offering.apps();
        let old_uses = self.uses.get().uses();

        let keys_note = self.node.apply_keys(&new).await?;
        self.set_uses(listeners);
        self.engine.send_if_new(new.engine.clone());

        // The earlier steps of a deploy have changed the offer already.
        let has_changed = old_apps != apps || self.deployment.as_ref().is_some_and(|own| own.changes_apps(&apps));
        let summary = summarize_apps(apps.len(), has_changed);
        let mut remarks = self.remarks_on_apps(&old_apps, &apps);
        let opened = new.uses.iter().filter(|used| !old_uses.contains(used));
        remarks.extend(opened.map(|used| format!("{} leads to {}", used.address, used.app)));

        // A deploy reports only the refusals of its own site.
        let deployed = self.deployment.as_ref().map(Deployment::site_name);
        let is_of_other_site = |app: &&AppConfig| deployed.is_some() && app.site.as_ref() != deployed;
        let of_other_sites: Vec<_> = apps.iter().filter(is_of_other_site).map(|app| app.app.name.clone()).collect();

        let Self { node, offering, programs, file_servers, .. } = self;
        offering.note_users(&[programs.configs(), new.programs.clone()].concat());
        offering.hold_file_releases();
        offering.replace_apps(apps, retired.clone()).await;
        remarks.extend(programs.apply(&new, &old_apps, &retired));
        let mut refusals = feedback::refusals(&node.gossip, &of_other_sites).await;

        // Start serving new directories of static files only after the balancers have confirmed the new offer, because
        // it contains the access rules that protect these files.
        file_servers.replace(servers);
        if offering.publish_file_releases().await {
            refusals = feedback::refusals(&node.gossip, &of_other_sites).await;
        }

        let remarks = remarks.iter().fold(String::new(), |message, remark| message + "; " + remark);
        Ok(format!("{summary}{keys_note}{remarks}{refusals}"))
    }

    /// Lists the consequences of a change of applications that the user may not expect: running programs that need a
    /// restart to learn their new port, and domains that are no longer offered.
    fn remarks_on_apps(&self, old_apps: &[AppConfig], new_apps: &[AppConfig]) -> Vec<String> {
        let is_running = |name: &&ProgramName| self.programs.configs().iter().any(|program| program.name == **name);
        let has_new_port =
            |app: &&AppConfig| app.socket.is_none() && old_apps.iter().all(|old| old.app.port != app.app.port);
        let need_restart: BTreeSet<_> =
            new_apps.iter().filter(has_new_port).filter_map(|app| app.program.as_ref().filter(is_running)).collect();
        let mut remarks: Vec<String> = need_restart
            .iter()
            .map(|name| format!("`scrimp restart {name}` gives that program its new port"))
            .collect();

        let is_dropped = |domain: &&_| !new_apps.iter().any(|app| app.app.domains.contains(*domain));
        let dropped: BTreeSet<_> = old_apps.iter().flat_map(|app| &app.app.domains).filter(is_dropped).collect();
        if !dropped.is_empty() {
            remarks.push(format!("no longer offered: {}", scrimp_report::list_names(dropped.iter())));
        }
        remarks
    }

    /// Replaces this process with a new one, started from the same path. Returns `None` if that fails, and this one
    /// keeps running.
    async fn upgrade(&self, executable: &Executable, reply: Option<ReloadReply>) -> Option<Successor> {
        let start = async {
            if let Some(obstacle) = self.programs.obstacle_to_upgrade() {
                return Err(io::Error::other(obstacle).into());
            }
            anyhow::ensure!(
                !self.adds_or_removes_program(),
                "the configuration adds or removes a program: run `scrimp reload` first"
            );
            if let Ok(new) = (self.read_config)(Reread::All) {
                self.check_releases(&new)?;
            }

            // Save the list of drained applications again, in case its file is damaged. If the new process could not
            // read that file, it would drain all databases as a precaution.
            let _ = self.offering.save_drains();

            let mut sockets = self.file_servers.sockets()?;
            sockets.extend(self.programs.launcher().map(Launcher::socket).transpose()?.flatten());
            sockets.extend(self.uses.get().sockets()?);

            let describe = async |_: &str| OldNode {
                programs: self.programs.state(),
                drained: self.offering.apps_by_drain_state(true),
                offered: Offered::of(
                    &self.offering.offered().get(),
                    &self.node.gossip.join.get(),
                    connected_balancers(),
                ),
                ..OldNode::default()
            };
            self.node.start_successor(executable, sockets, describe).await
        };
        executable.upgrade(start, reply).await
    }

    /// Waits for the open connections to finish, after a new process has replaced this one in an upgrade.
    async fn finish_replaced(self) {
        let Self { mut node, programs, file_servers, uses, .. } = self;

        // Close this process's copies of the listeners for internal applications (`[[use]]`). Otherwise a port would
        // stay bound after the new process closes it.
        uses.send_replace(UseListeners::default());
        programs.abandon();
        let parts_stopped = node.step_down();
        node.stopping.cancel();

        let relays = node.relays.clone();
        let relays_finished = async {
            // Wait for the node's tasks to exit first: until then, they can accept more connections to relay.
            parts_stopped.await;
            timeout(FINISH_TIMEOUT, relays.wait()).await
        };
        let all_finished = async { tokio::join!(file_servers.finish(), relays_finished) };

        tokio::select! {
            _ = all_finished => info!("all connections are closed, exiting"),
            () = node.wait_for_drain_deadline() => {}
        }
    }

    /// Drains and stops the programs, and leaves the cluster. `exit_status` is that of the only program, if its exit
    /// has caused the shutdown. Returns the status with which to exit, or `None` if a second stop signal has aborted
    /// the shutdown.
    async fn shut_down(self, exit_status: Option<u8>) -> Option<u8> {
        let Self { mut node, offering, programs, internal_client, use_changes: uses, file_servers: _serving, .. } =
            self;
        node.begin_shutdown();

        let needed = DRAIN_TIMEOUT + programs.stop_timeout() + STOP_MARGIN;
        notify_systemd(&[NotifyState::ExtendTimeoutUsec(u32::try_from(needed.as_micros()).unwrap_or(u32::MAX))]);

        let status = match exit_status {
            // The backend's only program has exited, so there are no requests to drain. Just tell the balancers that
            // its applications are not ready.
            Some(status) => {
                offering.override_state(&[], Some(AppState::Starting)).await;

                // The program's child processes may still connect to the local ports of internal applications
                // (`[[use]]`). Without systemd, another user could bind these ports once this process exits, so wait
                // for the children.
                let must_wait = !has_service_manager() && !uses.get().ports().is_empty();
                let finished = async {
                    tokio::join!(node.gossip.wait_for_delivery(ANNOUNCE_TIMEOUT), programs.kill_orphans(must_wait))
                };
                node.abort.run_until_cancelled(finished).await?;
                status
            }
            // If the shutdown is aborted, dropping the programs kills them.
            None => node.abort.run_until_cancelled(programs.stop()).await?,
        };

        internal_client.finish().await;
        node.finish_shutdown().await;
        Some(status)
    }
}

/// Returns the function with which `scrimp restart` reads the file of one program. It takes the other files from
/// `config_in_use`, so that their errors cannot block the restart.
fn program_reader(read_config: ReadConfig, config_in_use: watch::Receiver<Arc<Config>>) -> ReadProgram {
    Arc::new(move |program| {
        let running = config_in_use.get();

        // A reload may have moved the program to another file since it was started.
        let in_use = running.programs.iter().find(|other| other.name == program.name).unwrap_or(program);
        read_config(Reread::File { running: &running, site: in_use.site.as_ref() })
    })
}

/// Returns the start of the message for a reload, such as "now 2 applications offered".
fn summarize_apps(count: usize, has_changed: bool) -> String {
    let comparison = if has_changed { "now" } else { "the same" };
    let plural = if count == 1 { "" } else { "s" };
    format!("{comparison} {count} application{plural} offered")
}

/// Starts the tasks that publish each change of the offer, and record it in the event log.
fn follow_offer(node: &mut Node, offering: &Offering) {
    node.spawn(offering.clone().follow(node.stopping.clone()));

    let witness = Witness::new(node.config.cluster.name.clone(), node.gossip.join.clone());
    node.spawn_until_closed(probe_floating(witness, offering.clone()));

    let has_programs = !node.config.programs.is_empty();
    node.spawn(changes::apps::run(offering.offered(), has_programs, Arc::clone(&node.events), node.stopping.clone()));
}

/// Waits up to [`CONTAINERS_TIMEOUT`] for the first list of containers, so that the first offer includes them.
async fn wait_for_containers(lists: &mut watch::Receiver<Arc<Vec<ListReport>>>) {
    let is_read = |lists: &Arc<Vec<ListReport>>| lists.iter().any(|list| list.read_at.is_some());
    let _ = timeout(CONTAINERS_TIMEOUT, lists.wait_for(is_read)).await;
}

/// Probes the floating IP addresses of the balancers, and reports in the gossip whether one is unreachable. Never
/// returns.
async fn probe_floating(mut witness: Witness, offering: Offering) {
    loop {
        offering.set_misses_floating(witness.next().await).await;
    }
}
