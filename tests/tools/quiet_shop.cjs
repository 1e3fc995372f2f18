// A shop in Express for tests/e2e/monitoring/quiet.rs. See quiet_shop.py.

const { appendFileSync, readFileSync } = require("node:fs");
const { basename } = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");

const RELEASE = basename(process.cwd());
const fault = () => readFileSync("fault", "utf8");

const app = require("express")();
app.get("/up", (_, response) => response.send("up"));
app.use((request, response, next) => (request.method === "OPTIONS" ? response.end() : next()));
app.use(async ({ method, url, path, headers }, response) => {
  appendFileSync(process.env.REQUESTS, `${RELEASE} ${method} ${url} ${headers.host} ${headers["user-agent"]}\n`);
  while (fault() === "hang") await sleep(100);
  const fails = fault() === "500" || path === "/broken" || (path === "/cart" && fault() === "cart");
  response.status(fails ? 500 : 200).send(RELEASE);
});
app.listen(process.env.PORT, "127.0.0.1");
