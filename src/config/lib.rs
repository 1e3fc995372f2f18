//! Reads the configuration from flags, environment variables, files and defaults into one [`Config`].
//!
//! A flag overrides an environment variable (`SCRIMP_…`), a variable overrides the file, and the file overrides the
//! default. Lists (seeds, admin addresses, applications) are not merged: the first source that gives one replaces all
//! others. The applications in the main file and in the `sites.d/` next to it count as one source.
//!
//! Reading continues after an error. [`ConfigErrors`] lists all errors, each with its source position and a suggested fix how to
//! fix it. The environment is passed in as an argument, so that tests can replace it.
//!
//! `args` defines the command line, and `source` finds the files. `tree` parses TOML and JSON, `section` and `value`
//! read tables and values from that tree, and `error` collects the errors. `admin`, `app`, `cluster`, `https`, `lb`,
//! `log` and `node` read one section each. `key` reads key files, and `compose` writes the file for `scrimp init` and
//! `scrimp join`. `texts` keeps what was read, so that a node can read one file again without the others.
//! `skipped` lets a node start without the sites that have errors.

mod acme;
mod admin;
mod alerts;
mod app;
pub mod args;
mod cluster;
mod compose;
mod dns;
pub mod dotenv;
pub mod environment_file;
mod error;
mod failover;
mod floating;
mod key;
mod lb;
mod log;
mod needs;
mod node;
mod program;
mod reload;
mod section;
mod shared;
mod site;
mod skipped;
mod source;
mod state;
mod texts;
mod tree;
mod uses;
mod value;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

pub use admin::{AdminConfig, admin_socket};
use app::AppOrEngine;
pub use app::{AppConfig, FilesConfig, container_app};
pub use cluster::ClusterConfig;
use cluster::KeysFor;
pub use compose::{Machine, compose, compose_site};
use error::ErrorCollector;
pub use error::{ConfigError, ConfigErrors, SourcePosition};
pub use key::{KeyFile, backend_key_text, key_line, keygen, read_key_file};
pub use lb::{LbConfig, Mode};
pub use log::LogConfig;
pub use needs::SiteNeeds;
pub use node::{GOSSIP_PORT, NodeConfig, host_name};
pub use program::{PROGRAMS_MAX, ProcessConfig, ProgramConfig, RestartPolicy, WrittenProcess};
pub use reload::{check_default_user, check_deploy, check_moves, check_permissions, check_reload, restart_needed};
pub use scrimp_external_discovery::Engine;
use scrimp_model::Failure;
use scrimp_model::member::Role;
use scrimp_model::tunnel::Use;
use scrimp_sys::state_file::StateDirectory;
use section::Section;
pub use shared::not_copied;
use site::Site;
pub use site::{CANDIDATES, DEPLOY_LOCK, EDIT_ID_PREFIX, SITES_D, SiteFile, VariableFiles};
pub use skipped::{SavedApp, Skipped, load_for_start};
use source::specs_from_flag_or_env;
pub use source::{FORMER_MAIN_FILES, MAIN_FILE, MAIN_FILES};
use texts::TextReader;
pub use texts::{Reread, Texts};

/// The directory of the default configuration files.
pub const ETC: &str = "/etc/scrimp";

/// Maximum number of elements in lists such as seeds and admin addresses.
const LIST_MAX: usize = 64;

/// The validated settings of a node.
#[derive(Debug, Clone)]
pub struct Config {
    /// The role that the configuration was checked for, or `None` if neither is configured.
    pub role: Option<Role>,
    /// The settings of `[node]`.
    pub node: NodeConfig,
    /// The settings of `[cluster]`.
    pub cluster: ClusterConfig,
    /// The settings of `[admin]`.
    pub admin: AdminConfig,
    /// The settings of `[lb]`.
    pub lb: LbConfig,
    /// The applications of a backend, in the order of the configuration.
    pub apps: Vec<AppConfig>,
    /// The programs of a backend, in the order of the configuration.
    pub programs: Vec<ProgramConfig>,
    /// The internal applications that the programs of a backend connect to.
    pub uses: Vec<Use>,
    /// The container engine, if one is configured. A backend offers the applications that its containers declare.
    pub engine: Option<Engine>,
    /// The settings of `[log]`.
    pub log: LogConfig,
    /// Where the node keeps state for its next start.
    pub state: StateDirectory,
    /// The files that were read.
    pub files: Vec<PathBuf>,
    /// The contents of these files when they were read.
    pub texts: Texts,
    /// The sites that [`load_for_start`] has left out, and that the node has not read since.
    pub skipped: Skipped,
}

