//! Finds and reloads the HAProxy that loads the generated file, and explains its errors.
//!
//! HAProxy has no include directive. It loads only the files on its command line, so the command line shows whether it
//! loads the generated file. A reload is SIGUSR2 to its master process. The master then starts a new worker, and the
//! old one finishes its connections. Since HAProxy 3.1 the new worker itself reads the files and binds the ports. If
//! that fails, it exits, and the old worker keeps serving.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};
use scrimp_model::Failure;
use scrimp_sys::procfs;

use super::Error;
use super::target::is_same_file;
use super::workers::{Generation, Worker, has_trusted_user};

/// HAProxy's own configuration file in the packages of all distributions.
pub const MAIN_FILE: &str = "/etc/haproxy/haproxy.cfg";

/// A running HAProxy process.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Process {
    id: u32,
    parent: u32,
    /// The process's start time, in clock ticks since boot.
    started: u64,
    loads_target: bool,
    /// Whether the process has bound its ports. HAProxy installs its handler for SIGTTIN right after that step, and
    /// `/proc` shows the handler to all users.
    has_listeners: bool,
}

impl Process {
    /// Returns a key that sorts processes by their start.
    fn start_order(&self) -> (u64, u32) {
        (self.started, self.id)
    }
}

/// Returns the workers of one generation of the HAProxy that loads `target`.
pub(crate) fn workers(target: &Path, generation: Generation) -> BTreeSet<Worker> {
    select(&processes(target), generation)
}

/// Reads the first file that the command `check` names, or else the default main file.
pub(crate) fn read_main_file(check: &[String]) -> Option<String> {
    let main = check.iter().skip_while(|word| *word != "-f").nth(1).map_or(MAIN_FILE, String::as_str);
    fs::read_to_string(main).ok()
}

/// Returns the value of `user` or `uid` in the section `global` of a configuration.
pub(crate) fn user(text: &str) -> Option<&str> {
    let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());

    // Search from `global` up to the first `userlist`, which is the only other section with the keyword `user`.
    let global = lines.skip_while(|words| words.first() != Some(&"global"));
    global.take_while(|words| words.first() != Some(&"userlist")).find_map(|words| match words[..] {
        ["user" | "uid", name, ..] => Some(name),
        _ => None,
    })
}

/// Returns either the current or the old HAProxy workers, as `generation` says. A worker that still loads its
/// configuration alongside the current one belongs to neither generation.
fn select(processes: &[Process], generation: Generation) -> BTreeSet<Worker> {
    let ours = || processes.iter().filter(|process| process.loads_target);
    let mut selected = BTreeSet::new();

    for master in ours() {
        let mut workers: Vec<&Process> = ours().filter(|worker| worker.parent == master.id).collect();
        workers.sort_by_key(|worker| worker.start_order());

        // A new worker replaces the older ones only when it has bound its ports, or when they have all exited.
        let position = workers.iter().rposition(|worker| worker.has_listeners).unwrap_or(0);
        let wanted = match generation {
            Generation::Current => position..position + 1,
            Generation::Old => 0..position,
        };

        let found = workers.get(wanted).unwrap_or_default();
        selected.extend(found.iter().map(|worker| Worker { master: master.id, id: worker.id }));
    }
    selected
}

/// Sends SIGUSR2 to the HAProxy that loads `target`. Returns before the reload has finished.
///
/// # Errors
/// No HAProxy runs with this file, or it has no master process. The message says what to do.
pub fn reload(target: &Path) -> Result<(), Error> {
    let processes = processes(target);
    check_is_loaded_by(&processes, target).map_err(Error::NotRunning)?;

    let masters: BTreeSet<u32> = select(&processes, Generation::Current).iter().map(|worker| worker.master).collect();
    if masters.is_empty() {
        return Err(Error::Reload(Failure::new(
            "HAProxy can be reloaded only in master-worker mode",
            "start it with the option -W or -Ws, or set lb.generate.reload",
        )));
    }

    for master in masters {
        let Some(id) = i32::try_from(master).ok().and_then(Pid::from_raw) else { continue };
        kill_process(id, Signal::USR2).map_err(|error| {
            Error::Reload(Failure::new(
                format!("cannot send a signal to HAProxy (process {master}): {error}"),
                "run scrimp as root",
            ))
        })?;
    }

    Ok(())
}

