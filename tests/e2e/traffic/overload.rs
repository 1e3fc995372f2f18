//! A crawler with many addresses sends more requests than the application can serve.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use scrimp_model::testing::test_seed;
use support::frames::{self, END_HEADERS, END_STREAM, HEADERS};
use support::node::{Cluster, Node};
use support::recorder::{Gate, Recorder, Step};
use support::site::{self, Mode, NEIGHBOUR, OFFICE, OUTSIDER, app, wait_status};
use support::{
    Message, Origin, Running, Site, Wire, connect_from, eventually, eventually_within, free_port, ok, promise,
    repository, require, short_or_full,
};

/// The pages that `slow_shop.py` serves in a second.
const CAPACITY: u32 = 20;
/// How long each client waits.
const GIVE_UP: Duration = Duration::from_secs(10);
const VISITOR: [u8; 4] = [127, 0, 0, 9];

#[derive(Debug, Clone, Copy)]
enum Http {
    One,
    Two,
}

/// Returns the status of a GET and its cookie. The status is 0 if no response comes in time.
fn get(http: Http, source: [u8; 4], to: SocketAddr, cookie: &str) -> (u16, Option<String>) {
    let Ok(mut stream) = connect_from(source, to) else { return (0, None) };
    let pair = |line: &str| line.split(';').next().unwrap().trim().to_owned();
    if let Http::Two = http {
        let mut client = frames::Client::new(stream);
        client.send(HEADERS, END_HEADERS | END_STREAM, 1, frames::request("GET", "/", &[("cookie", cookie)]));
        client.until_within(GIVE_UP, |client| {
            client.is_closed || client.responses.get(&1).is_some_and(frames::Response::is_over)
        });
        return client.responses.get(&1).map_or((0, None), |one| (one.status, one.field("set-cookie").map(pair)));
    }
    stream.set_read_timeout(Some(GIVE_UP)).unwrap();
    let (mut text, head) =
        (String::new(), format!("GET / HTTP/1.1\r\nhost: a.example\r\nconnection: close\r\ncookie: {cookie}\r\n\r\n"));
    let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.read_to_string(&mut text));
    let cookie = text.lines().find_map(|line| line.strip_prefix("set-cookie:")).map(pair);
    (text.get(9..12).and_then(|status| status.parse().ok()).unwrap_or(0), cookie)
}

/// Sends `factor` times the capacity while `work` runs, for at most 2 minutes. Each request has a new address.
///
/// The requests of each second come at random times. At fixed intervals, their phase would decide whether a rate limit
/// serves nearly all of a visitor's requests or none.
fn flood<T>(http: Http, balancers: &[SocketAddr], factor: u32, work: impl FnOnce() -> T) -> T {
    struct End<'a>(&'a AtomicBool);
    impl Drop for End<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (mut random, rate) = (fastrand::Rng::with_seed(test_seed()), CAPACITY * factor);
    let time_of = |number| Duration::from_secs_f64(f64::from(number / rate) + random.f64());
    let mut times: Vec<Duration> = (0..120 * rate).map(time_of).collect();
    times.sort();
    let (is_over, began) = (AtomicBool::new(false), Instant::now());
    thread::scope(|scope| {
        let requests = times.into_iter().enumerate().take_while(|_| !is_over.load(Ordering::Relaxed));
        scope.spawn(move || {
            for (number, time) in requests {
                thread::sleep(time.saturating_sub(began.elapsed()));
                let ([.., high, low], to) = (number.to_be_bytes(), balancers[number % balancers.len()]);
                let crawl = move || drop(get(http, [127, 200, high, low], to, "a=b"));
                thread::Builder::new().stack_size(256 << 10).spawn_scoped(scope, crawl).unwrap();
            }
        });
        let _end = End(&is_over);
        work()
    })
}

