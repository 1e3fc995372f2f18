//! Finds the open ports and the ignored settings of each backend, for the feedback that `scrimp deploy` prints.
//! This module does no I/O.
//!
//! The ignored settings follow from the offer and the template alone, and not from the generated file. So they are part
//! of the first feedback about an offer, even while nginx or HAProxy has not loaded that offer.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use scrimp_generate::omitted::TemplateSupport;
use scrimp_health::open_ports::{Exposure, PortTests};
use scrimp_model::Failure;
use scrimp_model::app::{App, AppKey, Offer};
use scrimp_model::member::{Member, NodeId, Roster};
use scrimp_model::rollout::{Query, Question};
use scrimp_pools::pool::Pools;
use scrimp_report::warning::{OfferWarning, quoted};
use scrimp_report::{OfferFeedback, OfferProblem};

/// Maximum number of unknown settings that are reported for one application.
const UNKNOWN_TAGS_MAX: usize = 16;

/// Adds this balancer's warnings to its feedback for the backends.
#[derive(Default)]
pub(crate) struct Warnings {
    /// The template with which `by_node` was computed. `None` for the built-in proxy.
    template: Option<TemplateSupport>,
    /// The findings about each backend's settings. They are cached, because feedback is computed every 100 ms while a
    /// backend drains.
    by_node: HashMap<NodeId, SettingFindings>,
}

/// The settings of one offer that this balancer cannot apply.
struct SettingFindings {
    offer: Arc<Offer>,
    warnings: BTreeSet<OfferWarning>,
    /// The applications that the template serves without backends, because it lacks a setting that protects them.
    refusals: BTreeSet<OfferProblem>,
}

impl Warnings {
    /// Sets the template of generate mode, or `None` for the built-in proxy.
    pub(super) fn set_template(&mut self, template: Option<TemplateSupport>) {
        if self.template != template {
            *self = Self { template, by_node: HashMap::new() };
        }
    }

    /// Adds the warnings about each offer in `roster` to `feedback`, and the refusals that the template causes.
    pub(super) fn add_to(
        &mut self,
        feedback: &mut HashMap<NodeId, OfferFeedback>,
        roster: &Roster,
        pools: &Pools,
        port_tests: &PortTests,
    ) {
        let mut cached = std::mem::take(&mut self.by_node);

        for member in roster.members.iter().filter(|member| member.state.is_active()) {
            let Some(offer) = &member.offer else { continue };
            let settings = match cached.remove(&member.id) {
                Some(settings) if settings.offer == *offer => settings,
                _ => check_settings(offer, self.template.as_ref()),
            };

            let mut warnings = settings.warnings.clone();
            warnings.extend(offer.apps.iter().filter_map(|(app, _)| check_port(member, app, pools, port_tests)));

            let feedback = feedback.entry(member.id).or_default();
            feedback.warnings.extend(warnings);
            feedback.problems.extend(settings.refusals.iter().cloned());
            self.by_node.insert(member.id, settings);
        }
    }
}

/// Returns a warning if the port of `app` is open to the internet, or if that is not known yet.
fn check_port(member: &Member, app: &App, pools: &Pools, port_tests: &PortTests) -> Option<OfferWarning> {
    let key = (app.name.clone(), pools.address_of(member, app));
    let exposure = match pools.endpoints.get(&key) {
        Some(endpoint) => port_tests.exposure(&key, endpoint),
        // A tunnelled application gets its endpoint only when the backend's credential has arrived.
        None if member.pass.is_none() => Exposure::Untested,
        None => Exposure::NotFound,
    };

    match exposure {
        Exposure::Untested => Some(OfferWarning::UntestedPort(app.name.clone())),
        Exposure::OpenAt(address) => Some(OfferWarning::OpenPort(app.name.clone(), address)),
        Exposure::NotFound => None,
    }
}

/// Finds the settings in `offer` that this version does not understand, or that `template` does not apply.
fn check_settings(offer: &Arc<Offer>, template: Option<&TemplateSupport>) -> SettingFindings {
    let mut warnings = BTreeSet::new();
    let mut refusals = BTreeSet::new();

    // A dry run fails if it has a required setting that this version does not know. The backend then needs the tag, to
    // show the name of that setting.
    if let Some(Query { question: Question::DryRun(apps), .. }) = &offer.query {
        warnings.extend(apps.iter().filter_map(unknown_settings));
    }

    for (app, _) in &offer.apps {
        warnings.extend(unknown_settings(app));

        let missing = template.map_or_default(|template| template.missing_keys(app));
        let (required, optional): (Vec<AppKey>, Vec<AppKey>) = missing.into_iter().partition(|key| key.is_required);
        if !required.is_empty() {
            let names = Vec::from_iter(required.iter().map(|key| key.name));
            let reason = Failure::new(
                format!("its template does not apply {}", quoted(&names)),
                "use lb.mode = \"proxy\" there, or remove the setting",
            );
            refusals.insert(OfferProblem::Refused(app.name.clone(), reason.into()));
        } else if !optional.is_empty() {
            let names = optional.iter().map(|key| key.name.to_owned().into()).collect();
            warnings.insert(OfferWarning::NotInTemplate(app.name.clone(), names));
        }
    }

    SettingFindings { offer: Arc::clone(offer), warnings, refusals }
}

/// Returns a warning with the tags of the settings of `app` that this version does not understand, if there are any.
fn unknown_settings(app: &App) -> Option<OfferWarning> {
    let unknown: BTreeSet<u16> = app.settings.unknown_tags(true).chain(app.settings.unknown_tags(false)).collect();
    let tags: Vec<u16> = unknown.into_iter().take(UNKNOWN_TAGS_MAX).collect();
    (!tags.is_empty()).then(|| OfferWarning::UnknownSettings(app.name.clone(), tags))
}
