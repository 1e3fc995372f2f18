//! Keeps the files closed that an application protects with Apache's file `.htaccess`.
//!
//! Many applications keep their database or their uploads next to their public files, and rely on that file. `policy`
//! decides which files it opens to the public. A denial applies if scrimp cannot check its condition. Only one for
//! single clients, such as a banned address, does not apply, and this module logs a warning for it.
//!
//! A `RewriteRule` refuses a request with `F`, `G`, or `R=` and an error status, subject to its `RewriteCond` and to
//! earlier rules with `L`, `S` or `C`. `Redirect` and `RedirectMatch` refuse with an error status. A grant counts
//! neither in `<If>`, `<ElseIf>` or `<Else>`, nor in an `<IfModule>` or `<IfVersion>` that Apache 2.4 may skip.
//!
//! Like Apache, it reads the files for each request, so a new denial takes effect at once.

mod expression;
mod pattern;
mod policy;
mod refusals;
mod server;
mod subject;
mod truth;
mod variables;

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use http::{Method, Request};
use percent_encoding::percent_decode_str;
use policy::Policy;
use scrimp_sys::paths::{self, Purpose, Resolved};
use scrimp_sys::text;
use subject::Subject;
use truth::Truth;

use crate::OnceLog;

/// The name of the file.
const NAME: &str = ".htaccess";

/// Maximum size of a file. Lists of blocked addresses can make one several hundred KiB long.
const BYTES_MAX: u64 = 1 << 20;

/// A file that is about to be sent or run.
#[derive(Debug, Clone, Copy)]
pub struct Candidate<'a> {
    /// The served directory.
    pub root: &'a Path,
    /// The file's path below `root`.
    pub named: &'a Path,
    /// That path with links resolved.
    pub real: &'a Path,
    /// The purpose with which the file was resolved.
    pub purpose: Purpose,
}

impl Candidate<'_> {
    /// Returns whether a `.htaccess` above the file closes it to `request`. Without a request, returns whether it is
    /// closed to every GET. Blocks on disk I/O.
    ///
    /// The directories of both `named` and `real` count, except for those above `root`.
    #[must_use]
    pub fn is_protected(&self, request: Option<&Request<()>>, log: &OnceLog) -> bool {
        let Self { root, named, real, purpose } = *self;
        let counts = |directory: &&Path| *directory == root || !root.starts_with(directory);
        let above_real = real.ancestors().skip(1).take_while(counts);
        let above_named = named.ancestors().skip(1).take_while(counts).filter(|directory| !real.starts_with(directory));

        let method = request.map_or(&Method::GET, Request::method);
        let names = [named, real].map(|path| path.file_name().unwrap_or_default().to_string_lossy());
        above_real.chain(above_named).any(|directory| {
            let is_denied = |policy: &Policy| {
                names.iter().any(|name| policy.closes_file(name))
                    || request.is_some_and(|request| self.is_refused(request, policy, directory, log))
            };
            closes(directory, method, is_denied, purpose, log)
        })
    }

    /// Returns whether the `policy` of `directory` refuses `request`, or may do so. It checks the requested path and the
    /// paths of the file, which differ for an index, a front controller or a link.
    fn is_refused(&self, request: &Request<()>, policy: &Policy, directory: &Path, log: &OnceLog) -> bool {
        if !policy.may_refuse() {
            return false;
        }

        let requested = self.root.join(normalize(request.uri().path()));
        let mut paths = vec![requested.as_path(), self.named, self.real];
        paths.dedup_by_key(|path| path.as_os_str());

        let requested_file = self.first_file(&requested);
        let is_front_controller = requested_file != self.named && !self.named.starts_with(&requested);
        let has_read_address = Cell::new(false);

        // With `strip-path`, a directive may name the path that the visitor sees.
        let prefix = request.headers().get("x-forwarded-prefix").and_then(|prefix| prefix.to_str().ok());
        let prefixes = || std::iter::once("").chain(prefix);

        let refuses = |((at, path), prefix): ((usize, &&Path), &str)| {
            let file = if at == 0 { &requested_file } else { *path };
            let url = below(path, self.root).or_else(|| below(self.named, self.root))?;
            Some(policy.refuses(&Subject {
                request,
                url: &format!("{prefix}/{url}"),
                relative: &below(path, directory)?,
                file,
                is_served: at > 0 || requested_file == self.named,
                is_rewritten: at > 0 && is_front_controller,
                root: self.root,
                purpose: self.purpose,
                has_read_address: &has_read_address,
            }))
        };
        let readings = paths.iter().enumerate().flat_map(|path| prefixes().map(move |prefix| (path, prefix)));
        let refused = readings.filter_map(refuses).max().unwrap_or(Truth::No);

        if refused == Truth::Maybe {
            let file = directory.join(NAME);
            log.write(format!(
                "{} has a denial whose condition scrimp cannot check, so it always applies. Remove or simplify it",
                file.display()
            ));
        } else if refused == Truth::No && has_read_address.get() {
            log_other_restriction(directory, log);
        }
        refused != Truth::No
    }

    /// Returns `path` up to its first segment that is no directory. Apache takes that for the requested file.
    fn first_file(&self, path: &Path) -> PathBuf {
        let mut file = self.root.to_owned();
        for segment in path.strip_prefix(self.root).into_iter().flatten() {
            if !file.is_dir() {
                break;
            }
            file.push(segment);
        }
        file
    }
}

