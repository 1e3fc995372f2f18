//! Parses the access control of a `.htaccess`, and decides which files are public. This module does no I/O.
//!
//! Apache has two kinds of access control, and a request must pass both: `Require`, and the older `Order`, `Allow` and
//! `Deny`. For each kind, the last `<Files>` or `<FilesMatch>` section that matches a file overrides the directory.
//!
//! scrimp checks no password and no address here. So a file that only some clients may read counts as closed.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use fancy_regex::Regex;
use http::Method;
use parking_lot::Mutex;

/// Maximum number of compiled patterns that are kept. A full cache is emptied.
const CACHED_PATTERNS_MAX: usize = 256;

/// The access control of one `.htaccess`, for the requests of one method.
#[derive(Default)]
pub(super) struct Policy {
    directory: Directives,
    /// The sections for single files, each with the pattern of their names.
    sections: Vec<(Arc<Regex>, Directives)>,
    /// Whether the file also has a restriction that scrimp does not apply, such as a `RewriteRule` with the flag `F`.
    pub(super) has_other_restriction: bool,
}

/// The directives of the directory, or of one section. `None` for a kind that has no directive there.
#[derive(Default, Clone, Copy)]
struct Directives {
    require: Option<Access>,
    hosts: Option<Hosts>,
}

/// The effect of a `Require` on the public. Among those of one section, the later variant wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    /// A grant inside `<RequireAll>`, where the other directives still apply.
    Neutral,
    Denied,
    Granted,
}

/// The older directives of one section.
#[derive(Default, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent directive")]
struct Hosts {
    allows_all: bool,
    denies_all: bool,
    /// `Order allow,deny`: a client needs an `Allow`, and a `Deny` overrides it.
    denies_by_default: bool,
    /// `Satisfy any`: a client that these directives admit needs no `Require`.
    suffices: bool,
}

/// A line that affects which files are public.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Directive {
    Require(Access),
    AllowAll,
    DenyAll,
    OrderAllowDeny,
    SatisfyAny,
}

/// The requests to which the directives of a section apply.
#[derive(Clone, Copy)]
enum Scope {
    Directory,
    /// The files of the section with this index.
    Files(usize),
    OtherMethods,
    /// A condition that scrimp cannot check.
    Unknown,
}

/// A section that is open at the current line.
#[derive(Clone, Copy)]
struct OpenSection {
    scope: Scope,
    /// Whether it is inside `<RequireAll>`, where a grant overrides no other directive.
    requires_all: bool,
    /// Whether it is inside a `<Limit>` for GET that omits the request's method. Its denials still count, because a
    /// script responds to an unknown method as it does to GET.
    only_denies: bool,
}

impl Policy {
    pub(super) fn parse(text: &str, method: &Method) -> Self {
        const TOP: OpenSection = OpenSection { scope: Scope::Directory, requires_all: false, only_denies: false };

        let method = if method == Method::HEAD { "get".to_owned() } else { method.as_str().to_ascii_lowercase() };
        let mut policy = Self::default();
        let mut open: Vec<OpenSection> = Vec::new();

        let joined = text.replace("\\\n", "");
        for line in joined.lines() {
            let lower = line.to_ascii_lowercase();
            let words: Vec<&str> = lower.split_whitespace().map(|word| word.trim_matches(['"', '\'', '>'])).collect();
            let current = open.last().copied().unwrap_or(TOP);

            match words[..] {
                [tag, ..] if tag.starts_with("</") => drop(open.pop()),
                [tag, ..] if tag.starts_with('<') => open.push(policy.open_section(line, &words, &method, current)),
                _ => policy.add_directive(&words, &method, current),
            }
        }
        policy
    }

    /// Returns the section that `line` opens inside `outer`. `words` are those of the line, in lower case.
    fn open_section(&mut self, line: &str, words: &[&str], method: &str, outer: OpenSection) -> OpenSection {
        let scope = match (words, outer.scope) {
            (_, Scope::OtherMethods) => Scope::OtherMethods,
            (["<requireall", ..], _) => return OpenSection { requires_all: true, ..outer },
            // Applications use `<IfModule>` and `<IfVersion>` to write one denial for each version of Apache.
            (["<ifmodule" | "<ifversion" | "<requireany", ..], scope) => scope,

            (["<limit", methods @ ..], scope) if methods.contains(&method) => scope,
            (["<limit", methods @ ..], _) if methods.contains(&"get") => {
                return OpenSection { only_denies: true, ..outer };
            }
            (["<limitexcept", methods @ ..], scope) if !methods.contains(&method) => scope,
            (["<limit" | "<limitexcept", ..], _) => Scope::OtherMethods,

            (["<filesmatch", ..] | ["<files", "~", ..], Scope::Directory) => self.add_section(&argument(line)),
            (["<files", ..], Scope::Directory) => self.add_section(&wildcard_to_regex(&argument(line))),
            _ => Scope::Unknown,
        };
        OpenSection { scope, ..outer }
    }

