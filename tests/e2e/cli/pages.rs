//! Runs the commands of the README and of some guides verbatim. Each `sh` block runs on the machines that the comment
//! above it lists, such as `<!-- on 10.0.0.11 10.0.0.12 -->`. They have a real systemd and get the real package.
//!
//! The tests replace only what a reader replaces: the CPU architecture, the domains, the bucket and the invitation.

mod cache;
mod domains;
mod fleet;
mod gitea;
mod old_script;
mod php;
mod tutorial;
mod versions;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use support::systemd::{Lab, RELEASE};
use support::{poll_slowly, repository, require, short_or_full};

const README: &str = include_str!("../../../README.md");
const FIRST_SITE: &str = include_str!("../../../deploy/docs/guides/first-site.md");
const DEPLOY: &str = include_str!("../../../deploy/docs/guides/deploy.md");
const SEVERAL: &str = include_str!("pages/several_programs.md");
const FRAMEWORKS: &str = include_str!("../../../deploy/docs/guides/frameworks.md");
const CONTAINERS: &str = include_str!("../../../deploy/docs/guides/containers.md");
const BACKUP: &str = include_str!("../../../deploy/docs/guides/backup.md");
const TWO_PROVIDERS: &str = include_str!("../../../deploy/docs/guides/two-providers.md");
const CUSTOMER_DOMAINS: &str = include_str!("../../../deploy/docs/guides/customer-domains.md");
const SEED_STORES: &str = include_str!("../../../deploy/docs/seed-stores.md");

/// The reader's domain. scrimp orders no certificate for `example.com`.
const DOMAIN: &str = "my-first-site.com";
/// The reader's domain in place of `example.org`.
const OTHER_DOMAIN: &str = "my-other-site.org";
/// The balancer's second address. It is reserved for benchmarks, and scrimp counts it as public.
const PUBLIC: &str = "198.18.0.1";
const LB: &str = "10.0.0.1";
/// Names and addresses of the backends.
const BACKENDS: [(&str, &str); 2] = [("web-1", "10.0.0.11"), ("web-2", "10.0.0.12")];
/// The placeholder for an invitation in the documentation.
const INVITATION: &str = "scrimp1-...";
/// Starts a cluster to which the reader may deploy.
const INIT: &str = "scrimp init --deployers /root/.ssh/authorized_keys";
/// Lets the reader make commits.
const GIT_IDENTITY: &str = "git config --global user.name Reader; git config --global user.email reader@example.com";
/// The page of the README's site after its second deploy.
const SECOND_VERSION: &str = "Hello from web-1\nThis is version 2\n";
/// Timeout for a site to respond. It is only reached if something is broken.
const TIMEOUT: Duration = Duration::from_secs(90);

/// An `sh` block of a page.
#[derive(Debug)]
struct Block {
    /// The addresses of the machines on which a reader pastes it. Empty for a build, which `tests/run long` runs.
    machines: Vec<&'static str>,
    script: String,
}

fn blocks(page: &'static str) -> Vec<Block> {
    let (mut blocks, mut lines, mut above) = (Vec::new(), page.lines(), "");
    while let Some(line) = lines.next() {
        if line == "```sh" {
            let on = above.strip_prefix("<!-- on ").and_then(|rest| rest.strip_suffix(" -->"));
            let script: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
            blocks.push(Block { machines: on.unwrap_or("").split_whitespace().collect(), script: script.join("\n") });
        }
        above = line;
    }
    blocks
}

/// Returns the README's blocks for the first cluster, and those for the cluster with a bucket.
fn readme_clusters() -> (Vec<Block>, Vec<Block>) {
    let (first, second) = README.split_once("## A cluster from an S3 bucket").unwrap();
    (blocks(first), blocks(second))
}

/// Boots the balancer and these backends, with nothing of scrimp on them.
fn empty_machines(backends: &[(&str, &str)]) -> Lab {
    boot_machines(Lab::with_release(), backends)
}

fn boot_machines(lab: Lab, backends: &[(&str, &str)]) -> Lab {
    lab.set_dns(DOMAIN, PUBLIC);
    lab.create("lb", &[LB, PUBLIC]);
    for &(name, address) in backends {
        lab.create(name, &[address]);
    }
    lab
}

