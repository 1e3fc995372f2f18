//! Balancers that get certificates automatically, from a CA on this machine. The tests need the sandbox, for the ports
//! 80 and 443 and for host names of their own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use scrimp_generate::TemplateSource;
use scrimp_model::certificate::{dns_names, is_for_address};
use serde_json::Value;
use support::application::Application;
use support::faulty_authority::Faulty;
use support::haproxy::Haproxy;
use support::hosts::Lab;
use support::nginx::Nginx;
use support::node::{self, Cluster, Node, Successor, http_get, run};
use support::pebble::{Pebble, use_dns_server, write_hosts};
use support::tls::{Authority, any_client, connect, get, leaf, read_head};
use support::traffic::{Load, Traffic};
use support::{Origin, eventually, eventually_within, poll_slowly, promise, short_or_full};

/// Makes a cluster in which `names` resolve to the balancer, and whose nodes trust the CA.
fn cluster(names: &[String], faults: &[(&str, &str)]) -> (Cluster, Pebble) {
    let mut cluster = Cluster::new();
    let pebble = Pebble::start(cluster.ip, faults);
    write_hosts(names, &[cluster.ip]);
    cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];
    (cluster, pebble)
}

fn settings(pebble: &Pebble) -> String {
    format!("[lb.acme]\nmode = \"on\"\nauthority = {:?}\n", pebble.directory())
}

/// Returns how many names have a certificate.
fn held(status: &Value) -> usize {
    names_held(status).len()
}

/// Returns a timeout within which `count` certificates arrive, even on a busy machine.
fn limit(count: usize) -> Duration {
    Duration::from_secs(60 + count as u64)
}

fn names_held(status: &Value) -> Vec<String> {
    let certificates = status["certificates"].as_array().into_iter().flatten();
    let held = certificates.filter(|certificate| certificate["expires"].is_string());
    held.map(|certificate| certificate["names"][0].as_str().unwrap().to_owned()).collect()
}

fn wait_held(lb: &Node, count: usize) {
    let context = || format!("{} has {}\nits log:\n{}", lb.name, lb.json("/v1/status")["certificates"], lb.log());
    let has_all = || (held(&lb.json("/v1/status")) == count).then_some(());
    poll_slowly(limit(count), &format!("{count} certificates"), context, has_all);
}

#[test]
#[ignore = "needs pebble"]
fn first_backend_with_a_domain_brings_a_certificate() {
    let mut times: Vec<Duration> = (0..short_or_full(1, 9)).map(|_| time_to_first_answer()).collect();
    times.sort_unstable();
    println!("first answer over HTTPS after {times:.2?}, median {:.2?}", times[times.len() / 2]);
}

/// Returns the time from the start of a backend to the first HTTPS response with a certificate from the CA.
fn time_to_first_answer() -> Duration {
    let (cluster, pebble) = cluster(&["shop.test".to_owned()], &[]);
    let lb = cluster.balancer("lb", &settings(&pebble));
    lb.wait_ready();
    let origin = Origin::http_line("origin");
    let start = Instant::now();
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    let https = SocketAddr::from((cluster.ip, 443));
    let trusted = || {
        let mut stream = connect(https, &any_client(), Some("shop.test")).ok()?;
        let is_issued = dns_names(&leaf(&stream)) == ["shop.test"] && stream.conn.peer_certificates()?.len() > 1;
        let answer = get(&mut stream, "shop.test", "/").ok()?;
        (is_issued && answer.0.starts_with("http/1.1 200")).then_some(())
    };
    eventually("an answer over HTTPS", || trusted().is_some());
    let time = start.elapsed();
    wait_held(&lb, 1);
    lb.wait_no_problem();
    time
}

/// The frozen backend is one of three for any host, and the only one of `shop.test`.
#[test]
#[ignore = "needs pebble"]
fn upgrades_with_a_frozen_backend_change_no_answer() {
    let (cluster, pebble) = cluster(&["shop.test".to_owned()], &[]);
    // Make sure that the new process finds neither routes nor certificates on disk.
    for path in [
        "default.balancer.lb.routes",
        "clusters/default/certificates/lb.json",
        "seeds/clusters/default/certificates/lb.json",
    ] {
        std::fs::create_dir_all(cluster.path(path)).unwrap();
    }
    let mut lb = cluster.balancer("lb", &format!("hold = '2s'\nhttps-redirect = false\n{}", settings(&pebble)));
    let applications = [(); 3].map(|()| {
        let mut application = Application::new(cluster.directory.path());
        application.start();
        application
    });
    let (origin, web) = (Origin::named("shop"), |at: usize| format!("web:{}", applications[at].port));
    let _healthy = [cluster.backend("a", &[&web(0)]), cluster.backend("b", &[&web(1)])];
    let frozen = cluster.backend("c", &[&web(2), &format!("shop:{},domain=shop.test", origin.port())]);
    lb.wait_ready_backends("web", 3);
    // Wait for the real certificate. Until it is issued, port 443 serves a self-signed one, which the client below
    // accepts too.
    lb.wait_json("/v1/status", "the certificate is issued", |status| status["certificates"][0]["expires"].is_string());
    let (http, https) = (SocketAddr::from((cluster.ip, 80)), SocketAddr::from((cluster.ip, 443)));
    let ask_http = || http_get(http, "shop.test", "/");
    let ask_https = || -> std::io::Result<(u16, String)> {
        let (head, body) = get(&mut connect(https, &any_client(), Some("shop.test"))?, "shop.test", "/")?;
        Ok((head.get(9..12).and_then(|digits| digits.parse().ok()).unwrap_or(0), body))
    };
    eventually("an answer over HTTPS", || ask_https().is_ok_and(|(status, _)| status == 200));

    let traffic = Traffic::start(&[http], Load { slow_every: 0, ..Load::light() });
    traffic.wait_for(100);
    frozen.signal(Signal::STOP);
    pebble.pause();
    let _successor = thread::scope(|scope| {
        let upgrades = scope.spawn(|| {
            let mut successor = Successor::without_backend(&mut lb, "shop");
            (1..short_or_full(2, 100)).for_each(|_| successor.upgrade(&lb));
            successor
        });
        let mut is_last = false;
        while !is_last {
            is_last = upgrades.is_finished();
            let secure = scope.spawn(ask_https);
            for (status, body) in [ask_http().unwrap(), secure.join().unwrap().unwrap()] {
                assert!(status == 503 || (status, body.as_str()) == (200, "shop"), "{status}: {body}");
            }
            thread::sleep(Duration::from_millis(50));
        }
        upgrades.join().unwrap()
    });
    let account = traffic.stop(&applications);
    println!("{account}");
    account.check_all_succeeded();
}

