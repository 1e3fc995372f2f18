//! Reserved IPs of DigitalOcean: <https://docs.digitalocean.com/reference/api/digitalocean/#tag/Reserved-IPs>.
//!
//! The token needs the scopes `reserved_ip:read`, `reserved_ip:update` and `droplet:read`.

use std::net::IpAddr;

use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::api::{MOVED, REJECTION_FIX, list, numeric_id};
use super::machine::{self, Machine, Network};
use super::{Holder, MachineId};
use crate::api::{Api, Endpoint};
use crate::json_api::{Deadline, Dialect, JsonApi};
use crate::{ErrorKind, ProviderError, TokenFile};

const ENDPOINT: &str = "https://api.digitalocean.com";

/// The largest page that the API allows.
const PAGE_SIZE: u32 = 200;

#[derive(Debug)]
pub(super) struct DigitalOcean {
    json: JsonApi,
    address: IpAddr,
}

#[derive(Deserialize)]
struct ReservedIpBody {
    reserved_ip: ReservedIp,
}

#[derive(Deserialize)]
struct ReservedIp {
    /// The Droplet that has the address. Only `null` means that it is not assigned: a missing field is a parse error.
    #[serde(deserialize_with = "Option::deserialize")]
    droplet: Option<Droplet>,
    /// Whether DigitalOcean is running an action on this reserved IP, such as an assignment to a Droplet.
    #[serde(default)]
    locked: bool,
}

#[derive(Deserialize)]
struct Page {
    droplets: Vec<Droplet>,
    #[serde(default)]
    links: Value,
}

#[derive(Deserialize)]
struct Droplet {
    id: u64,
    #[serde(default)]
    networks: Value,
}

impl Droplet {
    fn machine(&self) -> Machine {
        let networks = |is_private: bool| {
            let entries = ["v4", "v6"].into_iter().filter_map(|family| self.networks[family].as_array()).flatten();
            let wanted = entries.filter(|entry| (entry["type"] == "private") == is_private);
            wanted.filter_map(|entry| Network::parse(entry["ip_address"].as_str()?)).collect()
        };
        Machine { id: MachineId(self.id.to_string()), public: networks(false), private: networks(true) }
    }
}

impl DigitalOcean {
    /// Creates a client. Accepts `endpoint` with and without `/v2`, because DigitalOcean's reference shows both forms.
    pub(super) fn new(address: IpAddr, token: TokenFile, endpoint: Option<Endpoint>) -> Self {
        let base = endpoint.map_or_else(|| ENDPOINT.to_owned(), |endpoint| endpoint.0);
        let endpoint = Endpoint(if base.ends_with("/v2") { base } else { base + "/v2" });
        Self { json: JsonApi::new(Api::new("DigitalOcean", endpoint, REJECTION_FIX), token, &Dialect::USUAL), address }
    }

    pub(super) async fn own_machine(&self, addresses: &[IpAddr]) -> Result<MachineId, ProviderError> {
        let split = |page: Page| {
            let has_more = page.links["pages"]["next"].is_string();
            (page.droplets.iter().map(Droplet::machine).collect(), has_more)
        };
        let machines: Vec<Machine> = list(&self.json, "/droplets", PAGE_SIZE, split).await?;
        machine::find(&machines, addresses, self.address, "DigitalOcean")
    }

    pub(super) async fn holder(&self) -> Result<Option<Holder>, ProviderError> {
        let Some(droplet) = self.reserved_ip().await?.droplet else { return Ok(None) };
        let machine = droplet.machine();

        // Tell the other balancers at which address to probe the Droplet that has the reserved IP. If it has no other
        // public address, use the reserved IP itself. No balancer has that on a local interface, so the probe does
        // reach this Droplet.
        let address = machine.own_address(self.address).unwrap_or(self.address);
        Ok(Some(Holder { machine: machine.id, address: Some(address) }))
    }

    pub(super) async fn take(&self, own: &MachineId) -> Result<(), ProviderError> {
        let id = numeric_id(own)?;
        let path = self.actions();
        let deadline = Deadline::new(MOVED);
        let reply = self.json.call(Method::POST, &path, Some(json!({ "type": "assign", "droplet_id": id }))).await?;

        // Status 422 is not always a failure. It can also mean that another action is in progress, or that this Droplet
        // already has the address.
        if reply.status() == StatusCode::UNPROCESSABLE_ENTITY {
            let is_busy = reply.field("/message").as_str().is_some_and(|message| message.contains("pending"));
            if is_busy {
                return Err(reply.error(ErrorKind::Conflict, "is busy with a pending event"));
            }
            if self.is_at(id).await? {
                return Ok(());
            }
        }

        if self.json.await_action(reply, &path, MOVED).await? {
            return Ok(());
        }

        // The status of the assignment cannot be polled: the API responds with 404 for it if the customer owns the IP
        // address (BYOIP). So poll the reserved IP instead, until it is assigned to this Droplet.
        while !self.is_at(id).await? {
            deadline.wait_for_next_poll(&self.json.api).await?;
        }
        Ok(())
    }

    /// Checks that the API token may move the reserved IP, without changing anything. The API has no harmless write for
    /// that, so this requests an action that does not exist. A token without write permission gets status 403. Any
    /// rejection of just the unknown action means that the token has the permission.
    pub(super) async fn check_write(&self) -> Result<(), ProviderError> {
        let reply = self.json.call(Method::POST, &self.actions(), Some(json!({ "type": "check" }))).await?;
        match reply.status().as_u16() {
            400 | 404 | 422 => Ok(()),
            _ => reply.check(),
        }
    }

    /// Returns whether the Droplet `id` has the address, and no action is in progress.
    async fn is_at(&self, id: u64) -> Result<bool, ProviderError> {
        let ReservedIp { droplet, locked } = self.reserved_ip().await?;
        Ok(!locked && droplet.is_some_and(|droplet| droplet.id == id))
    }

    async fn reserved_ip(&self) -> Result<ReservedIp, ProviderError> {
        let reply = self.json.get(&format!("/reserved_ips/{}", self.address)).await?;
        if reply.status() == StatusCode::NOT_FOUND {
            let error = self.json.api.error(ErrorKind::Refused, &format!("knows no Reserved IP {}", self.address));
            return Err(
                error.with_fix("check lb.floating-ip.address, and that the token belongs to the team of the address")
            );
        }

        Ok(reply.parse::<ReservedIpBody>()?.reserved_ip)
    }

    fn actions(&self) -> String {
        format!("/reserved_ips/{}/actions", self.address)
    }
}
