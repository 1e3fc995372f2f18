//! Compiles Tera templates, and renders a [`Model`] with them.
//!
//! The built-in templates have neither `proxy_next_upstream http_500` nor `observe layer7`. With these, any client
//! could take all backends out of rotation with one broken page.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write;
use std::num::NonZeroU64;

use scrimp_model::Failure;
use scrimp_model::app::Transport;
use scrimp_model::app::{AppLimits, AppSettings};
use scrimp_model::certificate::BackendTls;
use scrimp_model::ready_path;
use tera::{Context, ErrorKind, Tera};

use super::TemplateSource;
use super::declaration::{BACKEND_TLS, Declaration, READY_PATH, UnknownName};
use super::paths::{PathMap, PathRule};
use super::pools::{Access, BackendModel, PoolModel, SettingsModel};
use super::ready_path::{Address, ReadyModel};
use super::settings::{LbModel, LbSettings};
use crate::variables::{BackendTlsModel, HostRule, HttpPort, HttpServer, Location, Model, StreamName, StreamPort};

/// Maximum size of a rendered configuration.
pub const RENDERED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum size of a template file.
const SOURCE_BYTES_MAX: u64 = 1024 * 1024;

const NGINX: &str = include_str!("../../templates/nginx.conf.tera");
const NGINX_STREAM: &str = include_str!("../../templates/nginx-stream.conf.tera");
const HAPROXY: &str = include_str!("../../templates/haproxy.cfg.tera");

/// A compiled template for the configuration of nginx or HAProxy.
///
/// Rendering does not escape values. In a [`Model`], only the values of an application's rules, such as header values,
/// can contain characters that need escaping.
#[derive(Debug, Clone)]
pub struct Template {
    tera: Tera,
    file: String,
    pub(crate) declaration: Declaration,
}

/// An error in a template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct TemplateError {
    /// The template's path, or the name of a built-in one.
    pub file: String,
    /// The line, if it is known.
    pub line: Option<usize>,
    /// The description of the error.
    pub what: String,
    /// The suggested fix.
    pub fix: &'static str,
}

impl TemplateError {
    pub(crate) fn failure(&self) -> Failure {
        let Self { file, line, what, fix } = self;
        let line = line.map_or_default(|line| format!(", line {line}"));
        Failure::new(format!("template {file}{line}: {what}"), *fix)
    }
}

impl fmt::Display for TemplateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.failure().fmt(f)
    }
}

impl Template {
    /// Reads and compiles a template. Also renders two sample models, an empty one and one with all kinds of entries,
    /// so that errors appear at startup and not when the first backend joins.
    ///
    /// # Errors
    /// The template cannot be read, does not parse, or uses an unknown name.
    pub fn load(source: &TemplateSource) -> Result<Self, TemplateError> {
        let (file, text) = match source {
            TemplateSource::Nginx => ("nginx".to_owned(), NGINX.to_owned()),
            TemplateSource::NginxStream => ("nginx-stream".to_owned(), NGINX_STREAM.to_owned()),
            TemplateSource::Haproxy => ("haproxy".to_owned(), HAPROXY.to_owned()),
            TemplateSource::File(path) => (path.display().to_string(), read_source(path)?),
        };

        let template = Self::compile(file, &text)?;
        for sample in [Model::empty_sample(), Model::full_sample()] {
            template.render(&sample)?;
        }
        Ok(template)
    }

    fn compile(file: String, text: &str) -> Result<Self, TemplateError> {
        let mut tera = Tera::new();
        tera.autoescape_on(Vec::<&str>::new());
        tera.add_raw_template(&file, text).map_err(|error| explain(&file, &error))?;

        match Declaration::parse(text) {
            Ok(declaration) => Ok(Self { tera, file, declaration }),
            Err(UnknownName { name, line }) => {
                let fix = "correct or remove it: the comment at the top of templates/nginx.conf.tera lists the names";
                let what = format!("`applies:` has the unknown name {name:?}");
                Err(TemplateError { file, line: Some(line), what, fix })
            }
        }
    }

    /// Renders a model.
    ///
    /// # Errors
    /// The template uses an unknown name or an invalid operation, or the result exceeds [`RENDERED_BYTES_MAX`].
    pub fn render(&self, model: &Model) -> Result<String, TemplateError> {
        self.render_within_limit(model)?.ok_or_else(|| self.too_large())
    }

