// An Express application whose pages say whether they are secret: `guarded_express.cjs PORT`. It accepts overrides of the
// method for all methods. The variable TOOLS names the folder with Express.

const app = require(`${process.env.TOOLS}/node_modules/express`)();
app.use((request, _, next) => {
  request.method = (request.get("X-HTTP-Method-Override") ?? request.query._method ?? request.method).toString().toUpperCase();
  next();
});
app.options("/api/{*rest}", (_, response) => response.send("public"));
app.all("/admin/pub", (_, response) => response.send("public"));
app.all(["/admin", "/admin/{*rest}", "/metrics", "/api/{*rest}", "/:name.sql"], (_, response) => response.send("secret"));
app.use((_, response) => response.send("public"));
app.listen(process.argv[2], "127.0.0.1");
