//! Reads scrimp's systemd units on this machine, and checks the file permissions of a unit's user.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use scrimp_config::{Config, Mode};
use scrimp_generate::TemplateSource;
use scrimp_model::member::Role;
use scrimp_seed::SeedUrl;
use scrimp_sys::users;

/// The directories with systemd units, by priority: a unit in an earlier directory overrides one in a later directory.
const UNIT_DIRECTORIES: [&str; 4] =
    ["/etc/systemd/system", "/run/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];

/// An installed systemd unit.
pub(super) struct Unit {
    name: &'static str,
    /// The lines of the unit and its drop-ins.
    text: String,
}

impl Unit {
    /// Returns whether the administrator has enabled the unit of a role, or installed it by hand. That a unit merely
    /// exists means nothing, because the packages install the units of both roles on every machine.
    pub(super) fn is_chosen(role: Role) -> bool {
        let name = name(role);
        let directories = ["/etc/systemd/system", "/etc/systemd/system/multi-user.target.wants", "/run/systemd/system"];
        directories.iter().any(|directory| fs::symlink_metadata(Path::new(directory).join(name)).is_ok())
    }

    /// Returns whether a unit with this file name is installed.
    pub(super) fn exists(name: &str) -> bool {
        UNIT_DIRECTORIES.iter().any(|directory| Path::new(directory).join(name).exists())
    }

    /// Returns whether the administrator has masked the unit with this file name: it is empty, or a link to `/dev/null`.
    pub(super) fn is_masked(name: &str) -> bool {
        let unit = UNIT_DIRECTORIES.iter().find_map(|directory| Path::new(directory).join(name).metadata().ok());
        unit.is_some_and(|unit| unit.len() == 0)
    }

    /// Reads the unit of a role. Returns `None` if it is not installed.
    pub(super) fn of(role: Role) -> Option<Self> {
        let name = name(role);
        let mut text =
            UNIT_DIRECTORIES.iter().find_map(|directory| fs::read_to_string(Path::new(directory).join(name)).ok())?;

        // Like systemd, apply the drop-ins in the order of their names. Of equal names, the directory with the higher
        // priority wins.
        let mut drop_ins = BTreeMap::new();
        for directory in UNIT_DIRECTORIES.iter().rev() {
            let entries = fs::read_dir(Path::new(directory).join(format!("{name}.d")));
            drop_ins.extend(entries.into_iter().flatten().flatten().map(|entry| (entry.file_name(), entry.path())));
        }

        for file in drop_ins.values() {
            text.push('\n');
            text += &fs::read_to_string(file).unwrap_or_default();
        }

        Some(Self { name, text })
    }

    /// Returns all values of a setting.
    fn values(&self, setting: &str) -> impl Iterator<Item = &str> {
        self.text.lines().filter_map(move |line| Some(line.strip_prefix(setting)?.strip_prefix('=')?.trim()))
    }

    /// Returns a message that lists the files of the configuration that the unit's user cannot use. Returns `None` if
    /// there are none, if the unit runs as root, or if this process is not root and so cannot check.
    pub(super) fn inaccessible_files(&self, config: &Config, role: Role) -> Option<String> {
        let account = self.account()?;
        let files = required_files(config, role);
        let name = account.name;

        // Suggest scrimp's group if the user belongs to it, and otherwise the group with the user's name.
        let is_member =
            users::group(users::GROUP).is_some_and(|id| id == account.user.group || account.groups.contains(&id));
        let group = if is_member { users::GROUP } else { name };

        let fixes: Vec<String> = account.run(|| files.iter().filter_map(|file| file.fix(group)).collect())?;
        if fixes.is_empty() {
            return None;
        }

        Some(format!("{} runs as the user {name}, which cannot use these files:\n{}", self.name, fixes.join("\n")))
    }

    /// Returns a warning for each of the balancer's secret files (private keys and tokens) that the user of this
    /// systemd unit can read. The list is empty if the permissions cannot be checked.
    pub(super) fn readable_keys(&self, config: &Config) -> Vec<String> {
        let Some(account) = self.account() else { return Vec::new() };

        let of_acme = config.lb.acme.iter().flat_map(|acme| &acme.binding_file);
        let keys = of_acme.chain(config.lb.proxy.certificates.iter().map(|certificate| &certificate.key));
        let keys = keys.map(PathBuf::as_path).chain(config.lb.failover.token_files());

        let note = |key: &Path| {
            format!(
                "{} can read {}, which only the balancer needs: see operations.md, systemd",
                self.name,
                key.display()
            )
        };
        account.run(|| keys.filter(|key| access(*key, Access::READ_OK).is_ok()).map(note).collect()).unwrap_or_default()
    }

    /// Returns the user of the unit, or `None` if that is root or does not exist.
    fn account(&self) -> Option<Account<'_>> {
        let name = self.values("User").last().filter(|name| !name.is_empty())?;
        let user = users::user(name).filter(|user| user.id != 0)?;

        let settings = ["Group", "SupplementaryGroups"].map(|setting| self.values(setting));
        let groups = settings.into_iter().flatten().flat_map(str::split_whitespace).filter_map(users::group);
        Some(Account { name, user, groups: groups.chain(users::groups_of(name)).collect() })
    }
}

