//! The terms of an invitation: what a new machine may become, and what it may offer and use. This module does no I/O.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::app::App;
use crate::name::{AppName, DomainPattern, Hostname, NodeName};
use crate::wire;

/// Maximum size in bytes of encoded [`Permissions`]. They must fit into a node's credential of at most 1,067 bytes,
/// whose other fields take up to 167.
const PERMISSIONS_BYTES_MAX: usize = 900;

/// Maximum size in bytes of [`Permissions`] in the encodings that scrimp 0.10 reads.
pub const SMALL_BYTES_MAX: usize = 481;

/// The permissions of a backend. The default allows all public applications, and no internal one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedPermissions", into = "EncodedPermissions")]
pub struct Permissions {
    /// The domains that the backend's public applications may have. `None` allows all public applications.
    pub domains: Option<Vec<DomainPattern>>,
    /// The internal applications that the backend may offer.
    pub offers: Vec<AppName>,
    /// The internal applications that the backend may connect to.
    pub uses: Vec<AppName>,
}

/// The wire format of [`Permissions`]. Backend keys are derived from these bytes, so they must never change. The first
/// two variants are encoded like an `Option` of the domains.
#[derive(Serialize, Deserialize)]
enum EncodedPermissions {
    AnyDomain,
    Domains(Vec<DomainPattern>),
    WithInternal(Option<Vec<DomainPattern>>, Vec<AppName>, Vec<AppName>),
    /// Permissions that would take more than [`SMALL_BYTES_MAX`] as one of the other variants.
    Large(Option<Vec<DomainEntry>>, Vec<AppName>, Vec<AppName>),
}

/// One or two domains in [`EncodedPermissions::Large`].
#[derive(Serialize, Deserialize)]
enum DomainEntry {
    Single(DomainPattern),
    /// A host followed by its wildcard, like `example.com` and `*.example.com`.
    WithWildcard(Hostname),
}

impl DomainEntry {
    /// Joins each host with its wildcard, if that comes right after it.
    fn pack(domains: Vec<DomainPattern>) -> Vec<Self> {
        let mut entries = Vec::new();
        let mut domains = domains.into_iter().peekable();
        while let Some(domain) = domains.next() {
            let is_pair = matches!(
                (&domain, domains.peek()),
                (DomainPattern::Exact(host), Some(DomainPattern::Wildcard(parent))) if host == parent
            );
            if is_pair {
                domains.next();
                entries.push(Self::WithWildcard(host_of(&domain).clone()));
            } else {
                entries.push(Self::Single(domain));
            }
        }
        entries
    }

    /// Reverses [`DomainEntry::pack`].
    fn unpack(entries: Vec<Self>) -> Vec<DomainPattern> {
        let mut domains = Vec::new();
        for entry in entries {
            match entry {
                Self::Single(domain) => domains.push(domain),
                Self::WithWildcard(host) => {
                    domains.extend([DomainPattern::Exact(host.clone()), DomainPattern::Wildcard(host)]);
                }
            }
        }
        domains
    }
}

/// Returns a domain without its `*.`.
fn host_of(domain: &DomainPattern) -> &Hostname {
    let (DomainPattern::Exact(host) | DomainPattern::Wildcard(host)) = domain;
    host
}

impl From<Permissions> for EncodedPermissions {
    fn from(permissions: Permissions) -> Self {
        let is_large = permissions.is_large();
        let Permissions { domains, offers, uses } = permissions;
        match domains {
            _ if is_large => Self::Large(domains.map(DomainEntry::pack), offers, uses),
            _ if !offers.is_empty() || !uses.is_empty() => Self::WithInternal(domains, offers, uses),
            Some(domains) => Self::Domains(domains),
            None => Self::AnyDomain,
        }
    }
}

impl From<EncodedPermissions> for Permissions {
    fn from(encoded: EncodedPermissions) -> Self {
        match encoded {
            EncodedPermissions::AnyDomain => Self::default(),
            EncodedPermissions::Domains(domains) => Self::for_domains(domains),
            EncodedPermissions::WithInternal(domains, offers, uses) => Self { domains, offers, uses },
            EncodedPermissions::Large(entries, offers, uses) => {
                Self { domains: entries.map(DomainEntry::unpack), offers, uses }
            }
        }
    }
}

impl Permissions {
    /// Returns the permission to offer these domains, and nothing else.
    #[must_use]
    pub fn for_domains(domains: Vec<DomainPattern>) -> Self {
        Self { domains: Some(domains), ..Self::default() }
    }

