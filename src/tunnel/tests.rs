//! Tests of a balancer's tunnels and a backend's agent, connected over loopback.

mod aliases;
mod gone_clients;

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use scrimp_model::app::Protocol;
use scrimp_model::key::ClusterKey;
use scrimp_model::member::{NodeId, Reach, Roster};
use scrimp_model::name::Port;
use scrimp_model::pass::{BackendKey, Credentials, IssuedName, Origin, Pass, Removals};
use scrimp_model::tunnel::{LocalAddress, LocalApps, TunnelTarget};
use scrimp_sys::watch::Watched as _;
use socket2::{SockFilter, SockRef};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;
use tokio_util::task::TaskTracker;

use crate::tls::{self, Accepted, Purpose, Refusal};
use crate::{Agent, Connection, Frames, SpareRequest, Tunnels, relay, wire};

const KEY: ClusterKey = ClusterKey([1; 32]);
const NEW_KEY: ClusterKey = ClusterKey([2; 32]);
const PORT: Port = Port::new(8080).unwrap();
const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) fn invited(name: &str) -> Credentials {
    let node = IssuedName { name: name.parse().unwrap(), key: KEY.id(), generation: 0 };
    let pass = Arc::new(Pass {
        id: [7; 16],
        node,
        origin: Origin::Invitation,
        permissions: scrimp_model::invitation::Permissions::default(),
    });
    Credentials { key: BackendKey::of(pass.digest(), &KEY), pass, cluster_keys: Vec::new() }
}

fn holder(keys: &[ClusterKey]) -> Credentials {
    Credentials::self_issued(keys, &"lb".parse().unwrap(), ([127, 0, 0, 1], 1).into())
}

fn removed(name: &str) -> Removals {
    Removals::of(KEY.id(), [(name.parse().unwrap(), 1)])
}

async fn patiently<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future).await.expect("this has taken too long")
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

async fn handshake(
    node: &Credentials,
    balancer: &Credentials,
    removals: &Removals,
) -> (std::io::Result<relay::Stream>, std::io::Result<Accepted>) {
    let (listener, address) = listen().await;
    let connect = async { tls::connect(TcpStream::connect(address).await.unwrap(), node, Purpose::Request).await };
    let accept = async { tls::accept(listener.accept().await.unwrap().0, balancer, removals).await };
    patiently(async { tokio::join!(connect, accept) }).await
}

async fn exchange(a: &mut (impl AsyncRead + AsyncWrite + Unpin), b: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    a.write_u8(1).await.unwrap();
    assert_eq!(patiently(b.read_u8()).await.unwrap(), 1);
    b.write_u8(2).await.unwrap();
    assert_eq!(patiently(a.read_u8()).await.unwrap(), 2);
}

async fn error_of(stream: &mut (impl AsyncRead + Unpin)) -> ErrorKind {
    patiently(stream.read_to_end(&mut Vec::new())).await.unwrap_err().kind()
}

