//! HTTP through real balancer and backend processes.

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use support::distance::distant;
use support::node::{Cluster, DemoApp, http_get};
use support::{Origin, PATIENCE, eventually, eventually_within, free_port, node, promise, require};

/// Promise: all routes of a backend with 200 applications and 900 domains work this soon after it has joined.
const ALL_ROUTES_MAX: Duration = Duration::from_secs(2);

#[test]
fn backend_with_900_domains_is_routed_within_2_s() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::http_line("origin"));
    let lb = cluster.balancer("lb", "");
    lb.wait_ready();
    let mut config = String::new();
    let mut hosts = Vec::new();
    for app in 0..200 {
        let domains: Vec<String> =
            (0..if app < 100 { 5 } else { 4 }).map(|d| format!("d{d}.app{app}.example.com")).collect();
        let quoted: Vec<String> = domains.iter().map(|domain| format!("{domain:?}")).collect();
        writeln!(
            config,
            "[[app]]\nname = \"app-{app}\"\nport = {}\nlisten = {}\ndomains = [{}]",
            origin.port(),
            listen.port(),
            quoted.join(", ")
        )
        .unwrap();
        hosts.extend(domains);
    }
    assert_eq!(hosts.len(), 900);
    let _backend = cluster.start("backend", "big", &config, &[]);
    lb.wait_alive(&["big", "lb"]);
    let joined = Instant::now();
    // On a busy machine, 900 round trips in a row take longer than the deadline. So nine clients share the hosts.
    let ask_until_routed = |hosts: &[String]| {
        eventually_within(PATIENCE, "all hosts are routed", || lb.log(), || all_answer(listen, hosts).then_some(()));
    };
    thread::scope(|scope| {
        for hosts in hosts.chunks(100) {
            scope.spawn(|| ask_until_routed(hosts));
        }
    });
    promise::time("all routes work after the join", joined.elapsed(), ALL_ROUTES_MAX);
}

fn all_answer(listen: SocketAddr, hosts: &[String]) -> bool {
    let Ok(stream) = TcpStream::connect(listen) else { return false };
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut reader = BufReader::new(&stream);
    hosts.iter().all(|host| ask(&stream, &mut reader, host, "/").is_ok_and(|(status, _)| status == 200))
}

/// Sends a request on an open connection and returns the response's status and body.
fn ask(
    mut stream: &TcpStream,
    reader: &mut BufReader<&TcpStream>,
    host: &str,
    path: &str,
) -> std::io::Result<(u16, String)> {
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes())?;
    let (mut status, mut length) = (0, 0);
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        let line = line.trim_end().to_ascii_lowercase();
        if line.is_empty() {
            break;
        }
        if let Some(rest) = line.strip_prefix("http/1.1 ") {
            status = rest[..3].parse().unwrap();
        }
        if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.parse().unwrap();
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}

#[test]
fn routes_by_host_and_path_follow_the_backends() {
    let cluster = Cluster::new();
    let listen = cluster.listen();
    let (shop, api, other) = (Origin::http_line("shop"), Origin::http_line("api"), Origin::http_line("other"));
    let spec =
        |name: &str, origin: &Origin, more: &str| format!("{name}:{},listen={}{more}", origin.port(), listen.port());
    let lb = cluster.balancer("lb", "hold = \"0s\"");
    let mut one = cluster.backend(
        "one",
        &[&spec("shop", &shop, ",domain=shop.example.com"), &spec("api", &api, ",domain=shop.example.com,path=/api")],
    );
    let mut two = cluster.backend("two", &[&spec("other", &other, ",domain=*.example.com")]);
    for app in ["shop", "api", "other"] {
        lb.wait_ready_backends(app, 1);
    }
    let body = |host: &str, path: &str| http_get(listen, host, path).unwrap();
    assert_eq!(body("shop.example.com", "/"), (200, "shop\n".to_owned()));
    assert_eq!(body("SHOP.example.com.", "/api/x"), (200, "api\n".to_owned()));
    assert_eq!(body("shop.example.com", "/apix"), (200, "shop\n".to_owned()));
    assert_eq!(body("any.example.com", "/api"), (200, "other\n".to_owned()));
    assert_eq!(body("example.org", "/").0, 404);
    // The routes of a killed backend stay, so that its requests do not go to the application for the wildcard.
    one.kill();
    eventually("the killed backend's route has no backend", || body("shop.example.com", "/").0 == 503);
    assert_eq!(body("any.example.com", "/").0, 200);
    assert!(two.end().success());
    // The route stays, because the backend is expected back.
    eventually("the stopped backend's route has no backend", || {
        http_get(listen, "any.example.com", "/").is_ok_and(|(status, _)| status == 503)
    });
}