/// The purpose for which a configuration is read. Some checks depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// To run a node. Everything is checked, except [`ProcessConfig::check_scrimp_command`].
    Run(Role),
    /// To check everything as if a node were started. With `None`, the role is inferred from the configured sections.
    Check(Option<Role>),
    /// To use some of the settings in a command. Keys are not read, and settings that only a running node needs may be
    /// missing.
    Inspect,
}

/// The sources of a configuration.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    /// The command line flags.
    pub flags: &'a args::Common,
    /// The values of `--app`.
    pub apps: &'a [String],
    /// The value of `--restart`.
    pub restart: Option<&'a str>,
    /// The words after `--`: a program and its arguments.
    pub command: &'a [OsString],
    /// Whether to assume that the backend runs a program, even if no source configures one. This is for callers that
    /// cannot know whether the backend is started with a command after `--`.
    pub has_program: bool,
    /// A site that is read as if it were already saved in `sites.d`, in place of the file with its name.
    pub site: Option<&'a SiteFile>,
    /// Returns the value of an environment variable. An empty value counts as not set.
    pub env: &'a dyn Fn(&str) -> Option<String>,
    /// The directory of the default files. It is [`ETC`], except in tests.
    pub etc: &'a Path,
    /// Validates the address of a seed and returns it in canonical form.
    pub read_seed: fn(&str) -> Result<String, Failure>,
}

impl<'a> Sources<'a> {
    /// Returns the configuration sources for these flags and environment variables, with the default files in [`ETC`].
    /// They have no `--app` values, and accept any seed address without validation.
    pub fn new(flags: &'a args::Common, env: &'a dyn Fn(&str) -> Option<String>) -> Self {
        let read_seed = |url: &str| Ok(url.to_owned());
        Self {
            flags,
            apps: &[],
            restart: None,
            command: &[],
            has_program: true,
            site: None,
            env,
            etc: Path::new(ETC),
            read_seed,
        }
    }

    /// Returns the path in `--config` or else in `SCRIMP_CONFIG`, with its source position.
    fn config_path(&self) -> Option<(SourcePosition, PathBuf)> {
        if let Some(path) = &self.flags.config {
            return Some((SourcePosition::flag("--config"), path.clone()));
        }

        let path = (self.env)("SCRIMP_CONFIG").filter(|path| !path.trim().is_empty())?;
        Some((SourcePosition::variable("SCRIMP_CONFIG"), path.into()))
    }

    /// Finds the configuration files, and returns a reader that reads all of them from disk.
    fn reader(&self, config_errors: &ErrorCollector) -> TextReader {
        let named = self.config_path().map(|(_, path)| path);
        TextReader::from_disk(source::locate(named.as_deref(), self.etc, config_errors))
    }
}

/// Reads a configuration.
///
/// # Errors
/// If the configuration has errors. The error lists all of them.
pub fn load(sources: &Sources<'_>, purpose: Purpose) -> Result<Config, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let config = read(sources, purpose, &sources.reader(&config_errors), None, &config_errors);
    config_errors.into_result(config)
}

