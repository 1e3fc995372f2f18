//! Clients that flood the proxy with useless frames. The proxy must close their connections within 1 s or 1 MiB, and
//! other clients must not notice them.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use support::frames::*;
use support::http_proxy::HttpProxy;
use support::node::Cluster;
use support::{PATIENCE, SOON, promise, until};

use super::{counting_origin, origin, without_timeouts};

/// One kind of flood: the frames that an attacker sends.
struct Flood {
    what: &'static str,
    /// Sends frames once at the beginning.
    first: fn(&mut Client),
    /// Makes the frames that are repeated; gets the number of the repetition.
    again: fn(u32) -> Vec<u8>,
}

fn get(stream: u32, path: &str) -> Vec<u8> {
    Frame::new(HEADERS, END_HEADERS | END_STREAM, stream, request("GET", path, &[])).bytes()
}

fn frame(kind: u8, flags: u8, stream: u32, payload: impl AsRef<[u8]>) -> Vec<u8> {
    Frame::new(kind, flags, stream, payload).bytes()
}

const FLOODS: &[Flood] = &[
    Flood {
        what: "requests that are reset at once",
        first: |_| {},
        again: |number| {
            let stream = 1 + 2 * number;
            [get(stream, "/wait"), frame(RST_STREAM, 0, stream, CANCEL.to_be_bytes())].concat()
        },
    },
    Flood {
        what: "requests that are reset after a backend got them",
        first: |_| {},
        // Each request is reset 50 requests later, when the proxy has forwarded it.
        again: |number| {
            let reset = |number: u32| frame(RST_STREAM, 0, 1 + 2 * number, CANCEL.to_be_bytes());
            [get(1 + 2 * number, "/wait"), number.checked_sub(50).map_or(Vec::new(), reset)].concat()
        },
    },
    Flood {
        what: "requests that make the proxy reset them: WINDOW_UPDATE of 0",
        first: |_| {},
        again: |number| {
            let stream = 1 + 2 * number;
            [get(stream, "/wait"), frame(WINDOW_UPDATE, 0, stream, [0; 4])].concat()
        },
    },
    Flood {
        what: "requests that make the proxy reset them: DATA after the end",
        first: |_| {},
        again: |number| {
            let stream = 1 + 2 * number;
            [get(stream, "/wait"), frame(DATA, 0, stream, "x")].concat()
        },
    },
    Flood {
        what: "requests that are malformed",
        first: |_| {},
        again: |number| {
            frame(HEADERS, END_HEADERS | END_STREAM, 1 + 2 * number, request("GET", "/", &[("host", "b.example")]))
        },
    },
    Flood { what: "requests beyond the limit of streams", first: |_| {}, again: |number| get(1 + 2 * number, "/wait") },
    Flood { what: "PING", first: |_| {}, again: |_| frame(PING, 0, 0, [0; 8]) },
    Flood { what: "SETTINGS", first: |_| {}, again: |_| frame(SETTINGS, 0, 0, []) },
    Flood {
        what: "SETTINGS that change windows",
        first: |_| {},
        again: |number| frame(SETTINGS, 0, 0, setting(4, number)),
    },
    Flood { what: "empty DATA", first: |client| client.post(1, "/", &[]), again: |_| frame(DATA, 0, 1, []) },
    Flood {
        what: "DATA with only padding",
        first: |client| client.post(1, "/stall", &[]),
        again: |_| frame(DATA, PADDED, 1, [&[255][..], &[0; 255]].concat()),
    },
    Flood { what: "PRIORITY", first: |_| {}, again: |number| frame(PRIORITY, 0, 1 + 2 * number, [0, 0, 0, 0, 16]) },
    Flood {
        what: "WINDOW_UPDATE for a stream without data",
        first: |client| client.get(1, "/wait"),
        again: |_| frame(WINDOW_UPDATE, 0, 1, 1_u32.to_be_bytes()),
    },
    Flood {
        what: "WINDOW_UPDATE of one byte",
        first: |client| {
            client.sends_window_updates = false;
            client.send(SETTINGS, 0, 0, setting(4, 0));
            client.get(1, "/big");
        },
        again: |_| frame(WINDOW_UPDATE, 0, 1, 1_u32.to_be_bytes()),
    },
    Flood {
        what: "CONTINUATION",
        first: |client| client.send(HEADERS, 0, 1, request("GET", "/", &[])),
        again: |number| frame(CONTINUATION, 0, 1, block(&[(format!("x-{number}"), "y")])),
    },
    Flood {
        what: "empty CONTINUATION",
        first: |client| client.send(HEADERS, 0, 1, request("GET", "/", &[])),
        again: |_| frame(CONTINUATION, 0, 1, []),
    },
    Flood {
        what: "headers that decode to a thousand times their size",
        first: |client| {
            let mut block = request("GET", "/", &[]);
            block.extend([0x40, 1, b'x']);
            put_text(&mut block, &[b'y'; 4000]);
            client.send(HEADERS, END_HEADERS | END_STREAM, 1, block);
        },
        again: |number| {
            let block = [&request("GET", "/", &[])[..], &[0xbe; 7]].concat();
            frame(HEADERS, END_HEADERS | END_STREAM, 3 + 2 * number, [&block[..], &[0xbe; 16000][..]].concat())
        },
    },
    Flood { what: "unknown frames", first: |_| {}, again: |_| frame(0xbb, 0, 0, [0; 16]) },
    Flood { what: "large unknown frames", first: |_| {}, again: |_| frame(0xbb, 0, 0, [0; 16384]) },
];

