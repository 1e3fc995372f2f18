//! Tests of the configuration: from files, environment variables and flags to settings or errors.

use std::collections::HashMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use scrimp_admin::AdminAddr;
use scrimp_config::args::Common;
use scrimp_config::{AppConfig, Config, ConfigErrors, Mode, Purpose, Sources, keygen, restart_needed};
use scrimp_generate::{Certificate, TemplateSource};
use scrimp_health::Check;
use scrimp_model::app::{App, AppSettings, AppStatus, PolicyName, Protocol};
use scrimp_model::member::Role;
use scrimp_model::name::{PathPrefix, Port, Weight};
use scrimp_model::pool_settings::{Allow, AllowRule};
use scrimp_proxy::{Limits, OnRemoval, RequestLog, RequestLogFormat, Timeouts};
use scrimp_report::log::LogFormat;
use scrimp_spot::{Cloud, Setting, Source};
use scrimp_sys::address::Advertise;

/// A directory like `/etc/scrimp`, with keys, certificates and a template, but without a configuration.
struct Etc(tempfile::TempDir);

impl Etc {
    fn new() -> Self {
        let etc = Self(tempfile::tempdir().unwrap());
        for (name, text) in [
            ("cluster.key", keygen()),
            ("open.key", keygen()),
            ("short.key", "# mine\nhunter2\n".to_owned()),
            ("admin.token", "secret".to_owned()),
            ("tls/chain.pem", String::new()),
            ("tls/key.pem", String::new()),
            ("own.tera", String::new()),
            ("error.html", "<p>{message}".to_owned()),
        ] {
            etc.write(name, &text);
        }
        let readable_by_all = fs::Permissions::from_mode(0o644);
        fs::set_permissions(etc.path("open.key"), readable_by_all).unwrap();
        etc
    }

    /// Creates a directory without a cluster key in the default place.
    fn keyless() -> Self {
        let etc = Self::new();
        fs::rename(etc.path("cluster.key"), etc.path("other.key")).unwrap();
        etc
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }

    fn load(&self, arguments: &Arguments, purpose: Purpose) -> Result<Config, ConfigErrors> {
        arguments.with(self.0.path(), |sources| scrimp_config::load(sources, purpose))
    }

    fn check(&self, arguments: &Arguments) -> Result<Config, ConfigErrors> {
        self.load(arguments, Purpose::Check(None))
    }

    fn mistakes(&self, arguments: &Arguments) -> String {
        self.check(arguments).unwrap_err().to_string()
    }
}

/// Flags and environment variables.
#[derive(Default)]
struct Arguments {
    flags: Common,
    apps: Vec<String>,
    env: HashMap<&'static str, String>,
}

