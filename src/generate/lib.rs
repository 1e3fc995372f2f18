//! Generate mode: writes a configuration file for nginx or HAProxy from a template, and reloads that program. nginx or
//! HAProxy then forwards the traffic in place of the built-in proxy.
//!
//! # From pools to a running configuration
//!
//! [`Generator::run`] repeats these steps. Start reading at `Run::follow` in this file.
//!
//! 1. **Wait** for new pools or certificates (`reload_limiter.rs`). Changes within 0.1 s lead to one reload, and a
//!    steady stream of changes to about one reload every 2 s.
//! 2. **Compute the template variables**, a [`Model`], from the pools (`variables.rs`).
//! 3. **Render** the file from a Tera template (`template.rs`).
//! 4. **Check** the new file with nginx or HAProxy (`apply.rs`).
//! 5. **Swap** the new file in atomically, and check it again in place (`target.rs`).
//! 6. **Reload** the program (`apply.rs`), and wait for its new worker processes (`workers.rs`).
//! 7. **Report** the outcome, and schedule the next attempt (this file).
//!
//! If a step fails, the old file stays in use and the report holds the reason. The attempt is retried with exponential
//! backoff, and on the next change. If one backend's offer or an occupied port is the cause, the file is written
//! without it (`rejected.rs`), so that the other sites are still served.
//!
//! # The other files
//!
//! - More variables: `pools.rs` (upstreams), `rules.rs` (per-path settings), `paths.rs` (regular expressions) and
//!   `settings.rs` (`[lb]`).
//! - The limits of a template: `declaration.rs` reads which keys it applies, `omitted.rs` warns of what it cannot
//!   serve, and `oversize.rs` keeps the file within its size limit. `sample.rs` builds pools for `scrimp check`.
//! - Files that the configuration refers to: `certificate.rs` (configured certificates), `managed.rs` (certificates
//!   from ACME) and `passwords.rs` (password files for nginx).
//! - Specific to one program: `nginx.rs`, `include.rs` and `haproxy.rs`. `program.rs` runs their commands.
//! - `reload_guard.rs` keeps a reload from losing a request on a kept connection.
//! - `direct.rs` reports to `scrimp revoke` which backends are still in use.
//! - `dry_run.rs` tells a deploy whether its applications are served, or would be.
//! - `ready_path.rs` responds to the requests for the ready path that nginx or HAProxy passes on.

pub mod apply;
pub mod certificate;
mod declaration;
mod direct;
pub mod dry_run;
pub mod haproxy;
pub mod include;
mod managed;
pub mod nginx;
pub mod omitted;
mod oversize;
mod passwords;
pub mod paths;
pub mod pools;
pub mod program;
pub mod ready_path;
mod rejected;
mod reload_guard;
pub mod reload_limiter;
pub mod rules;
mod sample;
pub mod settings;
pub mod target;
pub mod template;
pub mod variables;
pub mod worker_user;
pub mod workers;

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{Ipv6Addr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use apply::{Apply, Outcome};
use certificate::CertificateNames;
use dry_run::{DryRun, DryRuns};
use managed::{AcmeCertificates, CertificateDirectory};
use rejected::{Check, Group, Groups, Rejected, Search};
use reload_limiter::ReloadLimiter;
use scrimp_model::Failure;
use scrimp_model::app::{App, AppState};
use scrimp_model::backoff::Backoff;
pub use scrimp_model::certificate::{BackendTls, Certificate};
use scrimp_model::certificate::{Managed, ManagedSummary};
use scrimp_model::name::{HTTPS_PORT, Port};
use scrimp_model::pass::Pass;
use scrimp_pools::backend::Drain;
use scrimp_pools::pool::{Pools, Route};
use scrimp_report::{GenerateCounters, GenerateReport, UnservedRoute};
use scrimp_sys::time::sleep_until;
use scrimp_sys::watch::Watched as _;
pub use settings::LbSettings;
pub use template::{Template, TemplateError};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::variables::Environment;
pub use crate::variables::Model;

/// Settings of generate mode (`[lb.generate]`, `[[lb.certificate]]` and `[lb.backend-tls]`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The template from which the file is rendered.
    pub template: TemplateSource,
    /// The file to write.
    pub target: PathBuf,
    /// The command that checks the configuration after the new file is in place. If it contains `{candidate}`, it also
    /// runs before the swap, with the path of the new file substituted. `None` selects the default check of a built-in
    /// template, and no check for a custom one. An empty list disables the check.
    pub check: Option<Vec<String>>,
    /// The command that reloads the configuration. With `None`, the default of the template applies: for HAProxy, a
    /// signal to its master process. An empty list disables reloads.
    pub reload: Option<Vec<String>>,
    /// Certificates, in order of preference. If there are any, all HTTP ports except 80 speak TLS.
    pub certificates: Vec<Certificate>,
    /// Settings for the verification of backends' certificates.
    pub backend_tls: BackendTls,
    /// The other settings of `[lb]` that templates get.
    pub lb: LbSettings,
}