    /// Parses the values of `--domain`, `--offer` and `--use`. Returns `None` if all three lists are empty. Without a
    /// domain, no public application is allowed. The domain `*` allows all.
    ///
    /// # Errors
    /// If a value is invalid, if `*` is not the only domain, or if the permissions do not fit into a node's credential.
    pub fn parse<T: AsRef<str>>(domains: &[T], offers: &[T], uses: &[T]) -> Result<Option<Self>, String> {
        fn list<N: std::str::FromStr<Err: fmt::Display>>(
            flag: &str,
            values: &[impl AsRef<str>],
        ) -> Result<Vec<N>, String> {
            values.iter().map(|value| value.as_ref().parse().map_err(|error| format!("--{flag}: {error}"))).collect()
        }

        if domains.is_empty() && offers.is_empty() && uses.is_empty() {
            return Ok(None);
        }

        let allows_any_domain = domains.iter().any(|domain| domain.as_ref() == "*");
        if allows_any_domain && domains.len() > 1 {
            return Err("--domain: '*' allows all domains: remove it, or the others".to_owned());
        }

        let domains = if allows_any_domain { None } else { Some(list("domain", domains)?) };
        Self { domains, offers: list("offer", offers)?, uses: list("use", uses)? }.within_limit().map(Some)
    }

    /// Returns the union of these permissions and `more`.
    ///
    /// # Errors
    /// If the union does not fit into a node's credential.
    pub fn and(self, more: Self) -> Result<Self, String> {
        fn join<T: PartialEq>(mut old: Vec<T>, new: Vec<T>) -> Vec<T> {
            for one in new {
                if !old.contains(&one) {
                    old.push(one);
                }
            }
            old
        }

        let domains = self.domains.zip(more.domains).map(|(old, new)| join(old, new));
        Self { domains, offers: join(self.offers, more.offers), uses: join(self.uses, more.uses) }.within_limit()
    }

