//! An attacker records all packets between a balancer and a backend.

use std::io::Read as _;

use socket2::{Domain, Protocol, Socket, Type};
use support::node::{Cluster, Via, http_get};
use support::{Origin, free_port, require};

/// `ETH_P_IP` of `linux/if_ether.h`, in network byte order.
const IPV4: u16 = 0x0800_u16.to_be();

#[test]
#[ignore = "needs namespaces"]
fn gossip_and_tunnel_show_no_offer_and_no_request() {
    require::sandbox();
    let tap = Socket::new(Domain::PACKET, Type::DGRAM, Some(Protocol::from(i32::from(IPV4)))).unwrap();
    tap.set_recv_buffer_size(4 << 20).unwrap();
    tap.set_nonblocking(true).unwrap();
    let (cluster, port, origin) = (Cluster::new(), free_port(), Origin::named("secret-answer"));
    let (at, config) = (cluster.listen(), format!("[lb]\nbind = ['{}']\ndirect = []", cluster.ip));
    let lb = cluster.start("lb", "lb", &config, &["--bind", &format!("127.0.0.1:{port}")]);
    let app = format!("secret-name:{},listen={},domain=secret.example", origin.port(), at.port());
    let _web = cluster.invited_backend("web", &[], &[&app]);
    lb.wait_ready_via("secret-name", 1, Via::Tunnel);
    assert_eq!(http_get(at, "secret.example", "/secret-path").unwrap().1, "secret-answer");

    let (mut packet, mut between, mut other) = (vec![0; 1 << 16], Vec::new(), Vec::new());
    while let Ok(length) = (&tap).read(&mut packet) {
        // The ports of TCP and UDP follow the 20 bytes of the IP header.
        let is_between = packet[20..24].chunks(2).any(|bytes| bytes == port.to_be_bytes());
        if is_between { &mut between } else { &mut other }.extend_from_slice(&packet[..length]);
    }
    let has_secret = |bytes: &[u8]| bytes.windows(6).any(|word| word == b"secret");
    assert!(has_secret(&other) && between.len() > 2000, "the recording is incomplete");
    assert!(!has_secret(&between));
}