    /// Like [`Template::render`], but returns `None` if the result exceeds [`RENDERED_BYTES_MAX`].
    pub(crate) fn render_within_limit(&self, model: &Model) -> Result<Option<String>, TemplateError> {
        let mut out = Bounded::default();
        let result =
            Context::from_serialize(model).and_then(|context| self.tera.render_to(&self.file, &context, &mut out));
        if out.has_overflowed {
            return Ok(None);
        }
        result.map_err(|error| explain(&self.file, &error))?;

        String::from_utf8(out.bytes).map(Some).map_err(|_| self.error("it does not render to text", "use UTF-8 only"))
    }

    pub(crate) fn too_large(&self) -> TemplateError {
        self.error("it renders to more than 16 MiB", "look for a loop that repeats too much")
    }

    /// Checks that the template uses all configured settings for backends' certificates.
    ///
    /// # Errors
    /// The template ignores one of them.
    pub fn check_backend_tls(&self, tls: &BackendTls) -> Result<(), TemplateError> {
        if self.declaration.has(BACKEND_TLS) {
            return Ok(());
        }

        let unused = if !tls.verify {
            "verify"
        } else if tls.ca.is_some() {
            "ca"
        } else if tls.server_name.is_some() {
            "server-name"
        } else {
            return Ok(());
        };

        Err(self.error(
            &format!("it ignores lb.backend-tls.{unused}"),
            "use backend_tls and certificate_name in it as templates/nginx.conf.tera does, and add lb.backend-tls to its `applies:`, or \
             remove the setting",
        ))
    }

    /// Whether the template declares that it forwards requests for the balancer's readiness check URL to scrimp.
    pub(crate) fn has_ready_path(&self) -> bool {
        self.declaration.has(READY_PATH)
    }

    /// Fails if `is_needed` is set and the template does not serve the balancer's readiness check URL.
    pub(crate) fn check_ready_path(&self, is_needed: bool) -> Result<(), TemplateError> {
        if !is_needed || self.has_ready_path() {
            return Ok(());
        }

        Err(self.error(
            &format!("it does not serve {} on port 80, which [lb.dns] and [lb.floating-ip] need", ready_path::PATH),
            "use the template nginx or haproxy, or use the variable ready in your own as they do, and add ready-path to \
             its `applies:`",
        ))
    }

    fn error(&self, what: &str, fix: &'static str) -> TemplateError {
        TemplateError { file: self.file.clone(), line: None, what: what.to_owned(), fix }
    }
}

fn read_source(path: &std::path::Path) -> Result<String, TemplateError> {
    let error = |what: String, fix| TemplateError { file: path.display().to_string(), line: None, what, fix };
    let unreadable = |cause: std::io::Error| {
        error(
            format!("it cannot be read: {cause}"),
            "lb.generate.template is nginx, nginx-stream, haproxy or the path of a readable file",
        )
    };

    let length = std::fs::metadata(path).map_err(unreadable)?.len();
    if length > SOURCE_BYTES_MAX {
        return Err(error(format!("it has {length} bytes"), "a template may have 1 MiB at most"));
    }
    scrimp_sys::text::read_file(path, SOURCE_BYTES_MAX).map_err(unreadable)
}

fn explain(file: &str, error: &tera::Error) -> TemplateError {
    let (line, what) = match error.kind() {
        ErrorKind::SyntaxError(report) | ErrorKind::RenderingError(report) => {
            (Some(report.span().start_line), report.message().to_owned())
        }
        other => place_in(file, &other.to_string()),
    };

    TemplateError {
        file: file.to_owned(),
        line,
        what: what.replace(char::is_control, " "),
        fix: "the comment at the top of templates/nginx.conf.tera lists what a template can use",
    }
}

/// Splits an error report of Tera into line number and message. Some reports, such as those for unknown filters, are a
/// single string: the message, then `--> FILE:LINE:COLUMN`, then the source line.
fn place_in(file: &str, report: &str) -> (Option<usize>, String) {
    let Some((what, place)) = report.split_once("-->") else {
        return (None, report.to_owned());
    };
    let line = place.trim_start().strip_prefix(file).and_then(|rest| rest.split(':').nth(1)?.parse().ok());
    (line, what.trim().trim_start_matches("error: ").to_owned())
}

/// Collects rendered text up to [`RENDERED_BYTES_MAX`].
#[derive(Default)]
struct Bounded {
    bytes: Vec<u8>,
    has_overflowed: bool,
}

