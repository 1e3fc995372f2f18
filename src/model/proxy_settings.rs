//! The settings of the proxy: `[lb]`, `[lb.timeouts]`, `[lb.limits]` and `[lb.backend-tls]`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use crate::certificate::{BackendTls, Certificate};
use crate::name::{AppName, HTTP_PORT, HTTPS_PORT, Port};
pub use crate::timeouts::Timeouts;

/// Settings of the proxy.
#[derive(Debug, Clone)]
pub struct Config {
    /// Addresses on which listen ports open.
    pub bind: Vec<IpAddr>,
    /// Number of worker threads. With 0, there is one for each core.
    pub workers: usize,
    /// Whether open connections of a removed backend may finish.
    pub on_removal: OnRemoval,
    /// How long a request is queued while no backend can take it. With 0, the client gets an error at once.
    pub hold: Duration,
    /// Proxies in front of this one. Their `X-Forwarded-…` headers are kept and extended; those of other clients are
    /// replaced.
    pub trusted_proxies: Vec<IpNet>,
    /// Certificates for clients, in order of preference. If there are any, all HTTP ports except [`Https::clear_port`]
    /// use TLS. Without a certificate, only [`Https::tls_port`] uses TLS, and it rejects all clients.
    pub certificates: Vec<Certificate>,
    /// HTTPS redirects and HSTS.
    pub https: Https,
    /// How certificates of backends are verified.
    pub backend_tls: BackendTls,
    /// Listen ports where trusted proxies must send the client's address in a PROXY protocol header. Other clients of
    /// these ports send none.
    pub proxy_protocol: Vec<Port>,
    /// HTML pages that browsers get if an application cannot respond. Each is for one application or, without a name,
    /// for all others. The placeholders `{status}`, `{message}` and `{request-id}` in them are replaced.
    pub error_pages: Vec<(Option<AppName>, Arc<str>)>,
    /// Where to log each request. `None`: nowhere.
    pub request_log: Option<Arc<RequestLog>>,
    /// Where the bodies of slow clients are buffered on disk.
    pub temporary_files: Arc<TemporaryFiles>,
    /// Timeouts for clients and backends.
    pub timeouts: Timeouts,
    /// Limits on connections and on the size of requests.
    pub limits: Limits,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            bind: vec![IpAddr::from([0, 0, 0, 0]), IpAddr::from([0_u16; 8])],
            workers: 0,
            on_removal: OnRemoval::default(),
            hold: Duration::from_secs(5),
            trusted_proxies: Vec::new(),
            certificates: Vec::new(),
            https: Https::default(),
            backend_tls: BackendTls::default(),
            proxy_protocol: Vec::new(),
            error_pages: Vec::new(),
            request_log: None,
            temporary_files: Arc::default(),
            timeouts: Timeouts::default(),
            limits: Limits::default(),
        }
    }
}

/// HTTPS redirects and HSTS. They apply if there are certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Https {
    /// Whether requests at `clear_port` without a route there are redirected to `tls_port`.
    pub redirect: bool,
    /// Value of the HSTS header `Strict-Transport-Security` (RFC 6797) in responses over TLS. `None`: the header is not
    /// sent.
    pub hsts: Option<String>,
    /// The HTTP port that never uses TLS. Always 80, except in tests.
    pub clear_port: Port,
    /// The HTTP port that always uses TLS, and the target of redirects. Always 443, except in tests.
    pub tls_port: Port,
}

impl Default for Https {
    fn default() -> Self {
        Self { redirect: true, hsts: None, clear_port: HTTP_PORT, tls_port: HTTPS_PORT }
    }
}

impl Config {
    /// Returns the custom error page for an application that cannot respond, or `None` if none is configured.
    #[must_use]
    pub fn error_page(&self, app: Option<&AppName>) -> Option<&str> {
        let page_of = |wanted: Option<&AppName>| self.error_pages.iter().find(|(app, _)| app.as_ref() == wanted);
        page_of(app).or_else(|| page_of(None)).map(|(_, page)| &**page)
    }

    /// Whether `peer` is a trusted proxy.
    #[inline]
    #[must_use]
    pub fn trusts(&self, peer: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|net| net.contains(&peer.to_canonical()))
    }
}

/// The request log, or access log (`[lb.request-log]`).
#[derive(Debug, Clone, PartialEq)]
pub struct RequestLog {
    /// The log file. `None` stands for standard output, which goes to the journal under systemd.
    pub file: Option<PathBuf>,
    /// The format of its lines.
    pub format: RequestLogFormat,
    /// The share of successful requests that are logged, from 0 to 1. Failed ones always are.
    pub sample: f64,
    /// Whether paths are logged with their query string, which may contain secrets.
    pub query: bool,
    /// Size in bytes at which the file is rotated. One older file is kept.
    pub size_max: u64,
}

/// The format of the request log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RequestLogFormat {
    /// One JSON object per line.
    #[default]
    Json,
    /// The combined log format of Apache and nginx.
    Combined,
}

/// Temporary files for request bodies, and for responses to slow clients (`[lb.temporary-files]`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemporaryFiles {
    /// The directory for the files.
    pub directory: PathBuf,
    /// Maximum total size of all temporary files, in bytes. 0 disables them. Default: 1 GiB.
    pub size_max: u64,
}

impl Default for TemporaryFiles {
    fn default() -> Self {
        // Avoid /tmp: on many machines it is a tmpfs, so its files would use memory.
        Self { directory: PathBuf::from("/var/tmp"), size_max: 1 << 30 }
    }
}

/// Treatment of open connections whose backend is removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnRemoval {
    /// Open connections to the removed backend may finish.
    #[default]
    Drain,
    /// Open connections to the removed backend are closed at once.
    Kill,
}

/// Limits (`[lb.limits]`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of client connections. With `None`, it is derived from the limit on file descriptors, which is
    /// the upper bound in any case.
    pub connections: Option<u32>,
    /// Maximum number of client connections and UDP flows for each application. `None`: no limit.
    pub app_connections: Option<u32>,
    /// Maximum number of UDP flows. There may be fewer if file descriptors or memory are short. Default: 10,000.
    pub udp_flows: u32,
    /// The memory budget: how many bytes all clients together can make the proxy hold. With `None`, it is a quarter of
    /// the memory of the machine or of the cgroup.
    pub memory: Option<usize>,
    /// The size of the response cache in bytes. It is capped at half of the memory budget. Default: 32 MiB.
    pub cache: usize,
    /// Maximum length of a request's head in bytes. Default: 32 KiB.
    pub header_bytes: usize,
    /// Maximum number of headers in a request. Default: 100.
    pub header_fields: usize,
    /// Maximum length of a request's target (path and query) in bytes. Default: 8 KiB.
    pub target_bytes: usize,
}

impl Limits {
    /// The smallest memory budget in bytes. One HTTP/2 connection with 100 large requests needs some megabytes.
    pub const MEMORY_MIN: usize = 16 << 20;
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: None,
            app_connections: None,
            // 10,000 UDP flows take about 40 MB of memory, most of it in the kernel.
            udp_flows: 10_000,
            memory: None,
            cache: 32 << 20,
            header_bytes: 32 * 1024,
            header_fields: 100,
            target_bytes: 8 * 1024,
        }
    }
}
