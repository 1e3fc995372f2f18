//! Converts the JSON responses of etcd, Consul and Kubernetes to lists of backends. This module does no I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use scrimp_sys::text::decode_lossy;
use serde_json::Value;

/// Returns the values in etcd's response to a `range` request, one in each line, and the revision of the response.
pub(super) fn of_etcd(response: &Value) -> Result<(String, u64), String> {
    // Parse the revision from a string, because etcd encodes numbers as JSON strings.
    let revision = response["header"]["revision"].as_str().and_then(|revision| revision.parse().ok());
    let revision = revision.ok_or("the response has no revision")?;

    let mut list = String::new();
    for entry in elements(&response["kvs"]) {
        let value = STANDARD.decode(entry["value"].as_str().unwrap_or_default());
        let value = value.map_err(|error| format!("a value is not base64: {error}"))?;
        list.push_str(&decode_lossy(&value));
        list.push('\n');
    }
    Ok((list, revision))
}

/// Returns the instances in Consul's response to a health query for a service, one backend in each line.
pub(super) fn of_consul(response: &Value) -> Result<String, String> {
    if !response.is_array() {
        return Err("the response is not a list of instances".to_owned());
    }

    let weight = |instance: &Value| instance["Service"]["Weights"]["Passing"].as_u64().unwrap_or(1);
    let instances = elements(response);
    // Consul's default weight is 1. If all instances have it, write no weights, so that the application's weight
    // applies.
    let has_weights = instances.iter().any(|instance| weight(instance) != 1);

    let mut list = String::new();
    for instance in instances {
        let service = &instance["Service"];
        let own = service["Address"].as_str().filter(|address| !address.is_empty());
        let address = own.or_else(|| instance["Node"]["Address"].as_str()).unwrap_or_default();

        push_line(&mut list, address, service["Port"].as_u64().filter(|port| *port > 0));
        if has_weights {
            list.push_str(&format!(",weight={}", weight(instance).clamp(1, 1000)));
        }
        list.push('\n');
    }
    Ok(list)
}

/// Returns the ready endpoints in a list of EndpointSlices, one in each line, and the `resourceVersion` of that list.
/// If a slice has several ports, its lines get no port, so that the application's port applies.
pub(super) fn of_kubernetes(response: &Value) -> Result<(String, String), String> {
    let version = response["metadata"]["resourceVersion"].as_str().ok_or("the response has no resourceVersion")?;

    let mut list = String::new();
    for slice in elements(&response["items"]).iter().filter(|slice| slice["addressType"] != "FQDN") {
        let port = match elements(&slice["ports"]) {
            [only] => only["port"].as_u64(),
            _ => None,
        };

        for endpoint in elements(&slice["endpoints"]) {
            let conditions = &endpoint["conditions"];
            // Compare with explicit values, because Kubernetes treats an endpoint with missing conditions as ready.
            if conditions["ready"] == false || conditions["terminating"] == true {
                continue;
            }
            push_line(&mut list, endpoint["addresses"][0].as_str().unwrap_or_default(), port);
            list.push('\n');
        }
    }
    Ok((list, version.to_owned()))
}

fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Appends a backend's address to `list`, as `HOST[:PORT]`.
fn push_line(list: &mut String, host: &str, port: Option<u64>) {
    match port {
        Some(port) if host.contains(':') => list.push_str(&format!("[{host}]:{port}")),
        Some(port) => list.push_str(&format!("{host}:{port}")),
        None => list.push_str(host),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_of_etcd_are_lines() {
        let value = |text: &str| json!({ "key": "d2Vi", "value": STANDARD.encode(text) });
        let response =
            json!({ "header": { "revision": "7" }, "kvs": [value("10.0.0.5"), value("10.0.0.6:81,weight=5")] });
        assert_eq!(of_etcd(&response), Ok(("10.0.0.5\n10.0.0.6:81,weight=5\n".to_owned(), 7)));
        assert_eq!(of_etcd(&json!({ "header": { "revision": "7" } })), Ok((String::new(), 7)));
        assert!(of_etcd(&json!([])).is_err());
    }

    #[test]
    fn instances_of_consul_have_address_port_and_weight() {
        let instance = |address: &str, weight: u32| {
            let service = json!({ "Address": address, "Port": 8080, "Weights": { "Passing": weight } });
            json!({ "Node": { "Address": "10.0.0.5" }, "Service": service })
        };

        let equal = json!([instance("", 1), instance("fd00::1", 1)]);
        assert_eq!(of_consul(&equal), Ok("10.0.0.5:8080\n[fd00::1]:8080\n".to_owned()));
        let weighted = json!([instance("10.0.0.6", 1), instance("10.0.0.7", 3000)]);
        assert_eq!(of_consul(&weighted), Ok("10.0.0.6:8080,weight=1\n10.0.0.7:8080,weight=1000\n".to_owned()));
        assert!(of_consul(&json!({})).is_err());
    }

    #[test]
    fn only_ready_endpoints_of_kubernetes_count() {
        let endpoint = |address: &str, conditions: Value| json!({ "addresses": [address], "conditions": conditions });
        let endpoints = json!([
            endpoint("10.1.0.1", json!({ "ready": true })),
            endpoint("10.1.0.2", json!({})),
            endpoint("10.1.0.3", json!({ "ready": false })),
            endpoint("10.1.0.4", json!({ "ready": true, "terminating": true })),
        ]);
        let slice = |ports: Value| json!({ "addressType": "IPv4", "endpoints": endpoints, "ports": ports });
        let response = |ports: Value| json!({ "metadata": { "resourceVersion": "9" }, "items": [slice(ports)] });
        let one = of_kubernetes(&response(json!([{ "port": 8080 }])));
        assert_eq!(one, Ok(("10.1.0.1:8080\n10.1.0.2:8080\n".to_owned(), "9".to_owned())));
        let two = of_kubernetes(&response(json!([{ "port": 8080 }, { "port": 9090 }])));
        assert_eq!(two, Ok(("10.1.0.1\n10.1.0.2\n".to_owned(), "9".to_owned())));
    }
}
