//! The fuzz targets: functions that feed arbitrary bytes to a parser of untrusted data, and panic if it misbehaves.
//!
//! `tests/fuzz/run` fuzzes them, and `cargo test` replays their inputs in `tests/fuzz/corpus`. To add a target, add a line
//! to [`TARGETS`] and a directory with its first inputs.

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

/// The targets, by the name of their corpus.
pub const TARGETS: [(&str, Target); 16] = [
    ("chunked", chunked::check),
    ("datagrams", scrimp_tunnel::udp::check_frames),
    ("directories", directories),
    ("envelope", envelope),
    ("files", files::check),
    ("gossip", gossip),
    ("hello", hello),
    ("invitation", gossip_testing::invite),
    ("migrate", migrate),
    ("proxy_protocol", scrimp_proxy::check_proxy_protocol),
    ("ready", ready),
    ("request", request::check),
    ("response", response::check),
    ("rules", rules::check),
    ("seed", seed::check),
    ("tunnel", scrimp_tunnel::check_messages),
];

/// Parses a response of a service registry or a container engine, as service discovery does. The first byte selects the
/// kind of source.
fn directories(bytes: &[u8]) {
    if let Some((kind, response)) = bytes.split_first() {
        scrimp_discovery::testing::read_answer(*kind, response);
    }
}

/// Decrypts gossip datagrams that are derived from `bytes`: valid, forged and damaged ones.
fn envelope(bytes: &[u8]) {
    thread_local! {
        static ENVELOPES: RefCell<Envelopes> = RefCell::default();
    }
    ENVELOPES.with_borrow_mut(|envelopes| envelopes.open(bytes));
}

/// Feeds the bytes to the gossip. If the first byte is 0, the rest goes to the decoders of messages, records,
/// applications and frames. Otherwise it goes to a running node.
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

/// Runs the parsers of `scrimp migrate`. The result must always be valid TOML, whatever the input names are.
fn migrate(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes).into_owned();
    match scrimp_migrate::migrate(&[(Arc::from("input"), text)], &std::collections::BTreeMap::new()) {
        Ok(plan) => {
            let config = plan.to_string();
            config.parse::<toml::Table>().unwrap_or_else(|error| panic!("{error}\n{config}"));

            let notes: Vec<String> = plan.notes.findings.iter().map(ToString::to_string).collect();
            assert!(!notes.concat().contains(|c: char| c.is_control() && c != '\n'), "{notes:?}");
        }
        Err(error) => assert!(!error.to_string().contains('\n')),
    }
}

/// Parses a response of a balancer's ready path, and checks that it survives a round trip. The first byte selects the
/// status.
fn ready(bytes: &[u8]) {
    let Some((kind, body)) = bytes.split_first() else { return };
    let status = if kind % 2 == 0 { 200 } else { 503 };

    if let Some((identity, is_ready)) = Identity::from_response(status, body) {
        let (written_status, written) = identity.response(is_ready);
        assert_eq!(written_status, status);
        assert_eq!(Identity::from_response(status, written.as_bytes()), Some((identity, is_ready)));
    }
}
