//! TLS of a real balancer process, checked with curl, sslyze and testssl.sh.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::time::SystemTime;

use rustix::process::Signal;
use scrimp_model::certificate::Certificate;
use support::node::{Cluster, http_get, run};
use support::tls::{Authority, DAY, TestCertificate, any_client, connect, get, leaf, replace, setting, valid};
use support::{Origin, Site, eventually, promise, require};

/// Time limit for sslyze and testssl.sh, in seconds. On an idle machine they take 30 s.
const CHECKER_SECONDS: &str = "300";

/// Starts a balancer with TLS, and a backend that responds with "origin".
fn serving(certificate: &TestCertificate, lb: &str) -> Site {
    let (origin, lb) = (Origin::http_line("origin"), format!("{lb}\n{}", setting(&certificate.files)));
    let mut site = Site::new(&lb).with_backend("one", format!("{},domain=a.example", origin.port()));
    site.origins.push(origin);
    site
}

/// Returns the certificate that new clients get.
fn served_certificate(address: SocketAddr) -> rustls_pki_types::CertificateDer<'static> {
    leaf(&connect(address, &any_client(), Some("a.example")).unwrap())
}

#[test]
fn reload_takes_valid_certificates_and_refuses_invalid_ones() {
    let authority = Authority::new();
    let site = authority.site("site", &["a.example"]);
    let renewed = authority.site("renewed", &["a.example"]);
    let serving = serving(&site, "");
    let mut open = connect(serving.listen, &any_client(), Some("a.example")).unwrap();
    assert!(get(&mut open, "a.example", "/").unwrap().0.starts_with("http/1.1 200"));
    replace(&site.files, &renewed.files);
    let socket = format!("unix:{}", serving.lb.socket.display());
    let reload = || run(&["reload", "--admin", &socket]);
    let (status, output) = reload();
    assert!(status.success(), "{output}");
    assert_eq!(served_certificate(serving.listen), renewed.leaf);
    // SIGHUP does the same as `scrimp reload`.
    let second = authority.site("second", &["a.example"]);
    replace(&site.files, &second.files);
    serving.lb.signal(Signal::HUP);
    eventually("the certificate is in use", || served_certificate(serving.listen) == second.leaf);
    let expired = authority.site_with("expired", &["a.example"], |params| {
        valid(params, SystemTime::now() - 9 * DAY, SystemTime::now() - 2 * DAY);
    });
    replace(&site.files, &expired.files);
    let (status, output) = reload();
    assert!(!status.success() && output.contains("site.pem expired on"), "{output}");
    std::fs::remove_file(&site.files.key).unwrap();
    let (status, output) = reload();
    assert!(!status.success() && output.contains("site.key does not exist"), "{output}");
    assert_eq!(served_certificate(serving.listen), second.leaf);
    assert!(
        get(&mut open, "a.example", "/").unwrap().0.starts_with("http/1.1 200"),
        "the first connection still works"
    );
    drop(serving.cluster);
}

#[test]
fn invalid_certificate_fails_check_and_start() {
    let authority = Authority::new();
    let (site, other) = (authority.site("site", &["a.example"]), authority.site("other", &["a.example"]));
    let mismatched = Certificate { key: other.files.key.clone(), ..site.files.clone() };
    let expired = authority.site_with("expired", &["a.example"], |params| {
        valid(params, SystemTime::now() - 9 * DAY, SystemTime::now() - 2 * DAY);
    });
    let cluster = Cluster::new();
    let key = cluster.key.display().to_string();
    let check = |files: &Certificate| {
        let file = cluster.path("check.toml");
        std::fs::write(&file, setting(files)).unwrap();
        run(&["check", "--role", "lb", "--key", &key, "--config", &file.display().to_string()])
    };
    let (status, output) = check(&site.files);
    assert!(status.success(), "{output}");
    let (status, output) = check(&expired.files);
    assert!(status.code() == Some(78) && output.contains("expired.pem expired on"), "{status} {output}");
    let (status, output) = check(&mismatched);
    assert!(status.code() == Some(78) && output.contains("other.key is not the key of"), "{status} {output}");
    let mut lb = cluster.balancer("lb", &setting(&mismatched));
    assert!(!lb.wait_end().success());
    assert!(lb.log().contains("other.key is not the key of the certificate in"), "{}", lb.log());
}