    /// Whether these permissions allow everything that `other` allows.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let covers_domains = match (&self.domains, &other.domains) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(theirs)) => theirs.iter().all(|domain| own.iter().any(|allowed| allowed.covers(domain))),
        };

        covers_domains
            && other.offers.iter().all(|app| self.offers.contains(app))
            && other.uses.iter().all(|app| self.uses.contains(app))
    }

    /// Whether a machine with these permissions is trusted with the work of a machine with `other`.
    ///
    /// A machine that may serve all domains always is. Any other needs each permission of `other`. If `other` has no
    /// domain, it must also have no further permission, because unrelated sites often use the same database.
    #[must_use]
    pub fn can_replace(&self, other: &Self) -> bool {
        if self.domains.is_none() {
            return true;
        }

        let other_has_no_domain = other.domains.as_ref().is_some_and(Vec::is_empty);
        self.covers(other) && (!other_has_no_domain || other.covers(self))
    }

    /// Returns whether these permissions are too large for scrimp 0.10, whose balancers ignore a backend that has them.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.unpacked_bytes() > SMALL_BYTES_MAX
    }

    /// Returns the size of these permissions in the encodings of scrimp 0.10.
    #[must_use]
    pub fn unpacked_bytes(&self) -> usize {
        let domains = wire::encode(&self.domains).len();
        if self.offers.is_empty() && self.uses.is_empty() {
            return domains;
        }

        // The first byte selects the variant `WithInternal`.
        1 + domains + wire::encode(&(&self.offers, &self.uses)).len()
    }

    fn within_limit(mut self) -> Result<Self, String> {
        // Put each wildcard right after its host, where it takes no room.
        if self.is_large()
            && let Some(domains) = &mut self.domains
        {
            domains.sort_by(|one, other| (host_of(one), one).cmp(&(host_of(other), other)));
        }

        let bytes = wire::encode(&self).len();
        if bytes > PERMISSIONS_BYTES_MAX {
            return Err(format!(
                "the domains and applications take {bytes} bytes, and a backend's key has room for \
                 {PERMISSIONS_BYTES_MAX}: divide the sites between two backends"
            ));
        }
        Ok(self)
    }

    /// Returns the arguments of `scrimp invite` that grant these permissions, as pairs of flag and value.
    #[must_use]
    pub fn flags(&self) -> Vec<(&'static str, String)> {
        let mut flags = match &self.domains {
            Some(domains) => domains.iter().map(|domain| ("domain", domain.to_string())).collect(),
            None => vec![("domain", "*".to_owned())],
        };
        flags.extend(self.offers.iter().map(|app| ("offer", app.to_string())));
        flags.extend(self.uses.iter().map(|app| ("use", app.to_string())));
        flags
    }

    /// Adds the permissions that are needed to offer `app`.
    pub fn allow(&mut self, app: &App) {
        if app.is_internal() {
            self.offers.push(app.name.clone());
            return;
        }

        match &mut self.domains {
            Some(domains) if !app.domains.is_empty() => {
                let is_new = |domain: &&DomainPattern| !domains.iter().any(|allowed| allowed.covers(domain));
                let new: Vec<DomainPattern> = app.domains.iter().filter(is_new).cloned().collect();
                domains.extend(new);
            }
            // An application without domains needs the permission for all domains.
            domains => *domains = None,
        }
    }

    /// Returns the instructions for granting these permissions to the backend `node`, as a clause for the end of a
    /// message.
    #[must_use]
    pub fn renewal(&self, node: &NodeName) -> String {
        let flag = |(flag, value): (&str, String)| {
            if value.contains('*') { format!(" --{flag} '{value}'") } else { format!(" --{flag} {value}") }
        };
        let flags: String = self.flags().into_iter().map(flag).collect();
        format!(
            "run `scrimp invite --renew {node}{flags}` on a balancer, and paste the invitation into `scrimp join --renew` here"
        )
    }

    /// Describes each part of `app` that these permissions do not allow: a domain, "an application without a domain",
    /// or the internal application. Unless the list is empty, balancers reject the whole application.
    #[must_use]
    pub fn forbidden(&self, app: &App) -> Vec<String> {
        if app.is_internal() {
            let is_allowed = self.offers.contains(&app.name);
            return if is_allowed { Vec::new() } else { vec![format!("the internal application {}", app.name)] };
        }

        let Some(allowed) = &self.domains else { return Vec::new() };
        let foreign = app.domains.iter().filter(|domain| !allowed.iter().any(|allowed| allowed.covers(domain)));
        let mut parts: Vec<String> = foreign.map(ToString::to_string).collect();

        // An application without a domain would get the clients of any domain, so it needs the permission for all
        // domains.
        if app.domains.is_empty() || !app.has_domains() {
            parts.push("an application without a domain".to_owned());
        }
        parts
    }

    /// Whether these permissions forbid `app` only because it is public: they allow an internal application with its
    /// name.
    #[must_use]
    pub fn lacks_internal(&self, app: &App) -> bool {
        self.offers.contains(&app.name) && !self.forbidden(app).is_empty()
    }

    /// Describes what these permissions allow to offer, like `example.com, the internal application db`.
    #[must_use]
    pub fn offers_text(&self) -> String {
        let mut parts: Vec<String> = match &self.domains {
            Some(domains) => domains.iter().map(ToString::to_string).collect(),
            None => vec!["any domain".to_owned()],
        };
        parts.extend(self.offers.iter().map(|app| format!("the internal application {app}")));

        if parts.is_empty() { "the use of applications".to_owned() } else { parts.join(", ") }
    }
}

/// Continues a sentence about a backend: `may offer example.com, and may use db`.
impl fmt::Display for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let uses = self.uses.iter().map(AppName::as_str).collect::<Vec<_>>().join(", ");
        let offers_nothing = self.offers.is_empty() && self.domains.as_ref().is_some_and(Vec::is_empty);

        if offers_nothing {
            write!(f, "may only use {uses}")
        } else if uses.is_empty() {
            write!(f, "may offer {}", self.offers_text())
        } else {
            write!(f, "may offer {}, and may use {uses}", self.offers_text())
        }
    }
}

