//! Builds the applications and rules of one site for `scrimp translate`, and verifies them by running sample requests
//! (probes) through scrimp's own rule matching.
//!
//! 1. For each probe, starting with the most general, it adds an application or a rule if scrimp would respond
//!    differently.
//! 2. If scrimp would expose a request that the old server protected, it adds a rule that refuses the request. If no
//!    rule can, the application is left out.
//! 3. Each difference that remains gets a note, which makes `scrimp translate` exit with status 1.

use std::rc::Rc;
use std::sync::Arc;

use scrimp_model::app::{App, AppSettings, Clients, FixedResponse, Protocol, Rule, RuleTable, Switch};
use scrimp_model::fate::{Fate, Step};
use scrimp_model::name::{DomainPattern, HTTP_PORT, PathPrefix};
use scrimp_model::path::RequestPath;

use crate::handling::{ABORT, Action, Handling, Target};
use crate::keys::Keys;
use crate::notes::{Line, Notes, shown};
use crate::plan::app_name;
use crate::probe::{Probe, Shape};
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
    /// Creates an application without per-path rules, which applies the settings `keys` to all of its requests.
    pub(super) fn new(line: Line, path: PathPrefix, target: Target, keys: &Keys) -> Self {
        let strip_path = !target.stripped.is_empty();
        let mut settings = AppSettings {
            compress: keys.compress,
            buffer_requests: keys.streams_requests.then_some(false),
            strip_path,
            // nginx and Caddy do not add the stripped path prefix back to the `Location` of the application's
            // redirects, so scrimp must not either.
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

    /// Returns a copy with other settings, and rebuilds the lookup table of their rules.
    fn with_settings(&self, settings: AppSettings) -> Self {
        let settings = Arc::new(settings);
        let offered = std::slice::from_ref(&settings);
        let table = RuleTable::merge(&self.path, offered, offered);
        Self { line: self.line.clone(), path: self.path.clone(), target: self.target.clone(), settings, table }
    }

    pub(super) fn serves_files(&self) -> bool {
        self.target.upstream.serves_files()
    }

    /// Returns how scrimp would handle a request that is routed to this application.
    pub(super) fn handle(&self, probe: &Probe) -> Handling {
        let path = RequestPath::read(&probe.path);
        let fate = self.table.as_ref().map(|table| Fate::decide(table, || "", &probe.method, &path, false));
        let line = self.line.clone();
        let keys = Keys::of(&self.settings, fate.map(|fate| fate.found));

        for step in fate.into_iter().flat_map(Fate::steps) {
            let action = match step {
                Step::Hide => return Handling::respond(line, 404, "", keys),
                Step::Respond(response) => Action::Respond(response.clone()),
                Step::Redirect(redirect) => Action::Redirect(301, redirect.location(&path)),
                // A probe has no host, client or body. `keys` has the values to compare.
                Step::Canonical(_)
                | Step::CheckClient(_)
                | Step::LimitRate(_)
                | Step::Login { .. }
                | Step::LimitBody(_)
                | Step::Cache(_) => continue,
                Step::Forward => break,
            };
            return Handling { line, action, keys };
        }

        let lacks_slash = self.settings.strip_path && probe.path == self.target.stripped;
        let action = if lacks_slash {
            // With `strip-path`, a request for the bare prefix, such as `/app`, is redirected to `/app/` if it is a GET
            // or HEAD, and otherwise forwarded. Model only the redirect here: `Self::exposes` checks whether the
            // forwarded methods bypass an access restriction.
            Action::Redirect(301, format!("{}/", probe.path))
        } else {
            Action::Pass(self.target.clone())
        };
        Handling { line, action, keys }
    }

    /// Whether the application lets a request through that the old server did not.
    pub(super) fn exposes(&self, Sample { probe, old }: &Sample) -> bool {
        let mut new = self.handle(probe);

        // With `strip-path`, only a GET or HEAD for the bare prefix, such as `/app`, is redirected to `/app/`. Other
        // methods reach the backend, so assume the worst case: that the request is forwarded.
        let is_slash_redirect = self.settings.strip_path
            && !self.settings.is_handled_by_balancer(&probe.path)
            && matches!(new.action, Action::Redirect(..));
        if is_slash_redirect {
            new.action = Action::Pass(self.target.clone());
        }

        // `is_exposed_by` tolerates that a request goes to a backend although the old server served it from static
        // files. Be stricter for the path that this application was created for: there, any other destination than the
        // old server's is treated as a loss of protection.
        let is_own_path = self.path.as_str() == probe.base
            && probe.is_general()
            && !matches!(probe.shape, Shape::Hidden | Shape::Suffixed);
        let has_other_target = old.target().is_some_and(|old| new.target().is_some_and(|new| new != old));

        old.is_exposed_by(&new, probe) || (is_own_path && has_other_target)
    }

    /// Applies `change` to the rule that matches the same requests as `selector`, and creates that rule if there is
    /// none. Returns `false`, and changes nothing, if `change` returns `None`, if the rule would set nothing or be
    /// invalid, or if it would let the request `sample` bypass a protection of the old server.
    fn try_rule(
        &mut self,
        selector: &Rule,
        sample: &Sample,
        domains: &[DomainPattern],
        change: impl FnOnce(&mut Rule) -> Option<()>,
    ) -> bool {
        let mut settings = AppSettings::clone(&self.settings);
        let at = settings.rules.iter().position(|rule| rule.selector() == *selector).unwrap_or(settings.rules.len());
        if at == settings.rules.len() {
            settings.rules.push(selector.clone());
        }
        if change(&mut settings.rules[at]).is_none() || settings.rules[at] == *selector {
            return false;
        }

        // Validate the changed settings. Only a whole application can be validated, so build one with a placeholder
        // name and ports.
        let app = App::new(app_name(""), Protocol::Http, HTTP_PORT, HTTP_PORT);
        let app =
            App { domains: domains.to_vec(), paths: vec![self.path.clone()], settings: Arc::new(settings), ..app };
        if !app.check().is_empty() {
            return false;
        }

        let changed = self.with_settings(Arc::unwrap_or_clone(app.settings));
        if changed.exposes(sample) {
            return false;
        }

        *self = changed;
        true
    }

    /// Adds a rule that handles a sample request as the old server did. Does nothing if no rule can.
    fn imitate(&mut self, selector: &Rule, sample: &Sample, domains: &[DomainPattern]) {
        let Sample { probe, old } = sample;
        if matches!(old.refusal(), Some(403 | ABORT)) {
            self.refuse(selector, sample, domains);
            return;
        }

        let current = self.handle(probe);
        let reaches_backend = old.target() == Some(&self.target);
        let found = self.table.as_ref().map(|table| table.find(&probe.method, &RequestPath::read(&probe.path), false));
        let rule_responds = found.is_some_and(|found| found.respond().is_some() || found.values.redirect.is_some());

        self.try_rule(selector, sample, domains, |rule| {
            old.keys.write(&current.keys, reaches_backend, rule);

            match &old.action {
                Action::Pass(_) if reaches_backend && rule_responds => set_response(rule, Switch::Off),
                Action::Pass(_) if reaches_backend => {}
                Action::Pass(_) | Action::Unknown(_) => return None,
                action if *action == current.action && rule_responds => {}
                Action::Respond(response) => set_response(rule, Switch::On(response.clone())),
                Action::Redirect(_, to) => {
                    // A redirect rule can keep the rest of the request's path only at the end of its URL, written as
                    // `/*`. Give up if the old server's URL does not end with that rest.
                    let rest = if probe.shape == Shape::Below { probe.path.get(probe.base.len()..)? } else { "" };
                    let to = format!("{}{}", to.strip_suffix(rest)?, if rest.is_empty() { "" } else { "/*" });
                    rule.redirect = Some(to.parse().ok()?);
                    rule.respond = None;
                }
            }
            Some(())
        });
    }

    /// Adds a rule that refuses a sample request. Returns `false` if no rule can.
    fn refuse(&mut self, selector: &Rule, sample: &Sample, domains: &[DomainPattern]) -> bool {
        let by_clients = |rule: &mut Rule| {
            rule.clients = Some(Clients::none());
            Some(())
        };
        let by_status = |rule: &mut Rule| {
            let forbidden = FixedResponse::try_from((403, String::new())).ok()?;
            set_response(rule, Switch::On(forbidden));
            Some(())
        };

        // A rule can refuse a request with an empty `clients` allowlist, or with a fixed 403 response. But the
        // allowlist of an exact rule for `/a` also applies to `/a/`. Where that would refuse too much, try only the
        // 403.
        let may_cover_more = !selector.exact || sample.old.refusal().is_some() || sample.probe.has_other_case;
        (may_cover_more && self.try_rule(selector, sample, domains, by_clients))
            || self.try_rule(selector, sample, domains, by_status)
    }
}

/// Sets the fixed response of a rule, and removes its redirect.
fn set_response(rule: &mut Rule, response: Switch<FixedResponse>) {
    rule.respond = Some(response);
    rule.redirect = None;
}

/// Builds a site's applications from its sample requests. Adds a note for each request that scrimp would handle
/// differently than the old server.
pub(super) fn arrange(site: &Site, notes: &mut Notes) -> Vec<Draft> {
    let mut layout = Layout { site, drafts: Vec::new() };
    for samples in site.samples.chunk_by(|one, other| one.probe.base == other.probe.base) {
        layout.add_base(samples);
    }

    let planned = layout.drafts.len();
    while let Some((at, sample)) = layout.refuse_exposed() {
        let draft = layout.drafts.remove(at);
        notes.list(&draft.line.position, &draft.line.setting, site.reason_for_leaving_out(sample, true));
    }

    layout.note_differences(layout.drafts.len() < planned, notes);
    layout.drafts
}

/// The applications of one site while they are being built.
struct Layout<'s> {
    site: &'s Site,
    /// The applications, each after those with shorter paths. The last one that covers a path gets its requests.
    drafts: Vec<Draft>,
}

