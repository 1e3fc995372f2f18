//! Signs requests to AWS (SigV4) with the credentials of the machine's role.

use std::time::{Duration, SystemTime};

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::provider_config::ProviderConfig;
use aws_config::{BehaviorVersion, Region};
use aws_credential_types::Credentials;
use aws_credential_types::provider::SharedCredentialsProvider;
use aws_sigv4::http_request::{SignableBody, SignableRequest, SigningParams, SigningSettings, sign};
use aws_sigv4::sign::v4;
use bytes::Bytes;
use http::Request;
use parking_lot::Mutex;
use scrimp_sys::http_client;
use scrimp_sys::tls_client::Trust;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::api::quote;
use crate::{ErrorKind, ProviderError};

/// Timeout for finding the region or the credentials. Outside of AWS, the lookup would hang, because no instance
/// metadata service responds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Signs requests with the default credential chain of AWS: environment, AWS profile, container role, instance role.
#[derive(Debug, Default)]
pub(crate) struct Signer {
    chain: OnceCell<SharedCredentialsProvider>,
    /// The result of the last successful lookup.
    last: Mutex<Option<Credentials>>,
}

impl Signer {
    /// Returns the current credentials. Call this for each request, because the credentials of a role expire.
    ///
    /// If the lookup fails or takes 3 s, returns the last credentials, so that an outage of the instance metadata
    /// service does not stop a failover. It returns expired ones too, because AWS extends their life during such an
    /// outage.
    ///
    /// # Errors
    /// If no lookup has ever found credentials.
    pub(crate) async fn credentials(&self, region: &str) -> Result<Credentials, ProviderError> {
        use aws_credential_types::provider::ProvideCredentials as _;

        let build = || async {
            let http = http_client::aws::client(&Trust::system());
            let settings = ProviderConfig::without_region().with_http_client(http);
            let builder = DefaultCredentialsChain::builder().configure(settings).region(Region::new(region.to_owned()));
            SharedCredentialsProvider::new(builder.build().await)
        };
        let lookup = async { self.chain.get_or_init(build).await.provide_credentials().await };

        if let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup).await {
            *self.last.lock() = Some(found);
        }

        // The SDK's errors are not shown, because they may quote a file with credentials.
        self.last.lock().clone().ok_or_else(|| {
            ProviderError::new(ErrorKind::Refused, "this machine has no credentials for AWS")
                .with_fix("give the instance an IAM role, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
        })
    }

    /// Signs a request for `service`, such as `ec2`. Returns the credentials that it used, so that the caller can
    /// redact them from error messages in the response.
    ///
    /// # Errors
    /// If there are no usable credentials.
    pub(crate) async fn sign(
        &self,
        request: &mut Request<Bytes>,
        service: &str,
        region: &str,
    ) -> Result<Credentials, ProviderError> {
        let credentials = self.credentials(region).await?;
        add_signature(request, &credentials, service, region, SystemTime::now()).ok_or_else(|| {
            ProviderError::new(ErrorKind::Refused, "the credentials for AWS are malformed")
                .with_fix("check AWS_ACCESS_KEY_ID, AWS_SESSION_TOKEN and the AWS profile")
        })?;
        Ok(credentials)
    }
}

/// Quotes the body of a response without the secrets of `credentials`. An authentication error may repeat the signed
/// request, which has the session token.
pub(crate) fn quote_response(body: &[u8], credentials: &Credentials) -> String {
    quote(body, &[credentials.secret_access_key(), credentials.session_token().unwrap_or_default()])
}

/// Returns the region and the endpoint URL from the environment, the AWS profile or the instance metadata. Each is
/// `None` if it is not set, or if the lookup times out.
pub(crate) async fn region_and_endpoint() -> (Option<String>, Option<String>) {
    let http = http_client::aws::client(&Trust::system());
    let load = aws_config::defaults(BehaviorVersion::latest()).no_credentials().http_client(http).load();
    let Ok(config) = timeout(LOOKUP_TIMEOUT, Box::pin(load)).await else { return (None, None) };

    (config.region().map(ToString::to_string), config.endpoint_url().map(str::to_owned))
}

/// Adds the SigV4 headers to `request`. Returns `None` if signing fails, for example because the credentials have
/// characters that are invalid in a header.
fn add_signature(
    request: &mut Request<Bytes>,
    credentials: &Credentials,
    service: &str,
    region: &str,
    time: SystemTime,
) -> Option<()> {
    // These values end up in headers, and the signer panics on characters that are invalid there. Reject them first.
    let header_parts = [credentials.access_key_id(), credentials.session_token().unwrap_or_default(), region];
    if !header_parts.iter().all(|text| text.bytes().all(|byte| byte.is_ascii_graphic())) {
        return None;
    }

    let identity = credentials.clone().into();
    let builder = v4::SigningParams::builder().identity(&identity).region(region).name(service).time(time);
    let parameters = SigningParams::from(builder.settings(SigningSettings::default()).build().ok()?);

    let headers = request.headers().iter().filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)));
    let body = SignableBody::Bytes(request.body());
    let signable = SignableRequest::new(request.method().as_str(), request.uri().to_string(), headers, body).ok()?;

    let (instructions, _) = sign(signable, &parameters).ok()?.into_parts();
    instructions.apply_to_request_http1x(request);
    Some(())
}

#[cfg(test)]
mod tests {
    use aws_credential_types::credential_fn::provide_credentials_fn;
    use aws_credential_types::provider::error::CredentialsError;

    use super::*;

    fn signed(key: &str) -> Option<Request<Bytes>> {
        let credentials = Credentials::new(key, "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY", None, None, "test");
        let request = Request::post("https://example.amazonaws.com/");
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        let mut request = request.body(Bytes::from("Param1=value1")).unwrap();

        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_440_938_160);
        add_signature(&mut request, &credentials, "service", "us-east-1", time).map(|()| request)
    }

    /// Uses the case `post-x-www-form-urlencoded` of Amazon's test suite for SigV4.
    #[test]
    fn signature_matches_the_published_example() {
        assert_eq!(
            signed("AKIDEXAMPLE").unwrap().headers()["authorization"],
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, \
             Signature=ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a"
        );
    }

    #[tokio::test]
    async fn failed_lookup_returns_the_last_credentials() {
        let keys = Mutex::new([None, Some("first"), None, Some("second")].into_iter());
        let chain = provide_credentials_fn(move || {
            let found = keys.lock().next().unwrap().map(|key| Credentials::new(key, "secret", None, None, "test"));
            std::future::ready(found.ok_or_else(|| CredentialsError::provider_error("the service is down")))
        });
        let signer = Signer { chain: SharedCredentialsProvider::new(chain).into(), ..Signer::default() };

        for expected in [None, Some("first"), Some("first"), Some("second")] {
            let credentials = signer.credentials("us-east-1").await.ok();
            assert_eq!(credentials.as_ref().map(Credentials::access_key_id), expected);
        }
    }

    #[test]
    fn malformed_key_is_refused() {
        assert!(signed("AKID\nEXAMPLE").is_none());
    }
}
