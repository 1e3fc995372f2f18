//! Configures and starts a balancer and its backend, with TLS between them: scrimp with its tunnel, two nginx, or two
//! HAProxy.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, bail, ensure};

use crate::link::Host;
use crate::load::{HOST, Outcome};
use crate::meter::Tree;
use crate::origins::{Origins, nginx_head, nginx_paths};
use crate::peers::{Kind, Setup};
use crate::process::{Process, START_TIMEOUT, free_address};
use crate::visitor::Visit;

/// The source of a site's responses.
#[derive(Clone, Copy)]
pub enum Source<'a> {
    /// A program at this loopback address of the backend. Its CPU time does not count.
    Program(SocketAddr),
    /// The backend serves the files of these origins itself. HAProxy cannot, so the origins' nginx counts as its part.
    Files(&'a Origins),
}

/// Where a pair runs, and what it serves.
#[derive(Clone, Copy)]
pub struct Site<'a> {
    pub setup: &'a Setup,
    /// The host of the balancer and the visitor.
    pub near: &'a Host,
    /// The host of the backend.
    pub far: &'a Host,
    pub source: Source<'a>,
    /// The number of scrimp's backends. The other proxies always have one.
    pub backends: usize,
}

/// A running balancer with its backend.
pub struct Pair<'a> {
    pub kind: Kind,
    /// The HTTPS listener for visitors.
    pub address: SocketAddr,
    /// The listener for the connections between the two machines.
    inner: SocketAddr,
    site: Site<'a>,
    directory: PathBuf,
    /// The backends, followed by the balancer. The processes are stopped in this order.
    processes: Vec<Process>,
}

/// Running pairs. They are stopped at the same time, because each may need seconds for that.
pub struct Pairs<'a>(pub Vec<Pair<'a>>);

impl<'a> Pairs<'a> {
    /// Starts a pair of each kind for each site, in the order of the sites, and waits until all respond.
    pub fn start(kinds: &[Kind], sites: &[Site<'a>]) -> anyhow::Result<Self> {
        let mut pairs = Self(Vec::new());
        for site in sites {
            for kind in kinds {
                pairs.0.push(Pair::start(kind, *site)?);
            }
        }

        for pair in &pairs.0 {
            pair.wait_until_ready()?;
        }
        Ok(pairs)
    }
}

impl Drop for Pairs<'_> {
    fn drop(&mut self) {
        thread::scope(|scope| {
            for pair in self.0.drain(..) {
                scope.spawn(move || drop(pair));
            }
        });
    }
}

impl<'a> Pair<'a> {
    fn start(kind: &Kind, site: Site<'a>) -> anyhow::Result<Self> {
        // scrimp's backend dials the balancer. With the other proxies, the balancer dials the backend.
        let listening = if kind.is_scrimp() { site.near } else { site.far };
        let mut pair = Self {
            kind: kind.clone(),
            address: site.near.inside(|| Ok(free_address()))?,
            inner: SocketAddr::new(listening.address, listening.inside(|| Ok(free_address()))?.port()),
            site,
            directory: tempfile::tempdir_in(&site.setup.directory)?.keep(),
            processes: Vec::new(),
        };

        match kind {
            Kind::Scrimp { .. } => pair.scrimp()?,
            Kind::Nginx => pair.nginx()?,
            Kind::Haproxy => pair.haproxy()?,
            _ => bail!("{} has no configuration for two machines", kind.name()),
        }
        Ok(pair)
    }

    pub fn visit(&self, visit: Visit) -> anyhow::Result<Outcome> {
        let outcome = self.site.near.inside(|| visit.run(self.address, &self.site.setup.certificate));
        outcome.with_context(|| self.kind.name().to_owned())
    }

    /// Returns the processes of both machines, without the program.
    pub fn tree(&self) -> Tree {
        let mut trees: Vec<Tree> = self.processes.iter().map(Process::tree).collect();
        if let (Kind::Haproxy, Source::Files(origins)) = (&self.kind, self.site.source) {
            trees.push(origins.process.tree());
        }
        Tree::union(trees)
    }

