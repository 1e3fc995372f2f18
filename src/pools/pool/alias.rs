//! Gives each tunnelled endpoint an alias: a loopback address that stands for it in pools and generated files.
//!
//! The node's own address cannot identify such an endpoint: machines in different private networks can have the same
//! address, and machines behind one router share its address.
//!
//! nginx may still use an old configuration, so an alias must not be reassigned to another endpoint. It stays reserved
//! after its endpoint has gone, and the node saves the table for its next process.
//!
//! The search for a new alias starts at a hash of the endpoint's credential, application and port, keyed with a secret
//! of the balancer. So a balancer that has lost the table gives the same aliases again unless two collide, and a
//! backend cannot provoke a collision.
//!
//! If another process listens at an alias, its endpoint gets the next one.
//!
//! A renewal that only adds permissions gives a node another credential, but its endpoints keep their aliases. So their
//! connections stay open, and nginx needs no reload.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use scrimp_model::key::derive;
use scrimp_model::name::{AppName, Port};
use scrimp_model::pass::PassDigest;
use scrimp_model::tunnel::{ALIAS_PREFIX, TunnelTarget, alias_port};

use super::{Machine, PoolInputs};

/// Maximum number of the 65,536 loopback aliases that are examined to find a free one for an endpoint.
const CANDIDATES_MAX: usize = 1024;

/// Maximum number of unassigned loopback aliases that are tried for an endpoint if other processes turn out to listen
/// at them. The limit is needed because a process that listens on the wildcard address occupies every alias.
const ATTEMPTS_MAX: usize = 4;

/// The number of aliases above which the table forgets those that have been unused for longest. The saved table then
/// has about 400 KB.
const RESERVED_MAX: usize = 8192;

/// Identifies the tunnelled endpoint that owns a loopback alias: a [`TunnelTarget`] without the node's address, which
/// may change.
type Holder = (PassDigest, AppName, Port);

fn holder(target: &TunnelTarget) -> Holder {
    (target.node, target.app.clone(), target.port)
}

/// The loopback aliases of current and former tunnelled endpoints. In text form, each line has an alias's last 16 bits,
/// the digest of the node's credential, the application and the port. An inherited stable alias follows as
/// `stable=NUMBER`.
#[derive(Debug, Clone, Default)]
pub struct Aliases {
    /// The last 16 bits of the IP address of each endpoint's loopback alias.
    numbers: HashMap<Holder, u16>,
    /// All endpoints in the table, ordered so that the one that has been unused for longest comes first.
    holders: Vec<Holder>,
    taken: HashSet<u16>,
    /// The last 16 bits of each [stable alias](super::stable_alias) that is not its endpoint's own alias.
    stable: HashMap<Holder, u16>,
}

fn parse_line(line: &str) -> Option<(Holder, u16)> {
    let mut words = line.split(' ');
    let number: u16 = words.next()?.parse().ok()?;
    let node = PassDigest(u128::from_str_radix(words.next()?, 16).ok()?.to_be_bytes());
    let holder: Holder = (node, words.next()?.parse().ok()?, Port::new(words.next()?.parse().ok()?)?);
    Some((holder, number))
}

