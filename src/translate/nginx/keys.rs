//! Translates the nginx directives that become settings of an application or rule: limits, headers, IP allowlists and
//! passwords.

use std::collections::HashMap;
use std::num::{NonZeroU32, NonZeroU64};

use scrimp_model::app::{ClientRange, Clients, FixedHeader, Rate};

use super::parse::Directive;
use super::scope::{duration, size};
use crate::FileSource;
use crate::keys::{Keys, NO_FIXED_HEADER, header, read_users};
use crate::notes::{Line, shown};
use crate::plan::Plan;

/// The default of `client_max_body_size`, in bytes.
const MAX_BODY: u64 = 1 << 20;

/// The lifetime that `expires max` sets, in seconds (ten years).
const EXPIRES_MAX: u64 = 315_360_000;

const RATE: &str =
    "this became `rate`: scrimp returns 429 and never delays a request, and each application and rule counts by itself";
const OTHER_ADDRESS: &str = "scrimp finds a client's address as `real_ip_header X-Forwarded-For` with `real_ip_recursive on` \
    in the block http does, and nginx may find another";

/// The definitions in nginx's `http` block that are needed to translate rate limits and access control.
pub(super) struct Definitions<'a> {
    /// The rates of the `limit_req_zone` directives that count by client address, by zone name.
    rates: HashMap<String, Rate>,
    /// Whether scrimp would determine a request's client address in the same way as every nginx `server` block does
    /// with its `real_ip_*` directives.
    has_same_clients: bool,
    file_source: &'a dyn FileSource,
}

impl<'a> Definitions<'a> {
    pub(super) fn of(http: &[Directive], file_source: &'a dyn FileSource) -> Self {
        fn has_real_ip(block: &[Directive]) -> bool {
            block.iter().any(|directive| directive.name.contains("real_ip_") || has_real_ip(directive.inner()))
        }

        let zone = |zone: &Directive| {
            let name = option(zone, "zone=")?.split(':').next()?.to_owned();
            let rate: Rate = option(zone, "rate=")?.replace("r/", "/").parse().ok()?;
            ["$binary_remote_addr", "$remote_addr"].contains(&zone.arg(0)).then_some((name, rate))
        };
        let rates = http.iter().filter(|directive| directive.name == "limit_req_zone").filter_map(zone).collect();

        let uses_forwarded_for = http.iter().any(|directive| {
            directive.name == "real_ip_header" && directive.arg(0).eq_ignore_ascii_case("x-forwarded-for")
        });
        let is_for_all_servers = !http.iter().any(|directive| has_real_ip(directive.inner()));
        // scrimp skips trusted proxies when it takes the client address from `X-Forwarded-For`. nginx does that only
        // with `real_ip_recursive`, and otherwise takes the header's last address.
        let is_recursive =
            http.iter().any(|directive| directive.name == "real_ip_recursive" && directive.arg(0) == "on");
        let has_same_clients = !has_real_ip(http) || (is_for_all_servers && is_recursive && uses_forwarded_for);

        Self { rates, has_same_clients, file_source }
    }
}

/// Returns the value of an argument such as `zone=a`. `name` includes the equals sign.
fn option<'d>(directive: &'d Directive, name: &str) -> Option<&'d str> {
    directive.args.iter().find_map(|argument| argument.strip_prefix(name))
}

/// The translated settings of an nginx block, including those that it inherits.
#[derive(Debug, Clone, Default)]
pub(super) struct Values {
    /// All translated settings except the headers and `users`, which `Self::keys` adds.
    pub(super) keys: Keys,
    /// The `add_header` directives.
    added: Vec<Directive>,
    /// The headers that `proxy_hide_header` removes.
    hidden: Vec<FixedHeader>,
    /// The value of the `Cache-Control` header that `expires` sets.
    expires: Option<String>,
    /// An `allow` or `deny` line that the key `clients` cannot express, and the reason.
    deny: Option<(Line, &'static str)>,
    has_address_rules: bool,
    /// The `auth_basic` line, if the block requires a password.
    login: Option<Line>,
    users_file: String,
    /// Whether nginx's `satisfy any` is set: a client needs either an allowed address or a password, not both.
    needs_only_one: bool,
}

impl Values {
    /// Returns the defaults of nginx.
    pub(super) fn new() -> Self {
        let mut values = Self::default();
        values.keys.max_body = NonZeroU64::new(MAX_BODY);
        values
    }

