//! Decides from the reports of all balancers whether a new program may stay: `scrimp restart --watch`.
//!
//! Each application is judged alone, by the sum of all reports. A *regression* is a request that the new program fails and
//! the old one serves. A request that fails in both counts for nothing. For failures without a comparison, see
//! [`Uncompared`].
//!
//! An application fails at 5 regressions whose share is above twice the old program's recent share of errors plus 5 %.
//! That must hold for 1 s, because the first few requests may fail by chance. If the old program had no errors, that second
//! does not wait for the fifth regression. At the end of the watch, it also fails if most requests were regressions, however
//! few. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use scrimp_model::app::{App, Transport};
use scrimp_model::deploy::{RequestCounts, TakeoverTraffic, TrafficReport, Uncompared};
use scrimp_model::member::NodeId;
use scrimp_model::name::NodeName;

/// The smallest number of regressions that causes a rollback before the end.
const ERRORS_MIN: u64 = 5;
/// The share of errors that a new program may have beyond twice that of the old one.
const MARGIN_PERCENT: u128 = 5;
/// Time for which the errors must be too many before the end of the watch.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);

/// The state of one watch.
#[derive(Debug)]
pub(super) struct Watch {
    apps: Vec<WatchedApp>,
    /// The active balancers.
    present: BTreeSet<NodeName>,
    /// The balancers that have counted requests at any time.
    counting: BTreeSet<NodeName>,
    /// The balancers in generate mode.
    generating: BTreeSet<NodeName>,
}

#[derive(Debug)]
struct WatchedApp {
    /// The application at the port of the new program.
    app: App,
    /// The newest report of each run of a balancer. It stays when the balancer dies or is upgraded.
    reports: BTreeMap<NodeId, (NodeName, TakeoverTraffic)>,
    /// The time at which [`CONFIRM_AFTER`] began.
    failing_since: Option<Instant>,
}

impl Watch {
    /// Begins to watch these applications of a new program.
    pub(super) fn new(apps: impl IntoIterator<Item = App>) -> Self {
        let apps = apps.into_iter().map(|app| WatchedApp { app, reports: BTreeMap::new(), failing_since: None });
        let (present, counting, generating) = Default::default();
        Self { apps: apps.collect(), present, counting, generating }
    }

    /// Takes the newest reports of the active balancers. Returns why the program cannot stay, if that is certain now.
    pub(super) fn update(
        &mut self,
        reports: &BTreeMap<NodeId, (NodeName, TrafficReport)>,
        now: Instant,
    ) -> Option<String> {
        self.present = reports.values().map(|(balancer, _)| balancer.clone()).collect();
        for (run, (balancer, report)) in reports {
            match report {
                TrafficReport::None => {}
                TrafficReport::Unseen => drop(self.generating.insert(balancer.clone())),
                TrafficReport::Counted(all) => all.iter().for_each(|traffic| self.add(*run, balancer, *traffic)),
            }
        }
        self.apps.iter_mut().find_map(|app| app.judge(now))
    }

    fn add(&mut self, run: NodeId, balancer: &NodeName, traffic: TakeoverTraffic) {
        // Another port belongs to an earlier watch.
        let Some(app) = self.apps.iter_mut().find(|app| app.app.port == traffic.port) else { return };
        self.counting.insert(balancer.clone());
        // Datagrams may arrive out of order.
        let last = app.reports.get(&run).map_or(traffic, |(_, last)| *last);
        if (last.begun, last.new.requests) <= (traffic.begun, traffic.new.requests) {
            // Later, the old program gets only requests that have failed. A stranger could raise its share with them.
            app.reports.insert(run, (balancer.clone(), TakeoverTraffic { old: last.old, ..traffic }));
        }
    }

    /// Returns the figures so far.
    pub(super) fn progress(&self) -> String {
        let RequestCounts { requests, errors, .. } = self.apps.iter().map(WatchedApp::new_counts).sum();
        format!("{errors} of {requests} requests failed")
    }

    /// Whether a response was judged.
    pub(super) fn has_evidence(&self) -> bool {
        self.apps.iter().any(|app| app.is_http() && app.new_counts().requests > 0)
    }

