//! Queries a cloud's metadata service for the public IPv4 address of this machine. AWS, Google Cloud and Azure use NAT
//! for that address, so no network interface has it.

use std::net::Ipv4Addr;

use http::Method;
use scrimp_model::Failure;

use super::responses::azure_frontend;
use super::watch::{AZURE_HEADER, AwsSession, GOOGLE_HEADER, REQUEST_TIMEOUT, body, cloud_at};
use super::{Cloud, Endpoint, Source};

const AWS_PATH: &str = "/latest/meta-data/public-ipv4";
const GOOGLE_PATH: &str = "/computeMetadata/v1/instance/network-interfaces/0/access-configs/0/external-ip";
const AZURE_PATH: &str =
    "/metadata/instance/network/interface/0/ipv4/ipAddress/0/publicIpAddress?api-version=2021-02-01&format=text";

/// The fallback for [`AZURE_PATH`]. Azure lists a public address of the Standard SKU only at this path, even if the
/// machine has no load balancer.
const AZURE_STANDARD_PATH: &str = "/metadata/loadbalancer?api-version=2020-10-01";

/// A client that queries a metadata service for the public address of this machine.
pub struct PublicAddress {
    endpoint: Endpoint,
    /// The cloud whose metadata service is queried. `None` until it is detected.
    cloud: Option<Cloud>,
    session: AwsSession,
}

impl PublicAddress {
    /// Creates a client for the metadata service in `source`. Returns `None` if `source` is a file.
    #[must_use]
    pub fn new(source: Source) -> Option<Self> {
        let (cloud, endpoint) = match source {
            Source::Cloud(cloud, endpoint) => (Some(cloud), endpoint),
            Source::AnyCloud(endpoint) => (None, endpoint),
            Source::File(_) => return None,
        };
        Some(Self { endpoint, cloud, session: AwsSession::default() })
    }

    /// Returns the public IPv4 address, or `None` if the machine has none.
    ///
    /// # Errors
    /// If the service does not respond, or responds with an error. The message is for the user.
    pub async fn fetch(&mut self) -> Result<Option<Ipv4Addr>, Failure> {
        let cloud = match self.cloud {
            Some(cloud) => cloud,
            None => *self.cloud.insert(cloud_at(&self.endpoint).await?),
        };

        let text = match cloud {
            Cloud::Aws => self.session.get(&self.endpoint, AWS_PATH).await?,
            Cloud::Gcp => self.get(GOOGLE_PATH, GOOGLE_HEADER).await?,
            Cloud::Azure => self.get(AZURE_PATH, AZURE_HEADER).await?,
        };

        let address = text.and_then(|text| text.trim().parse().ok());
        if address.is_none() && cloud == Cloud::Azure {
            let text = self.get(AZURE_STANDARD_PATH, AZURE_HEADER).await?;
            return Ok(text.as_deref().and_then(azure_frontend));
        }
        Ok(address)
    }

    async fn get(&self, path: &str, header: (&'static str, &'static str)) -> Result<Option<String>, String> {
        body(self.endpoint.request(Method::GET, path, &[header], REQUEST_TIMEOUT).await?, path)
    }
}

/// Queries DigitalOcean's metadata service for the anchor address, at which a Droplet receives the packets for a
/// Reserved IP. `source` may override the default endpoint. Returns `None` if the query fails.
pub async fn droplet_anchor(source: Option<Source>) -> Option<Ipv4Addr> {
    const PATH: &str = "/metadata/v1/interfaces/public/0/anchor_ipv4/address";
    let endpoint = source.and_then(PublicAddress::new).map_or_default(|client| client.endpoint);

    let response = endpoint.request(Method::GET, PATH, &[], REQUEST_TIMEOUT).await.ok()?;
    body(response, PATH).ok()??.trim().parse().ok()
}
