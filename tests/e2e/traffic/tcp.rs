//! TCP through real balancer and backend processes.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use support::node::{Cluster, Node, receive};
use support::{Origin, PATIENCE, eventually, free_port, is_ended, promise, require};

fn spec(origin: SocketAddr, listen: SocketAddr) -> String {
    format!("db:{}/tcp,listen={}", origin.port(), listen.port())
}

fn serve(cluster: &Cluster, name: &str, origin: SocketAddr, listen: SocketAddr) -> Node {
    cluster.backend(name, &[&spec(origin, listen)])
}

/// Opens connections one after another, and counts how many each origin serves.
fn counts(listen: SocketAddr, connections: usize) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..connections {
        *counts.entry(receive(listen).unwrap().trim().to_owned()).or_default() += 1;
    }
    counts
}

#[test]
fn connections_spread_evenly_over_ready_backends() {
    let cluster = Cluster::new();
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", "");
    // The only application does not run: the balancer opens its port, has no backend, and closes each connection.
    let dead = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut starting = serve(&cluster, "starting", dead, listen);
    eventually("the port is open", || TcpStream::connect(listen).is_ok());
    assert_eq!(receive(listen).unwrap(), "");
    assert!(
        lb.metric("scrimp_empty_pool_connections_total").is_some_and(|count| count >= 1.0),
        "{:?}",
        lb.get("/metrics")
    );

    let origins: Vec<Origin> = ["a", "b", "c", "d"].map(Origin::line).into();
    let mut backends = vec![serve(&cluster, "a", origins[0].address, listen)];
    lb.wait_ready_backends("db", 1);
    assert_eq!(counts(listen, 20), BTreeMap::from([("a".to_owned(), 20)]));

    for (name, origin) in ["b", "c", "d"].iter().zip(&origins[1..]) {
        backends.push(serve(&cluster, name, origin.address, listen));
    }
    lb.wait_ready_backends("db", 4);
    let even = ["a", "b", "c", "d"].map(|name| (name.to_owned(), 5));
    assert_eq!(counts(listen, 20), BTreeMap::from(even));

    for backend in backends.iter_mut().chain([&mut starting]) {
        assert!(backend.end().success());
    }
    eventually("the port is closed after the last backend has left", || TcpStream::connect(listen).is_err());
}

/// An origin that sends "hello" and keeps the connection open until the client sends something.
fn holding_origin() -> Origin {
    Origin::start(|mut stream| {
        let _ = stream.write_all(b"hello\n");
        let _ = stream.read(&mut [0]);
    })
}

/// Connects and waits for the "hello".
fn open(listen: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(listen).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut hello = [0; 6];
    stream.read_exact(&mut hello).unwrap();
    stream
}

/// Returns the configuration of a backend with one application.
fn config(app: &str, origin: &Origin, listen: SocketAddr) -> String {
    format!("[[app]]\nname = {app:?}\nprotocol = \"tcp\"\nport = {}\nlisten = {}\n", origin.port(), listen.port())
}

/// Replaces the application of a backend by another one. A backend that stops would first wait for open connections.
fn remove_app(cluster: &Cluster, backend: &Node, origin: &Origin) {
    std::fs::write(&backend.config, config("other", origin, cluster.listen())).unwrap();
    backend.signal(rustix::process::Signal::HUP);
}

/// Waits until the balancer has counted exactly `count` killed connections.
fn until_killed(lb: &Node, count: f64) {
    eventually("the killed connections are counted", || lb.metric("scrimp_killed_connections_total") == Some(count));
}

#[test]
fn on_removal_kill_closes_connections_within_1_s() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), holding_origin());
    let lb = cluster.balancer("lb", "on-removal = \"kill\"\n");
    let backend = cluster.start("backend", "a", &config("db", &origin, listen), &[]);
    lb.wait_ready_backends("db", 1);
    let streams: Vec<TcpStream> = (0..5).map(|_| open(listen)).collect();
    remove_app(&cluster, &backend, &origin);
    lb.wait_json("/v1/apps", "the application is removed", |apps| {
        apps["apps"].as_array().is_some_and(|all| all.iter().all(|app| app["name"] != "db"))
    });
    let left = Instant::now();
    eventually("the connections are closed or reset", || streams.iter().all(is_ended));
    promise::time("close of the connections", left.elapsed(), Duration::from_secs(1));
    until_killed(&lb, 5.0);
}