#[test]
fn stopping_backend_fails_no_request() {
    let cluster = Cluster::new();
    let (listen, a, b) = (cluster.listen(), Origin::http_line("a"), Origin::http_line("b"));
    let spec = |origin: &Origin| format!("web:{},listen={}", origin.port(), listen.port());
    let lb = cluster.balancer("lb", "");
    let mut first = cluster.backend("a", &[&spec(&a)]);
    let _second = cluster.backend("b", &[&spec(&b)]);
    lb.wait_ready_backends("web", 2);
    let stream = TcpStream::connect(listen).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut reader = BufReader::new(&stream);
    let mut answers_of_b = 0;
    first.signal(Signal::TERM);
    let began = Instant::now();
    // The balancer has stopped using `a` when 50 responses in a row come from `b`.
    while answers_of_b < 50 {
        let (status, body) = ask(&stream, &mut reader, "x", "/").unwrap();
        assert_eq!(status, 200);
        answers_of_b = if body == "b\n" { answers_of_b + 1 } else { 0 };
        assert!(began.elapsed() < PATIENCE, "the stopping backend still gets requests");
    }
    assert!(first.wait_end().success());
}

/// Sets a flag on drop, so that the threads of a scope stop even if the test fails.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Sends requests over keep-alive connections until `is_over`, and adds their number to `total`. Opens a new connection
/// after a response with `Connection: close`, at the next balancer if one refuses. Each request must succeed.
fn browse(balancers: [SocketAddr; 2], is_over: &AtomicBool, total: &AtomicUsize) {
    /// A draining balancer closes a connection that is idle for this time. A stall of the machine can cause that.
    const DRAIN_IDLE: Duration = Duration::from_secs(1);
    let (mut count, mut at) = (0, 0);
    'connections: while !is_over.load(Ordering::Relaxed) {
        let mut last_use = Instant::now();
        let Ok(mut stream) = TcpStream::connect(balancers[at % 2]) else {
            at += 1;
            continue;
        };
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut is_kept = true;
        while is_kept && !is_over.load(Ordering::Relaxed) {
            let now = Instant::now();
            stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
            if last_use.elapsed() >= DRAIN_IDLE {
                continue 'connections;
            }
            last_use = now;
            let mut response = Vec::new();
            // The body of each response is one line.
            while !response.ends_with(b"\r\n\r\na\n") {
                let mut bytes = [0; 1024];
                let length = stream.read(&mut bytes).unwrap_or_else(|error| panic!("request {count}: {error}"));
                assert!(length > 0, "request {count}: the connection ends");
                response.extend_from_slice(&bytes[..length]);
            }
            let head = String::from_utf8(response).unwrap().to_ascii_lowercase();
            assert!(head.starts_with("http/1.1 200 "), "{head}");
            is_kept = !head.contains("\r\nconnection: close\r\n");
            count += 1;
            total.fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_millis(count % 4));
        }
    }
}

