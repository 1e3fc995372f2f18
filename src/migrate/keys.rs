//! The keys of an application that can differ by path, such as `max-body` and `clients`.

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use scrimp_model::app::{Clients, Rate, ResponseHeader, ResponseHeaders, Rule, Switch, Users};
use scrimp_model::name::PathPrefix;

use crate::Disk;
use crate::notes::{Notes, SourceLine, shown};

/// The default of `lb.timeouts.response`, and of nginx's `proxy_read_timeout`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Headers that a response often has several of. `headers` would replace those of the application.
const REPEATED_HEADERS: [&str; 3] = ["link", "set-cookie", "vary"];

/// The final values for one path. `None` is scrimp's default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Keys {
    /// In bytes.
    pub(super) max_body: Option<NonZeroU64>,
    pub(super) response_timeout: Option<Duration>,
    /// The headers of responses, by their names in lower case.
    headers: BTreeMap<String, ResponseHeader>,
    /// `rate` and `burst`.
    pub(super) rate: Option<(Rate, NonZeroU32)>,
    pub(super) clients: Option<Clients>,
    pub(super) users: Option<Users>,
}

impl Keys {
    /// Sets a header, in place of one with the same name.
    pub(super) fn set_header(&mut self, header: ResponseHeader) {
        self.headers.insert(header.lower_name().to_owned(), header);
    }

    /// Whether a rule can give these values to a path that would have those of `above`.
    ///
    /// A rule cannot take back a header. It must not lift a protection either, because it matches in any case: an open
    /// `/public` would open `/PUBLIC` too.
    pub(super) fn can_override(&self, above: &Self) -> bool {
        above.headers.keys().all(|name| self.headers.contains_key(name))
            && (above.clients.is_none() || above.clients == self.clients)
            && (above.users.is_none() || above.users == self.users)
    }

    /// Returns the rule that gives these values to a path that would have those of `above`.
    pub(super) fn rule(&self, path: &PathPrefix, above: &Self) -> Rule {
        fn switch<T: Clone + PartialEq>(own: Option<&T>, above: Option<&T>) -> Option<Switch<T>> {
            (own != above).then(|| own.cloned().map_or(Switch::Off, Switch::On))
        }
        let timeout = |keys: &Self| keys.response_timeout.unwrap_or(RESPONSE_TIMEOUT);
        let millis = u32::try_from(timeout(self).as_millis()).ok().and_then(NonZeroU32::new);
        let headers = self.headers.iter().filter(|(name, header)| above.headers.get(*name) != Some(*header));
        let headers: Vec<ResponseHeader> = headers.map(|(_, header)| header.clone()).collect();
        let has_own_rate = self.rate != above.rate;
        Rule {
            max_body: switch(self.max_body.as_ref(), above.max_body.as_ref()),
            response_timeout_ms: millis.filter(|_| timeout(self) != timeout(above)),
            // `fit_headers` has kept the size.
            headers: headers.try_into().unwrap_or_default(),
            rate: has_own_rate.then(|| self.rate.map_or(Switch::Off, |(rate, _)| Switch::On(rate))),
            burst: self.rate.filter(|(rate, burst)| has_own_rate && *burst != rate.count()).map(|(_, burst)| burst),
            clients: self.clients.clone().filter(|_| self.clients != above.clients),
            users: switch(self.users.as_ref(), above.users.as_ref()),
            ..Rule::new(path.clone())
        }
    }

    /// Drops the longest headers until the rest is as small as scrimp requires, and notes them.
    pub(super) fn fit_headers(&mut self, position: &SourceLine, notes: &mut Notes) {
        while let Err(message) = ResponseHeaders::try_from(self.headers.values().cloned().collect::<Vec<_>>()) {
            let longest = self.headers.iter().max_by_key(|(_, header)| header.value().len());
            let Some(name) = longest.map(|(name, _)| name.clone()) else { return };
            notes.list(position, &name, format!("this header is left out: {message}"));
            self.headers.remove(&name);
        }
    }
}

/// Returns an entry of `headers`. An empty value removes the header. The error is the message for a note.
pub(super) fn header(name: &str, value: &str) -> Result<ResponseHeader, &'static str> {
    if !value.is_empty() && REPEATED_HEADERS.iter().any(|known| known.eq_ignore_ascii_case(name)) {
        return Err("`headers` would replace the application's own header, so this is left out: let the application \
                    send it");
    }
    ResponseHeader::new(name, value).map_err(|_| NO_FIXED_HEADER)
}

/// The message for a header of responses that `headers` cannot have.
pub(super) const NO_FIXED_HEADER: &str =
    "`headers` sets or removes a header with one fixed text, so this is left out: let the application do this";

/// Reads a file for `users`. The error says why scrimp cannot use it.
pub(super) fn read_users(disk: &dyn Disk, path: &str) -> Result<Users, String> {
    if !path.starts_with('/') || path.contains(|c: char| c == '$' || c.is_control()) {
        return Err("its path is not fixed and absolute".to_owned());
    }
    disk.read(path).map_err(|error| error.to_string()).and_then(|text| text.parse()).map_err(|error| shown(&error))
}
