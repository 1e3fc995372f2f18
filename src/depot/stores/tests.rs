//! Tests with a directory as the store, and with the real `ssh-keygen`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use scrimp_release::rollout::Sealed;
use scrimp_release::signed::{Code, Deployers, Verified};
use scrimp_sys::state_file::StateDirectory;
use serde_json::json;
use tempfile::TempDir;

use super::cipher::{Cipher, Opened};
use super::transfer::PLAIN_BYTES;
use super::*;

const OLD: ClusterKey = ClusterKey([1; 32]);
const NEW: ClusterKey = ClusterKey([2; 32]);

fn shop() -> ClusterName {
    "shop".parse().unwrap()
}

/// Returns a record that needs one parcel. The stores do not check its proofs.
fn record(generation: u64, parcel: Digest) -> Sealed {
    let record = json!({
        "site": "shop", "generation": generation, "rollout": 1, "last_number": 1, "deletion": parcel, "kept": []
    });
    serde_json::from_value(json!({ "record": record.to_string(), "proofs": [] })).unwrap()
}

/// A store, and the deployer of its cluster.
struct Cluster {
    directory: TempDir,
    chain: Chain,
}

impl Cluster {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        fs::create_dir(directory.path().join("store")).unwrap();

        let key = directory.path().join("key");
        assert!(
            Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-f"])
                .arg(&key)
                .status()
                .unwrap()
                .success()
        );
        let deployers = Deployers::parse(&fs::read_to_string(key.with_extension("pub")).unwrap()).unwrap();
        Self { directory, chain: Chain::found(deployers, [0; 32], SystemTime::now()) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts a balancer that only keeps its document. It takes each stored copy with a higher generation.
    async fn balancer(&self, name: &str, keys: &[ClusterKey]) -> Stores {
        let node = name.parse().unwrap();
        let credentials = Credentials::self_issued(keys, &node, "127.0.0.1:1".parse().unwrap());
        let state = StateDirectory { path: self.path(name), prefix: name.to_owned() };
        let seeds = vec![format!("file://{}", self.path("store").display())];
        let locations = Locations { state, seeds, cluster: shop(), node };

        let (sender, mut found) = mpsc::channel(1);
        let stores =
            Stores::new(locations, watch::channel(Arc::new(credentials)).1, Parcels::new(self.path(name)), sender);
        let store = stores.0.locations.in_seed_stores(Collection::Releases).next().unwrap();
        tokio::spawn(keep(document::StoredCopy::new(stores.clone()), store, &stores.0.states));

        let depot = stores.clone();
        tokio::spawn(async move {
            while let Some(Found { mut copies, merged }) = found.recv().await {
                copies.push(Holdings::clone(&depot.0.own.get().holdings));
                copies.sort_by_key(|copy| copy.records.first().map(|sealed| sealed.record().generation));
                depot.publish(copies.pop().unwrap());
                merged.send(()).unwrap();
            }
        });
        stores.wait_until_tried().await;
        stores
    }

    /// Gives a balancer a signed parcel with this payload.
    fn parcel(&self, stores: &Stores, payload: &str) -> Digest {
        let parcel = format!(
            "scrimp-parcel 1\nkind code\ncluster {}\nsite shop\ntime 1\ncommit 0123456789ab\nmachines web-*\n\
             site-file scrimp.toml\n\n{payload}",
            self.chain.cluster()
        );
        fs::write(self.path("parcel"), &parcel).unwrap();

        let mut sign = Command::new("ssh-keygen");
        sign.env_remove("SSH_AUTH_SOCK").args(["-Y", "sign", "-n", "scrimp-parcel", "-f"]).arg(self.path("key"));
        let output = sign.stdin(File::open(self.path("parcel")).unwrap()).output().unwrap();
        let signature = String::from_utf8(output.stdout).unwrap().parse().unwrap();

        let site = "shop".parse().unwrap();
        let verified = Verified::<Code>::from_parcel(parcel.as_bytes(), signature, &self.chain, &site).unwrap();
        stores.0.parcels.store(parcel.as_bytes(), &verified).unwrap();
        verified.digest()
    }

    /// Shares a parcel, and then commits a record of it.
    async fn deploy(&self, stores: &Stores, generation: u64, payload: &str) -> Digest {
        let parcel = self.parcel(stores, payload);
        stores.share(&[parcel]).await.unwrap();
        stores.publish(Holdings { chain: Some(self.chain.stored()), records: vec![record(generation, parcel)] });
        stores.flush().await.unwrap();
        parcel
    }

    fn objects(&self, directory: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path("store/clusters/shop").join(directory)).unwrap();
        let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    }

