//! A new process that would serve less than the old one, and messages that this version cannot read.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::thread;

use scrimp_model::version::VERSION;
use support::application::Application;
use support::node::{self, Cluster, Node, Via, http_get};
use support::service::Service;
use support::tls::{self, Authority, read_head};
use support::traffic::{Load, Traffic};
use support::{Origin, eventually, program};

/// Upgrades the only balancer or the only backend to a program whose datagrams no other node can decrypt.
fn upgrade_to_a_deaf_process(is_balancer: bool, via: Via, message: &str) {
    let mut cluster = Cluster::new();
    let (listen, manager) = (cluster.listen(), cluster.path("notify"));
    let _notices = UnixDatagram::bind(&manager).unwrap();
    cluster.env.push(("NOTIFY_SOCKET".to_owned(), manager.display().to_string()));
    cluster.program = cluster.path("scrimp");
    symlink(program(), &cluster.program).unwrap();
    let mut application = Application::new(cluster.directory.path());
    application.start();
    // This server closes each connection, so each request needs a new tunnel connection.
    let (closing, other) = (
        Origin::start(|mut stream| {
            let _ = std::io::Read::read(&mut stream, &mut [0; 4096]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        }),
        cluster.listen(),
    );
    let lb = cluster.balancer_at(cluster.ip, "lb", via.setting(), &["--bind", &cluster.listen().to_string()]);
    let apps = [
        format!("web:{},listen={}", application.port, listen.port()),
        format!("closing:{},listen={}", closing.port(), other.port()),
    ];
    let (key, bind) = (cluster.invited_key("web-1", &[]), cluster.listen().to_string());
    let backend =
        cluster.start("backend", "web-1", "", &["--key", &key, "--bind", &bind, "--app", &apps[0], "--app", &apps[1]]);
    ["web", "closing"].iter().for_each(|app| lb.wait_ready_backends(app, 1));
    backend.wait_in_use();

    fs::write(cluster.path("deaf"), format!("#!/bin/sh\nSCRIMP_CLUSTER=other exec {} \"$@\"", program())).unwrap();
    fs::remove_file(&cluster.program).unwrap();
    assert!(Command::new("install").arg(cluster.path("deaf")).arg(&cluster.program).status().unwrap().success());
    let traffic = Traffic::start(&[listen], Load { slow_every: 0, ..Load::light() });
    traffic.wait_for(100);
    let node = if is_balancer { &lb } else { &backend };
    thread::scope(|scope| {
        let upgrade = scope.spawn(|| {
            node.expect("reload", 1, &[message, "reboot"]);
            lb.wait_alive(&["lb", "web-1"]);
            backend.wait_alive(&["lb", "web-1"]);
            traffic.wait_for(300);
        });
        eventually("the upgrade has ended", || {
            assert_eq!(http_get(other, "example.com", "/").unwrap().0, 200);
            upgrade.is_finished()
        });
    });
    let account = traffic.stop(&[application]);
    println!("{account}");
    account.check_all_succeeded();
    node.wait_problem(&["could not replace this process"]);
}

#[test]
fn new_balancer_that_reaches_no_backend_does_not_take_over() {
    upgrade_to_a_deaf_process(true, Via::Tunnel, "reaches no backend of closing, web");
}

#[test]
fn new_backend_that_reaches_no_balancer_does_not_take_over() {
    upgrade_to_a_deaf_process(false, Via::Tunnel, "does not reach balancer lb");
}

/// Puts the shell script `script` in place of a balancer's binary, and asserts that its upgrade is refused with `message`
/// and fails no request. Each request needs a new tunnel connection. `script` gets the cluster and the balancer.
fn refuse_under_load(old: &Path, script: impl FnOnce(&Cluster, &Service) -> String, message: &str) -> Refused {
    let mut cluster = Cluster::new();
    let listen = cluster.listen();
    let start = |cluster: &Cluster, bind: &[&str]| cluster.balancer_at(cluster.ip, "lb", Via::Tunnel.setting(), bind);
    let lb = Service::start(&mut cluster, "lb", old, start);

    let mut application = Application::new(cluster.directory.path());
    application.start();
    let app = format!("shop:{}/tcp,listen={}", application.port, listen.port());
    let backend = cluster.invited_backend("web", &[], &[&app]);
    lb.node.wait_ready_via("shop", 1, Via::Tunnel);

    let (source, refused) = (cluster.path("script"), cluster.path("refused"));
    fs::write(&source, format!("#!/bin/sh\n{}", script(&cluster, &lb))).unwrap();
    assert!(Command::new("install").arg(source).arg(&refused).status().unwrap().success());
    lb.install(&refused);

    let traffic = Traffic::start(&[listen], Load { http2: 0, keep_alive: false, slow_every: 0, ..Load::light() });
    traffic.wait_for(100);
    lb.node.expect("reload", 1, &[message]);

    // Go on until the backend has the old process in its member list again.
    let own_id = |members: &serde_json::Value| {
        let mut members = members["members"].as_array().into_iter().flatten();
        members.find(|member| member["name"] == "lb" && member["state"] == "alive").map(|member| member["id"].clone())
    };
    let id = own_id(&lb.node.json("/v1/members"));
    assert!(id.is_some());
    backend.wait_json("/v1/members", "the old process", |members| own_id(members) == id);
    traffic.wait_for(300);

    traffic.stop(&[application]).check_all_succeeded();
    Refused { lb, backend, _cluster: cluster }
}

/// The nodes after a refused upgrade.
struct Refused {
    lb: Service,
    backend: Node,
    _cluster: Cluster,
}

/// Refuses an upgrade from `old` after the new process has joined the cluster, because it would close the site's address.
fn refuse_another_address(old: &Path) -> Refused {
    let script = |cluster: &Cluster, lb: &Service| {
        let config = fs::read_to_string(&lb.node.config).unwrap();
        fs::write(&lb.node.config, config.replace(&cluster.ip.to_string(), &Cluster::new().ip.to_string())).unwrap();
        format!("exec {} \"$@\"", program())
    };
    refuse_under_load(old, script, "because lb.bind has changed")
}

#[test]
fn refused_upgrade_fails_no_request_and_leaves_no_dead_member() {
    let Refused { backend, .. } = &refuse_another_address(program().as_ref());
    assert!(!backend.log().contains("is down"), "{}", backend.log());
}

#[test]
#[ignore = "interop: needs the first release"]
fn refused_upgrade_from_the_first_release_fails_no_request() {
    refuse_another_address(&support::require::tool("first-release/scrimp"));
}

#[test]
#[ignore = "slow: waits 10 s for a program that hangs"]
fn refused_upgrade_fails_no_request_if_the_check_hangs() {
    let script = |_: &Cluster, _: &Service| "echo prepared >&0\nexec sleep 1000".to_owned();
    let Refused { lb, .. } = &refuse_under_load(program().as_ref(), script, "it was not ready within 10s");
    assert!(!lb.node.log().contains("no tunnel"), "{}", lb.node.log());
}

/// Returns an HTTPS server with a certificate of `authority` for the backend `node`.
fn https_server(authority: &Authority, node: &str) -> Origin {
    let config = authority.site(node, &[node]).server();
    Origin::start(move |stream| {
        let mut stream = tls::accept(stream, &config);
        while read_head(&mut stream).is_ok() {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n");
        }
    })
}

/// The site has three backends. The old process trusts the certificates of two, and the refused one only that of one.
fn upgrade_with_a_backend_that_fails(via: Via, old: &Path) {
    let mut cluster = Cluster::new();
    let listen = cluster.listen();
    let authorities = [(); 3].map(|()| Authority::new());
    let bundle = cluster.path("trusted.pem");
    let trust = |count: usize| {
        let certificates = authorities[..count].iter().map(|one| fs::read_to_string(one.file()).unwrap());
        fs::write(&bundle, certificates.collect::<String>()).unwrap();
    };

    trust(2);
    let settings = format!("{}[lb.backend-tls]\nca = {bundle:?}", via.setting());
    let start = |cluster: &Cluster, bind: &[&str]| cluster.balancer_at(cluster.ip, "lb", &settings, bind);
    let lb = Service::start(&mut cluster, "lb", old, start);

    let names = ["good", "old-only", "untrusted"];
    let servers: Vec<Origin> = authorities.iter().zip(names).map(|(one, name)| https_server(one, name)).collect();
    let app = |server: &Origin| format!("shop:{}/https,listen={}", server.port(), listen.port());
    let _backends: Vec<_> = names.iter().zip(&servers).map(|(name, one)| cluster.backend(name, &[&app(one)])).collect();
    lb.node.wait_ready_via("shop", 3, via);

    // Only the new process gets the short list, because the old one would reload the file when it changes.
    let refused = cluster.path("refused");
    fs::write(cluster.path("new.toml"), lb_with_ca(&lb, &bundle, &authorities[0].file())).unwrap();
    let script = format!("#!/bin/sh\nshift 3\nexec {} lb --config {:?} \"$@\"", program(), cluster.path("new.toml"));
    fs::write(cluster.path("script"), script).unwrap();
    assert!(Command::new("install").arg(cluster.path("script")).arg(&refused).status().unwrap().success());

    lb.install(&refused);
    thread::scope(|scope| {
        let upgrade = scope.spawn(|| lb.node.expect("reload", 1, &["its requests to shop on", "would fail"]));
        eventually("the end of the upgrade", || {
            assert_eq!(http_get(listen, "example.com", "/").unwrap().0, 200);
            upgrade.is_finished()
        });
    });

    // The backend `untrusted` fails with both processes.
    let accepted = cluster.path("accepted");
    assert!(Command::new("install").arg(program()).arg(&accepted).status().unwrap().success());
    lb.upgrade(&accepted);
    assert_eq!(http_get(listen, "example.com", "/").unwrap().0, 200);
}

/// Returns the configuration of `lb`, with the file `new` in place of `old`.
fn lb_with_ca(lb: &Service, old: &Path, new: &Path) -> String {
    fs::read_to_string(&lb.node.config).unwrap().replace(old.to_str().unwrap(), new.to_str().unwrap())
}

#[test]
fn only_a_backend_that_worked_before_blocks_an_upgrade() {
    upgrade_with_a_backend_that_fails(Via::Direct, program().as_ref());
}

#[test]
fn only_a_backend_that_worked_before_blocks_an_upgrade_in_the_tunnel() {
    upgrade_with_a_backend_that_fails(Via::Tunnel, program().as_ref());
}

#[test]
#[ignore = "interop: needs the first release"]
fn only_a_backend_that_worked_before_blocks_an_upgrade_from_the_first_release() {
    upgrade_with_a_backend_that_fails(Via::Tunnel, &support::require::tool("first-release/scrimp"));
}

#[test]
fn upgrade_closes_no_address_of_a_site() {
    let (mut cluster, origin) = (Cluster::new(), Origin::named("shop"));
    let listen = cluster.listen();
    let start = |cluster: &Cluster, bind: &[&str]| cluster.balancer_at(cluster.ip, "lb", "", bind);
    let lb = Service::start(&mut cluster, "lb", program().as_ref(), start);
    let _web = cluster.backend("web", &[&format!("shop:{},listen={}", origin.port(), listen.port())]);
    lb.node.wait_ready_backends("shop", 1);

    let config = fs::read_to_string(&lb.node.config).unwrap();
    fs::write(&lb.node.config, config.replace(&cluster.ip.to_string(), &Cluster::new().ip.to_string())).unwrap();
    let copy = cluster.path("copy");
    assert!(Command::new("install").arg(program()).arg(&copy).status().unwrap().success());
    lb.install(&copy);

    lb.node.expect("reload", 1, &[&format!("it would close {listen}, because lb.bind has changed")]);
    assert_eq!(http_get(listen, "example.com", "/").unwrap().0, 200);
}

#[test]
fn unreadable_part_of_a_state_file_is_kept_and_reported() {
    let cluster = Cluster::new();
    let routes = "primary db 3 db-2 db-2 \nlater line\nend\n";
    let alerts = r#"{"alerts": [{"subject": "Later"}], "closed": {}, "messages": []}"#;
    let files = [("routes", routes), ("alerts", alerts), ("drained", "later line\nend\n")];
    for (kind, text) in files {
        fs::write(cluster.path(&format!("default.balancer.lb.{kind}")), text).unwrap();
    }

    let lb = cluster.balancer("lb", "");
    for (kind, _) in files {
        lb.wait_problem(&[&format!("lb.{kind} was unreadable"), VERSION]);
    }

    let paths = fs::read_dir(cluster.directory.path()).unwrap().map(|entry| entry.unwrap().path());
    let copies = paths.filter(|path| path.extension().is_some_and(|extension| extension == "unreadable"));
    let kept: BTreeSet<String> = copies.map(|path| fs::read_to_string(path).unwrap()).collect();
    assert_eq!(kept, BTreeSet::from(files.map(|(_, text)| text.to_owned())));

    let stored = cluster.path("seeds/clusters/default/routes/lb.json");
    eventually("the readable line is used", || {
        fs::read_to_string(&stored).is_ok_and(|text| text.contains("db 3 db-2"))
    });
}

#[test]
fn new_envelope_is_called_a_mismatch_and_not_a_firewall() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    let (real, relay) = (lb.wait_ready().gossip_address(), cluster.listen());
    let (udp, tcp) = (UdpSocket::bind(relay).unwrap(), TcpListener::bind(relay).unwrap());
    thread::spawn(move || {
        let (mut datagram, sender) = ([0; 1500], UdpSocket::bind("127.0.0.1:0").unwrap());
        while let Ok(length) = udp.recv(&mut datagram) {
            datagram[0] = 0x60;
            let _ = sender.send_to(&datagram[..length], real);
        }
    });
    thread::spawn(move || {
        for client in tcp.incoming().flatten() {
            let Ok(server) = TcpStream::connect(real) else { return };
            for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        }
    });
    let _backend = cluster.start("backend", "web-1", "", &["--seed", &relay.to_string(), "--app", "web:9"]);
    let problems = lb.wait_problem(&["cannot read the datagrams of web-1", VERSION, "upgrade this machine"]);
    assert!(!problems.contains("allow UDP"), "{problems}");
}

#[test]
fn command_names_the_version_of_a_node_that_it_cannot_read() {
    let newer = Origin::start(|mut stream| {
        if stream.peek(&mut [0]).is_ok_and(|length| length > 0) {
            read_head(&mut stream).unwrap();
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nscrimp-version: 7.0.0\r\ncontent-length: 2\r\n\r\n{}");
        }
    });
    let (status, text) = node::run(&["status", "--admin", &format!("127.0.0.1:{}", newer.port())]);
    assert!(!status.success() && text.contains("version 7.0.0") && text.contains(VERSION), "{text}");
}
