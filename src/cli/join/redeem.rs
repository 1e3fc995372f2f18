//! Finds the balancers that an invitation refers to, and gets a key from one of them.
//!
//! A machine with a reusable invitation may start before any balancer, so it retries until one responds.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::anyhow;
use scrimp_gossip::{Applicant, Invitation, InvitationKind, JoinFailure, Refusal, Welcome};
use scrimp_model::backoff::Backoff;
use scrimp_model::invitation::Permissions;
use scrimp_model::name::{ClusterName, Host};
use scrimp_report::log;
use scrimp_seed::{SeedUrl, read_all};
use tokio::time::sleep;

/// The backoff between two attempts.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// Number of consecutive join attempts in which a balancer closes the connection without a reason, after which a
/// reusable invitation counts as invalid. One is not enough, because a balancer also does that when it is flooded with
/// connections.
const REFUSALS_MAX: u32 = 4;

/// How long a machine with a one-time invitation keeps retrying while the balancer is still starting.
const STARTING_TIMEOUT: Duration = Duration::from_secs(20);

/// Redeems an invitation. The seeds of the result are valid, and begin with the address of the balancer that has
/// responded.
pub(super) async fn redeem(invitation: &Invitation, applicant: &Applicant) -> anyhow::Result<Welcome> {
    let mut invitation_seeds = Vec::new();
    let (address, welcome) = match invitation.kind() {
        InvitationKind::Once { addresses, .. } => redeem_once(invitation, applicant, addresses).await?,
        InvitationKind::Reusable { cluster, seeds, .. } => {
            invitation_seeds = parse_seeds(seeds);
            redeem_reusable(invitation, applicant, cluster, &invitation_seeds).await?
        }
    };

    Ok(Welcome { seeds: merge_seeds(address, invitation_seeds, parse_seeds(&welcome.seeds)), ..welcome })
}

async fn redeem_once(
    invitation: &Invitation,
    applicant: &Applicant,
    addresses: &[SocketAddr],
) -> anyhow::Result<(SocketAddr, Welcome)> {
    let began = Instant::now();
    let failures = loop {
        match scrimp_gossip::redeem(invitation, applicant, addresses).await {
            Ok(reply) => return Ok(reply),
            Err(failures) if is_busy(&failures) && began.elapsed() < STARTING_TIMEOUT => sleep(RETRY.initial).await,
            Err(failures) => break failures,
        }
    };

    // A balancer closes the connection without a reason if the invitation is invalid, so guess the likely cause.
    let reason = match invitation.expired_for(SystemTime::now()) {
        Some(ago) => format!("it has expired {} min ago by the clock of this machine", ago.as_secs().div_ceil(60)),
        None => "it was used or revoked long ago, or the balancer was restarted since".to_owned(),
    };
    Err(anyhow!(describe(&failures, &format!("{reason}. Run `scrimp invite` there for a new one")).join("\n")))
}

async fn redeem_reusable(
    invitation: &Invitation,
    applicant: &Applicant,
    cluster: &ClusterName,
    urls: &[SeedUrl],
) -> anyhow::Result<(SocketAddr, Welcome)> {
    let mut invalid = format!(
        "the cluster key was replaced, or the cluster's name is not {cluster}. Run `scrimp invite --reusable` there for \
         a new one"
    );
    if invitation.permissions().is_some_and(Permissions::is_large) {
        invalid = format!(
            "if it runs scrimp 0.10, upgrade it, because it cannot read this many domains. Otherwise {invalid}"
        );
    }
    if invitation.anchor().is_some() {
        invalid = format!("if its scrimp has no command `releases` yet, upgrade it. Otherwise {invalid}");
    }

    let mut refusals = 0;
    let mut shown = Vec::new();
    let mut delay = RETRY.initial;

    loop {
        let (addresses, mut reasons) = find_balancers(urls, cluster).await;
        let failures = match scrimp_gossip::redeem(invitation, applicant, &addresses).await {
            Ok(reply) => return Ok(reply),
            Err(failures) => failures,
        };

        reasons.extend(describe(&failures, &invalid));

        let is_closed = failures.iter().any(|(_, failure)| *failure == JoinFailure::Closed);
        refusals = if is_closed && !is_busy(&failures) { refusals + 1 } else { 0 };
        let is_final = matches!(failures.last(), Some((_, JoinFailure::Refused(why))) if *why != Refusal::TryLater);
        if is_final || refusals >= REFUSALS_MAX {
            return Err(anyhow!(reasons.join("\n")));
        }

        if reasons != shown {
            log::print_error(format_args!(
                "{}\nTrying again until a balancer admits this machine.",
                reasons.join("\n")
            ));
            shown = reasons;
        }

        sleep(delay).await;
        delay = RETRY.after(delay);
    }
}

