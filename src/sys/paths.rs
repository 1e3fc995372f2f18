//! Opens the paths in a configuration without lending scrimp's permissions to another user (the confused deputy
//! problem).
//!
//! A user who can change a part of a path can put a symbolic link there, for example to the cluster key. So this module
//! resolves a path itself, one component at a time, and keeps each directory open. Nothing can then change between the
//! check and the use. The rules are:
//!
//! - **After another user's link, each component must belong to that user, or be accessible to all users.** A link
//!   counts as its owner's. If root or scrimp's user owns it, it counts as a link of the user who controls its
//!   directory, because that user could have moved it there.
//! - **A file that is served to clients must be readable by all users**, or belong to the user who owns its directory.
//!   This also applies to everything after any link, even root's, because a release can contain links.
//! - **A link below a served directory must be relative, and stay in that directory.** For `scrimp php`, a link of the
//!   site's administrator may lead anywhere, and its target takes the place of that directory.
//! - **A socket behind another user's link must belong to that user**, and no socket may belong to a scrimp node.
//! - **A socket's file name must not be a link of root that leaves its directory**, because the root user of a
//!   container can create such a link.
//! - **A named pipe must be in a place that only root controls**, because opening it blocks.
//!
//! The directories before the first link need not be accessible to other users: the administrator has configured them.
//! An error page in a place that only root controls need not be readable by all users. The request log needs write
//! permission in place of read permission, and no link in a seed store leads out of its directory.
//! Other code must not open a path by itself. `tests/parts/invariants.rs` lists the exceptions.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixListener;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, LazyLock};

use rustix::fs::{CWD, Mode, OFlags, PROC_SUPER_MAGIC, fstatfs, openat, readlinkat};
use rustix::io::Errno;
use rustix::process::geteuid;
use scrimp_model::Failure;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixStream;

use crate::procfs::Process;
use crate::users;

/// Maximum number of links in one path, as in the kernel: see `path_resolution(7)`.
const LINKS_MAX: usize = 40;

/// The paths that refer to this process's own file descriptors. They are magic links that only the kernel can follow.
const DESCRIPTORS: [&str; 5] = ["/dev/stdin", "/dev/stdout", "/dev/stderr", "/dev/fd", "/proc/self/fd"];

/// The permission bits that let the group or all users write.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// The reason why a path is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// scrimp reads the file for its own use.
    Read,
    /// scrimp writes to the file, or creates files in the directory.
    Write,
    /// scrimp serves the content to clients.
    Publish,
    /// A site's own program serves the content to clients. It has no permissions but those of the site, so only the
    /// rule for links applies. The links that the program itself can create, as among its uploads, are not trusted.
    PublishAsSite {
        /// The owner of the site's directory. This user can replace the code anyway, and is therefore trusted like root.
        administrator: Option<u32>,
    },
}

/// Returns whether `error` means that a path breaks a rule of this module, as opposed to an error of the operating
/// system. Such a refusal wraps a [`Failure`] with a suggested fix.
#[must_use]
pub fn is_refusal(error: &io::Error) -> bool {
    error.get_ref().is_some_and(<dyn std::error::Error + Send + Sync>::is::<Failure>)
}

fn refuse(failure: Failure) -> io::Error {
    io::Error::other(failure)
}

/// Opens a file for reading.
///
/// # Errors
/// An error of the operating system, or a [refusal](is_refusal) if the path is unsafe.
pub fn open(path: &Path) -> io::Result<File> {
    if is_descriptor(path) {
        return File::open(path);
    }
    Resolved::new(path, Purpose::Read)?.open(OFlags::RDONLY)
}

/// Reads a file of at most `bytes_max` bytes.
///
/// # Errors
/// As for [`open`], or if the file is larger.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    read_limited(open(path)?, bytes_max)
}

