//! Polls the seed stores of a running node, with backoff and jitter. On a balancer it also refreshes the node's own
//! object, and prunes stale ones.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use scrimp_model::backoff::Backoff;
use scrimp_model::member::{NodeId, Role};
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_report::{SeedCounters, SeedReport, StoreReport};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, trace, warn};

use super::{Download, ListedObject, Listing, SeedError, SeedObject, SeedStore, SeedUrl};

/// The poll intervals and backoffs for reading and writing seed stores. Average intervals get a jitter of ±20 %.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PollIntervals {
    /// Initial backoff between reads while the node is alone. The n-th delay is random in `[0, min(alone_max,
    /// alone_first * 2^n)]` ("full jitter"), so that the nodes of a cluster that starts at once do not read in step.
    pub alone_first: Duration,
    /// Maximum backoff between reads while the node is alone.
    pub alone_max: Duration,
    /// Maximum backoff (±20 %) between reads for a backend that has lost all its balancers. It is short, because the
    /// site is down until the backend finds a balancer.
    pub lost_max: Duration,
    /// How many reads of a seed store use the fast interval: `lost_max` on a backend that has lost all balancers, and
    /// `alone_max` on a balancer that is alone and polls a bucket. Both then slow down, because stores charge for each
    /// read.
    pub lost_reads: u32,
    /// Average poll interval of a balancer that knows other members. It keeps polling so that two clusters that started
    /// separately find each other and merge.
    pub balancer: Duration,
    /// Maximum interval at which a balancer polls an S3 seed store. The interval starts at the value of `balancer` and
    /// doubles after each read. The long interval does not delay a new balancer, which reads the store and contacts the
    /// others itself.
    pub settled: Duration,
    /// Average poll interval of a backend that knows other members. It is long, because a cluster can have a thousand
    /// backends.
    pub backend: Duration,
    /// Maximum interval at which a backend polls an S3 seed store. The interval starts at the value of `backend` and
    /// doubles after each read.
    pub settled_backend: Duration,
    /// Average interval at which a balancer rewrites the object with its addresses in a seed store.
    pub refresh: Duration,
    /// Maximum interval at which a balancer rewrites its object in an S3 seed store. The interval starts at the value
    /// of `refresh` and doubles after each write. With its jitter it must stay below 10 min, because `scrimp seeds` of
    /// all versions takes an older object for that of a dead balancer.
    pub settled_refresh: Duration,
    /// Average interval between searches for stale objects, which vanished balancers have left in a seed store. Only
    /// balancers that know other members search for them and remove them.
    pub prune: Duration,
    /// A balancer's object in a seed store is stale, and is removed, if it is this much older than the newest object
    /// there.
    pub forget_after: Duration,
    /// Average delay of the first retry after a failed read or write. Later retries add a quarter of the length of the
    /// outage so far, up to the usual interval. Retrying early lets the status show soon that a store works again.
    pub retry_first: Duration,
}

impl Default for PollIntervals {
    fn default() -> Self {
        Self {
            alone_first: Duration::from_millis(250),
            alone_max: Duration::from_secs(15),
            lost_max: Duration::from_millis(2500),
            // 256 reads give about 10 minutes of fast polling, long enough for a cloud to replace a lost balancer's
            // machine.
            lost_reads: 256,
            balancer: Duration::from_secs(15),
            settled: Duration::from_secs(600),
            backend: Duration::from_secs(600),
            settled_backend: Duration::from_secs(3600),
            refresh: Duration::from_secs(60),
            settled_refresh: Duration::from_secs(360),
            prune: Duration::from_secs(600),
            forget_after: Duration::from_secs(24 * 3600),
            retry_first: Duration::from_secs(1),
        }
    }
}

impl PollIntervals {
    /// Returns the delay until the next read. `reads_alone` counts the earlier reads since this node became alone.
    fn after_read(&self, role: Role, is_alone: bool, reads_alone: u32, rng: &mut fastrand::Rng) -> Duration {
        match (is_alone, role) {
            (true, _) => full_jitter(self.alone_first, self.alone_max, reads_alone, rng),
            (false, Role::Balancer) => jittered(self.balancer, rng),
            (false, Role::Backend) => jittered(self.backend, rng),
        }
    }