impl Arguments {
    fn env(pairs: &[(&'static str, &str)]) -> Self {
        Self { env: pairs.iter().map(|(name, text)| (*name, (*text).to_owned())).collect(), ..Self::default() }
    }

    fn apps(specs: &[&str]) -> Self {
        Self { apps: specs.iter().map(|spec| (*spec).to_owned()).collect(), ..Self::local() }
    }

    /// Binds to loopback, so that no key is needed.
    fn local() -> Self {
        Self { flags: Common { bind: Some("127.0.0.1:0".to_owned()), ..Common::default() }, ..Self::default() }
    }

    fn with<T>(&self, etc: &Path, use_them: impl FnOnce(&Sources<'_>) -> T) -> T {
        let env = |name: &str| self.env.get(name).cloned();
        let mut sources = Sources::new(&self.flags, &env);
        sources.apps = &self.apps;
        sources.etc = etc;
        sources.read_seed = |seed| match seed {
            _ if seed.starts_with("s3://") || seed.starts_with("file:///") || !seed.contains("//") => {
                Ok(seed.to_owned())
            }
            _ => Err(format!("{seed:?} is no seed").into()),
        };
        use_them(&sources)
    }
}

fn fixtures(kind: &str) -> Vec<PathBuf> {
    let directory = support::repository("tests/fixtures/config").join(kind);
    let mut files: Vec<PathBuf> = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "toml" || extension == "json"));
    files.sort();
    files
}

/// Loads a fixture as `config.toml` or `config.json` of a directory with or without a default key.
fn load_fixture(file: &Path, etc: &Etc) -> Result<Config, ConfigErrors> {
    let name = format!("config.{}", file.extension().unwrap().to_str().unwrap());
    etc.write(&name, &fs::read_to_string(file).unwrap());
    etc.check(&Arguments::default())
}

#[test]
fn valid_fixtures_are_accepted() {
    let files = fixtures("valid");
    assert!(files.len() >= 5, "{files:?}");
    for file in files {
        if let Err(mistakes) = load_fixture(&file, &Etc::new()) {
            panic!("{}: {mistakes}", file.display());
        }
    }
}

/// The snapshot of each fixture is in the fixture's directory. `cli::commands::check_reports_every_mistake` reads these
/// snapshots too.
#[test]
fn invalid_fixtures_have_the_expected_messages() {
    let files = fixtures("invalid");
    assert!(files.len() >= 15, "{files:?}");
    for file in files {
        let (etc, name) = (Etc::keyless(), file.file_name().unwrap().to_str().unwrap());
        let mistakes = load_fixture(&file, &etc).expect_err(name).to_string();
        let mistakes = mistakes.replace(&format!("{}/", etc.0.path().display()), "");
        assert!(mistakes.ends_with("in the configuration"), "{name}: the number of mistakes is missing:\n{mistakes}");
        insta::with_settings!({ snapshot_path => file.parent().unwrap(), prepend_module_to_snapshot => false }, {
            insta::assert_snapshot!(name, mistakes);
        });
    }
}

/// Returns a directory with token files, and a configuration with these lines in `[lb.dns]`.
fn with_dns(lines: &str) -> Etc {
    let etc = Etc::new();
    etc.write("tsig.token", "hmac-sha256:lb.example.com:aHVudGVyMg==\n");
    etc.write("api.token", "hunter2\n");
    etc.write("config.toml", &format!("[lb.dns]\nnames = []\n{}\n", lines.replace("; ", "\n")));
    etc
}

#[test]
fn dns_providers_are_read_with_their_defaults() {
    let rfc2136 = |endpoint: &str| format!("provider = 'rfc2136'; token = 'tsig.token'; endpoint = '{endpoint}'");
    for (lines, provider, ttl, cache_time) in [
        (rfc2136("NS1.example.com") + "; ttl = '1s'", "rfc2136 at ns1.example.com:53", 1, 1),
        (rfc2136("192.0.2.1:5353"), "rfc2136 at 192.0.2.1:5353", 60, 60),
        (rfc2136("[2001:db8::1]:54"), "rfc2136 at [2001:db8::1]:54", 60, 60),
        (rfc2136("2001:db8::1"), "rfc2136 at [2001:db8::1]:53", 60, 60),
        ("provider = 'digitalocean'; token = 'api.token'; ttl = '30s'".to_owned(), "digitalocean", 30, 30),
        ("provider = 'linode'; token = 'api.token'".to_owned(), "linode", 300, 420),
        ("provider = 'hetzner'; token = 'api.token'".to_owned(), "hetzner", 60, 90),
        ("provider = 'route53'".to_owned(), "route53", 60, 120),
        ("provider = 'exec:/bin/sh'".to_owned(), "exec:/bin/sh", 60, 60),
    ] {
        let config = with_dns(&lines).load(&Arguments::default(), Purpose::Run(Role::Balancer)).unwrap();
        let dns = config.lb.failover.dns.unwrap().provider;
        assert_eq!(
            (dns.describe().as_str(), dns.ttl.as_secs(), dns.cache_time().as_secs()),
            (provider, ttl, cache_time)
        );
    }
}

#[test]
fn dns_mistakes_name_the_fix_and_no_token() {
    for (lines, expected) in [
        ("token = 'hunter2'", "provider is missing: write one of cloudflare, digitalocean, hetzner, ionos"),
        ("provider = 'cloudflar'; token = 'hunter2'", "did you mean cloudflare?"),
        ("provider = 'cloudflare'", "token is missing: write the path"),
        ("provider = 'cloudflare'; token = 'hunter2'", "write the token to a file"),
        ("provider = 'hetzner'; token = 'api.token'; ttl = '59s'", "the shortest TTL for hetzner is 60 s"),
        ("provider = 'hetzner'; token = 'api.token'; endpoint = 'a.test'", "only rfc2136 and route53 have an endpoint"),
        ("provider = 'route53'; token = 'hunter2'", "route53 uses the machine's IAM role"),
        ("provider = 'route53'; ttl = '1500ms'", "a TTL has whole seconds"),
        ("provider = 'exec:api.token'", "is not an executable file"),
        ("provider = 'rfc2136'; token = 'tsig.token'", "endpoint is missing"),
        ("provider = 'rfc2136'; token = 'tsig.token'; endpoint = 'ns:0'", "expected a name server as HOST:PORT"),
        ("provider = 'rfc2136'; token = 'api.token'; endpoint = 'ns'", "api.token is not a TSIG key"),
        ("provider = 'rfc2136'; token = 'hmac-sha256:k.:hunter2'; endpoint = 'ns'", "found a key"),
    ] {
        let mistakes = with_dns(lines).load(&Arguments::default(), Purpose::Run(Role::Balancer)).unwrap_err();
        let text = mistakes.to_string();
        assert!(mistakes.0.len() == 1 && text.contains(expected) && !text.contains("hunter2"), "{lines}: {text}");
    }
}

#[test]
fn floating_ip_errors_name_the_key_and_show_no_token() {
    let etc = Etc::new();
    let load = |settings: &str| {
        etc.write("config.toml", &format!("[lb.floating-ip]\n{}", settings.replace("; ", "\n")));
        etc.check(&Arguments::default())
    };
    let floating =
        load("provider = 'hetzner'; address = '2001:db8::1'; token = 'admin.token'").unwrap().lb.failover.floating;
    assert!(floating.first().is_some_and(|floating| floating.needs_interface() && floating.describe() == "hetzner"));
    for (settings, expected) in [
        ("address = '1.2.3.4'", "provider is missing: write one of hetzner"),
        ("provider = 'hetzer'; address = '1.2.3.4'", "did you mean hetzner?"),
        ("provider = 'aws'", "address is missing"),
        ("provider = 'aws'; address = '2001:db8::1'", "address: scrimp moves only IPv4"),
        ("provider = 'aws'; address = '1.2.3.0/24'", "address: expected one address"),
        ("provider = 'aws'; address = ['1.2.3.4', '1.2.3.5']", "one IPv4 and one IPv6 address"),
        ("provider = 'aws'; address = []", "address: expected one address"),
        ("provider = 'aws'; address = '0.0.0.0'", "address: clients cannot connect"),
        ("provider = 'aws'; address = '1.2.3.4'; token = 's3cr3t'", "token: aws uses the machine's IAM role"),
        ("provider = 'aws'; address = '1.2.3.4'; endpoint = 'https://a:s3cr3t@b'", "endpoint: the URL has a user"),
        ("provider = 'aws'; address = '1.2.3.4'; endpoint = 's3cr3t'", "endpoint: expected a URL"),
        ("provider = 'exec:admin.token'; address = '1.2.3.4'", "chmod +x"),
        ("provider = 'hetzner'; address = '1.2.3.4'", "token is missing"),
        ("provider = 'hetzner'; address = '1.2.3.4'; token = './none'", "none: No such file"),
        ("provider = 'hetzner'; address = '1.2.3.4'; token = 'open.key'", "chmod o="),
        ("provider = 'digitalocean'; address = '1.2.3.4'; token = 'dop_v1_s3cr3t'", "The value is not shown"),
    ] {
        let errors = load(settings).unwrap_err().to_string();
        assert!(errors.contains(expected) && !errors.contains("s3cr3t"), "{settings}: {errors}");
        assert!(errors.contains("config.toml:") && errors.contains("lb.floating-ip"), "{errors}");
    }
}

#[test]
fn balancers_of_the_aws_template_have_valid_settings() {
    let template = fs::read_to_string(support::repository("deploy/cloud/aws.yaml")).unwrap();
    let (_, rest) = template.split_once("cat > /etc/scrimp/config.toml << 'END'").unwrap();
    let text =
        rest.split_once("END").unwrap().0.replace("${Domain}", "example.com").replace("${Address}", "203.0.113.1");
    let etc = Etc::new();
    etc.write("config.toml", &text);
    let floating = etc.check(&Arguments::default()).unwrap().lb.failover.floating;
    assert_eq!(floating[0].describe(), "aws");
}

#[test]
fn defaults_are_the_documented_ones() {
    let config = Etc::new().load(&Arguments::default(), Purpose::Run(Role::Balancer)).unwrap();
    let host: String = rustix::system::uname().nodename().to_string_lossy().into_owned();
    assert_eq!(config.node.name.as_str(), host);
    assert_eq!(config.node.bind, "[::]:7377".parse().unwrap());
    assert_eq!(config.node.advertise, Advertise::Auto);
    assert_eq!(config.cluster.name.as_str(), "default");
    assert!(config.cluster.seeds.is_empty());
    assert_eq!(config.cluster.keys.len(), 1, "the default key file was not read");
    assert_eq!(config.admin.listen, [AdminAddr::Unix("/run/scrimp-lb/scrimp.sock".into())]);
    assert!(config.admin.is_default && config.admin.token.is_none());
    assert_eq!((config.log.format, config.log.filter.as_str()), (LogFormat::Auto, "info"));
    assert!(config.apps.is_empty() && config.files.is_empty());

    let lb = config.lb;
    assert_eq!(lb.mode, Mode::Proxy);
    assert_eq!(lb.proxy.bind, [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)]);
    assert_eq!((lb.proxy.workers, lb.proxy.on_removal), (0, OnRemoval::Drain));
    assert_eq!((lb.pools.policy, lb.pools.allow), (PolicyName::RoundRobin, Allow::default()));
    assert!(lb.generate.is_none() && lb.proxy.trusted_proxies.is_empty() && lb.proxy.certificates.is_empty());
    let seconds = Duration::from_secs;
    let timeouts = Timeouts {
        connect: seconds(2),
        first_byte: seconds(10),
        header: seconds(10),
        body_progress: seconds(30),
        idle: seconds(75),
        response: seconds(60),
        response_pause: seconds(3600),
        tcp_idle: seconds(3600),
        udp_idle: seconds(30),
    };
    assert_eq!(lb.proxy.timeouts, timeouts);
    let limits = Limits {
        connections: None,
        app_connections: None,
        udp_flows: 10_000,
        memory: None,
        cache: 32 << 20,
        header_bytes: 32 * 1024,
        header_fields: 100,
        target_bytes: 8 * 1024,
    };
    assert_eq!(lb.proxy.limits, limits);
}

