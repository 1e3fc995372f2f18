//! An S3 bucket as a seed store, at Amazon or at a compatible service.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::profile::ProfileFileCredentialsProvider;
use aws_config::provider_config::ProviderConfig;
use aws_config::{BehaviorVersion, Region, imds};
use aws_sdk_s3::Client;
use aws_sdk_s3::config::retry::RetryConfig;
use aws_sdk_s3::config::timeout::TimeoutConfig;
use aws_sdk_s3::config::{
    RequestChecksumCalculation, ResponseChecksumValidation, SharedCredentialsProvider, SharedHttpClient,
    StalledStreamProtectionConfig,
};
use aws_sdk_s3::error::{DisplayErrorContext, ProvideErrorMetadata, SdkError};
use aws_sdk_s3::primitives::ByteStream;
use aws_sdk_s3::types::Object;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{Provider, TlsContext, TrustStore};
use parking_lot::Mutex;
use scrimp_model::Failure;
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_model::redact;
use scrimp_sys::http_client;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::url::S3Url;
use super::{
    COLLECTED_BYTES_MAX, Collection, Content, FetchResult, InvalidObject, ListedObject, Listing, OBJECT_BYTES_MAX,
    OBJECTS_MAX, RETRY_HINT, SeedError, SeedErrorKind, SeedObject, file_name_of, node_of,
};

/// Maximum number of pages in one listing. A page has up to 1,000 keys; a seeds prefix normally has fewer than ten.
const PAGES_MAX: usize = 4;

/// Maximum number of objects that are fetched at the same time.
const FETCHES_MAX: usize = 8;

/// Timeout for connecting to the S3 service.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for one attempt of an operation. The client makes at most two.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for getting credentials from the EC2 instance metadata service.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for one operation with all its attempts.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length of the store's own message in an error, in characters.
const MESSAGE_CHARS_MAX: usize = 200;

/// The seed objects of one cluster in an S3 bucket.
#[derive(Debug)]
pub(super) struct S3Store {
    location: Location,
    /// The client, created at the first use.
    ///
    /// It is created again after the store has refused the credentials. The SDK reads credentials only once, but a
    /// running node must notice when an administrator corrects the credentials file.
    bucket: Mutex<Option<Arc<Bucket>>>,
    /// The objects of the last listing. An object whose ETag has not changed is not fetched again.
    cache: Mutex<HashMap<NodeName, CachedObject>>,
}

