//! Tells the balancers why this machine takes no release. A deploy that names it then need not wait for it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use scrimp_model::backoff::Backoff;
use scrimp_model::name::NodeName;
use scrimp_release::wire::Hello;
use scrimp_sys::watch::Watched as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::link::{self, Link, Node};

/// Maximum number of balancers that are told.
const BALANCERS_MAX: usize = 64;

/// The delays between two connections to a balancer.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// Keeps a connection to each running balancer, until this future is dropped.
pub(crate) async fn run(sockets: fn() -> Vec<PathBuf>, reason: Hello) {
    let (sender, link) = watch::channel(None);
    tokio::join!(link::follow(sockets, sender), tell_all(link, reason));
}

async fn tell_all(mut link: Link, reason: Hello) {
    loop {
        let mut tasks = JoinSet::new();
        if let Some(node) = link.get_and_update() {
            for balancer in node.membership.balancers.keys().take(BALANCERS_MAX) {
                tasks.spawn(tell(Arc::clone(&node), balancer.clone(), reason.clone()));
            }
        }
        if link.changed().await.is_err() {
            return;
        }
    }
}

async fn tell(node: Arc<Node>, balancer: NodeName, reason: Hello) {
    let mut retries = 0;
    loop {
        let began = Instant::now();
        let _ = hold(&node, &balancer, &reason).await;
        retries = if began.elapsed() > RETRY.max { 0 } else { u32::saturating_add(retries, 1) };
        sleep(RETRY.delay(retries)).await;
    }
}

/// Opens a connection, and waits for its end.
async fn hold(node: &Node, balancer: &NodeName, reason: &Hello) -> io::Result<u64> {
    let mut stream = node.open(balancer, reason).await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
}
