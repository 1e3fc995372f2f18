//! `scrimp seeds`: lists the content of the seed stores, removes dead balancers with `--prune`, and tests the
//! permissions with `--test`.

use std::time::{Duration, SystemTime};

use scrimp_config::args;
use scrimp_model::name::NodeName;
use scrimp_seed::{
    Collection, ListedObject, OBJECTS_MAX, PRUNED_MAX, SeedError, SeedStore, SeedUrl, StoreContent, read_all,
    retry_if_unresponsive,
};

use super::{ExitReason, inspect, print};

/// Age after which a balancer's object in a store counts as dead. A running balancer rewrites its object within
/// 8 min.
const DEAD_AFTER: Duration = Duration::from_secs(600);

/// Returns how long ago an object was written. Takes the smaller of the ages by the writer's and by the store's clock,
/// so that a live balancer with a slow clock is not taken for dead.
fn age(stored: &ListedObject, now: SystemTime) -> Duration {
    stored.object.age(now).min(now.duration_since(stored.stored_at).unwrap_or_default())
}

pub(super) async fn run(args: &args::Seeds) -> Result<(), ExitReason> {
    let config = inspect(&args.common)?;
    let urls: Vec<SeedUrl> =
        config.cluster.seed_urls().map(str::parse).collect::<Result<_, _>>().map_err(anyhow::Error::new)?;
    if urls.is_empty() {
        let message = "no seed store is configured: use --seed URL, or set cluster.seeds in the configuration file";
        return Err(anyhow::anyhow!(message).into());
    }

    if args.test {
        return test(&urls, &config.cluster.name).await;
    }

    let now = SystemTime::now();
    let mut text = String::new();
    let mut failed = false;
    if args.prune {
        for url in &urls {
            text += &prune(url, &config.cluster.name, now, &mut failed).await;
        }
    }

    let mut contents = read_all(&urls, &config.cluster.name).await;
    if contents.iter().any(|content| content.result.as_ref().is_err_and(SeedError::is_unresponsive)) {
        // The second attempt has a longer timeout, and may use another endpoint.
        contents = read_all(&urls, &config.cluster.name).await;
    }
    for content in contents {
        failed |= content.result.is_err();
        text += &describe(&content, now);
    }

    print(&text)?;
    if failed { Err(ExitReason::Status(1)) } else { Ok(()) }
}

/// Tests that each store allows the operations that a balancer needs, and prints a line per store.
async fn test(urls: &[SeedUrl], cluster: &scrimp_model::name::ClusterName) -> Result<(), ExitReason> {
    let node: NodeName = format!("access-test-{:08x}", rand::random::<u32>()).parse().map_err(anyhow::Error::new)?;

    let mut failed = false;
    for url in urls {
        let store = SeedStore::open(url, cluster);
        if !store.keeps_objects() {
            continue;
        }
        match store.test_access(&node).await {
            Ok(others) if others.is_empty() => print(&format!("{url}: write, list, read and delete work"))?,
            Ok(others) => print(&format!(
                "{url}: write, list, read and delete work. It has the balancers {} already: only machines with their key \
                 can join them",
                others.iter().take(5).map(NodeName::as_str).collect::<Vec<_>>().join(", ")
            ))?,
            Err(error) => {
                failed = true;
                scrimp_report::log::print_error(format_args!("{url}: {error}"));
            }
        }
    }

    if failed { Err(ExitReason::Status(1)) } else { Ok(()) }
}

/// Removes the dead balancers from one store, and returns the text to print. Sets `failed` on an error.
async fn prune(url: &SeedUrl, cluster: &scrimp_model::name::ClusterName, now: SystemTime, failed: &mut bool) -> String {
    let store = SeedStore::open(url, cluster);
    if !store.keeps_objects() {
        return String::new();
    }

    let mut text = String::new();
    // One pass removes at most `PRUNED_MAX` objects, so repeat it. Limit the passes too, so that the loop always
    // terminates.
    for _ in 0..OBJECTS_MAX.div_ceil(PRUNED_MAX) {
        match prune_once(&store, now).await {
            Ok(removed) if removed.is_empty() => break,
            Ok(removed) => text.extend(removed.iter().map(|node| format!("{url}: removed {node}\n"))),
            Err(error) => {
                *failed = true;
                return text + &format!("{url}: cannot remove dead balancers: {error}\n");
            }
        }
    }

    for collection in [Collection::Certificates, Collection::Removals, Collection::Routes, Collection::Releases] {
        let name = collection.directory();
        match store.prune_collection(collection).await {
            Ok(removed) => text.extend(removed.iter().map(|node| format!("{url}: removed {name}/{node}.json\n"))),
            Err(error) => {
                *failed = true;
                text += &format!("{url}: cannot remove old {name}: {error}\n");
            }
        }
    }

    if text.is_empty() { format!("{url}: no dead balancers\n") } else { text }
}

async fn prune_once(store: &SeedStore, now: SystemTime) -> Result<Vec<NodeName>, SeedError> {
    let listing = retry_if_unresponsive(|| store.list()).await?;
    store.prune(&listing, |stored| age(stored, now) > DEAD_AFTER).await
}

fn describe(content: &StoreContent, now: SystemTime) -> String {
    let url = &content.url;
    let listing = match &content.result {
        Ok(listing) => listing,
        Err(error) => return format!("{url}: {error}\n"),
    };

    if listing.is_empty() && listing.invalid.is_empty() {
        return format!("{url}: empty\n");
    }

    let mut text = format!("{url}:\n");
    for stored in &listing.objects {
        let object = &stored.object;
        let addresses: Vec<String> = object.addresses.iter().map(ToString::to_string).collect();
        let age = age(stored, now);
        let dead = if age > DEAD_AFTER { "  probably dead; `scrimp seeds --prune` removes it" } else { "" };
        let age = humantime::format_duration(Duration::from_secs(age.as_secs()));
        text += &format!("  {:24} {:40} written {age} ago{dead}\n", object.node, addresses.join(" "));
    }

    for address in &listing.fixed {
        text += &format!("  {address}\n");
    }
    for object in &listing.invalid {
        text += &format!("  {}: ignored: {}\n", object.name, object.problem);
    }

    text
}