#[test]
fn all_settings_are_read() {
    let etc = Etc::new();
    let fixture = fixtures("valid").into_iter().find(|file| file.ends_with("everything.toml")).unwrap();
    let config = load_fixture(&fixture, &etc).unwrap();
    assert_eq!(config.role, Some(Role::Balancer));
    assert_eq!(config.files, [etc.path("config.toml")]);
    assert_eq!(config.node.name.as_str(), "web-1");
    assert_eq!(config.node.advertise, Advertise::Addr("192.0.2.7:7377".parse().unwrap()));
    assert_eq!(config.cluster.name.as_str(), "prod");
    let seeds: Vec<&str> = config.cluster.seed_urls().collect();
    assert_eq!(seeds, ["s3://bucket/prefix?region=eu-central-1", "file:///srv/seeds", "192.0.2.1:7377"]);
    assert_eq!(config.cluster.key_path, Some(etc.path("cluster.key")));
    assert_eq!(format!("{:?}", config.cluster.keys), "[ClusterKey(MASKED)]");
    let tcp = AdminAddr::Tcp("127.0.0.1:9377".parse().unwrap());
    assert_eq!(config.admin.listen, [AdminAddr::Unix("/run/scrimp/scrimp.sock".into()), tcp]);
    assert_eq!((config.admin.is_default, config.admin.token), (false, Some(etc.path("admin.token"))));
    assert_eq!((config.log.format, config.log.filter.as_str()), (LogFormat::Json, "warn,scrimp::seed=debug"));

    let lb = config.lb;
    let alerts = "Settings { webhook: Some(Webhook { url: https://chat.example.com/***, format: Slack }), after: 120s, \
                  heartbeat: Some(https://hc-ping.com/***), heartbeat_every: 30s }";
    assert_eq!(format!("{:?}", lb.alerts), alerts);
    assert_eq!((lb.proxy.workers, lb.proxy.on_removal), (2, OnRemoval::Kill));
    assert_eq!(lb.proxy.proxy_protocol, [port(443), port(5432)]);
    let page: std::sync::Arc<str> = "<p>{message}".into();
    assert_eq!(lb.proxy.error_pages, [(None, page.clone()), (Some("shop".parse().unwrap()), page)]);
    let seconds = Duration::from_secs;
    let timeouts = Timeouts {
        connect: seconds(1),
        first_byte: seconds(5),
        header: seconds(6),
        body_progress: seconds(20),
        idle: seconds(90),
        response: seconds(50),
        response_pause: seconds(10_800),
        tcp_idle: seconds(7200),
        udp_idle: seconds(20),
    };
    assert_eq!(lb.proxy.timeouts, timeouts);
    let limits = Limits {
        connections: Some(10000),
        app_connections: Some(5000),
        udp_flows: 20_000,
        memory: Some(256 << 20),
        cache: 32 << 20,
        header_bytes: 64 * 1024,
        header_fields: 50,
        target_bytes: 4096,
    };
    assert_eq!(lb.proxy.limits, limits);
    let (file, format) = (Some(etc.path("requests.log")), RequestLogFormat::Combined);
    let log = RequestLog { file, format, sample: 0.005, query: true, size_max: 10 << 20 };
    assert_eq!(lb.proxy.request_log.as_deref(), Some(&log));
    assert_eq!(lb.pools.policy, PolicyName::LeastConnections);
    let domains = vec!["*.example.com".parse().unwrap()];
    let rules = vec![
        AllowRule { domains, ports: vec![port(80), port(443)], networks: vec!["10.0.0.0/8".parse().unwrap()] },
        AllowRule { ports: vec![port(5432)], ..AllowRule::default() },
    ];
    assert_eq!(lb.pools.allow, Allow { rules });
    let trusts = |ip: &str| lb.proxy.trusted_proxies.iter().any(|net| net.contains(&ip.parse::<IpAddr>().unwrap()));
    for ip in ["10.1.2.3", "fd00::1", "104.16.0.1", "2606:4700::1", "198.51.100.7", "203.0.113.9", "::1"] {
        assert!(trusts(ip), "{ip}");
    }
    assert!(!trusts("203.0.113.8") && !trusts("8.8.8.8") && !trusts("2001:db8::1"));
    let certificate = Certificate { chain: etc.path("tls/chain.pem"), key: etc.path("tls/key.pem") };
    assert_eq!(lb.proxy.certificates, [certificate]);
    assert!(lb.generate.is_none(), "the mode is proxy");

    let web = App {
        name: "web".parse().unwrap(),
        protocol: Protocol::Http,
        port: port(8080),
        listen: port(8000),
        domains: vec!["example.com".parse().unwrap(), "*.example.com".parse().unwrap()],
        paths: vec!["/shop".parse().unwrap()],
        weight: Weight::try_from(50).unwrap(),
        settings: AppSettings { policy: Some(PolicyName::Hash), ..AppSettings::default() }.into(),
        status: AppStatus::default(),
    };
    assert_eq!(config.apps[0].app, web);
    assert_eq!(config.apps[0].address, Some(IpAddr::from([127, 0, 0, 2])));
    let health = (Check::Http { path: "/up?full=1".to_owned() }, Duration::from_millis(500));
    assert_eq!(health_of(&config.apps[0]), health);
    let db = &config.apps[1];
    assert_eq!((db.app.protocol, db.app.listen, health_of(db)), (Protocol::Tcp, port(5432), tcp_health(10)));
    let dns = &config.apps[2];
    assert_eq!((dns.app.protocol, dns.app.listen, health_of(dns)), (Protocol::Udp, port(53), udp_health()));
    assert_eq!(config.apps[3].socket, Some("/run/api.sock".into()));
}

fn port(number: u16) -> Port {
    Port::new(number).unwrap()
}

fn health_of(app: &AppConfig) -> (Check, Duration) {
    (app.health.clone(), app.health_interval)
}

fn udp_health() -> (Check, Duration) {
    (Check::Udp, Duration::from_secs(2))
}

fn tcp_health(seconds: u64) -> (Check, Duration) {
    (Check::Tcp, Duration::from_secs(seconds))
}

#[test]
fn generate_mode_has_certificates_and_default_commands() {
    let etc = Etc::new();
    let fixture = fixtures("valid").into_iter().find(|file| file.ends_with("generate.toml")).unwrap();
    let config = load_fixture(&fixture, &etc).unwrap();
    let generate = config.lb.generate.unwrap();
    assert_eq!((config.lb.mode, generate.template), (Mode::Generate, TemplateSource::Nginx));
    assert_eq!(generate.target, PathBuf::from("/etc/nginx/conf.d/scrimp.conf"));
    assert_eq!((generate.check, generate.reload), (None, None));
    assert_eq!(generate.certificates, config.lb.proxy.certificates);
    assert_eq!(generate.certificates.len(), 1);
}

