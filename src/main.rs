//! The `scrimp` program.

use std::process::ExitCode;

/// mimalloc replaces the allocator of musl, the C library of the static build, which is slow and never returns memory
/// to the kernel.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    scrimp_main::main()
}