    /// Like [`PollIntervals::after_read`], for a backend that has had a balancer, and now has none.
    fn after_loss(&self, reads_alone: u32, rng: &mut fastrand::Rng) -> Duration {
        let delay = self.after_read(Role::Backend, true, reads_alone, rng);
        if reads_alone < self.lost_reads { delay.min(jittered(self.lost_max, rng)) } else { delay }
    }

    /// Returns the delay until the next read of a seed store, like [`PollIntervals::after_read`], for a balancer whose
    /// store charges for each read. `reads` counts the reads since `is_alone` last changed. Even a balancer that finds
    /// no other member slows down eventually, because it may be the cluster's only machine.
    fn after_metered_read(&self, is_alone: bool, reads: u32, rng: &mut fastrand::Rng) -> Duration {
        if is_alone && reads < self.lost_reads {
            return self.after_read(Role::Balancer, true, reads, rng);
        }
        jittered(Backoff::new(self.balancer, self.settled).delay(reads), rng)
    }

    /// Returns the `usual` delay, or a shorter one for a retry. `failing_for` is the time since the attempts began to
    /// fail, or `None` if the last attempt succeeded.
    fn with_retry(&self, usual: Duration, failing_for: Option<Duration>, rng: &mut fastrand::Rng) -> Duration {
        failing_for.map_or(usual, |outage| jittered(self.retry_first + outage / 4, rng).min(usual))
    }
}

/// Tracks an outage of a seed store: the time of the first failed attempt since the last successful one.
#[derive(Default)]
struct Outage(Option<Instant>);

impl Outage {
    fn record(&mut self, has_succeeded: bool) {
        if has_succeeded {
            self.0 = None;
        } else if self.0.is_none() {
            self.0 = Some(Instant::now());
        }
    }

    fn length(&self) -> Option<Duration> {
        self.0.map(|since| since.elapsed())
    }
}

/// Adds jitter: returns a random duration between 80 and 120 % of `delay`.
fn jittered(delay: Duration, rng: &mut fastrand::Rng) -> Duration {
    delay.mul_f64(0.8 + 0.4 * rng.f64())
}

/// Returns an exponential backoff with full jitter: a random duration between zero and `min(longest, first * 2^tries)`.
fn full_jitter(first: Duration, longest: Duration, tries: u32, rng: &mut fastrand::Rng) -> Duration {
    Backoff::new(first, longest).delay(tries).mul_f64(rng.f64())
}

/// Polls the seed stores for the addresses of other members, for as long as the node runs. On a balancer it also
/// publishes the node's own addresses there.
#[derive(Debug)]
pub struct SeedPoller {
    /// The URLs of the stores.
    pub urls: Vec<SeedUrl>,
    /// The cluster to look for.
    pub cluster: ClusterName,
    /// This node's name.
    pub me: NodeName,
    /// The node's id, which changes with each start. It seeds the random jitter, so that nodes do not poll in step.
    pub id: NodeId,
    /// This node's role.
    pub role: Role,
    /// How often to read and write.
    pub intervals: PollIntervals,
    /// Counts reads, writes and their failures.
    pub counters: Arc<SeedCounters>,
    /// Receives the state of each store. Only the poller writes to it.
    pub report: watch::Sender<Arc<SeedReport>>,
}

