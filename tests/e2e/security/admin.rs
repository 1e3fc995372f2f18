//! The admin API, invitations, and secrets in messages.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use scrimp_gossip::{Applicant, Invitation, InvitationKind};
use support::node::{Cluster, Node, run, scrimp};
use support::{Origin, closed_address, eventually};

/// All paths that change something.
const CHANGES: [&str; 6] =
    ["/v1/invite", "/v1/drain", "/v1/undrain", "/v1/restart", "/v1/reload", "/v1/invitations/revoke?id=all"];

/// Sends a request without a body. `line` is its method and path. Returns the status and the whole response.
fn exchange(mut stream: impl Read + Write, line: &str, headers: &str) -> (u16, String) {
    let request = format!("{line} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    (response[9..12].parse().unwrap(), response)
}

/// Runs a command for a node, and returns whether it succeeded and its output.
fn command(node: &Node, words: &str) -> (bool, String) {
    let admin = format!("unix:{}", node.socket.display());
    let (status, text) = run(&words.split(' ').chain(["--admin", &admin]).collect::<Vec<_>>());
    (status.success(), text)
}

fn write_secret(cluster: &Cluster, name: &str, text: &str) -> PathBuf {
    let path = cluster.path(name);
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    path
}

// === invitations ===

fn invite(lb: &Node) -> Invitation {
    let (_, text) = command(lb, "invite");
    text.split_whitespace().find_map(|word| word.parse().ok()).unwrap_or_else(|| panic!("{text}"))
}

/// Uses an invitation as `scrimp join` does, and returns whether that yields a key.
fn gives_a_key(invitation: &Invitation) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let InvitationKind::Once { addresses, .. } = invitation.kind() else { panic!("{invitation:?}") };
    runtime.block_on(scrimp_gossip::redeem(invitation, &Applicant::Backend("web".parse().unwrap()), addresses)).is_ok()
}

#[test]
fn adding_or_removing_a_key_revokes_invitations() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    lb.wait_ready();
    let (old, new) = (fs::read_to_string(&cluster.key).unwrap(), support::keygen());
    let (old, new) = (old.trim(), new.trim());
    for (step, keys, survives) in [
        ("reload", old.to_owned(), true),
        ("add", format!("{old}\n{new}"), false),
        ("promote", format!("{new}\n{old}"), true),
        ("revoke", new.to_owned(), false),
        ("replace", old.to_owned(), false),
    ] {
        let invitation = invite(&lb);
        fs::write(&cluster.key, keys).unwrap();
        assert!(command(&lb, "reload").0, "{step}");
        assert_eq!(gives_a_key(&invitation), survives, "{step}");
    }
    assert!(gives_a_key(&invite(&lb)));
}

#[test]
fn invitations_are_logged_listed_and_revoked() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "");
    lb.wait_ready();
    let all = [(); 4].map(|()| invite(&lb));
    let [used, revoked, pasted, last] = &all;
    assert!(gives_a_key(used));
    for line in [format!("invitation {} was created", last.id()), format!("has used invitation {}", used.id())] {
        assert!(lb.log().contains(&line), "{line}");
    }
    assert_eq!(command(&lb, &format!("invite --revoke {}", revoked.id())), (true, "revoked 1 invitation\n".into()));
    assert!(command(&lb, &format!("invite --revoke {pasted}")).0);
    assert!(!command(&lb, &format!("invite --revoke {}", used.id())).0);
    let (_, list) = command(&lb, "invite --list");
    assert!(list.starts_with(&last.id()) && list.lines().count() == 1, "{list}");
    assert!(command(&lb, "invite --revoke all").0);
    assert!(!all.iter().any(gives_a_key));
    assert!(lb.log().contains(&format!("invitation {} was revoked", last.id())) && !lb.log().contains("scrimp1-"));
}

// === the token ===

