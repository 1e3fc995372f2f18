//! Balancers with more clients, or more listen ports, than file descriptors, and applications with a limit of bandwidth.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use scrimp_model::ready_path::PATH as READY_PATH;
use support::frames::{END_HEADERS, END_STREAM, Frame, HEADERS, PREFACE, REFUSED_STREAM, SETTINGS, block};
use support::node::{Cluster, Node, Via, http_get, run};
use support::recorder::Recorder;
use support::{Origin, PATIENCE, Site, Wire, connect_from, eventually, frames, promise, require, short_or_full};

/// Number of requests that each client has in progress.
const REQUESTS: u32 = 100;

/// Limits the file descriptors of nodes that start from now on to `descriptors`, or to this machine's limit if it is
/// lower.
fn limited(cluster: &mut Cluster, descriptors: u64) {
    require::program("prlimit");
    let most = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    cluster.under = vec!["prlimit".to_owned(), format!("--nofile={}", descriptors.min(most))];
}

/// Returns the descriptor limit of the packaged systemd unit.
fn packaged_limit() -> u64 {
    let unit = include_str!("../../../deploy/systemd/scrimp-lb.service");
    unit.lines().find_map(|line| line.strip_prefix("LimitNOFILE=")).unwrap().parse().unwrap()
}

/// Starts a server that accepts connections and never responds. It stops accepting when this process has no file
/// descriptors left.
fn silent_origin() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let held: Vec<TcpStream> = listener.incoming().map_while(Result::ok).collect();
        std::thread::park();
        drop(held);
    });
    address
}

/// Encodes a GET request for `/` as a HEADERS frame.
fn get(stream: u32, host: &str) -> Vec<u8> {
    let fields = [(":method", "GET"), (":scheme", "http"), (":authority", host), (":path", "/")];
    Frame::new(HEADERS, END_HEADERS | END_STREAM, stream, block(&fields)).bytes()
}

/// Starts a balancer, and a backend with two applications: `fine.example` responds, `silent.example` does not.
fn with_silent_app(cluster: &mut Cluster) -> (Node, SocketAddr, (Node, Origin)) {
    let (listen, silent, origin) = (cluster.listen(), silent_origin(), Origin::http_line("fine"));
    let lb = cluster.balancer("lb", "");
    cluster.under.clear();
    let app =
        |name: &str, port: u16| format!("{name}:{port},listen={},domain={name}.example,health=tcp", listen.port());
    let backend = cluster.backend("a", &[&app("silent", silent.port()), &app("fine", origin.port())]);
    lb.wait_ready_backends("silent", 1);
    lb.wait_ready_backends("fine", 1);
    (lb, listen, (backend, origin))
}

