//! The routes of a balancer as plain data, so that another process can render the same configuration file.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use scrimp_model::app::{AppSettings, AppStatus, IpProtocol, RuleTable, Transport};
use scrimp_model::name::{AppName, DomainPattern, PathPrefix, Port};
use scrimp_model::pool_settings::PoolSettings;
use scrimp_model::ready_path::Identity;
use scrimp_model::share::Owner;
use serde::{Deserialize, Serialize};

use super::{AutoHttps, Ejection, LocalApp, Pool, Pools, Route, routes};
use crate::backend::Backend;
use crate::balance::Balancer;

/// The routes that a balancer has decided on, with their pools. It leaves out runtime state such as load counters,
/// timestamps and history.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Snapshot {
    routes: Vec<SavedRoute>,
    /// The distinct pools. Routes refer to them by index, because up to 1,024 routes can share one pool.
    pools: Vec<SavedPool>,
    local_ports: Vec<((Port, IpProtocol), LocalApp)>,
    #[serde(default)]
    members: BTreeSet<IpAddr>,
    identity: Option<Identity>,
    #[serde(default)]
    keeps_port_80: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct SavedRoute {
    listen: Port,
    transport: Transport,
    domain: Option<DomainPattern>,
    path: PathPrefix,
    https: AutoHttps,
    /// The index of the route's pool in [`Snapshot::pools`].
    pool: usize,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct SavedPool {
    app: AppName,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    site: Option<DomainPattern>,
    settings: Arc<AppSettings>,
    /// The pool's rules. Their password hashes are not saved, so every login fails in a pool that was restored from a
    /// snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rules: Option<Arc<RuleTable>>,
    #[serde(serialize_with = "serialize_backends")]
    backends: Vec<Arc<Backend>>,
    #[serde(serialize_with = "serialize_backends")]
    backups: Vec<Arc<Backend>>,
    is_last_resort: bool,
}

/// A [`Backend`] leaves out its `settings` if nothing is set. In a snapshot, one that has a status keeps that field.
fn serialize_backends<S: serde::Serializer>(backends: &[Arc<Backend>], serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct SavedBackend<'a> {
        #[serde(flatten)]
        backend: &'a Backend,
        #[serde(skip_serializing_if = "Option::is_none")]
        settings: Option<&'a AppSettings>,
    }

    serializer.collect_seq(backends.iter().map(|backend| {
        let has_only_status = backend.settings.is_default() && backend.status != AppStatus::default();
        SavedBackend { backend, settings: has_only_status.then_some(&*backend.settings) }
    }))
}

/// A route of a [`Snapshot`] refers to a pool that the snapshot does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a route refers to pool {0}, which is missing")]
pub struct MissingPool(usize);

impl Pools {
    /// Returns the routes and their pools as plain data.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let mut positions: HashMap<*const Pool, usize> = HashMap::new();
        let mut routes = Vec::new();
        let mut pools = Vec::new();

        for route in &self.routes {
            let pool = *positions.entry(Arc::as_ptr(&route.pool)).or_insert_with(|| {
                pools.push(SavedPool::of(&route.pool));
                pools.len() - 1
            });
            let Route { listen, transport, domain, path, https, .. } = route.clone();
            routes.push(SavedRoute { listen, transport, domain, path, https, pool });
        }

        Snapshot {
            routes,
            pools,
            local_ports: self.local_ports.clone().into_iter().collect(),
            members: self.members.clone(),
            identity: self.identity.clone(),
            keeps_port_80: self.settings.keeps_port_80,
        }
    }
}

impl Snapshot {
    /// Returns pools with the same routes, backends and settings. The table of all endpoints and the list of refused
    /// offers are not saved, so they are empty.
    ///
    /// # Errors
    /// If the snapshot was edited, so that the pool of a route is missing.
    pub fn restore(self) -> Result<Pools, MissingPool> {
        let pools: Vec<Arc<Pool>> = self.pools.into_iter().map(SavedPool::restore).map(Arc::new).collect();

        let mut routes = Vec::new();
        for SavedRoute { listen, transport, domain, path, https, pool } in self.routes {
            let pool = Arc::clone(pools.get(pool).ok_or(MissingPool(pool))?);
            routes.push(Route {
                listen,
                transport,
                domain,
                path,
                pool,
                nodes: Arc::default(),
                is_limited: false,
                ends_at: None,
                confirmed_at: None,
                was_down: false,
                former: None,
                https,
            });
        }

        let local_ports = self.local_ports.into_iter().collect();
        let Self { members, identity, keeps_port_80, .. } = self;
        let ports = routes::by_port(&routes, keeps_port_80);
        let settings = PoolSettings { keeps_port_80, ..PoolSettings::default() };
        Ok(Pools { ports, routes, local_ports, members, identity, settings, ..Pools::default() })
    }
}

impl SavedPool {
    fn of(pool: &Pool) -> Self {
        let Pool {
            app,
            site,
            owner: _,
            settings,
            rules,
            backends,
            backups,
            is_last_resort,
            drained_since: _,
            ejection: _,
            balancer: _,
        } = pool;
        Self {
            app: app.clone(),
            site: site.clone(),
            settings: Arc::clone(settings),
            rules: rules.clone(),
            backends: backends.clone(),
            backups: backups.clone(),
            is_last_resort: *is_last_resort,
        }
    }

    fn restore(self) -> Pool {
        let Self { app, site, settings, rules, backends, backups, is_last_resort } = self;
        let balancer = Balancer::new(settings.policy.unwrap_or_default(), &backends);
        Pool {
            app,
            site,
            owner: Owner::default(),
            settings,
            rules,
            backends,
            backups,
            is_last_resort,
            drained_since: None,
            ejection: Ejection::default(),
            balancer,
        }
    }
}
