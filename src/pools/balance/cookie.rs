//! The `cookie` policy, for sticky sessions: a cookie identifies the client's machine.
//!
//! The value is a keyed digest of the node's name. So all balancers agree without state, a new port moves no client,
//! and a client cannot learn or guess the names of machines. A request without a usable cookie is balanced as with
//! `hash`: clients that keep no cookies stay on one machine too, and so do the parallel first requests of a browser.
//!
//! If a machine has several backends, the one with the lowest address uses the machine's value. Each other backend
//! appends a digest of its address. When such a backend is gone, its clients go to the machine's first backend.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use scrimp_model::key::{ClusterKey, derive};
use scrimp_model::name::{AppName, NodeName};
use serde::{Deserialize, Serialize};

use crate::backend::Backend;

/// An application's cookie is named with this prefix and the application's name. Each application needs its own cookie,
/// because applications that share a host name can run on different machines.
const NAME_PREFIX: &str = "scrimp-";

/// The value of a sticky session cookie: 16 hexadecimal digits that identify the machine. Any backend other than the
/// machine's first adds 8 more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Cookie {
    machine: u64,
    /// Identifies a backend among those on the same machine: 0 for the first one, otherwise a digest of its address.
    backend: u32,
}

impl Cookie {
    /// Returns the name of an application's cookie.
    #[must_use]
    pub fn name(app: &AppName) -> String {
        format!("{NAME_PREFIX}{app}")
    }

    /// Finds the first well-formed cookie of `app` in the value of a `Cookie` header (RFC 6265, 4.2.1).
    #[must_use]
    pub fn find(header: &[u8], app: &AppName) -> Option<Self> {
        header.split(|byte| *byte == b';').find_map(|pair| {
            let rest = pair.trim_ascii().strip_prefix(NAME_PREFIX.as_bytes())?;
            Self::parse(rest.strip_prefix(app.as_str().as_bytes())?.strip_prefix(b"=")?)
        })
    }

    fn parse(value: &[u8]) -> Option<Self> {
        let number = |digits: &[u8]| {
            digits.iter().try_fold(0, |sum: u64, digit| Some(sum << 4 | u64::from(char::from(*digit).to_digit(16)?)))
        };

        let (machine, backend) = value.split_at_checked(16).filter(|(_, backend)| matches!(backend.len(), 0 | 8))?;
        Some(Self { machine: number(machine)?, backend: number(backend)?.try_into().ok()? })
    }
}

impl fmt::Display for Cookie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.backend {
            0 => write!(f, "{:016x}", self.machine),
            backend => write!(f, "{:016x}{backend:08x}", self.machine),
        }
    }
}

/// The key of the digests in cookies. It is the same on all balancers that use the same cluster key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct CookieKey([u8; 32]);

impl CookieKey {
    /// Derives the key from the cluster key.
    #[must_use]
    pub fn of(cluster_key: &ClusterKey) -> Self {
        Self(derive(&cluster_key.0, "cookie key", &[]))
    }

    /// Gives each backend of a pool its [`Backend::cookie`].
    pub(crate) fn assign<'b>(&self, backends: impl Iterator<Item = &'b mut Arc<Backend>>) {
        let mut machines: HashMap<NodeName, Vec<&mut Arc<Backend>>> = HashMap::new();
        for backend in backends {
            machines.entry(backend.node_name.clone()).or_default().push(backend);
        }

        for (name, mut backends) in machines {
            let machine = self.digest("machine", name.as_str());

            // Sort by the node's own address, not by a tunnel alias: aliases differ between balancers, which must agree
            // on the cookies.
            backends.sort_by_key(|backend| backend.shown_address());
            for (at, backend) in backends.into_iter().enumerate() {
                let number = if at == 0 { 0 } else { self.backend_number(backend.shown_address()) };
                let cookie = Some(Cookie { machine, backend: number });
                *backend = Arc::new(Backend { cookie, ..Backend::clone(backend) });
            }
        }
    }

    /// Returns the part of a cookie that identifies a backend on its machine. It is never 0, which stands for the first
    /// backend.
    fn backend_number(&self, address: SocketAddr) -> u32 {
        ((self.digest("backend", &address.to_string()) >> 32) as u32).max(1)
    }

    /// Returns the MAC of `text` for the visitor cookie, which the setting `challenge` uses.
    #[must_use]
    pub fn visitor(&self, text: &str) -> u64 {
        self.digest("visitor", text)
    }

    fn digest(&self, purpose: &str, text: &str) -> u64 {
        let bytes = derive(&self.0, purpose, &[text.as_bytes()]);
        u64::from_be_bytes(std::array::from_fn(|at| bytes[at]))
    }
}

