//! Reports each state file that could not be read. scrimp keeps a copy of such a file, and the problem lasts until the
//! user deletes it.

use std::path::PathBuf;
use std::time::Duration;

use scrimp_model::version::NEWER;
use scrimp_report::problem::{Alerting, Kind, Problem};
use scrimp_sys::state_file::StateDirectory;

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
    let file = file.display();
    let copy = copy.display();
    Problem::new(&copy, format!("{file} was unreadable: it is damaged, or {NEWER}"))
        .with_remedy(format!("see guides/upgrade.md, and then delete {copy}, which has its bytes"))
}
