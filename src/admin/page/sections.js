// Creates the elements of each section from the result of `readCluster`.
"use strict";

/** Number of items that each list shows until the user expands it. */
const SHORT = { problems: 5, routes: 6, backends: 10, errors: 5, members: 10, failover: 4, certificates: 6, events: 7 };
/** Number of bars in the small history of a backend. */
const BARS = 30;
/** The notes on listed requests, by their outcome. */
const OUTCOMES = new Map(Object.entries({
  incomplete: "incomplete response", "saved-by-retry": "saved by a retry", "saved-by-old-program": "saved by the old program",
  rejected: "rejected by the balancer",
}));

/** The names of the lists that the user has expanded. */
const expanded = new Set();

function moreButton(name, count) {
  const attributes = { class: "more", type: "button", "data-list": name, "aria-expanded": expanded.has(name) };
  return html("button", attributes, expanded.has(name) ? "Show fewer" : `Show all ${count}`);
}

/** Returns the items to show, and the button that expands the list. Items that match `isUrgent` are the last to be hidden. */
function shorten(name, items, length, isUrgent = () => false) {
  if (items.length <= length + 1) return [items, null];
  const kept = new Set([...items.filter(isUrgent), ...items.filter((item) => !isUrgent(item))].slice(0, length));
  return [expanded.has(name) ? items : items.filter((item) => kept.has(item)), moreButton(name, items.length)];
}

/** Renders a message of the node. Text between backticks becomes a `code` element, and times become local. */
function sentence(text) {
  const prose = (part) => withLocalTimes(part, Date.now() / 1000).replaceAll(" %", "\u00a0%");
  return text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? html("code", "", part) : prose(part)));
}

function verdictCard({ tone, title, summary }, ...details) {
  const words = html("div", "", html("h2", "", title), html("p", { "aria-live": "off" }, sentence(summary)));
  return html("div", `verdict ${tone}`, html("div", "headline", icon(tone), words), details);
}

function problemList({ problems, omitted_problems: omitted }, now) {
  const item = ({ text, fix, since }) =>
    html("li", "",
      html("div", "", html("b", "", sentence(text)), fix && html("p", "dim", "What to do: ", sentence(fix))),
      html("span", "detail", `since ${formatTime(parseTime(since), now)}`));
  const [shown, button] = shorten("problems", problems, SHORT.problems);
  const unlisted = omitted > 0 && html("li", "dim", `${omitted} more of the same kinds`);
  return problems.length && [html("ul", "problems", shown.map(item), shown.length === problems.length && unlisted), button];
}

// Applications

/** Returns the note above the applications, which explains why there are no applications or no charts. */
function appsIntro({ node }, { apps, isCounting }) {
  if (!apps.length) {
    const text = "No backend offers an application. Run `scrimp invite` on a balancer to add a machine.";
    return html("p", "card empty", sentence(text));
  }
  const reason = node.role === "backend"
    ? "This node is a backend. Open the page of a balancer for requests, errors and response times."
    : "nginx or HAProxy serves the requests, so this node knows no requests, errors or response times.";
  return !isCounting && html("p", "note", reason);
}

/** Renders the name of an application or a worker, with its domains, machines and releases. */
function serviceName({ name, places, nodes, releases }) {
  const facts = present([nodes.length && `on ${formatNames(nodes)}`, formatNames(releases)]).join(" · ");
  return html("span", "name", html("b", "", name), " ", html("span", "", formatNames(places)), html("span", "detail", facts));
}

/** Returns the summary row of an application. While the application has trouble, the row includes a failed request that shows it. */
function appRow(app, now) {
  const { state, figures, history, relatedError: error, isHttp } = app;
  const number = (title, text, classes = "") =>
    html("span", `figure ${classes}`, text === NONE ? [] : [text, html("small", "", title)]);
  const bars = history && barsOf(history);
  const tallest = bars && Math.max(...bars.map((bar) => Math.max(bar.requests, bar.errors)));
  return [
    serviceName(app),
    stateLabel(state),
    figures && [
      number("", formatRate(figures.rate)),
      number(" errors", formatShare(figures.errorShare), errorClass(figures)),
      number(" p99", isHttp ? formatMillis(figures.p99) : NONE),
      barChart(bars, tallest),
    ],
    error && html("span", "last-error detail", "Last failed request: ", failedRequest(error, now)),
  ];
}

