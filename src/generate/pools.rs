//! Template variables for pools (nginx's upstreams, HAProxy's backends) and their servers.
//!
//! nginx and HAProxy have one setting for a whole route. While backends disagree, they compress if any backend enables
//! it, and use the lowest bandwidth.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::path::Path;
use std::sync::Arc;

use scrimp_model::app::{AppLimits, AppSettings, PolicyName, Protocol, ProxyProtocol, RuleTable, Transport};
use scrimp_model::name::{DomainPattern, Hostname, NodeName, PathPrefix};
use scrimp_model::network::plain;
use scrimp_pools::backend::Backend;
use scrimp_pools::balance;
use scrimp_pools::balance::{Cookie, gcd};
use scrimp_pools::pool::{Pool, Pools, Route};
use serde::Serialize;

use crate::rules::{self, RuleModel, Shared};
use crate::settings::networks_text;

/// The backends of one application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PoolModel {
    /// The unique name, `scrimp-PORT-APP-HASH`. It does not change while the first route of the pool exists.
    pub name: String,
    /// The name of the application that these backends serve.
    pub app: String,
    /// The application's name and its site's domain, as the key under which limits count its clients. See
    /// [`Pool::scope`].
    pub scope: String,
    /// `http`, `tcp` or `udp`.
    pub transport: Transport,
    /// `round-robin`, `random`, `least-connections`, `two-choices` or `hash`. The policy `cookie` appears as `hash`
    /// with `cookie` set, so that sessions stay sticky even in a template that sets no cookies. The policy `nearest`
    /// appears as `round-robin` with adjusted weights.
    pub policy: &'static str,
    /// The name of the cookie for sticky sessions. Empty unless the pool has HTTP and the policy `cookie`.
    pub cookie: String,
    /// The protocol of its backends: `http`, `https`, `h2c`, `h2`, `tcp`, `tls` or `udp`.
    pub protocol: &'static str,
    /// The backends that get requests, sorted by address, then the backups.
    pub backends: Vec<BackendModel>,
    /// Backends whose protocol or `strip-path` differs from the majority of the pool. nginx must leave them out,
    /// because it has one such setting for a whole pool.
    pub left_out: Vec<BackendModel>,
    /// The settings that apply to the pool.
    #[serde(flatten)]
    pub settings: SettingsModel,
    /// The networks of the clients that may use the pool. Applies only if the pool has a client allowlist, that is, if
    /// `access.list` is not 0.
    pub clients: Vec<String>,
    /// This balancer's share of the application's bandwidth limit, in bytes per second for all clients together. 0
    /// means no limit.
    pub bandwidth: u64,
    /// Size in KiB of the shared memory zone that nginx needs for this pool.
    pub zone_kib: usize,
}

/// The settings of a pool as template variables. Templates find them on each pool, and also on each location, TCP or
/// UDP port and server name that leads to the pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct SettingsModel {
    /// The setting `compress`.
    pub compress: bool,
    /// The setting `connection-bandwidth`, in bytes per second. 0 means no limit.
    pub connection_bandwidth: u64,
    /// The setting `buffer-requests`. `None` if it is not set.
    pub buffer_requests: Option<bool>,
    /// Whether a backend serves a directory (`files`).
    pub serves_files: bool,
    /// The pool's name and its client allowlist, for templates that enforce the setting `clients`.
    pub access: Access,
    /// The settings that can differ by path. The first rule that matches a request applies.
    pub rules: Arc<Vec<RuleModel>>,
}

/// The pool of a route, and whether all clients may use it.
///
/// The name of a pool with a client allowlist appears only here and in `restricted_pools`. A template that does not
/// know these variables sees a route without backends, and so fails closed. Likewise, a pool that is safe only if its
/// rules are enforced appears only in `guarded_pool` and `guarded_pools`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Access {
    /// The name of the pool. Empty if no backend is ready, or if the name is in `guarded_pool` instead.
    pub pool: String,
    /// The name of the pool, if only a template that enforces the pool's per-path rules may use it. Otherwise empty.
    pub guarded_pool: String,
    /// A number that identifies the pool's client allowlist in the generated file. 0 means that all clients may use the
    /// pool.
    pub list: usize,
}

