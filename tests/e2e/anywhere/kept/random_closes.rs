//! Numbered POSTs over a long-distance link, to a program that closes its connections at random moments. The delay lets
//! many requests cross the news of a close.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, thread};

use fastrand::Rng;
use support::hosts::{DISTANT_ENDS, Lab};
use support::node::Via;
use support::{
    Origin, PATIENCE, Wire, connect_from, eventually_within, frames, require, reset, short_or_full, test_seed,
};

const ROUND_TRIP_MS: u32 = 40;

/// The listen port of the application whose request bodies the balancer buffers.
const BUFFERED: u16 = 80;
/// The listen port of the application with `buffer-requests = false`.
const STREAMED: u16 = 8080;

/// The largest length of an ordinary body, in bytes.
const SMALL_MAX: usize = 1000;

/// The number of requests on one client connection. Their small bodies fit into the initial window of HTTP/2.
const REQUESTS_PER_CONNECTION: usize = 50;

/// The time after which the clients give up, so that a test that makes no progress ends.
const LOAD_TIME_MAX: Duration = Duration::from_secs(840);

/// When the program closes a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Closes {
    AtAnyMoment,
    /// Only after a complete response with `Connection: close`.
    AsAnnounced,
}

/// The program's record of its requests, by their numbers.
#[derive(Default)]
struct Journal {
    /// How often the first line of each request has arrived, even after the program had closed its sending half.
    arrivals: BTreeMap<usize, usize>,
    /// The requests for which the program has sent a complete response.
    completed: BTreeSet<usize>,
}

/// Returns a body that belongs to only one request.
fn body_of(number: usize, length: usize) -> Vec<u8> {
    format!("{number},").bytes().cycle().take(length).collect()
}

/// Returns a random length of a body. One in a hundred is above the 64 KiB that the balancer keeps in memory.
fn random_length(random: &mut Rng) -> usize {
    if random.u8(..100) == 0 { random.usize(66_000..150_000) } else { random.usize(10..=SMALL_MAX) }
}

/// How a response marks the end of its body.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Framing {
    Length,
    Chunked,
    UntilClose,
}

impl Framing {
    /// Returns a response with status 200. `headers` are extra header lines, each ending with CRLF.
    fn response(self, headers: &str, body: &[u8]) -> Vec<u8> {
        let length = body.len();
        let (before, after) = match self {
            Self::Length => (format!("Content-Length: {length}\r\n\r\n"), ""),
            Self::Chunked => (format!("Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n"), "\r\n0\r\n\r\n"),
            Self::UntilClose => ("\r\n".to_owned(), ""),
        };
        [format!("HTTP/1.1 200 OK\r\n{headers}{before}").as_bytes(), body, after.as_bytes()].concat()
    }
}

/// The program's next step on a connection.
enum Next {
    KeepAlive,
    /// Sends a FIN between two requests, and records a request that still arrives.
    HalfClose,
    Close,
    Reset,
}

/// One connection of the program.
struct Connection {
    reader: BufReader<TcpStream>,
    closes: Closes,
    random: Rng,
    journal: Arc<Mutex<Journal>>,
}

impl Connection {
    fn serve(mut self) -> io::Result<()> {
        self.reader.get_ref().set_nodelay(true)?;

        let mut next = if self.misbehaves(2) { Next::HalfClose } else { Next::KeepAlive };
        while matches!(next, Next::KeepAlive) {
            next = if self.times_out()? { Next::HalfClose } else { self.serve_request()? };
        }

        match next {
            Next::HalfClose => {
                let _ = self.reader.get_ref().shutdown(Shutdown::Write);
                self.read_number()?;
            }
            Next::Reset => reset(self.reader.into_inner()),
            Next::KeepAlive | Next::Close => {}
        }
        Ok(())
    }

    /// Decides whether to close without notice, with a probability in percent.
    fn misbehaves(&mut self, percent: u8) -> bool {
        self.closes == Closes::AtAnyMoment && self.random.u8(..100) < percent
    }

