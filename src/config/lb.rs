//! Reads `[lb]`: the settings of a balancer.

use std::collections::HashSet;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use scrimp_generate::{Generator, LbSettings, TemplateSource};
use scrimp_model::app::PRIVATE_NETWORKS;
use scrimp_model::certificate::{BackendTls, Certificate};
use scrimp_model::name::{AppName, DomainPattern};
use scrimp_model::pool_settings::{Allow, AllowRule, Direct, PoolSettings};
use scrimp_model::proxy_settings::{
    self, Https, Limits, OnRemoval, RequestLog, RequestLogFormat, TemporaryFiles, Timeouts,
};
use scrimp_sys::paths::{self, Purpose, Resolved};
use scrimp_sys::text;

use super::app::policy;
use super::error::SourcePosition;
use super::key::is_missing;
use super::section::{Section, unknown};
use super::source::unreadable_fix;
use super::tree::{Node, Value, quote};
use super::value;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const TIB: u64 = 1 << 40;

/// The settings of `[lb]`.
#[derive(Debug, Clone, Default)]
pub struct LbConfig {
    /// Which program forwards the requests.
    pub mode: Mode,
    /// The settings of the proxy. Generate mode uses some of them: see [`LbConfig::ignored_keys`].
    pub proxy: proxy_settings::Config,
    /// The rules for offers of backends, and the default policy.
    pub pools: PoolSettings,
    /// The settings of generate mode, `None` in proxy mode.
    pub generate: Option<scrimp_generate::Config>,
    /// The ACME settings. `None` if automatic HTTPS is off.
    pub acme: Option<scrimp_acme::Settings>,
    /// The webhook for alerts, and the heartbeat URL that a ready balancer requests regularly.
    pub alerts: scrimp_alert::Settings,
    /// The public addresses, the floating IP address and the DNS records.
    pub failover: scrimp_failover::Settings,
    /// The source position of each key that is set in the file, for [`LbConfig::ignored_keys`].
    pub(crate) given: Vec<SourcePosition>,
}

/// Which program forwards the requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// scrimp's own reverse proxy.
    #[default]
    Proxy,
    /// nginx or another program, whose configuration scrimp writes.
    Generate,
}

impl LbConfig {
    /// Reads `[lb]`. If `needs_files`, the files that it refers to must exist.
    pub(super) fn read(mut section: Section<'_>, needs_files: bool) -> Self {
        let given = section.given_keys();
        let modes = [("proxy", Mode::Proxy), ("generate", Mode::Generate)];
        let mode = section.take("mode", |node| value::choice(node, &modes)).unwrap_or_default();

        let rules = allow(&mut section);
        // An empty `lb.allow` allows nothing, whereas a missing one selects the default rules.
        let allow = if section.was_given("allow") { Allow { rules } } else { Allow::default() };
        let direct = section.take_list("direct", networks).map_or_default(|given| Direct::Networks(given.concat()));
        let policy = section.take("policy", policy).unwrap_or_default();

        let proxy = read_proxy(&mut section, needs_files);
        let generate = section.section("generate");
        let mut generate = read_generate(generate, mode, needs_files, &proxy);
        let acme = super::acme::read(section.section("acme"), needs_files);
        let alerts = super::alerts::read(super::alerts::section(&mut section), needs_files);
        let failover = super::failover::read(&mut section, needs_files);
        section.finish();

        let is_proxy = mode == Mode::Proxy;
        let trusts_any_proxy = proxy.trusted_proxies.iter().any(|network| network.prefix_len() == 0);
        let is_nginx = generate.as_ref().is_some_and(|generate| generate.template != TemplateSource::Haproxy);
        let copies_ca_bundle = is_nginx && proxy.backend_tls.verify && proxy.backend_tls.ca.is_none();
        let pools = PoolSettings {
            allow,
            direct,
            tunnel_obstacle: None,
            policy,
            https_redirect: proxy.https.redirect,
            can_hold: is_proxy,
            lacks_queue: is_proxy && proxy.hold.is_zero(),
            copies_ca_bundle,
            keeps_port_80: failover.is_on(),
            trusts_any_proxy,
            has_trusted_proxies: !proxy.trusted_proxies.is_empty(),
            has_acme: acme.is_some(),
            buffered_bytes_max: is_proxy.then_some(proxy.temporary_files.size_max),
        };

        if let Some(generate) = &mut generate {
            generate.lb.needs_ready_path = failover.is_on();
            generate.lb.pass_challenges = acme.iter().flat_map(|acme| &acme.pass_challenges).cloned().collect();
        }

        let generate = if is_proxy { None } else { generate };
        Self { mode, proxy, pools, generate, acme, alerts, failover, given }
    }

