//! A fixed host and port from the configuration as a seed store. It stores no objects. Each read resolves the name.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use scrimp_model::Failure;
use scrimp_model::name::{Host, Port};
use tokio::time::timeout;

use super::{ADDRESSES_MAX, Blocking, Listing, SeedError, SeedErrorKind};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A fixed host and port. Unlike the other stores it is read-only.
#[derive(Debug)]
pub(super) struct FixedStore {
    host: Host,
    port: Port,
    resolver: Blocking,
}

impl FixedStore {
    pub(super) fn new(host: Host, port: Port) -> Self {
        Self { host, port, resolver: Blocking::default() }
    }

    pub(super) async fn list(&self) -> Result<Listing, SeedError> {
        let port = self.port.get();
        let fixed = match &self.host {
            Host::Ip(ip) => vec![SocketAddr::new(*ip, port)],
            Host::Name(name) => self.resolve(name.as_str().to_owned(), port).await?,
        };
        Ok(Listing { fixed, ..Listing::default() })
    }

    async fn resolve(&self, name: String, port: u16) -> Result<Vec<SocketAddr>, SeedError> {
        let host = name.clone();
        let lookup = self.resolver.run(move || {
            (host.as_str(), port).to_socket_addrs().map(|found| found.take(ADDRESSES_MAX).collect::<Vec<_>>())
        });

        let unreachable = |problem: &str| {
            SeedError::new(
                SeedErrorKind::Unreachable,
                Failure::new(
                    format!("cannot resolve the host name {name}: {problem}"),
                    "check the spelling and the DNS",
                ),
            )
        };

        match timeout(RESOLVE_TIMEOUT, lookup).await {
            Ok(Ok(mut addresses)) => {
                addresses.dedup();
                Ok(addresses)
            }
            Ok(Err(error)) => Err(unreachable(&error.to_string())),
            Err(_) => Err(unreachable("no answer from the DNS within 5 s")),
        }
    }
}
