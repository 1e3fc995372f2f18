//! `scrimp demo`: runs a cluster on this machine. A balancer and some backends run as processes on loopback, with
//! encrypted gossip and a temporary directory as seed store. While requests run, the demo kills one backend and starts
//! another.

pub mod app;
mod load;
mod output;
mod processes;

use std::time::{Duration, Instant};

use anyhow::Context as _;
use load::Load;
use output::{Outcome, OutputClosed, Printer};
use processes::Processes;
use scrimp_config::args;

use crate::write_out;

/// Timeout for the nodes to find each other.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// Time until the backend is killed, without `--for`.
const KILL_AFTER: Duration = Duration::from_secs(5);
/// Timeout for the new backend to answer a request.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between lines with the counts, without `--for`.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the demo. Returns whether it succeeded: no request failed, and the new backend answered requests.
///
/// # Errors
/// If a node does not start. The error contains the last lines of all logs.
pub async fn run(args: &args::Demo) -> anyhow::Result<bool> {
    let mut processes = Processes::prepare()?;
    let outcome = tokio::select! {
        outcome = run_steps(args, &mut processes) => outcome,
        () = interrupted(), if args.duration.is_some() => Err(anyhow::anyhow!("interrupted")),
    };
    let outcome = match outcome {
        Ok(outcome) => outcome,
        // The reader has closed the pipe, as in `scrimp demo | head -3`.
        Err(error) if error.is::<OutputClosed>() => {
            processes.stop().await;
            return Ok(true);
        }
        Err(error) => {
            let logs = processes.logs();
            processes.stop().await;
            return Err(error.context(logs));
        }
    };
    processes.stop().await;
    let text = if args.json { outcome.to_json() } else { outcome.to_text() };
    write_out(&text).context("cannot write the result to standard output")?;
    Ok(outcome.is_good())
}

async fn run_steps(args: &args::Demo, processes: &mut Processes) -> anyhow::Result<Outcome> {
    let printer = Printer::new(args.json);
    let began = Instant::now();
    processes.start_balancer()?;
    for _ in 0..args.backends {
        processes.start_backend()?;
    }
    printer.print(&format!("started a balancer and {} backends; they share only this directory:", args.backends))?;
    printer.print(&format!("  {}", processes.seed_url()))?;
    let target = processes.target();
    load::first_answer(target, START_TIMEOUT).await.context("the balancer does not route to any backend")?;
    let first_request = began.elapsed();
    printer.print(&format!("first request answered after {} ms", first_request.as_millis()))?;
    load::answers_from(target, args.backends.into(), START_TIMEOUT).await.context("not every backend serves")?;
    let all_backends = began.elapsed();
    printer.print(&format!(
        "all {} backends serve, found by gossip, after {} ms",
        args.backends,
        all_backends.as_millis()
    ))?;
    let memory = processes.memory();
    printer.print("open while it runs:")?;
    printer.print(&format!("  http://{target}/"))?;
    printer.print(&format!("  {}", processes.status_command()))?;

    let load = Load::start(target);
    let kill_after = args.duration.map_or(KILL_AFTER, |duration| duration.mul_f64(0.3));
    tokio::time::sleep(kill_after).await;
    let (killed, replacement) = replace_backend(processes, &printer, &load).await?;
    match args.duration {
        Some(duration) => tokio::time::sleep_until((began + duration).into()).await,
        None => run_until_interrupted(&printer, &load).await?,
    }
    let counts = load.stop().await;
    Ok(Outcome { first_request, all_backends, memory, killed, replacement, counts, backends: args.backends })
}

/// Kills a backend without warning, starts another one and waits until that answers requests. Returns the names of
/// both.
async fn replace_backend(
    processes: &mut Processes,
    printer: &Printer,
    load: &Load,
) -> anyhow::Result<(String, String)> {
    let killed = processes.kill_oldest_backend().context("there is no backend to kill")?;
    printer.print(&format!("killed {killed} without warning (kill -9), requests go on"))?;
    let replacement = processes.start_backend()?;
    let began = Instant::now();
    load.answered_by(&replacement, REPLACE_TIMEOUT)
        .await
        .with_context(|| format!("{replacement}, started in place of {killed}, does not serve"))?;
    printer.print(&format!("started {replacement}; it serves after {} ms", began.elapsed().as_millis()))?;
    Ok((killed, replacement))
}

async fn run_until_interrupted(printer: &Printer, load: &Load) -> anyhow::Result<()> {
    printer.print("press Ctrl-C to stop")?;
    let mut ticks = tokio::time::interval(REPORT_INTERVAL);
    ticks.tick().await;
    loop {
        tokio::select! {
            _ = ticks.tick() => printer.print(&load.counts().to_text())?,
            () = interrupted() => return Ok(()),
        }
    }
}

async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut terminate), Ok(mut interrupt)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}
