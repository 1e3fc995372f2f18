//! A proxy in the test's process, and the backends that it knows.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::app::{App, AppState, Offer, PolicyName, Protocol};
use scrimp_model::certificate::Managed;
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::Port;
use scrimp_pools::pool::{PoolInputs, Pools};
use scrimp_proxy::tls::TlsError;
use scrimp_proxy::{Config, Proxy};
use scrimp_report::{ListenReport, ProxyCounters};
use scrimp_sys::watch::Watched as _;
use tokio::sync::{oneshot, watch};

use crate::sockets::raise_descriptor_limit;
use crate::{SOON, free_port, until};

/// A backend as the proxy knows it from gossip.
#[derive(Clone)]
pub struct Node {
    pub id: u64,
    pub ip: IpAddr,
    pub state: MemberState,
    pub reach: Reach,
    pub apps: Vec<(App, AppState)>,
}

impl Node {
    pub fn new(id: u64, apps: Vec<App>) -> Self {
        let apps = apps.into_iter().map(|app| (app, AppState::Ready)).collect();
        Self { id, ip: IpAddr::V4(Ipv4Addr::LOCALHOST), state: MemberState::Alive, reach: Reach::Unknown, apps }
    }

    pub fn with_state(mut self, state: AppState) -> Self {
        for (_, app_state) in &mut self.apps {
            *app_state = state;
        }
        self
    }

    /// Sets the state that gossip reports, and the result of the balancer's own probes.
    pub fn seen(mut self, state: MemberState, reach: Reach) -> Self {
        self.state = state;
        self.reach = reach;
        self
    }

    fn member(&self) -> Member {
        Member {
            id: NodeId(self.id),
            name: Some(format!("n{}", self.id).parse().unwrap()),
            role: Some(Role::Backend),
            address: SocketAddr::new(self.ip, 7377),
            state: self.state,
            since: SystemTime::UNIX_EPOCH,
            reach: self.reach,
            distance: None,
            is_stopping: false,
            version: None,
            deploys: Default::default(),
            pass: None,
            is_behind_nat: false,
            offer: Some(Arc::new(Offer::new(self.apps.clone()))),
        }
    }
}

/// Returns the roster of a balancer that knows these backends.
pub fn roster(nodes: &[Node]) -> Roster {
    // Give the balancer a loopback address, because it would otherwise ignore backends on loopback. No backend has this
    // particular address.
    let me = Member {
        role: Some(Role::Balancer),
        address: SocketAddr::from(([127, 255, 255, 254], 7377)),
        ..Node::new(0, Vec::new()).member()
    };

    let members = std::iter::once(me).chain(nodes.iter().map(Node::member)).collect();
    Roster { cluster: "test".parse().unwrap(), me: NodeId(0), members }
}

pub fn app(name: &str, protocol: Protocol, listen: Port, backend: SocketAddr) -> App {
    App::new(name.parse().unwrap(), protocol, Port::new(backend.port()).unwrap(), listen)
}

pub fn tcp_app(listen: Port, backend: SocketAddr) -> App {
    app("echo", Protocol::Tcp, listen, backend)
}

pub fn with_policy(mut app: App, policy: PolicyName) -> App {
    app.settings_mut().policy = Some(policy);
    app
}

pub fn http_app(name: &str, listen: Port, backend: SocketAddr, domains: &[&str], path: &str) -> App {
    let mut app = app(name, Protocol::Http, listen, backend);
    app.domains = domains.iter().map(|domain| domain.parse().unwrap()).collect();
    app.domains.sort();
    app.paths = vec![path.parse().unwrap()];
    app
}

/// A proxy that runs in the test's process, with its own IP address and runtime. It routes by the pools that the test
/// publishes. Dropping it stops its threads and closes its sockets.
pub struct TestProxy {
    pub ip: IpAddr,
    pub counters: Arc<ProxyCounters>,
    pub listeners: watch::Receiver<Arc<Vec<ListenReport>>>,
    /// The running proxy. `None` after [`TestProxy::drain`].
    proxy: Option<Proxy>,
    pools: watch::Sender<Arc<Pools>>,
    /// The certificates that the balancer would obtain by ACME. A test can publish its own here.
    pub managed: watch::Sender<Arc<Managed>>,
    pub pool_inputs: PoolInputs,
    control: tokio::runtime::Handle,
    _stop: oneshot::Sender<()>,
}

/// Returns an address in 127.0.0.0/8 that no other proxy has, so that tests cannot take each other's ports.
fn own_ip() -> IpAddr {
    static COUNT: AtomicU16 = AtomicU16::new(1);
    let [high, low] = COUNT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    IpAddr::from([127, 100 + (std::process::id() % 100) as u8, high, low])
}

impl TestProxy {
    pub fn new() -> Self {
        Self::with(|_| {})
    }