function failedRequest({ at, method, host, path, status, backend, duration_ms: millis, outcome, id }, now) {
  const result = status === 499 ? "given up by its client" : `status ${status}`;
  const facts = present([`${result} after ${formatMillis(millis)}`, backend, OUTCOMES.get(outcome), formatTime(parseTime(at), now)]);
  return [html("b", "", `${method} ${host}${path}`), ` · ${facts.join(" · ")} · `, html("code", "", id)];
}

/** Lists the requests that failed for a visitor, those that succeeded only on a retry, and the slowest ones. */
function errorLists({ id, name, errors, saved, slow }, now) {
  const list = (kind, title, requests) => {
    const [shown, button] = shorten(`${kind} ${id}`, requests, SHORT.errors);
    const items = shown.map((request) => html("li", "detail", failedRequest(request, now)));
    const label = `${capitalize(kind)} requests of ${name}`;
    return requests.length && [html("div", `listed ${kind}`, html("h3", "", title), html("ul", { "aria-label": label }, items)), button];
  };
  return [
    list("failed", "Failed requests", errors),
    list("saved", "Saved requests: their visitors saw no server error", saved),
    list("slow", "Slowest requests", slow.toSorted((a, b) => b.duration_ms - a.duration_ms)),
  ];
}

/** Lists the requests of all applications that match the text in the search field. */
function searchResults(overview, query, now) {
  if (!query) return null;
  const requests = findRequests(overview, query);
  if (!requests.length) {
    const balancers = lastRuns(overview.members).filter((member) => member.role === "balancer" && isActive(member));
    const hint = balancers.length > 1 && " Each other balancer has its own list.";
    return html("p", "card empty", "No match among the last failed, saved, slow and rejected requests of this balancer.", hint);
  }

  const [shown, button] = shorten("found", requests, SHORT.errors);
  const items = shown.map((request) => html("li", "detail", `${request.app} · `, failedRequest(request, now)));
  const title = html("h3", "", plural(requests.length, "matching request"));
  return html("div", "card", html("div", "listed", title, html("ul", { "aria-live": "off" }, items)), button);
}

function appHead(app) {
  const { routes, history, unit } = app;
  const items = routes.flatMap(routeItems);
  const notes = present([
    items.length > SHORT.routes && `and ${items.length - SHORT.routes} more`,
    routes[0].clients && `Clients: ${formatNames(routes[0].clients)}`,
    routes[0].cache && cacheNote(routes[0].cache),
    routes[0].cache?.bypass_reason && `Most frequent reason for a cache bypass: ${routes[0].cache.bypass_reason}`,
  ]);
  return [
    html("ul", "routes", items.slice(0, SHORT.routes), notes.map((note) => html("li", "", note))),
    history && figureList(app),
    history?.isEmpty && html("p", "quiet", `No new ${unit} in the last ${history.name}.`),
  ];
}

function cacheNote({ hit, stale, miss, bypass }) {
  const share = formatShare((hit + stale) / (hit + stale + miss + bypass));
  return `Cache hits: ${share}${stale ? `, with ${plural(stale, "stale response")}` : ""}`;
}

/** Returns the key figures of an application, which are shown in large type. Unknown figures are left out. */
function figureList({ figures, history, backends, isHttp, unit }) {
  const figure = (title, value, period, classes = "") =>
    html("div", "", html("dt", "", title), html("dd", classes, value, html("small", "", period)));
  const { rate, errorShare, p50, p99 } = figures;
  const open = sum(backends.map((backend) => backend.active));
  const all = present([
    !history.isEmpty && figure(capitalize(unit), formatRate(rate), "now"),
    !isHttp && figure("Open", formatNumber(open), "now"),
    errorShare != null && figure("Errors", formatShare(errorShare), "last minute", errorClass(figures)),
    isHttp && p50 != null && figure("p50 (median)", formatMillis(p50), "last minute"),
    isHttp && p99 != null && figure("p99", formatMillis(p99), "last minute"),
    history.successShare != null && figure("Success", formatSuccess(history.successShare), `last ${history.name}`),
  ]);
  return all.length && html("dl", "figures", all);
}