#[test]
fn flag_beats_environment_beats_file() {
    let etc = Etc::new();
    etc.write(
        "config.toml",
        r#"
        node = { name = "file", bind = "127.0.0.1:1", advertise = "127.0.0.1" }
        cluster = { name = "file", seeds = ["file:1", "file:2"], key = "other.key" }
        admin.listen = "unix:/file"
        log = { level = "warn", format = "text" }
        "#,
    );
    etc.write("other.key", &keygen());
    let seen = |arguments: &Arguments| {
        let config = etc.load(arguments, Purpose::Run(Role::Balancer)).unwrap();
        let key = config.cluster.key_path.as_ref().unwrap().file_name().unwrap().to_str().unwrap().to_owned();
        [
            config.node.name.to_string(),
            config.node.bind.to_string(),
            format!("{:?}", config.node.advertise),
            config.cluster.name.to_string(),
            config.cluster.seed_urls().collect::<Vec<_>>().join(" "),
            key,
            format!("{:?}", config.admin.listen),
            config.log.filter,
            format!("{:?}", config.log.format),
        ]
    };
    let file = ["file", "127.0.0.1:1", "Ip(127.0.0.1)", "file", "file:1 file:2"];
    let rest = ["other.key", "[Unix(\"/file\")]", "warn", "Text"];
    assert_eq!(seen(&Arguments::default()), [&file[..], &rest[..]].concat()[..]);

    let cluster_key = etc.path("cluster.key").display().to_string();
    let mut arguments = Arguments::env(&[
        ("SCRIMP_NAME", "env"),
        ("SCRIMP_BIND", "127.0.0.1:2"),
        ("SCRIMP_ADVERTISE", "ec2"),
        ("SCRIMP_CLUSTER", "env"),
        ("SCRIMP_SEED", "env:1, env:2,"),
        ("SCRIMP_KEY", &cluster_key),
        ("SCRIMP_ADMIN", "127.0.0.1:3,unix:/env"),
        ("SCRIMP_LOG", "debug"),
        ("SCRIMP_LOG_FORMAT", "json"),
    ]);
    let env = ["env", "127.0.0.1:2", "Ec2", "env", "env:1 env:2"];
    let rest = ["cluster.key", "[Tcp(127.0.0.1:3), Unix(\"/env\")]", "debug", "Json"];
    assert_eq!(seen(&arguments), [&env[..], &rest[..]].concat()[..]);

    arguments.flags = Common {
        name: Some("flag".to_owned()),
        bind: Some("127.0.0.1:4".to_owned()),
        advertise: Some("interface:eth0".to_owned()),
        cluster: Some("flag".to_owned()),
        seeds: vec!["flag:1".to_owned()],
        key: Some(etc.path("other.key").display().to_string()),
        admin: vec!["unix:/flag".to_owned()],
        log: Some("error".to_owned()),
        log_format: Some("auto".to_owned()),
        config: None,
    };
    let flag = ["flag", "127.0.0.1:4", "Interface(\"eth0\")", "flag", "flag:1"];
    let rest = ["other.key", "[Unix(\"/flag\")]", "error", "Auto"];
    assert_eq!(seen(&arguments), [&flag[..], &rest[..]].concat()[..]);

    let empty = Arguments::env(&[("SCRIMP_NAME", ""), ("SCRIMP_SEED", " "), ("SCRIMP_CONFIG", "")]);
    assert_eq!(seen(&empty)[0], "file", "an empty variable counts as set");
}

#[test]
fn mistakes_name_their_source() {
    let etc = Etc::keyless();
    let mut arguments = Arguments::env(&[("SCRIMP_NAME", "a b"), ("SCRIMP_SEED", "ftp://x"), ("SCRIMP_APP", "web")]);
    arguments.flags =
        Common { bind: Some("here".to_owned()), log_format: Some("jsno".to_owned()), ..Common::default() };
    etc.write("config.toml", "[node]\nname = 1\nbind = '127.0.0.1'\n");
    let text = etc.mistakes(&arguments);
    let file = etc.path("config.toml");
    for expected in [
        "--bind: expected an IP address",
        "--log-format: \"jsno\" is not known here: did you mean json?",
        "SCRIMP_NAME: node name \"a b\" is not valid",
        "SCRIMP_SEED: \"ftp://x\" is no seed",
        "SCRIMP_APP \"web\": expected NAME:PORT, found \"web\"",
        &format!("{}:2:8: node.name: expected a string", file.display()),
        "6 errors in the configuration",
    ] {
        assert!(text.contains(expected), "{expected:?} is not in:\n{text}");
    }
}

#[test]
fn only_a_named_file_must_exist() {
    let etc = Etc::new();
    assert!(etc.load(&Arguments::default(), Purpose::Run(Role::Balancer)).is_ok());
    let mut arguments = Arguments::local();
    arguments.flags.config = Some(etc.path("none.toml"));
    let text = etc.mistakes(&arguments);
    assert!(text.starts_with("--config: cannot read ") && text.contains("none.toml: No such file"), "{text}");
    assert!(text.ends_with("\n1 error in the configuration"), "{text}");
    let arguments = Arguments::env(&[("SCRIMP_CONFIG", "/none.toml")]);
    assert!(etc.mistakes(&arguments).starts_with("SCRIMP_CONFIG: cannot read /none.toml: No such file"));

    check_refused_file(&etc, "big.toml", &"# \n".repeat(400_000), "more than 1048576 bytes");
    fs::write(etc.path("latin1.toml"), b"# caf\xe9\n").unwrap();
    let mut arguments = Arguments::local();
    arguments.flags.config = Some(etc.path("latin1.toml"));
    assert!(etc.mistakes(&arguments).contains("line 1 is not UTF-8"));
}

fn check_refused_file(etc: &Etc, name: &str, text: &str, expected: &str) {
    etc.write(name, text);
    let mut arguments = Arguments::local();
    arguments.flags.config = Some(etc.path(name));
    let text = etc.mistakes(&arguments);
    assert!(text.contains(expected), "{text}");
}

#[test]
fn large_error_page_is_refused() {
    let etc = Etc::new();
    etc.write("large.html", &"x".repeat(64 * 1024 + 1));
    check_refused_file(&etc, "lb.toml", "[lb]\nerror-page = \"large.html\"", "large.html has more than 64 KiB");
    check_refused_file(&etc, "lb.toml", "[lb]\nerror-page = \"none.html\"", "cannot read");
}