#[test]
fn restarts_of_balancers_fail_no_request() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::http_line("a"));
    let other =
        SocketAddr::from(([127, 255, listen.port().to_be_bytes()[0], listen.port().to_be_bytes()[1]], listen.port()));
    let start = |at: usize| {
        let ip = [listen, other][at].ip();
        // Clients of a restarted balancer wait until it has found the backend. On a busy machine, that takes seconds.
        let lb = cluster.balancer_at(ip, &format!("lb{at}"), "hold = '15s'", &[]);
        lb.wait_ready();
        lb
    };
    let mut balancers = [start(0), start(1)];
    let _backend = cluster.backend("a", &[&format!("web:{},listen={}", origin.port(), listen.port())]);
    balancers.iter().for_each(|lb| lb.wait_ready_backends("web", 1));
    let (is_over, total) = (AtomicBool::new(false), AtomicUsize::new(0));
    let until_more_requests = || {
        let before = total.load(Ordering::Relaxed);
        eventually("250 more requests are answered", || total.load(Ordering::Relaxed) > before + 250);
    };
    thread::scope(|scope| {
        let _end = SetOnDrop(&is_over);
        for _ in 0..16 {
            scope.spawn(|| browse([listen, other], &is_over, &total));
        }
        for at in [0, 1, 0, 1] {
            until_more_requests();
            let began = Instant::now();
            assert!(balancers[at].end().success());
            println!("balancer {at} has ended after {:?}", began.elapsed());
            balancers[at] = start(at);
            balancers[at].wait_ready_backends("web", 1);
        }
        until_more_requests();
    });
    println!("{total:?} requests");
}

/// Promise: an application that stops responding is out of use after this time.
const SILENCE_MAX: Duration = Duration::from_secs(3);

#[test]
fn stopped_application_is_out_of_use_within_3_s() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    // Both kinds of health checks, and an application whose protocol the balancer does not know.
    let kinds = [("port", "http,health=tcp"), ("path", "http,health=/"), ("plain", "tcp")];
    let listens = kinds.map(|_| cluster.listen());
    let start = |name: &str| {
        let port = free_port();
        let specs = [0, 1, 2].map(|at| {
            let ((app, kind), listen) = (kinds[at], listens[at].port());
            format!("{app}:{port}/{kind},listen={listen}")
        });
        (DemoApp::start(name, port), cluster.backend(name, &specs.each_ref().map(String::as_str)))
    };
    let ((a, _backend_a), (_b, _backend_b)) = (start("a"), start("b"));
    kinds.iter().for_each(|(app, _)| lb.wait_ready_backends(app, 2));
    let names = |listen| [(); 8].map(|()| http_get(listen, "x", "/").unwrap().1.contains("by a"));
    listens.iter().for_each(|listen| assert!(names(*listen).contains(&true), "a is in use"));

    a.stop();
    let stopped = Instant::now();
    let [port, path, plain] = listens;
    // The balancer cannot move TCP connections: the application may have acted on them.
    let waiting = [(); 4].map(|()| {
        let mut stream = TcpStream::connect(plain).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
        stream
    });
    let until_out = |app: &str| {
        lb.wait_json("/v1/apps", &format!("a is out of use for {app}"), |apps| {
            let app = apps["apps"].as_array().into_iter().flatten().filter(|one| one["name"] == app);
            let mut backends = app.flat_map(|app| app["backends"].as_array().unwrap());
            let reason = backends.find(|backend| backend["node"] == "a").and_then(|backend| backend["reason"].as_str());
            reason.is_some_and(|reason| {
                reason.starts_with("it does not respond to this balancer: the connection opens, but")
            })
        });
    };
    let is_over = AtomicBool::new(false);
    // When each request began after the stop, and how long it took.
    let times = Mutex::new(Vec::new());
    thread::scope(|scope| {
        let _end = SetOnDrop(&is_over);
        let (is_over, times) = (&is_over, &times);
        for listen in [port, path].iter().flat_map(|listen| [*listen; 4]) {
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    let began = Instant::now();
                    let (status, body) = http_get(listen, "x", "/").unwrap();
                    assert!(status == 200 && body.contains("by b"), "{status} {body}");
                    times.lock().unwrap().push((began - stopped, began.elapsed()));
                    thread::sleep(Duration::from_millis(20));
                }
            });
        }
        until_out("plain");
        promise::time("a stopped TCP application is out of use", stopped.elapsed(), SILENCE_MAX);
        (0..3).for_each(|_| assert!(!names(plain).contains(&true), "a is out of use"));
        eventually("requests go on for 6 s", || {
            times.lock().unwrap().iter().any(|(began, _)| *began >= SILENCE_MAX * 2)
        });
        // Leave out `path`: for that application, the backend's own health check gives the reason.
        until_out("port");
        until_out("plain");
    });
    let (early, late): (Vec<_>, Vec<_>) =
        times.into_inner().unwrap().into_iter().partition(|(began, _)| *began < SILENCE_MAX);
    let slowest = |times: Vec<(Duration, Duration)>| times.iter().map(|(_, took)| *took).max().unwrap_or_default();
    promise::time("slowest request of the first 3 s", slowest(early), SILENCE_MAX);
    promise::time("slowest later request", slowest(late), Duration::from_secs(1));
    a.signal(Signal::CONT);
    let answers = waiting.map(|stream| std::io::read_to_string(stream).unwrap());
    assert_eq!(answers.iter().filter(|answer| answer.contains("by a")).count(), 2, "{answers:?}");
    for listen in listens {
        eventually("a is in use again", || names(listen).contains(&true));
    }
}

