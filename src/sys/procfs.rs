//! Reads sockets, processes and the memory limit from `/proc`: see proc(5).
//!
//! The sockets are those of this network namespace. Their tables are read line by line, so that memory use does not
//! grow with the number of connections.

use std::collections::{BTreeSet, HashSet};
use std::ffi::c_int;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use procfs::net::{TcpNetEntries, TcpNetEntry, TcpState};
use procfs::process::MountInfo;
use procfs::{Current as _, FromBufReadSI as _, Meminfo, ProcessCGroup};

/// A TCP or UDP socket of any process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Socket {
    /// The local address.
    pub address: SocketAddr,
    /// The inode number, which identifies the socket. It is 0 if no process has the socket, as in TIME_WAIT.
    pub inode: u64,
    /// The id of the user that owns the socket.
    pub user: u32,
}

impl From<TcpNetEntry> for Socket {
    fn from(entry: TcpNetEntry) -> Self {
        Self { address: entry.local_address, inode: entry.inode, user: entry.uid }
    }
}

/// Returns the TCP sockets that listen on `port`. The kernel lists listening sockets first, so this stops reading at
/// the first connection, and stays fast even with many connections.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn tcp_listeners(port: u16) -> io::Result<Vec<Socket>> {
    let entries = tables("tcp")?.flat_map(listening);
    Ok(entries.filter(|entry| entry.local_address.port() == port).map(Socket::from).collect())
}

/// Whether a client has a TCP connection to one of the local `ports`.
#[must_use]
pub fn has_tcp_client(ports: &BTreeSet<u16>) -> bool {
    let mut entries = tables("tcp").into_iter().flatten().flatten().filter_map(|line| parse(&line));
    entries.any(|entry| entry.state == TcpState::Established && ports.contains(&entry.local_address.port()))
}

/// Returns the IPv6 addresses of this machine that are unsuitable for DNS records: temporary (RFC 8981), deprecated, or
/// without a successful duplicate address detection.
#[must_use]
pub fn unstable_ipv6_addresses() -> Vec<Ipv6Addr> {
    fs::read_to_string("/proc/net/if_inet6").unwrap_or_default().lines().filter_map(unstable_address).collect()
}

/// Parses a line of `/proc/net/if_inet6`, and returns its address if that is unstable. The columns are address,
/// interface, prefix length, scope and flags, all hexadecimal.
fn unstable_address(line: &str) -> Option<Ipv6Addr> {
    /// `IFA_F_TEMPORARY`, `IFA_F_DADFAILED`, `IFA_F_DEPRECATED` and `IFA_F_TENTATIVE` in `linux/if_addr.h`.
    const UNSTABLE: u32 = 0x01 | 0x08 | 0x20 | 0x40;

    let mut words = line.split_whitespace();
    let address = u128::from_str_radix(words.next()?, 16).ok()?;
    let flags = u32::from_str_radix(words.nth(3)?, 16).ok()?;
    (flags & UNSTABLE != 0).then(|| address.into())
}

/// Returns the UDP sockets at `port` that are not connected. Servers have such sockets.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn udp_listeners(port: u16) -> io::Result<Vec<Socket>> {
    Ok(entries_at("udp", port)?.filter(|entry| entry.state == TcpState::Close).map(Socket::from).collect())
}

/// Returns all TCP and UDP sockets with the local port `port`, including connections. This is slow on a busy machine,
/// because it reads one line for each of its sockets.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn sockets_at(port: u16) -> io::Result<Vec<Socket>> {
    Ok(entries_at("tcp", port)?.chain(entries_at("udp", port)?).map(Socket::from).collect())
}

