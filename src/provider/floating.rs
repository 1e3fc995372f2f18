//! Reads and moves a floating IP address.
//!
//! A balancer finds its own server at the provider by its addresses, or at AWS in the instance metadata. It tests its
//! access with a write that changes nothing: at Hetzner it sets the address's name to its current value, at
//! DigitalOcean it requests an action that does not exist, and at AWS it makes a dry run.

mod api;
mod digitalocean;
mod ec2;
mod hetzner;
mod machine;

use std::net::{IpAddr, Ipv4Addr};

use scrimp_model::name::NodeName;

use self::digitalocean::DigitalOcean;
use self::ec2::Ec2;
use self::hetzner::Hetzner;
use crate::{Endpoint, Program, ProviderError, TokenFile};

/// Maximum length of the node name that a user's failover program (`exec:`) prints as the holder of the floating IP. It
/// equals the limit for a host name.
const NAME_BYTES_MAX: usize = 253;

/// The settings in `[lb.floating-ip]`: the floating IP address, and the provider that moves it, with its credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FloatingSettings {
    /// The floating IP address, which the provider moves between the balancers.
    pub address: IpAddr,
    /// The provider whose API moves the address.
    pub provider: FloatingProvider,
    /// A URL that replaces the default URL of the provider's API.
    pub endpoint: Option<Endpoint>,
}

/// A provider of floating addresses, with the source of its credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FloatingProvider {
    /// A Floating IP of Hetzner Cloud.
    Hetzner(TokenFile),
    /// A Reserved IP of DigitalOcean.
    DigitalOcean(TokenFile),
    /// An Elastic IP of AWS, moved with the permissions of the machine's IAM role.
    Aws,
    /// The user's program, with the commands `get ADDRESS` and `take ADDRESS`.
    Exec(Program),
}

impl FloatingSettings {
    /// Returns whether a machine must have the address on one of its interfaces to receive its packets.
    #[must_use]
    pub fn needs_interface(&self) -> bool {
        matches!(self.provider, FloatingProvider::Hetzner(_))
    }

    /// Returns whether a balancer that listens on `bind` certainly receives no packets for the floating address. That
    /// happens at DigitalOcean, which delivers them to the Droplet's private anchor address. If `anchor` is unknown,
    /// any private address in `bind` is assumed to be the anchor.
    #[must_use]
    pub fn misses_anchor(&self, bind: &[IpAddr], anchor: Option<Ipv4Addr>) -> bool {
        let is_anchor = |ip: &Ipv4Addr| anchor.map_or_else(|| ip.is_private(), |anchor| anchor == *ip);
        let may_be_anchor = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if ip.is_unspecified() || is_anchor(ip));

        matches!(self.provider, FloatingProvider::DigitalOcean(_))
            && self.address.is_ipv4()
            && !bind.iter().any(may_be_anchor)
    }

    /// Returns whether it depends on the anchor address whether a balancer that listens on `bind` receives the packets
    /// for the floating address. The anchor is the private address of a Droplet to which DigitalOcean delivers these
    /// packets.
    #[must_use]
    pub fn needs_anchor(&self, bind: &[IpAddr]) -> bool {
        // True if `bind` has a private address, which may or may not be DigitalOcean's anchor address, and lacks
        // `0.0.0.0`, which would cover any anchor address.
        !self.misses_anchor(bind, None) && self.misses_anchor(bind, Some(Ipv4Addr::UNSPECIFIED))
    }

    /// Returns whether the machine that takes the floating address loses its own public address, as at AWS.
    #[must_use]
    pub fn replaces_own_address(&self) -> bool {
        self.provider == FloatingProvider::Aws
    }

    /// Returns the provider as it is written in the configuration: `hetzner`, `exec:/usr/local/bin/move`.
    #[must_use]
    pub fn describe(&self) -> String {
        match &self.provider {
            FloatingProvider::Exec(program) => format!("exec:{}", program.0.display()),
            _ => self.provider_name().to_owned(),
        }
    }

    /// Returns the value of `provider`, without the path of a program: `hetzner`, `exec`.
    #[must_use]
    pub fn provider_name(&self) -> &'static str {
        match self.provider {
            FloatingProvider::Hetzner(_) => "hetzner",
            FloatingProvider::DigitalOcean(_) => "digitalocean",
            FloatingProvider::Aws => "aws",
            FloatingProvider::Exec(_) => "exec",
        }
    }

    /// Returns the file of the token, or `None` if the provider needs none.
    #[must_use]
    pub fn token(&self) -> Option<&TokenFile> {
        match &self.provider {
            FloatingProvider::Hetzner(token) | FloatingProvider::DigitalOcean(token) => Some(token),
            FloatingProvider::Aws | FloatingProvider::Exec(_) => None,
        }
    }
}

/// Identifies a machine at the provider: the id of a server, or with `exec:` the name of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineId(pub String);

/// The machine that has the floating address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The provider's id of the machine.
    pub machine: MachineId,
    /// An address at which other balancers can probe the machine that has the floating address, if one is known.
    pub address: Option<IpAddr>,
}

