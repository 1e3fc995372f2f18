//! `files`: `scrimp backend` serves a directory.

use std::fs;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use scrimp_generate::TemplateSource;
use support::nginx::{Nginx, wait_for_old_workers};
use support::node::{self, Cluster, Node};
use support::site::{Mode, Site};
use support::{Message, PATIENCE, Wire, eventually, free_port, program, promise, require, short_or_full};

/// Writes files below `root`. Each has its own name as its content.
fn write(root: &Path, names: &[&str]) {
    for name in names {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, name).unwrap();
    }
}

/// Returns an `[[app]]` for the domain `NAME.example` that serves `directory`.
fn app(cluster: &Cluster, at: SocketAddr, name: &str, directory: &str, more: &str) -> String {
    let (listen, directory) = (at.port(), cluster.path(directory));
    let port = if more.contains("port =") { "" } else { "port = 'auto'\n" };
    format!(
        "[[app]]\nname = '{name}'\n{port}listen = {listen}\ndomains = ['{name}.example']\nfiles = {directory:?}\n{more}\n"
    )
}

fn connect(address: SocketAddr) -> Wire {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    Wire::new(stream)
}

/// Sends a request such as `GET /` for `APP.example`. Each line of `fields` ends with CR LF.
fn ask(address: SocketAddr, app: &str, line: &str, fields: &str) -> Message {
    let mut wire = connect(address);
    wire.send(format!("{line} HTTP/1.1\r\nHost: {app}.example\r\nConnection: close\r\n{fields}\r\n"));
    let mut response = wire.head().unwrap();
    response.body = wire.rest().unwrap();
    response
}

/// Returns the body of a response with status 200, and otherwise the status.
fn get(address: SocketAddr, app: &str, path: &str) -> String {
    let response = ask(address, app, &format!("GET {path}"), "");
    if response.status() == 200 { response.text().to_owned() } else { response.status().to_string() }
}

/// Runs a command of scrimp for a node. Returns whether it has succeeded, and its output.
fn command(node: &Node, name: &str) -> (bool, String) {
    let (status, text) = node::run(&[name, "--admin", &format!("unix:{}", node.socket.display())]);
    (status.success(), text)
}

#[test]
fn half_closed_client_gets_its_file() {
    let cluster = Cluster::new();
    let at = cluster.listen();
    let port = free_port();
    write(&cluster.path("site"), &["a.txt"]);

    let lb = cluster.balancer("lb", "");
    let _web = cluster.start("backend", "web", &app(&cluster, at, "site", "site", &format!("port = {port}")), &[]);
    lb.wait_ready_backends("site", 1);

    let direct = SocketAddr::from(([127, 0, 0, 1], port));
    for address in [at, direct].repeat(10) {
        let mut wire = connect(address);
        wire.send("GET /a.txt HTTP/1.1\r\nHost: site.example\r\n\r\n");
        wire.stream.shutdown(Shutdown::Write).unwrap();

        let response = String::from_utf8(wire.rest().unwrap()).unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("a.txt"), "{address}: {response:?}");
    }
}

#[test]
fn directory_is_served_and_nothing_else() {
    let cluster = Cluster::new();
    let at = cluster.listen();
    let port = free_port();
    let large: Vec<u8> = (0..1_000_003_u32).map(|number| (number % 251) as u8).collect();
    write_site(&cluster, &large);

    let config = apps_of_site(&cluster, at, port);
    let lb = cluster.balancer("lb", "");
    let _web = cluster.start("backend", "web", &config, &[]);
    for app in ["site", "spa", "shop", "lan", "cut"] {
        lb.wait_ready_backends(app, 1);
    }

    let direct = SocketAddr::from(([127, 0, 0, 1], port));
    check_paths(at);
    check_evasions(direct);
    check_headers_and_methods(at);
    check_ranges(at, &large);
    check_redirects(at, direct);
}