/// A balancer, and a backend with the application `web`.
struct Pair {
    tunnels: Arc<Tunnels>,
    target: TunnelTarget,
    app: TcpListener,
    apps: watch::Sender<Arc<LocalApps>>,
    credentials: watch::Sender<Arc<Credentials>>,
    /// The roster of the balancer.
    roster: watch::Sender<Arc<Roster>>,
    /// The highest number of waiting clients that the balancer has reported when it asked the backend for more tunnel
    /// connections.
    most_waiting: Arc<AtomicUsize>,
    /// The number of connections that the backend has dialed.
    dials: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl Pair {
    async fn start(protocol: Protocol) -> Self {
        let (listener, address) = listen().await;
        let (app, app_address) = listen().await;
        let tunnels = Arc::<Tunnels>::default();
        let credentials = invited("web-1");
        let mut tasks = JoinSet::new();

        let mut roster = Roster::of_one(app_address, protocol, PORT, Reach::Responds);
        roster.members[0].address = address;
        roster.members[1].pass = Some(Arc::clone(&credentials.pass));

        let node = credentials.pass.digest();
        let target = TunnelTarget { node, app: "web".parse().unwrap(), port: PORT, node_address: app_address };
        let apps = LocalApps::from([(
            (target.app.clone(), PORT),
            scrimp_model::tunnel::LocalTarget {
                protocol,
                location: LocalAddress::Ip(app_address).into(),
                is_internal: false,
            },
        )]);

        // Start the backend.
        let apps = watch::Sender::new(Arc::new(apps));
        let credentials = watch::Sender::new(Arc::new(credentials));
        let (requests, receiver) = broadcast::channel(16);
        let (own_roster, own_roster_rx) = watch::channel(Arc::new(Roster { me: NodeId(1), ..roster.clone() }));
        let agent = Agent {
            roster: own_roster_rx,
            credentials: credentials.subscribe(),
            apps: apps.subscribe(),
            requests: receiver,
            bind: app_address,
            relays: TaskTracker::new(),
        };
        tasks.spawn(async move {
            agent.run().await;
            drop(own_roster);
        });

        // Start the balancer.
        let roster = watch::Sender::new(Arc::new(roster));
        let most_waiting = Arc::new(AtomicUsize::new(0));
        let most = Arc::clone(&most_waiting);
        tasks.spawn(Arc::clone(&tunnels).run(roster.subscribe(), move |all| {
            for request in all {
                most.fetch_max(request.waiting.into(), Ordering::Relaxed);
                let _ = requests.send(SpareRequest { node: NodeId(0), ..request });
            }
        }));
        let dials = Arc::<AtomicUsize>::default();
        tasks.spawn(accept_spares(listener, Arc::clone(&tunnels), Arc::clone(&dials)));

        let pair = Self { tunnels, target, app, apps, credentials, roster, most_waiting, dials, _tasks: tasks };
        pair.wait_until_connected(true).await;
        pair
    }

    async fn wait_until_connected(&self, is_connected: bool) {
        let mut connected = self.tunnels.connected();
        patiently(connected.wait_for(|all| all.contains(&self.target.node) == is_connected)).await.unwrap();
    }

    async fn open(&self) -> (Connection, TcpStream) {
        let client = patiently(self.tunnels.open(&self.target)).await.unwrap();
        (client, patiently(self.app.accept()).await.unwrap().0)
    }

    async fn open_error(&self, target: &TunnelTarget) -> ErrorKind {
        patiently(self.tunnels.open(target)).await.unwrap_err().kind()
    }

    /// Opens an idle tunnel connection to the balancer by hand, bypassing the backend's tunnel agent. Returns the
    /// backend's end of it.
    async fn add_spare(&self) -> relay::Stream {
        self.add_spare_of("web-1").await
    }

    async fn add_spare_of(&self, name: &str) -> relay::Stream {
        let (stream, accepted) = handshake(&invited(name), &holder(&[KEY]), &Removals::default()).await;
        self.tunnels.add_spare(accepted.unwrap());
        stream.unwrap()
    }
}

async fn accept_spares(listener: TcpListener, tunnels: Arc<Tunnels>, dials: Arc<AtomicUsize>) {
    loop {
        let (tcp, _) = listener.accept().await.unwrap();
        let tunnels = Arc::clone(&tunnels);
        dials.fetch_add(1, Ordering::Relaxed);

        tokio::spawn(async move {
            if let Ok(accepted) = tls::accept(tcp, &holder(&[NEW_KEY, KEY]), &Removals::default()).await {
                tunnels.add_spare(accepted);
            }
        });
    }
}

#[tokio::test]
async fn handshake_proves_the_pass_and_sets_keepalive() {
    let node = invited("web-1");
    let (stream, accepted) = handshake(&node, &holder(&[KEY]), &removed("web-2")).await;
    let mut stream = stream.unwrap();
    let mut accepted = accepted.unwrap();

    assert_eq!((&accepted.pass, accepted.purpose), (&node.pass, Purpose::Request));
    exchange(&mut stream, &mut accepted.stream).await;

    for tcp in [stream.get_ref().0, &accepted.stream.get_ref().0.tcp] {
        let socket = SockRef::from(tcp);
        assert!(socket.keepalive().unwrap() && tcp.nodelay().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(15));
    }
}

#[tokio::test]
async fn one_shared_cluster_key_is_enough() {
    let lists: [&[ClusterKey]; 4] = [&[KEY], &[NEW_KEY], &[KEY, NEW_KEY], &[NEW_KEY, KEY]];
    for (node, balancer) in lists.into_iter().flat_map(|node| lists.map(|balancer| (node, balancer))) {
        let (stream, accepted) = handshake(&holder(node), &holder(balancer), &Removals::default()).await;
        let is_shared = node.iter().any(|key| balancer.contains(key));
        assert_eq!((stream.is_ok(), accepted.is_ok()), (is_shared, is_shared));
    }
}

#[tokio::test]
async fn wrong_key_or_pass_is_refused() {
    let node = invited("web-1");
    let balancer = holder(&[KEY]);
    let impostor = Credentials { pass: invited("web-2").pass, ..node.clone() };

    for (node, balancer, removals, expected) in [
        (&node, &holder(&[NEW_KEY]), Removals::default(), Refusal::UnknownKey),
        (&impostor, &balancer, Removals::default(), Refusal::UnknownKey),
        (&node, &invited("web-2"), Removals::default(), Refusal::UnknownKey),
        (&node, &balancer, removed("web-1"), Refusal::Removed),
    ] {
        let (stream, accepted) = handshake(node, balancer, &removals).await;
        assert_eq!([stream.unwrap_err(), accepted.unwrap_err()].map(|error| Refusal::of(&error)), [Some(expected); 2]);
    }
}

#[tokio::test]
async fn large_transfers_and_half_closes_pass() {
    async fn send_and_receive(stream: impl AsyncRead + AsyncWrite, bytes: &[u8]) {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut received = Vec::new();
        let send = async { writer.write_all(bytes).await.and(writer.shutdown().await) };
        tokio::try_join!(send, reader.read_to_end(&mut received)).unwrap();
        assert!(received == bytes);
    }

    let pair = Pair::start(Protocol::Tcp).await;
    let bytes: Vec<u8> = (0..=250).cycle().take(8 << 20).collect();
    let (client, app) = pair.open().await;
    patiently(async { tokio::join!(send_and_receive(client, &bytes), send_and_receive(app, &bytes)) }).await;

    let (mut client, mut app) = pair.open().await;
    client.shutdown().await.unwrap();
    assert_eq!(patiently(app.read(&mut [0])).await.unwrap(), 0);
    app.write_u8(5).await.unwrap();
    assert_eq!(patiently(client.read_u8()).await.unwrap(), 5);

    let (mut client, mut app) = pair.open().await;
    app.shutdown().await.unwrap();
    assert_eq!(patiently(client.read(&mut [0])).await.unwrap(), 0);
    client.write_u8(6).await.unwrap();
    assert_eq!(patiently(app.read_u8()).await.unwrap(), 6);
}

#[tokio::test]
async fn backend_leaves_the_first_fin_to_the_balancer() {
    let pair = Pair::start(Protocol::Tcp).await;
    let (mut client, mut app) = pair.open().await;
    app.shutdown().await.unwrap();
    assert_eq!(patiently(client.read(&mut [0])).await.unwrap(), 0);

    // Once the backend has relayed this byte, it has finished its half close.
    client.write_u8(1).await.unwrap();
    patiently(app.read_u8()).await.unwrap();
    let peeked = SockRef::from(&client.get_ref().0.tcp).peek(&mut [std::mem::MaybeUninit::uninit()]);
    assert_eq!(peeked.map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));

