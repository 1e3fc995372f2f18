//! Orders and renews certificates: runs an ACME order (RFC 8555, 7.1.6), and fetches renewal information (ARI, RFC
//! 9773).

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error, Identifier, NewOrder,
    Order, OrderStatus,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls_pki_types::{CertificateDer, Der};
use scrimp_model::backoff::Backoff;
use scrimp_model::certificate::{CertificateName, issuer_key_and_serial};
use scrimp_model::name::{DomainPattern, Hostname};
use tokio::sync::{OnceCell, watch};
use tokio::time::{sleep, timeout};

use super::account::{self, Binding};
use super::chains::Issued;
use super::client::{Client, Refused, describe, refused};
use super::exchange::{Challenges, Others, is_confirmed_by_all};
use super::keys::Keys;
use crate::dns_01::{Claim, Dns01, Provider};
use crate::dns_record::Record;
use crate::domain_check::has_record;
use crate::reason::{CaMessage, Reason};

/// Timeout for an order. Validations can take half a minute, and some CAs issue slowly.
pub(super) const ORDER_TIMEOUT: Duration = Duration::from_secs(300);

/// Initial interval for polling an order's status. It grows by a factor of 1.5 up to `BACKOFF_MAX`.
const BACKOFF_INITIAL: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// The longest `Retry-After` that an order waits for. With a longer one, the order fails and is retried later.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(20);

/// Longest wait for the other balancers to confirm that they can respond to a challenge. The order then continues
/// anyway, because one of them may be dead.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to wait after the balancers have received an ACME challenge, so that their proxies can serve it when the CA
/// validates it.
const HANDOVER_TIME: Duration = Duration::from_millis(500);

/// The challenge type for wildcards outside of the zones of `[lb.dns]`. It needs only one permanent TXT record.
const DNS_PERSIST_01: &str = "dns-persist-01";

/// Retry delay if the CA does not issue this kind of certificate.
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(24 * 3600);

/// The Let's Encrypt profile for certificates that are valid for 160 hours.
const SHORT_LIVED: &str = "shortlived";

/// Maximum number of retries for each step of an order, after network or CA errors.
const ERRORS_MAX: u32 = 16;

/// Start and end of the renewal window that the CA suggests (ARI, RFC 9773).
pub(super) type Window = (SystemTime, SystemTime);

/// The reason why an order has failed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct OrderError {
    pub(super) reason: Reason,
    /// The text for the log, if `reason` may have shortened the message of the CA or the DNS provider.
    pub(super) whole_text: Option<Arc<String>>,
    /// The minimum delay before a retry, usually the CA's `Retry-After`.
    pub(super) retry_after: Option<Duration>,
    /// Whether the CA is unavailable, so that other orders would fail too.
    pub(super) is_outage: bool,
    /// Whether the DNS provider has failed. The CA has then validated nothing, so an early retry does no harm.
    pub(super) is_of_provider: bool,
    /// The URL of the order, if it may still lead to a certificate.
    pub(super) unfinished: Option<String>,
    /// The manual step that the user must take first.
    pub(super) manual_step: Option<ManualStep>,
}

/// A step that the user must take before a wildcard certificate can be issued.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ManualStep {
    /// Add a record to the DNS.
    AddRecord(Box<Record>),
    /// Set `[lb.dns]` or use a certificate from a file, because the CA does not offer `dns-persist-01`.
    SetProvider,
}

/// How far an order has come.
struct Progress {
    /// The URL of the order, if it may still lead to a certificate.
    order: Option<String>,
    /// Whether the CA has accepted the order or returned its state. From then on, a failure is not treated as an
    /// outage.
    is_accepted: bool,
    /// A guard for the TXT values of a `dns-01` challenge, held while the order needs them. They are removed from the
    /// DNS after it is dropped.
    claim: Option<Claim>,
}