/// The source of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TemplateSource {
    /// `nginx`: servers for HTTP applications, to be included in nginx's `http` block.
    Nginx,
    /// `nginx-stream`: servers for TCP and UDP applications, to be included in nginx's `stream` block.
    NginxStream,
    /// `haproxy`: frontends and backends for HTTP and TCP applications. HAProxy loads the file alongside its main one.
    Haproxy,
    /// A custom Tera template. The comment at the top of `templates/nginx.conf.tera` lists all variables.
    File(PathBuf),
}

/// Errors of generate mode. Each message specifies the file or setting, and suggests a fix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The template has an error.
    #[error(transparent)]
    Template(#[from] TemplateError),
    /// The file or its directory cannot be written.
    #[error("{0}")]
    Target(Failure),
    /// A certificate cannot be used.
    #[error("{0}")]
    Certificate(Failure),
    /// The check failed or could not run.
    #[error("{0}")]
    Check(Failure),
    /// The reload failed.
    #[error("{0}")]
    Reload(Failure),
    /// nginx or HAProxy is not running. It will load the new file when it starts.
    #[error("{0}")]
    NotRunning(Failure),
}

impl Error {
    /// Returns the description of the error with the suggested fix.
    #[must_use]
    pub fn failure(&self) -> Failure {
        match self {
            Self::Template(error) => error.failure(),
            Self::Target(failure)
            | Self::Certificate(failure)
            | Self::Check(failure)
            | Self::Reload(failure)
            | Self::NotRunning(failure) => failure.clone(),
        }
    }
}

/// Maximum time after the start for which the file of an earlier run is kept while this run discovers the cluster.
/// Without this grace period, nginx would respond with 503 after each restart of scrimp. It covers two of the 15 s
/// intervals at which backends that lost their only balancer look for it.
const START_GRACE: Duration = Duration::from_secs(30);

/// After a restart, the pools must be unchanged for this long before the existing configuration file is replaced.
/// Members are discovered one by one, so the first pools are incomplete.
const START_QUIET: Duration = Duration::from_secs(1);

/// The backoff between failed attempts to apply a configuration.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Interval at which the configuration in use is checked again, because an administrator or another program may change
/// the file, or reload or stop nginx.
const RECHECK: Duration = Duration::from_secs(10);

/// Retry interval while nginx or HAProxy is not running.
const RETRY_NOT_RUNNING: Duration = Duration::from_secs(5);

/// Renders the configuration for `pools` and the certificates from ACME, as [`Generator`] does. Writes nothing, and
/// needs neither the target's directory nor nginx.
///
/// # Errors
/// The template or a certificate cannot be used.
pub fn preview(config: &Config, pools: &Pools, managed: &ManagedSummary) -> Result<String, Error> {
    let acme = CertificateDirectory::next_to(&config.target).describe(managed);
    let renderer = Renderer::load(config, Template::load(&config.template)?)?;
    Ok(renderer.render(pools, &acme, &Groups::new())?.text)
}

/// Generate mode, ready to run.
#[derive(Debug)]
pub struct Generator {
    target: PathBuf,
    renderer: Arc<Renderer>,
    apply: Apply,
    /// The directory for the certificates from ACME.
    directory: CertificateDirectory,
    counters: Arc<GenerateCounters>,
    /// A hash of the other files that nginx reads: certificates, keys and CA bundles.
    files_hash: u64,
    /// Whether other members are known to have offered applications before scrimp was restarted. If not, and service
    /// discovery supplies the backends, the first configuration file is written without waiting for members to join.
    pub expects_members: bool,
    worker_user: worker_user::WorkerUser,
    dry_runs: DryRuns,
}

/// Renders the nginx or HAProxy configuration for the pools. Separate from [`Generator`] so that it can run on another
/// thread.
#[derive(Debug)]
struct Renderer {
    source: TemplateSource,
    template: Template,
    environment: Environment,
}