    /// Ends the watch. Returns the figures, and names the requests that were not checked.
    ///
    /// # Errors
    /// If the program cannot stay. The text says why.
    pub(super) fn finish(&self) -> Result<String, String> {
        if let Some(reason) = self.apps.iter().find_map(WatchedApp::final_failure) {
            return Err(reason);
        }
        let is_blind = self.counting.is_empty() && !self.present.is_empty();
        let mut notes: Vec<String> = self.apps.iter().filter(|_| !is_blind).map(WatchedApp::summary).collect();
        notes.extend(self.generating.iter().map(|balancer| {
            format!("balancer {balancer} is in generate mode and sees no responses, so its requests were not checked")
        }));
        let silent =
            self.present.iter().filter(|name| !self.counting.contains(name) && !self.generating.contains(name));
        notes.extend(
            silent.map(|balancer| format!("balancer {balancer} did not report, so its requests were not checked")),
        );
        let gone = self.counting.difference(&self.present);
        notes.extend(
            gone.map(|balancer| format!("balancer {balancer} is gone, and its requests until then are counted")),
        );
        Ok(notes.join("; "))
    }
}

impl WatchedApp {
    fn new_counts(&self) -> RequestCounts {
        let all = || self.reports.values().map(|(_, traffic)| traffic);
        let errors = all().fold(Uncompared::default(), |sum, traffic| sum.and(traffic.uncompared)).regressions();
        all().map(|traffic| traffic.new).chain([RequestCounts { requests: errors, errors }]).sum()
    }

    fn old_counts(&self) -> RequestCounts {
        self.reports.values().map(|(_, traffic)| traffic.old).sum()
    }

    fn judge(&mut self, now: Instant) -> Option<String> {
        // An ejected backend gets too few requests for a later decision.
        // Without a regression, its machine may have the fault.
        let outlier = self.reports.values().find(|(_, traffic)| traffic.is_outlier);
        if let Some((balancer, _)) = outlier.filter(|_| self.new_counts().errors > 0) {
            return Some(format!("{}; balancer {balancer} finds that the other backends serve them", self.figures()));
        }
        let reason = self.too_many_errors();
        let old = self.old_counts();
        let is_failing = reason.is_some() || old.errors == 0 && has_worse_share(self.new_counts(), old);
        self.failing_since = is_failing.then(|| self.failing_since.unwrap_or(now));
        reason.filter(|_| self.failing_since.is_some_and(|since| now - since >= CONFIRM_AFTER))
    }

    fn too_many_errors(&self) -> Option<String> {
        is_worse(self.new_counts(), self.old_counts()).then(|| self.figures())
    }

    /// Judges the end of the watch. A program that hangs causes no error while its visitors are patient.
    fn final_failure(&self) -> Option<String> {
        let waiting = self.reports.values().map(|(_, traffic)| u64::from(traffic.waiting)).sum();
        let (judged, old) = (self.new_counts(), self.old_counts());
        let new: RequestCounts = [judged, RequestCounts { requests: waiting, errors: waiting }].into_iter().sum();
        let hang = if waiting > 0 {
            format!("; {waiting} more have waited for a response for over 2 s")
        } else {
            String::new()
        };
        (is_worse(new, old) || new.errors > new.requests / 2).then(|| self.figures() + &hang)
    }

    fn is_http(&self) -> bool {
        self.app.protocol.transport() == Transport::Http
    }

    fn figures(&self) -> String {
        let (new, old, name) = (self.new_counts(), self.old_counts(), &self.app.name);
        let (unit, how) = if self.is_http() { ("requests", " in the new program") } else { ("connections", "") };
        let before = match old.requests {
            0 => "the old program had none to compare with".to_owned(),
            _ => format!("with the old program it was {} of {}", old.errors, old.requests),
        };
        format!("{} of {} {unit} to {name} failed{how}, and {before}", new.errors, new.requests)
    }

    fn summary(&self) -> String {
        let App { name, protocol, .. } = &self.app;
        let begun = self.reports.values().fold(0, |sum: u64, (_, traffic)| sum.saturating_add(traffic.begun));
        let judged = self.new_counts().requests;
        match begun.saturating_sub(judged) {
            0 if self.is_http() && judged == 0 => format!("{name} got no requests, so no response was checked"),
            0 if self.is_http() => self.figures(),
            others if self.is_http() => format!(
                "{}; {others} more had no response or no comparison, or failed in both programs",
                self.figures()
            ),
            _ => format!(
                "{}; balancers see no responses of a {protocol} application, so none was checked",
                self.figures()
            ),
        }
    }
}

