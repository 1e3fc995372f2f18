//! Translates the directives that become keys of an application or rule: limits, headers, addresses and passwords.

use std::collections::HashMap;
use std::num::{NonZeroU32, NonZeroU64};

use scrimp_model::app::{ClientRange, Clients, Rate, ResponseHeader};

use super::parse::Directive;
use super::scope::{duration, size};
use crate::Disk;
use crate::keys::{Keys, NO_FIXED_HEADER, header, read_users};
use crate::notes::{SourceLine, shown};
use crate::plan::Plan;
use crate::protection::LineId;

/// The default of `client_max_body_size`, in bytes.
const MAX_BODY: u64 = 1 << 20;
/// The default of `lb.temporary-files.max-size`, in bytes.
const TEMPORARY_BYTES: u64 = 1 << 30;
/// The seconds of `expires max`.
const EXPIRES_MAX: u64 = 315_360_000;

/// The definitions of the `http` block that keys depend on.
pub(super) struct Definitions<'a> {
    /// The rates of the zones that count by client address, by name.
    rates: HashMap<String, Rate>,
    /// Whether scrimp finds the same address of a client as all servers of nginx do.
    has_same_clients: bool,
    disk: &'a dyn Disk,
}

impl<'a> Definitions<'a> {
    pub(super) fn of(http: &[Directive], disk: &'a dyn Disk) -> Self {
        fn has_real_ip(block: &[Directive]) -> bool {
            block.iter().any(|one| one.name.contains("real_ip_") || has_real_ip(one.inner()))
        }
        let zone = |zone: &Directive| {
            let name = option(zone, "zone=")?.split(':').next()?.to_owned();
            let rate: Rate = option(zone, "rate=")?.replace("r/", "/").parse().ok()?;
            ["$binary_remote_addr", "$remote_addr"].contains(&zone.arg(0)).then_some((name, rate))
        };
        let rates = http.iter().filter(|one| one.name == "limit_req_zone").filter_map(zone).collect();
        let is_forwarded =
            |one: &Directive| one.name == "real_ip_header" && one.arg(0).eq_ignore_ascii_case("x-forwarded-for");
        let is_for_all = !http.iter().any(|one| has_real_ip(one.inner()));
        Self { rates, has_same_clients: !has_real_ip(http) || (is_for_all && http.iter().any(is_forwarded)), disk }
    }
}

/// Returns the value of an argument such as `zone=a`.
fn option<'d>(directive: &'d Directive, name: &str) -> Option<&'d str> {
    directive.args.iter().find_map(|argument| argument.strip_prefix(name))
}

/// The values of a block, with those that it inherits.
#[derive(Debug, Clone)]
pub(super) struct Values {
    /// All but the headers and the users.
    keys: Keys,
    added: Vec<ResponseHeader>,
    hidden: Vec<ResponseHeader>,
    /// The `Cache-Control` of `expires`.
    expires: Option<String>,
    /// The `deny` that `keys.clients` stands for.
    deny: Option<LineId>,
    /// The `auth_basic`.
    login: Option<(LineId, SourceLine)>,
    users_file: String,
    /// Whether `satisfy any` is set.
    needs_only_one: bool,
    /// The `client_max_body_size`, if it allows more than scrimp's temporary files take.
    large_body: Option<(SourceLine, String)>,
}

impl Default for Values {
    fn default() -> Self {
        let mut keys = Keys::default();
        keys.max_body = NonZeroU64::new(MAX_BODY);
        Self {
            keys,
            added: Vec::new(),
            hidden: Vec::new(),
            expires: None,
            deny: None,
            login: None,
            users_file: String::new(),
            needs_only_one: false,
            large_body: None,
        }
    }
}

impl Values {
    /// Begins a nested block. One with a directive of a list inherits nothing of that list.
    pub(super) fn enter(&mut self, block: &[Directive], definitions: &Definitions<'_>) {
        let has = |names: &[&str]| block.iter().any(|one| names.contains(&one.name.as_str()));
        if has(&["add_header"]) {
            self.added.clear();
        }
        if has(&["proxy_hide_header", "grpc_hide_header"]) {
            self.hidden.clear();
        }
        if has(&["limit_req"]) {
            self.keys.rate = None;
        }
        if has(&["allow", "deny"]) {
            let clients = clients(block).ok().filter(|clients| definitions.has_same_clients || clients.is_any());
            self.deny = block.iter().find(|one| one.name == "deny" && clients.is_some()).map(LineId::of);
            self.keys.clients = clients.filter(|clients| !clients.is_any());
        }
    }

    /// Translates a directive. Returns whether it is one of these.
    pub(super) fn apply(&mut self, directive: &Directive, definitions: &Definitions<'_>, plan: &mut Plan) -> bool {
        let (position, text, value) = (&directive.position, directive.text(), directive.arg(0));
        let result = match directive.name.as_str() {
            "client_max_body_size" => size(value).ok_or("this is not a size: set `max-body` yourself").map(|bytes| {
                self.keys.max_body = NonZeroU64::new(bytes);
                self.large_body = (bytes == 0 || bytes > TEMPORARY_BYTES).then(|| (position.clone(), text.clone()));
            }),
            "proxy_read_timeout" | "grpc_read_timeout" => {
                self.keys.response_timeout = plan.time(position, &text, "response-timeout", duration(value));
                Ok(())
            }
            "add_header" => self.add_header(value, directive.arg(1)),
            "proxy_hide_header" | "grpc_hide_header" => header(value, "").map(|header| self.hidden.push(header)),
            "expires" => self.expire(directive),
            "limit_req" => self.limit(directive, definitions),
            "auth_basic" => {
                self.login = (value != "off").then(|| (LineId::of(directive), position.clone()));
                Ok(())
            }
            "auth_basic_user_file" => {
                value.clone_into(&mut self.users_file);
                Ok(())
            }
            "satisfy" => {
                self.needs_only_one = value == "any";
                Ok(())
            }
            _ => return false,
        };
        if let Err(message) = result {
            plan.notes.list(position, &text, message);
        }
        true
    }

