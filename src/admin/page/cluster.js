// Interprets the response of /v1/overview (OverviewView in view.rs), and decides on the verdict: the overall status at
// the top of the page. Creates no DOM elements.
"use strict";

/**
 * An application is shown as having errors if both this share and `ERRORS_MIN` of its requests have failed within a
 * minute. Fewer errors may be just one visitor's bad luck.
 */
const ERROR_SHARE_MIN = 0.01;
const ERRORS_MIN = 5;
/** At this error share, `ERRORS_MIN` no longer applies, because a quiet site may have fewer than 5 requests a minute. */
const ERROR_SHARE_HIGH = 0.5;
/** Minimum number of open requests at which an application that sends no responses counts as hanging. */
const OPEN_MIN = 5;
/** Minimum part of a step that the balancer must have counted, in seconds. One request in 45 ms is no rate of 22/s. */
const COUNTED_MIN = 1;
/** For how many seconds a failed request may explain the state of its application. */
const ERROR_AGE_MAX = 60;

/** The ranges of the history, by their name in the query. */
const RANGES = { recent: "5 minutes", hour: "hour", day: "24 hours" };

/** The tone (colour and icon) of each state of a backend or member. Any other state has the tone "bad". */
const TONES = new Map(Object.entries({
  ready: "good", alive: "good", starting: "warn", busy: "warn", suspect: "warn", draining: "neutral", left: "neutral",
  running: "good", unhealthy: "warn",
}));
/** The tones that move an application up in the list, the most urgent one last. All other tones rank below them. */
const URGENCY = ["warn", "bad"];
const DEPLOY_TONES = new Map(Object.entries({ succeeded: "deploy", "rolled-back": "warn" }));

const isHttpRoute = ({ protocol, internal }) => !internal && !["tcp", "tls", "udp"].includes(protocol);
const stateOf = (name) => ({ tone: TONES.get(name) ?? "bad", label: capitalize(name) });
const isTroubled = ({ state }) => state.tone === "bad" || state.tone === "warn";

/** Returns a map from each key to the items that have it. */
function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) (groups.get(keyOf(item)) ?? groups.set(keyOf(item), []).get(keyOf(item))).push(item);
  return groups;
}

/** Converts the overview into the data for all sections of the page. */
function readCluster(overview, range) {
  const now = parseTime(overview.now);
  const events = overview.events.events.map(readEvent);
  // Plot each count at the end of its step, so that the effect of a deploy never appears before the deploy's mark.
  const times = overview.times.map((start) => Math.min(start + overview.step_seconds, now));
  const context = { overview, events, times, range, now };
  const isCounting = times.length > 0;
  const sites = [...groupBy(overview.apps, (app) => app.name).values()].map(sitesOf);
  const urgency = ({ state }) => URGENCY.indexOf(state.tone);
  const apps = sites.flatMap((all) => all.map((routes) => readApp(routes, all, context)));
  apps.sort((a, b) => urgency(b) - urgency(a));
  const workers = overview.workers.map(readWorker);
  return {
    now,
    apps,
    events,
    isCounting,
    verdict: verdictOf(overview, apps, isCounting),
    workers,
    machines: machinesOf(lastRuns(overview.members).map(readMember), [...apps, ...workers]),
    failover: (overview.failover ?? []).map((report) => readFailover(report, now)),
    certificates: overview.certificates.map((certificate) => readCertificate(certificate, now)),
  };
}

function readEvent({ at, bad, node, text, deploy }) {
  const tone = deploy ? DEPLOY_TONES.get(deploy.outcome) ?? "bad" : bad ? "bad" : "info";
  return { time: parseTime(at), node, text: asSentence(text), tone, deployedApp: deploy?.app };
}

/**
 * Splits the routes of one application name into sites, such as production and staging. Routes that share a domain
 * belong to the same site.
 */
function sitesOf(routes) {
  const overlap = (a, b) => a.internal === b.internal
    && (a.domains.some((domain) => b.domains.includes(domain)) || !a.domains.length || !b.domains.length);
  return routes.reduce((sites, route) => {
    const joined = sites.filter((site) => site.some((other) => overlap(route, other)));
    return [...sites.filter((site) => !joined.includes(site)), [...joined.flat(), route]];
  }, []);
}

