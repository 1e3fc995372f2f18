//! Sticky sessions: the policy `hash` keeps a client on one machine.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::{fs, thread};

use support::node::{self, Cluster};
use support::{Origin, Wire, connect_from, eventually, program, read_all};

use super::{Express, PROXY, TRUSTING, get, serve};

#[test]
fn hash_uses_the_client_behind_a_proxy() {
    let origins = ["a", "b", "c"].map(Origin::named);
    let site = serve(TRUSTING, &origins.each_ref().map(Origin::port), ",policy=hash");
    let backend = |proxy, client| site.get(proxy, &format!("X-Forwarded-For: 203.0.113.{client}\r\n")).body;
    let of_one_client: BTreeSet<_> = (1..=40).map(|proxy| backend(Ipv4Addr::new(127, 0, 9, proxy), 7)).collect();
    let of_one_proxy: BTreeSet<_> = (1..=40).map(|client| backend(PROXY, client)).collect();
    assert_eq!((of_one_client.len(), of_one_proxy.len()), (1, 3));
}

#[test]
#[ignore = "interop: needs socket.io"]
fn socket_io_clients_connect_with_hash() {
    let servers = [Express::start("socket.io"), Express::start("socket.io")];
    let site = serve("trusted-proxies = [\"127.0.0.0/8\"]", &[servers[0].port, servers[1].port], ",policy=hash");
    let addresses = (1..=10).map(|client| format!("203.0.113.{client}"));
    let output =
        Express::command().args(["client", &format!("http://{}", site.listen)]).args(addresses).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let ports: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    assert_eq!(ports, servers.iter().map(|server| server.port.to_string()).collect(), "{output:?}");
}

/// Returns the machine of each of 120 clients: the header `X-Served-By`, or else the first line of its response.
fn machines(listen: SocketAddr) -> Vec<String> {
    let machine = |client| {
        let mut wire = Wire::new(connect_from([127, 0, 8, client], listen).unwrap());
        let response = get(&mut wire, "/", "");
        response.field("x-served-by").or_else(|| response.text().lines().next()).unwrap().to_owned()
    };
    (1..=120).map(machine).collect()
}

#[test]
fn restart_moves_no_client() {
    let cluster = Cluster::new();
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", "");
    let app = format!("web:auto,listen={},policy=hash", listen.port());
    let mut backends = ["a", "b", "c"].map(|name| {
        let script = format!("exec {} demo-app --listen 127.0.0.1:$PORT --name {name}", program());
        cluster.start("backend", name, "", &["--app", &app, "--", "sh", "-c", &script])
    });
    lb.wait_ready_backends("web", 3);
    let before = machines(listen);
    assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), 3);
    let admin = format!("unix:{}", backends[0].socket.display());
    let restart = thread::spawn(move || node::run(&["restart", "--admin", &admin]));
    while !restart.is_finished() {
        assert_eq!(machines(listen), before);
    }
    let (status, text) = restart.join().unwrap();
    assert!(status.success(), "{text}");
    assert_eq!(machines(listen), before);
    for backend in &mut backends {
        backend.end();
    }
}

#[test]
fn new_port_in_a_list_moves_no_client() {
    let cluster = Cluster::new();
    let (listen, list) = (cluster.listen(), cluster.path("list"));
    let origin = |name, host: u8| Origin::raw_mirror(name, &format!("127.0.0.{host}:0"));
    let [old, new, other, heavy] = [origin("old", 2), origin("new", 2), origin("other", 3), origin("heavy", 4)];
    let publish = |first: &Origin| {
        let lines = format!("{}\n{}\n{},weight=200\n", first.address, other.address, heavy.address);
        fs::write(cluster.path("next"), lines).unwrap();
        fs::rename(cluster.path("next"), &list).unwrap();
    };
    publish(&old);
    let app = format!("name = \"web\"\nport = 1\nlisten = {}\nbackends = \"file://{}\"", listen.port(), list.display());
    let lb = cluster.balancer("lb", &format!("policy = \"hash\"\n[[app]]\n{app}"));
    lb.wait_ready_backends("web", 3);
    let before = machines(listen);
    assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), 3);
    publish(&new);
    let expected: Vec<String> = before.iter().map(|name| name.replace("old", "new")).collect();
    eventually("only the port has changed", || machines(listen) == expected);
}

#[test]
fn tcp_clients_return_to_their_machine() {
    let origins = ["a", "b", "c"].map(Origin::line);
    let mut site = serve("", &origins.each_ref().map(Origin::port), "/tcp,policy=hash");
    let listen = site.listen;
    let machine = |client| read_all(&connect_from([127, 0, 8, client], listen).unwrap()).unwrap();
    let before: Vec<_> = (1..=60).map(machine).collect();
    site.backends[0].end();
    site.lb.wait_ready_backends("web", 2);
    assert!((1..).zip(&before).all(|(client, name)| name == b"a\n" || machine(client) == *name));
    let moved = Origin::line("a");
    let app = format!("web:{}/tcp,policy=hash,listen={}", moved.port(), listen.port());
    site.backends[0] = site.cluster.backend("web-0", &[&app]);
    site.lb.wait_ready_backends("web", 3);
    eventually("each client has its machine again", || (1..=60).map(machine).eq(before.iter().cloned()));
}
