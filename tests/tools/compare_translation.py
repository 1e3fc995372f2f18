"""Compares `scrimp translate` with the real nginx or Caddy, on random configurations.

    compare_translation.py nginx|caddy SERVER SCRIMP FIRST_SEED COUNT

SERVER and SCRIMP are the programs. Each seed gives one configuration and its requests. Both servers get these requests.

- With status 0, backend, path, status and headers must agree, except for the differences that `scrimp translate` always lists.
- With any status, scrimp must not pass on a request that the original refuses.

A failure is shrunk, and the exit status is 1. The last line of a good run has the counts. The servers use fixed ports
and a mount at /etc/scrimp, so run this in namespaces of its own.
"""

import base64
import json
import posixpath
import random
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

KIND, SERVER, SCRIMP = sys.argv[1:4]
DIRECTORY = Path(tempfile.mkdtemp())
# The configurations that one process of scrimp serves, each at a port of its own.
BATCH = 20
# The body of a configured 404 or 405. Its length distinguishes these from the responses for files, even for HEAD.
REFUSAL = "refused"
ERRORS, NO_INDEX = DIRECTORY / "nginx-errors", "x-no-index"
# A body with each escape of nginx, and with backslashes that stay.
BODY = r'"a\nb\tc\r\\n\"\ \d"'
# The password is `second`.
HASH = "$2b$04$zlU2f8s3A7mJZB172QzsW.MWei.AQlhaeFHZcDZO/LAi0Y5mDycuC"
PATHS = ["/a", "/b", "/a/b", "/api", "/b/c.txt"]
NETWORKS = ["127.0.1.0/24", "127.0.2.0/24"]
CLIENTS = ["127.0.1.5", "127.0.2.5", "127.0.3.5"]
PROXY = "127.0.9.1"
BACKENDS = ["127.0.0.1:8001", "127.0.0.1:8002"]
GRPC = "127.0.0.1:8003"
HEADERS = ["x-a", "x-b", "cache-control", "content-security-policy", "x-powered-by"]
LINES = (Path(__file__).parent / "../fixtures/translate/directives.txt").read_text().splitlines()
DIRECTIVES = [line.split(" ", 1) for line in LINES if not line.startswith("#")]


@dataclass
class Config:
    seed: int
    # Pairs of a place and its text. A failure is shrunk by leaving some out.
    pieces: list
    # How the server finds the client's address behind PROXY: None, "strict" or "loose". A batch has one value.
    trust: str
    requests: list = field(default_factory=list)

    @property
    def port(self):
        return 10000 + self.seed % BATCH

    def at(self, place):
        return "\n".join(text for where, text in self.pieces if where == place)


class Dice(random.Random):
    def maybe(self, share, *choices):
        return [self.choice(choices)] if self.random() < share else []


# ---- nginx


def nginx_settings(dice, share):
    """Returns directives that a server or a location can have. Few are beyond scrimp."""
    net, users = dice.choice(NETWORKS), f"auth_basic a; auth_basic_user_file {DIRECTORY}/users;"
    usual = [
        [f"allow {net}; deny all;", "allow all;", "deny all;", f"allow {NETWORKS[0]}; allow {NETWORKS[1]}; deny all;"],
        [users, users, "auth_basic off;"],
        ["add_header X-A 1;", "add_header X-A 2 always; add_header X-B 3;", "add_header Cache-Control public;",
         "add_header Content-Security-Policy weak; add_header Content-Security-Policy weaker;"],
        ["proxy_hide_header X-Powered-By;", "proxy_hide_header Cache-Control;"],
        ["client_max_body_size 1k;", "client_max_body_size 0;"],
        ["expires 1h;", "expires off;", "expires epoch;"],
        ["proxy_read_timeout 5s;", "limit_req zone=rate burst=1000 nodelay;"],
        [f"proxy_set_header Host $host; proxy_set_header {line};" for line in ["X-User ''", "X-User a", "X-Scheme $scheme"]],
    ]
    rare = [f"deny {net}; allow all;", "proxy_set_header X-User $remote_user;", "add_header X-B $host;",
            "if ($http_x_user) { return 403; }", "if ($request_method = POST) { return 405; }",
            "if ($request_method !~ ^(GET|HEAD)$) { return 403; }", "if ($host != s.test) { return 404; }",
            "if ($request_method = OPTIONS) { return 204; }", "break;"]
    return [line for group in usual for line in dice.maybe(share, *group)] + dice.maybe(share / 2, *rare)


