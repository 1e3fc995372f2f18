//! Tests with the real `ssh-keygen`.

mod chains;
mod parcels;
mod requests;
mod script;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

use scrimp_model::name::SiteName;
use tempfile::TempDir;

use super::*;
use crate::digest::Digest;

/// A new SSH key without a passphrase.
struct Key(TempDir);

impl Key {
    fn new() -> Self {
        Self::of_type("ed25519", 256)
    }

    fn of_type(kind: &str, bits: u32) -> Self {
        let key = Self(TempDir::new().unwrap());
        let options = ["-q", "-t", kind, "-b", &bits.to_string(), "-N", "", "-C", "ada@laptop", "-f"];
        run(Command::new("ssh-keygen").args(options).arg(key.path()));
        key
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("key")
    }

    fn public(&self) -> String {
        fs::read_to_string(self.path().with_extension("pub")).unwrap()
    }

    fn fingerprint(&self) -> String {
        run(Command::new("ssh-keygen").arg("-lf").arg(self.path())).split(' ').nth(1).unwrap().to_owned()
    }

    fn sign(&self, parcel: impl AsRef<[u8]>) -> Signature {
        self.sign_with(parcel, &["-n", "scrimp-parcel"]).parse().unwrap()
    }

    fn sign_with(&self, parcel: impl AsRef<[u8]>, options: &[&str]) -> String {
        let file = self.0.path().join("parcel");
        fs::write(&file, parcel).unwrap();

        let mut command = Command::new("ssh-keygen");
        command.env_remove("SSH_AUTH_SOCK").args(["-Y", "sign", "-f"]).arg(self.path()).args(options);
        run(command.stdin(fs::File::open(file).unwrap()))
    }
}

/// Runs a command that must succeed, and returns its output.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn shop() -> SiteName {
    "shop".parse().unwrap()
}

/// Makes a new cluster whose deployers are these public keys.
fn cluster_of(keys: &str) -> Chain {
    Chain::found(Deployers::parse(keys).unwrap(), std::array::from_fn(|_| fastrand::u8(..)), SystemTime::now())
}

fn parcel(chain: &Chain, kind: &str, rest: &str) -> String {
    format!("scrimp-parcel 1\nkind {kind}\ncluster {}\nsite shop\ntime 1800000000\n{rest}", chain.cluster())
}

fn code(chain: &Chain, archive: &str) -> String {
    parcel(chain, "code", &format!("commit 0123456789ab\nmachines web-*\nsite-file scrimp.toml\n\n{archive}"))
}

fn machines(chain: &Chain, selector: &str) -> String {
    parcel(chain, "machines", &format!("machines {selector}\n\n"))
}

fn variables(chain: &Chain, file: &str) -> String {
    parcel(chain, "variables", &format!("nonce {}\n\n{file}", Digest([7; 32])))
}

/// Signs a parcel of code with `key`, and verifies it.
fn verify_code(parcel: &str, key: &Key, chain: &Chain) -> Result<Verified<Code>, Refusal> {
    Verified::from_parcel(parcel.as_bytes(), key.sign(parcel), chain, &shop())
}
