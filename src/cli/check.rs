//! `scrimp check`: validates the configuration. In generate mode, nginx also checks the file that would be written. If
//! root runs it, it also checks that the user of the systemd unit can use the files.
//!
//! A balancer serves all applications in its configuration, except those with port `auto` or `files`, which need a
//! backend. A balancer and a backend on one machine can share a file. So a file with `[lb]` and such an application is
//! accepted only if this machine has a backend, or if `--role` is given, as for checking the file of another machine.

use std::sync::Arc;

use scrimp_config::{AppConfig, Config, LbConfig, Mode, ProgramConfig, Purpose, Sources, args};
use scrimp_generate::Generator;
use scrimp_generate::workers::Program;
use scrimp_model::member::Role;
use scrimp_model::tunnel::{LocalAddress, Use};
use scrimp_supervisor::process;
use scrimp_sys::users;

use super::service::Unit;
use super::{ExitReason, environment, print, read_seed};
use crate::client::Client;

pub(super) async fn run(args: &args::Check) -> Result<(), ExitReason> {
    let sources = Sources { apps: &args.apps, read_seed, ..Sources::new(&args.common, &environment) };
    let config = scrimp_config::load(&sources, Purpose::Check(args.role))?;

    if config.lb.mode == Mode::Proxy && config.role != Some(Role::Backend) {
        scrimp_proxy::tls::check(&config.lb.proxy)
            .map_err(|error| ExitReason::Invalid(format!("lb.certificate: {error}")))?;
    }

    let generator = config.lb.generate.clone().map(|generate| Generator::new(generate, Arc::default()));
    let generator = generator.transpose().map_err(|error| invalid(&error))?;
    if let Some(generator) = &generator {
        generator.check().await.map_err(|error| invalid(&error))?;
    }

    check_invitation(&config)?;
    check_sockets(&config)?;

    let is_for_this_machine = args.role.is_none();
    let mut roles: Vec<Role> = config.role.into_iter().collect();
    if is_for_this_machine && config.role == Some(Role::Balancer) && is_shared_with_backend(&config).await? {
        roles.push(Role::Backend);
    }

    for role in &roles {
        if let Some(message) = Unit::of(*role).and_then(|unit| unit.inaccessible_files(&config, *role)) {
            return Err(ExitReason::Invalid(message));
        }
    }

    let mut programs = String::new();
    if roles.contains(&Role::Backend) {
        for program in &config.programs {
            programs += &check_program(program, is_for_this_machine)?;
        }
    }

    let php_note = scrimp_offer::files::check_php(&config.apps).err().map(|warning| format!("note: {warning}\n"));
    let notes = readable_key_notes(&config) + &php_note.unwrap_or_default();
    print(&(summary(&config, &roles, generator.as_ref()) + &programs + &notes))
}

/// Fails if a backend's invitation does not allow its internal applications or a `[[use]]`. A missing domain alone is
/// only a note in the summary.
fn check_invitation(config: &Config) -> Result<(), ExitReason> {
    let internal_apps = config.apps.iter().filter(|entry| entry.app.is_internal()).cloned().collect();
    let internal = Config { apps: internal_apps, ..config.clone() };

    if scrimp_config::check_permissions(&[], &[], &internal).is_err() {
        // Check the whole configuration again to build the error. It suggests a new invitation, which should also allow
        // any domains that the current one lacks.
        scrimp_config::check_permissions(&[], &[], config).map_err(ExitReason::Invalid)?;
    }

    Ok(())
}

/// Returns whether a backend on this machine also uses the balancer's `config`. Fails if a setting needs a backend, but
/// this machine has none.
async fn is_shared_with_backend(config: &Config) -> Result<bool, ExitReason> {
    if !config.programs.is_empty() {
        return Ok(true);
    }

    // Skip applications with a list of `backends`, because the balancer serves those itself.
    let offered = || config.apps.iter().filter(|app| app.backends.is_empty());
    let has_backend_settings = offered().next().is_some() || config.engine.is_some() || !config.uses.is_empty();
    if !has_backend_settings {
        return Ok(false);
    }
    if has_backend().await {
        return Ok(true);
    }

    if !config.uses.is_empty() {
        Err(ExitReason::Invalid(BALANCER_USES_NOTHING.to_owned()))
    } else if let Some(engine) = &config.engine {
        Err(ExitReason::Invalid(format!("{engine}: {BALANCER_HAS_NO_CONTAINERS}")))
    } else if let Some(app) = offered().find(|app| app.files.is_some()) {
        Err(ExitReason::Invalid(format!("{}: {BALANCER_SERVES_NO_FILES}", app.app.name)))
    } else if let Some(app) = offered().find(|app| app.has_auto_port) {
        Err(ExitReason::Invalid(format!("{}: {BALANCER_STARTS_NOTHING}", app.app.name)))
    } else {
        Ok(false)
    }
}