const errorClass = (figures) => (figures?.hasErrors ? "alarming" : "");

/** Returns an item for each domain and path of a route. It is a link if a browser can open it. */
function routeItems({ protocol, listen, https, usesTls, domains, domains_hidden, path: paths, internal, used_by: users }) {
  const item = (...content) => html("li", "", content);
  if (internal) return item("Internal", users && `, used by ${formatNames(users) || "no machine"}`);
  if (!isHttpRoute({ protocol })) {
    return item(`${protocol.toUpperCase()} port ${listen}`, domains.length && ` for ${formatNames(domains)}`);
  }
  const prefixes = paths.map((path) => (path === "/" ? "" : path));
  const ports = https ? `${listen} and 443` : listen;
  if (domains_hidden) return item(`Port ${ports}, for hosts that backends do not see`);
  if (!domains.length) return prefixes.map((prefix) => item(`Any host on port ${ports}`, prefix && `, path ${prefix}`));
  const scheme = usesTls ? "https" : "http";
  const port = [80, 443].includes(listen) ? "" : `:${listen}`;
  return domains.flatMap((domain) => prefixes.map((prefix) => {
    const url = `${scheme}://${domain}${port}${prefix}`;
    return item(domain.includes("*") ? url : html("a", { href: url, target: "_blank", rel: "noreferrer" }, url));
  }));
}

function backendTable(app) {
  if (!app.backends.length) return html("p", "empty", "All machines that offered this application are gone.");
  // A backend's errors include attempts that a retry has saved. Highlight them only if visitors see errors too.
  const classOf = (figures) => (app.figures.errorShare ? errorClass(figures) : "");
  const columns = app.figures ? present([
    { title: capitalize(app.unit), text: (figures) => formatRate(figures.rate) },
    { title: "Failed attempts", text: (figures) => formatShare(figures.errorShare), classOf },
    app.isHttp && ["p50", "p99"].map((key) => ({ title: key, text: (figures) => formatMillis(figures[key]) })),
  ]) : [];
  const heading = (title, classes = "") => html("th", { scope: "col", class: classes }, title);
  const headings = [heading("Backend"), heading("State"), app.figures && heading("History")];
  const [shown, button] = shorten(`app ${app.id}`, app.backends, SHORT.backends, isTroubled);
  const bars = shown.flatMap(({ history }) => (history ? barsOf(history) : []));
  const tallest = Math.max(...bars.map((bar) => Math.max(bar.requests, bar.errors)));
  return [
    html("table", { "aria-label": `Backends of ${app.name}` },
      html("thead", "", html("tr", "", headings, columns.map(({ title }) => heading(title, "number")))),
      shown.map((backend) => backendRows(backend, columns, tallest))),
    button,
  ];
}

function backendRows({ node, address, via, state, reason, release, figures, history }, columns, tallest) {
  const place = present([via === "tunnel" ? `${address} by tunnel` : address, release]).join(" · ");
  const number = ({ title, text, classOf }) =>
    html("td", { class: `number ${classOf?.(figures) ?? ""}`, "data-label": title }, figures ? text(figures) : NONE);
  const cells = present([
    html("th", { scope: "row" }, node, place && node !== address && html("span", "detail", place)),
    html("td", "condition", stateLabel(state)),
    columns.length && html("td", "history", history && barChart(barsOf(history), tallest)),
    columns.map(number),
  ]);
  const why = reason && html("tr", "", html("td", { class: "reason detail", colspan: cells.length }, sentence(reason)));
  return html("tbody", "", html("tr", "", cells), why);
}

/** Divides a history into `BARS` equal periods, and returns the mean rates in each. All histories share one time axis. */
function barsOf({ times, requests, errors }) {
  const start = (bar) => Math.floor((bar * times.length) / BARS);
  const mean = (rates, bar) => sum(rates.slice(start(bar), start(bar + 1))) / (start(bar + 1) - start(bar));
  return Array.from({ length: BARS }, (_, bar) => ({ requests: mean(requests, bar), errors: mean(errors, bar) }));
}