#[test]
#[ignore = "needs namespaces"]
fn site_with_all_connections_loses_none_to_itself_and_locks_no_site_out() {
    require::sandbox();
    let gate = Arc::new(RwLock::new(()));
    let held = gate.write().unwrap();
    let arrived = Arc::new(AtomicUsize::new(0));
    let slow = Origin::http({
        let gate = Arc::clone(&gate);
        let arrived = Arc::clone(&arrived);
        move |request| {
            // Skip the balancer's own checks.
            if request.field("visitor").is_some() {
                arrived.fetch_add(1, Ordering::SeqCst);
                drop(gate.read());
            }
            Some(support::ok("slow"))
        }
    });
    let fine = Origin::http_line("fine");

    let cluster = Cluster::new();
    // Only port 80 has the ready path. Without redirects, no rule of the balancer responds to an unknown host there.
    let listen = SocketAddr::from((cluster.ip, 80));
    let lb = cluster.balancer("lb", "https-redirect = false\n[lb.limits]\nconnections = 20");
    let app = |name: &str, origin: &Origin| {
        format!("{name}:{},listen={},domain={name}.example,health=tcp,smoke-test=off", origin.port(), listen.port())
    };
    let _backend = cluster.backend("a", &[&app("slow", &slow), &app("fine", &fine)]);
    lb.wait_ready_backends("slow", 1);
    lb.wait_ready_backends("fine", 1);
    eventually("the balancer is ready", || http_get(listen, "any", READY_PATH).is_ok_and(|(status, _)| status == 200));

    // Each visitor has an address of its own. The last five must wait.
    let visit = |number: u8| {
        let mut wire = Wire::new(connect_from(Ipv4Addr::new(127, 0, 1, number), listen).unwrap());
        wire.send("GET / HTTP/1.1\r\nhost: slow.example\r\nvisitor: 1\r\nconnection: close\r\n\r\n");
        wire
    };
    let mut visitors: Vec<Wire> = (1..=20).map(visit).collect();
    eventually("the first visitors are at the backend", || arrived.load(Ordering::SeqCst) == 20);
    visitors.extend((21..=25).map(visit));
    eventually("the others have sent their requests", || lb.metric("scrimp_http_requests_total") == Some(25.0));
    assert_eq!(arrived.load(Ordering::SeqCst), 20);

    let mut scanner = Wire::new(connect_from(Ipv4Addr::new(127, 0, 2, 1), listen).unwrap());
    scanner.send("GET / HTTP/1.1\r\nhost: unknown.example\r\nconnection: close\r\n\r\n");
    eventually("the scanner has sent its request", || lb.metric("scrimp_http_requests_total") == Some(26.0));

    // The connection is above the limit, so it must not be kept alive.
    let mut check = Wire::new(connect_from(Ipv4Addr::new(127, 0, 3, 1), listen).unwrap());
    check.send(format!("GET {READY_PATH} HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n"));
    let ready = check.head().expect("the ready path responds");
    assert_eq!((ready.status(), ready.field("connection")), (200, Some("close")));

    // Below the limit, the balancer would read this unwanted body for 30 s, which is longer than the test waits.
    let mut upload = Wire::new(connect_from(Ipv4Addr::new(127, 0, 4, 1), listen).unwrap());
    upload.send(format!("GET {READY_PATH} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: 1000000\r\n\r\n"));
    assert_eq!(upload.head().expect("the ready path responds").status(), 200);
    eventually("the slow upload gives its slot back", || upload.stream.write_all(b"x").is_err());

    assert_eq!(http_get(listen, "fine.example", "/").unwrap().0, 200);

    drop(held);
    let served = visitors.iter_mut().filter_map(Wire::head).count();
    assert_eq!(served, 24, "only the visitor of the other site may evict a connection");
}

#[test]
#[ignore = "needs prlimit"]
fn http2_crowd_leaves_descriptors_for_others() {
    let (clients, descriptors) = short_or_full((200, 2048), (2000, packaged_limit()));
    // This process needs descriptors for all clients, and the silent origin takes the rest.
    require::descriptors(2 * clients as u64);
    let mut cluster = Cluster::new();
    limited(&mut cluster, descriptors);
    let (lb, listen, _backend) = with_silent_app(&mut cluster);
    let count = |name: &str| lb.metric(&format!("scrimp_{name}_total")).expect("an answer of the admin API");

    let began = Instant::now();
    let mut requests = [PREFACE, &Frame::new(SETTINGS, 0, 0, []).bytes()].concat();
    (0..REQUESTS).for_each(|number| requests.extend(get(2 * number + 1, "silent.example")));
    let (reads, mut slowest) = (count("seed_reads"), Duration::ZERO);
    let mut crowd = Vec::new();
    // Keep the crowd until the balancer has also read the seed store, which it does every 12 to 18 s.
    while crowd.len() < clients || count("seed_reads") == reads {
        for _ in crowd.len()..clients.min(crowd.len() + 100) {
            let mut client = TcpStream::connect(listen).unwrap();
            client.write_all(&requests).unwrap();
            crowd.push(client);
        }
        eventually("the balancer has received all requests", || {
            count("http_requests") >= (crowd.len() * REQUESTS as usize) as f64
        });
        let asked = Instant::now();
        assert_eq!(
            http_get(listen, "fine.example", "/").unwrap(),
            (200, "fine\n".to_owned()),
            "{} clients",
            crowd.len()
        );
        slowest = slowest.max(asked.elapsed());
        assert!(began.elapsed() < Duration::from_secs(90), "only {} clients are connected", crowd.len());
        std::thread::sleep(Duration::from_millis(100));
    }
    println!("the slowest response to another client took {slowest:?}; {:?} in all", began.elapsed());
    let refused = lb.metric("scrimp_shed_total{reason=\"request-refused\"}").unwrap();
    assert!(refused > 0.0, "the balancer refused no request");
    let admin = format!("unix:{}", lb.socket.display());
    for command in ["status", "healthcheck"] {
        let (status, text) = run(&[command, "--admin", &admin]);
        // Accept exit status 3: the status may report the crowd as a problem.
        assert!(status.success() || (command, status.code()) == ("status", Some(3)), "{command}: {text}");
    }
    assert_eq!(count("seed_read_failures"), 0.0);
    drop(crowd);
}

