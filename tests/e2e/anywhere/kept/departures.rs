//! Programs and backends that go away while the balancer keeps tunnel connections to them.

use std::fs;
use std::io::Read as _;
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use socket2::{Domain, Socket, Type};
use support::hosts::{GOSSIP_PORT, Lab};
use support::node::{Successor, Via};
use support::site::app;
use support::{Origin, PATIENCE, Site, Wire, connect_from, eventually, ok, require};

use super::{
    CLOSING_RESPONSE, MANUAL, Persistence, Program, SLOW, check_page, fill_pool, for_both_programs, head, send,
    start_site, used_connections_at,
};

/// A site whose second backend gets requests only if the first one cannot take them.
struct SiteWithBackup {
    site: Site,
    program: Program,
    /// The bodies of the POSTs that the backup has received.
    backup_posts: Arc<Mutex<Vec<Vec<u8>>>>,
}

impl SiteWithBackup {
    /// Starts the site. `options` are appended to the `--app` of both backends.
    fn start(persistence: Persistence, options: &str) -> Self {
        let backup_posts = Arc::new(Mutex::new(Vec::new()));
        let posts = Arc::clone(&backup_posts);
        let backup = Origin::http(move |request| {
            if request.line.starts_with("POST") {
                posts.lock().unwrap().push(request.body.clone());
            }
            Some(ok("page"))
        });

        let program = Program::start(persistence);
        let site = start_site(format!("{}{options}", program.origin.port()));
        let mut site = site.with_backend("backup", format!("{},priority=1{options}", backup.port()));
        site.lb.wait_ready_via("web", 2, Via::Tunnel);
        site.origins.push(backup);
        Self { site, program, backup_posts }
    }

    /// Closes the program's port during a request. That leaves a tunnel connection in the pool that is fresh enough for
    /// a POST.
    fn stop_program(&self) {
        let mut client = send(&self.site, "GET", MANUAL);
        let mut server = self.program.receive();
        self.program.origin.stop_listening();

        server.send(CLOSING_RESPONSE);
        drop(server);
        check_page(&mut client, "the program's last response");
    }
}

#[test]
fn post_for_a_stopped_program_reaches_the_backup_once() {
    let streamed = ",buffer-requests=false";
    for (options, length) in [("", 10), ("", 1_000_000), (streamed, 10), (streamed, 1_000_000)] {
        let case = format!("{length} bytes{options}");
        let body: Vec<u8> = (0..=250).cycle().take(length).collect();
        let setup = SiteWithBackup::start(Persistence::Close, options);
        setup.stop_program();

        let mut client = setup.site.send(head("POST", "/", "Transfer-Encoding: chunked\r\n"));
        client.send([format!("{length:x}\r\n").as_bytes(), &body, b"\r\n0\r\n\r\n"].concat());
        check_page(&mut client, &case);
        assert!(*setup.backup_posts.lock().unwrap() == [body], "{case}: the backup did not get exactly this body");
    }
}

/// Listens at `address` with a socket that belongs to the user 65534.
fn listen_as_other_user(address: SocketAddr) -> TcpListener {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    std::os::unix::fs::fchown(&socket, Some(65_534), None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.bind(&address.into()).unwrap();
    socket.listen(128).unwrap();
    socket.into()
}

#[test]
#[ignore = "needs root for the socket of another user"]
fn other_user_gets_no_byte_over_a_kept_connection() {
    require::root();
    for method in ["GET", "POST"] {
        // The backend checks the peer only for a program that it runs as an ordinary user. This test listens in that
        // program's place, which root may do.
        let mut site = Site::new(&format!("workers = 1\n{}", Via::Tunnel.setting()));
        let config = "[[program]]\nname = 'web'\ncommand = ['sleep', '1000']\nuser = 'daemon'\ndirectory = '/'";
        let backend = site.cluster.start("backend", "main", config, &["--app", &site.web("auto")]);
        let status = backend.wait_json("/v1/status", "an application", |status| status["local_apps"][0].is_object());
        let address = format!("127.0.0.1:{}", status["local_apps"][0]["port"]);
        let program = Origin::http_at(&address, |_| Some(CLOSING_RESPONSE.into()));
        site.backends.push(backend);

        let backup = Origin::named("backup");
        let site = site.with_backend("backup", format!("{},priority=1", backup.port()));
        site.lb.wait_ready_via("web", 2, Via::Tunnel);
        check_page(&mut send(&site, "GET", "/"), "the program's last response");

        program.stop_listening();
        let thief = listen_as_other_user(program.address);
        assert_eq!(send(&site, method, "/").response().text(), "backup", "{method}");

        // The backend may connect, because it learns the listener's user from the connection.
        thief.set_nonblocking(true).unwrap();
        while let Ok((mut stream, _)) = thief.accept() {
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0, "{method}");
        }
    }
}

