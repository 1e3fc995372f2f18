//! An application in a process of its own, so that tests can kill it. It logs the id of each request that it executes.
//!
//! The process runs the test binary itself. In `tests/e2e` it runs only the helper test `application`, which calls
//! [`serve`]. A benchmark calls [`serve`] at the start of `main`.

use std::collections::HashMap;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use rustix::process::{Pid, Signal, getppid, kill_process};

use crate::{Wire, eventually, free_port, ok};

/// The environment variable with the port to listen on. A backend with `--app NAME:auto` sets it for its command too.
const PORT: &str = "PORT";
const LOG: &str = "TEST_APPLICATION_LOG";
const IDLE: &str = "TEST_APPLICATION_IDLE_MS";

/// The environment variable that makes the application respond with status 500 to each request whose id is a multiple
/// of its value.
pub const FAIL_EVERY: &str = "TEST_APPLICATION_FAIL_EVERY";

/// The environment variable that makes the application close the connection at each request whose id is a multiple of
/// its value.
pub const CLOSE_EVERY: &str = "TEST_APPLICATION_CLOSE_EVERY";

/// An HTTP server in a child process, which a test can start and kill. It logs the id of each request that it executes.
pub struct Application {
    pub port: u16,
    pub log: PathBuf,
    /// The idle timeout, after which the application closes a connection.
    pub idle: Duration,
    child: Option<Child>,
}

impl Application {
    /// Prepares an application with a port of its own. Its log is a file in `directory`.
    pub fn new(directory: &Path) -> Self {
        let port = free_port();
        let log = directory.join(format!("application-{port}.log"));
        Self { port, log, idle: Duration::from_secs(60), child: None }
    }

    /// Starts the application, and waits until it listens. If it is already running, kills it first.
    pub fn start(&mut self) {
        self.end(Signal::KILL);

        let [program, arguments @ ..] = &self.command()[..] else { unreachable!() };
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = self.child.insert(command.spawn().unwrap());

        eventually("the application listens", || {
            // Fail early if the process has exited. A test binary without the test `application` runs nothing, and
            // exits with status 0.
            assert_eq!(child.try_wait().unwrap(), None, "the application has exited: {command:?}");
            TcpStream::connect(("127.0.0.1", self.port)).is_ok()
        });
    }

    /// Returns the command that runs this application, for a backend that starts it itself.
    pub fn command(&self) -> Vec<String> {
        let [env, rest @ ..] = &self.command_without_port()[..] else { unreachable!() };
        [env.clone(), format!("{PORT}={}", self.port)].into_iter().chain(rest.iter().cloned()).collect()
    }

    /// Like [`Application::command`], for a backend that sets the variable `PORT` itself.
    pub fn command_without_port(&self) -> Vec<String> {
        // Use the link in `/proc`: unlike the path of the test binary, it keeps working while Cargo rebuilds the
        // binary.
        let program = format!("/proc/{}/exe", std::process::id());
        let log = format!("{LOG}={}", self.log.display());
        let idle = format!("{IDLE}={}", self.idle.as_millis());

        let words = ["env", &log, &idle, &program, "application", "--exact", "--ignored", "--nocapture"];
        words.map(str::to_owned).to_vec()
    }

    /// Returns whether [`Application::start`] was called, and [`Application::end`] has not been since. Always `false`
    /// if a backend starts the application.
    pub fn runs(&self) -> bool {
        self.child.is_some()
    }

    /// Makes health checks, such as `GET /up`, succeed or fail from now on.
    pub fn set_well(&self, is_well: bool) {
        let marker = unwell_marker(&self.log);
        let _ = if is_well { fs::remove_file(marker) } else { fs::write(marker, "") };
    }

    pub fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child {
            kill_process(Pid::from_child(child), signal).unwrap();
        }
    }

    /// Terminates the process with a signal, and waits until the kernel has closed its connections.
    pub fn end(&mut self, signal: Signal) {
        if let Some(mut child) = self.child.take() {
            // Do not signal a process that has exited by itself: `start` may already have reaped it.
            if child.try_wait().unwrap().is_none() {
                kill_process(Pid::from_child(&child), signal).unwrap();
            }
            child.wait().unwrap();
        }
    }

    /// Adds to `counts`, by request id, how often this application has executed each request.
    pub fn count_executions(&self, counts: &mut HashMap<u64, usize>) {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        for id in text.lines() {
            *counts.entry(id.parse().unwrap()).or_default() += 1;
        }
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        self.end(Signal::KILL);
    }
}

/// Serves as an application until this process is killed, or its parent exits. Returns at once if the process was not
/// started with the environment of an [`Application`].
pub fn serve() {
    let variable = |name: &str| std::env::var(name).ok();
    let (Some(port), Some(log), Some(idle)) = (variable(PORT), variable(LOG), variable(IDLE)) else { return };
    let idle = Duration::from_millis(idle.parse().unwrap());

    let parent = getppid();
    thread::spawn(move || {
        while getppid() == parent {
            thread::sleep(Duration::from_millis(100));
        }
        std::process::exit(1);
    });

    let service = Arc::new(Service {
        unwell: unwell_marker(Path::new(&log)),
        log: fs::File::options().create(true).append(true).open(log).unwrap(),
        idle,
        fail_every: variable(FAIL_EVERY).map(|every| every.parse().unwrap()),
        close_every: variable(CLOSE_EVERY).map(|every| every.parse().unwrap()),
    });

    let listener = TcpListener::bind(("127.0.0.1", port.parse().unwrap())).unwrap();
    for stream in listener.incoming().flatten() {
        let service = Arc::clone(&service);
        thread::spawn(move || service.serve_connection(stream));
    }
}

/// Returns the path of the marker file whose existence makes health checks fail.
fn unwell_marker(log: &Path) -> PathBuf {
    log.with_extension("unwell")
}

struct Service {
    log: fs::File,
    unwell: PathBuf,
    idle: Duration,
    fail_every: Option<u64>,
    close_every: Option<u64>,
}

impl Service {
    /// Serves the requests on a connection. The path of each is `/ID/MS`: the request's id, and the milliseconds that
    /// it takes. Requests with other paths are health checks.
    fn serve_connection(&self, stream: TcpStream) {
        stream.set_read_timeout(Some(self.idle)).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut wire = Wire::new(stream);

        let is_multiple =
            |id: &str, every: Option<u64>| every.is_some_and(|n| id.parse::<u64>().unwrap().is_multiple_of(n));
        while let Some(request) = wire.request().filter(|request| !request.is_cut) {
            let path = request.line.split(' ').nth(1).unwrap_or_default();
            let response = match path.trim_start_matches('/').split_once('/') {
                Some((id, _)) if is_multiple(id, self.close_every) => return,
                Some((id, _)) if is_multiple(id, self.fail_every) => {
                    b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n".to_vec()
                }
                Some((id, milliseconds)) => {
                    // Log the id in one unbuffered write, so that the lines of several threads do not mix, and none is
                    // lost when the process is killed.
                    (&self.log).write_all(format!("{id}\n").as_bytes()).unwrap();
                    thread::sleep(Duration::from_millis(milliseconds.parse().unwrap()));
                    ok(id)
                }
                None if self.unwell.exists() => {
                    b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n".to_vec()
                }
                None => ok("up"),
            };

            if wire.stream.write_all(&response).is_err() {
                return;
            }
        }
    }
}
