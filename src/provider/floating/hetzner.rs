//! Floating IPs of Hetzner Cloud: <https://docs.hetzner.cloud/reference/cloud#floating-ips>.

use std::net::IpAddr;

use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::api::{MOVED, REJECTION_FIX, list, numeric_id};
use super::machine::{self, Machine, Network};
use super::{Holder, MachineId};
use crate::api::{Api, Endpoint};
use crate::hetzner::{DIALECT, ENDPOINT};
use crate::json_api::JsonApi;
use crate::{ErrorKind, ProviderError, TokenFile};

/// The largest page that the API allows.
const PAGE_SIZE: u32 = 50;

#[derive(Debug)]
pub(super) struct Hetzner {
    json: JsonApi,
    address: IpAddr,
    cache: Mutex<Cache>,
}

/// The cached id of the floating address, and the server that has it. They save API requests until either changes.
#[derive(Debug, Default)]
struct Cache {
    /// The id of the floating address.
    id: Option<u64>,
    holder: Option<Holder>,
}

#[derive(Deserialize)]
struct FloatingIp {
    id: u64,
    name: Option<String>,
    /// An IPv4 address, or an IPv6 network.
    ip: String,
    /// The id of the server that has the address. Only `null` means that it is not assigned: a missing field is a parse
    /// error.
    #[serde(deserialize_with = "Option::deserialize")]
    server: Option<u64>,
}

#[derive(Deserialize)]
struct FloatingIpBody {
    floating_ip: FloatingIp,
}

#[derive(Deserialize)]
struct Page<T> {
    #[serde(alias = "floating_ips", alias = "servers")]
    items: Vec<T>,
    #[serde(default)]
    meta: Value,
}

#[derive(Deserialize)]
struct Server {
    id: u64,
    #[serde(default)]
    public_net: Value,
    #[serde(default)]
    private_net: Value,
}

impl<T> Page<T> {
    /// Returns the items of this page, and whether another page follows.
    fn split(self) -> (Vec<T>, bool) {
        (self.items, self.meta["pagination"]["next_page"].is_number())
    }
}

impl Server {
    fn machine(&self) -> Machine {
        let network = |entry: &Value| Network::parse(entry["ip"].as_str()?);
        Machine {
            id: MachineId(self.id.to_string()),
            public: ["ipv4", "ipv6"].into_iter().filter_map(|family| network(&self.public_net[family])).collect(),
            private: self.private_net.as_array().into_iter().flatten().filter_map(network).collect(),
        }
    }
}

impl Hetzner {
    pub(super) fn new(address: IpAddr, token: TokenFile, endpoint: Option<Endpoint>) -> Self {
        let api = Api::new("Hetzner", endpoint.unwrap_or_else(|| Endpoint(ENDPOINT.to_owned())), REJECTION_FIX);
        Self { json: JsonApi::new(api, token, &DIALECT), address, cache: Mutex::default() }
    }

    pub(super) async fn own_machine(&self, addresses: &[IpAddr]) -> Result<MachineId, ProviderError> {
        machine::find(&self.machines().await?, addresses, self.address, "Hetzner")
    }

    pub(super) async fn holder(&self) -> Result<Option<Holder>, ProviderError> {
        let Some(server) = self.floating_ip().await?.server else { return Ok(None) };
        let machine = MachineId(server.to_string());

        let cached = self.cache.lock().holder.clone().filter(|holder| holder.machine == machine);
        if cached.is_some() {
            return Ok(cached);
        }

        let listed = self.machines().await?.into_iter().find(|listed| listed.id == machine);
        let holder = Some(Holder { machine, address: listed.and_then(|listed| listed.own_address(self.address)) });
        self.cache.lock().holder.clone_from(&holder);
        Ok(holder)
    }

    pub(super) async fn take(&self, own: &MachineId) -> Result<(), ProviderError> {
        let cached_id = self.cache.lock().id;
        let id = match cached_id {
            Some(id) => id,
            None => self.floating_ip().await?.id,
        };

        let path = format!("/floating_ips/{id}/actions/assign");
        let server = numeric_id(own)?;
        let body = json!({ "server": server });
        let reply = self.json.call(Method::POST, &path, Some(body)).await?;

        // Ignore this error if this server already has the address, for example after a lost response.
        let is_assigned = reply.field("/error/code") == "floating_ip_assigned";
        if is_assigned && self.floating_ip().await?.server == Some(server) {
            return Ok(());
        }

        if self.json.await_action(reply, "/actions", MOVED).await? {
            return Ok(());
        }
        Err(self.json.api.error(ErrorKind::Unavailable, "does not know the action that moves the address"))
    }

    /// Checks the token's write permission by setting the name of the floating address to its current value.
    pub(super) async fn check_write(&self) -> Result<(), ProviderError> {
        let FloatingIp { id, name, .. } = self.floating_ip().await?;
        let body = name.map_or_else(|| json!({}), |name| json!({ "name": name }));
        self.json.call(Method::PUT, &format!("/floating_ips/{id}"), Some(body)).await?.check()
    }

    /// Reads the floating address by its cached id. Searches the list of all addresses if no id is cached, or if that
    /// id no longer belongs to the address.
    async fn floating_ip(&self) -> Result<FloatingIp, ProviderError> {
        let is_ours = |found: &FloatingIp| Network::parse(&found.ip).is_some_and(|ip| ip.contains(self.address));

        let cached_id = self.cache.lock().id;
        if let Some(id) = cached_id {
            let reply = self.json.get(&format!("/floating_ips/{id}")).await?;
            if reply.status() != StatusCode::NOT_FOUND {
                let found = reply.parse::<FloatingIpBody>()?.floating_ip;
                if is_ours(&found) {
                    return Ok(found);
                }
            }
            *self.cache.lock() = Cache::default();
        }

        let listed = list(&self.json, "/floating_ips", PAGE_SIZE, Page::<FloatingIp>::split).await?;
        let found = listed.into_iter().find(is_ours).ok_or_else(|| {
            let error = self.json.api.error(ErrorKind::Refused, &format!("knows no Floating IP {}", self.address));
            error.with_fix("check lb.floating-ip.address, and that the token belongs to the project of the address")
        })?;

        self.cache.lock().id = Some(found.id);
        Ok(found)
    }

    async fn machines(&self) -> Result<Vec<Machine>, ProviderError> {
        let split = |page: Page<Server>| {
            let (servers, has_more) = page.split();
            (servers.iter().map(Server::machine).collect(), has_more)
        };
        list(&self.json, "/servers", PAGE_SIZE, split).await
    }
}