#[test]
fn token_holds_on_a_loopback_address() {
    let (cluster, origin, tcp) = (Cluster::new(), Origin::named("shop"), closed_address());
    write_secret(&cluster, "token", "open-sesame\n");
    let (unix, app) = (format!("unix:{}", cluster.path("a.sock").display()), format!("web:{}", origin.port()));
    let arguments = ["--admin", &tcp.to_string(), "--admin", &unix, "--app", &app];
    let backend = cluster.start("backend", "a", "[admin]\ntoken = 'token'", &arguments);
    backend.wait_ready();
    let status = |line: &str, headers| exchange(TcpStream::connect(tcp).unwrap(), line, headers).0;
    for path in CHANGES {
        for headers in ["", "authorization: Bearer \r\n", "authorization: Bearer open\r\n"] {
            assert_eq!(status(&format!("POST {path}"), headers), 401, "{path} {headers}");
        }
    }
    let from_a_page = "authorization: Bearer open-sesame\r\norigin: http://evil.example\r\n";
    assert_eq!(status("POST /v1/reload", from_a_page), 403);
    for path in ["/healthz", "/readyz", "/metrics", "/v1/status"] {
        assert_eq!(status(&format!("GET {path}"), ""), 200, "{path}");
    }
    for name in ["drain", "undrain", "reload", "healthcheck"] {
        let (status, text) = run(&[name, "--config", backend.config.to_str().unwrap(), "--admin", &tcp.to_string()]);
        assert!(status.success(), "{name}: {text}");
    }
}

#[test]
fn empty_token_is_refused() {
    let cluster = Cluster::new();
    for text in ["", " \nsecond line"] {
        write_secret(&cluster, "token", text);
        let config = write_secret(&cluster, "lb.toml", "[lb]\n[admin]\ntoken = 'token'");
        let (status, said) = run(&["check", "--bind", "127.0.0.1:0", "--config", config.to_str().unwrap()]);
        assert!(status.code() == Some(78) && said.contains("admin.token: the first line of"), "{said}");
    }
}

// === the socket for the status page ===

/// Returns the socket that `scrimp ui` recommends for a tunnel.
fn recommended_socket(node: &Node) -> PathBuf {
    let mut ui = scrimp();
    ui.args(["ui", "--admin", &format!("unix:{}", node.socket.display())]);
    let output = ui.env_remove("DISPLAY").env_remove("WAYLAND_DISPLAY").env_remove("BROWSER").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.split_whitespace().find_map(|word| word.strip_prefix("9377:")).unwrap_or_else(|| panic!("{text}")).into()
}

#[test]
fn socket_for_a_tunnel_only_reads() {
    let cluster = Cluster::new();
    for node in [cluster.balancer("lb", ""), cluster.backend("a", &["web:1"])] {
        let socket = recommended_socket(node.wait_ready());
        let status = |line: &str| exchange(UnixStream::connect(&socket).unwrap(), line, "").0;
        for path in CHANGES {
            assert_eq!(status(&format!("POST {path}")), 403, "{path}");
        }
        assert_eq!(status("GET /v1/invitations"), 403);
        assert_eq!([status("GET /"), status("GET /v1/overview"), status("GET /v1/events")], [200; 3]);
        assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o007, 0);
    }
}

// === secrets in URLs ===

/// The marker in each user name, password and query of the test's URLs. No output may contain it.
const SECRET: &str = "hush";

