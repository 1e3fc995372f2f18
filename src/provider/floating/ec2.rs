//! Elastic IPs of AWS, through the query API of EC2: <https://docs.aws.amazon.com/AWSEC2/latest/APIReference/>.
//!
//! The IAM role needs `ec2:DescribeAddresses` and `ec2:AssociateAddress`. Without the instance metadata service it also
//! needs `ec2:DescribeInstances`.

use std::net::IpAddr;

use aws_credential_types::Credentials;
use bytes::Bytes;
use http::Request;
use http::header::CONTENT_TYPE;
use parking_lot::Mutex;
use scrimp_sys::address::Ec2Metadata;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;
use url::form_urlencoded;

use super::api::{PAGES_MAX, REJECTION_FIX, too_many_pages};
use super::machine::{self, Machine, Network};
use super::{Holder, MachineId};
use crate::api::{Api, Endpoint, retry_after, status_and};
use crate::aws::{self, Signer};
use crate::{ErrorKind, ProviderError};

const VERSION: &str = "2016-11-15";

/// The region with which requests to a custom endpoint are signed, if no region is configured.
const DEFAULT_REGION: &str = "us-east-1";

/// Maximum length of an id from the API, in characters. Those of AWS have about 20.
const ID_LENGTH_MAX: usize = 200;

/// The number of instances per page. Each instance adds about 8 KB to the response.
const PAGE_SIZE: &str = "100";

#[derive(Debug)]
pub(super) struct Ec2 {
    address: IpAddr,
    endpoint: Option<Endpoint>,
    signer: Signer,
    /// The API client and its region. They are looked up on first use.
    api: OnceCell<(Api, String)>,
    /// The allocation id of the Elastic IP, if the last read has found the address.
    allocation: Mutex<Option<String>>,
}

/// The response to a successful call.
struct Reply<'a> {
    from: &'a Api,
    body: Bytes,
    /// The credentials that signed the request, kept to redact them from the body.
    credentials: Credentials,
}

impl Reply<'_> {
    fn parse<T: DeserializeOwned>(&self) -> Result<T, ProviderError> {
        quick_xml::de::from_reader(&self.body[..]).map_err(|_| self.malformed())
    }

    fn malformed(&self) -> ProviderError {
        self.from.malformed(&aws::quote_response(&self.body, &self.credentials))
    }
}

/// A failed call, with the error code of AWS. The code is empty if no error came from AWS.
struct Failure {
    code: String,
    error: ProviderError,
}

impl From<ProviderError> for Failure {
    fn from(error: ProviderError) -> Self {
        Self { code: String::new(), error }
    }
}

