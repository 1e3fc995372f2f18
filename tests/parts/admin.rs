//! Tests of the admin API's server and client, with real unix and TCP sockets. The reports are test data.

use std::assert_matches;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use scrimp_admin::{Admin, AdminAddr, AdminError, Lifecycle, NodeInfo, ReloadReply, Sources};
use scrimp_cli::client::{Client, ClientError};
use scrimp_cli::table;
use scrimp_model::app::{App, AppState, Offer, Protocol};
use scrimp_model::certificate::Managed;
use scrimp_model::key::KeyId;
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::Port;
use scrimp_pools::pool::{PoolInputs, Pools};
use scrimp_report::{
    CertificateReport, CertificateState, ContactReport, GenerateReport, GossipCounters, JoinReport, KeyReport,
    ListenReport, LocalAppReport, MemberKeys, ProxyCounters, SeedReport, StoreReport,
};
use scrimp_sys::time::Time;
use scrimp_sys::watch::Watched as _;
use serde_json::{Value, json};
use support::{PATIENCE, eventually_async, promise};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::clock;

/// The senders of the channels from which the server reads its reports. Tests change the reports through them.
struct Reports {
    lifecycle: watch::Sender<Lifecycle>,
    roster: watch::Sender<Arc<Roster>>,
    pools: watch::Sender<Arc<Pools>>,
    join: watch::Sender<Arc<JoinReport>>,
    keys: watch::Sender<Arc<KeyReport>>,
    seeds: watch::Sender<Arc<SeedReport>>,
    listeners: watch::Sender<Arc<Vec<ListenReport>>>,
    generate: watch::Sender<Arc<GenerateReport>>,
    local_apps: watch::Sender<Arc<Vec<LocalAppReport>>>,
    gossip: Arc<GossipCounters>,
    proxy: Arc<ProxyCounters>,
    reloads: mpsc::Receiver<ReloadReply>,
}

fn app(name: &str, port: u16, domains: &[&str]) -> App {
    App {
        domains: domains.iter().map(|domain| domain.parse().unwrap()).collect(),
        ..App::new(name.parse().unwrap(), Protocol::Http, Port::new(port).unwrap(), Port::new(80).unwrap())
    }
}

fn member(id: u64, role: Role, state: MemberState, apps: Vec<(App, AppState)>) -> Member {
    Member {
        id: NodeId(id),
        name: Some(format!("node-{id}").parse().unwrap()),
        role: Some(role),
        address: SocketAddr::from(([10, 0, 0, id as u8], 7377)),
        state,
        since: SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000),
        reach: Reach::Unknown,
        distance: None,
        is_stopping: false,
        version: None,
        deploys: Default::default(),
        pass: None,
        is_behind_nat: false,
        offer: (role == Role::Backend).then(|| Arc::new(Offer::new(apps))),
    }
}

fn roster(members: Vec<Member>) -> Arc<Roster> {
    Arc::new(Roster { cluster: "default".parse().unwrap(), me: NodeId(1), members })
}

/// Returns a balancer (node 1), two backends of one application, one of them suspected, and a node that is down.
fn members() -> Vec<Member> {
    use MemberState::{Alive, Down, Suspect};
    let web = app("web", 8080, &["example.com", "www.example.com"]);
    let mut members = vec![
        member(1, Role::Balancer, Alive, Vec::new()),
        member(2, Role::Backend, Alive, vec![(web.clone(), AppState::Ready)]),
        member(3, Role::Backend, Suspect, vec![(web, AppState::Ready), (app("new", 9000, &[]), AppState::Starting)]),
        member(4, Role::Backend, Down, vec![(app("lost", 9001, &["lost.example.com"]), AppState::Ready)]),
    ];
    (members[1].reach, members[2].reach) = (Reach::Responds, Reach::Silent);
    members
}

