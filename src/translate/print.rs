//! Writes a plan as a `config.toml`. Its comments say what to run on which machine.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::net::IpAddr;
use std::time::Duration;

use scrimp_model::app::{App, FixedHeaders, Protocol, Rule, Switch, Transport};
use scrimp_model::name::{PathPrefix, Weight};

use super::backend::{Backend, Host};
use super::plan::{Origin, Plan, Service, Setting};
use super::site::{Health, Local};

/// The scrimp weight for weight 1 of nginx and Caddy. Both are the default.
const WEIGHT_UNIT: u32 = 100;

/// The largest weight that scrimp accepts.
const WEIGHT_MAX: u32 = 1000;

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_instructions(f)?;
        self.write_join_commands(f)?;

        for (table, settings) in &self.settings {
            write!(f, "\n[{table}]\n")?;
            if settings.get("mode") == Some(&Setting::Text("off".to_owned())) {
                writeln!(f, "# Without this, scrimp gets certificates automatically and redirects to HTTPS.")?;
            }
            for (key, value) in settings {
                writeln!(f, "{key} = {value}")?;
            }
        }

        for (chain, key) in &self.certificates {
            write!(f, "\n[[lb.certificate]]\nchain = {}\nkey = {}\n", text(chain), text(key))?;
        }

        for service in self.services.iter().filter(|service| !service.serves_files()) {
            write!(f, "\n{}", self.service(service))?;
        }

        for service in self.services.iter().filter(|service| service.serves_files()) {
            writeln!(f, "\n# For the config.toml of the machine with these files, which runs `scrimp backend`:")?;
            for line in self.service(service).lines() {
                writeln!(f, "{}", format!("# {line}").trim_end())?;
            }
        }
        Ok(())
    }
}

/// The applications of a machine that could run scrimp.
#[derive(Default)]
struct Machine {
    /// The `--app` arguments for this machine's `scrimp join` command.
    specs: String,
    /// The names of the applications that need a configuration file, because `--app` cannot take a value with a comma.
    copied: Vec<String>,
}

impl Plan {
    /// Writes the opening comment, which says where to save the file and how to start scrimp.
    fn write_instructions(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = match self.origin {
            Origin::Nginx => "nginx",
            Origin::Caddy => "Caddy",
            Origin::ScrimplbBalancer | Origin::ScrimplbBackend => "scrimplb",
        };
        writeln!(f, "# Made by `scrimp translate` from the configuration of {from}.\n#")?;
        if !self.is_exact() {
            writeln!(
                f,
                "# Not complete: some requests get different responses than before. The messages list them.\n#"
            )?;
        }

        let is_balancer = self.origin != Origin::ScrimplbBackend;
        let machine = if is_balancer { "On the balancer" } else { "On this backend" };
        writeln!(f, "# {machine}, save this as /etc/scrimp/config.toml. Then run:")?;
        if is_balancer {
            writeln!(f, "#   scrimp keygen /etc/scrimp/cluster.key")?;
        } else {
            writeln!(f, "#   scp root@BALANCER:/etc/scrimp/cluster.key /etc/scrimp/")?;
        }
        writeln!(f, "#   scrimp check")?;

        let start = if is_balancer { "scrimp init" } else { "systemctl enable --now scrimp-backend" };
        writeln!(f, "# Stop {from}, and start the service with `{start}`.")
    }

    /// Writes a comment with the `scrimp join` command for each backend machine that could run scrimp.
    fn write_join_commands(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let machines = self.machines();
        if machines.is_empty() {
            return Ok(());
        }

        writeln!(
            f,
            "#\n# That serves the same machines as before, and nothing has to be installed on them. If you can install scrimp on\n\
             # them, they can also be drained, and new ones are found by themselves. For that, run `scrimp invite` on the\n\
             # balancer for each, run the machine's command, and paste that line into it. Then remove its address from\n\
             # `backends` below, and an [[app]] that has none left."
        )?;

        for (ip, Machine { specs, copied }) in machines {
            writeln!(f, "#\n# On {ip}:")?;
            if !specs.is_empty() {
                writeln!(f, "#   scrimp join -{specs}")?;
            }
            for name in copied {
                writeln!(
                    f,
                    "#   {name} has a value with a comma, which --app cannot have. Leave it in `backends`, or copy the [[app]] {name}\n\
                     #   to the config.toml of a machine that has joined, with its port there and without `backends`"
                )?;
            }
        }
        Ok(())
    }

