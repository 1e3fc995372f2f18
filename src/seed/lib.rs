//! Cluster discovery: seed stores (an S3 bucket, a directory or a fixed host) from which a node learns the gossip
//! addresses of its cluster.
//!
//! Each balancer keeps one object in the store, `clusters/CLUSTER/seeds/NODE.json`, which holds its gossip addresses.
//! It writes only this object, so two balancers never overwrite each other and the store needs no transactions.
//! Balancers also remove objects of other balancers that were not written for a day. A node that wants to join reads
//! all objects.
//!
//! The content of a store is only a hint. A wrong address delays joining but does no other harm, because only members
//! with the cluster key can respond.
//!
//! Balancers also use the store for data that must survive the loss of all balancers: see [`Collection`]. The newest
//! eight objects of each collection stay. Balancers and `scrimp seeds --prune` delete the others after a day.
//!
//! The files of releases are too large for one object. Balancers encrypt them, and store them as [`Chunk`]s.
//!
//! # Layout
//! - [`SeedUrl`]: the address of a store, as written in the configuration
//! - [`SeedObject`]: the object that a balancer keeps in a store
//! - [`SeedStore`]: one store of any kind (S3, directory, fixed host); each kind has its own file
//! - [`SeedPoller`]: the task of a running node that reads the stores and keeps its own object fresh
//! - [`KnownMembers`]: the members of earlier runs, for a start while all seeds are gone
//!
//! # Adding a kind of store
//!
//! The compiler finds each `match` that needs a new arm, but none of the other places.
//!
//! 1. **URL**, in `src/seed/url.rs`: add a variant to [`SeedUrl`], its scheme to `parse`, its arm to `Display`, and its
//!    form to `FORMS`. `parse_fixed` lists the schemes too, for a URL without slashes. Logs show the URL, so reject
//!    secrets in it.
//! 2. **Store**, in a new module with `src/seed/file.rs` as its model: write `new`, `list`, `read`, `list_collection`,
//!    `read_from`, `write_to`, `remove`, and the four methods that `src/seed/chunk.rs` dispatches. A write must be
//!    atomic, and a missing object is not an error. Each [`SeedError`] needs a [`SeedErrorKind`] and a suggested fix.
//!    New dependencies go into `Cargo.toml` and `src/seed/Cargo.toml`.
//! 3. **Dispatch**, in this file: declare the module, add a variant to `Kind`, and add its arms in [`SeedStore`], which
//!    applies the timeouts. If the store is read-only, exclude it in [`SeedStore::keeps_objects`], and review
//!    the uses of `SeedUrl::Fixed` in `src/cli/join/redeem.rs` and `src/replication/removals/wait.rs`.
//! 4. **Polling**, in `src/seed/poller.rs`: if the store charges for each read, set `is_metered` for it in
//!    [`SeedPoller::run`].
//! 5. **Service**, in `required_files` in `src/cli/service.rs`: list the store's local files, such as credentials.
//! 6. **Configuration**: it keeps seeds as strings, so there is no new setting. Add the form to `EXPECTED` and the doc
//!    of the seeds in `src/config/cluster.rs`, to both help texts of `--seed` in `src/config/args.rs`, and to the
//!    description of `seeds` in the schema, `deploy/schema/main.json`.
//! 7. **Manual**: add the store to the table in `deploy/docs/seed-stores.md`, and describe its settings there.
//! 8. **Tests**: in `tests/parts/seed.rs`, add a test like `folder_store_meets_the_contract`, and cases for invalid
//!    URLs. Add a valid URL to `tests/fuzz/corpus/seed`. That test file and `tests/e2e/cli/bad_input.rs` quote `FORMS`.
//!    The snapshots in `tests/e2e/cli/snapshots` and `tests/fixtures/config/invalid` quote the texts of step 6.

mod chunk;
mod file;
mod fixed;
mod known_members;
mod object;
mod poller;
mod removals;
mod s3;
mod url;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use scrimp_model::Failure;
use scrimp_model::name::{ClusterName, NodeName};
use tokio::task::JoinSet;
use tokio::time::timeout;

