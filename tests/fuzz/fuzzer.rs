//! Runs libFuzzer on the target of `support::fuzz` that `SCRIMP_FUZZ_TARGET` names. Start it with `tests/fuzz/run`.
#![no_main]

use std::sync::LazyLock;

use support::fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let wanted = std::env::var("SCRIMP_FUZZ_TARGET").expect("SCRIMP_FUZZ_TARGET is not set");
    TARGETS.into_iter().find(|(name, _)| *name == wanted).expect("SCRIMP_FUZZ_TARGET names no target").1
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TARGET(bytes));
