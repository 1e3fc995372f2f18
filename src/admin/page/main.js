// Polls /v1/overview, and keeps the page, the tab's title and the tab's icon up to date.
"use strict";

/** Delays between two requests, in milliseconds. A hidden tab keeps polling, because its title shows the verdict. */
const PAUSE_MS = 2000;
const HIDDEN_PAUSE_MS = 10_000;
const TIMEOUT_MS = 5000;

const TITLE_SIGNS = { good: "✓", warn: "!", bad: "✗", neutral: "–", unknown: "?" };

/** The elements and the chart of each application, by its id. */
const cards = new Map();
/** The last response as `{ overview, range, receivedAt }`, or `null` before the first one. */
let latest = null;
/** Why the last request failed, or `null` if it succeeded. */
let failure = null;
/** Numbers the requests, so that a late response does not replace a newer one. */
let requests = 0;
let timer;
/** The user's choices: the range, and whether each row is open, by its id. The browser keeps them across a reload. */
const choices = { range: "recent", open: {}, ...window.history.state };

const saveChoices = () => window.history.replaceState(choices, "");
const selectRange = (range) => (document.querySelector(`#range [value=${range}]`).checked = true);

async function poll() {
  clearTimeout(timer);
  const request = ++requests;
  const range = document.querySelector("#range :checked").value;
  const { overview, error = null } = await fetchOverview(range);
  if (request !== requests) return;
  timer = setTimeout(poll, document.hidden ? HIDDEN_PAUSE_MS : PAUSE_MS);
  // Reload the page after an upgrade of the node: the JSON may have a new shape, which only the new scripts know.
  if (overview && latest && overview.version !== latest.overview.version) return location.reload();
  if (overview) latest = { overview, range, receivedAt: Date.now() / 1000 };
  failure = error;
  try {
    render();
  } catch (defect) {
    // Replace the verdict if rendering fails, so that a stale green one does not stay on the screen.
    showVerdict({ tone: "unknown", title: "Cannot show the status", summary: "Run `scrimp status` instead." });
    throw defect;
  }
}

/** Returns `{ overview }`, or `{ error }` with a sentence. */
async function fetchOverview(range) {
  const silence = { error: `${latest?.overview.node.name ?? "The node"} does not respond.` };
  try {
    const response = await fetch(`v1/overview?history=${range}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    // `scrimp ui` responds with 502 if it cannot reach the node.
    if (response.status === 502) return silence;
    if (!response.ok) return { error: `The request for the status failed with ${response.status}.` };
    return { overview: await response.json() };
  } catch {
    return silence;
  }
}

function render() {
  document.body.classList.toggle("offline", failure !== null);
  update(byId("connection"), failure ? "Offline" : "Live");
  if (failure) showFailure();
  if (!latest) return;
  const { overview, range } = latest;
  // Without a connection, the charts cannot show another range.
  if (failure) selectRange(range);
  const cluster = readCluster(overview, range);
  if (!failure) showVerdict(cluster.verdict, problemList(overview, cluster.now));
  update(byId("cluster"), overview.cluster === "default" ? "scrimp" : overview.cluster);
  update(byId("node"), `Seen from ${overview.node.role} ${overview.node.name}`);
  update(byId("version"), `scrimp ${overview.version}, running for ${formatDuration(overview.uptime_seconds)}`);
  byId("content").hidden = false;
  byId("range").hidden = !cluster.isCounting || !cluster.apps.length;
  byId("search").hidden = !cluster.isCounting;
  update(byId("found"), searchResults(overview, byId("search").value.trim(), cluster.now));
  update(byId("apps-intro"), appsIntro(overview, cluster));
  showApps(cluster);
  update(byId("side"),
    programSection(overview), machineSection(overview, cluster), failoverSection(cluster), certificateSection(cluster));
  update(byId("releases"), releaseSection(overview, cluster.now));
  update(byId("workers"), workerSection(cluster));
  update(byId("events"), eventSection(overview, cluster));
}

function showFailure() {
  const age = latest ? ` The data below is from ${formatTime(latest.receivedAt, Date.now() / 1000)}.` : "";
  showVerdict({ tone: "unknown", title: "Connection lost", summary: `${failure}${age} This page keeps trying.` });
}

function showVerdict(verdict, details) {
  update(byId("verdict"), verdictCard(verdict, details));
  document.title = `${TITLE_SIGNS[verdict.tone]} ${verdict.title} · ${latest?.overview.cluster ?? "scrimp"}`;
  const url = iconUrl(verdict.tone);
  if (byId("favicon").href !== url) byId("favicon").href = url;
}

function showApps({ apps, now }) {
  for (const [id, card] of cards) {
    // Keep a card only if its application still exists with the same unit, which determines the panels of its chart.
    if (apps.some((app) => app.id === id && app.unit === card.unit)) continue;
    card.chart?.destroy();
    card.element.remove();
    cards.delete(id);
  }
  const focused = document.activeElement;
  apps.forEach((app, index) => {
    const card = cards.get(app.id) ?? addCard(app, apps.length === 1);
    const place = byId("apps").children[index] ?? null;
    if (place !== card.element) byId("apps").insertBefore(card.element, place);
    const { open } = card.element;
    update(card.row, appRow(app, now));
    update(card.head, open && appHead(app));
    update(card.tail, open && [backendTable(app), errorLists(app, now)]);
    showChart(card, app);
  });
  // An element loses the focus when its row moves.
  if (document.activeElement !== focused) focused.focus({ preventScroll: true });
}

/** Shows the chart of an application, or removes it if the card is collapsed or there is nothing to draw. */
function showChart(card, app) {
  const { history, deploys } = app;
  if (!card.element.open || !history || (history.isEmpty && !deploys.some(({ time }) => time >= history.period[0]))) {
    card.chart?.destroy();
    card.chart = null;
    return;
  }
  if (!card.chart) {
    card.chart = new Chart(app);
    card.head.after(card.chart.element);
  }
  card.chart.show(app);
}

function addCard({ id, unit }, isOpen) {
  const [row, head, tail] = [html("summary", ""), html("div", ""), html("div", "")];
  const element = html("details", { class: "app", id: `app-${id}` }, row, head, tail);
  element.open = Object.hasOwn(choices.open, id) ? choices.open[id] : isOpen;
  element.addEventListener("toggle", () => {
    choices.open[id] = element.open;
    saveChoices();
    render();
  });
  const card = { unit, row, head, tail, element };
  cards.set(id, card);
  return card;
}

document.addEventListener("click", ({ target }) => {
  const { list } = target.dataset;
  if (!list) return;
  if (!expanded.delete(list)) expanded.add(list);
  render();
});
byId("range").addEventListener("change", ({ target }) => {
  if (failure) return render();
  choices.range = target.value;
  saveChoices();
  poll();
});
byId("search").addEventListener("input", render);
document.addEventListener("visibilitychange", poll);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", render);
selectRange(choices.range);
poll();
