//! `scrimp invite`: prints an invitation with which new machines join the cluster, and lists and revokes invitations.

use std::io::IsTerminal as _;
use std::path::Path;

use anyhow::anyhow;
use scrimp_config::{KeyFile, args};
use scrimp_gossip::{Invitation, InvitationKind};
use scrimp_model::invitation::Permissions;
use scrimp_model::key::ClusterKey;
use scrimp_model::member::Role;
use scrimp_model::name::{ClusterName, NodeName};
use scrimp_model::pass::Removals;
use scrimp_report::{InvitationReport, log};
use scrimp_seed::{Collection, SeedStore, StoredRemovals};

use super::{ExitReason, ask, deployers, inspect, print};
use crate::client::Client;

pub(super) async fn run(args: &args::Invite) -> Result<(), ExitReason> {
    let permissions = Permissions::parse(&args.domains, &args.offers, &args.uses).map_err(anyhow::Error::msg)?;

    let invitation = match (ask::client(&args.client).await, &args.reusable) {
        (Ok(node), _) if args.list => return list(&node).await,
        (Ok(node), _) if let Some(id) = &args.revoke => return revoke(&node, id).await,
        (Ok(node), None) => create(&node, args, permissions.as_ref()).await?,
        (Ok(node), Some(_)) if !args.is_offline() && node.is_running().await => {
            create(&node, args, permissions.as_ref()).await?
        }
        (_, Some(name)) => create_offline(args, name, permissions.clone().unwrap_or_default()).await?,
        (Err(error), None) => return Err(error),
    };

    let permissions = invitation.permissions().cloned().or(permissions);
    // Print the instructions to standard error, so that scripts find only the command on standard output.
    if std::io::stdout().is_terminal() {
        log::print_error(instructions(&invitation, args, permissions.as_ref()));
    }
    log::print_error(terms(&invitation, args, permissions.as_ref()));
    let is_new_backend = !args.lb && args.renew.is_none();
    let may_claim_any_domain = permissions.map_or(is_new_backend, |permissions| permissions.domains.is_none());
    if may_claim_any_domain {
        log::print_error("The machine may claim any domain, and get its requests. --domain DOMAIN limits that.");
    }

    if args.reusable.is_some() && invitation.anchor().is_none() && Path::new(scrimp_trust::FILE).exists() {
        log::print_error(
            "The invitation names no deployers, so its machines take no release. --deployers FILE adds them.",
        );
    }

    // For the renewal of a backend's key, print the invitation without the `scrimp join` command. The user should paste
    // it instead of passing it as an argument, because the programs on that backend can read command lines.
    print(&format!("{}{invitation}", if args.renew.is_some() { "" } else { "scrimp join " }))
}

async fn list(node: &Client) -> Result<(), ExitReason> {
    let invitations: Vec<InvitationReport> = node.get("/v1/invitations").await.map_err(anyhow::Error::new)?;
    if invitations.is_empty() {
        return print("this balancer has no invitations that can be used");
    }

    let line = |report: &InvitationReport| format!("{}  valid until {}\n", report.id, report.expires);
    print(&invitations.iter().map(line).collect::<String>())
}

/// Revokes one-time invitations. `given` is an id, `all`, or the text of an invitation.
async fn revoke(node: &Client, given: &str) -> Result<(), ExitReason> {
    let invitation = crate::join::parse_invitation(given);
    if let Ok(InvitationKind::Reusable { name, .. }) = invitation.as_ref().map(Invitation::kind) {
        return Err(anyhow!(
            "this invitation is reusable: `scrimp revoke {}` revokes it, and removes its machines",
            name.name
        )
        .into());
    }

    let id = invitation.map_or_else(|_| given.to_owned(), |invitation| invitation.id());
    if !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(anyhow!("--revoke: expected all, or an id from `scrimp invite --list`").into());
    }

    print(&node.post(&format!("/v1/invitations/revoke?id={id}")).await.map_err(anyhow::Error::new)?)
}

/// Requests an invitation from a running balancer.
async fn create(node: &Client, args: &args::Invite, permissions: Option<&Permissions>) -> anyhow::Result<Invitation> {
    let mut query = vec![format!("for={}s", args.valid_for.as_secs().max(1))];
    if args.lb {
        query.push("lb=true".to_owned());
    }
    if let Some(name) = &args.reusable {
        query.push(format!("reusable={name}"));
    }
    if let Some(name) = &args.renew {
        query.push(format!("renew={name}"));
    }
    if args.only {
        query.push("only=true".to_owned());
    }

    // The permission flags need no percent-encoding, because their values are validated and contain only characters
    // that are safe in a query string.
    query.extend(permissions.into_iter().flat_map(Permissions::flags).map(|(flag, value)| format!("{flag}={value}")));

    node.post(&format!("/v1/invite?{}", query.join("&"))).await?.parse().map_err(anyhow::Error::msg)
}

