//! Fixtures that all test programs and benchmarks share. `.github/CONTRIBUTING.md` explains the tiers of tests.
//!
//! | program | tests |
//! |---|---|
//! | `tests/proxy` | the proxy, in the test's process: [`TestProxy`] in front of an [`Origin`] |
//! | `tests/parts` | the other parts, in the test's process |
//! | `tests/e2e` | processes of the program: a [`Site`] or a [`node::Cluster`] on loopback, or a [`hosts::Lab`] of several hosts |
//! | `tests/main_paths.rs` | processes too, for `cargo test`: each main path once |
//! | `tests/memory.rs`, `tests/descriptors.rs` | one test each, because it changes its whole process |
//!
//! Test names such as `caddy_7222_...` begin with a project and the number of a public bug report there. Such a test
//! shows that scrimp does not have the reported bug.
#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(missing_docs, clippy::new_without_default, reason = "only tests use this crate")]

pub mod application;
pub mod browser;
pub mod cloud;
pub mod crowd;
pub mod distance;
pub mod django;
pub mod faulty_authority;
pub mod flood;
pub mod frames;
pub mod fuzz;
pub mod guardian;
pub mod haproxy;
pub mod hosts;
pub mod http_proxy;
pub mod knot;
pub mod metadata;
pub mod moto;
pub mod nginx;
pub mod node;
pub mod oracle;
mod origin;
pub mod pebble;
pub mod promise;
mod proxy;
pub mod reader;
pub mod recorder;
pub mod require;
pub mod resolver;
mod running;
pub mod s3;
pub mod service;
pub mod site;
mod sockets;
pub mod specification;
pub mod stub_s3;
pub mod systemd;
pub mod tls;
pub mod traffic;
mod wait;
mod wire;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, Mutex};

pub use origin::{Origin, echo};
pub use proxy::{Node, TestProxy, app, http_app, roster, tcp_app, with_policy};
pub use running::Running;
pub use scrimp_model::testing::{quick_or_usual, short_or_full, test_seed};
pub use site::Site;
pub use sockets::{
    BlackHole, closed_address, connect_from, fill, free_port, is_ended, is_reset, read_all, read_exactly, reset,
};
pub use wait::{
    PATIENCE, SAFE_TIMEOUT, SOON, eventually, eventually_async, eventually_within, poll_slowly, until, until_ok,
    until_within,
};
pub use wire::{Message, Wire, ok};

/// Returns the absolute path of a file in the repository, such as `tests/tools/machines`.
pub fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().join(path)
}

/// Returns the path of the scrimp binary under test. That is `SCRIMP_TEST_PROGRAM` if it is set and [`use_debug_build`]
/// was not called, and otherwise the binary that Cargo built with these tests.
pub fn program() -> String {
    if !NEEDS_DEBUG_BUILD.load(Ordering::Relaxed)
        && let Ok(path) = std::env::var("SCRIMP_TEST_PROGRAM")
    {
        return path;
    }

    std::env::var("CARGO_BIN_EXE_scrimp")
        .expect("the path of scrimp is unknown: start the tests with Cargo, or set SCRIMP_TEST_PROGRAM")
}

/// Evicts the scrimp binary from the page cache, as a reboot does, so that measurements of memory are comparable. Linux
/// caches a freshly written file in larger blocks and maps whole blocks, so a new build would seem to need 2 MB more.
pub fn evict_program() {
    let program = std::fs::File::open(program()).unwrap();
    program.sync_all().unwrap();
    rustix::fs::fadvise(&program, 0, None, rustix::fs::Advice::DontNeed).unwrap();
}

static NEEDS_DEBUG_BUILD: AtomicBool = AtomicBool::new(false);

/// Makes [`program`] ignore `SCRIMP_TEST_PROGRAM`, and return the binary that Cargo built. Call this first in a test
/// that uses faketime, because a statically linked binary cannot load faketime's library. It affects the whole process,
/// which is safe because each test in the sandbox has its own.
pub fn use_debug_build() {
    NEEDS_DEBUG_BUILD.store(true, Ordering::Relaxed);
}

/// Returns pseudo-random bytes for a fixture, such as a key. They are determined by the test's seed and the earlier
/// calls, so a run can be reproduced.
pub fn seeded_bytes<const N: usize>() -> [u8; N] {
    static RANDOM: LazyLock<Mutex<fastrand::Rng>> = LazyLock::new(|| Mutex::new(fastrand::Rng::with_seed(test_seed())));

    let mut bytes = [0; N];
    RANDOM.lock().unwrap().fill(&mut bytes);
    bytes
}

/// Returns a new cluster key from [`seeded_bytes`], as a line for a key file.
pub fn keygen() -> String {
    scrimp_config::key_line(&scrimp_model::key::ClusterKey(seeded_bytes()))
}
