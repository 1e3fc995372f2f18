//! Runs unbound, a real caching resolver, and provides a minimal DNS client that needs no external process.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Stdio;
use std::time::Duration;

use crate::{PATIENCE, Running, poll_slowly, require};

/// The DNS response code for success. `NX_DOMAIN` (the name does not exist) is not treated as a failure either.
const NO_ERROR: u8 = 0;
const NX_DOMAIN: u8 = 3;

/// The length of an A record whose name is compressed to a pointer, as Knot and unbound write it.
const A_RECORD_BYTES: usize = 16;

/// A running unbound that knows one zone.
pub struct Unbound {
    pub address: SocketAddr,
    _process: Running,
    _directory: tempfile::TempDir,
}

impl Unbound {
    /// Starts unbound at an IPv4 `address`, in the network namespace of the calling thread. It queries `server` for the
    /// names in `zone`.
    pub fn start(address: SocketAddr, zone: &str, server: SocketAddr) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("unbound.conf");
        let log_path = directory.path().join("unbound.log");

        let [listen, server] = [address, server].map(|address| format!("{}@{}", address.ip(), address.port()));
        let text = format!(
            "server:
    interface: {listen}
    access-control: 0.0.0.0/0 allow
    do-ip6: no
    module-config: iterator
    username: \"\"
    chroot: \"\"
    pidfile: \"\"
    use-syslog: no
stub-zone:
    name: {zone}
    stub-addr: {server}
"
        );
        fs::write(&file, text).unwrap();

        let log = File::create(&log_path).unwrap();
        let mut command = require::command("unbound");
        command.args(["-d", "-c"]).arg(file).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        let process = Running(command.spawn().unwrap());

        let context = || fs::read_to_string(&log_path).unwrap();
        poll_slowly(PATIENCE, "unbound answers", context, || look_up(address, zone).ok());
        Self { address, _process: process, _directory: directory }
    }
}

/// The A records of a name.
#[derive(Debug, Clone, Default)]
pub struct Addresses {
    /// The addresses, sorted. Empty if the name has none.
    pub all: Vec<Ipv4Addr>,
    pub ttl: Duration,
}

/// Queries `server` for the A records of `name`. The parser is minimal: the server must be Knot or unbound, and the
/// name must not be a CNAME.
pub fn look_up(server: SocketAddr, name: &str) -> io::Result<Addresses> {
    // Build the query. Its header has the id 1, the flag "recursion desired", and a count of one question.
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.').chain([""]) {
        query.push(label.len().try_into().unwrap());
        query.extend(label.bytes());
    }
    // The question's type is A, and its class is IN.
    query.extend([0, 1, 0, 1]);

    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.send(&query)?;

    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    let code = response[3] & 15;
    if code != NO_ERROR && code != NX_DOMAIN {
        return Err(io::Error::other(format!("{server} answers with code {code} for {name}")));
    }

    let mut addresses = Addresses::default();
    let answer_count = usize::from(response[7]);
    for record in response[query.len()..length].chunks(A_RECORD_BYTES).take(answer_count) {
        let [0xc0, _, 0, 1, 0, 1, t0, t1, t2, t3, 0, 4, a, b, c, d] = *record else {
            panic!("{server} has sent something other than an A record for {name}: {record:?}");
        };
        addresses.all.push(Ipv4Addr::new(a, b, c, d));
        addresses.ttl = Duration::from_secs(u32::from_be_bytes([t0, t1, t2, t3]).into());
    }

    addresses.all.sort();
    Ok(addresses)
}