/// Reads the configuration of a node with `role`. `scope` selects the files that are read from disk.
///
/// # Errors
/// If these files have errors, or conflict with the texts that the node runs.
pub fn reread(sources: &Sources<'_>, role: Role, scope: Reread<'_>) -> Result<Config, ConfigErrors> {
    let purpose = Purpose::Run(role);
    let (running, site, candidate) = match scope {
        Reread::All => return load(sources, purpose),
        Reread::File { running, site } => (running, site, None),
        Reread::Candidate { running, site } => (running, Some(&site.name), Some(site)),
    };

    let config_errors = ErrorCollector::default();
    let sources = Sources { site: candidate, ..*sources };
    let reader = TextReader::of_one_file(&running.texts, site);
    let kept_settings = site.is_some().then_some(running);
    let mut config = read(&sources, purpose, &reader, kept_settings, &config_errors);

    // Keep the programs of the other files as they are. `scrimp restart` may have given one newer settings than its
    // kept text has.
    for program in config.programs.iter_mut().filter(|program| program.site.as_ref() != site) {
        if let Some(kept) = running.programs.iter().find(|kept| kept.name == program.name) {
            program.clone_from(kept);
        }
    }

    config.skipped = skipped::remaining(&running.skipped, site, &config, &config_errors);
    skipped::hold_uses(&mut config, &config_errors);
    config_errors.into_result(config)
}

/// Reads a configuration for a command that changes only [`Sources::site`]. Also returns the errors that the files have
/// without that site, if there are any. Defaults replace the settings that these errors concern.
///
/// # Errors
/// If the site has errors, or conflicts with another file.
pub fn load_for_site(sources: &Sources<'_>, purpose: Purpose) -> Result<(Config, Option<ConfigErrors>), ConfigErrors> {
    let read_with = |site: Option<&SiteFile>| {
        let config_errors = ErrorCollector::default();
        let sources = Sources { site, ..*sources };
        let config = read(&sources, purpose, &sources.reader(&config_errors), None, &config_errors);
        (config, config_errors.into_sorted())
    };

    let (config, all_errors) = read_with(sources.site);
    if all_errors.is_empty() {
        return Ok((config, None));
    }

    let deleted = sources.site.map(|site| SiteFile { text: String::new(), ..site.clone() });
    let (_, errors_without_site) = read_with(deleted.as_ref());
    let (others, own): (Vec<_>, Vec<_>) = all_errors.into_iter().partition(|error| errors_without_site.contains(error));
    if own.is_empty() { Ok((config, Some(ConfigErrors(others)))) } else { Err(ConfigErrors(own)) }
}

/// Reads [`Sources::site`] as if the machine had no other file, to find out what that site needs. Ignores all errors.
#[must_use]
pub fn load_site_alone(sources: &Sources<'_>) -> Config {
    read(sources, Purpose::Inspect, &TextReader::without_files(sources.etc), None, &ErrorCollector::default())
}

