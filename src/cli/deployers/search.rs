//! Asks the balancers and the seed stores for the lists of deployers. Nothing that they send is verified here.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use scrimp_admin::view::MemberView;
use scrimp_config::Config;
use scrimp_model::key::ClusterKey;
use scrimp_model::member::{MemberState, Role};
use scrimp_model::pass::Credentials;
use scrimp_release::signed::StoredChain;
use scrimp_release::wire::{self, Hello, Reply};
use scrimp_seed::{SeedStore, SeedUrl, read_all};
use scrimp_trust::Trust;
use scrimp_tunnel::ReleaseStream;
use scrimp_tunnel::tls::{self, Purpose};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::setup;

/// Timeout for connecting. It is long enough for a lost packet to be retransmitted.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for the whole exchange with one balancer.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of addresses that are asked.
const ADDRESSES_MAX: usize = 32;

/// What a balancer has replied: its chain, or `None` if it has none.
type Response = (SocketAddr, io::Result<Option<StoredChain>>);

/// The result of a search.
#[derive(Debug, Default)]
pub(super) struct Search {
    /// The chains that were found.
    pub(super) chains: Vec<StoredChain>,
    /// A sentence for each place that may have a chain, but could not be asked.
    pub(super) doubts: Vec<String>,
    /// Whether a store was read, or a balancer has replied.
    has_response: bool,
}

impl Search {
    /// Reads the seed stores.
    pub(super) async fn in_stores(config: &Config, keys: &[ClusterKey]) -> Self {
        let mut search = Self::default();
        let cluster = &config.cluster.name;
        for url in seed_urls(config) {
            let store = SeedStore::open(&url, cluster);
            if !store.keeps_objects() {
                continue;
            }

            match scrimp_depot::stores::read(&store, keys, cluster).await {
                Ok(contents) => {
                    if contents.has_unreadable || (contents.copies.is_empty() && !contents.foreign_keys.is_empty()) {
                        search.doubts.push(format!(
                            "{url} has releases that need another cluster key or a newer scrimp. To begin without them, \
                             delete clusters/{cluster}/releases/ there"
                        ));
                    }
                    search.chains.extend(contents.copies.into_iter().filter_map(|copy| copy.chain));
                    search.has_response = true;
                }
                Err(failure) => search
                    .doubts
                    .push(format!("{url}: {failure}. This command reads the store with the credentials of this shell")),
            }
        }
        search
    }

    /// Asks the balancers that the nodes of this machine know, and those in the seeds. With a cluster key, also reads the
    /// stores.
    pub(super) async fn everywhere(config: &Config, credentials: &Credentials) -> Self {
        let keys = &credentials.cluster_keys;
        let mut search = if keys.is_empty() { Self::default() } else { Self::in_stores(config, keys).await };

        let members = known_balancers(config).await;
        let mut addresses: Vec<SocketAddr> = members.iter().map(|(address, _)| *address).collect();
        for listing in read_all(&seed_urls(config), &config.cluster.name).await.into_iter().flat_map(|read| read.result)
        {
            let listed = listing.objects.into_iter().flat_map(|stored| stored.object.addresses);
            addresses.extend(listing.fixed.into_iter().chain(listed));
        }

        for (address, response) in ask_all(&addresses, credentials).join_all().await {
            search.has_response |= response.is_ok();
            match (response, members.iter().find(|(known, _)| *known == address)) {
                (Ok(chain), _) => search.chains.extend(chain),
                (Err(error), Some((_, name))) => search.doubts.push(format!(
                    "the balancer {name} does not respond at {address}: {error}. Start it. If it is gone, try again an \
                     hour after it has stopped"
                )),
                // A seed can be the address of a balancer that is long gone.
                (Err(_), None) => {}
            }
        }

        if !search.has_response && search.doubts.is_empty() && !config.cluster.seeds.is_empty() {
            search.doubts.push("no balancer responds at the seeds: start one with `scrimp init`".to_owned());
        }
        search
    }
}

