//! Decides whether this balancer serves the applications that a backend has asked about.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::Ordering;
use std::time::Duration;

use scrimp_generate::dry_run;
use scrimp_model::app::{App, AppState, Protocol};
use scrimp_model::member::Member;
use scrimp_model::name::AppName;
use scrimp_model::rollout::Question;
use scrimp_pools::backend::CONNECT_PROBE_TIMEOUT;
use scrimp_pools::pool::Pools;
use scrimp_report::{ListenReport, OfferProblem, UnservedRoute, Verdict};
use scrimp_sys::watch::Watched as _;

use super::Serving;

/// The faults that the applications of one backend had before their last deploy.
pub(super) type KnownFaults = BTreeSet<(AppName, Fault)>;

/// Identifies a fault of an application across versions, although the new version has another port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Unreachable,
    /// A refusal, by the hash of its cause. A hash keeps the memory small, however many domains are refused.
    Refused(u64),
}

impl Fault {
    fn refused(cause: impl std::hash::Hash) -> Self {
        Self::Refused(BuildHasherDefault::<DefaultHasher>::default().hash_one(cause))
    }
}

/// This balancer's view of the applications that a backend has asked about.
pub(super) struct Rollout<'a> {
    pub(super) member: &'a Member,
    pub(super) question: &'a Question,
    /// The problems that this balancer reports to the backend.
    pub(super) problems: &'a [OfferProblem],
    pub(super) pools: &'a Pools,
    pub(super) serving: &'a Serving,
}