impl OrderError {
    pub(super) fn new(reason: impl Into<String>) -> Self {
        Self { reason: Reason::new(reason), ..Self::default() }
    }

    /// Adds a suggested fix.
    pub(super) fn with_fix(self, fix: impl Into<String>) -> Self {
        Self { reason: self.reason.with_fix(fix), ..self }
    }

    /// Returns the error for a refusal that the CA has explained with `message`.
    pub(super) fn of_ca(message: String) -> Self {
        let message = CaMessage(message);
        Self { reason: message.to_reason(), whole_text: Some(message.for_log().into()), ..Self::default() }
    }

    /// Returns the error for a request to the CA that has failed.
    pub(super) fn of_request(error: &Error) -> Self {
        match (refused(error), error) {
            (Some(refused), _) if !refused.detail.is_empty() => Self::of_ca(refused.detail.clone()),
            (_, Error::Api(problem)) => Self::of_ca(describe(problem)),
            _ => Self::new(format!("the CA fails: {error}")),
        }
    }

    /// Describes the error for the log, with the whole message of the CA or the DNS provider.
    pub(super) fn for_log(&self) -> String {
        match &self.whole_text {
            Some(text) => self.reason.for_log(text),
            None => self.reason.to_string(),
        }
    }

    /// Returns the error for a failure of the DNS provider.
    pub(super) fn of_provider(reason: String, retry_after: Option<Duration>) -> Self {
        let whole_text = Some(Arc::new(reason.clone()));
        Self { whole_text, retry_after, is_of_provider: true, ..Self::new(reason) }
    }

    /// Returns the error of an order that waits for a manual step.
    pub(super) fn waits_for(manual_step: ManualStep) -> Self {
        let error = match &manual_step {
            ManualStep::AddRecord(record) => Self::new(format!("set the TXT record {record}")),
            ManualStep::SetProvider => {
                let error =
                    Self::new("the CA does not offer dns-persist-01, and no token has the zone of this wildcard");
                let fix = "set [lb.dns] with a token for the zone, or add [[lb.certificate]]";
                Self { retry_after: Some(UNSUPPORTED_RETRY_DELAY), ..error.with_fix(fix) }
            }
        };
        Self { manual_step: Some(manual_step), ..error }
    }
}

/// The connection to the CA. It exists only while there are orders.
pub(super) struct Session {
    pub(super) directory: Box<str>,
    pub(super) keys: Arc<Keys>,
    /// The keys derived from old cluster keys. The ACME account may still use one of them.
    pub(super) old_keys: Vec<Arc<Keys>>,
    pub(super) binding: Option<Binding>,
    /// Publishes this balancer's open challenges to the other balancers.
    pub(super) challenges: watch::Sender<Challenges>,
    /// What the other balancers have published about certificates. It shows which of this balancer's ACME challenges
    /// they have received.
    pub(super) others: watch::Receiver<Arc<Others>>,
    /// The domains of `lb.acme.pass-challenges`, whose applications may respond to ACME challenges themselves.
    pub(super) passed: Vec<DomainPattern>,
    pub(super) dns_01: Arc<Dns01>,
    pub(super) client: Client,
    pub(super) account: OnceCell<Account>,
}

impl Session {
    /// Fetches the suggested renewal window (ARI, RFC 9773). Returns `None` if the CA offers none or the request fails.
    pub(super) async fn renewal_window(&self, leaf: Option<&CertificateDer<'_>>) -> Option<Window> {
        let id = identifier(leaf?);

        // Fetch the ACME directory even if the certificate has no ARI identifier: the `Date` header gives the CA's
        // time.
        let directory = self.client.get(&self.directory).await?;
        let info = self.client.get(&format!("{}/{}", directory["renewalInfo"].as_str()?, id?)).await?;

        let time = |key: &str| humantime::parse_rfc3339_weak(info["suggestedWindow"][key].as_str()?).ok();
        Some((time("start")?, time("end")?))
    }

