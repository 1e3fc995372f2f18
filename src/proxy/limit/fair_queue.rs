//! The queue for a thread's time, in which keys take turns, within a key its sites, and within a site its clients.
//!
//! ```text
//!  queue ─┬─ key web-1 ─┬─ site shop ─┬─ client 192.0.2.1 ── entries, oldest first
//!         │             │             └─ client 192.0.2.2
//!         │             └─ site blog
//!         └─ key web-2
//! ```
//!
//! Each level is a deficit round robin. A group stays in front until its entries have used one quantum of time, and
//! then goes to the back. If it has used three quanta, it skips two turns. So a key gets the same time with one entry
//! as with thousands, and with cheap entries as with expensive ones. A group that waits alone gets all the time.
//!
//! This module does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use foldhash::HashMap;
use scrimp_model::share::{KeyOwner, Owner};

/// The share that pays for the time of an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Payer {
    pub(crate) work: Work,
    pub(crate) client: ClientId,
}

/// The purpose of an entry, which selects its key and its site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Work {
    /// Accepting and reading connections whose site is not known yet. All of them together count as one key.
    #[default]
    Unrouted,
    /// Requests and TLS handshakes for names without a route. All of them together count as one key.
    NoSite,
    Site(Owner),
    /// A site's HTTP/2 connections to its backends, and the requests on them. They count as one client, so that they
    /// run in the order in which they became ready. A connection must not read on before its requests have taken their
    /// frames, because `h2` closes it if too many frames pile up.
    Multiplexed(Owner),
}

impl Work {
    /// Returns the work for a site, or [`Work::NoSite`] for `None`.
    pub(crate) fn of(owner: Option<Owner>) -> Self {
        owner.map_or(Self::NoSite, Self::Site)
    }
}

/// The client that an entry serves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum ClientId {
    /// The entry serves all clients, as a listening socket does.
    #[default]
    All,
    /// An IPv4 address, or an IPv6 /64 network.
    Network(IpAddr),
    /// One connection of a trusted proxy, by its index in the table of clients.
    Proxied(u32),
}

/// Identifies a node of the tree among its siblings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Label {
    Unrouted,
    NoSite,
    Key(KeyOwner),
    Site(Owner),
    Client(ClientId),
    Entry(Ticket),
}

impl Payer {
    /// Returns the labels of the key, the site, the client and the entry.
    fn path(self, ticket: Ticket) -> [Label; 4] {
        let client = Label::Client(self.client);
        let entry = Label::Entry(ticket);

        match self.work {
            Work::Unrouted => [Label::Unrouted, Label::Unrouted, client, entry],
            Work::NoSite => [Label::NoSite, Label::NoSite, client, entry],
            Work::Site(owner) => [Label::Key(owner.key), Label::Site(owner), client, entry],
            Work::Multiplexed(owner) => {
                [Label::Key(owner.key), Label::Site(owner), Label::Client(ClientId::All), entry]
            }
        }
    }
}

/// Identifies an entry. A queue never gives out a ticket twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Ticket(u64);

/// Entries that wait for their turn, each with a value of type `T` that wakes its task. One entry is served at a time.
///
/// The queue has no limit of its own. Each entry belongs to a connection or a request, which the memory budget limits.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    root: Node<T>,
    quantum: Duration,
    tickets: u64,
    /// The entry whose turn it is. It stays in the tree until it leaves.
    serving: Option<Ticket>,
}

impl<T> FairQueue<T> {
    /// Creates a queue in which a group goes to the back after it has used `quantum`.
    pub(crate) fn new(quantum: Duration) -> Self {
        Self { root: Node::new(0), quantum, tickets: 0, serving: None }
    }

    /// Whether no entry waits or is being served.
    pub(crate) fn is_empty(&self) -> bool {
        self.root.order.is_empty()
    }

    /// Whether it is the turn of this entry.
    pub(crate) fn is_serving(&self, ticket: Ticket) -> bool {
        self.serving == Some(ticket)
    }

