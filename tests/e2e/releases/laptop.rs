//! A deployer's computer, with an SSH key, the real deploy script, and the repository of the site `shop`.
//!
//! The site's page is `VERSION GREETING MACHINE`. The version comes from its build, and the greeting is a variable.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use support::{repository, require};

use super::world::{DOMAIN, Exit, LB, write_script};

/// The site's program. It fails on a machine that has the file `/srv/refuses-VERSION`.
const PROGRAM: &str = r#"version=$(cat dist/version)
[ ! -e "/srv/refuses-$version" ] || exit 1
exec /run/bin/scrimp demo-app --name "$version ${GREETING-none} $(uname -n)"
"#;

const SETTINGS: &str = "site = shop
machines = web-*
build = mkdir dist && cp version dist
include = dist
migrate = echo done >> /srv/data/migrations
";

pub(super) struct Laptop {
    home: PathBuf,
    /// The directory with the disks of the machines that `ssh` reaches.
    machines: PathBuf,
}

impl Laptop {
    /// Creates the computer in the new directory `home`. Its repository has a commit of the version `v1`.
    pub(super) fn new(home: &Path, machines: &Path) -> Self {
        require::program("git");
        require::program("ssh-keygen");

        let laptop = Self { home: home.to_owned(), machines: machines.to_owned() };
        for directory in ["bin", "shop", ".ssh"] {
            fs::create_dir_all(home.join(directory)).unwrap();
        }
        write_script(&home.join("bin/ssh"), include_str!("ssh.sh"));
        fs::copy(repository("deploy/examples/deploy"), home.join("deploy")).unwrap();

        let site_file = format!(
            "[[program]]\nname = 'shop'\nuser = 'shop'\ncommand = ['sh', 'start']\n\n\
             [[app]]\nname = 'shop'\nport = 'auto'\ndomains = ['{DOMAIN}']\n"
        );
        laptop.write("scrimp.toml", &site_file);
        laptop.write("start", PROGRAM);
        laptop.write("deploy.conf", &format!("{SETTINGS}balancer = root@{LB}\n"));
        laptop.write(".gitignore", "*.env\n");

        let setup = r#"name=$(basename "$HOME")
            ssh-keygen -q -t ed25519 -N '' -C "$name" -f ~/.ssh/id_ed25519
            git config --global user.name "$name"
            git config --global user.email "$name@example.com"
            git init --quiet"#;
        laptop.run(setup).expect(0, &[]);
        laptop.commit("v1");
        laptop
    }

    pub(super) fn public_key(&self) -> PathBuf {
        self.home.join(".ssh/id_ed25519.pub")
    }

    /// Returns the path of a file in the site's directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.home.join("shop").join(name)
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Commits all files, with this version. Returns the id of the commit.
    pub(super) fn commit(&self, version: &str) -> String {
        self.write("version", version);
        self.run("git add --all; git commit --quiet --message Change; git rev-parse HEAD").expect(0, &[]).trim().into()
    }

    /// Prepares a line of shell that runs in the site's directory.
    pub(super) fn command(&self, line: &str) -> Command {
        let path = format!("{}:{}", self.home.join("bin").display(), env::var("PATH").unwrap());
        let mut command = Command::new("sh");
        command.args(["-ec", line]).current_dir(self.path(".")).stdin(Stdio::null());
        command.env_clear().env("PATH", path).env("HOME", &self.home).env("MACHINES", &self.machines);
        command
    }

    pub(super) fn run(&self, line: &str) -> Exit {
        self.command(line).output().unwrap().into()
    }

    /// Runs the deploy script with these further arguments.
    pub(super) fn deploy(&self, arguments: &str) -> Exit {
        self.run(&format!("sh ~/deploy . {arguments}"))
    }
}
