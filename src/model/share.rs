//! Shares a balancer's limited resources fairly between backends.
//!
//! Whatever a balancer keeps or spends for a backend has an [`Owner`]: the backend's key, and one site of that key.
//! An owner may use all of a resource while no other needs it. When the resource runs out, the key that uses the most
//! loses, and within that key the site that uses the most. So with 100 MiB and two keys, a key with 50 MiB or less loses
//! nothing, however many sites the other key invents. If it has five sites, each keeps at least 10 MiB.
//!
//! - [`Shares`] counts the use of a table that changes entry by entry, and tells which owner must lose one.
//! - [`AppTable`] has one value for each of a limited number of applications.
//! - [`keep_fairly`] shortens a list that is computed as a whole.
//!
//! A resource that is spent before the site is known, such as a connection, is shared between client addresses
//! instead: see [`fair_table`](crate::fair_table). This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::LazyLock;

use crate::member::Member;
use crate::name::AppName;
use crate::pass::{Origin, Pass};

/// The holder of one share of a balancer: a backend's key, identified by a hash of the name for which it was issued.
///
/// A renewed key therefore keeps its share. The hash differs in each process, so it must not be saved or sent.
/// The default is [`KeyOwner::BALANCER`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyOwner(u32);

impl KeyOwner {
    /// The share of the balancer itself, and of the backends from its service discovery, which have no key.
    pub const BALANCER: Self = Self(0);

    /// Returns the share of a member. All machines that have joined with one reusable invitation have one share
    /// together, because a thief of that invitation can get any number of keys.
    #[must_use]
    pub fn of(member: &Member) -> Self {
        let by_name = || member.name.as_ref().map_or(Self::BALANCER, |name| Self::named(name.as_str()));
        member.pass.as_deref().map_or_else(by_name, Self::of_pass)
    }

    /// Like [`KeyOwner::of`], for the member with this credential.
    #[must_use]
    pub fn of_pass(pass: &Pass) -> Self {
        match &pass.origin {
            Origin::Reusable(invitation) => Self::named(invitation.name.as_str()),
            Origin::ClusterKey | Origin::Invitation => Self::named(pass.node.name.as_str()),
        }
    }

    /// Returns the share of the node or reusable invitation with this name.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self(hash(name))
    }

    /// Returns the owner for the site that this key serves with the application `app`.
    #[must_use]
    pub fn site(self, app: &AppName) -> Owner {
        Owner { key: self, site: hash(app.as_str()) }
    }
}

/// Hashes a name with a secret key. A machine chooses its own name when it joins, and with a known hash function it could
/// find a name with the share of another key within seconds.
fn hash(name: &str) -> u32 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one(name) as u32
}

/// One site of one key. It decides only whose share is charged: never use it to grant access, or to identify a site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner {
    /// The key whose share is charged.
    pub key: KeyOwner,
    /// The hash of the application's name, or 0 for what concerns the whole machine.
    site: u32,
}

impl From<KeyOwner> for Owner {
    /// Returns the owner of what concerns a whole machine, and none of its sites.
    fn from(key: KeyOwner) -> Self {
        Self { key, site: 0 }
    }
}

impl Owner {
    /// Counts how many of `owners` have this owner's key, and how many are this owner. The owner with the greatest
    /// result is the largest user. This suits a table of a few entries, for which [`Shares`] would cost too much.
    pub fn use_among(self, owners: impl IntoIterator<Item = Self>) -> (usize, usize) {
        let of_key = owners.into_iter().filter(|other| other.key == self.key);
        of_key.fold((0, 0), |(of_key, own), other| (of_key + 1, own + usize::from(other == self)))
    }
}

/// How much of one resource each owner uses, in any unit. Each operation takes logarithmic time, and an owner that uses
/// nothing takes no memory.
#[derive(Debug, Clone, Default)]
pub struct Shares {
    keys: Ranking<KeyOwner>,
    sites: BTreeMap<KeyOwner, Ranking<Owner>>,
}

impl Shares {
    /// Returns the use of all owners together.
    #[must_use]
    pub fn total(&self) -> usize {
        self.keys.total
    }

    /// Returns the use of all sites of a key.
    #[must_use]
    pub fn of_key(&self, key: KeyOwner) -> usize {
        self.keys.amount(key)
    }

    /// Returns the use of one owner.
    #[must_use]
    pub fn of(&self, owner: Owner) -> usize {
        self.sites.get(&owner.key).map_or(0, |sites| sites.amount(owner))
    }

    /// Adds `amount` to the use of `owner`.
    pub fn add(&mut self, owner: Owner, amount: usize) {
        if amount > 0 {
            self.keys.add(owner.key, amount);
            self.sites.entry(owner.key).or_default().add(owner, amount);
        }
    }

