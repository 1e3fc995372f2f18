//! Automatic HTTPS: gets and renews certificates for the domains of applications from a certificate authority (CA) such
//! as Let's Encrypt, through ACME (RFC 8555).
//!
//! A renewal is decided in `schedule.rs`; `schedule/name.rs` computes its time. [`Https::run`] starts the tasks that
//! the schedule asks for, and `order.rs` carries out the ACME order. `chains.rs` keeps the new certificate.
//!
//! ```text
//! Pools, certificate files ──► names ──► schedule ──► domain_check   does the name point to this cluster?
//!                   Roster ───────────────► │     ──► order          talks to the CA
//!                                           ▼
//!                     chains ──► Managed: the proxy answers challenges and TLS handshakes with it
//! ```
//!
//! The balancers of a cluster share one ACME account. The account key and the key of each certificate are derived from
//! the cluster key (`keys.rs`). So every balancer can compute the response to an HTTP-01 challenge, and balancers
//! exchange only public data (`exchange.rs`). One balancer orders each name; the roster decides which.
//!
//! When the cluster key changes, all certificates are replaced, and the old ones are revoked (`rotation.rs`). When the
//! CA changes, all certificates are replaced too.
//!
//! A name is ordered only after a domain check: a request to the name's own address must reach a balancer of this
//! cluster. In a zone of `[lb.dns]`, a wildcard and a name that fails this check use `dns-01` (`dns_01.rs`). Any other
//! wildcard also needs a permanent TXT record (`dns_record.rs`), whose value the first order reveals.

mod account;
pub mod certificate_files;
mod chains;
mod client;
mod clock;
mod dns_01;
mod dns_record;
mod domain_check;
mod exchange;
mod finding;
mod https_port;
mod keys;
mod names;
mod order;
mod peers;
mod quota;
mod reason;
mod redirects;
mod rotation;
mod schedule;
pub mod secure_hosts;
mod settings;
pub mod store;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

pub use account::Binding;
pub use chains::ChainError;
use chains::{Chains, Issued};
use client::Client;
use clock::{LastCaDate, Now};
use dns_01::Dns01;
use exchange::{Challenges, Others};
pub use exchange::{Inbox, Index};
use finding::{DomainCheck, History};
use keys::KeySource;
use order::{OrderError, Session, Window};
use redirects::{Redirects, TlsCheck};
use rotation::Rotation;
use scrimp_model::alert::Awaited;
use scrimp_model::certificate::{CertificateName, Managed};
use scrimp_model::document::{DocumentDigest, Documents};
use scrimp_model::key::ClusterKey;
use scrimp_model::member::Roster;
use scrimp_model::name::{ClusterName, DomainPattern};
use scrimp_pools::pool::Pools;
use scrimp_provider::dns::DnsSettings;
use scrimp_report::problem::{Alerting, Kind};
use scrimp_report::{CertificateReport, HttpsCounters};
use scrimp_sys::state_file::StateDirectory;
use scrimp_sys::time::{cpu_time, sleep_until, throttle};
use scrimp_sys::watch::{SendIfNew as _, Watched as _};
pub use settings::{Authority, Mode, Settings};
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::schedule::{Action, Core};

/// Longest time between two updates of the reports and redirects. Both depend on the wall clock, so they can change
/// without any event.
const UPDATE_INTERVAL: Duration = Duration::from_secs(5);

/// The inputs of [`Https::run`].
#[derive(Debug)]
pub struct Sources {
    /// The routes, whose domains get certificates.
    pub pools: watch::Receiver<Arc<Pools>>,
    /// The certificates in files. The names that they cover get no automatic certificate.
    pub files: watch::Receiver<Arc<Vec<CertificateReport>>>,
    /// The cluster members. The balancers use this list to agree on which of them orders the certificate for each
    /// domain name.
    pub roster: watch::Receiver<Arc<Roster>>,
    /// The cluster's public IP addresses (`lb.public-addresses`). Certificates are ordered for them if an application
    /// has no domain.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    /// The DNS provider of `[lb.dns]`. Each reload sends it again, even if it is unchanged, and so ends each backoff.
    pub dns: watch::Receiver<Option<DnsSettings>>,
    /// The number of DNS address records that the failover has added. A new record may make a domain point to this
    /// cluster, so each increment retries the domains that have failed the check for that.
    pub records_added: watch::Receiver<u64>,
}

