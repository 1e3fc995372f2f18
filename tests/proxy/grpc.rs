//! gRPC through the proxy, with Google's client and server library (grpcio, installed by `tests/install`).

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use scrimp_model::app::Protocol;
use support::{Node, TestProxy, app, repository, require};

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

fn serve() -> Server {
    let mut child = python("server.py").stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let port: u16 = line.trim().parse().expect("the server's port");
    Server(child, SocketAddr::from(([127, 0, 0, 1], port)))
}

#[test]
#[ignore = "needs python3 and grpcio"]
fn every_kind_of_grpc_call_works() {
    let servers = [serve(), serve()];
    let proxy = TestProxy::new();
    let port = proxy.free_port();
    // One backend at a time, because some cases ask the server which calls were cancelled there. The second round shows
    // that nothing of the first backend is left.
    for server in &servers {
        proxy.publish_and_open(&[Node::new(1, vec![app("grpc", Protocol::H2c, port, server.1)])], port);
        let output = python("client.py").arg(proxy.address(port).to_string()).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        let cases: Vec<&str> = stdout.lines().collect();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "after {cases:?}:\n{errors}");
        assert!(cases.len() == 13 && cases.last() == Some(&"all"), "{cases:?}");
    }
}
