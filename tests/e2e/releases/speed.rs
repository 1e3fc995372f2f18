//! What a release costs: time, memory, and the delay of visitors. All requests go through the tunnel.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use support::{eventually_within, keygen, promise, require, short_or_full};

use super::cloud::Cloud;
use super::world::{DOMAIN, LB, World, visit};

/// Timeout for a machine to get a small site, and to serve it.
const START_TIME: Duration = Duration::from_secs(60);

/// Stands in for gzip, which takes half a minute to find out that it cannot compress a gigabyte of random bytes.
const STORE_ONLY: &str = "import gzip, shutil, sys
with gzip.GzipFile('', 'wb', 0, sys.stdout.buffer, 0) as packed:
    shutil.copyfileobj(sys.stdin.buffer, packed, 1 << 20)
";

/// Makes the laptop deploy its commit to `machines`, without a build, which would hide scrimp's own time.
fn configure(world: &World, machines: &str) {
    world.laptop.write("deploy.conf", &format!("site = shop\nbalancer = root@{LB}\nmachines = {machines}\n"));
    world.laptop.run("git config core.compression 0; mkdir -p dist").expect(0, &[]);
}

/// Commits a version of the site with this many random bytes, in `files` files.
fn commit(world: &World, version: &str, files: u64, bytes: u64) {
    let laptop = &world.laptop;
    laptop.write("dist/version", version);
    for number in 0..files {
        let mut file = File::create(laptop.path(&format!("dist/{number}"))).unwrap();
        io::copy(&mut File::open("/dev/urandom").unwrap().take(bytes / files), &mut file).unwrap();
    }
    laptop.commit(version);
}

fn commit_5_mb(world: &World, version: &str) {
    commit(world, version, 250, 5_000_000);
}

fn timed(work: impl FnOnce()) -> Duration {
    let began = Instant::now();
    work();
    began.elapsed()
}

fn percentile(mut times: Vec<Duration>, percent: usize) -> Duration {
    times.sort();
    times[times.len() * percent / 100]
}

fn wait_until_served_by(world: &World, machine: &str) {
    world.lab.inside(LB, || {
        eventually_within(START_TIME, &format!("{machine} serves"), String::new, || {
            (0..10).any(|_| visit().is_ok_and(|page| page.ends_with(machine))).then_some(())
        });
    });
}

fn check_tunnel(world: &World) {
    let apps = world.run(LB, "scrimp apps --json").expect(0, &["\"tunnel\""]);
    assert!(!apps.contains("\"direct\""), "{apps}");
}

/// Sends a request each 10 ms, each on a new connection, while `work` runs. None may fail. Returns their times.
fn with_visitor(world: &World, work: impl FnOnce()) -> Vec<Duration> {
    let (running, ended) = mpsc::channel::<()>();
    let visitor = world.lab.spawn(LB, move || {
        let mut times = Vec::new();
        while ended.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
            times.push(timed(|| drop(visit().unwrap())));
        }
        times
    });

    work();
    drop(running);
    visitor.join().expect("no request fails")
}

#[test]
#[ignore = "benchmark: compares the times of deploys; needs root, git and ssh-keygen"]
fn ten_machines_take_at_most_three_times_as_long_as_one() {
    let names: Vec<String> = (1..=10).map(|number| format!("web-{number}")).collect();
    let world = World::with_backends(&names.iter().map(String::as_str).collect::<Vec<_>>());

    let mut versions = (1..).map(|number| format!("v{number}"));
    let [one, ten] = [("web-1", 1), ("web-*", 10)].map(|(machines, count)| {
        configure(&world, machines);
        let times = versions.by_ref().take(short_or_full(2, 4)).map(|version| {
            commit_5_mb(&world, &version);
            let took = timed(|| drop(world.laptop.deploy("").expect(0, &[])));
            assert_eq!(world.site()["releases"][0]["machines"].as_array().unwrap().len(), count);
            took
        });
        // The first deploy replaces no program.
        percentile(times.skip(1).collect(), 50)
    });

    check_tunnel(&world);
    println!("a deploy of 5 MB takes {one:.2?} to one machine, and {ten:.2?} to ten");
    promise::at_most("a deploy of 5 MB to ten machines", ten.div_duration_f64(one), 3.0, "× one machine");
}

