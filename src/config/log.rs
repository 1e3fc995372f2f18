//! Reads `[log]`: the format and the level of the log.

use scrimp_report::log::LogFormat;

use super::section::{Section, unknown};
use super::source::{Environment, from_flag_or_env};
use super::tree::{Node, quote};
use super::value;
use crate::args;

/// The settings of `[log]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// The format of log lines: text or JSON.
    pub format: LogFormat,
    /// A level such as `info`, or several directives such as `warn,scrimp::seed=debug`. This is the syntax of
    /// `tracing_subscriber::filter::Targets`.
    pub filter: String,
}

/// Reads `[log]`.
pub(super) fn read(mut section: Section<'_>, flags: &args::Common, env: Environment<'_>) -> LogConfig {
    let formats = [("auto", LogFormat::Auto), ("text", LogFormat::Text), ("json", LogFormat::Json)];
    let format = from_flag_or_env(flags.log_format.as_deref(), "--log-format", "SCRIMP_LOG_FORMAT", env);
    let level = from_flag_or_env(flags.log.as_deref(), "--log", "SCRIMP_LOG", env);

    let config = LogConfig {
        format: section
            .take_or_override("format", format.as_ref(), |node| value::choice(node, &formats))
            .unwrap_or_default(),
        filter: section.take_or_override("level", level.as_ref(), log_filter).unwrap_or_else(|| "info".to_owned()),
    };
    section.finish();
    config
}

/// Checks a log filter: a level, or `target=level`, or several of them separated by commas.
///
/// `Targets` would accept any single word as a target. This function rejects a single word that is not a level, because
/// it is most likely a misspelled level.
fn log_filter(node: &Node) -> Result<String, String> {
    const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
    let given = value::text(node, "a level like \"info\"")?.to_ascii_lowercase();

    for directive in given.split(',') {
        let directive = directive.trim();
        let (target, level) = directive.split_once('=').unwrap_or(("scrimp", directive));

        let is_module_path = target.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b':' | b'-'));
        if target.is_empty() || !is_module_path {
            return Err(format!(
                "{} is not a log filter: use a level like info, or a module with a level like scrimp::seed=debug",
                quote(directive)
            ));
        }
        if !LEVELS.contains(&level) {
            return Err(unknown(level, &LEVELS));
        }
    }

    Ok(given.split(',').map(str::trim).collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::SourcePosition;

    #[test]
    fn misspelled_level_is_not_taken_for_a_target() {
        let filter = |text: &str| log_filter(&Node::word(SourcePosition::nowhere(), text));

        assert_eq!(filter("INFO"), Ok("info".to_owned()));
        assert_eq!(filter("warn,scrimp::seed=debug"), Ok("warn,scrimp::seed=debug".to_owned()));
        assert_eq!(filter("warn, scrimp::seed=debug"), Ok("warn,scrimp::seed=debug".to_owned()));
        assert!(filter("inof").unwrap_err().contains("did you mean info?"));
        assert!(filter("").is_err() && filter("=info").is_err() && filter("a b=info").is_err());
    }
}
