//! Chooses the file that serves a request's path. It looks up the path's segments on the disk, and never searches the
//! path for the text `.php`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use scrimp_files::{OpenedFile, decode_path, is_hidden};

/// The front controller: the script that handles each path that matches no file.
const INDEX: &str = "/index.php";

/// A directory of scripts and static files.
#[derive(Debug)]
pub(crate) struct DocumentRoot {
    /// The path of the directory, with links resolved.
    pub(crate) directory: PathBuf,
    /// The paths from `--scripts`, at or below which PHP scripts may run. Each is stored both as given and with
    /// symlinks resolved.
    scripts: Vec<PathBuf>,
    has_path_info: bool,
}

/// The result of looking up a request's path.
#[derive(Debug)]
pub(crate) enum Target {
    Script(Script),
    File(OpenedFile),
    /// A directory with an index, whose path lacks the trailing slash.
    AddSlash,
    Nothing,
}

/// A PHP script that a request's path resolves to, and that is allowed to run.
#[derive(Debug)]
pub(crate) struct Script {
    /// The script's path in URLs, such as `/wp-admin/index.php`.
    pub(crate) name: String,
    /// The script's file, with links resolved.
    pub(crate) file: PathBuf,
    /// The part of the request's path that follows the script's name. May be empty.
    pub(crate) path_info: String,
}

impl DocumentRoot {
    /// Resolves and checks the directory. An error message says how to fix the problem.
    pub(crate) fn new(given: &Path, scripts: &[String], has_path_info: bool) -> Result<Self, String> {
        const HINT: &str = "specify the directory with the index.php of your site, such as public";

        let directory =
            given.canonicalize().map_err(|error| format!("cannot open {}: {error}: {HINT}", given.display()))?;
        check_is_no_release(&directory)?;

        let mut root = Self { directory, scripts: Vec::new(), has_path_info };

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

        match root.file(INDEX, "") {
            Ok(Some(Target::Script(script))) if File::open(&script.file).is_ok() => Ok(root),
            Ok(None) => Err(format!("{} has no index.php: {HINT}", root.directory.display())),
            _ => Err(format!(
                "{}{INDEX} cannot run: make it a regular file that this user can read",
                root.directory.display()
            )),
        }
    }

    /// Returns the target of a percent-encoded path. Uses blocking disk I/O.
    pub(crate) fn find(&self, escaped: &str) -> io::Result<Target> {
        let Some(path) = decode_path(escaped) else { return Ok(Target::Nothing) };
        let slash = if escaped.ends_with('/') { "/" } else { "" };

        // Find the first segment that is not a directory. If all are directories, look for an index in the last one.
        let mut ends = path.match_indices('/').skip(1).map(|(at, _)| at).chain([path.len()]);
        let found = match ends.find(|end| !self.join(&path[..*end]).is_dir()) {
            Some(end) => self.file(&path[..end], &format!("{}{slash}", &path[end..]))?,
            None => self.index(&path)?.map(|index| if slash.is_empty() { Target::AddSlash } else { index }),
        };

        found.map_or_else(|| self.front_controller(&path), Ok)
    }

    fn front_controller(&self, path: &str) -> io::Result<Target> {
        let Some(Target::Script(script)) = self.file(INDEX, "")? else {
            return Err(io::Error::other("index.php is gone"));
        };

        // Reject paths that start with the script's name: Symfony reads `/index.phpadmin` as `/admin`, which would
        // bypass a rule for `/admin`. If `index.php` is a link, this also applies to the name of its target.
        let real_name = format!("/{}", script.file.file_name().unwrap_or_default().display());
        let starts_with_script = path.starts_with(INDEX) || path.starts_with(&real_name);
        Ok(if starts_with_script { Target::Nothing } else { Target::Script(script) })
    }

    fn index(&self, directory: &str) -> io::Result<Option<Target>> {
        for name in [INDEX, "/index.html"] {
            if let Some(target @ (Target::Script(_) | Target::File(_))) =
                self.file(&format!("{directory}{name}"), "")?
            {
                return Ok(Some(target));
            }
        }
        Ok(None)
    }

    /// Looks up the file `name`, and returns how to serve it. `rest` is the part of the request's path after `name`.
    /// Returns `None` if the file does not exist, or if it is a static file and `rest` is not empty.
    fn file(&self, name: &str, rest: &str) -> io::Result<Option<Target>> {
        self.examine(name, rest).or_else(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename => Ok(None),
            ErrorKind::PermissionDenied => Ok(Some(Target::Nothing)),
            _ if rustix::io::Errno::from_io_error(&error) == Some(rustix::io::Errno::LOOP) => Ok(Some(Target::Nothing)),
            _ => Err(error),
        })
    }

    fn examine(&self, name: &str, rest: &str) -> io::Result<Option<Target>> {
        let named = self.join(name);
        let real = named.canonicalize()?;
        if self.is_below_dot(&real) || !fs::metadata(&real)?.is_file() {
            return Ok(Some(Target::Nothing));
        }

        if self.may_run(&named) && self.may_run(&real) && (rest.is_empty() || self.has_path_info) {
            return Ok(Some(Target::Script(Script { name: name.to_owned(), file: real, path_info: rest.to_owned() })));
        }
        if is_source(&named) || is_source(&real) {
            return Ok(Some(Target::Nothing));
        }

        if !rest.is_empty() {
            return Ok(None);
        }

        // Follow no link and do not block: since the checks above, an uploaded file may have been replaced by a link or
        // a named pipe.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let file = File::from(rustix::fs::open(&real, flags, Mode::empty())?);
        Ok(Some(Target::File(OpenedFile { name: name[1..].to_owned(), metadata: file.metadata()?, file })))
    }

    fn join(&self, path: &str) -> PathBuf {
        self.directory.join(path.trim_start_matches('/'))
    }

    fn may_run(&self, file: &Path) -> bool {
        file.extension().is_some_and(|extension| extension == "php")
            && (file.parent() == Some(&self.directory) || self.scripts.iter().any(|path| file.starts_with(path)))
    }

    /// Returns whether a file has a hidden name, or is in a hidden directory. The document root and its ancestors are
    /// not checked.
    fn is_below_dot(&self, real: &Path) -> bool {
        let shared = real.iter().zip(&self.directory).take_while(|(one, other)| one == other).count();
        real.iter().skip(shared).any(|name| is_hidden(&name.to_string_lossy()))
    }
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