/// Reads all of `reader`. Fails if it has more than `bytes_max` bytes.
pub(crate) fn read_limited(reader: impl io::Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::new(ErrorKind::FileTooLarge, format!("the file has more than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Like [`read`], but on tokio's pool of blocking threads.
///
/// # Errors
/// As for [`read`].
pub async fn read_async(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || read(&path, bytes_max)).await?
}

/// Opens a file for appending. Creates it with the permissions `mode` if it does not exist.
///
/// # Errors
/// An error of the operating system, or a [refusal](is_refusal) if the path is unsafe.
pub fn append(path: &Path, mode: u32) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CLOEXEC;
    if is_descriptor(path) {
        return Ok(rustix::fs::open(path, flags, Mode::empty())?.into());
    }

    match Resolved::new(path, Purpose::Write) {
        Ok(resolved) => resolved.open(flags),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Err(error) };
            let parent = Resolved::new(parent, Purpose::Write)?;

            // `EXCL` keeps the kernel from following a link that another user may have put there.
            let flags = flags | OFlags::CREATE | OFlags::EXCL;
            Ok(openat(&parent.last.file, name, flags, Mode::from_raw_mode(mode))?.into())
        }
        Err(error) => Err(error),
    }
}

/// Returns whether `path` refers to one of this process's own file descriptors, as `/dev/stdin` does.
#[must_use]
pub fn is_descriptor(path: &Path) -> bool {
    DESCRIPTORS.iter().any(|start| path.starts_with(start))
}

/// Checks that only root and `user` can put a socket at `path`. A directory that does not exist yet passes.
///
/// # Errors
/// A [refusal](is_refusal) that reports the innermost directory that another user can change.
pub fn check_listen(path: &Path, user: u32) -> io::Result<()> {
    for (depth, directory) in path.ancestors().enumerate().skip(1) {
        let holds_socket = depth == 1;
        if others_can_change(directory, user, holds_socket) {
            return Err(refuse(Failure::new(
                format!("another user can change {}, and so could collect passwords there", directory.display()),
                "use a directory that only scrimp's user can write to: see internal.md",
            )));
        }
    }
    Ok(())
}

/// Returns whether a user other than root, scrimp's user and `user` can change `directory` or the way to it.
/// `holds_socket` says that the socket is directly in `directory`. A directory that cannot be resolved passes.
fn others_can_change(directory: &Path, user: u32, holds_socket: bool) -> bool {
    let Ok(Resolved { last, .. }) = Resolved::new(directory, Purpose::Read) else { return false };
    let is_foreign = |metadata: &Metadata| Maker::owner(metadata).is_some_and(|owner| owner != Maker::User(user));

    // In a sticky directory such as /tmp, another user cannot replace an entry, but can create the socket first. So
    // the sticky bit protects only the directories above the socket's own.
    let is_shared = |part: &Part| {
        let is_socket_directory = holds_socket && part.is(&last.metadata);
        part.is_writable_by_others() && (!part.is_sticky() || is_socket_directory)
    };

    directory.symlink_metadata().is_ok_and(|entry| is_foreign(&entry))
        || last.ancestors().any(|part| is_foreign(&part.metadata) || is_shared(part))
}

/// Listens at a Unix socket that all users may connect to, if they can enter its directory. Replaces a stale socket, at
/// which no process listens.
///
/// # Errors
/// An error of the operating system, or a [refusal](is_refusal) if the path is unsafe. The kind is `AddrInUse` if a
/// process listens at the path, or another kind of file is there.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    check_listen(path, geteuid().as_raw())?;
    let (directory, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?;
    let directory = Resolved::new(directory, Purpose::Read)?;

    let find_socket =
        || Part::open(Some(&directory.last), name).ok().filter(|part| part.metadata.file_type().is_socket());
    let is_stale = |part: Part| {
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None);
        let connected = socket.and_then(|socket| socket.connect(&SockAddr::unix(part.stable_path())?));
        connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    if find_socket().is_some_and(is_stale) {
        std::fs::remove_file(directory.stable_path().join(name))?;
    }

    // Bind to the configured path, not to its equivalent below `/proc/self/fd`. After an upgrade, the new process
    // identifies the inherited socket by the path to which it is bound.
    let listener = UnixListener::bind(path)?;
    let socket = find_socket().ok_or(ErrorKind::NotFound)?;
    std::fs::set_permissions(socket.stable_path(), Permissions::from_mode(0o666))?;
    Ok(listener)
}

