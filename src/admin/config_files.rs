//! Finds problems with the configuration files of a running node: a reload has rejected them, they have changed without
//! a reload, or they have settings without effect.

use std::path::Path;
use std::{fs, io};

use scrimp_model::member::{Member, MemberState, Role, Roster};
use scrimp_report::ConfigReport;
use scrimp_report::problem::Problem;
use scrimp_sys::{descriptors, text};

/// Maximum length of the reason why a reload was rejected. `scrimp check` prints the full reason.
const REASON_CHARS_MAX: usize = 600;

/// Returns the decoded text of a file, as the configuration has it. Fails if it is not a regular file.
fn read_regular(path: &Path) -> io::Result<Vec<u8>> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    text::read_file(path, u64::MAX).map(String::into_bytes)
}

/// Returns whether two versions of a configuration file have the same settings outside of `[[program]]`.
#[must_use]
pub fn same_except_programs(old: &[u8], new: &[u8]) -> bool {
    let without_programs = |bytes: &[u8]| {
        let text = str::from_utf8(bytes).ok()?;
        let mut root: serde_json::Value = toml::from_str(text).ok().or_else(|| serde_json::from_str(text).ok())?;
        root.as_object_mut()?.remove("program");
        Some(root)
    };

    without_programs(old).is_some_and(|old| Some(old) == without_programs(new))
}

/// Returns a problem if the configuration on disk is not the one in use: it was rejected, is not reloaded yet, or needs
/// a restart.
pub(super) fn file_problem(report: &ConfigReport) -> Option<Problem> {
    if let Some((at, reason)) = report.refused_at.zip(report.error.as_ref()) {
        let reason: String = reason.replace('\n', "; ").chars().take(REASON_CHARS_MAX).collect();
        let text = format!("the configuration files were refused at {at}, and the old settings are in use: {reason}");
        let problem = Problem::new("reload", text);
        if !report.blocks_start {
            return Some(problem);
        }
        let fix = "correct this, then run `scrimp reload`, because a restart would fail, or skip a site";
        return Some(problem.with_fix(fix));
    }

    let is_same = |old: &[u8], new: &[u8]| old == new || (report.ignores_program && same_except_programs(old, new));
    let changed = report.files.iter().find(|(file, old)| match read_regular(file) {
        Ok(new) => !is_same(old, &new),
        // A lack of file descriptors says nothing about the file.
        Err(error) => !descriptors::is_shortage(&error),
    });
    if let Some((file, _)) = changed {
        let file = file.display();
        let problem = Problem::new(&file, format!("{file} has changed, but this node has not read it again"));
        return Some(problem.with_fix("run `scrimp check`, then `scrimp reload`"));
    }

    let changed = report.needs_restart.join(", ");
    let text = format!("the configuration has new values that only a restart applies: {changed}");
    (!changed.is_empty()).then(|| Problem::new("restart", text))
}

/// Returns a problem for each setting of this balancer that only a backend can apply, if no backend does. These are
/// applications with port `auto` or `files`, and `[[use]]` sections.
pub(super) fn ignored_apps(report: &ConfigReport, roster: &Roster) -> Vec<Problem> {
    let fix = "start `scrimp backend` on this machine: `systemctl enable --now scrimp-backend`";
    let mut problems = Vec::new();

    let members = roster.members.iter().filter(|member| member.state != MemberState::Left);
    let offered: Vec<_> = members.flat_map(|member| &member.offer).flat_map(|offer| &offer.apps).collect();
    for name in report.ignored_apps.iter().filter(|name| offered.iter().all(|(app, _)| app.name != **name)) {
        let text = format!("application {name} has port auto or files, which need a backend, and no backend offers it");
        problems.push(Problem::new(name.as_str(), text).with_fix(fix));
    }

    let own_ip = roster.this_node().map(|me| me.address.ip());
    let is_local_backend = |member: &Member| {
        member.role == Some(Role::Backend) && member.state.is_active() && Some(member.address.ip()) == own_ip
    };
    if report.ignores_uses && !roster.members.iter().any(is_local_backend) {
        let text = "only a backend opens the port of a [[use]], and this machine has none";
        problems.push(Problem::new("[[use]]", text).with_fix(fix));
    }

    problems
}
