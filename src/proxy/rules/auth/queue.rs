//! Queues the forward authentication checks for a login server that has reached its limit `connections`.
//!
//! A check takes four FIFO locks: that of its client, of its site, of its backend's key and of the login server. So the
//! keys take turns, within each key its sites, and within each site its clients.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use scrimp_model::name::Hostname;
use scrimp_model::share::{KeyOwner, Owner};
use scrimp_pools::backend::{Lease, Rank};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{sleep, timeout};

use crate::forward::route::Route;
use crate::rules::RouteContext;

/// How often a queued forward authentication check looks for an available backend of its login server.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A group of forward authentication checks that queue on the same lock while their login server is at its connection
/// limit.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Group {
    Client(Hostname, Owner, IpAddr),
    Site(Hostname, Owner),
    Key(Hostname, KeyOwner),
    Server(Hostname),
}

/// The FIFO locks on which forward authentication checks queue for a login server. Each lock lives only as long as a
/// request uses it, so the memory budget limits their number.
#[derive(Debug, Default)]
pub(crate) struct Turns(parking_lot::Mutex<HashMap<Group, Weak<Mutex<()>>>>);

impl Turns {
    fn take(&self, group: Group) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        let mut locks = self.0.lock();

        // Remove the unused locks before the table would grow.
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }

        let entry = locks.entry(group).or_default();
        let lock = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&lock);
        lock.lock_owned()
    }
}

/// Chooses a backend of the login server that is not in `tried`. Returns `None` if there is none.
///
/// # Errors
/// Fails if all backends stay full for `lb.hold`. The message completes a sentence that starts with "the login server
/// NAME".
pub(super) async fn pick(
    route: &RouteContext<'_>,
    server: &Hostname,
    address: IpAddr,
    tried: &[SocketAddr],
) -> Result<Option<(Lease, Route)>, String> {
    let worker = &route.client.worker;
    let find = || {
        let changes_seen = worker.changes.notifications();
        let pool = worker.with_pools(|pools| pools.login_server(server).cloned())?;
        // Skip backends without `auth-path`: they may respond with 200 to every request, which would admit every
        // client.
        let others = pool.all_backends().filter(|backend| backend.settings.auth_path.is_none());
        let skipped: Vec<SocketAddr> = others.map(|backend| backend.address).chain(tried.iter().copied()).collect();
        Some((Route { pool, changes_seen }, skipped))
    };

    // Wait for a while if the login server has no backend. Its only backend may be restarting, or renewing the key
    // with which it joins the cluster.
    let has_no_backend = || {
        worker.with_pools(|pools| pools.login_server(server).is_some_and(|pool| pool.all_backends().next().is_none()))
    };
    let began = Instant::now();
    while has_no_backend() && began.elapsed() < route.client.config.hold {
        sleep(POLL_INTERVAL).await;
    }

    let Some((first, skipped)) = find() else { return Ok(None) };
    let Some(load) = first.pool.limited_app(&skipped) else {
        return Ok(first.pool.pick(address, &skipped).map(|lease| (lease, first)));
    };

    let wait = async {
        let turns = &worker.shared.login_turns;
        let owner = route.pool.owner;
        let _client = turns.take(Group::Client(server.clone(), owner, address)).await;
        let _site = turns.take(Group::Site(server.clone(), owner)).await;
        let _key = turns.take(Group::Key(server.clone(), owner.key)).await;
        let _server = turns.take(Group::Server(server.clone())).await;

        loop {
            let (next, skipped) = find()?;
            if let Some(lease) = next.pool.pick(address, &skipped) {
                return Some((lease, next));
            }

            let (_place, room) = next.pool.limited_app(&skipped)?.join_queue(Rank::First);
            let _ = timeout(POLL_INTERVAL, room).await;
        }
    };

    timeout(route.client.config.hold, wait).await.map_err(|_| {
        load.record_turned_away(Instant::now());
        "has all its connections in use".to_owned()
    })
}
