//! Invitations from `scrimp invite`: what they permit, reusable invitations, and `scrimp join --renew`.

use std::assert_matches;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use scrimp_gossip::{Applicant, Grant, Invitation, InvitationKind};
use support::application::Application;
use support::hosts::Lab;
use support::node::{Cluster, Node, Via, http_get, run};
use support::s3::S3;
use support::service::Service;
use support::traffic::{Load, Traffic};
use support::{Origin, PATIENCE, Running, eventually, eventually_within, require};

/// Runs a command for a node, and returns whether it succeeded and its output.
fn command(node: &Node, words: &str) -> (bool, String) {
    let admin = format!("unix:{}", node.socket.display());
    let (status, text) = run(&words.split_whitespace().chain(["--admin", &admin]).collect::<Vec<_>>());
    (status.success(), text)
}

#[track_caller]
fn succeed(node: &Node, words: &str) -> String {
    let (is_done, text) = command(node, words);
    assert!(is_done, "{words}: {text}");
    text
}

#[track_caller]
fn line_in(text: &str) -> String {
    text.split_whitespace().find(|word| word.starts_with("scrimp1-")).unwrap_or_else(|| panic!("{text}")).to_owned()
}

#[track_caller]
fn invite(lb: &Node, flags: &str) -> String {
    line_in(&succeed(lb, &format!("invite {flags}")))
}

fn app(origin: &Origin, domain: &str, listen: SocketAddr) -> String {
    format!("--app {}:{},domain={domain}.example,listen={}", domain, origin.port(), listen.port())
}

/// Starts a balancer that lets backends with `--domain` use the port of `listen`.
fn balancer(cluster: &Cluster, name: &str, listen: SocketAddr) -> Node {
    cluster.balancer(name, &format!("allow = [{{ ports = [{}] }}]", listen.port()))
}

#[track_caller]
fn wait_answer(lb: &Node, listen: SocketAddr, domain: &str) {
    // Allow extra time: a backend without a balancer may read the seed store only every 15 s.
    eventually_within(
        2 * PATIENCE,
        &format!("{domain} is served"),
        || lb.log(),
        || http_get(listen, &format!("{domain}.example"), "/").ok().filter(|(status, _)| *status == 200),
    );
}

/// A new machine on loopback, with an `/etc` of its own.
struct Machine<'a> {
    cluster: &'a Cluster,
    id: &'a str,
}

impl Machine<'_> {
    fn join(&self, arguments: &str) -> Command {
        self.join_with(support::program(), arguments)
    }

    fn join_with(&self, program: impl std::fmt::Display, arguments: &str) -> Command {
        let [etc, socket] = ["etc", "sock"].map(|end| self.cluster.path(&format!("{}.{end}", self.id)));
        fs::create_dir_all(&etc).unwrap();
        let script = format!("mount --bind {} /etc && exec {program} join {arguments}", etc.display());
        let mut command = require::command("unshare");
        command.args(["--mount", "sh", "-c", &script]).stdin(Stdio::null()).env("STATE_DIRECTORY", etc.join("state"));
        command.env("SCRIMP_BIND", "127.0.0.1:0").env("SCRIMP_ADMIN", format!("unix:{}", socket.display()));
        command.env("SCRIMP_NOTICES", "off").env("AWS_EC2_METADATA_DISABLED", "true");
        command
    }

    fn start(&self, arguments: &str) -> Running {
        let log = fs::File::create(self.cluster.path(&format!("{}.log", self.id))).unwrap();
        Running(self.join(arguments).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    #[track_caller]
    fn wait_log(&self, expected: &str) {
        let log = || fs::read_to_string(self.cluster.path(&format!("{}.log", self.id))).unwrap();
        eventually_within(PATIENCE, expected, log, || log().contains(expected).then_some(()));
    }

    #[track_caller]
    fn is_refused(&self, arguments: &str, expected: &str) {
        let mut join = self.start(arguments);
        self.wait_log(expected);
        let status = eventually_within(PATIENCE, "join ends", String::new, || join.0.try_wait().unwrap());
        assert!(status.code() == Some(1) && self.file("cluster.key").is_empty());
    }

    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.cluster.path(&format!("{}.etc/scrimp/{name}", self.id))).unwrap_or_default()
    }
}

