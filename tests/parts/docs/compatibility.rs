//! No name of a release is gone, and each format has a fixture that never changes: see `tests/fixtures/formats/README.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

use scrimp_admin::view::{
    AppsView, DoneView, ErrorView, ErrorsView, ExplainView, MembersView, ReleasesView, RevisionView, SettingsView,
    StatusView, UpdateView,
};
use scrimp_config::container_app;
use scrimp_generate::Model;
use scrimp_generate::variables::Environment;
use scrimp_model::app::App;
use scrimp_model::testing::check_json;
use scrimp_model::version::VERSION;
use scrimp_report::InvitationReport;
use scrimp_report::events::EventsView;
use serde_json::{Value, json};
use support::nginx::{draining, member, pools};
use support::repository;

use super::{assert_none, reference};
use crate::invariants::sources;

/// Applications, as values of `--app`, that together fill every list of the template variables. `USERS` stands for a file.
const TEMPLATE_SAMPLE: [&str; 6] = [
    "open:8080,listen=8000,domain=open.example,domain=*.open.example",
    "api:8081,listen=8000,domain=open.example,path=/api",
    "shop:8082,listen=8000,domain=shop.example,path=/a,strip-path=true,client=private,users=USERS,rate=5/m,header=A:b,\
     rule=/a/old,redirect=/new",
    "office:8083/tcp,listen=8001,client=private",
    "mail:8084/tcp,listen=8002,domain=mail.example",
    "dns:8085/udp,listen=8003",
];
/// Applications, as values of `--app`, that have each setting of `/v1/apps` except `files`. `USERS` stands for a file.
const SETTINGS_SAMPLE: [&str; 3] = [
    "shop:8080,domain=example.com,domain=www.example.com,path=/a,policy=hash,compress=true,connections=30,\
     connection-bandwidth=1MB,bandwidth=2MB,buffer-requests=false,drain-grace=1s,canonical=example.com,\
     strip-path=true,rewrite-location=false,dotfiles=deny,cache-ignore=_ga,smoke-test=/a/cart,client=private,rate=5/m,\
     burst=2,users=USERS,challenge=true,max-body=1kB,response-timeout=7s,header=+A:b,request-header=C:d,\
     rule=/a/admin,users=off,auth=auth.example.com,\
     rule=/a/feed,exact=true,method=GET,users=off,\
     rule=/a/gone,extension=php,respond=410,\
     rule=/a/old,redirect=/new,\
     rule=/a/shop,users=off,cache=10s,max-body=off",
    "login:8081,domain=auth.example.com,auth-path=/verify",
    "mail:8083/tcp,listen=25,proxy-protocol=v2",
];
/// The files that write the names of JSON fields as literals.
const WRITERS: [&str; 2] = ["proxy/log/requests/line.rs", "alert/message.rs"];
/// The calls that read a format.
const READS: [&str; 7] = [
    "wire::decode",
    "postcard::from",
    "postcard::take",
    "serde_json::from_",
    "fn decode",
    ".load_lines(",
    "state.file(",
];

fn is_name(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
}

/// Parses values of `--app`, in which `USERS` stands for a file with the user ann.
fn parse_apps(specs: &[&str]) -> Vec<App> {
    let directory = tempfile::tempdir().unwrap();
    let users = directory.path().join("users");
    fs::write(&users, format!("ann:$2b$10${}\n", "x".repeat(53))).unwrap();

    let parse = |spec: &&str| container_app(&spec.replace("USERS", users.to_str().unwrap())).unwrap().app;
    specs.iter().map(parse).collect()
}

/// Returns the path of each variable that a template gets for a cluster that uses every feature, such as
/// `http[].servers[].names`.
fn template_variables() -> Vec<String> {
    let apps = parse_apps(&TEMPLATE_SAMPLE);
    let pools = pools(vec![member(1, "192.0.2.1", apps.clone()), draining(member(2, "192.0.2.2", apps))]);
    let model = Model::new(&pools, &Environment::default()).unwrap();

    let mut paths = Vec::new();
    collect_paths(&json!(model), "", &mut paths);
    paths
}

/// Adds the path of each field below `value`, whose own path is `parent`.
fn collect_paths(value: &Value, parent: &str, paths: &mut Vec<String>) {
    match value {
        Value::Array(items) => {
            for item in items {
                collect_paths(item, &format!("{parent}[]"), paths);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                let path = if parent.is_empty() { name.clone() } else { format!("{parent}.{name}") };
                collect_paths(field, &path, paths);
                paths.push(path);
            }
        }
        _ => {}
    }
}