#[test]
fn json_is_recognized_by_an_extension_in_capitals() {
    let etc = Etc::new();
    etc.write("LB.JSON", r#"{"node": {"name": "one"}}"#);
    let flags = Common { config: Some(etc.path("LB.JSON")), ..Common::default() };
    assert!(etc.check(&Arguments { flags, ..Arguments::default() }).is_ok());
}

#[test]
fn main_file_with_its_former_name_is_refused() {
    for (former, name) in [("scrimp.toml", "config.toml"), ("scrimp.json", "config.json")] {
        let etc = Etc::new();
        etc.write(former, "");
        let expected = format!("{former}: the main file has a new name: rename it to {}", etc.path(name).display());
        assert!(etc.mistakes(&Arguments::default()).contains(&expected));
        let of_client = Arguments::default().with(&etc.path(""), scrimp_config::admin).unwrap_err();
        assert!(of_client.to_string().contains(&expected), "a client would not find the node");

        etc.write("config.toml", "[lb]");
        assert!(etc.mistakes(&Arguments::default()).contains(&expected), "a new main file does not hide it");
    }
}

#[test]
fn single_program_table_is_refused_with_the_right_form() {
    let etc = Etc::new();
    etc.write("config.toml", "\n[program]\ncommand = ['true']");
    let mistakes = etc.mistakes(&Arguments::default());
    assert!(mistakes.contains("config.toml:2:2: program: write [[program]] with a name"), "{mistakes}");
}

#[test]
fn json_is_accepted_but_not_two_default_files() {
    let etc = Etc::new();
    etc.write("config.json", r#"{"node": {"name": "j"}, "app": [{"name": "web", "port": "8080"}]}"#);
    let config = etc.check(&Arguments::default()).unwrap();
    assert_eq!((config.node.name.as_str(), config.role), ("j", Some(Role::Backend)));
    assert_eq!(config.apps[0].app.port, port(8080));
    etc.write("config.toml", "[node]\nname = \"t\"");
    assert!(etc.mistakes(&Arguments::default()).contains("config.toml: remove one"));
}

#[test]
fn applications_can_have_their_own_files() {
    let etc = Etc::new();
    etc.write("sites.d/20-api.toml", "[[app]]\nname = 'api'\nport = 2\npath = '/api'");
    etc.write("sites.d/10-web.toml", "[[app]]\nname = 'web'\nport = 1");
    for other in ["README", ".hidden.toml", "old.toml~", "x.yaml"] {
        etc.write(&format!("sites.d/{other}"), "not a configuration");
    }
    let names = |config: &Config| config.apps.iter().map(|app| app.app.name.to_string()).collect::<Vec<_>>();
    let config = etc.check(&Arguments::default()).unwrap();
    assert_eq!((names(&config), config.role), (vec!["web".to_owned(), "api".to_owned()], Some(Role::Backend)));

    etc.write("config.toml", "[[app]]\nname = 'main'\nport = 3\npath = '/main'");
    assert_eq!(names(&etc.check(&Arguments::default()).unwrap()), ["main", "web", "api"]);
    assert_eq!(names(&etc.check(&Arguments::apps(&["flag:9"])).unwrap()), ["flag"], "a flag replaces the files");
    let from_env = Arguments::env(&[("SCRIMP_APP", "one:1,path=/one  two:2,path=/two")]);
    assert_eq!(names(&etc.check(&from_env).unwrap()), ["one", "two"]);

    for (file, text, expected) in [
        ("sites.d/x.toml", "[node]\nname = 'x'", "\"node\" is not known here"),
        ("sites.d/x.toml", "[[app]]\nname = 'y'\nprot = 'tcp'\nport = 7\nlisten = 81", "x.toml:3:1"),
        (
            "sites.d/x.toml",
            "[[app]]\nname = 'web'\nport = 8\nlisten = 82",
            "the name web is taken by another application",
        ),
        ("sites.d/x.toml", "[[app]]\nname = 'y'\nport = 'auto'\nlisten = 82", "needs a program in the same file"),
        ("sites.d/x.toml", "name = ", "x.toml:1:8: this is not TOML"),
        ("sites.d/X_.toml", "", "site name"),
    ] {
        etc.write(file, text);
        let errors = etc.mistakes(&Arguments::default());
        assert!(errors.contains(expected), "{expected:?} is not in:\n{errors}");
    }
}

#[test]
fn paths_of_a_site_begin_at_its_release() {
    let (etc, database) = (Etc::new(), "[[use]]\napp = 'db'\nport = 5432\n");
    let site = "[[program]]\nname = 'shop'\ncommand = ['true']\n\
                [[program]]\nname = 'jobs'\ncommand = ['true']\ndirectory = 'jobs'\n\
                [[app]]\nname = 'shop'\nport = 'auto'\n\
                [[app]]\nname = 'static'\nport = 'auto'\npath = '/static'\nfiles = 'public'\n\
                [release]\ndirectory = '/srv/shop/v2'\n";
    etc.write("sites.d/shop.toml", &format!("{database}{site}"));
    etc.write("sites.d/other.toml", database);
    let Config { programs, apps, uses, .. } = etc.load(&Arguments::default(), Purpose::Inspect).unwrap();
    let directories: Vec<_> = programs.iter().map(|program| program.process.directory.clone().unwrap()).collect();
    assert_eq!(directories, ["/srv/shop/v2", "/srv/shop/v2/jobs"].map(PathBuf::from));
    assert_eq!(programs[1].release, "v2".parse().ok());
    assert_eq!(apps[0].program, "shop".parse().ok());
    assert_eq!(apps[1].files.as_ref().unwrap().directory.to_str(), Some("/srv/shop/v2/public"));
    assert_eq!(uses.len(), 1);
}

#[test]
fn only_a_backend_needs_applications() {
    let etc = Etc::new();
    let text = etc.load(&Arguments::default(), Purpose::Run(Role::Backend)).unwrap_err().to_string();
    assert!(text.contains("a backend without applications") && text.contains("--app NAME:PORT"), "{text}");
    assert!(etc.load(&Arguments::default(), Purpose::Check(Some(Role::Backend))).is_err());
    assert!(etc.load(&Arguments::default(), Purpose::Run(Role::Balancer)).is_ok());
    let wrong = etc.load(&Arguments::apps(&["web"]), Purpose::Run(Role::Backend)).unwrap_err();
    assert_eq!(wrong.0.len(), 1, "{wrong}");
    etc.write("config.toml", "app = []");
    let wrong = etc.load(&Arguments::default(), Purpose::Run(Role::Backend)).unwrap_err();
    assert_eq!(wrong.0.len(), 1, "{wrong}");
}

#[test]
fn node_without_key_must_use_loopback() {
    let etc = Etc::keyless();
    let load = |bind: &str, advertise: &str| {
        let flags = Common { bind: Some(bind.to_owned()), advertise: Some(advertise.to_owned()), ..Common::default() };
        etc.load(&Arguments { flags, ..Arguments::default() }, Purpose::Run(Role::Balancer))
    };
    for (bind, advertise) in
        [("127.0.0.1", "auto"), ("127.9.9.9:0", "127.0.0.1"), ("[::1]:0", "[::1]:5"), ("[::ffff:127.0.0.1]:0", "auto")]
    {
        assert!(load(bind, advertise).unwrap().cluster.keys.is_empty(), "{bind} {advertise}");
    }
    for (bind, advertise) in
        [("0.0.0.0", "auto"), ("192.0.2.1", "auto"), ("::", "auto"), ("127.0.0.1", "192.0.2.1"), ("127.0.0.1", "ec2")]
    {
        let text = load(bind, advertise).unwrap_err().to_string();
        assert!(
            text.contains("`scrimp init` creates /") && text.contains("bind to 127.0.0.1"),
            "{bind} {advertise}: {text}"
        );
    }
    let inspected = etc.load(&Arguments::default(), Purpose::Inspect).unwrap();
    assert!(inspected.cluster.keys.is_empty());
}

#[test]
fn invalid_application_causes_no_conflict() {
    let etc = Etc::new();
    etc.write("config.toml", "[[app]]\nname = 'a'\nport = 1\n[[app]]\nname = 'b'\nport = 2\ndomains = ['b c']");
    let text = etc.mistakes(&Arguments::default());
    assert!(text.contains("domain \"b c\" is not valid") && text.ends_with("\n1 error in the configuration"), "{text}");
}

#[test]
fn keys_are_read_in_order() {
    let etc = Etc::new();
    let [first, second] = [keygen(), keygen()];
    etc.write("cluster.key", &format!("# in use\n{first}\n\n  {second}\n"));
    let keys = etc.check(&Arguments::default()).unwrap().cluster.keys;
    let shown: Vec<String> = keys.iter().map(|key| key.0.iter().map(|byte| format!("{byte:02x}")).collect()).collect();
    assert_eq!(shown, [first, second]);
}

#[test]
fn spec_has_the_defaults_of_a_table() {
    let etc = Etc::new();
    let one = |spec: &str| etc.check(&Arguments::apps(&[spec])).unwrap().apps.remove(0);
    let web = one("web:8080,domain=example.com,domain=www.example.com,health=/up");
    assert_eq!(web.app.domains.len(), 2);
    assert_eq!((web.app.protocol, web.app.port, web.app.listen), (Protocol::Http, port(8080), port(80)));
    assert_eq!((&web.app.paths, web.app.weight), (&vec![PathPrefix::root()], Weight::default()));
    assert_eq!(health_of(&web), (Check::Http { path: "/up".to_owned() }, Duration::from_secs(2)));
    assert_eq!(web.address, None);

    for (spec, protocol, listen, health) in [
        ("a:1", Protocol::Http, 80, tcp_health(2)),
        ("a:1/https", Protocol::Https, 80, tcp_health(2)),
        ("a:1/h2c,listen=8080", Protocol::H2c, 8080, tcp_health(2)),
        ("a:5432/tcp", Protocol::Tcp, 5432, tcp_health(2)),
        ("a:5432/tcp,listen=15432,health=tcp", Protocol::Tcp, 15432, tcp_health(2)),
        ("a:5353/udp,listen=53", Protocol::Udp, 53, udp_health()),
        ("a:53/udp,health=dns", Protocol::Udp, 53, (Check::Dns, Duration::from_secs(2))),
        ("a:53/udp,health=none", Protocol::Udp, 53, (Check::None, Duration::from_secs(2))),
    ] {
        let app = one(spec);
        assert_eq!((app.app.protocol, app.app.listen, health_of(&app)), (protocol, port(listen), health), "{spec}");
    }
    let full = one("a:1/http,listen=81,path=/a,weight=7,address=::1");
    assert_eq!((full.app.listen, full.app.paths_text().as_str(), full.app.weight.get()), (port(81), "/a", 7));
    assert_eq!(full.address, Some(IpAddr::from(Ipv6Addr::LOCALHOST)));
}

#[test]
fn automatic_port_needs_a_program() {
    let etc = Etc::new();
    let auto = etc.check(&Arguments::apps(&["web:auto", "db:auto/tcp,listen=5432"])).unwrap();
    let seen: Vec<_> = auto.apps.iter().map(|app| (app.has_auto_port, app.app.listen)).collect();
    assert_eq!(seen, [(true, port(80)), (true, port(5432))]);
    let text = etc.mistakes(&Arguments::apps(&["db:auto/tcp"]));
    assert!(text.contains("listen is missing: with port auto, specify the port"), "{text}");

    let text = load_backend("", None, &[]).unwrap_err();
    assert!(text.contains("--app \"web:auto\": port: scrimp starts no program here"), "{text}");
}

/// A program for [`load_backend`].
const PROGRAM: &str = "[[program]]\nname = 'shop'\ncommand = ['node', 'a b']\n";

/// Reads the configuration of `scrimp backend --app web:auto`, with `text` as its main file.
fn load_backend(text: &str, restart: Option<&str>, command: &[&str]) -> Result<Config, String> {
    let etc = Etc::new();
    etc.write("config.toml", text);
    let command: Vec<std::ffi::OsString> = command.iter().map(Into::into).collect();

    Arguments::apps(&["web:auto"]).with(etc.0.path(), |sources| {
        let sources = Sources { restart, command: &command, has_program: false, ..*sources };
        scrimp_config::load(&sources, Purpose::Run(Role::Backend)).map_err(|mistakes| mistakes.to_string())
    })
}

#[test]
fn restart_flag_is_only_for_a_command_after_the_dashes() {
    let policy = |word| load_backend("", word, &["./server"]).unwrap().programs[0].restart;
    let policies = [None, Some("on-failure"), Some("always")].map(policy);
    let after_0_and_3 = policies.map(|policy| [0, 3].map(|status| policy.restarts_after(status)));
    assert_eq!(after_0_and_3, [[false, false], [false, true], [true, true]]);

    let text = load_backend("", Some("often"), &["./server"]).unwrap_err();
    assert!(text.contains("--restart: \"often\" is not known here: use never, on-failure or always"), "{text}");

    for (file, word) in [("", "always"), ("", "never"), (PROGRAM, "always"), (PROGRAM, "never")] {
        let text = load_backend(file, Some(word), &[]).unwrap_err();
        assert!(text.contains("--restart: this is only for a command after --"), "{text}");
    }
}

#[test]
fn program_comes_from_the_file_or_from_the_command_line() {
    let config = load_backend(&format!("{PROGRAM}directory = '/srv'\nenvironment-file = 'env'"), None, &[]).unwrap();
    let program = config.programs[0].process.clone();
    let environment_file = config.files[0].with_file_name("env");
    assert_eq!(program.command, ["node", "a b"]);
    assert_eq!((program.directory, program.environment_file), (Some("/srv".into()), Some(environment_file)));
    assert_eq!(config.programs[0].restart, scrimp_config::RestartPolicy::Always);
    assert!(load_backend(&format!("[lb]\n{PROGRAM}user = 'shop'"), None, &[]).is_ok());

    let config = load_backend("", None, &["./server"]).unwrap();
    assert_eq!(config.programs[0].process.command, ["./server"]);
    assert_eq!(config.programs[0].name.as_str(), "web");

    let cases: [(&str, &[&str], &str); 7] = [
        ("[[program]]\nname = 'a'\ncommand = 'node server.js'", &[], "program[1].command: expected a list"),
        ("[[program]]\nname = 'a'\ncommand = []", &[], "program[1].command: expected a list"),
        ("[[program]]\nname = 'a'\nuser = 'shop'", &[], "command is missing"),
        ("[program]\ncommand = ['true']", &[], "write [[program]] with a name"),
        (&format!("[lb]\n{PROGRAM}"), &[], "program[1].user: this machine is a balancer"),
        ("[lb]", &["./server"], "needs a user of its own: replace the command after -- with a [[program]]"),
        (PROGRAM, &["./server"], "[[program]] cannot be combined with a command after --"),
    ];
    for (text, command, expected) in cases {
        let error = load_backend(text, None, command).unwrap_err();
        assert!(error.contains(expected) && error.ends_with("1 error in the configuration"), "{error}");
    }
}

/// The launcher would accept a program without a name under any name.
#[test]
fn launcher_gets_no_table_without_a_name() {
    let etc = Etc::new();
    for (text, is_accepted) in
        [(PROGRAM, true), ("[[program]]\ncommand = ['true']", false), ("[program]\ncommand = ['true']", false)]
    {
        etc.write("config.toml", text);
        let processes = Arguments::default().with(etc.0.path(), scrimp_config::processes);
        assert_eq!(processes.is_ok(), is_accepted, "{text}");
    }
}

#[test]
fn port_of_another_protocol_needs_the_protocol() {
    let etc = Etc::new();
    for (spec, fix) in [("db:5432", "5432/tcp"), ("dns:53,listen=5353", "53/udp"), ("cache:6379", "6379/tcp")] {
        let text = etc.mistakes(&Arguments::apps(&[spec]));
        assert!(text.contains(fix) && text.contains("\"http\" if it does speak HTTP"), "{text}");
    }
    for spec in ["db:5432/tcp", "db:5432/http", "dns:53/udp"] {
        etc.check(&Arguments::apps(&[spec])).unwrap();
    }
}

#[test]
fn invalid_spec_names_the_wrong_part() {
    let etc = Etc::new();
    for (spec, expected) in [
        ("", "expected NAME:PORT, found \"\": write NAME:PORT[/PROTOCOL]"),
        ("web", "expected NAME:PORT, found \"web\""),
        ("8080", "expected NAME:PORT, found \"8080\""),
        ("web:", "port: expected a port from 1 to 65535, found \"\""),
        ("web:http", "port: expected a port from 1 to 65535, found \"http\""),
        ("web:70000", "port: expected a port"),
        (":80", "name: application name \"\" is not valid"),
        ("Web:80", "name: application name \"Web\" is not valid"),
        ("web:80/", "protocol: protocol \"\" is not known: use http, https, h2c, h2, tcp, tls or udp"),
        ("web:80/htpp", "protocol: protocol \"htpp\" is not known"),
        ("web:80,", "expected key=value, found \"\""),
        ("web:80,tcp", "expected key=value, found \"tcp\""),
        ("web:80,domains=a.com", "\"domains\" is not known here: did you mean domain?"),
        ("web:80,lsten=1", "did you mean listen?"),
        (
            "web:80,name=x",
            "proxy-protocol, compress, buffer-requests, connections, connection-bandwidth, bandwidth, client",
        ),
        ("web:80,proxy-protocol=v1", "only tcp applications can have it: remove proxy-protocol"),
        ("db:1/tcp,proxy-protocol=v3", "proxy-protocol: \"v3\" is not known here"),
        ("web:80,listen=1,listen=2", "listen is given twice"),
        ("web:80,listen=0", "listen: expected a port"),
        ("web:80,domain=a b", "domain \"a b\" is not valid"),
        ("web:80,path=x", "path: path \"x\" is not valid"),
        ("web:80,weight=0", "weight: expected a whole number from 1 to 1000, found \"0\""),
        ("web:80,health=up", "health: expected a path like \"/up\", or \"tcp\""),
        ("web:80,socket=/run/web.sock", "an application at a socket has no port: remove port"),
        ("web,socket=/run/web.sock,address=::1", "has no address: remove address"),
        ("db/tcp,socket=/run/db.sock", "listen is missing: with a socket"),
        ("dns/udp,socket=/run/dns.sock,listen=53", "a udp application needs a port: remove socket"),
        ("web:80,address=localhost", "address: expected an IP address"),
        ("db:1/tls,domain=a.com", "clients of a tls application do not use TLS, so they send no host name"),
        ("db:1/tcp,path=/", "a tcp application has no paths: remove path"),
        ("dns:1/udp,health=tcp", "health: a udp application can only have \"dns\" or \"none\": remove health"),
        ("web:80,health=dns", "health: only udp applications can have it: remove health"),
    ] {
        let wrong = etc.load(&Arguments::apps(&[spec]), Purpose::Run(Role::Backend)).unwrap_err();
        let text = wrong.to_string();
        assert!(text.starts_with(&format!("--app {spec:?}: ")) && text.contains(expected), "{spec}: {text}");
        assert_eq!(wrong.0.len(), 1, "{spec}: {text}");
    }
    let both = etc.mistakes(&Arguments::apps(&["web:x,weight=y,colour=red", "b:0"]));
    assert!(both.ends_with("4 errors in the configuration"), "{both}");
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(support::quick_or_usual(25, 256)))]

    #[test]
    fn spec_parser_never_panics(any in "(?s).{0,40}", near in "[a-z]{0,3}:?[0-9]{0,6}(/[a-z]{0,4})?(,[a-z]{0,7}=?[a-z0-9/.:*-]{0,9}){0,4}") {
        let etc = tempfile::tempdir().unwrap();
        for spec in [any, near] {
            let _ = Arguments::apps(&[&spec]).with(etc.path(), |sources| scrimp_config::load(sources, Purpose::Inspect));
        }
    }
}

