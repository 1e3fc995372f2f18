//! Edited, closed and unreadable releases, on a machine where each site and the backend have their own users.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use support::node::{Cluster, Node, http_get};
use support::{Running, eventually, program, require};

/// Gives the sandbox its own `/etc`, `/srv` and users. `$0` is the program under test, and `$1` the cluster key.
const SET_UP: &str = r#"cp -a /etc /run/etc
mount --bind /run/etc /etc
mount -t tmpfs -o mode=755 tmpfs /srv
printf '%s::/:/bin/sh\n' root:x:0:0 scrimp-backend:x:2000:2000 shop:x:2001:2001 blog:x:2002:2002 > /etc/passwd
printf '%s:\n' root:x:0 scrimp:x:2000 shop:x:2001 blog:x:2002 > /etc/group
rm -rf /etc/scrimp
mkdir -p /etc/scrimp/sites.d /run/bin
install -d -o scrimp-backend /run/scrimp-backend
install -m 640 -g scrimp "$1" /etc/scrimp/cluster.key
touch /run/bin/scrimp
mount --bind "$0" /run/bin/scrimp"#;

/// Runs the backend with the user and the capabilities of its service.
const BACKEND: &str = "exec setpriv --reuid 2000 --regid 2000 --clear-groups \
    --inh-caps +setuid,+setgid --ambient-caps +setuid,+setgid scrimp backend";

/// A balancer, and a backend that takes its sites from `/etc/scrimp`.
struct Machine {
    _backend: Running,
    lb: Node,
    listen: SocketAddr,
    _cluster: Cluster,
}

impl Machine {
    fn start() -> Self {
        require::root();
        let cluster = Cluster::new();
        let lb = cluster.balancer("lb", "[lb.acme]\nmode = 'off'");
        lb.wait_ready();
        assert!(Command::new("sh").args(["-ec", SET_UP, &program()]).arg(&cluster.key).status().unwrap().success());

        // A backend starts only if it has something to offer.
        let idle = "[[app]]\nname = 'idle'\nport = 1\ninternal = true\n";
        let config =
            format!("[cluster]\nseeds = ['{}']\n[node]\nname = 'a'\nbind = '127.0.0.1:0'\n", lb.gossip_address());
        fs::write("/etc/scrimp/config.toml", config + idle).unwrap();

        let backend = Running(shell(BACKEND).env("STATE_DIRECTORY", "/run/scrimp-backend").spawn().unwrap());
        lb.wait_alive(&["a", "lb"]);
        eventually("the backend responds", || shell("scrimp reload").output().unwrap().status.success());
        Self { _backend: backend, lb, listen: cluster.listen(), _cluster: cluster }
    }

    /// Returns the table of an application at the domain `NAME.test`.
    fn app(&self, name: &str, more: &str) -> String {
        let listen = self.listen.port();
        format!("[[app]]\nname = '{name}'\nport = 'auto'\nlisten = {listen}\ndomains = ['{name}.test']\n{more}\n")
    }

    /// Returns the body of a page of the domain `NAME.test`, which must have status 200.
    #[track_caller]
    fn page(&self, name: &str, path: &str) -> String {
        let (status, body) = http_get(self.listen, &format!("{name}.test"), path).unwrap();
        assert_eq!(status, 200, "{name} {path}: {body}");
        body
    }
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-ec", &format!("umask 022; {script}")]).current_dir("/");
    command.env_clear().env("PATH", "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin").env("SCRIMP_NOTICES", "off");
    command
}

/// Runs a script as root, checks its exit status, and returns its output.
#[track_caller]
fn expect(script: &str, status: i32) -> String {
    let output = shell(script).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    assert_eq!(output.status.code(), Some(status), "{script}: {text}");
    text
}

/// Creates a release with this site file, and a page in `public`. Its file `word` has the text `first`.
fn create_release(directory: &str, site: &str) {
    expect(
        &format!("mkdir -p {directory}/public; cd {directory}; echo first > word; echo page > public/index.html"),
        0,
    );
    fs::write(format!("{directory}/scrimp.toml"), site).unwrap();
}

/// Returns the table of a program that responds with the text that the file `word` had at its start.
fn web_program(name: &str, user: &str, more: &str) -> String {
    let command = "exec scrimp demo-app --listen 127.0.0.1:$PORT --name $(cat word)";
    format!("[[program]]\nname = '{name}'\nuser = '{user}'\ncommand = ['sh', '-c', '{command}']\n{more}\n")
}

