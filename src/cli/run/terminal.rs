//! Runs a command in a pseudoterminal. If the command got root's own terminal, a process that it leaves behind could
//! read what root types next.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _};
use std::os::fd::AsFd as _;

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr, tcsetwinsize};
use tokio::process::Command;
use tokio::sync::oneshot;

use super::copy;

/// The byte of Ctrl-D, which a terminal treats as the end of the input.
const END_OF_INPUT: &[u8] = b"\x04";

/// A relay between this process's terminal and that of a command.
pub(super) struct Terminal {
    pub(super) output_ended: oneshot::Receiver<()>,
    /// The original mode of standard input, which is restored on drop. `None` if the mode is not changed.
    saved: Option<Termios>,
}

impl Terminal {
    /// Connects `command` to a new pseudoterminal, for each standard stream of this process that is a terminal. Returns
    /// `None` if none is.
    pub(super) fn attach(command: &mut Command) -> io::Result<Option<Self>> {
        let input = io::stdin();
        let output = io::stdout();
        let errors = io::stderr();
        let streams = [output.as_fd(), errors.as_fd(), input.as_fd()];
        let Some(real) = streams.into_iter().find(io::IsTerminal::is_terminal) else { return Ok(None) };

        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let relay = File::from(openpt(flags)?);
        unlockpt(&relay)?;
        let own = ioctl_tiocgptpeer(&relay, flags)?;
        let mut mode = tcgetattr(real)?;

        // In a pipeline, other commands share the real terminal, so its mode must not change. It then still echoes the
        // input, and the pseudoterminal must not echo it again.
        let saved = (input.is_terminal() && output.is_terminal()).then(|| mode.clone());
        mode.local_modes.set(LocalModes::ECHO, saved.is_some());
        tcsetattr(&own, OptionalActions::Now, &mode)?;
        tcsetwinsize(&own, tcgetwinsize(real)?)?;

        let terminal = Self { output_ended: copy(relay.try_clone()?, File::from(real.try_clone_to_owned()?)), saved };
        if terminal.saved.is_some() {
            mode.make_raw();
            tcsetattr(&input, OptionalActions::Now, &mode)?;
        }

        if output.is_terminal() {
            command.stdout(own.try_clone()?);
        }
        if errors.is_terminal() {
            command.stderr(own.try_clone()?);
        }
        if input.is_terminal() {
            command.stdin(own);
            drop(copy(input.chain(END_OF_INPUT), relay));
        }

        Ok(Some(terminal))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if let Some(mode) = &self.saved {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, mode);
        }
    }
}
