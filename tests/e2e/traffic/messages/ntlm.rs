//! Authentication that belongs to a connection: NTLM and Negotiate.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use support::{Origin, Wire, eventually, ok, require};

use super::{Express, PROXY, TRUSTING, VISITOR, get, get_http2, serve};

#[test]
#[ignore = "interop: needs curl and express-ntlm"]
fn next_client_is_not_the_ntlm_user() {
    // With two backends, all steps of the handshake must also reach the same backend.
    let servers = [Express::start("ntlm"), Express::start("ntlm")];
    for ports in [&[servers[0].port][..], &[servers[0].port, servers[1].port]] {
        let site = serve("", ports, "");
        let url = format!("http://{}/", site.listen);
        let output = require::command("curl").args(["-s", "--ntlm", "-u", "alice:x", &url, &url]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "alicealice");
        for _ in ports {
            assert_eq!(site.get(VISITOR, "").status(), 401);
        }
    }
}

/// An application that remembers the credentials of each connection, and responds with them. It sends no challenge.
/// `open` counts the connections that have credentials.
pub(super) fn remembering(open: &Arc<AtomicUsize>) -> Origin {
    let open = Arc::clone(open);
    Origin::start(move |stream| {
        let (mut wire, mut user) = (Wire::new(stream), None);
        while let Some(request) = wire.request() {
            if let Some(credentials) = request.field("authorization") {
                open.fetch_add(usize::from(user.replace(credentials.to_owned()).is_none()), Ordering::SeqCst);
            }
            wire.send(ok(user.as_deref().unwrap_or("anonymous")));
            if request.field("connection") == Some("close") {
                break;
            }
        }
        open.fetch_sub(usize::from(user.is_some()), Ordering::SeqCst);
    })
}

#[test]
fn connection_with_credentials_ends_with_its_client() {
    let open = Arc::default();
    let origin = remembering(&open);
    let site = serve("", &[origin.port()], "");

    let mut alice = site.connect(VISITOR);
    get(&mut alice, "/", "Authorization: Negotiate alice\r\n");
    assert_eq!(site.get(VISITOR, "").text(), "anonymous");
    assert_eq!(get(&mut alice, "/", "").text(), "Negotiate alice");

    let mut bob = site.http2(VISITOR);
    get_http2(&mut bob, 1, "/", &[("authorization", "ntlm bob")]);
    assert_eq!(get_http2(&mut site.http2(VISITOR), 1, "/", &[]).text(), "anonymous");
    assert_eq!(get_http2(&mut bob, 3, "/", &[]).text(), "ntlm bob");

    drop((alice, bob));
    eventually("the backend's connections are closed", || open.load(Ordering::SeqCst) == 0);
}

#[test]
fn clients_of_one_trusted_proxy_share_no_credentials() {
    let origin = remembering(&Arc::default());
    let site = serve(TRUSTING, &[origin.port()], "");
    let mut proxy = site.connect(PROXY);
    get(&mut proxy, "/", "X-Forwarded-For: 203.0.113.1\r\nAuthorization: NTLM alice\r\n");
    assert_eq!(get(&mut proxy, "/", "X-Forwarded-For: 203.0.113.2\r\n").text(), "anonymous");
    assert_eq!(get(&mut proxy, "/", "X-Forwarded-For: 203.0.113.1\r\n").text(), "NTLM alice");
}