/// Acts as a visitor that arrives 3 s after a flood has begun. Gets a cookie, and then requests four pages a second, at
/// each balancer in turn. Returns the percentage of the `count` requests that is served, and their median time.
fn visit(http: Http, balancers: &[SocketAddr], count: usize) -> (usize, Duration) {
    let cookie = Mutex::new("a=b".to_owned());
    let ask = |to: SocketAddr| {
        let (began, sent) = (Instant::now(), cookie.lock().unwrap().clone());
        let (status, new) = get(http, VISITOR, to, &sent);
        new.into_iter().for_each(|new| *cookie.lock().unwrap() = new);
        (status == 200).then(|| began.elapsed())
    };
    thread::sleep(Duration::from_secs(3));
    // Try up to five times for a cookie: a request that finds a free connection by chance gets none. Other proxies
    // never set one.
    let mut first = vec![ask(balancers[0])];
    while first.len() < 5 && first.iter().all(Option::is_some) && *cookie.lock().unwrap() == "a=b" {
        first.push(ask(balancers[0]));
    }
    let mut times: Vec<Duration> = first.iter().copied().flatten().collect();
    let mut random = fastrand::Rng::with_seed(test_seed());
    thread::scope(|scope| {
        let start = |to: &SocketAddr| {
            let (ask, to) = (&ask, *to);
            thread::sleep(Duration::from_millis(random.u64(225..275)));
            scope.spawn(move || ask(to))
        };
        let requests: Vec<_> = balancers.iter().cycle().take(count - first.len()).map(start).collect();
        times.extend(requests.into_iter().filter_map(|request| request.join().unwrap()));
    });
    times.sort();
    (times.len() * 100 / count, times.get(times.len() / 2).copied().unwrap_or(GIVE_UP))
}

/// gunicorn with two threads, and two balancers.
struct Shop {
    balancers: [Node; 2],
    addresses: [SocketAddr; 2],
    port: u16,
    _backend: Node,
    _gunicorn: Running,
    cluster: Cluster,
}

impl Shop {
    fn start(keys: &str) -> Self {
        let (cluster, port) = (Cluster::new(), free_port());
        let mut gunicorn = std::process::Command::new(require::file("/usr/bin/gunicorn", "gunicorn"));
        gunicorn.args([
            "--threads",
            "2",
            "--worker-connections",
            "4000",
            "-b",
            &format!("127.0.0.1:{port}"),
            "slow_shop:app",
        ]);
        gunicorn.current_dir(repository("tests/tools")).env("PYTHONDONTWRITEBYTECODE", "1").stderr(Stdio::null());
        let gunicorn = Running(gunicorn.spawn().unwrap());
        let listen = cluster.listen();
        let addresses = [listen, SocketAddr::new(Cluster::new().ip.into(), listen.port())];
        let balancers = [0, 1].map(|at| {
            let std::net::IpAddr::V4(ip) = addresses[at].ip() else { unreachable!() };
            cluster.balancer_at(ip, &format!("lb{at}"), "", &[])
        });
        let backend = cluster.backend("web", &[&format!("web:{port},listen={}{keys}", listen.port())]);
        balancers.iter().for_each(|lb| lb.wait_ready_backends("web", 1));
        eventually("gunicorn answers", || {
            addresses.iter().all(|to| get(Http::One, VISITOR, *to, "a=b") == (200, None))
        });
        Self { balancers, addresses, port, _backend: backend, _gunicorn: gunicorn, cluster }
    }

    /// Waits until the status has this text, and returns how long the flood has lasted then.
    fn wait_named(&self, began: Instant, text: &str) -> Duration {
        let status = || self.balancers[0].problems();
        eventually_within(Duration::from_mins(1), text, status, || status().contains(text).then(|| began.elapsed()))
    }
}

fn visitor_is_served(http: Http, factor: u32) {
    let (shop, began) = (Shop::start(",connections=4,challenge=true"), Instant::now());
    flood(http, &shop.addresses, factor, || {
        let (percent, median) = visit(http, &shop.addresses, short_or_full(60, 100));
        assert!(percent >= 95, "{percent} %");
        promise::time("the median of a visitor in a flood", median, Duration::from_millis(500));
        let took = shop.wait_named(began, "% of requests found no room");
        promise::time("the status names the overload", took, Duration::from_secs(40));
        shop.balancers[0].expect("apps", 0, &["requests that found no room in the last minute: "]);
        shop.balancers[0].expect("errors", 0, &["no failed requests"]);
    });
    let ended = Instant::now();
    assert_eq!(get(http, [127, 0, 0, 8], shop.addresses[0], "a=b").0, 200);
    promise::time("a client without cookies after the flood", ended.elapsed(), Duration::from_secs(2));
}