#[test]
#[ignore = "benchmark: compares the times until a new machine serves; needs root, git and ssh-keygen"]
fn new_machine_serves_at_most_3_s_later_than_after_a_local_deploy() {
    let mut world = World::new(&["web-1", "web-2", "other"]);
    world.join("web-1");
    configure(&world, "web-*");
    commit_5_mb(&world, "v1");
    world.laptop.deploy("").expect(0, &[]);

    let unpack = format!("git archive --prefix=shop/ HEAD | tar -xC '{}'", world.path("other", "/srv").display());
    world.laptop.run(&unpack).expect(0, &[]);
    let local = timed(|| {
        world.join("other");
        world.start("other", "scrimp deploy shop /srv/shop");
        wait_until_served_by(&world, "other");
    });
    let fetched = timed(|| {
        world.join("web-2");
        wait_until_served_by(&world, "web-2");
    });

    println!("a new machine serves after {fetched:.2?}, and with a local deploy after {local:.2?}");
    promise::time("a new machine's delay by a release of 5 MB", fetched.saturating_sub(local), Duration::from_secs(3));
}

/// A running process of scrimp.
struct Process {
    name: String,
    directory: PathBuf,
}

impl Process {
    /// Finds the process of a machine that runs this command.
    fn find(world: &World, machine: &str, command: &str) -> Self {
        let runs_command = |directory: &PathBuf| {
            let line = fs::read_to_string(directory.join("cmdline")).unwrap_or_default();
            line.ends_with(&format!("scrimp\0{command}\0"))
        };
        let ids = world.lab.processes(machine);
        let mut all = ids.iter().map(|id| PathBuf::from(format!("/proc/{}", id.as_raw_nonzero())));
        Self { name: format!("`scrimp {command}` on {machine}"), directory: all.find(runs_command).expect(command) }
    }