    /// Sometimes waits for the next request with an idle timeout of about a round trip. Returns whether that expired.
    fn times_out(&mut self) -> io::Result<bool> {
        if !self.misbehaves(20) {
            return Ok(false);
        }

        let timeout = Duration::from_millis(self.random.u32(1..2 * ROUND_TRIP_MS).into());
        self.reader.get_ref().set_read_timeout(Some(timeout))?;
        let has_expired = self.reader.fill_buf().is_err();
        self.reader.get_ref().set_read_timeout(None)?;
        Ok(has_expired)
    }

    fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        match self.reader.read_line(&mut line)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(line.trim_end().to_ascii_lowercase()),
        }
    }

    /// Reads a request line, and records its number. Returns `None` for a request of scrimp itself, such as a probe.
    fn read_number(&mut self) -> io::Result<Option<usize>> {
        let line = self.read_line()?;
        let Some(target) = line.strip_prefix("post /") else { return Ok(None) };

        let number = target.split(' ').next().unwrap().parse().unwrap();
        *self.journal.lock().unwrap().arrivals.entry(number).or_default() += 1;
        Ok(Some(number))
    }

    /// Reads the headers of a request, and returns the length of its body.
    fn read_headers(&mut self) -> io::Result<usize> {
        let mut length = 0;
        loop {
            let line = self.read_line()?;
            if line.is_empty() {
                return Ok(length);
            }
            if let Some(value) = line.strip_prefix("content-length: ") {
                length = value.parse().unwrap();
            }
        }
    }

    fn serve_request(&mut self) -> io::Result<Next> {
        let number = self.read_number()?;
        let length = self.read_headers()?;
        let Some(number) = number else {
            self.reader.get_mut().write_all(&Framing::Length.response("Connection: close\r\n", b""))?;
            return Ok(Next::Close);
        };

        let is_abandoned = self.misbehaves(2);
        let mut body = vec![0; if is_abandoned { self.random.usize(..=length) } else { length }];
        self.reader.read_exact(&mut body)?;
        if is_abandoned {
            return Ok(self.close_or_reset());
        }

        if body != body_of(number, length) {
            self.reader.get_mut().write_all(b"HTTP/1.0 400 Corrupt Body\r\n\r\n")?;
            return Ok(Next::Close);
        }
        self.respond(number, &body)
    }

    /// Sends the request's body back, or only a part of that response.
    fn respond(&mut self, number: usize, body: &[u8]) -> io::Result<Next> {
        let framing = self.random.choice([Framing::Length, Framing::Chunked, Framing::UntilClose]).unwrap();
        let announces_close = framing == Framing::UntilClose || self.random.u8(..4) == 0;
        let response = framing.response(if announces_close { "Connection: close\r\n" } else { "" }, body);

        if self.misbehaves(3) {
            // Send no byte of the last chunk, because a client may then regard the body as complete (RFC 9112, 8).
            let longest = response.len() - if framing == Framing::Chunked { "0\r\n\r\n".len() } else { 1 };

            // Cut half of these responses within their first 40 bytes, which is usually in the head.
            let limit = if self.random.bool() { longest.min(40) } else { longest };
            let cut = self.random.usize(..=limit);
            self.reader.get_mut().write_all(&response[..cut])?;

            // A FIN would be the regular end of a body without a length.
            return Ok(if framing == Framing::UntilClose { Next::Reset } else { self.close_or_reset() });
        }

        self.journal.lock().unwrap().completed.insert(number);
        self.reader.get_mut().write_all(&response)?;
        if !announces_close {
            return Ok(if self.misbehaves(10) { Next::HalfClose } else { Next::KeepAlive });
        }

        // A reset discards unsent bytes. On loopback, a small response has arrived by the time that the write returns.
        let may_reset = framing != Framing::UntilClose && body.len() <= SMALL_MAX;
        Ok(if may_reset && self.random.bool() { Next::Reset } else { Next::HalfClose })
    }

    fn close_or_reset(&mut self) -> Next {
        if self.random.bool() { Next::Close } else { Next::Reset }
    }
}

