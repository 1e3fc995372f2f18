//! Selects certificates by host name (SNI). It takes lists of names, and returns indices into the list of certificates.
//!
//! This module does no I/O.

use std::collections::HashMap;

/// An index of certificates by their names.
#[derive(Debug, Default)]
pub(super) struct Names {
    exact: HashMap<String, Vec<usize>>,
    /// Wildcard names, keyed by the part after `*.`. A wildcard covers exactly one label.
    wildcard: HashMap<String, Vec<usize>>,
}

impl Names {
    /// Builds the index from the names (in lower case) of each certificate. Earlier certificates are preferred.
    pub(super) fn new<'n>(certificates: impl IntoIterator<Item = &'n [String]>) -> Self {
        let mut index = Self::default();
        for (at, names) in certificates.into_iter().enumerate() {
            for name in names {
                let positions = match name.strip_prefix("*.") {
                    Some(parent) => index.wildcard.entry(parent.to_owned()).or_default(),
                    None => index.exact.entry(name.clone()).or_default(),
                };
                if positions.last() != Some(&at) {
                    positions.push(at);
                }
            }
        }
        index
    }

    /// Returns the indices of the certificates for `host` (lower case, no final dot), the preferred one first.
    /// Wildcards are used only if no certificate has the exact name. A host may have several certificates, with
    /// different key types for old and new clients.
    pub(super) fn find(&self, host: &str) -> &[usize] {
        self.exact.get(host).map_or_else(|| self.wildcards(host), Vec::as_slice)
    }

    /// Returns the indices of the wildcard certificates that cover `host`. They are also the fallback for clients that
    /// support no certificate with the exact name.
    pub(super) fn wildcards(&self, host: &str) -> &[usize] {
        let Some((_, parent)) = host.split_once('.') else { return &[] };
        self.wildcard.get(parent).map_or_default(Vec::as_slice)
    }

    /// Whether a request for `host` may come over a connection that was opened for `sni`. It may if both names are
    /// equal or share a certificate, because browsers use one connection for several hosts (connection coalescing). A
    /// client without `sni`, such as an nginx in front, cannot choose a certificate, so it may request any host.
    pub(super) fn covers(&self, sni: Option<&str>, host: &str) -> bool {
        const DEFAULT: &[usize] = &[0];

        let Some(sni) = sni.filter(|sni| *sni != host) else { return true };
        let served = match self.find(sni) {
            [] => DEFAULT,
            found => found,
        };
        self.find(host).iter().any(|at| served.contains(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(certificates: &[&[&str]]) -> Names {
        let certificates: Vec<Vec<String>> =
            certificates.iter().map(|names| names.iter().map(|name| (*name).to_owned()).collect()).collect();
        Names::new(certificates.iter().map(Vec::as_slice))
    }

    #[test]
    fn exact_names_win_over_wildcards() {
        let names = names(&[&["*.a.com"], &["x.a.com", "a.com"], &["*.a.com", "x.a.com", "x.a.com"]]);
        assert_eq!(names.find("x.a.com"), [1, 2]);
        assert_eq!(names.find("y.a.com"), [0, 2]);
        assert_eq!(names.wildcards("x.a.com"), [0, 2]);
        assert_eq!(names.find("a.com"), [1]);
        for none in ["z.y.a.com", "b.com", "com", "", ".a", "*.b.com"] {
            assert!(names.find(none).is_empty(), "{none}");
        }
    }

    #[test]
    fn connection_covers_the_hosts_of_its_certificate() {
        let names = names(&[&["a.com", "www.a.com", "*.shop.a.com"], &["b.com"], &["b.com"]]);
        for (sni, host) in [
            (Some("a.com"), "a.com"),
            (Some("a.com"), "www.a.com"),
            (Some("www.a.com"), "x.shop.a.com"),
            (Some("b.com"), "b.com"),
            // No certificate has this name, but the requested host equals the SNI name.
            (Some("c.com"), "c.com"),
            // Clients without SNI always get the first certificate, so they may request any host.
            (None, "a.com"),
            (None, "b.com"),
            (None, "10.0.0.1"),
            (None, "c.com"),
            // A client with an unknown SNI gets the first certificate, so it may request that certificate's hosts.
            (Some("c.com"), "a.com"),
        ] {
            assert!(names.covers(sni, host), "{sni:?} {host}");
        }

        for (sni, host) in [
            (Some("a.com"), "b.com"),
            (Some("b.com"), "a.com"),
            (Some("a.com"), "c.com"),
            (Some("c.com"), "d.com"),
            (Some("c.com"), "b.com"),
            (Some("a.com"), "y.x.shop.a.com"),
        ] {
            assert!(!names.covers(sni, host), "{sni:?} {host}");
        }
    }
}
