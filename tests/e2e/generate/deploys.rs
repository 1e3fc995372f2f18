//! Deploys behind a real nginx or HAProxy.

use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use scrimp_generate::{Config, TemplateSource};
use scrimp_model::certificate::ManagedSummary;
use support::application::Application;
use support::haproxy::Haproxy;
use support::nginx::{Nginx, member, pools, reload_marker, web};
use support::node::{Cluster, Successor, Via, http_get};
use support::service::Service;
use support::site::generate_mode;
use support::traffic::{Load, Traffic};
use support::{Origin, PATIENCE, Wire, eventually, ok, program, require, short_or_full, until_within};

use crate::program_site::ProgramSite;

const DIRECT: &str = "direct = ['127.0.0.0/8']";

/// Starts a site with port `auto` behind a balancer that generates the file of `config`. `path` is its `lb.direct`.
fn start_site(template: &str, config: &Config, path: &str) -> ProgramSite {
    require::sandbox();
    let site = ProgramSite::start(Cluster::new(), &[&generate_mode(template, config, path)], "auto", "", &[]);
    eventually("the site is served", || is_served(&site));
    site
}

fn is_served(site: &ProgramSite) -> bool {
    http_get(site.listen[0], "x", "/").is_ok_and(|(status, _)| status == 200)
}

/// Replaces the program several times, under GETs and POSTs on kept connections. Some requests take longer than the
/// trial of the new program. Returns how often nginx or HAProxy was reloaded meanwhile.
fn deploy_under_load(site: &ProgramSite) -> f64 {
    let reloads = || site.balancers[0].metric("scrimp_generate_reloads_total").unwrap();
    let reloads_before = reloads();
    let load = Load { http2: 0, pause: Duration::from_millis(20), slow_every: 200, ..Load::default() };
    let traffic = Traffic::start(&site.listen, load);

    for _ in 0..short_or_full(2, 20) {
        traffic.wait_for(200);
        let (status, text) = site.run(&["restart"]);
        assert!(status == 0 && !text.contains("although"), "{text}");
    }

    traffic.wait_for(200);
    traffic.stop([&site.application]).check_all_succeeded();
    reloads() - reloads_before
}

#[test]
#[ignore = "needs nginx"]
fn tunnelled_deploy_needs_no_reload_of_nginx() {
    let nginx = Nginx::start();
    let site = start_site("nginx", &nginx.config(TemplateSource::Nginx), Via::Tunnel.setting());
    assert!(deploy_under_load(&site) < 1.0, "{}", site.balancers[0].log());
}

#[test]
#[ignore = "needs haproxy"]
fn tunnelled_deploy_needs_no_reload_of_haproxy() {
    let haproxy = Haproxy::start();
    let site = start_site("haproxy", &haproxy.config(), Via::Tunnel.setting());
    assert!(deploy_under_load(&site) < 1.0, "{}", site.balancers[0].log());
}

#[test]
#[ignore = "needs haproxy"]
fn reload_of_haproxy_loses_no_request() {
    let haproxy = Haproxy::start();
    let site = start_site("haproxy", &haproxy.config(), DIRECT);
    assert!(deploy_under_load(&site) > 1.0, "the direct path needs reloads");
}

#[test]
#[ignore = "needs nginx"]
fn reload_of_nginx_loses_no_request() {
    let nginx = Nginx::start();
    let site = start_site("nginx", &nginx.config(TemplateSource::Nginx), DIRECT);
    assert!(deploy_under_load(&site) > 1.0, "the direct path needs reloads");
}

#[test]
#[ignore = "needs nginx"]
fn announced_reload_changes_no_request() {
    check_announced_reload(false);
}

#[test]
#[ignore = "needs nginx"]
fn announced_reload_changes_no_request_beside_an_h2c_application() {
    check_announced_reload(true);
}

fn check_announced_reload(has_h2c: bool) {
    require::sandbox();
    let (nginx, cluster) = (Nginx::start(), Cluster::new());
    let origin = Origin::http(|request| Some(ok(&request.line)));
    let (config, listen) = (nginx.config(TemplateSource::Nginx), cluster.listen());
    let _lb = cluster.balancer("lb", &generate_mode("nginx", &config, DIRECT));
    let _backend = cluster.backend("a", &[&format!("web:{},listen={}", origin.port(), listen.port())]);
    eventually("the site is served", || http_get(listen, "x", "/").is_ok_and(|(status, _)| status == 200));

    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let rpc = format!("rpc:{}/h2c,listen={},path=/rpc", silent.local_addr().unwrap().port(), listen.port());
    let _rpc = has_h2c.then(|| cluster.backend("b", &[&rpc]));
    eventually("the file is complete", || fs::read_to_string(&config.target).unwrap().contains("grpc_pass") == has_h2c);

    // On a host with two applications, this path is ambiguous.
    let ambiguous = "/a%2Fb//c/../%41?x=%20";
    let status = if has_h2c { 400 } else { 200 };
    eventually("nginx has loaded it", || http_get(listen, "x", ambiguous).is_ok_and(|response| response.0 == status));

    let marker = reload_marker(&config.target);
    eventually("the reload has ended", || !marker.exists());

    let odd = if has_h2c { "/a%20b//c/%41?x=%20" } else { ambiguous };
    for connection in ["keep-alive", "close"] {
        for target in ["/", odd, "/a%0Ab%3F?", "/scrimp-reload"] {
            let mut client = Wire::new(TcpStream::connect(listen).unwrap());
            client.send(format!("POST {target} HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n"));
            let response = client.response();
            assert_eq!(response.field("connection"), Some(connection), "{target}");
            assert_eq!(response.text(), format!("POST {target} HTTP/1.1"));
        }
        fs::write(&marker, "").unwrap();
    }

    eventually("a marker that a crash has left is removed", || !marker.exists());
}

