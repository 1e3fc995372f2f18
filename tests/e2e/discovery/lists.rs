//! Backends that run no scrimp: a balancer serves those in its lists.

mod containers;
mod registries;
mod web;

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{fs, thread};

use scrimp_model::certificate::Certificate;
use support::hosts::Lab;
use support::node::{self, Cluster, DemoApp, Node, http_get};
use support::{Origin, PATIENCE, Running, eventually_within, free_port, poll_slowly, require, short_or_full, tls};

/// Starts a balancer that serves an application whose backends are in `lists`.
fn balancer(cluster: &Cluster, listen: SocketAddr, lists: &str) -> Node {
    let app =
        format!("[[app]]\nname = \"web\"\nport = {}\nlisten = {}\nbackends = {lists}\n", free_port(), listen.port());
    cluster.balancer("lb", &format!("hold = \"0s\"\n{app}"))
}

/// Returns the backend's name, which is the last word of its responses.
fn name_in(text: &str) -> String {
    text.split_whitespace().last().unwrap_or_default().to_owned()
}

/// Sends 12 requests and returns the distinct results: the names of the backends, or the status.
fn answers(listen: SocketAddr) -> BTreeSet<String> {
    let answer = |answer: std::io::Result<(u16, String)>| match answer {
        Ok((200, text)) => name_in(&text),
        Ok((status, _)) => status.to_string(),
        Err(error) => error.to_string(),
    };
    (0..12).map(|_| answer(http_get(listen, "shop.example", "/"))).collect()
}

fn await_answers(lb: &Node, listen: SocketAddr, expected: &[&str]) {
    let expected: BTreeSet<String> = expected.iter().map(|name| (*name).to_owned()).collect();
    let context = || format!("{:?}\n{}\n{}", answers(listen), lb.problems(), lb.log());
    let is_served = || (answers(listen) == expected).then_some(());
    poll_slowly(PATIENCE, &format!("{expected:?} answer"), context, is_served);
}

/// A dnsmasq process that knows all names below `x.test`.
struct Dns {
    port: u16,
    _process: Running,
}

