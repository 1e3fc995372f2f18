//! The services around a cluster: Knot, pebble, an S3 server and a webhook. They are on the host `services`.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::Value;
use support::hosts::Lab;
use support::knot::{Key, Knot};
use support::nginx::block_on;
use support::pebble::{Pebble, use_dns_server};
use support::s3::S3;
use support::{Origin, ok, require};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::clients::{BLOG, SHOP, STAGING};
use super::history::Host;

pub(super) const HOST: &str = "services";
/// The address of the first host of each lab.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
pub(super) const S3_PORT: u16 = 9000;

/// The S3 server. It is slow to start, so all histories share it.
pub(super) struct Bucket(S3);

impl Bucket {
    /// Starts the server, and prepares this process for running histories.
    pub(super) fn start() -> Self {
        require::root();
        require::descriptors(4096);
        use_dns_server(ADDRESS);
        Self(S3::start())
    }
}

pub(super) struct Services {
    pub(super) knot: Knot,
    pub(super) pebble: Pebble,
    /// The URL of the seed store.
    pub(super) seed: String,
    /// The JSON messages that the webhook has received.
    pub(super) messages: Arc<Mutex<Vec<Value>>>,
    pub(super) webhook: Origin,
    _relays: DropGuard,
}

impl Services {
    pub(super) fn start(lab: &Lab, Bucket(s3): &Bucket, balancers: &[Host]) -> Self {
        let knot = lab.inside(HOST, || Knot::start_at((ADDRESS, 53).into()));
        for name in [BLOG, STAGING] {
            knot.add(name, "CNAME", &format!("{SHOP}."));
        }
        let pebble = lab.inside(HOST, || Pebble::start_asking(Ipv4Addr::LOCALHOST, knot.address()));
        let end = CancellationToken::new();
        // The certificate of pebble is for 127.0.0.1, so each balancer reaches it through a relay on loopback.
        for host in balancers {
            let listener = lab.inside(host.name(), || TcpListener::bind(pebble.address()).unwrap());
            lab.inside(HOST, || relay(listener, pebble.address(), end.clone()));
        }
        let listener = lab.inside(HOST, || TcpListener::bind((ADDRESS, S3_PORT)).unwrap());
        relay(listener, s3.endpoint().trim_start_matches("http://").parse().unwrap(), end.clone());
        let seed =
            s3.url(&format!("{:x}", fastrand::u64(..))).replace(&s3.endpoint(), &format!("http://{ADDRESS}:{S3_PORT}"));
        let messages = Arc::<Mutex<Vec<Value>>>::default();
        let inbox = Arc::clone(&messages);
        let webhook = lab.inside(HOST, || {
            Origin::http_at(&format!("{ADDRESS}:8080"), move |request| {
                let message = serde_json::from_slice(&request.body).ok()?;
                inbox.lock().unwrap().push(message);
                Some(ok(""))
            })
        });
        Self { knot, pebble, seed, messages, webhook, _relays: end.drop_guard() }
    }

    /// Returns the tables of a balancer's configuration that point to these services.
    pub(super) fn settings(&self) -> String {
        let (authority, provider) = (self.pebble.directory(), self.knot.settings(Key::Writer));
        format!(
            "[lb.acme]\nmode = 'on'\nauthority = '{authority}'\n\
             [lb.dns]\nnames = ['{SHOP}']\nttl = '1s'\n{provider}\
             [lb.alerts]\nwebhook = 'http://{ADDRESS}:{}/'\nafter = '3s'\n",
            self.webhook.port()
        )
    }
}

/// Passes the connections of `listener` to `target` in the network of this thread, until `end`.
fn relay(listener: TcpListener, target: SocketAddr, end: CancellationToken) {
    listener.set_nonblocking(true).unwrap();
    let work = async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut server = tokio::net::TcpStream::connect(target).await?;
                client.set_nodelay(true)?;
                server.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    };
    thread::spawn(move || block_on(end.run_until_cancelled(work)));
}
