//! Decides which changes a reload applies, which ones wait for a restart, and which ones it rejects.
//!
//! This module does no I/O.

use std::collections::BTreeSet;

use scrimp_model::name::{AppName, ProgramName, SiteName};
use scrimp_model::tunnel::{USES_MAX, Use};
use scrimp_sys::users::PROGRAM_USER;

use crate::{AppConfig, Config, LbConfig, ProgramConfig};

const KEY_REMOVED: &str = "cluster.key: this node runs with a key, and the new configuration has none: restore the key file, \
                           or restart the node to run without a key";
const KEY_ADDED: &str = "cluster.key: this node runs without a key: restart all nodes of the cluster to introduce one";
const KEY_RENAMES_NODE: &str =
    "cluster.key: the new key belongs to a backend with another name: restart this node to use it";

/// Checks whether a node that runs with `old` can reload `new`.
///
/// # Errors
/// If the reload would add or remove the node's cluster key or backend key, or if the new backend key was issued for
/// another node name. The error includes the fix.
pub fn check_reload(old: &Config, new: &Config) -> Result<(), &'static str> {
    match (old.cluster.has_key(), new.cluster.has_key()) {
        (true, false) => Err(KEY_REMOVED),
        (false, true) => Err(KEY_ADDED),
        _ if new.cluster.invited.is_some() && new.node.name != old.node.name => Err(KEY_RENAMES_NODE),
        _ => Ok(()),
    }
}

/// Checks that the backend's credential in `new` permits everything that `new` adds to the `running` applications and
/// to the `used` internal applications. Parts that are already running or in use are not checked, so that a backend can
/// always reload with a new credential, even one that permits less.
///
/// # Errors
/// The first part that balancers would reject, with a suggestion for one invitation that allows all rejected parts.
pub fn check_permissions(running: &[AppConfig], used: &[Use], new: &Config) -> Result<(), String> {
    let Some(pass) = new.cluster.invited.as_ref().map(|invited| &invited.pass) else { return Ok(()) };
    let mut needed_permissions = pass.permissions.clone();
    let mut refusals = Vec::new();

    for AppConfig { app, .. } in &new.apps {
        let old_apps = running.iter().filter(|old| old.app.name == app.name);
        let already_forbidden: Vec<String> = old_apps.flat_map(|old| pass.forbidden(&old.app)).collect();
        let newly_forbidden: Vec<String> =
            pass.forbidden(app).into_iter().filter(|part| !already_forbidden.contains(part)).collect();
        if newly_forbidden.is_empty() {
            continue;
        }

        if pass.permissions.lacks_internal(app) {
            return Err(format!(
                "{}: this backend may offer it only as an internal application: add internal = true",
                app.name
            ));
        }

        needed_permissions.allow(app);
        refusals.push(format!(
            "{}: this backend was invited only for {}, not for {}, so balancers would refuse the whole \
             application: change it",
            app.name,
            pass.permissions.offers_text(),
            newly_forbidden.join(", "),
        ));
    }

    let is_newly_forbidden = |app: &&AppName| !pass.may_use(app) && used.iter().all(|old| old.app != **app);
    let forbidden_uses: BTreeSet<&AppName> = new.uses.iter().map(|one| &one.app).filter(is_newly_forbidden).collect();
    for app in forbidden_uses {
        needed_permissions.uses.push(app.clone());
        refusals.push(format!("[[use]]: this backend is not allowed to use {app}: remove that"));
    }

    match refusals.first() {
        Some(first) => Err(format!("{first}, or {}", needed_permissions.renewal(&pass.node.name))),
        None => Ok(()),
    }
}

/// Checks that `new` moves no application to another of the `running` programs. `owner` returns the program that
/// currently serves an application.
///
/// # Errors
/// The first application that would move, with the fix.
pub fn check_moves(
    running: &[ProgramConfig],
    owner: impl Fn(&AppName) -> Option<ProgramName>,
    new: &Config,
) -> Result<(), String> {
    for AppConfig { app, program, .. } in &new.apps {
        if let Some((from, to)) = owner(&app.name).zip(program.as_ref())
            && from != *to
            && running.iter().any(|program| program.name == *to)
        {
            return Err(format!(
                "{}: it cannot move from program {from} to {to} while both run: remove the application, reload, and \
                 then add it again",
                app.name
            ));
        }
    }
    Ok(())
}

