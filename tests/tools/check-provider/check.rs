//! The steps of the check. `tests/parts/check_provider.rs` runs them against the fakes.

use std::fmt::Debug;
use std::io::BufRead;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use scrimp_config::args::Common;
use scrimp_config::{Config, Purpose, Sources};
use scrimp_model::name::Hostname;
use scrimp_provider::dns::{Dns, DnsSettings, RecordSet, Values};
use scrimp_provider::floating::{FloatingIp, FloatingProvider, FloatingSettings, MachineId};
use scrimp_provider::{ErrorKind, ProviderError};
use tokio::time::{Instant, sleep};

/// The time within which a write must become visible to reads.
const DEADLINE: Duration = Duration::from_secs(90);

/// Checks the provider in a configuration file, if `input` confirms the plan. When `stop` completes, the cleanup
/// begins.
pub(crate) async fn run(file: &Path, input: impl BufRead, stop: impl Future<Output = ()>) -> Result<()> {
    let (flags, env) = (Common { config: Some(file.to_owned()), ..Common::default() }, |_: &str| None);
    let config = scrimp_config::load(&Sources::new(&flags, &env), Purpose::Inspect)?;
    match (&config.lb.failover.dns, &config.lb.failover.floating[..]) {
        (Some(dns), []) if dns.names.len() == 1 => check_dns(&dns.provider, &dns.names[0], input, stop).await,
        (None, [floating]) => check_floating(floating, &config, input, stop).await,
        _ => bail!("{}: write either [lb.dns] with one name, or [lb.floating-ip] with one address", file.display()),
    }
}

fn confirm(input: impl BufRead) -> Result<()> {
    println!("Type yes to go on:");
    let answer = input.lines().next().transpose()?.unwrap_or_default();
    ensure!(answer.trim() == "yes", "not confirmed, so nothing was changed");
    Ok(())
}

/// Makes a write, waits until `read` returns `expected`, and prints the time that both took.
async fn change<T: PartialEq + Debug>(
    what: String,
    write: impl Future<Output = Result<(), ProviderError>>,
    read: impl AsyncFn() -> Result<T, ProviderError>,
    expected: T,
) -> Result<()> {
    let start = Instant::now();
    Box::pin(write).await.with_context(|| format!("cannot {what}"))?;
    loop {
        let found = Box::pin(read()).await.with_context(|| format!("{what}: cannot read the result"))?;
        if found == expected {
            println!("ok {:5.1} s  {what}", start.elapsed().as_secs_f32());
            return Ok(());
        }
        ensure!(start.elapsed() < DEADLINE, "{what}: expected {expected:?}, but the provider has {found:?}");
        sleep(Duration::from_secs(2)).await;
    }
}

/// Runs `steps` to completion, and fails if `stop` has completed meanwhile. The steps are not cancelled, because a
/// cancelled write could arrive after the cleanup.
async fn finish(steps: impl Future<Output = Result<()>>, stop: impl Future<Output = ()>) -> Result<()> {
    let mut steps = Box::pin(steps);
    let outcome = tokio::select! {
        biased;
        () = stop => {
            println!("Stopping after the current steps.");
            steps.await.and_then(|()| Err(anyhow!("interrupted")))
        }
        outcome = &mut steps => outcome,
    };
    outcome.inspect_err(|error| println!("FAILED: {error:#}"))
}