/// Fills the directory `site` with pages, hidden files, symlinks and a named pipe, and puts two files outside of it.
/// `large` is the content of `large.bin`.
fn write_site(cluster: &Cluster, large: &[u8]) {
    let root = cluster.path("site");
    write(&cluster.path(""), &["secret", "site.html"]);
    write(&root, &["index.html", "a.css", "about.html", "docs/index.html", "docs.html", "bare/a b.txt", "v1.2.html"]);
    write(&root, &[".git/config", ".env", ".well-known/security.txt", "admin/index.html", "admin.html", "pay.html"]);

    write(&root, &["old.txt"]);
    let before_1970 = UNIX_EPOCH - Duration::from_secs(1000);
    fs::File::open(root.join("old.txt")).unwrap().set_modified(before_1970).unwrap();
    fs::write(root.join("large.bin"), large).unwrap();

    for (name, target) in [("in.css", "a.css"), ("out", ".."), ("up", "../secret"), ("loop", "loop"), ("back", "admin")]
    {
        symlink(target, root.join(name)).unwrap();
    }
    symlink(cluster.path("secret"), root.join("absolute")).unwrap();
    cluster.pipe("site/pipe");
}

/// Returns the configuration of five apps that serve the directory `site` with different settings and rules. The file
/// server of the app `site` listens on `port`.
fn apps_of_site(cluster: &Cluster, at: SocketAddr, port: u16) -> String {
    let closed = |path: &str| format!("[[app.rule]]\npath = '{path}'\nclients = 'none'\n");
    let apps = [
        app(cluster, at, "site", "site", &format!("port = {port}")),
        app(cluster, at, "spa", "site", "fallback = '/index.html'"),
        app(cluster, at, "shop", "site", &(closed("/admin") + &closed("/pay.html"))),
        app(cluster, at, "lan", "site", &(closed("/pay.html") + "[[app.rule]]\npath = '/'\nclients = 'private'\n")),
        app(
            cluster,
            at,
            "cut",
            "site",
            &format!("path = ['/static', '/media']\nstrip-path = true\n{}", closed("/static/admin")),
        ),
    ];
    apps.concat()
}

/// Checks which file or error status each app returns for a path.
fn check_paths(at: SocketAddr) {
    let table = [
        ("site", "/", "index.html"),
        ("site", "/a.css?v=1", "a.css"),
        ("site", "/about", "about.html"),
        ("site", "/about/", "404"),
        ("site", "/v1.2", "v1.2.html"),
        ("site", "/docs", "301"),
        ("site", "/docs?q=é", "301"),
        ("site", "/docs/", "docs/index.html"),
        ("site", "/bare/a%20b.txt", "bare/a b.txt"),
        ("site", "/bare/", "404"),
        ("site", "/a.css/", "404"),
        ("site", "/in.css", "a.css"),
        ("site", "/old.txt", "old.txt"),
        ("site", "/.well-known/security.txt", ".well-known/security.txt"),
        ("spa", "/a.css", "a.css"),
        ("spa", "/users/7", "index.html"),
        ("spa", "/bare", "index.html"),
        ("spa", "/missing.js", "404"),
        ("spa", "/.git/config", "404"),
        ("spa", "/up", "404"),
        // A protected file has no unprotected URL.
        ("shop", "/about", "about.html"),
        ("shop", "/admin/", "403"),
        ("shop", "/admin.html", "404"),
        ("shop", "/back/index.html", "404"),
        ("shop", "/pay.html", "403"),
        ("shop", "/pay", "404"),
        ("lan", "/about", "about.html"),
        ("lan", "/pay", "404"),
        ("cut", "/static/a.css", "a.css"),
        ("cut", "/media/a.css", "a.css"),
        ("cut", "/static/admin/", "403"),
        ("cut", "/media/admin/", "404"),
    ];
    let wrong = table.iter().map(|row| (row, get(at, row.0, row.1))).filter(|(row, answer)| row.2 != answer);
    assert_eq!(wrong.collect::<Vec<_>>(), []);

    assert_eq!(ask(at, "spa", "GET /users/j.doe", "Accept: text/html,*/*\r\n").text(), "index.html");
    assert_eq!(ask(at, "cut", "GET /media/admin/", "X-Forwarded-Prefix: /static\r\n").status(), 404);
}

