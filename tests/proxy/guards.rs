//! Rate limits and passwords: the keys `rate`, `burst` and `users`.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use scrimp_model::app::{AppSettings, Rule};
use support::http_proxy::HttpProxy;
use support::{Message, Node, Origin, PATIENCE, Wire, frames, http_app, promise, short_or_full, until};

/// The password is `first:ä`.
const ANN: &str = "ann:$2b$04$dqvmEtmX9bIgf.0mQ7hyMOeuw1.x2LYCLdas7lX99bhu8prMWZVZ2";
/// The password is `second`.
const ANN_LATER: &str = "ann:$2b$04$zlU2f8s3A7mJZB172QzsW.MWei.AQlhaeFHZcDZO/LAi0Y5mDycuC";
/// The password is `slow`, with the usual cost of 10.
const BOB: &str = "bob:$2b$10$KsUSuk0DpcXZM2arwY55He7Vkw4ObBCyl1fw1lAutk3o89PTnFGmK";

/// The address 127.0.0.`TRUSTED` is a trusted proxy.
const TRUSTED: u8 = 250;

/// A proxy with two workers, and an application that echoes each request in its response.
struct GuardedProxy {
    proxy: HttpProxy,
    origin: Origin,
}

impl GuardedProxy {
    fn new(change: impl FnOnce(&mut AppSettings)) -> Self {
        let origin = Origin::mirror();
        let proxy = HttpProxy::with(&[origin.address], |config| {
            config.workers = 2;
            config.trusted_proxies = vec![format!("127.0.0.{TRUSTED}/32").parse().unwrap()];
        });
        let site = Self { proxy, origin };
        site.set(change);
        site
    }

    /// Replaces the settings of the application, and waits until the proxy has them.
    fn set(&self, change: impl FnOnce(&mut AppSettings)) {
        static VERSION: AtomicUsize = AtomicUsize::new(0);
        let host = format!("v{}.example", VERSION.fetch_add(1, SeqCst));
        let mut app = http_app("web", self.proxy.port, self.origin.address, &[], "/");
        change(app.settings_mut());
        app.normalize();
        // A second application, whose redirect shows that these pools are in use.
        let mut marker = http_app("marker", self.proxy.port, self.origin.address, &[&host], "/");
        let redirect = Some("https://b.example/".parse().unwrap());
        marker.settings_mut().rules.push(Rule { redirect, ..rule("/version") });
        self.proxy.publish(&[Node::new(1, vec![marker, app])]);
        until("the settings are in use", || self.proxy.get_from(&host, "/version").status() == 301);
    }

    fn connect(&self, client: u8) -> Wire {
        let stream = self.proxy.connect_from(client, self.proxy.port);
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        Wire::new(stream)
    }

    fn get(&self, client: u8, path: &str, headers: &str) -> Message {
        get(&mut self.connect(client), path, headers)
    }
}

fn get(wire: &mut Wire, path: &str, headers: &str) -> Message {
    wire.send(format!("GET {path} HTTP/1.1\r\nhost: a.example\r\n{headers}\r\n"));
    wire.response()
}

fn rule(path: &str) -> Rule {
    Rule::new(path.parse().unwrap())
}

fn basic(credentials: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(credentials))
}

fn login(credentials: &str) -> String {
    format!("Authorization: {}\r\n", basic(credentials))
}

/// Returns the setting `users` for `/admin`.
fn admin(users: &str) -> impl FnOnce(&mut AppSettings) {
    move |settings| settings.rules.push(Rule { users: Some(users.parse().unwrap()), ..rule("/admin") })
}

/// Returns the headers about the user's identity from a request that the application has echoed.
fn identity(mirrored: &str) -> Vec<&str> {
    mirrored.lines().filter(|line| line.contains("user") || line.starts_with("authorization")).collect()
}

fn retry_after(answer: &Message) -> u64 {
    assert_eq!(answer.status(), 429);
    answer.field("retry-after").unwrap().parse().unwrap()
}

#[test]
fn client_gets_its_rate_over_many_connections_and_workers() {
    let site = GuardedProxy::new(|settings| settings.root.rate = Some("100/s".parse().unwrap()));
    let seconds: usize = short_or_full(2, 10);
    let (wanted, admitted, began) = (100 + 100 * seconds, AtomicUsize::new(0), Instant::now());
    let is_running = || admitted.load(SeqCst) < wanted && began.elapsed() < 2 * PATIENCE;
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut wire = site.connect(2);
                while is_running() {
                    let answer = get(&mut wire, "/", "");
                    if answer.status() == 200 {
                        admitted.fetch_add(1, SeqCst);
                    } else {
                        assert_eq!(retry_after(&answer), 1);
                        thread::sleep(Duration::from_millis(20));
                    }
                }
            });
        }
        while is_running() {
            assert_eq!(site.get(3, "/", "").status(), 200, "another client");
            thread::sleep(Duration::from_millis(50));
        }
    });
    let (took, least) = (began.elapsed(), Duration::from_secs(seconds as u64));
    assert!(admitted.load(SeqCst) >= wanted && took >= least, "{admitted:?} requests in {took:?}");
    promise::time("the burst and the requests at 100/s", took, least.mul_f64(1.1));
}

