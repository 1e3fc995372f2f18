//! Writes configuration files: the main file of a machine that creates or joins a cluster, and the file of a site that
//! is described by flags.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::path::Path;

use scrimp_external_discovery::Engine;
use scrimp_model::member::Role;
use scrimp_model::name::{ClusterName, NodeName, SiteName};
use scrimp_model::redact;
use scrimp_model::shared_settings::SharedSetting;
use scrimp_model::site_keys::{KEYS, Kind};

use super::error::{ConfigErrors, ErrorCollector, SourcePosition};
use super::section::Section;
use super::texts::TextReader;
use super::tree::{self, Entry, Node, Value};
use super::{AppConfig, ProcessConfig, SiteFile, app, args, shared, uses};

/// The settings that `scrimp init` and `scrimp join` write.
#[derive(Clone, Copy)]
pub struct Machine<'a> {
    /// The role for which the file is written. A balancer's file also works for a backend on the same machine.
    pub role: Role,
    /// The name of the cluster.
    pub cluster: &'a ClusterName,
    /// The value of `cluster.seeds`.
    pub seeds: &'a [String],
    /// The name of the node, if it is not the host's name.
    pub name: Option<&'a NodeName>,
    /// The value of `node.advertise`, if it is not the default.
    pub advertise: Option<&'a str>,
    /// The settings in which all balancers must agree, as received from another balancer. A new balancer copies all of
    /// them, except those that [`not_copied`](crate::not_copied) lists.
    pub settings: &'a [SharedSetting],
}

impl<'a> Machine<'a> {
    /// Returns the settings for a machine with this role and cluster name. All other settings have their defaults.
    #[must_use]
    pub fn new(role: Role, cluster: &'a ClusterName) -> Self {
        Self { role, cluster, seeds: &[], name: None, advertise: None, settings: &[] }
    }
}

/// Returns the text of a configuration file. Reading the file gives the settings of `machine`.
#[must_use]
pub fn compose(machine: &Machine<'_>) -> String {
    let Machine { role, cluster, seeds, name, advertise, settings } = *machine;
    let seeds: Vec<String> = seeds.iter().map(|seed| quote(seed)).collect();
    let mut text = format!(
        "# Every setting that is not here has its default. After a change, run `scrimp check` and `scrimp reload`.\n\n\
         [cluster]\nname = {}\nseeds = [{}]\n",
        quote(cluster.as_str()),
        seeds.join(", ")
    );

    if name.is_some() || advertise.is_some() {
        text += "\n[node]\n";
        if let Some(name) = name {
            text += &format!("name = {}\n", quote(name.as_str()));
        }
        if let Some(address) = advertise {
            text += &format!("advertise = {}\n", quote(address));
        }
    }

    if role == Role::Balancer {
        text += "\n# This section makes the machine a balancer, even without a setting in it.";
        text += &shared::tables(settings);
    }

    text
}

