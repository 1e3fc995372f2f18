//! Route 53, against moto. moto ignores the condition of a change, so a fake with Amazon's messages tests that.

use std::sync::{Arc, Mutex};

use scrimp_provider::ErrorKind;
use scrimp_provider::dns::{Dns, DnsProvider, RecordSet, Values};
use serde_json::json;
use support::moto::{ENVIRONMENT, Moto, assert_equal_to_botocore};
use support::{Message, Origin, ok};

use super::{MARK, NAMES, a, assert_error, assert_round_trips, client, has_environment, host, values};

const ZONE: &str = "example.com";
/// The prefix of the secrets in [`ENVIRONMENT`].
const SECRET: &str = "s3cr3t";

/// Returns the content of each XML element `name`.
fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    let (start, end) = (format!("<{name}>"), format!("</{name}>"));
    xml.split(start.as_str()).skip(1).map(|rest| rest.split(end.as_str()).next().unwrap()).collect()
}

fn stored(moto: &Moto, zone: &str, set: &RecordSet) -> Values {
    let xml = moto.route53("GET", &format!("{zone}/rrset"), "");
    let mut sets = elements(&xml, "ResourceRecordSet");
    sets.retain(|listed| elements(listed, "Name") == [format!("{}.", set.name())]);
    sets.retain(|listed| elements(listed, "Type") == [set.record_type()]);
    let listed = sets.iter().flat_map(|listed| elements(listed, "Value"));
    listed.map(|value| value.replace("&#34;", "").replace("&quot;", "").replace('"', "")).collect()
}

#[tokio::test]
#[ignore = "interop: needs moto"]
async fn values_are_added_listed_and_removed() {
    if !has_environment("route53::values_are_added_listed_and_removed", &ENVIRONMENT) {
        return;
    }
    let moto = Moto::start();
    moto.add_zone("eu.example.com", true);
    let zone = moto.add_zone(ZONE, false);
    let dns = client(DnsProvider::Route53(Some(moto.endpoint().parse().unwrap())));
    assert_round_trips(&dns, NAMES, |set| stored(&moto, &zone, set)).await;
    // Check the write access only without a mark: moto rejects a batch that restores the values of an earlier batch.
    dns.check_write(&host(ZONE), MARK).await.unwrap();
    assert_eq!(stored(&moto, &zone, &RecordSet::Marks(host(ZONE))), values(&[]));
    assert_eq!(dns.zone(&host("example.org")).await, Ok(None));
    moto.add_zone(ZONE, false);
    let error = dns.zone(&host("shop.example.com")).await.unwrap_err();
    assert_error(&error, ErrorKind::Refused, "has several public zones example.com", SECRET);
}

fn response(action: &str, content: &str) -> Vec<u8> {
    ok(&format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <{action}Response xmlns=\"https://route53.amazonaws.com/doc/2013-04-01/\">\n{content}\n</{action}Response>"
    ))
}

/// A fake with one public zone and two A records. Its responses have the shapes in the tests of boto and lego.
struct Fake {
    dns: Dns,
    requests: Arc<Mutex<Vec<Message>>>,
    _server: Origin,
}

