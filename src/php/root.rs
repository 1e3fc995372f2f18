//! Chooses the file that serves a request's path. It looks up the path's segments on the disk, and never searches the
//! path for the text `.php`.
//!
//! The lookup ends at the first name that is not a directory. The rest of the path belongs to the script.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use http::Request;
use percent_encoding::percent_decode_str;
use rustix::process::geteuid;
use scrimp_files::htaccess::{self, Candidate};
use scrimp_files::{OnceLog, OpenedFile, is_hidden};
use scrimp_sys::paths::{Purpose, Resolved, is_refusal};

use crate::print_fix;

/// The front controller: the script that handles each path that matches no file.
const INDEX: &str = "/index.php";

/// The index of a directory without [`INDEX`]. A site that has only this one has no front controller.
const STATIC_INDEX: &str = "/index.html";

/// Maximum number of directory entries that are searched for `.htaccess` files at the start. That takes about 10 ms.
const SURVEYED_ENTRIES_MAX: usize = 2000;

/// A directory of scripts and static files.
#[derive(Debug)]
pub(crate) struct DocumentRoot {
    /// The path of the directory, with links resolved.
    pub(crate) directory: PathBuf,
    /// The directory as it was opened at the start.
    opened: Resolved,
    /// The rule for the links in the directory.
    purpose: Purpose,
    /// The paths from `--scripts`, at or below which PHP scripts may run. Each is stored both as given and with
    /// symlinks resolved.
    scripts: Vec<PathBuf>,
    has_path_info: bool,
    /// The log for files that are not sent, because of a `.htaccess`, a link or their permissions.
    protections: OnceLog,
    /// The log for scripts that may not run. It has its own limit, because a vulnerability scanner can reach that.
    refusals: OnceLog,
}

/// The result of looking up a request's path.
#[derive(Debug)]
pub(crate) enum Target {
    Script(Script),
    File(OpenedFile),
    /// A directory with an index, whose path lacks the trailing slash.
    AddSlash,
    /// The path has a link that is not followed. The response must not reveal whether the link's target exists.
    BehindUntrustedLink,
    Nothing,
}

/// A PHP script that a request's path resolves to, and that is allowed to run.
#[derive(Debug)]
pub(crate) struct Script {
    /// The script's path in URLs, such as `/wp-admin/index.php`.
    pub(crate) name: String,
    /// The script's file, with links resolved.
    pub(crate) file: PathBuf,
    /// The decoded part of the request's path that follows the script's name. May be empty.
    pub(crate) path_info: Vec<u8>,
}

impl DocumentRoot {
    /// Resolves and checks the directory. An error message says how to fix the problem.
    pub(crate) fn new(given: &Path, scripts: &[String], has_path_info: bool) -> Result<Self, String> {
        const FIX: &str = "specify the directory with the index.php of your site, such as public";

        let cannot_open = |error: io::Error| format!("cannot open {}: {error}: {FIX}", given.display());
        let directory = given.canonicalize().map_err(cannot_open)?;
        check_is_no_release(&directory)?;

        // Never trust the links of the site's own user: an archive that a visitor has uploaded can contain some.
        let owner = directory.metadata().map_err(cannot_open)?.uid();
        let purpose = Purpose::PublishAsSite { administrator: (owner != geteuid().as_raw()).then_some(owner) };

        let mut root = Self {
            opened: Resolved::new(&directory, purpose).map_err(cannot_open)?,
            directory,
            purpose,
            scripts: Vec::new(),
            has_path_info,
            protections: OnceLog::new(print_fix),
            refusals: OnceLog::new(print_fix),
        };

        for path in scripts {
            let named = root.join(path);
            let real = named.canonicalize().map_err(|error| {
                format!("--scripts: cannot open {}: {error}: specify a path like /wp-admin", named.display())
            })?;

            if real == root.directory {
                return Err(format!(
                    "--scripts {path} would run each upload: list only the directories with scripts, like /wp-admin"
                ));
            }
            if !real.starts_with(&root.directory) {
                return Err(format!(
                    "--scripts {path} leads out of {}: copy these scripts into it",
                    root.directory.display()
                ));
            }

            root.scripts.extend([named, real]);
        }

        if htaccess::is_closed(&root.directory, purpose, &root.protections) {
            return Err(format!("the .htaccess of {} closes the whole site: {FIX}", root.directory.display()));
        }

        match root.file(INDEX, &[], None) {
            Ok(Some(Target::Script(script))) if File::open(&script.file).is_ok() => Ok(root),
            Ok(None) if root.join(STATIC_INDEX).is_file() => Ok(root),
            Ok(None) => Err(format!("{} has no index.php: {FIX}", root.directory.display())),
            _ => Err(format!(
                "{}{INDEX} cannot run: make it a regular file that this user can read",
                root.directory.display()
            )),
        }
    }