#[test]
#[ignore = "interop: needs gunicorn and Flask"]
fn visitor_is_served_at_three_times_the_capacity_with_http2() {
    visitor_is_served(Http::Two, 3);
}

#[test]
#[ignore = "interop: needs gunicorn and Flask"]
fn visitor_is_served_at_ten_times_the_capacity_with_http1() {
    visitor_is_served(Http::One, 10);
}

#[test]
#[ignore = "interop: needs gunicorn and Flask"]
fn requests_that_pile_up_are_named_with_the_keys_that_help() {
    let (shop, began) = (Shop::start(""), Instant::now());
    flood(Http::One, &shop.addresses, 3, || {
        let took = shop.wait_named(began, "and the others pile up. What to do: set `connections`");
        promise::time("the status names requests that pile up", took, Duration::from_secs(40));
        let status = shop.balancers[0].problems();
        assert!(!status.contains("is failing"), "{status}");
    });
}

/// Deploys the shop with a watch of 20 s. The flood begins when the status shows `progress`.
fn deploy_outlasts_a_flood(progress: &str) {
    let (site, tools) = (Site::new(""), repository("tests/tools"));
    let script = format!(
        "exec /usr/bin/python3 -B -m gunicorn --chdir {} --threads 2 -b 127.0.0.1:$PORT slow_shop:app",
        tools.display()
    );
    let backend = site.cluster.start("backend", "web", "", &["--app", &site.web("auto"), "--", "sh", "-c", &script]);
    site.lb.wait_ready_backends("web", 1);
    site.ask(10, "/", 200);
    thread::scope(|scope| {
        let restart = scope.spawn(|| backend.command("restart --watch 20s"));
        let shown = || backend.json("/v1/status").to_string();
        eventually_within(Duration::from_mins(1), progress, shown, || shown().contains(progress).then_some(()));
        let (status, text) = flood(Http::One, &[site.listen], 3, || restart.join().unwrap());
        assert!(status == 0 && text.contains("not judged"), "{text}");
    });
}

#[test]
#[ignore = "interop: needs gunicorn and Flask"]
fn flood_that_begins_in_a_watch_undoes_no_deploy() {
    deploy_outlasts_a_flood("is on trial");
}

#[test]
#[ignore = "interop: needs gunicorn and Flask"]
fn flood_in_the_last_seconds_of_a_watch_undoes_no_deploy() {
    deploy_outlasts_a_flood("watched for 16 s");
}

#[test]
#[ignore = "interop: needs gunicorn and Flask"]
fn flood_behind_a_limit_keeps_a_good_release_and_hides_none_that_hangs() {
    let (site, tools) = (Site::new(""), repository("tests/tools"));
    let broken = site.cluster.path("broken");
    let script = format!(
        "test -e {} && export SHOP_HANGS=1; \
         exec /usr/bin/python3 -B -m gunicorn --chdir {} --threads 32 --graceful-timeout 1 -b 127.0.0.1:$PORT slow_shop:app",
        broken.display(),
        tools.display()
    );
    let app = site.web("auto") + ",connections=4,challenge=true";
    let backend = site.cluster.start("backend", "web", "", &["--app", &app, "--", "sh", "-c", &script]);
    site.lb.wait_ready_backends("web", 1);
    flood(Http::One, &[site.listen], 4, || {
        backend.expect("restart --watch 5s", 0, &[]);
        fs::write(&broken, "").unwrap();
        backend.expect("restart --watch 30s", 1, &["gets no response"]);
    });
}

