//! gRPC through the proxy, with Google's client and server library (grpcio, installed by `tests/install`).

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

use scrimp_generate::{BackendTls, Config, TemplateSource};
use scrimp_model::app::{App, Protocol};
use support::haproxy::Haproxy;
use support::nginx::{self, Nginx, Running};
use support::tls::{self, Authority, TestCertificate};
use support::{Node, Origin, TestProxy, Wire, app, free_port, repository, require};

/// A gRPC server process and its address. It is killed on drop.
struct Server(Child, SocketAddr);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn python(script: &str) -> Command {
    let mut python = require::command("python3");
    python.arg(repository("tests/tools/grpc").join(script));
    python.env("PYTHONPATH", require::tool("grpc")).env_remove("http_proxy");
    python.env("GRPC_VERBOSITY", "NONE").stdin(Stdio::null());
    python
}

/// Starts a server, with TLS if there is a certificate.
fn serve(certificate: Option<&TestCertificate>) -> Server {
    let files = certificate.into_iter().flat_map(|certificate| [&certificate.files.key, &certificate.files.chain]);
    let mut child = python("server.py").args(files).stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let port: u16 = line.trim().parse().expect("the server's port");
    Server(child, SocketAddr::from(([127, 0, 0, 1], port)))
}

#[test]
#[ignore = "interop: needs python3 and grpcio"]
fn every_kind_of_grpc_call_works() {
    let authority = Authority::new();
    let servers = [(Protocol::H2c, serve(None)), (Protocol::H2, serve(Some(&authority.site("a", &["127.0.0.1"]))))];
    let proxy = TestProxy::with(|config| config.backend_tls.ca = Some(authority.file()));
    let port = proxy.free_port();
    // Use one backend at a time, because some cases query the server for the calls that were cancelled there. The
    // second round shows that nothing of the first backend is left.
    for (protocol, server) in &servers {
        proxy.publish_and_open(&[Node::new(1, vec![app("grpc", *protocol, port, server.1)])], port);
        let output = python("client.py").arg(proxy.address(port).to_string()).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        let cases: Vec<&str> = stdout.lines().collect();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "after {cases:?}:\n{errors}");
        assert!(cases.len() == 13 && cases.last() == Some(&"all"), "{cases:?}");
    }
}

#[test]
#[ignore = "interop: needs python3 and grpcio"]
fn h2_backend_needs_a_good_certificate_and_alpn() {
    let authority = Authority::new();
    let [right, wrong] = ["127.0.0.1", "other.example"].map(|name| authority.site(name, &[name]));
    let (good, unknown, config) = (serve(Some(&right)), serve(Some(&wrong)), right.server());
    let without_alpn = Origin::start(move |stream| drop(tls::read_head(&mut tls::accept(stream, &config))));
    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n";
    // A backend that speaks only HTTP/2 cannot take an upgrade, so the rejected upgrade does not count as its failure.
    for (backend, headers, failures) in [(unknown.1, "", 1), (without_alpn.address, "", 1), (good.1, upgrade, 0)] {
        let proxy = TestProxy::with(|config| config.backend_tls.ca = Some(authority.file()));
        let port = proxy.free_port();
        proxy.publish_and_open(&[Node::new(1, vec![app("grpc", Protocol::H2, port, backend)])], port);
        let mut client = Wire::new(proxy.connect(port));
        client.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{headers}\r\n"));
        assert_eq!((client.response().status(), proxy.counters.connect_failures.get()), (502, failures), "{headers}");
    }
}

#[test]
#[ignore = "interop: needs nginx, haproxy, python3 and grpcio"]
fn nginx_and_haproxy_reach_h2_backends() {
    const CALL: &str = "POST /test.Test/Echo HTTP/1.1\r\nHost: HOST\r\nContent-Type: application/grpc\r\nTE: trailers\r\n\
                        Content-Length: 10\r\n\r\n\0\0\0\0\x05hello";
    let authority = Authority::new();
    let server = serve(Some(&authority.site("a", &["right.example"])));
    let (nginx, haproxy) = (Nginx::start(), Haproxy::start());
    for config in [nginx.config(TemplateSource::Nginx), haproxy.config()] {
        let listen = free_port();
        let apps = ["right", "wrong"].map(|name| App {
            protocol: Protocol::H2,
            ..nginx::web(name, server.1.port(), listen, &[&format!("{name}.example")])
        });
        let backend_tls = BackendTls { ca: Some(authority.file()), ..BackendTls::default() };
        let pools = nginx::pools(vec![nginx::member(1, "127.0.0.1", apps.into())]);
        let _running = Running::start(Config { backend_tls, ..config }, pools);
        nginx::await_status(listen, "other.example", "/", 404);
        let call = |host: &str| {
            let mut client = Wire::new(TcpStream::connect(("127.0.0.1", listen)).unwrap());
            client.send(CALL.replace("HOST", host));
            client.response()
        };
        assert!([502, 503].contains(&call("wrong.example").status()));
        assert_eq!(call("right.example").text(), "\0\0\0\0\x05hello", "{}{}", nginx.error_log(), haproxy.log());
    }
}