/// Reads a configuration through `reader`, and records its errors.
///
/// With `kept_settings`, only the applications, the programs and the `[[use]]` tables are new. The other sections are
/// copied from there, because reading them again would also read the keys and tokens that they refer to.
fn read(
    sources: &Sources<'_>,
    purpose: Purpose,
    reader: &TextReader,
    kept_settings: Option<&Config>,
    config_errors: &ErrorCollector,
) -> Config {
    let env = sources.env;
    let is_full_check = purpose != Purpose::Inspect;

    let files = &reader.files;
    let named_at = sources.config_path().map(|(position, _)| position);
    let parsed = source::parse_file(reader, files.main.as_deref(), named_at, config_errors);
    let mut sites = site::read_all(reader, sources, config_errors);
    // A syntax error hides the settings of its file. They must not be reported as missing then.
    let is_fully_parsed = parsed.is_fully_parsed && sites.iter().all(|site| site.is_fully_parsed);
    let mut root = Section::new(parsed.root_or_empty(), config_errors);

    // Look at the top-level keys now, because reading a table removes it from `root`.
    let has_lb = root.has("lb");
    // An empty `sites.d` directory also shows that this machine is meant to run sites: it may have just joined, and be
    // waiting for its first deploy.
    let takes_sites = !sites.is_empty() || files.directory.join(SITES_D).is_dir();
    let has_tables = |key| root.has(key) && !root.has_empty_list(key);
    let has_apps =
        has_tables("use") || has_tables("app") || takes_sites || !specs_from_flag_or_env(sources.apps, env).is_empty();

    let (mut apps, engine) = read_apps(sources, take_tables("app", &mut root, &mut sites), reader, config_errors);
    let uses = uses::read(take_tables("use", &mut root, &mut sites), &apps);
    let program_tables = program::read(&mut root, &mut sites, sources, config_errors);
    for site in &mut sites {
        site.root.finish_keys();
    }

    let role = match purpose {
        Purpose::Run(role) | Purpose::Check(Some(role)) => Some(role),
        _ if has_lb || apps.iter().any(|(_, app)| !app.backends.is_empty()) => Some(Role::Balancer),
        _ if has_apps || program_tables.has_program_in_file() => Some(Role::Backend),
        _ => None,
    };
    let is_backend = role == Some(Role::Backend);

    // Assume that there is a program even if its command is invalid or a file has a syntax error. Otherwise each
    // setting that needs a program would report a follow-up error.
    let has_program = sources.has_program || !program_tables.is_empty() || !is_fully_parsed;
    let sources = &Sources { has_program, ..*sources };

    let mut config = match kept_settings {
        Some(kept) => kept.clone(),
        None => {
            let facts = FileFacts { role, is_fully_parsed, texts: reader.texts() };
            read_settings(root, sources, purpose, facts, config_errors)
        }
    };
    if purpose != Purpose::Run(Role::Balancer) && has_lb && !config.cluster.keys.is_empty() {
        program_tables.require_users(config_errors);
    }
    if matches!(purpose, Purpose::Check(_)) {
        program_tables.check_scrimp_commands(config_errors);
    }

    // Ignore applications with the setting `backends` (service discovery) when checking that a backend node has
    // something to offer. Only balancers use such applications.
    let has_only_lists =
        engine.is_none() && uses.is_empty() && !apps.is_empty() && apps.iter().all(|(_, app)| !app.backends.is_empty());
    let has_work = (has_apps && !has_only_lists) || program_tables.has_program_in_file() || takes_sites;
    if is_backend && is_full_check && is_fully_parsed && !has_work {
        let fix = "use --app NAME:PORT, or [[app]] with name and port in the configuration file";
        let message = format!("a backend without applications has nothing to offer: {fix}");
        config_errors.add(SourcePosition::nowhere(), message);
    }

    app::check_auto_ports(&apps, !is_backend || sources.has_program, config_errors);
    app::check_conflicts(&apps, config_errors);
    config.programs = program_tables.assign(&mut apps, &sites, config_errors);
    config.files = files_read(files.main.clone(), &sites, &apps);
    config.texts = reader.texts();

    // On a backend, drop the applications with the setting `backends` (service discovery): only balancers use them.
    let is_used = |app: &AppConfig| !is_backend || app.backends.is_empty();
    let apps = apps.into_iter().map(|(_, app)| app).filter(is_used).collect();
    Config { apps, uses, engine, ..config }
}

/// The results of reading the applications and programs, on which the other sections depend.
struct FileFacts {
    role: Option<Role>,
    /// Whether no file has a syntax error.
    is_fully_parsed: bool,
    texts: Texts,
}