/// Sends requests as an ordinary client and returns their durations.
fn request_times(listen: SocketAddr, count: usize) -> Vec<Duration> {
    let mut client = Client::new(connect(listen));
    let mut times = Vec::new();
    while times.len() < count {
        let start = Instant::now();
        assert_eq!(client.ask(1 + 2 * times.len() as u32, "/page").status, 200);
        times.push(start.elapsed());
    }
    times
}

fn connect(listen: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(listen).unwrap();
    stream.set_write_timeout(Some(SOON)).unwrap();
    stream
}

fn p99(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() * 99 / 100]
}

/// How a flood has ended.
struct Outcome {
    sent_bytes: usize,
    /// Time from the first repeated frame to the close.
    took: Duration,
    /// Time from the last frame of the flood to the close.
    close_took: Duration,
    /// The codes of the GOAWAY frames.
    codes: Vec<u32>,
}

/// Sends a flood until the proxy closes the connection.
fn run(flood: &Flood, stream: TcpStream) -> Outcome {
    const BYTES_MAX: usize = 8 << 20;
    let mut client = Client::new(stream);
    (flood.first)(&mut client);
    let start = Instant::now();
    let (mut sent, mut number) = (0, 0);
    while !client.is_closed && client.goaways.is_empty() && sent < BYTES_MAX && start.elapsed() < PATIENCE {
        for _ in 0..20 {
            let bytes = (flood.again)(number);
            sent += bytes.len();
            number += 1;
            client.send_bytes(bytes);
        }
        // Process frames that have arrived; hardly wait for more.
        client.read(Duration::from_millis(1));
    }
    let (has_goaway, stopped) = (!client.goaways.is_empty(), Instant::now());
    client.until_within(SOON, |client| client.is_closed);
    assert!(client.is_closed, "{}: still open after {sent} bytes; GOAWAY received: {has_goaway}", flood.what);
    let codes = client.goaways.iter().map(|goaway| goaway.1).collect();
    Outcome { sent_bytes: sent, took: start.elapsed(), close_took: stopped.elapsed(), codes }
}

#[test]
fn floods_of_cancelled_requests_are_closed() {
    expect_closed(|flood| flood.what.starts_with("requests") && !provokes_resets(flood));
}

#[test]
fn floods_that_provoke_resets_are_closed() {
    expect_closed(provokes_resets);
}

/// Returns whether the proxy, not the client, resets the streams of this flood.
fn provokes_resets(flood: &Flood) -> bool {
    flood.what.contains("make the proxy reset") || flood.what.contains("malformed")
}

#[test]
fn floods_of_headers_are_closed() {
    expect_closed(|flood| flood.what.contains("CONTINUATION") || flood.what.starts_with("headers"));
}

#[test]
fn floods_of_other_frames_are_closed() {
    expect_closed(|flood| !["requests", "headers"].iter().any(|word| flood.what.starts_with(word)));
}

