//! Turns the errors of the AWS SDK into messages that say what to do. A fix that changes the seed's URL shows the whole
//! new URL.

use std::error::Error;
use std::time::Duration;

use aws_sdk_s3::config::http::HttpResponse;
use aws_sdk_s3::error::{DisplayErrorContext, ProvideErrorMetadata, SdkError};
use scrimp_model::Failure;
use scrimp_model::name::NodeName;
use scrimp_model::redact;
use scrimp_sys::http_client;

use super::credentials_file;
use crate::{RETRY_FIX, S3Url, SeedError, SeedErrorKind};

/// Maximum length of the store's own message in an error, in characters.
const MESSAGE_CHARS_MAX: usize = 200;

/// The credentials file that the manual suggests.
const CREDENTIALS_FILE: &str = "/etc/scrimp/s3.credentials";

const NOT_S3: &str = "sent a response that does not come from an S3 service";
const CHECK_ENDPOINT: &str = "check the endpoint and any proxy in front of it";
const CHECK_NETWORK: &str =
    "check the endpoint, this machine's DNS and the network; with a forward proxy, also HTTPS_PROXY and NO_PROXY";

/// The address of a bucket.
#[derive(Debug)]
pub(super) struct Location {
    /// The seed's URL, as configured.
    pub(super) url: S3Url,
    /// The endpoint from the URL or from the AWS configuration. `None` for Amazon's S3.
    pub(super) endpoint: Option<String>,
}

impl Location {
    pub(super) fn unknown_region(&self) -> SeedError {
        let at_amazon = self.corrected(|url| url.region = Some("REGION".to_owned()));
        let problem = Failure::new(
            "was not contacted: the bucket's region is unknown",
            format!("use the seed {at_amazon}, or {} for a store that is not Amazon's", self.with_any_endpoint()),
        );
        self.error(SeedErrorKind::Settings, problem)
    }

    pub(super) fn timed_out(&self, operation: &str, limit: Duration) -> SeedError {
        let problem = format!("did not respond to a request to {operation} within {} s", limit.as_secs());
        self.error(SeedErrorKind::Slow, Failure::new(problem, CHECK_NETWORK))
    }

