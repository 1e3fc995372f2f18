//! Decides which names get a certificate: those that a ready backend offers, and that the CA can validate. An
//! application without a domain gets one for each of `lb.public-addresses`. This module does no I/O.
//!
//! Let's Encrypt's certificates for IP addresses are valid for six days, so they are renewed after three.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use scrimp_model::app::Transport;
use scrimp_model::certificate::{CertificateName, covers};
use scrimp_model::name::{DomainPattern, Hostname};
use scrimp_model::share::Owner;
use scrimp_pools::pool::{Pools, Route};
use scrimp_report::{CertificateReport, CertificateState};
use scrimp_sys::local_address::is_public as is_on_internet;

use super::quota::Claimant;
use crate::reason::Reason;

/// The names that get a certificate, each with a backend that offers it.
pub(super) type Names = BTreeMap<CertificateName, Claimant>;

/// The ports on which browsers connect to a domain.
const WEB_PORTS: [u16; 2] = [80, 443];

/// Top-level domains without certificates from public CAs: reserved by ICANN or by RFC 6761, RFC 6762, RFC 8375 and RFC
/// 9476.
const PRIVATE_ENDINGS: [&str; 15] = [
    "alt",
    "arpa",
    "corp",
    "example",
    "home",
    "internal",
    "intranet",
    "invalid",
    "lan",
    "local",
    "localdomain",
    "localhost",
    "mail",
    "onion",
    "test",
];

/// Second-level domains that are reserved for documentation.
const RESERVED: [&str; 3] = ["example.com", "example.net", "example.org"];

/// The reason that is shown for a name that a public CA cannot issue a certificate for.
const NOT_PUBLIC: &str = "this balancer's CA (lb.acme.authority) issues no certificates for private or reserved names";

/// Why this balancer orders no certificate for a domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    /// A certificate in a file covers the domain.
    InFile,
    /// The domain is private or reserved, and the CA is public.
    NotPublic,
}

/// The port at which CAs validate IP addresses (HTTP-01).
const CHALLENGE_PORT: u16 = 80;

/// Returns the names that need a certificate. `files` are the certificates that the balancer already has. `addresses`
/// are those of `lb.public-addresses`.
pub(super) fn wanted(pools: &Pools, files: &[CertificateReport], addresses: &[IpAddr], needs_public: bool) -> Names {
    let mut names = domains(pools, files, needs_public);

    let is_web = |route: &&Route| {
        route.domain.is_none() && route.transport == Transport::Http && route.listen.get() == CHALLENGE_PORT
    };
    let backend = pools.routes.iter().filter(is_web).find_map(|route| route.pool.backends.first());

    // Order certificates for the balancer's IP addresses only if no certificate files are configured. With such files,
    // an application without a domain usually serves the names in them.
    if files.is_empty()
        && let Some(backend) = backend
    {
        let accepted = addresses.iter().filter(|ip| !needs_public || is_on_internet(**ip));
        names.extend(accepted.map(|ip| (CertificateName::Address(*ip), Claimant::of(backend))));
    }
    names
}

/// Returns the domains that need a certificate, each with the first backend of its route.
fn domains(pools: &Pools, files: &[CertificateReport], needs_public: bool) -> Names {
    let mut names = Names::new();
    for (domain, route) in sites(pools) {
        if let Some(backend) = route.pool.backends.first()
            && obstacle(domain, files, needs_public).is_none()
        {
            names.entry(CertificateName::Host(domain.clone())).or_insert_with(|| Claimant::of(backend));
        }
    }
    names
}

/// Returns why a name that has a certificate is not among the [`wanted`] ones.
pub(super) fn why_unwanted(name: &str, pools: &Pools, files: &[CertificateReport], needs_public: bool) -> &'static str {
    match sites(pools).find(|(domain, _)| domain.to_string() == name) {
        Some((domain, _)) => match obstacle(domain, files, needs_public) {
            Some(Obstacle::InFile) => "a certificate in a file covers this domain",
            Some(Obstacle::NotPublic) => NOT_PUBLIC,
            None => "its application has no ready backend",
        },
        None => "this balancer serves no application with this domain",
    }
}