    /// Adds an entry. It must [leave](Self::leave) with the same `payer`, whether or not it gets its turn.
    pub(crate) fn join(&mut self, payer: Payer, value: T) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        self.root.insert(&payer.path(ticket), (ticket, value));
        ticket
    }

    /// Gives the next entry its turn, and returns its value. Returns `None` if the queue is empty, or if the entry that
    /// has the turn has not left yet.
    pub(crate) fn serve_next(&mut self) -> Option<T> {
        if self.serving.is_some() {
            return None;
        }

        let (ticket, value) = self.root.take_first(self.quantum)?;
        self.serving = Some(ticket);
        Some(value)
    }

    /// Removes an entry, and charges `cost` to its key, its site and its client.
    pub(crate) fn leave(&mut self, payer: Payer, ticket: Ticket, cost: Duration) {
        if self.is_serving(ticket) {
            self.serving = None;
        }
        self.root.remove(&payer.path(ticket), cost);
    }

    /// Returns the time that the site of `payer` has used since it last had no entry in the queue.
    pub(crate) fn spent_by_site(&self, payer: Payer) -> Duration {
        let [key, site, ..] = payer.path(Ticket(0));
        let node = self.root.children.get(&key).and_then(|key| key.children.get(&site));
        node.map_or(Duration::ZERO, |node| node.spent)
    }
}

/// A group of entries, or one entry. A group is removed with its last entry.
#[derive(Debug)]
struct Node<T> {
    children: HashMap<Label, Self>,
    /// The labels of the children by their `position`. The lowest one is served next.
    order: BTreeMap<u64, Label>,
    position: u64,
    /// The time that was used, less one quantum for each move to the back.
    debt: Duration,
    /// All time that was used.
    spent: Duration,
    /// The value of an entry that waits. `None` for a group, and for the entry that is being served.
    value: Option<(Ticket, T)>,
}

impl<T> Node<T> {
    fn new(position: u64) -> Self {
        Self {
            children: HashMap::default(),
            order: BTreeMap::new(),
            position,
            debt: Duration::ZERO,
            spent: Duration::ZERO,
            value: None,
        }
    }

    /// Adds an entry below this node, with the groups on its path that are missing.
    fn insert(&mut self, path: &[Label], value: (Ticket, T)) {
        let Some((label, rest)) = path.split_first() else {
            self.value = Some(value);
            return;
        };

        let child = self.children.entry(*label).or_insert_with(|| Self::new(push_back(&mut self.order, *label)));
        child.insert(rest, value);
    }

    /// Takes the value of the first entry whose groups all owe less than `quantum`.
    fn take_first(&mut self, quantum: Duration) -> Option<(Ticket, T)> {
        while let Some(first) = self.order.first_entry() {
            let child = self.children.get_mut(first.get())?;
            if child.debt < quantum {
                return child.take_first(quantum);
            }

            let label = first.remove();
            child.debt -= quantum;
            child.position = push_back(&mut self.order, label);
        }

        self.value.take()
    }

    /// Removes the entry at `path` and the groups that it leaves empty, and charges `cost` to the other groups there.
    fn remove(&mut self, path: &[Label], cost: Duration) {
        let Some((label, rest)) = path.split_first() else { return };
        let Some(child) = self.children.get_mut(label) else { return };

        child.debt += cost;
        child.spent += cost;
        child.remove(rest, cost);

        if child.order.is_empty() {
            self.order.remove(&child.position);
            self.children.remove(label);
        }
    }
}

