//! Builds the applications and rules of one site, and proves them with scrimp's own rule table.
//!
//! 1. For each probe, from the most general on, it adds an application or a rule if scrimp would answer differently.
//! 2. If a probe gets further than with the old server, a rule refuses it. If no rule can, the application is left out.
//! 3. Each difference that remains gets a note, and so the exit status 1.

use std::rc::Rc;
use std::sync::Arc;

use scrimp_model::app::{App, AppSettings, Clients, FixedResponse, Protocol, Rule, RuleTable, Switch};
use scrimp_model::name::{DomainPattern, HTTP_PORT, PathPrefix};
use scrimp_model::path::RequestPath;

use crate::handling::{ABORT, Action, Handling, Target};
use crate::keys::Keys;
use crate::notes::{Line, Notes, shown};
use crate::plan::app_name;
use crate::probe::{Probe, Spot};
use crate::site::{Sample, Site, Upstream};

/// An application, before it gets a port and a name.
#[derive(Debug, Clone)]
pub(super) struct Draft {
    pub(super) line: Line,
    pub(super) path: PathPrefix,
    pub(super) target: Target,
    pub(super) settings: Arc<AppSettings>,
    table: Option<RuleTable>,
}

impl Draft {
    /// Creates an application with these values.
    pub(super) fn new(line: Line, path: PathPrefix, target: Target, keys: &Keys) -> Self {
        let strip_path = !target.stripped.is_empty();
        let mut settings = AppSettings {
            compress: keys.compress,
            buffer_requests: keys.streams_requests.then_some(false),
            strip_path,
            // nginx and Caddy leave the application's redirects as they are.
            keeps_location: strip_path && !target.upstream.serves_files(),
            ..AppSettings::default()
        };
        keys.write(&Keys::default(), true, &mut settings.root);
        Self { line, path, target, settings: Arc::default(), table: None }.with_settings(settings)
    }

    /// Creates an application for all paths.
    pub(super) fn plain(line: Line, upstream: Upstream, keys: &Keys) -> Self {
        Self::new(line, PathPrefix::root(), Target { upstream: Rc::new(upstream), stripped: String::new() }, keys)
    }

    fn with_settings(&self, settings: AppSettings) -> Self {
        let all = [Arc::new(settings)];
        let (table, [settings]) = (RuleTable::merge(&self.path, &all, &all), all);
        Self { line: self.line.clone(), path: self.path.clone(), target: self.target.clone(), settings, table }
    }

    pub(super) fn serves_files(&self) -> bool {
        self.target.upstream.serves_files()
    }

    /// Returns scrimp's handling of a request that this application gets. It follows `proxy/rules.rs`.
    pub(super) fn handle(&self, probe: &Probe) -> Handling {
        let path = RequestPath::read(&probe.path);
        let found = self.table.as_ref().map(|table| table.find(&probe.method, &path, false));
        let (line, keys) = (self.line.clone(), Keys::of(&self.settings, found));
        if self.table.as_ref().is_some_and(|table| table.hides(&path)) {
            return Handling::respond(line, 404, "", keys);
        }
        let lacks_slash = self.settings.strip_path && probe.path == self.target.stripped;
        let action =
            match (found.and_then(|found| found.respond()), found.and_then(|found| found.values.redirect(&path))) {
                (Some(response), _) => Action::Respond(response.clone()),
                (_, Some(to)) => Action::Redirect(301, to),
                // Of these two, only the redirect is compared. `Self::is_open` considers both.
                _ if lacks_slash => Action::Redirect(301, format!("{}/", probe.path)),
                _ => Action::Pass(self.target.clone()),
            };
        Handling { line, action, keys }
    }

    /// Whether the application lets a request through that the old server did not.
    pub(super) fn is_open(&self, Sample { probe, old }: &Sample) -> bool {
        let mut new = self.handle(probe);
        // `strip-path` adds the slash only for GET and HEAD.
        if self.settings.strip_path && !self.settings.answers(&probe.path) && matches!(new.action, Action::Redirect(..))
        {
            new.action = Action::Pass(self.target.clone());
        }
        // An application may get the requests for some files, but not just because it has a part of their path.
        let is_own_path = self.path.as_str() == probe.base
            && probe.is_general()
            && !matches!(probe.spot, Spot::Hidden | Spot::Beside);
        old.is_opened_by(&new, probe)
            || is_own_path && old.target().is_some_and(|old| new.target().is_some_and(|new| new != old))
    }

