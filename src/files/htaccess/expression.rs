//! Evaluates the expression of an `<If>`: see <https://httpd.apache.org/docs/2.4/expr.html>.

use super::pattern;
use super::subject::Subject;
use super::truth::Truth;

/// Maximum nesting of parentheses, negations and functions.
const DEPTH_MAX: usize = 32;

/// Returns whether `expression` holds. The result is [`Truth::Maybe`] for syntax that scrimp does not know.
pub(super) fn evaluate(expression: &str, subject: &Subject<'_>) -> Truth {
    let mut reader = Reader { rest: expression, subject };
    reader.disjunction(0).filter(|_| reader.rest.trim().is_empty()).unwrap_or(Truth::Maybe)
}

/// Reads and evaluates an expression. Its methods return `None` for unknown syntax.
struct Reader<'a> {
    rest: &'a str,
    subject: &'a Subject<'a>,
}

/// The value of a word. `None` if it is unknown.
type Value = Option<String>;

impl<'a> Reader<'a> {
    fn disjunction(&mut self, depth: usize) -> Option<Truth> {
        let mut truth = self.conjunction(depth)?;
        while self.take("||") || self.take("or ") {
            truth = truth | self.conjunction(depth)?;
        }
        Some(truth)
    }

    fn conjunction(&mut self, depth: usize) -> Option<Truth> {
        let mut truth = self.term(depth)?;
        while self.take("&&") || self.take("and ") {
            truth = truth & self.term(depth)?;
        }
        Some(truth)
    }

    fn term(&mut self, depth: usize) -> Option<Truth> {
        if depth > DEPTH_MAX {
            None
        } else if self.take("!") || self.take("not ") {
            Some(!self.term(depth + 1)?)
        } else if self.take("(") {
            let truth = self.disjunction(depth + 1)?;
            self.take(")").then_some(truth)
        } else if self.take("true") {
            Some(Truth::Yes)
        } else if self.take("false") {
            Some(Truth::No)
        } else if self.rest.starts_with('-') {
            self.test(depth)
        } else {
            self.comparison(depth)
        }
    }

    /// Reads an operator with one operand, such as `-f %{REQUEST_FILENAME}`.
    fn test(&mut self, depth: usize) -> Option<Truth> {
        let operator = self.name();
        let Some(value) = self.word(depth)? else { return Some(Truth::Maybe) };

        Some(match operator {
            "-n" => (!value.is_empty()).into(),
            "-z" => value.is_empty().into(),
            "-R" => self.has_client(&value),
            "-e" | "-d" | "-f" | "-s" | "-L" | "-h" => self.subject.test_file(operator, &value),
            _ => Truth::Maybe,
        })
    }

    fn comparison(&mut self, depth: usize) -> Option<Truth> {
        let left = self.word(depth)?;
        let symbol = ["=~", "!~", "==", "!=", "="].into_iter().find(|symbol| self.take(symbol));
        let operator = symbol.unwrap_or_else(|| self.name());

        if let "=~" | "!~" = operator {
            let (regex, ignores_case) = self.regex()?;
            let truth = left.map_or(Truth::Maybe, |left| pattern::matches(regex, ignores_case, &left));
            return Some(truth.negated_if(operator == "!~"));
        }
        if let "in" | "-in" = operator {
            return self.list_has(left.as_deref(), depth);
        }

        let Some((left, right)) = left.zip(self.word(depth)?) else { return Some(Truth::Maybe) };
        Some(match operator {
            "==" | "=" => (left == right).into(),
            "!=" => (left != right).into(),
            "-strmatch" => pattern::matches(&pattern::from_wildcard(&right), false, &left),
            "-strcmatch" => pattern::matches(&pattern::from_wildcard(&right), true, &left),
            "-ipmatch" if Some(&left) == self.subject.variable("REMOTE_ADDR").as_ref() => self.has_client(&right),
            _ => Truth::Maybe,
        })
    }

    /// Returns whether `network` has the client. scrimp checks no address, so only the network of all addresses does.
    fn has_client(&self, network: &str) -> Truth {
        self.subject.has_read_address.set(true);
        network.ends_with("/0").into()
    }

    /// Reads a list such as `{'GET', 'HEAD'}`, and returns whether it has `wanted`.
    fn list_has(&mut self, wanted: Option<&str>, depth: usize) -> Option<Truth> {
        let mut truth = Truth::No;
        let mut separator = "{";
        while self.take(separator) {
            truth = truth | self.word(depth)?.zip(wanted).map(|(item, wanted)| item == wanted).into();
            separator = ",";
        }
        self.take("}").then_some(truth)
    }

    /// Reads `/PATTERN/` or `m#PATTERN#`. Also returns whether the flag `i` follows.
    fn regex(&mut self) -> Option<(&'a str, bool)> {
        self.take("m");
        let regex = self.delimited()?;
        let ignores_case = self.rest.starts_with('i') && self.take("i");
        Some((regex, ignores_case))
    }

    /// Reads a variable, a string, a number or the call of a function.
    fn word(&mut self, depth: usize) -> Option<Value> {
        if self.take("%{") {
            let (name, rest) = self.rest.split_once('}')?;
            self.rest = rest;
            return Some(self.subject.variable(name));
        }
        if self.rest.starts_with(['\'', '"']) {
            return Some(self.subject.expand(self.delimited()?, None, None));
        }

        let name = self.name();
        if name.parse::<u64>().is_ok() {
            return Some(Some(name.to_owned()));
        }
        if depth > DEPTH_MAX || !self.take("(") {
            return None;
        }

        let argument = self.word(depth + 1)?;
        if !self.take(")") {
            return None;
        }

        Some(argument.and_then(|argument| match name.to_ascii_lowercase().as_str() {
            "req" | "http" | "req_novary" => Some(self.subject.header(&argument)),
            "tolower" => Some(argument.to_ascii_lowercase()),
            "toupper" => Some(argument.to_ascii_uppercase()),
            _ => None,
        }))
    }

    /// Reads the text between the next character and its next occurrence without a backslash.
    fn delimited(&mut self) -> Option<&'a str> {
        let delimiter = self.rest.chars().next().filter(char::is_ascii_punctuation)?;
        let text = &self.rest[1..];

        let mut is_escaped = false;
        let (end, _) = text.char_indices().find(|(_, next)| {
            let is_end = *next == delimiter && !is_escaped;
            is_escaped = *next == '\\' && !is_escaped;
            is_end
        })?;
        self.rest = &text[end + 1..];
        Some(&text[..end])
    }

    /// Reads the name of an operator or a function, or a number. The result is empty if none follows.
    fn name(&mut self) -> &'a str {
        let text = self.rest.trim_start();
        self.rest = text.trim_start_matches(|next: char| next.is_ascii_alphanumeric() || matches!(next, '-' | '_'));
        &text[..text.len() - self.rest.len()]
    }

    /// Skips white space. Then reads `token`, and returns whether it was there.
    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).inspect(|rest| self.rest = rest).is_some()
    }
}
