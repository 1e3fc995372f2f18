//! `scrimp password`: prints a line for the file in an application's `users`.

use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _, stderr, stdin};

use anyhow::{Context as _, anyhow, ensure};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use scrimp_config::args;
use scrimp_report::log;
use scrimp_sys::text;

use super::{ExitReason, print};

/// The cost of bcrypt: the minimum that OWASP recommends. A balancer verifies one hash at a time, in about 60 ms.
const COST: u32 = 10;

/// Maximum length of a password, because bcrypt ignores all bytes after the first 72.
const BYTES_MAX: usize = 72;

/// The longest line of a terminal. All of it is read, so that the rest of an overlong password does not reach the shell.
const INPUT_BYTES_MAX: u64 = 4096;

pub(super) fn run(args: &args::Password) -> Result<(), ExitReason> {
    let password = if stdin().is_terminal() { ask_twice()? } else { read_piped()? };
    if password.trim() != password {
        log::print_error("warning: the password begins or ends with a space, which its user must type too");
    }

    let hash = bcrypt::hash(password, COST).map_err(|error| anyhow!("cannot hash the password: {error}"))?;
    print(&format!("{}:{hash}", args.name))
}

/// Prompts for the password twice on the terminal, with echo turned off.
fn ask_twice() -> anyhow::Result<String> {
    let visible = tcgetattr(stdin()).context("cannot read the settings of the terminal")?;
    let mut hidden = visible.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(stdin(), OptionalActions::Now, &hidden).context("cannot hide the password on the terminal")?;

    let ask = |prompt: &str| {
        let _ = write!(stderr(), "{prompt}");
        read_line()
    };
    let both = ask("Password: ").and_then(|first| Ok((first, ask("Repeat it: ")?)));

    // Turn the echo back on before any error is returned.
    let _ = tcsetattr(stdin(), OptionalActions::Now, &visible);

    let (first, second) = both?;
    ensure!(first == second, "the two passwords differ: try again");
    Ok(first)
}

/// Reads a password from the next line of the terminal.
fn read_line() -> anyhow::Result<String> {
    let mut line = Vec::new();
    stdin().lock().take(INPUT_BYTES_MAX).read_until(b'\n', &mut line).context("cannot read the password")?;
    password_in(&text::decode(&line).context("cannot read the password")?)
}

/// Reads a password from a pipe or a file.
fn read_piped() -> anyhow::Result<String> {
    password_in(&text::read(stdin(), INPUT_BYTES_MAX).context("cannot read the password from standard input")?)
}

/// Returns the first line of `input` with its spaces. Fails if no browser could log in with that password.
fn password_in(input: &str) -> anyhow::Result<String> {
    let line = input.lines().next().unwrap_or_default();

    ensure!(!line.is_empty(), "the password is empty: type it, or write it to standard input");
    ensure!(line.len() <= BYTES_MAX, "bcrypt uses only {BYTES_MAX} bytes of a password: choose a shorter one");
    ensure!(
        !line.contains(|c: char| c.is_ascii_control()),
        "the password has a control character, which browsers cannot send"
    );
    Ok(line.to_owned())
}