/// The certificate manager: orders and renews certificates, and publishes them on watch channels.
#[derive(Debug)]
pub struct Https {
    authority: Authority,
    binding: Option<Binding>,
    keys: KeySource,
    /// The domains of `lb.acme.pass-challenges`, whose applications may respond to ACME challenges themselves.
    passed: Vec<DomainPattern>,
    /// The current certificates. [`Inbox`] adds those from other balancers and from certificate stores.
    chains: watch::Sender<Arc<Chains>>,
    /// The certificate index (list of names and their certificates) of each other balancer.
    others: watch::Sender<Arc<Others>>,
    documents: watch::Sender<Arc<Documents>>,
    may_order: watch::Sender<bool>,
    /// This balancer's pending ACME challenges whose responses the other balancers cannot compute themselves, and so
    /// must be sent to them.
    challenges: watch::Sender<Challenges>,
    dns_01: Arc<Dns01>,
    ca_date: LastCaDate,
    managed: watch::Sender<Arc<Managed>>,
    report: watch::Sender<Arc<Vec<CertificateReport>>>,
    counters: Arc<HttpsCounters>,
}

/// The result of a background task that [`Https::manage`] has spawned.
enum Done {
    DomainChecked(CertificateName, Result<DomainCheck, OrderError>),
    Ordered(CertificateName, Result<Issued, OrderError>),
    RenewalInfo(CertificateName, Option<Window>),
    TlsChecked(CertificateName, TlsCheck),
    Revoked(CertificateName, DocumentDigest, Result<(), OrderError>),
}

impl Https {
    /// Derives the ACME keys from the cluster keys in `secrets`. The first key is used for new certificates. No request
    /// is sent before [`Https::run`].
    #[must_use]
    pub fn new(settings: &Settings, secrets: &[ClusterKey], cluster: &ClusterName, state: &StateDirectory) -> Self {
        let authority = settings.authority.clone();
        let keys = KeySource { cluster: cluster.clone(), directory: authority.directory().into() };
        let chains = Chains::new(keys.derive(secrets));
        let thumbprint = chains.keys().map(|keys| keys.thumbprint().into());

        Self {
            authority,
            binding: settings.binding.clone(),
            passed: settings.pass_challenges.clone(),
            chains: watch::Sender::new(Arc::new(chains)),
            others: watch::Sender::new(Arc::default()),
            documents: watch::Sender::new(Arc::default()),
            may_order: watch::Sender::new(false),
            challenges: watch::Sender::new(Challenges::new()),
            dns_01: Arc::new(Dns01::new(cluster, state.file("challenges"))),
            ca_date: watch::Sender::new(None),
            managed: watch::Sender::new(Arc::new(Managed { thumbprint, ..Managed::default() })),
            report: watch::Sender::new(Arc::default()),
            counters: Arc::default(),
            keys,
        }
    }

    /// Returns the certificates, and the data that the proxy needs to respond to challenges.
    #[must_use]
    pub fn managed(&self) -> watch::Receiver<Arc<Managed>> {
        self.managed.subscribe()
    }

    /// Returns the certificates in the form in which other balancers fetch them.
    #[must_use]
    pub fn documents(&self) -> watch::Receiver<Arc<Documents>> {
        self.documents.subscribe()
    }

    /// Returns a handle that adds certificates from other balancers and from certificate stores.
    #[must_use]
    pub fn inbox(&self) -> Inbox {
        Inbox {
            chains: self.chains.clone(),
            others: self.others.clone(),
            documents: self.documents.clone(),
            may_order: self.may_order.clone(),
            keys: self.keys.clone(),
        }
    }

    /// Returns the counters for the metrics.
    #[must_use]
    pub fn counters(&self) -> Arc<HttpsCounters> {
        Arc::clone(&self.counters)
    }

    /// Subscribes to the state of the certificate of each domain name.
    #[must_use]
    pub fn report(&self) -> watch::Receiver<Arc<Vec<CertificateReport>>> {
        self.report.subscribe()
    }