/// The old process of a reload accepts connections for a second, but lacks the domains that the new one has got.
#[test]
#[ignore = "needs haproxy"]
fn stopping_haproxy_redirects_a_request_for_an_unknown_host() {
    require::sandbox();
    let (haproxy, cluster, origin) = (Haproxy::start(), Cluster::new(), Origin::named("web"));
    let listen = cluster.listen();
    let lb = cluster.balancer("lb", &generate_mode("haproxy", &haproxy.config(), DIRECT));
    let _backend =
        cluster.backend("a", &[&format!("web:{},domain=old.example,listen={}", origin.port(), listen.port())]);
    lb.wait_ready_backends("web", 1);

    let ask = || {
        let mut client = Wire::new(TcpStream::connect(listen).unwrap());
        client.send("GET //a?b HTTP/1.1\r\nhost: new.example\r\n\r\n");
        client.response()
    };
    eventually("no old process is left", || ask().status() == 404);

    haproxy.begin_stop();
    let response = std::iter::repeat_with(ask).find(|response| response.status() != 404).unwrap();
    assert_eq!((response.status(), response.field("location")), (307, Some("//new.example//a?b")));
}

#[test]
#[ignore = "needs haproxy"]
fn reload_of_haproxy_announces_the_end_of_a_kept_connection() {
    let haproxy = Haproxy::start();
    check_reload_is_announced(&start_site("haproxy", &haproxy.config(), DIRECT));
}

#[test]
#[ignore = "needs nginx"]
fn reload_of_nginx_announces_the_end_of_a_kept_connection() {
    let nginx = Nginx::start();
    check_reload_is_announced(&start_site("nginx", &nginx.config(TemplateSource::Nginx), DIRECT));
}

#[test]
#[ignore = "needs nginx"]
fn reload_is_announced_if_the_directory_of_the_file_is_private() {
    let nginx = Nginx::start();
    let config = nginx.config(TemplateSource::Nginx);
    fs::set_permissions(config.target.parent().unwrap(), fs::Permissions::from_mode(0o700)).unwrap();
    check_reload_is_announced(&start_site("nginx", &config, DIRECT));
}

#[test]
#[ignore = "needs nginx"]
fn nginx_behind_another_command_is_asked_for_its_version() {
    let nginx = Nginx::start();
    let mut config = nginx.config(TemplateSource::Nginx);
    let pools = pools(vec![member(1, "127.0.0.1", vec![web("web", 3000, 8080, &[])])]);
    let plain = scrimp_generate::preview(&config, &pools, &ManagedSummary::default()).unwrap();

    config.check.as_mut().unwrap().insert(0, "env".to_owned());
    assert_eq!(scrimp_generate::preview(&config, &pools, &ManagedSummary::default()).unwrap(), plain);
}

/// Unlike the clients of [`Traffic`], this one does not check whether its idle connection is still open.
fn check_reload_is_announced(site: &ProgramSite) {
    let mut client = Wire::new(TcpStream::connect(site.listen[0]).unwrap());

    thread::scope(|scope| {
        scope.spawn(|| assert_eq!(site.run(&["restart"]).0, 0));
        until_within("the client is asked to reconnect", 2 * PATIENCE, || {
            thread::sleep(Duration::from_millis(50));
            client.send("POST /0/0 HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n");
            let response = client.response();
            assert_eq!(response.status(), 200);
            response.field("connection") == Some("close")
        });
    });
}

/// The old process of an upgrade learns of no deploy, so it must pass its connections on.
#[test]
#[ignore = "needs nginx"]
fn kept_connections_follow_a_deploy_after_an_upgrade() {
    let nginx = Nginx::start();
    let site = start_site("nginx", &nginx.config(TemplateSource::Nginx), Via::Tunnel.setting());
    assert_eq!(site.run(&["restart"]).0, 0);
    let target = nginx.config(TemplateSource::Nginx).target;
    let file = fs::read_to_string(&target).unwrap();

    let traffic = Traffic::start(&site.listen, Load { http1: 1, http2: 0, slow_every: 0, ..Load::light() });
    traffic.wait_for(10);
    let _successor = Successor::alongside(&site.balancers[0]);
    let (status, text) = site.run(&["restart"]);
    assert!(status == 0 && !text.contains("although"), "{text}");

    traffic.wait_for(10);
    traffic.stop([&site.application]).check_all_succeeded();
    assert_eq!(fs::read_to_string(&target).unwrap(), file);
}

