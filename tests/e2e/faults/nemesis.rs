//! Executes the steps of a history. Each fault has a thread of its own, and the operator has one for all planned work.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use support::{PATIENCE, Wire, eventually, eventually_within, require};

use super::checks::{Invariant, Violation, retry};
use super::clients::{App, SHOP, USER};
use super::history::{Action, Fault, Host, Step, Work};
use super::program::HOLD;
use super::services::{self, S3_PORT};
use super::world::{ADDRESS_STEP, Machine, World, next_address};

/// How long the operator retries a command that fails because of a fault. All faults are over sooner.
const PERSISTENCE: Duration = Duration::from_secs(70);

/// Executes all steps, and returns when the last one has finished. Returns the planned work that has failed.
pub(super) fn run(world: &World, began: Instant) -> Vec<Violation> {
    let take = |step: &Step| {
        sleep((began + step.at).saturating_duration_since(Instant::now()));
        world.note(format_args!("BEGIN {step}"));
        let machine = world.machine(step.host);
        let violation = match step.action {
            Action::Fault(fault) => {
                cause(world, machine, fault, &|| sleep(step.lasts));
                None
            }
            Action::Planned(work) => {
                perform(world, machine, work).err().map(|error| Invariant::PlannedWork.broken(error))
            }
        };
        world.note(format_args!("END {step}"));
        violation
    };
    let (faults, planned): (Vec<&Step>, _) = world.history.steps.iter().partition(|step| step.is_fault());
    thread::scope(|scope| {
        for fault in faults {
            scope.spawn(|| take(fault));
        }
        planned.into_iter().filter_map(take).collect()
    })
}

/// Causes a fault while `wait` runs.
fn cause(world: &World, machine: &Machine, fault: Fault, wait: &dyn Fn()) {
    let (lab, host) = (&world.lab, machine.host);
    let both_ways =
        |condition: &str| ["iifname", "oifname"].map(|way| format!("{way} {} {condition}", lab.port(host.edge())));
    let way = |from: Host, to: Host| {
        format!(
            "iifname {} ip daddr & 255.255.255.{} == {}",
            lab.port(from.edge()),
            ADDRESS_STEP - 1,
            lab.address(to.edge())
        )
    };
    match fault {
        Fault::Kill => {
            let _power = machine.power.lock().unwrap();
            kill(world, machine, |name| name == "scrimp");
            wait();
            world.start_node(machine);
        }
        Fault::Freeze => {
            let _power = machine.power.lock().unwrap();
            world.signal(machine, Signal::STOP, |_| true);
            wait();
            world.signal(machine, Signal::CONT, |_| true);
        }
        Fault::Reboot | Fault::RebootWithoutState | Fault::RebootWithCutState => {
            let _power = machine.power.lock().unwrap();
            drop_packets(world, &both_ways(""), &|| {
                cut_power(world, machine, fault);
                wait();
            });
            if let Some(nginx) = &machine.nginx {
                lab.inside(host.name(), || nginx.lock().unwrap().launch());
            }
            world.start_node(machine);
        }
        Fault::LateJoin => {
            let _power = machine.power.lock().unwrap();
            world.signal(machine, Signal::TERM, |name| name == "scrimp");
            wait();
            cut_power(world, machine, Fault::RebootWithoutState);
            cause(world, machine, Fault::NewAddress, wait);
            world.start_node(machine);
        }
        Fault::Isolation => drop_packets(world, &both_ways(""), wait),
        Fault::Partition { peer } => drop_packets(world, &[way(host, peer), way(peer, host)], wait),
        Fault::OneWayPartition { peer } => drop_packets(world, &[way(host, peer)], wait),
        Fault::Loss { percent } => drop_packets(world, &both_ways(&format!("numgen random mod 100 < {percent}")), wait),
        Fault::SmallMtu => drop_packets(world, &both_ways("ip length > 1280"), wait),
        Fault::Delay { round_trip_ms } => {
            let _delay = world.delay.lock().unwrap();
            lab.with_delay(host.edge(), round_trip_ms, wait);
        }
        Fault::NarrowLine => {
            let _interface = machine.interface.lock().unwrap();
            configure(world, host, "tc qdisc add dev eth0 root tbf rate 256kbit burst 4k latency 1500ms");
            wait();
            configure(world, host, "tc qdisc del dev eth0 root");
        }
        // Linux forgets the connections that it has masqueraded when their address is deleted.
        Fault::NewAddress | Fault::NatForgets => {
            let _interface = machine.interface.lock().unwrap();
            let old = *machine.address.lock().unwrap();
            let new = if fault == Fault::NewAddress { next_address(old) } else { old };
            configure(world, host, "ip -4 address flush dev eth0");
            configure(world, host, &format!("ip address add {new}/24 dev eth0"));
            *machine.address.lock().unwrap() = new;
        }
        Fault::FullDisk => {
            let mut ballast = tempfile::tempfile_in(machine.state()).unwrap();
            while ballast.write_all(&[0; 4096]).is_ok() {}
            wait();
        }
        Fault::SlowRequests => {
            let (address, hold) = ((*machine.address.lock().unwrap(), 80).into(), world.posts().with_file_name(HOLD));
            File::create(&hold).unwrap();
            let send = |number| {
                let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1)).ok()?;
                write!(stream, "POST /slow?{number} HTTP/1.1\r\nhost: {SHOP}\r\ncontent-length: 0\r\n\r\n").ok()?;
                Some(stream)
            };
            let _open: Vec<_> = lab.inside("client", || (0..9).map_while(send).collect());
            wait();
            fs::remove_file(hold).unwrap();
        }
        Fault::StoreDown => {
            let chain = format!("type filter hook input priority 0; tcp dport {S3_PORT} reject with tcp reset;");
            with_chain(world, services::HOST, "inet", &chain, wait);
        }
    }
}

