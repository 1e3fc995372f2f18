//! Tests of discovery through S3. Real `scrimp` processes find each other only through a bucket on a real S3 server.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use scrimp_seed::SeedObject;
use support::node::{Cluster, Node, ready, receive, scrimp};
use support::s3::{BUCKET, S3};
use support::tls::{Authority, TestCertificate};
use support::{Origin, distance, eventually, poll_slowly, promise, require};

/// Promised time in which five nodes that start together find each other.
const DISCOVERY_LIMIT: Duration = Duration::from_secs(2);
/// Time within which every node reads its seed store at least once. Balancers and nodes that are alone read about every
/// 15 s, and a read can take 5 s.
const NEXT_READ: Duration = Duration::from_secs(45);
/// Time within which a balancer writes its object again. After a failure it retries within a minute.
const NEXT_WRITE: Duration = Duration::from_secs(90);
/// The seeds directory of the cluster `default`, which `Cluster` uses.
const FOLDER: &str = "clusters/default/seeds/";

// ---- discovery

#[test]
#[ignore = "interop: needs SeaweedFS"]
fn five_nodes_find_each_other_in_two_seconds() {
    let (server, origin) = (S3::start(), Origin::line("hello"));
    let bucket = Bucket::of(&server);
    // SeaweedFS needs about a second for the first object in a bucket. Do that before the measurement.
    bucket.put("before", &object("before", Duration::ZERO));
    let cluster = cluster_at(&server.url("p"));
    let spec = format!("db:{}/tcp,listen={}", origin.port(), cluster.listen().port());
    let balancers = [cluster.balancer("lb-1", ""), second_balancer(&cluster)];
    let backends = ["web-1", "web-2", "web-3"].map(|name| cluster.backend(name, &[&spec]));
    let began = balancers[0].started;
    for node in balancers.iter().chain(&backends) {
        node.wait_alive(&["lb-1", "lb-2", "web-1", "web-2", "web-3"]);
    }
    for balancer in &balancers {
        balancer.wait_json("/v1/apps", "three ready backends of db", |apps| ready(apps, "db") == 3);
    }
    promise::time("two balancers and three backends find each other", began.elapsed(), DISCOVERY_LIMIT);

    let objects = ["lb-1.json", "lb-2.json"].map(|name| format!("p/{FOLDER}{name}"));
    // Poll, because a balancer can find the other one before its own write has finished.
    eventually("the bucket has the objects of both balancers, and no others", || bucket.keys("p") == objects);
    let listed = seeds(&cluster, &[]);
    for balancer in &balancers {
        let address = balancer.gossip_address().to_string();
        let line = listed.lines().find(|line| line.contains(&balancer.name)).unwrap_or_default();
        assert!(line.contains(&address) && line.contains("written "), "{address} of {}:\n{listed}", balancer.name);
    }
    for node in balancers.iter().chain(&backends).filter(|node| !node.name.ends_with('2')) {
        println!("{}: {} KiB resident memory with S3 in use (this build)", node.name, node.resident_kib());
    }
}

#[test]
#[ignore = "interop: needs SeaweedFS"]
fn killed_balancers_object_does_not_prevent_joining() {
    let (server, origin) = (S3::start(), Origin::line("hello"));
    let (cluster, bucket) = (cluster_at(&server.url("p")), Bucket::of(&server));
    let listen = cluster.listen();
    let spec = format!("db:{}/tcp,listen={}", origin.port(), listen.port());
    let (mut first, mut second) = (cluster.balancer("lb-1", ""), second_balancer(&cluster));
    first.wait_alive(&["lb-1", "lb-2"]);
    let [dead, live] = ["lb-1", "lb-2"].map(|name| format!("p/{FOLDER}{name}.json"));
    eventually("both balancers have written their objects", || bucket.keys("p") == [dead.clone(), live.clone()]);
    first.kill();

    let backend = cluster.backend("web-1", &[&spec]);
    second.wait_ready_backends("db", 1);
    assert_eq!(receive(SocketAddr::from((SECOND_IP, listen.port()))).unwrap(), "hello\n");
    assert_eq!(bucket.keys("p"), [dead.clone(), live], "the dead balancer's object is still in the bucket");
    backend.wait_json("/v1/members", "all members but web-1 and lb-2 are down", |members| {
        let all = members["members"].as_array().into_iter().flatten();
        let mut others = all.filter(|member| member["name"] != "web-1" && member["name"] != "lb-2");
        others.all(|member| member["state"] == "down")
    });

    assert!(second.end().success());
    assert_eq!(bucket.keys("p"), [dead], "a balancer that ends normally removes its own object and no other");
}

