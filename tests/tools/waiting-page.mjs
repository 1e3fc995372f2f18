// Opens a page of a busy site in a new tab of Chromium, with scripts off: `waiting-page.mjs URL`. Prints "ready" when the
// browser has started, and waits for the end of its input. Then prints a line for each response's status, and at last the
// URL and the text of the page.
//
// The variable TOOLS names the folder with Playwright, and CHROMIUM the browser.

import { createRequire } from "node:module";
import { text } from "node:stream/consumers";

const { chromium } = createRequire(`${process.env.TOOLS}/`)("playwright-core");
const args = ["--disable-background-networking", "--disable-component-update"];
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
const page = await (await browser.newContext({ javaScriptEnabled: false })).newPage();
console.log("ready");
await text(process.stdin);
page.on("response", (response) => response.request().isNavigationRequest() && console.log(response.status()));
const served = page.waitForResponse((response) => response.status() === 200);
await page.goto(process.argv[2]);
console.log(page.url(), await (await served).text());
await browser.close();