    fn add_header(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        // nginx sends no empty header.
        if value.is_empty() {
            return Ok(());
        }
        let new = header(name, value)?;
        match self.added.iter_mut().find(|old| old.lower_name() == new.lower_name()) {
            Some(old) if *old == new => {}
            Some(old) => *old = header(name, &format!("{}, {value}", old.value()))?,
            None => self.added.push(new),
        }
        Ok(())
    }

    fn expire(&mut self, directive: &Directive) -> Result<(), &'static str> {
        self.expires = None;
        self.expires = match directive.arg(0) {
            "off" => None,
            "max" => Some(format!("max-age={EXPIRES_MAX}")),
            time if time == "epoch" || time.starts_with('-') => Some("no-cache".to_owned()),
            time => {
                Some(format!("max-age={}", duration(time.trim_start_matches('+')).ok_or(NO_FIXED_HEADER)?.as_secs()))
            }
        };
        Ok(())
    }

    fn limit(&mut self, directive: &Directive, definitions: &Definitions<'_>) -> Result<(), &'static str> {
        let rate = option(directive, "zone=").and_then(|zone| definitions.rates.get(zone));
        let rate = *rate.ok_or("scrimp counts requests only for each client address, so this limit is left out")?;
        if self.keys.rate.is_some() {
            return Err("scrimp has one `rate` for a path: the first one counts");
        }
        // nginx's `burst` does not count the first request.
        let more = option(directive, "burst=").and_then(|burst| burst.parse::<u32>().ok()).unwrap_or(0);
        self.keys.rate = Some((rate, NonZeroU32::MIN.saturating_add(more.min(Rate::COUNT_MAX - 1))));
        Err(
            "this became `rate`: scrimp answers 429 and never delays a request, and each application and rule counts by \
             itself",
        )
    }

    /// Takes over from the location whose `try_files` leads here. nginx has checked the request there already.
    pub(super) fn follow(&mut self, first: &Self) {
        (self.keys.max_body, self.large_body) = (first.keys.max_body, first.large_body.clone());
        self.keys.rate = first.keys.rate.or(self.keys.rate);
        if self.deny.is_none() {
            (self.deny, self.keys.clients) = (first.deny, first.keys.clients.clone());
        }
        if self.login.is_none() {
            (self.login, self.users_file) = (first.login.clone(), first.users_file.clone());
        }
    }

    /// Returns the keys for a location that serves files.
    pub(super) fn for_files(&self) -> Self {
        let mut values = Self { hidden: Vec::new(), large_body: None, ..self.clone() };
        (values.keys.max_body, values.keys.response_timeout) = (None, None);
        values
    }

    /// Notes a limit on uploads that scrimp cannot reach while it buffers them.
    pub(super) fn check_buffering(&self, plan: &mut Plan) {
        if let Some((position, text)) = &self.large_body {
            let message = "scrimp buffers uploads in temporary files, 1GiB for all together: for larger ones, raise \
                           lb.temporary-files.max-size, or set buffer-requests = false";
            plan.notes.list(position, text, message);
        }
    }

    /// Returns the keys, and the lines of access control that they stand for.
    pub(super) fn keys(&self, definitions: &Definitions<'_>, plan: &mut Plan) -> (Keys, Vec<LineId>) {
        let (mut keys, mut enforced) = (self.keys.clone(), Vec::from_iter(self.deny));
        self.hidden.iter().chain(&self.added).for_each(|header| keys.set_header(header.clone()));
        if let Some(expires) = &self.expires {
            let more = self.added.iter().find(|header| header.lower_name() == "cache-control");
            let value = more.map_or_else(|| expires.clone(), |more| format!("{expires}, {}", more.value()));
            header("Cache-Control", &value).into_iter().for_each(|header| keys.set_header(header));
        }
        let Some((id, position)) = &self.login else { return (keys, enforced) };
        match read_users(definitions.disk, &self.users_file) {
            Ok(users) => {
                if self.needs_only_one && self.deny.is_some() {
                    let message = "scrimp asks for both the address and the password, not for one of them";
                    plan.notes.list(position, "satisfy any", message);
                }
                plan.add_users(position, "auth_basic", &users, &self.users_file);
                keys.users = Some(users);
                enforced.push(*id);
            }
            Err(error) => {
                let message = format!(
                    "this becomes `users` if auth_basic_user_file {} has bcrypt hashes, but scrimp cannot use it ({error}). \
                     Write its lines with `scrimp password NAME`, and run this again",
                    shown(&self.users_file)
                );
                plan.notes.list(position, "auth_basic", message);
            }
        }
        (keys, enforced)
    }
}

/// Returns the clients that the `allow` and `deny` of a block admit. The error is a line that `clients` cannot stand for:
/// all but a list of `allow` that ends with `deny all`.
pub(super) fn clients(block: &[Directive]) -> Result<Clients, &Directive> {
    let mut allowed = Vec::new();
    for rule in block {
        match (rule.name.as_str(), rule.arg(0)) {
            ("allow", "all") => break,
            ("allow", network) => match network.parse() {
                Ok(network @ ClientRange::Network(_)) => allowed.push(network),
                _ => return Err(rule),
            },
            ("deny", "all") => return allowed.try_into().map_err(|_| rule),
            ("deny", _) => return Err(rule),
            _ => {}
        }
    }
    Ok(Clients::any())
}
