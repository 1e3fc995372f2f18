// Express applications and their clients. NODE_PATH must name the modules that `tests/install` has installed.
//
//   ntlm PORT        responds with the name of the user whom NTLM has authenticated
//   socket.io PORT   a socket.io server that sends its port to each client
//   client URL ADDRESS...   connects once for each address, as a proxy in front would. Prints the ports, or "failed".

const [command, target, ...addresses] = process.argv.slice(2);

function visit(address) {
  const options = { forceNew: true, reconnection: false, extraHeaders: { "X-Forwarded-For": address } };
  const socket = require("socket.io-client").io(target, options);
  return new Promise((resolve) => {
    socket.on("port", resolve);
    socket.on("connect_error", () => resolve("failed"));
    socket.on("disconnect", () => resolve("failed"));
  });
}

if (command === "ntlm") {
  const app = require("express")();
  app.use(require("express-ntlm")());
  app.use((request, response) => response.send(request.ntlm.UserName));
  app.listen(Number(target), "127.0.0.1").keepAliveTimeout = 60000;
} else if (command === "socket.io") {
  const server = require("node:http").createServer().listen(Number(target), "127.0.0.1");
  new (require("socket.io").Server)(server).on("connection", (socket) => socket.emit("port", target));
} else {
  Promise.all(addresses.map(visit)).then((ports) => process.stdout.write(ports.join("\n"), () => process.exit()));
}
