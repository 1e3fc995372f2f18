//! Finds the settings of applications that a template ignores. It renders a sample application with and without a
//! setting, and compares the texts. This module does no I/O.

use std::collections::{BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use scrimp_model::app::{
    App, AppLimits, AppSettings, AppState, ClientRange, Clients, Offer, PolicyName, Protocol, ProxyProtocol,
    ResponseHeader, Rule, Switch, Transport,
};
use scrimp_model::backend::Backend;
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::{AppName, PathPrefix, Port, Weight};
use scrimp_model::pool::{Allow, AllowRule, Pool, PoolInputs, PoolSettings, Pools};

use crate::rules;
use crate::template::Template;
use crate::variables::{Environment, Model};

/// The address of the first sample backend, and that of a sample client (RFC 5737).
const BACKEND: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);

/// The host to which the sample redirect leads.
const MOVED: &str = "moved.example";

/// Stands for all keys that a template must apply to get the pool: see [`rules::is_guarded`].
pub(crate) const GUARDED: &str = "rule";

/// Gives a sample application one setting.
type Change = fn(&mut App);

/// Returns the keys that are set for a backend. The compiler asks for each new setting here.
fn given_keys(pool: &Pool, backend: &Backend) -> impl Iterator<Item = (&'static str, Change)> {
    // No template can apply `drain-grace`, and `omitted` says so.
    let AppSettings {
        policy,
        proxy_protocol,
        compress,
        limits,
        buffer_requests,
        root: own,
        drain_grace_ms: _,
        canonical,
        rules: inner,
        // See `GUARDED`.
        strip_path: _,
        // Without the retry of a 404, a template still serves the files.
        serves_files: _,
        is_local_only: _,
        unknown: _,
        ignored: _,
    } = &*backend.settings;
    let AppLimits { connections, connection_bandwidth, bandwidth } = limits;
    let any = |is_set: fn(&Rule) -> bool| inner.iter().chain([own]).any(is_set);
    let keys: &[(&str, bool, Change)] = &[
        ("weight", backend.weight != Weight::default(), |app| app.weight = Weight::try_from(7).unwrap_or_default()),
        ("policy", policy.is_some(), |app| app.settings_mut().policy = Some(PolicyName::Hash)),
        // The pool also knows the default.
        ("cookie", pool.balancer.has_cookies() && backend.protocol.transport() == Transport::Http, |app| {
            app.settings_mut().policy = Some(PolicyName::Cookie);
        }),
        ("proxy-protocol", proxy_protocol.is_some(), |app| app.settings_mut().proxy_protocol = Some(ProxyProtocol::V1)),
        ("compress", *compress, |app| app.settings_mut().compress = true),
        ("connections", connections.is_some(), |app| app.settings_mut().limits.connections = NonZeroU32::new(7)),
        ("connection-bandwidth", connection_bandwidth.is_some(), |app| {
            app.settings_mut().limits.connection_bandwidth = NonZeroU64::new(70_000);
        }),
        ("bandwidth", bandwidth.is_some(), |app| app.settings_mut().limits.bandwidth = NonZeroU64::new(70_000)),
        // nginx and HAProxy never buffer for HTTP/2 backends. `omitted` warns of that.
        ("buffer-requests", buffer_requests.is_some() && !backend.protocol.is_http2(), |app| {
            app.settings_mut().buffer_requests = Some(false);
        }),
        // The pool also knows the default.
        ("clients", pool.settings.root.clients.is_some() && rules::table(pool).is_none(), |app| {
            app.settings_mut().root.clients = sample_clients();
        }),
        (GUARDED, rules::is_guarded(pool), |app| {
            let rule = |path| Rule { clients: sample_clients(), ..Rule::new(path) };
            app.settings_mut().rules.extend("/admin".parse().map(rule));
        }),
        ("max-body", any(|rule| matches!(rule.max_body, Some(Switch::On(_)))), |app| {
            app.settings_mut().root.max_body = NonZeroU64::new(70_000).map(Switch::On);
        }),
        ("response-timeout", any(|rule| rule.response_timeout_ms.is_some()), |app| {
            app.settings_mut().root.response_timeout_ms = NonZeroU32::new(7000);
        }),
        ("headers", any(|rule| !rule.headers.is_empty()), |app| {
            let headers: Vec<_> = ResponseHeader::new("X-Sample", "7").into_iter().collect();
            app.settings_mut().root.headers = headers.try_into().unwrap_or_default();
        }),
        ("rate", any(|rule| matches!(rule.rate, Some(Switch::On(_)))), |app| {
            app.settings_mut().root.rate = "7/s".parse().ok();
        }),
        ("canonical", canonical.is_some(), |app| app.settings_mut().canonical = "sample.example".parse().ok()),
        ("redirect", any(|rule| rule.redirect.is_some()), |app| {
            let redirect = format!("https://{MOVED}/").parse().ok();
            app.settings_mut().rules.push(Rule { redirect, ..Rule::new(PathPrefix::root()) });
        }),
    ];
    let given = keys.iter().filter(|(_, is_given, _)| *is_given).map(|(key, _, change)| (*key, *change));
    given.collect::<Vec<_>>().into_iter()
}