    /// Orders a certificate for a name that has passed its domain check. `replaced` is the certificate being renewed.
    /// `over_tls` selects TLS-ALPN-01 in place of HTTP-01, and `provider` selects `dns-01`. `unfinished` is
    /// the URL of an earlier order to resume: it may have produced a certificate already.
    pub(super) async fn order(
        &self,
        name: &CertificateName,
        replaced: Option<&CertificateDer<'_>>,
        over_tls: bool,
        provider: Option<Arc<Provider>>,
        unfinished: Option<String>,
    ) -> Result<Issued, OrderError> {
        if name.to_string().contains('_') {
            let error = OrderError::new("CAs issue none for a name with an underscore");
            return Err(error.with_fix("use another name, or add a wildcard in [[lb.certificate]]"));
        }

        let mut progress = Progress { order: unfinished, is_accepted: false, claim: None };
        if let Some((provider, domain)) = provider.zip(name.domain()) {
            let claim = Arc::clone(&self.dns_01).claim(provider, domain).await;
            progress.claim = Some(claim.map_err(|error| OrderError { unfinished: progress.order.clone(), ..error })?);
        }

        let issue = self.issue(name, replaced.and_then(identifier), over_tls, &mut progress);
        let result = timeout(ORDER_TIMEOUT, issue).await;
        self.challenges.send_if_modified(|challenges| challenges.remove(name).is_some());

        let timed_out =
            || OrderError { is_outage: true, ..OrderError::new("the CA did not finish the order within 5 minutes") };
        result.unwrap_or_else(|_| Err(timed_out())).map_err(|error| OrderError {
            // Once the CA has accepted the order, it may count against the CA's rate limits. So treat the error as a
            // failed order, which is retried with backoff, and not as an outage of the CA.
            is_outage: error.is_outage && !progress.is_accepted,
            unfinished: progress.order,
            ..error
        })
    }

    /// Opens the account, creates or resumes the order, and completes it.
    async fn issue(
        &self,
        name: &CertificateName,
        replaces: Option<CertificateIdentifier<'static>>,
        over_tls: bool,
        progress: &mut Progress,
    ) -> Result<Issued, OrderError> {
        let mut retries = StepRetries::default();
        let account = loop {
            match self.account.get_or_try_init(|| self.open_account()).await {
                Ok(account) => break account,
                Err(error) => retries.back_off(error).await?,
            }
        };

        let earlier = match &progress.order {
            Some(url) => resume(account, url, &mut retries).await?,
            None => None,
        };
        let mut order = match earlier {
            Some(order) => order,
            None => begin(account, name, replaces, &mut retries).await?,
        };

        let url = order.url().to_owned();
        progress.order = Some(url.clone());
        progress.is_accepted = true;
        let result = self.finish(&mut order, name, account, over_tls, progress.claim.take()).await;

        // Do not resume an order that lacks `dns-persist-01`: its challenges never change, so only a new order can
        // offer it.
        let lacks_challenge = result.as_ref().is_err_and(|error| error.manual_step == Some(ManualStep::SetProvider));
        if lacks_challenge || order.state().status == OrderStatus::Invalid {
            progress.order = None;
        }

        Ok(Issued::new(&self.keys, name.clone(), url, result?))
    }

    async fn open_account(&self) -> Result<Account, Error> {
        account::open(self.client.clone(), &self.directory, &self.keys, &self.old_keys, self.binding.as_ref()).await
    }

