// Opens the status page of a node in Chromium.
//
//   status-page.mjs check URL FOLDER   in three sizes, light and dark: prints a JSON list of all findings, which are
//                                      messages on the console, violations that axe finds, and horizontal scrolling;
//                                      writes screenshots into FOLDER
//   status-page.mjs follow URL WORD    waits until the page has loaded, prints "open", and then prints "seen" when a
//                                      state in a table says WORD
//
// The variables TOOLS and AXE name the folders into which `tests/install` has installed the packages that this needs.
// CHROMIUM is the path of the browser.

import { createRequire } from "node:module";

const { chromium } = createRequire(`${process.env.TOOLS}/`)("playwright-core");
const SIZES = [[360, 740], [820, 1100], [1280, 800]];
const [command, url, last] = process.argv.slice(2);

// The first page may be one that leads to the status page.
const isLoaded = () => !(document.getElementById("verdict")?.textContent ?? "Loading").startsWith("Loading");

async function check(browser) {
  const { source } = createRequire(`${process.env.AXE}/`)("axe-core");
  const findings = [];
  for (const [width, height] of SIZES) {
    for (const colorScheme of ["light", "dark"]) {
      const place = `${width} px, ${colorScheme}`;
      const page = await browser.newPage({ viewport: { width, height }, colorScheme });
      page.on("console", (message) => findings.push(`${place}: console: ${message.text()}`));
      page.on("pageerror", (error) => findings.push(`${place}: error: ${error}`));
      await page.goto(url);
      await page.waitForFunction(isLoaded);
      const scrolled = await page.evaluate(() => document.documentElement.scrollWidth);
      if (scrolled > width) findings.push(`${place}: the page is ${scrolled} px wide`);
      await page.screenshot({ path: `${last}/${width}-${colorScheme}.png`, fullPage: true });
      await page.evaluate(source);
      const { violations } = await page.evaluate(() => axe.run());
      for (const { id, nodes } of violations) findings.push(`${place}: ${id}: ${nodes[0].html}`);
      await page.close();
    }
  }
  console.log(JSON.stringify(findings));
}

async function follow(browser) {
  const page = await browser.newPage();
  await page.goto(url);
  await page.waitForFunction(isLoaded);
  console.log("open");
  const says = (word) => [...document.querySelectorAll(".state")].some((state) => state.textContent.startsWith(word));
  await page.waitForFunction(says, last, { polling: 50, timeout: 60_000 });
  console.log("seen");
}

const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
  args: ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run"],
});
try {
  await (command === "check" ? check : follow)(browser);
} finally {
  await browser.close();
}
