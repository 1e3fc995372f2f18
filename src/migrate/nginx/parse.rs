//! Parses nginx's configuration: one file, or the output of `nginx -T`, which concatenates all files.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::str::Chars;
use std::sync::Arc;

use crate::notes::SourceLine;
use crate::{Input, MigrateError};

/// `nginx -T` writes this line before each file.
const FILE_MARK: &str = "# configuration file ";
const DEPTH_MAX: usize = 64;
/// Maximum number of directives after includes were replaced.
const DIRECTIVES_MAX: usize = 200_000;

/// A directive with its arguments and its block, if it has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Directive {
    pub(crate) place: SourceLine,
    pub(crate) name: String,
    pub(crate) args: Vec<String>,
    pub(crate) block: Option<Vec<Self>>,
}

impl Directive {
    /// Returns an argument, or an empty string.
    pub(crate) fn arg(&self, at: usize) -> &str {
        self.args.get(at).map_or("", String::as_str)
    }

    /// Returns the directives in the block.
    pub(crate) fn inner(&self) -> &[Self] {
        self.block.as_deref().unwrap_or_default()
    }

    /// Returns name and arguments as one text, for messages.
    pub(crate) fn text(&self) -> String {
        std::iter::once(&self.name).chain(&self.args).map(String::as_str).collect::<Vec<_>>().join(" ")
    }
}

/// Parses all files and expands each `include`. An `include` stays if it names a file that is not among the inputs.
pub(super) fn parse(inputs: &[Input]) -> Result<Vec<Directive>, MigrateError> {
    let mut files = Vec::new();
    for (name, text) in inputs {
        for (file, first_line, part) in split(name, text) {
            let directives = Parser::new(&file, first_line, part).block()?;
            files.push((file, directives));
        }
    }
    let is_dump = inputs.iter().any(|(_, text)| text.contains(FILE_MARK));
    let mut budget = DIRECTIVES_MAX;
    let roots = if is_dump { &files[..files.len().min(1)] } else { &files[..] };
    let mut all = Vec::new();
    for (file, directives) in roots {
        let directory = file.rsplit_once('/').map_or("", |(directory, _)| directory);
        all.extend(Includes { files: &files, directory }.replace(directives, 0, &mut budget));
    }
    if budget == 0 {
        let place = SourceLine { file: inputs[0].0.clone(), line: 1 };
        return Err(MigrateError::Syntax { place, message: "the included files have too many lines".to_owned() });
    }
    Ok(all)
}

/// Splits the output of `nginx -T` into its files. Returns each with its name and the number of its first line.
fn split<'t>(name: &Arc<str>, text: &'t str) -> Vec<(Arc<str>, usize, &'t str)> {
    let is_mark = |at: usize| at == 0 || text.as_bytes()[at - 1] == b'\n';
    let starts: Vec<usize> = text.match_indices(FILE_MARK).map(|(at, _)| at).filter(|at| is_mark(*at)).collect();
    if starts.is_empty() {
        return vec![(Arc::clone(name), 1, text)];
    }
    let ends = starts.iter().skip(1).copied().chain([text.len()]);
    let part = |(start, end): (&usize, usize)| {
        let whole = &text[*start..end];
        let (mark, rest) = whole.split_once('\n').unwrap_or((whole, ""));
        (Arc::from(mark[FILE_MARK.len()..].trim_end().trim_end_matches(':')), 1, rest)
    };
    starts.iter().zip(ends).map(part).collect()
}

struct Includes<'f> {
    files: &'f [(Arc<str>, Vec<Directive>)],
    /// The directory of the main file, to which relative names refer.
    directory: &'f str,
}

impl Includes<'_> {
    fn replace(&self, directives: &[Directive], depth: usize, budget: &mut usize) -> Vec<Directive> {
        let mut all = Vec::new();
        for directive in directives {
            if *budget == 0 || depth > DEPTH_MAX {
                *budget = 0;
                return all;
            }
            *budget -= 1;
            let found = if directive.name == "include" { self.find(directive.arg(0)) } else { Vec::new() };
            if found.is_empty() {
                let block = directive.block.as_ref().map(|block| self.replace(block, depth + 1, budget));
                all.push(Directive { block, ..directive.clone() });
            }
            for included in found {
                all.extend(self.replace(included, depth + 1, budget));
            }
        }
        all
    }

    fn find(&self, pattern: &str) -> Vec<&[Directive]> {
        let whole = if pattern.starts_with('/') { pattern.to_owned() } else { format!("{}/{pattern}", self.directory) };
        let is_found = |name: &str| name == pattern || matches(&whole, name);
        self.files.iter().filter(|(name, _)| is_found(name)).map(|(_, block)| block.as_slice()).collect()
    }
}