#[test]
fn rate_counts_by_rule_and_original_client() {
    let site = GuardedProxy::new(|settings| {
        (settings.root.rate, settings.root.burst) = (Some("1/h".parse().unwrap()), 2.try_into().ok());
        settings.rules.push(Rule { rate: Some("off".parse().unwrap()), ..rule("/free") });
        settings.rules.push(Rule { rate: Some("1/h".parse().unwrap()), ..rule("/login") });
    });
    for (client, forwarded, path, status) in [
        (2, "10.0.0.1", "/", 200),
        (2, "10.0.0.2", "/a", 200),
        (2, "10.0.0.3", "/b", 429),
        (2, "10.0.0.3", "/free", 200),
        (2, "10.0.0.3", "/login", 200),
        (2, "10.0.0.3", "/LOGIN/a", 429),
        (TRUSTED, "10.0.0.1", "/login", 200),
        (TRUSTED, "10.0.0.9, 10.0.0.1", "/login", 429),
        (TRUSTED, "2001:db8::1", "/login", 200),
        (TRUSTED, "2001:db8::2", "/login", 429),
        (TRUSTED, "2001:db8:0:1::1", "/login", 200),
    ] {
        let answer = site.get(client, path, &format!("x-forwarded-for: {forwarded}\r\n"));
        assert_eq!(answer.status(), status, "{client} {forwarded} {path}");
        assert!(status == 200 || (3000..=3600).contains(&retry_after(&answer)), "{answer:?}");
    }

    // The proxy routes an upload twice, but must count it only once against the rate limit.
    let mut wire = begin_upload(&site, 4, "/login", "");
    assert_eq!(finish_upload(&mut wire).status(), 200);
    let mut client = site.proxy.http2_client();
    assert_eq!([1, 3].map(|stream| client.ask(stream, "/login").status), [200, 429]);
}

/// Sends the head of an upload, and waits until the proxy asks for the body.
fn begin_upload(site: &GuardedProxy, client: u8, path: &str, headers: &str) -> Wire {
    let mut wire = site.connect(client);
    wire.send(format!(
        "PUT {path} HTTP/1.1\r\nhost: a.example\r\nexpect: 100-continue\r\ncontent-length: 2\r\n{headers}\r\n"
    ));
    assert_eq!(wire.response().status(), 100);
    wire
}

fn finish_upload(wire: &mut Wire) -> Message {
    wire.send("ab");
    wire.response()
}

#[test]
fn application_gets_the_verified_name_and_no_password() {
    let site = GuardedProxy::new(admin(ANN));
    let forged = "X-Forwarded-User: root\r\nX_Forwarded_User: root\r\nx-forwarded-user: root\r\n";
    for client in [2, TRUSTED] {
        let answer = site.get(client, "/admin", &(login("ann:first:ä") + forged));
        assert_eq!((answer.status(), identity(answer.text())), (200, vec!["x-forwarded-user: ann"]));
        let answer = site.get(client, "/open", &format!("authorization: Bearer x\r\n{forged}"));
        assert_eq!((answer.status(), identity(answer.text())), (200, vec!["authorization: Bearer x"]));
    }
    let twice = login("ann:first:ä") + "authorization: Bearer x\r\n";
    let bearer = login("ann:first:ä").replace("Basic", "Bearer");
    let broken = "authorization: Basic !\r\n".to_owned();
    for headers in [String::new(), login("ann:"), login("ann"), login("eve:first:ä"), twice, bearer, broken] {
        let answer = site.get(3, "/admin", &headers);
        assert_eq!(answer.status(), 401, "{headers}");
        assert!(answer.field("www-authenticate").unwrap().starts_with("Basic realm="));
    }
    assert_eq!(site.get(3, "/admin", &login("ann:first:ä").replace("Basic ", "bASIC  ")).status(), 200);

    // A rejected client gets no `100 Continue`, so it need not send its body.
    let mut wire = site.connect(3);
    wire.send("PUT /admin HTTP/1.1\r\nhost: a.example\r\nexpect: 100-continue\r\ncontent-length: 9000000\r\n\r\n");
    assert_eq!(wire.response().status(), 401);

    // A new password invalidates the cached old one. Parallel requests with the right password must all succeed, even
    // if there are more of them than the limit for wrong passwords.
    site.set(admin(ANN_LATER));
    until("the old password is refused", || site.get(4, "/admin", &login("ann:first:ä")).status() == 401);
    let (mut client, streams) = (site.proxy.http2_client(), (1..60).step_by(2));
    for stream in streams.clone() {
        let head = frames::request("GET", "/admin", &[("authorization", &basic("ann:second"))]);
        client.send(frames::HEADERS, frames::END_HEADERS | frames::END_STREAM, stream, head);
    }
    for stream in streams {
        let answer = client.response(stream);
        assert_eq!((answer.status, identity(answer.text())), (200, vec!["x-forwarded-user: ann"]));
    }
}