    client.shutdown().await.unwrap();
    assert_eq!(patiently(client.get_ref().0.tcp.peek(&mut [0])).await.unwrap(), 0);
}

#[tokio::test]
async fn other_ends_become_resets() {
    let pair = Pair::start(Protocol::Tcp).await;
    let (client, mut app) = pair.open().await;
    drop(client);
    assert_eq!(error_of(&mut app).await, ErrorKind::ConnectionReset);

    let (mut client, mut app) = pair.open().await;
    app.write_u8(7).await.unwrap();
    SockRef::from(&app).set_linger(Some(Duration::ZERO)).unwrap();
    drop(app);
    assert_eq!(patiently(client.read_u8()).await.unwrap(), 7);
    assert_eq!(error_of(&mut client).await, ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn only_http_comes_from_localhost_and_closes_quietly() {
    for (protocol, source) in
        [(Protocol::Tcp, "127.0.0.2"), (Protocol::Tls, "127.0.0.2"), (Protocol::Http, "127.0.0.1")]
    {
        let pair = Pair::start(protocol).await;
        let (client, mut app) = pair.open().await;
        assert_eq!(app.peer_addr().unwrap().ip().to_string(), source);
        drop(client);
        assert_eq!(patiently(app.read(&mut [0])).await.is_ok(), protocol == Protocol::Http);
    }
}

#[tokio::test]
async fn backend_connects_only_to_its_own_applications() {
    let pair = Pair::start(Protocol::Http).await;
    let real_port = Port::new(pair.app.local_addr().unwrap().port()).unwrap();

    for target in [
        TunnelTarget { port: real_port, ..pair.target.clone() },
        TunnelTarget { app: "other".parse().unwrap(), ..pair.target.clone() },
    ] {
        assert_eq!(pair.open_error(&target).await, ErrorKind::ConnectionRefused);
    }

    let unknown_node = TunnelTarget { node: invited("web-2").pass.digest(), ..pair.target.clone() };
    assert_eq!(pair.open_error(&unknown_node).await, ErrorKind::HostUnreachable);
}

#[tokio::test]
async fn application_does_not_notice_a_probe() {
    let pair = Pair::start(Protocol::Tcp).await;
    for _ in 0..10 {
        patiently(pair.tunnels.probe(&pair.target)).await.unwrap();
    }

    // Tolerate a few accepted probes: on a busy machine, the kernel's delayed ACK may complete the handshake before the
    // probe is closed.
    let mut noticed = 0;
    while tokio::time::timeout(Duration::from_millis(100), pair.app.accept()).await.is_ok() {
        noticed += 1;
    }
    assert!(noticed < 5, "{noticed} of 10");

    SockRef::from(&pair.app).shutdown(std::net::Shutdown::Both).unwrap();
    assert_eq!(patiently(pair.tunnels.probe(&pair.target)).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn unix_socket_is_refused_until_it_listens() {
    let pair = Pair::start(Protocol::Http).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("web.sock");
    let entry = (
        (pair.target.app.clone(), PORT),
        scrimp_model::tunnel::LocalTarget {
            protocol: Protocol::Http,
            location: LocalAddress::Unix(path.clone()).into(),
            is_internal: false,
        },
    );
    pair.apps.send_replace(Arc::new([entry].into()));

    assert_eq!(pair.open_error(&pair.target).await, ErrorKind::ConnectionRefused);

    let listener = UnixListener::bind(path).unwrap();
    let mut client = patiently(pair.tunnels.open(&pair.target)).await.unwrap();
    exchange(&mut client, &mut listener.accept().await.unwrap().0).await;
}

#[tokio::test]
async fn burst_asks_for_more_spares() {
    let pair = Pair::start(Protocol::Http).await;
    let mut clients = JoinSet::new();
    for _ in 0..50 {
        let tunnels = Arc::clone(&pair.tunnels);
        let target = pair.target.clone();
        clients.spawn(async move { tunnels.open(&target).await.unwrap() });
    }

    assert_eq!(patiently(clients.join_all()).await.len(), 50);
    assert!(pair.most_waiting.load(Ordering::Relaxed) >= 40);
}

#[tokio::test]
async fn probes_get_spares_first_and_applications_take_turns() {
    let tunnels = Arc::<Tunnels>::default();
    let node = invited("web-1");
    let add_spare = async || {
        let (stream, accepted) = handshake(&node, &holder(&[KEY]), &Removals::default()).await;
        tunnels.add_spare(accepted.unwrap());
        stream.unwrap()
    };
    let mut spares = vec![add_spare().await];

    // The first client takes the only spare, and all others wait.
    let mut tasks = JoinSet::new();
    for app in ["flood"; 100].into_iter().chain(["shop", "shop", "connect", "request"]) {
        let node_address = ([127, 0, 0, 1], 80).into();
        let target = TunnelTarget { node: node.pass.digest(), app: app.parse().unwrap(), port: PORT, node_address };
        let tunnels = Arc::clone(&tunnels);
        tasks.spawn(async move {
            match app {
                "connect" => tunnels.probe(&target).await,
                "request" => tunnels.open_for_probe(&target).await.map(drop),
                _ => tunnels.open(&target).await.map(drop),
            }
        });
        tokio::task::yield_now().await;
    }

    for expected in ["connect", "request", "flood", "shop", "flood", "shop", "flood", "flood"] {
        let mut spare = add_spare().await;
        let open: wire::Open = patiently(wire::receive(&mut spare)).await.unwrap();
        assert_eq!(open.app.as_str(), expected);
        spares.push(spare);
    }
}

#[tokio::test]
async fn lost_request_is_repeated_while_single_spares_arrive() {
    let tunnels = Arc::<Tunnels>::default();
    let node = invited("web-1");
    let mut tasks = JoinSet::new();
    let add_spare = async || {
        let (stream, accepted) = handshake(&node, &holder(&[KEY]), &Removals::default()).await;
        tunnels.add_spare(accepted.unwrap());
        stream.unwrap()
    };

    let mut spares = vec![add_spare().await];
    let node_address = ([127, 0, 0, 1], 80).into();
    let mut roster = Roster::of_one(node_address, Protocol::Http, PORT, Reach::Responds);
    roster.members[1].pass = Some(Arc::clone(&node.pass));

    for _ in 0..100 {
        let target = TunnelTarget { node: node.pass.digest(), app: "web".parse().unwrap(), port: PORT, node_address };
        let tunnels = Arc::clone(&tunnels);
        tasks.spawn(async move { drop(tunnels.open(&target).await) });
    }

    let roster = watch::Sender::new(Arc::new(roster));
    let (requests, sent) = std::sync::mpsc::channel();
    tasks.spawn(Arc::clone(&tunnels).run(roster.subscribe(), move |all| requests.send(all[0].waiting).unwrap()));

    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        spares.push(add_spare().await);
    }
    assert!(sent.try_iter().filter(|waiting| *waiting > 0).count() >= 3);
}

#[tokio::test]
async fn connection_belongs_to_the_runtime_that_opens_it() {
    let pair = Pair::start(Protocol::Tcp).await;
    let tunnels = Arc::clone(&pair.tunnels);
    let target = pair.target.clone();
    let (opened, is_opened) = tokio::sync::oneshot::channel();
    let (ended, end) = std::sync::mpsc::channel();

    std::thread::spawn(move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let mut client = tunnels.open(&target).await.unwrap();
            opened.send(()).unwrap();
            ended.send(error_of(&mut client).await).unwrap();
        });
    });

    patiently(is_opened).await.unwrap();
    pair.tunnels.set_access_rules(Arc::new(holder(&[KEY])), Arc::new(removed("web-1")));
    // Block the runtime that accepted the connection. The reset can then only arrive through the other thread's
    // runtime.
    assert_eq!(end.recv_timeout(PATIENCE), Ok(ErrorKind::ConnectionReset));
}

