//! Translates Caddy's TLS settings: which ports use TLS, certificate files, and automatic HTTPS.

use scrimp_model::name::{DomainPattern, Port};

use super::list;
use crate::json::Json;
use crate::notes::{SourceLine, UNKNOWN};
use crate::plan::{Plan, Setting};

/// Adds the certificate files of Caddy's `tls` app, and reports its unsupported settings.
pub(super) fn files(tls: &Json, plan: &mut Plan) {
    for (key, value) in tls.entries() {
        match key.as_str() {
            "certificates" => {
                for (kind, certificates) in value.entries() {
                    match kind.as_str() {
                        "load_files" => {
                            for certificate in certificates.elements() {
                                file(certificate, plan);
                            }
                        }
                        "automate" => {}
                        _ => list(plan, certificates, "add these certificates yourself as [[lb.certificate]]"),
                    }
                }
            }
            // Only check the automation policies for unknown keys here. The function `certificates` translates them
            // later, for each site.
            "automation" => {
                value.note_unknown_keys(&["policies"], &mut plan.notes);
                for policy in value.get("policies").map_or_default(Json::elements) {
                    policy.note_unknown_keys(&["subjects", "issuers"], &mut plan.notes);
                }
            }
            "session_tickets"
            | "cache"
            | "disable_ocsp_stapling"
            | "disable_storage_check"
            | "disable_storage_clean" => {
                plan.notes.skip(key, super::BY_ITSELF);
            }
            _ => list(plan, value, UNKNOWN),
        }
    }
}

fn file(certificate: &Json, plan: &mut Plan) {
    certificate.note_unknown_keys(&["certificate", "key", "tags"], &mut plan.notes);
    let [chain, key] = ["certificate", "key"].map(|key| certificate.text_of(key).unwrap_or_default());
    plan.add_certificate(&certificate.position, chain, key);
}

/// Reports unknown settings in the TLS policies of a server.
pub(super) fn policies(server: &Json, plan: &mut Plan) {
    for policy in server.get("tls_connection_policies").map_or_default(Json::elements) {
        policy.note_unknown_keys(&["match", "certificate_selection", "client_authentication", "alpn"], &mut plan.notes);

        let parts = [("match", "sni"), ("certificate_selection", "any_tag")];
        for (key, known) in parts {
            if let Some(part) = policy.get(key) {
                part.note_unknown_keys(&[known], &mut plan.notes);
            }
        }
    }
}

/// Whether a server speaks TLS at `port` for these hosts. `http_port` is Caddy's port for plain HTTP.
pub(super) fn is_secure(server: &Json, port: Port, http_port: Port, domains: &[DomainPattern]) -> bool {
    let options = server.get("automatic_https");
    let is_off = options.is_some_and(|options| options.text_of("disable") == Some("true"));
    let skipped = options.map_or_default(|options| super::texts_of(options, "skip"));
    let is_skipped = domains.iter().all(|domain| skipped.contains(&domain.to_string().as_str()));

    let has_policy = server.get("tls_connection_policies").is_some_and(|policies| !policies.is_unset());
    port != http_port && (has_policy || (!is_off && !is_skipped))
}

/// Enables automatic HTTPS for the hosts for which Caddy uses ACME, and reports those that scrimp cannot handle.
pub(super) fn certificates(
    server: &Json,
    tls: Option<&Json>,
    position: &SourceLine,
    domains: &[DomainPattern],
    plan: &mut Plan,
) {
    let policies = server.get("tls_connection_policies").map_or_default(Json::elements);
    let has_file = |domain: &DomainPattern| {
        let selected = policies.iter().filter(|policy| policy.get("certificate_selection").is_some());
        let mut names = selected.filter_map(|policy| policy.get("match")?.get("sni")).flat_map(Json::texts);
        let domain = domain.to_string();
        let parent = domain.split_once('.').map(|(_, parent)| parent);
        names.any(|name| name == domain || name.strip_prefix("*.").is_some_and(|name| Some(name) == parent))
    };

    for domain in domains.iter().filter(|domain| !has_file(domain)) {
        let name = domain.to_string();
        let policy = tls.and_then(|tls| policy(tls, &name));
        let issuers = policy.and_then(|policy| policy.get("issuers")).map_or_default(Json::elements);
        let is_internal = issuers.iter().any(|issuer| issuer.text_of("module") == Some("internal"));

        let message = if is_internal || !name.contains('.') || name.ends_with(".localhost") {
            "scrimp makes no certificates of its own: add one for this host as [[lb.certificate]]"
        } else if matches!(domain, DomainPattern::Wildcard(_)) {
            "for a wildcard, add [lb.dns] with a token for its zone, or a certificate as [[lb.certificate]]: see tls.md"
        } else {
            let on = Setting::Text("on".to_owned());
            plan.set(position, &name, "lb.acme", "mode", on);
            for issuer in issuers {
                self::issuer(issuer, plan);
            }
            continue;
        };
        plan.notes.list(position, &name, message);
    }
}

/// Returns the automation policy for a host name: the one that lists it in `subjects`, or else the first without
/// `subjects`.
fn policy<'j>(tls: &'j Json, name: &str) -> Option<&'j Json> {
    let policies = tls.get("automation")?.get("policies")?.elements();
    let named =
        |policy: &&Json| policy.get("subjects").is_some_and(|subjects| subjects.texts().any(|subject| subject == name));
    policies.iter().find(named).or_else(|| policies.iter().find(|policy| policy.get("subjects").is_none()))
}

fn issuer(issuer: &Json, plan: &mut Plan) {
    for (key, value) in issuer.entries() {
        match (key.as_str(), value.text()) {
            ("module", "acme") | ("email" | "ca" | "preferred_chains" | "acme_timeout", _) => {
                plan.notes.skip(key, "scrimp gets certificates from Let's Encrypt and needs no email address");
            }
            ("challenges", _) if value.get("dns").is_none() => {}
            ("module", "zerossl") => {}
            _ => list(
                plan,
                value,
                "scrimp gets certificates from Let's Encrypt, which connects to port 80 or 443 unless the name is a wildcard: \
                 see tls.md",
            ),
        }
    }
}