#[test]
fn redirect_and_body_limit_come_after_the_password() {
    let site = GuardedProxy::new(|settings| {
        (settings.root.users, settings.root.max_body) = (Some(ANN.parse().unwrap()), Some("1".parse().unwrap()));
        settings.rules.push(Rule { redirect: Some("https://b.example/".parse().unwrap()), ..rule("/old") });
    });
    for (path, headers, status) in [("/old", "", 301), ("/", "content-length: 2\r\n", 413)] {
        assert_eq!(site.get(2, path, headers).status(), 401);
        assert_eq!(site.get(2, path, &(login("ann:first:ä") + headers)).status(), status);
    }
}

#[test]
fn ten_wrong_passwords_block_that_client_alone() {
    let site = GuardedProxy::new(admin(ANN));
    for number in 0..10 {
        assert_eq!(site.get(2, "/admin", "").status(), 401, "this is no wrong password");
        assert_eq!(site.get(2, "/admin", &login("ann:first:ä")).status(), 200);
        assert_eq!(site.get(2, "/admin", &login(["ann:wrong", "eve:wrong"][number % 2])).status(), 401);
    }
    for credentials in ["ann:wrong", "ann:first:ä"] {
        assert!((1..=60).contains(&retry_after(&site.get(2, "/admin", &login(credentials)))));
    }
    assert_eq!(site.get(2, "/open", "").status(), 200);
    assert_eq!(site.get(3, "/admin", &login("ann:first:ä")).status(), 200);
}

#[test]
fn upload_meets_the_protections_that_began_meanwhile() {
    let site = GuardedProxy::new(admin(ANN));
    let mut anonymous = begin_upload(&site, 2, "/new", "");
    let mut stale = begin_upload(&site, 2, "/admin/changed", &login("ann:first:ä"));
    let mut valid = begin_upload(&site, 2, "/admin", &login("ann:first:ä"));
    let mut limited = begin_upload(&site, 2, "/limited", "");
    site.set(|settings| {
        for (path, users) in [("/admin", ANN), ("/admin/changed", ANN_LATER), ("/new", ANN)] {
            settings.rules.push(Rule { users: Some(users.parse().unwrap()), ..rule(path) });
        }
        settings.rules.push(Rule { rate: Some("1/h".parse().unwrap()), ..rule("/limited") });
    });
    assert_eq!(site.get(2, "/limited", "").status(), 200);
    let statuses = [&mut anonymous, &mut stale, &mut valid, &mut limited].map(|wire| finish_upload(wire).status());
    assert_eq!(statuses, [401, 401, 200, 429]);
}

#[test]
fn flood_of_wrong_passwords_leaves_visitors_their_response_time() {
    let site = GuardedProxy::new(admin(BOB));
    assert_eq!(site.get(2, "/admin", &login("bob:slow")).status(), 200);
    let (guesses, addresses, is_over) = (AtomicUsize::new(0), AtomicUsize::new(0), AtomicBool::new(false));
    let (wanted, began): (usize, _) = (short_or_full(8, 100), Instant::now());
    let mut times = Vec::new();
    let mut visitor = site.connect(2);
    thread::scope(|scope| {
        for _ in 0..short_or_full(4, 32) {
            scope.spawn(|| {
                let mut wire = site.connect(TRUSTED);
                while !is_over.load(SeqCst) && began.elapsed() < PATIENCE {
                    // Use a new client address for each guess, so that the proxy blocks none of them.
                    let from = format!("x-forwarded-for: 2001:db8:{:x}::1\r\n", addresses.fetch_add(1, SeqCst));
                    assert_matches!(get(&mut wire, "/admin", &(login("bob:guess") + &from)).status(), 401 | 503);
                    guesses.fetch_add(1, SeqCst);
                }
            });
        }
        while guesses.load(SeqCst) < wanted && began.elapsed() < PATIENCE {
            for (path, headers) in [("/open", String::new()), ("/admin", login("bob:slow"))] {
                let sent = Instant::now();
                assert_eq!(get(&mut visitor, path, &headers).status(), 200);
                times.push(sent.elapsed());
            }
            thread::sleep(Duration::from_millis(10));
        }
        is_over.store(true, SeqCst);
    });
    times.sort();
    // One password verification takes about 70 ms, so a visitor who had to wait for one would exceed this limit.
    promise::time(
        "the 90th percentile of a visitor's requests",
        times[times.len() * 9 / 10],
        Duration::from_millis(10),
    );
}
