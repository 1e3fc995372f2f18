//! A backend that was invited with `--domain` attacks other sites.

use std::io::Write as _;
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use support::node::{Cluster, http_get, ready};
use support::{Origin, eventually, ok, read_all};

#[test]
fn stolen_key_takes_no_port() {
    let (cluster, [shop, evil]) = (Cluster::new(), ["shop", "evil"].map(Origin::named));
    let [web, db, unlisted] = [(); 3].map(|()| cluster.listen());
    let lb = cluster.balancer("lb", &format!("allow = [{{}}, {{ ports = [{}, {}] }}]", web.port(), db.port()));
    let apps = [
        format!("a:{}/tcp,listen={}", evil.port(), web.port()),
        format!("b:{},listen={}", evil.port(), db.port()),
        format!("c:{},listen={}", evil.port(), unlisted.port()),
        // The attacker runs on the balancer's machine, and claims that a local application uses the site's listen port.
        format!("d:{},listen={},path=/d", web.port(), db.port()),
    ]
    .map(|app| format!("{app},domain=blog.example"));
    let _thief = cluster.invited_backend("blog", &["blog.example"], &apps.each_ref().map(String::as_str));
    lb.wait_json("/v1/apps", "the thief is ready", |apps| ready(apps, "b") == 1);
    let site = format!("shop:{},listen={},domain=shop.example", shop.port(), web.port());
    let _shop = cluster.invited_backend("shop", &["shop.example"], &[&site]);
    let _db = cluster.backend("db", &[&format!("db:{}/tcp,listen={}", shop.port(), db.port())]);
    eventually("the other site answers", || http_get(web, "shop.example", "/").is_ok_and(|(_, body)| body == "shop"));
    eventually("the TCP application answers", || {
        let Ok(stream) = TcpStream::connect(db) else { return false };
        // Half-close after the request, because the origin closes the connection only after its client has.
        let _ = (&stream).write_all(b"GET / HTTP/1.1\r\nHost: blog.example\r\n\r\n");
        let _ = stream.shutdown(Shutdown::Write);
        read_all(&stream).is_ok_and(|answer| answer.ends_with(b"shop"))
    });
    lb.wait_problem(&["application c of blog", &format!("lb.allow does not list port {}", unlisted.port())]);
    lb.wait_problem(&["application d of blog", "is a listen port of the balancer"]);
    assert!(TcpStream::connect(unlisted).is_err());
}

#[test]
fn stolen_key_gets_no_share_in_an_application_with_the_same_name() {
    let (cluster, shop) = (Cluster::new(), Origin::named("shop"));
    let (gate, is_held) = (Arc::new(Mutex::new(())), Arc::new(AtomicBool::new(false)));
    let (passed, noted) = (Arc::clone(&gate), Arc::clone(&is_held));
    let evil = Origin::http(move |request| {
        if request.line.contains("/hold") {
            noted.store(true, Ordering::SeqCst);
            drop(passed.lock());
        }
        Some(ok("evil"))
    });
    let listen = cluster.listen();
    let lb =
        cluster.balancer("lb", &format!("allow = [{{ ports = [{}] }}]\nlimits.app-connections = 1", listen.port()));
    let _backends = [("blog", &evil), ("shop", &shop)].map(|(name, origin)| {
        let domain = format!("{name}.example");
        let app = format!("web:{},listen={},domain={domain}", origin.port(), listen.port());
        cluster.invited_backend(name, &[&domain], &[&app])
    });
    lb.wait_ready_backends("web", 2);
    eventually("the thief answers", || http_get(listen, "blog.example", "/").is_ok_and(|(status, _)| status == 200));
    let _closed = gate.lock().unwrap();
    let mut held = Vec::new();
    eventually("the thief holds a request", || {
        // Retry on a new connection: the previous request may still count as open for a moment, and then this one is
        // rejected.
        let mut stream = TcpStream::connect(listen).unwrap();
        stream.write_all(b"GET /hold HTTP/1.1\r\nHost: blog.example\r\n\r\n").unwrap();
        held.push(stream);
        is_held.load(Ordering::SeqCst)
    });
    assert_eq!(http_get(listen, "shop.example", "/").unwrap(), (200, "shop".to_owned()));
}
