//! Checks the logs of real nodes: they are silent while all is well, and report each failure, within a rate limit.

mod dashboard;
mod requests;

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::process::Signal;
use support::node::{Cluster, Node, http_get, run};
use support::{Origin, PATIENCE, eventually, eventually_within, free_port, require, short_or_full, tls};

/// Waits until the log of `node` has a line that contains all `words`, and returns it.
#[track_caller]
fn wait_line(node: &Node, words: &[&str]) -> String {
    let context = || node.log();
    eventually_within(PATIENCE, &format!("a line with {words:?}"), context, || {
        node.log().lines().find(|line| words.iter().all(|word| line.contains(word))).map(str::to_owned)
    })
}

/// Starts a UDP server that sends each datagram back.
fn udp_echo() -> u16 {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    thread::spawn(move || {
        let mut datagram = [0; 2048];
        while let Ok((length, from)) = socket.recv_from(&mut datagram) {
            let _ = socket.send_to(&datagram[..length], from);
        }
    });
    port
}

/// Sends a datagram and returns whether it comes back.
fn is_echoed(address: SocketAddr) -> bool {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.connect(address).unwrap();
    let mut answer = [0; 8];
    socket.send(b"hello").is_ok() && socket.recv(&mut answer).is_ok_and(|length| answer[..length] == *b"hello")
}

#[test]
#[ignore = "needs curl"]
fn healthy_cluster_logs_nothing() {
    let cluster = Cluster::new();
    let authority = tls::Authority::new();
    let site = authority.site("site", &["web.example"]);
    let (web, db, dns) = (Origin::http_line("web"), Origin::echo(), udp_echo());
    let [at_web, at_db, at_dns] = [(); 3].map(|()| cluster.listen());
    let apps = [
        format!("web:{},listen={},domain=web.example", web.port(), at_web.port()),
        format!("db:{}/tcp,listen={}", db.port(), at_db.port()),
        format!("dns:{dns}/udp,listen={}", at_dns.port()),
    ];
    let lb = cluster.balancer("lb", "");
    // The second balancer serves the same ports at another address, with TLS.
    let tls_ip = std::net::Ipv4Addr::from_bits(cluster.ip.to_bits() ^ 1 << 8);
    let certificate = format!("[[lb.certificate]]\nchain = {:?}\nkey = {:?}\n", site.files.chain, site.files.key);
    let tls_lb = cluster.start("lb", "tls-lb", &format!("[lb]\nbind = [\"{tls_ip}\"]\n{certificate}"), &[]);
    let backends = ["a", "b"].map(|name| cluster.backend(name, &apps.each_ref().map(String::as_str)));
    let at_tls = SocketAddr::from((tls_ip, at_web.port()));
    let nodes = [&lb, &tls_lb, &backends[0], &backends[1]];
    for node in nodes {
        node.wait_alive(&["a", "b", "lb", "tls-lb"]);
    }
    for balancer in [&lb, &tls_lb] {
        ["web", "db", "dns"].iter().for_each(|app| balancer.wait_ready_backends(app, 2));
    }
    let logs = || nodes.map(Node::log);
    let (mut settled, mut since) = (logs(), Instant::now());
    eventually("no node logs anything for 2 s", || {
        let now = logs();
        if now != settled {
            (settled, since) = (now, Instant::now());
        }
        since.elapsed() > Duration::from_secs(2)
    });

    let end = Instant::now() + Duration::from_secs(short_or_full(4, 30));
    let repeat = |name: &str, works: &dyn Fn() -> bool| {
        let mut rounds = 0;
        while Instant::now() < end || rounds <= 3 {
            assert!(works(), "{name} fails in round {rounds}");
            rounds += 1;
            thread::sleep(Duration::from_millis(5));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            repeat("HTTP/1.1", &|| http_get(at_web, "web.example", "/").is_ok_and(|answer| answer.0 == 200));
        });
        scope.spawn(|| {
            repeat("HTTP/2", &|| {
                let url = format!("http://{at_web}/");
                let arguments = ["-sf", "--http2-prior-knowledge", "-H", "host: web.example", "-o", "/dev/null", &url];
                require::command("curl").args(arguments).stdin(Stdio::null()).status().unwrap().success()
            });
        });
        scope.spawn(|| {
            repeat("HTTPS", &|| {
                let mut stream = tls::connect(at_tls, &tls::any_client(), Some("web.example")).unwrap();
                tls::get(&mut stream, "web.example", "/").unwrap().0.starts_with("http/1.1 200")
            });
        });
        scope.spawn(|| {
            repeat("TCP", &|| {
                let mut stream = TcpStream::connect(at_db).unwrap();
                let mut answer = [0; 5];
                stream.write_all(b"hello").is_ok() && stream.read_exact(&mut answer).is_ok() && answer == *b"hello"
            });
        });
        scope.spawn(|| repeat("UDP", &|| is_echoed(at_dns)));
        // Errors of clients must not be logged either.
        scope.spawn(|| {
            repeat("a client with errors", &|| {
                let send = |text: &str| {
                    let mut stream = TcpStream::connect(at_web).unwrap();
                    stream.write_all(text.as_bytes()).unwrap();
                };
                send("GET /early HTTP/1.1\r\nhost: web.example\r\n\r\n");
                send("POST /half HTTP/1.1\r\nhost: web.example\r\ncontent-length: 9\r\n\r\nhalf");
                let status = |host, path| http_get(at_web, host, path).unwrap().0;
                (status("other.example", "/"), status("web.example", "no-path")) == (404, 400)
            });
        });
    });
    assert_eq!(logs(), settled);
    for node in nodes {
        assert_eq!(node.json("/v1/status")["problems"].to_string(), "[]", "{}", node.name);
    }
}

