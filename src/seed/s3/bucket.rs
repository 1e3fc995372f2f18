//! The S3 client of one bucket: its endpoint, its credentials and its requests.

use std::cmp::Reverse;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::provider_config::ProviderConfig;
use aws_config::{BehaviorVersion, Region, SdkConfig, imds};
use aws_sdk_s3::Client;
use aws_sdk_s3::config::retry::RetryConfig;
use aws_sdk_s3::config::timeout::TimeoutConfig;
use aws_sdk_s3::config::{
    RequestChecksumCalculation, ResponseChecksumValidation, SharedCredentialsProvider, SharedHttpClient,
    StalledStreamProtectionConfig,
};
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_s3::primitives::ByteStream;
use aws_sdk_s3::types::Object;
use aws_types::service_config::ServiceConfigKey;
use scrimp_model::Failure;
use scrimp_sys::http_client;
use scrimp_sys::tls_client::Trust;

use super::credentials_file;
use super::errors::Location;
use super::link::Link;
use crate::{RETRY_FIX, S3Url, SeedError, SeedErrorKind};

/// Maximum number of pages in one listing. A page has up to 1,000 keys; a seeds prefix normally has fewer than ten.
const PAGES_MAX: usize = 4;

/// Timeout for getting credentials from the EC2 instance metadata service.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

/// The default region for signing requests to an S3-compatible store. Most accept Amazon's original region.
const COMPATIBLE_REGION: &str = "us-east-1";

/// An S3 bucket, with the client that accesses it.
#[derive(Debug)]
pub(super) struct Bucket {
    location: Location,
    client: Client,
    link: Arc<Link>,
    /// Whether the client uses Amazon's dual-stack endpoint. `None` if the user has chosen the endpoint.
    is_dual_stack: Option<bool>,
}

impl Bucket {
    /// Creates the client from the URL's settings and the AWS configuration. This does not contact the store.
    pub(super) async fn open(url: &S3Url) -> Result<Self, SeedError> {
        let http = http_client::aws::client(&trust(url).await);
        let shared = load_config(url, http.clone()).await;

        // The endpoint can also come from AWS_ENDPOINT_URL or from `endpoint_url` in the AWS profile.
        let endpoint = url.endpoint.clone().or_else(|| shared.endpoint_url().map(str::to_owned));
        let location = Location { url: url.clone(), endpoint };
        let default_region = location.endpoint.is_some().then(|| Region::from_static(COMPATIBLE_REGION));
        let region = shared.region().cloned().or(default_region).ok_or_else(|| location.unknown_region())?;

        let link = Link::to(url);
        let is_endpoint_chosen =
            location.endpoint.is_some() || has_service_endpoint(&shared) || shared.use_dual_stack().is_some();
        let is_dual_stack = (!is_endpoint_chosen).then(|| link.is_dual_stack());
        let use_dual_stack = is_dual_stack.or_else(|| shared.use_dual_stack());

        // A profile that assumes a role calls STS, which must be reached in the same way as S3.
        let settings = ProviderConfig::without_region()
            .with_region(Some(region.clone()))
            .with_http_client(http)
            .with_use_dual_stack(use_dual_stack);

        let mut config = aws_sdk_s3::config::Builder::from(&shared)
            .region(region.clone())
            .credentials_provider(credentials(&location, region, settings).await?)
            .disable_s3_express_session_auth(true)
            // Older compatible stores refuse the checksums that the SDK sends by default.
            .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
            .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
            // Compatible stores seldom have a host name for each bucket, so use path-style addressing.
            .force_path_style(location.endpoint.is_some());
        config.set_use_dual_stack(use_dual_stack);

        // Set the endpoint only if there is one. `set_endpoint_url(None)` would remove an endpoint that the SDK has
        // read from AWS_ENDPOINT_URL_S3.
        if let Some(endpoint) = &location.endpoint {
            config = config.endpoint_url(endpoint);
        }

        Ok(Self { client: Client::from_conf(config.build()), location, link, is_dual_stack })
    }

    /// Lists the keys below a prefix, most recently written first.
    pub(super) async fn keys(&self, directory: &str) -> Result<Vec<Object>, SeedError> {
        let (mut keys, _) = self.list(directory, PAGES_MAX, Some).await?;
        let written = |object: &Object| object.last_modified.map(|time| (time.secs(), time.subsec_nanos()));
        keys.sort_by_key(|object| Reverse(written(object)));
        Ok(keys)
    }

    /// Returns what `entry` makes of each key with a prefix, and whether the listing has ended within `pages_max`.
    pub(super) async fn list<T>(
        &self,
        prefix: &str,
        pages_max: usize,
        entry: impl Fn(Object) -> Option<T>,
    ) -> Result<(Vec<T>, bool), SeedError> {
        let mut keys = Vec::new();
        let mut next = None;
        for _ in 0..pages_max {
            let request = self.client.list_objects_v2().bucket(&self.location.url.bucket).prefix(prefix);
            let request = request.set_continuation_token(next.take());
            let page = self.run("list", 0, request.send()).await?.map_err(|error| self.explain("list", &error))?;

            keys.extend(page.contents.into_iter().flatten().filter_map(&entry));
            next = page.next_continuation_token;
            if next.is_none() {
                break;
            }
        }

        Ok((keys, next.is_none()))
    }

