//! Forward authentication with the real oauth2-proxy, and its cost compared with nginx's `auth_request`.

use std::fs;
use std::net::TcpStream;
use std::process::{Command, Stdio};

use serde_json::Value;
use support::hosts::Lab;
use support::node::{Cluster, http_get};
use support::{Origin, Running, eventually, free_port, ok, promise, repository, require};

const GUIDE: &str = include_str!("../../../deploy/docs/guides/single-sign-on.md");

/// Returns the guide's block that begins with this comment.
fn block(comment: &str) -> &'static str {
    GUIDE
        .split("```")
        .find_map(|block| Some(block.split_once('\n')?.1).filter(|text| text.starts_with(comment)))
        .unwrap()
}

/// Returns the guide's `[[app]]` with this name, without the `[[program]]` above it: the test starts the programs itself.
fn application(name: &str) -> &'static str {
    let start = GUIDE.find(&format!("[[app]]\nname = \"{name}\"")).unwrap();
    GUIDE[start..].split("```").next().unwrap()
}

#[test]
#[ignore = "interop: needs oauth2-proxy, namespaces and Chromium"]
fn login_of_the_guide_works_in_chromium_at_both_balancers() {
    let mut lab = Lab::public(&["lb-1", "lb-2", "router", "wiki", "visitor"]);
    lab.add_home("router", "sso", 20);
    let provider = lab.at("visitor", 9000);
    let mut mock = require::command("node");
    mock.arg(require::tool("oidc/node_modules/.bin/oauth2-mock-server")).args([
        "-a",
        &provider.ip().to_string(),
        "-p",
        "9000",
    ]);
    let _provider = lab.inside("visitor", || Running(mock.stdout(Stdio::null()).spawn().unwrap()));
    eventually("the provider listens", || lab.inside("sso", || TcpStream::connect(provider).is_ok()));
    // Replace the provider, as a reader of the guide does. Also adapt to this cluster, which has no
    // certificates.
    let settings = block("# oauth2-proxy.cfg")
        .replace("https://accounts.google.com", &format!("http://{provider}"))
        .replace("https://", "http://")
        .replace(
            "email_domains = [\"example.com\"]",
            "email_domains = [\"*\"]\noidc_email_claim = \"sub\"\ncookie_secure = false",
        );
    fs::write(lab.cluster.path("oauth2-proxy.cfg"), settings).unwrap();
    let mut server = Command::new(require::tool("oauth2-proxy/bin/oauth2-proxy"));
    server.arg("--config").arg(lab.cluster.path("oauth2-proxy.cfg"));
    server.env("OAUTH2_PROXY_CLIENT_SECRET", "secret").env("OAUTH2_PROXY_COOKIE_SECRET", "s".repeat(32));
    let _server = lab.inside("sso", || Running(server.spawn().unwrap()));
    let _wiki = lab.inside("wiki", || {
        Origin::http_at("127.0.0.1:8080", |request| {
            let seen = ["x-auth-request-email", "authorization"].map(|name| request.field(name).unwrap_or("-"));
            Some(ok(&format!("wiki for {}", seen.join(", "))))
        })
    });
    for host in ["lb-1", "lb-2"] {
        lab.start_with(host, "lb", "[lb.acme]\nmode = 'off'", &[]);
    }
    for (host, domain) in [("wiki", "wiki.example.com"), ("sso", "auth.example.com")] {
        let key = lab.cluster.invited_key(host, &[domain]);
        lab.start_with(host, "backend", application(host), &["--key", &key]);
        ["lb-1", "lb-2"].iter().for_each(|lb| lab.node(lb).wait_ready_backends(host, 1));
    }

    let url = "http://wiki.example.com/page?a=1";
    let mut browser = require::command("node");
    browser.arg(repository("tests/tools/login.mjs")).args([url, &lab.address("lb-2").to_string()]);
    browser.env("CHROMIUM", require::program("chromium")).env("TOOLS", require::tool("browser"));
    let output =
        lab.inside("visitor", || browser.env("FIRST_ADDRESS", lab.address("lb-1").to_string()).output().unwrap());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let steps: Value = serde_json::from_slice(&output.stdout).unwrap();
    let hosts = ["wiki.example.com", &provider.ip().to_string(), "auth.example.com", "wiki.example.com"];
    assert_eq!((&steps[0]["hosts"], &steps[0]["url"]), (&hosts.into(), &url.into()), "{steps}");
    assert_eq!(steps[0]["text"], "wiki for johndoe, -");
    assert_eq!(steps[1]["text"], "wiki for johndoe, token 7");
    assert_eq!((&steps[2]["hosts"], &steps[2]["text"]), (&["wiki.example.com"].into(), &steps[0]["text"]), "{steps}");

    let get = |path: &str| lab.inside("visitor", || http_get(lab.at("lb-2", 80), "wiki.example.com", path).unwrap());
    assert_eq!((get("/page").0, get("/webhook")), (302, (200, "wiki for -, -".to_owned())));
}