/// Checks that the file server at `direct` refuses paths to hidden, special and outside files without the help of a
/// balancer, and that it listens on no other address.
fn check_evasions(direct: SocketAddr) {
    let long = format!("/{}", "x".repeat(5000));
    let evasions = "/../secret /%2e%2e/secret /..%2fsecret /docs%2f..%2f..%2fsecret /%252e%252e/secret /docs/../../secret \
                    //../secret /..\\secret /.env /%2eenv /.git/config /.well-known/../.env /a.css%00 /%ff /out/secret \
                    /out/site/a.css /up /absolute /loop /pipe";

    for path in evasions.split(' ').chain([long.as_str()]) {
        assert_eq!(get(direct, "site", path), "404", "{path}");
    }

    assert!(TcpStream::connect(("127.0.0.2", direct.port())).is_err(), "the port is open at other addresses");
}

/// Checks the response headers for HEAD, GET and a conditional GET, and that POST is refused.
fn check_headers_and_methods(at: SocketAddr) {
    let style = ask(at, "site", "HEAD /a.css", "");
    let page = ask(at, "site", "GET /about", "");
    let fields = ["content-type", "content-length", "cache-control"];
    assert_eq!(fields.map(|name| style.field(name)), [Some("text/css"), Some("5"), None]);
    assert_eq!(fields.map(|name| page.field(name)), [Some("text/html"), Some("10"), Some("no-cache")]);
    assert_eq!(style.text(), "");

    let unchanged = ask(at, "site", "GET /about", &format!("If-None-Match: {}\r\n", page.field("etag").unwrap()));
    assert_eq!((unchanged.status(), unchanged.field("cache-control")), (304, Some("no-cache")));

    let post = ask(at, "site", "POST /a.css", "Content-Length: 0\r\n");
    assert_eq!((post.status(), post.field("allow")), (405, Some("GET, HEAD")));
}

/// Checks resumed downloads, and ranges that exceed the file. `large` is the content of `large.bin`.
fn check_ranges(at: SocketAddr, large: &[u8]) {
    let whole = ask(at, "site", "GET /large.bin", "");
    assert!(whole.body == large);

    let resume = |validator: &str| {
        let response = ask(at, "site", "GET /large.bin", &format!("Range: bytes=70000-\r\nIf-Range: {validator}\r\n"));
        (response.status(), response.body)
    };
    assert!(resume(whole.field("etag").unwrap()) == (206, large[70_000..].to_vec()));
    assert!(resume("\"older\"") == (200, large.to_vec()), "a changed file must be sent whole");

    assert_eq!(ask(at, "site", "GET /a.css", "Range: bytes=9-\r\n").status(), 416);
    let suffix = ask(at, "site", "GET /a.css", "Range: bytes=-99\r\n");
    assert_eq!((suffix.status(), suffix.text(), suffix.field("content-range")), (206, "a.css", Some("bytes 0-4/5")));
}

/// Checks the redirect that adds a slash to the path of a directory, through the balancer (`at`) and at the file server
/// itself (`direct`).
fn check_redirects(at: SocketAddr, direct: SocketAddr) {
    for (app, path, expected) in [("site", "/docs?a=1", "/docs/?a=1"), ("cut", "/media/docs", "/media/docs/")] {
        assert_eq!(ask(at, app, &format!("GET {path}"), "").field("location"), Some(expected));
    }
    assert_eq!(ask(direct, "site", "GET //docs", "").field("location"), Some("/docs/"));
}