#[test]
#[ignore = "slow: a request takes 12 s"]
fn slow_application_stays_in_use() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    // Every response of `slow` takes 5 s. `mixed` responds quickly, except for its report, which takes 12 s.
    let (slow_listen, mixed_listen) = (cluster.listen(), cluster.listen());
    let counts = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
    let origin = |name: &'static str, count: &Arc<AtomicUsize>| {
        let count = Arc::clone(count);
        Origin::http(move |request| {
            let is_report = request.line.contains("/report");
            count.fetch_add(usize::from(is_report), Ordering::SeqCst);
            thread::sleep(Duration::from_secs(match (name, is_report) {
                ("slow", _) => 5,
                (_, true) => 12,
                _ => 0,
            }));
            Some(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok".to_vec())
        })
    };
    let [slow, mixed] = &counts;
    let origins = [("slow", slow), ("slow", slow), ("mixed", mixed), ("mixed", mixed)].map(|(n, c)| origin(n, c));
    let backends: Vec<node::Node> = [0, 1]
        .map(|at| {
            let slow = format!("slow:{},listen={}", origins[at].port(), slow_listen.port());
            let mixed = format!("mixed:{},listen={}", origins[at + 2].port(), mixed_listen.port());
            cluster.backend(&format!("b{at}"), &[&slow, &mixed])
        })
        .into();
    ["slow", "mixed"].iter().for_each(|app| lb.wait_ready_backends(app, 2));
    let end = Instant::now() + Duration::from_secs(13);
    let reports = thread::scope(|scope| {
        let slow = (0..3).map(|number| {
            scope.spawn(move || {
                thread::sleep(Duration::from_millis(700 * number));
                let mut count = 0;
                while Instant::now() < end {
                    assert_eq!(http_get(slow_listen, "x", "/report").unwrap().0, 200);
                    count += 1;
                }
                count
            })
        });
        let slow: Vec<_> = slow.collect();
        let report = scope.spawn(|| assert_eq!(http_get(mixed_listen, "x", "/report").unwrap().0, 200));
        while Instant::now() < end {
            assert_eq!(http_get(mixed_listen, "x", "/").unwrap().0, 200);
            let apps = lb.json("/v1/apps");
            assert_eq!((node::ready(&apps, "slow"), node::ready(&apps, "mixed")), (2, 2), "{apps}");
            thread::sleep(Duration::from_millis(100));
        }
        report.join().unwrap();
        slow.into_iter().map(|client| client.join().unwrap()).sum::<usize>()
    });
    // No request was sent twice.
    assert_eq!(counts.each_ref().map(|count| count.load(Ordering::SeqCst)), [reports, 1]);
    drop(backends);
}

