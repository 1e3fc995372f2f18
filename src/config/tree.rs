//! Parses TOML and JSON into the same tree, in which each value has its source position in the file.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use jsonc_parser::common::Ranged as _;
use jsonc_parser::{CollectOptions, ParseOptions, ast, parse_to_ast};
use scrimp_model::redact;
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, ErrorCollector, SourcePosition};

/// A value and its source position.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) position: SourcePosition,
    pub(super) value: Value,
}

#[derive(Debug, Clone)]
pub(super) enum Value {
    Boolean(bool),
    Integer(i64),
    List(Vec<Node>),
    /// A value of a type that no setting has, such as a date. Holds a description for error messages.
    Other(&'static str),
    Table(Vec<Entry>),
    Text(String),
    /// A value from a flag or the environment. It can stand for a string or for a number.
    Word(String),
}

/// One key of a table.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) key: String,
    /// The source position of the key. The value has its own source position, in `node`.
    pub(super) position: SourcePosition,
    pub(super) node: Node,
}

impl Node {
    pub(super) fn word(position: SourcePosition, word: impl Into<String>) -> Self {
        Self { position, value: Value::Word(word.into()) }
    }

    pub(super) fn empty(position: SourcePosition) -> Self {
        Self { position, value: Value::Table(Vec::new()) }
    }
}

impl Value {
    const FRACTION: Self = Self::Other("a number with a fraction");
    const TOO_LARGE: Self = Self::Other("a number that is too large");

    /// Describes the value for an error message: `the number 10`.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Boolean(value) => value.to_string(),
            Self::Integer(number) => format!("the number {number}"),
            Self::List(_) => "a list".to_owned(),
            Self::Other(kind) => (*kind).to_owned(),
            Self::Table(_) => "a table".to_owned(),
            Self::Text(text) | Self::Word(text) => quote(text),
        }
    }
}

/// Formats the user's text for an error message: without the secrets of a URL, quoted, escaped, and cut after 80
/// characters.
pub(super) fn quote(text: &str) -> String {
    const CHARS_MAX: usize = 80;
    let text = redact::url(text);

    match text.char_indices().nth(CHARS_MAX) {
        None => format!("{text:?}"),
        Some((end, _)) => format!("{:?}…", &text[..end]),
    }
}

/// The result of parsing a file.
pub(super) struct Parsed {
    /// The parts of the file that could be parsed.
    pub(super) root: Node,
    /// Whether the whole file could be parsed. If not, settings can seem to be missing although the file has them.
    pub(super) is_fully_parsed: bool,
}

impl Parsed {
    /// Returns the tree, or an empty one if there were syntax errors. Checking an incomplete tree would report errors
    /// that the file does not have.
    pub(super) fn root_or_empty(self) -> Node {
        if self.is_fully_parsed { self.root } else { Node::empty(self.root.position) }
    }

    /// Returns whether the file has errors and no key could be recovered from it.
    pub(super) fn is_empty(&self) -> bool {
        !self.is_fully_parsed && matches!(&self.root.value, Value::Table(entries) if entries.is_empty())
    }
}

/// Parses the text of `file`, as JSON if its name ends in `.json` and as TOML otherwise. Syntax errors are recorded.
pub(super) fn parse(file: &Arc<Path>, text: &str, config_errors: &ErrorCollector) -> Parsed {
    let position = SourcePosition::file(file);
    if file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json")) {
        parse_json(&position, text, config_errors)
    } else {
        parse_toml(&position, text, config_errors)
    }
}

fn parse_toml(file: &SourcePosition, text: &str, config_errors: &ErrorCollector) -> Parsed {
    let lines = Lines::new(text);
    let (root, errors) = DeTable::parse_recoverable(text);

    let mut last_line = 0;
    for error in &errors {
        let (line, column) = lines.line_and_column(error.span().map_or(text.len(), |span| span.start));
        // Report only the first error of each line. Further errors are mostly consequences of the first.
        if line != last_line {
            let message = format!("this is not TOML: {}", error.message().replace('\n', ", "));
            config_errors.add(file.at(line, column), message);
        }
        last_line = line;
    }

    let root = Node { position: file.clone(), value: lines.table(root.get_ref(), file) };
    Parsed { root, is_fully_parsed: errors.is_empty() }
}

/// Converts byte offsets in a text to lines and columns.
struct Lines {
    /// The byte offset at which each line starts.
    starts: Vec<usize>,
    /// The offsets of the bytes that continue a character. With them, a column costs a binary search. Counting the
    /// characters before each value would take quadratic time in a file that has only one line.
    continuations: Vec<usize>,
}

impl Lines {
    fn new(text: &str) -> Self {
        let starts = std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        let continuations = (0..text.len()).filter(|at| !text.is_char_boundary(*at)).collect();
        Self { starts, continuations }
    }

