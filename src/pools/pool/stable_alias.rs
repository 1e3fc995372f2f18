//! Lets a tunnelled application keep its address in a generated file when a deploy gives it another port.
//!
//! A new address needs a reload, in which nginx and HAProxy close their clients' idle connections. So the file has the
//! application's *stable alias*. That is the alias of its first program, and each new program inherits it from the one
//! that it replaces. The listener there relays to the program that the pools use.
//!
//! A program with other settings inherits nothing. Otherwise it would get requests under the rules of the old version,
//! which may not protect its paths.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use scrimp_model::app::{App, AppSettings, AppState, AppStatus, Protocol};
use scrimp_model::member::Member;

use super::{Addresses, Aliases, Endpoint, EndpointKey, PoolInputs, Pools};
use crate::backend::Backend;

/// Chooses the stable aliases for the next pools.
pub(super) struct StableAliases<'a> {
    pub(super) last: &'a Pools,
    pub(super) inputs: &'a PoolInputs,
    /// The addresses of the next endpoints.
    pub(super) addresses: &'a Addresses,
    pub(super) aliases: &'a mut Arc<Aliases>,
}

impl StableAliases<'_> {
    /// Sets [`Endpoint::stable_alias`] in the `endpoints` of `member`. Does nothing for the built-in proxy.
    pub(super) fn assign(&mut self, member: &Member, endpoints: &mut HashMap<EndpointKey, Endpoint>) {
        let is_proxy = self.inputs.settings.can_hold;
        if is_proxy {
            return;
        }
        let Some(offer) = &member.offer else { return };

        for (app, _) in offer.apps.iter().filter(|(app, _)| can_change_program(app)) {
            let Some(address) = self.addresses.get(&(member.id, app.name.clone(), app.port)) else { continue };
            let key = (app.name.clone(), *address);
            let Some(endpoint) = endpoints.get_mut(&key) else { continue };
            let Some(target) = &endpoint.tunnel else { continue };

            if !self.last.endpoints.contains_key(&key) {
                let others = self.other_versions(member, app);
                let own = self.aliases.stable(self.inputs, target);
                if let Some(inherited) = inherited_alias(app, &others) {
                    Arc::make_mut(self.aliases).set_stable(target, inherited);
                } else if others.iter().any(|other| other.stable_alias == own) {
                    // An earlier program had the same port, and one of its successors still uses its alias.
                    Arc::make_mut(self.aliases).renew_stable(self.inputs, target);
                }
            }

            endpoint.stable_alias = self.aliases.stable(self.inputs, target);
        }
    }

    /// Returns the applications of `member` with the name of `app`, at other ports.
    fn other_versions<'m>(&self, member: &'m Member, app: &App) -> Vec<Version<'m>> {
        let offered = member.offer.iter().flat_map(|offer| &offer.apps);
        let others = offered.filter(|(other, _)| other.name == app.name && other.port != app.port);

        let version = |(other, state): &'m (App, AppState)| {
            let last = self.last.endpoints.get(&(other.name.clone(), self.last.address_of(member, other)));
            Version {
                app: other,
                is_draining: state.is_draining(),
                was_draining: last.is_none_or(|last| last.condition.app_state.is_draining()),
                stable_alias: last.and_then(|last| last.stable_alias),
            }
        };
        others.map(version).collect()
    }
}

/// One program of an application.
struct Version<'a> {
    app: &'a App,
    is_draining: bool,
    /// Whether it drained in the last pools already, or was not in them.
    was_draining: bool,
    /// Its stable alias in the last pools.
    stable_alias: Option<SocketAddr>,
}

