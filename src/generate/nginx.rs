//! Checks a generated file with nginx, and explains the errors of nginx.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use scrimp_model::name::Port;

use super::program::{self, ProgramError};
use super::target::is_same_file;

/// Maximum number of ignored server names that are reported.
const IGNORED_NAMES_MAX: usize = 10;

/// Timeout for `nginx -v`. It takes milliseconds, unless a container's engine hangs.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The block of nginx.conf that a file belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Block {
    /// The `http` block, for HTTP applications.
    Http,
    /// The `stream` block, for TCP and UDP applications.
    Stream,
}

impl Block {
    /// Returns the block's name in nginx.conf.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Stream => "stream",
        }
    }
}

/// Returns whether `command` runs nginx 1.27.4 or later, which knows `keepalive_min_timeout`. Returns `false` if it
/// fails. Blocks while `nginx -v` runs, for at most [`VERSION_TIMEOUT`].
pub(crate) fn has_keepalive_min_timeout(command: Vec<String>) -> bool {
    let (sender, receiver) = mpsc::channel();
    let ask = move || {
        let (program, arguments) = command.split_first()?;
        let output = Command::new(program).args(arguments).arg("-v").stdin(Stdio::null()).output().ok()?;
        sender.send(version(&String::from_utf8_lossy(&output.stderr))?).ok()
    };

    let _ = thread::Builder::new().spawn(ask);
    receiver.recv_timeout(VERSION_TIMEOUT).is_ok_and(|version| version >= [1, 27, 4])
}

/// Parses the output of `nginx -v`. Returns `None` for a fork, because its numbers say nothing about its directives.
fn version(output: &str) -> Option<[u32; 3]> {
    let word = output.strip_prefix("nginx version: nginx/")?.split_whitespace().next()?;
    let numbers: Vec<u32> = word.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    numbers.try_into().ok()
}

/// Runs `nginx -t` with a configuration that contains only `text`. Does not touch the nginx that serves clients.
///
/// # Errors
/// If nginx cannot be run or rejects `text`. In nginx's output, the temporary file's path is replaced by `shown_as`,
/// and line numbers refer to `text`.
pub async fn check_alone(program: &str, block: Block, text: &str, shown_as: &Path) -> Result<(), ProgramError> {
    let build = program::run(&[program.to_owned(), "-V".to_owned()]).await?;

    let directory =
        ScratchDirectory::new().map_err(|error| ProgramError::Start(program.to_owned(), error.to_string()))?;
    let file = directory.0.join("nginx.conf");
    fs::write(&file, format!("{}{text}\n}}\n", preamble(block, &build, &directory.0)))
        .map_err(|error| ProgramError::Start(program.to_owned(), error.to_string()))?;

    let word = |path: &Path| path.to_string_lossy().into_owned();
    let words =
        [program.to_owned(), "-t".to_owned(), "-c".to_owned(), word(&file), "-p".to_owned(), word(&directory.0)];
    let outcome = program::run(&words).await;
    outcome.map(|_| ()).map_err(|error| match error {
        ProgramError::Failed { command, status, output } => {
            ProgramError::Failed { command, status, output: output.replace(&word(&file), &word(shown_as)) }
        }
        other => other,
    })
}

/// Returns the configuration that precedes the checked text. It is a single line, so that nginx reports the right line
/// numbers. `build` is the output of `nginx -V`.
///
/// All directories for temporary files are inside `directory`: as root, nginx creates them and changes their owner even
/// if it only checks a configuration.
fn preamble(block: Block, build: &str, directory: &Path) -> String {
    let directory = directory.display();
    let mut line = format!("daemon off; pid \"{directory}/pid\"; error_log stderr; ");
    if rustix::process::geteuid().is_root() {
        line.push_str("user root root; ");
    }

    match block {
        Block::Stream => {
            if let Some(module) = stream_module(build) {
                line.push_str(&format!("load_module \"{}\"; ", module.display()));
            }
            line.push_str("events {} stream { ");
        }
        Block::Http => {
            line.push_str("events {} http { access_log off; ");
            for part in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
                if !build.contains(&format!("--without-http_{part}_module")) {
                    line.push_str(&format!("{part}_temp_path \"{directory}/{part}\"; "));
                }
            }
        }
    }
    line
}