    /// Orders and renews certificates until `closed` is cancelled or the pools, files or roster lose their sender.
    /// Then removes the TXT values of unfinished orders, for at most 5 s.
    pub async fn run(self, mut sources: Sources, closed: CancellationToken) {
        let mut tasks = JoinSet::new();
        self.dns_01.set_settings(sources.dns.get_and_update());

        tokio::select! {
            () = self.manage(sources, &mut tasks) => {}
            never = self.dns_01.sweep() => match never {},
            () = closed.cancelled() => {}
        }

        tasks.shutdown().await;
        self.dns_01.stop().await;
    }

    /// Runs the main loop: feeds the inputs to the schedule, starts the tasks that are due, and publishes their
    /// results. Returns when a required input has lost its sender.
    async fn manage(&self, mut sources: Sources, tasks: &mut JoinSet<Done>) {
        let mut core = Core::default();
        let mut rotation = Rotation::default();
        let mut redirects = Redirects::default();
        let mut had_conflict = false;

        let mut chains = self.chains.subscribe();
        chains.mark_changed();
        let mut others = self.others.subscribe();
        let mut may_order = self.may_order.subscribe();
        let mut challenges = self.challenges.subscribe();

        // The session is kept only while there are orders, because its root certificates take memory.
        let mut session: Option<Arc<Session>> = None;

        loop {
            let began = cpu_time();
            let now = self.now();

            let pools = sources.pools.get_and_update();
            let has_conflict = https_port::conflict(&pools).is_some();
            if had_conflict && !has_conflict {
                // An application has just released port 443. No certificates were ordered while it held the port, so
                // the checks that each domain points to this cluster may be weeks old. Repeat them.
                core.restart_domain_checks(now);
            }
            had_conflict = has_conflict;
            core.set_no_https(has_conflict);

            let indexes = others.get_and_update();
            if core.has_peer_reloaded(&indexes) {
                self.end_backoffs(&mut core, &mut redirects, &mut rotation);
            }
            core.set_balancers(&sources.roster.get_and_update(), indexes, now);
            let files = sources.files.get_and_update();
            let addresses = sources.addresses.get_and_update();
            core.set_names(names::wanted(&pools, &files, &addresses, self.authority.is_public()), now);

            let keys_now_agree =
                rotation.update(&self.chains.get(), &self.others.get(), core.has_all_indexes(now), now);
            if keys_now_agree {
                core.restart_all_domain_checks(now);
            }
            let is_allowed = may_order.get_and_update() && !rotation.delays_orders(now.instant);
            core.set_may_order(is_allowed && !has_conflict);
            if chains.has_changed().unwrap_or(false) {
                core.set_certificates(chains.get_and_update().dates(), now);
            }

            // Drop the ACME session if the cluster key has changed since it was opened: its account key is derived from
            // the old cluster key.
            session = session.filter(|open| self.chains.get().keys().is_some_and(|keys| Arc::ptr_eq(keys, &open.keys)));
            for action in core.start(now) {
                self.begin(action, &core, &mut session, tasks);
            }
            self.revoke(&mut rotation, tasks);
            if !core.is_ordering() {
                session = None;
            }

            let everywhere = core.everywhere(now);
            self.check_tls(everywhere.clone(), &mut redirects, tasks);
            self.publish(&core, redirects.filter(everywhere), &challenges.get_and_update());
            self.publish_report(&core, &redirects, &rotation, &sources);

            let due = core.due(self.now()).into_iter().chain(redirects.due());
            let due = due.chain(rotation.due(now.instant)).chain([now.instant + UPDATE_INTERVAL]).min();

            // Limit the CPU time of this loop: each round looks at all names, and one backend can offer a thousand. The
            // results of tasks queue up during the sleep, and are then handled in one batch.
            throttle(cpu_time().saturating_sub(began), Instant::now(), UPDATE_INTERVAL).await;

            tokio::select! {
                Some(first) = tasks.join_next() => {
                    let more = std::iter::from_fn(|| tasks.try_join_next());
                    let batch: Vec<Done> = std::iter::once(first).chain(more).filter_map(Result::ok).collect();
                    for done in batch {
                        self.finish(&mut core, &mut redirects, &mut rotation, done);
                    }
                }
                changed = sources.pools.changed() => if changed.is_err() { return },
                changed = sources.files.changed() => if changed.is_err() { return },
                changed = sources.roster.changed() => if changed.is_err() { return },
                changed = chains.changed() => if changed.is_err() { return } else { chains.mark_changed() },
                changed = others.changed() => if changed.is_err() { return },
                changed = challenges.changed() => if changed.is_err() { return },
                changed = may_order.changed() => if changed.is_err() { return },
                Ok(()) = sources.addresses.changed() => {}
                Ok(()) = sources.dns.changed() => {
                    self.dns_01.set_settings(sources.dns.get_and_update());
                    self.end_backoffs(&mut core, &mut redirects, &mut rotation);
                    core.announce_reload();
                }
                Ok(()) = sources.records_added.changed() => {
                    core.restart_all_domain_checks(self.now());
                    redirects.recheck_now(Instant::now());
                }
                () = sleep_until(due) => {}
            }
        }
    }