#[test]
#[ignore = "interop: needs SeaweedFS"]
fn cluster_forms_through_a_store_600_ms_away() {
    let (server, authority, origin) = (S3::start(), Authority::new(), Origin::line("hello"));
    let distant = distant_https(&server, &authority.site("store", &["127.0.0.1"]), Duration::from_millis(600));
    let mut cluster = cluster_at(&server.url("p").replace(&server.endpoint(), &format!("https://{distant}")));
    cluster.env.push(("SSL_CERT_FILE".to_owned(), authority.file().display().to_string()));

    let listen = cluster.listen();
    let balancers = [cluster.balancer("lb-1", ""), second_balancer(&cluster)];
    let _backend = cluster.backend("web-1", &[&format!("db:{}/tcp,listen={}", origin.port(), listen.port())]);
    for balancer in &balancers {
        balancer.wait_alive(&["lb-1", "lb-2", "web-1"]);
        balancer.wait_ready_backends("db", 1);
    }
    println!("the cluster has formed after {:?}", balancers[0].started.elapsed());
    assert_eq!(receive(listen).unwrap(), "hello\n");
}

/// Puts TLS and a delay in front of `server`, and returns the new address.
fn distant_https(server: &S3, certificate: &TestCertificate, round_trip: Duration) -> SocketAddr {
    let upstream = server.endpoint().replace("http://", "");
    let acceptor = tokio_rustls::TlsAcceptor::from(certificate.server());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();

    let serve = async move {
        while let Ok((client, _)) = listener.accept().await {
            let (acceptor, upstream) = (acceptor.clone(), upstream.clone());
            tokio::spawn(async move {
                // The relay does not delay the TCP handshake, after which the first bytes would arrive.
                tokio::time::sleep(round_trip * 3 / 2).await;
                let mut client = acceptor.accept(client).await?;
                tokio::io::copy_bidirectional(&mut client, &mut tokio::net::TcpStream::connect(upstream).await?).await
            });
        }
    };
    thread::spawn(move || runtime.block_on(serve));
    distance::with_round_trip(address, round_trip)
}

/// Counts the list requests in a TCP relay, so that those for every kind of object are included.
#[test]
#[ignore = "benchmark: needs SeaweedFS, and waits for 15 minutes"]
fn idle_balancers_rarely_list_their_bucket() {
    const COUNTED: Duration = Duration::from_secs(720);
    let (server, origin) = (S3::start(), Origin::named("page"));
    let address = server.endpoint().replace("http://", "");
    let listings = Arc::new(AtomicUsize::new(0));
    let (counted, upstream) = (Arc::clone(&listings), address.clone());
    let relay = Origin::start(move |mut client| {
        let mut server = TcpStream::connect(&upstream).unwrap();
        let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
        thread::spawn(move || io::copy(&mut from, &mut to).and_then(|_| to.shutdown(Shutdown::Both)));
        let mut bytes = [0; 8192];
        while let Ok(length @ 1..) = client.read(&mut bytes) {
            counted
                .fetch_add(String::from_utf8_lossy(&bytes[..length]).matches("list-type=").count(), Ordering::SeqCst);
            let _ = server.write_all(&bytes[..length]);
        }
        let _ = server.shutdown(Shutdown::Both);
    });
    let cluster = cluster_at(&server.url("p").replace(&address, &relay.address.to_string()));
    let balancers = [cluster.balancer("lb-1", ""), second_balancer(&cluster)];
    let _web = cluster.backend("web", &[&format!("web:{},listen={}", origin.port(), cluster.listen().port())]);
    balancers[0].wait_alive(&["lb-1", "lb-2", "web"]);
    thread::sleep(Duration::from_secs(180));
    assert!(listings.swap(0, Ordering::SeqCst) > 0);
    thread::sleep(COUNTED);
    let a_day = listings.load(Ordering::SeqCst) as f64 * 86_400.0 / COUNTED.as_secs_f64();
    promise::at_most("two idle balancers and a backend list their bucket", a_day, 2499.0, "times a day");

    let late = cluster.balancer_at(Cluster::new().ip, "lb-3", "", &[]);
    late.wait_alive(&["lb-1", "lb-2", "lb-3", "web"]);
    late.wait_ready_backends("web", 1);
    promise::time("a new balancer finds a settled cluster", late.started.elapsed(), Duration::from_secs(5));
}

