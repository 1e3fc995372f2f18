//! A cluster whose machines set themselves up with the commands of the user data in `deploy/cloud/aws.yaml`. SeaweedFS
//! has the bucket, and a file of credentials stands in for each machine's role.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use rustix::process::{Signal, kill_process};
use support::s3::{BUCKET, S3};
use support::{eventually, require};

use super::world::{DOMAIN, World};

/// The host of the S3 server.
const STORE: &str = "store";

/// The machine on which the cluster's owner makes keys and invitations.
const DESK: &str = "desk";

pub(super) struct Cloud {
    bucket: S3,
    pub(super) world: World,
    /// The public keys of the deployers.
    deployers: String,
}

impl Cloud {
    /// Starts only the bucket. The machines are these and the first balancer.
    pub(super) fn new(machines: &[&str]) -> Self {
        let world = World::installed(&[&[STORE, DESK], machines].concat());
        let address = world.lab.address(STORE);
        let bucket = world.lab.inside(STORE, || S3::start_at(address));
        let deployers = fs::read_to_string(world.laptop.public_key()).unwrap();

        let cloud = Self { bucket, world, deployers };
        cloud.grant(DESK, "reader");
        fs::write(cloud.world.path(DESK, "/srv/deployers"), &cloud.deployers).unwrap();
        cloud
    }

    fn seed(&self) -> String {
        format!("s3://{BUCKET}?endpoint={}&credentials=/etc/role", self.bucket.endpoint())
    }

    fn grant(&self, machine: &str, user: &str) {
        fs::copy(self.bucket.credentials(user), self.world.path(machine, "/etc/role")).unwrap();
    }

    /// Makes a reusable invitation without a balancer.
    pub(super) fn invite(&self, name: &str, key: &str, domains: &[&str]) -> String {
        let domains: String = domains.iter().flat_map(|domain| [" --domain ", domain]).collect();
        let commands = format!(
            "cd /srv; umask 077; echo {key} > cluster.key
            scrimp invite --reusable {name}{domains} --key cluster.key --deployers deployers --seed '{}' > invitation",
            self.seed()
        );
        self.world.run(DESK, &commands).expect(0, &[]);
        fs::read_to_string(self.world.path(DESK, "/srv/invitation")).unwrap()
    }

    pub(super) fn boot_balancer(&mut self, machine: &str, key: &str) {
        let user_data = format!(
            "mkdir -p /etc/scrimp
            umask 027
            echo {key} > /etc/scrimp/cluster.key
            cat > /etc/scrimp/config.toml << 'END'
                [cluster]
                seeds = ['{}']
                [lb]
                allow = [{{ domains = ['{DOMAIN}', '*.{DOMAIN}'], ports = [80, 443] }}]\nEND
            echo '{}' > /run/deployers
            until scrimp init --deployers /run/deployers; do sleep 5; done",
            self.seed(),
            self.deployers.trim()
        );
        self.boot(machine, "admin", &user_data);
    }

    pub(super) fn boot_backend(&mut self, machine: &str, invitation: &str) {
        self.boot(machine, "reader", &format!("echo '{}' | scrimp join -", invitation.trim()));
    }

    fn boot(&mut self, machine: &str, role: &str, user_data: &str) {
        self.grant(machine, role);
        fs::write(self.world.path(machine, "/srv/user-data"), user_data).unwrap();
        self.world.start(machine, "sh -e /srv/user-data");
        self.world.start(machine, "scrimp applier");
    }

    /// Ends these machines without a goodbye, and deletes their disks.
    pub(super) fn destroy(&mut self, machines: &[&str]) {
        let lab = &self.world.lab;
        machines.iter().for_each(|machine| lab.plug(machine, "down"));
        eventually("all processes have ended", || {
            let processes: Vec<_> = machines.iter().flat_map(|machine| lab.processes(machine)).collect();
            processes.iter().for_each(|process| _ = kill_process(*process, Signal::KILL));
            processes.is_empty()
        });

        for machine in machines {
            self.world.stop(machine);
            for directory in ["etc", "srv", "var"] {
                fs::remove_dir_all(self.world.path(machine, directory)).unwrap();
            }
        }
    }

    /// Returns the directory in which a balancer keeps the releases.
    pub(super) fn parcels_of(&self, balancer: &str) -> PathBuf {
        self.world.path(balancer, "/var/lib/scrimp-root/default.balancer.releases/parcels")
    }

    /// Returns the names of the bucket's objects.
    pub(super) fn list(&self) -> Vec<String> {
        let listing = String::from_utf8(self.download("")).unwrap();
        assert!(listing.contains("<IsTruncated>false<"), "{listing}");
        listing.split("<Key>").skip(1).map(|rest| rest.split_once('<').unwrap().0.to_owned()).collect()
    }

    /// Returns the objects whose names have `part`.
    pub(super) fn objects(&self, part: &str) -> BTreeMap<String, Vec<u8>> {
        let names = self.list().into_iter().filter(|name| name.contains(part));
        names.map(|name| (name.clone(), self.download(&name))).collect()
    }

    fn download(&self, name: &str) -> Vec<u8> {
        let (id, secret) = self.bucket.keys();
        let mut curl = require::command("curl");
        curl.args(["-fsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args(["--user", &format!("{id}:{secret}"), "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        curl.arg(format!("{}/{BUCKET}/{name}", self.bucket.endpoint()));

        let output = self.world.lab.inside(STORE, move || curl.output().unwrap());
        assert!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }
}
