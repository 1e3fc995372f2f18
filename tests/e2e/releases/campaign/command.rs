//! A deploy or a rollback that runs in the background.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;

use rustix::process::{Pid, Signal, kill_process_group};
use support::Running;

use super::cluster::{Cluster, Page, configure, remove};
use super::plan::{Defect, Kind};

/// The texts with which a command promises that its change will never be current.
const FAILURES: [&str; 3] = ["the rollout of shop has failed", "shop is unchanged", "nothing has changed"];

/// The parts of the page that a command sets.
#[derive(Debug, Clone, Default)]
pub(super) struct Change {
    pub(super) version: Option<String>,
    greeting: Option<String>,
}

/// What the end of a command promises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// Status 0, for the release with this number.
    Done(u64),
    Failed,
    /// The change was committed, but another may have replaced it.
    Unconfirmed,
    /// The command or its balancer has died.
    CutOff,
}

pub(super) struct Command {
    pub(super) kind: Kind,
    pub(super) balancer: &'static str,
    pub(super) change: Change,
    pub(super) ending: Option<Ending>,
    process: Running,
    output: PathBuf,
    /// The file that makes one machine refuse the release.
    obstacle: Option<PathBuf>,
}

impl Change {
    pub(super) fn applied_to(&self, page: &Page) -> Page {
        Page {
            version: self.version.as_ref().unwrap_or(&page.version).clone(),
            greeting: self.greeting.as_ref().unwrap_or(&page.greeting).clone(),
        }
    }

    pub(super) fn is_in(&self, page: &Page) -> bool {
        self.applied_to(page) == *page
    }
}

impl Ending {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Done(_) => "status 0",
            Self::Failed => "failed",
            Self::Unconfirmed => "unconfirmed",
            Self::CutOff => "cut off",
        }
    }
}

impl Command {
    /// Starts a command. A rollback goes to the newest earlier release. Without one, the variables change in its place.
    pub(super) fn start(cluster: &mut Cluster, deployer: usize, kind: Kind, balancer: &'static str) -> Self {
        let (version, greeting) = (cluster.new_name("v"), cluster.new_name("g"));
        let earlier = cluster.releases.iter().rfind(|(number, _)| **number != cluster.current);
        let kind = if kind == Kind::Rollback && earlier.is_none() { Kind::Variables } else { kind };

        let laptop = cluster.laptop(deployer);
        configure(laptop, balancer);
        laptop.write("version", &version);
        laptop.write("shop.env", &format!("GREETING={greeting}\n"));

        let commit = "git add --all; git commit --quiet --message Change; rm -f broken-*; exec sh ~/deploy .";
        let broken = |step| format!("touch broken-{step}; {commit}");
        let code = Change { version: Some(version.clone()), greeting: None };
        let mut obstacle = None;
        let (line, change) = match (kind, earlier) {
            (Kind::Rollback, Some((number, Page { version, greeting }))) => (
                format!(r#""$MACHINES/{balancer}/enter" scrimp rollback shop {number}"#),
                Change { version: Some(version.clone()), greeting: Some(greeting.clone()) },
            ),
            (Kind::Variables | Kind::Rollback, _) => {
                ("sh ~/deploy . --env".to_owned(), Change { version: None, greeting: Some(greeting) })
            }
            (Kind::Code, _) => (commit.to_owned(), code),
            (Kind::CodeAndVariables, _) => {
                (format!("{commit} HEAD --env"), Change { greeting: Some(greeting), ..code })
            }
            (Kind::Broken(Defect::Prepare), _) => (broken("prepare"), code),
            (Kind::Broken(Defect::Migration), _) => (broken("migration"), code),
            (Kind::Broken(Defect::Start), _) => (broken("start"), code),
            (Kind::Broken(Defect::On(machine)), _) => {
                File::create(obstacle.insert(cluster.world.path(machine, &format!("/srv/refuses-{version}")))).unwrap();
                (commit.to_owned(), code)
            }
        };

        let output = cluster.world.lab.cluster.path(&format!("output-{version}"));
        let file = File::create(&output).unwrap();
        let process = laptop.command(&line).process_group(0).stdout(file.try_clone().unwrap()).stderr(file).spawn();
        Self { kind, balancer, change, ending: None, process: Running(process.unwrap()), output, obstacle }
    }

    pub(super) fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    /// Kills all processes of a command that has not ended.
    pub(super) fn kill(&self) {
        if self.ending.is_none() {
            kill_process_group(Pid::from_child(&self.process.0), Signal::KILL).unwrap();
        }
    }

    /// Returns the ending, but only at the first call after it.
    pub(super) fn new_ending(&mut self) -> Option<Ending> {
        let status = self.process.0.try_wait().unwrap().filter(|_| self.ending.is_none())?;
        let output = self.output();

        let ending = if status.success() {
            let number = || output.split_once("shop: release ")?.1.split(' ').next()?.parse().ok();
            Ending::Done(number().unwrap_or_else(|| panic!("status 0 names no release:\n{output}")))
        } else if FAILURES.iter().any(|text| output.contains(text)) {
            Ending::Failed
        } else if output.contains(" current, but ") {
            Ending::Unconfirmed
        } else {
            Ending::CutOff
        };
        Some(*self.ending.insert(ending))
    }

    /// Whether the command has said that this backend runs its release.
    pub(super) fn lists(&self, backend: &str) -> bool {
        self.output().lines().any(|line| line.starts_with("shop: release ") && line.contains(backend))
    }

    /// Lets all machines run the release from now on, if only one could not.
    pub(super) fn remove_obstacle(&self) {
        self.obstacle.iter().for_each(|path| remove(path));
    }
}
