//! A real shop whose releases can have faults: see `tests/tools/quiet_pages.py`.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::{fs, thread};

use support::node::{Node, http_get};
use support::{Message, Site, eventually, repository, require};

pub(super) const HOST: &str = "shop.example";
pub(super) const SMOKE_TEST: &str = "scrimp-smoke-test";

#[derive(Clone, Copy)]
pub(super) enum Framework {
    Flask,
    /// Django, without a health path, as in the guides.
    Django,
    Express,
}

/// A machine that runs the shop as the application `web`.
pub(super) struct Machine {
    pub(super) node: Node,
    directory: PathBuf,
}

impl Machine {
    /// Starts the release `r1`. `keys` follow the port in `--app`.
    pub(super) fn start(site: &Site, name: &str, framework: Framework, keys: &str) -> Self {
        let directory = site.cluster.path(name);
        install(&directory, "r1", "");
        let (tools, modules) = (repository("tests/tools"), require::tool("express").join("node_modules"));
        let (tools, modules, requests) = (tools.display(), modules.display(), directory.join("requests"));
        let command = match framework {
            Framework::Flask => {
                format!("{} --pythonpath {tools} --threads 8 -b 127.0.0.1:$PORT quiet_shop:app", gunicorn().display())
            }
            Framework::Django => format!(
                "env PYTHONPATH={}:{tools} python3 -m gunicorn --threads 8 -b 127.0.0.1:$PORT quiet_django:app",
                require::tool("django").display()
            ),
            Framework::Express => format!("{} {tools}/quiet_shop.cjs", require::program("node").display()),
        };
        let variables = format!("PYTHONDONTWRITEBYTECODE=1 NODE_PATH={modules} REQUESTS={}", requests.display());
        let (script, current) = (format!("{variables} exec {command}"), directory.join("current"));
        let config = format!("[[program]]\nname = 'web'\ncommand = ['sh', '-c', {script:?}]\ndirectory = {current:?}");
        let health = if matches!(framework, Framework::Django) { "" } else { ",health=/up" };
        let app = site.web(format!("auto,domain={HOST},domain=a.example{health}{keys}"));
        Self { node: site.cluster.start("backend", name, &config, &["--app", &app]), directory }
    }

    pub(super) fn install(&self, release: &str, fault: &str) {
        install(&self.directory, release, fault);
    }

    /// Returns the requests that the shop has received, without its health checks.
    pub(super) fn requests(&self) -> Vec<String> {
        fs::read_to_string(self.directory.join("requests")).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    pub(super) fn smoke_tests(&self) -> usize {
        self.requests().iter().filter(|line| line.ends_with(SMOKE_TEST)).count()
    }

    /// Runs `restart --watch` while `visit` is called again and again, from the takeover on. Returns the status and output.
    pub(super) fn watch(&self, site: &Site, length: &str, mut visit: impl FnMut()) -> (i32, String) {
        site.lb.wait_json("/v1/apps", "one port is left", |apps| !apps.to_string().contains("\"draining\""));
        thread::scope(|scope| {
            let restart = scope.spawn(|| self.node.command(&format!("restart --watch {length}")));
            site.lb.wait_json("/v1/apps", "the old port drains", |apps| apps.to_string().contains("\"draining\""));
            while !restart.is_finished() {
                visit();
            }
            restart.join().unwrap()
        })
    }
}

fn gunicorn() -> PathBuf {
    // Use Debian's gunicorn, because Debian's Flask is installed only for Debian's Python.
    require::file("/usr/bin/gunicorn", "gunicorn")
}

/// Makes `release` the current one of a machine. `fault` is as in `quiet_pages.py`.
fn install(directory: &std::path::Path, release: &str, fault: &str) {
    fs::create_dir_all(directory.join(release)).unwrap();
    // Write and rename, so that the shop never reads a partial file.
    fs::write(directory.join("fault"), fault).unwrap();
    fs::rename(directory.join("fault"), directory.join(release).join("fault")).unwrap();
    let _ = fs::remove_file(directory.join("current"));
    symlink(release, directory.join("current")).unwrap();
}

pub(super) fn shop<const N: usize>(site: &Site, frameworks: [Framework; N], keys: &str) -> [Machine; N] {
    let machines = std::array::from_fn(|at| Machine::start(site, &format!("web-{}", at + 1), frameworks[at], keys));
    site.lb.wait_ready_backends("web", N);
    machines
}

/// Sends a request from the address 127.0.0.`client`.
pub(super) fn ask(site: &Site, client: u8, method: &str, target: &str) -> Message {
    let head = format!("{method} {target} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
    site.send_from([127, 0, 0, client], head).response()
}

pub(super) fn assert_serves(site: &Site, release: &str) {
    let is_served = || http_get(site.listen, HOST, "/").is_ok_and(|answer| answer == (200, release.to_owned()));
    eventually(&format!("{release} serves"), is_served);
}
