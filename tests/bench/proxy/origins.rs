//! The servers behind the proxies.

use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::ensure;

use crate::load::Client;
use crate::process::{Process, START_TIMEOUT, free_address};
use crate::programs::find;

pub const ORIGINS: usize = 3;
const BULK_BYTES: u64 = 64 << 20;

/// A file of the site. Its response has nginx's usual headers, `Cache-Control` and `Set-Cookie`.
pub struct File {
    pub path: &'static str,
    pub bytes: u64,
}

pub const SMALL: File = File { path: "/site/small.json", bytes: 64 };
pub const PAGE: File = File { path: "/site/page.html", bytes: 20_000 };
pub const IMAGE: File = File { path: "/site/image.jpg", bytes: 1_000_000 };
/// The HTML of a page that has [`assets`].
pub const HTML: File = File { path: "/site/home.html", bytes: 60_000 };

/// Returns the path and the size of a page's 30 assets, which have 20 to 150 KB.
pub fn assets() -> impl Iterator<Item = (String, u64)> + Clone {
    (0..30).map(|number| (format!("/site/asset-{number}.jpg"), 20_000 + 130_000 * number / 29))
}

/// Three HTTP origins, served by one nginx with one worker, and three UDP echo servers at the same addresses.
pub struct Origins {
    pub addresses: Vec<SocketAddr>,
    /// A further HTTP origin, which closes each connection after one response.
    pub closing: SocketAddr,
    /// The root directory of the files.
    pub directory: PathBuf,
    pub process: Process,
}

impl Origins {
    pub fn start(directory: &Path) -> anyhow::Result<Self> {
        let own = directory.join("origins");
        fs::create_dir_all(&own)?;
        fs::File::create(own.join("bulk"))?.set_len(BULK_BYTES)?;
        fs::create_dir(own.join("site"))?;
        for file in [SMALL, PAGE, IMAGE, HTML] {
            // Use compressible content, so that the benchmark notices if a proxy compresses it.
            fs::write(own.join(&file.path[1..]), "x".repeat(file.bytes as usize))?;
        }
        for (path, bytes) in assets() {
            fs::write(own.join(&path[1..]), "x".repeat(bytes as usize))?;
        }

        let closing = free_address();
        let addresses: Vec<SocketAddr> = (0..ORIGINS).map(|_| free_address()).collect();
        let listen: String = addresses.iter().map(|address| format!("listen {address} backlog=4096; ")).collect();
        let config = format!(
            "{head}
            http {{
                {paths}
                access_log off;
                sendfile on;
                open_file_cache max=64;
                types {{ text/html html; application/json json; image/jpeg jpg; }}
                keepalive_timeout 1h;
                keepalive_requests 1000000000;
                server {{
                    {listen}
                    root {directory};
                    add_header X-Origin $server_port;
                    location / {{ return 200 '{body}'; }}
                    location /bulk {{ }}
                    location /site/ {{
                        add_header Cache-Control 'private, max-age=0, must-revalidate';
                        add_header Set-Cookie 'visit=6f1c0b7e52a94d38b1e7c4a09d5f2e83; Path=/; Secure; HttpOnly; SameSite=Lax';
                    }}
                }}
                server {{ listen {closing} backlog=4096; root {directory}; keepalive_timeout 0; }}
            }}",
            head = nginx_head(&own, 1),
            paths = nginx_paths(&own),
            directory = own.display(),
            body = "x".repeat(64),
        );

        let file = own.join("nginx.conf");
        fs::write(&file, config)?;
        let arguments = ["-p".to_owned(), own.display().to_string(), "-c".to_owned(), file.display().to_string()];
        let program = find("nginx").map_err(anyhow::Error::msg)?;
        let process = Process::start(&program, &arguments, &[], &own.join("log"))?;

        for address in &addresses {
            let socket = UdpSocket::bind(address)?;
            // This thread runs until the benchmark ends.
            thread::spawn(move || {
                let mut buffer = [0; 1500];
                loop {
                    if let Ok((count, from)) = socket.recv_from(&mut buffer) {
                        let _ = socket.send_to(&buffer[..count], from);
                    }
                }
            });
        }

        let began = Instant::now();
        while Client::connect(addresses[0]).map_err(Into::into).and_then(|mut client| client.ask("/")).is_err() {
            ensure!(began.elapsed() < START_TIMEOUT, "the origins do not start: {}", process.log());
            thread::sleep(Duration::from_millis(20));
        }
        Ok(Self { addresses, closing, directory: own, process })
    }
}

/// Returns the beginning of nginx's configuration, for the origins and for nginx as a proxy.
pub fn nginx_head(directory: &Path, workers: usize) -> String {
    let user = if rustix::process::geteuid().is_root() { "user root;" } else { "" };
    format!(
        "{user} daemon off; worker_processes {workers}; pid {directory}/pid; error_log stderr crit; \
         events {{ worker_connections 24576; }}",
        directory = directory.display()
    )
}

pub fn nginx_paths(directory: &Path) -> String {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    paths.map(|path| format!("{path}_temp_path {}/{path}; ", directory.display())).concat()
}
