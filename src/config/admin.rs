//! Reads `[admin]`: the addresses of the admin API and its allowed host names.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;

use scrimp_admin::AdminAddr;
use scrimp_model::member::Role;
use scrimp_model::name::DomainPattern;

use super::section::Section;
use super::source::{self, Environment, list_from_flag_or_env};
use super::tree::{Node, quote};
use super::{LIST_MAX, key, value};
use crate::args;

/// Returns the default admin socket of a role. Each role has a directory of its own, because systemd removes the
/// directory of a service that stops.
#[must_use]
pub fn admin_socket(role: Role) -> AdminAddr {
    let path = match role {
        Role::Balancer => "/run/scrimp-lb/scrimp.sock",
        Role::Backend => "/run/scrimp-backend/scrimp.sock",
    };
    AdminAddr::Unix(path.into())
}

/// The settings of `[admin]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminConfig {
    /// The addresses of the admin API. The default is the socket of the role, or both sockets if the role is unknown.
    /// An empty list turns the API off.
    pub listen: Vec<AdminAddr>,
    /// Whether `listen` is the default. If so, a node starts even if it cannot open the socket.
    pub is_default: bool,
    /// The file whose first line is the bearer token for `POST` requests over TCP.
    pub token: Option<PathBuf>,
    /// A hash of the token file, to detect a changed token at a reload.
    pub token_hash: u64,
    /// Host names that clients may use for a TCP address, in addition to the names of this machine and of the node.
    pub hosts: Vec<DomainPattern>,
}

/// Reads `[admin]`. The `role`, if it is known, selects the default socket. The token file is read only if
/// `checks_token`.
pub(super) fn read(
    mut section: Section<'_>,
    flags: &args::Common,
    env: Environment<'_>,
    role: Option<Role>,
    checks_token: bool,
) -> AdminConfig {
    let override_list = list_from_flag_or_env(&flags.admin, "--admin", "SCRIMP_ADMIN", env);
    let listen = section.take_list_or_override("listen", override_list, admin_address);
    if listen.as_ref().is_some_and(|listen| listen.len() > LIST_MAX) {
        section.add_error(section.position("listen"), format!("more than {LIST_MAX} addresses"));
    }

    let token = section.take("token", |node| if checks_token { token_file(node) } else { value::path(node) });
    let token_content = match &token {
        Some(file) if checks_token => Some(scrimp_sys::paths::read(file, u64::MAX).ok()),
        _ => None,
    };
    let mut hasher = DefaultHasher::new();
    token_content.hash(&mut hasher);

    let hosts = section.take_list("hosts", value::parse).unwrap_or_default();
    if hosts.len() > LIST_MAX {
        section.add_error(section.position("hosts"), format!("more than {LIST_MAX} host names"));
    }
    section.finish();

    let is_default = listen.is_none();
    let listen = match (listen, role) {
        (Some(listen), _) => listen,
        (None, Some(role)) => vec![admin_socket(role)],
        (None, None) => [Role::Balancer, Role::Backend].map(admin_socket).into(),
    };
    AdminConfig { listen, is_default, token, token_hash: hasher.finish(), hosts }
}

/// Reads the path of the token file, and checks that the file is private and has a token in its first line.
fn token_file(node: &Node) -> Result<PathBuf, String> {
    let file = key::path_of_secret("token", node)?;
    let text = key::read_secret(&file).map_err(|error| format!("{error}{}", source::unreadable_fix(&file)))?;

    if text.lines().next().is_none_or(|line| line.trim().is_empty()) {
        return Err(format!("the first line of {} is empty: write the token there", file.display()));
    }
    Ok(file)
}

fn admin_address(node: &Node) -> Result<AdminAddr, String> {
    const EXPECTED: &str = "unix:/PATH or IP:PORT, like unix:/run/scrimp-lb/scrimp.sock or 127.0.0.1:9377";
    // The path in a `sockaddr_un` has 108 bytes, including the terminating zero.
    const PATH_BYTES_MAX: usize = 107;

    let given = value::text(node, EXPECTED)?;
    let Some(path) = given.strip_prefix("unix:") else {
        return given.parse().map_err(|_| format!("expected {EXPECTED}, found {}", quote(given)));
    };

    let path = path.trim_prefix("//");
    let path = node.position.directory().join(path);
    let bytes = path.as_os_str().len();
    match path.file_name() {
        None => Err(format!("expected {EXPECTED}, found {}", quote(given))),
        Some(_) if bytes > PATH_BYTES_MAX => {
            Err(format!("the path of a socket has at most {PATH_BYTES_MAX} bytes, this one has {bytes}"))
        }
        Some(_) => Ok(AdminAddr::Unix(path)),
    }
}