pub use self::chunk::{CHUNK_BYTES_MAX, Chunk, ChunkName};
use self::file::FileStore;
use self::fixed::FixedStore;
pub use self::known_members::{KnownMember, KnownMembers};
pub use self::object::{ADDRESSES_MAX, OBJECT_BYTES_MAX, SeedObject};
pub use self::poller::{PollIntervals, SeedPoller};
pub use self::removals::StoredRemovals;
use self::s3::S3Store;
pub use self::url::{S3Url, SeedUrl, SeedUrlError};

/// Maximum number of objects that are read from a store. The most recently written ones are read first.
pub const OBJECTS_MAX: usize = 256;

/// Maximum number of objects that one call of [`SeedStore::prune`] removes.
pub const PRUNED_MAX: usize = 16;

/// Maximum size of an object in a [`Collection`]. 1,000 certificates take about 5 MB, and a list of 50,000 removed
/// backends 4 MB.
pub const COLLECTED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum number of objects that are read from a [`Collection`]. The most recently written ones are read first.
pub const COLLECTED_OBJECTS_MAX: usize = 8;

/// The name prefix for backups in a seed store. A balancer that cannot parse the object stored under its own name saves
/// a copy under a name with this prefix.
pub const UNREADABLE_PREFIX: &str = "unreadable-";

/// Minimum age at which an object of a [`Collection`] can be pruned.
const COLLECTED_AGE_MIN: Duration = Duration::from_hours(24);

/// Timeout for reading a directory, or for resolving a fixed host.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for writing or removing one file.
const WRITE_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum length of the name of an [`InvalidObject`], in characters.
const NAME_CHARS_MAX: usize = 120;

/// Maximum length of the problem of an [`InvalidObject`], in characters.
const PROBLEM_CHARS_MAX: usize = 200;

/// Maximum length of the description in a [`SeedError`], in characters.
const ERROR_CHARS_MAX: usize = 600;

/// Data that balancers keep in a store. Each balancer writes one object, `clusters/CLUSTER/COLLECTION/NODE.json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Collection {
    /// The addresses of the balancers: see [`SeedObject`].
    Seeds,
    /// The certificates from ACME, without private keys.
    Certificates,
    /// The list of names that were removed from the cluster: see [`StoredRemovals`].
    Removals,
    /// The routes that a balancer knows, authenticated with the cluster key.
    Routes,
    /// The records of the sites' releases and the lists of deployers, encrypted with the cluster key.
    Releases,
}

impl Collection {
    /// Returns the name of the collection's directory in a store.
    #[must_use]
    pub fn directory(self) -> &'static str {
        match self {
            Self::Seeds => "seeds",
            Self::Certificates => "certificates",
            Self::Removals => "removals",
            Self::Routes => "routes",
            Self::Releases => "releases",
        }
    }
}

/// The write time and the name of each object in a [`Collection`], newest first.
pub type CollectionListing = Vec<(SystemTime, NodeName)>;

/// The seed objects that a listing of a bucket downloads. The others keep their content from the last listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Download {
    /// Each object that was written since the last listing.
    Changed,
    /// Only the objects that the last listing did not have, or found invalid.
    New,
}

/// A seed store: an S3 bucket, a directory or a fixed host.
///
/// Opening one does no work: connections and the S3 client are created at the first use. Each access has a timeout,
/// which grows for a slow bucket. Cancelling a call leaves either the old object or the new one in the store, never a
/// part of one.
#[derive(Debug)]
pub struct SeedStore(Kind);

#[derive(Debug)]
enum Kind {
    /// An S3 bucket.
    S3(Box<S3Store>),
    /// A directory.
    File(FileStore),
    /// A fixed host and port from the configuration. It stores no objects.
    Fixed(FixedStore),
}

impl SeedStore {
    /// Returns the store at `url` for one cluster.
    #[must_use]
    pub fn open(url: &SeedUrl, cluster: &ClusterName) -> Self {
        Self(match url {
            SeedUrl::S3(url) => Kind::S3(Box::new(S3Store::new(url.clone(), cluster))),
            SeedUrl::File(directory) => Kind::File(FileStore::new(directory, cluster)),
            SeedUrl::Fixed(host, port) => Kind::Fixed(FixedStore::new(host.clone(), *port)),
        })
    }

    /// Returns whether the store can hold objects. A fixed host cannot.
    #[must_use]
    pub fn keeps_objects(&self) -> bool {
        !matches!(self.0, Kind::Fixed(_))
    }

