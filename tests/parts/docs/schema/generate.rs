//! Generates the site's part of both JSON Schemas from the table of keys. That part begins with the key `app`, and
//! lasts until the end of the file. The rest is written by hand.

use std::fs;

use scrimp_model::site_keys::{KEYS, Key, Kind, Scope};
use serde_json::{Map, Value, json};
use support::repository;

use super::DIGITS;

/// The first line of the generated part.
const START: &str = "\n    \"app\": {";

/// If this variable is set, the test rewrites the schemas.
const WRITE: &str = "SCRIMP_TEST_WRITE_SCHEMAS";

fn of_kind(kind: &Kind) -> Value {
    match *kind {
        Kind::Boolean => json!({"type": "boolean"}),
        Kind::Integer(min, max) => json!({"type": "integer", "minimum": min, "maximum": max}),
        Kind::Bytes(min, max) => json!({"type": ["string", "integer"], "minimum": min, "maximum": max}),
        Kind::Port => json!({"type": ["string", "integer"], "minimum": 1, "maximum": 65535, "pattern": DIGITS}),
        Kind::StatusRange => json!({"type": ["string", "integer"], "minimum": 200, "maximum": 599}),
        Kind::Text => json!({"type": "string"}),
        Kind::Path => json!({"type": "string", "pattern": "^/"}),
        Kind::Choice(words) => json!({"enum": words}),
        Kind::AnyOf(kinds) => json!({"anyOf": Vec::from_iter(kinds.iter().map(of_kind))}),
        Kind::List(item) => one_or_list(item, json!({})),
        Kind::NonEmptyList(item) => one_or_list(item, json!({"minItems": 1})),
        Kind::Command => json!({"type": "array", "minItems": 1, "items": {"type": "string"}}),
        Kind::Headers => json!({"type": "object", "additionalProperties": {"type": "string"}}),
        Kind::Table(scope) => table(scope),
        Kind::Tables(_) => json!({"type": "array"}),
    }
}

/// Returns the schema for one `item` or a list of them. `list` has the limits of that list.
fn one_or_list(item: &Kind, mut list: Value) -> Value {
    let mut schema = of_kind(item);
    list["items"] = schema.clone();

    if let Some(Value::Array(forms)) = schema.get_mut("anyOf") {
        list["type"] = json!("array");
        forms.push(list);
        return schema;
    }

    let mut types = schema["type"].as_array().cloned().unwrap_or_else(|| vec![schema["type"].clone()]);
    types.push(json!("array"));
    list["type"] = types.into();
    schema.as_object_mut().unwrap().append(list.as_object_mut().unwrap());
    schema
}

fn reference(key: &Key) -> Value {
    json!({"$ref": format!("#/definitions/{}", key.name)})
}

fn of_key(key: &Key) -> Value {
    let mut schema = of_kind(&key.kind);
    schema["description"] = json!(key.description);
    if matches!(key.kind, Kind::Tables(_)) {
        schema["items"] = reference(key);
    }
    schema
}

fn table(scope: Scope) -> Value {
    let property = |key: &Key| if key.scope == Scope::AppAndRule { reference(key) } else { of_key(key) };
    let properties: Map<_, _> = scope.keys().map(|key| (key.name.to_owned(), property(key))).collect();
    let mut schema = json!({"type": "object", "additionalProperties": false, "properties": properties});

    let required: Vec<_> = scope.keys().filter(|key| key.is_required).map(|key| key.name).collect();
    if !required.is_empty() {
        schema["required"] = json!(required);
    }
    schema
}

/// Defines each list's table, and each key that both an application and a rule can have.
fn definitions() -> Value {
    let mut definitions = Map::new();
    for key in KEYS {
        if let Kind::Tables(scope) = key.kind {
            definitions.insert(key.name.to_owned(), table(scope));
        } else if key.scope == Scope::AppAndRule {
            definitions.insert(key.name.to_owned(), of_key(key));
        }
    }
    definitions.into()
}

/// Formats one member of a JSON object. Each of its lines begins with a line break and `indent`.
fn member(indent: &str, name: &str, value: &Value) -> String {
    format!("\n\"{name}\": {value:#}").replace('\n', &format!("\n{indent}"))
}

/// Returns the text of a schema with a new generated part. `scope` is the top level of its kind of file.
fn regenerate(text: &str, scope: Scope) -> String {
    let (handwritten, _) = text.split_once(START).unwrap();
    let properties: Vec<_> = scope.keys().map(|key| member("    ", key.name, &of_key(key))).collect();
    let definitions = member("  ", "definitions", &definitions());
    format!("{handwritten}{}\n  }},{definitions}\n}}\n", properties.join(","))
}

#[test]
fn schemas_are_generated_from_the_table_of_keys() {
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();

    for (file, scope) in [("deploy/schema/main.json", Scope::AnyFile), ("deploy/schema/site.json", Scope::SiteFile)] {
        let published = fs::read_to_string(repository(file)).unwrap();
        let generated = regenerate(&published, scope);

        if std::env::var_os(WRITE).is_some() {
            fs::write(repository(file), generated).unwrap();
        } else {
            assert!(parse(&published) == parse(&generated), "{file} is out of date: run this test with {WRITE}=1");
        }
    }
}