/// Returns the socket at `own` that is connected to `peer`, or `None` if there is none. `protocol` is `tcp` or `udp`.
/// This is slow on a busy machine, because it reads one line for each of its sockets.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn connected_socket(protocol: &str, own: SocketAddr, peer: SocketAddr) -> io::Result<Option<Socket>> {
    let equals = |listed: SocketAddr, wanted: SocketAddr| {
        listed.ip().to_canonical() == wanted.ip() && listed.port() == wanted.port()
    };

    let mut entries = entries_at(protocol, own.port())?;
    Ok(entries.find(|entry| equals(entry.local_address, own) && equals(entry.remote_address, peer)).map(Socket::from))
}

/// Returns the lines of the IPv4 table and of the IPv6 table of `protocol`, without their headings.
fn tables(protocol: &str) -> io::Result<impl Iterator<Item = impl Iterator<Item = String>>> {
    let ipv4 = File::open(format!("/proc/self/net/{protocol}"))?;
    // Ignore a missing IPv6 table: a machine without IPv6 does not have the file.
    let ipv6 = File::open(format!("/proc/self/net/{protocol}6")).ok();
    Ok([ipv4].into_iter().chain(ipv6).map(|file| BufReader::new(file).lines().skip(1).map_while(Result::ok)))
}

/// Parses the lines of a table such as `/proc/net/tcp`, and returns the listening sockets. Stops at the first other
/// socket, because the kernel lists listeners first.
fn listening(lines: impl Iterator<Item = String>) -> impl Iterator<Item = TcpNetEntry> {
    lines.filter_map(|line| parse(&line)).take_while(|entry| entry.state == TcpState::Listen)
}

fn entries_at(protocol: &str, port: u16) -> io::Result<impl Iterator<Item = TcpNetEntry>> {
    // Search each line for the port as text first, which is cheaper than parsing it.
    let text = format!(":{port:04X} ");
    let lines = tables(protocol)?.flatten().filter(move |line| line.contains(&text));
    Ok(lines.filter_map(|line| parse(&line)).filter(move |entry| entry.local_address.port() == port))
}

/// Parses a line of a table. The tables for UDP have the same columns and states as those for TCP.
fn parse(line: &str) -> Option<TcpNetEntry> {
    // Prepend an empty heading: the parser expects a whole table, and skips its first line.
    let table = format!("\n{line}");
    TcpNetEntries::from_buf_read(table.as_bytes(), procfs::current_system_info()).ok()?.0.pop()
}

/// Returns the ephemeral ports, which the kernel assigns to outgoing connections. `None` if they cannot be read.
#[must_use]
pub fn ephemeral_ports() -> Option<RangeInclusive<u16>> {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut ports = text.split_whitespace().map_while(|port| port.parse().ok());
    Some(ports.next()?..=ports.next()?)
}

/// Returns the number of open file descriptors of this process. `None` if `/proc` cannot be read.
#[must_use]
pub fn open_descriptors() -> Option<usize> {
    // Count the entries directly, because the crate `procfs` counts too many before Linux 6.2. Subtract the file
    // descriptor that reads the directory.
    Some(fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1))
}

/// Returns the memory that this process may use, in bytes: that of the machine, or the lowest limit of its cgroup and
/// of the cgroups above it. `None` if `/proc` cannot be read.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    let machine = Meminfo::current().ok().map(|info| info.mem_total);
    let cgroup = || {
        let process = procfs::process::Process::myself().ok()?;
        cgroup_memory_limit(&process.cgroups().ok()?.0, &process.mountinfo().ok()?.0)
    };
    machine.into_iter().chain(cgroup()).min()
}