#[test]
#[ignore = "slow: waits three times for a change of the certificate files to be noticed"]
fn status_names_certificate_problems_until_the_files_are_renewed() {
    let authority = Authority::new();
    let expired = authority.site_with("expired", &["a.example"], |params| {
        valid(params, SystemTime::now() - 9 * DAY, SystemTime::now() - 2 * DAY);
    });
    let serving = serving(&expired, "");
    let spec = format!("shop:{},listen={},domain=b.example", serving.origins[0].port(), serving.listen.port());
    let _shop = serving.cluster.backend("two", &[&spec]);
    serving.lb.wait_problem(&["expired.pem expired on", "renew it"]);
    serving.lb.wait_problem(&["no certificate covers b.example", "add [[lb.certificate]]"]);
    assert!(serving.lb.log().contains("expired.pem expired on"), "{}", serving.lb.log());
    let (_, text) = run(&["status", "--admin", &format!("unix:{}", serving.lb.socket.display())]);
    assert!(text.contains("certificates a.example, expired on 20"), "{text}");

    // Renewed files are picked up without a reload. While only the chain is new, the old certificate stays in use.
    let renewed = authority.site("renewed", &["a.example", "b.example"]);
    std::fs::copy(&renewed.files.chain, &expired.files.chain).unwrap();
    serving.lb.wait_problem(&["the old ones stay in use", "expired.key is not the key of"]);
    assert_eq!(served_certificate(serving.listen), expired.leaf);
    std::fs::copy(&renewed.files.key, &expired.files.key).unwrap();
    eventually("the new certificate is in use", || served_certificate(serving.listen) == renewed.leaf);
    serving.lb.wait_json("/v1/status", "no problems", |status| status["problems"] == serde_json::json!([]));
    let metric = format!("scrimp_certificate_expiry_timestamp_seconds{{file={:?}}}", expired.files.chain);
    assert!(serving.lb.metric(&metric).is_some_and(|end| end > 1e9), "{metric}");
    std::fs::remove_file(&expired.files.chain).unwrap();
    serving.lb.wait_problem(&["cannot read the certificate", "put the file there"]);
}

#[test]
#[ignore = "needs namespaces"]
fn port_443_without_certificate_serves_no_clear_text() {
    require::sandbox();
    let (cluster, origin) = (Cluster::new(), Origin::http_line("origin"));
    let lb = cluster.balancer("lb", "");
    let _backend = cluster.backend("one", &[&format!("web:{},listen=443,domain=a.example", origin.port())]);
    lb.wait_ready_backends("web", 1);
    let (status, page) = http_get((cluster.ip, 443).into(), "a.example", "/").unwrap();
    assert!(status == 400 && page.contains("the balancer has no certificate"), "{status} {page}");
    lb.wait_problem(&["application web cannot be reached on port 443", "add [[lb.certificate]]"]);
}

#[test]
#[ignore = "needs namespaces"]
fn status_names_a_taken_port_80() {
    require::sandbox();
    let (cluster, origin) = (Cluster::new(), Origin::http_line("origin"));
    let _other = std::net::TcpListener::bind((cluster.ip, 80)).unwrap();
    let lb = cluster.balancer("lb", "");
    let _backend = cluster.backend("one", &[&format!("web:{}", origin.port())]);
    lb.wait_problem(&["port 80 is taken", &format!("(process {})", std::process::id()), "stop that program"]);
}

#[test]
#[ignore = "needs namespaces"]
fn status_says_that_a_certificate_needs_an_application_with_domains() {
    require::sandbox();
    let authority = Authority::new();
    let certificate = authority.site("site", &["a.example"]);
    let cluster = Cluster::new();
    let origin = Origin::http_line("origin");
    let lb = cluster.balancer("lb", &setting(&certificate.files));

    let _any_host = cluster.backend("one", &[&format!("web:{}", origin.port())]);
    lb.wait_problem(&["site.pem is unused", "application web has no `domains`"]);

    let _with_domain = cluster.backend("two", &[&format!("shop:{},domain=a.example", origin.port())]);
    lb.wait_no_problem();
}