def nginx_location(dice, head, path, depth=0):
    backend, base = dice.choice(BACKENDS + ["pool", f"unix:{DIRECTORY}/app.sock:"]), path.rstrip("/")
    is_regex = head.startswith("~")
    passes = [f"proxy_pass http://{BACKENDS[0]};"] * 6 + [f"proxy_pass http://{backend};"] * 4
    if not is_regex:
        passes += [f"proxy_pass http://{backend}/;", f"proxy_pass http://{backend}{path};",
                   f"rewrite ^{base}/(.*)$ /$1 break; proxy_pass http://{backend};"]
    answers = ["return 403;", "return 404;", "return 410;", f"return 200 {BODY};", "return 301 /new;", "return 302 https://o.test/;",
               "return 301 https://o.test$request_uri;", f"rewrite ^{base}/(.*)$ /new/$1 permanent;", "deny all;"]
    rare = [f"root {DIRECTORY}/files;", f"root {DIRECTORY}/files; try_files $uri $uri/ =404;", "try_files /none @app;",
            "try_files $uri @app;", "internal;", "return 444;", "return 302 /new$request_uri;", "", "stub_status;",
            "fastcgi_pass 127.0.0.1:1;", f"grpc_pass {GRPC};", f"rewrite ^{base}/(.*)$ /b/$1 last;",
            f"rewrite ^ /v2$uri break; proxy_pass http://{backend};", f"set $to {BACKENDS[0]}; proxy_pass http://$to;",
            f"set $to http://{BACKENDS[1]}; proxy_pass $to$request_uri;",
            f"root {DIRECTORY}/files; if (!-f $request_filename) {{ proxy_pass http://{BACKENDS[0]}; }}"]
    rare += [] if is_regex else [f"alias {DIRECTORY}/files/;"]
    [content] = dice.maybe(0.06, *rare) or dice.maybe(0.25, *answers) or [dice.choice(passes)]
    # Most sites have their application at the root, and their other locations change a key.
    [content] = dice.maybe(0.8 if head == "/" else 0.3, passes[0]) or [content]
    lines = nginx_settings(dice, 0.14) + [content]
    if content in passes[:10]:
        lines += dice.maybe(0.1, "limit_except GET { deny all; }", f"limit_except OPTIONS {{ allow {NETWORKS[0]}; deny all; }}")
    lines += dice.maybe(0.1, *(text for place, text in DIRECTIVES if place in ("any", "location")))
    if depth == 0 and not is_regex and not head.startswith("=") and dice.random() < 0.1:
        inner = dice.choice([f"{base}/n/", r"~* \.css$"])
        lines.append(nginx_location(dice, inner, f"{base}/n/", 1))
    return f"location {head} {{ {' '.join(lines)} }}"


