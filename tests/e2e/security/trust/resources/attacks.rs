//! Attacks with requests and datagrams. Each asserts that it has taken effect. If an ordinary visit does not need the
//! resource, the attack also asserts that the shop still gets it.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use rustls::ClientConnection;
use socket2::SockRef;
use support::crowd::UdpClients;
use support::frames::{self, END_HEADERS, END_STREAM, HEADERS};
use support::site::app;
use support::{PATIENCE, eventually, free_port, is_ended, ok, promise, tls};

use super::stage::{
    ATTACKER, Attack, CACHE, CONNECTIONS, CUSTOMER, DESCRIPTORS, HTTP, HTTPS, Machine, PROXY, Role, UDP, ask, connect,
    head, is_hit, new_address, request, status,
};

/// The number of idle connections that a worker keeps to one application of a backend, even if it has many in all.
const IDLE_MAX: usize = 32;
const WRONG_PASSWORD: &str = "authorization: Basic YW5uOndyb25n\r\n";

/// Asks for texts of 2 MB with gzip and with zstd, from the backend and from the cache.
pub(super) fn compression(attack: &Attack<'_>) -> String {
    let compressed = attack.repeat(32, 8, |client| {
        let path = if client % 2 == 0 { "/text" } else { "/cached/text" };
        let coding = if client % 8 < 6 { "gzip" } else { "zstd" };
        let response =
            ask(new_address(), &request("GET", attack.site, path, &format!("accept-encoding: {coding}\r\n")))?;
        Ok(head(&response).contains("content-encoding").into())
    });
    format!("{compressed} texts compressed")
}

/// Repeats one `ClientHello`, which costs the attacker nothing, and the balancer a key exchange and a signature.
pub(super) fn handshakes(attack: &Attack<'_>) -> String {
    const HANDSHAKE_RECORD: u8 = 22;
    let name = format!("{}.test", attack.site).try_into().unwrap();
    let mut hello = Vec::new();
    ClientConnection::new(tls::any_client(), name).unwrap().write_tls(&mut hello).unwrap();

    let signed = attack.repeat(2, 500, |_| {
        let send = |_| {
            let mut stream = connect(new_address(), HTTPS)?;
            stream.write_all(&hello).map(|()| stream)
        };
        let streams: Vec<TcpStream> = (0..128).map(send).collect::<io::Result<_>>()?;

        let mut signed = 0;
        for mut stream in streams {
            let mut first = [0];
            stream.read_exact(&mut first)?;
            signed += u64::from(first == [HANDSHAKE_RECORD]);
        }
        Ok(signed)
    });
    format!("{signed} handshakes")
}

/// Downloads over TLS, as responses and on upgraded connections. The clients save the time to decrypt.
pub(super) fn relays(attack: &Attack<'_>) -> String {
    let host = format!("{}.test", attack.site);
    let mebibytes = attack.repeat(32, 128, |client| {
        let (path, headers) = match client % 2 {
            0 => ("/download", ""),
            _ => ("/socket", "connection: upgrade\r\nupgrade: raw\r\n"),
        };
        let mut stream = tls::handshake(connect(new_address(), HTTPS)?, &tls::any_client(), Some(&host))?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n").as_bytes())?;
        stream.flush()?;

        let mut buffer = vec![0; 1 << 20];
        (0..16).try_for_each(|_| stream.sock.read_exact(&mut buffer))?;
        Ok(16)
    });
    format!("{mebibytes} MiB encrypted")
}

/// Pipelines requests for a cached page, so that the worker never has to wait.
pub(super) fn cache_hits(attack: &Attack<'_>) -> String {
    let requests = request("HEAD", attack.site, "/cached/page", "").repeat(200);
    eventually("the page is cached", || {
        ask(ATTACKER, &request("GET", attack.site, "/cached/page", "")).is_ok_and(|response| is_hit(&response))
    });

    let hits = attack.repeat(32, 5000, |_| {
        let responses = ask(new_address(), &requests)?;
        Ok(String::from_utf8_lossy(&responses).matches("scrimp; hit").count() as u64)
    });
    format!("{hits} hits")
}