impl Renderer {
    /// Checks that the template and the TLS files suit `config`, and collects the facts about this machine.
    fn load(config: &Config, template: Template) -> Result<Self, Error> {
        let backend_tls = match config.template {
            TemplateSource::Nginx | TemplateSource::NginxStream | TemplateSource::Haproxy => {
                certificate::for_openssl(&config.backend_tls)?
            }
            TemplateSource::File(_) => certificate::with_ca_bundle(&config.backend_tls)?,
        };

        template.check_backend_tls(&config.backend_tls)?;
        template.check_ready_path(config.lb.needs_ready_path)?;
        if config.template == TemplateSource::Haproxy {
            for files in &config.certificates {
                certificate::check_haproxy_key(files)?;
            }
        }

        let environment = Environment {
            ipv6: TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok(),
            has_keepalive_min_timeout: apply::nginx_command(config).is_some_and(nginx::has_keepalive_min_timeout),
            certificates: config.certificates.iter().map(CertificateNames::load).collect::<Result<_, _>>()?,
            backend_tls,
            lb: config.lb.clone(),
            ready_address: ready_path::Address::of(&config.target),
            passwords: passwords::directory(&config.target),
            reload_marker: reload_guard::marker_path(config),
            ..Environment::default()
        };
        if !environment.has_keepalive_min_timeout {
            reload_guard::warn_if_marker_is_hidden(config);
        }
        Ok(Self { source: config.template.clone(), template, environment })
    }

    /// Renders the nginx or HAProxy configuration for `pools`, without the routes of `left_out`. As long as the result
    /// is too large, also drops the routes of the nodes that take the most space in it.
    fn render(&self, pools: &Pools, acme: &AcmeCertificates, left_out: &Groups) -> Result<Rendered, Error> {
        self.render_in(self.environment.clone(), pools, acme, left_out)
    }

    /// Like [`Renderer::render`], with other facts about this machine.
    fn render_in(
        &self,
        mut environment: Environment,
        pools: &Pools,
        acme: &AcmeCertificates,
        left_out: &Groups,
    ) -> Result<Rendered, Error> {
        environment.certificates.extend_from_slice(&acme.certificates);
        environment.thumbprint.clone_from(&acme.thumbprint);
        environment.everywhere.clone_from(&acme.everywhere);
        environment.is_https_port_taken = left_out.contains(&Group::Port(HTTPS_PORT));

        let (forgeable, mut routes): (Vec<&Route>, Vec<&Route>) =
            rejected::routes(pools, left_out).into_iter().partition(|route| omitted::is_forgeable(route, pools));
        let declaration = &self.template.declaration;
        let mut oversized = Vec::new();

        loop {
            // Step 2: compute the template variables.
            let model = Model::with_routes(pools, routes.clone(), &environment, |route| declaration.closes(route));

            // Step 3: render the file.
            let text = match &model {
                Some(model) if !oversize::is_too_large(model) => self.template.render_within_limit(model)?,
                _ => None,
            };

            match (model, text) {
                (Some(model), Some(text)) => {
                    let mut warnings = Vec::from_iter(oversized.iter().map(oversize::warning));
                    warnings.extend(omitted::warnings(&self.source, declaration, &model, &routes, &forgeable));
                    let unserved = self.unserved(pools, &routes);
                    let user_lists = model.shared.user_lists;
                    return Ok(Rendered { omitted: warnings, unserved, oversized, text, user_lists });
                }
                (model, _) => {
                    // The configuration is too large, so try again without the nodes whose routes take the most space.
                    // Also drop the routes that they share with other nodes. A shared route could otherwise receive the
                    // requests for a dropped, more specific route, without that route's access restrictions.
                    let nodes = oversize::largest(&routes, model.as_ref()).ok_or_else(|| self.template.too_large())?;
                    routes.retain(|route| *route.nodes != *nodes && route.nodes.is_disjoint(nodes));
                    oversized.push(nodes.clone());
                }
            }
        }
    }
}

/// Returns a hash of the contents of certificates, keys and CA bundles. If this process cannot read a file, its
/// modification time is hashed instead.
fn hash_files(config: &Config) -> u64 {
    let mut hasher = DefaultHasher::new();
    let certificates = config.certificates.iter().flat_map(|files| [&files.chain, &files.key]);
    for file in certificates.chain(&config.backend_tls.ca) {
        let modified = |_| file.metadata().and_then(|found| found.modified()).ok();
        scrimp_sys::paths::read(file, u64::MAX).map_err(modified).hash(&mut hasher);
    }
    hasher.finish()
}

/// A rendered configuration.
struct Rendered {
    text: String,
    /// Warnings about applications that `text` omits, or serves with other settings than they request.
    omitted: Vec<Failure>,
    /// The routes at which `text` does not serve the application.
    unserved: Vec<UnservedRoute>,
    /// The nodes whose routes `text` lacks, because it would be too large with them.
    oversized: Vec<oversize::Nodes>,
    /// The lists of users for password-protected paths. `text` may contain their password hashes, or refer to their
    /// password files.
    user_lists: Vec<rules::UserList>,
}

impl Generator {
    /// Loads the template and the names of the certificates. Changes nothing.
    ///
    /// # Errors
    /// The template, a certificate or the target's directory cannot be used.
    pub fn new(config: Config, counters: Arc<GenerateCounters>) -> Result<Self, Error> {
        let template = Template::load(&config.template)?;
        Self::with_template(config, template, counters)
    }