impl<'s> Layout<'s> {
    /// Returns the index in `drafts` of the application that gets a request.
    fn route(&self, probe: &Probe) -> Option<usize> {
        self.drafts.iter().rposition(|draft| draft.path.covers(&probe.path))
    }

    /// Returns how scrimp would handle a sample request with the applications that were built so far.
    fn handle(&self, Sample { probe, old }: &Sample) -> Handling {
        let not_found = || Handling::respond(old.line.clone(), 404, "", Keys::default());
        self.route(probe).map_or_else(not_found, |at| self.drafts[at].handle(probe))
    }

    /// Adds the application and the rules for one path of the old configuration. `samples` are all sample requests that
    /// were derived from that path.
    fn add_base(&mut self, samples: &[Sample]) {
        let general = |shape: Shape, has_other_case: bool| {
            samples.iter().rfind(|Sample { probe, .. }| {
                probe.shape == shape && probe.has_other_case == has_other_case && probe.is_general()
            })
        };
        let ignores_case = [Shape::Bare, Shape::Below].into_iter().all(|shape| {
            general(shape, true)
                .zip(general(shape, false))
                .is_none_or(|(flipped, written)| flipped.old.is_same(&written.old))
        });

        let mut candidates =
            [Shape::Below, Shape::Bare, Shape::Slash].into_iter().filter_map(|shape| general(shape, false));
        if let Some(draft) = candidates.find_map(|sample| self.application(sample, ignores_case)) {
            self.drafts.push(draft);
        }

        // An access rule for `/a/` also applies to `/a`. So process the sample request for `/a` again at the end: it
        // may now need a rule of its own to be handled as on the old server.
        let bare = samples.iter().filter(|sample| sample.probe.shape == Shape::Bare && sample.probe.is_mentioned);
        for sample in samples.iter().chain(bare) {
            self.add_rules(sample, ignores_case);
        }
    }

