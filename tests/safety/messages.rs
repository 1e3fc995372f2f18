//! Requests and responses that are unusual but valid, and the headers that a balancer sets.

mod headers;
mod ntlm;
mod responses;
mod sticky;
mod targets;
mod templates;

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;

use support::node::{Cluster, Node};
use support::{Message, Origin, Running, Wire, connect_from, eventually, frames, free_port, repository, require};

/// A balancer, and one backend node for each port of the application `web`.
struct Site {
    listen: SocketAddr,
    lb: Node,
    backends: Vec<Node>,
    cluster: Cluster,
}

/// The setting with which [`PROXY`] and its neighbours are trusted.
const TRUSTING: &str = "trusted-proxies = [\"127.0.9.0/24\", \"10.0.0.0/8\"]\n";
const PROXY: Ipv4Addr = Ipv4Addr::new(127, 0, 9, 6);
const VISITOR: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 7);

impl Site {
    /// `lb` follows `[lb]`, and `{port}` in it is the listen port. `app` follows the port in `--app`.
    fn start(lb: &str, ports: &[u16], app: &str) -> Self {
        Self::start_in(Cluster::new(), lb, ports, app)
    }

    /// Starts a site for `origin`, and a second one whose `h2c` backend is the first site.
    fn over_both_versions(lb: &str, origin: &Origin) -> [Self; 2] {
        let first = Self::start_in(Cluster { ip: Ipv4Addr::LOCALHOST, ..Cluster::new() }, lb, &[origin.port()], "");
        let second = Self::start(lb, &[first.listen.port()], "/h2c");
        [first, second]
    }

    fn start_in(cluster: Cluster, lb: &str, ports: &[u16], app: &str) -> Self {
        let listen = cluster.listen();
        let lb = cluster.balancer("lb", &format!("workers = 1\n{}", lb.replace("{port}", &listen.port().to_string())));
        Self::with_backends(cluster, listen, lb, ports, app)
    }

    fn with_backends(cluster: Cluster, listen: SocketAddr, lb: Node, ports: &[u16], app: &str) -> Self {
        let backend = |(number, port)| {
            cluster.backend(&format!("web-{number}"), &[&format!("web:{port}{app},listen={}", listen.port())])
        };
        let backends = ports.iter().enumerate().map(backend).collect();
        lb.wait_ready_backends("web", ports.len());
        Self { listen, lb, backends, cluster }
    }

    fn connect(&self, from: Ipv4Addr) -> Wire {
        Wire::new(connect_from(from, self.listen).unwrap())
    }

    fn http2(&self, from: Ipv4Addr) -> frames::Client {
        frames::Client::new(connect_from(from, self.listen).unwrap())
    }

    /// Sends `GET /` on a new connection. `headers` are lines.
    fn get(&self, from: Ipv4Addr, headers: &str) -> Message {
        get(&mut self.connect(from), "/", headers)
    }
}

/// A server of `tests/tools/express_site.cjs`.
struct Express {
    port: u16,
    _process: Running,
}

impl Express {
    fn command() -> Command {
        let mut node = require::command("node");
        node.arg("--no-deprecation").arg(repository("tests/tools/express_site.cjs"));
        node.env("NODE_PATH", require::tool("express").join("node_modules"));
        node
    }

    fn start(kind: &str) -> Self {
        let port = free_port();
        let process = Running(Self::command().args([kind, &port.to_string()]).spawn().unwrap());
        eventually("Express listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { port, _process: process }
    }
}

fn get(wire: &mut Wire, path: &str, headers: &str) -> Message {
    wire.send(format!("GET {path} HTTP/1.1\r\nHost: example.com\r\n{headers}\r\n"));
    wire.response()
}

fn get_http2(client: &mut frames::Client, stream: u32, path: &str, headers: &[(&str, &str)]) -> frames::Response {
    client.send(
        frames::HEADERS,
        frames::END_HEADERS | frames::END_STREAM,
        stream,
        frames::request("GET", path, headers),
    );
    client.answer(stream)
}

/// Returns the values of a header in the answer of `Origin::mirror`.
fn mirrored<'t>(text: &'t str, name: &str) -> Vec<&'t str> {
    text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
}