    /// Drives the order through its states, and returns the certificate chain as PEM. After an error the state is read
    /// again, because the failed step may have taken effect anyway.
    async fn finish(
        &self,
        order: &mut Order,
        name: &CertificateName,
        account: &Account,
        over_tls: bool,
        mut claim: Option<Claim>,
    ) -> Result<String, OrderError> {
        let is_by_dns = claim.is_some() || name.wildcard_parent().is_some();
        let mut is_validating = false;
        let mut poll_interval = BACKOFF_INITIAL;
        let mut retries = StepRetries::default();

        loop {
            let step = match order.state().status {
                OrderStatus::Pending if !is_validating => {
                    is_validating = true;
                    self.start_validation(order, name, account, over_tls, claim.as_mut()).await?
                }
                OrderStatus::Pending | OrderStatus::Processing => {
                    sleep(poll_interval).await;
                    poll_interval = (poll_interval + poll_interval / 2).min(BACKOFF_MAX);
                    order.refresh().await.map(drop)
                }
                OrderStatus::Ready => {
                    // Remove the challenge's TXT value before the certificate is issued. If this balancer dies before
                    // the removal, the name still has no certificate, so another order follows and cleans up the value.
                    claim = None;

                    poll_interval = BACKOFF_INITIAL;
                    let request = self.request(order.url(), name)?;
                    order.finalize_csr(&request).await
                }
                OrderStatus::Valid => match order.certificate().await {
                    Ok(Some(pem)) => return Ok(pem),
                    other => other.map(drop),
                },
                OrderStatus::Invalid => return Err(why_invalid(order, is_by_dns).await),
            };

            let mut error = step.err();
            if error.is_none() {
                retries = StepRetries::default();
            }
            while let Some(last) = error {
                retries.back_off(last).await?;
                is_validating = false;
                error = order.refresh().await.err();
            }
        }
    }

    /// Sets up the challenge that suits the name, and asks the CA to validate it. The outer error fails the order. The
    /// inner error comes from a request to the CA, and may be retried.
    async fn start_validation(
        &self,
        order: &mut Order,
        name: &CertificateName,
        account: &Account,
        over_tls: bool,
        claim: Option<&mut Claim>,
    ) -> Result<Result<(), Error>, OrderError> {
        Ok(match (claim, name.wildcard_parent()) {
            (Some(claim), _) => match dns_01_value(order).await {
                Ok(Some(value)) => {
                    claim.publish(value).await?;
                    set_challenges_ready(order, ChallengeType::Dns01).await
                }
                other => other.map(drop),
            },
            (None, Some(domain)) => {
                self.check_record(order, domain, account.id()).await?;
                set_challenges_ready(order, ChallengeType::Unknown(DNS_PERSIST_01.to_owned())).await
            }
            (None, None) if over_tls => self.announce(order, name, ChallengeType::TlsAlpn01).await,
            (None, None) if self.is_passed(name) => self.announce(order, name, ChallengeType::Http01).await,
            (None, None) => set_challenges_ready(order, ChallengeType::Http01).await,
        })
    }

    /// Whether `name` is covered by `lb.acme.pass-challenges`, so that the balancers forward HTTP-01 requests with
    /// unknown tokens to its application.
    fn is_passed(&self, name: &CertificateName) -> bool {
        matches!(name, CertificateName::Host(host) if self.passed.iter().any(|domain| domain.covers(host)))
    }

    /// Publishes the challenge, waits until the other balancers know it, and then tells the CA that it is ready.
    async fn announce(&self, order: &mut Order, name: &CertificateName, kind: ChallengeType) -> Result<(), Error> {
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            let Some(challenge) = authorization.challenge(kind.clone()) else { continue };
            let Ok(digest) = <[u8; 32]>::try_from(challenge.key_authorization().digest().as_ref()) else { continue };

            self.challenges.send_modify(|challenges| {
                challenges.insert(name.clone(), digest);
            });

            let mut others = self.others.clone();
            let confirmed = async { others.wait_for(|others| is_confirmed_by_all(others, &digest)).await.is_ok() };
            let _ = timeout(SPREAD_TIMEOUT, confirmed).await;
            sleep(HANDOVER_TIME).await;
        }

