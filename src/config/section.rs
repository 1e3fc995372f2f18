//! Reads one table of the configuration. The caller takes the keys that it knows. Invalid values are recorded as
//! errors, and so are the keys that remain at the end.

use std::collections::BTreeMap;

use super::error::{ErrorCollector, SourcePosition};
use super::tree::{Entry, Node, Value, quote};

/// A table of the configuration that is being read. The caller takes (removes) each key that it knows, and the
/// remaining keys are reported as unknown.
pub(super) struct Section<'n> {
    position: SourcePosition,
    /// The table's entries that the caller has not read yet.
    entries: BTreeMap<String, Entry>,
    /// Every key that the caller has tried to take, with the source position of its value if the table had one. These
    /// are the keys that an error about an unknown key suggests.
    known_keys: BTreeMap<&'static str, Option<SourcePosition>>,
    /// The keys whose value was invalid. For a list, one invalid element is enough.
    invalid_keys: Vec<&'static str>,
    config_errors: &'n ErrorCollector,
}

impl<'n> Section<'n> {
    /// Starts to read a table. If `node` is not a table, records an error and reads it as an empty table.
    pub(super) fn new(node: Node, config_errors: &'n ErrorCollector) -> Self {
        let entries = match node.value {
            Value::Table(entries) => entries,
            other => {
                let fix = if matches!(other, Value::List(_)) { ": write one table, not a list of them" } else { "" };
                config_errors.add(node.position.clone(), format!("expected a table, found {}{fix}", other.describe()));
                Vec::new()
            }
        };

        let entries = entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect();
        Self { position: node.position, entries, known_keys: BTreeMap::new(), invalid_keys: Vec::new(), config_errors }
    }

