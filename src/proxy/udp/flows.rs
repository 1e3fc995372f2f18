//! The table of a worker's UDP flows, and the choice of the flow to evict when it is full.
//!
//! A flow is *proven* when its client has sent another datagram after a reply, which suggests a real address: spoofed
//! senders receive no replies. (The kernel's connection tracking calls such flows "assured", and also keeps them when
//! its table is full.)
//!
//! This module does no I/O.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use scrimp_model::share::{Owner, Shares};

use crate::io::lru::{List, Table};
use crate::limit::hosts::Hosts;

/// Identifies the set of flows of one listening socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Group(u32);

/// Identifies a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) group: Group,
    pub(super) client: SocketAddr,
    /// The address of this machine to which the client sends.
    pub(super) local: IpAddr,
}

/// The position of a flow in the table. It does not change until the flow is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FlowId(u32);

/// Number of random flows that are sampled to find a host with many flows.
const DRAWS: usize = 8;

#[derive(Debug)]
pub(crate) struct Flows<T> {
    /// Uses the standard library's keyed hash against hash flooding, since clients choose the keys.
    index: HashMap<Key, u32>,
    /// The number of flows of each host.
    hosts: Hosts,
    table: Table<Entry<T>>,
    groups: Vec<Option<Lists>>,
    /// The number of flows of each group's owner.
    shares: Shares,
}

#[derive(Debug)]
struct Entry<T> {
    key: Key,
    value: T,
    is_proven: bool,
    last_active: Instant,
}

/// The flows of one group, in the order of their last datagram.
#[derive(Debug, Default)]
struct Lists {
    unproven: List,
    proven: List,
    /// The owner of the application at the group's port.
    owner: Owner,
}

impl<T> Default for Flows<T> {
    fn default() -> Self {
        Self {
            index: HashMap::new(),
            hosts: Hosts::default(),
            table: Table::default(),
            groups: Vec::new(),
            shares: Shares::default(),
        }
    }
}

impl<T> Flows<T> {
    pub(super) fn len(&self) -> usize {
        self.index.len()
    }

    /// Adds an empty group, which will hold the flows of one listening socket.
    pub(super) fn open_group(&mut self) -> Group {
        let at = self.groups.iter().position(Option::is_none).unwrap_or(self.groups.len());
        if at == self.groups.len() {
            self.groups.push(None);
        }

        self.groups[at] = Some(Lists::default());
        Group(u32::try_from(at).unwrap_or(u32::MAX))
    }

    /// Removes a group if it has no flows. Returns whether it is removed.
    pub(super) fn close_group(&mut self, group: Group) -> bool {
        let Some(lists) = self.groups.get_mut(group.0 as usize) else {
            return true;
        };

        let is_empty = lists.as_ref().is_none_or(|lists| lists.unproven.len() + lists.proven.len() == 0);
        if is_empty {
            *lists = None;
        }
        is_empty
    }

    /// Charges the flows of a group to `owner` from now on.
    pub(super) fn set_owner(&mut self, group: Group, owner: Owner) {
        let Some(Some(lists)) = self.groups.get_mut(group.0 as usize) else { return };
        if lists.owner != owner {
            let count = lists.unproven.len() + lists.proven.len();
            self.shares.subtract(lists.owner, count);
            self.shares.add(owner, count);
            lists.owner = owner;
        }
    }

    fn owner_of(&self, group: Group) -> Owner {
        self.groups.get(group.0 as usize).and_then(Option::as_ref).map_or_default(|lists| lists.owner)
    }

    pub(super) fn find(&self, key: &Key) -> Option<FlowId> {
        self.index.get(key).copied().map(FlowId)
    }

    pub(super) fn get(&self, id: FlowId) -> Option<&T> {
        self.table.get(id.0).map(|entry| &entry.value)
    }

    pub(super) fn get_mut(&mut self, id: FlowId) -> Option<&mut T> {
        self.table.get_mut(id.0).map(|entry| &mut entry.value)
    }

    /// Adds a new UDP flow, whose client address is not yet proven to be real. `key` must not be in the table, and its
    /// group must exist: see `open_group`.
    pub(super) fn insert(&mut self, key: Key, value: T, now: Instant) -> FlowId {
        let at = self.table.insert(Entry { key, value, is_proven: false, last_active: now });
        self.index.insert(key, at);
        self.hosts.add(key.client.ip());
        self.shares.add(self.owner_of(key.group), 1);
        self.change_list(at, Table::link);
        FlowId(at)
    }

    /// Records that a datagram was forwarded at `now`.
    pub(super) fn touch(&mut self, id: FlowId, now: Instant) {
        self.update(id, |entry| entry.last_active = now);
    }