#[test]
#[ignore = "needs prlimit"]
fn http2_client_with_many_requests_has_some_refused() {
    let mut cluster = Cluster::new();
    limited(&mut cluster, 256);
    let (lb, listen, _backend) = with_silent_app(&mut cluster);
    let mut greedy = frames::Client::new(TcpStream::connect(listen).unwrap());
    (0..REQUESTS).for_each(|number| greedy.send_bytes(get(2 * number + 1, "silent.example")));
    let is_refused = |answer: &frames::Response| answer.reset == Some(REFUSED_STREAM);
    greedy.until("half of the requests are refused", |client| {
        client.responses.values().filter(|answer| is_refused(answer)).count() >= REQUESTS as usize / 2
    });
    assert!(greedy.responses.values().all(is_refused), "{:?}", greedy.responses);
    // All 10 concurrent requests of another client are served.
    let mut client = frames::Client::new(TcpStream::connect(listen).unwrap());
    let streams: Vec<u32> = (1..20).step_by(2).collect();
    streams.iter().for_each(|stream| client.send_bytes(get(*stream, "fine.example")));
    assert!(streams.iter().all(|stream| client.response(*stream).status == 200));
    assert_eq!(lb.metric("scrimp_connect_failures_total"), Some(0.0));
}

/// Starts a backend with `count` UDP applications.
fn udp_backend(cluster: &Cluster, count: u16) -> Node {
    let ports = (0..count).map(|number| format!("udp-{number}:9/udp,health=none,listen={}", 20_000 + number));
    let apps: Vec<String> = ports.collect();
    cluster.backend("udp", &apps.iter().map(String::as_str).collect::<Vec<_>>())
}

#[test]
#[ignore = "needs prlimit"]
fn listen_sockets_leave_descriptors_for_admin_and_gossip() {
    let mut cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::start(|stream| drop(stream.peek(&mut [0]))));
    require::descriptors(2048);
    limited(&mut cluster, 512);
    let lb = cluster.balancer("lb", "workers = 16");
    cluster.under.clear();
    let _udp = udp_backend(&cluster, 10);
    let app = format!("db:{}/tcp,listen={}", origin.port(), listen.port());
    let _first = cluster.backend("a", &[&app]);
    lb.wait_ready_backends("udp-9", 1);
    lb.wait_ready_backends("db", 1);
    // The balancer may refuse a client before its `connect` returns.
    let _crowd: Vec<TcpStream> = (0..600).filter_map(|_| TcpStream::connect(listen).ok()).collect();
    let taken = || lb.metric("scrimp_connections_total").expect("an answer of the admin API");
    eventually("the balancer has accepted many clients", || taken() >= 50.0);
    let _second = cluster.backend("b", &[&app]);
    lb.wait_ready_backends("db", 2);
    assert_eq!(lb.metric("scrimp_accept_failures_total"), Some(0.0));
}

#[test]
#[ignore = "needs prlimit"]
fn listen_ports_beyond_the_descriptor_limit_are_a_problem() {
    let mut cluster = Cluster::new();
    limited(&mut cluster, 512);
    let lb = cluster.balancer("lb", "workers = 16");
    cluster.under.clear();
    let _udp = udp_backend(&cluster, 60);
    let status = lb.wait_json("/v1/status", "a problem that names the descriptor limit", |status| {
        status["problems"].as_array().is_some_and(|all| all.iter().any(|one| one.to_string().contains("LimitNOFILE")))
    });
    let open = |one: &&serde_json::Value| one["addresses"].as_array().is_some_and(|at| !at.is_empty());
    let open = status["listeners"].as_array().unwrap().iter().filter(open).count();
    assert!((10..50).contains(&open), "{open} ports are open");
}

