//! WebSocket: upgrades, and the tunnels that they open.

use std::io::Write;
use std::net::Shutdown;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use support::http_proxy::HttpProxy;
use support::{Origin, SAFE_TIMEOUT, TestProxy, Wire, echo, is_ended, ok, until};

use super::GET;

pub(super) const UPGRADE: &str = "GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";

/// Starts an origin that accepts every request as an upgrade, then echoes.
pub(super) fn upgrading_origin() -> Origin {
    Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        wire.request();
        wire.send("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n");
        echo(&wire.stream);
    })
}

/// All HTTP timeouts of the proxy in [`tunnel`].
const HTTP_IDLE: Duration = SAFE_TIMEOUT;

/// Opens a tunnel through a proxy with short timeouts for HTTP.
fn tunnel(origin: &Origin, tcp_idle: Duration) -> (HttpProxy, Wire) {
    let proxy = TestProxy::with(|config| {
        config.timeouts.first_byte = HTTP_IDLE;
        config.timeouts.header = HTTP_IDLE;
        config.timeouts.body_progress = HTTP_IDLE;
        config.timeouts.idle = HTTP_IDLE;
        config.timeouts.response = HTTP_IDLE;
        config.timeouts.tcp_idle = tcp_idle;
    });
    let proxy = HttpProxy::on(proxy, &[origin.address]);
    let mut wire = proxy.wire();
    wire.send(UPGRADE);
    assert_eq!(wire.head().unwrap().status(), 101);
    (proxy, wire)
}

#[test]
fn websocket_bytes_pass_unchanged() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        let request = wire.request().unwrap();
        assert_eq!((request.field("upgrade"), request.field("connection")), (Some("websocket"), Some("upgrade")));
        assert_eq!(request.field("sec-websocket-key"), Some("x"));
        wire.send("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nX: y\r\n\r\nfirst");
        // Echo all bytes, also those that the client sent right after its request.
        let mut bytes = [0; 65536];
        while let Ok(count @ 1..) = wire.read_some(&mut bytes) {
            wire.send(&bytes[..count]);
        }
        let _ = wire.stream.shutdown(Shutdown::Write);
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let pools = proxy.publish(&proxy.nodes(&[origin.address]));
    let active = || pools.loads().map(|load| load.active.load(Ordering::SeqCst)).sum::<u32>();
    let mut wire = proxy.wire();
    wire.send(
        "GET /chat HTTP/1.1\r\nHost: a\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Key: x\r\n\r\nearly",
    );
    let head = wire.head().unwrap();
    assert_eq!(head.status(), 101);
    assert_eq!((head.field("upgrade"), head.field("x")), (Some("websocket"), Some("y")));
    assert!(head.field("connection").unwrap().eq_ignore_ascii_case("upgrade"));
    assert_eq!(wire.read_exactly(10), b"firstearly");
    assert_eq!(active(), 1, "an open tunnel counts as load");
    let sent: Vec<u8> = (0..2_000_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let (mut writer, bytes) = (wire.stream.try_clone().unwrap(), sent.clone());
    let writing = thread::spawn(move || {
        writer.write_all(&bytes).unwrap();
        writer.shutdown(Shutdown::Write).unwrap();
    });
    assert!(wire.rest().unwrap() == sent);
    writing.join().unwrap();
    until("the tunnel is closed", || active() == 0);
    assert_eq!(proxy.counters.responses[1].get(), 1);
}

#[test]
fn silent_tunnel_outlives_the_http_timeouts() {
    let origin = upgrading_origin();
    let (proxy, mut wire) = tunnel(&origin, Duration::from_secs(60));
    // While the tunnel is silent, let the HTTP timeouts expire twice, for an idle connection and for an incomplete
    // upload.
    for _ in 0..2 {
        let mut kept = proxy.wire();
        kept.send(GET);
        assert_eq!(kept.response().field("connection"), None);
        let mut stalled = proxy.wire();
        stalled.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhel");
        assert_eq!(kept.rest().unwrap(), b"");
        assert_eq!(stalled.response().status(), 408);
        assert!(!is_ended(&wire.stream));
    }
    wire.send("hello");
    assert_eq!(wire.read_exactly(5), b"hello");
}

#[test]
fn silent_tunnel_closes_after_the_tcp_timeout() {
    const TCP_IDLE: Duration = SAFE_TIMEOUT;
    let origin = upgrading_origin();
    let (proxy, mut wire) = tunnel(&origin, TCP_IDLE);
    // A tunnel in use stays open for longer than the timeout.
    let opened = Instant::now();
    let mut used = opened;
    while used < opened + TCP_IDLE + Duration::from_millis(600) {
        used = Instant::now();
        wire.send("hello");
        assert_eq!(wire.read_exactly(5), b"hello");
        thread::sleep(Duration::from_millis(60));
    }
    until("the tunnel is closed", || is_ended(&wire.stream));
    assert!(used.elapsed() >= TCP_IDLE, "closed after only {:?} without a byte", used.elapsed());
    proxy.until_all_closed();
}

#[test]
fn upgrade_without_request_gives_502() {
    let origin = upgrading_origin();
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    assert_eq!(proxy.get("/").status(), 502);
    assert_eq!(proxy.ask(UPGRADE).status(), 101);
}

#[test]
fn upgrades_to_other_protocols_reach_the_backend() {
    let origin = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        while let Some(request) = wire.request() {
            let seen = format!("{:?} {:?}", request.field("connection"), request.field("upgrade"));
            wire.send(ok(&seen));
        }
    });
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let seen = |protocols: &str| proxy.ask(UPGRADE.replace("websocket", protocols)).text().to_owned();
    for protocol in ["WebSocket", "tailscale-control-protocol", "SPDY/3.1"] {
        assert_eq!(seen(protocol), format!("Some(\"upgrade\") Some(\"{protocol}\")"));
    }
    for other in ["h2c", "H2C", "websocket, h2c", "h2c, websocket", "websocket,h2c", "TLS/1.2", "h3", "HTTP/2.0"] {
        assert_eq!(seen(other), "None None", "{other}");
    }
}

#[test]
fn declined_upgrade_is_an_ordinary_response() {
    let origin = Origin::named("no");
    let proxy = HttpProxy::on(TestProxy::new(), &[origin.address]);
    let mut wire = proxy.wire();
    wire.send(UPGRADE);
    assert_eq!(wire.response().text(), "no");
    wire.send(GET);
    assert_eq!(wire.response().text(), "no");
    wire.send(UPGRADE.replace("Connection: Upgrade", "Connection: Upgrade, close"));
    assert_eq!(wire.response().text(), "no");
    assert_eq!(wire.rest().unwrap(), b"");
}
