//! Knot DNS, a real name server that accepts dynamic updates (RFC 2136). Tests read and add its records with Knot's own
//! tools. [`Software::Bind`] puts BIND behind the same interface.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::{PATIENCE, Running, free_port, poll_slowly, require};

/// The zone that [`Knot::start`] and [`Knot::start_at`] serve. Initially it has a SOA record and the name server
/// `ns.ZONE`.
pub const ZONE: &str = "example.com";

/// A TSIG key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    /// A key that may update all zones.
    Writer,
    /// A key that may only read.
    Reader,
    /// A key with the name of [`Key::Writer`], but the wrong secret.
    Wrong,
    /// A key whose name the server does not know.
    Unknown,
}

impl Key {
    /// Returns the key's secret in Base64. It must never appear in scrimp's output.
    pub fn secret(self) -> &'static str {
        match self {
            Self::Writer => "d3JpdGVyLXNlY3JldC0wMTIzNDU2Nzg5YWJjZGVmZ2g=",
            Self::Reader => "cmVhZGVyLXNlY3JldC0wMTIzNDU2Nzg5YWJjZGVmZ2g=",
            Self::Wrong | Self::Unknown => "d3Jvbmctc2VjcmV0LS0wMTIzNDU2Nzg5YWJjZGVmZ2g=",
        }
    }

    /// Returns the key as it is written in a token file.
    pub fn token(self) -> String {
        let name = match self {
            Self::Writer | Self::Wrong => "writer",
            Self::Reader => "reader",
            Self::Unknown => "unknown",
        };
        format!("hmac-sha256:{name}:{}", self.secret())
    }
}

/// The program that serves the zones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Software {
    Knot,
    Bind,
}

impl Software {
    /// Starts this program at a free port of 127.0.0.1, with these zones.
    pub fn start(self, zones: &[&str]) -> Knot {
        Knot::start_software(self, SocketAddr::from(([127, 0, 0, 1], free_port())), zones)
    }

    /// Writes the configuration into `directory`, and returns the command that runs the server in the foreground.
    fn command(self, directory: &Path, address: SocketAddr, zones: &[&str]) -> Command {
        let file = directory.join("server.conf");
        let (text, mut command) = match self {
            Self::Knot => (configuration(directory, address, zones), require::command("knotd")),
            Self::Bind => (bind_configuration(directory, address, zones), bind_command(directory)),
        };

        fs::write(&file, text).unwrap();
        command.arg("-c").arg(file);
        command
    }
}

/// A running Knot server. Its methods work from every simulated host of a `Lab`.
pub struct Knot {
    process: Running,
    address: SocketAddr,
    zones: Vec<String>,
    directory: tempfile::TempDir,
}

impl Knot {
    /// Starts the server at a free port of 127.0.0.1.
    pub fn start() -> Self {
        Software::Knot.start(&[ZONE])
    }

    /// Starts the server in the network namespace of the calling thread: `lab.inside("dns", ||
    /// Knot::start_at(lab.at("dns", 53)))`.
    pub fn start_at(address: SocketAddr) -> Self {
        Self::start_with(address, &[ZONE])
    }

    /// Like [`Knot::start_at`], with other zones.
    pub fn start_with(address: SocketAddr, zones: &[&str]) -> Self {
        Self::start_software(Software::Knot, address, zones)
    }

