//! Tests of the listeners at loopback aliases, through which nginx reaches backends over the tunnel. The tests connect
//! in place of nginx.

use std::time::Instant;

use scrimp_model::member::Member;
use scrimp_pools::pool::{PoolInputs, Pools};
use scrimp_sys::watch::Watched as _;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::AliasListeners;
use crate::aliases::slots::Slots;

const MOMENT: Duration = Duration::from_millis(20);

/// The tunnel's listeners at the loopback aliases (local addresses that stand for tunnelled backends) of the nodes
/// `web-1` and `web-2`. Tests connect to them in place of nginx. They allow 4 connections, and only `web-1` has a
/// tunnel.
struct FakeNginx {
    aliases: [SocketAddr; 2],
    pools: watch::Sender<Arc<Pools>>,
    listeners: AliasListeners,
    _task: AbortOnDropHandle<()>,
}

impl FakeNginx {
    async fn start(pair: &Pair, linger: Duration) -> Self {
        let address = ([127, 0, 0, 1], PORT.get()).into();
        let listen = Port::new(80).unwrap();
        let mut roster = Roster::of_one(address, Protocol::Http, listen, Reach::Responds);
        let template = roster.members.remove(1);
        let nodes = [(1, "web-1"), (2, "web-2")].map(|(id, name)| Member {
            id: NodeId(id),
            name: Some(name.parse().unwrap()),
            pass: Some(invited(name).pass),
            is_behind_nat: true,
            ..template.clone()
        });
        roster.members.extend(nodes.clone());

        let mut inputs = PoolInputs::default();
        // Use a unique secret, so that tests that run in parallel derive different loopback aliases from it.
        inputs.machine.alias_secret = pair.target.node_address.port().into();
        let pools = Pools::default().next(&roster, &inputs, Instant::now());
        let aliases = nodes.map(|node| pools.addresses[&(node.id, pair.target.app.clone(), PORT)]);

        let mut listeners = AliasListeners::new(Arc::clone(&pair.tunnels), TaskTracker::new(), PATIENCE);
        listeners.linger = linger;
        listeners.slots.set(Arc::new(Slots::new(4))).unwrap();
        let pools = watch::Sender::new(Arc::new(pools));
        let task =
            AbortOnDropHandle::new(tokio::spawn(listeners.clone().run(pools.subscribe(), watch::Sender::default())));

        let nginx = Self { aliases, pools, listeners, _task: task };
        nginx.wait_for_endpoints(1).await;
        nginx
    }

    /// Waits until `count` endpoints of the pools have a listener at their loopback alias.
    async fn wait_for_endpoints(&self, count: usize) {
        wait_until(async || self.listeners.sockets().unwrap().len() == count).await;
    }

    async fn connect(&self, pair: &Pair, node: usize) -> (TcpStream, TcpStream) {
        let mut client = TcpStream::connect(self.aliases[node]).await.unwrap();
        let mut app = patiently(pair.app.accept()).await.unwrap().0;
        exchange(&mut client, &mut app).await;
        (client, app)
    }

    async fn wait_until_refused(&self) {
        wait_until(async || TcpStream::connect(self.aliases[0]).await.is_err()).await;
    }
}

async fn wait_until(condition: impl AsyncFn() -> bool) {
    patiently(async {
        while !condition().await {
            sleep(MOMENT).await;
        }
    })
    .await;
}

#[tokio::test]
async fn node_that_holds_all_places_gives_way_to_another() {
    let pair = Pair::start(Protocol::Http).await;
    let nginx = FakeNginx::start(&pair, PATIENCE).await;
    let mut held = Vec::new();
    for _ in 0..4 {
        held.push(nginx.connect(&pair, 0).await);
    }

    let mut waiting = TcpStream::connect(nginx.aliases[0]).await.unwrap();
    assert!(timeout(5 * MOMENT, pair.app.accept()).await.is_err(), "the limit holds");

    tokio::spawn(relay::serve(Box::new(pair.add_spare_of("web-2").await), pair.apps.subscribe()));
    nginx.wait_for_endpoints(2).await;
    let other = nginx.connect(&pair, 1).await;
    assert_eq!(error_of(&mut held[3].0).await, ErrorKind::ConnectionReset);
    for (client, app) in &mut held[..3] {
        exchange(client, app).await;
    }

    drop(other);
    exchange(&mut waiting, &mut patiently(pair.app.accept()).await.unwrap().0).await;
}

#[tokio::test]
async fn alias_outlasts_its_endpoint_for_a_while() {
    let pair = Pair::start(Protocol::Http).await;
    let linger = Duration::from_millis(500);
    let nginx = FakeNginx::start(&pair, linger).await;
    let began = Instant::now();
    patiently(nginx.listeners.wait_until_none_lingers()).await;

    nginx.pools.send_replace(Arc::default());
    nginx.wait_for_endpoints(0).await;

    let refused = async {
        nginx.wait_until_refused().await;
        began.elapsed()
    };
    let may_upgrade = async {
        patiently(nginx.listeners.wait_until_none_lingers()).await;
        began.elapsed()
    };
    let times = tokio::join!(refused, may_upgrade);
    assert!(times.0 >= linger && times.1 >= linger, "{times:?}");
}

#[tokio::test]
async fn former_alias_serves_until_its_node_is_removed() {
    let pair = Pair::start(Protocol::Http).await;
    let nginx = FakeNginx::start(&pair, 10 * PATIENCE).await;

    nginx.pools.send_replace(Arc::default());
    nginx.wait_for_endpoints(0).await;
    nginx.connect(&pair, 0).await;

    pair.tunnels.set_access_rules(Arc::new(holder(&[KEY])), Arc::new(removed("web-1")));
    assert!(pair.tunnels.connected().get().is_empty(), "the tunnel ends at once");
    nginx.wait_until_refused().await;
}

/// Returns a client, its application, and the relay between them.
async fn relayed(pair: &Pair) -> (TcpStream, TcpStream, tokio::task::JoinHandle<std::io::Result<()>>) {
    let (listener, address) = listen().await;
    let (mut tls, app) = pair.open().await;
    let client = TcpStream::connect(address).await.unwrap();
    let mut accepted = listener.accept().await.unwrap().0;
    (client, app, tokio::spawn(async move { relay::copy_for_client(&mut tls, &mut accepted, MOMENT).await }))
}

#[tokio::test]
async fn relay_outlasts_a_half_close_but_not_its_client() {
    let pair = Pair::start(Protocol::Tcp).await;
    let (mut client, mut app, relay) = relayed(&pair).await;

    client.shutdown().await.unwrap();
    assert_eq!(patiently(app.read(&mut [0])).await.unwrap(), 0);

    sleep(10 * MOMENT).await;
    app.write_u8(5).await.unwrap();
    assert_eq!(patiently(client.read_u8()).await.unwrap(), 5);

    relay::reset_on_close(&client);
    drop(client);
    patiently(relay).await.unwrap().unwrap();
}

#[tokio::test]
async fn relay_to_a_backend_that_does_not_read_ends_with_its_client() {
    let pair = Pair::start(Protocol::Tcp).await;
    let (mut client, _app, relay) = relayed(&pair).await;
    let bytes = vec![0; 1 << 20];

    while let Ok(written) = timeout(10 * MOMENT, client.write_all(&bytes)).await {
        written.unwrap();
    }

    relay::reset_on_close(&client);
    drop(client);
    let _ = patiently(relay).await.unwrap();
}
