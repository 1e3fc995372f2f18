//! Parses the access control of a `.htaccess`, and decides which files are public.
//!
//! Apache has two kinds of access control, and a request must pass both: `Require`, and the older `Order`, `Allow` and
//! `Deny`. For each kind, the last `<Files>` or `<FilesMatch>` section that matches a file overrides the directory.
//! Any other section, such as `<If>`, can only close files, and so can the directives of `refusals`.
//!
//! scrimp checks no password and no address here. So a file that only some clients may read counts as closed.

use std::collections::BTreeMap;
use std::sync::Arc;

use fancy_regex::Regex;
use http::Method;

use super::refusals::Refusals;
use super::subject::Subject;
use super::truth::Truth;
use super::{expression, pattern, server, variables};

/// The access control of one `.htaccess`, for the requests of one method.
#[derive(Default)]
pub(super) struct Policy {
    directory: Readings,
    /// The sections for single files, each with the pattern of their names.
    sections: Vec<(Arc<Regex>, Readings)>,
    /// The whole file, followed by each section with a condition, in the order in which they begin.
    blocks: Vec<Block>,
    /// Whether the file also has a restriction that scrimp does not apply, such as `Deny from 192.0.2.1`.
    pub(super) has_other_restriction: bool,
}

/// The directives of the directory or of one section, read in two ways. A file is closed if either closes it.
///
/// Applications write their directives once for each version of Apache, in `<IfModule>` or `<IfVersion>`. [`AS_APACHE`]
/// leaves out what Apache 2.4 skips, so that a grant there opens nothing. [`AS_WRITTEN`] has all of them, so that a
/// denial for an older version still holds.
type Readings = [Directives; 2];

const AS_APACHE: usize = 0;
const AS_WRITTEN: usize = 1;

/// The directives that refuse a request while a condition holds.
#[derive(Default)]
struct Block {
    /// The index of the block around this one.
    outer: usize,
    condition: Condition,
    /// For `<ElseIf>` and `<Else>`, the index of the branch before this one.
    previous: Option<usize>,
    /// The access control, unless it is in [`Policy::directory`] or [`Policy::sections`].
    access: Readings,
    refusals: Refusals,
}

/// The condition of a section.
#[derive(Default)]
enum Condition {
    #[default]
    Always,
    /// The name of the file matches this regular expression.
    Name(String),
    Expression(String),
    Unknown,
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

/// The requests to which the access control of a section applies.
#[derive(Clone, Copy)]
enum Scope {
    Directory,
    /// The files of the section with this index.
    Files(usize),
    OtherMethods,
    /// Those for which the condition of the section's block holds.
    Block,
}

/// A section that is open at the current line.
#[derive(Clone, Copy)]
struct OpenSection {
    scope: Scope,
    /// The index of its block.
    block: usize,
    /// Whether Apache 2.4 reads it.
    is_read: Truth,
    /// Whether it is inside `<RequireAll>`, where a grant overrides no other directive.
    requires_all: bool,
    /// Whether it is inside `<RequireNone>`, where each `Require` is a ban.
    requires_none: bool,
    /// Whether it is inside a `<Limit>` for GET that omits the request's method. Its denials still count, because a
    /// script responds to an unknown method as it does to GET.
    only_denies: bool,
}

impl Policy {
    pub(super) fn parse(text: &str, method: &Method) -> Self {
        const TOP: OpenSection = OpenSection {
            scope: Scope::Directory,
            block: 0,
            is_read: Truth::Yes,
            requires_all: false,
            requires_none: false,
            only_denies: false,
        };

        let method = if method == Method::HEAD { "get".to_owned() } else { method.as_str().to_ascii_lowercase() };
        let mut policy = Self { blocks: vec![Block::default()], ..Self::default() };
        let mut open: Vec<OpenSection> = Vec::new();
        let mut last_branch = None;
        let mut marked_urls = Vec::new();
        let mut banned = Vec::new();

        let joined = text.replace("\\\n", "");
        for line in joined.lines() {
            let lower = line.to_ascii_lowercase();
            let words: Vec<&str> = lower.split_whitespace().map(|word| word.trim_matches(['"', '\'', '>'])).collect();
            let current = open.last().copied().unwrap_or(TOP);

            match words[..] {
                ["</if" | "</elseif", ..] => last_branch = open.pop().map(|section| section.block),
                [tag, ..] if tag.starts_with("</") => drop(open.pop()),
                ["<elseif" | "<else", ..] => open.push(policy.open_branch(line, last_branch.take(), current)),
                [tag, ..] if tag.starts_with('<') => open.push(policy.open_section(line, &words, &method, current)),
                [name, ..] => {
                    policy.add_directive(&words, &method, current);
                    if current.is_read != Truth::No {
                        marked_urls.extend(variables::marked_urls(name, line));
                        if !matches!(current.scope, Scope::OtherMethods) {
                            banned.extend(
                                variables::banned(&words, current.requires_none).map(|name| (name, current.block)),
                            );
                        }
                        policy.blocks[current.block].refusals.add(name, line, current.is_read == Truth::Maybe);
                    }
                }
                [] => {}
            }
        }

        // A variable that several sections ban is refused everywhere.
        let mut blocks = BTreeMap::new();
        for (variable, block) in banned {
            let known = blocks.entry(variable).or_insert(block);
            if *known != block {
                *known = TOP.block;
            }
        }
        for (variable, urls) in marked_urls {
            if let Some(block) = blocks.get(&variable) {
                policy.blocks[*block].refusals.add_urls(urls);
            }
        }
        policy
    }