    /// Logs the effect of the `.htaccess` files near the top, so that the user learns of a restriction that is not
    /// applied before a visitor does. Uses blocking disk I/O.
    pub(crate) fn log_protections(&self) {
        let mut directories = VecDeque::from([self.directory.clone()]);
        let mut entries_left = SURVEYED_ENTRIES_MAX;

        while let Some(directory) = directories.pop_front() {
            let Ok(entries) = fs::read_dir(&directory) else { continue };
            if htaccess::is_closed(&directory, self.purpose, &self.protections) {
                continue;
            }

            for entry in entries.flatten().take(entries_left) {
                entries_left -= 1;
                let path = entry.path();
                if !is_hidden(&entry.file_name().to_string_lossy()) && path.is_dir() && self.resolve(&path).is_ok() {
                    directories.push_back(path);
                }
            }
        }
    }

    /// Returns the target of a request. Uses blocking disk I/O.
    pub(crate) fn find(&self, request: &Request<()>) -> io::Result<Target> {
        let escaped = request.uri().path();
        let Some(segments) = decode_segments(escaped) else { return Ok(Target::Nothing) };
        let has_slash = escaped.ends_with('/');

        // Look up the segments until one is not a directory. The later ones name no file, but belong to a script.
        let mut path = String::new();
        for (at, segment) in segments.iter().enumerate() {
            let Some(name) = as_file_name(segment) else { return Ok(Target::Nothing) };
            path.push('/');
            path.push_str(name);

            if !self.join(&path).is_dir() {
                let rest = join_segments(&segments[at + 1..], has_slash);
                return self
                    .file(&path, &rest, Some(request))?
                    .map_or_else(|| self.front_controller(&path, request), Ok);
            }
        }

        match self.index(&path, request)? {
            Some(Target::BehindUntrustedLink) => Ok(Target::BehindUntrustedLink),
            Some(index) if has_slash => Ok(index),
            Some(_) => Ok(Target::AddSlash),
            None => self.front_controller(&path, request),
        }
    }

    fn front_controller(&self, path: &str, request: &Request<()>) -> io::Result<Target> {
        let Some(Target::Script(script)) = self.file(INDEX, &[], Some(request))? else {
            let has_static_index = self.join(STATIC_INDEX).is_file();
            let is_request_denied = matches!(self.file(INDEX, &[], None)?, Some(Target::Script(_)));
            let is_intact = has_static_index || is_request_denied;
            return if is_intact { Ok(Target::Nothing) } else { Err(io::Error::other("index.php is gone")) };
        };

        // Reject paths that start with the script's name: Symfony reads `/index.phpadmin` as `/admin`, which would
        // bypass a rule for `/admin`. If `index.php` is a link, this also applies to the name of its target.
        let real_name = format!("/{}", script.file.file_name().unwrap_or_default().display());
        let starts_with_script = path.starts_with(INDEX) || path.starts_with(&real_name);
        Ok(if starts_with_script { Target::Nothing } else { Target::Script(script) })
    }

