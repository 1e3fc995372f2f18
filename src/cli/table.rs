//! Formats the output of `scrimp status`, `members`, `apps` and `errors` as plain text.
//!
//! `width` is the number of columns of the terminal, or [`UNLIMITED_WIDTH`]. Long lists are shortened with the number
//! of missing entries (`+3 more`). Long sentences and the rows of wide tables continue in the next line. Control
//! characters are replaced, because names and messages can come from other nodes.

mod failover;
mod overview;
mod releases;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;
use std::time::SystemTime;

use comfy_table::CellAlignment;
use comfy_table::presets::NOTHING;
pub use overview::{Choice, event, explain, period, top};
pub use releases::releases;
use scrimp_admin::view::{
    AppView, AppsView, BackendView, BalancerView, CacheView, ErrorsView, KeyView, MemberView, MembersView, StatusView,
    WorkerView,
};
use scrimp_model::name::NodeName;
use scrimp_model::tunnel::SOCKET_PORT;
use scrimp_report::failed_requests::{FailedRequest, RequestOutcome};
use scrimp_report::problem::ProblemView;
use scrimp_report::{CertificateReport, CertificateState, ListReport, ListenReport, ProgramReport, StoreReport};
use scrimp_sys::time::Time;
use textwrap::{WordSeparator, WordSplitter, WrapAlgorithm};

/// The width for output that does not go to a terminal: nothing is shortened or wrapped.
pub const UNLIMITED_WIDTH: usize = usize::MAX;

/// Width of the labels in `scrimp status`.
const LABEL_WIDTH: usize = 13;

/// Number of spaces between two columns of a table.
const COLUMN_GAP: usize = 2;

const SECONDS_PER_DAY: u64 = 86_400;

/// Formats the output of `scrimp status`.
#[must_use]
pub fn status(view: &StatusView, now: SystemTime, width: usize) -> String {
    let node = &view.node;

    // Show the state `ready` as `running`. It only means that the node has started, whereas the lines about balancers
    // use "ready" for being able to serve clients.
    let state = if view.state == "ready" { "running" } else { &view.state };
    let heading = format!("{}: {} of cluster {}, {state}\n", node.name, node.role, view.cluster);

    let mut facts = Facts { text: heading, width };
    facts.add("address", node.address.as_deref().unwrap_or("not known yet"));
    facts.add("id", &node.id);
    facts.add("version", &format!("{}, up for {}", view.version, span(view.uptime_seconds)));
    add_cluster_facts(&mut facts, view, now);
    add_serving_facts(&mut facts, view, now);
    add_program_facts(&mut facts, view);

    clean(&(facts.text + &problems(&view.problems, view.omitted_problems, width)))
}

/// The labelled lines of `scrimp status`.
struct Facts {
    text: String,
    width: usize,
}

impl Facts {
    fn add(&mut self, label: &str, value: &str) {
        self.text += &wrap(&format!("  {label:<LABEL_WIDTH$}"), value, self.width);
    }

    /// Adds a line for each value. Only the first line shows the label.
    fn add_list(&mut self, label: &str, values: impl Iterator<Item = String>) {
        for (index, value) in values.enumerate() {
            self.add(if index == 0 { label } else { "" }, &value);
        }
    }
}

/// Adds the lines about members, failover, keys, seeds and lists of backends.
fn add_cluster_facts(facts: &mut Facts, view: &StatusView, now: SystemTime) {
    let width = facts.width;

    facts.add("members", &members_line(view));
    facts.add_list("balancers", view.balancers.iter().map(balancer_line));
    facts.add_list("failover", view.failover.iter().map(|report| failover::line(report, now)));

    let keys = view.keys.iter().enumerate();
    facts.add_list("keys", keys.map(|(index, key)| key_line(key, index == 0, view.keys.len(), width)));

    if view.seeds.is_empty() {
        facts.add("seeds", "no store");
    }
    facts.add_list("seeds", view.seeds.iter().map(|store| store_line(store, now)));

    // Print one line per application. `chunk_by` works because the view keeps the service discovery lists of one
    // application adjacent.
    let lists = view.lists.chunk_by(|list, next| list.subject() == next.subject());
    facts.add_list("lists", lists.map(|lists| lists_line(lists, now, width)));
}

/// Adds the lines about routes, traffic, ports, certificates and generate mode.
fn add_serving_facts(facts: &mut Facts, view: &StatusView, now: SystemTime) {
    let width = facts.width;

    if let Some(routes) = view.routes {
        facts.add("routes", &routes.to_string());
    }
    if !view.maintenance.is_empty() {
        facts.add("maintenance", &format!("{}, until `scrimp undrain`", view.maintenance.join(", ")));
    }

    let room = width.saturating_sub(LABEL_WIDTH + 2);
    if !view.awaited_nodes.is_empty() {
        facts.add("starting", &format!("waiting for {}", shorten(&view.awaited_nodes, room, "")));
    }
    if !view.unhealthy.is_empty() {
        facts.add("unhealthy", &shorten(&view.unhealthy, room, ""));
    }

    facts.add_list("releases", view.mixed_releases.iter().cloned());
    facts.add_list("rollouts", view.rollouts.iter().cloned());
    facts.add_list("stopped", view.stopped_sites.iter().cloned());
    if let Some(paths) = view.traffic.filter(|paths| paths.tunnel + paths.direct > 0) {
        facts.add("traffic", &format!("{} by tunnel, {} direct", paths.tunnel, paths.direct));
    }

    if let Some(listeners) = &view.listeners {
        let open: Vec<_> = listeners.iter().filter(|port| !port.addresses.is_empty()).map(port_word).collect();
        facts.add("ports", &shorten(&open, room, "none open"));
    }

    let certificates = view.certificates.iter().flatten();
    facts.add_list("certificates", certificates.map(|certificate| certificate_line(certificate, now, width)));

    if let Some(generate) = &view.generate {
        let last = match generate.last_ok {
            Some(last) => format!("in use, checked {}", ago(last, now)),
            None => "not yet in use".to_owned(),
        };
        facts.add("generates", &format!("{}, {last}", generate.target));
    }
}

