//! Configures and starts the compared proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, bail, ensure};

use crate::load::{self, Client, HOST};
use crate::machine::Cores;
use crate::meter::Tree;
use crate::origins::{ORIGINS, Origins, nginx_head, nginx_paths};
use crate::process::{Process, START_TIMEOUT, free_address};
use crate::programs::{find, tools};

/// A rate limit in requests per second that no load reaches.
const RATE: u32 = 1_000_000;

/// The configurations with which a proxy can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Profile {
    /// One worker, and all listeners without TLS.
    Plain,
    /// One worker, and [`Listener::Https`].
    Tls,
    /// Like `Tls`, with two workers, a request log, a rate limit, a limit for bodies, two response headers, a path for
    /// private clients and a redirect.
    Everything,
}

/// The kinds of listeners that a proxy can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Listener {
    /// HTTP/1.1.
    Http,
    /// HTTP/1.1, configured for large bodies.
    HttpBulk,
    /// HTTP/2 with prior knowledge.
    Http2,
    /// HTTP/2 or HTTP/1.1 over TLS, chosen by ALPN.
    Https,
    Tcp,
    /// TCP, configured for large bodies.
    TcpBulk,
    Udp,
}

/// A running proxy.
pub struct Peer {
    pub name: String,
    pub tree: Tree,
    listeners: BTreeMap<Listener, SocketAddr>,
    directory: PathBuf,
    /// scrimp's backends, followed by the proxy. The processes are stopped in this order.
    _processes: Vec<Process>,
}

impl Peer {
    pub fn listener(&self, listener: Listener) -> Option<SocketAddr> {
        self.listeners.get(&listener).copied()
    }

    /// Returns whether a request for this path is among the first 1,000 lines of a log. HAProxy logs to its output.
    pub fn has_logged(&self, path: &str) -> bool {
        let logs =
            ["requests.log", "log"].into_iter().filter_map(|name| fs::File::open(self.directory.join(name)).ok());
        logs.flat_map(|log| BufReader::new(log).lines().map_while(Result::ok).take(1000))
            .any(|line| line.contains(path))
    }

    /// Makes a scrimp log all requests to a file.
    pub fn log_requests(&self) -> anyhow::Result<()> {
        let mut config = fs::File::options().append(true).open(self.directory.join("lb.toml"))?;
        config.write_all(request_log(&self.directory).as_bytes())?;
        self.reload()
    }

    /// Makes a scrimp read its configuration and certificates again, and waits until it has done so.
    pub fn reload(&self) -> anyhow::Result<()> {
        let mut stream = UnixStream::connect(self.directory.join("lb.sock"))?;
        let request = "POST /v1/reload HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
        stream.write_all(request.as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        ensure!(answer.starts_with("HTTP/1.1 200 "), "scrimp does not reload: {answer}");
        Ok(())
    }
}

fn request_log(directory: &Path) -> String {
    format!("\n[lb.request-log]\nfile = \"{}/requests.log\"\n", directory.display())
}

/// A program to compare.
#[derive(Debug, Clone)]
pub enum Kind {
    Scrimp {
        name: String,
        program: PathBuf,
    },
    /// The system's nginx.
    Nginx,
    /// The nginx that `tests/install bench` puts into `target/tools`.
    NginxCurrent,
    Haproxy,
    Envoy,
    Caddy,
}

/// The settings that all proxies share.
pub struct Setup {
    pub directory: PathBuf,
    pub cores: Cores,
    /// Descriptor limit of each proxy.
    pub descriptors: u64,
    /// The certificate of the proxies, as DER.
    pub certificate: Vec<u8>,
    pub origins: Origins,
}

impl Kind {
    pub fn name(&self) -> &str {
        match self {
            Self::Scrimp { name, .. } => name,
            Self::Nginx => "nginx",
            Self::NginxCurrent => "nginx-current",
            Self::Haproxy => "haproxy",
            Self::Envoy => "envoy",
            Self::Caddy => "caddy",
        }
    }

    pub fn is_scrimp(&self) -> bool {
        matches!(self, Self::Scrimp { .. })
    }

