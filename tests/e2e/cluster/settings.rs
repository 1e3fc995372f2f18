//! The settings of applications on their way from a backend to a balancer's routes and configuration file.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use scrimp_gossip::Bound;
use scrimp_model::app::{AppState, Offer, RawField};
use scrimp_model::key::ClusterKey;
use scrimp_model::member::Role;
use scrimp_report::warning::OfferWarning;
use scrimp_sys::watch::Watched as _;
use support::nginx::web;
use support::node::{Cluster, Node, http_get, scrimp};
use support::{Origin, PATIENCE, eventually, poll_slowly};

/// Returns random settings in the form of `--app`. Each is present in half of the results.
fn random_settings(random: &mut Rng, is_http: bool) -> String {
    let policy = random.choice(["round-robin", "random", "least-connections", "two-choices", "hash"]).unwrap();
    let settings = [
        format!(",policy={policy}"),
        format!(",weight={}", random.u16(1..=1000)),
        format!(",connections={}", random.u32(1..1000)),
        format!(",connection-bandwidth={}MB", random.u32(1..100)),
        format!(",bandwidth={}MB", random.u32(1..100)),
        if is_http { ",compress=true".to_owned() } else { format!(",proxy-protocol=v{}", random.u8(1..=2)) },
    ];
    settings.into_iter().filter(|_| random.bool()).collect()
}

