// Keeps tabs open in Chromium, and lets each fetch a path over its open connection.
//
//   open-tabs.mjs ADDRESS URL...   opens a tab for each URL; all host names lead to ADDRESS
//
// Each line of the standard input is a path. Its result is one line of JSON: [{text, protocol}, ...], one for each tab. A
// failed request has its error as text, and is not repeated. The browser closes at the end of the input.
//
// The variable TOOLS names the folder into which `tests/install` has installed Playwright, and CHROMIUM the browser.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const [address, ...urls] = process.argv.slice(2);
const { chromium } = createRequire(`${process.env.TOOLS}/`)("playwright-core");

const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM,
  args: [`--host-resolver-rules=MAP * ${address}`, "--no-proxy-server", "--disable-quic", "--disable-background-networking"],
});
const context = await browser.newContext({ ignoreHTTPSErrors: true });
const tabs = [];
for (const url of urls) {
  const tab = await context.newPage();
  await tab.goto(url, { timeout: 60_000 });
  tabs.push(tab);
}

/** Runs in the page. */
async function load(path) {
  const text = await fetch(path, { signal: AbortSignal.timeout(60_000) }).then((response) => response.text(), String);
  return { text, protocol: performance.getEntriesByType("navigation")[0].nextHopProtocol };
}

for await (const path of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await Promise.all(tabs.map((tab) => tab.evaluate(load, path)))));
}
await browser.close();
