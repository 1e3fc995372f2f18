//! Reads the configuration from flags, environment variables, files and defaults into one [`Config`].
//!
//! A flag beats an environment variable (`SCRIMP_…`), a variable beats the file, and the file beats the default. Lists
//! (seeds, admin addresses, applications) are not merged: the first source that gives one replaces all others. The
//! applications in the main file and in `sites.d/` beside it count as one source.
//!
//! Reading goes on after an error. [`ConfigErrors`] lists all of them, each with its source position and a remedy. The
//! environment is an argument, so that tests can replace it.
//!
//! `args` defines the command line, and `source` finds the files. `tree` parses TOML and JSON, `section` and `value`
//! read tables and values from that tree, and `config_error` collects the errors. `admin`, `app`, `cluster`, `https`, `lb`,
//! `log` and `node` read one section each. `key` reads key files, and `compose` writes the file for `scrimp init` and `scrimp join`.

mod admin;
mod alerts;
mod app;
pub mod args;
mod cluster;
mod compose;
mod dns;
mod error;
mod failover;
mod floating;
mod https;
mod key;
mod lb;
mod log;
mod node;
mod program;
mod reload;
mod section;
mod shared;
mod site;
mod source;
mod state;
mod tree;
mod uses;
mod value;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

pub use admin::{AdminConfig, admin_socket};
use app::Given;
pub use app::{AppConfig, FilesConfig, container_app};
pub use cluster::ClusterConfig;
use cluster::KeysFor;
pub use compose::{Machine, compose, compose_site};
use error::ErrorCollector;
pub use error::{ConfigError, ConfigErrors, SourcePosition};
pub use key::{KeyFile, backend_key_text, key_line, keygen, read_key_file};
pub use lb::{LbConfig, Mode};
pub use log::LogConfig;
pub use node::{GOSSIP_PORT, NodeConfig, RestartPolicy, host_name};
pub use program::{Form, PROGRAMS_MAX, ProcessConfig, ProgramConfig, WrittenProcess};
pub use reload::{check_deploy, check_moves, check_reload, check_rights, restart_needed};
pub use scrimp_discovery::Engine;
use scrimp_model::member::Role;
use scrimp_model::tunnel::Use;
use scrimp_sys::state_file::StateDirectory;
use section::Section;
pub use shared::not_copied;
use site::Site;
pub use site::{CANDIDATES, SITES_D, SiteFile, VariableFiles};
use source::specs_from_flag_or_env;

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
    /// The container engine. A backend offers the applications in its containers.
    pub engine: Option<Engine>,
    /// The settings of `[log]`.
    pub log: LogConfig,
    /// Where the node keeps state for its next start.
    pub state: StateDirectory,
    /// The files that were read.
    pub files: Vec<PathBuf>,
}

/// The purpose for which a configuration is read. Some checks depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// To run a node. Everything is checked.
    Run(Role),
    /// To check everything as for a run. Without a role, the sections of the configuration decide which one it is for.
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
    /// The words after `--`, which replace `program.command`.
    pub command: &'a [OsString],
    /// Whether to assume a program although no source names one: the backend may get it after `--` at its start.
    pub has_program: bool,
    /// A site that counts as if it were saved already.
    pub site: Option<&'a SiteFile>,
    /// Returns the value of an environment variable. An empty value counts as not set.
    pub env: &'a dyn Fn(&str) -> Option<String>,
    /// The directory of the default files. It is [`ETC`], except in tests.
    pub etc: &'a Path,
    /// Validates the address of a seed and returns it in canonical form. The error is a sentence for the user.
    pub read_seed: fn(&str) -> Result<String, String>,
}

impl<'a> Sources<'a> {
    /// Returns sources without `--app`, with the default files in [`ETC`]. Seeds are not checked.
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
    fn named(&self) -> Option<(SourcePosition, PathBuf)> {
        let flag = self.flags.config.clone().map(|path| (SourcePosition::flag("--config"), path));
        let variable = || (self.env)("SCRIMP_CONFIG").filter(|path| !path.trim().is_empty());
        flag.or_else(|| variable().map(|path| (SourcePosition::variable("SCRIMP_CONFIG"), path.into())))
    }
}

