//! A real S3 server for tests: SeaweedFS on loopback. Each server has its own data folder, address and ports.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::require;

/// The bucket that exists when the server has started.
pub const BUCKET: &str = "seed";

/// An S3 server. Dropping it kills the server and deletes its data.
pub struct S3 {
    directory: tempfile::TempDir,
    /// The data directory. It is in memory, because `weed mini` stores nothing on a disk that is 99 % full, and has no
    /// option to change that.
    data: tempfile::TempDir,
    /// An address for this server alone, so that no other test can take its ports while it is stopped.
    ip: IpAddr,
    /// The ports of SeaweedFS's services. [`S3::arguments`] shows which is which.
    ports: [u16; 10],
    _ports_lock: File,
    server: Option<Child>,
}

impl S3 {
    /// Starts a server with an empty bucket, and waits until it is ready.
    pub fn start() -> Self {
        Self::start_at(Ipv4Addr::new(127, fastrand::u8(1..100), fastrand::u8(..), fastrand::u8(1..255)).into())
    }

    /// Like [`S3::start`], at an IPv4 address of this thread's host.
    pub fn start_at(ip: IpAddr) -> Self {
        let directory = tempfile::tempdir().expect("a directory for the S3 server");
        let data = tempfile::tempdir_in("/dev/shm").expect("a directory in /dev/shm for the S3 server's data");

        fs::write(directory.path().join("s3.json"), IDENTITIES).expect("identities");
        for (name, (key, secret)) in [("admin", ADMIN), ("reader", READER), ("wrong", (ADMIN.0, "wrong"))] {
            let profile = format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n");
            fs::write(directory.path().join(name), profile).expect("credentials");
        }

        let (ports, _ports_lock) = reserve_ports();
        let mut server = Self { directory, data, ip, ports, _ports_lock, server: None };
        server.restart();
        server
    }

    /// Returns the server's URL, as `http://ADDRESS:PORT`.
    pub fn endpoint(&self) -> String {
        format!("http://{}:{}", self.ip, self.ports[0])
    }

    /// Returns the seed URL of a prefix in the bucket, with credentials that may read and write.
    pub fn url(&self, prefix: &str) -> String {
        self.url_as(BUCKET, prefix, "admin")
    }

    /// Returns the seed URL of a prefix in a bucket. `user` is `admin`, `reader` (may not write) or `wrong` (has a
    /// wrong secret).
    pub fn url_as(&self, bucket: &str, prefix: &str, user: &str) -> String {
        let credentials = self.credentials(user);
        format!("s3://{bucket}/{prefix}?endpoint={}&credentials={}", self.endpoint(), credentials.display())
    }

    /// Returns the path of a user's credentials file. It has the format of `~/.aws/credentials`.
    pub fn credentials(&self, user: &str) -> PathBuf {
        self.directory.path().join(user)
    }

    /// Returns the access key and the secret of the `admin` user, which has all permissions.
    pub fn keys(&self) -> (&'static str, &'static str) {
        ADMIN
    }

    /// Kills the server. Its data stays.
    pub fn stop(&mut self) {
        if let Some(mut server) = self.server.take() {
            let _ = server.kill();
            let _ = server.wait();
        }
    }

    /// Starts the server again with the same data and ports, and waits until it is ready.
    pub fn restart(&mut self) {
        self.stop();

        let log = File::create(self.directory.path().join("log")).unwrap();
        let mut command = Command::new(require::tool("seaweedfs/bin/weed"));
        command.args(self.arguments()).current_dir(self.directory.path()).env("AWS_EC2_METADATA_DISABLED", "true");
        command.stdin(Stdio::null()).stderr(log.try_clone().unwrap()).stdout(log);
        self.server = Some(command.spawn().unwrap());

        self.await_ready(Instant::now() + Duration::from_secs(60));
    }

