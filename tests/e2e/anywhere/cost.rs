//! The cost of the tunnel, as ratios to the direct path in the same run.

use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Instant;

use support::hosts::{DISTANT_ENDS, DistantLink, Lab};
use support::node::Via;
use support::{Origin, PATIENCE, Wire, ok, promise, short_or_full};

const HTTP: u16 = 80;
const TCP: u16 = 8081;
const LARGE_BYTES: usize = 32 << 20;
const ROUNDS: usize = 5;

/// A balancer, and a backend that offers one server as an HTTP application and as a TCP application.
struct MeasuredPath {
    link: Option<DistantLink>,
    _origin: Origin,
    lab: Lab,
}

impl MeasuredPath {
    /// Starts a site with the direct path, and one with the tunnel.
    fn both(is_distant: bool) -> [Self; 2] {
        [("[\"0.0.0.0/0\"]", Via::Direct), ("[]", Via::Tunnel)].map(|(direct, via)| Self::new(direct, via, is_distant))
    }

    fn new(direct: &str, via: Via, is_distant: bool) -> Self {
        let mut lab = Lab::public(&["lb", "web"]);
        let link = is_distant.then(|| lab.add_distant_link(["lb", "web"], 50));
        let addresses = if is_distant { DISTANT_ENDS.map(Into::into) } else { [lab.address("lb"), lab.address("web")] };
        let [lb, web] = addresses.map(|address| address.to_string());
        let (small, large) = (ok(&"x".repeat(64)), ok(&"x".repeat(LARGE_BYTES)));
        let answer = move |request: &support::Message| {
            Some(if request.line.starts_with("GET /large") { large.clone() } else { small.clone() })
        };
        let origin = lab.inside("web", || Origin::http_at("0.0.0.0:8000", answer));
        lab.start_with(
            "lb",
            "lb",
            &format!("[lb]\nworkers = 1\ndirect = {direct}\ntimeouts.connect = '15s'"),
            &["--advertise", &lb],
        );
        let raw = format!("raw:8000/tcp,listen={TCP}");
        lab.start("web", "backend", &["--advertise", &web, "--app", "web:8000", "--app", &raw]);
        for app in ["web", "raw"] {
            lab.node("lb").wait_ready_via(app, 1, via);
        }
        Self { link, _origin: origin, lab }
    }

    /// Runs `load` on the balancer's machine. Returns the CPU time of the balancer and of the backend in seconds.
    fn cpu(&self, load: fn()) -> [f64; 2] {
        let used = || ["lb", "web"].map(|host| self.lab.node(host).cpu_time().as_secs_f64());
        let before = used();
        self.lab.inside("lb", load);
        let after = used();
        [after[0] - before[0], after[1] - before[1]]
    }
}

fn connect(port: u16) -> Wire {
    let stream = TcpStream::connect(SocketAddr::from(([127, 0, 0, 1], port))).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    Wire::new(stream)
}

fn ask(wire: &mut Wire) {
    wire.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(wire.response().status(), 200);
}

/// Requests the large body, and returns the connection without reading from it.
fn start_download() -> TcpStream {
    let mut wire = connect(TCP);
    wire.send("GET /large HTTP/1.1\r\nHost: a\r\n\r\n");
    wire.stream
}

fn download() {
    let copied = std::io::copy(&mut start_download().take(LARGE_BYTES as u64), &mut std::io::sink());
    assert_eq!(copied.unwrap(), LARGE_BYTES as u64);
}

fn seconds(work: impl FnOnce()) -> f64 {
    let began = Instant::now();
    work();
    began.elapsed().as_secs_f64()
}

fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Runs `work` on `count` threads at once, and returns the median of their times in seconds.
fn at_once(count: usize, work: fn()) -> f64 {
    let threads: Vec<_> = (0..count).map(|_| thread::spawn(move || seconds(work))).collect();
    median(threads.into_iter().map(|thread| thread.join().unwrap()))
}