    /// Reads all objects, most recently written first. A prefix without objects counts as an empty store.
    ///
    /// # Errors
    /// If the store cannot be read. Single invalid objects are not an error; they are listed in [`Listing::invalid`].
    pub async fn list(&self) -> Result<Listing, SeedError> {
        self.list_with(Download::Changed).await
    }

    async fn list_with(&self, download: Download) -> Result<Listing, SeedError> {
        let mut listing = match &self.0 {
            // The SDK's futures are large. Boxing them keeps this future small for the other kinds of store.
            Kind::S3(store) => Box::pin(store.list(download)).await?,
            Kind::File(store) => within(READ_TIMEOUT, store.list()).await?,
            Kind::Fixed(store) => within(READ_TIMEOUT, store.list()).await?,
        };

        // Sort by the store's own time stamps: all objects share that clock, while a writer's clock may be years off.
        listing.objects.sort_by_key(|stored| std::cmp::Reverse((stored.stored_at, stored.object.written_at)));
        Ok(listing)
    }

    /// Writes this balancer's object atomically. It replaces the old one.
    ///
    /// # Errors
    /// If the store did not confirm the write.
    pub async fn publish(&self, object: &SeedObject) -> Result<(), SeedError> {
        self.write_to(Collection::Seeds, &object.node, object.to_json()).await
    }

    /// Removes this balancer's seed object, unless another process of the same node (one with another epoch than
    /// `own.epoch`) has replaced it. Succeeds if the object does not exist.
    ///
    /// # Errors
    /// If the object may still be in the store.
    pub async fn remove_own(&self, own: &SeedObject) -> Result<(), SeedError> {
        self.remove_if(&own.node, |current| current.epoch == own.epoch).await.map(drop)
    }

    /// Removes the objects of `listing` that `is_dead` selects, oldest first and at most [`PRUNED_MAX`], and returns
    /// the names of their nodes. Objects that were written again since the listing stay. A wrong removal does little
    /// harm: a live balancer writes its object again within 8 min.
    ///
    /// # Errors
    /// If one of the objects could not be removed.
    pub async fn prune(
        &self,
        listing: &Listing,
        is_dead: impl Fn(&ListedObject) -> bool,
    ) -> Result<Vec<NodeName>, SeedError> {
        let mut removed = Vec::new();
        for stored in listing.objects.iter().rev().filter(|stored| is_dead(stored)).take(PRUNED_MAX) {
            if self.remove_if(&stored.object.node, |current| *current == stored.object).await? {
                removed.push(stored.object.node.clone());
            }
        }

        Ok(removed)
    }

    /// Tests the permissions on the store: writes an object for `node`, looks for it in a listing, and removes it.
    /// `node` must not be the name of a real balancer. Returns the names of all other seed objects in the store.
    ///
    /// # Errors
    /// If one of these steps fails.
    pub async fn test_access(&self, node: &NodeName) -> Result<Vec<NodeName>, SeedError> {
        // Other nodes may read the test object and contact its address. So use the discard port on loopback, where
        // their packets do no harm.
        let addresses = vec![SocketAddr::from(([127, 0, 0, 1], 9))];
        let object = SeedObject { node: node.clone(), addresses, epoch: 0, written_at: SystemTime::now() };
        retry_if_unresponsive(|| self.publish(&object)).await?;

        // Remove the test object even if the listing fails.
        let listing = self.list().await;
        let removed = self.remove(Collection::Seeds, node).await;

        let (own, others): (Vec<_>, Vec<_>) =
            listing?.objects.into_iter().map(|stored| stored.object.node).partition(|name| name == node);
        removed?;

        if own.is_empty() {
            let message = Failure::new("the store has accepted an object, but does not return it", "allow reading too");
            return Err(SeedError::new(SeedErrorKind::Failing, message));
        }

        Ok(others)
    }

    /// Returns the raw objects of a collection: the 8 newest (newest first), then the object of the node `own` if it is
    /// older, then up to 8 backups of unreadable objects (see [`UNREADABLE_PREFIX`]).
    ///
    /// # Errors
    /// If the store cannot be read.
    pub async fn read_collection(
        &self,
        collection: Collection,
        own: Option<&NodeName>,
    ) -> Result<Vec<(NodeName, Vec<u8>)>, SeedError> {
        let listing = self.list_collection(collection).await?;
        self.read_listed(collection, &listing, own).await
    }

