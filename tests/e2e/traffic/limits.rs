//! Balancers with more clients, or more listen ports, than file descriptors, and applications with a limit of bandwidth.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use support::frames;
use support::frames::{END_HEADERS, END_STREAM, Frame, HEADERS, PREFACE, REFUSED_STREAM, SETTINGS, block};
use support::node::{Cluster, Node, http_get, run};
use support::{Origin, eventually, short_or_full};

/// Limit of the HTTP/2 client (`frames`) for responses.
const SOON: Duration = Duration::from_secs(15);

/// Number of HTTP/2 clients.
const CLIENTS: usize = 2000;
/// Number of requests that each client has in progress.
const REQUESTS: u32 = 100;

/// Limits the file descriptors of nodes that start from now on to `descriptors`, or to this machine's limit if it is
/// lower.
fn limited(cluster: &mut Cluster, descriptors: u64) {
    let most = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    cluster.under = vec!["prlimit".to_owned(), format!("--nofile={}", descriptors.min(most))];
}

/// Returns the descriptor limit of the packaged systemd unit.
fn packaged_limit() -> u64 {
    let unit = include_str!("../../../deploy/scrimp-lb.service");
    unit.lines().find_map(|line| line.strip_prefix("LimitNOFILE=")).unwrap().parse().unwrap()
}

/// Starts a server that accepts connections and never answers. It stops accepting when this process has no descriptors
/// left.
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

/// Starts a balancer, and a backend with two applications: `fine.example` answers, `silent.example` does not.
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
fn http2_crowd_leaves_descriptors_for_others() {
    // This process needs descriptors for all clients and for the silent origin.
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).unwrap();
    let mut cluster = Cluster::new();
    limited(&mut cluster, packaged_limit());
    let (lb, listen, _backend) = with_silent_app(&mut cluster);
    let count = |name: &str| lb.metric(&format!("scrimp_{name}_total")).expect("an answer of the admin API");

    let began = Instant::now();
    let mut requests = [PREFACE, &Frame::new(SETTINGS, 0, 0, []).bytes()].concat();
    (0..REQUESTS).for_each(|number| requests.extend(get(2 * number + 1, "silent.example")));
    let (reads, mut slowest) = (count("seed_reads"), Duration::ZERO);
    let mut crowd = Vec::new();
    // The seed store is read every 12 to 18 s.
    while crowd.len() < CLIENTS || count("seed_reads") == reads {
        for _ in crowd.len()..CLIENTS.min(crowd.len() + 100) {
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
    }
    println!("the slowest response to another client took {slowest:?}; {:?} in all", began.elapsed());
    let refused = lb.metric("scrimp_crowded_out_total{what=\"request-refused\"}").unwrap();
    assert!(refused > 0.0, "the balancer refused no request");
    let admin = format!("unix:{}", lb.socket.display());
    for command in ["status", "healthcheck"] {
        let (status, text) = run(&[command, "--admin", &admin]);
        assert!(status.success(), "{command}: {text}");
    }
    assert_eq!(count("seed_read_failures"), 0.0);
    drop(crowd);
}

#[test]
fn http2_client_with_many_requests_has_some_refused() {
    let mut cluster = Cluster::new();
    limited(&mut cluster, 256);
    let (lb, listen, _backend) = with_silent_app(&mut cluster);
    let mut greedy = frames::Client::new(TcpStream::connect(listen).unwrap());
    (0..REQUESTS).for_each(|number| greedy.send_bytes(get(2 * number + 1, "silent.example")));
    let is_refused = |answer: &frames::Response| answer.reset == Some(REFUSED_STREAM);
    greedy.until("half of the requests are refused", |client| {
        client.answers.values().filter(|answer| is_refused(answer)).count() >= REQUESTS as usize / 2
    });
    assert!(greedy.answers.values().all(is_refused), "{:?}", greedy.answers);
    // All 10 concurrent requests of another client are answered.
    let mut client = frames::Client::new(TcpStream::connect(listen).unwrap());
    let streams: Vec<u32> = (1..20).step_by(2).collect();
    streams.iter().for_each(|stream| client.send_bytes(get(*stream, "fine.example")));
    assert!(streams.iter().all(|stream| client.answer(*stream).status == 200));
    assert_eq!(lb.metric("scrimp_connect_failures_total"), Some(0.0));
}

/// Starts a backend with `count` UDP applications.
fn udp_backend(cluster: &Cluster, count: u16) -> Node {
    let ports = (0..count).map(|number| format!("udp-{number}:9/udp,health=none,listen={}", 20_000 + number));
    let apps: Vec<String> = ports.collect();
    cluster.backend("udp", &apps.iter().map(String::as_str).collect::<Vec<_>>())
}

#[test]
fn listen_sockets_leave_descriptors_for_admin_and_gossip() {
    let mut cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::start(|stream| drop(stream.peek(&mut [0]))));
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

/// Starts an application that sends as much as its clients take.
fn fountain(head: &'static str) -> Origin {
    Origin::start(move |mut stream| {
        let is_asked = stream.read(&mut [0; 4096]).is_ok_and(|count| count > 0);
        if is_asked && stream.write_all(head.as_bytes()).is_ok() {
            while stream.write_all(&[b'x'; 16 * 1024]).is_ok() {}
        }
    })
}

/// Lets clients receive at the same time. Returns how many bytes arrived at each within `time`, after a second in which
/// the transfers settle.
fn receive(clients: &[SocketAddr], time: Duration) -> Vec<usize> {
    let begin = Instant::now() + Duration::from_secs(1);
    let receive = |listen: SocketAddr| {
        let mut client = TcpStream::connect(listen).unwrap();
        client.set_read_timeout(Some(SOON)).unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        let (mut received, mut buffer) = (0, vec![0; 64 * 1024]);
        while begin.elapsed() < time {
            let count = client.read(&mut buffer).unwrap();
            assert!(count > 0, "the transfer has ended");
            received += if Instant::now() >= begin { count } else { 0 };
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
    let bytes = receive(&clients, Duration::from_secs(time));
    println!("{bytes:?} bytes in {time} s");
    let (web, streams) = bytes.split_at(10);
    let total: usize = web.iter().sum();
    let is_near = |bytes: usize, wanted: f64, tolerance: f64| (bytes as f64 / wanted - 1.0).abs() <= tolerance;
    let allowed = 1e6 * time as f64;
    for bytes in [&[total], streams].concat() {
        assert!(is_near(bytes, allowed, tolerance), "{bytes} instead of {allowed}");
    }
    for bytes in web {
        assert!(is_near(*bytes, total as f64 / 10.0, unfairness), "{web:?}");
    }
}
