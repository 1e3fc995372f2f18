//! The directory of parcels, and what is read from them.

use std::io::Write as _;
use std::time::Duration;

use scrimp_release::signed::Refusal;

use super::*;
use crate::contents::Fingerprints;
use crate::parcels::{Label, ParcelError};

fn store(laptop: &Laptop, parcels: &Parcels, digest: Digest, bytes: &[u8]) -> Result<Parcel, ParcelError> {
    let mut incoming = parcels.receive(digest, bytes.len() as u64)?;
    incoming.write_all(&bytes[incoming.offset() as usize..])?;
    incoming.finish(digest, &Label { site: shop(), signature: laptop.sign(bytes) }, &laptop.chain)
}

fn new_parcels(laptop: &Laptop) -> Parcels {
    Parcels::new(laptop.directory.path().join("state/parcels"))
}

#[test]
#[ignore = "needs ssh-keygen"]
fn transfer_resumes_and_counts_only_when_it_is_complete() {
    let laptop = Laptop::new();
    let (parcels, bytes) = (new_parcels(&laptop), laptop.code(&[("scrimp.toml", Some(SHOP))]));
    let digest = Digest::of(&bytes);

    let mut first = parcels.receive(digest, bytes.len() as u64).unwrap();
    first.write_all(&bytes[..100]).unwrap();
    assert!(matches!(parcels.receive(digest, bytes.len() as u64), Err(ParcelError::Busy)));
    drop(first);
    assert_eq!((parcels.received(digest), parcels.list().len()), (100, 0));

    store(&laptop, &parcels, digest, &bytes).unwrap();
    assert_eq!((parcels.received(digest), parcels.list()), (0, [digest].into()));
    assert_eq!(fs::read(parcels.directory().join(digest.to_string())).unwrap(), bytes);
}

#[test]
#[ignore = "needs ssh-keygen"]
fn changed_byte_and_other_parcel_leave_nothing() {
    let laptop = Laptop::new();
    let (parcels, bytes) = (new_parcels(&laptop), laptop.code(&[("scrimp.toml", Some(SHOP))]));
    let digest = Digest::of(&bytes);

    parcels.receive(digest, bytes.len() as u64).unwrap().write_all(b"S").unwrap();
    for bytes in [bytes, laptop.code(&[("scrimp.toml", Some(""))])] {
        assert!(matches!(store(&laptop, &parcels, digest, &bytes), Err(ParcelError::Refused(Refusal::Changed))));
        assert_eq!(fs::read_dir(parcels.directory()).unwrap().count(), 0);
    }
}

#[test]
#[ignore = "needs ssh-keygen"]
fn last_regular_entry_is_the_site_file() {
    let laptop = Laptop::new();
    let parcels = new_parcels(&laptop);
    let read = |entries: &[(&str, Option<&str>)]| {
        let bytes = laptop.code(entries);
        let verified = store(&laptop, &parcels, Digest::of(&bytes), &bytes).unwrap();
        Contents::read(&parcels, Digest::of(&bytes), Some(verified), None)?;

        // A restart needs neither the deployers nor the archive.
        Contents::read(&parcels, Digest::of(&bytes), None, None)
    };

    let found = read(&[("scrimp.toml", Some("")), ("scrimp.toml", Some(SHOP)), ("old/scrimp.toml", Some(""))]);
    assert!(matches!(found, Ok(Contents::Code { needs, .. }) if needs.apps.len() == 1));

    for entries in [&[("scrimp.toml", Some(SHOP)), ("scrimp.toml", None)][..], &[("other.toml", Some(SHOP))]] {
        assert_eq!(read(entries).unwrap_err().description(), "the release has no regular file scrimp.toml");
    }
}

#[test]
fn variables_are_compared_by_value_and_never_shown() {
    let read = |file: &str| Fingerprints::of(&shop(), file.as_bytes());
    let (old, new) = (read("A=1\nB=2\nC=3\n").unwrap(), read("# new\nA='1'\nB=4\nD=3\n").unwrap());
    assert_eq!(old.differences(&new), ["B", "C", "D"]);

    let message = read("A=1\nB='secret\n").unwrap_err().to_string();
    assert!(message.starts_with("shop.env, line 2:") && !message.contains("secret"), "{message}");
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn next_process_waits_for_the_directory() {
    let laptop = Laptop::new();
    let directory = laptop.directory.path().join("state");
    let (mut old, mut saved) = Disk::open(directory.clone()).await;
    assert!(!directory.exists());

    let new = Saved { chain: Some(Arc::new(laptop.chain.clone())), ..Saved::default() };
    old.save(&mut saved, &new).unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(100), Disk::open(directory.clone())).await.is_err());

    drop(old);
    assert_eq!(Disk::open(directory).await.1, new);
}

#[test]
fn format_of_the_depot() {
    use scrimp_release::wire::{Hello, Reply, ToApplier, ToBalancer};
    type All = (Vec<Hello>, Vec<Reply>, Vec<ToApplier>, Vec<ToBalancer>, Holdings, Label);
    assert_eq!(scrimp_model::testing::check_json::<All>("depot.json").4.records[0].record().generation, 2);
}