/// Pastes each block on its machines, and returns all output. Each block must succeed at the first try.
fn paste(lab: &Lab, blocks: &[Block]) -> String {
    let (mut all, mut invitations) = (String::new(), VecDeque::<String>::new());
    for block in blocks {
        for machine in &block.machines {
            let script = block.script.replace("x86_64", std::env::consts::ARCH);
            let mut script = script.replace("example.com", DOMAIN).replace("example.org", OTHER_DOMAIN);
            if script.contains(INVITATION) {
                script = script.replace(INVITATION, &invitations.pop_front().expect("no invitation was printed"));
            }
            let output = lab.run(machine, &format!("set -o pipefail\n{script}"));
            println!("== on {machine}\n{script}\n-- output\n{output}");
            let words = output.split_whitespace();
            invitations
                .extend(words.filter(|word| word.starts_with("scrimp1-") && !word.contains("...")).map(str::to_owned));
            all += &output;
        }
    }
    all
}

/// Waits until a visitor gets a page from each backend over HTTPS. Returns the last page.
fn visit(lab: &Lab, backends: &[(&str, &str)]) -> String {
    let mut page = String::new();
    for &(name, _) in backends {
        let context = || lab.journal(LB) + &lab.journal(name);
        page = poll_slowly(TIMEOUT, &format!("{name} answers a visitor"), context, || {
            let page = lab.try_run("visitor", &format!("curl -fsS --max-time 10 https://{DOMAIN}/")).ok();
            page.filter(|page| page.starts_with(&format!("Hello from {name}")))
        });
    }
    page
}

/// Visits the site from the internet, reboots all machines at once, and visits it again. Returns both pages.
fn visit_around_a_reboot(lab: &Lab, backends: &[(&str, &str)]) -> [String; 2] {
    lab.create("visitor", &["198.19.0.7"]);
    let before = visit(lab, backends);
    thread::scope(|scope| {
        for machine in backends.iter().map(|(name, _)| *name).chain([LB]) {
            scope.spawn(move || {
                lab.run(machine, "touch /run/before-reboot");
                lab.reboot(machine);
                lab.run(machine, "test ! -e /run/before-reboot");
            });
        }
    });
    [before, visit(lab, backends)]
}

/// Boots the reader's computer. It has the packages in `SCRIMP_TEST_PACKAGES`, or else those of the program under test.
fn boot_laptop(lab: &Lab) {
    lab.create("laptop", &["10.0.0.99"]);
    let packages = std::env::var_os("SCRIMP_TEST_PACKAGES").map_or_else(|| lab.release(), PathBuf::from);
    lab.copy("laptop", &packages, "/root/target/packages");
    lab.run("laptop", GIT_IDENTITY);
}

#[test]
#[ignore = "interop: needs root for systemd"]
fn first_cluster_of_the_readme_works_and_survives_a_reboot() {
    let backends = &BACKENDS[..1];
    let lab = empty_machines(backends);
    boot_laptop(&lab);
    let output = paste(&lab, &readme_clusters().0);
    assert!(output.contains("Hello from web-1\n") && output.contains(&format!(" for {DOMAIN}\n")));
    assert_eq!(visit_around_a_reboot(&lab, backends), [SECOND_VERSION; 2]);
}

/// Starts a load of at most 25 requests a second. Each connection sends five of them.
const START_LOAD: &str = "wait_for 'get /'; repeat get '/?[1-5]' --fail-early";

/// Ends the load when it has reached the second version, and checks that no request has failed.
const END_LOAD: &str = "wait_for 'grep -q \"version 2\" /tmp/done'; stop; diff /dev/null /tmp/failed";

