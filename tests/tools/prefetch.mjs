// Visits a page in Chromium as if from Facebook, then prefetches and clicks a link to it: `prefetch.mjs URL`.
// Prints the header Cache-Status of the prefetched page.
//
// The variable TOOLS names the folder with Playwright, and CHROMIUM names the browser.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

const { chromium } = createRequire(`${process.env.TOOLS}/`)("playwright-core");
const [url] = process.argv.slice(2);

// Runs in the browser. Adds the cookies of trackers, and a link with speculation rules, as WordPress 6.8 has them.
function addLink(link) {
  document.cookie = "_ga=GA1.1.7";
  document.cookie = "cookieyes-consent=consentid:7,consent:yes";
  document.body.innerHTML = `<a href="${link}">Next</a>`;

  const rules = document.createElement("script");
  rules.type = "speculationrules";
  rules.text = JSON.stringify({ prefetch: [{ urls: [link] }] });
  document.head.append(rules);
}

// Chromium does not read the system's list of CAs.
const args = ["--disable-background-networking", "--ignore-certificate-errors"];
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
try {
  const page = await browser.newPage();
  await page.goto(`${url}?fbclid=first`);

  const devtools = await page.context().newCDPSession(page);
  await devtools.send("Preload.enable");
  const prefetched = new Promise((resolve, reject) => {
    devtools.on("Preload.prefetchStatusUpdated", ({ status, prefetchStatus }) => {
      if (status === "Ready") resolve();
      if (status === "Failure") reject(new Error(prefetchStatus));
    });
    setTimeout(() => reject(new Error("no prefetch within 60 s")), 60_000).unref();
  });
  await page.evaluate(addLink, `${url}?fbclid=second`);
  await prefetched;

  const [response] = await Promise.all([page.waitForNavigation(), page.click("a")]);
  const delivery = await page.evaluate(() => performance.getEntriesByType("navigation")[0].deliveryType);
  assert.equal(delivery, "navigational-prefetch");
  console.log(response.headers()["cache-status"]);
} finally {
  await browser.close();
}
