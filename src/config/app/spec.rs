//! Converts the value of the flag `--app` (`NAME:PORT,key=value,...`) to the equivalent `[[app]]` table of a
//! configuration file.

use scrimp_model::redact;
use scrimp_model::site_keys::{Key, Scope};

use crate::error::{ErrorCollector, SourcePosition};
use crate::section::unknown;
use crate::tree::{Entry, Node, Value, quote};

/// Converts `NAME:PORT[/PROTOCOL][,key=value]...` to a table. With the key `socket`, `:PORT` is left out. Records an
/// error for each part that does not have this form. Returns `None` if the first part, `NAME:PORT`, is malformed.
pub(crate) fn spec_table(position: &SourcePosition, spec: &str, config_errors: &ErrorCollector) -> Option<Node> {
    const FORM: &str = "write NAME:PORT[/PROTOCOL][,key=value]..., for example web:8080,domain=example.com";
    let has_secret = redact::url(spec) != spec;

    let mut parts = spec.split(',');
    let head = parts.next().unwrap_or_default();
    let has_socket = parts.clone().any(|part| part.starts_with("socket="));

    let lacks_port = !head.contains(':') && !has_socket;
    // Reject a URL in place of NAME:PORT here. Later errors would quote it in pieces, whose secrets cannot be redacted.
    let looks_like_url = head.contains(['@', '?']) || head.contains("://");
    if lacks_port || looks_like_url {
        config_errors.add(position.clone(), format!("expected NAME:PORT, found {}: {FORM}", quote(head)));
        return None;
    }

    let (name, port, protocol) = match head.split_once(':') {
        Some((name, rest)) => {
            let (port, protocol) = split_protocol(rest);
            (name, Some(port), protocol)
        }
        None => {
            let (name, protocol) = split_protocol(head);
            (name, None, protocol)
        }
    };

    let mut spec = Spec { app: Table::new(position.clone()), rules: Vec::new() };
    for (key, value) in [("name", Some(name)), ("port", port), ("protocol", protocol)] {
        if let Some(value) = value {
            spec.app.entries.push(entry(key, Node::word(position.key(key), value)));
        }
    }

    for part in parts {
        let added = match part.split_once('=') {
            Some((key, value)) => spec.add(key, value),
            // Do not quote the part: it may be the rest of a password or a query that contains a comma.
            None if has_secret => Err(format!("expected key=value after each comma (in a URL, write %2C): {FORM}")),
            None => {
                Err(format!("expected key=value, found {}: {FORM}. A value with a comma needs a file", quote(part)))
            }
        };
        // Continue with the next part after an error, so that all errors are reported at once.
        if let Err(message) = added {
            config_errors.add(position.clone(), message);
        }
    }

    let Spec { mut app, rules } = spec;
    if !rules.is_empty() {
        let value = Value::List(rules.into_iter().map(Table::into_node).collect());
        app.entries.push(entry("rule", Node { position: position.key("rule"), value }));
    }

    Some(app.into_node())
}

/// Splits `8080/tcp` at its slash.
fn split_protocol(text: &str) -> (&str, Option<&str>) {
    text.split_once('/').map_or((text, None), |(before, protocol)| (before, Some(protocol)))
}

fn entry(key: &str, node: Node) -> Entry {
    Entry { key: key.to_owned(), position: node.position.clone(), node }
}

/// A parsed value of `--app`: one configuration table for the application, and one for each of its per-path rules.
struct Spec {
    app: Table,
    rules: Vec<Table>,
}

impl Spec {
    /// Adds one `key=value` of `--app` to the most recent rule, or to the application if no rule has begun yet. The key
    /// `rule` begins a new rule.
    fn add(&mut self, name: &str, value: &str) -> Result<(), String> {
        // Accept `clients` too, because that is the key's name in files and in the log.
        let name = if name == "clients" { "client" } else { name };
        let Some(key) = Key::of_app_flag().find(|key| key.flag_name == name) else {
            let names: Vec<_> = Key::of_app_flag().map(|key| key.flag_name).collect();
            return Err(unknown(name, &names));
        };

        if name == "rule" {
            let position = self.app.position.key("rule").element(self.rules.len() + 1);
            let path = entry("path", Node::word(position.clone(), value));
            self.rules.push(Table { entries: vec![path], ..Table::new(position) });
            return Ok(());
        }

        let is_for_rules = matches!(key.scope, Scope::AppAndRule | Scope::Rule);
        match self.rules.last_mut() {
            Some(rule) if is_for_rules => rule.add(key, value),
            Some(_) => Err(format!("a rule cannot have {name}: write it before the first rule=")),
            None => self.app.add(key, value),
        }
    }
}

/// The configuration table of an application or of one of its per-path rules, as it is built from the value of `--app`.
struct Table {
    position: SourcePosition,
    entries: Vec<Entry>,
    headers: Vec<Entry>,
    request_headers: Vec<Entry>,
    health: Vec<Entry>,
}

impl Table {
    fn new(position: SourcePosition) -> Self {
        Self { position, entries: Vec::new(), headers: Vec::new(), request_headers: Vec::new(), health: Vec::new() }
    }

