//! Shows each main path once, with real nodes on loopback. `tests/e2e` has the details, and only `tests/run` runs those.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;

use support::node::{Cluster, Via, http_get, receive, run};
use support::{Origin, Site, program};

/// Returns the different bodies of 20 responses, which must all have status 200.
fn bodies(listen: SocketAddr, host: &str, path: &str) -> Vec<String> {
    let body = |_| {
        let (status, body) = http_get(listen, host, path).unwrap();
        assert_eq!(status, 200, "{body}");
        body
    };
    (0..20).map(body).collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn backend_joins_through_the_seed_store_and_leaves() {
    let origin = Origin::named("web");
    let mut site = Site::new("").with_backend("web-1", origin.port());
    site.backends[0].wait_alive(&["lb", "web-1"]);
    site.lb.expect("members", 0, &["web-1", "alive"]);
    assert!(site.backends[0].end().success());
    site.lb.wait_alive(&["lb"]);
}

#[test]
fn requests_are_routed_by_host() {
    let site = Site::new("");
    let origins = ["shop", "blog"].map(|name| (name, Origin::named(name)));
    let _backends = origins.each_ref().map(|(name, origin)| {
        let app = format!("{name}:{},listen={},domain={name}.example", origin.port(), site.listen.port());
        site.cluster.backend(name, &[&app])
    });
    for (name, _) in &origins {
        site.lb.wait_ready_backends(name, 1);
        assert_eq!(bodies(site.listen, &format!("{name}.example"), "/"), [*name]);
    }
    assert_eq!(http_get(site.listen, "other.example", "/").unwrap().0, 404);
}

#[test]
fn failed_request_is_retried_and_listed_as_saved() {
    let broken = Origin::http(|request| (!request.line.contains("/cart")).then(|| support::ok("broken")));
    let good = Origin::named("good");
    let site = Site::new("").with_backend("web-1", broken.port()).with_backend("web-2", good.port());
    support::eventually("a request meets the broken backend", || {
        assert_eq!(http_get(site.listen, "shop.example", "/cart").unwrap(), (200, "good".to_owned()));
        site.lb.json("/v1/errors")["saved"][0]["backend"] == "web-1"
    });
    site.lb.expect("errors", 0, &["GET shop.example/cart (saved by a retry)", "no failed requests"]);
}

#[test]
fn tcp_connection_reaches_its_backend() {
    let origin = Origin::line("db");
    let site = Site::new("").with_backend("db-1", format!("{}/tcp", origin.port()));
    assert_eq!(receive(site.listen).unwrap(), "db\n");
}

#[test]
fn invited_backend_is_reached_through_the_tunnel() {
    let origin = Origin::named("web");
    let site = Site::new(Via::Tunnel.setting());
    let _backend = site.cluster.invited_backend("web-1", &[], &[&site.web(origin.port())]);
    site.lb.wait_ready_via("web", 1, Via::Tunnel);
    assert_eq!(bodies(site.listen, "shop.example", "/"), ["web"]);
}

#[test]
fn good_release_is_deployed_and_a_broken_one_refused() {
    let site = Site::new("");
    let release = site.cluster.path("release.json");
    fs::write(&release, r#"{"version": 1}"#).unwrap();
    let command = [&program(), "demo-app", "--name", "shop", "--release", release.to_str().unwrap()];
    let app = site.web("auto,health=/up");
    let mut backend = site.cluster.start("backend", "web-1", "", &[&["--app", &app, "--"][..], &command].concat());
    site.lb.wait_ready_backends("web", 1);
    assert_eq!(bodies(site.listen, "shop.example", "/"), ["GET / served by shop, version 1\n"]);

    for (next, status) in [(r#"{"version": 2}"#, 0), (r#"{"version": 3, "fault": "Home"}"#, 1)] {
        fs::write(&release, next).unwrap();
        backend.expect("restart", status, &[]);
        assert_eq!(bodies(site.listen, "shop.example", "/"), ["GET / served by shop, version 2\n"]);
    }
    backend.end();
}

/// The reload is slow, so this test also fails if a revision counts as in use before it is loaded.
#[test]
fn generated_file_is_loaded_with_the_new_backend() {
    let cluster = Cluster::new();
    let [target, loaded] = ["scrimp.conf", "loaded.conf"].map(|name| cluster.path(name));
    let reload = format!("sleep 0.5 && cp {target:?} {loaded:?}.new && mv {loaded:?}.new {loaded:?}");
    let generate = format!("target = {target:?}\ncheck = ['true']\nreload = ['sh', '-c', '{reload}']");
    let lb = cluster.start("lb", "lb", &format!("[lb]\nmode = 'generate'\n[lb.generate]\n{generate}"), &[]);
    let origin = Origin::named("web");
    let app = format!("web:{},listen={},domain=shop.example", origin.port(), cluster.listen().port());
    let _backend = cluster.backend("web-1", &[&app]);
    lb.wait_ready_backends("web", 1);
    let text = fs::read_to_string(loaded).unwrap();
    assert!(text.contains(&format!("server {}", origin.address)) && text.contains("shop.example"), "{text}");
}

#[test]
fn check_names_a_wrong_key_and_help_lists_the_commands() {
    let cluster = Cluster::new();
    let config = cluster.path("config.toml");
    fs::write(&config, "[lb]\npolicyy = 'hash'\n").unwrap();
    let (status, text) = run(&["check", "--config", config.to_str().unwrap()]);
    assert!(status.code() == Some(78) && text.contains("policyy"), "{status}: {text}");
    let (status, text) = run(&["--help"]);
    assert!(status.success() && text.contains("invite"), "{status}: {text}");
}

#[test]
fn former_commands_give_their_new_name() {
    let cases = [("migrate nginx.conf", "scrimp translate"), ("remove web-1", "scrimp revoke")];
    for (command, new_name) in cases {
        let (status, text) = run(&Vec::from_iter(command.split(' ')));
        assert!(status.code() == Some(2) && text.contains(new_name), "{command}: {status}: {text}");
    }
}
