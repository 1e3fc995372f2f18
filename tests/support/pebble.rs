//! Pebble, a certificate authority for tests, with its own DNS server. It needs the sandbox, for the ports below
//! 1024 and for files in `/etc`.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::tls::{Authority, TestCertificate, any_client, connect, get};
use crate::{PATIENCE, Running, eventually_within, free_port, require};

/// A running authority. It finds all names at one address, and checks them at the ports 80 and 443 there. Its DNS server
/// is at port 53 of that address.
pub struct Pebble {
    processes: Vec<Running>,
    /// The address at which its DNS server takes changes.
    management: SocketAddr,
    address: SocketAddr,
    /// The address at which it serves its root certificate, and the status of those that it has issued.
    pub certificates: SocketAddr,
    authority: Authority,
    site: TestCertificate,
}

impl Pebble {
    /// Starts it. `faults` are environment variables such as `PEBBLE_WFE_NONCEREJECT`.
    pub fn start(names_at: Ipv4Addr, faults: &[(&str, &str)]) -> Self {
        Self::start_with(names_at, faults, &serde_json::json!({}))
    }

    /// Starts it with more settings.
    pub fn start_with(names_at: Ipv4Addr, faults: &[(&str, &str)], settings: &serde_json::Value) -> Self {
        Self::start_program(&require::program("pebble"), names_at, faults, settings, None)
    }

    /// Starts a newer version, which can check wildcards by `dns-persist-01`.
    pub fn start_newer(names_at: Ipv4Addr) -> Self {
        let program = require::tool("pebble/usr/bin/pebble");
        Self::start_program(&program, names_at, &[], &serde_json::json!({}), None)
    }

    /// Starts it so that it looks for names and records at `name_server`, and not at its own DNS server.
    pub fn start_asking(names_at: Ipv4Addr, name_server: SocketAddr) -> Self {
        Self::start_program(&require::program("pebble"), names_at, &[], &serde_json::json!({}), Some(name_server))
    }

    fn start_program(
        program: &Path,
        names_at: Ipv4Addr,
        faults: &[(&str, &str)],
        settings: &serde_json::Value,
        name_server: Option<SocketAddr>,
    ) -> Self {
        require::sandbox();
        let authority = Authority::new();
        let site = authority.site("pebble", &["localhost", "127.0.0.1"]);
        let [management, server, queue, roots] = [(); 4].map(|()| format!("127.0.0.1:{}", free_port()));
        let dns = format!("{names_at}:53");
        let mut config = serde_json::json!({ "pebble": {
            "listenAddress": server, "managementListenAddress": roots, "httpPort": 80, "tlsPort": 443,
            "certificate": site.files.chain, "privateKey": site.files.key,
        }});
        for (key, value) in settings.as_object().unwrap() {
            config["pebble"][key] = value.clone();
        }
        let config = authority.write("pebble.json", &config.to_string());
        let log = File::create(authority.directory.path().join("pebble.log")).unwrap();
        let start = |command: &mut Command| {
            let command =
                command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log.try_clone().unwrap());
            command.spawn().unwrap()
        };
        let resolver = start(
            require::command("pebble-challtestsrv")
                .args(["-defaultIPv4", &names_at.to_string(), "-defaultIPv6", "", "-dns01", &dns])
                .args(["-http01", "", "-https01", "", "-tlsalpn01", "", "-management", &management]),
        );
        let defaults = [("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "0")];
        let pebble = start(
            Command::new(program)
                .arg("-config")
                .arg(&config)
                .args(["-dnsserver", &name_server.map_or_else(|| dns.clone(), |server| server.to_string())])
                .envs(defaults)
                // It issues certificates in the background. On a second thread, that can deadlock with a request.
                .env("GOMAXPROCS", "1")
                .envs(faults.iter().copied()),
        );
        let haproxy = start(&mut queue_command(&authority, &site, &queue, &server));
        let processes = vec![Running(resolver), Running(pebble), Running(haproxy)];
        let pebble = Self {
            processes,
            management: management.parse().unwrap(),
            address: queue.parse().unwrap(),
            certificates: roots.parse().unwrap(),
            authority,
            site,
        };
        for address in [&server, &queue, &roots, &management, &dns] {
            let what = format!("pebble listens at {address}");
            // Pebble first generates RSA keys, which takes a random time.
            eventually_within(3 * PATIENCE, &what, || pebble.log(), || TcpStream::connect(address).ok());
        }
        pebble
    }

    /// Changes the addresses at which it finds a name. It always uses the first one.
    pub fn resolve(&self, name: &str, addresses: &[Ipv4Addr]) {
        self.change_dns("clear-a", &serde_json::json!({ "host": name }));
        self.change_dns("add-a", &serde_json::json!({ "host": name, "addresses": addresses }));
    }

    /// Adds a TXT record to its DNS server.
    pub fn add_text(&self, name: &str, text: &str) {
        self.change_dns("set-txt", &serde_json::json!({ "host": format!("{name}."), "value": text }));
    }

    fn change_dns(&self, path: &str, body: &serde_json::Value) {
        let body = body.to_string();
        let mut stream = TcpStream::connect(self.management).unwrap();
        let length = body.len();
        write!(stream, "POST /{path} HTTP/1.0\r\ncontent-length: {length}\r\n\r\n{body}").unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.contains(" 200 "), "{response}");
    }

