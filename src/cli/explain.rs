//! `scrimp explain`, which shows how a URL is routed, and `scrimp events`, which prints the event log.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use scrimp_admin::view::{ExplainView, MemberView, MembersView};
use scrimp_config::args;
use scrimp_model::member::Role;
use scrimp_report::events::EventsView;
use scrimp_report::failover::FailoverReport;
use scrimp_sys::address;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::ask::{client, columns, show};
use super::{ExitReason, colour, print, print_json, write_out};
use crate::client::{Client, ClientError};
use crate::table;

/// Poll interval for new events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of a DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn explain(args: &args::Explain) -> Result<(), ExitReason> {
    let node = client(&args.show.client).await?;
    let method = args.method.as_ref().map_or_else(|| "GET".to_owned(), ToString::to_string);
    let view = explain_url(&node, &method, &args.url).await.map_err(anyhow::Error::new)?;
    show(&args.show, &view, |view| table::explain(view, SystemTime::now(), columns()))
}

/// Explains how a request for a URL is routed, and whether its DNS records point to this cluster.
pub(super) async fn explain_url(node: &Client, method: &str, url: &str) -> Result<ExplainView, ClientError> {
    let mut view: ExplainView = node.get(&format!("/v1/explain?method={method}&url={}", encode(url))).await?;

    let members = node.members().await?;
    let failover = node.status().await?.failover;
    view.notes.extend(resolve(&view, &members, &failover).await);

    Ok(view)
}

/// Percent-encodes a string for the query of a URL.
fn encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Describes whether the DNS records point to a balancer of this cluster. Returns `None` if the URL has an IP address.
async fn resolve(view: &ExplainView, members: &MembersView, failover: &[FailoverReport]) -> Option<String> {
    let host = &view.host;
    if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return None;
    }

    let found = match timeout(LOOKUP_TIMEOUT, lookup_host((host.as_str(), view.port))).await {
        Ok(Ok(found)) => found.map(|address| address.ip().to_canonical()).collect::<Vec<_>>(),
        Ok(Err(error)) => return Some(format!("{host} cannot be resolved, so no client finds it: {error}")),
        Err(_) => return Some(format!("{host} cannot be resolved: the DNS does not answer")),
    };

    let own: Vec<IpAddr> =
        address::local_addresses().unwrap_or_default().into_iter().map(|local| local.ip.to_canonical()).collect();
    let describe = |ip: &IpAddr| match balancer_at(*ip, members).or_else(|| balancer_behind(*ip, failover)) {
        Some(balancer) => format!("{ip} ({balancer})"),
        None if own.contains(ip) => format!("{ip} (this machine)"),
        None => {
            format!(
                "{ip}, which no balancer has: that is correct only if a router or a CDN in front passes on requests"
            )
        }
    };

    let mut places: Vec<String> = found.iter().map(describe).collect();
    places.dedup();
    Some(format!("{host} resolves to {}", places.join(", ")))
}

/// Returns the name of the balancer with this address, followed by a warning if it is not serving clients. Returns
/// `None` if no balancer has the address.
fn balancer_at(ip: IpAddr, members: &MembersView) -> Option<String> {
    let is_balancer_at_ip = |member: &&MemberView| {
        member.role.as_deref() == Some(Role::Balancer.as_str())
            && member.address.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical() == ip)
    };

    let failure = |member: &MemberView| match (member.state.as_str(), member.reach.as_str()) {
        ("left", _) => Some("has left the cluster"),
        (_, "responds") => None,
        ("down", _) => Some("is down"),
        (_, "silent") => Some("does not respond"),
        _ => None,
    };

    // Earlier runs of a balancer may be listed with the same address, so prefer a working member, and then the newest.
    let candidates = members.members.iter().filter(is_balancer_at_ip);
    let balancer = candidates.max_by_key(|member| (failure(member).is_none(), member.since))?;

    let name = balancer.name.as_deref().unwrap_or(&balancer.id);
    Some(match failure(balancer) {
        Some(failure) => format!("{name}, which {failure}: start it again, or remove this address from the DNS"),
        None => name.to_owned(),
    })
}

/// Describes the balancer that has this floating or public address. Returns `None` if the failover reports none.
fn balancer_behind(ip: IpAddr, failover: &[FailoverReport]) -> Option<String> {
    failover.iter().find_map(|report| {
        let is_floating = report.is_floating && report.target.parse() == Ok(ip);
        let destination =
            report.destinations.iter().find(|destination| is_floating || destination.address == Some(ip))?;
        let name = destination.balancer.as_ref()?;
        Some(if is_floating { format!("the floating IP, held by {name}") } else { name.clone() })
    })
}

pub(super) async fn events(args: &args::Events) -> Result<(), ExitReason> {
    let node = client(&args.show.client).await?;
    let mut view = events_after(&node, 0).await?;
    if let Some(begin) = args.since.and_then(|since| SystemTime::now().checked_sub(since)) {
        view.events.retain(|event| event.at.get() >= begin);
        view.since = view.since.max(begin.into());
    }

    if args.show.json && !args.follow {
        return print_json(&view);
    }

    if !args.show.json {
        print(&table::period(&view))?;
    }

    let mut last = 0;
    loop {
        for event in &view.events {
            let line = if args.show.json {
                scrimp_report::log::escape_json(&serde_json::to_string(event).map_err(anyhow::Error::new)?)
            } else {
                colour::for_stdout(&table::event(event))
            };

            // Stop quietly if the write fails: the reader may have closed the pipe, as `head` does.
            if write_out(&line).is_err() {
                return Ok(());
            }
            last = event.number;
        }

        if !args.follow {
            return Ok(());
        }

        sleep(POLL_INTERVAL).await;
        view = events_after(&node, last).await?;
    }
}

async fn events_after(node: &Client, number: u64) -> Result<EventsView, ExitReason> {
    node.get(&format!("/v1/events?after={number}")).await.map_err(|error| anyhow::Error::new(error).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_escaped_for_a_query() {
        assert_eq!(encode("https://a.b/c?d=é&e"), "https%3A%2F%2Fa.b%2Fc%3Fd%3D%C3%A9%26e");
    }
}
