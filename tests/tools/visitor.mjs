// A visitor with Chromium: `visitor.mjs RULE...`, with the rules of its resolver. Prints "ready". Then reads lines with a URL
// and a timeout in seconds. For each, it prints a line like "200 with 3 of 3 images", or "no answer".
//
// The variable TOOLS names the folder with Playwright, and CHROMIUM the browser.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const { chromium, errors } = createRequire(`${process.env.TOOLS}/`)("playwright-core");
const args = ["--disable-background-networking", "--disable-component-update", "--no-proxy-server"];
args.push(`--host-resolver-rules=${process.argv.slice(2)},MAP * ~NOTFOUND`);
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
const page = await (await browser.newContext({ ignoreHTTPSErrors: true })).newPage();
console.log("ready");
for await (const line of createInterface({ input: process.stdin })) {
  const [url, seconds] = line.split(" ");
  try {
    const response = await page.goto(url, { timeout: seconds * 1000 });
    const images = await page.evaluate(() => [...document.images].map((image) => image.naturalWidth > 0));
    console.log(`${response.status()} with ${images.filter(Boolean).length} of ${images.length} images`);
  } catch (error) {
    if (!(error instanceof errors.TimeoutError)) throw error;
    await page.goto("about:blank");
    console.log("no answer");
  }
}
await browser.close();