    /// Returns a warning for each setting in `[lb]` that is given but has no effect in the current mode (proxy or
    /// generate). `generator` is `None` in proxy mode.
    #[must_use]
    pub fn ignored_keys(&self, generator: Option<&Generator>) -> Vec<String> {
        let sentence = |position: &SourcePosition| {
            let key = position.key_path().strip_prefix("lb.")?;
            let why = match generator {
                None if key.starts_with("generate.") => "in proxy mode: set lb.mode = \"generate\"",
                Some(generator) if generator.uses(key) => return None,
                Some(_) if key.starts_with("timeouts.response") => {
                    "with this template: nginx and HAProxy use the longer of response and response-pause for both. Set \
                     both"
                }
                Some(generator) if key == "acme.pass-challenges" && generator.uses("acme.authority") => {
                    "for a domain that no certificate in a file covers: use lb.mode = \"proxy\""
                }
                Some(_) => "with this template: use lb.mode = \"proxy\"",
                None => return None,
            };
            Some(format!("{position}: this setting has no effect {why}, or remove it"))
        };

        self.given.iter().filter_map(sentence).collect()
    }

    /// Returns the settings of generate mode. In proxy mode, these are the defaults for nginx.
    #[must_use]
    pub fn generate_or_default(&self) -> scrimp_generate::Config {
        let default = || generate_config(TemplateSource::Nginx, "/etc/nginx/conf.d/scrimp.conf".into(), &self.proxy);

        self.generate.clone().unwrap_or_else(default)
    }
}

fn read_proxy(section: &mut Section<'_>, needs_files: bool) -> proxy_settings::Config {
    let default = proxy_settings::Config::default();
    let removals = [("drain", OnRemoval::Drain), ("kill", OnRemoval::Kill)];
    let bind = read_bind(section);

    let trusted = section.take_list("trusted-proxies", networks).unwrap_or_default();
    let proxy_protocol = section.take_list("proxy-protocol", value::port).unwrap_or_default();
    if trusted.is_empty() && !proxy_protocol.is_empty() && !section.is_invalid("trusted-proxies") {
        let message =
            "trusted-proxies is empty, so no such header would be accepted: add the addresses of your proxies";
        section.add_error(section.position("proxy-protocol"), message);
    }

    proxy_settings::Config {
        trusted_proxies: trusted.concat(),
        proxy_protocol,
        bind: bind.unwrap_or(default.bind),
        workers: section.take("workers", |node| count(node, 0..=256)).unwrap_or(default.workers),
        on_removal: section.take("on-removal", |node| value::choice(node, &removals)).unwrap_or_default(),
        hold: section
            .take("hold", |node| value::duration(node, Duration::ZERO..=Duration::from_secs(60)))
            .unwrap_or(default.hold),
        certificates: certificates(section, needs_files),
        https: Https {
            redirect: section.take("https-redirect", value::boolean).unwrap_or(default.https.redirect),
            hsts: section.take("hsts", hsts),
            ..default.https
        },
        backend_tls: read_backend_tls(section.section("backend-tls"), needs_files),
        error_pages: read_error_pages(section, needs_files),
        request_log: read_request_log(section),
        temporary_files: read_temporary_files(section.section("temporary-files"), needs_files),
        timeouts: read_timeouts(section.section("timeouts")),
        limits: read_limits(section.section("limits")),
    }
}