fn machine<'a>(cluster: &'a Cluster, id: &'a str) -> Machine<'a> {
    require::sandbox();
    Machine { cluster, id }
}

#[test]
#[ignore = "needs namespaces"]
fn line_of_a_backend_gives_no_cluster_key_and_no_members_name() {
    let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
    let (listen, new) = (cluster.listen(), machine(&cluster, "new"));
    let lb = balancer(&cluster, "lb", listen);
    assert!(succeed(lb.wait_ready(), "invite").contains("may claim any domain"));
    assert!(!succeed(&lb, "invite").contains("paste"), "a pipe gets instructions for a person");
    let line = invite(&lb, "--domain shop.example");
    new.is_refused(&format!("{line} --lb"), "run `scrimp invite --lb`");
    let _backend =
        new.start(&format!("{line} --name lb {} {}", app(&origin, "shop", listen), app(&origin, "bank", listen)));
    new.wait_log("This machine is the backend lb-");
    wait_answer(&lb, listen, "shop");
    assert_ne!(http_get(listen, "bank.example", "/").unwrap().0, 200);
    let secret = fs::read_to_string(&cluster.key).unwrap();
    assert!(["cluster.key", "config.toml"].iter().all(|name| !new.file(name).contains(secret.trim())));
}

/// Returns the flags of `scrimp invite` for 25 sites with their wildcards.
fn many_domains() -> String {
    let flags = |number| format!("--domain bakery-{number:02}.example --domain *.bakery-{number:02}.example");
    (1..=25).map(flags).collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "needs namespaces"]
fn invitation_has_room_for_25_sites_with_wildcards() {
    let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
    let (listen, new) = (cluster.listen(), machine(&cluster, "new"));
    let lb = balancer(&cluster, "lb", listen);

    let invitation = invite(lb.wait_ready(), &many_domains());
    let apps = ["bakery-25", "bakery-26"].map(|site| app(&origin, site, listen)).join(" ");
    let _backend = new.start(&format!("{invitation} {apps}"));
    wait_answer(&lb, listen, "bakery-25");
    assert_ne!(http_get(listen, "bakery-26.example", "/").unwrap().0, 200);
}

#[test]
#[ignore = "interop: needs namespaces and the first release"]
fn large_invitation_never_meets_a_balancer_of_the_first_release() {
    let (mut cluster, origin) = (Cluster::new(), Origin::named("shop"));
    require::sandbox();
    let listen = cluster.listen();
    let lb = balancer(&cluster, "lb", listen);
    let early = invite(lb.wait_ready(), &many_domains());
    let for_balancer = invite(&lb, "--lb");

    let first_release = require::tool("first-release/scrimp");
    let old = Service::start(&mut cluster, "old", &first_release, |cluster, bind| {
        cluster.balancer_at([127, 0, 0, 2], "old", "", bind)
    });
    lb.wait_alive(&["lb", "old"]);

    // The balancer refuses a new invitation, and the use of an earlier one.
    let refusal = "balancer old runs scrimp 0.10";
    lb.expect(&format!("invite {}", many_domains()), 1, &[refusal]);
    let arguments = format!("{early} --name web {}", app(&origin, "bakery-01", listen));
    machine(&cluster, "new").is_refused(&arguments, refusal);

    old.upgrade(support::program().as_ref());
    eventually("the upgrade is known", || command(&lb, &format!("invite {}", many_domains())).0);
    let _backend = machine(&cluster, "new").start(&arguments);
    wait_answer(&lb, listen, "bakery-01");

    // An old balancer cannot join now.
    let mut join =
        machine(&cluster, "late").join_with(first_release.display(), &format!("{for_balancer} --lb --name late"));
    let output = join.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("upgrade this machine"), "{output:?}");
    lb.wait_problem(&["balancer late runs scrimp 0.10"]);

    // No invitation can prevent a copy of the cluster key, so the status reports its effect.
    cluster.program = first_release;
    let _copy = cluster.balancer_at([127, 0, 0, 3], "copy", "", &[]);
    lb.wait_problem(&["balancer copy ignores web", "upgrade copy"]);
}

