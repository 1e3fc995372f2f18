//! Finds all processes of one run of a program, also those that have left its process group or lost their parent.
//!
//! Each run gets a random number as its soft limit `RLIMIT_LOCKS`. Linux has not enforced that limit since 2.4.25
//! (getrlimit(2)), all descendants inherit it, and `/proc/PID/limits` shows it. A cgroup would need systemd's delegation,
//! and a subreaper one more process for each run. A program that changes the limit on purpose can hide a process. Under
//! systemd, that process ends with the service.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::process::Child;

use rustix::process::{Pid, Resource, Rlimit, Signal, geteuid, getrlimit, kill_process_group, setrlimit};
use scrimp_model::name::Port;
use scrimp_sys::procfs::{self, Process, Stat};
use serde::{Deserialize, Serialize};

use super::Remaining;

/// How much a program's `oom_score_adj` is above scrimp's. The kernel then counts 20 % of all memory on top of its own.
const OOM_SCORE_STEP: i32 = 200;
const OOM_SCORE_MAX: i32 = 1000;

/// The processes of one run.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Family {
    /// The process that was started, and so the id of its group.
    pub(super) first: u32,
    mark: u64,
}

impl Family {
    /// Marks the process that `spawn` starts. No other thread may start one meanwhile. If a hard limit forbids the mark,
    /// only the first process group is found.
    pub(super) fn begin<E>(spawn: impl FnOnce() -> Result<Child, E>) -> Result<Self, E> {
        let before = getrlimit(Resource::Locks);
        let mark = fastrand::u64(1 << 32..1 << 62);

        let _ = setrlimit(Resource::Locks, Rlimit { current: Some(mark), ..before });
        let child = spawn();
        let _ = setrlimit(Resource::Locks, before);
        Ok(Self { first: child?.id(), mark })
    }

    /// Returns the processes of one group.
    pub(super) fn of_group(first: u32) -> Self {
        Self { first, mark: u64::MAX }
    }

    /// Sends SIGTERM to the groups that are not in `terminated`, and returns all signalled groups. With `spares_jobs`, a
    /// job is left to its parent.
    pub(super) fn terminate(self, mut terminated: BTreeSet<u32>, spares_jobs: bool) -> (BTreeSet<u32>, Remaining) {
        let groups = self.groups();
        for (&group, &is_job) in &groups {
            let is_spared = spares_jobs && is_job;
            if !is_spared && terminated.insert(group) {
                send_signal(group, Signal::TERM);
                // Resume the group too: a suspended process does not handle SIGTERM.
                send_signal(group, Signal::CONT);
            }
        }
        terminated.retain(|group| groups.contains_key(group));
        let remaining = match groups.len() {
            0 => Remaining::None,
            count if count == terminated.len() => Remaining::Terminated,
            _ => Remaining::Spared,
        };
        (terminated, remaining)
    }

    /// Sends SIGKILL to all processes, and returns whether there was one.
    pub(super) fn kill(self) -> bool {
        send_signal(self.first, Signal::KILL);
        let groups = self.groups();
        for group in groups.keys() {
            send_signal(*group, Signal::KILL);
        }
        !groups.is_empty()
    }

    /// Call this with the permissions of the program's user.
    fn members(self) -> impl Iterator<Item = (Process, Stat)> {
        let processes = procfs::processes().filter_map(|process| process.stat().map(|stat| (process, stat)));
        let related = processes
            .filter(move |(process, stat)| stat.group == self.first || process.lock_limit() == Some(self.mark));

        // Ignore processes of other users, which could have copied the mark. The exception is a program that runs as
        // root, because it can start processes as any user.
        let user = geteuid();
        related.filter(move |(process, _)| user.is_root() || process.user() == Some(user.as_raw()))
    }

    /// Returns the process groups, each with whether it is a job: one of its processes has its parent in another of them.
    fn groups(self) -> BTreeMap<u32, bool> {
        let members: BTreeMap<u32, Stat> = self.members().map(|(process, stat)| (process.id(), stat)).collect();
        let mut groups = BTreeMap::new();
        for stat in members.values() {
            let is_job = members.get(&stat.parent).is_some_and(|parent| parent.group != stat.group);
            *groups.entry(stat.group).or_default() |= is_job;
        }
        groups
    }

    /// Returns whether a process has a socket at the port.
    pub(super) fn has_socket(self, port: Port) -> bool {
        let sockets = procfs::sockets_at(port.get()).unwrap_or_default();
        self.members().any(|(process, _)| process.has_any(&sockets))
    }
}

fn send_signal(group: u32, signal: Signal) {
    // The id 1 would mean all processes.
    if let Some(group) = Pid::from_raw(group.cast_signed()).filter(|group| !group.is_init()) {
        let _ = kill_process_group(group, signal);
    }
}

/// Kills the process groups of programs whose launcher is lost, as far as this process may. Returns whether a process is left.
pub(crate) fn kill_orphans(groups: &[u32]) -> bool {
    for group in groups {
        send_signal(*group, Signal::KILL);
    }
    procfs::processes().filter_map(|process| process.stat()).any(|stat| groups.contains(&stat.group))
}

/// The `oom_score_adj` of this process, with its value. `None` if it cannot be changed.
pub(super) struct OomScore(Option<(File, i32)>);

impl OomScore {
    pub(super) fn open() -> Self {
        let open = || {
            let mut file = File::options().read(true).write(true).open("/proc/self/oom_score_adj").ok()?;
            let mut text = String::new();
            file.read_to_string(&mut text).ok()?;
            Some((file, text.trim().parse().ok()?))
        };
        Self(open())
    }

    /// Makes the kernel kill the process that `spawn` starts before scrimp, when memory runs out.
    pub(super) fn raised<T>(&self, spawn: impl FnOnce() -> T) -> T {
        let Some((file, own)) = &self.0 else { return spawn() };
        let set = |value: i32| {
            let _ = file.write_at(value.to_string().as_bytes(), 0);
        };

        set(OOM_SCORE_MAX.min(own + OOM_SCORE_STEP));
        let child = spawn();
        set(*own);
        child
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::fd::OwnedFd;
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use scrimp_sys::testing::until;

    use super::*;
    use crate::process::tests::lock_spawning;

    #[test]
    fn orphan_in_a_new_session_is_found_with_its_port() {
        check_orphan("127.0.0.1");
    }

    #[test]
    #[ignore = "needs IPv6"]
    fn orphan_with_an_ipv6_port_is_found() {
        check_orphan("::1");
    }

    fn check_orphan(address: &str) {
        let _lock = lock_spawning();
        let listener = TcpListener::bind((address, 0)).unwrap();
        let port = Port::new(listener.local_addr().unwrap().port()).unwrap();
        // The orphan has the listener as its standard error, and ends with its input.
        let (input, writer) = std::io::pipe().unwrap();
        let mut command = Command::new("setsid");
        command.args(["env", "-i", "cat"]).process_group(0).stdout(Stdio::null());
        let family = Family::begin(|| command.stdin(input).stderr(OwnedFd::from(listener)).spawn()).unwrap();
        let first = family.first;
        until("only the orphan is left", || family.groups().keys().map(|group| *group == first).eq([false]));
        assert!(family.has_socket(port));
        assert!(!Family { mark: 1, ..family }.has_socket(port), "another program has the socket");
        drop(writer);
        until("all have ended", || family.groups().is_empty());
    }
}