/// Adds the lines about this machine's programs and applications.
fn add_program_facts(facts: &mut Facts, view: &StatusView) {
    for program in &view.programs {
        let name = &program.name;
        let command = &program.command;
        let state = program.state.as_str();
        let pid = program.pid.map_or_default(|pid| format!(", process {pid}"));
        let exit = program
            .last_exit_status
            .map_or_default(|status| format!(", last exit status {status}{}", ProgramReport::likely_cause(status)));

        // A node of version 0.10.0 reports no total.
        let restarts = program.total_restarts.max(program.restarts);

        facts.add("program", &format!("{name} ({command}), {state}{pid}, restarts {restarts}{exit}"));
        if let Some(progress) = &program.progress {
            facts.add("restart", progress);
        }
        if program.runs_old_scrimp {
            facts.add("upgrade", &format!("{name} still runs the old binary of scrimp: run `scrimp restart {name}`"));
        }
    }

    if let Some(version) = &view.old_launcher {
        facts.add("launcher", &format!("still version {version}, from before the upgrade, until the service restarts"));
    }

    let apps = view.local_apps.iter().flatten().map(|app| {
        let place = app.socket.as_ref().map_or_else(|| format!("port {}", app.port), |path| format!("socket {path}"));
        let end = if app.stays_drained { " for maintenance, until `scrimp undrain`" } else { "" };
        format!("{} on {place}, {}{end}", app.name, app.state)
    });
    facts.add_list("apps", apps);
}

/// Formats the output of `scrimp members`.
#[must_use]
pub fn members(view: &MembersView, now: SystemTime, width: usize) -> String {
    const RTT_COLUMN: usize = 4;
    /// Minimum width of the `APPS` column. If the other columns leave less room, it moves to a continuation line.
    const APPS_WIDTH_MIN: usize = 12;
    /// Width of the `APPS` column when it does not fit next to the other columns and moves to a continuation line.
    const APPS_WIDTH_WRAPPED: usize = 40;

    let mut table = Table::default();
    table.row(["NODE", "ROLE", "ADDRESS", "STATE", "SINCE", "VERSION", "APPS"]);
    for member in &view.members {
        let unknown = || format!("({})", member.id);
        table.row([
            &member.name.clone().unwrap_or_else(unknown),
            member.role.as_deref().unwrap_or("unknown"),
            &member.address,
            &state(member),
            &ago(member.since, now),
            member.version.as_deref().unwrap_or("-"),
            "",
        ]);
    }

    // Add the round-trip times only if there are any, because only balancers measure them.
    if view.members.iter().any(|member| member.rtt_us.is_some()) {
        let text = |member: &MemberView| {
            member.rtt_us.map_or_else(|| "-".to_owned(), |micros| format!("{} ms", (micros + 500) / 1000))
        };
        let cells = ["RTT".to_owned()].into_iter().chain(view.members.iter().map(text));
        for (row, cell) in table.rows.iter_mut().zip(cells) {
            row.insert(RTT_COLUMN, cell);
        }
    }

    // Fill in the applications last: they get the rest of the line, or a line of their own if too little is left.
    table.shorten_names(width.saturating_sub(APPS_WIDTH_MIN + COLUMN_GAP));
    let room = width.checked_sub(table.width()).filter(|room| *room >= APPS_WIDTH_MIN).unwrap_or(APPS_WIDTH_WRAPPED);
    for (row, member) in table.rows.iter_mut().skip(1).zip(&view.members) {
        row.pop();
        row.push(shorten(&member.apps, room, "-"));
    }

    let text = if view.members.is_empty() { "no members\n".to_owned() } else { table.to_text(&[], width) };
    clean(&(text + &unready_balancers(view, width) + &permissions(view, width) + &keys_in_use(view, width)))
}

/// Returns a line with the reason for each balancer that is shown as not ready.
fn unready_balancers(view: &MembersView, width: usize) -> String {
    let line = |member: &MemberView| {
        let name = member.name.as_ref()?;
        let reason = member.readiness.not_ready_reason.as_ref()?;
        Some(wrap("", &format!("{name} is not ready: {reason}"), width))
    };

    view.members.iter().filter(|member| shows_readiness(member)).filter_map(line).collect()
}

/// Returns lines that list the permissions of the active backends: which domains they may serve, and which applications
/// they may offer or use. Backends with the same permissions share a line.
fn permissions(view: &MembersView, width: usize) -> String {
    let is_backend = |member: &&MemberView| {
        member.role.as_deref() == Some("backend") && matches!(member.state.as_str(), "alive" | "suspect")
    };

    let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for member in view.members.iter().filter(is_backend) {
        let mut allowed = match (member.has_cluster_key, &member.domains) {
            (None, _) => continue,
            (Some(true), _) => "with the cluster key, may claim any domain".to_owned(),
            (Some(false), None) => "may claim any domain".to_owned(),
            (Some(false), Some(domains)) if domains.is_empty() => "may claim no domain".to_owned(),
            (Some(false), Some(domains)) => format!("may claim {}", domains.join(", ")),
        };
        for (verb, apps) in [("offer", &member.offers), ("use", &member.uses)] {
            if !apps.is_empty() {
                allowed += &format!("; may {verb} {}", apps.join(", "));
            }
        }

        nodes.entry(allowed).or_default().extend(member.name.clone());
    }

    let line = |(allowed, names): (String, Vec<String>)| {
        wrap("- ", &format!("{}: {allowed}", shorten(&names, width / 2, "")), width)
    };
    nodes.into_iter().map(line).collect()
}

