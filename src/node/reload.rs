//! The steps of a reload that both roles share. `scrimp_config` decides which changes it may apply.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use scrimp_admin::ReloadReply;
use scrimp_config::{AppConfig, Config, ConfigErrors, Reread, check_reload, restart_needed};
use scrimp_model::Failure;
use scrimp_model::key::ClusterKey;
use scrimp_model::key::KeyId;
use scrimp_model::member::{Member, Role};
use scrimp_model::pass::Credentials;
use scrimp_report::ConfigReport;
use scrimp_sys::watch::Watched as _;
use tracing::{info, warn};

use crate::{Node, ReadConfig};

const NOT_RELOADED: &str = "the new configuration was not applied, the old one stays in use";

/// Why a new configuration was not applied.
#[derive(Clone)]
pub(super) struct Refusal {
    reason: Failure,
    /// Whether a restart with this configuration would fail too.
    blocks_start: bool,
}

impl Refusal {
    pub(super) fn into_reason(self) -> Failure {
        self.reason
    }

    /// Creates a refusal that concerns only the reload: a restart could apply the same configuration.
    pub(super) fn only_of_reload(reason: impl Into<Failure>) -> Self {
        Self { reason: reason.into(), blocks_start: false }
    }
}

impl From<Failure> for Refusal {
    fn from(reason: Failure) -> Self {
        Self { reason, blocks_start: true }
    }
}

/// Returns the status report for a configuration that was just applied: its files, and the parts that this role
/// ignores.
pub(super) fn files_in_use(config: &Config, role: Role) -> ConfigReport {
    let is_ignored = |app: &&AppConfig| role == Role::Balancer && app.needs_backend();
    let ignored = config.apps.iter().filter(is_ignored);

    ConfigReport {
        files: comparable_texts(config),
        ignores_program: role == Role::Balancer,
        ignores_uses: role == Role::Balancer && !config.uses.is_empty(),
        ignored_apps: ignored.map(|app| app.app.name.clone()).collect(),
        ..ConfigReport::default()
    }
}

/// Returns the texts of `config` that the status compares with the files on disk. Leaves out pipes, which can be read
/// only once.
pub(super) fn comparable_texts(config: &Config) -> Vec<(PathBuf, Vec<u8>)> {
    let is_pipe = |path: &Path| path.metadata().is_ok_and(|metadata| !metadata.is_file());
    let texts = config.texts.all().filter(|(path, _)| !is_pipe(path));
    texts.map(|(path, text)| (path.to_owned(), text.into())).collect()
}

/// Reads the configuration again. Also returns a note that lists the changed settings which need a restart, and the
/// report to publish once the configuration is applied.
pub(super) fn read_again(
    old: &Config,
    role: Role,
    read_config: &ReadConfig,
) -> Result<(Config, String, ConfigReport), Refusal> {
    let new = read_config(Reread::All).map_err(|config_errors| Failure::from(config_errors.to_string()))?;
    check_reload(old, &new).map_err(Refusal::only_of_reload)?;

    let changed = restart_needed(old, &new);
    let note = match changed.as_slice() {
        [] => String::new(),
        some => format!(
            "; changed, but only a restart applies: {} (`systemctl restart scrimp-{}`)",
            some.join(", "),
            if role == Role::Balancer { "lb" } else { "backend" }
        ),
    };

    let needs_restart = changed.into_iter().map(str::to_owned).collect();
    let report = ConfigReport { needs_restart, ..files_in_use(&new, role) };
    Ok((new, note, report))
}

impl Node {
    /// Applies the cluster keys or the invited backend's credential of a new configuration. Returns a message for the
    /// user, which is empty if nothing has changed.
    pub(super) async fn apply_keys(&mut self, new: &Config) -> Result<String, Failure> {
        let keys = &new.cluster.keys;
        if *keys == self.config.cluster.keys && new.cluster.invited == self.config.cluster.invited {
            return Ok(String::new());
        }

        let ids: Vec<KeyId> = keys.iter().map(ClusterKey::id).collect();
        // Find the members that have none of the new cluster keys before applying the keys, because afterwards those
        // members are no longer in the roster.
        let lost = self.lost_without(&ids);

        // Issue the credential for the node's current name, because a new name in the configuration only takes effect
        // at a restart.
        let self_issued = || Credentials::self_issued(keys, &self.config.node.name, self.first_address);
        let credentials = new.cluster.invited.clone().unwrap_or_else(self_issued);

        self.open_renewed_tunnels(&credentials).await;
        self.gossip.rekey(credentials).await.map_err(|error| format!("cluster.key: {error}"))?;
        self.config.cluster.keys.clone_from(keys);
        self.config.cluster.invited.clone_from(&new.cluster.invited);

        if new.cluster.invited.is_some() {
            return Ok("; the new backend key is in use".to_owned());
        }

        if !lost.is_empty() {
            warn!("these members have none of this node's cluster keys now: {}", lost.join(", "));
        }

        let names: Vec<String> = ids.iter().map(ToString::to_string).collect();
        let in_use = match names.as_slice() {
            [only] => format!("; cluster key {only} is in use"),
            [first, others @ ..] => format!("; cluster key {first} is in use, also accepted: {}", others.join(", ")),
            [] => String::new(),
        };

        let lost = match lost.as_slice() {
            [] => String::new(),
            some => format!("; unreachable until they get one of these keys: {}", some.join(", ")),
        };
        Ok(in_use + &lost)
    }

