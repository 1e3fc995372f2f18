//! A site whose balancers may vanish: the hosts, the providers, and a record of where the site has led.
//!
//! | host | runs |
//! |---|---|
//! | `provider` | Knot, the cloud's API, and the router that passes the floating address to its holder |
//! | `client` | unbound, and the clients of [`NAME`] |
//! | `lb1` to `lb4` | the balancers that a test starts |
//! | `web1`, `web2` | a backend each, with the application `web` on port 80 |

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use support::application::Application;
use support::cloud::{Cloud, Provider, TOKEN};
use support::hosts::{GOSSIP_PORT, Lab};
use support::knot::{Key, Knot, ZONE};
use support::node::{self, Node, http_get};
use support::resolver::{Unbound, look_up};
use support::traffic::{Account, Load, Traffic};
use support::{eventually_within, poll_slowly, promise, require};

/// The name that clients use. With a floating address, it has that as its only record.
pub(super) const NAME: &str = "www.example.com";
pub(super) const FLOATING: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 100);
pub(super) const TTL: Duration = Duration::from_secs(2);
/// The deadline of each wait. A balancer that has lost its assignment twice waits 20 s before it is ready again.
pub(super) const DEADLINE: Duration = Duration::from_secs(60);
const BALANCERS: [&str; 4] = ["lb1", "lb2", "lb3", "lb4"];
pub(super) const PAIR: [&str; 2] = ["lb1", "lb2"];
pub(super) const BACKENDS: [&str; 2] = ["web1", "web2"];

/// Returns the other balancer of [`PAIR`].
pub(super) fn other_than(host: &str) -> &'static str {
    if host == PAIR[0] { PAIR[1] } else { PAIR[0] }
}

/// The failover mechanism that directs clients to the balancers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// The balancers have no settings for a failover.
    None,
    /// A floating address at the fake Hetzner API.
    Hetzner,
    /// A floating address that a program moves, with `exec:`.
    FloatingProgram,
    /// Records at Knot.
    Rfc2136,
    /// Records at Knot that a program changes, with `exec:`.
    DnsProgram,
}

impl Way {
    pub(super) fn is_floating(self) -> bool {
        matches!(self, Self::Hetzner | Self::FloatingProgram)
    }
}

/// From `at` on, clients are directed to these balancers. For a move of the floating address, `at` is the time of the
/// request to the provider.
#[derive(Debug, Clone)]
pub(super) struct Change {
    pub(super) at: Instant,
    /// Sorted names. An address that belongs to no balancer is listed as the address.
    pub(super) balancers: Vec<String>,
}

pub(super) struct Backend {
    host: String,
    _node: Node,
    pub(super) application: Application,
}

pub(super) struct FailoverSite {
    pub(super) way: Way,
    pub(super) knot: Knot,
    pub(super) cloud: Cloud,
    pub(super) backends: Vec<Backend>,
    unbound: Unbound,
    /// The record sets of [`NAME`] that Knot has served. A thread polls every 20 ms.
    record_sets: Arc<Mutex<Vec<Change>>>,
    /// The time at which each stall of the test machine ended.
    pauses: Arc<Mutex<Vec<Instant>>>,
    /// The table `[lb.dns]` or `[lb.floating-ip]`.
    settings: String,
    pub(super) lab: Lab,
}

impl FailoverSite {
    /// Starts everything but the balancers.
    pub(super) fn new(way: Way) -> Self {
        let lab = Lab::public(&[&["provider", "client"][..], &BALANCERS, &BACKENDS].concat());
        let knot = lab.inside("provider", || Knot::start_at(lab.at("provider", 53)));
        if way.is_floating() {
            knot.add(NAME, "A", &FLOATING.to_string());
        }
        let unbound = lab.inside("client", || Unbound::start(lab.at("client", 53), ZONE, knot.address()));
        let (cloud, ids) = start_cloud(&lab, way);
        let dns = format!("[lb.dns]\nnames = [\"{NAME}\"]\nttl = \"{}s\"\n", TTL.as_secs());
        let settings = match way {
            Way::None => String::new(),
            Way::Hetzner => cloud.config(),
            Way::FloatingProgram => {
                let program = write_floating_program(&lab, &cloud, &ids);
                format!("[lb.floating-ip]\nprovider = \"exec:{}\"\naddress = \"{FLOATING}\"\n", program.display())
            }
            Way::Rfc2136 => format!("{dns}{}", knot.settings(Key::Writer)),
            Way::DnsProgram => format!("{dns}provider = \"exec:{}\"\n", knot.program().display()),
        };
        let record_sets = Arc::default();
        if !way.is_floating() {
            watch_records(&lab, &knot, &record_sets);
        }
        let pauses = watch_pauses();
        let mut site = Self { way, knot, cloud, backends: Vec::new(), unbound, record_sets, pauses, settings, lab };
        for host in BACKENDS {
            site.start_backend(host, "web", "");
        }
        site
    }