#[test]
fn limits_of_an_offer_are_checked() {
    let etc = Etc::new();
    let apps = |count: usize, more: &dyn Fn(usize) -> String| {
        (0..count)
            .map(|i| format!("[[app]]\nname = 'a{i}'\nport = 1\npath = '/{i}'\n{}\n", more(i)))
            .collect::<String>()
    };
    let nothing = |_: usize| String::new();
    let domains = |count: usize, length: usize| {
        let names: Vec<String> = (0..count).map(|i| format!("'d{i}.{}.com'", "x".repeat(length))).collect();
        format!("[[app]]\nname = 'wide'\nport = 1\ndomains = [{}]", names.join(","))
    };
    for (text, expected) in [
        (apps(256, &nothing), None),
        (apps(257, &nothing), Some("at most 256 applications, these are 257")),
        (domains(1024, 1), None),
        (domains(1025, 1), Some("at most 1024 domains, these are 1025")),
        (domains(1000, 63), Some("at most 65536 bytes")),
    ] {
        etc.write("config.toml", &text);
        match (etc.check(&Arguments::default()), expected) {
            (Ok(_), None) => {}
            (Err(wrong), Some(limit)) => {
                let text = wrong.to_string();
                assert!(text.contains(limit) && text.contains("config.toml: "), "{text}");
                assert_eq!(wrong.0.len(), 1, "{text}");
            }
            (Ok(_), Some(limit)) => panic!("{limit}: not refused"),
            (Err(wrong), None) => panic!("{wrong}"),
        }
    }
}