    /// Returns the applications of each machine that could run scrimp. If a machine runs an application at several
    /// ports, that application is omitted and must stay in `backends`, because a node offers each application at one
    /// port only.
    fn machines(&self) -> BTreeMap<IpAddr, Machine> {
        let mut machines: BTreeMap<IpAddr, Machine> = BTreeMap::new();
        if self.origin == Origin::ScrimplbBackend {
            return machines;
        }

        // By default, balancers let backends claim only ports 80, 443 and 1024 or higher. Skip applications on other
        // ports.
        let is_allowed = |service: &&Service| matches!(service.app.listen.get(), 80 | 443 | 1024..);
        for Service { app, health, backends, .. } in self.services.iter().filter(is_allowed) {
            let weights = weights(backends);
            for (Backend { host, port, .. }, weight) in backends.iter().zip(weights) {
                // Skip backends that are given by host name: a name may stand for several machines, or for a container.
                let Host::Ip(ip) = host else { continue };
                let has_one_port = backends.iter().filter(|other| other.host == *host).count() == 1;
                if ip.is_loopback() || !has_one_port {
                    continue;
                }

                let machine = machines.entry(*ip).or_default();
                match self.spec(&App { port: *port, weight, ..app.clone() }, health.as_ref()) {
                    Some(spec) => write!(machine.specs, " --app {spec}").unwrap_or_default(),
                    None => machine.copied.push(app.name.to_string()),
                }
            }
        }
        machines
    }

    /// Returns the `[[app]]` of a service, with its rules.
    fn service(&self, service: &Service) -> String {
        let Service { app, health, backends, local, .. } = service;
        let mut lines = vec!["[[app]]".to_owned(), format!("name = \"{}\"", app.name)];
        lines.push(match local {
            Some(Local::Files { .. } | Local::File(_)) => "port = \"auto\"".to_owned(),
            Some(Local::Socket(path)) => format!("protocol = \"{}\"\nsocket = {}", app.protocol, text(path)),
            None => format!("protocol = \"{}\"\nport = {}", app.protocol, app.port),
        });
        lines.push(format!("listen = {}", app.listen));
        if !app.domains.is_empty() {
            lines.push(format!("domains = {}", Setting::Texts(texts(&app.domains))));
        }

        lines.extend(own_keys(app).iter().chain(&self.rule_keys(&app.settings.root)).map(Key::line));
        lines.extend(health.as_ref().map(health_line));

        if let Some(Local::Files { directory, fallback }) = local {
            lines.push(format!("files = {}", text(directory)));
            if let Some(file) = fallback {
                lines.push(format!("fallback = {}", text(file)));
            }
        } else if local.is_none() && self.origin != Origin::ScrimplbBackend {
            let line = |(backend, weight): (&Backend, Weight)| {
                let address = backend.address(app.port);
                if weight == Weight::default() { address } else { format!("{address},weight={}", weight.get()) }
            };
            let all = backends.iter().zip(weights(backends)).map(line).collect();
            lines.push(format!("backends = {}", Setting::Texts(all)));
        }

        for rule in &app.settings.rules {
            lines.push(format!("\n[[app.rule]]\npath = \"{}\"", rule.path));
            lines.extend(self.rule_keys(rule).iter().map(Key::line));
        }
        lines.join("\n") + "\n"
    }