    /// Starts a nested block. As in nginx, a block with its own `add_header`, `proxy_hide_header`, `limit_req` or
    /// address rules inherits none of that kind.
    pub(super) fn enter(&mut self, block: &[Directive], definitions: &Definitions<'_>) {
        let find = |names: &[&str]| block.iter().rfind(|directive| names.contains(&directive.name.as_str()));
        if find(&["add_header"]).is_some() {
            self.added.clear();
        }
        if find(&["proxy_hide_header"]).is_some() {
            self.hidden.clear();
        }
        if find(&["limit_req"]).is_some() {
            self.keys.rate = None;
        }

        if let Some(last) = find(&["allow", "deny"]) {
            let clients = clients(block);
            self.deny = match &clients {
                Err(line) => Some((line.line(), "`clients` lists the addresses that may pass, and no others")),
                Ok(all) if definitions.has_same_clients || all.is_any() || *all == Clients::none() => None,
                Ok(_) => Some((last.line(), OTHER_ADDRESS)),
            };
            self.keys.clients = clients.ok().filter(|clients| !clients.is_any());
            self.has_address_rules = true;
        }
    }

    /// Translates a directive that becomes a setting of an application or rule. Returns `false` for any other
    /// directive.
    pub(super) fn apply(&mut self, directive: &Directive, definitions: &Definitions<'_>, plan: &mut Plan) -> bool {
        let position = &directive.position;
        let text = directive.text();
        let value = directive.arg(0);

        let mut result = Ok(());
        match directive.name.as_str() {
            "client_max_body_size" => {
                let bytes = size(value);
                self.keys.max_body = bytes.and_then(NonZeroU64::new);
                if bytes.is_none() {
                    result = Err("this is not a size: set `max-body` yourself");
                }
            }
            "proxy_read_timeout" | "grpc_read_timeout" => {
                self.keys.response_timeout = plan.time(position, &text, "response-timeout", duration(value));
            }
            "proxy_request_buffering" => self.keys.streams_requests = value == "off",
            "gzip" | "brotli" | "zstd" => self.keys.compress = value == "on",
            "add_header" => self.added.push(directive.clone()),
            "proxy_hide_header" => result = header(value, "").map(|header| self.hidden.push(header)),
            "expires" => result = self.expire(directive),
            "limit_req" => {
                result = self.limit(directive, definitions);
                if result.is_ok() {
                    plan.notes.advise(position, &text, RATE);
                }
            }
            "auth_basic" => self.login = (value != "off").then(|| directive.line()),
            "auth_basic_user_file" => value.clone_into(&mut self.users_file),
            "satisfy" => self.needs_only_one = value == "any",
            _ => return false,
        }

        if let Err(message) = result {
            plan.notes.weaken(position, &text, message);
        }
        true
    }

    /// Translates nginx's `expires`. The error is a message for the report.
    fn expire(&mut self, directive: &Directive) -> Result<(), &'static str> {
        // Clear the `expires` value inherited from the outer block first, so that it does not apply if this directive
        // cannot be translated.
        self.expires = None;
        self.expires = match directive.arg(0) {
            "off" => None,
            "max" => Some(format!("max-age={EXPIRES_MAX}")),
            _ if directive.args.len() > 1 => return Err(NO_FIXED_HEADER),
            time if time == "epoch" || time.starts_with('-') => Some("no-cache".to_owned()),
            time => {
                Some(format!("max-age={}", duration(time.trim_start_matches('+')).ok_or(NO_FIXED_HEADER)?.as_secs()))
            }
        };
        Ok(())
    }