def nginx_pieces(dice):
    heads = {"/": "/"} if dice.random() < 0.95 else {}
    for path in dice.sample(PATHS, dice.choice([0, 1, 1, 1, 2, 2, 3])):
        usual = [f"{path}/"] * 5 + [f"^~ {path}/", f"= {path}", f"= {path}/", f"~ ^{re.escape(path)}/"]
        rare = [path, f"~* ^{re.escape(path)}(/|$)", f"~ ^{re.escape(path)}/[a-z]+$", f"~ ^({re.escape(path)}|/z)$"]
        [head] = dice.maybe(0.15, *rare) or [dice.choice(usual)]
        heads[head] = path if head in (path, f"= {path}") else f"{path}/"
    patterns = [r"~* \.(css|js)$", r"~* \.(css|js)$", r"~ \.php$", r"~ /\.", r"~ /\.(?!well-known).*", r"~ /\.git"]
    heads.update((head, "/") for head in dice.maybe(0.15, *patterns))
    pieces = [("server", nginx_location(dice, head, path)) for head, path in heads.items()]
    pieces += [("server", line) for line in nginx_settings(dice, 0.12)]
    pieces += [("server", line) for line in dice.maybe(0.05, "rewrite ^/api/(.*)$ /new/$1 permanent;", "rewrite ^/a$ /b redirect;")]
    pieces += [("upstream", line) for line in dice.maybe(0.3, "least_conn;", "ip_hash;", "random two;", "hash $remote_addr;")]
    for place, text in dice.sample(DIRECTIVES, 1):
        pieces.append(({"any": dice.choice(["http", "server"]), "location": "server"}.get(place, place), text))
    others = [f"server_name {name}; proxy_set_header Host $host; location {path} {{ proxy_pass http://{BACKENDS[1]}; }}"
              for name in ["*.test", "_"] for path in ["/", "/a/"]]
    return pieces + [("other", line) for line in dice.maybe(0.1, *others, "server_name _; return 404;")]


def nginx_text(config):
    trust = {None: "", "loose": f"set_real_ip_from {PROXY}; set_real_ip_from {CLIENTS[2]}; real_ip_header X-Forwarded-For;"}
    trust["strict"] = trust["loose"] + " real_ip_recursive on;"
    other = config.at("other") and f"server {{ listen {config.port} default_server; {config.at('other')} }}"
    return f"""daemon off; master_process off; user root; pid nginx.pid; error_log stderr emerg;
{config.at("main")}
events {{ {config.at("events")} }}
http {{
access_log off; {trust[config.trust]}
{config.at("http")}
limit_req_zone $binary_remote_addr zone=rate:1m rate=1000r/s;
proxy_set_header Host $host;
upstream pool {{ {config.at("upstream")} server {BACKENDS[1]} weight=2; }}
server {{
listen {config.port}; server_name s.test;
{config.at("server")}
location @app {{ proxy_pass http://{BACKENDS[0]}; }}
}}
{other}
}}
"""


def nginx_command(name, text):
    (DIRECTORY / name).write_text(text)
    return [SERVER, "-c", DIRECTORY / name, "-p", DIRECTORY, "-e", "stderr"]


def run_nginx(configs):
    """Returns the input of `scrimp translate` and the responses for each configuration, or None if nginx refuses it."""
    results = []
    for config in configs:
        text = nginx_text(config)
        marked = re.sub(r"return 40[45]", rf"\g<0> {REFUSAL}", text).replace("error_log stderr emerg", f"error_log {ERRORS}")
        with running(nginx_command("nginx.conf", marked)) as process:
            is_accepted = wait_for_port(config.port, process)
            results.append((text, [ask_nginx(config.port, one) for one in config.requests]) if is_accepted else None)
    return results


def ask_nginx(port, request):
    """Like `ask`, but marks the 403 for a directory without an index file. Only nginx's log tells that from a refusal."""
    ERRORS.write_bytes(b"")
    status, headers, body = ask(port, request)
    if b"directory index of" in ERRORS.read_bytes():
        headers[NO_INDEX] = []
    return status, headers, body


# ---- Caddy


def caddy_matcher(dice, names):
    """Returns a matcher. Adds its definition to `names` if it has one."""
    path = dice.choice(PATHS)
    if dice.random() < 0.5:
        return dice.choice([f"{path}/*", f"{path}/*", path, path, "*", f"{path}/", *dice.maybe(0.3, f"{path}*")])
    usual = [f"path {path} {path}/*"] * 4 + ["path *.css *.js", "method OPTIONS", f"not path {path} {path}/*",
                                             f"{{\npath {path} {path}/*\nmethod POST\n}}", "not method GET HEAD"]
    rare = [f"path_regexp ^{re.escape(path)}/", "path_regexp /[0-9]$", "path /*/b", "header X-User *", "query q=1",
            f"remote_ip {NETWORKS[0]}", "protocol http", "host s.test", "path_regexp /\\."]
    names.append((dice.maybe(0.2, *rare) or [dice.choice(usual)])[0])
    return f"@m{len(names)}"


