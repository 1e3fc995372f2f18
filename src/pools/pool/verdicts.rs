//! Validates offers and checks their memory budget. That can take a large part of a second, so the result is cached for
//! each backend, identified by its cryptographic key, until its offers change.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use scrimp_model::app::{App, Offer, Users};
use scrimp_model::member::{Member, NodeId, Owner};
use scrimp_model::name::{AppName, Port};
use scrimp_model::tunnel::SOCKET_PORT;

use super::budget::{self, Prices};
use super::destination::Refusal;

/// The suggested fix for an application that requires a setting of a newer version.
pub const UPGRADE_FIX: &str = "upgrade scrimp on the balancer, or remove the newer setting from the application";

/// The suggested fix that is shown when a balancer refuses an application because its settings contradict each other.
const CORRECT: &str = "run `scrimp check` on that node, and use the same version of scrimp there and on the balancer";

/// The highest bcrypt cost of the password hashes that a balancer in generate mode accepts from a less trusted backend
/// (one limited to certain domains). A worker of nginx or HAProxy serves no other site while it verifies a password,
/// which takes about 60 ms at this cost.
const WORKER_COST_MAX: u32 = 10;

const HASH_AGAIN: &str = "make the lines of `users` again with `scrimp password`";

/// Why an application is not served.
#[derive(Debug, Clone)]
pub(super) enum Verdict {
    /// The application is ignored entirely: it does not even claim its hosts and paths.
    Excluded(Refusal),
    /// The application keeps its claim on its hosts and paths, but this backend gets no requests for it.
    Unusable(Refusal),
}

/// The offers of all processes that use the same backend's cryptographic key, such as the old and the new one after a
/// restart.
type KeyOffers = BTreeMap<NodeId, Arc<Offer>>;

/// The verdict about each application that is not served, by node, name and port.
type Refusals = HashMap<(NodeId, AppName, Port), Verdict>;

/// The cached result of validating one backend's offers, with its inputs: the offers, and the memory costs (`prices`)
/// of their parts.
#[derive(Debug)]
struct Judged {
    prices: Prices,
    offers: KeyOffers,
    refusals: Arc<Refusals>,
}

/// The results of validating the offers of all backends: which applications are not served, and why.
#[derive(Debug, Default)]
pub(super) struct Verdicts(HashMap<Owner, Judged>);

impl Verdicts {
    /// Validates the offers of `members`. Reuses a backend's result from `self` unless its applications or the memory
    /// costs (`prices`) have changed. A mere change of an application's state causes no new validation.
    pub(super) fn next(&self, members: &[&Member], prices: Prices) -> Self {
        let mut keys: HashMap<(Owner, bool), KeyOffers> = HashMap::new();
        for member in members {
            let offer = member.offer.clone().map(|offer| (member.id, offer));
            keys.entry((member.owner(), member.is_limited())).or_default().extend(offer);
        }

        let judged = keys.into_iter().map(|((key, is_limited), offers)| {
            let refusals = match self.0.get(&key) {
                Some(last) if last.prices == prices && apps(&last.offers).eq(apps(&offers)) => {
                    Arc::clone(&last.refusals)
                }
                _ => Arc::new(judge(&offers, prices, is_limited)),
            };
            (key, Judged { prices, offers, refusals })
        });

        Self(judged.collect())
    }

    /// Returns a function that looks up why an application of `member` is not served. It gives `None` for a valid
    /// application.
    pub(super) fn of(&self, member: &Member) -> impl Fn(&App) -> Option<Verdict> {
        let refusals = self.0.get(&member.owner()).map(|judged| &judged.refusals);
        move |app| refusals?.get(&(member.id, app.name.clone(), app.port)).cloned()
    }
}

fn apps(offers: &KeyOffers) -> impl Iterator<Item = (NodeId, &App)> {
    offers.iter().flat_map(|(node, offer)| offer.apps.iter().map(|(app, _)| (*node, app)))
}

/// Validates the `offers` of one backend, and returns the reason for each application that cannot be served.
fn judge(offers: &KeyOffers, prices: Prices, is_limited: bool) -> Refusals {
    let excess = prices.excess(apps(offers));

    // Check for slow password hashes and forgeable identity headers only in generate mode: they endanger nginx and
    // HAProxy, but not the built-in proxy.
    let is_generated = prices != Prices::PROXY;
    let slow: Vec<_> = apps(offers).filter(|(_, app)| is_generated && is_limited && has_slow_hash(app)).collect();
    let with_auth: Vec<_> = apps(offers).filter(|(_, app)| is_generated && app.settings.has_auth()).collect();

    let verdict = |node: NodeId, app: &App| {
        let has_port = |(owner, other): &(NodeId, &App)| *owner == node && other.port == app.port;
        // Applications at the same port belong to the same program. But an offer gives all Unix sockets the same
        // placeholder port, so for these also require a common domain.
        let is_same_program = |other: &(NodeId, &App)| {
            has_port(other) && (app.port != SOCKET_PORT || app.domains.iter().any(|own| other.1.domains.contains(own)))
        };

        if slow.iter().any(has_port) {
            let reason = format!("a bcrypt cost above {WORKER_COST_MAX} at its port would stall nginx or HAProxy");
            Some(Verdict::Excluded(Refusal { reason, fix: HASH_AGAIN }))
        } else if excess.contains(&(node, &app.name, app.port)) {
            Some(Verdict::Excluded(budget::refusal()))
        } else if !app.settings.has_auth() && !app.is_internal() && with_auth.iter().any(is_same_program) {
            let reason = "its program has auth elsewhere, and a template passes on forged identity headers".to_owned();
            Some(Verdict::Unusable(Refusal { reason, fix: "use lb.mode = \"proxy\"" }))
        } else {
            unusable(&app.as_balanced()).map(Verdict::Unusable)
        }
    };

    apps(offers).filter_map(|(node, app)| Some(((node, app.name.clone(), app.port), verdict(node, app)?))).collect()
}

fn has_slow_hash(app: &App) -> bool {
    app.settings.user_lists().flat_map(Users::as_slice).any(|user| user.hash.cost() > WORKER_COST_MAX)
}

/// Returns a refusal if `app` requires a setting that this version does not know, or if its settings are not valid.
pub(super) fn unusable(app: &App) -> Option<Refusal> {
    if app.settings.unknown_tags(true).next().is_some() {
        let reason = "it requires a setting that this balancer's version does not know".to_owned();
        return Some(Refusal { reason, fix: UPGRADE_FIX });
    }

    app.check().first().map(|error| Refusal { reason: format!("its settings are not valid ({error})"), fix: CORRECT })
}