/// Opens 100 streams on each connection, for a cached page that must be compressed.
pub(super) fn streams(attack: &Attack<'_>) -> String {
    let host = format!("clear.{}.test", attack.site);
    let pseudo = [(":method", "GET"), (":scheme", "http"), (":authority", &host), (":path", "/cached/page")];
    let block = frames::block(&[&pseudo[..], &[("accept-encoding", "gzip")]].concat());

    let served = attack.repeat(16, 1000, |_| {
        let mut client = frames::Client::new(connect(new_address(), HTTP)?);
        for stream in (1..200).step_by(2) {
            client.send(HEADERS, END_HEADERS | END_STREAM, stream, &block);
        }

        let over = |client: &frames::Client| client.responses.values().filter(|response| response.is_over()).count();
        client.until_within(3 * PATIENCE, |client| over(client) == 100);
        Ok(client.responses.values().filter(|response| response.status == 200).count() as u64)
    });
    format!("{served} streams")
}

/// Guesses a password with a bcrypt cost of 11, each time from a new address.
pub(super) fn passwords(attack: &Attack<'_>) -> String {
    let guess = |site| ask(new_address(), &request("GET", site, "/login", WRONG_PASSWORD)).map(|bytes| status(&bytes));

    // The shop's password is wrong too, because a correct one would be checked only once.
    let (checks, slowest) = attack.alongside(
        || attack.repeat(16, 16, |_| Ok((guess(attack.site)? == 401).into())),
        || assert_eq!(guess("shop").unwrap(), 401),
    );
    promise::at_most(&format!("a login during guesses at {}", attack.site), slowest.as_secs_f64(), 0.5, "s");
    format!("{checks} guesses; the shop's slowest login took {slowest:.0?}")
}

/// Keeps a login server busy that takes 20 ms for a check, and only one check at a time.
pub(super) fn login_server(attack: &Attack<'_>) -> String {
    let check = |site| ask(new_address(), &request("GET", site, "/sso", "")).map(|bytes| status(&bytes));

    let (checks, slowest) = attack.alongside(
        || attack.repeat(64, 64, |_| Ok((check(attack.site)? == 200).into())),
        || assert_eq!(check("shop").unwrap(), 200),
    );
    promise::at_most(&format!("a check during a flood at {}", attack.site), slowest.as_secs_f64(), 0.5, "s");
    format!("{checks} checks; the shop's slowest took {slowest:.0?}")
}

/// Fills the cache twice over with texts of 2 MB. Asks for each three times, so that it counts as popular.
pub(super) fn cache(attack: &Attack<'_>) -> String {
    let stored = attack.repeat(1, CACHE >> 20, |_| {
        let address = new_address();
        let request = request("GET", attack.site, &format!("/cached/text?{address}"), "");
        ask(address, &request)?;
        ask(address, &request)?;
        Ok(is_hit(&ask(address, &request)?).into())
    });
    format!("{stored} texts stored")
}

/// Has more clients counted for a `rate` than the table of 65,536 holds. The shop must not forget a client meanwhile.
pub(super) fn counters(attack: &Attack<'_>) -> String {
    let limited = new_address();
    let ask_shop = || status(&ask(limited, &request("GET", "shop", "/limited", "")).unwrap());
    assert_eq!([ask_shop(), ask_shop()], [204, 429]);

    let counted = attack.repeat(4, 70_000, |_| {
        let forwarded = |_| request("GET", attack.site, "/limited", &format!("x-forwarded-for: {}\r\n", new_address()));
        let responses = ask(PROXY, &(0..200).map(forwarded).collect::<String>())?;
        Ok(String::from_utf8_lossy(&responses).matches("HTTP/1.1 204").count() as u64)
    });

    assert_eq!(ask_shop(), 429, "the shop has forgotten a client");
    format!("{counted} clients counted")
}

