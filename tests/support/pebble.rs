//! Pebble, an ACME CA for tests, with its own DNS server. It needs the sandbox, to use ports below 1024 and to replace
//! files in `/etc`.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::tls::{Authority, TestCertificate, any_client, connect, get};
use crate::{PATIENCE, Running, eventually_within, free_port, require};

/// A running Pebble CA. It resolves all names to one address, and validates challenges at ports 80 and 443 of that
/// address. Its DNS server listens at port 53 there.
pub struct Pebble {
    processes: Vec<Running>,
    /// The address of the API that changes the records of Pebble's DNS server.
    management: SocketAddr,
    address: SocketAddr,
    /// The address at which Pebble serves its root certificate, and the status of the certificates that it has issued.
    pub certificates: SocketAddr,
    authority: Authority,
    site: TestCertificate,
}

impl Pebble {
    /// Starts Pebble, which resolves all names to `names_at`. `faults` are environment variables such as
    /// `PEBBLE_WFE_NONCEREJECT`.
    pub fn start(names_at: Ipv4Addr, faults: &[(&str, &str)]) -> Self {
        Self::start_with(names_at, faults, &serde_json::json!({}))
    }

    /// Like [`Pebble::start`], with `settings` that are added to Pebble's JSON configuration.
    pub fn start_with(names_at: Ipv4Addr, faults: &[(&str, &str)], settings: &serde_json::Value) -> Self {
        Self::start_program(&require::program("pebble"), names_at, faults, settings, None)
    }

    /// Starts a newer version of Pebble, which can validate wildcards by `dns-persist-01`.
    pub fn start_newer(names_at: Ipv4Addr) -> Self {
        let program = require::tool("pebble/usr/bin/pebble");
        Self::start_program(&program, names_at, &[], &serde_json::json!({}), None)
    }

    /// Starts Pebble so that it looks up names and records at `name_server` instead of its own DNS server.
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
                // Limit Pebble to one thread. It issues certificates in the background, and on a second thread that can
                // deadlock with a request.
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
            // Allow extra time: Pebble first generates RSA keys, which takes an unpredictable time.
            eventually_within(3 * PATIENCE, &what, || pebble.log(), || TcpStream::connect(address).ok());
        }

        pebble
    }

    /// Changes the addresses to which Pebble resolves a name. It always validates at the first one.
    pub fn resolve(&self, name: &str, addresses: &[Ipv4Addr]) {
        self.change_dns("clear-a", &serde_json::json!({ "host": name }));
        self.change_dns("add-a", &serde_json::json!({ "host": name, "addresses": addresses }));
    }

    /// Adds a TXT record to Pebble's DNS server.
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

    /// Suspends the HAProxy in front of Pebble, so that ACME requests get no response. The DNS server keeps running.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes serving ACME requests after [`Pebble::pause`].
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

    /// Returns the TLS certificate of Pebble's own API, which is valid for `localhost` and 127.0.0.1.
    pub fn site(&self) -> &TestCertificate {
        &self.site
    }

    /// Returns the URL of Pebble's ACME directory.
    pub fn directory(&self) -> String {
        format!("https://{}/dir", self.address)
    }

    /// Returns the file with the CA certificate that ACME clients must trust to connect to Pebble.
    pub fn trusted(&self) -> PathBuf {
        self.authority.file()
    }

    /// Returns a file with the root of the certificates that Pebble issues.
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

/// Replaces `/etc/hosts` in the sandbox with a file that has only `localhost`, and each of `names` at all `addresses`.
pub fn write_hosts(names: &[impl Display], addresses: &[impl Display]) {
    let lines = names.iter().flat_map(|name| addresses.iter().map(move |address| format!("{address} {name}\n")));
    replace_in_etc("hosts", &format!("127.0.0.1 localhost\n{}", lines.collect::<String>()));
}

/// Makes all programs in the sandbox use the DNS server of the [`Pebble`] that was started with `names_at`.
pub fn use_dns_server(names_at: Ipv4Addr) {
    replace_in_etc("resolv.conf", &format!("nameserver {names_at}\n"));
}

/// Bind-mounts a file with `text` over a file in `/etc`. This is atomic: programs see either the old or the new
/// content.
fn replace_in_etc(name: &str, text: &str) {
    require::sandbox();

    // The new file needs no cleanup, because it disappears with the sandbox's `/run`.
    let (_, file) = tempfile::NamedTempFile::new_in("/run").unwrap().keep().unwrap();
    fs::write(&file, text).unwrap();

    let place = Path::new("/etc").join(name);
    if !place.exists() {
        // With systemd-resolved, `resolv.conf` is a symlink into `/run`, which is empty in the sandbox. Create its
        // target, so that there is a file to mount over.
        fs::create_dir_all("/run/systemd/resolve").unwrap();
        File::create(Path::new("/etc").join(fs::read_link(&place).unwrap())).unwrap();
    }

    let status = require::command("mount").arg("--bind").arg(file).arg(place).status();
    assert!(status.unwrap().success(), "cannot mount over /etc/{name}");
}