/// Reads the sections that only the main file can have, such as `[cluster]` and `[lb]`. The result has no applications
/// and no programs.
fn read_settings(
    mut root: Section<'_>,
    sources: &Sources<'_>,
    purpose: Purpose,
    FileFacts { role, is_fully_parsed, texts }: FileFacts,
    config_errors: &ErrorCollector,
) -> Config {
    let env = sources.env;
    let is_full_check = purpose != Purpose::Inspect;

    let node_section = root.section("node");
    let advertise_position = node_section.position("advertise");
    let (mut node, has_valid_addresses) = node::read(node_section, sources);

    let keys_for = match purpose {
        Purpose::Inspect => KeysFor::None,
        _ if has_valid_addresses && is_fully_parsed => KeysFor::Node(&node),
        _ => KeysFor::Unknown,
    };
    let mut cluster = cluster::read(root.section("cluster"), sources, keys_for, role);
    if let Some(invited) = &cluster.invited {
        node.take_name(&invited.pass.node.name);
    }

    // If a backend's configuration file also has an `[lb]` section, a balancer runs on the same machine. Use that
    // balancer as the default seed.
    if purpose == Purpose::Run(Role::Backend) && root.has("lb") && node.is_default_bind && cluster.seeds.is_empty() {
        cluster.seeds.push(format!("127.0.0.1:{GOSSIP_PORT}"));
    }

    let admin = admin::read(root.section("admin"), sources.flags, env, role, is_full_check);
    let lb = LbConfig::read(root.section("lb"), is_full_check && role != Some(Role::Backend));
    check_not_floating(&node, &lb, advertise_position, config_errors);
    let log = log::read(root.section("log"), sources.flags, env);
    root.finish();

    Config {
        state: state::choose(&cluster.name, role, &node.name, env),
        role,
        node,
        cluster,
        admin,
        lb,
        log,
        texts,
        apps: Vec::new(),
        programs: Vec::new(),
        uses: Vec::new(),
        engine: None,
        files: Vec::new(),
        skipped: Skipped::default(),
    }
}

/// Records an error at `position` if the node advertises the floating address of the failover as its own address.
fn check_not_floating(node: &NodeConfig, lb: &LbConfig, position: SourcePosition, config_errors: &ErrorCollector) {
    if let Some(floating) = node.fixed_address().filter(|own| lb.failover.floating_addresses().contains(own)) {
        let message = format!("{floating} is the floating address, which moves: advertise this machine's own address");
        config_errors.add(position, message);
    }
}

/// Lists the files of a configuration: the main file, the sites, and the `users` files of the applications.
fn files_read(main: Option<PathBuf>, sites: &[Site<'_>], apps: &[app::PositionedApp]) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = main.into_iter().chain(sites.iter().map(|site| site.path.clone())).collect();

    for file in apps.iter().flat_map(|(_, app)| &app.users_files) {
        if !files.contains(file) {
            files.push(file.clone());
        }
    }
    files
}

/// Reads only the programs, for the launcher: first those in the saved files, then those in the sites that are being
/// deployed.
///
/// An upgrade leaves the old launcher running, so the files may have keys and values of a newer version. Errors are
/// therefore ignored as long as some program can be read.
///
/// # Errors
/// If the files have errors, and no program can be read.
pub fn processes(sources: &Sources<'_>) -> Result<Vec<WrittenProcess>, ConfigErrors> {
    let candidates = SiteFile::candidates();
    let of_candidates =
        candidates.iter().filter_map(|site| read_processes(&Sources { site: Some(site), ..*sources }).ok());
    let of_candidates: Vec<WrittenProcess> = of_candidates.flatten().collect();

    let mut processes = match read_processes(sources) {
        Ok(saved) => saved,
        // Errors in the saved files must not block a deploy, which may be replacing the broken site.
        Err(_) if !of_candidates.is_empty() => Vec::new(),
        Err(errors) => return Err(errors),
    };
    processes.extend(of_candidates);
    Ok(processes)
}

fn read_processes(sources: &Sources<'_>) -> Result<Vec<WrittenProcess>, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let reader = sources.reader(&config_errors);
    let parsed = source::parse_file(&reader, reader.files.main.as_deref(), None, &config_errors);
    let mut root = Section::new(parsed.root_or_empty(), &config_errors);
    let mut sites = site::read_all(&reader, sources, &config_errors);

    let processes = program::read(&mut root, &mut sites, sources, &config_errors).into_processes();
    if processes.is_empty() { config_errors.into_result(processes) } else { Ok(processes) }
}

/// Reads only the settings of `[admin]`, for a client of the running node. Errors in other sections do not matter, and
/// a default file that this user cannot read counts as missing.
///
/// # Errors
/// If `[admin]` has errors, if it is unclear which file is the main one, or if nothing in a file can be parsed.
pub fn admin(sources: &Sources<'_>) -> Result<AdminConfig, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let other_errors = ErrorCollector::default();

    let config_path = sources.config_path();
    let reader = sources.reader(&config_errors);
    let main = reader.files.main.as_deref();
    let is_unreadable_default =
        config_path.is_none() && main.is_some_and(|file| scrimp_sys::paths::open(file).is_err());
    let parsed = source::parse_file(&reader, main, config_path.map(|(position, _)| position), &other_errors);
    let is_file_broken = parsed.is_empty() && !is_unreadable_default;

    let mut root = Section::new(parsed.root, &other_errors);
    let section = root.section("admin").with_collector(&config_errors);
    let admin = admin::read(section, sources.flags, sources.env, None, false);

    if is_file_broken { other_errors.into_result(admin) } else { config_errors.into_result(admin) }
}

/// Reads only the settings of `[lb.alerts]`, and the files that they refer to. Errors in other sections do not matter.
///
/// # Errors
/// If `[lb.alerts]` has errors, or if it is unclear which file is the main one.
pub fn alerts(sources: &Sources<'_>) -> Result<scrimp_alert::Settings, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let other_errors = ErrorCollector::default();

    let reader = sources.reader(&config_errors);
    let parsed = source::parse_file(&reader, reader.files.main.as_deref(), None, &other_errors);
    let mut root = Section::new(parsed.root, &other_errors);

    let settings = alerts::read(root.section("lb").section("alerts").with_collector(&config_errors), true);
    config_errors.into_result(settings)
}

impl Config {
    /// Returns the settings of the gossip for a role.
    #[must_use]
    pub fn gossip(&self, role: Role) -> scrimp_gossip::Config {
        scrimp_gossip::Config {
            invited: self.cluster.invited.clone(),
            cluster: self.cluster.name.clone(),
            keys: self.cluster.keys.clone(),
            name: self.node.name.clone(),
            role,
            bind: self.node.bind,
            is_auto: self.node.finds_address(),
        }
    }
}

/// Removes and returns the TOML tables `[[key]]` from the main file and from all site files.
fn take_tables<'n>(key: &'static str, root: &mut Section<'n>, sites: &mut [Site<'n>]) -> Vec<Section<'n>> {
    root.sections(key).into_iter().chain(sites.iter_mut().flat_map(|site| site.root.sections(key))).collect()
}

