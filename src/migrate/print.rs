//! Writes a plan as a `scrimp.toml`. Its comments say what to run on which machine.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::net::IpAddr;

use scrimp_model::app::{App, Clients, Protocol, Transport};
use scrimp_model::name::{PathPrefix, Weight};

use super::backend::{Backend, Host};
use super::plan::{Health, Origin, Plan, Service, Setting};

/// Weights of nginx and Caddy begin at 1, and scrimp's default weight is 100.
const WEIGHT_UNIT: u32 = 100;
const WEIGHT_MAX: u32 = 1000;

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.head(f)?;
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
        self.services.iter().try_for_each(|service| self.service(f, service))
    }
}

impl Plan {
    fn head(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, role) = match self.origin {
            Origin::Nginx => ("nginx", "lb"),
            Origin::Caddy => ("Caddy", "lb"),
            Origin::ScrimplbBalancer => ("scrimplb", "lb"),
            Origin::ScrimplbBackend => ("scrimplb", "backend"),
        };
        let machine = if role == "lb" { "On the balancer" } else { "On this backend" };
        writeln!(f, "# Made by `scrimp migrate` from the configuration of {from}.\n#")?;
        if self.has_protected_routes {
            writeln!(f, "# Not complete: applications that {from} protected are left out. The messages name them.\n#")?;
        }
        writeln!(f, "# {machine}, save this as /etc/scrimp/scrimp.toml. Then run:")?;
        if role == "lb" {
            writeln!(f, "#   scrimp keygen /etc/scrimp/cluster.key")?;
        } else {
            writeln!(f, "#   scp root@BALANCER:/etc/scrimp/cluster.key /etc/scrimp/")?;
        }
        writeln!(f, "#   scrimp check")?;
        writeln!(f, "# Stop {from} and start `scrimp {role}`.")?;
        let machines = self.machines();
        if machines.is_empty() {
            return Ok(());
        }
        writeln!(
            f,
            "#\n# That serves the same machines as before, and nothing has to be installed on them. If you can install scrimp on\n\
             # them, they can also be drained, and new ones are found by themselves. For that, copy /etc/scrimp/cluster.key to\n\
             # each, and run its command. Write the balancer's address for BALANCER. Then remove the machine's address from\n\
             # `backends` below, and an [[app]] that has none left."
        )?;
        for (ip, specs) in machines {
            writeln!(f, "#\n# On {ip}:\n#   scrimp backend --seed BALANCER:7377{specs}")?;
        }
        Ok(())
    }

    /// Returns the `--app` arguments for each machine that could run scrimp. A node offers an application only at one
    /// port, so machines on which it runs several times stay in the list.
    fn machines(&self) -> BTreeMap<IpAddr, String> {
        let mut machines: BTreeMap<IpAddr, String> = BTreeMap::new();
        if self.origin == Origin::ScrimplbBackend {
            return machines;
        }
        // By default, balancers let backends offer only these ports.
        let is_allowed = |service: &&Service| matches!(service.app.listen.get(), 80 | 443 | 1024..);
        for Service { app, health, backends, .. } in self.services.iter().filter(is_allowed) {
            let weights = weights(backends);
            for (Backend { host, port, .. }, weight) in backends.iter().zip(weights) {
                // A name may stand for several machines, or for a container.
                let Host::Ip(ip) = host else { continue };
                if !ip.is_loopback() && backends.iter().filter(|other| other.host == *host).count() == 1 {
                    let spec = spec(&App { port: *port, weight, ..app.clone() }, health.as_ref());
                    write!(machines.entry(*ip).or_default(), " --app {spec}").unwrap_or_default();
                }
            }
        }
        machines
    }

    fn service(&self, f: &mut fmt::Formatter<'_>, service: &Service) -> fmt::Result {
        let Service { app, health, backends, .. } = service;
        write!(f, "\n[[app]]\nname = \"{}\"\n", app.name)?;
        writeln!(f, "protocol = \"{}\"\nport = {}\nlisten = {}", app.protocol, app.port, app.listen)?;
        if !app.domains.is_empty() {
            let domains = app.domains.iter().map(ToString::to_string).collect();
            writeln!(f, "domains = {}", Setting::Texts(domains))?;
        }
        if app.paths != [PathPrefix::root()] {
            writeln!(f, "path = \"{}\"", app.paths_text())?;
        }
        if let Some(policy) = app.settings.policy {
            writeln!(f, "policy = \"{}\"", policy.as_str())?;
        }
        if let Some(version) = app.settings.proxy_protocol {
            writeln!(f, "proxy-protocol = \"{}\"", version.as_str())?;
        }
        if app.settings.compress {
            writeln!(f, "compress = true")?;
        }
        if app.settings.streams_requests() {
            writeln!(f, "buffer-requests = false")?;
        }
        match clients(app).as_slice() {
            [] => {}
            [only] => writeln!(f, "clients = {}", text(only))?,
            several => writeln!(f, "clients = {}", Setting::Texts(several.to_vec()))?,
        }
        match health {
            Some(Health { path, interval: Some(interval) }) => {
                writeln!(f, "health = {{ path = {}, interval = {} }}", text(path), Setting::Time(*interval))?;
            }
            Some(Health { path, interval: None }) => writeln!(f, "health = {}", text(path))?,
            None => {}
        }
        if self.origin == Origin::ScrimplbBackend {
            return Ok(());
        }
        let line = |(backend, weight): (&Backend, Weight)| {
            let address = backend.address(app.port);
            if weight == Weight::default() { address } else { format!("{address},weight={}", weight.get()) }
        };
        let lines = backends.iter().zip(weights(backends)).map(line).collect();
        writeln!(f, "backends = {}", Setting::Texts(lines))
    }
}