/// Reads a configuration.
///
/// # Errors
/// If the configuration has errors. The error lists all of them.
pub fn load(sources: &Sources<'_>, purpose: Purpose) -> Result<Config, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let env = sources.env;
    let named = sources.named();
    let files = source::locate(named.as_ref().map(|(_, path)| path.as_path()), sources.etc, &config_errors);
    let parsed = source::read_main(files.main.as_deref(), named.map(|(position, _)| position), &config_errors);
    let mut sites = site::read_all(&files, sources, &config_errors);
    let mut read: Vec<PathBuf> = files.main.iter().chain(sites.iter().map(|site| &site.path)).cloned().collect();

    // If a file could not be parsed to its end, its settings can seem to be missing. Do not report them then.
    let is_whole = parsed.is_whole && sites.iter().all(|site| site.is_whole);
    let mut root = Section::new(parsed.whole(), &config_errors);
    let has_lb = root.has("lb");
    // A machine that has joined may wait for its first deploy.
    let takes_sites = !sites.is_empty() || files.directory.join(SITES_D).is_dir();
    let has_apps = root.has("use") && !root.has_empty_list("use")
        || (root.has("app") && !root.has_empty_list("app"))
        || takes_sites
        || !specs_from_flag_or_env(sources.apps, env).is_empty();
    let (mut apps, engine) = read_apps(sources, tables("app", &mut root, &mut sites), &config_errors);
    let uses = uses::read(tables("use", &mut root, &mut sites), &apps);
    let written = program::read(&mut root, &mut sites, sources, &config_errors);
    sites.iter_mut().for_each(|site| site.root.finish_keys());
    let role = match purpose {
        Purpose::Run(role) | Purpose::Check(Some(role)) => Some(role),
        _ if has_lb || apps.iter().any(|(_, app)| !app.backends.is_empty()) => Some(Role::Balancer),
        _ => (has_apps || written.has_named()).then_some(Role::Backend),
    };
    // A wrong command is reported once, and not again by each setting that needs a program.
    let has_program = sources.has_program || !written.is_empty() || !is_whole;
    let sources = &Sources { has_program, ..*sources };
    let node = root.section("node");
    let advertise_position = node.position("advertise");
    let (mut node, has_addresses) = node::read(node, sources, role, &written);
    let keys_for = match purpose {
        Purpose::Inspect => KeysFor::None,
        _ if has_addresses && is_whole => KeysFor::Node(&node),
        _ => KeysFor::Unknown,
    };
    let mut cluster = cluster::read(root.section("cluster"), sources, keys_for, role);
    // A backend that shares its file with a balancer needs no seed to find it.
    if purpose == Purpose::Run(Role::Backend) && has_lb && node.is_default_bind && cluster.seeds.is_empty() {
        cluster.seeds.push(format!("127.0.0.1:{GOSSIP_PORT}"));
    }
    cluster.invited.iter().for_each(|invited| node.take_name(&invited.pass.node.name));
    if purpose != Purpose::Run(Role::Balancer) && has_lb && !cluster.keys.is_empty() {
        written.require_users(&config_errors);
    }
    let admin = admin::read(root.section("admin"), sources.flags, env, role, purpose != Purpose::Inspect);
    let lb = LbConfig::read(root.section("lb"), role != Some(Role::Backend) && purpose != Purpose::Inspect);
    if let Some(floating) = node.fixed_address().filter(|own| lb.failover.floating_addresses().contains(own)) {
        let message = format!("{floating} is the floating address, which moves: advertise this machine's own address");
        config_errors.add(advertise_position, message);
    }
    let log = log::read(root.section("log"), sources.flags, env);
    let has_only_lists =
        engine.is_none() && uses.is_empty() && !apps.is_empty() && apps.iter().all(|(_, app)| !app.backends.is_empty());
    if role == Some(Role::Backend)
        && purpose != Purpose::Inspect
        && (!has_apps || has_only_lists)
        && !written.has_named()
        && !takes_sites
        && is_whole
    {
        let remedy = "use --app NAME:PORT, or [[app]] with name and port in the configuration file";
        config_errors
            .add(SourcePosition::nowhere(), format!("a backend without applications has nothing to offer: {remedy}"));
    }
    root.finish();
    app::check_auto_ports(&apps, role != Some(Role::Backend) || sources.has_program, &config_errors);
    app::check_conflicts(&apps, &config_errors);
    let programs = written.assign(&mut apps, &sites, &config_errors);
    for file in apps.iter().flat_map(|(_, app)| &app.users_files) {
        if !read.contains(file) {
            read.push(file.clone());
        }
    }
    // Backends do not offer applications with lists: balancers serve these.
    let is_used = |app: &AppConfig| role != Some(Role::Backend) || app.backends.is_empty();
    let apps = apps.into_iter().map(|(_, app)| app).filter(is_used).collect();
    let state = state::choose(&cluster.name, role, &node.name, env);
    config_errors.into_result(Config {
        role,
        node,
        cluster,
        admin,
        lb,
        apps,
        programs,
        uses,
        engine,
        log,
        state,
        files: read,
    })
}

/// Reads only the programs, for the launcher: those of the saved files, and those that a deploy is trying.
///
/// An upgrade leaves the launcher running, so the files may have keys and values of a newer version. It ignores these.
///
/// # Errors
/// If errors in the files leave no program.
pub fn processes(sources: &Sources<'_>) -> Result<Vec<WrittenProcess>, ConfigErrors> {
    let candidates = SiteFile::candidates();
    let of_candidates =
        candidates.iter().filter_map(|site| read_processes(&Sources { site: Some(site), ..*sources }).ok());
    let mut all: Vec<WrittenProcess> = of_candidates.flatten().collect();
    match read_processes(sources) {
        Ok(saved) => drop(all.splice(..0, saved)),
        // A deploy may replace a broken site.
        Err(_) if !all.is_empty() => {}
        Err(errors) => return Err(errors),
    }
    Ok(all)
}

