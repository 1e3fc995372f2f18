//! Writes the configuration file of a machine that begins or joins a cluster, and the files of `scrimp add`.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use scrimp_discovery::Engine;
use scrimp_model::member::Role;
use scrimp_model::name::{ClusterName, NodeName, ProgramName};
use scrimp_model::redact;
use scrimp_model::shared_settings::SharedSetting;

use super::error::{ConfigErrors, ErrorCollector, SourcePosition};
use super::section::Section;
use super::tree::{self, Entry, Node, Value};
use super::{APPS_D, PROGRAMS_D, ProcessConfig, app, shared, uses};

/// The settings that `scrimp init` and `scrimp join` write.
#[derive(Clone, Copy)]
pub struct Machine<'a> {
    /// The role. A balancer's file also serves for a backend on its machine.
    pub role: Role,
    /// The name of the cluster.
    pub cluster: &'a ClusterName,
    /// The seeds.
    pub seeds: &'a [String],
    /// The name of the node, if it is not the host's name.
    pub name: Option<&'a NodeName>,
    /// The value of `node.advertise`, if it is not the default.
    pub advertise: Option<&'a str>,
    /// The settings of another balancer. A new balancer gets all but the [excluded ones](crate::not_copied).
    pub settings: &'a [SharedSetting],
    /// The applications, in the format of `--app`.
    pub apps: &'a [String],
    /// The internal applications that it uses, in the format of `--use`.
    pub uses: &'a [String],
    /// The program that the backend starts.
    pub program: Option<&'a ProcessConfig>,
}

impl<'a> Machine<'a> {
    /// Returns a machine whose other settings have their defaults.
    #[must_use]
    pub fn new(role: Role, cluster: &'a ClusterName) -> Self {
        Self {
            role,
            cluster,
            seeds: &[],
            name: None,
            advertise: None,
            settings: &[],
            apps: &[],
            uses: &[],
            program: None,
        }
    }
}

/// Returns the text of a configuration file. Reading the file gives the settings of `machine`.
///
/// # Errors
/// If an application or the program has errors.
pub fn compose(machine: &Machine<'_>) -> Result<String, ConfigErrors> {
    let Machine { role, cluster, seeds, name, advertise, settings, apps, uses, program } = *machine;
    let config_errors = ErrorCollector::default();
    let seeds: Vec<String> = seeds.iter().map(|seed| quote(seed)).collect();
    let mut text = format!(
        "# Every setting that is not here has its default. After a change, run `scrimp check` and `scrimp reload`.\n\n\
         [cluster]\nname = {}\nseeds = [{}]\n",
        quote(cluster.as_str()),
        seeds.join(", ")
    );
    if name.is_some() || advertise.is_some() {
        text += "\n[node]\n";
        text.extend(name.map(|name| format!("name = {}\n", quote(name.as_str()))));
        text.extend(advertise.map(|address| format!("advertise = {}\n", quote(address))));
    }
    if role == Role::Balancer {
        text += "\n# This section makes the machine a balancer, even without a setting in it.";
        text += &shared::tables(settings);
    }
    if let Some(program) = program {
        text += "\n[program]\n";
        write_program(&mut text, program, &config_errors);
    }
    let mut read = Vec::new();
    for spec in apps {
        if spec.parse::<Engine>().is_ok() {
            let _ = write!(text, "\n[[app]]\nbackends = {}\n", quote(spec));
            continue;
        }
        let Some(table) =
            app::spec_table(&SourcePosition::flag(format!("--app {}", redact::url(spec))), spec, &config_errors)
        else {
            continue;
        };
        text += "\n[[app]]\n";
        write_keys(&mut text, "app.rule", &table);
        read.extend(read_as_written(table, &config_errors));
    }
    let uses: Vec<Node> = uses.iter().filter_map(|spec| uses::spec_table(spec, &config_errors)).collect();
    for table in &uses {
        text += "\n[[use]]\n";
        write_keys(&mut text, "", table);
    }
    uses::read(uses.into_iter().map(|table| Section::new(table, &config_errors)), &read);
    if program.is_some()
        && config_errors.is_empty()
        && read.iter().all(|(_, app)| app.files.is_some() || !app.backends.is_empty())
    {
        let message = "the program needs an application that leads to it: add for example --app web:auto";
        config_errors.add(SourcePosition::nowhere(), message);
    }
    app::check_auto_ports(&read, program.is_some(), &config_errors);
    app::check_conflicts(&read, &config_errors);
    config_errors.into_result(text)
}

/// The program and the applications of `scrimp add`.
#[derive(Clone, Copy)]
pub struct Addition<'a> {
    /// The program that serves `apps`: the new one, or one that the machine has.
    pub program: Option<&'a ProgramName>,
    /// The process, if the program is new.
    pub process: Option<&'a ProcessConfig>,
    /// The value of `stop-timeout`, if it is not the default.
    pub stop_timeout: Option<&'a str>,
    /// The applications, in the format of `--app`.
    pub apps: &'a [String],
}

/// A configuration file that is not written yet.
#[derive(Debug, Clone)]
pub struct NewFile {
    /// Its path, from the directory of the main file.
    pub path: PathBuf,
    /// Its content.
    pub text: String,
}