/// Whether `new` has enough errors, and a worse share of them than `old`.
fn is_worse(new: RequestCounts, old: RequestCounts) -> bool {
    new.errors >= ERRORS_MIN && has_worse_share(new, old)
}

/// Whether the share of errors in `new` is above twice that in `old` plus the margin.
fn has_worse_share(new: RequestCounts, old: RequestCounts) -> bool {
    // The shares are in millionths. A request that began before a count can fail within it.
    let share = |counts: RequestCounts| {
        u128::from(counts.errors) * 1_000_000 / u128::from(counts.requests.max(counts.errors).max(1))
    };
    share(new) > 2 * share(old) + MARGIN_PERCENT * 10_000
}

#[cfg(test)]
mod tests {
    use scrimp_model::app::Protocol;
    use scrimp_model::name::Port;

    use super::*;

    type Reports = BTreeMap<NodeId, (NodeName, TrafficReport)>;

    const PORT: u16 = 20_001;

    fn counts((errors, requests): (u64, u64)) -> RequestCounts {
        RequestCounts { requests, errors }
    }

    fn app(name: &str, protocol: Protocol, port: u16) -> App {
        App::new(name.parse().unwrap(), protocol, Port::new(port).unwrap(), Port::new(80).unwrap())
    }

    fn watch() -> Watch {
        Watch::new([app("web", Protocol::Http, PORT)])
    }

    /// `old` and `new` are the numbers of errors and of requests.
    fn traffic(old: (u64, u64), new: (u64, u64)) -> TakeoverTraffic {
        let (port, uncompared) = (Port::new(PORT).unwrap(), Uncompared::default());
        TakeoverTraffic {
            port,
            old: counts(old),
            begun: new.1,
            new: counts(new),
            uncompared,
            waiting: 0,
            is_outlier: false,
        }
    }

    fn reports<const N: usize>(all: [(u64, &str, TakeoverTraffic); N]) -> Reports {
        let report = |traffic| TrafficReport::Counted(vec![traffic]);
        all.map(|(run, name, traffic)| (NodeId(run), (name.parse().unwrap(), report(traffic)))).into()
    }

    /// Returns the end of a watch that gets these reports at one time.
    fn finish(mut watch: Watch, all: &[Reports]) -> Result<String, String> {
        let now = Instant::now();
        all.iter().find_map(|reports| watch.update(reports, now)).map_or_else(|| watch.finish(), Err)
    }

    #[test]
    fn limit_is_five_errors_and_twice_the_old_share_plus_5_percent() {
        for (old, new, expected) in [
            ((0, 100), (4, 4), false),
            ((0, 100), (5, 5), true),
            ((0, 100), (5, 100), false),
            ((0, 100), (5, 99), true),
            ((0, 0), (5, 99), true),
            ((10, 100), (250, 1000), false),
            ((10, 100), (251, 1000), true),
            ((50, 100), (100, 100), false),
            ((0, u64::MAX), (u64::MAX, 0), true),
        ] {
            assert_eq!(is_worse(counts(new), counts(old)), expected, "{old:?} {new:?}");
        }
    }

    #[test]
    fn errors_must_be_too_many_for_one_second() {
        let (mut watch, start) = (watch(), Instant::now());
        let steps = [(0, (5, 5)), (900, (5, 50)), (1000, (30, 80)), (1999, (60, 110)), (2000, (60, 110))];
        let failures = steps.map(|(ms, new)| {
            watch.update(&reports([(1, "a", traffic((10, 100), new))]), start + Duration::from_millis(ms)).is_some()
        });
        assert_eq!(failures, [false, false, false, false, true]);
    }

    #[test]
    fn fifth_error_decides_on_a_quiet_site_that_had_none() {
        // Three requests a second, and all fail.
        let rolled_back_at = |old| {
            let (mut watch, start) = (watch(), Instant::now());
            (1..20).find(|&count| {
                let now = start + Duration::from_millis(334 * count);
                watch.update(&reports([(1, "a", traffic(old, (count, count)))]), now).is_some()
            })
        };
        assert_eq!([(0, 30), (3, 30)].map(rolled_back_at), [Some(5), Some(8)]);
    }