#[test]
#[ignore = "needs namespaces"]
fn application_of_port_80_is_served_on_port_443_too() {
    require::sandbox();
    let authority = Authority::new();
    let site = authority.site("site", &["a.example"]);
    let cluster = Cluster::new();
    let origin = Origin::http_line("origin");
    let lb = cluster.balancer("lb", &setting(&site.files));
    let apps = ["a.example", "b.example"].map(|name| format!("{}:{},domain={name}", &name[..1], origin.port()));
    let _backend = cluster.backend("one", &[&apps[0], &apps[1]]);
    let apps = lb.wait_json("/v1/apps", "a is on both ports", |apps| apps["apps"][0]["https"] == true);
    assert_eq!(apps["apps"][1]["https"], false, "b has no certificate");
    let [clear, sealed] = [80, 443].map(|port| SocketAddr::from((cluster.ip, port)));
    let ask = |host: &str| get(&mut connect(sealed, &any_client(), Some("a.example")).ok()?, host, "/").ok();
    eventually("port 443 answers", || ask("a.example").is_some_and(|(head, _)| head.starts_with("http/1.1 200")));
    // Port 80 does not redirect, because another balancer may lack the certificate file.
    assert_eq!(http_get(clear, "a.example", "/").unwrap(), (200, "origin\n".to_owned()));
}

#[test]
#[ignore = "needs curl and namespaces"]
fn curl_works_and_port_80_redirects_to_443() {
    require::sandbox();
    let authority = Authority::new();
    let site = authority.site("site", &["a.example"]);
    let cluster = Cluster::new();
    let origin = Origin::http_line("origin");
    let lb = cluster.balancer("lb", &format!("hsts = \"730d\"\n{}", setting(&site.files)));
    let _backend = cluster.backend("one", &[&format!("web:{},listen=443,domain=a.example", origin.port())]);
    lb.wait_ready_backends("web", 1);
    lb.wait_json("/v1/status", "port 80 is open", |status| {
        status["listeners"].as_array().is_some_and(|all| all.iter().any(|listener| listener["port"] == 80))
    });
    let ca = authority.file();
    let curl = |more: &[&str]| {
        let resolve = [80, 443].map(|port| format!("a.example:{port}:{}", cluster.ip));
        let mut command = require::command("curl");
        command.args(["--silent", "--show-error", "--include", "--max-time", "15", "--cacert"]).arg(&ca);
        command.args(["--resolve", &resolve[0], "--resolve", &resolve[1]]).args(more);
        let output = command.output().unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).to_ascii_lowercase()
    };
    for (version, first) in [("--http1.1", "http/1.1 200"), ("--http2", "http/2 200")] {
        let output = curl(&[version, "https://a.example/x"]);
        assert!(output.starts_with(first) && output.ends_with("origin\n"), "{output}");
        assert!(output.contains("strict-transport-security: max-age=63072000\r\n"), "{output}");
    }
    let output = curl(&["http://a.example/x?y"]);
    assert!(output.contains("301") && output.contains("location: https://a.example/x?y\r\n"), "{output}");
    let output = curl(&["--location", "http://a.example/x"]);
    assert!(output.ends_with("origin\n"), "{output}");
    for version in ["1.2", "1.3"] {
        let output = curl(&["--tls-max", version, &format!("--tlsv{version}"), "https://a.example/"]);
        assert!(output.ends_with("origin\n"), "{version}: {output}");
    }
}

#[test]
#[ignore = "benchmark: measures the memory of 400 connections"]
fn idle_tls_connections_take_little_memory() {
    const COUNT: u64 = 400;
    let authority = Authority::new();
    let serving = serving(&authority.site("site", &["a.example"]), "workers = 1\n[lb.timeouts]\nidle = \"10m\"\n");
    let open = || {
        let mut stream = connect(serving.listen, &any_client(), Some("a.example")).unwrap();
        assert!(get(&mut stream, "a.example", "/").unwrap().0.starts_with("http/1.1 200"));
        stream
    };
    // Warm up, so that memory which is allocated only once does not count.
    drop((0..20).map(|_| open()).collect::<Vec<_>>());
    let before = serving.lb.resident_kib();
    let all: Vec<_> = (0..COUNT).map(|_| open()).collect();
    let each = serving.lb.resident_kib().saturating_sub(before) as f64 / COUNT as f64;
    promise::at_most("the memory of an idle TLS connection", each, 30.0, "KiB");
    assert_eq!(all.len() as u64, COUNT);
}