    /// Returns the keys that a rule sets.
    fn rule_keys(&self, rule: &Rule) -> Vec<Key> {
        let Rule { max_body, response_timeout_ms, headers, rate, burst, clients, users, redirect, .. } = rule;
        let off = || "off".to_owned();
        let file = |users: &Switch<_>| {
            users.on().map_or_else(off, |all| self.user_files.get(all).cloned().unwrap_or_default())
        };
        let time = |millis: u32| humantime::format_duration(Duration::from_millis(millis.into())).to_string();
        let pairs = |key, headers: &FixedHeaders| {
            let pairs = headers.as_slice().iter().map(|header| (header.key(), header.value().to_owned()));
            (!headers.is_empty()).then(|| Key::Headers(key, pairs.collect()))
        };
        let list = |key, word, values: Vec<String>| (!values.is_empty()).then_some(Key::List(key, word, values));

        let respond = rule.respond.as_ref().map(|response| match response.on() {
            None => Key::Text("respond", off()),
            Some(fixed) if fixed.body().is_empty() => Key::Word("respond", fixed.status().to_string()),
            Some(fixed) => {
                Key::Word("respond", format!("{{ status = {}, body = {} }}", fixed.status(), text(fixed.body())))
            }
        });

        let keys = [
            rule.exact.then(|| Key::Word("exact", true.to_string())),
            list("extensions", "extension", rule.extensions.iter().map(ToString::to_string).collect()),
            list("methods", "method", rule.methods.iter().map(ToString::to_string).collect()),
            max_body.map(|bytes| Key::Text("max-body", bytes.on().map_or_else(off, |bytes| size(bytes.get())))),
            response_timeout_ms.map(|millis| Key::Text("response-timeout", time(millis.get()))),
            rate.map(|rate| Key::Text("rate", rate.to_string())),
            burst.map(|burst| Key::Word("burst", burst.to_string())),
            clients.as_ref().map(|clients| Key::List("clients", "client", texts(clients.ranges()))),
            users.as_ref().map(|users| Key::Text("users", file(users))),
            redirect.as_ref().map(|to| Key::Text("redirect", to.to_string())),
            respond,
            pairs("request-header", &rule.request_headers),
            pairs("header", headers),
        ];
        keys.into_iter().flatten().collect()
    }

    /// Formats an application as the argument of `--app`, quoted if a shell needs that. Returns `None` if a value has a
    /// comma, which `--app` uses as its separator.
    fn spec(&self, app: &App, health: Option<&Health>) -> Option<String> {
        // Omit the protocol only for HTTP on typical web ports. On ports that other services commonly use, `scrimp
        // check` wants it to be explicit.
        let is_usual = app.protocol == Protocol::Http && matches!(app.port.get(), 80 | 443 | 3000 | 8000..=8999);
        let protocol = if is_usual { String::new() } else { format!("/{}", app.protocol) };
        let mut parts = vec![format!("{}:{}{protocol}", app.name, app.port)];

        let default_listen = if app.protocol.transport() == Transport::Http { 80 } else { app.port.get() };
        if app.listen.get() != default_listen {
            parts.push(format!("listen={}", app.listen));
        }
        parts.extend(app.domains.iter().map(|domain| format!("domain={domain}")));
        if app.weight != Weight::default() {
            parts.push(format!("weight={}", app.weight.get()));
        }
        parts.extend(own_keys(app).iter().chain(&self.rule_keys(&app.settings.root)).flat_map(Key::parts));

        if let Some(Health { path, port, status, .. }) = health {
            parts.push(format!("health={path}"));
            parts.extend(port.map(|port| format!("health-port={port}")));
            parts.extend(status.iter().map(|status| format!("health-status={status}")));
        }

        for rule in &app.settings.rules {
            parts.push(format!("rule={}", rule.path));
            parts.extend(self.rule_keys(rule).iter().flat_map(Key::parts));
        }

        if parts.iter().any(|part| part.contains(',')) {
            return None;
        }

        let spec = parts.join(",");
        let is_plain = spec.bytes().all(|b| b.is_ascii_alphanumeric() || b",.:/=-_~".contains(&b));
        Some(if is_plain { spec } else { format!("'{}'", spec.replace('\'', r"'\''")) })
    }
}