impl SeedPoller {
    /// Runs until `shutdown`, then removes this node's object from the stores, which takes at most 5 s. Returns earlier
    /// only if the task of a store has panicked.
    ///
    /// - `publish` holds the object to keep in the stores: `None` on a backend, and on a balancer while its address is
    ///   unknown. A change is written immediately. `written_at` is set at each write.
    /// - `alone` says whether this node knows no other member.
    /// - `found` receives the addresses of possible members, never this node's own; the most recently written come
    ///   first. If the queue is full, a list is dropped: the next read finds its addresses again.
    ///
    /// Each store has its own task, so a slow store does not delay the others.
    pub async fn run(
        self,
        publish: watch::Receiver<Option<SeedObject>>,
        alone: watch::Receiver<bool>,
        found: mpsc::Sender<Vec<SocketAddr>>,
        shutdown: CancellationToken,
    ) {
        let unread = |url: &SeedUrl| StoreReport { url: url.to_string(), ..StoreReport::default() };
        self.report.send_replace(Arc::new(SeedReport { stores: self.urls.iter().map(unread).collect() }));

        let mut tasks = JoinSet::new();
        for (index, url) in self.urls.iter().enumerate() {
            let random_seed = self.id.0 ^ (index as u64).wrapping_mul(GOLDEN_RATIO);
            debug!(store = %url, random_seed, "seed store opened");

            let task = Arc::new(StoreTask {
                index,
                url: url.to_string(),
                store: SeedStore::open(url, &self.cluster),
                is_metered: matches!(url, SeedUrl::S3(_)),
                me: self.me.clone(),
                role: self.role,
                intervals: self.intervals,
                counters: Arc::clone(&self.counters),
                report: self.report.clone(),
                status: Mutex::default(),
                shutdown: shutdown.clone(),
            });
            tasks.spawn(task.run(publish.clone(), alone.clone(), found.clone(), random_seed));
        }

        tokio::select! {
            // Check for shutdown first: tasks also finish at shutdown, which must not be mistaken for a panic.
            biased;
            () = shutdown.cancelled() => {}
            // A task that finishes before shutdown has panicked. Return, because its store would never be read again.
            Some(_) = tasks.join_next() => return,
        }
        tasks.join_all().await;
    }
}

/// How long a balancer delays its first read of a seed store so that it can first write its own addresses there. The
/// wait is limited, because a store in which writes hang may still be readable.
const FIRST_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for removing the stale objects of one store. Any that remain are removed in the next round.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(60);

/// How many reads after a node has joined download each object that has changed. A balancer makes them within 8 min.
const FULL_READS_AFTER_JOIN: u32 = 6;

/// The period of later reads that download each object that has changed. For a balancer, 18 reads take 3 hours.
const FULL_READ_PERIOD: u32 = 18;

/// How many of the newest addresses from a seed store always come first in the list that the gossip tries to contact.
/// The older ones rotate through the later positions, so that each is tried eventually.
const LEADING_ADDRESSES: usize = 8;

/// Timeout for removing this node's object from a seed store at shutdown. A write in progress first gets half as long
/// to finish.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(3);

/// 2^64 divided by the golden ratio. Multiplying a seed store's index by it spreads the index over all bits of the
/// random number generator's seed for that store.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// The task that polls one seed store and, on a balancer, keeps this node's addresses in it.
struct StoreTask {
    /// The index of this seed store in the list that `report` publishes.
    index: usize,
    url: String,
    store: SeedStore,
    /// Whether the store charges for each request. Nodes read and write such a store less often.
    is_metered: bool,
    me: NodeName,
    role: Role,
    intervals: PollIntervals,
    counters: Arc<SeedCounters>,
    report: watch::Sender<Arc<SeedReport>>,
    status: Mutex<StoreStatus>,
    shutdown: CancellationToken,
}

/// The history of this node's isolation, from which the delay between reads is chosen.
#[derive(Default)]
struct Isolation {
    /// The number of reads since this node became alone. Zero while it knows other members.
    reads_alone: u32,
    /// The number of reads since this node found other members, or since the store's last outage. Zero while it is alone.
    reads_joined: u32,
    /// Whether this node has ever known another member.
    had_members: bool,
}

impl Isolation {
    fn count_read(&mut self, is_alone: bool) {
        if is_alone {
            self.reads_alone = self.reads_alone.saturating_add(1);
            self.reads_joined = 0;
        } else {
            self.reads_alone = 0;
            self.reads_joined = self.reads_joined.saturating_add(1);
            self.had_members = true;
        }
    }

    /// Returns which objects the next read downloads. Balancers keep rewriting their objects with the same addresses,
    /// so a node with members mostly skips those that it knows. A balancer whose address has changed reads the store
    /// itself, and contacts the others.
    fn download(&self, is_alone: bool) -> Download {
        let is_settled = !is_alone && self.reads_joined >= FULL_READS_AFTER_JOIN;
        let is_full_read_due = self.reads_joined.is_multiple_of(FULL_READ_PERIOD);
        if is_settled && !is_full_read_due { Download::New } else { Download::Changed }
    }
}