/// Reloads a balancer with the configuration `first`, followed by `settings`.
fn reload_with(lb: &Node, first: &str, settings: &str) {
    fs::write(&lb.config, format!("{first}{settings}\n")).unwrap();
    let (status, text) = run(&["reload", "--admin", &format!("unix:{}", lb.socket.display())]);
    assert!(status.success() && !text.contains("restart"), "{text}");
}

#[test]
#[ignore = "slow: waits about 1 s for each of its log lines"]
fn failures_are_logged_with_reason_backend_and_client() {
    let cluster = Cluster::new();
    let closing = Origin::http(|_| None);
    let silent = Origin::start(|mut stream| while stream.read(&mut [0; 1024]).is_ok_and(|count| count > 0) {});
    let half = Origin::http(|_| Some(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf".to_vec()));
    let broken = Origin::start(|mut stream| {
        let _ = stream.read(&mut [0; 1024]);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf");
    });
    let [at, at_db, at_dns, at_named] = [(); 4].map(|()| cluster.listen());
    let (closed, gone) = (free_port(), free_port());
    let app = |name: &str, port: u16| format!("{name}:{port},listen={},domain={name}.example", at.port());
    let apps = [
        app("closing", closing.port()),
        app("silent", silent.port()),
        app("stalled", half.port()),
        app("broken", broken.port()),
        app("unready", closed),
        format!("tls:{}/https,listen={},domain=tls.example", closing.port(), at.port()),
        format!("db:{closed}/tcp,listen={}", at_db.port()),
        format!("dns:{gone}/udp,listen={},health=none", at_dns.port()),
        format!("named:{}/tcp,listen={},domain=named.example", silent.port(), at_named.port()),
    ];
    // Each case shortens only the timeout that it waits for. On a busy machine, a short timeout could fire in other
    // cases.
    let lb = cluster.balancer("lb", "hold = \"0s\"\n[lb.timeouts]\nconnect = \"10s\"\n");
    let config = fs::read_to_string(&lb.config).unwrap();
    let _backend = cluster.backend("a", &apps.each_ref().map(String::as_str));
    for app in ["closing", "silent", "stalled", "broken", "tls", "dns", "named"] {
        lb.wait_ready_backends(app, 1);
    }
    let long = format!("/{}", "x".repeat(3000));
    for (host, path, logged, reason) in [
        ("closing", "/a?token=secret", "/a", "502: closing of a at 127.0.0.1:"),
        ("closing", long.as_str(), "/xxx", "closed the connection too early"),
        ("silent", "/b", "/b", "504: silent of a at 127.0.0.1:"),
        ("stalled", "/c", "/c", "the response is incomplete: stalled of a at 127.0.0.1:"),
        ("broken", "/d", "/d", "the response is incomplete: broken of a at 127.0.0.1:"),
        ("unready", "/e", "/e", "503: unready has no backend that is ready"),
        ("tls", "/f", "/f", "failed the TLS handshake: "),
    ] {
        let timeout = match host {
            "silent" => "response = \"300ms\"",
            "stalled" => "response-pause = \"300ms\"",
            _ => "",
        };
        reload_with(&lb, &config, timeout);
        let answer = http_get(at, &format!("{host}.example"), path);
        let line = wait_line(&lb, &[&format!("GET {host}.example{logged}"), " for 127.0.0.1: ", reason]);
        assert!(line.contains("Z  WARN GET ") && line.len() < 500, "{line}");
        if let Ok((500.., page)) = answer {
            let id = page.split_once("(request ").unwrap().1.trim_end();
            assert!(line.contains(&format!("(request {id}")), "the log has the id of the page {page}: {line}");
        }
    }
    for _ in 0..3 {
        let _ = http_get(at, "tls.example", "/");
    }
    lb.wait_problem(&["tls of a at 127.0.0.1:", "has failed all requests"]);
    let _ = TcpStream::connect(at_db).unwrap().read(&mut [0]);
    wait_line(&lb, &[&format!("TCP port {} for 127.0.0.1: db has no backend that is ready", at_db.port())]);
    // The first client sends another protocol, the second one waits for the server's first message.
    let reason =
        format!("TCP port {} for 127.0.0.1: the client does not begin with TLS and a host name", at_named.port());
    for (at, (sent, timeout)) in [("hello", ""), ("", "first-byte = \"500ms\"")].into_iter().enumerate() {
        reload_with(&lb, &config, timeout);
        let mut stream = TcpStream::connect(at_named).unwrap();
        stream.write_all(sent.as_bytes()).unwrap();
        let _ = stream.read(&mut [0]);
        eventually("the reason is logged", || lb.log().matches(&reason).count() == at + 1);
    }
    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.connect(at_dns).unwrap();
    eventually("a datagram finds no backend", || {
        client.send(b"hello").is_ok() && lb.log().contains("dns has no backend that can be reached")
    });
    assert!(!lb.log().contains("secret"), "{}", lb.log());
}

/// Sends requests on one connection until `is_over`, and counts the responses, which must all be errors.
fn fail(address: SocketAddr, host: &str, is_over: &AtomicBool, pause: Duration, count: &AtomicUsize) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let request = format!("GET / HTTP/1.1\r\nhost: {host}.example\r\n\r\n");
    let mut response = [0; 4096];
    while !is_over.load(Ordering::Relaxed) {
        stream.write_all(request.as_bytes()).unwrap();
        let length = stream.read(&mut response).unwrap();
        assert!(response[..length].starts_with(b"HTTP/1.1 503 ") && response[..length].ends_with(b"\n"));
        count.fetch_add(1, Ordering::Relaxed);
        thread::sleep(pause);
    }
}

/// Returns the numbers in front of `of APP` in the lines that count failures, by application.
fn left_out(log: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for line in log.lines().filter(|line| line.contains(" more failures in the last second: ")) {
        let (_, list) = line.rsplit_once(": ").unwrap();
        for (count, app) in list.split(", ").map(|entry| entry.split_once(" of ").unwrap()) {
            *counts.entry(app.to_owned()).or_default() += count.parse::<usize>().unwrap();
        }
    }
    counts
}

#[test]
#[ignore = "slow: keeps two cores busy for 3 s"]
fn burst_of_failures_costs_ten_lines_a_second() {
    let cluster = Cluster::new();
    let at = cluster.listen();
    let apps = ["web", "api"].map(|name| format!("{name}:1,listen={},domain={name}.example", at.port()));
    let lb = cluster.balancer("lb", "hold = \"0s\"");
    let _backend = cluster.backend("a", &apps.each_ref().map(String::as_str));
    for host in ["web.example", "api.example"] {
        eventually("the route is there", || http_get(at, host, "/").is_ok_and(|answer| answer.0 == 503));
    }
    let described = |app: &str| lb.log().matches(&format!(" for 127.0.0.1: 503: {app} has no backend")).count();
    let total = |app: &str| described(app) + left_out(&lb.log()).get(app).copied().unwrap_or_default();
    eventually("the first failures are logged", || total("web") == 1 && total("api") == 1);
    let before = [total("web"), total("api"), described("api")];
    let first_lines = lb.log().lines().count();

    let (is_over, web, api) = (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| fail(at, "web", &is_over, Duration::ZERO, &web));
        }
        scope.spawn(|| fail(at, "api", &is_over, Duration::from_millis(50), &api));
        // The burst lasts 3 s, and longer if a busy machine sends fewer requests. `api` can get 4 log lines per second.
        thread::sleep(Duration::from_secs(3));
        let end = Instant::now() + PATIENCE;
        while (web.load(Ordering::Relaxed) <= 1000 || api.load(Ordering::Relaxed) < 50) && Instant::now() < end {
            thread::sleep(Duration::from_millis(50));
        }
        is_over.store(true, Ordering::Relaxed);
    });
    let (web, api) = (web.into_inner(), api.into_inner());
    assert!(web > 1000 && api > 10, "{web} and {api} failures");
    let context = || format!("{web} of web, {api} of api after {before:?}\n{}", lb.log());
    eventually_within(PATIENCE, "every failure is counted", context, || {
        (total("web") - before[0] == web && total("api") - before[1] == api).then_some(())
    });
    assert!(described("api") - before[2] >= 9, "the few failures of api have lines too\n{}", lb.log());
    let mut seconds: BTreeMap<String, usize> = BTreeMap::new();
    for line in lb.log().lines().skip(first_lines) {
        *seconds.entry(line.chars().take("2026-12-17T13:00:00".len()).collect()).or_default() += 1;
    }
    assert!(seconds.values().all(|lines| *lines <= 10), "{seconds:?}\n{}", lb.log());
}