/** Draws requests as bars, with the errors at the bottom of each bar. `tallest` is the rate of a bar of full height. */
function barChart(bars, tallest) {
  const height = (count) => (count ? Math.max(2, (count / tallest) * 22).toFixed(1) : 0);
  const layer = (name, heightOf) =>
    svg("path", { class: name, d: bars.map((bar, index) => `M${index * 4} 22v-${heightOf(bar)}h3V22z`).join("") });
  const label = bars.some((bar) => bar.errors) ? "Traffic with errors" : "No errors";
  const shape = { viewBox: `0 0 ${BARS * 4} 22`, preserveAspectRatio: "none" };
  return svg("svg", { class: "bars", role: "img", "aria-label": label, ...shape },
    layer("idle", () => 1),
    layer("requests", (bar) => height(bar.requests)),
    layer("errors", (bar) => height(bar.errors)));
}

// Workers, machines, failover, certificates and events

function listSection(title, note, [items, button], row) {
  const list = items.length ? html("ul", "rows", items.map(row)) : html("p", "empty", "None so far.");
  return html("section", { "aria-label": title },
    html("div", "section-head", html("h2", "", title), html("span", "detail", note)),
    html("div", "card", list, button));
}

function stateRow(name, state, ...details) {
  const lines = details.filter(Boolean).map((detail) => html("p", "detail", sentence(detail)));
  return html("li", "", html("div", "", html("div", "split", html("b", "", name), stateLabel(state)), lines));
}

function programSection({ programs = [] }) {
  if (!programs.length) return html("section", { hidden: "" });
  const row = ({ name, command, state, pid, failure, progress }) => {
    const tone = failure ? "bad" : state === "running" ? "good" : "neutral";
    return stateRow(name, { tone, label: capitalize(state) }, pid && `process ${pid} of ${command}`, failure, progress);
  };
  return listSection("Programs", "", [programs], row);
}

function workerSection({ workers }) {
  if (!workers.length) return html("section", { hidden: "" });
  const row = (worker) => html("li", "", html("div", "split", serviceName(worker), stateLabel(worker.state)));
  return listSection("Workers", "", shorten("workers", workers, SHORT.members, isTroubled), row);
}

function machineSection({ node }, { machines, now }) {
  const row = ({ name, nodes, ip, runs, state, since, reason }) => {
    const age = since && `for ${formatDuration(now - parseTime(since))}`;
    const roles = distinct(nodes.map(({ role }) => role ?? "unknown role")).sort().reverse().join(" and ");
    const facts = distinct([capitalize(roles), ip, nodes.map(({ version }) => version), age]).join(" · ");
    const mark = nodes.some(({ id }) => id === node.id) && html("span", "detail", " (this node)");
    return stateRow([name, mark], state, runs.length && `Has ${formatNames(runs, 12)}`, facts, reason);
  };
  const note = plural(machines.filter(({ state }) => state.label !== "Left").length, "machine");
  const sorted = machines.toSorted((a, b) => b.isBalancer - a.isBalancer);
  return listSection("Machines", note, shorten("members", sorted, SHORT.members, isTroubled), row);
}

function failoverSection({ failover }) {
  if (!failover.length) return html("section", { hidden: "" });
  const list = shorten("failover", failover, SHORT.failover, isTroubled);
  return listSection("Failover", "", list, ({ name, state, details }) => stateRow(name, state, ...details));
}

function certificateSection({ certificates }) {
  if (!certificates.length) return html("section", { hidden: "" });
  const valid = certificates.filter(({ state }) => state.tone === "good").sort((a, b) => a.left - b.left);
  const others = certificates.filter((one) => !valid.includes(one));
  const summary = valid.length > 1 ? [{ name: `${valid.length} are valid`, state: valid[0].state }] : valid;
  const short = [...others.slice(0, SHORT.certificates), ...summary];
  const button = short.length < certificates.length && moreButton("certificates", certificates.length);
  const list = [expanded.has("certificates") ? [...others, ...valid] : short, button];
  return listSection("Certificates", "", list, ({ name, state, detail }) => stateRow(name, state, detail));
}

function eventSection(overview, { events, now }) {
  const row = ({ time, tone, text }) =>
    html("li", "", icon(tone),
      html("div", "split", html("p", "", sentence(text)), html("p", "detail time", formatTime(time, now))));
  const note = `since ${formatTime(parseTime(overview.events.since), now)}`;
  return listSection("Events", note, shorten("events", events.toReversed(), SHORT.events), row);
}
