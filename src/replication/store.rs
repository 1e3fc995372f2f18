//! Keeps a [`Document`] in a [`Store`], so that it survives the loss of all balancers. One task runs for each pair of a
//! document and a store.
//!
//! The task reads the store, merges its objects into the document, and writes the result unless the store has it. It
//! does so at the start, after a change and each hour, and with backoff after a failure. It writes only after a
//! successful read, so a balancer that starts without the document never overwrites its stored copy. Stores charge for
//! each download, so the hourly read is skipped while the listing stays the same.
//!
//! An unreadable object is reported as a problem. Before a balancer overwrites its own unreadable object, it backs the
//! bytes up under another name.

use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::backoff::Backoff;
use scrimp_model::document::{DocumentDigest, digest_of};
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_report::problem::{Kind, Problem};
use scrimp_seed::{
    COLLECTED_BYTES_MAX, COLLECTED_OBJECTS_MAX, Collection, CollectionListing, SeedStore, SeedUrl, UNREADABLE_PREFIX,
};
use scrimp_sys::state_file::{StateDirectory, StateFile, Stored};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

/// Interval at which a store is read to check that it still has the document. If it does not, the document is written
/// again.
const READ_INTERVAL: Duration = Duration::from_secs(3600);

/// Interval at which a store is read even if its listing has not changed. That read also prunes old objects.
const DOWNLOAD_INTERVAL: Duration = Duration::from_hours(24);

/// Interval at which a store is read while it has an unreadable object, so that the problem clears soon after a repair.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);

/// Data that a balancer keeps in stores. Merging must give the same result in any order.
pub trait Document: Send + Sync + 'static {
    /// What messages to the user call this document, such as "the certificates".
    const NAME: &'static str;
    /// The kind of problem that the status shows if a store of this document fails. No other document may use the same
    /// kind.
    const NOT_STORED: Kind;
    /// The kind of problem that the status shows if a stored copy of this document is unreadable. No other document may
    /// use the same kind.
    const UNREADABLE: Kind;
    /// The backoff after a failed read or write.
    const RETRY: Backoff;
    /// Whether the retry of a failed write reads the store first. Reading may be costly, and the store may reject
    /// writes for days.
    const RETRY_WRITE: Update;

    /// Identifies the content of the document. The default value stands for an empty document, whose loss does no harm.
    type Version: Clone + Default + PartialEq + Send + Sync;

    /// Returns the current version.
    fn version(&self) -> Self::Version;

    /// Merges an object from the store into the document. The object is untrusted: other programs may have written it.
    ///
    /// # Errors
    /// If the object is unreadable, with a reason like "it is damaged".
    fn merge(&mut self, object: &[u8]) -> Result<(), String>;

    /// Waits until the objects of a read are part of the document, if another task merges them.
    ///
    /// # Errors
    /// If that has failed. The read then counts as failed, so nothing is overwritten.
    fn finish_merge(&mut self) -> impl Future<Output = Result<(), Failure>> + Send {
        std::future::ready(Ok(()))
    }

    /// Encodes the document. Equal contents give equal bytes. Returns `None` if nothing needs to be written.
    fn encode(&self) -> Option<Vec<u8>>;

    /// Waits until the document changes, and returns whether the store must be read before the new version is written.
    fn changed(&mut self) -> impl Future<Output = Update> + Send;
}

/// The way in which a store is updated after a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Update {
    /// Read the stored copies and merge them into the document, and then write the result.
    ReadFirst,
    /// Write the document without reading the store first.
    WriteOnly,
}

/// The settings that determine where a balancer stores its documents.
#[derive(Debug, Clone)]
pub struct Locations {
    /// The state directory.
    pub state: StateDirectory,
    /// The URLs of `cluster.seeds`.
    pub seeds: Vec<String>,
    /// The cluster's name.
    pub cluster: ClusterName,
    /// This balancer's name. The objects that it writes have this name too.
    pub node: NodeName,
}

impl Locations {
    /// Returns a [`Store`] for `collection` in each seed store that can hold objects.
    pub fn in_seed_stores(&self, collection: Collection) -> impl Iterator<Item = Store> {
        let urls = self.seeds.iter().filter_map(|url| url.parse().ok());
        let urls = urls.filter(|url| SeedStore::open(url, &self.cluster).keeps_objects());
        urls.map(move |url| self.at(url, collection))
    }

    /// Returns a [`Store`] for `collection` in the state directory, and creates that directory.
    #[must_use]
    pub fn in_state_directory(&self, collection: Collection) -> Store {
        // Ignore a failure to create the directory: the first read then fails too, and that is reported.
        let _ = self.state.create();
        self.at(SeedUrl::File(self.state.path.clone()), collection)
    }