/// Checks that a deploy of `site` can lead from the running `apps` and `uses` to `new` without an outage.
///
/// # Errors
/// The first obstacle, with the fix.
pub fn check_deploy(site: &SiteName, apps: &[AppConfig], uses: &[Use], new: &Config) -> Result<(), String> {
    check_default_user(site, new)?;

    let fix = format!("keep that, or run `scrimp delete {site}` first");
    for AppConfig { app, program, .. } in &new.apps {
        let name = &app.name;
        if let Some(old) = apps.iter().find(|old| old.app.name == *name && old.program != *program) {
            // With a fixed port, an application no longer belongs to the only program of its file by default.
            if let Some(owner) = &old.program
                && program.is_none()
            {
                return Err(format!(
                    "application {name} has the program {owner} now: add program = \"{owner}\" to its [[app]], or run \
                     `scrimp delete {site}` first"
                ));
            }

            let owner =
                old.program.as_ref().map_or_else(|| "no program".to_owned(), |name| format!("the program {name}"));
            return Err(format!("application {name} has {owner} now: {fix}"));
        }

        // Reject a route that moves to an application with another name: balancers would keep giving it to the old
        // application.
        if let Some(old) = apps.iter().find(|old| old.app.name != *name && crate::app::share_route(&old.app, app)) {
            return Err(format!("application {name} has a route that belongs to the name {} now: {fix}", old.app.name));
        }
    }

    // The old and the new programs run at the same time during a deploy. So the local listeners through which they
    // reach internal applications (`[[use]]`) must not share an address, or together exceed `USES_MAX`.
    let closing: Vec<&Use> = uses.iter().filter(|old| !new.uses.contains(old)).collect();
    let is_address_reused = |old: &Use| new.uses.iter().any(|new| new.address == old.address);
    if let Some(Use { app, address }) = closing.iter().find(|old| is_address_reused(old)) {
        return Err(format!("[[use]]: the old programs need {address} for {app} during the deploy: choose another"));
    }
    if closing.len() + new.uses.len() > USES_MAX {
        return Err(format!("[[use]]: the old and the new ones are more than {USES_MAX}: remove the old ones first"));
    }
    Ok(())
}

/// Checks that the programs of `site` do not share the default user with a program of another file.
///
/// # Errors
/// The other program, with the fix.
pub fn check_default_user(site: &SiteName, config: &Config) -> Result<(), String> {
    let has_default_user =
        |program: &&ProgramConfig| program.process.user.as_deref().is_none_or(|user| user == PROGRAM_USER);
    let (own, others): (Vec<_>, Vec<_>) =
        config.programs.iter().filter(has_default_user).partition(|program| program.site.as_ref() == Some(site));

    match others.first() {
        Some(other) if !own.is_empty() => Err(format!(
            "{} has the default user already, and programs of one user can read each other's variables: run \
             `useradd --system --user-group --create-home {site}`, and add --user {site}, or user = \"{site}\"",
            other.name
        )),
        _ => Ok(()),
    }
}

impl Config {
    /// Adopts the applications, the programs and the `[[use]]` tables of `new`, and the texts that they come from.
    pub fn adopt_sites(&mut self, new: &Self) {
        self.apps.clone_from(&new.apps);
        self.programs.clone_from(&new.programs);
        self.uses.clone_from(&new.uses);
        self.engine.clone_from(&new.engine);
        self.files.clone_from(&new.files);
        self.texts.clone_from(&new.texts);
        self.skipped.clone_from(&new.skipped);
    }

    /// Lets the command after `--` keep the name under which it is `running`. It is named after its first application,
    /// so renaming that application would otherwise stop the program and start another one.
    pub fn keep_program_name(&mut self, running: &[ProgramConfig]) {
        let Some(old) = running.iter().find(|old| old.is_from_command_line) else { return };
        let Some(new) = self.programs.iter_mut().find(|new| new.is_from_command_line) else { return };

        let implied_name = Some(std::mem::replace(&mut new.name, old.name.clone()));
        for app in self.apps.iter_mut().filter(|app| app.program == implied_name) {
            app.program = Some(old.name.clone());
        }
    }
}

/// Returns the names of the changed settings that need a restart.
#[must_use]
pub fn restart_needed(old: &Config, new: &Config) -> Vec<&'static str> {
    [
        ("node.name", old.node.name != new.node.name),
        ("node.bind", old.node.bind != new.node.bind),
        ("node.advertise", old.node.advertise != new.node.advertise),
        ("node.notices", old.node.notices != new.node.notices),
        ("cluster.name", old.cluster.name != new.cluster.name),
        ("cluster.seeds", old.cluster.seeds != new.cluster.seeds),
        ("admin.listen", old.admin.listen != new.admin.listen),
        ("admin.hosts", old.admin.hosts != new.admin.hosts),
        ("admin.token", old.admin.token_hash != new.admin.token_hash),
        ("log.level", old.log.filter != new.log.filter),
        ("log.format", old.log.format != new.log.format),
        ("lb.mode", old.lb.mode != new.lb.mode),
        ("lb.bind", old.lb.proxy.bind != new.lb.proxy.bind),
        ("lb.workers", old.lb.proxy.workers != new.lb.proxy.workers),
        ("lb.acme", old.lb.acme != new.lb.acme),
    ]
    .into_iter()
    .filter_map(|(name, differs)| differs.then_some(name))
    .collect()
}

impl LbConfig {
    /// Adopts all settings of `new`, except those that need a restart: see [`restart_needed`].
    pub fn reload(&mut self, new: Self) {
        let Self { mode: _, acme: _, proxy, pools, generate, alerts, failover, given } = new;

        self.proxy = scrimp_model::proxy_settings::Config {
            bind: self.proxy.bind.clone(),
            workers: self.proxy.workers,
            ..proxy
        };
        self.pools = pools;
        self.generate = generate;
        self.alerts = alerts;
        self.failover = failover;
        self.given = given;
    }
}
