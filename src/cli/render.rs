//! `scrimp render`: prints the configuration that generate mode would write, and changes nothing.
//!
//! The applications come from the running node (`/v1/apps`), or from a file in the same format.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context as _;
use scrimp_admin::view::{AppView, AppsView, BackendView};
use scrimp_config::{Config, args};
use scrimp_generate::TemplateSource;
use scrimp_model::app::{App, AppState, Offer, PolicyName};
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::{NodeName, Port};
use scrimp_model::pool::{ListedApp, ListedBackend, Machine, Pools, Rules};
use scrimp_report::log;
use scrimp_sys::address;

use super::{End, ask, inspect, print};
use crate::client::{Client, ClientError};

/// Maximum size of a roster file, enough for about 10,000 backends.
const ROSTER_BYTES_MAX: u64 = 16 << 20;

pub(super) async fn run(args: &args::Render) -> Result<(), End> {
    let config = inspect(&args.common)?;
    let (apps, others) = match &args.roster {
        // The file does not contain the balancer's address. On loopback, the balancer can reach backends that are on
        // loopback.
        Some(path) => (read(path)?, vec![member(ME, ([127, 0, 0, 1], 0).into())]),
        None => {
            let client =
                args::Client { config: args.common.config.clone(), admin: args.common.admin.clone(), role: None };
            let client = ask::client(&client).await?;
            (client.apps().await.map_err(anyhow::Error::new)?, others(&client).await.map_err(anyhow::Error::new)?)
        }
    };
    let mut roster = roster(&config, &apps)?;
    roster.members.extend(others);
    let addresses = address::local_addresses().unwrap_or_default().into_iter().map(|local| local.ip).collect();
    let listed = Arc::new(apps.apps.iter().filter(|app| has_priorities(app)).map(listed).collect::<Result<_, _>>()?);
    let rules = Rules { machine: Machine { addresses, ports: Vec::new() }, listed, ..config.lb.rules.clone() };
    let pools = Pools::default().next(&roster, &rules, std::time::Instant::now());
    for refused in &pools.refused {
        let text =
            format_args!("scrimp: application {} is left out: {}: {}", refused.app, refused.reason, refused.remedy);
        log::complain(text);
    }
    print(&scrimp_generate::preview(&settings(&config), &pools).map_err(anyhow::Error::new)?)
}

/// The id of the balancer that would use the configuration.
const ME: NodeId = NodeId(0);

/// Requests all members from the running node, without their offers. The addresses of the members decide which
/// addresses an offer may contain.
async fn others(client: &Client) -> Result<Vec<Member>, ClientError> {
    let (me, members) = (client.status().await?.node.id, client.members().await?.members);
    let there = members.into_iter().zip(u64::from(u32::MAX)..).filter(|(member, _)| member.state != "left");
    let others = there.filter_map(|(view, number)| {
        let id = if view.id == me { ME } else { NodeId(number) };
        let role = (view.role.as_deref() == Some(Role::Balancer.as_str())).then_some(Role::Balancer);
        let state = if view.state == "down" { MemberState::Down } else { MemberState::Alive };
        Some(Member { role, state, ..member(id, view.address.parse().ok()?) })
    });
    Ok(others.collect())
}

/// Returns a member with this address and no other facts.
fn member(id: NodeId, address: SocketAddr) -> Member {
    Member {
        id,
        name: None,
        role: None,
        address,
        state: MemberState::Alive,
        since: SystemTime::UNIX_EPOCH,
        reach: Reach::Unknown,
        offer: None,
    }
}

fn settings(config: &Config) -> scrimp_generate::Config {
    config.lb.generate.clone().unwrap_or_else(|| scrimp_generate::Config {
        template: TemplateSource::Nginx,
        target: PathBuf::from("/etc/nginx/conf.d/scrimp.conf"),
        check: None,
        reload: None,
        certificates: config.lb.certificates.clone(),
        backend_tls: config.lb.proxy.backend_tls.clone(),
    })
}

fn read(path: &Path) -> anyhow::Result<AppsView> {
    use std::io::Read as _;
    let mut text = String::new();
    let file = std::fs::File::open(path).with_context(|| format!("cannot open the roster {}", path.display()))?;
    file.take(ROSTER_BYTES_MAX)
        .read_to_string(&mut text)
        .with_context(|| format!("cannot read the roster {}", path.display()))?;
    serde_json::from_str(&text)
        .with_context(|| format!("{} is not a roster: use the output of `scrimp apps --json`", path.display()))
}