/// Asks the balancers at `addresses` until one has a chain that leads to the anchor. Returns whether one has.
pub(super) async fn complete(trust: &mut Trust, addresses: &[SocketAddr], credentials: &Credentials) -> bool {
    let mut responses = ask_all(addresses, credentials);
    while let Some(response) = responses.join_next().await {
        if let Ok((_, Ok(Some(chain)))) = response
            && trust.update(&chain).is_ok()
        {
            return true;
        }
    }
    false
}

/// Makes a balancer that runs on this machine read the file of deployers, as it does for a connection while it has none.
pub(super) async fn notify_own_balancer(config: &Config, credentials: &Credentials) {
    let status = setup::client(Role::Balancer).status().await;
    if let Some(advertised) = status.ok().and_then(|status| status.node.address?.parse().ok()) {
        ask_all(&[own_address(config, advertised)], credentials).join_all().await;
    }
}

/// Returns the address at which this machine reaches its own node. Behind NAT, the advertised one may not work.
fn own_address(config: &Config, advertised: SocketAddr) -> SocketAddr {
    let bind = config.node.bind.ip();
    SocketAddr::new(if bind.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { bind }, advertised.port())
}

fn seed_urls(config: &Config) -> Vec<SeedUrl> {
    config.cluster.seed_urls().filter_map(|url| url.parse().ok()).collect()
}

/// Returns the address and the name of each balancer that a node of this machine knows, unless it has left.
async fn known_balancers(config: &Config) -> Vec<(SocketAddr, String)> {
    let is_balancer = |member: &MemberView| {
        member.role.as_deref() == Some(Role::Balancer.as_str()) && member.state != MemberState::Left.as_str()
    };

    for node in [Role::Balancer, Role::Backend].map(setup::client) {
        let (Ok(status), Ok(view)) = (node.status().await, node.members().await) else { continue };
        let entry = |member: MemberView| {
            let advertised = member.address.parse().ok()?;
            let address = if member.id == status.node.id { own_address(config, advertised) } else { advertised };
            Some((address, member.name.unwrap_or(member.id)))
        };
        return view.members.into_iter().filter(is_balancer).filter_map(entry).collect();
    }
    Vec::new()
}

/// Asks each of the first different addresses, all at once.
fn ask_all(addresses: &[SocketAddr], credentials: &Credentials) -> JoinSet<Response> {
    let is_first = |(at, address): &(usize, &SocketAddr)| !addresses[..*at].contains(address);
    let mut responses = JoinSet::new();
    for (_, &address) in addresses.iter().enumerate().filter(is_first).take(ADDRESSES_MAX) {
        let credentials = credentials.clone();
        responses.spawn(async move {
            let response = timeout(EXCHANGE_TIMEOUT, ask(address, &credentials)).await;
            (address, response.unwrap_or_else(|elapsed| Err(elapsed.into())))
        });
    }
    responses
}

async fn ask(address: SocketAddr, credentials: &Credentials) -> io::Result<Option<StoredChain>> {
    let Ok(mut stream) = ReleaseStream::connect(connect(address).await?, credentials).await else {
        // A balancer that accepts this key, but not this purpose, is of a version without releases.
        return tls::connect(connect(address).await?, credentials, Purpose::Request).await.map(|_| None);
    };

    stream.write_all(&wire::encode(&Hello::Chain, wire::HELLO_BYTES_MAX).map_err(io::Error::other)?).await?;
    stream.flush().await?;

    let length = wire::length(stream.read_u32().await?.to_be_bytes(), wire::BYTES_MAX).map_err(io::Error::other)?;
    let mut json = Vec::new();
    stream.take(length as u64).read_to_end(&mut json).await?;
    Ok(match wire::decode(&json).map_err(io::Error::other)? {
        Reply::Chain { chain } => Some(chain),
        _ => None,
    })
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await?
}
