//! Watches the certificates that the user provides in files. Reports when they expire soon or cannot be read, and
//! notices when they change, so that a renewal by certbot or another tool needs no reload.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use scrimp_model::Failure;
use scrimp_model::certificate;
use scrimp_model::certificate::{BackendTls, Certificate, Chain};
use scrimp_report::CertificateReport;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::pem_file::read_chain;
use scrimp_sys::watch::SendIfNew as _;
use tokio::sync::watch;

/// Interval at which the certificate files are polled. They are reloaded only once two polls in a row find them in the
/// same state, because a renewal tool writes the chain and the key one after the other.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which rejected files are loaded again even if they are unchanged. A new certificate may not have been
/// valid yet at the first attempt.
const RETRY: Duration = Duration::from_secs(60);

/// A certificate expires soon or has expired, or its file cannot be read.
const CERTIFICATE_FILE: Kind = Kind::new("certificate-file", Alerting::Shared("certificate"));

/// The files of a certificate have changed, but cannot be used. This causes no alert: [`CERTIFICATE_FILE`] alerts when
/// the old certificate is about to expire.
const CERTIFICATE_CHANGE: Kind = Kind::new("certificate-change", Alerting::Never);

/// The inode, size and `ctime` (seconds and nanoseconds) of a file, after following symlinks. `ctime` also changes with
/// the permissions.
type Stamp = (u64, u64, i64, i64);

/// The files of `[[lb.certificate]]` and `lb.backend-tls.ca` at one moment.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// The inode, size and `ctime` of each file, or `None` if it is missing. They are compared instead of the content
    /// to detect changes, because in generate mode only nginx may have permission to read the files.
    stamps: Vec<(PathBuf, Option<Stamp>)>,
    /// The content of each chain's file, or why it cannot be read.
    chains: Vec<(PathBuf, Result<Chain, String>)>,
}

impl Snapshot {
    /// Takes a snapshot of the certificate, key and CA files. Call it before the built-in proxy or the configuration
    /// generator loads them, so that no change is missed.
    pub async fn take(certificates: &[Certificate], backend_tls: &BackendTls) -> Self {
        let files =
            certificates.iter().flat_map(|certificate| [&certificate.chain, &certificate.key]).chain(&backend_tls.ca);
        let chains = certificates.iter().map(|certificate| certificate.chain.clone());
        Self::read(files.cloned().collect(), chains.collect()).await
    }

    /// Takes a new snapshot of the files in this one.
    async fn take_again(&self) -> Self {
        let files = self.stamps.iter().map(|(file, _)| file.clone());
        Self::read(files.collect(), self.chains.iter().map(|(file, _)| file.clone()).collect()).await
    }

    async fn read(files: Vec<PathBuf>, chains: Vec<PathBuf>) -> Self {
        if files.is_empty() {
            return Self::default();
        }

        let stamp = |file: PathBuf| {
            let found = file.metadata().ok();
            (file, found.map(|found| (found.ino(), found.size(), found.ctime(), found.ctime_nsec())))
        };

        let read = move || Self {
            stamps: files.into_iter().map(stamp).collect(),
            chains: chains
                .into_iter()
                .map(|file| (file.clone(), read_chain(&file).map_err(|error| error.to_string())))
                .collect(),
        };

        // Read on a blocking thread, because a network file system can block for a long time.
        tokio::task::spawn_blocking(read).await.unwrap_or_default()
    }
}

/// Polls the certificate files, and publishes a report for each certificate.
#[derive(Debug)]
pub struct Watcher {
    /// The files whose content is in use.
    loaded: Snapshot,
    /// Newer files that could not be loaded, and when they are tried again.
    refused: Option<(Snapshot, Instant)>,
    /// Whether nginx or HAProxy serves the certificates.
    is_generating: bool,
    reports: watch::Sender<Arc<Vec<CertificateReport>>>,
}

impl Watcher {
    /// Creates a watcher for the files that were `loaded` at startup. `is_generating` says that nginx or HAProxy serves
    /// them.
    #[must_use]
    pub fn new(loaded: Snapshot, is_generating: bool) -> Self {
        let watcher = Self { loaded, refused: None, is_generating, reports: watch::Sender::default() };
        watcher.publish(&watcher.loaded);
        watcher
    }

    /// Returns a report for each certificate.
    #[must_use]
    pub fn reports(&self) -> watch::Receiver<Arc<Vec<CertificateReport>>> {
        self.reports.subscribe()
    }