/// Reads `lb.bind`, and removes duplicates. Returns `None` if the key is missing.
fn read_bind(section: &mut Section<'_>) -> Option<Vec<IpAddr>> {
    let is_empty = section.has_empty_list("bind");
    let mut addresses = section.take_list("bind", value::ip)?;
    if is_empty {
        section
            .add_error(section.position("bind"), "the list is empty, so no port would open: use [\"0.0.0.0\", \"::\"]");
    }

    let mut seen = HashSet::new();
    addresses.retain(|address| seen.insert(*address));
    Some(addresses)
}

/// Reads the files in `lb.error-page`. Without `needs_files`, accepts any value and returns no pages.
fn read_error_pages(section: &mut Section<'_>, needs_files: bool) -> Vec<(Option<AppName>, Arc<str>)> {
    let pages = section.take_list("error-page", |node| if needs_files { error_page(node).map(Some) } else { Ok(None) });
    pages.unwrap_or_default().into_iter().flatten().collect()
}

/// Reads the error page of one application (`APP=FILE`), or the default page for all other applications (`FILE`).
fn error_page(node: &Node) -> Result<(Option<AppName>, Arc<str>), String> {
    let given = value::text(node, "a path in quotes")?;
    let app = given.split_once('=').and_then(|(app, file)| Some((app.parse().ok()?, file)));

    let Some((app, file)) = app else { return Ok((None, html_file(node)?)) };
    let file = Node { position: node.position.clone(), value: Value::Text(file.to_owned()) };
    Ok((Some(app), html_file(&file)?))
}

fn html_file(node: &Node) -> Result<Arc<str>, String> {
    const BYTES_MAX: u64 = 64 * KIB;
    let path = value::path(node)?;

    let file = Resolved::new(&path, Purpose::Publish).and_then(|found| found.open_regular());
    let page = file.and_then(|file| text::read(file, BYTES_MAX));
    page.map(Arc::from).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => {
            format!("{} has more than 64 KiB: put images and styles in other files", path.display())
        }
        _ => format!("cannot read {}: {error}{}", path.display(), unreadable_fix(&path)),
    })
}

/// Reads the value of the HSTS header `Strict-Transport-Security`: a duration, or the complete value.
fn hsts(node: &Node) -> Result<String, String> {
    const EXPECTED: &str = "a duration like \"2y\", or a complete value like \"max-age=63072000; includeSubDomains\"";
    const BYTES_MAX: usize = 256;
    let given = value::text(node, EXPECTED)?;

    let is_header_value = given.len() <= BYTES_MAX && given.bytes().all(|b| b == b' ' || b.is_ascii_graphic());
    if given.starts_with("max-age=") && is_header_value {
        return Ok(given.to_owned());
    }

    match humantime::parse_duration(given) {
        Ok(duration) => Ok(format!("max-age={}", duration.as_secs())),
        Err(_) => Err(format!("expected {EXPECTED}, found {}", quote(given))),
    }
}

fn read_backend_tls(mut section: Section<'_>, needs_files: bool) -> BackendTls {
    let file = |node: &Node| existing_path(node, needs_files);
    let verify = [("on", true), ("off", false)];
    let tls = BackendTls {
        verify: section.take("verify", |node| value::choice(node, &verify)).unwrap_or(true),
        ca: section.take("ca", file),
        server_name: section.take("server-name", value::parse),
    };

    if !tls.verify {
        for key in ["ca", "server-name"] {
            if section.was_given(key) {
                let message = format!("{key} has no effect while verify is \"off\": remove one of them");
                section.add_error(section.position(key), message);
            }
        }
    }

    section.finish();
    tls
}

