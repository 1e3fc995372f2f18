//! Describes the machine, and prepares it for measuring.

use std::path::Path;
use std::{fs, thread};

use anyhow::bail;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, sched_getaffinity};

const DESCRIPTORS: u64 = 65_536;

/// The assignment of the available CPU cores to the proxies and the load.
#[derive(Debug, Clone, Copy)]
pub struct Cores {
    /// For the worker of each proxy.
    pub proxy: usize,
    /// For a second worker. On a machine with two cores, this is the core of the load.
    pub second: usize,
    /// For load generators and origins.
    pub load: usize,
}

/// Divides the cores that this process may use.
pub fn cores() -> anyhow::Result<Cores> {
    let allowed = sched_getaffinity(None)?;
    let all: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect();
    match all[..] {
        [proxy, .., load] => Ok(Cores { proxy, second: all[1], load }),
        _ => bail!("this benchmark needs two cores: one for the proxies and one for their load"),
    }
}

/// Raises the limit of open files as far as possible, up to [`DESCRIPTORS`], and returns it. During a storm a proxy
/// needs two descriptors per client.
pub fn raise_descriptors() -> u64 {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let own = Rlimit { current: Some(DESCRIPTORS), maximum: Some(maximum.unwrap_or(DESCRIPTORS).max(DESCRIPTORS)) };
    if setrlimit(Resource::Nofile, own).is_err() {
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    }
    getrlimit(Resource::Nofile).current.unwrap_or(DESCRIPTORS)
}

/// A guard for high scheduling priority, so that other programs of the machine do not disturb the measurement. Kernels
/// with autogroup scheduling share the CPU among sessions first, so the session's priority is raised too, until the
/// guard is dropped.
pub struct Priority;

impl Priority {
    const SESSION: &str = "/proc/self/autogroup";

    /// Raises the priority. `None` if that is not allowed.
    pub fn take() -> Option<Self> {
        rustix::process::nice(-10).ok()?;
        let is_by_session = Path::new(Self::SESSION).exists();
        (!is_by_session || fs::write(Self::SESSION, "-10").is_ok()).then_some(Self)
    }
}

impl Drop for Priority {
    fn drop(&mut self) {
        let _ = fs::write(Self::SESSION, "0");
    }
}

/// Describes the machine: CPU, cores, memory, kernel and load.
pub fn describe() -> String {
    let read = |path: &str| fs::read_to_string(Path::new(path)).unwrap_or_default();
    let cpu = read("/proc/cpuinfo");
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ").map(|(_, model)| model));
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let memory = read("/proc/meminfo");
    let memory = memory.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) >> 20;
    let load = read("/proc/loadavg");
    format!(
        "{}, {} cores, {memory} GiB, Linux {}, load {}",
        model.unwrap_or("an unknown processor"),
        cpu.matches("processor\t").count().max(cores),
        read("/proc/sys/kernel/osrelease").trim(),
        load.split(' ').next().unwrap_or_default()
    )
}
