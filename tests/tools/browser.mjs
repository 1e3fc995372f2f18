// A page that uses a site in all the ways that ordinary pages do, and the site itself.
//
//   browser.mjs serve          serves the site on a free port of 127.0.0.1, and prints the port
//   browser.mjs visit URL...   opens the page under each URL in Chromium, and prints a JSON object with the results:
//                              {NAME: [RESULT, ...], ...}, one result for each URL
//
// The variable TOOLS names the folder into which `tests/install` has installed the packages that this needs, and
// CHROMIUM names the browser. PAUSE_SECONDS is the pause between two events, DOWNLOAD_MEGABYTES the size of the download,
// and UPLOAD_MEGABYTES the size of the upload that the site accepts.

import { createHash } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const require = createRequire(`${process.env.TOOLS}/`);
const MEGABYTE = 1024 * 1024;
const DOWNLOAD = Buffer.alloc(process.env.DOWNLOAD_MEGABYTES * MEGABYTE, "0123456789abcdef-");
const DOWNLOAD_SHA256 = createHash("sha256").update(DOWNLOAD).digest("hex");

// ---- the site -------------------------------------------------------------------------------------------------------

// Emits the URL query of a page that has received its first event.
const receipts = new EventEmitter();

const ROUTES = {
  "/": (_, response) => response.setHeader("content-type", "text/html").end("<!doctype html><title>Test</title>"),

  "/cookies": async (request, response) => {
    await sleep(50);
    response.end(String(request.headers.cookie?.length ?? 0));
  },

  // Refuses before it has read the body. Node.js then reads and discards the rest.
  "/upload": (_, response) => response.writeHead(413).end("too large"),

  // Refuses and closes the connection, so that the rest of the body meets a closed socket.
  "/upload-closed": (_, response) => response.writeHead(413, { connection: "close" }).end("too large"),

  "/accepted": async (request, response) => {
    const hash = createHash("sha256");
    for await (const part of request) hash.update(part);
    response.end(hash.digest("hex"));
  },

  "/events": async (request, response) => {
    response.writeHead(200, { "content-type": "text/event-stream", "cache-control": "no-cache" });
    response.write("data: first\n\n");
    // A balancer that collects events would deliver the first one only with the others.
    try {
      await once(receipts, request.url.split("?")[1], { signal: AbortSignal.timeout(60_000) });
    } catch {
      return response.end("data: no receipt within 60 s\n\n");
    }
    await sleep(process.env.PAUSE_SECONDS * 1000);
    response.write("data: second\n\n");
    await sleep(1000);
    response.end("data: last\n\n");
  },

  "/receipt": (request, response) => {
    receipts.emit(request.url.split("?")[1]);
    response.end();
  },

  "/download": (request, response) => {
    response.setHeader("accept-ranges", "bytes").setHeader("x-sha256", DOWNLOAD_SHA256);
    const range = /^bytes=(\d+)-(\d+)$/.exec(request.headers.range ?? "");
    if (!range) return response.end(DOWNLOAD);
    const [first, last] = [Number(range[1]), Number(range[2])];
    response.writeHead(206, { "content-range": `bytes ${first}-${last}/${DOWNLOAD.length}` });
    response.end(DOWNLOAD.subarray(first, last + 1));
  },
};

function serve() {
  // After a stall of 5 s, Node.js would close a connection as idle although an upload has arrived on it.
  const server = createServer({ maxHeaderSize: 64 * 1024, keepAliveTimeout: 0 }, (request, response) => {
    const route = ROUTES[new URL(request.url, "http://site").pathname];
    if (route) route(request, response);
    else response.writeHead(404).end();
  });
  const { WebSocketServer } = require("ws");
  new WebSocketServer({ server }).on("connection", (socket) => {
    socket.on("message", (message, isBinary) => socket.send(message, { binary: isBinary }));
  });
  server.listen(0, "127.0.0.1", () => console.log(server.address().port));
  // The site exits when the process that started it closes the standard input.
  process.stdin.on("end", () => process.exit()).resume();
}

// ---- the page -------------------------------------------------------------------------------------------------------