    /// Retries all that has failed, after a reload of this balancer or another one.
    fn end_backoffs(&self, core: &mut Core, redirects: &mut Redirects, rotation: &mut Rotation) {
        let now = self.now();
        self.dns_01.end_backoffs();
        core.end_backoffs(now);
        redirects.recheck_now(now.instant);
        rotation.retry_now(now.instant);
    }

    /// Spawns the task for `action`: a domain check, a certificate order, or a request for renewal information.
    /// Concurrent orders share `session`, the ACME session with the CA.
    fn begin(&self, action: Action, core: &Core, session: &mut Option<Arc<Session>>, tasks: &mut JoinSet<Done>) {
        match action {
            Action::CheckDomain(name) => {
                let is_public = self.authority.is_public();
                // The ACME account key is derived from the cluster key. Take its thumbprint from `chains`, which is
                // always current: just after a key change, the copies published to the proxy (`managed`) and to nginx
                // are outdated.
                let thumbprint = self.chains.get().keys().map_or_default(|keys| keys.thumbprint().to_owned());
                let record = core.missing_record(&name);
                let dns_01 = Arc::clone(&self.dns_01);
                let history = core.history(&name, self.now());

                tasks.spawn(async move {
                    let over_http = domain_check::check_domain(&name, &thumbprint, is_public, record.as_ref());
                    let finding = choose_validation(&name, &dns_01, over_http, history).await;
                    Done::DomainChecked(name, finding)
                });
            }
            Action::FetchRenewalInfo(name) => {
                let Some(session) = self.session() else { return };
                let leaf = self.chains.get().leaf(&name);

                tasks.spawn(async move {
                    let window = session.renewal_window(leaf.as_ref()).await;
                    Done::RenewalInfo(name, window)
                });
            }
            Action::Order(name) => {
                *session = session.take().or_else(|| self.open_session());
                let Some(session) = session.clone() else { return };

                let chains = self.chains.get();
                let over_tls = core.needs_tls(&name);
                // An order can only replace a certificate that the same CA has issued.
                let replaced = if chains.has_other_ca(&name) { None } else { chains.leaf(&name) };
                let unfinished = core.unfinished(&name);
                let provider = if core.uses_dns_01(&name) { self.dns_01.provider() } else { None };

                tasks.spawn(async move {
                    let result = session.order(&name, replaced.as_ref(), over_tls, provider, unfinished).await;
                    Done::Ordered(name, result)
                });
            }
        }
    }

    /// Spawns a task that revokes the next certificate that a rotation of the cluster key has made obsolete, if one is
    /// due.
    fn revoke(&self, rotation: &mut Rotation, tasks: &mut JoinSet<Done>) {
        let Some((digest, certificate)) = rotation.next_revocation(Instant::now()) else { return };
        let client = Client::new(self.ca_date.clone());
        let directory = self.chains.get().former_ca(digest).unwrap_or_else(|| self.authority.directory().to_owned());

        tasks.spawn(async move {
            Done::Revoked(certificate.name.clone(), digest, account::revoke(client, &directory, &certificate).await)
        });
    }