    /// Changes the rule for the requests of `selector`, if scrimp accepts the result and the sample is not open then.
    fn try_rule(
        &mut self,
        selector: &Rule,
        sample: &Sample,
        domains: &[DomainPattern],
        change: impl FnOnce(&mut Rule) -> Option<()>,
    ) -> bool {
        let mut settings = AppSettings::clone(&self.settings);
        let at = settings.rules.iter().position(|rule| rule.selector() == *selector).unwrap_or(settings.rules.len());
        settings.rules.extend((at == settings.rules.len()).then(|| selector.clone()));
        if change(&mut settings.rules[at]).is_none() || settings.rules[at] == *selector {
            return false;
        }
        let app = App::new(app_name(""), Protocol::Http, HTTP_PORT, HTTP_PORT);
        let app =
            App { domains: domains.to_vec(), paths: vec![self.path.clone()], settings: Arc::new(settings), ..app };
        let next = app.check().is_empty().then(|| self.with_settings(Arc::unwrap_or_clone(app.settings)));
        next.filter(|next| !next.is_open(sample)).map(|next| *self = next).is_some()
    }

    /// Adds a rule that handles a sample as the old server did, if one can.
    fn follow(&mut self, selector: &Rule, sample: &Sample, domains: &[DomainPattern]) {
        let (Sample { probe, old }, current) = (sample, self.handle(&sample.probe));
        if matches!(old.refusal(), Some(403 | ABORT)) {
            self.close(selector, sample, domains);
            return;
        }
        let is_own = old.target() == Some(&self.target);
        let has_answer =
            self.table.as_ref().map(|table| table.find(&probe.method, &RequestPath::read(&probe.path), false));
        let has_answer = has_answer.is_some_and(|found| found.respond().is_some() || found.values.redirect.is_some());
        self.try_rule(selector, sample, domains, |rule| {
            old.keys.write(&current.keys, is_own, rule);
            match &old.action {
                Action::Pass(_) if is_own && has_answer => (rule.respond, rule.redirect) = (Some(Switch::Off), None),
                Action::Pass(_) if is_own => {}
                Action::Pass(_) | Action::Unknown(_) => return None,
                action if *action == current.action && has_answer => {}
                Action::Respond(response) => (rule.respond, rule.redirect) = (Some(Switch::On(response.clone())), None),
                Action::Redirect(_, to) => {
                    let rest = if probe.spot == Spot::Below { probe.path.get(probe.base.len()..)? } else { "" };
                    let to = format!("{}{}", to.strip_suffix(rest)?, if rest.is_empty() { "" } else { "/*" });
                    (rule.respond, rule.redirect) = (None, Some(to.parse().ok()?));
                }
            }
            Some(())
        });
    }

    /// Adds a rule that refuses a sample. Returns whether one can.
    fn close(&mut self, selector: &Rule, sample: &Sample, domains: &[DomainPattern]) -> bool {
        let by_clients = |rule: &mut Rule| {
            rule.clients = Some(Clients::none());
            Some(())
        };
        let by_status = |rule: &mut Rule| {
            (rule.respond, rule.redirect) =
                (Some(Switch::On(FixedResponse::try_from((403, String::new())).ok()?)), None);
            Some(())
        };
        // `clients` of an exact rule would close the path with a last slash too.
        let may_cover_more = !selector.exact || sample.old.refusal().is_some() || sample.probe.has_other_case;
        may_cover_more && self.try_rule(selector, sample, domains, by_clients)
            || self.try_rule(selector, sample, domains, by_status)
    }
}

/// Builds the applications of a site from its samples. Notes each difference.
pub(super) fn arrange(site: &Site, notes: &mut Notes) -> Vec<Draft> {
    let mut layout = Layout { site, drafts: Vec::new() };
    for samples in site.samples.chunk_by(|one, other| one.probe.base == other.probe.base) {
        let general = |spot, has_other_case| {
            let is_it =
                |probe: &Probe| (probe.spot, probe.has_other_case) == (spot, has_other_case) && probe.is_general();
            samples.iter().rfind(|sample| is_it(&sample.probe))
        };
        let ignores_case = [Spot::Bare, Spot::Below].into_iter().all(|spot| {
            general(spot, true).zip(general(spot, false)).is_none_or(|(one, other)| one.old.is_same(&other.old))
        });
        let leads = [Spot::Below, Spot::Bare, Spot::Slash].into_iter().filter_map(|spot| general(spot, false));
        layout.drafts.extend(leads.filter_map(|sample| layout.application(sample, ignores_case)).next());
        // A protection of `/a/` covers `/a` too, so that may need a rule afterwards.
        let bare = samples.iter().filter(|sample| sample.probe.spot == Spot::Bare && sample.probe.is_named);
        samples.iter().chain(bare).for_each(|sample| layout.add_rules(sample, ignores_case));
    }
    let planned = layout.drafts.len();
    while let Some((at, sample)) = layout.close_all() {
        let draft = layout.drafts.remove(at);
        notes.list(&draft.line.position, &draft.line.setting, site.reason_for_leaving_out(sample, true));
    }
    layout.note_differences(layout.drafts.len() < planned, notes);
    layout.drafts
}

