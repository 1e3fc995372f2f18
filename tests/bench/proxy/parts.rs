//! The rows that measure parts of scrimp inside the benchmark's own process.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, ensure};
use scrimp_generate::TemplateSource;
use scrimp_model::app::{App, AppState, Offer, PolicyName, Protocol};
use scrimp_model::certificate::ManagedSummary;
use scrimp_model::member::{Member, MemberState, NodeId, Reach, Role, Roster};
use scrimp_model::name::Port;
use scrimp_pools::backend::Load;
use scrimp_pools::pool::{PoolInputs, Pools, PortRoutes};

use crate::contest::{Bench, median};

/// Goal: picking one of [`MANY_BACKENDS`] takes at most this much longer than picking one of 3.
const PICK_MORE_NS: f64 = 200.0;
const MANY_BACKENDS: u16 = 10_000;
const RENDER_MAX_MS: f64 = 100.0;

impl Bench {
    pub fn pick(&mut self) -> anyhow::Result<()> {
        if !is_optimized() {
            return Ok(());
        }
        println!("  {:20} {:>8} {:>8} {:>8}", "ns, in this program", "of 3", "of 10,000", "ratio");
        let policies = [
            ("round-robin", PolicyName::RoundRobin),
            ("random", PolicyName::Random),
            ("least-connections", PolicyName::LeastConnections),
            ("two-choices", PolicyName::TwoChoices),
            ("hash", PolicyName::Hash),
        ];
        for (name, policy) in policies {
            let few = pools(3, policy)?;
            let many = pools(MANY_BACKENDS, policy)?;
            // Measure both in turns, because the speed of the machine may change.
            let samples: Vec<(f64, f64)> = (0..self.options.rounds).map(|_| (pick_ns(&few), pick_ns(&many))).collect();
            let few = median(samples.iter().map(|(few, _)| *few).collect());
            let many = median(samples.iter().map(|(_, many)| *many).collect());
            println!("  {name:20} {few:>8.0} {many:>8.0} {:>8.2}", many / few);
            // The larger pool does not fit into the CPU caches, so picking may take a little longer. It must not scan
            // all backends.
            self.judge(&format!("Picking with {name}: 10,000 backends, more than 3"), many - few, PICK_MORE_NS, "ns");
        }
        Ok(())
    }

    pub fn render(&mut self) -> anyhow::Result<()> {
        if !is_optimized() {
            return Ok(());
        }
        let pools = pools(MANY_BACKENDS, PolicyName::RoundRobin)?;
        let config = scrimp_generate::Config {
            template: TemplateSource::Nginx,
            target: self.setup.directory.join("rendered.conf"),
            check: None,
            reload: None,
            certificates: Vec::new(),
            backend_tls: scrimp_generate::BackendTls::default(),
            lb: scrimp_generate::LbSettings::default(),
        };
        let mut samples = Vec::new();
        for _ in 0..self.options.rounds {
            let began = Instant::now();
            let text = scrimp_generate::preview(&config, &pools, &ManagedSummary::default())?;
            samples.push(began.elapsed().as_secs_f64());
            let servers = text.lines().filter(|line| line.trim_start().starts_with("server 10.")).count();
            ensure!(
                servers == usize::from(MANY_BACKENDS),
                "the configuration contains {servers} of {MANY_BACKENDS} backends"
            );
        }
        let millis = median(samples) * 1e3;
        println!("  {millis:.1} ms");
        self.judge(self.row.title, millis, RENDER_MAX_MS, "ms");
        Ok(())
    }
}

/// Returns whether this process is an optimized build, and prints a note if it is not.
pub fn is_optimized() -> bool {
    if cfg!(debug_assertions) {
        println!("  left out: measuring inside the benchmark needs an optimized build of it");
    }
    !cfg!(debug_assertions)
}

/// Makes the pools for one application with this number of backends.
fn pools(backends: u16, policy: PolicyName) -> anyhow::Result<Pools> {
    let port = Port::new(80).context("no port")?;
    let name = "web".parse().map_err(|_| anyhow::anyhow!("no name"))?;
    let mut app = App::new(name, Protocol::Http, Port::new(8080).context("no port")?, port);
    app.settings_mut().policy = Some(policy);
    let member = |at: u16| {
        let [high, low] = at.to_be_bytes();
        anyhow::Ok(Member {
            id: NodeId(u64::from(at) + 1),
            name: format!("n{at}").parse().ok(),
            role: Some(Role::Backend),
            address: SocketAddr::from(([10, 0, high, low], 7377)),
            state: MemberState::Alive,
            since: SystemTime::UNIX_EPOCH,
            reach: Reach::Unknown,
            distance: None,
            is_stopping: false,
            version: None,
            deploys: Default::default(),
            pass: None,
            is_behind_nat: false,
            offer: Some(std::sync::Arc::new(Offer::new(vec![(app.clone(), AppState::Ready)]))),
        })
    };
    let members: anyhow::Result<Vec<Member>> = (0..backends).map(member).collect();
    let cluster = "bench".parse().map_err(|_| anyhow::anyhow!("no name"))?;
    let roster = Roster { cluster, me: NodeId(0), members: members? };
    Ok(Pools::default().next(&roster, &PoolInputs::default(), Instant::now()))
}

/// Returns the time in ns to find the route of a request, choose a backend and release it.
fn pick_ns(pools: &Pools) -> f64 {
    const PICKS: u32 = 20_000;
    let port = Port::new(80).expect("not 0");
    let began = Instant::now();
    let mut picks = 0;
    // Stop after 100 ms: all picks of the hash policy with many backends would take a minute.
    while picks < PICKS && began.elapsed() < Duration::from_millis(100) {
        let Some(PortRoutes::Http(routes)) = pools.tcp_port_routes(port) else { return f64::NAN };
        let client = [192, 0, 2, picks as u8].into();
        let lease = routes.find("www.example.com", "/").and_then(|pool| pool.pick(client, &[]));
        assert!(std::hint::black_box(lease).is_some(), "no backend was picked");
        picks += 1;
    }
    began.elapsed().as_nanos() as f64 / f64::from(picks)
}

/// Returns how long it takes to count a response and its time.
pub fn count_ns() -> f64 {
    const RESPONSES: u32 = 100_000;
    let (load, began) = (Load::default(), Instant::now());
    for micros in 0..RESPONSES {
        std::hint::black_box(&load).record_response(200, began, Duration::from_micros(u64::from(micros)));
    }
    began.elapsed().as_nanos() as f64 / f64::from(RESPONSES)
}
