//! The user's program. Each response begins with the names of its application and its machine, as in `shop home`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::{Mutex, Once};
use std::{env, thread};

use support::{Wire, echo, ok, require};

use super::clients::{App, USER};
use super::history::Host;

/// The length of a page. It needs several packets.
pub(super) const PAGE_BYTES: usize = 3000;
/// The environment variable with the path of the file to which each POST appends its target.
const POSTS: &str = "TEST_POSTS";
/// A request for `/slow` stays open while a file with this name exists next to the file of POSTs.
pub(super) const HOLD: &str = "hold";
/// The only worker for HTTP. As in Node.js, a CPU-bound request blocks all others, including the health checks.
static WORKER: Mutex<()> = Mutex::new(());
const HOST: &str = "TEST_HOST";

/// The servers that close each connection after one response, like gunicorn's default worker. Both are behind the
/// tunnel and get POSTs. The other servers keep their connections open.
const CLOSING: [(App, Host); 2] = [(App::Shop, Host::Home), (App::Api, Host::Firewall)];

/// A path to this test's binary that every user can access. The sandbox has its own `/run`.
const BINARY: &str = "/run/fault-program";

/// Returns the configuration of the two programs of a backend: `sites` for HTTP and internal applications, and
/// `streams` for the rest. In a cluster with nginx, `streams` is a worker.
pub(super) fn config(host: Host, posts: &Path) -> String {
    static MOUNT: Once = Once::new();
    MOUNT.call_once(|| {
        File::create(BINARY).unwrap();
        assert!(
            require::command("mount")
                .arg("--bind")
                .arg(env::current_exe().unwrap())
                .arg(BINARY)
                .status()
                .unwrap()
                .success()
        );
    });
    let uses = App::INTERNAL.into_iter().filter(|_| host == USER);
    let uses: String = uses.map(|(app, port)| format!("[[use]]\napp = '{}'\nport = {port}\n", app.name())).collect();
    // A machine whose programs have several users has no direct path.
    let user = if host == Host::Direct { "user = 'nobody'\n" } else { "" };
    File::options().create(true).append(true).open(posts).unwrap();
    for (path, mode) in [(posts, 0o666), (posts.parent().unwrap(), 0o755)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    let (host, posts) = (format!("{HOST}={host}"), format!("{POSTS}={}", posts.display()));
    let command = ["env", &host, &posts, BINARY, "faults::program::serve", "--exact", "--ignored"];
    let program = |name: &str| format!("[[program]]\nname = '{name}'\ncommand = {command:?}\n");
    format!("{}{user}{}user = 'nobody'\n{uses}", program("sites"), program("streams"))
}

#[test]
#[ignore = "helper: the backends of the fault campaign run it"]
fn serve() {
    let host = env::var(HOST).expect("only the fault campaign can start this helper");
    thread::scope(|scope| {
        for app in App::SERVED.into_iter().filter(|app| app.hosts(false).iter().any(|one| one.name() == host)) {
            if let Ok(port) = env::var(format!("PORT_{}", app.offered_name().to_uppercase())) {
                let ip = if app.use_port().is_some() { "127.0.0.1" } else { "0.0.0.0" };
                let (address, name) = (format!("{ip}:{port}"), format!("{} {host}", app.name()));
                let closes = CLOSING.iter().any(|(closing, machine)| *closing == app && machine.name() == host);
                scope.spawn(move || listen(app, &address, &name, closes).unwrap());
            }
        }
        loop {
            thread::park();
        }
    });
}

fn listen(app: App, address: &str, name: &str, closes: bool) -> io::Result<()> {
    if app == App::Datagram {
        let socket = UdpSocket::bind(address)?;
        loop {
            let _ = socket.recv_from(&mut [0; 64]).and_then(|(_, client)| socket.send_to(name.as_bytes(), client));
        }
    }
    for stream in TcpListener::bind(address)?.incoming().flatten() {
        let name = name.to_owned();
        thread::spawn(move || {
            if app == App::Stream || app.use_port().is_some() {
                greet_and_echo(stream, &name)
            } else {
                answer_all(stream, &name, closes)
            }
        });
    }
    Ok(())
}

/// A first line such as `write x` is stored like a POST. Its client has closed, so the greeting may fail.
fn greet_and_echo(mut stream: TcpStream, name: &str) -> io::Result<()> {
    let _ = stream.write_all(format!("{name}\n").as_bytes());
    let mut first = [0; 256];
    let length = stream.peek(&mut first)?;
    if let Some(line) = first[..length].strip_prefix(b"write ") {
        store(line)?;
    }
    echo(&stream);
    Ok(())
}

fn store(line: &[u8]) -> io::Result<()> {
    File::options().create(true).append(true).open(env::var(POSTS).unwrap())?.write_all(line)
}

/// Serves HTTP on one connection. With `closes`, it serves only one request.
fn answer_all(stream: TcpStream, name: &str, closes: bool) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut wire = Wire::new(stream);
    while let Some(request) = wire.request() {
        let worker = WORKER.lock();
        while request.line.contains(" /slow") && Path::new(&env::var(POSTS).unwrap()).with_file_name(HOLD).exists() {
            thread::sleep(std::time::Duration::from_millis(100));
        }
        drop(worker);
        if request.field("upgrade").is_some() {
            return answer_messages(wire.stream, name);
        }
        if request.line.starts_with("POST ") {
            store(format!("{}\n", request.line.split(' ').nth(1).unwrap()).as_bytes())?;
            // Delay the response, so that faults often hit a POST that has run but has no response yet.
            thread::sleep(std::time::Duration::from_millis(300));
        }

        let page = format!("{name:PAGE_BYTES$}");
        if closes {
            let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {PAGE_BYTES}\r\n\r\n");
            return wire.stream.write_all((head + &page).as_bytes());
        }
        wire.stream.write_all(&ok(&page))?;
    }
    Ok(())
}

/// Serves a WebSocket whose client sends empty messages. Each gets a line with the name.
fn answer_messages(mut stream: TcpStream, name: &str) -> io::Result<()> {
    stream.write_all(
        b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
          sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n",
    )?;
    loop {
        io::Read::read_exact(&mut stream, &mut [0; 6])?;
        stream.write_all(&[&[0x81, name.len() as u8 + 1], name.as_bytes(), b"\n"].concat())?;
    }
}