    /// Like [`SeedStore::read_collection`], for a caller that has listed the collection already.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub async fn read_listed(
        &self,
        collection: Collection,
        listing: &[(SystemTime, NodeName)],
        own: Option<&NodeName>,
    ) -> Result<Vec<(NodeName, Vec<u8>)>, SeedError> {
        let (backups, mut names): (Vec<_>, Vec<_>) = listing.iter().map(|(_, name)| name.clone()).partition(is_backup);

        let older = names.split_off(names.len().min(COLLECTED_OBJECTS_MAX));
        names.extend(older.into_iter().find(|name| Some(name) == own));
        names.extend(backups.into_iter().take(COLLECTED_OBJECTS_MAX));

        let mut objects = Vec::new();
        for name in names {
            if let Some(bytes) = self.read_from(collection, &name).await? {
                objects.push((name, bytes));
            }
        }
        Ok(objects)
    }

    /// Removes the objects that are older than the 8 newest, and returns their names.
    ///
    /// No data is lost, because each object includes the content of older objects with the same format version. For
    /// that reason an object stays if it is damaged, or if its version differs from that of any of the 8. Objects that
    /// were written in the last 24 hours stay too.
    ///
    /// # Errors
    /// If the store cannot be read, or an object cannot be removed.
    pub async fn prune_collection(&self, collection: Collection) -> Result<Vec<NodeName>, SeedError> {
        #[derive(serde::Deserialize, PartialEq)]
        struct Format {
            version: u64,
        }

        let listed = self.list_collection(collection).await?;
        let mut newest_formats = Vec::new();
        let mut removed = Vec::new();

        for (written, name) in listed.into_iter().filter(|(_, name)| !is_backup(name)) {
            let json = self.read_from(collection, &name).await?;
            let format = json.and_then(|json| serde_json::from_slice::<Format>(&json).ok());
            if newest_formats.len() < COLLECTED_OBJECTS_MAX {
                newest_formats.push(format);
                continue;
            }

            let is_old = written.elapsed().is_ok_and(|age| age > COLLECTED_AGE_MIN);
            let is_superseded = format.is_some() && newest_formats.iter().all(|newer| *newer == format);
            if is_old && is_superseded {
                self.remove(collection, &name).await?;
                removed.push(name);
            }
        }

        Ok(removed)
    }

    /// Lists a collection, without downloading its objects.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub async fn list_collection(&self, collection: Collection) -> Result<CollectionListing, SeedError> {
        match &self.0 {
            Kind::S3(store) => Box::pin(store.list_collection(collection)).await,
            Kind::File(store) => within(READ_TIMEOUT, store.list_collection(collection)).await,
            Kind::Fixed(_) => Ok(Vec::new()),
        }
    }

    /// Reads the raw object of `node` in a collection. Returns `None` if it does not exist.
    async fn read_from(&self, collection: Collection, node: &NodeName) -> Result<Option<Vec<u8>>, SeedError> {
        match &self.0 {
            Kind::S3(store) => Box::pin(store.read_from(collection, node)).await,
            Kind::File(store) => within(READ_TIMEOUT, store.read_from(collection, node)).await,
            Kind::Fixed(_) => Ok(None),
        }
    }

    /// Replaces this balancer's object in a collection.
    ///
    /// # Errors
    /// If the store did not confirm the write.
    pub async fn write_to(&self, collection: Collection, node: &NodeName, bytes: Vec<u8>) -> Result<(), SeedError> {
        match &self.0 {
            Kind::S3(store) => Box::pin(store.write_to(collection, node, bytes)).await,
            Kind::File(store) => within(WRITE_TIMEOUT, store.write_to(collection, node, bytes)).await,
            Kind::Fixed(_) => Ok(()),
        }
    }

    /// Reads the node's object and removes it if `condition` holds for it. Returns whether it was removed. If the
    /// object is written between the two steps, the new one is lost until its balancer writes again, at most 8 min
    /// later.
    async fn remove_if(&self, node: &NodeName, condition: impl Fn(&SeedObject) -> bool) -> Result<bool, SeedError> {
        let is_selected = matches!(self.read(node).await?, Some(Ok(object)) if condition(&object));
        if is_selected {
            self.remove(Collection::Seeds, node).await?;
        }
        Ok(is_selected)
    }

    /// Reads and parses the seed object of `node`.
    async fn read(&self, node: &NodeName) -> FetchResult {
        match &self.0 {
            Kind::S3(store) => Box::pin(store.read(node)).await,
            Kind::File(store) => within(READ_TIMEOUT, store.read(node)).await,
            Kind::Fixed(_) => Ok(None),
        }
    }

    async fn remove(&self, collection: Collection, node: &NodeName) -> Result<(), SeedError> {
        match &self.0 {
            Kind::S3(store) => Box::pin(store.remove(collection, node)).await,
            Kind::File(store) => within(WRITE_TIMEOUT, store.remove(collection, node)).await,
            Kind::Fixed(_) => Ok(()),
        }
    }
}

