// Creates the section with the releases of each site. The types are those of view/releases.rs.
/// <reference path="format.js" />
/// <reference path="dom.js" />
/// <reference path="sections.js" />
"use strict";

/**
 * @typedef {{ number: number, commit: string, time: string, deployer: string, change: string, machines: string[] }} Release
 * @typedef {{ name: string, state: string, reason: ?string }} SiteMachine
 * @typedef {{ name: string, current: ?number, rollout: ?string, releases: Release[], machines: SiteMachine[] }} Site
 */

/** The states of a machine that are a problem. */
const RELEASE_TROUBLES = new Set(["failing", "silent", "unable"]);
/** Number of machines without the current release that a site explains. */
const RELEASE_REASONS = 5;

/** @param {Site} site */
function siteState({ current, rollout, machines }) {
  if (rollout) return { tone: "deploy", label: "Rolling out" };
  if (current === null) return { tone: "neutral", label: "Deleted" };
  const label = `Release ${current}`;
  if (!machines.some(({ state }) => state === "current")) return { tone: "warn", label: `${label}, on no machine` };
  const behind = machines.filter(({ state }) => RELEASE_TROUBLES.has(state)).length;
  return behind ? { tone: "warn", label: `${label}, missing on ${plural(behind, "machine")}` } : { tone: "good", label };
}

/**
 * @param {Release} release
 * @param {?number} current
 * @param {number} now
 */
function releaseLine({ number, commit, time, deployer, change, machines }, current, now) {
  const name = html(number === current ? "b" : "span", "", `Release ${number}`);
  const facts = present([withLocalTimes(time, now), deployer, change, machines.length && `on ${formatNames(machines, 6)}`]);
  return html("p", "detail", name, " · ", html("code", "", commit.slice(0, 12)), ` · ${facts.join(" · ")}`);
}

/**
 * @param {Site} site
 * @param {number} now
 */
function siteRow(site, now) {
  const { name, current, rollout, releases, machines } = site;
  const isUrgent = (/** @type {SiteMachine} */ { state }) => Number(RELEASE_TROUBLES.has(state));
  const behind = machines.filter(({ reason }) => reason).sort((a, b) => isUrgent(b) - isUrgent(a));
  const unlisted = behind.length - RELEASE_REASONS;
  return html("li", "", html("div", "",
    html("div", "split", html("b", "", name), stateLabel(siteState(site))),
    rollout && html("p", "", asSentence(rollout)),
    releases.map((release) => releaseLine(release, current, now)),
    behind.slice(0, RELEASE_REASONS).map(({ reason }) => html("p", "detail", sentence(reason))),
    unlisted > 0 && html("p", "detail", sentence(`\`scrimp releases ${name}\` lists ${plural(unlisted, "more machine")}`))));
}

/**
 * @param {{ sites?: Site[] }} overview
 * @param {number} now
 */
// oxlint-disable-next-line no-unused-vars -- main.js calls it
function releaseSection({ sites = [] }, now) {
  if (!sites.length) return html("section", { hidden: "" });
  const isUrgent = (/** @type {Site | undefined} */ site = undefined) => !!site && siteState(site).tone !== "good";
  const [shown, button] = shorten("releases", sites, SHORT.members, isUrgent);
  return listSection("Releases", "", [shown, button], (/** @type {Site} */ site) => siteRow(site, now));
}
