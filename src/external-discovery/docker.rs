//! Containers of Docker or Podman that have the label `scrimp.app`.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use scrimp_model::Failure;
use scrimp_model::app::Transport;
use scrimp_model::name::Port;
use scrimp_sys::http_client::{Body, Client, ExchangeError, Route};
use scrimp_sys::tls_client::Trust;
use serde_json::{Map, Value};

use super::connection;
use super::provider::{Listing, Provider, READ_INTERVAL, Work};

/// The label whose value describes the applications of a container.
const LABEL: &str = "scrimp.app";

/// The label that is `True` for the one-off containers of `docker compose run`. These must be skipped, because they
/// inherit all other labels of their service.
const ONE_OFF: &str = "com.docker.compose.oneoff";

/// The JSON field that scrimp adds to each container in the response of Docker or Podman. It holds the value that the
/// container's image has for the label [`LABEL`].
const IMAGE_LABEL: &str = "scrimp.image-label";

/// The JSON field that scrimp adds to a container's description if Docker or Podman lists no networks for it. It holds
/// the container's network mode, such as `host` or `none`.
const NETWORK_MODE: &str = "scrimp.network-mode";

/// The JSON field that scrimp adds to each container. It is true if the container is in the list [`UNHEALTHY`].
const IS_UNHEALTHY: &str = "scrimp.is-unhealthy";

/// The default socket of Docker. Podman provides it too if `podman-docker` is installed.
const SOCKET: &str = "/var/run/docker.sock";

/// The API path that lists the containers with the label `scrimp.app`.
const CONTAINERS: &str = "/containers/json?filters=%7B%22label%22%3A%5B%22scrimp.app%22%5D%7D";

/// The API path that lists the containers whose health is `starting` or `unhealthy`. Podman shows the health only in
/// the inspection of a container, and this filter saves one inspection for each container at each event.
const UNHEALTHY: &str = "/containers/json?filters=%7B%22health%22%3A%5B%22starting%22%2C%22unhealthy%22%5D%7D";

/// The API path that streams the events that may change the list of containers: `start`, `die` and `health_status`. For
/// Podman 4, it also includes `died`, and has no filter for labels, which that version does not support.
const EVENTS: &str = "/events?filters=%7B%22type%22%3A%5B%22container%22%5D%2C%22event%22%3A%5B%22start%22%2C%22die%22%2C%22died%22%2C%22health_status%22%5D%7D";

/// Time after an event during which the list of containers may still be outdated. Docker reports that a container has
/// exited before it releases the container's network and updates the list.
const SETTLED_AFTER: Duration = Duration::from_secs(3);

/// Interval at which the list of containers is polled for [`SETTLED_AFTER`] after a Docker event, because the list may
/// lag behind the event.
const UNSETTLED_INTERVAL: Duration = Duration::from_millis(300);

/// A container engine, Docker or Podman, identified by its API socket. It is written `docker:` or `docker://SOCKET`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Engine {
    socket: PathBuf,
}

impl FromStr for Engine {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let socket = match text.strip_prefix("docker:") {
            Some("") => SOCKET,
            Some(rest) => rest.strip_prefix("//").unwrap_or_default(),
            None => "",
        };

        if socket.starts_with('/') {
            Ok(Self { socket: socket.into() })
        } else {
            Err(format!("{:?} is not docker: or docker:///PATH/OF/SOCKET", scrimp_model::redact::url(text)))
        }
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.socket.as_os_str() == SOCKET {
            return f.write_str("docker:");
        }
        write!(f, "docker://{}", self.socket.display())
    }
}

/// Reads the containers from Docker or Podman. Unlike other discovery providers, it does not return one backend per
/// line, but the engine's JSON response with the fields [`IMAGE_LABEL`], [`IS_UNHEALTHY`] and [`NETWORK_MODE`] added.
/// [`Container::read_all`] parses that.
pub(super) struct Docker {
    engine: Engine,
    client: Client,
    /// The API version with which each path begins, such as `/v1.52`. It is empty if the engine reports none.
    version: String,
    /// The stream of the engine's events since the last read.
    events: Option<Body>,
    /// When the last event arrived.
    event_at: Option<Instant>,
    /// Caches the value of [`LABEL`] in each image in use, by the id of the image. That is safe, because an image never
    /// changes.
    image_labels: HashMap<String, Value>,
}