async fn check_dns(
    settings: &DnsSettings,
    name: &Hostname,
    input: impl BufRead,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let dns = Dns::new(settings.clone());
    // These addresses are reserved for documentation.
    let plan: [(_, &[&str]); 4] = [
        (RecordSet::A(name.clone()), &["192.0.2.1", "192.0.2.2"]),
        (RecordSet::Aaaa(name.clone()), &["2001:db8::1", "2001:db8::2"]),
        (RecordSet::Challenges(name.clone()), &["-check_A", "check-b"]),
        // `check_write` adds the third value.
        (RecordSet::Marks(name.clone()), &["check 1", "check 2", "write check by check 1"]),
    ];
    println!("This check adds these records at {}, and then removes them:", settings.describe());
    for (set, values) in &plan {
        ensure!(dns.list(set).await?.is_empty(), "there are {set} already: write an unused name in lb.dns.names");
        println!("  {set}: {values:?}");
    }
    confirm(input)?;

    let mut stop = Box::pin(stop);
    for (set, values) in &plan {
        let outcome = finish(try_records(&dns, set, [values[0], values[1]], settings.ttl), &mut stop).await;
        let remove = async {
            let mut removed = Ok(());
            for value in *values {
                removed = removed.and(dns.remove(set, value, None).await);
            }
            removed
        };
        let cleanup = change(format!("clean up the {set}"), remove, async || dns.list(set).await, Values::new());
        cleanup.await.with_context(|| format!("the cleanup has failed: delete any {set} by hand"))?;
        outcome?;
    }
    Ok(())
}

async fn try_records(dns: &Dns, set: &RecordSet, [first, second]: [&str; 2], ttl: Duration) -> Result<()> {
    let values = |texts: &[&str]| texts.iter().map(ToString::to_string).collect::<Values>();
    let (read, both) = (async || dns.list(set).await, values(&[first, second]));
    println!("{set}");
    if let RecordSet::Marks(name) = set {
        change("test the write access".to_owned(), dns.check_write(name, first), read, values(&[])).await?;
    }
    change(format!("add {first}"), dns.add(set, first), read, values(&[first])).await?;
    change(format!("add {second}"), dns.add(set, second), read, both.clone()).await?;
    change(format!("add {first} again"), dns.add(set, first), read, both.clone()).await?;
    if let Some(found) = dns.read(set).await?.ttl {
        ensure!(u64::from(found) == ttl.as_secs(), "the TTL is {found} s, not {} s", ttl.as_secs());
    }
    if dns.has_conditional_writes() {
        let stale = dns.remove(set, first, Some(&values(&[first]))).await;
        let is_refused = stale.as_ref().is_err_and(|error| error.kind == ErrorKind::Conflict);
        ensure!(is_refused, "expected a conflict for a write with a stale condition, found {stale:?}");
    }
    change(format!("remove {first}"), dns.remove(set, first, Some(&both)), read, values(&[second])).await
}

async fn check_floating(
    settings: &FloatingSettings,
    config: &Config,
    input: impl BufRead,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let is_program = matches!(settings.provider, FloatingProvider::Exec(_));
    ensure!(!is_program, "a program cannot give the address back: try it with `scrimp drain`");
    let (client, address) = (FloatingIp::new(settings.clone(), config.node.name.clone()), settings.address);
    let holder = async || Ok::<_, ProviderError>(client.holder().await?.map(|holder| holder.machine));
    // Require an assigned address: the clients cannot unassign one, so the cleanup could not restore an unassigned
    // state.
    let first = holder().await?.with_context(|| format!("no server has {address}: assign it to the first one"))?;
    let second = client.own_machine(config.lb.failover.public_addresses.as_deref().unwrap_or_default()).await?;
    ensure!(first != second, "server {} has {address} already: name another in lb.public-addresses", first.0);
    println!(
        "This check moves {address} at {} from server {} to {}, and back.",
        settings.describe(),
        first.0,
        second.0
    );
    println!("Open connections to that address will break.");
    if settings.replaces_own_address() {
        println!("Server {} loses its present public address.", second.0);
    }
    confirm(input)?;

    change("test the write access".to_owned(), client.check_write(&second), holder, Some(first.clone())).await?;
    let move_to = async |server: &MachineId| {
        change(format!("move {address} to server {}", server.0), client.take(server), holder, Some(server.clone()))
            .await
    };
    let outcome = finish(move_to(&second), stop).await;
    let cleanup = move_to(&first).await;
    cleanup.with_context(|| format!("the cleanup has failed: assign {address} to server {} by hand", first.0))?;
    outcome
}