fn start_program(closes: Closes, seed: u64, journal: &Arc<Mutex<Journal>>) -> Origin {
    let journal = Arc::clone(journal);
    let seeds = Mutex::new(Rng::with_seed(seed));
    Origin::start(move |stream| {
        let random = seeds.lock().unwrap().fork();
        let _ = Connection { reader: BufReader::new(stream), closes, random, journal: Arc::clone(&journal) }.serve();
    })
}

/// A client's connection to the balancer.
enum Client {
    Http1(Wire),
    Http2 { client: Box<frames::Client>, stream: u32 },
}

impl Client {
    /// Connects to either application. One in four connections uses HTTP/2.
    fn connect(random: &mut Rng) -> Self {
        let port = if random.u8(..4) == 0 { STREAMED } else { BUFFERED };
        let stream = connect_from([127, 0, 0, 1], SocketAddr::from(([127, 0, 0, 1], port))).unwrap();
        stream.set_write_timeout(Some(PATIENCE)).unwrap();

        if random.u8(..4) == 0 {
            Self::Http2 { client: Box::new(frames::Client::new(stream)), stream: 1 }
        } else {
            Self::Http1(Wire::new(stream))
        }
    }

    /// Sends a POST. Returns whether it got a complete response with status 200. Fails the test if that response belongs
    /// to another request, or if an error has another status than 502.
    fn post(&mut self, number: usize, random: &mut Rng) -> bool {
        let length = match self {
            Self::Http1(_) => random_length(random),
            Self::Http2 { .. } => random_length(random).min(SMALL_MAX),
        };
        let body = body_of(number, length);

        match self.exchange(&format!("/{number}"), &body) {
            Some((200, echo)) => {
                assert!(echo == body, "request {number} of {length} bytes got {:.200}", String::from_utf8_lossy(&echo));
                true
            }
            Some((502, _)) | None => false,
            Some((status, page)) => panic!("request {number} got {status}: {}", String::from_utf8_lossy(&page)),
        }
    }

    /// Returns the status and the body of the response, or `None` if it is incomplete.
    fn exchange(&mut self, path: &str, body: &[u8]) -> Option<(u16, Vec<u8>)> {
        let length = body.len().to_string();
        match self {
            Self::Http1(wire) => {
                // Ignore a failed write: the balancer may respond with an error before it has read a streamed body.
                let head = format!("POST {path} HTTP/1.1\r\nHost: a.example\r\nContent-Length: {length}\r\n\r\n");
                let _ = wire.stream.write_all(&[head.as_bytes(), body].concat());

                let sent_at = Instant::now();
                let response = wire.head().map(|mut response| {
                    wire.body(&mut response);
                    response
                });
                assert!(sent_at.elapsed() < PATIENCE, "the request for {path} hangs");
                response.filter(|response| !response.is_cut).map(|response| (response.status(), response.body))
            }
            Self::Http2 { client, stream } => {
                client.post(*stream, path, &[("content-length", &length)]);
                client.data(*stream, frames::END_STREAM, body);
                let response = client.response(*stream);
                *stream += 2;
                response.is_complete.then_some((response.status, response.body))
            }
        }
    }
}

/// The outcomes of the requests, as the clients have seen them.
#[derive(Default)]
struct Results {
    served: BTreeSet<usize>,
    failed: BTreeSet<usize>,
    connections: usize,
}

/// Sends `count` POSTs from many clients at once.
fn send_posts(count: usize, random: &mut Rng) -> Results {
    let next_number = AtomicUsize::new(0);
    let results = Mutex::new(Results::default());
    let began = Instant::now();

    let run_client = |mut random: Rng| {
        loop {
            let mut client = Client::connect(&mut random);
            results.lock().unwrap().connections += 1;

            for _ in 0..REQUESTS_PER_CONNECTION {
                let number = next_number.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return;
                }
                assert!(began.elapsed() < LOAD_TIME_MAX, "only {number} requests were sent in {LOAD_TIME_MAX:?}");

                if !client.post(number, &mut random) {
                    results.lock().unwrap().failed.insert(number);
                    break;
                }
                results.lock().unwrap().served.insert(number);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..short_or_full(64, 128) {
            let random = random.fork();
            scope.spawn(|| run_client(random));
        }
    });

    results.into_inner().unwrap()
}

