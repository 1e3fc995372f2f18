//! Describes what a server does with one request, and compares two such descriptions.

use std::rc::Rc;

use scrimp_model::app::{Clients, FixedResponse};

use crate::keys::{Keys, header};
use crate::notes::Line;
use crate::probe::{Probe, Shape};
use crate::site::Upstream;

/// The status with which nginx closes the connection. It stands for Caddy's `abort` too.
pub(super) const ABORT: u16 = 444;

/// The message for a response that the keys `respond` and `redirect` cannot produce.
pub(super) const NO_FIXED_RESPONSE: &str =
    "scrimp responds only with a fixed body of at most 4 KiB, or with a redirect that keeps the rest of the path";

/// The backends of a request, and the path that they get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) upstream: Rc<Upstream>,
    /// The prefix that is removed from the path, without a last slash. Empty if the path stays.
    pub(super) stripped: String,
}

/// The last step of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Pass(Target),
    Respond(FixedResponse),
    /// A redirect with this status and address. The client's query follows the address. `$host` is the request's host.
    Redirect(u16, String),
    /// scrimp cannot follow the line, for this reason. The line may refuse the request.
    Unknown(&'static str),
}

/// The way in which a server handles a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Handling {
    /// The line that decides it.
    pub(super) line: Line,
    pub(super) action: Action,
    pub(super) keys: Keys,
}

impl Handling {
    pub(super) fn unknown(line: Line, reason: &'static str) -> Self {
        Self { line, action: Action::Unknown(reason), keys: Keys::default() }
    }

    /// Describes a fixed response. The result is unknown if `respond` cannot give it.
    pub(super) fn respond(line: Line, status: u16, body: &str, keys: Keys) -> Self {
        let action = FixedResponse::try_from((status, body.to_owned()))
            .map_or(Action::Unknown(NO_FIXED_RESPONSE), Action::Respond);
        Self { line, action, keys }
    }

    /// Describes a redirect. `scheme` is that of the request. An address at the request's own origin becomes a path.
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

    /// Returns the status, if all clients get one of 400 or more.
    pub(super) fn refusal(&self) -> Option<u16> {
        match &self.action {
            _ if self.keys.clients == Some(Clients::none()) => Some(403),
            Action::Respond(response) => response.is_refusal().then(|| response.status()),
            _ => None,
        }
    }

    pub(super) fn target(&self) -> Option<&Target> {
        match &self.action {
            Action::Pass(target) if self.refusal().is_none() => Some(target),
            _ => None,
        }
    }

    /// Whether some clients reach no backend and no file.
    pub(super) fn is_restricted(&self) -> bool {
        self.target().is_none() || self.keys.clients.is_some() || self.keys.users.is_some()
    }

    /// Whether all clients get the same status, backend, path and headers from both. Error pages are not compared.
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

    /// Whether `new` lets a request through that this handling kept from the backend. A request that goes to a
    /// different backend than before counts too, because the old backend may have checked a login.
    pub(super) fn is_exposed_by(&self, new: &Self, probe: &Probe) -> bool {
        /// A fixed response for one of these well-known paths is not meant to hide a part of the application.
        const PUBLIC: [&str; 6] = ["/favicon.ico", "/robots.txt", "/health", "/healthz", "/ping", "/.well-known"];

        let is_suffixed = probe.shape == Shape::Suffixed;
        let is_public = is_suffixed && PUBLIC.iter().any(|path| probe.base.starts_with(path));

        let reaches_more = match (&self.action, &new.action) {
            (Action::Unknown(_), _) => true,
            (Action::Pass(old), Action::Pass(new)) if old.upstream.serves_files() && !new.upstream.serves_files() => {
                false
            }
            (Action::Pass(old), Action::Pass(target)) if old == target => !new.keys.removes_headers_of(&self.keys),
            (Action::Pass(old), Action::Pass(target)) => {
                !is_suffixed || (target.upstream.serves_files() && !old.upstream.is_single_file())
            }
            (_, Action::Pass(_)) => !is_public,
            _ => false,
        };

        new.refusal().is_none() && (self.refusal().is_some() || reaches_more || !new.keys.guards_like(&self.keys))
    }

    /// Whether `new` differs only by a protection that covers more spellings of a path.
    pub(super) fn is_covered_by(&self, new: &Self, probe: &Probe) -> bool {
        let is_other_spelling =
            probe.has_other_case || (!probe.is_mentioned && matches!(probe.shape, Shape::Bare | Shape::Slash));
        let is_refused =
            if probe.has_other_case { new.refusal().is_some() } else { new.keys.clients == Some(Clients::none()) };
        is_other_spelling && (is_refused || self.with_guards_of(new).is_same(new))
    }

    /// Returns this with the protections and the rate that `other` has in addition.
    pub(super) fn with_guards_of(&self, other: &Self) -> Self {
        let mut guarded = self.clone();
        guarded.keys.clients = guarded.keys.clients.or_else(|| other.keys.clients.clone());
        guarded.keys.users = guarded.keys.users.or_else(|| other.keys.users.clone());
        guarded.keys.rate = guarded.keys.rate.or(other.keys.rate);
        guarded
    }

    /// Accounts for `other`, which the old server does instead under a condition that scrimp cannot evaluate. If this
    /// handling would expose what `other` protects, it becomes unknown, with `reason`. Returns whether the two differ.
    pub(super) fn account_for(&mut self, other: &Self, probe: &Probe, reason: &'static str) -> bool {
        let differs = !other.is_same(self);
        if differs && other.is_exposed_by(self, probe) && !matches!(self.action, Action::Unknown(_)) {
            let reason = if let Action::Unknown(own) = other.action { own } else { reason };
            *self = Self::unknown(other.line.clone(), reason);
        }
        differs
    }

    /// Describes the answer, for a message.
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
