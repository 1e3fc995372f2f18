//! A balancer in any of its modes, with one backend and with clients at public addresses.

use std::fs;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::PathBuf;

use scrimp_generate::TemplateSource;

use crate::haproxy::Haproxy;
use crate::nginx::Nginx;
use crate::node::{Cluster, Node};
use crate::{Message, Wire, connect_from, require, until_ok};

/// Public addresses of the sandbox (RFC 5737, RFC 3849).
pub const STRANGER: &str = "203.0.113.7";
pub const STRANGER_V6: &str = "2001:db8::7";
pub const OFFICE: &str = "198.51.100.1";
pub const OFFICE_V6: &str = "2001:db8:1::1";
/// Private addresses of the sandbox.
pub const NEIGHBOUR: &str = "192.168.0.9";
pub const PROXY: &str = "10.0.0.6";

/// The program that serves the clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Proxy,
    Nginx,
    NginxStream,
    Haproxy,
}

/// The running nodes and servers.
pub struct Site {
    pub lb: Node,
    backend: Node,
    pub cluster: Cluster,
    /// The generated file, if there is one.
    pub target: Option<PathBuf>,
    _servers: (Option<Nginx>, Option<Haproxy>),
}

impl Site {
    /// Starts a balancer with the keys `lb` of `[lb]`, and a backend with the applications `apps` in TOML.
    pub fn start(mode: Mode, lb: &str, apps: &str) -> Self {
        require::sandbox();
        for address in [STRANGER, STRANGER_V6, OFFICE, OFFICE_V6, NEIGHBOUR, PROXY] {
            let arguments = ["address", "replace", address, "dev", "lo", "nodad"];
            let arguments = &arguments[..arguments.len() - usize::from(!address.contains(':'))];
            assert!(require::command("ip").args(arguments).status().unwrap().success());
        }
        let nginx = matches!(mode, Mode::Nginx | Mode::NginxStream).then(Nginx::start);
        let haproxy = (mode == Mode::Haproxy).then(Haproxy::start);
        let generate = match (&nginx, &haproxy) {
            (Some(nginx), _) if mode == Mode::Nginx => Some(("nginx", nginx.config(TemplateSource::Nginx))),
            (Some(nginx), _) => Some(("nginx-stream", nginx.config(TemplateSource::NginxStream))),
            (_, haproxy) => haproxy.as_ref().map(|haproxy| ("haproxy", haproxy.config())),
        };
        let target = generate.as_ref().map(|(_, config)| config.target.clone());
        let config = match generate {
            None => format!("[lb]\n{lb}\n"),
            Some((template, scrimp_generate::Config { target, check, reload, .. })) => {
                let reload = reload.map(|words| format!("reload = {words:?}\n")).unwrap_or_default();
                let generate = format!("template = {template:?}\ntarget = {target:?}\ncheck = {:?}", check.unwrap());
                format!("[lb]\nmode = \"generate\"\n{lb}\n[lb.generate]\n{generate}\n{reload}")
            }
        };
        let cluster = Cluster::new();
        let (lb, backend) = (cluster.start("lb", "lb", &config, &[]), cluster.start("backend", "web", apps, &[]));
        Self { lb, backend, cluster, target, _servers: (nginx, haproxy) }
    }

    /// Gives the backend other applications.
    pub fn reload(&self, apps: &str) {
        fs::write(&self.backend.config, apps).unwrap();
        self.backend.signal(rustix::process::Signal::HUP);
    }
}

/// Returns an `[[app]]` with further keys.
pub fn app(name: &str, protocol: &str, port: u16, listen: u16, more: &str) -> String {
    format!("[[app]]\nname = {name:?}\nprotocol = {protocol:?}\nport = {port}\nlisten = {listen}\n{more}\n")
}

/// Returns the address of a listen port for a client at `source`.
pub fn listen_address(source: &str, port: u16) -> SocketAddr {
    if source.contains(':') { (Ipv6Addr::LOCALHOST, port).into() } else { ([127, 0, 0, 1], port).into() }
}

pub fn connect(source: &str, port: u16) -> std::io::Result<TcpStream> {
    connect_from(source.parse::<IpAddr>().unwrap(), listen_address(source, port))
}

/// Sends a GET request with further header lines on an open connection.
pub fn ask(wire: &mut Wire, path: &str, headers: &str) -> Message {
    wire.send(format!("GET {path} HTTP/1.1\r\nHost: site.example\r\n{headers}\r\n"));
    wire.response()
}

/// Sends a GET request on a new connection.
pub fn get(source: &str, port: u16, path: &str, headers: &str) -> Message {
    ask(&mut Wire::new(connect(source, port).unwrap()), path, headers)
}

/// Waits until a request from `source` gets this status.
pub fn wait_status(source: &str, port: u16, path: &str, status: u16) {
    until_ok(&format!("{path} gets {status}"), || {
        let mut wire = Wire::new(connect(source, port).map_err(|error| error.to_string())?);
        let request = format!("GET {path} HTTP/1.1\r\nHost: site.example\r\n\r\n");
        std::io::Write::write_all(&mut wire.stream, request.as_bytes()).map_err(|error| error.to_string())?;
        let head = wire.head().ok_or("closed")?;
        if head.status() == status { Ok(()) } else { Err(head.line) }
    });
}
