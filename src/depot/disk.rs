//! The files with the records and the lists of deployers. Only one process at a time uses them.
//!
//! `SITE.record` has a [`Sealed`] as JSON, and `deployers.chain` a [`StoredChain`].

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::name::SiteName;
use scrimp_release::rollout::Sealed;
use scrimp_release::signed::{Chain, StoredChain};
use scrimp_release::wire::Holdings;
use scrimp_sys::state_file::write_atomic;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::warn;

use crate::blocking;
use crate::parcels::{FILE_MODE, create_directory};

/// The name of the file with the lists of deployers.
const CHAIN_FILE: &str = "deployers.chain";

/// The extension of a record's file.
const RECORD: &str = "record";

/// Time between two attempts to get the directory from the previous process.
const LOCK_INTERVAL: Duration = Duration::from_millis(20);

/// The content of the files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Saved {
    pub(crate) chain: Option<Arc<Chain>>,
    pub(crate) records: BTreeMap<SiteName, Sealed>,
}

impl Saved {
    pub(crate) fn holdings(&self) -> Holdings {
        Holdings { chain: self.chain.as_deref().map(Chain::stored), records: self.records.values().cloned().collect() }
    }
}

/// The directory of a depot.
#[derive(Debug)]
pub(crate) struct Disk {
    directory: PathBuf,
    /// The locked directory, once it exists.
    lock: Option<File>,
}

impl Disk {
    /// Waits until no other process has the directory, and reads it. A damaged file is left out, because the other
    /// balancers and the machines have copies.
    pub(crate) async fn open(directory: PathBuf) -> (Self, Saved) {
        let mut disk = Self { directory, lock: None };
        while disk.lock().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            tokio::time::sleep(LOCK_INTERVAL).await;
        }

        blocking(move || {
            let saved = disk.load();
            (disk, saved)
        })
        .await
    }

    fn lock(&mut self) -> io::Result<()> {
        if self.lock.is_none() {
            let directory = File::open(&self.directory)?;
            // Some file systems have no locks.
            if let Err(error @ TryLockError::WouldBlock) = directory.try_lock() {
                return Err(error.into());
            }
            self.lock = Some(directory);
        }
        Ok(())
    }

    fn load(&self) -> Saved {
        let paths = fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let records = paths.filter(|path| path.extension().is_some_and(|extension| extension == RECORD));
        let records = records.filter_map(|path| read::<Sealed>(&path));

        let chain = read::<StoredChain>(&self.directory.join(CHAIN_FILE)).and_then(|chain| {
            chain.verify_without_anchor().inspect_err(|error| warn!("cannot use the saved deployers: {error}")).ok()
        });
        let records = records.map(|sealed| (sealed.record().site.clone(), sealed)).collect();
        Saved { chain: chain.map(Arc::new), records }
    }

    /// Writes the parts of `new` that differ from `saved`, and waits for the disk. `saved` follows each written file.
    pub(crate) fn save(&mut self, saved: &mut Saved, new: &Saved) -> Result<(), Failure> {
        if let Some(chain) = new.chain.as_ref().filter(|_| new.chain != saved.chain) {
            self.write(CHAIN_FILE, &chain.stored())?;
        }
        saved.chain.clone_from(&new.chain);

        for (site, sealed) in &new.records {
            if saved.records.get(site) != Some(sealed) {
                self.write(&format!("{site}.{RECORD}"), sealed)?;
                saved.records.insert(site.clone(), sealed.clone());
            }
        }
        Ok(())
    }

    fn write(&mut self, name: &str, content: &impl Serialize) -> Result<(), Failure> {
        let written = create_directory(&self.directory)
            .and_then(|()| self.lock())
            .and_then(|()| write_atomic(&self.directory.join(name), &serde_json::to_vec(content)?, FILE_MODE));
        written.map_err(|error| write_failure(&self.directory, &error))
    }
}

/// Explains why a file cannot be written in `directory`.
pub(crate) fn write_failure(directory: &Path, error: &io::Error) -> Failure {
    let fix = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free space on that disk",
        _ => "check that disk, and that the balancer's user can write there",
    };
    Failure::new(format!("cannot store releases in {}: {error}", directory.display()), fix)
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    match fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(content) => Some(content),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => None,
        Err(error) => {
            warn!("cannot read {}: {error}", path.display());
            None
        }
    }
}
