//! Reads the variables of a deploy, which have the syntax of a `.env` file. This module does no I/O.
//!
//! The library `dotenv-ng` parses each assignment. But `$`, `#` and `\` also occur in passwords, and an
//! `environment-file` takes them literally. So this module refuses an assignment for which both readings are plausible.

use std::collections::BTreeMap;

use ::dotenv::{EnvLoader, EnvSequence, Error, ParseErrorKind};

use crate::environment_file::{BYTES_MAX as VARIABLES_BYTES_MAX, parse as parse_variables};

/// Maximum number of references in one value. The library expands nested references by recursion.
const REFERENCES_MAX: usize = 100;

/// The start of a key or a certificate in PEM format, in which `\n` can only mean a line break.
const PEM_START: &str = "-----BEGIN ";

/// The values of variables, by name.
pub type Variables = BTreeMap<String, String>;

/// The content of a `.env` file.
#[derive(Debug, Default)]
pub struct Dotenv {
    /// All variables.
    pub variables: Variables,
    /// The variables whose value is not the text that their line shows, in the order of the file.
    pub interpreted: Vec<Interpreted>,
}

/// An assignment in which a comment, a reference or an escape has taken effect.
#[derive(Debug)]
pub struct Interpreted {
    /// The variable.
    pub name: String,
    /// The number of its first line.
    pub line: usize,
    /// The value that an `environment-file` would give, or `None` if it would refuse the line.
    pub literal: Option<String>,
}

/// Why an assignment is refused. No message shows a part of it, because it may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Refusal {
    #[error("expected NAME=value, with only letters, digits and _ in the name, and no digit first")]
    NoAssignment,
    #[error("the line has a zero byte: save the file with the encoding UTF-8")]
    ZeroByte,
    #[error("the quote that begins the value is never closed: add the closing quote")]
    OpenQuote,
    #[error("text follows the closing quote, or that quote is missing: put the whole value in one pair of quotes")]
    TextAfterQuote,
    #[error("a $ may be text or a reference: write NAME='pa$word' for text, or NAME=\"${{OTHER}}\" for a reference")]
    Dollar,
    #[error(
        "a ${{...}} may be text or a reference, and no earlier line sets its variable: write NAME='pa${{ss}}' for text. For \
         a reference, add OTHER=value or OTHER= above this line"
    )]
    UnsetReference,
    #[error("a # may be text or a comment: write NAME='one #two' for text, or NAME=\"one\" # two for a comment")]
    Hash,
    #[error(
        "a \\ may be text or an escape: write NAME='one\\ntwo' for text. For an escape, use double quotes and add a \
         comment: NAME=\"one\\ntwo\" # escaped"
    )]
    Backslash,
    #[error("a \\' may be text or a quote: write NAME=\"it\\\\'s\" # escaped for text, or NAME=\"it's\" for a quote")]
    EscapedQuote,
    #[error("the value has more than {REFERENCES_MAX} references, or the values take more than 128 KiB: shorten them")]
    TooLarge,
}

/// A refusal, with the line on which its assignment begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RefusedLine {
    /// The number of the line, counted from 1.
    pub number: usize,
    /// The reason.
    pub refusal: Refusal,
}

/// Parses a `.env` file. A reference sees only the variables of earlier lines, and not those of this process.
///
/// # Errors
/// The first assignment that is invalid or ambiguous.
pub fn parse(text: &str) -> Result<Dotenv, RefusedLine> {
    let mut dotenv = Dotenv::default();
    let mut bytes = 0;
    let mut lines = text.lines().zip(1..);

    while let Some((line, number)) = lines.next() {
        let refuse = |refusal| RefusedLine { number, refusal };
        let trimmed = line.trim();
        if trimmed.contains('\0') {
            return Err(refuse(Refusal::ZeroByte));
        }
        if trimmed.is_empty() || trimmed.starts_with('#') {
            continue;
        }

        let following = lines.by_ref().map(|(line, _)| line);
        let assignment = Assignment::take(line, following).map_err(refuse)?;
        let value = assignment.value(&dotenv.variables).map_err(refuse)?;
        bytes += value.len() as u64;
        if bytes > VARIABLES_BYTES_MAX {
            return Err(refuse(Refusal::TooLarge));
        }

        let Assignment { name, source, literal, .. } = assignment;
        let is_verbatim = match &literal {
            Some(literal) => *literal == value,
            None => source
                .trim_start()
                .get(1..)
                .is_some_and(|quoted| quoted.strip_prefix(&value).is_some_and(|rest| rest.starts_with(['"', '\'']))),
        };
        dotenv.interpreted.retain(|earlier| earlier.name != name);
        if !is_verbatim {
            dotenv.interpreted.push(Interpreted { name: name.clone(), line: number, literal });
        }
        dotenv.variables.insert(name, value);
    }

    Ok(dotenv)
}

