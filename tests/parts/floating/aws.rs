//! Elastic IPs. The client takes its credentials from the environment, so it runs in a child process.

use std::process::Command;
use std::sync::{Arc, Mutex};
use std::{env, fs};

use scrimp_provider::floating::{FloatingIp, FloatingProvider, FloatingSettings, MachineId};
use serde_json::json;
use support::metadata::Metadata;
use support::moto::{self, Moto};
use support::{Message, Origin, closed_address, ok};
use tempfile::NamedTempFile;

use super::FLOATING;

const ADDRESSES: &str = "<R><addressesSet><item><publicIp>203.0.113.100</publicIp><allocationId>eipalloc-1</allocationId>\
                         <networkInterfaceId>eni-1</networkInterfaceId></item></addressesSet></R>";

#[tokio::test]
#[ignore = "helper: other tests run it in a child process"]
async fn call_ec2() {
    let steps = env::var("SCRIMP_TEST_STEPS").expect("only another test can run this helper");
    let endpoint = env::var("SCRIMP_TEST_URL").unwrap().parse().ok();
    let settings = FloatingSettings { address: FLOATING, provider: FloatingProvider::Aws, endpoint };
    let client = FloatingIp::new(settings, "own".parse().unwrap());
    for step in steps.split(',') {
        let result = match step.split_once(' ') {
            Some(("find", ip)) => client.own_machine(&[ip.parse().unwrap()]).await.map(|id| id.0),
            Some(("take", id)) => client.take(&MachineId(id.to_owned())).await.map(|()| "taken".to_owned()),
            Some(("check", id)) => client.check_write(&MachineId(id.to_owned())).await.map(|()| "permitted".to_owned()),
            _ => client.holder().await.map(|holder| match holder {
                Some(holder) => format!("{} at {}", holder.machine.0, holder.address.unwrap()),
                None => "free".to_owned(),
            }),
        };
        println!("\nresult: {}", result.unwrap_or_else(|error| format!("{:?}: {error}", error.kind)));
    }
    assert!(!format!("{client:?}").contains("s3cr3t"));
}

/// Runs the steps of [`call_ec2`], and returns the result of each. `changes` replace variables, or remove them if they
/// are empty.
fn call(endpoint: &str, steps: &str, changes: &[(&str, &str)]) -> Vec<String> {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "floating::aws::call_ec2", "--ignored", "--nocapture"]).env_clear();
    // Trust only one CA: on a busy machine, a debug build needs seconds to load all CAs of the system, and a lookup
    // times out after 3 s.
    let (authority, trusted) =
        (rcgen::generate_simple_self_signed(["ca.test".to_owned()]).unwrap(), NamedTempFile::new().unwrap());
    fs::write(&trusted, authority.cert.pem()).unwrap();
    command.envs(moto::ENVIRONMENT).env("HOME", "/nonexistent").env("SSL_CERT_FILE", trusted.path());
    for (name, value) in changes {
        if value.is_empty() {
            command.env_remove(name)
        } else {
            command.env(name, value)
        };
    }
    let output = command.env("SCRIMP_TEST_URL", endpoint).env("SCRIMP_TEST_STEPS", steps).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && !text.contains("s3cr3t"), "{output:?}");
    text.lines().filter_map(|line| line.strip_prefix("result: ")).map(str::to_owned).collect()
}

#[test]
#[ignore = "interop: needs moto"]
fn elastic_ip_moves_between_instances() {
    let moto = Moto::start();
    let (subnet, endpoint) = (moto.add_subnet("10.0.0.0/24"), moto.endpoint());
    let [a, b] = [11, 12].map(|last| moto.add_instance(&subnet, [10, 0, 0, last].into()));
    let results = call(&endpoint, "holder,find 10.0.0.13", &[]);
    assert_eq!(results[0], format!("Refused: AWS's API at {endpoint} knows no Elastic IP 203.0.113.100"));
    assert!(results[1].starts_with("Refused: AWS lists no single server"), "{results:?}");

    moto.add_elastic_ip(FLOATING);
    let steps = format!("find 10.0.0.12,check {a},holder,take {a},holder,check {b},holder,take {b},holder");
    let (at_a, at_b) = (format!("{a} at {FLOATING}"), format!("{b} at {FLOATING}"));
    let expected = [b.as_str(), "permitted", "free", "taken", &at_a, "permitted", &at_a, "taken", &at_b];
    assert_eq!(call(&endpoint, &steps, &[]), expected);
    assert_eq!(moto.holder(FLOATING), Some(b));
}

