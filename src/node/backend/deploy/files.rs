//! Replaces static files whose settings change like a program: a second server starts at another port, and the old one
//! stays until the balancers have confirmed the new one. So neither version is ever served with the other's rules, and
//! no request fails if a balancer refuses the new one.
//!
//! Files with unchanged settings need none of this. Their server switches to the new directory.

use std::time::Duration;

use scrimp_config::{AppConfig, Config};
use scrimp_model::Failure;
use scrimp_model::app::App;
use scrimp_model::name::SiteName;
use scrimp_supervisor::program::choose_ports;
use tracing::warn;

use super::Backend;
use super::outcome::DeployError;
use super::proof::{names, of_site};

impl Backend {
    /// Replaces the site's applications with `files` whose settings differ in `new`.
    ///
    /// # Errors
    /// If a new server cannot start, or a balancer does not confirm it within `limit`.
    pub(super) async fn replace_files(
        &mut self,
        site: &SiteName,
        new: &Config,
        limit: Duration,
    ) -> Result<(), DeployError> {
        let running = self.offering.apps();
        let has_new_settings = |next: &&AppConfig| predecessor(&running, next).is_some_and(|old| differs(old, next));
        let changed: Vec<AppConfig> = of_site(&new.apps, site).filter(has_new_settings).cloned().collect();
        if changed.is_empty() {
            return Ok(());
        }

        // The offer has room for only one replacement at a time, so wait for a restart of another site's program.
        let _turn = self.supervise(self.programs.restart_lock().lock_owned()).await?;

        // The old server holds a fixed port until it has stopped. So the new one serves at a free port first.
        let at_free_ports = with_free_ports(&changed, self.offering.apps())?;
        self.switch_files(at_free_ports, limit).await?;

        let with_fixed_port: Vec<AppConfig> = changed.into_iter().filter(|app| !app.has_auto_port).collect();
        if with_fixed_port.is_empty() {
            return Ok(());
        }
        self.switch_files(with_fixed_port, limit).await
    }

    /// Starts servers for `next`, moves the traffic to them, and stops the servers that they replace. After a failure,
    /// it moves the traffic back, and stops the new servers.
    async fn switch_files(&mut self, next: Vec<AppConfig>, limit: Duration) -> Result<(), DeployError> {
        let offering = self.offering.clone();
        self.file_servers.add(&next)?;

        let checked = async {
            offering.start_checking_next(next.clone())?;
            Ok(offering.wait_for_next(&next, limit).await?)
        };
        if let Err(failure) = self.supervise(checked).await.flatten() {
            self.stop_files(&next, limit).await;
            return Err(failure);
        }

        offering.keep_in_reserve(&offering.apps()).await;
        let old = offering.exchange(None, &next).await;
        let confirmed = self.supervise(offering.confirm(&names(next.iter()), limit)).await;
        let outcome = confirmed.and_then(|confirmed| Ok(confirmed?));

        let unused = if outcome.is_ok() { old } else { offering.exchange(None, &old).await };
        offering.end_reserve(&unused).await;
        self.stop_files(&unused, limit).await;
        outcome
    }

    /// Stops the servers of `apps` once no balancer uses them, or after `limit`.
    async fn stop_files(&mut self, apps: &[AppConfig], limit: Duration) {
        let offering = self.offering.clone();
        offering.stop_checking_next();

        // Finish the drain even if `scrimp deploy` has exited. `supervise` notices that only while there is a deployment.
        let deployment = self.deployment.take();
        if let Ok(Err(balancers)) = self.supervise(offering.drain_old(apps, limit)).await {
            warn!("stopping the replaced file server after {limit:?}, although {balancers}");
        }
        offering.remove_old(apps).await;

        let stopped = self.file_servers.remove(apps).finish();
        let _ = self.supervise(stopped).await;
        self.deployment = deployment;
    }
}

/// Returns `changed` with ports that are free, and that no application in `running` has.
fn with_free_ports(changed: &[AppConfig], mut running: Vec<AppConfig>) -> Result<Vec<AppConfig>, Failure> {
    let is_changed = |app: &AppConfig| changed.iter().any(|changed| changed.app.name == app.app.name);
    running.retain(|app| !is_changed(app));
    running.extend(changed.iter().map(|app| AppConfig { has_auto_port: true, ..app.clone() }));

    let keep = |app: &AppConfig| if is_changed(app) { None } else { Some(app.app.port) };
    let mut apps = choose_ports(running, keep)?;
    apps.retain(is_changed);
    Ok(apps)
}

/// Returns the running application that `next` replaces, if both serve static files.
fn predecessor<'a>(running: &'a [AppConfig], next: &AppConfig) -> Option<&'a AppConfig> {
    running.iter().find(|old| old.app.name == next.app.name && old.files.is_some() && next.files.is_some())
}

/// Whether the balancers must treat `next` differently from `old`. An `auto` port is not chosen yet, and may stay.
fn differs(old: &AppConfig, next: &AppConfig) -> bool {
    let port = if next.has_auto_port { old.app.port } else { next.app.port };
    old.app != App { port, ..next.app.clone() } || old.address != next.address
}
