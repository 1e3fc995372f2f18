//! Access control: the clients of an application, and the addresses that a balancer connects to.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use scrimp_gossip::Bound;
use scrimp_model::app::{AppState, Offer, RawField};
use scrimp_model::key::ClusterKey;
use scrimp_model::member::Role;
use support::hosts::Lab;
use support::nginx::{at_path, wait_for_old_workers, web};
use support::node::{self, Cluster, http_get};
use support::site::{
    Mode, NEIGHBOUR, OFFICE, OFFICE_V6, OUTSIDER, OUTSIDER_V6, PROXY, Site, app, ask, connect, get, listen_address,
    wait_status,
};
use support::{Origin, PATIENCE, Running, Wire, echo, eventually, is_ended, require, tls};

const OFFICE_ONLY: &str = "clients = [\"198.51.100.0/24\", \"2001:db8:1::/48\"]";

/// Whether an echo server replies to a client that begins with `first`.
fn echoes_after(source: &str, port: u16, first: &str) -> bool {
    connect(source, port).is_ok_and(|mut stream| stream.write_all(first.as_bytes()).is_ok() && is_echoed(&stream))
}

fn echoes(source: &str, port: u16) -> bool {
    echoes_after(source, port, "")
}

fn is_echoed(mut stream: &TcpStream) -> bool {
    let mut answer = [0; 9];
    stream.write_all(b"ping pong").and_then(|()| stream.read_exact(&mut answer)).is_ok()
}

#[test]
#[ignore = "interop: needs redis and namespaces"]
fn database_serves_members_and_refuses_the_internet() {
    let mut lab = Lab::new(&["lb", "db", "member", "stranger"], false);
    for (host, last) in [("lb", 1), ("db", 2), ("member", 3), ("stranger", 4)] {
        lab.ip(host, &format!("address flush dev eth0\naddress add 203.0.113.{last}/24 dev eth0\n"));
    }
    let _redis = lab.inside("db", || {
        let mut redis = require::command("redis-server");
        redis.args(["--protected-mode", "no", "--save", ""]).stdout(Stdio::null());
        Running(redis.spawn().unwrap())
    });
    lab.start("lb", "lb", &[]);
    lab.start("db", "backend", &["--app", "sessions:6379/tcp"]);
    // This member is a balancer in generate mode.
    let file = lab.cluster.path("stream.conf");
    let commands = "check = [\"true\"]\nreload = [\"true\"]";
    let generate =
        format!("[lb]\nmode = \"generate\"\n[lb.generate]\ntemplate = \"nginx-stream\"\ntarget = {file:?}\n{commands}");
    lab.start_with("member", "lb", &generate, &[]);
    lab.node("lb").wait_ready_backends("sessions", 1);
    let is_served = |lab: &Lab, host| {
        let ask = || require::command("redis-cli").args(["-h", "203.0.113.1", "config", "get", "dir"]).output();
        lab.inside(host, ask).unwrap().stdout.starts_with(b"dir\n")
    };
    eventually("a member is served", || is_served(&lab, "member"));
    assert!(!is_served(&lab, "stranger"));
    let line = "TCP port 6379 for 203.0.113.4: refused by the setting `clients` of sessions (private, members)";
    eventually("the log names the setting", || lab.node("lb").log().contains(line));
    assert!(lab.node("lb").metric("scrimp_forbidden_total") >= Some(1.0));
    assert_eq!(lab.node("lb").json("/v1/apps")["apps"][0]["clients"], serde_json::json!(["private", "members"]));

    // The outside host joins the cluster and is served. Then it leaves again.
    let is_in_file = || fs::read_to_string(&file).unwrap_or_default().contains("203.0.113.4/32");
    lab.start_backend("stranger", &["web"], &[]);
    eventually("a new member is served", || is_served(&lab, "stranger") && is_in_file());
    lab.nodes.get_mut("stranger").unwrap().end();
    eventually("a former member is refused", || !is_served(&lab, "stranger") && !is_in_file());
}