    /// Returns whether the program can run with this profile. Caddy has no rate limit, and Envoy needs a further
    /// service for one that counts each client.
    pub fn supports(&self, profile: Profile) -> bool {
        profile != Profile::Everything || !matches!(self, Self::Envoy | Self::Caddy)
    }

    pub fn program(&self) -> anyhow::Result<PathBuf> {
        let (program, fix) = match self {
            Self::Scrimp { program, .. } => (program.clone(), "check --scrimp"),
            Self::NginxCurrent => (tools().join("nginx-current/sbin/nginx"), "tests/install bench, with micromamba"),
            _ => return find(self.name()).map_err(anyhow::Error::msg),
        };
        ensure!(program.is_file(), "{} is missing: {fix}", program.display());
        Ok(program)
    }

    /// Returns the version that the program reports, such as `1.22.1`.
    pub fn version(&self, program: &Path) -> anyhow::Result<String> {
        let argument = match self {
            Self::Nginx | Self::NginxCurrent | Self::Haproxy => "-v",
            Self::Caddy => "version",
            Self::Envoy | Self::Scrimp { .. } => "--version",
        };
        let output = Command::new(program).arg(argument).output()?;
        let text = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
        let text = text.replace(&program.display().to_string(), "");
        let mut numbers = text.split(|c: char| !c.is_ascii_digit() && c != '.');
        let version = numbers.find(|number| number.split('.').count() == 3);
        version.map(str::to_owned).with_context(|| format!("{} names no version: {text}", program.display()))
    }

    /// Starts the proxy and waits until every origin responds through it.
    pub fn start(&self, setup: &Setup, profile: Profile) -> anyhow::Result<Peer> {
        let directory = tempfile::tempdir_in(&setup.directory)?.keep();
        let both = [setup.cores.proxy, setup.cores.second];
        let cores = if profile == Profile::Everything { &both[..] } else { &both[..1] };
        let start = Start { kind: self, program: self.program()?, setup, directory, profile, cores };
        let started = match self {
            Self::Scrimp { .. } => start.scrimp(),
            Self::Nginx | Self::NginxCurrent => start.nginx(),
            Self::Haproxy => start.haproxy(),
            Self::Envoy => start.envoy(),
            Self::Caddy => start.caddy(),
        };
        started.with_context(|| format!("{} does not start", self.name()))
    }
}

/// The data for starting a proxy.
struct Start<'a> {
    kind: &'a Kind,
    program: PathBuf,
    setup: &'a Setup,
    directory: PathBuf,
    profile: Profile,
    /// One core for each worker.
    cores: &'a [usize],
}

