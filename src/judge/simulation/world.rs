//! A discrete-event simulation of visitors, balancers, gossip and backend programs, for testing outlier detection. It
//! runs the production code for pools, outlier detection (`Judge`) and the monitoring of deploys.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use scrimp_model::app::{App, AppState, Offer, Protocol};
use scrimp_model::deploy::{Takeover, TrafficReport};
use scrimp_model::member::{Member, NodeId, Role, Roster};
use scrimp_model::name::{NodeName, Port};
use scrimp_model::section::Section;
use scrimp_model::smoke::{Page, PageResult};
use scrimp_pools::backend::{Backend, IncidentKind, LATE, Lease, PathHash, QUICK};
use scrimp_pools::balance::Cookie;
use scrimp_pools::outlier::{Severity, SplitRequest, Symptom};
use scrimp_pools::pool::{PoolInputs, Pools};

use super::{Reply, Scenario, Visit, WARM_UP};
use crate::deploy::{SmokeStep, SmokeTrial, Watch, WatchState};
use crate::{INTERVAL, Judge, PageRequest};

const HOST: &str = "shop.example";

/// The port of program 0, the one that outlier detection is tested on. The other programs use the following ports.
const FIRST_PORT: u16 = 8000;

/// The seconds after which a visitor gives up.
const PATIENCE: f64 = 10.0;

/// The seconds after which a balancer rejects a queued request.
const HOLD: f64 = 5.0;

/// The fraction of gossip datagrams that the simulated network loses. A backend resends a lost offer after a second.
const LOSS: f64 = 0.05;

/// The results of one simulation. Times are in seconds since the simulated deploy or fault.
#[derive(Debug, Default)]
pub(super) struct Record {
    pub(super) is_refused: bool,
    pub(super) watch: Option<WatchState>,
    pub(super) ended: f64,
    /// When each balancer first found each program broken, by (program, balancer).
    pub(super) broken: BTreeMap<(usize, usize), f64>,
    pub(super) ejected_max: usize,
    pub(super) first_symptom: Option<(f64, Symptom)>,
    pub(super) last_symptom: Option<Symptom>,
    /// Whether, at the end of the simulation, any balancer reports an outlier backend or a symptom (a problem that
    /// ejecting a backend cannot fix).
    pub(super) has_problem: bool,
    /// The requests that visitors saw fail.
    pub(super) failed: u32,
    pub(super) requests: u32,
    /// The programs that have served each client.
    pub(super) used: BTreeMap<IpAddr, BTreeSet<usize>>,
}

enum Event {
    /// A visitor's request arrives. The value is the index of its traffic stream in the scenario.
    Arrival(usize),
    Late(u64),
    GiveUp(u64),
    /// A simulated backend program has processed a request: the program's index, the id of the request's `Job`, and the
    /// reply.
    Done(usize, u64, Reply),
    Tick(usize),
    Deploy,
    Takeover,
    WatchTick,
    /// A balancer receives an offer: the balancer's index, the offer's version, and whether GETs are diverted.
    Offer(usize, u64, bool),
    Report(usize, TrafficReport),
}

struct Request {
    balancer: usize,
    client: IpAddr,
    visit: Visit,
    came: f64,
    /// The program at which the first attempt has failed, and how.
    failed: Option<(Arc<Backend>, IncidentKind)>,
}

enum Job {
    Visitor(Request, Lease, Option<SplitRequest>),
    Check(usize, PageRequest),
}

#[derive(Default)]
struct Program {
    running: usize,
    /// The requests that wait for a thread, with their job ids. As in gunicorn, a request stays queued and is processed
    /// even if its client has disconnected.
    queue: VecDeque<(u64, Visit)>,
}

struct Balancer {
    judge: Judge,
    inputs: PoolInputs,
    pools: Pools,
    queue: VecDeque<Request>,
    /// The version of the newest offer that this balancer has from the deploying backend, and whether that offer
    /// diverts GETs to the old program.
    offer: Option<(u64, bool)>,
    /// The programs with a page check request in flight.
    asked: BTreeSet<usize>,
}