#[test]
fn removed_backend_finishes_open_connections_by_default() {
    let cluster = Cluster::new();
    let (listen, origin) = (
        cluster.listen(),
        Origin::start(|mut stream| {
            let _ = stream.write_all(b"hello\n");
            let mut question = [0; 4];
            if stream.read_exact(&mut question).is_ok() {
                let _ = stream.write_all(b"answer");
            }
        }),
    );
    let lb = cluster.balancer("lb", "");
    let backend = cluster.start("backend", "a", &config("db", &origin, listen), &[]);
    lb.wait_ready_backends("db", 1);
    let mut stream = open(listen);
    remove_app(&cluster, &backend, &origin);
    eventually("the port is closed", || TcpStream::connect(listen).is_err());
    stream.write_all(b"okay").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert_eq!(answer, "answer");
}

#[test]
fn changed_backend_port_kills_old_connections() {
    let cluster = Cluster::new();
    let (listen, first, second) = (cluster.listen(), holding_origin(), Origin::line("second"));
    let lb = cluster.balancer("lb", "on-removal = \"kill\"\n");
    let backend = cluster.start("backend", "a", &config("db", &first, listen), &[]);
    lb.wait_ready_backends("db", 1);
    let old = open(listen);
    std::fs::write(&backend.config, config("db", &second, listen)).unwrap();
    backend.signal(rustix::process::Signal::HUP);
    eventually("the old connection is closed or reset", || is_ended(&old));
    eventually("connections go to the new port", || receive(listen).is_ok_and(|text| text == "second\n"));
    until_killed(&lb, 1.0);
}

#[test]
fn refused_connect_tries_the_next_backend() {
    let cluster = Cluster::new();
    let (listen, alive) = (cluster.listen(), Origin::line("alive"));
    let refuses = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let lb = cluster.balancer("lb", "");
    let holder = TcpListener::bind(refuses).unwrap();
    let _dead = cluster.backend("dead", &[&format!("{},health=tcp", spec(refuses, listen))]);
    let _alive = serve(&cluster, "alive", alive.address, listen);
    lb.wait_ready_backends("db", 2);
    // The backend has reported the application as ready. Until its next health check finds out that it is gone, the
    // balancer's connects are refused.
    drop(holder);
    for _ in 0..4 {
        assert_eq!(receive(listen).unwrap(), "alive\n");
    }
}

#[test]
fn hanging_backend_delays_only_connects_to_it() {
    const CONNECT: Duration = Duration::from_secs(5);
    let cluster = Cluster::new();
    let (listen, alive) = (cluster.listen(), Origin::line("alive"));
    let lb = cluster.balancer("lb", &format!("[lb.timeouts]\nconnect = \"{CONNECT:?}\""));
    // A listener with a full accept queue ignores new connections, so that connecting to it hangs.
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let _hanging = serve(&cluster, "hanging", hanging.local_addr().unwrap(), listen);
    let _alive = serve(&cluster, "alive", alive.address, listen);
    lb.wait_ready_backends("db", 2);
    minimize_accept_queue(&hanging);
    let mut filling = Vec::new();
    while let Ok(stream) = TcpStream::connect_timeout(&hanging.local_addr().unwrap(), Duration::from_millis(300)) {
        filling.push(stream);
        assert!(filling.len() < 1000, "the queue does not fill");
    }
    let clients: Vec<_> = (0..10)
        .map(|_| {
            std::thread::spawn(move || {
                let began = Instant::now();
                (receive(listen).unwrap(), began.elapsed())
            })
        })
        .collect();
    let mut times: Vec<Duration> = Vec::new();
    for client in clients {
        let (text, time) = client.join().unwrap();
        assert_eq!(text, "alive\n");
        times.push(time);
    }
    times.sort();
    // Half of the clients got the working backend at once. The others got it after the connect timeout.
    assert!(times[4] < CONNECT, "{times:?}");
    promise::time("the first half of the clients is served", times[4], Duration::from_millis(500));
    promise::time("the last client is served", times[9], CONNECT + Duration::from_secs(2));
}