/// Whether a file name matches a glob with `*` and `?`, which do not match a slash.
fn matches(pattern: &str, name: &str) -> bool {
    let (pattern, name): (Vec<char>, Vec<char>) = (pattern.chars().collect(), name.chars().collect());
    // The position after the last star, and how much of the name it has taken.
    let (mut at, mut done, mut star) = (0, 0, None);
    while done < name.len() {
        match pattern.get(at) {
            Some('*') => {
                star = Some((at + 1, done));
                at += 1;
            }
            Some(wanted) if *wanted == name[done] || (*wanted == '?' && name[done] != '/') => {
                (at, done) = (at + 1, done + 1);
            }
            _ => match star {
                Some((after, taken)) if name[taken] != '/' => {
                    star = Some((after, taken + 1));
                    (at, done) = (after, taken + 1);
                }
                _ => return false,
            },
        }
    }
    pattern[at..].iter().all(|rest| *rest == '*')
}

#[derive(Debug, PartialEq, Eq)]
enum Token {
    Word(String),
    Open,
    Close,
    End,
}

struct Parser<'t> {
    file: &'t Arc<str>,
    line: usize,
    chars: Peekable<Chars<'t>>,
}

impl<'t> Parser<'t> {
    fn new(file: &'t Arc<str>, line: usize, text: &'t str) -> Self {
        Self { file, line, chars: text.chars().peekable() }
    }

    fn place(&self) -> SourceLine {
        SourceLine { file: Arc::clone(self.file), line: self.line }
    }

    fn error<T>(&self, message: &str) -> Result<T, MigrateError> {
        let message = format!("this is not nginx's configuration: {message}");
        Err(MigrateError::Syntax { place: self.place(), message })
    }

    fn next(&mut self) -> Option<char> {
        let next = self.chars.next();
        self.line += usize::from(next == Some('\n'));
        next
    }

    /// Parses the directives of a whole file.
    fn block(&mut self) -> Result<Vec<Directive>, MigrateError> {
        // The blocks that are open, each with the directive that it belongs to.
        let mut open: Vec<(Directive, Vec<Directive>)> = Vec::new();
        let (mut block, mut words, mut place) = (Vec::new(), VecDeque::new(), self.place());
        while let Some(token) = self.token()? {
            if let Token::Word(word) = token {
                if words.is_empty() {
                    place = self.place();
                }
                words.push_back(word);
                continue;
            }
            let name = words.pop_front();
            let args = std::mem::take(&mut words).into();
            let directive = |name| Directive { place: place.clone(), name, args, block: None };
            match (token, name) {
                (Token::End, Some(name)) => block.push(directive(name)),
                (Token::Open, Some(name)) if name.ends_with("_by_lua_block") => {
                    self.skip_code();
                    block.push(directive(name));
                }
                (Token::Open, Some(name)) if open.len() < DEPTH_MAX => {
                    open.push((directive(name), std::mem::take(&mut block)));
                }
                (Token::Close, None) => {
                    let Some((directive, outer)) = open.pop() else { return self.error("there is one } too many") };
                    let inner = std::mem::replace(&mut block, outer);
                    block.push(Directive { block: Some(inner), ..directive });
                }
                (Token::Close, Some(_)) => return self.error("a semicolon is missing before }"),
                _ => return self.error("there is a ; or { without a directive"),
            }
        }
        match (words.front(), open.pop()) {
            (None, None) => Ok(block),
            (Some(_), _) => self.error("a semicolon is missing at the end"),
            (None, Some((directive, _))) => {
                self.error(&format!("the block of line {} has no }}", directive.place.line))
            }
        }
    }

    fn token(&mut self) -> Result<Option<Token>, MigrateError> {
        loop {
            match self.chars.peek() {
                None => return Ok(None),
                Some('#') => {
                    while self.chars.peek().is_some_and(|c| *c != '\n') {
                        self.next();
                    }
                }
                Some(c) if c.is_whitespace() => {
                    self.next();
                }
                Some('{') => return Ok(self.next().map(|_| Token::Open)),
                Some('}') => return Ok(self.next().map(|_| Token::Close)),
                Some(';') => return Ok(self.next().map(|_| Token::End)),
                Some(quote @ ('"' | '\'')) => {
                    let quote = *quote;
                    return self.quoted(quote).map(Some);
                }
                Some(_) => return Ok(Some(self.word())),
            }
        }
    }