#[test]
fn refused_urls_are_shown_without_secrets() {
    let cluster = Cluster::new();
    let urls = [
        "https://hush:hush@x:y/?hush",
        "rediss://:hush@x/web",
        "htps://hush:a/hush@x/",
        "https:/hush:hush@x/",
        "hush:hush@x:7377",
        "file://hush:hush@x/",
        "srv:hush:hush@x",
        "docker://hush:hush@x",
        "s3://id:hush?hush@x/",
        "s3:x?secret=hush",
        "consul://x/web?hush",
        "ftp://me:1,hush,hush@x/",
    ];
    let each = |line: &dyn Fn(&str) -> String| urls.map(line).concat();
    let mut configs = vec![
        each(&|url| format!("[[app]]\nname = 'web'\nport = 1\nbackends = '{url}'\n")),
        each(&|url| format!("[[app]]\nname = '{url}'\nport = '{url}'\ndomains = ['{url}']\nhealth = '{url}'\n")),
        format!("[cluster]\nseeds = [{0}]\n[admin]\nlisten = [{0}]", each(&|url| format!("'{url}',"))),
    ];
    let single =
        |url| format!("[node]\nadvertise = '{url}'\nnotices-endpoint = '{url}'\n[lb.acme]\nauthority = '{url}'");
    configs.extend([urls[0], urls[1]].map(single));
    let mut commands: Vec<Vec<String>> = Vec::new();
    for (number, config) in configs.iter().enumerate() {
        let file = write_secret(&cluster, &format!("{number}.toml"), config);
        commands.push(vec!["check".to_owned(), format!("--config={}", file.display())]);
    }
    let apps = urls.into_iter().flat_map(|url| [format!("--app=web:0,backend={url}"), format!("--app={url}")]);
    let lb = cluster.balancer("lb", "");
    for start in
        [["lb".to_owned(), "--bind=127.0.0.1:0".to_owned()], ["join".to_owned(), invite(lb.wait_ready()).to_string()]]
    {
        commands.push(start.into_iter().chain(apps.clone()).collect());
    }
    commands.push(vec!["lb".to_owned(), urls[0].to_owned()]);
    let outcomes =
        commands.iter().map(|words| run(words)).inspect(|(status, text)| assert!(!status.success(), "{text}"));
    let said: String = outcomes.map(|(_, text)| text).collect();
    let leaks: Vec<&str> = said.lines().filter(|line| line.contains(SECRET)).collect();
    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[test]
fn running_nodes_show_no_secret() {
    let (mut cluster, closed) = (Cluster::new(), closed_address());
    let failing = Origin::http(|_| Some(b"HTTP/1.1 500 Oops\r\ncontent-length: 0\r\n\r\n".to_vec()));
    let list = write_secret(&cluster, "list", "http://hush:hush@10.0.0.1/\n");
    let variables = [
        ("AWS_ENDPOINT_URL", format!("http://hush:hush@{closed}")),
        ("HTTP_PROXY", format!("http://hush:hush@{closed}")),
    ];
    cluster.env.extend(variables.map(|(name, value)| (name.to_owned(), value)));
    cluster.env.extend(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name.to_owned(), "test".to_owned())));
    let config = format!(
        "[lb]\nbind = ['{}']\n[[app]]\nname = 'listed'\nport = 1\nlisten = {}\n\
         backends = ['http://hush:hush@list.test/all?hush', 'file://{}']",
        cluster.ip,
        cluster.listen().port(),
        list.display()
    );
    let lb = cluster.start("lb", "lb", &config, &["--seed", &cluster.seed, "--seed", "s3://bucket?region=test"]);
    let app = format!("web:{},listen={},health=/up?hush", failing.port(), cluster.listen().port());
    let backend = cluster.backend("a", &[&app]);
    for subject in ["list.test/all", "10.0.0.1", "s3://bucket"] {
        lb.wait_problem(&[subject]);
    }
    backend.wait_problem(&["GET /up", "500"]);
    lb.wait_alive(&["a", "lb"]);
    let (invitation, key) = (invite(&lb).to_string(), fs::read_to_string(&cluster.key).unwrap());
    for node in [lb, backend] {
        let paths = ["/metrics", "/v1/status", "/v1/members", "/v1/apps", "/v1/overview", "/v1/events", "/v1/routing"];
        for text in paths.map(|path| node.get(path).unwrap().1).into_iter().chain([node.log()]) {
            assert!(![SECRET, &invitation, key.trim()].iter().any(|secret| text.contains(secret)), "{text}");
        }
    }
}

#[test]
fn request_log_hides_the_secrets_of_the_referer() {
    let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
    for (name, query, shown) in
        [("lb-1", false, "https://***@a.test/reset"), ("lb-2", true, "https://***@a.test/reset?t=1")]
    {
        let (listen, log) = (cluster.listen(), cluster.path(&format!("{name}.requests")));
        let config = format!(
            "[lb.request-log]\nfile = '{}'\nformat = 'combined'\nquery = {query}\n\
             [[app]]\nname = 'web'\nport = {}\nlisten = {}\nbackends = '127.0.0.1'",
            log.display(),
            origin.port(),
            listen.port()
        );
        let lb = cluster.balancer(name, &config);
        lb.wait_ready_backends("web", 1);
        exchange(TcpStream::connect(listen).unwrap(), "GET /", "referer: https://hush:hush@a.test/reset?t=1\r\n");
        let read = || fs::read_to_string(&log).unwrap_or_default();
        eventually("the request is logged", || read().ends_with('\n'));
        assert!(read().contains(&format!(" \"{shown}\" ")), "{}", read());
    }
}