fn tcp_ports_serve_only_their_clients(mode: Mode) {
    let (origin, site_certificate) = (Origin::echo(), tls::Authority::new().site("a", &["a.example"]).server());
    let named = Origin::start(move |stream| drop(tls::accept(stream, &site_certificate).write_all(b"hello")));
    let apps = [
        app("default", "tcp", origin.port(), 5001, ""),
        app("public", "tcp", origin.port(), 5002, "clients = \"any\""),
        app("office", "tcp", origin.port(), 5003, OFFICE_ONLY),
        app("closed", "tcp", origin.port(), 5004, "clients = \"none\""),
        app("ipv6", "tcp", origin.port(), 5005, "clients = \"::/0\""),
        app("behind", "tcp", origin.port(), 5006, ""),
        app("rest", "tcp", origin.port(), 5007, ""),
        app("named", "tcp", named.port(), 5007, "domains = [\"a.example\"]"),
        app("named-office", "tcp", named.port(), 5007, &format!("domains = [\"b.example\"]\n{OFFICE_ONLY}")),
    ];
    let site = Site::start(mode, &format!("trusted-proxies = [{PROXY:?}]\nproxy-protocol = [5006]"), &apps.concat());
    let header = |client: &str| match client.contains(':') {
        true => format!("PROXY TCP6 {client} ::1 4711 5006\r\n"),
        false => format!("PROXY TCP4 {client} 127.0.0.1 4711 5006\r\n"),
    };
    let greets = |source, name| {
        let stream = connect(source, 5007).and_then(|stream| tls::handshake(stream, &tls::any_client(), Some(name)));
        stream.is_ok()
    };
    eventually("all applications are served", || {
        [5001, 5002, 5007].iter().all(|port| echoes(NEIGHBOUR, *port))
            && (echoes(OFFICE, 5003) && echoes(OFFICE_V6, 5005) && echoes_after(PROXY, 5006, &header(NEIGHBOUR)))
            && (greets(OFFICE, "a.example") && greets(OFFICE, "b.example"))
    });
    wait_for_old_workers();
    let sources = [OUTSIDER, OUTSIDER_V6, OFFICE, OFFICE_V6, NEIGHBOUR, "::1"];
    for (port, admitted) in [
        (5001, &[NEIGHBOUR, "::1"][..]),
        (5002, &sources),
        (5003, &[OFFICE, OFFICE_V6]),
        (5004, &[]),
        (5005, &[OUTSIDER_V6, OFFICE_V6, "::1"]),
        (5007, &[NEIGHBOUR, "::1"]),
    ] {
        let served: Vec<&str> = sources.into_iter().filter(|source| echoes(source, port)).collect();
        assert_eq!(served, admitted, "port {port}\n{}", site.lb.log());
    }
    // A TLS server name gives access only to its own application.
    assert_eq!(["a.example", "b.example"].map(|name| greets(OUTSIDER, name)), [true, false]);
    // The client address in a trusted proxy's header counts, and not the proxy's private address. Headers from other
    // sources are ignored.
    for (source, client, expected) in [
        (PROXY, OUTSIDER, false),
        (PROXY, OUTSIDER_V6, false),
        (PROXY, "::ffff:cb00:7107", false),
        (PROXY, "::ffff:a00:1", true),
        (OUTSIDER, NEIGHBOUR, false),
    ] {
        assert_eq!(echoes_after(source, 5006, &header(client)), expected, "{client} from {source}");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn proxy_checks_tcp_clients() {
    tcp_ports_serve_only_their_clients(Mode::Proxy);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_checks_tcp_clients() {
    tcp_ports_serve_only_their_clients(Mode::NginxStream);
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_checks_tcp_clients() {
    tcp_ports_serve_only_their_clients(Mode::Haproxy);
}

/// Sends a datagram from `source`, and returns the socket.
fn send_datagram(source: &str, port: u16, text: &str) -> UdpSocket {
    let socket = UdpSocket::bind((source, 0)).unwrap();
    socket.send_to(text.as_bytes(), listen_address(source, port)).unwrap();
    socket
}

/// Returns the next datagram and its sender, if one arrives within `limit`.
fn receive_datagram(socket: &UdpSocket, limit: Duration) -> Option<(String, std::net::SocketAddr)> {
    let mut bytes = [0; 64];
    socket.set_read_timeout(Some(limit)).unwrap();
    socket.recv_from(&mut bytes).ok().map(|(count, from)| (String::from_utf8_lossy(&bytes[..count]).into(), from))
}

/// Sends datagrams from a private address until `server` receives one. Returns the other datagrams that `server` has
/// received until then.
fn datagrams_until_neighbour(server: &UdpSocket, port: u16, mark: &str) -> Vec<String> {
    let mut others = Vec::new();
    eventually("a private client is served", || {
        send_datagram(NEIGHBOUR, port, mark);
        let received = std::iter::from_fn(|| receive_datagram(server, Duration::from_millis(200)));
        others.extend(received.map(|(text, _)| text));
        others.iter().any(|text| text == mark)
    });
    others.retain(|text| !text.starts_with("mark"));
    others
}

#[test]
#[ignore = "needs nginx"]
fn udp_port_drops_datagrams_from_the_internet() {
    for (mode, listen) in [(Mode::Proxy, 5001), (Mode::NginxStream, 5002)] {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = server.local_addr().unwrap().port();
        let _site = Site::start(mode, "", &app("dns", "udp", port, listen, "health = \"none\""));
        datagrams_until_neighbour(&server, listen, "mark 1");
        let _clients = [OUTSIDER, OUTSIDER_V6].map(|source| send_datagram(source, listen, source));
        assert_eq!(datagrams_until_neighbour(&server, listen, "mark 2"), [""; 0], "{mode:?}");
    }
}

fn http_application_serves_only_its_clients(mode: Mode) {
    let origin = Origin::named("web");
    let admin = app("admin", "http", origin.port(), 8000, &format!("path = \"/admin\"\n{OFFICE_ONLY}"));
    let apps = app("site", "http", origin.port(), 8000, "") + &admin;
    let _site = Site::start(mode, "trusted-proxies = [\"10.0.0.0/8\"]", &apps);
    wait_status(OUTSIDER, 8000, "/", 200);
    wait_status(OUTSIDER, 8000, "/admin", 403);
    wait_status(OFFICE, 8000, "/admin", 200);
    let mut of_proxy = Wire::new(connect(PROXY, 8000).unwrap());
    for (source, list, status) in [
        (OFFICE_V6, "", 200),
        (OUTSIDER_V6, "", 403),
        (NEIGHBOUR, "", 403),
        (OUTSIDER, OFFICE, 403),
        (PROXY, OFFICE, 200),
        (PROXY, "", 403),
        (PROXY, &format!("{OFFICE}, {OUTSIDER}"), 403),
        (PROXY, &format!("{OUTSIDER}, {OFFICE_V6}, 10.0.0.5"), 200),
        (PROXY, &format!("{OFFICE}, unknown, 10.0.0.5"), 403),
        (PROXY, &format!("{OFFICE}\r\nX-Forwarded-For: {OUTSIDER}"), 403),
        (PROXY, &format!("::ffff:{OFFICE}"), 200),
    ] {
        let headers = if list.is_empty() { String::new() } else { format!("X-Forwarded-For: {list}\r\n") };
        assert_eq!(get(source, 8000, "/admin/x", &headers).status(), status, "{source} with {list}");
        // One connection of a proxy carries requests of many clients.
        if source == PROXY {
            let answer = ask(&mut of_proxy, "/admin/x", &headers);
            assert_eq!(answer.status(), status, "{list} on an open connection");
            if answer.field("connection") == Some("close") {
                of_proxy = Wire::new(connect(PROXY, 8000).unwrap());
            }
        }
    }
    for path in ["/x/../admin", "//admin", "/%61dmin"] {
        assert_ne!(get(OUTSIDER, 8000, path, "").status(), 200, "{path}");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn proxy_checks_http_clients() {
    http_application_serves_only_its_clients(Mode::Proxy);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_checks_http_clients() {
    http_application_serves_only_its_clients(Mode::Nginx);
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_checks_http_clients() {
    http_application_serves_only_its_clients(Mode::Haproxy);
}

#[test]
#[ignore = "needs nginx and haproxy"]
fn stranger_cannot_pass_for_the_trusted_proxy() {
    let origin = Origin::named("web");
    // Each mode has its own port, because the server of the previous mode may still be exiting.
    for (mode, port) in [(Mode::Proxy, 8001), (Mode::Nginx, 8002), (Mode::Haproxy, 8003)] {
        let apps = app("intranet", "http", origin.port(), port, "clients = \"private\"");
        let _site = Site::start(mode, &format!("trusted-proxies = [{PROXY:?}]"), &apps);
        wait_status(NEIGHBOUR, port, "/", 200);
        for (list, status) in [
            (format!("\", {OUTSIDER}"), 403),
            (format!("{NEIGHBOUR}, \"a\" \", {OUTSIDER}, {PROXY}"), 403),
            (format!("[{OUTSIDER_V6}]:4711"), 403),
            (format!("[{OUTSIDER_V6}]:4711, {PROXY}"), 403),
            (format!("\", {NEIGHBOUR}"), 200),
        ] {
            assert_eq!(
                get(PROXY, port, "/", &format!("X-Forwarded-For: {list}\r\n")).status(),
                status,
                "{mode:?}: {list}"
            );
        }
    }
}

#[test]
#[ignore = "needs namespaces"]
fn shorter_list_ends_open_connections_of_other_clients() {
    let (origin, server) = (Origin::echo(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let streams = Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        let Some(request) = wire.head() else { return };
        wire.send(match request.field("upgrade") {
            Some(_) => "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
            None => "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n",
        });
        echo(&wire.stream);
    });
    let udp_port = server.local_addr().unwrap().port();
    let apps = |clients: &str| {
        let game = app("game", "udp", udp_port, 5002, &format!("health = \"none\"\n{clients}"));
        app("db", "tcp", origin.port(), 5001, clients) + &app("web", "http", streams.port(), 8000, clients) + &game
    };
    let site = Site::start(Mode::Proxy, "", &apps("clients = \"any\""));
    ["db", "web", "game"].iter().for_each(|name| site.lb.wait_ready_backends(name, 1));
    let open = |source| {
        let http = |headers: &str| {
            let mut wire = Wire::new(connect(source, 8000).unwrap());
            wire.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{headers}\r\n"));
            assert!(wire.head().unwrap().status() <= 200);
            wire.stream
        };
        let tcp = connect(source, 5001).unwrap();
        assert!(is_echoed(&tcp));
        let udp = send_datagram(source, 5002, "hello");
        let flow = receive_datagram(&server, PATIENCE).unwrap().1;
        ([tcp, http("Connection: upgrade\r\nUpgrade: websocket\r\n"), http("")], udp, flow)
    };
    let [(refused, refused_udp, refused_flow), (kept, kept_udp, kept_flow)] = [OUTSIDER, NEIGHBOUR].map(open);
    site.reload(&apps("clients = \"private\""));
    eventually("all four have ended", || {
        refused.iter().all(is_ended) && site.lb.metric("scrimp_forbidden_total") == Some(4.0)
    });
    assert!(is_echoed(&kept[0]) && is_echoed(&kept[1]) && !is_ended(&kept[2]));
    for flow in [refused_flow, kept_flow] {
        server.send_to(b"news", flow).unwrap();
    }
    assert!(receive_datagram(&kept_udp, PATIENCE).is_some());
    assert_eq!(receive_datagram(&refused_udp, Duration::from_millis(100)), None);
}

#[test]
#[ignore = "needs namespaces"]
fn upload_cannot_reach_a_protected_application_that_appears_meanwhile() {
    let origin = Origin::named("web");
    let open = app("site", "http", origin.port(), 8000, "");
    let site = Site::start(Mode::Proxy, "", &open);
    wait_status(OUTSIDER, 8000, "/admin", 200);
    let before = site.lb.metric("scrimp_http_requests_total");
    let mut upload = Wire::new(connect(OUTSIDER, 8000).unwrap());
    upload.send("POST /admin HTTP/1.1\r\nHost: site.example\r\nContent-Length: 2\r\n\r\n1");
    eventually("the upload has its first route", || site.lb.metric("scrimp_http_requests_total") > before);
    site.reload(&(open + &app("admin", "http", origin.port(), 8000, "path = \"/admin\"\nclients = \"private\"")));
    site.lb.wait_ready_backends("admin", 1);
    upload.send("2");
    assert_eq!(upload.response().status(), 403);
}

#[test]
fn application_with_an_unknown_protection_keeps_its_path() {
    let (cluster, key) = (Cluster::new(), ClusterKey(support::seeded_bytes()));
    fs::write(&cluster.key, scrimp_config::key_line(&key)).unwrap();
    let (origin, listen) = (Origin::named("web"), cluster.listen());
    let lb = cluster.balancer("lb", "hold = \"0s\"");
    let status = lb.wait_json("/v1/status", "it has an address", |status| status["node"]["address"].is_string());
    let [site, mut admin] = [("site", "/"), ("admin", "/admin")]
        .map(|(name, path)| at_path(web(name, origin.port(), listen.port(), &[]), path));
    admin.settings_mut().unknown = Some(RawField { tag: 900, is_required: true, value: b"password".to_vec() });
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _newer = runtime.block_on(async {
        let (cluster, name) = ("default".parse().unwrap(), "newer".parse().unwrap());
        let (keys, bind) = (vec![key], "127.0.0.1:0".parse().unwrap());
        let config =
            scrimp_gossip::Config { is_auto: false, invited: None, cluster, keys, name, role: Role::Backend, bind };
        let bound = Bound::bind(config).unwrap();
        let address = bound.address();
        let newer = bound.start(address, Arc::default()).unwrap();
        newer.set_offer(Offer::new(vec![(admin, AppState::Ready), (site, AppState::Ready)])).await;
        newer.set_seeds(vec![status["node"]["address"].as_str().unwrap().parse().unwrap()]).await;
        newer
    });
    lb.wait_ready_backends("site", 1);
    assert_eq!(["/", "/admin/x"].map(|path| http_get(listen, "a", path).unwrap().0), [200, 503]);
}

#[test]
fn template_without_a_check_of_clients_gets_no_protected_pool() {
    let (cluster, origin) = (Cluster::new(), Origin::echo());
    let (template, file) = (cluster.path("old.tera"), cluster.path("out.conf"));
    let pools = "{% for pool in pools %}{{ pool.name }} {{ pool.backends[0].address }}\n{% endfor %}";
    fs::write(
        &template,
        format!("{pools}{{% for port in tcp %}}{{{{ port.app }}}}=[{{{{ port.pool }}}}]\n{{% endfor %}}"),
    )
    .unwrap();
    let config = format!(
        "[lb]\nmode = \"generate\"\n[lb.generate]\ntemplate = {template:?}\ntarget = {file:?}\nreload = [\"true\"]"
    );
    let listed = format!("db:{}/tcp,listen=5001,backend=127.0.0.1", origin.port());
    let lb = cluster.start("lb", "lb", &config, &["--app", &listed]);
    lb.wait_ready_backends("db", 1);
    lb.wait_problem(&["application db is not served", "`clients`"]);
    assert_eq!(fs::read_to_string(&file).unwrap().trim(), "db=[]");
}

#[test]
fn check_shows_who_may_connect_and_refuses_unclear_lists() {
    let cluster = Cluster::new();
    let (file, key) = (cluster.path("check.toml"), cluster.key.display().to_string());
    let check = |text: &str, more: &[&str]| {
        fs::write(&file, text).unwrap();
        node::run(&[&["check", "--key", &key, "--config", file.to_str().unwrap()], more].concat())
    };
    for (spec, clients) in [
        ("db:5432/tcp", "private, members"),
        ("db:5432/tls", "private, members"),
        ("db:5432/tcp,domain=db.example", "any"),
        ("dns:53/udp,client=any", "any"),
        ("web:8080,client=192.0.2.1,client=private", "private, 192.0.2.1/32"),
    ] {
        let (status, text) = check("", &["--app", spec]);
        assert!(status.success() && text.contains(&format!("; clients: {clients}\n")), "{spec}: {text}");
    }
    for wrong in ["[]", "\"\"", "\"public\"", "[\"10.0.0.0/33\"]", "[\"any\", \"private\"]", "true"] {
        let (status, text) = check(&app("db", "tcp", 5432, 5432, &format!("clients = {wrong}")), &[]);
        assert!(
            status.code() == Some(78) && text.contains("clients") && !text.contains("not known"),
            "{wrong}: {text}"
        );
    }
}
