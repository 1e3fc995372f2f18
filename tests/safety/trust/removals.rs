//! `scrimp remove` ends with status 0 only if the backend gets no more requests.

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};

use rustix::process::Signal;
use support::nginx::Nginx;
use support::node::{Cluster, Node, http_get};
use support::tls::read_head;
use support::{Origin, eventually};

/// A balancer with nginx, one in proxy mode at another address, and a backend `bad` on the direct path.
struct Site {
    at: SocketAddr,
    generator: Node,
    proxy: Node,
    nginx: Nginx,
    _parts: (Node, Origin, Cluster),
}

impl Site {
    fn start() -> Self {
        let (cluster, nginx) = (Cluster::new(), Nginx::start());
        let origin = Origin::http(|request| match request.line.contains("/endless") {
            true => Some(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\nbad".to_vec()),
            false => Some(support::ok("bad")),
        });
        let at = cluster.listen();
        let generator =
            cluster.start("lb", "lb-1", &format!("[lb]\nmode = \"generate\"\n{}", nginx.section("nginx")), &[]);
        // nginx has the listen port at all addresses.
        let proxy = cluster.balancer("lb-2", "allow = [{ ports = [1] }]");
        let bad = cluster.invited_backend("bad", &[], &[&format!("web:{},listen={}", origin.port(), at.port())]);
        let site = Self { at, generator, proxy, nginx, _parts: (bad, origin, cluster) };
        eventually("the backend answers", || site.reaches_bad());
        site.proxy.wait_alive(&["bad", "lb-1", "lb-2"]);
        site
    }

    fn reaches_bad(&self) -> bool {
        http_get(self.at, "example.com", "/").is_ok_and(|(_, body)| body == "bad")
    }
}

#[test]
#[ignore = "needs nginx"]
fn remove_fails_while_nginx_keeps_the_old_file() {
    let site = Site::start();
    let typo = site.nginx.directory.path().join("conf.d/typo.conf");
    fs::write(&typo, "sevrer {}").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| site.generator.expect("remove bad", 1, &["requests from this balancer", "sevrer"]));
        site.proxy.expect("remove bad --force", 1, &["requests from lb-1", "sevrer"]);
    });
    assert!(site.reaches_bad());
    fs::remove_file(typo).unwrap();
    site.generator.expect("reload", 0, &[]);
    site.proxy.expect("remove bad", 0, &["confirmed it: lb-1"]);
    assert!(!site.reaches_bad());
}

#[test]
#[ignore = "needs nginx"]
fn remove_waits_for_the_old_workers_of_nginx() {
    let site = Site::start();
    let mut download = TcpStream::connect(site.at).unwrap();
    download.write_all(b"GET /endless HTTP/1.1\r\nHost: example.com\r\n\r\n").unwrap();
    read_head(&mut download).unwrap();
    std::thread::scope(|scope| {
        let remove = scope.spawn(|| site.generator.expect("remove bad", 0, &[]));
        eventually("new requests do not reach the backend", || !site.reaches_bad());
        site.proxy.wait_alive(&["lb-1", "lb-2"]);
        // The check for old workers repeats every 50 ms.
        std::thread::sleep(std::time::Duration::from_millis(500));
        assert!(!remove.is_finished());
        drop(download);
    });
}

#[test]
#[ignore = "needs nginx"]
fn remove_fails_while_nginx_runs_without_scrimp() {
    let mut site = Site::start();
    site.proxy.expect("remove other --force", 0, &["confirmed it: lb-1"]);
    site.generator.end();
    site.proxy.wait_alive(&["bad", "lb-2"]);
    site.proxy.expect("remove bad", 1, &["requests from lb-1", "nginx or HAProxy serves on"]);
    assert!(site.reaches_bad());
}

#[test]
fn remove_fails_while_a_balancer_is_silent_but_not_after_it_has_left() {
    let cluster = Cluster::new();
    let [first, mut second] = ["lb-1", "lb-2"].map(|name| cluster.balancer(name, ""));
    first.wait_alive(&["lb-1", "lb-2"]);
    second.signal(Signal::STOP);
    first.expect("remove bad --force", 1, &["requests from lb-2", "does not answer"]);
    second.signal(Signal::CONT);
    first.wait_alive(&["lb-1", "lb-2"]);
    second.end();
    first.wait_json("/v1/members", "lb-2 has left", |members| members.to_string().contains("\"left\""));
    first.expect("remove bad", 0, &[]);
}
