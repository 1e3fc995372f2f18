//! Notices when the files of certificates change, so that a renewal by certbot or another tool needs no reload.
//!
//! It looks only at the metadata of the files, since in generate mode nginx alone may have the permission to read them.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use scrimp_config::Config;
use scrimp_report::problem::{Alerting, Kind, Problem};

/// Time between two looks at the files. A change counts when two looks find the same: a tool writes chain and key one
/// after the other.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time after which refused files are tried again without a change. A new certificate may not have been valid yet.
const RETRY: Duration = Duration::from_secs(60);

/// The files of a certificate have changed, but cannot be used. An alert comes when the old one is about to expire.
const CERTIFICATE_CHANGE: Kind = Kind::new("certificate-change", Alerting::Never);

/// The inode, size and `ctime` of a file behind all links. `ctime` also changes with the permissions.
type Stamp = (u64, u64, i64, i64);

/// The files with their stamps. `None` stands for a file that cannot be found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Stamps(Vec<(PathBuf, Option<Stamp>)>);

impl Stamps {
    /// Looks at the files of `[[lb.certificate]]` and `lb.backend-tls.ca`. Call it before they are loaded.
    pub(super) async fn of(config: &Config) -> Self {
        let certificates = config.lb.certificates.iter().flat_map(|one| [&one.chain, &one.key]);
        Self::read(certificates.chain(&config.lb.proxy.backend_tls.ca).cloned().collect()).await
    }

    async fn read(files: Vec<PathBuf>) -> Self {
        if files.is_empty() {
            return Self::default();
        }
        let stamp = |file: PathBuf| {
            let found = file.metadata().ok();
            (file, found.map(|found| (found.ino(), found.size(), found.ctime(), found.ctime_nsec())))
        };
        // In a thread of its own, because a network file system can block for long.
        tokio::task::spawn_blocking(move || Self(files.into_iter().map(stamp).collect())).await.unwrap_or_default()
    }
}

/// The state of the files at the last attempt to load them.
pub(super) struct Renewals {
    tried: Stamps,
    /// Set if that attempt has failed.
    retry_at: Option<Instant>,
}

impl Renewals {
    pub(super) fn new(loaded: Stamps) -> Self {
        Self { tried: loaded, retry_at: None }
    }

    /// Waits until the files must be loaded again. It may be cancelled.
    pub(super) async fn next_change(&self) -> Stamps {
        if self.tried.0.is_empty() {
            return std::future::pending().await;
        }
        let mut last = self.tried.clone();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let stamps = Stamps::read(self.tried.0.iter().map(|(file, _)| file.clone()).collect()).await;
            if stamps == last && (stamps != self.tried || self.retry_at.is_some_and(|at| at <= Instant::now())) {
                return stamps;
            }
            last = stamps;
        }
    }

    /// Records an attempt to load the files. An error is a problem until an attempt succeeds.
    pub(super) fn record(&mut self, stamps: Stamps, error: Option<&str>) {
        (self.tried, self.retry_at) = (stamps, error.map(|_| Instant::now() + RETRY));
        CERTIFICATE_CHANGE.set(error.map(|error| {
            let text =
                format!("certificate files have changed, but the old ones stay in use: {}", error.replace('\n', "; "));
            Problem::new("lb.certificate", text).logged_again_with_text()
        }));
    }
}
