//! Writes the request log to a file that is rotated by size, or to standard output.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_report::ProxyCounters;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::paths::{self, is_refusal};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::log::requests::Batch;

/// Time after which a write to the request log that has not finished is reported as hanging.
const HANGS_AFTER: Duration = Duration::from_secs(5);

const REFUSED: Kind = Kind::new("refused-log", Alerting::Never);

/// Writes batches until all workers have exited.
pub(crate) async fn run(mut batches: mpsc::Receiver<Batch>, counters: Arc<ProxyCounters>) {
    let mut writer = Writer::default();
    while let Some(batch) = batches.recv().await {
        let lines = batch.lines;
        if !writer.write(batch).await {
            counters.request_log_lost.add(lines);
        }
    }
}

#[derive(Default)]
struct Writer {
    file: Option<LogFile>,
    /// Whether the previous write failed or hung. Only changes of this state are logged.
    has_failed: bool,
}

impl Writer {
    /// Writes a batch of lines to the request log, and returns whether that succeeded. Logs only the first of a series
    /// of failures, and the recovery.
    async fn write(&mut self, Batch { config, text, .. }: Batch) -> bool {
        let name = |path: &PathBuf| path.to_string_lossy().into_owned();
        let destination = config.file.as_ref().map_or_else(|| "standard output".to_owned(), name);

        let mut file = self.file.take();
        // Write on a blocking thread, because the disk or the reader of standard output may hang.
        let mut writing = tokio::task::spawn_blocking(move || {
            let outcome = match &config.file {
                Some(path) => write_to_file(&mut file, path, config.size_max / 2, &text),
                None => write_to_stdout(&text),
            };
            outcome.map(|()| file)
        });

        let outcome = match timeout(HANGS_AFTER, &mut writing).await {
            Ok(outcome) => outcome,
            Err(_) => {
                warn!("the request log hangs while writing to {destination}: further lines are dropped");
                self.has_failed = true;
                writing.await
            }
        };

        let failure = match outcome {
            Ok(Ok(file)) => {
                self.file = file;
                None
            }
            Ok(Err(error)) => Some(error.to_string()),
            Err(error) => Some(error.to_string()),
        };
        match &failure {
            Some(error) if !self.has_failed => warn!("cannot write the request log to {destination}: {error}"),
            None if self.has_failed => info!("the request log is written to {destination} again"),
            _ => {}
        }

        self.has_failed = failure.is_some();
        failure.is_none()
    }
}

fn write_to_stdout(text: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text)?;
    out.flush()
}

/// An open log file.
struct LogFile {
    file: File,
    /// The device and the inode.
    id: (u64, u64),
}

/// Appends `text` to the file at `path`. If the file would grow beyond `size_max` bytes, it is first renamed to
/// `PATH.1`, which replaces the previous file of that name.
fn write_to_file(open: &mut Option<LogFile>, path: &Path, size_max: u64, text: &[u8]) -> io::Result<()> {
    // Reopen the path if another program has moved or deleted the file.
    let is_current = |open: &LogFile| path.metadata().is_ok_and(|found| (found.dev(), found.ino()) == open.id);
    let mut current = match open.take().filter(is_current) {
        Some(current) => current,
        None => LogFile::new(path)?,
    };

    if current.file.metadata()?.len() + text.len() as u64 > size_max {
        fs::rename(path, path.with_added_extension("1"))?;
        current = LogFile::new(path)?;
    }

    let file = &mut open.insert(current).file;
    file.write_all(text)
}

impl LogFile {
    fn new(path: &Path) -> io::Result<Self> {
        // The log contains client addresses, so it must not be world-readable.
        let file = paths::append(path, 0o640).inspect_err(|error| {
            if is_refusal(error) {
                REFUSED
                    .note("file", || Problem::new("file", Failure::of(error).context("cannot write the request log")));
            }
        })?;

        let metadata = file.metadata()?;
        Ok(Self { id: (metadata.dev(), metadata.ino()), file })
    }
}
