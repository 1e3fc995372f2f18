//! A balancer in any of its modes, with its backends and its clients.

use std::fmt::Display;
use std::fs;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::PathBuf;

use scrimp_generate::{Config, TemplateSource};

use crate::haproxy::Haproxy;
use crate::nginx::{Nginx, wait_for_old_workers};
use crate::node::{Cluster, Node, http_get};
use crate::{Message, Origin, Wire, connect_from, frames, require, until_ok};

/// Public client addresses (RFC 5737, RFC 3849), which [`Site::start`] adds to the sandbox's loopback interface.
pub const OUTSIDER: &str = "203.0.113.7";
pub const OUTSIDER_V6: &str = "2001:db8::7";
pub const OFFICE: &str = "198.51.100.1";
pub const OFFICE_V6: &str = "2001:db8:1::1";

/// Private client addresses, which [`Site::start`] adds to the sandbox's loopback interface.
pub const NEIGHBOUR: &str = "192.168.0.9";
pub const PROXY: &str = "10.0.0.6";

/// The program that proxies the clients' requests: scrimp's built-in proxy, or nginx or HAProxy with a generated
/// configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Proxy,
    Nginx,
    NginxStream,
    Haproxy,
}

/// A test setup of one balancer and its backends. Most tests use one application, which is named `web`.
pub struct Site {
    pub lb: Node,
    pub backends: Vec<Node>,
    /// The address at which the balancer serves `web`.
    pub listen: SocketAddr,
    /// Application servers that keep running until the site is dropped.
    pub origins: Vec<Origin>,
    /// The path of the configuration file that the balancer generates, if [`Site::start`] has started nginx or HAProxy.
    pub target: Option<PathBuf>,
    _servers: (Option<Nginx>, Option<Haproxy>),
    /// Must be the last field, so that the cluster's directory is deleted after the nodes are dropped. The nodes of a
    /// failed test print their logs from there on drop.
    pub cluster: Cluster,
}

impl Site {
    /// Starts a balancer named `lb`, without backends. The argument is TOML that follows `[lb]`, in which `{port}` is
    /// replaced with the listen port.
    pub fn new(lb: &str) -> Self {
        Self::in_cluster(Cluster::new(), lb)
    }

    /// Like [`Site::new`], in a cluster that the test has prepared.
    pub fn in_cluster(cluster: Cluster, lb: &str) -> Self {
        let listen = cluster.listen();
        let lb = cluster.balancer("lb", &lb.replace("{port}", &listen.port().to_string()));
        Self::around(lb, listen, cluster)
    }

    /// Like [`Site::new`], but the balancer also serves its status page, at [`Node::page_url`]. The placeholder
    /// `{port}` is not supported in the TOML `lb`.
    pub fn with_page(lb: &str) -> Self {
        let cluster = Cluster::new();
        let lb = cluster.start_with_page("lb", "lb", &format!("[lb]\nbind = [\"{}\"]\n{lb}", cluster.ip), &[]);
        Self::around(lb, cluster.listen(), cluster)
    }

    /// Creates a `Site` without backends from a balancer that the test has already started.
    pub fn around(lb: Node, listen: SocketAddr, cluster: Cluster) -> Self {
        Self { lb, backends: Vec::new(), listen, origins: Vec::new(), target: None, _servers: (None, None), cluster }
    }

    /// Starts a balancer and one backend, and adds client addresses such as [`OUTSIDER`] to the sandbox's loopback
    /// interface. The balancer listens at all addresses, and `lb` is the TOML of its section `[lb]`. `apps` defines the
    /// backend's applications in TOML.
    pub fn start(mode: Mode, lb: &str, apps: &str) -> Self {
        require::sandbox();

        for address in [OUTSIDER, OUTSIDER_V6, OFFICE, OFFICE_V6, NEIGHBOUR, PROXY] {
            let mut command = require::command("ip");
            command.args(["address", "replace", address, "dev", "lo"]);
            let is_ipv6 = address.contains(':');
            if is_ipv6 {
                command.arg("nodad");
            }
            assert!(command.status().unwrap().success());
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
            Some((template, config)) => format!("[lb]\n{}", generate_mode(template, &config, lb)),
        };

        let cluster = Cluster::new();
        let lb = cluster.start("lb", "lb", &config, &[]);
        let backend = cluster.start("backend", "web", apps, &[]);
        let site = Self::around(lb, ([127, 0, 0, 1], 80).into(), cluster);
        Self { backends: vec![backend], target, _servers: (nginx, haproxy), ..site }
    }