/// Runs the floods for which `is_chosen` returns `true`. Checks that each is closed in time, and with a reason.
fn expect_closed(is_chosen: fn(&Flood) -> bool) {
    let (origin, _) = origin();
    let proxy = HttpProxy::with(&[origin.address], without_timeouts);
    let floods: Vec<&Flood> = FLOODS.iter().filter(|flood| is_chosen(flood)).collect();
    assert!(!floods.is_empty());
    let mut wrong = Vec::new();
    for flood @ Flood { what, .. } in floods {
        let Outcome { sent_bytes, took, close_took, codes } = run(flood, proxy.connect(proxy.port));
        let is_expected = |code: &u32| matches!(*code, ENHANCE_YOUR_CALM | PROTOCOL_ERROR | COMPRESSION_ERROR);
        if codes.is_empty() || !codes.iter().all(is_expected) {
            wrong.push(format!("{what}: {sent_bytes} bytes, {took:?}, GOAWAY codes {codes:?}"));
        }
        let used = (sent_bytes as f64 / f64::from(1 << 20)).min(took.as_secs_f64());
        promise::at_most(&format!("{what}: length of the flood"), used, 1.0, "MiB or s, whichever is less");
        // After GOAWAY, the proxy discards the client's input for 1 s before it closes the connection.
        promise::time(&format!("{what}: close after GOAWAY"), close_took, Duration::from_secs(2));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    proxy.until_all_closed();
}

/// Two attackers flood the proxy and reconnect whenever they are closed, while an ordinary client requests pages from
/// the same worker. The p99 of its requests may at most double.
///
/// Most of the added time comes from the scheduler: it gives out turns of 3 ms, and two cores have to run the
/// attackers, the proxy, the origin and the client.
#[test]
#[ignore = "benchmark: compares response times"]
fn floods_do_not_delay_other_clients() {
    let (origin, _) = origin();
    // A proxy in this process would be a debug build, in which each flood takes many times as long.
    let cluster = Cluster::new();
    let (listen, lb) = (cluster.listen(), cluster.balancer("lb", "workers = 1"));
    let _backend = cluster.backend("one", &[&format!("web:{},listen={}", origin.port(), listen.port())]);
    lb.wait_ready_backends("web", 1);
    let measure = || p99(request_times(listen, 500));
    // Other programs use the CPU now and then. So alternate the two measurements, and compare the best times.
    let times = [(); 3].map(|()| (measure(), under_attack(listen, measure)));
    let alone = times.iter().map(|(alone, _)| *alone).min().unwrap();
    let flooded = times.iter().map(|(_, flooded)| *flooded).min().unwrap();
    promise::time("p99 of requests during floods", flooded, alone * 2);
}

/// Runs `measure` while two attackers flood the proxy. It begins after they were closed twice.
fn under_attack(listen: SocketAddr, measure: impl Fn() -> Duration) -> Duration {
    let (is_over, floods) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let attackers = [0, 1].map(|half| {
        let (is_over, floods) = (Arc::clone(&is_over), Arc::clone(&floods));
        thread::spawn(move || {
            // Real attackers use other machines, so lower this thread's priority: it must not take CPU time from the
            // proxy.
            rustix::process::setpriority_process(None, 19).unwrap();
            for flood in FLOODS.iter().skip(half).step_by(2).cycle().take_while(|_| !is_over.load(Ordering::SeqCst)) {
                run(flood, connect(listen));
                floods.fetch_add(1, Ordering::SeqCst);
            }
        })
    });
    until("the attackers reconnect", || floods.load(Ordering::SeqCst) > 1);
    let time = measure();
    is_over.store(true, Ordering::SeqCst);
    attackers.into_iter().for_each(|attacker| attacker.join().unwrap());
    time
}

#[test]
fn busy_client_is_not_closed_as_a_flood() {
    let (origin, _) = origin();
    let proxy = HttpProxy::with(&[origin.address], |_| {});
    let mut client = proxy.http2_client();
    let mut stream = 1;
    for _ in 0..300 {
        // A request, a cancelled request, a PING, and a download with WINDOW_UPDATE frames for every DATA frame.
        client.get(stream, "/");
        client.get(stream + 2, "/wait");
        client.send(PING, 0, 0, [1; 8]);
        assert_eq!(client.response(stream).status, 200);
        client.reset(stream + 2, CANCEL);
        assert_eq!(client.ask(stream + 4, "/big").body.len(), 100_000);
        stream += 6;
    }
    // An upload of 5,001 small DATA frames.
    client.post(stream, "/", &[]);
    for _ in 0..5000 {
        client.data(stream, 0, "abcde");
        client.read(Duration::ZERO);
    }
    client.data(stream, END_STREAM, "abcde");
    assert_eq!(client.response(stream).body.len(), 5001 * 5);
    assert!(client.is_alive());
}

/// The proxy closes a connection after 2 MB of useless headers. Headers of valid requests must not count towards that
/// limit.
#[test]
fn large_headers_of_valid_requests_are_no_flood() {
    let (origin, seen) = counting_origin();
    let proxy = HttpProxy::with(&[origin.address], |_| {});
    let mut client = proxy.http2_client();
    let value = "x".repeat(15_000);
    for number in 0..100 {
        let fields = request("GET", "/wait", &[("x", &value), ("y", &value)]);
        client.send(HEADERS, END_STREAM, 1 + 2 * number, &fields[..16_000]);
        client.send(CONTINUATION, END_HEADERS, 1 + 2 * number, &fields[16_000..]);
    }
    until("the origin has all requests", || seen.heads.load(Ordering::SeqCst) == 100);
    assert!(client.is_alive() && client.responses.is_empty());
}