/// Returns whether to show a member's readiness. It is left out if the member is down, has left or is silent, because
/// its state then says enough.
fn shows_readiness(member: &MemberView) -> bool {
    matches!(member.state.as_str(), "alive" | "suspect") && member.reach != "silent"
}

fn balancer_line(BalancerView { name, readiness }: &BalancerView) -> String {
    match (readiness.ready, &readiness.not_ready_reason) {
        (Some(true), _) => format!("{name} is ready"),
        (_, Some(reason)) => format!("{name} is not ready: {reason}"),
        _ => format!("{name} has not said yet whether it is ready"),
    }
}

/// Returns a line for each cluster key with the members that encrypt with it, or nothing if all use the same key.
fn keys_in_use(view: &MembersView, width: usize) -> String {
    let mut users: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for member in &view.members {
        if let Some(key) = &member.key {
            users.entry(key).or_default().push(member.name.clone().unwrap_or_else(|| member.id.clone()));
        }
    }

    if users.len() < 2 {
        return String::new();
    }

    let room = width.saturating_sub(14);
    let line = |(key, names): (&str, Vec<String>)| format!("key {key}: {}\n", shorten(&names, room, "-"));
    users.into_iter().map(line).collect()
}

/// Summarizes the service discovery sources of one application: `web: 3 backends from 10.0.0.5, 10.0.0.6,
/// file:///web.list, read 2 s ago`.
fn lists_line(lists: &[ListReport], now: SystemTime, width: usize) -> String {
    let subject = lists.first().map_or("", ListReport::subject);
    let backends = number(lists.iter().map(|list| list.backends).sum(), "backend");
    let sources: Vec<String> = lists.iter().map(|list| list.source.clone()).collect();

    let is_read = lists.iter().all(|list| list.read_at.is_some());
    let oldest = if is_read { lists.iter().filter_map(|list| list.read_at).min() } else { None };
    let read = oldest.map_or_else(|| "not read yet".to_owned(), |read| format!("read {}", ago(read, now)));

    format!("{subject}: {backends} from {}, {read}", shorten(&sources, width.saturating_sub(60), "-"))
}

/// Describes one of this node's cluster keys, and which members use it or do not have it.
fn key_line(key: &KeyView, is_first: bool, count: usize, width: usize) -> String {
    let room = width.saturating_sub(60);
    let names = |names: &[String]| format!("{}: {}", names.len(), shorten(names, room, "-"));

    let mut line = match (is_first, key.missing_at.as_slice()) {
        (true, []) => format!("{} is in use", key.id),
        (true, some) => format!("{} is in use, missing at {}", key.id, names(some)),
        (false, _) if key.used_by.is_empty() && key.certificates > 0 => {
            let renewed = if key.certificates == 1 { "it is renewed" } else { "they are renewed" };
            format!("{} is accepted, needed by {} until {renewed}", key.id, number(key.certificates, "certificate"))
        }
        (false, []) if key.used_by.is_empty() => {
            format!("{} is accepted, all members have it, none uses it: remove it or make it the first key", key.id)
        }
        (false, some) if key.used_by.is_empty() => {
            format!("{} is accepted, none uses it, missing at {}", key.id, names(some))
        }
        (false, _) => format!("{} is accepted, needed by {}", key.id, names(&key.used_by)),
    };

    if count > 1 && !key.unknown_at.is_empty() {
        let _ = write!(line, "; unknown for {}", names(&key.unknown_at));
    }

    line
}

/// Returns the member's state from the gossip. Appends the result of this node's probes if the two disagree, and
/// otherwise the readiness of a reachable balancer.
fn state(member: &MemberView) -> String {
    match (member.state.as_str(), member.reach.as_str()) {
        (state @ ("alive" | "suspect"), reach @ "silent") | (state @ "down", reach @ "responds") => {
            format!("{state}, {reach}")
        }
        (state, _) => match member.readiness.ready {
            Some(true) if shows_readiness(member) => format!("{state}, ready"),
            Some(false) if shows_readiness(member) => format!("{state}, not ready"),
            _ => state.to_owned(),
        },
    }
}

/// Formats the output of `scrimp apps`.
#[must_use]
pub fn apps(view: &AppsView, now: SystemTime, width: usize) -> String {
    if view.apps.is_empty() && view.workers.is_empty() {
        return "no applications\n".to_owned();
    }

    let apps = view.apps.iter().map(|one| app(one, now, width));
    let texts: Vec<String> = apps.chain(view.workers.iter().map(|one| worker(one, width))).collect();
    clean(&texts.join("\n"))
}

fn worker(WorkerView { name, nodes }: &WorkerView, width: usize) -> String {
    let mut table = Table::indented("  ");
    table.row(["NODE", "STATE", "RELEASE"]);
    for node in nodes {
        table.row([&node.node, &node.state, node.release.as_deref().unwrap_or("-")]);
    }
    format!("{name}: worker\n{}", table.to_text(&[], width))
}

