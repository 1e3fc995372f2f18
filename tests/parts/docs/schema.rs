//! Compares the JSON Schemas in `deploy/schema` with the parser. Both get the same values for each key, and must agree.

mod generate;

use std::collections::{BTreeSet, HashSet};
use std::fs;

use scrimp_config::args::Common;
use scrimp_config::{Purpose, SiteFile, Sources};
use serde_json::{Value, json};
use support::{repository, require};

use super::{Page, assert_none, user_pages};

/// A word that resembles no real one. The parser's error for it lists the keys of a table, or the values of a key.
const UNKNOWN: &str = "qqqqqqqqqqqq";
/// Sample values, separated by spaces. Each key that takes a free-form string accepts one of them.
const TEXTS: &str = "web /a GET 1s 1MB 1GB 1% 200-299 10.0.0.1 10.0.0.1:80 https://ca.test/a a=info";
/// Words that some keys accept although their errors omit them.
const UNLISTED: &str = "auto off none dns";
/// The `pattern` of a port in quotes. Each other pattern is a prefix.
const DIGITS: &str = "^[0-9]+$";
/// Keys that the parser knows only in order to report that they belong in a rule.
const MISPLACED: [&str; 5] = ["app.exact", "app.extensions", "app.methods", "app.redirect", "app.respond"];
/// Keys that are required only in some tables. The schemas leave them to `scrimp check`.
const CONDITIONAL: [&str; 3] = ["app.name", "app.port", "use.port"];