    fn start_software(software: Software, address: SocketAddr, zones: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();

        let record_type = if address.is_ipv4() { "A" } else { "AAAA" };
        for zone in zones {
            let text = format!("@ 1 SOA ns admin 1 60 60 600 1\n@ 1 NS ns\nns 1 {record_type} {}\n", address.ip());
            fs::write(path.join(format!("{zone}.zone")), text).unwrap();
        }

        for key in [Key::Writer, Key::Reader, Key::Wrong, Key::Unknown] {
            create(&path.join(format!("{key:?}.token")), 0o600, &format!("{}\n", key.token()));
        }
        create(&path.join("dns-program"), 0o700, &program(address));

        let log = File::create(path.join("knot.log")).unwrap();
        let mut command = software.command(path, address, zones);
        let process = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();

        let zones = zones.iter().map(ToString::to_string).collect();
        let knot = Self { process: Running(process), address, zones, directory };

        for zone in &knot.zones {
            let is_loaded = || knot.query(zone, "SOA").filter(|values| !values.is_empty());
            poll_slowly(PATIENCE, "Knot serves its zone", || knot.log(), is_loaded);
        }
        knot
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the path of a token file with this key. A test may overwrite it.
    pub fn token(&self, key: Key) -> PathBuf {
        self.directory.path().join(format!("{key:?}.token"))
    }

    /// Returns the lines `provider`, `endpoint` and `token` of `[lb.dns]` for RFC 2136.
    pub fn settings(&self, key: Key) -> String {
        format!("provider = \"rfc2136\"\nendpoint = \"{}\"\ntoken = \"{}\"\n", self.address, self.token(key).display())
    }

    /// Returns the path of a program for `provider = "exec:PATH"`, which reads and changes this server's records.
    pub fn program(&self) -> PathBuf {
        self.directory.path().join("dns-program")
    }

    /// Returns the arguments of each call of [`Knot::program`] so far, joined by spaces.
    pub fn program_calls(&self) -> Vec<String> {
        let calls = fs::read_to_string(self.directory.path().join("calls")).unwrap_or_default();
        calls.lines().map(str::to_owned).collect()
    }

    /// Returns the values of a record set. TXT values are returned without quotes.
    pub fn records(&self, name: &str, record_type: &str) -> BTreeSet<String> {
        self.query(name, record_type).unwrap_or_else(|| panic!("Knot does not answer for {name} {record_type}"))
    }

    /// Returns the TTL of a record set in seconds, or `None` if it is empty.
    pub fn ttl(&self, name: &str, record_type: &str) -> Option<u32> {
        let answer = self.kdig(&["+noall", "+answer", "-q", name, "-t", record_type]).expect("an answer of Knot");
        answer.split_whitespace().nth(1).map(|ttl| ttl.parse().unwrap())
    }

    /// Returns the serial number of the first zone. It begins at 1, and each update that changes a record adds 1.
    pub fn serial(&self) -> u32 {
        let soa = self.records(&self.zones[0], "SOA").pop_first().unwrap();
        soa.split_whitespace().nth(2).unwrap().parse().unwrap()
    }

    /// Adds a record with a TTL of 1 s. Pass a TXT value without quotes.
    pub fn add(&self, name: &str, record_type: &str, value: &str) {
        self.update(name, &format!("add {name}. 1 {record_type} {}", quoted(record_type, value)));
    }

    /// Removes a record.
    pub fn remove(&self, name: &str, record_type: &str, value: &str) {
        self.update(name, &format!("del {name}. {record_type} {}", quoted(record_type, value)));
    }

    /// Sends `commands` of `knsupdate` as one update of the zone that contains `name`.
    pub fn update(&self, name: &str, commands: &str) {
        let zone = self.zones.iter().filter(|zone| name.ends_with(zone.as_str())).max_by_key(|zone| zone.len());
        let zone = zone.expect("a name in one of the zones");

        let mut command = self.tool("knsupdate");
        command.args(["-v", "-y", &Key::Writer.token()]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

        let ip = self.address.ip();
        let port = self.address.port();
        write!(child.stdin.take().unwrap(), "server {ip} {port}\nzone {zone}.\n{commands}\nsend\n").unwrap();

        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "knsupdate has failed for {commands}: {output:?}");
    }

    /// Suspends the server with SIGSTOP, so that its sockets stay open. Its records cannot be read meanwhile.
    pub fn pause(&self) {
        kill_process(Pid::from_child(&self.process.0), Signal::STOP).unwrap();
    }

    /// Resumes the server after [`Knot::pause`].
    pub fn go_on(&self) {
        kill_process(Pid::from_child(&self.process.0), Signal::CONT).unwrap();
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("knot.log")).unwrap_or_default()
    }

    fn query(&self, name: &str, record_type: &str) -> Option<BTreeSet<String>> {
        let answer = self.kdig(&["+short", "-q", name, "-t", record_type])?;
        Some(answer.lines().filter(|line| !line.is_empty()).map(|line| line.trim_matches('"').to_owned()).collect())
    }