    fn at(&self, url: SeedUrl, collection: Collection) -> Store {
        Store::Collection { url, cluster: self.cluster.clone(), collection, node: self.node.clone() }
    }
}

/// A place where a balancer persists a document, such as its certificates: a seed store or a local file.
#[derive(Debug)]
pub enum Store {
    /// A group of objects in a seed store, with one copy of the document for each balancer. The seed store is opened
    /// anew for each access, because keeping an S3 client takes memory.
    Collection {
        /// The bucket or the directory.
        url: SeedUrl,
        /// The cluster's name.
        cluster: ClusterName,
        /// The collection (group of objects) that holds the balancers' copies of the document.
        collection: Collection,
        /// The name of the object that this balancer writes.
        node: NodeName,
    },
    /// A text file that only this balancer uses. A write returns only when it would survive a power failure.
    File(StateFile),
}

impl Store {
    fn name(&self) -> String {
        match self {
            Self::Collection { url, .. } => url.to_string(),
            Self::File(file) => file.path().display().to_string(),
        }
    }

    /// Backs up this balancer's unreadable `object` under another name.
    async fn keep_copy(&self, object: Vec<u8>) -> Result<(), Failure> {
        let Self::Collection { url, cluster, collection, .. } = self else { return Ok(()) };

        let name = format!("{UNREADABLE_PREFIX}{:032x}", u128::from_be_bytes(digest_of(&object)));
        let name = name.parse::<NodeName>().map_err(|error| error.to_string())?;
        SeedStore::open(url, cluster).write_to(*collection, &name, object).await.map_err(|error| error.failure)
    }

    async fn write(&self, object: Vec<u8>) -> Result<(), Failure> {
        match self {
            // No balancer could read such an object, and it would replace one that is readable.
            Self::Collection { .. } if object.len() > COLLECTED_BYTES_MAX => Err(Failure::new(
                format!("the object would have more than {} MiB", COLLECTED_BYTES_MAX >> 20),
                "divide the sites between two clusters",
            )),
            Self::Collection { url, cluster, collection, node } => {
                SeedStore::open(url, cluster).write_to(*collection, node, object).await.map_err(|error| error.failure)
            }
            Self::File(file) => {
                let file = file.clone();
                let written = spawn_blocking(move || file.write_durably(&String::from_utf8_lossy(&object))).await;
                written.unwrap_or_else(|error| Err(error.into())).map_err(|error| Failure::of(&error))
            }
        }
    }

    fn problem(&self, failure: Failure) -> Problem {
        let problem = Problem::new(self.name(), failure);

        match self {
            // A seed store's error already has a suggested fix, so add none.
            Self::Collection { .. } => problem,
            Self::File(_) => problem.with_fix("let scrimp write there, or set STATE_DIRECTORY"),
        }
    }
}

/// Whether a store was read since the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstRead {
    /// The first attempt is still running.
    Pending,
    /// All attempts have failed so far.
    Failed,
    /// The store was read, and its copies of the document were merged into this balancer's.
    Done,
}

/// The state of one store. `V` is a [`Document::Version`].
#[derive(Debug, Clone)]
pub struct StoreState<V> {
    /// The path or the URL of the store.
    pub name: String,
    /// Whether the store has been read since the start.
    pub first_read: FirstRead,
    /// The result of the last read of the store: `Stored::Read` if at least one stored copy of the document was
    /// readable.
    pub content: Stored<()>,
    /// A problem to show in the status for each stored copy of the document that was unreadable in the last read.
    unreadable: Vec<Problem>,
    /// The document's version at the start of the last finished update, successful or not. `None` until one has
    /// finished.
    pub tried: Option<V>,
    /// Why the last sync to the store has failed, so that it may lack the document version in `tried`. `None` if the
    /// sync succeeded, or if the document was empty.
    pub problem: Option<Problem>,
    /// The text of `problem`, for the result of a command.
    pub failure: Option<Failure>,
}

impl<V> StoreState<V> {
    /// Returns the state of a store that has not been read yet.
    pub(crate) fn new(name: String) -> Self {
        Self {
            name,
            first_read: FirstRead::Pending,
            content: Stored::Missing,
            unreadable: Vec::new(),
            tried: None,
            problem: None,
            failure: None,
        }
    }
}

/// The states of all stores of a document, in the order of the calls of [`keep`].
pub type StoreStates<V> = watch::Sender<Vec<StoreState<V>>>;