/// Runs a command on the host that connects `host` to the switch: see [`Host::edge`].
fn configure(world: &World, host: Host, line: &str) {
    let (program, arguments) = line.split_once(' ').unwrap();
    let mut command = require::command(program);
    command.args(arguments.split(' '));
    let output = world.lab.inside(host.edge(), || command.output().unwrap());
    assert!(output.status.success(), "{line}: {output:?}");
}

/// Lets the switch drop the packets that fulfil one of the `conditions` of nftables.
fn drop_packets(world: &World, conditions: &[String], wait: &dyn Fn()) {
    let rules: String = conditions.iter().map(|condition| format!("{condition} drop; ")).collect();
    with_chain(world, "switch", "bridge", &format!("type filter hook forward priority 0; {rules}"), wait);
}

fn with_chain(world: &World, host: &str, family: &str, chain: &str, wait: &dyn Fn()) {
    let table = format!("table {family} fault{}", fastrand::u64(..));
    world.lab.nft(host, &format!("{table} {{\nchain packets {{ {chain} }}\n}}\n"));
    wait();
    world.lab.nft(host, &format!("delete {table}\n"));
}

fn kill(world: &World, machine: &Machine, chosen: fn(&str) -> bool) {
    eventually("the processes have ended", || world.signal(machine, Signal::KILL, chosen) == 0);
    // Also wait for the port: a process leaves the process list before its last thread has closed the sockets.
    let is_free = || world.lab.inside(machine.host.name(), || UdpSocket::bind("0.0.0.0:7377").is_ok());
    eventually("the gossip port is free", is_free);
    // With a full disk, the node may not have saved what it has learned since it lost its state. So this kill counts as
    // another loss of state.
    let mut amnesias = machine.amnesias.lock().unwrap();
    if !amnesias.is_empty() && world.history.has(Action::Fault(Fault::FullDisk)) {
        amnesias.push(Instant::now());
    }
}

fn cut_power(world: &World, machine: &Machine, fault: Fault) {
    // Spare `ip` and `tc`, which other faults are running.
    kill(world, machine, |name| !["ip", "tc"].contains(&name));
    machine.nginx.iter().for_each(|nginx| nginx.lock().unwrap().stop());
    // Destroy the TCP sockets, or the kernel would close them properly once the cable is back.
    world.lab.inside(machine.host.name(), || {
        require::command("ss").args(["--kill", "--tcp", "--numeric"]).output().unwrap()
    });
    match fault {
        Fault::RebootWithoutState => each_file(&machine.state(), |path| fs::remove_file(path).unwrap()),
        Fault::RebootWithCutState => each_file(&machine.state(), |path| {
            let file = File::options().write(true).open(path).unwrap();
            file.set_len(file.metadata().unwrap().len() / 2).unwrap();
        }),
        _ => return,
    }
    machine.amnesias.lock().unwrap().push(Instant::now());
}

