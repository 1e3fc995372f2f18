//! The admin API of a running node: HTTP on a unix socket or a TCP port.
//!
//! The node fills [`Sources`] with the receivers of all reports. `show` converts the reports to the types of [`view`].
//! The server sends these as JSON. The commands in `scrimp-cli`, such as `scrimp status`, read and print them.

mod absent;
mod address;
mod alerts;
mod bind;
mod config_files;
pub mod explain;
mod history;
mod invitations;
mod metrics;
mod open;
mod outliers;
mod page;
pub mod problems;
mod readiness;
mod recorder;
mod relay;
mod releases;
mod removals;
mod request_totals;
mod routes;
mod seeds;
mod serve;
mod service;
mod show;
mod unhealthy;
pub mod view;

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

pub use address::{AdminAddr, AdminAddrError};
pub use bind::AdminError;
pub use config_files::same_except_programs;
pub use history::History;
pub use invitations::InvitationRequest;
use parking_lot::Mutex;
pub use recorder::Recorder;
pub use relay::{RelayClient, RelayRequest};
pub use routes::{VERSION_HEADER, is_ip_or_localhost};
use scrimp_model::Failure;
use scrimp_model::certificate::Managed;
use scrimp_model::member::{Role, Roster};
use scrimp_model::name::{DomainPattern, NodeName};
use scrimp_pools::pool::Pools;
use scrimp_report::balancers::Balancers;
use scrimp_report::failover::{FailoverCounters, FailoverReport};
use scrimp_report::problem::{Alerting, Board, Kind};
use scrimp_report::releases::DepotHandle;
use scrimp_report::requests::{BackendRequest, ForgetRequest, OpenRequest, RemovalRequest};
use scrimp_report::{
    CertificateReport, ConfigReport, GenerateCounters, GenerateReport, GossipCounters, HttpsCounters, JoinReport,
    KeyReport, ListReport, ListenReport, LocalAppReport, NoticeReport, ProgramsReport, ProxyCounters, SeedCounters,
    SeedReport,
};
use scrimp_sys::inherited::PassedSocket;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// The phase of a node's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lifecycle {
    /// The node is not ready yet.
    Starting,
    /// The node is serving.
    Ready,
    /// The node finishes open requests before it exits.
    Draining,
}

/// Facts about a node that do not change while it runs. Its id, address and cluster come from the roster.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    /// The node's name.
    pub name: NodeName,
    /// The node's role.
    pub role: Role,
    /// When the node was started.
    pub started: SystemTime,
    /// Whether this process has replaced a running one.
    pub is_upgrade: bool,
}

/// The channel for the reply to `POST /v1/reload`: a summary of the changes, or the reason why nothing was changed.
pub type ReloadReply = oneshot::Sender<Result<String, Failure>>;

/// The problem of a balancer that is leaving: it keeps serving while its clients move to other balancers. `scrimp
/// drain` shows the problem's text as its progress.
pub const LEAVING: Kind = Kind::new(LEAVING_NAME, Alerting::Never).not_logged();

/// The name of [`LEAVING`] in JSON.
pub const LEAVING_NAME: &str = "leaving";

/// The JSON name for the kind of problem that a backend shows in its status when a balancer reports trouble with one of
/// that backend's applications.
pub const FEEDBACK_NAME: &str = "balancer-feedback";