#[test]
#[ignore = "interop: needs nginx and the first release"]
fn change_of_version_that_keeps_the_paths_needs_no_reload_of_nginx() {
    require::sandbox();
    let nginx = Nginx::start();
    change_versions_without_a_reload("nginx", &nginx.config(TemplateSource::Nginx));
}

#[test]
#[ignore = "interop: needs haproxy and the first release"]
fn change_of_version_that_keeps_the_paths_needs_no_reload_of_haproxy() {
    require::sandbox();
    let haproxy = Haproxy::start();
    change_versions_without_a_reload("haproxy", &haproxy.config());
}

fn change_versions_without_a_reload(template: &str, config: &Config) {
    let (old, new) = (require::tool("first-release/scrimp"), PathBuf::from(program()));
    let mut cluster = Cluster::new();
    let mut application = Application::new(cluster.directory.path());
    application.start();
    let listen = cluster.listen();

    let settings = generate_mode(template, config, DIRECT);
    let lb = Service::start(&mut cluster, "lb", &old, |cluster, bind| {
        cluster.balancer_at(cluster.ip, "lb", &settings, bind)
    });
    let app = format!(
        "[[app]]\nname = 'web'\nport = {}\nlisten = {}\nheaders = {{ X-Frame-Options = 'DENY' }}",
        application.port,
        listen.port()
    );
    let backend = Service::start(&mut cluster, "a", &old, |cluster, bind| cluster.start("backend", "a", &app, bind));
    eventually("the site is served", || http_get(listen, "x", "/").is_ok_and(|(status, _)| status == 200));
    let file = fs::read_to_string(&config.target).unwrap();

    let traffic = Traffic::start(&[listen], Load { http2: 0, slow_every: 0, ..Load::default() });
    for (service, program) in [(&lb, &new), (&backend, &new), (&lb, &old)] {
        traffic.wait_for(200);
        service.upgrade(program);
        eventually("the file is up to date", || lb.node.metric("scrimp_generate_up_to_date") == Some(1.0));
        traffic.wait_for(200);
        assert_eq!(fs::read_to_string(&config.target).unwrap(), file);
        assert_eq!(lb.node.metric("scrimp_generate_reloads_total"), Some(0.0), "{}", lb.node.log());
    }
    traffic.stop([&application]).check_all_succeeded();
}

#[test]
#[ignore = "needs haproxy"]
fn haproxy_of_a_killed_balancer_prevents_a_restart() {
    let haproxy = Haproxy::start();
    let mut site = start_site("haproxy", &haproxy.config(), DIRECT);
    assert_eq!(site.run(&["restart"]).0, 0);

    // The restart begins before the gossip has noticed the loss.
    site.balancers[0].kill();
    let (status, text) = site.run(&["restart"]);
    assert!(status == 1 && text.contains("balancer lb0 is stopped"), "{text}");
    assert!(is_served(&site));

    let _successor = Successor::alongside(&site.backend);
    let (status, text) = site.run(&["restart"]);
    assert!(status == 1 && text.contains("nothing has changed: balancer lb0 is stopped"), "{text}");
}

#[test]
#[ignore = "needs nginx"]
fn other_server_at_the_address_of_a_lost_balancer_blocks_nothing() {
    require::sandbox();
    let mut nginx = Nginx::start();
    let cluster = Cluster::new();
    let mut balancer = cluster.balancer("lb", &generate_mode("nginx", &nginx.config(TemplateSource::Nginx), DIRECT));

    let command = Application::new(cluster.directory.path()).command_without_port();
    let arguments: Vec<&str> =
        ["--app", "web:auto", "--"].into_iter().chain(command.iter().map(String::as_str)).collect();
    let backend = cluster.start("backend", "a", "", &arguments);
    balancer.wait_ready_backends("web", 1);
    backend.expect("restart", 0, &[]);

    balancer.end();
    backend.expect("restart", 1, &["balancer lb is stopped"]);

    nginx.stop();
    fs::write(nginx.config(TemplateSource::Nginx).target, "server { listen 80; return 200 other; }").unwrap();
    nginx.launch();
    backend.expect("restart", 0, &[]);
}

#[test]
fn only_a_recent_nginx_gets_keepalive_min_timeout() {
    for (version, is_known) in [("nginx/1.22.1", false), ("nginx/1.28.0 (Ubuntu)", true), ("freenginx/1.28.0", false)] {
        let cluster = Cluster::new();
        let program = cluster.path("nginx");
        fs::write(&program, format!("#!/bin/sh\necho 'nginx version: {version}' >&2\n")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();

        let target = cluster.path("out.conf");
        let settings = super::settings("nginx", &target, &[program.display().to_string()], &["true".to_owned()]);
        let _balancer = cluster.start("lb", "lb", &settings, &[]);

        eventually("the file is written", || target.exists());
        let text = fs::read_to_string(&target).unwrap();
        assert_eq!(text.contains("keepalive_min_timeout 5000ms;"), is_known, "{version}: {text}");
    }
}