/// Makes a certificate like those of public CAs, so that sslyze and testssl.sh do not complain about it.
fn realistic_site(authority: &Authority) -> TestCertificate {
    authority.site_with("site", &["a.example"], |params| {
        params.crl_distribution_points =
            vec![rcgen::CrlDistributionPoint { uris: vec!["http://crl.example/".to_owned()] }];
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        params.key_usages = vec![rcgen::KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        params.distinguished_name.push(rcgen::DnType::CommonName, "a.example");
    })
}

#[test]
#[ignore = "interop: needs sslyze"]
fn sslyze_confirms_mozilla_intermediate_profile() {
    let python = require::tool("sslyze/bin/python");
    let authority = Authority::new();
    let serving = serving(&realistic_site(&authority), "hsts = \"max-age=63072000; includeSubDomains\"");
    let (name, address) = ("a.example", serving.listen);
    let output = Command::new("timeout")
        .arg(CHECKER_SECONDS)
        .arg(python)
        .args(["-m", "sslyze", "--tls_config=intermediate", "--certinfo_ca_file"])
        .arg(authority.file())
        // sslyze takes a name with an address in braces, and then needs no DNS.
        .arg(format!("{name}:{}{{{}}}", address.port(), address.ip()))
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains("OK - Compliant"), "{report}");
    for line in report.lines().filter(|line| line.contains("VULNERABLE") || line.contains("rejected")) {
        println!("{}", line.trim());
    }
    assert!(!report.contains("VULNERABLE - "), "{report}");
    // The report is worth something only if sslyze has found both TLS 1.3 and TLS 1.2.
    assert!(
        report.contains("TLS_AES_128_GCM_SHA256") && report.contains("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"),
        "{report}"
    );
}

/// The `openssl` of testssl.sh. To check session resumption, testssl.sh runs `s_client -sess_out FILE` with an empty input.
/// That ends right after the handshake, but a ticket of TLS 1.3 arrives later, and without it testssl.sh reports a "connect
/// problem". This script keeps the input open until the ticket is in the file, for at most 20 s.
const PATIENT_OPENSSL: &str = r#"#!/bin/sh
case " $* " in
    *" -no_ticket "*) exec openssl "$@" ;;
    *" -sess_out "*) ;;
    *) exec openssl "$@" ;;
esac
for word; do
    [ "$previous" != -sess_out ] || file=$word
    previous=$word
done
for _ in $(seq 200); do [ -s "$file" ] || sleep 0.1; done | openssl "$@"
"#;

#[test]
#[ignore = "long: needs testssl.sh, which takes 20 s of CPU time"]
fn testssl_finds_no_issue_above_low() {
    let testssl = require::program("testssl");
    require::program("openssl");
    let authority = Authority::new();
    let serving = serving(&realistic_site(&authority), "hsts = \"max-age=63072000; includeSubDomains\"");
    let file = serving.cluster.path("testssl.csv");
    let openssl = serving.cluster.path("openssl");
    std::fs::write(&openssl, PATIENT_OPENSSL).unwrap();
    std::fs::set_permissions(&openssl, std::fs::Permissions::from_mode(0o755)).unwrap();
    let status = Command::new("timeout")
        .arg(CHECKER_SECONDS)
        .arg(testssl)
        .args(["--quiet", "--color", "0", "--warnings", "off", "--nodns", "none", "--fast"])
        .args(["--protocols", "--server-defaults", "--server-preference", "--fs", "--headers", "--vulnerable"])
        .arg("--openssl")
        .arg(openssl)
        .arg("--add-ca")
        .arg(authority.file())
        .arg("--csvfile")
        .arg(&file)
        .arg("--ip")
        .arg(serving.listen.ip().to_string())
        .arg(format!("a.example:{}", serving.listen.port()))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .unwrap();
    let report = std::fs::read_to_string(&file).unwrap_or_default();
    // An error status means that testssl gave up or ran into the time limit.
    assert!(status.success(), "{status}: {report}");
    // WARN and FATAL mark checks that could not run. Two of them need an old OpenSSL, and look for features that rustls
    // does not have.
    let is_fine = |line: &&str| {
        let field = |at: usize| line.trim_start_matches('"').split("\",\"").nth(at).unwrap_or_default();
        match field(3) {
            "OK" | "INFO" | "LOW" => true,
            "WARN" => ["engine_problem", "RC4"].contains(&field(0)),
            _ => false,
        }
    };
    let issues: Vec<&str> = report.lines().skip(1).filter(|line| !is_fine(line)).collect();
    assert!(issues.is_empty(), "{issues:#?}");
    assert!(report.lines().count() > 40 && report.contains("heartbleed"), "{status}: {report}");
}
