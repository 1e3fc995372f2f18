//! Runs `deploy/examples/deploy` with dash and with BusyBox, and verifies what it sends. `bin/ssh` records that.

use std::io;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use super::*;

const CRATE: &str = env!("CARGO_MANIFEST_DIR");
const SETTINGS: &str = "site = shop\nbalancer = root@balancer.invalid\nmachines = web-* db\n";

/// A home directory with a key, and a repository that has a site in `repo/the shop`.
struct Laptop {
    home: TempDir,
    shell: &'static [&'static str],
    key: Key,
    chain: Chain,
}

/// An `ssh-agent` that listens in a laptop's home.
struct Agent(Child);

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Returns a laptop with dash and the system's commands, and one with those of BusyBox.
fn laptops() -> impl Iterator<Item = Laptop> {
    [&["dash"][..], &["busybox", "sh"]].into_iter().map(Laptop::new)
}

impl Laptop {
    fn new(shell: &'static [&'static str]) -> Self {
        let key = Key::new();
        let laptop = Self { home: TempDir::new().unwrap(), shell, chain: cluster_of(&key.public()), key };
        for directory in ["bin", "tmp", ".ssh", "repo/the shop"] {
            fs::create_dir_all(laptop.path(directory)).unwrap();
        }
        if shell[0] == "busybox" {
            laptop.sh("busybox --install -s bin");
        }

        symlink(laptop.key.path(), laptop.path(".ssh/id_ed25519")).unwrap();
        laptop.write(".gitconfig", "[user]\nname = Ada\nemail = ada@example.com\n");
        laptop.write("repo/the shop/deploy.conf", SETTINGS);
        laptop.commit("git init -q .. && echo shared >../library && echo '# v1' >scrimp.toml");
        laptop.reply(true);
        laptop
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path(name), content).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn configure(&self, lines: &str) {
        self.write("repo/the shop/deploy.conf", format!("{SETTINGS}{lines}\n"));
    }

    fn reply(&self, is_released: bool) {
        self.write("reply", reply(&self.chain, is_released, false, &Keeps::default()).unwrap());
    }

    #[expect(clippy::disallowed_methods, reason = "the script needs the programs of this machine")]
    fn command(&self, program: &str) -> Command {
        let path =
            format!("{CRATE}/signed/tests/bin:{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap());
        let mut command = Command::new(program);
        command.env_clear().env("PATH", path).env("HOME", self.home.path()).env("TMPDIR", self.path("tmp"));
        command.env("SSH_AUTH_SOCK", self.path("agent")).current_dir(&self.home);
        command
    }

    fn sh(&self, script: &str) -> String {
        run(self.command("dash").args(["-ec", script]))
    }

    /// Runs `script` in the site's directory, and commits the result.
    fn commit(&self, script: &str) {
        self.sh(&format!("cd 'repo/the shop'\n{script}\ngit add -A ..\ngit commit -qm change"));
    }

    fn script(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(self.shell[0]);
        command.args(&self.shell[1..]).arg(Path::new(CRATE).join("../../deploy/examples/deploy"));
        command.arg("repo/the shop").args(arguments);
        command
    }

    /// Runs the script, and returns its exit status and its messages.
    fn finish(&self, script: &mut Command) -> (i32, String) {
        self.sh("rm -f ask request; touch exposed");
        let output = script.output().unwrap();

        assert_eq!(self.read("exposed"), "");
        assert_eq!(fs::read_dir(self.path("tmp")).unwrap().count(), 0, "temporary files are left");
        (output.status.code().unwrap(), String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Runs the script, which must succeed. Returns its verified request, and leaves the code in the file `code`.
    fn deploy(&self, arguments: &[&str]) -> Request {
        let (status, messages) = self.finish(&mut self.script(arguments));
        assert_eq!(status, 0, "{:?}: {messages}", self.shell);
        assert!(matches!(self.recorded("ask"), Request::Ask { .. }));
        self.recorded("request")
    }

    fn recorded(&self, call: &str) -> Request {
        let (input, code) = (fs::File::open(self.path(call)).unwrap(), fs::File::create(self.path("code")).unwrap());
        read_request(input, &self.chain, code).unwrap()
    }

    /// Deploys code, and leaves its archive in `code.tar.gz`.
    fn deploy_code(&self, arguments: &[&str]) -> (Verified<Code>, DeployVariables) {
        let Request::Deploy { code, variables, .. } = self.deploy(arguments) else { panic!("no code") };
        self.write("code.tar.gz", &fs::read(self.path("code")).unwrap()[code.content().archive_offset as usize..]);
        (*code, variables)
    }

    /// Returns the mode, the owner and the name of each entry in `code.tar.gz`.
    fn entries(&self) -> Vec<String> {
        let listing = run(Command::new("tar").arg("-tzvf").arg(self.path("code.tar.gz")));
        let lines = listing.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        lines.map(|words| format!("{} {} {}", words[0], words[1], words[5])).collect()
    }

    /// Checks that the script ends with this status and message, and sends no request.
    fn assert_stops(&self, script: &mut Command, status: i32, message: &str) {
        let outcome = self.finish(script);
        assert!(outcome.0 == status && outcome.1.contains(message), "{:?}, {message}: {outcome:?}", self.shell);
        assert!(!self.path("request").exists(), "{message}");
    }

    fn start_agent(&self) -> Agent {
        let mut command = self.command("ssh-agent");
        let agent = Agent(command.arg("-Da").arg(self.path("agent")).stdout(Stdio::null()).spawn().unwrap());
        for _ in 0..3000 {
            if UnixStream::connect(self.path("agent")).is_ok() {
                return agent;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("ssh-agent does not listen");
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn commit_is_signed_with_its_settings_and_always_packed_alike() {
    for laptop in laptops() {
        laptop.configure("migrate = ./manage.py migrate --note='a \\n  $b' && echo \"é\"");
        laptop.commit("echo true >prepare; chmod 700 prepare");
        let (code, variables) = laptop.deploy_code(&[]);

        let content = code.content();
        assert_eq!(content.commit, laptop.sh("git -C repo rev-parse HEAD").trim());
        assert_eq!((content.machines.to_string().as_str(), content.site_file.as_str()), ("web-* db", "scrimp.toml"));
        assert_eq!(content.migrate.as_deref(), Some("./manage.py migrate --note='a \\n  $b' && echo \"é\""));
        assert!(matches!(variables, DeployVariables::Absent));

        let files =
            ["-rw-r--r-- root/root deploy.conf", "-rwxr-xr-x root/root prepare", "-rw-r--r-- root/root scrimp.toml"];
        assert_eq!(laptop.entries(), files);
        let arguments = laptop.read("arguments");
        assert!(arguments.contains(" -a ") && arguments.ends_with(" root@balancer.invalid scrimp publish\n"));

        laptop.commit("echo '# v2' >scrimp.toml");
        std::thread::sleep(Duration::from_secs(1));
        let (again, _) = laptop.deploy_code(&["HEAD~"]);
        assert!(again.time() > code.time());
        assert_eq!(again.content().identity, content.identity);
        assert_ne!(laptop.deploy_code(&[]).0.content().identity, content.identity);
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn built_code_is_the_same_until_its_files_or_its_deadline_change() {
    for laptop in laptops() {
        let deploy = |input: &str, lines: &str| {
            laptop.write("input", input);
            laptop.configure(&format!("build = cp ~/input output\ninclude = output\n{lines}"));
            laptop.deploy_code(&[]).0.content().clone()
        };
        let first = deploy("one", "");
        let (other, slow) = (deploy("two", ""), deploy("one", "deadline = 2m"));
        assert!(other.identity != first.identity && slow.identity != first.identity);
        assert_eq!((first.deadline, slow.deadline), (None, Some(Duration::from_mins(2))));

        // The archive has the time of the build.
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(deploy("one", "").identity, first.identity);
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn variables_are_signed_only_at_first_or_on_request() {
    const FILE: &[u8] = b"\xff\xfeA\0=\x001\0\r\0\n\0";
    for laptop in laptops() {
        laptop.write("repo/the shop/shop.env", FILE);
        assert!(matches!(laptop.deploy_code(&[]).1, DeployVariables::Local(file) if file.0 == FILE));

        let (_, both) = laptop.deploy_code(&["--env", "HEAD"]);
        assert!(matches!(both, DeployVariables::Replace(signed) if signed.content().file() == FILE));

        let Request::Env { variables, watch } = laptop.deploy(&["--env", "--watch", "1m 30s"]) else {
            panic!("no env")
        };
        assert_eq!((variables.content().file(), watch), (FILE, Some(Duration::from_secs(90))));

        laptop.reply(false);
        assert!(matches!(laptop.deploy_code(&[]).1, DeployVariables::First(signed) if signed.content().file() == FILE));
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn code_needs_variables_if_it_gets_some() {
    for laptop in laptops() {
        let needs = |arguments: &[&str]| laptop.deploy_code(arguments).0.content().needs_variables;
        laptop.write("repo/the shop/shop.env", "A=1");
        assert_eq!([needs(&[]), needs(&["--env", "HEAD"])], [false, true]);

        for (is_released, has_variables) in [(false, false), (true, true)] {
            laptop.write("reply", reply(&laptop.chain, is_released, has_variables, &Keeps::default()).unwrap());
            assert!(needs(&[]));
        }
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn build_runs_in_a_clean_copy_and_only_included_files_are_added() {
    const BUILD: &str = "umask 077; test ! -e shop.env; mkdir -p dist/lib cache/locked; cat ../library test >dist/app
        printf 'a\\r\\n' >dist/lib/crlf; git init -q dist/lib; echo '* text export-ignore' >dist/lib/.gitattributes
        echo true >dist/run; chmod +x dist/run; ln -s app dist/link; echo built >scrimp.toml; chmod 500 cache";
    for laptop in laptops() {
        laptop.write("repo/the shop/make", BUILD);
        laptop.configure("build = sh -e make\ninclude = dist");
        laptop.commit(
            "echo dist >.gitignore; echo test >test; printf '%s export-ignore\\n' test make '.git*' >.gitattributes",
        );
        laptop.sh("cd 'repo/the shop'; echo edited >../library; echo A=1 >shop.env; mkdir dist; touch dist/stale");

        let before = laptop.sh("git -C repo status --porcelain; git -C repo count-objects");
        laptop.deploy_code(&[]);
        assert_eq!(laptop.sh("git -C repo status --porcelain; git -C repo count-objects"), before);

        let entries = [
            "-rw-r--r-- root/root deploy.conf",
            "drwxr-xr-x root/root dist/",
            "-rw-r--r-- root/root dist/app",
            "drwxr-xr-x root/root dist/lib/",
            "-rw-r--r-- root/root dist/lib/.gitattributes",
            "-rw-r--r-- root/root dist/lib/crlf",
            "lrwxrwxrwx root/root dist/link",
            "-rwxr-xr-x root/root dist/run",
            "-rw-r--r-- root/root scrimp.toml",
        ];
        assert_eq!(laptop.entries(), entries);
        assert_eq!(laptop.sh("tar -xzOf code.tar.gz dist/app dist/lib/crlf scrimp.toml"), "shared\ntest\na\r\n# v1\n");

        laptop.configure("build = false; mkdir dist\ninclude = dist");
        laptop.assert_stops(&mut laptop.script(&[]), 1, "the build has failed");
        laptop.configure("build = true\ninclude = dist");
        laptop.assert_stops(&mut laptop.script(&[]), 1, "the build has made no dist");
        laptop.configure("build = touch dist\ninclude = dist\nsite-file = other.toml");
        laptop.assert_stops(&mut laptop.script(&[]), 2, "has other.toml");

        // A link must lead neither the packing nor its cleanup out of the copy.
        laptop.configure("build = ln -s \"$HOME\" out\ninclude = out/repo");
        laptop.assert_stops(&mut laptop.script(&[]), 1, "symbolic link");
        assert!(laptop.path("repo/.git").exists());
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn second_file_in_any_encoding_deploys_another_site() {
    let text =
        "\u{feff}# für Tests\r\nsite-file = staging.toml\r\nsite=staging\rbalancer = lb.invalid\r\nmachines = test";
    for laptop in laptops() {
        laptop.commit("touch staging.toml");
        for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            laptop.write("repo/the shop/staging.conf", bytes);
            let (code, _) = laptop.deploy_code(&["--conf", "staging.conf"]);
            assert_eq!((code.site().as_str(), code.content().site_file.as_str()), ("staging", "staging.toml"));
        }
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn deletion_and_deployers_are_signed() {
    for mut laptop in laptops() {
        let Request::Delete { deletion, parcel } = laptop.deploy(&["--delete", "shop"]) else { panic!("no deletion") };
        assert_eq!((deletion.site(), deletion.digest()), (&shop(), Digest::of(&parcel)));

        let heir = Key::new();
        let parcels = (1..KEEPS_MAX).map(|number| Digest::of(&number.to_be_bytes())).chain([deletion.digest()]);
        let lines = vec!["shop: deleted by ada\nend".to_owned(); KEEPS_MAX.div_ceil(3)];
        let keeps = Keeps { parcels: parcels.collect(), lines };
        laptop.write("reply", reply(&laptop.chain, false, false, &keeps).unwrap());
        laptop.write("team", heir.public());
        let Request::Deployers(chain) = laptop.deploy(&["--deployers", "team"]) else { panic!("no list") };
        assert_eq!((chain.number(), chain.deployers().to_string()), (2, heir.public()));
        assert_eq!(deletion.check(&chain), Ok(()));
        let is_revoked = |parcel| chain.has_revoked(parcel, &laptop.key.fingerprint());
        assert_eq!([deletion.digest(), Digest::of(b"other")].map(is_revoked), [false, true]);

        laptop.write("reply", laptop.read("reply").replace("about ", "about \x1b[2J"));
        let (_, messages) = laptop.finish(&mut laptop.script(&["--deployers", "team"]));
        assert!(messages.contains("\n  ?[2Jshop: deleted by ada end\n"), "{messages}");
        assert!(messages.contains("the list keeps 2000 files"), "{messages}");

        // The list keeps the old deletion, but its signer can send nothing new.
        laptop.chain = *chain;
        laptop.reply(true);
        laptop.finish(&mut laptop.script(&["--delete=shop"]));
        let result = read_request(laptop.read("request").as_bytes(), &laptop.chain, io::sink());
        assert!(matches!(result, Err(RequestError::Refused(Refusal::RemovedKey(_)))));
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn key_in_the_agent_signs() {
    for mut laptop in laptops() {
        fs::remove_file(laptop.path(".ssh/id_ed25519")).unwrap();
        laptop.assert_stops(&mut laptop.script(&[]), 2, "no ssh-agent has a key");

        let _agent = laptop.start_agent();
        run(laptop.command("ssh-add").arg(laptop.key.path()));
        assert_eq!(laptop.deploy_code(&[]).0.signer().fingerprint(), laptop.key.fingerprint());

        let rsa = Key::of_type("rsa", 2048);
        run(laptop.command("ssh-add").arg(rsa.path()));
        laptop.assert_stops(&mut laptop.script(&[]), 2, "several keys");

        laptop.chain = cluster_of(&rsa.public());
        laptop.reply(true);
        laptop.write(".ssh/work.pub", rsa.public());
        laptop.configure("key = ~/.ssh/work");
        assert_eq!(laptop.deploy_code(&[]).0.signer().fingerprint(), rsa.fingerprint());
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn reply_can_neither_run_a_command_nor_add_to_what_is_signed() {
    for laptop in laptops() {
        let (good, id, stranger) = (laptop.read("reply"), laptop.chain.cluster(), Key::new().public());
        laptop.write("team", laptop.key.public());
        let with = |lines: &str| good.replace("end\n", &format!("{lines}\nend\n"));

        for reply in [
            with("number a[$(touch $HOME/ran)]"),
            with("number 08"),
            with("number 99999999999999999999"),
            with("cluster `touch $HOME/ran`"),
            with(&format!("cluster {id}\\nmigrate true")),
            with(&format!("newest {id}\rkeep {id}")),
            with(&format!("keep {id} {stranger}")),
            with(&format!("keep {id}0")),
            with(&format!("keep {id}\n").repeat(KEEPS_MAX + 1)),
            with(&format!("keep {id}")),
            with(&format!("keep {id}\nabout")),
            with(&(format!("keep {id}\n").repeat(4) + "about shop")),
            with("released *"),
            with(&"x".repeat(600_000)),
            good.replace("end\n", ""),
            String::new(),
        ] {
            laptop.write("reply", reply);
            laptop.assert_stops(&mut laptop.script(&["--deployers", "team"]), 1, "balancer.invalid");
        }

        laptop.write("reply", format!("Welcome!\n{}", with(&format!("migrate true\nsite blog\n\n{stranger}"))));
        assert_eq!(laptop.deploy_code(&[]).0.content().migrate, None);
        let Request::Deployers(chain) = laptop.deploy(&["--deployers", "team"]) else { panic!("no list") };
        assert_eq!(chain.deployers(), laptop.chain.deployers());
        assert!(!laptop.path("ran").exists());
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn bad_input_is_refused_before_any_connection() {
    for laptop in laptops() {
        for (lines, arguments, message) in [
            ("hosts = root@10.0.0.11", &[][..], "line 4: hosts is no longer a key"),
            ("site = blog", &[], "line 4: site is set twice"),
            ("machine = db", &[], "\"machine\" is not known"),
            ("include = dist", &[], "no build"),
            ("build = true\ninclude = dist ../library", &[], "\"../library\" is not a path inside"),
            ("site-file = other.toml", &[], "has no other.toml"),
            ("key = lost", &[], "lost is missing"),
            ("", &["v9"], "no commit v9"),
            ("", &["--env"], "shop.env"),
            ("", &["--watch"], "--watch needs a value"),
            ("", &["--watch=1s\naction delete"], "one line"),
            ("", &["--delete", "shop", "HEAD"], "takes no commit"),
            ("", &["--delete"], "--delete needs a value"),
            ("", &["--delete", "staging"], "is for the site shop, not for staging"),
            ("", &["--force"], "is not known"),
            ("", &["--conf", "lost.conf"], "lost.conf is missing"),
            ("", &["--deployers", "lost"], "cannot read the public keys"),
            ("", &["--deployers", ".ssh/id_ed25519"], "has a private key"),
        ] {
            laptop.configure(lines);
            laptop.assert_stops(&mut laptop.script(arguments), 2, message);
            assert!(!laptop.path("ask").exists(), "{message}");
        }

        laptop.assert_stops(laptop.script(&[]).env("HOSTS", "root@10.0.0.11"), 2, "HOSTS no longer");
        laptop.assert_stops(laptop.script(&[]).env("MIGRATE", "true\n\nfalse"), 2, "one line");
    }
}

#[test]
#[ignore = "interop: needs ssh-keygen, Git, dash and BusyBox"]
fn user_learns_of_uncommitted_changes_and_of_failed_calls() {
    for laptop in laptops() {
        let outcome = || laptop.finish(&mut laptop.script(&[]));
        laptop.write("repo/the shop/shop.env", "A=1");
        laptop.write("repo/library", "not in this site");
        assert_eq!(outcome(), (0, String::new()));

        laptop.write("repo/the shop/new.py", "");
        assert!(outcome().1.contains("uncommitted changes"));
        laptop.commit("");
        laptop.write("repo/the shop/new.py", "edited");
        assert!(outcome().1.contains("uncommitted changes"));

        for (status, expected) in [("1", 1), ("2", 2), ("255", 1)] {
            laptop.write("request-status", status);
            assert_eq!(outcome().0, expected);
        }
        laptop.write("ask-status", "255");
        laptop.assert_stops(&mut laptop.script(&[]), 1, "cannot connect");
    }
}