/// One `NAME=value`, which may have several lines.
struct Assignment {
    name: String,
    /// All that follows the `=`, with quotes and a comment.
    source: String,
    /// The quote with which the value begins.
    quote: Option<char>,
    /// The value that an `environment-file` would give, or `None` if it would refuse the first line.
    literal: Option<String>,
}

impl Assignment {
    /// Reads the assignment that begins with `line`. Takes lines from `following` until its quote is closed.
    fn take<'t>(line: &str, mut following: impl Iterator<Item = &'t str>) -> Result<Self, Refusal> {
        let (left, source) = line.split_once('=').ok_or(Refusal::NoAssignment)?;
        let (name, _) = literal_variable(&format!("{left}=")).ok_or(Refusal::NoAssignment)?;
        let quote = source.trim_start().chars().next().filter(|first| matches!(first, '"' | '\''));
        let literal = literal_variable(line).map(|(_, value)| value);
        let mut assignment = Self { name, source: source.to_owned(), quote, literal };

        while let Some(quote) = quote
            && assignment.unexpanded() == Err(Refusal::OpenQuote)
        {
            // Only a line with the quote can close the value, so parse it again only after such a line.
            loop {
                let line = following.next().ok_or(Refusal::OpenQuote)?;
                assignment.source.extend(["\n", line]);
                if line.contains(quote) {
                    break;
                }
            }
        }

        Ok(assignment)
    }

    /// Returns the value without its quotes, escapes and comment, but with its references.
    fn unexpanded(&self) -> Result<String, Refusal> {
        // The frameworks keep a backslash in single quotes, but the library takes it as an escape.
        if self.quote == Some('\'') {
            return load(&self.source.replace('\\', r"\\"), None);
        }
        load(&self.source, None)
    }

    /// Returns the value, given the variables of the `earlier` lines.
    fn value(&self, earlier: &Variables) -> Result<String, Refusal> {
        let unexpanded = match (self.unexpanded(), &self.literal) {
            (Err(Refusal::TextAfterQuote), _) if self.quote == Some('\'') && self.source.contains(r"\'") => {
                return Err(Refusal::EscapedQuote);
            }
            // A value like 'it's' is invalid in a `.env`, so only its literal reading is left.
            (Err(Refusal::TextAfterQuote), Some(literal)) if !self.source.contains('\n') => return Ok(literal.clone()),
            (unexpanded, _) => unexpanded?,
        };

        if let Some(literal) = &self.literal {
            self.check_difference(literal, &unexpanded)?;
        }
        if self.quote == Some('\'') || !unexpanded.contains('$') {
            return Ok(unexpanded);
        }

        self.check_references(earlier)?;
        load(&self.source, Some(earlier))
    }

    /// Fails if `literal` and `unexpanded` differ by more than an obvious comment or the line breaks of a PEM block.
    fn check_difference(&self, literal: &str, unexpanded: &str) -> Result<(), Refusal> {
        // The library overlooks a comment after an apostrophe, as in `it's # note`, which the frameworks remove.
        if self.quote.is_none() && (unexpanded.contains(" #") || unexpanded.contains("\t#")) {
            return Err(Refusal::Hash);
        }

        let is_pem = literal.starts_with(PEM_START) && literal.replace(r"\n", "\n") == unexpanded;
        if is_pem || literal == unexpanded {
            return Ok(());
        }

        let removed = literal.strip_prefix(unexpanded).ok_or(Refusal::Backslash)?;
        let (gap, comment) = removed.split_once('#').ok_or(Refusal::Backslash)?;
        if gap.contains('\\') {
            return Err(Refusal::Backslash);
        }

        let before = self.source.rsplit_once(&format!("#{comment}")).map_or("", |(before, _)| before);
        let is_obvious_comment = before.ends_with(char::is_whitespace) && comment.starts_with(char::is_whitespace);
        if is_obvious_comment { Ok(()) } else { Err(Refusal::Hash) }
    }

    /// Fails for `$NAME` and `$$`, which Laravel keeps and Docker Compose replaces. Also fails for a reference to a
    /// variable that no earlier line sets, because it may be a part of a password, unless it is an obvious default.
    fn check_references(&self, earlier: &Variables) -> Result<(), Refusal> {
        let without_escaped_dollars = self.source.replace(r"\\", "-").replace(r"\$", "-");
        let text = load(&without_escaped_dollars, None)?;
        if text.matches("${").count() > REFERENCES_MAX {
            return Err(Refusal::TooLarge);
        }

        for (at, _) in text.match_indices('$') {
            let rest = &text[at + 1..];
            if rest.starts_with(|next: char| next.is_ascii_alphabetic() || matches!(next, '_' | '$')) {
                return Err(Refusal::Dollar);
            }

            let Some((reference, after)) = rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) else {
                continue;
            };
            let name = reference.split([':', '-', '+', '?']).next().unwrap_or_default();
            if !earlier.contains_key(name) && !is_obvious_default(&text[..at], reference, after) {
                return Err(Refusal::UnsetReference);
            }
        }

        Ok(())
    }
}

