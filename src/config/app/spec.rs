//! Converts the value of the flag `--app` (`NAME:PORT,key=value,...`) to the equivalent `[[app]]` table of a
//! configuration file.

use scrimp_model::redact;

use crate::error::{ErrorCollector, SourcePosition};
use crate::section::unknown;
use crate::tree::{Entry, Node, Value, quote};

/// The settings that only an application can have, and not its rules. In the value of `--app` they come before the
/// first `rule=`.
const APP_KEYS: [&str; 30] = [
    "listen",
    "internal",
    "program",
    "domain",
    "canonical",
    "backend",
    "path",
    "strip-path",
    "rewrite-location",
    "dotfiles",
    "auth-path",
    "cache-ignore",
    "files",
    "fallback",
    "weight",
    "policy",
    "priority",
    "health",
    "health-port",
    "health-status",
    "smoke-test",
    "address",
    "socket",
    "drain-grace",
    "proxy-protocol",
    "compress",
    "buffer-requests",
    "connections",
    "connection-bandwidth",
    "bandwidth",
];

/// The settings that a per-path rule can have in the value of `--app`. Those before `"rule"` in this list are also
/// valid for the application as a whole.
const RULE_KEYS: [&str; 17] = [
    "client",
    "users",
    "auth",
    "rate",
    "burst",
    "challenge",
    "cache",
    "max-body",
    "response-timeout",
    "header",
    "request-header",
    "rule",
    "exact",
    "extension",
    "method",
    "redirect",
    "respond",
];

/// The settings whose value is `true` or `false`. In a configuration file, these values have no quotes.
pub(crate) const BOOLEAN_KEYS: [&str; 7] =
    ["internal", "strip-path", "rewrite-location", "compress", "buffer-requests", "challenge", "exact"];

/// The keys whose value can be a number, by their names in a file. A file has numbers without quotes.
pub(crate) const INTEGER_KEYS: [&str; 8] =
    ["port", "listen", "weight", "priority", "connections", "burst", "status", "respond"];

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
    fn add(&mut self, key: &str, value: &str) -> Result<(), String> {
        // Accept `clients` too, because that is the key's name in files and in the log.
        let key = if key == "clients" { "client" } else { key };

        if key == "rule" {
            let position = self.app.position.key("rule").element(self.rules.len() + 1);
            let path = entry("path", Node::word(position.clone(), value));
            self.rules.push(Table { entries: vec![path], ..Table::new(position) });
            return Ok(());
        }

        match (self.rules.last_mut(), APP_KEYS.contains(&key)) {
            (_, false) if !RULE_KEYS.contains(&key) => Err(unknown(key, &[&APP_KEYS[..], &RULE_KEYS[..]].concat())),
            (Some(_), true) => Err(format!("a rule cannot have {key}: write it before the first rule=")),
            (Some(rule), false) => rule.add(key, value),
            (None, _) => self.app.add(key, value),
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
    fn add(&mut self, key: &str, value: &str) -> Result<(), String> {
        let node = Node::word(self.position.key(key), value);
        let is_new = match key {
            "domain" | "backend" | "client" | "extension" | "method" => {
                append(&mut self.entries, &format!("{key}s"), node);
                true
            }
            "path" | "smoke-test" | "cache-ignore" => {
                append(&mut self.entries, key, node);
                true
            }
            "health-status" => {
                append(&mut self.health, "status", node);
                true
            }
            "health" => insert(&mut self.health, "path", node),
            "health-port" => insert(&mut self.health, "port", node),
            "header" | "request-header" => return self.add_header(key, value),
            _ => insert(&mut self.entries, key, node),
        };

        if is_new { Ok(()) } else { Err(format!("{key} is given twice")) }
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

        for key in APP_KEYS.iter().chain(&RULE_KEYS) {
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
