//! Runs moto, a mock of the AWS APIs. It checks neither signatures nor permissions, so botocore checks the former.

use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};

use crate::{Message, Running, free_port, repository, require, until_within};

pub const REGION: &str = "eu-central-1";

/// The environment variables that give a process AWS credentials and the region.
pub const ENVIRONMENT: [(&str, &str); 5] = [
    ("AWS_ACCESS_KEY_ID", "AKIDEXAMPLE"),
    ("AWS_SECRET_ACCESS_KEY", "s3cr3tAccessKey"),
    ("AWS_SESSION_TOKEN", "s3cr3tSessionToken"),
    ("AWS_REGION", REGION),
    ("AWS_EC2_METADATA_DISABLED", "true"),
];

/// A running moto server. If it runs on a simulated host, call its methods in `Lab::inside`.
pub struct Moto {
    pub address: SocketAddr,
    _server: Running,
}

impl Moto {
    /// Starts a server on loopback, and waits until it listens.
    pub fn start() -> Self {
        Self::start_at(([127, 0, 0, 1], free_port()).into())
    }

    /// Like [`Moto::start`], at `address`.
    pub fn start_at(address: SocketAddr) -> Self {
        let server = require::command("python3")
            .args(["-m", "moto.server", "-H", &address.ip().to_string(), "-p", &address.port().to_string()])
            .env("PYTHONPATH", require::tool("moto"))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            // Skip the default machine images, because loading them takes seconds.
            .env("MOTO_EC2_LOAD_DEFAULT_AMIS", "false")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let moto = Self { address, _server: Running(server) };

        until_within("moto listens", Duration::from_secs(90), || TcpStream::connect(address).is_ok());
        moto
    }

    /// Returns the value of `endpoint` in the configuration.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Creates a VPC with one subnet, such as `10.0.0.0/24`. Returns the id of the subnet.
    pub fn add_subnet(&self, network: &str) -> String {
        let vpc = element(&self.ec2(&format!("CreateVpc&CidrBlock={network}")), "vpcId").unwrap();
        element(&self.ec2(&format!("CreateSubnet&VpcId={vpc}&CidrBlock={network}")), "subnetId").unwrap()
    }

    /// Starts an instance with a private address, and returns its id.
    pub fn add_instance(&self, subnet: &str, address: IpAddr) -> String {
        let place = format!("SubnetId={subnet}&PrivateIpAddress={address}");
        let reply = self.ec2(&format!("RunInstances&ImageId=ami-12345678&MinCount=1&MaxCount=1&{place}"));
        element(&reply, "instanceId").unwrap()
    }

    pub fn add_elastic_ip(&self, address: IpAddr) {
        self.ec2(&format!("AllocateAddress&Domain=vpc&Address={address}"));
    }

    /// Returns the id of the instance that has an Elastic IP.
    pub fn holder(&self, address: IpAddr) -> Option<String> {
        element(&self.ec2(&format!("DescribeAddresses&PublicIp.1={address}")), "instanceId")
    }

    /// Creates a hosted zone of Route 53, and returns its path: `/hostedzone/ID`.
    pub fn add_zone(&self, name: &str, is_private: bool) -> String {
        let vpc = if is_private { "<VPC><VPCRegion>us-east-1</VPCRegion><VPCId>vpc-1</VPCId></VPC>" } else { "" };
        let body = format!(
            "<CreateHostedZoneRequest><Name>{name}</Name>{vpc}<CallerReference>{}</CallerReference>\
             <HostedZoneConfig><PrivateZone>{is_private}</PrivateZone></HostedZoneConfig></CreateHostedZoneRequest>",
            fastrand::u64(..)
        );
        element(&self.route53("POST", "/hostedzone", &body), "Id").unwrap()
    }

    /// Calls Route 53 at `path`, which is relative to the API's version prefix. Returns the response.
    pub fn route53(&self, method: &str, path: &str, body: &str) -> String {
        self.call("route53", &format!("{method} /2013-04-01{path}"), "application/xml", body)
    }

    /// Calls EC2, and returns the response. `action` is the action's name followed by its parameters:
    /// `CreateVpc&CidrBlock=…`.
    fn ec2(&self, action: &str) -> String {
        self.call("ec2", "POST /", "application/x-www-form-urlencoded", &format!("Version=2016-11-15&Action={action}"))
    }

    fn call(&self, service: &str, line: &str, content_type: &str, body: &str) -> String {
        // moto does not verify the signature, but reads the service and the region from the `authorization` header.
        let scope = format!("Credential=AKIDEXAMPLE/20260101/{REGION}/{service}/aws4_request");
        let request = format!(
            "{line} HTTP/1.0\r\nhost: {}\r\nauthorization: AWS4-HMAC-SHA256 {scope}, Signature=0\r\n\
             content-type: {content_type}\r\ncontent-length: {}\r\n\r\n{body}",
            self.address,
            body.len()
        );

        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(90))).unwrap();
        stream.write_all(request.as_bytes()).unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert_matches!(response.split(' ').nth(1), Some("200" | "201"), "{line} {body}: {response}");
        response
    }
}

/// Asserts that `requests` equal those that botocore builds for `calls`, and that botocore computes the same signatures
/// with the credentials of [`ENVIRONMENT`]. A call is the name of an operation of `service`, and its parameters.
pub fn assert_equal_to_botocore(service: &str, requests: &[Message], calls: &[(&str, Value)]) {
    assert_eq!(requests.len(), calls.len(), "{requests:#?}");
    let pairs = requests.iter().zip(calls).map(|(request, (operation, parameters))| {
        json!({
            "operation": operation, "parameters": parameters,
            "line": request.line, "headers": request.fields, "body": request.text()
        })
    });

    let output = require::command("python3")
        .arg(repository("tests/tools/compare_botocore.py"))
        .args([service, &pairs.collect::<Value>().to_string()])
        .env("PYTHONPATH", require::tool("moto"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .envs(ENVIRONMENT)
        .env("AWS_DEFAULT_REGION", REGION)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Returns the text of the first XML element with this name, unless it is empty.
fn element(xml: &str, name: &str) -> Option<String> {
    let (text, _) = xml.split_once(&format!("<{name}>"))?.1.split_once('<')?;
    (!text.is_empty()).then(|| text.to_owned())
}
