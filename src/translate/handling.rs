//! Describes what a server does with one request, and compares two such descriptions.

use std::rc::Rc;

use scrimp_model::app::{Clients, FixedResponse};

use crate::keys::{Keys, header};
use crate::notes::Line;
use crate::probe::{Probe, Shape};
use crate::site::Upstream;

/// The status that makes nginx close the connection without a response. Caddy's `abort` is mapped to it too.
pub(super) const ABORT: u16 = 444;

/// The translation's message for a response of the old server that scrimp's settings `respond` and `redirect` cannot
/// reproduce.
pub(super) const NO_FIXED_RESPONSE: &str =
    "scrimp responds only with a fixed body of at most 4 KiB, or with a redirect that keeps the rest of the path";

/// The backends of a request, and the path that they get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) upstream: Rc<Upstream>,
    /// The prefix that is removed from the path, without a trailing slash. Empty if the path is unchanged.
    pub(super) stripped: String,
}

/// The final action of a server for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Passes the request to backends, or serves a file.
    Pass(Target),
    Respond(FixedResponse),
    /// Redirects with this status to this URL, and appends the client's query. In the URL, `$host` stands for the host
    /// of the request.
    Redirect(u16, String),
    /// The outcome is unknown, because scrimp cannot translate the deciding line. Holds the reason. To be safe, assume
    /// that the line refuses the request.
    Unknown(&'static str),
}

/// How a server handles one request. A translation compares this between the old server and scrimp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Handling {
    /// The line of the old server's configuration that decides `action`.
    pub(super) line: Line,
    pub(super) action: Action,
    pub(super) keys: Keys,
}

impl Handling {
    pub(super) fn unknown(line: Line, reason: &'static str) -> Self {
        Self { line, action: Action::Unknown(reason), keys: Keys::default() }
    }

    /// Creates the handling of a request that gets a fixed response. The action is [`Action::Unknown`] if scrimp's
    /// setting `respond` cannot produce that response.
    pub(super) fn respond(line: Line, status: u16, body: &str, keys: Keys) -> Self {
        let action = FixedResponse::try_from((status, body.to_owned()))
            .map_or(Action::Unknown(NO_FIXED_RESPONSE), Action::Respond);
        Self { line, action, keys }
    }

    /// Describes a redirect to `address`. `scheme` is the scheme of the request. An address at the request's own origin
    /// is shortened to a path. A redirect that drops the query becomes a fixed response with a `Location` header.
    pub(super) fn redirect(
        line: Line,
        status: u16,
        (address, keeps_query): (&str, bool),
        scheme: &str,
        mut keys: Keys,
    ) -> Self {
        let local_path = address.strip_prefix(&format!("{scheme}://$host")).filter(|path| path.starts_with('/'));
        let address = local_path.unwrap_or(address);
        if keeps_query {
            return Self { line, action: Action::Redirect(status, address.to_owned()), keys };
        }

        match header("Location", address) {
            Ok(location) => {
                keys.set_header(location);
                Self::respond(line, status, "", keys)
            }
            Err(_) => Self::unknown(line, NO_FIXED_RESPONSE),
        }
    }

    /// Returns the error status (400 or more) if the request is refused for all clients.
    pub(super) fn refusal(&self) -> Option<u16> {
        match &self.action {
            _ if self.keys.clients == Some(Clients::none()) => Some(403),
            Action::Respond(response) => response.is_refusal().then(|| response.status()),
            _ => None,
        }
    }

    /// Returns the backends or files that serve the request. `None` if it reaches neither, for any client.
    pub(super) fn target(&self) -> Option<&Target> {
        match &self.action {
            Action::Pass(target) if self.refusal().is_none() => Some(target),
            _ => None,
        }
    }

    /// Whether some or all clients are prevented from reaching a backend or a file with this request.
    pub(super) fn is_restricted(&self) -> bool {
        self.target().is_none() || self.keys.clients.is_some() || self.keys.users.is_some()
    }

    /// Whether both handlings give each client the same status, backend, path and headers. Error pages are not
    /// compared.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let own = &self.keys;
        let others = &other.keys;
        let has_same_guards = own.clients == others.clients && own.users == others.users;