#[test]
#[ignore = "interop: needs moto"]
fn requests_equal_those_of_botocore() {
    let requests = Arc::<Mutex<Vec<Message>>>::default();
    let seen = Arc::clone(&requests);
    let api = Origin::http(move |request| {
        seen.lock().unwrap().push(request.clone());
        if !request.text().contains("DescribeInstances") {
            return Some(ok(ADDRESSES));
        }

        let next = if request.text().contains("NextToken") { "" } else { "a+b/c=" };
        Some(ok(&format!("<R><reservationSet/><nextToken>{next}</nextToken></R>")))
    });
    call(&format!("http://{}", api.address), "find 10.0.0.2,holder,check i-2,take i-2", &[]);

    let running = json!([{ "Name": "instance-state-name", "Values": ["running"] }]);
    let association = json!({ "AllocationId": "eipalloc-1", "InstanceId": "i-2", "AllowReassociation": true });
    let mut dry_run = association.clone();
    dry_run["DryRun"] = json!(true);

    let calls = [
        ("DescribeInstances", json!({ "Filters": running, "MaxResults": 100 })),
        ("DescribeInstances", json!({ "Filters": running, "MaxResults": 100, "NextToken": "a+b/c=" })),
        ("DescribeAddresses", json!({ "PublicIps": [FLOATING] })),
        ("AssociateAddress", dry_run),
        ("AssociateAddress", association),
    ];
    moto::assert_equal_to_botocore("ec2", &requests.lock().unwrap(), &calls);
}

/// The responses come from the tests of botocore: a value that is not set is empty or missing, and unrelated lists have
/// `item` elements too.
#[test]
fn recorded_shapes_of_ec2_are_read() {
    let addresses = "<addressesSet>
        <item><publicIp>203.0.113.99</publicIp><domain>standard</domain><instanceId/></item>
        <item><publicIp>203.0.113.100</publicIp><allocationId>eipalloc-1</allocationId><domain>vpc</domain></item>
        </addressesSet>";
    let instances = "<reservationSet><item>
        <reservationId>r-1</reservationId><groupSet><item><groupId>sg-1</groupId></item></groupSet>
        <instancesSet><item><instanceId>i-1</instanceId><dnsName/><networkInterfaceSet/></item></instancesSet>
        </item><item><instancesSet><item>
        <instanceId>i-2</instanceId><instanceState><code>16</code><name>running</name></instanceState><reason/>
        <privateIpAddress>10.0.0.2</privateIpAddress><ipAddress>203.0.113.2</ipAddress>
        <tagSet><item><key>lb</key><value/></item></tagSet>
        </item></instancesSet></item></reservationSet>";
    let api = Origin::http(move |request| {
        let (action, content) = [
            ("DescribeAddresses", addresses),
            ("DescribeInstances", instances),
            ("AssociateAddress", "<return>true</return><associationId>eipassoc-1</associationId>"),
        ]
        .into_iter()
        .find(|case| request.text().contains(case.0))?;
        Some(ok(&format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
             <{action}Response xmlns=\"http://ec2.amazonaws.com/doc/2016-11-15/\">\n\
             <requestId>1</requestId>\n{content}\n</{action}Response>\n"
        )))
    });
    let results = call(&format!("http://{}", api.address), "holder,find 10.0.0.2,take i-2", &[]);
    assert_eq!(results, ["free", "i-2", "taken"]);
}