/// Returns the first line about an application: its name, protocol, ports, domains and path.
fn app_heading(app: &AppView, width: usize) -> String {
    let ports = if app.https { format!("ports {} and 443", app.listen) } else { format!("port {}", app.listen) };
    let mut head = format!("{}: {} on {ports}", app.name, app.protocol);

    if app.internal {
        let room = width.saturating_sub(app.name.len() + 20).max(24);
        let users = app.used_by.as_ref().map(|nodes| format!(", used by {}", shorten(nodes, room, "no machine")));
        head = format!("{}: internal{}", app.name, users.unwrap_or_default());
    } else if matches!(app.protocol.as_str(), "http" | "https" | "h2c" | "h2") {
        let room = width.saturating_sub(head.len() + 8 + app.path.first().map_or(0, String::len)).max(24);
        let none = if app.domains_hidden { "hosts that backends do not see" } else { "any host" };
        let _ = write!(head, " for {}", shorten(&app.domains, room, none));
    }

    if let [path] = app.path.as_slice()
        && path != "/"
    {
        let _ = write!(head, ", path {path}");
    }

    head + "\n"
}

fn app(app: &AppView, now: SystemTime, width: usize) -> String {
    let mut head = app_heading(app, width);

    if app.path.len() > 1 {
        head += &wrap("  ", &format!("paths: {}", app.path.join(", ")), width);
    }
    if let Some(clients) = &app.clients {
        head += &wrap("  ", &format!("clients: {clients}"), width);
    }
    if let Some(CacheView { hit, stale, miss, bypass, bypass_reason }) = &app.cache {
        let share = 100 * (hit + stale) / (hit + stale + miss + bypass).max(1);
        let cache = format!("cache: {share} % hits ({hit} fresh, {stale} stale, {miss} missed, {bypass} bypassed)");
        head += &wrap("  ", &cache, width);

        if let Some(reason) = bypass_reason {
            head += &wrap("  ", &format!("most frequent reason for a bypass: {reason}"), width);
        }
    }
    if let Some(count) = app.refused_requests {
        head += &wrap("  ", &format!("requests that found no room in the last minute: {count}"), width);
    }

    if app.backends.is_empty() {
        return head + "  no backends: all nodes that offered this application are gone\n";
    }
    head + &backends(&app.backends, now, width)
}

/// Formats a table of backends, with the reasons for their states.
fn backends(backends: &[BackendView], now: SystemTime, width: usize) -> String {
    /// Index of the table column `WEIGHT`, which is the first numeric column.
    const WEIGHT_COLUMN: usize = 5;

    let mut table = Table::indented("  ");
    table.row(["NODE", "ADDRESS", "VIA", "STATE", "FOR", "WEIGHT", "ACTIVE", "REQUESTS", "5XX/MIN", "FAIL/MIN"]);
    for backend in backends {
        let is_counted = backend.recent_failures.is_some();
        let count = |count: u64| if is_counted { count.to_string() } else { "-".to_owned() };

        // An offer does not include the path of a Unix socket, only a placeholder port. Show that as `IP:socket`.
        let is_direct = backend.via.as_deref() == Some("direct");
        let address = match backend.address.strip_suffix(&format!(":{SOCKET_PORT}")) {
            Some(ip) if !is_direct => format!("{ip}:socket"),
            _ => backend.address.clone(),
        };

        table.row([
            &backend.node,
            &address,
            backend.via.as_deref().unwrap_or("-"),
            &backend.state,
            &backend.since.map_or_else(|| "-".to_owned(), |since| age(since, now)),
            &backend.weight.to_string(),
            &count(backend.active.into()),
            &count(backend.requests),
            &backend.recent_errors.map_or_else(|| "-".to_owned(), |errors| errors.to_string()),
            &count(backend.recent_failures.unwrap_or_default()),
        ]);
    }

    // Drop the weights if all are equal, because they then have no effect.
    if backends.windows(2).all(|pair| pair[0].weight == pair[1].weight) {
        for row in &mut table.rows {
            row.remove(WEIGHT_COLUMN);
        }
    }
    let number_columns: Vec<usize> = (WEIGHT_COLUMN..table.rows.first().map_or(0, Vec::len)).collect();

    if backends.iter().any(|backend| backend.release.is_some()) {
        let releases = backends.iter().map(|backend| backend.release.as_deref().unwrap_or("-"));
        for (row, cell) in table.rows.iter_mut().zip(["RELEASE"].into_iter().chain(releases)) {
            row.push(cell.into());
        }
    }

    table.shorten_names(width);
    table.to_text(&number_columns, width) + &reasons(backends, width)
}

/// Formats the output of `scrimp errors`.
#[must_use]
pub fn errors(view: &ErrorsView, is_search: bool, width: usize) -> String {
    let mut text = String::new();

    // Most rejected requests come from scanners, so print them only in a search for an id.
    if is_search && !view.rejected.is_empty() {
        text += "rejected requests, to which the balancer itself has responded:\n";
        text += &request_table(&view.rejected, width);
        text += "\n";
    }

    // Print the failed requests last, so that they stay on the screen if the output scrolls.
    if !view.slow.is_empty() {
        text += "slow requests, which waited 1 s or more:\n";
        text += &request_table(&view.slow, width);
        text += "\n";
    }
    if !view.saved.is_empty() {
        text += "saved requests, whose visitors saw no server error:\n";
        text += &request_table(&view.saved, width);
        text += "\n";
    }

    if view.errors.is_empty() {
        return text + "no failed requests\n";
    }
    if !text.is_empty() {
        text += "failed requests:\n";
    }
    text + &request_table(&view.errors, width)
}

fn request_table(requests: &[FailedRequest], width: usize) -> String {
    const DURATION_COLUMN: usize = 4;

    let mut table = Table::default();
    table.row(["TIME", "APP", "STATUS", "BACKEND", "DURATION", "ID", "REQUEST"]);
    for request in requests {
        let note = match request.outcome {
            RequestOutcome::Failed | RequestOutcome::Slow | RequestOutcome::Rejected => "",
            RequestOutcome::Incomplete => " (incomplete response)",
            RequestOutcome::SavedByRetry => " (saved by a retry)",
            RequestOutcome::SavedByOldProgram => " (saved by the old program)",
        };
        table.row([
            &request.at.to_string(),
            request.app.as_str(),
            &request.status.to_string(),
            request.backend.as_ref().map_or("-", NodeName::as_str),
            &format!("{} ms", request.duration_ms),
            &request.id,
            &format!("{} {}{}{note}", request.method, request.host, request.path),
        ]);
    }

    table.to_text(&[DURATION_COLUMN], width)
}