#[derive(Debug, Clone)]
struct CachedObject {
    etag: String,
    object: Content,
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
        let parts = [url.prefix.as_str(), "clusters", cluster.as_str(), "seeds", ""];
        let directory = parts.into_iter().skip_while(|part| part.is_empty()).collect::<Vec<_>>().join("/");
        Self { location: Location { url, directory }, bucket: Mutex::default(), cache: Mutex::default() }
    }

    pub(super) async fn list(&self) -> Result<Listing, SeedError> {
        let bucket = self.bucket().await?;
        let mut listing = Listing::default();
        let mut candidates = Vec::new();
        let mut write_times: HashMap<NodeName, SystemTime> = HashMap::new();

        for object in self.check_credentials(bucket.keys(&self.location.directory).await)? {
            let key = object.key.unwrap_or_default();
            let name = key.strip_prefix(&self.location.directory).unwrap_or_default();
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
        let objects = self.contents(&bucket, candidates).await?;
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
        let fetched = self.bucket().await?.fetch(node).await;
        self.check_credentials(fetched)
    }

    pub(super) async fn read_from(
        &self,
        collection: Collection,
        node: &NodeName,
    ) -> Result<Option<Vec<u8>>, SeedError> {
        self.check_credentials(self.bucket().await?.get(self.key(collection, node), COLLECTED_BYTES_MAX).await)
    }

    /// Returns the write time and the name of each object in a collection, newest first.
    pub(super) async fn list_collection(
        &self,
        collection: Collection,
    ) -> Result<Vec<(SystemTime, NodeName)>, SeedError> {
        let directory = self.location.directory_of(collection);
        let objects = self.check_credentials(self.bucket().await?.keys(&directory).await)?;

        let entry = |object: Object| {
            let written = object.last_modified.and_then(|time| time.try_into().ok()).unwrap_or_else(SystemTime::now);
            Some((written, node_of(object.key?.strip_prefix(&directory)?)?))
        };
        Ok(objects.into_iter().filter_map(entry).collect())
    }

    fn key(&self, collection: Collection, node: &NodeName) -> String {
        format!("{}{}", self.location.directory_of(collection), file_name_of(node))
    }

    pub(super) async fn write_to(
        &self,
        collection: Collection,
        node: &NodeName,
        bytes: Vec<u8>,
    ) -> Result<(), SeedError> {
        let written = self.bucket().await?.put(self.key(collection, node), bytes).await;
        self.check_credentials(written)
    }

    pub(super) async fn remove(&self, collection: Collection, node: &NodeName) -> Result<(), SeedError> {
        let removed = self.bucket().await?.remove(self.key(collection, node)).await;
        self.check_credentials(removed)
    }

    /// Returns the content of the `candidates`, from the cache where the ETag matches. Objects that cannot be fetched
    /// are left out. If that leaves no object at all, returns the last error.
    async fn contents(
        &self,
        bucket: &Arc<Bucket>,
        candidates: Vec<Candidate>,
    ) -> Result<HashMap<NodeName, CachedObject>, SeedError> {
        let mut contents = HashMap::new();
        let mut missing = Vec::new();
        for candidate in candidates {
            match self.cache.lock().get(&candidate.node) {
                Some(cached) if !candidate.etag.is_empty() && cached.etag == candidate.etag => {
                    contents.insert(candidate.node, cached.clone());
                }
                _ => missing.push(candidate),
            }
        }

        let mut failure = None;
        for batch in missing.chunks(FETCHES_MAX) {
            for (Candidate { node, etag }, fetched) in fetch_all(bucket, batch).await {
                match fetched {
                    Ok(Some(object)) => {
                        contents.insert(node, CachedObject { etag, object });
                    }
                    Ok(None) => {}
                    Err(error) => failure = Some(error),
                }
            }
        }

        match failure {
            Some(failure) if contents.is_empty() => Err(failure),
            _ => Ok(contents),
        }
    }

    /// Returns the bucket with its client, and creates the client if there is none.
    async fn bucket(&self) -> Result<Arc<Bucket>, SeedError> {
        let built = self.bucket.lock().clone();
        match built {
            Some(bucket) => Ok(bucket),
            None => {
                let bucket = Arc::new(Bucket::open(self.location.clone()).await?);
                Ok(Arc::clone(self.bucket.lock().insert(bucket)))
            }
        }
    }

    /// Returns `result` unchanged. If the credentials were missing or refused, drops the client, so that the next use
    /// reads them again.
    fn check_credentials<T>(&self, result: Result<T, SeedError>) -> Result<T, SeedError> {
        result.inspect_err(|error| {
            if matches!(error.kind, SeedErrorKind::Forbidden | SeedErrorKind::NoCredentials) {
                *self.bucket.lock() = None;
            }
        })
    }
}

/// Fetches all objects of `batch` concurrently.
async fn fetch_all(bucket: &Arc<Bucket>, batch: &[Candidate]) -> Vec<(Candidate, FetchResult)> {
    let mut fetches = JoinSet::new();
    for candidate in batch.iter().cloned() {
        let bucket = Arc::clone(bucket);
        fetches.spawn(async move {
            let fetched = bucket.fetch(&candidate.node).await;
            (candidate, fetched)
        });
    }

    fetches.join_all().await
}

/// The bucket and the key prefix in it.
#[derive(Debug, Clone)]
struct Location {
    url: S3Url,
    /// The common prefix of all keys, with a slash at its end: `PREFIX/clusters/CLUSTER/seeds/`.
    directory: String,
}

/// An S3 bucket and key prefix, with the client that accesses it.
#[derive(Debug)]
struct Bucket {
    location: Location,
    client: Client,
}