/// Three balancers at their own addresses. The DNS records of each name list all three, each name in a different
/// rotation.
struct Trio {
    cluster: Cluster,
    pebble: Pebble,
    balancers: Vec<Node>,
    addresses: Vec<Ipv4Addr>,
    names: Vec<String>,
}

impl Trio {
    fn start(count: usize) -> Self {
        Self::start_with(count, "")
    }

    /// Starts the balancers, with more lines for `[lb.acme]`.
    fn start_with(count: usize, https: &str) -> Self {
        let names: Vec<String> = (0..count).map(|number| format!("site{number}.test")).collect();
        let (cluster, pebble) = cluster(&[], &[]);
        let [a, b, c, d] = cluster.ip.octets();
        let addresses: Vec<Ipv4Addr> = (0..3).map(|more| Ipv4Addr::new(a, b, c, d.wrapping_add(more).max(1))).collect();
        write_hosts(&names, &addresses);
        for (at, name) in names.iter().enumerate() {
            let mut rotated = addresses.clone();
            rotated.rotate_left(at % 3);
            pebble.resolve(name, &rotated);
        }
        let balancer = |(at, ip): (usize, &Ipv4Addr)| {
            let config = format!("[lb]\nbind = [\"{ip}\"]\n{}{https}", settings(&pebble));
            cluster.start("lb", &format!("lb-{at}"), &config, &[])
        };
        let balancers: Vec<Node> = addresses.iter().enumerate().map(balancer).collect();
        balancers.iter().for_each(|lb| lb.wait_alive(&["lb-0", "lb-1", "lb-2"]));
        Self { cluster, pebble, balancers, addresses, names }
    }

    /// Starts a backend with an application for all names.
    fn offer(&self, origin: &Origin) -> Node {
        let domains = self.names.iter().map(|name| format!(",domain={name}")).collect::<String>();
        self.cluster.backend("one", &[&format!("web:{}{domains}", origin.port())])
    }
}

#[test]
#[ignore = "needs pebble"]
fn balancers_share_orders_and_certificates() {
    let count = short_or_full(12, 100);
    let trio = Trio::start(count);
    let origin = Origin::http_line("origin");
    let start = Instant::now();
    let _backend = trio.offer(&origin);
    let log = || trio.balancers.iter().map(Node::log).collect::<String>() + &trio.pebble.log();
    // When each balancer has first had the certificate of each name.
    let seen = RefCell::new(BTreeMap::<String, Vec<(usize, Duration)>>::new());
    let has_all = || {
        for (at, lb) in trio.balancers.iter().enumerate() {
            for name in names_held(&lb.json("/v1/status")) {
                let mut seen = seen.borrow_mut();
                let times = seen.entry(name).or_default();
                if times.iter().all(|(known, _)| *known != at) {
                    times.push((at, start.elapsed()));
                }
            }
        }
        let seen = seen.borrow();
        (seen.len() == count && seen.values().all(|times| times.len() == 3)).then_some(())
    };
    eventually_within(limit(count), "all certificates everywhere", log, has_all);
    let spread = |times: &Vec<(usize, Duration)>| times[2].1 - times[0].1;
    let longest = seen.borrow().values().map(spread).max().unwrap();
    promise::time("from the first balancer with a certificate to the last", longest, Duration::from_secs(1));
    println!("{count} names at 3 balancers after {:.2} s", start.elapsed().as_secs_f64());
    let https = |ip: &Ipv4Addr, name: &str| leaf(&connect((*ip, 443).into(), &any_client(), Some(name)).unwrap());
    for name in &trio.names {
        let shown = https(&trio.addresses[0], name);
        assert_eq!(dns_names(&shown), [name.as_str()]);
        eventually("the same certificate everywhere", || trio.addresses.iter().all(|ip| https(ip, name) == shown));
    }
    let orders = trio.pebble.log().matches("Added order").count();
    assert_eq!(orders, count, "each name is ordered once");
    let redirect = || {
        http_get((trio.addresses[1], 80).into(), &trio.names[0], "/")
            .is_ok_and(|(status, _)| (300..400).contains(&status))
    };
    eventually("port 80 redirects, because every balancer has the certificate", redirect);
}

#[test]
#[ignore = "needs pebble"]
fn application_gets_only_foreign_challenges_of_listed_domains() {
    const CHALLENGE: &str = "/.well-known/acme-challenge/foreign";
    let trio = Trio::start_with(4, "pass-challenges = ['site0.test', 'site1.test', 'site2.test']\n");
    let origin = Origin::named("origin");
    let _backend = trio.offer(&origin);
    trio.balancers.iter().for_each(|lb| wait_held(lb, 4));
    assert_eq!(trio.pebble.log().matches("Added order").count(), 4, "a challenge of scrimp was passed on");
    // Use HTTPS: port 80 redirects a challenge that is meant for the application, and a CA follows that redirect.
    let body = |name: &str| {
        let mut stream = connect((trio.addresses[0], 443).into(), &any_client(), Some(name)).ok()?;
        Some(get(&mut stream, name, CHALLENGE).ok()?.1)
    };
    eventually("the application answers", || body("site0.test").is_some_and(|body| body.contains("origin")));
    eventually("the balancer answers", || body("site3.test").is_some_and(|body| body.starts_with("foreign.")));
}

