//! The templates get no new features, so they do not support every key. Each key of an application must be either
//! applied or reported as ignored.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use scrimp_config::container_app;
use scrimp_generate::{BackendTls, Config, Generator, LbSettings, Template, TemplateSource};
use scrimp_model::app::{App, AppKey, AppState, Offer};
use scrimp_model::member::Member;
use support::nginx::{member, pools};

/// Each key, with an application and the words of `--app` that add the key to it. `USERS` stands for a file.
const SAMPLES: &[(&str, &str, &str)] = &[
    ("policy", WEB, "policy=hash"),
    ("proxy-protocol", "a:8080/tcp,listen=8000,client=any", "proxy-protocol=v1"),
    ("compress", WEB, "compress=true"),
    ("challenge", WEB, "connections=2,challenge=true"),
    ("connections", WEB, "connections=7"),
    ("connections", DB, "connections=7"),
    ("connection-bandwidth", WEB, "connection-bandwidth=1MB"),
    ("connection-bandwidth", DB, "connection-bandwidth=1MB"),
    ("bandwidth", WEB, "bandwidth=1MB"),
    ("buffer-requests", WEB, "buffer-requests=false"),
    ("drain-grace", WEB, "drain-grace=1s"),
    ("clients", WEB, "client=private"),
    ("clients", WEB, "rule=/a/in,client=private"),
    ("clients", DB, "client=private"),
    ("users", WEB, "users=USERS"),
    ("users", WEB, "rule=/a/in,users=USERS"),
    ("cache", WEB, "cache=10s"),
    ("max-body", WEB, "max-body=1MB"),
    ("response-timeout", WEB, "response-timeout=7s"),
    ("headers", WEB, "header=A:b"),
    ("rate", WEB, "rate=5/m"),
    ("burst", "a:8080,listen=8000,rate=5/m", "burst=2"),
    ("redirect", WEB, "rule=/a/old,redirect=/new"),
    ("canonical", WEB, "canonical=a.example"),
    ("strip-path", WEB, "strip-path=true"),
    ("rewrite-location", "a:8080,listen=8000,path=/a,strip-path=true", "rewrite-location=false"),
    ("+headers", WEB, "header=+A:b"),
    ("request-headers", WEB, "request-header=A:b"),
    ("dotfiles", WEB, "dotfiles=deny"),
    ("auth", WEB, "auth=auth.example"),
    ("auth", WEB, "rule=/a/in,auth=auth.example"),
    ("respond", WEB, "rule=/a/in,respond=404"),
    ("exact", WEB, "rule=/a/in,exact=true,client=none"),
    ("exact", WEB, "rule=/a/old,exact=true,redirect=/new"),
    ("extensions", WEB, "rule=/a,extension=sql,client=none"),
    ("extensions", WEB, "rule=/a,extension=css,header=A:b"),
    ("methods", WEB, "rule=/a,method=GET,client=any"),
];
const WEB: &str = "a:8080,listen=8000,domain=a.example,path=/a";
const DB: &str = "a:8080/tcp,listen=8000,domain=a.example";

/// The address of the backend in a generated file.
const BACKEND: &str = "192.0.2.1:8080";

fn generator(template: TemplateSource, directory: &Path) -> Generator {
    let config = Config {
        template,
        target: directory.join("out.conf"),
        check: Some(Vec::new()),
        reload: Some(Vec::new()),
        certificates: Vec::new(),
        backend_tls: BackendTls::default(),
        lb: LbSettings::default(),
    };
    Generator::new(config, Arc::default()).unwrap()
}

/// Writes a template that lists the backends of all pools, also of the protected ones.
fn careless(declaration: &str, directory: &Path) -> TemplateSource {
    let text = "{% for pool in [...pools, ...restricted_pools, ...guarded_pools] %}\
                {% for backend in pool.backends %}{{ backend.address }} {% endfor %}{% endfor %}";
    let path = directory.join("mine.tera");
    fs::write(&path, [declaration, text].concat()).unwrap();
    TemplateSource::File(path)
}