// Runs in the browser. Returns what each part of the page has seen.
async function use(uploadBytes) {
  const text = async (path, options) => {
    const response = await fetch(path, options);
    return `${response.status} ${await response.text()}`;
  };
  // Chromium would copy any body but a Blob to Playwright as JSON. That stalls the browser, on a busy machine for minutes.
  const upload = (path, bytes) => text(path, { method: "POST", body: new Blob([bytes]) });
  const hash = async (data) => {
    const digest = new Uint8Array(await crypto.subtle.digest("SHA-256", data));
    return Array.from(digest, (byte) => byte.toString(16).padStart(2, "0")).join("");
  };
  const parts = {
    "events with a pause": () =>
      new Promise((resolve) => {
        const [source, seen] = [new EventSource(`/events?${location.host}`), []];
        source.onmessage = ({ data }) => {
          if (data === "first") text(`/receipt?${location.host}`);
          seen.push(data);
          if (data === "last") source.onerror();
        };
        source.onerror = () => {
          source.close();
          resolve(seen.join(", "));
        };
      }),
    "100 requests with 16 KB of cookies": async () => {
      const all = await Promise.allSettled(Array.from({ length: 100 }, (_, at) => text(`/cookies?${at}`)));
      const counts = {};
      for (const one of all) {
        const result = one.value ?? String(one.reason);
        counts[result] = (counts[result] ?? 0) + 1;
      }
      return Object.entries(counts).map(([result, count]) => `${count} × ${result}`).join(", ");
    },
    "30 MB upload, refused": () => upload("/upload", new Uint8Array(30 << 20)),
    "30 MB upload, refused and closed": () => upload("/upload-closed", new Uint8Array(30 << 20)),
    "upload, accepted": async () => {
      const body = new Uint8Array(uploadBytes).fill(7);
      const answer = await upload("/accepted", body);
      return answer === `200 ${await hash(body)}` ? "complete" : answer;
    },
    "WebSocket": () =>
      new Promise((resolve) => {
        const [socket, seen] = [new WebSocket("/socket"), []];
        socket.binaryType = "arraybuffer";
        socket.onopen = () => {
          socket.send("text");
          socket.send(new Uint8Array(200_000));
        };
        socket.onmessage = ({ data }) => {
          seen.push(typeof data === "string" ? data : `${data.byteLength} bytes`);
          if (seen.length === 2) socket.close(1000);
        };
        socket.onclose = ({ code }) => resolve(`${seen.join(", ")}, closed with ${code}`);
      }),
    "range request": () => text("/download", { headers: { range: "bytes=1000000-1000016" } }),
    "download": async () => {
      const response = await fetch("/download");
      const digest = await hash(await response.arrayBuffer());
      return digest === response.headers.get("x-sha256") ? "complete" : `${response.status} ${digest}`;
    },
  };
  const results = {};
  const run = async (name) => {
    results[name] = await parts[name]().catch((error) => String(error));
  };
  // All other parts run while the event stream is open.
  const [events, ...others] = Object.keys(parts);
  const inTurn = async () => {
    for (const name of others) await run(name);
  };
  await Promise.all([run(events), inTurn()]);
  const protocols = performance.getEntriesByType("resource").map((entry) => entry.nextHopProtocol);
  results.protocols = [...new Set(protocols)].filter((name) => name).join(", ");
  return results;
}

async function visit(urls) {
  const browser = await require("playwright-core").chromium.launch({
    executablePath: process.env.CHROMIUM,
    args: ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"],
  });
  try {
    const pages = await Promise.all(urls.map(async (url) => {
      const context = await browser.newContext({ ignoreHTTPSErrors: true });
      const cookie = { domain: new URL(url).hostname, path: "/cookies", secure: true, value: "x".repeat(4000) };
      await context.addCookies(["a", "b", "c", "d"].map((name) => ({ name, ...cookie })));
      const page = await context.newPage();
      page.on("requestfailed", (request) => console.error(request.url(), request.failure()?.errorText));
      await page.goto(url);
      return page.evaluate(use, process.env.UPLOAD_MEGABYTES * MEGABYTE);
    }));
    const names = Object.keys(pages[0]);
    console.log(JSON.stringify(Object.fromEntries(names.map((name) => [name, pages.map((page) => page[name])]))));
  } finally {
    await browser.close();
  }
}

const [command, ...rest] = process.argv.slice(2);
if (command === "serve") serve();
else await visit(rest);