/// Returns whether `${reference}` has the form that templates use: `${NAME:-default}` with a name in capitals, and not
/// inside a word. The value must be a URL or a path, or begin with a reference. In a URL's user and password, the
/// reference must be the whole part.
fn is_obvious_default(before: &str, reference: &str, after: &str) -> bool {
    let is_in_capitals = |name: &str| name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
    let is_template =
        before.is_empty() || before.starts_with("${") || before.starts_with('/') || before.contains("://");
    let is_in_word = before.ends_with(char::is_alphanumeric) || after.starts_with(char::is_alphanumeric);
    let is_whole_part = (before.is_empty() || before.ends_with(['/', ':'])) && after.starts_with([':', '@']);
    let rest_of_word = after.split(char::is_whitespace).next().unwrap_or_default();
    let is_in_password = rest_of_word.contains('@') && !is_whole_part;

    is_template
        && !is_in_word
        && !is_in_password
        && reference.split_once(":-").is_some_and(|(name, _)| is_in_capitals(name))
}

/// Reads one line as an `environment-file` does. Returns `None` if it is invalid there.
fn literal_variable(line: &str) -> Option<(String, String)> {
    parse_variables(line).ok()?.pop()
}

/// Lets the library parse the text after an `=`. It replaces references only if it gets `variables`.
fn load(source: &str, variables: Option<&Variables>) -> Result<String, Refusal> {
    const NAME: &str = "VALUE";
    let assignment = format!("{NAME}={source}");
    let mentioned = variables.into_iter().flatten().filter(|(name, _)| source.contains(name.as_str()));

    let loader = EnvLoader::with_reader(assignment.as_bytes()).sequence(EnvSequence::InputOnly);
    match loader.substitution(variables.is_some()).substitutions(mentioned).load() {
        Ok(mut loaded) => loaded.remove(NAME).ok_or(Refusal::NoAssignment),
        Err(Error::Parse(error, _)) => Err(match error.kind() {
            ParseErrorKind::InvalidValueCharacter(_) => Refusal::ZeroByte,
            ParseErrorKind::UnterminatedQuote(_) => Refusal::OpenQuote,
            ParseErrorKind::TrailingCharacters => Refusal::TextAfterQuote,
            ParseErrorKind::UnterminatedSubstitution | ParseErrorKind::InvalidSubstitution => Refusal::Dollar,
            ParseErrorKind::RequiredVariable { .. } => Refusal::UnsetReference,
            _ => Refusal::NoAssignment,
        }),
        Err(_) => Err(Refusal::NoAssignment),
    }
}

#[cfg(test)]
mod tests;