    /// Returns a new application for the path in the old configuration that `sample` tests. Returns `None` if a rule in
    /// an existing application is enough, or if no application can serve that sample request. `ignores_case` says
    /// whether the old server matched the path case-insensitively.
    fn application(&self, sample: &Sample, ignores_case: bool) -> Option<Draft> {
        let Sample { probe, old } = sample;
        let is_below = probe.shape == Shape::Below;
        if matches!(old.action, Action::Unknown(_)) || (!is_below && !probe.is_mentioned) {
            return None;
        }

        // scrimp's rules match paths case-insensitively, which is fine for access restrictions. But if the old server
        // applied other settings to `/a` and not to `/A`, the path needs its own application, because only routes are
        // case-sensitive.
        let current = self.handle(sample);
        let needs_case =
            is_below && !ignores_case && old.refusal().is_none() && !current.with_guards_of(old).is_same(old);

        let owner = self.route(probe).map(|at| &self.drafts[at]);
        let (target, keys) = match (old.target(), owner) {
            (Some(target), _) if target.upstream.is_single_file() => return None,
            (Some(target), Some(owner)) if *target == owner.target => {
                let needs_application = needs_case || (is_below && !old.keys.can_follow(&current.keys));
                if !needs_application {
                    return None;
                }
                (target.clone(), old.keys.clone())
            }
            // Do not create an application for just the exact path `/`. Routes match by prefix, so it would take all
            // other paths away from the application that serves them now.
            (Some(_), Some(_)) if !is_below && probe.base.is_empty() => return None,
            (Some(target), _) => (target.clone(), old.keys.clone()),
            (None, Some(_)) if !needs_case => return None,
            (None, None) if old.is_same(&current) => return None,
            // The old server sent a fixed response or a redirect. In scrimp that takes a rule, which must belong to an
            // application with backends. So give the new application any backends of the site: they will get none of
            // these requests.
            (None, _) => {
                let targets = self.site.samples.iter().filter_map(|sample| sample.old.target());
                let upstream = targets.map(|target| &target.upstream).find(|upstream| !upstream.serves_files())?;
                (Target { upstream: Rc::clone(upstream), stripped: String::new() }, Keys::default())
            }
        };

        // `strip-path` can remove only the application's own path prefix, so give up if the old server stripped a
        // different one.
        if !target.stripped.is_empty() && target.stripped != probe.base {
            return None;
        }
        Some(Draft::new(old.line.clone(), probe.prefix(false)?, target, &keys))
    }

