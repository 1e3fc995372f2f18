//! Reports each state file that could not be read completely. scrimp keeps a copy of such a file, and the problem lasts
//! until the user deletes it.

use std::path::PathBuf;
use std::time::Duration;

use scrimp_model::version::NEWER;
use scrimp_model::wire;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::paths;
use scrimp_sys::state_file::{BYTES_MAX, StateDirectory};

const UNREADABLE: Kind = Kind::new("unreadable-file", Alerting::Local("state files"));
const INTERVAL: Duration = Duration::from_secs(5);

/// Updates the problems about unreadable state files every 5 s. Never returns.
pub(crate) async fn report(state: StateDirectory) {
    loop {
        UNREADABLE.set(state.unreadable_files().into_iter().map(problem));
        tokio::time::sleep(INTERVAL).await;
    }
}

fn problem((file, copy): (PathBuf, PathBuf)) -> Problem {
    let version = paths::read(&copy, BYTES_MAX).ok().and_then(|bytes| wire::stored_version(&bytes));
    let format = version.map_or_default(|version| format!(" (the file has format {version})"));

    let file = file.display();
    let copy = copy.display();
    Problem::new(&copy, format!("{file} was unreadable: all or a part of it is damaged, or {NEWER}{format}"))
        .with_fix(format!("see guides/upgrade.md, and then delete {copy}, which has its bytes"))
}
