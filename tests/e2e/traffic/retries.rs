//! Applications that are busy, and requests that must run only once.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use scrimp_generate::TemplateSource;
use support::django::Django;
use support::frames::{self, Client};
use support::nginx::{Nginx, wait_for_old_workers};
use support::node::{Cluster, Node, http_get, run};
use support::recorder::Gate;
use support::{Origin, PATIENCE, Wire, eventually, ok, repository, require, short_or_full, tls};

/// Sends a request on a new connection, and does not wait for the response.
fn send(address: SocketAddr, method: &str, target: &str, body: &str) -> Wire {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(3 * PATIENCE)).unwrap();
    let mut wire = Wire::new(stream);
    wire.send(format!("{method} {target} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
    wire
}

/// Starts a balancer that writes the configuration of `nginx`, and then nginx.
pub(crate) fn generating(cluster: &Cluster, nginx: &mut Nginx, more: &str) -> Node {
    require::sandbox();
    let config = nginx.config(TemplateSource::Nginx);
    std::fs::write(&config.target, "# from before\n").unwrap();
    nginx.launch();
    let (target, check, reload) = (config.target, config.check.unwrap(), config.reload.unwrap());
    let generate = format!("template = \"nginx\"\ntarget = {target:?}\ncheck = {check:?}\nreload = {reload:?}\n");
    cluster.start("lb", "lb", &format!("[lb]\nmode = \"generate\"\n[lb.generate]\n{generate}{more}"), &[])
}

/// Keeps the only process of an application busy with a POST, and checks that other requests wait for it.
fn requests_wait_behind_a_slow_post(cluster: &Cluster, listen: SocketAddr) {
    let django = Django::start();
    let _backend = cluster.backend("one", &[&format!("web:{},listen={},health=/up", django.port, listen.port())]);
    eventually("the site answers", || matches!(http_get(listen, "localhost", "/"), Ok((200, _))));
    wait_for_old_workers();
    let mut wires = vec![send(listen, "POST", &format!("/slow?seconds={}", short_or_full(9, 16)), "")];
    while !wires[0].is_readable() {
        wires.push(send(listen, "GET", "/", ""));
        thread::sleep(Duration::from_millis(500));
    }
    let statuses: Vec<u16> = wires.iter_mut().map(|wire| wire.response().status()).collect();
    assert!(statuses.iter().all(|status| *status == 200), "{statuses:?}");
}

#[test]
#[ignore = "interop: needs django"]
fn requests_wait_for_a_busy_application() {
    let cluster = Cluster::new();
    let _lb = cluster.balancer("lb", "hold = \"500ms\"\n");
    requests_wait_behind_a_slow_post(&cluster, cluster.listen());
}

#[test]
#[ignore = "interop: needs django and nginx"]
fn requests_wait_for_a_busy_application_behind_nginx() {
    let (cluster, mut nginx) = (Cluster::new(), Nginx::prepare());
    let _lb = generating(&cluster, &mut nginx, "");
    requests_wait_behind_a_slow_post(&cluster, cluster.listen());
}

#[test]
fn busy_listed_backend_is_preferred_to_a_failing_one() {
    let cluster = Cluster::new();
    let (gate, listen) = (Gate::new(), cluster.listen());
    let held = gate.clone();
    let busy = Origin::http(move |request| {
        if request.line.contains("/up") {
            held.wait();
        }
        Some(ok("busy"))
    });
    let failing = Origin::http(|_| Some(b"HTTP/1.1 500 Error\r\ncontent-length: 0\r\n\r\n".to_vec()));
    let app = format!(
        "[[app]]\nname = \"web\"\nport = 80\nlisten = {}\nhealth = \"/up\"\nbackends = [\"{}\", \"{}\"]\n",
        listen.port(),
        busy.address,
        failing.address
    );
    let lb = cluster.balancer("lb", &app);
    lb.wait_json("/v1/apps", "it is busy", |apps| apps.to_string().contains("last resort"));
    eventually("the port is open", || TcpStream::connect(listen).is_ok());
    assert_eq!([(); 6].map(|()| http_get(listen, "x", "/").unwrap().0), [200; 6]);
    gate.open();
}

#[test]
fn tls_handshake_waits_for_a_busy_application() {
    let (cluster, gate) = (Cluster::new(), Gate::new());
    let (config, held) = (tls::Authority::new().site("app", &["app"]).server(), gate.clone());
    let origin = Origin::start(move |stream| {
        held.wait();
        let mut stream = tls::accept(stream, &config);
        if tls::read_head(&mut stream).is_ok() {
            let _ = stream.write_all(&ok("done"));
        }
    });
    let settings = "hold = \"0s\"\n[lb.timeouts]\nconnect = \"200ms\"\n[lb.backend-tls]\nverify = \"off\"\n";
    let (lb, listen) = (cluster.balancer("lb", settings), cluster.listen());
    let backend =
        cluster.backend("one", &[&format!("web:{}/https,listen={},health=/up", origin.port(), listen.port())]);
    backend.wait_json("/v1/apps", "the check times out", |apps| apps.to_string().contains("no response from"));
    lb.wait_json("/v1/apps", "it is busy", |apps| apps.to_string().contains("last resort"));
    eventually("the port is open", || TcpStream::connect(listen).is_ok());
    let mut post = send(listen, "POST", "/", "");
    // Keep the application busy for longer than several connect timeouts.
    thread::sleep(Duration::from_secs(1));
    gate.open();
    assert_eq!(post.response().text(), "done");
}

#[test]
#[ignore = "interop: needs django"]
fn busy_new_program_is_not_rolled_back() {
    let mut cluster = Cluster::new();
    let variables = [("PYTHONPATH", require::tool("django")), ("REQUESTS", cluster.path("requests"))];
    cluster.env = variables.map(|(name, path)| (name.to_owned(), path.display().to_string())).to_vec();
    let (lb, listen) = (cluster.balancer("lb", ""), cluster.listen());
    let (app, tools) = (format!("web:auto,listen={}", listen.port()), repository("tests/tools"));
    let gunicorn = ["python3", "-B", "-m", "gunicorn", "--chdir", tools.to_str().unwrap(), "django_site"];
    let backend = cluster.start("backend", "one", "", &[&["--app", &app, "--"][..], &gunicorn].concat());
    lb.wait_ready_backends("web", 1);
    let admin = format!("unix:{}", backend.socket.display());
    thread::scope(|scope| {
        let restart = scope.spawn(|| run(&["restart", "--admin", &admin]));
        eventually("the new program takes over", || backend.log().contains("takes over"));
        (0..10).for_each(|_| assert_eq!(http_get(listen, "localhost", "/").unwrap().0, 200));
        assert_eq!(send(listen, "POST", "/slow?seconds=4", "").response().status(), 200);
        let (status, said) = restart.join().unwrap();
        assert!(status.success(), "{said}");
    });
}

/// Sends a slow request to one of two applications with one process each, and checks that it runs once.
fn slow_request_runs_once(method: &str, body: &str) {
    let cluster = Cluster::new();
    let (lb, listen) = (cluster.balancer("lb", ""), cluster.listen());
    let sites = [Django::start(), Django::start()];
    let start =
        |at: usize| cluster.backend(&format!("b{at}"), &[&format!("web:{},listen={}", sites[at].port, listen.port())]);
    let _backends = [start(0), start(1)];
    lb.wait_ready_backends("web", 2);
    (0..6).for_each(|_| assert_eq!(http_get(listen, "localhost", "/").unwrap().0, 200));
    assert_eq!(send(listen, method, "/item?seconds=5", body).response().status(), 200);
    let runs = sites.iter().flat_map(Django::requests).filter(|request| request.ends_with("/item"));
    assert_eq!(runs.count(), 1);
}

#[test]
#[ignore = "interop: needs django"]
fn slow_delete_runs_once() {
    slow_request_runs_once("DELETE", "");
}

#[test]
#[ignore = "interop: needs django"]
fn slow_put_runs_once() {
    slow_request_runs_once("PUT", "content");
}

/// Starts an h2c application that counts its requests, and resets each of them.
fn resetting_h2c_origin(requests: &Arc<AtomicUsize>) -> Origin {
    let requests = Arc::clone(requests);
    Origin::start(move |mut stream| {
        if stream.read_exact(&mut [0; frames::PREFACE.len()]).is_err() {
            return;
        }
        let mut peer = Client::without_preface(stream);
        peer.send(frames::SETTINGS, 0, 0, []);
        let (mut input, mut buffer) = (Vec::new(), [0; 4096]);
        while let Ok(count @ 1..) = peer.stream.read(&mut buffer) {
            input.extend_from_slice(&buffer[..count]);
            while let Some(frame) = frames::next(&input) {
                input.drain(..9 + frame.payload.len());
                if frame.kind == frames::HEADERS {
                    requests.fetch_add(1, Ordering::SeqCst);
                    peer.reset(frame.stream, frames::INTERNAL_ERROR);
                }
            }
        }
    })
}

#[test]
fn delete_is_not_repeated_after_a_stream_reset() {
    let (cluster, requests) = (Cluster::new(), Arc::default());
    let (lb, listen) = (cluster.balancer("lb", ""), cluster.listen());
    let origins = [(); 2].map(|()| resetting_h2c_origin(&requests));
    let spec = |at: usize| format!("web:{}/h2c,listen={}", origins[at].port(), listen.port());
    let _backends = [0, 1].map(|at| cluster.backend(&format!("b{at}"), &[&spec(at)]));
    lb.wait_ready_backends("web", 2);
    assert_eq!(send(listen, "DELETE", "/item", "").response().status(), 502);
    assert_eq!(requests.load(Ordering::SeqCst), 1);
}

#[test]
fn delete_stays_with_a_backend_whose_node_is_silent() {
    let (cluster, gate, runs) = (Cluster::new(), Gate::new(), Arc::new(AtomicUsize::new(0)));
    let (lb, listen) = (cluster.balancer("lb", ""), cluster.listen());
    let start = |name: &'static str| {
        let (held, runs) = (gate.clone(), Arc::clone(&runs));
        let origin = Origin::http(move |request| {
            if request.line.starts_with("DELETE") && runs.fetch_add(1, Ordering::SeqCst) == 0 {
                held.wait();
            }
            Some(ok(name))
        });
        (cluster.backend(name, &[&format!("web:{},listen={}", origin.port(), listen.port())]), origin)
    };
    let (mut first, _origin) = start("first");
    lb.wait_ready_backends("web", 1);
    let mut delete = send(listen, "DELETE", "/item", "");
    eventually("the request runs", || runs.load(Ordering::SeqCst) == 1);
    let _second = start("second");
    lb.wait_ready_backends("web", 2);
    // The application keeps running without its node.
    first.kill();
    lb.wait_alive(&["lb", "second"]);
    lb.wait_ready_backends("web", 1);
    gate.open();
    assert_eq!((delete.response().text(), runs.load(Ordering::SeqCst)), ("first", 1));
}