/**
 * Adds up the traffic of one site's backends. The node counts an application's traffic by name, which would mix sites
 * with the same name. For response times, this takes the maximum.
 */
function addTraffic(all) {
  const longest = (times) => (times.some((time) => time != null) ? Math.max(...times) : null);
  const one = (join) => (key) => [key, join(all.map((traffic) => traffic[key]))];
  const steps = (join) => (key) => [key, all[0][key].map((_, at) => join(all.map((traffic) => traffic[key][at])))];
  return all.length && Object.fromEntries([
    ...["rate", "recent_requests", "recent_errors"].map(one(sum)), ...["p50_ms", "p99_ms"].map(one(longest)),
    ...["requests", "errors"].map(steps(sum)), ...["p50", "p99"].map(steps(longest)),
  ]);
}

/** Combines the routes of one site into one application of the page. `sites` are all sites with the same name. */
function readApp(routes, sites, context) {
  const [{ name }] = routes;
  const allTraffic = context.overview.traffic.filter((traffic) => traffic.app === name);
  const trafficOf = ({ address, node }) =>
    allTraffic.find((traffic) => traffic.address === address && (traffic.node ?? node) === node);
  const offers = groupBy(routes.flatMap((route) => route.backends), (backend) => `${backend.node} ${backend.address}`);
  const backends = [...offers.values()].map(([backend]) =>
    ({ ...backend, ...readTraffic(trafficOf(backend), context), state: stateOf(backend.state) }));
  const isHttp = routes.some(isHttpRoute);
  const isOnly = sites.length === 1;
  const domains = routes.flatMap((route) => route.domains);
  const site = routes[0].internal ? "internal" : domains[0];
  const isOwn = (node) => isOnly || backends.some((backend) => backend.node === node);
  const serves = (host) => domains.some((domain) => domain === host || (domain[0] === "*" && host.endsWith(domain.slice(1))));
  // Match problems by their subject, which looks like "shop", "shop at example.com/api" or "shop of web-1 at 10.0.0.1:8080".
  const isNamed = ({ subject }) => {
    const [first, word, place] = subject.split(" ");
    return first === name && (word === "of" ? isOwn(place) : word !== "at" || serves(place.split(/[:/]/)[0]));
  };
  const ownRequests = (all) => all.filter(({ app, host }) => app === name && (isOnly || serves(host))).toReversed();
  const app = {
    id: isOnly ? name : `${name}-${site}`,
    name,
    places: distinct(routes.map(placesOf)),
    nodes: distinct(backends.map((backend) => backend.node)),
    releases: distinct(backends.map((backend) => backend.release)),
    problems: context.overview.problems.filter(isNamed),
    errors: ownRequests(context.overview.errors),
    saved: ownRequests(context.overview.saved),
    slow: ownRequests(context.overview.slow),
    isAwaited: backends.some((backend) => context.overview.awaited_nodes.includes(backend.node)),
    isUnused: routes.every((route) => route.internal && route.used_by?.length === 0),
    isInMaintenance: routes.every((route) => route.maintenance),
    routes: routes.map((route) => ({ ...route, usesTls: usesTls(route, context.overview.certificates) })),
    backends,
    isHttp,
    unit: isHttp ? "requests" : routes[0].protocol === "udp" ? "flows" : "connections",
    deploys: context.events.filter((event) => event.deployedApp === name && isOwn(event.node)),
    ...readTraffic(isOnly ? trafficOf({ address: null }) : addTraffic(present(backends.map(trafficOf))), context),
  };
  const state = appState(app);
  return { ...app, state, relatedError: relatedError(app, state, context.now) };
}

/** Returns the last failed request that explains the `state` of an application, if there is one. */
function relatedError({ errors, backends }, state, now) {
  if (!isTroubled({ state })) return undefined;
  // A quiet site can keep failing long after its last request.
  if (state.label === "Failing") return errors[0];

  const recent = errors.filter(({ at }) => now - parseTime(at) <= ERROR_AGE_MAX);
  const troubledNodes = backends.filter(isTroubled).map((backend) => backend.node);
  return state.label === "Degraded" ? recent.find(({ backend }) => troubledNodes.includes(backend)) : recent[0];
}

