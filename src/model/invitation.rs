//! The terms of an invitation: what a new machine may become, and what it may offer. This module does no I/O.

use std::time::Duration;

use crate::name::{DomainPattern, NodeName};

/// Maximum size of the encoded domains. The other parts of a pass take up to 160 of its 640 bytes.
const DOMAINS_BYTES_MAX: usize = 480;

/// The domains that a backend's applications may have. `None` allows all applications.
pub type Domains = Option<Vec<DomainPattern>>;

/// What an invitation allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Terms {
    /// One machine can become a balancer within this time.
    Balancer(Duration),
    /// One machine can become a backend within this time. With `None`, a new backend may offer all applications, and a
    /// renewed one keeps its domains.
    Backend(Duration, Option<Domains>),
    /// The backend with this name can get a new key within this time, if it proves its old one. With `None`, it keeps its
    /// domains.
    Renewal(Duration, NodeName, Option<Domains>),
    /// Any number of machines can become backends, until this name is removed.
    Reusable(NodeName, Domains),
}

/// Parses the values of `--domain`. Without a value, or with `*`, all applications are allowed.
///
/// # Errors
/// If a domain is invalid, if `*` is not the only value, or if the domains do not fit into a pass.
pub fn parse_domains(given: &[impl AsRef<str>]) -> Result<Domains, String> {
    let given: Vec<&str> = given.iter().map(AsRef::as_ref).collect();
    match given.as_slice() {
        [] | ["*"] => return Ok(None),
        all if all.contains(&"*") => return Err("'*' allows all domains: remove it, or the others".to_owned()),
        _ => {}
    }
    let domains: Result<Vec<DomainPattern>, _> = given.into_iter().map(str::parse).collect();
    let domains = domains.map_err(|error| error.to_string())?;
    if !postcard::to_allocvec(&domains).is_ok_and(|bytes| bytes.len() <= DOMAINS_BYTES_MAX) {
        return Err(format!(
            "the domains have more than {DOMAINS_BYTES_MAX} characters: use a wildcard, like *.example.com"
        ));
    }
    Ok(Some(domains))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pass::{IssuedName, Origin, Pass};

    #[test]
    fn longest_domains_fit_into_a_pass() {
        let domains = |count| parse_domains(&vec!["a"; count]);
        let count = (1..1000).take_while(|count| domains(*count).is_ok()).last().unwrap();
        let node = IssuedName {
            name: "n".repeat(64).parse().unwrap(),
            key: crate::key::KeyId::default(),
            generation: u32::MAX,
        };
        let origin = Origin::Reusable(node.clone());
        let pass = Pass { id: [255; 16], node, origin, domains: domains(count).unwrap() };
        assert_eq!(Pass::decode(&pass.encode()), Some(pass));
    }

    #[test]
    fn star_stands_alone() {
        assert_eq!(parse_domains(&["*"]), Ok(None));
        assert!(parse_domains(&["*", "example.com"]).is_err() && parse_domains(&[""]).is_err());
    }
}
