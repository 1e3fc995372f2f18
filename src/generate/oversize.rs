//! Leaves out the sites of the largest backends while a file would be too large, so that it is still written for the
//! others.
//!
//! `scrimp_pools::pool` already limits the size of each backend's offer, but that does not bound the file. Offers add
//! up, each certificate needs another server block, and an application for any host is repeated in every server block.
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use scrimp_model::Failure;
use scrimp_model::name::NodeName;
use scrimp_pools::pool::Route;

use crate::rules::RuleModel;
use crate::template::RENDERED_BYTES_MAX;
use crate::variables::{HttpServer, Model};

/// The names of the nodes that offer a route.
pub(crate) type Nodes = BTreeSet<NodeName>;

/// Estimates of the bytes that the template `nginx` writes for a server block, a location, a rule, and a header
/// (without its name and value). The other templates write less.
const SERVER_BYTES: usize = 3000;
const LOCATION_BYTES: usize = 600;
const RULE_BYTES: usize = 1500;
const HEADER_BYTES: usize = 100;

/// Estimates whether the rendered `model` would exceed [`RENDERED_BYTES_MAX`]. Estimating first avoids rendering such a
/// model, which takes several times the size of the file in memory.
pub(crate) fn is_too_large(model: &Model) -> bool {
    model.http.iter().flat_map(|port| &port.servers).map(bytes).sum::<usize>() > RENDERED_BYTES_MAX
}

/// Returns the nodes whose routes take the most space in the file, or `None` if there are no routes. Without a `model`,
/// the number of routes stands in for their size.
pub(crate) fn largest<'a>(routes: &[&'a Route], model: Option<&Model>) -> Option<&'a Nodes> {
    let servers = model.iter().flat_map(|model| &model.http).flat_map(|port| {
        // All hosts of a server block have the same routes, so count the block's size only for its first host.
        port.servers.iter().map(|server| ((port.listen, server.names.first().cloned()), bytes(server)))
    });
    let servers: HashMap<(u16, Option<String>), usize> = servers.collect();

    let mut sizes = BTreeMap::<&Nodes, usize>::new();
    let mut counted = BTreeSet::new();
    for route in routes {
        let size = sizes.entry(&route.nodes).or_default();
        *size += 1;

        // Attribute the size of a server block only once to each set of nodes, even if these nodes offer several routes
        // in that block.
        let host = (route.listen.get(), route.domain.as_ref().map(ToString::to_string));
        if let Some(server_bytes) = servers.get(&host)
            && counted.insert((&route.nodes, host))
        {
            *size += server_bytes;
        }
    }

    sizes.into_iter().max_by_key(|(_, size)| *size).map(|(nodes, _)| nodes)
}

/// Returns the warning for nodes whose routes are left out.
pub(crate) fn warning(nodes: &Nodes) -> Failure {
    describe(nodes, "are not served")
}

/// Returns the reason for refusing a deploy after which the routes of `nodes` would be left out.
pub(crate) fn refusal(nodes: &Nodes) -> Failure {
    describe(nodes, "would not be served")
}

fn describe(nodes: &Nodes, consequence: &str) -> Failure {
    let names: Vec<&str> = nodes.iter().map(NodeName::as_str).collect();
    let whose = if names.is_empty() { "service discovery".to_owned() } else { names.join(", ") };
    Failure::new(
        format!(
            "the applications of {whose} {consequence}: with them, the file would have more than {} MiB",
            RENDERED_BYTES_MAX >> 20
        ),
        "give them fewer domains, paths and rules, or use lb.mode = \"proxy\"",
    )
}

/// Estimates the size of a rendered server block.
fn bytes(server: &HttpServer) -> usize {
    let rule = |rule: &RuleModel| {
        let headers = rule.headers.iter().map(|header| HEADER_BYTES + 3 * header.name.len() + 2 * header.value.len());
        RULE_BYTES + 8 * rule.pattern.len() + headers.sum::<usize>()
    };

    let rules = server.locations.iter().flat_map(|location| location.settings.rules.iter());
    SERVER_BYTES + server.locations.len() * LOCATION_BYTES + rules.map(rule).sum::<usize>()
}