/// Reads `[lb.request-log]`. Returns `None` if the table is missing.
fn read_request_log(lb: &mut Section<'_>) -> Option<Arc<RequestLog>> {
    const SIZE: RangeInclusive<u64> = MIB..=TIB;
    let mut section = lb.section("request-log");
    if !lb.was_given("request-log") {
        return None;
    }

    let formats = [("json", RequestLogFormat::Json), ("combined", RequestLogFormat::Combined)];
    let file = |node: &Node| match value::text(node, "a path in quotes, or \"journal\"")? {
        "journal" => Ok(None),
        _ => value::path(node).map(Some),
    };
    let log = RequestLog {
        file: section.require("file", "write file = \"journal\", or the path of a file", file).flatten(),
        format: section.take("format", |node| value::choice(node, &formats)).unwrap_or_default(),
        sample: section.take("sample", percentage).unwrap_or(1.0),
        query: section.take("query", value::boolean).unwrap_or(false),
        size_max: section.take("max-size", |node| value::size(node, SIZE)).unwrap_or(50 * MIB),
    };

    if log.file.is_none() && section.was_given("max-size") && !section.is_invalid("file") {
        section
            .add_error(section.position("max-size"), "this has no effect on the journal: limit that in journald.conf");
    }
    section.finish();
    Some(Arc::new(log))
}

fn read_temporary_files(mut section: Section<'_>, needs_files: bool) -> Arc<TemporaryFiles> {
    let default = TemporaryFiles::default();
    let directory = |node: &Node| existing_path(node, needs_files);
    let files = TemporaryFiles {
        directory: section.take("directory", directory).unwrap_or(default.directory),
        size_max: section.take("max-size", |node| value::size(node, 0..=TIB)).unwrap_or(default.size_max),
    };
    section.finish();
    Arc::new(files)
}

/// Reads a percentage such as `"10%"`, and returns it as a fraction from 0 to 1.
fn percentage(node: &Node) -> Result<f64, String> {
    const EXPECTED: &str = "a share from \"0%\" to \"100%\"";
    let given = value::text(node, EXPECTED)?;

    let percent = given.strip_suffix('%').and_then(|number| number.trim_end().parse::<f64>().ok());
    let percent = percent.filter(|percent| (0.0..=100.0).contains(percent));
    percent.map(|percent| percent / 100.0).ok_or_else(|| format!("expected {EXPECTED}, found {}", quote(given)))
}

fn read_timeouts(mut section: Section<'_>) -> Timeouts {
    let default = Timeouts::default();
    let range = Duration::from_millis(1)..=Duration::from_hours(24);
    let mut take = |key, default| section.take(key, |node| value::duration(node, range.clone())).unwrap_or(default);

    let timeouts = Timeouts {
        connect: take("connect", default.connect),
        first_byte: take("first-byte", default.first_byte),
        header: take("header", default.header),
        body_progress: take("body-progress", default.body_progress),
        idle: take("idle", default.idle),
        response: take("response", default.response),
        response_pause: take("response-pause", default.response_pause),
        tcp_idle: take("tcp-idle", default.tcp_idle),
        udp_idle: take("udp-idle", default.udp_idle),
    };
    section.finish();
    timeouts
}

fn read_limits(mut section: Section<'_>) -> Limits {
    const CONNECTIONS_MAX: i64 = 1_000_000;
    let default = Limits::default();
    let connections = |node: &Node| value::integer(node, 1..=CONNECTIONS_MAX).map(|n| u32::try_from(n).ok());
    let bytes = |node: &Node, range| value::size(node, range).map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));

    let mut limits = Limits {
        connections: section.take("connections", connections).unwrap_or(default.connections),
        app_connections: section.take("app-connections", connections).unwrap_or(default.app_connections),
        udp_flows: section.take("udp-flows", connections).flatten().unwrap_or(default.udp_flows),
        memory: section.take("memory", |node| bytes(node, Limits::MEMORY_MIN as u64..=TIB)),
        cache: section.take("cache", |node| bytes(node, 4 * MIB..=TIB)).unwrap_or(default.cache),
        header_bytes: section.take("header-bytes", |node| bytes(node, KIB..=MIB)).unwrap_or(default.header_bytes),
        header_fields: section.take("header-fields", |node| count(node, 1..=1000)).unwrap_or(default.header_fields),
        target_bytes: section.take("target-bytes", |node| bytes(node, 256..=MIB)).unwrap_or(default.target_bytes),
    };

    // The request target is part of the request head, so its limit cannot be larger. A default that is too large is
    // lowered silently.
    if limits.target_bytes > limits.header_bytes {
        if section.was_given("target-bytes") {
            let message = format!("more than header-bytes ({}), which include the target", limits.header_bytes);
            section.add_error(section.position("target-bytes"), message);
        }
        limits.target_bytes = limits.header_bytes;
    }

    section.finish();
    limits
}

