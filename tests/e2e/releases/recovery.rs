//! A cluster returns from its bucket after all its machines are lost.

use std::time::Duration;
use std::{fs, thread};

use serde_json::Value;
use support::{keygen, poll_slowly, seeded_bytes};

use super::cloud::Cloud;
use super::world::{DOMAIN, LB, visit_at};

/// Timeout for a boot of all machines, with the trial of each site.
const BOOT_TIME: Duration = Duration::from_secs(90);

/// Each site, with the invitation of its machines.
const SITES: [(&str, &str); 3] = [("shop", "web"), ("blog", "web"), ("wiki", "docs")];

/// The machines that run at one time. Each has a new name and a new address.
struct Fleet {
    balancers: &'static [&'static str],
    web: &'static str,
    docs: &'static str,
}

const FLEETS: [Fleet; 3] = [
    Fleet { balancers: &[LB], web: "web-1", docs: "docs-1" },
    Fleet { balancers: &["lb-2", "lb-3"], web: "web-2", docs: "docs-2" },
    Fleet { balancers: &["lb-4"], web: "web-3", docs: "docs-3" },
];

/// What the user data gets from the cloud's store of parameters.
struct Parameters {
    key: String,
    web: String,
    docs: String,
}

impl Parameters {
    fn new(cloud: &Cloud, key: String) -> Self {
        let web = cloud.invite("web", &key, &[&domain("shop"), &domain("blog")]);
        let docs = cloud.invite("docs", &key, &[&domain("wiki")]);
        Self { key, web, docs }
    }
}

impl Fleet {
    fn machines(&self) -> Vec<&'static str> {
        [self.balancers, &[self.web, self.docs]].concat()
    }

    /// Starts all machines at once.
    fn boot(&self, cloud: &mut Cloud, parameters: &Parameters) {
        cloud.boot_backend(self.web, &parameters.web);
        cloud.boot_backend(self.docs, &parameters.docs);
        self.balancers.iter().for_each(|balancer| cloud.boot_balancer(balancer, &parameters.key));
    }

    /// Waits until each balancer serves all sites with their variables, and the shop in this version.
    fn wait_for_sites(&self, cloud: &Cloud, version: &str) {
        let expected = [
            format!("{version} secret-shop-{version} {}", self.web),
            format!("v1 secret-blog-v1 {}", self.web),
            format!("v1 secret-wiki-v1 {}", self.docs),
        ];
        for balancer in self.balancers {
            let page = |(site, _)| visit_at(&domain(site)).unwrap_or_else(|error| error.to_string());
            let pages = || cloud.world.lab.inside(balancer, || SITES.map(page));
            let what = format!("{balancer} serves {expected:?}");
            poll_slowly(BOOT_TIME, &what, || pages().join("\n"), || (pages() == expected).then_some(()));
        }
    }
}

fn domain(site: &str) -> String {
    format!("{site}.{DOMAIN}")
}

#[test]
#[ignore = "interop: needs SeaweedFS, curl, root, git and ssh-keygen"]
fn sites_return_from_the_bucket_also_after_a_new_cluster_key() {
    let [first, second, third] = &FLEETS;
    let machines: Vec<_> = FLEETS.iter().flat_map(Fleet::machines).filter(|machine| *machine != LB).collect();
    let mut cloud = Cloud::new(&machines);
    let old = Parameters::new(&cloud, keygen());
    first.boot(&mut cloud, &old);

    // Random bytes stay as they are in a compressed archive. These fill more than one chunk.
    let code: Vec<u8> = (0..2200).flat_map(|_| seeded_bytes::<1024>()).collect();
    deploy_sites(&cloud, first, &code);
    first.wait_for_sites(&cloud, "v2");

    let secrets = [b"secret-", &b"GREETING"[..], b"scrimp-parcel", &code[99_000..][..32], &code[2_200_000..][..32]];
    let secrets = secrets.map(as_text);
    let parcels = fs::read_dir(cloud.parcels_of(LB)).unwrap();
    let plain: String = parcels.map(|file| as_text(&fs::read(file.unwrap().path()).unwrap())).collect();
    assert!(secrets.iter().all(|secret| plain.contains(secret)), "the search must find them without encryption");

    fs::remove_dir_all(cloud.world.laptop.path("..").canonicalize().unwrap()).unwrap();
    cloud.destroy(&first.machines());
    second.boot(&mut cloud, &old);
    second.wait_for_sites(&cloud, "v2");
    assert_eq!(cloud.world.migrations(), 0, "a new machine runs no migration");

    let new = replace_key(&cloud, second, &old.key);
    cloud.destroy(&second.machines());
    third.boot(&mut cloud, &new);
    third.wait_for_sites(&cloud, "v2");

    // No machine has run the earlier release since the first ones were lost.
    cloud.world.run(third.balancers[0], "scrimp rollback shop").expect(0, &["shop: release 1 "]);
    third.wait_for_sites(&cloud, "v1");

    let objects = cloud.objects("");
    assert!(objects.values().map(Vec::len).sum::<usize>() > 2 * code.len(), "the code is there for both keys");
    for (name, bytes) in objects {
        let text = as_text(&bytes);
        assert!(!secrets.iter().any(|secret| text.contains(secret)), "{name} has clear text");
    }
}

