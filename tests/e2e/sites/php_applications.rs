//! Real PHP applications from Debian behind a balancer, each with only the flags that the log of `scrimp php` suggests.
//!
//! `tests/tools/php-applications` sets the applications up, and `tests/tools/php-applications.mjs` logs in to them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::TcpStream;
use std::process::{Command, Output};

use support::node::{Cluster, Node, http_get};
use support::{Running, eventually, free_port, program, repository, require};

struct Application {
    name: &'static str,
    directory: &'static str,
    /// The subdirectories whose `.htaccess` denies all clients.
    protected: &'static [&'static str],
}

const APPLICATIONS: [Application; 8] = [
    Application { name: "kanboard", directory: "/srv/kanboard", protected: &["data", "app"] },
    Application { name: "dokuwiki", directory: "/srv/dokuwiki", protected: &["bin", "conf", "data", "inc", "vendor"] },
    Application { name: "adminer", directory: "/usr/share/adminer/adminer", protected: &[] },
    Application {
        name: "cacti",
        directory: "/usr/share/cacti/site",
        protected: &["cache/boost", "cache/mibcache", "cache/realtime", "cache/spikekill", "mibs", "scripts"],
    },
    Application { name: "nagvis", directory: "/usr/share/nagvis/share", protected: &[] },
    Application { name: "phpmyadmin", directory: "/usr/share/phpmyadmin", protected: &[] },
    Application { name: "simplesamlphp", directory: "/usr/share/simplesamlphp/www", protected: &[] },
    Application { name: "tt-rss", directory: "/usr/share/tt-rss/www", protected: &[] },
];

#[test]
#[ignore = "long: needs root, PHP applications and Chromium"]
fn php_applications_work_in_chromium_with_the_suggested_flags() {
    let _database = set_up();

    for application in &APPLICATIONS {
        let (site, flags) = start_with_suggested_flags(application);

        let files = protected_files(application);
        for file in &files {
            assert_eq!(site.status(file), 404, "{}: {file}", application.name);
        }

        println!("{}: {} protected files, flags {flags:?}", application.name, files.len());
    }
}

/// Sets up all applications in this test's mount namespace, and returns the running MariaDB.
fn set_up() -> Running {
    require::root();
    require::file("/usr/share/doc/php-fpm", "php-fpm");
    let packages = ["php-applications", "kanboard"].map(require::tool);
    assert!(Command::new(repository("tests/tools/php-applications")).args(packages).status().unwrap().success());

    let mut server = Command::new(require::file("/usr/sbin/mariadbd", "mariadb-server"));
    server.args(["--no-defaults", "--user=root", "--datadir=/srv/mariadb", "--skip-networking"]);
    let server = Running(server.spawn().unwrap());
    eventually("MariaDB responds", || Command::new("mariadb-admin").arg("ping").output().unwrap().status.success());

    let statements = File::open("/srv/databases.sql").unwrap();
    assert!(Command::new("mariadb").stdin(statements).status().unwrap().success());
    server
}

/// Starts an application without flags, and logs in. Repeats that with the flags from the log until it suggests no new
/// one. The login must then succeed. Returns the running site and its flags.
fn start_with_suggested_flags(application: &Application) -> (Site, BTreeSet<String>) {
    let mut flags = BTreeSet::new();
    loop {
        let site = Site::start(application, &flags);
        let login = site.log_in();

        let log = site.log();
        let suggested: BTreeSet<String> = log.lines().filter_map(suggested_flag).collect();
        if suggested.is_subset(&flags) {
            let error = String::from_utf8_lossy(&login.stderr);
            assert!(login.status.success(), "{} with {flags:?}: {error}\n{log}", application.name);
            return (site, flags);
        }

        flags.extend(suggested);
    }
}

/// Returns the flag that a line of the log suggests, with its value.
fn suggested_flag(line: &str) -> Option<String> {
    let (_, flag) = line.strip_prefix("scrimp php: ")?.split_once(", add --")?;
    Some(format!("--{flag}"))
}

/// Returns the URL path of each file below the protected directories.
fn protected_files(application: &Application) -> Vec<String> {
    let mut paths = Vec::new();
    for directory in application.protected {
        let mut find = Command::new("find");
        find.current_dir(application.directory).args(["-L", directory, "-type", "f"]);
        let files = String::from_utf8(find.output().unwrap().stdout).unwrap();
        assert!(!files.is_empty(), "{} has no files in {directory}", application.name);

        paths.extend(files.lines().map(|file| format!("/{}", file.replace(' ', "%20"))));
    }
    paths
}

/// One application with a balancer and a backend of its own.
struct Site {
    name: &'static str,
    _php: Running,
    _nodes: [Node; 2],
    cluster: Cluster,
}

impl Site {
    fn start(application: &Application, flags: &BTreeSet<String>) -> Self {
        let name = application.name;
        let cluster = Cluster::new();
        let port = free_port();

        // `scrimp php` refuses to run as root. This user owns root's files, so no permission hides a file from it.
        let mut php = require::command("unshare");
        php.args(["--map-user=1000", "--map-group=1000", &program(), "php", application.directory]);
        php.args(flags.iter().flat_map(|flag| flag.split(' ')));
        php.env("PORT", port.to_string()).stderr(File::create(cluster.path("php.log")).unwrap());
        let php = Running(php.spawn().unwrap());
        eventually("scrimp php listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());

        let balancer = cluster.balancer("lb", "[lb.acme]\nmode = 'off'");
        let backend = cluster.backend("web", &[&format!("{name}:{port},domain={name}.example.com")]);
        balancer.wait_ready_backends(name, 1);
        Self { name, _php: php, _nodes: [balancer, backend], cluster }
    }

    /// Logs in with Chromium. The script fails at the first request that does.
    fn log_in(&self) -> Output {
        let mut browser = require::command("node");
        browser.arg(repository("tests/tools/php-applications.mjs")).args([self.name, &self.cluster.ip.to_string()]);
        browser.env("CHROMIUM", require::program("chromium")).env("TOOLS", require::tool("browser"));
        browser.output().unwrap()
    }

    /// Requests `path` from the balancer, and returns the status.
    fn status(&self, path: &str) -> u16 {
        let response = http_get((self.cluster.ip, 80).into(), &format!("{}.example.com", self.name), path);
        response.unwrap_or_else(|error| panic!("{}: {path}: {error}", self.name)).0
    }

    fn log(&self) -> String {
        fs::read_to_string(self.cluster.path("php.log")).unwrap()
    }
}
