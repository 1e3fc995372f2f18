//! Finds the user who runs the workers of nginx or HAProxy, because the tunnel admits no other one.
//!
//! The user comes from the settings. Running processes can only disprove it: any user can start a process that looks like
//! a worker, and must gain no access by that.

use std::path::Path;

use scrimp_model::Failure;
use scrimp_sys::procfs::Process;
use scrimp_sys::users;

use crate::workers::{Nginx, Program};
use crate::{Config, TemplateSource, apply, haproxy};

/// The programs that run a command in a container.
const CONTAINER_TOOLS: [&str; 5] = ["docker", "docker-compose", "nerdctl", "podman", "podman-compose"];

/// The user who runs the workers, according to the settings at the last start or reload.
#[derive(Debug, Clone)]
pub struct WorkerUser {
    program: Program,
    /// The user whom the tunnel admits: `lb.generate.user`, or else the one in the program's main configuration file.
    pub id: Option<u32>,
    /// Whether `id` is more than a guess. It may still be `None`, for an HAProxy that stays root.
    is_known: bool,
}

impl WorkerUser {
    /// Finds the user. Reads the main configuration file of nginx or HAProxy.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let program = Program::of(config);
        if let id @ Some(_) = config.lb.user {
            return Self { program, id, is_known: true };
        }

        let (name, has_main_file) = match &program {
            Program::Nginx(nginx) => (nginx.user().or_else(|| checked_nginx(config)?.user()), false),
            Program::Haproxy(_) => {
                let main = haproxy::read_main_file(config.check.as_deref().unwrap_or_default());
                (main.as_deref().and_then(haproxy::user).map(str::to_owned), main.is_some())
            }
        };

        let id = name.and_then(|name| name.parse().ok().or_else(|| Some(users::user(&name)?.id)));
        Self { program, id, is_known: (id.is_some() || has_main_file) && !runs_in_container(config) }
    }

    /// Whether a worker runs, so that [`WorkerUser::tunnel_obstacle`] has seen one.
    #[must_use]
    pub fn has_workers(&self) -> bool {
        !self.program.current_processes().is_empty()
    }

    /// Returns why the workers may be unable to use the tunnel, or `None` if nothing speaks against it.
    #[must_use]
    pub fn tunnel_obstacle(&self) -> Option<Failure> {
        let unknown = || {
            Failure::new(
                format!("the tunnel does not know which user runs {}", self.program.name()),
                "set user in [lb.generate], or lb.direct = [\"private\"] for a container with a network of its own. Then \
                 run `scrimp reload`",
            )
        };
        self.refusal().or_else(|| (!self.is_known).then(unknown))
    }

    /// Returns the error if workers run, and none of them can use the tunnel.
    pub(crate) fn refusal(&self) -> Option<Failure> {
        let program = self.program.name();
        let (apart, here): (Vec<_>, Vec<_>) =
            self.program.current_processes().into_iter().partition(Process::has_other_network);

        if here.is_empty() && !apart.is_empty() {
            return Some(Failure::new(
                format!("{program} has a network of its own, from which it cannot reach the tunnel"),
                "give its container the host's network, or set lb.direct = [\"private\"] and run `scrimp reload`",
            ));
        }

        let running: Vec<u32> = here.iter().filter_map(Process::user).collect();
        if running.iter().any(|user| users::is_root_or_own(*user) || Some(*user) == self.id) {
            return None;
        }

        let name = users::name_of(*running.first()?);
        Some(Failure::new(
            format!("the tunnel does not admit the user {name}, who runs {program}"),
            format!("set user = \"{name}\" in [lb.generate] on that balancer, and run `scrimp reload`"),
        ))
    }
}

/// Whether the reload command names a container tool, also inside the text of `sh -c`.
pub(crate) fn runs_in_container(config: &Config) -> bool {
    let mut words = config.reload.iter().flatten().flat_map(|word| word.split_whitespace());
    words.any(|word| CONTAINER_TOOLS.iter().any(|tool| Path::new(word).ends_with(tool)))
}

/// Returns the nginx of this machine that checks the file, if the reload command may be a script for the same one.
fn checked_nginx(config: &Config) -> Option<Nginx> {
    let is_default_check = config.check.is_none() && config.template == TemplateSource::NginxStream;
    let is_checked_here = is_default_check || apply::nginx_program(config).is_some();

    (is_checked_here && !runs_in_container(config)).then(|| Nginx::of(config.check.as_deref().unwrap_or_default()))
}