    /// Returns whether the table has this key and it was not taken yet.
    pub(super) fn has(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    /// Returns the source positions of all keys that were not taken yet, including those in nested tables. A list
    /// counts as one value.
    pub(super) fn given_keys(&self) -> Vec<SourcePosition> {
        fn leaves(entry: &Entry) -> Vec<SourcePosition> {
            match &entry.node.value {
                Value::Table(entries) => entries.iter().flat_map(leaves).collect(),
                _ => vec![entry.position.clone()],
            }
        }

        self.entries.values().flat_map(leaves).collect()
    }

    /// Returns whether the value of `key` is a table.
    pub(super) fn has_table(&self, key: &str) -> bool {
        self.entries.get(key).is_some_and(|entry| matches!(entry.node.value, Value::Table(_)))
    }

    /// Returns whether the value of `key` is a string that starts with `prefix`.
    pub(super) fn starts_with(&self, key: &str, prefix: &str) -> bool {
        let value = self.entries.get(key).map(|entry| &entry.node.value);
        matches!(value, Some(Value::Text(text) | Value::Word(text)) if text.starts_with(prefix))
    }

    /// Returns whether the key had a value, valid or not, when it was taken. Returns `false` before it is taken.
    pub(super) fn was_given(&self, key: &str) -> bool {
        self.known_keys.get(key).is_some_and(Option::is_some)
    }

    /// Returns whether the value of `key` was invalid when it was taken. For a list, one invalid element is enough.
    pub(super) fn is_invalid(&self, key: &str) -> bool {
        self.invalid_keys.contains(&key)
    }

    /// Returns whether the value of `key` is an empty list.
    pub(super) fn has_empty_list(&self, key: &str) -> bool {
        self.entries.get(key).is_some_and(|entry| matches!(&entry.node.value, Value::List(list) if list.is_empty()))
    }

    /// Returns the source position of the value that was taken for `key`. Without such a value, returns the position of
    /// the table, with `key` appended to its path.
    pub(super) fn position(&self, key: &'static str) -> SourcePosition {
        match self.known_keys.get(key) {
            Some(Some(position)) => position.clone(),
            _ => self.position.key(key),
        }
    }

    /// Returns the source position of the table itself.
    pub(super) fn own_position(&self) -> &SourcePosition {
        &self.position
    }

    /// Takes and converts the value of a key. Returns `None` if it is missing or invalid. An invalid value is recorded
    /// as an error.
    pub(super) fn take<T>(&mut self, key: &'static str, convert: impl FnOnce(&Node) -> Result<T, String>) -> Option<T> {
        let node = self.take_node(key)?;
        self.convert_or_record(key, &node, convert)
    }

    /// Takes and converts the value of a key, or returns `default` if it is missing. Returns `None` only for an invalid
    /// value, which is recorded as an error.
    pub(super) fn take_or<T>(
        &mut self,
        key: &'static str,
        default: T,
        convert: impl FnOnce(&Node) -> Result<T, String>,
    ) -> Option<T> {
        if self.has(key) {
            return self.take(key, convert);
        }

        self.known_keys.insert(key, None);
        Some(default)
    }

    /// Like [`Section::take`], but an `overriding` value from a flag or the environment replaces the one in the file.
    /// Both are checked for errors.
    pub(super) fn take_or_override<T>(
        &mut self,
        key: &'static str,
        overriding: Option<&Node>,
        convert: impl Fn(&Node) -> Result<T, String>,
    ) -> Option<T> {
        let from_file = self.take(key, &convert);

        let Some(overriding) = overriding else { return from_file };
        self.known_keys.insert(key, Some(overriding.position.clone()));
        self.convert_or_record(key, overriding, convert)
    }

    /// Takes the value of a required key. If it is missing, records an error with `fix`, which says what to write.
    pub(super) fn require<T>(
        &mut self,
        key: &'static str,
        fix: &str,
        convert: impl FnOnce(&Node) -> Result<T, String>,
    ) -> Option<T> {
        if !self.has(key) {
            self.config_errors.add(self.position.clone(), format!("{key} is missing: {fix}"));
        }
        self.take(key, convert)
    }

    /// Takes a list and converts each element. Invalid elements are recorded as errors and left out. A single value
    /// counts as a list with one element. Returns `None` if the key is missing.
    pub(super) fn take_list<T>(
        &mut self,
        key: &'static str,
        convert: impl FnMut(&Node) -> Result<T, String>,
    ) -> Option<Vec<T>> {
        self.take_list_or_override(key, Vec::new(), convert)
    }

    /// Like [`Section::take_list`], but an empty list is recorded as an error.
    pub(super) fn take_non_empty_list<T>(
        &mut self,
        key: &'static str,
        convert: impl FnMut(&Node) -> Result<T, String>,
    ) -> Option<Vec<T>> {
        let is_empty = self.has_empty_list(key);
        let list = self.take_list(key, convert)?;

        if is_empty {
            self.add_error(self.position(key), format!("the list is empty: add a value, or remove {key}"));
            self.invalid_keys.push(key);
        }
        Some(list)
    }

    /// Like [`Section::take_list`], but `overriding` values from flags or the environment replace the whole list. Both
    /// are checked for errors.
    pub(super) fn take_list_or_override<T>(
        &mut self,
        key: &'static str,
        overriding: Vec<Node>,
        mut convert: impl FnMut(&Node) -> Result<T, String>,
    ) -> Option<Vec<T>> {
        let from_file = self.take_node(key).map(|node| match node.value {
            Value::List(list) => list,
            _ => vec![node],
        });

        let mut read = |nodes: Vec<Node>| -> Vec<T> {
            nodes.iter().filter_map(|node| self.convert_or_record(key, node, &mut convert)).collect()
        };
        let from_file = from_file.map(&mut read);

        if overriding.is_empty() { from_file } else { Some(read(overriding)) }
    }

    /// Takes the table under `key`, or an empty one if it is missing.
    pub(super) fn section(&mut self, key: &'static str) -> Self {
        let node = self.take_node(key).unwrap_or_else(|| Node::empty(self.position.key(key)));
        Section::new(node, self.config_errors)
    }

    /// Takes a list of tables (`[[key]]`).
    pub(super) fn sections(&mut self, key: &'static str) -> Vec<Self> {
        let Some(node) = self.take_node(key) else { return Vec::new() };

        match node.value {
            Value::List(list) => list.into_iter().map(|node| Section::new(node, self.config_errors)).collect(),
            other => {
                // Build the TOML header by dropping the indexes from the key's path: `app[1].rule` becomes `app.rule`.
                let header: String = self.position.key(key).key_path().split(['[', ']']).step_by(2).collect();
                let message = format!("expected a list of tables, found {}: write [[{header}]]", other.describe());
                self.config_errors.add(node.position, message);
                Vec::new()
            }
        }
    }

    /// Takes `key`, if the table has it, and records `message` as its error.
    pub(super) fn refuse(&mut self, key: &str, message: &str) {
        if let Some(entry) = self.entries.remove(key) {
            self.config_errors.add(entry.position, message);
        }
    }

    /// Records every remaining key as unknown. Call this after all known keys were taken.
    pub(super) fn finish(mut self) {
        self.finish_keys();
    }

    /// Like [`Section::finish`], but keeps the section, so that later checks can still look up source positions.
    pub(super) fn finish_keys(&mut self) {
        let known: Vec<&str> = self.known_keys.keys().copied().collect();
        for entry in std::mem::take(&mut self.entries).into_values() {
            self.config_errors.add(entry.position, unknown(&entry.key, &known));
        }
    }

    /// Takes and converts all entries of a table whose keys the user chooses. Invalid entries are recorded as errors
    /// and left out.
    pub(super) fn take_all<T>(self, convert: impl Fn(&str, &Node) -> Result<T, String>) -> Vec<T> {
        let mut values = Vec::new();
        for entry in self.entries.values() {
            match convert(&entry.key, &entry.node) {
                Ok(value) => values.push(value),
                Err(message) => self.add_error(entry.position.clone(), message),
            }
        }
        values
    }

    /// Returns this section, changed to record its further errors in `config_errors`.
    pub(super) fn with_collector(self, config_errors: &'n ErrorCollector) -> Self {
        Self { config_errors, ..self }
    }

    pub(super) fn add_error(&self, position: SourcePosition, message: impl Into<String>) {
        self.config_errors.add(position, message);
    }

    fn take_node(&mut self, key: &'static str) -> Option<Node> {
        let node = self.entries.remove(key).map(|entry| entry.node);
        self.known_keys.insert(key, node.as_ref().map(|node| node.position.clone()));
        node
    }

    /// Converts `node`, a value of `key`. If that fails, records the error and marks the key as invalid.
    fn convert_or_record<T>(
        &mut self,
        key: &'static str,
        node: &Node,
        convert: impl FnOnce(&Node) -> Result<T, String>,
    ) -> Option<T> {
        match convert(node) {
            Ok(value) => Some(value),
            Err(message) => {
                self.config_errors.add(node.position.clone(), message);
                self.invalid_keys.push(key);
                None
            }
        }
    }
}

/// Returns the error message for a word that is not among the `known` words. It suggests the most similar one, or lists
/// all of them if none is close.
pub(super) fn unknown(word: &str, known: &[&str]) -> String {
    let word_in_kebab_case = word.to_ascii_lowercase().replace('_', "-");

    // Suggest a word only if it needs at most one edit for every three characters, and at most three edits in total. A
    // more distant word would be a guess.
    let closest = known
        .iter()
        .map(|candidate| (strsim::damerau_levenshtein(&word_in_kebab_case, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= (candidate.len() / 3).clamp(1, 3))
        .min();

    match closest {
        Some((_, candidate)) => format!("{} is not known here: did you mean {candidate}?", quote(word)),
        None => format!("{} is not known here: use {}", quote(word), join_with_or(known)),
    }
}

fn join_with_or(words: &[&str]) -> String {
    match words {
        [] => "nothing".to_owned(),
        [one] => (*one).to_owned(),
        [most @ .., last] => format!("{} or {last}", most.join(", ")),
    }
}