/// Returns how many TCP connections this thread's host has accepted.
fn accepted_connections() -> usize {
    let counters = fs::read_to_string("/proc/thread-self/net/snmp").unwrap();
    let mut lines = counters.lines().filter(|line| line.starts_with("Tcp:"));
    let column = lines.next().unwrap().split(' ').position(|name| name == "PassiveOpens").unwrap();
    lines.next().unwrap().split(' ').nth(column).unwrap().parse().unwrap()
}

/// Sends the POSTs, and checks that each arrived exactly once and that the client saw what the program did. Returns the
/// requests that failed.
fn run(closes: Closes) -> BTreeSet<usize> {
    require::descriptors(4096);
    let mut random = Rng::with_seed(test_seed());
    let mut lab = Lab::public(&["lb", "web"]);
    let _link = lab.add_distant_link(["lb", "web"], ROUND_TRIP_MS);

    let journal = Arc::default();
    let programs = lab.inside("web", || [(); 2].map(|()| start_program(closes, random.u64(..), &journal)));
    let buffered = format!("buffered:{},listen={BUFFERED}", programs[0].port());
    let streamed = format!("streamed:{},listen={STREAMED},buffer-requests=false", programs[1].port());
    let [lb, web] = DISTANT_ENDS.map(|address| address.to_string());
    lab.start_with("lb", "lb", "[lb]\nworkers = 1", &["--advertise", &lb]);
    lab.start("web", "backend", &["--advertise", &web, "--app", &buffered, "--app", &streamed]);
    for app in ["buffered", "streamed"] {
        lab.node("lb").wait_ready_via(app, 1, Via::Tunnel);
    }

    let count = short_or_full(2000, 100_000);
    let results = lab.inside("lb", || send_posts(count, &mut random));
    let tunnel_connections = lab.inside("lb", accepted_connections) - results.connections;
    println!("{count} POSTs, {} failed, {tunnel_connections} tunnel connections", results.failed.len());

    let completed = journal.lock().unwrap().completed.clone();
    let invented = Vec::from_iter(results.served.difference(&completed));
    assert!(invented.is_empty(), "these cut responses looked complete: {invented:?}");
    let lost = Vec::from_iter(completed.difference(&results.served));
    assert!(lost.is_empty(), "these complete responses did not reach their clients: {lost:?}");

    // The program may read a request only after its client has got the error.
    let unwritten = || {
        let journal = journal.lock().unwrap();
        Vec::from_iter(results.failed.iter().copied().filter(|number| !journal.arrivals.contains_key(number)))
    };
    let context = || format!("these did not: {:?}", unwritten());
    eventually_within(PATIENCE, "each failed request reached the program", context, || {
        unwritten().is_empty().then_some(())
    });

    let journal = journal.lock().unwrap();
    let repeated = Vec::from_iter(journal.arrivals.iter().filter(|(_, times)| **times > 1));
    assert!(repeated.is_empty(), "these requests arrived more than once: {repeated:?}");

    // The program closes about every second connection. The checks above would prove nothing about kept tunnel
    // connections if each such close had ended one.
    assert!(tunnel_connections < count / 3, "{count} POSTs took {tunnel_connections} tunnel connections");
    results.failed
}

#[test]
#[ignore = "needs root and Python"]
fn random_closes_repeat_no_post_and_fail_only_written_ones() {
    assert!(!run(Closes::AtAnyMoment).is_empty(), "the program has cut no request");
}

#[test]
#[ignore = "needs root and Python"]
fn announced_closes_fail_no_post() {
    assert_eq!(run(Closes::AsAnnounced), BTreeSet::new());
}
