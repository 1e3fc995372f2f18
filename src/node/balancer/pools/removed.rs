//! Tracks which nodes `scrimp revoke` has removed, so that their routes end and do not come back.
//!
//! Routes list the names of their nodes, and can outlive these nodes by a week. The list of removed backends is not
//! enough to match them: it has only the name of a removed reusable invitation, and it also has the names of machines
//! that have joined again. The state is saved, with one line for each node. This module does no I/O.
//!
//! ```text
//! removed web-1
//! joined web-3fa9 workers
//! ```

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;

use scrimp_model::member::Roster;
use scrimp_model::name::NodeName;
use scrimp_model::pass::Origin;
use scrimp_pools::pool::Pools;

/// The removed nodes, and the nodes that the removal of a reusable invitation would remove.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RemovedNodes {
    /// The nodes that were removed and have made no offer since. Their routes are ignored if a seed store still has
    /// them, or a balancer that has missed the removal sends them.
    pub(super) names: BTreeSet<NodeName>,
    /// The reusable invitation with which each node has joined, for as long as the roster or a route has the node.
    invitations: BTreeMap<NodeName, NodeName>,
}

impl RemovedNodes {
    /// Returns whether this version understands a line of the saved state.
    pub(super) fn is_line(line: &str) -> bool {
        Self::default().add_line(line).is_some()
    }

    /// Parses the saved state. Skips invalid lines.
    pub(super) fn parse(text: &str) -> Self {
        let mut nodes = Self::default();
        for line in text.lines() {
            nodes.add_line(line);
        }
        nodes
    }

    /// Adds one line of the saved state. Returns `None` if it is invalid.
    fn add_line(&mut self, line: &str) -> Option<()> {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["removed", node, ..] => {
                self.names.insert(node.parse().ok()?);
            }
            ["joined", node, invitation, ..] => {
                self.invitations.insert(node.parse().ok()?, invitation.parse().ok()?);
            }
            _ => return None,
        }
        Some(())
    }

    /// Records the removal of `names`, which are nodes or reusable invitations. Returns these names, and those of the
    /// nodes that have joined with one of the invitations. `roster` must lack the offers of removed backends.
    pub(super) fn remove(&mut self, names: &BTreeSet<NodeName>, roster: &Roster) -> BTreeSet<NodeName> {
        let invited = self.invitations.extract_if(.., |_, invitation| names.contains(invitation));
        let mut removed: BTreeSet<NodeName> = invited.map(|(node, _)| node).collect();
        removed.extend(names.iter().cloned());

        // A balancer that was stopped learns of a removal late. A new machine may have joined under that name since.
        let serving = roster.members.iter().filter(|member| member.state.is_active() && member.offer.is_some());
        for name in serving.filter_map(|member| member.name.as_ref()) {
            removed.remove(name);
        }

        self.names.extend(removed.iter().cloned());
        removed
    }

    /// Notes which nodes have joined again, and with which invitation. `roster` must lack the offers of removed
    /// backends. `last` are the previous pools.
    pub(super) fn observe(&mut self, roster: &Roster, last: &Pools) {
        for member in roster.last_runs().filter(|member| member.offer.is_some()) {
            let (Some(name), Some(pass)) = (&member.name, &member.pass) else { continue };
            self.names.remove(name);

            match &pass.origin {
                Origin::Reusable(invitation) => self.invitations.insert(name.clone(), invitation.name.clone()),
                Origin::ClusterKey | Origin::Invitation => self.invitations.remove(name),
            };
        }

        // Provisional pools lack the saved routes, so they cannot tell which nodes are still needed.
        if !last.is_provisional && !self.invitations.is_empty() {
            let members = roster.members.iter().filter_map(|member| member.name.as_ref());
            let needed: HashSet<&NodeName> =
                members.chain(last.routes.iter().flat_map(|route| route.nodes.iter())).collect();
            self.invitations.retain(|node, _| needed.contains(node));
        }
    }
}

impl fmt::Display for RemovedNodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for node in &self.names {
            writeln!(f, "removed {node}")?;
        }
        for (node, invitation) in &self.invitations {
            writeln!(f, "joined {node} {invitation}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::testing::{Growth, check_text};

    use super::*;

    #[test]
    fn format_of_the_removed_nodes() {
        let name = |text: &str| text.parse::<NodeName>().unwrap();
        let nodes =
            RemovedNodes { names: [name("web-1")].into(), invitations: [(name("web-3fa9"), name("workers"))].into() };

        check_text("state-removed-nodes", Growth::Lines, &nodes.to_string(), |text| Some(RemovedNodes::parse(text)));
    }
}
