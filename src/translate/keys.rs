//! The values that scrimp's settings, such as `max-body` and `clients`, have for one request. `scrimp translate` compares
//! them with the behavior of the old server.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use scrimp_model::app::{AppSettings, Clients, FixedHeader, FixedHeaders, Found, Rate, Rule, Switch, Users};

use crate::FileSource;
use crate::notes::shown;

/// The default of `lb.timeouts.response`, and of nginx's `proxy_read_timeout`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of headers in one list of a rule.
const HEADERS_MAX: usize = 64;

/// The message for a response header that the key `headers` cannot express.
pub(super) const NO_FIXED_HEADER: &str =
    "`headers` has one fixed value for each header, so this is left out: let the application do this";

/// The message for a request header whose value is not fixed.
pub(super) const NO_FIXED_VALUE: &str = "`request-headers` has only fixed values, so scrimp removes the client's value and \
    sends none: let the application use X-Forwarded-For, -Proto or -Host, X-Real-IP or X-Request-Id";

/// The message for a request header that scrimp writes itself.
pub(super) const OWN_HEADER: &str =
    "scrimp writes this header itself, from the client's request: let the application accept that";

/// Headers by their names in lower case.
type Headers = BTreeMap<String, FixedHeader>;

/// The effective values of scrimp's settings for one request. `None` means scrimp's default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Keys {
    /// The size limit of the request body, in bytes.
    pub(super) max_body: Option<NonZeroU64>,
    pub(super) response_timeout: Option<Duration>,
    headers: Headers,
    request_headers: Headers,
    /// The values of the keys `rate` and `burst`.
    pub(super) rate: Option<(Rate, NonZeroU32)>,
    pub(super) clients: Option<Clients>,
    pub(super) users: Option<Users>,
    pub(super) compress: bool,
    /// Whether request bodies are passed on without buffering.
    pub(super) streams_requests: bool,
}

impl Keys {
    /// Returns the effective settings for one request to an application with `settings`. `found` is the result of
    /// looking the request up in the application's rules, or `None` if it has no lookup table for rules.
    pub(super) fn of(settings: &AppSettings, found: Option<Found<'_>>) -> Self {
        let own =
            Self { compress: settings.compress, streams_requests: settings.streams_requests(), ..Self::default() };
        let Some(Found { guard, values }) = found else { return own };

        let response = values.of_backend(None);
        let by_name = |headers: &FixedHeaders| {
            // Leave out headers that only append an empty value, because they have no effect.
            let changes = headers.as_slice().iter().filter(|header| !header.is_added() || !header.value().is_empty());
            changes.map(|header| (header.lower_name().to_owned(), header.clone())).collect()
        };

        Self {
            max_body: values.max_body,
            response_timeout: response.timeout,
            headers: by_name(&response.headers),
            request_headers: by_name(&response.request_headers),
            rate: values.rate.as_ref().map(|limit| (limit.rate, limit.burst)),
            clients: guard.clients.clone(),
            users: guard.users.clone(),
            ..own
        }
    }

    /// Sets a response header, and replaces any earlier one with the same name.
    pub(super) fn set_header(&mut self, header: FixedHeader) {
        self.headers.insert(header.lower_name().to_owned(), header);
    }

    /// Appends a value to a response header. The values that the application sends are kept, unless an earlier call of
    /// `set_header` replaces them. The error is a message for the report.
    pub(super) fn add_header(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        let old = self.headers.get(&name.to_ascii_lowercase());
        let mark = if old.is_none_or(FixedHeader::is_added) { "+" } else { "" };
        let value = match old.map(FixedHeader::value).filter(|old| !old.is_empty()) {
            // Several `Set-Cookie` values cannot be joined with a comma (RFC 9110, 5.3).
            Some(_) if name.eq_ignore_ascii_case("set-cookie") => return Err(NO_FIXED_HEADER),
            Some(old) => format!("{old}, {value}"),
            None => value.to_owned(),
        };

        // scrimp would read a leading `+` as the mark for an added header, not as a part of the name.
        if name.starts_with('+') {
            return Err(NO_FIXED_HEADER);
        }

        let new = header(&format!("{mark}{name}"), &value)?;
        if !new.value().is_empty() {
            self.set_header(new);
        }
        Ok(())
    }