    fn index(&self, directory: &str, request: &Request<()>) -> io::Result<Option<Target>> {
        for name in [INDEX, STATIC_INDEX] {
            match self.file(&format!("{directory}{name}"), &[], Some(request))? {
                None | Some(Target::Nothing) => {}
                target => return Ok(target),
            }
        }
        Ok(None)
    }

    /// Looks up the file `name`, and returns how to serve it. `rest` is the part of the request's path after `name`.
    /// Returns `None` if the file does not exist, or if it is a static file and `rest` is not empty. Without a
    /// `request`, only the denials count that hold for every GET.
    fn file(&self, name: &str, rest: &[u8], request: Option<&Request<()>>) -> io::Result<Option<Target>> {
        self.examine(name, rest, request).or_else(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename => Ok(None),
            ErrorKind::PermissionDenied => {
                self.log_unreadable(&self.join(name));
                Ok(Some(Target::Nothing))
            }
            _ if is_refusal(&error) => {
                self.protections.write(format!("a request gets 404: {error}"));
                Ok(Some(Target::BehindUntrustedLink))
            }
            _ if rustix::io::Errno::from_io_error(&error) == Some(rustix::io::Errno::LOOP) => Ok(Some(Target::Nothing)),
            _ => Err(error),
        })
    }

    /// Logs the part of `path` that this user may not read or enter. That is the last one whose name it can look up.
    fn log_unreadable(&self, path: &Path) {
        let closed = path.ancestors().find(|part| part.symlink_metadata().is_ok()).unwrap_or(path).display();

        // Suggest no command: the path may be a link among the uploads, which `chmod` would follow.
        self.protections.write(format!(
            "visitors get 404 for {closed}, because this user has no permission. Unless that is intended, let it read that path"
        ));
    }

    /// Opens `path`, which is in the directory. Follows only the links that [`Purpose::PublishAsSite`] allows.
    fn resolve(&self, path: &Path) -> io::Result<Resolved> {
        let relative = path.strip_prefix(&self.directory).map_err(io::Error::other)?;

        // FPM opens a script by its path. So if another directory has been moved there, the other files follow it too.
        let current = self.directory.metadata()?;
        let opened = self.opened.metadata();
        if (current.dev(), current.ino()) == (opened.dev(), opened.ino()) {
            self.opened.below(relative)
        } else {
            Resolved::new(&self.directory, self.purpose)?.below(relative)
        }
    }

    fn examine(&self, name: &str, rest: &[u8], request: Option<&Request<()>>) -> io::Result<Option<Target>> {
        let named = self.join(name);
        let found = self.resolve(&named)?;
        let real = found.path();
        if self.is_below_dot(&real) || !found.metadata().is_file() {
            return Ok(Some(Target::Nothing));
        }

        let candidate = Candidate { root: &self.directory, named: &named, real: &real, purpose: self.purpose };
        if candidate.is_protected(request, &self.protections) {
            return Ok(Some(Target::Nothing));
        }

        if is_script(&named) && is_script(&real) {
            let script = Script { name: name.to_owned(), file: real, path_info: rest.to_owned() };
            let Some(refusal) = self.refusal(&script) else { return Ok(Some(Target::Script(script))) };

            self.refusals.write(refusal);
            return Ok(Some(Target::Nothing));
        }
        if is_source(&named) || is_source(&real) {
            return Ok(Some(Target::Nothing));
        }

        if !rest.is_empty() {
            return Ok(None);
        }

        let file = found.open_regular()?;
        Ok(Some(Target::File(OpenedFile { name: name[1..].to_owned(), metadata: found.metadata().clone(), file })))
    }

    fn join(&self, path: &str) -> PathBuf {
        self.directory.join(path.trim_start_matches('/'))
    }

    /// Returns why `script` may not run, with the flag that allows it. Returns `None` if it may run.
    fn refusal(&self, script: &Script) -> Option<String> {
        // A visitor may have chosen the name of an upload, and the user may paste the suggested fix into a shell.
        let name = shlex::try_quote(&script.name).unwrap_or_default();

        if !script.file.starts_with(&self.directory) {
            let directory = self.directory.display();
            Some(format!(
                "{name} may not run, because a link leads out of {directory}. Unless it is an upload, copy it there"
            ))
        } else if !self.may_run(&self.join(&script.name)) || !self.may_run(&script.file) {
            Some(format!("{name} may not run. Unless it is an upload, add --scripts {name}"))
        } else if !script.path_info.is_empty() && !self.has_path_info {
            Some(format!("{name} gets no request with more path after its name. If it needs that, add --path-info"))
        } else {
            None
        }
    }

    fn may_run(&self, script: &Path) -> bool {
        script.parent() == Some(&self.directory) || self.scripts.iter().any(|path| script.starts_with(path))
    }

    /// Returns whether a file has a hidden name, or is in a hidden directory. The document root and its ancestors are
    /// not checked.
    fn is_below_dot(&self, real: &Path) -> bool {
        let shared = real.iter().zip(&self.directory).take_while(|(one, other)| one == other).count();
        real.iter().skip(shared).any(|name| is_hidden(&name.to_string_lossy()))
    }
}

