//! Writes the configuration file of a machine that joins a cluster.

use std::fmt::Write as _;

use scrimp_discovery::Engine;
use scrimp_model::member::Role;
use scrimp_model::name::ClusterName;
use scrimp_model::redact;
use scrimp_model::shared_settings::SharedSetting;

use super::error::{ConfigErrors, ErrorCollector, SourcePosition};
use super::section::Section;
use super::tree::{Entry, Node, Value};
use super::{app, shared};

/// Returns the text of a configuration file. `apps` are applications in the format of `--app`. Reading the file gives the
/// same settings as these arguments. Only a balancer gets `settings`, except for those that are
/// [not copied](crate::not_copied).
///
/// # Errors
/// If an application has errors.
pub fn compose(
    role: Role,
    cluster: &ClusterName,
    seeds: &[String],
    settings: &[SharedSetting],
    apps: &[String],
) -> Result<String, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let seeds: Vec<String> = seeds.iter().map(|seed| quote(seed)).collect();
    let mut text = format!(
        "# Written by `scrimp join`. Every setting that is not here has its default.\n\n\
         [cluster]\nname = {}\nseeds = [{}]\n",
        quote(cluster.as_str()),
        seeds.join(", ")
    );
    if role == Role::Balancer {
        text += &shared::tables(settings);
    }
    let mut read = Vec::new();
    for spec in apps {
        if spec.parse::<Engine>().is_ok() {
            if role == Role::Balancer {
                let message = "only a backend offers the applications in containers: join without --lb";
                config_errors.add(SourcePosition::flag("--app"), message);
            }
            let _ = write!(text, "\n[[app]]\nbackends = {}\n", quote(spec));
            continue;
        }
        let Some(table) =
            app::spec_table(&SourcePosition::flag(format!("--app {}", redact::url(spec))), spec, &config_errors)
        else {
            continue;
        };
        write_table(&mut text, "app", &table);
        read.extend(app::read(Section::new(table, &config_errors)));
    }
    app::check_auto_ports(&read, false, &config_errors);
    app::check_files(&read, role, &config_errors);
    app::check_conflicts(&read, &config_errors);
    config_errors.into_result(text)
}

/// Appends `[[name]]` with its keys, and then its rules.
fn write_table(text: &mut String, name: &str, table: &Node) {
    let Value::Table(entries) = &table.value else { return };
    let _ = write!(text, "\n[[{name}]]\n");
    // A key behind `[[app.rule]]` would belong to that rule.
    let mut entries: Vec<&Entry> = entries.iter().collect();
    entries.sort_by_key(|entry| entry.key == "rule");
    for Entry { key, node, .. } in entries {
        match &node.value {
            Value::List(rules) if key == "rule" => rules.iter().for_each(|rule| write_table(text, "app.rule", rule)),
            _ => *text += &format!("{key} = {}\n", value(key, node)),
        }
    }
}

/// Formats a value. In the format of `--app`, every value is a word.
fn value(key: &str, node: &Node) -> String {
    match &node.value {
        Value::List(nodes) if key == "path" && nodes.len() == 1 => value(key, &nodes[0]),
        Value::List(nodes) => {
            let values: Vec<String> = nodes.iter().map(|node| value(key, node)).collect();
            format!("[{}]", values.join(", "))
        }
        Value::Table(entries) => {
            let pair = |entry: &Entry| match key {
                "headers" => format!("{} = {}", quote(&entry.key), value("", &entry.node)),
                _ => format!("{} = {}", entry.key, value(&entry.key, &entry.node)),
            };
            format!("{{ {} }}", entries.iter().map(pair).collect::<Vec<_>>().join(", "))
        }
        Value::Word(word) if ["compress", "buffer-requests", "strip-path"].contains(&key) => word.clone(),
        Value::Word(word) if ["port", "listen", "weight", "connections", "burst", "status"].contains(&key) => {
            word.parse::<u32>().map_or_else(|_| quote(word), |number| number.to_string())
        }
        // In the file, a relative path would refer to another directory.
        Value::Word(word) if key == "socket" || (key == "users" && word != "off") => {
            std::path::absolute(word).map_or_else(|_| quote(word), |path| quote(&path.to_string_lossy()))
        }
        Value::Word(word) => quote(word),
        _ => String::new(),
    }
}

/// Quotes a string without control characters. For that, JSON and TOML have the same rules.
pub(super) fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Purpose, Sources, args};

    #[test]
    fn composed_file_has_the_settings_of_the_arguments() {
        let specs = [
            "web:8080,domain=example.com,domain=*.example.com,health=/up?a=\"b\",weight=50,compress=true,buffer-requests=false,path=/shop,connections=100,\
             bandwidth=1MB",
            "db:5432/tcp,listen=5433,proxy-protocol=v2,address=10.0.0.7",
            "api:8081,domain=a.example,domain=b.example,canonical=a.example,path=/a,path=/b,strip-path=true,max-body=1MB,\
             header=X-A:\"1\",header=port:80,health=/up,health-port=9000,health-status=401,health-status=200-204,\
             rule=/a/login,rate=5/m,burst=2,users=off,client=private,header=X-B:,rule=/b/old,redirect=/b/new,\
             rule=/b/login,client=private",
            "site:auto,files=/srv/site,fallback=/index.html",
            "docker:",
        ]
        .map(str::to_owned);
        let seeds = ["10.0.0.1:7377".to_owned(), "s3://bucket/a?region=\"x\"".to_owned()];
        let text = compose(Role::Backend, &"shop".parse().unwrap(), &seeds, &[], &specs).unwrap();
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("scrimp.toml"), text).unwrap();
        let none = |_: &str| None;
        let flags = args::Common::default();
        let sources = Sources { etc: directory.path(), ..Sources::new(&flags, &none) };
        let written = crate::load(&sources, Purpose::Inspect).unwrap();
        let given = crate::load(&Sources { apps: &specs, ..sources }, Purpose::Inspect).unwrap();
        assert_eq!((written.apps.len(), written.apps), (4, given.apps));
        assert!(written.engine.is_some() && written.engine == given.engine);
        assert_eq!(written.cluster.name.as_str(), "shop");
        assert!(written.cluster.seed_urls().eq(seeds.iter().map(String::as_str)));
    }

    #[test]
    fn mistakes_in_applications_are_named() {
        for (spec, config_error) in [
            ("web", "expected NAME:PORT"),
            ("web:8080,domian=a.b", "domian"),
            ("web:auto", "scrimp starts no program here"),
            ("web:80\n80", "port"),
        ] {
            let error =
                compose(Role::Backend, &"a".parse().unwrap(), &[], &[], &[spec.to_owned()]).unwrap_err().to_string();
            assert!(error.contains(config_error), "{spec}: {error}");
        }
    }
}