impl Write for Bounded {
    fn write(&mut self, more: &[u8]) -> std::io::Result<usize> {
        if self.bytes.len() + more.len() > RENDERED_BYTES_MAX {
            self.has_overflowed = true;
            return Err(std::io::ErrorKind::FileTooLarge.into());
        }

        self.bytes.extend_from_slice(more);
        Ok(more.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Model {
    fn empty_sample() -> Self {
        Self {
            lb: LbModel::new(&LbSettings::default()),
            backend_tls: BackendTlsModel { verify: true, ca: String::new() },
            ready: ReadyModel::new(Address::default(), None),
            ..Self::default()
        }
    }

    /// Returns sample template variables with every kind of port, route and pool, both with and without backends.
    fn full_sample() -> Self {
        let stream = |listen, pool: &str| StreamPort {
            listen,
            app: "db".to_owned(),
            pool: pool.to_owned(),
            protocol: "tls",
            proxy_protocol: "",
            settings: sample_settings(pool),
            names: vec![],
        };
        let name = |name: &str, pool: &str| StreamName {
            name: name.to_owned(),
            pattern: format!("str {name}"),
            app: "db".to_owned(),
            pool: pool.to_owned(),
            settings: sample_settings(pool),
        };

        let names = vec![name("*.example.com", "scrimp-5432-db-0"), name("example.com", "")];
        let mut restricted = sample_pool("scrimp-6379-cache-0", Transport::Tcp, "tcp");
        restricted.settings.access.list = 1;
        restricted.clients = vec!["10.0.0.0/8".to_owned()];
        let internal = StreamPort { settings: restricted.settings.clone(), ..stream(6379, "") };

        Self {
            ipv6: true,
            has_keepalive_min_timeout: true,
            reload_marker: "/.scrimp.conf.reloading".to_owned(),
            guards_reloads: true,
            lb: LbModel {
                trusted_proxies: vec!["10.0.0.0/8".to_owned()],
                proxy_protocol_ports: vec![80, 5432],
                ..LbModel::new(&LbSettings::default())
            },
            restricted_pools: vec![restricted],
            pools: vec![
                sample_pool("scrimp-443-web-0", Transport::Http, "http"),
                sample_pool("scrimp-443-shop-0", Transport::Http, "https"),
                sample_pool("scrimp-5432-db-0", Transport::Tcp, "tls"),
                sample_pool("scrimp-53-dns-0", Transport::Udp, "udp"),
            ],
            protocols: BTreeSet::from(["http", "https", "tls", "udp"]),
            backend_tls: BackendTlsModel { verify: true, ca: "/authorities.pem".to_owned() },
            thumbprint: "thumb".to_owned(),
            path_maps: vec![PathMap {
                number: 1,
                rules: vec![PathRule { pattern: "^/rpc/".to_owned(), path: "/rpc".to_owned() }],
            }],
            http: vec![sample_port(80, false), sample_port(443, true)],
            tcp: vec![
                stream(5432, "scrimp-5432-db-0"),
                stream(5433, ""),
                StreamPort { names, ..stream(5434, "") },
                internal,
            ],
            udp: vec![stream(53, "scrimp-53-dns-0"), stream(54, "")],
            names_bucket_bytes: 128,
            stream_names_bucket_bytes: 128,
            ..Self::empty_sample()
        }
    }
}

fn sample_settings(pool: &str) -> SettingsModel {
    let limits = AppLimits { connection_bandwidth: NonZeroU64::new(1_000_000), ..AppLimits::default() };
    let settings = AppSettings { compress: true, limits, ..AppSettings::default() };
    SettingsModel { access: Access { pool: pool.to_owned(), ..Access::default() }, ..SettingsModel::new(&settings) }
}

fn sample_pool(name: &str, transport: Transport, protocol: &'static str) -> PoolModel {
    let backend = |protocol| BackendModel {
        address: "[2001:db8::1]:8080".to_owned(),
        weight: 1,
        backup: false,
        cookie: "0123456789abcdef".to_owned(),
        is_usable: true,
        node: "web-1".to_owned(),
        protocol,
        certificate_name: "web-1".to_owned(),
        proxy_protocol: "v1",
        connections: 100,
        id: 1,
    };
    PoolModel {
        name: name.to_owned(),
        app: "web".to_owned(),
        scope: "web/example.com".to_owned(),
        transport,
        policy: "round-robin",
        cookie: "scrimp-web".to_owned(),
        protocol,
        backends: vec![backend(protocol)],
        left_out: vec![backend("https")],
        settings: sample_settings(name),
        clients: Vec::new(),
        bandwidth: 0,
        zone_kib: 64,
    }
}

fn sample_port(listen: u16, tls: bool) -> HttpPort {
    let location = |path: &str, pool: &str, protocol| Location {
        path: path.to_owned(),
        matches: vec![path.to_owned()],
        app: "web".to_owned(),
        pool: pool.to_owned(),
        protocol,
        settings: sample_settings(pool),
    };
    let server = |default, otherwise, locations| HttpServer {
        default,
        proxies: true,
        https: true,
        grpc: true,
        has_rules: false,
        path_map: 1,
        challenges: true,
        redirects: true,
        names: if default { vec![] } else { vec!["www.example.com".to_owned()] },
        chain: "/chain.pem".to_owned(),
        key: "/key.pem".to_owned(),
        locations,
        otherwise,
    };

    let pool = "scrimp-443-web-0";
    let locations = vec![
        location("/", pool, "http"),
        location("/empty", "", ""),
        location("/rpc", pool, "h2c"),
        location("/shop", "scrimp-443-shop-0", "https"),
    ];

    HttpPort {
        listen,
        tls,
        certificates: vec!["/chain.pem".to_owned()],
        hosts: vec![HostRule { pattern: "str www.example.com".to_owned(), server: 1 }],
        servers: vec![
            server(false, "pool", locations),
            server(false, "not-found", vec![]),
            server(true, "redirect", vec![]),
            server(true, "unavailable", vec![]),
            server(true, "no-certificate", vec![]),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compile(text: &str) -> Template {
        Template::compile("mine.tera".to_owned(), text).unwrap()
    }

    #[test]
    fn built_in_templates_load() {
        for source in [TemplateSource::Nginx, TemplateSource::NginxStream, TemplateSource::Haproxy] {
            Template::load(&source).unwrap();
        }
    }

    #[test]
    fn failover_needs_a_template_with_the_ready_path() {
        for source in [TemplateSource::Nginx, TemplateSource::Haproxy] {
            assert_eq!(Template::load(&source).unwrap().check_ready_path(true), Ok(()));
        }
        for template in [Template::load(&TemplateSource::NginxStream).unwrap(), compile("{{ ready.path }}")] {
            assert_eq!(template.check_ready_path(false), Ok(()));
            let error = template.check_ready_path(true).unwrap_err();
            assert!(error.what.contains("/.well-known/scrimp-ready on port 80"), "{error}");
        }
    }

    #[test]
    fn syntax_error_names_file_and_line() {
        let error = Template::compile("mine.tera".to_owned(), "a\nb {% for x in pools %}\nc").unwrap_err();
        assert!(error.line.is_some(), "{error}");

        let error = Template::compile("mine.tera".to_owned(), "a\n{{ }}\n").unwrap_err();
        assert_eq!((error.file.as_str(), error.line), ("mine.tera", Some(2)), "{error}");

        let error = Template::compile("mine.tera".to_owned(), "a\n\n{{ pools | nonsense }}").unwrap_err();
        assert_eq!((error.line, error.what.as_str()), (Some(3), "Unknown filter `nonsense`"), "{error}");
    }

    #[test]
    fn unknown_name_is_an_error_with_its_line() {
        let error = compile("a\n{{ nonsense }}").render(&Model::full_sample()).unwrap_err();
        assert_eq!(error.line, Some(2), "{error}");
        let error = compile("{% for p in pools %}\n\n{{ p.adress }}{% endfor %}").render(&Model::full_sample());
        assert_eq!(error.unwrap_err().line, Some(3));
    }

    #[test]
    fn size_of_rendered_text_is_limited() {
        let text = format!("{{% for i in range(end=20000) %}}{}{{% endfor %}}", "x".repeat(1000));
        let error = compile(&text).render(&Model::empty_sample()).unwrap_err();
        assert!(error.what.contains("16 MiB"), "{error}");
    }

    #[test]
    fn values_are_not_escaped() {
        let text = compile("{{ pools[0].backends[0].address }} {{ http[0].servers[0].locations[0].path }}");
        assert_eq!(text.render(&Model::full_sample()).unwrap(), "[2001:db8::1]:8080 /");
    }
}