/// Runs a command for a node, and returns its standard output.
fn output(node: &Node, arguments: &[&str]) -> String {
    let mut command = scrimp();
    command.args(arguments).arg("--config").arg(&node.config);
    let output = command.arg("--admin").arg(format!("unix:{}", node.socket.display())).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn render_prints_the_written_file_for_random_settings() {
    let seed = support::test_seed();
    let mut random = Rng::with_seed(seed);
    let cluster = Cluster::new();
    // The three balancers share 30 connections, so each may open 10.
    let templates = [
        ("nginx", &["gzip on;", " max_conns=10 "][..]),
        ("nginx-stream", &[" max_conns=10 "]),
        ("haproxy", &["compression algo gzip", " maxconn 10"]),
    ];
    let target = |template: &str| cluster.path(&format!("{template}.conf"));
    let balancers = templates.map(|(template, _)| {
        let generate = format!("template = {template:?}\ntarget = {:?}\n", target(template));
        let config =
            format!("[lb]\nmode = \"generate\"\n[lb.generate]\n{generate}check = [\"true\"]\nreload = [\"true\"]\n");
        cluster.start("lb", template, &config, &[])
    });
    let (http, tcp) = (cluster.listen().port(), [(); 7].map(|()| cluster.listen().port()));
    // The two backends disagree about most settings.
    let _backends = ["a", "b"].map(|name| {
        let origins = [Origin::http_line(name), Origin::echo()];
        let [port, tcp_port] = origins.each_ref().map(Origin::port);
        let mut apps = vec![
            format!("web:{port},listen={http},compress=true,connections=30"),
            format!("db:{tcp_port}/tcp,listen={},connections=30", tcp[0]),
        ];
        for (at, listen) in tcp.iter().enumerate().skip(1) {
            let settings = random_settings(&mut random, true);
            apps.push(format!("web-{at}:{port},listen={http},domain=web-{at}.example{settings}"));
            apps.push(format!("db-{at}:{tcp_port}/tcp,listen={listen}{}", random_settings(&mut random, false)));
        }
        (cluster.backend(name, &apps.iter().map(String::as_str).collect::<Vec<_>>()), origins)
    });
    let roster = cluster.path("roster.json");
    for (lb, (template, lines)) in balancers.iter().zip(templates) {
        for at in 1..tcp.len() {
            lb.wait_ready_backends(&format!("web-{at}"), 2);
            lb.wait_ready_backends(&format!("db-{at}"), 2);
        }
        let written = || fs::read_to_string(target(template)).unwrap_or_default();
        let context = || format!("written:\n{}\nprinted:\n{}\n{}", written(), output(lb, &["render"]), lb.log());
        // Poll, because the file follows the routes with a delay.
        poll_slowly(PATIENCE, "render prints the file, from the node and from a saved roster", context, || {
            let file = Some(written()).filter(|file| lines.iter().all(|line| file.contains(line)))?;
            fs::write(&roster, output(lb, &["apps", "--json"])).unwrap();
            let saved = output(lb, &["render", "--from", roster.to_str().unwrap()]);
            (saved == file && output(lb, &["render"]) == file).then_some(())
        });
    }
    let apps = balancers[0].json("/v1/apps");
    let web = apps["apps"].as_array().unwrap().iter().find(|app| app["name"] == "web").unwrap();
    let settings = &web["backends"][0]["settings"];
    assert!(settings["compress"] == true && settings["connections"] == 30, "{settings}");
}

#[test]
fn unknown_required_setting_refuses_only_its_application() {
    let cluster = Cluster::new();
    let key = ClusterKey(support::seeded_bytes());
    fs::write(&cluster.key, scrimp_config::key_line(&key)).unwrap();
    let (origin, listen) = (Origin::http_line("web"), cluster.listen());
    let lb = cluster.balancer("lb", "hold = \"0s\"");
    let status = lb.wait_json("/v1/status", "it has an address", |status| status["node"]["address"].is_string());

    // A backend of a later version: its applications have a setting with tag 900.
    let app = |name: &str, is_required| {
        let mut app = web(name, origin.port(), listen.port(), &[&format!("{name}.example")]);
        app.settings_mut().unknown = Some(RawField { tag: 900, is_required, value: b"new".to_vec() });
        (app, AppState::Ready)
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let newer = runtime.block_on(async {
        let config = scrimp_gossip::Config {
            invited: None,
            is_auto: false,
            cluster: status["cluster"].as_str().unwrap().parse().unwrap(),
            keys: vec![key],
            name: "newer".parse().unwrap(),
            role: Role::Backend,
            bind: "127.0.0.1:0".parse().unwrap(),
        };
        let bound = Bound::bind(config).unwrap();
        let address = bound.address();
        let newer = bound.start(address, Arc::default()).unwrap();
        newer.set_offer(Offer::new(vec![app("optional", false), app("required", true)])).await;
        newer.set_seeds(vec![status["node"]["address"].as_str().unwrap().parse().unwrap()]).await;
        newer
    });

    lb.wait_ready_backends("optional", 1);
    assert_eq!(http_get(listen, "optional.example", "/").unwrap().0, 200);
    assert_eq!(http_get(listen, "required.example", "/").unwrap().0, 503);
    let why = ["required", "a setting that this balancer's version does not know", "upgrade scrimp"];
    lb.wait_problem(&why);
    let problems = lb.wait_problem(&["application optional of newer is served without a setting"]);
    assert!(!problems.contains("(tag"), "{problems}");
    assert_eq!(lb.json("/v1/status")["refused"].as_array().unwrap().len(), 1);
    eventually("the backend is told why", || {
        let is_told = |text: String| why.iter().all(|part| text.contains(part));
        newer.join.get().offer_problems().any(|(_, problem)| is_told(problem.to_string()))
    });

    // The backend gets the tags, because only it knows the names of these settings.
    let unknown = ["optional", "required"].map(|app| OfferWarning::UnknownSettings(app.parse().unwrap(), vec![900]));
    eventually("the backend has the warnings", || newer.join.get().warnings.iter().any(|lb| lb.warnings == unknown));
}

#[test]
#[ignore = "benchmark: measures CPU time"]
fn applications_that_are_down_cost_little() {
    let (cluster, port) = (Cluster::new(), support::free_port());
    let app = |number| format!("[[app]]\nname = 'app-{number}'\nport = {port}\ndomains = ['{number}.example']\n");
    let backend = cluster.start("backend", "web", &(0..180).map(app).collect::<String>(), &[]);
    backend.wait_problem(&["is not ready", "connection refused"]);
    // Measure the first 10 s, in which the probes are most frequent.
    std::thread::sleep(Duration::from_secs(10).saturating_sub(backend.started.elapsed()));
    support::promise::time(
        "CPU time for 180 closed applications in 10 s",
        backend.cpu_time(),
        Duration::from_millis(1500),
    );
}