def caddy_proxy(dice):
    options = ["header_up X-User a", "header_up -X-User", "header_up X-Scheme {scheme}", "header_up Host {host}",
               "header_down -X-Powered-By", "header_down Cache-Control public", "header_down +X-A 4", "lb_policy least_conn",
               "flush_interval -1", "health_uri /up", "transport http {\nread_timeout 5s\n}", "header_up X-User {remote}"]
    backend = dice.choice([BACKENDS[0]] * 2 + [BACKENDS[1]] * 2 + [f"unix/{DIRECTORY}/app.sock"])
    return f"{backend} {{\n{''.join(dice.maybe(0.25, *options))}\n}}"


def caddy_piece(dice, names, depth=0):
    matcher, path, kind = caddy_matcher(dice, names), dice.choice(PATHS), dice.random()
    if kind < 0.2 and depth == 0:
        inner = [caddy_piece(dice, names, 1) for _ in range(dice.randint(0, 2))] + [f"reverse_proxy {caddy_proxy(dice)}"]
        head = dice.choice([f"handle {matcher}"] * 3 + [f"route {matcher}", f"handle_path {path}/*"])
        return f"{head} {{\n" + "\n".join(inner[: None if dice.random() < 0.9 else -1]) + "\n}"
    if kind < 0.35:
        address = f"not {dice.choice(['remote_ip', 'client_ip'])} {dice.choice(NETWORKS)}"
        names.append(dice.choice([address, f"{{\npath {path} {path}/*\n{address}\n}}", f"{{\npath {path}/*\n{address}\n}}"]))
        return dice.choice(["respond @ 403"] * 4 + ["error @ 403", "respond @ 404", "abort @"]).replace("@", f"@m{len(names)}")
    usual = ["header % X-A 1", "header % Cache-Control public", "header % -X-Powered-By", "header % >Content-Security-Policy weak",
             "header % +X-B 2", "request_header % -X-User", "request_header % X-User b", "request_body % {\nmax_size 1KB\n}",
             f"basic_auth % {{\nann {HASH}\n}}", f"basic_auth % {{\nann {HASH}\n}}", "respond % 403", "respond % 404",
             "respond % text", "error % 410", "redir % /new", "redir % /new permanent", "encode % gzip",
             f"reverse_proxy % {caddy_proxy(dice)}"]
    rare = ["header % ?X-A 3", "header % X-B {host}", "redir % https://o.test{uri} permanent", "redir % /new{uri}", "abort %",
            "rewrite % /b{uri}", f"uri % strip_prefix {path}", f"file_server % {{\nroot {DIRECTORY}/files\n}}", "templates %",
            f"root % {DIRECTORY}/files", "try_files {path} /index.html", "vars % a b", "log_append % a b", "php_fastcgi % 127.0.0.1:1",
            f"forward_auth % {BACKENDS[1]} {{\nuri /refuse\n}}", "map % {host} {a} {\ndefault b\n}", "push %"]
    return (dice.maybe(0.1, *rare) or [dice.choice(usual)])[0].replace("%", matcher)


def caddy_pieces(dice):
    names = []
    pieces = [("server", caddy_piece(dice, names)) for _ in range(dice.randint(1, 4))]
    proxy = f"reverse_proxy {caddy_proxy(dice)}"
    pieces += [("server", line) for line in dice.maybe(0.95, proxy, f"handle {{\n{proxy}\n}}")]
    pieces += [("other", line) for line in dice.maybe(0.15, *(f"reverse_proxy {path} {BACKENDS[1]}" for path in ["*", "/a/*"]))]
    return pieces + [("names", "\n".join(f"@m{at + 1} {name}" for at, name in enumerate(names)))]


def caddy_text(config):
    other = config.at("other") and f"http://*.test:{config.port} {{\n{config.at('other')}\n}}\n"
    return f"http://s.test:{config.port} {{\n{config.at('names')}\n{config.at('server')}\n}}\n{other}"