// ---- without the S3 server

#[test]
#[ignore = "interop: needs SeaweedFS"]
fn running_cluster_survives_s3_outage() {
    let (mut server, origin) = (S3::start(), Origin::line("hello"));
    let cluster = cluster_at(&server.url("p"));
    let listen = cluster.listen();
    let spec = format!("db:{}/tcp,listen={}", origin.port(), listen.port());
    let (first, second) = (cluster.balancer("lb-1", ""), second_balancer(&cluster));
    let staying = cluster.backend("web-1", &[&spec]);
    // Give web-2 its own origin. If it shared that of web-1, which stays in use, its drain would run into the 30 s
    // timeout.
    let own_origin = Origin::line("hello");
    let mut leaving = cluster.backend("web-2", &[&format!("db:{}/tcp,listen={}", own_origin.port(), listen.port())]);
    for balancer in [&first, &second] {
        balancer.wait_alive(&["lb-1", "lb-2", "web-1", "web-2"]);
    }
    first.wait_ready_backends("db", 2);

    server.stop();
    let client = Client::start(listen);
    let status = wait_status(&first, "fails (", NEXT_READ);
    for words in [server.endpoint().as_str(), "cannot be reached", "last response 20"] {
        assert!(status.contains(words), "{words} is not in: {status}");
    }
    assert!(!status.contains("alone"), "{status}");

    // Members can still leave, and new ones can join through the address of a member.
    assert!(leaving.end().success());
    first.wait_ready_backends("db", 1);
    let by_address = ["--seed", &first.gossip_address().to_string(), "--app", &spec].map(str::to_owned);
    let _by_address = cluster.start("backend", "web-3", "", &by_address.each_ref().map(String::as_str));
    first.wait_ready_backends("db", 2);
    // A node that knows only the bucket cannot join, and its status says why.
    let newcomer = cluster.backend("web-4", &[&spec]);
    let status = wait_status(&newcomer, "this node is alone", NEXT_READ);
    for words in ["fails (", &server.endpoint(), "cannot be reached", "it has never responded"] {
        assert!(status.contains(words), "{words} is not in: {status}");
    }
    for node in [&first, &second, &staying] {
        node.wait_alive(&["lb-1", "lb-2", "web-1", "web-3"]);
        assert!(!node.log().contains("is down") && !node.log().contains("does not respond"), "{}", node.log());
    }
    eventually("four failed reads", || {
        newcomer.metric("scrimp_seed_read_failures_total").is_some_and(|count| count >= 4.0)
    });
    for node in [&first, &newcomer] {
        assert_eq!(lines_with(node, "cannot be reached"), 1, "the problem is logged only once: {}", node.log());
    }

    server.restart();
    wait_within(NEXT_READ, "the new node has joined", &newcomer, || {
        newcomer.alive() == ["lb-1", "lb-2", "web-1", "web-3", "web-4"]
    });
    first.wait_ready_backends("db", 3);
    wait_status(&first, "no problems", NEXT_WRITE);
    // Allow one more read: the second balancer may have written its seed only after the first one's last read.
    wait_status(&first, "2 seeds", NEXT_READ);
    client.stop_without_a_failure();
}

#[test]
#[ignore = "interop: needs SeaweedFS"]
fn balancer_starts_without_s3_and_registers_later() {
    let (mut server, origin) = (S3::start(), Origin::line("hello"));
    server.stop();
    let cluster = cluster_at(&server.url("p"));
    let listen = cluster.listen();
    let spec = format!("db:{}/tcp,listen={}", origin.port(), listen.port());
    let balancer = cluster.balancer("lb-1", "");
    balancer.wait_ready();
    let by_address = ["--seed", &balancer.gossip_address().to_string(), "--app", &spec].map(str::to_owned);
    let _by_address = cluster.start("backend", "web-1", "", &by_address.each_ref().map(String::as_str));
    balancer.wait_ready_backends("db", 1);
    assert_eq!(receive(listen).unwrap(), "hello\n");
    wait_status(&balancer, "cannot be reached", NEXT_READ);
    assert_eq!(balancer.get("/readyz").map(|(status, _)| status), Some(200));

    server.restart();
    let bucket = Bucket::of(&server);
    wait_within(NEXT_WRITE, "the balancer has written its object", &balancer, || {
        bucket.keys("p") == [format!("p/{FOLDER}lb-1.json")]
    });
    let other = cluster.backend("web-2", &[&spec]);
    wait_within(NEXT_READ, "a backend has joined through the bucket", &other, || {
        other.alive() == ["lb-1", "web-1", "web-2"]
    });
}