/// Decodes the path of a request, and removes its leading and repeated slashes.
fn normalize(path: &str) -> String {
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    decoded.split_inclusive('/').filter(|segment| *segment != "/").collect()
}

/// Returns `path` from `directory`, with its trailing slash, or `None` if it is not below it.
fn below(path: &Path, directory: &Path) -> Option<String> {
    let relative = path.strip_prefix(directory).ok()?.to_string_lossy();
    let has_slash = !relative.is_empty() && path.as_os_str().as_encoded_bytes().ends_with(b"/");
    Some(format!("{relative}{}", if has_slash { "/" } else { "" }))
}

/// Returns whether the `.htaccess` of `directory` closes all its files to the public. Blocks on disk I/O.
#[must_use]
pub fn is_closed(directory: &Path, purpose: Purpose, log: &OnceLog) -> bool {
    closes(directory, &Method::GET, Policy::closes_directory, purpose, log)
}

/// Returns whether `is_denied` holds for the `.htaccess` of `directory`, or that file cannot be read. Logs either, and
/// any restriction that scrimp does not apply.
fn closes(
    directory: &Path,
    method: &Method,
    is_denied: impl Fn(&Policy) -> bool,
    purpose: Purpose,
    log: &OnceLog,
) -> bool {
    let file = directory.join(NAME);
    let shown = file.display();

    let policy = match read(&file, method, purpose) {
        Ok(policy) => policy,
        Err(error) => {
            log.write(format!("cannot read {shown}, so nothing below it is sent: {error}"));
            return true;
        }
    };

    if method == Method::GET && policy.closes_directory() {
        log.write(format!("{shown} denies all clients or admits only some, so nothing below it is sent"));
        return true;
    }

    if policy.has_other_restriction {
        log_other_restriction(directory, log);
    }
    let is_denied = is_denied(&policy);
    if is_denied {
        log.write(format!("{shown} closes some files to the public, so requests for them get 404"));
    }
    is_denied
}

fn log_other_restriction(directory: &Path, log: &OnceLog) {
    log.write(format!(
        "{} has a restriction that scrimp does not apply. If it protects private files, block them with a rule",
        directory.join(NAME).display()
    ));
}

fn read(file: &Path, method: &Method, purpose: Purpose) -> io::Result<Policy> {
    // Most directories have no such file, which this finds out with one system call.
    let is_missing = |error: &io::Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory);
    let metadata = match file.metadata() {
        Err(error) if is_missing(&error) => return Ok(Policy::default()),
        other => other?,
    };
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }

    // `paths::read` trusts the links of this process's own user. In a site's program, those can come from an upload.
    if matches!(purpose, Purpose::PublishAsSite { .. }) && file.is_symlink() {
        let directory = file.with_file_name(".").canonicalize()?;
        Resolved::new(&directory, purpose)?.below(NAME.as_ref())?;
    }

    let bytes = paths::read(file, BYTES_MAX)?;
    Ok(Policy::parse(&text::decode_lossy(&bytes), method))
}

#[cfg(test)]
mod tests;
