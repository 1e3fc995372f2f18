//! Formats the output of `scrimp top`, `explain` and `events`.

use std::fmt::{Display, Write};
use std::time::SystemTime;

use scrimp_admin::view::{AppView, BackendView, ExplainView, OverviewView, TrafficView};
use scrimp_report::events::{EventView, EventsView};

use super::{Table, UNLIMITED_WIDTH, backends, clean, number, wrap};

/// The characters of a sparkline, from an empty bar to a full one.
const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Number of bars for the last minute.
const BARS_MAX: usize = 15;

/// The user's row filter and selected row in the table of `scrimp top`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Choice {
    /// Only rows whose application, node or state contains this text are shown, ignoring case.
    pub filter: String,
    /// The index of the selected row, from 0. With `None`, no row is selected.
    pub row: Option<usize>,
}

impl Choice {
    /// Returns the backends that match the filter, each with its application.
    #[must_use]
    pub fn backends<'a>(&self, view: &'a OverviewView) -> Vec<(&'a AppView, &'a BackendView)> {
        let wanted = self.filter.to_lowercase();
        let has_text = |text: &String| text.to_lowercase().contains(&wanted);

        let rows = view.apps.iter().flat_map(|app| app.backends.iter().map(move |backend| (app, backend)));
        rows.filter(|(app, backend)| [&app.name, &backend.node, &backend.state].into_iter().any(has_text)).collect()
    }
}

/// Formats the screen of `scrimp top` in at most `height` lines. Scrolls the table so that the selected row is visible.
#[must_use]
pub fn top(view: &OverviewView, choice: &Choice, width: usize, height: usize) -> String {
    const NUMBER_COLUMNS: &[usize] = &[3, 4, 5, 6, 7, 8];

    let mut lines = vec![summary_line(view)];
    let problems: String = view.problems.iter().map(|problem| wrap("! ", &problem.to_string(), width)).collect();
    lines.extend(problems.lines().take(height / 3).map(str::to_owned));

    let table = rows(view, &choice.backends(view)).to_text(NUMBER_COLUMNS, UNLIMITED_WIDTH);
    let row_after_head = choice.row.map(|row| row + 1);
    let mut rows = table.lines().enumerate().map(|(at, line)| match row_after_head {
        None => line.to_owned(),
        Some(marked) => format!("{} {line}", if at == marked { '>' } else { ' ' }),
    });

    // Always show the table's heading, and skip as many rows as needed to bring the selected one onto the screen.
    lines.extend(rows.next());
    let hidden = (lines.len() + row_after_head.unwrap_or(0)).saturating_sub(height);
    lines.extend(rows.skip(hidden));

    for worker in view.workers.iter().filter(|worker| worker.name.contains(&choice.filter)) {
        let nodes = worker
            .nodes
            .iter()
            .map(|node| format!("{} {}", node.node, with_release(&node.state, node.release.as_ref())));
        lines.push(format!("worker {}: {}", worker.name, Vec::from_iter(nodes).join(", ")));
    }

    lines.truncate(height.max(1));
    let cut = |line: &String| clean(line).chars().take(width).collect::<String>();
    lines.iter().map(cut).collect::<Vec<_>>().join("\n")
}

/// Returns the first line of `scrimp top`, with the totals of the cluster.
fn summary_line(view: &OverviewView) -> String {
    let totals = || view.history.traffic.iter().filter(|traffic| traffic.address.is_none());
    let rate: f64 = totals().map(|traffic| traffic.rate).sum();
    let slowest = totals().filter_map(|traffic| traffic.p99_ms).reduce(f64::max);

    let mut line = format!("{}  {}  {}", view.cluster, view.node.name, number(view.machines, "machine"));
    if !view.history.traffic.is_empty() {
        let _ = write!(line, "  {rate:.0} req/s  p99 {}", millis(slowest));
    }
    let problem_count = view.problems.len() + view.omitted_problems;
    let _ = write!(line, "  {}  {}", number(problem_count, "problem"), view.now);

    line
}

/// Appends the name of a release to a state. The name is cut to 15 characters, because a full commit hash is too wide.
fn with_release(state: &str, release: Option<&impl Display>) -> String {
    release.map_or_else(|| state.to_owned(), |release| format!("{state} ({release:.15})"))
}

