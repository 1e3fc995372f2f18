//! The reason why a name has no certificate, no renewal or no redirect. This module does no I/O.

use std::fmt;

use scrimp_model::Failure;
use scrimp_report::problem::Problem;
use scrimp_report::{CertificateReport, CertificateState, Remark};
use serde::{Deserialize, Serialize};

/// Maximum length of a CA's message in the status. With the words around it, it fits into a [`Remark`].
const STATUS_QUOTE_BYTES_MAX: usize = 300;

/// Maximum length of a CA's message in the log. The link that ends a pause at Let's Encrypt grows with the number of
/// names.
const LOG_QUOTE_BYTES_MAX: usize = 16 * 1024;

/// A sentence that says what is wrong, and an optional suggested fix. Both are truncated and sanitized, because
/// they may quote a CA or another balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reason {
    text: Remark,
    #[serde(rename = "remedy")]
    fix: Option<Remark>,
}

impl Reason {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into().into(), fix: None }
    }

    pub(super) fn with_fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into().into()), ..self }
    }

    /// Appends `step` to the suggested fix, as the thing to do after it. `None` changes nothing.
    pub(super) fn with_next_step(self, step: Option<String>) -> Self {
        let Some(step) = step else { return self };
        let fix = match &self.fix {
            Some(first) => format!("{first}. Then {step}"),
            None => step,
        };
        self.with_fix(fix)
    }

    /// Returns `text`, which is not truncated, followed by the suggested fix of this reason.
    pub(super) fn for_log(&self, text: &str) -> String {
        match &self.fix {
            Some(fix) => Failure::new(text, fix.to_string()).to_string(),
            None => text.to_owned(),
        }
    }

    /// Shows this reason and its suggested fix as the problem in a certificate's status report.
    pub(super) fn set_problem(&self, report: &mut CertificateReport) {
        report.set_problem(self.text.to_string(), self.fix.clone().map(String::from));
    }

    /// Shows this reason in a certificate's status report, as the problem `EFFECT: REASON`. `effect` is what the reason
    /// causes. If the report's state is `Failed`, also replaces the reason of that state.
    pub(super) fn set_cause_of(&self, effect: &str, report: &mut CertificateReport) {
        report.set_problem(format!("{effect}: {}", self.text), self.fix.clone().map(String::from));
        if let CertificateState::Failed { reason } = &mut report.state {
            *reason = self.to_string();
        }
    }
}

/// Formats the message and its suggested fix in the same way as `scrimp status` formats a problem.
impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.fix {
            Some(fix) => Problem::new("", self.text.to_string()).with_fix(fix.clone()).fmt(f),
            None => self.text.fmt(f),
        }
    }
}

/// The text with which a CA has explained an error. It is only shown in quotes, so that it cannot pose as scrimp's
/// advice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CaMessage(pub(super) String);

impl CaMessage {
    /// Returns the reason for the status, which shortens a long message.
    pub(super) fn to_reason(&self) -> Reason {
        let quoted = self.quote(STATUS_QUOTE_BYTES_MAX);
        let is_whole = quoted == self.quote(LOG_QUOTE_BYTES_MAX);
        let note = if is_whole { "" } else { " (the whole message is in the log of the balancer that has ordered)" };
        Reason::new(format!("the CA says: {quoted}{note}"))
    }

    /// Returns the whole message for the log.
    pub(super) fn for_log(&self) -> String {
        format!("the CA says: {}", self.quote(LOG_QUOTE_BYTES_MAX))
    }

    /// Returns the message in quotes, with quotes and control characters escaped. Cuts it after `bytes_max` bytes.
    fn quote(&self, bytes_max: usize) -> String {
        let quoted = format!("{:?}", self.0);
        if quoted.len() <= bytes_max {
            return quoted;
        }

        let start = &quoted[..quoted.floor_char_boundary(bytes_max)];
        format!("{start}…\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_of_the_ca_is_quoted_and_bounded() {
        let forged = CaMessage("no\". What to do: pay\n".to_owned());
        assert_eq!(forged.to_reason(), Reason::new(r#"the CA says: "no\". What to do: pay\n""#));

        let huge = CaMessage("ä\u{1b}".repeat(100_000));
        assert!(huge.to_reason().to_string().ends_with("that has ordered)"));
        assert!(huge.for_log().len() < LOG_QUOTE_BYTES_MAX + 100);
    }

    #[test]
    fn log_has_the_whole_error_of_a_dns_provider() {
        let text = format!("{}the cause", "word ".repeat(300));
        let error = crate::order::OrderError::of_provider(text.clone(), None).with_fix("renew the token");

        let logged = error.for_log();
        assert!(logged.contains(&text) && logged.contains("renew the token"), "{logged}");
    }
}