/// Returns one status report that lists all domains that get no certificate because they are not public, or `None` if
/// there are none. Domains in `reports`, those of the automatic certificates, are omitted. The report flags no problem,
/// because HTTPS is optional for a private site.
pub(super) fn left_out(
    pools: &Pools,
    files: &[CertificateReport],
    reports: &[CertificateReport],
    needs_public: bool,
) -> Option<CertificateReport> {
    let refused = sites(pools).filter(|(domain, _)| obstacle(domain, files, needs_public) == Some(Obstacle::NotPublic));
    let mut names: BTreeSet<String> = refused.map(|(domain, _)| domain.to_string()).collect();
    for name in reports.iter().flat_map(|report| &report.names) {
        names.remove(name);
    }

    let reason = Reason::new(NOT_PUBLIC).with_fix("use a domain that you own, or add [[lb.certificate]]");
    (!names.is_empty()).then(|| CertificateReport {
        names: names.into_iter().collect(),
        state: CertificateState::LeftOut { reason: reason.to_string() },
        ..CertificateReport::default()
    })
}

/// Returns the share that is charged for the problems of each domain's certificate.
pub(super) fn owners(pools: &Pools) -> BTreeMap<String, Owner> {
    sites(pools).map(|(domain, route)| (domain.to_string(), route.pool.owner)).collect()
}

/// Returns the routes that browsers reach by a domain, each with that domain.
fn sites(pools: &Pools) -> impl Iterator<Item = (&DomainPattern, &Route)> {
    let is_web = |route: &&Route| route.transport == Transport::Http && WEB_PORTS.contains(&route.listen.get());
    pools.routes.iter().filter(is_web).filter_map(|route| Some((route.domain.as_ref()?, route)))
}

/// Returns why this balancer orders no certificate for a domain, or `None` if it does.
fn obstacle(domain: &DomainPattern, files: &[CertificateReport], needs_public: bool) -> Option<Obstacle> {
    let (DomainPattern::Exact(name) | DomainPattern::Wildcard(name)) = domain;
    if files.iter().flat_map(|file| &file.names).any(|own| covers(own, &domain.to_string())) {
        return Some(Obstacle::InFile);
    }
    (needs_public && !is_public(name)).then_some(Obstacle::NotPublic)
}

