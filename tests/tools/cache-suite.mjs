// Runs the public suite http-tests/cache-tests against a balancer on loopback: `node cache-suite.mjs PROGRAM CHECKOUT`.
//
// Run `npm install --omit=dev` in the checkout first. Exits with status 1 if fewer than 120 required tests pass, or if
// a miss has no reason.

import { execFileSync, spawn } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

const [PORT, LISTEN, PASSES_MIN] = [18900, 18901, 120];
/** The request headers of the suite. */
const IGNORED = ["Test-*", "Req-Num", "Foo", "Bar", "Baz", "Abc", "Other"];
/** Why tests fail, by their names. */
const REASONS = [
  [/^304-|^conditional-etag-vary-headers|^cc-resp-must-revalidate-stale/, "scrimp fetches the whole response, and does not revalidate"],
  [/^stale-while-revalidate/, "a stale copy answers only if no backend does"],
  [/^status-5/, "a 5xx is never stored"],
  [/^status-400/, "a client can provoke a 400, so it is never stored"],
  [/^partial-/, "no range comes from a copy"],
  [/^headers-store-Set-Cookie$/, "a response with a cookie is never stored"],
  [/^headers-store-Transfer-Encoding$/, "the proxy refuses an unknown transfer coding"],
  [/^cdn-fresh-cc-nostore$/, "no-store counts in either header"],
  [/^interim-/, "a request that may fill a copy gets no interim response"],
];

const [program, checkout] = process.argv.slice(2).map((path) => resolve(path));
const [folder, base] = [mkdtempSync(`${tmpdir()}/cache-suite-`), `http://127.0.0.1:${LISTEN}`];
writeFileSync(`${folder}/config.toml`, `[lb]
bind = ["127.0.0.1"]
hold = "0s"
[[app]]
name = "suite"
port = ${PORT}
listen = ${LISTEN}
backends = ["127.0.0.1:${PORT}"]
smoke-test = "off"
cache = "24h"
cache-ignore = ${JSON.stringify(IGNORED)}
`);
const env = {
  ...process.env,
  STATE_DIRECTORY: folder,
  npm_config_protocol: "http", npm_config_port: PORT, npm_config_pidfile: `${folder}/pid`, npm_config_base: base, npm_package_config_id: "",
};
const start = (command, ...words) => spawn(command, words, { cwd: checkout, env, stdio: ["ignore", "ignore", "inherit"] });
const children = [
  start("node", "test-engine/server/server.mjs"),
  start(program, "lb", "--config", `${folder}/config.toml`, "--admin", `unix:${folder}/admin.sock`, "--bind", "127.0.0.1:0"),
];
process.on("exit", () => {
  children.forEach((child) => child.kill("SIGKILL"));
  rmSync(folder, { recursive: true });
});
for (let tries = 0; !(await fetch(base).catch(() => null))?.ok; tries++) {
  if (tries === 100) throw new Error("the balancer does not answer");
  await sleep(200);
}

const results = JSON.parse(execFileSync("node", ["--no-warnings", "test-engine/cli.mjs"], { cwd: checkout, env, timeout: 600_000 }));
const { default: suites } = await import(`${checkout}/tests/index.mjs`);
const { determineTestResult, resultTypes } = await import(`${checkout}/test-engine/lib/results.mjs`);
const required = suites.flatMap(({ tests }) => tests).filter(({ id, kind = "required" }) => kind === "required" && id in results);
const misses = required.filter(({ id }) => determineTestResult(suites, id, results) !== resultTypes.pass);
const reason = ({ id }) => REASONS.find(([names]) => names.test(id))?.[1];
misses.forEach((test) => console.log(`${test.id}: ${reason(test) ?? `NO REASON: ${results[test.id]}, needs ${test.depends_on}`}`));
const passes = required.length - misses.length;
console.log(`${passes} of ${required.length} required tests pass`);
process.exit(passes >= PASSES_MIN && misses.every(reason) ? 0 : 1);