fn each_file(directory: &Path, change: fn(&Path)) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            each_file(&path, change);
        } else if path.is_file() {
            change(&path);
        }
    }
}

/// Runs a command once. A fault excuses its failure.
fn attempt(world: &World, command: impl FnOnce() -> Result<String, String>) -> Result<(), String> {
    command().err().filter(|_| world.history.is_planned()).map_or(Ok(()), Err)
}

/// Runs a command until it succeeds. Without a fault, it must do so at once.
fn insist(world: &World, command: impl FnMut() -> Result<String, String>) -> Result<(), String> {
    retry(if world.history.is_planned() { Duration::ZERO } else { PERSISTENCE }, command).map(drop)
}

fn perform(world: &World, machine: &Machine, work: Work) -> Result<(), String> {
    match work {
        Work::Deploy => attempt(world, || world.command(machine, "restart sites streams --deadline 10s")),
        Work::Reload => attempt(world, || world.command(machine, "reload")),
        Work::Upgrade => {
            attempt(world, || upgrade(machine))?;
            // A fault can make the new process fail its check. That stays a problem until the operator reloads.
            if machine.node().log().contains("could not replace this process") {
                insist(world, || world.command(machine, "reload"))?;
            }
            attempt(world, || retry(Duration::from_secs(5), || is_in_use(world, machine)))
        }
        Work::Drain => {
            // Drain only applications that have another backend, because the only backend of an application stays in
            // use.
            let shared = world.apps(machine.host).filter(|app| app.hosts(world.history.has_nginx).len() > 1);
            let apps = Vec::from_iter(shared.map(App::name)).join(" ");
            attempt(world, || world.command(machine, &format!("drain --deadline 10s {apps}")))?;
            insist(world, || world.command(machine, &format!("undrain {apps}")))?;
            attempt(world, || retry(Duration::from_secs(5), || is_in_use(world, machine)))
        }
        Work::Removal => {
            attempt(world, || world.command(machine, "drain --deadline 10s"))?;
            insist(world, || world.command(world.machine(Host::Lb2), &format!("revoke --force {}", machine.name())))?;
            let _power = machine.power.lock().unwrap();
            kill(world, machine, |name| name == "scrimp");
            machine.removals.fetch_add(1, Ordering::Relaxed);
            world.start_node(machine);
            retry(PERSISTENCE, || world.command(machine, "undrain"))?;
            attempt(world, || retry(Duration::from_secs(5), || is_in_use(world, machine)))
        }
        Work::NewClusterKey => rotate_key(world, machine),
    }
}

/// Checks that a node is ready, as an operator does before the next step.
fn is_in_use(world: &World, machine: &Machine) -> Result<String, String> {
    let is_ready = if machine.host.is_balancer() {
        // The balancer that drains next must also know that this one is ready. With faults, skip the others: they may
        // be down.
        let is_asked =
            |one: &&Machine| one.host == machine.host || world.history.is_planned() && one.host.is_balancer();
        world.machines.iter().filter(is_asked).all(|one| {
            let status = one.node().json("/v1/status");
            let mut balancers = status["balancers"].as_array().into_iter().flatten();
            balancers.any(|balancer| balancer["name"] == *machine.name() && balancer["ready"] == true)
        })
    } else {
        let node = machine.node();
        node.get("/readyz").is_some_and(|(status, _)| status == 200) && node.alive().len() > 3
    };
    is_ready.then(String::new).ok_or_else(|| format!("{} is not ready", machine.name()))
}

fn upgrade(machine: &Machine) -> Result<String, String> {
    const REPLACED: &str = " has replaced this one";
    let power = machine.power.lock().unwrap();
    let node = machine.node();
    let log = node.log();
    // Process ids grow, so the newest process has the highest one.
    let successors = log.lines().filter_map(|line| line.split_once(REPLACED)?.0.rsplit(' ').next()?.parse().ok());
    let newest = successors.fold(node.child.id().cast_signed(), i32::max);
    kill_process(Pid::from_raw(newest).unwrap(), Signal::USR2).map_err(|error| error.to_string())?;
    drop(power);
    let is_done = || node.log()[log.len()..].contains(REPLACED).then(String::new);
    // After a backend has got a new key, a balancer with nginx first waits for up to 15 s until its old aliases have closed.
    retry(PATIENCE, || is_done().ok_or_else(|| format!("no process has replaced {}", node.name)))
}

