//! The holder of one key cannot exhaust a balancer's CPU, either with its offers or with the requests for them.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use fastrand::Rng;
use support::node::http_get;
use support::{Origin, Site, Wire, eventually, free_port, ok, promise, test_seed};

const LENGTH: Duration = Duration::from_secs(40);
/// Number of clients that send the worst paths.
const ATTACKERS: usize = 32;
/// The balancer's settings. No domain resolves to the balancer, so it never contacts this CA.
const LB: &str = "allow = [{ ports = [80, {port}] }]\n[lb.acme]\nmode = 'on'\nauthority = 'https://127.0.0.1:1/'\n";

/// Returns rules that tell 484 kinds of requests apart.
fn many_cases() -> String {
    let words = |bit: usize, stem: &str| -> Vec<String> {
        (1..=21_u8)
            .filter(|word| word >> bit & 1 == 1)
            .map(|word| format!("{stem}{}", char::from(b'A' + word)))
            .collect()
    };
    let pair = |bit| {
        let extensions = format!("{:?}", words(bit, "e")).to_lowercase();
        format!(
            "[[app.rule]]\npath = '/'\nextensions = {extensions}\nheaders = {{ e{bit} = '1' }}\n\
             [[app.rule]]\npath = '/'\nmethods = {:?}\nheaders = {{ m{bit} = '1' }}\n",
            words(bit, "M")
        )
    };
    (0..5).map(pair).collect()
}

/// Returns the keys of an application whose paths differ only in case, so that each rule is in the table of each path.
fn many_paths(rng: &mut Rng) -> String {
    let mut count = || if rng.bool() { 32 } else { rng.u8(1..=32) };
    let (paths, rules) = (count(), count());
    let spelling = |bits: u8| -> String { (0..5).map(|bit| if bits >> bit & 1 == 0 { 'a' } else { 'A' }).collect() };
    let paths: Vec<String> = (0..paths).map(|bits| format!("/{}", spelling(bits))).collect();
    let is_exact = rng.u8(..4) > 0;
    let rule =
        |at| format!("[[app.rule]]\npath = '/aaaaa/{at}'\nexact = {is_exact}\nrespond = {}\n", rng.u16(400..405));
    format!("path = {paths:?}\n{}", (0..rules).map(rule).collect::<String>())
}

/// Returns an application with new names, each of which needs a certificate.
fn many_names(at: usize, origin: &Origin, rng: &mut Rng) -> String {
    let names: Vec<String> = (0..32).map(|_| format!("n{}.evil.test", rng.u64(..))).collect();
    support::site::app(&format!("a{at}"), "http", origin.port(), 80, &format!("domains = {names:?}\n"))
}

/// Returns the 99th percentile of the duration of `ask`. A call begins every 20 ms, even if earlier ones still wait.
fn p99(ask: impl Fn() + Sync) -> Duration {
    let (began, ask) = (Instant::now(), &ask);
    let mut times: Vec<Duration> = thread::scope(|scope| {
        let start = |due: Duration| {
            thread::sleep(due.saturating_sub(began.elapsed()));
            scope.spawn(move || {
                ask();
                began.elapsed() - due
            })
        };
        let calls: Vec<_> =
            (0..).map(|at| at * Duration::from_millis(20)).take_while(|due| *due < LENGTH).map(start).collect();
        calls.into_iter().map(|call| call.join().unwrap()).collect()
    });
    times.sort();
    times[times.len() * 99 / 100]
}

