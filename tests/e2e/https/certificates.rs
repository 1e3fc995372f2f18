//! Certificates, TLS clients and domain names that are unusual but valid, and applications that compete for the ports
//! of HTTPS.

mod ports;

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use rustls::crypto::aws_lc_rs::default_provider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedProtocolVersion};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use scrimp_model::certificate::Certificate;
use support::node::{Cluster, http_get, run};
use support::tls::{self, Authority, setting};
use support::{Origin, Site, ok, require};

fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

/// Gives a balancer the file that `join` makes of a certificate, its CA and its key. Both certificates must be served.
fn chain_is_served(join: fn(&str, &str, &str) -> String) {
    let authority = Authority::new();
    let (own, ca) = (authority.site("site", &["a.example"]), authority.file());
    let file = authority.write("joined.pem", &join(&text(&own.files.chain), &text(&ca), &text(&own.files.key)));
    let origin = Origin::named("web");
    let site = Site::new(&setting(&Certificate { chain: file.clone(), key: file })).with_backend("one", origin.port());
    let client = tls::connect(site.listen, &tls::any_client(), Some("a.example")).unwrap();
    assert_eq!(client.conn.peer_certificates().unwrap(), [own.leaf, CertificateDer::from_pem_file(ca).unwrap()]);
}

#[test]
fn certificates_without_a_line_end_between_them_are_served() {
    chain_is_served(|own, ca, key| format!("{key}{}{ca}", own.trim_end()));
}

#[test]
fn repeated_certificate_is_served_once() {
    chain_is_served(|own, ca, key| format!("{own}{own}{ca}{key}"));
}

#[test]
fn joined_files_from_windows_are_served() {
    chain_is_served(|own, ca, key| format!("\u{feff}{key}\u{feff}{own}subject=CA\n\u{feff}{ca}").replace('\n', "\r\n"));
}

#[test]
fn check_names_a_missing_line_end_in_generate_mode() {
    let authority = Authority::new();
    let own = authority.site("site", &["a.example"]).files;
    let chain = authority.write("joined.pem", &format!("{}{}", text(&own.chain).trim_end(), text(&authority.file())));
    let target = authority.directory.path().join("scrimp.conf");
    let generate = format!("template = \"nginx\"\ntarget = {target:?}\ncheck = [\"true\"]\nreload = [\"true\"]\n");
    let certificate = setting(&Certificate { chain, ..own });
    let config =
        authority.write("lb.toml", &format!("[lb]\nmode = \"generate\"\n[lb.generate]\n{generate}{certificate}"));
    let key = Cluster::new();
    let (status, said) = run(&["check", "--config", config.to_str().unwrap(), "--key", key.key.to_str().unwrap()]);
    assert!(!status.success() && said.contains("line end"), "{said}");
}

/// Makes a self-signed certificate of X.509 version 1, as many tutorials do.
fn version_1(authority: &Authority, name: &str) -> Certificate {
    let key = authority.site(name, &["unused"]).files.key;
    let (request, chain) = (key.with_extension("csr"), key.with_extension("v1"));
    let openssl = |words: &[&str], input: &Path, output: &Path| {
        let mut command = require::command("openssl");
        command.args(words).arg(input).arg("-key").arg(&key).arg("-out").arg(output).stderr(Stdio::null());
        assert!(command.status().unwrap().success(), "{command:?}");
    };
    openssl(&["req", "-new", "-subj", "/CN=app", "-config"], Path::new("/dev/null"), &request);
    openssl(&["x509", "-req", "-in"], &request, &chain);
    Certificate { chain, key }
}

/// Starts an HTTPS application. Its key need not belong to its certificate.
fn https_origin(files: &Certificate, version: &'static SupportedProtocolVersion) -> Origin {
    let provider = Arc::new(default_provider());
    let key = provider.key_provider.load_private_key(PrivateKeyDer::from_pem_file(&files.key).unwrap()).unwrap();
    let pair = CertifiedKey::new(vec![CertificateDer::from_pem_file(&files.chain).unwrap()], key);
    let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[version]).unwrap();
    let config = Arc::new(builder.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(pair))));
    Origin::start(move |stream| {
        let mut stream = tls::accept(stream, &config);
        while tls::read_head(&mut stream).is_ok() && stream.write_all(&ok("web")).is_ok() {}
    })
}

#[test]
#[ignore = "needs openssl"]
fn backend_with_a_version_1_certificate_must_have_its_key() {
    let authority = Authority::new();
    let own = version_1(&authority, "own");
    let stolen = Certificate { key: version_1(&authority, "other").key, ..own.clone() };
    let (unverified, pinned) = ("verify = \"off\"".to_owned(), format!("ca = {:?}", own.chain));
    for (trust, version) in [(&unverified, &TLS12), (&unverified, &TLS13), (&pinned, &TLS13)] {
        for (files, status) in [(&own, 200), (&stolen, 502)] {
            let origin = https_origin(files, version);
            let site = Site::new(&format!("[lb.backend-tls]\n{trust}\n"))
                .with_backend("one", format!("{}/https,health=/", origin.port()));
            assert_eq!(http_get(site.listen, "a", "/").unwrap().0, status, "{trust}, {version:?}");
        }
    }
}

#[test]
#[ignore = "needs openssl"]
fn version_1_certificate_is_served() {
    let (authority, origin) = (Authority::new(), Origin::named("web"));
    let site = Site::new(&setting(&version_1(&authority, "own"))).with_backend("one", origin.port());
    assert_eq!(curl(site.listen, &[]), "web");
}

/// Returns the body that curl gets over HTTPS, without a check of the certificate.
fn curl(address: SocketAddr, options: &[&str]) -> String {
    let url = format!("https://{address}/");
    let output = require::command("curl").args(["-sSk", "--noproxy", "*", &url]).args(options).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
#[ignore = "needs curl"]
fn http_1_0_is_served_over_tls() {
    let (authority, origin) = (Authority::new(), Origin::named("web"));
    let site = Site::new(&setting(&authority.site("site", &["a.example"]).files)).with_backend("one", origin.port());
    assert_eq!(curl(site.listen, &["--http1.0"]), "web");
    // Newer versions of curl offer HTTP/1.1 too, so also test a client whose ALPN has only HTTP/1.0.
    let mut config = tls::client(&[&TLS12]);
    config.alpn_protocols = vec![b"http/1.0".to_vec()];
    let mut client = tls::connect(site.listen, &Arc::new(config), Some("a.example")).unwrap();
    assert_eq!(tls::ask(&mut client, "GET / HTTP/1.0\r\nhost: a.example\r\n\r\n").unwrap().1, "web");
}

#[test]
fn international_domain_is_served_in_its_ascii_form() {
    let origin = Origin::named("web");
    let site = Site::new("").with_backend("one", format!("{},domain=münchen.example", origin.port()));
    assert_eq!(http_get(site.listen, "xn--mnchen-3ya.example", "/").unwrap(), (200, "web".to_owned()));
}

#[test]
fn international_wildcard_is_allowed_served_and_explained() {
    let origin = Origin::named("web");
    let allow = "[[lb.allow]]\ndomains = [\"*.BÜCHER.example\"]\n";
    let site = Site::new(allow).with_backend("one", format!("{},domain=*.bücher.example", origin.port()));
    assert_eq!(http_get(site.listen, "www.xn--bcher-kva.example", "/").unwrap().0, 200);
    site.lb.expect(&format!("explain www.bücher.example:{}", site.listen.port()), 0, &["goes to one"]);
}
