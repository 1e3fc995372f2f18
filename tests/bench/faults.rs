//! Compares how many requests fail while applications restart, die or hang: behind scrimp, nginx, HAProxy, Caddy, Traefik
//! and Envoy.
//!
//! ```text
//! cargo bench --bench faults -- [FAULT...] [--peers NAME,NAME] [--list]
//! ```
//!
//! Each proxy has three applications of its own. 16 clients keep their connections and send GET and POST requests, of which
//! one in 200 takes 3 s. All proxies get the same faults from the same clients, one after another. `rivals.rs` has their
//! configurations.
#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(missing_docs, unreachable_pub)]

mod programs;
mod rivals;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::process::Signal;
use support::application::{self, Application};
use support::node::{Cluster, Node, http_get};
use support::traffic::{Account, Load, Traffic};

const PROXIES: [&str; 6] = ["scrimp", "nginx", "haproxy", "caddy", "traefik", "envoy"];

/// A fault of the applications, and the load during it.
struct Fault {
    name: &'static str,
    title: &'static str,
    run: fn(&mut [Application]),
    load: fn() -> Load,
    /// The applications close connections that are idle for longer.
    idle: Duration,
}

const FAULTS: [Fault; 5] = [
    Fault {
        name: "deploy",
        title: "each application fails its health check for 6 s, and is then restarted",
        run: |applications| {
            for application in applications {
                application.set_well(false);
                pause(6);
                application.set_well(true);
                application.start();
                pause(2);
            }
        },
        load,
        idle: Duration::from_secs(60),
    },
    Fault {
        name: "kill",
        title: "each application is killed, and starts again after 1 s",
        run: |applications| {
            for application in applications {
                application.end(Signal::KILL);
                pause(1);
                application.start();
                pause(2);
            }
        },
        load,
        idle: Duration::from_secs(60),
    },
    Fault {
        name: "away",
        title: "all applications are killed, and start again after 1 s",
        run: |applications| {
            applications.iter_mut().for_each(|application| application.end(Signal::KILL));
            pause(1);
            applications.iter_mut().for_each(Application::start);
            pause(2);
        },
        load,
        idle: Duration::from_secs(60),
    },
    Fault {
        name: "hang",
        title: "one application accepts connections, but answers nothing for 10 s",
        run: |applications| {
            applications[0].signal(Signal::STOP);
            pause(10);
            applications[0].signal(Signal::CONT);
            pause(1);
        },
        load,
        idle: Duration::from_secs(60),
    },
    Fault {
        name: "idle",
        title: "the applications close connections that are idle for 1 s",
        run: |_| pause(12),
        load: || Load { http1: 100, pause: Duration::from_secs(1), slow_every: 0, ..load() },
        idle: Duration::from_secs(1),
    },
];

fn load() -> Load {
    Load { http1: 16, http2: 0, slow_every: 200, ..Load::default() }
}

fn pause(seconds: u64) {
    thread::sleep(Duration::from_secs(seconds));
}