/// Returns a file for the program, and one for each application.
///
/// # Errors
/// If an application or the program has errors.
pub fn compose_addition(addition: &Addition<'_>) -> Result<Vec<NewFile>, ConfigErrors> {
    let (config_errors, mut files) = (ErrorCollector::default(), Vec::new());
    let path = |directory: &str, name: &str| Path::new(directory).join(format!("{name}.toml"));
    if let Some((name, process)) = addition.program.zip(addition.process) {
        let mut text = format!("name = {}\n", quote(name.as_str()));
        write_program(&mut text, process, &config_errors);
        text.extend(addition.stop_timeout.map(|timeout| format!("stop-timeout = {}\n", quote(timeout))));
        files.push(NewFile { path: path(PROGRAMS_D, name.as_str()), text });
    }
    for spec in addition.apps {
        let position = SourcePosition::flag(format!("--app {}", redact::url(spec)));
        let Some(table) = app::spec_table(&position, spec, &config_errors) else { continue };
        let mut text = String::new();
        write_keys(&mut text, "rule", &table);
        let Some((_, app)) = read_as_written(table, &config_errors) else { continue };
        let needs_program = app.program.is_none() && app.files.is_none() && app.backends.is_empty();
        if let Some(name) = addition.program.filter(|_| needs_program) {
            text.insert_str(0, &format!("program = {}\n", quote(name.as_str())));
        }
        files.push(NewFile { path: path(APPS_D, app.app.name.as_str()), text });
    }
    config_errors.into_result(files)
}

/// Reads the table of a SPEC, and checks that its form in a file is valid too. So no broken file is written.
fn read_as_written(table: Node, config_errors: &ErrorCollector) -> Option<app::Positioned> {
    let mut text = String::new();
    write_keys(&mut text, "rule", &table);
    let given = app::read(Section::new(table, config_errors))?;
    if config_errors.is_empty() {
        let written = tree::parse(&Path::new("the new file").into(), &text, config_errors).whole();
        app::read(Section::new(written, config_errors))?;
    }
    Some(given)
}

/// Appends the keys of a program.
fn write_program(text: &mut String, program: &ProcessConfig, config_errors: &ErrorCollector) {
    let word = |word: &OsStr| {
        if word.to_str().is_none() {
            config_errors.add(SourcePosition::nowhere(), format!("{} is not UTF-8: rename it", word.display()));
        }
        quote(&word.to_string_lossy())
    };
    let command: Vec<String> = program.command.iter().map(|argument| word(argument)).collect();
    let _ = writeln!(text, "command = [{}]", command.join(", "));
    for (key, path) in [("directory", &program.directory), ("environment-file", &program.environment_file)] {
        text.extend(path.as_ref().map(|path| format!("{key} = {}\n", word(path.as_os_str()))));
    }
    text.extend(program.user.as_ref().map(|user| format!("user = {}\n", quote(user))));
}

/// Appends the keys of a table, and then each of its rules under `[[rule_header]]`.
fn write_keys(text: &mut String, rule_header: &str, table: &Node) {
    let Value::Table(entries) = &table.value else { return };
    // A key behind `[[app.rule]]` would belong to that rule.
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
                "health" => format!("{} = {}", entry.key, value(&entry.key, &entry.node)),
                // The user chooses the names in all other tables.
                _ => format!("{} = {}", quote(&entry.key), value("", &entry.node)),
            };
            format!("{{ {} }}", entries.iter().map(pair).collect::<Vec<_>>().join(", "))
        }
        Value::Word(word) if app::BOOLEAN_KEYS.contains(&key) => word.clone(),
        Value::Word(word) if app::INTEGER_KEYS.contains(&key) => {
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
        let (cluster, name) = ("shop".parse().unwrap(), "web-1".parse().unwrap());
        let program = ProcessConfig {
            command: ["sh", "-c", "echo \"$PORT\"\n\\"].map(Into::into).into(),
            directory: Some("/srv/a shop".into()),
            environment_file: Some("/etc/shop.env".into()),
            user: Some("shop".to_owned()),
        };
        let text = compose(&Machine {
            seeds: &seeds,
            name: Some(&name),
            advertise: Some("192.0.2.7"),
            apps: &specs,
            program: Some(&program),
            ..Machine::new(Role::Balancer, &cluster)
        })
        .unwrap();
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("scrimp.toml"), text).unwrap();
        let none = |_: &str| None;
        let flags = args::Common::default();
        let sources = Sources { etc: directory.path(), ..Sources::new(&flags, &none) };
        let written = crate::load(&sources, Purpose::Inspect).unwrap();
        let given = crate::load(&Sources { apps: &specs, ..sources }, Purpose::Inspect).unwrap();
        assert_eq!((written.apps.len(), &written.apps), (4, &given.apps));
        assert!(written.engine.is_some() && written.engine == given.engine);
        assert_eq!((&written.cluster.name, &written.node.name), (&cluster, &name));
        assert_eq!((written.role, &written.programs[0].process), (Some(Role::Balancer), &program));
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
            let (cluster, apps) = ("a".parse().unwrap(), [spec.to_owned()]);
            let error =
                compose(&Machine { apps: &apps, ..Machine::new(Role::Backend, &cluster) }).unwrap_err().to_string();
            assert!(error.contains(config_error), "{spec}: {error}");
        }
    }
}