impl fmt::Debug for CookieKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CookieKey(MASKED)")
    }
}

/// Maps each cookie to the index of its backend.
#[derive(Debug)]
pub(super) struct Cookies(HashMap<Cookie, usize>);

impl Cookies {
    pub(super) fn new(backends: &[Arc<Backend>]) -> Self {
        Self(backends.iter().enumerate().filter_map(|(at, backend)| Some((backend.cookie?, at))).collect())
    }

    /// Returns the index of the cookie's backend, or else that of the first backend on the cookie's machine.
    pub(super) fn find(&self, cookie: Cookie) -> Option<usize> {
        self.0.get(&cookie).or_else(|| self.0.get(&Cookie { backend: 0, ..cookie })).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::tests::backend;

    fn assigned(key: u8, backends: &[(u8, u16)]) -> Vec<Arc<Backend>> {
        let at_port = |(machine, port): &(u8, u16)| {
            let address = SocketAddr::from(([127, 0, 0, *machine], *port));
            Arc::new(Backend { address, ..Backend::clone(&backend(*machine, 100)) })
        };

        let mut backends: Vec<_> = backends.iter().map(at_port).collect();
        CookieKey::of(&ClusterKey([key; 32])).assign(backends.iter_mut());
        backends
    }

    #[test]
    fn value_depends_only_on_key_and_name() {
        let value = |key, machine, port| assigned(key, &[(machine, port)])[0].cookie.unwrap().to_string();
        // Balancers of different versions must compute the same cookie. Change this value only in a release that
        // announces the change.
        assert_eq!(value(7, 1, 80), "e6262ecbef667286");
        assert_eq!(value(7, 1, 81), value(7, 1, 80));
        assert!(value(8, 1, 80) != value(7, 1, 80) && value(7, 2, 80) != value(7, 1, 80));
    }

    #[test]
    fn clients_of_a_removed_backend_stay_on_its_machine() {
        let before = assigned(7, &[(1, 80), (2, 82), (2, 81), (2, 83)]);
        let found = |backends: &[Arc<Backend>]| {
            let cookies = Cookies::new(backends);
            before.iter().map(|backend| cookies.find(backend.cookie.unwrap())).collect::<Vec<_>>()
        };

        assert_eq!(found(&before), [Some(0), Some(1), Some(2), Some(3)]);
        assert_eq!(found(&assigned(7, &[(2, 81), (2, 83)])), [None, Some(0), Some(0), Some(1)]);
    }

    #[test]
    fn only_the_cookie_of_the_application_is_read() {
        let find = |header: &str| Cookie::find(header.as_bytes(), &"web".parse().unwrap()).map(|one| one.to_string());
        for value in ["0123456789abcdef", "0123456789abcdef00c0ffee"] {
            for header in ["scrimp-web=V", "a=b;scrimp-web=V ; c", "scrimp-web=x; scrimp-web=V"] {
                assert_eq!(find(&header.replace('V', value)).as_deref(), Some(value), "{header}");
            }
        }

        for header in
            ["", "scrimp-web", "scrimp-web=", "scrimp-web2=V", "xscrimp-web=V", "a=scrimp-web=V", "scrimp-web=V0"]
        {
            assert_eq!(find(&header.replace('V', "0123456789abcdef")), None, "{header}");
        }
        assert_eq!([find("scrimp-web=+123456789abcdef"), find("scrimp-web=üüüüüüüü")], [None, None]);
    }

    #[test]
    fn format_of_the_sticky_cookie() {
        use scrimp_model::testing::{Growth, check_format};
        let key = CookieKey::of(&ClusterKey([1; 32]));
        let app = "shop".parse().unwrap();
        let cookie =
            Cookie { machine: key.digest("machine", "web-1"), backend: key.backend_number(([10, 0, 0, 1], 80).into()) };
        check_format("cookie-sticky", Growth::Never, format!("{}={cookie}", Cookie::name(&app)), |line| {
            Cookie::find(line, &app)
        });
    }
}
