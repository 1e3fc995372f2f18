//! The directives `RewriteRule`, `Redirect` and `RedirectMatch`, as far as they refuse requests.
//!
//! scrimp rewrites and redirects nothing. So a rule that sends a request elsewhere exempts no file from later rules:
//! unlike Apache, scrimp would then serve that file.

use super::expression;
use super::pattern::{self, Groups};
use super::subject::Subject;
use super::truth::Truth;

/// These directives of one section.
#[derive(Default)]
pub(super) struct Refusals {
    rules: Vec<Rule>,
    /// The conditions for the next rule.
    conditions: Vec<Condition>,
    /// Whether the section has `RewriteEngine off`. Without that directive, a parent may have switched the engine on.
    is_engine_off: bool,
    /// The patterns of the URLs for which a `Redirect` or `RedirectMatch` has the status of an error, or
    /// for which `SetEnvIf` sets a variable that is denied.
    redirects: Vec<String>,
}

/// A `RewriteRule`.
struct Rule {
    pattern: String,
    substitution: String,
    flags: Flags,
    conditions: Vec<Condition>,
    /// Whether the rule is in a section that Apache may skip.
    is_doubtful: bool,
}

/// A `RewriteCond`.
struct Condition {
    text: String,
    pattern: String,
    flags: Flags,
}

/// The flags of a rule or a condition, such as `[NC,F]`.
#[derive(Default)]
struct Flags {
    ignores_case: bool,
    is_or: bool,
    refuses: bool,
    /// Whether it refuses with 503, as during a maintenance. That hides no file.
    is_maintenance: bool,
    redirects: bool,
    is_last: bool,
    is_chained: bool,
    skips: usize,
}