/// Starts an application that echoes after a protocol upgrade, and responds to other requests with `web`.
fn websocket_origin() -> Origin {
    Origin::start(|stream| {
        let mut wire = Wire::new(stream);
        while let Some(request) = wire.request() {
            if request.field("upgrade").is_some() {
                wire.send("HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n\r\n");
                return support::echo(&wire.stream);
            }
            let _ = wire.stream.write_all(&support::ok("web"));
        }
    })
}

/// Opens a WebSocket from the address `source`. Returns `None` if it is refused.
fn open_websocket(site: &Site, source: [u8; 4]) -> Option<Wire> {
    let request = "GET / HTTP/1.1\r\nhost: a.example\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
    let mut wire = site.send_from(source, request);
    (wire.head()?.status() == 101).then_some(wire)
}

#[test]
#[ignore = "needs prlimit"]
fn full_backend_keeps_its_admin_socket_and_reports_the_limit() {
    let origin = websocket_origin();
    let mut site = Site::new("direct = []\nhold = '0s'");
    limited(&mut site.cluster, 192);
    let app = support::site::app("web", "http", origin.port(), site.listen.port(), "health = { interval = '200ms' }");
    let backend = site.cluster.start("backend", "b1", &app, &[]);
    site.lb.wait_ready_via("web", 1, Via::Tunnel);

    let mut clients: Vec<Wire> = (0..100).map_while(|_| open_websocket(&site, [127, 0, 0, 1])).collect();
    assert!((40..100).contains(&clients.len()), "{} clients", clients.len());
    backend.wait_problem(&["limit of 192 file descriptors", "LimitNOFILE"]);

    // Several health checks run during this time.
    std::thread::sleep(Duration::from_secs(2));
    let status = backend.json("/v1/status");
    let kinds: Vec<_> = status["problems"].as_array().unwrap().iter().map(|problem| &problem["kind"]).collect();
    assert!(kinds.iter().all(|kind| *kind != "config-files" && *kind != "app-not-ready"), "{status:#}");
    println!("{}\n{}", backend.problems(), site.lb.problems());

    clients[0].send("ping");
    assert_eq!(clients[0].read_exactly(4), b"ping");
    drop(clients);
    eventually("the site is served", || http_get(site.listen, "a.example", "/").is_ok_and(|(status, _)| status == 200));
    backend.wait_no_problem();
}

#[test]
fn balancer_at_which_clients_wait_reports_it_and_alerts() {
    // With a second site, a new client waits in a provisional slot.
    for names in [&["a"][..], &["a", "b"]] {
        let (origin, hook) = (websocket_origin(), Recorder::named("hook"));
        let alerts = format!("[lb.alerts]\nwebhook = 'http://{}/'\nafter = '1s'", hook.address);
        let site = Site::new(&format!("limits.connections = 5\n{alerts}"));
        let app = |name| format!("{name}:{},listen={},domain={name}.example", origin.port(), site.listen.port());
        let apps: Vec<String> = names.iter().map(app).collect();
        let _backend = site.cluster.backend("b1", &Vec::from_iter(apps.iter().map(String::as_str)));
        names.iter().for_each(|name| site.lb.wait_ready_backends(name, 1));

        // No address has two connections, so none is evicted.
        let clients: Vec<Wire> = (1..=5).map(|host| open_websocket(&site, [127, 0, 1, host]).unwrap()).collect();
        let mut visitor = site.send_from([127, 0, 1, 6], "GET / HTTP/1.1\r\nhost: a.example\r\n\r\n");
        site.lb.wait_problem(&["too many connections", "more than 5"]);
        eventually("an alert", || {
            hook.requests().iter().any(|alert| alert.message.text().contains("too many connections"))
        });

        drop(clients);
        assert_eq!(visitor.response().text(), "web");
    }
}