/// Returns the reasons for the states of the backends, as lines below the table. A reason that several backends have is
/// listed once, with the names of their nodes.
fn reasons(backends: &[BackendView], width: usize) -> String {
    let mut text = String::new();
    let mut listed: Vec<&str> = Vec::new();
    for reason in backends.iter().filter_map(|backend| backend.reason.as_deref()) {
        if listed.contains(&reason) {
            continue;
        }

        listed.push(reason);
        let nodes = backends.iter().filter(|backend| backend.reason.as_deref() == Some(reason));
        let nodes: Vec<_> = nodes.map(|backend| backend.node.clone()).collect();
        text.push_str(&wrap("  - ", &format!("{}: {reason}", shorten(&nodes, width / 2, "")), width));
    }

    text
}

fn members_line(view: &StatusView) -> String {
    let counts = &view.members;
    let mut text = format!("{}, {}", number(counts.balancers, "balancer"), number(counts.backends, "backend"));

    for (count, state) in [
        (counts.unknown, "with unknown role"),
        (counts.suspect, "suspected by other members"),
        (counts.silent, "not responding to this node"),
        (counts.down, "down"),
        (counts.left, "left"),
    ] {
        if count > 0 {
            let _ = write!(text, ", {count} {state}");
        }
    }

    text
}

fn store_line(store: &StoreReport, now: SystemTime) -> String {
    let answered = || {
        store.last_ok.map_or_else(|| "has not responded yet".to_owned(), |last| format!("responded {}", ago(last, now)))
    };
    let last = store.contact.map_or_else(answered, |contact| contact.as_str().to_owned());
    let state = if store.error.is_some() { ", failing now" } else { "" };
    format!("{}, {}, {last}{state}", store.url, number(store.seeds, "seed"))
}

/// Describes an open listen port.
fn port_word(port: &ListenReport) -> String {
    let only = if port.error.is_some() { format!(" only at {}", port.hosts()) } else { String::new() };
    format!("{} {}{only}", port.port, port.transport.as_str())
}

/// Describes a certificate for clients.
fn certificate_line(certificate: &CertificateReport, now: SystemTime, width: usize) -> String {
    let names = shorten(&certificate.names, width.saturating_sub(50), "no names");
    let expiry = |end: Time| match end.get().duration_since(now) {
        Ok(remaining) => {
            let days = number((remaining.as_secs() / SECONDS_PER_DAY) as usize, "day");
            format!("{names} until {:.10}, {days} left", end.to_string())
        }
        Err(_) => format!("{names}, expired on {:.10}", end.to_string()),
    };
    let end = certificate.expires.map_or_else(|| "may be read only by nginx".to_owned(), expiry);

    match &certificate.state {
        CertificateState::File => format!("{end}, {}", certificate.file),
        CertificateState::LeftOut { reason } => format!("{names}: none: {reason}"),
        CertificateState::Waiting { reason } | CertificateState::Failed { reason } => {
            format!("{names}: none yet: {reason}")
        }
        CertificateState::Issued { renews } | CertificateState::Overdue { renews } => {
            let renews = format!("{end}, renews {:.10}", renews.to_string());
            match &certificate.no_redirect {
                Some(reason) if certificate.problem.is_none() => {
                    format!("{renews}; port 80 does not redirect: {reason}")
                }
                _ => renews,
            }
        }
        CertificateState::NotRenewed { reason } => format!("{end}, not renewed: {reason}"),
    }
}

fn problems(problems: &[ProblemView], omitted: usize, width: usize) -> String {
    if problems.is_empty() {
        return "no problems\n".to_owned();
    }

    let mut lines: String = problems.iter().map(|problem| wrap("  - ", &problem.to_string(), width)).collect();
    if omitted > 0 {
        lines += &wrap("  - ", &format!("and {} of the same kinds", number(omitted, "more problem")), width);
    }

    format!("{}:\n{lines}", number(problems.len() + omitted, "problem"))
}

/// Formats a count with its noun, such as `1 seed` or `2 seeds`.
fn number(count: usize, what: &str) -> String {
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}

/// Joins as many of `words` as fit into `room` characters, but at least one, and appends the number of the others
/// (`+3 more`). Returns `none` if there are no words.
fn shorten(words: &[String], room: usize, none: &str) -> String {
    let Some((first, rest)) = words.split_first() else {
        return none.to_owned();
    };

    let mut text = first.clone();
    for (at, word) in rest.iter().enumerate() {
        let remaining = rest.len() - at - 1;
        let suffix_length = if remaining > 0 { format!(" +{remaining} more").len() } else { 0 };
        if text.len() + ", ".len() + word.len() + suffix_length > room {
            let _ = write!(text, " +{} more", remaining + 1);
            return text;
        }

        text.push_str(", ");
        text.push_str(word);
    }

    text
}

/// Returns the prefix `first` and a sentence, wrapped at spaces. Further lines are indented by the length of `first`.
fn wrap(first: &str, sentence: &str, width: usize) -> String {
    let indent = " ".repeat(first.len());

    // Never break a word, so that the user can copy names, paths and URLs in one piece.
    let options = textwrap::Options::new(width)
        .initial_indent(first)
        .subsequent_indent(&indent)
        .word_separator(WordSeparator::AsciiSpace)
        .word_splitter(WordSplitter::NoHyphenation)
        .break_words(false)
        .wrap_algorithm(WrapAlgorithm::FirstFit);

    let sentence = clean(&sentence.split_whitespace().collect::<Vec<_>>().join(" "));
    textwrap::fill(&sentence, options).trim_end().to_owned() + "\n"
}

