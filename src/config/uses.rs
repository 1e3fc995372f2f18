//! Reads the internal applications that a backend uses, from `[[use]]` and `--use`.

use std::net::Ipv4Addr;

use scrimp_model::name::AppName;
use scrimp_model::tunnel::{LocalAddress, USES_MAX, Use};

use super::app::{Positioned, socket_path};
use super::error::{ErrorCollector, SourcePosition};
use super::section::Section;
use super::tree::{Entry, Node, Value, quote};
use super::value;

/// Converts `APP:PORT` or `APP:/PATH` to the table that `[[use]]` would have. Returns `None` for another form.
pub(super) fn spec_table(spec: &str, config_errors: &ErrorCollector) -> Option<Node> {
    let position = SourcePosition::flag(format!("--use {}", quote(spec)));
    let Some((app, place)) = spec.split_once(':') else {
        config_errors.add(position, "write APP:PORT with a free port of this machine, for example db:5432");
        return None;
    };
    let entry = |(key, value): (&str, &str)| Entry {
        key: key.to_owned(),
        position: position.key(key),
        node: Node::word(position.key(key), value),
    };
    let entries = [("app", app), (if place.contains('/') { "socket" } else { "port" }, place)].map(entry);
    Some(Node { value: Value::Table(entries.into()), position })
}

/// Reads the tables, and checks them against each other and against the node's own `apps`.
pub(super) fn read<'n>(sections: impl IntoIterator<Item = Section<'n>>, apps: &[Positioned]) -> Vec<Use> {
    let mut uses: Vec<Use> = Vec::new();
    for mut section in sections {
        let Some(one) = read_one(&mut section) else { continue };
        // Several sites may need the same database.
        if uses.contains(&one) {
            continue;
        }
        let is_its = |(_, own): &&Positioned| match &one.address {
            LocalAddress::Ip(address) => {
                !own.has_auto_port && own.backends.is_empty() && own.app.port.get() == address.port()
            }
            LocalAddress::Unix(path) => own.socket.as_ref() == Some(path),
        };
        let address = &one.address;
        let mistake = if let Some((_, own)) = apps.iter().find(is_its) {
            format!(
                "{address} belongs to this machine's application {}: choose another, or connect to it directly",
                own.app.name
            )
        } else if let Some(other) = uses.iter().find(|other| other.address == *address) {
            format!("{address} leads to {} already: choose another for {}", other.app, one.app)
        } else if uses.len() == USES_MAX {
            format!("a machine has at most {USES_MAX} of [[use]]: remove one")
        } else {
            uses.push(one);
            continue;
        };
        section.note(section.own_position().clone(), mistake);
    }
    uses
}

fn read_one(section: &mut Section<'_>) -> Option<Use> {
    let app =
        section.require("app", "the name of an internal application, such as app = \"db\"", value::word::<AppName>);
    let (has_socket, socket) = (section.has("socket"), section.take("socket", socket_path));
    let address = if has_socket {
        section.take::<()>("port", |_| Err("a [[use]] has either a port or a socket: remove one".to_owned()));
        socket.map(LocalAddress::Unix)
    } else {
        let port = section.require("port", "the port at which programs connect to 127.0.0.1", value::port);
        port.map(|port| LocalAddress::Ip((Ipv4Addr::LOCALHOST, port.get()).into()))
    };
    section.finish_keys();
    Some(Use { app: app?, address: address? })
}
