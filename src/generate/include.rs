//! Checks whether nginx loads the generated file, and in the right block. The input is the output of `nginx -T`, which
//! is nginx's whole configuration, file by file.
//!
//! The checks find the common errors of a first installation. In unclear cases they report nothing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use scrimp_model::Failure;

use super::nginx::Block;
use super::target::is_same_file;

/// A directive of nginx's configuration.
#[derive(Debug, PartialEq, Eq)]
struct Directive<'a> {
    file: &'a str,
    /// The names of the blocks around the directive in its file, outermost first.
    blocks: Vec<&'a str>,
    /// The directive's name and its arguments.
    words: Vec<&'a str>,
}

/// Checks that nginx loads the existing file `target`, by looking for it in `dump`, the output of `nginx -T`.
///
/// # Errors
/// If nginx does not load the file. The message says what to do.
pub fn check_is_loaded(dump: &str, target: &Path, block: Option<Block>) -> Result<(), Failure> {
    let mut files = dump.lines().filter_map(file_of).peekable();
    let Some(main) = files.peek().copied() else { return Ok(()) };

    if files.any(|file| is_same_file(Path::new(file), target)) {
        return Ok(());
    }
    Err(not_loaded(target, main, block))
}

/// Checks that nginx would load a file at the path `target`, which need not exist yet, and in the right block.
///
/// # Errors
/// If no include covers the path, or the include is in the wrong block. The message says what to do.
pub fn check_include(dump: &str, target: &Path, block: Option<Block>) -> Result<(), Failure> {
    // Skip the check if the configuration has Lua code, whose quotes and braces `directives` cannot parse.
    if dump.contains("_by_lua_block") {
        return Ok(());
    }

    let all = directives(dump);
    let Some(main) = all.first().map(|first| Path::new(first.file)) else {
        return Ok(());
    };

    // An include can cover the target itself, or a symbolic link to it.
    let links = dump.lines().filter_map(file_of).map(Path::new).filter(|file| is_same_file(file, target));
    let paths: Vec<&Path> = links.chain([target]).collect();
    let includes: Vec<&Directive<'_>> =
        all.iter().filter(|directive| paths.iter().any(|path| directive.includes(path, main))).collect();
    if includes.is_empty() {
        return Err(not_loaded(target, &main.display().to_string(), block));
    }

    // Accept an include at the top level of a file that is itself included, because its enclosing block is unknown.
    let is_wrong = |name: &&str| block.is_some_and(|block| block.name() != *name);
    match includes.iter().find_map(|include| include.blocks.first().filter(|name| is_wrong(name))) {
        Some(name) => Err(Failure::new(
            format!(
                "nginx loads {} in its {name} block, but lb.generate.template writes a file for another block",
                target.display()
            ),
            suggested_fix(target, block),
        )),
        None => Ok(()),
    }
}

fn not_loaded(target: &Path, main: &str, block: Option<Block>) -> Failure {
    Failure::new(
        format!("nginx does not load {}: no include in {main} reaches it", target.display()),
        suggested_fix(target, block),
    )
}

/// Returns the suggested fix for a `target` that nginx does not load in `block`.
fn suggested_fix(target: &Path, block: Option<Block>) -> String {
    let directory = target.parent().unwrap_or(target).display();
    match block {
        Some(Block::Stream) => "set lb.generate.target to /etc/nginx/stream.d/scrimp.conf, and add to nginx.conf, \
                                outside of http: stream { include /etc/nginx/stream.d/*.conf; }"
            .to_owned(),
        _ => format!(
            "set lb.generate.target to /etc/nginx/conf.d/scrimp.conf, or add to nginx's http block: \
             include {directory}/*.conf;"
        ),
    }
}

/// Returns a file of the configuration `dump` that has a default server for the same port as the new file, `text`.
/// nginx itself reports this conflict only after the new file is in place.
#[must_use]
pub fn conflicting_default_server(dump: &str, target: &Path, text: &str) -> Option<String> {
    let our_ports: Vec<&str> = directives(text).into_iter().filter_map(|directive| directive.default_port()).collect();

    directives(dump)
        .iter()
        .filter(|directive| directive.default_port().is_some_and(|port| our_ports.contains(&port)))
        .find(|directive| !is_same_file(Path::new(directive.file), target))
        .map(|directive| directive.file.to_owned())
}