impl Docker {
    pub(super) fn new(engine: Engine) -> Self {
        let client = Client::new(&Route::Socket(engine.socket.clone()), &Trust::default(), None);
        Self { engine, client, version: String::new(), events: None, event_at: None, image_labels: HashMap::new() }
    }

    async fn send(&self, path: &str) -> Result<Response<Body>, Failure> {
        let request = Request::get(format!("http://docker{}{path}", self.version)).body(Bytes::new());
        let response = self.client.send_idempotent(&request.map_err(|error| error.to_string())?).await;
        response.map_err(|error| match error {
            ExchangeError::Connect(cause) => Failure::new(
                format!("cannot connect to {}: {cause}", self.engine.socket.display()),
                "start Docker or podman.socket, and let scrimp's user use that socket, see guides/containers.md",
            ),
            error => error.to_string().into(),
        })
    }

    async fn get(&self, path: &str) -> Result<Response<Body>, Failure> {
        connection::require_ok(Ok(self.send(path).await?)).await
    }

    /// Chooses the engine's own API version. Docker has deprecated requests without a version, and no fixed version
    /// suits all engines, because Docker 29 rejects old ones.
    async fn negotiate_version(&mut self) -> Result<(), Failure> {
        self.version.clear();
        let response = self.send("/_ping").await?;

        let version = response.headers().get("api-version").and_then(|version| version.to_str().ok());
        if let Some(version) = version
            && version.split('.').all(|number| number.parse::<u16>().is_ok())
        {
            self.version = format!("/v{version}");
        }
        Ok(())
    }

    /// Returns the ids of the containers whose health check fails, or has not passed yet.
    async fn unhealthy_ids(&self) -> Result<HashSet<String>, Failure> {
        let response = connection::read_json(self.get(UNHEALTHY).await?).await?;
        let containers = response.as_array().ok_or("the response is not a list of containers")?;
        Ok(containers.iter().filter_map(|container| container["Id"].as_str()).map(str::to_owned).collect())
    }

    /// Returns the engine's details about the object with this `id`. `kind` is `containers` or `images`. Returns JSON
    /// `null` if there is no such object.
    async fn inspect(&self, kind: &str, id: &str) -> Result<Value, Failure> {
        if id.is_empty() {
            return Ok(Value::Null);
        }

        let response = self.send(&format!("/{kind}/{id}/json")).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(Value::Null);
        }
        connection::read_json(connection::require_ok(Ok(response)).await?).await
    }

    async fn read_text(&mut self) -> Result<String, Failure> {
        // Negotiate at each read, because the engine may have been upgraded.
        self.negotiate_version().await?;

        // Subscribe to the events before listing the containers, so that no change in between is missed.
        self.events = Some(self.get(EVENTS).await?.into_body());
        let mut response = connection::read_json(self.get(CONTAINERS).await?).await?;

        // Read the health last. Otherwise a container that starts between the two requests would count as healthy.
        let unhealthy = self.unhealthy_ids().await?;

        let mut in_use = HashSet::new();
        for container in response.as_array_mut().into_iter().flatten().filter(|container| container.is_object()) {
            let id = container["Id"].as_str().unwrap_or_default().to_owned();
            let image = container["ImageID"].as_str().unwrap_or_default().to_owned();
            container[IS_UNHEALTHY] = unhealthy.contains(&id).into();

            if !self.image_labels.contains_key(&image) {
                let label = self.inspect("images", &image).await?["Config"]["Labels"][LABEL].clone();
                self.image_labels.insert(image.clone(), label);
            }
            container[IMAGE_LABEL] = self.image_labels[&image].clone();
            in_use.insert(image);

            // Podman 4 lists no networks in three cases: the host's network, no network, and a rootless container. Look
            // up the network mode to tell them apart.
            if container["NetworkSettings"]["Networks"].as_object().is_none_or(Map::is_empty) {
                container[NETWORK_MODE] = self.inspect("containers", &id).await?["HostConfig"]["NetworkMode"].clone();
            }
        }

        self.image_labels.retain(|image, _| in_use.contains(image));
        Ok(response.to_string())
    }
}