    /// Marks a flow as proven: its client has sent another datagram after a reply, so its address is probably not
    /// spoofed.
    pub(super) fn prove(&mut self, id: FlowId) {
        if self.table.get(id.0).is_some_and(|entry| !entry.is_proven) {
            self.update(id, |entry| entry.is_proven = true);
        }
    }

    pub(super) fn remove(&mut self, id: FlowId) -> Option<T> {
        self.change_list(id.0, Table::unlink);
        let entry = self.table.remove(id.0)?;
        self.index.remove(&entry.key);
        self.hosts.remove(entry.key.client.ip());
        self.shares.subtract(self.owner_of(entry.key.group), 1);

        if self.index.is_empty() {
            // The last flow is gone, so free the capacity that the hash map may have grown to during a flood.
            self.index.shrink_to_fit();
        }
        Some(entry.value)
    }

    /// Chooses the flow that the new flow `key` evicts from a full table. Returns `None` if the new flow must be refused.
    /// An unproven flow counts as quiet after `quiet`.
    pub(super) fn victim(&self, key: &Key, now: Instant, quiet: Duration) -> Option<FlowId> {
        // A site below its share takes a flow of the largest site, if necessary a proven one.
        let newcomer = self.owner_of(key.group);
        if let Some(donor) = self.shares.donor_for(newcomer) {
            let of_donor = || self.groups.iter().flatten().filter(|lists| lists.owner == donor);
            let mut lists = of_donor().map(|lists| &lists.unproven).chain(of_donor().map(|lists| &lists.proven));
            return lists.find_map(|list| self.oldest_if_quiet(list, now, Duration::ZERO));
        }

        // Otherwise, the newcomer's site is about as large as the largest. Smaller sites lose nothing.
        let largest = self.shares.largest();
        let may_lose = |owner: Owner| owner == newcomer || Some(owner) == largest;
        self.evictable(now, quiet, may_lose).or_else(|| self.evictable_of_busy_host(key.client.ip(), may_lose))
    }

    /// Finds the flow that a new one may evict: in the group with the most unproven flows whose owner `may_lose`, the
    /// unproven flow that has been idle longest. Returns `None` if its last datagram came within the last `quiet`.
    pub(super) fn evictable(&self, now: Instant, quiet: Duration, may_lose: impl Fn(Owner) -> bool) -> Option<FlowId> {
        let groups = self.groups.iter().flatten().filter(|lists| may_lose(lists.owner));
        let lists = groups.max_by_key(|lists| lists.unproven.len())?;
        self.oldest_if_quiet(&lists.unproven, now, quiet)
    }

    /// Finds a flow to evict for a new flow from the host `newcomer`, if [`Flows::evictable`] finds none. The victim
    /// may be a proven (established) flow, but its host must have at least 1/16 of all flows, and at least 2 more than
    /// `newcomer`. Hosts with fewer flows lose none, because an attacker can spoof new flows from any number of
    /// addresses.
    ///
    /// Compares a few random flows, so that the cost does not grow with their number. A host with a quarter of all
    /// flows is found nine times out of ten.
    fn evictable_of_busy_host(&self, newcomer: IpAddr, may_lose: impl Fn(Owner) -> bool) -> Option<FlowId> {
        let positions = self.table.positions();
        let drawn = (0..DRAWS.min(positions)).filter_map(|_| {
            let at = u32::try_from(fastrand::usize(..positions)).ok()?;
            let entry = self.table.get(at).filter(|entry| may_lose(self.owner_of(entry.key.group)))?;
            Some((self.hosts.count(entry.key.client.ip()), Reverse(entry.last_active), at))
        });

        let (most, _, at) = drawn.max()?;
        Hosts::is_evictable(most, self.len(), self.hosts.count(newcomer)).then_some(FlowId(at))
    }

    /// Finds a flow that has been idle for at least `idle`.
    pub(super) fn idle(&self, now: Instant, idle: Duration) -> Option<FlowId> {
        let mut lists = self.groups.iter().flatten().flat_map(|lists| [&lists.unproven, &lists.proven]);
        lists.find_map(|list| self.oldest_if_quiet(list, now, idle))
    }

    /// Returns all flows that have been idle for at least `quiet`.
    pub(super) fn all_quiet(&self, now: Instant, quiet: Duration) -> impl Iterator<Item = (FlowId, &T)> {
        let lists = self.groups.iter().flatten().flat_map(|lists| [&lists.unproven, &lists.proven]);
        let is_quiet = move |entry: &Entry<T>| now.saturating_duration_since(entry.last_active) >= quiet;
        lists
            .flat_map(move |list| self.table.iter(list).take_while(move |(_, entry)| is_quiet(entry)))
            .map(|(at, entry)| (FlowId(at), &entry.value))
    }