        set_challenges_ready(order, kind).await
    }

    /// Checks that the TXT record for a wildcard exists before the CA looks for it: failed validations are
    /// rate-limited.
    async fn check_record(&self, order: &mut Order, domain: &Hostname, account: &str) -> Result<(), OrderError> {
        let mut authorizations = order.authorizations();
        while let Some(Ok(mut authorization)) = authorizations.next().await {
            let is_pending = authorization.status == AuthorizationStatus::Pending;
            if is_pending && authorization.challenge(ChallengeType::Unknown(DNS_PERSIST_01.to_owned())).is_none() {
                return Err(OrderError::waits_for(ManualStep::SetProvider));
            }
        }

        let directory = self.client.get(&self.directory).await.unwrap_or_default();
        let thumbprints = std::iter::once(&self.keys).chain(&self.old_keys).map(|keys| keys.thumbprint());
        let record = Record::new(domain, &directory, account, thumbprints)
            .ok_or_else(|| OrderError::new("the CA does not say which record a wildcard needs"))?;

        if has_record(&record).await {
            Ok(())
        } else {
            Err(OrderError::waits_for(ManualStep::AddRecord(Box::new(record))))
        }
    }

    /// Builds the certificate signing request (CSR), signed with the certificate's derived key.
    fn request(&self, order: &str, name: &CertificateName) -> Result<Vec<u8>, OrderError> {
        let build = || {
            let key = KeyPair::try_from(&self.keys.certificate(order))?;
            let mut params = CertificateParams::new([name.to_string()])?;
            params.distinguished_name = DistinguishedName::new();
            params.serialize_request(&key).map(|request| request.der().to_vec())
        };

        build().map_err(|error: rcgen::Error| OrderError::new(format!("cannot build the request: {error}")))
    }
}

/// Fetches the unfinished order at `url`. Returns `None` if it can no longer lead to a certificate.
async fn resume(account: &Account, url: &str, retries: &mut StepRetries) -> Result<Option<Order>, OrderError> {
    loop {
        match account.order(url.to_owned()).await {
            Ok(mut order) => return Ok((order.state().status != OrderStatus::Invalid).then_some(order)),
            Err(error) if refused(&error).is_some_and(|refused| refused.status.is_client_error()) => return Ok(None),
            Err(error) => retries.back_off(error).await?,
        }
    }
}

/// Creates an order.
async fn begin(
    account: &Account,
    name: &CertificateName,
    mut replaces: Option<CertificateIdentifier<'static>>,
    retries: &mut StepRetries,
) -> Result<Order, OrderError> {
    let address = name.address();
    let identifiers = [address.map_or_else(|| Identifier::Dns(name.to_string()), Identifier::Ip)];
    // Let's Encrypt issues only six-day certificates for IP addresses, so select that profile if the CA has it.
    let is_short = address.is_some() && account.profiles().any(|profile| profile.name == SHORT_LIVED);

    loop {
        let mut new_order = NewOrder::new(&identifiers);
        if is_short {
            new_order = new_order.profile(SHORT_LIVED);
        }
        // Mark the order as a renewal, so that it does not count against the CA's rate limits.
        if let Some(replaces) = &replaces {
            new_order = new_order.replaces(replaces.clone());
        }

        match account.new_order(&new_order).await {
            Ok(order) => return Ok(order),
            Err(error) if replaces.is_some() && may_be_caused_by_replaces(&error) => replaces = None,
            Err(error) => retries.back_off(error).await?,
        }
    }
}

/// Returns the TXT value for the order's `dns-01` challenge, or `None` if no authorization is pending.
async fn dns_01_value(order: &mut Order) -> Result<Option<String>, Error> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(ChallengeType::Dns01).ok_or(Error::Unsupported("dns-01"))?;
            return Ok(Some(challenge.key_authorization().dns_value()));
        }
    }
    Ok(None)
}

