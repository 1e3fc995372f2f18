//! Reads the variables of `scrimp deploy --set-environment`, and compares them with those that the site has stored.
//!
//! A deploy refuses a line whose `.env` reading would change a value, if its literal text is the value that the site
//! uses now.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use scrimp_config::dotenv::{self, Dotenv, Interpreted, RefusedLine, Variables};
use scrimp_report::log;
use scrimp_supervisor::process::{VARIABLES_BYTES_MAX, format_variables, parse_variables};
use scrimp_sys::paths::is_descriptor;
use scrimp_sys::text;

use super::release::check_protected;

/// The variables that a deploy is given.
pub(super) struct GivenVariables {
    /// The path of their file, or "standard input".
    origin: String,
    dotenv: Dotenv,
    /// The variables in the format of an `environment-file`, in which the site stores them.
    text: String,
}

impl GivenVariables {
    /// Reads a file, or standard input for `-`. No error shows the content.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let is_input = path == Path::new("-");
        let origin = if is_input { "standard input".to_owned() } else { path.display().to_string() };
        let failed = || format!("--set-environment: cannot read {origin}");

        // Check the path for each type of file. Otherwise another user could put a named pipe there, and write the
        // variables into it.
        let is_callers_own = is_input || is_descriptor(path) || path == Path::new("/dev/null");
        if !is_callers_own {
            check_protected(path).context("--set-environment")?;
        }

        let source: Box<dyn Read> =
            if is_input { Box::new(io::stdin()) } else { Box::new(File::open(path).with_context(failed)?) };
        let given = text::read(source, VARIABLES_BYTES_MAX).with_context(failed)?;
        let given = Self::parse(origin, &given).context("--set-environment")?;

        // Reject empty standard input: it probably means that the previous command in a pipeline has failed.
        ensure!(
            !is_input || !given.dotenv.variables.is_empty(),
            "--set-environment: the input is empty. To delete all variables, use /dev/null"
        );
        Ok(given)
    }

    /// Parses the text of a `.env` file. `origin` is its name in messages.
    pub(super) fn parse(origin: String, given: &str) -> anyhow::Result<Self> {
        let dotenv = dotenv::parse(given)
            .map_err(|RefusedLine { number, refusal }| anyhow!("{origin}, line {number}: {refusal}"))?;

        let text = format_variables(dotenv.variables.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        ensure!(text.len() as u64 <= VARIABLES_BYTES_MAX, "they take more than 128 KiB");

        Ok(Self { origin, dotenv, text })
    }

    /// Returns the values.
    pub(super) fn into_values(self) -> Vec<String> {
        self.dotenv.variables.into_values().collect()
    }

    /// Lets [`Self::replacement_for`] accept each new value, whatever the site uses now.
    pub(super) fn allow_all_changes(&mut self) {
        self.dotenv.interpreted.iter_mut().for_each(|line| line.literal = None);
    }

    /// Returns the text that must replace the site's `stored` variables, or `None` if they have the same values. Prints
    /// the lines whose new value is not the text that is written there. Fails if the site uses that very text now.
    pub(super) fn replacement_for(self, stored: Option<&str>) -> anyhow::Result<Option<String>> {
        let Dotenv { variables, interpreted } = &self.dotenv;
        let has_hidden_line = stored.and_then(text::hidden_line_ending).is_some();
        let stored = stored.and_then(|text| parse_variables(text).ok()).map(Variables::from_iter);
        if stored.as_ref() == Some(variables) && !has_hidden_line {
            return Ok(None);
        }

        let stored = stored.unwrap_or_default();
        let changed = interpreted.iter().filter(|Interpreted { name, .. }| stored.get(name) != variables.get(name));
        for Interpreted { name, line, literal } in changed {
            ensure!(
                literal.is_none() || literal.as_ref() != stored.get(name),
                "--set-environment: {}, line {line}: {name} would change, because the site now uses this line's comment, \
                 reference or escape as text. Write NAME='text' to keep the value, or NAME=\"value\" # changed to change it",
                self.origin
            );
            log::print_error(format_args!(
                "{}, line {line}: {name} has a comment, a reference or an escape. To keep that as text, use single quotes",
                self.origin
            ));
        }

        for (name, value) in stored.iter().filter(|(_, value)| value.contains('\r')) {
            if variables.get(name) == Some(&value.replace('\r', "\n")) {
                log::print_error(format_args!(
                    "{}: the carriage return in {name} is now a line feed. To keep it, write {name}=\"one\\rtwo\" # escaped",
                    self.origin
                ));
            }
        }

        Ok(Some(self.text))
    }
}
