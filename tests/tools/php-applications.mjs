// Logs in to a PHP application in Chromium, and opens one more page: `php-applications.mjs NAME ADDRESS`.
// ADDRESS is the balancer of NAME.example.com. Exits with status 1 if the login or any request fails.
//
// The variable TOOLS names the folder with Playwright, and CHROMIUM the browser.

import { createRequire } from "node:module";

// Each application has the path of its login form, the link to follow afterwards, and an element of the page behind that link.
const APPLICATIONS = {
  adminer: ["/", "a[href$='db=cacti']", "#Table-user_auth"],
  cacti: ["/", "a#tab-graphs", "#jstree"],
  dokuwiki: ["/doku.php?do=login", "a[href*='do=media']", "#mediamanager__page .ui-resizable"],
  kanboard: ["/", ".page-header a[href*=ProjectCreation]", "#project-creation-form"],
  nagvis: ["/", "#user-ddheader", "#user-ddcontent"],
  phpmyadmin: ["/", "#topmenu a[href*='server/databases']", "#dbStatsForm"],
  simplesamlphp: ["/module.php/core/authenticate.php?as=admin", "a[href*=logout]", "#content :text('logged out')"],
  "tt-rss": ["/", "#feedTree .dijitTreeLabel:text('All articles')", "#toolbar-headlines :text('All articles')"],
};

const { chromium } = createRequire(`${process.env.TOOLS}/`)("playwright-core");
const [name, address] = process.argv.slice(2);
const [form, link, proof] = APPLICATIONS[name];
const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM,
  args: ["--disable-background-networking", "--disable-component-update", `--host-resolver-rules=MAP *.example.com ${address}`],
});
const page = await browser.newPage({ baseURL: `http://${name}.example.com` });
page.setDefaultTimeout(60_000);

async function logIn() {
  await page.goto(form, { waitUntil: "networkidle" });
  const password = page.locator("input[type=password]:visible");
  const user = page.locator("form", { has: password }).locator("input[name*=user]:visible, [name=u], [name=login]");
  // The form of SimpleSAMLphp has a fixed user.
  if (await user.isEnabled()) await user.fill("admin");
  await password.fill("admin");
  await password.press("Enter");

  await page.locator(link).first().click();
  await page.waitForSelector(proof);
  await page.waitForLoadState("networkidle");
}

// End the visit at the first failed request. Otherwise a broken page would cost a whole timeout.
const failedRequest = new Promise((_, reject) => {
  page.on("response", (response) => {
    if (response.status() >= 400) reject(new Error(`status ${response.status()} for ${response.url()}`));
  });
});

try {
  await Promise.race([logIn(), failedRequest]);
} finally {
  await browser.close();
}
