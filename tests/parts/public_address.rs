//! The public address of a machine, from the metadata service of its cloud.

use scrimp_spot::{Cloud, PublicAddress, Source};
use serde_json::json;
use support::metadata::Metadata;

#[tokio::test]
async fn azure_tells_an_address_of_either_sku() {
    const BASIC: &str = "/metadata/instance/network/interface/0/ipv4/ipAddress/0/publicIpAddress";
    let service = Metadata::start("127.0.0.1:0", false);
    let endpoint = service.address.to_string().parse().unwrap();
    let mut client = PublicAddress::new(Source::Cloud(Cloud::Azure, endpoint)).unwrap();
    service.set(BASIC, Some(""));
    assert_eq!(client.fetch().await, Ok(None));

    let entry = |address: &str| json!({ "frontendIpAddress": address, "privateIpAddress": "10.1.0.4" });
    let own = ["", "2001:db8::7", "203.0.113.7"].map(entry);
    let shared = [entry("203.0.113.99")];
    let standard = json!({ "loadbalancer": { "publicIpAddresses": own, "inboundRules": shared, "outboundRules": [] } });
    service.set("/metadata/loadbalancer", Some(&standard.to_string()));
    assert_eq!(client.fetch().await, Ok(Some([203, 0, 113, 7].into())));

    service.set(BASIC, Some("203.0.113.8"));
    assert_eq!(client.fetch().await, Ok(Some([203, 0, 113, 8].into())));
}