    /// Returns the line and the column of a byte offset, both counted from 1. Columns count characters, not bytes.
    fn line_and_column(&self, offset: usize) -> (usize, usize) {
        let line = self.starts.partition_point(|start| *start <= offset);
        let start = line.checked_sub(1).and_then(|at| self.starts.get(at)).copied().unwrap_or(0);
        (line, self.characters_before(offset) - self.characters_before(start) + 1)
    }

    fn characters_before(&self, offset: usize) -> usize {
        offset - self.continuations.partition_point(|at| *at < offset)
    }

    /// Returns `key_position` with the line and column of `offset`.
    fn position(&self, key_position: &SourcePosition, offset: usize) -> SourcePosition {
        let (line, column) = self.line_and_column(offset);
        key_position.at(line, column)
    }

    // The recursion cannot overflow the stack, because the toml crate rejects more than 80 levels of nesting.
    fn node(&self, value: &toml::Spanned<DeValue<'_>>, key_position: &SourcePosition) -> Node {
        let position = self.position(key_position, value.span().start);
        let value = match value.get_ref() {
            DeValue::String(text) => Value::Text(text.to_string()),
            DeValue::Integer(digits) => {
                i64::from_str_radix(digits.as_str(), digits.radix()).map_or(Value::TOO_LARGE, Value::Integer)
            }
            DeValue::Float(_) => Value::FRACTION,
            DeValue::Boolean(value) => Value::Boolean(*value),
            DeValue::Datetime(_) => Value::Other("a date"),
            DeValue::Array(array) => Value::List(
                array
                    .iter()
                    .enumerate()
                    .map(|(at, element)| self.node(element, &key_position.element(at + 1)))
                    .collect(),
            ),
            DeValue::Table(table) => self.table(table, key_position),
        };

        Node { position, value }
    }

    fn table(&self, table: &DeTable<'_>, key_position: &SourcePosition) -> Value {
        let entry = |(key, value): (&toml::Spanned<_>, _)| {
            let name: &std::borrow::Cow<'_, str> = key.get_ref();
            let entry_position = key_position.key(name);
            Entry {
                key: name.to_string(),
                position: self.position(&entry_position, key.span().start),
                node: self.node(value, &entry_position),
            }
        };

        Value::Table(table.iter().map(entry).collect())
    }
}

fn parse_json(file: &SourcePosition, text: &str, config_errors: &ErrorCollector) -> Parsed {
    let value = json_syntax_tree(file, text).and_then(|root| Lines::new(text).json_value(root, file));

    match value {
        Ok(value) => Parsed { root: Node { position: file.clone(), value }, is_fully_parsed: true },
        Err(error) => {
            config_errors.add(error.position, error.message);
            Parsed { root: Node::empty(file.clone()), is_fully_parsed: false }
        }
    }
}

/// Parses strict JSON (RFC 8259) with fewer than 128 levels of nesting.
fn json_syntax_tree<'t>(file: &SourcePosition, text: &'t str) -> Result<ast::Value<'t>, ConfigError> {
    let refuse = |line: usize, column: usize, reason: &str| ConfigError {
        position: file.at(line, column.max(1)),
        message: format!("this is not JSON: {reason}"),
    };

    // Parse twice: serde_json validates strictly and limits the depth, but only the more lenient jsonc-parser reports
    // the position of each value.
    if let Err(error) = serde_json::from_str::<serde_json::Value>(text) {
        // Cut off the line and column that serde_json appends. The source position already has them.
        let message = error.to_string();
        let reason = message.split(" at line ").next().unwrap_or(&message);
        return Err(refuse(error.line(), error.column(), reason));
    }

    let parsed = parse_to_ast(text, &CollectOptions::default(), &ParseOptions::default())
        .map_err(|error| refuse(error.line_display(), error.column_display(), &error.kind().to_string()))?;
    parsed.value.ok_or_else(|| refuse(1, 1, "the file is empty"))
}

// The recursion cannot overflow the stack, because `json_syntax_tree` limits the depth.
impl Lines {
    fn json_node(&self, value: ast::Value<'_>, key_position: &SourcePosition) -> Result<Node, ConfigError> {
        let position = self.position(key_position, value.start());
        Ok(Node { position, value: self.json_value(value, key_position)? })
    }

    fn json_value(&self, value: ast::Value<'_>, key_position: &SourcePosition) -> Result<Value, ConfigError> {
        Ok(match value {
            ast::Value::StringLit(text) => Value::Text(text.value.into_owned()),
            ast::Value::NumberLit(number) if number.value.contains(['.', 'e', 'E']) => Value::FRACTION,
            ast::Value::NumberLit(number) => number.value.parse().map_or(Value::TOO_LARGE, Value::Integer),
            ast::Value::BooleanLit(boolean) => Value::Boolean(boolean.value),
            ast::Value::NullKeyword(_) => Value::Other("null"),
            ast::Value::Array(array) => {
                let node = |(at, element)| self.json_node(element, &key_position.element(at + 1));
                Value::List(array.elements.into_iter().enumerate().map(node).collect::<Result<_, _>>()?)
            }
            ast::Value::Object(object) => self.json_table(object, key_position)?,
        })
    }