    /// Starts a site with these balancers, and waits until it [has settled](Self::wait_settled).
    pub(super) fn start(way: Way, balancers: &[&str]) -> Self {
        let mut site = Self::new(way);
        balancers.iter().for_each(|host| site.start_balancer(host));
        site.wait_settled(balancers);
        site
    }

    /// Starts one more backend on any host. `options` are appended to its spec, such as `,listen=443`.
    pub(super) fn start_backend(&mut self, host: &str, app: &str, options: &str) {
        let number = u16::try_from(self.backends.len()).unwrap();
        let (name, bind) = (format!("{app}-{number}-on-{host}"), self.lab.any(GOSSIP_PORT + 1 + number).to_string());
        let backend = self.lab.inside(host, || {
            let mut application = Application::new(self.lab.cluster.directory.path());
            application.start();
            let spec = format!("{app}:{},health=/up{options}", application.port);
            let node = self.lab.cluster.start("backend", &name, "", &["--bind", &bind, "--app", &spec]);
            Backend { host: host.to_owned(), _node: node, application }
        });
        self.backends.push(backend);
    }

    /// Plugs the host in and starts its balancer. It gets a termination notice while [`FailoverSite::notice_file`] exists.
    pub(super) fn start_balancer(&mut self, host: &str) {
        self.start_balancer_with(host, "");
    }

    /// Like [`FailoverSite::start_balancer`]. `more` is TOML that follows `[lb]`. If it has `[node]`, it must configure
    /// the notices itself.
    pub(super) fn start_balancer_with(&mut self, host: &str, more: &str) {
        self.lab.plug(host, "up");
        let file = format!("file:{}", self.notice_file(host).display());
        let notices = if more.contains("[node]") { String::new() } else { file };
        let env = [("SCRIMP_NOTICES", notices), ("AWS_EC2_METADATA_DISABLED", String::new())];
        let usual = self.lab.cluster.env.clone();
        self.lab.cluster.env.extend(env.map(|(name, value)| (name.to_owned(), value)));
        let config = format!("[lb]\npublic-addresses = [\"{}\"]\n{more}\n{}", self.lab.address(host), self.settings);
        self.lab.start_with(host, "lb", &config, &[]);
        self.lab.cluster.env = usual;
    }

    pub(super) fn notice_file(&self, host: &str) -> PathBuf {
        self.lab.cluster.path(&format!("{host}.notice"))
    }

    /// Runs a command of scrimp, such as `drain`, for the balancer on `host`. Returns its status and its output.
    pub(super) fn command(&self, host: &str, command: &str) -> (ExitStatus, String) {
        node::run(&[command, "--admin", &format!("unix:{}", self.lab.node(host).socket.display())])
    }

    /// Cuts the host's cable and kills its nodes, so that peers get no packet about it. Returns the time before the
    /// cut.
    pub(super) fn vanish(&mut self, host: &str) -> Instant {
        let before = Instant::now();
        self.lab.plug(host, "down");
        // The node stays in the lab, which prints its log if the test fails.
        self.lab.nodes.get_mut(host).unwrap().kill();
        self.backends.retain(|backend| backend.host != host);
        before
    }

    /// Waits until these balancers are ready, know that of each other, and the site leads to them, or to one of them
    /// with a floating address. `balancers` are sorted.
    pub(super) fn wait_settled(&self, balancers: &[&str]) {
        for host in balancers {
            let status = || self.lab.node(host).json("/v1/status");
            poll_slowly(
                DEADLINE,
                &format!("{host} knows that {balancers:?} are ready"),
                || format!("{:#}", status()),
                || {
                    let all = status()["balancers"].as_array()?.clone();
                    let is_ready = |name: &&str| all.iter().any(|one| one["name"] == *name && one["ready"] == true);
                    balancers.iter().all(is_ready).then_some(())
                },
            );
        }
        if self.way.is_floating() {
            self.wait_for("one of the balancers has the address", |now| balancers.contains(&now[0].as_str()));
        } else if self.way != Way::None {
            self.wait_leads_to(balancers);
        }
    }

    /// Returns all changes so far, beginning with the first assignment or record.
    pub(super) fn history(&self) -> Vec<Change> {
        if self.way.is_floating() {
            self.cloud.moves().into_iter().map(|(at, holder)| Change { at, balancers: vec![holder] }).collect()
        } else {
            self.record_sets.lock().unwrap().clone()
        }
    }