#[derive(Default, Deserialize)]
struct Items<T> {
    #[serde(default = "Vec::new")]
    item: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Addresses {
    addresses_set: Items<Address>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Address {
    public_ip: String,
    allocation_id: String,
    instance_id: String,
    network_interface_id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Association {
    association_id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Instances {
    reservation_set: Items<Reservation>,
    #[serde(default)]
    next_token: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Reservation {
    instances_set: Items<Instance>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Instance {
    instance_id: String,
    ip_address: String,
    ipv6_address: String,
    private_ip_address: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorBody {
    errors: Errors,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Errors {
    error: Vec<ErrorEntry>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorEntry {
    code: String,
}

impl Ec2 {
    pub(super) fn new(address: IpAddr, endpoint: Option<Endpoint>) -> Self {
        Self { address, endpoint, signer: Signer::default(), api: OnceCell::new(), allocation: Mutex::default() }
    }

    pub(super) async fn own_machine(&self, addresses: &[IpAddr]) -> Result<MachineId, ProviderError> {
        match Ec2Metadata::from_env().instance_id().await {
            Some(id) => Ok(MachineId(id)),
            None => machine::find(&self.machines().await?, addresses, self.address, "AWS"),
        }
    }

    pub(super) async fn holder(&self) -> Result<Option<Holder>, ProviderError> {
        let Address { instance_id, network_interface_id, .. } = self.describe().await?;

        // Fall back to the id of the network interface: the Elastic IP may be attached to something without an instance
        // id, such as a NAT gateway.
        let id = [instance_id, network_interface_id].into_iter().find(|id| !id.is_empty());
        Ok(id.map(|id| Holder { machine: machine_id(&id), address: Some(self.address) }))
    }

    pub(super) async fn take(&self, own: &MachineId) -> Result<(), ProviderError> {
        let reply = self.associate(own, &[]).await.map_err(|failure| failure.error)?;
        if reply.parse::<Association>()?.association_id.is_empty() {
            return Err(reply.malformed());
        }
        Ok(())
    }

    /// Checks the role's permission to move the address, with a dry run. AWS reports success as the error
    /// `DryRunOperation`.
    pub(super) async fn check_write(&self, own: &MachineId) -> Result<(), ProviderError> {
        match self.associate(own, &[("DryRun", "true")]).await {
            Err(failure) if failure.code != "DryRunOperation" => Err(failure.error),
            _ => Ok(()),
        }
    }

    /// Associates the address with the instance `own`, even if another one has it.
    async fn associate(&self, own: &MachineId, extra_parameters: &[(&str, &str)]) -> Result<Reply<'_>, Failure> {
        let cached_id = self.allocation.lock().clone();
        let id = match cached_id {
            Some(id) => id,
            None => self.describe().await?.allocation_id,
        };

        let mut parameters =
            vec![("AllocationId", id.as_str()), ("InstanceId", own.0.as_str()), ("AllowReassociation", "true")];
        parameters.extend_from_slice(extra_parameters);
        self.call("AssociateAddress", &parameters).await
    }

    /// Reads the Elastic IP, and caches its allocation id.
    async fn describe(&self) -> Result<Address, ProviderError> {
        let address = self.address.to_string();
        let found = match self.call("DescribeAddresses", &[("PublicIp.1", address.as_str())]).await {
            Ok(reply) => {
                let listed = reply.parse::<Addresses>()?.addresses_set.item;
                listed.into_iter().find(|found| found.public_ip == address)
            }
            Err(failure) if failure.code == "InvalidAddress.NotFound" => None,
            Err(failure) => return Err(failure.error),
        };

        *self.allocation.lock() = found.as_ref().map(|found| found.allocation_id.clone());
        let (api, region) = self.api().await?;
        found.ok_or_else(|| {
            api.error(ErrorKind::Refused, &format!("knows no Elastic IP {address}"))
                .with_fix(format!("check lb.floating-ip.address, and that it is in this account and in {region}"))
        })
    }

    async fn machines(&self) -> Result<Vec<Machine>, ProviderError> {
        let mut machines = Vec::new();
        let mut token = String::new();

        for _ in 0..PAGES_MAX {
            // List only running instances. A terminated one stays listed for an hour, and this machine may have been
            // given its address meanwhile.
            let mut parameters = vec![
                ("Filter.1.Name", "instance-state-name"),
                ("Filter.1.Value.1", "running"),
                ("MaxResults", PAGE_SIZE),
            ];
            if !token.is_empty() {
                parameters.push(("NextToken", token.as_str()));
            }

            let reply = self.call("DescribeInstances", &parameters).await.map_err(|failure| failure.error)?;
            let page: Instances = reply.parse()?;

            for instance in page.reservation_set.item.into_iter().flat_map(|reservation| reservation.instances_set.item)
            {
                let public = [&instance.ip_address, &instance.ipv6_address].map(|text| Network::parse(text));
                machines.push(Machine {
                    id: machine_id(&instance.instance_id),
                    public: public.into_iter().flatten().collect(),
                    private: Vec::from_iter(Network::parse(&instance.private_ip_address)),
                });
            }

            if page.next_token.is_empty() {
                return Ok(machines);
            }
            token = page.next_token;
        }

        Err(too_many_pages(&self.api().await?.0))
    }

    /// Calls an action of the EC2 API, such as `DescribeAddresses`.
    async fn call(&self, action: &str, parameters: &[(&str, &str)]) -> Result<Reply<'_>, Failure> {
        let (api, region) = self.api().await?;
        let request = Request::post(format!("{}/", api.endpoint.0));
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form(action, parameters));
        let mut request = request.map_err(|_| api.error(ErrorKind::Refused, "has an invalid URL"))?;

        let credentials = self.signer.sign(&mut request, "ec2", region).await?;
        let is_read = action.starts_with("Describe");
        let response = api.send(&request, is_read).await?;
        if response.status().is_success() {
            return Ok(Reply { from: api, body: response.into_body(), credentials });
        }

        let body: ErrorBody = quick_xml::de::from_reader(&response.body()[..]).unwrap_or_default();
        let code = body.errors.error.into_iter().next().unwrap_or_default().code;
        let quoted = aws::quote_response(response.body(), &credentials);
        let detail = status_and(&response, &quoted);

        let error = match (code.as_str(), response.status().as_u16()) {
            ("RequestLimitExceeded" | "Throttling", _) => api.rate_limited(retry_after(&response), &detail),
            ("UnauthorizedOperation", _) => api
                .error(ErrorKind::Refused, &format!("does not permit ec2:{action} to this machine's role ({detail})"))
                .with_fix(format!("allow ec2:{action} in the IAM policy of the role")),
            ("RequestExpired", _) | (_, 401 | 403) => api
                .error(ErrorKind::Refused, &format!("refuses this machine's credentials ({detail})"))
                .with_fix("check the instance's IAM role or AWS_ACCESS_KEY_ID, and this machine's clock"),
            _ => api.failure(&response, &quoted),
        };
        Err(Failure { code, error })
    }

    /// Returns the API client and its region, which the first successful call looks up. Fails if neither a region nor
    /// an endpoint is known.
    async fn api(&self) -> Result<&(Api, String), ProviderError> {
        let find = async {
            let (region, endpoint) = aws::region_and_endpoint().await;
            let endpoint = self.endpoint.clone().or_else(|| endpoint?.parse().ok());

            let default_region = endpoint.is_some().then(|| DEFAULT_REGION.to_owned());
            let Some(region) = region.or(default_region) else {
                return Err(ProviderError::new(ErrorKind::Refused, "the AWS region of this machine is unknown")
                    .with_fix("set AWS_REGION, or let scrimp reach the instance metadata service"));
            };

            let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
            let endpoint = endpoint.unwrap_or_else(|| Endpoint(format!("https://ec2.{region}.amazonaws.com{suffix}")));
            Ok((Api::new("AWS", endpoint, REJECTION_FIX), region))
        };
        self.api.get_or_try_init(|| Box::pin(find)).await
    }
}

/// Makes an id from the API safe to show: one short word of ASCII.
fn machine_id(id: &str) -> MachineId {
    MachineId(id.chars().filter(char::is_ascii_graphic).take(ID_LENGTH_MAX).collect())
}

fn form(action: &str, parameters: &[(&str, &str)]) -> Bytes {
    let mut form = form_urlencoded::Serializer::new(String::new());
    form.append_pair("Action", action).append_pair("Version", VERSION).extend_pairs(parameters);
    form.finish().into()
}
