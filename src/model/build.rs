//! Stops a build for a system other than Linux with one clear error, before the compiler reports many unclear ones.

#[expect(clippy::disallowed_methods, reason = "Cargo sets this variable")]
fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    // Ask Cargo for the target. In a build script, `cfg!(target_os)` is the system that compiles, so it would reject a
    // cross build from macOS for Linux.
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system != "linux") {
        println!("cargo::error=scrimp runs only on Linux: build it in a Linux container or virtual machine.");
    }
}