    /// Subtracts `amount` from the use of `owner`, but no more than it uses.
    pub fn subtract(&mut self, owner: Owner, amount: usize) {
        let Some(sites) = self.sites.get_mut(&owner.key) else { return };
        let amount = amount.min(sites.amount(owner));

        self.keys.subtract(owner.key, amount);
        sites.subtract(owner, amount);
        if sites.total == 0 {
            self.sites.remove(&owner.key);
        }
    }

    /// Returns the owner that must lose next: the largest site of the largest key. Among equals, it is the owner that has
    /// not grown for the longest time. Returns `None` if nothing is used.
    #[must_use]
    pub fn largest(&self) -> Option<Owner> {
        self.sites.get(&self.keys.largest()?)?.largest()
    }

    /// Returns the owner that must give up one unit of a full resource for `newcomer`. Returns `None` if the newcomer
    /// already has its share: no other key, and no other site of its own key, would still have as much afterwards.
    #[must_use]
    pub fn donor_for(&self, newcomer: Owner) -> Option<Owner> {
        let largest = self.largest()?;
        if self.of_key(largest.key) >= self.of_key(newcomer.key) + 2 {
            return Some(largest);
        }

        let sibling = self.sites.get(&newcomer.key)?.largest()?;
        (self.of(sibling) >= self.of(newcomer) + 2).then_some(sibling)
    }
}

impl FromIterator<(Owner, usize)> for Shares {
    fn from_iter<I: IntoIterator<Item = (Owner, usize)>>(uses: I) -> Self {
        let mut shares = Self::default();
        for (owner, amount) in uses {
            shares.add(owner, amount);
        }
        shares
    }
}

/// The amount that a user has, and the sequence number of its last increase. The next loser sorts last.
type Rank = (usize, Reverse<u64>);

/// The users of a resource, sorted by how much they have.
#[derive(Debug, Clone, Default)]
struct Ranking<U> {
    ranks: BTreeMap<U, Rank>,
    order: BTreeSet<(Rank, U)>,
    total: usize,
    increases: u64,
}

impl<U: Copy + Ord> Ranking<U> {
    fn amount(&self, user: U) -> usize {
        self.ranks.get(&user).map_or(0, |(amount, _)| *amount)
    }

    fn largest(&self) -> Option<U> {
        self.order.last().map(|(_, user)| *user)
    }

    fn add(&mut self, user: U, amount: usize) {
        self.increases += 1;
        self.total += amount;
        self.set(user, (self.amount(user) + amount, Reverse(self.increases)));
    }

    /// Subtracts `amount`, which must not exceed what `user` has.
    fn subtract(&mut self, user: U, amount: usize) {
        let Some(&(before, increase)) = self.ranks.get(&user) else { return };
        self.total -= amount;
        self.set(user, (before - amount, increase));
    }

    fn set(&mut self, user: U, rank: Rank) {
        if let Some(old) = self.ranks.remove(&user) {
            self.order.remove(&(old, user));
        }

        let (amount, _) = rank;
        if amount > 0 {
            self.ranks.insert(user, rank);
            self.order.insert((rank, user));
        }
    }
}

/// One value for each of at most `LIMIT` application names. A value stays after its application is gone, until another
/// key needs the room.
#[derive(Debug, Default)]
pub struct AppTable<T, const LIMIT: usize> {
    entries: BTreeMap<AppName, (Owner, T)>,
    shares: Shares,
}

impl<T: Default, const LIMIT: usize> AppTable<T, LIMIT> {
    /// Returns the value of `app`, and adds the default if it has none. In a full table, the largest key loses its oldest
    /// entry. Returns `None` if `owner` already has its share.
    pub fn admit(&mut self, owner: Owner, app: &AppName) -> Option<&mut T> {
        if !self.entries.contains_key(app) {
            if self.entries.len() >= LIMIT {
                let donor = self.shares.donor_for(owner)?;
                self.entries.extract_if(.., |_, (other, _)| *other == donor).next()?;
                self.shares.subtract(donor, 1);
            }

            self.entries.insert(app.clone(), (owner, T::default()));
            self.shares.add(owner, 1);
        }
        self.get_mut(app)
    }

    /// Returns the value of `app`, or `None` if it has none.
    pub fn get_mut(&mut self, app: &AppName) -> Option<&mut T> {
        self.entries.get_mut(app).map(|(_, value)| value)
    }

    /// Whether `app` has a value.
    #[must_use]
    pub fn contains(&self, app: &AppName) -> bool {
        self.entries.contains_key(app)
    }

    /// Returns all values, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&AppName, &T)> {
        self.entries.iter().map(|(app, (_, value))| (app, value))
    }
}