#[test]
#[ignore = "needs pebble"]
fn another_balancer_finishes_after_the_owner_was_killed() {
    let count = short_or_full(1, 100);
    let mut trio = Trio::start(count);
    let origin = Origin::http_line("origin");
    trio.pebble.pause();
    let _backend = trio.offer(&origin);
    let mut owner = None;
    eventually("a balancer orders", || {
        owner = trio.balancers.iter().position(|lb| lb.log().contains("ordering certificates"));
        owner.is_some()
    });
    trio.balancers.remove(owner.unwrap()).kill();
    let start = Instant::now();
    // Remove the dead balancer from the DNS, so that the CA validates at another one. A dead address would delay the
    // certificate.
    trio.addresses.remove(owner.unwrap());
    for name in &trio.names {
        trio.pebble.resolve(name, &trio.addresses);
    }
    trio.pebble.go_on();
    let has_all = || trio.balancers.iter().all(|lb| held(&lb.json("/v1/status")) == count);
    let log = || trio.balancers.iter().map(Node::log).collect::<String>();
    eventually_within(limit(count), "the others have the certificates", log, || has_all().then_some(()));
    // Detecting the death takes 2 to 3 s. The orders then fill both cores of a slow machine, for about 30 ms each.
    let longest = Duration::from_secs(4) + Duration::from_millis(30) * u32::try_from(count).unwrap();
    promise::time("from the death of a balancer to the last certificate", start.elapsed(), longest);
}

#[test]
#[ignore = "needs pebble and faketime"]
fn certificates_survive_a_wrong_clock_and_restarts_without_the_authority() {
    support::use_debug_build();
    let mut cluster = Cluster::new();
    let pebble = Pebble::start_with(cluster.ip, &[], &serde_json::json!({ "certificateValidityPeriod": 45 * 86_400 }));
    write_hosts(&["shop.test"], &[cluster.ip]);
    // By this clock, each new certificate is due for renewal.
    cluster.env = node::wrong_clock(32 * 86_400);
    cluster.env.push(("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string()));
    let settings = settings(&pebble);
    let mut lb = cluster.balancer("lb", &settings);
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    wait_held(&lb, 1);
    let shown = || Some(leaf(&connect((cluster.ip, 443).into(), &any_client(), Some("shop.test")).ok()?));
    let first = shown().unwrap();
    let stored = cluster.path("clusters/default/certificates/lb.json");
    eventually("the certificate is stored", || stored.exists());
    assert!(!std::fs::read_to_string(stored).unwrap().contains("PRIVATE"));
    lb.end();
    assert_eq!(pebble.log().matches("Issued certificate serial").count(), 1, "{}", pebble.log());
    drop(pebble);
    let mut lb = cluster.balancer("lb", &settings);
    lb.wait_ready();
    eventually("the same certificate", || shown().as_ref() == Some(&first));
    lb.wait_no_problem();
    let events = lb.json("/v1/events").to_string();
    assert_eq!(events.matches("shop.test has a new certificate").count(), 1, "only the order is news: {events}");
    assert!(events.find("has a new certificate") < events.find("has started again"), "{events}");
    lb.end();
    cluster.env.extend(node::wrong_clock(46 * 86_400));
    let lb = cluster.balancer("lb", &settings);
    // Match only these fragments: the reason that follows them changes while the balancer starts.
    lb.wait_problem(&["the certificate of shop.test expired on", "and could not be renewed"]);
    eventually("the log has the problem", || lb.log().contains("WARN the certificate of shop.test expired on"));
    eventually("an expired certificate is better than none", || shown().as_ref() == Some(&first));
}

#[test]
#[ignore = "needs pebble"]
fn new_authority_replaces_the_certificate() {
    let (mut cluster, staging) = cluster(&["shop.test".to_owned()], &[]);
    let mut lb = cluster.balancer("lb", &settings(&staging));
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    wait_held(&lb, 1);
    eventually("the certificate is stored", || cluster.path("clusters/default/certificates/lb.json").exists());
    let https = SocketAddr::from((cluster.ip, 443));
    let shown = || Some(leaf(&connect(https, &any_client(), Some("shop.test")).ok()?));
    let first = shown().unwrap();
    lb.end();
    drop(staging);
    let real = Pebble::start(cluster.ip, &[]);
    cluster.env = vec![("SSL_CERT_FILE".to_owned(), real.trusted().display().to_string())];
    let lb = cluster.balancer("lb", &settings(&real));
    let replaced = || shown().filter(|leaf| *leaf != first && dns_names(leaf) == ["shop.test"]);
    poll_slowly(limit(1), "a certificate of the new CA", || lb.log(), replaced);
    lb.wait_no_problem();
    assert_eq!(real.log().matches("Issued certificate serial").count(), 1, "{}", real.log());
}

#[test]
#[ignore = "needs pebble"]
fn status_says_why_a_name_has_no_certificate() {
    let names = ["shop.test".to_owned()];
    let (cluster, pebble) = cluster(&names, &[]);
    let [a, b, c, _] = cluster.ip.octets();
    let (other, dead) = (Ipv4Addr::new(a, b, c, 255), "fd00::dead");
    web_server(other, 80, |_| "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_owned());
    write_hosts(&names, &[other]);
    let lb = cluster.balancer("lb", &settings(&pebble));
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    let sentence = format!("shop.test points to {other}, which is not a balancer of this cluster");
    wait_reason(&lb, &sentence);
    assert!(!pebble.log().contains("POST"), "the CA was not contacted: {}", pebble.log());
    write_hosts(&names, &[cluster.ip.to_string().as_str(), dead]);
    wait_held(&lb, 1);
    lb.wait_problem(&[&format!("{dead} is in the DNS of shop.test but does not respond on port 80")]);
    let below = "scrimp-check.below.test".to_owned();
    write_hosts(&[names[0].clone(), below], &[cluster.ip]);
    let _other = cluster.backend("two", &[&format!("any:{},domain=*.below.test", origin.port())]);
    lb.wait_json("/v1/status", "the CA cannot check wildcards", |status| {
        let reason = status["certificates"][1]["missing_reason"].as_str();
        reason.is_some_and(|reason| reason.contains("the CA does not offer dns-persist-01"))
    });
    lb.wait_no_problem();
    let odd = "my_shop.test".to_owned();
    write_hosts(&[names[0].clone(), odd], &[cluster.ip]);
    let _odd = cluster.backend("three", &[&format!("odd:{},domain=my_shop.test", origin.port())]);
    lb.wait_problem(&["my_shop.test has no certificate: CAs issue none for a name with an underscore"]);
}

#[test]
#[ignore = "needs pebble"]
fn record_in_the_dns_brings_a_certificate_for_a_wildcard() {
    let mut cluster = Cluster::new();
    let pebble = Pebble::start_newer(cluster.ip);
    use_dns_server(cluster.ip);
    cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];
    let lb = cluster.balancer("lb", &settings(&pebble));
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=*.shop.test", origin.port())]);
    wait_reason(&lb, "set the TXT record _validation-persist.shop.test to pebble.letsencrypt.org;accounturi=https://");
    lb.wait_no_problem();
    assert_eq!(http_get((cluster.ip, 80).into(), "a.shop.test", "/").unwrap().0, 200);
    assert!(!pebble.log().contains("Pulled a task"), "the CA has looked for the record: {}", pebble.log());
    let status = lb.json("/v1/status");
    let record =
        status["certificates"][0]["missing_reason"].as_str().unwrap().strip_prefix("set the TXT record ").unwrap();
    let (name, value) = record.split_once(" to ").unwrap();
    pebble.add_text(name, value);
    wait_held(&lb, 1);
    let shown = || leaf(&connect((cluster.ip, 443).into(), &any_client(), Some("a.shop.test")).unwrap());
    eventually("the certificate is used", || dns_names(&shown()) == ["*.shop.test"]);
    let status = |host| http_get((cluster.ip, 80).into(), host, "/").map_or(0, |answer| answer.0);
    eventually("port 80 redirects", || status("a.shop.test") == 301);
    assert_eq!(status("b.a.shop.test"), 200, "the certificate does not cover it");
    lb.wait_no_problem();
}

/// Starts a server that responds to each request. It runs until the test program exits.
fn web_server(ip: Ipv4Addr, port: u16, answer: impl Fn(&str) -> String + Send + 'static) {
    let listener = TcpListener::bind((ip, port)).unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            if let Ok(head) = read_head(&mut stream) {
                let _ = stream.write_all(answer(&String::from_utf8_lossy(&head)).as_bytes());
            }
        }
    });
}