struct Layout<'s> {
    site: &'s Site,
    /// An application comes after those with shorter paths.
    drafts: Vec<Draft>,
}

impl<'s> Layout<'s> {
    /// Returns the position of the application that gets a request.
    fn route(&self, probe: &Probe) -> Option<usize> {
        self.drafts.iter().rposition(|draft| draft.path.covers(&probe.path))
    }

    fn handle(&self, Sample { probe, old }: &Sample) -> Handling {
        let not_found = || Handling::respond(old.line.clone(), 404, "", Keys::default());
        self.route(probe).map_or_else(not_found, |at| self.drafts[at].handle(probe))
    }

    /// Returns a new application at the base of a sample, if no rule of an existing one would do.
    fn application(&self, sample: &Sample, ignores_case: bool) -> Option<Draft> {
        let (Sample { probe, old }, current) = (sample, self.handle(sample));
        let owner = self.route(probe).map(|at| &self.drafts[at]);
        let is_below = probe.spot == Spot::Below;
        // A rule matches in any case. That is fine for a protection, but other keys need a route, which has one case.
        let needs_case =
            is_below && !ignores_case && old.refusal().is_none() && !current.with_guards_of(old).is_same(old);
        let (target, keys) = match (old.target(), owner) {
            _ if matches!(old.action, Action::Unknown(_)) || !is_below && !probe.is_named => return None,
            (Some(target), _) if target.upstream.is_single_file() => return None,
            (Some(target), Some(owner)) if *target == owner.target => (needs_case
                || is_below && !old.keys.can_follow(&current.keys))
            .then(|| (target.clone(), old.keys.clone()))?,
            // An application for `/` alone would lose all other paths.
            (Some(_), Some(_)) if !is_below && probe.base.is_empty() => return None,
            (Some(target), _) => (target.clone(), old.keys.clone()),
            (None, Some(_)) if !needs_case => return None,
            (None, None) if old.is_same(&current) => return None,
            // An answer is a rule of an application, whose backends then get none of these requests.
            (None, _) => {
                let targets = self.site.samples.iter().filter_map(|one| one.old.target());
                let upstream = targets.map(|target| &target.upstream).find(|upstream| !upstream.serves_files())?;
                (Target { upstream: Rc::clone(upstream), stripped: String::new() }, Keys::default())
            }
        };
        let is_possible = target.stripped.is_empty() || target.stripped == probe.base;
        Some(Draft::new(old.line.clone(), probe.prefix(false).filter(|_| is_possible)?, target, &keys))
    }

    /// Adds the rules that a sample needs.
    fn add_rules(&mut self, sample: &Sample, ignores_case: bool) {
        let (Sample { probe, old }, domains) = (sample, &self.site.domains);
        let Some(at) = self.route(probe) else { return };
        let (outer, [draft, ..]) = self.drafts.split_at_mut(at) else { return };
        let new = draft.handle(probe);
        let is_done = old.is_same(&new) || old.is_covered_by(&new, probe);
        if probe.spot == Spot::Hidden && old.refusal().is_some() && new.refusal().is_none() {
            *draft = draft.with_settings(AppSettings { denies_dotfiles: true, ..AppSettings::clone(&draft.settings) });
        }
        // A rule for `/a` and one for `/a/` tell `/a` from the rest in any case. An exact rule has one case.
        let is_prefix = probe.spot == Spot::Below || ignores_case && draft.path.trimmed().as_str() != probe.base;
        let Some(selector) = selector(probe, probe.spot == Spot::Slash || !is_prefix) else { return };
        // The rule for another case is also that of the written one.
        let may_follow = !probe.has_other_case || ignores_case && !matches!(old.action, Action::Redirect(..));
        if may_follow && (!is_done || draft.is_open(sample)) {
            draft.follow(&selector, sample, domains);
        }
        if draft.is_open(sample) {
            draft.close(&selector, sample, domains);
        }
        // The applications of shorter paths get these requests if the backends of this one leave.
        let is_guarded =
            old.target().is_some() && old.is_restricted() && probe.spot == Spot::Below && probe.is_general();
        for draft in
            outer.iter_mut().filter(|draft| is_guarded && draft.path.covers(&probe.path) && draft.is_open(sample))
        {
            draft.close(&selector, sample, domains);
        }
    }