    /// Adds the rules that scrimp needs to handle a sample request as the old server did.
    fn add_rules(&mut self, sample: &Sample, ignores_case: bool) {
        let Sample { probe, old } = sample;
        let domains = &self.site.domains;
        let Some(at) = self.route(probe) else { return };
        let (outer, [draft, ..]) = self.drafts.split_at_mut(at) else { return };

        let new = draft.handle(probe);
        let is_done = old.is_same(&new) || old.is_covered_by(&new, probe);
        if probe.shape == Shape::Hidden && old.refusal().is_some() && new.refusal().is_none() {
            *draft = draft.with_settings(AppSettings { denies_dotfiles: true, ..AppSettings::clone(&draft.settings) });
        }

        // Choose between an exact rule and a prefix rule. Exact rules are case-sensitive, so if the old server matched
        // a path such as `/a` in any letter case, use a prefix rule. A second rule for `/a/` then overrides it for the
        // paths below.
        let is_prefix = probe.shape == Shape::Below || (ignores_case && draft.path.trimmed().as_str() != probe.base);
        let Some(selector) = selector(probe, probe.shape == Shape::Slash || !is_prefix) else { return };

        // Some sample requests test another spelling of a configured path, such as `/ADMIN` for `/admin`. Rules ignore
        // case, so a rule for one spelling would also change the other. Add it only if the old server treated both
        // alike.
        let may_imitate = !probe.has_other_case || (ignores_case && !matches!(old.action, Action::Redirect(..)));

        // `ignores_case` says nothing about paths with an extension. A rule for `/a.Html` would undo the one for
        // `/a.html`, and lose its headers. Only a protection is worth that.
        let would_undo_rule = probe.has_other_case && !probe.conditions.extensions.is_empty();
        let needs_rule = !is_done && !would_undo_rule;
        if may_imitate && (needs_rule || draft.exposes(sample)) {
            draft.imitate(&selector, sample, domains);
        }
        if draft.exposes(sample) {
            draft.refuse(&selector, sample, domains);
        }

        // If all backends of a restricted application such as `/admin` leave, its requests are routed to an application
        // with a shorter path, such as `/`. Make those applications refuse these requests, so that the restriction
        // cannot be bypassed.
        let is_guarded =
            old.target().is_some() && old.is_restricted() && probe.shape == Shape::Below && probe.is_general();
        if is_guarded {
            for draft in outer.iter_mut().filter(|draft| draft.path.covers(&probe.path) && draft.exposes(sample)) {
                draft.refuse(&selector, sample, domains);
            }
        }
    }

