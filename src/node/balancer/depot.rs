//! Starts the depot, which keeps and rolls out releases.

use std::sync::Arc;

use scrimp_report::UseReport;
use scrimp_report::releases::DepotHandle;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::{Node, until_closed};

/// Starts the depot on a `thread` of its own, so that a transfer delays neither visitors nor the pools.
pub(super) fn start(node: &mut Node, thread: &Handle, uses: watch::Receiver<Arc<Vec<UseReport>>>) -> DepotHandle {
    let (handle, task) = scrimp_depot::start(scrimp_depot::Inputs {
        gossip: Arc::clone(&node.gossip),
        locations: node.locations(),
        deployers_file: scrimp_depot::DEPLOYERS_FILE.into(),
        uses,
    });
    node.parts.spawn_on(thread, "depot", until_closed(node.closed.clone(), task));
    handle
}