    /// Starts a proxy that responds at once, instead of holding the request, if no backend is available. `change`
    /// adjusts its settings.
    pub fn with(change: impl FnOnce(&mut Config)) -> Self {
        raise_descriptor_limit();
        let ip = own_ip();
        let mut config = Config { bind: vec![ip], workers: 2, hold: Duration::ZERO, ..Config::default() };
        change(&mut config);

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let control = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();

        let (pools, source) = watch::channel(Arc::new(Pools::default()));
        let (managed, managed_rx) = watch::channel(Arc::default());
        let counters = Arc::new(ProxyCounters::default());
        let proxy = {
            let _inside = control.enter();
            let state = watch::channel(Arc::default()).1;
            let revocations = scrimp_proxy::Revocations::none();
            Proxy::start(config, source, managed_rx, state, Arc::default(), revocations, Arc::clone(&counters)).unwrap()
        };
        thread::spawn(move || runtime.block_on(stopped));

        let listeners = proxy.listeners();
        Self {
            ip,
            counters,
            listeners,
            proxy: Some(proxy),
            pools,
            managed,
            pool_inputs: PoolInputs::default(),
            control,
            _stop: stop,
        }
    }

    /// Returns a listen port that no other test and no test backend server (origin) uses.
    pub fn free_port(&self) -> Port {
        Port::new(free_port()).unwrap()
    }

    pub fn address(&self, port: Port) -> SocketAddr {
        SocketAddr::new(self.ip, port.get())
    }

    pub fn reconfigure(&self, config: Config) {
        self.proxy.as_ref().unwrap().reconfigure(config);
    }

    pub fn reload_certificates(&self, config: &Config) -> Result<(), TlsError> {
        self.proxy.as_ref().unwrap().reload_certificates(config)
    }

    /// Makes these the proxy's only backends, waits until new requests use them, and returns the new pools.
    pub fn publish(&self, nodes: &[Node]) -> Arc<Pools> {
        let next = Arc::new(self.pools.get().next(&roster(nodes), &self.pool_inputs, Instant::now()));
        self.pools.send_replace(Arc::clone(&next));
        // Do not wait for a proxy that is draining, because it no longer picks up new pools.
        until("the pools are in use", || self.proxy.is_none() || self.counters.revision.get() >= next.revision);
        next
    }

    /// Returns the current pools.
    pub fn pools(&self) -> Arc<Pools> {
        self.pools.get()
    }

    /// Like [`TestProxy::publish`], then waits until the listen port accepts connections.
    pub fn publish_and_open(&self, nodes: &[Node], port: Port) {
        self.publish(nodes);
        self.until_open(port);
    }

    /// Waits until the sockets of a listen port are bound. Unlike [`TestProxy::until_open`] it does not connect, so
    /// that the proxy's counters stay at 0.
    pub fn until_bound(&self, port: Port) {
        until("the listen port opens", || self.report(port).is_some_and(|report| !report.addresses.is_empty()));
    }

    /// Waits until a listen port accepts connections.
    pub fn until_open(&self, port: Port) {
        self.until_bound(port);
        until("a worker accepts", || TcpStream::connect(self.address(port)).is_ok());
    }

    /// Waits until the proxy has closed the connection that [`TestProxy::until_open`] made.
    pub fn settle(&self) {
        until("the first connection is over", || {
            let closed = self.counters.connections_closed.get();
            closed > 0 && closed == self.counters.connections.get()
        });
    }

    /// Waits until the proxy has closed all connections of clients.
    pub fn until_all_closed(&self) {
        until("all connections are closed", || {
            self.counters.connections.get() == self.counters.connections_closed.get()
        });
    }

    pub fn report(&self, port: Port) -> Option<ListenReport> {
        self.listeners.get().iter().find(|report| report.port == port).cloned()
    }

    pub fn connect(&self, port: Port) -> TcpStream {
        let stream = TcpStream::connect(self.address(port)).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        stream.set_write_timeout(Some(SOON)).unwrap();
        stream
    }

    /// Connects from the address 127.0.0.`client`.
    pub fn connect_from(&self, client: u8, port: Port) -> TcpStream {
        let stream = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        stream.bind(&SocketAddr::from(([127, 0, 0, client], 0)).into()).unwrap();
        stream.connect(&self.address(port).into()).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        stream.into()
    }

    /// Starts to drain. The receiver gets the number of connections that were still open at the deadline.
    pub fn drain(&mut self, deadline: Duration) -> std::sync::mpsc::Receiver<usize> {
        let (sender, receiver) = std::sync::mpsc::channel();
        let proxy = self.proxy.take().unwrap();
        self.control.spawn(async move { sender.send(proxy.drain(deadline).await) });
        receiver
    }
}