#[test]
#[ignore = "interop: needs root for systemd, and SeaweedFS"]
fn bucket_cluster_of_the_readme_deploys_through_nginx_without_a_failed_request() {
    let backends = &BACKENDS[..1];
    let lab = empty_machines(backends);
    lab.create("store", &["10.0.0.50"]);
    lab.copy("store", &require::tool("seaweedfs/bin/weed"), "/root/weed");
    fleet::run(&lab, "store", include_str!("pages/bucket.sh"));
    for machine in [LB, BACKENDS[0].1] {
        lab.run(machine, &format!("curl -fsSL {RELEASE}/install.sh | sh"));
    }
    paste(&lab, &blocks(SEED_STORES));
    boot_laptop(&lab);

    // The page sets up only the balancer, and refers to the first cluster for the rest.
    let (mut first_cluster, mut cluster) = readme_clusters();
    let store = "endpoint=http://10.0.0.50:8333&credentials=/etc/scrimp/s3.credentials&region=";
    cluster[0].script = cluster[0].script.replace("region=", store);
    let second_deploy = first_cluster.pop().unwrap();
    cluster.extend(first_cluster.into_iter().skip_while(|block| !block.script.contains(INVITATION)));

    let output = paste(&lab, &cluster);
    assert!(output.contains("write, list, read and delete work") && !output.contains("not written yet"));
    assert!(output.contains("Hello from web-1\n"));

    fleet::run(&lab, "store", START_LOAD);
    paste(&lab, &[second_deploy]);
    fleet::run(&lab, "store", END_LOAD);

    assert_eq!(visit_around_a_reboot(&lab, backends), [SECOND_VERSION; 2]);
    lab.run(LB, "ss -ltnp sport 443 | grep nginx");
}

#[test]
#[ignore = "interop: needs root for systemd"]
fn first_site_of_the_guide_works_and_survives_a_reboot() {
    require::program("gunicorn");
    require::file("/usr/bin/pg_ctlcluster", "postgresql");
    let lab = empty_machines(&BACKENDS[..1]);
    tutorial::boot_backend_behind_nat(&lab);
    boot_laptop(&lab);
    tutorial::deploy_first_site(&lab);
    tutorial::stage_change_a_secret_and_roll_back(&lab);

    // The page counts visits in the database.
    let [before, after] = visit_around_a_reboot(&lab, &BACKENDS)
        .map(|page| page.split_whitespace().last().unwrap().parse::<u32>().unwrap());
    assert!(after > before, "{before} visits before the reboot, and {after} after it");

    tutorial::follow_rest_of_deploy_guide(&lab);
    domains::add_domain_with_open_connections(&lab);

    // Test the deploy script here, because booting four more machines would take longer than these tests.
    fleet::run(&lab, "laptop", include_str!("pages/deploy_script.sh"));
    fleet::run(&lab, BACKENDS[0].0, include_str!("pages/unsafe_directories.sh"));
}

/// Boots a running balancer, and a backend with the package installed. The domain has these subdomains.
fn machines_with_the_package(subdomains: &[&str]) -> Lab {
    let lab = empty_machines(&BACKENDS[..1]);
    subdomains.iter().for_each(|name| lab.set_dns(&format!("{name}.{DOMAIN}"), PUBLIC));
    for machine in [LB, BACKENDS[0].1] {
        lab.run(machine, &format!("curl -fsSL {RELEASE}/install.sh | sh"));
    }
    lab.run(LB, INIT);
    lab
}

/// Waits until the page at `url` contains `text`.
fn wait_for_page(lab: &Lab, url: &str, text: &str) {
    let (url, web) = (url.replace("example.com", DOMAIN), BACKENDS[0].1);
    let page = || lab.try_run(web, &format!("curl -fsS --max-time 10 {url}")).ok().filter(|page| page.contains(text));
    poll_slowly(TIMEOUT, &format!("{url} has {text}"), || lab.journal(LB) + &lab.journal(web), page);
}

