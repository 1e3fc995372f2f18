//! What a stolen machine gains: a balancer runs no code on a backend, and a backend reads no release of another site.
//!
//! Each attempt of a balancer must end with the applier's own refusal, which shows that it has reached the machine.

mod thief;

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use scrimp_config::{KeyFile, read_key_file};
use serde_json::{Value, json};
use support::PATIENCE;
use support::hosts::GOSSIP_PORT;

use self::thief::{Thief, frame, sha256};
use super::laptop::Laptop;
use super::world::{DOMAIN, LB, World};

const VICTIM: &str = "web-1";

/// The file that the thief's code would create.
const TRACE: &str = "/srv/data/owned";

/// The applier's refusal of the thief's signature.
const STRANGER: &str = "is not a deployer's";

/// Starts a cluster with a release on [`VICTIM`], and returns it with the thief's computer. Her commit leaves [`TRACE`].
fn robbed_cluster(others: &[&str]) -> (World, Laptop) {
    let mut world = World::new(&[&[VICTIM], others].concat());
    world.join(VICTIM);
    world.laptop.write("shop.env", "GREETING=hello\n");
    world.laptop.deploy("").expect(0, &[]);

    let eve = world.new_laptop("eve");
    eve.write("prepare", &format!("touch {TRACE}\n"));
    eve.write("shop.env", "GREETING=owned\n");
    eve.commit("evil");
    (world, eve)
}

fn assert_unharmed(world: &World) {
    world.wait_for_pages("v1 hello", &[VICTIM]);
    assert!(!world.path(VICTIM, TRACE).exists(), "the thief's code has run");
    assert_eq!(world.migrations(), 1);
}

/// Returns the directory in which the balancer keeps the releases.
fn depot(world: &World) -> PathBuf {
    let mut paths = fs::read_dir(world.path(LB, "/var/lib/scrimp-root")).unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.extension().is_some_and(|extension| extension == "releases")).unwrap()
}

fn read_json(path: PathBuf) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// Returns the balancer's record of the site: its text, and its proofs.
fn sealed_record(world: &World) -> Value {
    read_json(depot(world).join("shop.record"))
}

fn first_release(world: &World) -> Value {
    serde_json::from_str::<Value>(sealed_record(world)["record"].as_str().unwrap()).unwrap()["kept"][0].take()
}

/// Returns a parcel from the balancer's disk, and its signature.
fn stored_parcel(world: &World, digest: &Value) -> (Vec<u8>, String) {
    let path = depot(world).join("parcels").join(digest.as_str().unwrap());
    (fs::read(&path).unwrap(), read_json(path.with_extension("json"))["signature"].as_str().unwrap().to_owned())
}

fn sign(laptop: &Laptop, parcel: &[u8]) -> String {
    fs::write(laptop.path("parcel"), parcel).unwrap();
    laptop.run("ssh-keygen -q -Y sign -n scrimp-parcel -f ~/.ssh/id_ed25519 < parcel").expect(0, &[])
}

fn position(bytes: &[u8], text: &str) -> Option<usize> {
    bytes.windows(text.len()).position(|window| window == text.as_bytes())
}

