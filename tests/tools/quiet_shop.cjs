// A shop in Express for tests/e2e/monitoring. See quiet_pages.py.

const { appendFileSync, readFileSync } = require("node:fs");
const { basename } = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");

const RELEASE = basename(process.cwd());
const fault = () => readFileSync("fault", "utf8");
let firstRequest;
let queue = Promise.resolve();

const app = require("express")();
app.get("/up", (_, response) => response.send("up"));
app.use((request, response, next) => (request.method === "OPTIONS" ? response.end() : next()));
app.use(async ({ method, url, path, headers }, response) => {
  appendFileSync(process.env.REQUESTS, `${RELEASE} ${method} ${url} ${headers.host} ${headers["user-agent"]}\n`);
  while (["hang", `${path.slice(1)}-hang`].includes(fault())) await sleep(100);
  firstRequest ??= Date.now();
  if (fault() === "starting" && Date.now() < firstRequest + 4000) return response.status(503).send(RELEASE);
  if (fault() === "500" || path === "/broken" || (path === "/cart" && fault() === "cart")) return response.status(500).send(RELEASE);
  if (path === "/subscribe") return response.status(RELEASE === "r1" ? 404 : url.includes("?") ? 200 : 500).send(RELEASE);
  if (method === "POST" && fault() === "csrf") return response.status(403).send(RELEASE);
  if (path === "/slow") await (queue = queue.then(() => sleep(50)));
  if (path.endsWith(".svg")) return response.type("svg").send("<svg xmlns='http://www.w3.org/2000/svg' width='9' height='9'/>");
  const images = headers["user-agent"]?.includes("Chrome") ? [0, 1, 2] : [];
  response.set("cache-control", "no-store").send(RELEASE + images.map((number) => `<img src=/static/${number}.svg>`).join(""));
});
app.listen(process.env.PORT, "127.0.0.1");