/// Returns the lowest memory limit of `groups` and their parents, in version 1 or 2 of cgroups. `None` without a limit.
fn cgroup_memory_limit(groups: &[ProcessCGroup], mounts: &[MountInfo]) -> Option<u64> {
    let limit_in = |mount: &MountInfo| {
        let (group, files) = match mount.fs_type.as_str() {
            "cgroup2" => (groups.iter().find(|group| group.hierarchy == 0)?, &["memory.max", "memory.high"][..]),
            "cgroup" if mount.super_options.contains_key("memory") => {
                let has_memory = |group: &&ProcessCGroup| group.controllers.iter().any(|name| name == "memory");
                (groups.iter().find(has_memory)?, &["memory.limit_in_bytes"][..])
            }
            _ => return None,
        };

        // Make the path relative to the mount's root: a container may have mounted only its own part of the hierarchy.
        let path = Path::new(&group.pathname).strip_prefix(&mount.root).ok()?;
        let files = path.ancestors().flat_map(|path| files.iter().map(move |file| path.join(file)));

        // Skip files that contain no number: without a limit, a file contains `max`.
        files.filter_map(|file| fs::read_to_string(mount.mount_point.join(file)).ok()?.trim().parse().ok()).min()
    };

    mounts.iter().filter_map(limit_in).min()
}

/// Returns all processes that are visible to this process. Each item holds a file descriptor, so do not collect them.
pub fn processes() -> impl Iterator<Item = Process> {
    procfs::process::all_processes().into_iter().flatten().flatten().map(Process)
}

/// The process that has a socket open. It is displayed as `nginx (process 12)`.
#[derive(Debug)]
pub struct SocketOwner {
    /// The name of the program.
    pub name: String,
    /// The process id.
    pub id: u32,
}

impl SocketOwner {
    /// Finds a process that has one of the sockets. Returns `None` if none is visible: only root may look into the
    /// processes of other users.
    #[must_use]
    pub fn of(sockets: &[Socket]) -> Option<Self> {
        let process = processes().find(|process| process.has_any(sockets))?;
        Some(Self { name: process.stat()?.name, id: process.id() })
    }
}

impl std::fmt::Display for SocketOwner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} (process {})", self.name, self.id)
    }
}

/// A process. Each method reads `/proc` again, and returns an empty result if the process has exited or is
/// inaccessible.
#[derive(Debug)]
pub struct Process(procfs::process::Process);

/// The main facts about a process, from `/proc/PID/stat`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stat {
    /// The name of the program, at most 15 bytes.
    pub name: String,
    /// The id of the parent process.
    pub parent: u32,
    /// The id of the process group.
    pub group: u32,
    /// The start time of the process, in clock ticks since the machine booted.
    pub started: u64,
}

/// The device and the inode of a file.
pub type FileId = (u64, u64);

impl Process {
    /// Returns this process. `None` if `/proc` cannot be read.
    #[must_use]
    pub fn current() -> Option<Self> {
        procfs::process::Process::myself().ok().map(Self)
    }

    /// Returns the process with this id. `None` if there is none.
    #[must_use]
    pub fn with_id(id: u32) -> Option<Self> {
        procfs::process::Process::new(id.try_into().ok()?).ok().map(Self)
    }