impl Fake {
    /// Starts the fake, which responds to each change with `status` and `body`. `extra` is an additional XML element of
    /// the record set.
    fn start(extra: &'static str, status: u16, body: &'static str) -> Self {
        let requests = Arc::<Mutex<Vec<Message>>>::default();
        let seen = Arc::clone(&requests);
        let server = Origin::http(move |request| {
            seen.lock().unwrap().push(request.clone());
            Some(if request.line.starts_with("POST") {
                format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into_bytes()
            } else if request.line.contains("/change/") {
                let change = "<Id>C1</Id><Status>INSYNC</Status><SubmittedAt>2025-03-04T05:06:07.089Z</SubmittedAt>";
                response("GetChange", &format!("<ChangeInfo>{change}</ChangeInfo>"))
            } else if request.line.contains("/rrset") {
                let sets = format!(
                    "<ResourceRecordSets>
                     <ResourceRecordSet><Name>example.com.</Name><Type>A</Type>{extra}<TTL>300</TTL><ResourceRecords>
                     <ResourceRecord><Value>192.0.2.1</Value></ResourceRecord>
                     <ResourceRecord><Value>192.0.2.2</Value></ResourceRecord></ResourceRecords></ResourceRecordSet>
                     <ResourceRecordSet><Name>eu.example.com.</Name><Type>A</Type><SetIdentifier>eu</SetIdentifier>
                     <Region>eu-north-1</Region><AliasTarget><HostedZoneId>Z9</HostedZoneId>
                     <DNSName>lb.example.net.</DNSName></AliasTarget></ResourceRecordSet>
                     </ResourceRecordSets>"
                );
                response("ListResourceRecordSets", &sets)
            } else {
                let zones = "<HostedZones>
                    <HostedZone><Id>/hostedzone/Z0</Id><Name>example.com.</Name>
                    <Config><Comment></Comment><PrivateZone>true</PrivateZone></Config></HostedZone>
                    <HostedZone><Id>/hostedzone/Z1</Id><Name>example.com.</Name><CallerReference>1</CallerReference>
                    <Config/><ResourceRecordSetCount>4</ResourceRecordSetCount></HostedZone>
                    </HostedZones><IsTruncated>true</IsTruncated><NextDNSName>example.net</NextDNSName>";
                response("ListHostedZonesByName", zones)
            })
        });
        let dns = client(DnsProvider::Route53(Some(format!("http://{}", server.address).parse().unwrap())));
        Self { dns, requests, _server: server }
    }

    /// Returns the method, the path and the body of each request that contains `part`.
    fn requests(&self, part: &str) -> Vec<String> {
        let requests = self.requests.lock().unwrap();
        let texts = requests.iter().map(|request| format!("{} {}", request.line, request.text()));
        texts.filter(|text| text.contains(part)).collect()
    }
}

#[tokio::test]
#[ignore = "interop: needs moto"]
async fn requests_equal_those_of_botocore() {
    if !has_environment("route53::requests_equal_those_of_botocore", &ENVIRONMENT) {
        return;
    }
    let fake = Fake::start("", 200, "<R><ChangeInfo><Id>/change/C1</Id><Status>PENDING</Status></ChangeInfo></R>");
    fake.dns.remove(&a(ZONE), "192.0.2.1", None).await.unwrap();
    fake.dns.add(&RecordSet::Challenges(host(ZONE)), "a<b&c").await.unwrap();

    let list = |name: &str| json!({ "HostedZoneId": "Z1", "StartRecordName": name, "MaxItems": "100" });
    let batch = |changes| json!({ "HostedZoneId": "Z1", "ChangeBatch": { "Changes": changes } });
    let change = |action: &str, name: &str, record_type: &str, ttl: u32, values: &[&str]| {
        let records = Vec::from_iter(values.iter().map(|value| json!({ "Value": value })));
        let set = json!({ "Name": name, "Type": record_type, "TTL": ttl, "ResourceRecords": records });
        json!({ "Action": action, "ResourceRecordSet": set })
    };
    let old = change("DELETE", "example.com.", "A", 300, &["192.0.2.1", "192.0.2.2"]);
    let new = change("CREATE", "example.com.", "A", 300, &["192.0.2.2"]);
    let challenge = change("CREATE", "_acme-challenge.example.com.", "TXT", 77, &["\"a<b&c\""]);

    let calls = [
        ("ListHostedZonesByName", json!({ "DNSName": "example.com." })),
        ("ListResourceRecordSets", list("example.com.")),
        ("ChangeResourceRecordSets", batch(vec![old, new])),
        ("ListResourceRecordSets", list("_acme-challenge.example.com.")),
        ("ChangeResourceRecordSets", batch(vec![challenge])),
        ("GetChange", json!({ "Id": "C1" })),
    ];
    assert_equal_to_botocore("route53", &fake.requests.lock().unwrap(), &calls);
}

#[tokio::test]
async fn change_is_conditional_on_the_set_that_was_read() {
    if !has_environment("route53::change_is_conditional_on_the_set_that_was_read", &ENVIRONMENT) {
        return;
    }
    let refusal = "<InvalidChangeBatch><Messages><Message>Tried to delete resource record set [name='example.com.', \
                   type='A'] but the values provided do not match the current values</Message></Messages></InvalidChangeBatch>";
    let fake = Fake::start("", 400, refusal);
    for read in [values(&["192.0.2.1", "192.0.2.3"]), values(&["192.0.2.1", "192.0.2.2"])] {
        assert_eq!(fake.dns.remove(&a(ZONE), "192.0.2.1", Some(&read)).await.unwrap_err().kind, ErrorKind::Conflict);
    }
    let [batch] = &fake.requests("POST")[..] else { panic!("{:?}", fake.requests("")) };
    assert_eq!(elements(batch, "Action"), ["DELETE", "CREATE"]);
    assert_eq!(elements(batch, "TTL"), ["300", "300"]);
    assert_eq!(elements(batch, "Value"), ["192.0.2.1", "192.0.2.2", "192.0.2.2"]);
}