impl Rollout<'_> {
    /// Returns whether each ready application has been reached by a probe, or has failed for long enough. `waited` is
    /// the time since the backend has asked.
    pub(super) fn is_probed(&self, waited: Duration) -> bool {
        let is_probed = |app: &App| {
            // Give a new tunnel or a restarted application the usual time, before a failure counts.
            if self.connect_failure(app).is_some() {
                return waited >= CONNECT_PROBE_TIMEOUT;
            }

            // A refused application has no endpoint to probe, and UDP cannot be probed.
            let key = (app.name.clone(), self.pools.address_of(self.member, app));
            match self.pools.endpoints.get(&key) {
                Some(endpoint) => app.protocol == Protocol::Udp || endpoint.load.is_probed.load(Ordering::Relaxed),
                None => self.refusals(app).next().is_some(),
            }
        };

        self.asked_apps().all(is_probed)
    }

    /// Returns whether the proxy or the generator has tried to apply at least `revision` of the pools.
    pub(super) fn is_loaded(&self, revision: u64) -> bool {
        // scrimp relays internal applications itself, straight from the pools.
        if self.asked_apps().all(App::is_internal) {
            return true;
        }

        match self.serving {
            Serving::NotYet => false,
            Serving::Proxy { counters, .. } => counters.revision.get() >= revision,
            Serving::Generate { report, .. } => report.get().revision >= revision,
        }
    }

    /// Returns the worst fault that is not in `baseline`.
    pub(super) fn judge(&self, baseline: &KnownFaults) -> Verdict {
        // No baseline excuses a file that is not loaded, because nginx or HAProxy then still uses the old version. One
        // that has stopped needs no old version: it loads the new file when it starts.
        if let Serving::Generate { report, .. } = self.serving
            && let report = report.get()
            && let Some(error) = &report.error
            && !report.is_down
            && !self.asked_apps().all(App::is_internal)
        {
            return dry_run::cannot_load(error);
        }

        let new_faults = self.asked_apps().flat_map(|app| {
            let is_new = |(fault, _): &(Fault, Verdict)| !baseline.contains(&(app.name.clone(), fault.clone()));
            self.faults(app).into_iter().filter(is_new).map(|(_, verdict)| verdict).collect::<Vec<_>>()
        });
        new_faults.max().unwrap_or(Verdict::Passed)
    }

    /// Replaces the entries of `baseline` for the applications of the question with their current faults.
    pub(super) fn record(&self, baseline: &mut KnownFaults) {
        let is_offered = |name: &AppName| self.offered().any(|(app, _)| app.name == *name);
        baseline.retain(|(name, _)| is_offered(name) && !self.question.covers(name));

        for (app, state) in self.offered().filter(|(app, _)| self.question.covers(&app.name)) {
            baseline.extend(self.faults(app).into_iter().map(|(fault, _)| (app.name.clone(), fault)));

            // Nobody knows whether this balancer could reach a program that is down. It must not block the repair.
            if *state == AppState::Starting {
                baseline.insert((app.name.clone(), Fault::Unreachable));
            }
        }

        // A balancer that reaches no application of this backend will not serve a new one either.
        let mut ready = self.ready_apps().peekable();
        let reaches_nothing = ready.peek().is_some() && ready.all(|app| self.connect_failure(app).is_some());
        if reaches_nothing && let Question::Baseline(names) = self.question {
            baseline.extend(names.iter().map(|name| (name.clone(), Fault::Unreachable)));
        }
    }

    /// Returns the faults of `app`, each with the verdict that it causes.
    fn faults(&self, app: &App) -> Vec<(Fault, Verdict)> {
        let refuses = |problem: &OfferProblem| Verdict::Refuses(problem.failure().into());
        let mut faults: Vec<_> =
            self.refusals(app).map(|problem| (Fault::refused(problem.to_string()), refuses(problem))).collect();

        if let Some(problem) = self.connect_failure(app) {
            faults.push((Fault::Unreachable, Verdict::CannotConnect(problem.failure().into())));
        }

        match self.serving {
            _ if app.is_internal() => {}
            Serving::NotYet => {}
            Serving::Proxy { listeners, .. } => {
                let is_own =
                    |port: &&ListenReport| port.port == app.listen && port.transport == app.protocol.transport();
                if let Some(error) = listeners.get().iter().filter(is_own).find_map(|port| port.error.clone()) {
                    let problem = OfferProblem::Refused(app.name.clone(), error.into());
                    faults.push((Fault::refused(app.listen), refuses(&problem)));
                }
            }
            Serving::Generate { report, .. } => {
                let is_own = |route: &&UnservedRoute| {
                    route.app == app.name && self.member.name.as_ref().is_some_and(|name| route.nodes.contains(name))
                };
                for route in report.get().unserved.iter().filter(is_own) {
                    faults.push((Fault::refused((app.listen, route.cause.description())), dry_run::refuses(route)));
                }
            }
        }
        faults
    }

    fn offered(&self) -> impl Iterator<Item = &(App, AppState)> {
        self.member.offer.iter().flat_map(|offer| &offer.apps)
    }

    /// Returns the backend's applications that this balancer is expected to send requests to.
    fn ready_apps(&self) -> impl Iterator<Item = &App> {
        // scrimp relays internal applications itself, even in generate mode.
        let is_supported = |app: &&App| match self.serving {
            Serving::Generate { report, .. } if !app.is_internal() => {
                report.get().transports.contains(&app.protocol.transport())
            }
            _ => true,
        };

        let ready = self.offered().filter(|(_, state)| matches!(state, AppState::Ready | AppState::Busy));
        ready.map(|(app, _)| app).filter(is_supported)
    }

    fn asked_apps(&self) -> impl Iterator<Item = &App> {
        self.ready_apps().filter(|app| self.question.covers(&app.name))
    }

    fn connect_failure(&self, app: &App) -> Option<&OfferProblem> {
        self.problems.iter().find(|problem| problem.is_unreachable(app))
    }

    fn refusals(&self, app: &App) -> impl Iterator<Item = &OfferProblem> {
        self.problems
            .iter()
            .filter(move |problem| matches!(problem, OfferProblem::Refused(name, _) if *name == app.name))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;
    use std::time::Instant;

    use scrimp_model::app::{Offer, Transport};
    use scrimp_model::member::{Reach, Roster};
    use scrimp_model::name::Port;
    use scrimp_pools::pool::PoolInputs;
    use scrimp_report::GenerateReport;
    use tokio::sync::{mpsc, watch};

    use super::*;

    fn app(name: &str, port: u16) -> App {
        App::new(name.parse().unwrap(), Protocol::Http, Port::new(port).unwrap(), Port::new(80).unwrap())
    }

    fn unreachable(app: &App) -> OfferProblem {
        OfferProblem::Unreachable(app.name.clone(), ([10, 0, 0, 1], app.port.get()).into(), "no route".into())
    }

    fn refused(app: &App, cause: &str) -> OfferProblem {
        OfferProblem::Refused(app.name.clone(), cause.into())
    }

    /// A balancer with nginx, and the baseline that it has recorded for one backend.
    #[derive(Default)]
    struct Balancer {
        baseline: KnownFaults,
        nginx_error: Option<&'static str>,
    }

    impl Balancer {
        /// Replies to `question` while the backend offers `apps`, and the balancer has `problems` with them.
        fn reply(&mut self, question: &Question, apps: &[(&App, AppState)], problems: &[OfferProblem]) -> Verdict {
            let mut roster =
                Roster::of_one(([10, 0, 0, 1], 1).into(), Protocol::Http, apps[0].0.listen, Reach::Responds);
            let apps = apps.iter().map(|(app, state)| ((*app).clone(), *state)).collect();
            roster.members[1].offer = Some(Arc::new(Offer::new(apps)));
            let pools = Pools::default().next(&roster, &PoolInputs::default(), Instant::now());

            let error = self.nginx_error.map(Into::into);
            let report = GenerateReport { error, transports: vec![Transport::Http], ..GenerateReport::default() };
            let serving =
                Serving::Generate { report: watch::channel(Arc::new(report)).1, dry_runs: mpsc::channel(1).0 };

            let rollout = Rollout { member: &roster.members[1], question, problems, pools: &pools, serving: &serving };
            if matches!(question, Question::Baseline(_)) {
                rollout.record(&mut self.baseline);
            }
            rollout.judge(&self.baseline)
        }
    }

    const BASELINE: Question = Question::Baseline(Vec::new());
    const ROLLOUT: Question = Question::Rollout(Vec::new());

    #[test]
    fn baseline_excuses_only_the_same_fault_of_the_same_application() {
        let [old_api, old_web] = [app("api", 1000), app("web", 1001)];
        let mut balancer = Balancer::default();
        let before = [unreachable(&old_api), refused(&old_web, "one domain")];
        balancer.reply(&BASELINE, &[(&old_api, AppState::Ready), (&old_web, AppState::Ready)], &before);

        let [api, web] = [app("api", 2000), app("web", 2001)];
        let new = [(&api, AppState::Ready), (&web, AppState::Ready)];
        assert_eq!(balancer.reply(&ROLLOUT, &new, &[unreachable(&api), refused(&web, "one domain")]), Verdict::Passed);
        assert_matches!(balancer.reply(&ROLLOUT, &new, &[unreachable(&web)]), Verdict::CannotConnect(_));
        assert_matches!(balancer.reply(&ROLLOUT, &new, &[refused(&web, "its port")]), Verdict::Refuses(_));

        balancer.nginx_error = Some("syntax error");
        assert_matches!(balancer.reply(&ROLLOUT, &new, &[unreachable(&api)]), Verdict::CannotLoad(_));
    }

    #[test]
    fn balancer_that_never_served_a_site_does_not_block_its_repair() {
        let old = app("web", 1000);
        let mut balancer = Balancer::default();
        balancer.reply(&BASELINE, &[(&old, AppState::Starting)], &[refused(&old, "no auth")]);

        let new = app("web", 2000);
        let problems = [refused(&new, "no auth"), unreachable(&new)];
        assert_eq!(balancer.reply(&ROLLOUT, &[(&new, AppState::Ready)], &problems), Verdict::Passed);
    }

    #[test]
    fn new_site_is_excused_only_by_a_balancer_that_reaches_nothing() {
        let [blog, wiki, shop] = [app("blog", 1000), app("wiki", 1001), app("shop", 2000)];
        let others = [(&blog, AppState::Ready), (&wiki, AppState::Ready)];

        for (before, passes) in
            [(vec![unreachable(&blog)], false), (vec![unreachable(&blog), unreachable(&wiki)], true)]
        {
            let mut balancer = Balancer::default();
            balancer.reply(&Question::Baseline(vec![shop.name.clone()]), &others, &before);

            let verdict = balancer.reply(&ROLLOUT, &[(&shop, AppState::Ready)], &[unreachable(&shop)]);
            assert_eq!(verdict == Verdict::Passed, passes, "{verdict:?}");
        }
    }
}