#[test]
#[ignore = "interop: needs root for systemd"]
fn several_programs_leave_each_other_alone() {
    require::file("/usr/bin/rq", "python3-rq");
    let (lab, web, mut guide) =
        (machines_with_the_package(&["blog", "staging", "extra"]), BACKENDS[0].1, blocks(SEVERAL));
    for block in &mut guide {
        block.script = block.script.replace("scrimp invite", "scrimp invite --use db");
    }
    lab.copy(web, &require::tool("express"), "/srv/blog/v1");
    let (deploy_and_removal, rest) = guide.split_last().unwrap();
    let output = paste(&lab, rest);
    assert!(output.contains("Hello from the live shop\n") && output.contains("Hello from the blog\n"));
    wait_for_page(&lab, "--resolve staging.example.com:443:10.0.0.1 https://staging.example.com/", "staging shop");
    paste(&lab, std::slice::from_ref(deploy_and_removal));
    let variables = format!("DOMAIN={DOMAIN} JOB_SECONDS={}", short_or_full(8, 40));
    println!("{}", lab.run(web, &format!("{variables}\n{}", include_str!("several_programs.sh"))));
    lab.reboot(web);
    wait_for_page(&lab, "https://example.com/", "live shop");
    wait_for_page(&lab, "https://blog.example.com/", "the blog");
    let has_worker = || lab.try_run(web, "scrimp status | grep 'jobs (rq), running'").ok();
    poll_slowly(TIMEOUT, "the worker runs", || lab.journal(web), has_worker);
}

#[test]
#[ignore = "long: needs root for systemd, and the computer's own cgroups"]
fn program_that_fills_memory_max_ends_alone() {
    let lab = empty_machines(&[]);
    lab.run(LB, &format!("curl -fsSL {RELEASE}/install.sh | sh"));
    lab.run(LB, include_str!("memory_max.sh"));
}

#[test]
#[ignore = "long: builds a Next.js site; needs root for systemd"]
fn frameworks_of_the_guide_work() {
    let (lab, web) = (machines_with_the_package(&["store"]), BACKENDS[0].1);
    lab.set_dns("first-customer.org", PUBLIC);
    let invitation = lab.run(LB, "scrimp invite 2>/dev/null");
    lab.run(web, &format!("{} --app first:auto,domain={DOMAIN},files=/usr/share/common-licenses", invitation.trim()));

    // The laptop is outside of the private network, and no machine reaches npm's registry.
    lab.create("laptop", &["198.19.0.7"]);
    lab.run("laptop", GIT_IDENTITY);
    lab.copy("laptop", &repository("deploy/examples/deploy"), "/root/deploy");
    for machine in ["laptop", web] {
        lab.copy(machine, &require::tool("next"), "/opt/next");
        lab.run(machine, "ln -sf ../next/dist/bin/next /opt/next/node_modules/.bin/next");
    }
    lab.run(
        "laptop",
        "git init store; cd store; cp /opt/next/package.json .; mkdir pages
        npm pkg set scripts.build='next build' scripts.start='next start'
        echo 'export default function Home() { return <p>Hello from Next.js</p> }' > pages/index.js",
    );

    let mut guide = blocks(FRAMEWORKS);
    let script = guide[0].script.replace(" --omit=dev", "").replace("npm ci", "cp -r /opt/next/node_modules .");
    guide[0].script = script.replace(LB, PUBLIC);
    paste(&lab, &guide);
    lab.run(web, "scrimp restart store");
    wait_for_page(&lab, "https://store.example.com/", "Hello from Next.js");

    // SSH through the tunnel and customers' domains need a machine that may offer any domain.
    let mut guide = blocks(TWO_PROVIDERS);
    guide.extend(blocks(CUSTOMER_DOMAINS));
    guide.retain(|block| ["2201", "domains.txt"].iter().any(|word| block.script.contains(word)));
    assert!(paste(&lab, &guide).contains("This is web-1\n"));
    wait_for_page(&lab, "https://first-customer.org/", "Hello from Next.js");
}