fn balancer() -> (Sources, Reports) {
    let roster = roster(members());
    let pools = Arc::new(Pools::default().next(&roster, &PoolInputs::default(), Instant::now()));
    let last_ok = Some(SystemTime::now().into());
    let store = StoreReport { url: "file:///seeds".into(), ok: true, last_ok, seeds: 2, ..StoreReport::default() };
    let (lifecycle_sender, lifecycle) = watch::channel(Lifecycle::Ready);
    let (roster_sender, roster) = watch::channel(roster);
    let (pools_sender, pools) = watch::channel(pools);
    let (join_sender, join) = watch::channel(Arc::default());
    let (keys_sender, keys) = watch::channel(Arc::default());
    let (seeds_sender, seeds) = watch::channel(Arc::new(SeedReport { stores: vec![store] }));
    let (listeners_sender, listeners) = watch::channel(Arc::default());
    let generated = GenerateReport { ok: true, ..GenerateReport::default() };
    let (generate_sender, generate) = watch::channel(Arc::new(generated));
    let end = (SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000)).into();
    let expires = Some(end);
    let names = vec!["example.com".to_owned()];
    let certificate = CertificateReport { file: "/example.pem".into(), names, expires, ..CertificateReport::default() };
    let (_, certificates) = watch::channel(Arc::new(vec![certificate]));
    let reason = "shop.example.com leads to 203.0.113.9, which is not a balancer of this cluster";
    let own = [
        ("held.example.com", expires, CertificateState::Issued { renews: end }),
        ("shop.example.com", None, CertificateState::Waiting { reason: reason.to_owned() }),
    ];
    let own = own.map(|(name, expires, state)| CertificateReport {
        names: vec![name.to_owned()],
        expires,
        state,
        ..CertificateReport::default()
    });
    let (_, https) = watch::channel(Arc::new(own.to_vec()));
    let (local_apps_sender, local_apps) = watch::channel(Arc::default());
    let (reload, reloads) = mpsc::channel(1);
    let sources = Sources {
        deploys: None,
        key_reload: None,
        node: NodeInfo {
            name: "node-1".parse().unwrap(),
            role: Role::Balancer,
            started: SystemTime::now() - Duration::from_secs(60),
            is_upgrade: false,
        },
        lifecycle,
        roster,
        balancers: None,
        pools: Some(pools),
        managed: Managed::none(),
        join,
        keys,
        seeds,
        files: watch::channel(Arc::default()).1,
        notices: watch::channel(Arc::default()).1,
        listeners: Some(listeners),
        certificates: Some(certificates),
        https: Some(https),
        https_counters: Some(Arc::default()),
        failover: None,
        failover_counters: None,
        generate: Some(generate),
        problems: Arc::default(),
        history: Arc::default(),
        local_apps: Some(local_apps),
        programs: None,
        lists: None,
        uses: None,
        gossip_counters: Arc::default(),
        seed_counters: Arc::default(),
        proxy_counters: Some(Arc::default()),
        generate_counters: Some(Arc::default()),
        reload,
        backend: None,
        invitations: None,
        removals: None,
        open: None,
        relay: None,
        alerts: None,
        depot: None,
    };
    let reports = Reports {
        lifecycle: lifecycle_sender,
        roster: roster_sender,
        pools: pools_sender,
        join: join_sender,
        keys: keys_sender,
        seeds: seeds_sender,
        listeners: listeners_sender,
        generate: generate_sender,
        local_apps: local_apps_sender,
        gossip: Arc::clone(&sources.gossip_counters),
        proxy: sources.proxy_counters.clone().unwrap(),
        reloads,
    };
    (sources, reports)
}

/// A server on a unix socket and a loopback port.
struct Server {
    reports: Reports,
    unix: AdminAddr,
    loopback: SocketAddr,
    socket: PathBuf,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
    _folder: tempfile::TempDir,
}

fn tcp(address: &AdminAddr) -> SocketAddr {
    match address {
        AdminAddr::Tcp(address) => *address,
        AdminAddr::Unix(path) => panic!("{path:?} is not TCP"),
    }
}

fn serve() -> Server {
    let (sources, reports) = balancer();
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("run/scrimp.sock");
    let unix = AdminAddr::Unix(socket.clone());
    let wanted = [unix.clone(), "127.0.0.1:0".parse().unwrap()];
    let admin = Admin::bind(&wanted, None).unwrap();
    let real = admin.addresses();
    assert_eq!(real[0], unix);
    let loopback = tcp(&real[1]);
    assert_ne!(loopback.port(), 0);
    let shutdown = CancellationToken::new();
    let task = tokio::spawn(admin.serve(sources, shutdown.clone()));
    Server { reports, unix, loopback, socket, shutdown, task, _folder: directory }
}

impl Server {
    fn client(&self) -> Client {
        Client::new(self.unix.clone(), None)
    }

    /// Sends a request as text over loopback TCP, and returns the whole response.
    async fn raw(&self, request: &str) -> String {
        exchange(TcpStream::connect(self.loopback).await.unwrap(), request).await
    }

    async fn text(&self, path: &str) -> String {
        self.raw(&format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")).await
    }

    /// Returns the value of a metric.
    async fn number(&self, name: &str) -> Option<f64> {
        let text = self.text("/metrics").await;
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
    }
}

async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    timeout(PATIENCE, stream.read_to_end(&mut answer)).await.expect("the server closes the connection").unwrap();
    String::from_utf8(answer).unwrap()
}

fn status_of(answer: &str) -> u16 {
    answer.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or_else(|| panic!("no status: {answer:?}"))
}

fn post(host: &str, more: &str) -> String {
    format!("POST /v1/reload HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: 0\r\n{more}\r\n")
}

/// Responds to each reload request with `answer`. Returns a receiver with the number of reloads.
fn answer_reloads(reports: &mut Reports, answer: Result<&'static str, &'static str>) -> watch::Receiver<u32> {
    let (_, empty) = mpsc::channel(1);
    let mut reloads = std::mem::replace(&mut reports.reloads, empty);
    let (count, counted) = watch::channel(0);
    tokio::spawn(async move {
        while let Some(reply) = reloads.recv().await {
            count.send_modify(|count| *count += 1);
            let _ = reply.send(answer.map(Into::into).map_err(Into::into));
        }
    });
    counted
}

#[tokio::test]
async fn readiness_follows_the_lifecycle() {
    let server = serve();
    for (state, status, word) in [
        (Lifecycle::Starting, 503, "starting"),
        (Lifecycle::Ready, 200, "ready"),
        (Lifecycle::Draining, 503, "draining"),
    ] {
        server.reports.lifecycle.send_replace(state);
        let answer = server.text("/readyz").await;
        assert_eq!(status_of(&answer), status, "{answer}");
        assert!(answer.contains(word), "{answer}");
        let alive = server.text("/healthz").await;
        assert!(status_of(&alive) == 200 && alive.contains("ok"), "{alive}");
        assert_eq!(server.client().ready().await.is_ok(), status == 200);
    }
    let error = server.client().ready().await.unwrap_err().to_string();
    assert!(error.contains("draining"), "{error}");
}

