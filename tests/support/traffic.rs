//! Clients that send GET and POST requests over persistent HTTP/1.1 and HTTP/2 connections, and record the outcome of
//! each request.
//!
//! Each request has an id, which the [`Application`] logs. So the [`Account`] knows both what the client got, and how
//! often the request was executed. If a balancer reports a request as unprocessed (REFUSED_STREAM, GOAWAY), the client
//! retries it, as browsers do. The retry gets a new id, so that a test can check that no application has executed the
//! old one.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::application::Application;
use crate::resolver::look_up;
use crate::{PATIENCE, Wire, frames, short_or_full};

/// The number of clients, and the kind of requests that they send.
#[derive(Debug, Clone)]
pub struct Load {
    /// The number of HTTP/1.1 connections, each with one request at a time.
    pub http1: usize,
    /// The number of HTTP/2 connections, each with up to [`STREAMS`] requests at a time.
    pub http2: usize,
    /// The delay of a client after each response.
    pub pause: Duration,
    /// Whether every fourth request is a POST. All other requests are GET.
    pub has_posts: bool,
    /// One in this many requests takes the time [`SLOW`]. With 0, no request is slow.
    pub slow_every: u64,
    /// Whether an HTTP/1.1 client sends its next request on the same connection.
    pub keep_alive: bool,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            http1: 12,
            http2: 4,
            pause: Duration::from_millis(10),
            has_posts: true,
            slow_every: 500,
            keep_alive: true,
        }
    }
}

impl Load {
    /// Returns about a third of the default request rate, to save CPU time. If `SCRIMP_TEST_FULL` is set, returns the
    /// default.
    pub fn light() -> Self {
        let full = Self::default();
        Self { pause: short_or_full(Duration::from_millis(40), full.pause), ..full }
    }
}

/// Maximum number of concurrent requests on each HTTP/2 connection.
const STREAMS: usize = 4;

/// How long an application takes for a slow request.
pub const SLOW: Duration = Duration::from_secs(3);

/// A request counts as failed once the balancer has refused it as unprocessed this many times.
const REFUSALS_MAX: usize = 10;

/// A request, and what became of it.
#[derive(Debug, Clone)]
pub struct Request {
    pub id: u64,
    pub is_post: bool,
    is_http2: bool,
    /// The time for which the application is asked to delay its response to this request.
    milliseconds: u128,
    pub began: Instant,
    pub ended: Instant,
    /// The ids of earlier attempts of this request, which a balancer has refused as unprocessed.
    refused: Vec<u64>,
    /// The status of the response, or what went wrong on the connection.
    pub outcome: Result<u16, String>,
}

impl Request {
    pub fn has_succeeded(&self) -> bool {
        self.outcome == Ok(200)
    }

    fn method(&self) -> &'static str {
        if self.is_post { "POST" } else { "GET" }
    }

    fn path(&self) -> String {
        format!("/{}/{}", self.id, self.milliseconds)
    }

    /// Records the response to this request. With status 200, the body must be the request's id.
    fn finish_with_response(&mut self, status: u16, body: &[u8]) {
        let is_own = status != 200 || body == self.id.to_string().as_bytes();
        self.finish(if is_own { Ok(status) } else { Err("it got the response to another request".to_owned()) });
    }

    fn finish(&mut self, outcome: Result<u16, String>) {
        self.ended = Instant::now();
        self.outcome = outcome;
    }
}

/// Where the clients connect to.
enum Target {
    /// The addresses of balancers. If one refuses the connection, a client tries the next one.
    Listed(Vec<SocketAddr>),
    /// Port 80 of a DNS name. A client tries only one of its addresses, as Java does. `cache` has the addresses and
    /// their expiry.
    Named { name: String, resolver: SocketAddr, cache: Mutex<Option<(Vec<Ipv4Addr>, Instant)>> },
}

impl Target {
    /// Returns the addresses that client number `client` tries, in that order.
    fn addresses(&self, client: usize) -> Result<Vec<SocketAddr>, String> {
        match self {
            Self::Listed(balancers) => {
                Ok(balancers.iter().copied().cycle().skip(client).take(balancers.len()).collect())
            }
            Self::Named { name, resolver, cache } => {
                let mut cache = cache.lock().unwrap();
                cache.take_if(|(_, expiry)| *expiry <= Instant::now());
                if cache.is_none() {
                    let found = look_up(*resolver, name).map_err(|error| format!("cannot resolve {name}: {error}"))?;
                    *cache = (!found.all.is_empty()).then(|| (found.all, Instant::now() + found.ttl));
                }

                let (addresses, _) = cache.as_ref().ok_or_else(|| format!("{name} has no address"))?;
                Ok(vec![(addresses[client % addresses.len()], 80).into()])
            }
        }
    }
}