#[test]
#[ignore = "needs pebble"]
fn proxy_in_front_may_send_the_challenge_to_https() {
    let names = ["shop.test".to_owned()];
    let (cluster, pebble) = cluster(&names, &[]);
    let [a, b, c, _] = cluster.ip.octets();
    let front = Ipv4Addr::new(a, b, c, 255);
    web_server(front, 80, |head| {
        let path = head.split(' ').nth(1).unwrap_or("/");
        format!("HTTP/1.1 301 Moved\r\nlocation: https://shop.test{path}\r\ncontent-length: 0\r\n\r\n")
    });
    write_hosts(&names, &[front]);
    pebble.resolve("shop.test", &[front]);
    let lb = cluster.balancer("lb", &settings(&pebble));
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    wait_reason(&lb, "redirects ACME challenges away from the balancers (status 301)");
    forward((front, 443).into(), (cluster.ip, 443).into());
    wait_held(&lb, 1);
}

/// Waits until the status says why the first name has no certificate.
fn wait_reason(lb: &Node, sentence: &str) {
    lb.wait_json("/v1/status", sentence, |status| {
        status["certificates"][0]["missing_reason"].as_str().is_some_and(|reason| reason.contains(sentence))
    });
}

/// Two balancers behind a firewall that blocks the CA's requests to port 80. The balancers' own requests to
/// `shop.test` go to another address, and do not cross it.
struct Firewalled {
    /// The balancer that orders the certificate.
    owner: Node,
    other: Node,
    _backend: Node,
    _origin: Origin,
    pebble: Pebble,
    _cluster: Cluster,
}

impl Firewalled {
    /// Starts the cluster, and waits until its first order has failed.
    fn start() -> Self {
        const PUBLIC: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 2);

        let (cluster, pebble) = cluster(&[], &[]);
        write_hosts(&["shop.test"], &["127.0.1.1"]);
        pebble.resolve("shop.test", &[PUBLIC]);
        nft("add table ip firewall");
        nft("add chain ip firewall input { type filter hook input priority 0; }");
        nft(&format!("add rule ip firewall input ip daddr {PUBLIC} tcp dport 80 reject with tcp reset"));

        let mut balancers = [1, 2].map(|host| {
            let config = format!("[lb]\nbind = [\"127.0.1.{host}\"]\n{}", settings(&pebble));
            cluster.start("lb", &format!("lb-{host}"), &config, &[])
        });
        balancers.iter().for_each(|lb| lb.wait_alive(&["lb-1", "lb-2"]));
        let origin = Origin::http_line("origin");
        let backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);

        balancers.iter().for_each(|lb| wait_reason(lb, "run `scrimp reload`, or wait for the next attempt at 20"));
        balancers.sort_by_cached_key(failed_orders);
        let [other, owner] = balancers;
        Self { owner, other, _backend: backend, _origin: origin, pebble, _cluster: cluster }
    }
}