/// Sends `pipelined` requests with `headers` on each connection, which the backend never responds to. Keeps the newest
/// `count` connections, until the balancer has evicted 400 for `reason`. Returns how many it has evicted.
///
/// Meanwhile one customer waits for four such requests to the shop, and must lose none.
fn occupy(attack: &Attack<'_>, headers: &str, pipelined: usize, count: usize, reason: &str) -> u64 {
    let hang = |source, site| {
        let mut stream = connect(source, HTTP)?;
        // Ignore an error: it means that the balancer has refused the connection.
        let _ = stream.write_all(request("GET", site, "/hang", headers).repeat(pipelined).as_bytes());
        io::Result::Ok(stream)
    };
    let waiting = [(); 4].map(|()| hang(CUSTOMER, "shop").unwrap());

    let shed = || attack.stage.metric(&format!("scrimp_shed_total{{reason={reason:?}}}"));
    let open = Mutex::new(VecDeque::new());
    let evicted = attack.repeat(1, 400, |_| {
        let before = shed();
        let mut open = open.lock().unwrap();

        for _ in 0..100 {
            open.push_back(hang(attack.source(), attack.site)?);
            if open.len() > count {
                support::reset(open.pop_front().unwrap());
            }
        }

        thread::sleep(Duration::from_millis(50));
        Ok(shed() - before)
    });

    assert!(!waiting.iter().any(is_ended), "the shop has lost a request");

    // Close the connections one by one. Each has a thread of the application in this process, and a thousand threads
    // that exit at once would stall the shop's visitors, which run here too.
    for stream in open.into_inner().unwrap() {
        drop(stream);
        thread::sleep(Duration::from_millis(1));
    }
    evicted
}

/// Opens more connections than the balancer allows.
pub(super) fn connections(attack: &Attack<'_>) -> String {
    format!("{} connections evicted", occupy(attack, "", 1, 2 * CONNECTIONS, "connection-ended"))
}

/// Makes the balancer keep idle connections to each of many applications, until it closes some.
pub(super) fn idle_connections_of_many_apps(attack: &Attack<'_>) -> String {
    let servers = offer_servers(attack, &attack.stage.evil, DESCRIPTORS / 2 / IDLE_MAX + 10);

    let mut idle = Vec::new();
    for (at, server) in servers.iter().enumerate() {
        idle.extend(respond_in_parallel(server, &request("GET", attack.site, &format!("/idle{at}"), ""), IDLE_MAX));
    }
    attack.hold();

    let closed = idle.iter().filter(|stream| is_ended(stream)).count();
    assert!(closed > 0 && closed < idle.len() / 2, "{closed} of {} connections are closed", idle.len());
    format!("{closed} of {} connections closed", idle.len())
}

/// Makes the balancer open 100 connections to an application at once, and leaves them idle. A visitor cannot reach the
/// limit: the balancer reuses them, so it has no more than the visitor's requests at one time.
pub(super) fn idle_connections_of_one_app(attack: &Attack<'_>) -> String {
    let servers = offer_servers(attack, &attack.stage.good, 1);

    let idle = respond_in_parallel(&servers[0], &request("GET", attack.site, "/idle0", ""), 100);
    attack.hold();

    let kept = idle.iter().filter(|stream| !is_ended(stream)).count();
    assert!(kept >= IDLE_MAX, "the balancer has kept only {kept} idle connections");
    format!("{kept} of {} connections kept", idle.len())
}

/// Lets `machine` offer `count` applications of the attacked site, at `/idle0` and so on. Returns their sockets.
fn offer_servers(attack: &Attack<'_>, machine: &Machine, count: usize) -> Vec<TcpListener> {
    let servers: Vec<TcpListener> = (0..count).map(|_| TcpListener::bind((HTTP.ip(), free_port())).unwrap()).collect();
    let site = attack.site;

    let offer = |(at, server): (usize, &TcpListener)| {
        let keys = format!("domains = ['clear.{site}.test']\npath = '/idle{at}'");
        app(&format!("{site}{at}"), "http", server.local_addr().unwrap().port(), HTTP.port(), &keys)
    };
    machine.offer(&servers.iter().enumerate().map(offer).collect::<String>());

    attack.stage.lb.wait_json("/v1/apps", "all applications are ready", |apps| {
        (0..count).all(|at| support::node::ready(apps, &format!("{site}{at}")) == 1)
    });
    servers
}

/// Sends `request` `count` times, and lets `server` respond only when all have arrived. Returns the server's connections.
fn respond_in_parallel(server: &TcpListener, request: &str, count: usize) -> Vec<TcpStream> {
    let send = |_| {
        let mut client = connect(ATTACKER, HTTP).unwrap();
        client.write_all(request.as_bytes()).unwrap();
        client
    };
    let clients: Vec<TcpStream> = (0..count).map(send).collect();

    // Skip the connections of health checks, which are not forwarded for the attacker.
    SockRef::from(server).set_read_timeout(Some(PATIENCE)).unwrap();
    let has_request = |mut stream: &TcpStream| {
        let mut head = [0; 1024];
        stream.read(&mut head).is_ok() && String::from_utf8_lossy(&head).contains(&ATTACKER.to_string())
    };
    let requests: Vec<TcpStream> = server.incoming().map(Result::unwrap).filter(has_request).take(count).collect();

    for mut stream in &requests {
        stream.write_all(&ok("")).unwrap();
    }
    for mut client in &clients {
        client.read_exact(&mut [0]).unwrap();
    }
    requests
}