impl Provider for Docker {
    fn read(&mut self) -> Work<'_, Listing> {
        // The list is authoritative: if the engine reports no containers, they are really gone.
        Box::pin(async { Ok(Listing { is_authoritative: true, ..self.read_text().await?.into() }) })
    }

    fn changed(&mut self) -> Work<'_, ()> {
        Box::pin(async {
            let events = self.events.as_mut().ok_or("there are no events")?;
            let event = events.chunk().await.map_err(|error| error.to_string())?;
            self.event_at = Some(Instant::now());
            match event {
                Some(_) => Ok(()),
                None => Err("the event stream was closed".into()),
            }
        })
    }

    fn interval(&self) -> Duration {
        let is_settled = self.event_at.is_none_or(|at| at.elapsed() > SETTLED_AFTER);
        if is_settled { READ_INTERVAL } else { UNSETTLED_INTERVAL }
    }
}

/// The containers of an engine that have the label `scrimp.app`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Containers {
    /// The containers from the last successful read.
    pub all: Vec<Container>,
    /// Why the engine currently cannot be read. `None` if the last read succeeded.
    pub problem: Option<Failure>,
    /// When the last successful read took place. `None` before the first one.
    pub read_at: Option<SystemTime>,
}

/// A running container with the label `scrimp.app`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    /// The name of the container.
    pub name: String,
    /// The value of the label `scrimp.app`.
    apps: String,
    /// Whether the container's image has the label `scrimp.app` with the same value.
    is_label_inherited: bool,
    /// Whether the container's own health check passes. True if it has none.
    pub is_healthy: bool,
    /// Whether the container uses the host's network, so that its ports are those of this machine.
    has_host_network: bool,
    published: Vec<PublishedPort>,
}

/// A port of this machine that is forwarded to a port of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PublishedPort {
    inside: u64,
    outside: Port,
    transport: String,
    /// The host IP address at which the container's port is published. `None` for all addresses.
    address: Option<IpAddr>,
}

impl Container {
    /// Parses the engine's JSON list of containers. Skips the one-off containers of `docker compose run`.
    ///
    /// # Errors
    /// If the response is not a list of containers.
    pub fn read_all(response: &str) -> Result<Vec<Self>, String> {
        let response = connection::parse_json(response.as_bytes())?;
        let containers = response.as_array().ok_or("the response is not a list of containers")?;
        Ok(containers.iter().filter_map(Self::read).collect())
    }

    fn read(container: &Value) -> Option<Self> {
        let networks = &container["NetworkSettings"]["Networks"];
        let labels = &container["Labels"];
        if labels[ONE_OFF].as_str().is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return None;
        }

        // Docker also writes the health into `Status`. That covers a container that has exited between the two lists.
        let status = container["Status"].as_str().unwrap_or_default();
        let has_bad_status = ["(unhealthy)", "(health: starting)"].iter().any(|state| status.contains(state));