fn nft(command: &str) {
    let status = support::require::command("nft").arg(command).status().unwrap();
    assert!(status.success(), "nft {command}");
}

fn failed_orders(lb: &Node) -> usize {
    lb.log().matches("shop.test gets no certificate now").count()
}

#[test]
#[ignore = "needs pebble and nftables"]
fn reload_gets_the_certificate_after_the_firewall_is_opened() {
    let site = Firewalled::start();
    site.owner.expect("reload", 0, &[]);
    eventually("the second order fails", || failed_orders(&site.owner) >= 2);
    site.owner.wait_problem(&["shop.test has no certificate: the CA says", "run `scrimp reload`"]);

    // The backoff is now 10 min. Reload the balancer that does not order the name.
    nft("delete table ip firewall");
    let start = Instant::now();
    site.other.expect("reload", 0, &[]);
    wait_held(&site.other, 1);
    promise::time("from the reload to the certificate", start.elapsed(), Duration::from_secs(10));
}

#[test]
#[ignore = "needs pebble and nftables"]
fn loop_of_reloads_causes_five_failed_orders() {
    let site = Firewalled::start();
    let reload_both = || [&site.owner, &site.other].iter().for_each(|lb| lb.expect("reload", 0, &[]));

    let is_limited = || {
        reload_both();
        site.owner.problems().contains("the CA's limit forbids an earlier one").then_some(())
    };
    poll_slowly(limit(1), "the limit is reached", || site.owner.log(), is_limited);
    (0..10).for_each(|_| reload_both());

    // The other balancer takes the name over, and must count the failures of the first.
    let Firewalled { mut owner, other, .. } = site;
    owner.end();
    wait_reason(&other, "five orders have failed within an hour");
    (0..10).for_each(|_| other.expect("reload", 0, &[]));
    assert_eq!(site.pebble.log().matches("Added order").count(), 5);
}

#[test]
#[ignore = "needs pebble"]
fn log_has_the_whole_link_that_ends_a_pause() {
    let (cluster, pebble) = cluster(&["shop.test".to_owned()], &[]);
    let faulty = Faulty::start(&pebble);
    let link = format!("https://ca.test/sfe/v1/unpause?jwt={}.end", "aB-_".repeat(600));
    *faulty.unpause_link.lock().unwrap() = Some(link.clone());

    let settings = format!("[lb.acme]\nmode = \"on\"\nauthority = \"https://{}/dir\"\n", faulty.address);
    let lb = cluster.balancer("lb", &settings);
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    eventually("the log has the link", || lb.log().contains(&format!("visit {link}\"")));
    lb.wait_problem(&["the CA says: \"This account", "the whole message is in the log", "run `scrimp reload`"]);

    *faulty.unpause_link.lock().unwrap() = None;
    lb.expect("reload", 0, &[]);
    wait_held(&lb, 1);
}

/// Forwards connections until the test program exits.
fn forward(from: SocketAddr, to: SocketAddr) {
    let listener = TcpListener::bind(from).unwrap();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(to) else { continue };
            for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
}

#[test]
#[ignore = "needs pebble"]
fn name_is_checked_over_tls_if_port_80_is_closed() {
    let names = ["shop.test".to_owned()];
    let (cluster, pebble) = cluster(&names, &[]);
    let [a, b, c, _] = cluster.ip.octets();
    // The router in front forwards nothing at first, and later only port 443.
    let front = Ipv4Addr::new(a, b, c, 255);
    write_hosts(&names, &[front]);
    pebble.resolve("shop.test", &[front]);
    let lb = cluster.balancer("lb", &settings(&pebble));
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    wait_reason(&lb, "which responds neither on port 80");
    forward((front, 443).into(), (cluster.ip, 443).into());
    wait_held(&lb, 1);
}

#[test]
#[ignore = "needs pebble"]
fn port_80_redirects_only_while_port_443_is_open() {
    let names = ["shop.test".to_owned()];
    let (cluster, pebble) = cluster(&names, &[]);
    let [a, b, c, _] = cluster.ip.octets();
    // The router in front forwards only port 80.
    let front = Ipv4Addr::new(a, b, c, 255);
    forward((front, 80).into(), (cluster.ip, 80).into());
    write_hosts(&names, &[front]);
    pebble.resolve("shop.test", &[front]);
    let lb = cluster.balancer("lb", &settings(&pebble));
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    wait_held(&lb, 1);
    lb.wait_problem(&[&format!("{front} does not respond on port 443"), "open the port, or remove the address"]);
    let status = || http_get((front, 80).into(), "shop.test", "/").map_or(0, |(status, _)| status);
    assert_eq!(status(), 200);
    let explain = || lb.json("/v1/explain?url=http://shop.test/")["summary"].to_string();
    assert!(explain().contains("is served by web"), "{}", explain());
    forward((front, 443).into(), (cluster.ip, 443).into());
    eventually("port 80 redirects", || status() == 301);
    assert!(explain().contains("clients are sent to https://shop.test/"), "{}", explain());
    lb.wait_no_problem();
}