fn count(node: &Node, range: RangeInclusive<i64>) -> Result<usize, String> {
    value::integer(node, range).map(|number| usize::try_from(number).unwrap_or(0))
}

/// Reads the tables `[[lb.allow]]`.
fn allow(section: &mut Section<'_>) -> Vec<AllowRule> {
    let rule = |mut table: Section<'_>| {
        let domains = table.take_list("domains", value::parse::<DomainPattern>).unwrap_or_default();
        let ports = table.take_list("ports", value::port).unwrap_or_default();

        let has_no_network = table.has_empty_list("networks");
        let networks = table.take_list("networks", |node| value::text(node, NETWORK).and_then(network));

        if has_no_network {
            let message = "the list is empty, so no backend could offer anything: add a network, or remove networks";
            table.add_error(table.position("networks"), message);
        }

        table.finish();
        AllowRule { networks: networks.unwrap_or_default(), domains, ports }
    };

    section.sections("allow").into_iter().map(rule).collect()
}

const NETWORK: &str = "a network like \"10.0.0.0/8\"";

/// Parses a network in CIDR notation. A single address counts as a network with one address.
fn network(given: &str) -> Result<IpNet, String> {
    let address = || given.parse::<IpAddr>().ok().map(IpNet::from);
    let network = given.parse::<IpNet>().ok().or_else(address);
    network
        .map(|network| network.trunc())
        .ok_or_else(|| format!("expected a network like \"10.0.0.0/8\", found {}", quote(given)))
}

/// Cloudflare's networks, from <https://www.cloudflare.com/ips/>. They have not changed since 2021.
pub(super) const CLOUDFLARE: [&str; 22] = [
    "173.245.48.0/20",
    "103.21.244.0/22",
    "103.22.200.0/22",
    "103.31.4.0/22",
    "141.101.64.0/18",
    "108.162.192.0/18",
    "190.93.240.0/20",
    "188.114.96.0/20",
    "197.234.240.0/22",
    "198.41.128.0/17",
    "162.158.0.0/15",
    "104.16.0.0/13",
    "104.24.0.0/14",
    "172.64.0.0/13",
    "131.0.72.0/22",
    "2400:cb00::/32",
    "2606:4700::/32",
    "2803:f800::/32",
    "2405:b500::/32",
    "2405:8100::/32",
    "2a06:98c0::/29",
    "2c0f:f248::/32",
];

/// Reads a network, or the name of a built-in list of networks: `private` or `cloudflare`.
fn networks(node: &Node) -> Result<Vec<IpNet>, String> {
    const EXPECTED: &str = "a network like \"10.0.0.0/8\", \"private\" or \"cloudflare\"";
    let given = value::text(node, EXPECTED)?;

    match given {
        "private" => Ok(PRIVATE_NETWORKS.to_vec()),
        "cloudflare" => Ok(CLOUDFLARE.iter().filter_map(|network| network.parse().ok()).collect()),
        _ => network(given)
            .map(|network| vec![network])
            .map_err(|_| format!("expected {EXPECTED}, found {}", quote(given))),
    }
}

fn certificates(section: &mut Section<'_>, needs_files: bool) -> Vec<Certificate> {
    let file = |node: &Node| existing_path(node, needs_files);
    let mut certificates = Vec::new();

    for mut table in section.sections("certificate") {
        let chain = table.require("chain", "the PEM file of the certificate and those above it", file);
        let key = table.require("key", "the PEM file of the certificate's private key", file);
        table.finish();

        if let Some(chain) = chain
            && let Some(key) = key
        {
            certificates.push(Certificate { chain, key });
        }
    }
    certificates
}

/// Reads a path. If `needs_files`, it is an error that the file does not exist. A file that this user cannot access is
/// not an error, because nginx may be the program that reads it.
fn existing_path(node: &Node, needs_files: bool) -> Result<PathBuf, String> {
    let path = value::path(node)?;
    if needs_files && is_missing(&path) { Err(format!("{} does not exist", path.display())) } else { Ok(path) }
}