impl Bucket {
    /// Creates the client from the URL's settings and the AWS configuration. This does not contact the store.
    async fn open(mut location: Location) -> Result<Self, SeedError> {
        let url = &location.url;
        let http = http_client(url.endpoint.as_deref());
        let mut loader = aws_config::defaults(BehaviorVersion::latest())
            .no_credentials()
            .http_client(http.clone())
            .timeout_config(timeouts())
            .retry_config(RetryConfig::standard().with_max_attempts(2).with_initial_backoff(Duration::from_millis(200)))
            // Stall detection is not needed: objects are small, and `get` has its own timeout for reading the body.
            .stalled_stream_protection(StalledStreamProtectionConfig::disabled());
        if let Some(profile) = &url.profile {
            loader = loader.profile_name(profile);
        }

        // With a custom S3 endpoint the region hardly matters, so use a default. Without a region, the SDK would look
        // it up in the EC2 instance metadata, which can take seconds.
        let default_region = |url: &S3Url| url.endpoint.is_some().then(|| Region::from_static(COMPATIBLE_REGION));
        if let Some(region) = url.region.clone().map(Region::new).or_else(|| default_region(url)) {
            loader = loader.region(region);
        }
        let shared = loader.load().await;

        // The endpoint can also come from AWS_ENDPOINT_URL or from `endpoint_url` in the AWS profile.
        location.url.endpoint = location.url.endpoint.or_else(|| shared.endpoint_url().map(str::to_owned));
        let url = &location.url;
        let Some(region) = shared.region().cloned().or_else(|| default_region(url)) else {
            let problem = Failure::new(
                "was not contacted: the bucket's region is unknown",
                "add ?region=REGION to the seed's address, or ?endpoint=http://HOST:PORT for a store that is not Amazon's",
            );
            return Err(location.error(SeedErrorKind::Settings, problem));
        };

        let mut config = aws_sdk_s3::config::Builder::from(&shared)
            .region(region.clone())
            .credentials_provider(credentials(url, region, http).await)
            .disable_s3_express_session_auth(true)
            // Older compatible stores refuse the checksums that the SDK sends by default.
            .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
            .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
            // Compatible stores seldom have a host name for each bucket, so use path-style addressing.
            .force_path_style(url.endpoint.is_some());
        // Set the endpoint only if there is one. `set_endpoint_url(None)` would remove an endpoint that the SDK has
        // read from AWS_ENDPOINT_URL_S3.
        if let Some(endpoint) = &url.endpoint {
            config = config.endpoint_url(endpoint);
        }

        Ok(Self { client: Client::from_conf(config.build()), location })
    }

    fn key(&self, node: &NodeName) -> String {
        format!("{}{}", self.location.directory, file_name_of(node))
    }

    /// Lists the keys below a prefix, most recently written first.
    async fn keys(&self, directory: &str) -> Result<Vec<Object>, SeedError> {
        let mut keys = Vec::new();
        let mut next = None;
        for _ in 0..PAGES_MAX {
            let page = self.client.list_objects_v2().bucket(&self.location.url.bucket).prefix(directory);
            let page = page.set_continuation_token(next.take()).send().await;
            let page = page.map_err(|error| self.location.explain("list", &error))?;

            keys.extend(page.contents.unwrap_or_default());
            next = page.next_continuation_token;
            if next.is_none() {
                break;
            }
        }

        let written = |object: &Object| object.last_modified.map(|time| (time.secs(), time.subsec_nanos()));
        keys.sort_by_key(|object| Reverse(written(object)));
        Ok(keys)
    }

    async fn fetch(&self, node: &NodeName) -> FetchResult {
        let bytes = self.get(self.key(node), OBJECT_BYTES_MAX).await?;
        Ok(bytes.map(|bytes| SeedObject::read(node, &bytes)))
    }

