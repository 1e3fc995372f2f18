// Both ends of WebSockets, with the libraries ws and socket.io.
//
//   realtime.cjs serve PORT NAME     responds to requests with NAME, and sends NAME to each new socket
//   realtime.cjs ws HOST:PORT        prints "open NAME" and "close CODE", and connects again at once
//   realtime.cjs socket.io HOST:PORT the same with the reason of socket.io, which connects again by itself
const http = require("http");
const { WebSocket, WebSocketServer } = require("ws");

const [role, address, name] = process.argv.slice(2);

function serve() {
  const server = http.createServer((request, response) => response.end(name));
  const sockets = new WebSocketServer({ noServer: true });
  server.on("upgrade", (request, socket, head) => {
    if (request.url !== "/ws") return;
    sockets.handleUpgrade(request, socket, head, (client) => {
      client.on("close", (code) => console.log(`close ${code}`));
      client.send(name);
      // Large messages, so that the close frame must find its place between them.
      const timer = setInterval(() => client.send(Buffer.alloc(70000)), 100);
      client.on("close", () => clearInterval(timer));
    });
  });
  require("socket.io")(server, { destroyUpgrade: false }).on("connection", (client) => client.emit("name", name));
  server.listen(Number(address), "127.0.0.1");
}

function ws() {
  const socket = new WebSocket(`ws://${address}/ws`);
  socket.once("message", (name) => console.log(`open ${name}`));
  socket.on("error", (error) => console.log(`error ${error.message}`));
  socket.on("close", (code) => {
    console.log(`close ${code}`);
    setTimeout(ws, code === 1012 ? 0 : 100);
  });
}

function socketIo() {
  const socket = require("socket.io-client")(`http://${address}`, { transports: ["websocket"], reconnectionDelay: 50 });
  socket.on("name", (name) => console.log(`open ${name}`));
  socket.on("disconnect", (reason, details) => console.log(`close ${details?.context?.code} ${reason}`));
}

({ serve, ws, "socket.io": socketIo })[role]();