#[test]
fn key_of_a_backend_makes_no_balancer_and_no_line() {
    let cluster = Cluster::new();
    let key = cluster.invited_key("web", &["shop.example"]);
    let mut lb = cluster.start("lb", "thief", "", &["--key", &key]);
    assert_eq!(lb.wait_end().code(), Some(78));
    assert!(lb.log().contains("has the key of a backend"));
    let backend = cluster.start("backend", "other", "", &["--key", &key, "--app", "web:1"]);
    assert_eq!(backend.wait_ready().json("/v1/status")["node"]["name"], "web");
    assert!(backend.log().contains("node.name other is ignored"));
    for flags in ["", "--lb", "--reusable a --domain *", &format!("--reusable a --domain * --seed a:1 --key {key}")] {
        let (is_done, text) = command(&backend, &format!("invite {flags}"));
        assert!(!is_done && text.contains("run `scrimp invite` on a balancer"), "{flags}: {text}");
    }
}

#[test]
fn reusable_line_needs_domains_and_makes_no_balancer() {
    for flags in ["--reusable web", "--reusable web --domain a.example --lb", "--lb --domain a.example"] {
        assert_eq!(run(&format!("invite {flags}").split(' ').collect::<Vec<_>>()).0.code(), Some(2), "{flags}");
    }
}