/// Returns the entries of `clients`, if it is set.
fn clients(app: &App) -> Vec<String> {
    app.settings.clients.iter().flat_map(Clients::ranges).map(ToString::to_string).collect()
}

/// Returns the weights in scrimp's scale, in which 100 is the default and 1000 the maximum.
fn weights(backends: &[Backend]) -> Vec<Weight> {
    let most = backends.iter().map(|backend| backend.weight).max().unwrap_or(1).max(1);
    let is_equal = backends.iter().all(|backend| backend.weight == most);
    let scaled = |weight: u32| {
        if is_equal {
            WEIGHT_UNIT
        } else if most <= WEIGHT_MAX / WEIGHT_UNIT {
            weight * WEIGHT_UNIT
        } else {
            u32::try_from(u64::from(weight) * u64::from(WEIGHT_MAX) / u64::from(most)).unwrap_or(WEIGHT_MAX)
        }
    };
    let weight = |backend: &Backend| u16::try_from(scaled(backend.weight).max(1)).ok()?.try_into().ok();
    backends.iter().map(|backend| weight(backend).unwrap_or_default()).collect()
}

/// Returns an application as `--app` takes it, in quotes if a shell needs them.
fn spec(app: &App, health: Option<&Health>) -> String {
    let mut spec = format!("{}:{}", app.name, app.port);
    let mut add = |text: String| spec.push_str(&text);
    // On ports that other services commonly use, `scrimp check` wants the protocol HTTP to be explicit.
    let is_usual = matches!(app.port.get(), 80 | 443 | 3000 | 8000..=8999);
    if app.protocol != Protocol::Http || !is_usual {
        add(format!("/{}", app.protocol));
    }
    let usual = if app.protocol.transport() == Transport::Http { 80 } else { app.port.get() };
    if app.listen.get() != usual {
        add(format!(",listen={}", app.listen));
    }
    app.domains.iter().for_each(|domain| add(format!(",domain={domain}")));
    if app.paths != [PathPrefix::root()] {
        add(format!(",path={}", app.paths_text()));
    }
    if app.weight != Weight::default() {
        add(format!(",weight={}", app.weight.get()));
    }
    if let Some(policy) = app.settings.policy {
        add(format!(",policy={}", policy.as_str()));
    }
    if let Some(version) = app.settings.proxy_protocol {
        add(format!(",proxy-protocol={}", version.as_str()));
    }
    if app.settings.compress {
        add(",compress=true".to_owned());
    }
    if app.settings.streams_requests() {
        add(",buffer-requests=false".to_owned());
    }
    clients(app).iter().for_each(|client| add(format!(",client={client}")));
    if let Some(health) = health {
        add(format!(",health={}", health.path));
    }
    let is_plain = spec.bytes().all(|b| b.is_ascii_alphanumeric() || b",.:/=-_~".contains(&b));
    if is_plain { spec } else { format!("'{}'", spec.replace('\'', r"'\''")) }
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

/// Returns a quoted TOML string. JSON has the same escapes.
fn text(value: &str) -> String {
    serde_json::Value::from(value.replace('\u{7f}', "")).to_string()
}