/// State that all clients share.
struct Shared {
    target: Target,
    load: Load,
    next_id: AtomicU64,
    is_over: AtomicBool,
}

impl Shared {
    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    fn request(&self, is_http2: bool) -> Request {
        let id = self.new_id();
        let is_slow = self.load.slow_every > 0 && id % self.load.slow_every == 7;
        let now = Instant::now();
        Request {
            id,
            is_post: self.load.has_posts && id % 4 == 3,
            is_http2,
            milliseconds: if is_slow { SLOW.as_millis() } else { 0 },
            began: now,
            ended: now,
            refused: Vec::new(),
            outcome: Err("it has no response".to_owned()),
        }
    }

    /// Opens a connection for client number `client`. If all its addresses fail, returns the last error.
    fn connect(&self, client: usize) -> Result<TcpStream, String> {
        let mut last_error = String::new();
        for address in self.target.addresses(client)? {
            match TcpStream::connect_timeout(&address, PATIENCE) {
                Ok(stream) => {
                    stream.set_read_timeout(Some(PATIENCE)).unwrap();
                    stream.set_nodelay(true).unwrap();
                    return Ok(stream);
                }
                Err(error) => last_error = format!("cannot connect: {error}"),
            }
        }
        Err(last_error)
    }
}

/// Test clients that keep sending requests in the background.
pub struct Traffic {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<Vec<Request>>>,
}

impl Traffic {
    pub fn start(balancers: &[SocketAddr], load: Load) -> Self {
        Self::start_for(Target::Listed(balancers.to_vec()), load)
    }

    /// Starts clients that connect to port 80 of `name`. They cache each DNS answer of `resolver` for its TTL, and keep
    /// each connection for as long as the balancer allows.
    pub fn start_resolving(name: &str, resolver: SocketAddr, load: Load) -> Self {
        Self::start_for(Target::Named { name: name.to_owned(), resolver, cache: Mutex::default() }, load)
    }

    fn start_for(target: Target, load: Load) -> Self {
        let Load { http1, http2, .. } = load;
        let shared = Arc::new(Shared { target, load, next_id: AtomicU64::new(0), is_over: AtomicBool::new(false) });

        let clients = (0..http1 + http2).map(|client| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || if client < http1 { run_http1(&shared, client) } else { run_http2(&shared, client) })
        });
        let clients = clients.collect();
        Self { shared, clients }
    }

    /// Returns the number of requests that were sent so far.
    pub fn sent(&self) -> u64 {
        self.shared.next_id.load(Ordering::Relaxed)
    }

    /// Waits until the clients have sent this many more requests.
    pub fn wait_for(&self, more: u64) {
        let goal = self.sent() + more;
        while self.sent() < goal && self.clients.iter().any(|client| !client.is_finished()) {
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Stops the clients, waits until they have finished their open requests, and returns the results. `applications`
    /// must include every application that may have executed a request.
    pub fn stop<'a>(mut self, applications: impl IntoIterator<Item = &'a Application>) -> Account {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let requests = self.clients.drain(..).flat_map(|client| client.join().expect("a client panicked")).collect();

        let mut executions = HashMap::new();
        for application in applications {
            application.count_executions(&mut executions);
        }
        Account { requests, executions }
    }
}

impl Drop for Traffic {
    /// Stops the clients if a failed test has not called `stop`, because other tests keep running in this process.
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
    }
}

/// Runs client number `client`, which sends HTTP/1.1 requests one after another until the traffic is stopped.
fn run_http1(shared: &Shared, client: usize) -> Vec<Request> {
    let mut requests = Vec::new();
    let mut connection = None;

    while !shared.is_over() {
        let mut request = shared.request(false);

        // An idle connection becomes readable when the balancer closes it. Open a new one in that case.
        let reusable = connection.take().filter(|wire: &Wire| shared.load.keep_alive && !wire.is_readable());
        let wire = match reusable {
            Some(wire) => Ok(wire),
            None => shared.connect(client).map(Wire::new),
        };

        match wire {
            Ok(wire) => connection = send_http1(wire, &mut request),
            Err(error) => request.finish(Err(error)),
        }

        requests.push(request);
        thread::sleep(shared.load.pause);
    }

    requests
}