    /// Like [`Generator::new`], with a template that is loaded already.
    ///
    /// # Errors
    /// A certificate or the target's directory cannot be used.
    pub fn with_template(config: Config, template: Template, counters: Arc<GenerateCounters>) -> Result<Self, Error> {
        Ok(Self {
            renderer: Arc::new(Renderer::load(&config, template)?),
            apply: Apply::new(&config, Arc::clone(&counters))?,
            directory: CertificateDirectory::next_to(&config.target),
            counters,
            files_hash: hash_files(&config),
            expects_members: true,
            worker_user: worker_user::WorkerUser::of(&config),
            dry_runs: DryRuns::new(),
            target: config.target,
        })
    }

    /// Returns the template in use.
    #[must_use]
    pub fn template(&self) -> &Template {
        &self.renderer.template
    }

    /// Returns which settings of applications the template applies.
    #[must_use]
    pub fn support(&self) -> omitted::TemplateSupport {
        let Renderer { source, template, .. } = &*self.renderer;
        omitted::TemplateSupport { source: source.clone(), declaration: template.declaration.clone() }
    }

    /// Returns a hash of the configured certificates, keys and CA bundles, to detect that one of these files has
    /// changed.
    #[must_use]
    pub fn files_hash(&self) -> u64 {
        self.files_hash
    }

    /// Returns the loopback address to which nginx or HAProxy forwards requests for the ready path, or `None` if the
    /// template has no ready path.
    #[must_use]
    pub fn ready_address(&self) -> Option<ready_path::Address> {
        let Renderer { template, environment, .. } = &*self.renderer;
        template.has_ready_path().then_some(environment.ready_address)
    }

    /// Returns the channel for dry runs, to which this generator replies while it runs.
    #[must_use]
    pub fn dry_runs(&self) -> mpsc::Sender<DryRun> {
        self.dry_runs.sender.clone()
    }

    /// Makes nginx load its configuration again even if the generated file does not change.
    pub fn force_reload(&mut self) {
        self.apply.force_reload();
    }

    /// Renders the configuration for `pools`.
    ///
    /// # Errors
    /// The template fails for these pools.
    pub fn render(&self, pools: &Pools) -> Result<String, Error> {
        self.counters.renders.inc();
        self.renderer.render(pools, &AcmeCertificates::default(), &Groups::new()).map(|rendered| rendered.text)
    }

    /// Whether a key of `[lb]`, such as `timeouts.connect`, has an effect with the template.
    #[must_use]
    pub fn uses(&self, key: &str) -> bool {
        let environment = &self.renderer.environment;
        if !self.renderer.template.declaration.applies_lb_key(key, &environment.lb.timeouts) {
            return false;
        }

        // The setting that forwards ACME challenges to the application has an effect only for domains with a configured
        // certificate file.
        key != "acme.pass-challenges"
            || environment.lb.pass_challenges.iter().all(|domain| environment.is_in_file(domain))
    }

    /// Returns the warnings that `scrimp status` would show for `app` with this template. If there are none but the
    /// template does not serve the application's protocol, returns a warning about that.
    #[must_use]
    pub fn warnings(&self, app: &App) -> Vec<String> {
        let pools = sample::pools(app, Instant::now());
        let is_served = self.renderer.template.declaration.serves(app.protocol.transport());

        match self.renderer.render(&pools, &AcmeCertificates::default(), &Groups::new()) {
            Ok(rendered) if rendered.omitted.is_empty() && !is_served => {
                vec![format!("the template does not serve {} applications, such as {}", app.protocol, app.name)]
            }
            Ok(rendered) => rendered.omitted.iter().map(ToString::to_string).collect(),
            Err(error) => vec![error.to_string()],
        }
    }

    /// Returns the general limitations of the template, which do not depend on the applications that backends offer.
    #[must_use]
    pub fn caveats(&self) -> &'static [&'static str] {
        omitted::caveats(&self.renderer.source)
    }

    /// Checks that nginx accepts a generated file without any routes, together with the rest of its current
    /// configuration. Changes nothing.
    ///
    /// # Errors
    /// nginx would reject the file, or would not load it.
    pub async fn check(&self) -> Result<(), Error> {
        let text = self.render(&Pools::default())?;
        self.apply.check(&text).await
    }

    /// Writes a new configuration whenever the pools or the certificates change, until `shutdown`.
    ///
    /// The first one is written at once, even without backends. But if an earlier run has left a file, that file stays
    /// until the cluster is discovered, for at most 30 s. If `report` comes from an earlier generator, it is continued.
    pub async fn run(
        self,
        pools: watch::Receiver<Arc<Pools>>,
        managed: watch::Receiver<Arc<Managed>>,
        report: watch::Sender<Arc<GenerateReport>>,
        shutdown: CancellationToken,
    ) {
        Run::new(self, report).follow(pools, managed, shutdown).await;
    }
}