impl Dns {
    /// Starts dnsmasq at `port` with these options, and waits until it accepts connections.
    fn start(port: u16, options: &[String]) -> Self {
        let process = require::command("dnsmasq")
            .args(["--no-daemon", "--no-resolv", "--no-hosts", "--conf-file=/dev/null", "--pid-file=", "--user=root"])
            .args(["--listen-address=127.0.0.1", "--bind-interfaces", "--local=/x.test/", "--log-facility=-"])
            .arg(format!("--port={port}"))
            .args(options)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        support::eventually("dnsmasq listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { port, _process: Running(process) }
    }

    fn list(&self, name: &str) -> String {
        format!("\"srv:{name}.x.test?server=127.0.0.1:{}\"", self.port)
    }
}

/// Returns options of dnsmasq for an SRV record and the address of its target.
fn srv(name: &str, target: &str, port: u16, priority: u16, weight: u16) -> [String; 2] {
    [
        format!("--srv-host={name}.x.test,{target}.x.test,{port},{priority},{weight}"),
        format!("--host-record={target}.x.test,127.0.0.1"),
    ]
}

/// Returns how many of nine requests each backend serves. No request may fail.
fn counts(listen: SocketAddr, names: [&str; 3]) -> [usize; 3] {
    let answer = || match http_get(listen, "x", "/").unwrap() {
        (200, text) => name_in(&text),
        (status, text) => panic!("{status}: {text}"),
    };
    let answers: Vec<String> = (0..9).map(|_| answer()).collect();
    names.map(|name| answers.iter().filter(|answer| **answer == name).count())
}

#[test]
#[ignore = "needs dnsmasq"]
fn srv_records_have_weights_and_backups() {
    let (cluster, names) = (Cluster::new(), ["b1", "b2", "b3"]);
    let ports = names.map(|_| free_port());
    let start = |at: usize| DemoApp::start(names[at], ports[at]);
    let (first, second, _third) = (start(0), start(1), start(2));
    // The example in the README of unload.
    let records = [(0, 1, 30), (1, 1, 20), (2, 10, 30)];
    let records = records.map(|(at, priority, weight)| srv("_web._tcp", names[at], ports[at], priority, weight));
    let (dns, listen) = (Dns::start(free_port(), &records.concat()), cluster.listen());
    let lb = balancer(&cluster, listen, &dns.list("_web._tcp"));
    lb.wait_ready_backends("web", 3);
    let context = || lb.log();
    let shared = || (counts(listen, names) == [5, 4, 0]).then_some(());
    eventually_within(PATIENCE, "the weights decide", context, shared);

    drop((first, second));
    let killed = Instant::now();
    let mut slowest = Duration::ZERO;
    for _ in 0..20 {
        let began = Instant::now();
        assert_eq!(counts(listen, names), [0, 0, 9]);
        slowest = slowest.max(began.elapsed());
    }
    println!(
        "the backup answers 180 requests in {} ms, 9 in at most {} ms",
        killed.elapsed().as_millis(),
        slowest.as_millis()
    );

    let _first = start(0);
    let back = Instant::now();
    let has_returned = || (counts(listen, names) == [9, 0, 0]).then_some(());
    eventually_within(PATIENCE, "the backup gets nothing more", context, has_returned);
    println!("the backup gets nothing {} ms after the first backend is back", back.elapsed().as_millis());
}

#[test]
#[ignore = "needs dnsmasq"]
fn long_srv_answer_is_read_over_tcp_and_a_target_without_address_left_out() {
    let (cluster, port) = (Cluster::new(), free_port());
    let long = |at: usize| format!("b{at}.a-domain-that-makes-the-answer-longer-than-a-packet");
    let mut records: Vec<String> =
        (0..60).flat_map(|at| srv("_many._tcp", &long(at), 1000 + at as u16, 1, 1)).collect();
    records.extend(srv("_two._tcp", "b", port, 1, 0));
    records.push("--srv-host=_two._tcp.x.test,none.x.test,80,1,0".to_owned());
    let dns = Dns::start(free_port(), &records);
    let app = |name: &str| {
        let (listen, list) = (cluster.listen().port(), dns.list(&format!("_{name}._tcp")));
        format!("[[app]]\nname = \"{name}\"\nport = 80\nlisten = {listen}\nbackends = {list}\n")
    };
    let lb = cluster.balancer("lb", &[app("many"), app("two")].concat());
    let count = |apps: &serde_json::Value, at: usize| apps["apps"][at]["backends"].as_array().map_or(0, Vec::len);
    lb.wait_json("/v1/apps", "60 backends, and one", |apps| (count(apps, 0), count(apps, 1)) == (60, 1));
    lb.wait_problem(&["two: srv:_two._tcp.x.test", "cannot resolve none.x.test"]);
}

#[test]
#[ignore = "needs dnsmasq"]
fn srv_records_are_followed_and_kept_while_the_server_is_down() {
    let (cluster, port) = (Cluster::new(), free_port());
    let (_a, records) = (DemoApp::start("a", port), srv("_web._tcp", "a", port, 1, 1));
    let (dns, listen) = (Dns::start(free_port(), &records), cluster.listen());
    let (dns_port, list) = (dns.port, dns.list("_web._tcp"));
    drop(dns);
    let mut lb = balancer(&cluster, listen, &list);
    lb.wait_problem(&["DNS server 127.0.0.1"]);
    await_answers(&lb, listen, &["503"]);
    let dns = Dns::start(dns_port, &records);
    await_answers(&lb, listen, &["a"]);
    lb.wait_no_problem();
    // An empty answer must not remove a working backend: the DNS server may have lost its records.
    drop(dns);
    let dns = Dns::start(dns_port, &[]);
    lb.wait_problem(&["the list is empty"]);
    assert_eq!(answers(listen), BTreeSet::from(["a".to_owned()]));
    drop(dns);
    lb.wait_problem(&["the last good list stays in use"]);
    let down = Duration::from_secs(short_or_full(1, 60));
    let (stopped, mut requests) = (Instant::now(), 0);
    while stopped.elapsed() < down {
        assert_eq!(answers(listen), BTreeSet::from(["a".to_owned()]));
        requests += 12;
        thread::sleep(Duration::from_millis(20));
    }
    println!("{requests} requests without a failure while the server is down");
    // A restarted balancer also serves the last good list while the DNS server is down.
    lb.kill();
    lb = balancer(&cluster, listen, &list);
    await_answers(&lb, listen, &["a"]);
    lb.wait_problem(&["the last good list stays in use"]);
    // An SRV record whose only target is the root (`.`) means that the service is not available.
    let _dns = Dns::start(dns_port, &["--srv-host=_web._tcp.x.test".to_owned()]);
    let back = Instant::now();
    await_answers(&lb, listen, &["503"]);
    println!("the next list is in use {} ms after the server is back", back.elapsed().as_millis());
}

#[test]
#[ignore = "needs dnsmasq and namespaces"]
fn srv_name_is_completed_by_the_search_domains() {
    let lab = Lab::new(&["lb", "web"], false);
    let (cluster, web) = (&lab.cluster, lab.at("web", 8000));
    let resolv_conf = cluster.path("resolv.conf");
    fs::write(&resolv_conf, "nameserver 127.0.0.1\nsearch none.x.test x.test\n").unwrap();
    let mount = require::command("mount").arg("--bind").arg(resolv_conf).arg("/etc/resolv.conf").status();
    assert!(mount.unwrap().success());
    // Put the backend on another host: a list from the system's DNS server may not point to the balancer's machine.
    let _a = lab.inside("web", || Origin::http_at(&web.to_string(), |_| Some(support::ok("a"))));
    let records =
        srv("_web._tcp", "a", web.port(), 1, 1).map(|record| record.replace("127.0.0.1", &web.ip().to_string()));
    lab.inside("lb", || {
        let (_dns, listen) = (Dns::start(53, &records), cluster.listen());
        await_answers(&balancer(cluster, listen, "\"srv:_web._tcp\""), listen, &["a"]);
    });
}

/// Starts nginx, which serves the files in a directory at `port` with TLS.
fn serve_files(directory: &Path, port: u16, certificate: &Certificate) -> Running {
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|part| format!("{part}_temp_path {}/{part};", directory.display())).concat();
    let Certificate { chain, key } = certificate;
    let text = format!(
        "master_process off; daemon off; pid {0}/nginx.pid; error_log stderr; events {{}}\n\
         http {{ access_log off; {temporary}\nserver {{ listen 127.0.0.1:{port} ssl; root {0};\n\
         ssl_certificate {chain:?}; ssl_certificate_key {key:?}; }} }}\n",
        directory.display()
    );
    fs::write(directory.join("nginx.conf"), text).unwrap();
    let mut command = require::command("nginx");
    command.arg("-p").arg(directory).arg("-c").arg(directory.join("nginx.conf")).args(["-e", "stderr"]);
    let nginx = command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let nginx = Running(nginx);
    support::eventually("nginx listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    nginx
}

#[test]
#[ignore = "needs nginx"]
fn list_at_a_web_address_is_followed() {
    let (mut cluster, a, b) = (Cluster::new(), Origin::http_line("a"), Origin::http_line("b"));
    let (listen, port, authority) = (cluster.listen(), free_port(), tls::Authority::new());
    let site = authority.site("site", &["localhost"]);
    cluster.env.push(("SSL_CERT_FILE".to_owned(), authority.file().display().to_string()));
    let _nginx = serve_files(authority.directory.path(), port, &site.files);
    let lb = balancer(&cluster, listen, &format!("\"https://localhost:{port}/web.json?token=secret\""));
    let problem = lb.wait_problem(&["web.json", "status 404"]);
    assert!(!problem.contains("secret"), "{problem}");
    authority.write("web.json", &format!("[\"{}\"]", a.address));
    await_answers(&lb, listen, &["a"]);
    authority.write("web.json", &format!("[{{\"targets\": [\"{}\"]}}]", b.address));
    await_answers(&lb, listen, &["b"]);
}

#[test]
#[ignore = "needs namespaces"]
fn host_name_is_resolved() {
    // The query for none.invalid must not reach a DNS server on another machine.
    require::sandbox();
    let (cluster, a) = (Cluster::new(), Origin::http_line("a"));
    let listen = cluster.listen();
    let lb = balancer(&cluster, listen, &format!("[\"localhost:{}\", \"none.invalid\"]", a.port()));
    await_answers(&lb, listen, &["a"]);
    lb.wait_problem(&["cannot resolve none.invalid"]);
}

#[test]
fn fixed_addresses_are_served_without_any_other_node() {
    let (cluster, a, b) = (Cluster::new(), Origin::http_line("a"), Origin::http_line("b"));
    let (listen, began) = (cluster.listen(), Instant::now());
    let lb = balancer(&cluster, listen, &format!("[\"{}\", \"{},weight=50\"]", a.address, b.address));
    await_answers(&lb, listen, &["a", "b"]);
    println!("served {} ms after the start", began.elapsed().as_millis());
    let apps = lb.json("/v1/apps");
    assert_eq!(apps["apps"][0]["backends"].as_array().map(Vec::len), Some(2), "{apps:#}");
    // No request fails while a backend stops listening. Its open connections still work.
    a.stop_listening();
    for _ in 0..100 {
        assert_eq!(http_get(listen, "x", "/").unwrap().0, 200);
    }
    lb.wait_json("/v1/apps", "a is suspected", |apps| node::ready(apps, "web") == 1);
    await_answers(&lb, listen, &["b"]);
}

#[test]
fn file_is_followed_and_an_empty_one_removes_only_what_is_dead() {
    let (cluster, a, b) = (Cluster::new(), Origin::http_line("a"), Origin::http_line("b"));
    let (listen, file) = (cluster.listen(), cluster.path("web.list"));
    let write = |text: &str| {
        // The file is replaced as a whole, as editors do.
        let next = cluster.path("next");
        fs::write(&next, text).unwrap();
        fs::rename(next, &file).unwrap();
    };
    let lb = balancer(&cluster, listen, &format!("\"file://{}\"", file.display()));
    // The file does not exist yet. The route does, so the response is 503 and not 404.
    await_answers(&lb, listen, &["503"]);
    lb.wait_problem(&["web: ", "web.list", "No such file"]);
    write(&format!("{}\n10.0.0.300\n", a.address));
    await_answers(&lb, listen, &["a"]);
    lb.wait_problem(&["web.list", "line 2", "10.0.0.300"]);
    write(&format!("{}\n{} # new\n", a.address, b.address));
    await_answers(&lb, listen, &["a", "b"]);
    lb.wait_no_problem();

    write("");
    lb.wait_problem(&["the list is empty"]);
    assert_eq!(answers(listen), BTreeSet::from(["a".to_owned(), "b".to_owned()]));
    b.stop_listening();
    lb.wait_json("/v1/apps", "b is gone", |apps| apps["apps"][0]["backends"].as_array().map(Vec::len) == Some(1));
    assert_eq!(answers(listen), BTreeSet::from(["a".to_owned()]));
    fs::remove_file(&file).unwrap();
    lb.wait_problem(&["No such file"]);
    assert_eq!(answers(listen), BTreeSet::from(["a".to_owned()]));
}

#[test]
fn standard_input_serves_after_its_end() {
    let (mut cluster, a, b) = (Cluster::new(), Origin::http_line("a"), Origin::http_line("b"));
    let (listen, pipe) = (cluster.listen(), cluster.pipe("pipe"));
    cluster.under = vec!["sh".to_owned(), "-c".to_owned(), format!("exec \"$0\" \"$@\" < {}", pipe.display())];
    let text = format!("{}\n{}\n", a.address, b.address);
    let writer = thread::spawn(move || fs::write(pipe, text).unwrap());
    // `Cluster` gives each node an empty input, which the shell replaces.
    let app = format!("web:{},listen={},backend=-", free_port(), listen.port());
    let lb = cluster.start("lb", "lb", &format!("[lb]\nbind = [\"{}\"]\n", cluster.ip), &["--app", &app]);
    writer.join().unwrap();
    await_answers(&lb, listen, &["a", "b"]);
    thread::sleep(Duration::from_millis(300));
    assert_eq!(answers(listen).len(), 2);
}

#[test]
fn command_is_followed() {
    let (cluster, a, b) = (Cluster::new(), Origin::http_line("a"), Origin::http_line("b"));
    let (listen, script, go) = (cluster.listen(), cluster.path("list.sh"), cluster.path("go"));
    let first = format!("echo {}; echo; while [ ! -e {1} ]; do sleep 0.05; done", a.address, go.display());
    let text = format!("[ -e {} ] || {{ {first}; }}\necho {}\necho\nexit 3\n", go.display(), b.address);
    fs::write(&script, text).unwrap();
    let lb = balancer(&cluster, listen, &format!("\"exec:sh {}\"", script.display()));
    await_answers(&lb, listen, &["a"]);
    fs::write(&go, "").unwrap();
    await_answers(&lb, listen, &["b"]);
    // The program fails. Its last list stays in use.
    lb.wait_problem(&["exec:sh", "the program failed"]);
    assert_eq!(answers(listen), BTreeSet::from(["b".to_owned()]));
}

#[test]
fn command_takes_quoted_arguments() {
    let (cluster, a) = (Cluster::new(), Origin::http_line("a"));
    let listen = cluster.listen();
    let lb = balancer(&cluster, listen, &format!("\"exec:sh -c 'echo {}; echo'\"", a.address));
    await_answers(&lb, listen, &["a"]);
}

#[test]
fn check_accepts_lists_of_a_balancer() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("config.toml");
    let check = |port: &str| {
        let app = format!("[[app]]\nname = \"web\"\nport = {port}\nbackends = \"10.0.0.5\"\n");
        fs::write(&file, format!("[node]\nbind = \"127.0.0.1:0\"\n{app}")).unwrap();
        let output = node::scrimp().args(["check", "--config"]).arg(&file).output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (status, text) = check("8080");
    assert!(status == Some(0) && text.contains("valid for a balancer") && !text.contains("ignores"), "{text}");
    // The program is on another machine, so nothing can choose a port for it.
    let (status, text) = check("\"auto\"");
    assert!(status == Some(78) && text.contains("write the port"), "{text}");
}