/// Whether the nginx configuration `text` listens on the TCP `port`.
#[must_use]
pub fn has_server_on(port: &str, text: &str) -> bool {
    directives(text).iter().any(|directive| directive.listens_on(port))
}

/// Returns the ports on which the nginx configuration `text` listens.
pub(crate) fn listen_ports(text: &str) -> BTreeSet<u16> {
    directives(text).iter().filter_map(|directive| directive.tcp_port()?.parse().ok()).collect()
}

/// Whether the nginx configuration `text` listens on the TCP `port` at all addresses. While nginx has a port at only
/// some, a reload cannot open it for all.
pub(crate) fn has_wildcard_server_on(port: &str, text: &str) -> bool {
    let is_wildcard = |address: &&str| matches!(address.trim_suffix(port), "" | "*:" | "0.0.0.0:" | "[::]:");
    directives(text)
        .iter()
        .any(|directive| directive.listens_on(port) && directive.words.get(1).is_some_and(is_wildcard))
}

/// Returns a warning that nginx ignores one of the servers called `name`. It lists the files that define these servers.
#[must_use]
pub fn conflicting_servers(dump: &str, name: &str) -> Failure {
    let mut files: Vec<&str> = directives(dump)
        .into_iter()
        .filter(|directive| directive.words.first() == Some(&"server_name") && directive.words.contains(&name))
        .map(|directive| directive.file)
        .collect();
    files.dedup();

    Failure::new(
        format!(
            "nginx ignores one of two servers for {name}: both have this server_name on the same port, in {}",
            files.join(" and ")
        ),
        "remove one",
    )
}

impl<'a> Directive<'a> {
    /// Returns whether this is an include that covers `target`. Relative patterns refer to the directory of `main`.
    fn includes(&self, target: &Path, main: &Path) -> bool {
        let ["include", pattern] = self.words.as_slice() else { return false };
        let directory = main.parent().unwrap_or(main);
        let pattern = directory.join(pattern);
        matches(&pattern, target) || matches(&canonical(&pattern), &canonical(target))
    }

    /// Whether this is a directive `listen` for a TCP port, at any address.
    fn listens_on(&self, port: &str) -> bool {
        self.tcp_port() == Some(port)
    }

    /// Returns the port of a directive `listen` for TCP.
    fn tcp_port(&self) -> Option<&'a str> {
        let ["listen", address, options @ ..] = self.words.as_slice() else { return None };
        if options.contains(&"udp") { None } else { address.rsplit(':').next() }
    }

    /// Returns the port of a directive `listen … default_server` that is for all addresses.
    fn default_port(&self) -> Option<&'a str> {
        let ["listen", address, options @ ..] = self.words.as_slice() else { return None };
        let is_default = options.iter().any(|option| matches!(*option, "default_server" | "default"));
        let port = ["*:", "0.0.0.0:"].iter().find_map(|any| address.strip_prefix(any)).unwrap_or(address);
        (is_default && port.bytes().all(|byte| byte.is_ascii_digit())).then_some(port)
    }
}

/// Returns the first value of a directive outside of all blocks, such as `pid`.
pub fn main_setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    directives(text).into_iter().find_map(|directive| match directive.words[..] {
        [first, value, ..] if first == name && directive.blocks.is_empty() => Some(value),
        _ => None,
    })
}

/// Resolves symbolic links in the directory of a path. Returns the path unchanged if the directory does not exist.
fn canonical(path: &Path) -> PathBuf {
    let directory = path.parent().and_then(|directory| directory.canonicalize().ok());
    directory.zip(path.file_name()).map_or_else(|| path.to_owned(), |(directory, name)| directory.join(name))
}