#[test]
fn applications_and_routes_that_come_and_go_are_logged() {
    let cluster = Cluster::new();
    let at = cluster.listen();
    let program = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let own = program.local_addr().unwrap();
    let lb = cluster.balancer("lb", "");
    let app = format!("web:{},listen={},domain=web.example", own.port(), at.port());
    let backend = cluster.backend("a", &[&app]);
    wait_line(&backend, &[&format!(" INFO web on port {} is ready", own.port())]);
    wait_line(&lb, &[&format!(" INFO web.example is served on port {} by a", at.port())]);
    drop(program);
    wait_line(&backend, &[" WARN web is not ready any more: ", &own.to_string(), "refused"]);
    wait_line(&lb, &[&format!(" WARN web.example on port {} has no ", at.port())]);
    let _program = TcpListener::bind(own).unwrap();
    wait_line(&backend, &[&format!(" INFO web responds on port {} after ", own.port())]);
    eventually("the route is served again", || lb.log().matches("web.example is served on port").count() == 2);
}

#[test]
fn port_of_another_program_is_logged() {
    let cluster = Cluster::new();
    let at = cluster.listen();
    let program = TcpListener::bind(at).unwrap();
    let origin = Origin::http_line("web");
    let lb = cluster.balancer("lb", "");
    let backend = cluster.backend("a", &[&format!("web:{},listen={}", origin.port(), at.port())]);
    let taken = format!(" WARN port {0} is taken at {1} by ", at.port(), at.ip());
    wait_line(&lb, &[&taken, &format!("(process {}). What to do: stop that program", std::process::id())]);
    let refused = format!("balancer lb refuses application web: its port {} is not open there", at.port());
    eventually("the backend knows it", || backend.problems().contains(&refused));
    let metric = || lb.metric("scrimp_problems{kind=\"listen-port\"}");
    assert_eq!(metric(), Some(1.0));
    assert_eq!(lb.json("/v1/events").to_string().matches(" is taken at ").count(), 1);
    drop(program);
    lb.signal(Signal::HUP);
    wait_line(&lb, &[&format!(" INFO port {} is open now", at.port())]);
    assert_eq!(metric(), Some(0.0));
    eventually("the backend has no problem", || !backend.problems().contains(&refused));
    wait_line(&lb, &[&format!(" INFO port {} is served by a", at.port())]);
}