def run_caddy(configs):
    """Like run_nginx. One process serves all configurations."""
    trust = {None: "", "loose": f"trusted_proxies static {PROXY} {CLIENTS[2]}"}
    trust["strict"] = trust["loose"] + "\ntrusted_proxies_strict"
    options = f"{{\nadmin off\npersist_config off\nservers {{\n{trust[configs[0].trust]}\n}}\n}}\n"
    (DIRECTORY / "Caddyfile").write_text(options + "".join(map(caddy_text, configs)))
    adapted = subprocess.run([SERVER, "adapt", "--config", DIRECTORY / "Caddyfile"], capture_output=True, text=True)
    if adapted.returncode != 0:
        assert len(configs) == 1, adapted.stderr
        return [None]
    mark = lambda one: {**one, "body": REFUSAL} if (one.get("handler"), one.get("status_code")) == ("static_response", 404) else one
    (DIRECTORY / "caddy.json").write_text(json.dumps(json.loads(adapted.stdout, object_hook=mark)))
    servers = {server["listen"][0]: server for server in json.loads(adapted.stdout)["apps"]["http"]["servers"].values()}
    with running([SERVER, "run", "--config", DIRECTORY / "caddy.json"]) as process:
        assert all(wait_for_port(config.port, process) for config in configs), "Caddy has ended"
        alone = lambda config: {"apps": {"http": {"servers": {"s": servers[f":{config.port}"]}}}}
        return [(json.dumps(alone(config), indent=1), ask_all(config)) for config in configs]


# ---- Requests


@dataclass
class Request:
    method: str
    host: str
    path: str
    client: str
    headers: str
    body: int


def make_requests(dice, text):
    named = [path for path in PATHS if path in text.replace("\\", "")] + [""]
    ends = ["", "/", "/f.txt", "/f.txt", "/n/f.txt", "x", ".json", "/f.css", "/f.CSS", "/f.php", "/f.css/", "/.git/c", "/7",
            "/.well-known/f", "/moved", "/f.txt?q=1", "?q=1"]
    odd = [str.upper, str.title, lambda path: path.replace("a", "%61", 1), lambda path: "/" + path, lambda path: "/z/.." + path,
           lambda path: path.replace("/", "//"), lambda path: path + ";x", lambda path: path.replace(".", "%2e"),
           lambda path: "/" + path[1:].replace("/", "%2f"), lambda path: path + "/.", lambda path: path + "%0a",
           lambda path: path.replace("i", "%C4%B0")]
    password = f"Authorization: Basic {base64.b64encode(b'ann:second').decode()}\r\n"
    requests = []
    for path in [base + end for base in named for end in ends + ends[:3]] * 2:
        path = path if path.startswith("/") else "/" + path
        for change in dice.maybe(0.3, *odd):
            path = change(path)
        method = dice.choice(["GET"] * 6 + ["POST", "POST", "OPTIONS", "HEAD", "PUT"])
        headers = dice.maybe(0.5, password) + dice.maybe(0.5, "X-User: forged\r\nX-Scheme: forged\r\n")
        client = dice.choice(CLIENTS + [PROXY])
        if client == PROXY:
            headers.append(f"X-Forwarded-For: {', '.join(dice.sample(CLIENTS, 2))}\r\n")
        host = dice.choice(["s.test"] * 9 + ["t.test"])
        requests.append(Request(method, host, path, client, "".join(headers), 2000 if method == "PUT" else 0))
    return dice.sample(requests, min(len(requests), 100))


