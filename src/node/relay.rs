//! Connects this machine's applier with the balancers, as [`scrimp_release::relay`] describes. The node reads none of
//! the bytes: it only proves its credential.

use std::sync::Arc;

use scrimp_admin::RelayRequest;
use scrimp_gossip::Gossip;
use scrimp_model::Failure;
use scrimp_model::member::{Role, Roster};
use scrimp_release::relay::Membership;
use scrimp_release::selector::Identity;
use scrimp_release::wire;
use scrimp_sys::watch::Watched as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Maximum number of connections. An applier has one for each balancer, and one for each transfer.
const CONNECTIONS_MAX: usize = 256;

/// The size of the buffer for each direction of a connection, which is that of a TLS record.
const BUFFER_BYTES: usize = 16 * 1024;

/// Serves the requests. Dropping the future closes all connections, so the applier moves to the process of an upgrade.
pub(crate) async fn run(gossip: Arc<Gossip>, mut requests: mpsc::Receiver<RelayRequest>) {
    let mut credentials = gossip.credentials.subscribe();
    let mut pass = Arc::clone(&credentials.get_and_update().pass);
    let mut connections = JoinSet::new();

    loop {
        tokio::select! {
            Ok(()) = credentials.changed() => {
                let old = std::mem::replace(&mut pass, Arc::clone(&credentials.get_and_update().pass));
                if old != pass {
                    connections.abort_all();
                }
            }
            Some(_) = connections.join_next() => {}
            request = requests.recv() => match request {
                Some(request) if connections.len() < CONNECTIONS_MAX => {
                    connections.spawn(serve(Arc::clone(&gossip), request));
                }
                Some(request) => drop(request.reply.send(Err("the node relays too many connections".into()))),
                None => return,
            },
        }
    }
}

async fn serve(gossip: Arc<Gossip>, RelayRequest { balancer, reply, client }: RelayRequest) {
    let Some(balancer) = balancer else {
        let _ = reply.send(Ok(()));
        if let Some(client) = client.stream().await {
            send_membership(&gossip, client).await;
        }
        return;
    };

    match gossip.open_releases(&balancer).await {
        Ok(mut depot) => {
            let _ = reply.send(Ok(()));
            if let Some(mut client) = client.stream().await {
                let _ = copy_bidirectional_with_sizes(&mut client, &mut depot, BUFFER_BYTES, BUFFER_BYTES).await;
            }
        }
        Err(error) => drop(reply.send(Err(Failure::of(&error)))),
    }
}

/// Sends the membership now and at each change, until the applier closes the connection.
async fn send_membership(gossip: &Gossip, mut client: impl AsyncRead + AsyncWrite + Unpin) -> Option<()> {
    let identity = Identity::of(&gossip.credentials.get().pass);
    let mut roster = gossip.roster.clone();
    let mut sent = None;

    loop {
        let new = membership(identity.clone(), &roster.get_and_update());
        if sent.as_ref() != Some(&new) {
            client.write_all(&wire::encode(&new, wire::BYTES_MAX).ok()?).await.ok()?;
            sent = Some(new);
        }

        tokio::select! {
            changed = roster.changed() => changed.ok()?,
            _ = client.read_u8() => return None,
        }
    }
}

fn membership(identity: Identity, roster: &Roster) -> Membership {
    let running = roster.last_runs().filter(|member| member.role == Some(Role::Balancer) && member.is_running());
    // An earlier version would count each attempt as a refused connection.
    let depots = running.filter(|member| !scrimp_depot::is_too_old(member));
    Membership { identity, balancers: depots.filter_map(|member| Some((member.name.clone()?, member.id.0))).collect() }
}