/// Whether a public CA can issue a certificate for a name.
fn is_public(name: &Hostname) -> bool {
    let name = name.as_str();
    let Some((_, ending)) = name.rsplit_once('.') else { return false };

    let is_reserved = |domain: &&str| name == *domain || name.ends_with(&format!(".{domain}"));
    !PRIVATE_ENDINGS.contains(&ending)
        && !ending.bytes().all(|byte| byte.is_ascii_digit())
        && !RESERVED.iter().any(is_reserved)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use scrimp_model::app::{App, AppState, Offer, Protocol};
    use scrimp_model::member::{Member, NodeId, Reach, Role, Roster};
    use scrimp_model::name::Port;
    use scrimp_model::pass::{IssuedName, Origin, Pass};
    use scrimp_model::pool_settings::{Allow, AllowRule, PoolSettings};
    use scrimp_pools::pool::PoolInputs;

    use super::*;

    /// Returns an application on port 80 for one domain.
    fn app(domain: &str, state: AppState) -> (App, AppState) {
        let app = App {
            domains: vec![domain.parse().unwrap()],
            ..App::new(
                domain.split('.').next().unwrap().parse().unwrap(),
                Protocol::Http,
                Port::new(8080).unwrap(),
                Port::new(80).unwrap(),
            )
        };
        (app, state)
    }

    /// Returns the pools of one backend.
    fn pools(apps: Vec<(App, AppState)>, allow: Allow) -> Pools {
        pools_of(NodeId(1), None, apps, allow)
    }

    fn pools_of(id: NodeId, pass: Option<Arc<Pass>>, apps: Vec<(App, AppState)>, allow: Allow) -> Pools {
        let member = Member {
            name: Some("web".parse().unwrap()),
            role: Some(Role::Backend),
            reach: Reach::Responds,
            pass,
            offer: Some(Arc::new(Offer::new(apps))),
            ..Member::new(id, ([10, 0, 0, 1], 7377).into())
        };

        let roster = Roster { cluster: "test".parse().unwrap(), me: NodeId(0), members: vec![member] };
        Pools::default().next(
            &roster,
            &PoolInputs { settings: PoolSettings { allow, ..PoolSettings::default() }, ..PoolInputs::default() },
            Instant::now(),
        )
    }

    #[test]
    fn public_addresses_get_certificates() {
        let (mut any, state) = app("any.de", AppState::Ready);
        any.domains.clear();
        let pools = pools(vec![(any, state)], Allow::default());
        let addresses = ["203.0.114.7", "10.0.0.1", "2a01:4f8::1", "fd00::1"].map(|ip| ip.parse().unwrap());

        let wanted = |needs_public| -> Vec<String> {
            wanted(&pools, &[], &addresses, needs_public).keys().map(ToString::to_string).collect()
        };
        assert_eq!(wanted(true), ["203.0.114.7", "2a01:4f8::1"]);
        assert_eq!(wanted(false), ["10.0.0.1", "203.0.114.7", "2a01:4f8::1", "fd00::1"]);
    }

    #[test]
    fn only_allowed_offers_of_ready_backends_get_certificates() {
        let apps = [("shop.de", AppState::Ready), ("new.de", AppState::Starting), ("bank.de", AppState::Ready)];
        let apps = apps.map(|(domain, state)| app(domain, state)).to_vec();
        let allowed = vec!["shop.de".parse().unwrap(), "new.de".parse().unwrap()];
        let pools = pools(apps, Allow { rules: vec![AllowRule { domains: allowed, ..AllowRule::default() }] });

        assert_eq!(domains(&pools, &[], true), Names::from([("shop.de".parse().unwrap(), Claimant(1))]));
        let file = CertificateReport { names: vec!["shop.de".to_owned()], ..CertificateReport::default() };
        assert_eq!(domains(&pools, &[file], true), Names::new(), "it has a certificate in a file");
    }

    #[test]
    fn new_run_of_a_limited_backend_gets_no_new_share() {
        let claimant = |run: u8, allowed: &str| {
            let node =
                IssuedName { name: "web".parse().unwrap(), key: scrimp_model::key::KeyId::default(), generation: 0 };
            let allowed = Some(vec![allowed.parse().unwrap()]);
            let pass = Arc::new(Pass {
                id: [run; 16],
                node,
                origin: Origin::Invitation,
                permissions: scrimp_model::invitation::Permissions { domains: allowed, ..Default::default() },
            });

            let apps = vec![app("a.shop.de", AppState::Ready)];
            domains(&pools_of(NodeId(run.into()), Some(pass), apps, Allow::default()), &[], true).pop_first().unwrap().1
        };

        assert_eq!(claimant(1, "*.shop.de"), claimant(2, "*.shop.de"));
        assert_ne!(claimant(1, "*.shop.de"), claimant(2, "a.shop.de"));
    }

    #[test]
    fn name_that_is_not_renewed_has_its_true_reason() {
        let apps = [("shop.test", AppState::Ready), ("new.de", AppState::Starting), ("bank.de", AppState::Ready)];
        let pools = pools(apps.map(|(domain, state)| app(domain, state)).to_vec(), Allow::default());
        let files = [CertificateReport { names: vec!["bank.de".to_owned()], ..CertificateReport::default() }];

        for (name, reason) in [
            ("shop.test", "lb.acme.authority"),
            ("new.de", "no ready backend"),
            ("bank.de", "in a file"),
            ("old.de", "no application"),
        ] {
            assert!(why_unwanted(name, &pools, &files, true).contains(reason), "{name}");
        }
    }

    #[test]
    fn names_that_the_ca_refuses_are_reported_without_a_problem() {
        let apps = ["example.com", "wiki.internal", "shop.de", "file.test", "held.test"];
        let pools = pools(apps.map(|domain| app(domain, AppState::Ready)).to_vec(), Allow::default());
        let [files, held] = ["file.test", "held.test"]
            .map(|name| [CertificateReport { names: vec![name.to_owned()], ..CertificateReport::default() }]);

        let report = left_out(&pools, &files, &held, true).unwrap();
        assert_eq!(report.names, ["example.com", "wiki.internal"]);
        assert!(report.state.why_missing().unwrap().contains("reserved names") && report.problem.is_none());
        assert_eq!(left_out(&pools, &files, &held, false), None);
    }

    #[test]
    fn private_and_reserved_names_are_not_public() {
        for (name, expected) in [
            ("shop.de", true),
            ("www.shop.co.uk", true),
            ("myexample.com", true),
            ("localhost", false),
            ("nas.local", false),
            ("10.0.0.1", false),
            ("example.com", false),
            ("www.example.org", false),
            ("a.test", false),
        ] {
            assert_eq!(is_public(&name.parse().unwrap()), expected, "{name}");
        }
    }
}
