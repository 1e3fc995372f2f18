//! The request's id, and the headers that tell an application about its client.

use support::tls::{Authority, setting};
use support::{Origin, eventually, require, until_ok};

use super::{PROXY, Site, TRUSTING, VISITOR, get, get_http2, mirrored, serve};

const LOGGING: &str = "[lb.request-log]\nfile = \"journal\"\n";

#[test]
fn application_gets_the_request_id_of_the_client() {
    let origin = Origin::mirror();
    let site = serve(LOGGING, &[origin.port()], "");
    let id = "0b7e5a4c-6aae-46ac-982e-9dcd3581d08e";
    let response = site.get(VISITOR, &format!("X-Request-Id: {id}\r\n"));
    assert_eq!((mirrored(response.text(), "x-request-id"), response.field("x-request-id")), (vec![id], Some(id)));
    eventually("the log has the id", || site.lb.log().contains(id));
    let response = site.get(VISITOR, "");
    assert_eq!(mirrored(response.text(), "x-request-id"), [response.field("x-request-id").unwrap()]);
}

#[test]
fn unusual_request_id_reaches_the_application_but_not_the_log() {
    let origin = Origin::mirror();
    let site = serve(LOGGING, &[origin.port()], "");
    let id = format!("\"><script> {}", "x".repeat(200));
    let response = get_http2(&mut site.http2(VISITOR), 1, "/odd", &[("x-request-id", &id), ("x-request-id", "2")]);
    assert_eq!(mirrored(response.text(), "x-request-id"), [&id, "2"]);
    eventually("the log has the request", || site.lb.log().contains("/odd"));
    assert!(!site.lb.log().contains("script>"), "{}", site.lb.log());
}

#[test]
fn client_gets_the_request_id_of_the_application() {
    let origin = Origin::http(|_| Some(b"HTTP/1.1 204 No Content\r\nX-Request-Id: own\r\n\r\n".to_vec()));
    let site = serve("", &[origin.port()], "");
    assert_eq!(site.get(VISITOR, "").field("x-request-id"), Some("own"));
    assert_eq!(get_http2(&mut site.http2(VISITOR), 1, "/", &[]).field("x-request-id"), Some("own"));
}

#[test]
fn real_ip_is_the_last_untrusted_address() {
    let origin = Origin::mirror();
    let site = serve(&format!("{TRUSTING}{LOGGING}"), &[origin.port()], "");
    let padded = format!("{}203.0.113.8", "10.1.1.1, ".repeat(200));
    for (list, client) in [
        ("198.51.100.1, 203.0.113.7, 10.0.0.5", "203.0.113.7"),
        ("203.0.113.7:4711\r\nX-Forwarded-For: ::ffff:10.0.0.5", "203.0.113.7"),
        ("[2001:db8::7]:4711, 10.0.0.5", "2001:db8::7"),
        ("198.51.100.1, unknown", "127.0.9.6"),
        (&padded, "203.0.113.8"),
    ] {
        let header = format!("X-Forwarded-For: {list}\r\n");
        assert_eq!(mirrored(site.get(PROXY, &header).text(), "x-real-ip"), [client], "{list}");
        assert_eq!(mirrored(site.get(VISITOR, &header).text(), "x-real-ip"), ["127.0.0.7"], "{list}");
    }
    eventually("the log names the client", || site.lb.log().contains("\"client\":\"2001:db8::7\""));
}

#[test]
fn real_ip_is_found_behind_the_proxy_protocol() {
    let origin = Origin::mirror();
    let site = serve(&format!("{TRUSTING}proxy-protocol = [{{port}}]"), &[origin.port()], "");
    for (source, client) in [("10.0.0.4", "203.0.113.7"), ("192.0.2.9", "192.0.2.9")] {
        let mut wire = site.connect(PROXY);
        wire.send(format!("PROXY TCP4 {source} 10.0.0.1 4711 80\r\n"));
        let response = get(&mut wire, "/", "X-Forwarded-For: 203.0.113.7, 10.0.0.5\r\n");
        assert_eq!(mirrored(response.text(), "x-real-ip"), [client]);
    }
}

#[test]
fn trusted_proxy_can_report_https_in_several_ways() {
    let origin = Origin::mirror();
    let site = serve(TRUSTING, &[origin.port()], "");
    for header in [
        "X-Forwarded-Proto: wss",
        "X-Forwarded-Proto: HTTPS",
        "X-Forwarded-Proto: https, http",
        "Forwarded: proto=https",
    ] {
        for (from, scheme) in [(PROXY, "https"), (VISITOR, "http")] {
            let response = site.get(from, &format!("{header}\r\n"));
            assert_eq!(mirrored(response.text(), "x-forwarded-proto"), [scheme], "{header} from {from}");
        }
    }
}

#[test]
#[ignore = "needs namespaces"]
fn websocket_over_tls_is_not_redirected_back_to_its_proxy() {
    require::sandbox();
    let (authority, origin) = (Authority::new(), Origin::named("served"));
    let mut site = Site::new(&format!("{TRUSTING}{}", setting(&authority.site("site", &["example.com"]).files)));
    let _backend = site.cluster.backend("web", &[&format!("web:{},listen=443,domain=example.com", origin.port())]);
    site.lb.wait_ready_backends("web", 1);
    site.listen.set_port(80);
    until_ok("port 80 is open", || std::net::TcpStream::connect(site.listen));
    assert_eq!(site.get(PROXY, "X-Forwarded-Proto: wss\r\n").text(), "served");
    assert_eq!(site.get(PROXY, "X-Forwarded-Proto: ws\r\n").status(), 301);

    // A visitor cannot skip the redirect with a forged header. Raw bytes in the target are percent-encoded in the
    // location.
    let mut wire = site.connect(VISITOR);
    wire.send(b"GET /?q=\xe4 HTTP/1.1\r\nHost: example.com\r\nX-Forwarded-Proto: wss\r\n\r\n");
    assert_eq!(wire.response().field("location"), Some("https://example.com/?q=%E4"));
}

/// Other spellings of headers that a balancer sets or removes.
pub(super) const RESPELLED: [&str; 8] = [
    "x-real_ip",
    "x_real-ip",
    "x.forwarded.for",
    "x_request-id",
    "x~real~ip",
    "x-forwarded.proto",
    "x-forwarded-client.cert",
    "proxy_authorization",
];

#[test]
fn other_spellings_of_protected_headers_are_dropped() {
    let origin = Origin::mirror();
    let site = serve(TRUSTING, &[origin.port()], "");
    let lines = RESPELLED.map(|name| format!("{}: forged\r\n", name.to_uppercase())).concat();
    for from in [VISITOR, PROXY] {
        let response = site.get(from, &format!("{lines}api_key: kept\r\n"));
        assert!(!response.text().contains("forged") && response.text().contains("api_key"), "{}", response.text());
        let response = get_http2(&mut site.http2(from), 1, "/", &RESPELLED.map(|name| (name, "forged")));
        assert!(response.status == 200 && !response.text().contains("forged"), "{}", response.text());
    }
}