/** Returns the failed, saved, slow and rejected requests that contain `query`, ignoring case. The newest comes first. */
function findRequests({ errors, saved, slow, rejected }, query) {
  const matches = ({ id, app, method, host, path, status, backend }) =>
    present([id, app, method, host + path, status, backend]).join(" ").toLowerCase().includes(query.toLowerCase());
  const all = [...errors, ...saved, ...slow, ...rejected];
  return all.filter(matches).reverse().sort((a, b) => parseTime(b.at) - parseTime(a.at));
}

/** Returns where clients find a route, as "example.com/api" or "port 25". */
function placesOf({ internal, domains, path: paths, listen }) {
  if (internal) return "internal";
  const hosts = domains.length ? domains : [`port ${listen}`];
  return hosts.flatMap((host) => paths.map((path) => (path === "/" ? host : host + path)));
}

function readWorker({ name, nodes: all }) {
  const has = (state) => all.some((one) => one.state === state);
  const nodes = all.filter(({ state }) => state !== "left" || !has("running"));
  const state = !has("running") ? { tone: "bad", label: has("failing") ? "Keeps exiting" : "No machine runs it" }
    : has("failing") || has("down") ? { tone: "warn", label: "Degraded" }
    : stateOf("running");
  return { name, state, places: [], nodes: nodes.map((one) => one.node), releases: distinct(nodes.map((one) => one.release)) };
}

/** Returns whether an HTTP route is served with TLS. If there is a certificate file, every port except 80 uses TLS. */
const usesTls = ({ listen, https }, certificates) =>
  https || listen === 443 || (listen !== 80 && certificates.some((certificate) => certificate.file));

/**
 * Returns `part` as a share of `whole`, or `null` if both are 0. The share is capped at 1, because a failure can be
 * counted in a later period than its request.
 */
const shareOf = (part, whole) => (part || whole ? part / Math.max(part, whole) : null);

/** Returns the `figures` of the last minute and the `history` per second, or neither if this node counts nothing. */
function readTraffic(traffic, { overview, times, range }) {
  if (!traffic) return {};
  // A step in which the balancer did not run, or only for a moment, becomes `null`, which the chart draws as a gap.
  const perSecond = (counts) =>
    counts.map((count, at) => (overview.seconds[at] >= COUNTED_MIN ? count / overview.seconds[at] : null));
  const [total, failed] = [sum(traffic.requests), sum(traffic.errors)];
  const errorShare = shareOf(traffic.recent_errors, traffic.recent_requests);
  return {
    figures: {
      rate: traffic.rate,
      errorShare,
      hasErrors: errorShare >= (traffic.recent_errors >= ERRORS_MIN ? ERROR_SHARE_MIN : ERROR_SHARE_HIGH),
      p50: traffic.p50_ms,
      p99: traffic.p99_ms,
    },
    history: {
      name: RANGES[range],
      period: [times[0], times.at(-1)],
      isEmpty: total + failed === 0,
      successShare: shareOf(Math.max(0, total - failed), Math.max(total, failed)),
      times,
      requests: perSecond(traffic.requests),
      errors: perSecond(traffic.errors),
      p50: traffic.p50,
      p99: traffic.p99,
    },
  };
}

/**
 * Returns whether requests arrive but none gets a response. Such requests count as errors only after their timeout, so
 * this compares two rates: a backend's rate counts started requests, and an HTTP application's rate counts responses.
 */
const hangs = ({ isHttp, backends, figures }) =>
  isHttp && figures?.rate === 0 && backends.some((backend) => backend.figures?.rate > 0)
  && sum(backends.map((backend) => backend.active)) >= OPEN_MIN;