    /// Returns the process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.0.pid.cast_unsigned()
    }

    /// Reads `/proc/PID/stat`. Returns `None` if the process has exited, even if it is still a zombie that waits to be
    /// reaped.
    #[must_use]
    pub fn stat(&self) -> Option<Stat> {
        let stat = self.0.stat().ok().filter(|stat| stat.state != 'Z')?;
        Some(Stat {
            name: stat.comm,
            parent: stat.ppid.cast_unsigned(),
            group: stat.pgrp.cast_unsigned(),
            started: stat.starttime,
        })
    }

    /// Returns the words of the command line. A process may have replaced them by a title, as nginx does.
    #[must_use]
    pub fn command_line(&self) -> Vec<String> {
        self.0.cmdline().unwrap_or_default()
    }

    /// Returns the id of the real user.
    #[must_use]
    pub fn user(&self) -> Option<u32> {
        Some(self.0.status().ok()?.ruid)
    }

    /// Returns whether the process has a PID namespace of its own, as in a container.
    #[must_use]
    pub fn is_in_container(&self) -> bool {
        self.0.status().is_ok_and(|status| status.nspid.is_some_and(|ids| ids.len() > 1))
    }

    /// Returns whether the process is in another network namespace than this one.
    ///
    /// Only its owner may read the link `ns/net`. But each namespace has its own inodes for the files in `net`.
    #[must_use]
    pub fn has_other_network(&self) -> bool {
        let inode = |process: &str| Some(rustix::fs::stat(format!("/proc/{process}/net/dev")).ok()?.st_ino);
        inode("self").zip(inode(&self.id().to_string())).is_some_and(|(own, other)| own != other)
    }

    /// Returns the soft limit `RLIMIT_LOCKS`, or `None` if there is none.
    #[must_use]
    pub fn lock_limit(&self) -> Option<u64> {
        let text = fs::read_to_string(format!("/proc/{}/limits", self.id())).ok()?;
        text.lines().find_map(|line| line.strip_prefix("Max file locks"))?.split_whitespace().next()?.parse().ok()
    }

    /// Returns the working directory.
    #[must_use]
    pub fn working_directory(&self) -> Option<PathBuf> {
        self.0.cwd().ok()
    }

    /// Returns the identity of the file that the process executes, even if that file was deleted. `None` if this
    /// process may not look into the other one.
    #[must_use]
    pub fn binary(&self) -> Option<FileId> {
        let file = fs::metadata(format!("/proc/{}/exe", self.id())).ok()?;
        Some((file.dev(), file.ino()))
    }

    /// Returns the resident set size (RSS) in bytes.
    #[must_use]
    pub fn resident_bytes(&self) -> Option<u64> {
        Some(self.0.statm().ok()?.resident * procfs::page_size())
    }

    /// Returns whether the process ignores a signal with a number from 1 to 31.
    #[must_use]
    pub fn ignores_signal(&self, signal: c_int) -> bool {
        self.0.stat().is_ok_and(|stat| has_signal(stat.sigignore, signal))
    }

    /// Returns whether the process has a handler for a signal with a number from 1 to 31.
    #[must_use]
    pub fn handles_signal(&self, signal: c_int) -> bool {
        self.0.stat().is_ok_and(|stat| has_signal(stat.sigcatch, signal))
    }

    /// Returns whether the process has one of `sockets` open. Only root may look into the processes of other users.
    #[must_use]
    pub fn has_any(&self, sockets: &[Socket]) -> bool {
        if sockets.is_empty() {
            return false;
        }

        let names: HashSet<PathBuf> =
            sockets.iter().map(|socket| format!("socket:[{}]", socket.inode).into()).collect();

        // Read the links directly, which takes one system call per file descriptor. The crate `procfs` makes four.
        let mut descriptors = fs::read_dir(format!("/proc/{}/fd", self.id())).into_iter().flatten().flatten();
        descriptors.any(|entry| fs::read_link(entry.path()).is_ok_and(|target| names.contains(&target)))
    }
}