/// Checks that the running HAProxy loads `target`.
///
/// # Errors
/// If HAProxy runs without `target`, or does not run at all. The message says what to do.
fn check_is_loaded_by(processes: &[Process], target: &Path) -> Result<(), Failure> {
    let target = target.display();
    if processes.iter().any(|process| process.loads_target) {
        return Ok(());
    }

    Err(if processes.is_empty() {
        Failure::new("HAProxy is not running", format!("start it as root with -f {target} (systemctl start haproxy)"))
    } else {
        Failure::new(
            format!("HAProxy runs without {target}"),
            format!(
                "write EXTRAOPTS=\"-S /run/haproxy-master.sock -f {target}\" to /etc/default/haproxy, then systemctl restart haproxy"
            ),
        )
    })
}

/// Checks that HAProxy, if it runs, loads `target`.
///
/// # Errors
/// If HAProxy runs without `target`. The message says what to do.
pub fn check_is_loaded(target: &Path) -> Result<(), Failure> {
    let processes = processes(target);
    if processes.is_empty() { Ok(()) } else { check_is_loaded_by(&processes, target) }
}

/// Returns the HAProxy processes of root and of scrimp's user, and their workers, which may have another user.
fn processes(target: &Path) -> Vec<Process> {
    let read = |process: procfs::Process| {
        let stat = process.stat().filter(|stat| stat.name == "haproxy")?;
        let loads_target = loads(&process.command_line(), || process.working_directory().unwrap_or_default(), target);
        let has_listeners = process.handles_signal(Signal::TTIN.as_raw());

        let found =
            Process { id: process.id(), parent: stat.parent, started: stat.started, loads_target, has_listeners };
        Some((found, has_trusted_user(&process)))
    };
    let found: Vec<(Process, bool)> = procfs::processes().filter_map(read).collect();

    let trusted: BTreeSet<u32> =
        found.iter().filter(|(_, is_trusted)| *is_trusted).map(|(process, _)| process.id).collect();
    found
        .into_iter()
        .map(|(process, _)| process)
        .filter(|process| trusted.contains(&process.id) || trusted.contains(&process.parent))
        .collect()
}

/// Whether the HAProxy command line `words` loads `target`, directly or through its directory. `directory` returns the
/// working directory of the process, for relative paths.
fn loads(words: &[String], directory: impl FnOnce() -> PathBuf, target: &Path) -> bool {
    let files: Vec<&String> = words.windows(2).filter(|pair| pair[0] == "-f").map(|pair| &pair[1]).collect();
    let directory = if files.iter().any(|file| !file.starts_with('/')) { directory() } else { PathBuf::new() };

    // If `-f` specifies a directory, HAProxy loads only the files in it that end with .cfg.
    let is_cfg = target.extension().is_some_and(|extension| extension == "cfg");
    let parent = if is_cfg { target.parent() } else { None };
    let is_ours = |file: &Path| is_same_file(file, target) || parent.is_some_and(|parent| is_same_file(file, parent));
    files.into_iter().any(|file| is_ours(&directory.join(file)))
}

/// Searches the other files of the `check` command for a `bind` line with a port that `text` also opens. Returns its
/// position as `FILE:LINE`, and the port. HAProxy does not report such a conflict, but splits the connections between
/// the two listeners.
pub fn conflicting_port(check: &[String], target: &Path, text: &str) -> Option<(String, u16)> {
    let ours: BTreeSet<u16> = open_ports(text).into_iter().map(|(_, port)| port).collect();

    let files = check.windows(2).filter(|pair| pair[0] == "-f").map(|pair| &pair[1]);
    files.filter(|file| !is_same_file(Path::new(file), target)).find_map(|file| {
        let other = fs::read_to_string(file).ok()?;
        let (line, port) = open_ports(&other).into_iter().find(|(_, port)| ours.contains(port))?;
        Some((format!("{file}:{line}"), port))
    })
}

/// Whether the HAProxy configuration `text` listens on `port` at all addresses.
#[must_use]
pub fn opens(text: &str, port: u16) -> bool {
    open_ports(text).into_iter().any(|(_, open)| open == port)
}

/// Returns the ports that a configuration opens on all addresses, with their line numbers.
fn open_ports(text: &str) -> Vec<(usize, u16)> {
    let mut ports = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let mut words = line.split_whitespace();
        if words.next() != Some("bind") {
            continue;
        }

        for address in words.next().unwrap_or_default().split(',') {
            let Some((host, port)) = address.rsplit_once(':') else { continue };
            let is_wildcard = matches!(host, "" | "*" | "0.0.0.0" | "::" | "[::]" | "ipv4@" | "ipv6@");
            if is_wildcard && let Ok(port) = port.parse() {
                ports.push((number, port));
            }
        }
    }
    ports
}

