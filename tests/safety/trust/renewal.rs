//! A renewal gives a key only to its backend, and neither widens its domains nor loses one.

use std::fs;
use std::net::SocketAddr;

use scrimp_config::KeyFile;
use scrimp_gossip::{Applicant, Invitation, InvitationKind};
use scrimp_model::key::ClusterKey;
use scrimp_model::pass::Credentials;
use support::node::{Cluster, Node, http_get, run, write_key};
use support::{Origin, eventually};

/// A balancer, and the backend `web` with an application for `shop.example`.
struct Site {
    lb: Node,
    web: Node,
    key: String,
    listen: SocketAddr,
    cluster: Cluster,
    _origin: Origin,
}

impl Site {
    /// `domains` are those of the backend's key. With one, the balancer lets it use the listen port.
    fn start(domains: &[&str]) -> Self {
        let (cluster, origin) = (Cluster::new(), Origin::named("shop"));
        let (listen, key) = (cluster.listen(), cluster.invited_key("web", domains));
        let allow = format!("allow = [{{ ports = [{}] }}]", listen.port());
        let lb = cluster.balancer("lb", if domains.is_empty() { "" } else { &allow });
        let app = format!("shop:{},domain=shop.example,listen={}", origin.port(), listen.port());
        let web = cluster.start("backend", "web", "", &["--key", &key, "--app", &app]);
        let site = Self { lb, web, key, listen, cluster, _origin: origin };
        site.wait_served();
        site
    }

    fn wait_served(&self) {
        eventually("the site answers", || {
            http_get(self.listen, "shop.example", "/").is_ok_and(|(status, _)| status == 200)
        });
    }

    #[track_caller]
    fn invite(&self, flags: &str) -> String {
        let words = format!("invite {flags} --admin unix:{}", self.lb.socket.display());
        let (_, text) = run(&words.split_whitespace().collect::<Vec<_>>());
        text.split_whitespace().find(|word| word.starts_with("scrimp1-")).unwrap_or_else(|| panic!("{text}")).to_owned()
    }

    /// Renews the backend, which must end with this status. Returns the output.
    #[track_caller]
    fn renew(&self, line: &str, code: i32) -> String {
        let (status, text) = self.web.renew(&self.key, line);
        assert_eq!(status.code(), Some(code), "{text}");
        text
    }

    /// Uses a line for a renewal of this key, as a program does that has read it. Returns whether that gives a key.
    fn steal(&self, line: &str, old: &Credentials) -> bool {
        let (key, config) = (write_key(self.cluster.directory.path(), "thief.key"), self.cluster.path("thief.toml"));
        fs::write(&key, scrimp_config::backend_key_text(old)).unwrap();
        fs::write(&config, "").unwrap();
        let (key, config) = (key.display(), config.display());
        let words = format!("join {line} --renew --key {key} --config {config} --admin unix:{key}.sock");
        let (status, text) = run(&words.split(' ').collect::<Vec<_>>());
        assert!(status.success() || text.contains("refuses this invitation"), "{text}");
        status.success()
    }

    /// Returns a key for any domain that no balancer has issued.
    fn made_up(&self, name: &str) -> Credentials {
        Credentials::invited((*self.cluster.invited(name, &[]).pass).clone(), &ClusterKey([9; 32]))
    }

    fn credentials(&self) -> Credentials {
        let Ok(KeyFile::Backend(credentials)) = scrimp_config::read_key_file(self.key.as_ref()) else {
            panic!("no key")
        };
        credentials
    }
}

/// Uses a line as a new machine does. Returns whether that gives a key.
fn join(line: &str) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (invitation, applicant) = (line.parse::<Invitation>().unwrap(), Applicant::Backend("x0".parse().unwrap()));
    let InvitationKind::Once { addresses, .. } = invitation.kind() else { panic!("{invitation:?}") };
    runtime.block_on(scrimp_gossip::redeem(&invitation, &applicant, addresses)).is_ok()
}

#[test]
fn leaked_line_of_a_renewal_gives_no_key() {
    let site = Site::start(&["shop.example"]);
    let old = site.credentials();
    let keys = format!("{}\n{}", scrimp_config::keygen(), fs::read_to_string(&site.cluster.key).unwrap());
    let neighbour = site.cluster.invited("db", &[]);
    fs::write(&site.cluster.key, keys).unwrap();
    assert!(run(&["reload", "--admin", &format!("unix:{}", site.lb.socket.display())]).0.success());
    let line = site.invite("--renew web");
    assert!(!join(&line));
    for thief in [site.made_up("x0"), site.made_up("web"), neighbour] {
        assert!(!site.steal(&line, &thief), "{thief:?}");
    }
    site.lb.wait_problem(&[
        "was refused for",
        "127.0.0.1",
        "only with the old key of web",
        "run `scrimp join --renew` on web",
    ]);
    assert!(site.renew(&line, 0).contains("the backend web, and may offer shop.example."));
    let new = site.credentials();
    assert!((new.pass.id, &new.pass.domains) == (old.pass.id, &old.pass.domains) && new.key != old.key);
    assert!(!site.lb.problems().contains("invitation"));
    site.wait_served();
}

#[test]
fn made_up_key_cannot_state_its_own_domains() {
    let site = Site::start(&["shop.example"]);
    let line = site.invite("");
    assert!(!site.steal(&line, &site.made_up("x0")));
    assert!(site.renew(&line, 0).contains("may offer shop.example."));
}

#[test]
fn used_line_names_the_machine_that_got_the_key() {
    let site = Site::start(&["shop.example"]);
    let line = site.invite("");
    assert!(site.steal(&line, &site.cluster.invited("x0", &[])));
    let (text, expected) = (site.renew(&line, 1), ["used before, by 127.0.0.1", "backend x0", "`scrimp remove x0`"]);
    assert!(expected.iter().all(|part| text.contains(part)), "{text}");
    site.lb.wait_problem(&expected);
}

#[test]
fn renewal_that_would_lose_a_domain_changes_nothing() {
    let mut site = Site::start(&["shop.example"]);
    let (old, line) = (site.credentials(), site.invite("--domain www.shop.example"));
    let is_refused =
        |site: &Site| site.renew(&line, 1).contains("offers shop.example, which the invitation does not allow");
    assert!(is_refused(&site));
    site.wait_served();
    // Without a running backend, the configuration says what is in use.
    site.web.kill();
    fs::write(&site.web.config, "[[app]]\nname = 'shop'\nport = 8080\ndomains = ['shop.example']").unwrap();
    assert!(is_refused(&site));
    assert_eq!(site.credentials(), old);
    assert!(join(&line), "the line was used up");
}

#[test]
#[ignore = "slow: waits for the problem to end"]
fn first_domains_that_cost_a_port_fail_the_renewal() {
    let site = Site::start(&[]);
    let text = site.renew(&site.invite("--domain shop.example"), 1);
    assert!(text.contains("lb.allow does not list port") && text.contains("--renew web --domain '*'"), "{text}");
}