/// Connects to the Unix socket of an application, and checks its peer (`SO_PEERCRED`) before any byte is sent.
///
/// # Errors
/// An error of the operating system, or a [refusal](is_refusal) if the path or the peer is unsafe. The kind is
/// `WouldBlock` while the listen queue is full.
pub(crate) async fn connect(path: &Path) -> io::Result<UnixStream> {
    let (directory, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?;
    let directory = Resolved { purpose: Purpose::Write, ..Resolved::new(directory, Purpose::Read)? };
    let socket = directory.clone().walk(name.as_ref())?;

    let stream = UnixStream::connect(socket.stable_path()).await?;
    let peer = stream.peer_cred()?;
    let real = socket.path();

    if let Some(link) = &socket.link
        && link.maker != Maker::User(peer.uid())
    {
        return Err(refuse(Failure::new(
            format!(
                "the link {} leads to {}, a socket of another user ({})",
                link.path.display(),
                real.display(),
                users::name_of(peer.uid())
            ),
            "if that is the application, specify the socket without the link",
        )));
    }

    if peer.pid().is_some_and(|id| is_node(id.cast_unsigned())) {
        return Err(refuse(Failure::new(
            format!("{} is a socket of scrimp itself", real.display()),
            "name that of the application",
        )));
    }

    // The root user of a container can create a link that looks trusted. Follow it only within its directory.
    let stays_in_directory = socket.last.ancestors().any(|part| part.is(directory.metadata()));
    if socket.link.is_none() && !stays_in_directory {
        return Err(refuse(Failure::new(
            format!("the link {} leads to {}, outside of its directory", path.display(), real.display()),
            "if that is the application, specify the socket without the link",
        )));
    }

    Ok(stream)
}

/// Returns whether the process `id` runs `scrimp lb` or `scrimp backend`, from a binary with the same file name as this
/// process.
fn is_node(id: u32) -> bool {
    let own = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    match Process::with_id(id).map(|process| process.command_line()).as_deref() {
        Some([program, command, ..]) => {
            Path::new(program).file_name() == own.file_name() && matches!(command.as_str(), "lb" | "backend")
        }
        _ => false,
    }
}

/// Returns whether `user` is root. The owner of `/` counts too: in a user namespace, the files of the real root have an
/// id other than 0.
fn is_root(user: u32) -> bool {
    static OWNER_OF_TOP: LazyLock<u32> = LazyLock::new(|| Path::new("/").metadata().map_or(0, |top| top.uid()));
    user == 0 || user == *OWNER_OF_TOP
}

/// The untrusted user who may have created a link. Root and the user of this process are trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Maker {
    User(u32),
    /// Several users, or an unknown one.
    Anyone,
}

impl Maker {
    /// Returns the owner of a file, or `None` if that is root or the user of this process.
    fn owner(metadata: &Metadata) -> Option<Self> {
        static OWN_USER: LazyLock<u32> = LazyLock::new(|| geteuid().as_raw());

        let owner = metadata.uid();
        let is_trusted = is_root(owner) || owner == *OWN_USER;
        (!is_trusted).then_some(Self::User(owner))
    }
}

/// One opened component of a path. Its file descriptor (`O_PATH`) pins the file, but allows no reading or writing.
#[derive(Debug)]
struct Part {
    name: OsString,
    file: File,
    metadata: Metadata,
    parent: Option<Arc<Self>>,
}