#[test]
fn application_that_never_answers_tests_stays_in_use() {
    let cluster = Cluster::new();
    let (lb, listen) = (cluster.balancer("lb", ""), cluster.listen());
    // Like a server that only speaks WebSocket, this one never responds to `OPTIONS *`.
    let origin = Origin::http(|request| {
        if request.line.starts_with("OPTIONS") {
            thread::sleep(PATIENCE);
            return None;
        }
        thread::sleep(Duration::from_secs(if request.line.contains("/events") { 5 } else { 0 }));
        Some(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok".to_vec())
    });
    let _backend = cluster.backend("a", &[&format!("web:{},listen={}", origin.port(), listen.port())]);
    lb.wait_ready_backends("web", 1);
    assert_eq!(http_get(listen, "x", "/").unwrap().0, 200);
    let client = thread::spawn(move || http_get(listen, "x", "/events").unwrap().0);
    while !client.is_finished() {
        let apps = lb.json("/v1/apps");
        assert_eq!(node::ready(&apps, "web"), 1, "{apps}");
        thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(client.join().unwrap(), 200);
}

#[test]
#[ignore = "slow: waits about 10 s for a request that moves"]
fn slow_request_to_applications_with_one_worker_is_answered() {
    let cluster = Cluster::new();
    let (lb, listen) = (cluster.balancer("lb", ""), cluster.listen());
    let reports = Arc::new(AtomicUsize::new(0));
    let origins = [(); 3].map(|()| {
        let (worker, reports) = (Mutex::new(()), Arc::clone(&reports));
        Origin::http(move |request| {
            let _turn = worker.lock().unwrap();
            if request.line.contains("/report") {
                reports.fetch_add(1, Ordering::SeqCst);
                thread::sleep(Duration::from_secs(6));
            }
            Some(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok".to_vec())
        })
    });
    let spec = |origin: &Origin| format!("web:{},listen={}", origin.port(), listen.port());
    let _backends = [0, 1, 2].map(|at| cluster.backend(&format!("b{at}"), &[&spec(&origins[at])]));
    lb.wait_ready_backends("web", 3);
    (0..6).for_each(|_| assert_eq!(http_get(listen, "x", "/").unwrap().0, 200));
    // The slow request makes the first worker look stuck, and after its retry the second one too.
    assert_eq!(http_get(listen, "x", "/report").unwrap().0, 200);
    assert_eq!(reports.load(Ordering::SeqCst), 2, "the request has moved once");
}

/// Promise: an idle client takes at most this much of the balancer's memory.
const IDLE_BYTES_MAX: u64 = 10 * 1024;

#[test]
#[ignore = "benchmark: a debug build takes more memory"]
fn idle_clients_take_little_memory_and_release_it() {
    const COUNT: u64 = 7000;
    require::descriptors(20_000);
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), Origin::http_line("origin"));
    let lb = cluster.balancer("lb", "[lb.timeouts]\nidle = \"10m\"\n");
    let _backend = cluster.backend("one", &[&format!("web:{},listen={}", origin.port(), listen.port())]);
    lb.wait_ready_backends("web", 1);
    let open = || {
        let stream = TcpStream::connect(listen).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        assert_eq!(ask(&stream, &mut BufReader::new(&stream), "x", "/").unwrap().0, 200);
        stream
    };
    let is_open = |count: u64| lb.metric("scrimp_connections_open") == Some(count as f64);
    // Warm up, so that memory which is allocated only once does not count.
    drop((0..100).map(|_| open()).collect::<Vec<_>>());
    eventually("the first clients are gone", || is_open(0));
    let before = lb.resident_kib();
    for wave in ["first", "second"] {
        let all: Vec<TcpStream> = (0..COUNT).map(|_| open()).collect();
        assert!(is_open(COUNT), "the balancer has closed connections of idle clients");
        let full = lb.resident_kib();
        assert!(lb.metric("scrimp_process_tasks") > Some(COUNT as f64), "the tasks of the workers are not counted");
        drop(all);
        eventually("all clients are gone", || is_open(0));
        let each = full.saturating_sub(before) * 1024 / COUNT;
        promise::at_most(&format!("{wave} wave: an idle client"), each as f64, IDLE_BYTES_MAX as f64, "bytes");
        // The balancer returns free memory to the kernel every 5 s, and its workers free their buffers a little later.
        // Sometimes small allocations keep many pages in use: up to half of the memory then stays, so three quarters are
        // allowed. If the balancer returned nothing, all of it would stay.
        let left = || lb.resident_kib().saturating_sub(before) as f64;
        let (left_max, gone) = (full.saturating_sub(before) as f64 * 0.75, Instant::now());
        while left() > left_max && gone.elapsed() < Duration::from_secs(60) {
            thread::sleep(Duration::from_millis(100));
        }
        promise::at_most(&format!("{wave} wave: memory that stays for 60 s"), left(), left_max, "KiB");
    }
}

/// Starts a server that reads uploads without looking at them.
fn upload_origin() -> Origin {
    Origin::start(|stream| {
        let mut reader = BufReader::with_capacity(1 << 20, &stream);
        let mut left = 0;
        loop {
            let mut line = String::new();
            match reader.read_line(&mut line) {
                Ok(1..) => {}
                _ => return,
            }
            if let Some(length) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                left = length.trim().parse().unwrap();
            }
            if line == "\r\n" {
                std::io::copy(&mut (&mut reader).take(left), &mut std::io::sink()).unwrap();
                let _ = (&stream).write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            }
        }
    })
}