    /// Translates nginx's `limit_req`. The error is a message for the report.
    fn limit(&mut self, directive: &Directive, definitions: &Definitions<'_>) -> Result<(), &'static str> {
        let rate = option(directive, "zone=").and_then(|zone| definitions.rates.get(zone));
        let rate = *rate.ok_or("scrimp counts requests only for each client address, so this limit is left out")?;
        if self.keys.rate.is_some() {
            return Err("scrimp has one `rate` for a path: the first one counts");
        }

        // Add 1 to nginx's `burst`: unlike scrimp's, it does not count the first request.
        let more = option(directive, "burst=").and_then(|burst| burst.parse::<u32>().ok()).unwrap_or(0);
        self.keys.rate = Some((rate, NonZeroU32::MIN.saturating_add(more.min(Rate::COUNT_MAX - 1))));
        Ok(())
    }

    pub(super) fn hides_headers(&self) -> bool {
        !self.hidden.is_empty()
    }

    /// Returns the settings without access control (`clients` and `users`). Use them for nginx's `return` directive,
    /// which runs before the access checks.
    pub(super) fn open_keys(&self, plan: &mut Plan) -> Keys {
        let mut keys = self.keys.clone();
        keys.clients = None;

        let expires = self.expires.iter().filter_map(|value| header("Cache-Control", value).ok());
        for header in self.hidden.iter().cloned().chain(expires) {
            keys.set_header(header);
        }

        for line in &self.added {
            if let Err(message) = keys.add_header(line.arg(0), line.arg(1)) {
                plan.notes.weaken(&line.position, &line.text(), message);
            }
        }
        keys
    }

    /// Returns all scrimp settings that an nginx block translates to. The error is an access control directive that
    /// scrimp cannot express, and the reason.
    pub(super) fn keys(&self, definitions: &Definitions<'_>, plan: &mut Plan) -> Result<Keys, (Line, &'static str)> {
        let mut keys = self.open_keys(plan);
        if let Some(unsupported) = &self.deny {
            return Err(unsupported.clone());
        }
        keys.clients.clone_from(&self.keys.clients);

        let Some(login @ Line { position, .. }) = &self.login else { return Ok(keys) };
        let users = read_users(definitions.file_source, &self.users_file).map_err(|error| {
            let message = format!(
                "this becomes `users` if auth_basic_user_file {} has bcrypt hashes, but scrimp cannot use it ({error}). \
                 Write its lines with `scrimp password NAME`, and run this again",
                shown(&self.users_file)
            );
            plan.notes.list(position, "auth_basic", message);
            (login.clone(), "scrimp cannot use the file with the passwords")
        })?;

        if self.needs_only_one && self.has_address_rules {
            let message = "scrimp requires both the address and the password, not just one of them";
            plan.notes.list(position, "satisfy any", message);
        }

        plan.add_users(position, "auth_basic", &users, &self.users_file);
        keys.users = Some(users);
        Ok(keys)
    }
}

/// Returns the clients that the `allow` and `deny` directives of a block admit. The key `clients` can only express a
/// list of `allow` that ends with `deny all`. The error is the first line that does not fit this form.
pub(super) fn clients(block: &[Directive]) -> Result<Clients, &Directive> {
    let mut allowed = Vec::new();
    for rule in block {
        match (rule.name.as_str(), rule.arg(0)) {
            ("allow", "all") => break,
            ("allow", network) => match network.parse() {
                Ok(network @ ClientRange::Network(_)) => allowed.push(network),
                _ => return Err(rule),
            },
            ("deny", "all") if allowed.is_empty() => return Ok(Clients::none()),
            ("deny", "all") => return allowed.try_into().map_err(|_| rule),
            ("deny", _) => return Err(rule),
            _ => {}
        }
    }
    Ok(Clients::any())
}
