//! Other ways in which a backend or a balancer leaves. Each closes a WebSocket as `scrimp drain` does.

use rustix::process::Signal;
use support::node::Successor;

use super::*;

/// A balancer, and an open WebSocket to the first of two backends.
struct Open {
    lb: Node,
    a: Node,
    websocket: Wire,
    _rest: (Node, [StreamingApp; 2]),
    cluster: Cluster,
}

impl Open {
    /// The first backend has its application in its configuration file, and gets a termination notice from the file
    /// `notice`.
    fn new() -> Self {
        let (mut cluster, apps) = (Cluster::new(), [StreamingApp::new("a"), StreamingApp::new("b")]);
        cluster.env = vec![("SCRIMP_NOTICES".to_owned(), "off".to_owned())];
        let (lb, listen) = (cluster.balancer("lb", ""), cluster.listen());
        cluster.env[0].1 = format!("file:{}", cluster.path("notice").display());
        let config = format!("[[app]]\nname = \"web\"\nport = {}\nlisten = {}\n", apps[0].origin.port(), listen.port());
        let a = cluster.start("backend", "a", &config, &[]);
        lb.wait_ready_backends("web", 1);
        let websocket = upgrade(listen, "websocket");
        cluster.env.clear();
        let b = cluster.backend("b", &[&apps[1].spec(listen)]);
        lb.wait_ready_backends("web", 2);
        Self { lb, a, websocket, _rest: (b, apps), cluster }
    }

    #[track_caller]
    fn assert_closed(&mut self) {
        assert_eq!(self.websocket.rest().unwrap(), CLOSE_FRAME);
    }
}

#[test]
fn stopping_backend_closes_websockets() {
    let mut open = Open::new();
    open.a.signal(Signal::TERM);
    open.assert_closed();
    assert!(open.a.wait_end().success() && !open.a.log().contains("not drained"));
}

#[test]
fn stop_notice_closes_websockets() {
    let mut open = Open::new();
    fs::write(open.cluster.path("notice"), "").unwrap();
    open.assert_closed();
}

#[test]
fn removal_of_an_application_closes_websockets() {
    let mut open = Open::new();
    let other =
        format!("[[app]]\nname = \"other\"\nport = {}\nlisten = {}\n", free_port(), open.cluster.listen().port());
    fs::write(&open.a.config, other).unwrap();
    succeed(&open.a, &["reload"]);
    open.assert_closed();
}

#[test]
fn stopping_balancer_closes_websockets() {
    let mut open = Open::new();
    open.lb.signal(Signal::TERM);
    open.assert_closed();
    assert!(open.lb.wait_end().success() && !open.lb.log().contains("still open"));
}

#[test]
fn replaced_balancer_closes_websockets_when_their_backend_drains() {
    let mut open = Open::new();
    let _successor = Successor::alongside(&open.lb);
    open.lb.wait_ready_backends("web", 2);
    assert!(!open.websocket.is_readable(), "the upgrade itself ends no connection");
    succeed(&open.a, &["drain"]);
    open.assert_closed();
}

#[test]
#[ignore = "interop: needs node and ws"]
fn restart_moves_websockets_to_the_new_program() {
    let mut cluster = Cluster::new();
    let (lb, listen) = (cluster.balancer("lb", ""), cluster.listen());
    let modules = require::tool("express").join("node_modules");
    cluster.env = vec![("NODE_PATH".to_owned(), modules.display().to_string())];
    let (node, script) = (require::program("node"), repository("tests/tools/realtime.cjs"));
    let program = format!("exec {} {} serve $PORT $$", node.display(), script.display());
    let app = format!("web:auto,listen={}", listen.port());
    let mut a = cluster.start("backend", "a", "", &["--app", &app, "--", "sh", "-c", &program]);
    lb.wait_ready_backends("web", 1);
    let client = Script::realtime(&cluster, &["ws", &listen.to_string()]);
    client.lines(1);
    succeed(&a, &["restart"]);
    let lines = client.lines(3);
    assert!(lines[1] == "close 1012" && lines[2].starts_with("open ") && lines[2] != lines[0], "{lines:?}");
    let status = |pid: &str, name: &str| {
        let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        text.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().to_owned()
    };
    let program = &lines[2]["open ".len()..];
    assert_eq!(status(program, "THP_enabled:"), "1", "the program may use huge pages");
    assert_eq!(status(&status(program, "PPid:"), "THP_enabled:"), "0", "scrimp does without them");
    drop(client);
    a.end();
}