    /// Counts the moves, or the added and removed records, after `since`. The site must have led somewhere before.
    pub(super) fn changes_since(&self, since: Instant) -> usize {
        let history = self.history();
        let pairs = history.iter().zip(&history[1..]).filter(|(_, after)| after.at >= since);
        let only_in = |a: &Change, b: &Change| a.balancers.iter().filter(|one| !b.balancers.contains(one)).count();
        pairs.map(|(a, b)| if self.way.is_floating() { 1 } else { only_in(a, b) + only_in(b, a) }).sum()
    }

    /// Asserts at most `limit` changes after `since`, and that no record set was ever empty. A balancer looks dead
    /// after a stall, so each stall of the test machine excuses one false failover.
    pub(super) fn promise_changes(&self, what: &str, since: Instant, limit: usize) {
        self.assert_never_empty();
        let count = self.changes_since(since);
        for change in self.history().iter().filter(|change| change.at >= since) {
            println!("after {:.1?}: {:?}", change.at - since, change.balancers);
        }
        if limit > 0 {
            promise::at_most(&format!("changes when {what}"), count as f64, limit as f64, "");
        }
        // A balancer that only seems dead causes a move, or the removal and the return of its record.
        let false_death = if self.way.is_floating() { 1 } else { 2 };
        let pauses = self.pauses.lock().unwrap().iter().filter(|end| **end >= since).count();
        assert!(count <= limit + pauses * false_death, "{count} changes when {what}; {pauses} pauses");
    }

    #[track_caller]
    pub(super) fn assert_never_empty(&self) {
        let history = self.history();
        assert!(history.iter().all(|change| !change.balancers.is_empty()), "{NAME} had no record: {history:#?}");
    }

    /// Returns the status of a balancer's ready path, or `None` if its port 80 is closed.
    pub(super) fn ready_path(&self, host: &str) -> Option<u16> {
        let address = self.lab.at(host, 80);
        self.lab.inside(host, || http_get(address, NAME, "/.well-known/scrimp-ready")).ok().map(|(status, _)| status)
    }

    /// Returns the balancer that has the floating address.
    pub(super) fn holder(&self) -> String {
        self.cloud.holder().expect("the floating address is assigned")
    }

    /// Waits until the site leads to exactly these balancers, which are sorted. Returns the time of that change.
    pub(super) fn wait_leads_to(&self, balancers: &[&str]) -> Instant {
        self.wait_for(&format!("the site leads to {balancers:?}"), |now| now == balancers)
    }

    /// Waits until the site leads to other balancers than `host`. Returns the time of that change.
    pub(super) fn wait_withdrawn(&self, host: &str) -> Instant {
        self.wait_for(&format!("{host} is withdrawn"), |now| !now.is_empty() && !now.iter().any(|one| one == host))
    }

    /// Waits until `condition` holds for the balancers that the site leads to. Returns the time since which it holds.
    fn wait_for(&self, what: &str, condition: impl Fn(&[String]) -> bool) -> Instant {
        eventually_within(
            DEADLINE,
            what,
            || format!("{:#?}", self.history()),
            || self.history().iter().rev().take_while(|change| condition(&change.balancers)).last().map(|one| one.at),
        )
    }

    /// Waits until a client gets a response from the application at each address of [`NAME`].
    pub(super) fn wait_served(&self) {
        let resolver = self.unbound.address;
        let is_served = || {
            let all = look_up(resolver, NAME).ok()?.all;
            let answers = |ip: &Ipv4Addr| http_get((*ip, 80).into(), NAME, "/0/0").is_ok_and(|got| got.0 == 200);
            (!all.is_empty() && all.iter().all(answers)).then_some(())
        };
        let context = || format!("{:?}", look_up(resolver, NAME));
        self.lab.inside("client", || poll_slowly(DEADLINE, "a client is served", context, is_served));
    }

    /// Starts clients that resolve [`NAME`] through unbound and respect the TTL.
    pub(super) fn start_traffic(&self, load: Load) -> Traffic {
        let resolver = self.unbound.address;
        // Wait until unbound has the current answer: it may still have an older one in its cache.
        let served = || look_up(self.knot.address(), NAME).ok().map(|found| found.all);
        let is_current = || look_up(resolver, NAME).ok().filter(|found| Some(&found.all) == served().as_ref());
        self.lab.inside("client", || {
            poll_slowly(DEADLINE, "unbound has the current records", String::new, is_current);
            Traffic::start_resolving(NAME, resolver, load)
        })
    }

    pub(super) fn stop_traffic(&self, traffic: Traffic) -> Account {
        let account = traffic.stop(self.backends.iter().map(|backend| &backend.application));
        println!("{account}");
        account
    }

    /// Counts the connections that the balancer on `host` has from the host `client`.
    pub(super) fn client_connections(&self, host: &str) -> usize {
        let client = self.lab.address("client").to_string();
        let list = || require::command("ss").args(["-Htn", "state", "established", "dst", &client]).output().unwrap();
        let output = self.lab.inside(host, list);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).lines().count()
    }
}