fn app(spec: &str, directory: &Path) -> App {
    let users = directory.join("users");
    fs::write(&users, format!("ann:$2b$10${}\n", "x".repeat(53))).unwrap();
    container_app(&spec.replace("USERS", users.to_str().unwrap())).unwrap().app
}

fn render(generator: &Generator, app: &App) -> String {
    generator.render(&pools(vec![member(1, "192.0.2.1", vec![app.clone()])])).unwrap()
}

#[test]
fn each_key_is_applied_or_reported() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let names: BTreeSet<&str> = AppKey::all().iter().map(|key| key.name).collect();
    assert_eq!(names, SAMPLES.iter().map(|(name, ..)| *name).collect(), "give each key a sample");
    for source in [TemplateSource::Nginx, TemplateSource::NginxStream, TemplateSource::Haproxy, careless("", directory)]
    {
        let generator = generator(source.clone(), directory);
        for (name, plain, words) in SAMPLES {
            let (plain, app) = (app(plain, directory), app(&format!("{plain},{words}"), directory));
            let key = app.settings.keys().into_iter().find(|key| key.name == *name).expect(words);
            let (before, after) = (render(&generator, &plain), render(&generator, &app));
            if words.contains("rewrite-location") && !before.contains(BACKEND) {
                continue;
            }
            let warnings = generator.warnings(&app).concat();
            let case = format!("{source:?} with {words}: {warnings}");
            if !before.contains(BACKEND) {
                assert!(warnings.contains("does not serve"), "{case}");
            } else if warnings.contains(&format!("`{name}`")) {
                assert_eq!(after.contains(BACKEND), !key.is_required, "{case}");
            } else {
                assert!(after != before && after.contains(BACKEND), "{case}");
            }
        }
    }
}

#[test]
fn protection_of_a_starting_backend_closes_the_application() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let offer = Offer::new(vec![(app(&format!("{WEB},rule=/a/in,users=USERS"), directory), AppState::Starting)]);
    let starting = Member { offer: Some(Arc::new(offer)), ..member(2, "192.0.2.2", Vec::new()) };
    let both = pools(vec![member(1, "192.0.2.1", vec![app(WEB, directory)]), starting]);
    for (declaration, is_served) in [("{# applies: rule clients #}", false), ("{# applies: rule users #}", true)] {
        let text = generator(careless(declaration, directory), directory).render(&both).unwrap();
        assert_eq!(text.contains(BACKEND), is_served, "{declaration}");
    }
}

#[test]
fn rule_that_is_left_out_changes_no_other() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let plain = format!("{WEB},rule=/a/in,client=private");
    for source in [TemplateSource::Nginx, TemplateSource::Haproxy] {
        let generator = generator(source, directory);
        for words in ["method=GET,client=any", "exact=true,client=any", "extension=css,header=A:b", "header=+A:b"] {
            let app = app(&format!("{plain},rule=/a/in,{words}"), directory);
            assert_eq!(render(&generator, &app), render(&generator, &self::app(&plain, directory)), "{words}");
            assert!(generator.warnings(&app).concat().contains("lb.mode = \"proxy\""), "{words}");
        }
    }
}

#[test]
fn keys_that_are_off_need_no_declaration() {
    let directory = tempfile::tempdir().unwrap();
    let app = app(&format!("{WEB},client=any,rate=off,rule=/a/in,users=off,max-body=off"), directory.path());
    let generator = generator(careless("", directory.path()), directory.path());
    assert_eq!(generator.warnings(&app), [""; 0]);
    assert!(render(&generator, &app).contains(BACKEND));
}

#[test]
fn unknown_name_in_a_declaration_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let error = Template::load(&careless("{# applies: http user #}", directory.path())).unwrap_err().to_string();
    assert!(error.contains("unknown name \"user\"") && error.contains("lists the names"), "{error}");

    let error = Template::load(&careless("{# applies: http\n lb.https #}", directory.path())).unwrap_err().to_string();
    assert!(error.contains("line 2") && error.contains("unknown name \"lb.https\""), "{error}");
}