#[test]
fn new_balancer_gets_the_cluster_key_and_the_shared_settings() {
    let cluster = Cluster::new();
    let lb = cluster.balancer("lb", "hsts = '1m'");
    let invitation: Invitation = invite(lb.wait_ready(), "--lb").parse().unwrap();
    let InvitationKind::Once { addresses, .. } = invitation.kind() else { panic!("{invitation:?}") };
    let applicant = Applicant::Balancer("lb".parse().unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (_, welcome) = runtime.block_on(scrimp_gossip::redeem(&invitation, &applicant, addresses)).unwrap();
    let Grant::Balancer { name, keys, settings } = welcome.grant else { panic!("no cluster key") };
    assert!(name.as_str().starts_with("lb-") && keys == [cluster.cluster_key()]);
    assert!(settings.iter().any(|setting| setting.key == "lb.hsts"));
}

#[test]
#[ignore = "needs namespaces"]
fn offline_line_waits_for_a_balancer_and_ends_with_its_removal() {
    let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
    let offline = |key: &std::path::Path| {
        let words =
            format!("invite --reusable fleet --domain shop.example --key {} --seed {}", key.display(), cluster.seed);
        line_in(&run(&words.split(' ').collect::<Vec<_>>()).1)
    };
    let (line, listen) = (offline(&cluster.key), cluster.listen());
    let arguments = |line: &str| format!("{line} --name web {}", app(&origin, "shop", listen));
    let [a, b, late] = ["a", "b", "late"].map(|id| machine(&cluster, id));
    let _backends = [&a, &b].map(|machine| machine.start(&arguments(&line)));
    a.wait_log("Trying again");
    let lb = balancer(&cluster, "lb", listen);
    lb.wait_ready_backends("shop", 2);
    let names = lb.alive();
    assert!(names[1] == "web" && names[2].starts_with("web-"), "{names:?}");
    late.is_refused(
        &arguments(&offline(&support::node::write_key(cluster.directory.path(), "foreign"))),
        "key was replaced",
    );
    succeed(&lb, "revoke fleet");
    late.is_refused(&arguments(&line), "was revoked by `scrimp revoke fleet`");
    // The seed store has recorded the removal, so a new offline invitation gets the next generation and is accepted.
    let _backend = late.start(&arguments(&offline(&cluster.key)));
    late.wait_log("This machine is the backend web,");
    wait_answer(&lb, listen, "shop");
}

#[test]
#[ignore = "interop: needs namespaces and SeaweedFS"]
fn backends_and_reusable_line_outlive_all_balancers() {
    let (mut cluster, origin) = (Cluster::new(), Origin::named("shop"));
    require::sandbox();
    let s3 = S3::start();
    cluster.seed = s3.url("site");
    let listen = cluster.listen();
    // The balancers share only the key and the seed. Each has its own address and an empty state directory.
    let balancer = |name: &str| {
        let mut own = Cluster::new();
        (own.key, own.seed) = (cluster.key.clone(), cluster.seed.clone());
        let config = format!("[lb]\nbind = [\"{}\"]\nallow = [{{ ports = [{}] }}]", own.ip, listen.port());
        let lb = own.start("lb", name, &config, &["--bind", &format!("{}:7377", own.ip)]);
        (lb, SocketAddr::from((own.ip, listen.port())), own)
    };
    let wait_served = |balancers: &[(Node, SocketAddr, Cluster)], domain| {
        balancers.iter().for_each(|(lb, listen, _)| wait_answer(lb, *listen, domain));
    };
    let old = ["old-1", "old-2"].map(balancer);
    let line = invite(old[0].0.wait_ready(), "--reusable fleet --domain *.example");
    let start = |id| machine(&cluster, id).start(&format!("{line} --name {id} {}", app(&origin, id, listen)));
    let [_kept, removed] = ["kept", "removed"].map(start);
    ["kept", "removed"].into_iter().for_each(|domain| wait_served(&old, domain));
    // `scrimp revoke` succeeds with a warning while a slow bucket still lacks the removal. Repeat it until the warning
    // is gone.
    let is_stored = || {
        Some(command(&old[1].0, "revoke removed --force"))
            .filter(|(is_done, text)| *is_done && !text.contains("Warning:"))
    };
    eventually_within(2 * PATIENCE, "the bucket has the removal", || old[1].0.log(), is_stored);
    drop((removed, old));

    let new = ["new-1", "new-2"].map(balancer);
    // Start the removed machine again. It still has its key, and knows nothing of the removal.
    let (key, spec) = (cluster.path("removed.etc/scrimp/cluster.key"), app(&origin, "removed", listen));
    let arguments: Vec<&str> = spec.split(' ').chain(["--key", key.to_str().unwrap()]).collect();
    let removed = cluster.start("backend", "removed-again", "", &arguments);
    wait_served(&new, "kept");
    let _late = start("late");
    wait_served(&new, "late");
    let is_refused = || removed.problems().contains("this node was removed").then_some(());
    eventually_within(2 * PATIENCE, "a new balancer refuses the removed machine", || removed.log(), is_refused);
    for (lb, listen, _) in &new {
        lb.wait_alive(&["kept", "late", "new-1", "new-2"]);
        assert_ne!(http_get(*listen, "removed.example", "/").unwrap().0, 200);
    }
}

#[track_caller]
fn renew(backend: &Node, key: &str, line: &str) {
    let (status, text) = backend.renew(key, line);
    assert!(status.success() && text.contains("the new backend key is in use"), "{text}");
}

fn set_keys(cluster: &Cluster, balancers: &[Node], keys: &str) {
    fs::write(&cluster.key, keys).unwrap();
    for lb in balancers {
        succeed(lb, "reload");
    }
}

/// Rotates the cluster key under load. Backend `a` has a key of its own, and `b` moves from the cluster key to a key of
/// its own.
fn rotate_under_load(via: Via) {
    // On a busy machine, `b` can drain before a balancer uses `a` again. Long timeouts let requests wait for either
    // backend.
    let lb_settings = &format!("{}hold = '15s'\ntimeouts.connect = '10s'", via.setting());
    let (cluster, mut second) = (Cluster::new(), Cluster::new());
    (second.key, second.seed) = (cluster.key.clone(), cluster.seed.clone());
    let balancers = [cluster.balancer("lb-1", lb_settings), second.balancer("lb-2", lb_settings)];
    let (listen, old) = (cluster.listen(), fs::read_to_string(&cluster.key).unwrap());
    fs::copy(&cluster.key, cluster.path("b.key")).unwrap();
    let keys = [cluster.invited_key("a", &[]), cluster.path("b.key").display().to_string()];
    let mut applications = [(); 2].map(|()| Application::new(cluster.directory.path()));
    let start = |((name, key), application): ((&str, &String), &mut Application)| {
        application.start();
        let app = format!("web:{},listen={}", application.port, listen.port());
        cluster.start("backend", name, "", &["--key", key, "--app", &app])
    };
    let backends: Vec<Node> = ["a", "b"].into_iter().zip(&keys).zip(&mut applications).map(start).collect();
    balancers.iter().for_each(|lb| lb.wait_ready_via("web", 2, via));
    let traffic = Traffic::start(&[listen, SocketAddr::from((second.ip, listen.port()))], Load::light());
    traffic.wait_for(50);
    let new = support::keygen();
    set_keys(&cluster, &balancers, &format!("{new}\n{old}"));
    for (backend, key) in backends.iter().zip(&keys) {
        renew(backend, key, &invite(&balancers[0], &format!("--renew {}", backend.name)));
        let text = fs::read_to_string(key).unwrap();
        assert!(!text.contains(&new) && !text.contains(old.trim()));
        assert_eq!(fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
    }
    set_keys(&cluster, &balancers, &new);
    traffic.wait_for(200);
    for lb in &balancers {
        lb.wait_alive(&["a", "b", "lb-1", "lb-2"]);
        lb.wait_ready_via("web", 2, via);
    }
    traffic.stop(&applications).check_all_succeeded();
}

#[test]
fn new_cluster_key_loses_no_request_on_direct_paths() {
    rotate_under_load(Via::Direct);
}

#[test]
fn new_cluster_key_loses_no_request_in_the_tunnel() {
    rotate_under_load(Via::Tunnel);
}

#[test]
fn backend_is_renewed_after_the_old_key_was_deleted() {
    let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
    let listen = cluster.listen();
    let balancers = [balancer(&cluster, "lb", listen)];
    let spec = format!("shop:{},domain=shop.example,listen={}", origin.port(), listen.port());
    let (backend, [lb]) = (cluster.invited_backend("web", &["shop.example"], &[&spec]), &balancers);
    wait_answer(lb, listen, "shop");
    let (is_done, text) = command(lb, &format!("join {} --renew --key {}", invite(lb, ""), cluster.key.display()));
    assert!(!is_done && text.contains("this may be a balancer"), "{text}");
    set_keys(&cluster, &balancers, &support::keygen());
    lb.wait_alive(&["lb"]);
    renew(&backend, &cluster.path("web.key").display().to_string(), &invite(lb, "--renew web"));
    lb.wait_alive(&["lb", "web"]);
    wait_answer(lb, listen, "shop");
    assert!(succeed(lb, "members").contains("web: may claim shop.example"));
    renew(&backend, &cluster.path("web.key").display().to_string(), &invite(lb, "--renew web --domain *"));
    let key = scrimp_config::read_key_file(&cluster.path("web.key"));
    assert_matches!(key, Ok(scrimp_config::KeyFile::Backend(new)) if new.pass.permissions.domains.is_none());
}

#[test]
fn renewal_waits_for_the_drain_of_another_command() {
    let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
    let listen = cluster.listen();
    let lb = balancer(&cluster, "lb", listen);
    let spec = format!("shop:{},domain=shop.example,listen={}", origin.port(), listen.port());
    let backend = cluster.invited_backend("web", &["shop.example", "old.example"], &[&spec]);
    wait_answer(&lb, listen, "shop");

    let [key, begun, ended] = ["web.key", "begun", "ended"].map(|name| cluster.path(name).display().to_string());
    let script = format!(": > {begun}; sleep 5; : > {ended}");
    let admin = format!("unix:{}", backend.socket.display());
    let invitation = invite(&lb, "--renew web --only --domain shop.example");

    std::thread::scope(|scope| {
        scope.spawn(|| assert!(run(&["drain", "--admin", &admin, "shop", "--", "sh", "-c", &script]).0.success()));
        eventually("the command runs", || fs::exists(&begun).unwrap());

        renew(&backend, &key, &invitation);
        assert!(fs::exists(&ended).unwrap(), "the renewal has ended the drain");
    });
    wait_answer(&lb, listen, "shop");
}

#[test]
fn reload_refuses_a_new_domain_until_the_pass_allows_it() {
    let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
    let listen = cluster.listen();
    let lb = balancer(&cluster, "lb", listen);
    let config = |domains: &str| {
        format!("[[app]]\nname = 'shop'\nport = {}\nlisten = {}\ndomains = [{domains}]\n", origin.port(), listen.port())
    };
    let key = cluster.invited_key("web", &["shop.example"]);
    let backend = cluster.start("backend", "web", &config("'shop.example'"), &["--key", &key]);
    wait_answer(&lb, listen, "shop");

    fs::write(&backend.config, config("'shop.example', 'new.example'")).unwrap();
    let (is_done, text) = command(&backend, "reload");
    let expected =
        ["not for new.example", "invite --renew web --domain shop.example --domain new.example", "join --renew"];
    assert!(!is_done && expected.iter().all(|part| text.contains(part)), "{text}");
    wait_answer(&lb, listen, "shop");
    let file = backend.config.display().to_string();
    let (status, text) =
        run(&["check", "--role", "backend", "--config", &file, "--key", &key, "--seed", &cluster.seed]);
    assert!(status.success() && text.contains("not for new.example"), "{text}");

    renew(&backend, &key, &invite(&lb, "--renew web --domain new.example"));
    backend.wait_in_use();
    assert!(!lb.json("/v1/apps").to_string().contains("\"new.example\""), "a renewal applies no pending edit");
    succeed(&backend, "reload");
    wait_answer(&lb, listen, "new");
    wait_answer(&lb, listen, "shop");
    lb.expect("invite --renew stranger --domain new.example", 1, &["--only"]);
    // A renewal may drop a domain once the backend no longer offers it.
    fs::write(&backend.config, config("'shop.example'")).unwrap();
    succeed(&backend, "reload");
    renew(&backend, &key, &invite(&lb, "--renew web --only --domain shop.example"));
}

/// The balancer is behind a router and knows only its private address.
#[test]
#[ignore = "needs namespaces"]
fn line_with_a_private_address_names_the_setting_on_both_sides() {
    let cluster = Cluster::new();
    let new = machine(&cluster, "new");
    let lb = cluster.start("lb", "lb", "", &["--advertise", "192.168.1.5:7377"]);
    let text = succeed(lb.wait_ready(), "invite");
    assert!(text.contains("192.168.1.5:7377") && text.contains("set node.advertise"), "{text}");
    new.is_refused(&format!("{} --app web:8080", line_in(&text)), "set node.advertise on the balancer");
}

#[test]
#[ignore = "needs namespaces"]
fn machine_with_only_ipv6_uses_the_line_of_a_balancer_with_both() {
    let mut lab = Lab::new(&["lb", "web"], false);
    lab.ip("lb", "address add fd77::1/64 dev eth0 nodad\n");
    lab.ip("web", "address flush dev eth0\naddress add fd77::2/64 dev eth0 nodad\n");
    lab.start("lb", "lb", &["--bind", "[::]:7377"]);
    let invitation: Invitation = invite(lab.node("lb").wait_ready(), "").parse().unwrap();
    let InvitationKind::Once { addresses, .. } = invitation.kind() else { panic!("{invitation:?}") };
    assert!(addresses.contains(&lab.at("lb", 7377)), "{addresses:?}");
    let applicant = Applicant::Backend("web".parse().unwrap());
    let (answered, _) = lab.inside("web", || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        support::until_ok("the balancer admits", || {
            runtime.block_on(scrimp_gossip::redeem(&invitation, &applicant, addresses))
        })
    });
    assert_eq!(answered.to_string(), "[fd77::1]:7377");
}

#[test]
fn cloud_templates_give_backends_a_line_and_no_cluster_key() {
    let read = |name: &str| fs::read_to_string(support::repository("deploy/cloud").join(name)).unwrap();
    let (cloud_init, aws) = (read("cloud-init.yaml"), read("aws.yaml"));
    let section = |from: &str, to: &str| aws.split_once(from).unwrap().1.split_once(to).unwrap().0.to_owned();
    let (policy, role) =
        (section("\n  Member:", "\n  BalancerRole:"), section("\n  BackendRole:", "\n  BalancerProfile:"));
    let machine = section("\n  Backend:", "\n  Backends:");
    assert!([&cloud_init, &machine].iter().all(|text| text.contains("scrimp join - ")));
    for text in [cloud_init, policy, role, machine] {
        assert!(!text.contains("cluster.key") && !text.contains("${Key}"), "{text}");
    }
}
