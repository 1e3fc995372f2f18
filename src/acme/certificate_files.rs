//! Watches the certificates that the user provides in files: whether they expire soon, and whether their files can still be read.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use scrimp_model::certificate;
use scrimp_model::certificate::{Certificate, Chain};
use scrimp_proxy::tls;
use scrimp_report::CertificateReport;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How often the files are read.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A certificate expires soon or has expired, or its file cannot be read.
const CERTIFICATE_FILE: Kind = Kind::new("certificate-file", Alerting::Shared("certificate"));

/// Reports the state of the `configured` certificates until `closed`. `configured` must change whenever the balancer has
/// loaded its certificates, even if it has the same files. `is_generating` says that nginx or HAProxy serves them.
///
/// Each new problem is logged. The text of a certificate that expires soon changes once a day, so it is logged daily.
pub async fn watch(
    mut configured: watch::Receiver<Vec<Certificate>>,
    is_generating: bool,
    reports: watch::Sender<Arc<Vec<CertificateReport>>>,
    closed: CancellationToken,
) {
    let (mut loaded, mut is_new): (Vec<Chain>, bool) = (Vec::new(), true);
    loop {
        let files: Vec<PathBuf> = configured.get_and_update().iter().map(|files| files.chain.clone()).collect();
        // A thread of its own, because a network file system can block for long.
        let read = move || files.into_iter().map(|file| (tls::read_chain(&file), file)).collect::<Vec<_>>();
        let Ok(read) = tokio::task::spawn_blocking(read).await else { return };
        // nginx loads files when it likes, so the present content counts.
        if is_new || is_generating {
            loaded = read.iter().map(|(chain, _)| chain.clone().unwrap_or_default()).collect();
        }
        let now = SystemTime::now();
        let next = loaded.iter().zip(&read).map(|(loaded, (chain, file))| match chain {
            // nginx reads the files as root. This process may lack the permission.
            Err(_) if is_generating => report(file, loaded, Ok(loaded), now),
            chain => report(file, loaded, chain.as_ref(), now),
        });
        let next: Vec<CertificateReport> = next.collect();
        CERTIFICATE_FILE.set(
            next.iter().filter_map(|report| {
                Some(Problem::new(&report.file, report.problem.as_ref()?).logged_again_with_text())
            }),
        );
        reports.send_replace(Arc::new(next));
        tokio::select! {
            changed = configured.changed() => match changed {
                Ok(()) => is_new = true,
                Err(_) => return,
            },
            () = tokio::time::sleep(CHECK_INTERVAL) => is_new = false,
            () = closed.cancelled() => return,
        }
    }
}

/// Describes one certificate. `loaded` is the chain in use, and `chain` the current content of its file.
fn report(file: &Path, loaded: &Chain, chain: Result<&Chain, &String>, now: SystemTime) -> CertificateReport {
    let validity = loaded.first().and_then(certificate::validity);
    let remedy = match chain {
        Ok(chain) if chain != loaded => "its file has another one, which is not in use yet",
        _ => certificate::RENEW,
    };
    let problem = validity.and_then(|validity| {
        certificate::validity_error(file, validity, now, remedy)
            .or_else(|| certificate::expiry_warning(file, validity.1, now, remedy))
    });
    CertificateReport {
        file: file.display().to_string(),
        names: loaded.first().map(certificate::dns_names).unwrap_or_default(),
        expires: validity.map(|(_, until)| until.into()),
        problem: problem.or_else(|| chain.err().cloned()),
        ..CertificateReport::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    /// Returns a chain that expires in this many days and a half.
    fn chain(days: u32) -> Chain {
        let mut wanted = rcgen::CertificateParams::new(["shop.example".to_owned()]).unwrap();
        wanted.not_before = (SystemTime::now() - DAY).into();
        wanted.not_after = (SystemTime::now() + DAY * days + DAY / 2).into();
        let key = rcgen::KeyPair::generate().unwrap();
        vec![wanted.self_signed(&key).unwrap().der().clone()]
    }

    #[test]
    fn certificate_is_a_problem_from_14_days_before_its_end() {
        let (file, error) = (Path::new("/shop.pem"), "cannot read it".to_owned());
        let problem = |loaded: &Chain, chain: Result<&Chain, &String>, after: u32| {
            report(file, loaded, chain, SystemTime::now() + DAY * after).problem
        };
        let (long, short) = (chain(60), chain(13));
        assert_eq!(problem(&long, Ok(&long), 0), None);
        assert_eq!(problem(&long, Ok(&short), 0), None, "the new file may still be loaded");
        assert_eq!(problem(&long, Err(&error), 0), Some(error.clone()));
        let soon = "the certificate /shop.pem expires in 13 days: ".to_owned();
        assert_eq!(problem(&short, Ok(&short), 0), Some(soon.clone() + "renew it"));
        assert_eq!(problem(&short, Err(&error), 0), Some(soon.clone() + "renew it"));
        assert_eq!(problem(&short, Ok(&long), 0), Some(soon + "its file has another one, which is not in use yet"));
        assert!(problem(&short, Ok(&short), 14).is_some_and(|text| text.contains("/shop.pem expired on 20")));
        assert!(problem(&short, Ok(&short), 13).is_some_and(|text| text.contains("expires in 0 days")));
    }
}