/// The new balancers cannot connect to the backend, so only the DNS name can bring them together. scrimp orders no
/// certificate for their addresses, so HTTPS works only with the one from the backup.
#[test]
#[ignore = "interop: needs root for systemd"]
fn backup_of_the_guide_restores_the_site_at_a_new_address() {
    let (backends, restored, successor) = (&BACKENDS[..1], "203.0.113.2", "203.0.113.3");
    let (lab, guide, name) = (empty_machines(backends), blocks(BACKUP), format!("lb.{DOMAIN}"));
    assert!(guide.len() == 5 && guide.iter().all(|block| !block.machines.is_empty()), "{guide:#?}");
    let install = |machine: &str| lab.run(machine, &format!("curl -fsSL {RELEASE}/install.sh | sh"));
    let point_dns_at = |address: &str| {
        lab.set_dns(&name, address);
        lab.set_dns(DOMAIN, address);
    };
    point_dns_at(PUBLIC);
    install(LB);
    install(BACKENDS[0].1);
    lab.run(LB, INIT);
    paste(&lab, &guide[..1]);
    let mut first_cluster = readme_clusters().0;
    first_cluster.retain(|block| [INIT, INVITATION, "git init"].iter().any(|text| block.script.contains(text)));
    boot_laptop(&lab);
    paste(&lab, &first_cluster);
    lab.create("visitor", &["198.19.0.7"]);
    visit(&lab, backends);

    lab.create("restored", &[restored]);
    install(restored);
    paste(&lab, &guide[1..2]);
    lab.power_off(LB);
    point_dns_at(restored);
    paste(&lab, &guide[2..4]);
    visit(&lab, backends);
    assert!(lab.run(restored, "scrimp releases web").contains("release 1 is current"));

    if short_or_full(false, true) {
        lab.create("successor", &[successor]);
        install(successor);
        let output = lab.run(restored, "scrimp invite --lb 2>/dev/null");
        lab.run(successor, &format!("{} --lb", output.trim()));
        point_dns_at(successor);
        visit(&lab, backends);
        paste(&lab, &guide[4..]);
        visit(&lab, backends);
    }
}

/// Adapts Podman to the lab, and makes the images `shop:1` and `shop:2`.
const PODMAN_WITH_IMAGES: &str = r#"
# The lab's disk is an overlay already, its cgroups have no controllers, and the runtime may not raise limits.
printf '[storage]\ndriver="vfs"\ngraphroot="/var/lib/shop"\nrunroot="/run/shop"\n' > /etc/containers/storage.conf
printf '[containers]\npids_limit=0\ndefault_ulimits=["nofile=1024:1024","nproc=1024:1024"]\n' > /etc/containers/containers.conf
install -D /bin/busybox image/busybox
echo ok > image/up
for version in 1 2; do
    echo "Hello from web-1, version $version" > image/index.html
    tar -C image -c . | podman import --change 'CMD ["/busybox","httpd","-f","-p","8080"]' --change 'STOPSIGNAL 9' - shop:$version
done
"#;

#[test]
#[ignore = "interop: needs root for systemd"]
fn podman_recipe_of_the_guide_works_and_survives_a_reboot() {
    for name in ["busybox", "podman", "runc", "runuser"] {
        require::program(name);
    }
    let backends = &BACKENDS[..1];
    let (lab, web) = (empty_machines(backends), BACKENDS[0].1);
    for machine in [LB, web] {
        lab.run(machine, &format!("curl -fsSL {RELEASE}/install.sh | sh"));
    }
    lab.run(LB, "scrimp init");
    lab.run(web, PODMAN_WITH_IMAGES);
    assert!(paste(&lab, &blocks(CONTAINERS)).contains("Hello from web-1, version 1\n"));
    assert_eq!(visit_around_a_reboot(&lab, backends), ["Hello from web-1, version 2\n"; 2]);

    // Root can still use the socket's usual path, but scrimp's other users cannot connect.
    let ping = |user: &str, socket: &str| {
        lab.try_run(web, &format!("runuser -u {user} -- curl -fsS --unix-socket {socket} http://podman/_ping"))
    };
    ping("root", "/run/podman/podman.sock").unwrap();
    ping("scrimp-backend", "/run/podman.sock").unwrap();
    for user in ["scrimp", "scrimp-program"] {
        assert!(ping(user, "/run/podman.sock").unwrap_err().contains("curl: (7)"), "{user}");
    }

    lab.run(web, "systemctl stop podman.socket podman.service");
    let has_fix =
        || lab.try_run(web, "scrimp status").err().filter(|text| text.contains("start Docker or podman.socket"));
    poll_slowly(TIMEOUT, "the status names the fix", || lab.journal(web), has_fix);
}
