//! Simplifies an nginx `server` block before it is translated to scrimp's configuration: replaces indirect constructs,
//! such as variables in `proxy_pass`, with plain ones that mean the same.

use super::parse::Directive;
use super::steps::condition;
use crate::notes::Notes;

/// The message for a location that serves a file if it exists, and otherwise passes the request to the application.
pub(super) const FILES_FIRST: &str = "the application gets the requests for files too. If it does not serve them, add an \
                                      [[app]] with `files` on its machine, and list the paths of the files in `path`";

/// The assignment of a variable, by `set` or a similar directive.
struct Assignment {
    /// The variable, with its `$`.
    name: String,
    value: String,
}

/// Simplifies a `server` and its locations in place.
pub(super) fn server(server: &mut Directive, notes: &mut Notes) {
    let mut all = Vec::new();
    assignments(server.inner(), &mut all);
    block(server, &all, &[], notes);
}

/// Adds the assignments of `block` and of its nested blocks to `all`.
fn assignments(block: &[Directive], all: &mut Vec<Assignment>) {
    for directive in block {
        // Directives such as `set_by_lua` and `auth_request_set` assign a value that is not known. Record it as `$`, so
        // that it never counts as a constant.
        if directive.name.contains("set") && directive.arg(0).starts_with('$') {
            let value = if directive.name == "set" { directive.arg(1) } else { "$" };
            all.push(Assignment { name: directive.arg(0).to_owned(), value: value.to_owned() });
        }
        assignments(directive.inner(), all);
    }
}

/// Simplifies the directives in an nginx `server` or `location` block. `all` are the variable assignments in the whole
/// server, and `outer` the variables that the server sets for every request.
fn block(owner: &mut Directive, all: &[Assignment], outer: &[String], notes: &mut Notes) {
    let is_server = owner.name == "server";
    let Some(inner) = &mut owner.block else { return };

    file_conditions(inner, notes);
    for location in inner.extract_if(.., |directive| is_for_certbot(directive)) {
        let message = "certbot's challenges no longer work here: before the certificate expires, remove [[lb.certificate]] and [lb.acme]";
        notes.advise(&location.position, &location.text(), message);
    }

    let mut known = outer.to_vec();
    let always_run = inner.iter().take_while(|directive| !may_break(directive));
    known.extend(always_run.filter(|directive| directive.name == "set").map(|set| set.arg(0).to_owned()));

    for directive in inner.iter_mut() {
        match (directive.name.as_str(), directive.args.first_mut()) {
            ("proxy_pass" | "grpc_pass", Some(url)) => {
                if let Some(plain) = plain_url(url, all, &known) {
                    *url = plain;
                }
            }
            // Give a nested location only the variables that the `server` block sets, because nginx does not run an
            // outer location's `set` directives for it.
            ("location", _) => block(directive, all, if is_server { &known } else { outer }, notes),
            _ => {}
        }
    }
}

/// Whether a directive can make nginx skip the `set` directives that follow it in its block.
fn may_break(directive: &Directive) -> bool {
    match directive.name.as_str() {
        "break" => true,
        "rewrite" => ["break", "last"].contains(&directive.arg(2)),
        "if" => directive.inner().iter().any(may_break),
        _ => false,
    }
}

/// Returns the URL of a `proxy_pass` with its variables resolved. That works if they are constants, or only repeat the
/// client's path or query. Returns `None` otherwise. `known` are the variables that are set for every request.
fn plain_url(url: &str, all: &[Assignment], known: &[String]) -> Option<String> {
    let url = url.trim_suffix("$request_uri");

    let mut pieces = url.split('$');
    let mut plain = pieces.next()?.to_owned();
    for piece in pieces {
        let end = piece.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(piece.len());
        let (name, rest) =
            piece.strip_prefix('{').map_or_else(|| Some(piece.split_at(end)), |piece| piece.split_once('}'))?;
        let name = format!("${name}");

        if !known.contains(&name) {
            return None;
        }

        // A variable can be removed from the URL only in two cases: it always has the same constant value, or it ends
        // the URL and holds only the client's query string.
        let values: Vec<&str> = all.iter().filter(|set| set.name == name).map(|set| set.value.as_str()).collect();
        let first = *values.first()?;
        if values.iter().all(|value| *value == first && !value.contains('$')) {
            plain += first;
        } else if !rest.is_empty() || !values.iter().all(|value| ["", "?$query_string", "?$args"].contains(value)) {
            return None;
        }
        plain += rest;
    }

    // Give up if the URL has a path or query. With variables, nginx uses it in place of the client's whole path, so
    // removing the variables would change its meaning.
    let address = plain.split_once("://").map_or(plain.as_str(), |(_, address)| address);
    (!address.contains(['/', '?'])).then_some(plain)
}

/// Whether a location only serves certbot's ACME challenges. It can be dropped, because scrimp handles these itself.
fn is_for_certbot(location: &Directive) -> bool {
    const USUAL: [&str; 9] =
        ["access_log", "alias", "allow", "auth_basic", "default_type", "log_not_found", "root", "satisfy", "try_files"];

    let has_only = |names: &[&str]| location.inner().iter().all(|directive| names.contains(&directive.name.as_str()));
    let text = if location.name == "location" { location.text().replace('\\', "") } else { String::new() };
    let text = text.trim_end_matches('/');
    let is_open = location.find("auth_basic").is_none_or(|login| login.arg(0) == "off");

    let serves_challenges = text.ends_with("/.well-known/acme-challenge") && has_only(&USUAL) && is_open;
    let only_allows_challenges = text.ends_with("/.well-known") && has_only(&["allow"]) && !location.inner().is_empty();
    serves_challenges || only_allows_challenges
}

/// Removes nginx `if` directives that test whether a file exists, where the translation to scrimp can do without them.
/// `if (!-f $request_filename)` is replaced by the `proxy_pass` inside it, and a test for a maintenance page is
/// dropped. Adds a note for the user in both cases.
fn file_conditions(block: &mut Vec<Directive>, notes: &mut Notes) {
    let tests_file = |step: &Directive, operators: [&str; 2], file: &str| {
        step.name == "if"
            && matches!(condition(step)[..], [operator, name] if operators.contains(&operator) && name.starts_with(file))
    };
    let has_only =
        |step: &Directive, name: &str| step.inner().iter().all(|inner| inner.name == name || inner.name == "break");

    let is_fallback =
        |step: &Directive| tests_file(step, ["!-f", "!-e"], "$request_filename") && has_only(step, "proxy_pass");
    if !block.iter().any(|directive| directive.name == "proxy_pass")
        && let Some(condition) = block.iter_mut().find(|step| is_fallback(step))
        && let Some(pass) = condition.find("proxy_pass").cloned()
    {
        notes.list(&condition.position, &condition.text(), FILES_FIRST);
        *condition = pass;
        block.retain(|step| !(tests_file(step, ["-f", "-e"], "$request_filename") && has_only(step, "rewrite")));
    }

    block.retain(|step| {
        let is_maintenance = tests_file(step, ["-f", "-e"], "$document_root/")
            && step.text().contains("maintenance")
            && step.text().matches('$').count() == 1;
        if is_maintenance {
            let message = "scrimp looks for no such file: stop the application instead, and set lb.error-page";
            notes.list(&step.position, &step.text(), message);
        }
        !is_maintenance
    });
}
