//! Remembers that a worker keeps exiting. A restart of the worker or of scrimp resets the count of its exits, and would
//! otherwise resolve its alert without a recovery.

use scrimp_model::name::ProgramName;
use scrimp_sys::state_file::{StateDirectory, StateFile};

/// Whether a worker keeps exiting. An empty file in the state directory exists while it does.
pub(super) struct FailingMark {
    file: StateFile,
    is_set: bool,
}

impl FailingMark {
    /// Returns the mark of the program `name`, as the previous scrimp process has left it.
    pub(super) fn load(state: &StateDirectory, name: &ProgramName) -> Self {
        let file = state.file(&format!("failing-{name}"));
        Self { is_set: file.path().exists(), file }
    }

    pub(super) fn is_set(&self) -> bool {
        self.is_set
    }

    pub(super) fn set(&mut self) {
        if !self.is_set {
            self.file.write("");
        }
        self.is_set = true;
    }

    pub(super) fn clear(&mut self) {
        if self.is_set {
            // Ignore an error: a leftover file only reports the worker as failing for a minute after the next start.
            let _ = std::fs::remove_file(self.file.path());
        }
        self.is_set = false;
    }
}