    #[test]
    fn reports_of_all_balancers_are_summed() {
        let (three, two) = (traffic((0, 9), (3, 3)), traffic((0, 9), (2, 2)));
        let expected = "5 of 5 requests to web failed in the new program, and with the old program it was 0 of 18";
        let together = [reports([(1, "a", three), (2, "b", two)])];
        let upgraded = [reports([(1, "a", three)]), reports([(2, "a", two)])];
        let reordered = [reports([(1, "a", three), (2, "b", two)]), reports([(1, "a", two)])];
        for all in [&together[..], &upgraded, &reordered] {
            assert_eq!(finish(watch(), all), Err(expected.to_owned()));
        }
        let few = traffic((0, 9), (3, 9));
        let repeated = [reports([(1, "a", few)]), reports([(1, "a", few)])];
        assert!(finish(watch(), &repeated).is_ok());
    }

    #[test]
    fn busy_application_does_not_hide_a_broken_one() {
        let watch = Watch::new([app("web", Protocol::Http, PORT), app("api", Protocol::Http, 1)]);
        let api = TakeoverTraffic { port: Port::new(1).unwrap(), ..traffic((0, 9), (5, 5)) };
        let reason = finish(watch, &[reports([(1, "a", traffic((0, 9), (0, 9999))), (2, "b", api)])]).unwrap_err();
        assert!(reason.starts_with("5 of 5 requests to api failed"), "{reason}");
    }

    #[test]
    fn outlier_cannot_stay() {
        let outlier = TakeoverTraffic { is_outlier: true, ..traffic((50, 100), (8, 8)) };
        assert!(finish(watch(), &[reports([(1, "a", outlier)])]).unwrap_err().contains("the other backends serve"));
        let both_fail = TakeoverTraffic { is_outlier: true, ..traffic((0, 0), (0, 0)) };
        assert!(finish(watch(), &[reports([(1, "a", both_fail)])]).is_ok());
    }

    #[test]
    fn majority_of_regressions_decides_at_the_end() {
        let stays = |new| finish(watch(), &[reports([(1, "a", traffic((9, 9), new))])]).is_ok();
        assert_eq!([(1, 1), (2, 3), (1, 2), (0, 1)].map(stays), [false, false, true, true]);
    }

    #[test]
    fn failures_without_a_comparison_count_from_three_clients_and_twice_for_each() {
        let of = |clients: &[u8]| {
            let mut traffic = TakeoverTraffic { begun: clients.len() as u64, ..traffic((0, 9), (0, 0)) };
            clients.iter().for_each(|client| traffic.uncompared.add([10, 0, 0, *client].into()));
            traffic
        };
        let end = |a, b| finish(watch(), &[reports([(1, "a", of(a)), (2, "b", of(b))])]);
        assert!(end(&[1, 1, 1, 2, 2], &[1, 2, 2]).unwrap().contains("; 8 more had no response or no comparison"));
        assert!(end(&[1, 1, 1, 2], &[2, 3]).unwrap_err().starts_with("5 of 5 requests"));
    }

    #[test]
    fn errors_of_the_old_program_during_the_watch_raise_no_limit() {
        let all =
            [reports([(1, "a", traffic((0, 100), (0, 0)))]), reports([(1, "a", traffic((900, 1000), (20, 100)))])];
        assert!(finish(watch(), &all).unwrap_err().ends_with("it was 0 of 100"));
    }

    #[test]
    fn summary_names_all_that_was_not_checked() {
        let only = |report| Reports::from([(NodeId(1), ("a".parse().unwrap(), report))]);
        let earlier_watch = TakeoverTraffic { port: Port::new(1).unwrap(), ..traffic((0, 9), (9, 9)) };
        let good = || reports([(1, "a", traffic((0, 9), (0, 9)))]);
        for (all, expected) in [
            (vec![], "web got no requests"),
            (vec![reports([(1, "a", traffic((0, 9), (0, 0)))])], "web got no requests"),
            (vec![only(TrafficReport::Unseen)], "balancer a is in generate mode"),
            (vec![only(TrafficReport::None)], "balancer a did not report"),
            (vec![reports([(1, "a", earlier_watch)])], "balancer a did not report"),
        ] {
            let summary = finish(watch(), &all).unwrap();
            assert!(summary.starts_with(expected) && !summary.contains(';'), "{summary}");
        }
        assert!(finish(watch(), &[good(), Reports::new()]).unwrap().contains("; balancer a is gone"));
        let tcp = Watch::new([app("db", Protocol::Tcp, PORT)]);
        assert!(finish(tcp, &[good()]).unwrap().contains("see no responses of a tcp application"));
    }
}