fn read_processes(sources: &Sources<'_>) -> Result<Vec<WrittenProcess>, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let files = source::locate(sources.named().as_ref().map(|(_, path)| path.as_path()), sources.etc, &config_errors);
    let mut root = Section::new(source::read_main(files.main.as_deref(), None, &config_errors).whole(), &config_errors);
    let mut sites = site::read_all(&files, sources, &config_errors);
    let processes = program::read(&mut root, &mut sites, sources, &config_errors).into_processes();
    if processes.is_empty() { config_errors.into_result(processes) } else { Ok(processes) }
}

/// Reads only the settings of `[admin]`, for a client of the running node. Errors in other sections do not matter, and
/// a default file that this user cannot read counts as missing.
///
/// # Errors
/// If `[admin]` has errors, or if nothing in a file can be parsed.
pub fn admin(sources: &Sources<'_>) -> Result<AdminConfig, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let elsewhere = ErrorCollector::default();
    let named = sources.named();
    let files = source::locate(named.as_ref().map(|(_, path)| path.as_path()), sources.etc, &elsewhere);
    let is_closed = named.is_none() && files.main.as_deref().is_some_and(|file| scrimp_sys::paths::open(file).is_err());
    let parsed = source::read_main(files.main.as_deref(), named.map(|(position, _)| position), &elsewhere);
    let is_empty = parsed.is_empty() && !is_closed;
    let mut root = Section::new(parsed.root, &elsewhere);
    let section = root.section("admin").with_collector(&config_errors);
    let admin = admin::read(section, sources.flags, sources.env, None, false);
    if is_empty { elsewhere.into_result(admin) } else { config_errors.into_result(admin) }
}

/// Reads only the settings of `[lb.alerts]`, and the files that they name. Errors in other sections do not matter.
///
/// # Errors
/// If `[lb.alerts]` has errors.
pub fn alerts(sources: &Sources<'_>) -> Result<scrimp_alert::Settings, ConfigErrors> {
    let (config_errors, elsewhere) = (ErrorCollector::default(), ErrorCollector::default());
    let files = source::locate(sources.named().as_ref().map(|(_, path)| path.as_path()), sources.etc, &elsewhere);
    let mut root = Section::new(source::read_main(files.main.as_deref(), None, &elsewhere).root, &elsewhere);
    let settings = alerts::read(root.section("lb").section("alerts").with_collector(&config_errors), true);
    config_errors.into_result(settings)
}

impl Config {
    /// Returns the settings of `[program]` or `-- COMMAND`, if there is a command.
    #[must_use]
    pub fn single_program(&self) -> Option<&ProgramConfig> {
        self.programs.iter().find(|program| program.form != Form::List)
    }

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

/// Takes the tables `[[key]]` of the main file and of all sites.
fn tables<'n>(key: &'static str, root: &mut Section<'n>, sites: &mut [Site<'n>]) -> Vec<Section<'n>> {
    root.sections(key).into_iter().chain(sites.iter_mut().flat_map(|site| site.root.sections(key))).collect()
}

/// Returns the applications from `--app`, or else from `SCRIMP_APP`, or else from the files. Those in the files are
/// checked in any case. Also returns the engine whose containers name further ones.
fn read_apps(
    sources: &Sources<'_>,
    tables: Vec<Section<'_>>,
    config_errors: &ErrorCollector,
) -> (Vec<app::Positioned>, Option<Engine>) {
    let mut written: Vec<Given> = tables.into_iter().filter_map(app::read_given).collect();
    let specs = specs_from_flag_or_env(sources.apps, sources.env);
    if !specs.is_empty() {
        let read = |(position, spec): &(SourcePosition, String)| match spec.parse::<Engine>() {
            Ok(engine) => Some(Given::Engine(position.clone(), engine)),
            Err(_) => app::read(Section::new(app::spec_table(position, spec, config_errors)?, config_errors))
                .map(|app| Given::App(Box::new(app))),
        };
        written = specs.iter().filter_map(read).collect();
    }
    let (mut apps, mut engines) = (Vec::new(), Vec::new());
    for given in written {
        match given {
            Given::App(app) => apps.push(*app),
            Given::Engine(position, engine) => engines.push((position, engine)),
        }
    }
    engines.dedup_by(|(_, one), (_, other)| one == other);
    if let [_, (position, second), ..] = engines.as_slice() {
        config_errors.add(position.clone(), format!("{second} is the second source of containers: remove one"));
    }
    (apps, engines.into_iter().next().map(|(_, engine)| engine))
}