/// Derives a reusable invitation from the key file, without a balancer.
async fn create_offline(
    args: &args::Invite,
    name: &NodeName,
    permissions: Permissions,
) -> Result<Invitation, ExitReason> {
    let flags = args::Common {
        seeds: args.seeds.clone(),
        key: args.key.clone(),
        cluster: args.cluster.clone(),
        ..(&args.client).into()
    };
    let config = inspect(&flags)?;

    let path = config.cluster.key_path.as_deref();
    let path =
        path.ok_or_else(|| anyhow!("no balancer runs here, and there is no cluster key: specify its file with --key"))?;
    let KeyFile::Cluster(keys) =
        scrimp_config::read_key_file(path).map_err(|errors| ExitReason::Invalid(errors.join("\n")))?
    else {
        return Err(anyhow!("{} has the key of a backend: run `scrimp invite` on a balancer", path.display()).into());
    };

    let seeds = config.cluster.seeds.clone();
    if seeds.is_empty() {
        return Err(
            anyhow!("the invitation must say where the balancers are: add --seed URL, or set cluster.seeds").into()
        );
    }

    let anchor = match &args.deployers {
        Some(file) => Some(deployers::offline_chain(&config, &keys, file).await?.anchor()),
        // This machine's deployers are those of the cluster whose key it has.
        None if path.starts_with(scrimp_config::ETC) => deployers::current()?.map(|trust| trust.anchor()),
        None => None,
    };

    let removals = stored_removals(&seeds, &config.cluster.name, &keys).await;
    log::print_error(format_args!(
        "No balancer was asked: the invitation is made from {}, for the cluster {}. If {name} was removed before, and \
         no seed store says so here, the balancers refuse the invitation: then choose another name, or ask a running \
         balancer.",
        path.display(),
        config.cluster.name
    ));

    let cluster = config.cluster.name.clone();
    let name = removals.issue(keys[0].id(), name);
    let invitation =
        Invitation::reusable_with(anchor.map(|anchor| anchor.0), &keys[0], cluster, seeds, name, permissions);
    Ok(invitation.map_err(anyhow::Error::msg)?)
}

/// Reads the list of removed backends from the seed stores that this machine can reach now. A new invitation must state
/// how often a backend with the invited name has been removed (its generation). If that number is too low, the
/// balancers reject the invitation and report why.
async fn stored_removals(seeds: &[String], cluster: &ClusterName, keys: &[ClusterKey]) -> Removals {
    let mut removals = Removals::default();
    for store in seeds.iter().filter_map(|seed| Some(SeedStore::open(&seed.parse().ok()?, cluster))) {
        // Skip an unreachable store, because it may not exist yet.
        let Ok(objects) = store.read_collection(Collection::Removals, None).await else {
            continue;
        };
        for stored in objects.iter().filter_map(|(_, object)| StoredRemovals::from_json(object).ok()) {
            removals.merge(&stored.proven(cluster, keys));
        }
    }

    removals
}

/// Explains how to use an invitation by hand.
fn instructions(invitation: &Invitation, args: &args::Invite, permissions: Option<&Permissions>) -> String {
    if let Some(name) = &args.renew {
        return format!("Run `scrimp join --renew` as root on {name}, and paste this invitation.");
    }

    let machines = match invitation.kind() {
        InvitationKind::Once { .. } => "the new machine",
        InvitationKind::Reusable { .. } => "any number of machines",
    };
    let next_step = if args.lb { "Add --lb, and" } else { "Then use `scrimp deploy`, or add" };
    format!(
        "Run this command as root on {machines}. {next_step} {} if an application runs there.\nIf a program runs there \
         already, it can read a command line. Then write - in place of the invitation (scrimp1-...), and paste the \
         invitation when `scrimp join` asks for it.",
        example_app_flags(permissions)
    )
}

/// Describes what an invitation gives, where it leads, and how to revoke it.
fn terms(invitation: &Invitation, args: &args::Invite, permissions: Option<&Permissions>) -> String {
    let id = invitation.id();
    let time = humantime::format_duration(args.valid_for);

    if let Some(name) = &args.renew {
        let permissions = permissions.map_or_else(
            || "keeps its permissions".to_owned(),
            |permissions| format!("then {permissions}, and nothing else"),
        );
        return format!(
            "The invitation works once, within {time}, and only with the old key of {name}. The backend {permissions}. \
             `scrimp invite --revoke {id}` revokes it."
        );
    }

    match invitation.kind() {
        InvitationKind::Once { addresses, role, .. } => {
            let gives = match role {
                Role::Balancer => "the cluster key",
                Role::Backend => "the key of one backend",
            };

            let shown: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            let is_local = addresses.iter().all(|address| address.ip().is_loopback());
            let condition = if is_local {
                "Only this machine can use this invitation:"
            } else {
                "If it cannot reach that address,"
            };

            format!(
                "The invitation works once, within {time}. Keep it secret: it gives {gives}. `scrimp invite --revoke \
                 {id}` revokes it.\nThe machine will connect to {}. {condition} set node.advertise here.",
                shown.join(" or "),
            )
        }
        InvitationKind::Reusable { seeds, .. } => format!(
            "Keep the invitation secret: it works until you run `scrimp revoke {id}`, which also removes its machines, \
             or replace the cluster key.\nThe machines look for balancers at {}.",
            seeds.join(", ")
        ),
    }
}

/// Returns example flags of `scrimp join` for the applications that an invitation allows.
fn example_app_flags(permissions: Option<&Permissions>) -> String {
    let Permissions { domains, offers, uses } = permissions.cloned().unwrap_or_default();

    let mut flags: Vec<String> = uses.iter().map(|app| format!("--use {app}:PORT")).collect();
    flags.extend(offers.iter().map(|app| format!("--app {app}:PORT/tcp,internal=true")));
    if domains.is_none_or(|domains| !domains.is_empty()) {
        flags.push("--app NAME:PORT,domain=DOMAIN".to_owned());
    }

    flags.join(" ")
}
