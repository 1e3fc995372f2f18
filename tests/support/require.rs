//! The things that a test may need besides Rust: other programs, their files, namespaces and root.
//!
//! Each function fails the test if its requirement is missing, and says how to fix that. It also fails a test that has
//! no `#[ignore = "needs ..."]`, because plain `cargo test` must pass on a machine that meets none of these
//! requirements. `sh`, `grep`, `sed` and the coreutils are on every machine, and need no check.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::repository;

/// Pairs of a program and its Debian package, for the programs whose package has another name.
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
    ("named", "bind9"),
    ("nft", "nftables"),
    ("nginx", "nginx libnginx-mod-stream"),
    ("node", "nodejs"),
    ("nsenter", "util-linux"),
    ("pdns_server", "pdns-server"),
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

/// Returns the path of a program on the `PATH`. Fails the test if it is not installed.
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

/// Prepares a command for a program on the `PATH`. Fails the test if it is not installed.
#[track_caller]
pub fn command(name: &str) -> Command {
    program(name);
    Command::new(name)
}

/// Returns `path`, a file of the Debian package `package`. Fails the test if it is missing.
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

/// Fails the test unless it runs in the namespaces of `tests/sandbox`. There a test may mount, create networks and open
/// ports below 1024.
#[track_caller]
pub fn sandbox() {
    assert_is_ignored("namespaces");
    assert!(is_in_sandbox(), "this test needs namespaces of its own. Run it with `tests/run NAME`.");
}

/// Returns whether this test runs inside `tests/sandbox`, where it is root.
pub(crate) fn is_in_sandbox() -> bool {
    env::var_os("SCRIMP_TEST_SANDBOX").is_some()
}

/// Fails the test unless it runs in the sandbox as real root, which can switch to other users. The reason in the test's
/// `#[ignore]` must contain "needs root", so that `tests/run` reports it as skipped for other users.
#[track_caller]
pub fn root() {
    sandbox();

    // Each line of `uid_map` has the first user id inside, the first one outside, and a count. A sandbox that an
    // ordinary user has started maps only one id.
    let users = fs::read_to_string("/proc/self/uid_map").unwrap();
    let has_other_users = users.split_whitespace().skip(2).step_by(3).ne(["1"]);
    assert!(has_other_users, "this test needs root. Run it with `sudo tests/run NAME`.");
}

/// Raises this process's limit of file descriptors to the hard limit, and fails the test if that is below `count`.
#[track_caller]
pub fn descriptors(count: u64) {
    assert_is_ignored("many file descriptors");
    crate::sockets::raise_descriptor_limit();

    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    assert!(limit >= count, "this test needs {count} file descriptors. Raise `ulimit -Hn`, which is {limit}.");
}

/// Fails the test if it runs in plain `cargo test`. A test with an external requirement, which `needed` describes, must
/// have `#[ignore]`.
#[track_caller]
fn assert_is_ignored(needed: &str) {
    let is_plain_test = !env::args().any(|word| ["--ignored", "--include-ignored", "--bench"].contains(&word.as_str()));
    assert!(
        !is_plain_test,
        "plain `cargo test` must not need {needed}. Add #[ignore = \"needs {needed}\"] to this test."
    );
}

/// Fails the test if `package` is installed only for the test tier `interop`, but the test belongs to the tier
/// `cluster`. `tests/run` lists the tests that may use such a package in `SCRIMP_TEST_INTEROP`.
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