/// Returns whether a signal mask of `/proc/PID/stat` has `signal`. Such a mask lacks the real-time signals, from 32 on.
fn has_signal(mask: u64, signal: c_int) -> bool {
    (1..=31).contains(&signal) && mask & (1 << (signal - 1)) != 0
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::process::{Command, Stdio};

    use super::*;
    use crate::testing::until;

    const LISTENER: &str =
        "   1: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1000        0 4711 1 0";

    #[test]
    fn lowest_memory_limit_of_all_cgroups_counts() {
        let directory = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| fs::write(directory.path().join(file), text).unwrap();
        let limit = |hierarchy, path: &str, root: &str, kind: &str| {
            let group = ProcessCGroup { hierarchy, controllers: vec!["memory".to_owned()], pathname: path.to_owned() };
            let line = format!("30 20 0:26 {root} {} rw - {kind}", directory.path().display());
            cgroup_memory_limit(&[group], &[MountInfo::from_line(&line).unwrap()])
        };
        fs::create_dir_all(directory.path().join("slice/unit")).unwrap();
        let version_2 = || limit(0, "/slice/unit", "/", "cgroup2 cgroup2 rw");

        write("slice/unit/memory.max", "max\n");
        assert_eq!(version_2(), None);
        write("slice/memory.max", "900\n");
        assert_eq!(version_2(), Some(900));
        write("slice/unit/memory.high", "800\n");
        assert_eq!(version_2(), Some(800));

        write("memory.limit_in_bytes", "700\n");
        assert_eq!(limit(4, "/docker/abc", "/docker/abc", "cgroup cgroup rw,memory"), Some(700));
        assert_eq!(limit(4, "/docker/abc", "/docker/abc", "cgroup cgroup rw,cpu"), None);

        assert!(memory_limit().is_some_and(|bytes| bytes > 1 << 20));
    }

    #[test]
    fn temporary_ipv6_address_is_unstable() {
        let line = |flags: &str| format!("20010db8000000000000000000000001 02 40 00 {flags}     eth0");
        assert_eq!(unstable_address(&line("01")), "2001:db8::1".parse().ok());
        assert_eq!([unstable_address(&line("80")), unstable_address(&line("00"))], [None, None]);
    }

    #[test]
    fn kernel_lists_are_read() {
        let read = |line| parse(line).map(|entry| (entry.local_address, entry.state, entry.inode));
        let v6 = "   0: 00000000000000000000000001000000:0050 00000000000000000000000000000000:0000 0A \
                  00000000:00000000 00:00000000 00000000     0        0 4712 1 0";
        if cfg!(target_endian = "little") {
            assert_eq!(read(LISTENER), Some(("127.0.0.1:8080".parse().unwrap(), TcpState::Listen, 4711)));
            assert_eq!(read(v6), Some(("[::1]:80".parse().unwrap(), TcpState::Listen, 4712)));
        }

        for line in ["", "  sl  local_address rem_address   st", "0: x:y z 0A 0 0 0 0 0 1", "0: 01:50 0 0A 0 0 0 0 0 1"]
        {
            assert_eq!(read(line), None, "{line}");
        }
    }

    #[test]
    fn search_for_listeners_stops_at_the_first_connection() {
        let connections = std::iter::repeat_n(LISTENER.replace(" 0A ", " 01 "), 100_000);
        let mut table = [LISTENER.to_owned()].into_iter().chain(connections);
        assert_eq!(listening(&mut table).count(), 1);
        assert_eq!(table.count(), 99_999);
    }

    #[test]
    fn connection_is_a_socket_but_no_listener() {
        // Use an address of its own, so that no socket of another test has the same address and port.
        let listener = TcpListener::bind("127.0.0.72:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _connection = (TcpStream::connect(address).unwrap(), listener.accept().unwrap());

        let inodes = |sockets: Vec<Socket>| -> HashSet<u64> {
            sockets.iter().filter(|socket| socket.address == address).map(|socket| socket.inode).collect()
        };

        let listeners = tcp_listeners(address.port()).unwrap();
        assert!(Process::current().unwrap().has_any(&listeners));
        assert_eq!(inodes(listeners).len(), 1);
        // Retry, because the kernel may skip a line of its table while other sockets close.
        until("both sockets are listed", || inodes(sockets_at(address.port()).unwrap()).len() == 2);
    }

    #[test]
    fn child_is_described_until_it_ends() {
        let script = "trap '' USR1; read line";
        let mut child = Command::new("sh").args(["-c", script]).current_dir("/").stdin(Stdio::piped()).spawn().unwrap();
        let process = processes().find(|process| process.id() == child.id()).unwrap();

        until("the shell ignores USR1", || process.ignores_signal(rustix::process::Signal::USR1.as_raw()));
        assert!(!process.ignores_signal(rustix::process::Signal::USR2.as_raw()));
        assert_eq!(process.command_line(), ["sh", "-c", script]);
        assert_eq!(process.working_directory(), Some("/".into()));
        assert_eq!(process.stat().unwrap().parent, std::process::id());
        assert!(process.resident_bytes().unwrap() > 4096);

        child.kill().unwrap();
        until("the zombie counts as ended", || process.stat().is_none());
        child.wait().unwrap();
    }
}