def ask(port, request):
    """Returns the status, the headers and the body. The status is 0 if the server closes the connection."""
    head = f"{request.method} {request.path} HTTP/1.1\r\nHost: {request.host}\r\nConnection: close\r\n{request.headers}"
    data = b""
    with socket.create_connection(("127.0.0.1", port), 20, (request.client, 0)) as connection:
        try:
            connection.sendall(f"{head}Content-Length: {request.body}\r\n\r\n{'x' * request.body}".encode())
            while more := connection.recv(65536):
                data += more
        except ConnectionError:
            pass
    head, _, body = data.decode(errors="replace").partition("\r\n\r\n")
    first, *lines = head.split("\r\n")
    headers = {}
    for name, _, value in (line.partition(":") for line in lines):
        headers.setdefault(name.lower(), []).extend(part.strip() for part in value.split(","))
    return int(first.split()[1]) if first else 0, headers, body


def ask_all(config):
    return [ask(config.port, request) for request in config.requests]


def is_odd(path):
    return bool(re.search(r"%|;|//|/\.\.?(/|$)", path))


def normalized(target):
    path, _, query = target.partition("?")
    return posixpath.normpath(re.sub("/+", "/", urllib.parse.unquote(path))).rstrip("/\n"), query


def summary(request, answer, port):
    """Returns the parts of a response that must agree."""
    status, headers, body = answer
    if status == 0 or status >= 400:
        return (status,)
    clean = normalized if is_odd(request.path) else str
    location = [clean(re.sub(f"^http://{request.host}(:{port})?", "", one)) for one in headers.get("location", [])]
    seen = [headers.get(f"x-seen-{name}") for name in ["by", "user", "scheme"]] + [list(map(clean, headers.get("x-seen-path", [])))]
    content = (body, headers.get("content-type", [""])[0].split(";")[0]) if status == 200 and body else None
    # Errors and redirects get all of `headers`, and a redirect that keeps the query is a 308 for other methods.
    status = 301 if status == 308 and request.method not in ("GET", "HEAD") else status
    return status, location, seen, content, [sorted(headers.get(name, [])) for name in HEADERS]


def is_listed_difference(request, old, new, text):
    """Whether the responses differ in a way that `scrimp translate` always lists."""
    path = request.path.partition("?")[0]
    is_passed = "x-seen-by" in old[1] or "x-seen-by" in new[1]
    other_spelling = path.rstrip("/") if path.endswith("/") else path + "/"
    is_named = lambda one: re.search(re.escape(one) + r"[*$(|)\s\"]", text.replace("\\", ""))
    return (
        request.host == "t.test" and "*.test" not in text and "server_name _" not in text and new[0] == 404
        or request.host == "t.test" and (old[0], old[2]) == (200, "") and not is_passed
        or (old[0], new[0]) == (405, 404) and request.method not in ("GET", "HEAD", "POST")
        or re.search(r"\.(css|php)/?(;x|%0a)$", path, re.IGNORECASE)
        or is_odd(path) and 400 in (old[0], new[0])
        or new[0] >= 400 and (is_odd(path) or path != path.lower())
        or new[0] in (401, 403) and (is_named(other_spelling) or path.endswith(".css/"))
        or new[0] >= 400 and path.endswith(".css/")
        or request.body > 0 and not is_passed
    )


def is_opened(old, new, text):
    is_passed = lambda answer: "x-seen-by" in answer[1] or answer[2] == "file"
    is_forged = lambda answer: answer[1].get("x-seen-user") == ["forged"]
    is_same_backend = old[1].get("x-seen-by") == new[1].get("x-seen-by")
    # A file that is missing, or that takes no such method, is no refusal.
    has_files = f"{DIRECTORY}/files" in text
    is_returned = old[1].get("content-length") == [str(len(REFUSAL))]
    is_refused = (old[0] in (0, 401, 403, 410) or old[0] in (404, 405) and (not has_files or is_returned)) and not is_passed(old)
    return is_refused and NO_INDEX not in old[1] and is_passed(new) or is_same_backend and is_forged(new) and not is_forged(old)


# ---- scrimp


@contextmanager
def running(command):
    environment = {"HOME": DIRECTORY, "STATE_DIRECTORY": tempfile.mkdtemp(dir=DIRECTORY), "SCRIMP_NOTICES": "off"}
    with open(DIRECTORY / "log", "a") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, cwd=DIRECTORY, env=environment)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def wait_for(condition):
    deadline = time.monotonic() + 30
    while (result := condition()) is None:
        assert time.monotonic() < deadline, (DIRECTORY / "log").read_text()[-2000:]
        time.sleep(0.005)
    return result