    /// Spawns tasks that check whether port 443 serves each name's certificate. `everywhere` has the names for which
    /// all balancers have a certificate.
    fn check_tls(&self, everywhere: Vec<CertificateName>, redirects: &mut Redirects, tasks: &mut JoinSet<Done>) {
        let chains = self.chains.get();
        redirects.set_names(everywhere, |name| chains.document(name).is_some(), Instant::now());

        for name in redirects.start(Instant::now()) {
            let Some(leaf) = chains.leaf(&name) else { continue };
            let is_public = self.authority.is_public();

            tasks.spawn(async move {
                let finding = domain_check::check_tls(&name, &leaf, is_public).await;
                Done::TlsChecked(name, finding)
            });
        }
    }

    /// Creates a session with the CA like [`Https::session`], and logs that the CA's terms of service apply to the
    /// orders.
    fn open_session(&self) -> Option<Arc<Session>> {
        info!("ordering certificates from {}; its terms of service apply", self.authority);
        self.session()
    }

    /// Creates a session with the CA, without sending a request. Returns `None` if there is no cluster key.
    fn session(&self) -> Option<Arc<Session>> {
        let chains = self.chains.get();
        Some(Arc::new(Session {
            directory: self.authority.directory().into(),
            keys: Arc::clone(chains.keys()?),
            old_keys: chains.old_keys(),
            binding: self.binding.clone(),
            challenges: self.challenges.clone(),
            others: self.others.subscribe(),
            passed: self.passed.clone(),
            dns_01: Arc::clone(&self.dns_01),
            client: Client::new(self.ca_date.clone()),
            account: OnceCell::new(),
        }))
    }

    fn now(&self) -> Now {
        Now::new(Instant::now(), SystemTime::now(), self.ca_date.get())
    }

    /// Records the result of a finished task.
    fn finish(&self, core: &mut Core, redirects: &mut Redirects, rotation: &mut Rotation, done: Done) {
        let now = self.now();

        match done {
            Done::TlsChecked(name, finding) => redirects.checked(&name, finding, Instant::now()),
            Done::Revoked(name, digest, result) => {
                match &result {
                    Ok(()) => {
                        info!("the certificate of {name} from the old cluster key is revoked");
                        self.chains.send_modify(|chains| Arc::make_mut(chains).set_revoked(digest));
                    }
                    Err(error) => warn!("cannot revoke the old certificate of {name}: {}", error.for_log()),
                }

                rotation.finish(digest, result.err().map(|error| error.reason.to_string()), now.instant);
            }
            Done::DomainChecked(name, Ok(finding)) => core.record_domain_check(&name, finding, now),
            Done::DomainChecked(name, Err(error)) => core.failed(&name, error, now),
            Done::RenewalInfo(name, window) => core.record_renewal_info(&name, window, now),
            Done::Ordered(name, Ok(issued)) => self.add_issued(core, &name, &issued, now),
            Done::Ordered(name, Err(error)) if error.manual_step.is_some() => {
                info!("{name} gets no certificate yet: {}", error.reason);
                core.failed(&name, error, now);
            }
            Done::Ordered(name, Err(error)) => {
                self.counters.failed.inc();
                warn!("{name} gets no certificate now: {}", error.for_log());
                core.failed(&name, error, now);
            }
        }
    }

    /// Puts a newly issued certificate to use. If the certificate is rejected, its order counts as failed.
    fn add_issued(&self, core: &mut Core, name: &CertificateName, issued: &Issued, now: Now) {
        let is_first = self.chains.get().leaf(name).is_none();
        let mut added = Ok(false);
        self.chains.send_if_modified(|chains| {
            added = Arc::make_mut(chains).add(issued, now.clock);
            added == Ok(true)
        });
        if let Err(error) = added {
            warn!("{name} has no certificate: {error}");
            core.failed(name, OrderError::new(error.to_string()), now);
            return;
        }

        self.counters.issued.inc();
        let text = format!("{name} has a new certificate");
        info!("{text}");

        // Add only a name's first certificate to the event log. A renewal is logged elsewhere, by each balancer when it
        // starts to serve the renewed certificate.
        if is_first {
            scrimp_report::problem::board().events().add(SystemTime::now(), false, None, &text);
        }

        core.ordered(name, now);
        core.set_certificates(self.chains.get().dates(), now);
    }