#[test]
#[ignore = "needs pebble"]
fn public_addresses_get_certificates() {
    let mut lab = Lab::new(&["outside", "lb", "web"], false);
    let IpAddr::V4(ip) = lab.address("lb") else { panic!("IPv4 is expected") };
    for (host, address) in [("outside", "fd77::1"), ("lb", "fd77::2")] {
        lab.ip(host, &format!("address add {address}/64 dev eth0 nodad\n"));
    }
    let ipv6: IpAddr = "fd77::2".parse().unwrap();
    let pebble = lab.inside("lb", || Pebble::start(ip, &[]));
    write_hosts(&["shop.test"], &[ip]);
    lab.cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];
    let settings =
        format!("[lb]\npublic-addresses = ['{ip}', '{ipv6}']\n[lb.acme]\nauthority = {:?}\n", pebble.directory());
    lab.start_with("lb", "lb", &settings, &[]);
    lab.start_backend("web", &["web,domain=shop.test", "any"], &[]);
    wait_held(lab.node("lb"), 3);
    let get = |host: &str| lab.inside("outside", || http_get((ip, 80).into(), host, "/").map_or(0, |answer| answer.0));
    eventually("port 80 redirects", || get("shop.test") == 301);
    assert_eq!(get(&ip.to_string()), 200, "clients of the address are not redirected");
    for address in [ip.into(), ipv6] {
        let shown = || lab.inside("outside", || leaf(&connect((address, 443).into(), &any_client(), None).unwrap()));
        eventually("the certificate of the address is served", || is_for_address(&shown(), address));
    }
}

/// Checks that a site gets its certificate and stays on HTTP while port 443 is taken, and moves to HTTPS after `free`.
fn check_taken_port_443(cluster: &Cluster, settings: &str, ip: Ipv4Addr, free: impl FnOnce(&Node)) {
    write_hosts(&["shop.test"], &[ip]);
    let lb = cluster.balancer("lb", settings);
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    lb.wait_problem(&["port 443", "lb.acme.mode = \"off\""]);
    wait_held(&lb, 1);
    lb.wait_json("/v1/status", "the TLS check fails", |status| status["certificates"][0]["no_redirect"].is_string());
    let status = |host| http_get((ip, 80).into(), host, "/").map_or(0, |(status, _)| status);
    assert_eq!(status("shop.test"), 200);
    let _later = cluster.backend("two", &[&format!("blog:{},domain=blog.test", origin.port())]);
    eventually("a new site is served", || status("blog.test") == 200);
    free(&lb);
    let redirects = || (status("shop.test") == 301).then_some(());
    eventually_within(Duration::from_secs(60), "port 80 redirects", || lb.log(), redirects);
    let shown = leaf(&connect((ip, 443).into(), &any_client(), Some("shop.test")).unwrap());
    assert_eq!(dns_names(&shown), ["shop.test"]);
    lb.wait_no_problem();
}

/// Listens on port 443 and closes each connection. The returned function frees the port.
fn take_port_443(ip: Ipv4Addr) -> impl FnOnce(&Node) {
    // Retry, because the balancer's `nginx -t` opens the port for a moment.
    let bind = || TcpListener::bind((ip, 443)).ok();
    let listener = eventually_within(Duration::from_secs(10), "port 443 is free", String::new, bind);
    let copy = listener.try_clone().unwrap();
    thread::spawn(move || copy.incoming().map_while(Result::ok).for_each(drop));
    move |_| rustix::net::shutdown(&listener, rustix::net::Shutdown::Both).unwrap()
}

#[test]
#[ignore = "needs pebble"]
fn taken_port_443_keeps_a_site_on_http() {
    let (cluster, pebble) = cluster(&[], &[]);
    check_taken_port_443(&cluster, &settings(&pebble), cluster.ip, take_port_443(cluster.ip));
}

/// Returns the settings of a balancer that writes the file of `config`.
fn generating(pebble: &Pebble, template: &str, config: &scrimp_generate::Config) -> String {
    support::site::generate_mode(template, config, &settings(pebble))
}

#[test]
#[ignore = "needs pebble and nginx"]
fn taken_port_443_keeps_a_site_on_http_behind_nginx() {
    let ((cluster, pebble), nginx) = (cluster(&[], &[]), Nginx::start());
    let settings = generating(&pebble, "nginx", &nginx.config(TemplateSource::Nginx));
    check_taken_port_443(&cluster, &settings, cluster.ip, take_port_443(cluster.ip));
}

#[test]
#[ignore = "needs pebble and nginx"]
fn own_server_of_nginx_keeps_its_name_on_port_443() {
    let ((cluster, pebble), mut nginx) = (cluster(&[], &[]), Nginx::prepare());
    let (config, authority) = (nginx.config(TemplateSource::Nginx), Authority::new());
    let (own, files) = (config.target.with_file_name("z-own.conf"), authority.site("own", &["shop.test"]).files);
    let tls = format!("ssl_certificate {:?}; ssl_certificate_key {:?};", files.chain, files.key);
    std::fs::write(&own, format!("server {{ listen 443 ssl; server_name shop.test; {tls} return 401; }}")).unwrap();
    nginx.launch();
    check_taken_port_443(&cluster, &generating(&pebble, "nginx", &config), cluster.ip, |lb| {
        assert!(!std::fs::read_to_string(&config.target).unwrap().contains("listen 443"));
        std::fs::remove_file(&own).unwrap();
        lb.signal(Signal::HUP);
    });
}

#[test]
#[ignore = "needs pebble and nginx"]
fn claim_of_a_taken_port_443_does_not_stop_the_file() {
    let ((cluster, pebble), nginx) = (cluster(&[], &[]), Nginx::start());
    let (_free, origin) = (take_port_443(cluster.ip), Origin::http_line("origin"));
    let lb = cluster.balancer("lb", &generating(&pebble, "nginx", &nginx.config(TemplateSource::Nginx)));
    let claim = format!("bad:{},domain=bad.test,listen=443", origin.port());
    let _bad = cluster.invited_backend("bad", &["bad.test"], &[&claim]);
    write_hosts(&["shop.test"], &[cluster.ip]);
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    lb.wait_problem(&["port 443 is not served for bad"]);
    eventually("the site is served", || matches!(http_get((cluster.ip, 80).into(), "shop.test", "/"), Ok((200, _))));
}

