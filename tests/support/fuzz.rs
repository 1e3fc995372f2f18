//! The fuzz targets: functions that feed arbitrary bytes to a parser of untrusted data, and panic if it misbehaves.
//!
//! `tests/fuzz/run` fuzzes them, and `cargo test` replays their inputs in `tests/fuzz/corpus`. To add a target, add a
//! line to [`TARGETS`] and a directory with its first inputs.

mod chunked;
mod files;
mod request;
mod response;
pub mod rules;
mod seed;

use std::cell::RefCell;
use std::sync::Arc;

use scrimp_gossip::testing as gossip_testing;
use scrimp_gossip::testing::Envelopes;
use scrimp_model::ready_path::Identity;

pub type Target = fn(&[u8]);

/// All fuzz targets, each with the name of its corpus directory.
pub const TARGETS: [(&str, Target); 16] = [
    ("chunked", chunked::check),
    ("datagrams", scrimp_tunnel::udp::check_frames),
    ("directories", directories),
    ("envelope", envelope),
    ("files", files::check),
    ("gossip", gossip),
    ("hello", hello),
    ("invitation", gossip_testing::invite),
    ("translate", translate),
    ("proxy_protocol", scrimp_proxy::check_proxy_protocol),
    ("ready", ready),
    ("request", request::check),
    ("response", response::check),
    ("rules", rules::check),
    ("seed", seed::check),
    ("tunnel", scrimp_tunnel::check_messages),
];

/// Fuzzes service discovery's parsers for the responses of service registries and container engines. The first byte
/// selects the parser.
fn directories(bytes: &[u8]) {
    if let Some((kind, response)) = bytes.split_first() {
        scrimp_external_discovery::testing::read_response(*kind, response);
    }
}

/// Decrypts gossip datagrams that are derived from `bytes`: valid, forged and damaged ones.
fn envelope(bytes: &[u8]) {
    thread_local! {
        static ENVELOPES: RefCell<Envelopes> = RefCell::default();
    }
    ENVELOPES.with_borrow_mut(|envelopes| envelopes.open(bytes));
}

/// Fuzzes the gossip protocol. If the first byte is 0, the rest goes to the decoders of its wire formats. Otherwise the
/// rest goes to a running node.
fn gossip(bytes: &[u8]) {
    match bytes.split_first() {
        Some((0, bytes)) => gossip_testing::decode(bytes),
        Some((_, bytes)) => gossip_testing::live(bytes),
        None => {}
    }
}

/// Extracts the server name (SNI) from a TLS ClientHello. If rustls finds a name too, both names must be equal.
fn hello(bytes: &[u8]) {
    let _ = scrimp_proxy::tls::testing::name_in_hello(bytes);
}

/// Fuzzes `scrimp translate`, which translates another server's configuration. Its output must be valid TOML, whatever
/// names the input contains.
fn translate(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes).into_owned();
    match scrimp_translate::translate(&[(Arc::from("input"), text)], &std::collections::BTreeMap::new()) {
        Ok(plan) => {
            let config = plan.to_string();
            config.parse::<toml::Table>().unwrap_or_else(|error| panic!("{error}\n{config}"));

            let notes: Vec<String> = plan.notes.findings.iter().map(ToString::to_string).collect();
            assert!(!notes.concat().contains(|c: char| c.is_control() && c != '\n'), "{notes:?}");
        }
        Err(error) => assert!(!error.to_string().contains('\n')),
    }
}

/// Fuzzes the parser for the responses of a balancer's readiness endpoint: what it accepts must be unchanged after
/// serializing and parsing it again. The first byte selects status 200 or 503.
fn ready(bytes: &[u8]) {
    let Some((kind, body)) = bytes.split_first() else { return };
    let status = if kind % 2 == 0 { 200 } else { 503 };

    if let Some((identity, is_ready)) = Identity::from_response(status, body) {
        let (written_status, written) = identity.response(is_ready);
        assert_eq!(written_status, status);
        assert_eq!(Identity::from_response(status, written.as_bytes()), Some((identity, is_ready)));
    }
}