    fn kdig(&self, arguments: &[&str]) -> Option<String> {
        let mut command = self.tool("kdig");
        command.arg(format!("@{}", self.address.ip())).args(["-p", &self.address.port().to_string()]);
        let output = command.args(["+tcp", "+timeout=15", "+retry=0"]).args(arguments).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    /// Prepares a command that runs the tool `name` in the server's network namespace.
    fn tool(&self, name: &str) -> Command {
        let network = format!("/proc/{}/ns/net", self.process.0.id());
        if fs::read_link(&network).ok() == fs::read_link("/proc/thread-self/ns/net").ok() {
            return require::command(name);
        }

        let mut command = require::command("nsenter");
        command.arg(format!("--net={network}")).arg(require::program(name));
        command
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("== log of Knot\n{}", self.log());
        }
    }
}

fn quoted(record_type: &str, value: &str) -> String {
    if record_type == "TXT" { format!("\"{value}\"") } else { value.to_owned() }
}

fn create(path: &Path, mode: u32, text: &str) {
    let mut file = File::options().write(true).create_new(true).mode(mode).open(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}

fn configuration(directory: &Path, address: SocketAddr, zones: &[&str]) -> String {
    let directory = directory.display();
    let ip = address.ip();
    let port = address.port();
    let writer = Key::Writer.secret();
    let reader = Key::Reader.secret();
    let zones: String = zones.iter().map(|zone| format!("  - domain: {zone}\n")).collect();

    format!(
        "server:
    rundir: {directory}
    listen: {ip}@{port}
    udp-workers: 1
    tcp-workers: 2
    background-workers: 1
    tcp-io-timeout: 10000
log:
  - target: stderr
    any: info
database:
    storage: {directory}
key:
  - id: writer
    algorithm: hmac-sha256
    secret: {writer}
  - id: reader
    algorithm: hmac-sha256
    secret: {reader}
acl:
  - id: write
    key: writer
    action: update
  - id: read
    key: reader
    action: transfer
template:
  - id: default
    storage: {directory}
    acl: [write, read]
    zonefile-sync: -1
    journal-content: none
zone:
{zones}"
    )
}

/// Returns the command for BIND. It runs a copy in `directory`, because the AppArmor profile of the installed program
/// forbids it to read temporary files.
fn bind_command(directory: &Path) -> Command {
    let copy = directory.join("named");
    fs::copy(require::program("named"), &copy).unwrap();

    let mut command = Command::new(copy);
    command.args(["-4", "-g", "-n", "1"]);
    command
}

fn bind_configuration(directory: &Path, address: SocketAddr, zones: &[&str]) -> String {
    let directory = directory.display();
    let ip = address.ip();
    let port = address.port();
    let writer = Key::Writer.secret();
    let reader = Key::Reader.secret();
    let zone =
        |zone| format!("zone {zone} {{ type primary; file \"{zone}.zone\"; allow-update {{ key writer; }}; }};\n");
    let zones: String = zones.iter().map(zone).collect();

    format!(
        r#"options {{
    directory "{directory}";
    listen-on port {port} {{ {ip}; }};
    pid-file none;
    session-keyfile none;
    recursion no;
    notify no;
    check-names primary ignore;
    dnssec-validation no;
}};
controls {{ }};
key writer {{ algorithm hmac-sha256; secret "{writer}"; }};
key reader {{ algorithm hmac-sha256; secret "{reader}"; }};
{zones}"#
    )
}

/// Returns a shell script for the DNS provider `exec:`, which uses the server at `address`. The script prints TXT
/// values in quotes, as `dig` does.
fn program(address: SocketAddr) -> String {
    let ip = address.ip();
    let port = address.port();
    let key = Key::Writer.token();

    format!(
        r#"#!/bin/sh
set -eu
echo "$*" >>"${{0%/*}}/calls"
ask() {{ kdig @{ip} -p {port} +tcp +retry=0 "$@"; }}
[ "$1" != list ] || {{ ask +short -q "$2" -t "$3"; exit; }}
zone=$(ask +noall +answer +authority -q "$2" -t SOA | grep -w SOA | cut -d ' ' -f 1 | cut -f 1)
value=$4
[ "$3" != TXT ] || value="\"$4\""
case $1 in
    add) change="add $2. $5 $3 $value" ;;
    remove) change="del $2. $3 $value" ;;
esac
printf 'server {ip} {port}\nzone %s\n%s\nsend\n' "$zone" "$change" | knsupdate -v -y '{key}'
"#
    )
}