/// Returns whether the pattern of an include covers a path. Path components with `?` or `[` always count as matching.
fn matches(pattern: &Path, path: &Path) -> bool {
    let mut pattern_parts = pattern.components();
    let mut path_parts = path.components();

    loop {
        match (pattern_parts.next(), path_parts.next()) {
            (None, None) => return true,
            (Some(pattern), Some(path)) => {
                let pattern = pattern.as_os_str().to_string_lossy();
                let path = path.as_os_str().to_string_lossy();
                if !pattern.contains(['?', '[']) && !matches_name(&pattern, &path) {
                    return false;
                }
            }
            _ => return false,
        }
    }
}

fn matches_name(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == name,
        // As in a shell, a star does not match a leading dot.
        Some(("", _)) if name.starts_with('.') => false,
        Some((before, after)) => name
            .strip_prefix(before)
            .is_some_and(|rest| (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| matches_name(after, rest))),
    }
}

/// Splits a configuration into its directives. Accepts any text. A variable such as `${name}` is taken for a block,
/// which does no harm because its braces are balanced.
fn directives(dump: &str) -> Vec<Directive<'_>> {
    let mut parsed = Vec::new();
    let mut file = "";
    let mut blocks = Vec::new();
    let mut words = Vec::new();
    let mut rest = dump;

    while let Some(first) = rest.chars().next() {
        let length = match first {
            '#' => {
                let line = rest.lines().next().unwrap_or_default();
                if let Some(path) = file_of(line) {
                    file = path;
                    blocks.clear();
                    words.clear();
                }
                line.len()
            }
            '{' => {
                blocks.push(words.first().copied().unwrap_or_default());
                words.clear();
                1
            }
            '}' | ';' => {
                if !words.is_empty() {
                    parsed.push(Directive { file, blocks: blocks.clone(), words: std::mem::take(&mut words) });
                }
                if first == '}' {
                    blocks.pop();
                }
                1
            }
            space if space.is_whitespace() => space.len_utf8(),
            _ => {
                let (word, length) = word(rest);
                words.push(word);
                length
            }
        };
        rest = rest.get(length..).unwrap_or_default();
    }

    parsed
}

/// Returns the file name from a line `# configuration file NAME:`, which precedes each file in the dump.
fn file_of(line: &str) -> Option<&str> {
    line.strip_circumfix("# configuration file ", ':')
}