/// The results of this node's reads and writes of one seed store.
#[derive(Default)]
struct StoreStatus {
    /// Whether a read of the seed store has ever succeeded.
    was_read: bool,
    /// Whether this run of the node has written its seed object. After that write, an object with this node's name but
    /// another epoch proves a name conflict. Before it, such an object may be left over from this node's previous run.
    was_written: bool,
    /// The error of the last read.
    read_error: Option<SeedError>,
    /// The error of the last write.
    write_error: Option<SeedError>,
    /// Whether a name conflict was logged. It is logged once, because the two nodes keep replacing each other's object.
    is_conflict_logged: bool,
}

impl StoreTask {
    async fn run(
        self: Arc<Self>,
        publish: watch::Receiver<Option<SeedObject>>,
        alone: watch::Receiver<bool>,
        found: mpsc::Sender<Vec<SocketAddr>>,
        random_seed: u64,
    ) {
        let mut rng = fastrand::Rng::with_seed(random_seed);
        let first_write = CancellationToken::new();
        let reader = Arc::clone(&self).read(publish.clone(), alone, found, first_write.clone(), rng.fork());

        if !self.store.keeps_objects() {
            first_write.cancel();
            return reader.await;
        }

        let mut tasks = JoinSet::new();
        tasks.spawn(reader);
        tasks.spawn(Arc::clone(&self).keep_written(publish, first_write, rng));
        tasks.join_all().await;
    }

    /// Polls the store until shutdown.
    async fn read(
        self: Arc<Self>,
        publish: watch::Receiver<Option<SeedObject>>,
        mut alone: watch::Receiver<bool>,
        found: mpsc::Sender<Vec<SocketAddr>>,
        first_write: CancellationToken,
        mut rng: fastrand::Rng,
    ) {
        trace!("started: reader of seeds");

        // Write before the first read: of two balancers that start together, at least one then finds the other.
        let _ = timeout(FIRST_WRITE_TIMEOUT, first_write.cancelled()).await;

        let mut reads = 0;
        let mut isolation = Isolation::default();
        let mut outage = Outage::default();
        let mut next_prune = Instant::now() + jittered(self.intervals.prune, &mut rng);

        while !self.shutdown.is_cancelled() && !found.is_closed() {
            // Read `was_written` before listing the seed store. If the listing begins before this node's first write,
            // an object with this node's name may be left from before a restart, and does not prove that another node
            // uses the name.
            let was_written = self.status.lock().was_written;
            let download = isolation.download(alone.get());
            let listing = tokio::select! {
                listing = self.store.list_with(download) => listing,
                () = self.shutdown.cancelled() => return,
            };

            let own = publish.get();
            self.record_read(&listing);
            if let Ok(listing) = &listing {
                if was_written && download == Download::Changed {
                    self.check_name_conflict(listing, own.as_ref());
                }

                let addresses = addresses(listing, own.as_ref(), reads);
                if !addresses.is_empty() {
                    // Drop the addresses if the queue is full: the gossip then has enough others to try.
                    let _ = found.try_send(addresses);
                }

                // Do not remove other balancers' stale objects from the seed store while this node knows no other
                // member, because this node may be the faulty one.
                if own.is_some() && !alone.get() && Instant::now() >= next_prune {
                    self.prune(listing).await;
                    next_prune = Instant::now() + jittered(self.intervals.prune, &mut rng);
                }
            }

            reads = reads.wrapping_add(1);
            if listing.is_ok() && outage.length().is_some() {
                // A store that has just returned may not have all its objects yet, so read it as often as after a join.
                isolation.reads_joined = 0;
            }
            outage.record(listing.is_ok());
            self.wait_for_next_read(&mut alone, &mut isolation, &outage, &mut rng).await;
        }
    }