#[test]
fn client_ignores_mistakes_outside_of_admin() {
    let etc = Etc::keyless();
    let admin = |arguments: &Arguments| arguments.with(etc.0.path(), scrimp_config::admin);
    let tcp = |text: &str| AdminAddr::Tcp(text.parse::<SocketAddr>().unwrap());
    assert!(admin(&Arguments::default()).unwrap().is_default, "the default applies without any file");
    etc.write("config.toml", "[node]\nname = 'a b'\ncolour = 1\n[lb\n[admin]\nlisten = '127.0.0.1:5'\n");
    assert_eq!(admin(&Arguments::default()).unwrap().listen, [tcp("127.0.0.1:5")]);
    assert_eq!(admin(&Arguments::env(&[("SCRIMP_ADMIN", "127.0.0.1:6")])).unwrap().listen, [tcp("127.0.0.1:6")]);

    etc.write("config.toml", "[admin]\nlisten = 'here'\n");
    let text = admin(&Arguments::default()).unwrap_err().to_string();
    assert!(text.contains("config.toml:2:10: admin.listen: expected unix:/PATH or IP:PORT"), "{text}");
    let named = |name: &str| {
        let flags = Common { config: Some(etc.path(name)), ..Common::default() };
        admin(&Arguments { flags, ..Arguments::default() })
    };
    assert!(named("none.toml").unwrap_err().to_string().contains("--config: cannot read"));
    etc.write("broken.json", "{\"admin\": {\"listen\": \"127.0.0.1:5\"},}");
    assert!(named("broken.json").unwrap_err().to_string().contains("this is not JSON"));
    etc.write("empty.toml", "");
    assert!(named("empty.toml").unwrap().is_default);
}

