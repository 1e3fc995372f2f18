//! Decides which backend addresses a service discovery source may list, to prevent server-side request forgery (SSRF).
//!
//! Applications often have write access to a remote source. Unchecked, a line such as `127.0.0.1:6379` would lead
//! visitors to a service that only the balancer's machine is meant to reach. Refused addresses never leave this crate,
//! so no pool, no health check and no generated configuration gets them.

use std::net::IpAddr;

use scrimp_model::Failure;
use scrimp_model::name::Hostname;
use scrimp_model::network::forbidden;
use scrimp_sys::local_address::OwnAddresses;

use super::Source;
use super::provider::Listing;

/// The file with the host names that this machine defines itself, without the DNS.
const HOSTS_FILE: &str = "/etc/hosts";

/// Decides which backend addresses are allowed in one result from a service discovery source.
pub(super) struct Admission {
    own: OwnAddresses,
    /// The text of `/etc/hosts`. `None` if the list of backends comes from another machine, and so may not point to
    /// this one.
    hosts: Option<String>,
}

impl Admission {
    /// Creates the address filter for a list of backends that was read from the service discovery `source`.
    pub(super) async fn new(source: &Source, listing: &Listing) -> Self {
        let own = OwnAddresses::read();
        let is_local = source.is_local(&own) && !listing.is_from_elsewhere;
        let hosts = if is_local { Some(tokio::fs::read_to_string(HOSTS_FILE).await.unwrap_or_default()) } else { None };
        Self { own, hosts }
    }

    /// Returns why a discovered backend at `ip` is refused, or `None` if it is allowed. The reason completes a sentence
    /// that begins with the address, as in "is this machine". `name` is the host name that resolved to `ip`, if the
    /// backend was listed by name.
    pub(super) fn refusal(&self, ip: IpAddr, name: Option<&Hostname>) -> Option<Failure> {
        if let Some(reason) = forbidden(ip) {
            return Some(Failure::from(reason));
        }

        // A backend may be on this machine only if the list of backends comes from this machine too. It must then be
        // listed by IP address or by a name that resolves without the DNS.
        match (&self.hosts, name) {
            (Some(_), None) => None,
            (Some(hosts), Some(name)) if defines(hosts, name.as_str(), ip) => None,
            _ if !self.own.contains(ip) => None,
            (Some(_), Some(_)) => {
                Some(Failure::new("is this machine, to which a name from the DNS may not lead", "write the address"))
            }
            (None, _) => {
                Some(Failure::new("is this machine, which a remote list may not name", "write it into `backends`"))
            }
        }
    }
}

/// Whether `name` resolves to `ip` without the DNS: through the hosts file, or because it is `localhost` (RFC 6761).
fn defines(hosts: &str, name: &str, ip: IpAddr) -> bool {
    let is_entry = |line: &str| {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        words.next().is_some_and(|first| first.parse() == Ok(ip)) && words.any(|word| word.eq_ignore_ascii_case(name))
    };
    name.rsplit('.').next() == Some("localhost") || hosts.lines().any(is_entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_machine_may_name_itself() {
        let admission = |hosts: Option<&str>| Admission { own: OwnAddresses::read(), hosts: hosts.map(str::to_owned) };
        let local = admission(Some("127.0.1.1 box Box.lan # old.lan\n"));
        let remote = admission(None);

        for (ip, name, by_local, by_remote) in [
            ("203.0.113.1", "", true, true),
            ("203.0.113.1", "web.lan", true, true),
            ("127.0.0.1", "", true, false),
            ("127.9.9.9", "", true, false),
            ("::1", "", true, false),
            ("::ffff:127.0.0.1", "", true, false),
            ("::127.0.0.1", "", true, false),
            ("64:ff9b::7f00:1", "", true, false),
            ("127.0.0.1", "localhost", true, false),
            ("127.0.1.1", "box.lan", true, false),
            ("127.0.1.1", "old.lan", false, false),
            ("127.0.0.1", "box", false, false),
            ("0.0.0.0", "", false, false),
            ("::", "", false, false),
            ("169.254.169.254", "", false, false),
            ("::ffff:169.254.0.7", "", false, false),
            ("fe80::1", "", false, false),
            ("fd00:ec2::254", "web.lan", false, false),
        ] {
            let host: Option<Hostname> = name.parse().ok();
            let admitted = [&local, &remote].map(|list| list.refusal(ip.parse().unwrap(), host.as_ref()).is_none());
            assert_eq!(admitted, [by_local, by_remote], "{ip} {name}");
        }
    }
}