/// Starts the cloud's API, and routes the floating address through its host. Returns the id of each server too.
fn start_cloud(lab: &Lab, way: Way) -> (Cloud, [String; 4]) {
    let provider = if way == Way::Hetzner { Provider::Hetzner } else { Provider::DigitalOcean };
    let cloud = lab.inside("provider", || {
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
        // Turn off ICMP redirects. After one, a client would bypass the router and miss the next move.
        for interface in ["all", "eth0"] {
            fs::write(format!("/proc/sys/net/ipv4/conf/{interface}/send_redirects"), "0").unwrap();
        }
        Cloud::start_at(provider, FLOATING.into(), lab.at("provider", 8080))
    });
    let ids = BALANCERS.map(|host| cloud.add_server(host, lab.address(host)));
    if way.is_floating() {
        lab.ip("client", &format!("route add {FLOATING}/32 via {}\n", lab.address("provider")));
        BALANCERS.iter().for_each(|host| lab.ip(host, &format!("address add {FLOATING}/32 dev lo\n")));
    }
    let addresses = BTreeMap::from(BALANCERS.map(|host| (host.to_owned(), lab.address(host).to_string())));
    // The callback runs on a thread of the API, so its command changes the routes of the API's host.
    cloud.on_assign(move |holder| {
        let route = ["route", "replace", &FLOATING.to_string(), "via", &addresses[holder]];
        assert!(require::command("ip").args(route).status().unwrap().success());
    });
    (cloud, ids)
}

/// Writes a program for `exec:`, which calls the fake DigitalOcean API with curl. It fails on a host that is cut off.
fn write_floating_program(lab: &Lab, cloud: &Cloud, ids: &[String]) -> PathBuf {
    let (curl, ip) = (require::program("curl"), require::program("ip"));
    let (curl, ip, endpoint) = (curl.display(), ip.display(), cloud.endpoint());
    let case = |(host, id): (&&str, &String)| format!("    *' {}/'*) name={host} id={id} ;;\n", lab.address(host));
    let cases: String = BALANCERS.iter().zip(ids).map(case).collect();
    let text = format!(
        r#"#!/bin/sh
set -eu
url={endpoint}/reserved_ips/$2
call() {{ {curl} -fsS -m 20 -H 'Authorization: Bearer {TOKEN}' -H 'Content-Type: application/json' "$@"; }}
holder() {{ reply=$(call "$url") && echo "$reply" | sed -n 's/.*"name":"\([^"]*\)".*/\1/p'; }}
[ "$1" != get ] || {{ holder; exit; }}
case $({ip} -o -4 address show dev eth0) in
{cases}esac
call -o /dev/null -d "{{\"type\":\"assign\",\"droplet_id\":$id}}" "$url/actions"
until [ "$(holder)" = "$name" ]; do sleep 0.1; done
"#
    );
    let path = lab.cluster.path("floating-program");
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    path
}

/// Records each stall of the test machine until the result is dropped. A stall is a sleep that overruns by half the
/// timeout of a probe.
fn watch_pauses() -> Arc<Mutex<Vec<Instant>>> {
    let pauses = Arc::<Mutex<Vec<Instant>>>::default();
    let weak = Arc::downgrade(&pauses);
    thread::spawn(move || {
        let mut last = Instant::now();
        while let Some(pauses) = weak.upgrade() {
            thread::sleep(Duration::from_millis(50));
            let now = Instant::now();
            if now - std::mem::replace(&mut last, now) > Duration::from_millis(550) {
                pauses.lock().unwrap().push(now);
            }
        }
    });
    pauses
}

/// Records each new record set of [`NAME`] in `changes`, until the site is dropped.
fn watch_records(lab: &Lab, knot: &Knot, changes: &Arc<Mutex<Vec<Change>>>) {
    let hosts: BTreeMap<IpAddr, &str> = BALANCERS.map(|host| (lab.address(host), host)).into();
    let name = move |ip: &Ipv4Addr| hosts.get(&IpAddr::V4(*ip)).map_or_else(|| ip.to_string(), |&host| host.to_owned());
    let (server, changes) = (knot.address(), Arc::downgrade(changes));
    lab.spawn("provider", move || {
        let mut last = Vec::new();
        while let Some(changes) = changes.upgrade() {
            if let Ok(found) = look_up(server, NAME)
                && found.all != last
            {
                last = found.all;
                let balancers = last.iter().map(&name).collect();
                changes.lock().unwrap().push(Change { at: Instant::now(), balancers });
            }
            thread::sleep(Duration::from_millis(20));
        }
    });
}