/// Returns how long ago a time was, such as `2 h 5 min ago`.
fn ago(time: Time, now: SystemTime) -> String {
    match now.duration_since(time.get()).unwrap_or_default().as_secs() {
        0 => "just now".to_owned(),
        seconds => span(seconds) + " ago",
    }
}

/// Returns the time since `time` in its largest unit, such as `2 h`.
fn age(time: Time, now: SystemTime) -> String {
    let span = span(now.duration_since(time.get()).unwrap_or_default().as_secs());
    span.split_inclusive(' ').take(2).collect::<String>().trim_end().to_owned()
}

/// Formats a duration with at most two units.
fn span(seconds: u64) -> String {
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / SECONDS_PER_DAY;

    let two = |big: u64, big_unit, small: u64, small_unit| match small {
        0 => format!("{big} {big_unit}"),
        small => format!("{big} {big_unit} {small} {small_unit}"),
    };
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => two(minutes, "min", seconds % 60, "s"),
        3600..SECONDS_PER_DAY => two(hours, "h", minutes % 60, "min"),
        _ => two(days, "d", hours % 24, "h"),
    }
}

/// Replaces characters that control a terminal or change the direction of text by `?`: control characters other than
/// line ends, and Unicode's direction marks.
pub(crate) fn clean(text: &str) -> String {
    let is_unsafe = |c: char| c != '\n' && scrimp_report::log::controls_terminal(c);
    text.chars().map(|c| if is_unsafe(c) { '?' } else { c }).collect()
}

/// A table whose columns are two spaces apart.
#[derive(Default)]
struct Table {
    indent: &'static str,
    rows: Vec<Vec<String>>,
}

impl Table {
    fn indented(indent: &'static str) -> Self {
        Self { indent, rows: Vec::new() }
    }

    fn row<const N: usize>(&mut self, cells: [&str; N]) {
        // Replace newlines, because one in a cell would look like the start of another row.
        self.rows.push(cells.into_iter().map(|cell| clean(cell).replace('\n', " ")).collect());
    }

    /// Lays out some of the columns, without borders. The columns with the indices `right` are aligned to the right.
    fn layout(&self, columns: Range<usize>, right: &[usize]) -> comfy_table::Table {
        let mut table = comfy_table::Table::new();
        table.load_style(NOTHING).add_rows(self.rows.iter().map(|row| &row[columns.clone()]));

        for (column, index) in table.column_iter_mut().zip(columns) {
            column.set_padding((0, COLUMN_GAP as u16));
            if right.contains(&index) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }

        table
    }

    /// Returns the width of each column on a terminal, without the gap.
    fn widths(&self) -> Vec<usize> {
        let columns = self.rows.first().map_or(0, Vec::len);
        self.layout(0..columns, &[]).column_max_content_widths().into_iter().map(usize::from).collect()
    }

    fn width(&self) -> usize {
        self.widths().iter().map(|width| width + COLUMN_GAP).sum()
    }

    /// Cuts the domains off the names in the first column, such as `ip-10-0-0-1.eu-central-1.compute.internal`, if the
    /// table is wider than `width`. Leaves IP addresses unchanged, and names that would no longer be unique.
    fn shorten_names(&mut self, width: usize) {
        fn host(name: &str) -> &str {
            name.split('.').next().unwrap_or_default()
        }

        if self.width() + self.indent.len() - COLUMN_GAP <= width {
            return;
        }

        let names: Vec<String> = self.rows.iter().map(|row| row[0].clone()).collect();
        for name in self.rows.iter_mut().map(|row| &mut row[0]) {
            let short = host(name);
            let is_unique = !names.iter().any(|other| other != name && host(other) == short);
            if is_unique && short.contains(|c: char| c.is_ascii_alphabetic()) {
                *name = short.to_owned();
            }
        }
    }

    /// Formats the table. The columns with the indices `right` are aligned to the right, for numbers. Columns that do
    /// not fit into `width` continue in the next line.
    fn to_text(&self, right: &[usize], width: usize) -> String {
        const CONTINUATION: &str = "    ";

        // Split the columns into groups that fit into `width`. Each row then takes one line per group.
        let mut groups: Vec<Range<usize>> = Vec::new();
        let mut used = self.indent.len();
        for (index, column_width) in self.widths().into_iter().enumerate() {
            match groups.last_mut() {
                Some(group) if used + column_width <= width => group.end += 1,
                Some(_) => {
                    groups.push(index..index + 1);
                    used = self.indent.len() + CONTINUATION.len();
                }
                None => groups.push(0..1),
            }
            used += column_width + COLUMN_GAP;
        }

        let mut rows = vec![String::new(); self.rows.len()];
        for columns in groups {
            let continuation = if columns.start == 0 { "" } else { CONTINUATION };
            for (row, line) in rows.iter_mut().zip(self.layout(columns, right).lines()) {
                let _ = writeln!(row, "{}", format!("{}{continuation}{line}", self.indent).trim_end());
            }
        }

        rows.concat()
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    fn now() -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(1_800_000_000)
    }

    #[test]
    fn old_key_stays_until_no_certificate_needs_it() {
        let mut key = KeyView { id: "01010101".into(), certificates: 2, ..KeyView::default() };
        let needed = "01010101 is accepted, needed by 2 certificates until they are renewed";
        assert_eq!(key_line(&key, false, 2, 100), needed);

        key.certificates = 0;
        assert!(key_line(&key, false, 2, 100).contains("none uses it: remove it"));
    }