/// The Unix user that a systemd unit runs as, with all its groups.
struct Account<'a> {
    name: &'a str,
    user: users::User,
    groups: Vec<u32>,
}

impl Account<'_> {
    /// Runs `work` on a thread with the permissions of this user. Returns `None` if this process is not root.
    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Option<T> {
        users::run_as(&self.user, &self.groups, work).ok()
    }
}

fn name(role: Role) -> &'static str {
    match role {
        Role::Balancer => "scrimp-lb.service",
        Role::Backend => "scrimp-backend.service",
    }
}

/// A file or directory that a node needs, according to its configuration.
struct RequiredFile {
    path: PathBuf,
    /// `path` with symbolic links resolved. The user that scrimp runs as needs access to both paths.
    real: PathBuf,
    needs: Access,
}

impl RequiredFile {
    /// Returns a line with the commands that give `group` access to this file. Returns `None` if this thread's user
    /// already has access.
    fn fix(&self, group: &str) -> Option<String> {
        let paths = [&self.path, &self.real];
        let mut directories: Vec<&Path> = paths.into_iter().flat_map(|path| path.ancestors().skip(1)).collect();
        // Check the file's parent directories from the top down, because those below an inaccessible one cannot be
        // checked.
        directories.sort_by_key(|directory| directory.components().count());

        let is_closed =
            |directory: &&Path| !directory.as_os_str().is_empty() && access(*directory, Access::EXEC_OK).is_err();
        let (path, permissions) = match directories.into_iter().find(is_closed) {
            Some(directory) => (directory, "x"),
            None if access(&self.real, self.needs).is_ok() => return None,
            None if self.needs.contains(Access::WRITE_OK) => (self.real.as_path(), "rwx"),
            None if self.needs.contains(Access::EXEC_OK) => (self.real.as_path(), "rx"),
            None => (self.real.as_path(), "r"),
        };

        let file = self.path.display();
        let path = path.display();
        Some(format!("  {file}: chgrp {group} {path}; chmod g+{permissions} {path}"))
    }
}

/// Returns the existing files and directories that a node of this role uses.
fn required_files(config: &Config, role: Role) -> Vec<RequiredFile> {
    let mut paths = config.files.clone();
    paths.extend(config.cluster.key_path.clone());
    paths.extend(config.admin.token.clone());

    let mut stores = Vec::new();
    for url in config.cluster.seed_urls().filter_map(|url| url.parse().ok()) {
        match url {
            SeedUrl::File(directory) => {
                stores.push(directory.join("clusters").join(config.cluster.name.as_str()).join("seeds"));
                stores.push(directory);
            }
            SeedUrl::S3(url) => paths.extend(url.credentials),
            SeedUrl::Fixed(..) => {}
        }
    }

    let mut executable = Vec::new();
    if role == Role::Balancer {
        let lb = &config.lb;
        paths.extend(lb.proxy.certificates.iter().flat_map(|files| [files.chain.clone(), files.key.clone()]));
        paths.extend(lb.proxy.backend_tls.ca.clone());
        paths.extend(lb.acme.iter().flat_map(|acme| acme.binding_file.clone()));
        paths.extend(lb.failover.token_files().map(Path::to_owned));
        executable.extend(lb.failover.programs().map(|path| (path.to_owned(), Access::READ_OK | Access::EXEC_OK)));
        if let (Mode::Generate, Some(TemplateSource::File(template))) =
            (lb.mode, lb.generate.as_ref().map(|generate| &generate.template))
        {
            paths.push(template.clone());
        }
    }

    if role == Role::Backend {
        let served = config.apps.iter().filter_map(|app| app.files.as_ref());
        executable.extend(served.map(|files| (files.directory.clone(), Access::READ_OK | Access::EXEC_OK)));
    }

    // Balancers write to a seed store, backends only read it.
    let store_access = if role == Role::Balancer { Access::READ_OK | Access::WRITE_OK } else { Access::READ_OK };
    let stores = stores.into_iter().map(|directory| (directory, store_access | Access::EXEC_OK));

    let files = paths.into_iter().map(|path| (path, Access::READ_OK)).chain(executable).chain(stores);
    files.filter_map(|(path, needs)| Some(RequiredFile { real: path.canonicalize().ok()?, path, needs })).collect()
}
