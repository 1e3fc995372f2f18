//! A balancer that is killed while it replaces the generated file.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use scrimp_generate::apply::Apply;
use scrimp_generate::{BackendTls, Config, TemplateSource};
use support::nginx::block_on;
use support::require;

/// The system calls that change or sync the files.
const CALLS: [&str; 7] = ["openat", "fchmod", "write", "fsync", "linkat", "rename", "unlink"];
/// The environment variable that gives the child process the path of the file to replace.
const TARGET: &str = "SCRIMP_TEST_TARGET";

fn prepare(target: PathBuf) -> Apply {
    let (template, nothing) = (TemplateSource::File("unused".into()), Some(Vec::new()));
    let (certificates, backend_tls) = (Vec::new(), BackendTls::default());
    let config = Config {
        template,
        target,
        check: nothing.clone(),
        reload: nothing,
        certificates,
        backend_tls,
        lb: scrimp_generate::LbSettings::default(),
    };
    Apply::new(&config, Arc::default()).unwrap()
}

/// Not a test by itself: `replace_until` runs it in the child process that it kills.
#[test]
#[ignore = "helper: another test runs it in a process of its own"]
fn replace_file() {
    let mut apply = prepare(std::env::var_os(TARGET).expect("only another test can run this helper").into());
    // Use one thread for file operations, because strace counts the system calls of each thread separately.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(1).build().unwrap();
    runtime.block_on(apply.apply("new")).unwrap();
}

/// Replaces `scrimp.conf` in a child process, and kills that process just before it makes the system call `call` for
/// the `number`th time. Only calls on the file, its directory and its temporary files count. Returns whether the
/// process was killed.
fn replace_until(directory: &Path, call: &str, number: usize) -> bool {
    let mut strace = require::command("strace");
    strace.args(["--follow-forks", "--quiet=all", "--output=/dev/null", "-P"]).arg(directory);
    for name in ["scrimp.conf", ".scrimp.conf.candidate", ".scrimp.conf.previous", ".scrimp.conf.rejected"] {
        strace.arg("-P").arg(directory.join(name));
    }
    strace.arg(format!("--inject={call}:signal=KILL:when={number}")).arg(std::env::current_exe().unwrap());
    strace.args(["--ignored", "--exact", "generate::kill::replace_file"]).env(TARGET, directory.join("scrimp.conf"));
    let status = strace.stdout(Stdio::null()).status().unwrap();
    let is_killed = status.signal() == Some(rustix::process::Signal::KILL.as_raw());
    let is_replaced = status.success() && content(directory, "scrimp.conf").as_deref() == Some("new");
    assert!(is_killed || is_replaced, "{call} {number}: the helper has failed or did not run: {status}");
    is_killed
}

fn content(directory: &Path, name: &str) -> Option<String> {
    fs::read_to_string(directory.join(name)).ok()
}

#[test]
#[ignore = "needs strace"]
fn kill_at_any_step_leaves_the_last_good_file() {
    for old in [Some("old"), None] {
        let mut steps = 0;
        for call in CALLS {
            for number in 1.. {
                let directory = tempfile::tempdir().unwrap();
                if let Some(old) = old {
                    fs::write(directory.path().join("scrimp.conf"), old).unwrap();
                }
                if !replace_until(directory.path(), call, number) {
                    break;
                }
                steps += 1;
                let left = content(directory.path(), "scrimp.conf");
                assert!(left.as_deref() == old || left.as_deref() == Some("new"), "{call} {number}: {left:?}");
                // Without the file `previous`, the replacement was complete, or had not begun.
                let is_unfinished = content(directory.path(), ".scrimp.conf.previous").is_some();
                let expected = if is_unfinished { old.map(str::to_owned) } else { left };
                // The next run finds the last good file and removes the temporary files.
                block_on(prepare(directory.path().join("scrimp.conf")).recover()).unwrap();
                assert_eq!(content(directory.path(), "scrimp.conf"), expected, "{call} {number}");
                assert_eq!(
                    fs::read_dir(directory.path()).unwrap().count(),
                    usize::from(expected.is_some()),
                    "{call} {number}"
                );
            }
        }
        println!("killed at {steps} steps, with the old file {old:?}");
        assert!(steps > 10, "{steps}");
    }
}