/// Returns a note for each file with a secret of the balancer, such as a private key or an API token, that the user of
/// this machine's backend service can read.
fn readable_key_notes(config: &Config) -> String {
    if !Unit::is_chosen(Role::Backend) {
        return String::new();
    }

    let Some(unit) = Unit::of(Role::Backend) else { return String::new() };
    unit.readable_keys(config).iter().map(|note| format!("note: {note}\n")).collect()
}

const BALANCER_HAS_NO_CONTAINERS: &str = "only a backend offers the applications in containers: run `scrimp backend` on their \
    machine. To check a file for another machine, use --role";
const BALANCER_USES_NOTHING: &str = "only a backend opens the port of a [[use]]: start `scrimp backend` alongside this \
    balancer, with `systemctl enable --now scrimp-backend`. To check a file for another machine, use --role";
const BALANCER_SERVES_NO_FILES: &str = "a balancer serves no files: start `scrimp backend` alongside it, with `systemctl \
    enable --now scrimp-backend`. To check a file for another machine, use --role";
const BALANCER_STARTS_NOTHING: &str = "a balancer starts no program, so it cannot choose the port of an application: write \
    the port, or let a backend start the program: `scrimp backend ... -- ./server`. To check a file for another machine, \
    use --role";

/// Rejects the Unix socket of a `[[use]]` if another user could listen at its path instead.
fn check_sockets(config: &Config) -> Result<(), ExitReason> {
    let user = users::user("scrimp-backend").map_or(0, |user| user.id);
    for Use { app, address } in &config.uses {
        if let LocalAddress::Unix(path) = address {
            scrimp_sys::paths::check_listen(path, user)
                .map_err(|error| ExitReason::Invalid(format!("[[use]] of {app}: {error}")))?;
        }
    }

    Ok(())
}

/// Returns a description of a program. If the program could not start here, that is an error when the configuration is
/// for this machine, and otherwise a note.
fn check_program(
    ProgramConfig { name, process: program, .. }: &ProgramConfig,
    is_for_this_machine: bool,
) -> Result<String, ExitReason> {
    let user = program.user.as_ref().map_or_else(String::new, |user| format!(", as the user {user}"));
    let place = program.directory.as_ref().map_or_else(String::new, |path| format!(", in {}", path.display()));
    let text = format!("program {name}: {}{user}{place}\n", program.executable().display());

    if program.user.is_some() && !users::can_change_user() {
        return Ok(text + "note: only root can check whether that user can start the program\n");
    }

    match process::check(program, scrimp_sys::program::inherited_variables()) {
        Ok(()) => Ok(text),
        Err(error) if is_for_this_machine => Err(ExitReason::Invalid(format!("program {name}: {error}"))),
        Err(error) => Ok(format!("{text}note: on this machine: {error}\n")),
    }
}

/// Returns whether a backend runs on this machine, or is set up as a service here.
async fn has_backend() -> bool {
    Unit::is_chosen(Role::Backend) || Client::new(scrimp_config::admin_socket(Role::Backend), None).is_running().await
}

fn invalid(error: &scrimp_generate::Error) -> ExitReason {
    ExitReason::Invalid(format!("lb.generate: {error}"))
}

/// Describes a valid configuration, with notes about settings that may not work as expected.
fn summary(config: &Config, roles: &[Role], generator: Option<&Generator>) -> String {
    let is_only_balancer = roles == [Role::Balancer];
    let mut text = describe_node(config, roles);

    for app in &config.apps {
        text += &describe_app(app, is_only_balancer);
        text += &app_notes(app, &config.lb, generator);
    }
    for Use { app, address } in &config.uses {
        text += &format!("{address} leads to the internal application {app}\n");
    }

    // A domain that the invitation does not allow is only a note, because the backend can still start.
    if let Err(reason) = scrimp_config::check_permissions(&[], &[], config) {
        text += &format!("note: {reason}\n");
    }

    if let Some(engine) = &config.engine {
        let ignored = if is_only_balancer { "; a balancer ignores them" } else { "" };
        text += &format!("containers of {engine} with the label scrimp.app{ignored}\n");
    }
    if roles != [Role::Backend] {
        text += &describe_failover(&config.lb);
    }

    text + &mode_notes(&config.lb, generator)
}

