//! JSON values with the line and the path of each, for messages.

use std::sync::Arc;
use std::time::Duration;

use jsonc_parser::common::Ranged as _;
use jsonc_parser::{CollectOptions, ParseOptions, ast, parse_to_ast};

use super::TranslateError;
use super::notes::{Line, Notes, SourceLine, UNKNOWN};

/// A JSON value.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Json {
    pub(super) position: SourceLine,
    /// The keys that lead to this value, for example `apps.http.servers.srv0.routes[0]`.
    pub(super) path: String,
    pub(super) value: Value,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    /// `null`, `true`, `false` or a number, as written.
    Word(String),
    Text(String),
    List(Vec<Json>),
    Table(Vec<(String, Json)>),
}

impl Json {
    /// Parses a whole file, which must be strict JSON (RFC 8259) with fewer than 128 levels.
    pub(super) fn parse(file: &Arc<str>, text: &str) -> Result<Self, TranslateError> {
        let refuse = |line, reason: &dyn std::fmt::Display| TranslateError::Syntax {
            position: SourceLine { file: Arc::clone(file), line },
            message: format!("this is not JSON: {reason}"),
        };

        // Parse twice: serde_json validates strictly and limits the depth, but only the more lenient jsonc-parser
        // reports the position of each value.
        serde_json::from_str::<serde_json::Value>(text).map_err(|error| refuse(error.line(), &error))?;
        let parsed = parse_to_ast(text, &CollectOptions::default(), &ParseOptions::default())
            .map_err(|error| refuse(error.line_display(), error.kind()))?;
        let root = parsed.value.ok_or_else(|| refuse(1, &"the file is empty"))?;

        let line_ends = text.match_indices('\n').map(|(offset, _)| offset).collect();
        Ok(Source { file, line_ends }.convert(root, String::new()))
    }

    /// Notes the keys of a table that are not in `known`.
    pub(super) fn note_unknown_keys(&self, known: &[&str], notes: &mut Notes) {
        for (_, value) in self.entries().iter().filter(|(key, _)| !known.contains(&key.as_str())) {
            notes.list(&value.position, &value.setting(), UNKNOWN);
        }
    }

    /// Returns `path = value` for messages, or only the path if the value is an array, an object or empty.
    pub(super) fn setting(&self) -> String {
        let equals = if self.text().is_empty() { "" } else { " = " };
        format!("{}{equals}{}", self.path, self.text())
    }

    pub(super) fn line(&self) -> Line {
        Line { position: self.position.clone(), setting: self.setting() }
    }

    /// Returns the value of a key.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        self.entries().iter().find_map(|(name, value)| (name == key).then_some(value))
    }

    /// Returns the keys and values of an object. Other values have none.
    pub(super) fn entries(&self) -> &[(String, Self)] {
        if let Value::Table(entries) = &self.value { entries } else { &[] }
    }

    /// Returns the elements of an array. Other values have none.
    pub(super) fn elements(&self) -> &[Self] {
        if let Value::List(elements) = &self.value { elements } else { &[] }
    }

    /// Returns the content of a string, or a number, `true`, `false` or `null` as written. Empty for arrays and
    /// objects.
    pub(super) fn text(&self) -> &str {
        if let Value::Word(text) | Value::Text(text) = &self.value { text } else { "" }
    }

    /// Returns the scalar value of a key as a string. `None` if the key is missing, or holds an array, an object or an
    /// empty string.
    pub(super) fn text_of(&self, key: &str) -> Option<&str> {
        self.get(key).map(Self::text).filter(|text| !text.is_empty())
    }

    /// Parses a duration as Caddy writes it: a number of nanoseconds, or a string such as `30s`.
    pub(super) fn duration(&self) -> Option<Duration> {
        self.text().parse().map(Duration::from_nanos).ok().or_else(|| humantime::parse_duration(self.text()).ok())
    }

    /// Returns the text of each element of an array.
    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        self.elements().iter().map(Self::text)
    }

    /// Whether this is a value that stands for "not set": `null`, `false`, or an empty string, array or object.
    pub(super) fn is_unset(&self) -> bool {
        match &self.value {
            Value::Word(word) => word == "null" || word == "false",
            Value::Text(text) => text.is_empty(),
            Value::List(list) => list.is_empty(),
            Value::Table(table) => table.is_empty(),
        }
    }
}

/// The file that a syntax tree comes from.
struct Source<'f> {
    file: &'f Arc<str>,
    /// The byte offsets of all line ends, in ascending order.
    line_ends: Vec<usize>,
}

impl Source<'_> {
    /// Adds the line and the path to a value and to all values in it.
    fn convert(&self, node: ast::Value<'_>, path: String) -> Json {
        let line = 1 + self.line_ends.partition_point(|end| *end < node.start());

        let value = match node {
            ast::Value::NullKeyword(_) => Value::Word("null".to_owned()),
            ast::Value::BooleanLit(boolean) => Value::Word(boolean.value.to_string()),
            ast::Value::NumberLit(number) => Value::Word(number.value.to_owned()),
            ast::Value::StringLit(text) => Value::Text(text.value.into_owned()),
            ast::Value::Array(array) => {
                let element = |(index, element)| self.convert(element, format!("{path}[{index}]"));
                Value::List(array.elements.into_iter().enumerate().map(element).collect())
            }
            ast::Value::Object(object) => {
                let dot = if path.is_empty() { "" } else { "." };
                let entry = |property: ast::ObjectProp<'_>| {
                    let key = property.name.into_string();
                    let value = self.convert(property.value, format!("{path}{dot}{key}"));
                    (key, value)
                };
                Value::Table(object.properties.into_iter().map(entry).collect())
            }
        };

        Json { position: SourceLine { file: Arc::clone(self.file), line }, path, value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Json, String> {
        Json::parse(&Arc::from("f"), text).map_err(|error| error.to_string())
    }

    #[test]
    fn values_have_line_and_path() {
        let json = parse("{\n \"a\": [1, {\"b\": \"x\\n\\u00fc\"}],\n\"c\": null}\n").unwrap();

        let inner = json.get("a").unwrap().elements()[1].get("b").unwrap();
        assert_eq!((inner.position.line, inner.path.as_str(), inner.text()), (2, "a[1].b", "x\nü"));

        let last = json.get("c").unwrap();
        assert!(last.position.line == 3 && last.is_unset());
    }

    #[test]
    fn malformed_text_is_refused_with_its_line() {
        for (text, line) in [
            ("", 1),
            ("{\n\"a\" 1}", 2),
            ("{\"a\": 1,}", 1),
            ("[1\n2]", 2),
            ("{} x", 1),
            ("\"\\", 1),
            ("\"a", 1),
            ("[tru]", 1),
            (&"[".repeat(100_000), 1),
        ] {
            assert!(parse(text).is_err_and(|error| error.starts_with(&format!("f:{line}: "))), "{text:.20}");
        }
    }

    #[test]
    fn extensions_of_json_are_refused() {
        for text in ["[1] // a", "/* a */ 1", "[1,]", "{a: 1}", "['a']", "0x1", "+1", ".5", "01", "NaN", "\"a\nb\""] {
            assert!(parse(text).is_err_and(|error| error.contains("this is not JSON")), "{text}");
        }
    }

    #[test]
    fn numbers_and_escapes_keep_their_meaning() {
        let json = parse(r#"[1.50, -2e3, true, "\ud83d\ude00\/\\\""]"#).unwrap();
        assert_eq!(json.texts().collect::<Vec<_>>(), ["1.50", "-2e3", "true", "\u{1f600}/\\\""]);
    }
}
