//! Requests and responses that are unusual but valid, and the headers that a balancer sets.

mod headers;

use std::net::{Ipv4Addr, SocketAddr};

use support::node::{Cluster, Node};
use support::{Message, Wire, connect_from, frames};

/// A balancer, and one backend node for each port of the application `web`.
struct Site {
    listen: SocketAddr,
    lb: Node,
    _backends: Vec<Node>,
    _cluster: Cluster,
}

/// The setting with which [`PROXY`] and its neighbours are trusted.
const TRUSTING: &str = "trusted-proxies = [\"127.0.9.0/24\", \"10.0.0.0/8\"]\n";
const PROXY: Ipv4Addr = Ipv4Addr::new(127, 0, 9, 6);
const VISITOR: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 7);

impl Site {
    /// `lb` follows `[lb]`, and `{port}` in it is the listen port. `app` follows the port in `--app`.
    fn start(lb: &str, ports: &[u16], app: &str) -> Self {
        let cluster = Cluster::new();
        let listen = cluster.listen();
        let lb = cluster.balancer("lb", &format!("workers = 1\n{}", lb.replace("{port}", &listen.port().to_string())));
        let backend = |(number, port)| {
            cluster.backend(&format!("web-{number}"), &[&format!("web:{port}{app},listen={}", listen.port())])
        };
        let backends = ports.iter().enumerate().map(backend).collect();
        lb.wait_ready_backends("web", ports.len());
        Self { listen, lb, _backends: backends, _cluster: cluster }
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
