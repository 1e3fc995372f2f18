//! The format of an `environment-file`, in which a site also stores its variables. This module does no I/O.

/// Maximum size of an environment file. This is also Linux's limit for a single variable (`MAX_ARG_STRLEN`).
pub const BYTES_MAX: u64 = 128 * 1024;

/// The end of a line whose value is a JSON string. Only a value with a line break is stored in this way. A launcher of
/// version 0.10.0 refuses such a line, because it does not end with its quote, and so never passes on a wrong value.
const JSON_SUFFIX: &str = " # JSON";

/// Parses `NAME=value` lines.
///
/// # Errors
/// The number of the first invalid line, counted from 1.
pub fn parse(text: &str) -> Result<Vec<(String, String)>, usize> {
    assignments(text).map(|(line, number)| variable(line).ok_or(number)).collect()
}

/// Returns the lines that are neither blank nor a comment, with their numbers.
pub fn assignments(text: &str) -> impl Iterator<Item = (&str, usize)> {
    text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
}

/// Returns whether a value has a `#` outside of its quotes, at which a `.env` would begin a comment.
pub fn seems_to_have_comment(assignment: &str) -> bool {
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
