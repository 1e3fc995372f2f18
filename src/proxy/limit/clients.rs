//! The table of all client connections. When connection slots run out, it evicts a connection of the IP address that
//! has the most, or else of the site that has the most. The memory budget also uses the table to find and evict
//! connections.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use scrimp_model::share::{Owner, Shares};
use tokio::task::AbortHandle;

use crate::limit::hosts::{Hosts, network};
use crate::limit::memory::Usage;
use crate::limit::memory::victims::Candidate;

/// Number of random connections that are sampled to find the address with the most. Sampling keeps the cost independent
/// of the number of connections. An address with a quarter of all connections is missed once in 100 million times.
const DRAWS: usize = 64;

/// A site evicts a connection only if the other site has three times as many. With a lower factor, the noise of the
/// sample would let two equal sites evict each other's requests.
const MUCH_LARGER: usize = 3;

/// All open client connections. The lock is taken when a connection is opened or closed, and never for a request.
#[derive(Debug, Default)]
pub(crate) struct Clients(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    slots: Vec<Option<Client>>,
    free: Vec<u32>,
    hosts: Hosts,
    /// Number of open connections from trusted proxies, which are not attributed to any client address. Evicted ones
    /// are not included.
    proxy_connections: usize,
    last_number: u64,
}

#[derive(Debug)]
struct Client {
    /// The client's IP address. `None` for a trusted proxy, which forwards many clients, and for a connection that was
    /// evicted.
    address: Option<IpAddr>,
    /// The task that serves the connection.
    task: Option<AbortHandle>,
    is_evicted: bool,
    /// The connection's sequence number: later connections have higher numbers.
    number: u64,
    usage: Arc<Usage>,
}

impl Clients {
    /// Adds a connection of `address` and returns its position in the table.
    pub(crate) fn add(&self, address: Option<IpAddr>, usage: Arc<Usage>) -> u32 {
        let mut table = self.0.lock();
        table.count(address);
        table.last_number += 1;

        let client = Some(Client { address, task: None, is_evicted: false, number: table.last_number, usage });
        if let Some(at) = table.free.pop() {
            table.slots[at as usize] = client;
            return at;
        }

        table.slots.push(client);
        u32::try_from(table.slots.len() - 1).unwrap_or(u32::MAX)
    }

    /// Attributes the connection at position `at` to `address`, the client address that a trusted proxy has reported.
    pub(crate) fn set_address(&self, at: u32, address: IpAddr) {
        let mut table = self.0.lock();
        let Some(client) = table.client(at).filter(|client| !client.is_evicted) else { return };

        let previous = client.address.replace(address);
        table.uncount(previous);
        table.count(Some(address));
    }

    /// Registers the task that serves the connection at position `at`, so that an eviction can abort it. Aborts the
    /// task at once if the connection was already evicted.
    pub(crate) fn set_task(&self, at: u32, task: AbortHandle) {
        let unused = match self.0.lock().client(at) {
            Some(client) if !client.is_evicted => client.task.replace(task),
            _ => {
                task.abort();
                Some(task)
            }
        };

        // Drop the handle after the lock is released, because dropping the last handle of a task frees that task.
        drop(unused);
    }

    /// Removes a connection that is closed.
    pub(crate) fn remove(&self, at: u32) {
        let mut table = self.0.lock();
        let client = table.slots.get_mut(at as usize).and_then(Option::take);
        table.free.push(at);
        if let Some(client) = &client
            && !client.is_evicted
        {
            table.uncount(client.address);
        }

        if table.free.len() == table.slots.len() {
            // The table is empty: release the capacity that a peak of connections has left behind.
            table.slots = Vec::new();
            table.free = Vec::new();
        }

        // Release the lock before dropping the removed client: it may hold the last handle of its task, and dropping
        // that frees the task.
        drop(table);
        drop(client);
    }

    /// Returns the number of connections that `address` has.
    pub(crate) fn count(&self, address: IpAddr) -> usize {
        self.0.lock().hosts.count(address)
    }

    /// Returns the network of a connection, or `None` for a trusted proxy.
    pub(crate) fn network(&self, at: u32) -> Option<IpAddr> {
        self.0.lock().client(at)?.address.map(network)
    }