#[test]
fn errors_of_ec2_are_named_without_credentials() {
    // The instance id in the request selects the error that the fake returns.
    let api = Origin::http(|request| {
        let Some((_, rest)) = request.text().split_once("InstanceId=") else { return Some(ok(ADDRESSES)) };
        let (status, code) = rest.split('&').next().unwrap().split_once('-').unwrap();
        let token = request.field("x-amz-security-token").unwrap();
        let error = format!("<Error><Code>{code}</Code><Message>it had {token}</Message></Error>");
        let body =
            format!("<?xml version=\"1.0\"?>\n<Response><Errors>{error}</Errors><RequestID>1</RequestID></Response>");
        Some(format!("HTTP/1.1 {status} x\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes())
    });
    let cases = [
        ("holder", "eni-1", "at 203.0.113.100"),
        ("check 412-DryRunOperation", "permitted", ""),
        ("check 403-UnauthorizedOperation", "Refused", "does not permit ec2:AssociateAddress"),
        ("take 401-AuthFailure", "Refused", "refuses this machine's credentials (status 401"),
        ("take 401-AuthFailure", "Refused", "AuthFailure</Code><Message>it had ***"),
        ("take 400-RequestExpired", "Refused", "refuses this machine's credentials (status 400"),
        ("take 503-RequestLimitExceeded", "RateLimited", "rate limit"),
        ("take 500-InternalError", "Unavailable", "InternalError</Code><Message>it had ***"),
        ("take 400-IncorrectInstanceState", "Refused", "IncorrectInstanceState"),
        ("take 200-NoAssociation", "Unavailable", "NoAssociation</Code><Message>it had ***"),
    ];
    let results = call(&format!("http://{}", api.address), &cases.map(|case| case.0).join(","), &[]);
    assert_eq!(results.len(), cases.len());
    for (result, (step, kind, text)) in results.iter().zip(cases) {
        assert!(result.starts_with(kind) && result.contains(text), "{step}: {result}");
    }
}

#[test]
fn missing_credentials_region_or_api_are_named() {
    let closed = format!("http://{}", closed_address());
    assert!(
        call(&closed, "holder", &[])[0].starts_with(&format!("Unavailable: AWS's API at {closed} does not respond"))
    );
    assert_eq!(
        call(&closed, "holder", &[("AWS_ACCESS_KEY_ID", "")]),
        ["Refused: this machine has no credentials for AWS"]
    );
    assert_eq!(call("", "holder", &[("AWS_REGION", "")]), ["Refused: the AWS region of this machine is unknown"]);
}

#[test]
fn instance_is_found_by_its_public_address_on_a_later_page() {
    let api = Origin::http(|request| {
        let (id, next) = if request.text().contains("NextToken=a%2Bb") { (2, "") } else { (1, "a+b") };
        let instance = format!("<item><instanceId>i-{id}</instanceId><ipAddress>203.0.113.{id}</ipAddress></item>");
        let reservations =
            format!("<reservationSet><item><instancesSet>{instance}</instancesSet></item></reservationSet>");
        Some(ok(&format!("<R>\n  {reservations}\n  <nextToken>{next}</nextToken>\n</R>")))
    });
    assert_eq!(call(&format!("http://{}", api.address), "find 203.0.113.2", &[]), ["i-2"]);
}

#[test]
fn metadata_gives_the_instance_the_region_and_the_role() {
    let metadata = Metadata::start("127.0.0.1:0", true);
    let role = r#"{"Code":"Success","AccessKeyId":"ASIAROLE","SecretAccessKey":"s3cr3t","Token":"s3cr3tToken",
                   "Expiration":"2999-01-01T00:00:00Z"}"#;
    for (path, value) in [
        ("instance-id", "i-0abc"),
        ("placement/region", "eu-north-1"),
        ("iam/security-credentials/", "lb"),
        ("iam/security-credentials/lb", role),
    ] {
        metadata.set(&format!("/latest/meta-data/{path}"), Some(value));
    }
    let api = Origin::http(|request| {
        let signature = request.field("authorization")?;
        (signature.contains("=ASIAROLE/") && signature.contains("/eu-north-1/ec2/")).then(|| ok(ADDRESSES))
    });
    let service = format!("http://{}", metadata.address);
    let mut changes = Vec::from(moto::ENVIRONMENT.map(|(name, _)| (name, "")));
    changes.push(("AWS_EC2_METADATA_SERVICE_ENDPOINT", &service));
    let results = call(&format!("http://{}", api.address), "find 10.0.0.1,holder", &changes);
    assert_eq!(results, ["i-0abc", "eni-1 at 203.0.113.100"]);
}