#[test]
#[ignore = "needs namespaces, nft and ss"]
fn application_that_is_no_longer_offered_gets_no_request() {
    let mut lab = Lab::new(&["lb", "web"], false);
    let program = lab.inside("web", || Program::start(Persistence::Close));
    let config = |name| app(name, "http", program.origin.port(), 80, "");
    lab.start_with("lb", "lb", &format!("[lb]\nworkers = 1\n{}", Via::Tunnel.setting()), &[]);
    lab.start_with("web", "backend", &config("web"), &[]);
    lab.node("lb").wait_ready_via("web", 1, Via::Tunnel);

    let get = |path| {
        let mut client = Wire::new(lab.inside("lb", || connect_from([127, 0, 0, 1], lab.at("lb", 80)).unwrap()));
        client.send(head("GET", path, ""));
        client
    };
    let used = || lab.inside("lb", || used_connections_at(lab.at("lb", GOSSIP_PORT)));
    check_page(&mut get("/"), "while the application is offered");
    let kept = used().pop_first().expect("a kept tunnel connection");

    // Let only the kept connection through, so that the balancer does not learn of the new offer.
    lab.filter("lb", &[format!("tcp sport {kept} accept"), "meta l4proto { tcp, udp } drop".to_owned()]);
    let backend = lab.node("web");
    fs::write(&backend.config, config("other")).unwrap();
    backend.signal(Signal::HUP);
    backend.wait_json("/v1/status", "it offers only the other application", |status| {
        status["local_apps"].as_array().is_some_and(|apps| apps.iter().all(|app| app["name"] == "other"))
    });

    let _client = get(MANUAL);
    eventually("the kept connection is closed", || {
        let is_closed = used().is_empty();
        assert!(program.manual.try_recv().is_err(), "the program has received the request");
        is_closed
    });
}

/// Checks that a planned step of the first backend fails no request, and does not wait for idle tunnel connections.
///
/// `step` gets a function that finishes an open POST. It must call that after the step has begun, and return after the
/// step has ended.
fn check_planned_step(step: impl Fn(&mut Site, &mut dyn FnMut()) + Sync) {
    for_both_programs(|persistence| {
        let SiteWithBackup { mut site, program, .. } = SiteWithBackup::start(persistence, "");
        fill_pool(&site, 8, SLOW);

        let mut client = send(&site, "POST", MANUAL);
        let mut server = program.receive();
        let mut finish_post = || {
            server.send(CLOSING_RESPONSE);
            let _ = server.stream.shutdown(Shutdown::Write);
            check_page(&mut client, "the open POST");
        };

        let address = site.listen;
        let is_over = AtomicBool::new(false);
        let began = Instant::now();
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut wire = Wire::new(connect_from([127, 0, 0, 1], address).unwrap());
                while !is_over.load(Ordering::Relaxed) && began.elapsed() < PATIENCE {
                    wire.send(head("POST", "/", ""));
                    check_page(&mut wire, "a POST during the step");
                    thread::sleep(Duration::from_millis(1));
                }
            });
            step(&mut site, &mut finish_post);
            is_over.store(true, Ordering::Relaxed);
        });

        // A backend that waited for its idle connections would need its whole drain timeout, which is longer.
        assert!(began.elapsed() < PATIENCE, "the step took {:?}", began.elapsed());
    });
}

#[test]
#[ignore = "needs ss"]
fn drain_waits_for_requests_but_not_for_kept_connections() {
    check_planned_step(|site, finish_post| {
        thread::scope(|scope| {
            let backend = &site.backends[0];
            let drain = scope.spawn(|| backend.expect("drain", 0, &[]));
            site.lb.wait_ready_backends("web", 1);
            assert!(!drain.is_finished(), "the drain has not waited for the open POST");
            finish_post();
        });
    });
}

#[test]
#[ignore = "needs ss"]
fn stop_waits_for_requests_but_not_for_kept_connections() {
    check_planned_step(|site, finish_post| {
        site.backends[0].signal(Signal::TERM);
        site.lb.wait_ready_backends("web", 1);
        finish_post();
        assert!(site.backends[0].wait_end().success());
    });
}

#[test]
#[ignore = "needs ss"]
fn upgrade_waits_for_requests_but_not_for_kept_connections() {
    let successors = Mutex::new(Vec::new());
    check_planned_step(|site, finish_post| {
        let is_main = |member: &&serde_json::Value| member["name"] == "main" && member["state"] == "alive";
        let process_id = || {
            let view = site.lb.json("/v1/members");
            view["members"].as_array()?.iter().find(is_main).map(|member| member["id"].clone())
        };
        let old = process_id().unwrap();

        let successor = Successor::alongside(&site.backends[0]);
        successors.lock().unwrap().push(successor);
        eventually("the balancer knows the new process", || process_id().is_some_and(|id| id != old));
        finish_post();
        assert!(site.backends[0].wait_end().success());

        check_page(&mut send(site, "POST", "/"), "after the old process has exited");
    });
}