function appState(app) {
  const { backends, figures } = app;
  const isServing = ({ state }) => state.tone === "good" || state.label === "Busy";
  if (!backends.some(isServing) && app.isInMaintenance) return { tone: "neutral", label: "Maintenance" };
  if (!backends.some(isServing) && app.isAwaited) return { tone: "neutral", label: "Starting" };
  // A stopped machine has no address. If no machine uses its internal application, nobody misses that.
  if (app.isUnused && backends.every(({ address }) => !address)) return { tone: "neutral", label: "Stopped" };
  if (!backends.some(isServing)) return { tone: "bad", label: "No backend is ready", isDown: true };
  if (app.problems.some(({ kind }) => ["app-errors", "page-errors"].includes(kind))) return { tone: "bad", label: "Failing" };
  if (figures?.hasErrors) return { tone: figures.errorShare >= ERROR_SHARE_HIGH ? "bad" : "warn", label: "Errors" };
  if (hangs(app)) return { tone: "warn", label: "No responses" };
  if (backends.some(isTroubled)) return { tone: "warn", label: "Degraded" };
  return app.problems.length ? { tone: "warn", label: "Has a problem" } : { tone: "good", label: "Healthy" };
}

const isActive = ({ state }) => state === "alive" || state === "suspect";

/** Leaves out the earlier runs of a node that has restarted. The list of members keeps them for an hour. */
function lastRuns(members) {
  const last = (runs) => runs.reduce((a, b) => (parseTime(b.since) > parseTime(a.since) ? b : a));
  const nodes = groupBy(members, ({ id, name, role }) => `${role} ${name ?? id}`);
  return [...nodes.values()].flatMap((runs) => (runs.some(isActive) ? runs.filter(isActive) : last(runs)));
}

function readMember(member) {
  const view = { ...member, name: member.name ?? member.id, state: stateOf(member.state) };
  if (!isActive(member)) return view;
  if (member.reach === "silent") return { ...view, state: stateOf("silent"), since: null };
  if (member.has_problems && member.ready) return { ...view, state: { tone: "warn", label: "Has problems" }, since: null };
  if (member.ready !== false) return view;
  return { ...view, state: { tone: "warn", label: "Not ready" }, since: null, reason: member.not_ready_reason };
}

/**
 * Merges a balancer and a backend on the same machine into one entry. The entry has the worst state of its nodes, and
 * its field `runs` lists those of the `services` that run on it.
 */
function machinesOf(members, services) {
  const ipOf = ({ address }) => address.replace(/:\d+$/, "");
  const rank = ({ state }) => ["good", ...URGENCY].indexOf(state.tone);
  return [...groupBy(members, (member) => `${member.name} ${ipOf(member)}`).values()].map((nodes) => {
    const worst = nodes.reduce((a, b) => (rank(b) > rank(a) ? b : a));
    const runs = services.filter((service) => service.nodes.includes(worst.name)).map((service) => service.name);
    return { ...worst, ip: ipOf(worst), nodes, isBalancer: nodes.some(({ role }) => role === "balancer"), runs: distinct(runs) };
  });
}

/** Describes the floating IP address or a DNS name. Unreachable destinations are left to the list of problems. */
function readFailover({ target, is_floating: isFloating, provider, ok, read_at: readAt, destinations }, now) {
  const holder = ({ balancer, machine }) => `Held by ${balancer ?? `machine ${machine}, which is no known balancer`}`;
  const record = ({ address, balancer, is_managed: isManaged }) =>
    `${address} (${balancer ?? (isManaged ? "no known balancer" : "not managed")})`;
  const state = !ok ? { tone: "bad", label: "Provider fails" }
    : !readAt ? { tone: "unknown", label: "Not read yet" }
    : !destinations.length ? { tone: "warn", label: isFloating ? "Not assigned" : "No address" }
    : destinations.some(({ balancer }) => balancer) ? { tone: "good", label: "In use" }
    : { tone: "warn", label: "No balancer" };
  const read = readAt && `read at ${formatTime(parseTime(readAt), now)}`;
  const source = present([isFloating ? "Floating IP" : "DNS", provider, read]).join(" · ");
  return { name: target, state, details: [destinations.map(isFloating ? holder : record).join(", "), source] };
}

