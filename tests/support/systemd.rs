//! A lab of test machines that run a real systemd on a private network. The script `tests/tools/machines` runs them,
//! and documents the setup.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::{NamedTempFile, TempDir};

use crate::{program, repository, require};

/// The URL of the directory with `install.sh`, in a lab from [`Lab::with_release`].
pub const RELEASE: &str = "http://releases.test";

/// A lab of machines. Dropping it destroys them.
pub struct Lab {
    directory: TempDir,
}

impl Lab {
    /// Starts a lab that serves no release of scrimp. The test copies the files that it needs to the machines.
    #[track_caller]
    pub fn new() -> Self {
        Self::start(&["start"])
    }

    /// Starts a lab that serves a deb package of the scrimp binary under test at [`RELEASE`]. Building the package
    /// takes several seconds.
    #[track_caller]
    pub fn with_release() -> Self {
        Self::with_release_of(&program())
    }

    /// Like [`Self::with_release`], for the binary at the path `program`.
    #[track_caller]
    pub fn with_release_of(program: &str) -> Self {
        require::tool("nfpm");
        require::tool("certifi");
        Self::start(&["start", program])
    }

    #[track_caller]
    fn start(arguments: &[&str]) -> Self {
        require::root();
        require::file("/lib/systemd/systemd", "systemd");
        for name in ["curl", "dnsmasq", "ip", "nft", "nginx", "nsenter", "openssl", "pebble", "ssh-keygen", "useradd"] {
            require::program(name);
        }

        let lab = Self { directory: tempfile::tempdir().unwrap() };
        lab.must(arguments);
        lab
    }

    /// Returns the directory with the files of the scrimp release that the lab serves to its machines.
    pub fn release(&self) -> PathBuf {
        self.directory.path().join("lab/release")
    }

    /// Builds the packages of a second release from the binary `program`, and returns their directory.
    #[track_caller]
    pub fn pack(&self, program: &str) -> PathBuf {
        let stripped = self.directory.path().join("scrimp");
        assert!(Command::new("strip").arg("-o").arg(&stripped).arg(program).status().unwrap().success());

        let out = self.directory.path().join("packages");
        let mut build = Command::new(repository("deploy/packages/build"));
        build.arg("--quick").arg(format!("{}={}", std::env::consts::ARCH, stripped.display()));
        assert!(build.env("SCRIMP_OUT", &out).env("SOURCE_DATE_EPOCH", "1800000000").status().unwrap().success());
        out
    }

    /// Boots a new machine. Its default route uses the last of the IPv4 addresses.
    #[track_caller]
    pub fn create(&self, name: &str, addresses: &[&str]) {
        self.must(&[&["create", name], addresses].concat());
    }

    /// Sets the A record of a name.
    #[track_caller]
    pub fn set_dns(&self, name: &str, address: &str) {
        self.must(&["dns", name, address]);
    }

    /// Copies a file or directory to the path `to` on a machine, which is given by name or address.
    #[track_caller]
    pub fn copy(&self, machine: &str, from: &Path, to: &str) {
        self.must(&["copy", machine, from.to_str().unwrap(), to]);
    }

    /// Shuts a machine down, and waits until it has booted again.
    #[track_caller]
    pub fn reboot(&self, machine: &str) {
        self.must(&["reboot", machine]);
    }

    /// Cuts a machine's power, so that it sends no further packet.
    #[track_caller]
    pub fn power_off(&self, machine: &str) {
        self.must(&["power-off", machine]);
    }

    /// Boots a machine that is off.
    #[track_caller]
    pub fn power_on(&self, machine: &str) {
        self.must(&["power-on", machine]);
    }

    /// Runs a bash script as root on a machine, and returns its standard output and standard error in one string.
    ///
    /// # Errors
    /// If a command of the script fails. The error is the script's output too.
    pub fn try_run(&self, machine: &str, script: &str) -> Result<String, String> {
        self.call(&["run", machine, &format!("set -e\n{script}")])
    }

    /// Like [`Self::try_run`], but fails the test with the script's output and the end of the machine's journal.
    #[track_caller]
    pub fn run(&self, machine: &str, script: &str) -> String {
        match self.try_run(machine, script) {
            Ok(output) => output,
            Err(output) => {
                println!("== on {machine}\n{script}\n{}", self.journal(machine));
                panic!("a script failed on {machine}:\n{output}")
            }
        }
    }

    /// Returns the last 40 lines of a machine's journal, with a heading.
    pub fn journal(&self, machine: &str) -> String {
        let (Ok(lines) | Err(lines)) = self.try_run(machine, "journalctl --lines 40");
        format!("== journal of {machine}\n{lines}")
    }

    #[track_caller]
    fn must(&self, arguments: &[&str]) {
        if let Err(output) = self.call(arguments) {
            panic!("tests/tools/machines {arguments:?} failed:\n{output}");
        }
    }

    /// Runs `tests/tools/machines`, and returns its output: as `Ok` if it succeeds, and else as `Err`.
    fn call(&self, arguments: &[&str]) -> Result<String, String> {
        // Capture the output in a file. Reading from a pipe would block for as long as any process runs that the script
        // has left in the background.
        let output = NamedTempFile::new().unwrap();
        let mut command = Command::new(repository("tests/tools/machines"));
        command.arg(self.directory.path().join("lab")).args(arguments).stdin(Stdio::null());
        command.stdout(output.as_file().try_clone().unwrap()).stderr(output.as_file().try_clone().unwrap());
        let is_success = command.status().unwrap().success();

        let text = String::from_utf8_lossy(&fs::read(output.path()).unwrap()).into_owned();
        if is_success { Ok(text) } else { Err(text) }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if let Err(output) = self.call(&["destroy"]) {
            eprintln!("cannot destroy the lab: {output}");
        }
    }
}
