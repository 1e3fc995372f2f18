//! Tests of `scrimp demo`, the first command in the README.

use std::io::{BufRead as _, BufReader, Lines};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use support::browser::Browser;
use support::node::scrimp;
use support::{Running, promise, require};

/// Promised time from the start to the first response.
const FIRST_REQUEST_MAX: Duration = Duration::from_secs(1);

#[test]
#[ignore = "needs namespaces for port 8080"]
fn demo_fails_over_deploys_and_rolls_back() {
    require::sandbox();
    // Add the package's user: the demo must also work for root on a machine with the package installed.
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&users, "root:x:0:0::/root:/bin/sh\nscrimp-program:x:990:990::/:/bin/false\n").unwrap();
    assert!(require::command("mount").arg("--bind").arg(users.path()).arg("/etc/passwd").status().unwrap().success());
    support::evict_program();
    let output = scrimp().args(["demo", "--for", "1s", "--json"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{text}\n{errors}", output.status);
    let result: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(result["ok"], true);
    assert_eq!(result["failed"], 0);
    assert_eq!(result["deployed"], json!(["web-1", "web-2", "web-3"]));
    assert_eq!(result["rolled_back"], "web-1");
    let count = |value: &Value| value.as_u64().unwrap();
    let (versions, errors) = (&result["by_version"], count(&result["bad_version_errors"]));
    assert_eq!(errors, 0, "clients have seen the bad version");
    assert_eq!(count(&versions["1"]) + count(&versions["2"]) + errors, count(&result["requests"]));
    assert_eq!(result["killed"], "web-1");
    let first = Duration::from_millis(result["first_request_ms"].as_u64().unwrap());
    promise::time("first answered request of the demo", first, FIRST_REQUEST_MAX);
    for role in ["balancer", "backend"] {
        let bytes = result["idle_memory_bytes"][role].as_u64().unwrap();
        assert!(bytes > 0, "the demo has not measured the memory of the {role}");
        promise::idle_memory(&format!("memory of an idle {role}"), bytes as f64 / 1024.0);
    }
}

/// A demo in a process group of its own, as in a terminal.
struct Terminal {
    demo: Running,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Terminal {
    fn start(mut demo: Command, temporary: &Path) -> Self {
        demo.env("TMPDIR", temporary).stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
        let mut demo = Running(demo.spawn().unwrap());
        let lines = BufReader::new(demo.0.stdout.take().unwrap()).lines();
        Self { demo, lines }
    }

    /// Reads up to the line with `words`, and returns the rest of that line.
    fn after(&mut self, words: &str) -> String {
        let mut lines = self.lines.by_ref().map_while(Result::ok).inspect(|line| println!("{line}"));
        let rest = lines.find_map(|line| Some(line.split_once(words)?.1.trim().to_owned()));
        rest.unwrap_or_else(|| panic!("the demo ended without {words:?}"))
    }

    fn press_ctrl_c(&self) {
        kill_process_group(Pid::from_child(&self.demo.0), Signal::INT).unwrap();
    }
}

/// Returns the head and the body of the response, after redirects with cookies.
fn get(url: &str) -> String {
    let output = require::command("curl").args(["-siL", "--noproxy", "*", "-m", "60", "-b", "", url]).output().unwrap();
    String::from_utf8_lossy(&output.stdout).to_lowercase()
}

#[test]
#[ignore = "interop: needs Chromium and Node.js"]
fn page_in_chromium_ends_green_and_agrees_with_the_terminal() {
    require::sandbox();
    let directory = tempfile::tempdir().unwrap();
    let mut demo = scrimp();
    demo.arg("demo");
    let mut terminal = Terminal::start(demo, directory.path());
    let url = terminal.after("the status page:");
    let errors = terminal.after("scrimp errors:");
    let rest = errors.strip_prefix("0 failed requests; it also lists the last ").expect("requests have failed");
    let saved: usize = rest.split(' ').next().unwrap().parse().unwrap();
    terminal.after("press Ctrl-C");

    let page = Browser::open(&url);
    assert_eq!(page.text(".verdict.good"), "All applications are served 3 of 3 backends are ready.");
    page.wait_text("#app-web .saved", "saved by the old program");
    assert_eq!(page.text(".failed, .alarming"), "");
    assert_eq!(page.text("[aria-label=Machines]").matches("Alive").count(), 4);
    page.audit("demo", &[1280]);
    let show_all = "[data-list='saved web']";
    if !page.text(show_all).is_empty() {
        page.press(Some(show_all), "Enter");
    }
    assert_eq!(page.text("#app-web .saved li").matches("saved by").count(), saved);
    terminal.press_ctrl_c();
    terminal.after("No request failed.");
}

#[test]
#[ignore = "needs nginx"]
fn demo_drives_nginx_without_root_until_ctrl_c() {
    require::sandbox();
    require::program("nginx");
    let directory = tempfile::tempdir().unwrap();
    let mut demo = require::command("unshare");
    demo.args(["--map-user=1000", "--map-group=1000"]).arg(scrimp().get_program());
    // Debian's PATH for an ordinary user has no /usr/sbin.
    demo.args(["demo", "--nginx", "--backends", "2"]).env("PATH", "/usr/bin:/bin");
    let mut terminal = Terminal::start(demo, directory.path());
    let (site, page) = (terminal.after("the site:"), terminal.after("the status page:"));
    terminal.after("rolled back to version 2");
    terminal.after("press Ctrl-C");
    let response = get(&site);
    assert!(response.contains(", version 2"), "{response}");
    let from_outside = get(&site.replace("127.0.0.1", "10.99.0.1"));
    assert!(from_outside.starts_with("http/1.1 403") && from_outside.contains("<center>nginx"), "{from_outside}");
    let response = get(&page);
    assert!(response.contains("http/1.1 200") && response.contains("<title>"), "{response}");
    terminal.press_ctrl_c();
    terminal.after("No request failed");
    assert!(terminal.demo.0.wait().unwrap().success());
    assert_eq!(get(&site), "", "nginx still runs");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "the demo has not removed its directory");
}

#[test]
#[ignore = "needs namespaces for port 8080"]
fn interrupted_demo_removes_its_folder() {
    require::sandbox();
    let (directory, mut demo) = (tempfile::tempdir().unwrap(), scrimp());
    demo.args(["demo", "--for", "600s"]);
    let mut terminal = Terminal::start(demo, directory.path());
    terminal.after("all 3 backends serve");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    terminal.press_ctrl_c();
    assert!(!terminal.demo.0.wait().unwrap().success(), "an interrupted demo must not report success");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "the demo has not removed its directory");
}