    /// Waits until the next read is due. Returns early at shutdown, and when this node becomes alone.
    async fn wait_for_next_read(
        &self,
        alone: &mut watch::Receiver<bool>,
        isolation: &mut Isolation,
        outage: &Outage,
        rng: &mut fastrand::Rng,
    ) {
        loop {
            let is_alone = alone.get_and_update();
            let usual = self.poll_interval(is_alone, isolation, rng);
            let failing_for = if is_alone { None } else { outage.length() };
            let delay = self.intervals.with_retry(usual, failing_for, rng);
            isolation.count_read(is_alone);

            tokio::select! {
                () = sleep(delay) => return,
                () = self.shutdown.cancelled() => return,
                Ok(()) = alone.changed() => if alone.get() { return },
            }
        }
    }

    /// Returns the regular delay until the next read of the seed store. The caller shortens it after a failed read.
    fn poll_interval(&self, is_alone: bool, isolation: &Isolation, rng: &mut fastrand::Rng) -> Duration {
        match self.role {
            Role::Backend if is_alone && isolation.had_members => self.intervals.after_loss(isolation.reads_alone, rng),
            Role::Backend if self.is_metered && !is_alone => {
                let backoff = Backoff::new(self.intervals.backend, self.intervals.settled_backend);
                jittered(backoff.delay(isolation.reads_joined), rng)
            }
            Role::Balancer if self.is_metered => {
                let reads = if is_alone { isolation.reads_alone } else { isolation.reads_joined };
                self.intervals.after_metered_read(is_alone, reads, rng)
            }
            role => self.intervals.after_read(role, is_alone, isolation.reads_alone, rng),
        }
    }

    /// Returns the regular delay until the next write of this node's object, after `refreshes` earlier ones.
    fn refresh_interval(&self, refreshes: u32, rng: &mut fastrand::Rng) -> Duration {
        let PollIntervals { refresh, settled_refresh, .. } = self.intervals;
        let interval = if self.is_metered { Backoff::new(refresh, settled_refresh).delay(refreshes) } else { refresh };
        jittered(interval, rng)
    }

    /// Logs a warning if another balancer uses this node's name. Both then write the same object in the seed store, so
    /// other nodes find only one of them at a time.
    fn check_name_conflict(&self, listing: &Listing, own: Option<&SeedObject>) {
        let Some(own) = own else { return };
        let mut objects = listing.objects.iter().map(|stored| &stored.object);
        let Some(other) = objects.find(|object| object.node == self.me && object.epoch != own.epoch) else { return };

        let was_logged = std::mem::replace(&mut self.status.lock().is_conflict_logged, true);
        if !was_logged {
            warn!(
                store = %self.url, node = %self.me, addresses = ?other.addresses,
                "another balancer uses this node's name, and both write the same seed object; give each its own node.name"
            );
        }
    }

    /// Removes from the seed store the objects of balancers that vanished long ago.
    async fn prune(&self, listing: &Listing) {
        let is_stale =
            |stored: &ListedObject| stored.object.node != self.me && listing.lag(stored) > self.intervals.forget_after;
        let prune = self.store.prune(listing, is_stale);
        let removed = tokio::select! {
            removed = timeout(PRUNE_TIMEOUT, prune) => removed,
            () = self.shutdown.cancelled() => return,
        };

        match removed {
            Ok(Ok(nodes)) => {
                for node in nodes {
                    info!(store = %self.url, %node, "removed the seed object of a balancer that vanished");
                }
            }
            Ok(Err(error)) => debug!(store = %self.url, "cannot remove old seed objects: {error}"),
            Err(_) => debug!(store = %self.url, "cannot remove old seed objects: the store did not respond in time"),
        }
    }

    /// Writes this node's object when it changes and at regular intervals. Removes it at shutdown.
    async fn keep_written(
        self: Arc<Self>,
        mut publish: watch::Receiver<Option<SeedObject>>,
        first_write: CancellationToken,
        mut rng: fastrand::Rng,
    ) {
        let mut last = publish.get_and_update();
        let mut outage = Outage::default();
        if let Some(object) = &last {
            outage.record(self.write(object).await);
        }
        first_write.cancel();

        let mut refreshes = 0_u32;
        loop {
            let usual = self.refresh_interval(refreshes, &mut rng);
            let delay = self.intervals.with_retry(usual, outage.length(), &mut rng);
            tokio::select! {
                () = sleep(delay), if last.is_some() => refreshes = refreshes.saturating_add(1),
                Ok(()) = publish.changed() => outage = Outage::default(),
                () = self.shutdown.cancelled() => break,
            }

            let next = publish.get_and_update();
            match (&next, &last) {
                (Some(object), _) => outage.record(self.write(object).await),
                (None, Some(object)) => self.remove_own(object).await,
                (None, None) => {}
            }
            last = next;
        }

        if let Some(object) = last {
            self.remove_own(&object).await;
        }
    }

