//! The result of a domain check (`domain_check.rs`), and the messages that explain a failed one.
//!
//! This module does no I/O.

use std::net::IpAddr;

use scrimp_model::certificate::CertificateName;

/// The result of asking each address of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Finding {
    /// The answers, sorted by address.
    pub(super) answers: Vec<(IpAddr, Answer)>,
    /// Why the name could not be resolved.
    pub(super) dns_error: Option<String>,
    /// Whether the TXT record that a wildcard needs is missing.
    pub(super) lacks_record: bool,
    /// Whether the name is a wildcard in a zone of `[lb.dns]`. Then the CA needs no address, and none was asked.
    pub(super) uses_dns_01: bool,
}

/// The answer at one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Answer {
    /// A balancer of this cluster has answered.
    Ours,
    /// A balancer of this cluster has answered over TLS, but not on port 80.
    OursOverTls,
    /// Something else has answered, with this status.
    Other(u16),
    /// The connection or the request failed, for this reason.
    Silent(String),
    /// The address is not part of the public internet. It was not asked.
    Private,
}

impl Finding {
    /// Whether the CA can validate the name: it reaches a balancer of this cluster, and finds the record for a
    /// wildcard. An unreachable address does not prevent that, because the CA may choose another one.
    pub(super) fn is_ready(&self) -> bool {
        let is_wrong = |answer: &Answer| matches!(answer, Answer::Other(_) | Answer::Private);
        self.uses_dns_01
            || !self.lacks_record && self.reaches_us() && !self.answers.iter().any(|(_, answer)| is_wrong(answer))
    }

    /// Whether any address is part of the internet, or the name needs none.
    pub(super) fn is_public(&self) -> bool {
        self.uses_dns_01 || self.answers.iter().any(|(_, answer)| *answer != Answer::Private)
    }

    /// Whether a balancer of this cluster has answered at any address.
    pub(super) fn reaches_us(&self) -> bool {
        self.answers.iter().any(|(_, answer)| matches!(answer, Answer::Ours | Answer::OursOverTls))
    }

    /// Whether the order must use TLS-ALPN-01, because port 80 is closed.
    pub(super) fn needs_tls(&self) -> bool {
        self.answers.iter().any(|(_, answer)| *answer == Answer::OursOverTls)
    }

    /// Returns the addresses of the name.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        self.answers.iter().map(|(address, _)| *address).collect()
    }

    /// Whether an address does not answer.
    pub(super) fn has_silent(&self) -> bool {
        self.answers.iter().any(|(_, answer)| matches!(answer, Answer::Silent(_)))
    }

    /// Whether an address answers, but not as a balancer of this cluster.
    pub(super) fn has_other(&self) -> bool {
        self.answers.iter().any(|(_, answer)| matches!(answer, Answer::Other(_)))
    }

    /// Returns a sentence about the first address that does not point to this cluster, or about the missing addresses.
    pub(super) fn problem(&self, name: &CertificateName) -> Option<String> {
        if let Some(error) = &self.dns_error {
            return Some(format!("{name} has no address in the DNS ({error}): let it lead to the balancers"));
        }
        let wrong = self.answers.iter().find_map(|(address, answer)| wrong(name, *address, answer));
        wrong.or_else(|| self.answers.iter().find_map(|(address, answer)| self.silent(name, *address, answer)))
    }

    fn silent(&self, name: &CertificateName, address: IpAddr, answer: &Answer) -> Option<String> {
        let Answer::Silent(reason) = answer else { return None };
        Some(if self.reaches_us() {
            format!(
                "{address} is in the DNS of {name} but does not answer on port 80 ({reason}): open the port, or remove \
                 the address from the DNS"
            )
        } else {
            format!(
                "{name} leads to {address}, which answers neither on port 80 ({reason}) nor on port 443: open both ports \
                 to the internet"
            )
        })
    }
}

/// Returns a sentence about an address where something else than a balancer of this cluster answers.
fn wrong(name: &CertificateName, address: IpAddr, answer: &Answer) -> Option<String> {
    match answer {
        Answer::Other(status @ 300..400) => Some(format!(
            "{name} leads to {address}, which redirects the check of the name (status {status}) to a URL where no \
             balancer answers: let it pass /.well-known/acme-challenge/ on to port 80 of the balancers"
        )),
        Answer::Other(status) => Some(format!(
            "{name} leads to {address}, which is not a balancer of this cluster (it answers with status {status}): change \
             the DNS"
        )),
        Answer::Private if address.is_loopback() => {
            Some(format!("{name} leads to {address} on this machine: remove it from /etc/hosts"))
        }
        Answer::Private => Some(format!("{name} leads to {address}, which is not reachable from the internet")),
        Answer::Ours | Answer::OursOverTls | Answer::Silent(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(answers: &[Answer]) -> Finding {
        let address = |at: usize| IpAddr::from([203, 0, 113, u8::try_from(at).unwrap()]);
        let answers = answers.iter().enumerate().map(|(at, answer)| (address(at), answer.clone())).collect();
        Finding { answers, ..Finding::default() }
    }

    #[test]
    fn one_wrong_address_prevents_orders_but_a_silent_one_does_not() {
        let silent = || Answer::Silent("no answer".to_owned());
        let name = "shop.de".parse().unwrap();
        assert!(finding(&[Answer::Ours]).is_ready());
        assert_eq!(finding(&[Answer::Ours]).problem(&name), None);
        assert!(finding(&[Answer::OursOverTls]).is_ready() && finding(&[Answer::OursOverTls]).needs_tls());
        assert!(!finding(&[]).is_ready() && !finding(&[silent()]).is_ready());
        let mixed = finding(&[Answer::Ours, silent()]);
        assert!(mixed.is_ready() && mixed.problem(&name).unwrap().contains("203.0.113.1 is in the DNS of shop.de"));
        let wrong = finding(&[silent(), Answer::Ours, Answer::Other(404)]);
        assert!(!wrong.is_ready() && wrong.problem(&name).unwrap().contains("203.0.113.2, which is not a balancer"));
        assert!(!finding(&[Answer::Ours, Answer::Private]).is_ready());
        assert!(finding(&[silent()]).problem(&name).unwrap().contains("open both ports"));
        let redirected = finding(&[Answer::Other(301)]);
        assert!(!redirected.is_ready() && redirected.problem(&name).unwrap().contains("redirects the check"));
    }
}
