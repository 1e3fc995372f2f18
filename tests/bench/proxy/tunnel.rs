//! The rows with a backend behind the tunnel, without a delay: the CPU time of both machines for one request.

use crate::contest::{Bench, Goal, Sample, Unit};
use crate::link::Host;
use crate::pairs::{Pairs, Site, Source};
use crate::peers::Kind;
use crate::site::{Browsers, IMAGES, PAGES, SINGLE, SINGLE_PAGE};

/// The sources of responses in these rows.
#[derive(Clone, Copy)]
enum Server {
    KeepingProgram,
    ClosingProgram,
    Files,
}

impl Bench {
    pub fn tunnel_page(&mut self) -> anyhow::Result<()> {
        self.cpu_time(Server::KeepingProgram, &PAGES, 0.9)
    }

    pub fn tunnel_single(&mut self) -> anyhow::Result<()> {
        self.cpu_time(Server::KeepingProgram, &SINGLE_PAGE, 0.9)
    }

    pub fn tunnel_small(&mut self) -> anyhow::Result<()> {
        self.cpu_time(Server::KeepingProgram, &SINGLE, 0.9)
    }

    pub fn tunnel_image(&mut self) -> anyhow::Result<()> {
        self.cpu_time(Server::KeepingProgram, &IMAGES, f64::INFINITY)
    }

    pub fn tunnel_close(&mut self) -> anyhow::Result<()> {
        self.cpu_time(Server::ClosingProgram, &PAGES, 1.0)
    }

    pub fn tunnel_file(&mut self) -> anyhow::Result<()> {
        self.cpu_time(Server::Files, &PAGES, 1.25)
    }

    pub fn tunnel_large_file(&mut self) -> anyhow::Result<()> {
        self.cpu_time(Server::Files, &IMAGES, 1.0)
    }

    /// Returns the programs of this run that have a configuration for two machines.
    pub fn pair_kinds(&self) -> Vec<Kind> {
        let has_pair = |kind: &&Kind| matches!(kind, Kind::Scrimp { .. } | Kind::Nginx | Kind::Haproxy);
        self.kinds.iter().filter(has_pair).cloned().collect()
    }

    /// Adds the samples of each of [`Bench::pair_kinds`] to the table. `limit` applies to the ratio to two nginx.
    pub fn judge_pairs(&mut self, work: &str, unit: Unit, limit: f64, samples: &[Vec<Sample>]) {
        let kinds = self.pair_kinds();
        let names: Vec<&str> = kinds.iter().map(Kind::name).collect();
        let summary = self.summarize(unit, &names, samples);

        for goal in [Goal { against: "nginx", limit }, Goal { against: "haproxy", limit: f64::INFINITY }] {
            let mut verdict = self.verdict(unit, &goal, &summary);
            work.clone_into(&mut verdict.work);
            self.report.verdicts.push(verdict);
        }
    }

    fn cpu_time(&mut self, server: Server, browsers: &Browsers, limit: f64) -> anyhow::Result<()> {
        let origins = &self.setup.origins;
        let source = match server {
            Server::KeepingProgram => Source::Program(origins.addresses[0]),
            Server::ClosingProgram => Source::Program(origins.closing),
            Server::Files => Source::Files(origins),
        };
        let host = Host::LOOPBACK;
        let site = Site { setup: &self.setup, near: &host, far: &host, source, backends: 1 };
        let pairs = Pairs::start(&self.pair_kinds(), &[site])?;

        let samples = self.measure(&pairs.0, |pair| {
            let load = || browsers.run(pair.address, format!("--duration={}", self.options.seconds));
            Sample::take(pair.kind.name(), &pair.tree(), load)
        })?;
        drop(pairs);

        self.judge_pairs(self.row.title, Unit::Time("request"), limit, &samples);
        Ok(())
    }
}