#[test]
#[ignore = "benchmark: measures CPU time; needs namespaces"]
fn tunnel_costs_little_processor_time() {
    let [direct, tunnel] = MeasuredPath::both(false);
    let keep_alive = || {
        let mut wire = connect(HTTP);
        (0..short_or_full(200, 5000)).for_each(|_| ask(&mut wire));
    };
    // The direct path only splices a download. The tunnel decrypts it, which takes twice as long unless the CPU has
    // both VAES and AVX-512: see `crypto_gcm_avx512_enabled` in aws-lc.
    let flags = std::fs::read_to_string("/proc/cpuinfo").unwrap();
    let download_limit = if flags.contains(" vaes") && flags.contains(" avx512f") { 4.0 } else { 8.0 };
    let rows: [(&str, fn(), f64); 3] = [
        ("a request with keep-alive", keep_alive, 1.5),
        ("a new connection", || (0..short_or_full(10, 500)).for_each(|_| ask(&mut connect(TCP))), 5.0),
        ("a download", || (0..short_or_full(1, 8)).for_each(|_| download()), download_limit),
    ];
    for (number, (what, load, limit)) in rows.into_iter().enumerate() {
        let rounds: Vec<_> = (0..ROUNDS).map(|_| (direct.cpu(load), tunnel.cpu(load))).collect();
        let ratio = median(rounds.iter().map(|(direct, tunnel)| tunnel[0] / direct[0]));
        promise::at_most(&format!("the balancer's CPU time for {what}"), ratio, limit, "× direct");
        if number == 0 {
            let ratio = median(rounds.iter().map(|(_, [balancer, backend])| backend / balancer));
            promise::at_most(&format!("the backend's CPU time for {what}"), ratio, 1.0, "× balancer");
        }
    }
}

#[test]
#[ignore = "benchmark: measures times at a round trip of 50 ms; needs root and Python"]
fn tunnel_costs_little_time_over_a_distance() {
    let mut sites = MeasuredPath::both(true);
    let compare = |sites: &[MeasuredPath; 2], what: &str, rounds: usize, measure: fn() -> f64, limit: f64| {
        let ratios = (0..rounds).map(|_| {
            let [direct, tunnel] = sites.each_ref().map(|site| site.lab.inside("lb", measure));
            tunnel / direct
        });
        promise::at_most(what, median(ratios), limit, "× direct");
    };
    // Measure the burst first, because it leaves many spare tunnel connections behind.
    compare(&sites, "100 new connections after silence", 1, || at_once(100, || ask(&mut connect(TCP))), 3.3);
    compare(&sites, "a new connection and a request", ROUNDS, || seconds(|| ask(&mut connect(TCP))), 1.1);
    compare(&sites, "the time of a download", ROUNDS, || seconds(download), 1.15);
    sites.iter_mut().flat_map(|site| &mut site.link).for_each(|link| link.set_loss(0.005));
    let beside_a_download = || {
        let (mut wire, large) = (connect(HTTP), start_download());
        thread::scope(|scope| {
            scope.spawn(|| std::io::copy(&mut &large, &mut std::io::sink()));
            let time = median((0..21).map(|_| seconds(|| ask(&mut wire))));
            large.shutdown(std::net::Shutdown::Both).unwrap();
            time
        })
    };
    compare(&sites, "a small request beside a download at 0.5 % loss", 3, beside_a_download, 1.1);
}

#[test]
#[ignore = "benchmark: compares the memory of idle nodes; needs namespaces"]
fn idle_tunnels_cost_little_memory() {
    support::evict_program();
    let [direct, tunnel] = [Via::Direct, Via::Tunnel].map(|via| {
        let backends: Vec<String> = (0..10).map(|number| format!("web-{number}")).collect();
        let hosts: Vec<&str> = backends.iter().map(String::as_str).chain(["lb"]).collect();
        let mut lab = Lab::new(&hosts, false);
        lab.start_with("lb", "lb", &format!("[lb]\n{}", via.setting()), &[]);
        backends.iter().for_each(|host| lab.start_backend(host, &["web"], &[]));
        lab.node("lb").wait_ready_via("web", backends.len(), via);
        ["lb", "web-0"].map(|host| lab.node(host).resident_kib() as f64)
    });
    for (number, node) in ["balancer", "backend"].into_iter().enumerate() {
        promise::at_most(
            &format!("memory of an idle {node}, to 1.15 × direct"),
            tunnel[number],
            1.15 * direct[number],
            "KiB",
        );
    }

    // The balancer's limit is above the 24 MB of other idle nodes. With ten backends on direct paths it takes 23 to
    // 24 MB already, and their tunnels add about 1 MB.
    let [balancer_kib, backend_kib] = tunnel;
    promise::at_most("memory of an idle balancer with tunnels", balancer_kib, 26e6 / 1024.0, "KiB");
    promise::idle_memory("memory of an idle backend with tunnels", backend_kib);
}
