//! Measures the CPU time and the memory of a process and its descendants.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

/// Duration of a tick in `/proc/PID/stat`.
const TICK: Duration = Duration::from_millis(10);

/// A process and all its descendants at the time of [`Tree::of`]. Processes that start later are not measured.
#[derive(Debug, Clone, Default)]
pub struct Tree(Vec<u32>);

/// The CPU time that a process tree has used so far.
#[derive(Debug, Default)]
pub struct Spent {
    /// Nanoseconds of each thread that still runs, by process and thread id.
    threads: BTreeMap<(u32, u32), u64>,
    /// Ticks of all processes. These include threads that have exited.
    user_ticks: u64,
    kernel_ticks: u64,
}

impl Tree {
    pub fn of(root: u32) -> Self {
        let parents: Vec<(u32, u32)> =
            numbers("/proc").into_iter().filter_map(|pid| Some((pid, parent(pid)?))).collect();
        let mut tree = vec![root];
        let mut at = 0;
        while let Some(pid) = tree.get(at).copied() {
            tree.extend(parents.iter().filter(|(_, parent)| *parent == pid).map(|(child, _)| child));
            at += 1;
        }
        Self(tree)
    }

    pub fn union(trees: Vec<Self>) -> Self {
        Self(trees.into_iter().flat_map(|tree| tree.0).collect())
    }

    /// Returns the last process of the tree, which is the worker, for a tracer.
    pub fn worker(&self) -> Option<u32> {
        self.0.last().copied()
    }

    pub fn spent(&self) -> Spent {
        let mut spent = Spent::default();
        for pid in &self.0 {
            for thread in numbers(&format!("/proc/{pid}/task")) {
                let text = fs::read_to_string(format!("/proc/{pid}/task/{thread}/schedstat")).unwrap_or_default();
                let nanoseconds = text.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or(0);
                spent.threads.insert((*pid, thread), nanoseconds);
            }
            let fields = fields(*pid);
            let ticks = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok()).unwrap_or(0);
            spent.user_ticks += ticks(11);
            spent.kernel_ticks += ticks(12);
        }
        spent
    }

    /// Returns the memory of the largest process plus the private memory of the others, so that memory which they share
    /// counts once. Memory that is shared with unrelated processes of the same program counts too.
    pub fn memory_bytes(&self) -> u64 {
        let of = |pid: &u32| (mapped_bytes(*pid, &["Rss"]), mapped_bytes(*pid, &["Private_Clean", "Private_Dirty"]));
        let all: Vec<(u64, u64)> = self.0.iter().map(of).collect();
        let all_private: u64 = all.iter().map(|(_, private)| private).sum();
        all.iter().max().map_or(0, |(resident, private)| resident + all_private - private)
    }

    /// Returns the resident memory without the pages of files, such as the program's code.
    pub fn anonymous_bytes(&self) -> u64 {
        self.0.iter().map(|pid| mapped_bytes(*pid, &["Anonymous"])).sum()
    }
}

impl Spent {
    /// Returns the CPU time since an earlier measurement.
    pub fn since(&self, earlier: &Self) -> Duration {
        let of_thread =
            |(id, now): (&(u32, u32), &u64)| now.saturating_sub(earlier.threads.get(id).copied().unwrap_or(0));
        let exact = Duration::from_nanos(self.threads.iter().map(of_thread).sum());
        // The nanoseconds of a thread are lost when it exits, but its ticks are not. So use the ticks as a lower bound.
        let (user, kernel) = self.ticks_since(earlier);
        let ticks = TICK * u32::try_from(user + kernel).unwrap_or(u32::MAX);
        exact.max(ticks.saturating_sub(TICK * 2))
    }

    /// Returns the kernel's share of the CPU time since an earlier measurement, from 0 to 1.
    pub fn kernel_share_since(&self, earlier: &Self) -> f64 {
        let (user, kernel) = self.ticks_since(earlier);
        kernel as f64 / (user + kernel) as f64
    }

    fn ticks_since(&self, earlier: &Self) -> (u64, u64) {
        let user = self.user_ticks.saturating_sub(earlier.user_ticks);
        (user, self.kernel_ticks.saturating_sub(earlier.kernel_ticks))
    }
}

/// Returns the sum of these lines of `/proc/PID/smaps_rollup`.
fn mapped_bytes(pid: u32, names: &[&str]) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let lines = text.lines().filter_map(|line| line.split_once(':'));
    let values = lines.filter(|(name, _)| names.contains(name));
    values.filter_map(|(_, value)| value.trim().trim_end_matches(" kB").parse::<u64>().ok()).sum::<u64>() * 1024
}

/// Returns the names in a directory that are numbers.
fn numbers(directory: &str) -> Vec<u32> {
    let names = fs::read_dir(directory).into_iter().flatten().flatten();
    names.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Returns the fields of `/proc/PID/stat` from the third on. The program's name before them may contain spaces.
fn fields(pid: u32) -> Vec<String> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let rest = text.rsplit_once(") ").map_or("", |(_, rest)| rest);
    rest.split(' ').map(str::to_owned).collect()
}

fn parent(pid: u32) -> Option<u32> {
    fields(pid).get(1)?.parse().ok()
}