    fn let_two_days_pass(&self) {
        for path in self.objects("parcels") {
            File::open(path).unwrap().set_modified(SystemTime::now() - Duration::from_hours(48)).unwrap();
        }
    }

    /// Whether a new balancer with this key gets the parcel from the store.
    async fn has(&self, parcel: Digest, key: ClusterKey) -> bool {
        let stores = self.balancer("reader", &[key]).await;
        stores.0.parcels.remove(parcel);
        stores.recover(parcel, &self.chain).await.unwrap().is_some()
    }
}

async fn sweep(stores: &Stores) -> sweep::Remainder {
    sweep::sweep(stores, &stores.0.urls[0], &stores.keys()).await.unwrap()
}

fn shows(path: &Path, text: &str) -> bool {
    path.to_string_lossy().contains(text) || String::from_utf8_lossy(&fs::read(path).unwrap()).contains(text)
}

#[test]
fn holdings_open_with_each_key_and_no_other() {
    let holdings = Holdings { chain: None, records: vec![record(1, Digest([7; 32]))] };
    let object = cipher::seal(&holdings, &[OLD, NEW], &shop()).unwrap();
    assert_eq!(cipher::seal(&holdings, &[OLD, NEW], &shop()).unwrap(), object);

    for key in [OLD, NEW] {
        assert_eq!(cipher::open(&object, &[key], &shop()), Ok(Opened::Holdings(holdings.clone())));
    }
    assert_eq!(cipher::open(&object, &[ClusterKey([3; 32])], &shop()), Ok(Opened::Foreign(vec![OLD.id(), NEW.id()])));
    assert!(cipher::open(&object, &[OLD], &"other".parse().unwrap()).is_err());
}

#[test]
fn stored_bytes_match_the_vectors() {
    use scrimp_model::testing::{CLUSTER_KEY, vector, vector_bytes};

    let parcel = Digest([9; 32]);
    let name = scrimp_seed::ChunkName { file: cipher::file_id(&CLUSTER_KEY, &shop(), parcel), index: 1 };
    assert_eq!(vector("chunk name"), name.to_string());
    assert_eq!(vector_bytes("chunk"), Cipher::of_parcel(&CLUSTER_KEY, &shop(), parcel).seal(1, b"abc".to_vec()));

    let object = cipher::seal(&Holdings::default(), &[CLUSTER_KEY], &shop()).unwrap();
    assert_eq!(vector("releases object"), String::from_utf8(object).unwrap());
}

