//! The description of one site of the old server, which all translators produce.

use std::time::Duration;

use scrimp_model::app::{PolicyName, Protocol, ProxyProtocol};
use scrimp_model::name::{DomainPattern, HTTP_PORT, PathPrefix, Port};

use crate::backend::{Backend, Host};
use crate::handling::{Action, Handling};
use crate::layout::Draft;
use crate::notes::{Line, shown};
use crate::probe::{Mentions, Probe, Shape};

/// The longest path that the key `socket` accepts.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// The HTTP health check of an application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) path: String,
    pub(super) interval: Option<Duration>,
    /// The port, if it is not the application's.
    pub(super) port: Option<Port>,
    /// The expected status, as `health.status` takes it: `204` or `200-299`.
    pub(super) status: Option<String>,
}

/// A destination of requests that a balancer cannot list in `backends`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Local {
    /// A directory of static files, which `scrimp backend` must serve. Its application is commented out in the
    /// generated configuration.
    Files { directory: String, fallback: Option<String> },
    /// A single static file, given by the argument of its `alias` or `root`. It gets no application, because `files`
    /// serves only directories.
    File(String),
    /// The path of a Unix socket.
    Socket(String),
}

/// A group of equivalent backends, and their protocol and settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Upstream {
    /// A name for the application. It need not be valid or unique. If it is empty, the name is made from host and path.
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) policy: Option<PolicyName>,
    pub(super) proxy_protocol: Option<ProxyProtocol>,
    pub(super) health: Option<Health>,
    pub(super) backends: Vec<Backend>,
    pub(super) local: Option<Local>,
}

impl Upstream {
    /// Returns an upstream without backends.
    pub(super) fn new(protocol: Protocol) -> Self {
        Self {
            name: String::new(),
            protocol,
            policy: None,
            proxy_protocol: None,
            health: None,
            backends: Vec::new(),
            local: None,
        }
    }

    /// Returns this upstream with a local destination. Its list of backends then holds only a placeholder.
    pub(super) fn with_local(self, local: Local) -> Self {
        Self {
            backends: vec![Backend { host: Host::LOOPBACK, port: HTTP_PORT, weight: 1 }],
            local: Some(local),
            ..self
        }
    }

    /// Returns this upstream with a Unix socket as its destination. Returns `None` if the key `socket` cannot take
    /// `path`, for example because it is relative or has variables.
    pub(super) fn at_socket(self, path: &str) -> Option<Self> {
        let is_fixed = path.starts_with('/')
            && path.len() <= SOCKET_PATH_BYTES_MAX
            && !path.contains(|c: char| "${:|".contains(c) || c.is_control());
        is_fixed.then(|| self.with_local(Local::Socket(path.to_owned())))
    }

    pub(super) fn serves_files(&self) -> bool {
        matches!(self.local, Some(Local::Files { .. } | Local::File(_)))
    }

    pub(super) fn is_single_file(&self) -> bool {
        matches!(self.local, Some(Local::File(_)))
    }

    /// Describes the destination for a message: the directory, the socket or the first address.
    pub(super) fn text(&self) -> String {
        match &self.local {
            Some(Local::Files { directory: path, .. } | Local::File(path) | Local::Socket(path)) => path.clone(),
            None => self.backends.first().map_or_default(|backend| backend.address(HTTP_PORT)),
        }
    }

    /// Returns the upstream that serves a directory. Returns `None` if `directory` is not a fixed, absolute path, or if
    /// `fallback` is not an HTML file that the key `fallback` accepts.
    pub(super) fn files(directory: &str, fallback: Option<&str>) -> Option<Self> {
        let is_fixed = directory.starts_with('/') && !directory.contains(|c: char| "${".contains(c) || c.is_control());
        let is_page = |file: &str| {
            let is_html = file.rsplit_once('.').is_some_and(|(_, extension)| extension == "html");
            is_html && !file.contains("/.") && file.parse::<PathPrefix>().is_ok()
        };
        if !is_fixed || !fallback.is_none_or(is_page) {
            return None;
        }

        let directory = format!("/{}", directory.trim_matches('/'));
        let local = Local::Files { directory, fallback: fallback.map(str::to_owned) };
        Some(Self::new(Protocol::Http).with_local(local))
    }
}

/// A request, and what the old server does with it.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub(super) probe: Probe,
    pub(super) old: Handling,
}

impl Sample {
    /// Whether the old server refused the request, or responded with status 200 and no body.
    pub(super) fn serves_nothing(&self) -> bool {
        self.old.refusal().is_some()
            || matches!(&self.old.action, Action::Respond(response) if response.status() == 200 && response.body().is_empty())
    }
}

/// A redirect of all requests of a site to the same path at one origin.
pub(super) struct SiteRedirect<'s> {
    pub(super) line: &'s Line,
    pub(super) status: u16,
    pub(super) scheme: &'s str,
    /// The host to which clients are sent. `$host` stands for the host of the request.
    pub(super) host: &'s str,
}

/// A virtual host of the server that is being translated: the host names that it treats alike at one port.
#[derive(Debug, Clone)]
pub(super) struct Site {
    /// The prefix for the names of this site's applications. It need not be valid or unique.
    pub(super) name: String,
    pub(super) port: Port,
    /// Whether clients speak TLS.
    pub(super) is_tls: bool,
    /// The hosts; empty for any host.
    pub(super) domains: Vec<DomainPattern>,
    /// Sample requests that show how the old server handles this HTTP site, the most general first. Empty if the
    /// applications were translated directly from the old configuration instead.
    pub(super) samples: Vec<Sample>,
    /// The site's applications. `layout.rs` builds them from the sample requests.
    pub(super) drafts: Vec<Draft>,
    /// Whether this site of the old server is left out of scrimp's configuration. Its sample requests are still needed,
    /// so that no application of another site exposes requests that this site protected.
    pub(super) is_unserved: bool,
    /// Whether this site of the old server may have intercepted requests for any host at its port, including the hosts
    /// of other sites. The applications of those sites must then not let through what this site blocked.
    pub(super) hides_all_hosts: bool,
    /// The lines with limits, checks and response headers that this site loses in the translation.
    pub(super) weaker: Vec<Line>,
}