/// Decodes the segments of a path once, and drops the empty ones. Returns `None` for a zero byte, and for the names `.`
/// and `..`, even between encoded slashes. Other servers resolve those, so scripts do not expect them.
fn decode_segments(path: &str) -> Option<Vec<Cow<'_, [u8]>>> {
    let segments = path.strip_prefix('/')?.split('/').filter(|segment| !segment.is_empty());
    let segments: Vec<Cow<'_, [u8]>> = segments.map(|segment| percent_decode_str(segment).into()).collect();

    let mut names = segments.iter().flat_map(|segment| segment.split(|byte| *byte == b'/'));
    let is_malformed = names.any(|name| matches!(name, b"." | b"..") || name.contains(&0));
    (!is_malformed).then_some(segments)
}

/// Returns a decoded segment as a name to look up on the disk. Returns `None` if it is hidden, is not UTF-8, or has a
/// slash.
fn as_file_name(segment: &[u8]) -> Option<&str> {
    str::from_utf8(segment).ok().filter(|name| !is_hidden(name) && !name.contains('/'))
}

/// Returns the segments with a slash before each, and with another at the end if `has_slash` is set.
fn join_segments(segments: &[Cow<'_, [u8]>], has_slash: bool) -> Vec<u8> {
    let mut path = Vec::new();
    for segment in segments {
        path.push(b'/');
        path.extend_from_slice(segment);
    }

    if has_slash {
        path.push(b'/');
    }
    path
}

/// Fails if serving `directory` would publish a release, whose site file and deploy script are no files for visitors.
/// The working directory of a deployed program is its release.
fn check_is_no_release(directory: &Path) -> Result<(), String> {
    let working = std::env::current_dir().ok().filter(|working| working.starts_with(directory));
    let mut site_files = [directory].into_iter().chain(working.as_deref()).map(|release| release.join("scrimp.toml"));

    match site_files.find(|file| file.exists()) {
        Some(file) => Err(format!(
            "visitors would get {} and the other files of the release: move the site into a subdirectory such as \
             public, and specify that",
            file.display()
        )),
        None => Ok(()),
    }
}

fn is_script(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "php")
}

/// Returns whether a file's name suggests PHP source code or a backup of it: `a.phtml`, `a.php.bak`, `a.php~`, `a.inc`.
fn is_source(file: &Path) -> bool {
    const DRUPAL: [&str; 5] = [".module", ".install", ".theme", ".profile", ".engine"];

    let name = file.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let mut extensions =
        name.split('.').skip(1).filter_map(|part| part.split(|c: char| !c.is_ascii_alphabetic()).next());

    // Match `wp-config` with any extension, because the backups of some editors replace its `.php`.
    name.starts_with("wp-config")
        || DRUPAL.iter().any(|end| name.ends_with(end))
        || extensions.any(|word| word.starts_with("php") || ["inc", "phar", "pht", "phtml"].contains(&word))
}
