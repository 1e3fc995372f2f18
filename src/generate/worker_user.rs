//! Finds the user who runs the workers of nginx or HAProxy, because the tunnel admits no other one.
//!
//! The user comes from the settings. Running processes can only disprove it: any user can start a process that looks like
//! a worker, and must gain no access by that.

use std::fs;
use std::path::Path;

use scrimp_model::Failure;
use scrimp_sys::users;

use crate::workers::{Nginx, Program};
use crate::{Config, TemplateSource, apply, haproxy};

/// The programs that run a command in a container.
const CONTAINER_TOOLS: [&str; 5] = ["docker", "docker-compose", "nerdctl", "podman", "podman-compose"];

/// Returns the id of the user that runs the workers: `lb.generate.user`, or else the user in the program's main
/// configuration file. Returns `None` if the user is unknown.
#[must_use]
pub fn find(config: &Config) -> Option<u32> {
    if config.lb.user.is_some() {
        return config.lb.user;
    }

    let name = match Program::of(config) {
        Program::Nginx(nginx) => nginx.user().or_else(|| checked_nginx(config)?.user())?,
        Program::Haproxy(_) => haproxy::user(&haproxy_main_file(config)?)?.to_owned(),
    };

    match name.parse() {
        Ok(id) => Some(id),
        Err(_) => users::user(&name).map(|user| user.id),
    }
}

/// Returns why the tunnel may refuse the workers, or `None` if nothing speaks against it.
#[must_use]
pub fn tunnel_obstacle(config: &Config) -> Option<Failure> {
    let program = Program::of(config);
    let admitted = find(config);
    if let Some(refusal) = refusal(&program, admitted) {
        return Some(refusal);
    }

    // Without a user in its main file, HAProxy stays root.
    let is_local_haproxy = matches!(program, Program::Haproxy(_)) && haproxy_main_file(config).is_some();
    let is_derived = !runs_in_container(config) && (admitted.is_some() || is_local_haproxy);
    if config.lb.user.is_some() || is_derived {
        return None;
    }

    Some(Failure::new(
        format!("the tunnel does not know which user runs {}", program.name()),
        "set user in [lb.generate], or lb.direct = [\"private\"] for a container with a network of its own. Then run \
         `scrimp reload`",
    ))
}

/// Returns the error for a program whose running workers would all be refused by a tunnel that admits `admitted`.
pub(crate) fn refusal(program: &Program, admitted: Option<u32>) -> Option<Failure> {
    let running = program.running_users();
    if running.iter().any(|user| users::is_root_or_own(*user) || Some(*user) == admitted) {
        return None;
    }

    let name = users::name_of(*running.first()?);
    Some(Failure::new(
        format!("the tunnel does not admit the user {name}, who runs {}", program.name()),
        format!("set user = \"{name}\" in [lb.generate] on that balancer, and run `scrimp reload`"),
    ))
}

/// Whether the reload command names a container tool, also inside the text of `sh -c`.
fn runs_in_container(config: &Config) -> bool {
    let mut words = config.reload.iter().flatten().flat_map(|word| word.split_whitespace());
    words.any(|word| CONTAINER_TOOLS.iter().any(|tool| Path::new(word).ends_with(tool)))
}

/// Returns the nginx of this machine that checks the file, if the reload command may be a script for the same one.
fn checked_nginx(config: &Config) -> Option<Nginx> {
    let is_default_check = config.check.is_none() && config.template == TemplateSource::NginxStream;
    let is_checked_here = is_default_check || apply::nginx_program(config).is_some();

    (is_checked_here && !runs_in_container(config)).then(|| Nginx::of(config.check.as_deref().unwrap_or_default()))
}

/// Reads the first file that HAProxy's check command names.
fn haproxy_main_file(config: &Config) -> Option<String> {
    let check = config.check.as_deref().unwrap_or_default();
    let main = check.iter().skip_while(|word| *word != "-f").nth(1).map_or(haproxy::MAIN_FILE, String::as_str);
    fs::read_to_string(main).ok()
}