impl SettingsModel {
    pub(super) fn new(settings: &AppSettings) -> Self {
        Self {
            compress: settings.compress,
            connection_bandwidth: settings.limits.connection_bandwidth.map_or(0, NonZeroU64::get),
            buffer_requests: settings.buffer_requests,
            serves_files: settings.serves_files,
            ..Self::default()
        }
    }
}

/// One backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct BackendModel {
    /// `IP:PORT`, an IPv6 address in brackets.
    pub address: String,
    /// The backend's share of requests relative to the other backends: 1 to 256, or 1 to 10 in a `hash` pool.
    pub weight: u16,
    /// Whether the backend is a backup for failover: it gets requests only while no other backend of the pool takes
    /// them.
    pub backup: bool,
    /// The value of the pool's sticky session cookie that selects this backend. Empty if there is none.
    pub cookie: String,
    /// The node's name.
    pub node: String,
    /// The protocol that the backend speaks.
    pub protocol: &'static str,
    /// The name that the backend's TLS certificate must have. Empty if the backend does not use TLS.
    pub certificate_name: String,
    /// The version of the PROXY protocol header that the backend expects: `v1`, `v2`, or empty for none.
    pub proxy_protocol: &'static str,
    /// Maximum number of connections that this balancer may open to the backend. 0 means no limit.
    pub connections: u32,
    /// Whether the backend agrees with the pool's `strip-path`. If not, it must get no requests, because their paths
    /// would be wrong for it.
    pub is_usable: bool,
    /// HAProxy's server id: a number from 1 to 2³¹ - 1 that is unique in the pool. HAProxy hashes by it, so it must
    /// stay the same across reloads. With the policy `hash` it is derived from the node's name, if the node has only
    /// one backend in the pool. Otherwise it is derived from the address.
    pub id: u64,
}

/// Maximum weight of a backend. HAProxy accepts no larger one.
const WEIGHT_MAX: u16 = 256;

/// Maximum weight in a `hash` pool. nginx creates 160 points on its consistent hash ring for each unit of weight.
const HASH_WEIGHT_MAX: u16 = 10;

/// Maximum number that identifies a server in HAProxy.
const ID_MAX: u64 = 0x7fff_ffff;

/// Where a route leads: the names of its application and pool, and the pool's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) app: String,
    pub(super) pool: String,
    pub(super) protocol: &'static str,
    pub(super) proxy_protocol: &'static str,
    pub(super) settings: SettingsModel,
    /// How many leading segments of a request's path matter for finding its per-path rule.
    pub(super) rule_depth: usize,
}

/// The properties of a backend that decide whether two pools are equal.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BackendKey {
    address: SocketAddr,
    protocol: Protocol,
    weight: u16,
    is_far: bool,
    priority: u16,
    node: NodeName,
    limits: AppLimits,
    strips_path: bool,
}

/// The properties that decide whether two pools are equal. Routes with equal pools share one in the generated file.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    listen: u16,
    transport: Transport,
    scope: String,
    settings: Arc<AppSettings>,
    rules: Option<RuleTable>,
    backends: Vec<BackendKey>,
}

/// All pools. Routes with the same backends share one.
pub(super) struct PoolTable<'a> {
    /// The routing table, with the addresses of the cluster's members and of the backends.
    cluster: &'a Pools,
    /// The name that the TLS certificates of all backends must have (`lb.backend-tls.server-name`), if it is set.
    server_name: Option<&'a Hostname>,
    /// The directory for nginx's password files.
    passwords: &'a Path,
    pub(super) pools: Vec<PoolModel>,
    pub(super) shared: Shared,
    by_content: BTreeMap<PoolKey, usize>,
    names: BTreeSet<String>,
}

impl<'a> PoolTable<'a> {
    pub(super) fn new(cluster: &'a Pools, server_name: Option<&'a Hostname>, passwords: &'a Path) -> Self {
        Self {
            cluster,
            server_name,
            passwords,
            pools: Vec::new(),
            shared: Shared::default(),
            by_content: BTreeMap::new(),
            names: BTreeSet::new(),
        }
    }

