//! Request bodies behind nginx and HAProxy, and in `scrimp translate`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use scrimp_generate::{Config, TemplateSource};
use support::haproxy::Haproxy;
use support::nginx::Nginx;
use support::node::{Cluster, run};
use support::recorder::Recorder;
use support::site::generate_mode;
use support::{eventually, free_port};

use super::streams::{check_upgrade, switching_origin};
use super::{CHUNKED, EXPECT, PUT, Site, UPGRADE, chunk, uploads};

/// Starts a site whose balancer writes the configuration of another program. `app` is as for [`Site::web`].
fn generated_site(template: &str, config: &Config, app: &str) -> Site {
    let (cluster, address) = (Cluster::new(), SocketAddr::from(([127, 0, 0, 1], free_port())));
    // Start the backend first, so that the first configuration has it and no reload closes a connection of the test.
    let backend = cluster.backend("web", &[&format!("web:{app},listen={}", address.port())]);
    backend.wait_ready();
    let balancer = cluster.start("lb", "lb", &format!("[lb]\n{}", generate_mode(template, config, "")), &[]);
    // An open port is not enough, because `nginx -t` listens for a moment too. No backend sees this malformed request.
    let answers = |mut stream: TcpStream| stream.write_all(b"?\r\n\r\n").is_ok() && stream.read_exact(&mut [0]).is_ok();
    eventually("the port answers", || TcpStream::connect(address).is_ok_and(answers));
    let mut site = Site::around(balancer, address, cluster);
    site.backends.push(backend);
    site
}

#[test]
#[ignore = "needs nginx"]
fn nginx_buffers_bodies_unless_told_otherwise() {
    for (setting, length) in [("", Some("100005")), (",buffer-requests=false", None)] {
        let (nginx, origin) = (Nginx::start(), Recorder::named("done"));
        let app = format!("{}{setting}", origin.address.port());
        let site = generated_site("nginx", &nginx.config(TemplateSource::Nginx), &app);
        let mut wire = site.send(format!("{PUT}{EXPECT}{CHUNKED}\r\n"));
        assert_eq!(wire.response().status(), 100);
        wire.send(chunk(100_000));
        if length.is_none() {
            eventually("the stream has begun", || uploads(&origin).len() == 1);
        }
        wire.send(format!("{}0\r\n\r\n", chunk(5)));
        assert_eq!(wire.response().text(), "done");
        assert_eq!(uploads(&origin)[0].field("content-length"), length);
    }
}

#[test]
#[ignore = "needs HAProxy"]
fn haproxy_buffers_short_bodies_and_names_its_limit() {
    let (haproxy, origin) = (Haproxy::start(), Recorder::named("done"));
    let site = generated_site("haproxy", &haproxy.config(), &format!("{},buffer-requests=true", origin.address.port()));
    site.lb.wait_problem(&["buffer-requests of application web", "HAProxy"]);
    let mut wire = site.send(format!("{PUT}{EXPECT}Content-Length: 5\r\n\r\n"));
    assert_eq!(wire.response().status(), 100);
    assert!(uploads(&origin).is_empty());
    wire.send("hello");
    assert_eq!(wire.response().text(), "done");
}

#[test]
#[ignore = "needs HAProxy"]
fn haproxy_sends_websockets_to_h2c_applications_over_http1() {
    let (haproxy, origin) = (Haproxy::start(), switching_origin(false));
    let site = generated_site("haproxy", &haproxy.config(), &format!("{}/h2c", origin.port()));
    let fields = UPGRADE.replace("tcp", "websocket") + "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    check_upgrade(&site, &format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}\r\n"), 0);
}

#[test]
fn translate_keeps_request_buffering_off() {
    let cluster = Cluster::new();
    let file = cluster.path("nginx.conf");
    for (value, count) in [("off", 1), ("on", 0)] {
        let location = format!("location / {{ proxy_request_buffering {value}; proxy_pass http://10.0.0.2:8080; }}");
        std::fs::write(&file, format!("http {{ server {{ listen 80; server_name a.example; {location} }} }}")).unwrap();
        let (_, text) = run(&["translate", file.to_str().unwrap()]);
        assert_eq!(text.matches("buffer-requests = false").count(), count, "{text}");
    }
}