    /// Polls the files and keeps the reports up to date. Returns a snapshot when the files must be loaded again. Cancel
    /// safe.
    pub async fn next_change(&self) -> Snapshot {
        if self.loaded.stamps.is_empty() {
            return std::future::pending().await;
        }

        let tried = self.refused.as_ref().map_or(&self.loaded, |(refused, _)| refused);
        let mut last = tried.stamps.clone();

        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let current = self.loaded.take_again().await;
            self.publish(&current);

            let is_stable = current.stamps == last;
            let has_changed = current.stamps != tried.stamps;
            let is_retry_due = self.refused.as_ref().is_some_and(|(_, retry_at)| *retry_at <= Instant::now());
            if is_stable && (has_changed || is_retry_due) {
                return current;
            }
            last = current.stamps;
        }
    }

    /// Records that the certificate files in this snapshot were loaded successfully.
    pub fn set_loaded(&mut self, files: Snapshot) {
        self.loaded = files;
        self.refused = None;

        CERTIFICATE_CHANGE.clear();
        self.publish(&self.loaded);
    }

    /// Records that the changed certificate files could not be loaded. The status shows a problem until a later attempt
    /// succeeds.
    pub fn set_refused(&mut self, files: Snapshot, error: &Failure) {
        self.refused = Some((files, Instant::now() + RETRY));

        let text = error.context("certificate files have changed, but the old ones stay in use");
        let problem = Problem::new("lb.certificate", text).with_fix("correct the files");
        CERTIFICATE_CHANGE.set([problem.logged_again_with_text()]);
    }

    /// Publishes a report for each certificate, and shows its problems in the status. The message about a certificate
    /// that expires soon changes daily, so it is logged daily.
    fn publish(&self, current: &Snapshot) {
        let now = SystemTime::now();
        let unknown = Chain::new();

        let pairs = self.loaded.chains.iter().zip(&current.chains);
        let reports = pairs.map(|((file, loaded), (_, on_disk))| {
            if self.is_generating {
                // Report the certificate chain that is on disk now, because nginx may load it at any time. Do not
                // report an unreadable file as an error: nginx reads it as root, while this process may lack the
                // permission.
                let on_disk = on_disk.as_ref().unwrap_or(&unknown);
                report(file, on_disk, Ok(on_disk), now)
            } else {
                report(file, loaded.as_ref().unwrap_or(&unknown), on_disk.as_ref(), now)
            }
        });
        let reports: Vec<CertificateReport> = reports.collect();

        CERTIFICATE_FILE
            .set(reports.iter().filter_map(CertificateReport::to_problem).map(Problem::logged_again_with_text));
        self.reports.send_if_new(Arc::new(reports));
    }
}

/// Describes one certificate. `loaded` is the chain in use, and `chain` the current content of its file.
fn report(file: &Path, loaded: &Chain, chain: Result<&Chain, &String>, now: SystemTime) -> CertificateReport {
    let validity = loaded.first().and_then(certificate::validity);
    let mut report = CertificateReport {
        file: file.display().to_string(),
        names: loaded.first().map_or_default(certificate::dns_names),
        expires: validity.map(|(_, until)| until.into()),
        ..CertificateReport::default()
    };

    let problem = validity.and_then(|validity| {
        let warning = || Some((certificate::expiry_warning(file, validity.1, now)?, certificate::RENEW));
        certificate::validity_error(file, validity, now).or_else(warning)
    });

    match (problem, chain) {
        (Some((text, _)), Ok(chain)) if chain != loaded => {
            report.set_problem(text, Some("run `scrimp reload` to use the new one in its file".to_owned()));
        }
        (Some((text, fix)), _) => report.set_problem(text, Some(fix.to_owned())),
        (None, Err(error)) => report.set_problem(error.clone(), None),
        (None, Ok(_)) => {}
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    /// Returns a chain that expires in `days` days and 12 hours.
    fn chain(days: u32) -> Chain {
        let mut wanted = rcgen::CertificateParams::new(["shop.example".to_owned()]).unwrap();
        wanted.not_before = (SystemTime::now() - DAY).into();
        wanted.not_after = (SystemTime::now() + DAY * days + DAY / 2).into();
        let key = rcgen::KeyPair::generate().unwrap();
        vec![wanted.self_signed(&key).unwrap().der().clone()]
    }

    #[test]
    fn certificate_is_a_problem_from_14_days_before_its_end() {
        let file = Path::new("/shop.pem");
        let error = "cannot read it".to_owned();
        let problem = |loaded: &Chain, chain: Result<&Chain, &String>, after: u32| {
            let report = report(file, loaded, chain, SystemTime::now() + DAY * after);
            Some(report.problem? + &report.fix.map_or_default(|fix| format!(": {fix}")))
        };
        let long = chain(60);
        let short = chain(13);

        assert_eq!(problem(&long, Ok(&long), 0), None);
        assert_eq!(problem(&long, Ok(&short), 0), None, "the new file may still be loaded");
        assert_eq!(problem(&long, Err(&error), 0), Some(error.clone()));

        let soon = "the certificate /shop.pem expires in 13 days: ".to_owned();
        assert_eq!(problem(&short, Ok(&short), 0), Some(soon.clone() + "renew it"));
        assert_eq!(problem(&short, Err(&error), 0), Some(soon.clone() + "renew it"));
        assert_eq!(problem(&short, Ok(&long), 0), Some(soon + "run `scrimp reload` to use the new one in its file"));
        assert!(problem(&short, Ok(&short), 14).is_some_and(|text| text.contains("/shop.pem expired on 20")));
        assert!(problem(&short, Ok(&short), 13).is_some_and(|text| text.contains("expires in 0 days")));
    }
}