fn rows(view: &OverviewView, backends: &[(&AppView, &BackendView)]) -> Table {
    let mut table = Table::default();
    table.row(["APP", "NODE", "STATE", "REQ/S", "ACTIVE", "P50", "P99", "5XX/MIN", "FAIL/MIN", "LAST MINUTE"]);

    let mut last: Option<&AppView> = None;
    for (app, backend) in backends.iter().copied() {
        let is_of_backend = |traffic: &&TrafficView| {
            traffic.app == app.name
                && traffic.address.as_ref() == Some(&backend.address)
                && traffic.node.as_ref().is_none_or(|node| *node == backend.node)
        };
        let traffic = view.history.traffic.iter().find(is_of_backend);

        let number = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        let is_first = last.replace(app).is_none_or(|last| !std::ptr::eq(last, app));

        table.row([
            if is_first { &app.name } else { "" },
            &backend.node,
            &with_release(&backend.state, backend.release.as_ref()),
            &number(traffic.map(|traffic| format!("{:.0}", traffic.rate))),
            &backend.active.to_string(),
            &number(traffic.map(|traffic| millis(traffic.p50_ms))),
            &number(traffic.map(|traffic| millis(traffic.p99_ms))),
            &number(backend.recent_errors.map(|errors| errors.to_string())),
            &number(backend.recent_failures.map(|failures| failures.to_string())),
            &traffic.map_or_default(|traffic| bars(&traffic.requests)),
        ]);
    }

    table
}

/// Formats a time given in milliseconds, with enough decimals that rounding changes it by at most 2 %.
fn millis(time: Option<f64>) -> String {
    let Some(time) = time else { return "-".to_owned() };
    let value = if time < 1000.0 { time } else { time / 1000.0 };
    let unit = if time < 1000.0 { "ms" } else { "s" };
    let decimals = match value {
        ..3.0 => 2,
        ..30.0 => 1,
        _ => 0,
    };

    format!("{value:.decimals$} {unit}")
}

/// Draws a sparkline of the last minute of a history, whose entries are 2 s apart. Each bar shows the sum of two
/// entries.
fn bars(history: &[u32]) -> String {
    let last = history.get(history.len().saturating_sub(2 * BARS_MAX)..).unwrap_or_default();
    let sums: Vec<u64> = last.chunks(2).map(|pair| pair.iter().map(|count| u64::from(*count)).sum()).collect();

    let most = sums.iter().max().copied().unwrap_or_default().max(1);
    let bar = |sum: &u64| BARS.get((sum * 8).div_ceil(most) as usize).copied().unwrap_or('█');
    sums.iter().map(bar).collect()
}

/// Formats the output of `scrimp explain`.
#[must_use]
pub fn explain(view: &ExplainView, now: SystemTime, width: usize) -> String {
    let mut text = wrap("", &view.summary, width);

    if !view.backends.is_empty() {
        text += &backends(&view.backends, now, width);
    }
    for note in &view.notes {
        text += &wrap("", note, width);
    }

    clean(&text)
}

/// Formats the first line of `scrimp events`, which shows the period that the events cover.
#[must_use]
pub fn period(view: &EventsView) -> String {
    let what = if view.events.is_empty() { "no events" } else { "events" };
    format!("{what} since {}\n", view.since)
}

