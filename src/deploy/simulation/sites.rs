//! The sites of the simulation.

use scrimp_model::name::{AppName, ProgramName};
use scrimp_model::worker::ProgramKind;

use crate::restart::Version;
use crate::site::{App, Program, Site};

/// What a program serves. Each server has one application, with the program's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Auto,
    Fixed,
    Database,
    Worker,
}

impl Shape {
    pub(super) fn version(self) -> Version {
        Version {
            kind: if self == Self::Worker { ProgramKind::Worker } else { ProgramKind::Server },
            auto_ports: matches!(self, Self::Auto | Self::Database).into(),
            is_database: self == Self::Database,
        }
    }
}

/// One version of a site.
#[derive(Debug, Clone, Default)]
pub(super) struct Spec {
    pub(super) programs: Vec<(ProgramName, Shape)>,
    /// The applications without a program, such as static files.
    pub(super) others: Vec<AppName>,
}

impl Spec {
    pub(super) fn new(programs: &[(&str, Shape)], others: &[&str]) -> Self {
        Self {
            programs: programs.iter().map(|(name, shape)| (name.parse().unwrap(), *shape)).collect(),
            others: others.iter().map(|name| name.parse().unwrap()).collect(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.programs.is_empty() && self.others.is_empty()
    }

    pub(super) fn shape_of(&self, name: &ProgramName) -> Option<Shape> {
        self.programs.iter().find(|(own, _)| own == name).map(|(_, shape)| *shape)
    }

    pub(super) fn describe(&self) -> Site {
        let programs =
            self.programs.iter().map(|(name, shape)| Program { name: name.clone(), kind: shape.version().kind });

        let servers = self.programs.iter().filter(|(_, shape)| *shape != Shape::Worker);
        let of_servers = servers.map(|(name, shape)| app(name.clone().into(), Some(name.clone()), *shape));
        let others = self.others.iter().map(|name| app(name.clone(), None, Shape::Fixed));

        Site::new(programs.collect(), of_servers.chain(others).collect())
    }
}

fn app(name: AppName, program: Option<ProgramName>, shape: Shape) -> App {
    let Version { auto_ports, is_database, .. } = shape.version();
    App { name, program, has_auto_port: auto_ports > 0, is_database, is_internal: is_database }
}