/// An object as read from a store, or the reason why its content is invalid.
type Content = Result<SeedObject, String>;

/// The result of reading one object: `None` if it does not exist.
type FetchResult = Result<Option<Content>, SeedError>;

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedObject {
    /// The parsed seed object.
    pub object: SeedObject,
    /// When the object was written, by the store's clock, or by the writer's clock if the store gives no time.
    pub stored_at: SystemTime,
}

/// The content of a store at the time of a read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listing {
    /// The balancers' objects, most recently written first, at most [`OBJECTS_MAX`].
    pub objects: Vec<ListedObject>,
    /// The addresses of a fixed host.
    pub fixed: Vec<SocketAddr>,
    /// Files or keys in the seeds directory or S3 prefix that are not valid seed objects. They are ignored and never
    /// removed.
    pub invalid: Vec<InvalidObject>,
}

impl Listing {
    /// Returns the number of seeds: valid objects and addresses of a fixed host.
    #[must_use]
    pub fn len(&self) -> usize {
        self.objects.len() + self.fixed.len()
    }

    /// Returns whether there are no seeds.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns how much older an object is than the newest one in this listing.
    ///
    /// The age is computed twice, from the store's time stamps and from the writers', and the smaller one counts. This
    /// machine's clock is not used, so that a wrong clock here does not make live balancers look dead.
    #[must_use]
    pub fn lag(&self, stored: &ListedObject) -> Duration {
        let lag_by = |time: fn(&ListedObject) -> SystemTime| {
            let newest = self.objects.iter().map(time).max();
            newest.and_then(|newest| newest.duration_since(time(stored)).ok()).unwrap_or_default()
        };
        lag_by(|stored| stored.stored_at).min(lag_by(|stored| stored.object.written_at))
    }
}

/// A file or key that is not a valid seed object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidObject {
    /// The file name, with control characters replaced.
    pub name: String,
    /// Why the object is invalid.
    pub problem: String,
}

impl InvalidObject {
    fn new(name: &str, problem: &str) -> Self {
        Self { name: printable(name, NAME_CHARS_MAX), problem: printable(problem, PROBLEM_CHARS_MAX) }
    }
}

/// Returns the node whose object has this file name, or `None` if it is not the name of a seed object.
fn node_of(file_name: &str) -> Option<NodeName> {
    file_name.strip_suffix(".json")?.parse().ok()
}

/// Returns whether `name` belongs to the backup of an unreadable object: see [`UNREADABLE_PREFIX`].
fn is_backup(name: &NodeName) -> bool {
    name.as_str().starts_with(UNREADABLE_PREFIX)
}

fn file_name_of(node: &NodeName) -> String {
    format!("{node}.json")
}

/// Entry points for the fuzzer.
#[cfg(feature = "testing")]
pub mod testing {
    use super::{InvalidObject, NodeName, file_name_of, node_of, printable};

    /// Parses a file name from a listing, and checks that parsing and printing agree.
    #[must_use]
    pub fn node_of_listed(name: &str) -> Option<NodeName> {
        let node = node_of(name);
        assert!(
            node.as_ref().is_none_or(|node| file_name_of(node) == name),
            "the object of {name:?} would be written to another file"
        );

        let shown = InvalidObject::new(name, name);
        assert!(!shown.name.chars().chain(shown.problem.chars()).any(char::is_control) && shown.problem.len() <= 800);
        assert_eq!(printable(&shown.problem, 200), shown.problem);

        node
    }
}