    /// Publishes the certificates to the proxy and the other balancers, along with the domain names that still wait for
    /// one. `everywhere` has the names for which all balancers have a certificate, so that their HTTP requests may be
    /// redirected to HTTPS.
    fn publish(&self, core: &Core, everywhere: Vec<CertificateName>, challenges: &Challenges) {
        let chains = self.chains.get();
        let certificates = chains.certificates();
        let pending = core.pending();
        let own = challenges.iter().map(|(name, digest)| (name, *digest));
        let open: Vec<_> =
            own.chain(core.challenges_of_others()).map(|(name, digest)| (name.clone(), digest)).collect();
        let thumbprint = chains.keys().map(|keys| keys.thumbprint().into());
        let passed = self.passed.clone();

        let next = Managed { certificates, pending, everywhere, challenges: open, passed, thumbprint };
        self.managed.send_if_new(Arc::new(next));

        let documents = exchange::documents(&chains, challenges, core.index(self.now()));
        self.documents.send_if_modified(|old| {
            let is_new = old.index != documents.index;
            if is_new {
                *old = Arc::new(documents);
            }
            is_new
        });
    }

    /// Publishes the report of each name, and updates the problems if a report has changed.
    fn publish_report(&self, core: &Core, redirects: &Redirects, rotation: &Rotation, sources: &Sources) {
        let pools = sources.pools.get();
        let files = sources.files.get();
        let needs_public = self.authority.is_public();
        let mut report =
            core.report(self.now(), |name| names::why_unwanted(&name.to_string(), &pools, &files, needs_public));

        rotation.explain(&mut report, &sources.roster.get(), Instant::now());
        match https_port::conflict(&pools) {
            Some(conflict) => report.iter_mut().for_each(|entry| https_port::explain(&conflict, entry)),
            None => report.iter_mut().for_each(|entry| redirects.explain(entry)),
        }
        report.extend(names::left_out(&pools, &files, &report, needs_public));

        self.report.send_if_modified(|old| {
            let is_new = **old != report;
            if is_new {
                set_problems(&report, &pools, self.now().clock);
                *old = Arc::new(report);
            }
            is_new
        });
    }
}

/// Chooses how the CA validates a name. In a zone of `[lb.dns]`, a wildcard always uses `dns-01`. Any other name uses
/// it only if the domain check `over_http` shows that port 80 cannot validate the name. An error means that the DNS
/// provider has failed for a wildcard.
async fn choose_validation(
    name: &CertificateName,
    dns_01: &Dns01,
    over_http: impl Future<Output = DomainCheck>,
    history: History,
) -> Result<DomainCheck, OrderError> {
    let by_dns = DomainCheck { uses_dns_01: true, ..DomainCheck::default() };
    if let Some(domain) = name.wildcard_parent() {
        return Ok(if dns_01.has_zone(domain).await? { by_dns } else { over_http.await });
    }

    let finding = over_http.await;
    if let Some(domain) = name.domain()
        && finding.needs_dns_01(history)
        && dns_01.is_known_zone(domain).await
    {
        return Ok(by_dns);
    }
    Ok(finding)
}

/// Shows the certificate problems from `reports` in this node's status. An overdue renewal is logged again whenever its
/// message changes.
fn set_problems(reports: &[CertificateReport], pools: &Pools, now: SystemTime) {
    /// The problem that a domain has no certificate from the CA, or that its certificate is not being renewed or
    /// served.
    const AUTOMATIC_HTTPS: Kind = Kind::new("automatic-https", Alerting::Shared("certificate"));

    let owners = names::owners(pools);
    AUTOMATIC_HTTPS.set(reports.iter().filter_map(|report| {
        let owner = report.names.first().and_then(|name| owners.get(name)).copied().unwrap_or_default();
        let problem = report.to_problem()?.owned_by(owner).awaits(Awaited::Certificate(report.names.join(", ").into()));
        let is_overdue = report.state.renews().is_some_and(|at| at.get() < now);
        Some(if is_overdue { problem.logged_again_with_text() } else { problem })
    }));
}

#[cfg(test)]
mod tests;