impl Part {
    fn open(parent: Option<&Arc<Self>>, name: &OsStr) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(match parent {
            Some(parent) => openat(&parent.file, name, flags, Mode::empty())?,
            None => openat(CWD, name, flags, Mode::empty())?,
        });
        Ok(Self { name: name.to_owned(), metadata: file.metadata()?, file, parent: parent.cloned() })
    }

    /// Returns this part and the directories above it, the innermost first.
    fn ancestors(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |part| part.parent.as_deref())
    }

    fn path(&self) -> PathBuf {
        let names: Vec<&OsString> = self.ancestors().map(|part| &part.name).collect();
        names.into_iter().rev().collect()
    }

    /// Returns a path below `/proc/self/fd` that leads to this opened path component, even if it is renamed or
    /// replaced.
    fn stable_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    /// Returns whether `other` is the metadata of the same file as this path component.
    fn is(&self, other: &Metadata) -> bool {
        (self.metadata.dev(), self.metadata.ino()) == (other.dev(), other.ino())
    }

    fn is_writable_by_others(&self) -> bool {
        self.metadata.mode() & WRITABLE_BY_OTHERS != 0
    }

    fn is_sticky(&self) -> bool {
        self.metadata.mode() & Mode::SVTX.bits() != 0
    }

    /// Returns the untrusted user who can replace entries in this directory, or else in the nearest directory above it
    /// that has such a user. `None` means that only trusted users control the path.
    fn controller(&self) -> Option<Maker> {
        self.ancestors().find_map(|part| {
            // A sticky directory such as /tmp does not count as shared: only the owner of an entry can replace it.
            let is_shared = part.is_writable_by_others() && !part.is_sticky();
            Maker::owner(&part.metadata).or_else(|| is_shared.then_some(Maker::Anyone))
        })
    }
}

/// The first untrusted link in a path. The rest of the path must be accessible to the user who may have created it.
#[derive(Debug, Clone)]
struct UntrustedLink {
    path: Arc<Path>,
    /// The user who may have created the link, and whose permissions therefore apply to the rest of the path. Becomes
    /// `Anyone` if the path later has a link from a different user.
    maker: Maker,
    /// The directory that contains the link. It is part of the path that the administrator has configured, so the
    /// link's target may pass through it and its parents even if the link's creator (`maker`) cannot access them.
    directory: Arc<Part>,
}

/// A file or directory whose path has passed the checks.
#[derive(Debug, Clone)]
pub struct Resolved {
    purpose: Purpose,
    /// The last component of the path, which links to the directories above it.
    last: Arc<Part>,
    link: Option<UntrustedLink>,
    /// The directory that the path must not leave. Set by [`Resolved::below`].
    base: Option<Arc<Part>>,
    links_followed: usize,
}

impl Resolved {
    /// Resolves and checks a path. Blocks on file system I/O.
    ///
    /// # Errors
    /// An error of the operating system, or a [refusal](is_refusal) if the path is unsafe.
    pub fn new(path: &Path, purpose: Purpose) -> io::Result<Self> {
        let start = Arc::new(Part::open(None, OsStr::new(if path.is_absolute() { "/" } else { "." }))?);
        let relative = path.trim_prefix("/");
        Self { purpose, last: start, link: None, base: None, links_followed: 0 }.walk(relative)
    }

    /// Resolves a relative path in this directory.
    ///
    /// # Errors
    /// As for [`Resolved::new`]. A link that is absolute or leaves the directory is a [refusal](is_refusal), unless
    /// [`Purpose::PublishAsSite`] trusts its owner.
    pub fn below(&self, path: &Path) -> io::Result<Self> {
        Self { base: Some(Arc::clone(&self.last)), links_followed: 0, ..self.clone() }.walk(path)
    }

