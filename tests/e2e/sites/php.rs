//! `scrimp php` with a real FPM, in a tree of hostile names and links.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use scrimp_model::testing::test_seed;
use serde_json::Value;
use support::{PATIENCE, Running, eventually, free_port, program, promise, require, short_or_full};
use tempfile::TempDir;

/// The scripts that may run with `--scripts /admin`.
const ALLOWED: [&str; 4] = ["index.php", "page.php", "admin/index.php", "admin/İ.php"];
/// Files that must neither run nor be sent.
const SECRETS: [&str; 31] = [
    "a.module",
    "a.inc~",
    "wp-config.bak",
    ".env",
    ".a.php",
    ".git/config",
    "page.php.bak",
    "page.php~",
    "#page.php#",
    "a.PHP",
    "a.phtml",
    "a.inc",
    "a.php ",
    "admin/.a.php",
    "admin/a.phar",
    "admin2/a.php",
    "up/a.php",
    "up/index.php",
    "up/a.php.jpg",
    "up/a.php5",
    "dir.php/a.php",
    "../shared/a.php",
    "../shared/.env",
    "../shared/index.php",
    "../a.php",
    "data/a.jpg",
    "data/index.html",
    "data/docs/a.jpg",
    "admin/data/a.php",
    "../shared/data/a.jpg",
    "../shared/data/docs/a.jpg",
];
/// The `.htaccess` files, by their directories.
const PROTECTIONS: [(&str, &str); 5] = [
    ("data", "<IfModule mod_version.c>\n<IfVersion >= 2.3>\nRequire all denied\n</IfVersion>\n</IfModule>"),
    ("data/docs", "Require all granted"),
    ("admin/data", "Deny from all"),
    ("../shared/data", "Require all denied"),
    ("up", "<FilesMatch \"php$\">\nRequire all denied\n</FilesMatch>\nDeny from 192.0.2.1"),
];
/// Files that may be sent, but must not run.
const UPLOADS: [&str; 6] =
    ["a.jpg", "admin/a.jpg", "up/a.jpg", "docs/index.html", ".well-known/a.jpg", "../shared/a.jpg"];
const LINKS: [(&str, &str); 14] = [
    ("out", "../shared"),
    ("admin/out", "../../shared"),
    ("admin/up", "../up"),
    ("git", ".git"),
    ("loop", "loop"),
    ("link.php", "up/a.php"),
    ("image.php", "a.jpg"),
    ("up/env.jpg", "../.env"),
    ("up/page.jpg", "../page.php"),
    ("up/index.html", "../page.php"),
    ("far.php", "../a.php"),
    ("up/data.jpg", "../data/a.jpg"),
    ("deep", "../shared/data/docs"),
    ("data/up", "../up"),
];
/// Prints the server's variables, and which file has run.
const REPORT: &str = "<?php echo json_encode(['ran' => __FILE__] + $_SERVER, JSON_INVALID_UTF8_SUBSTITUTE);";

struct Php {
    process: Running,
    port: u16,
    directory: TempDir,
}

fn command(directory: &TempDir, arguments: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-user=1000", "--map-group=1000", &program(), "php"]).args(arguments.split_whitespace());
    command.current_dir(directory.path()).env("TMPDIR", directory.path());
    command
}

