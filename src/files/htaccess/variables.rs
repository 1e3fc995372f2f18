//! Reads the two halves of a denial by a variable: `SetEnvIf Request_URI` marks some URLs with it, and `Deny from env=` or
//! `Require not env` bans it. A variable that a header or an address sets marks clients, and protects no file. This
//! module does no I/O.

use super::refusals::arguments;

/// Returns the variables that a directive sets for some URLs, in lower case, each with the pattern of those URLs.
/// `name` is the first word of `line`, in lower case.
pub(super) fn marked_urls(name: &str, line: &str) -> Vec<(String, String)> {
    let flags = match name {
        "setenvif" => "",
        "setenvifnocase" => "(?i)",
        _ => return Vec::new(),
    };

    match &arguments(line)[..] {
        [_, attribute, urls, variables @ ..] if attribute.eq_ignore_ascii_case("request_uri") => {
            let names = variables.iter().filter_map(|variable| variable.split('=').next());
            names.map(|name| (name.to_ascii_lowercase(), format!("{flags}{urls}"))).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the variables that the directive in `words` bans.
pub(super) fn banned(words: &[&str], is_in_require_none: bool) -> impl Iterator<Item = String> {
    let (names, prefix) = match words {
        ["deny", "from", clients @ ..] => (clients, "env="),
        ["require", "not", "env", names @ ..] => (names, ""),
        ["require", "env", names @ ..] if is_in_require_none => (names, ""),
        _ => (&[][..], ""),
    };
    names.iter().filter_map(move |name| Some(name.strip_prefix(prefix)?.to_owned()))
}
