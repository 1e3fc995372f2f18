//! Adding a domain by the guide cuts no database session, and no WebSocket of another site.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use support::systemd::Lab;
use support::{poll_slowly, repository, require, short_or_full};

use super::fleet::run;
use super::{BACKENDS, DEPLOY, DOMAIN, LB, OTHER_DOMAIN, PUBLIC, TIMEOUT, blocks, paste, wait_for_page};

const WEB_1: &str = BACKENDS[0].0;
const WEB_2: &str = BACKENDS[1].0;

/// The machine of each client, and its arguments for `connections.py`.
const CLIENTS: [(&str, &str); 4] = [
    (WEB_2, "redis"),
    (WEB_1, "postgres"),
    ("laptop", "websocket chat.$DOMAIN /direct"),
    ("laptop", "websocket chat.$DOMAIN /tunnel"),
];

/// Lets the balancer reach web-1 directly. It advertises its public address, so web-1 also needs a route without NAT.
const ALLOW_DIRECT: &str = r#"
ssh root@10.0.0.11 ip route add 198.18.0.1 via 10.0.0.1
sed -i '/^\[lb\]/a direct = ["10.0.0.0/8", "198.18.0.0/15"]' /etc/scrimp/config.toml
scrimp reload"#;

/// Gives web-1 a Redis, and two sites with WebSockets. `tunnel` listens at 127.0.0.1, so only the tunnel reaches it.
const OTHER_SITES: &str = r#"
ssh root@10.0.0.1 scrimp invite --renew web-1 --offer cache | scrimp join --renew
systemd-run redis-server --bind 127.0.0.1 --protected-mode no --save ''
scrimp add cache --app cache:6379/tcp,internal=true

systemd-run --setenv PORT=8000 python3 /opt/connections.py serve 0.0.0.0
scrimp add direct --app direct:8000,domain=chat.$DOMAIN,path=/direct

useradd --system --user-group chat
mkdir /srv/tunnel
cat > /srv/tunnel/scrimp.toml <<END
[[program]]
name = "tunnel"
command = ["python3", "/opt/connections.py", "serve", "127.0.0.1"]
user = "chat"

[[app]]
name = "tunnel"
port = "auto"
domains = ["chat.$DOMAIN"]
path = "/tunnel"
END
scrimp deploy tunnel /srv/tunnel"#;

/// Lets web-2 use the Redis of web-1.
const USE_REDIS: &str = r#"
ssh root@10.0.0.1 scrimp invite --renew web-2 --use cache | scrimp join --renew
printf '[[use]]\napp = "cache"\nport = 6379\n' >> /etc/scrimp/config.toml
scrimp reload"#;

/// Adds a subdomain to the site `tunnel` without a new release. That must need no renewal, and restart no program.
const SAME_RELEASE: &str = r#"
sed -i "s/^domains = ./&\"www.$DOMAIN\", /" /srv/tunnel/scrimp.toml
scrimp deploy tunnel /srv/tunnel"#;

/// Follows "Add a domain" of the deploy guide, on the machines of the first site, while the [`CLIENTS`] hold their
/// connections.
pub(super) fn add_domain_with_open_connections(lab: &Lab) {
    start_other_sites(lab);
    for (number, (machine, arguments)) in CLIENTS.iter().enumerate() {
        let start = format!("python3 /opt/connections.py {arguments} > /tmp/client-{number} 2>&1 &");
        run(
            lab,
            machine,
            &format!("{start}\nwait_for '[ -s /tmp/client-{number} ]'; grep -x open /tmp/client-{number}"),
        );
    }

    lab.set_dns(OTHER_DOMAIN, PUBLIC);
    let mut guide = blocks(DEPLOY);
    guide.retain(|block| block.script.contains("--domain example.org"));
    paste(lab, &guide);
    let renewed_at = Instant::now();
    wait_for_page(lab, &format!("https://{OTHER_DOMAIN}/"), " from web-");

    lab.set_dns(&format!("www.{DOMAIN}"), PUBLIC);
    run(lab, WEB_1, SAME_RELEASE);
    wait_for_page(lab, "https://www.example.com/tunnel", "chat");

    // Stay idle for longer than the tunnel of the old key lasts (10 s). The long tier also waits for the deadline of a
    // drain (30 s).
    let hold = Duration::from_secs(short_or_full(12, 35));
    thread::sleep(hold.saturating_sub(renewed_at.elapsed()));
    let outcomes: Vec<String> = (0..CLIENTS.len()).map(|number| finish_client(lab, number)).collect();
    assert_eq!(outcomes, ["open\nkept\n"; 4]);
}

/// Starts Redis and the sites `direct` and `tunnel`, and checks that the balancer reaches each on the path of its name.
fn start_other_sites(lab: &Lab) {
    require::program("redis-server");
    lab.set_dns(&format!("chat.{DOMAIN}"), PUBLIC);
    for machine in [WEB_1, WEB_2, "laptop"] {
        lab.copy(machine, &repository("tests/e2e/cli/pages/connections.py"), "/opt/connections.py");
    }

    run(lab, LB, ALLOW_DIRECT);
    run(lab, WEB_1, OTHER_SITES);
    run(lab, WEB_2, USE_REDIS);
    wait_for_page(lab, "https://chat.example.com/direct", "chat");

    let apps = || lab.run(LB, "scrimp apps --json");
    for name in ["direct", "tunnel"] {
        poll_slowly(TIMEOUT, &format!("the path is {name}"), apps, || {
            let view: Value = serde_json::from_str(&apps()).unwrap();
            let app = view["apps"].as_array()?.iter().find(|app| app["name"] == name)?;
            (app["backends"][0]["via"] == name).then_some(())
        });
    }
}

/// Makes one of the [`CLIENTS`] use its connection again, and returns all its output.
fn finish_client(lab: &Lab, number: usize) -> String {
    let (machine, _) = CLIENTS[number];
    let file = format!("/tmp/client-{number}");
    run(lab, machine, &format!("touch /tmp/finish; wait_for '[ $(wc -l < {file}) -gt 1 ]'; cat {file}"))
}
