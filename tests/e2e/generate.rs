//! Generate mode with real processes: a balancer that configures nginx, backends, and clients that must not see errors
//! when backends change.

mod both_modes;
mod browser;
mod deploys;
mod disk;
mod lists;
mod reloads;
mod settings;

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use scrimp_generate::TemplateSource;
use support::nginx::{self, Client, Nginx, get, wait_for_old_workers};
use support::node::{self, Cluster, DemoApp, Node};
use support::{Origin, SOON, Wire, eventually, free_port, ok, poll_slowly, program, promise, repository, require, tls};

/// Timeout for a change to reach the clients. It takes some seconds until a dead member is down, and tests share two
/// cores.
const LIMIT: Duration = Duration::from_secs(60);

// ---- cluster and nginx ----------------------------------------------------------------------------------------------

/// Content of the file before the first balancer starts.
const BEFORE: &str = "# from before\n";

/// A cluster, an nginx, and the listen port of the applications.
struct Place {
    cluster: Cluster,
    nginx: Nginx,
    listen: u16,
}

impl Place {
    /// Creates a place with a running nginx.
    fn new() -> Self {
        let mut place = Self::prepare();
        place.nginx.launch();
        place
    }

    /// Creates a place without starting nginx. It has a file from an earlier run, so that balancers wait for backends.
    fn prepare() -> Self {
        // Use the sandbox, because a balancer without backends makes nginx open port 80.
        require::sandbox();
        require::program("nginx");
        let place = Self { cluster: Cluster::new(), nginx: Nginx::prepare(), listen: free_port() };
        fs::write(place.target(), BEFORE).unwrap();
        place
    }

    fn port(&self) -> u16 {
        self.listen
    }

    fn target(&self) -> PathBuf {
        self.nginx.config(TemplateSource::Nginx).target
    }

    fn text(&self) -> String {
        fs::read_to_string(self.target()).unwrap_or_default()
    }

    fn balancer(&self, name: &str) -> Node {
        self.balancer_with(name, &self.settings("nginx", &self.target()))
    }

    fn balancer_with(&self, name: &str, settings: &str) -> Node {
        let lb = self.cluster.start("lb", name, settings, &[]);
        lb.wait_ready();
        lb
    }

    /// Returns the configuration of a balancer for this nginx.
    fn settings(&self, template: &str, target: &Path) -> String {
        let commands = self.nginx.config(TemplateSource::Nginx);
        settings(template, target, &commands.check.unwrap(), &commands.reload.unwrap())
    }

    /// Returns the configuration of a balancer whose file no nginx loads.
    fn settings_unused(&self, target: &Path) -> String {
        let nothing = ["true".to_owned()];
        settings("nginx", target, &nothing, &nothing)
    }

    /// Starts a backend with an application `web` for these domains. The application exits with the backend, even if
    /// the backend is killed.
    fn backend(&self, name: &str, domains: &[&str]) -> Web {
        self.backend_at(name, free_port(), &format!("domains = {domains:?}\n"))
    }

    fn backend_at(&self, name: &str, port: u16, more: &str) -> Web {
        let config = web(port, self.port(), more);
        let (address, program) = (format!("127.0.0.1:{port}"), program());
        let command = ["--", &program, "demo-app", "--listen", &address, "--name", name];
        Web { node: self.cluster.start("backend", name, &config, &command), port }
    }

    /// Waits until exactly these backends serve the requests for a host.
    fn await_served(&self, lb: &Node, host: &str, expected: &[&str]) {
        let seen = || self.served(host);
        let context = || format!("seen: {:?}\n{}\n{}\n{}", seen(), self.text(), lb.log(), self.nginx.error_log());
        poll_slowly(LIMIT, &format!("{host} is answered by {expected:?}"), context, || {
            let expected: BTreeSet<String> = expected.iter().map(|name| (*name).to_owned()).collect();
            (seen() == expected).then_some(())
        });
        wait_for_old_workers();
    }

    fn served(&self, host: &str) -> BTreeSet<String> {
        (0..12).map(|_| answer(self.port(), host, "/")).collect()
    }

    fn await_text(&self, lb: &Node, what: &str, condition: impl Fn(&str) -> bool) -> String {
        let context = || format!("{}\n{}\n{}", self.text(), lb.log(), self.nginx.error_log());
        poll_slowly(LIMIT, what, context, || Some(self.text()).filter(|text| condition(text)))
    }
}

/// Sends a request. Returns the name of the backend that served it, or else the status or error.
fn answer(port: u16, host: &str, path: &str) -> String {
    match get(port, host, path) {
        Ok(response) => served_by(&response).unwrap_or_else(|| response.status.to_string()),
        Err(error) => error.to_string(),
    }
}

fn served_by(response: &nginx::Response) -> Option<String> {
    (response.status == 200).then(|| response.headers.get("x-served-by").cloned())?
}

fn settings(template: &str, target: &Path, check: &[String], reload: &[String]) -> String {
    format!(
        "[lb]\nmode = \"generate\"\n[lb.generate]\ntemplate = {template:?}\ntarget = {target:?}\ncheck = {check:?}\n\
         reload = {reload:?}\n"
    )
}

/// Returns the configuration of an application `web`.
fn web(port: u16, listen: u16, more: &str) -> String {
    format!("[[app]]\nname = \"web\"\nport = {port}\nlisten = {listen}\n{more}")
}

/// A backend and the port of its application.
struct Web {
    node: Node,
    port: u16,
}

// ---- load -----------------------------------------------------------------------------------------------------------

/// Clients that continuously send requests to one host, on new and on keep-alive connections. Records failures.
struct Load {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    answered: AtomicU64,
    failures: Mutex<Vec<String>>,
}

impl Load {
    fn start(port: u16, host: &str) -> Self {
        let shared = Arc::<Shared>::default();
        let client = |is_kept: bool| {
            let (shared, host) = (Arc::clone(&shared), host.to_owned());
            std::thread::spawn(move || shared.send_requests(port, &host, is_kept))
        };
        let threads = [false, false, true, true].map(client).into();
        Self { shared, threads }
    }

    /// Waits until `more` further requests have been served.
    fn await_more(&self, more: u64) {
        let wanted = self.shared.answered.load(Ordering::Relaxed) + more;
        let context = || format!("{:?}", self.shared.failures.lock().unwrap());
        poll_slowly(LIMIT, "requests are answered", context, || {
            (self.shared.answered.load(Ordering::Relaxed) >= wanted).then_some(())
        });
    }

