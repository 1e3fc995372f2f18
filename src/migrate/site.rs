//! The description of one site of the old server, which all translators produce.

use std::time::Duration;

use scrimp_model::app::{PolicyName, Protocol, ProxyProtocol};
use scrimp_model::name::{DomainPattern, HTTP_PORT, PathPrefix, Port};

use crate::backend::{Backend, Host};
use crate::handling::{Action, Handling};
use crate::layout::Draft;
use crate::notes::{Line, shown};
use crate::probe::{Mentions, Probe, Spot};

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
    /// A directory, for `scrimp backend`. Its application is printed as a comment.
    Files { directory: String, fallback: Option<String> },
    /// A single file, with its `alias` or `root`. It gets no application.
    File(String),
    /// The path of a Unix socket.
    Socket(String),
}

/// A group of equivalent backends, and their protocol and settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Upstream {
    /// A name for the application. It need not be valid or unique. Without one, host and path name it.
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
        let (name, backends) = (String::new(), Vec::new());
        Self { name, protocol, policy: None, proxy_protocol: None, health: None, backends, local: None }
    }

    /// Returns this upstream with a local destination. Its one backend is a placeholder.
    pub(super) fn with_local(self, local: Local) -> Self {
        Self {
            backends: vec![Backend { host: Host::LOOPBACK, port: HTTP_PORT, weight: 1 }],
            local: Some(local),
            ..self
        }
    }

    /// Returns this upstream at a Unix socket. Returns `None` unless `socket` can have that path.
    pub(super) fn at_socket(self, path: &str) -> Option<Self> {
        let is_fixed = path.starts_with('/')
            && path.len() <= 107
            && !path.contains(|c: char| "${:|".contains(c) || c.is_control());
        is_fixed.then(|| self.with_local(Local::Socket(path.to_owned())))
    }

    pub(super) fn serves_files(&self) -> bool {
        matches!(self.local, Some(Local::Files { .. } | Local::File(_)))
    }

    pub(super) fn is_single_file(&self) -> bool {
        matches!(self.local, Some(Local::File(_)))
    }

    /// Returns its directory, its socket or its first address, for a message.
    pub(super) fn text(&self) -> String {
        match &self.local {
            Some(Local::Files { directory: path, .. } | Local::File(path) | Local::Socket(path)) => path.clone(),
            None => self.backends.first().map(|backend| backend.address(HTTP_PORT)).unwrap_or_default(),
        }
    }

    /// Returns the upstream for a directory. Returns `None` unless that is a fixed, absolute path, and the fallback is an
    /// HTML file that `fallback` can name.
    pub(super) fn files(directory: &str, fallback: Option<&str>) -> Option<Self> {
        let is_fixed = directory.starts_with('/') && !directory.contains(|c: char| "${".contains(c) || c.is_control());
        let is_page = |file: &str| {
            let is_html = file.rsplit_once('.').is_some_and(|(_, extension)| extension == "html");
            is_html && !file.contains("/.") && file.parse::<PathPrefix>().is_ok()
        };
        let directory = format!("/{}", directory.trim_matches('/'));
        let local = Local::Files { directory, fallback: fallback.map(str::to_owned) };
        (is_fixed && fallback.is_none_or(is_page)).then(|| Self::new(Protocol::Http).with_local(local))
    }
}

/// A request, and what the old server does with it.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub(super) probe: Probe,
    pub(super) old: Handling,
}

impl Sample {
    /// Whether the old server refused the request, or answered 200 without a body.
    pub(super) fn is_empty(&self) -> bool {
        self.old.refusal().is_some()
            || matches!(&self.old.action, Action::Respond(one) if (one.status(), one.body()) == (200, ""))
    }
}

/// Hosts that the old server treats alike at one port.
#[derive(Debug, Clone)]
pub(super) struct Site {
    /// The beginning of the names of its applications. It need not be valid or unique.
    pub(super) name: String,
    pub(super) port: Port,
    /// Whether clients speak TLS.
    pub(super) is_tls: bool,
    /// The hosts; empty for any host.
    pub(super) domains: Vec<DomainPattern>,
    /// The requests of an HTTP site, in the order of `Mentions::probes`.
    pub(super) samples: Vec<Sample>,
    /// The applications. `layout.rs` makes them from the samples.
    pub(super) drafts: Vec<Draft>,
    /// Whether scrimp does not serve it. Its samples only keep other applications from opening its requests.
    pub(super) is_unserved: bool,
    /// Whether its samples also hold for the hosts of all other sites at its port.
    pub(super) hides_all_hosts: bool,
    /// The lines with limits, checks and response headers that it loses.
    pub(super) weaker: Vec<Line>,
}