/// Reads `[lb.generate]`, which is checked in proxy mode too. Returns `None` if `target` is missing, or if `target` or
/// `template` is invalid.
fn read_generate(
    mut section: Section<'_>,
    mode: Mode,
    needs_files: bool,
    proxy: &proxy_settings::Config,
) -> Option<scrimp_generate::Config> {
    let is_used = mode == Mode::Generate && needs_files;
    let template = section.take_or("template", TemplateSource::Nginx, |node| template(node, is_used));
    let target = if mode == Mode::Generate {
        let fix = "the file to write, for example target = \"/etc/nginx/conf.d/scrimp.conf\"";
        section.require("target", fix, value::path)
    } else {
        section.take("target", value::path)
    };

    let check = section.take("check", command);
    let reload = section.take("reload", command);
    let user = section.take("user", |node| user(node, is_used)).flatten();
    section.finish();

    let config = generate_config(template?, target?, proxy);
    Some(scrimp_generate::Config { check, reload, lb: LbSettings { user, ..config.lb }, ..config })
}

/// Reads the name or the number of a user, and returns the user id. An unknown name is an error if `is_used`, and gives
/// `None` otherwise.
fn user(node: &Node, is_used: bool) -> Result<Option<u32>, String> {
    let given = value::text(node, "the name or the number of a user in quotes, like \"www-data\"")?;
    match given.parse().ok().or_else(|| scrimp_sys::users::user(given).map(|user| user.id)) {
        None if is_used => {
            Err(format!("there is no user {}: for a user in a container, write its number", quote(given)))
        }
        id => Ok(id),
    }
}

/// Returns settings of generate mode with the template's default commands.
fn generate_config(
    template: TemplateSource,
    target: PathBuf,
    proxy: &proxy_settings::Config,
) -> scrimp_generate::Config {
    scrimp_generate::Config {
        template,
        target,
        check: None,
        reload: None,
        certificates: proxy.certificates.clone(),
        backend_tls: proxy.backend_tls.clone(),
        lb: LbSettings {
            trusted_proxies: proxy.trusted_proxies.clone(),
            proxy_protocol: proxy.proxy_protocol.clone(),
            https_redirect: proxy.https.redirect,
            pass_challenges: Vec::new(),
            timeouts: proxy.timeouts.clone(),
            needs_ready_path: false,
            user: None,
        },
    }
}

/// Reads the name of a built-in template, or the path of a file. If `is_used`, that file must be readable.
fn template(node: &Node, is_used: bool) -> Result<TemplateSource, String> {
    match value::text(node, "the name or the path of a template")? {
        "nginx" => Ok(TemplateSource::Nginx),
        "nginx-stream" => Ok(TemplateSource::NginxStream),
        "haproxy" => Ok(TemplateSource::Haproxy),
        given if given.contains('/') || Path::new(given).extension().is_some() => {
            let path = value::path(node)?;
            if is_used {
                paths::open(&path)
                    .map_err(|error| format!("cannot read {}: {error}{}", path.display(), unreadable_fix(&path)))?;
            }
            Ok(TemplateSource::File(path))
        }
        given => Err(unknown(given, &["nginx", "nginx-stream", "haproxy", "the path of a template"])),
    }
}

/// Reads a program and its arguments. They are never passed to a shell.
fn command(node: &Node) -> Result<Vec<String>, String> {
    const EXPECTED: &str = "expected a list of words like [\"nginx\", \"-t\"]";
    let Value::List(list) = &node.value else {
        return Err(format!("{EXPECTED}, found {}", node.value.describe()));
    };

    let words: Vec<String> =
        list.iter().map(|word| value::text(word, "a list of words").map(str::to_owned)).collect::<Result<_, _>>()?;
    match words.first() {
        Some(program) if !program.is_empty() => Ok(words),
        _ => Err(format!("{EXPECTED}, found no program in it")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_networks_are_valid() {
        for net in CLOUDFLARE {
            let parsed: IpNet = net.parse().unwrap();
            assert_eq!(parsed, parsed.trunc(), "{net}");
        }
    }
}
