//! The reason why a name has no certificate, no renewal or no redirect. This module does no I/O.

use std::fmt;

use scrimp_report::problem::Problem;
use scrimp_report::{CertificateReport, CertificateState, Remark};
use serde::{Deserialize, Serialize};

/// A sentence that says what is wrong, and an optional hint on how to fix it. Both are truncated and sanitized, because
/// they may quote a CA or another balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reason {
    text: Remark,
    remedy: Option<Remark>,
}

impl Reason {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into().into(), remedy: None }
    }

    pub(super) fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into().into()), ..self }
    }

    /// Appends `step` to the suggested fix, as the thing to do after it. `None` changes nothing.
    pub(super) fn with_next_step(self, step: Option<String>) -> Self {
        let Some(step) = step else { return self };
        let remedy = match &self.remedy {
            Some(first) => format!("{first}. Then {step}"),
            None => step,
        };
        self.with_remedy(remedy)
    }

    /// Shows this reason and its suggested fix as the problem in a certificate's status report.
    pub(super) fn set_problem(&self, report: &mut CertificateReport) {
        report.set_problem(self.text.to_string(), self.remedy.clone().map(String::from));
    }

    /// Shows this reason in a certificate's status report, as the problem `EFFECT: REASON`. `effect` is what the reason
    /// causes. If the report's state is `Failed`, also replaces the reason of that state.
    pub(super) fn set_cause_of(&self, effect: &str, report: &mut CertificateReport) {
        report.set_problem(format!("{effect}: {}", self.text), self.remedy.clone().map(String::from));
        if let CertificateState::Failed { reason } = &mut report.state {
            *reason = self.to_string();
        }
    }
}

/// Formats the message and its suggested fix in the same way as `scrimp status` formats a problem.
impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => Problem::new("", self.text.to_string()).with_remedy(remedy.clone()).fmt(f),
            None => self.text.fmt(f),
        }
    }
}