        Some(Self {
            name: container["Names"][0].as_str().unwrap_or("?").trim_start_matches('/').to_owned(),
            apps: labels[LABEL].as_str()?.to_owned(),
            is_label_inherited: container[IMAGE_LABEL] == labels[LABEL],
            is_healthy: !has_bad_status && container[IS_UNHEALTHY] != true,
            has_host_network: container[NETWORK_MODE] == "host" || networks.get("host").is_some(),
            published: container["Ports"].as_array().into_iter().flatten().filter_map(PublishedPort::read).collect(),
        })
    }

    /// Returns the applications in the label `scrimp.app`, each in the syntax of `--app`.
    ///
    /// # Errors
    /// If the label is inherited from the image, because the author of an image must not choose domains and ports. The
    /// error includes a suggested fix for the user.
    pub fn apps(&self) -> Result<impl Iterator<Item = &str>, Failure> {
        if self.is_label_inherited {
            return Err(Failure::new(
                format!("the label {LABEL} comes from the image, and is ignored"),
                "remove it there, and start the container with --label",
            ));
        }
        Ok(self.apps.split_whitespace())
    }

    /// Returns the address and the port of this machine at which a port of the container is published. The address is
    /// `None` if the port is published at all addresses.
    ///
    /// # Errors
    /// If the port is not published. The error includes a suggested fix for the user.
    pub fn published_port(&self, port: Port, transport: Transport) -> Result<(Option<IpAddr>, Port), Failure> {
        if self.has_host_network {
            return Ok((None, port));
        }

        let protocol = if transport == Transport::Udp { "udp" } else { "tcp" };
        let is_match =
            |published: &&PublishedPort| published.inside == u64::from(port.get()) && published.transport == protocol;

        // A port can be listed several times, such as for IPv4 and IPv6. Prefer all addresses, and loopback last.
        let matching = self.published.iter().filter(is_match);
        let Some(widest) = matching.min_by_key(|published| published.address.map(|ip| ip.is_loopback())) else {
            let suffix = if protocol == "udp" { "/udp" } else { "" };
            return Err(Failure::new(
                format!("port {port} is not published"),
                format!("start the container with -p 127.0.0.1::{port}{suffix}"),
            ));
        };
        Ok((widest.address, widest.outside))
    }
}

impl PublishedPort {
    fn read(port: &Value) -> Option<Self> {
        let outside = port["PublicPort"].as_u64().and_then(|port| Port::new(u16::try_from(port).ok()?))?;
        Some(Self {
            inside: port["PrivatePort"].as_u64()?,
            outside,
            transport: port["Type"].as_str()?.to_owned(),
            // A missing address also means all addresses, because Podman omits 0.0.0.0.
            address: port["IP"].as_str().and_then(|ip| ip.parse().ok()).filter(|ip: &IpAddr| !ip.is_unspecified()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A response of Docker 20.10 with four containers: one with a published port, one with a port on loopback only,
    /// one with the host's network, and one whose health check fails.
    const DOCKER: &str = include_str!("../../tests/fixtures/docker-containers.json");

    /// A response of Podman 4.3 with three containers: one with a published port, one with a port on loopback only, and
    /// one with the host's network.
    const PODMAN: &str = include_str!("../../tests/fixtures/podman-containers.json");

    #[test]
    fn published_ports_of_containers_are_found() {
        for (response, outside) in [(DOCKER, 32768), (PODMAN, 32897)] {
            let containers = Container::read_all(response).unwrap();
            let port = |name: &str, port: u16, transport: Transport| {
                let container = containers.iter().find(|container| container.name == name).unwrap();
                assert!(container.is_healthy && container.apps == "web:8080,domain=example.com");
                container
                    .published_port(Port::new(port).unwrap(), transport)
                    .map(|(address, port)| (address, port.get()))
            };

            assert_eq!(port("published", 8080, Transport::Http), Ok((None, outside)));
            assert!(port("published", 8081, Transport::Http).unwrap_err().to_string().contains("-p 127.0.0.1::8081"));
            assert!(port("published", 8080, Transport::Udp).unwrap_err().to_string().contains("::8080/udp"));
            assert_eq!(port("local", 8080, Transport::Tcp).unwrap().0, Some([127, 0, 0, 1].into()));
            // Podman's list alone does not distinguish the host's network from no network, so the port is found only
            // with Docker.
            assert_eq!(port("host", 8080, Transport::Http).ok(), (response == DOCKER).then_some((None, 8080)));
        }

        let containers = Container::read_all(DOCKER).unwrap();
        assert_eq!(containers.iter().filter(|container| !container.is_healthy).count(), 1);
        assert!(Container::read_all("{}").is_err());
    }

    #[test]
    fn engine_is_a_socket() {
        let engine = |text: &str| text.parse::<Engine>().map(|engine| engine.to_string());
        assert_eq!(engine("docker:"), Ok("docker:".to_owned()));
        assert_eq!(engine("docker:///run/podman/podman.sock"), Ok("docker:///run/podman/podman.sock".to_owned()));
        assert!(engine("docker:8080").is_err() && engine("docker://host").is_err());
    }
}
