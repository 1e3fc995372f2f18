//! Request and response rules apply equally to clients of HTTP/1.1 and HTTP/2.

use support::tls::Authority;
use support::{Node, Origin, Wire, frames, http_app, require};

use crate::https::HttpsProxy;

/// Starts a proxy with HSTS, and one application at `a.example/app` on its HTTPS port.
fn start() -> (HttpsProxy, Origin, Authority) {
    let authority = Authority::new();
    let site = HttpsProxy::new(|config| {
        config.certificates = vec![authority.site("a", &["a.example"]).files];
        config.https.hsts = Some("max-age=100".to_owned());
    });
    let response = "HTTP/1.1 200 OK\r\nStrict-Transport-Security: max-age=1\r\ncontent-length: 0\r\n\r\n";
    let origin = Origin::http(move |_| Some(response.into()));
    let app = http_app("web", site.sealed, origin.address, &["a.example"], "/app");
    site.proxy.publish_and_open(&[Node::new(1, vec![app])], site.sealed);
    site.proxy.until_open(site.clear);
    (site, origin, authority)
}

#[test]
fn redirect_answers_both_versions() {
    let (site, _origin, _authority) = start();
    let location = format!("https://a.example:{}/app?x", site.sealed);
    let mut wire = Wire::new(site.proxy.connect(site.clear));
    // The body is read, so the connection stays open for the next request.
    wire.send("POST /app?x HTTP/1.1\r\nhost: a.example\r\ncontent-length: 2\r\n\r\nab");
    let answer = wire.response();
    assert_eq!((answer.status(), answer.field("location")), (308, Some(&*location)));
    wire.send("GET /app?x HTTP/1.1\r\nhost: a.example\r\n\r\n");
    let answer = wire.response();
    assert_eq!((answer.status(), answer.text()), (301, "301: this host is served over HTTPS\n"));
    let answer = frames::Client::new(site.proxy.connect(site.clear)).ask(1, "/app?x");
    assert_eq!((answer.status, answer.field("location")), (301, Some(&*location)));
    assert!(answer.field("x-request-id").is_some());
    assert_eq!(site.proxy.counters.no_route.get(), 0, "a redirect does not count as a missing route");
}

#[test]
#[ignore = "needs curl"]
fn hsts_is_set_once_in_every_response() {
    let (site, _origin, _authority) = start();
    let address = site.proxy.address(site.sealed);
    for (option, version) in [("--http1.1", "http/1.1"), ("--http2", "http/2")] {
        // The backend's response, an error page of the proxy, and the error page for a request that the parser rejects.
        for (method, path, status) in [("GET", "/app", 200), ("GET", "/other", 404), ("TRACE", "/app", 405)] {
            let output = require::command("curl")
                .args(["-ski", option, "-m", "20", "-X", method])
                .args(["--resolve", &format!("a.example:{}:{}", address.port(), address.ip())])
                .arg(format!("https://a.example:{}{path}", address.port()))
                .output()
                .unwrap();
            let text = String::from_utf8_lossy(&output.stdout).to_ascii_lowercase();
            assert!(text.starts_with(&format!("{version} {status}")), "{text}");
            let values: Vec<_> =
                text.lines().filter_map(|line| line.strip_prefix("strict-transport-security: ")).collect();
            assert_eq!(values, ["max-age=100"], "{text}");
        }
    }
}
