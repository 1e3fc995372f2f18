//! The `scrimp` program.

use std::process::ExitCode;

/// The allocator of the static build's C library is slow, and never returns memory to the kernel.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    scrimp_entrypoint::main()
}