    /// Reads an object, up to a little more than `bytes_max`. Returns `None` if it does not exist.
    async fn get(&self, key: String, bytes_max: usize) -> Result<Option<Vec<u8>>, SeedError> {
        let request = self.client.get_object().bucket(&self.location.url.bucket).key(key);
        let response = match request.send().await {
            Ok(response) => response,
            Err(error) if error.code() == Some("NoSuchKey") => return Ok(None),
            Err(error) => return Err(self.location.explain("read", &error)),
        };

        match timeout(OPERATION_TIMEOUT, read_body(response.body, bytes_max)).await {
            Ok(Ok(bytes)) => Ok(Some(bytes)),
            Ok(Err(error)) => {
                let problem =
                    Failure::new(format!("closed the connection in the middle of a response: {error}"), RETRY_HINT);
                Err(self.location.error(SeedErrorKind::Failing, problem))
            }
            Err(_) => Err(SeedError::slow(OPERATION_TIMEOUT)),
        }
    }

    async fn put(&self, key: String, bytes: Vec<u8>) -> Result<(), SeedError> {
        let write = self.client.put_object().bucket(&self.location.url.bucket).key(key);
        let write = write.content_type("application/json").body(ByteStream::from(bytes));
        write.send().await.map(drop).map_err(|error| self.location.explain("write", &error))
    }

    async fn remove(&self, key: String) -> Result<(), SeedError> {
        let removal = self.client.delete_object().bucket(&self.location.url.bucket).key(key);
        match removal.send().await {
            Err(error) if error.code() != Some("NoSuchKey") => Err(self.location.explain("remove", &error)),
            _ => Ok(()),
        }
    }
}

/// The default region for signing requests to an S3-compatible store. Such stores accept Amazon's original region.
const COMPATIBLE_REGION: &str = "us-east-1";

/// Creates the HTTP client. It loads this machine's root certificates unless the endpoint is plain `http://`.
fn http_client(endpoint: Option<&str>) -> SharedHttpClient {
    let is_plain = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
    let provider = Provider::Rustls(CryptoMode::AwsLc);
    let client = aws_smithy_http_client::Builder::new().tls_provider(provider);
    let trust = TlsContext::builder().with_trust_store(TrustStore::empty().with_native_roots(!is_plain)).build();
    match trust {
        Ok(trust) => client.tls_context(trust).build_https(),
        Err(_) => client.build_https(),
    }
}

fn timeouts() -> TimeoutConfig {
    TimeoutConfig::builder()
        .connect_timeout(CONNECT_TIMEOUT)
        .operation_attempt_timeout(ATTEMPT_TIMEOUT)
        .operation_timeout(OPERATION_TIMEOUT)
        .build()
}

/// Returns credentials from the file in the seed URL, or else from the default AWS credential chain: environment, AWS
/// profile, container role, instance role.
async fn credentials(url: &S3Url, region: Region, http: SharedHttpClient) -> SharedCredentialsProvider {
    let settings = ProviderConfig::without_region().with_http_client(http);
    if let Some(file) = &url.credentials {
        let profile = url.profile.as_deref().unwrap_or("default");
        return SharedCredentialsProvider::new(credentials_file(file, profile, &settings));
    }

    // Outside of Amazon's network the metadata service never responds. Give it a short timeout, so that the search for
    // credentials finishes within `OPERATION_TIMEOUT`.
    let metadata =
        imds::Client::builder().configure(&settings).max_attempts(2).operation_timeout(METADATA_TIMEOUT).build();

    let mut chain = DefaultCredentialsChain::builder().configure(settings).region(region).imds_client(metadata);
    if let Some(profile) = &url.profile {
        chain = chain.profile_name(profile);
    }
    SharedCredentialsProvider::new(chain.build().await)
}

// `ProfileFiles` and `ProfileFileKind` are deprecated because they have moved to another crate. That crate would be a
// new direct dependency for only these two names.
#[allow(deprecated)]
fn credentials_file(file: &Path, profile: &str, settings: &ProviderConfig) -> ProfileFileCredentialsProvider {
    use aws_config::profile::profile_file::{ProfileFileKind, ProfileFiles};
    let files = ProfileFiles::builder().with_file(ProfileFileKind::Credentials, file).build();
    ProfileFileCredentialsProvider::builder().configure(settings).profile_files(files).profile_name(profile).build()
}