    /// Turns an error of the SDK into one that tells an administrator what to do. `operation` is a verb such as "read".
    pub(super) fn explain<E>(&self, operation: &str, error: &SdkError<E>) -> SeedError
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
            _ => self.explain_no_response(error),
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
                let region = response.and_then(expected_region).unwrap_or_else(|| "REGION".to_owned());
                let problem = Failure::new(
                    format!("has the bucket in another region: {details}"),
                    format!("use the seed {}", self.corrected(|url| url.region = Some(region))),
                );
                self.error(SeedErrorKind::Settings, problem)
            }
            (_, 401 | 403) => self.error(SeedErrorKind::Forbidden, self.missing_permission(operation, &details)),
            // A real S3 service always sends a message with an error, so this response comes from another kind of
            // server.
            ("" | "NotFound", 400..=499) if error.message().is_none() => {
                self.error(SeedErrorKind::Settings, Failure::new(format!("{NOT_S3}: {details}"), CHECK_ENDPOINT))
            }
            _ => {
                self.error(SeedErrorKind::Failing, Failure::new(format!("failed to {operation}: {details}"), RETRY_FIX))
            }
        }
    }

    fn missing_permission(&self, operation: &str, details: &str) -> Failure {
        let S3Url { bucket, prefix, .. } = &self.url;
        let directory = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        let fix = match operation {
            "read" => " (without s3:ListBucket, S3 also refuses to read an object that does not exist)",
            _ => "",
        };
        Failure::new(
            format!("refused to {operation}{fix}: {details}"),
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
        let endpoint = match self.endpoint {
            Some(_) => String::new(),
            None => format!(", or use the seed {} if they are for another store", self.with_any_endpoint()),
        };
        Failure::new(format!("refused the credentials {source}: {details}"), format!("replace them{endpoint}"))
    }

    /// Explains an error without a response: there were no credentials, or the store was not reached.
    fn explain_no_response<E: Error + 'static>(&self, error: &SdkError<E>) -> SeedError {
        let chain = DisplayErrorContext(error).to_string().to_ascii_lowercase();
        let cause = http_client::root_cause(error);
        if chain.contains("credentials") || chain.contains("no identity") {
            return self.error(SeedErrorKind::NoCredentials, self.no_credentials(&cause));
        }

        let cause = cause.trim_prefix("cannot connect: ");
        let problem = Failure::new(format!("cannot be reached: {cause}"), self.connection_fix(&chain));
        self.error(SeedErrorKind::Unreachable, problem)
    }

    /// Suggests a fix for a store that cannot be reached, based on keywords in the SDK's lower-case error `messages`.
    fn connection_fix(&self, messages: &str) -> String {
        if messages.contains("invalidcontenttype") {
            format!("the server does not use TLS, so {}", self.change_scheme("http"))
        } else if messages.contains("unknownissuer") {
            "add the server's certificate or its CA to those that this machine trusts (the package ca-certificates)"
                .to_owned()
        } else if messages.contains("certificate") {
            "check the host name in the endpoint, the server's certificate and this machine's clock".to_owned()
        } else if messages.contains("invalid http") || messages.contains("unexpected message") {
            format!("the server does not use plain HTTP, so check the port, or {}", self.change_scheme("https"))
        } else {
            CHECK_NETWORK.to_owned()
        }
    }

    /// Suggests to give the endpoint another scheme.
    fn change_scheme(&self, scheme: &str) -> String {
        // Never quote an endpoint from the AWS configuration, which may contain a password.
        let Some((_, server)) = self.url.endpoint.as_ref().and_then(|endpoint| endpoint.split_once("://")) else {
            return format!("begin the endpoint in AWS_ENDPOINT_URL or the AWS profile with {scheme}://");
        };
        format!("use the seed {}", self.corrected(|url| url.endpoint = Some(format!("{scheme}://{server}"))))
    }

    fn with_any_endpoint(&self) -> String {
        self.corrected(|url| url.endpoint = Some("https://HOST".to_owned()))
    }

    /// Returns the seed's URL after `change`, quoted for a shell.
    fn corrected(&self, change: impl FnOnce(&mut S3Url)) -> String {
        let mut url = self.url.clone();
        change(&mut url);
        shlex::try_quote(&url.to_string()).map_or_default(String::from)
    }

    fn no_credentials(&self, cause: &str) -> Failure {
        // The SDK is built without SSO and `aws login`. Their sessions expire, and only a person can renew them.
        if cause.contains("cargo feature") {
            return Failure::new(
                "was not contacted: the AWS profile uses SSO or `aws login`, which scrimp does not support",
                "use a profile with access keys, credential_process or role_arn",
            );
        }
        if cause.contains("external process") {
            return Failure::new(
                format!("was not contacted: the credential_process of the AWS profile has failed: {cause}"),
                "check that scrimp's user can run that command, and that it prints the credentials as JSON",
            );
        }

        if let Some(file) = &self.url.credentials {
            let profile = self.url.profile.as_deref().unwrap_or("default");
            return Failure::new(
                credentials_file::problem(file, cause),
                format!(
                    "check that it has aws_access_key_id and aws_secret_access_key below [{profile}], without indentation"
                ),
            );
        }

        // Omit the cause if the whole credential chain failed: the SDK then lists every source that it tried, which is
        // too long to be useful.
        let is_long = cause.contains("no credentials found in chain");
        let cause = if is_long { String::new() } else { format!(": {cause}") };
        let profile = self.url.profile.as_ref().map_or_default(|profile| format!(" {profile}"));
        let with_file = self.corrected(|url| url.credentials = Some(CREDENTIALS_FILE.into()));
        Failure::new(
            format!(
                "was not contacted: no credentials were found in the environment, the AWS profile{profile} or this machine's role{cause}"
            ),
            format!(
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, give this machine a role, or write the keys to {CREDENTIALS_FILE} and use the seed {with_file}"
            ),
        )
    }

    pub(super) fn error(&self, kind: SeedErrorKind, problem: impl Into<Failure>) -> SeedError {
        // Redact the endpoint: it may come from AWS_ENDPOINT_URL, which is not validated and may contain a password.
        let store = redact::url(self.endpoint.as_deref().unwrap_or("Amazon's S3"));
        SeedError::new(kind, problem.into().reword(|problem| format!("{store} {problem}")))
    }
}

/// Returns the bucket's region from a response that refuses another region. Amazon has it in a header, and Garage only
/// in the body.
fn expected_region(response: &HttpResponse) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct ErrorBody {
        #[serde(rename = "Region")]
        region: String,
    }

    let region = match response.headers().get("x-amz-bucket-region") {
        Some(region) => region.to_owned(),
        None => quick_xml::de::from_reader::<_, ErrorBody>(response.body().bytes()?).ok()?.region,
    };

    // The response is untrusted and becomes part of the suggested fix, so accept only a plain name.
    region.parse::<NodeName>().is_ok().then_some(region)
}
