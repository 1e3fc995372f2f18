//! Handles `scrimp open`, which ends a protected route whose application is gone.

use std::sync::Arc;
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::closed_id::ClosedId;
use scrimp_pools::pool::Pools;
use scrimp_report::requests::OpenRequest;
use scrimp_sys::watch::Watched as _;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tracing::info;

use crate::Node;

/// Capacity of the queue of `scrimp open` requests.
const REQUESTS_MAX: usize = 4;

/// Timeout for the pools to apply a request.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts to handle the requests of `scrimp open`, and returns the channel for them. `opened` is an input of `pools`.
pub(super) fn serve(
    node: &mut Node,
    mut pools: watch::Receiver<Arc<Pools>>,
    opened: watch::Sender<Option<ClosedId>>,
) -> mpsc::Sender<OpenRequest> {
    let (sender, mut requests) = mpsc::channel(REQUESTS_MAX);
    node.spawn_until_closed(async move {
        while let Some(OpenRequest { id, reply }) = requests.recv().await {
            let _ = reply.send(open(id, &mut pools, &opened).await);
        }
    });
    sender
}

/// Opens the routes that have `id`, and waits until the pools lack them. Returns the message for the user.
async fn open(
    id: ClosedId,
    pools: &mut watch::Receiver<Arc<Pools>>,
    opened: &watch::Sender<Option<ClosedId>>,
) -> Result<String, Failure> {
    let routes = pools.get().closed_routes(id);
    if routes.is_empty() {
        return Err(format!("no closed route has the ID {id}: `scrimp status` shows the IDs").into());
    }

    opened.send_replace(Some(id));
    let applied = pools.wait_for(|pools| pools.closed_routes(id).is_empty());
    let is_applied = matches!(timeout(APPLY_TIMEOUT, applied).await, Ok(Ok(_)));
    opened.send_replace(None);
    if !is_applied {
        return Err("the routes are still closed after 10 s: run this command again".into());
    }

    let message = format!("opened {}: other applications now get these requests", routes.join(", "));
    info!("{message}");
    Ok(message)
}
