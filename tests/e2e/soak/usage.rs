//! Measures the memory, descriptors, threads and async tasks of a process, and finds leaks.

use std::time::Duration;
use std::{array, fmt, fs};

use support::node::Node;

pub(super) const GROWTH_MAX_PERCENT: f64 = 10.0;
/// The figures of a [`Usage`]. Anonymous memory leaves out the pages of the binary, which would hide a small leak.
const NAMES: [&str; 5] = ["KiB resident", "KiB anonymous", "descriptors", "threads", "tasks"];
/// The smallest growth of each figure that counts as a leak. A backend has 2 MiB of anonymous memory. For each node
/// that has left, it keeps about 3 KiB for an hour, and the test stops 100 nodes between its windows. The threads for
/// disk operations come and go with the speed of the disk. A thread that leaks with each change of the cluster would
/// add 100.
const GROWTH_MIN: [f64; NAMES.len()] = [1.0, 384.0, 1.0, 8.0, 1.0];
/// The window with which each figure of the last window is compared: minutes 5 to 10, or for anonymous memory 15 to 20.
/// The free pages that the allocator keeps are about half of that memory, and grow for a quarter of an hour.
const BASELINES: [usize; NAMES.len()] = [1, 3, 1, 1, 1];
const WINDOWS: usize = 6;

/// One sample of a process.
#[derive(Clone, Copy)]
pub(super) struct Usage([f64; NAMES.len()]);

impl Usage {
    /// Measures the current `process` of a node. Fails if it has exited.
    pub(super) fn of((node, process): (&Node, u32)) -> Self {
        let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
        let field = |name: &str| -> f64 {
            let value = status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
            value.unwrap_or_else(|| panic!("process {process} has ended")).parse().unwrap()
        };
        let descriptors = fs::read_dir(format!("/proc/{process}/fd")).map_or(0, Iterator::count);
        let tasks = node.metric("scrimp_process_tasks").expect("the node does not tell its tasks");
        Self([field("VmRSS:"), field("RssAnon:"), descriptors as f64, field("Threads:"), tasks])
    }

    fn mean(samples: &[Self]) -> Self {
        assert!(!samples.is_empty(), "a window has no sample: the test needs at least 2 minutes");
        Self(array::from_fn(|at| samples.iter().map(|sample| sample.0[at]).sum::<f64>() / samples.len() as f64))
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figures: Vec<String> = self.0.iter().zip(NAMES).map(|(value, name)| format!("{value} {name}")).collect();
        f.write_str(&figures.join(", "))
    }
}

/// The samples of one node in each sixth of the test.
pub(super) struct Windows {
    node: &'static str,
    length: Duration,
    samples: [Vec<Usage>; WINDOWS],
}

impl Windows {
    pub(super) fn new(node: &'static str, length: Duration) -> Self {
        Self { node, length, samples: Default::default() }
    }

    /// Adds a sample to the window of its time since the start.
    pub(super) fn add(&mut self, time: Duration, sample: Usage) {
        let window = WINDOWS * time.as_millis() as usize / self.length.as_millis() as usize;
        self.samples[window.min(WINDOWS - 1)].push(sample);
    }

    /// Returns for each figure whether its mean has grown too much, and a description.
    fn changes(&self) -> [(bool, String); NAMES.len()] {
        array::from_fn(|at| {
            let [early, late] = [BASELINES[at], WINDOWS - 1].map(|window| Usage::mean(&self.samples[window]).0[at]);
            let growth = 100.0 * (late - early) / early;
            let is_leak = growth > GROWTH_MAX_PERCENT && late - early >= GROWTH_MIN[at];
            (is_leak, format!("{}: from {early:.1} to {late:.1} {}, {growth:+.1} %", self.node, NAMES[at]))
        })
    }

    /// Describes each figure that has grown by more than [`GROWTH_MAX_PERCENT`].
    pub(super) fn leaks(&self) -> Vec<String> {
        self.changes().into_iter().filter_map(|(is_leak, text)| is_leak.then_some(text)).collect()
    }
}

impl fmt::Display for Windows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.changes().iter().try_for_each(|(_, text)| writeln!(f, "{text}"))
    }
}

#[test]
fn steady_growth_is_a_leak_but_warming_up_is_not() {
    let leaks = |usage: &dyn Fn(f64) -> [f64; 5]| {
        let mut windows = Windows::new("fake", Duration::from_secs(1800));
        (0..120).for_each(|round| windows.add(Duration::from_secs(15) * round, Usage(usage((round + 1).into()))));
        windows.leaks()
    };
    assert!(leaks(&|round| [1000.0 * round.min(20.0), 5000.0 + round, 60.0 + round % 2.0, 4.0, 90.0]).is_empty());
    let descriptor_in_each_round = leaks(&|round| [20_000.0, 5000.0, 60.0 + round, 4.0, 90.0]);
    assert_eq!(descriptor_in_each_round, ["fake: from 90.5 to 170.5 descriptors, +88.4 %"]);
    let small_leak = leaks(&|round| [20_000.0 + 20.0 * round, 5000.0 + 20.0 * round, 60.0, 4.0, 90.0]);
    assert_eq!(small_leak, ["fake: from 6410.0 to 7210.0 KiB anonymous, +12.5 %"]);
}
