//! Reads the internal applications that a backend uses, from `[[use]]` and `--use`.

use std::net::Ipv4Addr;

use scrimp_model::name::AppName;
use scrimp_model::tunnel::{LocalAddress, USES_MAX, Use};

use super::app::{AppConfig, PositionedApp, socket_path};
use super::error::{ErrorCollector, SourcePosition};
use super::section::Section;
use super::tree::{Entry, Node, Value, quote};
use super::value;

/// Converts `APP:PORT` or `APP:/PATH` to the table that `[[use]]` would have. For any other form, records an error and
/// returns `None`.
pub(super) fn spec_table(spec: &str, config_errors: &ErrorCollector) -> Option<Node> {
    let position = SourcePosition::flag(format!("--use {}", quote(spec)));
    let Some((app, address)) = spec.split_once(':') else {
        config_errors.add(position, "write APP:PORT with a free port of this machine, for example db:5432");
        return None;
    };

    let entry = |(key, value): (&str, &str)| Entry {
        key: key.to_owned(),
        position: position.key(key),
        node: Node::word(position.key(key), value),
    };
    let address_key = if address.contains('/') { "socket" } else { "port" };
    let entries = [("app", app), (address_key, address)].map(entry);
    Some(Node { value: Value::Table(entries.into()), position })
}

/// Reads the tables `[[use]]`, and checks them against each other and against the node's own `apps`.
pub(super) fn read<'n>(sections: impl IntoIterator<Item = Section<'n>>, apps: &[PositionedApp]) -> Vec<Use> {
    let mut uses: Vec<Use> = Vec::new();
    for mut section in sections {
        let Some(new) = read_one(&mut section) else { continue };
        // Skip an exact duplicate without an error: several sites may need the same database.
        if uses.contains(&new) {
            continue;
        }

        match check_fits(&new, &uses, apps) {
            Ok(()) => uses.push(new),
            Err(message) => section.add_error(section.own_position().clone(), message),
        }
    }
    uses
}

/// Checks that `new` can be added to `uses`: its address is free on this machine, and the limit is not reached.
fn check_fits(new: &Use, uses: &[Use], apps: &[PositionedApp]) -> Result<(), String> {
    let address = &new.address;
    if let Some((_, own)) = apps.iter().find(|(_, own)| listens_at(own, address)) {
        return Err(format!(
            "{address} belongs to this machine's application {}: choose another, or connect to it directly",
            own.app.name
        ));
    }
    if let Some(other) = uses.iter().find(|other| other.address == *address) {
        return Err(format!("{address} leads to {} already: choose another for {}", other.app, new.app));
    }
    if uses.len() == USES_MAX {
        return Err(format!("a machine has at most {USES_MAX} of [[use]]: remove one"));
    }
    Ok(())
}

/// Whether this machine's application `own` is configured to listen at `address`.
pub(super) fn listens_at(own: &AppConfig, address: &LocalAddress) -> bool {
    match address {
        LocalAddress::Ip(address) => {
            !own.has_auto_port && own.backends.is_empty() && own.app.port.get() == address.port()
        }
        LocalAddress::Unix(path) => own.socket.as_ref() == Some(path),
    }
}

fn read_one(section: &mut Section<'_>) -> Option<Use> {
    let app =
        section.require("app", "the name of an internal application, such as app = \"db\"", value::parse::<AppName>);

    let has_socket = section.has("socket");
    let socket = section.take("socket", socket_path);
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