/// Returns the site that `options` describe, or `None` if they are empty. `process` is the program in `options`, after
/// the caller has validated it.
///
/// The program gets the name of the site. Without `name`, the site is named after the first application that the
/// program serves, or after the first application at all if there is no program.
///
/// # Errors
/// If an application, a `--use` or the program has errors.
pub fn compose_site(
    name: Option<&SiteName>,
    options: &args::SiteOptions,
    process: Option<&ProcessConfig>,
) -> Result<Option<SiteFile>, ConfigErrors> {
    let config_errors = ErrorCollector::default();
    let (engines, specs): (Vec<&String>, Vec<&String>) =
        options.apps.iter().partition(|spec| spec.parse::<Engine>().is_ok());
    let read_spec = |spec: &String| {
        let position = SourcePosition::flag(format!("--app {}", redact::url(spec)));
        let table = app::spec_table(&position, spec, &config_errors)?;
        let app = read_as_written(table.clone(), &config_errors)?;
        Some((table, app))
    };
    let (tables, apps): (Vec<Node>, Vec<app::PositionedApp>) = specs.into_iter().filter_map(read_spec).unzip();
    let use_tables: Vec<Node> = options.uses.iter().filter_map(|spec| uses::spec_table(spec, &config_errors)).collect();

    // Run the checks that a node would run on the new file. Only their errors matter here.
    uses::read(use_tables.iter().map(|table| Section::new(table.clone(), &config_errors)), &apps);
    app::check_auto_ports(&apps, process.is_some(), &config_errors);
    app::check_conflicts(&apps, &config_errors);

    let needs_program = |app: &AppConfig| process.is_some() && app.files.is_none() && app.backends.is_empty();
    let default_name = match apps.iter().find(|(_, app)| needs_program(app) || process.is_none()) {
        Some((_, first)) => first.app.name.as_str(),
        None if process.is_some() => "worker",
        None if engines.is_empty() => "uses",
        None => "containers",
    };
    let Some(name) = name.cloned().or_else(|| default_name.parse().ok()) else {
        return config_errors.into_result(None);
    };

    let mut text = String::new();
    if let Some(process) = process {
        let _ = write!(text, "[[program]]\nname = {}\n", quote(name.as_str()));
        write_program(&mut text, process, &config_errors);
        if let Some(timeout) = &options.stop_timeout {
            let _ = writeln!(text, "stop-timeout = {}", quote(timeout));
        }
    }

    for engine in engines {
        let _ = write!(text, "\n[[app]]\nbackends = {}\n", quote(engine));
    }
    for table in &use_tables {
        text += "\n[[use]]\n";
        write_keys(&mut text, "", table);
    }
    for (table, (_, app)) in tables.iter().zip(&apps) {
        text += "\n[[app]]\n";
        if needs_program(app) && app.program.is_none() {
            let _ = writeln!(text, "program = {}", quote(name.as_str()));
        }
        write_keys(&mut text, "app.rule", table);
    }

    let site = SiteFile { path: SiteFile::installed_path(&name), name, text: text.trim_start().to_owned() };
    config_errors.into_result((!text.is_empty()).then_some(site))
}

/// Reads an application from the parsed value of an `--app` flag. Also writes it as TOML and reads that back, so that
/// no broken file is ever saved.
fn read_as_written(table: Node, config_errors: &ErrorCollector) -> Option<app::PositionedApp> {
    let mut text = String::new();
    write_keys(&mut text, "rule", &table);
    let given = app::read(Section::new(table, config_errors), &TextReader::default())?;

    if config_errors.is_empty() {
        let written = tree::parse(&Path::new("the new file").into(), &text, config_errors).root_or_empty();
        app::read(Section::new(written, config_errors), &TextReader::default())?;
    }
    Some(given)
}

/// Appends the settings of `program` to `text` as TOML.
fn write_program(text: &mut String, program: &ProcessConfig, config_errors: &ErrorCollector) {
    let quote_os = |word: &OsStr| {
        if word.to_str().is_none() {
            config_errors.add(SourcePosition::nowhere(), format!("{} is not UTF-8: rename it", word.display()));
        }
        quote(&word.to_string_lossy())
    };

    let command: Vec<String> = program.command.iter().map(|argument| quote_os(argument)).collect();
    let _ = writeln!(text, "command = [{}]", command.join(", "));

    for (key, path) in [("directory", &program.directory), ("environment-file", &program.environment_file)] {
        if let Some(path) = path {
            let _ = writeln!(text, "{key} = {}", quote_os(path.as_os_str()));
        }
    }
    if let Some(user) = &program.user {
        let _ = writeln!(text, "user = {}", quote(user));
    }
}

/// Appends `table` to `text` as TOML. If it has a list named `rule`, writes that last, as an array of tables whose name
/// is `rule_header`.
fn write_keys(text: &mut String, rule_header: &str, table: &Node) {
    let Value::Table(entries) = &table.value else { return };

    // Write the rules last, because in TOML any key after `[[app.rule]]` belongs to that rule.
    let mut entries: Vec<&Entry> = entries.iter().collect();
    entries.sort_by_key(|entry| entry.key == "rule");

    for Entry { key, node, .. } in entries {
        match &node.value {
            Value::List(rules) if key == "rule" => {
                for rule in rules {
                    let _ = write!(text, "\n[[{rule_header}]]\n");
                    write_keys(text, rule_header, rule);
                }
            }
            _ => *text += &format!("{key} = {}\n", value(key, node)),
        }
    }
}