/// The error responses come from the tests of boto and of the AWS SDK for Go.
#[tokio::test]
async fn recorded_conflicts_are_tried_again() {
    if !has_environment("route53::recorded_conflicts_are_tried_again", &ENVIRONMENT) {
        return;
    }
    let busy = r#"<?xml version="1.0"?>
        <ErrorResponse xmlns="https://route53.amazonaws.com/doc/2013-04-01/"><Error><Type>Sender</Type>
        <Code>PriorRequestNotComplete</Code><Message>Busy</Message></Error><RequestId>1</RequestId></ErrorResponse>"#;
    let exists = r#"<?xml version="1.0" encoding="UTF-8"?>
        <InvalidChangeBatch xmlns="https://route53.amazonaws.com/doc/2013-04-01/"><Messages><Message>
        Tried to create resource record set example.com. type A,
        but it already exists
        </Message></Messages></InvalidChangeBatch>"#;
    for body in [busy, exists] {
        let fake = Fake::start("", 400, body);
        let error = fake.dns.add(&a(ZONE), "192.0.2.3").await.unwrap_err();
        assert_error(&error, ErrorKind::Conflict, "has made another change first", SECRET);
        assert_eq!(fake.requests("POST /2013-04-01/hostedzone/Z1/").len(), 3);
    }
}

#[tokio::test]
async fn only_a_challenge_waits_for_the_name_servers() {
    if !has_environment("route53::only_a_challenge_waits_for_the_name_servers", &ENVIRONMENT) {
        return;
    }
    let fake = Fake::start("", 200, "<R><ChangeInfo><Id>/change/C1</Id><Status>PENDING</Status></ChangeInfo></R>");
    fake.dns.add(&a(ZONE), "192.0.2.3").await.unwrap();
    assert_eq!(fake.requests("/change/").len(), 0);
    fake.dns.add(&RecordSet::Challenges(host(ZONE)), "x").await.unwrap();
    assert_eq!(fake.requests("GET /2013-04-01/change/C1 ").len(), 1);
}

#[tokio::test]
async fn refusals_are_explained_without_credentials() {
    if !has_environment("route53::refusals_are_explained_without_credentials", &ENVIRONMENT) {
        return;
    }
    let denied = "<E><Error><Code>SignatureDoesNotMatch</Code><Message>token:s3cr3tSessionToken</Message></Error></E>";
    for (extra, status, body, kind, part) in [
        ("", 403, denied, ErrorKind::Refused, "SignatureDoesNotMatch</Code><Message>token:***"),
        ("", 400, "<E><Error><Code>Throttling</Code></Error></E>", ErrorKind::RateLimited(None), "rate limit"),
        ("", 200, "<p>Welcome</p>", ErrorKind::Unavailable, "malformed response (\"<p>Welcome</p>\")"),
        ("<SetIdentifier>eu</SetIdentifier>", 200, "", ErrorKind::Refused, "routing policy"),
        ("<AliasTarget><DNSName>lb.</DNSName></AliasTarget>", 200, "", ErrorKind::Refused, "has an alias"),
    ] {
        let error = Fake::start(extra, status, body).dns.add(&a(ZONE), "192.0.2.3").await.unwrap_err();
        assert_error(&error, kind, part, SECRET);
    }
}

#[tokio::test]
#[ignore = "interop: needs moto"]
async fn check_provider_passes_and_leaves_no_record() {
    if !has_environment("route53::check_provider_passes_and_leaves_no_record", &ENVIRONMENT) {
        return;
    }
    let moto = Moto::start();
    let zone = moto.add_zone(ZONE, false);
    let settings = format!("provider = 'route53'\nendpoint = '{}'", moto.endpoint());
    assert_eq!(crate::check_provider::run_dns(&settings, "yes").await, Ok(()));
    assert!(!moto.route53("GET", &format!("{zone}/rrset"), "").contains("check."));
}