#[tokio::test]
#[ignore = "needs root for a socket filter"]
async fn dead_spares_are_replaced_within_the_same_connect() {
    let pair = Pair::start(Protocol::Http).await;
    let (mut before, mut app_before) = pair.open().await;
    let dead = pair.add_spare().await;

    // This filter drops all packets (`BPF_RET`, 0 bytes), as a router does that has forgotten the connection.
    SockRef::from(dead.get_ref().0).attach_filter(&[SockFilter::new(6, 0, 0, 0)]).unwrap();
    let (mut client, mut app) = pair.open().await;
    exchange(&mut client, &mut app).await;

    assert!(!client.get_ref().0.in_use.is_stale());
    assert!(before.get_ref().0.in_use.is_stale());
    exchange(&mut before, &mut app_before).await;
}

/// Opens a connection. Returns the balancer's end, the application's end, and the backend's socket of the tunnel
/// connection.
async fn open_with_far_end(pair: &Pair) -> (Connection, TcpStream, socket2::Socket) {
    loop {
        let spare = pair.add_spare().await;
        let far_end = SockRef::from(spare.get_ref().0).try_clone().unwrap();
        tokio::spawn(relay::serve(Box::new(spare), pair.apps.subscribe()));
        let (client, app) = pair.open().await;
        // Retry if the balancer has used a newer idle tunnel connection, dialed by the backend, instead of the one
        // added here.
        if client.get_ref().0.tcp.peer_addr().ok() == far_end.local_addr().unwrap().as_socket() {
            return (client, app, far_end);
        }
    }
}