    fn add_section(&mut self, pattern: &str) -> Scope {
        let Some(regex) = compile(pattern) else { return Scope::Unknown };
        self.sections.push((regex, Directives::default()));
        Scope::Files(self.sections.len() - 1)
    }

    fn add_directive(&mut self, words: &[&str], method: &str, section: OpenSection) {
        let Some(directive) = Directive::parse(words, method, section.requires_all) else {
            self.has_other_restriction |= is_other_restriction(words);
            return;
        };

        let is_denial = matches!(directive, Directive::Require(Access::Denied) | Directive::DenyAll);
        if section.only_denies && !is_denial {
            return;
        }

        match section.scope {
            Scope::Directory => self.directory.add(directive),
            Scope::Files(index) => self.sections[index].1.add(directive),
            Scope::OtherMethods => {}
            Scope::Unknown => self.has_other_restriction |= is_denial || directive == Directive::OrderAllowDeny,
        }
    }

    /// Whether no file of the directory is public.
    pub(super) fn closes_directory(&self) -> bool {
        let any_name = wildcard_to_regex("*");
        let for_all = self.merge(|regex, _| regex.as_str() == any_name);
        for_all.deny() && self.sections.iter().all(|(_, section)| for_all.overridden_by(*section).deny())
    }

    /// Whether the file `name`, in the directory or below it, is not public.
    pub(super) fn closes_file(&self, name: &str) -> bool {
        // A match fails only if it backtracks too much. Then assume the result that keeps the file closed.
        self.merge(|regex, section| regex.is_match(name).unwrap_or_else(|_| section.deny())).deny()
    }

    /// Returns the directives of the directory, overridden by each section that `applies`.
    fn merge(&self, applies: impl Fn(&Regex, Directives) -> bool) -> Directives {
        let matching = self.sections.iter().filter(|(regex, section)| applies(regex, *section));
        matching.fold(self.directory.effective(), |merged, (_, section)| merged.overridden_by(*section))
    }
}

impl Directives {
    fn add(&mut self, directive: Directive) {
        match directive {
            Directive::Require(access) => self.require = self.require.max(Some(access)),
            Directive::AllowAll => self.hosts.get_or_insert_default().allows_all = true,
            Directive::DenyAll => self.hosts.get_or_insert_default().denies_all = true,
            Directive::OrderAllowDeny => self.hosts.get_or_insert_default().denies_by_default = true,
            Directive::SatisfyAny => self.hosts.get_or_insert_default().suffices = true,
        }
    }

    /// Turns `Satisfy any` with `Allow from all` into a grant. Unlike in Apache, a later section can then still deny.
    fn effective(self) -> Self {
        let waives_require = self.hosts.is_some_and(|hosts| hosts.suffices && hosts.allows_all);
        Self { require: if waives_require { Some(Access::Granted) } else { self.require }, ..self }
    }

    fn overridden_by(self, section: Self) -> Self {
        Self { require: section.effective().require.or(self.require), hosts: section.hosts.or(self.hosts) }
    }

    fn deny(self) -> bool {
        self.require == Some(Access::Denied) || self.hosts.is_some_and(Hosts::deny)
    }
}

impl Hosts {
    fn deny(self) -> bool {
        if self.denies_by_default { self.denies_all || !self.allows_all } else { self.denies_all && !self.allows_all }
    }
}

