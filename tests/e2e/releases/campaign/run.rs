//! Runs one history, and checks what each command has promised: at its end, and again when all faults have ended.
//!
//! The checks rest on the processes of the backends and on the responses to visitors.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::thread;
use std::time::{Duration, Instant};

use support::poll_slowly;

use super::Tally;
use super::cluster::{Cluster, Page};
use super::command::{Command, Ending};
use super::plan::{BACKENDS, BALANCERS, Blow, Defect, Fault, History, Kind, Round};

/// Timeout for a round. Each of its commands may wait a minute for a lease, and another for a silent machine.
const ROUND_TIME: Duration = Duration::from_secs(300);

/// Timeout for the machines to agree: the end of a lease, the return of a member, and a deploy with its retry.
const AGREEMENT_TIME: Duration = Duration::from_secs(180);

/// The interval at which a round looks at its commands.
const TICK: Duration = Duration::from_millis(40);

struct Run<'a> {
    cluster: &'a mut Cluster,
    tally: &'a Tally,
    began: Instant,
    /// What has happened, for the report of a failure.
    story: String,
    /// The pages with which the history may end.
    possible: BTreeSet<Page>,
    ended: Vec<Command>,
    /// The faults so far.
    faults: Vec<&'a Fault>,
    /// The backends that a balancer may take for down.
    doubtful: BTreeSet<&'static str>,
}

/// Runs a history on a cluster whose machines agree, and leaves it so.
pub(super) fn history(cluster: &mut Cluster, number: usize, history: &History, tally: &Tally) {
    if history.makes_backups {
        cluster.make_backups();
    }

    let first = cluster.releases[&cluster.current].clone();
    let mut run = Run {
        cluster,
        tally,
        began: Instant::now(),
        story: format!("history {number}, from {first:?}: {history:?}\n"),
        possible: [first.clone()].into(),
        ended: Vec::new(),
        faults: Vec::new(),
        doubtful: BTreeSet::new(),
    };

    history.rounds.iter().for_each(|round| run.round(round));
    if history.is_patient {
        run.wait_without_dead_balancer();
    }
    run.finish(&first);

    let endings = run.ended.iter().filter_map(|one| Some(format!("{}: {}", one.kind.name(), one.ending?.name())));
    let events: Vec<_> = endings.chain(run.faults.iter().map(|fault| fault.name().to_owned())).collect();
    println!("history {number} holds after {} s: {}", run.began.elapsed().as_secs(), events.join("; "));
    tally.count("histories that hold");
}

impl<'a> Run<'a> {
    fn note(&mut self, text: &str) {
        writeln!(self.story, "{:>5.1} s: {text}", self.began.elapsed().as_secs_f64()).unwrap();
    }

    fn report(&self) -> String {
        format!("{}possible: {:?}\n{}", self.story, self.possible, self.cluster.describe())
    }

    #[track_caller]
    fn ensure(&self, holds: bool, promise: &str) {
        assert!(holds, "broken promise: {promise}\n{}", self.report());
    }

    fn round(&mut self, round: &'a Round) {
        let mut repair_at = None;
        if let Some(blow) = round.blow.as_ref().filter(|blow| blow.moment.is_none()) {
            repair_at = self.strike(blow);
            thread::sleep(blow.delay);
        }
        let earlier_faults = self.faults.len();
        let mut commands = self.start(round);

        let began = Instant::now();
        let (mut pending, mut strike_at) = (round.blow.as_ref().and_then(|blow| Some((blow, blow.moment?))), None);
        while commands.iter().any(|command| command.ending.is_none()) {
            thread::sleep(TICK);
            let is_alone = commands.len() == 1;
            for command in &mut commands {
                if let Some(ending) = command.new_ending() {
                    self.check_ending(command, ending, is_alone, self.faults.len() > earlier_faults);
                }
            }

            if let Some((blow, text)) = pending {
                // A fault whose moment never comes strikes at the end of the first command.
                strike_at =
                    strike_at.or_else(|| commands[0].output().contains(text).then(|| Instant::now() + blow.delay));
                if commands[0].ending.is_some() || strike_at.is_some_and(|time| time <= Instant::now()) {
                    if round.kills_command() {
                        commands[0].kill();
                    }
                    (repair_at, pending) = (self.strike(blow), None);
                }
            }
            if repair_at.take_if(|time| *time <= Instant::now()).is_some() {
                self.repair();
            }

            if began.elapsed() > ROUND_TIME {
                commands.iter().for_each(|command| self.note(&command.output()));
                self.ensure(false, "each command ends");
            }
        }
        self.conclude(commands);
    }

