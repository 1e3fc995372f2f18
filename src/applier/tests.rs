//! What a real applier has written, after it has taken over a site and applied two releases of it.

use std::path::Path;
use std::process::Command;

use scrimp_config::SiteFile;
use scrimp_depot::parcels::Parcel;
use scrimp_model::name::SiteName;
use scrimp_model::testing::{check_json, fixture};
use scrimp_release::rollout::SiteState;
use serde::{Deserialize, Serialize};

use crate::deployers::Deployers;
use crate::releases::Directory;
use crate::state::{ByHand, State};

/// A document in the state directory.
#[derive(Serialize, Deserialize)]
struct Stored<T> {
    version: u32,
    content: T,
}

#[test]
fn format_of_an_appliers_files() {
    let copy = tempfile::tempdir().unwrap();
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/formats/releases-1/.");
    assert!(Command::new("cp").arg("-R").arg(fixtures).arg(copy.path()).status().unwrap().success());
    assert!(Command::new("chmod").args(["-R", "go-w"]).arg(copy.path()).status().unwrap().success());

    let (state, site) = (State(copy.path().join("applier")), "shop".parse::<SiteName>().unwrap());
    let chain = Deployers::read(&copy.path().join("deployers"), &state).unwrap().unwrap().chain().unwrap();
    assert_eq!(chain.number(), 2);

    let stored = check_json::<Stored<SiteState>>("releases-1/applier/sites/shop/applier.state").content;
    assert!(state.load().unwrap().contains(&(site.clone(), stored.clone())));
    let by_hand = check_json::<Stored<ByHand>>("releases-1/applier.by-hand").content;
    assert!(by_hand.text.contains("/srv/old") && by_hand.variables.contains("by-hand"));

    // An upgrade must neither unpack the running release again, nor take it for a deploy by hand.
    let release = stored.record().unwrap().current().unwrap();
    let Ok(Parcel::Code(code)) = state.parcels(&site).verify(release.code.digest, &chain) else { panic!("no code") };
    let directory = Directory::new(&copy.path().join("releases"), &site, release, &code.content().commit);
    assert_eq!(std::fs::read_to_string(directory.path.join(".complete")).unwrap(), directory.mark);

    let text = String::from_utf8(fixture("releases-1/shop.toml")).unwrap();
    assert_eq!(SiteFile { name: site, path: "shop.toml".into(), text }.cluster_release(), Some(release.id.0));
}
