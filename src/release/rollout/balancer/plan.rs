//! Turns a command into the next record of a site, or refuses it. This module does no I/O.

use super::view::{View, held_back, is_for, is_revoked, is_valid, naming};
use super::{Change, Presence};
use crate::digest::Digest;
use crate::rollout::command::{Command, Deploy, Machine, Refusal, Variables};
use crate::rollout::record::{Code, Id, Record, Release};
use crate::selector::Match;

/// Maximum number of generations that a rollout skips. Promises have no proof, so a machine must not use them all up.
const SKIPPED_MAX: u64 = 1 << 16;

/// The change that a rollout makes.
#[derive(Debug)]
pub(super) struct Plan {
    /// The digest of the record that it replaces.
    pub base: Option<Digest>,
    pub record: Record,
    pub changed_variables: Vec<String>,
    /// Whether the command is a deploy of what is current already.
    pub is_unchanged: bool,
}

/// Returns the release that `command` would make current now, or `None` for a deletion.
pub(super) fn target(id: Id, command: &Command, view: &View<'_>) -> Result<Option<Release>, Refusal> {
    match command {
        Command::Deploy(deploy) => new_release(id, deploy, view).map(Some),
        Command::Rollback(number) => {
            let current = view.current().ok_or(Refusal::NoRelease)?;
            let number = number.or(current.previous);
            let release = number.and_then(|number| view.record()?.release(number));
            release.cloned().map(Some).ok_or(Refusal::NotKept(number))
        }
        Command::Delete(_) => view.record().map(|_| None).ok_or(Refusal::NoRelease),
    }
}

fn new_release(id: Id, deploy: &Deploy, view: &View<'_>) -> Result<Release, Refusal> {
    let current = view.current();
    let code = deploy.code.as_ref().or_else(|| Some(&current?.code)).ok_or(Refusal::NoRelease)?;
    let variables = match (deploy.variables, current) {
        (Variables::Replace(digest), _) | (Variables::Initial(digest), None) => Some(digest),
        (Variables::Keep | Variables::Initial(_), _) => current.and_then(|release| release.variables),
    };

    if let Some(current) = current.filter(|current| has_same_content(current, code, variables, view)) {
        return Ok(current.clone());
    }

    let signers = current.into_iter().flat_map(|release| &release.signers).chain(&deploy.signers);
    let signers = signers.filter(|(parcel, _)| **parcel == code.digest || Some(**parcel) == variables);
    Ok(Release {
        id,
        number: view.record().map_or(1, Record::next_number),
        previous: current.map(|release| release.number),
        code: code.clone(),
        variables,
        time: deploy.time,
        deployer: deploy.deployer.clone(),
        changed_variables: Vec::new(),
        signers: signers.map(|(parcel, signer)| (*parcel, signer.clone())).collect(),
        unknown: serde_json::Map::new(),
    })
}

/// Whether `release` has this code and these variables. One that is lost or revoked has not, so a deploy replaces it.
fn has_same_content(release: &Release, code: &Code, variables: Option<Digest>, view: &View<'_>) -> bool {
    let is_usable = release.parcels().all(|parcel| view.facts.has(parcel)) && is_valid(release, view.facts);
    let is_rebuilt = code.identity.is_some() && code.identity == release.code.identity;

    is_usable
        && (is_rebuilt || code.digest == release.code.digest)
        && variables.is_some() == release.variables.is_some()
        && view.facts.changed_variables(release.variables, variables).is_empty()
}

/// Whether `machine` activates `release` during the rollout of `command`.
pub(super) fn activates(command: &Command, release: &Release, machine: &Machine, view: &View<'_>) -> bool {
    let is_exempt = view.report(machine).is_some_and(|report| match command {
        Command::Deploy(_) => report.installed.release() == Some(release.id),
        Command::Rollback(_) | Command::Delete(_) => held_back(release, machine, report).is_some(),
    });
    is_for(release, machine, view.facts) && !is_exempt
}

