//! Parses a file of nginx's configuration.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::str::Chars;
use std::sync::Arc;

use crate::TranslateError;
use crate::notes::{Line, SourceLine};

/// Maximum number of nested blocks and includes.
pub(super) const DEPTH_MAX: usize = 64;

/// The characters that separate words.
const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];

/// A directive with its arguments and its block, if it has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Directive {
    pub(crate) position: SourceLine,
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

    /// Returns the first directive in the block that has this name.
    pub(crate) fn find(&self, name: &str) -> Option<&Self> {
        self.inner().iter().find(|directive| directive.name == name)
    }

    pub(crate) fn line(&self) -> Line {
        Line { position: self.position.clone(), setting: self.text() }
    }

    /// Returns the name and the arguments joined by spaces, for messages.
    pub(crate) fn text(&self) -> String {
        std::iter::once(&self.name).chain(&self.args).map(String::as_str).collect::<Vec<_>>().join(" ")
    }
}

/// Parses one file.
pub(super) fn parse(file: &Arc<str>, text: &str) -> Result<Vec<Directive>, TranslateError> {
    Parser { file, line: 1, chars: text.chars().peekable() }.block()
}

#[derive(Debug, PartialEq, Eq)]
enum Token {
    Word(String),
    Open,
    Close,
    /// A semicolon, which ends a directive.
    End,
}

struct Parser<'t> {
    file: &'t Arc<str>,
    line: usize,
    chars: Peekable<Chars<'t>>,
}

impl Parser<'_> {
    fn position(&self) -> SourceLine {
        SourceLine { file: Arc::clone(self.file), line: self.line }
    }

    fn error<T>(&self, message: &str) -> Result<T, TranslateError> {
        let message = format!("this is not nginx's configuration: {message}");
        Err(TranslateError::Syntax { position: self.position(), message })
    }

    fn next(&mut self) -> Option<char> {
        let next = self.chars.next();
        self.line += usize::from(next == Some('\n'));
        next
    }

    /// Parses the directives of a whole file.
    fn block(&mut self) -> Result<Vec<Directive>, TranslateError> {
        // The stack of open blocks. Each entry has the directive that opened the block, and the directives before it.
        let mut open: Vec<(Directive, Vec<Directive>)> = Vec::new();
        let mut block = Vec::new();
        let mut words = VecDeque::new();
        let mut position = self.position();

        while let Some(token) = self.token()? {
            if let Token::Word(word) = token {
                if words.is_empty() {
                    position = self.position();
                }
                words.push_back(word);
                continue;
            }

            let name = words.pop_front();
            let args = std::mem::take(&mut words).into();
            let directive = |name| Directive { position: position.clone(), name, args, block: None };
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
                self.error(&format!("the block of line {} has no }}", directive.position.line))
            }
        }
    }

    fn token(&mut self) -> Result<Option<Token>, TranslateError> {
        loop {
            match self.chars.peek() {
                None => return Ok(None),
                Some('#') => {
                    while self.chars.peek().is_some_and(|c| *c != '\n') {
                        self.next();
                    }
                }
                Some(c) if SPACES.contains(c) => {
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

    fn quoted(&mut self, quote: char) -> Result<Token, TranslateError> {
        let mut word = String::new();
        self.next();
        loop {
            match self.next() {
                None => return self.error("a closing quote is missing"),
                Some('\\') => word.extend(self.escaped()),
                Some(char) if char == quote => return Ok(Token::Word(word)),
                Some(char) => word.push(char),
            }
        }
    }

    fn word(&mut self) -> Token {
        let mut word = String::new();
        while let Some(char) = self.chars.peek().copied() {
            if SPACES.contains(&char) || char == ';' || (char == '{' && !word.ends_with('$')) {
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

    /// Reads the character after a backslash, and returns what both stand for, as nginx's `ngx_conf_read_token` does.
    /// An unknown escape keeps its backslash.
    fn escaped(&mut self) -> Vec<char> {
        match self.next() {
            Some(char @ ('"' | '\'' | '\\')) => vec![char],
            Some('n') => vec!['\n'],
            Some('r') => vec!['\r'],
            Some('t') => vec!['\t'],
            Some(char) => vec!['\\', char],
            None => vec!['\\'],
        }
    }

    /// Skips a block of Lua, which has its own grammar.
    fn skip_code(&mut self) {
        let mut depth = 1_usize;
        while depth > 0
            && let Some(char) = self.next()
        {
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
                let inner = directive.block.as_ref().map_or_default(|block| format!(" {{{}}}", show(block)));
                format!("{}:{}{inner}", directive.position, directive.text())
            };

            block.iter().map(one).collect::<Vec<_>>().join("; ")
        }
        parse(&Arc::from("f"), text).map(|all| show(&all)).map_err(|error| error.to_string())
    }

    #[test]
    fn words_have_quotes_escapes_and_variables() {
        let text = "a 'b ;' \"c\\\"\" ${d}e # }\n;\nlocation ~ \\.php$ { f\\ g; }";
        assert_eq!(parsed(text).unwrap(), "f:1:a b ; c\" ${d}e; f:3:location ~ \\.php$ {f:3:f\\ g}");
        assert_eq!(parsed("content_by_lua_block { a({}) }\nb;").unwrap(), "f:1:content_by_lua_block; f:2:b");
    }

    #[test]
    fn character_after_a_lua_block_is_kept() {
        assert_eq!(parsed("server { content_by_lua_block { a() }}").unwrap(), "f:1:server {f:1:content_by_lua_block}");
        assert_eq!(parsed("content_by_lua_block { a() }deny all;").unwrap(), "f:1:content_by_lua_block; f:1:deny all");
    }

    #[test]
    fn malformed_text_is_refused_with_its_line() {
        for (text, line) in [("a;\n}", 2), ("a {\nb;", 2), ("a", 1), ("{", 1), ("a\n b }", 2), ("\"", 1), (";", 1)] {
            assert!(parsed(text).is_err_and(|error| error.starts_with(&format!("f:{line}: "))), "{text}");
        }

        assert!(parsed(&"a {".repeat(1000)).is_err());
    }
}