/// Returns the task that keeps `store` in sync with `document`, and never completes. Adds an entry for the store to
/// `states` immediately, before the task runs.
pub fn keep<D: Document>(
    document: D,
    store: Store,
    states: &StoreStates<D::Version>,
) -> impl Future<Output = ()> + use<D> {
    let index = states.get().len();

    states.send_modify(|states| states.push(StoreState::new(store.name())));

    Keeper {
        document,
        store,
        states: states.clone(),
        index,
        stored: Vec::new(),
        must_read: true,
        unreadable_own: None,
        last_listing: None,
    }
    .run()
}

/// The task that keeps one document in one store.
struct Keeper<D: Document> {
    document: D,
    store: Store,
    states: StoreStates<D::Version>,
    /// The position of this store in `states`.
    index: usize,
    /// The digests of the objects that the store is known to have. Only digests are kept, because the objects take
    /// megabytes.
    stored: Vec<DocumentDigest>,

    /// Whether the store must be read before the next write.
    must_read: bool,
    /// The bytes of this balancer's own stored copy of the document, if it is unreadable. They are backed up before the
    /// next write replaces them.
    unreadable_own: Option<Vec<u8>>,
    /// The listing of the last read and its time. `None` for a file, after a write, and if that read found an
    /// unreadable object.
    last_listing: Option<(CollectionListing, Instant)>,
}

impl<D: Document> Keeper<D> {
    async fn run(mut self) {
        let mut read_at = Instant::now() + READ_INTERVAL;
        let mut failures = 0_u32;

        loop {
            let version = self.document.version();
            let result = self.update().await;

            let retry_at = result.is_err().then(|| Instant::now() + D::RETRY.delay(failures));
            failures = if result.is_err() { failures.saturating_add(1) } else { 0 };
            self.report(version, result);

            if !self.states.get()[self.index].unreadable.is_empty() {
                read_at = read_at.min(Instant::now() + REPAIR_INTERVAL);
            }

            let next = tokio::select! {
                wanted = self.document.changed() => wanted,
                () = sleep_until(read_at) => {
                    read_at = Instant::now() + READ_INTERVAL;
                    if self.is_unchanged().await { Update::WriteOnly } else { Update::ReadFirst }
                }
                () = sleep_until(retry_at.unwrap_or(read_at)), if retry_at.is_some() => D::RETRY_WRITE,
            };
            self.must_read |= next == Update::ReadFirst;
        }
    }

    /// Returns whether the store still has the objects of a recent read. Returns `false` if it cannot be listed.
    async fn is_unchanged(&self) -> bool {
        let Store::Collection { url, cluster, collection, .. } = &self.store else { return false };
        let Some((last, listed_at)) = &self.last_listing else { return false };
        if listed_at.elapsed() >= DOWNLOAD_INTERVAL {
            return false;
        }

        SeedStore::open(url, cluster).list_collection(*collection).await.is_ok_and(|listing| listing == *last)
    }

    /// Reads the store if necessary, and writes the document unless the store already has it.
    async fn update(&mut self) -> Result<(), Failure> {
        if self.must_read {
            self.read().await?;
        }

        let Some(object) = self.document.encode() else { return Ok(()) };
        let digest = digest_of(&object);

        if let Some(bytes) = &self.unreadable_own {
            self.store.keep_copy(bytes.clone()).await?;
            self.store.write(object).await?;
            // Read the store again to update the status: the damaged copy was just overwritten, and the unreadable
            // object to report is now its backup.
            return self.read().await;
        }

        if !self.stored.contains(&digest) {
            // After a write, an equal listing would mean that the store has lost the new object.
            self.last_listing = None;
            self.store.write(object).await?;
        }
        self.stored = vec![digest];
        Ok(())
    }