/// Formats one event as a line.
#[must_use]
pub fn event(event: &EventView) -> String {
    let mark = if event.bad { '!' } else { ' ' };
    clean(&format!("{} {mark} {}\n", event.at, event.text.replace('\n', " ")))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use scrimp_admin::view::{HistoryView, NodeView};
    use scrimp_report::problem::ProblemView;

    use super::*;
    use crate::table::tests::{backend, web};

    fn view() -> OverviewView {
        let backend = |node: &str, port: u16| BackendView {
            address: format!("10.0.0.2:{port}"),
            via: None,
            since: None,
            active: 2,
            requests: 100,
            failures: 0,
            recent_failures: Some(0),
            ..backend(node, None)
        };
        let traffic = |address: Option<&str>, most: u32| TrafficView {
            app: "web".into(),
            address: address.map(Into::into),
            rate: f64::from(most) / 2.0,
            p50_ms: Some(3.25),
            p99_ms: Some(4_040.0),
            requests: (0..60).map(|at| at * most / 59).collect(),
            ..TrafficView::default()
        };

        let now = (UNIX_EPOCH + Duration::from_secs(1_800_000_000)).into();
        OverviewView {
            node: NodeView { name: "lb-1".into(), id: "1".into(), role: "balancer".into(), address: None },
            cluster: "shop".into(),
            version: "0.1.0".into(),
            now,
            uptime_seconds: 60,
            maintenance: Vec::new(),
            awaited_nodes: Vec::new(),
            programs: Vec::new(),
            errors: Vec::new(),
            saved: Vec::new(),
            slow: Vec::new(),
            rejected: Vec::new(),
            workers: Vec::new(),
            sites: Vec::new(),
            problems: vec![ProblemView {
                kind: "silent".into(),
                subject: "web-3".into(),
                text: "web-3 does not respond to this balancer's probes".into(),
                fix: None,
                since: now,
            }],
            omitted_problems: 0,
            certificates: Vec::new(),
            failover: Vec::new(),
            apps: vec![web(vec![backend("web-1", 1), backend("web-2", 2)])],
            members: Vec::new(),
            machines: 0,
            history: HistoryView {
                traffic: vec![traffic(None, 60), traffic(Some("10.0.0.2:1"), 60)],
                ..HistoryView::default()
            },
            events: EventsView { since: now, events: Vec::new() },
        }
    }

    #[test]
    fn top_begins_with_sums_and_problems() {
        let text = top(&view(), &Choice::default(), 200, 40);
        assert!(!text.ends_with('\n'), "{text}");
        insta::assert_snapshot!(text, @"
        shop  lb-1  0 machines  30 req/s  p99 4.0 s  1 problem  2027-01-15T08:00:00Z
        ! web-3 does not respond to this balancer's probes
        APP  NODE   STATE  REQ/S  ACTIVE     P50    P99  5XX/MIN  FAIL/MIN  LAST MINUTE
        web  web-1  ready     30       2  3.2 ms  4.0 s        7         0  ▅▅▅▅▆▆▆▇▇▇▇████
             web-2  ready      -       2       -      -        7         0
        ");
    }

    #[test]
    fn times_are_rounded_by_at_most_2_percent() {
        let shown = [1.049, 10.49, 322.4, 1_049.0, 10_490.0].map(|time| millis(Some(time)));
        assert_eq!(shown, ["1.05 ms", "10.5 ms", "322 ms", "1.05 s", "10.5 s"]);
    }

    #[test]
    fn top_never_exceeds_the_terminal() {
        for (width, height) in [(1, 1), (20, 3), (80, 4)] {
            let text = top(&view(), &marked("", 1), width, height);
            assert!(text.lines().count() <= height && text.lines().all(|line| line.chars().count() <= width), "{text}");
        }
    }

    fn marked(filter: &str, row: usize) -> Choice {
        Choice { filter: filter.to_owned(), row: Some(row) }
    }

    #[test]
    fn marked_row_is_always_visible() {
        for height in 4..8 {
            let text = top(&view(), &marked("", 1), 80, height);
            assert!(text.lines().last().is_some_and(|line| line.starts_with(">      web-2")), "{text}");
        }
        assert!(top(&view(), &marked("", 0), 80, 24).contains("> web  web-1"));
    }

    #[test]
    fn filter_keeps_rows_with_its_text() {
        let text = top(&view(), &marked("WEB-2", 0), 80, 24);
        assert!(text.contains("> web  web-2") && !text.contains("web-1"), "{text}");

        let nothing = marked("x", 0);
        assert!(nothing.backends(&view()).is_empty() && !top(&view(), &nothing, 80, 24).contains("web-2"));
    }

    #[test]
    fn events_cannot_control_the_terminal() {
        let hostile =
            EventView { number: 1, at: view().now, bad: true, node: None, text: "a\n\u{1b}[2Jb".into(), deploy: None };
        assert_eq!(event(&hostile), "2027-01-15T08:00:00Z ! a ?[2Jb\n");
    }
}
