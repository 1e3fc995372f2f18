//! Reads a list of backends from Redis: the members of a set.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use redis::aio::{MultiplexedConnection, PubSub};
use redis::{AsyncConnectionConfig, RedisConnectionInfo, RedisError};
use scrimp_model::Failure;
use scrimp_sys::text::decode_lossy;
use tokio::io::{AsyncRead, ReadBuf, ReadHalf};
use tokio_util::task::AbortOnDropHandle;

use super::TOO_LONG;
use super::connection::{Connection, printable};
use super::provider::{BYTES_MAX, Listing, Provider, Work};
use crate::registry_client::RegistryClient;

/// Time between two reads. It is short, because Redis reports changes only if `notify-keyspace-events` is set, or if a
/// client publishes them.
const INTERVAL: Duration = Duration::from_secs(2);

/// Maximum size of a Redis reply: the largest allowed list of backends, plus 16 bytes of framing for each of its 1,024
/// lines.
const REPLY_BYTES_MAX: usize = BYTES_MAX + 16 * 1024;

pub(super) struct Redis {
    client: RegistryClient,
    /// The connection for reads. `None` before the first read and after a failure.
    reads: Option<Reads>,
    /// The pub/sub connection that receives a message after a change. `None` if subscribing has failed.
    changes: Option<(PubSub, Budget)>,
}

struct Reads {
    connection: MultiplexedConnection,
    budget: Budget,
    _driver: AbortOnDropHandle<()>,
}

impl Redis {
    pub(super) fn new(client: RegistryClient) -> Self {
        Self { client, reads: None, changes: None }
    }

    async fn read_text(&mut self) -> Result<String, Failure> {
        let mut reads = match self.reads.take() {
            Some(reads) => reads,
            None => {
                let reads = connect(&self.client).await?;
                // Subscribe before reading, so that no change in between is missed.
                self.changes = subscribe(&self.client).await.ok();
                reads
            }
        };

        reads.budget.refill();
        let members = redis::cmd("SMEMBERS").arg(&self.client.registry.key).query_async(&mut reads.connection).await;
        let members: Vec<Vec<u8>> = members.map_err(|error| reads.budget.explain(&error))?;

        self.reads = Some(reads);
        Ok(decode_lossy(&members.join(&b'\n')))
    }
}

impl Provider for Redis {
    fn read(&mut self) -> Work<'_, Listing> {
        Box::pin(async { self.read_text().await.map(Into::into) })
    }

    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(async {
            let Some((changes, budget)) = &mut self.changes else { return std::future::pending().await };
            if changes.on_message().next().await.is_none() {
                self.reads = None;
                self.changes = None;
                return Err("the server has closed the connection".into());
            }

            // Discard the other queued messages, because one read of the list covers them all. `unconstrained` keeps
            // tokio's cooperative scheduling from ending the loop early.
            while let Some(Some(_)) = tokio::task::unconstrained(changes.on_message().next()).now_or_never() {}
            budget.refill();
            Ok(())
        })
    }

    fn interval(&self) -> Duration {
        INTERVAL
    }
}

async fn connect(client: &RegistryClient) -> Result<Reads, Failure> {
    let (login, stream, budget) = open(client).await?;

    // Disable the library's timeout, because the caller already limits the time of each read.
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let connected = MultiplexedConnection::new_with_config(&login, stream, config).await;
    let (connection, driver) = connected.map_err(|error| budget.explain(&error))?;
    Ok(Reads { connection, budget, _driver: AbortOnDropHandle::new(tokio::spawn(driver)) })
}

/// Returns a connection that receives a message after each change that Redis or a client reports.
async fn subscribe(client: &RegistryClient) -> Result<(PubSub, Budget), Failure> {
    let (login, stream, budget) = open(client).await?;
    let mut changes = PubSub::new(&login, stream).await.map_err(|error| budget.explain(&error))?;

    let key = &client.registry.key;
    for channel in [key.clone(), format!("__keyspace@{}__:{key}", login.db())] {
        changes.subscribe(channel).await.map_err(|error| budget.explain(&error))?;
    }
    Ok((changes, budget))
}

/// Opens a connection to Redis. Returns the credentials to send on it, the connection, and the budget that limits how
/// many bytes it receives.
async fn open(client: &RegistryClient) -> Result<(RedisConnectionInfo, Connection, Budget), Failure> {
    let database = client.registry.database.unwrap_or(0);
    let mut login = RedisConnectionInfo::default().set_db(database.into()).set_skip_set_lib_name();
    if let Some(user) = &client.registry.user {
        login = login.set_username(user);
    }
    if let Some(password) = client.secret().await? {
        login = login.set_password(password);
    }

    let (reader, writer) = tokio::io::split(client.connect().await?);
    let budget = Budget(Arc::new(AtomicUsize::new(REPLY_BYTES_MAX)));
    let limited = Limited { reader, budget: budget.clone() };
    Ok((login, Box::new(tokio::io::join(limited, writer)), budget))
}

/// The number of bytes that a connection may still receive. The limit is needed because the `redis` crate buffers
/// replies and queues messages without one.
#[derive(Clone)]
struct Budget(Arc<AtomicUsize>);

impl Budget {
    fn refill(&self) {
        self.0.store(REPLY_BYTES_MAX, Ordering::Relaxed);
    }

    fn remaining(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Converts a Redis error to a message for the user. If this budget is spent, the real cause is that the list is
    /// too long.
    fn explain(&self, error: &RedisError) -> Failure {
        match error.kind() {
            _ if self.remaining() == 0 => TOO_LONG.into(),
            redis::ErrorKind::Parse => {
                Failure::new("the server does not speak the Redis protocol", "check the host and the port")
            }
            _ => printable(&error.to_string()).into(),
        }
    }
}

/// The receiving half of a Redis connection. Reads fail once it has received as many bytes as `budget` allows.
struct Limited {
    reader: ReadHalf<Connection>,
    budget: Budget,
}

impl AsyncRead for Limited {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.budget.remaining() == 0 {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, TOO_LONG)));
        }

        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(cx, buffer))?;
        let received = buffer.filled().len() - before;
        self.budget.0.fetch_sub(received.min(self.budget.remaining()), Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}
