//! A real browser keeps working after the holder of the floating address is cut off.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use support::tls::Authority;
use support::{Running, promise, repository, require};

use super::site::{FLOATING, FailoverSite, NAME, PAIR, Way};

const SECURE_NAME: &str = "secure.example.com";

#[test]
#[ignore = "interop: needs namespaces, Chromium, Node.js, Knot and unbound"]
fn open_connections_go_on_within_5_s() {
    let (mut site, authority) = (FailoverSite::new(Way::Hetzner), Authority::new());
    let files = authority.site("secure", &[SECURE_NAME]).files;
    site.start_backend("web1", "secure", &format!(",domain={SECURE_NAME}"));
    for host in PAIR {
        site.start_balancer_with(
            host,
            &format!("[[lb.certificate]]\nchain = {:?}\nkey = {:?}", files.chain, files.key),
        );
    }
    site.wait_settled(&PAIR);
    PAIR.iter().for_each(|host| site.lab.node(host).wait_ready_backends("secure", 1));

    let mut command = require::command("node");
    command.arg(repository("tests/tools/open-tabs.mjs")).arg(FLOATING.to_string());
    command.args([format!("http://{NAME}/up"), format!("https://{SECURE_NAME}/up")]);
    command.env("TOOLS", require::tool("browser")).env("CHROMIUM", require::program("chromium"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut browser = Running(site.lab.inside("client", || command.spawn().unwrap()));
    let (mut input, mut results) = (browser.0.stdin.take().unwrap(), BufReader::new(browser.0.stdout.take().unwrap()));
    let mut fetch = |id: &str| {
        writeln!(input, "/{id}/0").unwrap();
        let mut line = String::new();
        results.read_line(&mut line).unwrap();
        let tabs: Value = serde_json::from_str(&line).expect("a result of the browser");
        assert_eq!(tabs, json!([{ "text": id, "protocol": "http/1.1" }, { "text": id, "protocol": "h2" }]));
    };

    fetch("1");
    let holder = site.holder();
    assert!(site.client_connections(&holder) >= 2, "the browser has no open connections");
    let cut = site.vanish(&holder);
    fetch("2");
    promise::time("from the cut to the responses in both tabs", cut.elapsed(), Duration::from_secs(5));
    // The browser exits when its input is closed.
    drop(input);
    browser.0.wait().unwrap();
}