/// Shortens `items` to `limit`, and keeps their order. The largest users lose their last items. Among equal users, the
/// later item is dropped.
pub fn keep_fairly<T>(items: &mut Vec<T>, limit: usize, owner_of: impl Fn(&T) -> Owner) {
    if items.len() <= limit {
        return;
    }

    // Let the sites take turns, and then the keys. The second pass keeps the order of the sites within each key.
    let mut order: Vec<(usize, Owner)> = items.iter().map(owner_of).enumerate().collect();
    take_turns(&mut order, |owner| owner);
    take_turns(&mut order, |owner| owner.key);

    let mut is_kept = vec![false; items.len()];
    for (index, _) in &order[..limit] {
        is_kept[*index] = true;
    }

    let mut is_kept = is_kept.into_iter();
    items.retain(|_| is_kept.next() == Some(true));
}

/// Sorts the first item of each user to the front, then the second item of each, and so on.
fn take_turns<U: Hash + Eq>(order: &mut Vec<(usize, Owner)>, user_of: impl Fn(Owner) -> U) {
    let mut counts: HashMap<U, usize> = HashMap::new();
    let mut turns = Vec::with_capacity(order.len());
    for (index, owner) in order.drain(..) {
        let count = counts.entry(user_of(owner)).or_default();
        turns.push((*count, index, owner));
        *count += 1;
    }

    turns.sort_unstable();
    order.extend(turns.into_iter().map(|(_, index, owner)| (index, owner)));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates owners of four keys. The first key has up to 40 sites, and the others up to 3.
    fn owners() -> impl Strategy<Value = Owner> {
        let owner = |(key, site): (u32, u32)| Owner { key: KeyOwner(key), site };
        prop_oneof![(0..1_u32, 0..40_u32), (1..4_u32, 0..3_u32)].prop_map(owner)
    }

    /// Returns the least share of `owner`, if the owners in `all` compete for `limit`.
    fn share(owner: Owner, all: &[Owner], limit: usize) -> usize {
        let keys: BTreeSet<_> = all.iter().map(|other| other.key).collect();
        let sites: BTreeSet<_> = all.iter().filter(|other| other.key == owner.key).collect();
        limit / keys.len() / sites.len()
    }

    proptest! {
        #[test]
        fn owner_within_its_share_is_never_evicted(
            additions in prop::collection::vec((owners(), 1..50_usize), 1..300),
            limit in 50..2000_usize,
        ) {
            let mut shares = Shares::default();
            let mut table: Vec<(Owner, usize)> = Vec::new();

            for (owner, amount) in additions {
                shares.add(owner, amount);
                table.push((owner, amount));

                while shares.total() > limit {
                    let loser = shares.largest().unwrap();
                    let present: Vec<Owner> = table.iter().map(|(owner, _)| *owner).collect();
                    prop_assert!(shares.of(loser) > share(loser, &present, limit));

                    let (_, amount) = table.remove(present.iter().position(|owner| *owner == loser).unwrap());
                    shares.subtract(loser, amount);
                }
                prop_assert_eq!(shares.total(), table.iter().map(|(_, amount)| amount).sum::<usize>());
            }

            for (owner, amount) in table {
                shares.subtract(owner, amount);
            }
            prop_assert!(shares.sites.is_empty() && shares.keys.ranks.is_empty() && shares.keys.order.is_empty());
        }

        #[test]
        fn shortened_list_keeps_the_share_of_each_owner(
            all in prop::collection::vec(owners(), 1..300),
            limit in 0..200_usize,
        ) {
            let mut kept: Vec<(usize, Owner)> = all.iter().copied().enumerate().collect();
            keep_fairly(&mut kept, limit, |(_, owner)| *owner);
            prop_assert!(kept.len() == limit.min(all.len()) && kept.is_sorted());

            for owner in &all {
                let (_, wanted) = owner.use_among(all.iter().copied());
                let (_, got) = owner.use_among(kept.iter().map(|(_, owner)| *owner));
                prop_assert!(got >= wanted.min(share(*owner, &all, limit)));
            }
        }

        #[test]
        fn newcomer_gets_its_share_of_a_full_table(all in prop::collection::vec(owners(), 1..300), newcomer in owners()) {
            let limit = all.len();
            let mut shares: Shares = all.iter().map(|owner| (*owner, 1)).collect();
            let all = [all, vec![newcomer]].concat();

            while let Some(donor) = shares.donor_for(newcomer) {
                prop_assert!(shares.of(donor) > share(donor, &all, limit));
                shares.subtract(donor, 1);
                shares.add(newcomer, 1);
            }
            prop_assert!(shares.of(newcomer) >= share(newcomer, &all, limit));
        }
    }

    #[test]
    fn chosen_name_does_not_get_the_share_of_another_key() {
        // These names collide in the low 32 bits of SipHash-1-3 with a key of zeros.
        assert_ne!(KeyOwner::named("4gm5a1j"), KeyOwner::named("shop-01"));
    }
}