function readCertificate({ names, file, expires, state, renews, missing_reason, problem: text, fix }, now) {
  const problem = fix ? `${text}: ${fix}` : text;
  const name = formatNames(names) || file;
  if (state === "left-out") return { name, state: { tone: "unknown", label: "None" }, detail: missing_reason };
  if (missing_reason) return { name, state: { tone: problem ? "bad" : "warn", label: "Pending" }, detail: problem ?? missing_reason };
  if (!expires) return { name, state: { tone: "unknown", label: "Unknown" }, detail: "Only nginx may read the file." };
  const left = parseTime(expires) - now;
  const label = left > 0 ? `${formatDuration(left)} left` : "Expired";
  const renewal = renews ? `renews ${formatDate(parseTime(renews))}` : file ? `from ${file}` : "is not renewed";
  const detail = problem ?? `Valid until ${formatDate(parseTime(expires))}, ${renewal}`;
  return { name, state: { tone: problem || left <= 0 ? "bad" : "good", label }, detail, left };
}

/**
 * Returns the tone, title and summary of the verdict. It is red whenever `scrimp status` has a problem. It is green
 * only if each application has a ready backend and neither has errors nor hangs, no backend is unhealthy, no certificate
 * is missing, and no other balancer has a problem.
 */
function verdictOf(overview, apps, isCounting) {
  const { problems: listed, omitted_problems: omitted, awaited_nodes: awaited, members, certificates, maintenance } = overview;
  const count = listed.length + omitted;
  const problems = `${plural(count, "problem")} ${count === 1 ? "needs" : "need"} attention`;
  const subject = (some) => (some.length === 1 ? `${some[0].name} has` : `${some.length} applications have`);
  const down = apps.filter((app) => app.state.isDown);
  const failing = apps.filter((app) => app.figures?.hasErrors && !app.isInMaintenance);
  const unhealthy = apps.filter((app) => app.backends.some(({ state }) => state.label === "Unhealthy"));
  const hanging = apps.filter(hangs);
  const backends = apps.flatMap((app) => app.backends);
  const ready = backends.filter((backend) => backend.state.tone === "good");
  const verb = ready.length === 1 ? "is" : "are";
  const failures = ({ name, unit, figures }) => `${formatShare(figures.errorShare)} of the ${unit} to ${name}`;
  const summary = present([
    failing.length && `${failing.slice(0, 3).map(failures).join(" and ")} failed in the last minute.`,
    apps.length === 1 && backends.length && `${ready.length} of ${plural(backends.length, "backend")} ${verb} ready.`,
    apps.length > 1 && `${apps.filter((app) => app.state.tone === "good").length} of ${apps.length} applications are healthy.`,
  ]).join(" ");
  if (down.length) return { tone: "bad", title: `${subject(down)} no ready backend`, summary };
  if (count) return { tone: "bad", title: problems, summary };
  const others = members.filter((member) => member.has_problems).map((member) => member.name);
  if (others.length) {
    const title = `${others.length === 1 ? "Another balancer has" : "Other balancers have"} problems`;
    return { tone: "bad", title, summary: `Run \`scrimp status\` on ${formatNames(others)}. ${summary}` };
  }
  if (awaited.length) return { tone: "neutral", title: "Starting", summary: `This balancer waits for ${formatNames(awaited)}.` };
  if (failing.length) return { tone: "warn", title: `${subject(failing)} errors`, summary };
  if (hanging.length) return { tone: "warn", title: `${subject(hanging)} requests but no responses`, summary };
  if (unhealthy.length) return { tone: "warn", title: `${subject(unhealthy)} an unhealthy backend`, summary };
  const missing = certificates.filter(({ missing_reason, state }) => missing_reason && state !== "left-out").flatMap(({ names }) => names);
  if (missing.length) return { tone: "warn", title: `No certificate yet for ${formatNames(missing)}`, summary };
  if (maintenance.length) return { tone: "neutral", title: `In maintenance: ${formatNames(maintenance)}`, summary };
  if (!apps.length) return { tone: "neutral", title: "No applications yet", summary: "This node has no problems." };
  // Make a weaker claim if this node counts no requests, because it cannot tell whether visitors are served.
  return { tone: "good", title: isCounting ? "All applications are served" : "This node sees no problems", summary };
}
