//! Helpers for tests of generate mode: rosters, a running generator, nginx and clients.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use scrimp_generate::{BackendTls, Config, Generator, TemplateSource};
use scrimp_model::app::{App, AppState, Offer, PolicyName, Protocol};
use scrimp_model::certificate::Managed;
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::Port;
use scrimp_model::pool_settings::PoolSettings;
use scrimp_pools::pool::{PoolInputs, Pools};
use scrimp_report::{GenerateCounters, GenerateReport};
use scrimp_sys::procfs;
use scrimp_sys::watch::Watched as _;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{repository, require, until_ok};

// ---- applications, members and pools as input for the configuration generator ---------------------------------------

/// Creates an application without domains, which matches any `Host` header.
pub fn app(name: &str, protocol: Protocol, port: u16, listen: u16) -> App {
    App::new(name.parse().unwrap(), protocol, Port::new(port).unwrap(), Port::new(listen).unwrap())
}

/// Creates an HTTP application with domains.
pub fn web(name: &str, port: u16, listen: u16, domains: &[&str]) -> App {
    let domains = domains.iter().map(|domain| domain.parse().unwrap()).collect();
    App { domains, ..app(name, Protocol::Http, port, listen) }
}

/// Returns `app` with `path` as the only URL path prefix that is routed to it.
pub fn at_path(app: App, path: &str) -> App {
    App { paths: vec![path.parse().unwrap()], ..app }
}

/// Creates a backend whose applications are ready.
pub fn member(number: u64, ip: &str, apps: Vec<App>) -> Member {
    let mut apps: Vec<(App, AppState)> = apps.into_iter().map(|app| (app, AppState::Ready)).collect();
    apps.sort();
    Member {
        id: NodeId(number),
        name: Some(format!("node-{number}").parse().unwrap()),
        role: Some(Role::Backend),
        address: SocketAddr::new(ip.parse::<IpAddr>().unwrap(), 7377),
        state: MemberState::Alive,
        since: SystemTime::UNIX_EPOCH,
        reach: Reach::Unknown,
        distance: None,
        is_stopping: false,
        version: None,
        deploys: Default::default(),
        pass: None,
        is_behind_nat: false,
        offer: Some(Arc::new(Offer::new(apps))),
    }
}

/// Marks all applications of a backend as draining.
pub fn draining(mut member: Member) -> Member {
    let apps = member.offer.iter().flat_map(|offer| &offer.apps).map(|(app, _)| (app.clone(), AppState::Draining));
    member.offer = Some(Arc::new(Offer::new(apps.collect())));
    member
}

/// Creates the member for the balancer that computes the pools. Its address is on loopback, like those of most backends
/// in tests.
pub fn balancer() -> Member {
    Member { role: Some(Role::Balancer), ..member(0, "127.255.255.254", Vec::new()) }
}

/// Computes the pools for `members` from scratch, with round robin and default settings.
pub fn pools(members: Vec<Member>) -> Pools {
    pools_with(members, PolicyName::RoundRobin)
}

/// Computes pools as [`pools`] does, with another default policy.
pub fn pools_with(members: Vec<Member>, policy: PolicyName) -> Pools {
    pools_by(
        members,
        &PoolInputs { settings: PoolSettings { policy, ..PoolSettings::default() }, ..PoolInputs::default() },
    )
}

/// Computes the pools for `members` like [`pools`], but with the settings and state in `inputs`.
pub fn pools_by(members: Vec<Member>, inputs: &PoolInputs) -> Pools {
    let members = std::iter::once(balancer()).chain(members).collect();
    let roster = Roster { cluster: "test".parse().unwrap(), me: NodeId(0), members };

    // These members have no tunnel, so allow direct connections to every address.
    let mut inputs = inputs.clone();
    let everywhere = ["0.0.0.0/0", "::/0"].map(|network| network.parse().unwrap());
    inputs.settings.direct = scrimp_model::pool_settings::Direct::Networks(everywhere.into());

    Pools::default().next(&roster, &inputs, Instant::now())
}

/// Returns the path of the file that announces a reload of the generated file `target`.
pub fn reload_marker(target: &Path) -> PathBuf {
    target.with_file_name(format!(".{}.reloading", target.file_name().unwrap().display()))
}

