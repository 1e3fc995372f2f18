//! An S3 bucket as a seed store, at Amazon or at a compatible service.

mod bucket;
mod credentials_file;
mod errors;
mod link;

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::SystemTime;

use aws_sdk_s3::types::Object;
use parking_lot::Mutex;
use scrimp_model::name::{ClusterName, NodeName};
use tokio::task::JoinSet;

use self::bucket::Bucket;
use super::chunk::{self, CHUNK_BYTES_MAX, CHUNKS_MAX, Chunk, ChunkName};
use super::url::S3Url;
use super::{
    COLLECTED_BYTES_MAX, Collection, Content, Download, FetchResult, InvalidObject, ListedObject, Listing,
    OBJECT_BYTES_MAX, OBJECTS_MAX, SeedError, SeedErrorKind, SeedObject, file_name_of, node_of,
};

/// Maximum number of objects that are fetched at the same time.
const FETCHES_MAX: usize = 8;

/// Number of keys in a full page of a listing.
const KEYS_PER_PAGE: usize = 1000;

/// The seed objects of one cluster in an S3 bucket.
#[derive(Debug)]
pub(super) struct S3Store {
    url: S3Url,
    /// The common prefix of all keys, with a slash at its end: `PREFIX/clusters/CLUSTER/`.
    root: String,
    /// The client, created at the first use.
    ///
    /// It is created again after the store has refused the credentials. The SDK reads credentials only once, but a
    /// running node must notice when an administrator corrects the credentials file. It is also created again after
    /// the store has not responded, because the next client may use another endpoint.
    bucket: Mutex<Option<Arc<Bucket>>>,
    /// The objects of the last listing. An object whose ETag has not changed is not fetched again.
    cache: Mutex<HashMap<NodeName, CachedObject>>,
}

#[derive(Debug, Clone)]
struct CachedObject {
    etag: String,
    object: Content,
}

impl CachedObject {
    /// Returns whether this content makes it unnecessary to download `candidate`.
    fn is_usable_for(&self, candidate: &Candidate, download: Download) -> bool {
        let is_unchanged = !candidate.etag.is_empty() && self.etag == candidate.etag;
        is_unchanged || (download == Download::New && self.object.is_ok())
    }
}

/// A seed object that a listing has shown, before its content is fetched.
#[derive(Clone)]
struct Candidate {
    node: NodeName,
    /// The object's ETag, or an empty string if the store reports none.
    etag: String,
}

impl S3Store {
    pub(super) fn new(url: S3Url, cluster: &ClusterName) -> Self {
        let parts = [url.prefix.as_str(), "clusters", cluster.as_str(), ""];
        let root = parts.into_iter().skip_while(|part| part.is_empty()).collect::<Vec<_>>().join("/");
        Self { url, root, bucket: Mutex::default(), cache: Mutex::default() }
    }

    pub(super) async fn list(&self, download: Download) -> Result<Listing, SeedError> {
        let directory = self.directory_of(Collection::Seeds);
        let bucket = self.bucket().await?;
        let mut listing = Listing::default();
        let mut candidates = Vec::new();
        let mut write_times: HashMap<NodeName, SystemTime> = HashMap::new();

        for object in self.check_client(bucket.keys(&directory).await)? {
            let key = object.key.unwrap_or_default();
            let name = key.strip_prefix(&directory).unwrap_or_default();
            match node_of(name) {
                Some(node) if object.size.is_some_and(|size| size <= OBJECT_BYTES_MAX as i64) => {
                    if let Some(time) = object.last_modified.and_then(|time| time.try_into().ok()) {
                        write_times.insert(node.clone(), time);
                    }
                    candidates.push(Candidate { node, etag: object.e_tag.unwrap_or_default() });
                }
                Some(_) => listing.invalid.push(InvalidObject::new(name, "larger than 64 KiB")),
                // Ignore the key of the prefix itself, which some tools create as an empty object.
                None if name.is_empty() => {}
                None => listing.invalid.push(InvalidObject::new(name, "not a seed object")),
            }
        }

        candidates.truncate(OBJECTS_MAX);
        let objects = self.contents(&bucket, candidates, download).await?;
        for (node, cached) in &objects {
            match &cached.object {
                Ok(object) => {
                    let stored_at = write_times.get(node).copied().unwrap_or(object.written_at);
                    listing.objects.push(ListedObject { object: object.clone(), stored_at });
                }
                Err(problem) => listing.invalid.push(InvalidObject::new(&file_name_of(node), problem)),
            }
        }

        *self.cache.lock() = objects;
        Ok(listing)
    }

    pub(super) async fn read(&self, node: &NodeName) -> FetchResult {
        let fetched = fetch(&*self.bucket().await?, self.key(Collection::Seeds, node), node).await;
        self.check_client(fetched)
    }

    pub(super) async fn read_from(
        &self,
        collection: Collection,
        node: &NodeName,
    ) -> Result<Option<Vec<u8>>, SeedError> {
        self.check_client(self.bucket().await?.get(self.key(collection, node), COLLECTED_BYTES_MAX).await)
    }

    /// Returns the write time and the name of each object in a collection, newest first.
    pub(super) async fn list_collection(
        &self,
        collection: Collection,
    ) -> Result<Vec<(SystemTime, NodeName)>, SeedError> {
        let directory = self.directory_of(collection);
        let objects = self.check_client(self.bucket().await?.keys(&directory).await)?;

        let entry = |object: Object| {
            let written = object.last_modified.and_then(|time| time.try_into().ok()).unwrap_or_else(SystemTime::now);
            Some((written, node_of(object.key?.strip_prefix(&directory)?)?))
        };
        Ok(objects.into_iter().filter_map(entry).collect())
    }