fn sample_clients() -> Option<Clients> {
    Clients::try_from(vec![ClientRange::Network(ipnet::Ipv4Net::from(CLIENT).into())]).ok()
}

/// Tests a template with sample applications.
pub(crate) struct Probe<'a> {
    pub(crate) template: &'a Template,
    pub(crate) environment: &'a Environment,
    pub(crate) now: Instant,
}

impl Probe<'_> {
    /// Returns each application of `pools` with each of its keys that the template ignores. Skips applications whose
    /// protocol the template does not serve: another balancer may serve them.
    pub(crate) fn ignored_keys<'p>(&self, pools: &'p Pools) -> BTreeSet<(&'p AppName, &'static str)> {
        let (mut known, mut ignored) = (HashMap::new(), BTreeSet::new());
        let mut seen = BTreeSet::new();
        for pool in pools.routes.iter().map(|route| &route.pool).filter(|pool| seen.insert(Arc::as_ptr(pool))) {
            for backend in pool.all_backends() {
                for (key, change) in given_keys(pool, backend) {
                    let protocol = backend.protocol;
                    if *known.entry((protocol, key)).or_insert_with(|| self.ignores(protocol, key, change)) {
                        ignored.insert((&pool.app, key));
                    }
                }
            }
        }
        ignored
    }

    /// Whether the template lists the backends of an application with this protocol.
    pub(crate) fn serves(&self, protocol: Protocol) -> bool {
        self.render(protocol, |_| {}).contains(&BACKEND.to_string())
    }

    fn ignores(&self, protocol: Protocol, key: &str, change: Change) -> bool {
        let (usual, changed) = (self.render(protocol, |_| {}), self.render(protocol, change));
        // These keys change the text of an older template too, which then gets no pool, or a path map.
        let is_used = match key {
            "clients" | GUARDED => changed.contains(&CLIENT.to_string()),
            "redirect" => changed.contains(MOVED),
            // The name of the sample's cookie.
            "cookie" => changed.contains("scrimp-sample"),
            _ => changed != usual,
        };
        usual.contains(&BACKEND.to_string()) && !is_used
    }

    /// Renders a public application with two backends. Only the first can have another weight. An error gives an empty text.
    fn render(&self, protocol: Protocol, change: Change) -> String {
        let (port, listen) = const { (Port::new(8080).unwrap(), Port::new(8000).unwrap()) };
        let Ok(name) = "sample".parse() else { return String::new() };
        let mut app = App::new(name, protocol, port, listen);
        app.settings_mut().root.clients = Some(Clients::any());
        if protocol.transport() == Transport::Http {
            app.domains.extend("sample.example".parse());
        }
        change(&mut app);
        let second = App { weight: Weight::default(), ..app.clone() };
        let model = Model::new(&sample_pools(&[vec![app], vec![second]], self.now), self.environment);
        model.and_then(|model| self.template.render(&model).ok()).unwrap_or_default()
    }
}

/// Returns the pools for backends that offer these applications, all of them ready.
pub(crate) fn sample_pools(offers: &[Vec<App>], now: Instant) -> Pools {
    let member = |(number, apps): (u32, &Vec<App>)| Member {
        id: NodeId(u64::from(number) + 1),
        name: format!("sample-{number}").parse().ok(),
        role: Some(Role::Backend),
        address: SocketAddr::from((Ipv4Addr::from_bits(BACKEND.to_bits() + number), 1)),
        state: MemberState::Alive,
        since: SystemTime::UNIX_EPOCH,
        reach: Reach::Unknown,
        is_stopping: false,
        deploys: Default::default(),
        pass: None,
        is_behind_nat: false,
        offer: Some(Arc::new(Offer { apps: apps.iter().map(|app| (app.clone(), AppState::Ready)).collect() })),
    };
    let Ok(cluster) = "sample".parse() else { return Pools::default() };
    let roster = Roster { cluster, me: NodeId(0), members: (0..).zip(offers).map(member).collect() };
    let ports = offers.iter().flatten().map(|app| app.listen).collect();
    let allow = Allow { rules: vec![AllowRule { ports, ..AllowRule::default() }] };
    let direct = vec![ipnet::Ipv4Net::default().into()];
    let inputs =
        PoolInputs { settings: PoolSettings { allow, direct, ..PoolSettings::default() }, ..PoolInputs::default() };
    Pools::default().next(&roster, &inputs, now)
}