    /// Writes this node's object to the seed store once, and returns whether that succeeded. At shutdown, a write in
    /// progress gets time to finish. Otherwise it could land after the shutdown has deleted the object, and recreate
    /// it.
    async fn write(&self, object: &SeedObject) -> bool {
        let object = SeedObject { written_at: SystemTime::now(), ..object.clone() };
        let write = self.store.publish(&object);
        tokio::pin!(write);

        let result = tokio::select! {
            result = &mut write => result,
            () = self.shutdown.cancelled() => match timeout_at(Instant::now() + REMOVE_TIMEOUT / 2, write).await {
                Ok(result) => result,
                Err(_) => return false,
            },
        };

        let is_written = result.is_ok();
        self.record_write(result);
        is_written
    }

    async fn remove_own(&self, object: &SeedObject) {
        match timeout(REMOVE_TIMEOUT, self.store.remove_own(object)).await {
            Ok(Ok(())) => debug!(store = %self.url, "seed object removed"),
            Ok(Err(error)) => info!(store = %self.url, "cannot remove this node's seed object: {error}"),
            Err(_) => {
                info!(store = %self.url, "cannot remove this node's seed object: the store did not respond in time");
            }
        }
    }

    fn record_read(&self, listing: &Result<Listing, SeedError>) {
        let mut status = self.status.lock();
        match listing {
            Ok(listing) => {
                self.counters.reads.inc();
                self.counters.invalid_objects.add(listing.invalid.len() as u64);
                for invalid in &listing.invalid {
                    debug!(store = %self.url, object = %invalid.name, "ignored: {}", invalid.problem);
                }

                let seeds = listing.len();
                if !status.was_read {
                    // A seed that is just a fixed host address is read without contacting that host, so do not log that
                    // it responds.
                    let state =
                        if self.store.keeps_objects() { "seed store responds" } else { "asking this seed for members" };
                    info!(store = %self.url, seeds, "{state}");
                }
            }
            Err(_) => self.counters.read_failures.inc(),
        }

        let seeds = listing.as_ref().ok().map(Listing::len);
        status.was_read |= seeds.is_some();
        status.read_error = listing.as_ref().err().cloned();
        self.update_report(&status, seeds);

        if let Ok(listing) = listing
            && !self.store.keeps_objects()
        {
            self.change_report(|store| store.addresses.clone_from(&listing.fixed));
        }
    }

    fn record_write(&self, result: Result<(), SeedError>) {
        let mut status = self.status.lock();
        match &result {
            Ok(()) => {
                self.counters.writes.inc();
                status.was_written = true;
            }
            Err(_) => self.counters.write_failures.inc(),
        }

        status.write_error = result.err();
        self.update_report(&status, None);
    }

    /// Updates this seed store's entry in the status report. `seeds` is the number of seeds found, if a read has just
    /// succeeded.
    fn update_report(&self, status: &StoreStatus, seeds: Option<usize>) {
        let error = status.read_error.as_ref().or(status.write_error.as_ref());
        self.change_report(|store| {
            if seeds.is_some() {
                store.last_ok = Some(SystemTime::now().into());
            }

            store.seeds = seeds.unwrap_or(store.seeds);
            store.ok = error.is_none() && store.last_ok.is_some();
            store.error = error.map(|error| error.failure.clone());
            store.error_code = error.map(|error| error.kind as u8);
        });
    }

    fn change_report(&self, change: impl FnOnce(&mut StoreReport)) {
        self.report.send_modify(|report| {
            if let Some(store) = Arc::make_mut(report).stores.get_mut(self.index) {
                change(store);
            }
        });
    }
}

