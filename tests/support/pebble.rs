//! Pebble, a certificate authority for tests, with its own DNS server. Needs `tests/install`.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::tls::{Authority, TestCertificate};
use crate::{PATIENCE, Running, eventually_within, free_port, require};

/// A running authority. It finds all names at one address, and checks them at the ports 80 and 443 there. Its DNS server
/// is at port 53 of that address.
pub struct Pebble {
    processes: Vec<Running>,
    /// The address at which its DNS server takes changes.
    management: SocketAddr,
    address: SocketAddr,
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
        Self::start_program(&require::program("pebble"), names_at, faults, settings)
    }

    /// Starts a newer version, which can check wildcards by `dns-persist-01`.
    pub fn start_newer(names_at: Ipv4Addr) -> Self {
        let program = require::tool("pebble/usr/bin/pebble");
        Self::start_program(&program, names_at, &[], &serde_json::json!({}))
    }

    fn start_program(
        program: &Path,
        names_at: Ipv4Addr,
        faults: &[(&str, &str)],
        settings: &serde_json::Value,
    ) -> Self {
        let authority = Authority::new();
        let site = authority.site("pebble", &["localhost", "127.0.0.1"]);
        let [management, server] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
        let dns = format!("{names_at}:53");
        let mut config = serde_json::json!({ "pebble": {
            "listenAddress": server, "managementListenAddress": "", "httpPort": 80, "tlsPort": 443,
            "certificate": site.files.chain, "privateKey": site.files.key,
        }});
        for (key, value) in settings.as_object().unwrap() {
            config["pebble"][key] = value.clone();
        }
        let config = authority.write("pebble.json", &config.to_string());
        let log = File::create(authority.folder.path().join("pebble.log")).unwrap();
        let start = |command: &mut Command| {
            let command =
                command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log.try_clone().unwrap());
            command.spawn().expect("tests/install installs pebble")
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
                .args(["-dnsserver", &dns])
                .envs(defaults)
                .envs(faults.iter().copied()),
        );
        let processes = vec![Running(resolver), Running(pebble)];
        let pebble = Self {
            processes,
            management: management.parse().unwrap(),
            address: server.parse().unwrap(),
            authority,
            site,
        };
        eventually_within(PATIENCE, "pebble runs", || pebble.log(), || TcpStream::connect(pebble.address).ok());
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
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.contains(" 200 "), "{answer}");
    }

    /// Stops the authority without closing its sockets. Its DNS server goes on.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets it go on after [`Pebble::pause`].
    pub fn go_on(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let pebble = self.processes.last().unwrap();
        kill_process(Pid::from_raw(i32::try_from(pebble.0.id()).unwrap()).unwrap(), signal).unwrap();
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

    pub fn log(&self) -> String {
        fs::read_to_string(self.authority.folder.path().join("pebble.log")).unwrap_or_default()
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("== log of pebble\n{}", self.log());
        }
    }
}

/// Returns a command under which a program finds `names` at these addresses. It needs root.
pub fn resolving(folder: &Path, names: &[String], addresses: &[Ipv4Addr]) -> Vec<String> {
    let hosts = folder.join("hosts");
    write_hosts(&hosts, names, addresses);
    with_file(&hosts, "/etc/hosts")
}

/// Returns a command under which a program uses the DNS server of the [`Pebble`] that finds all names at this address.
pub fn resolving_like_pebble(folder: &Path, names_at: Ipv4Addr) -> Vec<String> {
    let file = folder.join("resolv.conf");
    fs::write(&file, format!("nameserver {names_at}\n")).unwrap();
    with_file(&file, "/etc/resolv.conf")
}

fn with_file(file: &Path, place: &str) -> Vec<String> {
    let script = format!("mount --bind {} {place} && exec \"$0\" \"$@\"", file.display());
    ["unshare", "--mount", "sh", "-c", &script].map(str::to_owned).to_vec()
}

/// Changes the file `hosts` of running programs.
pub fn write_hosts(hosts: &Path, names: &[String], addresses: &[Ipv4Addr]) {
    let lines = names.iter().flat_map(|name| addresses.iter().map(move |address| format!("{address} {name}\n")));
    let lines = lines.collect::<String>();
    fs::write(hosts, format!("127.0.0.1 localhost\n{lines}")).unwrap();
}