/// Returns the path of nginx's stream module, or `None` if it is built in or not installed. `build` is the output of
/// `nginx -V`.
#[must_use]
pub fn stream_module(build: &str) -> Option<PathBuf> {
    let setting = |name: &str| build.split_ascii_whitespace().find_map(|word| word.strip_prefix(name));
    let is_dynamic = setting("--with-stream=")?.trim_end_matches(';') == "dynamic";
    if !is_dynamic {
        return None;
    }

    // The path of the modules can be absolute, or relative to the prefix.
    let prefix = Path::new(setting("--prefix=").unwrap_or("/usr/local/nginx"));
    let module = prefix.join(setting("--modules-path=").unwrap_or("modules")).join("ngx_stream_module.so");
    module.exists().then_some(module)
}

/// A temporary directory that only this user can enter. Removed on drop.
struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    fn new() -> std::io::Result<Self> {
        let path = std::env::temp_dir().join(format!("scrimp-check-{:016x}", fastrand::u64(..)));
        // `create` fails if the path exists, so another user cannot prepare the directory in advance.
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self(path))
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Whether the `output` of a failed reload shows that nginx is not running.
#[must_use]
pub fn is_not_running(output: &str) -> bool {
    let has_empty_pid_file = output.contains("invalid PID number \"\"");
    let has_no_pid_file = output.contains(".pid\" failed (2:") && output.contains("open()");
    let has_stale_pid_file = output.contains("kill(") && output.contains("failed (3:");
    let is_unit_inactive = output.contains("is not active, cannot reload");

    has_empty_pid_file || has_no_pid_file || has_stale_pid_file || is_unit_inactive
}

/// Shortens the output of nginx to its errors, so that the same error always gives the same text. Removes timestamps,
/// process ids, warnings, and the line that only says that the test failed.
#[must_use]
pub fn shorten(output: &str) -> String {
    let mut parts: Vec<&str> = output.split("; ").filter(|part| !is_warning(part) && !is_verdict(part)).collect();
    if parts.is_empty() {
        parts = output.split("; ").collect();
    }
    parts.into_iter().map(without_clock).collect::<Vec<_>>().join("; ")
}

/// Whether a line of nginx's output is about something that nginx tolerates. Since 1.25.1, for example, it warns of each
/// `listen` with `http2`.
///
/// The template keeps that form. The directive `http2 on` would apply only to scrimp's servers, so the user's own
/// servers on the same port would lose HTTP/2.
fn is_warning(part: &str) -> bool {
    // An nginx whose built-in log path is relative looks for that file in the directory of `check_alone`.
    let lacks_default_log = part.contains("could not open error log file") && part.contains("failed (2:");
    part.contains(" [warn] ") || lacks_default_log
}

/// Removes time and process id: `2026/01/31 12:00:00 [emerg] 4711#4711: text` becomes `text`.
fn without_clock(part: &str) -> &str {
    const TIMESTAMP_BYTES: usize = "2026/01/31 12:00:00 ".len();

    let is_clock = part
        .get(..TIMESTAMP_BYTES)
        .is_some_and(|clock| clock.bytes().all(|byte| byte.is_ascii_digit() || matches!(byte, b'/' | b':' | b' ')));
    let rest = if is_clock { part.get(TIMESTAMP_BYTES..).unwrap_or(part) } else { part };

    match rest.split_once("#") {
        Some((_, after)) if is_clock => after.split_once(": ").map_or(rest, |(_, what)| what),
        _ => rest,
    }
}

