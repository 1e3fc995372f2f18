//! The table of a site's keys.

use super::Kind::{
    AnyOf, Boolean, Bytes, Choice, Command, Headers, Integer, List, NonEmptyList, Path, Port, StatusRange, Table,
    Tables, Text,
};
use super::Scope::{AnyFile, App, AppAndRule, Health, Program, Release, Respond, Rule, SiteFile, Use};
use super::{HTTP, Key, Kind};
use crate::app::Protocol::{self, H2, H2c, Http, Https, Tcp, Tls};

/// The protocols that have connections.
const STREAMS: &[Protocol] = &[Http, Https, H2c, H2, Tcp, Tls];

const OFF: Kind = Choice(&["off"]);
const TEXT_OR_OFF: Kind = AnyOf(&[OFF, Text]);
const CHECK: Kind = Choice(&["tcp", "dns", "none"]);
const POLICY: Kind =
    Choice(&["round-robin", "random", "least-connections", "two-choices", "nearest", "hash", "cookie"]);

/// All keys of a site's file. The error for an unknown key of `--app` lists them in this order.
pub static KEYS: &[Key] = &[
    // The top level.
    AnyFile.key("app", Tables(App)).describe("Applications that the balancers serve."),
    AnyFile.key("use", Tables(Use)).describe("Internal applications that this machine's programs connect to."),
    AnyFile.key("program", Tables(Program)).describe("Programs that the backend runs."),
    SiteFile.key("release", Table(Release)).describe("Written by `scrimp deploy`. Leave it out of your own file."),
    // An application. In `--app`, the first three keys form `NAME:PORT/PROTOCOL`.
    App.key("name", Text).describe("The application's name. Backends with the same name share its requests."),
    App.key("port", AnyOf(&[Choice(&["auto"]), Port])).describe(
        "The port at which the application listens. Its program finds it in the variable PORT. With `auto`, \
         scrimp chooses it.",
    ),
    App.key("protocol", Choice(&["http", "https", "h2c", "h2", "tcp", "tls", "udp"]))
        .describe("The protocol that the application speaks."),
    App.key("listen", Port)
        .describe("The port at which balancers serve the application.")
        .help(1, "port at which the balancers serve it\n(default: 80; for tcp and udp the same as PORT)"),
    App.key("internal", Boolean)
        .describe("Serves only invited machines, which reach the application with `[[use]]`.")
        .help(2, "true: no port is opened; only backends with --use reach it"),
    App.key("program", Text)
        .describe("The name of the program that serves the application.")
        .help(5, "the program that serves it, if this machine runs several"),
    App.key("domains", List(&Text))
        .only_for(&[Http, Https, H2c, H2, Tcp])
        .describe("The hosts to serve, such as `example.com` or `*.example.com`. Without it, any host.")
        .in_flag_as("domain")
        .help(
            3,
            "host name of the requests, such as example.com or *.example.com;\n\
             repeatable (default: any host); a tcp application with a domain\n\
             gets only clients that begin with TLS",
        ),
    App.key("canonical", Text)
        .only_for(HTTP)
        .describe("The entry of `domains` to which the others redirect.")
        .help(9, "the one of its domains to which the others redirect"),
    App.key("backends", List(&Text))
        .describe(
            "Machines without scrimp, or a source of service discovery. `docker:` offers this machine's containers.",
        )
        .in_flag_as("backend")
        .help(30, "only with `scrimp lb`: a backend that runs no scrimp; repeatable"),
    App.key("path", NonEmptyList(&Text))
        .only_for(HTTP)
        .describe("Serves only requests for these paths and below.")
        .help(4, "path of the requests, including all paths below it; repeatable\n(default: /)"),
    App.key("strip-path", Boolean)
        .only_for(HTTP)
        .describe("Removes `path` from the start of each request's path.")
        .help(6, "true: the application gets /a.css for /static/a.css"),
    App.key("rewrite-location", Boolean)
        .only_for(HTTP)
        .describe("With `false`, `strip-path` leaves the header Location as it is.")
        .help(7, "false: with strip-path, redirects do not get the prefix back"),
    App.key("dotfiles", Choice(&["allow", "deny"]))
        .only_for(HTTP)
        .describe("With `deny`, paths such as `/.git` get 404.")
        .help(8, "deny: 404 for names that begin with a dot (default: allow)"),
    App.key("auth-path", Text)
        .only_for(HTTP)
        .describe("Makes the application a login server, which handles checks at this path.")
        .help(41, "makes this a login server, which handles checks at that path"),
    App.key("cache-ignore", List(&Text))
        .only_for(HTTP)
        .describe(
            "Cookies, request headers and query parameters that change no page. `_ga*` is a prefix, and `?fbclid` a \
             parameter.",
        )
        .help(
            32,
            "a cookie, request header or query parameter that changes no page,\n\
             such as _ga* or ?fbclid; repeatable",
        ),
    App.key("files", Text)
        .only_for(HTTP)
        .describe("A directory of static files to serve.")
        .help(10, "a directory of static files, which scrimp serves itself"),
    App.key("fallback", Text)
        .describe("The file in `files` for unknown paths, such as `/index.html`.")
        .help(11, "with files: the file for unknown paths, such as /index.html"),
    App.key("weight", Integer(1, 1000))
        .describe("This backend's share of the requests.")
        .help(13, "share of the requests, 1 to 1000 (default: 100)"),
    App.key("policy", POLICY).describe("The load balancing policy. `cookie` and `hash` give sticky sessions.").help(
        21,
        "how balancers choose: round-robin, random, least-connections,\n\
         two-choices, nearest, or for sticky sessions hash or cookie",
    ),
    App.key("priority", Integer(0, 65535))
        .describe("Above 0, a backup: it gets requests while no backend with a smaller number can take them.")
        .help(
            22,
            "above 0: a backup, which gets requests only while no backend with\n\
             a smaller number can take them (default: 0)",
        ),
    App.key("health", AnyOf(&[CHECK, Path, Table(Health)]))
        .describe("The health check: a path such as `/up`, `tcp`, or a table. For UDP, `dns` or `none`.")
        .help(
            14,
            "health check: a path for GET requests, or tcp to only connect\n\
             (default: tcp); for udp: dns to send a query, or none\n\
             (default: a program has the port)",
        ),
    Health.key("path", AnyOf(&[CHECK, Path])).describe("The path to request, or `tcp`."),
    Health
        .key("port", Port)
        .describe("Another TCP port that gets the check.")
        .in_flag_as("health-port")
        .help(15, "another port for the health check"),
    Health
        .key("status", NonEmptyList(&StatusRange))
        .describe("The expected statuses: numbers, or ranges such as `200-299`.")
        .in_flag_as("health-status")
        .help(16, "a status of a healthy application, such as 401 or 200-299;\nrepeatable (default: 200-399)"),
    Health.key("interval", Text).describe("The time between two checks, from 100ms to 1h."),
    App.key("smoke-test", List(&TEXT_OR_OFF))
        .only_for(HTTP)
        .describe("Paths that must work before a new program gets requests.")
        .help(
            17,
            "a page that must work before a deploy, and after a\n\
             visitor's error; repeatable, or off (default: its first path)",
        ),
    App.key("address", Text)
        .describe("The IP address at which the application listens.")
        .help(18, "where it listens (default: this node's address, 127.0.0.1 or ::1)"),
    App.key("socket", Text)
        .only_for(STREAMS)
        .describe("The application's Unix socket, in place of `port` and `address`.")
        .help(19, "its Unix socket, in place of PORT: web,socket=/run/web.sock"),
    App.key("drain-grace", Text)
        .describe("How long a drain leaves streams and idle connections open, from 0s to 1day.")
        .help(23, "how long a drain leaves WebSockets, other streams and idle\nconnections open (default: 3s)"),
    App.key("proxy-protocol", Choice(&["v1", "v2"]))
        .only_for(&[Tcp])
        .describe("Sends the client's address to a `tcp` application with the PROXY protocol.")
        .help(20, "v1 or v2: sends the client's address to a tcp application"),
    App.key("compress", Boolean)
        .only_for(HTTP)
        .describe("Lets balancers compress text with gzip or zstd.")
        .help(24, "true: balancers compress text for clients that accept it"),
    App.key("buffer-requests", Boolean)
        .only_for(HTTP)
        .describe("With `false`, request bodies pass as they arrive.")
        .help(25, "false: balancers pass on request bodies as they arrive\n(default: true)"),
    App.key("connections", Integer(1, 1_000_000))
        .only_for(STREAMS)
        .describe("The limit of open requests and connections for each backend.")
        .help(26, "requests and connections that this backend has open at once\n(default: no limit)"),
    App.key("connection-bandwidth", Bytes(10_000, 1_000_000_000_000))
        .only_for(STREAMS)
        .describe("Bytes per second for each connection, such as `1MB`.")
        .help(28, "bytes per second for each connection of a client, such as 1MB\n(default: no limit)"),
    App.key("bandwidth", Bytes(10_000, 1_000_000_000_000))
        .only_for(STREAMS)
        .describe("Bytes per second for all clients together, such as `10MB`.")
        .help(29, "bytes per second for all clients together (default: no limit)"),
    // The keys that a rule can override.
    AppAndRule
        .key("clients", NonEmptyList(&AnyOf(&[Choice(&["any", "none", "private", "members"]), Text])))
        .describe("The IP allowlist: addresses, networks, `private` and `members`; or `any` or `none`.")
        .in_flag_as("client")
        .help(
            12,
            "who may connect: an address, a network, private, members, any or\n\
             none; repeatable (default: any; for tcp, tls and udp without a\n\
             domain: private and members)",
        ),
    AppAndRule
        .key("users", TEXT_OR_OFF)
        .only_for(HTTP)
        .describe("A file of users for HTTP basic authentication, from `scrimp password`.")
        .help(39, "file with lines from `scrimp password`: asks for a password\n(default: off)"),
    AppAndRule
        .key("auth", TEXT_OR_OFF)
        .only_for(HTTP)
        .describe("The domain of a login server that admits each request (forward authentication).")
        .help(40, "domain of a login server, which admits each request (default: off)"),
    AppAndRule
        .key("rate", TEXT_OR_OFF)
        .only_for(HTTP)
        .describe("The rate limit for each client on each balancer, such as `20/s`, `5/m` or `100/h`.")
        .help(37, "rate limit for each client at each balancer: 20/s, 5/m or 100/h\n(default: off)"),
    AppAndRule
        .key("burst", Integer(1, 1_000_000))
        .only_for(HTTP)
        .describe("The requests that a client may send at once. Needs `rate`.")
        .help(38, "requests that a client may send at once (default: as in rate)"),
    AppAndRule
        .key("challenge", Boolean)
        .only_for(HTTP)
        .describe("Lets visitors go before crawlers while all `connections` are in use.")
        .help(
            27,
            "true: while all connections are in use, clients that keep a cookie\n\
             and their address go first (default: false)",
        ),
    AppAndRule
        .key("cache", TEXT_OR_OFF)
        .only_for(HTTP)
        .describe("How long a balancer reuses a page for anonymous visitors, from 0s to 1day.")
        .help(31, "how long balancers reuse a page for anonymous visitors, such as 10s\n(default: off)"),
    AppAndRule
        .key("max-body", AnyOf(&[OFF, Bytes(1, 1 << 50)]))
        .only_for(HTTP)
        .describe("The upload limit, such as `25MB`.")
        .help(33, "largest request body, such as 25MB (default: off)"),
    AppAndRule
        .key("response-timeout", Text)
        .only_for(HTTP)
        .describe("The time for the application to begin its response, from 1ms to 1day.")
        .help(34, "how long balancers wait for a response, such as 2m"),
    AppAndRule
        .key("headers", Headers)
        .only_for(HTTP)
        .describe("Sets response headers. An empty value removes one.")
        .in_flag_as("header")
        .help(35, "NAME:VALUE sets a response header, NAME: removes it, and\n+NAME:VALUE adds a value; repeatable"),
    AppAndRule
        .key("request-headers", Headers)
        .only_for(HTTP)
        .describe("Sets request headers. An empty value removes one.")
        .in_flag_as("request-header")
        .help(36, "NAME:VALUE sets a request header, NAME: removes it; repeatable"),
    // A rule.
    App.key("rule", Tables(Rule)).only_for(HTTP).describe("Rules that give a path other values.").help(
        42,
        "begins a rule for a path; repeatable; the keys after it apply to\n\
         that path: client, users, auth, rate, burst, max-body, header,\n\
         request-header, response-timeout, challenge, cache, and these:",
    ),
    Rule.key("path", Text).required().describe("The rule applies to this path and below."),
    Rule.key("exact", Boolean)
        .only_for(HTTP)
        .describe("Leaves out the paths below `path`.")
        .help(43, "only in a rule; true: not for the paths below"),
    Rule.key("extensions", NonEmptyList(&Text))
        .only_for(HTTP)
        .describe("Limits the rule to these file extensions, such as `css`.")
        .in_flag_as("extension")
        .help(44, "only in a rule: for files like css; repeatable"),
    Rule.key("methods", NonEmptyList(&Text))
        .only_for(HTTP)
        .describe("Limits the rule to these methods, such as `GET`.")
        .in_flag_as("method")
        .help(45, "only in a rule: for a method like OPTIONS; repeatable"),
    Rule.key("redirect", Text)
        .only_for(HTTP)
        .describe("Redirects to a URL or a path. With `/*` at its end, the rest of the path is kept.")
        .help(
            47,
            "only in a rule: a URL or a path; with /* at its end, the paths\n\
             below the rule's are redirected too",
        ),
    Rule.key("respond", AnyOf(&[OFF, Integer(200, 599), Table(Respond)]))
        .only_for(HTTP)
        .describe("A fixed response: a status, or a table with `status` and `body`.")
        .help(46, "only in a rule: responds with this status, such as 404"),
    Respond.key("status", Integer(200, 599)).required().describe("The status of the response."),
    Respond.key("body", Text).describe("The text of the response."),
    // A program.
    Program.key("name", Text).required().describe("The program's name in commands, the status and the journal."),
    Program.key("command", Command).required().describe("The program and its arguments. No shell runs."),
    Program.key("directory", Text).describe("The working directory."),
    Program.key("environment-file", Text).describe("A file with lines `NAME=value`."),
    Program.key("user", Text).describe("The user that runs the program."),
    Program.key("stop-timeout", Text).describe("The time between the signals TERM and KILL, from 1s to 1h."),
    // The use of an internal application.
    Use.key("app", Text).required().describe("The name of an internal application."),
    Use.key("port", Port).describe("The port of 127.0.0.1 that leads to the application."),
    Use.key("socket", Text).describe("A Unix socket, in place of `port`."),
    // The deployed release.
    Release.key("directory", Text).describe("The release's directory."),
    Release.key("variables", Text).describe("The id of the release's environment file."),
    Release.key("outdated", Boolean).describe("Whether other machines run a newer release of the cluster."),
];