/// Makes a character of each byte, for a search.
fn as_text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// Deploys each site with a variable. Then deploys a second release of the shop, with another value and with `code`.
fn deploy_sites(cloud: &Cloud, fleet: &Fleet, code: &[u8]) {
    let laptop = &cloud.world.laptop;
    let [settings, site_file] =
        ["deploy.conf", "scrimp.toml"].map(|name| fs::read_to_string(laptop.path(name)).unwrap());
    for (site, machines) in SITES {
        let settings = settings.replace("shop", site).replace("web-*", machines);
        laptop.write(&format!("{site}.conf"), &format!("{settings}site-file = {site}.toml\n"));
        let site_file = site_file.replace("name = 'shop'", &format!("name = '{site}'")).replace(DOMAIN, &domain(site));
        laptop.write(&format!("{site}.toml"), &site_file);
        laptop.write(&format!("{site}.env"), &format!("GREETING=secret-{site}-v1\n"));
    }
    laptop.commit("v1");

    [fleet.web, fleet.docs].into_iter().for_each(|machine| cloud.world.wait_for_member(machine));
    thread::scope(|scope| {
        for (site, _) in SITES {
            scope.spawn(move || laptop.deploy(&format!("--conf {site}.conf")).expect(0, &[]));
        }
    });

    fs::write(laptop.path("large"), code).unwrap();
    laptop.write("shop.env", "GREETING=secret-shop-v2\n");
    laptop.commit("v2");
    laptop.deploy("HEAD --env --conf shop.conf").expect(0, &["shop: release 2 "]);
}

/// Rotates the cluster key on the balancers, and makes new invitations.
fn replace_key(cloud: &Cloud, fleet: &Fleet, old_key: &str) -> Parameters {
    let chunks = || cloud.list().iter().filter(|name| name.contains("/parcels/")).count();
    let chunks_per_key = chunks();

    let key = keygen();
    set_keys(cloud, fleet, &[&key, old_key]);
    let is_copied = || (chunks() == 2 * chunks_per_key).then_some(());
    poll_slowly(BOOT_TIME, "each chunk is stored for both keys", || cloud.list().join("\n"), is_copied);

    let parameters = Parameters::new(cloud, key);
    set_keys(cloud, fleet, &[&parameters.key]);
    parameters
}

/// Gives the balancers these cluster keys, and waits until one has stored the records for them.
fn set_keys(cloud: &Cloud, fleet: &Fleet, keys: &[&str]) {
    for balancer in fleet.balancers {
        fs::write(cloud.world.path(balancer, "/etc/scrimp/cluster.key"), keys.join("\n")).unwrap();
        cloud.world.run(balancer, "scrimp reload").expect(0, &[]);
    }

    let has_stored = |balancer: &&str| {
        let objects = cloud.objects(&format!("/releases/{balancer}.json"));
        let mut copies = objects.values().map(|bytes| serde_json::from_slice::<Value>(bytes).unwrap());
        copies.any(|copy| copy["keys"].as_array().unwrap().len() == keys.len())
    };
    poll_slowly(BOOT_TIME, &format!("the records are stored for {} keys", keys.len()), String::new, || {
        fleet.balancers.iter().any(has_stored).then_some(())
    });
}