    /// Merges the objects of the store into the document, and publishes which ones are unreadable.
    async fn read(&mut self) -> Result<(), Failure> {
        let mut stored = Vec::new();
        let mut unreadable = Vec::new();
        let mut content = Stored::Missing;
        let mut merge = |object: &[u8]| self.document.merge(object).map(|()| stored.push(digest_of(object)));

        match &self.store {
            // Do not report an unreadable file as a problem here: the node reports all its unreadable state files in
            // one place.
            Store::File(file) => content = file.load(|text| merge(text.as_bytes())),
            Store::Collection { url, cluster, collection, node } => {
                let store = SeedStore::open(url, cluster);
                let listing = store.list_collection(*collection).await.map_err(|error| error.failure)?;
                let objects =
                    store.read_listed(*collection, &listing, Some(node)).await.map_err(|error| error.failure)?;

                self.unreadable_own = None;
                for (name, object) in objects {
                    let Err(reason) = merge(&object) else { continue };

                    let path = format!("clusters/{cluster}/{}/{name}.json in {url}", collection.directory());
                    let fix = "upgrade this machine, or follow guides/upgrade.md before you delete the object";
                    unreadable.push(Problem::new(&path, format!("{path} is unreadable: {reason}")).with_fix(fix));

                    content = Stored::Unreadable(reason);
                    if name == *node {
                        self.unreadable_own = Some(object);
                    }
                }

                self.last_listing = unreadable.is_empty().then(|| (listing, Instant::now()));

                if stored.len() >= COLLECTED_OBJECTS_MAX {
                    // Prune in the background and ignore a failure: the next read tries again.
                    let collection = *collection;
                    tokio::spawn(async move { store.prune_collection(collection).await });
                }
            }
        }

        self.document.finish_merge().await?;
        self.states.send_modify(|states| {
            let state = &mut states[self.index];
            state.first_read = FirstRead::Done;
            state.content = if stored.is_empty() { content } else { Stored::Read(()) };
            state.unreadable = unreadable;
        });
        D::UNREADABLE.set(self.states.get().into_iter().flat_map(|state| state.unreadable));

        self.stored = stored;
        self.must_read = false;
        Ok(())
    }