    fn arguments(&self) -> Vec<String> {
        let path = |name: &str| self.directory.path().join(name).display().to_string();
        let [s3, s3_grpc, master, master_grpc, volume, volume_grpc, filer, filer_grpc, admin, admin_grpc] = self.ports;

        vec![
            "mini".to_owned(),
            format!("-dir={}", self.data.path().display()),
            format!("-ip={}", self.ip),
            format!("-ip.bind={}", self.ip),
            "-master.telemetry=false".to_owned(),
            "-webdav=false".to_owned(),
            "-admin.ui=false".to_owned(),
            "-s3.port.iceberg=0".to_owned(),
            "-s3.port.lance=0".to_owned(),
            format!("-s3.port={s3}"),
            format!("-s3.port.grpc={s3_grpc}"),
            format!("-s3.localSocket={}", path("s3.sock")),
            format!("-s3.config={}", path("s3.json")),
            format!("-master.port={master}"),
            format!("-master.port.grpc={master_grpc}"),
            format!("-volume.port={volume}"),
            format!("-volume.port.grpc={volume_grpc}"),
            format!("-filer.port={filer}"),
            format!("-filer.port.grpc={filer_grpc}"),
            format!("-filer.localSocket={}", path("filer.sock")),
            format!("-admin.port={admin}"),
            format!("-admin.port.grpc={admin_grpc}"),
            format!("-bucket={BUCKET}"),
        ]
    }

    /// Waits until the S3 API responds, the bucket exists and a file can be stored. The bucket and the file are checked
    /// through SeaweedFS's filer API, which needs no credentials.
    fn await_ready(&mut self, deadline: Instant) {
        let [s3, filer] = [0, 6].map(|at| SocketAddr::from((self.ip, self.ports[at])));
        let bucket = format!("/buckets/{BUCKET}/");
        let is_ready = || {
            status(s3, "GET", "/", "").is_some()
                && status(filer, "GET", &bucket, "") == Some(200)
                && status(filer, "PUT", "/ready", "ready") == Some(201)
                && status(filer, "GET", "/ready", "") == Some(200)
        };

        while !is_ready() {
            let exit_status = self.server.as_mut().and_then(|server| server.try_wait().ok().flatten());
            if exit_status.is_some() || Instant::now() > deadline {
                let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
                panic!("SeaweedFS is not ready within 60 s, or has exited; exit status: {exit_status:?}; log:\n{log}");
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Reserves ports that no other test's SeaweedFS uses. The reservation lasts as long as the returned lock file is open.
///
/// The ports must differ even across network namespaces, because SeaweedFS names its Unix sockets in `/tmp` after them.
fn reserve_ports() -> ([u16; 10], File) {
    let reserve = |first: u16| {
        let lock = File::create(format!("/tmp/scrimp-test-seaweedfs-{first}.lock")).ok()?;
        lock.try_lock().ok()?;
        Some((std::array::from_fn(|at| first + at as u16), lock))
    };
    (15_000..16_000).step_by(10).find_map(reserve).expect("no ports for SeaweedFS: is /tmp writable?")
}

const ADMIN: (&str, &str) = ("scrimpadmin", "admin-secret");
const READER: (&str, &str) = ("scrimpreader", "reader-secret");
const IDENTITIES: &str = r#"{"identities": [
  {"name": "admin", "credentials": [{"accessKey": "scrimpadmin", "secretKey": "admin-secret"}],
   "actions": ["Admin", "Read", "Write", "List"]},
  {"name": "reader", "credentials": [{"accessKey": "scrimpreader", "secretKey": "reader-secret"}],
   "actions": ["Read:seed", "List:seed"]}
]}"#;

/// Sends a request and returns the status of the response, or `None` if none arrives within 500 ms.
fn status(address: SocketAddr, method: &str, path: &str, body: &str) -> Option<u16> {
    let mut connection = TcpStream::connect_timeout(&address, Duration::from_millis(500)).ok()?;
    connection.set_read_timeout(Some(Duration::from_millis(500))).ok()?;
    let length = body.len();
    write!(connection, "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}").ok()?;

    // Read the status line up to the end of the status code.
    let mut line_start = [0; "HTTP/1.0 200".len()];
    connection.read_exact(&mut line_start).ok()?;
    std::str::from_utf8(&line_start).ok()?.rsplit(' ').next()?.parse().ok()
}