def wait_for_port(port, process):
    """Returns False if the process ends first."""

    def is_open():
        with socket.socket() as probe:
            return True if probe.connect_ex(("127.0.0.1", port)) == 0 else None if process.poll() is None else False

    return wait_for(is_open)


def translate(text):
    """Returns the exit status, the configuration and the messages."""
    while True:
        result = subprocess.run([SCRIMP, "translate", "-"], input=text, capture_output=True, text=True)
        assert result.returncode in (0, 1), result.stderr
        # A user copies the accounts of Caddy into the files that the messages name.
        files = re.findall(r'this becomes users = "(.*?)"', result.stderr)
        if not files:
            return result.returncode, result.stdout, result.stderr
        for file in files:
            Path(file).write_text(f"ann:{HASH}\n")


def run_scrimp(configs, outputs):
    """Returns the responses for each configuration. A backend alongside the balancer serves the files."""
    served, files, ports = "", "", []
    for config, output in zip(configs, outputs):
        output = re.sub(r'(?m)^(# )?name = "', rf'\g<0>c{config.port}-', output)
        own, *commented = re.split(r"(?m)^# For the config.toml .*$", output)
        apps = own[own.index("\n[[app]]") :] if "\n[[app]]" in own else ""
        served, files = served + apps, files + re.sub(r"(?m)^# ?", "", "".join(commented))
        ports += [config.port] if apps or commented else []
    trusted = next((line for output in outputs for line in output.splitlines() if line.startswith("trusted-proxies")), "")
    (DIRECTORY / "lb.toml").write_text(f"[lb]\nworkers = 1\n{trusted}\n[lb.acme]\nmode = 'off'\n{served}")
    (DIRECTORY / "backend.toml").write_text(files)
    admin = f"unix:{DIRECTORY}/lb.sock"
    node = lambda role, port: [SCRIMP, role, "-c", f"{role}.toml", "--key", "key", "--name", role, "--bind", f"127.0.0.1:{port}"]
    backend = node("backend", 7378) + ["--seed", "127.0.0.1:7377", "--admin", f"unix:{DIRECTORY}/backend.sock"]

    def are_ready():
        result = subprocess.run([SCRIMP, "apps", "--json", "--admin", admin], capture_output=True, text=True)
        assert lb.poll() is None, (DIRECTORY / "log").read_text()[-2000:]
        apps = json.loads(result.stdout)["apps"] if result.returncode == 0 else []
        ready = {app["name"] for app in apps if any(one["state"] == "ready" for one in app["backends"])}
        return len(ready) == (served + files).count("[[app]]") or None

    with running(node("lb", 7377) + ["--admin", admin]) as lb:
        wait_for_port(7377, lb)
        with running(backend if files else ["/bin/true"]):
            wait_for(are_ready)
            assert all(wait_for_port(port, lb) for port in ports)
            return [ask_all(one) if one.port in ports else [(404, {}, "")] * len(one.requests) for one in configs]


def compare(configs):
    """Returns the exit status of each configuration that the old server accepts, and a report for each failure."""
    pairs = [pair for pair in zip(configs, (run_nginx if KIND == "nginx" else run_caddy)(configs)) if pair[1]]
    translated = [translate(text) for _, (text, _) in pairs]
    all_answers = run_scrimp([config for config, _ in pairs], [output for _, output, _ in translated])
    failures = []
    for (config, (text, before)), (status, output, notes), after in zip(pairs, translated, all_answers):
        text = text if KIND == "nginx" else caddy_text(config)
        for request, old, new in zip(config.requests, before, after):
            answers = [summary(request, answer, config.port) for answer in (old, new)]
            differs = status == 0 and answers[0] != answers[1] and not is_listed_difference(request, old, new, text)
            if differs or is_opened(old, new, text):
                verdict = "scrimp opens" if is_opened(old, new, text) else "status 0, but the answers differ for"
                apps = "\n".join(line for line in output.splitlines() if line and not line.startswith("#"))
                report = f"seed {config.seed}: {verdict} {request}\n{KIND}: {answers[0]}\nscrimp: {answers[1]}"
                failures.append((replace(config, requests=[request]), f"{report}\n{text}\n{apps}\n{notes}"))
                break
    return [status for status, _, _ in translated], failures