fn is_busy(failures: &[(SocketAddr, JoinFailure)]) -> bool {
    failures.iter().any(|(_, failure)| *failure == JoinFailure::Refused(Refusal::TryLater))
}

/// Returns a line for each failure. `invalid` explains why a balancer may close the connection.
fn describe(failures: &[(SocketAddr, JoinFailure)], invalid: &str) -> Vec<String> {
    let line = |(address, failure): &(SocketAddr, JoinFailure)| match failure {
        JoinFailure::Closed => format!("{address} {failure}: {invalid}"),
        _ => format!("{address} {failure}"),
    };
    failures.iter().map(line).collect()
}

/// Reads the seeds. Returns the balancers' addresses, those from stores before fixed ones, and a message for each seed
/// that has yielded none.
async fn find_balancers(urls: &[SeedUrl], cluster: &ClusterName) -> (Vec<SocketAddr>, Vec<String>) {
    let mut addresses = Vec::new();
    let mut fixed = Vec::new();
    let mut problems = Vec::new();

    for content in read_all(urls, cluster).await {
        match content.result {
            Ok(listing) if listing.is_empty() => {
                problems.push(format!("{}: no balancer of {cluster} yet", content.url));
            }
            Ok(listing) => {
                addresses.extend(listing.objects.into_iter().flat_map(|stored| stored.object.addresses));
                fixed.extend(listing.fixed);
            }
            Err(error) => problems.push(format!("{}: {error}", content.url)),
        }
    }

    (without_duplicates(addresses.into_iter().chain(fixed)), problems)
}

/// Parses seed URLs, and skips those that would be invalid in a configuration.
fn parse_seeds(seeds: &[String]) -> Vec<SeedUrl> {
    let is_plain = |url: &SeedUrl| !url.to_string().contains(|c: char| c.is_whitespace() || c.is_control());
    seeds.iter().filter_map(|seed| seed.parse().ok()).filter(is_plain).collect()
}

/// Returns the seeds for the new configuration, beginning with the balancer that has `responded`.
///
/// If the invitation has stores, the balancer's stores are left out, because their URLs may refer to other credentials.
/// The invitation's host names are kept, but not its IP addresses, which may be outdated.
fn merge_seeds(responded: SocketAddr, of_invitation: Vec<SeedUrl>, of_balancer: Vec<SeedUrl>) -> Vec<String> {
    let is_store = |url: &SeedUrl| !matches!(url, SeedUrl::Fixed(..));
    let has_store = of_invitation.iter().any(is_store);

    let of_balancer = of_balancer.into_iter().filter(|url| !(has_store && is_store(url)));
    let of_invitation = of_invitation.into_iter().filter(|url| !matches!(url, SeedUrl::Fixed(Host::Ip(_), _)));
    let urls = of_invitation.chain(of_balancer).map(|url| url.to_string());

    without_duplicates(std::iter::once(responded.to_string()).chain(urls))
}

fn without_duplicates<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut unique = Vec::new();
    for item in items {
        if !unique.contains(&item) {
            unique.push(item);
        }
    }

    unique
}