impl Aliases {
    /// Parses the text form of the table of loopback aliases. Skips invalid lines, and those that repeat an alias or an
    /// endpoint.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut aliases = Self::default();
        for line in text.lines() {
            let Some((holder, number)) = parse_line(line) else { continue };
            let stable: Option<u16> = line.split(' ').find_map(|word| word.strip_prefix("stable=")?.parse().ok());

            if aliases.insert(holder.clone(), number) {
                aliases.stable.extend(stable.map(|stable| (holder, stable)));
            }
        }
        aliases
    }

    /// Whether `line` is valid in the text form of the table of loopback aliases.
    #[must_use]
    pub fn is_line(line: &str) -> bool {
        parse_line(line).is_some()
    }

    /// Adds an alias, unless it or its holder is in the table already. Returns whether it was added.
    fn insert(&mut self, holder: Holder, number: u16) -> bool {
        let is_new = !self.numbers.contains_key(&holder) && self.taken.insert(number);
        if is_new {
            self.holders.push(holder.clone());
            self.numbers.insert(holder, number);
        }
        is_new
    }

    /// Returns the loopback alias of `target`, if one is assigned.
    pub(super) fn get(&self, machine: &Machine, target: &TunnelTarget) -> Option<SocketAddr> {
        self.numbers.get(&holder(target)).map(|number| numbered(machine, *number))
    }

    /// Returns the loopback alias of `target`, and assigns one if necessary. Returns `None` if none is free. The table
    /// behind the `Arc` is cloned only if it is shared and an alias is assigned.
    pub(super) fn assign(self: &mut Arc<Self>, inputs: &PoolInputs, target: &TunnelTarget) -> Option<SocketAddr> {
        let machine = &inputs.machine;
        let holder = holder(target);
        let is_usable = |number: &u16| !inputs.taken_aliases.contains(&numbered(machine, *number));

        let last = self.numbers.get(&holder).copied();
        if let Some(number) = last.filter(is_usable) {
            return Some(numbered(machine, number));
        }

        let free = candidates(machine, target).filter(|number| last == Some(*number) || self.is_free(*number));
        let number = free.take(ATTEMPTS_MAX).find(is_usable)?;

        let table = Arc::make_mut(self);
        table.remove(&holder);
        table.insert(holder, number);
        Some(numbered(machine, number))
    }

    fn is_free(&self, number: u16) -> bool {
        !self.taken.contains(&number) && !self.stable.values().any(|stable| *stable == number)
    }

    /// Returns the [stable alias](super::stable_alias) of `target`. That is its own alias if it has inherited none, or if
    /// another process listens there. Returns `None` if it has no alias at all.
    pub(super) fn stable(&self, inputs: &PoolInputs, target: &TunnelTarget) -> Option<SocketAddr> {
        let inherited = self.stable.get(&holder(target)).map(|number| numbered(&inputs.machine, *number));
        inherited.filter(|alias| !inputs.taken_aliases.contains(alias)).or_else(|| self.get(&inputs.machine, target))
    }

    /// Makes `alias`, which an earlier program of the same application has, the stable alias of `target`.
    pub(super) fn set_stable(&mut self, target: &TunnelTarget, alias: SocketAddr) {
        if let SocketAddr::V4(alias) = alias {
            let [.., high, low] = alias.ip().octets();
            self.stable.insert(holder(target), u16::from_be_bytes([high, low]));
        }
    }

    /// Gives `target` a stable alias that no other endpoint has. Changes nothing if none is free.
    pub(super) fn renew_stable(&mut self, inputs: &PoolInputs, target: &TunnelTarget) {
        if let Some(number) = candidates(&inputs.machine, target).find(|number| self.is_free(*number)) {
            self.stable.insert(holder(target), number);
        }
    }

    /// Gives the alias of `target` to the same application under its node's new credential `pass`. A node that still
    /// uses the old credential gets another alias, so it cannot receive the requests for the new one.
    pub(super) fn transfer(&mut self, target: &TunnelTarget, pass: PassDigest) {
        let stable = self.stable.get(&holder(target)).copied();
        let Some(number) = self.remove(&holder(target)) else { return };

        let successor = (pass, target.app.clone(), target.port);
        self.remove(&successor);
        self.insert(successor.clone(), number);
        self.stable.extend(stable.map(|stable| (successor, stable)));
    }

    /// Frees the alias of `holder`, and returns its last 16 bits. Returns `None` if it has no alias.
    fn remove(&mut self, holder: &Holder) -> Option<u16> {
        let number = self.numbers.remove(holder)?;
        self.taken.remove(&number);
        self.stable.remove(holder);
        self.holders.retain(|other| other != holder);
        Some(number)
    }

    /// Marks the aliases of `used` as recently used. If the table is too large, forgets the aliases that have been
    /// unused for longest.
    pub(super) fn trim<'a>(&mut self, used: impl Iterator<Item = &'a TunnelTarget>) {
        let used: HashSet<Holder> = used.map(holder).collect();
        let (in_use, mut unused): (Vec<_>, Vec<_>) = self.holders.drain(..).partition(|holder| used.contains(holder));

        let surplus = self.numbers.len().saturating_sub(RESERVED_MAX).min(unused.len());
        for number in unused.drain(..surplus).filter_map(|holder| self.numbers.remove(&holder)) {
            self.taken.remove(&number);
        }

        self.stable.retain(|holder, _| self.numbers.contains_key(holder));
        self.holders.extend(unused.into_iter().chain(in_use));
    }
}