fn roster(config: &Config, view: &AppsView) -> anyhow::Result<Roster> {
    let mut offers: BTreeMap<(String, IpAddr, Reach), Offer> = BTreeMap::new();
    let mut without_backend: Vec<(App, AppState)> = Vec::new();
    for app in view.apps.iter().filter(|app| !has_priorities(app)) {
        if app.backends.is_empty() {
            without_backend.push((
                without_port(app).with_context(|| format!("application {:.80}", app.name))?,
                AppState::Starting,
            ));
        }
        for backend in &app.backends {
            let (ip, offered) = offered(app, backend)
                .with_context(|| format!("application {:.80}, backend {:.80}", app.name, backend.node))?;
            let reach = if backend.state == "suspected" { Reach::Silent } else { Reach::Unknown };
            offers.entry((backend.node.clone(), ip, reach)).or_default().apps.push(offered);
        }
    }
    let members = offers.into_iter().zip(1..).map(|(((node, ip, reach), offer), number)| {
        let name: NodeName = node.parse()?;
        // The gossip port is unknown. Port 0 cannot conflict with an application.
        let member = member(NodeId(number), SocketAddr::new(ip, 0));
        Ok(Member { name: Some(name), role: Some(Role::Backend), reach, offer: Some(Arc::new(offer)), ..member })
    });
    let mut members = members.collect::<anyhow::Result<Vec<_>>>()?;
    members.push(down(without_backend)?);
    Ok(Roster { cluster: config.cluster.name.clone(), me: ME, members })
}

/// Whether the backends of an application have priorities. Only lists name these.
fn has_priorities(app: &AppView) -> bool {
    app.backends.iter().any(|backend| backend.priority > 0)
}

fn listed(app: &AppView) -> anyhow::Result<ListedApp> {
    let backends = app.backends.iter().zip(1..).map(|(backend, number)| {
        let (ip, offered) = offered(app, backend)?;
        let reach = if backend.state == "suspected" { Reach::Silent } else { Reach::Unknown };
        let (name, offer) = (Some(backend.node.parse()?), Some(Arc::new(Offer { apps: vec![offered] })));
        let member = member(NodeId(u64::MAX - number), SocketAddr::new(ip, 0));
        Ok(ListedBackend { member: Member { name, reach, offer, ..member }, priority: backend.priority })
    });
    let backends = backends.collect::<anyhow::Result<_>>();
    let backends = backends.with_context(|| format!("application {:.80}", app.name))?;
    Ok(ListedApp { app: without_port(app)?, backends })
}

/// Returns a member that is down and offered these applications. Their routes then exist without a backend.
fn down(apps: Vec<(App, AppState)>) -> anyhow::Result<Member> {
    // This address is reserved for documentation.
    let member = member(NodeId(u64::MAX), ([192, 0, 2, 1], 0).into());
    let (name, offer) = (Some("down".parse()?), Some(Arc::new(Offer { apps })));
    Ok(Member { name, role: Some(Role::Backend), state: MemberState::Down, offer, ..member })
}

fn offered(app: &AppView, backend: &BackendView) -> anyhow::Result<(IpAddr, (App, AppState))> {
    let address: SocketAddr = backend.address.parse().with_context(|| format!("address {:?}", backend.address))?;
    let offered = App {
        port: port(address.port())?,
        weight: backend.weight.try_into()?,
        policy: backend.policy.as_deref().map(policy).transpose()?,
        ..without_port(app)?
    };
    let state = match backend.state.as_str() {
        "starting" => AppState::Starting,
        "draining" => AppState::Draining,
        _ => AppState::Ready,
    };
    Ok((address.ip(), (offered, state)))
}

fn without_port(app: &AppView) -> anyhow::Result<App> {
    let mut offered = App {
        domains: app.domains.iter().map(|domain| domain.parse()).collect::<Result<_, _>>()?,
        path: app.path.parse()?,
        ..App::new(app.name.parse()?, app.protocol.parse().map_err(anyhow::Error::msg)?, Port::MIN, port(app.listen)?)
    };
    offered.normalize();
    Ok(offered)
}

fn port(number: u16) -> anyhow::Result<Port> {
    Port::new(number).context("port 0")
}

fn policy(word: &str) -> anyhow::Result<PolicyName> {
    serde_json::from_value(word.into()).with_context(|| format!("policy {word:.80}"))
}