/// Lists the files that were read, and the node's roles, name, cluster and seeds.
fn describe_node(config: &Config, roles: &[Role]) -> String {
    let read = match config.files.as_slice() {
        [] => "no file; defaults, flags and environment".to_owned(),
        files => files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(", "),
    };
    let role = match roles {
        [] => "a node",
        [Role::Balancer] => "a balancer",
        [Role::Backend] => "a backend",
        _ => "a balancer and a backend, both",
    };

    let seeds: Vec<&str> = config.cluster.seed_urls().collect();
    let seeds = if seeds.is_empty() { "no seeds".to_owned() } else { seeds.join(", ") };

    format!("read: {read}\nvalid for {role} {} of cluster {}; seeds: {seeds}\n", config.node.name, config.cluster.name)
}

/// Describes where an application runs and is served, and its files and rules.
fn describe_app(config: &AppConfig, is_only_balancer: bool) -> String {
    let app = &config.app;
    let ignored = if is_only_balancer && config.needs_backend() { "; a balancer ignores it" } else { "" };
    let place = match &config.socket {
        Some(path) => format!("socket {}", path.display()),
        None if config.has_auto_port => "port auto".to_owned(),
        None => format!("port {}", app.port),
    };
    let served = if app.is_internal() {
        format!("internal{ignored}")
    } else {
        format!("served on port {}{ignored}; clients: {}", app.listen, app.clients())
    };
    let mut text = format!("application {}: {} on {place}, {served}\n", app.name, app.protocol);

    if let Some(files) = &config.files {
        let directory = files.directory.display();
        text += &format!("files of {}: {directory}\n", app.name);
        if !files.directory.is_dir() {
            text += &format!("note: {}: {directory} is not a directory here, so it gets no requests yet\n", app.name);
        }
    }

    if !app.settings.rules.is_empty() {
        let paths: Vec<&str> = app.settings.rules.iter().map(|rule| rule.path.as_str()).collect();
        text += &format!("rules of {}: {}\n", app.name, paths.join(", "));
    }

    text
}

/// Returns a line for each setting of an application that may not work as expected.
fn app_notes(config: &AppConfig, lb: &LbConfig, generator: Option<&Generator>) -> String {
    let app = &config.app;
    let mut notes: Vec<String> = app.tls_note().into_iter().chain(config.ignored_keys()).collect();
    notes.extend(lb.pools.buffered_bytes_max.and_then(|bytes| app.settings.body_conflict(bytes)));
    if let Some(generator) = generator
        && !app.is_internal()
    {
        notes.extend(generator.warnings(app));
    }

    notes.iter().map(|note| format!("note: {}: {note}\n", app.name)).collect()
}

/// Lists the keys of `[lb]` that are ignored, and the caveats of generate mode.
fn mode_notes(lb: &LbConfig, generator: Option<&Generator>) -> String {
    let mut text = String::new();
    for note in lb.ignored_keys(generator) {
        text += &format!("note: {note}\n");
    }
    for caveat in generator.map_or_default(Generator::caveats) {
        text += &format!("caveat: {caveat}\n");
    }

    if let (Mode::Generate, Some(generate)) = (lb.mode, &lb.generate) {
        let program = Program::of(generate).name();
        text += &format!(
            "caveat: {program} gets the responses, so a backend that responds with 5xx is neither ejected nor reported while \
             its health check passes: set `health` to a page that fails with the application, or use lb.mode = \"proxy\"\n"
        );
        text += &format!("the template renders, and {program} accepts the new {}\n", generate.target.display());
    }

    text
}

/// Describes the settings of the failover, without calling the provider's API.
fn describe_failover(lb: &LbConfig) -> String {
    fn list(items: &[impl ToString]) -> String {
        items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    let settings = &lb.failover;
    let mut text = String::new();

    if let Some(addresses) = &settings.public_addresses {
        text += &format!("public addresses: {}\n", list(addresses));
    }
    for floating in &settings.floating {
        text += &format!("floating IP {} moves to a ready balancer, by {}\n", floating.address, floating.describe());
    }

    if let Some(dns) = &settings.dns {
        let provider = dns.provider.describe();
        let ttl = dns.provider.ttl.as_secs();
        text += &match dns.names.as_slice() {
            [] => format!("DNS provider {provider} serves only for wildcard certificates\n"),
            names => format!("DNS records of {} follow the ready balancers, by {provider}; TTL {ttl} s\n", list(names)),
        };
    }

    if !settings.floating.is_empty() || settings.dns.is_some() {
        text += "caveat: this check calls no provider: `scrimp status` reports one that fails, 10 s after a start or a reload\n";
    }

    text
}