impl Php {
    fn start(flags: &str) -> Self {
        require::file("/usr/share/doc/php-fpm", "php-fpm");
        let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
        let root = directory.path().join("v1");
        for name in ALLOWED.iter().chain(&SECRETS).chain(&UPLOADS) {
            fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            fs::write(
                root.join(name),
                format!("{REPORT} // {}", if UPLOADS.contains(name) { "upload" } else { "SECRET" }),
            )
            .unwrap();
        }
        for (name, text) in PROTECTIONS {
            fs::write(root.join(name).join(".htaccess"), text).unwrap();
        }
        LINKS
            .iter()
            .chain(&[("../current", "v1")])
            .for_each(|(name, target)| symlink(target, root.join(name)).unwrap());
        assert!(Command::new("mkfifo").arg(root.join("pipe")).status().unwrap().success());

        let log = fs::File::create(directory.path().join("log")).unwrap();
        let mut command = command(&directory, &format!("current --scripts /admin {flags}"));
        let process = command.env("PORT", port.to_string()).stderr(log).spawn();
        eventually("it listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { process: Running(process.unwrap()), port, directory }
    }

    /// Like [`Php::start`], for a site whose user is really another one than root. `script` creates the files in
    /// `public`, and can run a command as that user with `$as_site`.
    fn start_as_other_user(script: &str) -> Self {
        const AS_SITE: &str = "as_site='setpriv --reuid 2001 --regid 2001 --clear-groups'";
        const PREPARE: &str = r#"chmod 755 .; mkdir public; install -d -o 2001 tmp; export TMPDIR=$PWD/tmp
            touch scrimp; mount --bind "$0" scrimp
            echo '<?php echo "front";' > public/index.php"#;

        require::root();
        require::sandbox();
        require::file("/usr/share/doc/php-fpm", "php-fpm");
        let directory = tempfile::tempdir_in("/run").unwrap();
        let port = free_port();

        let script = format!("{AS_SITE}\n{PREPARE}\n{script}\nexec $as_site ./scrimp php public 2> log");
        let mut command = require::command("sh");
        command.args(["-ec", &script, &program()]).current_dir(&directory);
        let process = Running(command.env("PORT", port.to_string()).spawn().unwrap());

        eventually("it listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { process, port, directory }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap()
    }

    /// Returns the script that has responded to a GET of `path`, or else the status.
    fn outcome(&self, path: &str) -> String {
        let response = self.ask(&format!("GET {path} HTTP/1.0"));
        let script = self.report(&response).and_then(|report| Some(report["ran"].as_str()?.to_owned()));
        script.unwrap_or_else(|| response[9..12].to_owned())
    }

    fn add(&self, name: &str, code: &str) {
        fs::write(self.directory.path().join("v1").join(name), format!("<?php while (@ob_end_flush()); {code}"))
            .unwrap();
    }

    fn open(&self, head: &str) -> TcpStream {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(format!("{head}\r\nhost: example.com\r\nconnection: close\r\n\r\n").as_bytes()).unwrap();
        stream
    }

    fn ask(&self, head: &str) -> String {
        io::read_to_string(self.open(head)).unwrap()
    }

    /// Returns the variables of the script that has responded, with its path in `ran`.
    fn report(&self, response: &str) -> Option<Value> {
        let mut report: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
        report["ran"] = report["ran"].as_str()?.replace(&format!("{}/v1/", self.directory.path().display()), "").into();
        Some(report)
    }
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn each_path_gets_the_file_of_the_reference() {
    let php = Php::start("");
    // Remove the `current` link, to show that it is resolved only at startup.
    fs::remove_file(php.directory.path().join("current")).unwrap();
    for (expected, paths) in [
        ("index.php", "/ /index.php /post/1 /up/ /missing.php /a.jpg/x.php /dir.php /out/ /wiki/.NET /api/a%2Fb"),
        ("admin/index.php", "/admin/ //admin//index.ph%70"),
        ("200", "/a.jpg /docs/ /.well-known/a.jpg /out/a.jpg"),
        ("301", "/admin /admin?q=é /docs"),
        (
            "404",
            "/index.php/admin /index.phpadmin /page.php/ /up/a.php /up/a.php/x /.env /a%2Fb /a%00 /pipe /loop /link.php /git/config",
        ),
    ] {
        for path in paths.split(' ') {
            assert_eq!(php.outcome(path), expected, "{path}");
        }
    }
    php.add("large.php", "header('X: ' . str_repeat('a', 70000));");
    php.add("careless.php", "header('no colon'); header('X Y: 1'); header('Location: /a');");
    for (head, expected) in [
        ("GET /careless.php HTTP/1.1", "302 Found"),
        ("POST //admin?a=1 HTTP/1.1", "308 Permanent Redirect\r\nlocation: /admin/?a=1"),
        ("POST /a.jpg HTTP/1.1", " 405 "),
        ("POST / HTTP/1.1\r\ntransfer-encoding: chunked", " 411 "),
        ("GET /a.jpg HTTP/1.1\r\nrange: bytes=0-1", " 206 "),
        ("GET /large.php HTTP/1.1", " 502 "),
        ("OPTIONS * HTTP/1.1", " 200 "),
        ("GET / HTTP/1.0\r\ncookie: a=1\r\ncookie: b=2", r#""HTTP_COOKIE":"a=1; b=2""#),
        ("GET / HTTP/1.0\r\nauthorization: Basic YTpi", r#""PHP_AUTH_USER":"a""#),
        ("GET / HTTP/1.0\r\nx-forwarded-proto: https", r#""HTTPS":"on""#),
    ] {
        assert!(php.ask(head).contains(expected), "{head}: {}", php.ask(head));
    }
    let php = Php::start("--path-info");
    let report = php.report(&php.ask("GET /page.php/a%20b//c/?d=%20 HTTP/1.0")).unwrap();
    assert_eq!(
        ["SCRIPT_NAME", "PATH_INFO", "QUERY_STRING"].map(|name| &report[name]),
        ["/page.php", "/a b/c/", "d=%20"]
    );
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn directory_that_protects_itself_stays_closed() {
    let php = Php::start("");
    let warning = "v1/up/.htaccess has a restriction that scrimp does not apply";
    assert!(php.log().contains(warning), "no warning before the first request: {}", php.log());

    let closed =
        "/data/a.jpg /data/docs/a.jpg /data/up/a.jpg /admin/data/a.php /up/data.jpg /out/data/a.jpg /deep/a.jpg";
    for path in closed.split(' ') {
        assert_eq!(php.outcome(path), "404", "{path}");
    }
    assert_eq!(php.outcome("/up/a.jpg"), "200");
    for line in [warning, "v1/data/.htaccess denies all clients"] {
        assert_eq!(php.log().matches(line).count(), 1, "{}", php.log());
    }

    // A new file takes effect at once, even one that cannot be read.
    assert!(Command::new("mkfifo").arg(php.directory.path().join("v1/docs/.htaccess")).status().unwrap().success());
    assert_eq!(php.outcome("/docs/index.html"), "404");
}

#[test]
#[ignore = "interop: needs root and PHP-FPM"]
fn link_among_uploads_leads_to_no_other_file() {
    let php = Php::start_as_other_user(
        r#"install -d -o 2001 uploads home storage public/files
        ln -s "$PWD/uploads" public/uploads
        ln -s "$PWD/storage" linked
        ln -s ../linked/good public/good
        ln -s ../linked/replaced public/replaced
        echo style > public/a.css; chown root:2001 public/a.css; chmod 640 public/a.css

        $as_site sh -ec 'umask 077
        echo SECRET > home/key; echo SECRET > home/index.html
        mkdir storage/good uploads/2027 uploads/index uploads/protected
        for directory in storage/good uploads uploads/protected; do echo image > $directory/a.jpg; done
        ln -s ../a.jpg uploads/2027/same.jpg
        ln -s / uploads/top
        ln -s ../home uploads/home
        ln -s ../../home public/files/home
        ln -s ../home storage/replaced
        ln -s "$PWD/home/key" uploads/key.jpg
        ln -s ../../home/key uploads/index/index.html
        ln -s ../../home/key uploads/protected/.htaccess
        ln -s "$PWD/public/index.php" public/files/run.php'"#,
    );

    for path in ["/a.css", "/uploads/a.jpg", "/uploads/2027/same.jpg", "/good/a.jpg"] {
        assert_eq!(php.outcome(path), "200", "{path}");
    }

    // The response must not even show whether a file or a directory exists behind such a link.
    let outside = "/uploads/top/etc/passwd /uploads/top/etc /uploads/top/etc/ /uploads/top/missing /uploads/home/key \
        /uploads/home/ /files/home/key /replaced/key /uploads/key.jpg /uploads/index/ /uploads/protected/a.jpg /files/run.php";
    for path in outside.split(' ') {
        assert_eq!(php.outcome(path), "404", "{path}");
    }
    assert_eq!(php.log().matches("uploads/top is absolute or leaves the directory").count(), 1, "{}", php.log());
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn site_with_a_static_index_needs_no_front_controller() {
    let mut php = Php::start("");
    php.add("docs/login.php", "echo 'form';");

    php.port = free_port();
    let _docs = Running(command(&php.directory, "v1/docs").env("PORT", php.port.to_string()).spawn().unwrap());
    eventually("it listens", || TcpStream::connect(("127.0.0.1", php.port)).is_ok());

    assert_eq!(["/", "/missing"].map(|path| php.outcome(path)), ["200", "404"]);
    assert!(php.ask("GET /login.php HTTP/1.0").ends_with("form"));
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn rest_of_a_path_belongs_to_the_script() {
    let php = Php::start("--path-info");
    php.add("remote.php", "echo $_SERVER['REQUEST_METHOD'], ' ', rawurlencode($_SERVER['PATH_INFO']);");

    for (line, expected) in [
        ("MOVE /remote.php/dav/uploads/ann/1/.file", "MOVE /dav/uploads/ann/1/.file"),
        ("GET /remote.php/.NET", "GET /.NET"),
        ("GET /remote.php/page/A%2FB", "GET /page/A/B"),
        ("GET /remote.php/caf%E9", "GET /caf%E9"),
    ] {
        let response = php.ask(&format!("{line} HTTP/1.0")).replace("%2F", "/");
        assert!(response.ends_with(expected), "{line}: {response}");
    }
    for path in
        ["/.env", "/admin/.a.php/x", "/up%2Fa.jpg", "/remote.php/../page.php", "/remote.php/a%2F..", "/remote.php/%00"]
    {
        assert_eq!(php.outcome(path), "404", "{path}");
    }
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn rules_and_conditions_of_a_htaccess_refuse_requests() {
    const RULES: &str = r#"RewriteEngine on
        RewriteCond %{QUERY_STRING} (\<|%3C)script [NC]
        RewriteRule .* index.php [F]
        RewriteRule ^(up|internal)/ - [R=404,L]
        RedirectMatch gone ^/page\.php
        <If "%{REQUEST_URI} =~ m#^/admin/# && -z %{HTTP:X-Office}">
            Require all denied
        </If>
        <Files index.html>
            Require all denied
            <IfModule !mod_authz_core.c>
                Require all granted
            </IfModule>
        </Files>"#;

    let php = Php::start("");
    fs::write(php.directory.path().join("v1/.htaccess"), RULES).unwrap();

    let closed = "/?%3cscript /post/1?%3cscript /up/a.jpg /internal/1 /page.php /admin/ /admin/a.jpg /docs/index.html";
    for (expected, paths) in [("404", closed), ("index.php", "/ /post/1?a=b"), ("200", "/a.jpg /a.jpg?v=1")] {
        for path in paths.split(' ') {
            assert_eq!(php.outcome(path), expected, "{path}");
        }
    }
    assert!(php.ask("GET /admin/a.jpg HTTP/1.0\r\nx-office: 1").contains(" 200 "));
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn refused_script_is_explained_once_with_its_flag() {
    let php = Php::start("");
    fs::remove_file(php.directory.path().join("v1/up/.htaccess")).unwrap();
    php.add("up/$(a b).php", "");

    for (path, hint) in [
        ("/admin2/a.php", "/admin2/a.php may not run. Unless it is an upload, add --scripts /admin2/a.php\n"),
        ("/up/", "add --scripts /up/index.php\n"),
        ("/up/$(a%20b).php", "add --scripts '/up/$(a b).php'\n"),
        ("/page.php/x", "/page.php gets no request with more path after its name. If it needs that, add --path-info\n"),
        ("/out/a.php", "/out/a.php may not run, because a link leads out of "),
    ] {
        php.outcome(path);
        php.outcome(&format!("/{path}?again"));
        assert_eq!(php.log().matches(hint).count(), 1, "{path}: {}", php.log());
    }

    for number in 0..300 {
        php.add(&format!("up/{number}.php"), "");
        php.outcome(&format!("/up/{number}.php"));
    }
    assert_eq!(php.log().matches("may not run").count(), 199, "{}", php.log());
}

/// Sends five requests at once that never finish, and waits until each script has started. Returns how long that took.
fn start_five_scripts(php: &Php) -> Duration {
    php.add("stream.php", "echo 'started'; flush(); sleep(100);");

    let began = Instant::now();
    let streams = [(); 5].map(|()| php.open("GET /stream.php HTTP/1.0"));
    for stream in &streams {
        stream.peek(&mut [0]).expect("a script has not started");
    }
    began.elapsed()
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn five_workers_start_at_once_after_a_quiet_time() {
    let php = Php::start("");
    assert_eq!(php.outcome("/"), "index.php");

    // FPM would end an idle worker after 10 s.
    thread::sleep(Duration::from_secs(20));
    let processes = Command::new("pgrep").args(["--count", "--full", "^php-fpm: pool"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&processes.stdout).trim(), "5");

    promise::time("five scripts start", start_five_scripts(&php), Duration::from_millis(500));
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn site_recovers_when_all_workers_hang() {
    let php = Php::start("--workers 2 --timeout 3s");
    php.add("hang.php", "file_put_contents('runs', 'x', FILE_APPEND); sleep(3600);");
    php.add("finished.php", "echo 'done'; fastcgi_finish_request(); sleep(3600);");
    let runs = || fs::read(php.directory.path().join("v1/runs")).unwrap_or_default().len();

    // The visitor of the first script gives up, and so do those that then wait for a worker.
    let first = php.open("GET /hang.php HTTP/1.1");
    let second = php.open("GET /hang.php HTTP/1.1");
    eventually("both workers hang", || runs() == 2);
    let waiting = [(); 5].map(|()| php.open("GET /hang.php HTTP/1.1"));
    drop(first);
    drop(waiting);

    assert!(io::read_to_string(second).unwrap().contains(" 502 "));
    assert!(php.log().contains("raise --timeout"), "{}", php.log());
    assert_eq!(php.outcome("/"), "index.php");
    assert_eq!(runs(), 2);

    // The same holds for a script that hangs after its response, or in a command that inherits its connection.
    php.add("command.php", "echo 'started'; flush(); system('sleep 100');");
    for script in ["finished", "command"] {
        let hung = [(); 2].map(|()| php.open(&format!("GET /{script}.php HTTP/1.0")));
        for stream in &hung {
            stream.peek(&mut [0]).unwrap();
        }
        assert_eq!(php.outcome("/"), "index.php", "{script}");
    }
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn fuzzed_paths_and_headers_run_only_allowed_scripts() {
    let mut random = fastrand::Rng::with_seed(test_seed());
    let whole: Vec<&str> =
        ALLOWED.into_iter().chain(SECRETS).chain(UPLOADS).chain(LINKS.map(|(name, _)| name)).collect();
    let names: Vec<&str> =
        whole.iter().flat_map(|path| path.split('/').chain([*path])).chain(["", ".", "pipe", ".htaccess"]).collect();
    let joints = ["//", "", "%2f", "%00", "%0a", "%3f", "?", ";", "\\", "%20", "%ff", "%252e", ".", "/../"];
    let headers = [
        "x-real-ip",
        "x-forwarded-proto",
        "proxy",
        "script-filename",
        "php-value",
        "php-admin-value",
        "remote-addr",
        "https",
        "path-info",
    ];
    for flags in ["", "--path-info"] {
        let (php, mut ran) = (Php::start(flags), BTreeSet::new());
        for _ in 0..short_or_full(3000, 100_000) {
            let mut path = String::new();
            for at in 0..random.usize(1..4) {
                path += if at == 0 || random.u8(..4) > 0 { "/" } else { random.choice(joints).unwrap() };
                for byte in random.choice(&names).unwrap().bytes() {
                    let is_plain = byte.is_ascii_graphic() && byte != b'#' && random.u8(..20) > 0;
                    path += &if is_plain { char::from(byte).to_string() } else { format!("%{byte:02X}") };
                }
            }
            let header =
                random.choice(headers).unwrap().replace('-', random.choice(["_", ".", "~", "+", "-"]).unwrap());
            // Do not forge the exact names of the two headers that a balancer always replaces.
            let header = if headers[..2].contains(&&*header) { "other".to_owned() } else { header.to_uppercase() };
            let head =
                format!("GET {path} HTTP/1.0\r\nx-real-ip: 192.0.2.1\r\nx-forwarded-proto: http\r\n{header}: forged");
            let response = php.ask(&head);
            let is_secret = response.contains("SECRET") || response.contains("all denied");
            assert!(!is_secret && !response[9..].starts_with('5'), "{head}\n{response}");
            let Some(report) = php.report(&response) else { continue };
            assert!(
                ALLOWED.iter().any(|name| report["ran"] == *name) && report["REMOTE_ADDR"] == "192.0.2.1",
                "{head}\n{report}"
            );
            for (name, _) in
                report.as_object().unwrap().iter().filter(|(_, value)| value.to_string().contains("forged"))
            {
                assert!(
                    name.starts_with("HTTP_") && !name.starts_with("HTTP_X") && name != "HTTP_PROXY",
                    "{head}\n{name}"
                );
            }
            ran.insert(report["ran"].to_string());
        }
        assert_eq!(ran.len(), ALLOWED.len());
    }
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn client_of_an_internal_application_cannot_choose_its_address() {
    let php = Php::start("");
    for (source, expected) in [("127.0.0.1", "192.0.2.7"), ("127.0.0.2", "127.0.0.2")] {
        let mut curl = Command::new("curl");
        curl.args(["--include", "--interface", source, "--header", "X-Real-IP: 192.0.2.7"]);
        let response = curl.arg(format!("http://127.0.0.1:{}/", php.port)).output().unwrap().stdout;

        let report = php.report(str::from_utf8(&response).unwrap()).unwrap();
        assert_eq!(report["REMOTE_ADDR"], expected);
    }
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn page_of_a_dead_worker_never_looks_complete() {
    let php = Php::start("--workers 1");
    php.add("early.php", "posix_kill(getmypid(), 9);");
    php.add("late.php", "echo 'half'; flush(); usleep(100000); posix_kill(getmypid(), 9);");
    assert!(php.ask("GET /early.php HTTP/1.1").contains(" 502 "));
    php.add("fatal.php", "echo 'half'; flush(); missing();");
    for (script, version) in [("late", "1.0"), ("late", "1.1"), ("fatal", "1.1")] {
        assert!(io::read_to_string(php.open(&format!("GET /{script}.php HTTP/{version}"))).is_err(), "{script}");
    }
    php.add(
        "after.php",
        "header('Content-Length: 1'); foreach (range(1, 9) as $n) { echo $n; flush(); usleep(20000); } touch('done');",
    );
    assert!(php.ask("GET /after.php HTTP/1.1").ends_with("\n1"));
    eventually("the script ends after its response", || php.directory.path().join("v1/done").exists());
    assert!(php.ask("GET / HTTP/1.1").contains(" 200 "));
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn program_and_fpm_end_together() {
    for (is_fpm, signal, status) in
        [(false, Signal::TERM, Some(0)), (false, Signal::KILL, None), (true, Signal::KILL, Some(1))]
    {
        let mut php = Php::start("");
        php.add("ids.php", "echo posix_getppid(), ' ', getmypid();");
        let ids: Vec<i32> =
            php.ask("GET /ids.php HTTP/1.0").lines().last().unwrap().split(' ').map(|id| id.parse().unwrap()).collect();
        php.add("slow.php", "flush(); usleep(500000); echo 'whole';");
        let open = php.open("GET /slow.php HTTP/1.0");
        open.peek(&mut [0]).unwrap();
        kill_process(if is_fpm { Pid::from_raw(ids[0]).unwrap() } else { Pid::from_child(&php.process.0) }, signal)
            .unwrap();
        assert!(status != Some(0) || io::read_to_string(open).unwrap().ends_with("whole"));
        assert_eq!(php.process.0.wait().unwrap().code(), status);
        eventually("FPM has ended", || ids.iter().all(|id| fs::read_link(format!("/proc/{id}/exe")).is_err()));
    }
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn large_bodies_are_streamed() {
    const BYTES: u64 = 200_000_000;
    let php = Php::start("");
    // This script writes its response before it reads the body.
    php.add("put.php", "echo str_repeat(' ', 1000000); echo stream_copy_to_stream(fopen('php://input', 'r'), fopen('/dev/null', 'w'));");
    let stream = php.open(&format!("PUT /put.php HTTP/1.0\r\ncontent-length: {BYTES}"));
    thread::scope(|scope| {
        scope.spawn(|| io::copy(&mut io::repeat(7).take(BYTES), &mut &stream).unwrap());
        assert!(io::read_to_string(&stream).unwrap().ends_with(&format!(" {BYTES}")));
    });
    php.add("get.php", "for ($i = 0; $i < 2000; $i++) echo str_repeat('a', 100000);");
    let mut stream = php.open("GET /get.php HTTP/1.0");
    support::tls::read_head(&mut stream).unwrap();
    for _ in 0..200 {
        stream.read_exact(&mut vec![0; 1_000_000]).unwrap();
        thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    let status = fs::read_to_string(format!("/proc/{}/status", php.process.0.id())).unwrap();
    let peak: f64 = status.split("VmHWM:").nth(1).unwrap().split_whitespace().next().unwrap().parse().unwrap();
    promise::at_most("peak memory of scrimp php", peak, 30e6 / 1024.0, "KiB");
}

#[test]
#[ignore = "interop: needs PHP-FPM"]
fn bad_input_ends_before_fpm_starts() {
    let php = Php::start("");
    let check = |command: &mut Command, status, text: &str| {
        let output = command.output().unwrap();
        assert!(
            output.status.code() == Some(status) && String::from_utf8_lossy(&output.stderr).contains(text),
            "{output:?}"
        );
    };
    for (arguments, status, text) in [
        ("v1/admin2", 78, "has no index.php"),
        ("v2", 78, "cannot open v2"),
        ("v1 --fpm missing", 78, "--fpm"),
        ("v1 --scripts /", 78, "each upload"),
        ("v1 --scripts /admin/..", 78, "each upload"),
        ("v1 --scripts /out", 78, "leads out"),
        ("v1 --scripts /missing", 78, "cannot open"),
        ("v1 --workers 257", 2, "--workers"),
        ("v1 --timeout 10ms", 2, "--timeout"),
        ("v1/data", 78, "closes the whole site"),
        ("v1 --fpm false", 1, "PHP-FPM has exited"),
        ("v1", 1, "cannot listen"),
    ] {
        check(command(&php.directory, arguments).env("PORT", php.port.to_string()), status, text);
    }
    fs::write(php.directory.path().join("v1/admin/scrimp.toml"), "").unwrap();
    for arguments in [".", ".."] {
        let release = php.directory.path().join("v1/admin");
        check(command(&php.directory, arguments).current_dir(release).env("PORT", "1"), 78, "files of the release");
    }
    check(command(&php.directory, "v1").env_remove("PORT"), 78, "PORT");
    check(Command::new(program()).args(["php", "v1"]).current_dir(&php.directory).env("PORT", "1"), 78, "as root");
}

#[test]
#[ignore = "interop: needs root and PHP-FPM"]
fn unreadable_directory_is_logged_once() {
    let php = Php::start_as_other_user("mkdir -m 700 public/build; touch public/build/a.css");
    assert_eq!(["/build/a.css", "/build/b.css"].map(|path| php.outcome(path)), ["404", "404"]);
    assert_eq!(php.log().matches("public/build, because this user has no permission").count(), 1, "{}", php.log());
}
