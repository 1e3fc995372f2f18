//! Detects whether nginx or HAProxy has loaded a new configuration, by its worker processes.
//!
//! A reload returns before the configuration is loaded. If loading fails, for example because another program uses a
//! listen port, the old configuration stays in use, and the reason is only in an error log. If it succeeds, there are new
//! workers. They are recognized in `/proc`. If no worker is visible there, the reload counts as successful.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use scrimp_sys::procfs;

use super::{Config, TemplateSource, haproxy};

/// Timeout for new workers to start after a reload, and for old ones to stop accepting clients.
const WORKERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Poll interval for the process list.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The program that serves clients with the generated file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Program {
    /// nginx. If several run, the file after `-c` in the reload command identifies one.
    Nginx(Option<String>),
    /// The HAProxy that loads this file.
    Haproxy(PathBuf),
}

impl Program {
    /// Returns the program that the settings are for. A template of the user's is for HAProxy if its reload command
    /// names it.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let reload = config.reload.as_deref().unwrap_or_default();
        if config.template == TemplateSource::Haproxy || reload.iter().any(|word| word.contains("haproxy")) {
            return Self::Haproxy(std::path::absolute(&config.target).unwrap_or_else(|_| config.target.clone()));
        }
        Self::Nginx(reload.iter().skip_while(|word| *word != "-c").nth(1).cloned())
    }

    /// Returns the name for messages.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Nginx(_) => "nginx",
            Self::Haproxy(_) => "HAProxy",
        }
    }

    /// Returns how many workers still finish requests with an earlier configuration.
    #[must_use]
    pub fn count_old_workers(&self) -> u32 {
        u32::try_from(self.workers(true).len()).unwrap_or(u32::MAX)
    }

    /// Returns the process ids of the workers. With `is_old`, returns the workers that are shutting down, otherwise all
    /// others.
    fn workers(&self, is_old: bool) -> BTreeSet<u32> {
        match self {
            Self::Nginx(configuration) => nginx_workers(configuration.as_deref(), is_old),
            Self::Haproxy(target) => haproxy::workers(target, is_old),
        }
    }
}

/// The worker processes at one time.
#[derive(Debug, PartialEq, Eq)]
pub struct Workers {
    program: Program,
    pids: BTreeSet<u32>,
}

impl Workers {
    /// Returns the running workers, or `None` if there are none.
    #[must_use]
    pub fn running(program: &Program) -> Option<Self> {
        let pids = program.workers(false);
        (!pids.is_empty()).then(|| Self { program: program.clone(), pids })
    }

    /// Waits until there is a new worker. The program needs about as long to load the configuration as it took to `check` it.
    ///
    /// # Errors
    /// If there is none after 5 s plus three times `check`. The message is for the administrator.
    pub async fn wait_for_new(&self, check: Duration) -> Result<(), String> {
        let limit = WORKERS_TIMEOUT + 3 * check;
        let deadline = tokio::time::Instant::now() + limit;
        while tokio::time::Instant::now() < deadline {
            if !self.program.workers(false).is_subset(&self.pids) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(format!(
            "{} received the reload signal but went on with its old configuration (no new worker process within \
             {limit:.0?}): see its error log for the reason; another program may be using a listen port",
            self.program.name()
        ))
    }

    /// Waits until these workers accept no new clients, at most 5 s. nginx signals them 0.1 s after it has started new
    /// ones, HAProxy before that.
    pub async fn wait_until_old(self) {
        let deadline = tokio::time::Instant::now() + WORKERS_TIMEOUT;
        while !self.program.workers(false).is_disjoint(&self.pids) && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the process ids of nginx's workers. With `is_old`, returns the workers that are shutting down, otherwise all
/// others. With a `configuration`, only the workers of the nginx with that file on its command line count.
fn nginx_workers(configuration: Option<&str>, is_old: bool) -> BTreeSet<u32> {
    let mut masters = BTreeSet::new();
    let mut workers = Vec::new();
    for process in procfs::processes() {
        let title = process.command_line().join(" ");
        if let Some(command) = title.strip_prefix("nginx: master process") {
            if configuration.is_none_or(|file| command.contains(file)) {
                masters.insert(process.id());
            }
        } else if title.starts_with("nginx: worker process") && title.contains("shutting down") == is_old {
            workers.extend(process.stat().map(|stat| (process.id(), stat.parent)));
        }
    }
    workers.into_iter().filter(|(_, parent)| masters.contains(parent)).map(|(worker, _)| worker).collect()
}