#[test]
fn full_balancer_is_not_ready_until_it_has_room() {
    let check = |names: &[&str]| {
        let origin = websocket_origin();
        let site = Site::new("limits.connections = 5");
        let app = |name| format!("{name}:{},listen={},domain={name}.example", origin.port(), site.listen.port());
        let apps: Vec<String> = names.iter().map(app).collect();
        let _backend = site.cluster.backend("b1", &Vec::from_iter(apps.iter().map(String::as_str)));
        let readyz = || site.lb.get("/readyz").unwrap().0;
        let is_shown_full = || site.lb.command("members").1.contains("no room for new clients");
        names.iter().for_each(|name| site.lb.wait_ready_backends(name, 1));

        let clients: Vec<Wire> = (1..=5).map(|host| open_websocket(&site, [127, 0, 1, host]).unwrap()).collect();
        let mut visitor = site.send_from([127, 0, 1, 6], "GET / HTTP/1.1\r\nhost: a.example\r\n\r\n");
        eventually("/readyz fails", || readyz() == 503);
        eventually("the failover knows the reason", is_shown_full);

        drop(clients);
        assert_eq!(visitor.response().text(), "web");
        eventually("the balancer is ready again", || readyz() == 200 && !is_shown_full());
    };

    // With a second site, a new client waits in a provisional slot.
    std::thread::scope(|scope| {
        scope.spawn(|| check(&["a"]));
        check(&["a", "b"]);
    });
}

/// Starts an application that sends as much as its clients take.
fn fountain(head: &'static str) -> Origin {
    Origin::start(move |mut stream| {
        let is_asked = stream.read(&mut [0; 4096]).is_ok_and(|count| count > 0);
        if is_asked && stream.write_all(head.as_bytes()).is_ok() {
            while stream.write_all(&[b'x'; 16 * 1024]).is_ok() {}
        }
    })
}

/// The bytes that one client has received.
#[derive(Debug, Default)]
struct Received {
    all: usize,
    /// Bytes after the first second, in which the transfers settle.
    settled: usize,
}

/// Lets clients receive in parallel, for one second of warm-up and then for `time`.
fn receive(clients: &[SocketAddr], time: Duration) -> Vec<Received> {
    let begin = Instant::now() + Duration::from_secs(1);
    let receive = |listen: SocketAddr| {
        let mut client = TcpStream::connect(listen).unwrap();
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        let (mut received, mut buffer) = (Received::default(), vec![0; 64 * 1024]);
        while received.all == 0 || begin.elapsed() < time {
            let count = client.read(&mut buffer).unwrap();
            assert!(count > 0, "the transfer has ended");
            received.all += count;
            received.settled += if Instant::now() >= begin { count } else { 0 };
        }
        received
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = clients.iter().map(|listen| scope.spawn(|| receive(*listen))).collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    })
}

#[test]
fn bandwidth_is_kept_and_shared_equally() {
    let (time, tolerance, unfairness) = short_or_full((3, 0.15, 0.2), (20, 0.05, 0.1));
    let cluster = Cluster::new();
    let (web, stream) = (fountain("HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\n"), fountain(""));
    let [web_listen, stream_listen] = [(); 2].map(|()| cluster.listen());
    let lb = cluster.balancer("lb", "");
    let _backend = cluster.backend(
        "a",
        &[
            &format!("web:{},listen={},bandwidth=1MB", web.port(), web_listen.port()),
            &format!("stream:{}/tcp,listen={},connection-bandwidth=1MB", stream.port(), stream_listen.port()),
        ],
    );
    lb.wait_ready_backends("web", 1);
    lb.wait_ready_backends("stream", 1);
    let clients = [&[web_listen; 10][..], &[stream_listen; 2]].concat();
    let began = Instant::now();
    let received = receive(&clients, Duration::from_secs(time));
    let took = began.elapsed();
    println!("{received:?} in {took:?}");
    let (web, streams) = received.split_at(10);
    let total = Received { all: web.iter().map(|one| one.all).sum(), settled: web.iter().map(|one| one.settled).sum() };
    let deviation = |bytes: usize, wanted: f64| (bytes as f64 / wanted - 1.0).abs() * 100.0;
    for (what, one) in [("application", &total), ("first connection", &streams[0]), ("second connection", &streams[1])]
    {
        // A busy machine can make a transfer slower, but not faster.
        assert!(one.all as f64 <= 1e6 * took.as_secs_f64() * (1.0 + tolerance), "{what}: {one:?} in {took:?}");
        let error = deviation(one.settled, 1e6 * time as f64);
        promise::at_most(&format!("{what}: deviation from its bandwidth"), error, tolerance * 100.0, "%");
    }
    let worst = web.iter().map(|one| deviation(one.settled, total.settled as f64 / 10.0)).fold(0.0, f64::max);
    promise::at_most("deviation of a client from an equal share", worst, unfairness * 100.0, "%");
}