    /// Sets a request header. `value` is `None` if it is not a constant. The header is then removed, so that a client
    /// cannot supply it, and the call fails. The error is a message for the report.
    pub(super) fn set_request_header(&mut self, name: &str, value: Option<&str>) -> Result<(), &'static str> {
        let fixed = value.and_then(|value| FixedHeader::new(name, value).ok());
        let is_fixed = fixed.is_some();
        let header =
            fixed.or_else(|| FixedHeader::new(name, "").ok()).filter(FixedHeader::fits_requests).ok_or(OWN_HEADER)?;

        self.request_headers.insert(header.lower_name().to_owned(), header);
        if is_fixed { Ok(()) } else { Err(NO_FIXED_VALUE) }
    }

    /// Returns the subset of these settings that applies to a response which scrimp generates itself, without a
    /// backend: `clients`, `users` and the response headers. These headers replace scrimp's own, instead of being added
    /// to them.
    pub(super) fn for_own_response(&self) -> Self {
        let mut keys = Self { clients: self.clients.clone(), users: self.users.clone(), ..Self::default() };
        for sent in self.headers.values().filter(|header| !header.value().is_empty()) {
            if let Ok(replacing) = header(sent.name(), sent.value()) {
                keys.set_header(replacing);
            }
        }
        keys
    }

    /// Returns the names and values of the headers that responses get.
    pub(super) fn sent_headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.headers.values().map(|one| (one.lower_name(), one.value())).filter(|(_, value)| !value.is_empty())
    }

    /// Whether a request that is to get a 403 gets it without a password prompt first. That holds if these settings
    /// require no password, or refuse all client addresses.
    pub(super) fn refuses_at_once(&self) -> bool {
        self.users.is_none() || self.clients == Some(Clients::none())
    }

    /// Whether these settings and `other` lead to the same responses. Compression and buffering are ignored.
    pub(super) fn has_same_effect(&self, other: &Self) -> bool {
        let relevant = |keys: &Self| {
            let response_timeout = Some(keys.response_timeout.unwrap_or(RESPONSE_TIMEOUT));
            Self { response_timeout, compress: false, streams_requests: false, ..keys.clone() }
        };
        relevant(self) == relevant(other)
    }

    /// Whether these values keep the access control of `old`: its lists of clients and users, if it has any.
    pub(super) fn guards_like(&self, old: &Self) -> bool {
        (old.clients.is_none() || old.clients == self.clients) && (old.users.is_none() || old.users == self.users)
    }

    /// Whether these values set or remove each request header exactly as `old` does. Otherwise a client could send a
    /// header that the old server overwrote.
    pub(super) fn removes_headers_of(&self, old: &Self) -> bool {
        old.request_headers.iter().all(|(name, header)| self.request_headers.get(name) == Some(header))
    }

    /// Whether these values keep the response header `Content-Disposition` of `old`, if it has one.
    pub(super) fn has_disposition_of(&self, old: &Self) -> bool {
        let disposition = old.sent_headers().find(|(name, _)| *name == "content-disposition");
        disposition.is_none_or(|disposition| self.sent_headers().any(|header| header == disposition))
    }

    /// Whether an application rule can change the settings `current` into `self`. A rule cannot change compression or
    /// buffering, and cannot undo the change of a request header.
    pub(super) fn can_follow(&self, current: &Self) -> bool {
        self.compress == current.compress
            && self.streams_requests == current.streams_requests
            && current.request_headers.keys().all(|name| self.request_headers.contains_key(name))
    }

    /// Changes `rule` so that a request gets the settings `self` instead of `current`. `reaches_backend` says whether
    /// to also write the settings that matter only for requests that a backend serves: request headers, limits and
    /// timeout.
    pub(super) fn write(&self, current: &Self, reaches_backend: bool, rule: &mut Rule) {
        fn switch<T: Clone + PartialEq>(own: Option<&T>, current: Option<&T>, key: &mut Option<Switch<T>>) {
            if own != current {
                *key = Some(own.cloned().map_or(Switch::Off, Switch::On));
            }
        }

        switch(self.users.as_ref(), current.users.as_ref(), &mut rule.users);
        if self.clients != current.clients {
            rule.clients = Some(self.clients.clone().unwrap_or_else(Clients::any));
        }

        // Cancel the response headers that `current` sets and `self` does not. To cancel one, write `+NAME` (append)
        // with an empty value: that overrides the other rule's header, and appends nothing.
        let surplus = current.headers.values().filter(|header| reaches_backend || !header.value().is_empty());
        let surplus = surplus.filter(|header| !self.headers.contains_key(header.lower_name()));
        let cancellations = surplus.filter_map(|surplus| header(&format!("+{}", surplus.name()), "").ok());
        write_headers(&self.headers, &current.headers, cancellations, &mut rule.headers);

        if !reaches_backend {
            return;
        }

        write_headers(&self.request_headers, &current.request_headers, [], &mut rule.request_headers);
        switch(self.max_body.as_ref(), current.max_body.as_ref(), &mut rule.max_body);

        let timeout = self.response_timeout.unwrap_or(RESPONSE_TIMEOUT);
        if timeout != current.response_timeout.unwrap_or(RESPONSE_TIMEOUT) {
            rule.response_timeout_ms = u32::try_from(timeout.as_millis()).ok().and_then(NonZeroU32::new);
        }

        if self.rate != current.rate {
            rule.rate = Some(self.rate.map_or(Switch::Off, |(rate, _)| Switch::On(rate)));
            rule.burst = self.rate.filter(|(rate, burst)| *burst != rate.count()).map(|(_, burst)| burst);
        }
    }
}