    /// Returns the key prefix of a collection.
    fn directory_of(&self, collection: Collection) -> String {
        format!("{}{}/", self.root, collection.directory())
    }

    fn key(&self, collection: Collection, node: &NodeName) -> String {
        format!("{}{}", self.directory_of(collection), file_name_of(node))
    }

    pub(super) async fn write_to(
        &self,
        collection: Collection,
        node: &NodeName,
        bytes: Vec<u8>,
    ) -> Result<(), SeedError> {
        let written = self.bucket().await?.put(self.key(collection, node), "application/json", bytes).await;
        self.check_client(written)
    }

    pub(super) async fn remove(&self, collection: Collection, node: &NodeName) -> Result<(), SeedError> {
        let removed = self.bucket().await?.remove(self.key(collection, node)).await;
        self.check_client(removed)
    }

    /// Lists the chunks whose names begin with `prefix`. Returns `None` if there are too many objects.
    pub(super) async fn list_chunks(&self, prefix: &str) -> Result<Option<Vec<Chunk>>, SeedError> {
        let directory = self.chunk_key("");
        let entry = |object: Object| {
            Some(Chunk {
                name: ChunkName::parse(object.key?.strip_prefix(&directory)?)?,
                bytes: object.size?.try_into().ok()?,
                stored_at: object.last_modified.and_then(|time| time.try_into().ok()).unwrap_or_else(SystemTime::now),
            })
        };

        let listed = self.bucket().await?.list(&self.chunk_key(prefix), CHUNKS_MAX / KEYS_PER_PAGE, entry).await;
        let (chunks, is_whole) = self.check_client(listed)?;
        Ok(is_whole.then_some(chunks))
    }

    pub(super) async fn read_chunk(&self, name: ChunkName) -> Result<Option<Vec<u8>>, SeedError> {
        self.check_client(self.bucket().await?.get(self.chunk_key(name), CHUNK_BYTES_MAX).await)
    }

    pub(super) async fn write_chunk(&self, name: ChunkName, bytes: Vec<u8>) -> Result<(), SeedError> {
        self.check_client(self.bucket().await?.put(self.chunk_key(name), "application/octet-stream", bytes).await)
    }

    pub(super) async fn remove_chunk(&self, name: ChunkName) -> Result<(), SeedError> {
        self.check_client(self.bucket().await?.remove(self.chunk_key(name)).await)
    }

    fn chunk_key(&self, name: impl Display) -> String {
        format!("{}{}/{name}", self.root, chunk::DIRECTORY)
    }

    /// Returns the content of the `candidates`, from the cache where `download` allows it. Objects that cannot be
    /// fetched are left out. If that leaves no object at all, returns the last error.
    async fn contents(
        &self,
        bucket: &Arc<Bucket>,
        candidates: Vec<Candidate>,
        download: Download,
    ) -> Result<HashMap<NodeName, CachedObject>, SeedError> {
        let mut contents = HashMap::new();
        let mut missing = Vec::new();
        for candidate in candidates {
            match self.cache.lock().get(&candidate.node) {
                Some(cached) if cached.is_usable_for(&candidate, download) => {
                    contents.insert(candidate.node, cached.clone());
                }
                _ => missing.push(candidate),
            }
        }

        let mut failure = None;
        for batch in missing.chunks(FETCHES_MAX) {
            for (Candidate { node, etag }, fetched) in self.fetch_all(bucket, batch).await {
                match fetched {
                    Ok(Some(object)) => {
                        contents.insert(node, CachedObject { etag, object });
                    }
                    Ok(None) => {}
                    Err(error) => failure = Some(error),
                }
            }

            // Each further batch would probably wait for its timeout too.
            if failure.as_ref().is_some_and(|failure| failure.kind == SeedErrorKind::Slow) {
                break;
            }
        }

        match failure {
            Some(failure) if contents.is_empty() => Err(failure),
            _ => Ok(contents),
        }
    }

    /// Fetches all objects of `batch` concurrently.
    async fn fetch_all(&self, bucket: &Arc<Bucket>, batch: &[Candidate]) -> Vec<(Candidate, FetchResult)> {
        let mut fetches = JoinSet::new();
        for candidate in batch.iter().cloned() {
            let bucket = Arc::clone(bucket);
            let key = self.key(Collection::Seeds, &candidate.node);
            fetches.spawn(async move {
                let fetched = fetch(&bucket, key, &candidate.node).await;
                (candidate, fetched)
            });
        }

        fetches.join_all().await
    }

    /// Returns the bucket with its client, and creates the client if there is none.
    async fn bucket(&self) -> Result<Arc<Bucket>, SeedError> {
        let built = self.bucket.lock().clone();
        match built {
            Some(bucket) => Ok(bucket),
            None => {
                let bucket = Arc::new(Bucket::open(&self.url).await?);
                Ok(Arc::clone(self.bucket.lock().insert(bucket)))
            }
        }
    }

    /// Returns `result` unchanged. Drops the client after an error that a new one may not have.
    fn check_client<T>(&self, result: Result<T, SeedError>) -> Result<T, SeedError> {
        result.inspect_err(|error| {
            let lacks_credentials = matches!(error.kind, SeedErrorKind::Forbidden | SeedErrorKind::NoCredentials);
            if lacks_credentials || error.is_unresponsive() {
                *self.bucket.lock() = None;
            }
        })
    }
}

/// Downloads and parses the seed object of `node`.
async fn fetch(bucket: &Bucket, key: String, node: &NodeName) -> FetchResult {
    let bytes = bucket.get(key, OBJECT_BYTES_MAX).await?;
    Ok(bytes.map(|bytes| SeedObject::read(node, &bytes)))
}