    pub fn balancer(&self) -> Tree {
        self.processes.last().map_or_default(Process::tree)
    }

    pub fn stop_backends(&mut self) {
        self.processes.drain(..self.site.backends);
    }

    /// Returns the number of established connections between the two machines.
    pub fn connections(&self) -> anyhow::Result<usize> {
        const ESTABLISHED: &str = "01";
        let port = format!(":{:04X}", self.inner.port());
        let table = self.site.far.inside(|| Ok(fs::read_to_string("/proc/thread-self/net/tcp")?))?;

        let is_between = |line: &&str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, local, remote, ESTABLISHED, ..] => local.ends_with(&port) || remote.ends_with(&port),
            _ => false,
        };
        Ok(table.lines().filter(is_between).count())
    }

    fn wait_until_ready(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        while let Err(problem) = self.check_tunnel().and_then(|()| self.visit(Visit::Small)) {
            if began.elapsed() > START_TIMEOUT {
                let log: String = self.processes.iter().map(Process::log).collect();
                bail!("{} does not start: {problem:#}\n{log}", self.kind.name());
            }
            thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// Fails if this is a scrimp whose backends are not all ready and reached through the tunnel.
    fn check_tunnel(&self) -> anyhow::Result<()> {
        if !self.kind.is_scrimp() {
            return Ok(());
        }

        let mut stream = UnixStream::connect(self.directory.join("lb/admin.sock"))?;
        stream.write_all(b"GET /v1/apps HTTP/1.0\r\nHost: localhost\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (_, body) = response.split_once("\r\n\r\n").context("the admin socket sends no response")?;

        let view: serde_json::Value = serde_json::from_str(body)?;
        let backends = view["apps"][0]["backends"].as_array().into_iter().flatten();
        let tunnelled = backends.filter(|backend| backend["via"] == "tunnel" && backend["state"] == "ready");
        ensure!(tunnelled.count() == self.site.backends, "not all backends are ready behind the tunnel: {body}");
        Ok(())
    }

    fn scrimp(&mut self) -> anyhow::Result<()> {
        let key = self.directory.join("cluster.key");
        fs::write(&key, scrimp_config::keygen())?;
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;

        let (chain, certificate_key) = self.certificate();
        let balancer = format!(
            "lb = {{ bind = ['127.0.0.1'], workers = 1, direct = [], \
             certificate = [{{ chain = '{chain}', key = '{certificate_key}' }}] }}"
        );
        let source = match self.site.source {
            Source::Program(address) => format!("port = {}", address.port()),
            Source::Files(origins) => format!("port = 'auto'\nfiles = '{}'", origins.directory.display()),
        };
        let backend =
            format!("[[app]]\nname = 'web'\naddress = '127.0.0.1'\nlisten = {}\n{source}", self.address.port());

        // Start the balancer first, so that the backends need no second attempt to join.
        let shared = format!("--key {} --admin unix:$DIR/admin.sock --config $DIR/config", key.display());
        let balancer = self.run("lb", &balancer, &format!("lb --name lb --bind {} {shared}", self.inner))?;
        for number in 0..self.site.backends {
            let name = format!("web-{number}");
            let addresses = format!("--bind {}:0 --seed {}", self.site.far.address, self.inner);
            let process = self.run(&name, &backend, &format!("backend --name {name} {addresses} {shared}"))?;
            self.processes.push(process);
        }
        self.processes.push(balancer);
        Ok(())
    }

    /// Starts two nginx with `keepalive 256` and default timeouts. Their buffers are those of the other rows.
    fn nginx(&mut self) -> anyhow::Result<()> {
        let (chain, key) = self.certificate();
        let (upstream, location) = match self.site.source {
            Source::Program(address) => (address, "proxy_pass http://next;".to_owned()),
            Source::Files(origins) => (origins.addresses[0], format!("root {};", origins.directory.display())),
        };
        let to_backend = format!(
            "proxy_pass https://next;
            proxy_ssl_protocols TLSv1.3; proxy_ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;
            proxy_ssl_verify on; proxy_ssl_trusted_certificate {chain}; proxy_ssl_name {HOST};"
        );
        let machines = [
            ("web", format!("{} ssl", self.inner), upstream, location),
            ("lb", format!("{} ssl http2", self.address), self.inner, to_backend),
        ];

        for (name, listen, upstream, location) in machines {
            let config = format!(
                "{head}
                http {{
                    {paths}
                    access_log off;
                    keepalive_requests 1000000000;
                    ssl_certificate {chain}; ssl_certificate_key {key}; ssl_protocols TLSv1.3;
                    proxy_buffer_size 32k; proxy_buffers 8 32k; proxy_max_temp_file_size 0; http2_chunk_size 16k;
                    proxy_http_version 1.1;
                    proxy_set_header Connection '';
                    proxy_set_header Host $host;
                    proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
                    upstream next {{ server {upstream}; keepalive 256; keepalive_requests 1000000000; }}
                    server {{ listen {listen} backlog=4096; location / {{ {location} }} }}
                }}",
                head = nginx_head(&self.directory.join(name), 1),
                paths = nginx_paths(&self.directory.join(name)),
            );
            self.processes.push(self.run(name, &config, "-e stderr -p $DIR -c $DIR/config")?);
        }
        Ok(())
    }

    /// Starts two HAProxy with HTTP/2 between them. They are tuned to keep that connection, with a window of 4 MB.
    fn haproxy(&mut self) -> anyhow::Result<()> {
        let (chain, key) = self.certificate();
        let both = self.directory.join("both.pem");
        fs::write(&both, fs::read_to_string(&chain)? + &fs::read_to_string(key)?)?;

        let program = match self.site.source {
            Source::Program(address) => address,
            Source::Files(origins) => origins.addresses[0],
        };
        let to_backend = format!("{} ssl ca-file {chain} alpn h2 ciphersuites TLS_AES_128_GCM_SHA256", self.inner);

        for (name, listen, server) in [("web", self.inner, program.to_string()), ("lb", self.address, to_backend)] {
            let config = format!(
                "global
                    nbthread 1
                    maxconn 2000
                    tune.h2.initial-window-size 4194304
                listen web
                    mode http
                    option forwardfor
                    http-reuse always
                    timeout connect 5s
                    timeout client 1h
                    timeout server 1h
                    bind {listen} ssl crt {both} alpn h2
                    server next {server} pool-purge-delay 1h\n",
                both = both.display()
            );
            self.processes.push(self.run(name, &config, "-db -f $DIR/config")?);
        }
        Ok(())
    }

    /// Starts the balancer, whose name is `lb`, or a backend. In `arguments`, `$DIR` stands for the directory of this
    /// process, where the file `config` is.
    fn run(&self, name: &str, config: &str, arguments: &str) -> anyhow::Result<Process> {
        let directory = self.directory.join(name);
        fs::create_dir(&directory)?;
        fs::write(directory.join("config"), config)?;
        let arguments: Vec<String> =
            arguments.split(' ').map(|word| word.replace("$DIR", &directory.to_string_lossy())).collect();

        let Site { near, far, setup, .. } = self.site;
        let (host, core) = if name == "lb" { (near, setup.cores.proxy) } else { (far, setup.cores.second) };
        host.inside(|| Process::start(&self.kind.program()?, &arguments, &[core], &directory.join("log")))
    }

    /// Returns the paths of the certificate and of its key.
    fn certificate(&self) -> (String, String) {
        let directory = self.site.setup.directory.display();
        (format!("{directory}/bench.crt"), format!("{directory}/bench.key"))
    }
}
