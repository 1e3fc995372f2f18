//! Translates `upstream` blocks and `proxy_pass`.

use std::collections::HashMap;

use scrimp_model::app::{PolicyName, Protocol, Transport};
use scrimp_model::name::{HTTP_PORT, HTTPS_PORT, Port};

use super::parse::Directive;
use crate::backend::Backend;
use crate::notes::shown;
use crate::plan::Plan;
use crate::site::Upstream;

/// The `upstream` blocks, by name.
pub(super) type Upstreams<'d> = HashMap<&'d str, &'d Directive>;

/// Returns the `upstream` blocks of `http` or `stream`.
pub(super) fn upstreams(block: &[Directive]) -> Upstreams<'_> {
    let named = block.iter().filter(|directive| directive.name == "upstream");
    named.map(|directive| (directive.arg(0), directive)).collect()
}

/// Returns the backends at `target`, which is the name of an upstream or an address. Returns `None`, and adds a note
/// for the directive `pass`, if scrimp can use none of them.
pub(super) fn upstream(
    all: &Upstreams<'_>,
    pass: &Directive,
    target: &str,
    protocol: Protocol,
    plan: &mut Plan,
) -> Option<Upstream> {
    let port = if protocol.is_tls() { HTTPS_PORT } else { HTTP_PORT };
    let mut upstream = Upstream {
        name: if all.contains_key(target) { target.to_owned() } else { String::new() },
        ..Upstream::new(protocol)
    };

    let addresses: Vec<&str> = match all.get(target) {
        Some(block) => {
            block.inner().iter().filter(|inner| inner.name == "server").map(|server| server.arg(0)).collect()
        }
        None => vec![target],
    };
    if let ([address], Transport::Http) = (addresses.as_slice(), protocol.transport())
        && let Some(local) = address.strip_prefix("unix:").and_then(|path| upstream.clone().at_socket(path))
    {
        plan.notes.advise(&pass.position, &pass.text(), crate::backend::SOCKET);
        return Some(local);
    }

    match all.get(target) {
        Some(block) => members(block, port, &mut upstream, plan),
        None => upstream.backends.extend(Backend::read(&pass.position, target, port, 1, &mut plan.notes)),
    }

    if upstream.backends.is_empty() {
        let message = "no address of a backend is left for this: add an [[app]] yourself, see settings.md";
        plan.notes.list(&pass.position, &pass.text(), message);
        return None;
    }
    Some(upstream)
}

/// Copies the servers and the load balancing policy of an nginx `upstream` block into `upstream`. `port` is the default
/// port of its servers.
fn members(block: &Directive, port: Port, upstream: &mut Upstream, plan: &mut Plan) {
    for directive in block.inner() {
        let position = &directive.position;
        let text = directive.text();
        let has_argument = |word: &str| directive.args.iter().any(|argument| argument == word);

        let policy = match directive.name.as_str() {
            "server" => {
                upstream.backends.extend(server(directive, port, plan));
                continue;
            }
            "least_conn" => PolicyName::LeastConnections,
            "ip_hash" => PolicyName::Hash,
            "hash" if ["$remote_addr", "$binary_remote_addr"].contains(&directive.arg(0)) => PolicyName::Hash,
            "random" if has_argument("two") => PolicyName::TwoChoices,
            "random" => PolicyName::Random,
            "sticky" | "sticky_cookie_insert" => {
                plan.notes.advise(position, &text, crate::backend::OWN_COOKIE);
                PolicyName::Cookie
            }
            "hash" if directive.arg(0).starts_with("$cookie_") => {
                plan.notes.advise(position, &text, crate::backend::OWN_COOKIE);
                PolicyName::Cookie
            }
            "hash" => {
                let message = "scrimp hashes only the client's address: that is policy = \"hash\"";
                plan.notes.list(position, &text, message);
                PolicyName::Hash
            }
            _ => {
                super::directives::report_untranslated(directive, plan);
                continue;
            }
        };
        upstream.policy = Some(policy);
    }
}

/// Translates one `server` of an upstream. Returns `None` if it is down, a backup, or has an address that scrimp cannot
/// use.
fn server(directive: &Directive, port: Port, plan: &mut Plan) -> Option<Backend> {
    let position = &directive.position;
    let text = directive.text();

    let mut weight = 1;
    for argument in directive.args.iter().skip(1) {
        match argument.split_once('=').unwrap_or((argument, "")) {
            ("weight", number) => weight = number.parse().ok().filter(|weight| *weight > 0).unwrap_or(1),
            ("max_fails" | "fail_timeout" | "slow_start" | "resolve", _) => {
                plan.notes.skip(argument, "scrimp does this by itself");
            }
            ("down", _) => {
                plan.notes.skip(&text, "it is not in use");
                return None;
            }
            ("backup", _) => {
                let message = "this backup server is left out: add it to `backends` with \",priority=1\"";
                plan.notes.list(position, &text, message);
                return None;
            }
            ("max_conns", _) => {
                let message = "set `connections` in the [[app]]: it limits the open requests of each backend";
                plan.notes.list(position, &text, message);
            }
            _ => plan.notes.list(position, &text, format!("scrimp has nothing like {}", shown(argument))),
        }
    }

    Backend::read(position, directive.arg(0), port, weight, &mut plan.notes)
}