/// Formats a value from a flag such as `--app` as TOML. Values in flags have no types, so the setting's name `key`
/// decides whether quotes are needed.
fn value(key: &str, node: &Node) -> String {
    match &node.value {
        Value::List(nodes) if key == "path" && nodes.len() == 1 => value(key, &nodes[0]),
        Value::List(nodes) => {
            let values: Vec<String> = nodes.iter().map(|node| value(key, node)).collect();
            format!("[{}]", values.join(", "))
        }
        Value::Table(entries) => {
            let pair = |entry: &Entry| match key {
                "health" => format!("{} = {}", entry.key, value(&entry.key, &entry.node)),
                // Every table except `health` holds HTTP headers. The user chooses their names, so quote the names, and
                // do not infer a value's type from them.
                _ => format!("{} = {}", quote(&entry.key), value("", &entry.node)),
            };
            format!("{{ {} }}", entries.iter().map(pair).collect::<Vec<_>>().join(", "))
        }
        Value::Word(word) if kinds(key).any(|kind| matches!(kind, Kind::Boolean)) => word.clone(),
        Value::Word(word) if kinds(key).any(Kind::is_integer) => {
            word.parse::<u32>().map_or_else(|_| quote(word), |number| number.to_string())
        }
        // Make the path absolute. In a flag it is relative to the current directory, but in a file it would be relative
        // to that file.
        Value::Word(word) if key == "socket" || (key == "users" && word != "off") => {
            std::path::absolute(word).map_or_else(|_| quote(word), |path| quote(&path.to_string_lossy()))
        }
        Value::Word(word) => quote(word),
        _ => String::new(),
    }
}

/// Returns the type of each key with this name. Several tables can have one, as with `port`.
fn kinds(name: &str) -> impl Iterator<Item = &'static Kind> {
    KEYS.iter().filter(move |key| key.name == name).map(|key| &key.kind)
}

/// Quotes a string for TOML. The string must have no control characters: only then does JSON's quoting, which this
/// uses, follow the same rules.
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
        let cluster = "shop".parse().unwrap();
        let name = "web-1".parse().unwrap();
        let program = ProcessConfig {
            command: ["sh", "-c", "echo \"$PORT\"\n\\"].map(Into::into).into(),
            directory: Some("/srv/a shop".into()),
            environment_file: Some("/etc/shop.env".into()),
            user: Some("shop".to_owned()),
            site_variables: Vec::new(),
        };

        let text = compose(&Machine {
            seeds: &seeds,
            name: Some(&name),
            advertise: Some("192.0.2.7"),
            ..Machine::new(Role::Balancer, &cluster)
        });
        let options = args::SiteOptions { apps: specs.to_vec(), ..args::SiteOptions::default() };
        let site = compose_site(None, &options, Some(&program)).unwrap();
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("config.toml"), text).unwrap();

        let none = |_: &str| None;
        let flags = args::Common::default();
        let sources = Sources { etc: directory.path(), ..Sources::new(&flags, &none) };
        let written = crate::load(&Sources { site: site.as_ref(), ..sources }, Purpose::Inspect).unwrap();
        let given =
            crate::load(&Sources { apps: &specs, command: &program.command, ..sources }, Purpose::Inspect).unwrap();

        // Applications from arguments belong to no site.
        let apps = Vec::from_iter(written.apps.iter().map(|app| AppConfig { site: None, ..app.clone() }));
        assert_eq!((apps.len(), &apps), (4, &given.apps));
        assert!(written.engine.is_some() && written.engine == given.engine);
        assert_eq!((&written.cluster.name, &written.node.name), (&cluster, &name));
        let process = ProcessConfig { site_variables: Vec::new(), ..written.programs[0].process.clone() };
        assert_eq!((written.role, process), (Some(Role::Balancer), program));
        assert_eq!(written.node.advertise, "192.0.2.7".parse().unwrap());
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
            let options = args::SiteOptions { apps: vec![spec.to_owned()], ..args::SiteOptions::default() };
            let error = compose_site(None, &options, None).unwrap_err().to_string();
            assert!(error.contains(config_error), "{spec}: {error}");
        }
    }
}