impl Refusals {
    /// Adds the directive in `line`, whose first word in lower case is `name`. Ignores all other directives.
    pub(super) fn add(&mut self, name: &str, line: &str, is_doubtful: bool) {
        if !name.starts_with("rewrite") && !name.starts_with("redirect") {
            return;
        }

        match (name, arguments(line).get(1..).unwrap_or_default()) {
            ("rewriteengine", [switch, ..]) => self.is_engine_off = switch.eq_ignore_ascii_case("off") && !is_doubtful,
            ("rewritecond", [text, pattern, flags @ ..]) => {
                let flags = Flags::parse(flags);
                self.conditions.push(Condition { text: (*text).to_owned(), pattern: (*pattern).to_owned(), flags });
            }
            ("rewriterule", [pattern, rest @ ..]) => self.rules.push(Rule {
                pattern: (*pattern).to_owned(),
                substitution: rest.first().copied().unwrap_or_default().to_owned(),
                // Without its substitution, `RewriteRule ^logs [F]` is a mistake, but Apache serves no such file either.
                flags: Flags::parse(if rest.len() > 1 { &rest[1..] } else { rest }),
                conditions: std::mem::take(&mut self.conditions),
                is_doubtful,
            }),
            ("redirect", [status, path @ ..]) if is_error(status) => {
                self.redirects.push(path.first().map_or_default(|path| prefix_to_regex(path)));
            }
            ("redirectmatch", [status, pattern, ..]) if is_error(status) => {
                self.redirects.push(pattern.replace(r"\\", r"\"));
            }
            _ => {}
        }
    }

    /// Refuses the URLs that match the regular expression `urls`.
    pub(super) fn add_urls(&mut self, urls: String) {
        self.redirects.push(urls);
    }

    /// Whether no directive can refuse a request.
    pub(super) fn is_empty(&self) -> bool {
        self.redirects.is_empty() && self.relevant_rules().is_empty()
    }

    /// Returns the rules up to the last one that refuses.
    fn relevant_rules(&self) -> &[Rule] {
        let last = self.rules.iter().rposition(|rule| rule.flags.refuses && !self.is_engine_off);
        last.map_or(&[], |last| &self.rules[..=last])
    }

    /// Returns whether a directive refuses the request.
    pub(super) fn refuse(&self, subject: &Subject<'_>) -> Truth {
        self.redirects_refuse(subject) | self.rules_refuse(subject)
    }

    fn redirects_refuse(&self, subject: &Subject<'_>) -> Truth {
        self.redirects.iter().map(|regex| pattern::matches(regex, false, subject.url)).max().unwrap_or(Truth::No)
    }

    /// Follows each way through the rules that the request may take.
    fn rules_refuse(&self, subject: &Subject<'_>) -> Truth {
        let rules = self.relevant_rules();
        let mut reached = vec![Truth::No; rules.len()];
        let mut refused = Truth::No;

        for (at, rule) in rules.iter().enumerate() {
            let is_reached = if at == 0 { Truth::Yes } else { reached[at] };
            if is_reached == Truth::No {
                continue;
            }
            let mut go_to = |next: usize, truth: Truth| {
                if let Some(known) = reached.get_mut(next) {
                    *known = *known | (is_reached & truth);
                }
            };

            let (applies, may_end) = rule.evaluate(subject);
            let chained = rules[at..].iter().take_while(|rule| rule.flags.is_chained).count();
            go_to(at + 1 + chained, !applies);

            if rule.flags.refuses {
                refused = refused | (is_reached & applies);
            } else if !may_end {
                go_to(at + 1, applies);
            } else if !rule.flags.is_last {
                go_to((at + 1).saturating_add(rule.flags.skips), applies);
            }
        }
        refused
    }
}

impl Rule {
    /// Returns whether the rule applies, and whether its flags `L` and `S` may then exempt the request from later rules.
    fn evaluate(&self, subject: &Subject<'_>) -> (Truth, bool) {
        let (regex, is_negated) = without_negation(&self.pattern);
        let (matches, groups) = pattern::find(regex, self.flags.ignores_case, subject.relative);
        let mut applies = matches.negated_if(is_negated) & if self.is_doubtful { Truth::Maybe } else { Truth::Yes };

        let mut last_groups = Some(Groups::new());
        for alternatives in self.conditions.split_inclusive(|condition| !condition.flags.is_or) {
            let mut holds = Truth::No;
            for condition in alternatives {
                if applies != Truth::No && holds != Truth::Yes {
                    holds = holds | condition.evaluate(subject, groups.as_deref(), &mut last_groups);
                }
            }
            // Apache ignores the result of the last conditions if they all have `[OR]`.
            let is_unfinished = alternatives.last().is_some_and(|last| last.flags.is_or);
            applies = applies & (holds | is_unfinished.into());
        }

        if self.flags.is_maintenance && applies == Truth::Maybe {
            applies = Truth::No;
        }

        let target = subject.expand(&self.substitution, groups.as_deref(), last_groups.as_deref());
        let keeps_path = target.is_some_and(|target| {
            let path = target.split('?').next().unwrap_or_default();
            ["-", subject.relative, subject.url].contains(&path)
        });
        let redirects = self.flags.redirects || self.substitution.contains("://");
        (applies, !redirects && (keeps_path || !subject.is_served))
    }
}

impl Condition {
    /// Returns whether the condition holds. `last_groups` are those of the last condition that has matched, or `None` if
    /// they are unknown.
    fn evaluate(
        &self,
        subject: &Subject<'_>,
        rule_groups: Option<&[String]>,
        last_groups: &mut Option<Groups>,
    ) -> Truth {
        let (test, is_negated) = without_negation(&self.pattern);
        if self.text.eq_ignore_ascii_case("expr") {
            *last_groups = None;
            return expression::evaluate(&self.pattern, subject);
        }
        let Some(text) = subject.expand(&self.text, rule_groups, last_groups.as_deref()) else {
            *last_groups = None;
            return Truth::Maybe;
        };

        let is_numeric = ["-eq", "-ne", "-lt", "-le", "-gt", "-ge"].iter().any(|operator| test.starts_with(operator));
        let truth = match test.as_bytes() {
            [b'-', b'd' | b'f' | b'F' | b'h' | b'l' | b'L' | b's' | b'U' | b'x'] => subject.test_file(test, &text),
            [b'=', b'"', b'"'] => text.is_empty().into(),
            [b'=', _, ..] if self.flags.ignores_case => text.eq_ignore_ascii_case(&test[1..]).into(),
            [b'=', _, ..] => (text == test[1..]).into(),
            [b'<' | b'>', _, ..] => Truth::Maybe,
            _ if is_numeric => Truth::Maybe,
            _ => {
                let (matches, groups) = pattern::find(test, self.flags.ignores_case, &text);
                if matches != Truth::No && !is_negated {
                    *last_groups = groups;
                }
                matches
            }
        };
        truth.negated_if(is_negated)
    }
}

impl Flags {
    /// Parses the words at the end of a line. Without brackets, they have no flags.
    fn parse(words: &[&str]) -> Self {
        let text = words.concat().to_ascii_lowercase();
        let list = text.strip_prefix('[').and_then(|list| list.split(']').next()).unwrap_or_default();

        let mut flags = Self::default();
        for flag in list.split(',') {
            match flag.split_once('=').unwrap_or((flag, "")) {
                ("nc" | "nocase", _) => flags.ignores_case = true,
                ("or" | "ornext", _) => flags.is_or = true,
                ("f" | "forbidden" | "g" | "gone", _) => flags.refuses = true,
                ("r" | "redirect", status) if is_error(status) => {
                    flags.refuses = true;
                    flags.is_maintenance = status == "503";
                }
                ("r" | "redirect" | "p" | "proxy", _) => flags.redirects = true,
                ("l" | "last" | "end" | "pt" | "passthrough", _) => flags.is_last = true,
                ("c" | "chain", _) => flags.is_chained = true,
                ("s" | "skip", count) => flags.skips = count.parse().unwrap_or(0),
                _ => {}
            }
        }
        flags
    }
}

fn is_error(status: &str) -> bool {
    status.eq_ignore_ascii_case("gone") || status.parse().is_ok_and(|status: u16| status >= 400)
}

/// Returns a pattern without its leading `!`, and whether it had one.
fn without_negation(pattern: &str) -> (&str, bool) {
    pattern.strip_prefix('!').map_or((pattern, false), |rest| (rest, true))
}

/// Returns the regular expression for the path of a `Redirect`, which matches whole segments.
fn prefix_to_regex(path: &str) -> String {
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    let escaped: String = segments.map(|segment| format!("/{}", fancy_regex::escape(segment))).collect();
    format!("^{escaped}{}", if path.ends_with('/') { "/" } else { "(/|$)" })
}

/// Splits a line at white space that has no backslash before it, and is not in quotes.
pub(super) fn arguments(line: &str) -> Vec<&str> {
    let mut arguments = Vec::new();
    let mut rest = line.trim_start();

    while let Some(first) = rest.chars().next() {
        let is_quoted = matches!(first, '"' | '\'');
        let text = if is_quoted { &rest[1..] } else { rest };

        let mut is_escaped = false;
        let end = text.find(|next: char| {
            let is_end = if is_quoted { next == first } else { next.is_ascii_whitespace() && !is_escaped };
            is_escaped = next == '\\';
            is_end
        });
        arguments.push(&text[..end.unwrap_or(text.len())]);
        rest = end.map_or("", |end| text[end + 1..].trim_start());
    }
    arguments
}