#[tokio::test]
#[ignore = "needs root for a socket filter"]
async fn forgotten_connection_is_cut_only_if_its_request_is_repeatable() {
    let pair = Pair::start(Protocol::Http).await;
    let (mut forgotten, _app, far_end) = open_with_far_end(&pair).await;
    let (mut session, _session_app, session_end) = open_with_far_end(&pair).await;
    let (mut stalled, mut stalled_app) = pair.open().await;
    let (mut busy, mut busy_app) = pair.open().await;

    forgotten.get_ref().0.in_use.set_retryable(true);
    stalled.get_ref().0.in_use.set_retryable(true);

    let moment = Duration::from_millis(200);
    let piece = vec![0; 1 << 20];
    while let Ok(written) = tokio::time::timeout(moment, stalled.write_all(&piece)).await {
        written.unwrap();
    }

    for (client, end) in [(&mut session, &session_end), (&mut forgotten, &far_end)] {
        end.attach_filter(&[SockFilter::new(6, 0, 0, 0)]).unwrap();
        client.write_u8(1).await.unwrap();
    }

    let traffic = async {
        loop {
            exchange(&mut busy, &mut busy_app).await;
            tokio::time::sleep(moment).await;
        }
    };
    tokio::select! {
        error = error_of(&mut forgotten) => assert_eq!(error, ErrorKind::ConnectionReset),
        () = traffic => {}
    }

    assert!(tokio::time::timeout(moment, session.read_u8()).await.is_err(), "the session must stay open");
    stalled_app.write_u8(3).await.unwrap();
    assert_eq!(patiently(stalled.read_u8()).await.unwrap(), 3);
}