impl Directive {
    /// Returns `None` for a line that has no effect on the public, or none that scrimp applies.
    fn parse(words: &[&str], method: &str, requires_all: bool) -> Option<Self> {
        let grant = Self::Require(if requires_all { Access::Neutral } else { Access::Granted });
        match words {
            ["require", "all", "granted", ..] => Some(grant),
            ["require", "method", methods @ ..] if methods.contains(&method) => Some(grant),
            ["require", "not", ..] => None,
            ["require", ..] => Some(Self::Require(Access::Denied)),
            ["allow", "from", "all", ..] => Some(Self::AllowAll),
            ["deny", "from", "all", ..] => Some(Self::DenyAll),
            ["order", "allow,deny" | "mutual-failure"] => Some(Self::OrderAllowDeny),
            ["satisfy", "any"] => Some(Self::SatisfyAny),
            _ => None,
        }
    }
}

/// Whether a directive refuses single addresses, or paths by a pattern.
fn is_other_restriction(words: &[&str]) -> bool {
    match words {
        ["deny", ..] | ["require", "not", ..] | ["redirect" | "redirectmatch", "403" | "404", ..] => true,
        ["rewriterule", .., flags] => flags.split(['[', ',', ']']).any(|flag| flag == "f"),
        _ => false,
    }
}