/// State of [`Generator::run`].
struct Run {
    generator: Generator,
    report: watch::Sender<Arc<GenerateReport>>,
    limiter: ReloadLimiter,
    /// When to apply the configuration again, even if the pools and certificates have not changed.
    retry: Option<Instant>,
    /// The delay before the retry if the next attempt fails.
    backoff: Duration,
    /// Time until which the configuration file from before scrimp's restart is kept, unless the cluster is discovered
    /// sooner.
    hold_until: Option<Instant>,
    /// When the pools last changed.
    changed_at: Instant,
    rejected: Rejected,
    /// Whether the current configuration file was written since scrimp started. An older file may refer to certificates
    /// that no longer exist.
    has_written: bool,
    /// Whether the running file may be one without guards: see `reload_guard.rs`.
    may_lack_guards: bool,
}

/// The result of writing and loading one file.
struct Attempt {
    outcome: Result<Outcome, Error>,
    /// Warnings about applications that the generated file omits or does not serve as configured, and about too many
    /// worker processes left over from earlier reloads.
    warnings: Vec<Failure>,
    /// The routes at which the generated file does not serve the application.
    unserved: Vec<UnservedRoute>,
}

impl Attempt {
    /// Creates the result of an attempt that has failed before it had a file to load.
    fn failed(error: Error) -> Self {
        Self { outcome: Err(error), warnings: Vec::new(), unserved: Vec::new() }
    }

    /// Whether the new configuration file stays in place: nginx or HAProxy has loaded it, or will load it when it
    /// starts.
    fn is_installed(&self) -> bool {
        matches!(self.outcome, Ok(_) | Err(Error::NotRunning(_)))
    }
}

impl Run {
    fn new(mut generator: Generator, report: watch::Sender<Arc<GenerateReport>>) -> Self {
        let last = report.get();
        let is_first = last.last_ok.is_none() && last.error.is_none();
        if last.error.is_some() {
            generator.apply.force_reload();
        }

        let target = generator.target.display().to_string();
        let last_ok = if last.target == target { last.last_ok } else { None };
        let ok = last_ok.is_some() && last.error.is_none();
        let declaration = &generator.renderer.template.declaration;
        let transports = declaration::TRANSPORTS.into_iter().filter(|kind| declaration.serves(*kind)).collect();
        report.send_replace(Arc::new(GenerateReport {
            target,
            ok,
            last_ok,
            transports,
            ..GenerateReport::clone(&last)
        }));
        if is_first && !generator.apply.has_file() {
            direct::change(&report, |backends| backends.in_file = Some(Vec::new()));
        }

        let now = Instant::now();
        let hold_until = (is_first && generator.apply.has_file()).then(|| now + START_GRACE);
        let limiter = ReloadLimiter::new(now);
        Self {
            generator,
            report,
            limiter,
            retry: Some(now),
            backoff: BACKOFF.initial,
            hold_until,
            changed_at: now,
            rejected: Rejected::default(),
            has_written: false,
            may_lack_guards: true,
        }
    }

    /// Runs the main loop: waits for changes, and applies them when the reload limiter allows it or a retry is due.
    async fn follow(
        mut self,
        mut pools: watch::Receiver<Arc<Pools>>,
        mut managed: watch::Receiver<Arc<Managed>>,
        shutdown: CancellationToken,
    ) {
        if let Err(error) = self.generator.apply.recover().await {
            self.report(Attempt::failed(error), 0);
        }

        loop {
            // Step 1: wait for changes, until the limiter allows a reload or a retry is due.
            let due = [self.limiter.due(), self.retry].into_iter().flatten().min();
            tokio::select! {
                () = shutdown.cancelled() => return,
                changed = pools.changed() => match changed {
                    Ok(()) => {
                        self.changed_at = Instant::now();
                        self.limiter.changed(self.changed_at);
                    }
                    Err(_) => return,
                },
                // Without automatic HTTPS the channel is closed. The pattern then fails, which disables this branch.
                Ok(()) = managed.changed() => self.limiter.changed(Instant::now()),
                Some(request) = self.generator.dry_runs.next() => self.dry_run(request, &pools.get(), managed.get()).await,
                () = sleep_until(due) => {
                    // Steps 2 to 7 of the module documentation: render, check, install and reload. `select!` never
                    // cancels a handler, so a shutdown cannot interrupt them.
                    self.update(pools.get_and_update(), managed.get_and_update()).await;
                }
            }
        }
    }