    fn member(name: &str, apps: usize) -> MemberView {
        MemberView {
            id: "00000000000000aa".into(),
            name: Some(name.into()),
            role: Some("backend".into()),
            address: "10.0.0.2:7377".into(),
            version: Some("0.1.0".into()),
            state: "alive".into(),
            reach: "responds".into(),
            rtt_us: None,
            readiness: scrimp_admin::view::ReadinessView::default(),
            since: (now() - Duration::from_secs(7500)).into(),
            key: None,
            has_cluster_key: None,
            domains: None,
            offers: Vec::new(),
            uses: Vec::new(),
            apps: (0..apps).map(|i| format!("app-{i}")).collect(),
        }
    }

    pub(super) fn web(backends: Vec<BackendView>) -> AppView {
        AppView {
            clients: None,
            domains_hidden: false,
            name: "web".into(),
            protocol: "http".into(),
            listen: 80,
            https: false,
            maintenance: false,
            refused_requests: None,
            cache: None,
            internal: false,
            used_by: None,
            domains: Vec::new(),
            path: vec!["/".into()],
            backends,
        }
    }

    pub(super) fn backend(node: &str, reason: Option<&str>) -> BackendView {
        BackendView {
            node: node.into(),
            address: "10.0.0.2:8080".into(),
            via: Some("direct".into()),
            state: "ready".into(),
            is_ejected: false,
            reason: reason.map(Into::into),
            since: Some((now() - Duration::from_secs(12)).into()),
            weight: 100,
            priority: 0,
            release: None,
            settings: scrimp_admin::view::SettingsView::default(),
            active: 3,
            requests: 12_034,
            failures: 2,
            recent_failures: Some(1),
            errors: 9,
            recent_errors: Some(7),
        }
    }