pub(super) struct World<'a> {
    scenario: &'a Scenario,
    start: Instant,
    time: f64,
    /// A counter that orders simultaneous events, and provides the ids of jobs and the versions of offers.
    numbers: u64,
    events: BTreeMap<(Instant, u64), (f64, Event)>,
    balancers: Vec<Balancer>,
    programs: Vec<Program>,
    /// The requests to backend programs whose response is still awaited, by job id, each with the time when it was
    /// sent.
    jobs: HashMap<u64, (f64, Job)>,
    cookies: HashMap<IpAddr, Cookie>,
    watch: Option<Watch>,
    reports: BTreeMap<NodeId, (NodeName, TrafficReport)>,
    record: Record,
}

fn program_at(port: u16) -> usize {
    (port - FIRST_PORT).into()
}

impl<'a> World<'a> {
    pub(super) fn run(scenario: &'a Scenario, balancers: usize, seed: u64) -> Record {
        fastrand::seed(seed);

        let balancer = |_| Balancer {
            judge: Judge::new(fastrand::u64(..)),
            inputs: PoolInputs::default(),
            pools: Pools::default(),
            queue: VecDeque::new(),
            offer: None,
            asked: BTreeSet::new(),
        };
        let mut world = Self {
            scenario,
            start: Instant::now(),
            time: -WARM_UP,
            numbers: 0,
            events: BTreeMap::new(),
            balancers: (0..balancers).map(balancer).collect(),
            programs: (0..scenario.programs).map(|_| Program::default()).collect(),
            jobs: HashMap::new(),
            cookies: HashMap::new(),
            watch: None,
            reports: BTreeMap::new(),
            record: Record::default(),
        };

        for index in 0..world.balancers.len() {
            world.compute_pools(index);
            world.after(fastrand::f64(), Event::Tick(index));
        }
        for (index, stream) in scenario.streams.iter().enumerate() {
            world.after(WARM_UP + stream.time.start, Event::Arrival(index));
        }
        if scenario.is_deploy {
            world.after(WARM_UP, Event::Deploy);
        }

        while !world.is_over() {
            let (_, (time, event)) = world.events.pop_first().unwrap();
            world.time = time;
            world.handle(event);
        }

        let mut findings = world.balancers.iter().map(|balancer| &balancer.pools.findings);
        let has_problem = findings.any(|one| !one.symptoms.is_empty() || !one.outliers.is_empty());
        Record { ended: world.time, has_problem, ..world.record }
    }

    fn is_over(&self) -> bool {
        self.record.is_refused
            || matches!(self.record.watch, Some(WatchState::Kept(_) | WatchState::MustRollBack(_)))
            || (!self.scenario.is_deploy && self.time >= self.scenario.seconds)
    }

    fn at(&self, time: f64) -> Instant {
        self.start + Duration::from_secs_f64(WARM_UP + time)
    }

    fn now(&self) -> Instant {
        self.at(self.time)
    }

