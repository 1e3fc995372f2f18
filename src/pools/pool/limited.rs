//! The rules for a limited backend: one whose credential (pass) allows only certain domains. If an attacker takes it
//! over, it must not disturb other sites.
//!
//! - It offers only applications that are routed by its domains.
//! - Its listen port is 80 or 443, or one that a rule of `lb.allow` lists.
//! - It cannot take a port from an unlimited backend, and its TCP applications cannot take one from HTTP (`claims`,
//!   `https`). It reserves no port of a balancer's machine (`local_ports`).
//! - It does not count as one of the `members` in the setting `clients` (`access`).
//! - It shares an application's limits only with backends that have one of its domains (`endpoint`,
//!   [`Pool::scope`](super::Pool::scope)). The same holds for queues and outlier detection. To share the counts of
//!   `rate` and of wrong passwords, the first of their domains in alphabetical order must be the same.

use std::collections::HashSet;

use scrimp_model::app::{App, IpProtocol};
use scrimp_model::member::Member;
use scrimp_model::name::Port;
use scrimp_model::network::unwrap_ipv4;
use scrimp_model::pool_settings::Allow;

use super::PoolInputs;
use super::destination::{ClusterMap, Refusal};

const INVITE: &str = "change the application's domains, or run `scrimp invite --domain DOMAIN --renew NAME`";
const INVITE_TO_OFFER: &str =
    "if you know that machine, run `scrimp invite --offer APP --renew NAME`. Otherwise run `scrimp revoke NAME`";
const LIST_PORT: &str = "add a rule with this port and the application's domains to lb.allow of the balancers";
const OTHER_PORT: &str = "run the application at another port";

/// Checks the applications of limited backends, which were invited only for certain domains.
pub(super) struct LimitedOffers<'a> {
    allow: &'a Allow,
    /// The ports for HTTP and HTTPS: 80 and 443, except in tests.
    web_ports: [Port; 2],
    /// The TCP ports on which balancers may be listening for clients.
    listen_ports: HashSet<Port>,
}

impl<'a> LimitedOffers<'a> {
    /// Collects the listen ports that balancers may open. `members` are the members whose offers the balancer uses.
    pub(super) fn new(inputs: &'a PoolInputs, members: &[&Member]) -> Self {
        let allow = &inputs.settings.allow;
        let web_ports = [inputs.secure_hosts.clear_port, inputs.secure_hosts.tls_port];

        let offers = members.iter().filter(|member| !member.is_limited()).filter_map(|member| member.offer.as_ref());
        let offered = offers.flat_map(|offer| &offer.apps).map(|(app, _)| app);
        let apps = offered.chain(inputs.listed.iter().map(|listed| &listed.app));
        let claimed =
            apps.filter(|app| app.protocol.transport().ip_protocol() == IpProtocol::Tcp).map(|app| app.listen);

        let allowed = allow.rules.iter().flat_map(|rule| rule.ports.iter().copied());
        Self { allow, web_ports, listen_ports: claimed.chain(allowed).chain(web_ports).collect() }
    }

    /// Checks that the member's credential allows `app`. For a backend that is limited to certain domains, also checks
    /// the port at which the balancers would listen and the port at which the application runs.
    pub(super) fn check(&self, map: &ClusterMap<'_>, member: &Member, app: &App) -> Result<(), Refusal> {
        let Some(pass) = &member.pass else { return Ok(()) };
        let refuse = |what: &str, fix| {
            Err(Refusal {
                reason: format!("its node was invited only for {}, {what}", pass.permissions.offers_text()),
                fix,
            })
        };

        if let Some(part) = pass.forbidden(app).first() {
            let fix = if app.is_internal() {
                INVITE_TO_OFFER
            } else if pass.permissions.lacks_internal(app) {
                "add internal = true to the application"
            } else {
                INVITE
            };
            return refuse(&format!("not for {part}"), fix);
        }

        if !member.is_limited() || app.is_internal() {
            return Ok(());
        }

        let ip = unwrap_ipv4(member.address.ip());
        let is_listed = |domain| self.allow.lists_port(ip, app.listen, domain);
        if !self.web_ports.contains(&app.listen) && !app.domains.iter().all(is_listed) {
            return refuse(&format!("and lb.allow does not list port {} for that", app.listen), LIST_PORT);
        }

        // The application runs on a balancer's machine, at a port on which that balancer listens. A balancer does not
        // give up its port for a backend that is limited to certain domains, so requests for the application would loop
        // back to the balancer.
        if self.listen_ports.contains(&app.port) && !member.is_behind_nat && map.has_balancer(ip) {
            return refuse(&format!("and {} is a listen port of the balancer on its machine", app.port), OTHER_PORT);
        }
        Ok(())
    }
}