/// Transfers a file of 200 MB with curl over HTTP/2, and returns the rate in MB per second.
fn rate(address: SocketAddr, arguments: &[&str]) -> f64 {
    let output = require::command("curl")
        .args(["--silent", "--show-error", "--fail", "--max-time", "30", "--http2-prior-knowledge"])
        .args(["--output", "/dev/null", "--write-out", "%{speed_upload} %{speed_download}"])
        .args(arguments)
        .arg(format!("http://{address}/file"))
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{address}: {text}: {}", String::from_utf8_lossy(&output.stderr));
    text.split(' ').map(|rate| rate.parse::<f64>().unwrap()).fold(0.0, f64::max) / 1e6
}

/// A process that gets SIGTERM on drop, so that it can stop its own children.
struct Terminated(Child);

impl Drop for Terminated {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

/// A round trip takes 50 ms: for uploads from the client to the balancer, for downloads from there to the backend.
#[test]
#[ignore = "benchmark: compares rates with nginx"]
fn distant_http2_peers_are_as_fast_as_with_nginx() {
    let cluster = Cluster::new();
    let file = cluster.path("file");
    std::fs::File::create(&file).unwrap().set_len(200_000_000).unwrap();
    let [proxy, plain, h2c] = std::array::from_fn(|_| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let (uploads, far_plain, far_h2c) = (upload_origin(), distant(plain), distant(h2c));
    // nginx as a proxy, and as a server of files over HTTP/1.1 and HTTP/2.
    let directory = cluster.directory.path().display();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|part| format!("{part}_temp_path {directory}/{part};"));
    let config = format!(
        "user root; pid {directory}/nginx.pid; error_log {directory}/nginx.log; events {{}}
         http {{
             access_log off; client_max_body_size 0; {}
             server {{
                 listen {proxy} http2;
                 location / {{
                     if ($request_method = PUT) {{ proxy_pass http://{}; }}
                     proxy_pass http://{far_plain};
                 }}
             }}
             server {{ listen {plain}; root {directory}; }}
             server {{ listen {h2c} http2; root {directory}; }}
         }}",
        temporary.concat(),
        uploads.address
    );
    std::fs::write(cluster.path("nginx.conf"), config).unwrap();
    let nginx = require::command("nginx")
        .args(["-c", &format!("{directory}/nginx.conf"), "-p", &directory.to_string(), "-g", "daemon off;"])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _nginx = Terminated(nginx);
    eventually("nginx listens", || TcpStream::connect(proxy).is_ok());
    let (up, down) = (cluster.listen(), cluster.listen());
    let lb = cluster.balancer("lb", "");
    let apps = [
        format!("up:{},listen={}", uploads.port(), up.port()),
        format!("down:{}/h2c,listen={}", far_h2c.port(), down.port()),
    ];
    let _backend = cluster.backend("backend", &apps.each_ref().map(String::as_str));
    lb.wait_ready_backends("up", 1);
    lb.wait_ready_backends("down", 1);
    let upload = ["--upload-file", file.to_str().unwrap()];
    let cases = [("uploads", distant(up), distant(proxy), &upload[..]), ("downloads", down, proxy, &[])];
    for (what, ours, theirs, arguments) in cases {
        let (ours, theirs) = (rate(ours, arguments), rate(theirs, arguments));
        println!("{what}: {ours:.0} MB per second, {theirs:.0} through nginx");
        // The balancer must reach 0.8 of nginx's rate.
        promise::at_most(&format!("{what}: rate of nginx"), theirs / ours, 1.0 / 0.8, "times that of scrimp");
    }
}
