//! Reads `[program]`: the program that a backend starts.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::section::Section;
use super::tree::{Node, Value, quote};
use super::value;

/// The settings of `[program]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ProgramConfig {
    /// The program and its arguments. Never empty.
    pub command: Vec<OsString>,
    /// The working directory. Links in it are followed at each start.
    pub directory: Option<PathBuf>,
    /// The file with the program's variables.
    pub environment_file: Option<PathBuf>,
    /// The name of the user that runs the program.
    pub user: Option<String>,
}

impl ProgramConfig {
    /// Returns the first word of the command.
    #[must_use]
    pub fn name(&self) -> &Path {
        self.command.first().map_or_else(|| Path::new(""), Path::new)
    }
}

/// The error for a program without `user` beside a balancer.
pub(super) const NEEDS_USER: &str = "this machine is a balancer and has the cluster key, so the program needs a user of \
    its own: write user = \"scrimp-program\" under [program], or name another one";

/// Reads `[program]`. The words after `--` (`flag`) replace its command. Returns `None` if there is no command, which
/// is an error if `needs_command`.
pub(super) fn read(mut section: Section<'_>, flag: &[OsString], needs_command: bool) -> Option<ProgramConfig> {
    let written = if needs_command && flag.is_empty() {
        section.require("command", "write a list, like command = [\"node\", \"server.js\"]", command)
    } else {
        section.take("command", command)
    };
    let config = ProgramConfig {
        command: if flag.is_empty() { written.unwrap_or_default() } else { flag.to_vec() },
        directory: section.take("directory", value::path),
        environment_file: section.take("environment-file", value::path),
        user: section.take("user", user),
    };
    section.finish();
    Some(config).filter(|config| !config.command.is_empty())
}

fn command(node: &Node) -> Result<Vec<OsString>, String> {
    const EXPECTED: &str = "a list with the program and each of its arguments, like [\"node\", \"server.js\"]";
    let Value::List(list) = &node.value else {
        return Err(format!("expected {EXPECTED}, found {}", node.value.describe()));
    };
    let words = list.iter().map(|word| value::text(word, "each word in quotes")).collect::<Result<Vec<_>, _>>()?;
    if words.first().is_none_or(|name| name.is_empty()) || words.iter().any(|word| word.contains('\0')) {
        return Err(format!("expected {EXPECTED}"));
    }
    Ok(words.into_iter().map(OsString::from).collect())
}

fn user(node: &Node) -> Result<String, String> {
    let name = value::text(node, "the name of a user in quotes")?;
    if name.is_empty() || name.contains(|c: char| c.is_control() || c.is_whitespace() || c == ':') {
        return Err(format!("expected the name of a user, found {}", quote(name)));
    }
    Ok(name.to_owned())
}