/// Returns the stable alias of the program that `app` replaces. Returns `None` if no other version has the same
/// settings, or if another version keeps serving, like a second replica of a container.
fn inherited_alias(app: &App, others: &[Version<'_>]) -> Option<SocketAddr> {
    if !others.iter().all(|other| other.is_draining) {
        return None;
    }

    let equal = others.iter().filter(|other| as_in_file(other.app) == as_in_file(app));
    equal.min_by_key(|other| other.was_draining)?.stable_alias
}

/// Whether the connections of nginx or HAProxy can follow a deploy of `app` without a reload. They keep HTTP connections
/// for further requests, so the listener must see where each request ends. It sees that only in plain HTTP/1.1.
pub(super) fn can_change_program(app: &App) -> bool {
    let has_suitable_protocol = match app.protocol {
        Protocol::Http => app.settings.proxy_protocol.is_none(),
        Protocol::Tcp | Protocol::Tls => true,
        Protocol::Https | Protocol::H2c | Protocol::H2 | Protocol::Udp => false,
    };
    has_suitable_protocol && !app.is_internal()
}

/// Returns `app` with a placeholder for its port, and without the fields that describe its program and not the treatment of its
/// requests.
fn as_in_file(app: &App) -> App {
    let settings =
        AppSettings { release: None, smoke_test: None, has_health_port: false, ..AppSettings::clone(&app.settings) };
    let status = AppStatus { stays_drained: false, has_wrong_status: false, is_local_only: false, ..app.status };
    App { port: app.listen, settings: Arc::new(settings), status, ..app.clone() }
}

impl Pools {
    /// Returns the address at which nginx or HAProxy reaches `backend`.
    #[must_use]
    pub fn address_in_file(&self, backend: &Backend) -> SocketAddr {
        let endpoint = self.endpoints.get(&backend.key());
        endpoint.and_then(|endpoint| endpoint.stable_alias).unwrap_or(backend.address)
    }

    /// Returns each alias that needs a listener, with the endpoint that gets its connections. If several endpoints
    /// share a stable alias, an endpoint in a pool comes first, and then an endpoint that does not drain.
    #[must_use]
    pub fn endpoints_by_alias(&self) -> HashMap<SocketAddr, &Endpoint> {
        let backends = self.all_pools().flat_map(|pool| pool.all_backends());
        let in_use: HashSet<SocketAddr> = backends.map(|backend| backend.address).collect();

        let mut tunnelled: Vec<_> = self.public_endpoints().filter(|(_, endpoint)| endpoint.tunnel.is_some()).collect();
        tunnelled.sort_by_key(|((_, address), endpoint)| {
            (in_use.contains(address), !endpoint.condition.app_state.is_draining(), *address)
        });

        // The last endpoint with an alias replaces the earlier ones in the map.
        tunnelled.into_iter().map(|(key, endpoint)| (endpoint.stable_alias.unwrap_or(key.1), endpoint)).collect()
    }

    /// Whether a program that does not drain has inherited the stable alias of `endpoint`.
    #[must_use]
    pub fn has_heir(&self, endpoint: &Endpoint) -> bool {
        let is_heir =
            |other: &Endpoint| other.stable_alias == endpoint.stable_alias && !other.condition.app_state.is_draining();
        endpoint.stable_alias.is_some() && self.endpoints.values().any(is_heir)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use scrimp_model::app::Offer;
    use scrimp_model::member::{Reach, Roster};
    use scrimp_model::name::Port;
    use scrimp_model::pass::Credentials;

    use super::*;

    fn web(port: u16) -> App {
        App::new("web".parse().unwrap(), Protocol::Http, Port::new(port).unwrap(), Port::new(80).unwrap())
    }

    /// Returns the pools of a balancer in generate mode, whose tunnelled backend offers `apps`.
    fn next(last: &Pools, apps: &[(App, AppState)]) -> Pools {
        let address = ([10, 0, 0, 2], 1).into();
        let mut roster = Roster::of_one(address, Protocol::Http, Port::new(80).unwrap(), Reach::Responds);
        let pass = Credentials::self_issued(&[], &"web-1".parse().unwrap(), address).pass;

        let mut inputs = PoolInputs { tunnels: Arc::new([pass.digest()].into()), ..PoolInputs::default() };
        inputs.settings.can_hold = false;
        inputs.settings.direct = scrimp_model::pool_settings::Direct::Networks(Vec::new());

        roster.members[1].pass = Some(pass);
        roster.members[1].offer = Some(Arc::new(Offer::new(apps.to_vec())));
        last.next(&roster, &inputs, Instant::now())
    }

    /// Returns the addresses in the generated file, each with the port of the program that gets its connections.
    fn in_file(pools: &Pools) -> Vec<(SocketAddr, u16)> {
        let addresses = pools.routes[0].pool.backends.iter().map(|backend| pools.address_in_file(backend));
        addresses.map(|alias| (alias, pools.endpoints_by_alias()[&alias].tunnel.as_ref().unwrap().port.get())).collect()
    }

    #[test]
    fn alias_survives_a_deploy_a_rollback_and_a_restart() {
        let first = next(&Pools::default(), &[(web(1000), AppState::Ready)]);
        let alias = in_file(&first)[0].0;

        let deployed = next(&first, &[(web(1000), AppState::Finishing), (web(2000), AppState::Ready)]);
        assert_eq!(in_file(&deployed), [(alias, 2000)]);

        let rolled_back = next(&deployed, &[(web(1000), AppState::Ready), (web(2000), AppState::Draining)]);
        assert_eq!(in_file(&rolled_back), [(alias, 1000)]);

        let saved = Pools { aliases: Arc::new(Aliases::parse(&deployed.aliases.to_string())), ..Pools::default() };
        assert_eq!(in_file(&next(&saved, &[(web(2000), AppState::Ready)])), [(alias, 2000)]);
    }

    #[test]
    fn other_settings_and_replicas_get_another_alias() {
        let first = next(&Pools::default(), &[(web(1000), AppState::Ready)]);
        let alias = in_file(&first)[0].0;

        let replicas = in_file(&next(&first, &[(web(1000), AppState::Ready), (web(2000), AppState::Ready)]));
        assert_ne!(replicas[0].0, replicas[1].0);

        let deployed = next(&first, &[(web(1000), AppState::Finishing), (web(2000), AppState::Ready)]);
        let second = next(&deployed, &[(web(2000), AppState::Ready)]);
        for port in [1000, 3000] {
            let mut changed = web(port);
            Arc::make_mut(&mut changed.settings).compress = true;

            let third = next(&second, &[(changed, AppState::Ready), (web(2000), AppState::Finishing)]);
            assert_ne!(in_file(&third)[0].0, alias, "port {port}");
            assert_eq!(third.endpoints_by_alias()[&alias].tunnel.as_ref().unwrap().port.get(), 2000);
        }
    }
}
