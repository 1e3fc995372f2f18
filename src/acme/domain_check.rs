//! Domain checks: whether a name points to this cluster, and whether port 443 serves its certificate.
//!
//! Before an order, each address of the name gets a made-up HTTP-01 challenge. Only this cluster knows the correct
//! response.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use http::Request;
use http::header::{CONNECTION, HOST, USER_AGENT};
use http_body_util::Full;
use rustls_pki_types::CertificateDer;
use scrimp_model::certificate::{CertificateName, Managed};
use scrimp_model::name::HTTPS_PORT;
use scrimp_sys::dns::txt_records;
use scrimp_sys::local_address::is_public;
use scrimp_sys::{http_client, tls_client};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::finding::{DomainCheck, ProbeResult};
use super::redirects::TlsCheck;
use crate::dns_record::Record;
use crate::reason::Reason;

/// The port of HTTP-01 challenges (RFC 8555, 8.3).
const CHALLENGE_PORT: u16 = 80;

/// Maximum number of addresses that are probed for one name.
const ADDRESSES_MAX: usize = 16;

/// Timeout for a DNS lookup.
const DNS_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the probe of one address.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the response body that a probe reads. The correct response is shorter.
const BODY_BYTES_MAX: usize = 1024;

/// Returns the host to probe for a name. For a wildcard, any subdomain will do.
fn host_of(name: &CertificateName) -> String {
    name.wildcard_parent().map_or_else(|| name.to_string(), |parent| format!("scrimp-check.{parent}"))
}