    /// Returns a figure of `/proc/PID/status`, in MB.
    fn megabytes(&self, field: &str) -> f64 {
        let status = fs::read_to_string(self.directory.join("status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() * 1024.0 / 1e6
    }

    /// Makes the kernel forget the peak of the resident memory, and returns its present size in MB.
    fn reset_peak(&self) -> f64 {
        fs::write(self.directory.join("clear_refs"), "5").unwrap();
        self.megabytes("VmRSS:")
    }
}

#[test]
#[ignore = "benchmark: measures memory and response times; needs SeaweedFS, Python, root, git and ssh-keygen"]
fn release_of_1_gib_takes_little_memory_and_delays_no_visitor() {
    support::evict_program();
    let mut cloud = Cloud::new(&["lb-2", "web-1"]);
    let key = keygen();
    let invitation = cloud.invite("web", &key, &[DOMAIN]);
    [LB, "lb-2"].into_iter().for_each(|balancer| cloud.boot_balancer(balancer, &key));
    cloud.boot_backend("web-1", &invitation);

    let world = &cloud.world;
    ["lb-2", "web-1"].into_iter().for_each(|machine| world.wait_for_member(machine));
    configure(world, "web");
    commit(world, "v1", 0, 0);
    world.laptop.deploy("").expect(0, &[]);
    check_tunnel(world);

    // The archive's own bytes count against the limit too.
    let bytes = short_or_full(40 << 20, 1023 << 20);
    fs::write(world.laptop.path("../store-only.py"), STORE_ONLY).unwrap();
    let python = require::program("python3");
    world.laptop.run(&format!("git config tar.tar.gz.command '{} ~/store-only.py'", python.display())).expect(0, &[]);
    commit(world, "v2", 8, bytes);

    let processes = [(LB, "lb"), ("lb-2", "lb"), ("web-1", "backend"), ("web-1", "applier")];
    let processes = processes.map(|(machine, command)| Process::find(world, machine, command));
    let before = processes.each_ref().map(Process::reset_peak);
    let [.., applier] = &processes;
    println!("an idle applier has {:.1} MB that are not pages of the binary", applier.megabytes("RssAnon:"));
    promise::idle_memory("memory of an idle applier", applier.megabytes("VmRSS:") * 1e6 / 1024.0);

    let began = Instant::now();
    let times = with_visitor(world, || drop(world.laptop.deploy("").expect(0, &["shop: release 2 "])));
    let (count, longest) = (times.len(), times.iter().max().unwrap());
    println!("the deploy takes {:.1?}; the longest of {count} requests takes {longest:.1?}", began.elapsed());

    let release = format!("a release of {} MiB", bytes >> 20);
    promise::time(&format!("a visitor's p99 during {release}"), percentile(times, 99), Duration::from_millis(50));
    for (process, before) in processes.iter().zip(before) {
        let growth = process.megabytes("VmHWM:") - before;
        promise::at_most(&format!("growth of {} by {release}", process.name), growth, 16.0, "MB");
    }

    let chunks = cloud.list().iter().filter(|name| name.contains("/parcels/")).count();
    assert!(chunks as u64 > bytes >> 21, "the bucket has only {chunks} chunks");
    assert!(largest_file(&cloud.parcels_of("lb-2")) > bytes);
}

fn largest_file(directory: &Path) -> u64 {
    let sizes = fs::read_dir(directory).unwrap().filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
    sizes.max().unwrap_or(0)
}

/// The time of a transfer from the balancer to the backend, and that of the requests meanwhile.
struct Transfer {
    took: Duration,
    requests: Vec<Duration>,
}

impl Transfer {
    fn measure(world: &World, work: impl FnOnce()) -> Self {
        let mut took = Duration::ZERO;
        let requests = with_visitor(world, || took = timed(work));
        Self { took, requests }
    }

    fn by_plain_tcp(world: &World, bytes: u64) -> Self {
        let any_port = world.lab.at(LB, 0);
        let listener = world.lab.inside(LB, || TcpListener::bind(any_port).unwrap());
        let mut receiver = world.lab.inside("web-1", || TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let mut sender = listener.accept().unwrap().0;

        Self::measure(world, || {
            thread::spawn(move || sender.write_all(&vec![0; usize::try_from(bytes).unwrap()]).unwrap());
            assert_eq!(io::copy(&mut receiver, &mut io::sink()).unwrap(), bytes);
        })
    }

    /// Deploys a release, and measures while the backend's copy of it grows.
    fn of_release(world: &World, bytes: u64) -> Self {
        let parcels = world.path("web-1", "/var/lib/scrimp-applier/sites/shop/parcels");
        let before = largest_file(&parcels);
        commit(world, "v2", 1, bytes);

        let laptop = &world.laptop;
        thread::scope(|scope| {
            let deploy = scope.spawn(|| laptop.deploy("").expect(0, &[]));
            let wait_for_more_than = |size| {
                while largest_file(&parcels) <= size {
                    assert!(!deploy.is_finished(), "the deploy has ended without the transfer");
                    thread::sleep(Duration::from_millis(5));
                }
            };
            wait_for_more_than(before);
            Self::measure(world, || wait_for_more_than(bytes))
        })
    }
}

/// Starts a site on one backend. Its balancer has CUBIC, the default of Linux, which fills any queue.
fn one_backend(prepare_link: impl FnOnce(&World)) -> World {
    let mut world = World::new(&["web-1"]);
    world.lab.ip(LB, &format!("route add {} dev eth0 congctl cubic\n", world.lab.address("web-1")));
    prepare_link(&world);

    world.join("web-1");
    configure(&world, "web-1");
    commit(&world, "v1", 0, 0);
    world.laptop.deploy("").expect(0, &[]);
    check_tunnel(&world);
    world
}

/// Compares a release of this size with plain TCP, on a link with this round trip.
fn compare_with_plain_tcp(world: &World, link: &str, round_trip: Duration, bytes: u64) {
    let (plain, release) = (Transfer::by_plain_tcp(world, bytes), Transfer::of_release(world, bytes));
    for (name, Transfer { took, requests }) in [("plain TCP", &plain), ("a release", &release)] {
        let rate = bytes as f64 / 1e6 / took.as_secs_f64();
        let [median, p99] = [50, 99].map(|percent| percentile(requests.clone(), percent));
        println!("{link}, {name}: {rate:.2} MB/s; a visitor's median is {median:.0?}, and the p99 {p99:.0?}");
    }

    let ratio = release.took.div_duration_f64(plain.took);
    promise::at_most(&format!("the time of a transfer at {link}"), ratio, 1.3, "× plain TCP");
    let limit = round_trip + Duration::from_millis(50);
    promise::time(&format!("a visitor's p99 beside it at {link}"), percentile(release.requests, 99), limit);
}

#[test]
#[ignore = "benchmark: measures times at a round trip of 40 ms; needs root, Python, git and ssh-keygen"]
fn transfer_fills_a_distant_link() {
    let mut link = None;
    let world = one_backend(|world| link = Some(world.lab.move_far(&["web-1"], 40)));
    let bytes = short_or_full(25_000_000, 100_000_000);
    compare_with_plain_tcp(&world, "100 Mbit/s and 40 ms", Duration::from_millis(40), bytes);
}

#[test]
#[ignore = "benchmark: measures times on a narrow link; needs root, tc, git and ssh-keygen"]
fn transfer_leaves_the_queue_of_a_narrow_link_short() {
    let world = one_backend(|world| {
        let narrow = format!("qdisc add dev {} root tbf rate 20mbit burst 16k latency 300ms", world.lab.port("web-1"));
        let status = world.lab.inside("switch", || require::command("tc").args(narrow.split(' ')).status().unwrap());
        assert!(status.success());
    });
    compare_with_plain_tcp(&world, "20 Mbit/s", Duration::ZERO, short_or_full(8_000_000, 25_000_000));
}