    /// Stops the queue in front of the authority, so that requests get no answer. Its DNS server goes on.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets it go on after [`Pebble::pause`].
    pub fn go_on(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let queue = self.processes.last().unwrap();
        kill_process(Pid::from_raw(i32::try_from(queue.0.id()).unwrap()).unwrap(), signal).unwrap();
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns its certificate for this machine.
    pub fn site(&self) -> &TestCertificate {
        &self.site
    }

    /// Returns the URL of its ACME directory.
    pub fn directory(&self) -> String {
        format!("https://{}/dir", self.address)
    }

    /// Returns the file with the certificate that its clients must trust.
    pub fn trusted(&self) -> PathBuf {
        self.authority.file()
    }

    /// Returns a file with the root of the certificates that it issues.
    pub fn root(&self) -> PathBuf {
        let mut stream = connect(self.certificates, &any_client(), Some("localhost")).unwrap();
        self.authority.write("root.pem", &get(&mut stream, "localhost", "/roots/0").unwrap().1)
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.authority.directory.path().join("pebble.log")).unwrap_or_default()
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("== log of pebble\n{}", self.log());
        }
    }
}

/// Prepares a HAProxy that listens at `listen`, and passes one request at a time to Pebble at `server`.
///
/// Concurrent requests can deadlock Pebble, even on one thread: <https://github.com/letsencrypt/pebble/issues/554>.
fn queue_command(authority: &Authority, site: &TestCertificate, listen: &str, server: &str) -> Command {
    let parts = [&site.files.chain, &site.files.key].map(|file| fs::read_to_string(file).unwrap());
    let certificate = authority.write("queue.pem", &parts.concat());
    let config = format!(
        "global
            maxconn 400
            # With several threads, a request can enter the queue just after the last one has left, and stay there.
            nbthread 1
        listen queue
            mode http
            timeout connect 1h
            timeout client 1h
            timeout server 1h
            http-reuse always
            bind {listen} ssl crt {certificate:?} alpn h2,http/1.1
            server pebble {server} ssl verify none maxconn 1\n"
    );
    let mut command = require::command("haproxy");
    command.arg("-f").arg(authority.write("queue.cfg", &config));
    command
}

/// Lets all programs in the sandbox find `names` at these addresses, and no other name. Replaces `/etc/hosts`.
pub fn write_hosts(names: &[impl Display], addresses: &[impl Display]) {
    let lines = names.iter().flat_map(|name| addresses.iter().map(move |address| format!("{address} {name}\n")));
    replace_in_etc("hosts", &format!("127.0.0.1 localhost\n{}", lines.collect::<String>()));
}

/// Lets all programs in the sandbox use the DNS server of the [`Pebble`] that finds all names at this address.
pub fn use_dns_server(names_at: Ipv4Addr) {
    replace_in_etc("resolv.conf", &format!("nameserver {names_at}\n"));
}

/// Mounts a file with `text` over a file in `/etc`. Programs see the old text or the new one, never a part of it.
fn replace_in_etc(name: &str, text: &str) {
    require::sandbox();
    // The file goes away with the sandbox's /run.
    let (_, file) = tempfile::NamedTempFile::new_in("/run").unwrap().keep().unwrap();
    fs::write(&file, text).unwrap();
    let place = Path::new("/etc").join(name);
    if !place.exists() {
        // With systemd-resolved, resolv.conf is a link into /run, which is empty in the sandbox.
        fs::create_dir_all("/run/systemd/resolve").unwrap();
        File::create(Path::new("/etc").join(fs::read_link(&place).unwrap())).unwrap();
    }
    let status = require::command("mount").arg("--bind").arg(file).arg(place).status();
    assert!(status.unwrap().success(), "cannot mount over /etc/{name}");
}
