//! Sticky sessions with the policy `cookie`: real socket.io clients, in Chromium and in Node.js, behind two balancers.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, ChildStdout, Command, Stdio};

use support::node::Cluster;
use support::{Origin, Running, Site, eventually, free_port, repository, require, short_or_full};

/// The state of one client of `tests/tools/sticky.cjs`.
#[derive(Debug, PartialEq)]
struct Client {
    kind: String,
    machine: String,
    session: String,
    failures: u32,
}

fn script(role: &str) -> Command {
    let modules = ["express", "browser"].map(|tool| require::tool(tool).join("node_modules"));
    let mut node = require::command("node");
    node.arg("--no-deprecation").arg(repository("tests/tools/sticky.cjs")).arg(role);
    node.env("NODE_PATH", std::env::join_paths(modules).unwrap()).env("CHROMIUM", require::program("chromium"));
    node
}

/// The process of all clients.
struct Clients(Child, BufReader<ChildStdout>);

impl Clients {
    fn start(balancers: &[SocketAddr]) -> Self {
        let mut command = script("visit");
        command.args([short_or_full("2", "10"), "10"]).args(balancers.iter().map(ToString::to_string));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self(child, output)
    }

    /// Sends a line, and returns the clients when all are connected.
    fn after(&mut self, line: &str) -> Vec<Client> {
        writeln!(self.0.stdin.as_ref().unwrap(), "{line}").unwrap();
        let mut answer = String::new();
        self.1.read_line(&mut answer).unwrap();
        let all: Vec<(String, String, String, u32)> = serde_json::from_str(&answer).expect("all clients connect");
        all.into_iter().map(|(kind, machine, session, failures)| Client { kind, machine, session, failures }).collect()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        // `wait` closes the script's input, and the script then closes Chromium.
        let _ = self.0.wait();
    }
}

/// The clients that keep cookies have another address for each connection. The default client of Node.js keeps none, and
/// has one address.
#[test]
#[ignore = "interop: needs socket.io and chromium"]
fn socket_io_clients_keep_their_machine() {
    let cluster = Cluster::new();
    let servers = ["a", "b", "c", "d", "c"].map(|name| (name, free_port()));
    let _servers = Running(script("serve").args(servers.map(|(name, port)| format!("{name}:{port}"))).spawn().unwrap());
    eventually("the servers listen", || TcpStream::connect(("127.0.0.1", servers[4].1)).is_ok());
    let (first, other) = (cluster.listen(), Cluster::new());
    let second = SocketAddr::new(other.listen().ip(), first.port());
    let balancers = [("lb-1", first), ("lb-2", second)].map(|(name, address)| {
        cluster.start("lb", name, &format!("[lb]\nbind = [\"{}\"]\nworkers = 1\n", address.ip()), &[])
    });
    let wait_for = |count| balancers.iter().for_each(|lb| lb.wait_ready_backends("chat", count));
    let start = |(name, port): (&str, u16)| {
        cluster.backend(name, &[&format!("chat:{port},listen={},policy=cookie,drain-grace=1s", first.port())])
    };
    let mut machines = [servers[0], servers[1], servers[2]].map(start);
    wait_for(3);

    let mut clients = Clients::start(&[first, second]);
    let before = clients.after("look");
    assert!(before.iter().all(|client| client.failures == 0), "{before:#?}");
    let used = before.iter().filter(|client| client.kind == "node").map(|client| client.machine.as_str());
    assert_eq!(used.collect::<BTreeSet<_>>(), ["a", "b", "c"].into());

    let _added = start(servers[3]);
    wait_for(4);
    assert_eq!(clients.after("look"), before, "a new machine ends no session");
    machines[2].end();
    wait_for(3);
    // The clients of the stopped machine move.
    let moved = clients.after("look");
    machines[2] = start(servers[4]);
    wait_for(4);
    assert_eq!(clients.after("look"), moved, "a machine that returns ends no session");
    for (old, new) in before.iter().zip(&moved) {
        assert!(if old.machine == "c" { new.machine != "c" } else { old == new }, "{old:?} became {new:?}");
    }

    let again = clients.after("cut");
    let mut moved_kinds = BTreeSet::new();
    for (old, new) in moved.iter().zip(&again) {
        assert_ne!(old.session, new.session);
        // In Node.js a new session has no cookie, so the client's address selects its machine.
        let may_move = match old.kind.as_str() {
            "browser" => false,
            "node" => ["c", "d"].contains(&new.machine.as_str()),
            _ => true,
        };
        if old.machine != new.machine {
            assert!(may_move, "{old:?} became {new:?}");
            moved_kinds.insert(old.kind.as_str());
        }
    }
    assert!(moved_kinds.contains("node"), "the default client of Node.js now keeps cookies: update routing.md");
}

#[test]
fn response_for_all_clients_gets_no_cookie() {
    let origins = [(); 2].map(|()| {
        Origin::http(|request| {
            let cache = if request.line.contains(".js") { "public, max-age=31536000, immutable" } else { "no-cache" };
            Some(format!("HTTP/1.1 200 OK\r\ncache-control: {cache}\r\ncontent-length: 0\r\n\r\n").into_bytes())
        })
    });
    let [one, two] = origins.each_ref().map(|origin| format!("{},policy=cookie", origin.port()));
    let site = Site::new("").with_backend("a", one).with_backend("b", two);
    let has_cookie =
        |path| site.send(format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n")).response().field("set-cookie").is_some();
    assert_eq!(["/app.js", "/"].map(has_cookie), [false, true]);
}