    /// Returns the number of distinct client addresses. Each connection of a trusted proxy counts as one.
    pub(crate) fn address_count(&self) -> usize {
        let table = self.0.lock();
        table.hosts.len() + table.proxy_connections
    }

    /// Evicts a connection of the address with the most connections, to make room for a client at `newcomer`. Returns
    /// `false` if that address has fewer than `count_min` connections, or too few for [`Hosts::is_evictable`].
    pub(crate) fn evict_from_busiest(&self, newcomer: Option<IpAddr>, count_min: usize) -> bool {
        let Some(task) = self.0.lock().take_one_of_busiest(newcomer, count_min) else { return false };
        task.abort();
        true
    }

    /// Whether most connections have sent a request for a site.
    pub(crate) fn are_mostly_routed(&self) -> bool {
        let table = self.0.lock();
        let (routed, unrouted): (Vec<_>, Vec<_>) =
            table.sample().partition(|(_, client)| is_site(client.usage.owner()));
        routed.len() > unrouted.len()
    }

    /// Evicts a recent connection of the largest site of the largest key, to make room for a client of `site`. Older
    /// connections stay, and can finish their requests. Returns `false` if `site` is not much smaller.
    pub(crate) fn evict_for_site(&self, site: Owner) -> bool {
        // A request that matches no site has no share. It would always count as the smallest, and so let any scanner
        // evict visitors.
        if !is_site(site) {
            return false;
        }

        let Some(task) = self.0.lock().take_one_for_site(site) else { return false };
        task.abort();
        true
    }

    /// Passes all open connections to `choose`, evicts those that it selects, and returns them. Calls `mark` for each
    /// victim under the table's lock, before the connection can close.
    pub(crate) fn evict(
        &self,
        choose: impl FnOnce(Vec<Candidate>) -> Vec<Candidate>,
        mark: impl Fn(&Usage),
    ) -> Vec<Candidate> {
        let mut table = self.0.lock();
        let candidates = table.slots.iter().enumerate().filter_map(|(at, client)| {
            let Client { address, number, usage, .. } = client.as_ref().filter(|client| !client.is_evicted)?;
            Some(Candidate {
                at,
                number: *number,
                network: address.map(network),
                owner: usage.owner(),
                bytes: usage.bytes(),
            })
        });
        let victims = choose(candidates.collect());

        let mut tasks = Vec::new();
        for victim in &victims {
            if let Some(client) = &table.slots[victim.at] {
                mark(&client.usage);
            }
            tasks.extend(table.evict(victim.at));
        }

        drop(table);
        tasks.iter().for_each(AbortHandle::abort);
        victims
    }
}

impl Table {
    fn count(&mut self, address: Option<IpAddr>) {
        match address {
            Some(address) => self.hosts.add(address),
            None => self.proxy_connections += 1,
        }
    }

    fn uncount(&mut self, address: Option<IpAddr>) {
        match address {
            Some(address) => self.hosts.remove(address),
            None => self.proxy_connections -= 1,
        }
    }

    fn client(&mut self, at: u32) -> Option<&mut Client> {
        self.slots.get_mut(at as usize)?.as_mut()
    }

    /// Returns up to [`DRAWS`] random connections that can be evicted, with their positions.
    fn sample(&self) -> impl Iterator<Item = (usize, &Client)> {
        let length = self.slots.len();
        let draw = move |number| if length <= DRAWS { number } else { fastrand::usize(..length) };
        let drawn = (0..length.min(DRAWS)).map(draw).filter_map(|at| Some((at, self.slots[at].as_ref()?)));
        drawn.filter(|(_, client)| client.task.is_some())
    }

    /// Samples the connections, marks one of the busiest address as evicted, and returns its task for the caller to
    /// abort.
    fn take_one_of_busiest(&mut self, newcomer: Option<IpAddr>, count_min: usize) -> Option<AbortHandle> {
        let drawn = self.sample().filter_map(|(at, client)| Some((self.hosts.count(client.address?), at)));
        let (most, at) = drawn.max()?;

        let newcomer = newcomer.map_or(0, |address| self.hosts.count(address));
        if most < count_min || !Hosts::is_evictable(most, self.slots.len() - self.free.len(), newcomer) {
            return None;
        }

        self.evict(at)
    }

