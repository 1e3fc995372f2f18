//! Reads the file in `program.environment-file`, and defines the format in which a site stores its variables.
//!
//! The file is read as the program's user if possible, and otherwise as root. The program's user could abuse the latter
//! by replacing the file with a link to another secret. So root reads it only if no other user can change its path.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use scrimp_report::log;
use scrimp_sys::permissions::{Untrusted, changeable_part};
use scrimp_sys::text;

use super::CommandError;
use super::account::Account;
use super::helper::Task;

/// Maximum size of an environment file. This is also Linux's limit for a single variable (`MAX_ARG_STRLEN`).
pub const BYTES_MAX: u64 = 128 * 1024;

/// The end of a line whose value is a JSON string. Only a value with a line break is stored in this way. A launcher of
/// version 0.10.0 refuses such a line, because it does not end with its quote, and so never passes on a wrong value.
const JSON_SUFFIX: &str = " # JSON";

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

/// Parses `NAME=value` lines.
///
/// # Errors
/// The number of the first invalid line, counted from 1.
pub fn parse(text: &str) -> Result<Vec<(String, String)>, usize> {
    assignments(text).map(|(line, number)| variable(line).ok_or(number)).collect()
}

/// Returns the lines that are neither blank nor a comment, with their numbers.
fn assignments(text: &str) -> impl Iterator<Item = (&str, usize)> {
    text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
}

/// Returns whether a value has a `#` outside of its quotes, at which a `.env` would begin a comment.
fn seems_to_have_comment(assignment: &str) -> bool {
    let value = assignment.split_once('=').map_or("", |(_, value)| value);
    let unquoted = match value.trim_start().split_at_checked(1) {
        Some(("\"", _)) if value.ends_with(JSON_SUFFIX) => "",
        Some((quote @ ("\"" | "'"), rest)) => rest.split_once(quote).map_or("", |(_, after)| after),
        _ => value,
    };
    unquoted.contains(" #") || unquoted.contains("\t#")
}

/// Returns the lines from which [`parse`] reads exactly these variables.
pub fn format<'v>(variables: impl IntoIterator<Item = (&'v str, &'v str)>) -> String {
    variables.into_iter().map(|(name, value)| format_line(name, value)).collect()
}

fn format_line(name: &str, value: &str) -> String {
    let is_plain = value.chars().all(|c| c.is_ascii_alphanumeric() || "+,-./:=@_".contains(c));
    if is_plain {
        format!("{name}={value}\n")
    } else if value.contains(['\n', '\r']) {
        format!("{name}={}{JSON_SUFFIX}\n", serde_json::Value::from(value))
    } else {
        format!("{name}='{value}'\n")
    }
}

/// Parses one line `NAME=value`, with an optional `export` and quotes. Returns `None` if it is invalid.
fn variable(line: &str) -> Option<(String, String)> {
    let (name, value) = line.trim_prefix("export ").split_once('=')?;
    let name = name.trim().trim_prefix("export\t").trim_start();
    let value = value.trim();

    let value = match value.chars().next() {
        Some('"') if let Some(json) = value.strip_suffix(JSON_SUFFIX) => serde_json::from_str(json).ok()?,
        Some(quote @ ('"' | '\'')) => value[1..].strip_suffix(quote)?.to_owned(),
        _ => value.to_owned(),
    };

    let is_name =
        name.starts_with(|c: char| !c.is_ascii_digit()) && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    (is_name && !value.contains('\0')).then(|| (name.to_owned(), value))
}

#[cfg(test)]
mod tests {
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