/// An error while reading or writing a store. The message describes the problem and suggests a fix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{failure}")]
pub struct SeedError {
    /// The kind of problem. Callers log a failure again only when its kind changes.
    pub kind: SeedErrorKind,
    /// The description and the suggested fix.
    pub failure: Failure,
}

/// The kinds of problems with a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SeedErrorKind {
    /// The store denies access: wrong credentials or missing permissions.
    Forbidden,
    /// The bucket does not exist, or the path is not a directory.
    Missing,
    /// This machine has no credentials for the store.
    NoCredentials,
    /// The host cannot be resolved or does not accept connections.
    Unreachable,
    /// The store refuses requests because this machine's clock is wrong.
    Clock,
    /// A request to the store timed out.
    Slow,
    /// The store responded with an error that is not covered by the other kinds.
    Failing,
    /// The region or the endpoint in the seed URL is wrong.
    Settings,
}

impl SeedError {
    fn new(kind: SeedErrorKind, failure: impl Into<Failure>) -> Self {
        Self { kind, failure: failure.into().reword(|text| printable(&text, ERROR_CHARS_MAX)) }
    }

    /// Returns whether the store has sent no response.
    #[must_use]
    pub fn is_unresponsive(&self) -> bool {
        matches!(self.kind, SeedErrorKind::Slow | SeedErrorKind::Unreachable)
    }

    fn slow(limit: Duration) -> Self {
        let message = Failure::new(format!("the seed store did not respond within {} s", limit.as_secs()), RETRY_FIX);
        Self::new(SeedErrorKind::Slow, message)
    }
}

/// Runs `access`, and fails if it takes longer than `limit`.
async fn within<T>(limit: Duration, access: impl Future<Output = Result<T, SeedError>>) -> Result<T, SeedError> {
    timeout(limit, access).await.unwrap_or_else(|_| Err(SeedError::slow(limit)))
}

/// Runs `access`, and once more if the store sends no response. The second attempt has a longer timeout, and may use
/// another endpoint. This is for commands, which have no later poll.
///
/// # Errors
/// The error of the last attempt.
pub async fn retry_if_unresponsive<T, F>(access: impl Fn() -> F) -> Result<T, SeedError>
where
    F: Future<Output = Result<T, SeedError>>,
{
    match access().await {
        Err(error) if error.is_unresponsive() => access().await,
        outcome => outcome,
    }
}

/// The suggested fix for errors that may be temporary.
const RETRY_FIX: &str = "check the store if this lasts, since a running node retries by itself";

/// Makes text from a store or its library safe for one line of a log: replaces control characters and cuts the text
/// after `chars_max` characters.
fn printable(text: &str, chars_max: usize) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(chars_max).collect()
}

/// The result of reading one of several stores.
#[derive(Debug)]
pub struct StoreContent {
    /// The URL of the store, as configured.
    pub url: SeedUrl,
    /// The content of the store, or why it could not be read.
    pub result: Result<Listing, SeedError>,
}

/// Reads all stores at the same time. The results are in the order of `urls`.
pub async fn read_all(urls: &[SeedUrl], cluster: &ClusterName) -> Vec<StoreContent> {
    let mut reads = JoinSet::new();
    for (index, url) in urls.iter().enumerate() {
        let store = SeedStore::open(url, cluster);
        let url = url.clone();
        reads.spawn(async move { (index, StoreContent { result: store.list().await, url }) });
    }

    let mut contents = reads.join_all().await;
    contents.sort_by_key(|(index, _)| *index);
    contents.into_iter().map(|(_, content)| content).collect()
}

/// Runs blocking closures (file access, name resolution) on a thread of their own, one at a time. If a hung network
/// file system blocks one of them forever, the later ones wait for it and do not block further threads.
#[derive(Debug, Default)]
struct Blocking(Arc<tokio::sync::Mutex<()>>);

impl Blocking {
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let guard = Arc::clone(&self.0).lock_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let result = work();
            drop(guard);
            result
        });

        match task.await {
            Ok(result) => result,
            // Propagate a panic of `work` to the caller. Otherwise the task was cancelled, which happens only while the
            // runtime shuts down. No result is needed then, so never return.
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(_) => std::future::pending().await,
            },
        }
    }
}