    /// Returns the application and pool to which a route leads, and adds the pool to the table unless an earlier route
    /// has an equal one. With `is_closed`, the route must not be served, and gets no pool.
    pub(super) fn target(&mut self, route: &Route, is_closed: bool) -> Target {
        let app = route.pool.app.to_string();
        let rule_depth = route.pool.rules.as_ref().map_or(0, |table| table.depth);
        let has_rules = route.transport == Transport::Http && rules::table(&route.pool).is_some();

        // A route with per-path rules gets a pool even without backends, because its rules must also apply while no
        // backend is ready.
        let needs_pool = !route.pool.backends.is_empty() || has_rules;
        if is_closed || !needs_pool {
            return Target { app, rule_depth, ..Target::default() };
        }

        let key = pool_key(route);
        let index = match self.by_content.get(&key) {
            Some(index) => *index,
            None => {
                let index = self.add_pool(route, has_rules);
                self.by_content.insert(key, index);
                index
            }
        };

        let pool = &self.pools[index];
        let proxy_protocol = pool.backends.first().map_or("", |backend| backend.proxy_protocol);
        Target {
            app,
            pool: if pool.settings.access.list == 0 { pool.settings.access.pool.clone() } else { String::new() },
            protocol: if pool.backends.is_empty() { "" } else { pool.protocol },
            rule_depth,
            proxy_protocol,
            settings: pool.settings.clone(),
        }
    }

    /// Adds the pool of a route, with its rules or its list of clients. Returns its index in `pools`.
    fn add_pool(&mut self, route: &Route, has_rules: bool) -> usize {
        let index = self.pools.len();
        let name = self.unique_name(route);
        let mut pool = pool_model(name, route, self.cluster, self.server_name);

        if has_rules {
            pool.settings.rules = Arc::new(self.shared.rules(&route.pool, &self.cluster.members, self.passwords));
            if pool.backends.is_empty() || rules::is_guarded(&route.pool) {
                pool.settings.access = Access { guarded_pool: pool.name.clone(), ..Access::default() };
            }
        } else if let Some(clients) = &route.pool.settings.root.clients {
            pool.clients = networks_text(&clients.networks(&self.cluster.members));
            pool.settings.access.list = index + 1;
        }

        self.pools.push(pool);
        index
    }

    /// Returns a unique name for a pool, with a hash of its first route. If two hashes are equal, the later pool gets a
    /// number. The routes are sorted, so names do not change between runs.
    fn unique_name(&mut self, route: &Route) -> String {
        let (listen, transport, domain, path) = route_key(route);
        let domain = domain.map_or_default(|domain| domain.to_string());
        let hash = fnv1a(&format!("{listen} {} {domain} {path}", transport.as_str()));
        let stem = format!("scrimp-{listen}-{}-{hash:08x}", route.pool.app);

        let mut name = stem.clone();
        let mut number = 2;
        while !self.names.insert(name.clone()) {
            name = format!("{stem}-{number}");
            number += 1;
        }
        name
    }
}

pub(super) fn route_key(route: &Route) -> (u16, Transport, Option<DomainPattern>, PathPrefix) {
    (route.listen.get(), route.transport, route.domain.clone(), route.path.clone())
}

fn pool_key(route: &Route) -> PoolKey {
    // Every field is listed, so that a new one forces a decision here. `is_last_resort` is deliberately left out of the
    // generated file. Otherwise nginx would be reloaded whenever all backends seem to fail at once.
    let Pool {
        app: _,
        site: _,
        owner: _,
        settings,
        rules: _,
        backends: _,
        backups: _,
        balancer: _,
        is_last_resort: _,
        drained_since: _,
        ejection: _,
    } = &*route.pool;

    let backend_key = |backend: &Arc<Backend>| BackendKey {
        address: backend.address,
        protocol: backend.protocol,
        weight: backend.weight.get(),
        is_far: backend.is_far,
        priority: backend.priority,
        node: backend.node_name.clone(),
        limits: backend.limits,
        strips_path: backend.settings.strip_path,
    };

    PoolKey {
        listen: route.listen.get(),
        transport: route.transport,
        scope: scope_text(&route.pool),
        settings: Arc::clone(settings),
        rules: rules::table(&route.pool).cloned(),
        backends: next_backends(&route.pool).map(backend_key).collect(),
    }
}

/// Returns [`Pool::scope`] as `APP` or `APP/DOMAIN`.
pub(super) fn scope_text(pool: &Pool) -> String {
    match pool.scope() {
        (app, Some(site)) => format!("{app}/{site}"),
        (app, None) => app.to_string(),
    }
}