/// Resolves a host.
async fn resolve(host: &str) -> Result<BTreeSet<IpAddr>, String> {
    match timeout(DNS_TIMEOUT, lookup_host((host, CHALLENGE_PORT))).await {
        Ok(Ok(found)) => Ok(found.map(|address| address.ip().to_canonical()).take(ADDRESSES_MAX).collect()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("no answer".to_owned()),
    }
}

/// Whether the TXT record is published. A failed lookup returns `false`.
pub(super) async fn has_record(record: &Record) -> bool {
    let texts = timeout(DNS_TIMEOUT, txt_records(&record.name())).await;
    texts.is_ok_and(|texts| texts.is_ok_and(|texts| record.is_in(&texts)))
}

/// Checks whether each address of a name leads to this cluster, by requesting a made-up HTTP-01 challenge. With
/// `needs_public` (for a public CA), private addresses get no request. The TXT `record`, if given, must also be in the
/// DNS.
pub(super) async fn check_domain(
    name: &CertificateName,
    thumbprint: &str,
    needs_public: bool,
    record: Option<&Record>,
) -> DomainCheck {
    let host = host_of(name);
    let addresses = match resolve(&host).await {
        Ok(addresses) => addresses,
        Err(error) => return DomainCheck { dns_error: Some(error), ..DomainCheck::default() },
    };

    let mut tasks = JoinSet::new();
    for address in addresses {
        let host = host.clone();
        let thumbprint = thumbprint.to_owned();
        tasks.spawn(async move { (address, probe_address(&host, address, &thumbprint, needs_public).await) });
    }

    let mut probes = tasks.join_all().await;
    probes.sort_by_key(|(address, _)| *address);

    let lacks_record = match record {
        Some(record) => !has_record(record).await,
        None => false,
    };

    DomainCheck { probes, lacks_record, ..DomainCheck::default() }
}

/// Probes one address on port 80. If that port is closed or redirects, probes port 443 too.
async fn probe_address(host: &str, address: IpAddr, thumbprint: &str, needs_public: bool) -> ProbeResult {
    if needs_public && !is_public(address) {
        return ProbeResult::Private;
    }

    let over_http = timeout(RESPONSE_TIMEOUT, probe_over_http(host, address, thumbprint));
    let timed_out = |_| Err(format!("no response within {} s", RESPONSE_TIMEOUT.as_secs()));
    let (if_tls_works, otherwise) = match over_http.await.unwrap_or_else(timed_out) {
        // A proxy in front of the balancers may redirect to HTTPS. The CA follows the redirect, so HTTP-01 still works.
        Ok(ProbeResult::Other(status @ 300..400)) => (ProbeResult::Ours, ProbeResult::Other(status)),
        Ok(result) => return result,
        // If port 80 is closed, the CA can use TLS-ALPN-01.
        Err(reason) => (ProbeResult::OursOverTls, ProbeResult::Unreachable(reason)),
    };

    match timeout(RESPONSE_TIMEOUT, probe_over_tls(host, address, thumbprint)).await {
        Ok(Ok(ProbeResult::Ours)) => if_tls_works,
        _ => otherwise,
    }
}

async fn probe_over_http(host: &str, address: IpAddr, thumbprint: &str) -> Result<ProbeResult, String> {
    let stream = TcpStream::connect((address, CHALLENGE_PORT)).await.map_err(|error| error.to_string())?;
    probe(stream, host, thumbprint).await
}

async fn probe_over_tls(host: &str, address: IpAddr, thumbprint: &str) -> Result<ProbeResult, String> {
    let stream = TcpStream::connect((address, HTTPS_PORT.get())).await.map_err(|error| error.to_string())?;
    probe(tls_client::connect(stream, host).await?, host, thumbprint).await
}

/// Requests a made-up HTTP-01 challenge on `stream`, and checks whether the response contains this cluster's
/// `thumbprint`.
async fn probe(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    host: &str,
    thumbprint: &str,
) -> Result<ProbeResult, String> {
    let token = format!("{}{:016x}", Managed::CHECK_TOKEN, fastrand::u64(..));
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let request = Request::get(format!("/.well-known/acme-challenge/{token}"))
        .header(HOST, host)
        .header(USER_AGENT, "scrimp")
        .header(CONNECTION, "close")
        .body(Full::default())
        .map_err(|error| error.to_string())?;

    let response = http_client::send(stream, request).await.map_err(|error| error.to_string())?;
    let status = response.status().as_u16();
    let body = response.into_body().read(BODY_BYTES_MAX).await.unwrap_or_default();

    let expected = format!("{token}.{thumbprint}");
    let is_ours = status == 200 && body.trim_ascii() == expected.as_bytes();
    Ok(if is_ours { ProbeResult::Ours } else { ProbeResult::Other(status) })
}

/// Checks whether each address of a name serves this certificate on port 443. With `needs_public`, a private address
/// gives an uncertain result. A check of this machine's own address bypasses its firewall, so it cannot detect a
/// blocked port.
pub(super) async fn check_tls(
    name: &CertificateName,
    certificate: &CertificateDer<'static>,
    needs_public: bool,
) -> TlsCheck {
    let host = host_of(name);
    let Ok(addresses) = resolve(&host).await else { return TlsCheck::Unreachable };

    let mut tasks = JoinSet::new();
    for address in addresses {
        let host = host.clone();
        let certificate = certificate.clone();
        tasks.spawn(async move { check_tls_at(&host, address, &certificate, needs_public).await });
    }
    let results = tasks.join_all().await;

    // Use the worst result, but ignore unreachable addresses. An address that is down fails HTTP and HTTPS alike, so it
    // is no reason against redirecting HTTP to HTTPS.
    let rank = |result: &TlsCheck| match result {
        TlsCheck::Unreachable => 0,
        TlsCheck::Secure => 1,
        TlsCheck::Uncertain(_) => 2,
        TlsCheck::Closed(_) => 3,
    };
    results.into_iter().max_by_key(rank).unwrap_or(TlsCheck::Unreachable)
}

/// Checks whether one address serves `certificate` on port 443.
async fn check_tls_at(
    host: &str,
    address: IpAddr,
    certificate: &CertificateDer<'static>,
    needs_public: bool,
) -> TlsCheck {
    if needs_public && !is_public(address) {
        return TlsCheck::Uncertain(format!("{host} points to {address} here, which is not on the internet"));
    }

    let leaf = timeout(RESPONSE_TIMEOUT, leaf_at(host, address)).await;
    match leaf.unwrap_or_else(|_| Err("no response".to_owned())) {
        Ok(leaf) if leaf != *certificate => TlsCheck::Uncertain(format!(
            "{address} shows another certificate, perhaps that of a CDN, which can redirect by itself"
        )),
        Ok(_) => TlsCheck::Secure,
        Err(error) if is_port_80_open(address).await => {
            let text = format!("{host} at {address} does not respond on port 443 ({error})");
            TlsCheck::Closed(Reason::new(text).with_fix("open the port, or remove the address from the DNS"))
        }
        Err(_) => TlsCheck::Unreachable,
    }
}

/// Returns the leaf certificate that `address` serves for `host` on port 443.
async fn leaf_at(host: &str, address: IpAddr) -> Result<CertificateDer<'static>, String> {
    let stream = TcpStream::connect((address, HTTPS_PORT.get())).await.map_err(|error| error.to_string())?;
    let stream = tls_client::connect(stream, host).await?;
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    leaf.cloned().ok_or_else(|| "no certificate".to_owned())
}

/// Whether port 80 accepts connections.
async fn is_port_80_open(address: IpAddr) -> bool {
    matches!(timeout(RESPONSE_TIMEOUT, TcpStream::connect((address, CHALLENGE_PORT))).await, Ok(Ok(_)))
}