    /// Starts the commands of a round. One whose balancer is off goes to the other.
    fn start(&mut self, round: &Round) -> Vec<Command> {
        if BALANCERS.iter().all(|balancer| self.cluster.off.contains(balancer)) {
            self.repair();
        }

        let mut commands = Vec::new();
        for (deployer, (kind, wanted)) in round.commands.iter().enumerate() {
            let balancer = [wanted].into_iter().chain(&BALANCERS).find(|one| !self.cluster.off.contains(*one)).unwrap();
            let command = Command::start(self.cluster, deployer, *kind, balancer);
            self.note(&format!("{:?} begins at {balancer}: {:?}", command.kind, command.change));
            commands.push(command);
        }
        commands
    }

    /// Returns the time of the repair, if the fault is brief.
    fn strike(&mut self, blow: &'a Blow) -> Option<Instant> {
        self.note(&format!("{:?}", blow.fault));
        self.tally.count(&format!("fault: {}", blow.fault.name()));
        self.cluster.strike(&blow.fault);
        self.faults.push(&blow.fault);

        match blow.fault {
            Fault::PowerCut(machine) | Fault::Join(machine) => _ = self.doubtful.insert(machine),
            _ => {}
        }
        blow.length.map(|length| Instant::now() + length)
    }

    fn repair(&mut self) {
        self.note("repair");
        self.cluster.repair();
    }

    fn partitions(&self) -> impl Iterator<Item = &'a Vec<&'static str>> {
        self.faults.iter().filter_map(|fault| if let Fault::Partition(group) = fault { Some(group) } else { None })
    }

    /// Whether a backend has been running, and connected to this balancer, for the whole history.
    fn is_sound(&self, backend: &str, balancer: &str) -> bool {
        !self.doubtful.contains(backend)
            && self.partitions().all(|group| group.contains(&backend) == group.contains(&balancer))
    }

    /// Checks a command at the moment of its end. If it was not alone, the other one may be changing the machines.
    fn check_ending(&mut self, command: &Command, ending: Ending, is_alone: bool, was_struck: bool) {
        let Command { kind, balancer, change, .. } = command;
        let running = BACKENDS.map(|backend| self.cluster.running(backend));
        let output = command.output();
        self.note(&format!("{kind:?} at {balancer} ends as {ending:?}, and the backends run {running:?}\n{output}"));
        self.count_ending(command, ending);

        let is_new = !self.possible.iter().any(|page| change.is_in(page));
        for (backend, pages) in BACKENDS.into_iter().zip(&running) {
            let is_sound = self.is_sound(backend, balancer);
            match ending {
                Ending::Done(_) if is_sound || !was_struck && command.lists(backend) => {
                    let has_served = || self.cluster.starts(backend).iter().any(|(page, _)| change.is_in(page));
                    let serves = !pages.is_empty() && pages.iter().all(|page| change.is_in(page));
                    self.ensure(serves || !is_alone && has_served(), &format!("after status 0, {backend} serves it"));
                }
                Ending::Failed if is_sound => {
                    let keeps_it = is_new && pages.iter().any(|page| change.is_in(page));
                    self.ensure(!pages.is_empty() && !keeps_it, &format!("after a failure, {backend} is back"));
                }
                _ => {}
            }
        }

        if self.faults.is_empty() {
            let must_fail = matches!(kind, Kind::Broken(_)) || output.contains("is not kept");
            let is_right = if must_fail { ending == Ending::Failed } else { matches!(ending, Ending::Done(_)) };
            self.ensure(is_right, "without a fault, a good release succeeds and a broken one fails");
        }
        if self.faults.is_empty() && is_alone {
            let pages = self.after(&self.possible, command);
            let is_expected = |visit: &String| pages.iter().any(|page| visit.starts_with(&format!("{page:?} ")));
            let visits: Vec<_> = BALANCERS.iter().flat_map(|balancer| self.cluster.visits(balancer)).collect();
            self.ensure(visits.iter().all(is_expected), &format!("visitors get the result at once, not {visits:?}"));
        }
    }

