//! Reads the file in `program.environment-file`.
//!
//! The file is read as the program's user if possible, and otherwise as root. The program's user could abuse the latter
//! by replacing the file with a link to another secret. So root reads it only if no other user can change its path.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use scrimp_config::environment_file::{BYTES_MAX, assignments, parse, seems_to_have_comment};
use scrimp_report::log;
use scrimp_sys::permissions::{Untrusted, changeable_part};
use scrimp_sys::text;

use super::CommandError;
use super::account::Account;
use super::helper::Task;

/// What happens to a file that [`parse`] accepts, but in which a lone carriage return hides a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HiddenLine {
    /// For a check before a change.
    Refuse,
    /// For a start. The program gets the values that version 0.10.0 gives it, so that an upgrade does not stop it.
    Report,
}

/// Returns the variables in an environment file, for a program that runs as `account`. Errors never quote the content,
/// because it may be secret.
pub(super) fn read(
    path: &Path,
    account: Option<&Account>,
    hidden_line: HiddenLine,
) -> Result<Vec<(String, String)>, CommandError> {
    let shown = path.display();
    let mut text: Option<String> = Task::ReadText(path.to_owned()).run(account)?;
    if text.is_none() && account.is_some() {
        text = Task::ReadProtectedText(path.to_owned()).run(Some(&Account::root()))?;
    }

    let text = text.ok_or_else(|| match account {
        Some(Account { name, .. }) => CommandError::Variables(format!(
            "the user {name} cannot read {shown}: make it readable for that user, or give it to root and move it \
             to a directory that only root can change, such as /etc, without a link"
        )),
        None => unreadable(path, &rustix::io::Errno::ACCESS.into()),
    })?;

    let variables = parse(&text);
    if let Some(line) = text::hidden_line_ending(&text) {
        let error = CommandError::Variables(format!(
            "{shown}:{line}: the line ends with only a carriage return, which hides the next line: save the file with LF \
             or CRLF"
        ));
        if hidden_line == HiddenLine::Refuse || variables == Err(line) {
            return Err(error);
        }
        log::print_error(format_args!("warning: {error}"));
    }

    for (_, line) in assignments(&text).filter(|(assignment, _)| seems_to_have_comment(assignment)) {
        log::print_error(format_args!(
            "warning: {shown}:{line}: the # and the text after it are a part of the value: give a comment its own line, \
             or write NAME='one # two' for text"
        ));
    }

    let malformed = |line| format!("{shown}:{line}: expected NAME=value, with any quotes closed on the same line");
    variables.map_err(malformed).map_err(CommandError::Variables)
}

/// Returns the content of a file, or `None` if this process lacks the permission to read it.
pub(super) fn read_text(path: &Path) -> Result<Option<String>, CommandError> {
    match read_regular(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        text => text.map(Some).map_err(|error| unreadable(path, &error)),
    }
}

/// Returns the content of a file, or `None` if a user other than root can change its path.
pub(super) fn read_protected_text(path: &Path) -> Result<Option<String>, CommandError> {
    let fail = |error| unreadable(path, &error);
    if changeable_part(path, Untrusted::AllButRoot).map_err(fail)?.is_some() {
        return Ok(None);
    }
    read_regular(path).map(Some).map_err(fail)
}

fn unreadable(path: &Path, error: &io::Error) -> CommandError {
    CommandError::Variables(format!("cannot read {}: {error}; check the path and the permissions", path.display()))
}

fn read_regular(path: &Path) -> io::Result<String> {
    // Open without blocking: a named pipe would otherwise wait for a writer.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);

    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > BYTES_MAX {
        return Err(io::Error::other("it is not a regular file of at most 128 KiB"));
    }
    text::read_verbatim(file, BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use scrimp_config::environment_file::format;
    use scrimp_model::testing::{Growth, check_text};

    use super::*;

    #[test]
    fn values_are_literal_and_lose_their_quotes() {
        let read = parse("# note\n\nA=b=c #d\r\nexport B=\"x $y\"\n C = ' z'\nexport\tD=\n").unwrap();
        let read: Vec<_> = read.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(read, [("A", "b=c #d"), ("B", "x $y"), ("C", " z"), ("D", "")]);

        for wrong in ["A", "=b", "1A=b", "A B=c", "A=\"b", "A='", "A=\0"] {
            assert_eq!(parse(&format!("X=1\n{wrong}")), Err(2), "{wrong}");
        }
    }

    #[test]
    fn only_unquoted_hash_after_a_space_seems_to_be_a_comment() {
        assert!(["A=b # c", "A= #c", "A=b\t#c", "A=\"x\" # say \"hi\""].into_iter().all(seems_to_have_comment));
        assert!(!["A=b#c", "A=#b", "A='b # c'", "A = \"b\\n\" # JSON"].into_iter().any(seems_to_have_comment));
    }

    #[test]
    fn format_of_stored_variables() {
        let variables = [("A", "a-1"), ("B", " it's $b #\\"), ("C", "one\n\"two\"")];
        let read = check_text("site-variables", Growth::Never, &format(variables), |text| parse(text).ok());
        assert_eq!(read, variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
}