        match (self.refusal(), other.refusal(), &self.action) {
            (Some(403), Some(403), _) => {
                own.refuses_at_once() == others.refuses_at_once()
                    && (own.refuses_at_once() || own.users == others.users)
            }
            (None, None, Action::Pass(_)) => self.action == other.action && own.has_same_effect(others),
            (None, None, _) => {
                self.action == other.action && has_same_guards && own.sent_headers().eq(others.sent_headers())
            }
            (own, other, _) => own == other && has_same_guards,
        }
    }

    /// Whether `new` lets the request `probe` reach a backend, although `self` blocks it. Sending it to a different
    /// backend also counts as exposure, because the old backend may have checked a login.
    pub(super) fn is_exposed_by(&self, new: &Self, probe: &Probe) -> bool {
        /// Well-known public paths. If the old server has a fixed response for one of them, that is not access control,
        /// so passing a longer path such as `/health.json` to the backend exposes nothing.
        const PUBLIC: [&str; 6] = ["/favicon.ico", "/robots.txt", "/health", "/healthz", "/ping", "/.well-known"];

        let is_suffixed = probe.shape == Shape::Suffixed;
        let is_public = is_suffixed && PUBLIC.iter().any(|path| probe.base.starts_with(path));

        let reaches_more = match (&self.action, &new.action) {
            (Action::Unknown(_), _) => true,
            (Action::Pass(old), Action::Pass(new)) if old.upstream.serves_files() && !new.upstream.serves_files() => {
                false
            }
            (Action::Pass(old), Action::Pass(target)) if old == target => {
                // A browser runs the scripts in an uploaded page, unless `Content-Disposition` makes it a download.
                let displays_download = old.upstream.serves_files() && !new.keys.has_disposition_of(&self.keys);
                displays_download || !new.keys.removes_headers_of(&self.keys)
            }
            (Action::Pass(old), Action::Pass(target)) => {
                !is_suffixed || (target.upstream.serves_files() && !old.upstream.is_single_file())
            }
            (_, Action::Pass(_)) => !is_public,
            _ => false,
        };

        new.refusal().is_none() && (self.refusal().is_some() || reaches_more || !new.keys.guards_like(&self.keys))
    }

    /// Whether `new` differs from `self` only because scrimp applies an access restriction to more spellings of a path
    /// than the old server: another letter case, or the path with and without a trailing slash.
    pub(super) fn is_covered_by(&self, new: &Self, probe: &Probe) -> bool {
        let is_other_spelling =
            probe.has_other_case || (!probe.is_mentioned && matches!(probe.shape, Shape::Bare | Shape::Slash));
        let is_refused =
            if probe.has_other_case { new.refusal().is_some() } else { new.keys.clients == Some(Clients::none()) };

        is_other_spelling && (is_refused || self.with_guards_of(new).is_same(new))
    }

    /// Returns a copy in which the unset access controls (`clients`, `users` and `rate`) are filled in from `other`.
    pub(super) fn with_guards_of(&self, other: &Self) -> Self {
        let mut guarded = self.clone();
        guarded.keys.clients = guarded.keys.clients.or_else(|| other.keys.clients.clone());
        guarded.keys.users = guarded.keys.users.or_else(|| other.keys.users.clone());
        guarded.keys.rate = guarded.keys.rate.or(other.keys.rate);
        guarded
    }

    /// Merges in `other`: how the old server handles the same request under a condition that scrimp cannot evaluate. If
    /// `self` would let through a request that `other` blocks, marks `self` as unknown, with `reason`. Returns whether
    /// the two differ.
    pub(super) fn account_for(&mut self, other: &Self, probe: &Probe, reason: &'static str) -> bool {
        let differs = !other.is_same(self);
        if differs && other.is_exposed_by(self, probe) && !matches!(self.action, Action::Unknown(_)) {
            let reason = if let Action::Unknown(own) = other.action { own } else { reason };
            *self = Self::unknown(other.line.clone(), reason);
        }
        differs
    }

    /// Describes the response in a phrase such as "status 404", for use in a message to the user.
    pub(super) fn text(&self) -> String {
        match (self.refusal(), &self.action) {
            (Some(ABORT), _) => "a closed connection".to_owned(),
            (Some(status), _) => format!("status {status}"),
            (_, Action::Respond(response)) => format!("status {}", response.status()),
            (_, Action::Redirect(status, to)) => format!("status {status} for {to}"),
            (_, Action::Pass(Target { upstream, stripped })) => {
                let without = if stripped.is_empty() { "" } else { " without " };
                format!("the response of {}{without}{stripped}", upstream.text())
            }
            (_, Action::Unknown(_)) => "an unknown response".to_owned(),
        }
    }
}