/// Whether a line of nginx's output only gives the overall result of the test.
fn is_verdict(part: &str) -> bool {
    let is_about_all =
        part.starts_with("nginx: configuration file ") || part.starts_with("nginx: the configuration file ");
    is_about_all && [" test failed", " syntax is ok"].iter().any(|end| part.ends_with(end))
}

/// Returns the duplicate server names that the output of `nginx -t` reports, each once. nginx only warns if two servers
/// of one port have the same name, and ignores the later server.
#[must_use]
pub fn ignored_names(output: &str) -> Vec<&str> {
    let mut names: Vec<&str> = output
        .split("conflicting server name \"")
        .skip(1)
        .filter_map(|rest| rest.split_once('"').map(|(name, _)| name))
        .collect();

    names.sort_unstable();
    names.dedup();
    names.truncate(IGNORED_NAMES_MAX);
    names
}

/// Whether the output of `nginx -t` says that two servers of `port` have the same name.
pub(crate) fn ignores_name_on(output: &str, port: Port) -> bool {
    output.contains(&format!(":{port}, ignored"))
}

/// Fragments of nginx's error messages, each with the suggested fix.
const FIXES: [(&str, &str); 15] = [
    (
        "\"pid\" directive is duplicate",
        "remove the line pid /run/nginx.pid; from nginx.conf, so that lb.generate.check can specify another file: \
         nginx has that path built in",
    ),
    (
        "nginx.pid\" failed (30: Read-only file system)",
        "use lb.generate.check and the drop-in as deploy/examples/lb-nginx.toml and deploy/systemd/scrimp-lb-nginx.conf have them",
    ),
    (
        "a duplicate default server",
        "another file already is the default server of that port: on Debian, remove /etc/nginx/sites-enabled/default",
    ),
    (
        "\"server_names_hash_bucket_size\" directive is duplicate",
        "remove server_names_hash_bucket_size from your own nginx configuration: scrimp sets what its names need",
    ),
    ("could not build server_names_hash", "set server_names_hash_bucket_size 512; in the http block of nginx.conf"),
    (
        "unknown directive \"stream\"",
        "nginx has no stream module: apt-get install libnginx-mod-stream (or load it in nginx.conf)",
    ),
    (
        "\"proxy_pass\" directive is not allowed here",
        "a file of template nginx-stream belongs in a stream block, not in conf.d: \
         use target /etc/nginx/stream.d/scrimp.conf, and include that directory in a stream block of nginx.conf",
    ),
    (
        "invalid parameter \"udp\"",
        "a file of template nginx-stream belongs in a stream block, not in conf.d: \
         use target /etc/nginx/stream.d/scrimp.conf, and include that directory in a stream block of nginx.conf",
    ),
    ("cannot load certificate", "check the paths under lb.certificate, and that nginx may read them"),
    ("key values mismatch", "chain and key of an lb.certificate do not belong together"),
    ("bind() to", "run this as root, or allow the port (CAP_NET_BIND_SERVICE); or is the port not of this machine?"),
    ("Address family not supported", "this machine has no IPv6: remove the listen lines with [::]"),
    ("Permission denied", "nginx's commands need permission to read its files: run scrimp as root or use sudo"),
    (
        "duplicate upstream",
        "another file holds the same upstreams, one that an earlier lb.generate.target left, perhaps: remove it",
    ),
    (
        "failed (2: No such file or directory) in ",
        "create the missing file, or remove its include or link. For lb.generate.target, an empty file is enough",
    ),
];

