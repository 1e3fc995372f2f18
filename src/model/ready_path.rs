//! The ready path: a URL on port 80 at which a balancer reports whether it is ready for clients.
//!
//! The response is 200 with `ready CLUSTER NODE`, or 503 with `not-ready CLUSTER NODE`. This module does no I/O.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::name::{ClusterName, HTTP_PORT, HTTPS_PORT, NodeName, Port};

/// The URL path of the readiness check.
pub const PATH: &str = "/.well-known/scrimp-ready";

/// The port at which balancers probe each other.
pub const PORT: Port = HTTP_PORT;

/// Maximum length in bytes of the body of a readiness response. The body holds little more than the names of the
/// cluster and the node, which take at most 128 bytes.
pub const BODY_BYTES_MAX: usize = 256;

/// Returns the sockets at `address` that must work for clients: port 80, and then 443 if the balancer `serves_https`.
pub fn sockets(address: IpAddr, serves_https: bool) -> impl Iterator<Item = SocketAddr> + Clone {
    [PORT].into_iter().chain(serves_https.then_some(HTTPS_PORT)).map(move |port| SocketAddr::new(address, port.get()))
}

/// Identifies the balancer in a response of the ready path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The balancer's cluster.
    pub cluster: ClusterName,
    /// The balancer's node name.
    pub node: NodeName,
}

impl Identity {
    /// Returns the status and the body of the response.
    #[must_use]
    pub fn response(&self, is_ready: bool) -> (u16, String) {
        let (status, word) = if is_ready { (200, "ready") } else { (503, "not-ready") };
        (status, format!("{word} {} {}", self.cluster, self.node))
    }

    /// Parses a response. Returns the balancer and whether it is ready, or `None` if the response is not from scrimp.
    #[must_use]
    pub fn from_response(status: u16, body: &[u8]) -> Option<(Self, bool)> {
        let mut words = std::str::from_utf8(body).ok()?.split_ascii_whitespace();
        let is_ready = match (status, words.next()?) {
            (200, "ready") => true,
            (503, "not-ready") => false,
            _ => return None,
        };

        // Ignore any further words: a later version may add some.
        let identity = Self { cluster: words.next()?.parse().ok()?, node: words.next()?.parse().ok()? };
        Some((identity, is_ready))
    }
}

/// Whether a request target is the ready path, with or without a query.
#[inline]
#[must_use]
pub fn matches(target: &str) -> bool {
    target.strip_prefix(PATH).is_some_and(|rest| rest.is_empty() || rest.starts_with('?'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_responses_of_balancers_are_read() {
        let identity = Identity { cluster: "shop".parse().unwrap(), node: "lb-1".parse().unwrap() };
        assert_eq!(identity.response(true), (200, "ready shop lb-1".to_owned()));
        assert_eq!(Identity::from_response(200, b"ready shop lb-1\n"), Some((identity.clone(), true)));
        assert_eq!(Identity::from_response(503, b"not-ready shop lb-1"), Some((identity, false)));

        for (status, body) in [
            (503, "ready shop lb-1"),
            (200, "not-ready shop lb-1"),
            (200, "ready shop"),
            (200, "ready shop lb\x1b"),
            (200, ""),
        ] {
            assert_eq!(Identity::from_response(status, body.as_bytes()), None, "{status} {body}");
        }
    }

    #[test]
    fn format_of_the_ready_path() {
        use crate::testing::{Growth, check_format};
        let (_, body) = Identity { cluster: "shop".parse().unwrap(), node: "lb-1".parse().unwrap() }.response(true);
        check_format("ready-path", Growth::After(b' '), body, |body| Identity::from_response(200, body));
    }
}