    /// Writes and loads the configuration for `pools`, unless the file from before scrimp's restart must still be kept.
    /// Schedules the next attempt.
    async fn update(&mut self, pools: Arc<Pools>, managed: Arc<Managed>) {
        self.limiter.begin();

        self.retry = self.hold_until(&pools).filter(|until| Instant::now() < *until);
        if self.retry.is_some() {
            return;
        }
        self.hold_until = None;

        // Review the ports and backends that are left out of the configuration because they made earlier attempts fail.
        // They may work now.
        let taken_ports = self.review_ports(&pools, &managed).await;
        self.review_rejected_backend(&pools, &managed).await;

        // Steps 2 to 6: compute the variables, render, check, swap and reload.
        self.generator.counters.renders.inc();
        let direct_backends = self.before_loading(&pools);
        let mut attempt = self.write(&pools, &managed).await;
        if attempt.outcome.is_err() {
            attempt = self.work_around(attempt, taken_ports, &pools, &managed).await;
        }

        // Step 7: schedule the next attempt, and report this one.
        self.schedule_next(&attempt.outcome);
        self.finish(attempt, &pools, direct_backends);
    }

    /// Returns the time until which the configuration file from before scrimp's restart is kept, provided that `pools`
    /// do not change again. Returns `None` if there is no such file to keep.
    fn hold_until(&self, pools: &Pools) -> Option<Instant> {
        let hold_until = self.hold_until?;
        let is_discovered = self.is_discovered(pools);
        Some(if is_discovered { hold_until.min(self.changed_at + START_QUIET) } else { hold_until })
    }

    /// Whether enough of the cluster is known for `pools` to replace the configuration file from before scrimp's
    /// restart.
    ///
    /// Having a route is not enough. Routes that use service discovery, and routes restored from before the restart,
    /// exist from the start, even before any backend or member is known.
    fn is_discovered(&self, pools: &Pools) -> bool {
        let is_listed = |route: &&Route| pools.listed.iter().any(|listed| listed.app.name == route.pool.app);
        let (listed, others): (Vec<&Route>, Vec<&Route>) = pools.routes.iter().partition(is_listed);

        let has_offers = others.iter().any(|route| route.ends_at.is_none()) || !pools.refused.is_empty();
        let needs_no_members = !listed.is_empty() && !self.generator.expects_members;
        let are_lists_loaded = listed.iter().all(|route| !route.pool.backends.is_empty());
        (has_offers || needs_no_members) && are_lists_loaded
    }

    /// Reviews the listen ports that were left out of the configuration because another program used them, and readmits
    /// those that are free or due for a retry. Returns the ports that automatic HTTPS needs but that are already in
    /// use.
    async fn review_ports(&mut self, pools: &Pools, managed: &Managed) -> BTreeSet<Port> {
        let in_use = self.ports_in_use(self.rejected.ports()).await;
        let for_acme = self.ports_for_acme(pools, managed);
        self.rejected.retry_ports(pools, &for_acme, &in_use, Instant::now());

        // Probe the ports before the new configuration file is installed: `ports_in_use` ignores the ports that the
        // installed file listens on.
        let taken = self.ports_in_use(for_acme).await;
        self.generator.apply.foreign_ports.clone_from(&taken);
        taken
    }

    /// Retries one backend that was left out because it made the configuration invalid, if its retry is due. Readmits
    /// it if a configuration that includes it now passes the check.
    async fn review_rejected_backend(&mut self, pools: &Arc<Pools>, managed: &Arc<Managed>) {
        let Some(backend) = self.rejected.due_backend(pools, Instant::now()) else { return };

        let mut others = self.rejected.groups();
        others.remove(&backend);
        let check = self.try_out(pools, managed, others).await;
        self.rejected.record(backend, &check);
    }

    /// Records that nginx may start to use the backends of `pools`, and forces a reload if a drain needs one. Returns
    /// the credentials of the backends to which nginx will connect directly, not through the tunnel.
    fn before_loading(&mut self, pools: &Pools) -> Vec<Arc<Pass>> {
        // nginx may use the ready backends as soon as it reloads, so publish their health and readiness before the
        // reload.
        let public = || pools.public_endpoints().map(|(_, endpoint)| endpoint);
        for endpoint in public().filter(|endpoint| endpoint.condition.app_state == AppState::Ready) {
            endpoint.load.set_condition(&endpoint.condition);
        }
        let direct_backends = direct::note_loading(&self.report, pools);

        // The last backend of a pool stays in the configuration while it drains, so the file may be unchanged. Reload
        // anyway, to learn when the drain is complete: the backend's open requests then stay with nginx's old worker
        // processes, which exit when they have finished. A program whose stable alias passes to another needs no such
        // reload, because scrimp moves and counts its connections.
        let is_last = |drain: Option<Drain>| drain.is_some_and(|drain| drain.is_last);
        let mut new_drains = public().filter(|one| is_last(pools.drain_of(one)) && !is_last(one.load.drain()));
        if new_drains.any(|endpoint| !pools.has_heir(endpoint)) {
            self.generator.apply.force_reload();
        }

        direct_backends
    }

