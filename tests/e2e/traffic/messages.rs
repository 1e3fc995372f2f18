//! Requests and responses that are unusual but valid, and the headers that a balancer sets.

mod headers;
mod ntlm;
mod responses;
mod sticky;
mod targets;
mod templates;

use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;

use support::node::Cluster;
use support::{Message, Origin, Running, Site, Wire, eventually, frames, free_port, repository, require};

/// The setting with which [`PROXY`] and its neighbours are trusted.
const TRUSTING: &str = "trusted-proxies = [\"127.0.9.0/24\", \"10.0.0.0/8\"]\n";
const PROXY: Ipv4Addr = Ipv4Addr::new(127, 0, 9, 6);
const VISITOR: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 7);

/// Starts a site with one worker, and one backend for each of `ports`. `lb` is as for [`Site::new`], and `app` follows the
/// port in `--app`.
fn serve(lb: &str, ports: &[u16], app: &str) -> Site {
    serve_in(Cluster::new(), lb, ports, app)
}

fn serve_in(cluster: Cluster, lb: &str, ports: &[u16], app: &str) -> Site {
    let site = Site::in_cluster(cluster, &format!("workers = 1\n{lb}"));
    let add = |site: Site, (number, port)| site.with_backend(&format!("web-{number}"), format!("{port}{app}"));
    ports.iter().enumerate().fold(site, add)
}

/// Starts a site for `origin`, and a second one whose `h2c` backend is the first site.
fn over_both_versions(lb: &str, origin: &Origin) -> [Site; 2] {
    let first = serve_in(Cluster { ip: Ipv4Addr::LOCALHOST, ..Cluster::new() }, lb, &[origin.port()], "");
    let second = serve(lb, &[first.listen.port()], "/h2c");
    [first, second]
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
    client.response(stream)
}

/// Returns the values of a header in the response of `Origin::mirror`.
fn mirrored<'t>(text: &'t str, name: &str) -> Vec<&'t str> {
    text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
}