/// Appends `label` to `order`, and returns its position.
fn push_back(order: &mut BTreeMap<u64, Label>, label: Label) -> u64 {
    let position = order.last_key_value().map_or(0, |(last, _)| last + 1);
    order.insert(position, label);
    position
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUANTUM: Duration = Duration::from_millis(1);

    /// A task that is always ready.
    struct Task {
        payer: Payer,
        cost: Duration,
        ticket: Ticket,
        used: Duration,
    }

    fn payer(key: &str, site: &str, client: u32) -> Payer {
        let owner = KeyOwner::named(key).site(&site.parse().unwrap());
        Payer { work: Work::Site(owner), client: ClientId::Proxied(client) }
    }

    /// Runs tasks, each with the cost of one turn in microseconds, for 10 s. Returns the time that each has got.
    fn run(tasks: impl IntoIterator<Item = (Payer, u64)>) -> Vec<Duration> {
        let mut queue = FairQueue::new(QUANTUM);
        let join = |(at, (payer, micros))| Task {
            payer,
            cost: Duration::from_micros(micros),
            ticket: queue.join(payer, at),
            used: Duration::ZERO,
        };
        let mut tasks: Vec<Task> = tasks.into_iter().enumerate().map(join).collect();

        let mut elapsed = Duration::ZERO;
        while elapsed < Duration::from_secs(10) {
            let at = queue.serve_next().unwrap();
            let task = &mut tasks[at];
            queue.leave(task.payer, task.ticket, task.cost);

            task.ticket = queue.join(task.payer, at);
            task.used += task.cost;
            elapsed += task.cost;
        }
        tasks.iter().map(|task| task.used).collect()
    }

    #[track_caller]
    fn assert_seconds(times: &[Duration], expected: f64) {
        let sum = times.iter().sum::<Duration>().as_secs_f64();
        assert!((sum - expected).abs() < 0.05, "{sum} s instead of {expected} s");
    }

    #[test]
    fn key_gains_no_time_by_sites_clients_or_long_turns() {
        let shop = [(payer("good", "shop", 0), 200); 2];
        let attack = (0..500).map(|number| (payer("evil", &format!("a{}", number % 50), number), 9000));
        assert_seconds(&run(shop.into_iter().chain(attack))[..2], 5.0);
    }

    #[test]
    fn sites_share_their_key_and_clients_their_site() {
        let others = [payer("one", "shop", 1), payer("one", "blog", 1), payer("two", "wiki", 1)];
        let calm = others.into_iter().flat_map(|payer| [(payer, 300); 2]);
        let used = run(calm.chain([(payer("one", "shop", 2), 3000); 100]));

        assert_seconds(&used[..2], 1.25);
        assert_seconds(&used[2..4], 2.5);
        assert_seconds(&used[4..6], 5.0);
    }

    #[test]
    fn newcomer_waits_for_one_turn_of_a_flood() {
        let mut queue = FairQueue::new(QUANTUM);
        let evil = payer("evil", "web", 0);
        let flood: Vec<Ticket> = (0..1000).map(|_| queue.join(evil, "evil")).collect();
        assert_eq!(queue.serve_next(), Some("evil"));

        queue.join(payer("good", "web", 0), "good");
        assert_eq!(queue.serve_next(), None, "one entry is served at a time");

        queue.leave(evil, flood[0], QUANTUM);
        assert_eq!(queue.serve_next(), Some("good"));
    }

    #[test]
    fn served_entry_keeps_its_turn_when_its_key_is_charged() {
        let mut queue = FairQueue::new(QUANTUM);
        let shop = payer("one", "shop", 0);
        let [_served, other] = [(); 2].map(|()| queue.join(shop, ()));
        queue.join(payer("two", "blog", 0), ());
        queue.serve_next().unwrap();

        queue.leave(shop, other, QUANTUM);
        assert_eq!(queue.serve_next(), None);
    }

    #[test]
    fn requests_on_a_multiplexed_connection_keep_their_order() {
        let mut queue = FairQueue::new(QUANTUM);
        let of_client = |client| Payer { work: Work::Multiplexed(Owner::default()), client: ClientId::Proxied(client) };
        let payers = [1, 1, 1, 2].map(of_client);
        let tickets = [0, 1, 2, 3].map(|at| queue.join(payers[at], at));

        for at in 0..4 {
            assert_eq!(queue.serve_next(), Some(at));
            queue.leave(payers[at], tickets[at], QUANTUM);
        }
    }

    #[test]
    fn site_without_entries_leaves_nothing_behind() {
        let mut queue = FairQueue::new(QUANTUM);
        let shop = payer("good", "shop", 0);
        let [served, cancelled] = [(); 2].map(|()| queue.join(shop, ()));

        queue.serve_next().unwrap();
        queue.leave(shop, served, 7 * QUANTUM);
        assert_eq!(queue.spent_by_site(shop), 7 * QUANTUM);
        assert_eq!(queue.spent_by_site(payer("good", "blog", 0)), Duration::ZERO);

        queue.leave(shop, cancelled, Duration::ZERO);
        assert!(queue.is_empty() && queue.root.children.is_empty());
        assert_eq!(queue.serve_next(), None);
    }
}