    /// Follows up on a failed attempt to apply the configuration: tries again without the backends or listen ports that
    /// caused the failure. Returns the attempt to report. `taken_ports` are the ports that other programs are already
    /// known to use.
    async fn work_around(
        &mut self,
        mut attempt: Attempt,
        mut taken_ports: BTreeSet<Port>,
        pools: &Arc<Pools>,
        managed: &Arc<Managed>,
    ) -> Attempt {
        if matches!(attempt.outcome, Err(Error::Check(_)))
            && let Some(found) = self.search(pools, managed).await
        {
            self.rejected = found;
            attempt = self.write(pools, managed).await;
        }

        // A listen port that another program uses normally makes only nginx's reload fail. But an occupied port 443 can
        // also fail the configuration check, or keep a stopped nginx from starting. So retry without the occupied ports
        // after any kind of error.
        if matches!(attempt.outcome, Err(Error::Reload(_))) {
            taken_ports.extend(self.ports_in_use(rejected::claimed_ports(pools)).await);
        }
        if attempt.outcome.is_err()
            && let Some(without_ports) = self.write_without_ports(&taken_ports, pools, managed).await
        {
            attempt = without_ports;
        }

        // If the reload still fails, point the administrator to the ports that other programs use.
        if let Err(Error::Reload(error)) = &mut attempt.outcome {
            for port in self.ports_in_use(rejected::tcp_ports(pools)).await {
                let earlier = error.fix().map_or_default(|fix| format!("{fix}, and "));
                *error = error.clone().with_fix(format!("{earlier}check which program has port {port}"));
            }
        }

        attempt
    }

    /// Counts this attempt against the rate limit for reloads, unless nothing changed. Schedules the next attempt: a
    /// periodic recheck, or a retry after a failure.
    fn schedule_next(&mut self, outcome: &Result<Outcome, Error>) {
        if *outcome != Ok(Outcome::Unchanged) {
            self.limiter.take_token(Instant::now());
        }

        let delay = match outcome {
            Ok(_) => RECHECK,
            Err(Error::NotRunning(_)) => RETRY_NOT_RUNNING,
            Err(_) => self.backoff,
        };
        self.retry = Some(Instant::now() + delay);
        self.backoff = if outcome.is_ok() { BACKOFF.initial } else { BACKOFF.after(self.backoff) };
    }

    /// Publishes the result of an attempt to apply the configuration: updates the metrics, the shared state of each
    /// backend, and the status report.
    fn finish(&mut self, mut attempt: Attempt, pools: &Pools, direct_backends: Vec<Arc<Pass>>) {
        if attempt.outcome.is_ok() {
            self.generator.counters.revision.set(pools.revision);
            attempt.warnings.extend_from_slice(self.generator.apply.warnings());
            attempt.warnings.extend(self.generator.apply.program().old_workers_warning());
        } else {
            self.generator.counters.failures.inc();
        }

        if attempt.is_installed() {
            // Only now has nginx stopped using the backends that are not ready, so store the health and readiness of
            // all backends in their shared state. Calling `update_loads` on empty pools does that without signalling
            // that any backend was removed.
            Pools::default().update_loads(pools);
            direct::note_loaded(&self.report, direct_backends, self.generator.apply.program());
            self.has_written = true;
        }

        self.report(attempt, pools.revision);
    }

    /// Renders the configuration file, leaving out the backends and ports that made earlier attempts fail. Then checks,
    /// installs and loads it.
    async fn write(&mut self, pools: &Arc<Pools>, managed: &Arc<Managed>) -> Attempt {
        // Steps 2 and 3: compute the variables, and render.
        let (Rendered { text, omitted, unserved, user_lists, .. }, acme) =
            match self.prepare(pools, managed, self.rejected.groups()).await {
                Ok(prepared) => prepared,
                Err(error) => return Attempt::failed(error),
            };

        let text = self.unguarded_file(pools, &acme).await.unwrap_or(text);

        // Steps 4 to 6: check, swap and reload.
        let outcome = self.generator.apply.apply(&text).await;

        // The old configuration needs its certificates and password files until the new one is in use.
        if outcome.is_ok() {
            self.generator.directory.tidy(&acme);
            passwords::tidy(&self.generator.renderer.environment.passwords, &user_lists);
        }

        Attempt { outcome, warnings: [self.rejected.warnings(pools), omitted].concat(), unserved }
    }

    async fn ports_in_use(&self, ports: BTreeSet<Port>) -> BTreeSet<Port> {
        self.generator.apply.ports_in_use(ports, self.report.get().is_down).await
    }

