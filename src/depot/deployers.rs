//! Changes the list of deployers.
//!
//! Two lists with one number would split the cluster for good. So a change needs all known balancers and the seed
//! stores. It then goes first to the balancer with the lowest name, which takes only one list with that number.

use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::member::{Role, Roster};
use scrimp_model::name::NodeName;
use scrimp_release::rollout::{Record, Sealed};
use scrimp_release::signed::{Chain, Deployer, Keeps, StoredChain};
use scrimp_release::wire::Holdings;
use scrimp_report::releases::ReleaseReply;
use scrimp_sys::watch::Watched as _;
use tokio::time::timeout;

use crate::state::{State, is_too_old};
use crate::{Depot, copies, peers};

/// Timeout for a balancer to show its lists.
const ASK_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns what a new list must keep valid. An earlier release may be a thief's, so it is not among that.
pub(crate) fn keeps(state: &State, chain: &Chain) -> Keeps {
    let records = state.balancer.records().values().map(Sealed::record);
    Keeps {
        parcels: records.clone().flat_map(Record::current_parcels).collect(),
        lines: records.map(|record| describe(record, chain)).collect(),
    }
}

fn describe(record: &Record, chain: &Chain) -> String {
    let Some(release) = record.current() else { return format!("{}: its deletion", record.site) };
    let signer = |parcel| {
        let deployer = release.signers.get(&parcel).and_then(|signer| chain.deployer(signer));
        deployer.map_or_else(|| "an unknown key".to_owned(), name_of)
    };

    let (site, number, commit) = (&record.site, release.number, &release.code.commit);
    let variables = release.variables.map_or_default(|parcel| format!(", variables by {}", signer(parcel)));
    format!("{site}: release {number} (commit {commit:.12}), code by {}{variables}", signer(release.code.digest))
}

/// Returns the name under which users see a deployer.
pub(crate) fn name_of(deployer: &Deployer) -> String {
    if deployer.comment().is_empty() { deployer.fingerprint() } else { deployer.comment().to_owned() }
}

/// Puts the newest list of `new` in force.
pub(crate) async fn change(depot: &Depot, new: &Chain) -> Result<ReleaseReply, Failure> {
    let others = check_agreement(depot, new).await?;
    check_keeps(&depot.state.lock(), new)?;

    let stored = new.stored();
    let own_name = depot.gossip.credentials.get().pass.node.name.clone();
    if let Some(peer) = others.into_iter().min().filter(|peer| *peer < own_name) {
        let fix = "run the command again when that balancer responds. It may have taken the list";
        let offered = peers::exchange(depot, &peer, Holdings { chain: Some(stored), records: Vec::new() });
        if let Err(error) = offered.await {
            let text = format!("the balancer {peer} has not agreed: {error}");
            return Ok(ReleaseReply::Unfinished(Failure::new(text, fix)));
        }
    } else if let Err(failure) = depot.save(|state| state.update_chain(&stored, false)).await {
        return Ok(ReleaseReply::Unfinished(failure));
    }

    // A list that was refused shows here.
    let in_force = depot.state.lock().chain.clone();
    let is_in_force = in_force.is_some_and(|chain| chain.stored().verify(new.anchor()).is_ok());
    is_in_force.ok_or_else(|| Failure::new("another deployer has just changed the list", "run the command again"))?;

    let deployers = new.deployers().iter().map(ToString::to_string).collect();
    Ok(ReleaseReply::Deployers { number: new.number(), deployers, unshared: copies::share(depot, &[]).await.err() })
}

/// Checks that no balancer or store has a list that `new` lacks, or could get one unseen. Returns the other balancers.
async fn check_agreement(depot: &Depot, new: &Chain) -> Result<Vec<NodeName>, Failure> {
    let needs_all = |failure: Failure| failure.context("a change of the deployers needs all balancers and seed stores");
    let roster = depot.gossip.roster.get();
    if let Some(name) = vanished_balancer(&roster) {
        let fix = "start it, or repair the network. If it is gone, try again an hour after it has stopped";
        return Err(needs_all(Failure::new(format!("the balancer {name} is down"), fix)));
    }

    let others: Vec<_> = peers::of(&roster).into_keys().collect();
    for peer in &others {
        let Ok(Ok(chain)) = timeout(ASK_TIMEOUT, peers::chain(depot, peer)).await else {
            let fix = "allow its gossip port for TCP, or stop it";
            return Err(needs_all(Failure::new(format!("the balancer {peer} does not respond"), fix)));
        };
        chain.map_or(Ok(()), |chain| compare(new, &chain, &format!("the balancer {peer}")))?;
    }

    for (url, chain) in depot.stores.chains().await.map_err(needs_all)? {
        compare(new, &chain, &url)?;
    }
    depot.stores.flush().await.map_err(needs_all)?;
    Ok(others)
}

/// Returns a balancer that may be running on the other side of a partition.
fn vanished_balancer(roster: &Roster) -> Option<&NodeName> {
    let mut vanished = roster.vanished().into_iter();
    vanished.find(|member| member.role == Some(Role::Balancer) && !is_too_old(member))?.name.as_ref()
}

fn compare(new: &Chain, theirs: &StoredChain, place: &str) -> Result<(), Failure> {
    (new.clone().update(theirs) == Ok(false)).ok_or_else(|| {
        let fix = "run the command again. If it still fails, see `scrimp status` on each balancer";
        Failure::new(format!("{place} has another list of deployers"), fix)
    })
}

/// Refuses a list that would make a current release invalid, because that came while the list was being signed.
fn check_keeps(state: &State, new: &Chain) -> Result<(), Failure> {
    let was_valid = |parcel, signer| state.chain.as_ref().is_none_or(|old| !old.has_revoked(parcel, signer));
    for (site, sealed) in state.balancer.records() {
        let mut signers = sealed.record().current().into_iter().flat_map(|release| &release.signers);
        if signers.any(|(parcel, signer)| new.has_revoked(*parcel, signer) && was_valid(*parcel, signer.as_str())) {
            let text = format!("{site} has just changed to a release of a deployer whom the list removes");
            return Err(Failure::new(text, format!("check `scrimp releases {site}`, and run the command again")));
        }
    }
    Ok(())
}