/// Makes the balancer hold large heads: one for a retry, and the start of the next.
pub(super) fn memory(attack: &Attack<'_>) -> String {
    let cookie = format!("cookie: {}\r\n", "x".repeat(31_000));
    format!("{} connections evicted", occupy(attack, &cookie, 2, CONNECTIONS * 9 / 10, "memory"))
}

/// Sends uploads of four times the size of all temporary files. Half of them are never finished, and the backend never
/// responds to the others. Each is smaller than the upload with which the shop must succeed meanwhile.
pub(super) fn temporary_files(attack: &Attack<'_>) -> String {
    let upload = |site, path, length: usize| {
        request("POST", site, path, &format!("content-length: {length}\r\n")) + &"x".repeat(length)
    };
    let small = upload(attack.site, "/hang", 256 << 10);

    let refused = attack.repeat(1, 8, |_| {
        let send = |number: usize| {
            let mut stream = connect(attack.source(), HTTP)?;
            stream.write_all(&small.as_bytes()[..small.len() - number % 2]).map(|()| stream)
        };
        // Ignore an error: it means that the balancer has refused the upload.
        let streams: Vec<TcpStream> = (0..128).flat_map(send).collect();

        let is_refused = |stream: &&TcpStream| {
            let mut start = [0; 12];
            stream.set_nonblocking(true).unwrap();
            stream.peek(&mut start).is_ok() && start == *b"HTTP/1.1 503"
        };
        let refused = || streams.iter().filter(is_refused).count();
        eventually("the files are full", || refused() > 0);

        assert_eq!(status(&ask(new_address(), &upload("shop", "/", 1 << 20)).unwrap()), 200);
        thread::sleep(Duration::from_millis(100));
        Ok(refused() as u64)
    });
    format!("{refused} uploads refused")
}

/// Makes requests fail, each from a new address. A backend also offers 200 applications that are down. An earlier
/// failure of the shop must stay in `scrimp errors`.
pub(super) fn reports(attack: &Attack<'_>) -> String {
    let stage = attack.stage;
    let fail = |site, path: &str| ask(new_address(), &request("POST", site, path, "")).map(|bytes| status(&bytes));
    let marked_path = format!("/before-{}/fail", attack.site);
    assert_eq!(fail("shop", &marked_path).unwrap(), 502);

    if matches!(attack.role, Role::Backend) {
        let down = |at| {
            let keys = format!("domains = ['clear.evil.test']\npath = '/down{at}'");
            app(&format!("down{at}"), "http", free_port(), HTTP.port(), &keys)
        };
        stage.evil.offer(&(0..200).map(down).collect::<String>());
    }
    let failed = attack.repeat(8, 300, |_| Ok((fail(attack.site, "/fail")? == 502).into()));

    stage.lb.expect("errors --json", 0, &[&marked_path]);
    format!("{failed} requests failed")
}

/// Sends datagrams from many more addresses than there are flows. A known client must still get replies.
pub(super) fn udp_flows(attack: &Attack<'_>) -> String {
    let known = UdpSocket::bind((CUSTOMER, 0)).unwrap();
    known.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    let query = || eventually("a reply", || known.send_to(b"?", UDP).and_then(|_| known.recv(&mut [0])).is_ok());
    query();
    query();

    let strangers = UdpClients::new(UDP);
    let next = AtomicU32::new(0);
    let full = || attack.stage.metric(r#"scrimp_udp_dropped_total{reason="full"}"#);
    let flood = |_| {
        let before = full();
        (0..2000).for_each(|_| strangers.send(next.fetch_add(1, Ordering::Relaxed) % 100_000, b"flood"));
        thread::sleep(Duration::from_millis(20));
        Ok(full() - before)
    };

    let (dropped, _) = attack.alongside(|| attack.repeat(1, 1000, flood), query);
    format!("{dropped} datagrams found no flow")
}