#[tokio::test]
async fn members_have_the_documented_json() {
    let server = serve();
    let view: Value = server.client().get("/v1/members").await.unwrap();
    assert_eq!(view["cluster"], "default");
    assert_eq!(
        view["members"][2],
        json!({"id": "0000000000000003", "name": "node-3", "role": "backend", "address": "10.0.0.3:7377",
               "state": "suspect", "reach": "silent", "since": "2023-11-14T22:13:20Z", "key": null, "domains": null,
               "has_cluster_key": null, "apps": ["web", "new"]})
    );
    assert_eq!(view["members"].as_array().unwrap().len(), 4);
    let text = table::members(&server.client().members().await.unwrap(), SystemTime::now(), 100);
    assert!(text.contains("node-4") && text.contains("down") && text.contains("suspect, silent"), "{text}");
}

#[tokio::test]
async fn status_names_the_members_that_need_a_key() {
    let server = serve();
    let [new, old] = [1, 2].map(|byte| KeyId([byte; 4]));
    let report_keys = |own: &[KeyId], members: &[(u64, KeyId, &[KeyId])]| {
        let member = |(id, sealed_with, opens): &(u64, KeyId, &[KeyId])| {
            (NodeId(*id), MemberKeys { sealed_with: *sealed_with, opens: opens.to_vec() })
        };
        let report =
            KeyReport { own: own.to_vec(), members: members.iter().map(member).collect(), ..KeyReport::default() };
        server.reports.keys.send_replace(Arc::new(report));
    };
    let lines = async || {
        let text = table::status(&server.client().status().await.unwrap(), SystemTime::now(), table::UNLIMITED_WIDTH);
        let from = text.lines().skip_while(|line| !line.trim().starts_with("keys"));
        let lines: Vec<String> =
            from.take_while(|line| !line.contains("seeds")).map(|line| line.trim().to_owned()).collect();
        lines.join("\n").replace("keys", "").trim().to_owned()
    };
    assert_eq!(lines().await, "", "there is no line without a key");
    report_keys(&[new], &[(2, new, &[new])]);
    assert_eq!(lines().await, "01010101 is in use");
    // Node 4 is down, so its key does not count.
    report_keys(&[new, old], &[(2, new, &[new, old]), (3, old, &[old]), (4, old, &[old])]);
    assert_eq!(lines().await, "01010101 is in use, missing at 1: node-3\n02020202 is accepted, needed by 1: node-3");
    let view: Value = server.client().get("/v1/status").await.unwrap();
    let expected =
        json!({"id": "02020202", "used_by": ["node-3"], "missing_at": [], "unknown_at": [], "certificates": 0});
    assert_eq!(view["keys"][1], expected);
    let view: Value = server.client().get("/v1/members").await.unwrap();
    assert_eq!((&view["members"][0]["key"], &view["members"][2]["key"]), (&json!("01010101"), &json!("02020202")));
    let text = table::members(&server.client().members().await.unwrap(), SystemTime::now(), 100);
    assert!(text.contains("key 01010101: node-1, node-2\nkey 02020202: node-3"), "{text}");
    assert_eq!(server.number("scrimp_cluster_key_users{key=\"02020202\"}").await, Some(1.0));
    // Node 2 seals with the old key, so that key is still in use.
    report_keys(&[new, old], &[(2, old, &[old, new])]);
    let needed = "01010101 is in use; unknown for 1: node-3\n\
                  02020202 is accepted, needed by 1: node-2; unknown for 1: node-3";
    assert_eq!(lines().await, needed);
    report_keys(&[new, old], &[(2, new, &[new, old]), (3, new, &[new])]);
    assert_eq!(lines().await, "01010101 is in use\n02020202 is accepted, none uses it, missing at 1: node-3");
    report_keys(&[old, new], &[(2, old, &[old, new]), (3, old, &[old, new])]);
    let promotable = "02020202 is in use\n01010101 is accepted, all members have it, none uses it: remove it or make it the first key";
    assert_eq!(lines().await, promotable);
}