#[test]
#[ignore = "benchmark: needs nginx and h2load"]
fn auth_costs_no_more_than_auth_request_of_nginx() {
    const REQUESTS: &str = "40000";
    let cluster = Cluster::new();
    let (at, [app, login, theirs]) = (cluster.listen(), [0; 3].map(|_| free_port()));
    let nginx = |name: &str, http: &str| {
        let paths =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|one| format!("{one}_temp_path {one};")).concat();
        let main = format!("daemon off; master_process off; user root; pid {name}.pid; events {{}}");
        fs::write(
            cluster.path(name),
            format!("{main} http {{ access_log off; keepalive_requests 1000000; {paths} {http} }}"),
        )
        .unwrap();
        let mut command = require::command("nginx");
        Running(
            command
                .args(["-e", "stderr", "-c"])
                .arg(cluster.path(name))
                .arg("-p")
                .arg(cluster.path(""))
                .spawn()
                .unwrap(),
        )
    };
    let _backends = nginx(
        "backends",
        &format!(
            "server {{ listen 127.0.0.1:{app}; return 200 hello; }}
             server {{ listen 127.0.0.1:{login}; add_header Remote-User ann; return 204; }}"
        ),
    );
    // nginx sends the same headers as scrimp, and keeps its connections.
    let usual = "proxy_http_version 1.1; proxy_set_header Connection ''; proxy_set_header X-Forwarded-For $remote_addr;
        proxy_set_header X-Real-IP $remote_addr; proxy_set_header X-Forwarded-Proto $scheme;
        proxy_set_header X-Forwarded-Host $host; proxy_set_header X-Request-Id $request_id;";
    let peer = nginx(
        "peer",
        &format!(
            "upstream app {{ server 127.0.0.1:{app}; keepalive 64; keepalive_requests 1000000; }}
             upstream login {{ server 127.0.0.1:{login}; keepalive 64; keepalive_requests 1000000; }}
             server {{ listen 127.0.0.1:{theirs};
             location / {{ auth_request /check; auth_request_set $user $upstream_http_remote_user; {usual}
                 proxy_set_header Host $host; proxy_set_header Remote-User $user; proxy_pass http://app; }}
             location = /check {{ internal; proxy_pass_request_body off; {usual} proxy_set_header X-Forwarded-Uri $request_uri;
                 proxy_set_header X-Forwarded-Method $request_method; proxy_pass http://login; }} }}"
        ),
    );
    let listed = |name: &str, port: u16, keys: &str| {
        format!("[[app]]\nname = '{name}'\nport = {port}\nlisten = {}\nbackends = ['127.0.0.1']\n{keys}\n", at.port())
    };
    let apps = listed("web", app, "auth = 'auth.example'")
        + &listed("sso", login, "domains = ['auth.example']\nauth-path = '/'");
    let lb = cluster.balancer("lb", &format!("workers = 1\n{apps}"));
    ["web", "sso"].iter().for_each(|name| lb.wait_ready_backends(name, 1));
    eventually("nginx listens", || TcpStream::connect(("127.0.0.1", theirs)).is_ok());
    let cost = |address: String, process: u32| {
        let used = || -> f64 {
            let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap();
            let text = |thread: fs::DirEntry| {
                fs::read_to_string(thread.path().join("schedstat")).unwrap_or_else(|_| "0".to_owned())
            };
            threads.flatten().map(|thread| text(thread).split(' ').next().unwrap().parse::<f64>().unwrap()).sum()
        };
        let (before, url) = (used(), format!("http://{address}/"));
        let output = require::command("h2load").args(["--h1", "-c", "16", "-n", REQUESTS, &url]).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(&format!("status codes: {REQUESTS} 2xx")), "{text}");
        used() - before
    };
    let mut ratios =
        [0; 7].map(|_| cost(at.to_string(), lb.child.id()) / cost(format!("127.0.0.1:{theirs}"), peer.0.id()));
    ratios.sort_by(f64::total_cmp);
    println!("{ratios:.2?}");
    promise::at_most("CPU time of a request with auth", ratios[3], 1.0, "× nginx");
}