    /// Publishes in the store's state whether syncing the document to the store has succeeded. `version` is the
    /// document's version when the sync began.
    fn report(&self, version: D::Version, result: Result<(), Failure>) {
        let failure =
            result.err().map(|error| error.context(format!("cannot keep {} in {}", D::NAME, self.store.name())));
        let problem = failure.clone().map(|failure| self.store.problem(failure));
        if let Some(problem) = &problem {
            debug!("{problem}");
        }

        self.states.send_modify(|states| {
            let state = &mut states[self.index];
            if state.first_read == FirstRead::Pending {
                state.first_read = FirstRead::Failed;
            }

            // Failing to store an empty document loses nothing, so it is not a problem.
            state.problem = if version == D::Version::default() { None } else { problem };
            state.failure = failure.filter(|_| state.problem.is_some());
            state.tried = Some(version);
        });

        D::NOT_STORED.set(self.states.get().into_iter().filter_map(|state| state.problem));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::PathBuf;

    use scrimp_report::problem::Alerting;
    use tempfile::TempDir;
    use tokio::time::timeout;

    use super::*;

    type Letters = BTreeSet<u8>;

    /// A document that is a set of letters.
    struct Set(watch::Sender<Letters>, watch::Receiver<Letters>, Update);

    impl Document for Set {
        const NAME: &'static str = "the letters";
        const NOT_STORED: Kind = Kind::new("letters", Alerting::Never);
        const UNREADABLE: Kind = Kind::new("no-letters", Alerting::Never);
        const RETRY: Backoff = Backoff::new(Duration::from_secs(3600), Duration::from_secs(3600));
        const RETRY_WRITE: Update = Update::WriteOnly;
        type Version = Letters;

        fn version(&self) -> Letters {
            self.0.get()
        }

        fn merge(&mut self, object: &[u8]) -> Result<(), String> {
            if object == b"NEW" {
                return Err("it is damaged".into());
            }

            self.0.send_if_modified(|letters| {
                letters.extend(object);
                false
            });
            Ok(())
        }

        fn encode(&self) -> Option<Vec<u8>> {
            // In the test that prunes old objects from the store, this document merges JSON objects. Write nothing in
            // that case: its plain letters are not JSON, and such an object would keep the store from being pruned.
            let letters = self.0.get();
            (!letters.contains(&b'{')).then(|| letters.into_iter().collect())
        }

        async fn changed(&mut self) -> Update {
            self.1.changed().await.unwrap();
            self.2
        }
    }

    /// A test fixture: a running task that syncs a test document to a seed store, as the balancer named `me`. The store
    /// does not exist at first.
    struct Running {
        directory: TempDir,
        letters: watch::Sender<Letters>,
        states: StoreStates<Letters>,
    }

    impl Running {
        fn start(update: Update) -> Self {
            let directory = tempfile::tempdir().unwrap();
            let store = Store::Collection {
                url: SeedUrl::File(directory.path().join("store")),
                cluster: "test".parse().unwrap(),
                collection: Collection::Removals,
                node: "me".parse().unwrap(),
            };

            let (letters, changes) = watch::channel(Letters::new());
            let states = StoreStates::default();
            tokio::spawn(keep(Set(letters.clone(), changes, update), store, &states));
            Self { directory, letters, states }
        }

        fn path(&self, node: &str) -> PathBuf {
            self.directory.path().join(format!("store/clusters/test/removals/{node}.json"))
        }

        fn write(&self, node: &str, letters: &str) {
            fs::create_dir_all(self.path(node).parent().unwrap()).unwrap();
            fs::write(self.path(node), letters).unwrap();
        }

        fn own_object(&self) -> String {
            fs::read_to_string(self.path("me")).unwrap()
        }

        async fn wait_for(&self, is_wanted: impl Fn(&Letters) -> bool) -> StoreState<Letters> {
            let mut states = self.states.subscribe();
            let ended = states.wait_for(|states| states[0].tried.as_ref().is_some_and(&is_wanted));
            timeout(Duration::from_secs(30), ended).await.unwrap().unwrap()[0].clone()
        }

        async fn add(&self, letter: u8) -> StoreState<Letters> {
            self.letters.send_modify(|letters| letters.extend([letter]));
            self.wait_for(|tried| tried.contains(&letter)).await
        }
    }

    #[tokio::test]
    async fn failing_store_is_a_problem_only_with_content() {
        let task = Running::start(Update::ReadFirst);
        let empty = task.wait_for(Letters::is_empty).await;
        assert_eq!((empty.first_read, empty.problem), (FirstRead::Failed, None));
        assert!(task.add(b'a').await.problem.unwrap().to_string().contains("cannot keep the letters in file://"));

        task.write("other", "");
        let repaired = task.add(b'b').await;
        assert_eq!((repaired.first_read, repaired.problem), (FirstRead::Done, None));
    }

    #[tokio::test]
    async fn unread_object_is_not_overwritten() {
        let task = Running::start(Update::WriteOnly);
        task.wait_for(Letters::is_empty).await;

        task.write("me", "a");
        task.add(b'b').await;
        assert_eq!(task.own_object(), "ab");
    }

    #[tokio::test]
    async fn unreadable_object_is_a_problem_and_keeps_its_bytes() {
        let task = Running::start(Update::WriteOnly);
        task.write("me", "NEW");
        let state = task.add(b'b').await;

        let copy = format!("{UNREADABLE_PREFIX}{:032x}", u128::from_be_bytes(digest_of(b"NEW")));
        assert_eq!([task.own_object(), fs::read_to_string(task.path(&copy)).unwrap()], ["b", "NEW"]);
        assert!(state.unreadable[0].to_string().contains(&copy));
    }

    #[tokio::test]
    async fn old_objects_behind_the_newest_eight_are_pruned() {
        let task = Running::start(Update::WriteOnly);
        for (days, name) in (0..).zip((0..30).map(|number| format!("lb-{number}")).chain(["unreadable-1".into()])) {
            task.write(&name, if name == "lb-9" { r#"{"version":2}"# } else { r#"{"version":1}"# });
            let written = std::time::SystemTime::now() - Duration::from_hours(24 * days);
            fs::File::open(task.path(&name)).unwrap().set_modified(written).unwrap();
        }

        let pruned = async {
            while task.path("lb-29").exists() {
                tokio::task::yield_now().await;
            }
        };
        timeout(Duration::from_secs(30), pruned).await.unwrap();

        assert_eq!(
            ["lb-7", "lb-8", "lb-9", "unreadable-1"].map(|name| task.path(name).exists()),
            [true, false, true, true]
        );
    }

    #[tokio::test]
    async fn failed_write_causes_no_read() {
        let task = Running::start(Update::WriteOnly);
        task.write("other", "a");
        task.wait_for(Letters::is_empty).await;

        fs::create_dir_all(task.path("me").join("obstacle")).unwrap();
        assert!(task.add(b'b').await.problem.is_some());

        fs::remove_dir_all(task.path("me")).unwrap();
        task.write("other", "ax");
        assert_eq!((task.add(b'c').await.problem, task.own_object().as_str()), (None, "abc"));
    }

    #[tokio::test]
    async fn document_decides_whether_a_change_reads_first() {
        for (update, expected) in [(Update::ReadFirst, "abx"), (Update::WriteOnly, "ab")] {
            let task = Running::start(update);
            task.write("other", "a");
            task.wait_for(Letters::is_empty).await;
            assert!(!task.path("me").exists(), "the store has the document already");

            task.write("other", "ax");
            task.add(b'b').await;
            assert_eq!(task.own_object(), expected);
        }
    }
}