#[test]
#[ignore = "needs pebble and nginx"]
fn port_443_that_is_taken_while_nginx_is_stopped_leaves_the_file() {
    let ((cluster, pebble), mut nginx) = (cluster(&["shop.test".to_owned()], &[]), Nginx::start());
    let (config, origin) = (nginx.config(TemplateSource::Nginx), Origin::http_line("origin"));
    let lb = cluster.balancer("lb", &generating(&pebble, "nginx", &config));
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    let has_443 = || std::fs::read_to_string(&config.target).is_ok_and(|text| text.contains("listen 443"));
    eventually("the file has port 443", has_443);
    wait_held(&lb, 1);
    nginx.stop();
    let _free = take_port_443(cluster.ip);
    eventually_within(Duration::from_secs(60), "port 443 is left out", || lb.log(), || (!has_443()).then_some(()));
    nginx.launch();
    eventually("port 80 answers", || http_get((cluster.ip, 80).into(), "shop.test", "/").is_ok());
}

#[test]
#[ignore = "needs nginx"]
fn taken_port_443_is_named_for_certificate_files_behind_nginx() {
    support::require::sandbox();
    let (cluster, nginx, authority) = (Cluster::new(), Nginx::start(), Authority::new());
    let (_free, origin) = (take_port_443(cluster.ip), Origin::http_line("origin"));
    let files = support::tls::setting(&authority.site("shop", &["shop.test"]).files);
    let config = nginx.config(TemplateSource::Nginx);
    let lb = cluster.balancer("lb", &support::site::generate_mode("nginx", &config, &files));
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    lb.wait_problem(&["What to do: see its error log", "which program has port 443"]);
}

#[test]
#[ignore = "needs pebble and haproxy"]
fn own_frontend_on_port_443_keeps_a_site_on_http_behind_haproxy() {
    let ((cluster, pebble), mut haproxy) = (cluster(&[], &[]), Haproxy::prepare());
    let main = haproxy.path("haproxy.cfg");
    let without = std::fs::read_to_string(&main).unwrap();
    let frontend = "frontend mine\n    mode http\n    timeout client 1s\n    bind :443\n";
    std::fs::write(&main, format!("{without}{frontend}")).unwrap();
    haproxy.launch();
    check_taken_port_443(&cluster, &generating(&pebble, "haproxy", &haproxy.config()), cluster.ip, |lb| {
        std::fs::write(&main, without).unwrap();
        lb.signal(Signal::HUP);
    });
}

#[test]
#[ignore = "needs pebble"]
fn certificates_are_issued_and_renewed_in_spite_of_faults() {
    let names: Vec<String> = (0..short_or_full(2, 20)).map(|number| format!("site{number}.test")).collect();
    // Half of all nonces are refused, and validations are late.
    let delay = short_or_full(2, 5).to_string();
    let faults =
        [("PEBBLE_WFE_NONCEREJECT", "50"), ("PEBBLE_VA_NOSLEEP", "0"), ("PEBBLE_VA_SLEEPTIME", delay.as_str())];
    let (cluster, pebble) = cluster(&names, &faults);
    let faulty = Faulty::start(&pebble);
    let settings = format!("[lb.acme]\nmode = \"on\"\nauthority = \"https://{}/dir\"\n", faulty.address);
    let lb = cluster.balancer("lb", &settings);
    let origin = Origin::http_line("origin");
    let domains = names.iter().map(|name| format!(",domain={name}")).collect::<String>();
    let _backend = cluster.backend("one", &[&format!("web:{}{domains}", origin.port())]);
    let issued = || lb.metric("scrimp_certificate_orders_total{result=\"issued\"}");
    let log = || format!("{}\n{:#?}", lb.log(), faulty.requests.lock().unwrap());
    let all = 2 * names.len();
    poll_slowly(Duration::from_secs(120), "the renewals", log, || issued().filter(|issued| *issued == all as f64));
    assert_eq!(lb.metric("scrimp_certificate_orders_total{result=\"failed\"}"), Some(0.0));
    assert!(faulty.renewals.load(Ordering::Relaxed) >= names.len(), "the next try is not called a renewal");
    // Let's Encrypt allows 300 orders in 3 hours, 10 accounts, and 5 certificates a week for each name.
    let (orders, requests) = (pebble.log().matches("Added order").count(), faulty.requests.lock().unwrap().len());
    println!("{requests} requests and {orders} orders for {all} certificates");
    assert!(orders <= 2 * all, "{orders} orders");
    assert_eq!(pebble.log().matches("Issued certificate serial").count(), all, "{}", pebble.log());
    assert!(pebble.log().contains("There are now 1 accounts") && !pebble.log().contains("There are now 2 accounts"));
}

#[test]
#[ignore = "needs pebble"]
fn certificates_take_little_memory() {
    let count = short_or_full(20, 200);
    let names: Vec<String> = (0..count).map(|number| format!("site{number}.test")).collect();
    let (cluster, pebble) = cluster(&names, &[]);
    let settings = settings(&pebble);
    let mut lb = cluster.balancer("lb", &settings);
    let origin = Origin::http_line("origin");
    let domains = names.iter().map(|name| format!(",domain={name}")).collect::<String>();
    let start = Instant::now();
    let _backend = cluster.backend("one", &[&format!("web:{}{domains}", origin.port())]);
    wait_held(&lb, count);
    println!("{count} names at one balancer after {:.2?}", start.elapsed());
    eventually("the certificates are stored", || cluster.path("clusters/default/certificates/lb.json").exists());
    // Compare balancers that have just started: one reads all certificates, and the other one gets none by itself.
    let [(data_without, resident_without), (data, resident)] = ["off", "on"].map(|mode| {
        lb.end();
        lb = cluster.balancer("lb", &settings.replace("\"on\"", &format!("{mode:?}")));
        lb.wait_ready();
        lb.wait_ready_backends("web", 1);
        if mode == "on" {
            wait_held(&lb, count);
        }
        // Wait for the threads that have resolved names: they exit after 10 s.
        thread::sleep(Duration::from_secs(short_or_full(0, 15)));
        (lb.anonymous_kib(), lb.resident_kib())
    });

    let more_data = data.abs_diff(data_without) as f64;
    promise::at_most(&format!("the data of {count} certificates"), more_data, 6.0 * 1024.0, "KiB");

    // This adds the pages of the binary that ACME maps. With 200 certificates, it measures 7.8 to 10.5 MiB.
    let more_memory = resident.abs_diff(resident_without) as f64;
    promise::at_most(&format!("all memory of {count} certificates"), more_memory, 12.0 * 1024.0, "KiB");
}