impl Site {
    /// Creates a site that has no sample requests or applications yet.
    pub(super) fn new(port: Port, is_tls: bool, domains: Vec<DomainPattern>) -> Self {
        let name = domains.first().map_or_else(|| "web".to_owned(), |domain| domain.to_string().replace("*.", ""));
        Self {
            name,
            port,
            is_tls,
            domains,
            samples: Vec::new(),
            drafts: Vec::new(),
            is_unserved: false,
            hides_all_hosts: false,
            weaker: Vec::new(),
        }
    }

    pub(super) fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    /// Fills the site with sample requests for the paths and methods that its old configuration `mentions`. `handle`
    /// says what the old server does with each. If there would be too many, the whole site is marked as having unknown
    /// behavior, which is reported at `line`, its first line.
    pub(super) fn sampled(
        self,
        line: &Line,
        mentions: &Mentions,
        mut handle: impl FnMut(&Self, &Probe) -> Handling,
    ) -> Self {
        let samples = match mentions.probes() {
            Some(probes) => probes.into_iter().map(|probe| Sample { old: handle(&self, &probe), probe }).collect(),
            None => {
                let unknown =
                    Handling::unknown(line.clone(), "this has too many paths, extensions and methods to compare");
                let root_probes = Mentions::default().probes().unwrap_or_default();
                root_probes.into_iter().map(|probe| Sample { old: unknown.clone(), probe }).collect()
            }
        };

        Self { samples, ..self }
    }

    /// Returns the sample requests that show how this site handles a `path` that is not in its configuration: those for
    /// the longest configured path that is a prefix of `path`.
    pub(super) fn samples_for<'s>(&'s self, path: &str) -> impl Iterator<Item = &'s Sample> {
        let stands_for = move |Sample { probe, .. }: &&Sample| {
            let shape = |rest: &str| if rest.starts_with('/') { Shape::Below } else { Shape::Suffixed };
            let parts = path.split_at_checked(probe.base.len());
            parts.is_some_and(|(start, rest)| start.eq_ignore_ascii_case(&probe.base) && probe.shape == shape(rest))
        };

        let longest = self.samples.iter().filter(stands_for).map(|sample| sample.probe.base.len()).max();
        self.samples.iter().filter(stands_for).filter(move |sample| Some(sample.probe.base.len()) == longest)
    }

    /// Whether the old server passed any request of this site to a backend, or served a file for it.
    pub(super) fn has_targets(&self) -> bool {
        self.samples.iter().any(|sample| sample.old.target().is_some())
    }

    /// Returns the redirect, if the old server sent all requests of this site to the same path at one origin.
    pub(super) fn redirects_all(&self) -> Option<SiteRedirect<'_>> {
        /// Returns the status and the target origin if the old server redirected this sample request to the same path
        /// at that origin, without any access restriction.
        fn status_and_origin(Sample { probe, old }: &Sample) -> Option<(u16, &str)> {
            let Action::Redirect(status, to) = &old.action else { return None };
            if old.keys.clients.is_some() || old.keys.users.is_some() {
                return None;
            }
            Some((*status, to.strip_suffix(&probe.path)?))
        }

        let first = self.samples.first()?;
        let (status, origin) = status_and_origin(first)?;
        if !self.samples.iter().all(|sample| status_and_origin(sample) == Some((status, origin))) {
            return None;
        }

        let (scheme, host) = origin.split_once("://").filter(|(_, host)| !host.contains(['/', ':']))?;
        Some(SiteRedirect { line: &first.old.line, status, scheme, host })
    }

    /// Returns a name for an application of this site. The name need not be valid or unique.
    pub(super) fn name_of(&self, draft: &Draft) -> String {
        let upstream = &draft.target.upstream.name;
        format!("{}{}", if upstream.is_empty() { &self.name } else { upstream }, draft.path)
    }

    /// Returns the message that explains why the translation leaves out an application: it would let through this sample
    /// request, which the old server protected in this site. `is_own` says whether that application belongs to this
    /// site or to another.
    pub(super) fn reason_for_leaving_out(&self, Sample { probe, old }: &Sample, is_own: bool) -> String {
        const REMOVE: &str =
            "If that line refuses requests, let the application refuse them. Then remove the line and run this again";

        let base = shown(&probe.base);
        let fix = match probe.shape {
            _ if !is_own => {
                "Keep that line: it belongs to another site, whose requests this one could get. If you need \
                             this site, list its hosts one by one"
                    .to_owned()
            }
            Shape::Suffixed => {
                format!(
                    "{REMOVE}. Or write its path as {base}/, if {base}.json and {base}x need no protection: a rule can cover that"
                )
            }
            _ => REMOVE.to_owned(),
        };

        let Line { position, setting } = &old.line;
        format!(
            "scrimp cannot protect {}{} as {} line {} does ({}), so this is left out: it would be open to all. {fix}",
            self.domains.first().map_or_default(ToString::to_string),
            shown(&probe.path),
            shown(&position.file),
            position.line,
            shown(setting)
        )
    }
}