    /// Returns port 443 if the configuration may omit it when it is unavailable, and otherwise an empty set. It may if
    /// only automatic HTTPS and backends invited with `--domain` need the port, because the sites are then still served
    /// over HTTP.
    fn ports_for_acme(&self, pools: &Pools, managed: &Managed) -> BTreeSet<Port> {
        let has_names = !managed.certificates.is_empty() || !managed.pending.is_empty();
        let has_files = !self.generator.renderer.environment.certificates.is_empty();
        let is_optional = !rejected::claims_https_port(pools) || rejected::claimed_ports(pools).contains(&HTTPS_PORT);

        if has_names && !has_files && is_optional { BTreeSet::from([HTTPS_PORT]) } else { BTreeSet::new() }
    }

    /// Like [`Run::write`], but omits the listen ports that other programs have `taken`. Returns `None` if the
    /// configuration still cannot be applied.
    async fn write_without_ports(
        &mut self,
        taken: &BTreeSet<Port>,
        pools: &Arc<Pools>,
        managed: &Arc<Managed>,
    ) -> Option<Attempt> {
        let without = self.rejected.without_ports(taken, Instant::now())?;
        let before = std::mem::replace(&mut self.rejected, without);

        // Reload even if the file does not change: only a successful reload shows that the occupied ports caused the
        // failure.
        self.generator.apply.force_reload();
        let attempt = self.write(pools, managed).await;
        if !attempt.is_installed() {
            self.rejected = before;
            return None;
        }

        Some(attempt)
    }

    /// Renders the pools on a blocking thread, and writes the certificates and password files that the result refers
    /// to.
    async fn prepare(
        &mut self,
        pools: &Arc<Pools>,
        managed: &Arc<Managed>,
        left_out: Groups,
    ) -> Result<(Rendered, AcmeCertificates), Error> {
        let renderer = Arc::clone(&self.generator.renderer);
        let directory = self.generator.directory.clone();
        let pools = Arc::clone(pools);
        let managed = Arc::clone(managed);
        let render = move || {
            let acme = directory.write(&managed)?;
            let rendered = renderer.render(&pools, &acme, &left_out)?;
            passwords::write(&renderer.environment.passwords, &rendered.user_lists, &rendered.text)?;
            Ok::<_, Error>((rendered, acme))
        };

        let (rendered, acme) = apply::blocking(render).await?;
        self.generator.apply.set_private(!rendered.user_lists.is_empty());
        Ok((rendered, acme))
    }

    /// Renders a configuration for `pools` without the routes of `left_out`, and has nginx or HAProxy check it without
    /// loading it.
    async fn try_out(&mut self, pools: &Arc<Pools>, managed: &Arc<Managed>, left_out: Groups) -> Check {
        let began = Instant::now();
        let outcome = match self.prepare(pools, managed, left_out).await {
            Ok((rendered, _)) => self.generator.apply.try_out(&rendered.text).await,
            Err(error) => Err(error),
        };

        Check {
            error: outcome.err().map(|error| error.failure().description()),
            ended: Instant::now(),
            took: began.elapsed(),
        }
    }

    /// Searches for the backends whose offers make the generated configuration fail its check, and returns all that
    /// must be left out of it. Returns `None` if the last good file should stay: either no offer is the cause, or
    /// leaving those backends out would leave no site to serve.
    async fn search(&mut self, pools: &Arc<Pools>, managed: &Arc<Managed>) -> Option<Rejected> {
        let mut search = Search::new(pools, self.rejected.clone())?;

        if self.has_written {
            // If even the file in use now fails the check, no backend's offer is to blame: the user's own nginx or
            // HAProxy configuration has changed.
            self.generator.apply.check_current_file().await.ok()?;
        }

        while let Some(left_out) = search.left_out() {
            search = search.record(&self.try_out(pools, managed, left_out).await)?;
        }
        search.finish(pools)
    }

    /// Publishes the result of an attempt for the pools with this `revision`. The problems that `scrimp status` lists
    /// are derived from that report.
    fn report(&self, Attempt { outcome, warnings, unserved }: Attempt, revision: u64) {
        let last = self.report.get();
        let mut next = GenerateReport { ok: outcome.is_ok(), error: None, warnings, ..GenerateReport::clone(&last) };
        next.revision = revision;
        next.unserved = Arc::new(unserved);

        // A mistake in another file fails the check before a reload could show that the program has stopped.
        next.is_down =
            matches!(outcome, Err(Error::NotRunning(_))) || (outcome.is_err() && self.generator.apply.has_stopped());
        next.lacks_https = self.rejected.ports().contains(&HTTPS_PORT);

        match outcome {
            Ok(outcome) => {
                next.last_ok = Some(SystemTime::now().into());
                if outcome == Outcome::Applied {
                    tracing::info!(file = %next.target, "generated configuration is in use");
                }
            }
            Err(error) => {
                let reason = match &error {
                    Error::NotRunning(reason) => reason.clone(),
                    other => other.failure().context("the last good file stays in use"),
                };
                next.error = Some(reason);
            }
        }

        self.report.send_replace(Arc::new(next));
    }
}
