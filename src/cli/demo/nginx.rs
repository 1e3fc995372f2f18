//! The nginx of `scrimp demo --nginx`. All its files are in the demo's directory, so it needs no root and leaves this
//! machine's own nginx alone.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::json;

/// Name of the main configuration file.
pub(super) const MAIN_FILE: &str = "nginx.conf";

/// Name of nginx's pid file. Once nginx has written it, nginx has started and can be reloaded.
pub(super) const PID_FILE: &str = "nginx.pid";

/// Name of the directory that the main file includes.
pub(super) const INCLUDED_DIRECTORY: &str = "conf.d";

/// Directories in which distributions install nginx. They are not in the `PATH` of an ordinary user on Debian.
const SYSTEM_DIRECTORIES: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];

/// An installed nginx.
pub(super) struct Nginx(PathBuf);

impl Nginx {
    /// Finds the program in `PATH` or in the system's directories.
    pub(super) fn find() -> anyhow::Result<Self> {
        let path = crate::environment("PATH").unwrap_or_default();
        let directories = std::env::split_paths(&path).chain(SYSTEM_DIRECTORIES.map(PathBuf::from));
        directories.map(|directory| directory.join("nginx")).find(|program| program.is_file()).map(Self).context(
            "--nginx needs the program nginx, which is not in PATH or /usr/sbin. \
             Install it, for example with `apt-get install nginx`, or run the demo without --nginx",
        )
    }

    /// Returns the command line that runs nginx in `directory` with these further `arguments`.
    pub(super) fn command(&self, directory: &Path, arguments: &[&str]) -> Vec<String> {
        let text = |path: &Path| path.display().to_string();
        let words = [text(&self.0), "-p".into(), text(directory), "-c".into(), text(&directory.join(MAIN_FILE))];
        words.into_iter().chain(arguments.iter().map(|&word| word.to_owned())).collect()
    }

    /// Returns the keys of `[lb]` with which a balancer drives the nginx in `directory`.
    pub(super) fn balancer_settings(&self, directory: &Path) -> String {
        // Quote the values as JSON, whose strings and arrays are also valid TOML.
        format!(
            "mode = \"generate\"\n[lb.generate]\ntemplate = \"nginx\"\ntarget = {}\ncheck = {}\nreload = {}",
            json!(target(directory).display().to_string()),
            json!(self.command(directory, &["-t"])),
            json!(self.command(directory, &["-s", "reload"])),
        )
    }
}

/// Returns the path of the nginx configuration file that the demo's balancer generates.
pub(super) fn target(directory: &Path) -> PathBuf {
    directory.join(INCLUDED_DIRECTORY).join("scrimp.conf")
}

/// Returns the content of [`MAIN_FILE`]. It denies clients on other machines, because the generated servers listen on
/// all addresses.
pub(super) fn main_file() -> String {
    // If the demo runs as root, keep nginx's workers as root too. Their default user cannot enter the demo's directory.
    let user = if rustix::process::geteuid().is_root() { "user root;" } else { "" };
    let temporary =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|part| format!("{part}_temp_path {part};"));

    format!(
        "{user}
daemon off;
pid {PID_FILE};
error_log nginx.log;
events {{}}
http {{
    access_log off;
    allow 127.0.0.1;
    allow ::1;
    deny all;
    {}
    include {INCLUDED_DIRECTORY}/*.conf;
}}",
        temporary.join("\n    ")
    )
}
