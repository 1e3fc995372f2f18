//! The errors of the temporary files that buffer large bodies, and how the status reports them to the operator.

use std::io;
use std::path::Path;
use std::time::Duration;

use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const TEMPORARY_FILES: Kind = Kind::new("temporary-files", Alerting::Local("temporary files"));

/// How long the status keeps reporting a problem with temporary files after the last failure.
const PROBLEM_TIME: Duration = Duration::from_secs(60);

/// Minimum time between two updates of the status message about failing temporary files.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Why a temporary file cannot take more bytes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    /// This one body exceeds the limit on the total size of all temporary files.
    #[error("the body is larger than lb.temporary-files.max-size")]
    TooLarge,
    /// The temporary files have reached their maximum total size, and no file of a client with another IP address can
    /// be evicted to make room.
    #[error("the temporary files have reached lb.temporary-files.max-size")]
    Full,
    /// Like [`Self::Full`], but the limit is the file system's.
    #[error("the file system has too little free space")]
    DiskFull,
    /// No file descriptor is left, and no temporary file of a client with another IP address can be evicted to free
    /// one.
    #[error("no file descriptor is left for a temporary file")]
    NoDescriptor,
    /// The file was evicted to make room for a request from another address.
    #[error("the space for temporary files ran out, and this client used the most")]
    Evicted,
    #[error("cannot write a temporary file: {0}")]
    Io(#[from] io::Error),
}

impl FileError {
    /// Describes the failure for the operator. `directory` is where the temporary files are created.
    pub(super) fn problem(&self, directory: &Path) -> Problem {
        let fix = match self {
            Self::TooLarge | Self::Full | Self::Evicted => {
                "if such uploads are wanted, raise lb.temporary-files.max-size, or give the application buffer-requests = false"
            }
            Self::DiskFull => "free some space, or set lb.temporary-files.directory to a directory on a larger disk",
            Self::NoDescriptor => scrimp_sys::descriptors::RAISE_LIMIT,
            Self::Io(_) => "set lb.temporary-files.directory to a directory on a disk that scrimp may write to",
        };

        let directory = directory.display();
        Problem::new(&directory, format!("a body could not be buffered in {directory}: {self}")).with_fix(fix)
    }
}

/// Shows the latest of `failures` as a problem in the node's status, and clears it after [`PROBLEM_TIME`] without a new
/// failure.
pub(super) async fn report(mut failures: watch::Receiver<Option<Problem>>) {
    while failures.changed().await.is_ok() {
        loop {
            TEMPORARY_FILES.set(failures.get_and_update());
            sleep(UPDATE_INTERVAL).await;

            let has_failed_again = matches!(timeout(PROBLEM_TIME, failures.changed()).await, Ok(Ok(())));
            if !has_failed_again {
                break;
            }
        }

        TEMPORARY_FILES.clear();
    }
}