/// Returns the names that this build offers to users, each as `KIND NAME`.
fn names() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut add = |kind: &str, names: Vec<String>| all.extend(names.iter().map(|name| format!("{kind} {name}")));

    add("setting", Vec::from_iter(reference::parser_keys()));
    add("app-flag", reference::app_flag_keys());
    add("variable", Vec::from_iter(reference::variables()));
    add("command", Vec::from_iter(reference::commands(|name| name == "scrimp man-pages")));
    add("metric", Vec::from_iter(reference::metrics()));
    add("template", template_variables());

    for (file, code) in sources() {
        let literals = || code.split('"').map(|text| text.trim_end_matches('\\'));
        if WRITERS.contains(&&*file) {
            let kind = format!("json {}", file.split('/').next().unwrap());
            add(&kind, literals().filter(|word| is_name(word)).map(str::to_owned).collect());
        } else if file == "admin/routes.rs" {
            add("path", literals().filter(|text| text.starts_with("/v1/")).map(str::to_owned).collect());
        }
    }
    all
}

/// Returns the files below `tests/fixtures` that no commit may change, as paths relative to that directory.
fn frozen_files() -> BTreeSet<String> {
    let root = repository("tests/fixtures");
    let mut files = BTreeSet::new();

    let mut directories = vec![root.clone()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else {
                files.insert(path.strip_prefix(&root).unwrap().display().to_string());
            }
        }
    }

    files.retain(|file| file.starts_with("names") || (file.starts_with("formats/") && !file.ends_with("README.md")));
    files
}

fn read_fixture(name: &str) -> String {
    fs::read_to_string(repository("tests/fixtures").join(name)).unwrap()
}

fn adds_fixtures() -> bool {
    std::env::var_os("SCRIMP_TEST_NEW_FIXTURES").is_some()
}

/// Returns the line that `sha256sum` prints for a fixture.
fn checksum_line(name: &str) -> String {
    let bytes = fs::read(repository("tests/fixtures").join(name)).unwrap();
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &bytes);
    let hex: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{hex}  {name}")
}

#[test]
fn no_fixture_is_changed_or_deleted() {
    let list = read_fixture("SHA256SUMS");
    let listed: BTreeMap<&str, &str> = list.lines().map(|line| (line.split_once("  ").unwrap().1, line)).collect();
    let files = frozen_files();

    let is_intact = |name: &str, line: &str| files.contains(name) && checksum_line(name) == line;
    let broken = listed.iter().filter(|(name, line)| !is_intact(name, line));
    assert_none(broken.map(|(name, _)| format!("{name} is changed or deleted: restore it, and let the code read it")));

    let new = files.iter().filter(|name| !listed.contains_key(name.as_str()));
    if adds_fixtures() {
        let lines: String = new.map(|name| checksum_line(name) + "\n").collect();
        fs::write(repository("tests/fixtures/SHA256SUMS"), list.clone() + &lines).unwrap();
    } else {
        assert_none(new.map(|name| format!("{name} has no checksum: run this test with SCRIMP_TEST_NEW_FIXTURES=1")));
    }
}

/// Whether a section "Upgrading" of `changelog` has `name` in backticks. `name` has the form of [`names`].
fn has_upgrade_step(changelog: &str, name: &str) -> bool {
    let name = match name.split_once(' ').unwrap() {
        ("json", rest) => rest.split_once(' ').unwrap().1,
        (_, rest) => rest,
    };

    let mut steps = changelog.split("\n##").filter(|section| section.starts_with("# Upgrading"));
    steps.any(|section| section.contains(&format!("`{name}`")))
}

#[test]
fn only_a_section_about_upgrading_excuses_a_name() {
    let changelog =
        "# Changelog\n## 2\n### Features\n`lb.bind`\n### Upgrading from 1\n`lb.old`, `scrimp old --flag`, `id`";
    for name in ["setting lb.old", "command scrimp old --flag", "json alert id"] {
        assert!(has_upgrade_step(changelog, name), "{name}");
    }
    for name in ["setting lb.bind", "setting lb", "command scrimp old"] {
        assert!(!has_upgrade_step(changelog, name), "{name}");
    }
}

#[test]
fn no_name_of_a_release_is_gone_without_an_upgrade_step() {
    let lists: String =
        frozen_files().iter().filter(|file| file.starts_with("names")).map(|file| read_fixture(file)).collect();
    let released: BTreeSet<String> = lists.lines().map(str::to_owned).collect();
    let present = names();

    let new: String = present.difference(&released).map(|name| format!("{name}\n")).collect();
    let list_of_this_version = repository(&format!("tests/fixtures/names-{VERSION}.txt"));
    if adds_fixtures() && !new.is_empty() && !list_of_this_version.exists() {
        fs::write(list_of_this_version, new).unwrap();
    }

    let changelog = fs::read_to_string(repository("deploy/changelog.md")).unwrap();
    let gone = released.difference(&present).filter(|name| !has_upgrade_step(&changelog, name));
    assert_none(gone.map(|name| format!("users rely on this name: bring it back, or give it an upgrade step: {name}")));
}

