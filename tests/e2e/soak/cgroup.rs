//! A memory limit that the kernel enforces.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use support::SOON;

/// A new cgroup, of version 1 or 2. It is removed on drop.
pub(super) struct Cgroup {
    path: PathBuf,
    /// The name of the file that reports the used memory.
    used: &'static str,
}

impl Cgroup {
    /// Makes a cgroup whose processes may use `bytes` together, and no swap. Needs root.
    pub(super) fn new(bytes: u64) -> Self {
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap();
        let own = |marker: &str| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let (parent, used, limit, (swap, swap_bytes)) = if let Some(own) = own(":memory:/") {
            let parent = Path::new("/sys/fs/cgroup/memory").join(own);
            (parent, "memory.usage_in_bytes", "memory.limit_in_bytes", ("memory.memsw.limit_in_bytes", bytes))
        } else {
            // In version 2, a cgroup with processes cannot limit its children. So create the new cgroup as a sibling of
            // the test's own.
            let own = Path::new("/sys/fs/cgroup").join(own("0::/").unwrap_or_default());
            let limits_children = |group: &&Path| {
                fs::read_to_string(group.join("cgroup.subtree_control")).is_ok_and(|names| names.contains("memory"))
            };
            let parent = own.ancestors().find(limits_children);
            let parent = parent.expect("no cgroup can limit memory: start a container with --cgroupns=host");
            (parent.to_owned(), "memory.current", "memory.max", ("memory.swap.max", 0))
        };
        let path = parent.join(format!("scrimp-soak-{:016x}", fastrand::u64(..)));
        fs::create_dir(&path).unwrap_or_else(|error| panic!("cannot make {}: {error}. Run as root.", path.display()));
        let group = Self { path, used };
        fs::write(group.path.join(limit), bytes.to_string()).unwrap();
        // A kernel that does not account for swap has no such file.
        if group.path.join(swap).exists() {
            fs::write(group.path.join(swap), swap_bytes.to_string()).unwrap();
        }
        group
    }

    /// Returns the command that starts a program in this cgroup.
    pub(super) fn under(&self) -> Vec<String> {
        let members = self.path.join("cgroup.procs").display().to_string();
        ["sh", "-c", "echo 0 > \"$0\" && exec \"$@\"", &members].map(String::from).to_vec()
    }

    /// Returns the memory that counts against the limit.
    pub(super) fn used_bytes(&self) -> u64 {
        fs::read_to_string(self.path.join(self.used)).unwrap().trim().parse().unwrap()
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Retry: killed processes leave the cgroup only a moment later.
        let start = Instant::now();
        while fs::remove_dir(&self.path).is_err() && start.elapsed() < SOON {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