#[test]
#[ignore = "benchmark"]
fn worst_offers_and_paths_of_one_key_delay_no_other_site() {
    support::require::sandbox();
    let (page, database, port) = (Origin::named("page"), Origin::echo(), free_port());
    let site = Site::new(LB).with_backend("shop", format!("{},domain=shop.test", page.port()));
    let internal = format!("db:{}/tcp,internal=true", database.port());
    let _db =
        site.cluster.start("backend", "db", &format!("[[use]]\napp = 'db'\nport = {port}"), &["--app", &internal]);
    site.lb.wait_ready_backends("db", 1);

    let origins: Vec<_> = (0..32).map(|_| Origin::named("evil")).collect();
    let mut rng = Rng::with_seed(test_seed());
    let mut offer = || -> String {
        let wants_certificates = rng.bool();
        let app = |(at, origin): (usize, &Origin)| {
            if wants_certificates {
                return many_names(at, origin, &mut rng);
            }
            let rules = if rng.u8(..8) == 0 { many_cases() } else { many_paths(&mut rng) };
            let keys = format!("domains = ['a{at}.evil.test']\n{rules}");
            support::site::app(&format!("a{at}"), "http", origin.port(), site.listen.port(), &keys)
        };
        origins.iter().enumerate().map(app).collect()
    };
    let evil = site.cluster.start(
        "backend",
        "evil",
        &offer(),
        &["--key", &site.cluster.invited_key("evil", &["*.evil.test"])],
    );
    evil.wait_ready();
    // The application with the worst paths gets a key of its own: alongside the other offers, it could exceed the key's
    // budget.
    let rules = format!("domains = ['paths.test']\n{}", many_cases());
    let paths = support::site::app("paths", "http", origins[0].port(), site.listen.port(), &rules);
    let _paths =
        site.cluster.start("backend", "paths", &paths, &["--key", &site.cluster.invited_key("paths", &["paths.test"])]);
    eventually("the rules are in use", || {
        http_get(site.listen, "paths.test", "/").is_ok_and(|(status, _)| status == 200)
    });

    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(2 * LENGTH)).unwrap();
    let query = || (&stream).write_all(b"?").and_then(|()| (&stream).read_exact(&mut [0])).unwrap();
    // Keep the first query out of the measurement: a balancer chooses no machine for a database in its first 3 s.
    let asked = Instant::now();
    query();
    println!("the first query took {:?}", asked.elapsed());

    let began = Instant::now();
    let rounds = || (0..1_000_000).take_while(|_| began.elapsed() < LENGTH);
    let (requests, queries) = thread::scope(|scope| {
        scope.spawn(|| {
            let reload = |_| {
                fs::write(&evil.config, offer()).unwrap();
                evil.expect("reload", 0, &[]);
            };
            println!("{} new offers", rounds().map(reload).count());
        });
        // Attack with drains too: a change of state costs its sender much less than a new offer.
        scope.spawn(|| {
            println!(
                "{} drains and undrains",
                rounds().filter(|at| evil.command(["drain a1 --deadline 1s", "undrain a1"][at % 2]).0 < 2).count()
            );
        });
        for piece in ["%20", "a/b", "%2F", "a.e", "a;/", "%25"].iter().cycle().take(ATTACKERS) {
            scope.spawn(|| {
                rounds().for_each(|_| drop(http_get(site.listen, "paths.test", &format!("/{}", piece.repeat(2700)))));
            });
        }
        let requests = scope.spawn(|| p99(|| assert_eq!(http_get(site.listen, "shop.test", "/").unwrap().0, 200)));
        let queries = p99(query);
        (requests.join().unwrap(), queries)
    });
    promise::time("p99 of another site's requests", requests, Duration::from_millis(50));
    promise::time("p99 of another site's queries", queries, Duration::from_millis(50));
}

/// Returns 64 KiB of random words. gzip needs long for them, and shrinks them to about half.
pub(super) fn words() -> Vec<u8> {
    let mut rng = Rng::with_seed(test_seed());
    std::iter::repeat_with(|| b"etaoins "[rng.usize(..8)]).take(64 << 10).collect()
}

/// Compares progress instead of measuring time: another site gets 20 responses before the worker has compressed 32 texts
/// of 8 MiB. A worker that gives each text 1 MiB per turn finishes them all within 8 steps of the other site.
#[test]
fn compression_for_one_site_stalls_no_other() {
    const BLOCKS: usize = 128;
    let gate = Arc::new(RwLock::new(()));
    let closed_gate = gate.write().unwrap();

    // The origin holds the texts back until all clients have their heads, so that each text is compressed.
    let text = words();
    let origin_gate = Arc::clone(&gate);
    let origin = Origin::start(move |stream| {
        let mut wire = Wire::new(stream);
        while let Some(request) = wire.head() {
            let blocks = if request.line.contains("/large") { BLOCKS } else { 1 };
            let length = blocks * text.len();
            let head = format!("HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\n\r\n");
            let _ = wire.stream.write_all(head.as_bytes());

            drop(origin_gate.read());
            let _ = (0..blocks).try_for_each(|_| wire.stream.write_all(&text));
        }
    });
    let page = String::from_utf8(ok(&"shop ".repeat(400))).unwrap();
    let page = page.replacen("\r\n", "\r\ncontent-type: text/html\r\n", 1);
    let shop = Origin::http(move |_| Some(page.clone().into()));

    let site = Site::new("workers = 1\nallow = [{ ports = [{port}] }]\nlimits.memory = '256MiB'");
    let _backends = [("evil", &origin), ("shop", &shop)].map(|(name, origin)| {
        let domain = format!("{name}.test");
        let app = format!("{name}:{},listen={},domain={domain},compress=true", origin.port(), site.listen.port());
        let backend = site.cluster.invited_backend(name, &[&domain], &[&app]);
        site.lb.wait_ready_backends(name, 1);
        backend
    });
    let ask = |host: &str, path: &str| {
        site.send(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\naccept-encoding: gzip\r\nconnection: close\r\n\r\n"))
    };
    let is_compressed = |wire: &mut Wire| wire.head().unwrap().field("content-encoding") == Some("gzip");

    let mut attackers: Vec<Wire> = (0..32).map(|_| ask("evil.test", "/large")).collect();
    assert!(attackers.iter_mut().all(is_compressed));
    drop(closed_gate);

    let download = |wire: &Wire| {
        let mut stream = wire.stream.try_clone().unwrap();
        stream.set_read_timeout(None).unwrap();
        thread::spawn(move || io::copy(&mut stream, &mut io::sink()))
    };
    let downloads: Vec<_> = attackers.iter().map(download).collect();
    for number in 0..20 {
        assert!(is_compressed(&mut ask("shop.test", "/")), "the other site has lost its compression");
        assert!(!downloads.iter().any(thread::JoinHandle::is_finished), "request {number} has waited for a whole text");
    }

    eventually("the busy site gets less compression", || !is_compressed(&mut ask("evil.test", "/small")));
    for wire in attackers {
        let _ = wire.stream.shutdown(Shutdown::Both);
    }
}
