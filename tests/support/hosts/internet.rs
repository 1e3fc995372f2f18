//! Hosts with public addresses, and homes behind NAT.

use std::fs;
use std::net::Ipv4Addr;

use super::{Lab, Network, ip};

/// The private address of every machine that [`Lab::add_home`] adds. All home networks use the same range.
pub const HOME_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 10);

impl Lab {
    /// Creates hosts whose addresses scrimp treats as public. They are from 203.0.113.0/24 (RFC 5737).
    pub fn public(hosts: &[&str]) -> Self {
        Self::on(Network::Public, hosts)
    }

    /// Adds the machine `home` behind the host `router`, which does NAT and forwards no port. The router forgets a
    /// connection after `timeout` idle seconds, and then drops its packets.
    pub fn add_home(&mut self, router: &str, home: &str, timeout: u32) {
        self.hosts.push(home.to_owned());
        let inside = self.space(home);
        ip(None, &format!("netns add {inside}\n"));

        let cable = format!("link add lan0 type veth peer name eth0 netns {inside}");
        self.ip(router, &format!("{cable}\naddress add 192.168.1.1/24 dev lan0\nlink set lan0 up\n"));

        let address = format!("address add {HOME_ADDRESS}/24 dev eth0");
        self.ip(home, &format!("link set lo up\n{address}\nlink set eth0 up\nroute add default via 192.168.1.1\n"));

        let rules = "table ip router {
            chain out { type nat hook postrouting priority 100; oifname eth0 masquerade random; }
            chain through { type filter hook forward priority 0; ct state invalid drop; iifname eth0 ct state new drop; }
            chain in { type filter hook input priority 0; iifname eth0 drop; }
        }";
        self.nft(router, rules);

        self.inside(router, || {
            fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
            fs::write("/proc/sys/net/netfilter/nf_conntrack_tcp_loose", "0").unwrap();
            for name in ["tcp_timeout_established", "udp_timeout", "udp_timeout_stream"] {
                fs::write(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"), timeout.to_string()).unwrap();
            }
        });
    }
}