#[test]
#[ignore = "needs namespaces and nftables"]
fn private_cluster_contacts_nobody() {
    let mut lab = Lab::new(&["outside", "lb", "web"], false);
    // All packets to other networks arrive at `outside`, which takes them as its own.
    let [outside, lb] = ["outside", "lb"].map(|host| lab.address(host));
    lab.ip("lb", &format!("route add default via {outside}\n"));
    lab.ip("outside", "route add local 0.0.0.0/0 dev lo\n");
    lab.filter("outside", &[format!("ip saddr {lb} counter")]);
    let IpAddr::V4(private) = lb else { panic!("{lb}") };
    write_hosts(&["shop.de"], &[private]);
    lab.start_with("lb", "lb", "[lb.acme]\nmode = \"auto\"\n", &[]);
    lab.start_backend("web", &["web,domain=shop.de,domain=wiki.internal,domain=example.com"], &[]);
    let status = lab.node("lb").wait_json("/v1/status", "the name leads to a private address", |status| {
        let reason = status["certificates"][0]["missing_reason"].as_str();
        reason.is_some_and(|reason| reason.contains("which is not reachable from the internet"))
    });
    assert_eq!(status["certificates"].as_array().unwrap().len(), 2, "{status:#}");
    let left_out = serde_json::json!(["example.com", "wiki.internal"]);
    assert_eq!(status["certificates"][1]["names"], left_out, "the other names are not public: {status:#}");
    lab.node("lb").wait_no_problem();
    assert_eq!(lab.filtered("outside"), 0, "the balancer has contacted somebody");
    lab.inside("lb", || drop(TcpStream::connect("203.0.114.7:80")));
    assert!(lab.filtered("outside") > 0, "the counter does not see the packets of this machine");
}

#[test]
#[ignore = "needs pebble"]
fn new_cluster_key_moves_the_account_and_replaces_the_certificates() {
    // This CA requires an external account binding.
    let (mut cluster, key) = (Cluster::new(), "c2NyaW1wIHNjcmltcCBzY3JpbXAgc2NyaW1w");
    let binding = serde_json::json!({
        "externalAccountBindingRequired": true, "externalAccountMACKeys": { "customer-1": key },
    });
    let pebble = Pebble::start_with(cluster.ip, &[], &binding);
    write_hosts(&["shop.test"], &[cluster.ip]);
    cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];
    let file = cluster.path("eab");
    std::fs::write(&file, format!("customer-1\n{key}\n")).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let lb = cluster.balancer("lb", &format!("{}eab = {file:?}\n", settings(&pebble)));
    let origin = Origin::http_line("origin");
    let _backend = cluster.backend("one", &[&format!("web:{},domain=shop.test", origin.port())]);
    wait_held(&lb, 1);
    let shown = || leaf(&connect((cluster.ip, 443).into(), &any_client(), Some("shop.test")).unwrap());
    let (first, old) = (shown(), std::fs::read_to_string(&cluster.key).unwrap());
    std::fs::write(&cluster.key, format!("{}\n{old}", support::keygen())).unwrap();
    let (status, _) = run(&["reload", "--admin", &format!("unix:{}", lb.socket.display())]);
    assert!(status.success());
    eventually("a certificate with the new key", || shown() != first);
    lb.wait_no_problem();
    assert!(lb.log().contains("the account at the CA has the new key"), "{}", lb.log());
    let log = pebble.log();
    assert!(log.contains("There are now 1 accounts") && !log.contains("There are now 2 accounts"), "{log}");
}

#[test]
#[ignore = "needs pebble and nginx"]
fn nginx_answers_the_authority_and_serves_the_certificate() {
    let mut lab = Lab::new(&["outside", "lb", "web"], false);
    let IpAddr::V4(ip) = lab.address("lb") else { panic!("IPv4 is expected") };
    let pebble = lab.inside("lb", || Pebble::start(ip, &[]));
    write_hosts(&["shop.test"], &[ip]);
    lab.cluster.env = vec![("SSL_CERT_FILE".to_owned(), pebble.trusted().display().to_string())];
    let nginx = lab.inside("lb", Nginx::start);
    let commands = nginx.config(TemplateSource::Nginx);
    // The user's own site shares the port.
    std::fs::write(commands.target.with_file_name("blog.conf"), "server { listen 443; }\n").unwrap();
    let generate = format!(
        "[lb]\nmode = \"generate\"\n[lb.generate]\ntemplate = \"nginx\"\ntarget = {:?}\ncheck = {:?}\nreload = {:?}\n",
        commands.target,
        commands.check.unwrap(),
        commands.reload.unwrap()
    );
    let config = generate + &format!("[lb.acme]\nauthority = {:?}\n", pebble.directory());
    lab.start_with("lb", "lb", &config, &[]);
    lab.start_backend("web", &["web,domain=shop.test"], &[]);
    wait_held(lab.node("lb"), 1);
    let shown =
        || lab.inside("outside", || Some(leaf(&connect((ip, 443).into(), &any_client(), Some("shop.test")).ok()?)));
    eventually("nginx has the certificate", || shown().is_some_and(|leaf| dns_names(&leaf) == ["shop.test"]));
    let status = || lab.inside("outside", || http_get((ip, 80).into(), "shop.test", "/").map_or(0, |answer| answer.0));
    eventually("port 80 redirects", || status() == 301);
    lab.node("lb").wait_no_problem();
}
