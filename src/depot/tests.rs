//! Tests with the real `ssh-keygen`, and with balancers on loopback addresses.

mod cluster;
mod files;
mod formats;
mod rules;

use std::fs;
use std::process::Command;
use std::time::SystemTime;

use flate2::Compression;
use flate2::write::GzEncoder;
use scrimp_model::name::SiteName;
use scrimp_model::pass::Pass;
use scrimp_release::signed::{Chain, Deployers, Signature};
use tempfile::TempDir;

use super::*;

/// A site that the key of [`backend`] permits.
const SHOP: &str = "[[app]]\nname = 'shop'\nport = 'auto'\ndomains = ['example.com']\n";

/// A deployer with a new SSH key, and a cluster that trusts it.
struct Laptop {
    directory: TempDir,
    chain: Chain,
}

impl Laptop {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let key = directory.path().join("key");
        run(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-C", "ada@laptop", "-f"]).arg(&key));

        let deployers = Deployers::parse(&fs::read_to_string(key.with_extension("pub")).unwrap()).unwrap();
        Self { directory, chain: Chain::found(deployers, rand::random(), SystemTime::now()) }
    }

    fn sign(&self, parcel: &[u8]) -> Signature {
        let file = self.directory.path().join("parcel");
        fs::write(&file, parcel).unwrap();

        let mut command = Command::new("ssh-keygen");
        command.env_remove("SSH_AUTH_SOCK").args(["-Y", "sign", "-n", "scrimp-parcel", "-f"]);
        run(command.arg(self.directory.path().join("key")).stdin(fs::File::open(file).unwrap())).parse().unwrap()
    }

    fn parcel(&self, kind: &str, keys: &str, payload: &[u8]) -> Vec<u8> {
        let cluster = self.chain.cluster();
        let header = format!("scrimp-parcel 1\nkind {kind}\ncluster {cluster}\ntime 1800000000\n{keys}\n\n");
        [header.as_bytes(), payload].concat()
    }

    /// Returns the code of the site shop. An entry without a text is a link.
    fn code(&self, entries: &[(&str, Option<&str>)]) -> Vec<u8> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::none()));
        for (path, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.map_or(0, str::len) as u64);
            header.set_entry_type(text.map_or(tar::EntryType::Symlink, |_| tar::EntryType::Regular));
            match text {
                Some(text) => archive.append_data(&mut header, path, text.as_bytes()).unwrap(),
                None => archive.append_link(&mut header, path, "other.toml").unwrap(),
            }
        }

        let keys = "site shop\ncommit 0123456789ab\nmachines web-*\nsite-file scrimp.toml";
        self.parcel("code", keys, &archive.into_inner().unwrap().finish().unwrap())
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

/// Returns the credential of a backend that is invited for one domain.
fn backend(name: &str, domain: &str) -> Pass {
    let mut pass = Pass::clone(&scrimp_model::testing::backend().pass);
    pass.node.name = name.parse().unwrap();
    pass.permissions.domains = Some(vec![domain.parse().unwrap()]);
    pass
}