    /// Returns the metadata of the file or directory that the path leads to.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.last.metadata
    }

    /// Returns the path without links, for messages and comparisons.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.last.path()
    }

    /// Returns a path below `/proc/self/fd` that leads to this file while this value exists, even if other users change
    /// the original path.
    #[must_use]
    pub fn stable_path(&self) -> PathBuf {
        self.last.stable_path()
    }

    /// Opens a regular file for reading.
    ///
    /// # Errors
    /// If it is another kind of file, or this process may not read it.
    pub fn open_regular(&self) -> io::Result<File> {
        if !self.metadata().is_file() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
        }
        self.open(OFlags::RDONLY)
    }

    fn open(&self, flags: OFlags) -> io::Result<File> {
        let is_untrusted_pipe =
            self.metadata().file_type().is_fifo() && (self.link.is_some() || self.last.controller().is_some());
        if is_untrusted_pipe {
            let path = self.path();
            return Err(refuse(Failure::new(
                format!("{} is a named pipe that another user controls", path.display()),
                "put a file there",
            )));
        }

        Ok(rustix::fs::open(self.stable_path(), flags | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    /// Resolves the relative `path` from the current position, and checks each component.
    fn walk(mut self, path: &Path) -> io::Result<Self> {
        let mut rest = path.to_owned();
        let mut last_link = None;

        loop {
            let mut components = rest.components();
            let Some(component) = components.next() else { break };
            let mut next = components.as_path().to_owned();

            let is_at_base = self.base.as_ref().is_some_and(|base| Arc::ptr_eq(base, &self.last));
            match component {
                Component::CurDir | Component::Prefix(_) => {}
                Component::RootDir if self.base.is_none() => {
                    self.last = Arc::new(Part::open(None, component.as_os_str())?);
                }
                Component::ParentDir if !is_at_base => self.go_up()?,
                Component::RootDir | Component::ParentDir => {
                    return Err(self.refuse_to_leave(last_link.as_deref().unwrap_or(path)));
                }
                Component::Normal(name) => {
                    let part = Part::open(Some(&self.last), name)?;

                    // Treat a hard link like a symbolic one: any user who can write to the directory may have made it.
                    let is_hard_link = !part.metadata.is_dir() && part.metadata.nlink() > 1;
                    if part.metadata.is_symlink() || is_hard_link {
                        self.note_link(&part);
                    }

                    if part.metadata.is_symlink() {
                        let target = self.read_link(&part)?;
                        if self.may_lead_anywhere(&part)? {
                            self = self.leave_for(&target)?;
                        } else {
                            last_link = Some(part.path());
                            next = target.join(next);
                        }
                    } else {
                        self.check(&part, if part.metadata.is_dir() { Mode::XOTH } else { self.needed() })?;
                        self.last = Arc::new(part);
                    }
                }
            }
            rest = next;
        }

        self.check_last(path)?;
        Ok(self)
    }

    /// Returns whether `link` belongs to the administrator of a site that serves itself. Fails for any other link that
    /// is in the target of such a link, because no directory confines it there.
    fn may_lead_anywhere(&self, link: &Part) -> io::Result<bool> {
        let Purpose::PublishAsSite { administrator } = self.purpose else { return Ok(false) };

        let owner = link.metadata.uid();
        let is_trusted = is_root(owner) || Some(owner) == administrator;
        if !is_trusted && self.base.is_none() {
            return Err(self.refuse_to_leave(&link.path()));
        }
        Ok(is_trusted)
    }

    /// Resolves the target of a link that may lead anywhere. The rest of the path must stay in that target.
    fn leave_for(mut self, target: &Path) -> io::Result<Self> {
        let was_confined = self.base.take().is_some();
        let mut resolved = self.walk(target)?;
        resolved.base = was_confined.then(|| Arc::clone(&resolved.last));
        Ok(resolved)
    }

    fn refuse_to_leave(&self, link: &Path) -> io::Error {
        let fix = match self.purpose {
            Purpose::PublishAsSite { .. } => "if you have not created it, remove it. Otherwise create it again as root",
            _ => "put the file there",
        };
        refuse(Failure::new(format!("the link {} is absolute or leaves the directory", link.display()), fix))
    }

    /// Returns the target of `link`. Fails with `ELOOP` if the path has too many links.
    fn read_link(&mut self, link: &Part) -> io::Result<PathBuf> {
        self.links_followed += 1;
        if self.links_followed > LINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        Ok(OsString::from_vec(readlinkat(&link.file, "", Vec::new())?.into_bytes()).into())
    }

    fn go_up(&mut self) -> io::Result<()> {
        self.last = match &self.last.parent {
            Some(parent) => Arc::clone(parent),
            None => {
                let above = Part::open(Some(&self.last), OsStr::new(".."))?;
                Arc::new(Part { name: Path::new(&self.last.name).join("..").into(), parent: None, ..above })
            }
        };
        Ok(())
    }

    /// Restricts the rest of the path to the permissions of the user who may have created `link`.
    fn note_link(&mut self, link: &Part) {
        // The owner of a hard link is that of its target, and says nothing about who created the link.
        let owner = if link.metadata.is_symlink() { Maker::owner(&link.metadata) } else { None };
        let maker = owner.or_else(|| self.last.controller());

        match (&mut self.link, maker) {
            (Some(first), Some(maker)) if first.maker != maker => first.maker = Maker::Anyone,
            // For files that are served to clients, treat even a trusted user's link as untrusted, because a deployed
            // release can contain a link to anywhere.
            (None, _) if maker.is_some() || self.purpose == Purpose::Publish => {
                self.link = Some(UntrustedLink {
                    path: link.path().into(),
                    maker: maker.unwrap_or(Maker::Anyone),
                    directory: Arc::clone(&self.last),
                });
            }
            _ => {}
        }
    }

    /// Returns the permission that the file must grant to all users: write if scrimp opens it for writing, and
    /// otherwise read.
    fn needed(&self) -> Mode {
        if self.purpose == Purpose::Write { Mode::WOTH } else { Mode::ROTH }
    }

    /// Runs the checks that apply only to the last component of `path`.
    fn check_last(&self, path: &Path) -> io::Result<()> {
        // Never serve a file in /proc to clients. Those in /proc/self are readable by all users, but would expose this
        // process. Files in /proc have size 0, so test that first to save a system call for all other files.
        if self.purpose == Purpose::Publish && self.metadata().len() == 0 && self.is_in_proc()? {
            return Err(refuse(Failure::new(
                format!("{} leads into /proc", path.display()),
                "specify a file of the site",
            )));
        }

        // A directory that is opened for writing is one in which scrimp will create files. So check its write
        // permission, as for a file.
        if self.purpose == Purpose::Write && self.metadata().is_dir() {
            self.check(&self.last, Mode::WOTH)
        } else {
            Ok(())
        }
    }

    fn is_in_proc(&self) -> io::Result<bool> {
        Ok(fstatfs(&self.last.file)?.f_type == PROC_SUPER_MAGIC)
    }

    /// Checks that the path component `part` grants the permission `needed` to all users, or belongs to the untrusted
    /// user who controls the path. The check applies only after an untrusted link, and to files that are served to
    /// clients.
    fn check(&self, part: &Part, needed: Mode) -> io::Result<()> {
        let is_published = self.purpose == Purpose::Publish && (self.base.is_some() || !part.metadata.is_dir());
        let user = match &self.link {
            // The kernel's own check is enough for a program that has only the permissions of its site.
            _ if matches!(self.purpose, Purpose::PublishAsSite { .. }) => return Ok(()),
            Some(link) => Some(link.maker),
            // Skip the permission check if the administrator has configured this very path, and no untrusted user can
            // have put the file there.
            None if self.base.is_none() && self.last.controller().is_none() => return Ok(()),
            // Check the directories above published files too. Otherwise a user with permission to rename them could
            // move a directory there that only scrimp can enter.
            None if self.purpose == Purpose::Publish => self.base.as_ref().unwrap_or(&self.last).controller(),
            None => return Ok(()),
        };

        let is_open_to_all = part.metadata.mode() & needed.bits() != 0;
        let belongs_to_user = user == Some(Maker::User(part.metadata.uid()));
        let contains_link = |link: &UntrustedLink| link.directory.ancestors().any(|above| above.is(&part.metadata));
        if is_open_to_all || belongs_to_user || (needed == Mode::XOTH && self.link.as_ref().is_some_and(contains_link))
        {
            return Ok(());
        }

        let path = part.path();
        let path = path.display();
        Err(refuse(match &self.link {
            Some(link) if !is_published => Failure::new(
                format!("the link {} leads to {path}, which is closed to other users", link.path.display()),
                "remove the link, or specify the path without it",
            ),
            _ => Failure::new(format!("{path} is closed to other users"), "if it is not secret, run `chmod o+rX`"),
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::symlink;

    use super::*;

    /// Creates a directory that only its owner may enter. It has a release `v1` behind the link `current`, some secret
    /// files, and links to them.
    fn tree() -> tempfile::TempDir {
        let top = tempfile::tempdir().unwrap();
        let at = |name: &str| top.path().join(name);

        for (name, mode) in [("", 0o700), ("v1", 0o755), ("v1/closed", 0o750), ("etc", 0o755), ("state", 0o750)] {
            fs::create_dir_all(at(name)).unwrap();
            fs::set_permissions(at(name), Permissions::from_mode(mode)).unwrap();
        }

        for (name, mode) in
            [("v1/a", 0o644), ("v1/own", 0o600), ("v1/closed/a", 0o644), ("etc/key", 0o640), ("state/a", 0o644)]
        {
            fs::write(at(name), name).unwrap();
            fs::set_permissions(at(name), Permissions::from_mode(mode)).unwrap();
        }

        let links = [("current", at("v1")), ("to-etc", "etc".into()), ("to-state", "v1/../state".into())];
        let inner = [("v1/b", "a".into()), ("v1/up", "../v1/a".into()), ("v1/abs", at("v1/a")), ("v1/x", "x".into())];
        for (name, target) in links.into_iter().chain(inner).chain([("proc", "/proc/self".into())]) {
            symlink(target, at(name)).unwrap();
        }
        top
    }

    #[test]
    fn visitors_get_only_what_all_users_can_read() {
        let top = tree();
        let publish = |directory: &str, name: &str| {
            let found = Resolved::new(&top.path().join(directory), Purpose::Publish)?.below(name.as_ref())?;
            io::read_to_string(found.open_regular()?)
        };

        for (directory, name, content) in [("current", "a", "v1/a"), ("v1", "b", "v1/a"), ("state", "a", "state/a")] {
            assert_eq!(publish(directory, name).unwrap(), content);
        }

        let closed = [("to-etc", "key"), ("etc", "key"), ("to-state", "a"), ("v1", "own"), ("v1", "closed/a")];
        for (directory, name) in closed.into_iter().chain([("v1", "up"), ("v1", "abs"), ("proc", "maps")]) {
            let error = publish(directory, name).unwrap_err();
            assert!(is_refusal(&error), "{directory} {name}: {error}");
        }

        assert_eq!(publish("v1", "x").unwrap_err().raw_os_error(), Some(Errno::LOOP.raw_os_error()));
        assert_eq!(publish("v1", "none").unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn closed_directory_that_another_user_can_rename_is_not_published() {
        let top = tree();
        let publish = || Resolved::new(&top.path().join("state"), Purpose::Publish);
        publish().unwrap();

        fs::set_permissions(top.path(), Permissions::from_mode(0o770)).unwrap();
        assert!(is_refusal(&publish().unwrap_err()));
    }

    #[tokio::test]
    async fn name_of_a_socket_does_not_lead_out_of_its_directory() {
        let top = tree();
        let at = |name: &str| top.path().join(name);
        let _sockets = ["etc/engine", "v1/blue"].map(|name| UnixListener::bind(at(name)).unwrap());
        symlink("blue", at("v1/web")).and_then(|()| symlink("../etc/engine", at("v1/out"))).unwrap();

        connect(&at("current/web")).await.unwrap();
        assert!(is_refusal(&connect(&at("current/out")).await.unwrap_err()));
    }

    #[test]
    fn named_pipe_in_a_shared_directory_is_not_opened() {
        let top = tree();
        let pipe = top.path().join("pipe");
        rustix::fs::mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();

        // Keep both ends of the pipe open. If `open` wrongly accepted the pipe, the test would then fail instead of
        // blocking forever.
        let _ends = File::options().read(true).write(true).open(&pipe).unwrap();
        open(&pipe).unwrap();

        fs::set_permissions(top.path(), Permissions::from_mode(0o770)).unwrap();
        assert!([open(&pipe), append(&pipe, 0o600)].iter().all(|opened| opened.as_ref().is_err_and(is_refusal)));
    }

    #[test]
    fn link_in_a_shared_directory_leads_to_no_secret() {
        let top = tree();
        let key = top.path().join("to-etc/key");
        let log = top.path().join("to-etc/log");

        assert_eq!(read(&key, 100).unwrap(), b"etc/key");
        assert_eq!(read(&key, 6).unwrap_err().kind(), ErrorKind::FileTooLarge);
        append(&log, 0o600).and_then(|_| append(&log, 0o600)).unwrap();

        fs::set_permissions(top.path(), Permissions::from_mode(0o770)).unwrap();
        assert_eq!(read(&top.path().join("current/a"), 100).unwrap(), b"v1/a");
        for outcome in [open(&key), append(&log, 0o600), append(&log.with_file_name("new"), 0o600)] {
            assert!(is_refusal(&outcome.unwrap_err()));
        }
    }
}