/// Asks the CA to validate the order's pending challenges of this `kind`. Every balancer must already be able to
/// respond to them.
async fn set_challenges_ready(order: &mut Order, kind: ChallengeType) -> Result<(), Error> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }

        let mut challenge =
            authorization.challenge(kind.clone()).ok_or(Error::Unsupported("this kind of challenge"))?;
        if challenge.status == ChallengeStatus::Pending {
            challenge.set_ready().await?;
        }
    }
    Ok(())
}

/// Fetches the reason why the CA has rejected an order. `is_by_dns` says that its challenge was a TXT record.
async fn why_invalid(order: &mut Order, is_by_dns: bool) -> OrderError {
    let of_order = order.state().error.as_ref().map(describe);

    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        if let Ok(state) = authorization.refresh().await
            && let Some(problem) = state.challenges.iter().find_map(|challenge| challenge.error.as_ref())
        {
            return explain(&describe(problem), is_by_dns);
        }
    }

    of_order.map_or_else(|| OrderError::new("the CA has refused the order without a reason"), OrderError::of_ca)
}

/// Returns a certificate's ARI identifier (RFC 9773, 4.1).
fn identifier(certificate: &CertificateDer<'_>) -> Option<CertificateIdentifier<'static>> {
    let (key, serial) = issuer_key_and_serial(certificate)?;
    Some(CertificateIdentifier::new(Der::from(key), Der::from(serial)).into_owned())
}

/// Whether `error` may be caused by the `replaces` field of a new order, so that a retry without the field can succeed.
fn may_be_caused_by_replaces(error: &Error) -> bool {
    match refused(error) {
        Some(refused) => matches!(refused.status.as_u16(), 400 | 403 | 404 | 409),
        None => match error {
            Error::Unsupported(_) => true,
            // instant-acme returns an untyped error if the CA does not echo `replaces`. So attribute any untyped error
            // to that field, unless the HTTP request itself has failed.
            Error::Other(cause) => !cause.is::<crate::client::RequestFailed>(),
            _ => false,
        },
    }
}

/// Returns the error for a failed validation. Adds a suggested fix if the challenge was a TXT record, or if Let's Encrypt
/// reports a failed "secondary validation", a phrase that few people understand.
fn explain(detail: &str, is_by_dns: bool) -> OrderError {
    let error = OrderError::of_ca(detail.to_owned());
    let is_remote = detail.to_ascii_lowercase().contains("secondary validation");

    if is_by_dns {
        error.with_fix("check that the zone is delegated to your DNS provider, and that all its name servers respond")
    } else if is_remote {
        error.with_fix("open port 80 to all countries, because the CA connects from several")
    } else {
        error
    }
}

/// The retry count of one step of an order.
#[derive(Debug, Default)]
struct StepRetries {
    errors: u32,
}

impl StepRetries {
    /// Sleeps with exponential backoff after an error. Fails if the error is permanent, or after `ERRORS_MAX` retries.
    async fn back_off(&mut self, error: Error) -> Result<(), OrderError> {
        let refused = refused(&error);
        let retry_after = refused.and_then(|refused| refused.retry_after);
        self.errors += 1;

        if self.errors > ERRORS_MAX || refused.is_some_and(is_permanent) {
            let is_outage = refused.is_none_or(|refused| refused.status.is_server_error());
            return Err(OrderError { retry_after, is_outage, ..OrderError::of_request(&error) });
        }

        let backoff = Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX).delay(self.errors);
        sleep(backoff.max(retry_after.unwrap_or_default())).await;
        Ok(())
    }
}

/// Whether the CA's refusal of a request makes an immediate retry pointless. An error about the order's state is
/// transient, because that state can change between two requests.
fn is_permanent(refused: &Refused) -> bool {
    let is_about_state = matches!(refused.kind.as_str(), "orderNotReady" | "malformed");
    match refused.retry_after {
        Some(wait) => wait > RETRY_AFTER_MAX,
        None => refused.status.is_client_error() && !is_about_state,
    }
}