/// Returns alternatives for the other lines that the key at `path` needs in its table. A value is valid if the parser
/// accepts it with one of them.
fn neighbours(path: &str) -> &'static [&'static str] {
    match path {
        "app.fallback" => &["files = '/a'"],
        "app.health" => &["", "protocol = 'udp'"],
        "app.health.status" => &["path = '/a'"],
        "app.proxy-protocol" => &["protocol = 'tcp'"],
        "lb.alerts.format" => &["webhook = '/a'"],
        "lb.alerts.heartbeat-every" => &["heartbeat = '/a'"],
        "lb.dns.endpoint" | "lb.dns.token" => &["provider = 'rfc2136'"],
        "lb.limits.target-bytes" => &["header-bytes = '1MiB'"],
        "lb.proxy-protocol" => &["trusted-proxies = 'private'"],
        "lb.request-log.max-size" => &["file = '/a'"],
        _ => &[""],
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn has_type(form: &Value, name: &str) -> bool {
    form["type"] == name || list(&form["type"]).contains(&json!(name))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', ',', '"', '(', ')']).filter(|word| !["", "or"].contains(word))
}

struct Schema {
    name: &'static str,
    root: Value,
    /// The directory of the files that the parser reads.
    etc: tempfile::TempDir,
}

impl Schema {
    fn read(name: &'static str) -> Self {
        let text = fs::read_to_string(repository(&format!("deploy/schema/{name}.json"))).unwrap();
        let etc = tempfile::tempdir().unwrap();
        // This makes "web" a valid value of `users`.
        fs::copy(repository("tests/fixtures/translate/users"), etc.path().join("web")).unwrap();
        Self { name, root: serde_json::from_str(&text).unwrap(), etc }
    }

    fn resolve<'s>(&'s self, node: &'s Value) -> &'s Value {
        node["$ref"].as_str().map_or(node, |target| self.root.pointer(&target[1..]).unwrap())
    }

    /// Returns the alternatives of `anyOf`, or else the node itself.
    fn forms<'s>(&'s self, node: &'s Value) -> Vec<&'s Value> {
        let node = self.resolve(node);
        node["anyOf"].as_array().map_or_else(|| vec![node], |all| all.iter().map(|form| self.resolve(form)).collect())
    }

    /// Validates a value. It knows only the keywords that these schemas use.
    fn allows(&self, node: &Value, value: &Value) -> bool {
        self.forms(node).into_iter().any(|form| match value {
            _ if form["enum"].is_array() => list(&form["enum"]).contains(value),
            Value::String(text) if form["pattern"] == DIGITS => has_type(form, "string") && text.parse::<u64>().is_ok(),
            Value::String(text) => {
                has_type(form, "string") && form["pattern"].as_str().is_none_or(|start| text.starts_with(&start[1..]))
            }
            Value::Number(number) if number.is_i64() => {
                has_type(form, "integer")
                    && form["minimum"].as_i64().is_none_or(|least| number.as_i64() >= Some(least))
                    && form["maximum"].as_i64().is_none_or(|most| number.as_i64() <= Some(most))
            }
            Value::Array(items) => {
                has_type(form, "array")
                    && items.len() as u64 >= form["minItems"].as_u64().unwrap_or(0)
                    && items.iter().all(|item| self.allows(&form["items"], item))
            }
            Value::Number(_) => has_type(form, "number"),
            Value::Bool(_) => has_type(form, "boolean"),
            _ => has_type(form, "object"),
        })
    }

    /// Parses a file of this schema's kind, and returns the errors about the key or table at `path`.
    fn errors(&self, text: String, path: &str) -> Vec<String> {
        let is_site = self.name == "site";
        let file_name = if is_site { "scrimp.toml" } else { "config.toml" };
        let file = SiteFile { name: "shop".parse().unwrap(), path: self.etc.path().join(file_name), text };
        let site = is_site.then_some(&file);
        if site.is_none() {
            // Remove the old file first: truncating it would make the test five times slower on ext4.
            let _ = fs::remove_file(&file.path);
            fs::write(&file.path, &file.text).unwrap();
        }
        let (flags, env) = (Common::default(), |_: &str| None::<String>);
        let sources = Sources { site, etc: self.etc.path(), ..Sources::new(&flags, &env) };
        // Prefer `Inspect`, which requires few files to exist. It does not read `lb.error-page`, so that key needs
        // `Check`.
        let purpose = if path == "lb.error-page" { Purpose::Check(None) } else { Purpose::Inspect };
        let mut errors = scrimp_config::load(&sources, purpose).err().map_or_else(Vec::new, |errors| errors.0);
        errors.retain(|error| error.position.to_string().replace("[1]", "").ends_with(&format!(": {path}")));
        errors.into_iter().map(|error| error.message).collect()
    }

    /// Compares a table and all below it. `headers` are the lines that open it, and `prefix` is like `lb.limits.`.
    fn compare_table(&self, table: &Value, headers: &str, prefix: &str, findings: &mut Vec<String>) {
        if table["additionalProperties"] != false {
            // The user chooses the keys, as in `headers`.
            return self.compare_values(&table["additionalProperties"], headers, &format!("{prefix}x"), findings);
        }
        let properties = table["properties"].as_object().unwrap();
        let error = self.errors(format!("{headers}{UNKNOWN} = 1"), &format!("{prefix}{UNKNOWN}")).concat();
        let mut keys: BTreeSet<_> = words(error.split_once(": use ").unwrap_or_default().1).collect();
        keys.retain(|key| !MISPLACED.contains(&format!("{prefix}{key}").as_str()));
        // Only scrimp writes the table `release` of a site, so the parser's error does not list it.
        keys.extend((self.name == "site" && prefix.is_empty()).then_some("release"));
        let lacking = keys.iter().filter(|key| !properties.contains_key(**key));
        findings.extend(lacking.map(|key| format!("{prefix}{key}: add this key")));

        let when_empty = self.errors(headers.to_owned(), prefix.trim_end_matches('.'));
        for (key, node) in properties {
            let path = format!("{prefix}{key}");
            if !keys.contains(key.as_str()) {
                findings.push(format!("{path}: remove this key"));
                continue;
            }
            let is_required = !CONDITIONAL.contains(&path.as_str())
                && when_empty.iter().any(|error| error.starts_with(&format!("{key} is missing")));
            if is_required != list(&table["required"]).contains(&json!(key)) {
                findings.push(format!("{path}: correct `required` of its table"));
            }
            // JSON Schema cannot compare durations, so the description has their range.
            let error = self.errors(format!("{headers}{key} = '99y'"), &path).concat();
            let range = error.strip_prefix("expected a duration ").and_then(|rest| rest.split(',').next());
            let ending = format!("{}.", range.unwrap_or_default());
            if !self.resolve(node)["description"].as_str().is_some_and(|text| text.contains(&ending)) {
                findings.push(format!("{path}: describe it in a sentence that ends with {ending:?}"));
            }
            self.compare_values(node, headers, &path, findings);
            for form in self.forms(node) {
                let below = [(form, format!("[{path}]")), (self.resolve(&form["items"]), format!("[[{path}]]"))];
                for (table, header) in below.into_iter().filter(|(form, _)| has_type(form, "object")) {
                    self.compare_table(table, &format!("{headers}{header}\n"), &format!("{path}."), findings);
                }
            }
        }
    }

    /// Tries each type, both sides of each limit, the schema's words, and the words in the parser's error.
    fn compare_values(&self, node: &Value, headers: &str, path: &str, findings: &mut Vec<String>) {
        let key = path.rsplit('.').next().unwrap();
        let errors = |line: &str, value: &Value| self.errors(format!("{headers}{line}\n{key} = {value}"), path);
        let is_valid = |value: &Value| {
            let is_about_other_key = |error: &String| error.contains(" is missing: ");
            neighbours(path).iter().any(|line| errors(line, value).iter().all(is_about_other_key))
        };
        let mut values = vec![json!(true), json!(1.5), json!(-1), json!(300), json!(i64::MAX), json!([]), json!({})];
        for form in self.forms(node).into_iter().flat_map(|form| self.forms(&form["items"]).into_iter().chain([form])) {
            let limits = ["minimum", "maximum"].into_iter().filter_map(|limit| form[limit].as_i64());
            values.extend(limits.flat_map(|limit| [limit - 1, limit, limit + 1]).map(Value::from));
            values.extend_from_slice(list(&form["enum"]));
            values.extend(form["pattern"].as_str().map(|start| json!(format!("{}a", &start[1..]))));
        }
        let error = errors("", &json!(UNKNOWN)).concat();
        let texts = words(&error).chain(words(TEXTS)).map(Value::from);
        if self.allows(node, &json!(UNKNOWN)) {
            // The schemas do not check the syntax of free text, so one valid text is enough.
            let is_listed = |text: &Value| self.forms(node).iter().any(|form| list(&form["enum"]).contains(text));
            let is_choice = errors("", &json!(1)).concat().starts_with("expected one of");
            let valid = texts.filter(|text| !is_choice && !is_listed(text)).find(is_valid);
            values.push(valid.unwrap_or_else(|| json!(UNKNOWN)));
        } else {
            values.extend(texts.chain(words(UNLISTED).map(Value::from)));
        }
        for value in values.into_iter().flat_map(|value| [json!([value]), value]).collect::<HashSet<_>>() {
            match (is_valid(&value), self.allows(node, &value)) {
                (true, false) => findings.push(format!("{path}: only the program accepts {value}")),
                (false, true) => findings.push(format!("{path}: only the schema accepts {value}")),
                _ => {}
            }
        }
    }
}

#[test]
fn schemas_have_the_keys_and_values_of_the_parser() {
    for schema in ["main", "site"].map(Schema::read) {
        let mut findings = Vec::new();
        schema.compare_table(&schema.root, "", "", &mut findings);
        assert_none(findings.iter().map(|finding| format!("deploy/schema/{}.json: {finding}", schema.name)));
    }
}

/// Each schema repeats the definitions instead of referring to the other one, so that a user can copy just one file.
#[test]
fn schemas_have_the_same_definitions() {
    let [main, site] = ["main", "site"].map(Schema::read);
    assert!(main.root["definitions"] == site.root["definitions"], "regenerate both schemas");
}

/// Validates a file as an editor does, by its line `#:schema`. Returns the errors, or `None` if it is valid.
fn taplo(schema: &str, text: &str) -> Option<String> {
    let directory = tempfile::tempdir().unwrap();
    fs::copy(repository(&format!("deploy/schema/{schema}.json")), directory.path().join("schema.json")).unwrap();
    fs::write(directory.path().join("scrimp.toml"), format!("#:schema ./schema.json\n{text}")).unwrap();
    let mut command = std::process::Command::new(require::tool("taplo/bin/taplo"));
    let output = command.args(["check", "scrimp.toml"]).current_dir(&directory).output().unwrap();
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Returns the TOML examples of a page. A line outside of any table gets the header of the first table that has its
/// key.
fn examples(page: &Page, keys: &BTreeSet<String>) -> Vec<String> {
    let mut found = Vec::new();
    for block in page.text.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next()) {
        let lines: Vec<_> = block.lines().map(str::trim).filter(|line| !line.starts_with('#')).collect();
        let (loose, tables) = lines.split_at(lines.iter().take_while(|line| !line.starts_with('[')).count());
        for line in loose.iter().filter(|line| !line.is_empty()) {
            let ending = format!(".{}", line.split(' ').next().unwrap());
            let table = keys.iter().find_map(|path| path.strip_suffix(&ending)).unwrap_or("app");
            found.push(if table.starts_with("app") {
                format!("[[app]]\n{line}")
            } else {
                format!("[{table}]\n{line}")
            });
        }
        let tables = tables.join("\n");
        found.push(if tables.starts_with("[[app.") { format!("[[app]]\n{tables}") } else { tables });
    }
    found
}

#[test]
#[ignore = "interop: needs taplo"]
fn taplo_accepts_the_examples_and_refuses_mistakes() {
    for mistake in ["prot = 80", "port = 65536", "protocol = 'ftp'", "compress = 'yes'", "[[app.rule]]", "[lb.limit]"] {
        for schema in ["main", "site"] {
            assert!(taplo(schema, &format!("[[app]]\n{mistake}")).is_some(), "{schema}.json accepts {mistake}");
        }
    }
    let (mut all, keys) = (Vec::new(), super::reference::parser_keys());
    for page in user_pages() {
        all.extend(examples(&page, &keys).into_iter().map(|text| Page { path: page.path.clone(), text }));
    }
    assert!(all.len() > 30, "only {} examples were found", all.len());
    for directory in ["deploy/examples", "tests/fixtures/config/valid"] {
        let files = fs::read_dir(repository(directory)).unwrap().map(|entry| entry.unwrap().path());
        all.extend(files.filter(|path| path.extension().is_some_and(|extension| extension == "toml")).map(Page::read));
    }
    assert_none(all.iter().filter_map(|Page { path, text }| {
        let mut headers = text.lines().filter(|line| line.starts_with('['));
        let is_site = headers.all(|line| ["[[app", "[[program", "[[use"].iter().any(|start| line.starts_with(start)));
        let errors = taplo("main", text).or_else(|| is_site.then(|| taplo("site", text))?)?;
        Some(format!("{}:\n{errors}", path.display()))
    }));
}