/// Shrinks a listening socket's accept queue to its minimum.
fn minimize_accept_queue(listener: &TcpListener) {
    let socket = socket2::SockRef::from(listener);
    socket.listen(0).unwrap();
}

#[test]
fn half_closed_client_still_gets_its_answer() {
    let cluster = Cluster::new();
    // The origin replies only after the client has closed its sending side.
    let origin = Origin::start(|mut stream| {
        let mut question = String::new();
        if stream.read_to_string(&mut question).is_ok() {
            let _ = write!(stream, "{} bytes", question.len());
        }
    });
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", "");
    let _backend = serve(&cluster, "a", origin.address, listen);
    lb.wait_ready_backends("db", 1);
    let mut stream = TcpStream::connect(listen).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(&[7; 100_000]).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert_eq!(answer, "100000 bytes");
}

#[test]
fn balancer_recovers_after_running_out_of_descriptors() {
    let cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), holding_origin());
    let lb = cluster.balancer("lb", "");
    let _backend = serve(&cluster, "a", origin.address, listen);
    lb.wait_ready_backends("db", 1);
    // Lower the limit of the running balancer: at its start it has planned with a higher one.
    let pid = rustix::process::Pid::from_raw(i32::try_from(lb.child.id()).unwrap());
    let open_now = std::fs::read_dir(format!("/proc/{}/fd", lb.child.id())).unwrap().count() as u64;
    let most = open_now + 8;
    let limit = rustix::process::Rlimit { current: Some(most), maximum: Some(most) };
    rustix::process::prlimit(pid, rustix::process::Resource::Nofile, limit).unwrap();
    let clients: Vec<TcpStream> = (0..40).map(|_| TcpStream::connect(listen).unwrap()).collect();
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", lb.child.id())).unwrap().count() as u64;
    // One descriptor may stay free, because a connection needs two.
    eventually("the balancer reaches the limit", || descriptors() >= most - 1);
    let before = cpu_ticks(&lb);
    std::thread::sleep(Duration::from_millis(500));
    let used = cpu_ticks(&lb) - before;
    promise::at_most("CPU time in 0.5 s at the limit", used as f64 * 10.0, 100.0, "ms");
    drop(clients);
    eventually("the failed accepts are counted", || {
        lb.metric("scrimp_accept_failures_total").is_some_and(|count| count > 0.0)
    });
    eventually("the balancer serves again", || {
        let mut hello = [0; 6];
        TcpStream::connect(listen).is_ok_and(|mut stream| {
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            stream.read_exact(&mut hello).is_ok()
        })
    });
}

#[test]
#[ignore = "needs prlimit"]
fn full_balancer_keeps_descriptors_for_gossip_and_admin() {
    /// More than the balancer has descriptors for.
    const CLIENTS: u32 = 300;
    let mut cluster = Cluster::new();
    let (listen, origin) = (cluster.listen(), holding_origin());
    require::program("prlimit");
    cluster.under = ["prlimit", "--nofile=256"].map(str::to_owned).into();
    let lb = cluster.balancer("lb", "");
    cluster.under.clear();
    let _first = serve(&cluster, "a", origin.address, listen);
    lb.wait_ready_backends("db", 1);
    let clients: Vec<TcpStream> = (0..CLIENTS).map(|_| TcpStream::connect(listen).unwrap()).collect();
    let accepted = || lb.metric("scrimp_connections_total").expect("the admin API answers");
    eventually("the balancer is full", || accepted() >= 40.0);
    // A new backend appears in the admin API only if gossip, probes and the API itself still work.
    let _second = serve(&cluster, "b", origin.address, listen);
    lb.wait_ready_backends("db", 2);
    assert!(accepted() < f64::from(CLIENTS), "the balancer had descriptors for all clients");
    drop(clients);
}

/// Returns the CPU time of a node so far, in ticks of 10 ms.
fn cpu_ticks(node: &Node) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.child.id())).unwrap();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}
