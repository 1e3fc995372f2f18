//! Serves a balancer's readiness endpoint when nginx or HAProxy serves the clients (generate mode). That server
//! forwards readiness checks to a loopback address at which scrimp listens.
//!
//! Compared with a static response in the generated configuration, a change of readiness needs no reload, and a crash
//! of scrimp is noticed. If scrimp does not respond, nginx or HAProxy responds with `not-ready`: it still serves
//! clients, but with a list of backends that nothing updates, and without the tunnel.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use scrimp_model::key::derive;
use scrimp_model::ready_path::{Identity, PATH};
use scrimp_model::tunnel::alias_port;
use scrimp_pools::pool::Pools;
use scrimp_report::balancers::BalancerState;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::inherited::{self, PassedSocket};
use scrimp_sys::local_address::has_low_ports;
use scrimp_sys::watch::Watched as _;
use serde::Serialize;
use socket2::Type;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// The problem that is reported while scrimp cannot listen on the loopback address to which nginx or HAProxy forwards
/// readiness checks.
const CANNOT_LISTEN: Kind = Kind::new("ready-path", Alerting::Local("ready path"));

/// Maximum number of requests that are handled at once. Further ones wait in the listen backlog.
const REQUESTS_MAX: usize = 32;

/// Length of the listen backlog. The kernel's `somaxconn` may lower it.
const BACKLOG: u32 = 4096;

/// Timeout for serving one readiness check.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Time until a failed bind or accept is repeated.
const RETRY: Duration = Duration::from_secs(1);

/// The variable `ready` of templates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ReadyModel {
    /// The URL path at which a balancer reports whether it is ready.
    pub path: &'static str,
    /// The loopback address to which nginx or HAProxy forwards readiness checks for scrimp to respond to, as `IP:PORT`.
    pub address: String,
    /// The name of the cluster, for the readiness response. Empty if it is not known.
    pub cluster: String,
    /// The name of this balancer, for the readiness response. Empty if it is not known.
    pub node: String,
}

impl ReadyModel {
    pub(crate) fn new(address: Address, identity: Option<&Identity>) -> Self {
        let (cluster, node) = identity.map_or_default(|own| (own.cluster.to_string(), own.node.to_string()));
        Self { path: PATH, address: address.socket().to_string(), cluster, node }
    }
}

/// The loopback address to which nginx or HAProxy forwards readiness checks, for scrimp to respond to. It is in
/// 127.78.0.0/16, and has the same port as the loopback aliases of tunneled applications.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Address {
    number: [u8; 2],
    has_low_ports: bool,
}

impl Address {
    /// Derives the address from the path `lb.generate.target`, so that it stays the same after a restart and differs
    /// between the balancers of one machine.
    pub(crate) fn of(target: &Path) -> Self {
        let [high, low, ..] = derive(&[], "ready path", &[target.as_os_str().as_bytes()]);
        Self { number: [high, low], has_low_ports: has_low_ports() }
    }

    fn socket(self) -> SocketAddr {
        (Ipv4Addr::new(127, 78, self.number[0], self.number[1]), alias_port(self.has_low_ports)).into()
    }
}

/// A small HTTP server that responds to the readiness checks that nginx or HAProxy forwards to scrimp. It stops when
/// dropped.
#[derive(Debug)]
pub struct Responder {
    address: Address,
    /// The listening socket. It is unset until binding has succeeded.
    listener: Arc<OnceLock<TcpListener>>,
    _task: AbortOnDropHandle<()>,
}

impl Responder {
    /// Starts to listen. If that fails, it reports a problem and retries each second.
    #[must_use]
    pub fn start(
        address: Address,
        pools: watch::Receiver<Arc<Pools>>,
        state: watch::Receiver<Arc<BalancerState>>,
    ) -> Self {
        let listener = Arc::<OnceLock<TcpListener>>::default();
        let shared = Arc::clone(&listener);
        let task = tokio::spawn(async move {
            let opened = open(address.socket()).await;
            let response = || Some(pools.get().identity.as_ref()?.response(state.get().readiness.is_ready()));
            serve(shared.get_or_init(|| opened), response).await;
        });

        Self { address, listener, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns the address at which the responder listens.
    #[must_use]
    pub fn address(&self) -> Address {
        self.address
    }

    /// Duplicates the listening socket, for the process that replaces this one in an upgrade. Returns `None` if the
    /// responder is not listening yet.
    ///
    /// # Errors
    /// If all file descriptors are in use.
    pub fn socket(&self) -> io::Result<Option<PassedSocket>> {
        self.listener.get().map(|listener| PassedSocket::copy(listener, false)).transpose()
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        CANNOT_LISTEN.clear();
    }
}

/// Binds `address`. Reports a problem and retries until that succeeds.
async fn open(address: SocketAddr) -> TcpListener {
    loop {
        match bind(address) {
            Ok(listener) => {
                CANNOT_LISTEN.clear();
                return listener;
            }
            Err(error) => {
                let message = format!("cannot listen at {address}, so {PATH} says not-ready: {error}");
                let fix = format!("let no other program use port {} of this machine", address.port());
                CANNOT_LISTEN.set([Problem::new(address, message).with_fix(fix)]);
            }
        }
        sleep(RETRY).await;
    }
}

/// Takes over the socket that the previous process passed on in an upgrade, or else opens a new one.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    if let Some(PassedSocket { socket, .. }) = inherited::take(Type::STREAM, &address.into()) {
        socket.set_nonblocking(true)?;
        return TcpListener::from_std(socket.into());
    }

    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Sends each client the status and body that `response` currently returns. On `None`, closes the connection. Never
/// returns.
async fn serve(listener: &TcpListener, response: impl Fn() -> Option<(u16, String)>) {
    let mut requests = JoinSet::new();
    loop {
        while requests.try_join_next().is_some() {}
        if requests.len() >= REQUESTS_MAX {
            requests.join_next().await;
        }

        let Ok((stream, _)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };
        if let Some((status, body)) = response() {
            requests.spawn(timeout(REQUEST_TIMEOUT, respond(stream, status, body)));
        }
    }
}

/// Responds to one request. Only the method is read, because the response depends on nothing else.
async fn respond(mut stream: TcpStream, status: u16, body: String) -> io::Result<()> {
    let mut method = [0; 4];
    stream.read_exact(&mut method).await?;

    let reason = if status == 200 { "OK" } else { "Service Unavailable" };
    let head = format!(
        "HTTP/1.1 {status} {reason}\r\nContent-Type: text/plain\r\nCache-Control: no-store\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n",
        body.len()
    );

    let response = if &method == b"HEAD" { head } else { head + &body };
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;

    // Read and discard the rest of the request, because closing a socket with unread data would reset the connection.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}
