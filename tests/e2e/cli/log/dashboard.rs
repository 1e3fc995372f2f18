//! The Grafana dashboard in `deploy`, with a real Prometheus that reads the metrics of a cluster.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use support::node::Cluster;
use support::{Origin, Running, eventually_within, free_port, require, tls};

/// Time in which all panels must have data. A rate needs two scrapes.
const LIMIT: Duration = Duration::from_secs(40);

#[test]
#[ignore = "interop: needs prometheus and curl"]
fn each_panel_of_the_dashboard_has_data() {
    let (cluster, origin, authority) = (Cluster::new(), Origin::named("web"), tls::Authority::new());
    let (at, site) = (cluster.listen(), authority.site("site", &["a.example"]));
    let (metrics, prometheus) = (format!("127.0.0.1:{}", free_port()), format!("127.0.0.1:{}", free_port()));
    let certificate = format!("[[lb.certificate]]\nchain = {:?}\nkey = {:?}\n", site.files.chain, site.files.key);
    let socket = format!("unix:{}", cluster.path("lb.sock").display());
    let config = format!("[lb]\nbind = [\"{}\"]\n{certificate}", cluster.ip);
    let lb = cluster.start("lb", "lb", &config, &["--admin", &socket, "--admin", &metrics]);
    let _backend = cluster.backend("web-1", &[&format!("web:{},listen={}", origin.port(), at.port())]);
    lb.wait_ready_backends("web", 1);

    let scrape = format!(
        "global:\n  scrape_interval: 1s\nscrape_configs:\n- job_name: scrimp\n  static_configs:\n  - targets: ['{metrics}']\n"
    );
    fs::write(cluster.path("prometheus.yml"), scrape).unwrap();
    let log = fs::File::create(cluster.path("prometheus.log")).unwrap();
    let _prometheus = require::command("prometheus")
        .arg(format!("--config.file={}", cluster.path("prometheus.yml").display()))
        .arg(format!("--storage.tsdb.path={}", cluster.path("data").display()))
        .arg(format!("--web.listen-address={prometheus}"))
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .map(Running)
        .unwrap();

    let dashboard: Value = serde_json::from_str(include_str!("../../../../deploy/grafana.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let expressions: Vec<String> = targets
        .map(|target| target["expr"].as_str().unwrap().replace("$app", ".*").replace("$__rate_interval", "10s"))
        .collect();
    assert!(expressions.len() >= 10 && !expressions.iter().any(|expression| expression.contains('$')));
    let has_data = |expression: &String| {
        let query = format!("query={expression}");
        let url = format!("http://{prometheus}/api/v1/query");
        let output = require::command("curl").args(["-s", "--data-urlencode", &query, &url]).output().unwrap();
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        answer["data"]["result"].as_array().is_some_and(|series| !series.is_empty())
    };
    let missing = || expressions.iter().filter(|expression| !has_data(expression)).collect::<Vec<_>>();
    let context = || format!("{:#?}\n{}", missing(), fs::read_to_string(cluster.path("prometheus.log")).unwrap());
    eventually_within(LIMIT, "each expression returns data", context, || {
        let mut stream = tls::connect(at, &tls::any_client(), None).unwrap();
        assert!(tls::get(&mut stream, "a.example", "/").unwrap().0.starts_with("http/1.1 200"));
        std::thread::sleep(Duration::from_millis(200));
        missing().is_empty().then_some(())
    });
}
