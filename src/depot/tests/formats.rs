//! What a real cluster has written and sent: two releases of shop, a failed one, the deleted site blog,
//! and a second list of deployers.

use std::path::Path;

use scrimp_model::key::ClusterKey;
use scrimp_model::pass::Credentials;
use scrimp_model::testing::{check_json, fixture};
use scrimp_release::relay::Membership;
use scrimp_release::rollout::{Balancer, Keys, Sealed};
use scrimp_release::signed::{DeployVariables, Request, StoredChain, read_request};
use scrimp_release::wire::{Hello, Reply, ToApplier, ToBalancer};
use scrimp_seed::SeedStore;
use scrimp_sys::state_file::StateDirectory;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use super::*;
use crate::parcels::Label;

/// Returns the key of that cluster, which is also in the fixture `key-cluster`.
fn key() -> ClusterKey {
    ClusterKey(std::array::from_fn(|at| at as u8))
}

/// Messages with a release. [`check_json`] adds fields to each object, but `signers` is a map, and a release passes its
/// unknown fields on.
struct WithRelease<T>(T);

impl<'de, T: DeserializeOwned> Deserialize<'de> for WithRelease<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut value = Value::deserialize(deserializer)?;
        remove_added(&mut value, "", "signers");
        serde_json::from_value(value).map(Self).map_err(serde::de::Error::custom)
    }
}

impl<T: Serialize> Serialize for WithRelease<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut value = json!(self.0);
        remove_added(&mut value, "", "release");
        value.serialize(serializer)
    }
}

/// Removes the added fields from each object with the name `wanted` in `value`, whose own name is `name`.
fn remove_added(value: &mut Value, name: &str, wanted: &str) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| remove_added(item, "", wanted)),
        Value::Object(fields) => {
            fields.retain(|field, _| name != wanted || !field.starts_with("new_"));
            fields.iter_mut().for_each(|(name, field)| remove_added(field, name, wanted));
        }
        _ => {}
    }
}

/// Returns a copy of the fixtures, which a reader may change, and the deployers that their machines trust.
fn copy() -> (TempDir, Chain) {
    let directory = TempDir::new().unwrap();
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/formats/releases-1/.");
    run(Command::new("cp").arg("-R").arg(fixtures).arg(directory.path()));
    run(Command::new("chmod").args(["-R", "go-w"]).arg(directory.path()));

    let mut trust = Trust::read(&directory.path().join("deployers")).unwrap().unwrap();
    assert_eq!(trust.update(&check_json::<StoredChain>("releases-1/depot/deployers.chain")), Ok(true));
    (directory, trust.chain().unwrap().clone())
}

/// Returns the parcels that these records need, after checking their proofs.
fn parcels_of<'a>(records: impl IntoIterator<Item = &'a Sealed>) -> Vec<Digest> {
    let mut balancer = Balancer::new(Keys::new(&key(), &[]), []);
    for sealed in records {
        balancer.merge(sealed).unwrap();
    }

    let currents = balancer.records().iter().map(|(site, sealed)| (site.as_str(), sealed.record().current));
    assert_eq!(Vec::from_iter(currents), [("blog", None), ("shop", Some(2))]);
    assert_eq!(balancer.parcels().len(), 4, "the code, two files of variables, and the deletion");
    Vec::from_iter(balancer.parcels())
}

#[tokio::test]
async fn format_of_a_balancers_directory() {
    let (directory, chain) = copy();
    let (_, saved) = Disk::open(directory.path().join("depot")).await;
    assert_eq!(saved.chain.as_deref(), Some(&chain));
    assert_eq!(saved.records[&shop()], check_json::<Sealed>("releases-1/depot/shop.record"));

    let parcels = Parcels::new(directory.path().join("depot/parcels"));
    for parcel in parcels_of(saved.records.values()) {
        check_json::<Label>(&format!("releases-1/depot/parcels/{parcel}.json"));
        let verified = parcels.verify(parcel, &chain).unwrap();

        // Without the lists, only the stored summary can tell the needs of code.
        if matches!(verified, Parcel::Code(_)) {
            let summarized = Contents::read(&parcels, parcel, None, None);
            assert!(matches!(summarized, Ok(Contents::Code { needs, .. }) if needs.apps.len() == 1));
        }
        Contents::read(&parcels, parcel, Some(verified), None).unwrap();
    }
}

#[tokio::test]
async fn format_of_releases_in_a_store() {
    let (directory, chain) = copy();
    let (url, cluster) = (format!("file://{}/store", directory.path().display()), "default".parse().unwrap());
    let found = stores::read(&SeedStore::open(&url.parse().unwrap(), &cluster), &[key()], &cluster).await;
    let holdings = found.unwrap().copies.remove(0);
    assert_eq!(holdings.chain, Some(chain.stored()));

    let node = "lb-2".parse().unwrap();
    let credentials = Credentials::self_issued(&[key()], &node, "127.0.0.1:1".parse().unwrap());
    let state = StateDirectory { path: directory.path().join("new"), prefix: "lb".to_owned() };
    let parcels = Parcels::new(state.path.join("parcels"));
    let locations = Locations { state, seeds: vec![url], cluster, node };
    let stores = Stores::new(locations, watch::channel(Arc::new(credentials)).1, parcels, mpsc::channel(1).0);
    for parcel in parcels_of(&holdings.records) {
        assert!(stores.recover(parcel, &chain).await.unwrap().is_some());
    }
}

#[test]
fn format_of_the_deploy_scripts_request() {
    let request = read_request(&fixture("releases-1/request")[..], &copy().1, std::io::sink()).unwrap();
    let Request::Deploy { code, variables: DeployVariables::First(variables), .. } = request else {
        panic!("{request:?}");
    };
    assert_eq!(code.content().migrate.as_deref(), Some("echo done >> /srv/data/migrations"));
    assert_eq!(variables.content().file(), b"GREETING=hello\n");
}

#[test]
fn format_of_an_appliers_connections() {
    check_json::<Membership>("releases-1/membership.json");
    check_json::<Vec<Hello>>("releases-1/hellos.json");
    check_json::<Vec<Reply>>("releases-1/replies.json");
    check_json::<WithRelease<Vec<ToApplier>>>("releases-1/to-applier.json");
    check_json::<Vec<ToBalancer>>("releases-1/to-balancer.json");
}