    /// Reads an object, up to a little more than `bytes_max`. Returns `None` if it does not exist.
    pub(super) async fn get(&self, key: String, bytes_max: usize) -> Result<Option<Vec<u8>>, SeedError> {
        let request = self.client.get_object().bucket(&self.location.url.bucket).key(key);
        let response = match self.run("read", 0, request.send()).await? {
            Ok(response) => response,
            Err(error) if error.code() == Some("NoSuchKey") => return Ok(None),
            Err(error) => return Err(self.explain("read", &error)),
        };

        let length = response.content_length.and_then(|length| usize::try_from(length).ok());
        let length = length.map_or(bytes_max, |length| length.min(bytes_max));
        let body = self.run("read", length, read_body(response.body, length, bytes_max)).await?;
        body.map(Some).map_err(|error| {
            let problem = format!("closed the connection in the middle of a response: {error}");
            self.location.error(SeedErrorKind::Failing, Failure::new(problem, RETRY_FIX))
        })
    }

    pub(super) async fn put(&self, key: String, content_type: &str, bytes: Vec<u8>) -> Result<(), SeedError> {
        let length = bytes.len();
        let request = self.client.put_object().bucket(&self.location.url.bucket).key(key);
        let request = request.content_type(content_type).body(ByteStream::from(bytes));
        self.run("write", length, request.send()).await?.map(drop).map_err(|error| self.explain("write", &error))
    }

    pub(super) async fn remove(&self, key: String) -> Result<(), SeedError> {
        let request = self.client.delete_object().bucket(&self.location.url.bucket).key(key);
        match self.run("remove", 0, request.send()).await? {
            Err(error) if error.code() != Some("NoSuchKey") => Err(self.explain("remove", &error)),
            _ => Ok(()),
        }
    }

    /// Runs a request that transfers a body of `bytes`. Fails only if it times out.
    async fn run<F: Future>(&self, operation: &str, bytes: usize, request: F) -> Result<F::Output, SeedError> {
        let outcome = self.link.run(bytes, Box::pin(request)).await;
        outcome.map_err(|limit| self.record(self.location.timed_out(operation, limit)))
    }

    fn explain<E: ProvideErrorMetadata + Error + 'static>(&self, operation: &str, error: &SdkError<E>) -> SeedError {
        self.record(self.location.explain(operation, error))
    }

    /// Tells the link if `error` shows that one of Amazon's endpoints does not respond. Returns `error`.
    fn record(&self, error: SeedError) -> SeedError {
        if let Some(is_dual_stack) = self.is_dual_stack
            && error.is_unresponsive()
        {
            self.link.record_failure(is_dual_stack);
        }
        error
    }
}

/// Loads this machine's root certificates, unless the endpoint is plain `http://`.
async fn trust(url: &S3Url) -> Trust {
    let is_plain = url.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
    if is_plain { Trust::default() } else { tokio::task::spawn_blocking(Trust::system).await.unwrap_or_default() }
}

/// Loads the AWS configuration from the environment and the profile. The settings in `url` take precedence.
async fn load_config(url: &S3Url, http: SharedHttpClient) -> SdkConfig {
    let mut loader = aws_config::defaults(BehaviorVersion::latest())
        .no_credentials()
        .http_client(http)
        .retry_config(RetryConfig::standard().with_max_attempts(2).with_initial_backoff(Duration::from_millis(200)))
        // The `Link` has the timeouts, because they adapt to the store.
        .timeout_config(TimeoutConfig::disabled())
        .stalled_stream_protection(StalledStreamProtectionConfig::disabled());
    if let Some(profile) = &url.profile {
        loader = loader.profile_name(profile);
    }

    // With a custom S3 endpoint the region hardly matters, so use a default. Without a region, the SDK would look it up
    // in the EC2 instance metadata, which can take seconds.
    let default_region = url.endpoint.is_some().then(|| Region::from_static(COMPATIBLE_REGION));
    if let Some(region) = url.region.clone().map(Region::new).or(default_region) {
        loader = loader.region(region);
    }
    loader.load().await
}

/// Returns whether `AWS_ENDPOINT_URL_S3` or the `services` section of the AWS profile sets an endpoint.
fn has_service_endpoint(config: &SdkConfig) -> bool {
    let key = ServiceConfigKey::builder().service_id("S3").env("AWS_ENDPOINT_URL").profile("endpoint_url").build();
    let (Some(services), Ok(key)) = (config.service_config(), key) else { return false };
    services.load_config(key).is_some()
}

/// Returns credentials from the file in the seed URL, or else from the default AWS credential chain: environment, AWS
/// profile, container role, instance role.
async fn credentials(
    location: &Location,
    region: Region,
    settings: ProviderConfig,
) -> Result<SharedCredentialsProvider, SeedError> {
    let url = &location.url;
    if let Some(file) = &url.credentials {
        let provider = credentials_file::provider(file, url.profile.as_deref().unwrap_or("default"), &settings).await;
        let provider = provider.map_err(|problem| location.error(SeedErrorKind::NoCredentials, problem))?;
        return Ok(SharedCredentialsProvider::new(provider));
    }

    // Outside of Amazon's network the metadata service never responds. Give it a short timeout, so that the search for
    // credentials finishes before the request times out.
    let metadata =
        imds::Client::builder().configure(&settings).max_attempts(2).operation_timeout(METADATA_TIMEOUT).build();

    let mut chain = DefaultCredentialsChain::builder().configure(settings).region(region).imds_client(metadata);
    if let Some(profile) = &url.profile {
        chain = chain.profile_name(profile);
    }
    Ok(SharedCredentialsProvider::new(chain.build().await))
}

/// Reads `body` to its end, or until more than `bytes_max` bytes have arrived. `length` is the expected size.
async fn read_body(mut body: ByteStream, length: usize, bytes_max: usize) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(length);
    while let Some(chunk) = body.next().await {
        bytes.extend_from_slice(&chunk.map_err(|error| error.to_string())?);
        if bytes.len() > bytes_max {
            break;
        }
    }

    Ok(bytes)
}
