//! A long-distance link between two hosts, and a packet capture.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::Ipv4Addr;
use std::process::Stdio;

use socket2::{Domain, Protocol, Socket, Type};

use super::Lab;
use crate::{Running, repository, require};

/// The addresses of the two ends of a [`DistantLink`]. scrimp treats them as public. They are from RFC 5737.
pub const DISTANT_ENDS: [Ipv4Addr; 2] = [Ipv4Addr::new(198, 51, 100, 1), Ipv4Addr::new(198, 51, 100, 2)];

/// A link of 100 Mbit/s with a long round trip.
pub struct DistantLink(Running);

impl DistantLink {
    /// Sets the share of the packets that are lost, from 0 to 1.
    pub fn set_loss(&mut self, share: f64) {
        writeln!(self.0.0.stdin.as_ref().unwrap(), "{share}").unwrap();
    }
}

/// The packets that a host sends and receives, except those on loopback.
pub struct Capture(Socket);

impl Capture {
    /// Returns the packets since the last call, concatenated. The kernel buffers only a few hundred between calls.
    pub fn take(&mut self) -> Vec<u8> {
        let mut captured = Vec::new();
        let mut packet = vec![0; 65_536];
        while let Ok(length) = self.0.read(&mut packet) {
            // Skip loopback traffic: only its frames have zeros for both Ethernet addresses.
            if packet[..12] != [0; 12] {
                captured.extend(&packet[..length]);
            }
        }
        captured
    }
}

impl Lab {
    /// Connects two hosts by a long-distance link. They get the addresses [`DISTANT_ENDS`]. Needs root.
    pub fn add_distant_link(&self, hosts: [&str; 2], round_trip_ms: u32) -> DistantLink {
        let link = self.start_link(hosts, &[&round_trip_ms.to_string()]);

        for (number, (host, address)) in hosts.into_iter().zip(DISTANT_ENDS).enumerate() {
            // Lower the link's MTU, so that direct connections send packets as small as the tunnel's. The script that
            // simulates the link is too slow for many small packets, which would otherwise slow down only the tunnel.
            // So measurements on this link omit the cost of the tunnel's smaller packets.
            let up = format!("link set far{number} mtu 1280 txqueuelen 5000 up");
            self.ip(host, &format!("address add {address}/24 dev far{number}\n{up}\n"));
        }

        DistantLink(link)
    }

    /// Moves `hosts` to a second switch, behind a long-distance link. A lab can have one such link at a time. Needs
    /// root.
    pub fn move_far(&self, hosts: &[&str], round_trip_ms: u32) -> DistantLink {
        let link = self.start_link(["switch"; 2], &[&round_trip_ms.to_string(), "ethernet"]);
        self.ip("switch", "link add br1 up type bridge\nlink set far0 master br0 up\nlink set far1 master br1 up\n");

        for host in hosts {
            self.ip("switch", &format!("link set {} master br1\n", self.port(host)));
        }
        DistantLink(link)
    }

    /// Puts `host` behind a long-distance link while `work` runs, and then moves it back. See [`Lab::move_far`].
    pub fn with_delay(&self, host: &str, round_trip_ms: u32, work: impl FnOnce()) {
        let _link = self.move_far(&[host], round_trip_ms);
        work();

        let port = self.port(host);
        self.ip("switch", &format!("link set {port} master br0\nlink set far0 nomaster\nlink del br1\n"));
    }

    /// Starts the script that simulates a link between two hosts, and waits for its first line of output.
    fn start_link(&self, hosts: [&str; 2], arguments: &[&str]) -> Running {
        require::root();
        let mut command = require::command("python3");
        command.arg(repository("tests/tools/distance.py")).args(hosts.map(|host| self.space(host))).args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut link = Running(self.inside("switch", || command.spawn().unwrap()));
        BufReader::new(link.0.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        link
    }

    /// Starts to capture the packets of a host.
    pub fn capture(&self, host: &str) -> Capture {
        const ETH_P_ALL: u16 = 3;
        let all_protocols = Protocol::from(i32::from(ETH_P_ALL.to_be()));
        let socket = self.inside(host, || Socket::new(Domain::PACKET, Type::RAW, Some(all_protocols)).unwrap());
        socket.set_nonblocking(true).unwrap();
        Capture(socket)
    }
}