/// Returns the suggested fix for an error in nginx's `output`, if one is known. `ours` is the file that scrimp writes.
#[must_use]
pub fn fix(output: &str, ours: &Path) -> Option<&'static str> {
    if let Some((_, fix)) = FIXES.iter().find(|(fragment, _)| output.contains(fragment)) {
        return Some(fix);
    }

    // nginx reports the path by which it has loaded a file, which can be a symbolic link.
    let mut paths = output.split([' ', ':']).filter(|word| word.starts_with('/'));
    let is_ours = output.contains(&*ours.to_string_lossy()) || paths.any(|path| is_same_file(Path::new(path), ours));
    if is_ours {
        let is_unknown = output.contains("unknown directive");
        return is_unknown.then_some("correct the template, or load the nginx module that knows the directive");
    }

    // nginx reports the location of an error as FILE:LINE, so `.conf:` points to another file.
    output.contains(".conf:").then_some("scrimp's own file is in order: correct the one that nginx reports")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_error_gives_the_same_text() {
        let output = "2026/11/21 10:36:06 [emerg] 30853#30853: unknown directive \"listn\" in /etc/nginx/x.conf:2; \
                    nginx: configuration file /etc/nginx/nginx.conf test failed";
        assert_eq!(shorten(output), "unknown directive \"listn\" in /etc/nginx/x.conf:2");

        let output =
            "nginx: the configuration file /x syntax is ok; bind() to 0.0.0.0:80 failed (13: Permission denied)";
        assert_eq!(shorten(output), "bind() to 0.0.0.0:80 failed (13: Permission denied)");

        let output = "nginx: [emerg] unexpected \"}\" in /etc/nginx/x.conf:2";
        assert_eq!(shorten(output), output);

        for output in ["", "no # in it", "nginx: configuration file /x test failed", "2026/11/21 10:36:06 x"] {
            assert!(shorten(output).len() <= output.len(), "{output}");
        }
    }

    #[test]
    fn warnings_do_not_hide_an_error() {
        let warnings = [
            "nginx: [alert] could not open error log file: open() \"/tmp/a/logs/error.log\" failed (2: No such file)",
            "nginx: [warn] the \"listen ... http2\" directive is deprecated in /etc/nginx/scrimp.conf:7",
            "2026/11/21 10:36:06 [warn] 3#3: protocol options redefined for 0.0.0.0:443 in /etc/nginx/scrimp.conf:9",
        ];
        let error = "nginx: [emerg] unknown directive \"listn\" in /etc/nginx/x.conf:2";
        assert_eq!(shorten(&format!("{}; {error}", warnings.join("; "))), error);
    }

    #[test]
    fn ignored_name_is_returned_once() {
        let output = "2026/11/21 10:36:06 [warn] 3#3: conflicting server name \"a.example\" on 0.0.0.0:80, ignored; \
                      2026/11/21 10:36:06 [warn] 3#3: conflicting server name \"a.example\" on [::]:80, ignored";
        assert_eq!(ignored_names(output), ["a.example"]);
        assert_eq!(ignored_names("nginx: the configuration file /x syntax is ok"), [""; 0]);
    }

    #[test]
    fn fix_depends_on_the_broken_file() {
        let ours = Path::new("/etc/nginx/conf.d/scrimp.conf");
        let output = "unknown directive \"x\" in /etc/nginx/";

        assert!(fix(&format!("{output}conf.d/scrimp.conf:2"), ours).unwrap().contains("correct the template"));
        assert!(fix(&format!("{output}mine.conf:2"), ours).unwrap().contains("own file is in order"));
        assert_eq!(fix("unknown error", ours), None);
    }

    #[test]
    fn reload_error_shows_that_nginx_does_not_run() {
        for output in [
            "nginx: [error] invalid PID number \"\" in \"/run/nginx.pid\"",
            "nginx: [error] open() \"/run/nginx.pid\" failed (2: No such file or directory)",
            "nginx: [alert] kill(4711, 1) failed (3: No such process)",
            "nginx.service is not active, cannot reload.",
        ] {
            assert!(is_not_running(output), "{output}");
        }
        assert!(!is_not_running("nginx: [emerg] open() \"/etc/nginx/x.conf\" failed (2: No such file or directory)"));
    }
}
