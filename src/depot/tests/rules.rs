//! The facts of a rollout, and the limits of connections.

use scrimp_config::{SiteFile, SiteNeeds};
use scrimp_model::member::{NodeId, Roster};
use scrimp_model::pass::Origin;
use scrimp_release::rollout::{Change, Code, Conflict, Facts as _, Id, Release};

use super::*;
use crate::facts::{Known, machine_of};
use crate::slots::{PER_PASS_MAX, Slots};

const DATABASE: &str = "[[app]]\nname = 'db'\nport = 5432\nprotocol = 'tcp'\ninternal = true\n";
const USE: &str = "[[use]]\napp = 'db'\nport = 15432\n";

/// Returns the digest of a site file, which stands for its parcel.
fn code(text: &str) -> Digest {
    Digest::of(text.as_bytes())
}

/// Calls `check` with the facts of these site files. The first is the current release of shop.
fn with_facts<T>(texts: &[&str], pass: &Pass, check: impl FnOnce(&Known<'_>) -> T) -> T {
    let read = |text: &&str| {
        let needs = SiteNeeds::read(SiteFile { name: shop(), path: "scrimp.toml".into(), text: (*text).to_owned() });
        (code(text), Contents::Code { needs: needs.unwrap(), machines: "web-* worker".parse().unwrap() })
    };
    check(&Known {
        contents: &texts.iter().map(read).collect(),
        passes: [(&machine_of(pass), pass)].into(),
        current: [(shop(), code(texts[0]))].into(),
        chain: None,
        roster: &Roster { cluster: "default".parse().unwrap(), me: NodeId(1), members: Vec::new() },
        uses: &[],
    })
}

#[test]
fn key_must_permit_the_whole_site() {
    let permits = |pass: &Pass, text| with_facts(&[text], pass, |known| known.permits(&machine_of(pass), code(text)));
    let (own, with_use) = (backend("web-1", "example.com"), format!("{SHOP}{USE}"));

    assert!(permits(&own, SHOP));
    assert!(!permits(&backend("web-1", "example.org"), SHOP));
    assert!(!permits(&own, &with_use) && !permits(&own, DATABASE));
    assert!(!with_facts(&[SHOP], &own, |known| known.permits(&machine_of(&own), code("not here"))));

    // A site without applications reaches a limited backend only by its name.
    assert!(!permits(&own, "") && permits(&backend("worker", "example.com"), ""));
}

#[test]
fn route_of_another_site_is_a_conflict() {
    let (copy, staging) = (SHOP.replace("'shop'", "'copy'"), SHOP.replace("example.com", "staging.example.com"));
    let conflict = |text: &str| {
        let machines = "web-*".parse().unwrap();
        let release = Release {
            id: Id(1),
            number: 1,
            previous: None,
            code: Code {
                digest: code(text),
                machines,
                migrates: false,
                commit: String::new(),
                signed_machines: None,
                identity: None,
                deadline: None,
            },
            variables: None,
            time: 0,
            deployer: String::new(),
            changed_variables: Vec::new(),
            signers: BTreeMap::new(),
            unknown: serde_json::Map::new(),
        };
        let (site, others) = ("staging".parse().unwrap(), [(shop(), code(SHOP))]);
        let change = Change { site: &site, release: Some(&release), dropped: Vec::new(), others: &others };
        with_facts(&[SHOP, text], &backend("web-1", "example.com"), |known| known.conflict(&change))
    };

    assert_eq!(conflict(&copy), Some(Conflict::Route { route: "example.com".to_owned(), site: shop() }));
    assert_eq!(conflict(&staging), None);
}

#[test]
fn database_keeps_its_machine_while_a_site_uses_it() {
    let pass = backend("web-1", "example.com");
    let (machine, site) = (machine_of(&pass), shop());
    let delete = |other: &str| {
        let others = [("blog".parse().unwrap(), code(other))];
        let change = Change { site: &site, release: None, dropped: vec![&machine], others: &others };
        with_facts(&[DATABASE, other], &pass, |known| known.conflict(&change))
    };

    assert_eq!(delete(USE), Some(Conflict::Database { application: "db".to_owned(), machine: machine.clone() }));
    assert_eq!(delete(SHOP), None);
}

#[test]
fn one_credential_or_invitation_cannot_take_all_connections() {
    let (slots, pass) = (Slots::default(), backend("web-1", "example.com"));
    let taken: Vec<_> = (0..100).filter_map(|_| slots.take(&pass, 100)).collect();
    assert_eq!(taken.len(), PER_PASS_MAX);
    drop(taken);

    let spot = |id| Pass { id: [id; 16], origin: Origin::Reusable(pass.node.clone()), ..pass.clone() };
    let mut taken: Vec<_> = (0..100).filter_map(|id| slots.take(&spot(id), 100)).collect();
    assert_eq!(taken.len(), 50);
    assert_eq!(taken.iter_mut().map(|slot| slot.charge(4 << 20)).filter(|has_room| *has_room).count(), 8);
    assert!(slots.take(&pass, 100).is_some_and(|mut slot| slot.charge(4 << 20)));
}