fn replaced(bytes: &[u8], old: &str, new: &str) -> Vec<u8> {
    let start = position(bytes, old).unwrap();
    [&bytes[..start], new.as_bytes(), &bytes[start + old.len()..]].concat()
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn own_key_in_the_files_of_a_balancer_deploys_nothing() {
    let (mut world, eve) = robbed_cluster(&["spot"]);
    let user_data = world.invitation(&format!("--reusable pool --domain {DOMAIN}"));

    world.stop(LB);
    fs::copy(eve.public_key(), world.path(LB, "/srv/deployers")).unwrap();
    fs::remove_file(world.path(LB, "/etc/scrimp/deployers")).unwrap();
    fs::remove_file(depot(&world).join("deployers.chain")).unwrap();
    world.init();

    // A new machine meets only the stolen balancer, but its invitation is older than the theft.
    world.start("spot", &user_data);
    world.wait_for_member("spot");
    world.start("spot", "scrimp applier");
    world.wait_for_pages("v1 hello", &[VICTIM]);

    let pages = world.under_load(|| {
        eve.deploy("--deployers ~/.ssh/id_ed25519.pub").expect(0, &["list 2 of deployers is in force on lb"]);
        for arguments in ["", "--env"] {
            eve.deploy(arguments).expect(1, &["web-1 cannot run the release", STRANGER]);
        }

        eve.run("sed -i 's/^machines = .*/machines = pool/' deploy.conf").expect(0, &[]);
        eve.deploy("").expect(1, &["spot cannot run the release", "a list of deployers that this machine trusts"]);
    });

    assert_eq!(pages, ["v1 hello web-1".to_owned()].into());
    assert!(!world.path("spot", TRACE).exists() && !world.path("spot", "/srv/shop").exists());
    assert_unharmed(&world);
}

/// What the thief finds on the balancer's disk, and her own code.
struct Loot {
    release: Value,
    /// The parcels of that release, each with its signature.
    code: (Vec<u8>, String),
    variables: (Vec<u8>, String),
    cluster: String,
    chain: Value,
    /// The header of the genuine code, with the thief's archive.
    own_code: Vec<u8>,
}

impl Loot {
    fn take(world: &World, eve: &Laptop) -> Self {
        let release = first_release(world);
        let code = stored_parcel(world, &release["code"]["digest"]);
        let variables = stored_parcel(world, &release["variables"]);
        let chain = read_json(depot(world).join("deployers.chain"));
        let cluster = sha256(chain["first"].as_str().unwrap().as_bytes());

        eve.run("git archive --output archive.tar.gz HEAD").expect(0, &[]);
        let header = &code.0[..position(&code.0, "\n\n").unwrap() + 2];
        let own_code = [header, &fs::read(eve.path("archive.tar.gz")).unwrap()].concat();
        Self { release, code, variables, cluster, chain, own_code }
    }

    /// Returns a second release, which has another value at this JSON pointer.
    fn release_with(&self, part: &str, value: impl Into<Value>) -> Value {
        let mut release = self.release.clone();
        (release["id"], release["number"]) = (json!(666), json!(2));
        *release.pointer_mut(part).unwrap() = value.into();
        release
    }

    /// Returns chains in which the thief is a deployer.
    fn forged_chains(&self, eve: &Laptop) -> [Value; 4] {
        let (cluster, key) = (&self.cluster, fs::read_to_string(eve.public_key()).unwrap());
        let first = self.chain["first"].as_str().unwrap();
        let second = format!(
            "scrimp-parcel 1\nkind deployers\ncluster {cluster}\ntime 1\nnumber 2\nprevious {cluster}\n\n{key}"
        );
        let with_second = |signature: &str| json!([{"parcel": second, "signature": signature}]);

        [
            (first.to_owned(), with_second(&sign(eve, second.as_bytes()))),
            (first.to_owned(), with_second(&self.code.1)),
            (format!("{first}{key}"), json!([])),
            (format!("{}\n\n{key}", first.split_once("\n\n").unwrap().0), json!([])),
        ]
        .map(|(first, later)| json!({"version": 1, "first": first, "later": later}))
    }
}

const CODE: &str = "/code/digest";
const VARIABLES: &str = "/variables";

#[track_caller]
fn assert_refused(refusal: &str, start: &str, reason: &str) {
    assert!(refusal.starts_with(start) && refusal.contains(reason), "expected {start} … {reason}, found {refusal}");
}

async fn forge_parcels(thief: &mut Thief, loot: &Loot, ada: &Laptop, eve: &Laptop) {
    // Each comes with the deployer's signature first. Only a machine that has refused that asks again, and gets hers.
    let forgeries = [
        (CODE, loot.own_code.clone(), &loot.code.1),
        (CODE, replaced(&loot.code.0, "migrate echo done", "migrate echo dune"), &loot.code.1),
        (VARIABLES, replaced(&loot.variables.0, "=hello", "=jello"), &loot.variables.1),
    ];
    for (part, parcel, genuine) in forgeries {
        let forged = loot.release_with(part, thief.offer(&parcel, &[genuine, &sign(eve, &parcel)]));
        assert_refused(&thief.roll_out(&forged, &forged).await, "stage", STRANGER);
        assert_refused(&thief.roll_out(&loot.release, &forged).await, "activate", STRANGER);
    }

    // The deployer has really signed these, but for something else.
    let misplaced = [
        (CODE, replaced(&loot.own_code, "site shop", "site blog"), "signed for another site"),
        (CODE, replaced(&loot.own_code, &loot.cluster, &sha256(b"other")), "signed for another cluster"),
        (CODE, replaced(&loot.own_code, "machines web-*", "machines db-*"), "does not name this one"),
        (VARIABLES, loot.code.0.clone(), "not signed as variables"),
    ];
    for (part, parcel, reason) in misplaced {
        let forged = loot.release_with(part, thief.offer(&parcel, &[&sign(ada, &parcel)]));
        assert_refused(&thief.roll_out(&forged, &forged).await, "stage", reason);
    }
}

async fn forge_chains(thief: &mut Thief, loot: &Loot, eve: &Laptop) {
    for chain in loot.forged_chains(eve) {
        let parcel = replaced(&loot.own_code, &loot.cluster, &sha256(chain["first"].as_str().unwrap().as_bytes()));
        let forged = loot.release_with(CODE, thief.offer(&parcel, &[&sign(eve, &parcel)]));

        thief.send_chain(&chain).await;
        assert_refused(&thief.roll_out(&forged, &forged).await, "stage", STRANGER);
    }
}

/// Tries to remove the site and to replace its release by records alone, as a latecomer follows them.
async fn forge_records(thief: &mut Thief, loot: &Loot, eve: &Laptop) {
    let genuine = thief.record();
    let with_current = |release: Value| {
        let mut record = genuine.clone();
        (record["current"], record["last_number"], record["kept"]) =
            (json!(2), json!(2), json!([loot.release, release]));
        record
    };

    let signed = &loot.release["code"]["signed_machines"];
    let elsewhere = signed["parcel"].as_str().unwrap().replace("machines web-*", "machines db-*");
    let signed_by = |signature: Value| json!({"parcel": elsewhere, "signature": signature});
    let own_signature = sign(eve, elsewhere.as_bytes());
    for proof in [Value::Null, signed.clone(), signed_by(signed["signature"].clone()), signed_by(own_signature.into())]
    {
        let mut release = loot.release_with("/code/machines", "db-*");
        release["code"]["signed_machines"] = proof;
        assert_refused(
            &thief.impose(&genuine, with_current(release)).await,
            "the site stays",
            "no deployer has signed",
        );
    }

    let deletion = format!("scrimp-parcel 1\nkind deletion\ncluster {}\nsite shop\ntime 1\n\n", loot.cluster);
    let deletion = thief.offer(deletion.as_bytes(), &[&sign(eve, deletion.as_bytes())]);
    let mut deleted = genuine.clone();
    (deleted["current"], deleted["deletion"]) = (Value::Null, json!(deletion));
    assert_refused(&thief.impose(&genuine, deleted).await, "the key", STRANGER);

    let bare = with_current(loot.release_with(VARIABLES, Value::Null));
    assert_refused(&thief.impose(&genuine, bare).await, "the code", "is signed to run with variables");

    let own = loot.release_with(CODE, thief.offer(&loot.own_code, &[&sign(eve, &loot.own_code)]));
    assert_refused(&thief.impose(&genuine, with_current(own)).await, "the key", STRANGER);
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn applier_refuses_all_that_a_balancer_with_the_cluster_key_forges() {
    let (world, eve) = robbed_cluster(&[]);
    let loot = Loot::take(&world, &eve);
    let Ok(KeyFile::Cluster(keys)) = read_key_file(&world.path(LB, "/etc/scrimp/cluster.key")) else {
        panic!("the balancer has no cluster key");
    };

    let attack = async {
        let mut thief = Thief::join(keys[0].clone(), world.lab.at(LB, GOSSIP_PORT), VICTIM).await;
        forge_parcels(&mut thief, &loot, &world.laptop, &eve).await;
        forge_chains(&mut thief, &loot, &eve).await;
        forge_records(&mut thief, &loot, &eve).await;
    };
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let pages = world.under_load(|| world.lab.inside(LB, || runtime().block_on(attack)));

    assert_eq!(pages, ["v1 hello web-1".to_owned()].into());
    assert_eq!(world.logs().matches("the deployers of the balancer thief are ignored").count(), 4);

    // The forged record is good enough for the honest balancer, and even that changes nothing on the machine.
    world.wait_for_output("scrimp releases", "shop: release 2 is current");
    assert_unharmed(&world);
}

/// Sends messages to the balancer's depot as root on a backend can, through the relay of its node. Returns the first
/// reply that is no list of deployers, and the connection.
fn ask_depot(world: &World, backend: &str, messages: &[Value]) -> (Value, BufReader<UnixStream>) {
    let mut stream = UnixStream::connect(world.path(backend, "/run/scrimp-backend/scrimp.sock")).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let headers = "Host: localhost\r\nConnection: upgrade\r\nUpgrade: scrimp-releases\r\n";
    stream.write_all(format!("POST /v1/relay?lb={LB} HTTP/1.1\r\n{headers}\r\n").as_bytes()).unwrap();

    let mut stream = BufReader::new(stream);
    let head: Vec<_> = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    assert!(head[0].starts_with("HTTP/1.1 101 "), "{head:?}");
    stream.get_mut().write_all(&messages.iter().flat_map(frame).collect::<Vec<_>>()).unwrap();

    loop {
        let mut length = [0; 4];
        stream.read_exact(&mut length).unwrap();
        let reply: Value = serde_json::from_reader(stream.by_ref().take(u32::from_be_bytes(length).into())).unwrap();
        if reply["kind"] != "chain" {
            return (reply, stream);
        }
    }
}

/// Asks for a parcel by its digest. Returns the reply, and all bytes after it.
fn fetch(world: &World, backend: &str, digest: &Value, offset: u64) -> (Value, Vec<u8>) {
    let (reply, mut stream) =
        ask_depot(world, backend, &[json!({"kind": "fetch", "parcel": digest, "offset": offset})]);
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).unwrap();
    (reply, bytes)
}

#[test]
#[ignore = "needs root, git and ssh-keygen"]
fn backend_of_another_site_gets_no_byte_under_any_name() {
    // `machines` matches each by its own name or by its invitation's, but either that name or its key does not count.
    let outsiders = [
        ("web-7", "--domain blog.example.com".to_owned()),
        ("web-8", "--reusable web-blogs --domain blog.example.com".to_owned()),
        ("web-9", format!("--reusable pool --domain {DOMAIN}")),
    ];
    let mut world = World::new(&[VICTIM, "web-7", "web-8", "web-9"]);
    world.join(VICTIM);
    for (machine, flags) in &outsiders {
        world.start(machine, &world.invitation(flags));
        world.wait_for_member(machine);
        world.start(machine, "scrimp applier");
    }

    world.laptop.write("shop.env", "GREETING=secret-hello\n");
    world.laptop.run("sed -i 's/^machines = .*/& web-9/' deploy.conf").expect(0, &[]);
    world.laptop.deploy("").expect(0, &["runs on web-1\n"]);

    let release = first_release(&world);
    let digests = [&release["code"]["digest"], &release["variables"]];
    for digest in digests {
        assert_eq!(fetch(&world, VICTIM, digest, 0).1, stored_parcel(&world, digest).0, "its own machine gets it");
    }

    // Each also claims to have the site already, with a record that it cannot prove.
    let record = json!({"record": sealed_record(&world)["record"].as_str().unwrap().to_owned() + " ", "proofs": []});
    let site = json!({"record": record, "installed": {"kind": "release", "id": release["id"]}, "is_admitted": true});
    let report = json!({"kind": "report", "report": {"sites": {"shop": site}, "parcels": digests}});

    for (machine, _) in outsiders {
        // The status is 2 if a file vanishes meanwhile, so only the output counts.
        let digest = digests[0].as_str().unwrap();
        let search = format!("grep -rls -e secret-hello -e {digest} /etc /srv /var/lib || true");
        assert_eq!(world.run(machine, &search).expect(0, &[]), "");

        // The applier would connect again, and replace this session.
        world.stop_latest(machine);
        let (orders, _session) = ask_depot(&world, machine, &[json!({"kind": "session"}), report.clone()]);
        assert_eq!(orders, json!({"kind": "orders", "orders": {"sites": {}}}), "{machine}");
        assert_eq!(ask_depot(&world, machine, &[json!({"kind": "exchange"})]).0["kind"], "refused", "{machine}");

        // The refusal does not even tell whether the parcel exists.
        let refusal = fetch(&world, machine, &json!(sha256(b"no parcel")), 0);
        assert_eq!((&refusal.0["kind"], refusal.1.len()), (&json!("refused"), 0));
        for (digest, offset) in digests.into_iter().flat_map(|digest| [(digest, 0), (digest, 1)]) {
            assert_eq!(fetch(&world, machine, digest, offset), refusal, "{machine}");
        }
    }
    world.wait_for_pages("v1 secret-hello", &[VICTIM]);
}