    /// Adds one `key=value` under the key that a file would use. Fails if a key with a single value is repeated.
    fn add(&mut self, key: &Key, value: &str) -> Result<(), String> {
        let (entries, name) = match (key.scope, key.name) {
            (_, "headers" | "request-headers") => return self.add_header(key.flag_name, value),
            (_, "health") => (&mut self.health, "path"),
            (Scope::Health, name) => (&mut self.health, name),
            (_, name) => (&mut self.entries, name),
        };

        let node = Node::word(self.position.key(key.flag_name), value);
        if key.kind.is_list() {
            append(entries, name, node);
        } else if !insert(entries, name, node) {
            return Err(format!("{} is given twice", key.flag_name));
        }
        Ok(())
    }

    fn add_header(&mut self, key: &str, header: &str) -> Result<(), String> {
        let no_colon = || format!("expected {key}=NAME:VALUE, or {key}=NAME: to remove it, found {}", quote(header));
        let (name, value) = header.split_once(':').ok_or_else(no_colon)?;

        let list = if key == "header" { &mut self.headers } else { &mut self.request_headers };
        let is_new = insert(list, name, Node::word(self.position.key(key).key(name), value.trim()));
        if is_new { Ok(()) } else { Err(format!("the header {} is given twice", quote(name))) }
    }

    fn into_node(mut self) -> Node {
        let table = |word, entries| Node { position: self.position.key(word), value: Value::Table(entries) };

        if !self.headers.is_empty() {
            self.entries.push(entry("headers", table("header", self.headers)));
        }
        if !self.request_headers.is_empty() {
            self.entries.push(entry("request-headers", table("request-header", self.request_headers)));
        }

        match self.health.as_slice() {
            [] => {}
            [only] if only.key == "path" => self.entries.push(entry("health", only.node.clone())),
            _ => self.entries.push(entry("health", table("health", self.health))),
        }

        Node { position: self.position, value: Value::Table(self.entries) }
    }
}

/// Adds a key that has one value. Returns `false`, and changes nothing, if the key is already there.
fn insert(entries: &mut Vec<Entry>, key: &str, node: Node) -> bool {
    let is_new = entries.iter().all(|entry| entry.key != key);
    if is_new {
        entries.push(entry(key, node));
    }
    is_new
}

/// Adds a value to the list of a key, and creates that list if needed.
fn append(entries: &mut Vec<Entry>, key: &str, node: Node) {
    match entries.iter_mut().find(|entry| entry.key == key).map(|entry| &mut entry.node.value) {
        Some(Value::List(list)) => list.push(node),
        _ => entries.push(entry(key, Node { position: node.position.clone(), value: Value::List(vec![node]) })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{app, args::SiteOptions, compose_site, section::Section, tree};

    #[test]
    fn each_key_keeps_its_meaning_in_a_written_file() {
        let specs = [
            "web:8080,listen=81,program=shop,domain=a.example,domain=b.example,canonical=a.example,path=/a,\
             strip-path=true,rewrite-location=false,dotfiles=deny,weight=5,policy=cookie,priority=1,health=/up,\
             health-port=9000,health-status=401,smoke-test=/a/b,address=127.0.0.1,drain-grace=3s,compress=true,\
             buffer-requests=false,connections=8,connection-bandwidth=100000,bandwidth=1MB,client=private,\
             auth=login.example,rate=5/m,burst=2,challenge=true,max-body=1000,response-timeout=5s,header=exact:true,\
             request-header=priority:1,rule=/a/x,exact=true,method=GET,respond=204,rule=/a/y,extension=php,\
             challenge=false,respond=off,rule=/a/z,redirect=/a/x",
            "login:8080,domain=login.example,auth-path=/check",
            "blog:8080,cache=10s,cache-ignore=_ga*,cache-ignore=CF-*,rule=/live,cache=off",
            "db:5432/tcp,internal=true",
            "mail:25/tcp,proxy-protocol=v2",
            "old:8080,backend=10.0.0.1",
            "site:auto,files=/srv/site,fallback=/index.html,users=off",
            "php,socket=/run/php.sock",
        ];

        for key in Key::of_app_flag().map(|key| key.flag_name) {
            assert!(specs.concat().contains(&format!(",{key}=")), "add {key} to this test");
        }

        for spec in specs {
            let options = SiteOptions { apps: vec![spec.to_owned()], ..SiteOptions::default() };
            let file = compose_site(None, &options, None).unwrap_or_else(|error| panic!("{error}")).unwrap();

            let errors = ErrorCollector::default();
            let read = |section| app::read(section, &crate::texts::TextReader::default()).expect(&file.text).1;
            let mut root =
                Section::new(tree::parse(&file.path.as_path().into(), &file.text, &errors).root_or_empty(), &errors);
            let given = Section::new(spec_table(&SourcePosition::nowhere(), spec, &errors).unwrap(), &errors);

            assert_eq!(read(root.sections("app").remove(0)), read(given));
        }
    }
}