/// A client of the provider of a floating IP address. A request to an API fails after at most 30 s.
#[derive(Debug)]
pub struct FloatingIp(Client);

#[derive(Debug)]
enum Client {
    Hetzner(Hetzner),
    DigitalOcean(DigitalOcean),
    Aws(Box<Ec2>),
    Exec { program: Program, address: String, node: NodeName },
}

impl FloatingIp {
    /// Creates a client for the balancer `node`, without contacting the provider.
    #[must_use]
    pub fn new(settings: FloatingSettings, node: NodeName) -> Self {
        let FloatingSettings { address, provider, endpoint } = settings;
        Self(match provider {
            FloatingProvider::Hetzner(token) => Client::Hetzner(Hetzner::new(address, token, endpoint)),
            FloatingProvider::DigitalOcean(token) => Client::DigitalOcean(DigitalOcean::new(address, token, endpoint)),
            FloatingProvider::Aws => Client::Aws(Box::new(Ec2::new(address, endpoint))),
            FloatingProvider::Exec(program) => Client::Exec { program, address: address.to_string(), node },
        })
    }

    /// Finds this machine at the provider. `addresses` are its public addresses, followed by those of its interfaces.
    ///
    /// # Errors
    /// If the request fails, or if the provider does not know this machine.
    pub async fn own_machine(&self, addresses: &[IpAddr]) -> Result<MachineId, ProviderError> {
        match &self.0 {
            Client::Hetzner(client) => client.own_machine(addresses).await,
            Client::DigitalOcean(client) => client.own_machine(addresses).await,
            Client::Aws(client) => Box::pin(client.own_machine(addresses)).await,
            Client::Exec { node, .. } => Ok(MachineId(node.to_string())),
        }
    }

    /// Returns the machine that has the address, or `None` if it is not assigned. This takes only one API call as long
    /// as the holder does not change.
    ///
    /// # Errors
    /// If the request fails, or if the provider does not know the address.
    pub async fn holder(&self) -> Result<Option<Holder>, ProviderError> {
        match &self.0 {
            Client::Hetzner(client) => client.holder().await,
            Client::DigitalOcean(client) => client.holder().await,
            Client::Aws(client) => Box::pin(client.holder()).await,
            Client::Exec { program, address, .. } => printed_holder(program, address).await,
        }
    }

    /// Moves the address to this machine, and waits up to 30 s until the provider's action has succeeded.
    ///
    /// # Errors
    /// If the provider does not confirm the move.
    pub async fn take(&self, own: &MachineId) -> Result<(), ProviderError> {
        match &self.0 {
            Client::Hetzner(client) => client.take(own).await,
            Client::DigitalOcean(client) => client.take(own).await,
            Client::Aws(client) => Box::pin(client.take(own)).await,
            Client::Exec { program, address, .. } => program.run(&["take", address]).await.map(drop),
        }
    }

    /// Makes a write that changes nothing, to detect a read-only token before a failover needs it. With `exec:` this
    /// does nothing, because the program has no command for such a check.
    ///
    /// # Errors
    /// If the token cannot move the address.
    pub async fn check_write(&self, own: &MachineId) -> Result<(), ProviderError> {
        match &self.0 {
            Client::Hetzner(client) => client.check_write().await,
            Client::DigitalOcean(client) => client.check_write().await,
            Client::Aws(client) => Box::pin(client.check_write(own)).await,
            Client::Exec { .. } => Ok(()),
        }
    }
}

/// Runs `PROGRAM get ADDRESS`, and parses its output.
async fn printed_holder(program: &Program, address: &str) -> Result<Option<Holder>, ProviderError> {
    let arguments = ["get", address];
    let output = program.run(&arguments).await?;

    let name = output.trim();
    let is_one_name = name.len() <= NAME_BYTES_MAX && name.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_one_name {
        return Err(program
            .failure(&arguments, "has printed something other than one name")
            .with_fix("let it print only the name of the node that has the address, or nothing"));
    }

    Ok((!name.is_empty()).then(|| Holder { machine: MachineId(name.to_owned()), address: None }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn droplet_must_listen_at_a_private_address() {
        let misses = |provider, bind: &str| {
            let settings = FloatingSettings { address: [203, 0, 113, 100].into(), provider, endpoint: None };
            let bind = [bind.parse().unwrap()];
            if settings.needs_anchor(&bind) {
                assert!(settings.misses_anchor(&bind, Some([10, 99, 0, 9].into())), "{bind:?} is only the VPC address");
            }
            settings.misses_anchor(&bind, None)
        };

        let droplet = |bind| misses(FloatingProvider::DigitalOcean(TokenFile("token".into())), bind);
        assert_eq!(["0.0.0.0", "10.17.0.5", "203.0.113.1", "::"].map(droplet), [false, false, true, true]);
        assert!(!misses(FloatingProvider::Aws, "203.0.113.1"));
    }
}