/// What an invitation allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Terms {
    /// One machine can become a balancer within this time.
    Balancer(Duration),
    /// One machine can become a backend within this time. With `None`, a new backend gets the default permissions, and
    /// a renewed one keeps its own.
    Backend(Duration, Option<Permissions>),
    /// The backend with this name can get a new key within this time, if it proves that it has its old key. The
    /// permissions, if given, replace its current ones.
    Renewal(Duration, NodeName, Option<Permissions>),
    /// Like `Renewal`, but adds these permissions to those that the backend already has.
    Extension(Duration, NodeName, Permissions),
    /// Any number of machines can become backends, until the invitation's name is removed with `scrimp revoke`.
    Reusable(NodeName, Permissions),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pass::{IssuedName, Origin, Pass};

    #[test]
    fn longest_rights_fit_into_a_pass() {
        let permissions = |count| Permissions::parse(&vec!["a"; count], &["db"], &["db"]);
        let count = (1..1000).take_while(|count| permissions(*count).is_ok()).last().unwrap();

        let node = IssuedName {
            name: "n".repeat(64).parse().unwrap(),
            key: crate::key::KeyId::default(),
            generation: u32::MAX,
        };
        let origin = Origin::Reusable(node.clone());
        let pass = Pass { id: [255; 16], node, origin, permissions: permissions(count).unwrap().unwrap() };

        assert_eq!(Pass::decode(&pass.encode()), Some(pass));
    }

    #[test]
    fn twenty_five_sites_with_their_wildcards_fit_in_any_order() {
        let hosts = (0..25).map(|number| format!("the-bakery-on-main-street-{number:02}.test"));
        let domains: Vec<String> = hosts.clone().map(|host| format!("*.{host}")).chain(hosts).collect();

        let permissions = Permissions::parse(&domains, &[], &["db".to_owned()]).unwrap().unwrap();
        assert_eq!(permissions.domains.as_ref().map(Vec::len), Some(50));
        assert_eq!(wire::decode(&wire::encode(&permissions)), Some(permissions));
    }

    #[test]
    fn only_permissions_beyond_the_first_limit_get_the_new_encoding() {
        for uses in [&[][..], &["db"]] {
            let with = |count| Permissions::parse(&vec!["a"; count], &[], uses).unwrap().unwrap();
            let count = (1..400).find(|count| with(*count).is_large()).unwrap();

            let largest_small = wire::encode(&with(count - 1));
            assert!((SMALL_BYTES_MAX - 1..=SMALL_BYTES_MAX).contains(&largest_small.len()));
            assert!(largest_small[0] < 3 && wire::encode(&with(count))[0] == 3);
        }
    }

    #[test]
    fn star_stands_alone() {
        assert_eq!(Permissions::parse(&["*"], &[], &[]), Ok(Some(Permissions::default())));
        assert!(
            Permissions::parse(&["*", "example.com"], &[], &[]).is_err()
                && Permissions::parse(&[""], &[], &[]).is_err()
        );
    }

    #[test]
    fn internal_right_alone_allows_no_domain() {
        for permissions in [Permissions::parse(&[], &["db"], &[]), Permissions::parse(&[], &[], &["db"])] {
            assert_eq!(permissions.unwrap().unwrap().domains, Some(Vec::new()));
        }
    }

    #[test]
    fn rights_without_internal_applications_keep_the_bytes_of_their_domains() {
        for domains in [None, Some(vec!["example.com".parse().unwrap()])] {
            let permissions = Permissions { domains: domains.clone(), ..Permissions::default() };
            assert_eq!(postcard::to_vec(&permissions), postcard::to_vec(&domains));
        }
    }

    #[test]
    fn only_a_machine_of_the_same_sites_can_replace_another() {
        let with = |domains: &[&str], uses: &[&str]| Permissions::parse(domains, &[], uses).unwrap().unwrap();
        let shop = with(&["shop.example"], &["db"]);
        let shop_and_blog = with(&["shop.example", "blog.example"], &["db"]);
        let jobs = with(&[], &["db"]);
        let jobs_with_queue = with(&[], &["db", "queue"]);
        let unrestricted = Permissions::default();

        for (new, lost) in [
            (&shop, &shop),
            (&shop_and_blog, &shop),
            (&with(&["*.example"], &["db"]), &shop),
            (&with(&[], &["queue", "db"]), &jobs_with_queue),
            (&unrestricted, &shop),
            (&unrestricted, &jobs),
        ] {
            assert!(new.can_replace(lost), "{new:?} must replace {lost:?}");
        }

        for (new, lost) in [
            (&jobs, &shop),
            (&shop, &jobs),
            (&jobs, &jobs_with_queue),
            (&jobs_with_queue, &jobs),
            (&with(&["blog.example"], &["db"]), &shop),
            (&with(&["shop.example"], &[]), &shop),
            (&shop, &shop_and_blog),
            (&shop, &unrestricted),
        ] {
            assert!(!new.can_replace(lost), "{new:?} must not replace {lost:?}");
        }
    }
}