impl Site {
    /// Creates a site without samples and applications.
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

    /// Returns the site with a sample for each probe of `mentions`. `line` is its first line.
    pub(super) fn sampled(
        self,
        line: &Line,
        mentions: &Mentions,
        mut handle: impl FnMut(&Self, &Probe) -> Handling,
    ) -> Self {
        let too_large =
            || Handling::unknown(line.clone(), "this has too many paths, extensions and methods to compare");
        let (probes, is_whole) =
            mentions.probes().map_or_else(|| (Mentions::default().probes(), false), |all| (Some(all), true));
        let sample = |probe: Probe| Sample { old: if is_whole { handle(&self, &probe) } else { too_large() }, probe };
        Self { samples: probes.into_iter().flatten().map(sample).collect(), ..self }
    }

    /// Returns the samples that stand for a path which the configuration does not mention.
    pub(super) fn samples_for<'s>(&'s self, path: &str) -> impl Iterator<Item = &'s Sample> {
        let stands_for = move |Sample { probe, .. }: &&Sample| {
            let spot = |rest: &str| if rest.starts_with('/') { Spot::Below } else { Spot::Beside };
            let parts = path.split_at_checked(probe.base.len());
            parts.is_some_and(|(start, rest)| start.eq_ignore_ascii_case(&probe.base) && probe.spot == spot(rest))
        };
        let deepest = self.samples.iter().filter(stands_for).map(|one| one.probe.base.len()).max();
        self.samples.iter().filter(stands_for).filter(move |one| Some(one.probe.base.len()) == deepest)
    }

    /// Whether a request reaches a backend or a file.
    pub(super) fn has_targets(&self) -> bool {
        self.samples.iter().any(|sample| sample.old.target().is_some())
    }

    /// Returns the line, the status, the scheme and the host of the redirect, if all requests go to the same path there.
    pub(super) fn redirects_all(&self) -> Option<(&Line, u16, &str, &str)> {
        fn origin(Sample { probe, old }: &Sample) -> Option<(u16, &str)> {
            let Action::Redirect(status, to) = &old.action else { return None };
            Some((*status, to.strip_suffix(&probe.path)?))
                .filter(|_| old.keys.clients.is_none() && old.keys.users.is_none())
        }
        let first = self.samples.first()?;
        let (status, to) = origin(first).filter(|one| self.samples.iter().all(|other| origin(other) == Some(*one)))?;
        let (scheme, host) = to.split_once("://").filter(|(_, host)| !host.contains(['/', ':']))?;
        Some((&first.old.line, status, scheme, host))
    }

    /// Returns a name for one of its applications. It need not be valid or unique.
    pub(super) fn name_of(&self, draft: &Draft) -> String {
        let upstream = &draft.target.upstream.name;
        format!("{}{}", if upstream.is_empty() { &self.name } else { upstream }, draft.path)
    }

    /// Returns the message for an application that would open one of its samples. `is_own` says whether it is of this site.
    pub(super) fn reason_for_leaving_out(&self, Sample { probe, old }: &Sample, is_own: bool) -> String {
        const REMOVE: &str =
            "If that line refuses requests, let the application refuse them. Then remove the line and run this again";
        let base = shown(&probe.base);
        let remedy = match probe.spot {
            _ if !is_own => {
                "Keep that line: it belongs to another site, whose requests this one could get. If you need \
                             this site, name its hosts one by one"
                    .to_owned()
            }
            Spot::Beside => {
                format!(
                    "{REMOVE}. Or write its path as {base}/, if {base}.json and {base}x need no protection: a rule can cover that"
                )
            }
            _ => REMOVE.to_owned(),
        };
        let Line { position, setting } = &old.line;
        format!(
            "scrimp cannot protect {}{} as {} line {} does ({}), so this is left out: it would be open to all. {remedy}",
            self.domains.first().map(ToString::to_string).unwrap_or_default(),
            shown(&probe.path),
            shown(&position.file),
            position.line,
            shown(setting)
        )
    }
}