    /// Converts an object, and sorts its keys as the TOML parser does. Fails at the first duplicate key.
    fn json_table(&self, object: ast::Object<'_>, key_position: &SourcePosition) -> Result<Value, ConfigError> {
        let mut entries = BTreeMap::new();

        for property in object.properties {
            let key_offset = property.name.start();
            let key = property.name.into_string();
            let entry_position = key_position.key(&key);
            let position = self.position(&entry_position, key_offset);

            if entries.contains_key(&key) {
                return Err(ConfigError { position, message: "this key is given twice: remove one of them".into() });
            }

            let node = self.json_node(property.value, &entry_position)?;
            entries.insert(key.clone(), Entry { key, position, node });
        }

        Ok(Value::Table(entries.into_values().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `text`, and returns a line for each value that is not a table, with its position, and for each error.
    fn positions(file: &str, text: &str) -> Vec<String> {
        fn walk(node: &Node, found: &mut Vec<String>) {
            found.push(format!("{} = {}", node.position, node.value.describe()));
            match &node.value {
                Value::List(list) => list.iter().for_each(|node| walk(node, found)),
                Value::Table(table) => table.iter().for_each(|entry| walk(&entry.node, found)),
                _ => {}
            }
        }

        let config_errors = ErrorCollector::default();
        let parsed = parse(&Arc::from(Path::new(file)), text, &config_errors);

        let mut found = Vec::new();
        walk(&parsed.root, &mut found);
        if let Err(config_errors) = config_errors.into_result(()) {
            found.extend(config_errors.0.iter().map(ToString::to_string));
        }

        found.retain(|line| !line.ends_with("a table"));
        found
    }

    #[test]
    fn positions_count_lines_and_characters_from_one() {
        let text = "# ü\n[lb.timeouts]\n\"ü\" = 1\nheader = \"10s\" \n[[app]]\nport=0x1F\ndomains = [ \"a\",\n \"b\" ]";
        assert_eq!(
            positions("s.toml", text),
            [
                "s.toml:5:1: app = a list",
                "s.toml:7:11: app[1].domains = a list",
                "s.toml:7:13: app[1].domains[1] = \"a\"",
                "s.toml:8:2: app[1].domains[2] = \"b\"",
                "s.toml:6:6: app[1].port = the number 31",
                "s.toml:4:10: lb.timeouts.header = \"10s\"",
                "s.toml:3:7: lb.timeouts.ü = the number 1",
            ]
        );
    }

    #[test]
    fn json_values_have_a_line_and_a_column() {
        let text = r#"{"y": 1.5, "z": "\":ü", "large": 9223372036854775808,
"lb": {"workers": 2,
  "bind": ["::"]}, "x": null}"#;
        assert_eq!(
            positions("s.json", text),
            [
                "s.json:1:34: large = a number that is too large",
                "s.json:3:11: lb.bind = a list",
                "s.json:3:12: lb.bind[1] = \"::\"",
                "s.json:2:19: lb.workers = the number 2",
                "s.json:3:25: x = null",
                "s.json:1:7: y = a number with a fraction",
                r#"s.json:1:17: z = "\":ü""#,
            ]
        );
    }

    /// Counting from the start of the line for each of these offsets would read over 500 GB.
    #[test]
    fn columns_of_a_long_line_are_found_without_counting() {
        let text = "ü".repeat(2 << 20);
        let lines = Lines::new(&text);
        for character in (0..2 << 20).step_by(8) {
            assert_eq!(lines.line_and_column(2 * character), (1, character + 1));
        }
    }

    #[test]
    fn syntax_errors_name_their_position() {
        let one = |file: &str, text: &str| positions(file, text).pop().unwrap_or_default();

        assert!(one("s.toml", "[lb]\nbind = [\"::\"\nworkers = 2").starts_with("s.toml:"));
        assert!(one("s.toml", "a = 1\na = 2").starts_with("s.toml:2:1: this is not TOML"));
        assert!(one("s.json", "{\n \"a\": 1,\n}").starts_with("s.json:3:1: this is not JSON: trailing comma"));

        // No value of such a file may be used: some callers ignore errors in the tables that they do not read.
        let twice = positions("s.json", "{\"a\": 1, \"a\": 2}");
        assert_eq!(twice, ["s.json:1:10: a: this key is given twice: remove one of them"]);

        // Deep nesting must not overflow the stack.
        assert!(!positions("s.toml", &"[".repeat(100_000)).is_empty());
        assert!(!positions("s.json", &"[".repeat(100_000)).is_empty());
    }

    proptest::proptest! {
        #[test]
        fn parser_never_panics(text in "(?s).{0,80}", toml in r#"([\[\]{}="'.,#a-c0-9 \n\\:ü]|\[a\]\n|a = ){0,40}"#) {
            positions("s.toml", &text);
            positions("s.toml", &toml);
            positions("s.json", &text);
            positions("s.json", &toml);
        }
    }
}