#[test]
#[ignore = "needs root for the users of the sites"]
fn deploy_reads_variables_as_a_dotenv_file() {
    const DEPLOY: &str = "scrimp deploy shop /srv/v1 --set-environment /srv/shop.env";
    let machine = Machine::start();
    create_release("/srv/v1", &(web_program("shop", "shop", "") + &machine.app("shop", "")));
    let deploy = |variables: &str, status| {
        fs::write("/srv/shop.env", variables).unwrap();
        expect(&format!("{DEPLOY} -- sh -c 'echo \"<$NAME|$DEBUG|$KEY|$HASH>\"'"), status)
    };

    let text = "\u{feff}APP=Shop\r\nNAME=\"${APP}\"\r\nDEBUG=false # true\r\nKEY=\"a\r\nb\" # c\r\nHASH='$2y$a #'";
    let said = deploy(text, 0);
    assert!(said.contains("<Shop|false|a\nb|$2y$a #>") && said.contains("line 3: DEBUG has a comment"), "{said}");
    assert!(deploy(&format!("{text}\n# The values are the same."), 0).contains("shop: unchanged"));

    let said = deploy("APP=Shop\nHASH=pa$secret", 78);
    assert!(said.contains("/srv/shop.env, line 2: a $ may be text") && !said.contains("secret"), "{said}");

    // The variables that an earlier version has stored keep their values.
    fs::write("/etc/scrimp/sites.d/shop.env", "A=pa$secret # b\n").unwrap();
    create_release("/srv/v2", &(web_program("shop", "shop", "") + &machine.app("shop", "")));
    assert!(expect("scrimp deploy shop /srv/v2 -- printenv A", 0).contains("pa$secret # b\n"));
    let said = expect("scrimp check", 0);
    assert!(said.contains("shop.env:1: the # and the text after it") && !said.contains("secret"), "{said}");

    fs::write("/etc/scrimp/sites.d/shop.env", "A=secret # b\n").unwrap();
    let said = deploy("A=secret # b", 78);
    assert!(said.contains("line 1: A would change") && !said.contains("secret"), "{said}");
    assert!(deploy(r#"A="se\tcret" # changed"#, 0).contains("line 1: A has a comment, a reference or an escape"));

    let said = deploy("APP=Shop\nHASH=se${c+r}et", 78);
    assert!(said.contains("line 2: a ${...} may be text") && !said.contains("c+r"), "{said}");
}

#[test]
#[ignore = "needs root for the users of the sites"]
fn lone_carriage_return_in_stored_variables_is_refused_but_changes_no_value() {
    const CAUSE: &str = "shop.env:1: the line ends with only a carriage return";
    let machine = Machine::start();
    create_release("/srv/v1", &(web_program("shop", "shop", "") + &machine.app("shop", "")));
    expect("scrimp deploy shop /srv/v1", 0);

    for stored in ["A=1\rB=2\r", "A=1\rB=2\n"] {
        fs::write("/etc/scrimp/sites.d/shop.env", stored).unwrap();
        for command in ["scrimp deploy shop /srv/v1 -- true", "scrimp check"] {
            let said = expect(command, 78);
            assert!(said.contains(CAUSE), "{command}: {said}");
        }

        let said = expect("scrimp run shop -- printenv A", 0);
        assert!(said.contains("1\rB=2\n") && said.contains(CAUSE), "{said}");
        expect("scrimp restart shop", 0);
    }

    fs::write("/etc/scrimp/sites.d/shop.env", "A='1\r2'\n").unwrap();
    let said = expect("scrimp deploy shop /srv/v1 --set-environment - < /etc/scrimp/sites.d/shop.env", 0);
    assert!(said.contains("the carriage return in A is now a line feed"), "{said}");

    // A deploy reads the same text as two lines, and so repairs the site.
    fs::write("/etc/scrimp/sites.d/shop.env", "A=1\rB=2\n").unwrap();
    expect(r"printf 'A=1\rB=2\n' | scrimp deploy shop /srv/v1 --set-environment -", 0);
    assert!(expect("scrimp run shop -- sh -c 'echo \"<$A|$B>\"'", 0).contains("<1|2>"));
    expect("scrimp check", 0);
}

#[test]
#[ignore = "needs root for the users of the sites"]
fn deploy_reports_faulty_files_from_windows() {
    let machine = Machine::start();
    create_release("/srv/v1", "\u{feff}");
    assert!(expect("scrimp deploy shop /srv/v1", 78).contains("is empty"));

    let program = "[[program]]\nname = 'shop'\nuser = 'shop'\ncommand = ['./start']\n";
    create_release("/srv/v2", &(program.to_owned() + &machine.app("shop", "")));
    expect(r"printf '#!/bin/sh\r\nexit\r\n' > /srv/v2/start; chmod +x /srv/v2/start", 0);
    assert!(expect("scrimp deploy shop /srv/v2", 78).contains("Windows line ending (CRLF)"));
}

#[test]
#[ignore = "needs root for the users of the sites"]
fn edited_release_restarts_its_programs() {
    const DEPLOY: &str = "scrimp deploy shop /srv/shop/v1 -- echo migrated";
    let machine = Machine::start();
    let programs = web_program("shop", "shop", "") + &web_program("api", "shop", "environment-file = '/etc/api.env'");
    create_release("/srv/shop/v1", &(programs + &machine.app("shop", "") + &machine.app("api", "")));
    let deploy_after = |edit: &str, status| expect(&format!("cd /srv/shop/v1; {edit}; {DEPLOY}"), status);
    let assert_serves = |word: &str| {
        let pages = ["shop", "api"].map(|name| machine.page(name, "/"));
        assert!(pages.iter().all(|page| page.contains(word)), "{word}: {pages:?}");
    };

    deploy_after("touch /etc/api.env; mkdir /srv/uploads; ln -s /srv/uploads uploads", 0);
    let no_code = "mkdir .git __pycache__; touch . .git/index __pycache__/a.pyc public/error.log uploads/a.jpg";
    assert!(deploy_after(no_code, 0).ends_with("shop: unchanged\n"));

    // The edit keeps the file's size and its modification time.
    let output = deploy_after("cp -p word /run/word; echo again > word; touch -r /run/word word", 0);
    assert!(output.contains("cannot roll back") && output.contains("migrated"), "{output}");
    assert_serves("again");
    assert!(deploy_after("true", 0).ends_with("shop: unchanged\n"));

    let output = deploy_after("sed -i s/api.test/api.test\\',\\'b.test/ scrimp.toml", 0);
    assert!(output.contains("shop: deployed") && !output.contains("program shop:"), "{output}");

    // After a failure the old programs keep running, and the next deploy tries again.
    let output = deploy_after("rm word", 1);
    assert!(output.contains("The edited files are still in /srv/shop/v1"), "{output}");
    assert_serves("again");
    deploy_after("echo third > word", 0);
    assert_serves("third");

    // Version 0.10.0 has saved its sites without a fingerprint.
    let output = deploy_after("sed -i /Fingerprint/d /etc/scrimp/sites.d/shop.toml; scrimp reload", 0);
    assert!(output.ends_with("shop: unchanged\n") && !output.contains("migrated"), "{output}");
    deploy_after("echo fourth > word", 0);
    assert_serves("fourth");
}

fn can_read(user: &str, file: &str) -> bool {
    let script = format!("setpriv --reuid {user} --regid $(id -g {user}) --clear-groups cat {file}");
    shell(&script).output().unwrap().status.success()
}

#[test]
#[ignore = "needs root for the users of the sites"]
fn release_is_closed_to_the_users_of_other_sites() {
    let machine = Machine::start();
    let site = web_program("shop", "shop", "") + &machine.app("shop", "") + &machine.app("assets", "files = 'public'");
    for name in ["earlier", "unprepared", "v1"] {
        create_release(&format!("/srv/shop/releases/{name}"), &site);
    }
    let readers = |name: &str| ["shop", "blog"].map(|user| can_read(user, &format!("/srv/shop/releases/{name}/word")));

    expect("cd /srv/shop/releases; touch earlier/.complete; scrimp deploy shop v1", 0);
    assert_eq!(["v1", "earlier", "unprepared"].map(readers), [[true, false], [true, false], [true, true]]);
    assert!(machine.page("shop", "/").contains("first"));
    assert_eq!(machine.page("assets", "/"), "page\n");

    // An unchanged deploy closes the release again.
    expect("cd /srv/shop/releases; chmod 755 v1; scrimp deploy shop v1 | grep -x 'shop: unchanged'", 0);
    assert_eq!(readers("v1"), [true, false]);

    // A copy is closed to all users until it is deployed. The directory's group keeps its access.
    expect("cd /srv/shop/releases; cp -r v1 v2; chgrp blog v2; scrimp deploy shop v2", 0);
    assert_eq!(readers("v2"), [true, true]);
    assert_eq!(machine.page("assets", "/"), "page\n");

    // A directory stays open if it has other uses, or if `files` would not serve it otherwise.
    expect("mount -t tmpfs -o mode=755 tmpfs /mnt; ln -s v1 /srv/current", 0);
    for (directory, files) in [("/mnt/disk", "public"), ("/srv/v1", "/srv/current/public")] {
        create_release(directory, &machine.app("docs", &format!("files = '{files}'")));
        let output = expect(&format!("scrimp deploy docs {directory}"), 0);
        assert!(output.contains(&format!("warning: all users of this machine can read {directory}:")), "{output}");
        assert!(can_read("blog", &format!("{directory}/word")));
        assert_eq!(machine.page("docs", "/"), "page\n");
    }
}

#[test]
#[ignore = "needs root for the users of the sites"]
fn second_deploy_on_a_machine_waits_for_the_first() {
    let machine = Machine::start();
    create_release("/srv/shop/v1", &(web_program("shop", "shop", "") + &machine.app("shop", "")));
    create_release("/srv/blog/v1", &machine.app("blog", "files = 'public'"));
    let start = |script: &str| Running(shell(script).spawn().unwrap());
    let has_printed = |file: &str, text: &str| fs::read_to_string(file).is_ok_and(|output| output.contains(text));

    let migration = "echo migrating; until [ -e /run/go ]; do sleep 0.1; done";
    let mut first = start(&format!("exec scrimp deploy shop /srv/shop/v1 -- sh -c '{migration}' > /run/first"));
    eventually("the migration runs", || has_printed("/run/first", "migrating"));
    let mut second = start("exec scrimp deploy blog /srv/blog/v1 2> /run/second");
    eventually("the second deploy waits", || has_printed("/run/second", "waiting up to 30m for another deploy"));

    fs::write("/run/go", "").unwrap();
    assert!(first.0.wait().unwrap().success() && second.0.wait().unwrap().success());
    assert!(machine.page("shop", "/").contains("first"));
    assert_eq!(machine.page("blog", "/"), "page\n");
}

#[test]
#[ignore = "interop: needs root and PHP-FPM"]
fn deploy_warns_of_files_that_visitors_cannot_get() {
    require::file("/usr/share/doc/php-fpm", "php-fpm");
    let machine = Machine::start();
    let php = "[[program]]\nname = 'blog'\nuser = 'blog'\ncommand = ['scrimp', 'php', '--workers', '1', 'public']\n";
    create_release("/srv/blog/v1", &(php.to_owned() + &machine.app("blog", "")));
    create_release("/srv/docs/v1", &machine.app("docs", "files = 'public'"));
    let deploy = |site: &str| {
        let files =
            "umask 077; mkdir build; touch build/a.css .env ../secret; install -m 640 -g blog index.html own.css";
        let output = expect(&format!("cd /srv/{site}/v1/public; ({files}); scrimp deploy {site} .."), 0);
        output.lines().find(|line| line.contains("visitors get 404")).expect(&output).to_owned()
    };

    let warning = deploy("blog");
    assert!(warning.contains(" for /srv/blog/v1/public/build, because the user blog "), "{warning}");
    assert!(warning.ends_with("`chmod -R a+rX /srv/blog/v1/public/build`"), "{warning}");
    assert_eq!(machine.page("blog", "/own.css"), "page\n");

    let warning = deploy("docs");
    assert!(warning.contains(" for /srv/docs/v1/public/build, /srv/docs/v1/public/own.css, because "), "{warning}");
}

#[test]
#[ignore = "needs root for the users of the sites"]
fn dropped_domain_is_served_until_no_rollback_can_come() {
    let machine = Machine::start();
    let site = web_program("shop", "shop", "") + &machine.app("shop", "");
    create_release("/srv/v1", &site);
    create_release("/srv/v3", &site.replace("shop.test", "store.test"));
    expect("scrimp deploy shop /srv/v1", 0);

    // This release exits in its trial, long after the balancer has confirmed it.
    create_release("/srv/v2", &site.replace("shop.test", "store.test").replace("exec ", "exec timeout 6 "));

    // Returns the changing statuses of the old domain during a command, and once after it.
    let statuses_during = |command: &str, exit_status: i32| {
        let mut statuses = Vec::new();
        thread::scope(|scope| {
            let deploy = scope.spawn(|| expect(command, exit_status));
            let mut is_finished = false;
            while !is_finished {
                is_finished = deploy.is_finished();
                statuses.push(http_get(machine.listen, "shop.test", "/").unwrap().0);

                let problems = machine.lb.json("/v1/status")["problems"].to_string();
                assert!(!problems.contains("shop.test"), "{problems}");
                thread::sleep(Duration::from_millis(20));
            }
        });
        statuses.dedup();
        statuses
    };

    assert_eq!(statuses_during("scrimp deploy shop /srv/v2 --watch 30s", 1), [200]);
    assert_eq!(statuses_during("scrimp deploy shop /srv/v3", 0), [200, 404]);
    machine.page("store", "/");
}