    /// Returns the value of a backend's `--app` flag for the application `web`, with this site's listen port. `app` is
    /// the application's port and options, such as `8000/h2c,health=/up`.
    pub fn web(&self, app: impl Display) -> String {
        let app = app.to_string();
        let (settings, rules) = app.split_at(app.find(",rule=").unwrap_or(app.len()));
        format!("web:{settings},listen={}{rules}", self.listen.port())
    }

    /// Starts a backend and returns it, without waiting until it is ready. `app` is as for [`Site::web`].
    pub fn backend(&self, name: &str, app: impl Display) -> Node {
        self.cluster.backend(name, &[&self.web(app)])
    }

    /// Adds a backend to the site, and waits until the balancer uses it. `app` is as for [`Site::web`].
    pub fn with_backend(mut self, name: &str, app: impl Display) -> Self {
        self.backends.push(self.backend(name, app));
        self.lb.wait_ready_backends("web", self.backends.len());
        self
    }

    /// Replaces the configuration of the first backend with the TOML in `apps`, and makes it reload.
    pub fn reload(&self, apps: &str) {
        fs::write(&self.backends[0].config, apps).unwrap();
        self.backends[0].signal(rustix::process::Signal::HUP);
    }

    /// Connects to `web` from the address `source`.
    pub fn connect(&self, source: impl Into<IpAddr>) -> Wire {
        Wire::new(connect_from(source, self.listen).unwrap())
    }

    /// Like [`Site::connect`], for HTTP/2.
    pub fn http2(&self, source: impl Into<IpAddr>) -> frames::Client {
        frames::Client::new(connect_from(source, self.listen).unwrap())
    }

    /// Sends `bytes` on a new connection from the address `source`.
    pub fn send_from(&self, source: impl Into<IpAddr>, bytes: impl AsRef<[u8]>) -> Wire {
        let mut wire = self.connect(source);
        wire.send(bytes);
        wire
    }

    /// Like [`Site::send_from`], from 127.0.0.1.
    pub fn send(&self, bytes: impl AsRef<[u8]>) -> Wire {
        self.send_from([127, 0, 0, 1], bytes)
    }

    /// Sends `GET /` for `example.com` on a new connection. `headers` are extra header lines, each ending with CRLF.
    pub fn get(&self, source: impl Into<IpAddr>, headers: &str) -> Message {
        self.send_from(source, format!("GET / HTTP/1.1\r\nHost: example.com\r\n{headers}\r\n")).response()
    }

    /// Sends `count` requests for `shop.example`. Each must get this status.
    #[track_caller]
    pub fn ask(&self, count: usize, path: &str, status: u16) {
        for _ in 0..count {
            assert_eq!(http_get(self.listen, "shop.example", path).unwrap().0, status);
        }
    }
}

/// Returns TOML that follows `[lb]`, and puts the balancer into generate mode with this template. `lb` has further keys
/// of `[lb]`.
pub fn generate_mode(template: &str, Config { target, check, reload, .. }: &Config, lb: &str) -> String {
    let check = check.as_ref().expect("a check command");
    let reload = reload.as_ref().map_or_default(|words| format!("reload = {words:?}\n"));
    format!(
        "mode = \"generate\"\n{lb}\n[lb.generate]\ntemplate = {template:?}\ntarget = {target:?}\ncheck = {check:?}\n{reload}"
    )
}

/// Returns the TOML of an `[[app]]` section. `more` has further keys for it.
pub fn app(name: &str, protocol: &str, port: u16, listen: u16, more: &str) -> String {
    format!("[[app]]\nname = {name:?}\nprotocol = {protocol:?}\nport = {port}\nlisten = {listen}\n{more}\n")
}

/// Returns the loopback address at which a client at `source` reaches `port`: IPv6 for an IPv6 client, and else IPv4.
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

    wait_for_old_workers();
}
