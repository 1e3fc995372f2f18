//! Fuzzes the parsers of a seed store's objects, of their names, and of the store's URL.

use scrimp_model::key::ClusterKey;
use scrimp_seed::testing::node_of_listed;
use scrimp_seed::{ADDRESSES_MAX, SeedObject, SeedUrl, StoredRemovals};

/// Fuzzes one of the seed store's parsers, which the first byte selects.
pub(super) fn check(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    let text = String::from_utf8_lossy(bytes);

    match kind % 3 {
        0 => {
            read_object(bytes);
            read_removals(bytes);
        }
        1 => {
            let _ = node_of_listed(&text);
        }
        _ => read_url(&text),
    }
}

fn read_object(bytes: &[u8]) {
    let node = "lb-1".parse().unwrap();
    if let Ok(object) = SeedObject::read(&node, bytes) {
        assert!((1..=ADDRESSES_MAX).contains(&object.addresses.len()) && object.node == node);
        let again = SeedObject::read(&node, &object.to_json()).expect("an object written by us can be read");
        assert_eq!((&again.addresses, again.epoch), (&object.addresses, object.epoch));
    }
}

fn read_removals(bytes: &[u8]) {
    if let Ok(stored) = StoredRemovals::from_json(bytes) {
        let proven = stored.clone().proven(&"default".parse().unwrap(), &[ClusterKey([7; 32])]);
        assert!(proven.is_empty(), "a proof was forged");
        assert_eq!(StoredRemovals::from_json(stored.to_json().as_bytes()), Ok(stored));
    }
}

fn read_url(text: &str) {
    match text.parse::<SeedUrl>() {
        Ok(url) => assert_eq!(url.to_string().parse(), Ok(url)),
        Err(error) => assert!(!error.to_string().contains('\n')),
    }
}