// ---- S3 refuses access

#[test]
#[ignore = "interop: needs SeaweedFS"]
fn refused_access_is_logged_once_and_fixed_without_restart() {
    let server = S3::start();
    let check = |user: &str, prefix: &str, problem: &str| {
        let bucket = Bucket::of(&server);
        let directory = tempfile::tempdir().unwrap();
        let keys = directory.path().join("keys");
        fs::copy(server.credentials(user), &keys).unwrap();
        let url = format!("s3://{BUCKET}/{prefix}?endpoint={}&credentials={}", server.endpoint(), keys.display());
        let cluster = cluster_at(&url);
        let mut balancer = cluster.balancer("lb-1", "");
        let status_text = wait_status(&balancer, problem, NEXT_READ);
        let fixes: &[&str] = match user {
            "wrong" => &[keys.to_str().unwrap(), "replace them", "SignatureDoesNotMatch"],
            _ => &["s3:PutObject and s3:DeleteObject) on arn:aws:s3:::seed/r/clusters/*", "AccessDenied"],
        };
        for words in [&url, "s3://"].iter().chain(fixes) {
            assert!(status_text.contains(words), "{words} is not in: {status_text}");
        }
        eventually("four failed reads or writes", || {
            let failures = ["read", "write"].map(|act| format!("scrimp_seed_{act}_failures_total"));
            failures.iter().filter_map(|name| balancer.metric(name)).sum::<f64>() >= 4.0
        });
        assert_eq!(lines_with(&balancer, problem), 1, "the problem is logged only once: {}", balancer.log());
        assert_eq!(lines_with(&balancer, "WARN"), 1, "this is the only warning: {}", balancer.log());
        assert_eq!(balancer.get("/readyz").map(|(status, _)| status), Some(200), "the balancer is ready all the same");

        fs::copy(server.credentials("admin"), &keys).unwrap();
        let object = format!("{prefix}/{FOLDER}lb-1.json");
        wait_within(NEXT_WRITE, "the balancer writes with the corrected credentials", &balancer, || {
            bucket.keys(prefix) == [object.clone()]
        });
        wait_within(NEXT_READ, "the status has no seed store problem", &balancer, || {
            !status(&balancer).contains("fails (")
        });
        assert!(balancer.end().success());
    };
    // Run both cases in parallel, because they mostly wait for the backoff of their balancer.
    thread::scope(|scope| {
        scope.spawn(|| check("wrong", "w", "refused the credentials in"));
        check("reader", "r", "refused to write: AccessDenied");
    });
}

// ---- traffic to other machines

#[test]
#[ignore = "interop: needs SeaweedFS and namespaces"]
fn nothing_leaves_loopback() {
    require::sandbox();
    // Nothing is behind the sandbox's interface. With this default route, its counter sees every packet for another
    // machine.
    let route = require::command("ip").args(["route", "add", "default", "via", "10.99.0.2"]).status();
    assert!(route.unwrap().success());
    let before = packets_out();
    let (server, origin) = (S3::start(), Origin::line("hello"));
    let mut cluster = cluster_at(&server.url("p"));
    cluster.env.push(("AWS_EC2_METADATA_DISABLED".to_owned(), "true".to_owned()));
    let listen = cluster.listen();
    let spec = format!("db:{}/tcp,listen={}", origin.port(), listen.port());
    let balancer = cluster.balancer("lb-1", "");
    let _backend = cluster.backend("web-1", &[&spec]);
    balancer.wait_ready_backends("db", 1);
    assert_eq!(receive(listen).unwrap(), "hello\n");
    // Without credentials, a node would query the EC2 metadata service, which is disabled above.
    cluster.seed = format!("s3://{BUCKET}/p?endpoint={}", server.endpoint());
    let without_credentials = cluster.backend("web-2", &[&spec]);
    let status = wait_status(&without_credentials, "no credentials were found", NEXT_READ);
    assert!(status.contains("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"), "{status}");
    assert!(status.contains("&credentials=/etc/scrimp/s3.credentials"), "{status}");
    assert_eq!(packets_out(), before, "a node sent packets to another machine");

    // Check that the counter works: with the metadata service enabled, a node does send packets.
    cluster.env.push(("AWS_EC2_METADATA_DISABLED".to_owned(), "false".to_owned()));
    let asking = cluster.backend("web-3", &[&spec]);
    wait_within(NEXT_READ, "a node asks the metadata service for credentials", &asking, || packets_out() > before);
}