/// Adds to a rule's header `list` the wanted headers (`own`) that differ from those already in effect (`current`), and
/// all of `more`. If the list gets too large for a rule, drops the headers with the longest values.
fn write_headers(
    own: &Headers,
    current: &Headers,
    more: impl IntoIterator<Item = FixedHeader>,
    list: &mut FixedHeaders,
) {
    let changed =
        own.iter().filter(|(name, header)| current.get(*name) != Some(*header)).map(|(_, header)| header.clone());
    let all = list.as_slice().iter().cloned().chain(changed).chain(more);
    let by_name: Headers = all.map(|header| (header.lower_name().to_owned(), header)).collect();

    let mut all: Vec<FixedHeader> = by_name.into_values().collect();
    all.sort_by_key(|header| header.value().len());
    all.truncate(HEADERS_MAX);
    *list = (0..=all.len()).rev().find_map(|count| all[..count].to_vec().try_into().ok()).unwrap_or_default();
}

/// Builds an entry for the setting `headers`. An empty value removes the header. The error is a message for the
/// report.
pub(super) fn header(name: &str, value: &str) -> Result<FixedHeader, &'static str> {
    FixedHeader::new(name, value).map_err(|_| NO_FIXED_HEADER)
}

/// Reads a password file for the key `users`. The error says why scrimp cannot use the file.
pub(super) fn read_users(file_source: &dyn FileSource, path: &str) -> Result<Users, String> {
    if !path.starts_with('/') || path.contains(|c: char| c == '$' || c.is_control()) {
        return Err("its path is not fixed and absolute".to_owned());
    }

    file_source
        .read(path)
        .map_err(|error| error.to_string())
        .and_then(|text| text.parse())
        .map_err(|error| shown(&error))
}