/// Returns the addresses in a listing, each once, without this node's own.
///
/// The first address of each object comes before all further ones, and the newest objects come first. The gossip tries
/// only the first 16 addresses of a list. Live balancers keep writing, so their addresses should be among the
/// first [`LEADING_ADDRESSES`]. In case they are not, the remaining addresses rotate with each `turn`, so that the
/// gossip eventually tries all of them.
fn addresses(listing: &Listing, own: Option<&SeedObject>, turn: usize) -> Vec<SocketAddr> {
    let objects = listing.objects.iter().flat_map(|stored| stored.object.addresses.iter().enumerate());
    let mut ranked: Vec<(usize, SocketAddr)> = objects.map(|(nth, address)| (nth, *address)).collect();
    ranked.sort_by_key(|(nth, _)| *nth);

    let mut seen: HashSet<SocketAddr> = own.into_iter().flat_map(|own| own.addresses.iter().copied()).collect();
    let candidates = ranked.into_iter().map(|(_, address)| address).chain(listing.fixed.iter().copied());
    let mut unique: Vec<SocketAddr> = candidates.filter(|address| seen.insert(*address)).collect();

    if let Some((_, rest)) = unique.split_at_mut_checked(LEADING_ADDRESSES)
        && !rest.is_empty()
    {
        rest.rotate_left(turn.wrapping_mul(LEADING_ADDRESSES) % rest.len());
    }
    unique
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(node: &str, addresses: &[&str], seconds_ago: u64) -> SeedObject {
        SeedObject {
            node: node.parse().unwrap(),
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
            epoch: 1,
            written_at: SystemTime::now() - Duration::from_secs(seconds_ago),
        }
    }

    #[test]
    fn pauses_while_alone_are_random_up_to_a_growing_limit() {
        let intervals = PollIntervals::default();
        let mut rng = fastrand::Rng::with_seed(7);
        let mut pauses = |reads| -> Vec<Duration> {
            (0..1000).map(|_| intervals.after_read(Role::Backend, true, reads, &mut rng)).collect()
        };

        for (reads, most) in [(0, 250), (1, 500), (5, 8_000), (6, 15_000), (60, 15_000), (u32::MAX, 15_000)] {
            let pauses = pauses(reads);
            let most = Duration::from_millis(most);
            assert!(pauses.iter().all(|pause| *pause <= most), "{reads}");
            assert!(pauses.iter().any(|pause| *pause < most / 20), "{reads}: no short pause");
            assert!(pauses.iter().any(|pause| *pause > most * 19 / 20), "{reads}: no long pause");
        }
    }

    #[test]
    fn pauses_after_the_loss_of_all_balancers_are_short_for_ten_minutes() {
        let intervals = PollIntervals::default();
        let mut rng = fastrand::Rng::with_seed(7);

        let pauses: Vec<Duration> = (0..400).map(|reads| intervals.after_loss(reads, &mut rng)).collect();
        let short = pauses.iter().take_while(|pause| **pause <= Duration::from_secs(3));
        assert!((540..=660).contains(&short.sum::<Duration>().as_secs()), "{pauses:?}");
    }

    #[test]
    fn pauses_with_members_differ_by_role() {
        let intervals = PollIntervals::default();
        let mut rng = fastrand::Rng::with_seed(7);

        for _ in 0..1000 {
            let balancer = intervals.after_read(Role::Balancer, false, 0, &mut rng).as_secs_f64();
            assert!((12.0..=18.0).contains(&balancer), "{balancer}");
            let backend = intervals.after_read(Role::Backend, false, 0, &mut rng).as_secs_f64();
            assert!((480.0..=720.0).contains(&backend), "{backend}");
        }
    }

    #[test]
    fn retry_follows_after_a_quarter_of_the_outage() {
        let intervals = PollIntervals::default();
        let mut rng = fastrand::Rng::with_seed(7);

        for (outage, seconds) in
            [(None, 600.0..=600.0), (Some(0), 0.8..=1.2), (Some(36), 8.0..=12.0), (Some(9000), 600.0..=600.0)]
        {
            let pause = intervals.with_retry(intervals.backend, outage.map(Duration::from_secs), &mut rng);
            assert!(seconds.contains(&pause.as_secs_f64()), "{outage:?}: {pause:?}");
        }
    }

    fn listing(objects: Vec<SeedObject>) -> Listing {
        let stored = |object: SeedObject| ListedObject { stored_at: object.written_at, object };
        Listing { objects: objects.into_iter().map(stored).collect(), ..Listing::default() }
    }

    #[test]
    fn own_and_repeated_addresses_are_left_out() {
        let own = object("lb-1", &["10.0.0.1:7377"], 0);
        let listing = Listing {
            fixed: vec!["10.0.0.1:7377".parse().unwrap(), "10.0.0.5:7377".parse().unwrap()],
            ..listing(vec![
                object("lb-2", &["10.0.0.2:7377", "10.0.0.1:7377", "10.0.0.4:7377"], 1),
                object("lb-3", &["10.0.0.3:7377", "10.0.0.2:7377"], 9),
            ])
        };

        let found: Vec<String> = addresses(&listing, Some(&own), 0).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.0.0.2:7377", "10.0.0.3:7377", "10.0.0.4:7377", "10.0.0.5:7377"]);
    }

    #[test]
    fn newest_addresses_stay_first_and_others_rotate() {
        /// The gossip tries to contact only this many addresses from the start of a list of seeds.
        const TRIED: usize = 16;

        for count in [1, 7, 8, 9, 16, 17, 23, 24, 25, 100, 256] {
            let many: Vec<SeedObject> = (0..count)
                .map(|nth| object(&format!("lb-{nth}"), &[&format!("10.0.{}.{}:1", nth / 200, nth % 200 + 1)], nth))
                .collect();
            let listing = listing(many);
            let all = addresses(&listing, None, 0);

            for turn in (usize::MAX - 2)..=usize::MAX {
                assert_eq!(addresses(&listing, None, turn).len(), all.len(), "an address is missing in turn {turn}");
            }

            let mut tried = HashSet::new();
            for turn in 0..all.len().div_ceil(LEADING_ADDRESSES) {
                let found = addresses(&listing, None, turn);
                assert_eq!(found[..all.len().min(LEADING_ADDRESSES)], all[..all.len().min(LEADING_ADDRESSES)]);
                tried.extend(found.into_iter().take(TRIED));
            }
            assert_eq!(tried.len(), all.len(), "not all of {count} addresses were tried");
        }
    }

    #[test]
    fn addresses_of_one_object_do_not_push_out_others() {
        let greedy: Vec<String> = (1..=16).map(|last| format!("10.9.9.{last}:1")).collect();
        let greedy: Vec<&str> = greedy.iter().map(String::as_str).collect();
        let listing = listing(vec![object("lb-1", &greedy, 0), object("lb-2", &["10.0.0.2:1"], 500)]);

        assert_eq!(addresses(&listing, None, 0)[1], "10.0.0.2:1".parse().unwrap());
    }

    #[test]
    fn object_is_old_only_by_both_clocks() {
        let mut listing = listing(vec![object("a", &["10.0.0.1:1"], 0), object("b", &["10.0.0.2:1"], 500)]);
        assert!((499..=500).contains(&listing.lag(&listing.objects[1]).as_secs()));
        assert_eq!(listing.lag(&listing.objects[0]), Duration::ZERO);

        // Give both seed objects the same time stamp in the store. The second is then old only by the clock of the node
        // that wrote it, which alone must not make it look stale.
        listing.objects[1].stored_at = listing.objects[0].stored_at;
        assert_eq!(listing.lag(&listing.objects[1]), Duration::ZERO);

        listing.objects[1].stored_at -= Duration::from_secs(500);
        listing.objects[1].object.written_at = listing.objects[0].object.written_at;
        assert_eq!(listing.lag(&listing.objects[1]), Duration::ZERO, "old by the store's clock, new by the writer's");

        // A node whose clock is far ahead must not make the other nodes' objects in the seed store look old.
        listing.objects.push(ListedObject { stored_at: SystemTime::now(), ..listing.objects[1].clone() });
        listing.objects[2].object.written_at = SystemTime::now() + Duration::from_secs(1_000_000);
        assert!(listing.lag(&listing.objects[0]) < Duration::from_secs(5));
    }
}