#[test]
fn chunk_opens_only_at_its_place() {
    let [one, other] = [7, 8].map(|byte| Cipher::of_parcel(&OLD, &shop(), Digest([byte; 32])));
    let chunk = one.seal(1, b"secret".to_vec());

    assert_eq!(one.open(1, chunk.clone()).unwrap(), b"secret");
    assert_eq!(
        [one.open(2, chunk.clone()), one.open(1, chunk[1..].to_vec()), other.open(1, chunk)],
        [None, None, None]
    );
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn new_balancer_gets_everything_back_and_the_store_shows_nothing() {
    let cluster = Cluster::new();
    let first = cluster.balancer("lb-1", &[OLD]).await;
    let parcel = cluster.deploy(&first, 1, &"password".repeat(PLAIN_BYTES as usize / 4)).await;

    let chunks = cluster.objects("parcels");
    assert_eq!(chunks.len(), 4);
    for path in chunks.iter().chain(&cluster.objects("releases")) {
        assert!(
            !["password", "generation", "ssh-ed25519", &parcel.to_string()[..16]].iter().any(|text| shows(path, text))
        );
    }

    let second = cluster.balancer("lb-2", &[OLD]).await;
    assert_eq!(second.0.own.get().holdings, first.0.own.get().holdings);

    // The download stops at a damaged chunk, and later resumes there.
    let intact = fs::read(&chunks[2]).unwrap();
    fs::copy(&chunks[1], &chunks[2]).unwrap();
    assert!(second.recover(parcel, &cluster.chain).await.unwrap_err().to_string().contains("damaged"));
    fs::write(&chunks[2], intact).unwrap();
    fs::remove_file(&chunks[1]).unwrap();
    assert!(second.recover(parcel, &cluster.chain).await.unwrap().is_some());

    sweep(&second).await;
    assert_eq!(cluster.objects("parcels"), chunks);
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn pruning_spares_a_rollout_and_what_only_other_balancers_know() {
    let cluster = Cluster::new();
    let first = cluster.balancer("lb-1", &[OLD]).await;
    let (forgotten, repeated) = (cluster.deploy(&first, 1, "one").await, cluster.deploy(&first, 2, "two").await);
    let outdated = cluster.balancer("lb-2", &[OLD]).await;
    let current = cluster.deploy(&first, 3, "three").await;

    cluster.let_two_days_pass();
    first.share(&[repeated]).await.unwrap();
    sweep(&outdated).await;

    for (parcel, stays) in [(forgotten, false), (repeated, true), (current, true)] {
        assert_eq!(cluster.has(parcel, OLD).await, stays);
    }
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn new_cluster_key_loses_nothing() {
    let cluster = Cluster::new();
    let parcel = cluster.deploy(&cluster.balancer("lb", &[OLD]).await, 1, "one").await;

    let both = cluster.balancer("lb", &[OLD, NEW]).await;
    both.flush().await.unwrap();
    sweep(&both).await;
    assert!(cluster.has(parcel, NEW).await);

    let new = cluster.balancer("lb", &[NEW]).await;
    new.flush().await.unwrap();
    cluster.let_two_days_pass();

    // A balancer that has only the old key must not take the new key for a retired one.
    let outdated = cluster.balancer("outdated", &[OLD]).await;
    cluster.deploy(&outdated, 1, "one").await;
    sweep(&outdated).await;
    assert!(cluster.has(parcel, NEW).await);

    for path in cluster.objects("releases").into_iter().filter(|path| !path.ends_with("lb.json")) {
        fs::remove_file(path).unwrap();
    }
    cluster.let_two_days_pass();
    sweep(&new).await;
    assert_eq!([cluster.has(parcel, OLD).await, cluster.has(parcel, NEW).await], [false, true]);
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn old_key_is_needed_until_a_new_balancer_has_stored_each_release_again() {
    let cluster = Cluster::new();
    let parcel = cluster.deploy(&cluster.balancer("lost", &[OLD]).await, 1, "one").await;

    let new = cluster.balancer("new", &[NEW, OLD]).await;
    assert!(sweep(&new).await.needs_old_key);
    new.recover(parcel, &cluster.chain).await.unwrap().unwrap();
    assert!(!sweep(&new).await.needs_old_key);
    assert!(cluster.has(parcel, NEW).await);
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn failed_store_is_named() {
    let cluster = Cluster::new();
    let stores = cluster.balancer("lb", &[OLD]).await;
    fs::remove_dir(cluster.path("store")).unwrap();

    let failure = stores.share(&[cluster.parcel(&stores, "one")]).await.unwrap_err();
    assert!(failure.description().contains("file://") && failure.fix().is_some(), "{failure}");
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn parcel_that_the_disk_has_changed_is_reported_and_spoils_no_chunk() {
    let cluster = Cluster::new();
    let stores = cluster.balancer("lb", &[OLD]).await;
    let parcel = cluster.parcel(&stores, "one");
    let path = cluster.path("lb").join(parcel.to_string());
    let intact = fs::read_to_string(&path).unwrap();

    fs::write(&path, intact.replace("one", "two")).unwrap();
    assert!(stores.share(&[parcel]).await.unwrap_err().description().contains("damaged"));
    assert_eq!(stores.damaged().get(), Some(parcel));

    fs::write(&path, intact).unwrap();
    stores.share(&[parcel]).await.unwrap();
    assert!(cluster.has(parcel, OLD).await);
}
