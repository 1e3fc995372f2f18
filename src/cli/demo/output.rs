//! The output of the demo: progress lines while it runs, and a summary at the end.

use std::io;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::VICTIM;
use super::load::Counts;
use crate::write_out;

/// The reader of standard output has closed the pipe, as `head` does.
#[derive(Debug, thiserror::Error)]
#[error("the reader of standard output has closed the pipe")]
pub(super) struct OutputClosed;

/// Prints lines with the time since the start. With `--json` it prints nothing.
pub(super) struct Printer {
    started: Instant,
    is_silent: bool,
}

impl Printer {
    pub(super) fn new(is_silent: bool) -> Self {
        Self { started: Instant::now(), is_silent }
    }

    /// Prints lines, the first one with the time. Fails with [`OutputClosed`] if the reader has closed the pipe.
    pub(super) fn print(&self, lines: &str) -> anyhow::Result<()> {
        let time = format!("{:6.2} s  ", self.started.elapsed().as_secs_f64());
        let indented = lines.replace('\n', &format!("\n{}", " ".repeat(time.len())));
        self.write(&format!("{time}{indented}"))
    }

    /// Prints the title of a step.
    pub(super) fn heading(&self, title: &str) -> anyhow::Result<()> {
        self.write(&format!("\n{title}"))
    }

    fn write(&self, text: &str) -> anyhow::Result<()> {
        if self.is_silent {
            return Ok(());
        }

        match write_out(text) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(OutputClosed.into()),
            outcome => outcome.context("cannot write to standard output"),
        }
    }
}

/// Resident memory in bytes, before the clients start.
#[derive(Debug, Clone, Copy)]
pub(super) struct Memory {
    pub(super) balancer: u64,
    pub(super) backend: u64,
}

/// The startup times and the memory use of the demo's cluster.
#[derive(Debug)]
pub(super) struct Start {
    pub(super) first_request: Duration,
    pub(super) all_backends: Duration,
    pub(super) memory: Memory,
}

/// The results of a `scrimp demo` that has run to completion.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) backends: u8,
    pub(super) start: Start,
    /// The backends to which the demo has deployed the working version of its application.
    pub(super) deployed: Vec<String>,
    pub(super) counts: Counts,
}

impl Outcome {
    pub(super) fn is_good(&self) -> bool {
        self.counts.failed == 0
    }

    pub(super) fn to_json(&self) -> String {
        let Self { backends, start, deployed, counts } = self;
        let value = serde_json::json!({
            "ok": self.is_good(),
            "backends": backends,
            "first_request_ms": start.first_request.as_millis() as u64,
            "all_backends_ms": start.all_backends.as_millis() as u64,
            "idle_memory_bytes": { "balancer": start.memory.balancer, "backend": start.memory.backend },
            "killed": VICTIM,
            "deployed": deployed,
            "rolled_back": VICTIM,
            "requests": counts.requests(),
            "bad_version_errors": counts.bad_version,
            "failed": counts.failed,
            "first_failure": counts.first_failure,
            "by_backend": counts.by_backend,
            "by_version": counts.by_version,
        });
        format!("{value:#}")
    }

    pub(super) fn to_text(&self) -> String {
        let Self { start, counts, .. } = self;
        let megabytes = |bytes: u64| bytes as f64 / 1e6;
        let balancer = megabytes(start.memory.balancer);
        let backend = megabytes(start.memory.backend);
        let served: Vec<String> = counts.by_backend.iter().map(|(name, count)| format!("{name} {count}")).collect();

        let verdict = match &counts.first_failure {
            Some(failure) => format!("first failure: {failure}\nThe demo did not succeed."),
            None if counts.bad_version == 0 => "No request failed.".to_owned(),
            None => format!("No request failed, apart from the {} that the bad version served.", counts.bad_version),
        };

        // A program cannot detect whether it is optimized, so use the target as a stand-in: only the optimized packages
        // are built for musl.
        let build = if cfg!(target_env = "musl") { "" } else { " (the optimized build of the packages takes less)" };
        format!(
            "\n{}\nserved by {}\nidle memory: balancer {balancer:.1} MB, backend {backend:.1} MB{build}\n{verdict}",
            counts.to_text(),
            served.join(", ")
        )
    }
}