#[test]
fn each_format_has_a_fixture_that_a_test_reads() {
    let list = fs::read_to_string(repository("tests/fixtures/readers.txt")).unwrap();
    let rows = list.lines().filter(|line| !line.starts_with('#')).map(|line| Vec::from_iter(line.split_whitespace()));
    let rows: BTreeMap<&str, Vec<&str>> = rows.map(|words| (words[0], words)).collect();
    let mut findings = Vec::new();
    for (file, code) in sources() {
        let reads: usize = READS.iter().map(|call| code.matches(call).count()).sum();
        if reads != rows.get(&*file).map_or(0, |row| row[1].parse().unwrap()) {
            findings.push(format!(
                "{file} {reads} - write this into tests/fixtures/readers.txt, with a fixture for each new format"
            ));
        }
    }
    let named = rows.values().flat_map(|row| row[2..].iter().take_while(|word| !word.starts_with('(')));
    let named: BTreeSet<String> = named.map(ToString::to_string).collect();
    let files = fs::read_dir(repository("tests/fixtures/formats")).unwrap();
    let files = files.map(|file| file.unwrap().file_name().into_string().unwrap()).filter(|name| name != "README.md");
    findings.extend(
        named.symmetric_difference(&files.collect()).map(|name| format!("{name} needs both a fixture and a reader")),
    );
    let mut search = Command::new("grep");
    search.args(["-rlE", "--include=*.rs", "check_(format|json|text)"]).args(["src", "tests/parts"].map(repository));
    let tests: String = String::from_utf8(search.output().unwrap().stdout)
        .unwrap()
        .lines()
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();
    let unread =
        named.iter().filter(|name| !tests.contains(&format!("\"{name}\"")) && !tests.contains(&format!("\"{name}/")));
    assert_none(findings.into_iter().chain(unread.map(|name| format!("no test reads the fixture {name}"))));
}

#[test]
fn format_of_the_admin_api() {
    check_json::<StatusView>("status-balancer.json");
    check_json::<StatusView>("status-backend.json");
    check_json::<MembersView>("members.json");
    check_json::<AppsView>("apps.json");
    check_json::<EventsView>("events.json");
    check_json::<ErrorsView>("errors.json");
    check_json::<ExplainView>("explain.json");
    check_json::<RevisionView>("revision.json");
    check_json::<DoneView>("done.json");
    check_json::<ErrorView>("error.json");
    check_json::<Vec<InvitationReport>>("invitations.json");
}

/// A healthy node omits many fields, and its lists are empty. These fixtures have them all.
#[test]
fn format_of_the_admin_api_with_optional_fields() {
    check_json::<StatusView>("status-optional.json");
    check_json::<MembersView>("members-optional.json");
    check_json::<AppsView>("apps-optional.json");
    check_json::<ErrorsView>("errors-rejected.json");
    check_json::<StatusView>("status-releases.json");
    check_json::<ReleasesView>("releases.json");
    check_json::<Vec<UpdateView>>("release-updates.json");
}

/// Returns the `settings` that `/v1/apps` has for the applications of [`SETTINGS_SAMPLE`], merged into one object.
fn sample_settings() -> Value {
    // `parse_apps` reads the labels of containers, which cannot have `files`.
    let mut apps = parse_apps(&SETTINGS_SAMPLE);
    apps[0].settings_mut().serves_files = true;

    let mut merged = serde_json::Map::new();
    for app in apps {
        let Value::Object(fields) = json!(SettingsView::new(&app.settings)) else { panic!("settings are no object") };
        merged.extend(fields);
    }
    merged.into()
}

#[test]
fn settings_in_json_have_the_values_of_the_configuration() {
    let fixture = fs::read(repository("tests/fixtures/formats/apps-optional.json")).unwrap();
    let fixture: Value = serde_json::from_slice(&fixture).unwrap();
    assert_eq!(sample_settings(), fixture["apps"][0]["backends"][0]["settings"]);
}

#[test]
fn each_field_of_settings_in_json_is_a_setting() {
    let mut paths = Vec::new();
    collect_paths(&sample_settings(), "app", &mut paths);

    // The fields of `headers` and `request_headers` are the user's own header names.
    paths.retain(|path| !path.contains("headers."));
    assert!(paths.len() > 30, "{paths:?}");

    let keys = reference::parser_keys();
    let is_setting = |path: &str| {
        let without_unit = path.trim_end_matches("_ms").trim_end_matches("_bytes");
        let key = without_unit.replace("[]", "").replace('_', "-");
        !path.contains('-') && keys.contains(&key)
    };
    let unknown = paths.iter().filter(|path| !is_setting(path));
    assert_none(unknown.map(|path| format!("give {path} the name of its setting")));
}