/// Checks the change to `release`, and writes its record. The rollout must have its leases.
pub(super) fn make(id: Id, command: &Command, mut release: Option<Release>, view: &View<'_>) -> Result<Plan, Refusal> {
    if let (Command::Deploy(_), Some(release)) = (command, &release) {
        check_machines(release, view)?;
    }
    check_other_sites(release.as_ref(), view)?;

    let mut record = view.record().cloned().unwrap_or_else(|| Record::empty(view.site.clone()));
    record.generation = next_generation(record.generation, view).ok_or(Refusal::GenerationExhausted)?;
    record.rollout = id;
    let is_unchanged = matches!(command, Command::Deploy(_)) && release.as_ref().is_some_and(|it| it.id != id);
    if is_unchanged {
        record.redeploy = Some(id);
    }

    let mut changed_variables = Vec::new();
    if let Some(release) = &mut release {
        changed_variables =
            view.facts.changed_variables(view.current().and_then(|old| old.variables), release.variables);
        release.changed_variables.clone_from(&changed_variables);
        release.shorten();
        record.set_current(release);
    } else if let Command::Delete(deletion) = command {
        record.delete(*deletion);
    }
    Ok(Plan { base: view.digest(), record, changed_variables, is_unchanged })
}

/// Returns a generation that also beats a record which a dead balancer has written, but has not sent.
fn next_generation(known: u64, view: &View<'_>) -> Option<u64> {
    let promised = view.ready().filter_map(|machine| view.report(machine)).map(|report| report.promised);
    promised.map(|promised| promised.min(known.saturating_add(SKIPPED_MAX))).fold(known, u64::max).checked_add(1)
}

/// Refuses a kept release with a revoked part, and a new one that takes such a part from the current release.
pub(super) fn check_signers(release: &Release, view: &View<'_>) -> Result<(), Refusal> {
    let source = view.record().and_then(|record| record.release(release.number).or_else(|| record.current()));
    let source = source.filter(|source| release.parcels().any(|parcel| is_revoked(source, parcel, view.facts)));
    source.map_or(Ok(()), |source| Err(Refusal::Revoked(source.number)))
}

/// Refuses a deploy that names a running machine which cannot take it.
///
/// A pattern may match machines whose keys are limited to other sites. They are left out, unless they run this one.
/// So are the machines of balancers without a backend.
fn check_machines(release: &Release, view: &View<'_>) -> Result<(), Refusal> {
    let mut left_out = None;
    let mut has_machine = false;

    for (machine, presence) in &view.balancer.roster {
        let Some(named) = naming(release, machine).filter(|_| *presence != Presence::Down) else { continue };
        if !view.facts.permits(machine, release.code.digest) {
            if named == Match::Exact || view.current().is_some_and(|old| is_for(old, machine, view.facts)) {
                return Err(Refusal::Forbidden(machine.clone()));
            }
            left_out.get_or_insert_with(|| Refusal::Forbidden(machine.clone()));
            continue;
        }

        match presence {
            Presence::TooOld => return Err(Refusal::TooOld(machine.clone())),
            Presence::NoDeployers => return Err(Refusal::NoDeployers(machine.clone())),
            Presence::NoBackend if named == Match::Exact => return Err(Refusal::NoBackend(machine.clone())),
            Presence::NoBackend => left_out = left_out.or_else(|| Some(Refusal::NoBackend(machine.clone()))),
            Presence::Ready | Presence::Down => has_machine = true,
        }
    }
    if has_machine { Ok(()) } else { Err(left_out.unwrap_or(Refusal::NoMachine)) }
}

fn check_other_sites(release: Option<&Release>, view: &View<'_>) -> Result<(), Refusal> {
    let balancer = view.balancer;
    let current = balancer.records.iter().filter_map(|(site, sealed)| Some((site, sealed.record().current()?)));
    let coming = balancer.queues.iter().filter_map(|(site, queue)| Some((site, queue.front()?.release()?)));
    let others = current.chain(coming).filter(|(site, _)| *site != view.site);
    let others: Vec<_> = others.map(|(site, release)| (site.clone(), release.code.digest)).collect();

    let names = |release: Option<&Release>, machine| release.is_some_and(|release| naming(release, machine).is_some());
    let able = balancer.roster.keys().filter(|machine| !view.lacks_backend(machine));
    let dropped = able.filter(|machine| names(view.current(), machine) && !names(release, machine));

    let change = Change { site: view.site, release, dropped: dropped.collect(), others: &others };
    view.facts.conflict(&change).map(Refusal::Conflict).map_or(Ok(()), Err)
}