    fn count_ending(&self, command: &Command, ending: Ending) {
        let event = format!("{}: {}", command.kind.name(), ending.name());
        self.tally.count(&event);
        if matches!(ending, Ending::Done(_)) && !self.faults.is_empty() {
            self.tally.count(&format!("{event} after a fault"));
        }
    }

    /// Returns the pages that can follow from these by a command that has ended.
    fn after(&self, pages: &BTreeSet<Page>, command: &Command) -> BTreeSet<Page> {
        // Rollouts that share no machine can both succeed, and either may win.
        let is_split = self.partitions().any(|group| group.len() > 1);
        let runs_nowhere = matches!(command.kind, Kind::Broken(Defect::Prepare | Defect::Migration | Defect::Start));

        let changed = pages.iter().map(|page| command.change.applied_to(page));
        match command.ending {
            _ if runs_nowhere => pages.clone(),
            Some(Ending::Failed) => pages.clone(),
            Some(Ending::Done(_)) if !is_split => changed.collect(),
            _ => changed.chain(pages.iter().cloned()).collect(),
        }
    }

    /// Works out which pages are possible after the commands of a round.
    fn conclude(&mut self, commands: Vec<Command>) {
        let number = |command: &Command| match command.ending {
            Some(Ending::Done(number)) if command.kind != Kind::Rollback => Some(number),
            _ => None,
        };
        let in_order = |first, second| self.after(&self.after(&self.possible, first), second);

        self.possible = match &commands[..] {
            [one, other] => {
                let has_waited = commands.iter().any(|command| command.output().contains("waiting for another"));
                self.tally.count(if has_waited { "two deployers: one has waited" } else { "two deployers: no wait" });

                match number(one).zip(number(other)) {
                    Some((one_number, other_number)) if one_number < other_number => in_order(one, other),
                    Some((one_number, other_number)) if one_number > other_number => in_order(other, one),
                    _ => &in_order(one, other) | &in_order(other, one),
                }
            }
            alone => self.after(&self.possible, &alone[0]),
        };

        commands.iter().for_each(Command::remove_obstacle);
        self.ended.extend(commands);
    }

    /// Checks that the machines need no dead balancer to agree, if that is the only fault.
    fn wait_without_dead_balancer(&mut self) {
        let alive: Vec<_> = BALANCERS.into_iter().filter(|balancer| !self.cluster.off.contains(balancer)).collect();
        if alive.len() == 1 && self.cluster.off.len() == 1 && self.partitions().next().is_none() {
            self.wait_for_agreement(&alive);
            self.tally.count("agreement without a dead balancer");
        }
    }

    fn wait_for_agreement(&mut self, balancers: &[&str]) -> (u64, Page) {
        let promise = "all machines end with the same release";
        let (number, page) =
            poll_slowly(AGREEMENT_TIME, promise, || self.report(), || self.cluster.agreement(balancers));
        self.note(&format!("{balancers:?} and all backends agree on release {number}, {page:?}"));
        self.ensure(self.possible.contains(&page), "the commands explain the release with which all end");
        (number, page)
    }

    /// Ends all faults, and checks the end of a history that has begun with the page `first`.
    fn finish(&mut self, first: &Page) {
        self.repair();
        let (number, page) = self.wait_for_agreement(&BALANCERS);
        let known = self.cluster.releases.insert(number, page.clone());
        self.cluster.current = number;
        self.ensure(known.is_none_or(|known| known == page), "a number keeps its release");

        let migrations = self.cluster.migrations();
        self.ensure(migrations.values().all(|count| *count == 1), &format!("no migration runs twice: {migrations:?}"));
        self.ensure(migrations.contains_key(&page.version), "the code that runs has had its migration");

        for Command { kind, change, ending, .. } in &self.ended {
            match ending {
                Some(Ending::Done(_)) => {
                    self.ensure(page != *first, "no fault undoes a success");
                    let has_migrated = change.version.as_ref().is_none_or(|version| migrations.contains_key(version));
                    self.ensure(has_migrated, &format!("{kind:?} has had its migration"));
                }
                Some(Ending::CutOff) if change.is_in(&page) => self.tally.count("cut off: all end with the change"),
                Some(Ending::CutOff) => self.tally.count("cut off: all end without the change"),
                _ => {}
            }
        }
    }
}