#[tokio::test]
async fn apps_have_the_documented_json() {
    let server = serve();
    let pools = server.reports.pools.get();
    let load = &pools.endpoints[&("web".parse().unwrap(), "10.0.0.2:8080".parse().unwrap())].load;
    load.active.store(3, Ordering::Relaxed);
    load.requests.store(70, Ordering::Relaxed);
    (0..2).for_each(|_| load.record_failure(Instant::now()));
    let view: Value = server.client().get("/v1/apps").await.unwrap();
    let names: Vec<_> = view["apps"].as_array().unwrap().iter().map(|app| app["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["lost", "new", "web"]);
    let last = &view["apps"][0]["backends"][0];
    assert_eq!((&last["node"], &last["state"]), (&json!("node-4"), &json!("down")));
    let reason = last["reason"].as_str().unwrap();
    assert_eq!(reason, "its node is down");
    assert_eq!(view["apps"][1]["backends"][0]["state"], "starting");
    let web = &view["apps"][2];
    assert_eq!(
        (&web["protocol"], &web["listen"], &web["domains"], &web["path"]),
        (&json!("http"), &json!(80), &json!(["example.com", "www.example.com"]), &json!(["/"]))
    );
    let since: Time = serde_json::from_value(web["backends"][0]["since"].clone()).unwrap();
    assert!(since.get().elapsed().unwrap() < Duration::from_secs(60), "{since}");
    assert_eq!(
        web["backends"][0],
        json!({"node": "node-2", "address": "10.0.0.2:8080", "state": "ready", "reason": null, "since": since,
               "weight": 100, "active": 3, "requests": 70, "failures": 2,
               "recent_failures": 2, "errors": 0, "recent_errors": 0, "via": "direct"})
    );
    assert_eq!(web["backends"][1]["state"], "suspected");
    let reason = web["backends"][1]["reason"].as_str().unwrap();
    assert_eq!(reason, "it does not respond to this balancer's probes");
    let text = table::apps(&server.client().apps().await.unwrap(), SystemTime::now(), 100);
    assert!(text.contains("web: http on port 80 for example.com, www.example.com"), "{text}");
    assert!(text.contains(": it does not respond to this balancer's probes"), "{text}");
}

#[tokio::test]
async fn each_backend_state_has_its_reason() {
    use MemberState::{Alive, Down, Suspect};
    let server = serve();
    let show = async |ways: &[(MemberState, Reach)], proven: bool| {
        let backend = |(at, (state, reach)): (usize, &(MemberState, Reach))| {
            let offer = vec![(app("web", 8080, &["example.com"]), AppState::Ready)];
            Member { reach: *reach, ..member(at as u64 + 2, Role::Backend, *state, offer) }
        };
        let roster = roster(ways.iter().enumerate().map(backend).collect());
        let now = Instant::now();
        let fine =
            roster.members.iter().map(|member| Member { state: Alive, reach: Reach::Responds, ..member.clone() });
        let fine = Roster { members: fine.collect(), ..(*roster).clone() };
        let before = Pools::default().next(&fine, &PoolInputs::default(), now);
        if proven {
            before.loads().for_each(|load| load.record_success(now));
        }
        server.reports.pools.send_replace(Arc::new(before.next(&roster, &PoolInputs::default(), now)));
        server.reports.roster.send_replace(roster);
        let apps = server.client().apps().await.unwrap().apps;
        let words = |backend: &scrimp_admin::view::BackendView| {
            let reason = backend.reason.clone().unwrap_or_default().replace(|c: char| c.is_ascii_digit(), "N");
            format!("{} {}: {reason}", backend.node, backend.state)
        };
        apps[0].backends.iter().map(words).collect::<Vec<_>>()
    };
    let seen = show(
        &[
            (Alive, Reach::Responds),
            (Suspect, Reach::Responds),
            (Down, Reach::Responds),
            (Alive, Reach::Silent),
            (Down, Reach::Silent),
        ],
        false,
    )
    .await;
    assert_eq!(
        seen,
        [
            "node-2 ready: ",
            "node-3 ready: another member did not hear from its node; it still gets requests",
            "node-4 ready: the gossip reports its node as down, but it responds: it still gets requests",
            "node-5 suspected: it does not respond to this balancer's probes",
            "node-6 down: its node is down",
        ]
    );
    let seen = show(&[(Alive, Reach::Silent), (Down, Reach::Silent)], false).await;
    let last = "node-2 suspected: it does not respond to this balancer's probes; last resort, no other is left";
    assert_eq!(seen, [last, "node-3 down: its node is down"]);
    assert_eq!(server.number("scrimp_last_resort_routes").await, Some(1.0));
    let problems = server.client().status().await.unwrap().problems;
    assert!(problems.iter().any(|problem| problem.text.contains("web has no backend that responds")), "{problems:?}");
    let seen = show(&[(Down, Reach::Silent)], false).await;
    assert_eq!(seen, ["node-2 down: its node is down"]);
    let seen = show(&[(Alive, Reach::Silent), (Down, Reach::Silent)], true).await;
    let held = "it does not respond to this balancer's probes, but has served within the last second";
    assert_eq!(seen, [format!("node-2 ready: {held}"), "node-3 down: its node is down".to_owned()]);
    assert_eq!(server.number("scrimp_last_resort_routes").await, Some(0.0));
}

#[tokio::test]
async fn different_offers_of_one_name_are_separate_entries() {
    let server = serve();
    let offer = |domain: &str| vec![(app("web", 8080, &[domain]), AppState::Ready)];
    server.reports.roster.send_replace(roster(vec![
        member(2, Role::Backend, MemberState::Alive, offer("a.example.com")),
        member(3, Role::Backend, MemberState::Alive, offer("b.example.com")),
        member(5, Role::Backend, MemberState::Alive, offer("b.example.com")),
        member(6, Role::Backend, MemberState::Left, offer("c.example.com")),
    ]));
    let apps = server.client().apps().await.unwrap().apps;
    let shape: Vec<_> = apps.iter().map(|app| (app.domains.concat(), app.backends.len())).collect();
    assert_eq!(shape, [("a.example.com".to_owned(), 1), ("b.example.com".to_owned(), 2)]);
}

#[tokio::test]
async fn status_of_a_healthy_node_lists_only_missing_backends() {
    let server = serve();
    let status = server.client().status().await.unwrap();
    assert_eq!((status.node.id.as_str(), status.node.address.as_deref()), ("0000000000000001", Some("10.0.0.1:7377")));
    let counts = &status.members;
    assert_eq!((counts.balancers, counts.backends, counts.suspect, counts.down, counts.silent), (1, 2, 1, 1, 1));
    let unserved =
        ["node-4 is down, so lost.example.com does not respond", "application new on port 80 has no ready backend"];
    assert_eq!([0, 1].map(|at| status.problems[at].text.clone()), unserved);
    assert_eq!((status.problems.len(), status.omitted_problems), (2, 0));
    let text = table::status(&status, SystemTime::now(), 100);
    assert!(text.starts_with("node-1: balancer of cluster default, running\n"), "{text}");
    assert!(text.lines().all(|line| line.len() <= 120), "{text}");
}

#[tokio::test]
async fn status_lists_all_problems() {
    let server = serve();
    let reports = &server.reports;
    let outcome = "it has another cluster key".to_owned();
    let contacts = vec![ContactReport { address: "10.9.9.9:7377".parse().unwrap(), outcome: outcome.into() }];
    reports.join.send_replace(Arc::new(JoinReport { alone: true, contacts, ..JoinReport::default() }));
    let last_ok = Some((SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)).into());
    let error = Some("403 Forbidden".into());
    let store = StoreReport { url: "s3://b/p".into(), ok: false, last_ok, error, seeds: 3, ..StoreReport::default() };
    reports.seeds.send_replace(Arc::new(SeedReport { stores: vec![store] }));
    let (port, error) = (Port::new(80).unwrap(), Some("in use by another process".into()));
    let addresses = vec!["[::1]:80".parse().unwrap()];
    let port = ListenReport { port, transport: scrimp_model::app::Transport::Http, addresses, error };
    reports.listeners.send_replace(Arc::new(vec![port]));
    let error = Some("nginx -t failed".into());
    reports.generate.send_replace(Arc::new(GenerateReport {
        target: "/etc/nginx/x.conf".into(),
        error,
        ..GenerateReport::default()
    }));
    let mut foreign = app("smtp", 25, &[]);
    foreign.listen = Port::new(25).unwrap();
    let refused = roster(vec![member(2, Role::Backend, MemberState::Alive, vec![(foreign, AppState::Ready)])]);
    reports.pools.send_replace(Arc::new(Pools::default().next(&refused, &PoolInputs::default(), Instant::now())));
    let reason = Some("cannot connect to 127.0.0.1:8080: connection refused".into());
    let local = LocalAppReport {
        has_wrong_status: false,
        app: app("web", 8080, &[]),
        address: None,
        location: None,
        state: AppState::Starting,
        reason,
        since: None,
    };
    reports.local_apps.send_replace(Arc::new(vec![local]));

    let status = server.client().status().await.unwrap();
    let text = table::status(&status, SystemTime::now(), 100);
    for words in [
        "10.9.9.9:7377: it has another cluster key",
        "s3://b/p fails (last response 2027-01-15T08:00:00Z): 403 Forbidden",
        "in use",
        "the new configuration is not in use in /etc/nginx/x.conf",
        "application smtp of node-2 is not served in full: lb.allow",
        "application web is not ready: cannot connect",
    ] {
        let is_listed = status.problems.iter().any(|problem| problem.text.contains(words));
        assert!(is_listed, "{words}: {:?}", status.problems);
    }
    assert!(text.contains("7 problems:"), "{text}");
    let kinds: Vec<&str> = status.problems.iter().map(|problem| problem.kind.as_str()).collect();
    assert_eq!(kinds, ["alone", "seed-store", "listen-port", "generate", "refused-offer", "app-not-ready", "vanished"]);
    assert_eq!(status.problems[4].subject, "smtp of node-2");
    assert_eq!(server.number("scrimp_problems{kind=\"listen-port\"}").await, Some(1.0));

    let view: Value = server.client().get("/v1/status").await.unwrap();
    let expected = [
        (
            "join",
            json!({"alone": true, "contacts": [{"address": "10.9.9.9:7377", "outcome": "it has another cluster key"}]}),
        ),
        (
            "seeds",
            json!([{"url": "s3://b/p", "ok": false, "last_ok": "2027-01-15T08:00:00Z", "error": "403 Forbidden",
                    "seeds": 3}]),
        ),
        (
            "listeners",
            json!([{"port": 80, "transport": "http", "addresses": ["[::1]:80"], "error": "in use by another process"}]),
        ),
        (
            "generate",
            json!({"target": "/etc/nginx/x.conf", "ok": false, "last_ok": null, "error": "nginx -t failed",
                   "warnings": []}),
        ),
    ];
    for (field, json) in expected {
        assert_eq!(view[field], json, "{field}");
    }

    // The total also counts the problems that the status does not list one by one.
    let one = reports.local_apps.get()[0].clone();
    let many = (0..15).map(|number| LocalAppReport { app: app(&format!("web{number}"), 8080, &[]), ..one.clone() });
    reports.local_apps.send_replace(Arc::new(many.collect()));
    let text = table::status(&server.client().status().await.unwrap(), SystemTime::now(), 100);
    assert!(text.contains("21 problems:") && text.contains("and 5 more problems"), "{text}");
}

#[tokio::test]
async fn explain_says_that_a_port_is_closed() {
    let server = serve();
    let explain = async || {
        let view: Value = server.client().get("/v1/explain?url=http://example.com/").await.unwrap();
        (view["summary"].as_str().unwrap().to_owned(), view["notes"].to_string())
    };
    let report = |addresses: &[&str], error: Option<&str>| {
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let (port, error) = (Port::new(80).unwrap(), error.map(str::to_owned));
        let report = ListenReport {
            port,
            transport: scrimp_model::app::Transport::Http,
            addresses,
            error: error.map(Into::into),
        };
        server.reports.listeners.send_replace(Arc::new(vec![report]));
    };
    report(&["0.0.0.0:80", "[::]:80"], None);
    let (answer, notes) = explain().await;
    assert!(answer.contains("served by web") && notes.contains("a request now goes to node-2"), "{answer} {notes}");
    let taken = "port 80 is taken at 0.0.0.0: stop nginx";
    report(&["[::]:80"], Some(taken));
    let (answer, notes) = explain().await;
    assert_eq!(answer, format!("requests for example.com:80/ arrive here only at [::]: {taken}"));
    assert!(notes.contains("served by web") && notes.contains("a request now goes to node-2"), "{notes}");
    let text = table::status(&server.client().status().await.unwrap(), SystemTime::now(), 100);
    assert!(text.contains("80 http only at [::]"), "{text}");
    report(&[], Some(taken));
    let (answer, notes) = explain().await;
    assert_eq!(answer, format!("no request for example.com:80/ arrives here: {taken}"));
    assert!(notes.contains("served by web") && !notes.contains("a request now"), "{notes}");
}

/// Destructures the counters without `..`, so this test fails to compile if a counter is added. Add a new counter here
/// and to the metrics.
#[tokio::test]
async fn metrics_have_all_gossip_counters() {
    let server = serve();
    let GossipCounters {
        datagrams_received,
        datagrams_sent,
        bytes_sent,
        dropped_malformed,
        dropped_unknown_key,
        dropped_unauthenticated,
        dropped_replayed,
        dropped_invalid,
        dropped_misaddressed,
        dropped_excess,
        renewals,
        offers_pulled,
        offer_pulls_failed,
        connections_refused,
    } = &*server.reports.gossip;
    let all = [
        (datagrams_received, "datagrams_total{direction=\"received\"}"),
        (datagrams_sent, "datagrams_total{direction=\"sent\"}"),
        (bytes_sent, "sent_bytes_total"),
        (dropped_malformed, "dropped_total{reason=\"malformed\"}"),
        (dropped_unknown_key, "dropped_total{reason=\"unknown-key\"}"),
        (dropped_unauthenticated, "dropped_total{reason=\"unauthenticated\"}"),
        (dropped_replayed, "dropped_total{reason=\"replayed\"}"),
        (dropped_invalid, "dropped_total{reason=\"invalid\"}"),
        (dropped_misaddressed, "dropped_total{reason=\"misaddressed\"}"),
        (dropped_excess, "dropped_total{reason=\"excess\"}"),
        (renewals, "renewals_total"),
        (offers_pulled, "offers_pulled_total"),
        (offer_pulls_failed, "offer_pull_failures_total"),
        (connections_refused, "connections_refused_total"),
    ];
    for (place, (counter, _)) in all.iter().enumerate() {
        counter.add(1000 + place as u64);
    }
    let page = server.text("/metrics").await;
    for (counter, name) in all {
        let line = format!("scrimp_gossip_{name} {}", counter.get());
        assert!(page.lines().any(|found| found == line), "{line} is not in {page}");
    }
}

#[tokio::test]
async fn metrics_support_both_text_formats() {
    let server = serve();
    server.reports.gossip.dropped_replayed.add(5);
    server.reports.proxy.connections.add(9);
    server.reports.proxy.connections_closed.add(4);
    let classic = server.text("/metrics").await;
    assert!(classic.contains("content-type: text/plain; version=0.0.4"), "{classic}");
    for line in [
        "scrimp_gossip_dropped_total{reason=\"replayed\"} 5",
        "scrimp_connections_open 5.0",
        "scrimp_cluster_members{role=\"backend\",state=\"suspect\"} 1.0",
        "scrimp_backends{state=\"ready\"} 1.0",
        "scrimp_backends{state=\"suspected\"} 1.0",
        "scrimp_backends{state=\"down\"} 1.0",
        "scrimp_cluster_reach{reach=\"silent\"} 1.0",
        "scrimp_cluster_reach{reach=\"unknown\"} 1.0",
        "scrimp_last_resort_routes 0.0",
        "scrimp_app_requests_total{app=\"web\"} 0",
        "scrimp_seed_store_up{store=\"file:///seeds\"} 1.0",
        "scrimp_certificates{state=\"issued\"} 1.0",
        "scrimp_certificates{state=\"waiting\"} 1.0",
        "scrimp_certificate_next_expiry_timestamp_seconds 4000000000.0",
        "scrimp_certificate_orders_total{result=\"issued\"} 0",
        "# TYPE scrimp_connections_total counter",
    ] {
        assert!(classic.lines().any(|found| found == line), "{line} is not in {classic}");
    }
    assert!(!classic.contains("# EOF"));
    let request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nAccept: application/openmetrics-text;version=1.0.0\r\n\r\n";
    let open = server.raw(request).await;
    assert!(open.contains("content-type: application/openmetrics-text") && open.ends_with("# EOF\n"), "{open}");
    assert!(open.contains("# TYPE scrimp_connections counter\nscrimp_connections_total 9"), "{open}");
    assert!(server.number("scrimp_process_open_fds").await.unwrap() > 5.0);
    assert!(server.number("scrimp_process_resident_memory_bytes").await.unwrap() > 100_000.0);
}

#[tokio::test]
async fn request_counter_does_not_fall_when_a_backend_leaves() {
    let server = serve();
    let before = server.reports.pools.get();
    for load in before.loads() {
        load.requests.store(10, Ordering::Relaxed);
    }
    let name = "scrimp_app_requests_total{app=\"web\"}";
    assert_eq!(server.number(name).await, Some(20.0));
    let smaller = roster(members().into_iter().filter(|member| member.id != NodeId(3)).collect());
    server.reports.pools.send_replace(Arc::new(before.next(&smaller, &PoolInputs::default(), Instant::now())));
    assert_eq!(server.number(name).await, Some(20.0));
}

#[tokio::test]
async fn unknown_path_or_method_lists_the_valid_ones() {
    let server = serve();
    let answer = server.text("/v2/status").await;
    assert!(status_of(&answer) == 404 && answer.contains("/v1/members"), "{answer}");
    let answer = server.text("/v1/reload").await;
    assert!(status_of(&answer) == 405 && answer.contains("POST /v1/reload"), "{answer}");
    let answer = server.raw("DELETE /v1/status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await;
    assert_eq!(status_of(&answer), 405, "{answer}");
}

#[tokio::test]
async fn reload_returns_its_result() {
    let mut server = serve();
    let mut count = answer_reloads(&mut server.reports, Ok("3 applications now, 1 more than before"));
    let message = server.client().post("/v1/reload").await.unwrap();
    assert_eq!(message, "3 applications now, 1 more than before");
    assert_eq!(count.get_and_update(), 1);

    let mut server = serve();
    answer_reloads(&mut server.reports, Err("line 3: unknown key lissten"));
    match server.client().post("/v1/reload").await.unwrap_err() {
        ClientError::Refused { message, .. } => assert_eq!(message, "line 3: unknown key lissten"),
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn second_reload_is_refused() {
    let server = serve();
    let client = server.client();
    let first = tokio::spawn(async move { client.post("/v1/reload").await });
    let start = Instant::now();
    let error = loop {
        // The test never takes the first reload request out of the channel, so the server rejects a second one.
        let second = timeout(Duration::from_millis(200), server.client().post("/v1/reload")).await;
        if let Ok(Err(error)) = second {
            break error.to_string();
        }
        assert!(start.elapsed() < PATIENCE);
    };
    assert!(error.contains("in progress"), "{error}");
    first.abort();
}

#[tokio::test]
async fn web_pages_cannot_change_anything() {
    let mut server = serve();
    let count = answer_reloads(&mut server.reports, Ok("done"));
    let loopback = server.loopback.to_string();
    for (request, status) in [
        (post(&loopback, ""), 200),
        (post("localhost", ""), 200),
        (post("[::1]:9377", ""), 200),
        // Requests that a browser sends for an attacker: from a page of another site, and after DNS rebinding.
        (post(&loopback, "Origin: https://evil.example\r\n"), 403),
        (post("evil.example", ""), 403),
        (post("evil.example:9377", ""), 403),
        ("POST /v1/reload HTTP/1.0\r\n\r\n".to_owned(), 403),
        ("GET /v1/status HTTP/1.1\r\nHost: localhost\r\nOrigin: null\r\nConnection: close\r\n\r\n".to_owned(), 403),
    ] {
        let answer = server.raw(&request).await;
        assert_eq!(status_of(&answer), status, "{request}{answer}");
    }
    assert_eq!(count.get(), 3);
}

#[tokio::test]
async fn web_page_after_dns_rebinding_reads_nothing() {
    let server = serve();
    let get = async |path: &str, host: &str| {
        status_of(&server.raw(&format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")).await)
    };
    for path in ["/healthz", "/metrics", "/v1/status", "/v1/members", "/v1/apps"] {
        assert_eq!(get(path, "evil.example:9377").await, 403, "{path}");
        // Metrics scrapers send an IP address or the node's name as the host, so the server must accept both.
        for host in [&server.loopback.to_string(), "10.0.0.1:9377", "node-1:9377"] {
            assert_eq!(get(path, host).await, 200, "{path} at {host}");
        }
    }
    let request = "GET /v1/status HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n";
    let answer = server.raw(request).await;
    assert!(answer.contains("add the name to admin.hosts"), "{answer}");
    let stream = UnixStream::connect(&server.socket).await.unwrap();
    assert_eq!(status_of(&exchange(stream, request).await), 403, "ssh can lead a browser to the socket");
}

#[tokio::test]
async fn long_body_or_head_is_refused() {
    let server = serve();
    let request = format!(
        "POST /v1/reload HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 5000\r\n\r\n{}",
        "x".repeat(5000)
    );
    let stream = UnixStream::connect(&server.socket).await.unwrap();
    assert_eq!(status_of(&exchange(stream, &request).await), 413);
    let request = format!("GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-Long: {}\r\n\r\n", "x".repeat(64 * 1024));
    let mut stream = TcpStream::connect(server.loopback).await.unwrap();
    // Ignore a failed write: the server may close the connection before it has read everything.
    let _ = stream.write_all(request.as_bytes()).await;
    let mut answer = Vec::new();
    let _ = timeout(PATIENCE, stream.read_to_end(&mut answer)).await.unwrap();
    let answer = String::from_utf8(answer).unwrap();
    assert!(answer.is_empty() || status_of(&answer) == 431, "{answer}");
}

#[tokio::test]
async fn silent_connections_are_closed_after_5_seconds() {
    let server = serve();
    let start = Instant::now();
    let mut silent = Vec::new();
    for _ in 0..64 {
        silent.push(TcpStream::connect(server.loopback).await.unwrap());
    }
    let answer = server.text("/healthz").await;
    assert_eq!(status_of(&answer), 200);
    assert!(start.elapsed() > Duration::from_secs(3), "the 65th connection did not wait: {:?}", start.elapsed());
    promise::time("an answer behind 64 silent connections", start.elapsed(), Duration::from_secs(15));
    assert!(server.client().ready().await.is_ok(), "the unix socket has no limit of its own");
    for stream in &mut silent {
        let mut answer = Vec::new();
        timeout(PATIENCE, stream.read_to_end(&mut answer)).await.expect("closed").unwrap();
    }
}

#[tokio::test]
async fn shutdown_does_not_wait_for_clients() {
    let mut server = serve();
    let mode = fs::metadata(&server.socket).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let error = Admin::bind(std::slice::from_ref(&server.unix), None).unwrap_err();
    assert_matches!(error, AdminError::SocketInUse(_), "{error}");
    // Neither a silent client nor a request that still waits for its response may delay the shutdown.
    let _silent = TcpStream::connect(server.loopback).await.unwrap();
    let mut waiting = TcpStream::connect(server.loopback).await.unwrap();
    waiting.write_all(post("localhost", "").as_bytes()).await.unwrap();
    assert!(server.client().ready().await.is_ok());
    let _unanswered = timeout(PATIENCE, server.reports.reloads.recv()).await.unwrap().unwrap();
    server.shutdown.cancel();
    // Pause the clock, so that the measured time depends only on the server's timers.
    tokio::time::pause();
    timeout(Duration::from_secs(4), server.task).await.expect("the server shuts down").unwrap();
    tokio::time::resume();
    assert!(!server.socket.exists());
    let error = Client::new(server.unix, None).status().await.unwrap_err();
    assert_matches!(error, ClientError::NotRunning(_), "{error}");
    // Retry: a child process that another test has just forked may still hold a copy of the listener.
    eventually_async("the port is closed", async || TcpStream::connect(server.loopback).await.is_err()).await;
}

#[tokio::test]
async fn client_explains_errors() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("none.sock");
    let error = Client::new(AdminAddr::Unix(path), None).status().await.unwrap_err().to_string();
    assert!(error.contains("none.sock") && error.contains("--admin"), "{error}");

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = AdminAddr::Tcp(listener.local_addr().unwrap());
    let answers = [
        ("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello", "not like scrimp"),
        ("HTTP/1.1 404 X\r\nContent-Length: 5\r\n\r\nnginx", "not like scrimp"),
        ("SSH-2.0-OpenSSH\r\n", "the connection to"),
        ("", "the connection to"),
    ];
    for (answer, words) in answers {
        let client = Client::new(address.clone(), None);
        let asking = tokio::spawn(async move { client.status().await });
        let (mut stream, _) = listener.accept().await.unwrap();
        let _ = stream.read(&mut [0; 1024]).await;
        stream.write_all(answer.as_bytes()).await.unwrap();
        drop(stream);
        let error = asking.await.unwrap().unwrap_err().to_string();
        assert!(error.contains(words), "{answer:?}: {error}");
    }

    let client = Client::new(address.clone(), None);
    let start = Instant::now();
    let error = client.status().await.unwrap_err();
    assert_matches!(error, ClientError::Timeout(..), "{error}");
    promise::time("the client's error for a silent server", start.elapsed(), Duration::from_secs(10));
}

#[tokio::test]
async fn client_refuses_an_endless_response() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(AdminAddr::Tcp(listener.local_addr().unwrap()), None);
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let _ = stream.read(&mut [0; 1024]).await;
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
        while stream.write_all(&[b' '; 65536]).await.is_ok() {}
    });
    let error = clock::frozen(client.status()).await.unwrap_err();
    assert_matches!(error, ClientError::Connection(..), "{error}");
}

#[tokio::test]
async fn aborted_reload_does_not_block_the_next() {
    let mut server = serve();
    // The first client disconnects before it gets the response to its reload.
    let client = server.client();
    let asking = tokio::spawn(async move { client.post("/v1/reload").await });
    let reply = timeout(PATIENCE, server.reports.reloads.recv()).await.unwrap().unwrap();
    asking.abort();
    let start = Instant::now();
    while !reply.is_closed() {
        assert!(start.elapsed() < PATIENCE, "the server does not notice that the client is gone");
        sleep(Duration::from_millis(10)).await;
    }
    answer_reloads(&mut server.reports, Ok("done"));
    assert_eq!(server.client().post("/v1/reload").await.unwrap(), "done");
}