    /// Returns all flows of a group.
    pub(super) fn of_group(&self, group: Group) -> Vec<FlowId> {
        let lists = self.groups.get(group.0 as usize).into_iter().flatten();
        let lists = lists.flat_map(|lists| [&lists.unproven, &lists.proven]);
        lists.flat_map(|list| self.table.iter(list)).map(|(at, _)| FlowId(at)).collect()
    }

    fn oldest_if_quiet(&self, list: &List, now: Instant, quiet: Duration) -> Option<FlowId> {
        let (at, entry) = self.table.iter(list).next()?;
        (now.saturating_duration_since(entry.last_active) >= quiet).then_some(FlowId(at))
    }

    /// Changes a flow and makes it the most recent one of its list.
    fn update(&mut self, id: FlowId, change: impl FnOnce(&mut Entry<T>)) {
        self.change_list(id.0, Table::unlink);
        if let Some(entry) = self.table.get_mut(id.0) {
            change(entry);
        }
        self.change_list(id.0, Table::link);
    }

    /// Calls `change`, which links or unlinks the flow at position `at`, with the list to which that flow belongs.
    fn change_list(&mut self, at: u32, change: impl FnOnce(&mut Table<Entry<T>>, &mut List, u32)) {
        let Some(entry) = self.table.get(at) else { return };
        let Some(Some(lists)) = self.groups.get_mut(entry.key.group.0 as usize) else { return };
        let list = if entry.is_proven { &mut lists.proven } else { &mut lists.unproven };
        change(&mut self.table, list, at);
    }
}

#[cfg(test)]
mod tests {
    use scrimp_model::share::KeyOwner;

    use super::*;

    fn key(group: Group, client: u16) -> Key {
        Key { group, client: SocketAddr::from(([10, 0, 0, 1], client)), local: IpAddr::from([127, 0, 0, 1]) }
    }

    const QUIET: Duration = Duration::from_millis(10);

    #[test]
    fn quietest_unproven_flow_of_the_largest_group_is_replaced() {
        let mut flows = Flows::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let small = flows.open_group();
        let large = flows.open_group();
        flows.insert(key(small, 1), "small", at(0));
        let first = flows.insert(key(large, 1), "first", at(1));
        flows.insert(key(large, 2), "second", at(2));
        flows.insert(key(large, 3), "third", at(3));

        let quietest = |flows: &Flows<&'static str>, now| {
            flows.evictable(now, QUIET, |_| true).and_then(|id| flows.get(id)).copied()
        };
        assert_eq!(quietest(&flows, at(10)), None, "no flow has been quiet for long enough");
        assert_eq!(quietest(&flows, at(11)), Some("first"));

        flows.touch(first, at(4));
        assert_eq!(quietest(&flows, at(20)), Some("second"));

        flows.prove(flows.find(&key(large, 2)).unwrap());
        assert_eq!(quietest(&flows, at(20)), Some("third"));
        flows.prove(flows.find(&key(large, 3)).unwrap());
        flows.prove(first);
        assert_eq!(quietest(&flows, at(20)), Some("small"));

