//! The things that a test may need besides Rust: other programs, their files, namespaces and root.
//!
//! Each function fails the test if the thing is missing, and names the remedy. It also fails a test that has no
//! `#[ignore = "needs ..."]`, because plain `cargo test` must pass on a machine that has none of them. `sh`, `grep`,
//! `sed` and the coreutils are on every machine, and need no check.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::repository;

/// The Debian packages of programs, where the two names differ.
const PACKAGES: &[(&str, &str)] = &[
    ("busybox", "busybox-static"),
    ("dig", "bind9-dnsutils"),
    ("dnsmasq", "dnsmasq-base"),
    ("etcd", "etcd-server"),
    ("h2load", "nghttp2-client"),
    ("host", "bind9-host"),
    ("ip", "iproute2"),
    ("java", "default-jre-headless"),
    ("kdig", "knot-dnsutils"),
    ("knotd", "knot"),
    ("knsupdate", "knot-dnsutils"),
    ("nft", "nftables"),
    ("nginx", "nginx libnginx-mod-stream"),
    ("node", "nodejs"),
    ("nsenter", "util-linux"),
    ("pebble-challtestsrv", "pebble"),
    ("pivot_root", "util-linux"),
    ("prlimit", "util-linux"),
    ("runuser", "util-linux"),
    ("script", "bsdutils"),
    ("setpriv", "util-linux"),
    ("ss", "iproute2"),
    ("ssh", "openssh-client"),
    ("ssh-keygen", "openssh-client"),
    ("sshd", "openssh-server"),
    ("tc", "iproute2"),
    ("testssl", "testssl.sh"),
    ("unshare", "util-linux"),
    ("useradd", "passwd"),
];

/// Returns the path of a program on the `PATH`.
#[track_caller]
pub fn program(name: &str) -> PathBuf {
    assert_is_ignored(name);
    let package = PACKAGES.iter().find(|(program, _)| *program == name).map_or(name, |(_, package)| package);
    assert_is_in_tier(package);
    let directories = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&directories).map(|directory| directory.join(name)).find(|path| path.is_file());
    let Some(path) = found else {
        panic!("{name} is not on the PATH. Install it with `tests/install` or `apt-get install {package}`.");
    };
    path
}

/// Prepares a command of a program on the `PATH`.
#[track_caller]
pub fn command(name: &str) -> Command {
    program(name);
    Command::new(name)
}

/// Returns `path`, a file of the Debian package `package`.
#[track_caller]
pub fn file(path: impl AsRef<Path>, package: &str) -> PathBuf {
    let path = path.as_ref();
    assert_is_ignored(package);
    assert_is_in_tier(package);
    assert!(
        path.exists(),
        "{} is missing. Install it with `tests/install` or `apt-get install {package}`.",
        path.display()
    );
    path.to_owned()
}

/// Returns the absolute path of a file or directory that `tests/install` puts into `target/tools`.
#[track_caller]
pub fn tool(path: &str) -> PathBuf {
    assert_is_ignored(path);
    assert_is_in_tier(path.split('/').next().unwrap());
    let path = repository("target/tools").join(path);
    assert!(path.exists(), "{} is missing. Install it with `tests/install`.", path.display());
    path
}

/// Requires the namespaces of `tests/sandbox`. There a test may mount, make networks and open ports below 1024.
#[track_caller]
pub fn sandbox() {
    assert_is_ignored("namespaces");
    assert!(is_in_sandbox(), "this test needs namespaces of its own. Run it with `tests/run NAME`.");
}

/// Whether this test runs as root of `tests/sandbox`.
pub(crate) fn is_in_sandbox() -> bool {
    env::var_os("SCRIMP_TEST_SANDBOX").is_some()
}

/// Requires the sandbox and real root, which can become other users. The reason in `#[ignore]` must have
/// "needs root", so that `tests/run` reports the test as skipped for other users.
#[track_caller]
pub fn root() {
    sandbox();
    // Each line is: first user inside, first user outside, count. The sandbox of an ordinary user has one user.
    let users = fs::read_to_string("/proc/self/uid_map").unwrap();
    let has_other_users = users.split_whitespace().skip(2).step_by(3).ne(["1"]);
    assert!(has_other_users, "this test needs root. Run it with `sudo tests/run NAME`.");
}

/// Requires that a process may open `count` file descriptors, and allows this process as many as it can have.
#[track_caller]
pub fn descriptors(count: u64) {
    assert_is_ignored("many file descriptors");
    crate::sockets::raise_descriptor_limit();
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    assert!(limit >= count, "this test needs {count} file descriptors. Raise `ulimit -Hn`, which is {limit}.");
}

#[track_caller]
fn assert_is_ignored(needed: &str) {
    let is_plain_test = !env::args().any(|word| ["--ignored", "--include-ignored", "--bench"].contains(&word.as_str()));
    assert!(
        !is_plain_test,
        "plain `cargo test` must not need {needed}. Add #[ignore = \"needs {needed}\"] to this test."
    );
}

/// Fails if a test of the tier `cluster` uses a package that only the tier `interop` installs. `tests/run` names the tests
/// that may use one.
#[track_caller]
fn assert_is_in_tier(package: &str) {
    let Ok(allowed) = env::var("SCRIMP_TEST_INTEROP") else { return };
    let Ok(test) = env::var("NEXTEST_TEST_NAME") else { return };
    let (_, rest) = include_str!("../install").split_once("want_interop() {").unwrap();
    let is_interop = rest.split_whitespace().take_while(|word| *word != "}").any(|word| word == package);
    assert!(
        !is_interop || allowed.lines().any(|name| name == test),
        "`tests/run cluster` does not install {package}. Start the reason in this test's #[ignore] with \"interop: \"."
    );
}