    fn after(&mut self, seconds: f64, event: Event) {
        self.numbers += 1;
        self.events.insert((self.at(self.time + seconds), self.numbers), (self.time + seconds, event));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrival(stream) => self.arrive(stream),
            Event::Late(job) => {
                if let Some((_, Job::Visitor(request, lease, split))) = self.jobs.get(&job) {
                    request.report(lease.backend(), IncidentKind::Late);
                    if let Some(split) = split {
                        split.record_late();
                    }
                }
            }
            Event::GiveUp(job) => self.end_job(job, None),
            Event::Done(program, job, reply) => {
                self.programs[program].running -= usize::from(reply.takes_thread);
                self.start_jobs(program);
                self.end_job(job, Some(reply.status));
            }
            Event::Tick(balancer) => {
                self.judge(balancer);
                self.after(INTERVAL.as_secs_f64(), Event::Tick(balancer));
            }
            Event::Deploy => self.smoke_test(),
            Event::Takeover => {
                let ends = self.at(self.time + self.scenario.seconds);
                self.watch = Some(Watch::new([self.app(0)], ends, Duration::from_secs(self.scenario.deadline.into())));
                self.advance_watch();
            }
            Event::WatchTick => self.advance_watch(),
            Event::Offer(index, version, diverts_gets) => {
                self.balancers[index].offer = self.balancers[index].offer.max(Some((version, diverts_gets)));
                self.compute_pools(index);
            }
            Event::Report(index, report) => {
                self.reports.insert(NodeId(index as u64), (format!("lb{index}").parse().unwrap(), report));
            }
        }
    }

    fn app(&self, program: usize) -> App {
        let [port, listen] = [FIRST_PORT + program as u16, 80].map(|port| Port::new(port).unwrap());
        let mut app = App::new("web".parse().unwrap(), Protocol::Http, port, listen);
        app.domains = vec![HOST.parse().unwrap()];
        (self.scenario.settings)(app.settings_mut(), program);
        app
    }

    fn compute_pools(&mut self, index: usize) {
        let member = |id: usize, role, apps: &[(usize, AppState)]| Member {
            name: Some(format!("n{id}").parse().unwrap()),
            role: Some(role),
            offer: Some(Arc::new(Offer::new(apps.iter().map(|(at, state)| (self.app(*at), *state)).collect()))),
            ..Member::new(NodeId(id as u64), ([10, 0, 0, id as u8 + 1], 7377).into())
        };

        let mut members: Vec<Member> = (0..self.balancers.len()).map(|id| member(id, Role::Balancer, &[])).collect();
        if let Some((_, diverts_gets)) = self.balancers[index].offer {
            let mut backend = member(11, Role::Backend, &[(0, AppState::Ready), (1, AppState::Draining)]);
            let deadline_seconds = self.scenario.deadline;
            let takeover = Takeover { old: self.app(1).port, new: self.app(0).port, deadline_seconds, diverts_gets };
            backend.deploys.watched.push(takeover);
            members.push(backend);
        } else {
            let running = usize::from(self.scenario.is_deploy)..self.programs.len();
            members.extend(running.map(|at| member(10 + at, Role::Backend, &[(at, AppState::Ready)])));
        }

        let roster = Roster { cluster: "c".parse().unwrap(), me: NodeId(index as u64), members };
        let now = self.now();
        let Balancer { pools, inputs, .. } = &mut self.balancers[index];
        *pools = pools.next(&roster, inputs, now);
    }

    fn arrive(&mut self, index: usize) {
        let stream = &self.scenario.streams[index];
        if self.time > stream.time.end {
            return;
        }
        self.after(-(1.0 - fastrand::f64()).ln() / stream.rate, Event::Arrival(index));

        let number = fastrand::u16(..stream.clients);
        let client = IpAddr::from([9, index as u8, (number >> 8) as u8, number as u8]);
        let balancer = if stream.has_one_balancer { 0 } else { fastrand::usize(..self.balancers.len()) };

        let line = stream.line.replace('N', &fastrand::u32(..).to_string());
        for line in [&*line, "GET /static/a", "GET /static/b", "GET /static/c"].iter().take(1 + stream.assets) {
            let visit = Visit { line: (*line).to_owned(), has_cookies: true, is_first_try: true, ..Visit::default() };
            self.balancers[balancer].queue.push_back(Request {
                balancer,
                client,
                visit,
                came: self.time,
                failed: None,
            });
        }
        self.forward(balancer);
    }

    /// Sends the queued requests of a balancer, until the backends are at their connection limit.
    fn forward(&mut self, index: usize) {
        let pool = Arc::clone(&self.balancers[index].pools.routes[0].pool);
        while let Some(request) = self.balancers[index].queue.pop_front() {
            if self.time > request.came + HOLD {
                pool.backends[0].load.app().record_turned_away(self.now());
                continue;
            }

            let (method, path) = request.visit.line.split_once(' ').unwrap();
            let section = pool.ejection.has_splits().then(|| Section::of(method, path));
            let cookie = self.cookies.get(&request.client).copied();
            let Some(choice) = pool.pick_for_request(request.client, cookie, section.as_ref(), method == "GET", &[])
            else {
                return self.balancers[index].queue.push_front(request);
            };

            if choice.sets_cookie
                && let Some(cookie) = choice.lease.backend().cookie
            {
                self.cookies.insert(request.client, cookie);
            }
            self.attempt(request, choice.lease, choice.split);
        }
    }

    fn attempt(&mut self, request: Request, lease: Lease, split: Option<SplitRequest>) {
        let program = program_at(lease.backend().address.port());
        let is_at_old_program = self.balancers[request.balancer].offer.is_some() && program == 1;
        assert!(!is_at_old_program || request.visit.is("GET"), "the old program gets {}", request.visit.line);

        self.record.used.entry(request.client).or_default().insert(program);
        let job = self.send(program, request.visit.clone(), Job::Visitor(request, lease, split), PATIENCE);
        self.after(LATE.as_secs_f64(), Event::Late(job));
    }

    fn send(&mut self, program: usize, visit: Visit, job: Job, timeout: f64) -> u64 {
        let number = self.numbers;
        self.jobs.insert(number, (self.time, job));
        self.after(timeout, Event::GiveUp(number));

        if self.programs[program].queue.len() >= self.scenario.backlog {
            self.after(0.001, Event::Done(program, number, Reply { status: 500, seconds: 0.0, takes_thread: false }));
        } else {
            self.programs[program].queue.push_back((number, visit));
            self.start_jobs(program);
        }
        number
    }

    fn start_jobs(&mut self, program: usize) {
        while self.programs[program].running < self.scenario.threads
            && let Some((job, visit)) = self.programs[program].queue.pop_front()
        {
            let reply = self.scenario.reply(&Visit { program, time: self.time, ..visit });
            self.programs[program].running += usize::from(reply.takes_thread);

            let running: usize = self.programs.iter().map(|program| program.running).sum();
            let slowdown =
                if self.scenario.shares_processor { running as f64 / self.scenario.threads as f64 } else { 1.0 };
            let seconds = reply.seconds * (0.8 + 0.4 * fastrand::f64()) * slowdown.max(1.0);
            self.after(seconds, Event::Done(program, job, reply));
        }
    }

    /// Finishes a job with a response, or with a timeout if `status` is `None`.
    fn end_job(&mut self, number: u64, status: Option<u16>) {
        let Some((sent, job)) = self.jobs.remove(&number) else { return };
        let took = Duration::from_secs_f64(self.time - sent);
        let now = self.now();

        match job {
            Job::Check(index, request) => {
                let result = status.map_or(PageResult::TimedOut(took), |status| result_of(status, took));
                self.balancers[index].asked.remove(&program_at(request.target.1.port()));
                self.balancers[index].judge.record_result(&request, result, now);
                self.judge(index);
            }
            Job::Visitor(request, lease, split) => {
                let balancer = request.balancer;
                match status {
                    Some(status) => self.respond(request, &lease, split, status, took),
                    None => self.record.failed += 1,
                }
                drop(lease);
                self.forward(balancer);
            }
        }
    }

    /// Handles a response as the proxy does: records it, and, while a deploy runs an old and a new program, retries a
    /// failed GET at the other one.
    fn respond(&mut self, request: Request, lease: &Lease, split: Option<SplitRequest>, status: u16, took: Duration) {
        let backend = lease.backend();
        let has_failed = status >= 500;
        backend.load.record_response(status, self.now(), took);
        if let Some(split) = split {
            split.finish(has_failed);
        }

        if has_failed {
            lease.record_error(self.now());
            request.report(backend, IncidentKind::Failed);
        } else if status < 400 {
            backend.load.app().good_paths().record(request.hash(backend), || took < QUICK);
            if let Some((first, kind)) = &request.failed {
                request.report(first, *kind);
            }
        }

        let may_repeat = (has_failed || status == 404) && request.failed.is_none() && request.visit.is("GET");
        match backend.load.other_program() {
            Some(other) if may_repeat => {
                let kind = if has_failed { IncidentKind::Regressed } else { IncidentKind::Missing };
                let visit = Visit { is_first_try: false, ..request.visit };
                self.attempt(
                    Request { visit, failed: Some((Arc::clone(backend), kind)), ..request },
                    Lease::new(other),
                    None,
                );
            }
            _ => self.record.failed += u32::from(has_failed),
        }
    }

    fn judge(&mut self, index: usize) {
        let now = self.now();
        let Balancer { judge, pools, inputs, .. } = &mut self.balancers[index];
        let mut decisions = judge.update(pools, now);

        if *inputs.findings != decisions.findings {
            inputs.findings = Arc::new(decisions.findings);
            self.compute_pools(index);
            self.note_findings(index);
        }

        for request in decisions.requests {
            let program = program_at(request.target.1.port());
            assert!(self.balancers[index].asked.insert(program), "a backend has two page checks at a time");
            self.record.requests += 1;

            let line = format!("GET {}", request.page.target);
            let visit = Visit { line, has_cookies: !request.page.headers.is_empty(), ..Visit::default() };
            let timeout = request.timeout.as_secs_f64();
            self.send(program, visit, Job::Check(index, request), timeout);
        }

        if let Some((_, traffic)) = decisions.reports.pop_first()
            && fastrand::f64() > LOSS
        {
            self.after(0.3 * fastrand::f64(), Event::Report(index, TrafficReport::Counted(traffic)));
        }

        self.forward(index);
    }

    fn note_findings(&mut self, index: usize) {
        let pools = &self.balancers[index].pools;
        let record = &mut self.record;
        for ((_, address), _) in pools.findings.outliers.iter().filter(|(_, one)| one.severity != Severity::Unproven) {
            record.broken.entry((program_at(address.port()), index)).or_insert(self.time);
        }

        record.ejected_max = record.ejected_max.max(pools.routes[0].pool.ejection.ejected.len());
        if let Some(symptom) = pools.findings.symptoms.values().min() {
            record.first_symptom.get_or_insert_with(|| (self.time, symptom.clone()));
            record.last_symptom = Some(symptom.clone());
        }
    }

    /// Runs the smoke test of the new program, which has no other requests yet.
    fn smoke_test(&mut self) {
        let mut trial = SmokeTrial::new(self.at(self.scenario.deadline.into()));
        let mut program = 0;
        let mut time = 0.0;

        loop {
            let reply = self.scenario.reply(&Visit { line: "GET /".to_owned(), program, time, ..Visit::default() });
            let took = Duration::from_secs_f64(reply.seconds.min(PATIENCE));
            time += took.as_secs_f64();
            let result =
                if reply.seconds > PATIENCE { PageResult::TimedOut(took) } else { result_of(reply.status, took) };

            match trial.record_result(result, self.at(time)) {
                SmokeStep::Retry(pause) => time += pause.as_secs_f64(),
                SmokeStep::AskOld => program = 1,
                SmokeStep::Passed | SmokeStep::NoWorse(_) => return self.after(time, Event::Takeover),
                SmokeStep::Refused(_) => break,
            }
        }
        self.record.is_refused = true;
    }

    fn advance_watch(&mut self) {
        let now = self.now();
        let state = self.watch.as_mut().map(|watch| watch.update(&self.reports, now));

        if state != self.record.watch {
            for index in 0..self.balancers.len() {
                let delay = 0.3 * fastrand::f64() + if fastrand::f64() < LOSS { 1.0 } else { 0.0 };
                self.after(delay, Event::Offer(index, self.numbers, state == Some(WatchState::OldServesGets)));
            }
        }

        self.record.watch = state;
        self.after(0.1, Event::WatchTick);
    }
}

/// Converts a simulated HTTP status to the result of a request that tests a backend's page. In this simulation, 502
/// stands for a connection that closed without a valid response.
fn result_of(status: u16, took: Duration) -> PageResult {
    if status == 502 { PageResult::Broken("connection closed".to_owned()) } else { PageResult::Status(status, took) }
}

impl Request {
    fn hash(&self, backend: &Backend) -> PathHash {
        backend.load.app().good_paths().hash(HOST.as_bytes(), self.visit.line.as_bytes())
    }

    fn report(&self, backend: &Backend, kind: IncidentKind) {
        backend.load.report(kind, self.hash(backend), self.client, || {
            let (method, path) = self.visit.line.split('?').next().unwrap().split_once(' ').unwrap();
            let page = Page {
                host: Some(HOST.to_owned()),
                path: path.to_owned(),
                target: if method == "GET" { path.to_owned() } else { String::new() },
                headers: if kind == IncidentKind::Regressed {
                    vec![("cookie".into(), "a=b".into())]
                } else {
                    Vec::new()
                },
                timeout: Duration::ZERO,
            };
            (method.to_owned(), page)
        });
    }
}