    /// Returns the section that `line` opens inside `outer`. `words` are those of the line, in lower case.
    fn open_section(&mut self, line: &str, words: &[&str], method: &str, outer: OpenSection) -> OpenSection {
        match words {
            ["<requireall", ..] => OpenSection { requires_all: true, ..outer },
            ["<requirenone", ..] => OpenSection { requires_none: true, ..outer },
            ["<requireany", ..] => outer,
            ["<ifmodule", ..] => OpenSection { is_read: outer.is_read & server::has_module(&argument(line)), ..outer },
            ["<ifversion", ..] => {
                OpenSection { is_read: outer.is_read & server::has_version(&argument(line)), ..outer }
            }

            ["<limit", methods @ ..] if methods.contains(&method) => outer,
            ["<limit", methods @ ..] if methods.contains(&"get") => OpenSection { only_denies: true, ..outer },
            ["<limitexcept", methods @ ..] if !methods.contains(&method) => outer,
            ["<limit" | "<limitexcept", ..] => OpenSection { scope: Scope::OtherMethods, ..outer },

            ["<filesmatch", ..] | ["<files", "~", ..] => self.open_files(argument(line), outer),
            ["<files", ..] => self.open_files(pattern::from_wildcard(&argument(line)), outer),
            ["<if", ..] => self.open_block(Condition::Expression(argument(line)), None, outer),
            _ => self.open_block(Condition::Unknown, None, outer),
        }
    }

    /// Opens an `<ElseIf>` or `<Else>` that follows the block `previous`.
    fn open_branch(&mut self, line: &str, previous: Option<usize>, outer: OpenSection) -> OpenSection {
        let expression = argument(line);
        let condition = if expression.is_empty() { Condition::Always } else { Condition::Expression(expression) };
        self.open_block(condition, previous, outer)
    }

    fn open_files(&mut self, names: String, outer: OpenSection) -> OpenSection {
        let regex = pattern::compile(&names);
        let section = self.open_block(Condition::Name(names), None, outer);

        let (Scope::Directory, Some(regex)) = (outer.scope, regex) else { return section };
        self.sections.push((regex, Readings::default()));
        OpenSection { scope: Scope::Files(self.sections.len() - 1), ..section }
    }

    fn open_block(&mut self, condition: Condition, previous: Option<usize>, outer: OpenSection) -> OpenSection {
        self.blocks.push(Block { outer: outer.block, condition, previous, ..Block::default() });
        let scope = if matches!(outer.scope, Scope::OtherMethods) { Scope::OtherMethods } else { Scope::Block };
        OpenSection { scope, block: self.blocks.len() - 1, ..outer }
    }

    fn add_directive(&mut self, words: &[&str], method: &str, section: OpenSection) {
        // `Require all granted` in `<RequireNone>` bans everybody, and any other `Require` only some clients.
        let words = match words {
            ["require", "all", "granted", ..] if section.requires_none => &["require", "all", "denied"],
            ["require", ..] if section.requires_none => &["require", "not"][..],
            words => words,
        };

        let Some(directive) = Directive::parse(words, method, section.requires_all) else {
            self.has_other_restriction |= matches!(words, ["deny", ..] | ["require", "not", ..]);
            return;
        };

        let is_denial = matches!(directive, Directive::Require(Access::Denied) | Directive::DenyAll);
        if section.only_denies && !is_denial {
            return;
        }

        let readings = match section.scope {
            Scope::Directory => &mut self.directory,
            Scope::Files(index) => &mut self.sections[index].1,
            Scope::Block => &mut self.blocks[section.block].access,
            Scope::OtherMethods => return,
        };
        readings[AS_WRITTEN].add(directive);
        if section.is_read == Truth::Yes || (section.is_read == Truth::Maybe && is_denial) {
            readings[AS_APACHE].add(directive);
        }
    }