/// Returns the number of packets sent on the sandbox's interface.
fn packets_out() -> u64 {
    let interfaces = fs::read_to_string("/proc/self/net/dev").unwrap();
    let line = interfaces.lines().find_map(|line| line.trim().strip_prefix("eth0:")).unwrap();
    line.split_whitespace().nth(9).unwrap().parse().unwrap()
}

// ---- scrimp seeds

#[test]
#[ignore = "interop: needs SeaweedFS and faketime"]
fn seeds_command_lists_bucket_and_prunes_dead_balancers() {
    support::use_debug_build();
    let server = S3::start();
    let (cluster, bucket) = (cluster_at(&server.url("p")), Bucket::of(&server));
    assert_eq!(seeds(&cluster, &[]), format!("{}: empty\n", cluster.seed));
    let mut balancer = cluster.balancer("lb-1", "");
    let live = format!("p/{FOLDER}lb-1.json");
    eventually("the running balancer has written its object", || bucket.keys("p") == [live.clone()]);
    let [slow, invalid] = ["lb-slow.json", "page.json"].map(|name| format!("p/{FOLDER}{name}"));
    let other = "p/clusters/green/seeds/lb-9.json".to_owned();
    let stored = Instant::now();
    bucket.put(&slow, &object("lb-slow", Duration::from_secs(3 * 24 * 3600 + 61)));
    bucket.put(&invalid, b"<html>no such page</html>");
    bucket.put(&other, &object("lb-9", Duration::from_secs(3600)));

    let listed = seeds(&cluster, &[]);
    let line = |node: &str| listed.lines().find(|line| line.contains(node)).unwrap_or_default().to_owned();
    assert!(
        line("lb-1").contains(&balancer.gossip_address().to_string()) && !line("lb-1").contains("dead"),
        "{listed}"
    );
    // The age counts from the time of the store, not from the wrong time in the object. S3 rounds it down to seconds.
    let is_new =
        (0..=stored.elapsed().as_secs() + 1).any(|age| line("lb-slow").contains(&format!("written {age}s ago")));
    assert!(line("lb-slow").contains("10.0.0.200:7377") && is_new, "{listed}");
    assert!(line("page.json").contains("ignored"), "{listed}");
    assert!(!listed.contains("lb-9"), "lb-9 belongs to another cluster: {listed}");

    let pruned = seeds(&cluster, &["--prune"]);
    assert!(pruned.contains("no dead balancers") && pruned.contains("lb-1"), "{pruned}");
    assert_eq!(bucket.keys("p"), [live, slow, invalid.clone(), other.clone()]);

    // Eleven minutes later, nothing has written these objects again.
    assert!(balancer.end().success());
    let later = |cluster: &Cluster| {
        let seeds = command(cluster, &["--prune"]);
        let mut later = require::command("faketime");
        later.args(["-f", "+11m"]).arg(seeds.get_program()).args(seeds.get_args());
        let output = later.env("HOME", cluster.directory.path()).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let (status, text) = later(&cluster_at(&server.url_as(BUCKET, "p", "reader")));
    assert_eq!(status, Some(1), "{text}");
    assert!(text.contains("cannot remove dead balancers: ") && text.contains("s3:DeleteObject"), "{text}");
    assert!(text.contains("probably dead; `scrimp seeds --prune` removes it"), "{text}");
    let (status, text) = later(&cluster);
    assert!(status == Some(0) && text.contains("removed lb-slow"), "{text}");
    assert_eq!(bucket.keys("p"), [invalid, other], "only the dead balancer's object is removed");
}

/// Returns the seed object that a balancer wrote `age` ago.
fn object(node: &str, age: Duration) -> Vec<u8> {
    let addresses = vec!["10.0.0.200:7377".parse().unwrap()];
    SeedObject { node: node.parse().unwrap(), addresses, epoch: 1, written_at: SystemTime::now() - age }.to_json()
}

// ---- fixtures

/// Returns a cluster with the seed store `url`. Its nodes do not see this user's AWS configuration.
fn cluster_at(url: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.seed = url.to_owned();
    cluster.env.push(("HOME".to_owned(), cluster.directory.path().display().to_string()));
    cluster
}

/// The listen address of the second balancer, so that it can open the same ports as the first one.
const SECOND_IP: Ipv4Addr = Ipv4Addr::new(127, 99, 0, 2);

fn second_balancer(cluster: &Cluster) -> Node {
    cluster.start("lb", "lb-2", &format!("[lb]\nbind = [\"{SECOND_IP}\"]\n"), &[])
}

fn command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = scrimp();
    command.args(["seeds", "--seed", &cluster.seed]).args(arguments).env("HOME", cluster.directory.path());
    command
}

