// socket.io servers and clients for the test of sticky sessions.
//
//   sticky.cjs serve NAME:PORT...        runs a server at each port
//   sticky.cjs visit BROWSERS NODES LB...   runs clients in Chromium, and NODES of each kind in Node.js
//
// Each client has a relay of its own, which sends its connections to the balancers (HOST:PORT) in turn. For each line of
// the standard input, `visit` prints one line of JSON with kind, machine, session and failed connects of each client. The
// line "cut" first closes all connections, so that the clients connect again.
//
// NODE_PATH must name the modules that `tests/install` has installed. CHROMIUM is the path of the browser.
const http = require("node:http");
const net = require("node:net");
const { once } = require("node:events");
const { createInterface } = require("node:readline");

const [role, ...words] = process.argv.slice(2);
const PATIENCE_MS = 120000;

function serve() {
  for (const [name, port] of words.map((word) => word.split(":"))) {
    const server = http.createServer((request, response) => {
      response.setHeader("content-type", "text/html");
      response.end('<script src="/socket.io/socket.io.min.js"></script>');
    });
    const sockets = require("socket.io")(server, { upgradeTimeout: PATIENCE_MS });
    sockets.on("connection", (socket) => socket.on("who", (answer) => answer([name, socket.id])));
    server.listen(Number(port), "127.0.0.1").keepAliveTimeout = PATIENCE_MS;
  }
}

const connections = new Set();
let turn = 0;

/** Starts the relay of a client, and returns its URL. A roaming client has another address for each connection. */
async function relay(number, isRoaming) {
  const balancers = words.slice(2);
  let count = number;
  const server = net.createServer((near) => {
    const [host, port] = balancers[count++ % balancers.length].split(":");
    const localAddress = isRoaming ? `127.0.9.${(turn++ % 250) + 1}` : `127.0.10.${number + 1}`;
    const far = net.connect({ host, port: Number(port), localAddress });
    for (const [from, to] of [[near, far], [far, near]]) {
      connections.add(from);
      from.on("error", () => to.destroy()).pipe(to);
    }
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

/** Returns a function that waits until `socket` has gone from polling to a WebSocket, and then asks its server. */
function watch(socket) {
  let failures = 0;
  socket.on("connect_error", () => failures++);
  return async () => {
    for (;;) {
      if (socket.connected && socket.io.engine.transport.name === "websocket") {
        const answer = await socket.timeout(10000).emitWithAck("who").catch(() => null);
        if (answer) return [...answer, failures];
      }
      await new Promise((done) => setTimeout(done, 50));
    }
  };
}

async function visit() {
  setTimeout(() => process.exit(1), 2 * PATIENCE_MS);
  const browser = await require("playwright-core").chromium.launch({
    executablePath: process.env.CHROMIUM,
    args: ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run"],
  });
  const { io } = require("socket.io-client");
  const clients = [];
  for (let number = 0; number < Number(words[0]); number++) {
    // Each of these pages has cookies of its own.
    const page = await browser.newPage();
    await page.goto(await relay(number, true), { timeout: PATIENCE_MS });
    await page.evaluate(`void (window.ask = (${watch})(io()))`);
    clients.push(["browser", () => page.evaluate("ask()")]);
  }
  for (let number = 0; number < Number(words[1]); number++) {
    clients.push(["node", watch(io(await relay(number, false)))]);
    clients.push(["node with cookies", watch(io(await relay(number, true), { withCredentials: true }))]);
  }
  for await (const line of createInterface({ input: process.stdin })) {
    if (line === "cut") connections.forEach((connection) => connection.destroy());
    console.log(JSON.stringify(await Promise.all(clients.map(async ([kind, ask]) => [kind, ...(await ask())]))));
  }
  await browser.close();
  process.exit();
}

({ serve, visit })[role]();