        flows.prove(flows.find(&key(small, 1)).unwrap());
        assert_eq!(quietest(&flows, at(99)), None);
    }

    #[test]
    fn busy_host_loses_flows_to_hosts_with_fewer() {
        let seed = scrimp_model::testing::test_seed();
        fastrand::seed(seed);

        let mut flows = Flows::default();
        let start = Instant::now();
        let group = flows.open_group();
        let local = IpAddr::from([127, 0, 0, 1]);
        let key_of = |ip: [u8; 4], port| Key { group, client: (ip, port).into(), local };
        let mut begin = |client: SocketAddr| {
            let id = flows.insert(Key { group, client, local }, client.ip(), start);
            flows.prove(id);
        };
        (1..=3).for_each(|last| begin(SocketAddr::from(([10, 0, 0, last], 1))));
        (1..=60).for_each(|last| begin(SocketAddr::from(([0x2001, 0xdb8, 0, 0, 0, 0, 0, last], 1))));

        let crowd = "2001:db8::99".parse().unwrap();
        let newcomer = "2001:db8:0:1::1".parse().unwrap();
        assert_eq!(flows.evictable_of_busy_host(crowd, |_| true), None, "a host does not replace its own flows");

        // Retry each eviction, because a single random sample may contain no flow of the busy network.
        for remaining in (2..=60).rev() {
            let Some(id) = (0..1000).find_map(|_| flows.evictable_of_busy_host(newcomer, |_| true)) else {
                panic!("{remaining} left")
            };
            assert!(flows.remove(id).unwrap().is_ipv6());
        }
        assert_eq!(flows.evictable_of_busy_host(newcomer, |_| true), None, "each host has one flow");
        assert_eq!((flows.len(), flows.hosts.len()), (4, 4));

        // A host that has only 2 of many flows is not busy, and loses none.
        for last in 4..=20 {
            for port in 1..=2 {
                flows.insert(key_of([10, 0, 0, last], port), local, start);
            }
        }
        assert!((0..100).all(|_| flows.evictable_of_busy_host(newcomer, |_| true).is_none()));
    }

    #[test]
    fn site_gets_and_keeps_its_share_of_a_full_table() {
        let mut flows = Flows::default();
        let start = Instant::now();
        let [game, dns] = ["game", "dns"].map(|name| {
            let group = flows.open_group();
            flows.set_owner(group, KeyOwner::named(name).into());
            group
        });

        // The game's clients prove their addresses, and each has another one. Those of the DNS server stay unproven.
        let clients = [(game, 0..100), (dns, 100..130), (game, 130..250)];
        for (group, host) in clients.into_iter().flat_map(|(group, hosts)| hosts.map(move |host| (group, host))) {
            let key = Key { client: ([10, 0, 0, host], 1).into(), ..key(group, 1) };
            if flows.len() == 100 {
                let Some(victim) = flows.victim(&key, start + QUIET, QUIET) else { continue };
                flows.remove(victim);
            }

            let id = flows.insert(key, (), start);
            if group == game {
                flows.prove(id);
            }
        }
        assert_eq!([game, dns].map(|group| flows.of_group(group).len()), [70, 30]);
    }

    /// A flow in the plain list that serves as the reference for the table.
    struct ModelFlow {
        key: Key,
        value: u32,
        is_proven: bool,
        active_ms: u64,
    }

    /// Compares the table with a plain list over many random steps.
    #[test]
    fn flows_behave_like_a_plain_list() {
        let seed = scrimp_model::testing::test_seed();
        let mut random = fastrand::Rng::with_seed(seed);
        let mut flows = Flows::default();
        let start = Instant::now();
        let groups = [flows.open_group(), flows.open_group()];
        let mut model: Vec<ModelFlow> = Vec::new();

        for step in 1..20_000_u32 {
            let now = u64::from(step);
            let at = start + Duration::from_millis(now);
            let key = key(groups[random.usize(..2)], random.u16(1..60));
            let known = model.iter().position(|flow| flow.key == key);
            let found = flows.find(&key);
            assert_eq!(found.map(|id| *flows.get(id).unwrap()), known.map(|known| model[known].value));

            match (random.u8(..10), found, known) {
                (0..6, Some(id), Some(known)) => {
                    flows.touch(id, at);
                    let flow = model.remove(known);
                    model.push(ModelFlow { active_ms: now, ..flow });
                }
                (6, Some(id), Some(known)) => {
                    flows.prove(id);
                    flows.touch(id, at);
                    let flow = model.remove(known);
                    model.push(ModelFlow { is_proven: true, active_ms: now, ..flow });
                }
                (7, Some(id), Some(known)) => {
                    assert_eq!(flows.remove(id), Some(model.remove(known).value));
                }
                (8, ..) => {
                    if let Some(id) = flows.idle(at, Duration::from_millis(100)) {
                        let value = flows.remove(id).unwrap();
                        let known = model.iter().position(|flow| flow.value == value).unwrap();
                        assert!(model.remove(known).active_ms + 100 <= now);
                    } else {
                        assert!(model.iter().all(|flow| flow.active_ms + 100 > now));
                    }
                }
                (_, None, None) => {
                    flows.insert(key, step, at);
                    model.push(ModelFlow { key, value: step, is_proven: false, active_ms: now });
                }
                _ => {}
            }

            let unproven = |group| model.iter().filter(move |flow| flow.key.group == group && !flow.is_proven);
            // If two groups have equally many unproven flows, `max_by_key` returns the later one. `Flows::evictable`
            // breaks the tie in the same way.
            let largest = groups.into_iter().max_by_key(|group| unproven(*group).count()).unwrap();
            let quietest =
                unproven(largest).min_by_key(|flow| flow.active_ms).filter(|flow| flow.active_ms + 10 <= now);
            let id = flows.evictable(at, QUIET, |_| true);
            assert_eq!(id.and_then(|id| flows.get(id)).copied(), quietest.map(|flow| flow.value));
            assert_eq!(flows.len(), model.len());

            if step % 100 == 0 {
                for group in groups {
                    let mut of_group: Vec<u32> =
                        flows.of_group(group).into_iter().filter_map(|id| flows.get(id).copied()).collect();
                    let mut expected: Vec<u32> =
                        model.iter().filter(|flow| flow.key.group == group).map(|flow| flow.value).collect();
                    of_group.sort_unstable();
                    expected.sort_unstable();
                    assert_eq!(of_group, expected);
                }
            }
        }
    }
}