// ---- running the configuration generator ----------------------------------------------------------------------------

/// The generator of nginx or HAProxy configuration, running on its own thread. Stopped on drop.
pub struct Running {
    pools: watch::Sender<Arc<Pools>>,
    pub managed: watch::Sender<Arc<Managed>>,
    report: watch::Receiver<Arc<GenerateReport>>,
    pub counters: Arc<GenerateCounters>,
    shutdown: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Running {
    pub fn start(config: Config, first: Pools) -> Self {
        let counters = Arc::new(GenerateCounters::default());
        let generator = Generator::new(config, Arc::clone(&counters)).unwrap();

        let (pools, pools_out) = watch::channel(Arc::new(first));
        let (managed, managed_out) = watch::channel(Arc::default());
        let (report_in, report) = watch::channel(Arc::default());

        let shutdown = CancellationToken::new();
        let stop = shutdown.clone();
        let work = move || block_on(generator.run(pools_out, managed_out, report_in, stop));
        Self { pools, managed, report, counters, shutdown, thread: Some(std::thread::spawn(work)) }
    }

    pub fn publish(&self, pools: Pools) {
        self.pools.send_replace(Arc::new(pools));
    }

    pub fn report(&self) -> GenerateReport {
        GenerateReport::clone(&self.report.get())
    }

    /// Waits until the generator has reloaded the server at least `count` times in total, and nginx's old workers
    /// accept no more clients.
    pub fn await_reloads(&self, count: u64) {
        until_ok("reloads", || match self.counters.reloads.get() {
            reloads if reloads >= count => Ok(()),
            reloads => Err((reloads, Box::new(self.report()))),
        });
        wait_for_old_workers();
    }

    /// Waits until the generator reports an error that contains `part`, and returns the error's message.
    pub fn await_error(&self, part: &str) -> String {
        until_ok(part, || match self.report().error.map(|error| error.to_string()) {
            Some(error) if error.contains(part) => Ok(error),
            other => Err(other),
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shutdown.cancel();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Runs a future on a new runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Converts the words of a command line to a value for the generator's setting `check` or `reload`.
pub fn words(words: &[&str]) -> Option<Vec<String>> {
    Some(words.iter().map(|word| (*word).to_owned()).collect())
}

/// A shell script that records its calls. It exits with status 0 unless [`Script::set_outcome`] sets another.
pub struct Script {
    pub path: PathBuf,
    directory: PathBuf,
}

impl Script {
    pub fn new(directory: &Path, name: &str) -> Self {
        let path = directory.join(name);
        let text = format!(
            "echo call >> {0}/{name}.calls\ncat {0}/{name}.says >&2 2>/dev/null\n\
             exit $(cat {0}/{name}.status 2>/dev/null || echo 0)\n",
            directory.display()
        );
        std::fs::write(&path, text).unwrap();
        Self { path, directory: directory.to_owned() }
    }

    pub fn command(&self) -> Option<Vec<String>> {
        // Run the script through `sh`. Executing it directly fails while a child process that another test has just
        // forked still has the file open for writing.
        Some(vec!["sh".to_owned(), self.path.display().to_string()])
    }

    pub fn calls(&self) -> usize {
        std::fs::read_to_string(self.path.with_extension("calls")).map_or(0, |text| text.lines().count())
    }

    /// Makes later calls of the script print `says` to standard error, and exit with `status`.
    pub fn set_outcome(&self, status: u8, says: &str) {
        let name = self.path.file_name().unwrap().to_str().unwrap();
        std::fs::write(self.directory.join(format!("{name}.says")), says).unwrap();
        std::fs::write(self.directory.join(format!("{name}.status")), status.to_string()).unwrap();
    }
}

// ---- running a real nginx -------------------------------------------------------------------------------------------

/// Returns the stream module of the nginx on the `PATH`. Fails the test if it is not installed.
#[track_caller]
pub fn stream_module() -> PathBuf {
    let build = require::command("nginx").arg("-V").output().unwrap();
    let module = scrimp_generate::nginx::stream_module(&String::from_utf8_lossy(&build.stderr));
    module
        .expect("nginx has no stream module. Install it with `tests/install` or `apt-get install libnginx-mod-stream`.")
}

/// Number of nginx's worker processes.
const WORKERS: usize = 2;

/// A real nginx with its own directory. It does not use the configuration of the system's nginx.
pub struct Nginx {
    pub directory: TempDir,
    child: Option<Child>,
}

impl Nginx {
    /// Creates directory and configuration without starting nginx.
    pub fn prepare() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        for sub in ["conf.d", "stream.d"] {
            std::fs::create_dir(at.join(sub)).unwrap();
        }

        let user = if rustix::process::geteuid().is_root() { "user root;" } else { "" };
        let temporary: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .iter()
            .map(|part| format!("    {part}_temp_path {}/{part};\n", at.display()))
            .collect();
        let module = stream_module().display().to_string();
        let main = format!(
            "{user}\nload_module {module};\nworker_processes {WORKERS};\nworker_shutdown_timeout 10s;\npid {0}/nginx.pid;\n\
             error_log {0}/error.log;\nevents {{ worker_connections 4096; }}\n\
             http {{\n    access_log off;\n{temporary}    include {0}/conf.d/*.conf;\n}}\n\
             stream {{\n    include {0}/stream.d/*.conf;\n}}\n",
            at.display()
        );

        std::fs::write(at.join("nginx.conf"), main).unwrap();
        Self { directory, child: None }
    }

    pub fn start() -> Self {
        let mut nginx = Self::prepare();
        nginx.launch();
        nginx
    }

    /// Starts nginx with `pcre_jit on`. Its regular expressions then run out of stack much sooner.
    pub fn start_with_jit() -> Self {
        let mut nginx = Self::prepare();
        let path = nginx.directory.path().join("nginx.conf");
        std::fs::write(&path, std::fs::read_to_string(&path).unwrap() + "pcre_jit on;\n").unwrap();
        nginx.launch();
        nginx
    }

    /// Returns the section `[lb.generate]` for this nginx.
    pub fn section(&self, template: &str) -> String {
        let source = if template == "nginx" { TemplateSource::Nginx } else { TemplateSource::NginxStream };
        let Config { target, check, reload, .. } = self.config(source);
        let check = check.unwrap();
        let reload = reload.unwrap();

        format!("[lb.generate]\ntemplate = {template:?}\ntarget = {target:?}\ncheck = {check:?}\nreload = {reload:?}\n")
    }

    pub fn launch(&mut self) {
        let mut command = require::command("nginx");
        let child = command.args(self.options()).args(["-g", "daemon off;"]).stderr(Stdio::null()).spawn().unwrap();
        self.child = Some(child);

        let pid = self.directory.path().join("nginx.pid");
        until_ok("nginx runs", || match std::fs::read_to_string(&pid) {
            Ok(text) if text.trim().parse::<u32>().is_ok() => Ok(()),
            other => Err((other, self.error_log())),
        });
    }

    fn options(&self) -> Vec<String> {
        let at = self.directory.path().display();
        vec!["-c".to_owned(), format!("{at}/nginx.conf"), "-p".to_owned(), at.to_string()]
    }

    pub fn error_log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("error.log")).unwrap_or_default()
    }

    fn command(&self, what: &[&str]) -> Option<Vec<String>> {
        let words = ["nginx"].iter().chain(what).map(|word| (*word).to_owned());
        Some(words.chain(self.options()).collect())
    }

    /// Returns the settings with which scrimp generates the configuration of this nginx from `template`.
    pub fn config(&self, template: TemplateSource) -> Config {
        let directory = if template == TemplateSource::NginxStream { "stream.d" } else { "conf.d" };
        Config {
            template,
            target: self.directory.path().join(directory).join("scrimp.conf"),
            check: self.command(&["-t"]),
            reload: self.command(&["-s", "reload"]),
            certificates: Vec::new(),
            backend_tls: BackendTls::default(),
            lb: scrimp_generate::LbSettings::default(),
        }
    }

    /// Returns the built-in template with other ports instead of 80 and 443.
    pub fn template_with_ports(&self, port_80: u16, port_443: u16) -> TemplateSource {
        let text = std::fs::read_to_string(repository("templates/nginx.conf.tera")).unwrap();
        let other = format!(
            "{{% if port.listen == 80 %}}{port_80}{{% elif port.listen == 443 %}}{port_443}\
             {{% else %}}{{{{ port.listen }}}}{{% endif %}}"
        );

        let path = self.directory.path().join("ports.tera");
        std::fs::write(&path, text.replace("{{ port.listen }}", &other)).unwrap();
        TemplateSource::File(path)
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Nginx {
    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let master = rustix::process::Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
            // Send SIGTERM, so that the master process stops its workers too.
            let _ = rustix::process::kill_process(master, rustix::process::Signal::TERM);
            let _ = child.wait();
        }
    }
}

// ---- HTTP clients ---------------------------------------------------------------------------------------------------

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl Response {
    /// Returns the name of the origin that sent this response, which is the first line of the body.
    pub fn origin(&self) -> &str {
        self.body.lines().next().unwrap_or("")
    }
}

/// A client that keeps its connection open.
pub struct Client(BufReader<TcpStream>);

impl Client {
    pub fn connect(port: u16) -> std::io::Result<Self> {
        Self::at(([127, 0, 0, 1], port).into())
    }

    pub fn at(address: SocketAddr) -> std::io::Result<Self> {
        Self::with_timeout(address, Duration::from_secs(10))
    }

    /// Connects to an address. The client waits at most `limit` for each part of a response.
    pub fn with_timeout(address: SocketAddr, limit: Duration) -> std::io::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(limit))?;
        Ok(Self(BufReader::new(stream)))
    }