    /// Whether no file of the directory is public.
    pub(super) fn closes_directory(&self) -> bool {
        let any_name = pattern::compile(&pattern::from_wildcard("*"));
        let is_for_all = |regex: &Regex| any_name.as_ref().is_some_and(|any| any.as_str() == regex.as_str());

        [AS_APACHE, AS_WRITTEN].into_iter().any(|reading| {
            let for_all = self.merge(reading, |regex, _| is_for_all(regex));
            for_all.deny() && self.sections.iter().all(|(_, section)| for_all.overridden_by(section[reading]).deny())
        })
    }

    /// Whether the file `name`, in the directory or below it, is closed to every request.
    pub(super) fn closes_file(&self, name: &str) -> bool {
        // A match fails only if it backtracks too much. Then assume the result that keeps the file closed.
        let applies = |regex: &Regex, section: Directives| regex.is_match(name).unwrap_or_else(|_| section.deny());
        [AS_APACHE, AS_WRITTEN].into_iter().any(|reading| self.merge(reading, applies).deny())
    }

    /// Returns the directives of the directory in one `reading`, overridden by each section that `applies`.
    fn merge(&self, reading: usize, applies: impl Fn(&Regex, Directives) -> bool) -> Directives {
        let matching = self.sections.iter().filter(|(regex, section)| applies(regex, section[reading]));
        matching
            .fold(self.directory[reading].effective(), |merged, (_, section)| merged.overridden_by(section[reading]))
    }

    /// Whether [`Self::refuses`] can hold for any request.
    pub(super) fn may_refuse(&self) -> bool {
        self.blocks.iter().any(|block| block.denies() || !block.refusals.is_empty())
    }

    /// Returns whether a rule, or a denial with a condition, refuses a request. Blocks on disk I/O.
    pub(super) fn refuses(&self, subject: &Subject<'_>) -> Truth {
        // For each block: whether it applies, and whether it or an earlier branch of its `<If>` does.
        let mut results: Vec<(Truth, Truth)> = Vec::new();
        let mut refused = Truth::No;

        for block in &self.blocks {
            let holds = block.condition.evaluate(subject);
            let is_inside = results.get(block.outer).map_or(Truth::Yes, |(applies, _)| *applies);
            let is_taken = block.previous.and_then(|at| results.get(at)).map_or(Truth::No, |(_, is_taken)| *is_taken);
            let applies = is_inside & !is_taken & holds;
            results.push((applies, is_taken | holds));

            if applies != Truth::No {
                refused = refused | (applies & (Truth::from(block.denies()) | block.refusals.refuse(subject)));
            }
        }
        refused
    }
}

impl Block {
    fn denies(&self) -> bool {
        self.access.iter().any(|directives| directives.effective().deny())
    }
}

impl Condition {
    fn evaluate(&self, subject: &Subject<'_>) -> Truth {
        match self {
            Self::Always => Truth::Yes,
            Self::Name(names) => {
                pattern::matches(names, false, &subject.file.file_name().unwrap_or_default().to_string_lossy())
            }
            Self::Expression(text) => expression::evaluate(text, subject),
            Self::Unknown => Truth::Maybe,
        }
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

/// Returns the argument in a line such as `<Files ~ "\.sql$">`. Like Apache, ignores the text after the last `>`, and
/// reads two backslashes as one.
fn argument(line: &str) -> String {
    let tag = line.rsplit_once('>').map_or(line, |(tag, _)| tag);
    let rest = tag.trim().split_once(char::is_whitespace).map_or("", |(_, rest)| rest.trim());
    let pattern = rest.strip_prefix('~').filter(|after| after.starts_with(char::is_whitespace)).unwrap_or(rest);

    let pattern = pattern.trim();
    let unquoted = pattern.strip_circumfix('"', '"').or_else(|| pattern.strip_circumfix('\'', '\''));
    unquoted.unwrap_or_else(|| pattern.trim_matches(['"', '\''])).replace(r"\\", r"\").replace("\\\"", "\"")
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
            ("<RequireAll>;Require all granted;Require not ip 192.0.2.1;</RequireAll>", true),
            ("<RequireAll>;Require all granted;<RequireNone>;Require ip 192.0.2.1;</RequireNone>;</RequireAll>", true),
            ("Deny from 192.0.2.1", true),
            ("Order allow,deny;Allow from all", false),
            ("Require all granted", false),
            ("# Require all denied;RewriteRule . index.php;</Files>", false),
        ] {
            let policy = parse(lines);
            assert_eq!((policy.closes_file("a"), policy.has_other_restriction), (false, is_restricted), "{lines}");
        }
    }
}
