//! Selects certificates by host name (SNI). Does no I/O: it takes lists of names, and returns indices.
//!
//! This module does no I/O.

use std::collections::HashMap;

/// An index of certificates by their names.
#[derive(Debug, Default)]
pub(super) struct Names {
    exact: HashMap<String, Vec<usize>>,
    /// Wildcard names, by the part behind `*.`, for which they cover one label.
    wildcard: HashMap<String, Vec<usize>>,
}

impl Names {
    /// Takes the names (in lower case) of each certificate. Earlier certificates are preferred.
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

    /// Returns the certificates for a host (lower case, no final dot), the preferred one first. Wildcards are used only
    /// if no certificate has the exact name. Several certificates may have keys of different types, for old and new
    /// clients.
    pub(super) fn find(&self, host: &str) -> &[usize] {
        self.exact.get(host).map_or_else(|| self.wildcards(host), Vec::as_slice)
    }

    /// Returns the certificates with a wildcard for a host, for clients that support none of those with the exact name.
    pub(super) fn wildcards(&self, host: &str) -> &[usize] {
        let Some((_, parent)) = host.split_once('.') else { return &[] };
        self.wildcard.get(parent).map(Vec::as_slice).unwrap_or_default()
    }

    /// Whether a request for `host` may come over a connection that was opened for `sni`. That is so if both names are
    /// equal or have the same certificate: browsers use one connection for several hosts (connection coalescing).
    /// Clients without `sni`, such as an nginx in front, get the first certificate whatever they request.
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
            // No certificate has this name, but the names are equal.
            (Some("c.com"), "c.com"),
            // Clients without a name get the first certificate. They cannot get another one.
            (None, "a.com"),
            (None, "b.com"),
            (None, "10.0.0.1"),
            (None, "c.com"),
            // Clients with an unknown name get the first certificate too.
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