/// Shortens the output of HAProxy to its errors, without process ids.
#[must_use]
pub fn shorten(output: &str) -> String {
    let errors: Vec<&str> = output
        .split("; ")
        .filter_map(|part| part.strip_prefix("[ALERT]")?.split_once(" : ").map(|(_, error)| error))
        .filter(|error| !error.contains("rror(s) found in configuration") && !error.contains("Fatal errors found"))
        .collect();
    if errors.is_empty() { output.to_owned() } else { errors.join("; ") }
}

/// Fragments of HAProxy's error messages, each with the suggested fix.
const FIXES: [(&str, &str); 4] = [
    ("Cannot open configuration file", "set lb.generate.check to the files that your HAProxy loads"),
    ("unable to load", "check the paths under lb.certificate and lb.backend-tls, and that scrimp may read them"),
    ("No Private Key found", "the key must be next to the certificate, see deploy/docs/haproxy.md"),
    ("unknown keyword", "correct that line. If it is in the generated file, scrimp needs HAProxy 2.6 or later"),
];

/// Returns the suggested fix for an error in HAProxy's `output`, if one is known.
#[must_use]
pub fn fix(output: &str) -> Option<&'static str> {
    FIXES.iter().find(|(fragment, _)| output.contains(fragment)).map(|(_, fix)| *fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_worker_of_our_master_is_not_old() {
        let process =
            |id, parent, started, loads_target| Process { id, parent, started, loads_target, has_listeners: true };
        // Process 10 is our master, and 20 is another HAProxy. The newest worker has id 3, because process ids wrap
        // around.
        let all = [
            process(10, 1, 5, true),
            process(99, 10, 6, true),
            process(98, 10, 7, true),
            process(3, 10, 8, true),
            process(20, 1, 5, false),
            process(21, 20, 9, false),
        ];

        let worker = |id| Worker { master: 10, id };
        assert_eq!(select(&all, Generation::Current), [3].map(worker).into());
        assert_eq!(select(&all, Generation::Old), [98, 99].map(worker).into());
    }

    #[test]
    fn loading_worker_replaces_no_other() {
        let process = |id, parent, has_listeners| Process { id, parent, started: 5, loads_target: true, has_listeners };
        let master = process(10, 1, true);
        let worker = |id| Worker { master: 10, id };

        let reloading = [master.clone(), process(11, 10, true), process(12, 10, true), process(13, 10, false)];
        assert_eq!(select(&reloading, Generation::Current), [worker(12)].into());
        assert_eq!(select(&reloading, Generation::Old), [worker(11)].into());

        let starting = [master, process(11, 10, false)];
        assert_eq!(select(&starting, Generation::Current), [worker(11)].into());
    }

    #[test]
    fn command_line_shows_which_files_are_loaded() {
        let target = Path::new("/etc/haproxy/scrimp.cfg");
        let words = |command: &str| command.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let loads = |command: &str| loads(&words(command), || "/etc/haproxy".into(), target);
        assert!(loads("haproxy -Ws -f /etc/haproxy/haproxy.cfg -p /run/x -f /etc/haproxy/scrimp.cfg"));
        assert!(loads("haproxy -f scrimp.cfg") && loads("haproxy -f /etc/haproxy -D"));
        assert!(!loads("haproxy -f /etc/haproxy/haproxy.cfg") && !loads("haproxy /etc/haproxy/scrimp.cfg"));
    }

    #[test]
    fn port_in_another_file_is_found() {
        let directory = tempfile::tempdir().unwrap();
        let other = directory.path().join("haproxy.cfg");
        fs::write(&other, "frontend a\n  bind 10.0.0.1:80\n  bind unix@/x\n  bind :8080,*:80 name x\n").unwrap();
        let target = directory.path().join("scrimp.cfg");
        let check: Vec<String> =
            ["haproxy", "-c", "-f"].map(str::to_owned).into_iter().chain([other.display().to_string()]).collect();
        let conflict = |text| conflicting_port(&check, &target, text);

        assert_eq!(conflict("frontend b\n    bind *:80 ssl\n"), Some((format!("{}:4", other.display()), 80)));
        assert_eq!(conflict("frontend b\n    bind *:81\n"), None);
    }

    #[test]
    fn same_error_gives_the_same_text() {
        let output = "[NOTICE]   (1) : haproxy version is 2.6.12; [ALERT]    (1) : config : parsing [x.cfg:2] : bad \
                      'y'; [ALERT]    (1) : config : Error(s) found in configuration file : x.cfg";
        assert_eq!(shorten(output), "config : parsing [x.cfg:2] : bad 'y'");
        assert_eq!(shorten("other"), "other");
    }
}