/// Returns the backends of a pool, followed by the backups with the smallest priority number. Further backups are left
/// out, because nginx has only one level of backups and would use them all alike.
fn next_backends(pool: &Pool) -> impl Iterator<Item = &Arc<Backend>> {
    let next = pool.backups.first().map(|backup| backup.priority);
    pool.backends.iter().chain(pool.backups.iter().take_while(move |backup| Some(backup.priority) == next))
}

/// Converts the pool of a route into template variables, without its rules and its list of clients.
fn pool_model(name: String, route: &Route, cluster: &Pools, server_name: Option<&Hostname>) -> PoolModel {
    // Map the policies that the templates do not know to ones that they do.
    let policy = match route.pool.balancer.policy() {
        PolicyName::Cookie => PolicyName::Hash,
        PolicyName::Nearest => PolicyName::RoundRobin,
        other => other,
    };

    let strips_path = rules::strips_path(&route.pool);
    let protocol = common_protocol(&route.pool, strips_path);
    let (backends, left_out): (Vec<_>, Vec<_>) = backend_models(&route.pool, cluster, policy, strips_path, server_name)
        .into_iter()
        .partition(|backend| backend.is_usable && backend.protocol == protocol.as_str());

    let has_cookie = route.pool.balancer.has_cookies() && route.transport == Transport::Http;
    let bandwidth_shares = route.pool.backends.iter().filter_map(|backend| backend.limits.bandwidth);
    let access = Access { pool: name.clone(), ..Access::default() };

    PoolModel {
        name,
        app: route.pool.app.to_string(),
        scope: scope_text(&route.pool),
        transport: route.transport,
        policy: policy.as_str(),
        cookie: if has_cookie { Cookie::name(&route.pool.app) } else { String::new() },
        protocol: protocol.as_str(),
        // Add 1 KiB for each backend: nginx needs about 0.5 KiB for one, including its name and configuration.
        zone_kib: 64 + backends.len(),
        backends,
        left_out,
        settings: SettingsModel { access, ..SettingsModel::new(&route.pool.settings) },
        clients: Vec::new(),
        bandwidth: bandwidth_shares.min().map_or(0, NonZeroU64::get),
    }
}

/// Converts the backends of a pool and its first level of backups into template variables, one for each address.
/// `strips_path` is the `strip-path` of the pool as a whole.
fn backend_models(
    pool: &Pool,
    cluster: &Pools,
    policy: PolicyName,
    strips_path: bool,
    server_name: Option<&Hostname>,
) -> Vec<BackendModel> {
    let weights = balance::weights(&pool.backends, |backend| backend.weight.get());
    let mut addresses = BTreeSet::new();
    let mut ids = BTreeSet::new();
    let mut models = Vec::new();

    // Sort by the addresses in the file. The pool's own order changes with each deploy, which would cause a reload.
    let mut backends: Vec<_> = next_backends(pool).enumerate().collect();
    backends.sort_by_cached_key(|(index, backend)| (*index >= pool.backends.len(), cluster.address_in_file(backend)));

    for (index, backend) in backends {
        // Normalize the address. nginx does not support an IPv6 scope id, and two nodes can write the same IPv4 address
        // differently if one maps it into IPv6.
        let address = plain(cluster.address_in_file(backend)).to_string();
        if !addresses.insert(address.clone()) {
            continue;
        }

        let is_sibling = |other: &Arc<Backend>| other.node_name == backend.node_name && !Arc::ptr_eq(other, backend);
        let is_keyed_by_node = policy == PolicyName::Hash && !next_backends(pool).any(is_sibling);
        let id = unused_id(if is_keyed_by_node { backend.node_name.as_str() } else { &address }, &mut ids);

        let model = backend_model(address, id, backend, server_name);
        models.push(BackendModel {
            backup: index >= pool.backends.len(),
            is_usable: backend.settings.strip_path == strips_path,
            weight: weights.get(index).copied().unwrap_or(model.weight),
            ..model
        });
    }

    reduce_weights(&mut models, policy);
    models
}

