//! The facts about a client's connection that all of its requests share.

use std::cell::OnceCell;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use scrimp_model::name::{AppName, Port};
use scrimp_model::share::Owner;
use scrimp_pools::backend::{Backend, Direction, Pace};
use scrimp_pools::pool::PortRoutes;

use crate::forward::attempt::FailedAttempt;
use crate::forward::route;
use crate::http::forwarded;
use crate::http::head::Field;
use crate::http::page::Page;
use crate::http::request::Request;
use crate::http::write::ClientInfo;
use crate::io::stream::Stream;
use crate::limit::memory::Account;
use crate::limit::temporary_file::{FileError, Purpose, TemporaryFile, User};
use crate::limit::throttle::Throttle;
use crate::tls;
use crate::upstream::private::PrivateConnections;
use crate::worker::{Settings, Worker};

/// A client that speaks HTTP, on one connection.
pub(crate) struct Client {
    pub(crate) worker: Rc<Worker>,
    /// Counts all memory of the connection and its requests.
    pub(crate) account: Rc<Account>,
    /// The settings at the time when the client connected.
    pub(crate) config: Rc<Settings>,
    /// The other end of the connection, or the source in its PROXY protocol header. It may be a proxy: the client of a
    /// request is [`Self::original_address`].
    pub(crate) peer: SocketAddr,
    /// The listen port.
    pub(crate) port: Port,
    pub(crate) encryption: tls::ClientEncryption,
    /// The address of `peer` as text.
    address: Box<str>,
    is_trusted: bool,
    /// The bandwidth that this connection uses, for uploads and for downloads. Created when an application first limits
    /// it.
    paces: OnceCell<[Arc<Pace>; 2]>,
    /// The idle backend connections that are reserved for this client, because it has authenticated on them with NTLM
    /// or Negotiate.
    pub(crate) private_connections: PrivateConnections,
}

impl Client {
    pub(crate) fn new(
        worker: Rc<Worker>,
        account: &Rc<Account>,
        stream: &Stream,
        peer: SocketAddr,
        port: Port,
    ) -> Self {
        let config = worker.config();
        let address = peer.ip().to_canonical();

        Self {
            is_trusted: config.trusts(address),
            address: address.to_string().into_boxed_str(),
            encryption: tls::ClientEncryption::of(stream),
            worker,
            account: Rc::clone(account),
            config,
            peer,
            port,
            paces: OnceCell::new(),
            private_connections: PrivateConnections::default(),
        }
    }

    /// Returns the address of the client that has made a request with these headers, also behind trusted proxies.
    #[inline]
    pub(crate) fn original_address(&self, fields: &[Field<'_>]) -> IpAddr {
        match self.is_trusted {
            true => forwarded::client_address(self.peer.ip(), fields, |address| self.config.trusts(address)),
            false => self.peer.ip().to_canonical(),
        }
    }

    /// Whether the peer is a trusted proxy, and says in these headers that the original client has used HTTPS.
    #[inline]
    pub(crate) fn reports_https(&self, fields: &[Field<'_>]) -> bool {
        self.is_trusted && forwarded::has_used_tls(fields) == Some(true)
    }

    /// Creates the throttles for a request from `address` to `backend` and for its response.
    pub(crate) fn throttles(&self, address: IpAddr, backend: &Backend) -> [Throttle; 2] {
        // If the address is a trusted proxy's, it stands for many clients, so no limit per client applies to it.
        let client = if self.config.trusts(address) { None } else { Some(address) };
        let [up, down] = self.paces.get_or_init(Default::default);
        [(Direction::Up, up), (Direction::Down, down)]
            .map(|(direction, pace)| Throttle::new(backend, direction, client, Arc::clone(pace)))
    }

    /// Creates a temporary file for the body of `request` or of its response. Behind a trusted proxy, the file counts
    /// toward the original client's share of temporary files.
    ///
    /// # Errors
    /// Fails if no file descriptor is available.
    pub(crate) fn temporary_file(&self, request: &Request, purpose: Purpose) -> Result<TemporaryFile, FileError> {
        let shared = &self.worker.shared;
        let user = User { site: self.account.usage().owner(), address: request.client };
        shared.temporary_files.create(&self.config.temporary_files, &shared.admission, user, purpose)
    }

    /// Whether the connection uses TLS.
    pub(crate) fn is_tls(&self) -> bool {
        !matches!(self.encryption, tls::ClientEncryption::Plain)
    }

    /// Returns the data for the forwarding headers that backends get. `address` is that of the original client.
    pub(crate) fn info(&self, address: IpAddr) -> ClientInfo<'_> {
        ClientInfo { peer: &self.address, address, is_trusted: self.is_trusted, is_tls: self.is_tls() }
    }

    /// Counts a request, also a malformed one.
    pub(crate) fn count_request(&self) {
        self.worker.shared.counters.requests.inc();
    }

    /// Counts a response by the first digit of its status.
    pub(crate) fn count_response(&self, status: u16) {
        if let Some(class) = self.worker.shared.counters.responses.get(usize::from(status / 100)) {
            class.inc();
        }
    }

    /// Whether this balancer serves HTTPS on port 443. It does not while another program has bound the port.
    pub(crate) fn serves_https(&self) -> bool {
        let port = self.config.https.tls_port;
        self.worker.with_pools(|pools| matches!(pools.tcp_port_routes(port), Some(PortRoutes::Http(_))))
            && self.worker.shared.listening.load().iter().any(|address| address.port() == port.get())
    }

    /// Logs a request that failed because of its application's backends.
    pub(crate) fn log_failure(&self, request: &Request, owner: Owner, app: &AppName, reason: impl fmt::Display) {
        self.worker.shared.failures.record(owner, app, || {
            let [method, host, path] = request.summary();
            format!("{method} {host}{path} for {}: {reason} (request {})", request.client, request.id())
        });
    }

    /// Logs and counts a request that gets the error page `page`, unless the client is to blame. `failed` is the
    /// request's last failed attempt at a backend.
    pub(crate) fn log_page(&self, request: &Request, page: Page, failed: Option<&FailedAttempt>) {
        let status = page.status();
        let counts = &self.worker.shared.counters.unanswered;
        if let (Page::BadGateway | Page::GatewayTimeout | Page::NoBackend, Some(failed)) = (page, failed) {
            let backend = &failed.backend;
            counts.inc(backend.owner, &backend.app);
            self.list_failure(request, backend, status);
            return self.log_failure(request, backend.owner, &backend.app, format_args!("{status}: {failed}"));
        }

        if status < 500 {
            return;
        }

        // List even a request during a maintenance, because its visitor sees the id on the error page, and may report it.
        let Some(pool) = route::current_pool(self, request) else { return self.list_unrouted(request, status) };
        counts.inc(pool.owner, &pool.app);
        self.list_unserved(request, &pool, status);

        let reason = match page {
            Page::NoBackend if pool.are_backends_full() => {
                "has as many open requests as its limit `connections` allows"
            }
            Page::NoBackend => "has no backend that is ready",
            Page::Busy => "has as many open requests as lb.limits.app-connections allows",
            Page::Loop => "has a backend that leads back to a balancer",
            _ => return,
        };
        self.log_failure(request, pool.owner, &pool.app, format_args!("{status}: {} {reason}", pool.app));
    }
}