/// Follows "Rotating the cluster key" in machines.md. `inviter` prints the invitations.
fn rotate_key(world: &World, inviter: &Machine) -> Result<(), String> {
    let set_keys = |keys: &str| {
        world.machines.iter().try_for_each(|machine| {
            scrimp_sys::state_file::write_atomic(&machine.files.key, keys.as_bytes(), 0o600).unwrap();
            if machine.host.is_balancer() { insist(world, || world.command(machine, "reload")) } else { Ok(()) }
        })
    };
    let new = support::keygen();
    set_keys(&format!("{}\n{}", new.trim(), fs::read_to_string(&inviter.files.key).unwrap()))?;
    for backend in Host::BACKENDS.map(|host| world.machine(host)) {
        insist(world, || {
            let text = world.command(inviter, &format!("invite --renew {}", backend.name()))?;
            let line = text.split_whitespace().find(|word| word.starts_with("scrimp1-")).unwrap();
            let key = backend.backend_key().display().to_string();
            let (status, text) = world.lab.inside(backend.host.name(), || backend.node().renew(&key, line));
            world.note(format_args!("`scrimp join --renew` on {}: {}", backend.host, text.trim()));
            if status.success() { Ok(text) } else { Err(text) }
        })?;
    }
    let is_unused = |machine: &Machine| {
        let status = machine.node().json("/v1/status");
        let (old, none) = (&status["keys"][1], serde_json::json!([]));
        old["used_by"] == none && old["certificates"] == 0 && !status["problems"].to_string().contains("not revoked")
    };
    // A failed certificate order is retried only after minutes. In that case keep the old key, as the status demands.
    match retry(PATIENCE, || world.balancers().all(is_unused).then_some(()).ok_or("the old key is still needed")) {
        Ok(()) => set_keys(&new),
        Err(error) => attempt(world, || Err(error.to_owned())),
    }
}

/// Breaks each invariant, in a history without steps.
pub(super) fn sabotage(world: &World) {
    let writes = || fs::read_to_string(world.posts()).unwrap().matches(USER.name()).count();
    let before = writes();
    eventually("more writes have arrived", || writes() > before + 3);
    let [lb1, lb2, firewall, home] = [Host::Lb1, Host::Lb2, Host::Firewall, Host::Home].map(|host| world.machine(host));
    for _ in 0..2 {
        let stream = world.lab.inside("client", || TcpStream::connect(world.lab.at("lb1", 80)).unwrap());
        let mut wire = Wire::new(stream);
        wire.send(format!("POST /?twice HTTP/1.1\r\nhost: {SHOP}\r\ncontent-length: 0\r\n\r\n"));
        wire.response();
    }
    // The only backends of two sites die for good. A new balancer learns their routes.
    for machine in [firewall, home, lb2] {
        kill(world, machine, |_| true);
    }
    each_file(&lb2.state(), |path| fs::remove_file(path).unwrap());
    world.start_node(lb2);
    for machine in [firewall, home] {
        eventually("the route is known", || lb2.node().problems().contains(&format!("--force {}", machine.name())));
        // Delete the routes without the knowledge of the checks, which must then report the 404s.
        let _ = world.command(lb2, &format!("revoke --force {}", machine.name()));
    }
    // The other balancer keeps the routes for a minute, and may share them again.
    let problems = || lb2.node().problems();
    eventually_within(Duration::from_secs(60) + PATIENCE, "the routes end", problems, || {
        (!problems().contains(App::Blog.domain())).then_some(())
    });
    let posts = fs::read_to_string(world.posts()).unwrap();
    fs::write(world.posts(), posts.replace(USER.name(), "lost")).unwrap();
    world.services.knot.add(SHOP, "A", "203.0.113.250");
    fs::write(lb1.files.path("sabotage.log"), "thread 'main' panicked at sabotage\n").unwrap();
    // A backend without a program takes the unknown host.
    let (app, direct) = (format!("unknown:9,domain={}", App::Unknown.domain()), world.machine(Host::Direct));
    let start = || direct.files.start("backend", "intruder", "", &["--bind", "0.0.0.0:7378", "--app", &app]);
    std::mem::forget(world.lab.inside(direct.host.name(), start));
}