    pub fn get(&mut self, host: &str, path: &str) -> std::io::Result<Response> {
        self.send(&format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n"))
    }

    pub fn send(&mut self, request: &str) -> std::io::Result<Response> {
        self.0.get_mut().write_all(request.as_bytes())?;
        read_response(&mut self.0)
    }
}

/// Reads a response that has a `Content-Length`.
pub fn read_response(reader: &mut impl BufRead) -> std::io::Result<Response> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
    }

    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok()).unwrap_or(0);

    let mut headers = BTreeMap::<String, String>::new();
    for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
        let joined = headers.entry(name.to_ascii_lowercase()).or_default();
        *joined = if joined.is_empty() { value.to_owned() } else { format!("{joined}, {value}") };
    }

    let length = headers.get("content-length").and_then(|text| text.parse().ok()).unwrap_or(0);
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    Ok(Response { status, headers, body: String::from_utf8_lossy(&body).into_owned() })
}

/// Sends one request on a new connection.
pub fn get(port: u16, host: &str, path: &str) -> std::io::Result<Response> {
    Client::connect(port)?.get(host, path)
}

/// Waits until only the newest workers of each nginx in this sandbox accept clients. After a reload, the old workers
/// keep accepting for a moment. So one response from the new configuration does not prove that the next request will
/// use it too.
pub fn wait_for_old_workers() {
    // Outside the test sandbox, a running nginx was not started by this test, so do not wait for it. This case occurs
    // because tests of the built-in proxy share helpers with the tests of nginx.
    if !require::is_in_sandbox() {
        return;
    }

    until_ok("the old workers of nginx accept no clients", || {
        let mut by_master = BTreeMap::<u32, usize>::new();
        let workers =
            procfs::processes().filter(|process| process.command_line().join(" ").trim() == "nginx: worker process");
        for worker in workers {
            if let Some(stat) = worker.stat() {
                *by_master.entry(stat.parent).or_default() += 1;
            }
        }

        if by_master.values().all(|count| *count <= WORKERS) { Ok(()) } else { Err(by_master) }
    });
}

/// Waits until requests for a host are served by exactly the `expected` origins, whose names must be sorted.
pub fn await_origins(port: u16, host: &str, path: &str, expected: &[&str]) {
    until_ok(&format!("{host}{path} is served by {expected:?}"), || {
        let mut seen: Vec<String> = (0..12)
            .map(|_| get(port, host, path).map_or_else(|error| error.to_string(), |r| r.origin().to_owned()))
            .collect();
        seen.sort();
        seen.dedup();
        if seen == expected { Ok(()) } else { Err(seen) }
    });

    wait_for_old_workers();
}

/// Waits until requests for a host get this status.
pub fn await_status(port: u16, host: &str, path: &str, expected: u16) -> Response {
    let response = until_ok(&format!("{host}{path} gets status {expected}"), || match get(port, host, path) {
        Ok(response) if response.status == expected => Ok(response),
        other => Err(other),
    });
    wait_for_old_workers();
    response
}