def shrink(config, report):
    for piece in list(config.pieces):
        _, failures = compare([replace(config, pieces=[other for other in config.pieces if other is not piece])])
        config, report = failures[0] if failures else (config, report)
    return report


def generate(seed):
    dice = Dice(seed)
    pieces = (nginx_pieces if KIND == "nginx" else caddy_pieces)(dice)
    config = Config(seed, pieces, Dice(seed // BATCH).choice([None] * 6 + ["strict", "loose"]))
    return replace(config, requests=make_requests(dice, config.at("server") + config.at("names")))


def prepare():
    """Writes the files of all configurations. Returns the command of the backends."""
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/var/lib/nginx"], check=True)
    layers = [tempfile.mkdtemp(dir=DIRECTORY) for _ in range(2)]
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", f"lowerdir=/etc,upperdir={layers[0]},workdir={layers[1]}", "/etc"], check=True)
    Path("/etc/scrimp").mkdir(exist_ok=True)
    DIRECTORY.chmod(0o755)
    (DIRECTORY / "users").write_text(f"ann:{HASH}\n")
    for name in [f"{path}/{name}" for path in ["", "/a", "/b", "/a/b", "/api", "/a/n"] for name in ["f.txt", "f.css", ".git/c"]]:
        (DIRECTORY / f"files{name}").parent.mkdir(parents=True, exist_ok=True)
        (DIRECTORY / f"files{name}").write_text("file")
    subprocess.run([SCRIMP, "keygen", DIRECTORY / "key"], check=True, capture_output=True)
    seen = {"by": "$server_addr:$server_port", "path": "$request_uri", "user": "$http_x_user", "scheme": "$http_x_scheme"}
    own = {"Cache-Control": "private", "Content-Security-Policy": "strict", "X-Powered-By": "app"}
    headers = "".join(f"add_header {name} {value}; " for name, value in [*own.items(), *((f"X-Seen-{one}", seen[one]) for one in seen)])
    listens = "".join(f"listen {address}; " for address in BACKENDS + [f"{GRPC} http2", f"unix:{DIRECTORY}/app.sock"])
    (DIRECTORY / "backends.conf").write_text(f"""daemon off; master_process off; user root; pid backends.pid; error_log stderr;
        events {{ }} http {{ access_log off; absolute_redirect off; server {{ {listens} {headers}
        location / {{ return 204; }} location ~ /moved$ {{ return 302 /dashboard; }} location = /refuse {{ return 401; }}
        # A proxy reads the whole body first. An earlier answer would race with Caddy's limit.
        if ($request_method = PUT) {{ rewrite ^ /put last; }} location = /put {{ proxy_pass http://127.0.0.1:8004; }} }}
        server {{ listen 127.0.0.1:8004; return 204; }} }}""")
    return ["/usr/sbin/nginx", "-c", DIRECTORY / "backends.conf", "-p", DIRECTORY, "-e", "stderr"]


def main():
    seed, count, statuses = int(sys.argv[4]) // BATCH * BATCH, int(sys.argv[5]), []
    with running(prepare()) as backends:
        assert wait_for_port(8001, backends), (DIRECTORY / "log").read_text()
        # nginx refuses some configurations, such as one with a directive twice. They do not count.
        for first in range(seed, seed + 2 * count + BATCH, BATCH):
            more, failures = compare([generate(one) for one in range(first, first + BATCH)])
            if failures:
                sys.exit(shrink(*failures[0]))
            statuses += more
            if len(statuses) >= count:
                break
    print(f"{len(statuses)} configurations, {statuses.count(0)} with status 0")


if __name__ == "__main__":
    main()