    /// Stops the clients and returns all failures.
    fn end(mut self) -> Vec<String> {
        self.await_more(50);
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().unwrap();
        }
        std::mem::take(&mut *self.shared.failures.lock().unwrap())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn send_requests(&self, port: u16, host: &str, is_kept: bool) {
        let mut kept = None;
        while !self.stop.load(Ordering::Relaxed) {
            let answer = if is_kept { get_on_kept(&mut kept, port, host) } else { get(port, host, "/") };
            match answer {
                Ok(response) if response.status == 200 => {
                    self.answered.fetch_add(1, Ordering::Relaxed);
                }
                other => self.failures.lock().unwrap().push(format!("{other:?}")),
            }
            // Limits the load. Some hundred requests per second are enough to meet every reload.
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Sends a request on the keep-alive connection. If nginx has closed it during a reload, opens a new one, as all
/// clients do.
fn get_on_kept(kept: &mut Option<Client>, port: u16, host: &str) -> std::io::Result<nginx::Response> {
    const ENDED: [ErrorKind; 3] = [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset, ErrorKind::BrokenPipe];
    if let Some(client) = kept {
        match client.get(host, "/") {
            Err(error) if ENDED.contains(&error.kind()) => *kept = None,
            other => return other,
        }
    }
    kept.insert(Client::connect(port)?).get(host, "/")
}

// ---- requests while backends change ---------------------------------------------------------------------------------

#[test]
#[ignore = "needs nginx"]
fn joining_backend_causes_no_failed_request() {
    let place = Place::new();
    let lb = place.balancer("lb");
    let _a = place.backend("a", &["site.example"]);
    place.await_served(&lb, "site.example", &["a"]);
    let load = Load::start(place.port(), "site.example");
    load.await_more(50);
    let _b = place.backend("b", &["site.example"]);
    place.await_served(&lb, "site.example", &["a", "b"]);
    let _c = place.backend("c", &["site.example"]);
    place.await_served(&lb, "site.example", &["a", "b", "c"]);
    assert_eq!(load.end(), [""; 0]);
    assert_eq!(lb.metric("scrimp_generate_failures_total"), Some(0.0), "{}", lb.log());
    assert_eq!(get(place.port(), "other.example", "/").unwrap().status, 404);
}

#[test]
#[ignore = "needs nginx"]
fn leaving_backend_causes_no_failed_request() {
    let place = Place::new();
    let lb = place.balancer("lb");
    let _other = place.backend("other", &["other.example"]);
    let mut backends: Vec<Web> = ["a", "b", "c"].map(|name| place.backend(name, &["site.example"])).into();
    place.await_served(&lb, "site.example", &["a", "b", "c"]);
    let load = Load::start(place.port(), "site.example");
    load.await_more(50);
    // The application exits with its backend. Requests would fail if nginx still used it.
    backends[1].node.end();
    place.await_served(&lb, "site.example", &["a", "c"]);
    backends[0].node.end();
    place.await_served(&lb, "site.example", &["c"]);
    assert_eq!(load.end(), [""; 0]);
    // When the last backend leaves, its route stays. Other routes do not change.
    backends[2].node.end();
    let text = place.await_text(&lb, "the last backend is removed", |text| !text.contains("# c\n"));
    assert!(text.contains("site.example") && text.contains("other.example"), "{text}");
    place.await_served(&lb, "site.example", &["503"]);
}

#[test]
#[ignore = "long: needs nginx, and waits for 60 s"]
fn route_is_removed_a_minute_after_its_last_backend_is_back_without_it() {
    const ROUTE_KEPT: Duration = Duration::from_secs(60);
    let place = Place::new();
    let lb = place.balancer("lb");
    let (_other, mut a) = (place.backend("other", &["other.example"]), place.backend("a", &["site.example"]));
    place.await_served(&lb, "other.example", &["other"]);
    place.await_served(&lb, "site.example", &["a"]);
    let mut stopped = place.backend("b", &["stopped.example"]);
    place.await_served(&lb, "stopped.example", &["b"]);
    stopped.node.end();
    let leaving = Instant::now();
    a.node.end();
    let _back = place.cluster.start("backend", "a", "[[program]]\nname = 'jobs'\ncommand = ['sleep', '1000']", &[]);
    let without_route = || Some(place.text()).filter(|text| !text.contains("site.example"));
    let text = poll_slowly(ROUTE_KEPT + LIMIT, "the route is removed", || lb.log(), without_route);
    assert!(leaving.elapsed() >= ROUTE_KEPT, "the route is removed after {:?}", leaving.elapsed());
    assert!(!text.contains("# a\n") && text.contains("other.example"), "{text}");

    // A site that has been stopped for even longer is an outage, for its visitors and in the status.
    place.await_served(&lb, "stopped.example", &["503"]);
    await_problem(&lb, &["stopped.example", "has no ready backend"]);
}

#[test]
#[ignore = "needs nginx"]
fn killed_backend_causes_no_failed_request() {
    let place = Place::new();
    let lb = place.balancer("lb");
    let mut backends: Vec<Web> = ["a", "b", "c"].map(|name| place.backend(name, &["site.example"])).into();
    place.await_served(&lb, "site.example", &["a", "b", "c"]);
    let load = Load::start(place.port(), "site.example");
    load.await_more(50);
    backends[1].node.kill();
    let gone = format!("127.0.0.1:{}", backends[1].port);
    poll_slowly(LIMIT, "the application has ended", String::new, || TcpStream::connect(&gone).err());
    place.await_text(&lb, "the backend is removed", |text| !text.contains(&gone));
    place.await_served(&lb, "site.example", &["a", "c"]);
    assert_eq!(load.end(), [""; 0]);
    // nginx must stop using the addresses of nodes that are down: they may soon belong to somebody else's machines.
    backends[0].node.kill();
    backends[2].node.kill();
    await_problem(&lb, &["a, b, c are down, so site.example"]);
    place.await_served(&lb, "site.example", &["503"]);
    let all = [0, 1, 2].map(|at| format!("127.0.0.1:{}", backends[at].port));
    place.await_text(&lb, "none is listed", |text| all.iter().all(|address| !text.contains(address)));
    let again = place.backend("d", &["site.example"]);
    place.await_served(&lb, "site.example", &["d"]);
    let text = place.await_text(&lb, "the dead backends are removed", |text| !text.contains(&gone));
    assert!(text.contains(&format!("127.0.0.1:{}", again.port)), "{text}");
}

#[test]
#[ignore = "needs nginx"]
fn stopped_application_is_out_of_use_within_3_s() {
    const SILENCE_MAX: Duration = Duration::from_secs(3);
    let place = Place::new();
    let lb = place.balancer("lb");
    let start = |name: &str| {
        let port = free_port();
        let config = web(port, place.port(), "domains = [\"site.example\"]\n");
        (DemoApp::start(name, port), place.cluster.start("backend", name, &config, &[]), port)
    };
    let (a, _b) = (start("a"), start("b"));
    place.await_served(&lb, "site.example", &["a", "b"]);
    // Wait out the rate limit: after two reloads, the next one is delayed by 2 s.
    std::thread::sleep(Duration::from_secs(2));
    a.0.signal(Signal::STOP);
    let (address, stopped) = (std::net::SocketAddr::from(([127, 0, 0, 1], place.port())), Instant::now());
    // The first requests hang at the stopped application, because nginx does not move them. So these clients time out
    // after 1 s.
    let last_unanswered = || {
        let mut last = Duration::ZERO;
        while stopped.elapsed() < SILENCE_MAX * 2 {
            let began = stopped.elapsed();
            let answer = Client::with_timeout(address, Duration::from_secs(1)).unwrap().get("site.example", "/");
            match answer {
                Ok(response) => assert_eq!(served_by(&response).as_deref(), Some("b")),
                Err(_) => last = began,
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        last
    };
    let last = std::thread::scope(|scope| {
        let clients = [(); 8].map(|()| scope.spawn(last_unanswered));
        clients.map(|client| client.join().unwrap()).into_iter().max().unwrap()
    });
    assert!(Duration::ZERO < last, "no request went to the stopped application\n{}", lb.log());
    promise::time("from the stop of an application to the last request that nginx sends to it", last, SILENCE_MAX);
    let server = format!("127.0.0.1:{} ", a.2);
    place.await_text(&lb, "the stopped application is removed", |text| !text.contains(&server));
    place.await_served(&lb, "site.example", &["b"]);
    a.0.signal(Signal::CONT);
    place.await_served(&lb, "site.example", &["a", "b"]);
}

/// Some applications close idle connections after 1 s. nginx must close them first, because it cannot retry a POST.
#[test]
#[ignore = "needs nginx"]
fn post_never_meets_a_closing_idle_connection() {
    const POST: &str = "POST / HTTP/1.1\r\nHost: site.example\r\nContent-Length: 2\r\n\r\nhi";
    let place = Place::new();
    let lb = place.balancer("lb");
    let (open, longest_idle) = (Arc::new(AtomicU64::new(0)), Arc::new(Mutex::new(Duration::ZERO)));
    let origin = Origin::start({
        let (open, longest_idle) = (Arc::clone(&open), Arc::clone(&longest_idle));
        move |stream| {
            open.fetch_add(1, Ordering::Relaxed);
            // Turn off the read timeout, so that only nginx closes the connection.
            let mut wire = Wire::new(stream);
            wire.stream.set_read_timeout(None).unwrap();
            let mut answered = None;
            loop {
                let request = wire.request();
                let idle = answered.as_ref().map_or(Duration::ZERO, Instant::elapsed);
                let mut longest = longest_idle.lock().unwrap();
                *longest = idle.max(*longest);
                drop(longest);
                if request.is_none() {
                    break;
                }
                wire.send(ok("a"));
                answered = Some(Instant::now());
            }
            open.fetch_sub(1, Ordering::Relaxed);
        }
    });
    let config = web(origin.port(), place.port(), "domains = [\"site.example\"]\n");
    let _backend = place.cluster.start("backend", "a", &config, &[]);
    place.await_text(&lb, "the application is served", |text| text.contains(&origin.address.to_string()));
    let port = place.port();
    poll_slowly(LIMIT, "it answers", String::new, || {
        (get(port, "site.example", "/").ok()?.status == 200).then_some(())
    });
    wait_for_old_workers();
    let post = move || Client::connect(port).and_then(|mut client| client.send(POST)).is_ok_and(|it| it.status == 200);
    let mut failed = 0;
    for _ in 0..4 {
        let clients = [(); 50].map(|()| std::thread::spawn(move || (0..5).filter(|_| !post()).count()));
        failed += clients.into_iter().map(|client| client.join().unwrap()).sum::<usize>();
        // By default, nginx would keep idle backend connections for 60 s.
        eventually("nginx closes its idle connections", || open.load(Ordering::Relaxed) == 0);
    }
    assert_eq!(failed, 0, "of 1,000");
    let longest_idle = *longest_idle.lock().unwrap();
    promise::time("nginx keeps an idle connection to a backend", longest_idle, Duration::from_secs(1));
}

#[test]
#[ignore = "needs nginx"]
fn change_of_domains_causes_no_failed_request() {
    let place = Place::new();
    let lb = place.balancer("lb");
    let _a = place.backend("a", &["site.example"]);
    let b = place.backend("b", &["site.example"]);
    place.await_served(&lb, "site.example", &["a", "b"]);
    assert_eq!(answer(place.port(), "shop.example", "/"), "404");
    let load = Load::start(place.port(), "site.example");
    load.await_more(50);
    let change = |domains: &str| {
        fs::write(&b.node.config, web(b.port, place.port(), &format!("domains = {domains}\n"))).unwrap();
        b.node.signal(Signal::HUP);
    };
    change("[\"site.example\", \"*.shop.example\"]");
    place.await_served(&lb, "www.shop.example", &["b"]);
    place.await_served(&lb, "site.example", &["a", "b"]);
    change("[\"shop.example\"]");
    place.await_served(&lb, "shop.example", &["b"]);
    place.await_served(&lb, "site.example", &["a"]);
    place.await_served(&lb, "www.shop.example", &["404"]);
    // An invalid configuration changes nothing.
    change("[\"shop example\"]");
    poll_slowly(
        LIMIT,
        "the error is logged",
        || b.node.log(),
        || b.node.log().contains("the old one stays in use").then_some(()),
    );
    place.await_served(&lb, "shop.example", &["b"]);
    assert_eq!(load.end(), [""; 0]);
}

#[test]
#[ignore = "needs nginx"]
fn backends_of_one_application_can_have_different_settings() {
    let place = Place::new();
    let lb = place.balancer("lb");
    let second = free_port();
    let site = "domains = [\"site.example\"]\n";
    let _a = place.backend_at("a", free_port(), &format!("{site}policy = \"least-connections\"\n"));
    let _b = place.backend_at("b", free_port(), &format!("{site}policy = \"hash\"\nweight = 300\n"));
    let _c = place.backend_at("c", free_port(), &format!("{site}path = \"/api\"\n"));
    let d = place.backend_at("d", free_port(), site);
    d.node.wait_ready();
    fs::write(&d.node.config, web(d.port, second, site)).unwrap();
    d.node.signal(Signal::HUP);
    place.await_served(&lb, "site.example", &["a", "b"]);
    let at = |port, path, expected: &str| {
        poll_slowly(
            LIMIT,
            &format!("{path} at {port} is answered by {expected}"),
            || place.text(),
            || (answer(port, "site.example", path) == expected).then_some(()),
        );
    };
    at(place.port(), "/api/x", "c");
    at(place.port(), "/api", "c");
    at(second, "/", "d");
    wait_for_old_workers();
    assert_eq!(answer(second, "site.example", "/api"), "d");
    assert_eq!(get(place.port(), "other.example", "/api").unwrap().status, 404);
    let text = place.text();
    assert!(text.contains("least_conn;") && text.contains("weight=3 ") && !text.contains("hash $remote"), "{text}");
    // Poll, because the balancer may be about to write one more change.
    lb.wait_json("/v1/status", "no problems", |status| status["problems"] == serde_json::json!([]));
}

#[test]
#[ignore = "needs nginx"]
fn nginx_forwards_tcp_connections() {
    let place = Place::new();
    let target = place.nginx.directory.path().join("stream.d/scrimp.conf");
    let lb = place.balancer_with("lb", &place.settings("nginx-stream", &target));
    let [one, two] = ["one", "two"].map(Origin::line);
    let serve = |name: &str, origin: &Origin| {
        place.cluster.backend(name, &[&format!("db:{}/tcp,listen={}", origin.port(), place.port())])
    };
    let mut backends: Vec<Node> = vec![serve("a", &one), serve("b", &two)];
    let answers = || -> BTreeSet<String> {
        let answer = |_| node::receive(([127, 0, 0, 1], place.port()).into()).map_err(|error| error.kind());
        (0..8).map(answer).map(|answer| answer.unwrap_or_else(|kind| kind.to_string())).collect()
    };
    let expect = |expected: &[&str]| {
        let context = || format!("{:?}\n{}", answers(), lb.log());
        poll_slowly(LIMIT, &format!("{expected:?}"), context, || {
            answers().iter().map(String::as_str).eq(expected.iter().copied()).then_some(())
        });
    };
    expect(&["one\n", "two\n"]);
    backends[1].end();
    expect(&["one\n"]);
    // The application has stopped, but its node still runs: connections are closed immediately.
    drop(one);
    poll_slowly(
        LIMIT,
        "the backend is removed",
        || lb.log(),
        || fs::read_to_string(&target).unwrap().contains("No backend of db is ready").then_some(()),
    );
    let is_closed = |answers: BTreeSet<String>| answers.iter().all(|text| text.is_empty() || text.contains("reset"));
    poll_slowly(LIMIT, "closed", || format!("{:?}", answers()), || is_closed(answers()).then_some(()));
}

#[test]
#[ignore = "needs nginx"]
fn balancer_without_backends_answers_503() {
    let place = Place::new();
    fs::remove_file(place.target()).unwrap();
    let secure = free_port();
    let TemplateSource::File(template) = place.nginx.template_with_ports(place.port(), secure) else { panic!() };
    let lb = place.balancer_with("lb", &place.settings(&template.display().to_string(), &place.target()));
    place.await_served(&lb, "any.example", &["503"]);
    let answer = get(place.port(), "any.example", "/").unwrap();
    assert_eq!(answer.headers.get("retry-after").map(String::as_str), Some("5"));
    assert!(answer.body.contains("Nothing is served here yet"), "{}", answer.body);
    let status = lb.wait_json("/v1/status", "it is in use", |status| status["generate"]["ok"] == true);
    assert_eq!(status["generate"]["target"], place.target().display().to_string());
    let origin = Origin::http_line("a");
    let _a = place.cluster.backend("a", &[&format!("web:{},domain=site.example", origin.port())]);
    place.await_served(&lb, "site.example", &["a"]);
}

// ---- writes and reloads ---------------------------------------------------------------------------------------------

#[test]
#[ignore = "needs nginx"]
fn all_balancers_write_the_same_file() {
    let place = Place::new();
    let other = place.cluster.path("other.conf");
    let (first, second) = (place.settings("nginx", &place.target()), place.settings_unused(&other));
    let mut lbs = [place.balancer_with("lb-1", &first), place.balancer_with("lb-2", &second)];
    let ports = [(); 3].map(|()| free_port());
    let fields = ["policy = \"hash\"\nweight = 50\n", "policy = \"least-connections\"\n", "path = \"/c\"\n"];
    let start = |at: usize| {
        let name = ["a", "b", "c"][at];
        let more = format!("domains = [\"{name}.example\", \"site.example\"]\n{}", fields[at]);
        place.backend_at(name, ports[at], &more)
    };
    let is_whole = |text: &str| ["# a\n", "# b\n", "# c\n"].iter().all(|node| text.contains(node));
    let mut backends = [0, 1, 2].map(start);
    let text = place.await_text(&lbs[0], "all three backends are in the file", is_whole);
    let same = |lb: &Node, path: &Path| {
        // On separate machines, both files would have the same path, and so the same marker.
        let [own, first] = [path, &place.target()].map(|target| nginx::reload_marker(target).display().to_string());
        let read = || fs::read_to_string(path).unwrap_or_default().replace(&own, &first);
        let context = || format!("{}\n--- expected\n{text}\n{}", read(), lb.log());
        poll_slowly(LIMIT, &format!("{} has the same bytes", path.display()), context, || {
            (read() == text).then_some(())
        });
    };
    same(&lbs[1], &other);

    // Restart all nodes in another order, without the generated files.
    lbs.iter_mut().for_each(|lb| assert!(lb.end().success()));
    backends.iter_mut().for_each(|backend| assert_eq!(backend.node.end().code(), Some(128 + 15)));
    fs::remove_file(&other).unwrap();
    fs::write(place.target(), BEFORE).unwrap();
    let mut lbs: Vec<Node> = vec![place.balancer_with("lb-2", &second)];
    let _backends = [2, 0, 1].map(start);
    lbs.push(place.balancer_with("lb-1", &first));
    same(&lbs[0], &other);
    same(&lbs[1], &place.target());
}

/// Returns inode and modification time, which show whether a file was written.
fn stamp(path: &Path) -> (u64, i64, i64) {
    let metadata = fs::metadata(path).unwrap();
    (metadata.ino(), metadata.mtime(), metadata.mtime_nsec())
}

#[test]
#[ignore = "needs nginx"]
fn irrelevant_changes_cause_no_write_and_no_reload() {
    let place = Place::new();
    let settings = place.settings("nginx", &place.target())
        + "[[lb.allow]]\ndomains = [\"site.example\"]\n[[lb.allow]]\ndomains = [\"*.site.example\"]\n";
    let mut lb = place.balancer_with("lb", &settings);
    let backends = ["a", "b", "c"].map(|name| place.backend(name, &["site.example"]));
    place.await_served(&lb, "site.example", &["a", "b", "c"]);
    let metric = |lb: &Node, name: &str| lb.metric(&format!("scrimp_generate_{name}_total")).unwrap();
    let wait_ok = |lb: &Node| {
        lb.wait_json("/v1/status", "it is in use", |status| status["generate"]["ok"] == true);
        // nginx uses the new file shortly before the reload is counted.
        poll_slowly(
            LIMIT,
            "all written files are in use",
            || lb.log(),
            || (metric(lb, "writes") == metric(lb, "reloads")).then_some(()),
        );
    };
    wait_ok(&lb);
    let state = |lb: &Node| (stamp(&place.target()), metric(lb, "writes"), metric(lb, "reloads"));
    let before = state(&lb);
    let unchanged_by = |what: &str, change: &dyn Fn()| {
        let renders = metric(&lb, "renders");
        change();
        poll_slowly(
            LIMIT,
            &format!("{what} is processed"),
            || lb.log(),
            || (metric(&lb, "renders") > renders).then_some(()),
        );
        wait_ok(&lb);
        assert_eq!(state(&lb), before, "{what}\n{}", lb.log());
    };
    let second = place.cluster.path("second.conf");
    let other = std::cell::RefCell::new(None);
    unchanged_by("another balancer comes", &|| {
        *other.borrow_mut() = Some(place.balancer_with("second", &place.settings_unused(&second)));
    });
    unchanged_by("it goes", &|| assert!(other.borrow_mut().take().unwrap().end().success()));
    unchanged_by("an offer that is not allowed", &|| {
        *other.borrow_mut() = Some(place.backend("mallory", &["bank.example"]).node);
    });
    unchanged_by("the same configuration again", &|| lb.signal(Signal::HUP));
    let refused = lb.wait_json("/v1/status", "it is refused", |status| status["refused"][0]["node"] == "mallory");
    assert!(refused["problems"].to_string().contains("lb.allow does not let backends claim bank.example"), "{refused}");
    for backend in &backends {
        backend.node.signal(Signal::HUP);
    }
    place.await_served(&lb, "site.example", &["a", "b", "c"]);

    // A restart of the balancer changes nothing either.
    assert!(lb.end().success());
    let stamped = stamp(&place.target());
    let lb = place.balancer_with("lb", &settings);
    lb.wait_ready_backends("web", 3);
    lb.wait_problem(&["bank.example"]);
    wait_ok(&lb);
    assert_eq!((stamp(&place.target()), metric(&lb, "writes"), metric(&lb, "reloads")), (stamped, 0.0, 0.0));
    assert_eq!(before.0, stamped);

    // A real change is written.
    let _d = place.backend("d", &["site.example"]);
    place.await_served(&lb, "site.example", &["a", "b", "c", "d"]);
    wait_ok(&lb);
    assert_ne!(stamp(&place.target()), stamped);
    assert_eq!((metric(&lb, "writes"), metric(&lb, "reloads")), (1.0, 1.0), "{}", lb.log());
}

// ---- errors ---------------------------------------------------------------------------------------------------------

/// Returns the output of `scrimp status` in one line.
fn status(lb: &Node) -> String {
    let (_, text) = node::run(&["status", "--admin", &format!("unix:{}", lb.socket.display())]);
    // The output is wrapped for terminals.
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn await_problem(lb: &Node, parts: &[&str]) {
    poll_slowly(
        LIMIT,
        &format!("status says {parts:?}"),
        || status(lb) + "\n" + &lb.log(),
        || {
            let text = status(lb);
            parts.iter().all(|part| text.contains(part)).then_some(())
        },
    );
}

#[test]
#[ignore = "needs nginx"]
fn error_in_another_nginx_file_is_reported() {
    let place = Place::new();
    let lb = place.balancer("lb");
    let _a = place.backend("a", &["site.example"]);
    place.await_served(&lb, "site.example", &["a"]);
    let (text, stamped) = (place.text(), stamp(&place.target()));
    let broken = place.target().with_file_name("zz-mine.conf");
    fs::write(&broken, "# mine\nserver { listn 1; }\n").unwrap();
    let _b = place.backend("b", &["site.example"]);
    await_problem(&lb, &["unknown directive \"listn\" in", "zz-mine.conf:2", "scrimp's own file is in order"]);
    assert_eq!((place.text(), stamp(&place.target())), (text, stamped));
    assert_eq!(place.served("site.example"), BTreeSet::from(["a".to_owned()]));
    assert_eq!(lb.metric("scrimp_generate_up_to_date"), Some(0.0));
    fs::remove_file(&broken).unwrap();
    place.await_served(&lb, "site.example", &["a", "b"]);
    await_problem(&lb, &["no problems"]);
    assert_eq!(lb.metric("scrimp_generate_up_to_date"), Some(1.0));
}

/// nginx 1.25.1 and later warns twice of each HTTPS site, and prints an error or a duplicate name only afterwards.
#[test]
#[ignore = "needs nginx"]
fn warnings_about_60_https_sites_hide_no_problem() {
    let place = Place::new();
    let authority = tls::Authority::new();
    let files = authority.site("all", &["*.sites.example"]).files;
    let certificate = format!("[[lb.certificate]]\nchain = {:?}\nkey = {:?}\n", files.chain, files.key);
    let own = place.target().with_file_name("zz-mine.conf");
    fs::write(&own, format!("server {{ listen {}; server_name 7.sites.example; }}\n", place.port())).unwrap();

    let origin = Origin::greeting("web");
    let site = |number: u16| {
        let domains = format!("domains = [\"{number}.sites.example\"]\n");
        web(origin.port(), place.port(), &domains).replace("\"web\"", &format!("\"site-{number}\""))
    };
    let lb = place.balancer_with("lb", &(place.settings("nginx", &place.target()) + &certificate));
    let _backends = [("a", 0..30), ("b", 30..60)]
        .map(|(name, numbers)| place.cluster.start("backend", name, &numbers.map(site).collect::<String>(), &[]));
    place.await_text(&lb, "the file has all sites", |text| {
        (0..60).all(|number| text.contains(&format!("server_name {number}.sites.example;")))
    });
    eventually("the file is in use", || lb.metric("scrimp_generate_up_to_date") == Some(1.0));
    await_problem(&lb, &["nginx ignores one of two servers for 7.sites.example"]);

    fs::write(&own, "# mine\nserver { listn 1; }\n").unwrap();
    let _c = place.cluster.start("backend", "c", &site(60), &[]);
    await_problem(&lb, &["unknown directive \"listn\" in", "zz-mine.conf:2", "scrimp's own file is in order"]);
}

#[test]
#[ignore = "needs nginx"]
fn default_site_of_debian_is_reported() {
    let place = Place::new();
    let site = place.target().with_file_name("default.conf");
    let port = place.port();
    let text = format!(
        "server {{\n listen {port} default_server;\n listen [::]:{port} default_server;\n server_name _;\n root /var/www/html;\n}}\n"
    );
    fs::write(&site, text).unwrap();
    let lb = place.balancer("lb");
    let _a = place.backend("a", &["site.example"]);
    lb.wait_ready_backends("web", 1);
    let is_named = || Some(status(&lb)).filter(|text| text.contains("remove /etc/nginx/sites-enabled/default"));
    poll_slowly(SOON, "status names the default site", || status(&lb), is_named);
    fs::remove_file(&site).unwrap();
    place.await_served(&lb, "site.example", &["a"]);
    await_problem(&lb, &["no problems"]);
}

#[test]
#[ignore = "needs nginx"]
fn two_files_with_one_server_name_are_reported() {
    let place = Place::new();
    let own = |name: &str| place.target().with_file_name(name);
    for name in ["one.conf", "two.conf"] {
        fs::write(own(name), format!("server {{ listen {}; server_name mine.example; }}", place.port())).unwrap();
    }
    let lb = place.balancer("lb");
    let _a = place.backend("a", &["site.example"]);
    place.await_served(&lb, "site.example", &["a"]);
    let files = format!("in {} and {}", own("one.conf").display(), own("two.conf").display());
    await_problem(&lb, &["nginx ignores one of two servers for mine.example", &files]);
    fs::remove_file(own("two.conf")).unwrap();
    await_problem(&lb, &["no problems"]);
}

#[test]
#[ignore = "needs nginx"]
fn stopped_nginx_is_reported_and_starts_with_the_newest_file() {
    let mut place = Place::prepare();
    let lb = place.balancer("lb");
    let _a = place.backend("a", &["site.example"]);
    await_problem(&lb, &["nginx is not running. What to do: start it (systemctl start nginx)"]);
    place.await_text(&lb, "the newest file is in place", |text| text.contains("# a\n"));
    // Reloading the balancer must not clear the problem.
    let renders = lb.metric("scrimp_generate_renders_total");
    lb.signal(Signal::HUP);
    poll_slowly(
        LIMIT,
        "it tries again",
        || lb.log(),
        || (lb.metric("scrimp_generate_renders_total") > renders).then_some(()),
    );
    await_problem(&lb, &["nginx is not running"]);
    place.nginx.launch();
    place.await_served(&lb, "site.example", &["a"]);
    await_problem(&lb, &["no problems"]);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_that_does_not_start_with_the_machine_is_reported() {
    let mut place = Place::new();
    let lb = place.balancer("lb");
    let _a = place.backend("a", &["site.example"]);
    place.await_served(&lb, "site.example", &["a"]);
    let text = place.text();
    drop(lb);
    place.nginx.stop();
    let lb = place.balancer("lb");
    await_problem(&lb, &["nginx is not running"]);
    assert_eq!(place.text(), text);
}

#[test]
#[ignore = "needs nginx"]
fn nginx_gets_a_renewed_certificate_without_a_reload() {
    let (place, authority) = (Place::new(), tls::Authority::new());
    let [old, new] = ["old", "new"].map(|file| authority.site(file, &["site.example"]).files);
    let certificate = format!("[[lb.certificate]]\nchain = {:?}\nkey = {:?}\n", old.chain, old.key);
    let lb = place.balancer_with("lb", &(place.settings("nginx", &place.target()) + &certificate));
    let _a = place.backend("a", &["site.example"]);
    let address = ([127, 0, 0, 1], place.port()).into();
    let leaf = || tls::connect(address, &tls::any_client(), Some("site.example")).map(|client| tls::leaf(&client)).ok();
    let first = poll_slowly(LIMIT, "nginx serves the certificate", || lb.log(), leaf);
    tls::replace(&old, &new);
    let context = || format!("{}\n{}", lb.log(), place.nginx.error_log());
    poll_slowly(LIMIT, "nginx serves the new one", context, || leaf().filter(|now| *now != first));
}

#[test]
#[ignore = "needs nginx and setpriv"]
fn unwritable_folder_is_reported() {
    let mut place = Place::new();
    // Drop the capability with which root can write everywhere. The systemd unit drops it too.
    place.cluster.under =
        vec![require::program("setpriv").display().to_string(), "--bounding-set=-dac_override".into()];
    let lb = place.balancer("lb");
    place.cluster.under.clear();
    let _a = place.backend("a", &["site.example"]);
    place.await_served(&lb, "site.example", &["a"]);
    let (text, stamped) = (place.text(), stamp(&place.target()));
    let target = place.target();
    let directory = target.parent().unwrap();
    let allow = |mode| fs::set_permissions(directory, fs::Permissions::from_mode(mode)).unwrap();
    allow(0o555);
    let _b = place.backend("b", &["site.example"]);
    let fix = format!("let the user that scrimp runs as write to {}", directory.display());
    await_problem(&lb, &["Permission denied", &fix]);
    assert_eq!((place.text(), stamp(&place.target())), (text, stamped));
    assert_eq!(place.served("site.example"), BTreeSet::from(["a".to_owned()]));
    allow(0o755);
    place.await_served(&lb, "site.example", &["a", "b"]);
    await_problem(&lb, &["no problems"]);
}

#[test]
#[ignore = "needs nginx"]
fn file_that_nginx_loads_through_a_link_is_accepted() {
    let place = Place::new();
    let target = place.cluster.path("available.conf");
    fs::remove_file(place.target()).unwrap();
    std::os::unix::fs::symlink(&target, place.target()).unwrap();

    let settings = place.settings("nginx", &target);
    let file = place.cluster.path("check.toml");
    fs::write(&file, &settings).unwrap();
    let [file, key] = [&file, &place.cluster.key].map(|path| path.display().to_string());
    let check =
        || node::run(&["check", "--role", "lb", "--seed", &place.cluster.seed, "--config", &file, "--key", &key]);

    // The default server of an earlier run must not count as another file's.
    fs::write(&target, "server { listen 80 default_server; }\n").unwrap();
    let (status, said) = check();
    assert!(status.success(), "{said}");

    fs::remove_file(&target).unwrap();
    let (status, said) = check();
    assert!(!status.success() && said.contains("an empty file is enough"), "{said}");

    let lb = place.balancer_with("lb", &settings);
    let _a = place.backend("a", &["site.example"]);
    place.await_served(&lb, "site.example", &["a"]);
    await_problem(&lb, &["no problems"]);
}

#[test]
#[ignore = "needs nginx"]
fn file_that_nginx_does_not_load_is_reported() {
    let place = Place::new();
    let directory = place.cluster.path("elsewhere");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("scrimp.conf"), BEFORE).unwrap();
    let lb = place.balancer_with("lb", &place.settings("nginx", &directory.join("scrimp.conf")));
    let _a = place.backend("a", &["site.example"]);
    let include = format!("include {}/*.conf;", directory.display());
    await_problem(&lb, &["nginx does not load", &include]);
    assert_eq!(lb.metric("scrimp_generate_reloads_total"), Some(0.0));
    assert_eq!(fs::read_to_string(directory.join("scrimp.conf")).unwrap(), BEFORE);
    fs::write(place.target().with_file_name("more.conf"), include).unwrap();
    place.await_served(&lb, "site.example", &["a"]);
    await_problem(&lb, &["no problems"]);
}

#[test]
#[ignore = "needs nginx"]
fn reload_applies_valid_settings_and_ignores_invalid_ones() {
    let place = Place::new();
    let lb = place.balancer("lb");
    let _a = place.backend("a", &["site.example"]);
    place.await_served(&lb, "site.example", &["a"]);
    let admin = format!("unix:{}", lb.socket.display());
    let reload = |settings: &str| {
        fs::write(&lb.config, settings).unwrap();
        node::run(&["reload", "--admin", &admin])
    };
    let built_in = fs::read_to_string(repository("templates/nginx.conf.tera")).unwrap();
    let template = place.cluster.path("mine.tera");
    fs::write(&template, format!("{built_in}# mine: {{{{ pools | length }}}} pools\n")).unwrap();
    let mine = place.settings(&template.display().to_string(), &place.target());

    let (outcome, said) = reload(&mine);
    assert!(outcome.success(), "{said}");
    let text = place.await_text(&lb, "my template is in use", |text| text.ends_with("# mine: 1 pools\n"));
    place.await_served(&lb, "site.example", &["a"]);
    let stamped = stamp(&place.target());

    fs::write(&template, "one\n{% for pool in pool %}\n").unwrap();
    let nowhere = place.settings("nginx", Path::new("/nonexistent/scrimp.conf"));
    let misspelt = mine.replace("target", "taget");
    for (settings, parts) in [
        (&mine, ["mine.tera, line 3: Unexpected end", "nginx.conf.tera"]),
        (&nowhere, ["/nonexistent", "mkdir -p"]),
        (&misspelt, ["taget", "did you mean"]),
    ] {
        let (outcome, said) = reload(settings);
        let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(!outcome.success() && parts.iter().all(|part| said.contains(part)), "{parts:?}: {said}");
        assert!(lb.log().contains("the old one stays in use"), "{}", lb.log());
    }
    assert_eq!((place.text(), stamp(&place.target())), (text, stamped));
    // The earlier template stays in use.
    let _b = place.backend("b", &["shop.example"]);
    place.await_text(&lb, "my template is still in use", |text| text.ends_with("# mine: 2 pools\n"));
    place.await_served(&lb, "shop.example", &["b"]);

    let (outcome, said) = reload(&place.settings("nginx", &place.target()));
    assert!(outcome.success(), "{said}");
    place.await_text(&lb, "the built-in template is in use again", |text| !text.contains("# mine"));
    place.await_served(&lb, "site.example", &["a"]);
}

// ---- render and check -----------------------------------------------------------------------------------------------

/// Runs a command and returns its standard output.
fn output(arguments: &[&str]) -> (ExitStatus, String) {
    let output = node::scrimp().args(arguments).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    (output.status, String::from_utf8(output.stdout).unwrap())
}

#[test]
#[ignore = "needs nginx"]
fn render_prints_the_content_of_the_file() {
    let place = Place::new();
    let lb = place.balancer("lb");
    let site = "domains = [\"site.example\", \"*.site.example\"]\npolicy = \"two-choices\"\n";
    let _a = place.backend_at("a", free_port(), &format!("{site}weight = 200\n"));
    let _b = place.backend_at("b", free_port(), &format!("{site}health = {{ path = \"/\" }}\n"));
    let mut gone = place.backend_at("gone", free_port(), "domains = [\"gone.example\"]\npath = \"/x\"\n");
    let silent = format!("db:{},domain=silent.example,listen={}", free_port(), place.port());
    let _silent = place.cluster.backend("silent", &[&silent]);
    place.await_served(&lb, "site.example", &["a", "b"]);
    place.await_text(&lb, "all are there", |text| text.contains("# gone\n") && text.contains("silent.example"));
    gone.node.kill();
    await_problem(&lb, &["gone is down, so gone.example"]);
    let text = place.await_text(&lb, "it is left out", |text| !text.contains("# gone\n"));
    assert!(text.contains("gone.example") && text.contains("random two least_conn;"), "{text}");

    let admin = format!("unix:{}", lb.socket.display());
    let config = lb.config.display().to_string();
    let (_, rendered) = output(&["render", "--config", &config, "--admin", &admin]);
    assert_eq!(rendered, place.text());

    // From a saved roster, without a running balancer.
    let (_, saved) = output(&["apps", "--json", "--admin", &admin]);
    let roster = place.cluster.path("roster.json");
    fs::write(&roster, saved).unwrap();
    let stamped = stamp(&place.target());
    drop(lb);
    let (_, rendered) = output(&["render", "--config", &config, "--from", &roster.display().to_string()]);
    assert_eq!(rendered, text);
    assert_eq!(stamp(&place.target()), stamped);
}

#[test]
#[ignore = "needs nginx"]
fn check_finds_errors_before_the_first_write() {
    let place = Place::new();
    let file = place.cluster.path("check.toml");
    let check = |settings: &str, path: Option<&Path>| {
        fs::write(&file, settings).unwrap();
        let mut command = node::scrimp();
        command.args(["check", "--role", "lb", "--seed", &place.cluster.seed, "--config"]).arg(&file);
        command.arg("--key").arg(&place.cluster.key);
        command.envs(path.map(|path| ("PATH", path)));
        let output = command.stdin(Stdio::null()).output().unwrap();
        let said = [output.stdout, output.stderr].concat();
        (output.status.code().unwrap(), String::from_utf8(said).unwrap())
    };
    let right = place.settings("nginx", &place.target());
    let (status, said) = check(&right, None);
    assert!(status == 0 && said.contains("nginx accepts the new"), "{status} {said}");
    assert_eq!(place.text(), BEFORE);

    let template = place.cluster.path("mine.tera");
    fs::write(&template, "# one\n# two\n{% if pools %}\n").unwrap();
    let (status, said) = check(&place.settings(&template.display().to_string(), &place.target()), None);
    assert!(status != 0 && said.contains(&format!("{}, line 4", template.display())), "{status} {said}");
    fs::write(&template, "# one\n{{ pools | nonsense }}\n").unwrap();
    let (status, said) = check(&place.settings(&template.display().to_string(), &place.target()), None);
    assert!(status != 0 && said.contains(&format!("{}, line 2", template.display())), "{status} {said}");

    fs::write(&template, "# mine\n").unwrap();
    let mine = place.settings(&template.display().to_string(), &place.target());
    let (status, said) = check(&format!("{mine}[lb.backend-tls]\nserver-name = \"a.example\"\n"), None);
    assert!(status != 0 && said.contains("mine.tera: it ignores lb.backend-tls.server-name"), "{status} {said}");

    let bare = format!("[lb]\nmode = \"generate\"\n[lb.generate]\ntarget = {:?}\n", place.target());
    let empty = place.cluster.path("empty");
    fs::create_dir(&empty).unwrap();
    let (status, said) = check(&bare, Some(&empty));
    assert!(status != 0 && said.contains("nginx is not installed: apt-get install nginx"), "{status} {said}");

    let wrong = place.cluster.path("wrong.pem");
    let certificate = |chain: &Path| format!("{right}[[lb.certificate]]\nchain = {chain:?}\nkey = {chain:?}\n");
    let (status, said) = check(&certificate(&wrong), None);
    let place_of_it = format!("{}:", file.display());
    assert!(
        status == 78 && said.contains("wrong.pem does not exist") && said.contains(&place_of_it),
        "{status} {said}"
    );
    fs::write(&wrong, "no certificate\n").unwrap();
    let (status, said) = check(&certificate(&wrong), None);
    assert!(status != 0 && said.contains("does not begin with a certificate"), "{status} {said}");

    // Errors that normally show only after the file is in place: a second default server (Debian ships one), a
    // directory that nginx does not load, and the wrong block.
    let other = place.target().with_file_name("other.conf");
    fs::write(&other, "server { listen 80 default_server; }\n").unwrap();
    let (status, said) = check(&right, None);
    assert!(status != 0 && said.contains("other.conf already is the default server"), "{status} {said}");
    fs::remove_file(&other).unwrap();
    let (status, said) = check(&place.settings("nginx", &place.cluster.path("scrimp.conf")), None);
    assert!(status != 0 && said.contains("nginx does not load"), "{status} {said}");
    let (status, said) = check(&place.settings("nginx-stream", &place.target()), None);
    assert!(status != 0 && said.contains("in its http block"), "{status} {said}");

    fs::write(&other, "nonsense;\n").unwrap();
    let (status, said) = check(&right, None);
    assert!(status != 0 && said.contains("other.conf:1"), "{status} {said}");
}

// ---- the systemd unit -----------------------------------------------------------------------------------------------

/// Returns the values of a setting in a unit file. An empty value removes the earlier ones.
fn unit_setting(unit: &str, name: &str) -> Vec<String> {
    let mut values = Vec::new();
    for value in unit.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('=')) {
        if value.is_empty() {
            values.clear();
        }
        values.extend(value.split_whitespace().map(|word| word.trim_start_matches('-').to_owned()));
    }
    values
}

#[test]
#[ignore = "needs root for the user of Debian's nginx"]
fn systemd_unit_grants_what_nginx_needs_and_no_more() {
    require::root();
    for program in ["nginx", "mount", "mountpoint", "setpriv", "unshare"] {
        require::program(program);
    }
    let unit = fs::read_to_string(repository("deploy/systemd/scrimp-lb-nginx.conf")).unwrap();
    let service = fs::read_to_string(repository("deploy/systemd/scrimp-lb.service")).unwrap();
    let settings: toml::Table =
        fs::read_to_string(repository("deploy/examples/lb-nginx.toml")).unwrap().parse().unwrap();
    let check = settings["lb"]["generate"]["check"].as_array().unwrap();
    let check: String = check.iter().map(|word| format!("'{}' ", word.as_str().unwrap())).collect();
    let capabilities = unit_setting(&unit, "CapabilityBoundingSet");
    let capabilities = capabilities.iter().map(|name| name.to_lowercase().replace("cap_", ",+"));
    let output = std::process::Command::new(repository("tests/tools/nginx-unit"))
        .env("WRITABLE", unit_setting(&unit, "ReadWritePaths").join(" "))
        .env("CAPABILITIES", capabilities.collect::<String>())
        .env("CHECK", check)
        .env("RELOAD", "nginx -s reload")
        .env("RUNTIME", format!("/run/{}", unit_setting(&service, "RuntimeDirectory").concat()))
        .output()
        .unwrap();
    let said = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(output.status.success(), "{said}");
}