#[tokio::test]
async fn slow_backend_is_not_taken_for_dead() {
    let pair = Pair::start(Protocol::Http).await;
    let (before, _app) = pair.open().await;

    let slow = Box::new(pair.add_spare().await);
    let apps = pair.apps.subscribe();
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(2500)).await;
        relay::serve(slow, apps).await;
    });

    pair.open().await;
    assert!(!before.get_ref().0.in_use.is_stale());
}

#[tokio::test]
async fn connect_outlasts_its_timeout_while_the_tunnel_delivers() {
    let pair = Pair::start(Protocol::Http).await;
    let limit = Duration::from_millis(10);
    let (mut before, mut app) = pair.open().await;

    // Give the backend time to replace the idle tunnel connection that was just used. The slow connection added next is
    // then the newest, which the balancer uses first.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let slow = Box::new(pair.add_spare().await);
    exchange(&mut before, &mut app).await;

    let apps = pair.apps.subscribe();
    tokio::spawn(async move {
        tokio::time::sleep(20 * limit).await;
        relay::serve(slow, apps).await;
    });

    patiently(pair.tunnels.open_within(&pair.target, limit)).await.unwrap();
}

#[tokio::test]
async fn backend_that_rejects_frames_is_told_from_one_that_has_exited() {
    let tunnels = Arc::<Tunnels>::default();
    let node = invited("web-1").pass.digest();
    let target = TunnelTarget { node, app: "web".parse().unwrap(), port: PORT, node_address: listen().await.1 };

    // Each request takes the only idle connection. The backend closes it after its reply, if it has one.
    for (reply, kind, frames, is_connected) in [
        (None, ErrorKind::HostUnreachable, Frames::Unanswered, false),
        (None, ErrorKind::Unsupported, Frames::Rejected, true),
        (None, ErrorKind::Unsupported, Frames::Rejected, true),
        (Some(wire::Status::Refused), ErrorKind::ConnectionRefused, Frames::Accepted, true),
        (None, ErrorKind::HostUnreachable, Frames::Unanswered, false),
    ] {
        let (stream, accepted) = handshake(&invited("web-1"), &holder(&[KEY]), &Removals::default()).await;
        tunnels.add_spare(accepted.unwrap());
        let backend = async {
            let mut stream = stream.unwrap();
            let _: wire::Open = wire::receive(&mut stream).await.unwrap();
            if let Some(status) = reply {
                wire::send_status(&mut stream, status).await.unwrap();
            }
        };

        let (opened, ()) = patiently(async { tokio::join!(tunnels.open_framed(&target), backend) }).await;
        assert_eq!(opened.map(drop).unwrap_err().kind(), kind);
        assert_eq!((tunnels.frames(node), tunnels.connected().get().contains(&node)), (frames, is_connected));
    }
}