/// Starts a site with room for one request. Its application responds to `/hold` when the gate opens, and to `/public`
/// with a page that any cache may store.
fn one_room(hold: &str, rules: &str) -> (Site, Recorder, Gate) {
    let (recorder, gate) = Recorder::gated(|request, wait| match request.target() {
        "/hold" => vec![Step::Body, wait, Step::send(ok("held"))],
        "/public" => Step::respond("HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\ncontent-length: 0\r\n\r\n"),
        "/html" => Step::respond(
            "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\nCache-Control: Public, s-maxage=9\r\n\
             cache-control: max-age=60\r\ncontent-length: 0\r\n\r\n",
        ),
        "/events" => vec![Step::send("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\ndata: 1\n\n"), wait],
        "/socket" => {
            vec![
                Step::send("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"),
                wait,
            ]
        }
        _ => Step::respond(ok("page")),
    });
    let mut site = Site::new(&format!("hold = '{hold}'\nworkers = 1"));
    let app = site.web(format!("{},connections=1,challenge=true", recorder.address.port())) + rules;
    site.backends.push(site.cluster.backend("web", &[&app]));
    site.lb.wait_ready_backends("web", 1);
    (site, recorder, gate)
}

fn send(site: &Site, client: u8, line: &str, headers: &str) -> Wire {
    site.send_from(
        [127, 0, 0, client],
        format!("{line} HTTP/1.1\r\nhost: a.example\r\ncontent-length: 0\r\n{headers}\r\n"),
    )
}

fn cookie_of(page: &Message) -> String {
    format!("cookie: {}\r\n", page.field("set-cookie").unwrap().split(';').next().unwrap())
}

fn fill(site: &Site, recorder: &Recorder) -> Wire {
    let wire = send(site, 2, "GET /hold", "");
    eventually("the room is taken", || recorder.requests().iter().any(|seen| seen.message.line.contains("/hold")));
    wire
}

/// Lets one request time out at a full site whose `hold` is 1 minute. Returns a POST that waits, so that the overload lasts.
fn overload(site: &Site) -> Wire {
    let waiting = send(site, 9, "POST /form", "");
    // Send a malformed request as a barrier: the only worker reads the POST before it rejects this one.
    send(site, 9, "GET /", "host: twice.example\r\n").response();
    let config = fs::read_to_string(&site.lb.config).unwrap();
    let set_hold = |hold: &str| {
        fs::write(&site.lb.config, config.replace("'1m'", hold)).unwrap();
        site.lb.expect("reload", 0, &[]);
    };
    set_hold("'100ms'");
    assert_eq!(send(site, 8, "GET /", "").response().status(), 503);
    set_hold("'1m'");
    waiting
}

#[test]
fn burst_of_one_visitor_gets_no_waiting_page() {
    let (site, recorder, gate) = one_room("1m", "");
    let _held = fill(&site, &recorder);
    let mut page = send(&site, 3, "GET /html", "");
    let mut images = [(); 40].map(|()| send(&site, 3, "GET /public", ""));
    // In an overload, the waiting page would come after 1 s.
    thread::sleep(Duration::from_secs(2));
    gate.open();
    assert_eq!(images.each_mut().map(|image| image.response().status()), [200; 40]);
    let page = page.response();
    assert_eq!((page.field("cache-control"), page.field("set-cookie").is_some()), (Some("private, max-age=60"), true));
}

#[test]
fn open_streams_leave_room_for_requests() {
    let (site, recorder, _gate) = one_room("1s", "");
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\n";
    let streams = [("GET /events", "", 200), ("GET /socket", upgrade, 101)].map(|(line, headers, status)| {
        let mut stream = send(&site, 3, line, headers);
        assert_eq!(stream.head().unwrap().status(), status);
        stream
    });
    let _held = fill(&site, &recorder);
    assert_eq!(send(&site, 3, "GET /", "").response().status(), 503, "the limit still holds for requests");
    let [events, _socket] = streams;
    drop(events);
    site.lb.wait_json("/v1/apps", "the stream has ended", |apps| apps["apps"][0]["backends"][0]["active"] == 2);
    assert_eq!(send(&site, 3, "GET /", "").response().status(), 503, "a stream frees its place only once");
}

