//! Configurations of other proxies with three backends.
//!
//! Each configuration uses what the proxy offers against failing backends: health checks each second, and attempts at
//! other backends. All of them wait 5 s for a response, and 1 s for a connection.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;

use crate::programs::find;

/// A proxy, which is killed on drop.
pub struct Rival(Child);

impl Drop for Rival {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a proxy in the foreground. Its files are in `directory`.
pub fn start(name: &str, directory: &Path, listen: SocketAddr, backends: &[u16]) -> anyhow::Result<Rival> {
    let write = |file: &str, text: String| {
        let path = directory.join(file);
        fs::write(&path, text).map(|()| path.display().to_string())
    };
    let home = directory.display().to_string();
    let arguments = match name {
        "nginx" => {
            vec!["-p".to_owned(), home.clone(), "-c".to_owned(), write("nginx.conf", nginx(&home, listen, backends))?]
        }
        "haproxy" => vec!["-db".to_owned(), "-f".to_owned(), write("haproxy.cfg", haproxy(listen, backends))?],
        "caddy" => ["run", "--adapter", "caddyfile", "--config", &write("Caddyfile", caddy(&home, listen, backends))?]
            .map(str::to_owned)
            .to_vec(),
        "traefik" => {
            let routes = write("routes.toml", traefik_routes(backends))?;
            vec!["--configFile".to_owned(), write("traefik.toml", traefik(listen, &routes))?]
        }
        "envoy" => {
            ["--disable-hot-restart", "--log-level", "error", "-c", &write("envoy.yaml", envoy(listen, backends))?]
                .map(str::to_owned)
                .to_vec()
        }
        _ => anyhow::bail!("no configuration for {name}"),
    };
    let log = fs::File::create(directory.join("log"))?;
    // setpriv makes the kernel kill the proxy when this process exits.
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(find(name).map_err(anyhow::Error::msg)?).args(arguments);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(Rival(command.spawn().context("setpriv")?))
}

fn each(backends: &[u16], line: impl Fn(&u16) -> String) -> String {
    backends.iter().map(line).collect()
}

fn nginx(home: &str, listen: SocketAddr, backends: &[u16]) -> String {
    let user = if rustix::process::geteuid().is_root() { "user root;" } else { "" };
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let paths = paths.map(|path| format!("{path}_temp_path {home}/{path};\n")).concat();
    let servers = each(backends, |port| format!("server 127.0.0.1:{port} max_fails=1 fail_timeout=1s;\n"));
    format!(
        "{user}
daemon off;
worker_processes 1;
pid {home}/pid;
error_log stderr crit;
events {{ worker_connections 4096; }}
http {{
    access_log off;
    {paths}
    upstream web {{ {servers} keepalive 32; }}
    server {{
        listen {listen};
        location / {{
            proxy_pass http://web;
            proxy_http_version 1.1;
            proxy_set_header Connection '';
            proxy_connect_timeout 1s;
            proxy_read_timeout 5s;
        }}
    }}
}}
"
    )
}

fn haproxy(listen: SocketAddr, backends: &[u16]) -> String {
    let servers = each(backends, |port| format!("    server s{port} 127.0.0.1:{port}\n"));
    format!(
        "global
    maxconn 4096
listen web
    mode http
    bind {listen}
    balance roundrobin
    timeout client 60s
    timeout connect 1s
    timeout server 5s
    timeout queue 5s
    timeout check 1s
    retries 5
    option redispatch 1
    retry-on all-retryable-errors
    http-request disable-l7-retry unless {{ method GET }}
    option httpchk GET /up
    default-server check inter 1s fall 2 rise 1
{servers}"
    )
}

fn caddy(home: &str, listen: SocketAddr, backends: &[u16]) -> String {
    let servers = each(backends, |port| format!(" 127.0.0.1:{port}"));
    format!(
        "{{
    admin off
    auto_https off
    storage file_system {home}
    log {{
        level ERROR
    }}
}}
http://:{port} {{
    bind {ip}
    reverse_proxy{servers} {{
        lb_policy round_robin
        lb_try_duration 5s
        lb_try_interval 100ms
        fail_duration 1s
        health_uri /up
        health_interval 1s
        health_timeout 1s
        transport http {{
            dial_timeout 1s
            response_header_timeout 5s
        }}
    }}
}}
",
        port = listen.port(),
        ip = listen.ip(),
    )
}

fn traefik(listen: SocketAddr, routes: &str) -> String {
    format!(
        "[global]
checkNewVersion = false
sendAnonymousUsage = false
[log]
level = \"ERROR\"
[entryPoints.web]
address = \"{listen}\"
[providers.file]
filename = \"{routes}\"
"
    )
}

fn traefik_routes(backends: &[u16]) -> String {
    let servers = each(backends, |port| {
        format!("[[http.services.web.loadBalancer.servers]]\nurl = \"http://127.0.0.1:{port}\"\n")
    });
    format!(
        "[http.routers.web]
rule = \"PathPrefix(`/`)\"
service = \"web\"
middlewares = [\"retry\"]
[http.middlewares.retry.retry]
attempts = 6
initialInterval = \"100ms\"
[http.serversTransports.web.forwardingTimeouts]
dialTimeout = \"1s\"
responseHeaderTimeout = \"5s\"
[http.services.web.loadBalancer]
serversTransport = \"web\"
[http.services.web.loadBalancer.healthCheck]
path = \"/up\"
interval = \"1s\"
timeout = \"1s\"
{servers}"
    )
}

fn envoy(listen: SocketAddr, backends: &[u16]) -> String {
    let address = |address: SocketAddr| {
        format!("{{ socket_address: {{ address: {}, port_value: {} }} }}", address.ip(), address.port())
    };
    let endpoints = each(backends, |port| {
        format!("        - endpoint: {{ address: {} }}\n", address(SocketAddr::from(([127, 0, 0, 1], *port))))
    });
    let extension = "type.googleapis.com/envoy.extensions.filters";
    let retry = |on: &str| {
        format!(
            "{{ cluster: web, timeout: 20s, retry_policy: {{ retry_on: \"{on}\", num_retries: 5, per_try_timeout: 5s, \
             retry_back_off: {{ base_interval: 0.1s, max_interval: 1s }}, host_selection_retry_max_attempts: 5, \
             retry_host_predicate: [{{ name: envoy.retry_host_predicates.previous_hosts, typed_config: {{ \"@type\": \
             type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate }} }}] }} }}"
        )
    };
    format!(
        "static_resources:
  listeners:
  - name: web
    address: {listen}
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          \"@type\": {extension}.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: web
          route_config:
            virtual_hosts:
            - name: web
              domains: [\"*\"]
              routes:
              - match: {{ prefix: /, headers: [{{ name: \":method\", string_match: {{ exact: GET }} }}] }}
                route: {get}
              - match: {{ prefix: / }}
                route: {post}
          http_filters:
          - name: envoy.filters.http.router
            typed_config: {{ \"@type\": {extension}.http.router.v3.Router }}
  clusters:
  - name: web
    type: STATIC
    connect_timeout: 1s
    lb_policy: ROUND_ROBIN
    circuit_breakers: {{ thresholds: [{{ max_retries: 1000 }}] }}
    health_checks:
    - {{ timeout: 1s, interval: 1s, unhealthy_threshold: 2, healthy_threshold: 1, http_health_check: {{ path: /up }} }}
    load_assignment:
      cluster_name: web
      endpoints:
      - lb_endpoints:
{endpoints}",
        listen = address(listen),
        get = retry("connect-failure,refused-stream,reset,gateway-error"),
        post = retry("connect-failure,refused-stream"),
    )
}