/// Reads `body` to its end, or until more than `bytes_max` bytes have arrived.
async fn read_body(mut body: ByteStream, bytes_max: usize) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some(chunk) = body.next().await {
        bytes.extend_from_slice(&chunk.map_err(|error| error.to_string())?);
        if bytes.len() > bytes_max {
            break;
        }
    }

    Ok(bytes)
}

impl Location {
    /// Returns the key prefix of a collection.
    fn directory_of(&self, collection: Collection) -> String {
        self.directory.strip_suffix("seeds/").unwrap_or(&self.directory).to_owned() + collection.directory() + "/"
    }

    /// Turns an error of the SDK into one that tells an administrator what to do. `operation` is a verb such as "read".
    fn explain<E>(&self, operation: &str, error: &SdkError<E>) -> SeedError
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        match error {
            SdkError::ServiceError(response) if !response.raw().status().is_success() => {
                self.explain_response(operation, error)
            }
            SdkError::ServiceError(_) | SdkError::ResponseError(_) => {
                self.error(SeedErrorKind::Settings, Failure::new(NOT_S3, CHECK_ENDPOINT))
            }
            _ => self.explain_no_response(operation, error),
        }
    }

    /// Explains an error status in the store's response.
    fn explain_response<E: ProvideErrorMetadata>(&self, operation: &str, error: &SdkError<E>) -> SeedError {
        let response = error.raw_response();
        let status = response.map_or(0, |response| response.status().as_u16());

        // Shorten the store's message, so that it cannot push the suggested fix beyond the length limit of the error.
        let message = crate::printable(error.message().unwrap_or("no reason given"), MESSAGE_CHARS_MAX);
        let details = format!("{} ({status}: {message})", error.code().unwrap_or("error"));
        let bucket = &self.url.bucket;

        match (error.code().unwrap_or_default(), status) {
            ("NoSuchBucket", _) => self.error(
                SeedErrorKind::Missing,
                Failure::new(format!("has no bucket {bucket}: {details}"), "create it, or correct the seed's address"),
            ),
            ("RequestTimeTooSkewed" | "RequestExpired" | "RequestInTheFuture", _) => self.error(
                SeedErrorKind::Clock,
                Failure::new(format!("finds this machine's clock wrong: {details}"), "set the clock, and start NTP"),
            ),
            (
                "InvalidAccessKeyId"
                | "SignatureDoesNotMatch"
                | "InvalidToken"
                | "ExpiredToken"
                | "TokenRefreshRequired",
                _,
            ) => self.error(SeedErrorKind::Forbidden, self.invalid_credentials(&details)),
            ("AuthorizationHeaderMalformed" | "PermanentRedirect" | "IllegalLocationConstraintException", _)
            | (_, 301) => {
                let region = response.and_then(|response| response.headers().get("x-amz-bucket-region"));
                // The header is untrusted and becomes part of the suggested fix, so accept only a plain name.
                let region = region.filter(|region| region.parse::<NodeName>().is_ok()).unwrap_or("REGION");
                let problem = Failure::new(
                    format!("has the bucket in another region: {details}"),
                    format!("add ?region={region} to the seed's address"),
                );
                self.error(SeedErrorKind::Settings, problem)
            }
            (_, 401 | 403) => self.error(SeedErrorKind::Forbidden, self.missing_permission(operation, &details)),
            // A real S3 service always sends a message with an error, so this response comes from another kind of
            // server.
            ("" | "NotFound", 400..=499) if error.message().is_none() => {
                self.error(SeedErrorKind::Settings, Failure::new(format!("{NOT_S3}: {details}"), CHECK_ENDPOINT))
            }
            _ => self
                .error(SeedErrorKind::Failing, Failure::new(format!("failed to {operation}: {details}"), RETRY_HINT)),
        }
    }

    fn missing_permission(&self, operation: &str, details: &str) -> Failure {
        let S3Url { bucket, prefix, .. } = &self.url;
        let directory = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        let hint = match operation {
            "read" => " (without s3:ListBucket, S3 also refuses to read an object that does not exist)",
            _ => "",
        };
        Failure::new(
            format!("refused to {operation}{hint}: {details}"),
            format!(
                "allow this machine s3:ListBucket on arn:aws:s3:::{bucket} and s3:GetObject (for a balancer also s3:PutObject and s3:DeleteObject) on arn:aws:s3:::{bucket}/{directory}clusters/*"
            ),
        )
    }

    fn invalid_credentials(&self, details: &str) -> Failure {
        let source = match &self.url.credentials {
            Some(file) => format!("in {}", file.display()),
            None => "of this machine (from the environment, the AWS profile or the role)".to_owned(),
        };
        let endpoint = match self.url.endpoint {
            Some(_) => "",
            None => ", or add ?endpoint=http://HOST:PORT to the seed's address if they are for another store",
        };
        Failure::new(format!("refused the credentials {source}: {details}"), format!("replace them{endpoint}"))
    }

    /// Explains an error without a response: there were no credentials, or the store was not reached or too slow.
    fn explain_no_response<E: Error + 'static>(&self, operation: &str, error: &SdkError<E>) -> SeedError {
        let chain = DisplayErrorContext(error).to_string().to_ascii_lowercase();
        let cause = http_client::root_cause(error);
        if chain.contains("credentials") || chain.contains("no identity") {
            return self.error(SeedErrorKind::NoCredentials, self.no_credentials(&cause));
        }

        let is_timeout = matches!(error, SdkError::TimeoutError(_))
            || matches!(error, SdkError::DispatchFailure(failure) if failure.is_timeout());
        if is_timeout && !chain.contains("connect") {
            let problem = Failure::new(format!("took too long to {operation}: {cause}"), RETRY_HINT);
            return self.error(SeedErrorKind::Slow, problem);
        }

        let problem = Failure::new(format!("cannot be reached: {cause}"), connection_hint(&chain));
        self.error(SeedErrorKind::Unreachable, problem)
    }

    fn no_credentials(&self, cause: &str) -> Failure {
        if let Some(file) = &self.url.credentials {
            let file = file.display();
            let profile = self.url.profile.as_deref().unwrap_or("default");
            return Failure::new(
                format!("was not contacted: no credentials in {file} (credentials= in the seed's address): {cause}"),
                format!(
                    "check that {file} exists, is readable for scrimp, and has aws_access_key_id and aws_secret_access_key below [{profile}]"
                ),
            );
        }

        // Omit the cause if the whole credential chain failed: the SDK then lists every source that it tried, which is
        // too long to be useful.
        let is_long = cause.contains("no credentials found in chain");
        let cause = if is_long { String::new() } else { format!(": {cause}") };
        let profile = self.url.profile.as_ref().map_or_default(|profile| format!(" {profile}"));
        Failure::new(
            format!(
                "was not contacted: no credentials were found in the environment, the AWS profile{profile} or this machine's role{cause}"
            ),
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, give this machine a role, or add ?credentials=/etc/scrimp/s3.credentials to the seed's address",
        )
    }

    fn error(&self, kind: SeedErrorKind, problem: impl Into<Failure>) -> SeedError {
        // Redact the endpoint: it may come from AWS_ENDPOINT_URL, which is not validated and may contain a password.
        let store = redact::url(self.url.endpoint.as_deref().unwrap_or("Amazon's S3"));
        SeedError::new(kind, problem.into().reword(|problem| format!("{store} {problem}")))
    }
}

const NOT_S3: &str = "sent a response that does not come from an S3 service";
const CHECK_ENDPOINT: &str = "check the endpoint and any proxy in front of it";

/// Suggests a fix for a store that cannot be reached, based on keywords in the SDK's lower-case error `messages`.
fn connection_hint(messages: &str) -> &'static str {
    if messages.contains("invalidcontenttype") {
        "write endpoint=http://…, because the server does not use TLS"
    } else if messages.contains("certificate") {
        "check this machine's clock and its ca-certificates package, because the server's certificate is not trusted"
    } else if messages.contains("invalid http") || messages.contains("unexpected message") {
        "check the port, or write endpoint=https://…, because the server does not use plain HTTP"
    } else {
        "check the endpoint, this machine's DNS and the network"
    }
}