/// The state of all parts of a node, from which the admin API builds its responses.
#[derive(Debug, Clone)]
pub struct Sources {
    /// This node.
    pub node: NodeInfo,
    /// Whether the node is starting, ready or draining.
    pub lifecycle: watch::Receiver<Lifecycle>,
    /// The members of the cluster.
    pub roster: watch::Receiver<Arc<Roster>>,
    /// The state that each balancer, including this one, shares with the other balancers. `None` on a backend.
    pub balancers: Option<Balancers>,
    /// The pools, `None` on a backend.
    pub pools: Option<watch::Receiver<Arc<Pools>>>,
    /// The certificates that this balancer obtains automatically (ACME). Only their [`Managed::summary`] is shown.
    pub managed: watch::Receiver<Arc<Managed>>,
    /// Whether this node is alone, and why.
    pub join: watch::Receiver<Arc<JoinReport>>,
    /// The cluster keys of this node and of the other members.
    pub keys: watch::Receiver<Arc<KeyReport>>,
    /// The state of the seed stores.
    pub seeds: watch::Receiver<Arc<SeedReport>>,
    /// The state of the configuration files.
    pub files: watch::Receiver<Arc<ConfigReport>>,
    /// The termination notices for this machine.
    pub notices: watch::Receiver<Arc<NoticeReport>>,
    /// The listen ports of the proxy, if this node has one.
    pub listeners: Option<watch::Receiver<Arc<Vec<ListenReport>>>>,
    /// The state of the generated configuration, in generate mode.
    pub generate: Option<watch::Receiver<Arc<GenerateReport>>>,
    /// The state of the TLS certificates that this balancer loads from files. `None` on a backend.
    pub certificates: Option<watch::Receiver<Arc<Vec<CertificateReport>>>>,
    /// The state of each name for which this balancer obtains certificates automatically. `None` without automatic
    /// HTTPS.
    pub https: Option<watch::Receiver<Arc<Vec<CertificateReport>>>>,
    /// The counters of certificate orders. `None` without automatic HTTPS.
    pub https_counters: Option<Arc<HttpsCounters>>,
    /// The state of the floating IP address and the DNS names that the failover moves to ready balancers. `None` on a
    /// backend.
    pub failover: Option<watch::Receiver<Arc<Vec<FailoverReport>>>>,
    /// The counters of the failover. `None` on a backend.
    pub failover_counters: Option<Arc<FailoverCounters>>,
    /// The problems of this node, and its events of the last day.
    pub problems: Arc<Board>,
    /// The traffic of the last day. Empty unless this node has a proxy.
    pub history: Arc<Mutex<History>>,
    /// The applications of this machine that the node offers.
    pub local_apps: Option<watch::Receiver<Arc<Vec<LocalAppReport>>>>,
    /// The programs of a backend.
    pub programs: Option<watch::Receiver<ProgramsReport>>,
    /// The state of external service discovery. A balancer discovers backends that do not run scrimp, and a backend
    /// discovers its local containers.
    pub lists: Option<watch::Receiver<Arc<Vec<ListReport>>>>,
    /// The nodes that use internal applications, such as databases, through this balancer. `None` on a backend.
    pub uses: Option<watch::Receiver<Arc<Vec<scrimp_report::UseReport>>>>,
    /// The counters of the gossip.
    pub gossip_counters: Arc<GossipCounters>,
    /// The counters of the seed stores.
    pub seed_counters: Arc<SeedCounters>,
    /// The counters of the proxy, if this node has one.
    pub proxy_counters: Option<Arc<ProxyCounters>>,
    /// The counters of generate mode, if this node uses it.
    pub generate_counters: Option<Arc<GenerateCounters>>,
    /// The channel for requests to reload the configuration. A full channel means that a reload is in progress.
    pub reload: mpsc::Sender<ReloadReply>,
    /// Receives requests to read only the key file again, if this node is a backend.
    pub key_reload: Option<mpsc::Sender<ReloadReply>>,
    /// Receives requests to drain the applications of this machine and to restart their program.
    pub backend: Option<mpsc::Sender<BackendRequest>>,
    /// Receives requests to run one step of a deploy.
    pub deploys: Option<mpsc::Sender<scrimp_report::requests::DeployRequest>>,
    /// Receives requests for invitations, if this node is a balancer.
    pub invitations: Option<mpsc::Sender<InvitationRequest>>,
    /// Receives requests to remove backends, if this node is a balancer.
    pub removals: Option<mpsc::Sender<RemovalRequest>>,
    /// Receives the connections of this machine's applier.
    pub relay: Option<mpsc::Sender<RelayRequest>>,
    /// Receives requests to open a closed route, if this node is a balancer.
    pub open: Option<mpsc::Sender<OpenRequest>>,
    /// Receives requests to end an alert, if this node is a balancer.
    pub alerts: Option<mpsc::Sender<ForgetRequest>>,
    /// The releases of the cluster's sites, and the commands that change them, if this node is a balancer.
    pub depot: Option<DepotHandle>,
}

/// The server with its bound sockets. It accepts connections after [`Admin::serve`] is called.
#[derive(Debug)]
pub struct Admin {
    listeners: Vec<bind::Listener>,
    token: Option<Arc<str>>,
    hosts: Vec<DomainPattern>,
}

impl Admin {
    /// Binds all addresses, and a [read-only socket](AdminAddr::read_only) next to each unix socket. If `token` is set,
    /// `POST` requests need it on all TCP addresses. This can be called outside of a tokio runtime. The socket files
    /// are removed when the value is dropped or [`Admin::serve`] returns.
    ///
    /// # Errors
    /// If an address cannot be bound. The error says what to do.
    pub fn bind(addresses: &[AdminAddr], token: Option<String>) -> Result<Self, AdminError> {
        let mut listeners: Vec<_> = addresses.iter().map(bind::Listener::bind).collect::<Result<_, _>>()?;

        for address in addresses.iter().filter_map(AdminAddr::read_only).filter(|address| !addresses.contains(address))
        {
            match bind::Listener::bind(&address) {
                Ok(listener) => listeners.push(listener),
                // Only warn: the user did not configure the read-only socket, so its failure must not stop the node.
                Err(error) => tracing::warn!("`scrimp ui` will not reach this node: {error}"),
            }
        }

        Ok(Self { listeners, token: token.map(Arc::from), hosts: Vec::new() })
    }

    /// Also allows these host names in requests to TCP addresses. IP addresses, localhost and the names of this machine
    /// and of the node are always allowed.
    #[must_use]
    pub fn with_hosts(self, hosts: Vec<DomainPattern>) -> Self {
        Self { hosts, ..self }
    }

    /// Returns the bound addresses. Port 0 is replaced by the port that the system has chosen.
    #[must_use]
    pub fn addresses(&self) -> Vec<AdminAddr> {
        self.listeners.iter().map(|listener| listener.address().clone()).collect()
    }

    /// Duplicates all listening sockets, so that an upgrade can pass them to the new process.
    ///
    /// # Errors
    /// If no file descriptor is available.
    pub fn sockets(&self) -> io::Result<Vec<PassedSocket>> {
        self.listeners.iter().map(bind::Listener::duplicate).collect()
    }

    /// Serves requests until `shutdown` is cancelled. Open requests then have one second to finish. Returns earlier
    /// only if an address can no longer be served. Must be called in a tokio runtime.
    pub async fn serve(self, sources: Sources, shutdown: CancellationToken) {
        serve::run(self, sources, shutdown).await;
    }
}