/// Runs `scrimp seeds` and returns its output.
fn seeds(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = command(cluster, arguments).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

/// Runs `scrimp status` and returns its output in one line, because the command wraps long lines.
fn status(node: &Node) -> String {
    let output = scrimp().args(["status", "--admin"]).arg(format!("unix:{}", node.socket.display())).output().unwrap();
    String::from_utf8(output.stdout).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

fn wait_status(node: &Node, words: &str, limit: Duration) -> String {
    let context = || format!("{}\nits log:\n{}", status(node), node.log());
    poll_slowly(limit, &format!("the status contains {words:?}"), context, || {
        Some(status(node)).filter(|text| text.contains(words))
    })
}

fn wait_within(limit: Duration, what: &str, node: &Node, mut condition: impl FnMut() -> bool) {
    let context = || format!("the log of {}:\n{}", node.name, node.log());
    poll_slowly(limit, what, context, || condition().then_some(()));
}

fn lines_with(node: &Node, words: &str) -> usize {
    node.log().lines().filter(|line| line.contains(words)).count()
}

/// Direct access to the bucket, without scrimp.
struct Bucket {
    runtime: tokio::runtime::Runtime,
    client: aws_sdk_s3::Client,
}

impl Bucket {
    fn of(server: &S3) -> Self {
        use aws_sdk_s3::config::{Credentials, Region};
        let (key, secret) = server.keys();
        let config = aws_sdk_s3::Config::builder()
            .behavior_version_latest()
            .http_client(aws_smithy_http_client::Builder::new().build_http())
            .credentials_provider(Credentials::new(key, secret, None, None, "test"))
            .region(Region::new("us-east-1"))
            .endpoint_url(server.endpoint())
            .force_path_style(true);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self { runtime, client: aws_sdk_s3::Client::from_conf(config.build()) }
    }

    /// Returns the keys below a prefix, sorted.
    fn keys(&self, prefix: &str) -> Vec<String> {
        let list = self.client.list_objects_v2().bucket(BUCKET).prefix(format!("{prefix}/"));
        let answer = self.runtime.block_on(list.send()).unwrap();
        answer
            .contents()
            .iter()
            .filter_map(|object| object.key())
            .filter(|key| !key.contains("/routes/"))
            .map(str::to_owned)
            .collect()
    }

    fn put(&self, key: &str, bytes: &[u8]) {
        let put = self.client.put_object().bucket(BUCKET).key(key).body(bytes.to_vec().into());
        self.runtime.block_on(put.send()).unwrap();
    }
}

/// A client that connects continuously and records failures.
struct Client {
    stop: Arc<AtomicBool>,
    connections: Arc<AtomicUsize>,
    thread: thread::JoinHandle<Vec<String>>,
}

impl Client {
    fn start(address: SocketAddr) -> Self {
        let (stop, connections) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let (stopped, count) = (Arc::clone(&stop), Arc::clone(&connections));
        let thread = thread::spawn(move || {
            let mut failures = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                match receive(address) {
                    Ok(text) if text == "hello\n" => {}
                    other => failures.push(format!("{other:?}")),
                }
                count.fetch_add(1, Ordering::Relaxed);
                thread::sleep(Duration::from_millis(5));
            }
            failures
        });
        Self { stop, connections, thread }
    }

    fn stop_without_a_failure(self) {
        self.stop.store(true, Ordering::Relaxed);
        let failures = self.thread.join().unwrap();
        let connections = self.connections.load(Ordering::Relaxed);
        println!("{connections} connections through the balancers, {} failed", failures.len());
        assert!(failures.is_empty() && connections > 100, "{} of {connections} failed: {failures:?}", failures.len());
    }
}