impl Start<'_> {
    fn scrimp(&self) -> anyhow::Result<Peer> {
        let (http, tcp, udp) = (free_address(), free_address(), free_address());
        let key = self.directory.join("cluster.key");
        fs::write(&key, scrimp_config::keygen())?;
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        fs::set_permissions(&key, mode)?;
        fs::create_dir_all(self.directory.join("seeds"))?;
        let seed = format!("file://{}/seeds", self.directory.display());
        let node = |role: &str, name: &str, config: &str, arguments: &[String], cores: &[usize]| {
            let file = self.write(&format!("{name}.toml"), config)?;
            let admin = format!("unix:{}/{name}.sock", self.directory.display());
            let mut all: Vec<String> = vec![role.to_owned(), "--config".to_owned(), file.display().to_string()];
            let usual = [("--name", name), ("--bind", "127.0.0.1:0"), ("--seed", &seed), ("--admin", &admin)];
            all.extend(usual.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value.to_owned()]));
            all.extend(["--key".to_owned(), key.display().to_string()]);
            all.extend_from_slice(arguments);
            Process::start(&self.program, &all, cores, &self.directory.join(format!("{name}.log")))
        };
        let mut config = format!("[lb]\nbind = [\"127.0.0.1\"]\nworkers = {}\n", self.cores.len());
        let mut rules = String::new();
        if self.profile == Profile::Everything {
            config += &request_log(&self.directory);
            rules = format!(
                ",rate={RATE}/s,max-body=25MB,header=X-Frame-Options:DENY,\
                 header=Strict-Transport-Security:max-age=31536000,rule=/admin,client=10.0.0.0/8,\
                 rule=/blog,redirect=https://blog.example/"
            );
        }
        if self.profile != Profile::Plain {
            let (chain, key) = self.certificate();
            config += &format!("[[lb.certificate]]\nchain = \"{}\"\nkey = \"{}\"\n", chain.display(), key.display());
        }
        let balancer = node("lb", "lb", &config, &[], self.cores)?;
        let tree = balancer.tree();
        let mut processes = Vec::new();
        for (at, origin) in self.setup.origins.addresses.iter().enumerate() {
            let mut apps = vec![format!("web:{},listen={}{rules}", origin.port(), http.port())];
            if self.profile == Profile::Plain {
                apps.push(format!("tcp:{}/tcp,listen={}", origin.port(), tcp.port()));
                apps.push(format!("udp:{}/udp,listen={}", origin.port(), udp.port()));
            }
            let apps: Vec<String> = apps.into_iter().flat_map(|app| ["--app".to_owned(), app]).collect();
            processes.push(node("backend", &format!("web-{at}"), "", &apps, &[])?);
        }
        processes.push(balancer);
        let listeners = if self.profile != Profile::Plain {
            vec![(Listener::Https, http)]
        } else {
            let tcp = [(Listener::Tcp, tcp), (Listener::TcpBulk, tcp), (Listener::Udp, udp)];
            [(Listener::Http, http), (Listener::HttpBulk, http), (Listener::Http2, http)]
                .into_iter()
                .chain(tcp)
                .collect()
        };
        self.ready(processes, tree, listeners)
    }

    fn nginx(&self) -> anyhow::Result<Peer> {
        let [http, http2, https, tcp, udp] = std::array::from_fn(|_| free_address());
        let servers: String = self.setup.origins.addresses.iter().map(|origin| format!("server {origin}; ")).collect();
        let (chain, key) = self.certificate();
        let (mut shared, mut server, mut stream) = (String::new(), String::new(), String::new());
        let listeners = if self.profile == Profile::Plain {
            server += &format!("listen {http} backlog=4096; listen {http2} http2;");
            stream = format!(
                "stream {{
                    upstream tcp {{ {servers} }}
                    server {{ listen {tcp} backlog=4096; proxy_pass tcp; proxy_half_close on; }}
                    server {{ listen {udp} udp; proxy_pass tcp; }}
                }}"
            );
            let web = [(Listener::Http, http), (Listener::HttpBulk, http), (Listener::Http2, http2)];
            [web, [(Listener::Tcp, tcp), (Listener::TcpBulk, tcp), (Listener::Udp, udp)]].concat()
        } else {
            // With these buffers, one read takes a whole page, and an image takes a quarter less time.
            server += &format!(
                "listen {https} ssl http2 reuseport backlog=4096;
                ssl_certificate {}; ssl_certificate_key {}; ssl_protocols TLSv1.2 TLSv1.3;
                proxy_buffer_size 32k; proxy_buffers 8 32k; http2_chunk_size 16k;",
                chain.display(),
                key.display()
            );
            vec![(Listener::Https, https)]
        };
        if self.profile == Profile::Everything {
            shared = format!("limit_req_zone $binary_remote_addr zone=clients:3m rate={RATE}r/s;");
            server += &format!(
                "access_log {}/requests.log combined buffer=64k flush=1s;
                limit_req zone=clients burst={RATE} nodelay;
                client_max_body_size 25m;
                add_header X-Frame-Options DENY;
                add_header Strict-Transport-Security max-age=31536000;
                location /admin {{ allow 10.0.0.0/8; deny all; proxy_pass http://web; }}
                location = /blog {{ return 301 https://blog.example/; }}",
                self.directory.display()
            );
        }
        let config = format!(
            "{module} {head}
            http {{
                {paths} {shared}
                access_log off;
                keepalive_requests 1000000000;
                proxy_max_temp_file_size 0;
                upstream web {{ {servers} keepalive {idle}; keepalive_requests 1000000000; }}
                server {{
                    {server}
                    location / {{
                        proxy_pass http://web;
                        proxy_http_version 1.1;
                        proxy_set_header Connection '';
                        proxy_set_header Host $host;
                        proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
                    }}
                }}
            }}
            {stream}",
            module = self.nginx_stream_module(),
            head = nginx_head(&self.directory, self.cores.len()),
            paths = nginx_paths(&self.directory),
            // Enough idle connections to the origins for all new visitors of a site.
            idle = if self.profile == Profile::Plain { 64 } else { 1024 },
        );
        let file = self.write("nginx.conf", &config)?.display().to_string();
        let arguments = ["-e", "stderr", "-p", &self.directory.display().to_string(), "-c", &file].map(str::to_owned);
        self.ready(vec![self.process(&arguments)?], Tree::default(), listeners)
    }

    /// Returns the directive that loads the stream module, which lies below the same prefix as the program. If the
    /// module is compiled into nginx, there is no such file.
    fn nginx_stream_module(&self) -> String {
        let program = self.program.canonicalize().unwrap_or_default();
        let prefix = program.ancestors().nth(2).unwrap_or(&program);
        let paths = ["lib", "lib64", "share"].map(|lib| prefix.join(lib).join("nginx/modules/ngx_stream_module.so"));
        paths.iter().find(|path| path.is_file()).map_or_default(|path| format!("load_module {};", path.display()))
    }

    fn haproxy(&self) -> anyhow::Result<Peer> {
        let servers: String = (1..)
            .zip(&self.setup.origins.addresses)
            .map(|(at, origin)| format!("server o{at} {origin} check\n"))
            .collect();
        let (mut sections, mut listeners) = (String::new(), Vec::new());
        let mut listen = |listener: Listener, bind: &str, lines: &str| {
            let address = free_address();
            sections += &format!("listen {listener:?}\nbind {address} {bind} backlog 4096\n{lines}{servers}");
            listeners.push((listener, address));
        };
        let http = "mode http\noption forwardfor\n";
        if self.profile == Profile::Plain {
            let splice = "option splice-request\noption splice-response\n";
            listen(Listener::Http, "", http);
            listen(Listener::HttpBulk, "", &format!("{http}{splice}"));
            listen(Listener::Http2, "proto h2", http);
            listen(Listener::Tcp, "", "mode tcp\n");
            listen(Listener::TcpBulk, "", &format!("mode tcp\n{splice}"));
        } else {
            // A new visitor gets an idle connection to an origin, as with nginx. A larger `tune.bufsize` saves nothing
            // for a page, and takes a fifth more time for an image.
            let mut lines = format!("{http}http-reuse always\n");
            if self.profile == Profile::Everything {
                lines += &format!(
                    "log stdout format raw local0
                    option httplog
                    stick-table type ip size 64k expire 10s store http_req_rate(1s)
                    http-request track-sc0 src
                    http-request deny deny_status 429 if {{ sc_http_req_rate(0) gt {RATE} }}
                    http-request deny deny_status 413 if {{ req.hdr_val(content-length) gt 25000000 }}
                    http-request deny if {{ path_beg /admin }} !{{ src 10.0.0.0/8 }}
                    http-request redirect code 301 location https://blog.example/ if {{ path /blog }}
                    http-response set-header X-Frame-Options DENY
                    http-response set-header Strict-Transport-Security max-age=31536000\n"
                );
            }
            let (chain, key) = self.certificate();
            let both = self.write("both.pem", &(fs::read_to_string(chain)? + &fs::read_to_string(key)?))?;
            listen(Listener::Https, &format!("ssl crt {} alpn h2,http/1.1", both.display()), &lines);
        }
        let config = format!(
            "global
                nbthread {workers}
                maxconn {most}
                maxpipes 100
            defaults
                balance roundrobin
                maxconn {most}
                timeout connect 2s
                timeout client 75s
                timeout server 75s
            {sections}",
            workers = self.cores.len(),
            // Each connection takes two descriptors, and 600 are for other uses.
            most = (self.setup.descriptors - 600) / 2,
        );
        let file = self.write("haproxy.cfg", &config)?;
        let process = self.process(&["-db".to_owned(), "-f".to_owned(), file.display().to_string()])?;
        self.ready(vec![process], Tree::default(), listeners)
    }

    fn envoy(&self) -> anyhow::Result<Peer> {
        let [http, https, tcp] = std::array::from_fn(|_| free_address());
        let (chain, key) = self.certificate();
        let address =
            |of: &SocketAddr| format!("{{ socket_address: {{ address: {}, port_value: {} }} }}", of.ip(), of.port());
        let endpoints: Vec<String> = self
            .setup
            .origins
            .addresses
            .iter()
            .map(|origin| format!("{{ endpoint: {{ address: {} }} }}", address(origin)))
            .collect();
        let extension = "type.googleapis.com/envoy.extensions";
        let web = format!(
            "{{ name: envoy.filters.network.http_connection_manager, typed_config: {{ \"@type\": \
             {extension}.filters.network.http_connection_manager.v3.HttpConnectionManager, stat_prefix: web, \
             use_remote_address: true, route_config: {{ virtual_hosts: [{{ name: web, domains: ['*'], routes: [{{ match: {{ \
             prefix: / }}, route: {{ cluster: web }} }}] }}] }}, http_filters: [{{ name: envoy.filters.http.router, \
             typed_config: {{ \"@type\": {extension}.filters.http.router.v3.Router }} }}] }} }}"
        );
        let secure = format!(
            "transport_socket: {{ name: envoy.transport_sockets.tls, typed_config: {{ \"@type\": \
             {extension}.transport_sockets.tls.v3.DownstreamTlsContext, common_tls_context: {{ tls_params: {{ \
             tls_maximum_protocol_version: TLSv1_3 }}, alpn_protocols: [h2, http/1.1], tls_certificates: [{{ certificate_chain: {{ filename: {} }}, \
             private_key: {{ filename: {} }} }}] }} }} }}",
            chain.display(),
            key.display()
        );
        let stream = format!(
            "{{ name: envoy.filters.network.tcp_proxy, typed_config: {{ \"@type\": \
             {extension}.filters.network.tcp_proxy.v3.TcpProxy, stat_prefix: tcp, cluster: web }} }}"
        );
        let config = format!(
            "static_resources:
  listeners:
  - {{ name: http, address: {}, filter_chains: [{{ filters: [{web}] }}] }}
  - {{ name: https, address: {}, filter_chains: [{{ filters: [{web}], {secure} }}] }}
  - {{ name: tcp, address: {}, filter_chains: [{{ filters: [{stream}] }}] }}
  clusters:
  - {{ name: web, type: STATIC, lb_policy: ROUND_ROBIN, circuit_breakers: {{ thresholds: [{{ max_connections: 100000,
      max_pending_requests: 100000, max_requests: 100000 }}] }},
      load_assignment: {{ cluster_name: web, endpoints: [{{ lb_endpoints: [{}] }}] }} }}
",
            address(&http),
            address(&https),
            address(&tcp),
            endpoints.join(", ")
        );
        let file = self.write("envoy.yaml", &config)?;
        let arguments = ["--concurrency", "1", "--disable-hot-restart", "--log-level", "error", "-c"];
        let arguments: Vec<String> =
            arguments.iter().map(|word| (*word).to_owned()).chain([file.display().to_string()]).collect();
        let process = self.process(&arguments)?;
        let listeners =
            [(Listener::Http, http), (Listener::HttpBulk, http), (Listener::Http2, http), (Listener::Https, https)];
        let listeners = listeners.into_iter().chain([(Listener::Tcp, tcp), (Listener::TcpBulk, tcp)]).collect();
        self.ready(vec![process], Tree::default(), listeners)
    }

    fn caddy(&self) -> anyhow::Result<Peer> {
        let (http, https) = (free_address(), free_address());
        let (chain, key) = self.certificate();
        let origins: Vec<String> = self.setup.origins.addresses.iter().map(ToString::to_string).collect();
        let to = format!("reverse_proxy {} {{\n lb_policy round_robin\n }}", origins.join(" "));
        let config = format!(
            "{{\n admin off\n auto_https off\n default_sni {HOST}\n storage file_system {directory}\n servers {{\n protocols h1 h2 h2c\n }}\n log {{\n \
             level ERROR\n }}\n}}\nhttp://:{http_port} {{\n bind 127.0.0.1\n {to}\n}}\nhttps://{HOST}:{https_port} {{\n bind \
             127.0.0.1\n tls {chain} {key}\n {to}\n}}\n",
            directory = self.directory.display(),
            http_port = http.port(),
            https_port = https.port(),
            chain = chain.display(),
            key = key.display(),
        );
        let file = self.write("Caddyfile", &config)?;
        let arguments = ["run", "--adapter", "caddyfile", "--config"].map(str::to_owned);
        let process = self.process(&[&arguments[..], &[file.display().to_string()]].concat())?;
        let listeners =
            [(Listener::Http, http), (Listener::HttpBulk, http), (Listener::Http2, http), (Listener::Https, https)];
        self.ready(vec![process], Tree::default(), listeners.to_vec())
    }

    fn write(&self, name: &str, text: &str) -> anyhow::Result<PathBuf> {
        let path = self.directory.join(name);
        fs::write(&path, text)?;
        Ok(path)
    }

    fn certificate(&self) -> (PathBuf, PathBuf) {
        (self.setup.directory.join("bench.crt"), self.setup.directory.join("bench.key"))
    }

    fn process(&self, arguments: &[String]) -> anyhow::Result<Process> {
        Process::start(&self.program, arguments, self.cores, &self.directory.join("log"))
    }

    /// Sends one request, and returns the origin that has responded.
    fn ask(&self, listener: Listener, address: SocketAddr) -> anyhow::Result<String> {
        if listener != Listener::Https {
            return Client::connect(address)?.ask("/");
        }
        let (_, response) = load::handshake(address, &load::tls(&self.setup.certificate, false)?)?;
        let response = String::from_utf8_lossy(&response).to_lowercase();
        let has_rules = response.contains("x-frame-options: deny");
        ensure!(has_rules || self.profile != Profile::Everything, "the rules do not apply: {response}");
        let origin = response.lines().find_map(|line| line.strip_prefix("x-origin: "));
        origin.map(str::to_owned).context("the response names no origin")
    }

    /// Waits until every origin has responded through each of the HTTP, HTTPS and TCP listeners that the proxy has.
    fn ready(
        &self,
        mut processes: Vec<Process>,
        tree: Tree,
        listeners: Vec<(Listener, SocketAddr)>,
    ) -> anyhow::Result<Peer> {
        let listeners: BTreeMap<Listener, SocketAddr> = listeners.into_iter().collect();
        for listener in [Listener::Http, Listener::Https, Listener::Tcp] {
            let Some(address) = listeners.get(&listener) else { continue };
            let began = Instant::now();
            let mut answered = BTreeSet::new();
            let mut last_problem = String::new();
            while answered.len() < ORIGINS {
                match self.ask(listener, *address) {
                    Ok(origin) => drop(answered.insert(origin)),
                    Err(problem) => {
                        last_problem = format!("{problem:#}");
                        thread::sleep(Duration::from_millis(20));
                    }
                }
                let ended = processes.iter_mut().find_map(|process| process.child.try_wait().ok().flatten());
                if ended.is_some() || began.elapsed() > START_TIMEOUT {
                    let log: String = processes.iter().map(Process::log).collect();
                    bail!("{listener:?}: {} origins answer, {last_problem}, {ended:?}\n{log}", answered.len());
                }
            }
        }
        let tree = match &self.kind {
            Kind::Scrimp { .. } => tree,
            _ => processes[0].tree(),
        };
        Ok(Peer {
            name: self.kind.name().to_owned(),
            tree,
            listeners,
            directory: self.directory.clone(),
            _processes: processes,
        })
    }
}

/// Makes a self-signed certificate for [`HOST`]: writes PEM files into the folder and returns the certificate as DER.
pub fn certificate(directory: &Path) -> anyhow::Result<Vec<u8>> {
    let (chain, key) = (directory.join("bench.crt"), directory.join("bench.key"));
    let output = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "30"])
        .args(["-subj", "/CN=scrimp bench", "-addext", &format!("subjectAltName=DNS:{HOST}")])
        .args(["-addext", "basicConstraints=critical,CA:FALSE", "-keyout"])
        .args([&key, Path::new("-out"), &chain])
        .output()
        .context("cannot run openssl")?;
    ensure!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
    let output = Command::new("openssl").args(["x509", "-outform", "DER", "-in"]).arg(&chain).output()?;
    Ok(output.stdout)
}