fn main() -> ExitCode {
    // The applications are processes of this program.
    application::serve();
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    if !arguments.iter().any(|argument| argument == "--bench") {
        println!("skipped: run it with `cargo bench --bench faults`");
        return ExitCode::SUCCESS;
    }
    arguments.retain(|argument| argument != "--bench");
    let peers = arguments.iter().position(|argument| argument == "--peers").map(|at| {
        let names = arguments.drain(at..arguments.len().min(at + 2)).nth(1).unwrap_or_default();
        names.split(',').map(str::to_owned).collect::<Vec<_>>()
    });
    if arguments.iter().any(|argument| !FAULTS.iter().any(|fault| fault.name == argument)) {
        FAULTS.iter().for_each(|fault| println!("{:8} {}", fault.name, fault.title));
        return if arguments == ["--list"] { ExitCode::SUCCESS } else { ExitCode::from(2) };
    }
    let is_chosen = |name: &&str| peers.as_ref().is_none_or(|peers| peers.iter().any(|peer| peer == name));
    let proxies: Vec<&str> = PROXIES.into_iter().filter(is_chosen).collect();
    let faults = FAULTS.iter().filter(|fault| arguments.is_empty() || arguments.iter().any(|name| name == fault.name));
    if compare(faults, &proxies) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Measures and prints a table. Returns whether everything could be measured.
fn compare<'a>(faults: impl Iterator<Item = &'a Fault>, proxies: &[&str]) -> bool {
    let mut table = format!("{:8}", "") + &proxies.iter().map(|name| format!("{name:>14}")).collect::<String>() + "\n";
    let mut is_complete = true;
    for fault in faults {
        println!("\n{}: {}", fault.name, fault.title);
        table += &format!("{:8}", fault.name);
        for proxy in proxies {
            let cell = match measure(proxy, fault) {
                Ok(account) => {
                    let slowest = account.requests.iter().map(|request| request.ended - request.began).max();
                    println!("  {proxy:8} {account}, slowest response after {:.1?}", slowest.unwrap_or_default());
                    cell(&account)
                }
                Err(problem) => {
                    println!("  {proxy:8} could not be measured: {problem:#}");
                    is_complete = false;
                    "-".to_owned()
                }
            };
            table += &format!("{cell:>14}");
        }
        table += "\n";
    }
    println!("\nFailed GET + failed POST requests, then POST requests that were executed twice:\n{table}");
    println!("No proxy can save a POST request that has reached an application before that is killed.");
    is_complete
}

/// Formats the result of one proxy and one fault, for example `0 + 3` or `0 + 3, 1`.
fn cell(account: &Account) -> String {
    let failed = account.failed();
    let posts = failed.iter().filter(|request| request.is_post).count();
    let repeated = account.repeated_posts().len();
    let repeated = if repeated > 0 { format!(", {repeated}") } else { String::new() };
    format!("{} + {posts}{repeated}", failed.len() - posts)
}

/// Starts a proxy with new applications, and sends requests while the fault happens.
fn measure(proxy: &str, fault: &Fault) -> anyhow::Result<Account> {
    let cluster = Cluster::new();
    let mut applications: Vec<Application> = (0..3).map(|_| Application::new(cluster.directory.path())).collect();
    for application in &mut applications {
        application.idle = fault.idle;
        application.start();
    }
    let ports: Vec<u16> = applications.iter().map(|application| application.port).collect();
    let listen = cluster.listen();
    let (mut nodes, mut rival) = (Vec::new(), None);
    if proxy == "scrimp" {
        nodes = scrimp(&cluster, listen, &ports);
    } else {
        rival = Some(rivals::start(proxy, cluster.directory.path(), listen, &ports)?);
    }
    let started = Instant::now();
    while !http_get(listen, "x", "/up").is_ok_and(|(status, _)| status == 200) {
        let log = || std::fs::read_to_string(cluster.path("log")).unwrap_or_default();
        ensure!(started.elapsed() < Duration::from_secs(20), "it does not answer: {}", log());
        thread::sleep(Duration::from_millis(50));
    }
    // Wait, because some proxies send no requests to an application before its second health check.
    pause(2);
    let traffic = Traffic::start(&[listen], (fault.load)());
    pause(1);
    (fault.run)(&mut applications);
    let account = traffic.stop(&applications);
    drop((nodes, rival));
    account.requests.first().context("no request was sent")?;
    Ok(account)
}

/// Starts a balancer, and a backend for each application.
fn scrimp(cluster: &Cluster, listen: SocketAddr, ports: &[u16]) -> Vec<Node> {
    let balancer = cluster.balancer("lb", "");
    let mut nodes: Vec<Node> = (1..)
        .zip(ports)
        .map(|(at, port)| {
            let app = format!("web:{port},listen={},health=/up", listen.port());
            cluster.backend(&format!("web-{at}"), &[&app])
        })
        .collect();
    balancer.wait_ready_backends("web", ports.len());
    nodes.push(balancer);
    nodes
}