    fn quoted(&mut self, quote: char) -> Result<Token, MigrateError> {
        let mut word = String::new();
        self.next();
        loop {
            match self.next() {
                None => return self.error("a text in quotes has no end"),
                Some('\\') => word.extend(self.escaped()),
                Some(char) if char == quote => return Ok(Token::Word(word)),
                Some(char) => word.push(char),
            }
        }
    }

    fn word(&mut self) -> Token {
        let mut word = String::new();
        while let Some(char) = self.chars.peek().copied() {
            if char.is_whitespace() || char == ';' || (char == '{' && !word.ends_with('$')) {
                break;
            }
            self.next();
            if char == '\\' {
                word.extend(self.escaped());
            } else {
                word.push(char);
            }
        }
        Token::Word(word)
    }

    /// Returns the text of an escape. In regular expressions, the backslash stays.
    fn escaped(&mut self) -> Vec<char> {
        match self.next() {
            Some(char @ ('"' | '\'' | '\\' | ' ')) => vec![char],
            Some(char) => vec!['\\', char],
            None => vec!['\\'],
        }
    }

    /// Skips a block of Lua, which has its own grammar.
    fn skip_code(&mut self) {
        let mut depth = 1_usize;
        while let (1.., Some(char)) = (depth, self.next()) {
            match char {
                '{' => depth += 1,
                '}' => depth -= 1,
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String, String> {
        fn show(block: &[Directive]) -> String {
            let one = |directive: &Directive| {
                let inner = directive.block.as_ref().map(|block| format!(" {{{}}}", show(block))).unwrap_or_default();
                format!("{}:{}{inner}", directive.place, directive.text())
            };
            block.iter().map(one).collect::<Vec<_>>().join("; ")
        }
        parse(&[(Arc::from("f"), text.to_owned())]).map(|all| show(&all)).map_err(|error| error.to_string())
    }

    #[test]
    fn words_have_quotes_escapes_and_variables() {
        let text = "a 'b ;' \"c\\\"\" ${d}e # }\n;\nlocation ~ \\.php$ { f\\ g; }";
        assert_eq!(parsed(text).unwrap(), "f:1:a b ; c\" ${d}e; f:3:location ~ \\.php$ {f:3:f g}");
        assert_eq!(parsed("content_by_lua_block { a({}) }\nb;").unwrap(), "f:1:content_by_lua_block; f:2:b");
    }

    #[test]
    fn included_files_take_the_place_of_their_include() {
        let text = "nginx: the configuration file is ok\n# configuration file /etc/nginx/nginx.conf:\nhttp { include \
                    conf.d/*.conf; include /x/none/*; }\n\n# configuration file /etc/nginx/conf.d/a.conf:\n\na 1;\n# \
                    configuration file /etc/nginx/conf.d/b.conf:\ninclude more;\n# configuration file /etc/nginx/more:\nm;";
        let expected = "/etc/nginx/nginx.conf:1:http {/etc/nginx/conf.d/a.conf:2:a 1; /etc/nginx/more:1:m; \
                        /etc/nginx/nginx.conf:1:include /x/none/*}";
        assert_eq!(parsed(text).unwrap(), expected);
    }

    #[test]
    fn malformed_text_is_refused_with_its_line() {
        for (text, line) in [("a;\n}", 2), ("a {\nb;", 2), ("a", 1), ("{", 1), ("a\n b }", 2), ("\"", 1), (";", 1)] {
            assert!(parsed(text).is_err_and(|error| error.starts_with(&format!("f:{line}: "))), "{text}");
        }
        assert!(parsed(&"a {".repeat(1000)).is_err());
        let circle = "# configuration file /a:\ninclude /a; include /a;\n";
        assert!(parsed(circle).is_err());
    }

    #[test]
    fn patterns_match_within_a_folder() {
        for (pattern, name, is_match) in [
            ("/a/*.conf", "/a/b.conf", true),
            ("/a/*", "/a/b/c", false),
            ("/a/?.x", "/a/b.x", true),
            ("/a/*b*", "/a/abcb", true),
            ("/*/b", "/a/b", true),
            ("/a", "/ab", false),
        ] {
            assert_eq!(matches(pattern, name), is_match, "{pattern} {name}");
        }
    }
}
