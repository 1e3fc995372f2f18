// Uses the sites of guides/php.md in Chromium: `php-sites.mjs wordpress|mediawiki URL TITLE`. Prints the URL of a new image.
//
// The variable TOOLS names the folder with Playwright, and ADMIN_PASSWORD is that of WordPress.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

const { chromium } = createRequire(`${process.env.TOOLS}/`)("playwright-core");
const [site, baseURL, title] = process.argv.slice(2);
const browser = await chromium.launch({ executablePath: "/usr/bin/chromium", args: ["--disable-background-networking"] });
// Chromium does not read the system's list of CAs.
const page = await browser.newPage({ baseURL, ignoreHTTPSErrors: true });
page.setDefaultTimeout(60_000);

async function wordpress() {
  await page.goto("/wp-admin/post-new.php");
  // A script of the form moves the focus, and clears the password.
  await page.waitForSelector("#user_login:focus");
  await page.fill("#user_login", "admin");
  await page.fill("#user_pass", process.env.ADMIN_PASSWORD);
  const buffer = await page.screenshot();
  await page.click("#wp-submit");
  await page.waitForSelector(".editor-post-title");
  await page.evaluate(() => {
    wp.data.dispatch("core/preferences").set("core/edit-post", "welcomeGuide", false);
    wp.data.dispatch("core/editor").disablePublishSidebar();
    wp.data.dispatch("core/block-editor").insertBlock(wp.blocks.createBlock("core/image"));
  });
  await page.setInputFiles(".wp-block-image input[type=file]", { name: `${title}.png`, mimeType: "image/png", buffer });
  await page.waitForSelector(".wp-block-image img[src^='https:']");
  await page.fill(".editor-post-title", title);
  await page.click(".editor-post-publish-button");
  await page.waitForSelector(".components-snackbar:has-text('Post published')");

  await page.context().clearCookies();
  assert.equal((await page.goto(`/${title}/`)).status(), 200);
  const image = page.locator(".wp-block-image img");
  await image.scrollIntoViewIfNeeded();
  console.log(await image.evaluate((element) => element.decode().then(() => element.src)));
}

async function mediawiki() {
  await page.goto(`/index.php?title=${title}&action=edit`);
  await page.fill("#wpTextbox1", "Saved by a visitor");
  await page.click("#wpSave");
  await page.waitForSelector(".action-view #mw-content-text:has-text('Saved by a visitor')");
  await page.goto(`/index.php/${title}`);
  assert.match(await page.innerText("#mw-content-text"), /Saved by a visitor/);
}

try {
  await { wordpress, mediawiki }[site]();
} catch (error) {
  console.error(page.url(), await page.innerText("body"));
  throw error;
} finally {
  await browser.close();
}
