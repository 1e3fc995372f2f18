//! For the tests of all crates: random seeds, sizes, and the test vectors of `src/gossip/PROTOCOL.md`.

mod formats;

pub use formats::{Growth, add_fixture, check_format, check_json, check_text, fixture, with_unknown_variants};
use std::ops::Range;
use std::sync::LazyLock;

use crate::key::ClusterKey;
use crate::pass::{Credentials, IssuedName, Origin, Pass};

#[expect(clippy::disallowed_methods, reason = "tests/run sets these variables")]
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns `short`, or `full` if `SCRIMP_TEST_FULL` is set. `tests/run long` sets it.
pub fn short_or_full<T>(short: T, full: T) -> T {
    if variable("SCRIMP_TEST_FULL").is_some() { full } else { short }
}

/// Returns `quick` in `cargo test`, whose build is not optimized, and `usual` in `tests/run`.
pub fn quick_or_usual<T>(quick: T, usual: T) -> T {
    if variable("SCRIMP_TEST_OPTIMIZED").is_some() { usual } else { quick }
}

/// Returns `count` seeds for the random number generator of a simulation. In `cargo test`, returns only a tenth of
/// them, and at least one.
#[must_use]
pub fn seeds(count: u64) -> Range<u64> {
    0..quick_or_usual(count.div_ceil(10), count)
}

/// Returns the number in `SCRIMP_TEST_SEED`. Of a range such as `1-200`, it is the first one.
///
/// # Panics
/// If the variable has another value.
#[must_use]
pub fn given_seed() -> Option<u64> {
    let text = variable("SCRIMP_TEST_SEED")?;
    Some(text.split('-').next()?.parse().expect("SCRIMP_TEST_SEED must be a number"))
}

/// Returns the seed for a test's random input, and prints it. Unless `SCRIMP_TEST_SEED` is set, it is 1, so that a test
/// cannot fail by chance. Only `tests/run long` draws a random seed.
#[must_use]
#[allow(clippy::print_stdout)]
pub fn test_seed() -> u64 {
    static DRAWN: LazyLock<u32> = LazyLock::new(|| fastrand::u32(..));
    let seed = given_seed().unwrap_or_else(|| short_or_full(1, u64::from(*DRAWN)));
    println!("SCRIMP_TEST_SEED={seed}");
    seed
}

/// The cluster key of all test vectors in `src/gossip/PROTOCOL.md`.
pub const CLUSTER_KEY: ClusterKey = ClusterKey([1; 32]);

/// Returns the credential and the key of the backend in the test vectors of `src/gossip/PROTOCOL.md`.
///
/// # Panics
/// Never.
#[must_use]
pub fn backend() -> Credentials {
    let node = IssuedName { name: "web-1".parse().expect("a valid name"), key: CLUSTER_KEY.id(), generation: 0 };
    let domains = Some(vec!["example.com".parse().expect("a valid domain")]);
    Credentials::invited(
        Pass {
            id: [2; 16],
            node,
            origin: Origin::Invitation,
            permissions: crate::invitation::Permissions { domains, ..Default::default() },
        },
        &CLUSTER_KEY,
    )
}

/// Returns the test vector `name` from `src/gossip/PROTOCOL.md`. A vector can continue on indented lines.
///
/// # Panics
/// If the page has no such vector.
#[must_use]
pub fn vector(name: &str) -> String {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../gossip/PROTOCOL.md");
    let page = std::fs::read_to_string(path).expect("the page exists").replace("\n ", " ");

    let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix("= "));
    value.unwrap_or_else(|| panic!("{path} has no vector {name}")).replace(' ', "")
}

/// Returns the bytes of the hexadecimal test vector `name` from `src/gossip/PROTOCOL.md`.
///
/// # Panics
/// If the page has no such vector.
#[must_use]
pub fn vector_bytes(name: &str) -> Vec<u8> {
    let hex = vector(name);
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits")).collect()
}