    #[test]
    fn members_are_aligned_and_long_lists_shortened() {
        let seen = |name: &str, state: &str, reach: &str| MemberView {
            state: state.into(),
            reach: reach.into(),
            ..member(name, 0)
        };

        let mut view = MembersView { cluster: "default".into(), members: Vec::new() };
        view.members = vec![seen("a", "suspect", "silent"), seen("b", "down", "responds"), seen("c", "down", "silent")];
        insta::assert_snapshot!(members(&view, now(), 100), @"
        NODE  ROLE     ADDRESS        STATE            SINCE          VERSION  APPS
        a     backend  10.0.0.2:7377  suspect, silent  2 h 5 min ago  0.1.0    -
        b     backend  10.0.0.2:7377  down, responds   2 h 5 min ago  0.1.0    -
        c     backend  10.0.0.2:7377  down             2 h 5 min ago  0.1.0    -
        ");

        view.members = vec![member("web-1", 2), member("web-10", 50)];
        let text = members(&view, now(), 100);
        assert!(text.ends_with("more\n"), "{text}");
        insta::assert_snapshot!(text, @"
        NODE    ROLE     ADDRESS        STATE  SINCE          VERSION  APPS
        web-1   backend  10.0.0.2:7377  alive  2 h 5 min ago  0.1.0    app-0, app-1
        web-10  backend  10.0.0.2:7377  alive  2 h 5 min ago  0.1.0    app-0, app-1, app-2 +47 more
        ");
    }

    #[test]
    fn members_names_the_rights_of_backends() {
        let with = |name: &str, has_cluster_key, domain: Option<&str>| MemberView {
            has_cluster_key: Some(has_cluster_key),
            domains: domain.map(|domain| vec![domain.to_owned()]),
            ..member(name, 0)
        };

        let shop = Some("shop.example");
        let all = vec![with("a", false, shop), with("b", false, None), with("c", true, None), with("d", false, shop)];

        let text = members(&MembersView { cluster: "c".into(), members: all }, now(), 100);
        let expected = "- b: may claim any domain\n- a, d: may claim shop.example\n- c: with the cluster key, may claim any domain\n";
        assert!(text.ends_with(expected), "{text}");
    }

    #[test]
    fn application_lists_backends_and_each_reason_once() {
        let reason = Some("another member did not hear from its node; it still gets requests");
        let since = Some((now() - Duration::from_secs(7500)).into());
        let draining = BackendView { state: "draining".into(), since, ..backend("d", Some("it gets no new requests")) };
        let view = AppsView {
            workers: Vec::new(),
            apps: vec![AppView {
                https: true,
                maintenance: false,
                domains: (0..30).map(|i| format!("d{i}.example.com")).collect(),
                path: vec!["/api".into()],
                ..web(vec![backend("a", reason), backend("b", None), backend("c", reason), draining])
            }],
        };

        let text = apps(&view, now(), 100);
        assert!(text.ends_with("requests\n"), "{text}");
        insta::assert_snapshot!(text, @"
        web: http on ports 80 and 443 for d0.example.com, d1.example.com, d2.example.com +27 more, path /api
          NODE  ADDRESS        VIA     STATE     FOR   ACTIVE  REQUESTS  5XX/MIN  FAIL/MIN
          a     10.0.0.2:8080  direct  ready     12 s       3     12034        7         1
          b     10.0.0.2:8080  direct  ready     12 s       3     12034        7         1
          c     10.0.0.2:8080  direct  ready     12 s       3     12034        7         1
          d     10.0.0.2:8080  direct  draining  2 h        3     12034        7         1
          - a, c: another member did not hear from its node; it still gets requests
          - d: it gets no new requests
        ");
    }

    #[test]
    fn cloud_host_names_and_ipv6_addresses_fit_80_columns() {
        let name = |number: u8| format!("ip-10-0-12-{number}.eu-central-1.compute.internal");
        let member = |number, address: &str| MemberView { address: address.into(), ..member(&name(number), 1) };
        let long = "[2a05:d014:abc:de00:1234:5678:9abc:def0]:7377";

        let mut view = MembersView { cluster: "default".into(), members: Vec::new() };
        view.members = vec![member(1, "10.0.12.1:7377"), member(2, "10.0.12.2:7377")];
        insta::assert_snapshot!(members(&view, now(), 80), @"
        NODE          ROLE     ADDRESS         STATE  SINCE          VERSION  APPS
        ip-10-0-12-1  backend  10.0.12.1:7377  alive  2 h 5 min ago  0.1.0    app-0
        ip-10-0-12-2  backend  10.0.12.2:7377  alive  2 h 5 min ago  0.1.0    app-0
        ");
        assert!(members(&view, now(), UNLIMITED_WIDTH).contains(&name(1)));

        view.members.truncate(1);
        view.members[0].address = long.into();
        insta::assert_snapshot!(members(&view, now(), 80), @"
        NODE          ROLE     ADDRESS                                        STATE
            SINCE          VERSION  APPS
        ip-10-0-12-1  backend  [2a05:d014:abc:de00:1234:5678:9abc:def0]:7377  alive
            2 h 5 min ago  0.1.0    app-0
        ");

        let backend = |node: &str, address: &str| BackendView { address: address.into(), ..backend(node, None) };
        let uncounted = BackendView {
            recent_failures: None,
            recent_errors: None,
            since: None,
            weight: 50,
            ..backend("web.example", "10.0.12.2:8080")
        };
        let view =
            AppsView { workers: Vec::new(), apps: vec![web(vec![backend(&name(1), "10.0.12.1:8080"), uncounted])] };
        insta::assert_snapshot!(apps(&view, now(), 80), @"
        web: http on port 80 for any host
          NODE          ADDRESS         VIA     STATE  FOR   WEIGHT  ACTIVE  REQUESTS
              5XX/MIN  FAIL/MIN
          ip-10-0-12-1  10.0.12.1:8080  direct  ready  12 s     100       3     12034
                    7         1
          web           10.0.12.2:8080  direct  ready  -         50       -         -
                    -         -
        ");

        let view = AppsView { workers: Vec::new(), apps: vec![web(vec![backend(&name(1), long)])] };
        let text = apps(&view, now(), 80);
        assert!(text.lines().all(|line| line.len() <= 80) && text.contains(long) && text.contains("12034"), "{text}");
    }

    #[test]
    fn control_characters_are_replaced() {
        let mut evil = member("web-1", 0);
        evil.state = "\u{1b}[2J\u{202e}x\ny".into();

        let text = members(&MembersView { cluster: "c".into(), members: vec![evil] }, now(), 80);
        assert!(text.contains("?[2J?x y"), "{text}");
        assert_eq!(text.lines().count(), 2);
    }

    #[test]
    fn durations_have_at_most_two_units() {
        let of = |seconds| span(seconds);
        assert_eq!([of(0), of(59), of(60), of(61)], ["0 s", "59 s", "1 min", "1 min 1 s"]);
        assert_eq!([of(3600), of(7500), of(90_000)], ["1 h", "2 h 5 min", "1 d 1 h"]);
        assert_eq!(ago((now() + Duration::from_secs(5)).into(), now()), "just now");
    }

    #[test]
    fn wrapping_keeps_all_words() {
        let sentence = "word ".repeat(60);
        let text = wrap("  - ", &sentence, 80);
        assert!(text.lines().count() > 2 && text.lines().all(|line| line.len() <= 80), "{text}");
        assert_eq!(wrap("  - ", &sentence, UNLIMITED_WIDTH).lines().count(), 1);
        assert_eq!(text.matches("word").count(), 60);
    }

    #[test]
    fn lists_of_an_application_share_a_line() {
        let list = |source: &str, backends, seconds: Option<u64>| ListReport {
            app: Some("web".parse().unwrap()),
            source: source.into(),
            backends,
            read_at: seconds.map(|seconds| (now() - Duration::from_secs(seconds)).into()),
            problem: None,
        };

        let all = [list("10.0.0.5", 1, Some(180)), list("file:///a", 2, Some(60))];
        assert_eq!(
            lists_line(&all, now(), UNLIMITED_WIDTH),
            "web: 3 backends from 10.0.0.5, file:///a, read 3 min ago"
        );

        let missing = [list("10.0.0.5", 1, Some(180)), list("file:///a", 0, None)];
        assert_eq!(lists_line(&missing, now(), 70), "web: 1 backend from 10.0.0.5 +1 more, not read yet");
    }

    #[test]
    fn shortened_list_counts_missing_words() {
        let words: Vec<String> = (0..5).map(|i| format!("w{i}")).collect();
        assert_eq!(shorten(&words, 100, "-"), "w0, w1, w2, w3, w4");
        assert_eq!(shorten(&words, 17, "-"), "w0, w1 +3 more");
        assert_eq!(shorten(&words, 1, "-"), "w0 +4 more");
        assert_eq!(shorten(&[], 1, "-"), "-");
    }

    #[test]
    fn wide_characters_take_two_columns() {
        let mut table = Table::default();
        table.row(["東京", "a"]);
        table.row(["abcd", "b"]);

        assert_eq!(table.to_text(&[], UNLIMITED_WIDTH), "東京  a\nabcd  b\n");
        assert_eq!(wrap("- ", "東京 東京", 8), "- 東京\n  東京\n");
    }

    #[test]
    fn wrapping_never_splits_a_word() {
        assert_eq!(
            wrap("- ", "/etc/scrimp/cluster-key\n is  missing", 12),
            "- /etc/scrimp/cluster-key\n  is missing\n"
        );
    }
}