/// Returns the applications from `--app`, or else from `SCRIMP_APP`, or else from the files. The `tables` from the
/// files are checked for errors even if they are overridden. Also returns the container engine, if one is configured as
/// a source of further applications.
fn read_apps(
    sources: &Sources<'_>,
    tables: Vec<Section<'_>>,
    reader: &TextReader,
    config_errors: &ErrorCollector,
) -> (Vec<app::PositionedApp>, Option<Engine>) {
    let mut entries: Vec<AppOrEngine> =
        tables.into_iter().filter_map(|table| app::read_app_or_engine(table, reader)).collect();

    let specs = specs_from_flag_or_env(sources.apps, sources.env);
    if !specs.is_empty() {
        let read_spec = |(position, spec): &(SourcePosition, String)| {
            if let Ok(engine) = spec.parse::<Engine>() {
                return Some(AppOrEngine::Engine(position.clone(), engine));
            }

            let table = app::spec_table(position, spec, config_errors)?;
            let app = app::read(Section::new(table, config_errors), reader)?;
            Some(AppOrEngine::App(Box::new(app)))
        };
        entries = specs.iter().filter_map(read_spec).collect();
    }

    let mut apps = Vec::new();
    let mut engines = Vec::new();
    for entry in entries {
        match entry {
            AppOrEngine::App(app) => apps.push(*app),
            AppOrEngine::Engine(position, engine) => engines.push((position, engine)),
        }
    }

    // A node can use only one container engine. Listing the same one several times is no error.
    engines.dedup_by(|(_, one), (_, other)| one == other);
    if let [_, (position, second), ..] = engines.as_slice() {
        config_errors.add(position.clone(), format!("{second} is the second source of containers: remove one"));
    }

    (apps, engines.into_iter().next().map(|(_, engine)| engine))
}