impl fmt::Display for Aliases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (holder, number) in self.holders.iter().filter_map(|holder| self.numbers.get_key_value(holder)) {
            let (node, app, port) = holder;
            let stable = self.stable.get(holder).map_or_default(|stable| format!(" stable={stable}"));
            writeln!(f, "{number} {node} {app} {port}{stable}")?;
        }
        Ok(())
    }
}

/// Returns the aliases to try for `target`, as their last 16 bits. They start at a keyed hash of the endpoint.
fn candidates(machine: &Machine, target: &TunnelTarget) -> impl Iterator<Item = u16> + use<> {
    let names = format!("{} {} {}", target.node, target.app, target.port);
    let [high, low, ..] = derive(&machine.alias_secret.to_be_bytes(), "alias", &[names.as_bytes()]);
    let first = u16::from_be_bytes([high, low]);
    (first..=u16::MAX).chain(0..first).take(CANDIDATES_MAX)
}

/// Returns the loopback alias whose IP address has `number` as its last 16 bits.
fn numbered(machine: &Machine, number: u16) -> SocketAddr {
    let [a, b] = ALIAS_PREFIX;
    let [c, d] = number.to_be_bytes();
    SocketAddr::from((Ipv4Addr::new(a, b, c, d), alias_port(machine.has_low_ports)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(node: u128) -> TunnelTarget {
        let node = PassDigest(node.to_be_bytes());
        let node_address = ([10, 0, 0, 1], 80).into();
        TunnelTarget { node, app: "web".parse().unwrap(), port: Port::new(80).unwrap(), node_address }
    }

    #[test]
    fn full_table_forgets_the_alias_that_was_unused_for_longest() {
        let targets: Vec<TunnelTarget> = (0..=RESERVED_MAX as u128).map(target).collect();
        let mut aliases = Arc::<Aliases>::default();
        assert!(targets.iter().all(|target| aliases.assign(&PoolInputs::default(), target).is_some()));

        let mut aliases = Aliases::parse(&format!("damaged\n{aliases}"));
        aliases.trim(targets.iter());
        assert_eq!(aliases.taken.len(), RESERVED_MAX + 1, "all are in use");

        aliases.trim(targets[..1].iter());
        assert_eq!([0, 1, 2].map(|at| aliases.get(&Machine::default(), &targets[at]).is_some()), [true, false, true]);
        assert_eq!([aliases.taken.len(), aliases.holders.len()], [RESERVED_MAX; 2]);
    }

    #[test]
    fn format_of_the_aliases() {
        use scrimp_model::testing::{Growth, check_text};
        let mut aliases = Aliases::default();
        aliases.insert((PassDigest([3; 16]), "shop".parse().unwrap(), Port::new(8080).unwrap()), 7);

        check_text("state-aliases", Growth::Lines, &aliases.to_string(), |text| {
            Aliases::parse(text).numbers.into_iter().next()
        });

        aliases.stable.insert(aliases.holders[0].clone(), 9);
        check_text("state-aliases-stable", Growth::Lines, &aliases.to_string(), |text| {
            Aliases::parse(text).stable.into_iter().next()
        });
    }
}