/// Sends a request and reads its response. Returns the connection if it can be used again.
fn send_http1(mut wire: Wire, request: &mut Request) -> Option<Wire> {
    let id = request.id.to_string();
    let body = if request.is_post { format!("Content-Length: {}\r\n\r\n{id}", id.len()) } else { "\r\n".to_owned() };
    let text = format!("{} {} HTTP/1.1\r\nHost: x\r\n{body}", request.method(), request.path());

    let sent = std::io::Write::write_all(&mut wire.stream, text.as_bytes());
    let Some(mut response) = sent.ok().and_then(|()| wire.head()) else {
        request.finish(Err("the connection ended without a response".to_owned()));
        return None;
    };

    wire.body(&mut response);
    if response.is_cut {
        request.finish(Err("the response is cut".to_owned()));
        return None;
    }

    request.finish_with_response(response.status(), &response.body);
    let must_close = response.field("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
    if must_close { None } else { Some(wire) }
}

/// An HTTP/2 connection with its open requests by stream.
struct Http2 {
    client: frames::Client,
    next_stream: u32,
    open: BTreeMap<u32, Request>,
}

/// The requests that were finished or refused during one read from an HTTP/2 connection.
#[derive(Default)]
struct Progress {
    /// The requests that have an outcome.
    finished: Vec<Request>,
    /// The requests that the balancer has reported as unprocessed, and that may be retried.
    refused: Vec<Request>,
}

impl Http2 {
    fn new(stream: TcpStream) -> Self {
        let mut client = frames::Client::without_preface(stream);
        client.send_bytes([frames::PREFACE, &frames::Frame::new(frames::SETTINGS, 0, 0, []).bytes()].concat());
        Self { client, next_stream: 1, open: BTreeMap::new() }
    }

    fn send(&mut self, request: Request) {
        let stream = self.next_stream;
        let path = request.path();
        let id = request.id.to_string();

        if request.is_post {
            self.client.post(stream, &path, &[("content-length", &id.len().to_string())]);
            self.client.data(stream, frames::END_STREAM, &id);
        } else {
            self.client.get(stream, &path);
        }

        self.open.insert(stream, request);
        self.next_stream += 2;
    }

    /// Whether the balancer accepts further requests on this connection.
    fn accepts(&self) -> bool {
        !self.client.is_closed && self.client.goaways.is_empty()
    }

    /// Reads for up to 10 ms, and removes the requests that have finished or were refused from the open ones.
    fn read(&mut self) -> Progress {
        self.client.read(Duration::from_millis(10));

        let is_settings = |frame: &frames::Frame| frame.kind == frames::SETTINGS && frame.flags == 0;
        if std::mem::take(&mut self.client.frames).iter().any(is_settings) {
            self.client.send(frames::SETTINGS, frames::ACK, 0, []);
        }

        // After GOAWAY, the balancer does not process streams with a higher id than the one in that frame.
        let last_processed = self.client.goaways.iter().map(|(last, _)| *last).min().unwrap_or(u32::MAX);

        let mut progress = Progress::default();
        for (stream, mut request) in std::mem::take(&mut self.open) {
            match self.client.responses.get(&stream).filter(|response| response.is_over()) {
                Some(response) if response.reset == Some(frames::REFUSED_STREAM) => progress.refused.push(request),
                Some(response) if !response.is_complete => {
                    request.finish(Err(format!("the stream was reset with code {:?}", response.reset)));
                    progress.finished.push(request);
                }
                Some(response) => {
                    request.finish_with_response(response.status, &response.body);
                    progress.finished.push(request);
                }
                None if stream > last_processed => progress.refused.push(request),
                None if self.client.is_closed || request.began.elapsed() > PATIENCE => {
                    request.finish(Err("the connection ended, or the response took too long".to_owned()));
                    progress.finished.push(request);
                }
                None => {
                    self.open.insert(stream, request);
                    continue;
                }
            }

            self.client.responses.remove(&stream);
        }

        progress
    }
}

/// Runs client number `client`, which sends several HTTP/2 requests at a time until the traffic is stopped.
fn run_http2(shared: &Shared, client: usize) -> Vec<Request> {
    let mut requests = Vec::new();
    let mut retries: Vec<Request> = Vec::new();
    let mut connections: Vec<Http2> = Vec::new();

    loop {
        let has_more_to_send = !shared.is_over() || !retries.is_empty();
        if !has_more_to_send && connections.iter().all(|connection| connection.open.is_empty()) {
            return requests;
        }

        // Keep a connection after GOAWAY until its open requests have finished. New requests need another connection.
        connections.retain(|connection| connection.accepts() || !connection.open.is_empty());
        if has_more_to_send && !connections.iter().any(Http2::accepts) {
            match shared.connect(client) {
                Ok(stream) => connections.push(Http2::new(stream)),
                Err(error) => {
                    let mut request = retries.pop().unwrap_or_else(|| shared.request(true));
                    request.finish(Err(error));
                    requests.push(request);
                }
            }
        }

        for connection in &mut connections {
            while connection.accepts() && connection.open.len() < STREAMS {
                let request = match retries.pop() {
                    Some(retry) => retry,
                    None if shared.is_over() => break,
                    None => shared.request(true),
                };
                connection.send(request);
            }

            let Progress { finished, refused } = connection.read();
            requests.extend(finished);

            // Retry under a new id, so that the application's log shows if it has wrongly executed the refused attempt.
            for mut request in refused {
                request.refused.push(std::mem::replace(&mut request.id, shared.new_id()));
                if request.refused.len() < REFUSALS_MAX {
                    retries.push(request);
                } else {
                    request.finish(Err("it was refused again and again".to_owned()));
                    requests.push(request);
                }
            }
        }

        thread::sleep(shared.load.pause);
    }
}

/// All requests with their outcomes, and how often the applications have executed them.
pub struct Account {
    pub requests: Vec<Request>,
    executions: HashMap<u64, usize>,
}

impl Account {
    fn executions(&self, id: u64) -> usize {
        self.executions.get(&id).copied().unwrap_or(0)
    }

    /// Returns how long the slowest request took.
    pub fn longest(&self) -> Duration {
        self.requests.iter().map(|request| request.ended - request.began).max().expect("no request was sent")
    }

    /// Returns the requests that did not get their own response with status 200.
    pub fn failed(&self) -> Vec<&Request> {
        self.requests.iter().filter(|request| !request.has_succeeded()).collect()
    }

    /// Returns the POST requests that were executed more than once.
    pub fn repeated_posts(&self) -> Vec<&Request> {
        self.requests.iter().filter(|request| request.is_post && self.executions(request.id) > 1).collect()
    }

    /// Returns the requests that an application has executed although a balancer has refused them as unprocessed.
    pub fn wrongly_refused(&self) -> Vec<&Request> {
        let is_executed = |id: &u64| self.executions(*id) > 0;
        self.requests.iter().filter(|request| request.refused.iter().any(is_executed)).collect()
    }

    /// Fails if a POST was executed twice, if an executed request was refused as unprocessed, or if a request got
    /// status 200 although no application has executed it.
    #[track_caller]
    pub fn check_executions(&self) {
        let is_invented = |request: &&Request| request.has_succeeded() && self.executions(request.id) == 0;
        let invented: Vec<&Request> = self.requests.iter().filter(is_invented).collect();

        for (wrong, what) in [
            (invented, "answered, but not executed"),
            (self.repeated_posts(), "executed more than once"),
            (self.wrongly_refused(), "executed, but called unprocessed"),
        ] {
            assert!(wrong.is_empty(), "{self}; {} were {what}, for example {:#?}", wrong.len(), wrong[0]);
        }
    }

    /// Fails unless each request got status 200, and [`Account::check_executions`] passes.
    #[track_caller]
    pub fn check_all_succeeded(&self) {
        self.check_executions();
        let failed = self.failed();
        let first = &failed[..failed.len().min(5)];
        assert!(failed.is_empty(), "{self}, for example {first:#?}");
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count =
            |is_counted: fn(&Request) -> bool| self.requests.iter().filter(|request| is_counted(request)).count();
        let refusals: usize = self.requests.iter().map(|request| request.refused.len()).sum();
        write!(
            f,
            "{} requests ({} POST, {} over HTTP/2, {} slow, {refusals} refusals repeated): {} GET and {} POST failed",
            self.requests.len(),
            count(|request| request.is_post),
            count(|request| request.is_http2),
            count(|request| request.milliseconds > 0),
            count(|request| !request.is_post && !request.has_succeeded()),
            count(|request| request.is_post && !request.has_succeeded()),
        )
    }
}