#[test]
fn settings_that_need_a_restart_are_named() {
    let etc = Etc::new();
    let load = |text: &str| {
        etc.write("config.toml", text);
        etc.load(&Arguments::default(), Purpose::Run(Role::Balancer)).unwrap()
    };
    let old = load("");
    etc.write("token", "secret");
    assert_eq!(restart_needed(&old, &load("# moved\n\n[lb]\npolicy = 'hash'\n[lb.timeouts]\nidle = '1s'")), [""; 0]);
    let seeded = load("[cluster]\nseeds = ['a:1']");
    assert_eq!(
        restart_needed(&seeded, &load("\n\n[cluster]\nseeds = ['a:1']")),
        [""; 0],
        "a moved line counts as a change"
    );
    for (text, name) in [
        ("node.name = 'other'", "node.name"),
        ("node.bind = '127.0.0.1'", "node.bind"),
        ("node.advertise = 'ipv6'", "node.advertise"),
        ("node.notices = 'off'", "node.notices"),
        ("cluster.name = 'other'", "cluster.name"),
        ("cluster.seeds = ['a:1']", "cluster.seeds"),
        ("admin.listen = []", "admin.listen"),
        ("admin.hosts = '*.internal'", "admin.hosts"),
        ("admin.token = 'token'", "admin.token"),
        ("log.level = 'debug'", "log.level"),
        ("log.format = 'json'", "log.format"),
        ("lb = { mode = 'generate', generate.target = '/x' }", "lb.mode"),
        ("lb.bind = '::'", "lb.bind"),
        ("lb.workers = 3", "lb.workers"),
    ] {
        assert_eq!(restart_needed(&old, &load(text)), [name], "{text}");
    }
    assert_eq!(restart_needed(&old, &load("[[app]]\nbackends = 'docker:'")), [""; 0], "only a backend has containers");
    etc.write("other.key", &keygen());
    assert_eq!(restart_needed(&old, &load("cluster.key = 'other.key'")), [""; 0], "keys need no restart");
}

#[test]
fn proxy_protocol_needs_trusted_proxies() {
    let etc = Etc::new();
    etc.write("config.toml", "[lb]\nproxy-protocol = [443]\ntrusted-proxies = [\"private\"]");
    assert_eq!(etc.check(&Arguments::default()).unwrap().lb.proxy.proxy_protocol, [port(443)]);
    etc.write("config.toml", "[lb]\nproxy-protocol = [443]");
    assert!(etc.mistakes(&Arguments::default()).contains(":2:18: lb.proxy-protocol: trusted-proxies is empty"));
}

#[test]
fn https_is_automatic_unless_switched_off() {
    let etc = Etc::new();
    for (text, expected) in [
        ("", Some(scrimp_acme::Mode::Auto)),
        ("[lb.acme]\nauthority = 'letsencrypt-staging'", Some(scrimp_acme::Mode::Auto)),
        ("[lb.acme]\nmode = 'off'", None),
        ("[lb.acme]\nmode = 'on'", Some(scrimp_acme::Mode::On)),
    ] {
        etc.write("config.toml", text);
        assert_eq!(etc.check(&Arguments::default()).unwrap().lb.acme.map(|one| one.mode), expected, "{text}");
    }
}

#[test]
fn authority_for_customers_needs_their_credentials() {
    let etc = Etc::new();
    etc.write("config.toml", "[lb.acme]\nauthority = 'google'");
    assert!(etc.mistakes(&Arguments::default()).contains("Google Trust Services serves only its customers"));
    etc.write("config.toml", "[lb.acme]\nauthority = 'google'\neab = './eab'");
    for (text, is_valid) in [("kid-1\nc2VjcmV0\n", true), ("kid-1\n", false)] {
        etc.write("eab", text);
        let result = etc.check(&Arguments::default()).map(|config| config.lb.acme.unwrap().binding.is_some());
        assert_eq!(result.is_ok_and(|has_binding| has_binding), is_valid, "{text:?}");
    }
}

#[test]
fn small_limits_stay_consistent() {
    let etc = Etc::new();
    etc.write("config.toml", "[lb.limits]\nheader-bytes = '2KiB'");
    assert_eq!(etc.check(&Arguments::default()).unwrap().lb.proxy.limits.target_bytes, 2048);
    etc.write("config.toml", "[lb.limits]\nheader-bytes = '2KiB'\ntarget-bytes = '4KiB'");
    assert!(
        etc.mistakes(&Arguments::default()).contains(":3:16: lb.limits.target-bytes: more than header-bytes (2048)")
    );
    etc.write("config.toml", "[lb]\nallow = []");
    assert_eq!(etc.check(&Arguments::default()).unwrap().lb.pools.allow, Allow { rules: vec![] });
}

/// The example configurations must be valid, except that they refer to files that the administrator creates.
#[test]
fn deployed_examples_are_valid() {
    let directory = support::repository("deploy/examples");
    let files = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
    let files: Vec<_> = files.filter(|file| file.extension().is_some_and(|extension| extension == "toml")).collect();
    assert!(files.len() >= 3, "examples are missing: {files:?}");
    for file in files {
        let etc = Etc::new();
        let flags = Common { config: Some(file.clone()), ..Common::default() };
        if let Err(mistakes) = etc.load(&Arguments { flags, ..Arguments::default() }, Purpose::Inspect) {
            panic!("{}: {mistakes}", file.display());
        }
    }
}

#[test]
fn notices_come_from_the_named_cloud_or_place() {
    let etc = Etc::new();
    let load = |settings: &str, env: &[(&'static str, &str)]| {
        etc.write("config.toml", &format!("[node]\n{settings}"));
        let arguments = Arguments::env(env);
        let config = etc.load(&arguments, Purpose::Run(Role::Balancer));
        config.map(|config| config.node.notices).map_err(|mistakes| mistakes.to_string())
    };
    let cloud = |cloud, endpoint: &str| Ok(Setting::From(Source::Cloud(cloud, endpoint.parse().unwrap())));
    let (usual, aws) = ("http://169.254.169.254", ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:1338/"));
    let (google, disabled) = (("GCE_METADATA_HOST", "127.0.0.1:1339"), ("AWS_EC2_METADATA_DISABLED", "true"));
    assert_eq!(load("", &[]), Ok(Setting::Auto { may_ask_aws: true }));
    assert_eq!(load("", &[disabled, aws]), Ok(Setting::Auto { may_ask_aws: false }));
    assert_eq!(load("notices = 'off'", &[aws]), Ok(Setting::Off));
    assert_eq!(load("", &[("SCRIMP_NOTICES", "off")]), Ok(Setting::Off));
    assert_eq!(load("notices = 'file:/run/stop'", &[]), Ok(Setting::From(Source::File("/run/stop".into()))));
    assert_eq!(load("notices = 'azure'", &[aws, google]), cloud(Cloud::Azure, usual));
    assert_eq!(load("", &[aws]), cloud(Cloud::Aws, "127.0.0.1:1338"));
    assert_eq!(load("", &[google]), cloud(Cloud::Gcp, "127.0.0.1:1339"));
    let unnamed = Setting::From(Source::AnyCloud("10.0.0.1".parse().unwrap()));
    assert_eq!(load("notices-endpoint = 'http://10.0.0.1'", &[disabled, google]), Ok(unnamed));
    let both = "notices = 'gcp'\nnotices-endpoint = 'http://10.0.0.1'";
    assert_eq!(load(both, &[google]), cloud(Cloud::Gcp, "10.0.0.1"));
    for (settings, env, message) in [
        ("notices = 'hetzner'", None, "expected auto, off, aws, gcp, azure or file:/PATH, found \"hetzner\""),
        ("notices = 'file:stop'", None, "file:/PATH"),
        ("notices = 'aws'\nnotices-endpoint = 'https://a'", None, "like http://169.254.169.254"),
        ("notices = 'aws'", Some(disabled), "AWS_EC2_METADATA_DISABLED=true forbids to ask AWS"),
        ("", Some((google.0, "https://a")), "GCE_METADATA_HOST"),
    ] {
        let text = load(settings, env.as_slice()).unwrap_err();
        assert!(text.contains(message), "{settings}: {text}");
    }
}