    /// Opens the tunnels with the credentials `new` before the gossip announces them, if they only add permissions.
    /// The backend is not drained for such a renewal. A balancer that learned of the new credential first would find no
    /// tunnel for it, and nginx would fail the requests of that moment.
    async fn open_renewed_tunnels(&self, new: &Credentials) {
        let old = self.gossip.credentials.get();
        if new.pass.extends(&old.pass) {
            self.gossip.credentials.send_replace(Arc::new(new.clone()));
            scrimp_tunnel::wait_for_renewed_tunnels(old.pass.digest(), new.pass.digest()).await;
        }
    }

    /// Logs and reports the outcome of a reload, and sends it to the client that has requested the reload. A refusal
    /// stays in the report until a reload succeeds.
    pub(super) fn finish_reload(&self, reply: Option<ReloadReply>, outcome: Result<(String, ConfigReport), Refusal>) {
        let outcome = match outcome {
            Ok((message, report)) => {
                info!("configuration read again: {message}");
                self.files.send_replace(Arc::new(report));
                Ok(message)
            }
            Err(Refusal { reason, blocks_start }) => {
                let reason = reason.to_string();
                warn!("{NOT_RELOADED}: {}", reason.replace('\n', "; "));
                self.files.send_modify(|report| {
                    let report = Arc::make_mut(report);
                    report.refused_at = Some(SystemTime::now().into());
                    report.error = Some(reason.clone());
                    report.blocks_start = blocks_start;
                });
                Err(format!("{NOT_RELOADED}:\n{reason}").into())
            }
        };

        if let Some(reply) = reply {
            let _ = reply.send(outcome);
        }
    }

    /// Updates the status of the configuration files after a command has changed one site. The refusal of an earlier
    /// reload stays in the status, unless `would_reload` says that a reload has nothing to refuse any more.
    pub(super) fn report_site_change(&self, role: Role, would_reload: impl FnOnce() -> bool) {
        let old = ConfigReport::clone(&self.files.get());
        let mut report = ConfigReport { needs_restart: old.needs_restart, ..files_in_use(&self.config, role) };

        if old.error.is_some() && !would_reload() {
            report.refused_at = old.refused_at;
            report.error = old.error;
            report.blocks_start = old.blocks_start;
        }
        self.files.send_replace(Arc::new(report));
    }

    /// Reads all configuration files. Returns `None` if they have errors, or edits that this node has not applied.
    pub(super) fn read_unedited(&self, read_config: &ReadConfig) -> Option<Config> {
        let saved = read_config(Reread::All).ok()?;
        let is_unedited = saved.texts == self.config.texts && check_reload(&self.config, &saved).is_ok();
        is_unedited.then_some(saved)
    }

    /// Adds a suggested fix to the `errors` of a site if the files on disk have pending edits. The site may then conflict with
    /// settings that the user no longer sees in these files.
    pub(super) fn explain_site_errors(&self, errors: &ConfigErrors, read_config: &ReadConfig) -> Failure {
        let fix = match self.read_unedited(read_config) {
            Some(_) => "",
            None => "\nThis node runs the other files as it last read them: `scrimp reload` applies edits.",
        };
        format!("{errors}{fix}").into()
    }

    /// Returns the names of up to 20 active members that have none of these cluster keys, and so would be cut off by a
    /// switch to them.
    fn lost_without(&self, keys: &[KeyId]) -> Vec<String> {
        let roster = self.gossip.roster.get();
        let report = self.gossip.keys.get();

        let has_none = |member: &&Member| {
            let Some(known) = report.members.get(&member.id) else { return false };
            member.state.is_active() && !known.opens.iter().any(|id| keys.contains(id))
        };
        let name =
            |member: &Member| member.name.as_ref().map_or_else(|| member.address.to_string(), ToString::to_string);
        roster.members.iter().filter(has_none).take(20).map(name).collect()
    }
}