/// Derives a backend's id from `key`, and adds it to `ids`, the ids that the pool already uses. On a collision, takes
/// the next free id.
fn unused_id(key: &str, ids: &mut BTreeSet<u64>) -> u64 {
    let mut id = fnv1a(key) % ID_MAX + 1;
    while !ids.insert(id) {
        id = id % ID_MAX + 1;
    }
    id
}

fn backend_model(address: String, id: u64, backend: &Backend, server_name: Option<&Hostname>) -> BackendModel {
    BackendModel {
        id,
        address,
        weight: backend.weight.get(),
        backup: false,
        cookie: backend.cookie.map_or_default(|cookie| cookie.to_string()),
        is_usable: true,
        node: backend.node_name.to_string(),
        protocol: backend.protocol.as_str(),
        certificate_name: certificate_name(backend, server_name),
        proxy_protocol: backend.settings.proxy_protocol.map_or("", ProxyProtocol::as_str),
        connections: backend.limits.connections.map_or(0, NonZeroU32::get),
    }
}

/// Returns the name that a backend's certificate must have, or an empty string without TLS. The built-in proxy accepts
/// any of `server_name`, the backend's domain and its node's name. A template takes only one, so the first that is set
/// wins.
fn certificate_name(backend: &Backend, server_name: Option<&Hostname>) -> String {
    if !backend.protocol.is_tls() {
        return String::new();
    }

    match server_name.or(backend.domain.as_ref()) {
        Some(name) => name.to_string(),
        None => backend.node_name.to_string(),
    }
}

/// Returns the protocol of most backends of the pool. nginx supports only one protocol for a pool. Backends differ only
/// while an application changes its protocol.
fn common_protocol(pool: &Pool, strips_path: bool) -> Protocol {
    let usable = || pool.backends.iter().filter(|backend| backend.settings.strip_path == strips_path);
    let count = |protocol: &Protocol| usable().filter(|backend| backend.protocol == *protocol).count();
    Protocol::ALL.into_iter().rev().max_by_key(count).unwrap_or(Protocol::Http)
}

/// Divides the weights by their common factor, and makes them small enough for nginx and HAProxy.
fn reduce_weights(backends: &mut [BackendModel], policy: PolicyName) {
    let divisor = backends.iter().fold(0, |divisor, backend| gcd(divisor, backend.weight)).max(1);
    for backend in backends.iter_mut() {
        backend.weight /= divisor;
    }

    let most = backends.iter().map(|backend| backend.weight).max().unwrap_or(1);
    let allowed = if policy == PolicyName::Hash { HASH_WEIGHT_MAX } else { WEIGHT_MAX };
    if most > allowed {
        for backend in backends {
            let scaled = u32::from(backend.weight) * u32::from(allowed) / u32::from(most);
            backend.weight = u16::try_from(scaled).unwrap_or(allowed).max(1);
        }
    }
}

/// Returns the 64-bit FNV-1a hash, folded to 32 bits. It must be the same on all machines and in all versions.
pub(crate) fn fnv1a(text: &str) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;

    let hash = text.bytes().fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME));
    (hash >> 32) ^ (hash & 0xffff_ffff)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_of_a_name_never_changes() {
        assert_eq!(fnv1a("80 http example.com /"), fnv1a("80 http example.com /"));
        // The hash of an empty text is the offset basis of FNV-1a.
        assert_eq!(fnv1a(""), 0xcbf2_9ce4 ^ 0x8422_2325);
    }

    #[test]
    fn weights_are_reduced_in_proportion() {
        let reduced = |weights: &[u16], policy| {
            let model = |weight: &u16| BackendModel { weight: *weight, ..BackendModel::default() };
            let mut backends: Vec<BackendModel> = weights.iter().map(model).collect();
            reduce_weights(&mut backends, policy);
            backends.into_iter().map(|backend| backend.weight).collect::<Vec<_>>()
        };

        assert_eq!(reduced(&[100, 300], PolicyName::RoundRobin), [1, 3]);
        assert_eq!(reduced(&[100, 101], PolicyName::RoundRobin), [100, 101]);
        assert_eq!(reduced(&[1, 999], PolicyName::Hash), [1, 10]);
        assert_eq!(reduced(&[1, 500, 1000], PolicyName::RoundRobin), [1, 128, 256]);
        assert_eq!(reduced(&[], PolicyName::Hash), [0; 0]);
    }
}