/// Returns the pattern in a line such as `<Files ~ "\.sql$">`. Like Apache, ignores the text after the last `>`, and
/// reads two backslashes as one.
fn argument(line: &str) -> String {
    let tag = line.rsplit_once('>').map_or(line, |(tag, _)| tag);
    let rest = tag.trim().split_once(char::is_whitespace).map_or("", |(_, rest)| rest.trim());
    let pattern = rest.strip_prefix('~').filter(|after| after.starts_with(char::is_whitespace)).unwrap_or(rest);
    pattern.trim().trim_matches(['"', '\'']).replace(r"\\", r"\")
}

fn wildcard_to_regex(wildcard: &str) -> String {
    let escaped = fancy_regex::escape(wildcard);
    let replacements = [(r"\*", ".*"), (r"\?", "."), (r"\[!", "[^"), (r"\[\^", "[^"), (r"\[", "["), (r"\]", "]")];
    let pattern = replacements.iter().fold(escaped.into_owned(), |pattern, (from, to)| pattern.replace(from, to));
    format!("(?s)^{pattern}$")
}

/// Compiles a pattern, or returns `None` if it is invalid. The result is cached, because each request parses the file.
fn compile(pattern: &str) -> Option<Arc<Regex>> {
    static CACHE: LazyLock<Mutex<HashMap<String, Option<Arc<Regex>>>>> = LazyLock::new(Mutex::default);

    let mut cache = CACHE.lock();
    if let Some(known) = cache.get(pattern) {
        return known.clone();
    }

    if cache.len() >= CACHED_PATTERNS_MAX {
        cache.clear();
    }
    cache.entry(pattern.to_owned()).or_insert_with(|| Regex::new(pattern).ok().map(Arc::new)).clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a file whose lines are separated by semicolons.
    fn parse_for(method: &Method, lines: &str) -> Policy {
        Policy::parse(&scrimp_sys::text::decode_lossy(lines.replace(';', "\n").as_bytes()), method)
    }

    fn parse(lines: &str) -> Policy {
        parse_for(&Method::GET, lines)
    }

    #[test]
    fn directory_that_is_not_public_is_closed() {
        for lines in [
            "Require all denied",
            "\u{feff}DENY  From\t\"All\"\r;",
            "<IfModule a>;<IfVersion >= 2.3>;Require all denied;</IfVersion>;</IfModule>",
            "<IfModule !a>;Order allow,deny;Deny from all;</IfModule>",
            "<Files a>;SetHandler none;</Files>;Require all denied;# Require all granted",
            "Allow from none;Deny from all",
            "<Files \"*\">;<IfModule a>;Require all denied;</IfModule>;</Files>",
            "Deny from all;Allow from 127.0.0.1",
            "<RequireAny>;Require local;Require ip 10.0.0.0/8;</RequireAny>",
            "<RequireAll>;Require all granted;Require valid-user;</RequireAll>",
            "AuthType Basic;Require valid-user",
            "Order allow,deny;Allow from all;Require valid-user",
            "<Limit GET POST>;Require valid-user;</Limit>",
            "<LimitExcept OPTIONS>;Require valid-user;</LimitExcept>",
            "Order allow,deny",
            "Order allow,deny;Allow from all;Deny from all",
            "# Private\rRequire all denied",
            "Require all granted;<Files *>;Require valid-user;</Files>",
            "Require valid-user;Deny from all;Allow from 192.0.2.1;Satisfy any",
        ] {
            assert!(parse(lines).closes_directory() && parse(lines).closes_file("a.css"), "{lines}");
        }
    }

    #[test]
    fn section_decides_for_the_files_that_it_matches() {
        for (lines, closed, public) in [
            ("<Files *.log>;<IfModule a>;Require all denied;</IfModule>;</Files>", "a.log", "a.logo"),
            ("<Files wp-login.php>;Require valid-user;</Files>", "wp-login.php", "wp-loginxphp"),
            ("<Files db[0-9].s?l>;Order allow,deny;</Files>", "db1.sql", "dbx.sql"),
            ("<Files ~ \"^(README|VERSION)$\">;Deny from all;</Files>", "VERSION", "version"),
            ("<IfModule a>;<FilesMatch \"(?i)\\.sql$\">;Deny from all;</FilesMatch>;</IfModule>", "a.SQL", "sql.css"),
            ("<FilesMatch '^(?!index).*\\.html$'>;Require all denied;</FilesMatch>", "a.html", "index.html"),
            ("Require all denied;<Files *.css>;Require all granted;</Files>", "a.db", "a.css"),
            ("<Files *.a>;Deny from all;</Files>;<Files b.a>;Allow from all;</Files>", "a.a", "b.a"),
            (r#"<FilesMatch "\\.sql$"> # dumps;Require all denied;</FilesMatch>"#, "a.sql", "asql"),
            (r"<FilesMatch \.(log|\;sql)$>;Require all denied;</FilesMatch>", "a.sql", "a.css"),
            ("<Files [^i]*.sql>;Require all denied;</Files>", "a.sql", "i.sql"),
            ("<Files *>;Require all denied;</Files>;<Files *.css>;Require all granted;</Files>", "a.db", "a.css"),
            ("Require valid-user;<Files ajax.php>;Allow from all;Satisfy any;</Files>", "a.php", "ajax.php"),
            ("Require valid-user;Allow from all;Satisfy any;<Files a>;Require all denied;</Files>", "a", "b"),
        ] {
            let policy = parse(lines);
            assert!(policy.closes_file(closed) && !policy.closes_file(public), "{lines}");
            assert!(!policy.closes_directory() && !policy.has_other_restriction, "{lines}");
        }
    }

    #[test]
    fn last_matching_section_decides() {
        assert!(parse("<Files a>;Require all granted;</Files>;<Files *>;Require all denied;</Files>").closes_file("a"));
    }

    #[test]
    fn method_of_the_request_decides() {
        for (lines, closed, public) in [
            ("<Files a>;<LimitExcept POST>;Require all denied;</LimitExcept>;</Files>", Method::GET, Method::POST),
            ("<LimitExcept GET POST>;Require all denied;</LimitExcept>", Method::PUT, Method::HEAD),
            ("Require valid-user;<Limit GET>;Require all granted;</Limit>", Method::POST, Method::GET),
            ("<Limit PUT>;Order deny,allow;Deny from all;</Limit>", Method::PUT, Method::GET),
            ("Require method GET POST", Method::DELETE, Method::POST),
        ] {
            assert!(parse_for(&closed, lines).closes_file("a"), "{lines}");
            assert!(!parse_for(&public, lines).closes_file("a"), "{lines}");
        }

        assert!(parse_for(&Method::PATCH, "<Limit GET POST>;Require valid-user;</Limit>").closes_file("a"));
    }

    #[test]
    fn other_restriction_is_noticed_and_closes_nothing() {
        for (lines, is_restricted) in [
            ("RewriteRule ^logs - [NC,F]", true),
            ("<If \"%{QUERY_STRING} =~ /a/\">;Require all denied;</If>", true),
            ("<RequireAll>;Require all granted;Require not ip 192.0.2.1;</RequireAll>", true),
            ("<FilesMatch (>;Require all denied;</FilesMatch>", true),
            ("Deny from 192.0.2.1", true),
            ("RedirectMatch 403 .*", true),
            ("Order allow,deny;Allow from all", false),
            ("Require all granted", false),
            ("# Require all denied;RewriteRule . index.php;</Files>", false),
        ] {
            let policy = parse(lines);
            assert_eq!((policy.closes_file("a"), policy.has_other_restriction), (false, is_restricted), "{lines}");
        }
    }
}