    /// Samples the connections, marks the newest one of the largest site as evicted, and returns its task for the caller
    /// to abort.
    fn take_one_for_site(&mut self, site: Owner) -> Option<AbortHandle> {
        let drawn = self.sample().map(|(at, client)| (client.usage.owner(), client.number, at));
        let routed: Vec<_> = drawn.filter(|(owner, ..)| is_site(*owner)).collect();

        let weight = |owner: Owner| if owner == site { MUCH_LARGER } else { 1 };
        let shares: Shares = routed.iter().map(|(owner, ..)| (*owner, weight(*owner))).collect();
        let donor = shares.donor_for(site)?;

        let (.., newest) = routed.into_iter().filter(|(owner, ..)| *owner == donor).max()?;
        self.evict(newest)
    }

    /// Marks a connection as evicted, and returns its task if it has one yet.
    fn evict(&mut self, at: usize) -> Option<AbortHandle> {
        let client = self.slots[at].as_mut()?;
        client.is_evicted = true;
        let address = client.address.take();
        let task = client.task.take();

        // The connection is about to close, so stop counting it for its address now.
        self.uncount(address);
        task
    }
}

/// Whether `owner` is a site. A connection has the default owner before its first request, and whenever its latest
/// request has matched no route.
fn is_site(owner: Owner) -> bool {
    owner != Owner::default()
}

#[cfg(test)]
mod tests {
    use scrimp_model::share::KeyOwner;

    use super::*;

    #[tokio::test]
    async fn key_with_most_connections_loses_its_newest_one() {
        let clients = Clients::default();
        let open = |owner: Owner| {
            let usage = Arc::<Usage>::default();
            usage.set_owner(owner);
            let task = tokio::spawn(std::future::pending::<()>());
            clients.set_task(clients.add(None, usage), task.abort_handle());
            task
        };

        let owner = |key: &str| Owner::from(KeyOwner::named(key));

        let unrouted = [(); 2].map(|()| open(Owner::default()));
        assert!(!clients.are_mostly_routed() && !clients.evict_for_site(owner("blog")));

        let evil = [(); 4].map(|()| open(owner("evil")));
        let shop = [(); 3].map(|()| open(owner("shop")));
        assert!(!clients.evict_for_site(owner("evil")) && !clients.evict_for_site(owner("shop")));
        assert!(clients.are_mostly_routed() && clients.evict_for_site(owner("blog")));

        tokio::task::yield_now().await;
        let all = unrouted.iter().chain(&evil).chain(&shop);
        let evicted: Vec<usize> = all.enumerate().filter(|(_, task)| task.is_finished()).map(|(at, _)| at).collect();
        assert_eq!(evicted, [5]);
    }

    #[tokio::test]
    async fn address_with_most_connections_loses_one() {
        let clients = Clients::default();
        let open = |address: &str| {
            let at = clients.add(address.parse().ok(), Arc::default());
            let task = tokio::spawn(std::future::pending::<()>());
            clients.set_task(at, task.abort_handle());
            task
        };
        let newcomer = |address: &str| clients.evict_from_busiest(address.parse().ok(), 0);

        let few = [open("192.0.2.1"), open("192.0.2.2"), open("192.0.2.2")];
        // IPv6 addresses of one /64 network count as one address.
        let many: Vec<_> = (1..=4).map(|last| open(&format!("2001:db8::{last}"))).collect();

        assert!(!newcomer("2001:db8::5"), "an address does not push out its own connections");
        for remaining in [3, 2, 1] {
            assert!(newcomer("192.0.2.9"));
            tokio::task::yield_now().await;
            assert_eq!(many.iter().filter(|task| !task.is_finished()).count(), remaining);
        }

        assert!(newcomer("192.0.2.9"), "the next address has two");
        assert!(!newcomer("192.0.2.9"), "each address has one");
        drop(few);
    }
}