#[tokio::test]
async fn removal_and_deleted_key_cut_connections() {
    for (keys, removals) in [([KEY], removed("web-1")), ([NEW_KEY], Removals::default())] {
        let pair = Pair::start(Protocol::Http).await;
        let (mut client, mut app) = pair.open().await;

        pair.tunnels.set_access_rules(Arc::new(holder(&[NEW_KEY, KEY])), Arc::new(removed("web-2")));
        exchange(&mut client, &mut app).await;

        pair.tunnels.set_access_rules(Arc::new(holder(&keys)), Arc::new(removals));
        assert_eq!([error_of(&mut client).await, error_of(&mut app).await], [ErrorKind::ConnectionReset; 2]);
        assert_eq!(pair.open_error(&pair.target).await, ErrorKind::HostUnreachable);
        pair.wait_until_connected(false).await;

        // The balancer has asked the now unauthorized backend for new tunnel connections five times a second for up to
        // 5 s, and has closed each one after its handshake. Check that the backend has not dialed much more often than
        // it was asked to.
        let dials = pair.dials.load(Ordering::Relaxed);
        assert!(dials < 100, "the backend has dialed {dials} times, without a backoff");
    }
}

#[tokio::test]
async fn new_key_replaces_spares_without_a_gap() {
    let pair = Pair::start(Protocol::Http).await;
    let (mut before, mut app) = pair.open().await;
    let connected = pair.tunnels.connected();

    let key = BackendKey::of(pair.target.node, &NEW_KEY);
    pair.credentials.send_replace(Arc::new(Credentials { key, ..invited("web-1") }));
    patiently(async {
        while !before.get_ref().0.in_use.is_stale() {
            pair.open().await;
        }
    })
    .await;

    exchange(&mut before, &mut app).await;
    assert!(!connected.has_changed().unwrap());
}

#[tokio::test]
async fn new_address_cuts_only_after_a_spare_from_there() {
    let pair = Pair::start(Protocol::Http).await;
    let (mut client, mut app) = pair.open().await;

    let new = SocketAddr::from(([127, 0, 0, 9], 0));
    pair.roster.send_modify(|roster| Arc::make_mut(roster).members[1].address = new);
    patiently(async {
        while !client.get_ref().0.in_use.is_stale() {
            pair.open().await;
        }
    })
    .await;

    exchange(&mut client, &mut app).await;

    let (listener, address) = listen().await;
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(new).unwrap();
    tokio::spawn(accept_spares(listener, Arc::clone(&pair.tunnels), Arc::default()));
    let _spare = tls::connect(socket.connect(address).await.unwrap(), &invited("web-1"), Purpose::Spare).await.unwrap();
    assert_eq!(error_of(&mut client).await, ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn exit_of_the_backend_ends_its_tunnel() {
    let tunnels = Arc::<Tunnels>::default();
    let node = invited("web-1");
    let (stream, accepted) = handshake(&node, &holder(&[KEY]), &Removals::default()).await;
    tunnels.add_spare(accepted.unwrap());
    let mut connected = tunnels.connected();
    assert!(connected.wait_for(|all| all.contains(&node.pass.digest())).await.is_ok());

    drop(stream);
    patiently(connected.wait_for(|all| all.is_empty())).await.unwrap();
}

#[tokio::test]
async fn surplus_spares_of_one_node_are_closed() {
    let pair = Pair::start(Protocol::Http).await;
    let mut spares = Vec::new();
    for _ in 0..17 {
        spares.push(pair.add_spare().await);
    }

    assert_eq!(error_of(&mut spares[0]).await, ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn passes_outside_the_roster_keep_few_spares_and_displace_no_member() {
    let pair = Pair::start(Protocol::Http).await;
    let mut spares = Vec::new();
    for name in (0..20).map(|number| format!("guest-{number}")).chain(vec!["last".to_owned(); 5]) {
        spares.push(pair.add_spare_of(&name).await);
    }

    let connected = scrimp_sys::watch::Watched::get(&pair.tunnels.connected());
    assert_eq!((connected.len(), connected.contains(&pair.target.node)), (17, true));
    for closed in [0, 4, 20] {
        assert_eq!(error_of(&mut spares[closed]).await, ErrorKind::UnexpectedEof);
    }

    pair.open().await;
}

#[tokio::test]
async fn closing_the_spares_keeps_connections_in_use() {
    let pair = Pair::start(Protocol::Http).await;
    let (mut client, mut app) = pair.open().await;

    pair.tunnels.close_spares();
    assert_eq!(error_of(&mut pair.add_spare().await).await, ErrorKind::UnexpectedEof);
    assert_eq!(pair.open_error(&pair.target).await, ErrorKind::NotConnected);
    exchange(&mut client, &mut app).await;
    pair.wait_until_connected(true).await;
}