#[test]
fn only_a_valid_cookie_or_a_rule_gives_the_first_rank() {
    let (site, recorder, gate) = one_room("1m", ",rule=/hook,challenge=false");
    assert_eq!(send(&site, 3, "GET /", "").response().field("set-cookie"), None);
    let _held = fill(&site, &recorder);
    let _waiting = overload(&site);
    let page = send(&site, 3, "GET /<b>", "accept: text/html\r\n").response();
    let fields = ["retry-after", "cache-control", "refresh"].map(|name| page.field(name).unwrap());
    assert_eq!((page.status(), fields, page.text().contains("<b>")), (503, ["5", "no-store", "1"], false));
    let cookie = cookie_of(&page);
    let mut waiting =
        [("POST /form", 4, ""), ("POST /public", 5, ""), ("GET /first", 3, &cookie), ("GET /hook", 6, "")]
            .map(|(line, client, headers)| send(&site, client, line, headers));
    for (client, headers) in [(7, cookie.clone()), (3, cookie.repeat(2)), (3, cookie.replace('.', "1."))] {
        let page = send(&site, client, "GET /", &headers).response();
        assert_eq!((page.status(), page.field("refresh")), (503, None), "{headers}");
    }
    gate.open();
    let answers = waiting.each_mut().map(Wire::response).map(|one| (one.status(), one.field("set-cookie").is_some()));
    assert_eq!(answers, [(200, true), (200, false), (200, false), (200, false)]);
    let lines: Vec<String> = recorder.requests().into_iter().map(|seen| seen.message.line).collect();
    assert!(lines[lines.len() - 2..].iter().all(|line| line.starts_with("POST")), "{lines:?}");
}

#[test]
fn challenge_without_a_limit_or_a_queue_is_named() {
    for (keys, message) in [
        (",challenge=true", "set connections"),
        ("/tcp,connections=1,challenge=true", "challenge"),
        (",priority=65536", "65535"),
    ] {
        let (status, text) = support::node::run(&["check", "--role", "backend", "--app", &format!("web:8080{keys}")]);
        assert!(status.code() == Some(78) && text.contains(message), "{text}");
    }
    let origin = Origin::named("web");
    let site = Site::new("hold = '0s'").with_backend("web", format!("{},connections=1,challenge=true", origin.port()));
    site.lb.wait_problem(&["`challenge` of application web has no effect, because no request may wait"]);
    let other = Origin::named("home");
    let site = site.with_backend("home", format!("{},priority=1", other.port()));
    site.lb.wait_problem(&["because its backend home has no limit"]);
}

#[test]
#[ignore = "slow: an overload is named after 30 s"]
fn sites_with_one_name_are_overloaded_separately() {
    let (site, hosts) = (Site::new("hold = '0s'"), ["a.example", "b.example", "calm.example"]);
    let origins = hosts.map(|_| {
        Origin::http(|request| {
            thread::sleep(Duration::from_millis(if request.line.starts_with("GET") { 500 } else { 0 }));
            Some(ok("page"))
        })
    });
    let offer = |at: usize| format!("{},domain={},connections=1", origins[at].port(), hosts[at]);
    let _backends = [0, 1, 2].map(|at| site.backend(&format!("web-{at}"), offer(at)));
    site.lb.wait_json("/v1/apps", "all serve", |apps| apps.to_string().matches("\"ready\"").count() == 3);
    support::until_within("two problems", Duration::from_secs(90), || {
        let send = |at: usize| site.send_from(VISITOR, format!("GET / HTTP/1.1\r\nhost: {}\r\n\r\n", hosts[at]));
        [0, 0, 1, 1].map(send).iter_mut().for_each(|wire| drop(wire.response()));
        site.lb.problems().matches("is overloaded").count() >= 2
    });
    assert!(!site.lb.problems().contains("calm.example"), "{}", site.lb.problems());
}

#[test]
fn short_hold_ends_with_the_waiting_page() {
    let (site, recorder, _gate) = one_room("300ms", "");
    let _held = fill(&site, &recorder);
    assert!(send(&site, 3, "GET /", "").response().field("set-cookie").is_some());
}