    /// Adds rules that refuse each sample request which the old server blocked and scrimp would still let through.
    /// Stops at the first request that no rule can refuse, and returns it with the index of the application that lets
    /// it through.
    fn refuse_exposed(&mut self) -> Option<(usize, &'s Sample)> {
        let site = self.site;
        for sample in &site.samples {
            let probe = &sample.probe;

            // An application that serves static files is commented out in the generated configuration. Until the user
            // sets it up, its requests go to the closest application that has backends. So that application must not
            // expose them either.
            let fallback = if sample.old.is_restricted() {
                self.drafts.iter().rposition(|draft| draft.path.covers(&probe.path) && !draft.serves_files())
            } else {
                None
            };

            for at in self.route(probe).into_iter().chain(fallback) {
                let draft = &mut self.drafts[at];
                if !draft.exposes(sample) {
                    continue;
                }

                // To refuse the sample request, first try a rule for just that request, and then one for the whole path
                // in the old configuration that it tests. Skip a rule that would refuse all requests.
                let base = probe.prefix(false).filter(|path| path.segments().count() > draft.path.segments().count());
                let selectors = selector(probe, probe.shape != Shape::Below).into_iter().chain(base.map(Rule::new));
                let is_refused = selectors
                    .filter(|rule| rule.has_conditions() || !rule.path.is_root())
                    .any(|selector| draft.refuse(&selector, sample, &site.domains));
                if !is_refused {
                    return Some((at, sample));
                }
            }
        }
        None
    }

    /// Adds a note to the report for each line of the old configuration whose requests scrimp handles
    /// differently, with one such request as an example. `has_lost_one` says that an application was left out. That is
    /// reported separately, so requests that reach no application then get no note.
    fn note_differences(&self, has_lost_one: bool, notes: &mut Notes) {
        // Sort the most typical sample requests first, because each note uses the first request that differs as its
        // example.
        let mut samples: Vec<&Sample> = self.site.samples.iter().collect();
        samples.sort_by_key(|sample| (sample.probe.has_other_case, sample.probe.shape != Shape::Below));

        let mut noted: Vec<&Line> = Vec::new();
        for sample @ Sample { probe, old } in samples {
            if noted.contains(&&old.line) {
                continue;
            }

            let new = self.handle(sample);
            let is_unknown = matches!(old.action, Action::Unknown(_));
            let is_explained = has_lost_one && self.route(probe).is_none();
            if !is_unknown && (is_explained || old.is_same(&new) || old.is_covered_by(&new, probe)) {
                continue;
            }

            noted.push(&old.line);
            notes.list(&old.line.position, &old.line.setting, self.describe_difference(sample, &new));
        }
    }

    /// Returns the message for a sample request that scrimp handles as `new`, and thus differently from the old server.
    fn describe_difference(&self, Sample { probe, old }: &Sample, new: &Handling) -> String {
        let request = shown(&probe.text());
        let before = shown(&old.text());
        let after = shown(&new.text());

        match (&old.action, self.route(probe)) {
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
        }
    }
}

/// Returns a rule without settings that matches the path, extensions and methods of the sample request `probe`. With
/// `exact`, it does not match the paths below. Returns `None` for a kind of path that rules cannot express, such as any
/// hidden file.
fn selector(probe: &Probe, exact: bool) -> Option<Rule> {
    if matches!(probe.shape, Shape::Hidden | Shape::Suffixed) {
        return None;
    }

    let path = probe.prefix(probe.shape != Shape::Bare)?;
    Some(Rule { path, exact, ..probe.conditions.clone() })
}

/// Returns the end of a message: why scrimp cannot distinguish the sample request `probe` from similar requests, and
/// what to do about it. It begins with a colon, or is empty.
fn advice(probe: &Probe) -> String {
    let base = shown(&probe.base);
    match probe.shape {
        _ if probe.has_other_case => ": scrimp's rules ignore case, but its routes are case-sensitive".to_owned(),
        Shape::Suffixed => {
            format!(": scrimp matches whole segments. If no such path matters, write {base}/ and run this again")
        }
        Shape::Bare if !probe.is_mentioned => {
            format!(
                ": one application has both {base} and {base}/. Give {base} the same backend, or redirect it to {base}/"
            )
        }
        Shape::Hidden => ": `dotfiles` returns 404 for all names that begin with a dot".to_owned(),
        Shape::Bare | Shape::Below | Shape::Slash => String::new(),
    }
}