#[test]
fn tag_depends_only_on_the_content() {
    let cluster = Cluster::new();
    let (at, lb) = (cluster.listen(), cluster.balancer("lb", ""));
    let put = |name: &str, content: &[u8], seconds: u64| {
        fs::write(cluster.path(name), content).unwrap();
        fs::File::open(cluster.path(name)).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
    };
    let backends = [("a", 1000), ("b", 1007)].map(|(name, time)| {
        fs::create_dir(cluster.path(name)).unwrap();
        put(&format!("{name}/index.html"), b"old.js", 1000);
        put(&format!("{name}/a.zip"), b"0123456789", time);
        put(&format!("{name}/large.zip"), &vec![7; 9 << 20], time);
        cluster.start("backend", name, &app(&cluster, at, "site", name, ""), &[])
    });
    lb.wait_ready_backends("site", 2);
    let tag = |path: &str| ask(at, "site", &format!("HEAD {path}"), "").field("etag").map(str::to_owned);
    let statuses = |path: &str, fields: &str| [0; 4].map(|_| ask(at, "site", &format!("GET {path}"), fields).status());
    assert_eq!(tag("/large.zip"), None, "the response has waited for the hash");
    eventually("both have hashed the large file", || [0; 2].map(|_| tag("/large.zip")).iter().all(Option::is_some));
    for path in ["/a.zip", "/large.zip"] {
        let tag = tag(path).unwrap();
        assert_eq!(statuses(path, &format!("If-None-Match: \"other\", W/{tag}\r\n")), [304; 4]);
        assert_eq!(statuses(path, &format!("If-Range: {tag}\r\nRange: bytes=1-2\r\n")), [206; 4]);
        assert_eq!(statuses(path, "If-Match: \"other\"\r\n"), [412; 4]);
    }
    let bytes_read = || -> u64 {
        let text = fs::read_to_string(format!("/proc/{}/io", backends[0].child.id())).unwrap();
        text.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    let before = bytes_read();
    assert!([0; 8].map(|_| tag("/large.zip")).iter().all(Option::is_some) && bytes_read() - before < 9 << 20);

    // A new release whose file has the same size and modification time must still invalidate the browser's cache.
    let old = ask(at, "site", "GET /", "");
    let [tag, time] = ["etag", "last-modified"].map(|name| old.field(name).unwrap());
    ["a/index.html", "b/index.html"].iter().for_each(|name| put(name, b"new.js", 1000));
    assert_eq!(statuses("/", &format!("If-None-Match: {tag}\r\nIf-Modified-Since: {time}\r\n")), [200; 4]);
    ["a/index.html", "b/index.html"].iter().for_each(|name| put(name, b"nix.js", 1));
    assert_eq!(ask(at, "site", "GET /", "").field("last-modified"), None);
}

#[test]
fn protected_directories_and_backups_of_scripts_are_not_served() {
    let cluster = Cluster::new();
    let root = cluster.path("site");
    write(
        &root,
        &["data/db.sqlite", "data/old/index.html", "mixed/a.css", "lib/a.php.bak", "lib/a.php~", "a.php.html"],
    );
    fs::write(root.join("data/.htaccess"), "Require all denied").unwrap();
    fs::write(root.join("mixed/.htaccess"), "Deny from 192.0.2.1").unwrap();
    write(&root, &["office/plan.pdf", "lib/old/dump.sql"]);
    fs::write(root.join("lib/.htaccess"), "<FilesMatch \"\\.sql$\">\nRequire all denied\n</FilesMatch>").unwrap();
    fs::write(root.join("office/.htaccess"), "Deny from all\nAllow from 192.0.2.1").unwrap();
    symlink("data/old", root.join("link")).unwrap();
    write(&root, &["shop/logs/a.txt", "shop/draft.html", "shop/old/index.html"]);
    let rules = "RewriteRule ^logs/ - [F]\nRewriteRule ^draft.html - [G]\nRedirect 404 /shop/old";
    fs::write(root.join("shop/.htaccess"), rules).unwrap();

    let at = cluster.listen();
    let lb = cluster.balancer("lb", "");
    let web = cluster.start("backend", "web", &app(&cluster, at, "site", "site", ""), &[]);
    lb.wait_ready_backends("site", 1);

    for path in
        ["/data/db.sqlite", "/data/old", "/data/old/", "/link/", "/office/plan.pdf", "/lib/a.php.bak", "/lib/a.php~"]
    {
        assert_eq!(get(at, "site", path), "404", "{path}");
    }
    for path in ["/lib/old/dump.sql", "/shop/logs/a.txt", "/shop/draft", "/shop/old", "/shop/old/"] {
        assert_eq!(get(at, "site", path), "404", "{path}");
    }
    for name in ["mixed/a.css", "a.php.html"] {
        assert_eq!(get(at, "site", &format!("/{name}")), name);
    }

    eventually("the log has the warning", || web.log().contains("mixed/.htaccess has a restriction"));
    assert_eq!(web.log().matches("data/.htaccess denies all clients").count(), 1, "{}", web.log());
}

#[test]
fn rules_see_the_extension_of_the_file_and_no_php_is_served() {
    let cluster = Cluster::new();
    let (at, lb) = (cluster.listen(), cluster.balancer("lb", ""));
    write(
        &cluster.path("site"),
        &["index.html", "about.html", "a.css", "secret/a.html", "tools/a.php", "tools/a.phtml", "team/index.html"],
    );
    let rules =
        "headers = { Cache-Control = 'max-age=9' }\nrule = [{ path = '/secret', extensions = ['html'], respond = 410 },
        { path = '/team/', exact = true, clients = 'none' },
        { path = '/', extensions = ['html'], headers = { Cache-Control = 'max-age=1' } }";
    let config = |more: &str| app(&cluster, at, "site", "site", &format!("{rules}{more}]"));
    let web = cluster.start("backend", "web", &config(""), &[]);
    lb.wait_ready_backends("site", 1);
    for (path, expected) in
        [("/", "max-age=1"), ("/about", "max-age=1"), ("/about.html", "max-age=1"), ("/a.css", "max-age=9")]
    {
        let response = ask(at, "site", &format!("GET {path}"), "");
        assert_eq!(
            (response.field("cache-control"), response.field("x-scrimp-html-file")),
            (Some(expected), None),
            "{path}"
        );
    }
    assert_eq!(
        ["/secret/a.html", "/secret/a", "/tools/a.php", "/tools/a.phtml", "/team/index.html"]
            .map(|path| get(at, "site", path)),
        ["410", "404", "404", "404", "404"]
    );

    // A script that arrives later, such as an upload, stops neither the site nor a reload that leaves it unchanged.
    write(&cluster.path("site"), &["doku.php"]);
    assert!(command(&web, "reload").0);
    assert_eq!(["/a.css", "/doku.php"].map(|path| get(at, "site", path)), ["a.css", "404"]);

    // A start, a check and an upgrade only warn, and the rules of the site can still change.
    drop(web);
    let mut web = cluster.start("backend", "web", &config(""), &[]);
    web.wait_ready();
    eventually("the site is served", || get(at, "site", "/a.css") == "a.css");
    assert_eq!(get(at, "site", "/doku.php"), "404");
    assert!(web.log().contains("`files` runs no PHP"), "{}", web.log());
    let (status, text) = node::run(&["check", "--bind", "127.0.0.1:0", "--config", web.config.to_str().unwrap()]);
    assert!(status.success() && text.contains("doku.php"), "{text}");
    fs::write(&web.config, config(", { path = '/old', respond = 410 }")).unwrap();
    assert!(command(&web, "reload").0);
    let _upgraded = node::Successor::of(&mut web);

    // A new directory with a script is refused, unless a rule responds for it.
    write(&cluster.path("wiki"), &["doku.php", "b.css"]);
    let wiki = |more: &str| app(&cluster, at, "site", "wiki", &format!("{rules}{more}]"));
    fs::write(&web.config, wiki("")).unwrap();
    let (is_done, text) = command(&web, "reload");
    assert!(!is_done && text.contains("respond = 404"), "{text}");
    fs::write(&web.config, wiki(", { path = '/', extensions = ['php'], respond = 404 }")).unwrap();
    assert!(command(&web, "reload").0);
    eventually("the new directory is served", || get(at, "site", "/b.css") == "b.css");
}

#[test]
fn missing_file_is_sought_at_ten_backends() {
    let cluster = Cluster::new();
    let (at, lb) = (cluster.listen(), cluster.balancer("lb", ""));
    let start = |number: usize| {
        let name = format!("web-{number}");
        write(&cluster.path(&name), &["index.html"]);
        cluster.start("backend", &name, &app(&cluster, at, "site", &name, ""), &[])
    };
    let _backends: Vec<Node> = (0..10).map(start).collect();
    lb.wait_ready_backends("site", 10);
    // One machine has the new release, and browsers request all of its scripts at once.
    let names: Vec<String> = (0..30).map(|number| format!("{number}.js")).collect();
    write(&cluster.path("web-7"), &names.iter().map(String::as_str).collect::<Vec<_>>());
    std::thread::scope(|scope| {
        for name in &names {
            scope.spawn(move || (0..5).for_each(|_| assert_eq!(get(at, "site", &format!("/{name}")), *name)));
        }
    });

    let retries = || lb.metric("scrimp_retries_total").unwrap();
    let before = retries();
    assert_eq!(get(at, "site", "/none.js"), "404");
    assert_eq!(retries() - before, 9.0);
}

#[test]
#[ignore = "needs nginx and HAProxy"]
fn nginx_and_haproxy_seek_a_missing_file_at_other_backends() {
    let other = support::site::app("other", "http", free_port(), free_port(), "");
    for mode in [Mode::Nginx, Mode::Haproxy] {
        let (site, at) = (Site::start(mode, "", &other), SocketAddr::from(([127, 0, 0, 1], free_port())));
        let start = |name: &str| {
            write(&site.cluster.path(name), &[&format!("{name}.js")]);
            site.cluster.start("backend", name, &app(&site.cluster, at, "site", name, ""), &[])
        };
        let _backends = ["a", "b"].map(start);
        // The backends take turns, so without a retry one of two equal requests fails.
        let is_served = |name: &&str| {
            node::http_get(at, "site.example", &format!("/{name}")).is_ok_and(|(status, _)| status == 200)
        };
        eventually("each request gets its file", || ["a.js"; 10].iter().chain(&["b.js"; 10]).all(is_served));
        wait_for_old_workers();
        assert_eq!(get(at, "site", "/none.js"), "404", "{mode:?}");
    }
}

#[test]
fn files_follow_the_directory_and_reloads_beside_a_program() {
    let cluster = Cluster::new();
    let (at, lb) = (cluster.listen(), cluster.balancer("lb", ""));
    write(&cluster.path("one"), &["one.txt"]);
    write(&cluster.path("two"), &["two.txt"]);
    let api = format!("[[app]]\nname = 'api'\nport = 'auto'\nlisten = {}\ndomains = ['api.example']\n", at.port());
    let config = |directory: &str, more: &str| app(&cluster, at, "site", directory, more) + &api;
    let script = format!("exec {} demo-app --listen 127.0.0.1:$PORT --name api", program());
    let web = cluster.start("backend", "web", &config("current", ""), &["--", "sh", "-c", &script]);
    lb.wait_ready_backends("api", 1);
    web.wait_problem(&["site", "cannot read the directory", "current"]);

    let link = |target: &str| {
        symlink(target, cluster.path("next")).unwrap();
        fs::rename(cluster.path("next"), cluster.path("current")).unwrap();
    };
    let served = || ["/one.txt", "/two.txt"].map(|path| get(at, "site", path));
    link("one");
    lb.wait_ready_backends("site", 1);
    assert_eq!(served(), ["one.txt", "404"]);
    link("two");
    assert_eq!(served(), ["404", "two.txt"]);

    let (is_done, text) = command(&web, "restart");
    assert!(is_done, "{text}");
    assert_eq!(served(), ["404", "two.txt"]);

    let reload = |directory: &str, more: &str| {
        fs::write(&web.config, config(directory, more)).unwrap();
        command(&web, "reload")
    };
    let port = free_port();
    let taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let (is_done, text) = reload("one", &format!("port = {port}"));
    assert!(!is_done && text.contains(&format!("cannot listen at 127.0.0.1:{port}")), "{text}");
    assert_eq!(served(), ["404", "two.txt"]);
    drop(taken);
    assert!(reload("one", "").0);
    assert_eq!(served(), ["one.txt", "404"]);

    let port = free_port();
    assert!(reload("two", &format!("port = {port}")).0);
    eventually("the new port is in use", || served() == ["404", "two.txt"]);
    fs::write(&web.config, &api).unwrap();
    assert!(command(&web, "reload").0);
    eventually("the port is closed", || TcpStream::connect(("127.0.0.1", port)).is_err());
}

/// Returns the CPU time of the children of the process whose id is in `pid_file`.
pub(super) fn cpu_time_of_workers(pid_file: &Path) -> Duration {
    let pid = fs::read_to_string(pid_file).unwrap().trim().to_owned();
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    let used = |child: &str| {
        let figures = fs::read_to_string(format!("/proc/{child}/schedstat")).unwrap();
        Duration::from_nanos(figures.split(' ').next().unwrap().parse().unwrap())
    };
    children.split_whitespace().map(used).sum()
}

#[test]
#[ignore = "benchmark: compares the CPU time with nginx"]
fn files_cost_a_few_times_the_processor_time_of_nginx() {
    let cluster = Cluster::new();
    let (root, at, ports) = (cluster.path("site"), cluster.listen(), [free_port(), free_port()]);
    fs::create_dir(&root).unwrap();
    let web = cluster.start("backend", "web", &app(&cluster, at, "site", "site", &format!("port = {}", ports[0])), &[]);
    let mut nginx = Nginx::prepare();
    let target = nginx.config(TemplateSource::Nginx).target;
    // Turn on `sendfile` and `tcp_nopush`, as Debian's default configuration does.
    let server = format!("server {{ listen 127.0.0.1:{}; root {root:?}; sendfile on; tcp_nopush on; }}", ports[1]);
    fs::write(&target, server).unwrap();
    nginx.launch();
    let pid_file = target.ancestors().nth(2).unwrap().join("nginx.pid");
    for port in ports {
        eventually("the port is open", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    }
    // The limits are 1.5 times the ratios of a static build. nginx uses sendfile, while scrimp's file server copies.
    for (kib, requests, limit) in [(1, 10_000, 3.0), (100, 2000, 6.0), (10_000, 50, 18.0)] {
        fs::write(root.join("file.bin"), vec![b'x'; kib * 1024]).unwrap();
        let requests = short_or_full(requests, 5 * requests).to_string();
        let cost = |port: u16, used: &dyn Fn() -> Duration| {
            let (before, url) = (used(), format!("http://127.0.0.1:{port}/file.bin"));
            let output = require::command("h2load").args(["--h1", "-c", "16", "-n", &requests, &url]).output().unwrap();
            let text = String::from_utf8(output.stdout).unwrap();
            assert!(text.contains(&format!("status codes: {requests} 2xx")), "{text}");
            (used() - before).as_secs_f64()
        };
        let round = |_| cost(ports[0], &|| web.cpu_time()) / cost(ports[1], &|| cpu_time_of_workers(&pid_file));
        let mut ratios = [0; 3].map(round);
        ratios.sort_by(f64::total_cmp);
        promise::at_most(&format!("CPU time for a file of {kib} KiB"), ratios[1], limit, "× nginx");
    }
}

#[test]
fn cache_keeps_the_responses_for_each_accept_apart() {
    let cluster = Cluster::new();
    let (at, lb) = (cluster.listen(), cluster.balancer("lb", ""));
    write(&cluster.path("site"), &["index.html", "a.js"]);
    let config = app(&cluster, at, "spa", "site", "fallback = '/index.html'\ncache = '1h'");
    let _backend = cluster.start("backend", "web", &config, &[]);
    lb.wait_ready_backends("spa", 1);

    let (page, script) = ("Accept: text/html\r\n", "Accept: */*\r\n");
    assert_eq!(ask(at, "spa", "GET /new.js", page).text(), "index.html");
    let missing = ask(at, "spa", "GET /new.js", script);
    assert_eq!((missing.status(), missing.field("vary")), (404, Some("Accept")));

    for line in ["GET /a.js", "GET /users/7", "GET /index.html"] {
        assert_eq!(ask(at, "spa", line, page).field("vary"), None, "{line}");
    }
}

#[test]
fn browser_gets_the_page_for_404() {
    let cluster = Cluster::new();
    let (at, lb) = (cluster.listen(), cluster.balancer("lb", ""));
    write(&cluster.path("site"), &["index.html", "404.html"]);
    let _backend = cluster.start("backend", "web", &app(&cluster, at, "site", "site", ""), &[]);
    lb.wait_ready_backends("site", 1);
    let browser = "Accept: text/html\r\nRange: bytes=0-1\r\n";
    for (line, fields, body) in [("GET /gone", browser, "404.html"), ("HEAD /gone", browser, ""), ("GET /a.js", "", "")]
    {
        let response = ask(at, "site", line, fields);
        assert_eq!((response.status(), response.text()), (404, body), "{line}");
    }
}