#[test]
fn pipelined_requests_do_not_pass_a_visitor() {
    let (site, recorder, gate) = one_room("1m", "");
    let _crawler = site.send_from(
        [127, 0, 0, 2],
        ["/hold", "/next", "/next"].map(|path| format!("GET {path} HTTP/1.1\r\nhost: a.example\r\n\r\n")).concat(),
    );
    eventually("the room is taken", || recorder.requests().iter().any(|seen| seen.target() == "/hold"));
    let _waiting = overload(&site);
    let cookie = cookie_of(&send(&site, 3, "GET /", "").response());
    let mut visitor = send(&site, 3, "GET /visitor", &cookie);
    // This request takes a second to fail. By then the visitor is in the queue.
    assert_eq!(send(&site, 4, "GET /", "").response().status(), 503);
    gate.open();
    assert_eq!(visitor.response().status(), 200);
    let targets = recorder.requests().into_iter().map(|seen| seen.target().to_owned());
    assert_eq!(
        targets.skip_while(|target| target != "/hold").filter(|target| target != "*").nth(1).as_deref(),
        Some("/visitor")
    );
}

#[test]
#[ignore = "interop: needs Chromium"]
fn waiting_page_passes_in_chromium_without_scripts() {
    let (site, recorder, gate) = one_room("1m", "");
    let url = format!("http://{}/cart?a=1#end", site.listen);
    let mut command = require::command("node");
    command.arg(repository("tests/tools/waiting-page.mjs")).arg(&url).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut browser = Running(
        command.env("CHROMIUM", require::program("chromium")).env("TOOLS", require::tool("browser")).spawn().unwrap(),
    );
    let mut lines = BufReader::new(browser.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    // Wait for the browser first: its start can take longer than a gate stays closed.
    assert_eq!(lines.next().as_deref(), Some("ready"));
    let _held = fill(&site, &recorder);
    let _waiting = overload(&site);
    drop(browser.0.stdin.take());
    assert_eq!(lines.next().as_deref(), Some("503"));
    // Without its cookie, the browser would get the waiting page again while these three requests run.
    (0..3).for_each(|_| assert_eq!(send(&site, 3, "GET /", "").response().status(), 503));
    gate.open();
    assert_eq!(Vec::from_iter(lines), ["200".to_owned(), format!("{url} page")]);
}

#[test]
#[ignore = "interop: needs fail2ban and nftables"]
fn fail2ban_of_the_guide_bans_only_the_loud_address() {
    let (directory, origin) = (Cluster::new(), Origin::named("web"));
    let root = directory.path("").display().to_string();
    let copied = require::command("cp").args(["-r", "/etc/fail2ban", &root]).status().unwrap();
    assert!(copied.success());
    let block = |name: &str| {
        let blocks = include_str!("../../../deploy/docs/guides/flood.md").split("```");
        let mut texts = blocks.filter_map(|block| Some(block.split_once('\n')?.1));
        texts.find(|text| text.starts_with(&format!("# /etc/{name}"))).unwrap().replace("/var/log/scrimp", &root)
    };
    for name in ["fail2ban/filter.d/scrimp.conf", "fail2ban/jail.d/scrimp.conf"] {
        fs::write(directory.path(name), block(name)).unwrap();
    }
    let server =
        format!("[DEFAULT]\nlogtarget = STDERR\ndbfile = None\nsocket = {root}/socket\npidfile = {root}/pid\n");
    fs::write(directory.path("fail2ban/fail2ban.local"), server).unwrap();
    // Turn off `ignoreself`, because the clients' addresses belong to this machine.
    fs::write(directory.path("fail2ban/jail.d/z.local"), "[DEFAULT]\nignoreself = false\n[sshd]\nenabled = false\n")
        .unwrap();
    let _site = Site::start(Mode::Proxy, &block("scrimp/"), &app("web", "http", origin.port(), 80, "rate = '5/m'"));
    wait_status(NEIGHBOUR, 80, "/", 200);
    // fail2ban exits if the log does not exist, and the balancer creates it on a thread of its own.
    eventually("the log exists", || directory.path("requests.log").exists());
    let _fail2ban =
        Running(require::command("fail2ban-server").arg("-fc").arg(directory.path("fail2ban")).spawn().unwrap());

    let forged = format!("user-agent: {OFFICE} - - [] \"GET /\" 429 0\r\n");
    let mut wire = Wire::new(site::connect(OUTSIDER, 80).unwrap());
    // Send fewer requests than a ban needs, so that the ban cannot come before the last batch.
    (0..100).for_each(|_| drop(site::ask(&mut wire, "/", &forged)));
    wire.send("GET / HTTP/1.1\r\nhost: a.example\r\n\r\n".repeat(10));
    eventually("the address is banned", || site::connect(OUTSIDER, 80).is_err());
    assert_eq!(site::get(OFFICE, 80, "/", "").status(), 200);
}

/// Starts nginx or HAProxy in front of the shop, with their settings against overload. Returns its address.
fn start_peer(shop: &Shop, name: &str, http: Http) -> (Running, SocketAddr) {
    let (at, port, file) = (SocketAddr::from(([127, 0, 0, 1], free_port())), shop.port, shop.cluster.path(name));
    let mut command = require::command(name);
    let text = if name == "nginx" {
        command.args(["-e", "stderr", "-p"]).arg(shop.cluster.path("")).arg("-c");
        let paths =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|one| format!("{one}_temp_path {one};")).concat();
        let http2 = if let Http::Two = http { "http2" } else { "" };
        format!(
            "daemon off; master_process off; user root; pid nginx.pid; error_log stderr emerg; events {{ worker_connections 4000; }}
             http {{ access_log off; {paths} limit_req_zone $binary_remote_addr zone=each:1m rate=5r/s;
             limit_req_zone $server_port zone=all:1m rate={CAPACITY}r/s; limit_conn_zone $binary_remote_addr zone=open:1m;
             server {{ listen {at} {http2}; limit_req zone=each burst=10 nodelay; limit_req zone=all burst={CAPACITY};
             limit_conn open 10; location / {{ proxy_pass http://127.0.0.1:{port}; }} }} }}"
        )
    } else {
        command.arg("-f");
        format!(
            "global\n maxconn 4000\ndefaults\n mode http\n timeout connect 2s\n timeout client 30s\n timeout server 30s\n \
             timeout queue 5s\n option abortonclose\nlisten shop\n bind {at}\n server shop 127.0.0.1:{port} maxconn 4\n"
        )
    };
    fs::write(&file, text).unwrap();
    let peer = Running(command.arg(file).spawn().unwrap());
    eventually(name, || TcpStream::connect(at).is_ok());
    (peer, at)
}

#[test]
#[ignore = "benchmark: needs gunicorn, nginx and HAProxy"]
fn overload_beside_nginx_and_haproxy() {
    for (http, factor) in [Http::One, Http::Two].into_iter().flat_map(|http| [1, 3, 10].map(|factor| (http, factor))) {
        // The three proxies run in parallel, each with an application of its own. They mostly wait.
        let measure = |name: &str| {
            let shop = Shop::start(",connections=4,challenge=true");
            let peer = (name != "scrimp").then(|| start_peer(&shop, name, http));
            let addresses = peer.as_ref().map_or_else(|| shop.addresses.to_vec(), |(_, at)| vec![*at]);
            flood(http, &addresses, factor, || visit(http, &addresses, 50))
        };
        let names = ["scrimp", "nginx", "haproxy"];
        let results =
            thread::scope(|scope| names.map(|name| scope.spawn(move || measure(name))).map(|one| one.join().unwrap()));
        for (name, (percent, median)) in names.iter().zip(results) {
            println!("{http:?}, {factor} times the capacity, {name}: {percent} % served, median {median:.2?}");
        }
        promise::at_most("visits that scrimp does not serve", (100 - results[0].0) as f64, 5.0, "%");
        promise::time("their median", results[0].1, Duration::from_millis(500));
    }
}