/// A setting of an application or rule, with its name and value, ready to be printed as TOML or as part of `--app`.
enum Key {
    /// A setting's name and its string value, which is quoted in a TOML file.
    Text(&'static str, String),
    /// A value without quotes, such as a number or a flag.
    Word(&'static str, String),
    /// A setting with several values: its name in a TOML file, its singular name that `--app` repeats for each value,
    /// and the values.
    List(&'static str, &'static str, Vec<String>),
    /// A setting that lists HTTP headers: its singular name, to which a TOML file appends an `s`, and the names and
    /// values of the headers.
    Headers(&'static str, Vec<(String, String)>),
}

impl Key {
    /// Formats the key for a TOML file. Headers take one line each.
    fn line(&self) -> String {
        match self {
            Self::Text(key, value) => format!("{key} = {}", text(value)),
            Self::Word(key, value) => format!("{key} = {value}"),
            Self::List(key, _, values) => match values.as_slice() {
                [only] => format!("{key} = {}", text(only)),
                _ => format!("{key} = {}", Setting::Texts(values.clone())),
            },
            Self::Headers(key, all) => {
                let quoted = |name: &str| if name.starts_with('+') { text(name) } else { name.to_owned() };
                let lines = all.iter().map(|(name, value)| format!("{key}s.{} = {}", quoted(name), text(value)));
                lines.collect::<Vec<_>>().join("\n")
            }
        }
    }

    /// Returns the `key=value` parts for `--app`.
    fn parts(&self) -> Vec<String> {
        match self {
            Self::Text(key, value) | Self::Word(key, value) => vec![format!("{key}={value}")],
            Self::List(_, key, values) => values.iter().map(|value| format!("{key}={value}")).collect(),
            Self::Headers(key, all) => all.iter().map(|(name, value)| format!("{key}={name}:{value}")).collect(),
        }
    }
}

/// Returns the configuration keys of `app` that can be set only for a whole application, and not in one of its rules.
fn own_keys(app: &App) -> Vec<Key> {
    let settings = &app.settings;
    let word = |key, value: bool| Key::Word(key, value.to_string());

    let keys = [
        settings.canonical.as_ref().map(|host| Key::Text("canonical", host.to_string())),
        (!app.paths.iter().all(PathPrefix::is_root)).then(|| Key::List("path", "path", texts(&app.paths))),
        settings.strip_path.then(|| word("strip-path", true)),
        settings.keeps_location.then(|| word("rewrite-location", false)),
        settings.denies_dotfiles.then(|| Key::Text("dotfiles", "deny".to_owned())),
        settings.policy.map(|policy| Key::Text("policy", policy.as_str().to_owned())),
        settings.proxy_protocol.map(|version| Key::Text("proxy-protocol", version.as_str().to_owned())),
        settings.compress.then(|| word("compress", true)),
        settings.streams_requests().then(|| word("buffer-requests", false)),
    ];
    keys.into_iter().flatten().collect()
}

fn health_line(health: &Health) -> String {
    let Health { path, interval, port, status } = health;
    let more = [
        port.map(|port| format!(", port = {port}")),
        status.as_ref().map(|status| format!(", status = {}", text(status))),
        interval.map(|interval| format!(", interval = {}", Setting::Time(interval))),
    ];

    match more.into_iter().flatten().collect::<String>().as_str() {
        "" => format!("health = {}", text(path)),
        more => format!("health = {{ path = {}{more} }}", text(path)),
    }
}

fn texts(values: &[impl ToString]) -> Vec<String> {
    values.iter().map(ToString::to_string).collect()
}

/// Returns a number of bytes in the largest unit that divides it.
fn size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 5] =
        [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB"), (1 << 10, "KiB")];

    let (factor, unit) = UNITS.into_iter().find(|(factor, _)| bytes.is_multiple_of(*factor)).unwrap_or((1, "B"));
    format!("{}{unit}", bytes / factor)
}

/// Returns the weights in scrimp's scale, in which 100 is the default and 1000 the maximum.
fn weights(backends: &[Backend]) -> Vec<Weight> {
    let largest = backends.iter().map(|backend| backend.weight).max().unwrap_or(1).max(1);
    let are_equal = backends.iter().all(|backend| backend.weight == largest);

    // Multiply the old server's weights by `WEIGHT_UNIT`. If the largest would then exceed `WEIGHT_MAX`, scale all
    // weights so that it equals `WEIGHT_MAX` instead.
    let scaled = |weight: u32| {
        if are_equal {
            WEIGHT_UNIT
        } else if largest <= WEIGHT_MAX / WEIGHT_UNIT {
            weight * WEIGHT_UNIT
        } else {
            u32::try_from(u64::from(weight) * u64::from(WEIGHT_MAX) / u64::from(largest)).unwrap_or(WEIGHT_MAX)
        }
    };

    let weight = |backend: &Backend| u16::try_from(scaled(backend.weight).max(1)).ok()?.try_into().ok();
    backends.iter().map(|backend| weight(backend).unwrap_or_default()).collect()
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(is) => write!(f, "{is}"),
            Self::Number(number) => write!(f, "{number}"),
            Self::Text(value) => f.write_str(&text(value)),
            Self::Texts(values) => {
                write!(f, "[{}]", values.iter().map(|value| text(value)).collect::<Vec<_>>().join(", "))
            }
            Self::Time(time) => write!(f, "\"{}\"", humantime::format_duration(*time)),
        }
    }
}

/// Returns a quoted TOML string. It uses the JSON serializer, because JSON has the same escapes.
fn text(value: &str) -> String {
    serde_json::Value::from(value.replace('\u{7f}', "")).to_string()
}