    /// Closes all samples that are open. Returns an application in which no rule can do that, with the sample.
    fn close_all(&mut self) -> Option<(usize, &'s Sample)> {
        let site = self.site;
        for sample in &site.samples {
            // An application with files is printed as a comment, so another one may get its requests.
            let probe = &sample.probe;
            let served = self.drafts.iter().rposition(|draft| draft.path.covers(&probe.path) && !draft.serves_files());
            for at in self.route(probe).into_iter().chain(served.filter(|_| sample.old.is_restricted())) {
                let draft = &mut self.drafts[at];
                let below = probe.prefix(false).filter(|path| path.segments().count() > draft.path.segments().count());
                let selectors = selector(probe, probe.spot != Spot::Below).into_iter().chain(below.map(Rule::new));
                let selectors: Vec<Rule> =
                    selectors.filter(|rule| rule.has_conditions() || !rule.path.is_root()).collect();
                if draft.is_open(sample)
                    && !selectors.iter().any(|selector| draft.close(selector, sample, &site.domains))
                {
                    return Some((at, sample));
                }
            }
        }
        None
    }

    /// Notes the first difference of each line. With `has_lost_one`, a note has already explained the paths without an application.
    fn note_differences(&self, has_lost_one: bool, notes: &mut Notes) {
        let mut noted: Vec<&Line> = Vec::new();
        let mut samples: Vec<&Sample> = self.site.samples.iter().collect();
        samples.sort_by_key(|sample| (sample.probe.has_other_case, sample.probe.spot != Spot::Below));
        for sample @ Sample { probe, old } in samples {
            let new = self.handle(sample);
            let is_unknown = matches!(old.action, Action::Unknown(_));
            let is_explained = has_lost_one && self.route(probe).is_none();
            if noted.contains(&&old.line)
                || !is_unknown && (is_explained || old.is_same(&new) || old.is_covered_by(&new, probe))
            {
                continue;
            }
            noted.push(&old.line);
            let (request, before, after) = (shown(&probe.text()), shown(&old.text()), shown(&new.text()));
            let message = match (&old.action, self.route(probe)) {
                (Action::Unknown(reason), Some(at)) => format!(
                    "{reason}. The application {} would get these requests, so it refuses all clients at {request}. If it may \
                     serve them, remove that rule",
                    app_name(&self.site.name_of(&self.drafts[at]))
                ),
                (Action::Unknown(reason), None) => format!("{reason}. So this is left out"),
                (Action::Pass(target), _) if target.upstream.is_single_file() => format!(
                    "`files` serves only directories, so this file may be missing: its requests get {after} now. Let the \
                     application serve it"
                ),
                _ if before == after => format!("{request} gets other limits or headers than before{}", advice(probe)),
                _ => format!("{request} got {before}, and gets {after} now{}", advice(probe)),
            };
            notes.list(&old.line.position, &old.line.setting, message);
        }
    }
}

/// Returns a rule for the requests of a probe that sets nothing. `None` if no rule can name them.
fn selector(probe: &Probe, exact: bool) -> Option<Rule> {
    let path = probe.prefix(probe.spot != Spot::Bare).filter(|_| !matches!(probe.spot, Spot::Hidden | Spot::Beside))?;
    Some(Rule { path, exact, ..probe.words.clone() })
}

/// Returns why scrimp cannot tell a probe from its neighbours, and the remedy. It begins with a colon, or is empty.
fn advice(probe: &Probe) -> String {
    let base = shown(&probe.base);
    match probe.spot {
        _ if probe.has_other_case => ": scrimp's rules match in any case, and its routes in one".to_owned(),
        Spot::Beside => {
            format!(": scrimp matches whole segments. If no such path matters, write {base}/ and run this again")
        }
        Spot::Bare if !probe.is_named => {
            format!(
                ": one application has both {base} and {base}/. Give {base} the same backend, or redirect it to {base}/"
            )
        }
        Spot::Hidden => ": `dotfiles` answers 404 for all names that begin with a dot".to_owned(),
        Spot::Bare | Spot::Below | Spot::Slash => String::new(),
    }
}