#[test]
#[ignore = "needs nginx"]
fn nginx_does_not_repeat_a_delete_after_a_timeout() {
    let (cluster, mut nginx) = (Cluster::new(), Nginx::prepare());
    let _lb = generating(&cluster, &mut nginx, "[lb.timeouts]\nresponse = \"1s\"\nresponse-pause = \"1s\"\n");
    let (gate, runs, listen) = (Gate::new(), Arc::new(AtomicUsize::new(0)), cluster.listen());
    let names = ["first", "second"];
    let _backends = names.map(|name| {
        let (held, runs) = (gate.clone(), Arc::clone(&runs));
        let origin = Origin::http(move |request| {
            if request.line.starts_with("DELETE") {
                runs.fetch_add(1, Ordering::SeqCst);
                held.wait();
            }
            Some(ok(name))
        });
        (cluster.backend(name, &[&format!("web:{},listen={}", origin.port(), listen.port())]), origin)
    });
    for name in names {
        eventually(name, || http_get(listen, "x", "/").is_ok_and(|(_, body)| body == name));
    }
    wait_for_old_workers();
    assert_eq!(send(listen, "DELETE", "/item", "").response().status(), 504);
    eventually("the request has arrived", || runs.load(Ordering::SeqCst) > 0);
    assert_eq!(runs.load(Ordering::SeqCst), 1);
    gate.open();
}