/// Returns the first word of a text without its quotes, and its length in bytes with them.
fn word(text: &str) -> (&str, usize) {
    let quote = text.chars().next().filter(|first| matches!(first, '"' | '\''));

    let mut escaped = false;
    let end = text.char_indices().skip(usize::from(quote.is_some())).find(|(_, char)| {
        let ends = match quote {
            Some(quote) => *char == quote,
            None => char.is_whitespace() || matches!(char, ';' | '{' | '}'),
        };
        let was_escaped = escaped;
        escaped = !escaped && *char == '\\';
        ends && !was_escaped
    });
    let end = end.map_or(text.len(), |(at, _)| at);

    match quote {
        Some(_) => (text.get(1..end).unwrap_or_default(), (end + 1).min(text.len())),
        // Take at least one byte, so that the caller always makes progress.
        None => (text.get(..end).unwrap_or(text), end.max(1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEBIAN: &str = "\
# configuration file /etc/nginx/nginx.conf:
user www-data;
include /etc/nginx/modules-enabled/*.conf;
events { worker_connections 768; }
http {
    log_format x '{ \"a;\": \"$request\" }';
    include mime.types; # conf.d/*.conf is not this
    include /etc/nginx/conf.d/*.conf;
    include /etc/nginx/sites-enabled/*;
}
# stream { include /etc/nginx/stream.d/*.conf; }

# configuration file /etc/nginx/sites-enabled/default:
server {
    listen 80 default_server;
    listen [::]:80 default_server;
    server_name _;
}
";

    #[test]
    fn missing_include_and_wrong_block_are_reported() {
        let check = |path: &str, block| check_include(DEBIAN, Path::new(path), block);
        assert_eq!(check("/etc/nginx/conf.d/scrimp.conf", Some(Block::Http)), Ok(()));
        assert_eq!(check("/etc/nginx/sites-enabled/scrimp", Some(Block::Http)), Ok(()));
        assert_eq!(check("/etc/nginx/conf.d/scrimp.conf", None), Ok(()));

        for path in ["/etc/nginx/conf.d/scrimp.txt", "/etc/nginx/conf.d/.scrimp.conf", "/etc/nginx/conf.d/a/b.conf"] {
            let reason = check(path, Some(Block::Http)).unwrap_err();
            assert!(reason.to_string().contains("no include in /etc/nginx/nginx.conf reaches it"), "{reason}");
        }

        let reason = check("/etc/nginx/stream.d/scrimp.conf", Some(Block::Stream)).unwrap_err();
        assert!(reason.to_string().contains("stream { include /etc/nginx/stream.d/*.conf; }"), "{reason}");
        let reason = check("/etc/nginx/conf.d/scrimp.conf", Some(Block::Stream)).unwrap_err();
        assert!(reason.to_string().contains("in its http block"), "{reason}");

        assert_eq!(check_include("", Path::new("/x"), None), Ok(()));
    }

    #[test]
    fn loaded_file_is_found_through_symbolic_links() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        std::fs::create_dir(at("real")).unwrap();
        std::fs::create_dir(at("other")).unwrap();
        std::fs::write(at("real/scrimp.conf"), "").unwrap();
        std::os::unix::fs::symlink(at("real"), at("link")).unwrap();

        let main = at("nginx.conf").display().to_string();
        let real = at("real").display().to_string();
        let dump = format!(
            "# configuration file {main}:\nhttp {{ include {real}/*.conf; }}\n# configuration file {real}/scrimp.conf:\n"
        );

        let check = |path: &str| check_is_loaded(&dump, &at(path), Some(Block::Http));
        assert_eq!((check("real/scrimp.conf"), check("link/scrimp.conf")), (Ok(()), Ok(())));
        assert!(check("other/scrimp.conf").unwrap_err().to_string().contains("/other/*.conf;"));
        assert_eq!(check_include(&dump, &at("link/new.conf"), Some(Block::Http)), Ok(()));
        assert!(check_include(&dump, &at("other/new.conf"), Some(Block::Http)).is_err());
        assert_eq!(check_is_loaded("", Path::new("/x"), None), Ok(()));
    }

    #[test]
    fn conflicting_default_server_is_found() {
        let target = Path::new("/etc/nginx/conf.d/scrimp.conf");
        let ours = |port| format!("server {{\n listen {port} default_server;\n listen [::]:{port} default_server;\n}}");
        let theirs = Some("/etc/nginx/sites-enabled/default".to_owned());
        assert_eq!(conflicting_default_server(DEBIAN, target, &ours(80)), theirs);
        assert_eq!(conflicting_default_server(DEBIAN, target, &ours(8080)), None);
        let debian_default = Path::new("/etc/nginx/sites-enabled/default");
        assert_eq!(conflicting_default_server(DEBIAN, debian_default, &ours(80)), None);
    }

    #[test]
    fn servers_on_a_port_are_found() {
        let finds = |listen: &str| has_server_on("443", &format!("server {{ listen {listen} ssl; }}"));
        assert_eq!(["443", "[::]:443", "10.0.0.1:443", "8443"].map(finds), [true, true, true, false]);
    }

    #[test]
    fn files_with_the_same_server_name_are_named() {
        let server = "server { listen 80; server_name b.example a.example; }\n";
        let file = |name: &str| format!("# configuration file {name}:\n{server}");
        let warning = conflicting_servers(&(file("/a.conf") + &file("/b.conf")), "a.example");
        assert!(warning.to_string().contains("in /a.conf and /b.conf. "), "{warning}");
        assert!(conflicting_servers(&file("/a.conf"), "b.example").to_string().contains("in /a.conf. "));
    }

    #[test]
    fn parser_accepts_any_text() {
        for text in ["\"", "'a", "a\\", "}}}", "{", ";;", "#", "a{b;c", "\u{e4}\u{e4}", "\\\u{e4}", "\"\u{e4}\" x;"] {
            let _ = directives(text);
        }
        let dump = "# configuration file /x:\na \"b c\" 'd;' { e f; }";
        let words: Vec<Vec<&str>> = directives(dump).into_iter().map(|directive| directive.words).collect();
        assert_eq!(words, [["e", "f"]]);
    }
}
